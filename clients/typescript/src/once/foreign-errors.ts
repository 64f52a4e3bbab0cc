// All that the client knows about the errors of other libraries.
//
// Refusals show that a call did nothing. Only the errors of Node.js and of Nodemailer count, and
// only if the call's traffic shows no earlier request. Keep that list short: a missing library
// makes someone check an outcome, but a wrong one charges a card twice.
//
// Doubts keep a declared error from being stored as a failure. Keep those lists long: a wrong entry
// causes a retry or a question, but a missing one stores a wrong outcome.
//
// Libraries change their private fields and messages. So a refusal needs such a detail to be
// present, never to be absent, and no doubt depends on a message alone.

import { TenureError } from "../transport/errors.js";
import { ERRORS_MAX, isError } from "../transport/thrown.js";
import type { Traffic } from "./traffic.js";

const CONNECT_CALLS = ["connect", "getaddrinfo"];
const CONNECT_TIMEOUTS = ["UND_ERR_CONNECT_TIMEOUT", "ERR_SOCKET_CONNECTION_TIMEOUT"];
/** The commands whose refusal means that no mail was sent, as Nodemailer names them. */
const SMTP_COMMANDS = /^(EHLO|HELO|LHLO|STARTTLS|AUTH .*|MAIL FROM)$/;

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
/** The public `type` of those errors in node-fetch. `fetch` itself has a cause with a code. */
const DOUBTFUL_FETCH_TYPES = ["invalid-json", "request-timeout", "body-timeout"];
/** A stack that begins in pg. Its errors have a code only if the database has responded. */
const CREATED_BY_PG = /^.*\n +at .*node_modules[/\\]pg(-pool)?[/\\]/;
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
/** The same errors by their public numbers. SQLite has its primary code in the lowest byte. */
const SQLITE_CONSTRAINT = 19;
const SQL_SERVER_CONSTRAINTS = [547, 2601, 2627];
/** Only its message or private details say why a raw query of Prisma has failed. */
const PRISMA_RAW_QUERY = "P2010";
/** Fields that may hold a wrapped error even as a plain object, or behind a getter. */
const WRAPPING_FIELDS = ["cause", "errors", "error", "raw", "detail"];

/**
 * Whether the error of a call shows that the call did nothing. A subclass or a wrapper never does,
 * because its library may have sent an earlier request in a way that `traffic` has missed.
 */
export function isRefusal(error: any, traffic: Traffic): boolean {
  const { requests, connections } = traffic;
  const hasSentNothing = requests <= 1 && connections === 0 && !traffic.hasSent;
  const isOwnConnectError = (error: any) => hasSentNothing && traffic.errors.has(error) && isConnectError(error);

  const [type] = classNames(Object.getPrototypeOf(error));
  if (type === "TypeError") return error.message === "fetch failed" && isOwnConnectError(error.cause);
  if (type === "AggregateError") return isOwnConnectError(error);
  if (type !== "Error") return false;

  // `fetch` and `node:http` throw nothing for a status, so the program has created this error.
  if ((error.status ?? error.statusCode) === 429) return requests === 1 && traffic.statuses.has(429);

  // Nodemailer looks up its server before it opens a socket.
  if (error.code === "EDNS" && error.command === "CONN") return hasSentNothing;
  return isOwnConnectError(error) || (isMailRefused(error) && requests === 0 && connections <= 1);
}

/** If a host has several addresses, Node.js collects an error for each. */
function isConnectError({ syscall, code, errors }: any): boolean {
  if (errors?.length > 0) return errors.every(isConnectError);
  return CONNECT_CALLS.includes(syscall) || CONNECT_TIMEOUTS.includes(code);
}

/** Whether an error that wraps a `RetryableError` shows that more has happened than that says. */
export function contradictsCauses(error: any): boolean {
  // The cause of an abort is why the request was interrupted, not how far it got.
  if (error.name === "AbortError" || statusOf(error) !== undefined) return true;
  return error.attempts > 1 || error.attemptNumber > 1 || error.retries > 0 || error.retryCount > 0;
}

/** What an error wraps in the standard fields. Unlike `unwrap`, this does not guess. */
export function causesOf(error: any): unknown[] {
  const suppressed = "suppressed" in error ? [error.error, error.suppressed] : [];
  return [error.cause ?? [], error.errors ?? [], suppressed].flat();
}

/** Whether Nodemailer got a reply that refuses the whole mail, and not just one `recipient`. */
function isMailRefused({ responseCode, command, message, recipient, rejected }: any): boolean {
  const isRefusal = responseCode >= 400 && responseCode < 600;
  if (!isRefusal || recipient !== undefined) return false;

  // `CONN` also stands for a connection that was lost later.
  if (command === "CONN") return /^Invalid greeting/.test(message);

  // These two commands can also fail for one recipient, while the others get the mail.
  if (command === "RCPT TO") return Array.isArray(rejected);
  if (command === "DATA") return /^(Data command|Message) failed:/.test(message);
  return SMTP_COMMANDS.test(command);
}

/** The HTTP status on an error of axios, got, ky, Stripe, the AWS SDK or a similar library. */
function statusOf({ status, statusCode, response, $metadata }: any): number | undefined {
  const candidates = [response?.status, response?.statusCode, status, statusCode, $metadata?.httpStatusCode];
  return candidates.find((candidate) => typeof candidate === "number" && candidate >= 100);
}

/** Whether the application has chosen this 4xx, with `http-errors` or an error of Fastify. */
export function isOwnRefusal(error: any): boolean {
  // HTTP clients and the AWS SDK attach these properties to the errors of other services.
  const isForeign = (link: any): boolean => Boolean(link && (link.response || link.$metadata || isForeign(link.cause)));

  try {
    const isOwn = typeof error.expose === "boolean" || error.name === "FastifyError" || error.validationContext;
    return Boolean(isOwn) && (error.statusCode ?? error.status) < 500 && !isForeign(error);
  } catch {
    // The value is not an object, or its causes form a cycle.
    return false;
  }
}

/** Why this error, without its causes, cannot prove that work has failed. */
export function doubtAboutOne(error: any): string | undefined {
  const { name, code, message } = error;
  if (error instanceof TenureError) return `Tenure's own ${name}`;

  const type = [name, ...classNames(Object.getPrototypeOf(error))].find(isDoubtfulType);
  if (type) return `an error of the type ${type}`;
  if (matchesAny(DOUBTFUL_CODES, code)) return `an error with the code ${code}`;
  if (matchesAny([DOUBTFUL_MESSAGES], message)) return "a failed connection";
  if (DOUBTFUL_FETCH_TYPES.includes(error.type)) return "a failed connection";
  if (code === undefined && matchesAny([CREATED_BY_PG], error.stack)) return "an error without a database's response";
  if ("metadata" in error && DOUBTFUL_GRPC_CODES.includes(code)) return `the gRPC status ${code}`;

  const status = statusOf(error) ?? 0;
  const isDoubtful = status === 408 || status === 429 || (status >= 500 && status < 600);
  return isDoubtful ? `the HTTP status ${status}` : undefined;
}

/** Like `statusOf`, but also guesses from the names of fields. */
export function possibleStatuses(error: object): number[] {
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
export function mayBeAboutRepeat(error: any): boolean {
  const { name, code, sqlState, message } = error;
  if ("metadata" in error && REPEAT_GRPC_CODES.includes(code)) return true;
  if (code === "ERR_SQLITE_ERROR" && error.errcode % 256 === SQLITE_CONSTRAINT) return true;
  if (code === "EREQUEST" && SQL_SERVER_CONSTRAINTS.includes(error.number)) return true;
  if (code === PRISMA_RAW_QUERY) return true;

  const typeNames = [name, ...classNames(Object.getPrototypeOf(error))];
  if (typeNames.some((type) => matchesAny(CONSTRAINT_TYPES, type))) return true;
  return (
    [typeof code === "number" ? `${code}` : code, sqlState].some((it) => matchesAny(CONSTRAINT_CODES, it)) ||
    matchesAny(CONSTRAINT_MESSAGES, message)
  );
}

/** An error and everything that it wraps. Throws if they cannot all be examined. */
export function unwrap(thrown: unknown): object[] {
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
export function classNames(prototype: object | null | undefined): string[] {
  return prototype ? [prototype.constructor?.name, ...classNames(Object.getPrototypeOf(prototype))] : [];
}

export function isDoubtfulType(name: unknown): boolean {
  return matchesAny(DOUBTFUL_TYPES, name);
}

function matchesAny(patterns: RegExp[], text: unknown): boolean {
  return typeof text === "string" && patterns.some((pattern) => pattern.test(text));
}
