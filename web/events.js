// What happened, to everything or to the selected things and people.
//
// Locks have a history of their own, which also says who acted. For other things, the page reads
// the changes that the member keeps for watches. It polls instead of keeping streams open, because
// browsers limit connections, and it shows the size of values instead of their content.

import { count, h, link, size, state, table, when } from "./dom.js";
import { choice, filter, hidden, top } from "./lists.js";
import { eventState, holder } from "./locks.js";
import { isRoot, seen, sees } from "./rights.js";
import { all, changes, cluster } from "./server.js";

export const title = "Events";

const SHOWN = 200;
/**
 * How far back the list begins, in revisions and for locks in milliseconds. The second number is
 * only used if the first one does not fill the list.
 */
const PAST_REVISIONS = [500, 10_000];
const PAST_MS = [60_000, 7 * 86_400_000];
/** The limits for the changes in one response, and for the responses that cover the past. */
const POLL_EVENTS = 1_000;
const POLLS_MAX = 30;
/** Two reads of the history of locks overlap, because a request takes time. */
const OVERLAP = 10_000;
/** The kinds, each with its name for people and the kind of right that it needs. */
const KINDS = {
  key: ["keys", "keys"],
  lock: ["locks", "locks"],
  session: ["sessions", "sessions"],
  service: ["services", "services"],
  config: ["settings", "configs"],
  counter: ["counters", "counters"],
  sequence: ["sequences", "counters"],
  pool: ["pools", "pools"],
};
/** Only these kinds store who acted. */
const PERSONAL = ["lock", "session", "config"];

let shown = { filter: null };

export async function load({ of = "", prefix = "", who = "" }) {
  const filter = JSON.stringify([of, prefix, who]);
  if (shown.filter !== filter) shown = { filter, sources: {} };
  const { sources } = shown;
  // Sessions have no names that a prefix could match.
  const kinds = (who ? PERSONAL : Object.keys(KINDS)).filter(kind =>
    of ? kind === of : !prefix || kind !== "session",
  );
  const reads = kinds.flatMap(kind => {
    const right = KINDS[kind][1];
    // Users who may only read some prefixes watch those.
    const parts = sees(right, prefix) ? [prefix] : seen(right, prefix).flatMap(one => one.prefix || []);
    return parts.map(prefix => {
      const source = (sources[`${kind} ${prefix}`] ??= { kind, prefix, who: who.toLowerCase(), rows: [] });
      return kind === "lock" ? readLocks(source) : readChanges(source);
    });
  });
  await Promise.all(reads);
  const read = Object.values(sources);
  return { rows: newest(read.flatMap(source => source.rows)), missed: read.some(source => source.missed) };
}

const newest = rows => rows.sort((a, b) => b.at - a.at || b.revision - a.revision || b.index - a.index).slice(0, SHOWN);

/** Adds the rows that match the person. Reads overlap, so a row may already be there. */
function add(source, rows) {
  const matches = row => !source.who || row.people?.join("\n").toLowerCase().includes(source.who);
  source.rows = newest([...new Map([...source.rows, ...rows.filter(matches)].map(row => [row.key, row])).values()]);
}

async function readLocks(source) {
  const began = Date.now();
  for (const ms of source.readAt ? [Math.abs(began - source.readAt) + OVERLAP] : PAST_MS) {
    const { rows, more } = await all("locks", { prefix: source.prefix, history_ms: ms });
    source.missed ||= Boolean(more);
    add(source, rows.flatMap(lockRows));
    if (source.rows.length === SHOWN) break;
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
    what: () => eventState(event),
    who: () => holder(event),
    people: [...Object.values(event.metadata), event.owner_id, event.detail],
    details: [`token ${event.token}`, event.detail].filter(Boolean).join(" · "),
  }));

async function readChanges(source) {
  if (source.resume !== undefined) {
    const { resume, isFull } = await poll(source, { resume: source.resume });
    // Changes come faster than the page can read them: skip to the new ones.
    source.missed ||= isFull;
    source.resume = isFull ? "" : resume;
    return;
  }
  const end = Number(cluster.status?.revision ?? 0);
  let read;
  for (const past of PAST_REVISIONS) {
    read = await poll(source, { revision: Math.max(1, end - past) });
    for (let polls = 0; polls < POLLS_MAX && read.revision < end; polls += 1)
      read = await poll(source, { resume: read.resume });
    if (source.rows.length === SHOWN || end <= past) break;
  }
  source.resume = read.resume;
}

/** Reads the next changes. With an empty `resume`, it only finds the newest position. */
async function poll(source, from) {
  const { kind, prefix } = source;
  // Only the previous state of a session that has ended says whose it was.
  const what = kind === "key" ? { key: prefix } : kind === "session" ? { kind, prev: true } : { kind, name: prefix };
  try {
    const { events, resume, header } = await changes({ ...what, ...from, prefix: true, brief: true, wait_ms: 1 });
    add(source, events.filter(event => event.type === "PUT" || event.type === "DELETE").map(changeRow));
    const isFull = events.length >= POLL_EVENTS || events.some(event => event.type === "RESYNC_REQUIRED");
    return { resume, isFull, revision: Number(header.revision) };
  } catch (error) {
    if (error.code !== "COMPACTED") throw error;
    return poll(source, { revision: error.facts.compact_revision });
  }
}

/** Words for the two types of changes. */
const words = kind => (kind === "session" ? ["began", "ended"] : ["changed", "deleted"]);

function changeRow({ type, revision, index, kind, name, record, facts, prev_facts: before, unix_ms: at }) {
  const known = { ...before, ...facts };
  const metadata = Object.fromEntries(["host", "command", "user"].map(fact => [fact, known[`metadata.${fact}`]]));
  const isSession = kind === "session";
  const details = record
    ? [type === "PUT" ? `version ${record.version}, ${size(record.size)}` : ""]
    : Object.entries(isSession ? {} : facts)
        .filter(([fact, value]) => value !== "" && fact !== "author")
        .map(([fact, value]) =>
          fact.endsWith("_size") ? `${fact.slice(0, -5)} of ${size(value)}` : `${fact.replaceAll("_", " ")} ${value}`,
        );
  return {
    key: `${revision} ${index} ${kind}`,
    at: Number(at),
    revision: Number(revision),
    index,
    kind: record ? "key" : kind,
    name: record ? (record.key ?? record.key_bytes) : name,
    what: () => (type === "PUT" ? state("held", words(kind)[0]) : state("over", words(kind)[1])),
    who: () => (isSession ? holder({ session: name, session_name: known.name, metadata }) : known.author),
    people: [...Object.values(metadata), known.name, known.author],
    details: details.join(" · "),
  };
}

/** Instances have no details of their own, so their link opens the service. */
const linked = ({ kind, name }) => link(kind, kind === "service" ? name.slice(0, name.lastIndexOf("/")) : name, name);

const note = text => h("p", { key: text, class: "quiet" }, text);

export function draw({ rows, missed }, where) {
  const { of = "", prefix = "", who } = where;
  const kinds = { "": "everything" };
  for (const kind in KINDS) kinds[kind] = KINDS[kind][0];
  return [
    top(
      title,
      choice(where, "Show", "of", kinds),
      filter(where, "Names that begin with"),
      filter(where, "Host, command or user", "who"),
    ),
    isRoot() ? null : note("Only changes that you may see are shown."),
    who ? note("Only locks, sessions and settings store who acted. The audit log has all changes.") : null,
    missed ? note("There are too many changes to show all of them. Use a filter to see fewer.") : null,
    table({
      id: "events",
      label: "Events",
      rows,
      key: row => row.key,
      columns: [
        // A member does not know when changes before its own start happened.
        ["When", row => (row.at ? when(row.at) : "earlier")],
        ["What", row => row.what()],
        ["Kind", row => row.kind, "less"],
        ["Name", linked],
        ["Who", row => row.who()],
        ["Details", row => row.details],
      ],
      empty:
        (Object.hasOwn(KINDS, of) && hidden(KINDS[of][1], prefix)) || "No recent changes. New ones will appear here.",
    }),
    rows.length === SHOWN ? note(`These are the newest ${count(SHOWN)}. Use a filter to see older ones.`) : null,
  ];
}
