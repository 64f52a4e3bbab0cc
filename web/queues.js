// A queue: what its counts say about it, its details, and the list of its jobs.

import { REASON, bulkButton, button, callCommand, command, exportButton, shell } from "./dialog.js";
import { count, excerpt, facts, h, jobLink, left, link, plural, since, size, state } from "./dom.js";
import {
  ENDED,
  JOB_WORDS,
  REMAINING_LABELS,
  continueStopped,
  errors,
  isStopped,
  jobState,
  listedState,
  nameList,
  neverExpires,
  payloadStart,
  retryNow,
} from "./jobs.js";
import { chart } from "./lanes.js";
import { filter, numberColumn, sortableTable, tabs, to } from "./lists.js";
import { PART_SIZE } from "./records.js";
import { all, get, list } from "./server.js";

const jobCount = (queue, state) => Number(queue[state.replace("-", "_")] ?? 0);
export const later = (queue) => LATER.reduce((sum, state) => sum + jobCount(queue, state), 0);
export const lastMinute = (queue) => Number(queue.done_last_minute ?? 0) + Number(queue.failed_last_minute ?? 0);
export const rate = ({ done_last_minute: done, failed_last_minute: failed }) =>
  [Number(done) && `${count(done)} done`, Number(failed) && `${count(failed)} failed`].filter(Boolean).join(", ");
export const oldest = (queue) => (Number(queue.ready) ? Number(queue.oldest_ready_ms) : NaN);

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

export const queueStates = (queue) => [
  Number(queue.failing) && ["wrong", "failing"],
  Number(queue.dead) && ["wrong", "dead jobs"],
  Number(queue.needs_decision) && ["wrong", "needs a decision"],
  pauseState(queue) || activity(queue),
];

/** The pauses that use no attempt. Most queues never have them, so their empty tabs are hidden. */
const PAUSES = ["snoozed", "sleeping", "waiting", "needs-decision"];
const LATER = ["scheduled", "backoff", ...PAUSES, "held"];
const STATES = ["ready", "leased", ...LATER, "dead", "cleaned-up", "done", "cancelled"];
export const queue = {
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
        name,
        // The call would create a queue that has been deleted meanwhile.
        precondition: () => get("queues", { name }),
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

const unread = (job) => job.unread.length > 0 && h("small", {}, ` unread: ${nameList(job.unread)}`);

const awaitedDecision = (job) =>
  isStopped(job) ? [nameList(job.waiting_for), " (not replayed)"] : job.reason || nameList(job.waiting_for);

/** The columns that explain why jobs are in their state. */
function stateColumns(selected, jobs) {
  const lastError = ["Last error", (job) => excerpt(errors(job)[0])];
  if (selected === "all") return [["State", (job) => jobState(listedState(job))], lastError];
  if (jobs.some((job) => job.cleanup))
    return [["Cleanup", ({ cleanup }) => cleanup && link("job", cleanup.id, jobState(cleanup.state))], lastError];

  // Payloads may be secret, but a user must be able to tell dead jobs apart.
  if (selected === "dead") return [["Payload", payloadStart], lastError];

  const waitsFor = ["Waits for", (job) => nameList(job.waiting_for)];
  if (selected === "needs-decision") return [["Waits for", awaitedDecision]];
  if (["sleeping", "waiting"].includes(selected))
    return [waitsFor, [REMAINING_LABELS[selected], (job) => left(job.remaining_ms), null, "remaining_ms"]];

  return [
    ["Payload", (job) => size(job.payload_size), null, "payload_size"],
    ["Worker or reason", (job) => job.worker || excerpt(errors(job)[0])],
  ];
}

const hasReason = (job, part) => errors(job).some((text) => text.toLowerCase().includes(part.toLowerCase()));

/** The jobs of a queue that are in the selected state. */
const jobTable = ({ queue, state: selected, rows, more }, route) =>
  sortableTable(route, {
    id: "jobs",
    label: "Jobs",
    rows,
    more,
    page: "jobs",
    matches: (job) => selected === "all" || !route.reason || hasReason(job, route.reason),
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
      name,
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
        skipped: `${ifCleanups("it has a cleanup, is ")}no longer dead, was overtaken, has expired or has an expired once, or a newer job has its key`,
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
        changes: ({ state }) => ["cancelled", "leased"].includes(state),
        past: "cancelled or asked to stop",
        skipped: "already finished",
        done(replies) {
          const running = replies.filter(({ state }) => state === "leased").length;
          return running > 0 && `${plural(running, "job is", "jobs are")} still running, and may yet finish.`;
        },
      }),
    !["leased", "done", "cancelled"].includes(selected) &&
      act("Delete", {
        harmful: true,
        description: `This cannot be undone. Jobs that ${ifCleanups("need a cleanup or ")}have had an effect must be cancelled instead. Jobs added in the meantime are kept.`,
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
