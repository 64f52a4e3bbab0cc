// Locks: who holds each one, what the holder publishes, and who waits for whom.
//
// A lock is an election if its candidates say so. Its waiters are standbys, so they are not
// highlighted, and they are not in the wait graph: two leaders that are each other's standby would
// look like a deadlock.
//
// The list includes the locks of etcd, ZooKeeper and Consul clients. Those have no history, and
// only the end of the holder's session frees them. Any of them may be an election, so their waiters
// are treated like standbys.

import { crashList, listCrashes } from "./crashes.js";
import { REASON, button, command, drawResponse, shell } from "./dialog.js";
import {
  copyButton,
  count,
  drawName,
  duration,
  exactTime,
  facts,
  h,
  left,
  link,
  moment,
  now,
  plural,
  secret,
  sentence,
  since,
  size,
  span,
  state,
  table,
  valueSize,
  verb,
  when,
} from "./dom.js";
import { lanes } from "./lanes.js";
import { filter, lease, namedList, numberColumn, to, top } from "./lists.js";
import { mayReadAll } from "./permissions.js";
import { all, get, list, readLists } from "./server.js";

export const title = "Locks";

/** For each protocol: its display name, and the kind of its locks' details view. */
export const PROTOCOLS = {
  TENURE: { title: "Tenure", kind: "lock" },
  ETCD: { title: "etcd", kind: "etcd-lock" },
  ZOOKEEPER: { title: "ZooKeeper", kind: "zookeeper-lock" },
  CONSUL: { title: "Consul", kind: "consul-lock" },
};

// A member of an older release does not send the protocol.
export const lockKind = ({ protocol = "TENURE" }) => PROTOCOLS[protocol].kind;
export const isNative = (lock) => lockKind(lock) === "lock";
/** Whether the waiters of a lock are held up by it, and are not known or likely to be standbys. */
export const isBlocking = (lock) => isNative(lock) && !lock.election;
export const lockLink = (lock) => link(lockKind(lock), lock.name);

/** The lock with this protocol and name, with its first waiters. Undefined if it is free. */
export const findLock = async (protocol, name) =>
  (await list("locks", { name })).locks.find((lock) => lock.protocol === protocol && lock.name === name);

/** Consul clients wait by polling, so the member cannot count them. */
const waiterCount = (lock) => (lock.protocol === "CONSUL" ? NaN : Number(lock.waiter_count));

/** The maximum number of locks in the wait graph. Locks with the longest waits are chosen. */
const GRAPH_MAX = 40;

export async function load({ prefix = "", after = "" }) {
  const crashes = listCrashes("election", (name) => name.startsWith(prefix));
  const { locks, waited } = await readLists({
    locks: all("locks", { prefix, after }),
    // A separate query, so that contended locks are found even if the main list is truncated.
    waited: all("locks", { prefix, waited: true }),
  });

  // The wait graph needs the waiters of each lock.
  const longest = (waited.rows ?? [])
    .filter(isBlocking)
    .sort((a, b) => b.waited_ms - a.waited_ms)
    .slice(0, GRAPH_MAX);
  // Ignore failed reads: a lock may have been released since the list was read.
  const details = await Promise.all(
    longest.map((lock) => get("locks", { name: lock.name, events_limit: 1 }).catch(() => null)),
  );
  return { locks, waits: details.filter(Boolean).map((reply) => reply.lock), crashes: await crashes };
}

/** Clients build the owner id of a lock from the host, the process id and a random suffix. */
const GENERATED_OWNER = /^(?:([^/]+)\/(\d+)\/)?([0-9a-f-]+)$/;
const RANDOM_SUFFIX_MIN = 16;

/** Removes the host from a session's name. Clients call their sessions "PROGRAM on HOST". */
export function withoutHost(name, host) {
  const suffix = ` on ${host}`;
  return name.endsWith(suffix) ? name.slice(0, -suffix.length) : name;
}

/**
 * What is known about the process behind a session, with no part repeated. The events of a lock
 * have the process id only in their owner id.
 */
function identify({ session_name: name = "", metadata = {}, session, owner_id: owner = "" }) {
  const [, ownerHost, ownerPid, suffix = ""] = owner.match(GENERATED_OWNER) ?? [];
  const isGenerated = suffix.length >= RANDOM_SUFFIX_MIN || (ownerHost && ownerHost === metadata.host);
  const host = metadata.host || (isGenerated && ownerHost) || "";
  const pid = metadata.pid || (isGenerated && ownerPid);
  const chosenOwner = isGenerated ? "" : owner;

  let program = withoutHost(metadata.command ?? name, host);
  if (program === host) program = "";
  if (!program && !host) program = chosenOwner || `session …${String(session).slice(-4)}`;

  const isOwnerNew = !["", program, host].includes(chosenOwner);
  // The command line sends "uid 1000" for a user without a name.
  const user = metadata.user && (/^uid \d+$/.test(metadata.user) ? metadata.user : `user ${metadata.user}`);
  const notes = [pid && `pid ${pid}`, user, isOwnerNew && chosenOwner];
  return { program, host, notes: notes.filter(Boolean).join(", ") };
}

const METADATA_LABELS = { command: "Command", host: "Host", pid: "Process ID", user: "User" };

/** A session's metadata as pairs for `facts`. Names that a program has chosen stay as they are. */
export const metadataFacts = (metadata) =>
  Object.entries(metadata).map(([name, value]) => [
    Object.hasOwn(METADATA_LABELS, name) ? METADATA_LABELS[name] : h("code", {}, name),
    value,
  ]);

/**
 * Names a client of another protocol as briefly as possible, because the protocol is shown beside
 * it. Its owner id is a key or a path, which does not describe it.
 */
function recipeClient(owner, { protocol }) {
  const leaseName = protocol === "ETCD" && !owner.metadata.host ? `lease ${BigInt(owner.session).toString(16)}` : "";
  return { ...owner, owner_id: "", session_name: owner.session_name.replace(/^zookeeper /, "") || leaseName };
}

const COMMAND_MAX = 60;

/**
 * A link to a session, such as "pricing on web-1 (pid 412)". Only its tooltip has the paths in the
 * command, and the domain of the host.
 */
export function holder(owner, lock = {}) {
  const { program, host, notes } = identify(isNative(lock) ? owner : recipeClient(owner, lock));
  const on = program && host && " on ";
  const brackets = notes && ` (${notes})`;

  const bare = program.replace(/(^|\s)\/\S*\/(?=\S)/g, (_, space) => space && " …/");
  const short = bare.length > COMMAND_MAX ? `${bare.slice(0, COMMAND_MAX)}…` : bare;
  const parts = [
    program ? h("span", { class: "program" }, short) : null,
    host ? h("span", {}, on, h("strong", {}, host.replace(/\.[a-z].*/i, ""))) : null,
    notes ? h("small", {}, brackets) : null,
  ];
  return link("session", owner.session, parts, { class: "holder", title: program + on + host + brackets });
}

const VALUE_MAX = 256;

/** A binary value has `value_bytes` instead of `value`. */
const isShortText = ({ value }) => value !== undefined && value.length <= VALUE_MAX;

/** The value that a holder publishes, or only its size if it is long or binary. */
export function published(owner) {
  if (!isShortText(owner)) return size(valueSize(owner.value, owner.value_bytes));
  return owner.value && h("bdi", {}, drawName(owner.value));
}

const protocolTitle = ({ protocol = "TENURE" }) => PROTOCOLS[protocol].title;

/** A hold that has ended is still listed while it keeps its lock from others. */
const isDelay = (lock, hold) => isNative(lock) && !hold.depth;
const liveHolders = (lock) => lock.holders.filter((hold) => !isDelay(lock, hold));
export const firstHolder = (lock) => liveHolders(lock)[0];

function lockState(lock) {
  if (lock.election) return firstHolder(lock) ? ["held", "election"] : ["waiting", "no leader"];
  if (lock.holders.length && !firstHolder(lock)) return ["waiting", "in its delay"];
  if (!Number(lock.waiter_count)) return ["held", "held"];
  return [isBlocking(lock) ? "waiting" : "held", "has waiters"];
}

/** Says when an election without a leader can have one again. */
export function nextLeader({ holders: [former] }) {
  const ms = Number(former?.delay_remaining_ms);
  return ms ? ["A standby can take over ", moment(now() + ms), "."] : null;
}

/** When a hold that has ended lets others have its lock. */
const delayEnd = (hold) => moment(now() + Number(hold.delay_remaining_ms));

function heldBy(lock) {
  const first = firstHolder(lock);
  if (!first) return lock.holders[0] && h("small", {}, "no one; free ", delayEnd(lock.holders[0]));
  return [holder(first, lock), Number(lock.holder_count) > 1 && ` and ${count(lock.holder_count - 1)} more`];
}

export function draw({ locks, waits, crashes }, route) {
  const first = firstHolder;
  const age = (lock) => Number(first(lock)?.held_ms ?? 0);
  const [, drawWaiters] = numberColumn("Waiting", "waiter_count");
  const seesOthers = ["keys", "nodes"].every((kind) => mayReadAll(kind, route.prefix));

  return [
    top(title, filter(route, "Names that begin with")),
    crashList(crashes),
    drawResponse(locks, (found) => [
      namedList("locks", route, {
        id: "locks",
        label: "Locks",
        ...found,
        age,
        waiters: waiterCount,
        states: (lock) => [lockState(lock), lock.should_yield && ["waiting", "should yield"]],
        key: (lock) => `${lock.protocol} ${lock.name}`,
        columns: [
          ["Lock", lockLink],
          ...(found.rows.every(isNative) ? [] : [["Protocol", protocolTitle, null, protocolTitle]]),
          ["Held by", heldBy],
          ["Value", (lock) => first(lock) && published(first(lock)), "less"],
          ["Held for", (lock) => first(lock) && since(first(lock).held_ms), null, age],
          ["Lease", (lock) => lease(first(lock)?.remaining_ms), "less"],
          ["Token", (lock) => first(lock) && copyButton(first(lock).token), "less"],
          [
            "Waiting",
            (lock) => (Number.isNaN(waiterCount(lock)) ? h("small", {}, "unknown") : drawWaiters(lock)),
            null,
            "waiter_count",
          ],
        ],
        empty: [
          h("p", {}, seesOthers ? "No lock is held. Try:" : "You can see no held locks. Try:"),
          shell(command("lock", [], ["demo", "sleep", "30"])),
          h("p", {}, "Or elect a leader, and publish its address:"),
          shell(command("elect", ["--value", "10.0.0.4:8080"], ["leader", "sleep", "30"])),
        ],
      }),
      !seesOthers &&
        h(
          "p",
          { class: "hidden" },
          "Locks of etcd, Consul and ZooKeeper clients are listed only if you can read their keys or znodes.",
        ),
    ]),

    waits.some(firstHolder) ? [h("h2", {}, "Who waits for whom"), graph(waits)] : null,
  ];
}

/**
 * A tree in which each session appears below the session that it waits for. A session that waits
 * for two appears below both.
 */
function graph(waits) {
  // For each session, collect the waiters of the locks whose first holder it is.
  const waitersOf = new Map();
  const waiting = new Set();
  for (const lock of waits) {
    for (const holder of liveHolders(lock).slice(0, 1)) {
      for (const waiter of lock.waiters) {
        waitersOf.set(holder.session, [...(waitersOf.get(holder.session) ?? []), { lock, owner: waiter }]);
        waiting.add(waiter.session);
      }
    }
  }

  // `above` has the sessions on the path from the root. Meeting one of them again is a deadlock.
  const drawn = new Set();
  const node = (owner, lock, above) => {
    drawn.add(owner.session);
    return h(
      "li",
      { key: `${owner.session} ${lock?.name}` },
      holder(owner),
      lock ? [" waits for ", link("lock", lock.name), others(lock)] : null,
      above.includes(owner.session)
        ? [" ", state("wrong", "deadlock: they wait for each other")]
        : h(
            "ul",
            {},
            (waitersOf.get(owner.session) ?? []).map((next) => node(next.owner, next.lock, [...above, owner.session])),
          ),
    );
  };

  const holders = waits.flatMap((lock) => liveHolders(lock).slice(0, 1));
  // In a deadlock every holder waits, so the tree can begin with any of them.
  const roots = [...holders.filter((owner) => !waiting.has(owner.session)), ...holders];
  return h(
    "ul",
    { class: "graph" },
    roots.map((owner) => (drawn.has(owner.session) ? null : node(owner, null, []))),
  );
}

const others = ({ holder_count: holders }) =>
  Number(holders) > 1 ? `, shared with ${plural(holders - 1, "other holder")}` : "";

const ENDS = { released: "done", lost: "wrong", "force-released": "wrong" };

/** The colour of a lock's event, and a sentence about it. `lock` is how that names the lock. */
export function describeEvent(event, lock) {
  const who = holder(event);
  const time = duration(Number(event.after_ms));
  switch (event.kind) {
    case "granted":
      return ["held", [who, " acquired ", lock, "."]];
    case "released":
      return ["done", [who, " released ", lock, ` after ${time}.`]];
    case "lost":
      return ["wrong", [who, " lost ", lock, ` after ${time}, because its session ended.`]];
    case "force-released":
      return ["wrong", ["An operator took ", lock, " away from ", who, ` (${event.detail}).`]];
    case "timed-out":
      return ["over", [who, " timed out waiting for ", lock, ` after ${time}.`]];
    case "cancelled":
      return ["over", [who, " stopped waiting for ", lock, ` after ${time}.`]];
    case "deadlock":
      return ["wrong", [who, " was refused ", lock, ", because waiting would have caused a deadlock."]];
    case "delay-over":
      return ["over", ["The delay on ", lock, " ended, so others can acquire it."]];
    case "resized":
      return ["plain", ["An operator resized ", lock, ` from ${event.detail}.`]];
    default:
      return ["plain", [who, " caused the event ", h("code", {}, event.kind), " on ", lock, "."]];
  }
}

/** How many earlier holders and waiters the timeline shows. */
const ENDED_MAX = 8;
const WAITERS_MAX = 8;

/** A timeline with one row per session: its past holds, its current hold, and its wait. */
function history(lock) {
  const rows = new Map();
  // Prefer current holders and waiters as the source of a row's label: they have more details than
  // events.
  const owners = new Map([...lock.holders, ...lock.waiters].map((owner) => [owner.session, owner]));
  const row = (owner) => {
    if (!rows.has(owner.session))
      rows.set(owner.session, {
        key: owner.session,
        name: holder(owners.get(owner.session) ?? owner, lock),
        bars: [],
        marks: [],
      });
    return rows.get(owner.session);
  };

  for (const event of lock.events.filter((event) => event.kind in ENDS).slice(-ENDED_MAX)) {
    const ended = Math.max(0, now() - event.unix_ms);
    row(event).bars.push({
      from: ended + Number(event.after_ms),
      to: ended,
      tone: ENDS[event.kind],
      text: `token ${event.token}`,
    });
    if (event.kind !== "released") row(event).marks.push({ at: ended, tone: "wrong", text: event.kind });
  }

  for (const one of liveHolders(lock))
    row(one).bars.push({ from: Number(one.held_ms), to: 0, tone: "held", text: `token ${one.token}` });
  const wait = lock.election ? { tone: "plain", text: "standby" } : { tone: "waiting", text: "waiting" };
  for (const one of lock.waiters.slice(0, WAITERS_MAX))
    row(one).bars.push({ from: Number(one.waited_ms), to: 0, ...wait });

  return lanes([...rows.values()], `Who held ${lock.name} when`);
}

/** A form that finds who held the lock at a given time. `route.at` is a minute in local time. */
function heldAt({ events, holders }, route) {
  const from = new Date(route.at).getTime();
  const grants = new Map(events.filter((one) => one.kind === "granted").map((one) => [one.token, Number(one.unix_ms)]));
  // If the grant event is no longer in the history, derive its time from the hold's duration.
  const hold = (owner, end, ms) => ({ owner, begin: grants.get(owner.token) ?? end - ms, end });
  const holds = [
    ...events.filter((one) => one.kind in ENDS).map((one) => hold(one, Number(one.unix_ms), one.after_ms)),
    ...holders.filter((one) => one.depth).map((one) => hold(one, now(), one.held_ms)),
  ];

  const found = holds.filter(({ begin, end }) => begin < from + 60_000 && end >= from);
  const oldest = Number(events[0]?.unix_ms ?? now());
  const line = ({ owner, begin, end }) =>
    h(
      "p",
      {},
      [holder(owner), ` with token ${owner.token}, from `, when(begin)],
      owner.kind ? [" to ", when(end), " ", state(ENDS[owner.kind], owner.kind), " ", owner.detail] : " until now",
    );

  const onchange = ({ target }) => {
    target.given = target.value;
    location.replace(to(route, { at: target.value }));
  };
  const input = h("input", { type: "datetime-local", "data-keep": true, value: route.at ?? "", onchange });

  // Before the oldest event, finding no holder does not prove that there was none.
  let none = null;
  if (from > now()) none = "That is in the future.";
  else if (from >= oldest) none = "No one held it in that minute.";
  const cut = `The history begins at ${exactTime(oldest)}. A lock keeps its newest 128 events, for up to seven days.`;

  return h(
    "section",
    { key: "held-at", id: "held-at", class: "card" },
    h("label", { class: "filter" }, "Who held it at", input),
    from ? [found.length ? found.map(line) : h("p", {}, none), from < oldest && h("p", { class: "quiet" }, cut)] : null,
  );
}

function electionSummary(lock) {
  const leader = firstHolder(lock);
  const standbys = `It has ${Number(lock.waiter_count) ? plural(lock.waiter_count, "standby") : "no standbys"}.`;
  if (!leader) return h("p", { class: "lead" }, "This election has no leader. ", standbys, " ", nextLeader(lock));
  return h(
    "p",
    { class: "lead" },
    holder(leader),
    " has led this election for ",
    since(leader.held_ms),
    ". ",
    standbys,
  );
}

function summary(lock) {
  if (lock.election) return electionSummary(lock);

  if (!lock.holders.length) return h("p", { class: "lead" }, "This lock is free.");

  const number = waiterCount(lock);
  let waiters = "No one is waiting.";
  if (Number.isNaN(number)) waiters = "Consul clients do not report that they are waiting.";
  else if (number) waiters = `${plural(number, "caller")} ${verb(number, "are", "is")} waiting.`;

  const first = firstHolder(lock);
  if (!first) {
    const delay = [
      "No one holds this lock, but it is in its delay. Others can have it ",
      delayEnd(lock.holders[0]),
      ". ",
    ];
    return h("p", { class: "lead" }, delay, waiters);
  }

  const held = ["Held by ", holder(first, lock), " for ", since(first.held_ms), others(lock), ". "];
  return h("p", { class: "lead" }, held, waiters);
}

const holderValue = (one) => (isShortText(one) ? published(one) : secret(one.value, one.value_bytes));

/** Says who gets a lock after a hold has been taken away. */
function afterRelease(lock, hold) {
  if (lock.holders.length > 1) return "The other holders keep the lock, so a waiter may have to go on waiting.";

  const next = Number(lock.waiter_count) ? "The next waiter gets the lock" : "The lock is free";
  const delay = !isDelay(lock, hold) && Number(hold.lock_delay_ms);
  return delay ? `${next} after its delay of ${span(delay)}.` : `${next} immediately.`;
}

const lock = {
  title: "Lock",
  titleOf: ({ lock, crashes }) => (lock.election || crashes.length ? "Election" : "Lock"),
  async load({ name }) {
    const [{ lock }, crashes] = await Promise.all([
      get("locks", { name }),
      listCrashes("election", (one) => one === name),
    ]);
    return { lock, crashes };
  },
  draw({ lock, crashes }, route) {
    const [first] = lock.holders;
    const release = (holder) =>
      button(isDelay(lock, holder) ? "End the delay" : "Force release", {
        title: isDelay(lock, holder) ? `End the delay of ${lock.name}?` : `Take ${lock.name} away from its holder?`,
        confirmLabel: isDelay(lock, holder) ? "End the delay" : "Force release",
        harmful: true,
        description: `${afterRelease(lock, holder)} The old holder may keep running, and only a token check stops its writes.`,
        name: lock.name,
        fields: { reason: REASON },
        call: "locks:force-release",
        message: ({ reason }) => ({
          name: lock.name,
          expected_token: holder.token,
          session: lock.holders.length > 1 ? holder.session : undefined,
          reason,
        }),
        shell: ({ reason }) =>
          command("lock release", ["--token", holder.token, "--reason", reason || "…"], [lock.name]),
      });

    return [
      summary({ ...lock, election: lock.election || crashes.length > 0 }),
      crashList(crashes),
      lock.events.length || first ? history(lock) : null,

      lock.holders.map((one) =>
        h(
          "section",
          { key: `${one.session} ${one.token}`, class: "card" },
          facts([
            ["Token", copyButton(one.token)],
            ["Delay", isDelay(lock, one) && left(one.delay_remaining_ms)],
            ["Lease", !isDelay(lock, one) && lease(one.remaining_ms)],
            ["Session", !isDelay(lock, one) && link("session", one.session)],
            ...metadataFacts(one.metadata),
            ["Slots", one.slots.join(", ")],
            ["Value", holderValue(one)],
            ["Priority", one.priority || ""],
            ["Should yield", lock.should_yield && "a waiter has a higher priority"],
          ]),
          release(one),
        ),
      ),

      Number(lock.waiter_count)
        ? [
            h("h3", {}, lock.election ? "Standbys, in order" : "Waiters, in order"),
            table({
              id: "waiters",
              label: "Waiting",
              rows: lock.waiters,
              key: (waiter) => `${waiter.session} ${waiter.owner_id}`,
              columns: [
                [lock.election ? "Standby" : "Waiter", holder],
                ["Position", (waiter) => waiter.position],
                ["Priority", (waiter) => waiter.priority || ""],
                ["Waiting for", (waiter) => since(waiter.waited_ms)],
                ["Gives up", (waiter) => (Number(waiter.wait_remaining_ms) ? left(waiter.wait_remaining_ms) : "")],
              ],
            }),
          ]
        : null,

      h("h3", {}, "History"),
      heldAt(lock, route),
      table({
        id: "lock-events",
        label: "History",
        rows: [...lock.events].reverse(),
        key: (event) => `${event.token} ${event.kind} ${event.session} ${event.detail}`,
        columns: [
          ["When", (event) => when(event.unix_ms)],
          ["What happened", (event) => sentence(...describeEvent(event, "the lock"))],
          ["Token", (event) => copyButton(event.token)],
        ],
        empty: "No events in the last seven days.",
      }),
      shell(command("lock get", [], [lock.name])),
    ];
  },
};

/** The details view for a lock of another protocol, whose holders are objects of this `kind`. */
const recipeLock = (protocol, objectTitle, kind) => ({
  title: `${PROTOCOLS[protocol].title} lock`,
  load: async ({ name }) => ({ lock: await findLock(protocol, name) }),
  draw({ lock }, { name }) {
    if (!lock) {
      const isVisible = mayReadAll(kind === "node" ? "nodes" : "keys", name);
      // A znode's ACL can hide a lock from any user.
      const text = isVisible && kind !== "node" ? "This lock is free." : "This lock is free, or you may not see it.";
      return h("p", { class: "lead" }, text);
    }

    const object = (owner) => link(kind, owner.owner_id);
    return [
      summary(lock),
      lock.holders.map((one) =>
        h(
          "section",
          { key: one.owner_id, class: "card" },
          facts([
            ["Token", copyButton(one.token)],
            ["Lease", lease(one.remaining_ms)],
            ["Session", link("session", one.session)],
            ...metadataFacts(one.metadata),
            [objectTitle, object(one)],
            ["Value", holderValue(one)],
          ]),
        ),
      ),
      h("p", { class: "quiet" }, "To free this lock, open its holder's session and end it."),

      lock.waiters.length
        ? [
            h("h3", {}, "Waiters, in order"),
            table({
              id: "waiters",
              label: "Waiting",
              rows: lock.waiters,
              key: (waiter) => waiter.owner_id,
              columns: [
                ["Waiter", (waiter) => holder(waiter, lock)],
                ["Position", (waiter) => waiter.position],
                ["Waiting for", (waiter) => since(waiter.waited_ms)],
                [objectTitle, object],
              ],
            }),
          ]
        : null,
    ];
  },
});

export const detailViews = {
  lock,
  "etcd-lock": recipeLock("ETCD", "Key", "key"),
  "zookeeper-lock": recipeLock("ZOOKEEPER", "Znode", "node"),
  "consul-lock": recipeLock("CONSUL", "Key", "consul-key"),
};
