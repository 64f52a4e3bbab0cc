// The errors of steps and waits that must not reach the handler yet.
//
// A handler that reacts to an error may abort its other work, or release the lock around it. So a
// step's error is held back until nothing runs beside it. Errors do not wait for each other.

import { onAbort } from "../transport/signals.js";
import { clearTimeout, setImmediate, setTimeout } from "../transport/timers.js";
import type { AttemptState, HandlerCall } from "./attempt.js";

/** How long an error waits for the other calls, which may themselves be waiting for it. */
const ERROR_WAIT_MS = 30_000;

export class HeldErrors {
  /** The calls whose errors are held back, and the function that releases each. */
  readonly #held = new Map<HandlerCall, () => void>();
  readonly #attempt: AttemptState;

  constructor(attempt: AttemptState) {
    this.#attempt = attempt;
  }

  /** Resolves when the error of `call` may reach the handler, or when the handler must stop. */
  async hold(call: HandlerCall): Promise<void> {
    let release = () => {};
    const released = new Promise<void>((resolve) => {
      release = resolve;
    });
    const timer = setTimeout(release, ERROR_WAIT_MS);
    const forget = onAbort(this.#attempt.stop.signal, release);
    this.#held.set(call, release);

    this.releaseIfIdle();
    await released;

    this.#held.delete(call);
    forget();
    clearTimeout(timer);
  }

  releaseIfIdle(): void {
    if (this.#held.size === 0) return;

    // First let a branch whose step has just ended call its next one.
    setImmediate(() => {
      if (this.#attempt.runningCalls.length > this.#held.size) return;

      // The handler that gets the first error must not find the other calls still running.
      for (const call of this.#held.keys()) this.#attempt.noteCallEnded(call);
      for (const release of this.#held.values()) release();
    });
  }
}
