// Leases: how long a client may use what a server granted to it.
//
// The deadline is 99 % of the TTL after the last successful renewal was sent, less a margin. The
// server counts from a later time, so its own deadline is never earlier. A lost lease stays lost,
// whatever answer arrives later.
//
// Every check reads the clock, so a process that was frozen detects the loss at its next check. But
// any time can pass between a check and the effect that follows it. Only a check of the token where
// the effect happens closes that gap.

import { bootTime, notAfterNow } from "./clock.js";
import { LostError } from "./errors.js";

/** The clocks of client and server may differ by 1 %. */
const DRIFT = 100;
/** The smallest margin, so that there is time to stop even with a short TTL. */
const MARGIN_MIN_MS = 200;
/** The longest time between renewals, and until the end of a lease by an operator is detected. */
const RENEW_EVERY_MS = 10_000;
/** The longest sleep, because timers stop during a suspension. */
const CHECK_EVERY_MS = 1000;

export class Lease {
  readonly #what: string;
  #ttlMs: number;
  #sent: number;
  #why: string | undefined;
  /** Created when it is first used, because a signal and its error are expensive. */
  #over: AbortController | undefined;
  /** Ends the sleep of `keep`. */
  #wake: (() => void) | undefined;

  /** `sent` is when the request for it was first sent. Errors contain `what`. */
  constructor(what: string, ttlMs: number, sent: number) {
    this.#what = what;
    this.#ttlMs = ttlMs;
    this.#sent = sent;
  }

  /** Aborted with a `LostError` when it is lost. A timer does this, so it can be late. */
  get signal(): AbortSignal {
    if (this.#over === undefined) {
      const why = this.why();
      this.#over = new AbortController();
      if (why !== undefined) this.#over.abort(new LostError(this.#what, why));
    }
    return this.#over.signal;
  }

  /** Why it is lost; `undefined` if it is not. Reads the clock. */
  why(): string | undefined {
    if (this.#why !== undefined) return this.#why;
    const now = bootTime();
    if (now >= this.#deadline) {
      const seconds = ((now - this.#sent) / 1000).toFixed(1);
      this.end(`it was not renewed for ${seconds} s, and its deadline has passed`);
    }
    return this.#why;
  }

  check(): void {
    const why = this.why();
    if (why !== undefined) throw new LostError(this.#what, why);
  }

  /** Ends it before its deadline. */
  end(why: string): void {
    if (this.#why !== undefined) return;
    this.#why = why;
    this.#wake?.();
    this.#over?.abort(new LostError(this.#what, why));
  }

  /** Counts a renewal that was sent at `sent`, unless the deadline has passed. */
  renewed(ttlMs: number, sent: number): void {
    if (this.why() !== undefined || sent < this.#sent) return;
    this.#ttlMs = ttlMs;
    this.#sent = sent;
  }

  /**
   * Renews it until it is lost: after a third of the TTL or 10 s, minus up to a tenth at random.
   * `renew` gets the time for one try, so that three fit before the deadline, and returns whether
   * it succeeded.
   */
  async keep(renew: (tryMs: number) => Promise<boolean>): Promise<void> {
    const next = () => this.#sent + Math.min(this.#ttlMs / 3, RENEW_EVERY_MS) * (1 - Math.random() / 10);
    let due = next();
    await this.#sleep(due - notAfterNow());
    while (this.why() === undefined) {
      const now = bootTime();
      if (now < due) await this.#sleep(due - now);
      else if (await renew(this.#ttlMs / 6)) due = next();
      else due = Math.min(bootTime() + this.#ttlMs / 30, this.#deadline);
    }
  }

  #sleep(ms: number): Promise<void> {
    return new Promise((resolve) => {
      const timer = setTimeout(resolve, Math.min(Math.max(ms, 0), CHECK_EVERY_MS)).unref();
      this.#wake = () => {
        clearTimeout(timer);
        resolve();
      };
    });
  }

  get #deadline(): number {
    const margin = Math.max(this.#ttlMs / 10, MARGIN_MIN_MS);
    return this.#sent + this.#ttlMs - this.#ttlMs / DRIFT - margin;
  }
}
