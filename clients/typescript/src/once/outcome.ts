// What an error says about the work that threw it.
//
// An error leaves the outcome unknown, unless it is the program's own `RetryableError`, or is
// declared as a failure (`failures.ts`).
//
// A refused connection or a 429 describes one call, and the work may have charged a card before it.
// So they count only inside `retryableIfRefused`. `foreign-errors.ts` recognizes them.

import { refuseSurplus } from "../transport/arguments.js";
import { shared } from "../transport/copies.js";
import { RetryableError, TenureError, warn } from "../transport/errors.js";
import { describeError, ERRORS_MAX, errorType, isInstance, orElse } from "../transport/thrown.js";
import { causesOf, contradictsCauses, isRefusal } from "./foreign-errors.js";
import { Traffic } from "./traffic.js";

/** The number of runs so far, and what that number was when each error left a `once`. */
const runs = shared("runs", { count: 0, escaped: new WeakMap<object, number>() });

/** The types of the errors that `retryableIfRefused` has logged. */
const unprovenTypes = new Set<string>();
const UNPROVEN_TYPES_MAX = 100;

/**
 * Wraps the one call that has the effect, in a step, in `once` or in a route. If the call was
 * refused, its error becomes the `cause` of a `RetryableError`, so the work may run again. These
 * errors count, unless the call has sent an earlier request, as after a redirect or a retry:
 *
 * - the error of `fetch`, `node:http` or `node:net` for a connection that was never made;
 * - a plain `Error` with the `status` 429, if the call has received that status;
 * - Nodemailer's error for a mail that was refused as a whole, with any code.
 *
 * Other errors pass unchanged, even if they wrap one of these, as those of axios and of most SDKs
 * do. If you know that nothing was done, throw a `RetryableError` yourself.
 */
export async function retryableIfRefused<T>(call: () => T | PromiseLike<T>, ...surplus: []): Promise<T> {
  refuseSurplus("retryableIfRefused", surplus, "give only the function that makes the call");

  const run = nextRun();
  const traffic = new Traffic();
  try {
    // Await it inside, because a lazy promise sends its request only then.
    return await traffic.watch(async () => await call());
  } catch (cause) {
    if (isInstance(cause, TenureError) || showsNothingDone(cause, run)) throw cause;

    const isRefused = orElse(false, () => !hasEscaped(cause as object, run) && isRefusal(cause, traffic));
    if (isRefused) throw new RetryableError(describeError(cause), { cause });

    logUnproven(errorType(cause) ?? "error");
    throw cause;
  }
}

function logUnproven(type: string): void {
  if (unprovenTypes.has(type) || unprovenTypes.size >= UNPROVEN_TYPES_MAX) return;
  unprovenTypes.add(type);
  warn(
    `\`retryableIfRefused\` cannot tell from this \`${type}\` that nothing was done. If you know that, ` +
      "throw `new RetryableError(message, { cause })` yourself",
  );
}

/** Numbers a run of a route, or of the work of `once`. */
export function nextRun(): number {
  return ++runs.count;
}

/**
 * Records that `once` is throwing this error of its work. It says nothing about the runs that have
 * already begun, such as an outer `once` that has charged a card.
 */
export function markEscaped(error: unknown): void {
  if (typeof error === "object" && error !== null) runs.escaped.set(error, runs.count);
}

/** Whether an error has left the work of a step or of `once` since this run began, or ever. */
export function hasEscaped(error: object, run = 1): boolean {
  return (runs.escaped.get(error) ?? 0) >= run;
}

/** Whether the error that ended a run shows that the run had no effect. */
export function showsNothingDone(thrown: unknown, run: number): boolean {
  let visited = 0;
  const shows = (error: unknown): boolean => {
    if (typeof error !== "object" || error === null || ++visited > ERRORS_MAX) return false;
    if (hasEscaped(error, run)) return false;
    // A failed call to Tenure says nothing about what the work did before it.
    if (error instanceof TenureError) return error instanceof RetryableError;

    const causes = causesOf(error);
    return !contradictsCauses(error) && causes.length > 0 && causes.every(shows);
  };
  try {
    return shows(thrown);
  } catch {
    // A getter has thrown, so some causes were not checked.
    return false;
  }
}
