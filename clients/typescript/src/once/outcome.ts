// What an error says about the work that threw it.
//
// An error leaves the outcome unknown, unless it is the program's own `RetryableError`, or is
// declared as a failure (`failures.ts`).
//
// A refused connection or a 429 describes one call, and the work may have charged a card before it.
// So they count only inside `retryableIfRefused`. `foreign-errors.ts` recognizes them.

import { refuseSurplus } from "../transport/arguments.js";
import { shared } from "../transport/copies.js";
import { RetryableError, TenureError } from "../transport/errors.js";
import { describeError, ERRORS_MAX, isError, isInstance } from "../transport/thrown.js";
import { causesOf, refusalEvidence } from "./foreign-errors.js";

/** The number of runs so far, and what that number was when each error left a `once`. */
const runs = shared("runs", { count: 0, escaped: new WeakMap<object, number>() });

/**
 * Wraps the one call that has the effect, in a step, in `once` or in a route. If the call was
 * refused, its error becomes the `cause` of a `RetryableError`, so the work may run again. Refused
 * means that no connection was made, that the error has the HTTP status 429, or that a mail server
 * has refused Nodemailer's whole mail, with any code. Other errors pass unchanged, and so do all
 * errors of stripe-node, whose retries cannot be turned off.
 *
 * Turn off the library's own retries and redirects, because they hide earlier requests. For the
 * same reason, never retry this call inside the work. An error does not count if it shows an
 * earlier try or a redirect, as those of axios, got and the AWS SDK can. With `fetch`, node-fetch,
 * ky and superagent, a failed connection after a redirect looks like a refusal.
 */
export async function retryableIfRefused<T>(call: () => T | PromiseLike<T>, ...surplus: []): Promise<T> {
  refuseSurplus("retryableIfRefused", surplus, "give only the function that makes the call");

  const run = nextRun();
  try {
    return await call();
  } catch (cause) {
    if (isInstance(cause, RetryableError) || !showsNothingDone(cause, run, { countRefusals: true })) throw cause;
    throw new RetryableError(describeError(cause), { cause });
  }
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
export function showsNothingDone(thrown: unknown, run: number, { countRefusals = false } = {}): boolean {
  let visited = 0;
  const shows = (error: unknown): boolean => {
    if (typeof error !== "object" || error === null || ++visited > ERRORS_MAX) return false;
    if (hasEscaped(error, run)) return false;
    // A failed call to Tenure says nothing about what the work did before it.
    if (error instanceof TenureError) return error instanceof RetryableError;

    const evidence = refusalEvidence(error);
    if (evidence === "may-have-run") return false;

    const causes = causesOf(error);
    const isRefused = evidence === "refused";
    if (isRefused && !countRefusals) return false;
    // Some libraries keep the body of a 429 in `errors` or `cause`.
    return isRefused ? causes.filter(isError).every(shows) : causes.length > 0 && causes.every(shows);
  };
  try {
    return shows(thrown);
  } catch {
    // A getter has thrown, so some causes were not checked.
    return false;
  }
}
