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

import { randomUUID } from "node:crypto";
import { hostname } from "node:os";
import { inspect, types } from "node:util";

import type { Body, CallOptions, Calls } from "./calls.js";
import { notAfterNow } from "./clock.js";
import { brand } from "./copies.js";
import { type Duration, millis, millisOr } from "./duration.js";
import { FencedError, InvalidError, LostError, named, RefusedError, UnavailableError } from "./errors.js";
import { content } from "./keys.js";
import { Lease } from "./lease.js";
import { type Id, idText } from "./once-keys.js";
import { isError } from "./outcome.js";
import { alive, idle, link, onAbort, sleep } from "./signals.js";
import { clearTimeout, setTimeout, type Timer } from "./timers.js";
import { messagingSpan, type TraceFields, traceFields } from "./tracing.js";

export interface EnqueueOptions extends CallOptions {
  /** Delivers the job after this delay. */
  delay?: Duration | undefined;
  /** Delivers the job at this time or later. */
  at?: Date | undefined;
  /**
   * While a job with this key is not done, no other one with the same key is added. As in `once`, a
   * key that looks like a mistake is refused.
   */
  key?: Id | undefined;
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
  headers?: Record<string, string> | undefined;
}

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
   * The attempt fails even if the handler returns; only a `JobError` still applies. A handler that
   * is still running then is abandoned, and may overlap the next attempt.
   *
   * A timeout does not prove that nothing was done. Use `job.effectKey` or `job.token`.
   */
  jobTimeout?: Duration | number | undefined;
  /**
   * How long handlers can continue after `signal`, before `job.signal` is aborted. Default: 30 s.
   */
  grace?: Duration | undefined;
  /** Gets each error of the handler, for an error tracker. The error is logged in any case. */
  onError?: ((error: unknown, job: Job) => unknown) | undefined;
}

/** The number of jobs that a worker has handled. */
export interface WorkStats {
  done: number;
  failed: number;
  /** Jobs that another worker got before their handler had ended. */
  lost: number;
  /** Jobs that the worker returned to the queue when it stopped. */
  released: number;
}

/** Thrown by a handler to set when the job is retried, or `never` if no attempt can succeed. */
export class JobError extends Error {
  readonly retry: Duration | "never";

  constructor(reason: string, retry: Duration | "never") {
    super(reason);
    this.retry = retry;
    if (retry !== "never") millis(retry, "retry");
  }
}

/** How long one receive call waits for a job. Proxies allow calls of this length. */
const RECEIVE_MS = 15_000;
const [PAUSE_MIN_MS, PAUSE_MAX_MS] = [100, 5000];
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
  effect_key: string;
  traceparent: string;
  tracestate: string;
}

/** A job that this process has received. */
export class Job {
  readonly id: string;
  /** The fencing token of this delivery, larger than that of every earlier one. */
  readonly token: number;
  /**
   * Send this key to other systems, so that they can detect a second attempt. It is the same for
   * every attempt at this job, even after a redrive or a restore, and no other job has it.
   */
  readonly effectKey: string;
  readonly queue: string;
  /** 1 for the first delivery. */
  readonly attempt: number;
  readonly maxAttempts: number;
  readonly headers: Readonly<Record<string, string>>;
  /** Why the last attempt failed. */
  readonly lastError: string | undefined;
  /** The payload. */
  readonly bytes: Uint8Array;
  /** @internal The trace context of the job's producer. */
  readonly trace: TraceFields;
  readonly #calls: Calls;
  readonly #visibilityMs: number;
  readonly #lease: Lease;
  readonly #stop = new AbortController();
  #isCancelled = false;
  #isHandled = false;

  /** @internal `sent` is the earliest time at which the job can have been delivered. */
  constructor(calls: Calls, job: WireJob, sent: number) {
    this.id = job.id;
    this.token = Number(job.token);
    this.effectKey = job.effect_key;
    this.queue = job.queue;
    this.attempt = job.attempt;
    this.maxAttempts = job.max_attempts;
    this.headers = job.headers;
    this.lastError = job.last_error || undefined;
    this.bytes = Buffer.from(job.payload ?? job.payload_bytes ?? "", job.payload === undefined ? "base64" : "utf8");
    this.trace = { traceparent: job.traceparent, tracestate: job.tracestate };
    this.#calls = calls;
    this.#visibilityMs = Number(job.visibility_ms);
    this.#lease = new Lease(`job ${job.id}`, this.#visibilityMs, sent);
    link(this.#stop, this.#lease.signal);
    void this.#lease.keep((tryMs) => this.#beat(tryMs));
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
   * the worker stops. To end early, throw: returning completes the job, unless it has timed out.
   */
  get signal(): AbortSignal {
    return this.#stop.signal;
  }

  /** Whether another worker may have received the job. Reads the clock. */
  get isLost(): boolean {
    return this.#lease.lostReason() !== undefined;
  }

  /** Throws a `LostError` if another worker may have received the job. Reads the clock. */
  check(): void {
    this.#lease.check();
  }

  /** Reports a human-readable progress message, and extends the job's visibility. */
  async progress(text: string): Promise<void> {
    this.check();
    const sent = notAfterNow();
    await this.#calls.repeat("/v1/queues:heartbeat", { ...this.receipt, progress: text });
    this.#lease.renewed(this.#visibilityMs, sent);
  }

  /** @internal */
  get receipt(): Body {
    return { id: this.id, token: this.token };
  }

  /** @internal Whether an operator has cancelled the job. */
  get isCancelled(): boolean {
    return this.#isCancelled;
  }

  /** @internal */
  stop(reason: string): void {
    this.#stop.abort(new LostError(`job ${this.id}`, reason));
  }

  /** @internal */
  timeOut(error: Error): void {
    this.#stop.abort(error);
  }

  /** @internal Stops the job's heartbeats and makes `check` throw, while its handler still runs. */
  abandon(): void {
    this.#lease.end("its handler was abandoned after the time limit");
  }

  /**
   * @internal Stops the job's heartbeats, because its handler has succeeded and the ack follows.
   */
  handled(): void {
    this.#isHandled = true;
  }

  /**
   * @internal Ends the job's lease in this process. If no server has its result, the job is
   * delivered again.
   */
  settled(): void {
    this.#lease.end("it was settled");
  }

  async #beat(tryMs: number): Promise<boolean> {
    if (this.#isHandled) return false;
    type Beat = { remaining_ms: string; cancel_requested: boolean };
    const { signal } = this.#lease;
    return this.#calls.renew<Beat>("/v1/queues:heartbeat", this.receipt, tryMs, signal, (beat, error, sent) => {
      if (error instanceof FencedError) this.#lease.end(error.message);
      if (beat === undefined) return false;
      this.#lease.renewed(Number(beat.remaining_ms), sent);
      if (beat.cancel_requested && !this.#isCancelled) {
        this.#isCancelled = true;
        this.stop("it was cancelled");
      }
      return true;
    });
  }
}

brand({ JobError, Job });

/** Adds a job and returns its id. */
export async function enqueue(calls: Calls, queue: string, payload: unknown, options: EnqueueOptions): Promise<string> {
  const { delay, at, key, priority, group, tenant, maxAttempts, headers, signal } = options;
  const isRaw = typeof payload === "string" || types.isUint8Array(payload);
  const text = isRaw ? payload : JSON.stringify(payload);
  if (text === undefined) throw new InvalidError("payload: give text, bytes, or a value for JSON");
  if (Number.isNaN(at?.getTime())) throw new InvalidError("at: this is not a valid date");
  const job = {
    ...content("payload", text),
    delay_ms: delay === undefined ? undefined : millis(delay, "delay"),
    run_at_unix_ms: at?.getTime(),
    dedup_key: key === undefined ? undefined : idText(key),
    priority,
    group,
    tenant,
    max_attempts: maxAttempts,
    headers,
  };
  type EnqueueResponse = { jobs: { id: string }[] };
  const span = messagingSpan("send", queue);
  return span.endAfter(async () => {
    const jobs = [
      Object.assign(
        job,
        span.run(() => traceFields(headers)),
      ),
    ];
    const added = await calls.change<EnqueueResponse>("/v1/queues:enqueue", { queue, jobs }, { signal });
    const id = added.jobs[0]?.id ?? "";
    span.set("messaging.message.id", id);
    return id;
  });
}

type Handler = (job: Job) => unknown;

/** The result of an attempt. */
type Outcome = "done" | { error: unknown; isTimeout?: boolean };

/** Works on jobs until `options.signal` is aborted and the handlers that run have ended. */
export async function work(calls: Calls, queue: string, options: WorkerOptions, handler: Handler): Promise<WorkStats> {
  const { concurrency = 1 } = options;
  if (!Number.isInteger(concurrency) || concurrency < 1 || concurrency > 1000) {
    throw new InvalidError("concurrency: give a whole number from 1 to 1000");
  }
  const worker = new Worker(calls, queue, options, handler);
  const unlink = link(worker.stopping, options.signal, calls.closed);
  try {
    const loops = Array.from({ length: concurrency }, () => worker.loop());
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
  /** Aborted when the worker no longer waits for its handlers. */
  readonly #leaving = new AbortController();
  readonly #running = new Set<Job>();
  /**
   * Jobs that have succeeded here after their lease had ended. If the handler blocked the process,
   * another loop of this worker may have received the job again, and must not repeat it.
   */
  readonly #late = new Set<string>();
  readonly #calls: Calls;
  readonly #queue: string;
  readonly #receive: Body;
  readonly #handler: Handler;
  readonly #onError: WorkerOptions["onError"];
  readonly #timeoutMs: number;
  readonly #timeoutReason: string;
  #isCheckingConnection = false;

  constructor(calls: Calls, queue: string, options: WorkerOptions, handler: Handler) {
    this.#calls = calls;
    this.#queue = queue;
    this.#handler = handler;
    this.#onError = options.onError;
    const { jobTimeout = "30m" } = options;
    this.#timeoutMs = timeoutMillis(jobTimeout);
    const limit = typeof jobTimeout === "string" ? jobTimeout : `${this.#timeoutMs}ms`;
    this.#timeoutReason = `the attempt timed out after ${limit}`;
    const graceMs = millisOr(options.grace, "grace", 30_000);
    const visibility_ms = millisOr(options.visibility, "visibility");
    const worker = `${hostname()}/${process.pid}`;
    this.#receive = { queues: [queue], wait_ms: RECEIVE_MS, visibility_ms, worker };
    onAbort(this.stopping.signal, () => void this.#end(graceMs));
  }

  async loop(): Promise<void> {
    const receive = { ...this.#receive, receiver: randomUUID() };
    let pause = PAUSE_MIN_MS;
    // The last successful job. Its ack is sent together with the next receive call.
    let finished: Job | undefined;
    void this.#checkConnection();
    while (!this.stopping.signal.aborted) {
      try {
        const [job] = await this.#next(receive, finished);
        this.#done(finished);
        finished = job && (await this.#process(job)) ? job : undefined;
        pause = PAUSE_MIN_MS;
      } catch (error) {
        if (!(error instanceof RefusedError)) void this.#checkConnection();
        // The job is done even if the next receive failed, so its ack is sent alone.
        if (finished) await this.#ack(finished);
        finished = undefined;
        if (error instanceof RefusedError && FINAL.includes(error.code)) {
          // Stop the whole worker: its other receive loops would get the same permanent refusal.
          this.stopping.abort();
          throw error;
        }
        // Unlike `idle`, `sleep` keeps the process alive while no server can be reached.
        await sleep(pause, this.stopping.signal).catch(() => {});
        pause = Math.min(pause * 2, PAUSE_MAX_MS);
      }
    }
    if (finished) await this.#ack(finished);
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
      const reading = this.#calls.read("/v1/queues:get", { name: this.#queue }, { signal, retry: false });
      const outcome = await named("receive", reading).catch((error: unknown) => error);
      return outcome instanceof UnavailableError && !signal.aborted ? outcome.message : undefined;
    };
    const reason = await probe();
    if (reason !== undefined) {
      log(`the worker of \`${this.#queue}\` cannot reach a server, and keeps trying: ${reason}`);
      do await idle(PROBE_EVERY_MS);
      while ((await probe()) !== undefined);
      if (!signal.aborted) log(`the worker of \`${this.#queue}\` is connected again`);
    }
    this.#isCheckingConnection = false;
  }

  /**
   * Receives jobs. When the worker stops, the wait ends, but a job that was delivered still
   * arrives.
   */
  async #next(receive: Body, finished: Job | undefined): Promise<Job[]> {
    const [path, body] = finished
      ? ["/v1/queues:ack", { receipts: [finished.receipt], receive }]
      : ["/v1/queues:receive", receive];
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
      const timeoutMs = RECEIVE_MS + this.#calls.timeoutMs;
      const reply = await this.#calls.once<Received>("waits", path, body, timeoutMs, broken.signal);
      return reply.jobs.map((job) => new Job(this.#calls, job, sent + Number(reply.waited_ms)));
    } finally {
      isOpen = false;
      forget();
    }
  }

  /** Runs the handler. Returns whether the job is done and needs an ack. */
  async #process(job: Job): Promise<boolean> {
    if (this.#late.has(job.id)) {
      job.handled();
      return true;
    }
    if (this.stopping.signal.aborted) {
      await this.#settle(job, "release", { stopping: true });
      return false;
    }
    this.#running.add(job);
    const outcome = await this.#runInSpan(job);
    this.#running.delete(job);
    if (outcome === "done") {
      job.handled();
      return true;
    }
    const isStopped = this.stopping.signal.aborted && job.signal.aborted && !job.isCancelled;
    if (outcome !== "left" && outcome.error instanceof JobError) {
      // Report the handler's explicit decision even if the worker is stopping. The server checks
      // the token, and ignores the report if another worker has the job.
      await this.#settle(job, "nack", failure(job, outcome.error));
    } else if (outcome !== "left" && outcome.isTimeout) {
      // A timeout uses up an attempt, even if the worker is stopping.
      await this.#settle(job, "nack", failure(job, this.#timeoutReason));
    } else if (outcome === "left" || job.isLost) {
      // The handler may still be running, so another worker must not get the job at once.
      job.settled();
      this.count.lost += 1;
    } else if (isStopped) {
      await this.#settle(job, "release", { stopping: true });
    } else {
      await this.#settle(job, "nack", failure(job, outcome.error));
    }
    return false;
  }

  #runInSpan(job: Job): Promise<Outcome | "left"> {
    const attributes = { "messaging.message.id": job.id, "tenure.job.attempt": job.attempt };
    const span = messagingSpan("process", job.queue, attributes, job.trace);
    return span.endAfter(async () => {
      const outcome = await span.run(() => this.#run(job));
      if (outcome === "left") span.fail(job.signal.reason);
      else if (outcome !== "done") span.fail(outcome.error, outcome.isTimeout ? "timeout" : undefined);
      return outcome;
    });
  }

  #run(job: Job): Promise<Outcome | "left"> {
    return new Promise((resolve) => {
      const forget = onAbort(this.#leaving.signal, () => resolve("left"));
      void this.#handle(job).then((outcome) => {
        forget();
        // The stopping worker no longer waits for this handler, so ack the job here, or it would
        // run again.
        if (outcome === "done" && this.#leaving.signal.aborted) {
          this.#calls.repeat("/v1/queues:ack", { receipts: [job.receipt] }).catch(() => {});
        }
        resolve(outcome);
      });
    });
  }

  async #handle(job: Job): Promise<Outcome> {
    let timeout: Error | undefined;
    const timedOut = () => (timeout ??= new DOMException(this.#timeoutReason, "TimeoutError"));
    try {
      await alive(() => this.#callWithinLimit(job, timedOut));
      // A handler that noticed its timeout may have returned without doing its work.
      if (timeout && job.signal.reason === timeout) throw timeout;
      if (job.isLost && this.#late.size < LATE_MAX) this.#late.add(job.id);
      return "done";
    } catch (error) {
      const causes = [error, types.isNativeError(error) ? error.cause : undefined];
      // The signal has another reason if the job was cancelled or lost before its time limit.
      if (timeout && (error === timeout || job.signal.reason === timeout) && !(error instanceof JobError)) {
        // Keep an unrelated error of the handler, which may explain the delay.
        const reported = causes.includes(timeout)
          ? timeout
          : Object.assign(new DOMException(timeout.message, timeout.name), { cause: error });
        await this.#publishError(reported, job);
        return { error: reported, isTimeout: true };
      }
      // A handler that was asked to stop, and did, has not failed.
      const hasObeyed = job.signal.aborted && !job.isLost && causes.includes(job.signal.reason);
      if (!hasObeyed) await this.#publishError(error, job);
      return { error };
    }
  }

  /** Calls the handler. If it has to be abandoned, this throws, and discards its later result. */
  async #callWithinLimit(job: Job, timedOut: () => Error): Promise<unknown> {
    if (this.#timeoutMs > TIMER_MAX_MS) return this.#handler(job);
    let timer: Timer | undefined;
    const abandoned = new Promise((_, reject) => {
      const abandon = () => {
        job.abandon();
        const attempt = `attempt ${job.attempt} of job ${job.id} of \`${job.queue}\``;
        log(`the handler of ${attempt} is still running after its time limit, and is abandoned`);
        reject(timedOut());
      };
      timer = setTimeout(() => {
        timer = setTimeout(abandon, STOP_MS);
        job.timeOut(timedOut());
      }, this.#timeoutMs);
    });
    try {
      return await Promise.race([this.#handler(job), abandoned]);
    } finally {
      clearTimeout(timer);
    }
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
    await idle(graceMs);
    for (const job of this.#running) job.stop("its worker stops");
    await idle(STOP_MS);
    this.#leaving.abort();
  }

  #done(job: Job | undefined): void {
    if (job === undefined) return;
    job.settled();
    this.#late.delete(job.id);
    this.count.done += 1;
  }

  async #ack(job: Job): Promise<void> {
    try {
      const ack = { receipts: [job.receipt] };
      // An ack is still accepted after the lease has ended, unless the job was delivered again.
      await this.#calls.deliver("/v1/queues:ack", ack, () => true, this.stopping.signal);
      this.#done(job);
    } catch (error) {
      // The state "gone" means that an earlier try succeeded, and that the queue does not keep
      // finished jobs.
      const isGone = error instanceof FencedError && error.facts.state === "gone" && !job.isLost;
      if (isGone) return this.#done(job);
      job.settled();
      this.count.lost += 1;
    }
  }

  /** Returns a job to the queue. Its visibility is extended until a server responds. */
  async #settle(job: Job, verb: "release" | "nack", body: Body): Promise<void> {
    try {
      const [path, report] = [`/v1/queues:${verb}`, { ...job.receipt, ...body }];
      const { signal } = this.stopping;
      await this.#calls.repeat(path, report, { signal, retry: false }).catch(async (error: unknown) => {
        if (error instanceof RefusedError) throw error;
        void this.#checkConnection();
        await this.#calls.deliver(path, report, () => !job.isLost, signal);
      });
      this.count[verb === "nack" ? "failed" : "released"] += 1;
    } catch {
      this.count.lost += 1;
    } finally {
      job.settled();
    }
  }
}

function timeoutMillis(jobTimeout: Duration | number): number {
  if (jobTimeout === Infinity) return Infinity;
  const ms = jobTimeout === 0 ? 0 : millis(jobTimeout as Duration, "jobTimeout");
  if (ms === 0) throw new InvalidError("jobTimeout: it must be at least 1ms. For no limit, use Infinity");
  return ms;
}

function failure(job: Job, error: unknown): Body {
  const reason = job.isCancelled ? "cancelled" : reasonOf(error);
  const retry = error instanceof JobError ? error.retry : undefined;
  if (retry === "never") return { reason, dead: true };
  return { reason, delay_ms: retry === undefined ? undefined : millis(retry, "retry") };
}

/** The reason of a failure. Anything can be thrown, but servers accept only valid text. */
function reasonOf(error: unknown): string {
  const words: unknown = isError(error) ? error.message : error;
  const text = typeof words === "string" ? words : inspect(words);
  const origin = error instanceof JobError ? "" : originOf(error);
  // The conversion to bytes replaces lone surrogates.
  return Buffer.from(text.slice(0, REASON_MAX - origin.length) + origin).toString();
}

/** Names the file and the line where an error was created. */
function originOf(error: unknown): string {
  const stack = types.isNativeError(error) ? String(error.stack) : "";
  const location = /^ +at (?!.*node:).*[/\\]([^/\\]{1,200}:\d+):\d+\)?$/m.exec(stack)?.[1];
  return location === undefined ? "" : ` (at ${location})`;
}

function log(message: string, ...error: unknown[]): void {
  try {
    console.error("tenure: %s", message, ...error);
  } catch {
    // Anything can be thrown, even a value that cannot be printed.
    console.error("tenure: %s", message);
  }
}
