// A job as its handler sees it: the payload, the steps, and whether the work should end.
//
// A job's visibility is extended while its handler runs, even if that blocks the event loop.
// `job.check()` reads a clock that also runs while the machine is suspended, so a handler that was
// frozen for too long detects this at its next call.
//
// Work that has run to its end is not repeated: a late return completes the job, unless the handler
// may have given up. `StopState.completion` decides that.

import { Lease } from "../leases/lease.js";
import type { ResultFields } from "../leases/renewal-thread.js";
import { BegunWork, type Execution } from "../once/begun-work.js";
import { truncate } from "../once/failures.js";
import type { WorkOptions } from "../once/once.js";
import type { Attempt } from "../once/record.js";
import { isUndecided } from "../once/settle.js";
import { type Rest, refuseOptions } from "../transport/arguments.js";
import type { Body, Calls } from "../transport/calls.js";
import { awakeTime, notAfterNow } from "../transport/clock.js";
import { brand } from "../transport/copies.js";
import type { Duration, Instant } from "../transport/duration.js";
import { FencedError, jobLabel, LostError, type RefusedError } from "../transport/errors.js";
import { findCause } from "../transport/thrown.js";
import type { TraceFields } from "../transport/tracing.js";
import { AttemptState, Handover } from "./attempt.js";
import { Cancellation, Effect } from "./cancellation.js";
import { EndedJob, type WireEndedJob } from "./cleanup.js";
import { markUndecodable, Snooze } from "./job-failure.js";
import { tickOf } from "./job-result.js";
import type { Overtime } from "./overtime.js";
import { type StepOptions, Steps } from "./steps.js";
import { WorkScope } from "./work-scope.js";

const HEARTBEAT = "/v1/queues:heartbeat";
const PROGRESS_BYTES_MAX = 16 << 10;

/** A delivery in the JSON of the API. */
export interface WireJob {
  id: string;
  token: string;
  queue: string;
  payload?: string;
  payload_bytes?: string;
  attempt: number;
  max_attempts: number;
  visibility_ms: string;
  headers: Record<string, string>;
  last_error: string;
  key?: string;
  group?: string;
  effect_key: string;
  step_scope: string;
  traceparent: string;
  tracestate: string;
  ended?: WireEndedJob;
  cleanup_queue?: string;
}

/** A job that this process has received. */
export class Job {
  /** Identifies the job, as in the result of `enqueue`. */
  readonly id: string;
  /** The fencing token of this delivery, larger than that of every earlier one. */
  readonly token: number;
  /**
   * Send this key to other systems, so that they can detect a second attempt. It is the same for
   * every attempt at this job, even after a redrive or a restore. A later job that reuses
   * this job's `key` has it too.
   */
  readonly effectKey: string;
  /** The idempotency key that the job was enqueued with. */
  readonly key: string | undefined;
  /** The queue that has delivered the job. */
  readonly queue: string;
  /** 1 for the first delivery. */
  readonly attempt: number;
  /**
   * The job becomes a dead letter if the attempt with this number fails. Each attempt that
   * completes a new step raises it, unless it is 1.
   */
  readonly maxAttempts: number;
  /** The headers that the job was enqueued with. */
  readonly headers: Readonly<Record<string, string>>;
  /** The time of the tick or the manual run, if a schedule has enqueued the job. */
  readonly scheduledAt: Date | undefined;
  /** Why the last attempt failed. */
  readonly lastError: string | undefined;
  /** The payload. */
  readonly bytes: Uint8Array;
  /** Preview. If this job is a cleanup: the job that has ended badly. */
  readonly ended: EndedJob | undefined;
  /** @internal The queue that gets a cleanup if this job ends badly. */
  readonly cleanupQueue: string | undefined;
  /** @internal */
  readonly group: string | undefined;
  /** @internal Set while the handler of a group's job runs with a time limit. */
  overtime: Overtime | undefined;
  /** @internal The trace context of the job's producer. */
  readonly trace: TraceFields;
  /** @internal */
  readonly attemptState: AttemptState;
  /** @internal */
  resultFields: ResultFields = {};
  /** @internal */
  readonly steps: Steps;
  /** @internal */
  readonly cancellation: Cancellation;
  /** @internal */
  readonly work: BegunWork;
  /** @internal */
  readonly lease: Lease;
  /** @internal When the handler began, as an `awakeTime`. Set only while it runs. */
  runningSince: number | undefined;
  /**
   * @internal When the job's leases must no longer be renewed, if the event loop is blocked from
   * now on. A job whose handler is not running outlasts a neighbour that blocks for a whole time
   * limit.
   */
  readonly keepUntil: () => number;
  /** @internal */
  readonly namespace: string | undefined;
  readonly #calls: Calls;
  readonly #visibilityMs: number;

  /**
   * @internal `sent` is the earliest time at which the job can have been delivered. Its handler is
   * abandoned after `abandonAfterMs`.
   */
  constructor(calls: Calls, job: WireJob, sent: number, abandonAfterMs: number) {
    this.id = job.id;
    this.token = Number(job.token);
    this.effectKey = job.effect_key;
    this.key = job.key || undefined;
    this.queue = job.queue;
    this.attempt = job.attempt;
    this.maxAttempts = job.max_attempts;
    this.headers = job.headers;
    this.scheduledAt = tickOf(job.headers);
    this.lastError = job.last_error || undefined;
    this.bytes = Buffer.from(job.payload ?? job.payload_bytes ?? "", job.payload === undefined ? "base64" : "utf8");
    this.ended = job.ended ? new EndedJob(calls, this, job.ended) : undefined;
    this.cleanupQueue = job.cleanup_queue || undefined;
    this.group = job.group || undefined;
    this.trace = { traceparent: job.traceparent, tracestate: job.tracestate };

    this.namespace = calls.namespace;
    this.#calls = calls;
    this.#visibilityMs = Number(job.visibility_ms);

    const label = jobLabel(job.id, this.key);
    const onEnd = (error: Error) => WorkScope.endAroundCaller(this.attemptState, error);
    this.attemptState = new AttemptState(label, job.max_attempts, onEnd);
    if (job.ended) this.attemptState.noteEndedSteps(job.ended.steps);
    this.lease = new Lease(label, this.#visibilityMs, sent, this.attemptState);
    this.cancellation = new Cancellation(label, this.lease, this.attemptState.stop);
    this.steps = new Steps(calls, this, job.step_scope);

    // If a call waited on after the abort, its handler would return, and leave a dead letter.
    const remainingMs = () => (this.attemptState.stop.signal.aborted ? 0 : Infinity);
    this.work = new BegunWork(calls, { remainingMs }, { job: this });

    // Heartbeats extend the job's visibility, and their responses report a cancellation.
    const onHeartbeat = (beat: { remaining_ms: string; cancel_requested: boolean }) => {
      if (beat.cancel_requested) this.cancellation.request();
      return beat.remaining_ms;
    };
    this.keepUntil = () => (this.runningSince ?? awakeTime()) + abandonAfterMs;
    const keepJobUntil = () => this.overtime?.endsAt ?? this.keepUntil();
    this.lease.keepUntilRefused(calls, HEARTBEAT, this.receipt, onHeartbeat, keepJobUntil);
  }

  /** The payload as text. */
  get text(): string {
    return Buffer.from(this.bytes).toString();
  }

  /** The payload, read as JSON. */
  // biome-ignore lint/suspicious/noExplicitAny: parsed JSON, as from `JSON.parse`
  json<T = any>(): T {
    try {
      return JSON.parse(this.text) as T;
    } catch (error) {
      throw markUndecodable(error as Error);
    }
  }

  /**
   * Aborted when the work should end: the job is lost or cancelled, its time limit has passed, or
   * the worker stops. To end early, throw. If a handler has taken this signal and returns after the
   * abort, it may or may not have finished, so the job becomes a dead letter.
   *
   * Cancelling the job aborts it only once no step or `once` is running. An outage does not abort
   * it during a step that no other worker can begin. Read it inside each step, which then gets its
   * own signal.
   */
  get signal(): AbortSignal {
    return this.cancellation.takeSignal();
  }

  /**
   * Whether the work should end, as for `signal`. It also shows a running step that the job was
   * cancelled. Reads the clock. Once this has been true, returning does not complete the job,
   * unless it has only shown that request to a step or `once`.
   */
  get isCancelled(): boolean {
    const { stop } = this.attemptState;
    if (this.#reveal(this.isLost || stop.signal.aborted)) return true;

    // The work of an effect ends with an outcome of its own, so the handler has not given up.
    return this.cancellation.isCallerInEffect ? stop.isRequested : this.#reveal(stop.isRequested);
  }

  /**
   * Like `isCancelled`, but only true if another worker may have received the job, or this one has
   * abandoned its handler.
   */
  get isLost(): boolean {
    return this.#reveal(this.cancellation.noticeLoss() !== undefined);
  }

  /** Throws a `LostError` if `isLost` is true. */
  check(...rest: []): void {
    refuseOptions("check", rest);
    if (this.isLost) throw this.cancellation.noticeLoss();
  }

  /**
   * Runs one effect of this job once, and returns its result. Later attempts of the job get the
   * stored result, as with `once`. Each step has its own effect key.
   *
   * Steps are found by name. If a new step would begin although the handler has skipped one that is
   * done, the job stops: see `patched` and `retire`. A name has 1 to 128 bytes, without commas or
   * control characters, and a job has at most 100. An attempt can use each name only once.
   *
   * Steps and waits run one at a time: await each before you call the next, and call none inside a
   * step, a `once` or a `settle` function. To work in parallel, enqueue a job for each item, or
   * give each item its own `once` inside one step. The job is dead if its handler breaks one of
   * these rules, or returns while a step is running. So it is if a new step is the first under an
   * exclusive lock that the handler has taken without `aroundSteps`.
   *
   * A result that would not come back from JSON with its type, such as a `Response` or a `Date`, is
   * replaced by a placeholder. Reading from that ends the attempt, and makes the job a dead letter.
   *
   * A step throws one of two errors:
   * - A `FailedError` is a stored failure: see `failsWith`. If the handler does not catch it, the
   *   job becomes a dead letter.
   * - An `AttemptEndedError` wraps any other error. A `catch` still runs, but the client refuses
   *   its changes and ignores its result. The job is retried, or waits until the step can begin.
   *   A stopping worker also throws it to hand the job over: see `grace`.
   */
  step<T>(name: string, options: StepOptions<T>, work: (step: Attempt) => T | Promise<T>): Promise<T>;
  step<T>(name: string, work: (step: Attempt) => T | Promise<T>): Promise<T>;
  step<T>(name: string, ...rest: Rest<StepOptions<T>, Attempt, T>): Promise<T> {
    return this.steps.start(name, rest);
  }

  /**
   * Returns the value that `JobHandle.send` gives this job under `name`, or `undefined` if none has
   * arrived within `timeout`: at most ten years, or 0 to only look. The outcome is stored like that
   * of a step, and the same rules apply to the name. Waits are a preview.
   *
   * Until then, the job is suspended: this throws an `AttemptEndedError`, and the worker releases
   * the job. That uses no attempt. **When the job wakes, its handler runs again from the start**,
   * and repeats the code outside of steps.
   *
   * A wait must stand alone. Even if the value is already there, the job is dead if the wait:
   * - is not awaited, or runs inside or beside a step, a `once` or another wait
   * - begins while the handler holds a lock or an unconfirmed reservation
   * - follows a `once`, or an `enqueue`, `take` or `reserve` with a key, outside of a step
   * - has not begun in an earlier attempt, and follows any other change outside of a step that
   *   would repeat, such as an `enqueue`, an `update`, a counter's `add` or a schedule's `run`
   *
   * Like a new step, a new wait stops a job whose handler has skipped what an earlier attempt has
   * done: see `patched` and `retire`.
   */
  // biome-ignore lint/suspicious/noExplicitAny: parsed JSON, as from `JSON.parse`
  wait<T = any>(name: string, timeout: Duration | 0, ...surplus: []): Promise<T | undefined> {
    return this.steps.startWait("wait", name, timeout, surplus) as Promise<T | undefined>;
  }

  /**
   * Like `wait`, but accepts no value. The time counts from the job's first call with this name,
   * and a negative one counts as 0. `JobHandle.runNow` ends it early. It is a preview too.
   */
  sleep(name: string, duration: Duration | 0, ...surplus: []): Promise<void> {
    return this.steps.startWait("sleep", name, duration, surplus) as Promise<void>;
  }

  /**
   * Like `sleep`, but until `when`, which is at most ten years ahead. The time of the job's first
   * call counts, and one in the past has elapsed at once.
   */
  sleepUntil(name: string, when: Instant, ...surplus: []): Promise<void> {
    return this.steps.startSleepUntil(name, when, surplus) as Promise<void>;
  }

  /**
   * Resolves to true if this job takes the code that a deployment has added here, and to false if
   * it had already passed this place:
   *
   *     if (await job.patched("identity")) await job.wait("identity", "1h");
   *     await job.step((await job.patched("pay")) ? "pay" : "charge", charge);
   *
   * The first decision for a name is stored, so every call and every attempt agree. A step or a
   * wait may have the same name. It counts towards the job's 100 names.
   *
   * Like a step, it runs alone and must be awaited, and any error ends the attempt.
   */
  patched(name: string, ...surplus: []): Promise<boolean> {
    return this.steps.startPatch(name, surplus);
  }

  /**
   * Declares that a deployment has removed these steps, waits or sleeps, so that no job stops
   * because its handler skips them. Await it in their place, and keep it until those jobs have
   * ended. Their outcomes stay, and a cleanup still sees them. It runs like `patched`.
   */
  retire(...names: string[]): Promise<void> {
    return this.steps.startRetirement(names);
  }

  /** @internal */
  trackOnce<T>(key: string, run: () => Promise<T>): Promise<T> {
    return this.steps.trackOnce(key, run);
  }

  /** @internal */
  newExecution(calls: Calls, options: WorkOptions): Execution {
    return new Effect(calls, options, this);
  }

  /** @internal */
  isPostponedBy(error: unknown): boolean {
    return findCause(error, Snooze) !== undefined || findCause(error, Handover) !== undefined;
  }

  /** @internal */
  get label(): string {
    return this.attemptState.label;
  }

  /** @internal */
  get isStopped(): boolean {
    return this.attemptState.stop.isStopped;
  }

  /** @internal Throws if the caller must not begin a step or `once`. */
  refuseIfCancelled(): void {
    const { refusal } = this.cancellation;
    if (this.#reveal(refusal !== undefined)) throw refusal;
  }

  /** @internal Asks the server about an overdue lease, unless the handler is cancelled anyway. */
  async confirmLease(signal?: AbortSignal): Promise<void> {
    if (!this.stopReason) await this.lease.confirm(signal);
  }

  /** @internal Learns from a refused begin. Throws the reason of `signal` if the job must stop. */
  noteRefusedStep(name: string, error: RefusedError): void {
    if (["QUOTA", "RATE_LIMITED"].includes(error.code) || isUndecided(error)) {
      Object.assign(error, { facts: { ...error.facts, step: name } });
    } else if (error.code === "CANCELLED") {
      this.cancellation.request();
      if (this.isCancelled) throw this.stopReason;
    } else if (error instanceof FencedError) {
      this.lease.end(error.message);
      this.check();
    }
  }

  /** Reports a progress message, of which 16 KiB are kept, and extends the job's visibility. */
  async progress(text: string): Promise<void> {
    this.check();
    const sent = notAfterNow();
    await this.#calls.repeat(HEARTBEAT, { ...this.receipt, progress: truncate(text, PROGRESS_BYTES_MAX) });
    this.lease.renewed(this.#visibilityMs, sent);
  }

  /** @internal */
  get receipt(): Body {
    return { id: this.id, token: this.token };
  }

  /** @internal The receipt that completes the job. */
  get ackReceipt(): Body {
    return Object.assign(this.receipt, this.resultFields);
  }

  /** @internal Unlike `isLost`, this does not count as a check by the handler. */
  get wasLeaseLost(): boolean {
    return this.lease.lostReason() !== undefined || this.attemptState.stop.noticedLoss !== undefined;
  }

  /** @internal Why the handler is cancelled, if it is. */
  get stopReason(): Error | undefined {
    return this.attemptState.stop.reason;
  }

  /** @internal */
  stop(reason: string): void {
    this.cancellation.stop(new LostError(this.label, reason));
  }

  /**
   * @internal Ends the job's lease in this process. If no server has its result, the job is
   * delivered again.
   */
  settled(): void {
    this.lease.end("it was settled");
    this.attemptState.noteReported();
  }

  /** @internal Abandons what a stopped handler has left running, as with `Promise.race`. */
  abandonLeftovers(): void {
    this.lease.outliveHandler();
    this.attemptState.abandon();
  }

  /** Returns `isCancelled`, and records that the handler knows of it. */
  #reveal(isCancelled: boolean): boolean {
    if (isCancelled) this.attemptState.stop.noteSeen();
    return isCancelled;
  }
}

brand({ Job });
