// Queues: a worker receives jobs, runs a handler for each, and reports the result.
//
// A job's visibility is extended while its handler runs. `job.check()` reads a clock that also runs
// while the machine is suspended, so a handler that was frozen or busy for too long detects this at
// its next call. Results are sent until a server responds. A worker that stops takes no new jobs,
// returns jobs that arrive in the meantime, and waits for its handlers. Failed handlers and outages
// are logged to the console.
//
// A job can run more than once: it is delivered again if its worker was too slow or lost its
// connection. A handler cannot be stopped from outside, so it has to watch `job.signal`. If it
// ignores its time limit, the worker abandons it and takes the next job.
//
// Work that has run to its end is not repeated: a late return completes the job, unless the handler
// may have given up. `Job.completion` decides that.

import { randomUUID } from "node:crypto";
import { hostname } from "node:os";
import { types } from "node:util";

import type { Rest } from "./arguments.js";
import type { Attempt } from "./attempt.js";
import { BegunWork } from "./begun-work.js";
import type { Body, CallOptions, Calls } from "./calls.js";
import { Cancellation } from "./cancellation.js";
import { notAfterNow } from "./clock.js";
import { brand } from "./copies.js";
import { type Duration, millis, millisOr, retentionMillis } from "./duration.js";
import {
  FailedError,
  FencedError,
  InFlightError,
  InvalidError,
  isTemporary,
  LimitError,
  log,
  LostError,
  named,
  NeedsReconcileError,
  RefusedError,
  Reject,
  RetryableError,
  UnavailableError,
  warn,
} from "./errors.js";
import { truncate } from "./failures.js";
import { HandlerScope } from "./handler.js";
import { encodeJobResult, type EnqueuedJob, jobResult, willNotRun } from "./job-result.js";
import { content } from "./keys.js";
import { Lease } from "./lease.js";
import { type Id, idText } from "./once-keys.js";
import {
  describeError,
  errorType,
  findCause,
  hasEscaped,
  isInstance,
  messageOf,
  orElse,
  withCauses,
} from "./outcome.js";
import { isUndecided } from "./settle.js";
import { alive, idle, link, onAbort, sleep } from "./signals.js";
import { type Ending, Handover, shellWord, type StepOptions, Steps } from "./steps.js";
import { clearTimeout, setTimeout, type Timer } from "./timers.js";
import { messagingSpan, type TraceFields, traceFields } from "./tracing.js";
import { NoResponseError } from "./transport.js";
import { WorkScope } from "./work-scope.js";

/** The options of `enqueue`. */
export interface EnqueueOptions extends JobOptions, CallOptions {}

/** When and how a job is delivered. */
export interface JobOptions {
  /** Delivers the job after this delay: at most 366 days. Default: at once. */
  delay?: Duration | undefined;
  /** Delivers the job at this time or later. It cannot be combined with `delay`. */
  at?: Date | undefined;
  /**
   * An idempotency key, such as an order id. A repeat gets the first job, even after that job
   * has ended. Another payload throws a `MismatchError`. As in `once`, a key that looks like a
   * mistake is refused, and so is `key: undefined`. If the first job is dead or cancelled, nothing
   * will run, and a process warning says so.
   */
  key?: Id;
  /** How long `key` outlives its job: at least a minute, or `Infinity`. Default: 7 days. */
  keyRetention?: Duration | number | undefined;
  /**
   * For work that recurs, such as rebuilding an index: no job is added while another job with this
   * merge key has not started. It cannot be combined with `key`.
   */
  mergeKey?: Id | undefined;
  /** With `done`, `mergeKey` also merges with a job that has started. Default: `started`. */
  mergeUntil?: "started" | "done" | undefined;
  /**
   * What happens if `key` or `mergeKey` is taken. `return`, the default, returns the earlier job.
   * `replace` also gives the new payload to a merged job, and is refused once that has started.
   * `error` throws a `DuplicateError`.
   */
  onDuplicate?: "return" | "replace" | "error" | undefined;
  /** From -8 to 7. Higher priorities are delivered first. Default: 0. */
  priority?: number | undefined;
  /** Jobs of the same group run one after the other, in order. */
  group?: string | undefined;
  /** The queue serves tenants round robin. */
  tenant?: string | undefined;
  /**
   * The number of attempts before the job becomes a dead letter. Default: the setting of the queue,
   * or 20.
   */
  maxAttempts?: number | undefined;
  /** The handler gets them as `job.headers`: at most 64, and 8 KiB in total. */
  headers?: Record<string, string> | undefined;
  /**
   * How soon another worker gets the job if its worker dies: 1 s to 12 hours. Default: the setting
   * of the queue, or 30 s.
   */
  visibility?: Duration | undefined;
  /**
   * How long the job can be read after it has ended: at most 30 days. Default: the setting of the
   * queue, or one day.
   */
  retention?: Duration | undefined;
  /** The job becomes a dead letter if it is not delivered within this time. Default: no limit. */
  expireAfter?: Duration | undefined;
}

/** The options of `worker`. */
export interface WorkerOptions {
  /** Stops the worker when it is aborted. */
  signal?: AbortSignal | undefined;
  /** The number of jobs at the same time. Default: 1. */
  concurrency?: number | undefined;
  /**
   * How soon another worker gets the job if this one dies. Default: the setting of the queue, or 30
   * s.
   */
  visibility?: Duration | undefined;
  /**
   * The time limit of each attempt. `Infinity` leaves only the server's limit of 12 hours. Default:
   * 30 minutes.
   *
   * When it passes, `job.signal` is aborted with a `TimeoutError`, and the handler has 5 s to end.
   * A handler that is still running then is abandoned, and may overlap the next attempt. If it
   * returns without having used `job.signal` or seen its cancellation, the job is still done.
   *
   * A timeout does not prove that nothing was done. Use `job.effectKey` or `job.token`.
   */
  jobTimeout?: Duration | number | undefined;
  /**
   * How long handlers can continue after `signal`, before `job.signal` is aborted. Default: 30 s.
   *
   * In its second half, a job is handed over to another worker between two steps, without using an
   * attempt. A handler that is interrupted at its end uses one.
   */
  grace?: Duration | undefined;
  /** Gets each error of the handler, for an error tracker. The error is logged in any case. */
  onError?: ((error: unknown, job: Job) => unknown) | undefined;
}

/** The number of jobs that a worker has handled. */
export interface WorkStats {
  /** Jobs that were completed. */
  done: number;
  /** Attempts that failed, timed out, or were interrupted at the end of the grace period. */
  failed: number;
  /** Jobs that another worker got before their handler had ended. */
  lost: number;
  /** Jobs that returned to the queue without losing an attempt, as after a `Snooze`. */
  released: number;
}

/**
 * Thrown by a handler to return its job to the queue without losing an attempt. In the work of a
 * step or of `once`, it also states that this work did nothing.
 */
export class Snooze extends RetryableError {
  /**
   * `delay` is at most 366 days. By default, the pause is 1 s, and doubles each time in a row, up
   * to a minute.
   */
  constructor(delay?: Duration) {
    super("the job is snoozed", { delay });
  }
}

/** How long one receive call waits for a job. */
const RECEIVE_WAIT_MS = 5000;
/** When a receive is given up, and so the most that a frozen member can cost. */
const RECEIVE_TIMEOUT_MS = 8000;
/** After two timeouts in a row, a receive gets this time plus the client's timeout. */
const SLOW_RECEIVE_MS = 15_000;
const [PAUSE_MIN_MS, PAUSE_MAX_MS] = [100, 1000];
/** The pause between two connection checks during an outage. */
const PROBE_EVERY_MS = 500;
/** The pause between the tries of a stopping worker to end its wait for jobs. */
const LEAVE_AGAIN_MS = 300;
/** How long a worker waits for a handler after its grace period or its time limit. */
const STOP_MS = 5000;
/** A timer with a longer delay fires at once. */
const TIMER_MAX_MS = 2 ** 31 - 1;
/** The longest failure reason that servers accept. */
const REASON_MAX = 1024;
/** How many jobs a worker remembers that succeeded after their lease had ended. */
const LATE_MAX = 1000;
const UNCONFIRMED = "the handler returned after its signal was aborted, so it may not have finished";
const INTERRUPTED = "the worker stopped before the handler had finished";
const ON_DUPLICATE = { return: "RETURN_EXISTING", replace: "REPLACE_PAYLOAD", error: "ERROR" };
const HEARTBEAT = "/v1/queues:heartbeat";
/** The codes of permanent refusals, which a retry would get again. */
const FINAL = ["INVALID", "DENIED", "UNAUTHENTICATED", "NOT_FOUND", "TOO_LARGE"];

interface WireJob {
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
  effect_key: string;
  step_scope: string;
  traceparent: string;
  tracestate: string;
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
  /** The number of attempts before the job becomes a dead letter. */
  readonly maxAttempts: number;
  /** The headers that the job was enqueued with. */
  readonly headers: Readonly<Record<string, string>>;
  /** Why the last attempt failed. */
  readonly lastError: string | undefined;
  /** The payload. */
  readonly bytes: Uint8Array;
  /** @internal The trace context of the job's producer. */
  readonly trace: TraceFields;
  /** @internal */
  readonly scope: HandlerScope;
  /** @internal Whether an operator has cancelled the job. */
  isCancelRequested = false;
  /** @internal The fields of the ack that store the handler's result. */
  resultFields: Body = {};
  /** @internal */
  readonly steps: Steps;
  /** @internal */
  readonly cancellation: Cancellation;
  /** @internal */
  readonly work: BegunWork;
  readonly #calls: Calls;
  readonly #visibilityMs: number;
  readonly #lease: Lease;

  /** @internal `sent` is the earliest time at which the job can have been delivered. */
  constructor(calls: Calls, job: WireJob, sent: number) {
    this.id = job.id;
    this.token = Number(job.token);
    this.effectKey = job.effect_key;
    this.key = job.key || undefined;
    this.queue = job.queue;
    this.attempt = job.attempt;
    this.maxAttempts = job.max_attempts;
    this.headers = job.headers;
    this.lastError = job.last_error || undefined;
    this.bytes = Buffer.from(job.payload ?? job.payload_bytes ?? "", job.payload === undefined ? "base64" : "utf8");
    this.trace = { traceparent: job.traceparent, tracestate: job.tracestate };

    this.#calls = calls;
    this.#visibilityMs = Number(job.visibility_ms);
    this.scope = new HandlerScope(`job ${job.id}`);
    this.#lease = new Lease(`job ${job.id}`, this.#visibilityMs, sent, this.scope);
    this.cancellation = new Cancellation(`job ${job.id}`, this.#lease);
    this.steps = new Steps(calls, this, job.step_scope, this.cancellation.signal);

    // If a call waited on after the abort, its handler would return, and leave a dead letter.
    const remainingMs = () => (this.cancellation.signal.aborted ? 0 : Infinity);
    this.work = new BegunWork(calls, { remainingMs }, { job: this });

    type Beat = { remaining_ms: string; cancel_requested: boolean };
    this.#lease.keepUntilRefused<Beat>(calls, HEARTBEAT, this.receipt, (beat) => {
      this.isCancelRequested ||= beat.cancel_requested;
      if (beat.cancel_requested) this.stop("it was cancelled");
      return beat.remaining_ms;
    });
  }

  /** The payload as text. */
  get text(): string {
    return Buffer.from(this.bytes).toString();
  }

  /** The payload, read as JSON. */
  // biome-ignore lint/suspicious/noExplicitAny: parsed JSON, as from `JSON.parse`
  json<T = any>(): T {
    return JSON.parse(this.text) as T;
  }

  /**
   * Aborted when the work should end: the job is lost or cancelled, its time limit has passed, or
   * the worker stops. To end early, throw. If a handler has taken this signal and returns after the
   * abort, it may or may not have finished, so the job becomes a dead letter.
   *
   * An outage does not abort it during a step that no other worker can begin. Read it inside each
   * step, which then gets its own signal.
   */
  get signal(): AbortSignal {
    return this.cancellation.takeSignal();
  }

  /**
   * Whether the work should end, as for `signal`. Reads the clock. Once this has been true,
   * returning does not complete the job.
   */
  get isCancelled(): boolean {
    return this.#reveal(this.isLost || this.cancellation.signal.aborted);
  }

  /** Like `isCancelled`, but only true if another worker may have received the job. */
  get isLost(): boolean {
    return this.#reveal(this.cancellation.noticeLoss() !== undefined);
  }

  /** Throws a `LostError` if `isLost` is true. */
  check(): void {
    if (this.isLost) throw this.cancellation.noticeLoss();
  }

  /**
   * Runs one effect of this job once, and returns its result. Later attempts of the job get the
   * stored result, as with `once`. Each step has its own effect key.
   *
   * Steps are found by name, so a deployment may add or reorder them. A name has 1 to 128 bytes,
   * without commas or control characters, and a job has at most 100. An attempt can use each name
   * only once. Await every step: if the handler returns while one is running, the job is dead.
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

  /** @internal Throws if the caller must not begin a step or `once`. */
  refuseIfCancelled(): void {
    const { refusal } = this.cancellation;
    if (this.#reveal(refusal !== undefined)) throw refusal;
  }

  /** @internal Asks the server about an overdue lease, unless the handler is cancelled anyway. */
  async confirmLease(signal?: AbortSignal): Promise<void> {
    if (!this.stopReason) await this.#lease.confirm(signal);
  }

  /** @internal Learns from a refused begin. Throws the reason of `signal` if the job must stop. */
  noteRefusedStep(name: string, error: RefusedError): void {
    if (["QUOTA", "RATE_LIMITED"].includes(error.code) || isUndecided(error)) {
      Object.assign(error, { facts: { ...error.facts, step: name } });
    } else if (error.code === "CANCELLED") {
      this.isCancelRequested = true;
      this.stop("it was cancelled");
      if (this.isCancelled) throw this.stopReason;
    } else if (error instanceof FencedError) {
      this.#lease.end(error.message);
      this.check();
    }
  }

  /** Reports a human-readable progress message, and extends the job's visibility. */
  async progress(text: string): Promise<void> {
    this.check();
    const sent = notAfterNow();
    await this.#calls.repeat(HEARTBEAT, { ...this.receipt, progress: text });
    this.#lease.renewed(this.#visibilityMs, sent);
  }

  /** @internal */
  get receipt(): Body {
    return { id: this.id, token: this.token };
  }

  /** @internal The body of the call that completes the job. */
  get ack(): Body {
    return { receipts: [Object.assign(this.receipt, this.resultFields)] };
  }

  /** @internal Unlike `isLost`, this does not count as a check by the handler. */
  get wasLeaseLost(): boolean {
    return this.#lease.lostReason() !== undefined || this.cancellation.hasNoticedLoss;
  }

  /** @internal Why the handler is cancelled, if it is. */
  get stopReason(): Error | undefined {
    return this.cancellation.reason;
  }

  /**
   * @internal What a normal return of the handler means. This does not read the clock: a loss that
   * has not aborted the signal yet cannot have interrupted anything.
   */
  get completion(): "done" | "gave-up" | "unconfirmed" {
    const { hasSeenCancellation, isAbandoned, hasLeaseSignal } = this.scope;
    if (hasSeenCancellation) return "gave-up";
    return this.cancellation.mayHaveInterrupted || (hasLeaseSignal && isAbandoned) ? "unconfirmed" : "done";
  }

  /** @internal */
  stop(reason: string): void {
    this.cancellation.stop(new LostError(`job ${this.id}`, reason));
  }

  /**
   * @internal Ends the job's lease in this process. If no server has its result, the job is
   * delivered again.
   */
  settled(): void {
    this.#lease.end("it was settled");
    this.steps.noteReported();
  }

  /** @internal Abandons what a stopped handler has left running, as with `Promise.race`. */
  abandonLeftovers(): void {
    this.#lease.outliveHandler();
    this.scope.abandon();
  }

  #reveal(isCancelled: boolean): boolean {
    this.scope.hasSeenCancellation ||= isCancelled;
    return isCancelled;
  }
}

brand({ Snooze, Job });

/** A new job in the JSON of the API. */
export function newJob(payload: unknown, options: JobOptions): Body {
  const { delay, at, mergeKey, mergeUntil = "started", onDuplicate } = options;
  const { priority, group, tenant, maxAttempts, headers } = options;
  const isRaw = typeof payload === "string" || types.isUint8Array(payload);
  const text = isRaw ? payload : JSON.stringify(payload);
  if (text === undefined) throw new InvalidError("payload: give text, bytes, or a value for JSON");
  if (Number.isNaN(at?.getTime())) throw new InvalidError("at: this is not a valid date");
  return {
    ...content("payload", text),
    delay_ms: delay === undefined ? undefined : millis(delay, "delay"),
    run_at_unix_ms: at?.getTime(),
    ...("key" in options && { key: idText(options.key) }),
    key_retention_ms: retentionMillis(options.keyRetention, "keyRetention"),
    merge_key: mergeKey === undefined ? undefined : idText(mergeKey),
    merge_scope: mergeKey === undefined ? undefined : `UNTIL_${mergeUntil.toUpperCase()}`,
    on_duplicate: onDuplicate && (ON_DUPLICATE[onDuplicate] ?? onDuplicate),
    priority,
    group,
    tenant,
    max_attempts: maxAttempts,
    headers,
    visibility_ms: millisOr(options.visibility, "visibility"),
    retention_ms: millisOr(options.retention, "retention"),
    ttl_ms: millisOr(options.expireAfter, "expireAfter"),
  };
}

export async function enqueue(
  calls: Calls,
  queue: string,
  payload: unknown,
  options: EnqueueOptions,
): Promise<EnqueuedJob> {
  const { headers, signal } = options;
  const job = newJob(payload, options);
  type EnqueueResponse = { jobs: { id: string; duplicate: boolean; state?: string }[] };
  const span = messagingSpan("send", queue);
  return span.endAfter(async () => {
    const jobs = [
      Object.assign(
        job,
        span.run(() => traceFields(headers)),
      ),
    ];
    const added = await calls.change<EnqueueResponse>("/v1/queues:enqueue", { queue, jobs }, { signal });
    const { id = "", duplicate = false, state } = added.jobs[0] ?? {};
    if (willNotRun(state)) {
      warn(`nothing was added to \`${queue}\`: job ${id} has this key, and is ${state}`);
    }
    span.set("messaging.message.id", id);
    const name = { id, queue, key: job.key };
    return { id, duplicate, state, result: (options) => jobResult(calls, name, options) };
  });
}

/** Does a job, and returns its result. */
export type Handler = (job: Job) => unknown;

/** The result of an attempt. `left` means that the worker has stopped without its handler. */
type Outcome = "done" | "left" | { release: Body } | { error: unknown; isTimeout?: boolean; isUnconfirmed?: boolean };

/** Works on jobs until `options.signal` is aborted and the handlers that run have ended. */
export async function work(calls: Calls, handlers: Map<string, Handler>, options: WorkerOptions): Promise<WorkStats> {
  const { concurrency = 1 } = options;
  if (!Number.isInteger(concurrency) || concurrency < 1 || concurrency > 1000) {
    throw new InvalidError("concurrency: give a whole number from 1 to 1000");
  }
  const worker = new Worker(calls, handlers, options);
  const unlink = link(worker.stopping, options.signal, calls.closed);
  try {
    const startLoop = () => WorkScope.outside(() => worker.loop());
    const loops = BegunWork.outside(() => Array.from({ length: concurrency }, startLoop));
    // Let all loops finish their jobs before rethrowing the error of one of them.
    const ended = await Promise.allSettled(loops);
    for (const loop of ended) if (loop.status === "rejected") throw loop.reason;
    return worker.count;
  } finally {
    unlink();
  }
}

class Worker {
  readonly count: WorkStats = { done: 0, failed: 0, lost: 0, released: 0 };
  /** Aborted when no new jobs must be taken. */
  readonly stopping = new AbortController();
  readonly #graceOver = new AbortController();
  /** Aborted when the worker no longer waits for its handlers. */
  readonly #leaving = new AbortController();
  readonly #running = new Set<Job>();
  /**
   * Jobs that have succeeded here after their lease had ended. If the handler blocked the process,
   * another loop of this worker may have received the job again, and must not repeat it. The
   * keys include the effect key, because a restored cluster may use an id again. The values are
   * the results.
   */
  readonly #late = new Map<string, Body>();
  readonly #calls: Calls;
  readonly #queues: string[];
  readonly #receive: Body;
  readonly #handlers: Map<string, Handler>;
  readonly #onError: WorkerOptions["onError"];
  readonly #timeoutMs: number;
  readonly #timeoutReason: string;
  #isCheckingConnection = false;
  #hasDroppedResult = false;

  constructor(calls: Calls, handlers: Map<string, Handler>, options: WorkerOptions) {
    this.#calls = calls;
    this.#queues = [...handlers.keys()];
    this.#handlers = handlers;
    this.#onError = options.onError;
    const { jobTimeout = "30m" } = options;
    this.#timeoutMs = timeoutMillis(jobTimeout);
    const limit = typeof jobTimeout === "string" ? jobTimeout : `${this.#timeoutMs}ms`;
    this.#timeoutReason = `the attempt timed out after ${limit}`;
    const graceMs = millisOr(options.grace, "grace", 30_000);
    const visibility_ms = millisOr(options.visibility, "visibility");
    const worker = `${hostname()}/${process.pid}`;
    this.#receive = { wait_ms: RECEIVE_WAIT_MS, visibility_ms, worker };
    onAbort(this.stopping.signal, () => void this.#end(graceMs));
  }

  async loop(): Promise<void> {
    // From the numbers of the tries, the server learns which responses were lost, and returns their
    // jobs to the queue without counting an attempt.
    const tries = { receiver: randomUUID(), sequence: 0, last_received: 0 };
    let [pause, timeouts] = [PAUSE_MIN_MS, 0];
    // The last successful job. Its ack is sent together with the next receive call. Its heartbeats
    // continue, because that call is equally silent whether or not the ack has arrived.
    let finished: Job | undefined;
    void this.#checkConnection();
    while (!this.stopping.signal.aborted) {
      try {
        tries.sequence += 1;
        const timeoutMs = timeouts < 2 ? RECEIVE_TIMEOUT_MS : SLOW_RECEIVE_MS + this.#calls.timeoutMs;
        // The server searches the queues in order, so a busy one must not always be first.
        const first = (tries.sequence - 1) % this.#queues.length;
        const queues = [...this.#queues.slice(first), ...this.#queues.slice(0, first)];
        const [job] = await this.#next({ queues, ...this.#receive, ...tries }, finished, timeoutMs);
        tries.last_received = tries.sequence;
        this.#done(finished);
        finished = job && (await this.#process(job)) ? job : undefined;
        [pause, timeouts] = [PAUSE_MIN_MS, 0];
      } catch (error) {
        if (!(error instanceof RefusedError)) void this.#checkConnection();
        // The job is done even if the next receive failed, so its ack is sent alone.
        if (finished) await this.#ack(finished);
        finished = undefined;
        if (stopsWorker(error, pause === PAUSE_MIN_MS)) {
          // Stop the whole worker: its other receive loops would get the same permanent refusal.
          this.stopping.abort();
          throw error;
        }
        timeouts = error instanceof NoResponseError && error.isTimeout ? timeouts + 1 : 0;
        if (timeouts > 0) continue;
        // Unlike `idle`, `sleep` keeps the process alive while no server can be reached.
        await sleep(pause, this.stopping.signal).catch(() => {});
        pause = Math.min(pause * 2, PAUSE_MAX_MS);
      }
    }
    if (finished) await this.#ack(finished);
    if (tries.last_received < tries.sequence) {
      // No further receive will return the job of a lost response. The worker may already have
      // waited for its stop limit once, and must still stop within a second.
      tries.sequence += 1;
      const limit = { timeoutMs: 0.75 * this.#calls.workerStopMs, retry: false };
      await this.#calls.change("/v1/queues:cancel-wait", tries, limit).catch(() => {});
    }
  }

  /**
   * Logs the beginning and the end of an outage, if there is one. No job waits for this.
   *
   * A receive call cannot detect an outage in time, because a healthy server is also silent while
   * it has no job. The call may also fail because of a single server, or a proxy that ends long
   * calls.
   */
  async #checkConnection(): Promise<void> {
    if (this.#isCheckingConnection) return;
    this.#isCheckingConnection = true;
    const { signal } = this.stopping;
    const probe = async () => {
      const reading = this.#calls.read("/v1/queues:get", { name: this.#queues[0] }, { signal, retry: false });
      const outcome = await named("receive", reading).catch((error: unknown) => error);
      return outcome instanceof UnavailableError && !signal.aborted ? outcome.message : undefined;
    };
    const reason = await probe();
    if (reason !== undefined) {
      log(`the worker of \`${this.#queues}\` cannot reach a server, and keeps trying: ${reason}`);
      do await idle(PROBE_EVERY_MS);
      while ((await probe()) !== undefined);
      if (!signal.aborted) log(`the worker of \`${this.#queues}\` is connected again`);
    }
    this.#isCheckingConnection = false;
  }

  /**
   * Receives jobs. When the worker stops, the wait ends, but a job that was delivered still
   * arrives.
   */
  async #next(receive: Body, finished: Job | undefined, timeoutMs: number): Promise<Job[]> {
    const [path, body] = finished ? ["/v1/queues:ack", { receive, ...finished.ack }] : ["/v1/queues:receive", receive];
    const broken = new AbortController();
    let isOpen = true;
    const cancelWait = async () => {
      const limit = { timeoutMs: this.#calls.workerStopMs };
      // Repeat the cancellation: it uses another connection, so it can arrive before the wait has
      // started.
      while (isOpen) {
        await this.#calls.change("/v1/queues:cancel-wait", { receiver: receive.receiver }, limit);
        await idle(LEAVE_AGAIN_MS);
      }
    };
    // If no server can be reached, the wait ends with its connection.
    const stop = () => void cancelWait().catch((error: unknown) => broken.abort(error));
    const forget = onAbort(this.stopping.signal, stop);
    const sent = notAfterNow();
    try {
      type Received = { jobs: WireJob[]; waited_ms: string };
      const reply = await this.#calls.once<Received>("waits", path, body, timeoutMs, broken.signal);
      return reply.jobs.map((job) => new Job(this.#calls, job, sent + Number(reply.waited_ms)));
    } finally {
      isOpen = false;
      forget();
    }
  }

  /** Runs the handler. Returns whether the job is done and needs an ack. */
  async #process(job: Job): Promise<boolean> {
    const lateResult = this.#late.get(lateKey(job));
    if (lateResult) {
      job.resultFields = lateResult;
      return true;
    }

    // The lease counts from the start of the receive, which may have waited for DNS.
    await job.confirmLease(this.stopping.signal);
    if (this.stopping.signal.aborted) {
      await this.#settle(job, "release", { stopping: true }, this.stopping.signal);
      return false;
    }
    this.#running.add(job);
    const outcome = await this.#runInSpan(job);
    this.#running.delete(job);
    if (outcome === "done") return true;
    const abandoned = job.scope.isAbandoned;
    if (job.stopReason && !abandoned) job.abandonLeftovers();

    const interruption = { delay_ms: 0, reason: INTERRUPTED, abandoned };
    if (outcome === "left") {
      await this.#settle(job, "nack", interruption);
    } else if ("release" in outcome) {
      await this.#settle(job, "release", outcome.release);
    } else if (outcome.isUnconfirmed) {
      await this.#settle(job, "nack", unconfirmed(job));
    } else if (isDecision(job, outcome.error)) {
      // Report the handler's explicit decision even if the worker is stopping. The server checks
      // the token, and ignores the report if another worker has the job.
      await this.#settle(job, "nack", failure(job, outcome.error));
    } else if (outcome.isTimeout) {
      await this.#settle(job, "nack", { ...failure(job, this.#timeoutReason), abandoned });
    } else if (this.#graceOver.signal.aborted && !job.isCancelRequested) {
      await this.#settle(job, "nack", interruption);
    } else {
      await this.#settle(job, "nack", failure(job, outcome.error));
    }
    return false;
  }

  #runInSpan(job: Job): Promise<Outcome> {
    const attributes = { "messaging.message.id": job.id, "tenure.job.attempt": job.attempt };
    const span = messagingSpan("process", job.queue, attributes, job.trace);
    return span.endAfter(async () => {
      const outcome = await span.run(() => this.#handle(job));
      if (outcome === "left") span.fail(job.stopReason);
      else if (outcome !== "done" && "error" in outcome)
        span.fail(outcome.error, outcome.isTimeout ? "timeout" : undefined);
      return outcome;
    });
  }

  async #handle(job: Job): Promise<Outcome> {
    let timeout: Error | undefined;
    const timedOut = () => (timeout ??= new DOMException(this.#timeoutReason, "TimeoutError"));
    try {
      await alive(() => this.#callWithinLimit(job, timedOut));
      const { completion } = job;
      if (completion === "gave-up") throw job.stopReason;
      if (completion === "unconfirmed") return { error: await this.#publishUnconfirmed(job), isUnconfirmed: true };
      if (job.wasLeaseLost) this.#rememberLate(job);
      return "done";
    } catch (thrown) {
      const isHandlerRunning = job.scope.isAbandoned && !job.steps.earlyReturn;
      if (isHandlerRunning && thrown !== timeout) return "left";

      // The report of an abandoned handler must say that it is still running.
      const ending = isHandlerRunning ? undefined : decisiveEnding(job, thrown);
      const error = ending ? ending.error : thrown;
      if (ending && findCause(error, Handover)) return { release: { stopping: true } };

      const snooze = findCause(error, Snooze);
      if (snooze) return { release: { delay_ms: snooze.delayMs } };

      const causes = withCauses(error);
      // The signal has another reason if the job was cancelled or lost before its time limit.
      if (timeout && (error === timeout || job.stopReason === timeout) && !isDecision(job, error)) {
        // Keep an unrelated error of the handler, which may explain the delay.
        const reported = causes.includes(timeout)
          ? timeout
          : Object.assign(new DOMException(timeout.message, timeout.name), { cause: error });
        await this.#publishError(reported, job);
        return { error: reported, isTimeout: true };
      }
      const release = waitForStep(error);
      if (release && !job.stopReason && !isDecision(job, error)) {
        log(`job ${job.id} returns to \`${job.queue}\` without using an attempt: ${release.reason}`);
        return { release };
      }
      // A handler that was asked to stop, and did, has not failed.
      const hasObeyed = job.stopReason && !job.wasLeaseLost && causes.includes(job.stopReason);
      if (!hasObeyed) await this.#publishError(error, job);
      return { error };
    }
  }

  /** Calls the handler. If it has to be abandoned, this throws, and reports its return later. */
  async #callWithinLimit(job: Job, timedOut: () => Error): Promise<unknown> {
    let timer: Timer | undefined;
    let forget = () => {};
    const abandoned = new Promise((_, reject) => {
      const abandon = (limit: string, error: unknown) => {
        job.scope.abandon();
        const attempt = `attempt ${job.attempt} of job ${job.id} of \`${job.queue}\``;
        log(`the handler of ${attempt} is still running after ${limit}, and is abandoned`);
        running.then(() => this.#reportLate(job)).catch((late: unknown) => log(`${attempt} has ended with:`, late));
        reject(error);
      };
      forget = onAbort(this.#leaving.signal, () => abandon("the grace period", job.stopReason));
      if (this.#timeoutMs > TIMER_MAX_MS) return;
      timer = setTimeout(() => {
        timer = setTimeout(() => abandon("its time limit", timedOut()), STOP_MS);
        job.cancellation.stop(timedOut());
      }, this.#timeoutMs);
    });
    const running = job.scope.run(async () => {
      const handler = this.#handlers.get(job.queue) as Handler;
      const result = await job.work.runToEnd(() => job.steps.runHandler(() => handler(job)));
      job.resultFields = this.#encodeResult(job, result);
      return result;
    });
    try {
      return await Promise.race([running, abandoned]);
    } finally {
      forget();
      clearTimeout(timer);
    }
  }

  #encodeResult(job: Job, result: unknown): Body {
    try {
      return { result: encodeJobResult(result) };
    } catch (error) {
      if (!this.#hasDroppedResult) warn(`the result of job ${job.id} cannot be stored: ${describeError(error)}`);
      this.#hasDroppedResult = true;
      return { result_dropped: true };
    }
  }

  /** Reports that an abandoned handler has returned. Its attempt has already been counted. */
  async #reportLate(job: Job): Promise<void> {
    if (job.completion === "done") {
      this.#rememberLate(job);
      await this.#report("/v1/queues:ack", job.ack);
    } else if (job.completion === "unconfirmed") {
      void this.#publishUnconfirmed(job);
      await this.#report("/v1/queues:nack", { ...job.receipt, ...unconfirmed(job) });
    }
  }

  #rememberLate(job: Job): void {
    const [oldest = ""] = this.#late.set(lateKey(job), job.resultFields).keys();
    if (this.#late.size > LATE_MAX) this.#late.delete(oldest);
  }

  async #publishUnconfirmed(job: Job): Promise<Error> {
    const error = new Error(UNCONFIRMED, { cause: job.stopReason });
    await this.#publishError(error, job);
    return error;
  }

  async #publishError(error: unknown, job: Job): Promise<void> {
    log(`job ${job.id} of \`${job.queue}\` has failed in attempt ${job.attempt} of ${job.maxAttempts}:`, error);
    try {
      await alive(() => this.#onError?.(error, job));
    } catch (failure) {
      log(`onError of the worker of \`${job.queue}\` has failed:`, failure);
    }
  }

  /** Ends handlers that take too long after the worker was stopped. */
  async #end(graceMs: number): Promise<void> {
    const graceOver = idle(graceMs);
    await idle(graceMs / 2);
    for (const job of this.#running) job.steps.isHandoverDue = true;

    await graceOver;
    this.#graceOver.abort();
    for (const job of this.#running) job.stop("its worker stops");

    await idle(STOP_MS);
    this.#leaving.abort();
  }

  #done(job: Job | undefined): void {
    if (job === undefined) return;
    job.settled();
    this.count.done += 1;
  }

  async #ack(job: Job): Promise<void> {
    try {
      await this.#report("/v1/queues:ack", job.ack);
      this.#done(job);
    } catch (error) {
      // The state "gone" means that an earlier try succeeded, and that the queue does not keep
      // finished jobs.
      const isGone = error instanceof FencedError && error.facts.state === "gone" && !this.#late.has(lateKey(job));
      if (isGone) return this.#done(job);
      job.settled();
      this.count.lost += 1;
    }
  }

  /** Returns a job to the queue. Its visibility is extended until a server responds. */
  async #settle(job: Job, verb: "release" | "nack", body: Body, signal = this.#graceOver.signal): Promise<void> {
    try {
      const [path, report] = [`/v1/queues:${verb}`, { ...job.receipt, ...body }];
      await this.#calls.repeat(path, report, { signal, retry: false }).catch(async (error: unknown) => {
        if (error instanceof RefusedError) throw error;
        void this.#checkConnection();
        await this.#report(path, report, signal);
      });
      this.count[verb === "nack" ? "failed" : "released"] += 1;
    } catch {
      this.count.lost += 1;
    } finally {
      job.settled();
    }
  }

  /** Sends a job's outcome until a server responds. Once `signal` is aborted, it tries briefly. */
  async #report(path: string, body: Body, signal = this.#graceOver.signal): Promise<void> {
    while (!signal.aborted) {
      try {
        return await this.#calls.repeat(path, body, { signal });
      } catch (error) {
        const mayRetry = isTemporary(error) || error === signal.reason;
        if (!mayRetry || this.#calls.closed.aborted) throw error;
      }
      await sleep(PAUSE_MAX_MS, signal).catch(() => {});
    }

    await this.#calls.repeat(path, body, { timeoutMs: this.#calls.lastReportMs });
  }
}

function stopsWorker(error: unknown, isFirstFailure: boolean): boolean {
  if (!(error instanceof RefusedError)) return false;

  // Enabling access control ends an open receive, even if it has a valid login.
  if (error.code === "UNAUTHENTICATED" && isFirstFailure) return false;
  return FINAL.includes(error.code);
}

function lateKey(job: Job): string {
  return `${job.id}/${job.effectKey}`;
}

/**
 * The release of a job whose handler cannot continue until a step has ended or can begin, or until
 * its unknown outcome is decided.
 */
function waitForStep(error: unknown): Body | undefined {
  const refusals = withCauses(error).filter((it) => isInstance(it, RefusedError) && it.facts.step);
  const isStep = (kind: typeof RefusedError) => refusals.some((it) => isInstance(it, kind));

  const mayEndByItself = refusals.some(isUndecided) || isStep(InFlightError) || isStep(LimitError);
  if (!mayEndByItself && !isStep(NeedsReconcileError)) return undefined;
  return { reason: reasonOf(error), awaits_decision: !mayEndByItself };
}

function timeoutMillis(jobTimeout: Duration | number): number {
  if (jobTimeout === Infinity) return Infinity;
  const ms = jobTimeout === 0 ? 0 : millis(jobTimeout as Duration, "jobTimeout");
  if (ms === 0) throw new InvalidError("jobTimeout: it must be at least 1ms. For no limit, use Infinity");
  return ms;
}

function unconfirmed(job: Job): Body {
  return { unconfirmed: true, reason: `${UNCONFIRMED}: ${job.stopReason?.message}` };
}

/**
 * The step's error that is reported instead of what the handler has thrown: the first that uses an
 * attempt, or else the first that makes the job wait, or else a handover. A step that the program
 * has aborted comes last, because the usual reason for that is the error of another step.
 */
function decisiveEnding(job: Job, thrown: unknown): Ending | undefined {
  const { earlyReturn, endings } = job.steps;
  if (earlyReturn) return earlyReturn;

  const original = endings.filter(({ error }) => !withCauses(error).some(isAbortError));
  if (original.length === 0) return uncaughtFailure(thrown) ? undefined : endings[0];

  const errors = original.filter(({ error }) => !findCause(error, Handover));
  return errors.find(({ error }) => !findCause(error, Snooze) && !waitForStep(error)) ?? errors[0] ?? original[0];
}

function isAbortError(error: Error): boolean {
  return /(Abort|^Canceled)Error$/.test(errorType(error) ?? "");
}

/** Whether an error says what must happen to the job, even after its time limit. */
function isDecision(job: Job, error: unknown): boolean {
  return isPermanent(job, error) || findCause(error, RetryableError)?.delayMs !== undefined;
}

function isPermanent(job: Job, error: unknown): boolean {
  const ending = decisiveEnding(job, error);
  if (ending) return ending.isPermanent && ending.error === error;
  return isInstance(error, Reject) || uncaughtFailure(error) !== undefined;
}

/** A failure that has escaped from other work does not count: that work's outcome is unknown. */
function uncaughtFailure(error: unknown): FailedError | undefined {
  const isNested = withCauses(error).some((it) => hasEscaped(it));
  return isNested ? undefined : findCause(error, FailedError);
}

function failure(job: Job, error: unknown): Body {
  const reason = job.isCancelRequested ? "cancelled" : reasonOf(error, rerunHint(job, error));
  if (isPermanent(job, error)) return { reason, dead: true };
  return { reason, delay_ms: findCause(error, RetryableError)?.delayMs };
}

/** A retry of the dead job alone would get the stored failure again. */
function rerunHint(job: Job, error: unknown): string | undefined {
  const failed = uncaughtFailure(error);
  if (!failed?.step) return undefined;
  if (job.steps.hasStepsAfterFailure(failed.step)) {
    return "; later steps have acted on this failure, so enqueue a new job instead of retrying this one";
  }

  const commands = `\`tenure once delete ${shellWord(failed.key)}\`, and then \`tenure job retry ${job.id}\``;
  return `; to run the step again under a new effect key, use ${commands}`;
}

/** The reason of a failure. Anything can be thrown, but servers accept only short, valid text. */
function reasonOf(error: unknown, hint?: string): string {
  const text = isInstance(error, FailedError) ? describeFailure(error) : messageOf(error);
  const isDeliberate = [Reject, RetryableError, RefusedError, FailedError].some((it) => isInstance<Error>(error, it));
  const suffix = truncate(hint ?? (isDeliberate ? "" : orElse("", () => originOf(error))), REASON_MAX);
  return truncate(text, REASON_MAX - Buffer.byteLength(suffix)) + suffix;
}

function describeFailure({ step, key, type, message }: FailedError): string {
  const subject = step ? `the step \`${step}\`` : `\`${key}\``;
  return [`${subject} has failed`, type, message].filter(Boolean).join(": ");
}

/** Names the file and the line where an error was created. */
function originOf(error: unknown): string {
  const stack = types.isNativeError(error) ? String(error.stack) : "";
  const location = /^ +at (?!.*node:).*[/\\]([^/\\]{1,200}:\d+):\d+\)?$/m.exec(stack)?.[1];
  return location === undefined ? "" : ` (at ${location})`;
}
