// Work that has begun: a job's handler, the work of a step or of `once`, or a protected request.
//
// If a call fails in such work, the work is repeated or left to a person. So the call waits out an
// outage instead of ending at the client's timeout. It finds the work by its asynchronous context,
// and the outermost work decides how long it may wait.
//
// A context can outlive its work, as in a timer. It then belongs to the enclosing work, if any.

import { refuseIfAbandoned } from "../leases/lease.js";
import type { Calls } from "../transport/calls.js";
import { notAfterNow } from "../transport/clock.js";
import {
  currentWork,
  type HeldLock,
  type OutageLimit,
  type ParentJob,
  type RunningWork,
  withContext,
} from "../transport/context.js";
import type { WorkOptions } from "./once.js";
import type { Attempt } from "./record.js";

/** How long a call waits out an outage in a `once` outside of jobs and requests. */
const OUTAGE_MAX_MS = 30 * 60_000;

/** What a `once` needs from the job whose handler has called it. */
export interface EnclosingJob extends ParentJob {
  /** Names the job in messages. */
  readonly label: string;
  /** When the renewal thread must stop renewing, if the event loop is blocked from now on. */
  readonly keepUntil: () => number;
  /** Runs a `once` under the rules of the handler's attempt. */
  trackOnce<T>(key: string, run: () => Promise<T>): Promise<T>;
  /** Whether an error only returns the job to its queue, and is not a failure. */
  isPostponedBy(error: unknown): boolean;
  /** Creates an execution that takes part in the handler's cancellation. */
  newExecution(calls: Calls, options: WorkOptions): Execution;
}

export class BegunWork implements RunningWork {
  /** The locks that this work has taken, and not released. */
  readonly #ownLocks = new Set<HeldLock>();
  readonly #calls: Calls;
  readonly #limit: OutageLimit;
  readonly #parent: BegunWork | undefined;
  readonly #job: EnclosingJob | undefined;
  #hasEnded = false;

  constructor(calls: Calls, limit: OutageLimit, owner: { parent?: BegunWork; job?: EnclosingJob } = {}) {
    this.#calls = calls;
    this.#limit = limit;
    this.#parent = owner.parent;
    this.#job = owner.job;
  }

  static current(): BegunWork | undefined {
    return currentWork() as BegunWork | undefined;
  }

  /** This work, or else the nearest enclosing work that has not ended. */
  get active(): BegunWork | undefined {
    return this.#hasEnded ? this.#parent?.active : this;
  }

  get limit(): OutageLimit {
    return this.#parent?.active?.limit ?? this.#limit;
  }

  /** The job whose handler this work is a part of. */
  get job(): EnclosingJob | undefined {
    return this.#job ?? this.#parent?.active?.job;
  }

  /** The locks of this work, and of all that encloses it. */
  get locks(): HeldLock[] {
    return [...this.#ownLocks, ...(this.#parent?.locks ?? [])];
  }

  noteLock(lock: HeldLock): void {
    this.#ownLocks.add(lock);
  }

  noteRelease(lock: HeldLock): void {
    this.#ownLocks.delete(lock);
  }

  /** Whether this client has begun this work, or any work that encloses it. */
  wasBegunBy(calls: Calls): boolean {
    return this.#calls === calls || this.#parent?.wasBegunBy(calls) === true;
  }

  /** Whether this is `other`, or is nested in it. */
  isWithin(other: BegunWork): boolean {
    return this === other || this.#parent?.isWithin(other) === true;
  }

  run<T>(work: () => T): T {
    return withContext({ work: this }, work);
  }

  /** Runs the whole work, or its last part. */
  async runToEnd<T>(work: () => T | Promise<T>): Promise<T> {
    try {
      return await this.run(work);
    } finally {
      this.end();
    }
  }

  end(): void {
    this.#hasEnded = true;
  }
}

/** One call of `once` as begun work. A job extends it with the checks of its own lease. */
export class Execution {
  readonly work: BegunWork;
  protected readonly signal: AbortSignal | undefined;
  #attempt: Attempt | undefined;

  constructor(calls: Calls, options: WorkOptions) {
    const remainingMs = (start: number) => (this.#attempt?.lease.hasEnded ? 0 : start + OUTAGE_MAX_MS - notAfterNow());
    this.work = new BegunWork(calls, { remainingMs }, { parent: BegunWork.current() });
    this.signal = options.signal;
  }

  /** Runs the whole call, from its begin to its report. */
  async run<T>(call: () => Promise<T>): Promise<T> {
    refuseIfAbandoned();
    try {
      return await call();
    } finally {
      this.work.end();
    }
  }

  /** Renews the leases that the work needs. Outside of a job, `begin` has already done that. */
  async confirmLeases(_attempt: Attempt): Promise<void> {}

  /** Throws if the work would start with an aborted signal. */
  checkBeforeWork(_attempt: Attempt): void {
    this.signal?.throwIfAborted();
  }

  runWork<T>(attempt: Attempt, work: () => Promise<T>): Promise<T> {
    this.#attempt = attempt;
    return this.work.runToEnd(work);
  }
}
