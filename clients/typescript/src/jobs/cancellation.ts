// Which parts of a handler a cancellation reaches, and when. `attempt.ts` keeps its state.
//
// A stop cancels everything: the server has refused the lease, or a time limit has passed. A
// request to cancel the job becomes a stop only when no step or `once` is running, because an
// interruption would leave its outcome unknown. Until then, it only keeps new ones from beginning.
//
// A lease may also end only on this worker's clock, as in an outage. Such a local end cancels as
// little as is safe:
//
// - Protected work continues. That is a step or `once` that no other worker can begin, so
//   interrupting it would only leave its outcome to a person.
// - The work of any other step or `once` is cancelled, unless it encloses protected work or is
//   inside it.
// - The handler is cancelled once no protected work is running. A step that is only waiting for
//   Tenure also defers that, unless the work of a `once` needs the cancellation.
//
// A handler that has noticed a local end stays cancelled. Otherwise, the next heartbeat revives
// its lease.

import { ABANDONED, type Lease, refuseIfAbandoned } from "../leases/lease.js";
import { BegunWork, Execution } from "../once/begun-work.js";
import type { WorkOptions } from "../once/once.js";
import type { Attempt } from "../once/record.js";
import { unknownPolicy } from "../once/settle.js";
import type { Calls } from "../transport/calls.js";
import { mustResend, LostError } from "../transport/errors.js";
import { link } from "../transport/signals.js";
import { orElse } from "../transport/thrown.js";
import type { StopState } from "./attempt.js";
import type { Job } from "./job.js";

/**
 * A step or `once` of the handler, from its begin until it returns.
 *
 * When a server is back after an outage, the call may get through before the job's heartbeat does.
 * So it confirms an overdue lease before its work starts, and again before it returns.
 */
export class Effect extends Execution {
  readonly isProtected: boolean;
  /** Set while the work is running. */
  attempt: Attempt | undefined;
  /** Behind `job.signal` inside the work, if the work has taken that. */
  controller: AbortController | undefined;
  readonly #job: Job;

  constructor(calls: Calls, options: WorkOptions, job: Job) {
    super(calls, options);
    this.isProtected = unknownPolicy(options) !== "RETRY" && !options.settle;
    this.#job = job;
  }

  override async run<T>(call: () => Promise<T>): Promise<T> {
    const job = this.#job;
    refuseIfAbandoned();
    job.refuseIfCancelled();
    job.cancellation.add(this);

    try {
      const outcome = await call();
      await job.confirmLease(this.signal);
      return outcome;
    } catch (error) {
      const hasGivenUp = orElse(false, () => mustResend(error));
      if (!hasGivenUp) await job.confirmLease(this.signal);
      throw error;
    } finally {
      this.work.end();
      job.cancellation.remove(this);
    }
  }

  override async confirmLeases(attempt: Attempt): Promise<void> {
    await this.#job.confirmLease(this.signal);
    await attempt.lease.confirm(this.signal);
  }

  override checkBeforeWork(attempt: Attempt): void {
    super.checkBeforeWork(attempt);
    if (this.#job.attemptState.isClosed) return;

    this.#job.refuseIfCancelled();
    this.#job.check();
    attempt.check();
  }

  override runWork<T>(attempt: Attempt, work: () => Promise<T>): Promise<T> {
    return this.#job.cancellation.runWork(this, attempt, () => super.runWork(attempt, work));
  }
}

export class Cancellation {
  readonly #label: string;
  readonly #lease: Lease;
  readonly #stop: StopState;
  readonly #effects = new Map<BegunWork, Effect>();
  /** Wakes the callers of `waitForProtectedWork` and `waitForEffects`. */
  readonly #waiters: (() => void)[] = [];

  constructor(label: string, lease: Lease, stop: StopState) {
    this.#label = label;
    this.#lease = lease;
    this.#stop = stop;
    lease.onLoss = (reason) => {
      if (lease.hasEnded) this.stop(withoutStack(() => new LostError(label, reason)));
      else this.#applyLocalEnd();
    };
  }

  get isCallerInEffect(): boolean {
    return this.#currentEffect() !== undefined;
  }

  get effectsInProgress(): number {
    return this.#effects.size;
  }

  /** Stops the handler as soon as no effect is in progress. */
  request(): void {
    this.#stop.request(new LostError(this.#label, "it was cancelled"));
    if (this.#effects.size === 0) this.#stop.noteIdle();
  }

  stop(reason: Error): void {
    this.#stop.stop(reason);
    this.#wakeWaiters();
  }

  /** The job's signal for the calling code. The work of each effect has its own. */
  takeSignal(): AbortSignal {
    this.#lease.catchUp();

    const effect = this.#currentEffect();
    if (!effect) {
      this.#stop.noteSignalTaken("job");
    } else if (!effect.controller) {
      effect.controller = new AbortController();
      link(effect.controller, this.#stop.signal);
    }

    if (this.#lease.wasFoundLost) this.#applyLocalEnd();
    return effect?.controller?.signal ?? this.#stop.signal;
  }

  /** Checks the lease for the calling code. If it is lost, the handler stays cancelled. */
  noticeLoss(): LostError | undefined {
    this.#lease.catchUp();
    // In its overtime, the job is still renewed, but its handler must end all the same.
    const isAbandoned = this.#stop.level === "abandoned";
    if (this.#isCallerProtected() && !this.#lease.hasEnded && !isAbandoned) return undefined;

    const reason = this.#lease.lostReason() ?? (isAbandoned ? ABANDONED : undefined);
    if (reason === undefined) return this.#stop.noticedLoss;

    this.#stop.noticeLoss(new LostError(this.#label, reason));
    this.#applyLocalEnd();
    return this.#stop.noticedLoss;
  }

  /** Why the calling code must not begin an effect, whatever a heartbeat would show. */
  get refusal(): Error | undefined {
    if (this.#isCallerProtected()) return this.#stop.signal.reason;

    // Running work may need a nested `once` to finish, even after a request to cancel the job.
    return this.#currentEffect() ? (this.#stop.signal.reason ?? this.#stop.noticedLoss) : this.#stop.reason;
  }

  add(effect: Effect): void {
    this.#effects.set(effect.work, effect);
  }

  async runWork<T>(effect: Effect, attempt: Attempt, work: () => Promise<T>): Promise<T> {
    effect.attempt = attempt;
    attempt.lease.isProtected = () => this.#containsProtectedWork(effect);

    try {
      return await work();
    } finally {
      effect.attempt = undefined;
      if (effect.controller?.signal.aborted) this.#stop.noteSignalTaken("job");

      this.#applyLocalEnd();
      this.#wakeWaiters();
    }
  }

  remove(effect: Effect): void {
    this.#effects.delete(effect.work);
    if (this.#effects.size === 0) this.#stop.noteIdle();
    this.#applyLocalEnd();
    this.#wakeWaiters();
  }

  /** Waits until the handler is cancelled, or no effect is in progress. */
  async waitForEffects(): Promise<void> {
    while (!this.#stop.signal.aborted && this.#effects.size > 0) {
      await new Promise<void>((wake) => this.#waiters.push(wake));
    }
  }

  /** Waits until the job is stopped, or no protected work is running. */
  async waitForProtectedWork(): Promise<void> {
    while (!this.#stop.isStopped && this.#running().some((effect) => effect.isProtected)) {
      await new Promise<void>((wake) => this.#waiters.push(wake));
    }
  }

  /** Cancels whatever a local end of the lease must cancel at this moment. */
  #applyLocalEnd(): void {
    if (this.#stop.isStopped || !(this.#lease.wasFoundLost || this.#stop.noticedLoss)) return;
    const loss = this.#stop.noticedLoss ?? new LostError(this.#label, `${this.#lease.lostReason()}`);

    // Interrupt the work that another worker could begin.
    const running = this.#running();
    for (const effect of running) {
      if (this.#containsProtectedWork(effect) || this.#isInsideProtectedWork(effect.work)) continue;
      effect.attempt?.lease.interrupt(loss.message);
      effect.controller?.abort(loss);
    }

    // Spare the handler while protected work runs, or while its effects only wait for Tenure.
    const isOnlyCallingTenure = this.#effects.size > 0 && running.length === 0;
    if (isOnlyCallingTenure || running.some((effect) => effect.isProtected)) return;

    const hasWorkTakenSignal = running.some((effect) => effect.controller);
    if (hasWorkTakenSignal) this.#stop.noticeLoss(loss);
    this.#stop.interruptForLoss(loss);
    this.#wakeWaiters();
  }

  #running(): Effect[] {
    return [...this.#effects.values()].filter((effect) => effect.attempt);
  }

  #currentEffect(): Effect | undefined {
    const work = BegunWork.current();
    return work && this.#effects.get(work);
  }

  #isCallerProtected(): boolean {
    const work = BegunWork.current();
    return work !== undefined && this.#isInsideProtectedWork(work);
  }

  #isInsideProtectedWork(work: BegunWork): boolean {
    return this.#running().some((effect) => effect.isProtected && work.isWithin(effect.work));
  }

  #containsProtectedWork({ work }: Effect): boolean {
    return this.#running().some((effect) => effect.isProtected && effect.work.isWithin(work));
  }

  #wakeWaiters(): void {
    for (const wake of this.#waiters.splice(0)) wake();
  }
}

/** Every job ends its lease. The stack of that error is expensive, and shows only this package. */
function withoutStack(create: () => Error): Error {
  const { stackTraceLimit } = Error;
  // Unlike an assignment, this does not throw if `Error` is frozen.
  Reflect.set(Error, "stackTraceLimit", 0);
  const error = create();
  Reflect.set(Error, "stackTraceLimit", stackTraceLimit);
  return error;
}
