// What an error says about the work that threw it.
//
// An error leaves the outcome unknown, unless it is the program's own `RetryableError`, or is
// declared as a failure (`failures.ts`).
//
// A refused connection or a 429 describes one call, and the work may have charged a card before it.
// So they count only inside `retryableIfRefused`. Keep its list short: a missing entry makes
// someone check an outcome, but a wrong one charges a card twice.
//
// A library that retries by itself reports only its last try, so an earlier timeout goes unnoticed.

import { shared } from "../transport/copies.js";
import { RetryableError, TenureError } from "../transport/errors.js";
import { describeError, ERRORS_MAX, isError, isInstance } from "../transport/thrown.js";

const CONNECT_CALLS = ["connect", "getaddrinfo"];
const CONNECT_CODES = /^(ECONNREFUSED|ENOTFOUND|EAI_AGAIN|UND_ERR_CONNECT_TIMEOUT|ERR_SOCKET_CONNECTION_TIMEOUT)$/;
/** The commands whose refusal means that no mail was sent, as Nodemailer names them. */
const SMTP_COMMANDS = /^(EHLO|HELO|LHLO|STARTTLS|AUTH .*|MAIL FROM|RCPT TO|DATA)$/;

/** The number of runs so far, and what that number was when each error left a `once`. */
const runs = shared("runs", { count: 0, escaped: new WeakMap<object, number>() });

/**
 * Wraps the one call that has the effect, in a step, in `once` or in a route. If the call was
 * refused, its error becomes the `cause` of a `RetryableError`, so the work may run again. Refused
 * means that no connection was made, that the error has the HTTP status 429, or that a mail server
 * has refused Nodemailer's whole mail, with any code. Other errors pass unchanged.
 *
 * Turn off the library's own retries and redirects, because they hide earlier requests. For the
 * same reason, never retry this call inside the work.
 */
export async function retryableIfRefused<T>(call: () => T | PromiseLike<T>): Promise<T> {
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
  const shows = (error: any): boolean => {
    if (typeof error !== "object" || error === null || ++visited > ERRORS_MAX) return false;
    if (hasEscaped(error, run)) return false;
    // A failed call to Tenure says nothing about what the work did before it.
    if (error instanceof TenureError) return error instanceof RetryableError;
    // The cause of an abort is why the request was interrupted, not how far it got.
    if (error.name === "AbortError") return false;
    // The request before the redirect may have done the work.
    if (wasRedirected(error)) return false;

    const suppressed = "suppressed" in error ? [error.error, error.suppressed] : [];
    const causes = [error.cause ?? [], error.errors ?? [], suppressed].flat();
    const status = statusOf(error);
    if (status !== undefined && status !== 429) return false;
    const isUnsent = CONNECT_CALLS.includes(error.syscall) || CONNECT_CODES.test(error.code);
    const isClear = status === 429 || isUnsent || isMailRefused(error);
    if (isClear && !countRefusals) return false;
    // Some libraries keep the body of a 429 in `errors` or `cause`.
    return isClear ? causes.filter(isError).every(shows) : causes.length > 0 && causes.every(shows);
  };
  try {
    return shows(thrown);
  } catch {
    // A getter has thrown, so some causes were not checked.
    return false;
  }
}

/** Whether Nodemailer got a reply that refuses the whole mail, and not just one `recipient`. */
function isMailRefused({ responseCode, command, message, recipient }: any): boolean {
  const isRefusal = responseCode >= 400 && responseCode < 600 && recipient === undefined;
  // `CONN` also stands for a connection that was lost later.
  const isGreeting = command === "CONN" && /^Invalid greeting/.test(message);
  return isRefusal && (isGreeting || SMTP_COMMANDS.test(command));
}

/** The HTTP status on an error of axios, got, ky, Stripe, the AWS SDK or a similar library. */
export function statusOf({ status, statusCode, response, $metadata }: any): number | undefined {
  const candidates = [response?.status, response?.statusCode, status, statusCode, $metadata?.httpStatusCode];
  return candidates.find((candidate) => typeof candidate === "number" && candidate >= 100);
}

/** Whether an error of ky, axios, got or superagent shows that a redirect was followed. */
function wasRedirected({ request, response }: any): boolean {
  const urls = request?.redirectUrls ?? response?.redirectUrls ?? response?.redirects;
  return response?.redirected === true || (request?._redirectable ?? request)?._redirectCount > 0 || urls?.length > 0;
}
