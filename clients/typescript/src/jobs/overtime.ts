// Overtime: a worker keeps the job of a group while its abandoned handler is still running.
//
// A report would let the group continue, and the old handler could then overwrite what the next job
// writes. So the worker frees the slot and abandons the handler's leases, but keeps renewing the
// job, for one more time limit and at least a minute. Its report waits until the handler has ended,
// that time is up, or the worker's grace period is over.
//
// A handler that blocks the event loop gets the same time from the renewal thread.

import { renewalThread } from "../leases/renewal-thread.js";
import { awakeTime } from "../transport/clock.js";
import { log } from "../transport/errors.js";
import { link, sleep } from "../transport/signals.js";
import type { Job } from "./job.js";

/** @internal Tests shorten it. */
export const overtimeLimit = { minMs: 60_000 };

/** @internal */
export class Overtime {
  /** When the job must no longer be renewed, as an `awakeTime`. */
  readonly endsAt: number;
  readonly #job: Job;
  readonly #beginsAt: number;
  readonly #keepMessage: string;
  readonly #giveUpMessage: string;

  /** Create this when the handler starts. */
  constructor(job: Job, timeoutMs: number) {
    const ms = Math.max(timeoutMs, overtimeLimit.minMs);
    this.#job = job;
    this.#beginsAt = job.keepUntil();
    this.endsAt = this.#beginsAt + ms;

    const subject = `${job.label} of \`${job.queue}\``;
    this.#keepMessage =
      `the abandoned handler of ${subject} is still running, so the worker keeps the job, ` +
      `and the group \`${job.group}\` waits for up to ${ms / 1000} s`;
    this.#giveUpMessage =
      `the worker gives up ${subject}, although its abandoned handler is still running: ` +
      `that may overlap the next attempt, or the next job of the group \`${job.group}\``;
  }

  /** Call this before the handler, which may block in its first statement. */
  informRenewalThread(): void {
    this.#job.lease.backup?.logIfBlocked([
      { at: this.#beginsAt, message: this.#keepMessage },
      { at: this.endsAt, message: this.#giveUpMessage },
    ]);
    renewalThread.flush();
  }

  /** Returns whether the handler has ended in time. Any of the signals ends the overtime early. */
  async waitFor(running: Promise<unknown>, ...signals: AbortSignal[]): Promise<boolean> {
    log(this.#keepMessage);

    let hasEnded = false;
    const over = new AbortController();
    const unlink = link(over, ...signals);
    const onEnd = () => {
      hasEnded = true;
      over.abort();
    };
    running.then(onEnd, onEnd);

    await sleep(Math.max(this.endsAt - awakeTime(), 0), over.signal).catch(() => {});
    unlink();

    if (!hasEnded) log(this.#giveUpMessage);
    return hasEnded;
  }
}
