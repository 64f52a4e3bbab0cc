// The steps of one attempt at a job. A handler goes on only with a stored outcome.
//
// A step returns its stored value, or throws its stored failure. Any other error ends the attempt:
// it is remembered here, and the worker reports it whatever the handler does next.
// `work-scope.ts` refuses the handler's further changes.
//
// A stopping worker ends the attempt in the same way, to hand the job over between two steps.
// So does a wait or a sleep that is not over, to suspend the job.

import { required, type Rest, split } from "./arguments.js";
import type { Attempt } from "./attempt.js";
import { BegunWork } from "./begun-work.js";
import type { Calls } from "./calls.js";
import { shared } from "./copies.js";
import type { Duration } from "./duration.js";
import { AttemptEndedError, type FailedError, InvalidError, log, refused, RefusedError } from "./errors.js";
import { Execution } from "./execution.js";
import type { Job } from "./job.js";
import { type OnceOptions, runOnce, type StoredOutcome } from "./once.js";
import { describeError, isInstance } from "./outcome.js";
import { placeholder } from "./placeholder.js";
import type { Settlement, UnknownAttempt } from "./settle.js";
import { onAbort } from "./signals.js";
import { clearTimeout, nextTurn, setImmediate, setTimeout } from "./timers.js";
import { waitFields, WaitGroup, type WaitKind, type WaitResponse } from "./waits.js";
import { WorkScope } from "./work-scope.js";

/** How long a stored failure waits for other steps, which may themselves be waiting for it. */
const FAILURE_WAIT_MS = 30_000;

/** The options of `job.step`, for work that returns a `T`. */
// biome-ignore lint/suspicious/noExplicitAny: untyped options must fit work of any type
export interface StepOptions<T = any> extends Pick<OnceOptions<T>, "onUnknown" | "failsWith" | "ttl"> {
  /** As for `once`. After `done` without a `result`, the step returns a placeholder. */
  settle?: ((attempt: UnknownAttempt) => StepSettlement<T> | Promise<StepSettlement<T>>) | undefined;
}

type StepSettlement<T> = Settlement<T> | { outcome: "done"; result?: never };

/** @internal An error that has ended the attempt. */
export interface Ending {
  error: unknown;
  /** Whether every later attempt would end in the same way. */
  isPermanent: boolean;
}

/** @internal Ends an attempt between two steps, so that another worker continues the job. */
export class Handover extends Error {
  constructor() {
    super("the worker is stopping, and hands the job over");
  }
}

/** @internal Lets `tenure-client/testing` crash a step between its work and its report. */
export const stepHooks = shared<{ afterWork?: (name: string, key: string) => Promise<void> }>("stepHooks", {});

/** Knows whether the handler has awaited it. If not, its rejection does not end the process. */
class StepPromise<T> extends Promise<T> {
  static override readonly [Symbol.species] = Promise;
  isAwaited = false;
  readonly ended = super.then(
    () => {},
    () => {},
  );

  override then<A = T, B = never>(
    onValue?: ((value: T) => A | PromiseLike<A>) | null,
    onError?: ((error: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    this.isAwaited = true;
    return super.then(onValue, onError);
  }
}

interface StepCall {
  name: string;
  promise?: StepPromise<unknown>;
  /** Whether it is waiting for a handover, and has not begun. */
  isPostponed?: boolean;
  failure?: FailedError;
  /** How many steps had begun when the failure was thrown. */
  begunBeforeFailure?: number;
}

interface WaitCall {
  label: string;
  promise: StepPromise<unknown>;
}

/** @internal */
export class Steps {
  /** In the order in which they happened. */
  readonly endings: Ending[] = [];
  /** Set if the handler has returned early, or has misplaced a wait. It overrides all `endings`. */
  misuse: Ending | undefined;
  /** Set if a pending wait has ended the attempt. Any of the `endings` overrides it. */
  isSuspended = false;
  /** Set when half of the worker's grace period has passed. */
  isHandoverDue = false;
  readonly #calls: Calls;
  readonly #job: Job;
  readonly #recordScope: string;
  readonly #stop: AbortSignal;
  readonly #handlerScope = new WorkScope();
  readonly #begun = new Map<string, StepCall>();
  readonly #running = new Set<StepCall>();
  readonly #waits = new WaitGroup({
    waitUntilIdle: (label) => this.#waitUntilIdle(label),
    suspend: (label) => this.#suspend(label),
    dropIfHandlerEnded: (label) => this.#dropIfHandlerEnded(label),
  });
  /** The waits that the handler must await. */
  readonly #waitCalls: WaitCall[] = [];
  /** The lock blocks around the waits that have thrown. Each resolves after its release. */
  readonly #interruptedBlocks: Promise<void>[] = [];
  /** The errors that the handler got for the endings. */
  readonly #thrown = new Set<unknown>();
  /** One function for each stored failure that waits for the other steps. */
  readonly #waitingFailures = new Set<() => void>();
  #hasStoredOutcome = false;
  #hasThrownFailure = false;
  /** Unlike `#hasHandlerEnded`, this is set while the branches that it has left may continue. */
  #hasHandlerReturned = false;
  #hasHandlerEnded = false;
  /** The error of dropped waits. It stops their branches, but does not end the attempt. */
  #dropError: AttemptEndedError | undefined;
  #isReported = false;

  constructor(calls: Calls, job: Job, recordScope: string, stop: AbortSignal) {
    this.#calls = calls;
    this.#job = job;
    this.#recordScope = recordScope;
    this.#stop = stop;
  }

  /** Calls the handler, and waits for its steps. Throws if the attempt has ended. */
  async runHandler(handler: () => unknown): Promise<unknown> {
    let result: unknown;
    try {
      result = await this.#handlerScope.run(async () => handler());
      this.#hasHandlerReturned = true;

      // After a failure, `Promise.all` no longer waits for its other branches. Let them finish.
      if (this.#hasThrownFailure) await this.#waitForRunning();
      else this.#requireAwaited();
    } finally {
      this.#hasHandlerEnded = true;
      if (this.#isReported) this.#handlerScope.close();
      await this.#waitForRunning();

      // `Promise.all` throws for its first wait, while another may still be leaving a lock's block.
      if (this.isSuspended || this.#dropError) await Promise.all(this.#interruptedBlocks);

      // The report would abort a `once` that the end of the lease has spared.
      const { cancellation, work } = this.#job;
      if (cancellation.hasNoticedLoss) await cancellation.waitForProtectedWork(work);
    }

    const { endedBy } = this.#handlerScope;
    if (endedBy && endedBy !== this.#dropError) throw endedBy;
    this.#refuseUnawaited(this.#waitCalls);

    // A stored failure that the handler has never awaited counts as uncaught.
    for (const { failure, promise } of this.#begun.values()) {
      if (failure && !promise?.isAwaited) throw failure;
    }
    return result;
  }

  /** Stops refusing changes, unless the handler was abandoned and is still running. */
  noteReported(): void {
    this.#isReported = true;
    if (this.#hasHandlerEnded) this.#handlerScope.close();
  }

  /** Whether any step has begun since this one threw its failure. */
  hasStepsAfterFailure(name: string): boolean {
    const begunBefore = this.#begun.get(name)?.begunBeforeFailure;
    return begunBefore !== undefined && this.#begun.size > begunBefore;
  }

  start<T>(name: string, rest: Rest<StepOptions<T>, Attempt, T>): Promise<T> {
    const call: StepCall = { name };
    const promise = new StepPromise<T>((resolve) => resolve(this.#run(call, rest)));
    call.promise = promise;
    return promise;
  }

  startWait(kind: WaitKind, name: string, duration: Duration | 0): Promise<unknown> {
    const label = labelOf(kind, name);
    const promise = new StepPromise((resolve) => {
      this.#refuseIfEnded(label);
      this.#refuseWaitInsideWork(label);
      // A hold may belong to running work, and end with it. The suspension checks again.
      if (!this.#isBusy) this.#refuseWaitWithHold(label);

      const call = this.#handlerScope.run(() => this.#job.work.run(() => this.#callWait(kind, name, duration)));
      const outcome = this.#waits.add(label, call);
      const blocks = this.#job.scope.enclosingLockBlocks();
      outcome.catch(() => this.#interruptedBlocks.push(...blocks));
      resolve(outcome);
    });

    this.#waitCalls.push({ label, promise });
    return promise;
  }

  /** Returns a step's stored value, or throws its stored failure. Other errors end the attempt. */
  async #run<T>(call: StepCall, rest: Rest<StepOptions<T>, Attempt, T>): Promise<T> {
    const scope = this.#currentScope();
    const label = labelOf("step", call.name);
    this.#refuseIfEnded(label);

    // Get the stored outcome. The step counts as running while its failure is held back.
    let outcome: StoredOutcome<T>;
    this.#running.add(call);
    try {
      outcome = await scope.run(() => this.#currentWork().run(() => this.#runOrReplay(call, rest)));
      this.#hasStoredOutcome = true;
      if ("failure" in outcome) {
        call.failure = outcome.failure;
        if (scope === this.#handlerScope) await this.#waitForOtherSteps();
      }
    } catch (error) {
      throw this.#end(label, { error, isPermanent: false });
    } finally {
      this.#running.delete(call);
      this.#releaseFailuresIfIdle();
    }

    if ("failure" in outcome) {
      call.begunBeforeFailure = this.#begun.size;
      this.#hasThrownFailure = true;

      // The handler may now leave the waits that have begun, even before it has awaited them.
      if (scope === this.#handlerScope) {
        this.#waits.noteFailure();
        this.#waitCalls.length = 0;
      }
      throw outcome.failure;
    }

    // A value that was not stored is withheld even from this attempt, so that all attempts agree.
    if ("missing" in outcome) return this.#placeholder(call.name) as T;
    return (outcome.isStored ? outcome.result : this.#placeholder(call.name, outcome.reason)) as T;
  }

  /** Runs a step as a `once` of the job, unless the job must stop or be handed over. */
  async #runOrReplay<T>(call: StepCall, rest: Rest<StepOptions<T>, Attempt, T>): Promise<StoredOutcome<T>> {
    const { name } = call;
    const [{ onUnknown, failsWith, settle, ttl }, work] = split(rest);
    this.#claimName("step", call);

    // `Promise.all` attaches to an earlier wait only after this step has been called.
    const unawaited = this.#waitCalls.filter(({ promise }) => !promise.isAwaited);
    if (unawaited.length > 0 && this.#currentScope() === this.#handlerScope) {
      await nextTurn();
      this.#refuseUnawaited(unawaited);
    }

    // A job is handed over only between steps, and never inside other work.
    const job = this.#job;
    job.refuseIfCancelled();
    const isTopLevel = this.#currentWork() === job.work;
    if (this.#shouldHandOver && isTopLevel) await this.#handOverWhenIdle(call);

    const key = this.#keyOf(name);
    let hasRun = false;
    const beforeWork = () => {
      // The handover may have become due during the begin call.
      const isOnlyEffect = job.cancellation.effectsInProgress === 1;
      if (this.#shouldHandOver && isOnlyEffect) throw new Handover();
    };
    const afterWork = async () => {
      hasRun = true;
      await stepHooks.afterWork?.(name, key);
    };
    const step = { name, receipt: { job_id: job.id, job_token: job.token }, beforeWork, afterWork };
    const options = { onUnknown, failsWith, settle, ttl } as OnceOptions<T>;

    try {
      return await runOnce(this.#calls, { scope: this.#recordScope, key, step }, options, required(work));
    } catch (error) {
      // The work's own errors say nothing about the job.
      if (!hasRun && isInstance(error, RefusedError)) job.noteRefusedStep(name, error);
      throw error;
    }
  }

  #refuseIfEnded(label: string): void {
    const scope = this.#currentScope();
    if (this.#hasHandlerEnded && scope === this.#handlerScope) {
      scope.end(new AttemptEndedError(`${label} was called after its handler had ended: await it`));
    }
    if (scope.endedBy) throw scope.endedBy;
  }

  #claimName(kind: "step" | WaitKind, call: StepCall): void {
    const { name } = call;
    if (typeof name !== "string") throw new InvalidError(`${kind}: give its name first, such as "charge"`);
    if (this.#begun.has(name)) {
      throw new InvalidError(
        `${kind}: \`${name}\` is used twice in this attempt. In a loop, add the item's id to the name`,
      );
    }
    this.#begun.set(name, call);
  }

  /** Begins a wait, or reads its stored outcome. An error ends the attempt. */
  async #callWait(kind: WaitKind, name: string, duration: Duration | 0): Promise<WaitResponse> {
    const job = this.#job;
    const noteRefusal = (error: unknown) => {
      if (error instanceof RefusedError) job.noteRefusedStep(name, error);
      throw error;
    };

    try {
      this.#claimName(kind, { name });
      const body = { ...job.receipt, ...waitFields(kind, name, duration) };

      // As an execution, the call outlasts an outage like the begin of a step.
      const execution = new Execution(this.#calls, {});
      return await execution.run(() => this.#calls.repeat<WaitResponse>("/v1/jobs:wait", body)).catch(noteRefusal);
    } catch (error) {
      throw this.#end(labelOf(kind, name), { error, isPermanent: false });
    }
  }

  /** Whether a step or `once` is in progress. */
  get #isBusy(): boolean {
    return this.#running.size > 0 || this.#job.cancellation.effectsInProgress > 0;
  }

  async #waitUntilIdle(label: string): Promise<void> {
    const { cancellation, scope } = this.#job;
    // A failure that leaves a lock's block reaches the handler's `catch` only after the release.
    const mayDelayFailure = () => this.#hasThrownFailure && scope.lockReleases.size > 0;
    do {
      await cancellation.waitForEffects();
      if (mayDelayFailure()) await Promise.allSettled(scope.lockReleases);
      // Let a branch whose step has just ended call its next one.
      await nextTurn();
    } while ((this.#isBusy || mayDelayFailure()) && !this.#stop.aborted);

    // A step may itself be awaiting this wait. Only a stop, as at the time limit, ends that.
    if (this.#isBusy) throw this.#end(label, { error: this.#stop.reason, isPermanent: false });
  }

  #suspend(label: string): never {
    this.#refuseIfEnded(label);
    this.#refuseWaitWithHold(label);

    const error = new AttemptEndedError(`${label} has suspended the job, whose handler will run again`);
    error.isExpected = true;
    this.isSuspended = true;
    this.#handlerScope.end(error);
    throw error;
  }

  /** A dropped wait throws, so that its branch releases what it holds, and sees no timeout. */
  #dropIfHandlerEnded(label: string): void {
    if (!this.#hasHandlerReturned && !this.#hasHandlerEnded) return;

    this.#dropError = new AttemptEndedError(`${label} was dropped, because its handler has ended without it`);
    this.#dropError.isExpected = true;
    this.#handlerScope.end(this.#dropError);
    throw this.#dropError;
  }

  #refuseUnawaited(waits: WaitCall[]): void {
    const forgotten = waits.find(({ promise }) => !promise.isAwaited);
    if (!forgotten) return;
    throw this.#endForMisuse(
      forgotten.label,
      "is not awaited: await it where its outcome is needed. A value that arrives earlier is kept",
    );
  }

  #refuseWaitInsideWork(label: string): void {
    if (this.#currentScope() === this.#handlerScope) return;
    throw this.#endForMisuse(label, "is inside a step or `once`, which cannot be suspended: move the wait out of it");
  }

  #refuseWaitWithHold(label: string): void {
    if (this.#job.scope.openHolds.size === 0) return;
    throw this.#endForMisuse(
      label,
      "would cancel an unconfirmed reservation: move the wait out of it, or confirm first",
    );
  }

  #endForMisuse(label: string, problem: string): Error {
    const ending = { error: new InvalidError(`${label} ${problem}`), isPermanent: true };
    this.misuse ??= ending;
    return this.#end(label, ending);
  }

  /**
   * A handover repeats the code outside of steps, which a job with one attempt does not allow. It
   * would also cancel an open hold, whose units may have been paid for.
   */
  get #shouldHandOver(): boolean {
    const { maxAttempts, scope } = this.#job;
    return this.isHandoverDue && this.#hasStoredOutcome && maxAttempts !== 1 && scope.openHolds.size === 0;
  }

  /** Parallel branches may never be idle by themselves. Returns if a hold was opened meanwhile. */
  async #handOverWhenIdle(call: StepCall): Promise<void> {
    call.isPostponed = true;
    await this.#job.cancellation.waitForEffects();

    this.#job.refuseIfCancelled();
    if (this.#shouldHandOver || this.#hasHandlerEnded) throw new Handover();
    call.isPostponed = false;
  }

  /** Holds back a failure, so that a handler that reacts to it finds no running step to abort. */
  async #waitForOtherSteps(): Promise<void> {
    let release = () => {};
    const released = new Promise<void>((resolve) => {
      release = resolve;
    });
    const timer = setTimeout(release, FAILURE_WAIT_MS);
    const forget = onAbort(this.#stop, release);
    this.#waitingFailures.add(release);

    this.#releaseFailuresIfIdle();
    await released;

    this.#waitingFailures.delete(release);
    forget();
    clearTimeout(timer);
  }

  #releaseFailuresIfIdle(): void {
    if (this.#waitingFailures.size === 0) return;

    // First let a branch whose step has just ended call its next one.
    setImmediate(() => {
      if (this.#running.size > this.#waitingFailures.size) return;
      for (const release of this.#waitingFailures) release();
    });
  }

  /** Replaces a value that was not stored. Reading from it makes the job a dead letter. */
  #placeholder(name: string, reason?: string): unknown {
    const detail =
      `the step \`${name}\` is done, but its value was not stored: make the step return plain data, supply the value with ` +
      `\`tenure job reconcile ${this.#job.id} --step ${shellWord(name)} complete --body VALUE\`, ` +
      `and continue with \`tenure job retry ${this.#job.id}\``;
    const problem = { detail, facts: {}, outcome: "none", retryable: false, retry_after_ms: "0" };

    return placeholder(name, () => {
      if (reason) {
        log(`the value of the step \`${name}\` cannot be stored: ${reason}. Return plain data, such as an id`);
      }
      const error = refused({ ...problem, code: "RESULT_NOT_RETAINED" });
      return this.#end(labelOf("step", name), { error, isPermanent: true });
    });
  }

  /** Ends the attempt, and returns the error for the handler. */
  #end(label: string, ending: Ending): Error {
    const cause = ending.error;
    // A nested step has already ended it.
    if (this.#thrown.has(cause)) return cause as Error;

    const error = new AttemptEndedError(`${label} has ended this attempt: ${describeError(cause)}`, { cause });
    this.endings.push(ending);
    this.#thrown.add(error);
    this.#currentScope().end(error);
    return error;
  }

  /** A callback of a shared library may have no context, or that of another job. */
  #currentScope(): WorkScope {
    const scope = WorkScope.current();
    return scope?.root === this.#handlerScope ? scope.active : this.#handlerScope;
  }

  #currentWork(): BegunWork {
    const work = BegunWork.current();
    return work?.job === this.#job ? work : this.#job.work;
  }

  /** No result counts if the handler has stopped waiting for a step, as in `Promise.race`. */
  #requireAwaited(): void {
    const call = [...this.#running].find(({ isPostponed }) => !isPostponed);
    const label = call ? labelOf("step", call.name) : this.#waits.openLabel;
    if (!label) return;

    const error = new InvalidError(
      `the handler returned while ${label} was running, and may have acted on a guess: ` +
        (call ? "wait for every step, and put timeouts inside its work" : "await every wait and sleep"),
    );

    // A retry would get the step's real outcome, and keep what the handler has done without it.
    const hadToReturn = this.#handlerScope.endedBy || this.#job.wasLeaseLost || this.#stop.aborted;
    if (!hadToReturn) this.misuse = { error, isPermanent: true };
    throw error;
  }

  async #waitForRunning(): Promise<void> {
    while (this.#running.size > 0 || this.#waits.openLabel) {
      await Promise.all([...this.#running].map(({ promise }) => promise?.ended));
      await this.#waits.settled;
      // Let the code that has awaited these steps continue, because it may call another.
      await nextTurn();
    }
  }

  #keyOf(name: string): string {
    return `${name}@${this.#job.effectKey}`;
  }
}

function labelOf(kind: "step" | WaitKind, name: unknown): string {
  return typeof name === "string" ? `the ${kind} \`${name}\`` : `a ${kind}`;
}

/** @internal Quotes an argument of a command, if a shell needs that. */
export function shellWord(text: string): string {
  return /^[\w@%+=:,./-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
}
