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

import { inspect, types } from "node:util";

import { shared } from "../transport/copies.js";
import { RetryableError, TenureError } from "../transport/errors.js";
import { probing } from "../jobs/placeholder.js";

const CONNECT_CALLS = ["connect", "getaddrinfo"];
const CONNECT_CODES = /^(ECONNREFUSED|ENOTFOUND|EAI_AGAIN|UND_ERR_CONNECT_TIMEOUT|ERR_SOCKET_CONNECTION_TIMEOUT)$/;
/** The commands whose refusal means that no mail was sent, as Nodemailer names them. */
const SMTP_COMMANDS = /^(EHLO|HELO|LHLO|STARTTLS|AUTH .*|MAIL FROM|RCPT TO|DATA)$/;
const UNPRINTABLE = "an error that cannot be printed";
/** Ends the search in a cycle of causes. */
export const ERRORS_MAX = 1000;
/** Servers keep 256 bytes of a reason. */
const REASON_MAX = 300;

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

/** An error and all its causes, the outermost first. */
export function withCauses(thrown: unknown): Error[] {
  const errors: Error[] = [];
  try {
    if (isError(thrown)) errors.push(thrown);
    for (const error of errors) {
      if (errors.length > ERRORS_MAX) break;
      // `await using` wraps an error in the field `suppressed` if the cleanup throws too.
      const inner = ["cause", "errors", "suppressed"].flatMap((name) => Reflect.get(error, name));
      errors.push(...inner.filter(isError));
    }
  } catch {
    // Anything can be thrown, even a value whose getters throw.
  }
  return errors;
}

/** Describes an error for the person who decides. Anything can be thrown, but this never throws. */
export function describeError(error: unknown): string {
  try {
    let text = isError(error) ? `${error.name}: ${error.message}` : inspect(error, { depth: 0 });
    // `fetch` says only "fetch failed", and leaves the rest to its cause.
    const cause = isError(error) && isError(error.cause) ? error.cause.message : "";
    if (!text.includes(cause)) text += `: ${cause}`;
    // The conversion to bytes replaces lone surrogates, which servers refuse.
    return Buffer.from(text.slice(0, REASON_MAX)).toString();
  } catch {
    return UNPRINTABLE;
  }
}

/** The first error of this class among an error and its causes. */
export function findCause<E>(thrown: unknown, kind: Class<E>): E | undefined {
  return withCauses(thrown).find((error): error is Error & E => isInstance(error, kind));
}

/** The message of anything that was thrown. */
export function messageOf(error: unknown): string {
  return orElse(UNPRINTABLE, () => {
    const message = (error as { message?: unknown } | undefined)?.message ?? error;
    return typeof message === "string" ? message : inspect(message);
  });
}

/** The name of an error's class. Many subclasses of `Error` do not set `name`. */
export function errorType(error: unknown): string | undefined {
  if (!isError(error)) return undefined;
  return orElse(undefined, () => `${error.name === "Error" ? error.constructor.name : error.name}`);
}

/** Examines a thrown value, which may be a revoked proxy, or have getters that throw. */
export function orElse<T>(fallback: T, examine: () => T): T {
  try {
    return probing(examine);
  } catch {
    return fallback;
  }
}

type Class<E> = abstract new (...args: never[]) => E;

/** Like `instanceof`, but never throws. */
export function isInstance<E>(value: unknown, kind: Class<E>): value is E {
  return orElse(false, () => value instanceof kind);
}

/** Unlike `instanceof Error`, this also works across Jest's sandbox, and never throws. */
export function isError(value: unknown): value is Error {
  if (types.isNativeError(value) || isInstance(value, Error)) return true;
  return orElse(false, () => Object.prototype.toString.call(value) === "[object DOMException]");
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
