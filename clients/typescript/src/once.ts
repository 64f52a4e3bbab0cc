// Work that runs once for each key, on whichever machine begins it first.
//
// Each run is an attempt on an idempotency record, which stores the result. Work in another system
// can still happen twice: if the process dies before it can store the result, only that system
// knows whether the work was done. So send it `attempt.effectKey`.

import { Attempt, begin, type Replay } from "./attempt.js";
import type { Calls } from "./calls.js";
import { type Duration, millisOr, retentionMillis, type Wait, waitMillis } from "./duration.js";
import { FailedError, named, NotRetainedError, RetryableError, warn } from "./errors.js";
import { type IdempotencyKey, keyText } from "./once-keys.js";
import { mayHaveHappened } from "./outcome.js";
import { bodyOf, decode, encode } from "./results.js";
import { PROCESS } from "./session.js";
import { alive } from "./signals.js";

export interface OnceOptions {
  /** How soon others notice that the process has died. Default: 15 s. */
  ttl?: Duration | undefined;
  /**
   * How long to wait while another caller does the work. By default, the call throws an
   * `InFlightError` at once.
   */
  wait?: Wait | undefined;
  /**
   * What the next caller does if the outcome is unknown: this process died during the work, or the
   * work ended with a timeout or a broken connection. `ask` throws a `NeedsReconcileError` until
   * someone has decided, `retry` does the work again, perhaps for the second time, and `skip`
   * considers it done. Default: `ask`.
   */
  onDeath?: "ask" | "retry" | "skip" | undefined;
  /**
   * How long the key is remembered: at least a minute, or `Infinity`. A later call can extend it,
   * but not shorten it. Default: 30 days.
   */
  retention?: Duration | number | undefined;
  /** Ends the wait. If the work throws after this was aborted, `onDeath` decides. */
  signal?: AbortSignal | undefined;
}

export interface Once<T> {
  /** Whether this call did the work. */
  ran: boolean;
  /**
   * With `onDeath: "skip"`: the outcome of the work is unknown, so it may not be done. The result
   * is then `undefined`.
   */
  unconfirmed: boolean;
  /**
   * What the work returned, now or the first time. Every caller gets the stored form, in which a
   * `Date` is text. Reading it throws a `NotRetainedError` if an earlier call could not store it.
   */
  readonly result: T | undefined;
}

const TTL_MS = 15_000;

export async function once<T>(
  calls: Calls,
  key: IdempotencyKey,
  options: OnceOptions,
  work: (attempt: Attempt) => T | Promise<T>,
): Promise<Once<T>> {
  const { retention, signal } = options;
  const settings = {
    attempt_ttl_ms: millisOr(options.ttl, "ttl", TTL_MS),
    retention_ms: retentionMillis(retention, "retention"),
    on_death: (options.onDeath ?? "ask").toUpperCase(),
    note: `${PROCESS.host}/${PROCESS.pid}`,
  };
  const name = { key: keyText(key) };
  let attempt: Attempt | Replay;
  try {
    attempt = await named("once", begin(calls, name, settings, waitMillis(options.wait), signal));
  } catch (error) {
    if (!(error instanceof NotRetainedError)) throw error;
    return withoutResult(name.key, error);
  }
  if (!(attempt instanceof Attempt)) {
    const { result, failed, unconfirmed } = attempt;
    if (failed) throw new FailedError(name.key, result.status, bodyOf(result));
    return { ran: false, unconfirmed, result: unconfirmed ? undefined : (decode(result) as T) };
  }
  let result: T;
  try {
    result = await alive(() => work(attempt));
  } catch (error) {
    const isCancelled = signal?.aborted && !(error instanceof RetryableError);
    const isUnknown = isCancelled || attempt.isLost || mayHaveHappened(error);
    await attempt.fail(isUnknown ? "unknown" : "retryable", () => !attempt.isLost).catch(() => {});
    throw error;
  }
  // The work is done, so record its completion even if the result cannot be stored.
  const stored = encode(result);
  if (stored.reason === undefined) result = decode(stored.result) as T;
  else warn(`\`${name.key}\` is done, but later callers will not get its result: ${stored.reason}`);
  await attempt.complete(stored.result);
  return { ran: true, unconfirmed: false, result };
}

/**
 * Returns the outcome of finished work whose result was not stored. The error is thrown only if the
 * caller reads `result`.
 */
function withoutResult<T>(key: string, error: NotRetainedError): Once<T> {
  if (error.facts["failed"] === "true") throw new FailedError(key, Number(error.facts["status"]), undefined);
  const get = () => {
    throw error;
  };
  // The getter is not enumerable, so logging the outcome does not throw.
  return Object.defineProperty({ ran: false, unconfirmed: false }, "result", { get }) as Once<T>;
}
