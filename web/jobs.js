// A job: its states, its details with their steps and attempts, and its buttons.

import { decisions } from "./decisions.js";
import { REASON, button, command, shell } from "./dialog.js";
import {
  ago,
  copyButton,
  duration,
  exactTime,
  facts,
  h,
  left,
  link,
  plural,
  preview,
  size,
  span,
  state,
  table,
  valueSize,
} from "./dom.js";
import { compressedLanes } from "./lanes.js";
import { effectKey, lead, recordName, recordState, unknownReason } from "./records.js";
import { batch, change, get } from "./server.js";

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
export const JOB_WORDS = {
  leased: "running",
  backoff: "waiting for a retry",
  waiting: "waiting for a value",
  "needs-decision": "waiting for a decision",
  held: "waiting for its group",
  "cleaned-up": "cleaned up",
};
export const jobState = (name) => state(JOB_TONES[name] ?? "plain", JOB_WORDS[name] ?? name);

export const REMAINING_LABELS = {
  leased: "Lease",
  sleeping: "Sleep",
  waiting: "Timeout",
  "needs-decision": "Next check",
};
export const ENDED = ["done", "dead", "cleaned-up", "cancelled"];

export const nameList = (names) => names.join(", ");
const hasSucceededLate = (job) => job.reason_code === "succeeded-late";
export const isStopped = (job) => job.reason_code === "steps-changed";
const isCleanedUp = (job) => job.state === "dead" && job.cleanup?.state === "done" && !hasSucceededLate(job);
export const neverExpires = (job) => job.state === "dead" && !job.cleanup && !Number(job.remaining_ms);
export const listedState = (job) => (isCleanedUp(job) ? "cleaned-up" : job.state);
const cleanupState = ({ cleanup }) => cleanup && [link("job", cleanup.id), " ", jobState(cleanup.state)];

const CAUSES = {
  "attempts-spent": "used all its attempts",
  rejected: "was rejected",
  expired: "expired",
  cancelled: "was cancelled",
};

/** Ends the backoff of one job, or of all of a queue. */
export const retryNow = (queue, id) =>
  button("Retry now", {
    title: `Retry ${id ? `job ${id}` : `the failed jobs of ${queue}`} now?`,
    confirmLabel: "Retry now",
    description: "Fix the cause first, because this uses an attempt. A paused queue stays paused.",
    name: queue,
    call: "queues:redrive",
    shell: command(id ? "job retry" : "queue retry", [], [id ?? queue]),
    send: (_, report) => redrive({ queue, ids: id && [id], backoff: true }, report),
    done: (total) =>
      total ? `${plural(total, "job")} will be retried.` : "Nothing was changed: no job waits for a retry any more.",
  });

export const continueStopped = (queue, id) =>
  button(id ? "Continue" : "Continue all", {
    title: `Continue ${id ? `job ${id}` : `the stopped jobs of ${queue}`}?`,
    confirmLabel: "Continue",
    harmful: true,
    description: "The new steps and waits begin. If a step was renamed, it runs again: correct the handler instead.",
    name: queue,
    call: "queues:redrive",
    shell: command(id ? "job continue" : "queue continue", [], [id ?? queue]),
    send: (_, report) => redrive({ queue, ids: id && [id], steps_changed: true }, report),
    done: (total) =>
      total ? `${plural(total, "job")} will continue.` : "Nothing was changed: no job is stopped any more.",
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

export function payloadStart({ payload_start: start, payload_size: bytes }) {
  if (!start) return size(bytes);
  return h("code", { class: "excerpt" }, start, valueSize(start) < bytes ? "…" : "");
}

/** The error of the last attempt, and the reason why the job ended. */
export const errors = (job) => [!hasSucceededLate(job) && job.attempts.at(-1)?.error, job.reason].filter(Boolean);

/** Explains why a retry has had no effect. Null if it has had one. */
function retried({
  count: retried,
  skipped,
  key_holder: holder,
  with_cleanup: final,
  expired_records: forgotten,
  expired,
}) {
  if (final) return "The job is final, because it has a cleanup by now.";
  if (expired)
    return "The job stayed dead: its time to live is over. To retry it all the same, use tenure job retry --force.";
  if (forgotten) {
    return "The job stayed dead: the record of its once may have expired, so that work would run again. To retry it all the same, use tenure job retry --force.";
  }
  if (Number(retried)) return null;
  if (!Number(skipped)) return "Nothing was retried: the job is no longer dead, or has been deleted.";
  return [
    "The job stayed dead: ",
    holder ? ["a newer job has the same key: ", link("job", holder)] : "its queue is full",
    ".",
  ];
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
    name: job.queue,
    call: "jobs:run-now",
    message: () => ({ id: job.id }),
    shell: command("job run-now", [], [job.id]),
    done: (reply) => !reply.woken && ["Nothing has changed. The job is ", jobState(reply.state), "."],
  });

const undecidedStep = (record, job) =>
  h(
    "section",
    { key: record.key },
    h("p", {}, "The outcome of the step ", h("strong", {}, record.step?.name), ` is unknown: ${unknownReason(record)}`),
    decisions(record, { needsRetry: job.state === "dead" && !job.cleanup }),
  );

const retryButton = (job) =>
  button("Retry", {
    title: `Retry job ${jobTitle(job)}?`,
    confirmLabel: "Retry",
    description: job.unread.length > 0 && "It may then finish without its unread values.",
    name: job.queue,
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
    name: job.queue,
    call: "queues:cancel",
    message: ({ reason, force }) => ({ id: job.id, reason, force: Boolean(force) }),
    done({ state }) {
      if (state === "leased") return "Its worker is asked to stop. The job is still running, and may yet finish.";
      return state !== "cancelled" && ["Nothing was cancelled, because the job is already ", jobState(state), "."];
    },
  });
}

const RESULTS_MAX = 100;
/** The results that were read for the steps of the open job. A result changes only with its state. */
let stepResults = new Map();

const resultKey = ({ scope, key, state, attempts }) => JSON.stringify([scope, key, state, attempts]);

/** Sets the `result` of each completed step, as far as the user may read it. */
async function addResults(steps) {
  const completed = steps.filter((step) => step.key && step.state === "completed").slice(-RESULTS_MAX);
  const results = new Map(completed.map((step) => [resultKey(step), stepResults.get(resultKey(step))]));

  const unread = completed.filter((step) => !results.get(resultKey(step)));
  const names = unread.map(({ scope, key }) => ({ scope, key }));
  const replies = unread.length ? await batch("idempotency:get", names).catch(() => []) : [];
  unread.forEach((step, at) => results.set(resultKey(step), replies[at]?.record?.result));

  for (const step of completed) step.result = results.get(resultKey(step));
  stepResults = results;
}

function stepResult({ result, error }) {
  if (error) return h("pre", {}, error);
  return result && (result.not_retained ? "not stored" : preview(result.body, result.body_bytes, "result"));
}

/** The error of a job's last attempt, unless the job has recovered from it. */
function lastError(job) {
  const last = job.attempts.at(-1);
  const hasRecovered = job.state === "done" || hasSucceededLate(job) || ["released", "suspended"].includes(last?.how);
  return !hasRecovered && last?.error;
}

export const job = {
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
    const [replies] = await Promise.all([Promise.all(steps.filter(isUndecided).map(read)), addResults(job.steps)]);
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
      lastError(job) && h("pre", { key: "error", class: "failure", tabindex: 0 }, lastError(job)),
      facts([
        ["Key", job.key && h("strong", {}, job.key)],
        ["Cleanup", cleanupState(job)],
        ["Cleanup of", job.ended && [link("job", job.ended.id), `, which ${CAUSES[job.ended.cause]}`]],
        ["Waits for", nameList(job.waiting_for)],
        ["Unread values", nameList(job.unread)],
        ["Dropped values", job.dropped_values.length ? job.dropped_values.map(droppedValue) : ""],
        ["Payload", preview(job.payload, job.payload_bytes, "payload") || payloadStart(job)],
        ["Result", preview(job.result, job.result_bytes, "result")],
        ["Reason", job.reason !== lastError(job) && job.reason],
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
        (["scheduled", "snoozed", "sleeping"].includes(job.state) || isStopped(job)) && runNowButton(job),
        (isOpen || canCancelDead(job, cleanupQueue)) && cancelButton(job, cleanupQueue),
      ),
      undecided.map((record) => undecidedStep(record, job)),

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
                ["State", (step) => state(...stepState(step))],
                ["Result", stepResult],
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
