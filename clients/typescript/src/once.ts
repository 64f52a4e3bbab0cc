// Work that runs once for each key, on whichever machine begins it first.
//
// Each run is an attempt on an idempotency record, which stores the result. Work in another system
// can still happen twice: if the process dies before it can store the result, only that system
// knows whether the work was done. So send it `attempt.effectKey`.

import { types } from "node:util";

import { Attempt, ATTEMPT_TTL_MS, begin, type Failure, type RecordName, type Replay } from "./attempt.js";
import type { Body, Calls } from "./calls.js";
import { type Duration, millisOr, retentionMillis, type Wait, waitMillis } from "./duration.js";
import { FailedError, InvalidError, named, NotRetainedError, RetryableError, warn } from "./errors.js";
import { describeError, markEscaped, nextRun, showsNothingDone } from "./outcome.js";
import { bodyOf, decode, encode, fingerprintOf } from "./results.js";
import { PROCESS } from "./session.js";
import { type Settlement, type UnknownAttempt, unknownPolicy } from "./settle.js";
import { alive } from "./signals.js";
import { Span } from "./tracing.js";

/** The options of `once`, for work that returns a `T`. */
// biome-ignore lint/suspicious/noExplicitAny: untyped options must fit work of any type
export interface OnceOptions<T = any> {
  /**
   * What the work is about, such as its amount: text, bytes, or a value for JSON. A call with the
   * same key and another fingerprint throws a `MismatchError`. Default: none.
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

/** The record of some work. A step also has the receipt of its job. */
type Target = RecordName & { receipt?: Body };

export async function once<T>(
  calls: Calls,
  target: Target,
  options: OnceOptions<T>,
  work: (attempt: Attempt) => T | Promise<T>,
): Promise<Once<T>> {
  if (types.isGeneratorFunction(work as unknown)) {
    throw new InvalidError("the function is a generator, so nothing of it would run: use an async function");
  }
  const span = new Span("once", "INTERNAL", { "tenure.once.key": target.key, "tenure.once.ran": false });
  const workInSpan = (attempt: Attempt) => {
    span.set("tenure.once.ran", true);
    return span.run(() => work(attempt));
  };
  return span.endAfter(() => runOrReplay(calls, target, options, workInSpan));
}

async function runOrReplay<T>(
  calls: Calls,
  { receipt, ...name }: Target,
  options: OnceOptions<T>,
  work: (attempt: Attempt) => T | Promise<T>,
): Promise<Once<T>> {
  const { fingerprint, retention, settle, signal } = options;
  const settings = {
    attempt_ttl_ms: millisOr(options.ttl, "ttl", ATTEMPT_TTL_MS),
    retention_ms: retentionMillis(retention, "retention"),
    fingerprint: fingerprint === undefined ? undefined : fingerprintOf(fingerprint),
    on_unknown: unknownPolicy(options),
    note: `${PROCESS.host}/${PROCESS.pid}`,
    ...receipt,
  };
  const hook = settle && { ask: settle, encode: (result: unknown) => encodeOrWarn(name.key, result).result };
  let attempt: Attempt | Replay;
  try {
    attempt = await named("once", begin(calls, name, settings, waitMillis(options.wait), hook, signal));
  } catch (error) {
    if (!(error instanceof NotRetainedError)) throw error;
    return withoutResult(name.key, error);
  }
  if (!(attempt instanceof Attempt)) {
    const { result, failed, unconfirmed } = attempt;
    if (failed) throw new FailedError(name.key, result.status, bodyOf(result));
    return { ran: false, unconfirmed, result: unconfirmed ? undefined : (decode(result) as T) };
  }
  const run = nextRun();
  let result: T;
  try {
    result = await alive(() => work(attempt));
  } catch (error) {
    // An interrupted `fetch` throws the signal's reason, which may be the error of other work.
    const causes = error instanceof RetryableError ? [error, error.cause] : [error];
    const isNotDone = !(signal?.aborted && causes.includes(signal.reason)) && showsNothingDone(error, run);
    const how: Failure = isNotDone ? { retryable: true } : { unknown: true, reason: describeError(error) };
    // Wait while the lease lasts, because the error may end the process, and the backlog with it.
    await attempt.fail(how, () => !attempt.isLost).catch(() => {});
    markEscaped(error);
    throw error;
  }
  // The work is done, so record its completion even if the result cannot be stored.
  const stored = encodeOrWarn(name.key, result);
  if (stored.reason === undefined) result = decode(stored.result) as T;
  await attempt.complete(stored.result, () => true);
  return { ran: true, unconfirmed: false, result };
}

function encodeOrWarn(key: string, result: unknown): ReturnType<typeof encode> {
  const stored = encode(result);
  if (stored.reason) warn(`\`${key}\` is done, but later callers will not get its result: ${stored.reason}`);
  return stored;
}

/**
 * Returns the outcome of finished work whose result was not stored. The error is thrown only if the
 * caller reads `result`.
 */
function withoutResult<T>(key: string, error: NotRetainedError): Once<T> {
  if (error.facts.failed === "true") throw new FailedError(key, Number(error.facts.status), undefined);
  const get = () => {
    throw error;
  };
  // The getter is not enumerable, so logging the outcome does not throw.
  return Object.defineProperty({ ran: false, unconfirmed: false }, "result", { get }) as Once<T>;
}
