// The scope of a job's handler, which the calls that it makes find by their asynchronous context.
//
// Node.js cannot stop a handler. If its worker abandons it, its leases are no longer renewed, and
// it gets no new ones. They are not released, because the handler may still be using them.
//
// The scope also records what the handler knows about its cancellation. That decides whether a late
// return means "finished" or "gave up".

import { type HeldLock, type LeaseOwner, withContext } from "../transport/context.js";

export class HandlerScope implements LeaseOwner {
  isAbandoned = false;
  /** Whether the handler has certainly learned that it should stop. */
  hasSeenCancellation = false;
  /** Whether it has taken the signal of a lock, attempt or reservation. */
  hasLeaseSignal = false;
  /** One function for each lease that the handler holds. */
  readonly #leaseEnders = new Set<() => void>();
  /** Its reservations that are neither confirmed nor cancelled. */
  readonly openHolds = new Set<object>();
  /** The locks that it has acquired and not released, even if they are lost. */
  readonly locks = new Set<{ session: { wasEnded: boolean } }>();
  hasEnded = false;

  constructor(readonly label: string) {}

  get isClosed(): boolean {
    return this.hasEnded;
  }

  onAbandon(endLease: () => void): void {
    this.#leaseEnders.add(endLease);
  }

  offAbandon(endLease: () => void): void {
    this.#leaseEnders.delete(endLease);
  }

  noteLock(lock: HeldLock): void {
    this.locks.add(lock);
  }

  noteHold(hold: object): void {
    this.openHolds.add(hold);
  }

  noteRelease(lockOrHold: object): void {
    this.locks.delete(lockOrHold as HeldLock);
    this.openHolds.delete(lockOrHold);
  }

  async run(handler: () => unknown): Promise<unknown> {
    try {
      return await withContext({ owner: this }, handler);
    } finally {
      this.hasEnded = true;
    }
  }

  /** Ending a session releases its locks too. */
  get holdsLock(): boolean {
    return [...this.locks].some(({ session }) => !session.wasEnded);
  }

  abandon(): void {
    this.isAbandoned = true;
    for (const stop of this.#leaseEnders) stop();
  }

  /** Records that the handler has checked one of its leases. */
  noteCheck(): void {
    this.hasSeenCancellation ||= this.isAbandoned;
  }

  /** Records that the handler has taken the signal of one of its leases. */
  noteSignal(): void {
    this.hasLeaseSignal = true;
  }
}
