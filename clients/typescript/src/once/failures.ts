// Declared failures: errors that prove the outcome of some work, such as a declined card.
//
// A declaration can be too wide. `StripeError` also covers a lost response, and storing that as a
// failure would call a paid order "declined". So an error never matches if anything inside it casts
// doubt on the outcome. Keep those lists long: a wrong entry causes a retry or a question, but a
// missing one stores a wrong outcome.
//
// After an unknown outcome, an error must also rule out the earlier attempt's success. A 409, a
// 401 or a duplicate row may be about the repeat alone, and may even be caused by that success.

import { types } from "node:util";

import { shared } from "../transport/copies.js";
import { FailedError, InvalidError, Reject, TenureError } from "../transport/errors.js";
import { ERRORS_MAX, errorType, isError, messageOf, orElse, withCauses } from "../transport/thrown.js";
import { hasEscaped, statusOf } from "./outcome.js";
import { bodyOf, headerOf, type StoredResult } from "./results.js";

type ErrorClass = abstract new (...args: never[]) => unknown;
// biome-ignore lint/suspicious/noExplicitAny: a predicate reads the fields of any library's errors
type Predicate = (error: any) => unknown;

/** The errors that prove that work has failed for good: their classes, or a predicate. */
export type FailsWith = ErrorClass | readonly ErrorClass[] | Predicate;

/** Follows the description of an error that `markUnproven` has marked. */
export const UNPROVEN =
  "; an earlier attempt may have succeeded, so this error proves nothing: " +
  "use a `settle` function instead of `retry` to look the outcome up";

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
/** ALREADY_EXISTS, PERMISSION_DENIED, ABORTED, UNAUTHENTICATED. */
const REPEAT_GRPC_CODES = [6, 7, 10, 16];
/** Those of Sequelize, MikroORM, Objection and Slonik. Other ORMs keep the driver's error. */
const CONSTRAINT_TYPES = [/Constraint(Violation)?(Error|Exception)$/];
const CONSTRAINT_CODES = [
  // The SQLSTATE class 23, which PostgreSQL's drivers have in `code`, and MySQL's in `sqlState`.
  /^23[0-9A-Z]{3}$/,
  /^(SQLITE_CONSTRAINT|ER_DUP_|ER_CHECK_CONSTRAINT_VIOLATED$)/,
  // Those of MongoDB, Prisma and Oracle.
  /^(11000|P20(02|03|04|11|14)|ORA-0(0001|229[012]))$/,
];
/** Those of `node:sqlite`, SQL Server and Prisma's raw queries, whose codes are too general. */
const CONSTRAINT_MESSAGES = [/constraint failed|duplicate (key|entry)|conflicted with the .* constraint/i];
/** Fields that may hold a wrapped error even as a plain object, or behind a getter. */
const WRAPPING_FIELDS = ["cause", "errors", "error", "raw", "detail"];

const unproven = shared("unprovenErrors", new WeakSet<object>());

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
export function doubtAbout(thrown: unknown, run: number): string | undefined {
  return orElse("an error that cannot be examined", () => {
    const errors = unwrap(thrown);
    if (errors.some((error) => hasEscaped(error, run))) return "the error of a nested call";
    return errors.map(doubtAboutOne).find(Boolean);
  });
}

/**
 * Whether a declared error also shows that earlier attempts have failed. A provider repeats its
 * decline with the status 402. Without a status, only a type that `failsWith` names is believed.
 */
export function coversEarlierAttempts(thrown: unknown, isDeclared: (error: unknown) => boolean): boolean {
  return orElse(false, () => {
    const errors = unwrap(thrown);
    if (errors.some(mayBeAboutRepeat)) return false;

    const statuses = errors.flatMap(possibleStatuses);
    if (statuses.length > 0) return statuses.every((status) => status === 402);
    return [thrown, ...errors].some(isDeclared);
  });
}

/** Records that a declared error was not believed, because of an earlier unknown outcome. */
export function markUnproven(error: unknown): void {
  if (typeof error === "object" && error !== null) unproven.add(error);
}

/** Whether an error or one of its causes has that mark. */
export function isUnproven(thrown: unknown): boolean {
  return [thrown, ...withCauses(thrown)].some((error) => unproven.has(error as object));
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

/** Like `statusOf`, but also guesses from the names of fields. */
function possibleStatuses(error: object): number[] {
  const statuses = [statusOf(error) ?? []].flat();
  for (const holder of [error, Object(Reflect.get(error, "response"))]) {
    for (const name of fieldNames(holder)) {
      if (/status/i.test(name) && isBetween(holder[name], 300, 599)) statuses.push(holder[name]);
    }
    if (isBetween(holder.code, 400, 499)) statuses.push(holder.code);
  }
  return statuses;
}

/** Includes the getters of its classes. */
function fieldNames(holder: object | null): string[] {
  return holder ? [...Object.getOwnPropertyNames(holder), ...fieldNames(Object.getPrototypeOf(holder))] : [];
}

function isBetween(value: unknown, lowest: number, highest: number): boolean {
  return typeof value === "number" && value >= lowest && value <= highest;
}

/** A provider checks access before the key, and an earlier success can violate a constraint. */
// biome-ignore lint/suspicious/noExplicitAny: each library has its own fields
function mayBeAboutRepeat(error: any): boolean {
  const { name, code, sqlState, message } = error;
  if ("metadata" in error && REPEAT_GRPC_CODES.includes(code)) return true;

  const typeNames = [name, ...classNames(Object.getPrototypeOf(error))];
  if (typeNames.some((type) => matchesAny(CONSTRAINT_TYPES, type))) return true;
  return (
    [labelOf(code), sqlState].some((it) => matchesAny(CONSTRAINT_CODES, it)) || matchesAny(CONSTRAINT_MESSAGES, message)
  );
}

/** An error and everything that it wraps. Throws if they cannot all be examined. */
function unwrap(thrown: unknown): object[] {
  const errors = new Set<object>();
  const add = (error: unknown) => typeof error === "object" && error !== null && errors.add(error);

  add(thrown);
  for (const error of errors) {
    if (errors.size > ERRORS_MAX) throw new RangeError("too many errors");
    wrappedBy(error).forEach(add);
  }
  return [...errors];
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
