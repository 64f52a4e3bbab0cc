// A worker runs a handler for each job that `receive-loop.ts` gets, and reports the result.
//
// Results are sent until a server responds. A worker that stops takes no new jobs, returns jobs
// that arrive in the meantime, and waits for its handlers. Failed handlers and outages are logged
// to the console.
//
// A job can run more than once: it is delivered again if its worker was too slow or lost its
// connection. A handler cannot be stopped from outside, so it has to watch `job.signal`. If it
// ignores its time limit, the worker abandons it and takes the next job. The report for the job of
// a group waits for that handler: see `overtime.ts`.

import type { ResultFields } from "../leases/renewal-thread.js";
import type { KnownOptions } from "../transport/arguments.js";
import type { Body, Calls } from "../transport/calls.js";
import { awakeTime, bootTime } from "../transport/clock.js";
import { tenureCommand } from "../transport/commands.js";
import { outsideLocks, outsideScope, outsideWork, withContext } from "../transport/context.js";
import { type Duration, millis, millisOr } from "../transport/duration.js";
import {
  FencedError,
  InvalidError,
  mustResend,
  log,
  named,
  RefusedError,
  UnavailableError,
  warn,
} from "../transport/errors.js";
import { alive, idle, link, onAbort, sleep } from "../transport/signals.js";
import { describeError, withCauses } from "../transport/thrown.js";
import { clearTimeout, setTimeout, type Timer } from "../transport/timers.js";
import { messagingSpan } from "../transport/tracing.js";
import type { FailedAttempt, Outcome } from "./attempt.js";
import type { Job } from "./job.js";
import { failureNack } from "./job-failure.js";
import { encodeJobResult } from "./job-result.js";
import { Overtime } from "./overtime.js";
import { type JobRunner, ReceiveLoop, type SettledReceipt } from "./receive-loop.js";
import { stoppingAtSigterm } from "./sigterm.js";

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
   * returns without having used `job.signal` or seen its cancellation, the job is still done. A
   * handler that blocks the event loop cannot be interrupted, but its job is no longer renewed.
   *
   * If the job has a `group`, the worker keeps it while the abandoned handler runs, for up to one
   * more limit, or a minute if that is longer.
   *
   * A timeout does not prove that nothing was done. Use `job.effectKey` or `job.token`.
   */
  jobTimeout?: Duration | number | undefined;
  /**
   * How long handlers can continue after a stop, before `job.signal` is aborted. Default: 30 s.
   *
   * In its second half, a job is handed over to another worker between two steps, without using an
   * attempt. A handler that holds a lock continues while there is time for its longest step so far.
   * A job is not handed over before its first step is stored, while it has an unconfirmed
   * reservation, or with `maxAttempts: 1`. A handler that is interrupted at the end of the period
   * uses an attempt.
   */
  grace?: Duration | undefined;
  /**
   * Gets each error of the handler, for an error tracker. The error is logged in any case. It also
   * gets an `InvalidError` if a job dies because it has not read a value that it had waited for.
   */
  onError?: ((error: unknown, job: Job) => unknown) | undefined;
}

/** @internal */
export const WORKER_OPTIONS: KnownOptions<WorkerOptions> = {
  signal: "object",
  concurrency: "other",
  visibility: "other",
  jobTimeout: "other",
  grace: "other",
  onError: "function",
};

/** The number of jobs that a worker has handled. */
export interface WorkStats {
  /** Jobs that were completed. */
  done: number;
  /** Attempts that failed, timed out, or were interrupted at the end of the grace period. */
  failed: number;
  /** Jobs that another worker may have got before their handler had begun or ended. */
  lost: number;
  /** Jobs that returned to the queue without losing an attempt, as for a wait or a `Snooze`. */
  released: number;
}

/** The pause between two tries to report an outcome. */
const REPORT_PAUSE_MS = 1000;
const DEFAULT_GRACE_MS = 30_000;
/** The pause between two connection checks during an outage. */
const PROBE_EVERY_MS = 500;
/** How long a worker waits for a handler after its grace period or its time limit. */
const STOP_MS = 5000;
/** A timer with a longer delay fires at once. */
const TIMER_MAX_MS = 2 ** 31 - 1;
/** How many jobs a worker remembers that succeeded after their lease had ended. */
const LATE_MAX = 1000;
const UNCONFIRMED = "the handler returned after its signal was aborted, so it may not have finished";
const INTERRUPTED = "the worker stopped before the handler had finished";

/** Does a job, and returns its result. */
export type Handler = (job: Job) => unknown;

/** Works on jobs until `options.signal` is aborted and the handlers that run have ended. */
export async function work(calls: Calls, handlers: Map<string, Handler>, options: WorkerOptions): Promise<WorkStats> {
  const { concurrency = 1 } = options;
  if (!Number.isInteger(concurrency) || concurrency < 1 || concurrency > 1000) {
    throw new InvalidError("concurrency: give a whole number from 1 to 1000");
  }

  const visibilityMs = millisOr(options.visibility, "visibility");
  const worker = new Worker(calls, handlers, options);
  const loop = new ReceiveLoop(calls, worker, { queues: [...handlers.keys()], concurrency, visibilityMs });
  return stoppingAtSigterm(async (sigterm) => {
    const unlink = link(worker.stopping, options.signal, calls.closed, sigterm);
    try {
      // The loop must not inherit the context of any work that has started this worker.
      await outsideWork(() => outsideScope(() => outsideLocks(() => loop.run())));
      return worker.count;
    } finally {
      await worker.waitForKeptJobs();
      unlink();
    }
  });
}

class Worker implements JobRunner {
  readonly count: WorkStats = { done: 0, failed: 0, lost: 0, released: 0 };
  readonly stopping = new AbortController();
  readonly #graceOver = new AbortController();
  /** For each running handler, the function that abandons it after the grace period. */
  readonly #onLeave = new Map<Job, () => void>();
  readonly #running = new Set<Job>();
  /** The abandoned handlers whose jobs get overtime, until `process` takes them over. */
  readonly #overdue = new Map<Job, { overtime: Overtime; running: Promise<unknown> }>();
  /** The reports that wait for such a handler. They hold no slot. */
  readonly #keptReports = new Set<Promise<void>>();
  /**
   * Jobs that have succeeded here after their lease had ended. If the handler blocked the process,
   * this worker may have received the job again, and must not repeat it. The keys include the
   * effect key, because a restored cluster may use an id again. The values are the results.
   */
  readonly #late = new Map<string, ResultFields>();
  readonly #calls: Calls;
  readonly #queues: string[];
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
    onAbort(this.stopping.signal, () => void this.#enforceGrace(graceMs));
  }

  get abandonAfterMs(): number {
    return this.#timeoutMs + STOP_MS;
  }

  /**
   * Logs the beginning and the end of an outage, if there is one. No job waits for this.
   *
   * A receive call cannot detect an outage in time, because a healthy server is also silent while
   * it has no job. The call may also fail because of a single server, or a proxy that ends long
   * calls.
   */
  async checkConnection(): Promise<void> {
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

  /** Runs the handler. Returns whether the job is done and needs an ack. */
  async process(job: Job): Promise<boolean> {
    // This worker may already have done the job, after an earlier lease on it had ended.
    const lateResult = this.#late.get(lateKey(job));
    if (lateResult) {
      job.resultFields = lateResult;
      return true;
    }

    if (job.lease.hasEnded) {
      job.settled();
      this.count.lost += 1;
      return false;
    }

    // A heartbeat may have reported a cancellation while the job waited for other handlers.
    if (job.attemptState.stop.isRequested) {
      await this.#returnJob(job, "nack", failureNack(job, job.stopReason));
      return false;
    }

    if (this.stopping.signal.aborted) {
      await this.#returnJob(job, "release", { stopping: true }, this.stopping.signal);
      return false;
    }

    job.steps.onLateCall = (error) => {
      log(`${job.label} of \`${job.queue}\` has a mistake in its handler:`, error);
      void this.#callOnError(error, job);
    };

    this.#running.add(job);
    const outcome = await this.#runInSpan(job);
    this.#running.delete(job);
    if (outcome === "done") return true;

    // Read this first: the server must learn whether the handler itself was abandoned.
    const abandoned = job.attemptState.isAbandoned;
    if (job.stopReason && !abandoned) job.abandonLeftovers();

    const overdue = this.#overdue.get(job);
    if (!overdue) {
      await this.#reportOutcome(job, outcome, { abandoned });
      return false;
    }

    this.#overdue.delete(job);
    const report = this.#reportAfterOvertime(job, outcome, overdue.overtime, overdue.running)
      .catch((error: unknown) => {
        job.settled();
        log(`the outcome of ${job.label} of \`${job.queue}\` cannot be reported:`, error);
      })
      .finally(() => this.#keptReports.delete(report));
    this.#keptReports.add(report);
    return false;
  }

  /** For a worker that has stopped. This ends with its grace period at the latest. */
  async waitForKeptJobs(): Promise<void> {
    await Promise.all(this.#keptReports);
  }

  #reportOutcome(job: Job, outcome: Exclude<Outcome, "done">, state: { abandoned: boolean }): Promise<void> {
    if (outcome !== "interrupted" && "release" in outcome) return this.#returnJob(job, "release", outcome.release);
    return this.#returnJob(job, "nack", this.#nackFor(job, outcome, state));
  }

  /** `outcome` is that of the abandonment. It counts unless the handler returns in time. */
  async #reportAfterOvertime(
    job: Job,
    outcome: Exclude<Outcome, "done">,
    overtime: Overtime,
    running: Promise<unknown>,
  ): Promise<void> {
    const hasEnded = await overtime.waitFor(running, this.#graceOver.signal, this.#calls.closed);
    if (!hasEnded) {
      this.#reportWhenEnded(job, running);
      return this.#reportOutcome(job, outcome, { abandoned: true });
    }

    const completion = await running.then(
      () => job.attemptState.stop.completion,
      (error: unknown) => logLateError(job, error),
    );
    if (completion === "done") {
      if (job.wasLeaseLost) this.#rememberLate(job);
      return this.ack(job);
    }
    if (completion === "unconfirmed") {
      await this.#publishUnconfirmed(job);
      return this.#returnJob(job, "nack", unconfirmedNack(job));
    }
    return this.#reportOutcome(job, outcome, { abandoned: false });
  }

  /** The fields of the nack: why the attempt has failed, and when the job may run again. */
  #nackFor(job: Job, outcome: FailedAttempt | "interrupted", { abandoned }: { abandoned: boolean }): Body {
    const interruption = { delay_ms: 0, reason: INTERRUPTED, abandoned };
    if (outcome === "interrupted") return interruption;
    if (outcome.isUnconfirmed) return unconfirmedNack(job);

    // Report the handler's explicit decision even if the worker is stopping. The server checks the
    // token, and ignores the report if another worker has the job.
    if (job.attemptState.isDecision(outcome.error)) return failureNack(job, outcome.error);

    if (outcome.isTimeout) return { ...failureNack(job, this.#timeoutReason), abandoned };

    const wasStoppedByWorker = this.#graceOver.signal.aborted && !job.attemptState.stop.isRequested;
    return wasStoppedByWorker ? interruption : failureNack(job, outcome.error);
  }

  #runInSpan(job: Job): Promise<Outcome> {
    const attributes = { "messaging.message.id": job.id, "tenure.job.attempt": job.attempt };
    const span = messagingSpan("process", job.queue, attributes, job.trace);
    if (job.key) span.set("tenure.job.key", job.key);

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

  /** Runs the handler, asks the attempt for the outcome, and logs a failure. */
  async #handle(job: Job): Promise<Outcome> {
    // This is set only once the time limit has passed.
    let timeout: Error | undefined;
    const timedOut = () => (timeout ??= new DOMException(this.#timeoutReason, "TimeoutError"));

    try {
      await alive(() => this.#callWithinLimit(job, timedOut));

      // A return completes the job, unless the handler may have stopped early.
      const { completion } = job.attemptState.stop;
      if (completion === "gave-up") throw job.stopReason;
      if (completion === "unconfirmed") {
        const error = await this.#publishUnconfirmed(job);
        return { error, isUnconfirmed: true };
      }
      if (job.wasLeaseLost) this.#rememberLate(job);
      return "done";
    } catch (thrown) {
      const outcome = job.attemptState.outcomeOf(thrown, timeout);
      if (outcome === "interrupted") return outcome;

      if ("release" in outcome) {
        const { reason } = outcome.release;
        if (reason !== undefined) log(`${job.label} returns to \`${job.queue}\` without using an attempt: ${reason}`);
      } else if (outcome.isTimeout || !hasObeyedStop(job, outcome.error)) {
        await this.#publishError(outcome.error, job);
      }
      return outcome;
    }
  }

  /** Calls the handler. If it has to be abandoned, this throws, and reports its return later. */
  async #callWithinLimit(job: Job, timedOut: () => Error): Promise<unknown> {
    // `abandoned` rejects when the worker no longer waits for the handler.
    let timer: Timer | undefined;
    const abandoned = new Promise((_, reject) => {
      const abandon = (limit: string, error: unknown, overtime?: Overtime) => {
        if (overtime && !job.lease.hasEnded) {
          job.lease.outliveHandler();
          this.#overdue.set(job, { overtime, running });
        } else {
          this.#reportWhenEnded(job, running);
        }

        job.attemptState.abandon();
        log(`the handler of ${attemptLabel(job)} is still running after ${limit}, and is abandoned`);
        reject(error);
      };

      this.#onLeave.set(job, () => abandon("the grace period", job.stopReason));

      // At the time limit, ask the handler to stop, and abandon it a little later.
      if (this.#timeoutMs > TIMER_MAX_MS) return;
      timer = setTimeout(() => {
        timer = setTimeout(() => abandon("its time limit", timedOut(), job.overtime), STOP_MS);
        job.cancellation.stop(timedOut());
      }, this.#timeoutMs);
    });

    job.runningSince = awakeTime();
    if (job.group !== undefined && this.#timeoutMs <= TIMER_MAX_MS) {
      job.overtime = new Overtime(job, this.#timeoutMs);
      job.overtime.informRenewalThread();
    }
    const running = withContext({ owner: job.attemptState }, () => this.#callHandler(job));

    try {
      return await Promise.race([running, abandoned]);
    } finally {
      job.runningSince = undefined;
      if (!this.#overdue.has(job)) job.overtime = undefined;
      this.#onLeave.delete(job);
      clearTimeout(timer);
    }
  }

  /** Runs the handler and its steps to their end, even if the worker no longer waits for them. */
  async #callHandler(job: Job): Promise<unknown> {
    const handler = this.#handlers.get(job.queue) as Handler;
    try {
      const result = await job.work.runToEnd(() => job.steps.runHandler(() => handler(job)));
      job.resultFields = this.#encodeResult(job, result);
      return result;
    } finally {
      job.attemptState.close();
    }
  }

  /** The fields of the ack for a result. The job is done even if its result cannot be stored. */
  #encodeResult(job: Job, result: unknown): ResultFields {
    try {
      return { result: encodeJobResult(result) };
    } catch (error) {
      if (!this.#hasDroppedResult) warn(`the result of ${job.label} cannot be stored: ${describeError(error)}`);
      this.#hasDroppedResult = true;
      return { result_dropped: true };
    }
  }

  #reportWhenEnded(job: Job, running: Promise<unknown>): void {
    running.then(() => this.#reportLate(job)).catch((error: unknown) => logLateError(job, error));
  }

  /** Reports that an abandoned handler has returned. Its attempt has already been counted. */
  async #reportLate(job: Job): Promise<void> {
    const { completion } = job.attemptState.stop;
    if (completion === "done") {
      this.#rememberLate(job);
      const settled = await this.#sendAck(job);
      if (hasUnreadValue(job, settled)) this.#publishUnreadValue(job);
    } else if (completion === "unconfirmed") {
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
    log(`${job.label} of \`${job.queue}\` has failed in attempt ${job.attempt} of ${job.maxAttempts}:`, error);
    await this.#callOnError(error, job);
  }

  #publishUnreadValue(job: Job): void {
    const error = new InvalidError(
      `${job.label} is dead: its handler has returned without reading a value that it had waited for. ` +
        `Correct the handler and run \`${tenureCommand(this.#calls, "queue redrive", [job.queue])}\`, ` +
        `or see \`${tenureCommand(this.#calls, "job get", [job.id])}\``,
    );
    log(error.message);
    void this.#callOnError(error, job);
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
    for (const job of this.#running) job.attemptState.requestHandover(deadline);

    await graceOver;
    this.#graceOver.abort();
    for (const job of this.#running) {
      log(`${job.label} of \`${job.queue}\` is cut off, because the grace period of its worker is over`);
      job.stop("its worker stops");
    }

    await idle(STOP_MS);
    for (const abandon of this.#onLeave.values()) abandon();
  }

  /** This also covers an ack by the renewal thread, whose repetition gets the same response. */
  noteAcked(job: Job, settled: SettledReceipt[] = []): void {
    job.settled();

    if (hasUnreadValue(job, settled)) {
      this.count.failed += 1;
      this.#publishUnreadValue(job);
    } else {
      this.count.done += 1;
    }
  }

  async ack(job: Job): Promise<void> {
    try {
      this.noteAcked(job, await this.#sendAck(job));
    } catch (error) {
      // The state "gone" means that an earlier try succeeded, and that the queue does not keep
      // finished jobs.
      const isGone = error instanceof FencedError && error.facts.state === "gone" && !this.#late.has(lateKey(job));
      if (isGone) return this.noteAcked(job);

      job.settled();
      this.count.lost += 1;
    }
  }

  async #sendAck(job: Job): Promise<SettledReceipt[]> {
    const body = { receipts: [job.ackReceipt] };
    const { settled } = await this.#report<{ settled: SettledReceipt[] }>("/v1/queues:ack", body);
    return settled;
  }

  /** Returns a job to the queue. Its visibility is extended until a server responds. */
  async #returnJob(job: Job, verb: "release" | "nack", body: Body, signal = this.#graceOver.signal): Promise<void> {
    const path = `/v1/queues:${verb}`;
    const report = { ...job.receipt, ...body };

    try {
      // The first call does not retry, so that an outage is logged at once.
      await this.#calls.repeat(path, report, { signal, retry: false }).catch(async (error: unknown) => {
        if (error instanceof RefusedError) throw error;
        void this.checkConnection();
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
  async #report<T>(path: string, body: Body, signal = this.#graceOver.signal): Promise<T> {
    while (!signal.aborted) {
      try {
        return await this.#calls.repeat<T>(path, body, { signal });
      } catch (error) {
        const mayRetry = mustResend(error) || error === signal.reason;
        if (!mayRetry || this.#calls.closed.aborted) throw error;
      }
      await sleep(REPORT_PAUSE_MS, signal).catch(() => {});
    }

    return this.#calls.repeat<T>(path, body, { timeoutMs: this.#calls.lastReportMs });
  }
}

/** A handler that was asked to stop, and did, has not failed. */
function hasObeyedStop(job: Job, error: unknown): boolean {
  return job.stopReason !== undefined && !job.wasLeaseLost && withCauses(error).includes(job.stopReason);
}

function attemptLabel(job: Job): string {
  return `attempt ${job.attempt} of ${job.label} of \`${job.queue}\``;
}

function logLateError(job: Job, error: unknown): void {
  log(`${attemptLabel(job)} has ended with:`, error);
}

function hasUnreadValue(job: Job, settled: SettledReceipt[]): boolean {
  return settled.some(({ id, value_unread }) => value_unread && id === job.id);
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
