// The scope of a job's handler, which the calls that it makes find by their asynchronous context.
//
// Node.js cannot stop a handler. If its worker abandons it, its leases are no longer renewed, and
// it gets no new ones. They are not released, because the handler may still be using them.
//
// The scope also records what the handler knows about its cancellation. That decides whether a late
// return means "finished" or "gave up".

import { AsyncLocalStorage } from "node:async_hooks";

import { shared } from "../transport/copies.js";
import { LostError } from "../transport/errors.js";

export const ABANDONED = "its handler was abandoned";

const storage = shared("handlers", new AsyncLocalStorage<HandlerScope>());

export class HandlerScope {
  isAbandoned = false;
  /** Whether the handler has certainly learned that it should stop. */
  hasSeenCancellation = false;
  /** Whether it has taken the signal of a lock, attempt or reservation. */
  hasLeaseSignal = false;
  /** One function for each lease that the handler holds. */
  readonly onAbandon = new Set<() => void>();
  /** Its reservations that are neither confirmed nor cancelled. */
  readonly openHolds = new Set<object>();
  /** The locks that it has acquired and not released, even if they are lost. */
  readonly locks = new Set<{ session: { wasEnded: boolean } }>();
  hasEnded = false;

  constructor(readonly label: string) {}

  /** The scope of the running handler that has made this call, if any. */
  static current(): HandlerScope | undefined {
    const scope = storage.getStore();
    // A timer or a pooled connection keeps the context of its creator, but may serve other work.
    return scope?.hasEnded ? undefined : scope;
  }

  async run(handler: () => unknown): Promise<unknown> {
    try {
      return await storage.run(this, handler);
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
    for (const stop of this.onAbandon) stop();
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

/**
 * Throws a `LostError` in an abandoned handler. `undo` returns what was granted while it waited,
 * which it has never used.
 */
export function refuseIfAbandoned(undo?: () => Promise<unknown>): void {
  const scope = HandlerScope.current();
  if (!scope?.isAbandoned) return;
  scope.noteCheck();
  undo?.().catch(() => {});
  throw new LostError(scope.label, ABANDONED);
}
