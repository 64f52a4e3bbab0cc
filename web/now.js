// The start page: overall health, the problems that need a decision, elections and services.

import { crashRow } from "./crashes.js";
import { decisions } from "./decisions.js";
import { command, shell } from "./dialog.js";
import { ago, count, excerpt, facts, h, link, now, plural, since, span, state, verb, withCode } from "./dom.js";
import { continueStopped } from "./jobs.js";
import { chart, lanes } from "./lanes.js";
import { PROTOCOLS, firstHolder, holder, isBlocking, isNative, lockLink, nextLeader, published } from "./locks.js";
import { isRoot, may, mayReadAll } from "./permissions.js";
import { addLastError, failure, isFailing, listQueues } from "./queues.js";
import { listRecords, recordAge, recordLink, unknownReason } from "./records.js";
import { scheduleState } from "./schedules.js";
import { access, all, cluster, get, isUp, loadNamespaces, namespace, namespaceUrl, readHistory } from "./server.js";
import {
  exceptions,
  healthState,
  instanceCount,
  isDown,
  isGuarded,
  isPartlyCritical,
  listServices,
  servingText,
} from "./services.js";

export const title = "Now";

/**
 * A contended lock is reported once it has been held for this time, unless such long holds are
 * usual for it.
 */
const LONG_HELD = 10 * 60_000;
const HISTORIES_MAX = 20;
const NAMESPACES_MAX = 100;
/** Jobs that have waited longer than this are shown under "Waiting". */
const LONG_READY = 10_000;
/**
 * The maximum number of rows per kind of problem, so that many small problems do not hide a large
 * one.
 */
const ROWS_MAX = 5;
const WAITS_MAX = 12;
const ELECTIONS_MAX = 5;
const STANDBYS_MAX = 3;
const SERVICES_MAX = 8;

/** The kinds of objects that are checked for problems. */
const CHECKED = ["idempotency", "queues", "schedules", "services", "locks"];

/** The lists that are read from each namespace. Each can fail independently. */
const PARTS = {
  attempts: listRecords,
  queues: listQueues,
  schedules: (of) => all("schedules", of),
  services: listServices,
  crashes: (of) => all("crashes", of),
  locks: (of) => all("locks", { ...of, waited: true }),
  pools: (of) => all("pools", { ...of, waited: true }),
};

/** Reads the objects of one namespace that may indicate a problem. */
async function check(name) {
  const results = await Promise.allSettled(Object.values(PARTS).map((part) => part({ namespace: name })));

  // `failed` describes the lists that could not be read, and `cut` names the incomplete ones.
  const lists = { name, failed: [], cut: [] };
  Object.keys(PARTS).forEach((part, at) => {
    const { value, reason } = results[at];
    lists[part] = value?.rows ?? [];
    if (value?.more) lists.cut.push(part);
    // NOT_FOUND: the namespace has just been deleted.
    if (reason && reason.code !== "NOT_FOUND") lists.failed.push(`${part}${name && ` of ${name}`}: ${reason.message}`);
  });

  // A leader is expected to hold its lock for a long time.
  const long = lists.locks.filter((lock) => isBlocking(lock) && firstHolder(lock)?.held_ms > LONG_HELD);
  if (long.length > HISTORIES_MAX) lists.cut.push("locks");

  // Report only the holds that have lasted over twice as long as any earlier one.
  const candidates = long.sort((a, b) => b.waited_ms - a.waited_ms).slice(0, HISTORIES_MAX);
  const addUsualHold = async (lock) => {
    lock.usual = await longestHold(lock.name, name);
  };
  await Promise.all(candidates.map(addUsualHold));
  lists.long = candidates.filter((lock) => firstHolder(lock).held_ms > 2 * lock.usual);
  return lists;
}

/** The longest earlier hold of a lock, as a baseline: a nightly backup is slow every night. */
async function longestHold(name, namespace) {
  const { lock } = await get("locks", { name, namespace: namespace || "default", waiters_limit: 1 }).catch(() => ({}));
  const before = lock?.events.filter((event) => event.kind === "released").map((event) => Number(event.after_ms)) ?? [];
  return Math.max(0, ...before);
}

/** For each section, the number of problems and the colour of the worst, as of the last read. */
let badges = {};

export function badge(section) {
  if (section !== "cluster" || !cluster.status) return badges[section] ?? [0];
  const number = alarms().length + ofKinds("DOWN").length;
  return [number, condition()[0] === "lost" ? "wrong" : "waiting"];
}

export async function load() {
  const found = await loadProblems();
  const [samples, elections] = await Promise.all([
    readHistory(),
    loadElections(found.own),
    addLastErrors(found.own.queues),
  ]);
  return { ...found, samples, elections };
}

/** Reads the first elections with their first standbys, and finds out whether there are more. */
async function loadElections({ failed }) {
  const { rows } = await all("locks", { elections: true }, "locks", undefined, ELECTIONS_MAX + 1).catch((error) => {
    failed.push(`elections: ${error.message}`);
    return { rows: [] };
  });

  // Lists only count the waiters. If a read fails, the page shows that count without names.
  const withStandbys = async (lock) => {
    if (!Number(lock.waiter_count)) return lock;
    const query = { name: lock.name, waiters_limit: STANDBYS_MAX, events_limit: 0 };
    const reply = await get("locks", query).catch(() => null);
    return reply?.lock.election ? reply.lock : lock;
  };
  const locks = await Promise.all(rows.slice(0, ELECTIONS_MAX).map(withStandbys));
  return { locks, hasMore: rows.length > ELECTIONS_MAX };
}

/** Adds the last error to each queue that gets a row for its failures. */
export const addLastErrors = (queues) =>
  Promise.all(
    queues
      .filter(isFailing)
      .slice(0, ROWS_MAX + 1)
      .map(addLastError),
  );

/** Checks the selected namespace (`own`) and all others, and updates the badges. */
export async function loadProblems() {
  const own = await check(namespace);

  // A verdict needs all namespaces, and the list in `access` may be missing or old.
  const names = await loadNamespaces().catch((error) => {
    own.failed.push(`namespaces: ${error.message}`);
    return [];
  });
  // Check namespaces sequentially, so that the user's next request does not queue behind all of
  // them.
  const others = [];
  for (const name of names.slice(0, NAMESPACES_MAX)) others.push(await check(name));

  badges = {};
  for (const { section, problem, find } of KINDS) {
    const { length } = find(own);
    if (!length) continue;
    // The first problem of a section is its worst, and sets the colour.
    const [number, tone] = badges[section] ?? [0, WARNINGS.includes(problem) ? "waiting" : "wrong"];
    badges[section] = [number + length, tone];
  }
  return { own, others, isCut: names.length > NAMESPACES_MAX };
}

/** Why the displayed data may be stale, or null. */
export function trouble() {
  const { status, live, reason, isLoggedOut } = cluster;
  if (isLoggedOut) return "Your proxy login has expired.";
  if (!live) return `This member is not responding: ${reason}.`;
  if (status.has_majority) return null;
  const down = status.members
    .filter((member) => !isUp(member))
    .map((member) => member.name)
    .sort();
  return `No majority: writes are refused. Down: ${down.join(" and ") || "unknown"}.`;
}

/** Describes the age of the displayed data. */
export const dataAge = () =>
  cluster.status && ["This data is stale", cluster.readAt ? [": last updated ", ago(now() - cluster.readAt)] : "", "."];

/** The problems of these kinds. The server judges the cluster's health; the page only shows it. */
const ofKinds = (...kinds) => cluster.status.health.problems.filter((problem) => kinds.includes(problem.kind));

/** The state of the cluster: its colour and its name. */
export function condition() {
  const { status, live, isLoggedOut } = cluster;
  if (isLoggedOut) return ["lost", "logged out"];
  if (!live) return ["lost", "no response"];
  if (!status.has_majority) return ["lost", "no majority"];
  const { level } = status.health;
  if (level === "unavailable") return ["lost", "writes refused"];
  return [level === "healthy" ? "" : "weak", level];
}

const WELL = "All is well.";

const capitalize = (text) => text[0].toUpperCase() + text.slice(1);

/** The headline, and a line about members, locks and callers. */
function headline(problems, { failed, cut, waiters }) {
  const { status } = cluster;
  if (trouble()) return null;

  const { level, summary, voters, synced_voters: synced, tolerated_failures: spare } = status.health;
  const isWeakened = ofKinds("DOWN", "BEHIND").length > 0;
  const leader = status.members.find((member) => member.id === status.leader)?.name;
  const members = voters > 1 ? `${synced} of ${voters} members are up, and ${leader} is the leader. ` : "";

  const locks = Number(status.locks)
    ? `${plural(status.locks, "lock")} ${verb(status.locks, "are", "is")} held`
    : "no locks are held";
  const callers = waiters ? `${plural(waiters, "caller")} ${verb(waiters, "are", "is")} waiting` : "no one is waiting";
  // The lock and waiter counts cover all namespaces.
  const scope = access.namespaces.length > 1 ? "in all namespaces, " : "";
  const counts = isRoot() ? capitalize(`${scope}${locks} and ${callers}.`) : "";

  let message;
  if (level === "unavailable") message = `${summary}.`;
  else if (isWeakened) message = loss(spare);
  else message = verdict(problems, failed, cut);

  return [
    h("h1", { class: isWeakened || problems ? "wrong" : message === WELL && "done" }, message),
    h("p", { class: "quiet" }, members, counts),
    cut.length ? h("p", { class: "quiet" }, `There are too many ${cut.join(" and ")} to check all of them.`) : null,
  ];
}

/** Says which members are down or behind, and how many more the cluster can lose. */
function loss(spare) {
  const sentence = (kind) => {
    const names = ofKinds(kind).map((problem) => problem.member);
    return names.length ? `${names.join(" and ")} ${verb(names.length, "are", "is")} ${kind.toLowerCase()}. ` : "";
  };
  const then =
    spare > 0 ? `The cluster can lose ${plural(spare, "more member")}.` : "Losing one more member stops writes.";
  return sentence("DOWN") + sentence("BEHIND") + then;
}

/** The headline of a working cluster. It says that all is well only if everything was checked. */
function verdict(problems, failed, cut) {
  if (problems)
    return `${cut.length || failed.length ? "At least " : ""}${plural(problems, "problem")} ${verb(problems, "need")} attention.`;
  if (failed.length) return "Some data could not be loaded.";
  if (cut.length) return "No problems found, but not everything was checked.";
  if (CHECKED.every((kind) => mayReadAll(kind))) return WELL;
  return CHECKED.some((kind) => may("read", kind))
    ? "No problems found in what you can see."
    : "Your roles do not let you check for problems.";
}

/** The revision of a cluster in which nothing has been created yet, except for namespaces. */
const NEW = "1";
const examples = () =>
  h(
    "section",
    {},
    h("h2", {}, "This cluster is empty. Try one of these in a terminal:"),
    [
      ["One at a time", command("lock", [], ["demo", "sleep", "30"])],
      ["Only once, even if you repeat it", command("once", [], ["order=42", "echo", "charged"])],
      ["A job for a worker", command("queue put", [], ["mails", "hello"])],
    ].map(([caption, line]) => h("div", { class: "panel" }, caption, shell(line))),
    h("p", { class: "lead" }, h("a", { href: "./tour/" }, "Take the tour"), " to see the problems that Tenure solves."),
  );

// ---- Problems, the worst first ----

const wrong = (text) => state("wrong", text);

/** Problems of members, which affect all namespaces. */
function alarms() {
  const { status } = cluster;
  if (!status) return [];

  const down = ofKinds("DOWN").map((problem) => `member \`${problem.member}\``);
  // The headline already names the members that are down.
  const isNamed = ({ kind, text }) =>
    ["NO_MAJORITY", "DOWN"].includes(kind) || down.some((name) => text.includes(name));

  return [
    ...status.health.problems
      .filter((problem) => !isNamed(problem))
      .map(({ member, text }) => (member ? `${member}: ${text}` : text)),
    ...access.full.map((name) => `The namespace ${name} is full: writes that would exceed its limits are refused`),
  ];
}

const critical = (service) => {
  const message = `${count(service.critical)} of ${plural(instanceCount(service), "instance")} critical`;
  return [
    link("service", service.service),
    isGuarded(service) ? wrong(`${message}, kept by the guard`) : state("waiting", message),
    service.reason && excerpt(withCode(service.reason)),
  ];
};

const crashesOf = (kind, lists) => lists.crashes.filter((crash) => crash.kind === kind);

/** A crashed service keeps its dead instances for a while, and is listed as down meanwhile. */
function crashedServices(lists) {
  const down = new Set(lists.services.filter(isDown).map((service) => service.service));
  return crashesOf("service", lists).filter((crash) => !down.has(crash.name));
}

const WARNINGS = ["without workers", "partly critical", "without a leader", "held unusually long"];

/**
 * For each kind of problem: its section, the kind of object, a description, a function that finds
 * it in a namespace, and a function that renders its row.
 */
const KINDS = [
  {
    section: "services",
    kind: "service",
    problem: "down",
    find: (lists) => lists.services.filter(isDown),
    draw: (service) => [
      link("service", service.service),
      wrong("no instance serves"),
      excerpt([exceptions(service), service.reason && [" · ", withCode(service.reason)]]),
    ],
  },
  { section: "services", kind: "service", problem: "crashed", find: crashedServices, draw: crashRow },
  {
    section: "locks",
    kind: "election",
    problem: "crashed",
    find: (lists) => crashesOf("election", lists),
    draw: crashRow,
  },
  {
    section: "services",
    kind: "service",
    problem: "with a mass failure",
    find: (lists) => lists.services.filter(isGuarded),
    draw: critical,
  },
  {
    section: "work",
    kind: "queue",
    problem: "failing",
    find: (lists) => lists.queues.filter(isFailing),
    draw: (queue) => [link("queue", queue.name), failure(queue)],
  },
  {
    section: "work",
    kind: "attempt",
    problem: "with an unknown outcome",
    find: (lists) => lists.attempts,
    draw: (record) => [
      recordLink(record),
      wrong("outcome unknown"),
      excerpt([
        "for ",
        since(recordAge(record)),
        !record.step && record.note && ` · ${record.note}`,
        ` · ${unknownReason(record)}`,
      ]),
      decisions(record),
    ],
  },
  {
    section: "work",
    kind: "queue",
    problem: "with stopped jobs",
    find: (lists) => lists.queues.filter((queue) => Number(queue.stopped)),
    draw: (queue) => [
      link("queue", queue.name),
      wrong(plural(queue.stopped, "stopped job")),
      "the steps have changed",
      h("div", { class: "buttons" }, continueStopped(queue.name)),
    ],
  },
  {
    section: "work",
    kind: "queue",
    problem: "with dead jobs",
    find: (lists) => lists.queues.filter((queue) => Number(queue.dead)),
    draw: (queue) => [
      link("queue", queue.name),
      wrong(plural(queue.dead, "dead job")),
      queue.cleaning_up > 0 ? `${queue.cleaning_up} with an unfinished cleanup` : null,
    ],
  },
  {
    section: "work",
    kind: "schedule",
    problem: "late or failing",
    find: (lists) => lists.schedules.filter((schedule) => scheduleState(schedule)[0] === "wrong"),
    draw: (schedule) => [
      link("schedule", schedule.name),
      wrong(`schedule ${schedule.state}`),
      withCode(schedule.last_error ?? ""),
    ],
  },
  {
    section: "work",
    kind: "queue",
    problem: "without workers",
    find: (lists) => lists.queues.filter((queue) => queue.isIdle),
    draw: (queue) => [
      link("queue", queue.name),
      state("waiting", `${plural(queue.ready, "job")} and no worker`),
      h("span", {}, "for ", since(queue.oldest_ready_ms)),
    ],
  },
  {
    section: "services",
    kind: "service",
    problem: "partly critical",
    find: (lists) => lists.services.filter(isPartlyCritical),
    draw: critical,
  },
  {
    section: "locks",
    kind: "election",
    problem: "without a leader",
    find: (lists) => lists.locks.filter((lock) => lock.election && !firstHolder(lock)),
    draw: (lock) => [
      lockLink(lock),
      state("waiting", `${plural(lock.waiter_count, "standby")} and no leader`),
      excerpt(nextLeader(lock)),
    ],
  },
  {
    section: "locks",
    kind: "lock",
    problem: "held unusually long",
    // All long-held locks together count as one problem.
    find: (lists) => (lists.long.length ? [lists.long] : []),
    draw: (locks) => [
      state("waiting", "Held unusually long while others wait:"),
      locks.map((lock) =>
        h(
          "span",
          {},
          link("lock", lock.name),
          " for ",
          since(firstHolder(lock).held_ms),
          lock.usual ? `, usually up to ${span(lock.usual)}` : "",
        ),
      ),
    ],
  },
];

/** The number of problems, and their list. `only` limits them to one section. */
export function problems({ own, others }, only) {
  // A row's rank is the position of its problem in `KINDS`. Alarms come before all of those.
  const texts = only ? [] : alarms();
  const rows = texts.map((text) => ({ rank: -1, item: h("li", { key: text }, wrong(withCode(text))) }));
  let total = texts.length;

  // Each namespace other than the selected one gets one summary row, which links to it.
  for (const other of others) {
    const counts = KINDS.map(({ kind, problem, find }, rank) => ({ number: find(other).length, kind, problem, rank }));
    const kinds = counts.filter(({ number }) => number);
    if (!kinds.length) continue;
    for (const { number } of kinds) total += number;

    const href = `${namespaceUrl(other.name)}#now`;
    const message = kinds.map(({ number, kind, problem }) => `${plural(number, kind)} ${problem}`).join(", ");
    const item = h(
      "li",
      { key: `namespace ${other.name}` },
      "Namespace ",
      h("a", { href }, other.name),
      wrong(message),
    );
    rows.push({ rank: kinds[0].rank, item });
  }

  // The selected namespace gets a row for each of the first problems of a kind.
  for (const [rank, { section, kind, problem, find, draw }] of KINDS.entries()) {
    if (only && section !== only) continue;
    const objects = find(own);
    total += objects.length;

    const visible = objects.length > ROWS_MAX + 1 ? objects.slice(0, ROWS_MAX) : objects;
    for (const parts of visible.map(draw)) {
      // The first part of a row is the link to the object, which serves as the row's key.
      rows.push({ rank, item: h("li", { key: `${rank} ${parts[0].href ?? ""}`, "data-kind": kind }, parts) });
    }

    const rest = objects.length - visible.length;
    if (!rest) continue;
    const text = `${own.cut.includes(`${kind}s`) ? "At least " : ""}${plural(rest, `more ${kind}`)} ${problem}`;
    const more = kind === "attempt" ? h("a", { href: "#work?part=records" }, text) : text;
    rows.push({ rank, item: h("li", { key: `${rank} more`, class: "quiet" }, more) });
  }

  if (!total) return { total, list: null };
  const items = rows.sort((a, b) => a.rank - b.rank).map((row) => row.item);
  const list = h("section", { key: "problems", class: "problems", "aria-label": "Problems" }, h("ul", {}, items));
  return { total, list };
}

// ---- Elections and services ----

/** A panel with a row for each object: its link, and lines about it. `more` links to the rest. */
function overviewPanel(title, rows, more) {
  if (!rows.length) return null;
  const item = ([name, ...lines]) => h("li", { key: name.href }, name, h("div", {}, lines));
  return h(
    "section",
    { key: title, id: `now-${title.toLowerCase()}`, class: "panel" },
    h("h2", {}, title),
    h("ul", {}, rows.map(item)),
    more ? h("p", {}, more) : null,
  );
}

function electionRow(lock) {
  const leader = firstHolder(lock);
  const unnamed = lock.waiter_count - lock.waiters.length;
  const standbys = lock.waiters.map((waiter) => h("div", {}, holder(waiter)));
  if (unnamed > 0) standbys.push(standbys.length ? `and ${count(unnamed)} more` : count(unnamed));

  return [
    lockLink(lock),
    facts([
      ["Leader", leader ? [holder(leader), " for ", since(leader.held_ms)] : state("waiting", "none")],
      ["Value", leader && published(leader)],
      ["Standbys", standbys.length ? standbys : "none"],
    ]),
  ];
}

function electionPanel({ locks, hasMore }) {
  const more = hasMore && h("a", { href: "#locks?locks.state=election" }, "More elections");
  return overviewPanel("Elections", locks.map(electionRow), more);
}

function serviceRow(service) {
  const serving = Number(service.passing) + Number(service.warning);
  const rest = exceptions(service);
  // The list does not say how many critical instances an active guard keeps.
  const text = service.guarded ? "critical instances still get calls" : servingText(serving, instanceCount(service));
  return [link("service", service.service), state(...healthState(service)), ` ${text} `, rest && h("small", {}, rest)];
}

/** Lists the first services that have instances, the worst first. */
function servicePanel({ services }) {
  const rank = (service) => ["wrong", "waiting", "plain", "done"].indexOf(healthState(service)[0]);
  const sorted = services.filter(instanceCount).sort((a, b) => rank(a) - rank(b));
  const rest = sorted.length - SERVICES_MAX;
  const more = rest > 0 && h("a", { href: "#services" }, plural(rest, "more service"));
  return overviewPanel("Services", sorted.slice(0, SERVICES_MAX).map(serviceRow), more);
}

// ---- Waits, and the page as a whole ----

/** What clients and jobs wait for. */
function waiting({ locks, pools, queues }) {
  const callers = ({ waiter_count: number }) => `${plural(number, "caller")} waiting`;
  const ofLock = (lock) => {
    const first = firstHolder(lock);
    const text = callers(lock) + (first ? ` for ${holder(first, lock).textContent}` : "");
    return [lockLink(lock), lock.waited_ms, isNative(lock) ? text : `${PROTOCOLS[lock.protocol].title}: ${text}`];
  };

  const waits = [
    ...locks.filter(isBlocking).map(ofLock),
    ...pools.map((pool) => [link("pool", pool.name), pool.waited_ms, callers(pool)]),
    ...queues
      .filter((queue) => Number(queue.ready) && queue.oldest_ready_ms > LONG_READY)
      .map((queue) => [link("queue", queue.name), queue.oldest_ready_ms, `${plural(queue.ready, "job")} ready`]),
  ];

  // In the other protocols, any lock may be an election, whose standbys wait for weeks. So their
  // waiters get a neutral colour and their own scale.
  const standbys = locks.filter((lock) => !isNative(lock)).map(ofLock);
  return [waitPanel("Waiting", "waiting", waits), waitPanel("Waiting or on standby", "plain", standbys)];
}

/** Shows the longest waits first. A row is a link, a duration and a text. */
function waitPanel(title, tone, rows) {
  if (!rows.length) return null;
  const bars = rows
    .sort(([, aMs], [, bMs]) => bMs - aMs)
    .slice(0, WAITS_MAX)
    .map(([name, ms, text]) => ({ key: name.href, name, bars: [{ from: Number(ms), to: 0, tone, text }], marks: [] }));
  return h(
    "section",
    { key: title, class: "panel" },
    h("h2", {}, title),
    lanes(bars, "Current waits and their durations"),
    rows.length > WAITS_MAX ? h("p", { class: "quiet" }, `and ${plural(rows.length - WAITS_MAX, "other")}`) : null,
  );
}

export function draw(data) {
  const { total, list } = problems(data);
  const namespaces = [data.own, ...data.others];
  const failed = namespaces.flatMap((lists) => lists.failed);
  const cut = [...new Set(namespaces.flatMap((lists) => lists.cut))];
  if (data.isCut) cut.push("namespaces");

  const elections = namespaces.flatMap((lists) => lists.locks).filter((lock) => lock.election);
  const waitersOf = (objects) => objects.reduce((sum, one) => sum + Number(one.waiter_count), 0);
  const lockWaiters = Math.max(0, (cluster.status?.lock_waiters ?? 0) - waitersOf(elections));
  const waiters = lockWaiters + waitersOf(namespaces.flatMap((lists) => lists.pools));

  const isEmpty = isRoot() && cluster.status?.revision === NEW && access.namespaces.length < 2;
  const { samples } = data;
  return [
    h("div", { id: "headline" }, headline(total, { failed, cut, waiters })),
    failed.map((text) => h("p", { class: "refusal", key: text }, withCode(`Could not load ${text}`))),
    list,
    h("div", { key: "overview", class: "overview" }, electionPanel(data.elections), servicePanel(data.own)),
    waiting(data.own),
    isEmpty ? examples() : null,

    h(
      "section",
      { class: "charts", "aria-label": "The last hour" },
      chart("Requests per second", samples, perSecond("requests"), rate),
      chart("Changes per second", samples, perSecond("changes"), rate),
      chart(
        "Disk sync",
        samples,
        (one) => (Number(one.syncs) ? one.sync_us / one.syncs / 1_000 : null),
        (ms) => `${ms.toFixed(ms < 10 ? 1 : 0)} ms`,
      ),
    ),
  ];
}

const perSecond = (field) => (sample) => (1_000 * sample[field]) / Math.max(1, sample.duration_ms);

const rate = (number) => (number < 10 ? number.toFixed(1) : count(Math.round(number)));
