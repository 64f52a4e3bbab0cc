// Records the response that a client receives, and ends the attempt with it.
//
// Each write is sent at once, except for the bytes that complete the response.
// These wait until it is stored, so a client that has a response gets the same one for a retry.
//
// If the client disconnects, the response is detached from its socket. The route does not notice,
// runs to its end, and a retry gets its response.

import { createHash } from "node:crypto";
import type { IncomingMessage, OutgoingHttpHeaders, ServerResponse } from "node:http";
import type { Socket } from "node:net";
import { inspect, types } from "node:util";

import { nextRun } from "../once/outcome.js";
import { type Attempt, BODY_BYTES_MAX, type Failure } from "../once/record.js";
import type { Body } from "../transport/calls.js";
import { FencedError, warn } from "../transport/errors.js";
import { describeError } from "../transport/thrown.js";
import { clearTimeout, nextTick, setImmediate, setTimeout, type Timer } from "../transport/timers.js";
import { applyHeaders, type Interceptor, interceptorOf } from "./intercept.js";
import { failureOf } from "./route-errors.js";
import { type JudgedRequest, NOT_STORED_HEADERS, OWNER_HEADER, type Verdict, verdictOf } from "./rules.js";

/**
 * The longest time that a response is delayed while it is being stored. A longer delay would only
 * make the client retry.
 */
const STORE_MS = 5000;
/** How long a route may continue without its client before it learns about the disconnect. */
const RUN_MAX_MS = 3_600_000;
/** With this header, a route decides itself whether its response is `final` or `retryable`. */
const OUTCOME = "idempotency-outcome";

export interface RecordOptions extends JudgedRequest {
  /** The headers that earlier middleware has set. It will set them again for a retry. */
  earlierHeaders: Map<string, string>;
  /** Is stored with the response, if others may choose the same key. */
  owner: string | undefined;
  /** After this time without a client and without progress, the outcome counts as unknown. */
  idleMs: number;
  /** Commits that may end after the response, and whether they succeed. The route may add more. */
  commits: Promise<boolean>[];
}

interface StoredHeader {
  name: string;
  value: string;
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

/** After a 4xx, a different request may reuse the key. */
export function isReplaceable(status: number): boolean {
  return status >= 400 && status < 500;
}

/** Adds the owner of a response, if it has one, to the headers that are stored. */
export function withOwner(headers: StoredHeader[], owner: string | undefined): StoredHeader[] {
  const others = headers.filter(({ name }) => name.toLowerCase() !== OWNER_HEADER);
  return owner === undefined ? others : [...others, { name: OWNER_HEADER, value: owner }];
}

/** Intercepts one response from its construction on, and ends the attempt with it. */
export class Recorder {
  readonly #message: IncomingMessage;
  readonly #response: ServerResponse;
  readonly #attempt: Attempt;
  readonly #options: RecordOptions;
  readonly #socket: Socket;
  readonly #originalSocketDestroy: Socket["destroy"];
  readonly #interceptor: Interceptor;
  readonly #run = nextRun();

  // What the route has written.
  #head: Head | undefined;
  readonly #hash = createHash("sha256");
  readonly #parts: Buffer[] = [];
  #size = 0;
  /** Set if the route failed before its response was complete. It overrides the status. */
  #routeFailure: Failure | undefined;
  #mayMissErrors = false;
  /** Whether the route has written the whole response, which may be before it calls `end`. */
  #isComplete = false;
  /** The calls that wait until the response is stored. */
  #delayed: (() => void)[] | undefined;

  // What has happened to the connection.
  #hasClientLeft = false;
  #isDetached = false;
  /** Whether the client left before the route had read the request's body. */
  #isRequestLost = false;
  #idleTimer: Timer | undefined;
  #runTimer: Timer | undefined;

  constructor(message: IncomingMessage, response: ServerResponse, attempt: Attempt, options: RecordOptions) {
    this.#message = message;
    this.#response = response;
    this.#attempt = attempt;
    this.#options = options;
    this.#socket = message.socket;
    this.#originalSocketDestroy = this.#socket.destroy;
    this.#interceptor = interceptorOf(response);

    // Serverless adapters have a plain object instead of a socket.
    this.#socket.prependListener?.("close", this.#onSocketClose);
    response.once("finish", () => {
      // Code that calls the prototype's methods directly can end a response without our wrappers.
      if (!this.#isComplete) void this.#giveUp("the response bypassed the middleware");
      this.#stopIntercepting();
    });

    this.#interceptor.overrides = {
      writeHead: (...args) => this.#writeHead(args),
      flushHeaders: () => this.#flushHeaders(),
      write: (...args) => this.#write(args),
      end: (...args) => this.#end(args),
      destroy: (error) => this.#destroy(error),
    };
  }

  /** Notes an error of the route, which the framework will turn into a response. */
  readonly onError = (error: unknown): void => {
    if (!this.#isComplete) this.#routeFailure ??= failureOf(error, this.#run);
  };

  /** Notes that `onError` may miss errors, because the framework has changed its internals. */
  noteHiddenErrors(): void {
    this.#mayMissErrors = true;
  }

  /** Ends the attempt after an error for which no response will follow. */
  async onUncaught(error: unknown): Promise<void> {
    this.onError(error);
    if (!this.#isComplete) await this.#giveUp(describeError(error));
  }

  /** Records the status and the headers. The client does not get Tenure's own headers. */
  #writeHead(args: unknown[]): ServerResponse {
    const response = this.#response;
    const { original } = this.#interceptor;
    if (response.headersSent) return original.writeHead(...args);

    const [status, ...statusText] = applyHeaders(response, args);
    const head = this.#currentHead(status);
    response.removeHeader(OUTCOME);
    response.removeHeader(OWNER_HEADER);
    original.writeHead(status, ...statusText);
    this.#head = head;
    return response;
  }

  #flushHeaders(): void {
    // A response without a body is complete with its headers.
    const { length } = this.#ensureHead();
    if (length === 0) this.#complete();

    this.#sendOrDelay(() => {
      if (!this.#hasClientLeft) this.#interceptor.original.flushHeaders();
    });
  }

  /** Records a chunk and sends it. The chunk that completes the body waits until that is stored. */
  #write(args: unknown[]): boolean {
    const { original } = this.#interceptor;
    const chunk = bytesOf(args);
    // Let Node.js report the invalid chunk.
    if (!chunk) return original.write(...args);

    this.#keep(chunk);
    const { status, length } = this.#ensureHead();
    if (hasBody(status) && this.#size >= length) this.#complete();

    const write = () => (this.#hasClientLeft ? discard(args) : original.write(...args));
    if (!this.#delayed) return write();
    this.#delayed.push(write);
    return true;
  }

  /** Records the last chunk. The response looks ended at once, but ends only when it is stored. */
  #end(args: unknown[]): ServerResponse {
    const response = this.#response;
    if (response.writableEnded) return response;

    const hasChunk = args[0] && typeof args[0] !== "function";
    const chunk = hasChunk ? bytesOf(args) : Buffer.alloc(0);
    // Let Node.js report the invalid chunk.
    if (!chunk) return this.#interceptor.original.end(...args);

    // Set the length now. Node.js would set it in `end`, but we need the final headers before that.
    const isFramed = ["content-length", "transfer-encoding", "trailer"].some((name) => response.hasHeader(name));
    if (!response.headersSent && !isFramed && hasBody(response.statusCode)) {
      response.setHeader("content-length", chunk.length);
    }
    this.#keep(chunk);

    // Frameworks read `writableEnded` to avoid sending a second response.
    this.#overrideFlag("writableEnded", true);
    this.#complete();
    this.#sendOrDelay(() => this.#sendEnd(args));
    return response;
  }

  #sendEnd(args: unknown[]): void {
    this.#stopIntercepting();
    delete (this.#response as { writableEnded?: boolean }).writableEnded;
    if (!this.#hasClientLeft) {
      this.#interceptor.original.end(...args);
      return;
    }

    // Without a client, the application must still see its response finish.
    this.#overrideFlag("writableEnded", true);
    this.#overrideFlag("writableFinished", true);
    discard(args);
    if (this.#isDetached) nextTick(() => this.#response.emit("finish"));
  }

  #destroy(error: Error | undefined): ServerResponse {
    if (this.#delayed) this.#delayed.push(() => setImmediate(() => this.#response.destroy(error)));
    else this.#abort(error);
    return this.#response;
  }

  #currentHead(status: number): Head {
    const headers = this.#response.getHeaders();
    const length = hasBody(status) ? Number(headers["content-length"] ?? Infinity) : 0;
    return { status, headers, outcome: headers[OUTCOME], length };
  }

  #ensureHead(): Head {
    const response = this.#response;
    // `writeHead` runs the wrappers of other middleware, which may add headers.
    if (!response.headersSent) response.writeHead(response.statusCode);
    this.#head ??= this.#currentHead(response.statusCode);
    return this.#head;
  }

  /** Records a chunk, up to the declared length. A body that is too long is only hashed. */
  #keep(chunk: Buffer): void {
    if (this.#isComplete) return;

    const { length } = this.#ensureHead();
    const part = chunk.subarray(0, length - this.#size);
    this.#hash.update(part);
    this.#size += part.length;
    if (this.#size <= BODY_BYTES_MAX) this.#parts.push(part);
    else this.#parts.length = 0;

    this.#idleTimer?.refresh();
  }

  /** Starts to store the response, and delays its last bytes until then, for at most `STORE_MS`. */
  #complete(): void {
    if (this.#isComplete) return;
    this.#isComplete = true;
    this.#delayed = [];

    // Delay destroying the socket until the buffered response is sent. Express destroys it if a
    // route throws after responding, and expects the response to be sent by then.
    const socket = this.#socket;
    socket.destroy = (error) => {
      if (error || !socket.writable || !this.#delayed) return this.#originalSocketDestroy.call(socket, error);
      this.#delayed.push(() => setImmediate(() => socket.destroy()));
      return socket;
    };

    const timer = setTimeout(() => this.#endDelay("send"), STORE_MS);
    void this.#store(this.#ensureHead()).then((maySend) => {
      clearTimeout(timer);
      this.#endDelay(maySend ? "send" : "abort");
    });
  }

  /**
   * Ends the attempt with the complete response. Returns false if the client must not get it,
   * because another attempt may have a different one.
   */
  async #store(head: Head): Promise<boolean> {
    const { outcome } = head;
    let { verdict, reason } = this.#judge(head);
    // An outcome that the route has declared overrides its error.
    if (outcome === "final" || outcome === "retryable") this.#routeFailure = undefined;

    // Yield once, because the route may call `storeAfter` right after it has responded.
    await undefined;
    if (this.#options.commits.length > 0) {
      // Send the response now, because a commit may be waiting for it to be sent.
      this.#endDelay("send");
      this.#watchIdle();
      const successes = await Promise.all(this.#options.commits);
      if (successes.includes(false) && verdict === "store") {
        verdict = "unknown";
        reason += ", but the commit failed";
      }
    }
    clearTimeout(this.#idleTimer);

    let failure = this.#routeFailure;
    if (verdict === "unknown") failure ??= { unknown: true, reason };
    // A route that sets `Idempotency-Outcome: retryable` may have done a part of the work.
    if (verdict === "release") failure ??= outcome === "retryable" ? { retryable: true } : { nothing_ran: true };
    return endAttempt(this.#attempt, failure, this.#result(head));
  }

  /** What the response says about the work. `reason` describes an unknown outcome. */
  #judge(head: Head): { verdict: Verdict; reason: string } {
    const { status, outcome, length } = head;
    let verdict = verdictOf(this.#options, head);
    let reason = `status ${status}`;

    // Free the key: this 400 comes from a later body parser, because the body was lost with the
    // connection.
    if (verdict === "store" && this.#isRequestLost && status === 400) verdict = "release";

    const isDeclared = outcome === "final" || outcome === "retryable";
    const mayBeError = status >= 400 || verdict === "release";
    if (this.#mayMissErrors && mayBeError && !isDeclared) {
      verdict = "unknown";
      reason += ", and this version of the framework hides whether the route has thrown";
    }

    // A provider responds with 409 while an earlier attempt's request is still running.
    if (verdict === "store" && status === 409 && !isDeclared && this.#attempt.isAfterUnknown) verdict = "unknown";

    // A status that changes after it was written means that a commit failed too late.
    if (this.#response.statusCode !== status) {
      verdict = "unknown";
      reason += `, then ${this.#response.statusCode}`;
    }

    if (length !== Infinity && this.#size < length) {
      verdict = "unknown";
      reason += ", with an incomplete body";
    }
    return { verdict, reason };
  }

  /** The response in its stored form. */
  #result({ status, headers }: Head): Body {
    const replaceable = isReplaceable(status);
    if (this.#size > BODY_BYTES_MAX) {
      return { status, replaceable, not_retained: { size: this.#size, sha256: this.#hash.digest("base64") } };
    }

    const body_bytes = Buffer.concat(this.#parts).toString("base64");
    const { earlierHeaders, owner } = this.#options;
    return { status, replaceable, headers: withOwner(storedHeaders(headers, earlierHeaders), owner), body_bytes };
  }

  #sendOrDelay(call: () => void): void {
    if (this.#delayed) this.#delayed.push(call);
    else call();
  }

  /** Sends the delayed end of the response, or cuts it off. Only the first call counts. */
  #endDelay(action: "send" | "abort"): void {
    const calls = this.#delayed;
    if (!calls) return;
    this.#delayed = undefined;
    this.#socket.destroy = this.#originalSocketDestroy;

    if (action === "abort") this.#abort();
    else for (const call of calls) call();
  }

  /** Lets the route run to its end without its client, so that a retry gets the response. */
  readonly #onSocketClose = () => {
    const socket = this.#socket;
    const response = this.#response;
    if (this.#isComplete && !this.#delayed) return this.#stopIntercepting();

    // Detect that the application closed the socket, as Express does if a route throws in the
    // middle of a response.
    const isMidResponse = this.#head && !this.#isComplete;
    if (isMidResponse && !wasClosedByPeer(socket)) return this.#abort();

    this.#hasClientLeft = true;
    this.#isRequestLost = this.#message.readableLength > 0;

    // Hide the disconnect from the route. A pipelined response may not have the socket yet.
    this.#isDetached = response.socket === socket;
    if (this.#isDetached) {
      response.detachSocket(socket);
      // Keep Node.js from detaching the socket a second time when the response ends.
      response.detachSocket = () => {};
    }

    // The route may have noticed the disconnect in another way, and may never end its response.
    if (!this.#isComplete) this.#watchIdle();
    this.#runTimer = setTimeout(() => this.#abort(), RUN_MAX_MS).unref();

    // Wake a route that is waiting for the client to read.
    this.#overrideFlag("writableNeedDrain", false);
    response.emit("drain");
  };

  /**
   * Marks the outcome unknown after `idleMs`. A later response is still stored, unless an operator
   * has decided by then.
   */
  #watchIdle(): void {
    this.#idleTimer ??= setTimeout(() => {
      void this.#giveUp(this.#isComplete ? "the commit has not ended" : "no response after the client left");
    }, this.#options.idleMs).unref();
  }

  /** Ends a response that will never be complete. */
  #abort(error?: Error): void {
    if (!this.#isComplete) {
      clearTimeout(this.#idleTimer);
      void this.#giveUp(error ? describeError(error) : "the response was cut off");
    }

    this.#stopIntercepting();
    this.#interceptor.original.destroy(error);
    if (this.#isDetached) nextTick(() => this.#response.emit("close"));
  }

  /** Ends the attempt with the route's error, or else with an unknown outcome. */
  #giveUp(reason: string): Promise<unknown> {
    return this.#attempt.fail(this.#routeFailure ?? { unknown: true, reason }).catch(() => {});
  }

  #stopIntercepting(): void {
    this.#interceptor.overrides = {};
    this.#socket.off?.("close", this.#onSocketClose);
    clearTimeout(this.#runTimer);
  }

  /** Sets a read-only property of the response. */
  #overrideFlag(name: string, value: boolean): void {
    Object.defineProperty(this.#response, name, { value, configurable: true });
  }
}

/** Whether the client or the network has ended the connection. */
function wasClosedByPeer(socket: Socket): boolean {
  return Boolean(socket.readableEnded || (socket.errored && "syscall" in socket.errored));
}

/** Copies the chunk among the arguments of `write` or `end`, because routes reuse their buffers. */
function bytesOf([chunk, encoding]: unknown[]): Buffer | undefined {
  if (types.isUint8Array(chunk)) return Buffer.from(chunk);
  if (typeof chunk !== "string") return undefined;
  return Buffer.from(chunk, typeof encoding === "string" ? (encoding as BufferEncoding) : "utf8");
}

/** Accepts the arguments of a `write` that no client will get. */
export function discard(args: unknown[]): true {
  const callback = args.find((arg) => typeof arg === "function") as (() => void) | undefined;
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

function storedHeaders(headers: OutgoingHttpHeaders, earlier: Map<string, string>): StoredHeader[] {
  return Object.entries(headers).flatMap(([name, values]) => {
    // Always store `content-*` headers, which belong to this body: `content-security-policy` has
    // its nonce, for example.
    const isSetAgain = earlier.get(name) === String(values) && !name.startsWith("content-");
    if (isSetAgain || name === OUTCOME || NOT_STORED_HEADERS.includes(name)) return [];
    return [values].flat().map((value) => ({ name, value: String(value) }));
  });
}
