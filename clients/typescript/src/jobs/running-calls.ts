// The steps, waits and `once` calls that a handler has begun, and that have not returned yet.
//
// A handler that reacts to an error may abort its other work, or release the lock around it. So a
// step's error is held back until nothing runs beside it. Errors do not wait for each other.

import { onAbort } from "../transport/signals.js";
import { clearTimeout, setImmediate, setTimeout } from "../transport/timers.js";

/** How long an error waits for the other calls, which may themselves be waiting for it. */
const ERROR_WAIT_MS = 30_000;

export class RunningCalls<Call> {
  readonly #calls = new Set<Call>();
  /** The calls whose errors are held back, and the function that releases each. */
  readonly #held = new Map<Call, () => void>();
  readonly #stop: AbortSignal;

  /** No error is held back once `stop` is aborted. */
  constructor(stop: AbortSignal) {
    this.#stop = stop;
  }

  /** In the order in which they began. */
  get all(): Call[] {
    return [...this.#calls];
  }

  add(call: Call): void {
    this.#calls.add(call);
  }

  delete(call: Call): void {
    this.#calls.delete(call);
    this.#releaseIfIdle();
  }

  /** Resolves when the error of `call` may reach the handler. */
  async holdError(call: Call): Promise<void> {
    let release = () => {};
    const released = new Promise<void>((resolve) => {
      release = resolve;
    });
    const timer = setTimeout(release, ERROR_WAIT_MS);
    const forget = onAbort(this.#stop, release);
    this.#held.set(call, release);

    this.#releaseIfIdle();
    await released;

    this.#held.delete(call);
    forget();
    clearTimeout(timer);
  }

  #releaseIfIdle(): void {
    if (this.#held.size === 0) return;

    // First let a branch whose step has just ended call its next one.
    setImmediate(() => {
      if (this.#calls.size > this.#held.size) return;

      // The handler that gets the first error must not find the other calls still running.
      this.#calls.clear();
      for (const release of this.#held.values()) release();
    });
  }
}
