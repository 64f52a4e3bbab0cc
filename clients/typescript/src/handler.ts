// The scope of a job's handler, which the calls that it makes find by their asynchronous context.
//
// Node.js cannot stop a handler. If its worker abandons it, its leases are no longer renewed, and
// it gets no new ones. They are not released, because the handler may still be using them.
//
// The scope also records what the handler knows about its cancellation. That decides whether a late
// return means "finished" or "gave up".

import { AsyncLocalStorage } from "node:async_hooks";

import { shared } from "./copies.js";
import { LostError } from "./errors.js";
import { nextTurn } from "./timers.js";

export const ABANDONED = "its handler was abandoned";

const storage = shared("handlers", new AsyncLocalStorage<HandlerScope>());

/** The callback of a lock, with the release that follows it. */
interface LockBlock {
  scope: HandlerScope;
  ended: Promise<void>;
}

const lockBlocks = shared("lockBlocks", new AsyncLocalStorage<LockBlock[]>());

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
  /** The locks that it holds, and that no block will release. */
  readonly bareLocks = new Set<{ release(): Promise<void> }>();
  /** The releases of its locks that are in progress. */
  readonly lockReleases = new Set<Promise<unknown>>();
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

  /** Runs the block of a lock, so that a wait inside can find it. */
  runLockBlock<T>(block: () => Promise<T>): Promise<T> {
    let end = () => {};
    const ended = new Promise<void>((resolve) => {
      end = resolve;
    });
    const enclosing = lockBlocks.getStore() ?? [];
    return lockBlocks.run([...enclosing, { scope: this, ended }], block).finally(end);
  }

  /** The ends of this handler's lock blocks around the calling code. */
  enclosingLockBlocks(): Promise<void>[] {
    const blocks = lockBlocks.getStore() ?? [];
    return blocks.filter(({ scope }) => scope === this).map(({ ended }) => ended);
  }

  /**
   * Leaves a lock in a block alone, because a branch of `Promise.all` may still be using it.
   * Never throws: a lock that cannot be released is lost, or expires.
   */
  async releaseBareLocks(): Promise<void> {
    // The end of one `using` block may start the release of the next.
    await nextTurn();
    while (this.lockReleases.size > 0) {
      await Promise.allSettled(this.lockReleases);
      await nextTurn();
    }

    await Promise.allSettled([...this.bareLocks].map((lock) => lock.release()));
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
