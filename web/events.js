// The Events section: recent changes, optionally filtered by kind, name and actor.
//
// Locks have their own history, which also records who acted. For other objects, the page reads the
// changes that the member retains for watches. It polls instead of keeping streams open, because
// browsers limit connections, and it shows the size of values instead of their content.

import { count, h, link, size, state, table, when } from "./dom.js";
import { choice, filter, hidden, top } from "./lists.js";
import { eventState, holder } from "./locks.js";
import { isRoot, readPermissions, mayReadAll } from "./permissions.js";
import { all, changes, cluster } from "./server.js";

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
 * read and the position from which it continues.
 */
let cache = { filter: null };

export async function load({ of = "", prefix = "", actor = "" }) {
  const filter = JSON.stringify([of, prefix, actor]);
  if (cache.filter !== filter) cache = { filter, sources: {} };
  const { sources } = cache;

  // Sessions have no names that a prefix could match.
  const kinds = (actor ? KINDS_WITH_ACTOR : Object.keys(KINDS)).filter((kind) =>
    of ? kind === of : !prefix || kind !== "session",
  );

  const reads = [];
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

  return {
    rows: newest(Object.values(sources).flatMap((source) => source.rows)),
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
    kind: "lock",
    name,
    action: () => eventState(event),
    actor: () => holder(event),
    people: [...Object.values(event.metadata), event.owner_id, event.detail],
    details: [`token ${event.token}`, event.detail].filter(Boolean).join(" · "),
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

  try {
    const { events, resume, header } = await changes({ ...target, ...from, prefix: true, brief: true, wait_ms: 1 });
    add(source, events.filter((event) => event.type === "PUT" || event.type === "DELETE").map(changeRow));
    const isFull = events.length >= POLL_EVENTS || events.some((event) => event.type === "RESYNC_REQUIRED");
    return { resume, isFull, revision: Number(header.revision) };
  } catch (error) {
    if (error.code !== "COMPACTED") throw error;
    return poll(source, { revision: error.facts.compact_revision });
  }
}

function describeFact([fact, value]) {
  if (fact.endsWith("_size")) return `${fact.slice(0, -"_size".length)} of ${size(value)}`;
  return `${fact.replaceAll("_", " ")} ${value}`;
}

/** The row for a watch event. Keys come with a `record`, and all other objects with `facts`. */
function changeRow({ type, revision, index, kind, name, record, facts, prev_facts: before, unix_ms: at }) {
  const allFacts = { ...before, ...facts };
  const metadata = Object.fromEntries(["host", "command", "user"].map((fact) => [fact, allFacts[`metadata.${fact}`]]));
  const isSession = kind === "session";
  const [putLabel, deleteLabel] = isSession ? ["began", "ended"] : ["changed", "deleted"];

  let details = "";
  if (record) {
    if (type === "PUT") details = `version ${record.version}, ${size(record.size)}`;
  } else if (!isSession) {
    details = Object.entries(facts)
      .filter(([fact, value]) => value !== "" && fact !== "author")
      .map(describeFact)
      .join(" · ");
  }

  return {
    key: `${revision} ${index} ${kind}`,
    at: Number(at),
    revision: Number(revision),
    index,
    kind: record ? "key" : kind,
    name: record ? (record.key ?? record.key_bytes) : name,
    action: () => (type === "PUT" ? state("held", putLabel) : state("over", deleteLabel)),
    actor: () => (isSession ? holder({ session: name, session_name: allFacts.name, metadata }) : allFacts.author),
    people: [...Object.values(metadata), allFacts.name, allFacts.author],
    details,
  };
}

/** Instances have no details of their own, so their link opens the service. */
const objectLink = ({ kind, name }) =>
  link(kind, kind === "service" ? name.slice(0, name.lastIndexOf("/")) : name, name);

const note = (text) => h("p", { key: text, class: "quiet" }, text);

export function draw({ rows, missed }, route) {
  const { of = "", prefix = "", actor } = route;
  const kinds = { "": "everything" };
  for (const kind in KINDS) kinds[kind] = KINDS[kind].title;

  return [
    top(
      title,
      choice(route, "Show", "of", kinds),
      filter(route, "Names that begin with"),
      filter(route, "Host, command or user", "actor"),
    ),
    isRoot() ? null : note("Only changes that you have permission to see are shown."),
    actor ? note("Only locks, sessions and settings record who made a change. The audit log has all changes.") : null,
    missed ? note("There are too many changes to show. Use a filter to narrow them down.") : null,

    table({
      id: "events",
      label: "Events",
      rows,
      key: (row) => row.key,
      columns: [
        // A member has no timestamps for changes that happened before it started.
        ["When", (row) => (row.at ? when(row.at) : "earlier")],
        ["What", (row) => row.action()],
        ["Kind", (row) => row.kind, "less"],
        ["Name", objectLink],
        ["Who", (row) => row.actor()],
        ["Details", (row) => row.details],
      ],
      empty:
        (Object.hasOwn(KINDS, of) && hidden(KINDS[of].permission, prefix)) ||
        "No recent changes. New ones will appear here.",
    }),
    rows.length === ROWS_MAX ? note(`These are the newest ${count(ROWS_MAX)}. Use a filter to see older ones.`) : null,
  ];
}
