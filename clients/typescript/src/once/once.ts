// Work that runs once for each key, on whichever machine begins it first.
//
// Each run is an attempt on an idempotency record, which stores the result. Work in another system
// can still happen twice: if the process dies before it can store the result, only that system
// knows whether the work was done. So send it `attempt.effectKey`.

import { types } from "node:util";

import { PROCESS } from "../leases/session.js";
import type { KnownOptions } from "../transport/arguments.js";
import type { Body, Calls } from "../transport/calls.js";
import { currentScope } from "../transport/context.js";
import { type Duration, millisOr, retentionMillis, type Wait, waitMillis } from "../transport/duration.js";
import { type FailedError, InvalidError, log, named, NotRetainedError, Reject, warn } from "../transport/errors.js";
import { alive } from "../transport/signals.js";
import { describeError, errorType, isInstance, orElse } from "../transport/thrown.js";
import { Span } from "../transport/tracing.js";
import { BegunWork, Execution } from "./begun-work.js";
import {
  declaredErrors,
  doubtAbout,
  doubtInRepeat,
  encodeFailure,
  failedError,
  type FailsWith,
  markUnproven,
  truncate,
  UNPROVEN,
} from "./failures.js";
import { markEscaped, nextRun, showsNothingDone } from "./outcome.js";
import { Attempt, ATTEMPT_TTL_MS, begin, type Failure, type RecordName, type Replay } from "./record.js";
import { decode, encode, fingerprintOf, headerOf, refuseConversion } from "./results.js";
import { type SettleHook, type Settlement, type UnknownAttempt, retryPeriodMillis, unknownPolicy } from "./settle.js";

/** Servers keep only this much of the reason for an unknown outcome. */
const REASON_BYTES_MAX = 256;

/** The options of `once`, for work that returns a `T`. */
// biome-ignore lint/suspicious/noExplicitAny: untyped options must fit work of any type
export interface OnceOptions<T = any> extends WorkOptions<T> {
  /**
   * Names the kind of work, such as `"charge"`. The same key in another scope is other work, so
   * never change it. Keys that were stored without a scope are in the scope `""`.
   */
  scope: string;
}

/** How the work of `once` or of a step runs. */
// biome-ignore lint/suspicious/noExplicitAny: untyped options must fit work of any type
export interface WorkOptions<T = any> {
  /**
   * What the work is about, such as its amount: text, bytes, or a value for JSON. A call with the
   * same key and another fingerprint throws a `MismatchError`. Default: none. As a missing value
   * would turn this check off, `undefined` and `null` are refused.
   */
  fingerprint?: unknown;
  /** How soon others notice that the process has died. Default: 15 s. */
  ttl?: Duration | undefined;
  /**
   * How long to wait while another caller does the work. By default, the call throws an
   * `InFlightError` at once.
   */
  wait?: Wait | undefined;
  /**
   * What the next caller does if the outcome is unknown, because the work threw or its process
   * died. `ask` throws a `NeedsReconcileError` until someone has decided, `retry` does the work
   * again, perhaps for the second time. `skip` considers it done after a death, and is like `ask`
   * after an error. Default: `ask`.
   */
  onUnknown?: "ask" | "retry" | "skip" | undefined;
  /**
   * How long `retry` repeats the work, counted from the first attempt whose outcome is still
   * unknown: at least a second, or `Infinity`. After that, it is like `ask`. A later call cannot
   * extend it. Default: 23 h, because many providers forget a key after 24.
   */
  retryFor?: Duration | number | undefined;
  /**
   * The errors that prove that the work has failed for good, such as a declined card. Such a
   * failure is stored, and every caller gets a `FailedError`, including the first. An error never
   * matches if it is or wraps a timeout, a broken connection, a 5xx or an error of Tenure.
   *
   * After an unknown outcome, it counts only with the HTTP status 402, or with no status at all.
   * A database's constraint error never counts then: the earlier attempt may have caused it.
   */
  failsWith?: FailsWith | undefined;
  /**
   * Decides an earlier attempt's unknown outcome instead of a person, by asking the provider or the
   * ledger. For a day after a restore, it is also asked before the work of a new key. Requires
   * `onUnknown: "ask"`.
   */
  settle?: ((attempt: UnknownAttempt) => Settlement<T> | Promise<Settlement<T>>) | undefined;
  /**
   * How long the key is remembered: at least a minute, or `Infinity`. A later call can extend it,
   * but not shorten it. Default: 30 days.
   */
  retention?: Duration | number | undefined;
  /** Ends the wait. */
  signal?: AbortSignal | undefined;
}

/** @internal */
export const ONCE_OPTIONS: KnownOptions<OnceOptions> = {
  scope: "other",
  fingerprint: "other",
  ttl: "other",
  wait: "other",
  onUnknown: "other",
  retryFor: "other",
  failsWith: "other",
  settle: "function",
  retention: "other",
  signal: "object",
};

/** The outcome of work that runs once. */
export interface Once<T> {
  /** Whether this call did the work. */
  ran: boolean;
  /**
   * With `onUnknown: "skip"`: the outcome of the work is unknown, so it may not be done. The result
   * is then `undefined`.
   */
  unconfirmed: boolean;
  /**
   * What the work returned, now or the first time. Every caller gets the stored form, in which a
   * `Date` is text. Reading it throws a `NotRetainedError` if an earlier call could not store it.
   */
  readonly result: T | undefined;
}

/** The record of some work. */
interface Target extends RecordName {
  step?: {
    name: string;
    /** The further fields of its begin call. */
    fields: Body;
    beforeWork(): void;
    afterWork(): Promise<void>;
    /** Called after storing a failure that would not have counted after an unknown outcome. */
    warnOfRepeat(errorType: string, doubt: string): void;
  };
}

type TargetName = { key: string; step?: { name: string } };

type Work<T> = (attempt: Attempt) => T | Promise<T>;

/** A failure is returned, so that it cannot be mistaken for that of a nested call. */
export type StoredOutcome<T> =
  | (Once<T> & { isStored: boolean; reason?: string | undefined })
  | { failure: FailedError }
  | { missing: NotRetainedError };

export async function once<T>(
  calls: Calls,
  name: RecordName,
  options: WorkOptions<T>,
  work: Work<T>,
): Promise<Once<T>> {
  const run = () => runOnce(calls, name, options, work);
  const job = BegunWork.current()?.job;
  const outcome = await (job ? job.trackOnce(name.key, run) : run());
  if ("failure" in outcome) throw outcome.failure;
  if ("missing" in outcome) return withoutResult(outcome.missing);

  const { ran, unconfirmed, result } = outcome;
  return { ran, unconfirmed, result };
}

/** Runs or replays the work of a step or of `once`. Throws unless its outcome is stored. */
export async function runOnce<T>(
  calls: Calls,
  target: Target,
  options: WorkOptions<T>,
  work: Work<T>,
): Promise<StoredOutcome<T>> {
  if (types.isGeneratorFunction(work as unknown)) {
    throw new InvalidError("the function is a generator, so nothing of it would run: use an async function");
  }
  if (work.length > 1) {
    const example = "(attempt) => pay(order, attempt.effectKey)";
    throw new InvalidError(`the function has ${work.length} parameters, but gets only one: write ${example}`);
  }

  const { key, step } = target;
  const attributes = { "tenure.once.key": key, "tenure.once.ran": false };
  const span = new Span(step ? `step ${step.name}` : "once", "INTERNAL", attributes);
  if (step) span.set("tenure.step.name", step.name);

  const workInSpan = (attempt: Attempt) => {
    span.set("tenure.once.ran", true);
    return span.run(() => work(attempt));
  };

  const job = BegunWork.current()?.job;
  const isExpected = (error: unknown) => job?.isPostponedBy(error) === true;
  return span.endAfter(async () => {
    const execution = job ? job.newExecution(calls, options) : new Execution(calls, options);
    const call = () => runOrReplay(calls, target, options, execution, workInSpan);

    const scope = currentScope();
    const label = step ? `the step \`${step.name}\`` : "a `once`";
    const outcome = await (scope ? scope.runNested(label, () => execution.run(call)) : execution.run(call));
    if ("failure" in outcome) span.fail(outcome.failure);
    return outcome;
  }, isExpected);
}

/** Begins the key. If that grants an attempt, it runs the work and reports how that has ended. */
async function runOrReplay<T>(
  calls: Calls,
  target: Target,
  options: WorkOptions<T>,
  execution: Execution,
  work: Work<T>,
): Promise<StoredOutcome<T>> {
  const { step, ...name } = target;
  const { settle, signal } = options;
  const isDeclared = declaredErrors(options.failsWith);
  const settings = beginSettings(target, options);
  const hook = settle && settleHook(target, execution, settle);

  // Get an attempt, or else the outcome of an earlier one, whose result may not have been stored.
  let attempt: Attempt | Replay;
  try {
    attempt = await named("once", begin(calls, name, settings, waitMillis(options.wait), hook, signal));
  } catch (error) {
    if (!(error instanceof NotRetainedError)) throw error;
    if (error.facts.failed !== "true") return { missing: error };
    return { failure: failedError(calls, name, step?.name, Number(error.facts.status)) };
  }
  if (!(attempt instanceof Attempt)) return replayed(calls, target, attempt);
  attempt.isStep = step !== undefined;

  // The begin may have taken long. If the work must no longer start, free the key.
  try {
    await execution.confirmLeases(attempt);
    execution.checkBeforeWork(attempt);
    step?.beforeWork();
  } catch (error) {
    await attempt.fail({ nothing_ran: true }).catch(() => {});
    throw error;
  }

  const run = nextRun();
  let result: T;
  try {
    result = await execution.runWork(attempt, () => alive(() => work(attempt))).finally(step?.afterWork);
    currentScope()?.refuseIfEnded();
  } catch (thrown) {
    // After a mistake in the work, such as a nested step, nothing that it returns or throws counts.
    const error = currentScope()?.endedBy ?? thrown;
    const verdict = isAbortReason(error, signal) ? "unknown" : judge(target, attempt, error, run, isDeclared);
    if (verdict === "failed") {
      const stored = await storeFailure(calls, target, attempt, error);
      const doubt = doubtInRepeat(error, isDeclared);
      if (doubt) step?.warnOfRepeat(stored.failure.type || "error", doubt);
      return stored;
    }

    if (verdict === "unproven") markUnproven(error);

    const hint = verdict === "unproven" ? UNPROVEN : "";
    const reason = truncate(describeError(error), REASON_BYTES_MAX - hint.length) + hint;
    const failure: Failure = verdict === "not-done" ? { retryable: true } : { unknown: true, reason };
    // Wait while the lease lasts, because the error may end the process, and the backlog with it.
    await attempt.fail(failure, () => !attempt.isLost).catch(() => {});
    markEscaped(error);
    throw error;
  }

  return storeResult(target, attempt, result);
}

/** @internal */
export function settleHook(target: TargetName, execution: Execution, settle: SettleHook["ask"]): SettleHook {
  return {
    ask: (unknown) => execution.work.run(() => settle(unknown)),
    encode: (found) => encodeSettled(target, found),
    encodeFailure,
  };
}

/** The options as fields of the begin call. */
function beginSettings({ step }: Target, options: WorkOptions): Body {
  const { fingerprint, retention } = options;
  return {
    attempt_ttl_ms: millisOr(options.ttl, "ttl", ATTEMPT_TTL_MS),
    retention_ms: retentionMillis(retention, "retention"),
    fingerprint: fingerprint === undefined ? undefined : fingerprintOf(fingerprint),
    on_unknown: unknownPolicy(options),
    retry_for_ms: retryPeriodMillis(options),
    note: `${PROCESS.host}/${PROCESS.pid}`,
    ...step?.fields,
  };
}

function replayed<T>(
  calls: Calls,
  { step, ...name }: Target,
  { result, failed, unconfirmed }: Replay,
): StoredOutcome<T> {
  if (failed) return { failure: failedError(calls, name, step?.name, result.status, result) };

  const isStored = headerOf(result, "tenure-value") !== "none";
  return { ran: false, unconfirmed, result: unconfirmed ? undefined : (decode(result) as T), isStored };
}

/** An interrupted `fetch` throws the signal's reason, which may be the error of other work. */
function isAbortReason(error: unknown, signal: AbortSignal | undefined): boolean {
  if (!signal?.aborted) return false;
  return error === signal.reason || orElse(false, () => (error as Error).cause === signal.reason);
}

/** Decides what an error says about the work, and logs why it is not a failure. */
function judge(
  { key, step }: Target,
  attempt: Attempt,
  error: unknown,
  run: number,
  isDeclared: (error: unknown) => boolean,
): "not-done" | "failed" | "unknown" | "unproven" {
  if (showsNothingDone(error, run)) return "not-done";

  const subject = step ? `the step \`${step.name}\`` : `\`${key}\``;
  const unknown = `the outcome of ${subject} is unknown after its ${errorType(error) ?? "error"}`;
  const doubt = doubtAbout(error, run);

  const matches = (step && isInstance(error, Reject)) || isDeclared(error);
  if (!matches) {
    const hint = "throw an error type of your own for that case, and declare it with `failsWith`";
    if (step && !doubt) log(`${unknown}. If this error proves that the work has failed, ${hint}`);
    return "unknown";
  }

  if (attempt.isAfterUnknown && (doubt || doubtInRepeat(error, isDeclared))) {
    log(unknown + UNPROVEN);
    return "unproven";
  }

  if (!doubt) return "failed";
  log(`${unknown}. That error is declared, but proves nothing, because it involves ${doubt}`);
  return "unknown";
}

async function storeFailure(
  calls: Calls,
  { step, ...name }: Target,
  attempt: Attempt,
  error: unknown,
): Promise<{ failure: FailedError }> {
  const final = encodeFailure(error);
  const { not_retained } = await attempt.fail({ final }, () => true);
  return { failure: failedError(calls, name, step?.name, final.status, not_retained ? undefined : final) };
}

/** The work is done, so this records its completion even if the result cannot be stored. */
async function storeResult<T>(target: Target, attempt: Attempt, value: T): Promise<StoredOutcome<T>> {
  const stored = encodeOrWarn(target, value);
  const { not_retained } = await attempt.complete(stored.result, () => true);

  const result = stored.reason === undefined ? (decode(stored.result) as T) : value;
  return { ran: true, unconfirmed: false, result, isStored: !stored.reason && !not_retained, reason: stored.reason };
}

function encodeSettled(target: TargetName, found: { result?: unknown }): Body {
  if (target.step && !("result" in found)) return { headers: [{ name: "Tenure-Value", value: "none" }] };
  // Without a header, the server would take empty text for a missing value.
  if (found.result === "") return { headers: [{ name: "Content-Type", value: "text/plain" }] };
  return encodeOrWarn(target, found.result).result;
}

function encodeOrWarn({ key, step }: TargetName, result: unknown): ReturnType<typeof encode> {
  // A step needs no warning, because its first attempt already fails if it uses the value.
  if (step) return encode(result, refuseConversion);

  const stored = encode(result);
  if (stored.reason) warn(`\`${key}\` is done, but later callers will not get its result: ${stored.reason}`);
  return stored;
}

/**
 * Returns the outcome of finished work whose result was not stored. The error is thrown only if the
 * caller reads `result`.
 */
function withoutResult<T>(error: NotRetainedError): Once<T> {
  const get = () => {
    throw error;
  };
  // The getter is not enumerable, so logging the outcome does not throw.
  return Object.defineProperty({ ran: false, unconfirmed: false }, "result", { get }) as Once<T>;
}
