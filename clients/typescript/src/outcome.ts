// Decides from an error whether the work that threw it may have had an effect.
//
// After a timeout, a cancellation or a broken connection, the other side may have done the work.
// Libraries share no class for these errors, and `instanceof` fails across Jest's sandbox. So they
// are recognized by name and code, and by message for libraries that set neither.
//
// A library that retries by itself reports only its last try, so an earlier timeout goes unnoticed.

import { LostError, TenureError, UnknownError } from "./errors.js";

/** What an error shows about the request behind it. */
type Evidence = "unknown" | "not-sent" | "none";

/** The fields in which errors keep their causes. Stripe uses `detail` and `exception`. */
const CAUSES = "cause errors error suppressed reason detail exception original originalError".split(" ");
const ERRORS_MAX = 1000;

const NOT_SENT_CODE = /^(ECONNREFUSED|ENOTFOUND|EAI_AGAIN|UND_ERR_CONNECT_TIMEOUT|ERR_SOCKET_CONNECTION_TIMEOUT)$/;
const NOT_SENT_MESSAGES = [
  /(^|reason: )connect E[A-Z]+\b|before secure TLS connection was established/, // Node.js
  /^Timeout awaiting '(lookup|connect|secureConnect)'/, // got
  /^timeout exceeded when trying to connect|^Connection terminated due to connection timeout/, // pg
  /Timeout acquiring a connection|Timed out fetching a new connection/, // Knex, Prisma
  /^14 UNAVAILABLE: (No connection established|Name resolution failed)/, // gRPC
];
const INTERRUPTED_NAME = /(Timeout|Abort|Cancel|Cancell?ed)(Error|Exception)$/;
const UNKNOWN_CODES = [
  /^(E(SOCKET)?TIMED?OUT|ECONNRESET|ECONNABORTED|EPIPE|ABORT_ERR|ERR_CANCELED|ERR_STREAM_PREMATURE_CLOSE)$/,
  /^HPE_|^ERR_HTTP2_(STREAM_ERROR|STREAM_CANCEL|SESSION_ERROR)$/,
  /^UND_ERR_(SOCKET|RES_CONTENT_LENGTH_MISMATCH)$/, // fetch
  /^(PROTOCOL_CONNECTION_LOST|PROTOCOL_SEQUENCE_TIMEOUT|57014|57P01)$/, // MySQL, PostgreSQL
];
const UNKNOWN_MESSAGES = [
  /\btimed out\b|^timeout$|\b(read|network|request|response) timeout\b/i,
  /^Connection (terminated|is closed|closed)|socket hang up|^Socket closed unexpectedly/, // pg, Redis
  /^stream has been aborted/, // axios
  /^(1 CANCELLED|4 DEADLINE_EXCEEDED|14 UNAVAILABLE):|^13 INTERNAL: Received RST_STREAM/, // gRPC
];

/** Whether an error, or any of its causes, leaves the outcome of the work unknown. */
export function mayHaveHappened(error: unknown): boolean {
  try {
    return evidenceOf(error, new Set()) === "unknown";
  } catch {
    // A getter has thrown, so some causes were not checked.
    return true;
  }
}

function evidenceOf(error: any, seen: Set<object>): Evidence {
  if (typeof error === "string") error = { message: error };
  if (typeof error !== "object" || error === null || seen.has(error)) return "none";
  if (seen.add(error).size > ERRORS_MAX) return "unknown";
  if (error instanceof UnknownError || error instanceof LostError) return "unknown";
  // These mean the same as `LostError`: the server has only noticed the loss first.
  if (error instanceof TenureError && matches(error.code, /^(FENCED|SESSION_EXPIRED)$/)) return "unknown";
  // This includes `RetryableError`, which hides its causes.
  if (error instanceof TenureError) return "not-sent";

  const { name, code, message, syscall } = error;
  // Stripe's own retry has found the first try still running.
  if (code === "idempotency_key_in_use") return "unknown";
  if (error.statusCode === 409 && matches(error.rawType ?? error.type, /idempotency/i)) return "unknown";
  const isConnecting = syscall === "connect" || syscall === "getaddrinfo";
  if (isConnecting || matches(code, NOT_SENT_CODE) || matches(message, ...NOT_SENT_MESSAGES)) return "not-sent";
  if (matches(name, INTERRUPTED_NAME) || matches(error.constructor?.name, INTERRUPTED_NAME)) return "unknown";

  // Causes come first, because a wrapper may copy the code of a timeout while connecting.
  const causes = CAUSES.flatMap((field) => error[field]).map((cause) => evidenceOf(cause, seen));
  if (causes.includes("unknown")) return "unknown";
  if (causes.includes("not-sent")) return "not-sent";
  // `child_process` reports a timeout as the signal that has ended the program.
  const wasKilled = error.killed === true || matches(error.signal, /^SIG/);
  const isBroken = matches(code, ...UNKNOWN_CODES) || matches(message, ...UNKNOWN_MESSAGES);
  return wasKilled || isBroken ? "unknown" : "none";
}

function matches(text: unknown, ...patterns: RegExp[]): boolean {
  return typeof text === "string" && patterns.some((pattern) => pattern.test(text));
}
