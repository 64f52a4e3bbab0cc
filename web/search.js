// The search: keys of requests, jobs and reservations, and names of all other kinds.
//
// A whole key is looked up in the index of each namespace. Names are from the selected namespace.
// The first thousand names of each kind are searched by substring, and the rest only by prefix.
// The member itself searches znodes and Consul keys, a few thousand for each request.

import { listKeys } from "./data.js";
import { ago, valueSize } from "./dom.js";
import { lockKind } from "./locks.js";
import { KINDS, OF_CLUSTER, may, mayReadAll } from "./permissions.js";
import { RESULTS_MAX, keyState, recordAge, recordLabel, recordName, recordTitle, searchKey } from "./records.js";
import { all, cluster, loadNamespaces, namespace } from "./server.js";

const PAGE = 1_000;

/**
 * For each kind: its section, its name, the field with a row's name, and the request field for a
 * prefix, or null if there is none.
 */
const LISTS = [
  ["locks", "lock"],
  ["work", "queue"],
  ["work", "schedule"],
  ["data", "key", "key"],
  ["data", "config", "key"],
  ["data", "counter"],
  ["data", "sequence"],
  ["data", "pool"],
  ["services", "service", "service", null],
  ["cluster", "session", "id", null],
];

const SEARCH_PAGES_MAX = 10;

/**
 * The kinds that the member searches. `api` is their field in the status, and `narrow` returns the
 * request fields that skip to the names that begin with a text.
 */
const SEARCHES = [
  {
    kind: "consul-key",
    api: "consul",
    call: "consul-keys",
    rows: "keys",
    name: "key",
    narrow: (prefix) => ({ prefix }),
  },
  {
    kind: "node",
    api: "zookeeper",
    call: "nodes",
    rows: "nodes",
    name: "path",
    narrow: (text) => ({ path: text.match(/^(\/.+)\//)?.[1] }),
  },
];

const WHOLE_KEY =
  "To find a request, job or reservation, paste its whole key. " +
  "If you know only part of a job's key, open its queue, and use the filter there.";

const KEY_BYTES_MAX = 1_024;

/** Returns the matches, the failed reads, and a sentence about what is missing from the matches. */
export async function find(typed, isCurrent) {
  // A copied key often comes with spaces, or with the quotes and the comma of a log line.
  const exact = typed.trim();
  const text = exact.replace(/^["'\x60“‘]\s*(.+?)\s*["'\x60”’][,;]?$/, "$1");

  const failed = [];
  // The quotes may also be part of the key.
  const texts = [...new Set([text, exact])].filter((key) => valueSize(key) <= KEY_BYTES_MAX);
  const [keys, names] = await Promise.all([findKeys(texts, failed, isCurrent), findNames(text, failed)]);
  const matches = [...keys.matches, ...names.matches];

  const note = () => {
    if (keys.more) return "Not everything was searched. For the rest, use `tenure find`.";
    if (names.more) return "Not all names were searched. To search the rest, type the start of the name.";
    if (matches.length || failed.length) return "";
    const isAll = Object.keys(KINDS).every((kind) => OF_CLUSTER.includes(kind) || mayReadAll(kind));
    return `No match${isAll ? "" : " in what you can see"}. ${WHOLE_KEY}`;
  };
  return { matches, failed, note: note() };
}

/** How many namespaces are searched at once. A browser has six connections to a member. */
const CONCURRENCY = 4;

/** Searches all namespaces, the selected one first, until the user types something else. */
async function findKeys(keys, failed, isCurrent) {
  const others = await loadNamespaces().catch((error) => {
    failed.push(`namespaces: ${error.message}`);
    return [];
  });
  const queries = [namespace, ...others].flatMap((namespace) => keys.map((key) => ({ namespace, key })));

  const matches = [];
  let more = others.length + 1 >= PAGE;
  const search = async (query) => {
    try {
      const found = await searchKey(query);
      more ||= found.more;
      return found.rows.map((row) => keyMatch(row, query));
    } catch (error) {
      failed.push(`keys of ${query.namespace || "default"}: ${error.message}`);
      return [];
    }
  };

  while (queries.length && matches.length < RESULTS_MAX && isCurrent()) {
    const batch = queries.splice(0, CONCURRENCY);
    const results = await Promise.all(batch.map(search));
    matches.push(...results.flat());
  }
  return { matches, more: more || queries.length };
}

/** The kind of details view for a row of `searchKey`. */
function keyKind(row) {
  if (row.pool) return "reservation";
  if (row.details_expired) return "job-key";
  return row.queue ? "job" : "once";
}

function keyMatch(row, query) {
  const kind = keyKind(row);
  const scope = row.pool ?? row.queue ?? row.scope;
  const key = row.key || query.key;
  const other = query.namespace === namespace ? "" : query.namespace;
  return {
    section: "work",
    kind,
    name: kind === "job" ? row.id : recordName({ scope, key }),
    displayName: kind === "once" ? recordLabel({ ...row, key }) : key,
    title: kind === "once" ? recordTitle(row) : undefined,
    namespace: other,
    summary: [
      keyState(row),
      " · ",
      ago(recordAge(row)),
      scope && !row.step && ` · ${scope}`,
      other && ` · namespace ${other}`,
    ],
  };
}

/** Finds the names of all kinds that contain a text, the shortest first. */
async function findNames(text, failed) {
  const lowerText = text.toLowerCase();
  const found = new Map();
  let more = false;

  /** Lets the member search. If it does not finish, also tries names that begin with the text. */
  const searchAtMember = async ({ kind, call, rows, name, narrow }) => {
    const search = (fields) => all(call, { contains: text, ...fields }, rows, SEARCH_PAGES_MAX, RESULTS_MAX);
    try {
      const first = await search({});
      more ||= Boolean(first.more);
      // The text may not be a valid path.
      const others = first.more ? await search(narrow(text)).catch(() => null) : null;
      for (const row of [...first.rows, ...(others?.rows ?? [])])
        found.set(`${kind} ${row[name]}`, { section: "data", kind, name: row[name], displayName: row[name] });
    } catch (error) {
      failed.push(`${call}: ${error.message}`);
    }
  };

  /** Searches the first page of a list and, if there are more, names that begin with the text. */
  const searchList = async ([section, kind, name = "name", prefix = "prefix"]) => {
    const call = kind === "key" ? "kv" : `${kind}s`;
    const read = (query, rowsMax) => (kind === "key" ? listKeys(query, rowsMax) : all(call, query, call, 1, rowsMax));
    try {
      const pages = [await read({}, PAGE)];
      if (pages[0].more) {
        more = true;
        if (prefix) pages.push(await read({ [prefix]: text }, RESULTS_MAX));
      }

      for (const row of pages.flatMap((page) => page.rows)) {
        // A binary key has no name.
        const words = kind === "session" ? `${row.name} ${row.id}`.trim() : row[name];
        const rowKind = kind === "lock" ? lockKind(row) : kind;
        if (words?.toLowerCase().includes(lowerText))
          found.set(`${rowKind} ${row[name]}`, { section, kind: rowKind, name: row[name], displayName: words });
      }
    } catch (error) {
      failed.push(`${call}: ${error.message}`);
    }
  };

  // The permissions for these kinds have the same names as their rows.
  const searches = SEARCHES.filter(({ api, rows }) => cluster.status?.[api] && may("read", rows));
  await Promise.all([...searches.map(searchAtMember), ...LISTS.map(searchList)]);

  const matches = [...found.values()].sort(
    (a, b) => a.displayName.length - b.displayName.length || (a.displayName < b.displayName ? -1 : 1),
  );
  return { matches: matches.slice(0, RESULTS_MAX), more: more || matches.length > RESULTS_MAX };
}
