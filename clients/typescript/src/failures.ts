// Declared failures: errors that prove the outcome of some work, such as a declined card.
//
// A declaration can be too wide. `StripeError` also covers a lost response, and storing that as a
// failure would call a paid order "declined". So an error never matches if anything inside it casts
// doubt on the outcome. Keep those lists long: a wrong entry causes a retry or a question, but a
// missing one stores a wrong outcome.

import { types } from "node:util";

import { FailedError, InvalidError, Reject, TenureError } from "./errors.js";
import { ERRORS_MAX, errorType, hasEscaped, isError, messageOf, orElse, statusOf } from "./outcome.js";
import { bodyOf, headerOf, type StoredResult } from "./results.js";

type ErrorClass = abstract new (...args: never[]) => unknown;
// biome-ignore lint/suspicious/noExplicitAny: a predicate reads the fields of any library's errors
type Predicate = (error: any) => unknown;

/** The errors that prove that work has failed for good: their classes, or a predicate. */
export type FailsWith = ErrorClass | readonly ErrorClass[] | Predicate;

const LABEL_BYTES_MAX = 100;
const MESSAGE_BYTES_MAX = 500;

/** Compared by name, because Jest has several copies of each. `fetch` throws a `TypeError`. */
const CATCH_ALL = ["Object", "Error", "TypeError", "AggregateError", "SuppressedError", "DOMException"];
const DOUBTFUL_TYPES = [
  /Timed?[Oo]ut/,
  // Stripe has seen the key with other parameters, and that request may have succeeded.
  /IdempotencyError$/,
  /(Abort|Connection|Network|Socket)Error$/,
  /^(Cancel|Canceled|Cancelled|Cancellation|Syntax|Parse|HTTPParser|Read)Error$/,
];
const DOUBTFUL_CODES = [
  /^E(CONN|NET|HOST|SOCKET|AI_)|^E(TIMEDOUT|TIMEOUT|PIPE|NOTFOUND|NOTCONN|ADDRNOTAVAIL|PROTO|DNS|TLS)$/,
  /^(UND_ERR_(?!RESPONSE)|HPE_|Z_\w+_ERROR|ERR_(SOCKET|STREAM|HTTP2|SSL|TLS)_)/,
  // Those of axios and got.
  /^(ABORT_ERR|ERR_(ABORTED|CANCELED|NETWORK|BAD_RESPONSE|BODY_PARSE_FAILURE|READING_RESPONSE_STREAM))$/,
  // Those of PostgreSQL and MySQL.
  /^(08[0P]0\d|57P0\d|57014|PROTOCOL_(CONNECTION_LOST|SEQUENCE_TIMEOUT))$/,
  // Those of Stripe. An earlier request with the same key may still succeed.
  /^(idempotency_key_in_use|rate_limit)$/,
];
/** Errors of `fetch`, node-fetch and pg that have no code. */
const DOUBTFUL_MESSAGES =
  /^(fetch failed$|terminated$|invalid json response|(network|Response) timeout|Connection terminated|Query read timeout)/;
/** CANCELLED, UNKNOWN, DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED, INTERNAL, UNAVAILABLE, DATA_LOSS. */
const DOUBTFUL_GRPC_CODES = [1, 2, 4, 8, 13, 14, 15];
/** PERMISSION_DENIED, UNAUTHENTICATED. */
const DENIED_GRPC_CODES = [7, 16];
/** Fields that may hold a wrapped error even as a plain object, or behind a getter. */
const WRAPPING_FIELDS = ["cause", "errors", "error", "raw", "detail"];

/** Validates the option `failsWith`, and returns a check that never throws. */
export function declaredErrors(failsWith: FailsWith | undefined): (error: unknown) => boolean {
  if (failsWith === undefined) return () => false;

  if (typeof failsWith === "function" && !isClass(failsWith)) {
    const matches = (error: unknown) => accepts(failsWith as Predicate, error);
    if (matches(new Error("an error"))) throw tooWide("this function");
    return matches;
  }

  const classes = [failsWith].flat().map(checkedClass);
  return (error) => orElse(false, () => classes.some((kind) => error instanceof kind));
}

/** Why an error does not prove the outcome of the run that it has ended, if it does not. */
export function doubtAbout(thrown: unknown, run: number, isRepeat: boolean): string | undefined {
  return orElse("an error that cannot be examined", () => {
    const errors = new Set([thrown]);
    for (const error of errors) {
      if (typeof error !== "object" || error === null) continue;
      if (errors.size > ERRORS_MAX) return "too many errors to examine";
      if (hasEscaped(error, run)) return "the error of a nested call";

      const doubt = doubtAboutOne(error);
      if (doubt) return doubt;
      if (isRepeat && isAccessDenied(error)) return "denied access, which says nothing about earlier attempts";
      for (const inner of wrappedBy(error)) errors.add(inner);
    }
    return undefined;
  });
}

/** The stored form of an error or a message. Never throws. */
export function encodeFailure(
  thrown: unknown,
  given: { type?: unknown; code?: unknown } = {},
): StoredResult & { status: number } {
  const error = orElse(thrown, () => (thrown instanceof Reject && isError(thrown.cause) ? thrown.cause : thrown));
  const type = labelOf(given.type ?? errorType(error));
  const code = orElse("", () => labelOf(given.code ?? (error as { code?: unknown }).code));

  const headers = [{ name: "Error-Type", value: type }];
  if (code) headers.push({ name: "Error-Code", value: code });
  return { status: 1, headers, body: truncate(messageOf(error), MESSAGE_BYTES_MAX) };
}

/** The error for a stored failure. If that was not retained, only its status is known. */
export function failedError(key: string, step: string | undefined, status: number, stored?: StoredResult): FailedError {
  const output = stored && bodyOf(stored);
  const type = stored && headerOf(stored, "error-type");
  const code = stored && headerOf(stored, "error-code");

  // The output of a command is not an error message.
  const hasMessage = step !== undefined || type !== undefined;
  const hint = "To run it again, remove its record with `tenure once delete`";
  const message = hasMessage
    ? `${output ?? ""}`
    : `\`${key}\` has run before, and failed with status ${status}. ${hint}`;
  return new FailedError({ key, step, status, output, type, code, message });
}

function isClass(value: unknown): value is ErrorClass {
  if (typeof value !== "function") return false;
  if (CATCH_ALL.includes(value.name) || classNames(value.prototype).includes("Error")) return true;
  return /^class\b/.test(Function.prototype.toString.call(value));
}

function checkedClass(value: unknown): ErrorClass {
  if (!isClass(value)) {
    throw new InvalidError("failsWith: give an error class, a list of them, or one function that checks an error");
  }
  if (CATCH_ALL.includes(value.name)) throw tooWide(value.name);
  if (value.prototype instanceof TenureError || classNames(value.prototype).some(isDoubtfulType)) {
    throw new InvalidError(`failsWith: ${value.name} would never match, because it does not prove an outcome`);
  }
  return value;
}

function tooWide(subject: string): InvalidError {
  const hint = "Declare only errors that prove the outcome, such as a declined card";
  return new InvalidError(`failsWith: ${subject} would also match a bug or a lost response. ${hint}`);
}

function accepts(predicate: Predicate, error: unknown): boolean {
  return orElse(false, () => {
    const answer = predicate(error);
    if (types.isPromise(answer)) answer.catch(() => {});
    return Boolean(answer) && !("then" in Object(answer));
  });
}

// biome-ignore lint/suspicious/noExplicitAny: each library has its own fields
function doubtAboutOne(error: any): string | undefined {
  const { name, code, message } = error;
  if (error instanceof TenureError) return `Tenure's own ${name}`;

  const type = [name, ...classNames(Object.getPrototypeOf(error))].find(isDoubtfulType);
  if (type) return `an error of the type ${type}`;
  if (matchesAny(DOUBTFUL_CODES, code)) return `an error with the code ${code}`;
  if (matchesAny([DOUBTFUL_MESSAGES], message)) return "a failed connection";
  if ("metadata" in error && DOUBTFUL_GRPC_CODES.includes(code)) return `the gRPC status ${code}`;

  const status = statusOf(error) ?? 0;
  const isDoubtful = status === 408 || status === 429 || (status >= 500 && status < 600);
  return isDoubtful ? `the HTTP status ${status}` : undefined;
}

/** A provider checks access before it looks up the idempotency key. */
function isAccessDenied(error: object): boolean {
  if ("metadata" in error && DENIED_GRPC_CODES.includes(Reflect.get(error, "code"))) return true;

  const status = statusOf(error);
  return status === 401 || status === 403;
}

function wrappedBy(error: object): unknown[] {
  const known = WRAPPING_FIELDS.flatMap((name) => Reflect.get(error, name));
  const own = Reflect.ownKeys(error).flatMap((name) => Object.getOwnPropertyDescriptor(error, name)?.value);
  return [...known, ...own.filter(isError)];
}

/** The names of a prototype's class and of its base classes. */
function classNames(prototype: object | null | undefined): string[] {
  return prototype ? [prototype.constructor?.name, ...classNames(Object.getPrototypeOf(prototype))] : [];
}

function isDoubtfulType(name: unknown): boolean {
  return matchesAny(DOUBTFUL_TYPES, name);
}

function matchesAny(patterns: RegExp[], text: unknown): boolean {
  return typeof text === "string" && patterns.some((pattern) => pattern.test(text));
}

function labelOf(value: unknown): string {
  return typeof value === "string" || typeof value === "number" ? truncate(`${value}`, LABEL_BYTES_MAX) : "";
}

/** Cuts text between two characters, and replaces lone surrogates. */
export function truncate(text: string, bytesMax: number): string {
  const bytes = Buffer.alloc(bytesMax);
  return bytes.toString("utf8", 0, bytes.write(text));
}
