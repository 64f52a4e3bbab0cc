// Access to the bytes of a request and its response, as a proxy would have it.
//
// Middleware runs in the middle of a stack. A parser before it has consumed the request, and what
// the parser left may be equal for different requests. Middleware before it may wrap `end` to
// commit a transaction, and turn a 201 into a 500. So this module starts earlier: Node.js announces
// each request on a diagnostics channel before the application sees it. If the request may have a
// key, we keep its body, and we are the first to wrap the methods of its response. Our wrappers
// are therefore the last to be called.
//
// Requests that no server has received (`fastify.inject`, serverless adapters) are not announced.
// They are intercepted when they reach the middleware.

import { subscribe } from "node:diagnostics_channel";
import { once } from "node:events";
import type { IncomingMessage, OutgoingHttpHeader, ServerResponse } from "node:http";
import { types } from "node:util";

import { brand, shared } from "../transport/copies.js";
import { InvalidError } from "../transport/errors.js";

export const SAFE_METHODS = ["GET", "HEAD", "OPTIONS", "TRACE"];
export const KEY_HEADERS = ["idempotency-key", "x-idempotency-key"];

export class BodyTooLargeError extends Error {}
export class BodyIncompleteError extends Error {}

brand({ BodyTooLargeError, BodyIncompleteError });

const METHODS = ["writeHead", "flushHeaders", "write", "end", "destroy"] as const;
type Methods = Record<(typeof METHODS)[number], (...args: any[]) => any>;

export interface Interceptor {
  /** The methods that really send the response. */
  readonly original: Methods;
  /**
   * Replacements for the methods that send the response. They run after the wrappers of all other
   * middleware.
   */
  overrides: Partial<Methods>;
}

const interceptors = shared("interceptors", new WeakMap<ServerResponse, Interceptor>());
/** For each announced request, a function that waits for the rest of its body. */
const bodies = shared("bodies", new WeakMap<IncomingMessage, () => Promise<Buffer>>());
/** The combined requirements of all idempotency middleware in this process. */
const demand = shared("demand", { isSubscribed: false, maxBody: 0, hasCustomKey: false });

/** Intercepts all future requests that may have a key. A custom key can be in any request. */
export function interceptRequests(maxBody: number, { hasCustomKey }: { hasCustomKey: boolean }): void {
  if (!demand.isSubscribed) subscribe("http.server.request.start", onRequest);
  demand.isSubscribed = true;
  demand.maxBody = Math.max(demand.maxBody, maxBody);
  demand.hasCustomKey ||= hasCustomKey;
}

function onRequest(event: unknown): void {
  const { request, response } = event as { request: IncomingMessage; response: ServerResponse };
  if (SAFE_METHODS.includes(request.method ?? "")) return;
  if (!demand.hasCustomKey && !KEY_HEADERS.some((name) => name in request.headers)) return;

  interceptorOf(response);
  if (declaredLength(request) > demand.maxBody) return;
  bodies.set(request, observeBody(request, demand.maxBody));
}

/** Returns the interceptor of a response. The first call wraps the response's methods. */
export function interceptorOf(response: ServerResponse): Interceptor {
  const known = interceptors.get(response);
  if (known) return known;

  const interceptor: Interceptor = { original: {} as Methods, overrides: {} };
  for (const name of METHODS) {
    const ownMethod = Object.hasOwn(response, name) ? response[name] : undefined;
    interceptor.original[name] = (...args) => {
      // Look the method up on each call, because Express replaces the prototype later.
      const method = ownMethod ?? Object.getPrototypeOf(response)[name];
      return method.apply(response, args);
    };
    response[name] = (...args: unknown[]) => (interceptor.overrides[name] ?? interceptor.original[name])(...args);
  }

  interceptors.set(response, interceptor);
  return interceptor;
}

/** Sets the headers among the arguments of `writeHead`, and returns the other arguments. */
export function applyHeaders(response: ServerResponse, [status, ...rest]: unknown[]): [number, ...string[]] {
  const headers = rest.find((arg) => typeof arg === "object" && arg !== null) ?? {};

  // The first value of each name replaces earlier headers, and further values are added to it.
  const names = new Set<string>();
  for (const [name, value] of headerPairs(headers)) {
    if (names.has(name.toLowerCase())) response.appendHeader(name, value as string);
    else response.setHeader(name, value);
    names.add(name.toLowerCase());
  }

  const [statusText] = rest;
  return typeof statusText === "string" ? [Number(status), statusText] : [Number(status)];
}

/** `writeHead` accepts an object, a list of pairs, or a flat list of names and values. */
function headerPairs(headers: object): [string, OutgoingHttpHeader][] {
  if (!Array.isArray(headers)) return Object.entries(headers);
  if (Array.isArray(headers[0])) return headers;

  const pairs: [string, OutgoingHttpHeader][] = [];
  headers.forEach((name, index) => {
    if (index % 2 === 0) pairs.push([name, headers[index + 1]]);
  });
  return pairs;
}

/**
 * Returns the body as the client sent it, and leaves it readable for the route. `request` is the
 * framework's object for `message`.
 */
export async function bodyOf(request: unknown, message: IncomingMessage, maxBody: number): Promise<Buffer> {
  if (declaredLength(message) > maxBody) throw new BodyTooLargeError();

  const waitForBody = bodies.get(message);
  bodies.delete(message);
  const isUnread = !message.readableDidRead && !message.readableFlowing;

  let body: Buffer;
  if (waitForBody) body = await waitForBody();
  else if (isUnread) body = await peek(message, maxBody);
  else body = await savedBody(request, message);

  if (body.length > maxBody) throw new BodyTooLargeError();
  return body;
}

const declaredLength = (message: IncomingMessage) => Number(message.headers["content-length"]);

/**
 * Keeps what the HTTP parser pushes into the stream. Readers of the stream do not notice this.
 * Returns a function that waits for the whole body.
 */
function observeBody(message: IncomingMessage, maxBody: number): () => Promise<Buffer> {
  const { push } = message;
  const parts: Buffer[] = [];
  let size = 0;
  let onProgress: (() => void) | undefined;

  message.push = (part: Buffer | null, encoding) => {
    size += part?.length ?? 0;
    if (size > maxBody) parts.length = 0;
    else if (part) parts.push(part);

    const wantsMore = push.call(message, part, encoding);
    onProgress?.();
    // Disable backpressure while we wait for the whole body, because nothing may be reading it yet.
    return wantsMore || onProgress !== undefined;
  };

  return () =>
    new Promise<Buffer>((resolve, reject) => {
      const check = () => {
        if (size > maxBody) reject(new BodyTooLargeError());
        else if (message.complete) resolve(Buffer.concat(parts.splice(0)));
        else if (message.destroyed) reject(new BodyIncompleteError());
        else return;

        onProgress = undefined;
        message.off("close", check);
      };

      onProgress = check;
      message.on("close", check);
      // Resume the socket, which Node.js pauses when the stream's buffer is full.
      if (!message.complete) message._read(0);
      check();
    });
}

/** Reads a body that nothing has read yet, and puts it back. */
async function peek(message: IncomingMessage, maxBody: number): Promise<Buffer> {
  // Do not read an empty body: that would end the stream, with nothing to put back.
  if (declaredLength(message) === 0) return Buffer.alloc(0);

  // Injected requests have no `complete` property, and the `end` event is too late to put the body
  // back.
  const isComplete = () => message.complete || (message as any)._readableState.ended;

  const parts: Buffer[] = [];
  let size = 0;
  for (;;) {
    const part = message.read() as Buffer | null;
    if (part !== null) {
      parts.push(part);
      size += part.length;
      if (size > maxBody) throw new BodyTooLargeError();
    } else if (message.destroyed && !message.readableEnded) {
      throw new BodyIncompleteError();
    } else if (isComplete()) {
      break;
    } else {
      // Wait for more data or a disconnect, and then remove both listeners.
      const received = new AbortController();
      const events = ["readable", "close"].map((event) => once(message, event, { signal: received.signal }));
      await Promise.race(events).catch(() => {});
      received.abort();
    }
  }

  const whole = Buffer.concat(parts);
  if (whole.length > 0) message.unshift(whole);
  return whole;
}

/** The body of a request that was not announced, and that a parser has consumed. */
function savedBody(request: any, message: any): Buffer {
  if (message.readableEnded && !message.readableDidRead) return Buffer.alloc(0);

  // `fastify.inject` keeps its payload. `rawBody` is a convention of platforms and plugins.
  const copies = [message._lightMyRequest?.payload, request.rawBody, message.rawBody];
  const saved = copies.find((copy) => typeof copy === "string" || types.isUint8Array(copy));
  if (saved !== undefined) return Buffer.from(saved);

  throw new InvalidError(
    "idempotent: a parser has consumed the body of this request, so it cannot be compared with a retry. Create " +
      "the middleware before the server starts. Without a Node.js server, put it before the parser, or let the " +
      "parser save the bytes in `request.rawBody`",
  );
}
