// The steps of one attempt at a job. A handler goes on only with a stored outcome.
//
// A step returns its stored value, or throws its stored failure. Any other error ends the attempt:
// it is remembered here, and the worker reports it whatever the handler does next.
// `work-scope.ts` refuses the handler's further changes.
//
// A stopping worker ends the attempt in the same way, to hand the job over between two steps.
// So does a wait or a sleep that is not over, to suspend the job. A mistake that no retry can cure
// ends the attempt too, and makes the job dead.

import { BegunWork } from "../once/begun-work.js";
import { type OnceOptions, runOnce, type StoredOutcome } from "../once/once.js";
import type { Attempt } from "../once/record.js";
import { jsonOrText } from "../once/results.js";
import type { Settlement, UnknownAttempt } from "../once/settle.js";
import { required, type Rest, split } from "../transport/arguments.js";
import type { Body, Calls } from "../transport/calls.js";
import { bootTime } from "../transport/clock.js";
import { withContext } from "../transport/context.js";
import { shared } from "../transport/copies.js";
import type { Duration } from "../transport/duration.js";
import { AttemptEndedError, type FailedError, InvalidError, log, refused, RefusedError } from "../transport/errors.js";
import { describeError, isInstance } from "../transport/thrown.js";
import { nextTurn } from "../transport/timers.js";
import type { Job } from "./job.js";
import { placeholder } from "./placeholder.js";
import { RunningCalls } from "./running-calls.js";
import { overlapMistake, suspensionMistake, waitFields, type WaitKind, type WaitResponse } from "./waits.js";
import { WorkScope } from "./work-scope.js";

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

/** A step, a wait, or a `once` outside of steps. */
interface Call {
  kind: "step" | "once" | WaitKind;
  name: string;
  /** Not set for a `once`, which may outlive the handler. */
  promise?: StepPromise<unknown>;
  /** Whether it is waiting for a handover, and has not begun. */
  isPostponed?: boolean;
  failure?: FailedError;
  /** How many steps had begun when the failure was thrown. */
  begunBeforeFailure?: number;
}

/** @internal */
export class Steps {
  /** In the order in which they happened. */
  readonly endings: Ending[] = [];
  /** The handler's first mistake. It overrides all `endings`. */
  mistake: Ending | undefined;
  /** The pending wait that has ended the attempt. Any of the `endings` overrides it. */
  suspendedFor: string | undefined;
  /** When the worker's grace period ends. Set once half of it has passed, and a handover is due. */
  handoverDeadline: number | undefined;
  /** Gets the error for each step or wait that another branch calls after the suspension. */
  onLateCall: ((error: Error) => void) | undefined;
  readonly #calls: Calls;
  readonly #job: Job;
  readonly #recordScope: string;
  readonly #stop: AbortSignal;
  readonly #handlerScope = new WorkScope();
  /** The steps and waits, by name. */
  readonly #begun = new Map<string, Call>();
  readonly #running: RunningCalls<Call>;
  /** The errors that the handler got for the endings. */
  readonly #thrown = new Set<unknown>();
  #longestStepMs = 0;
  #hasStoredOutcome = false;
  #hasHandlerEnded = false;
  #isReported = false;

  constructor(calls: Calls, job: Job, recordScope: string, stop: AbortSignal) {
    this.#calls = calls;
    this.#job = job;
    this.#recordScope = recordScope;
    this.#stop = stop;
    this.#running = new RunningCalls(stop);
  }

  /** Calls the handler, and waits for its steps. Throws if the attempt has ended. */
  async runHandler(handler: () => unknown): Promise<unknown> {
    let result: unknown;
    try {
      result = await this.#handlerScope.run(async () => handler());
      this.#requireNoneRunning();
    } finally {
      this.#hasHandlerEnded = true;
      if (this.#isReported) this.#handlerScope.close();
      await this.#waitForRunning();

      // The report would abort a `once` that the end of the lease, or a cancellation, has spared.
      const { cancellation, work } = this.#job;
      if (cancellation.hasNoticedLoss) await cancellation.waitForProtectedWork(work);
      if (cancellation.isRequested) await cancellation.waitForEffects();
    }

    const { endedBy } = this.#handlerScope;
    if (endedBy) throw endedBy;
    this.#requireWaitsAwaited();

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
    const call: Call = { kind: "step", name };
    const promise = new StepPromise<T>((resolve) => resolve(this.#step(call, rest)));
    call.promise = promise;
    return promise;
  }

  startWait(kind: WaitKind, name: string, duration: Duration | 0): Promise<unknown> {
    const call: Call = { kind, name };
    call.promise = new StepPromise((resolve) => resolve(this.#wait(call, () => waitFields(kind, name, duration))));
    return call.promise;
  }

  /** Runs a `once` of the handler. Inside other work, it only counts as a part of that work. */
  async trackOnce<T>(key: string, run: () => Promise<T>): Promise<T> {
    // A shared limiter may run another job's call in the context of a step that has ended.
    if (WorkScope.current() !== this.#handlerScope) return run();

    const call: Call = { kind: "once", name: key };
    this.#refuseBesideWait(call);
    this.#handlerScope.keyedCall ??= "once";

    this.#running.add(call);
    try {
      return await run();
    } finally {
      this.#running.delete(call);
    }
  }

  /** Runs a step or a wait. Outside of other work, its error waits for the calls beside it. */
  async #track<T>(call: Call, run: () => Promise<T>): Promise<T> {
    const isTopLevel = this.#currentScope() === this.#handlerScope;
    this.#running.add(call);
    try {
      this.#refuseIfEnded(call);
      return await run().catch((error: unknown) => {
        throw call.failure ?? this.#end(call, { error, isPermanent: false });
      });
    } catch (error) {
      if (isTopLevel) await this.#running.holdError(call);
      if (call.failure) call.begunBeforeFailure = this.#begun.size;
      throw error;
    } finally {
      this.#running.delete(call);
    }
  }

  /** Returns a step's stored value, or throws its stored failure. Other errors end the attempt. */
  async #step<T>(call: Call, rest: Rest<StepOptions<T>, Attempt, T>): Promise<T> {
    const outcome = await this.#track(call, async () => {
      this.#refuseBesideWait(call);
      if (this.#currentScope() === this.#handlerScope) this.#requireWaitsAwaited();

      const context = { scope: this.#currentScope(), work: this.#currentWork() };
      const stored = await withContext(context, () => this.#runOrReplay(call, rest));
      this.#hasStoredOutcome = true;
      if (!("failure" in stored)) return stored;

      call.failure = stored.failure;
      throw stored.failure;
    });

    // A value that was not stored is withheld even from this attempt, so that all attempts agree.
    if ("missing" in outcome) return this.#placeholder(call) as T;
    return (outcome.isStored ? outcome.result : this.#placeholder(call, outcome.reason)) as T;
  }

  /** Runs a step as a `once` of the job, unless the job must stop or be handed over. */
  async #runOrReplay<T>(call: Call, rest: Rest<StepOptions<T>, Attempt, T>): Promise<StoredOutcome<T>> {
    const { name } = call;
    const [{ onUnknown, failsWith, settle, ttl }, work] = split(rest);
    this.#claimName(call);

    // A job is handed over only between steps, and never inside other work.
    const job = this.#job;
    job.refuseIfCancelled();
    const isTopLevel = this.#currentWork() === job.work;
    if (this.#shouldHandOver && isTopLevel) await this.#handOverWhenIdle(call);

    const key = this.#keyOf(name);
    const start = bootTime();
    let hasRun = false;
    const beforeWork = () => {
      // The handover may have become due during the begin call.
      const isOnlyEffect = job.cancellation.effectsInProgress === 1;
      if (this.#shouldHandOver && isOnlyEffect) throw this.#handOver(call);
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
      if (!hasRun) this.#noteRefusal(call, error);
      throw error;
    } finally {
      this.#longestStepMs = Math.max(this.#longestStepMs, bootTime() - start);
    }
  }

  /** Returns the stored outcome of a wait, or suspends the job. */
  async #wait(call: Call, fields: () => Body): Promise<unknown> {
    const { state, value } = await this.#track(call, async () => {
      this.#requireAlone(call);
      this.#claimName(call);
      return withContext({ scope: this.#handlerScope, work: this.#job.work }, () => this.#requestWait(call, fields));
    });

    // Another branch may have ended the attempt during the request, or have taken a lock.
    if (this.#hasHandlerEnded) this.#endScope(`${labelOf(call)} has outlived its handler: await it`);
    if (this.#handlerScope.endedBy) throw this.#handlerScope.endedBy;
    this.#requireSuspendable(call);

    if (state === "pending") throw this.#suspend(call);
    return state === "received" ? jsonOrText(value) : undefined;
  }

  async #requestWait(call: Call, fields: () => Body): Promise<WaitResponse> {
    try {
      const body = { ...this.#job.receipt, ...fields() };

      // As an execution, the request outlasts an outage like the begin of a step.
      const execution = this.#job.newExecution(this.#calls, {});
      return await execution.run(() => this.#calls.repeat<WaitResponse>("/v1/jobs:wait", body));
    } catch (error) {
      this.#noteRefusal(call, error);
      throw error;
    }
  }

  #suspend(call: Call): Error {
    const error = this.#endScope(`${labelOf(call)} has suspended the job, whose handler will run again`);
    error.isExpected = true;
    this.suspendedFor = call.name;
    return error;
  }

  #refuseIfEnded(call: Call): void {
    const scope = this.#currentScope();
    const isLate = this.#hasHandlerEnded && scope === this.#handlerScope;

    // A `catch` around the wait runs before the handler ends, so a late call is another branch's.
    if (isLate && this.suspendedFor !== undefined) {
      const error = this.#endScope(
        `${labelOf(call)} was called after its job was suspended for \`${this.suspendedFor}\`, and has not run: ` +
          "a wait must stand alone, so finish the steps first, and then wait",
      );
      error.isExpected = true;
      this.onLateCall?.(error);
      throw error;
    }

    if (isLate) this.#endScope(`${labelOf(call)} was called after its handler had ended: await it`);
    if (scope.endedBy) throw scope.endedBy;
  }

  #claimName(call: Call): void {
    const { kind, name } = call;
    if (typeof name !== "string") throw this.#endForMistake(call, `${kind}: give its name first, such as "charge"`);
    if (this.#begun.has(name)) {
      const hint = "In a loop, add the item's id to the name";
      throw this.#endForMistake(call, `${kind}: \`${name}\` is used twice in this attempt. ${hint}`);
    }
    this.#begun.set(name, call);
  }

  /** Learns from the error of a call that could not begin. Throws if the job must end. */
  #noteRefusal(call: Call, error: unknown): void {
    const isMalformed = isInstance(error, RefusedError) && ["INVALID", "TOO_LARGE"].includes(error.code);
    if (isMalformed || isInstance(error, InvalidError)) throw this.#endForMistake(call, error);
    if (isInstance(error, RefusedError)) this.#job.noteRefusedStep(call.name, error);
  }

  #requireAlone(wait: Call): void {
    const label = labelOf(wait);
    if (this.#currentScope() !== this.#handlerScope) {
      const problem = "is inside a step or `once`, which cannot be suspended: move the wait out of it";
      throw this.#endForMistake(wait, `${label} ${problem}`);
    }

    const other = this.#running.all.find((call) => call !== wait);
    if (other) throw this.#endForMistake(wait, overlapMistake(label, labelOf(other)));
    this.#requireSuspendable(wait);
  }

  #requireSuspendable(wait: Call): void {
    const mistake = suspensionMistake(labelOf(wait), this.#job.scope, this.#handlerScope.keyedCall);
    if (mistake) throw this.#endForMistake(wait, mistake);
  }

  #refuseBesideWait(call: Call): void {
    // A wait that is running after the attempt has ended is only about to be refused.
    if (this.#handlerScope.endedBy) return;

    const wait = this.#running.all.find(isWait);
    if (wait) throw this.#endForMistake(call, overlapMistake(labelOf(wait), labelOf(call)));
  }

  #requireWaitsAwaited(): void {
    const forgotten = [...this.#begun.values()].find((call) => isWait(call) && !call.promise?.isAwaited);
    if (!forgotten) return;

    const hint = "await it where its outcome is needed. A value that arrives earlier is kept";
    throw this.#endForMistake(forgotten, `${labelOf(forgotten)} is not awaited: ${hint}`);
  }

  /**
   * A handover repeats the code outside of steps, which a job with one attempt does not allow. It
   * would also cancel an open hold, whose units may have been paid for. It releases a lock only if
   * the end of the grace period might otherwise interrupt the next step.
   */
  get #shouldHandOver(): boolean {
    const { maxAttempts, scope } = this.#job;
    if (this.handoverDeadline === undefined || !this.#hasStoredOutcome) return false;
    if (maxAttempts === 1 || scope.openHolds.size > 0) return false;

    const hasTimeForStep = this.handoverDeadline - bootTime() > this.#longestStepMs;
    return !(scope.holdsLock && hasTimeForStep);
  }

  /** Parallel branches may never be idle by themselves. Returns if it is no longer due by then. */
  async #handOverWhenIdle(call: Call): Promise<void> {
    call.isPostponed = true;
    await this.#job.cancellation.waitForEffects();

    this.#job.refuseIfCancelled();
    if (this.#shouldHandOver || this.#hasHandlerEnded) throw this.#handOver(call);
    call.isPostponed = false;
  }

  #handOver(call: Call): Error {
    const { id, scope } = this.#job;
    if (scope.holdsLock && !this.#handlerScope.endedBy) {
      log(`job ${id} is handed over before ${labelOf(call)}, so its lock is released between two steps`);
    }
    return this.#end(call, { error: new Handover(), isPermanent: false });
  }

  /** Replaces a value that was not stored. Reading from it makes the job a dead letter. */
  #placeholder(call: Call, reason?: string): unknown {
    const { name } = call;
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
      return this.#end(call, { error, isPermanent: true });
    });
  }

  #endForMistake(call: Call, problem: string | Error): Error {
    const ending = { error: typeof problem === "string" ? new InvalidError(problem) : problem, isPermanent: true };
    this.mistake ??= ending;
    return this.#end(call, ending);
  }

  /** Ends the attempt, and returns the error for the handler. */
  #end(call: Call, ending: Ending): Error {
    const cause = ending.error;
    // This call, or a nested step, has already ended it.
    if (this.#thrown.has(cause)) return cause as Error;

    const error = new AttemptEndedError(`${labelOf(call)} has ended this attempt: ${describeError(cause)}`, { cause });
    this.endings.push(ending);
    this.#thrown.add(error);
    this.#currentScope().end(error);
    return error;
  }

  /** Refuses the handler's further changes, without an error for the worker to report. */
  #endScope(message: string): AttemptEndedError {
    const error = new AttemptEndedError(message);
    this.#handlerScope.end(error);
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
  #requireNoneRunning(): void {
    const call = this.#running.all.find(({ kind, isPostponed }) => kind !== "once" && !isPostponed);
    if (!call) return;

    const error = new InvalidError(
      `the handler returned while ${labelOf(call)} was running, and may have acted on a guess: ` +
        (isWait(call) ? "await every wait and sleep" : "wait for every step, and put timeouts inside its work"),
    );

    // A retry would get the step's real outcome, and keep what the handler has done without it.
    const hadToReturn = this.#handlerScope.endedBy || this.#job.wasLeaseLost || this.#stop.aborted;
    if (!hadToReturn) this.mistake = { error, isPermanent: true };
    throw error;
  }

  async #waitForRunning(): Promise<void> {
    while (this.#running.all.some(({ promise }) => promise)) {
      await Promise.all(this.#running.all.map(({ promise }) => promise?.ended));
      // Let the code that has awaited these steps continue, because it may call another.
      await nextTurn();
    }
  }

  #keyOf(name: string): string {
    return `${name}@${this.#job.effectKey}`;
  }
}

function isWait({ kind }: Call): boolean {
  return kind === "wait" || kind === "sleep";
}

function labelOf({ kind, name }: Call): string {
  if (kind === "once") return `the \`once\` with the key \`${name}\``;
  return typeof name === "string" ? `the ${kind} \`${name}\`` : `a ${kind}`;
}

/** @internal Quotes an argument of a command, if a shell needs that. */
export function shellWord(text: string): string {
  return /^[\w@%+=:,./-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
}
