// Work: queues with their jobs, schedules, and work that is done only once.
//
// There may be millions of finished records, so they have no list. The search finds them by key.

import {
  ago,
  copyButton,
  count,
  duration,
  exactTime,
  excerpt,
  facts,
  collapsible,
  h,
  jobLink,
  left,
  link,
  moment,
  now,
  plural,
  since,
  size,
  span,
  state,
  table,
  valueSize,
} from "./dom.js";
import { chart, compressedLanes } from "./lanes.js";
import { choice, numberColumn, filter, hidden, namedList, sortableTable, tab, tabs, to, top } from "./lists.js";
import { REASON, bulkButton, button, callCommand, command, drawResponse, exportButton, shell } from "./dialog.js";
import { addLastErrors, problems } from "./now.js";
import { may } from "./permissions.js";
import { ApiError, all, batch, change, get, list, readLists } from "./server.js";

export const title = "Work";

export async function load({ part, prefix, after, state }) {
  if (part === "records") return listRecords({ state, after });
  const found = await readLists({
    queues: listQueues({ prefix, after }),
    schedules: all("schedules", { prefix }),
    records: listRecords({}),
  });
  await addLastErrors(found.queues.rows ?? []);
  return found;
}

export function draw(data, route) {
  const isRecords = route.part === "records";
  return [
    top(title, isRecords ? null : filter(route, "Names that begin with")),
    h(
      "p",
      { class: "tabs" },
      tab("#work", !isRecords, "Overview"),
      tab("#work?part=records", isRecords, "Unfinished records"),
    ),
    isRecords ? drawRecords(data, route) : drawOverview(data, route),
    h("p", { class: "pages" }, "To find a finished request, job or reservation, paste its key into the search."),
  ];
}

const jobCount = (queue, state) => Number(queue[state.replace("-", "_")] ?? 0);
const later = (queue) => LATER.reduce((sum, state) => sum + jobCount(queue, state), 0);
const lastMinute = (queue) => Number(queue.done_last_minute ?? 0) + Number(queue.failed_last_minute ?? 0);
const rate = ({ done_last_minute: done, failed_last_minute: failed }) =>
  [Number(done) && `${count(done)} done`, Number(failed) && `${count(failed)} failed`].filter(Boolean).join(", ");
const oldest = (queue) => (Number(queue.ready) ? Number(queue.oldest_ready_ms) : NaN);

/** The problems of this section, followed by the lists of queues and schedules. */
function drawOverview({ queues, schedules, records }, route) {
  const own = {
    queues: queues.rows ?? [],
    schedules: schedules.rows ?? [],
    attempts: records.rows ?? [],
    cut: records.more ? ["attempts"] : [],
  };

  return [
    drawResponse(records, () => null),
    route.prefix ? null : problems({ own, others: [] }, "work").list,

    h("h2", {}, "Queues"),
    drawResponse(queues, (found) =>
      namedList("queues", route, {
        id: "queues",
        label: "Queues",
        ...found,
        states: queueStates,
        age: oldest,
        waiters: "ready",
        key: (queue) => queue.name,
        columns: [
          ["Queue", (queue) => link("queue", queue.name)],
          numberColumn("Ready", "ready"),
          [
            "Oldest",
            (queue) => (Number(queue.ready) ? since(queue.oldest_ready_ms) : ""),
            null,
            (queue) => oldest(queue) || 0,
          ],
          numberColumn("Running", "leased"),
          ["Last minute", rate, null, lastMinute],
          ["Later", (queue) => later(queue) || h("small", {}, "0"), "less", later],
          numberColumn("Dead", "dead"),
        ],
        empty: [h("p", {}, "No queues yet. Try:"), shell(command("queue put", [], ["mails", "hello"]))],
      }),
    ),

    h("h2", {}, "Schedules"),
    drawResponse(schedules, (found) =>
      namedList("schedules", route, {
        id: "schedules",
        label: "Schedules",
        ...found,
        page: null,
        states: (schedule) => [scheduleState(schedule)],
        key: (schedule) => schedule.name,
        columns: [
          ["Schedule", (schedule) => link("schedule", schedule.name)],
          ["When", (schedule) => [schedule.calendar, " ", h("small", {}, schedule.time_zone || "UTC")]],
          ["Last run", lastRun, null, "last_run_unix_ms"],
          [
            "Next",
            ({ next_unix_ms: [next] }) => next && moment(next),
            null,
            ({ next_unix_ms: [next] }) => Number(next ?? 0),
          ],
          ["Queue", (schedule) => link("queue", schedule.queue)],
        ],
        empty: [
          h("p", {}, "No schedules yet. Try:"),
          shell(command("schedule put", [], ["nightly", "0 2 * * *", "reports"])),
        ],
      }),
    ),
  ];
}

/**
 * A queue without a worker is checked again after this delay, because workers are briefly absent
 * between jobs.
 */
const RECHECK_DELAY = 300;

const isIdle = (queue) => Number(queue.ready) && !pauseState(queue) && ![queue.leased, queue.receivers].some(Number);

/** Lists queues, and sets `isIdle` if their jobs wait without a worker. */
export async function listQueues(query) {
  const before = await all("queues", query);
  const idle = new Map(before.rows.filter(isIdle).map((queue) => [queue.name, queue.ready]));
  if (!idle.size) return before;

  // If a queue has shrunk in the meantime, it has a worker after all.
  await new Promise((done) => setTimeout(done, RECHECK_DELAY));
  const queues = await all("queues", query);
  for (const queue of queues.rows) queue.isIdle = isIdle(queue) && Number(queue.ready) >= Number(idle.get(queue.name));
  return queues;
}

export const isFailing = (queue) => [queue.failing, queue.pause_remaining_ms].some(Number);

/** The reason of a release is not an error. */
const hasFailed = (attempt) => attempt.error && attempt.how !== "released";

/** Sets `lastError` to the newest error on the first page of a queue's unfinished jobs. */
export async function addLastError(queue) {
  for (const state of ["backoff", "ready", "leased"]) {
    if (queue.lastError || !Number(queue[state])) continue;
    const reply = await list("jobs", { queue: queue.name, state, brief: true }).catch(() => null);
    const attempts = reply?.jobs.flatMap((job) => job.attempts).filter(hasFailed);
    // `ended_ms` is an age, so the smallest is the newest.
    queue.lastError = attempts?.sort((a, b) => a.ended_ms - b.ended_ms)[0]?.error;
  }
}

/** Describes the problem of a failing queue, and offers the action for after the fix. */
export const failure = (queue) => [
  queue.failing > 0 && state("wrong", plural(queue.failing, "failing job")),
  pauseState(queue) && state(...pauseState(queue)),
  excerpt(queue.lastError),
  queue.backoff > 0 && h("div", { class: "buttons" }, retryNow(queue.name)),
];

/** Ends the backoff of one job, or of all of a queue. */
const retryNow = (queue, id) =>
  button("Retry now", {
    title: `Retry ${id ? `job ${id}` : `the failed jobs of ${queue}`} now?`,
    confirmLabel: "Retry now",
    description: "Fix the cause first, because this uses an attempt. A paused queue stays paused.",
    call: "queues:redrive",
    shell: command(id ? "job retry" : "queue retry", [], [id ?? queue]),
    send: (_, report) => redrive({ queue, ids: id && [id], backoff: true }, report),
    done: (total) => `${plural(total, "job")} will be retried.`,
  });

export const continueStopped = (queue, id) =>
  button(id ? "Continue" : "Continue all", {
    title: `Continue ${id ? `job ${id}` : `the stopped jobs of ${queue}`}?`,
    confirmLabel: "Continue",
    harmful: true,
    description: "The new steps run. If a step was renamed, it runs again: restore its name instead.",
    call: "queues:redrive",
    shell: command(id ? "job continue" : "queue continue", [], [id ?? queue]),
    send: (_, report) => redrive({ queue, ids: id && [id], steps_changed: true }, report),
    done: (total) => `${plural(total, "job")} will continue.`,
  });

async function redrive(message, report) {
  let after = "";
  let total = 0;
  do {
    const reply = await change("queues:redrive", { ...message, after });
    total += Number(reply.count);
    after = reply.next;
  } while (after && report(`${plural(total, "job")} retried. Close this to stop.`));
  return total;
}

/** The state of a queue that is paused, by a user or by its failures. False for any other queue. */
const pauseState = (queue) =>
  queue.settings.paused
    ? ["over", "paused"]
    : Number(queue.pause_remaining_ms) > 0 && ["wrong", "paused: too many failures"];

function activity(queue) {
  if (queue.isIdle) return ["waiting", "no worker"];
  if (Number(queue.failing)) return null;
  if (Number(queue.leased)) return ["held", "working"];
  if (Number(queue.ready)) return ["waiting", "backlog"];
  // Short jobs are rarely running at the moment when the page reads their queue.
  return lastMinute(queue) ? ["held", "working"] : ["plain", "idle"];
}

const queueStates = (queue) => [
  Number(queue.failing) && ["wrong", "failing"],
  Number(queue.dead) && ["wrong", "dead jobs"],
  Number(queue.needs_decision) && ["wrong", "needs a decision"],
  pauseState(queue) || activity(queue),
];

// ---- Done once: idempotency records ----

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
const recordState = (record) => [TONES[record.state], WORDS[record.state] ?? record.state];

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

const isStep = (record) => String(record.scope).startsWith("job-steps/");

/** Names a record for people. The key of a step ends with a hash that means nothing to them. */
export function recordLabel(record) {
  const { step, key } = record;
  if (step) return `${step.name} of ${step.job_key || `job ${step.job_id}`} in ${step.queue}`;
  return isStep(record) ? key.replace(/@\w+$/, "") : key;
}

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
const PART_SIZE = 1_000;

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

function drawRecords(found, route) {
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
      age: "since_ms",
      actions: (records, selection) => recordActions(records, selection, key !== ""),
      key: recordName,
      columns: [
        ["Key", recordLink, null, recordLabel],
        ["Scope", (record) => record.scope, "less"],
        ["Note", (record) => record.note],
        ["Reason", (record) => record.reason],
        ["When", (record) => ago(record.since_ms), null, "since_ms"],
      ],
      empty: hidden("idempotency") ?? "No records are in this state.",
    }),
    found.rows.length ? hidden("idempotency") : null,
  ];
}

/** Forgetting a record allows a second charge, so the user must first select keys. */
function recordActions(records, selection, isFiltered) {
  const countLabel = plural(records.length, "record");
  const id = ({ scope, key }) => ({ scope, key });
  return [
    exportButton(countLabel, records, "idempotency:get", id, "its result", selection),
    isFiltered &&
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
const UNKNOWN = ["needs-reconcile", "abandoned", "skipped"];

/** The field of a reconcile request for what the user has entered. */
function decisionField(decision, { body, type, code }, record) {
  if (decision === "release") return true;

  if (decision === "fail") {
    const headers = [
      { name: "Error-Type", value: type },
      { name: "Error-Code", value: code },
    ];
    return { status: 1, body, headers: headers.filter((header) => header.value) };
  }

  // A handler branches on the value of its step, so `false` must not reach it as text.
  const headers = isStep(record) && isJson(body) ? [{ name: "Content-Type", value: "application/json" }] : [];
  return { body, headers };
}

function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

function decisionFlags({ body, type, code }) {
  const flags = { "--body": body, "--error-type": type, "--error-code": code };
  return Object.entries(flags).flatMap(([flag, value]) => (value ? [flag, value] : []));
}

/** The buttons that decide an unknown outcome. Only a record's details offer to delete it. */
export function decisions(record, { mayForget } = {}) {
  const { scope, key, attempt, step } = record;
  const label = recordLabel(record);
  const isPermitted = isStep(record) && may("write", "queues");
  const flags = [...(scope ? ["--scope", scope] : []), "--token", attempt];

  /** Another user may have decided since the dialog was opened. */
  const precondition = async () => {
    const { record: current } = await get("idempotency", { scope, key });
    if (current.state === record.state) return;
    const detail = `\`${label}\` is now ${current.state}`;
    throw new ApiError({ code: "CONFLICT", title: "Too late", detail, outcome: "not_applied" });
  };

  const reconcile = (text, decision, more) =>
    button(text, {
      title: `${label}: ${text.toLowerCase()}?`,
      confirmLabel: text,
      precondition,
      isPermitted,
      call: "idempotency:reconcile",
      message: (input) => ({ scope, key, attempt, [decision]: decisionField(decision, input, record) }),
      shell: (input) =>
        step
          ? command(
              "job reconcile",
              [`--step=${step.name}`, "--token", attempt, ...decisionFlags(input)],
              [step.job_id, decision],
            )
          : command("once reconcile", [...flags, ...decisionFlags(input)], [key, decision]),
      ...more,
    });

  return h(
    "div",
    { class: "buttons" },
    UNKNOWN.includes(record.state)
      ? [
          reconcile("It was done", "complete", {
            description: "Later callers get this result, and the work is not repeated.",
            fields: { body: { label: "Result", required: false } },
          }),
          reconcile("It was not done", "release", {
            description: isStep(record)
              ? "The job runs the step again, or its cleanup learns that it had no effect. Be sure that it was not done."
              : "This releases the key, so the next caller does the work. If it was done after all, it happens twice.",
          }),
          isStep(record) &&
            reconcile("It has failed", "fail", {
              description: "The job's handler gets this failure, as for a declined card. The work is not repeated.",
              fields: {
                body: { label: "Message", required: false },
                type: { label: "Error type", required: false },
                code: { label: "Error code", required: false },
              },
            }),
        ]
      : null,

    mayForget &&
      button("Forget it", {
        title: `Forget ${label}?`,
        confirmLabel: "Forget it",
        harmful: true,
        closesDetails: true,
        description: "The record is deleted, so the work can be done again.",
        fields: { reason: REASON },
        precondition,
        call: "idempotency:delete",
        message: ({ reason }) => ({ scope, key, attempt, reason }),
        shell: ({ reason }) => command("once delete", [...flags, "--reason", reason || "…"], [key]),
      }),
  );
}

/** A value that may be secret, so it is only shown after a click. */
export function secret(text, bytes, label = "value") {
  const length = valueSize(text, bytes);
  if (!length) return "empty";
  return collapsible(`${label} ${text || bytes}`, `Show ${label}: ${size(length)}`, () =>
    h("pre", {}, text || `base64: ${bytes}`),
  );
}

function result({ body, body_bytes: bytes, not_retained: lost }) {
  if (!lost) return secret(body, bytes, "result");
  return Number(lost.size) ? `${size(lost.size)}, not stored` : "not stored";
}

const effectKey = ({ effect_key: key }) => ["Effect key", key && copyButton(key, `${key.slice(0, 12)}…`)];

const once = {
  title: "Done once",
  displayName: (name) => recordLabel(parseRecordName(name)),
  async load({ name }) {
    const { record } = await get("idempotency", parseRecordName(name));
    const { step } = record;
    if (step) return { record, job: { id: step.job_id, key: step.job_key || undefined, queue: step.queue } };

    // A finished step does not name its job, but its key ends with the job's effect key.
    const key = record.key.match(/@([^@]+)$/)?.[1];
    const found = key && (await searchKey({ key }).catch(() => null));
    return { record, job: found?.rows.find((row) => row.queue && row.effect_key === key) };
  },
  draw({ record, job }) {
    return [
      h("p", { class: "lead" }, state(...recordState(record))),
      record.state === "needs-reconcile"
        ? h(
            "p",
            {},
            record.on_unknown === "RETRY" && !record.step && "No retry has come. ",
            "The outcome is unknown. Find out whether the work was done, and decide:",
          )
        : null,
      decisions(record, { mayForget: true }),

      facts([
        [UNKNOWN.includes(record.state) ? "Unknown because" : "Earlier outcome unknown", unknownReason(record)],
        ["Step of", job && [jobLink(job), " in ", link("queue", job.queue)]],
        ["Scope", record.scope],
        ["Note", record.note],
        ["Decided by", record.decided_by === "" ? "an anonymous user" : record.decided_by],
        ["Token", copyButton(record.attempt)],
        ["Attempt", record.attempt_no],
        ["First attempt", ago(record.first_seen_ms)],
        [record.result ? "Finished" : "Last attempt", ago(record.since_ms)],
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
function lead(row, parent, isOpen) {
  const time = isOpen ? ["for ", since(row.since_ms)] : ago(row.since_ms);
  return h("p", { class: "lead" }, keyState(row), " ", time, " in ", link(parent, row[parent]), ".");
}

/**
 * A view of what only the search returns: a reservation, or a job whose details have expired. It is
 * named like a record, with its `parent` (a pool or a queue) as the scope.
 */
const keyView = (title, parent) => ({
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

// ---- Queues and jobs ----

/** The pauses that use no attempt. Most queues never have them, so their empty tabs are hidden. */
const PAUSES = ["snoozed", "sleeping", "waiting", "needs-decision"];
const LATER = ["scheduled", "backoff", ...PAUSES, "held"];
const STATES = ["ready", "leased", ...LATER, "dead", "cleaned-up", "done", "cancelled"];
const JOB_TONES = {
  ready: "waiting",
  leased: "held",
  backoff: "waiting",
  "needs-decision": "wrong",
  dead: "wrong",
  done: "done",
  cancelled: "over",
  "cleaned-up": "over",
};
const JOB_WORDS = {
  leased: "running",
  backoff: "waiting for a retry",
  waiting: "waiting for a value",
  "needs-decision": "waiting for a decision",
  held: "waiting for its group",
  "cleaned-up": "cleaned up",
};
const jobState = (name) => state(JOB_TONES[name] ?? "plain", JOB_WORDS[name] ?? name);

const REMAINING_LABELS = { leased: "Lease", sleeping: "Sleep", waiting: "Timeout", "needs-decision": "Next check" };
const ENDED = ["done", "dead", "cleaned-up", "cancelled"];

const queue = {
  title: "Queue",
  async load(route) {
    const { name, jobs: after } = route;
    const { queue, samples } = await get("queues", { name, samples: true });
    if (isFailing(queue)) await addLastError(queue);

    // Remember the initial tab, so that the buttons do not suddenly act on jobs in another state.
    const byUrgency = ["dead", "needs-decision", "backoff", "leased", "ready", "waiting", "sleeping", "snoozed"];
    route.tab ??= byUrgency.find((state) => jobCount(queue, state)) ?? "ready";

    // Someone who looks for a key does not know the state of its job.
    const wanted = route["jobs.key"];
    const state = wanted ? "all" : route.tab;
    const rowsMax = ["ready", "sleeping", "waiting", "done", "all"].includes(state) ? PART_SIZE : undefined;
    const query = { queue: name, state, after, brief: true, key_contains: wanted };
    const { rows, more } = await all("jobs", query, "jobs", undefined, rowsMax);
    return { queue, samples, state, rows, more };
  },
  draw(data, route) {
    const { queue, samples, state: selected } = data;
    const { name } = queue;
    const isRare = (state) => PAUSES.includes(state) || state === "cleaned-up";
    const hasTab = (state) => !isRare(state) || state === selected || jobCount(queue, state);
    const pause = (paused) =>
      button(paused ? "Pause" : "Resume", {
        title: `${paused ? "Pause" : "Resume"} ${name}?`,
        confirmLabel: paused ? "Pause" : "Resume",
        description: paused ? "Workers get no new jobs. Running jobs continue." : "Workers get jobs again.",
        call: "queues:configure",
        message: () => ({ queue: name, settings: { paused } }),
        shell: command("queue configure", [paused ? "--pause" : "--resume"], [name]),
      });

    return [
      h(
        "p",
        { class: "lead" },
        `${plural(queue.ready, "job")} ready, ${count(queue.leased)} running, ${count(queue.dead)} dead. `,
        `${plural(queue.receivers, "worker")} waiting. `,
        pauseState(queue) && state(...pauseState(queue)),
      ),
      queue.settings.cleanup &&
        h("p", { key: "cleanup" }, "Jobs that end badly get a cleanup in ", link("queue", queue.settings.cleanup), "."),
      queue.failing > 0 &&
        h("p", { key: "failing" }, state("wrong", plural(queue.failing, "failing job")), h("pre", {}, queue.lastError)),
      h(
        "div",
        { class: "buttons" },
        pause(!pauseState(queue)),
        queue.backoff > 0 && retryNow(name),
        queue.stopped > 0 && continueStopped(name),
      ),

      h(
        "section",
        { class: "charts" },
        minuteChart("Jobs done per minute", samples, "done"),
        minuteChart("Failures per minute", samples, "failed"),
      ),

      filter(route, "Find keys that contain", "jobs.key", "jobs"),
      selected !== "all" &&
        tabs(
          route,
          STATES.filter(hasTab).map((name) => [name, `${JOB_WORDS[name] ?? name} ${count(jobCount(queue, name))}`]),
          selected,
        ),
      ["dead", "backoff"].includes(selected) && [
        errorGroups(data.rows, route),
        filter(route, "Only reasons that contain", "reason", "jobs"),
      ],
      jobTable(data, route),
      shell(callCommand("queues:get", { name })),
    ];
  },
};

const ERROR_GROUPS_MAX = 5;

/** The most frequent errors of these jobs, if any is repeated. Each links to its jobs. */
function errorGroups(jobs, route) {
  const counts = new Map();
  for (const [error] of jobs.map(errors)) if (error) counts.set(error, (counts.get(error) ?? 0) + 1);
  const groups = [...counts].sort(([, a], [, b]) => b - a).slice(0, ERROR_GROUPS_MAX);
  if (!groups.some(([, number]) => number > 1)) return null;

  const row = ([reason, number]) => [h("a", { href: to(route, { reason }) }, plural(number, "job")), excerpt(reason)];
  return h("div", { key: "errors", id: "errors" }, facts(groups.map(row)));
}

const nameList = (names) => names.join(", ");
const unread = (job) => job.unread.length > 0 && h("small", {}, ` unread: ${nameList(job.unread)}`);

const hasSucceededLate = (job) => job.reason_code === "succeeded-late";
const isStopped = (job) => job.reason_code === "steps-changed";
const isCleanedUp = (job) => job.state === "dead" && job.cleanup?.state === "done" && !hasSucceededLate(job);
const neverExpires = (job) => job.state === "dead" && !job.cleanup && !Number(job.remaining_ms);
const listedState = (job) => (isCleanedUp(job) ? "cleaned-up" : job.state);
const cleanupState = ({ cleanup }) => cleanup && [link("job", cleanup.id), " ", jobState(cleanup.state)];

const CAUSES = {
  "attempts-spent": "used all its attempts",
  rejected: "was rejected",
  expired: "expired",
  cancelled: "was cancelled",
};

/** The columns that explain why jobs are in their state. */
function stateColumns(selected, jobs) {
  const lastError = ["Last error", (job) => excerpt(errors(job)[0])];
  if (selected === "all") return [["State", (job) => jobState(listedState(job))], lastError];
  if (jobs.some((job) => job.cleanup))
    return [["Cleanup", ({ cleanup }) => cleanup && link("job", cleanup.id, jobState(cleanup.state))], lastError];

  // Payloads may be secret, but a user must be able to tell dead jobs apart.
  if (selected === "dead") return [["Payload", payloadStart], lastError];

  const waitsFor = ["Waits for", (job) => nameList(job.waiting_for)];
  if (selected === "needs-decision")
    return [["Waits for", (job) => [nameList(job.waiting_for), isStopped(job) && " (not replayed)"]]];
  if (["sleeping", "waiting"].includes(selected))
    return [waitsFor, [REMAINING_LABELS[selected], (job) => left(job.remaining_ms), null, "remaining_ms"]];

  return [
    ["Payload", (job) => size(job.payload_size), null, "payload_size"],
    ["Worker or reason", (job) => job.worker || excerpt(errors(job)[0])],
  ];
}

/** The jobs of a queue that are in the selected state. */
const jobTable = ({ queue, state: selected, rows, more }, route) =>
  sortableTable(route, {
    id: "jobs",
    label: "Jobs",
    rows,
    more,
    page: "jobs",
    matches: (job) => selected === "all" || !route.reason || errors(job).some((text) => text.includes(route.reason)),
    filtered: route.reason && `reasons that contain “${route.reason}”`,
    age: "age_ms",
    actions: (jobs, selection) => selected !== "all" && jobActions(jobs, selection, queue, selected),
    key: (job) => job.id,
    columns: [
      ["Job", (job) => [jobLink(job), unread(job)]],
      ["Age", (job) => since(job.age_ms), null, "age_ms"],
      ...(rows.some((job) => job.cleanup) ? [] : [numberColumn("Attempt", "attempt")]),
      ...stateColumns(selected, rows),
    ],
    empty: selected === "all" ? "No job has such a key." : `No jobs are ${JOB_WORDS[selected] ?? selected}.`,
  });

const SAMPLES_PER_MINUTE = 12;

/** Charts the sum of a field over the minute before each sample. */
function minuteChart(title, samples, field) {
  let sum = 0;
  const sums = samples.map((one, at) => {
    sum += one[field] - (samples[at - SAMPLES_PER_MINUTE]?.[field] ?? 0);
    return { at: Number(one.unix_ms), sum };
  });
  return chart(
    title,
    sums,
    (one) => one.sum,
    (number) => count(Math.round(number)),
  );
}

/** The bulk actions that are possible for these jobs, which are all in the `selected` state. */
function jobActions(jobs, selection, queue, selected) {
  const { name } = queue;
  const isAll = jobs.length > 1 && jobs.length === jobCount(queue, selected);
  const countLabel = `${isAll ? "all " : ""}${plural(jobs.length, "job")}`;
  const stateLabel = { leased: "running", backoff: "failed", "needs-decision": "undecided" }[selected] ?? selected;
  const ids = jobs.map((job) => job.id);
  const hasCleanups = queue.settings.cleanup || jobs.some((job) => job.cleanup);
  const ifCleanups = (text) => (hasCleanups ? text : "");
  // Such a job cannot be deleted before it is cancelled.
  const needsCleanup = (job) => job.ended || (hasCleanups && !job.cleanup);
  const act = (confirmLabel, options) =>
    bulkButton(`${confirmLabel} ${countLabel}`, ids, {
      title: `${confirmLabel} ${plural(jobs.length, `${stateLabel} job`)} of ${name}?`,
      confirmLabel,
      ...selection,
      ...options,
    });

  return [
    exportButton(countLabel, jobs, "jobs:get", ({ id }) => ({ id }), "its payload", selection),
    selected === "dead" &&
      jobs.some((job) => !job.cleanup) &&
      act("Retry", {
        description: `Each job starts again from its first attempt.${ifCleanups(" Jobs with a cleanup are final, and are skipped.")}`,
        call: "queues:redrive",
        byIds: true,
        message: (_, ids) => ({ queue: name, ids, require_read: true }),
        shell: () => command("queue redrive", ["--require-read"], [name, ...ids]),
        past: "retried",
        skipped: `${ifCleanups("it has a cleanup, is ")}no longer dead, was overtaken, or a newer job has its key`,
      }),
    (!ENDED.includes(selected) ||
      (selected === "dead" && jobs.some((job) => needsCleanup(job) || neverExpires(job)))) &&
      act("Cancel", {
        confirmLabel: "Cancel jobs",
        harmful: true,
        description: `No worker will get them. If a job is running, its worker is asked to stop.${ifCleanups(" Each gets a cleanup.")}`,
        fields: { reason: REASON },
        call: "queues:cancel",
        message: ({ reason }, id) => ({ id, reason }),
        past: "cancelled or asked to stop",
      }),
    !["leased", "done", "cancelled"].includes(selected) &&
      act("Delete", {
        harmful: true,
        description: `This cannot be undone. ${ifCleanups("Jobs that need a cleanup must be cancelled instead. ")}Jobs added in the meantime are kept.`,
        fields: { confirm: { label: "Queue name", hint: name } },
        call: "queues:purge",
        byIds: true,
        // A name may contain line breaks, which cannot be typed here.
        message: ({ confirm }, ids) => ({
          queue: name,
          confirm: confirm === name.replace(/[\r\n]/g, "") ? name : confirm,
          states: [selected],
          ids,
        }),
        past: "deleted",
        skipped: `${ifCleanups("needed by a cleanup, or ")}changed in the meantime`,
      }),
  ];
}

function payloadStart({ payload_start: start, payload_size: bytes }) {
  if (!start) return size(bytes);
  return h("code", { class: "excerpt" }, start, valueSize(start) < bytes ? "…" : "");
}

/** The error of the last attempt, and the reason why the job ended. */
const errors = (job) => [!hasSucceededLate(job) && job.attempts.at(-1)?.error, job.reason].filter(Boolean);

/** Explains why a retry left jobs dead. Null if it left none. */
function retried({ count: retried, skipped, key_holder: holder, with_cleanup: final }) {
  if (final) return "The job is final, because it has a cleanup by now.";
  if (!Number(skipped)) return null;
  return [
    `${plural(retried, "job")} will be retried. ${plural(skipped, "job")} stayed dead: `,
    holder ? ["a newer job has the same key: ", link("job", holder)] : "a newer job has the same key",
    ".",
  ];
}

const PREVIEW_LENGTH = 120;

/** Shows the start of a payload or result, and the rest after a click. */
function preview(text, bytes, label) {
  const isCut = text?.length > PREVIEW_LENGTH;
  if (!text) return bytes && secret(text, bytes, label);
  return [h("code", {}, text.slice(0, PREVIEW_LENGTH), isCut && "…"), isCut && secret(text, bytes, label)];
}

const ATTEMPT_TONES = { ...JOB_TONES, running: "held", released: "plain", suspended: "plain", succeeded: "done" };
const attemptState = ({ how }) => [ATTEMPT_TONES[how] ?? "wrong", how];

/** All deliveries of a job. Its `attempts` lack the one that is running or has finished the job. */
function deliveries(job) {
  const { attempts, since_ms: ms, run_ms: run } = job;
  if (job.state === "leased") return [...attempts, { ...job, how: "running", began_ms: ms, ended_ms: 0 }];
  return run ? [...attempts, { ...job, how: job.state, began_ms: Number(ms) + Number(run), ended_ms: ms }] : attempts;
}

/**
 * The rows of a job's history, the newest first. A delivery after a wait continues its attempt, and
 * the newest of several equal errors stands for all of them.
 */
function attemptRows(deliveries) {
  const attempts = [];
  for (const delivery of deliveries) {
    const earlier = attempts.at(-1)?.how === "suspended" ? attempts.pop() : null;
    const runMs = delivery.began_ms - delivery.ended_ms + (earlier?.runMs ?? 0);
    const { token, began_ms } = earlier ?? delivery;
    attempts.push({ ...delivery, token, began_ms, runMs, times: 1 });
  }

  const rows = [];
  for (const attempt of attempts.reverse()) {
    const newer = rows.find(({ how, error }) => how === attempt.how && error === attempt.error);
    if (newer) newer.times += 1;
    else rows.push(attempt);
  }
  return rows;
}

const isWait = (step) => "sleep" in step;

function stepState(step) {
  if (step.state === "released") return ["plain", "had no effect"];
  if (!isWait(step)) return recordState(step);
  if (step.state === "pending") return ["plain", step.sleep ? "sleeping" : "waiting"];
  if (step.state === "elapsed") return ["done", "slept"];
  return [step.state === "received" ? "done" : "over", step.state.replace("-", " ")];
}

/** The deliveries of a job, with its steps and waits. */
function timeline(deliveries, steps) {
  const bar = (from, to, [tone, text]) => {
    // A value may have arrived before its wait began.
    to = Math.min(from, to);
    return { from: Number(from), to, tone, text, title: `${text}, ${duration(from - to)}` };
  };
  const stepBar = (step) => {
    const unfinishedEnd = isWait(step) ? 0 : deliveries.at(-1).ended_ms;
    const drawn = bar(step.began_ms, step.ended_ms ?? unfinishedEnd, stepState(step));
    // The width of a wait does not show its length.
    return isWait(step) ? { ...drawn, text: span(drawn.from - drawn.to) } : drawn;
  };

  const runState = (run) => (run.how === "suspended" ? ["done", "ran"] : attemptState(run));
  const runs = deliveries.map((run) => bar(run.began_ms, run.ended_ms, runState(run)));
  const rows = steps.filter((step) => step.began_ms).map((step) => ({ name: step.name, bars: [stepBar(step)] }));
  const longestRun = Math.max(1, ...runs.map(({ from, to }) => from - to));
  return compressedLanes([{ name: "Handler", bars: runs }, ...rows], "Timeline", longestRun);
}

function stepTime(step) {
  if (step.state === "pending") return left(step.remaining_ms);
  return step.began_ms && step.ended_ms && duration(step.began_ms - step.ended_ms);
}

const sentValue = ({ value, value_size: bytes }) =>
  value && h("div", {}, preview(value, "", "value"), valueSize(value) < bytes && "…");

const droppedValue = ({ name, outcome, value, age_ms: age }) =>
  h("div", {}, `${name}, ${outcome.replace("-", " ")}, `, ago(age), ": ", h("code", {}, value));

const jobTitle = ({ id, key }) => (key ? `${id} (${key})` : id);

const runNowButton = (job) =>
  button("Run now", {
    title: `Run job ${jobTitle(job)} now?`,
    confirmLabel: "Run now",
    description: "This ends its pause. A paused queue stays paused.",
    call: "jobs:run-now",
    message: () => ({ id: job.id }),
    shell: command("job run-now", [], [job.id]),
    done: (reply) => !reply.woken && ["Nothing has changed. The job is ", jobState(reply.state), "."],
  });

const undecidedStep = (record) =>
  h(
    "section",
    { key: record.key },
    h("p", {}, "The outcome of the step ", h("strong", {}, record.step?.name), ` is unknown: ${unknownReason(record)}`),
    decisions(record),
  );

const retryButton = (job) =>
  button("Retry", {
    title: `Retry job ${jobTitle(job)}?`,
    confirmLabel: "Retry",
    description: job.unread.length > 0 && "It may then finish without its unread values.",
    call: "queues:redrive",
    message: () => ({ queue: job.queue, ids: [job.id] }),
    shell: command("queue redrive", [], [job.queue, job.id]),
    done: retried,
  });

function cancelEffect(job, cleanupQueue) {
  if (job.cleanup) return "It no longer counts as a dead job. Put its effects right first: it gets no second cleanup.";
  if (job.ended) return "The job that it cleans up after stays final, and gets no other cleanup.";

  const isRunning = job.state === "leased";
  if (cleanupQueue) {
    const effect = isRunning ? "Its worker is asked to stop." : "It can never be retried.";
    return `${effect} It gets a cleanup in ${cleanupQueue}.`;
  }
  if (neverExpires(job)) return "It can never be retried. Its steps are not undone.";
  return isRunning
    ? "Its worker is asked to stop. If you force it, the job ends now and the worker's result is refused."
    : "No worker will get it.";
}

function canCancelDead(job, cleanupQueue) {
  if (listedState(job) !== "dead") return false;
  return job.cleanup ? ["done", "cancelled"].includes(job.cleanup.state) : Boolean(cleanupQueue) || neverExpires(job);
}

function cancelButton(job, cleanupQueue) {
  const fields = { reason: REASON };
  if (job.state === "leased") fields.force = { label: "Force", type: "checkbox" };

  return button("Cancel", {
    title: `Cancel job ${jobTitle(job)}?`,
    confirmLabel: "Cancel job",
    harmful: true,
    description: cancelEffect(job, cleanupQueue),
    fields,
    call: "queues:cancel",
    message: ({ reason, force }) => ({ id: job.id, reason, force: Boolean(force) }),
  });
}

const job = {
  title: "Job",
  async load({ name }) {
    const { job } = await get("jobs", { id: name });
    const { queue } = await get("queues", { name: job.queue }).catch(() => ({}));

    // A cleanup may wait for a step of its ended job.
    const mayAwaitEnded = job.ended && job.state === "needs-decision";
    const ended = mayAwaitEnded ? await get("jobs", { id: job.ended.id }).catch(() => ({})) : {};
    const steps = [...job.steps, ...(ended.job?.steps ?? [])];

    // A decision names the attempt of its step, which only the record has.
    const isUndecided = (step) => step?.key && step.state === "needs-reconcile";
    const read = ({ scope, key }) => get("idempotency", { scope, key }).catch(() => ({}));
    const replies = await Promise.all(steps.filter(isUndecided).map(read));
    const undecided = replies.map((reply) => reply.record).filter(isUndecided);
    return { job, undecided, cleanupQueue: queue?.settings.cleanup };
  },
  draw({ job, undecided, cleanupQueue }) {
    const isOpen = !ENDED.includes(job.state);
    const attempts = deliveries(job);
    const steps = [...job.steps, ...job.waits].sort((a, b) => (b.began_ms ?? 0) - (a.began_ms ?? 0));
    const remainingLabel = isOpen ? (REMAINING_LABELS[job.state] ?? "Delay") : "Stored";
    const { "tenure-schedule": schedule, "tenure-tick-ms": tick, ...headers } = job.headers;

    return [
      lead({ ...job, state: listedState(job) }, "queue", isOpen),
      facts([
        ["Key", job.key && h("strong", {}, job.key)],
        ["Cleanup", cleanupState(job)],
        ["Cleanup of", job.ended && [link("job", job.ended.id), `, which ${CAUSES[job.ended.cause]}`]],
        ["Waits for", nameList(job.waiting_for)],
        ["Unread values", nameList(job.unread)],
        ["Dropped values", job.dropped_values.length ? job.dropped_values.map(droppedValue) : ""],
        ["Payload", preview(job.payload, job.payload_bytes, "payload") || payloadStart(job)],
        ["Result", preview(job.result, job.result_bytes, "result")],
        ["Reason", job.reason],
        ["Progress", job.progress],
        ["Schedule", schedule && link("schedule", schedule)],
        ["Tick", tick && exactTime(tick)],
        ["Enqueued", ago(job.age_ms)],
        [
          remainingLabel,
          Number(job.remaining_ms) ? left(job.remaining_ms) : neverExpires(job) ? "until you decide" : "",
        ],
      ]),
      h(
        "div",
        { class: "buttons" },
        job.state === "dead" && !job.cleanup && retryButton(job),
        job.state === "backoff" && retryNow(job.queue, job.id),
        isStopped(job) && continueStopped(job.queue, job.id),
        ["scheduled", "snoozed", "sleeping"].includes(job.state) && runNowButton(job),
        (isOpen || canCancelDead(job, cleanupQueue)) && cancelButton(job, cleanupQueue),
      ),
      undecided.map(undecidedStep),

      attempts.length ? timeline(attempts, steps) : null,
      steps.length
        ? [
            h("h3", {}, "Steps"),
            table({
              id: "steps",
              label: "Steps",
              rows: steps,
              key: (step) => step.name,
              columns: [
                ["Step", (step) => [step.key ? link("once", recordName(step), step.name) : step.name, sentValue(step)]],
                ["State", (step) => [state(...stepState(step)), step.error && h("pre", {}, step.error)]],
                ["Attempts", (step) => step.attempts],
                ["Time", stepTime],
              ],
            }),
          ]
        : null,

      h("h3", {}, "Attempts"),
      table({
        id: "attempts",
        label: "Attempts",
        rows: attemptRows(attempts),
        key: (attempt) => attempt.token,
        columns: [
          [
            "Attempt",
            (attempt) => [
              `${attempt.attempt}. `,
              state(...attemptState(attempt)),
              attempt.times > 1 && ` ${attempt.times} times`,
              h("pre", {}, attempt.error),
            ],
          ],
          ["Started", (attempt) => ago(attempt.began_ms)],
          ["Took", (attempt) => duration(attempt.runMs)],
          ["Worker", (attempt) => attempt.worker],
        ],
        empty: "No worker has received this job.",
      }),

      facts([
        ["Token", Number(job.token) ? copyButton(job.token) : ""],
        ["Group", job.group],
        ["Tenant", job.tenant],
        ["Merge key", job.merge_key],
        effectKey(job),
        ...Object.entries(headers),
      ]),
      shell(command("job get", [], [job.id])),
    ];
  },
};

// ---- Schedules ----

const SCHEDULE_TONES = { ok: "done", paused: "over", overlapping: "waiting", waiting: "waiting" };

export const scheduleState = (schedule) => [SCHEDULE_TONES[schedule.state] ?? "wrong", schedule.state];

const lastRun = (schedule) =>
  schedule.job_id && [
    link("job", schedule.job_id, ago(now() - schedule.last_run_unix_ms)),
    " ",
    schedule.last_run_state && jobState(schedule.last_run_state),
  ];

/**
 * Whether the browser supports a time zone. If it does not, times are displayed in the user's zone,
 * with its name.
 */
function isSupportedZone(zone) {
  try {
    return Boolean(new Intl.DateTimeFormat(undefined, { timeZone: zone || "UTC" }));
  } catch {
    return false;
  }
}

const schedule = {
  title: "Schedule",
  load: ({ name }) => get("schedules", { name }),
  draw({ schedule }) {
    const { name, time_zone: zone } = schedule;
    const inZone = (unixMs) =>
      new Date(Number(unixMs)).toLocaleString(undefined, {
        timeZone: isSupportedZone(zone) ? zone || "UTC" : undefined,
        weekday: "short",
        dateStyle: undefined,
        year: "numeric",
        month: "short",
        day: "numeric",
        hour: "2-digit",
        minute: "2-digit",
        hourCycle: "h23",
        timeZoneName: "short",
      });

    const action = (text, verb, description) =>
      button(text, {
        title: `${text}: ${name}?`,
        confirmLabel: text,
        description,
        call: `schedules:${verb}`,
        message: () => ({ name }),
        done: ({ job }) => (job ? ["Job ", link("job", job.id), " was enqueued."] : null),
      });

    return [
      h(
        "p",
        { class: "lead" },
        schedule.paused
          ? "Paused."
          : ["Next job: ", schedule.next_unix_ms[0] ? moment(schedule.next_unix_ms[0]) : "never", "."],
      ),
      Number(schedule.late_ms)
        ? h("p", { class: "refusal" }, `The last job is late by ${Math.round(schedule.late_ms / 1_000)} s.`)
        : null,
      schedule.last_error
        ? h(
            "p",
            { class: "refusal" },
            `Its queue refused the job due ${inZone(schedule.last_error_unix_ms)}: ${schedule.last_error}`,
          )
        : null,

      facts([
        ["State", state(...scheduleState(schedule))],
        ["Calendar", schedule.calendar],
        ["Time zone", zone || "UTC"],
        ["Queue", link("queue", schedule.queue)],
        ["Jobs so far", count(schedule.enqueued)],
        ["Last run", lastRun(schedule)],
        ["Skipped since", schedule.skipped > 0 && plural(schedule.skipped, "run")],
        ["Failed job", schedule.failed_job_id && link("job", schedule.failed_job_id)],
      ]),

      h("h3", {}, "Next"),
      h(
        "ol",
        {},
        schedule.next_unix_ms.map((unixMs) => h("li", { key: unixMs }, inZone(unixMs), ", ", moment(unixMs))),
      ),

      h(
        "div",
        { class: "buttons" },
        schedule.paused
          ? action("Resume", "resume", "The next job is enqueued at the next scheduled time.")
          : action("Pause", "pause", "No jobs are enqueued until you resume it."),
        action("Run now", "run", "Enqueues a job now, in addition to the scheduled ones."),
      ),
      shell(callCommand("schedules:get", { name })),
    ];
  },
};

export const detailViews = {
  queue,
  job,
  schedule,
  once,
  reservation: keyView("Reservation", "pool"),
  "job-key": keyView("Job", "queue"),
};
