// Idempotency keys for web services: middleware for Express, and a `preHandler` for Fastify.
//
// A request runs once per key, service, caller, method and path, in all processes that use the
// same Tenure. A retry gets the same bytes again, even those of a stream or a file. The response is
// stored before the caller gets it. If the caller disconnects, the route still runs to its end, and
// a retry gets its response.
//
// If the process dies during a request, or responds with 5xx, the request may have had an effect.
// So it does not run again: retries get a 409 until someone has decided (`tenure once reconcile`).
//
// Responses of more than 256 KiB are not stored, and a retry gets an error that explains this. Long
// and slow responses are sent while they are being written.

import { createHash } from "node:crypto";
import { once } from "node:events";
import { readFile } from "node:fs/promises";
import { type IncomingMessage, type ServerResponse, STATUS_CODES } from "node:http";
import type { Socket } from "node:net";
import { basename } from "node:path";
import { inspect } from "node:util";

import { Attempt, begin, BODY_BYTES_MAX, type Replay } from "./attempt.js";
import type { Body, Calls } from "./calls.js";
import {
  type Field,
  fingerprint,
  isGuest,
  isGuestKey,
  isPlaceholder,
  keyIn,
  type Parsed,
  scopeOf,
  serviceOfHost,
} from "./content.js";
import { type Duration, millisOr, type Wait, waitMillis } from "./duration.js";
import {
  FencedError,
  InFlightError,
  InvalidError,
  MismatchError,
  NeedsReconcileError,
  RefusedError,
  TenureError,
} from "./errors.js";

export interface IdempotentOptions<Request = any> {
  /**
   * Returns the id of the user or customer, as your own login knows it. Two callers can use the
   * same key. `undefined` refuses the request with 401. Return `guest` for everyone without a
   * login: their keys must have 16 random characters.
   */
  caller: (request: Request) => string | number | undefined;
  /**
   * The name of your service, the same in all of its processes: keys belong to it. Default:
   * `TENURE_SERVICE`, or the host name of the request, or the name of this program if that is an IP
   * address.
   */
  service?: string | undefined;
  /** Returns the key. Default: the header `Idempotency-Key`. */
  key?: ((request: Request) => string | undefined) | undefined;
  /** How long a response is stored. Default: 24 h. */
  retention?: Duration | undefined;
  /**
   * How long a retry waits while the first request is running, before it gets a 409. Default: 0.
   */
  wait?: Wait | undefined;
  /** How soon others notice that a process died during a request. Default: 60 s. */
  ttl?: Duration | undefined;
  /** With `retry`, a request runs again even if it may have had an effect. Default: `ask`. */
  onDeath?: "ask" | "retry" | undefined;
}

/** For Express, Connect and `node:http`, and as `preHandler` for Fastify. */
export type Middleware<Request = any> = (request: Request, response: any, next: (error?: any) => void) => void;

const RETENTION_MS = 24 * 3_600_000;
/** How long a response is held back. If it takes longer, it is passed on while it is written. */
const HELD_MS = 200;
/** How long a caller waits until its response is stored. */
const STORE_MS = 5000;
/** The longest body that is read here, if no parser has read it before. */
const READ_BYTES_MAX = 1 << 20;
/** After these, nothing was done, and a retry may succeed: the key is free. */
const RELEASED = [307, 308, 401, 403, 407, 409, 412, 419, 421, 423, 425, 428, 429];
/**
 * Headers that describe one response, its connection or its trace. All others are stored: without
 * its `content-encoding`, for example, a response cannot be read.
 */
const NOT_KEPT = [
  ...["set-cookie", "date", "content-length", "connection", "keep-alive", "te", "trailer"],
  ...["transfer-encoding", "upgrade", "proxy-authenticate", "proxy-connection"],
  ...["traceparent", "tracestate", "x-request-id", "x-correlation-id"],
];
/** The default service, if the host name of the request is an IP address. */
const PROGRAM = basename(process.argv[1] ?? "node");
/** With this header, a route decides itself whether its response is `final` or `retryable`. */
const OUTCOME = "idempotency-outcome";

/** A refusal by this middleware, sent as problem+json. */
interface Refusal {
  status: number;
  type: string;
  detail: string;
  /** What the client should do: retry with this key or a new one, or ask someone to check. */
  retry: "same-key" | "new-key" | "ask";
  retryAfterMs?: number | undefined;
}

export function idempotent<Request>(calls: Calls, options: IdempotentOptions<Request>): Middleware<Request> {
  if (typeof options?.caller !== "function") {
    throw new InvalidError("caller: give a function that returns who sent a request, or customers share their keys");
  }
  const settings = {
    retention_ms: millisOr(options.retention, "retention", RETENTION_MS),
    attempt_ttl_ms: millisOr(options.ttl, "ttl"),
    on_death: (options.onDeath ?? "ask").toUpperCase(),
  };
  const waitMs = waitMillis(options.wait);

  // Fastify does not accept an asynchronous function with a callback.
  return (request, response, next) => {
    const message = ((request as any).raw ?? request) as IncomingMessage;
    const answer = (response.raw ?? response) as ServerResponse;
    const reply = (send: () => void) => () => {
      // Fastify must not expect a response from the route.
      response.hijack?.();
      send();
    };
    const failed = (error: unknown) => reply(() => refuse(answer, refusalOf(error)));
    if (!("detachSocket" in answer)) {
      return failed(new InvalidError("idempotency keys require HTTP/1.1: put a proxy in front that speaks HTTP/2"))();
    }
    const handle = async (): Promise<() => void> => {
      const name = nameOf(request, message, options);
      if (name === undefined) return next;
      if ("status" in name) return reply(() => refuse(answer, name));
      const { scope, key, note } = name;
      const what = { ...settings, fingerprint: await printOf(request, message), note };
      const attempt = await begin(calls, { scope, key }, what, waitMs);
      if (!(attempt instanceof Attempt)) return reply(() => replay(answer, attempt));
      if (!answer.socket || answer.socket.destroyed) {
        // The caller disconnected before the route ran.
        await attempt.fail("nothing_ran");
        return () => {};
      }
      record(answer, answer.socket, attempt);
      return next;
    };
    void handle()
      .catch(failed)
      .then((go) => go());
  };
}

interface Name {
  scope: string;
  key: string;
  /** For people who read the list of records. */
  note: string;
}

/** Returns `undefined` for a request that has no key and does not need one. */
function nameOf<R>(request: R, message: IncomingMessage, options: IdempotentOptions<R>): Name | Refusal | undefined {
  const method = message.method ?? "";
  if (["GET", "HEAD", "OPTIONS", "TRACE"].includes(method)) return undefined;
  const given = options.key ? options.key(request) : message.headers["idempotency-key"];
  // PUT and DELETE can be repeated without a key.
  if (given === undefined && !["POST", "PATCH"].includes(method)) return undefined;
  const malformed = (why: string): Refusal => {
    const detail = `${why}. Send the same key with each retry`;
    return { status: 400, type: "key-malformed", detail, retry: "new-key" };
  };
  if (given === undefined) {
    const detail = "this request needs an idempotency key: a new random one, and the same for each retry";
    return { status: 400, type: "key-missing", detail, retry: "new-key" };
  }
  const found = keyIn(`${given}`);
  if ("why" in found) return malformed(found.why);
  const { key } = found;
  const caller: unknown = options.caller(request);
  // The text of every object is the same, so all customers would share their keys.
  if (!["string", "number", "bigint", "undefined"].includes(typeof caller) && caller !== null) {
    throw new InvalidError("caller: return a text or a number, such as request.user.id, not an object or a promise");
  }
  if (isPlaceholder(`${caller}`)) {
    const detail = "a request with a key needs a known caller";
    return { status: 401, type: "caller-missing", detail, retry: "same-key" };
  }
  if (isGuest(`${caller}`) && !isGuestKey(key)) {
    return malformed("without a login, a key needs at least 16 random characters: use a UUID");
  }
  const path = pathOf(request, message).split("?")[0] ?? "";
  const service =
    options.service || process.env["TENURE_SERVICE"] || serviceOfHost(message.headers.host ?? "") || PROGRAM;
  const note = `${method} ${path}`.slice(0, 80).replace(/[^ -~]/g, "?");
  return { scope: scopeOf(service, `${caller}`, method, path), key, note };
}

function pathOf(request: unknown, message: IncomingMessage): string {
  // A router of Express removes its own path from `url`.
  return (request as { originalUrl?: string }).originalUrl ?? message.url ?? "/";
}

async function printOf(request: unknown, message: IncomingMessage) {
  const type = message.headers["content-type"] ?? "";
  const hasBody = message.headers["transfer-encoding"] !== undefined || Number(message.headers["content-length"]) > 0;
  const content = hasBody ? ((await parsedOf(request, type)) ?? (await peek(message))) : Buffer.alloc(0);
  return fingerprint(message.method ?? "", pathOf(request, message), type, content);
}

/** A file that multer has read into memory or onto the disk. */
type Upload = { fieldname: string; originalname: string; buffer?: Buffer; path?: string };

/** The body, if a parser ran before this middleware. */
async function parsedOf(request: unknown, type: string): Promise<Buffer | Parsed | undefined> {
  const { body, file, files } = request as { body?: unknown; file?: Upload; files?: Upload[] | Record<string, Upload[]> };
  if (body === undefined || body === null) return undefined;
  if (typeof body === "string" || body instanceof Uint8Array) return Buffer.from(body as string);
  if (!/^\s*(multipart\/|application\/x-www-form-urlencoded)/i.test(type)) return { json: body };
  const uploads = [file ?? [], ...Object.values(files ?? {})].flat();
  const read = async ({ fieldname, originalname, buffer, path }: Upload): Promise<Field> => {
    return { name: fieldname, file: originalname, value: buffer ?? (await readFile(path ?? "")) };
  };
  return { fields: [...fieldsIn("", body), ...(await Promise.all(uploads.map(read)))] };
}

/** The fields of a parsed form. Parsers turn names such as `a[b]` into objects and lists. */
function fieldsIn(name: string, value: unknown): Field[] {
  if (typeof value !== "object" || value === null) return [{ name, value: String(value) }];
  if (Array.isArray(value)) return value.flatMap((one) => fieldsIn(name, one));
  return Object.entries(value).flatMap(([key, one]) => fieldsIn(name ? `${name}[${key}]` : key, one));
}

/** Reads a body that has not been parsed yet, and puts it back for the route. */
async function peek(message: IncomingMessage): Promise<Buffer> {
  const parts: Buffer[] = [];
  let size = 0;
  while (!message.readableEnded && !message.destroyed) {
    const part = message.read() as Buffer | null;
    if (part !== null) {
      parts.push(part);
      size += part.length;
      if (size > READ_BYTES_MAX) {
        // Otherwise the rest would be in front of the next request of the connection.
        message.resume();
        throw new TooLarge();
      }
    } else if (message.complete) {
      break;
    } else {
      const received = new AbortController();
      const events = ["readable", "close"].map((event) => once(message, event, { signal: received.signal }));
      await Promise.race(events).finally(() => received.abort());
    }
  }
  if (!message.complete) throw new Error("the caller disconnected before the request was complete");
  const whole = Buffer.concat(parts);
  if (whole.length > 0) message.unshift(whole);
  return whole;
}

class TooLarge extends Error {}

/**
 * Records the response of a route, and ends the attempt with it.
 *
 * The response is detached from its connection, as Node.js does for a pipelined request while an
 * earlier one has no response yet. So nothing is sent before it is attached again, and the route
 * does not notice if its caller disconnects.
 */
function record(response: ServerResponse, socket: Socket, attempt: Attempt): void {
  const { write, end, writeHead } = response;
  const hash = createHash("sha256");
  let [parts, size]: [Buffer[], number] = [[], 0];
  let headers: Replay["result"]["headers"] = [];
  let outcome: unknown;
  let [isHeld, hasLeft, isEnded] = [true, false, false];
  let patience: NodeJS.Timeout | undefined;
  /** The declared length of the body. */
  let length = NaN;
  /** Set when the response is complete: by `end`, or by the write that reaches its length. */
  let stored: Promise<boolean> | undefined;

  const connect = (to: Socket | null) => Object.assign(response, { socket: to });
  /** Sends what was held back. From now on, everything is sent at once. */
  const release = () => {
    clearTimeout(patience);
    if (!isHeld || hasLeft) return;
    isHeld = false;
    connect(socket);
    response.detachSocket(socket);
    response.assignSocket(socket);
  };
  const leave = () => {
    hasLeft = true;
    attempt.leave();
    connect(socket);
    // Without a socket, the response does not notice this, and a stream that waits for its reader
    // continues.
    response.detachSocket(socket);
    response.emit("drain");
    // Node.js would detach it again at its end.
    response.detachSocket = () => {};
  };
  const keep = (chunk: unknown, encoding: unknown) => {
    if (stored || (typeof chunk !== "string" && !(chunk instanceof Uint8Array))) return;
    const part = Buffer.from(chunk as string, typeof encoding === "string" ? (encoding as BufferEncoding) : "utf8");
    hash.update(part);
    size += part.length;
    if (size <= BODY_BYTES_MAX) parts.push(part);
    else parts = [];
  };

  socket.prependListener("close", leave);
  connect(null);

  response.writeHead = function (...given: unknown[]) {
    const passed = given.slice(1).find((it) => typeof it === "object" && it !== null);
    outcome = response.getHeader(OUTCOME);
    response.removeHeader(OUTCOME);
    const all = [...Object.entries(response.getHeaders()), ...entries(passed)];
    headers = kept(all);
    length = Number(all.find(([name]) => name.toLowerCase() === "content-length")?.[1]);
    return writeHead.apply(response, given as Parameters<typeof writeHead>);
  } as typeof writeHead;

  response.write = function (...given: unknown[]) {
    keep(given[0], given[1]);
    if (!hasLeft && !response.headersSent) response.writeHead(response.statusCode);
    // These bytes complete the response for the caller, whose retry must find it stored.
    // Some responses call `write` in their `end`.
    if (!isEnded && size >= length) {
      stored ??= finish();
      void stored.then((isOurs) => {
        if (!isOurs) socket.destroy();
        if (hasLeft || !isOurs) return void discard(given);
        write.apply(response, given as Parameters<typeof write>);
        release();
      });
      return true;
    }
    if (hasLeft) return discard(given);
    const isTaken = write.apply(response, given as Parameters<typeof write>);
    patience ??= setTimeout(release, HELD_MS).unref();
    if (size > BODY_BYTES_MAX) release();
    // The route must not wait for a `drain` that never comes: nothing drains the buffer while it is
    // held back, and `release` may have drained it already.
    return isHeld || isTaken || !response.writableNeedDrain;
  } as typeof write;

  response.end = function (...given: unknown[]) {
    if (isEnded) return response;
    keep(given[0], given[1]);
    isEnded = true;
    clearTimeout(patience);
    if (!response.headersSent) {
      // The headers are final now. `end` would compute this length from its own argument.
      const { statusCode: status } = response;
      const mayCount = ![204, 304].includes(status) && !response.hasHeader("transfer-encoding");
      if (mayCount) response.setHeader("content-length", size);
      response.writeHead(status);
    }
    stored ??= finish();
    void stored.then((isOurs) => {
      socket.removeListener("close", leave);
      if (hasLeft) return void response.emit("finish");
      if (!isOurs) return void socket.destroy();
      end.apply(response, given as unknown as Parameters<typeof end>);
      release();
    });
    return response;
  } as typeof end;

  /** Stores the response. Returns whether the caller may get it. */
  const finish = (): Promise<boolean> => {
    const status = response.statusCode;
    const isStored = size <= BODY_BYTES_MAX;
    const result = {
      status,
      // After a refusal, a corrected request may use the key.
      replaceable: status >= 400 && status < 500,
      ...(isStored
        ? { headers, body_bytes: Buffer.concat(parts).toString("base64") }
        : { not_retained: { size, sha256: hash.digest("base64") } }),
    };
    return new Promise((resolve) => {
      // The request has run. If the caller had to wait longer, it would only retry.
      const late = setTimeout(() => resolve(true), STORE_MS);
      void settle(attempt, status, result, outcome).then((isOurs) => {
        clearTimeout(late);
        resolve(isOurs);
      });
    });
  };
}

/** Accepts the arguments of a `write` that no caller will get. */
function discard(given: unknown[]): true {
  const written = given.find((it) => typeof it === "function") as (() => void) | undefined;
  if (written) process.nextTick(written);
  return true;
}

/** Returns whether the caller may get the response: another attempt may have a different one. */
async function settle(attempt: Attempt, status: number, result: Body, outcome: unknown): Promise<boolean> {
  const isFree = RELEASED.includes(status);
  try {
    if (outcome === "retryable") await attempt.fail("retryable");
    else if (outcome === "final") await attempt.complete(result);
    else if (isFree) await attempt.fail("nothing_ran");
    else if (status === 408 || status >= 500) await attempt.fail("unknown");
    else await attempt.complete(result);
  } catch (error) {
    if (error instanceof FencedError) return false;
    process.emitWarning(`a response was not stored: ${(error as Error).message}`, "TenureWarning");
  }
  return true;
}

function entries(headers: unknown): [string, unknown][] {
  if (!Array.isArray(headers)) return Object.entries(headers ?? {});
  if (Array.isArray(headers[0])) return headers as [string, unknown][];
  return headers.flatMap((name, at) => (at % 2 === 0 ? [[name, headers[at + 1]] as [string, unknown]] : []));
}

function kept(headers: [string, unknown][]): Replay["result"]["headers"] {
  const all = headers.filter(([name]) => ![...NOT_KEPT, OUTCOME].includes(name.toLowerCase()));
  return all.flatMap(([name, value]) => [value].flat().map((it) => ({ name, value: String(it) })));
}

function replay(response: ServerResponse, { result, finished_ms, first_seen_ms }: Replay): void {
  response.statusCode = result.status;
  for (const { name, value } of result.headers) response.appendHeader(name, value);
  response.setHeader("idempotent-replayed", "true");
  response.setHeader("age", Math.floor(Number(finished_ms) / 1000));
  response.setHeader("idempotency-first-seen", Math.floor(Number(first_seen_ms) / 1000));
  response.end(result.body ?? Buffer.from(result.body_bytes ?? "", "base64"));
}

function refuse(response: ServerResponse, { status, type, detail, retry, retryAfterMs }: Refusal): void {
  response.statusCode = status;
  response.setHeader("content-type", "application/problem+json");
  response.setHeader("idempotency-retry", retry);
  if (retryAfterMs !== undefined) response.setHeader("retry-after", Math.max(1, Math.ceil(retryAfterMs / 1000)));
  const title = STATUS_CODES[status];
  response.end(JSON.stringify({ type: `urn:tenure:idempotency:${type}`, title, status, detail }));
}

function refusalOf(error: unknown): Refusal {
  if (error instanceof InFlightError) {
    const detail = "a request with this key is still running: retry later";
    return { status: 409, type: "in-flight", detail, retry: "same-key", retryAfterMs: error.retryAfterMs };
  }
  if (error instanceof MismatchError) {
    const detail =
      "the key was first used for another request. Use a new key for a new request. If this is a " +
      "retry, something in it has changed: with a new key, the work may be done twice";
    return { status: 422, type: "mismatch", detail, retry: "ask" };
  }
  if (error instanceof NeedsReconcileError) {
    const detail = "an earlier request with this key may have done its work: someone has to check this, and decide";
    return { status: 409, type: "needs-reconcile", detail, retry: "ask" };
  }
  if (error instanceof RefusedError && error.code === "RESULT_NOT_RETAINED") {
    const detail = "the request has run, but its response is no longer stored: read what it has changed";
    return { status: 409, type: "result-not-retained", detail, retry: "ask" };
  }
  if (error instanceof TooLarge) {
    const detail = "the body is too large to be compared: put a parser for it before this middleware";
    return { status: 413, type: "request-too-large", detail, retry: "new-key" };
  }
  // The caller must not see internal errors of this service.
  process.emitWarning(`a request with a key was refused: ${inspect(error)}`, "TenureWarning");
  if (!(error instanceof TenureError) || error instanceof InvalidError) {
    // With `node:http`, `next` may be the route itself, which must not run.
    const detail = "the request was not carried out, because of an error in the service";
    return { status: 500, type: "failed", detail, retry: "same-key" };
  }
  const detail = "the service that stores the keys is unavailable, so this try did nothing";
  return { status: 503, type: "unavailable", detail, retry: "same-key", retryAfterMs: 1000 };
}
