// The one loop with which a worker acknowledges its finished jobs, and receives new ones.
//
// A job holds a slot from its delivery until its outcome is stored, or until its ack is in the call
// that asks for its successor. Each call carries all finished jobs, and asks for all free slots. So
// nothing is prefetched, and a backlog needs few calls.
//
// An ack joins the next call only if that is about to be sent. While the loop waits for anything
// that may take long, such as new jobs, each ack is sent alone.
//
// Handlers start one after the other, because any of them may block the event loop. Each lease is
// checked right before its handler, and the acks and heartbeats get a turn after a slow one.

import { randomUUID } from "node:crypto";
import { hostname } from "node:os";

import { renewalThread } from "../leases/renewal-thread.js";
import type { Body, Calls } from "../transport/calls.js";
import { notAfterNow } from "../transport/clock.js";
import { NoResponseError } from "../transport/connections.js";
import { log, RefusedError } from "../transport/errors.js";
import { idle, onAbort, sleep } from "../transport/signals.js";
import { nextTick, nextTurn } from "../transport/timers.js";
import { Job, type WireJob } from "./job.js";
import { OpenReceive } from "./open-receive.js";

/** The server's limit for the receipts of one call, and for its deliveries. */
const JOBS_PER_CALL = 100;
/** The limit for all results in one call. */
const RESULT_BYTES_PER_CALL = 256 << 10;
/** How long one receive call waits for a job. */
const RECEIVE_WAIT_MS = 5000;
/** When a receive is given up, and so the most that a frozen member can cost. */
const RECEIVE_TIMEOUT_MS = 8000;
/** After two timeouts in a row, a receive gets this time plus the client's timeout. */
const SLOW_RECEIVE_MS = 15_000;
/** The pause after a failed receive doubles from the minimum to the maximum. */
const PAUSE_MIN_MS = 100;
const PAUSE_MAX_MS = 1000;
/** The pause between the tries of a stopping worker to end its wait for jobs. */
const LEAVE_AGAIN_MS = 300;
/** How long handlers may start in a row before the event loop gets a turn. */
const TURN_MS = 25;
/** The codes of permanent refusals, which a retry would get again. */
const FINAL = ["INVALID", "DENIED", "UNAUTHENTICATED", "NOT_FOUND", "TOO_LARGE"];

/** The server's response to the ack of one job. */
export interface SettledReceipt {
  id: string;
  /** The job is dead instead of done. */
  value_unread: boolean;
}

interface Received {
  jobs: Job[];
  settled: SettledReceipt[] | undefined;
}

/** What the loop needs from its worker. */
export interface JobRunner {
  /** Aborted when no new jobs must be taken. */
  readonly stopping: AbortController;
  /** How long a handler can run before it is abandoned. */
  readonly abandonAfterMs: number;
  /** Starts the handler before it returns. Resolves to whether the job is done and needs an ack. */
  process(job: Job): Promise<boolean>;
  /** Sends an ack alone, until a server responds. Never rejects. */
  ack(job: Job): Promise<void>;
  noteAcked(job: Job, settled?: SettledReceipt[]): void;
  checkConnection(): Promise<void>;
}

export interface ReceiveSettings {
  queues: string[];
  concurrency: number;
  visibilityMs: number | undefined;
}

export class ReceiveLoop {
  readonly #calls: Calls;
  readonly #runner: JobRunner;
  readonly #settings: ReceiveSettings;
  readonly #stopping: AbortSignal;
  readonly #workerName = `${hostname()}/${process.pid}`;
  /**
   * From the numbers of the tries, the server learns which responses were lost, and returns their
   * jobs to the queue without counting an attempt.
   */
  readonly #tries = { receiver: randomUUID(), sequence: 0, last_received: 0 };
  readonly #openReceive = new OpenReceive();
  /**
   * Successful jobs whose acks join the next call. Their heartbeats continue until its response,
   * because that call is equally silent whether or not the acks have arrived.
   */
  readonly #finished: Job[] = [];
  /** Breaks the open call of a stopping worker. */
  readonly #connection = new AbortController();
  /** The slots that are held by a handler, or by a report that is sent alone. */
  #busySlots = 0;
  #sendsAcksAlone = false;
  #isCallOpen = false;
  /** Whether the last call got all the jobs that it asked for, without waiting. */
  #hasBacklog = false;
  #pauseMs = PAUSE_MIN_MS;
  #timeoutsInARow = 0;
  #wake = () => {};

  constructor(calls: Calls, runner: JobRunner, settings: ReceiveSettings) {
    this.#calls = calls;
    this.#runner = runner;
    this.#settings = settings;
    this.#stopping = runner.stopping.signal;

    onAbort(this.#stopping, () => {
      void this.#cancelWait();
      this.#wake();
    });
  }

  /** Works until the worker stops, and all of its jobs have ended. */
  async run(): Promise<void> {
    void this.#runner.checkConnection();
    void this.#openReceive.watch(this.#calls, this.#tries.receiver);
    try {
      while (!this.#stopping.aborted) {
        if (this.#busySlots < this.#settings.concurrency) await this.#fillSlots();
        else await this.#slotFreedOrStopped();

        // Jobs that end in the same turn of the event loop share a call.
        const mayShareCall = this.#busySlots > 0 && this.#busySlots < this.#settings.concurrency;
        if (mayShareCall) await nextTurn();
      }

      this.#sendAcksAlone();
      await this.#giveUpLostResponse();
    } finally {
      while (this.#busySlots > 0) await this.#slotFreedOrStopped();
      this.#openReceive.end();
    }
  }

  /** Makes one call, and starts the handlers of the jobs that it delivers. */
  async #fillSlots(): Promise<void> {
    const finished = this.#takeFinished();
    const freeSlots = this.#settings.concurrency - this.#busySlots - this.#finished.length;
    const max = Math.min(freeSlots, JOBS_PER_CALL);

    // A call that does not wait lets other acks join the next one.
    const expectsAcks = this.#finished.length > 0 || (this.#hasBacklog && this.#busySlots > 0);
    this.#sendsAcksAlone = !expectsAcks;

    let received: Received | undefined;
    try {
      received = await this.#ackAndReceive(finished, max, expectsAcks ? 0 : RECEIVE_WAIT_MS);
    } catch (error) {
      return this.#recover(error, finished);
    }
    if (received === undefined) return this.#repeatAcks(finished);

    this.#tries.last_received = this.#tries.sequence;
    this.#pauseMs = PAUSE_MIN_MS;
    this.#timeoutsInARow = 0;
    for (const job of finished) this.#runner.noteAcked(job, received.settled);

    await this.#startHandlers(received.jobs);
  }

  /** Removes as many finished jobs as fit into one call. */
  #takeFinished(): Job[] {
    let count = 0;
    let bytes = 0;
    for (const job of this.#finished) {
      bytes += Buffer.byteLength(job.resultFields.result ?? "");
      if (count === JOBS_PER_CALL || bytes > RESULT_BYTES_PER_CALL) break;
      count += 1;
    }
    return this.#finished.splice(0, count);
  }

  /**
   * Receives jobs, and acks `finished` in the same call. When the worker stops, the wait ends, but
   * jobs that were delivered still arrive. Returns nothing if the try was given up.
   */
  async #ackAndReceive(finished: Job[], max: number, waitMs: number): Promise<Received | undefined> {
    const receive = this.#nextRequest(max, waitMs);
    const receipts = finished.map((job) => job.ackReceipt);
    const path = receipts.length > 0 ? "/v1/queues:ack" : "/v1/queues:receive";
    const body = receipts.length > 0 ? { receive, receipts } : receive;
    const timeoutMs = this.#timeoutsInARow < 2 ? RECEIVE_TIMEOUT_MS : SLOW_RECEIVE_MS + this.#calls.timeoutMs;

    const sent = notAfterNow();
    let reply: { jobs: WireJob[]; waited_ms: string; settled?: SettledReceipt[] };
    let isUsed: boolean;
    this.#isCallOpen = true;
    this.#openReceive.open(this.#tries.sequence, this.#tries.last_received);
    try {
      reply = await this.#calls.once<typeof reply>("waits", path, body, timeoutMs, this.#connection.signal);
    } finally {
      this.#isCallOpen = false;
      isUsed = this.#openReceive.claim(this.#tries.sequence);
      if (!isUsed) this.#tries.sequence += 1;
    }

    if (!isUsed) {
      this.#openReceive.noteDiscardedReply(reply.jobs);
      return undefined;
    }
    this.#openReceive.noteUsedReply();

    const waitedMs = Number(reply.waited_ms);
    this.#hasBacklog = reply.jobs.length === max && waitedMs === 0;
    const jobs = reply.jobs.map((job) => new Job(this.#calls, job, sent + waitedMs, this.#runner.abandonAfterMs));
    return { jobs, settled: reply.settled };
  }

  /** Asks the server to end the open call. Closing the connection could lose a delivery. */
  async #cancelWait(): Promise<void> {
    const { receiver } = this.#tries;
    const limit = { timeoutMs: this.#calls.workerStopMs };

    try {
      // Repeat the cancellation: it uses another connection, so it can arrive before the wait has
      // started.
      while (this.#isCallOpen) {
        await this.#calls.change("/v1/queues:cancel-wait", { receiver }, limit);
        await idle(LEAVE_AGAIN_MS);
      }
    } catch (error) {
      // If no server can be reached, the wait ends with its connection.
      this.#connection.abort(error);
    }
  }

  #nextRequest(max: number, waitMs: number): Body {
    const { queues, visibilityMs } = this.#settings;

    // The server begins with the first queue, so a busy one must not always be first.
    const first = this.#tries.sequence % queues.length;
    this.#tries.sequence += 1;

    return {
      queues: [...queues.slice(first), ...queues.slice(0, first)],
      round_robin: queues.length > 1 ? true : undefined,
      max,
      wait_ms: waitMs,
      visibility_ms: visibilityMs,
      worker: this.#workerName,
      ...this.#tries,
    };
  }

  /** Handles a failed call. Throws if the worker can never receive a job. */
  async #recover(error: unknown, finished: Job[]): Promise<void> {
    const isRefused = error instanceof RefusedError;
    if (!isRefused) void this.#runner.checkConnection();

    this.#repeatAcks(finished);

    // One receipt may have caused the refusal. If the receive has, the next call shows that.
    if (isRefused && finished.length > 0) return;

    if (stopsWorker(error, { isFirstFailure: this.#pauseMs === PAUSE_MIN_MS })) {
      this.#runner.stopping.abort();
      throw error;
    }

    // Back off, unless the call has already waited until its timeout.
    if (error instanceof NoResponseError && error.isTimeout) {
      this.#timeoutsInARow += 1;
    } else {
      this.#timeoutsInARow = 0;
      // Unlike `idle`, `sleep` keeps the process alive while no server can be reached.
      await sleep(this.#pauseMs, this.#stopping).catch(() => {});
      this.#pauseMs = Math.min(this.#pauseMs * 2, PAUSE_MAX_MS);
    }
  }

  /** The jobs are done even if the call with their acks has failed, or was given up. */
  #repeatAcks(finished: Job[]): void {
    this.#finished.unshift(...finished);
    this.#sendAcksAlone();
  }

  async #startHandlers(jobs: Job[]): Promise<void> {
    renewalThread.flush();

    let turnBegan = notAfterNow();
    for (const job of jobs) {
      // An earlier handler, or the receive's wait for DNS, may have used up the lease.
      if (job.lease.isStale) {
        this.#sendAcksAlone();
        await job.lease.refresh(this.#stopping);
      }

      this.#sendsAcksAlone = false;
      void this.#run(job);
      if (job === jobs.at(-1)) return;

      // Let the handler run until it needs I/O or a timer.
      await new Promise<void>(nextTick);
      if (notAfterNow() - turnBegan < TURN_MS) continue;

      // The first turn may begin after the timers, so only the second one is certain to run them.
      this.#sendAcksAlone();
      await nextTurn();
      await nextTurn();
      turnBegan = notAfterNow();
    }
  }

  async #run(job: Job): Promise<void> {
    this.#busySlots += 1;
    try {
      const needsAck = await this.#runner.process(job);
      if (needsAck) {
        job.lease.backup?.ackIfBlocked(job.resultFields);
        this.#finished.push(job);
      }
    } catch (error) {
      // Nothing awaits this function, so an error would end the process during other jobs.
      job.settled();
      log(`the outcome of ${job.label} of \`${job.queue}\` cannot be reported:`, error);
    }

    if (this.#sendsAcksAlone) this.#sendAcksAlone();
    this.#freeSlot();
  }

  /** Sends the acks of the finished jobs now, and those of later ones as soon as they finish. */
  #sendAcksAlone(): void {
    this.#sendsAcksAlone = true;
    for (const job of this.#finished.splice(0)) {
      this.#busySlots += 1;
      void this.#runner.ack(job).then(() => this.#freeSlot());
    }
  }

  #freeSlot(): void {
    this.#busySlots -= 1;
    this.#wake();
  }

  #slotFreedOrStopped(): Promise<void> {
    return new Promise((resolve) => {
      this.#wake = resolve;
    });
  }

  /** Returns the jobs of a lost response to their queues, as a further receive would have done. */
  async #giveUpLostResponse(): Promise<void> {
    const tries = this.#tries;
    if (tries.last_received === tries.sequence) return;

    // The worker may already have waited for its stop limit once, and must still stop within a
    // second.
    tries.sequence += 1;
    const limit = { timeoutMs: 0.75 * this.#calls.workerStopMs, retry: false };
    await this.#calls.change("/v1/queues:cancel-wait", tries, limit).catch(() => {});
  }
}

/** Whether a failed receive is a permanent refusal. */
function stopsWorker(error: unknown, { isFirstFailure }: { isFirstFailure: boolean }): boolean {
  if (!(error instanceof RefusedError)) return false;

  // Enabling access control ends an open receive, even if it has a valid login.
  if (error.code === "UNAUTHENTICATED" && isFirstFailure) return false;
  return FINAL.includes(error.code);
}
