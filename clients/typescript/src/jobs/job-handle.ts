// A job as other processes see it: they can read its state and result, cancel it, and wake it.

import { canonicalJson } from "../once/results.js";
import { type KnownOptions, optionsOf } from "../transport/arguments.js";
import { type Body, CALL_OPTIONS, type CallOptions, type Calls, type SendOptions } from "../transport/calls.js";
import { bootTime } from "../transport/clock.js";
import { type Wait, waitMillis } from "../transport/duration.js";
import {
  InFlightError,
  InvalidError,
  mustResend,
  JobFailedError,
  jobLabel,
  named,
  NotFoundError,
  NotRetainedError,
  warn,
} from "../transport/errors.js";
import { sleep } from "../transport/signals.js";
import { messageOf } from "../transport/thrown.js";
import { type JobState, type JobStatus, resultOf, statusOf, type StoredJob, willNotRun } from "./job-result.js";

/** How long one call waits for the job to finish. */
const RESULT_CALL_MS = 20_000;
/** The pause after such a call has failed. */
const RETRY_MS = 250;

/** The options for reading a job's result. */
export interface ResultOptions extends CallOptions {
  /**
   * How long to wait for the job to end, even through an outage. Inside begun work, the last read
   * waits out an outage like any other. Default: 0.
   */
  wait?: Wait | undefined;
}

const RESULT_OPTIONS: KnownOptions<ResultOptions> = { ...CALL_OPTIONS, wait: "other" };

/**
 * What has become of a value. Only `stored` gives it to the job. The last two outcomes also emit a
 * process warning, and are listed in the job's `droppedValues`.
 * - `repeat`: the job already has this value under this name.
 * - `conflict`: the name has another value, or belongs to a step or a sleep.
 * - `too-late`: the wait has timed out, or the job is done or cancelled.
 */
export type SendOutcome = "stored" | "repeat" | "conflict" | "too-late";

type JobName = { id?: string; queue?: string; key?: string | undefined };

/** Refers to one job. Every method throws a `NotFoundError` if the job is unknown. */
export class JobHandle {
  readonly #ownCalls: Calls;
  readonly #name: JobName;

  /** @internal */
  constructor(calls: Calls, name: JobName) {
    this.#ownCalls = calls;
    this.#name = name;
  }

  get #calls(): Calls {
    return this.#ownCalls.active;
  }

  /** Reads the job. If only its key is still kept, only its names and its state are set. */
  async status(...rest: [options?: CallOptions]): Promise<JobStatus> {
    const options = optionsOf("status", rest, CALL_OPTIONS);
    try {
      return statusOf(await named("status", this.#get({}, options)));
    } catch (error) {
      if (!(error instanceof NotRetainedError)) throw error;
      return statusOf({ ...this.#name, ...remainsOf(error) });
    }
  }

  /**
   * What the job's handler has returned. A result that is not JSON, such as a command's output, is
   * returned as text or bytes. Throws:
   * - an `InFlightError` with the facts `state` and `waiting_for`, if the job has not finished;
   * - a `JobFailedError`, if it is dead or cancelled;
   * - a `NotRetainedError`, if it is done, but its result was not stored or is no longer stored.
   */
  // biome-ignore lint/suspicious/noExplicitAny: parsed JSON, as from `JSON.parse`
  async result<T = any>(...rest: [options?: ResultOptions]): Promise<T> {
    const { wait, signal } = optionsOf("result", rest, RESULT_OPTIONS);
    const { timeoutMs, closed } = this.#calls;
    const until = bootTime() + waitMillis(wait);

    for (let leftMs = waitMillis(wait); leftMs > 0; leftMs = until - bootTime()) {
      const wait_ms = Math.ceil(Math.min(leftMs, RESULT_CALL_MS));
      try {
        // A retry within the call would wait for the whole of `wait_ms` again.
        return await this.#readResult<T>({ wait_ms }, { signal, timeoutMs, retry: false });
      } catch (error) {
        if (error instanceof InFlightError && bootTime() < until) continue;
        if (closed.aborted || !mustResend(error)) throw error;
        await sleep(Math.min(RETRY_MS, leftMs), signal);
      }
    }

    return this.#readResult({}, { signal });
  }

  /**
   * Cancels the job, and returns its state after this call. `leased` means that its worker is asked
   * to stop, and `done` that it is too late. A waiting job ends without running its handler again.
   */
  async cancel(reason = "", ...rest: [options?: CallOptions]): Promise<JobState> {
    const options = optionsOf("cancel", rest, CALL_OPTIONS);
    try {
      const cancelling = this.#change<{ state: JobState }>("/v1/queues:cancel", { reason }, options);
      return (await named("cancel", cancelling)).state;
    } catch (error) {
      if (!(error instanceof NotRetainedError)) throw error;
      return remainsOf(error).state;
    }
  }

  /**
   * Ends the job's delay, backoff, snooze or sleep, but not a wait. A job that a change of its
   * steps has stopped tries again. Returns whether it has ended a pause.
   */
  async runNow(...rest: [options?: CallOptions]): Promise<boolean> {
    const options = optionsOf("runNow", rest, CALL_OPTIONS);
    try {
      const waking = this.#change<{ woken: boolean }>("/v1/jobs:run-now", {}, options);
      return (await named("runNow", waking)).woken;
    } catch (error) {
      if (!(error instanceof NotRetainedError)) throw error;
      return false;
    }
  }

  /**
   * Sends a value for the handler's `job.wait(name, ...)`. The first value wins, and is kept if the
   * wait has not begun. It is up to 256 KiB of JSON: `null` and bytes throw an `InvalidError`.
   * Throws a `NotRetainedError` if the job has ended, and only its key is still kept.
   * Waits are a preview.
   */
  async send(name: string, value: unknown = true, ...rest: [options?: CallOptions]): Promise<SendOutcome> {
    const options = optionsOf("send", rest, CALL_OPTIONS);
    const body = { name, value: encodeValue(value) };
    const sending = this.#change<{ outcome: SendOutcome }>("/v1/jobs:send", body, options);
    const { outcome } = await named("send", sending);

    if (outcome === "conflict" || outcome === "too-late") {
      const { id, queue, key } = this.#name;
      const job = id === undefined ? `the job of \`${queue}\` with the key \`${key}\`` : jobLabel(id, key);
      warn(`the value for \`${name}\` of ${job} was dropped: ${outcome}`);
    }
    return outcome;
  }

  async #readResult<T>(body: Body, options: SendOptions): Promise<T> {
    try {
      return resultOf(await named("result", this.#get(body, options))) as T;
    } catch (error) {
      if (!(error instanceof NotRetainedError)) throw error;
      const { id, state } = remainsOf(error);
      throw willNotRun(state) ? new JobFailedError(id, state, "", this.#name.key) : error;
    }
  }

  async #get(body: Body, options?: SendOptions): Promise<StoredJob> {
    const read = (name: JobName) => this.#calls.read<{ job: StoredJob }>("/v1/jobs:get", { ...name, ...body }, options);
    return (await this.#callByName(read, options)).job;
  }

  #change<T>(path: string, body: Body, options?: CallOptions): Promise<T> {
    return this.#callByName((name) => this.#calls.change<T>(path, { ...name, ...body }, options), options);
  }

  /** Prefers the id, because a later job may have reused the key. */
  async #callByName<T>(call: (name: JobName) => Promise<T>, options?: CallOptions): Promise<T> {
    const { id, queue, key } = this.#name;
    if (id === undefined) return call({ queue, key });

    try {
      return await call({ id });
    } catch (error) {
      if (error instanceof NotFoundError && key !== undefined) await this.#throwIfOnlyKeyIsKept(options);
      throw error;
    }
  }

  /** A key usually outlives its job, and remembers how that has ended. */
  async #throwIfOnlyKeyIsKept(options?: CallOptions): Promise<void> {
    const { id, queue, key } = this.#name;
    try {
      await this.#calls.read("/v1/jobs:get", { queue, key }, options);
    } catch (error) {
      const isAnotherJob = error instanceof NotRetainedError && error.facts.job !== id;
      if (!isAnotherJob && !(error instanceof NotFoundError)) throw error;
    }
  }
}

/** The handle that `enqueue` returns. */
export interface EnqueuedJob extends JobHandle {
  /** Identifies the job. */
  id: string;
  /** Whether an earlier job has the `key` or `mergeKey`, so that none was added. */
  duplicate: boolean;
  /** For a duplicate: the earlier job's state, such as `ready` or `done`. */
  state: string | undefined;
}

/** What a key remembers of a job that is no longer kept. */
function remainsOf({ facts }: NotRetainedError): { id: string; state: JobState } {
  return { id: `${facts.job}`, state: facts.state as JobState };
}

function encodeValue(value: unknown): string {
  if (value === null) throw new InvalidError("value: null would look like a timeout. Leave the value out to send true");

  try {
    return canonicalJson(value);
  } catch (error) {
    throw new InvalidError(`value: JSON cannot hold it (${messageOf(error)}). Send plain data, and bytes as Base64`);
  }
}
