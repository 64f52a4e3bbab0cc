// The steps and waits of a handler, which calls one at a time, and continues only with a stored
// outcome.
//
// A step is a `once` under a key of its job. It returns its stored value, or throws its stored
// failure. Any other error ends the attempt.
//
// A wait is one call, which returns its stored outcome or says that it is pending. A pending wait
// suspends the job, whose handler later runs again from the start.
//
// A patch or a retirement is one call too. It has no effect and uses up no name.
//
// This file makes the calls. `attempt.ts` decides whether they may begin, and what is reported.

import { type WorkOptions, runOnce, type StoredOutcome } from "../once/once.js";
import type { Attempt } from "../once/record.js";
import { jsonOrText } from "../once/results.js";
import type { Settlement, UnknownAttempt } from "../once/settle.js";
import { type KnownOptions, refuseSurplus, required, type Rest, split } from "../transport/arguments.js";
import type { Body, Calls } from "../transport/calls.js";
import { bootTime } from "../transport/clock.js";
import { currentScope, withContext } from "../transport/context.js";
import { shared } from "../transport/copies.js";
import { type Duration, millis, type Instant, isNegative, unixMillis } from "../transport/duration.js";
import { InvalidError, log, refused, RefusedError, warn } from "../transport/errors.js";
import { isInstance } from "../transport/thrown.js";
import { nextTurn } from "../transport/timers.js";
import { type AttemptState, type HandlerCall, Handover, labelOf } from "./attempt.js";
import type { Job } from "./job.js";
import { tenureCommand } from "../transport/commands.js";
import { placeholder } from "./placeholder.js";
import { WorkScope } from "./work-scope.js";

/** The options of `job.step`, for work that returns a `T`. */
// biome-ignore lint/suspicious/noExplicitAny: untyped options must fit work of any type
export interface StepOptions<T = any> extends Pick<WorkOptions<T>, "onUnknown" | "retryFor" | "failsWith" | "ttl"> {
  /** As for `once`. After `done` without a `result`, the step returns a placeholder. */
  settle?: ((attempt: UnknownAttempt) => StepSettlement<T> | Promise<StepSettlement<T>>) | undefined;
  /**
   * Marks a step that a deployment adds before existing ones. It may begin before a job's done
   * steps are replayed, and stops no job if a rollback removes it. It also runs for jobs that have
   * passed its place: to leave those out, use `job.patched`. Default: false.
   */
  inserted?: boolean | undefined;
}

const STEP_OPTIONS: KnownOptions<StepOptions> = {
  onUnknown: "other",
  retryFor: "other",
  failsWith: "other",
  ttl: "other",
  settle: "function",
  inserted: "boolean",
};

type StepSettlement<T> = Settlement<T> | { outcome: "done"; result?: never };

type WaitKind = "wait" | "sleep";

interface WaitResponse {
  state: "pending" | "received" | "timed-out" | "elapsed" | "not-begun";
  value: string;
}

/** @internal Lets `tenure-client/testing` crash a step between its work and its report. */
export const stepHooks = shared<{ afterWork?: (name: string, key: string) => Promise<void> }>("stepHooks", {});

/** The queues and error types that `warnOfRepeat` has reported. Step names would have no bound. */
const warnedFailures = shared("warnedFailures", new Set<string>());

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

/** @internal */
export class Steps {
  /** Gets the error for each step or wait that is called after a success or a suspension. */
  onLateCall: ((error: Error) => void) | undefined;
  readonly #calls: Calls;
  readonly #job: Job;
  readonly #recordScope: string;
  readonly #attempt: AttemptState;
  readonly #handlerScope: WorkScope;

  constructor(calls: Calls, job: Job, recordScope: string) {
    this.#calls = calls;
    this.#job = job;
    this.#recordScope = recordScope;
    this.#attempt = job.attemptState;
    this.#handlerScope = new WorkScope(this.#attempt);
  }

  /** Calls the handler, and waits for its last step. Throws if the attempt has ended. */
  async runHandler(handler: () => unknown): Promise<unknown> {
    let result: unknown;
    try {
      result = await this.#handlerScope.run(async () => handler());
      this.#attempt.requireNoneRunning(() => this.#job.wasLeaseLost);
      this.#attempt.noteResult();
    } finally {
      this.#attempt.noteHandlerReturned();
      await this.#drain();
    }

    this.#attempt.requireSuccess();
    return result;
  }

  start<T>(name: string, rest: Rest<StepOptions<T>, Attempt, T>): Promise<T> {
    const call: HandlerCall = { kind: "step", name };
    const promise = new StepPromise<T>((resolve) => resolve(this.#step(call, rest)));
    call.promise = promise;
    return promise;
  }

  startWait(kind: WaitKind, name: string, duration: Duration | 0, surplus: unknown[]): Promise<unknown> {
    return this.#startWait({ kind, name }, () => waitFields(kind, name, duration, surplus));
  }

  startSleepUntil(name: string, when: Instant, surplus: unknown[]): Promise<unknown> {
    return this.#startWait({ kind: "sleep", name }, () => sleepUntilFields(name, when, surplus));
  }

  startPatch(name: string, surplus: unknown[]): Promise<boolean> {
    return this.startWithoutWork({ kind: "patch", name }, async () => {
      checkNames("patched", [name]);
      refuseSurplus("patched", surplus, "give only a name, and branch on the result");
      return (await this.request<{ patched: boolean }>("/v1/jobs:patch", { name })).patched;
    });
  }

  startRetirement(names: string[]): Promise<void> {
    return this.startWithoutWork({ kind: "retire", name: names.map(String).join(", ") }, async () => {
      checkNames("retire", names);
      await this.request("/v1/jobs:retire", { names });
    });
  }

  /** Makes a call about this delivery. It outlasts an outage like the begin of a step. */
  request<T>(path: string, fields: Body): Promise<T> {
    const execution = this.#job.newExecution(this.#calls, {});
    return execution.run(() => this.#calls.repeat<T>(path, { ...this.#job.receipt, ...fields }));
  }

  /** Runs a request under the rules of a step, but does not claim its name. */
  startWithoutWork<T>(call: HandlerCall, request: () => Promise<T>): Promise<T> {
    const run = async () => {
      try {
        return await this.#handlerScope.runNested(labelOf(call), request);
      } catch (error) {
        this.#noteRefusal(call, error);
        throw error;
      }
    };

    const promise = new StepPromise<T>((resolve) => resolve(this.#track(call, run)));
    call.promise = promise;
    return promise;
  }

  /** Runs a `once` of the handler. Inside other work, it only counts as a part of that work. */
  async trackOnce<T>(key: string, run: () => Promise<T>): Promise<T> {
    // A shared limiter may run another job's call in the context of a step that has ended.
    if (currentScope() !== this.#handlerScope) return run();

    const call: HandlerCall = { kind: "once", name: key };
    this.#attempt.beginOnce(call);
    try {
      return await run();
    } finally {
      this.#attempt.noteOnceEnded(call);
    }
  }

  #startWait(call: HandlerCall, fields: () => Body): Promise<unknown> {
    const promise = new StepPromise((resolve) => resolve(this.#wait(call, fields)));
    call.promise = promise;
    return promise;
  }

  /** Runs a step or a wait, if it may begin. Any error but a stored failure ends the attempt. */
  async #track<T>(call: HandlerCall, run: () => Promise<T>): Promise<T> {
    this.#begin(call);
    try {
      // The caller may have no context, or that of another job.
      return await withContext({ scope: this.#handlerScope, work: this.#job.work }, run);
    } catch (error) {
      throw call.failure ?? this.#attempt.end(call, { error, isPermanent: false });
    } finally {
      this.#attempt.noteStepEnded();
    }
  }

  #begin(call: HandlerCall): void {
    const attempt = this.#attempt;
    try {
      attempt.beginStep(call, WorkScope.ofCaller(attempt)?.label);
    } catch (refusal) {
      if (attempt.reportsLateCalls) this.onLateCall?.(refusal as Error);
      throw refusal;
    }
  }

  /** Returns a step's stored value, or throws its stored failure. Other errors end the attempt. */
  async #step<T>(call: HandlerCall, rest: Rest<StepOptions<T>, Attempt, T>): Promise<T> {
    const outcome = await this.#track(call, async () => {
      const stored = await this.#runOrReplay(call, rest);
      this.#attempt.noteStoredOutcome();
      if (!("failure" in stored)) return stored;

      call.failure = stored.failure;
      throw stored.failure;
    });

    // A value that was not stored is withheld even from this attempt, so that all attempts agree.
    if ("missing" in outcome) return this.placeholder(call, this.#job.id) as T;
    return (outcome.isStored ? outcome.result : this.placeholder(call, this.#job.id, outcome.reason)) as T;
  }

  /** Runs a step as a `once` of the job, unless the job must stop or be handed over. */
  async #runOrReplay<T>(call: HandlerCall, rest: Rest<StepOptions<T>, Attempt, T>): Promise<StoredOutcome<T>> {
    const { name } = call;
    this.#attempt.claimName(call);
    const [{ onUnknown, retryFor, failsWith, settle, ttl, inserted }, work] = this.#splitOrEnd(call, rest);
    const lock = this.#attempt.takeNewLock();

    // A job is handed over only between steps, and when no `once` is running.
    const job = this.#job;
    job.refuseIfCancelled();
    if (this.#attempt.isHandoverDue(bootTime)) {
      await job.cancellation.waitForEffects();
      job.refuseIfCancelled();
      this.#handOverIfDue(call);
    }

    const key = this.#keyOf(name);
    const start = bootTime();
    let hasRun = false;
    const beforeWork = () => {
      // During the begin call, another step may have been refused, or a handover have become due.
      if (this.#attempt.endedBy) throw this.#attempt.endedBy;
      if (job.cancellation.effectsInProgress === 1) this.#handOverIfDue(call);
    };
    const afterWork = async () => {
      hasRun = true;
      await stepHooks.afterWork?.(name, key);
    };
    const warnOfRepeat = (errorType: string, doubt: string) => {
      if (onUnknown === "retry") this.#warnOfRepeat(call, errorType, doubt);
    };
    const fields = { job_id: job.id, job_token: job.token, under_lock: lock, ...(inserted && { inserted }) };
    const step = { name, fields, beforeWork, afterWork, warnOfRepeat };
    const options = { onUnknown, retryFor, failsWith, settle, ttl } as WorkOptions<T>;

    try {
      return await runOnce(this.#calls, { scope: this.#recordScope, key, step }, options, required(work));
    } catch (error) {
      // The work's own errors say nothing about the job.
      if (!hasRun) this.#noteRefusal(call, error);
      throw error;
    } finally {
      this.#attempt.noteStepDuration(bootTime() - start);
    }
  }

  /** Every later attempt would pass the same arguments, so a wrong one makes the job dead. */
  #splitOrEnd<T>(call: HandlerCall, rest: Rest<StepOptions<T>, Attempt, T>) {
    try {
      return split<StepOptions<T>, Attempt, T>("step", rest, STEP_OPTIONS);
    } catch (error) {
      throw this.#attempt.endForMistake(call, error as Error);
    }
  }

  #warnOfRepeat(call: HandlerCall, errorType: string, doubt: string): void {
    const { queue } = this.#job;
    const failure = JSON.stringify([queue, errorType]);
    if (warnedFailures.has(failure)) return;
    warnedFailures.add(failure);

    warn(
      `the failure of ${labelOf(call)} (${errorType}) would not count after an unknown outcome, ` +
        `because ${doubt}: after a timeout or a 5xx, a job of \`${queue}\` would use up its attempts. ` +
        "Give the step a `settle` function instead of `retry`, or throw your own error for the provider's " +
        "decline code, without the provider's error as its cause, and declare it with `failsWith`",
    );
  }

  /** Returns the stored outcome of a wait, or suspends the job. */
  async #wait(call: HandlerCall, fields: () => Body): Promise<unknown> {
    const resumesOnly = this.#attempt.hasKeylessChange;
    const { state, value } = await this.#track(call, async () => {
      this.#attempt.claimName(call);
      return this.#requestWait(call, () => ({ ...fields(), ...(resumesOnly && { resume_only: true }) }));
    });

    // The request knows nothing of a change that another branch has made meanwhile.
    const isBesideChange = !resumesOnly && this.#attempt.hasKeylessChange;
    this.#attempt.recheckWait(call);
    if (state === "not-begun" || isBesideChange) throw this.#attempt.endForKeylessChange(call);

    if (state === "pending") throw this.#attempt.suspend(call);
    return state === "received" ? jsonOrText(value) : undefined;
  }

  async #requestWait(call: HandlerCall, fields: () => Body): Promise<WaitResponse> {
    try {
      return await this.request<WaitResponse>("/v1/jobs:wait", fields());
    } catch (error) {
      this.#noteRefusal(call, error);
      throw error;
    }
  }

  /** Learns from the error of a call that could not begin. Throws if the job must end. */
  #noteRefusal(call: HandlerCall, error: unknown): void {
    const isMalformed = isInstance(error, RefusedError) && ["INVALID", "TOO_LARGE"].includes(error.code);
    if (isMalformed || isInstance(error, InvalidError)) throw this.#attempt.endForMistake(call, error);
    if (isInstance(error, RefusedError)) this.#job.noteRefusedStep(call.name, error);
  }

  #handOverIfDue(call: HandlerCall): void {
    if (!this.#attempt.isHandoverDue(bootTime)) return;

    const { label } = this.#job;
    if (this.#attempt.holdsLock) {
      log(`${label} is handed over before ${labelOf(call)}, so its lock is released between two steps`);
    }
    throw this.#attempt.end(call, { error: new Handover(), isPermanent: false });
  }

  /** Replaces a value that the job `ownerId` has not stored. Reading it makes this job dead. */
  placeholder(call: HandlerCall, ownerId: string, reason?: string): unknown {
    const { name } = call;
    const detail =
      `the step \`${name}\` is done, but its value was not stored: make the step return plain data, supply the value with ` +
      `\`${tenureCommand(this.#calls, "job reconcile", [ownerId], { step: name })} complete --body VALUE\`, ` +
      `and continue with \`${tenureCommand(this.#calls, "job retry", [this.#job.id])}\``;
    const problem = { detail, facts: {}, outcome: "none", retryable: false, retry_after_ms: "0" };

    return placeholder(name, () => {
      if (reason) {
        log(`the value of the step \`${name}\` cannot be stored: ${reason}. Return plain data, such as an id`);
      }
      const error = refused({ ...problem, code: "RESULT_NOT_RETAINED" });
      return this.#attempt.end(call, { error, isPermanent: true });
    });
  }

  /** Waits for what the handler has left running, and the report must not interrupt. */
  async #drain(): Promise<void> {
    const { currentStep, stop } = this.#attempt;
    if (currentStep) {
      await currentStep.promise?.ended;
      // Let the code that has awaited this step continue, because it may call another.
      await nextTurn();
    }

    // The report would abort a `once` that has outlasted a lost lease, a cancellation or a step.
    const { cancellation } = this.#job;
    if (stop.noticedLoss) await cancellation.waitForProtectedWork();
    if (stop.isRequested || this.#attempt.endedBy) await cancellation.waitForEffects();
  }

  #keyOf(name: string): string {
    return `${name}@${this.#job.effectKey}`;
  }
}

/** The fields of a wait. A duration that is computed from a past deadline counts as 0. */
function waitFields(kind: WaitKind, name: string, duration: Duration | 0, surplus: unknown[]): Body {
  refuseSurplus(kind, surplus, "give only a name and a duration");

  const timeout_ms =
    duration === 0 || isNegative(duration) ? 0 : millis(duration, kind === "wait" ? "timeout" : "sleep");
  return { name, timeout_ms, sleep: kind === "sleep" };
}

function sleepUntilFields(name: string, when: Instant, surplus: unknown[]): Body {
  refuseSurplus("sleepUntil", surplus, "give only a name and a date");

  return { name, sleep: true, until_unix_ms: Math.max(unixMillis(when, "sleepUntil"), 0) };
}

/** @internal */
export function checkNames(method: string, names: unknown[]): void {
  if (names.every((name) => typeof name === "string")) return;
  throw new InvalidError(`${method}: give each name as text, such as ${method}("charge")`);
}
