// A worker's open receive, in memory that it shares with the renewal thread.
//
// While the event loop is blocked, nothing reads the jobs that the server delivers to this receive,
// and their leases would expire. So the thread gives the try up, which ends its wait and returns
// its jobs without counting an attempt. One compare-and-exchange decides which side owns a try, so
// a wrong guess of the thread only costs a call.

import type { Calls, Route } from "./calls.js";
import { renewalThread } from "./renewal-thread.js";
import { idle } from "./signals.js";

// The cells, as in the program of the thread.
/** The sequence number of the open try, or 0. The thread negates it to give the try up. */
const TRY = 0;
const LAST_RECEIVED = 1;
/** A counter that stands still while the event loop is blocked. */
const TURNS = 2;
const PATIENCE_MS = 3;

const TURN_EVERY_MS = 200;
/** How long the event loop may be blocked before a try is given up. */
const PATIENCE_MIN_MS = 500;
const DEFAULT_VISIBILITY_MS = 30_000;

/** What the thread needs to give up the tries of one worker. */
export interface ReceiveOrder {
  route: Route;
  receiver: string;
  cells: BigInt64Array;
}

export class OpenReceive {
  readonly #id = renewalThread.nextId();
  readonly #cells = new BigInt64Array(new SharedArrayBuffer(4 * BigInt64Array.BYTES_PER_ELEMENT));
  readonly #patienceMaxMs: number;
  #patienceMs = PATIENCE_MIN_MS;
  #isWatched = true;

  constructor(visibilityMs = DEFAULT_VISIBILITY_MS) {
    this.#patienceMaxMs = Math.max(Math.floor(visibilityMs / 3), PATIENCE_MIN_MS);
  }

  /** Until `end`, shows the thread that the event loop runs, and keeps its route up to date. */
  async watch(calls: Calls, receiver: string): Promise<void> {
    let knownRoute = "";
    while (this.#isWatched && !calls.closed.aborted) {
      Atomics.add(this.#cells, TURNS, 1n);

      const { route } = calls;
      const text = JSON.stringify(route);
      if (text !== knownRoute) renewalThread.updateReceive(this.#id, { route, receiver, cells: this.#cells });
      knownRoute = text;

      await idle(TURN_EVERY_MS);
    }
    renewalThread.updateReceive(this.#id, undefined);
  }

  end(): void {
    this.#isWatched = false;
  }

  open(sequence: number, lastReceived: number): void {
    // A block that has just ended must not count against this try.
    Atomics.add(this.#cells, TURNS, 1n);
    Atomics.store(this.#cells, PATIENCE_MS, BigInt(this.#patienceMs));
    Atomics.store(this.#cells, LAST_RECEIVED, BigInt(lastReceived));
    Atomics.store(this.#cells, TRY, BigInt(sequence));
  }

  /** Returns false if the thread has given the try up, with the next sequence number. */
  claim(sequence: number): boolean {
    const open = BigInt(sequence);
    return Atomics.compareExchange(this.#cells, TRY, open, 0n) === open;
  }

  /** A worker that is blocked again and again would never get a job, so it waits longer each time. */
  noteDelivery({ isUsed }: { isUsed: boolean }): void {
    this.#patienceMs = isUsed ? PATIENCE_MIN_MS : Math.min(2 * this.#patienceMs, this.#patienceMaxMs);
  }
}
