// The result of a job: its worker stores it as JSON in the ack, and producers poll for it.

import type { Body, CallOptions, Calls } from "./calls.js";
import { bootTime } from "./clock.js";
import { type Wait, waitMillis } from "./duration.js";
import {
  InFlightError,
  isTemporary,
  JobFailedError,
  named,
  NotFoundError,
  NotRetainedError,
  refused,
} from "./errors.js";
import { probing } from "./placeholder.js";
import { refuseLoss } from "./results.js";
import { sleep } from "./signals.js";

const RESULT_BYTES_MAX = 16 << 10;
const [PAUSE_MIN_MS, PAUSE_MAX_MS] = [20, 500];

/** The options for reading a job's result. */
export interface ResultOptions extends CallOptions {
  /**
   * How long to wait for the job to end, even through an outage. Inside begun work, the last read
   * waits out an outage like any other. Default: 0.
   */
  wait?: Wait | undefined;
}

/** The producer's handle of a job. */
export interface EnqueuedJob {
  /** Identifies the job. */
  id: string;
  /** Whether an earlier job has the `key` or `mergeKey`, so that none was added. */
  duplicate: boolean;
  /** For a duplicate: the earlier job's state, such as `ready` or `done`. */
  state: string | undefined;
  /**
   * What the job's handler has returned. A result that is not JSON, such as a command's output, is
   * returned as text or bytes. Throws:
   * - an `InFlightError` with the fact `state`, if the job has not ended;
   * - a `JobFailedError`, if it is dead or cancelled;
   * - a `NotRetainedError`, if it is done, but its result was not stored or is no longer stored;
   * - a `NotFoundError`, if the job is unknown.
   */
  // biome-ignore lint/suspicious/noExplicitAny: parsed JSON, as from `JSON.parse`
  result<T = any>(options?: ResultOptions): Promise<T>;
}

type JobName = { id?: string; queue?: string; key?: unknown };

interface StoredJob {
  id: string;
  state: string;
  reason: string;
  result?: string;
  result_bytes?: string;
  attempts: { error: string }[];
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

export async function jobResult<T>(calls: Calls, name: JobName, { wait, signal }: ResultOptions = {}): Promise<T> {
  const until = bootTime() + waitMillis(wait);

  for (let pause = PAUSE_MIN_MS; ; pause = Math.min(pause * 1.5, PAUSE_MAX_MS)) {
    try {
      const job = await named("result", read(calls, name, signal));
      return resultOf(job) as T;
    } catch (error) {
      const left = until - bootTime();
      if (left <= 0 || calls.closed.aborted || !(error instanceof InFlightError || isTemporary(error))) throw error;
      await sleep(Math.min(pause, left), signal);
    }
  }
}

/** Prefers the key, which usually outlives the job. But it may be free again, or reused. */
async function read(calls: Calls, { id, queue, key }: JobName, signal?: AbortSignal): Promise<StoredJob> {
  const get = async (body: Body) => (await calls.read<{ job: StoredJob }>("/v1/jobs:get", body, { signal })).job;
  if (key === undefined) return get({ id });
  try {
    const job = await get({ queue, key });
    if (!id || job.id === id) return job;
  } catch (error) {
    if (!(error instanceof NotRetainedError || error instanceof NotFoundError)) throw error;
    const { job, state } = error.facts;
    if (!id || job === id) throw willNotRun(state) ? new JobFailedError(`${job}`, state, "") : error;
  }
  return get({ id });
}

function resultOf({ id, state, reason, result, result_bytes, attempts }: StoredJob): unknown {
  if (willNotRun(state)) {
    const last = attempts.at(-1)?.error ?? "";
    throw new JobFailedError(id, state, reason.includes(last) ? reason : [reason, last].filter(Boolean).join(": "));
  }
  const problem = { facts: { job: id, state }, outcome: "none", retryable: state !== "done", retry_after_ms: "0" };
  if (state !== "done") {
    throw refused({ ...problem, code: "IN_FLIGHT", detail: `job ${id} has not ended yet: its state is ${state}` });
  }
  if (reason) {
    throw refused({
      ...problem,
      code: "RESULT_NOT_RETAINED",
      detail: `job ${id} is done, but has no result: ${reason}`,
    });
  }
  if (result_bytes) return Buffer.from(result_bytes, "base64");
  try {
    return result ? JSON.parse(result) : undefined;
  } catch {
    return result;
  }
}
