// Work that has begun: a job's handler, the work of a step or of `once`, or a protected request.
//
// If a call fails in such work, the work is repeated or left to a person. So the call waits out an
// outage instead of ending at the client's timeout. It finds the work by its asynchronous context,
// and the outermost work decides how long it may wait.
//
// A context can outlive its work, as in a timer. It then belongs to the enclosing work, if any.

import { AsyncLocalStorage } from "node:async_hooks";

import type { Job } from "../jobs/job.js";
import type { Calls } from "./calls.js";
import { bootTime } from "./clock.js";
import { shared } from "./copies.js";

/** Clients and proxies of web services often give up after 30 s. */
const REQUEST_WAIT_MS = 20_000;

const storage = shared("begunWork", new AsyncLocalStorage<BegunWork | undefined>());

/** How long the calls of some work wait for an outage to end. */
export interface OutageLimit {
  /** How much longer a call that began at `start` may try, even past its timeout. */
  remainingMs(start: number): number;
  /** Whether calls must give up even before their timeout. */
  readonly isExhausted?: boolean;
  /** Records that a call has been failing since this time. */
  noteFailure?(since: number): void;
}

/** The limit of a web request, which all of its calls share. Concurrent waits count once. */
export class RequestLimit implements OutageLimit {
  #remainingMs = REQUEST_WAIT_MS;
  #countedUntil = 0;

  remainingMs(): number {
    return this.#remainingMs;
  }

  get isExhausted(): boolean {
    return this.#remainingMs <= 0;
  }

  noteFailure(since: number): void {
    const now = bootTime();
    this.#remainingMs -= now - Math.max(since, this.#countedUntil);
    this.#countedUntil = now;
  }
}

export interface HeldLock {
  /** Whether it is lost, or was before its release. Reads the clock. */
  readonly wasLost: boolean;
}

export class BegunWork {
  /** The locks that this work has taken, and not released. */
  readonly ownLocks = new Set<HeldLock>();
  readonly #calls: Calls;
  readonly #limit: OutageLimit;
  readonly #parent: BegunWork | undefined;
  readonly #job: Job | undefined;
  #hasEnded = false;

  constructor(calls: Calls, limit: OutageLimit, owner: { parent?: BegunWork; job?: Job } = {}) {
    this.#calls = calls;
    this.#limit = limit;
    this.#parent = owner.parent;
    this.#job = owner.job;
  }

  static current(): BegunWork | undefined {
    return storage.getStore()?.active;
  }

  /** Runs a part of the client whose calls end at their timeout. */
  static outside<T>(run: () => T): T {
    return storage.getStore() ? storage.run(undefined, run) : run();
  }

  /** This work, or else the nearest enclosing work that has not ended. */
  get active(): BegunWork | undefined {
    return this.#hasEnded ? this.#parent?.active : this;
  }

  get limit(): OutageLimit {
    return this.#parent?.active?.limit ?? this.#limit;
  }

  /** The job whose handler this work is a part of. */
  get job(): Job | undefined {
    return this.#job ?? this.#parent?.active?.job;
  }

  /** The locks of this work, and of all that encloses it. */
  get locks(): HeldLock[] {
    return [...this.ownLocks, ...(this.#parent?.locks ?? [])];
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
    return storage.run(this, work);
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
