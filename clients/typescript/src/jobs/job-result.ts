// The result and the status of a job. Its worker stores the result as JSON in the ack.

import { jsonOrText, refuseLoss } from "../once/results.js";
import { JobFailedError, jobLabel, refused } from "../transport/errors.js";
import { probing } from "../transport/thrown.js";

const RESULT_BYTES_MAX = 16 << 10;

/**
 * A job is `scheduled` for later, `held` behind its group, `leased` while its handler runs, in
 * `backoff` after a failed attempt, and `needs-decision` if the outcome of a step is unknown, or
 * its handler has skipped a step that is done.
 */
export type JobState =
  | "scheduled"
  | "held"
  | "ready"
  | "leased"
  | "backoff"
  | "snoozed"
  | "sleeping"
  | "waiting"
  | "needs-decision"
  | "done"
  | "dead"
  | "cancelled";

/** A job at one moment. */
export interface JobStatus {
  /** Identifies the job. */
  id: string;
  /** The queue that the job is in. */
  queue: string;
  /** The idempotency key that the job was enqueued with. */
  key: string | undefined;
  /** What the job is doing, or how it has ended. */
  state: JobState;
  /** How many attempts it has used, including a running one. */
  attempt: number;
  /** What the running handler has last passed to `job.progress`. */
  progress: string | undefined;
  /** The names of the waits, sleeps or undecided steps that hold it up. */
  waitingFor: string[];
  /** The names of the values that were sent to it, but that its handler has not read. */
  unread: string[];
  /** The last eight values that were sent to it and not stored, oldest first. */
  droppedValues: DroppedValue[];
  /** Why its last failed attempt has failed, or why it is dead or cancelled. */
  lastError: string | undefined;
  /**
   * Milliseconds until its pause, wait or lease ends, or until a finished job is deleted. 0 for a
   * dead job that stays.
   */
  remainingMs: number;
  /** The time of the tick or the manual run, if a schedule has enqueued the job. */
  scheduledAt: Date | undefined;
  /** Preview. Its cleanup, if it has ended badly and has one. The job is then final. */
  cleanup: { id: string; state: JobState } | undefined;
}

/** A value that has conflicted with another, or has come too late. */
export interface DroppedValue {
  /** The name under which it was sent. */
  name: string;
  /** Why it was not stored. */
  outcome: "conflict" | "too-late";
  /** The first 120 bytes of its JSON. */
  value: string;
  /** Milliseconds since it was last sent. */
  ageMs: number;
}

/** A job in the JSON of the API. Most fields are missing if only its key is still kept. */
export interface StoredJob {
  id: string;
  state: JobState;
  queue?: string;
  key?: string | undefined;
  attempt?: number;
  progress?: string;
  waiting_for?: string[];
  unread?: string[];
  dropped_values?: (Omit<DroppedValue, "ageMs"> & { age_ms: string })[];
  remaining_ms?: string;
  headers?: Record<string, string>;
  reason?: string;
  reason_code?: string;
  cleanup?: JobStatus["cleanup"];
  result?: string;
  result_bytes?: string;
  attempts?: { how: string; error: string }[];
}

/** The JSON text of a result. Throws if it cannot be stored. */
export function encodeJobResult(value: unknown): string | undefined {
  const text: string | undefined = probing(() => JSON.stringify(value, refuseLoss));
  const size = Buffer.byteLength(text ?? "");
  if (size > RESULT_BYTES_MAX) throw new Error(`it has ${size} bytes, and at most 16 KiB are stored`);
  return text;
}

export function willNotRun(state: string | undefined): state is "dead" | "cancelled" {
  return state === "dead" || state === "cancelled";
}

/** The time of the schedule's tick in the headers of a job. */
export function tickOf(headers: Record<string, string> = {}): Date | undefined {
  const unixMs = headers["tenure-tick-ms"] ?? "";
  return /^\d+$/.test(unixMs) ? new Date(Number(unixMs)) : undefined;
}

export function statusOf(job: StoredJob): JobStatus {
  return {
    id: job.id,
    queue: job.queue ?? "",
    key: job.key || undefined,
    state: job.state,
    attempt: job.attempt ?? 0,
    progress: job.progress || undefined,
    waitingFor: job.waiting_for ?? [],
    unread: job.unread ?? [],
    droppedValues: (job.dropped_values ?? []).map(({ name, outcome, value, age_ms }) => ({
      name,
      outcome,
      value,
      ageMs: Number(age_ms),
    })),
    lastError: lastErrorOf(job) || undefined,
    remainingMs: Number(job.remaining_ms ?? 0),
    scheduledAt: tickOf(job.headers),
    cleanup: job.cleanup ?? undefined,
  };
}

/** Returns the result of a job, or throws the reason why it has none. */
export function resultOf(job: StoredJob): unknown {
  const { id, key, state, reason, result, result_bytes, waiting_for = [] } = job;
  if (willNotRun(state)) throw new JobFailedError(id, state, lastErrorOf(job), key);

  const problem = { facts: { job: id, state }, outcome: "none", retryable: state !== "done", retry_after_ms: "0" };
  if (state !== "done") {
    const facts = { ...problem.facts, waiting_for: waiting_for.join() };
    throw refused({
      ...problem,
      facts,
      code: "IN_FLIGHT",
      detail: `${jobLabel(id, key)} has not finished: ${whyUnfinished(job)}`,
    });
  }
  if (reason) {
    const detail = `${jobLabel(id, key)} is done, but has no result: ${reason}`;
    throw refused({ ...problem, code: "RESULT_NOT_RETAINED", detail });
  }

  if (result_bytes) return Buffer.from(result_bytes, "base64");
  return result ? jsonOrText(result) : undefined;
}

function lastErrorOf({ state, reason = "", attempts = [] }: StoredJob): string {
  if (!willNotRun(state)) return attempts.findLast(({ how, error }) => error && how !== "released")?.error ?? "";

  const last = attempts.at(-1)?.error ?? "";
  return reason.includes(last) ? reason : [reason, last].filter(Boolean).join(": ");
}

function whyUnfinished(job: StoredJob): string {
  const names = job.waiting_for?.map((name) => `\`${name}\``).join(", ");
  const lastError = lastErrorOf(job);

  switch (job.state) {
    case "waiting":
      return `it waits for ${names}`;
    case "sleeping":
      return `it sleeps in ${names}`;
    case "needs-decision":
      return job.reason || `its step ${names} needs a decision`;
    case "snoozed":
      return "it is snoozed";
    case "backoff":
      return lastError ? `it waits for a retry after: ${lastError}` : "it waits for a retry";
    default:
      return `its state is ${job.state}`;
  }
}
