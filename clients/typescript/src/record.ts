// Records the response that a client receives, and ends the attempt with it.
//
// Each write is sent at once, except for the bytes that complete the response.
// These wait until it is stored, so a client that has a response gets the same one for a retry.
//
// If the client disconnects, the response is detached from its socket. The route does not notice,
// runs to its end, and a retry gets its response.

import { createHash } from "node:crypto";
import type { IncomingMessage, OutgoingHttpHeaders, ServerResponse } from "node:http";
import { inspect, types } from "node:util";

import { type Attempt, BODY_BYTES_MAX, type Failure } from "./attempt.js";
import type { Body } from "./calls.js";
import { leadsToLogin, NOT_STORED_HEADERS, verdictOf } from "./content.js";
import { FencedError, warn } from "./errors.js";
import { applyHeaders, interceptorOf } from "./intercept.js";
import { describeError, nextRun } from "./outcome.js";
import { failureOf } from "./route-errors.js";
import { clearTimeout, nextTick, setImmediate, setTimeout, type Timer } from "./timers.js";

/**
 * The longest time that a response is delayed while it is being stored. A longer delay would only
 * make the client retry.
 */
const STORE_MS = 5000;
/** How long a route may continue without its client before it learns about the disconnect. */
const RUN_MAX_MS = 3_600_000;
/** With this header, a route decides itself whether its response is `final` or `retryable`. */
const OUTCOME = "idempotency-outcome";

export interface RecordOptions {
  /** The headers that earlier middleware has set. It will set them again for a retry. */
  earlierHeaders: Map<string, string>;
  hasForgeryToken: boolean;
  isWebhook: boolean;
  /** After this time without a client and without progress, the outcome counts as unknown. */
  idleMs: number;
  /** Commits that may end after the response, and whether they succeed. The route may add more. */
  commits: Promise<boolean>[];
}

interface Head {
  status: number;
  headers: OutgoingHttpHeaders;
  outcome: unknown;
  /** The length of the body, or `Infinity` if it is not known in advance. */
  length: number;
}

export function hasBody(status: number): boolean {
  return status !== 204 && status !== 304;
}

/** After a 4xx or a redirect to a login page, a different request may reuse the key. */
export function isReplaceable(status: number, location: unknown): boolean {
  return (status >= 400 && status < 500) || leadsToLogin(status, String(location));
}

export interface Recorder {
  /** Notes an error of the route, which the framework will turn into a response. */
  onError(error: unknown): void;
  /** Ends the attempt after an error for which no response will follow. */
  onUncaught(error: unknown): Promise<void>;
}

export function record(
  message: IncomingMessage,
  response: ServerResponse,
  attempt: Attempt,
  options: RecordOptions,
): Recorder {
  const socket = message.socket;
  const { destroy } = socket;
  const interceptor = interceptorOf(response);
  const { original } = interceptor;
  const hash = createHash("sha256");
  const parts: Buffer[] = [];
  let size = 0;
  let head: Head | undefined;
  const run = nextRun();
  /** Set if the route failed before its response was complete. It overrides the status. */
  let thrown: Failure | undefined;
  /** Whether the route has written the whole response, which may be before it calls `end`. */
  let isComplete = false;
  /** The calls that wait until the response is stored. */
  let delayed: (() => void)[] | undefined;
  let [hasLeft, isDetached, isRequestLost] = [false, false, false];
  let idleTimer: Timer | undefined;
  let runTimer: Timer | undefined;

  const send = (call: () => void) => void (delayed ? delayed.push(call) : call());
  const report = (name: string, value: boolean) => Object.defineProperty(response, name, { value, configurable: true });
  const giveUp = (reason: string) => attempt.fail(thrown ?? { unknown: true, reason }).catch(() => {});
  const onIdle = () => giveUp(isComplete ? "the commit has not ended" : "no response after the client left");
  /**
   * Marks the outcome unknown after `idleMs`. A later response is still stored, unless an operator
   * has decided by then.
   */
  const watchIdle = () => (idleTimer ??= setTimeout(onIdle, options.idleMs).unref());
  const stopIntercepting = () => {
    interceptor.overrides = {};
    socket.off?.("close", onSocketClose);
    clearTimeout(runTimer);
  };

  const currentHead = (status: number): Head => {
    const headers = response.getHeaders();
    const length = hasBody(status) ? Number(headers["content-length"] ?? Infinity) : 0;
    return { status, headers, outcome: headers[OUTCOME], length };
  };
  const ensureHead = (): Head => {
    // `writeHead` runs the wrappers of other middleware, which may add headers.
    if (!response.headersSent) response.writeHead(response.statusCode);
    return (head ??= currentHead(response.statusCode));
  };
  const keep = (chunk: Buffer) => {
    if (isComplete) return;
    const part = chunk.subarray(0, ensureHead().length - size);
    hash.update(part);
    size += part.length;
    if (size <= BODY_BYTES_MAX) parts.push(part);
    else parts.length = 0;
    idleTimer?.refresh();
  };

  /**
   * Stores the response. Returns false if the client must not get it, because another attempt may
   * have a different one.
   */
  const store = async ({ status, headers, outcome, length }: Head): Promise<boolean> => {
    let verdict = verdictOf(status, outcome, options.hasForgeryToken, options.isWebhook);
    let reason = `status ${status}`;
    if (outcome === "final" || outcome === "retryable") thrown = undefined;
    // Free the key: this 400 comes from a later body parser, because the body was lost with the
    // connection.
    if (verdict === "store" && isRequestLost && status === 400) verdict = "release";
    // A status that changes after it was written means that a commit failed too late.
    if (response.statusCode !== status) [verdict, reason] = ["unknown", `${reason}, then ${response.statusCode}`];
    if (length !== Infinity && size < length) [verdict, reason] = ["unknown", `${reason}, with an incomplete body`];
    // Yield once, because the route may call `storeAfter` right after it has responded.
    await undefined;
    if (options.commits.length > 0) {
      // Send the response now, because a commit may be waiting for it to be sent.
      release(true);
      watchIdle();
      const hasFailed = (await Promise.all(options.commits)).includes(false);
      if (hasFailed && verdict === "store") [verdict, reason] = ["unknown", `${reason}, but the commit failed`];
    }
    clearTimeout(idleTimer);
    const body = Buffer.concat(parts).toString("base64");
    const content =
      size <= BODY_BYTES_MAX
        ? { headers: storedHeaders(headers, options.earlierHeaders), body_bytes: body }
        : { not_retained: { size, sha256: hash.digest("base64") } };
    let failure = thrown;
    if (verdict === "unknown") failure ??= { unknown: true, reason };
    // A route that sets `Idempotency-Outcome: retryable` may have done a part of the work.
    if (verdict === "release") failure ??= outcome === "retryable" ? { retryable: true } : { nothing_ran: true };
    return endAttempt(attempt, failure, { status, replaceable: isReplaceable(status, headers.location), ...content });
  };

  const complete = () => {
    if (isComplete) return;
    isComplete = true;
    delayed = [];
    // Delay destroying the socket until the buffered response is sent. Express destroys it if a
    // route throws after responding, and expects the response to be sent by then.
    socket.destroy = (error) => {
      if (error || !socket.writable || !delayed) return destroy.call(socket, error);
      delayed.push(() => setImmediate(() => socket.destroy()));
      return socket;
    };
    const timer = setTimeout(() => release(true), STORE_MS);
    void store(ensureHead()).then((isOurs) => {
      clearTimeout(timer);
      release(isOurs);
    });
  };

  const release = (isOurs: boolean) => {
    const calls = delayed;
    if (!calls) return;
    delayed = undefined;
    socket.destroy = destroy;
    if (isOurs) calls.forEach((call) => call());
    else abort();
  };

  /** Ends a response that will never be complete. */
  const abort = (error?: Error) => {
    if (!isComplete) {
      clearTimeout(idleTimer);
      void giveUp(error ? describeError(error) : "the response was cut off");
    }
    stopIntercepting();
    original.destroy(error);
    if (isDetached) nextTick(() => response.emit("close"));
  };

  const onSocketClose = () => {
    if (isComplete && !delayed) return stopIntercepting();
    // Detect that the application closed the socket, as Express does if a route throws in the
    // middle of a response.
    const isBroken = head && !isComplete && !socket.readableEnded && !(socket.errored && "syscall" in socket.errored);
    if (isBroken) return abort();
    hasLeft = true;
    isRequestLost = message.readableLength > 0;
    // A pipelined response may not have the socket yet.
    isDetached = response.socket === socket;
    if (isDetached) {
      response.detachSocket(socket);
      // Keep Node.js from detaching the socket a second time when the response ends.
      response.detachSocket = () => {};
    }
    // The route may have noticed the disconnect in another way, and may never end its response.
    if (!isComplete) watchIdle();
    runTimer = setTimeout(abort, RUN_MAX_MS).unref();
    report("writableNeedDrain", false);
    response.emit("drain");
  };
  // Serverless adapters have a plain object instead of a socket.
  socket.prependListener?.("close", onSocketClose);
  response.once("finish", () => {
    // Code that calls the prototype's methods directly can end a response without our wrappers.
    if (!isComplete) void giveUp("the response bypassed the middleware");
    stopIntercepting();
  });

  interceptor.overrides = {
    writeHead(...args) {
      if (response.headersSent) return original.writeHead(...args);
      const rest = applyHeaders(response, args);
      const written = currentHead(rest[0]);
      response.removeHeader(OUTCOME);
      original.writeHead(...rest);
      head = written;
      return response;
    },

    flushHeaders() {
      if (ensureHead().length === 0) complete();
      send(() => hasLeft || original.flushHeaders());
    },

    write(...args) {
      const chunk = bytesOf(args);
      // Let Node.js report the invalid chunk.
      if (!chunk) return original.write(...args);
      keep(chunk);
      const { status, length } = ensureHead();
      if (hasBody(status) && size >= length) complete();
      const write = () => (hasLeft ? discard(args) : original.write(...args));
      if (!delayed) return write();
      delayed.push(write);
      return true;
    },

    end(...args) {
      if (response.writableEnded) return response;
      const chunk = args[0] && typeof args[0] !== "function" ? bytesOf(args) : Buffer.alloc(0);
      if (!chunk) return original.end(...args);
      const isFramed = ["content-length", "transfer-encoding", "trailer"].some((name) => response.hasHeader(name));
      // Set the length now. Node.js would set it in `end`, but we need the final headers before
      // that.
      if (!response.headersSent && !isFramed && hasBody(response.statusCode)) {
        response.setHeader("content-length", chunk.length);
      }
      keep(chunk);
      // Frameworks read `writableEnded` to avoid sending a second response.
      report("writableEnded", true);
      complete();
      send(() => {
        stopIntercepting();
        delete (response as { writableEnded?: boolean }).writableEnded;
        if (!hasLeft) return void original.end(...args);
        report("writableEnded", true);
        report("writableFinished", true);
        discard(args);
        if (isDetached) nextTick(() => response.emit("finish"));
      });
      return response;
    },

    destroy(error) {
      if (delayed) delayed.push(() => setImmediate(() => response.destroy(error)));
      else abort(error);
      return response;
    },
  };

  const onError = (error: unknown) => {
    if (!isComplete) thrown ??= failureOf(error, run);
  };
  const onUncaught = async (error: unknown) => {
    onError(error);
    if (!isComplete) await giveUp(describeError(error));
  };
  return { onError, onUncaught };
}

/** Copies the chunk among the arguments of `write` or `end`, because routes reuse their buffers. */
function bytesOf([chunk, encoding]: unknown[]): Buffer | undefined {
  if (types.isUint8Array(chunk)) return Buffer.from(chunk);
  if (typeof chunk !== "string") return undefined;
  return Buffer.from(chunk, typeof encoding === "string" ? (encoding as BufferEncoding) : "utf8");
}

/** Accepts the arguments of a `write` that no client will get. */
export function discard(args: unknown[]): true {
  const callback = args.find((it) => typeof it === "function") as (() => void) | undefined;
  if (callback) nextTick(callback);
  return true;
}

/** Completes or fails the attempt. Returns false if another attempt has replaced it. */
async function endAttempt(attempt: Attempt, failure: Failure | undefined, result: Body) {
  try {
    await (failure ? attempt.fail(failure) : attempt.complete(result));
  } catch (error) {
    if (error instanceof FencedError) return false;
    warn(`a response was not stored: ${inspect(error)}`);
  }
  return true;
}

function storedHeaders(headers: OutgoingHttpHeaders, earlier: Map<string, string>): { name: string; value: string }[] {
  return Object.entries(headers).flatMap(([name, values]) => {
    // Always store `content-*` headers, which belong to this body: `content-security-policy` has
    // its nonce, for example.
    const isSetAgain = earlier.get(name) === String(values) && !name.startsWith("content-");
    if (isSetAgain || name === OUTCOME || NOT_STORED_HEADERS.includes(name)) return [];
    return [values].flat().map((value) => ({ name, value: String(value) }));
  });
}
