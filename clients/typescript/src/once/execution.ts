// One call of a step or of `once`, and how it fits into the work around it.
//
// Inside a job, the call takes part in the handler's cancellation. When a server is back after an
// outage, the call may get through before the job's heartbeat does. So it confirms an overdue lease
// before its work starts, and again before it returns to the handler.

import type { Effect } from "../jobs/cancellation.js";
import { refuseIfAbandoned } from "../jobs/handler.js";
import type { Job } from "../jobs/job.js";
import type { Calls } from "../transport/calls.js";
import { notAfterNow } from "../transport/clock.js";
import { BegunWork } from "../transport/context.js";
import { isTemporary } from "../transport/errors.js";
import { orElse } from "../transport/thrown.js";
import type { OnceOptions } from "./once.js";
import type { Attempt } from "./record.js";
import { unknownPolicy } from "./settle.js";

/** How long a call waits out an outage in a `once` outside of jobs and requests. */
const OUTAGE_MAX_MS = 30 * 60_000;

export class Execution {
  readonly work: BegunWork;
  readonly #job: Job | undefined;
  readonly #effect: Effect;
  readonly #signal: AbortSignal | undefined;
  #attempt: Attempt | undefined;

  constructor(calls: Calls, options: OnceOptions) {
    const remainingMs = (start: number) => (this.#attempt?.lease.hasEnded ? 0 : start + OUTAGE_MAX_MS - notAfterNow());
    this.work = new BegunWork(calls, { remainingMs }, { parent: BegunWork.current() });

    const isProtected = unknownPolicy(options) !== "RETRY" && !options.settle;
    this.#effect = { work: this.work, isProtected };
    this.#job = this.work.job;
    this.#signal = options.signal;
  }

  /** Runs the whole call, from its begin to its report. */
  async run<T>(call: () => Promise<T>): Promise<T> {
    const job = this.#job;
    refuseIfAbandoned();
    job?.refuseIfCancelled();
    job?.cancellation.add(this.#effect);

    try {
      const outcome = await call();
      await job?.confirmLease(this.#signal);
      return outcome;
    } catch (error) {
      // The handler might react to this error by aborting the work beside it.
      if (this.#effect.wasInterrupted) await job?.cancellation.waitForProtectedWork(this.work);

      const hasGivenUp = orElse(false, () => isTemporary(error));
      if (!hasGivenUp) await job?.confirmLease(this.#signal);
      throw error;
    } finally {
      this.work.end();
      job?.cancellation.remove(this.#effect);
    }
  }

  /** Renews the leases that the work needs, if its begin has taken long. */
  async confirmLeases(attempt: Attempt): Promise<void> {
    if (!this.#job) return;

    await this.#job.confirmLease(this.#signal);
    await attempt.lease.confirm(this.#signal);
  }

  /** Throws if the work would start with an aborted signal. */
  checkBeforeWork(attempt: Attempt): void {
    this.#signal?.throwIfAborted();
    if (!this.#job || this.#job.scope.hasEnded) return;

    this.#job.refuseIfCancelled();
    this.#job.check();
    attempt.check();
  }

  runWork<T>(attempt: Attempt, work: () => Promise<T>): Promise<T> {
    this.#attempt = attempt;
    const run = () => this.work.runToEnd(work);
    return this.#job ? this.#job.cancellation.runWork(this.#effect, attempt, run) : run();
  }
}
