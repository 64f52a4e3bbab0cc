// Finds names of all kinds.
//
// The first thousand names of each kind are searched by substring, and the rest only by prefix.
// The member itself searches znodes and Consul keys, a few thousand for each request.

import { lockKind } from "./locks.js";
import { KINDS, OF_CLUSTER, may, mayReadAll } from "./permissions.js";
import { all, cluster, get, list } from "./server.js";
import { listRecords, recordName } from "./work.js";

const PAGE = 1_000;
const RESULTS_MAX = 50;

/**
 * For each kind: its section, its name, the list call and its fields, the rows of the response, a
 * row's name, its display name if that differs, and the request field for a prefix.
 */
const LISTS = [
  ["locks", "lock", "locks", {}, (reply) => reply.locks, (row) => row.name, null, "prefix"],
  ["work", "queue", "queues", {}, (reply) => reply.queues, (row) => row.name, null, "prefix"],
  ["work", "schedule", "schedules", {}, (reply) => reply.schedules, (row) => row.name, null, "prefix"],
  [
    "work",
    "once",
    "idempotency",
    { all_scopes: true },
    (reply) => reply.records,
    recordName,
    (row) => [row.scope, row.key].filter(Boolean).join(" "),
  ],
  [
    "data",
    "key",
    "kv",
    { prefix: true, keys_only: true },
    (reply) => reply.records.filter((row) => row.key !== undefined),
    (row) => row.key,
    null,
    "key",
  ],
  ["data", "config", "configs", {}, (reply) => reply.configs, (row) => row.key, null, "prefix"],
  ["data", "counter", "counters", {}, (reply) => reply.counters, (row) => row.name, null, "prefix"],
  ["data", "sequence", "sequences", {}, (reply) => reply.sequences, (row) => row.name, null, "prefix"],
  ["data", "pool", "pools", {}, (reply) => reply.pools, (row) => row.name, null, "prefix"],
  ["services", "service", "services", {}, (reply) => reply.services, (row) => row.service],
  [
    "cluster",
    "session",
    "sessions",
    {},
    (reply) => reply.sessions,
    (row) => row.id,
    (row) => [row.name, row.id].filter(Boolean).join(" "),
  ],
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

/** Jobs have no names, but users search for the ids that they find in logs. */
const JOB = /^\d+-\d+$/;

export async function find(typed) {
  // A copied name often has a space at its end.
  const text = typed.trim();
  const wanted = text.toLowerCase();
  const found = new Map();
  const failed = [];
  let more = false;
  const job = JOB.test(text) && (await get("jobs", { id: text }).catch(() => null));
  if (job) found.set(`job ${text}`, { section: "work", kind: "job", name: text, displayName: text });
  // Their permissions have the same names as their rows.
  const searches = SEARCHES.filter(({ api, rows }) => cluster.status?.[api] && may("read", rows));
  const searched = searches.map(async ({ kind, call, rows, name, narrow }) => {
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
  });
  await Promise.all(
    LISTS.map(async ([section, kind, call, fields, rows, name, displayName, prefix]) => {
      try {
        const first = await list(call, { ...fields, limit: PAGE });
        const isAll = !first.next || first.next === "0";
        more ||= !isAll;
        const others = isAll
          ? []
          : kind === "once"
            ? (await listRecords(text, { rows: first.records, more: first.next })).rows
            : prefix
              ? rows(await list(call, { ...fields, [prefix]: text, limit: RESULTS_MAX }))
              : [];
        for (const row of [...rows(first), ...others]) {
          const words = (displayName ?? name)(row);
          const rowKind = kind === "lock" ? lockKind(row) : kind;
          if (words.toLowerCase().includes(wanted))
            found.set(`${rowKind} ${name(row)}`, { section, kind: rowKind, name: name(row), displayName: words });
        }
      } catch (error) {
        failed.push(`${call}: ${error.message}`);
      }
    }),
  );
  await Promise.all(searched);
  const matches = [...found.values()].sort(
    (a, b) => a.displayName.length - b.displayName.length || (a.displayName < b.displayName ? -1 : 1),
  );
  const isAll = Object.keys(KINDS).every((kind) => OF_CLUSTER.includes(kind) || mayReadAll(kind));
  return { matches: matches.slice(0, RESULTS_MAX), failed, isAll, more: more || matches.length > RESULTS_MAX };
}
