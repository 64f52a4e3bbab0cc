// A worker's open receive, in memory that it shares with the renewal thread.
//
// While the event loop is blocked, nothing reads the jobs that the server delivers to this receive,
// and their leases would expire. So the thread gives the try up, which ends its wait and returns
// its jobs without counting an attempt. One compare-and-exchange decides which side owns a try, so
// a wrong guess of the thread only costs a call.

import { renewalThread } from "../leases/renewal-thread.js";
import type { Calls } from "../transport/calls.js";
import { idle } from "../transport/signals.js";
import type { WireJob } from "./job.js";

// The cells, as in the program of the thread.
/** The sequence number of the open try, or 0. The thread negates it to give the try up. */
const TRY = 0;
const LAST_RECEIVED = 1;
/** A counter that stands still while the event loop is blocked. */
const TURNS = 2;
const PATIENCE_MS = 3;

const TURN_EVERY_MS = 200;
const PATIENCE_MIN_MS = 500;

export class OpenReceive {
  /** How long the event loop may be blocked before the next try is given up. */
  patienceMs = PATIENCE_MIN_MS;
  readonly #id = renewalThread.nextId();
  readonly #cells = new BigInt64Array(new SharedArrayBuffer(4 * BigInt64Array.BYTES_PER_ELEMENT));
  #isWatched = true;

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
    Atomics.store(this.#cells, PATIENCE_MS, BigInt(this.patienceMs));
    Atomics.store(this.#cells, LAST_RECEIVED, BigInt(lastReceived));
    Atomics.store(this.#cells, TRY, BigInt(sequence));
  }

  /** Returns false if the thread has given the try up, with the next sequence number. */
  claim(sequence: number): boolean {
    const open = BigInt(sequence);
    return Atomics.compareExchange(this.#cells, TRY, open, 0n) === open;
  }

  noteUsedReply(): void {
    this.patienceMs = PATIENCE_MIN_MS;
  }

  /**
   * A worker that is blocked again and again would never get a job, so it waits longer each time.
   * But a job must return to its queue well before its lease ends.
   */
  noteDiscardedReply(jobs: WireJob[]): void {
    if (jobs.length === 0) return;

    const shortestLeaseMs = Math.min(...jobs.map((job) => Number(job.visibility_ms)));
    const limitMs = Math.max(Math.floor(shortestLeaseMs / 3), PATIENCE_MIN_MS);
    this.patienceMs = Math.min(2 * this.patienceMs, limitMs);
  }
}
