// Work that is done only once: unfinished records, their decisions, and the search for a key.
//
// There may be millions of finished records, so they have no list. The search finds them by key.

import { decisions, needsRetry } from "./decisions.js";
import { REASON, bulkButton, command, exportButton, shell } from "./dialog.js";
import { ago, copyButton, facts, h, jobLink, left, link, plural, secret, since, size, state } from "./dom.js";
import { jobState } from "./jobs.js";
import { choice, filter, hidden, sortableTable } from "./lists.js";
import { all, ApiError, batch, get, list } from "./server.js";

const TONES = {
  running: "held",
  completed: "done",
  failed: "over",
  released: "plain",
  abandoned: "waiting",
  skipped: "waiting",
  "needs-reconcile": "wrong",
};
const WORDS = {
  completed: "done",
  failed: "failed permanently",
  released: "can be retried",
  abandoned: "unknown, will be repeated",
  skipped: "unknown, counts as done",
  "needs-reconcile": "needs a decision",
};
export const recordState = (record) => [TONES[record.state], WORDS[record.state] ?? record.state];

/** Encodes a record's scope and key, which together identify it, as a single name for URLs. */
export const recordName = (record) => JSON.stringify([record.scope, record.key]);

/**
 * Decodes a record's name into scope and key. Tolerates invalid names, because shared URLs are
 * sometimes truncated.
 */
function parseRecordName(name) {
  try {
    const [scope, key] = JSON.parse(name);
    return { scope, key };
  } catch {
    return { scope: "", key: name };
  }
}

export const isStep = (record) => String(record.scope).startsWith("job-steps/");

/** Names a record for people. The key of a step ends with a hash that means nothing to them. */
export function recordLabel(record) {
  const { step, key } = record;
  if (step) return `${step.name} of ${step.job_key || `job ${step.job_id}`} in ${step.queue}`;
  return isStep(record) ? key.replace(/@\w+$/, "") : key;
}

export function recordTitle(record) {
  if (isStep(record)) return "Step";
  return record.state === "completed" ? "Done once" : "Idempotency record";
}

/** How long ago the newest attempt began or ended. */
export const recordAge = (record) => Number(record.since_ms) + Number(record.downtime_ms ?? 0);

export const recordLink = (record) => link("once", recordName(record), recordLabel(record));

/** The gate keeps a second record of most requests, to recognise a retry with other credentials. */
const isSecondRecord = (record) => record.scope.startsWith("gate ") && !record.note;

/** Why the outcome of a record's work is unknown, for all its undecided attempts. */
export function unknownReason(record) {
  const newest = UNKNOWN.includes(record.state) ? [record.reason] : [];
  const distinct = new Set([...newest, ...(record.earlier?.reasons ?? [])]);
  const reasons = [...distinct].map((reason) => reason || "its process died or lost contact");
  if (record.earlier?.has_more_reasons) reasons.push("other errors");

  return reasons.join("; another attempt: ");
}

/** After this many records, or jobs that need no attention, a list continues in another part. */
export const PART_SIZE = 1_000;

/** Lists records in an unfinished state, for which the member reads nothing from disk. */
export async function listRecords({ state, ...query }) {
  const fields = { ...query, all_scopes: true, state: state || "needs-reconcile" };
  const { rows, more } = await all("idempotency", fields, "records", undefined, PART_SIZE);
  return { rows: rows.filter((record) => !isSecondRecord(record)), more };
}

const SEARCH_PAGES_MAX = 10;
export const RESULTS_MAX = 50;

/**
 * Finds the records, jobs and reservations that have a key. Only jobs have a `queue`, and only
 * reservations a `pool`.
 */
export async function searchKey(query) {
  const rows = (reply) => [
    ...reply.jobs,
    ...reply.reservations,
    ...reply.records.filter((record) => !isSecondRecord(record)),
  ];

  const found = { rows: [], more: "" };
  for (let pages = 0; pages < SEARCH_PAGES_MAX && found.rows.length < RESULTS_MAX; pages += 1) {
    const reply = await list("search", { ...query, after: found.more });
    found.rows = found.rows.concat(rows(reply));
    found.more = reply.next;
    if (!found.more) break;
  }
  return found;
}

export function drawRecords(found, route) {
  const { key = "" } = route;
  const { abandoned, skipped, released } = WORDS;
  const states = { "": "needs a decision", running: "running", abandoned, skipped, released };
  return [
    h(
      "div",
      { class: "tools" },
      choice(route, "State", "state", states),
      filter(route, "Keys that begin with", "key", "once.from"),
    ),

    sortableTable(route, {
      id: "once",
      label: "Unfinished records",
      ...found,
      page: "after",
      matches: (record) => record.key.startsWith(key) || record.step?.job_key.startsWith(key),
      filtered: `${key && `keys that begin with “${key}”; `}state: ${states[route.state ?? ""]}`,
      age: recordAge,
      actions: (records, selection) => recordActions(records, selection, key !== ""),
      key: recordName,
      columns: [
        ["Key", recordLink, null, recordLabel],
        ["Scope", (record) => record.scope, "less"],
        ["Note", (record) => record.note],
        ["Reason", (record) => record.reason],
        ["When", (record) => ago(recordAge(record)), null, recordAge],
      ],
      empty: hidden("idempotency") ?? "No records are in this state.",
    }),
    found.rows.length ? hidden("idempotency") : null,
  ];
}

/** An unknown outcome needs a decision first, or its retry would get a new effect key. */
const canForget = (record) => record.state !== "running" && !UNKNOWN.includes(record.state);

/** Forgetting a record allows a second charge, so the user must first select keys. */
function recordActions(records, selection, isFiltered) {
  const countLabel = plural(records.length, "record");
  const id = ({ scope, key }) => ({ scope, key });
  return [
    exportButton(countLabel, records, "idempotency:get", id, "its result", selection),
    isFiltered &&
      records.every(canForget) &&
      bulkButton(`Forget ${countLabel}`, records, {
        ...selection,
        title: `Forget ${countLabel}?`,
        confirmLabel: "Forget",
        harmful: true,
        description: "Their work can then be done again. Records changed in the meantime are kept.",
        fields: { reason: REASON },
        // Check the state here, because the member only compares the attempt, which may have
        // finished meanwhile.
        async precondition(part) {
          const replies = part.length ? await batch("idempotency:get", part.map(id)) : [];
          const error = replies.find((reply) => reply.code && reply.code !== "NOT_FOUND");
          if (error) throw error;
          return part.filter((record, at) => replies[at].record?.state !== record.state);
        },
        call: "idempotency:delete",
        message: ({ reason }, record) => ({ ...id(record), attempt: record.attempt, reason }),
        past: "deleted",
        skipped: "changed in the meantime",
      }),
  ];
}

/** States in which the attempt may or may not have done its work. */
export const UNKNOWN = ["needs-reconcile", "abandoned", "skipped"];

function result({ body, body_bytes: bytes, not_retained: lost }) {
  if (!lost) return secret(body, bytes, "result");
  return Number(lost.size) ? `${size(lost.size)}, not stored` : "not stored";
}

export const effectKey = ({ effect_key: key }) => ["Effect key", key && copyButton(key, `${key.slice(0, 12)}…`)];

export const once = {
  title: "Idempotency record",
  titleOf: ({ record }) => recordTitle(record),
  displayName: (name) => recordLabel(parseRecordName(name)),
  async load({ name }) {
    const { record } = await get("idempotency", parseRecordName(name));
    const { step } = record;
    if (step) {
      const known = { id: step.job_id, key: step.job_key || undefined, queue: step.queue };
      return { record, job: known, needsRetry: await needsRetry(step) };
    }

    // A finished step does not name its job, but its key ends with the job's effect key.
    const key = record.key.match(/@([^@]+)$/)?.[1];
    const found = key && (await searchKey({ key }).catch(() => null));
    return { record, job: found?.rows.find((row) => row.queue && row.effect_key === key) };
  },
  draw({ record, job, needsRetry }) {
    return [
      h("p", { class: "lead" }, state(...recordState(record))),
      record.state === "needs-reconcile"
        ? h(
            "p",
            {},
            record.retry_over
              ? "It is too late to repeat it safely. "
              : record.on_unknown === "RETRY" && !record.step && "No retry has come. ",
            "The outcome is unknown. Find out whether the work was done, and decide:",
          )
        : null,
      decisions(record, { mayForget: canForget(record), needsRetry }),

      facts([
        [UNKNOWN.includes(record.state) ? "Unknown because" : "Earlier outcome unknown", unknownReason(record)],
        ["Step of", job && [jobLink(job), " in ", link("queue", job.queue)]],
        ["Scope", record.scope],
        ["Note", record.note],
        ["Decided by", record.decided_by === "" ? "an anonymous user" : record.decided_by],
        ["Token", copyButton(record.attempt)],
        ["Attempt", record.attempt_no],
        ["First attempt", ago(record.first_seen_ms)],
        [record.result ? "Finished" : "Last attempt", ago(recordAge(record))],
        [
          record.state === "running" ? "Lease" : "Stored",
          Number(record.remaining_ms) ? left(record.remaining_ms) : "until you decide",
        ],
        ["Status", record.result?.status || ""],
        ["Result", record.result && result(record.result)],
        effectKey(record),
      ]),
      shell(
        record.step
          ? command("job get", [], [job.id])
          : command("once get", record.scope ? ["--scope", record.scope] : [], [record.key]),
      ),
    ];
  },
};

/** The state of anything that `searchKey` returns. */
export function keyState(row) {
  if (row.queue) return jobState(row.state);
  return row.pool
    ? state({ held: "held", confirmed: "done" }[row.state] ?? "over", row.state)
    : state(...recordState(row));
}

/** The first sentence about a job or a reservation. */
export function lead(row, parent, isOpen) {
  const time = isOpen && row.state !== "scheduled" ? ["for ", since(row.since_ms)] : ago(row.since_ms);
  return h("p", { class: "lead" }, keyState(row), " ", time, " in ", link(parent, row[parent]), ".");
}

/**
 * A view of what only the search returns: a reservation, or a job whose details have expired. It is
 * named like a record, with its `parent` (a pool or a queue) as the scope.
 */
export const keyView = (title, parent) => ({
  title,
  displayName: once.displayName,
  async load({ name }) {
    const { scope, key } = parseRecordName(name);
    const { rows } = await searchKey({ key });
    const row = rows.find((row) => row[parent] === scope);
    if (!row) throw new ApiError({ title: "Not found", detail: "The key may have expired." });
    return { ...row, key };
  },
  draw: (row) => [
    lead(row, parent, row.state === "held"),
    facts([
      ["Job", row.details_expired ? `${row.id}. Its details have expired.` : row.id && link("job", row.id)],
      ["Units", row.quantity],
      ["Token", row.pool && copyButton(row.token)],
      [row.state === "held" ? "Lease" : "Stored", left(row.remaining_ms)],
      effectKey(row),
    ]),
    shell(command("find", [], [row.key])),
  ],
});
