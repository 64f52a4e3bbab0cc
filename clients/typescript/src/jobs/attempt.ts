// The rules of one attempt at a job. Steps, leases and the worker report events here, and ask for
// decisions. Nothing in this file does IO.
//
//     running ---> ended ---> draining ---> closed
//        |                       ^
//        +-----------------------+
//
// - running: the handler may make changes, and begin steps and waits, one at a time.
// - ended: a step without a stored outcome, a pending wait, a handover or a mistake has ended the
//   attempt. That cause is reported whatever the handler returns. New steps and changes are
//   refused, and running work finishes.
// - draining: the handler has returned or thrown, but promises outlive their caller, so a step may
//   still be running. It finishes, and can still give the attempt a cause.
// - closed: the handler and all its steps have returned. Nothing more begins.
//
// A second state says how firmly the handler has been asked to stop. It may skip levels:
//
//     none ---> requested ---> stopped ---> abandoned
//
// - requested: the job is cancelled, but the signal waits until no step or `once` is running.
// - stopped: the signal is aborted, after that request, a time limit, or the end of the lease.
// - abandoned: the worker has given up on the handler. Node.js cannot end it, and its late return
//   may still complete the job, so the attempt closes only then.

import { isUnproven } from "../once/failures.js";
import type { Body } from "../transport/calls.js";
import type { HeldLock, LeaseOwner } from "../transport/context.js";
import {
  AttemptEndedError,
  type FailedError,
  InvalidError,
  type LostError,
  Reject,
  RetryableError,
} from "../transport/errors.js";
import { describeError, findCause, isInstance, withCauses } from "../transport/thrown.js";
import { isUsageError, releaseForStep, Snooze, uncaughtFailure } from "./job-failure.js";

const PARALLEL_HINT =
  "To work in parallel, enqueue a job for each item, or give each item its own `once` inside one step";
const LIMITER_HINT =
  "If jobs share a limiter, the call may be another job's: wrap the limiter's tasks in AsyncResource.bind";

/** How many steps an error lists by name. */
const LISTED_STEPS_MAX = 10;

export type Phase = "running" | "ended" | "draining" | "closed";
export type StopLevel = "none" | "requested" | "stopped" | "abandoned";

/** A step, a wait, a `once` outside of steps, a change of steps, or a read of a cleanup. */
export interface HandlerCall {
  readonly kind: "step" | "once" | "wait" | "sleep" | "patch" | "retire" | "outcome" | "received";
  readonly name: string;
  /** Not set for a `once`, which may outlive the handler. */
  promise?: { readonly isAwaited: boolean; readonly ended: Promise<void> };
  failure?: FailedError;
}

/** An error that has ended the attempt. */
export interface Ending {
  error: unknown;
  /** Whether every later attempt would end in the same way. */
  isPermanent: boolean;
}

/** The result of an attempt. `interrupted` means that the worker stopped without its handler. */
export type Outcome = "done" | "interrupted" | { release: Body } | FailedAttempt;

export interface FailedAttempt {
  error: unknown;
  isTimeout?: boolean;
  /** The handler returned, but may have stopped early. */
  isUnconfirmed?: boolean;
}

/** Ends an attempt between two steps, so that another worker continues the job. */
export class Handover extends Error {
  constructor() {
    super("the worker is stopping, and hands the job over");
  }
}

/** Whether the handler has been asked to stop, and whether it has seen that. */
export class StopState {
  #level: StopLevel = "none";
  /** The widest signal that the handler has taken. Only an abandonment aborts that of a lease. */
  #watchedSignal: "none" | "lease" | "job" = "none";
  #isSeen = false;
  /** A request to cancel the job. It is reported even if it arrives after another stop. */
  #request: Error | undefined;
  #noticedLoss: LostError | undefined;
  readonly #controller = new AbortController();

  get level(): StopLevel {
    return this.#level;
  }

  get isStopped(): boolean {
    return this.#level === "stopped" || this.#level === "abandoned";
  }

  get isRequested(): boolean {
    return this.#request !== undefined;
  }

  /** An end of the lease on this worker's clock. Once noticed, no renewal takes it back. */
  get noticedLoss(): LostError | undefined {
    return this.#noticedLoss;
  }

  /** The handler's signal, for the client's own use. */
  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  /** Why the handler is cancelled, if it is. */
  get reason(): Error | undefined {
    return this.signal.reason ?? this.#noticedLoss ?? this.#request;
  }

  /** What a normal return of the handler means. */
  get completion(): "done" | "gave-up" | "unconfirmed" {
    if (this.#isSeen) return "gave-up";
    if (this.#watchedSignal === "job" && this.signal.aborted) return "unconfirmed";
    if (this.#watchedSignal === "lease" && this.#level === "abandoned") return "unconfirmed";
    return "done";
  }

  request(reason: Error): void {
    this.#request ??= reason;
    if (this.#level === "none") this.#level = "requested";
  }

  /** Records that no step or `once` is in progress, which turns a request into a stop. */
  noteIdle(): void {
    if (this.#request) this.stop(this.#request);
  }

  stop(reason: Error): void {
    if (!this.isStopped) this.#level = "stopped";
    this.#controller.abort(reason);
  }

  abandon(): void {
    this.#level = "abandoned";
  }

  noticeLoss(loss: LostError): void {
    this.#noticedLoss ??= loss;
  }

  /** Spares a handler that cannot have noticed the loss: it may continue after the next renewal. */
  interruptForLoss(loss: LostError): void {
    if (this.#watchedSignal === "job") this.noticeLoss(loss);
    if (this.#noticedLoss) this.#controller.abort(loss);
  }

  noteSignalTaken(kind: "lease" | "job"): void {
    if (this.#watchedSignal !== "job") this.#watchedSignal = kind;
  }

  /** Records that the handler has certainly learned that it should stop. */
  noteSeen(): void {
    this.#isSeen = true;
  }
}

/** One run of a handler. The public `Attempt` is one run of the work of a step or `once`. */
export class AttemptState implements LeaseOwner {
  readonly label: string;
  readonly stop = new StopState();
  readonly #maxAttempts: number;
  readonly #onEnd: (error: Error) => void;
  #phase: Phase = "running";
  /** The report of an abandoned handler can come in any phase. */
  #isReported = false;
  /** The handler's result. A late step can overturn it until it is accepted. */
  #result: "none" | "returned" | "accepted" = "none";

  // Why the attempt has ended. A mistake overrides an ending, which overrides a suspension.
  #endedBy: AttemptEndedError | undefined;
  #mistake: Ending | undefined;
  #ending: Ending | undefined;
  #suspendedFor: string | undefined;

  // What the handler has called.
  /** The steps and waits, by name. */
  readonly #begun = new Map<string, HandlerCall>();
  /** The calls without a name of their own whose promise a handler could take for a value. */
  readonly #questions: HandlerCall[] = [];
  /** The step, wait or other call without work that is in progress. */
  #currentStep: HandlerCall | undefined;
  readonly #runningOnces = new Set<HandlerCall>();
  /** The first call with a key outside of steps. No wait may follow it. */
  #keyedCall: string | undefined;
  /** The first change outside of steps that a restart would repeat. No new wait may follow it. */
  #keylessChange: string | undefined;

  // What a cleanup has asked about its ended job.
  #unaskedSteps: readonly string[] = [];
  /** The first question about a step that never began. */
  #missedStep: HandlerCall | undefined;

  // What it holds. A lock counts until its release, even if it is lost.
  readonly #locks = new Set<HeldLock>();
  /** The exclusive locks under which the handler has not called a step yet. */
  readonly #newLocks = new Set<HeldLock>();
  readonly #holds = new Set<object>();
  readonly #abandonListeners = new Set<() => void>();

  // What decides a handover.
  #graceDeadline: number | undefined;
  #longestStepMs = 0;
  #hasStoredOutcome = false;

  /** `onEnd` gets each error that ends the attempt, before the handler does. */
  constructor(label: string, maxAttempts: number, onEnd: (error: Error) => void) {
    this.label = label;
    this.#maxAttempts = maxAttempts;
    this.#onEnd = onEnd;
  }

  // The phases.

  get phase(): Phase {
    return this.#phase;
  }

  get hasHandlerReturned(): boolean {
    return this.#phase === "draining" || this.#phase === "closed";
  }

  get isClosed(): boolean {
    return this.#phase === "closed";
  }

  get isSuspended(): boolean {
    return this.#suspendedFor !== undefined;
  }

  /** Whether a step comes too late to make the job dead, so that only a report shows it. */
  get reportsLateCalls(): boolean {
    return this.#result === "accepted" || (this.hasHandlerReturned && this.isSuspended);
  }

  /** The first error that has ended the attempt, as the handler got it. */
  get endedBy(): AttemptEndedError | undefined {
    return this.#endedBy;
  }

  /** This lasts until the report, because a branch of `Promise.all` may reach its `catch` late. */
  get refusesChanges(): boolean {
    const isOver = this.hasHandlerReturned && this.#isReported;
    return this.#endedBy !== undefined && !isOver;
  }

  /** Ends the attempt because a call has no stored outcome. Returns the error for the handler. */
  end(call: HandlerCall, ending: Ending): Error {
    const cause = ending.error;
    if (this.#endedBy && cause === this.#endedBy) return this.#endedBy;

    this.#ending ??= ending;
    return this.#endWith(`${labelOf(call)} has ended this attempt: ${describeError(cause)}`, { cause });
  }

  /** Like `end`, for a mistake that no retry can cure. The job becomes a dead letter. */
  endForMistake(call: HandlerCall, problem: string | Error): Error {
    const ending = { error: typeof problem === "string" ? new InvalidError(problem) : problem, isPermanent: true };
    this.#mistake ??= ending;
    return this.end(call, ending);
  }

  /** Ends the attempt because a wait is pending. */
  suspend(wait: HandlerCall): Error {
    this.#suspendedFor = wait.name;

    const error = this.#endWith(`${labelOf(wait)} has suspended the job, whose handler will run again`);
    error.isExpected = true;
    return error;
  }

  /** Records that the handler has returned normally, and has no step running. */
  noteResult(): void {
    if (!this.#endedBy && this.stop.completion === "done") this.#result = "returned";
  }

  noteHandlerReturned(): void {
    this.#phase = "draining";
  }

  close(): void {
    this.#phase = "closed";
  }

  noteReported(): void {
    this.#isReported = true;
  }

  #endWith(message: string, options?: ErrorOptions): AttemptEndedError {
    const error = new AttemptEndedError(message, options);
    this.#endedBy ??= error;
    if (this.#phase === "running") this.#phase = "ended";

    this.#onEnd(error);
    return error;
  }

  // The calls of the handler.

  get currentStep(): HandlerCall | undefined {
    return this.#currentStep;
  }

  /**
   * Begins a step or a call without work, or throws if the handler must not call it now.
   * `enclosingWork` is the label of the step or `once` that has made the call, if any.
   */
  beginStep(call: HandlerCall, enclosingWork?: string): void {
    if (enclosingWork) {
      const advice = "steps and waits run one at a time, so move it out into the handler";
      throw this.endForMistake(call, `${labelOf(call)} is inside ${enclosingWork}: ${advice}`);
    }

    const refusal = this.refusalOf(call);
    if (refusal) throw refusal;

    if (this.#currentStep) {
      const advice = `steps and waits run one at a time, so await each before you call the next. ${PARALLEL_HINT}`;
      throw this.endForMistake(call, `${labelOf(call)} runs beside ${labelOf(this.#currentStep)}: ${advice}`);
    }

    this.#requireQuestionsAwaited();
    if (call.kind === "patch" || call.kind === "received") this.#questions.push(call);

    if (isWait(call)) this.#requireSuspendable(call);
    if (call.kind === "step") {
      this.#requireWaitsAwaited();
      this.#requireNoMissedStep();
    }
    this.#currentStep = call;
  }

  noteStepEnded(): void {
    this.#currentStep = undefined;
  }

  /** Begins a `once` outside of steps, or throws if it would overlap a wait. */
  beginOnce(once: HandlerCall): void {
    const step = this.#currentStep;
    if (step && isWait(step) && !this.#endedBy) throw this.endForMistake(once, overlapMistake(labelOf(step), once));

    this.noteKeyedCall("once");
    this.#runningOnces.add(once);
  }

  noteOnceEnded(once: HandlerCall): void {
    this.#runningOnces.delete(once);
  }

  noteKeyedCall(method: string): void {
    this.#keyedCall ??= method;
  }

  noteKeylessChange(description: string): void {
    this.#keylessChange ??= description;
  }

  /** Why the handler itself must not begin this step or wait, if the phase forbids it. */
  refusalOf(call: HandlerCall): Error | undefined {
    if (!this.hasHandlerReturned) return this.#endedBy;

    // A `catch` around a wait runs before the handler ends, so this call is another branch's.
    const event = this.isSuspended ? `its job was suspended for \`${this.#suspendedFor}\`` : "its handler had ended";
    const problem =
      `${labelOf(call)} was called after ${event}, and has not run: ` +
      "steps and waits run one at a time, so await each in the handler itself";
    if (this.#result === "returned") return this.endForMistake(call, problem);

    const error = this.#endWith(problem);
    if (!this.reportsLateCalls) return this.#endedBy;

    error.isExpected = true;
    return error;
  }

  /** Throws if the name of a step or wait is invalid, or has been used before. */
  claimName(call: HandlerCall): void {
    const { kind, name } = call;
    if (typeof name !== "string") throw this.endForMistake(call, `${kind}: give its name first, such as "charge"`);
    if (this.#begun.has(name)) {
      const hint = "In a loop, add the item's id to the name";
      throw this.endForMistake(call, `${kind}: \`${name}\` is used twice in this attempt. ${hint}`);
    }
    this.#begun.set(name, call);
  }

  // A wait must stand alone: nothing may run beside it, and the handler may hold nothing that a
  // suspension would end. This applies even if the value is already there, so that the first test
  // shows a mistake. A branch that is busy with other IO is invisible, until it calls a step.

  /** Throws if another branch has ended the attempt, or taken a lock, during a wait's request. */
  recheckWait(wait: HandlerCall): void {
    if (this.hasHandlerReturned) this.#endWith(`${labelOf(wait)} has outlived its handler: await it`);
    if (this.#endedBy) throw this.#endedBy;
    this.#requireSuspendable(wait);
  }

  /** If so, a wait may only continue. A job that is already asleep must not die of a new rule. */
  get hasKeylessChange(): boolean {
    return this.#keylessChange !== undefined;
  }

  endForKeylessChange(wait: HandlerCall): Error {
    return this.endForMistake(
      wait,
      `${labelOf(wait)} follows ${this.#keylessChange} outside of a step: the handler restarts after every wait, ` +
        `and would repeat the call. Move the call into a step. ${LIMITER_HINT}`,
    );
  }

  #requireSuspendable(wait: HandlerCall): void {
    const mistake = this.#suspensionMistake(labelOf(wait));
    if (mistake) throw this.endForMistake(wait, mistake);
  }

  /** Describes what a suspension would break, if anything. */
  #suspensionMistake(wait: string): string | undefined {
    const [once] = this.#runningOnces;
    if (once) return overlapMistake(wait, once);

    if (this.#holds.size > 0) {
      return `${wait} would cancel an unconfirmed reservation: move the wait out of it, or confirm first`;
    }
    if (this.holdsLock) {
      return (
        `${wait} begins while the handler holds a lock, which a suspension would release: release the lock first. ` +
        "To keep other jobs out, give them the same `group`"
      );
    }
    if (this.#keyedCall) {
      return (
        `${wait} follows \`${this.#keyedCall}\` with a key outside of a step: the key can expire during the wait, ` +
        "and the restarted handler would repeat the call. Move the call into a step. " +
        LIMITER_HINT
      );
    }
    return undefined;
  }

  #requireWaitsAwaited(): void {
    const forgotten = [...this.#begun.values()].find((call) => isWait(call) && !call.promise?.isAwaited);
    if (!forgotten) return;

    const hint = "await it where its outcome is needed. A value that arrives earlier is kept";
    throw this.endForMistake(forgotten, `${labelOf(forgotten)} is not awaited: ${hint}`);
  }

  /** A promise is true, and is not `undefined`, so the handler has taken a branch at random. */
  #requireQuestionsAwaited(): void {
    const forgotten = this.#questions.find(({ promise }) => !promise?.isAwaited);
    if (!forgotten) return;

    throw this.endForMistake(forgotten, `${labelOf(forgotten)} is not awaited: await it where its outcome is needed`);
  }

  // A cleanup that misses a step must ask about all the others.

  /** Records that this is a cleanup, whose ended job has begun these steps. */
  noteEndedSteps(names: readonly string[]): void {
    this.#unaskedSteps = names;
  }

  noteAsked(question: HandlerCall, { neverBegan }: { neverBegan: boolean }): void {
    this.noteIgnored([question.name]);
    if (neverBegan) this.#missedStep ??= question;
  }

  noteIgnored(names: readonly string[]): void {
    this.#unaskedSteps = this.#unaskedSteps.filter((name) => !names.includes(name));
  }

  /** A misspelt name looks like a step that never began. The real step is then left over. */
  #requireNoMissedStep(): void {
    const missed = this.#missedStep;
    if (!missed || this.#unaskedSteps.length === 0) return;

    const names = this.#unaskedSteps.map((name) => `\`${name}\``);
    let listed = names.slice(0, LISTED_STEPS_MAX).join(", ");
    if (names.length > LISTED_STEPS_MAX) listed += ` and ${names.length - LISTED_STEPS_MAX} more`;

    throw this.endForMistake(
      missed,
      `the step \`${missed.name}\` never began, but the cleanup has not asked about ${listed}, ` +
        `which did. If \`${missed.name}\` is misspelt, correct it. ` +
        "Otherwise ask about each of those steps too, by its name, " +
        "or pass those that need no undoing to `job.ended.ignore`",
    );
  }

  // The handover.

  /** Records that half of the worker's grace period, which ends at `deadline`, has passed. */
  requestHandover(deadline: number): void {
    this.#graceDeadline = deadline;
  }

  noteStepDuration(ms: number): void {
    this.#longestStepMs = Math.max(this.#longestStepMs, ms);
  }

  noteStoredOutcome(): void {
    this.#hasStoredOutcome = true;
  }

  /**
   * A handover repeats the code outside of steps, which a job with one attempt does not allow. It
   * would also cancel an open hold, whose units may have been paid for. It releases a lock only if
   * the end of the grace period might otherwise interrupt the next step.
   */
  isHandoverDue(now: () => number): boolean {
    if (this.#graceDeadline === undefined || !this.#hasStoredOutcome) return false;
    if (this.#maxAttempts === 1 || this.#holds.size > 0) return false;

    const hasTimeForStep = this.#graceDeadline - now() > this.#longestStepMs;
    return !(this.holdsLock && hasTimeForStep);
  }

  // The leases of the handler.

  get holdsLock(): boolean {
    return [...this.#locks].some(({ session }) => !session.wasEnded);
  }

  get isAbandoned(): boolean {
    return this.stop.level === "abandoned";
  }

  noteLock(lock: HeldLock): void {
    this.#locks.add(lock);
    if (lock.refusesSteps) this.#newLocks.add(lock);
  }

  /**
   * Names an exclusive lock if the step that begins now is the first under it. Refusing a later
   * step would leave the work under the lock half done.
   */
  takeNewLock(): string | undefined {
    const lock = [...this.#newLocks].find(({ session }) => !session.wasEnded);
    this.#newLocks.clear();
    return lock?.name;
  }

  noteHold(hold: object): void {
    this.#holds.add(hold);
  }

  noteRelease(lockOrHold: object): void {
    this.#locks.delete(lockOrHold as HeldLock);
    this.#newLocks.delete(lockOrHold as HeldLock);
    this.#holds.delete(lockOrHold);
  }

  noteCheck(): void {
    if (this.isAbandoned) this.stop.noteSeen();
  }

  noteSignal(): void {
    this.stop.noteSignalTaken("lease");
  }

  onAbandon(endLease: () => void): void {
    this.#abandonListeners.add(endLease);
  }

  offAbandon(endLease: () => void): void {
    this.#abandonListeners.delete(endLease);
  }

  /** Gives up on the handler or, once the attempt is closed, on what it has left running. */
  abandon(): void {
    if (!this.isClosed) this.stop.abandon();
    for (const endLease of this.#abandonListeners) endLease();
  }

  // What is reported.

  /** No result counts if the handler has stopped waiting for a step, as in `Promise.race`. */
  requireNoneRunning(wasLeaseLost: () => boolean): void {
    const call = this.#currentStep;
    if (!call) return;

    const error = new InvalidError(
      `the handler returned while ${labelOf(call)} was running, and may have acted on a guess: ` +
        (isWait(call) ? "await every wait and sleep" : "wait for every step, and put timeouts inside its work"),
    );

    // A retry would get the step's real outcome, and keep what the handler has done without it.
    const hadToReturn = this.#endedBy || wasLeaseLost() || this.stop.signal.aborted;
    if (!hadToReturn) this.#mistake = { error, isPermanent: true };
    throw error;
  }

  /** Throws unless the handler's result counts, now that all of its steps have returned. */
  requireSuccess(): void {
    if (this.#endedBy) throw this.#endedBy;
    this.#requireWaitsAwaited();
    this.#requireQuestionsAwaited();
    // A handler that has given up on request had no chance to ask its remaining questions.
    if (this.stop.completion !== "gave-up") this.#requireNoMissedStep();

    // A stored failure that the handler has never awaited is reported, but starts no cleanup.
    for (const { failure, promise } of this.#begun.values()) {
      if (!failure || promise?.isAwaited) continue;
      this.#mistake = { error: failure, isPermanent: true };
      throw failure;
    }
    this.#result = "accepted";
  }

  /** Decides what an error means for the job. `timeout` is set if the time limit has passed. */
  outcomeOf(thrown: unknown, timeout?: Error): Exclude<Outcome, "done"> {
    // A handler is abandoned either after its time limit, or after the grace period.
    const isHandlerRunning = this.isAbandoned && !this.#mistake;
    if (isHandlerRunning && thrown !== timeout) return "interrupted";

    // A step's error overrides what the handler has thrown. But the report of an abandoned
    // handler must say that it is still running.
    const ending = isHandlerRunning ? undefined : this.#decisiveEnding;
    const error = ending ? ending.error : thrown;

    // A suspension, a handover or a snooze does not use an attempt.
    if (this.isSuspended && !ending && !isHandlerRunning) return { release: { suspend: true } };
    if (ending && findCause(error, Handover)) return { release: { stopping: true } };
    const snooze = findCause(error, Snooze);
    if (snooze) return { release: { delay_ms: snooze.delayMs } };

    if (this.isDecision(error)) return { error };

    // After the time limit, an error counts as a timeout, unless the job was cancelled or lost
    // before that.
    const stopReason = this.stop.reason;
    if (timeout && (error === timeout || stopReason === timeout)) {
      // Keep an unrelated error of the handler, which may explain the delay.
      const reported = withCauses(error).includes(timeout)
        ? timeout
        : Object.assign(new DOMException(timeout.message, timeout.name), { cause: error });
      return { error: reported, isTimeout: true };
    }

    // If a step cannot begin yet, the job waits for it in the queue.
    const release = releaseForStep(error);
    return release && !stopReason ? { release } : { error };
  }

  /** Whether an error says what must happen to the job, even after its time limit. */
  isDecision(error: unknown): boolean {
    return this.isPermanent(error) || findCause(error, RetryableError)?.delayMs !== undefined;
  }

  /** Whether an error makes the job a dead letter at once. */
  isPermanent(error: unknown): boolean {
    const ending = this.#decisiveEnding;
    if (ending) return ending.isPermanent && ending.error === error;
    return (isInstance(error, Reject) && !isUnproven(error)) || uncaughtFailure(error) !== undefined;
  }

  /** Whether an error is the handler's own `Reject` or an uncaught failure, without any mistake. */
  isRejection(error: unknown): boolean {
    if (this.#decisiveEnding || isUsageError(error)) return false;
    if (uncaughtFailure(error)) return true;

    // A handler that has forgotten an `await` may have rejected the job because of that.
    const isAllAwaited = [...this.#begun.values(), ...this.#questions].every(({ promise }) => promise?.isAwaited);
    return isInstance(error, Reject) && !isUnproven(error) && isAllAwaited;
  }

  /** Whether any step has begun since this one threw its failure. */
  hasStepsAfterFailure(name: string): boolean {
    const step = this.#begun.get(name);
    return step?.failure !== undefined && step !== [...this.#begun.values()].at(-1);
  }

  /** The error that is reported instead of what the handler has thrown. */
  get #decisiveEnding(): Ending | undefined {
    return this.#mistake ?? this.#ending;
  }
}

function isWait({ kind }: HandlerCall): boolean {
  return kind === "wait" || kind === "sleep";
}

export function labelOf({ kind, name }: HandlerCall): string {
  if (kind === "once") return `the \`once\` with the key \`${name}\``;
  if (kind === "outcome") return `the outcome of \`${String(name)}\``;
  if (kind === "received") return `the value of \`${String(name)}\``;
  if (kind === "retire") return `the retirement of \`${name}\``;
  return typeof name === "string" ? `the ${kind} \`${name}\`` : `a ${kind}`;
}

/** Describes the mistake of a wait, given by its label, that overlaps a `once`. */
function overlapMistake(wait: string, once: HandlerCall): string {
  return (
    `${wait} runs beside ${labelOf(once)}: a wait must stand alone, so finish the \`once\` first, and then wait. ` +
    "A value that arrives early is kept"
  );
}
