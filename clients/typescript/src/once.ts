// Work that runs once for each key, on whichever machine begins it first.
//
// It is an attempt at an idempotency record, whose result is stored as JSON. Work in another system
// can still happen twice: if the process dies before it can store the result, only that system
// knows whether the work was done. So send it `attempt.effectKey`.

import { Attempt, begin, BODY_BYTES_MAX } from "./attempt.js";
import type { Calls } from "./calls.js";
import { type Duration, millisOr, type Wait, waitMillis } from "./duration.js";
import { InvalidError, named, RefusedError, UnknownError } from "./errors.js";
import { PROCESS } from "./session.js";
import { alive } from "./signals.js";

/**
 * Names the work: `{ type: "welcome", user: 42 }`, or `"type=welcome,user=42"`. The order of the
 * fields does not matter.
 */
export type IdempotencyKey = string | Record<string, string | number>;

export interface OnceOptions {
  /** How soon others notice that the process has died. Default: 15 s. */
  ttl?: Duration | undefined;
  /**
   * How long to wait while another caller does the work. By default, that is an `InFlightError`.
   */
  wait?: Wait | undefined;
  /**
   * What the next caller does if this process dies during the work, which may then have been done or
   * not. `ask` throws a `NeedsReconcileError` until someone has decided, `retry` does the work
   * again, perhaps for the second time, and `skip` considers it done. Default: `ask`.
   */
  onDeath?: "ask" | "retry" | "skip" | undefined;
  /** How long the key is remembered: at least a minute, or `Infinity`. Default: 30 days. */
  retention?: Duration | number | undefined;
  /** Ends the wait. If the work throws after this was aborted, `onDeath` decides. */
  signal?: AbortSignal | undefined;
}

export interface Once<T> {
  /** Whether this call did the work. */
  ran: boolean;
  /** What the work returned, now or the first time; `undefined` if that could not be stored. */
  result: T | undefined;
}

const TTL_MS = 15_000;
/** A hundred years, the longest time that servers accept. */
const FOREVER_MS = 3_155_760_000_000;

export async function once<T>(
  calls: Calls,
  key: IdempotencyKey,
  options: OnceOptions,
  work: (attempt: Attempt) => T | Promise<T>,
): Promise<Once<T>> {
  const { retention, signal } = options;
  const settings = {
    attempt_ttl_ms: millisOr(options.ttl, "ttl", TTL_MS),
    retention_ms: retention === Infinity ? FOREVER_MS : millisOr(retention as Duration, "retention"),
    on_death: (options.onDeath ?? "ask").toUpperCase(),
    note: `${PROCESS.host}/${PROCESS.pid}`,
  };
  const beginning = begin(calls, { key: keyOf(key) }, settings, waitMillis(options.wait), signal);
  const attempt = await named("once", beginning).catch((error: unknown) => {
    if (error instanceof RefusedError && error.code === "RESULT_NOT_RETAINED") return undefined;
    throw error;
  });
  if (!(attempt instanceof Attempt)) return { ran: false, result: parsed(attempt?.result.body) };
  let result: T;
  try {
    result = await alive(() => work(attempt));
  } catch (error) {
    const isUnknown = signal?.aborted || attempt.isLost || mayHaveHappened(error);
    await attempt.fail(isUnknown ? "unknown" : "retryable", () => !attempt.isLost).catch(() => {});
    throw error;
  }
  await attempt.complete({ body: textOf(result) });
  return { ran: true, result };
}

function keyOf(key: IdempotencyKey): string {
  if (typeof key === "string") return key;
  const escaped = (text: string) => text.replace(/[%,=]/g, encodeURIComponent);
  const field = ([name, value]: [string, unknown]) => {
    const text = String(value ?? "");
    if (text === "") throw new InvalidError(`key: \`${name}\` is empty. Is a variable not set?`);
    return `${escaped(name)}=${escaped(text)}`;
  };
  return Object.entries(key).map(field).join(",");
}

/** Whether the work failed because of a call whose outcome is unknown. */
function mayHaveHappened(error: unknown): boolean {
  return error instanceof UnknownError || (error instanceof Error && mayHaveHappened(error.cause));
}

/** The work is done, so this must not fail: a result that is too long or not JSON is not stored. */
function textOf(result: unknown): string {
  try {
    const text = JSON.stringify(result) ?? "";
    return Buffer.byteLength(text) <= BODY_BYTES_MAX ? text : "";
  } catch {
    return "";
  }
}

/** Programs in other languages may have stored a result that is not JSON. */
function parsed<T>(result: string | undefined): T | undefined {
  if (!result) return undefined;
  try {
    return JSON.parse(result) as T;
  } catch {
    return result as T;
  }
}
