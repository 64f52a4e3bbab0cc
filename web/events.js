// The Events section: recent changes, optionally filtered by kind, name and actor.
//
// Locks have their own history, which also records who acted. For other objects, the page reads the
// changes that the member retains for watches. It polls instead of keeping streams open, because
// browsers limit connections, and it shows the size of values instead of their content.

import { count, drawName, h, link, sentence, size, table, when, withCode } from "./dom.js";
import { choice, filter, hidden, top } from "./lists.js";
import { describeEvent, holder } from "./locks.js";
import { isRoot, mayReadAll, readPermissions } from "./permissions.js";
import { all, changes, cluster, isUp } from "./server.js";
import { NOT_CHECKED, hostAndPort } from "./services.js";

export const title = "Events";

const ROWS_MAX = 200;
/**
 * How far back the list of events begins: in revisions, and for lock events in milliseconds. The
 * longer span of each pair is used only if the shorter one does not fill the list.
 */
const PAST_REVISIONS = [500, 10_000];
const PAST_MS = [60_000, 7 * 86_400_000];
/** The maximum number of changes in one response, and of polls for loading past changes. */
const POLL_EVENTS = 1_000;
const POLLS_MAX = 30;
/** The most objects of one source whose last state is remembered. */
const STATES_MAX = 10_000;
/**
 * Consecutive reads of the lock history overlap by this many milliseconds, because a request takes
 * time.
 */
const OVERLAP = 10_000;
/** For each kind of object, its display name and the kind of permission needed to read it. */
const KINDS = {
  key: { title: "keys", permission: "keys" },
  lock: { title: "locks", permission: "locks" },
  session: { title: "sessions", permission: "sessions" },
  service: { title: "services", permission: "services" },
  config: { title: "settings", permission: "configs" },
  counter: { title: "counters", permission: "counters" },
  sequence: { title: "sequences", permission: "counters" },
  pool: { title: "pools", permission: "pools" },
};
/** The kinds of objects that record who made a change. */
const KINDS_WITH_ACTOR = ["lock", "session", "config"];

/**
 * The sources of the current filter. A source is one kind and prefix, with the rows that it has
 * read and the position from which it continues. The rows of `sessions` are not shown.
 */
let cache = { filter: null };

export async function load({ of = "", prefix = "", actor = "" }) {
  const filter = JSON.stringify([of, prefix, actor]);
  if (cache.filter !== filter) cache = { filter, sources: {}, sessions: { kind: "session", rows: [] } };
  const { sources, sessions } = cache;

  // Sessions have no names that a prefix could match.
  const kinds = (actor ? KINDS_WITH_ACTOR : Object.keys(KINDS)).filter((kind) =>
    of ? kind === of : !prefix || kind !== "session",
  );

  // Only the end of its session shows that a removed instance has died.
  const needsSessions = kinds.includes("service") && !kinds.includes("session") && mayReadAll("sessions");

  const reads = [];
  if (needsSessions) reads.push(readChanges(sessions));
  for (const kind of kinds) {
    const { permission } = KINDS[kind];
    // For a user who may read only some prefixes, watch each of those prefixes.
    const prefixes = mayReadAll(permission, prefix)
      ? [prefix]
      : readPermissions(permission, prefix).flatMap((one) => one.prefix || []);
    for (const prefix of prefixes) {
      const source = (sources[`${kind} ${prefix}`] ??= { kind, prefix, actor: actor.toLowerCase(), rows: [] });
      reads.push(kind === "lock" ? readLocks(source) : readChanges(source));
    }
  }
  await Promise.all(reads);

  const rows = Object.values(sources).flatMap((source) => source.rows);
  if (!actor && ["", "member"].includes(of)) rows.push(...memberRows.filter((row) => row.name.startsWith(prefix)));

  const sessionEnds = [...rows, ...sessions.rows].filter((row) => row.isSessionEnd);
  return {
    sessionEnds: new Set(sessionEnds.map((row) => row.revision)),
    rows: newest(rows),
    missed: Object.values(sources).some((source) => source.missed),
  };
}

const newest = (rows) =>
  rows.sort((a, b) => b.at - a.at || b.revision - a.revision || b.index - a.index).slice(0, ROWS_MAX);

/** Adds the rows that match the actor filter. Reads overlap, so duplicate rows are dropped. */
function add(source, rows) {
  const matches = (row) => !source.actor || row.people?.join("\n").toLowerCase().includes(source.actor);
  const byKey = new Map([...source.rows, ...rows.filter(matches)].map((row) => [row.key, row]));
  source.rows = newest([...byKey.values()]);
}

/** Adds the lock events since the last read or, the first time, those of the recent past. */
async function readLocks(source) {
  const began = Date.now();
  const spans = source.readAt ? [Math.abs(began - source.readAt) + OVERLAP] : PAST_MS;
  for (const ms of spans) {
    const { rows, more } = await all("locks", { prefix: source.prefix, history_ms: ms });
    source.missed ||= Boolean(more);
    add(source, rows.flatMap(lockRows));
    if (source.rows.length === ROWS_MAX) break;
  }
  source.readAt = began;
}

const lockRows = ({ name, events }) =>
  events.map((event, index) => ({
    key: JSON.stringify([name, event.unix_ms, event.kind, event.token, event.session, event.owner_id]),
    at: Number(event.unix_ms),
    revision: Number(event.token),
    index,
    describe: () => describeLockEvent(name, event),
    people: [...Object.values(event.metadata), event.owner_id, event.detail],
  }));

/** Adds the changes since the last read. */
async function readChanges(source) {
  if (source.resume !== undefined) {
    const { resume, isFull } = await poll(source, { resume: source.resume });
    // If changes arrive faster than the page can read them, skip to the newest.
    source.missed ||= isFull;
    source.resume = isFull ? "" : resume;
    return;
  }

  // The first read starts in the past, and polls until it reaches the current revision.
  const end = Number(cluster.status?.revision ?? 0);
  let position;
  for (const past of PAST_REVISIONS) {
    position = await poll(source, { revision: Math.max(1, end - past) });
    for (let polls = 0; polls < POLLS_MAX && position.revision < end; polls += 1)
      position = await poll(source, { resume: position.resume });
    if (source.rows.length === ROWS_MAX || end <= past) break;
  }
  source.resume = position.resume;
}

/** Reads the next changes. With an empty `resume`, it only finds the newest position. */
async function poll(source, from) {
  const { kind, prefix } = source;
  let target = { kind, name: prefix };
  if (kind === "key") target = { key: prefix };
  // Request the previous state, because only that identifies the owner of an ended session.
  if (kind === "session") target = { kind, prev: true };

  // After a jump to another position, the remembered states are no longer the previous ones.
  if (!from.resume || source.states.size > STATES_MAX) source.states = new Map();

  try {
    const { events, resume, header } = await changes({ ...target, ...from, prefix: true, brief: true, wait_ms: 1 });
    const changed = events.filter((event) => event.type === "PUT" || event.type === "DELETE");
    const rows = changed.map((event) => changeRow(event, previousState(source, event)));
    add(source, rows);

    const isFull = events.length >= POLL_EVENTS || events.some((event) => event.type === "RESYNC_REQUIRED");
    return { resume, isFull, revision: Number(header.revision) };
  } catch (error) {
    if (error.code !== "COMPACTED") throw error;
    return poll(source, { revision: error.facts.compact_revision });
  }
}

/**
 * The facts of an object before this event, or undefined if they are not known. The member sends
 * them for sessions. For instances and settings, the page remembers the last event that it has read.
 */
function previousState({ states }, { kind, name, facts, prev_facts: sent }) {
  if (kind === "session") return sent;
  if (kind !== "service" && kind !== "config") return undefined;

  const before = states.get(name);
  states.set(name, facts);
  return before;
}

/** The row for a watch event. Keys come with a `record`, and all other objects with `facts`. */
function changeRow(event, before) {
  const { type, revision, index, kind, facts } = event;
  const known = { ...before, ...facts };
  const change = { ...event, before, known, isDeleted: type === "DELETE" };
  const { host, command, user } = sessionMetadata(known);

  return {
    key: `${revision} ${index} ${kind}`,
    at: Number(event.unix_ms),
    revision: Number(revision),
    index,
    isSessionEnd: kind === "session" && change.isDeleted,
    describe: (hasSessionEnded) => DESCRIBE[event.record ? "key" : kind](change, hasSessionEnded),
    people: [host, command, user, known.name, facts.author],
  };
}

const sessionMetadata = (facts) =>
  Object.fromEntries(["host", "command", "pid", "user"].map((name) => [name, facts[`metadata.${name}`]]));

// ---- Members ----

/** The log has no events of members, so these come from the status, while the page is open. */
let memberRows = [];
let seenMembers = new Set();

addEventListener("status", () => {
  if (!cluster.live) return;

  const { members, unix_ms: statusTime } = cluster.status;
  for (const member of members.filter((one) => one.started)) {
    const { name, last_contact_ms: silentMs } = member;
    const wasDown = memberRows.find((row) => row.name === name)?.isDown ?? false;
    const isDown = !isUp(member);
    if (isDown === wasDown) continue;

    // A closed connection leaves no time of the last contact. That is now, if the page has seen it.
    const isNews = seenMembers.has(name);
    const at = isDown && silentMs ? statusTime - silentMs : isNews && Number(statusTime);
    const [tone, text] = isDown ? ["wrong", " went down, or cannot be reached."] : ["done", " is up again."];
    const describe = () => [tone, ["The member ", h("strong", {}, name), text]];
    const row = { key: `member ${name} ${statusTime}`, at: at || 0, revision: 0, index: 0, name, isDown, describe };
    memberRows = [row, ...memberRows].slice(0, ROWS_MAX);
  }
  seenMembers = new Set(members.map((member) => member.name));
});

// ---- Sentences: each function returns a colour and a text ----

function describeLockEvent(name, event) {
  const token = event.kind === "granted" ? ` with token ${event.token}` : "";
  return describeEvent(event, ["the lock ", link("lock", name), token]);
}

function describeKey({ record, isDeleted }) {
  const name = record.key === undefined ? link("bytes", record.key_bytes) : link("key", record.key);
  const key = ["The key ", name];
  if (isDeleted) return ["over", [key, " was deleted."]];

  const action = record.version === "1" ? "was created" : `changed to version ${count(record.version)}`;
  return ["held", [key, ` ${action} (${size(record.size)}).`]];
}

function describeSession({ name, known, isDeleted }) {
  const who = holder({ session: name, session_name: known.name, metadata: sessionMetadata(known) });
  return isDeleted ? ["over", ["The session of ", who, " ended."]] : ["held", [who, " began a session."]];
}

/** The reasons that the server gives for an instance that has stopped reporting. */
const DEATHS = ["no heartbeat came in time", "its session ended"];

/** `hasSessionEnded` means that the same commit has ended a session. */
function describeInstance({ name, revision, facts, before, isDeleted }, hasSessionEnded) {
  // Instances have no details of their own, so the link opens the service.
  const slash = name.lastIndexOf("/");
  const id = h("strong", {}, drawName(name.slice(slash + 1)));
  const instance = ["The instance ", id, " of ", link("service", name.slice(0, slash))];

  if (isDeleted) {
    const wasOut = ["critical", "draining"].includes(before?.health);
    if (wasOut) return ["over", [instance, ` was removed while it was ${before.health}.`]];
    return hasSessionEnded ? ["wrong", [instance, " died: its session ended."]] : ["over", [instance, " was removed."]];
  }

  // The token of a registration is the revision of its commit.
  if (facts.token === revision) {
    let health = facts.health === "passing" ? "" : `, with the health “${facts.health}”`;
    if (facts.reason === NOT_CHECKED) health = ", and waits for its first check";
    return ["held", [instance, ` registered at ${hostAndPort(facts)}${health}.`]];
  }

  const reason = facts.reason ? [": ", withCode(facts.reason.replace(/\.$/, "")), "."] : ".";
  if (facts.health === "critical")
    return ["wrong", [instance, DEATHS.includes(facts.reason) ? " died" : " is critical", reason]];
  if (facts.health === "warning") return ["waiting", [instance, " reports a warning", reason]];
  if (facts.health === "draining") return ["over", [instance, " is draining, and gets no new callers."]];
  return ["done", [instance, " is passing", reason]];
}

function describeSetting({ name, facts, before, isDeleted }) {
  const setting = ["The setting ", link("config", name)];
  if (isDeleted || (before?.version && !facts.version)) return ["over", [setting, " was deleted."]];

  if (facts.version && facts.version !== before?.version) {
    const comment = facts.comment && ` (${facts.comment})`;
    if (facts.copy_of) {
      const by = facts.author && ` by ${facts.author}`;
      const versions = `to version ${count(facts.copy_of)}${by}, as version ${count(facts.version)}`;
      return ["held", [setting, ` was rolled back ${versions}${comment}.`]];
    }

    const author = facts.author && `, published by ${facts.author}`;
    return ["held", [setting, ` is now at version ${count(facts.version)}${author}${comment}.`]];
  }
  if (Number(facts.newest) > Number(before?.newest))
    return ["held", [setting, ` has version ${count(facts.newest)} as a candidate for a rollout.`]];
  return ["held", [setting, facts.version ? " had its rollout or its schema changed." : " has no current version."]];
}

/** Describes a counter, a sequence or a pool. `describeState` continues the sentence. */
const describeNumbers =
  (kind, describeState) =>
  ({ name, facts, isDeleted }) => {
    const object = [`The ${kind} `, link(kind, name)];
    return isDeleted ? ["over", [object, " was deleted."]] : ["held", [object, ` ${describeState(facts)}.`]];
  };

const DESCRIBE = {
  key: describeKey,
  session: describeSession,
  service: describeInstance,
  config: describeSetting,
  counter: describeNumbers("counter", ({ value }) => `changed to ${count(value)}`),
  sequence: describeNumbers("sequence", ({ next }) => `continues at ${count(next)}`),
  pool: describeNumbers(
    "pool",
    ({ available, capacity, held, confirmed }) =>
      `now has ${count(available)} of ${count(capacity)} available, ${count(held)} held and ${count(confirmed)} confirmed`,
  ),
};

// ---- The list ----

const note = (text) => h("p", { key: text, class: "quiet" }, text);

export function draw({ rows, sessionEnds, missed }, route) {
  const { of = "", prefix = "", actor } = route;
  const kinds = { "": "everything" };
  for (const kind in KINDS) kinds[kind] = KINDS[kind].title;
  kinds.member = "members";

  return [
    top(
      title,
      choice(route, "Show", "of", kinds),
      filter(route, "Names that begin with"),
      filter(route, "Host, command or user", "actor"),
    ),
    isRoot() ? null : note("Only changes that you have permission to see are shown."),
    actor ? note("Only locks, sessions and settings record who made a change. The audit log has all changes.") : null,
    of === "member" ? note("A member that has returned is only listed if this page saw it go down.") : null,
    missed ? note("There are too many changes to show. Use a filter to narrow them down.") : null,

    table({
      id: "events",
      label: "Events",
      rows,
      key: (row) => row.key,
      columns: [
        // A member has no timestamps for changes that happened before it started.
        ["When", (row) => (row.at ? when(row.at) : "earlier")],
        ["What happened", (row) => sentence(...row.describe(sessionEnds.has(row.revision)))],
      ],
      empty:
        (Object.hasOwn(KINDS, of) && hidden(KINDS[of].permission, prefix)) ||
        "No recent changes. New ones will appear here.",
    }),
    rows.length === ROWS_MAX ? note(`These are the newest ${count(ROWS_MAX)}. Use a filter to see older ones.`) : null,
  ];
}
