// Finds names of all kinds.
//
// The text may be anywhere in the first thousand names of each kind. Other names must begin with
// it.

import { KINDS, OF_CLUSTER, sees } from "./rights.js";
import { get, list } from "./server.js";
import { listRecords, named } from "./work.js";

const PAGE = 1_000;
const SHOWN = 50;

/**
 * Each kind: its place in the page, its name, the list call with fields, the rows of the response,
 * the name of a row, its text if that differs, and the field for a prefix.
 */
const LISTS = [
  ["locks", "lock", "locks", {}, reply => reply.locks, row => row.name, null, "prefix"],
  ["work", "queue", "queues", {}, reply => reply.queues, row => row.name, null, "prefix"],
  ["work", "schedule", "schedules", {}, reply => reply.schedules, row => row.name, null, "prefix"],
  [
    "work",
    "once",
    "idempotency",
    { all_scopes: true },
    reply => reply.records,
    named,
    row => [row.scope, row.key].filter(Boolean).join(" "),
  ],
  [
    "data",
    "key",
    "kv",
    { prefix: true, keys_only: true },
    reply => reply.records.filter(row => row.key !== undefined),
    row => row.key,
    null,
    "key",
  ],
  ["data", "config", "configs", {}, reply => reply.configs, row => row.key, null, "prefix"],
  ["data", "counter", "counters", {}, reply => reply.counters, row => row.name, null, "prefix"],
  ["data", "sequence", "sequences", {}, reply => reply.sequences, row => row.name, null, "prefix"],
  ["data", "pool", "pools", {}, reply => reply.pools, row => row.name, null, "prefix"],
  ["services", "service", "services", {}, reply => reply.services, row => row.service],
  [
    "cluster",
    "session",
    "sessions",
    {},
    reply => reply.sessions,
    row => row.id,
    row => [row.name, row.id].filter(Boolean).join(" "),
  ],
];

/** Jobs have no names, but their ids are in logs. */
const JOB = /^\d+-\d+$/;

export async function find(typed) {
  // A copied name often has a space at its end.
  const text = typed.trim();
  const wanted = text.toLowerCase();
  const found = new Map();
  const failed = [];
  let more = false;
  const job = JOB.test(text) && (await get("jobs", { id: text }).catch(() => null));
  if (job) found.set(`job ${text}`, { place: "work", kind: "job", name: text, shown: text });
  await Promise.all(
    LISTS.map(async ([place, kind, call, fields, rows, name, shown, prefix]) => {
      try {
        const first = await list(call, { ...fields, limit: PAGE });
        const isAll = !first.next || first.next === "0";
        more ||= !isAll;
        const others = isAll
          ? []
          : kind === "once"
            ? (await listRecords(text, { rows: first.records, more: first.next })).rows
            : prefix
              ? rows(await list(call, { ...fields, [prefix]: text, limit: SHOWN }))
              : [];
        for (const row of [...rows(first), ...others]) {
          const words = (shown ?? name)(row);
          if (words.toLowerCase().includes(wanted))
            found.set(`${kind} ${name(row)}`, { place, kind, name: name(row), shown: words });
        }
      } catch (error) {
        failed.push(`${call}: ${error.message}`);
      }
    }),
  );
  const things = [...found.values()].sort((a, b) => a.shown.length - b.shown.length || (a.shown < b.shown ? -1 : 1));
  const isAll = Object.keys(KINDS).every(kind => OF_CLUSTER.includes(kind) || sees(kind));
  return { things: things.slice(0, SHOWN), failed, isAll, more: more || things.length > SHOWN };
}
