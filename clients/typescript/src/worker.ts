// A worker receives jobs, runs a handler for each, and reports the result.
//
// Results are sent until a server responds. A worker that stops takes no new jobs, returns jobs
// that arrive in the meantime, and waits for its handlers. Failed handlers and outages are logged
// to the console.
//
// A job can run more than once: it is delivered again if its worker was too slow or lost its
// connection. A handler cannot be stopped from outside, so it has to watch `job.signal`. If it
// ignores its time limit, the worker abandons it and takes the next job.

import { randomUUID } from "node:crypto";
import { hostname } from "node:os";

import { BegunWork } from "./begun-work.js";
import type { Body, Calls } from "./calls.js";
import { bootTime, notAfterNow } from "./clock.js";
import { type Duration, millis, millisOr } from "./duration.js";
import { FencedError, InvalidError, isTemporary, log, named, RefusedError, UnavailableError, warn } from "./errors.js";
import { Job, Snooze, type WireJob } from "./job.js";
import { decisiveEnding, failureNack, isDecision, releaseForStep } from "./job-failure.js";
import { encodeJobResult } from "./job-result.js";
import { describeError, findCause, withCauses } from "./outcome.js";
import { alive, idle, link, onAbort, sleep } from "./signals.js";
import { Handover } from "./steps.js";
import { clearTimeout, setTimeout, type Timer } from "./timers.js";
import { messagingSpan } from "./tracing.js";
import { NoResponseError } from "./transport.js";
import { WorkScope } from "./work-scope.js";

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
   * attempt. A handler that holds a lock continues while there is time for its longest step so far.
   * A handler that is interrupted at the end of the period uses an attempt.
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
  /** Jobs that returned to the queue without losing an attempt, as for a wait or a `Snooze`. */
  released: number;
}

/** How long one receive call waits for a job. */
const RECEIVE_WAIT_MS = 5000;
/** When a receive is given up, and so the most that a frozen member can cost. */
const RECEIVE_TIMEOUT_MS = 8000;
/** After two timeouts in a row, a receive gets this time plus the client's timeout. */
const SLOW_RECEIVE_MS = 15_000;
/** The pause after a failed receive doubles from the minimum to the maximum. */
const PAUSE_MIN_MS = 100;
const PAUSE_MAX_MS = 1000;
const DEFAULT_GRACE_MS = 30_000;
/** The pause between two connection checks during an outage. */
const PROBE_EVERY_MS = 500;
/** The pause between the tries of a stopping worker to end its wait for jobs. */
const LEAVE_AGAIN_MS = 300;
/** How long a worker waits for a handler after its grace period or its time limit. */
const STOP_MS = 5000;
/** A timer with a longer delay fires at once. */
const TIMER_MAX_MS = 2 ** 31 - 1;
/** How many jobs a worker remembers that succeeded after their lease had ended. */
const LATE_MAX = 1000;
const UNCONFIRMED = "the handler returned after its signal was aborted, so it may not have finished";
const INTERRUPTED = "the worker stopped before the handler had finished";
/** The codes of permanent refusals, which a retry would get again. */
const FINAL = ["INVALID", "DENIED", "UNAUTHENTICATED", "NOT_FOUND", "TOO_LARGE"];

/** Does a job, and returns its result. */
export type Handler = (job: Job) => unknown;

/** The result of an attempt. `interrupted` means that the worker stopped without its handler. */
type Outcome = "done" | "interrupted" | { release: Body } | FailedAttempt;

interface FailedAttempt {
  error: unknown;
  isTimeout?: boolean;
  /** The handler returned, but may have stopped early. */
  isUnconfirmed?: boolean;
}

/** Works on jobs until `options.signal` is aborted and the handlers that run have ended. */
export async function work(calls: Calls, handlers: Map<string, Handler>, options: WorkerOptions): Promise<WorkStats> {
  const { concurrency = 1 } = options;
  if (!Number.isInteger(concurrency) || concurrency < 1 || concurrency > 1000) {
    throw new InvalidError("concurrency: give a whole number from 1 to 1000");
  }

  const worker = new Worker(calls, handlers, options);
  const unlink = link(worker.stopping, options.signal, calls.closed);
  try {
    // The loops must not inherit the context of any work that has started this worker.
    const startLoop = () => WorkScope.outside(() => worker.loop());
    const loops = BegunWork.outside(() => Array.from({ length: concurrency }, startLoop));

    // Let all loops finish their jobs before rethrowing the error of one of them.
    const results = await Promise.allSettled(loops);
    for (const result of results) {
      if (result.status === "rejected") throw result.reason;
    }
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

    const graceMs = millisOr(options.grace, "grace", DEFAULT_GRACE_MS);
    const visibility_ms = millisOr(options.visibility, "visibility");
    const worker = `${hostname()}/${process.pid}`;
    this.#receive = { wait_ms: RECEIVE_WAIT_MS, visibility_ms, worker };

    onAbort(this.stopping.signal, () => void this.#enforceGrace(graceMs));
  }

  /** Receives and processes one job at a time, until the worker stops. */
  async loop(): Promise<void> {
    // From the numbers of the tries, the server learns which responses were lost, and returns their
    // jobs to the queue without counting an attempt.
    const tries = { receiver: randomUUID(), sequence: 0, last_received: 0 };
    let pauseMs = PAUSE_MIN_MS;
    let timeoutsInARow = 0;
    // The last successful job. Its ack is sent together with the next receive call. Its heartbeats
    // continue, because that call is equally silent whether or not the ack has arrived.
    let finished: Job | undefined;

    void this.#checkConnection();
    while (!this.stopping.signal.aborted) {
      try {
        tries.sequence += 1;
        const timeoutMs = timeoutsInARow < 2 ? RECEIVE_TIMEOUT_MS : SLOW_RECEIVE_MS + this.#calls.timeoutMs;
        const request = { queues: this.#rotatedQueues(tries.sequence), ...this.#receive, ...tries };
        const [job] = await this.#ackAndReceive(request, finished, timeoutMs);
        tries.last_received = tries.sequence;
        this.#noteAcked(finished);

        const needsAck = job !== undefined && (await this.#process(job));
        finished = needsAck ? job : undefined;

        pauseMs = PAUSE_MIN_MS;
        timeoutsInARow = 0;
      } catch (error) {
        if (!(error instanceof RefusedError)) void this.#checkConnection();

        // The job is done even if the next receive failed, so its ack is sent alone.
        if (finished) await this.#ack(finished);
        finished = undefined;

        if (stopsWorker(error, { isFirstFailure: pauseMs === PAUSE_MIN_MS })) {
          // Stop the whole worker: its other receive loops would get the same permanent refusal.
          this.stopping.abort();
          throw error;
        }

        // Back off, unless the call has already waited until its timeout.
        if (error instanceof NoResponseError && error.isTimeout) {
          timeoutsInARow += 1;
        } else {
          timeoutsInARow = 0;
          // Unlike `idle`, `sleep` keeps the process alive while no server can be reached.
          await sleep(pauseMs, this.stopping.signal).catch(() => {});
          pauseMs = Math.min(pauseMs * 2, PAUSE_MAX_MS);
        }
      }
    }

    if (finished) await this.#ack(finished);

    const hasLostResponse = tries.last_received < tries.sequence;
    if (hasLostResponse) {
      // No further receive will return the job of a lost response. The worker may already have
      // waited for its stop limit once, and must still stop within a second.
      tries.sequence += 1;
      const limit = { timeoutMs: 0.75 * this.#calls.workerStopMs, retry: false };
      await this.#calls.change("/v1/queues:cancel-wait", tries, limit).catch(() => {});
    }
  }

  /** The server searches the queues in order, so a busy one must not always be first. */
  #rotatedQueues(sequence: number): string[] {
    const first = (sequence - 1) % this.#queues.length;
    return [...this.#queues.slice(first), ...this.#queues.slice(0, first)];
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

    let outage = await this.#probe();
    if (outage !== undefined) {
      log(`the worker of \`${this.#queues}\` cannot reach a server, and keeps trying: ${outage}`);
      while (outage !== undefined) {
        await idle(PROBE_EVERY_MS);
        outage = await this.#probe();
      }
      if (!this.stopping.signal.aborted) log(`the worker of \`${this.#queues}\` is connected again`);
    }

    this.#isCheckingConnection = false;
  }

  /** Returns why no server can be reached, or `undefined` if one responds or the worker stops. */
  async #probe(): Promise<string | undefined> {
    const { signal } = this.stopping;
    const reading = this.#calls.read("/v1/queues:get", { name: this.#queues[0] }, { signal, retry: false });
    const outcome = await named("receive", reading).catch((error: unknown) => error);
    return outcome instanceof UnavailableError && !signal.aborted ? outcome.message : undefined;
  }

  /**
   * Receives jobs, and acks `finished` in the same call. When the worker stops, the wait ends, but
   * a job that was delivered still arrives.
   */
  async #ackAndReceive(receive: Body, finished: Job | undefined, timeoutMs: number): Promise<Job[]> {
    const path = finished ? "/v1/queues:ack" : "/v1/queues:receive";
    const body = finished ? { receive, ...finished.ack } : receive;

    // To stop, ask the server to end the wait. Closing the connection could lose a delivery.
    const connection = new AbortController();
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
    const stop = () => void cancelWait().catch((error: unknown) => connection.abort(error));
    const forget = onAbort(this.stopping.signal, stop);

    const sent = notAfterNow();
    try {
      type Received = { jobs: WireJob[]; waited_ms: string };
      const reply = await this.#calls.once<Received>("waits", path, body, timeoutMs, connection.signal);
      return reply.jobs.map((job) => new Job(this.#calls, job, sent + Number(reply.waited_ms)));
    } finally {
      isOpen = false;
      forget();
    }
  }

  /** Runs the handler. Returns whether the job is done and needs an ack. */
  async #process(job: Job): Promise<boolean> {
    // This worker may already have done the job, after an earlier lease on it had ended.
    const lateResult = this.#late.get(lateKey(job));
    if (lateResult) {
      job.resultFields = lateResult;
      return true;
    }

    // The lease counts from the start of the receive, which may have waited for DNS.
    await job.confirmLease(this.stopping.signal);
    if (this.stopping.signal.aborted) {
      await this.#returnJob(job, "release", { stopping: true }, this.stopping.signal);
      return false;
    }

    job.steps.onLateCall = (error) => {
      log(`job ${job.id} of \`${job.queue}\` has a mistake in its handler:`, error);
      void this.#callOnError(error, job);
    };

    this.#running.add(job);
    const outcome = await this.#runInSpan(job);
    this.#running.delete(job);
    if (outcome === "done") return true;

    // Read this first: the server must learn whether the handler itself was abandoned.
    const abandoned = job.scope.isAbandoned;
    if (job.stopReason && !abandoned) job.abandonLeftovers();

    if (outcome !== "interrupted" && "release" in outcome) {
      await this.#returnJob(job, "release", outcome.release);
    } else {
      await this.#returnJob(job, "nack", this.#nackFor(job, outcome, { abandoned }));
    }
    return false;
  }

  /** The fields of the nack: why the attempt has failed, and when the job may run again. */
  #nackFor(job: Job, outcome: FailedAttempt | "interrupted", { abandoned }: { abandoned: boolean }): Body {
    const interruption = { delay_ms: 0, reason: INTERRUPTED, abandoned };
    if (outcome === "interrupted") return interruption;
    if (outcome.isUnconfirmed) return unconfirmedNack(job);

    // Report the handler's explicit decision even if the worker is stopping. The server checks the
    // token, and ignores the report if another worker has the job.
    if (isDecision(job, outcome.error)) return failureNack(job, outcome.error);

    if (outcome.isTimeout) return { ...failureNack(job, this.#timeoutReason), abandoned };

    const wasStoppedByWorker = this.#graceOver.signal.aborted && !job.cancellation.isRequested;
    return wasStoppedByWorker ? interruption : failureNack(job, outcome.error);
  }

  #runInSpan(job: Job): Promise<Outcome> {
    const attributes = { "messaging.message.id": job.id, "tenure.job.attempt": job.attempt };
    const span = messagingSpan("process", job.queue, attributes, job.trace);

    return span.endAfter(async () => {
      const outcome = await span.run(() => this.#handle(job));
      if (outcome === "interrupted") {
        span.fail(job.stopReason);
      } else if (outcome !== "done" && "error" in outcome) {
        span.fail(outcome.error, outcome.isTimeout ? "timeout" : undefined);
      }
      return outcome;
    });
  }

  /** Runs the handler, and decides what its return or its error means for the job. */
  async #handle(job: Job): Promise<Outcome> {
    // This is set only once the time limit has passed.
    let timeout: Error | undefined;
    const timedOut = () => (timeout ??= new DOMException(this.#timeoutReason, "TimeoutError"));

    try {
      await alive(() => this.#callWithinLimit(job, timedOut));

      // A return completes the job, unless the handler may have stopped early.
      const { completion } = job;
      if (completion === "gave-up") throw job.stopReason;
      if (completion === "unconfirmed") {
        const error = await this.#publishUnconfirmed(job);
        return { error, isUnconfirmed: true };
      }
      if (job.wasLeaseLost) this.#rememberLate(job);
      return "done";
    } catch (thrown) {
      // A handler is abandoned either after its time limit, or after the grace period.
      const isHandlerRunning = job.scope.isAbandoned && !job.steps.mistake;
      if (isHandlerRunning && thrown !== timeout) return "interrupted";

      // A step's error overrides what the handler has thrown. But the report of an abandoned
      // handler must say that it is still running.
      const ending = isHandlerRunning ? undefined : decisiveEnding(job, thrown);
      const error = ending ? ending.error : thrown;

      // A suspension, a handover or a snooze does not use an attempt.
      const isSuspended = job.steps.suspendedFor !== undefined;
      if (isSuspended && !ending && !isHandlerRunning) return { release: { suspend: true } };
      if (ending && findCause(error, Handover)) return { release: { stopping: true } };
      const snooze = findCause(error, Snooze);
      if (snooze) return { release: { delay_ms: snooze.delayMs } };

      // After the time limit, an error counts as a timeout, unless the job was cancelled or lost
      // before that.
      const causes = withCauses(error);
      const isDueToTimeout = error === timeout || job.stopReason === timeout;
      if (timeout && isDueToTimeout && !isDecision(job, error)) {
        // Keep an unrelated error of the handler, which may explain the delay.
        const reported = causes.includes(timeout)
          ? timeout
          : Object.assign(new DOMException(timeout.message, timeout.name), { cause: error });
        await this.#publishError(reported, job);
        return { error: reported, isTimeout: true };
      }

      // If a step cannot begin yet, the job waits for it in the queue.
      const release = releaseForStep(error);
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
    // `abandoned` rejects when the worker no longer waits for the handler.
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

      // At the time limit, ask the handler to stop, and abandon it a little later.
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

  /** The fields of the ack for a result. The job is done even if its result cannot be stored. */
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
      await this.#report("/v1/queues:nack", { ...job.receipt, ...unconfirmedNack(job) });
    }
  }

  #rememberLate(job: Job): void {
    this.#late.set(lateKey(job), job.resultFields);
    if (this.#late.size > LATE_MAX) {
      const [oldest = ""] = this.#late.keys();
      this.#late.delete(oldest);
    }
  }

  async #publishUnconfirmed(job: Job): Promise<Error> {
    const error = new Error(UNCONFIRMED, { cause: job.stopReason });
    await this.#publishError(error, job);
    return error;
  }

  /** Logs a handler's error, and passes it to `onError`. */
  async #publishError(error: unknown, job: Job): Promise<void> {
    log(`job ${job.id} of \`${job.queue}\` has failed in attempt ${job.attempt} of ${job.maxAttempts}:`, error);
    await this.#callOnError(error, job);
  }

  async #callOnError(error: unknown, job: Job): Promise<void> {
    try {
      await alive(() => this.#onError?.(error, job));
    } catch (failure) {
      log(`onError of the worker of \`${job.queue}\` has failed:`, failure);
    }
  }

  /** Ends handlers that take too long after the worker was stopped. */
  async #enforceGrace(graceMs: number): Promise<void> {
    const deadline = bootTime() + graceMs;
    const graceOver = idle(graceMs);
    await idle(graceMs / 2);
    for (const job of this.#running) job.steps.handoverDeadline = deadline;

    await graceOver;
    this.#graceOver.abort();
    for (const job of this.#running) job.stop("its worker stops");

    await idle(STOP_MS);
    this.#leaving.abort();
  }

  #noteAcked(job: Job | undefined): void {
    if (job === undefined) return;
    job.settled();
    this.count.done += 1;
  }

  async #ack(job: Job): Promise<void> {
    try {
      await this.#report("/v1/queues:ack", job.ack);
      this.#noteAcked(job);
    } catch (error) {
      // The state "gone" means that an earlier try succeeded, and that the queue does not keep
      // finished jobs.
      const isGone = error instanceof FencedError && error.facts.state === "gone" && !this.#late.has(lateKey(job));
      if (isGone) return this.#noteAcked(job);

      job.settled();
      this.count.lost += 1;
    }
  }

  /** Returns a job to the queue. Its visibility is extended until a server responds. */
  async #returnJob(job: Job, verb: "release" | "nack", body: Body, signal = this.#graceOver.signal): Promise<void> {
    const path = `/v1/queues:${verb}`;
    const report = { ...job.receipt, ...body };

    try {
      // The first call does not retry, so that an outage is logged at once.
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

/** Whether a failed receive is a permanent refusal. */
function stopsWorker(error: unknown, { isFirstFailure }: { isFirstFailure: boolean }): boolean {
  if (!(error instanceof RefusedError)) return false;

  // Enabling access control ends an open receive, even if it has a valid login.
  if (error.code === "UNAUTHENTICATED" && isFirstFailure) return false;
  return FINAL.includes(error.code);
}

function lateKey(job: Job): string {
  return `${job.id}/${job.effectKey}`;
}

function timeoutMillis(jobTimeout: Duration | number): number {
  if (jobTimeout === Infinity) return Infinity;
  const ms = jobTimeout === 0 ? 0 : millis(jobTimeout as Duration, "jobTimeout");
  if (ms === 0) throw new InvalidError("jobTimeout: it must be at least 1ms. For no limit, use Infinity");
  return ms;
}

function unconfirmedNack(job: Job): Body {
  return { unconfirmed: true, reason: `${UNCONFIRMED}: ${job.stopReason?.message}` };
}
