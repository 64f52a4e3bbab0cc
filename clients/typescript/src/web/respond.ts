// Sends a replay or a refusal instead of running the route.
//
// These responses take the usual path through the application, so that its middleware and hooks add
// their headers and release what they hold, such as a database connection. But a stored response
// has been through them once already. So at the very end, its body and its headers are put back:
// nothing is compressed, wrapped or appended twice.

import { isUtf8 } from "node:buffer";
import type { IncomingMessage, ServerResponse } from "node:http";
import { promisify } from "node:util";
import * as zlib from "node:zlib";

import type { Replay } from "../once/record.js";
import { applyHeaders, interceptorOf } from "./intercept.js";
import { discard, hasBody } from "./recorder.js";
import { NOT_STORED_HEADERS } from "./rules.js";

const DECODERS: Record<string, (body: Buffer, done: zlib.CompressCallback) => void> = {
  gzip: zlib.gunzip,
  deflate: zlib.inflate,
  br: zlib.brotliDecompress,
  zstd: zlib.zstdDecompress,
};

export interface FixedResponse {
  status: number;
  /** The headers, keyed by lowercase name. */
  headers: Map<string, string | string[]>;
  body: Buffer;
  /** The body without its `content-encoding`, if it has one. */
  decoded?: Buffer | undefined;
}

/** Adapts a stored response to a retry, which may have another origin or `accept-encoding`. */
export async function replayOf(retry: IncomingMessage, replay: Replay): Promise<FixedResponse> {
  const { result } = replay;
  const headers = replayHeaders(retry, replay);

  // An operator may have stored a result without a status.
  const defaultStatus = replay.failed ? 500 : 200;
  const status = result.status >= 200 && result.status <= 599 ? result.status : defaultStatus;
  const body = result.body === undefined ? Buffer.from(result.body_bytes ?? "", "base64") : Buffer.from(result.body);

  // A compressed body is sent decompressed if the retry does not accept its encoding.
  const encoding = String(headers.get("content-encoding")).toLowerCase();
  const decoded = await decompress(body, encoding);
  if (!decoded || accepts(retry, encoding)) return { status, headers, body, decoded };
  headers.delete("content-encoding");
  return { status, headers, body: decoded };
}

/** The stored headers that apply to a retry, and the headers that mark a replay. */
function replayHeaders(retry: IncomingMessage, replay: Replay): FixedResponse["headers"] {
  const headers = new Map<string, string | string[]>();
  for (const { name, value } of replay.result.headers) {
    const lower = name.toLowerCase();
    if (NOT_STORED_HEADERS.includes(lower) || !isValidHeader(name, value)) continue;
    const earlier = headers.get(lower);
    headers.set(lower, earlier === undefined ? value : [earlier, value].flat());
  }

  // Drop CORS headers that were meant for another origin.
  const origin = headers.get("access-control-allow-origin") ?? "*";
  if (origin !== "*" && origin !== retry.headers.origin) {
    for (const name of headers.keys()) {
      if (name.startsWith("access-control-")) headers.delete(name);
    }
  }

  headers.set("idempotent-replayed", "true");
  headers.set("age", `${Math.floor(Number(replay.finished_ms) / 1000)}`);
  headers.set("idempotency-first-seen", `${Math.floor(Number(replay.first_seen_ms) / 1000)}`);
  return headers;
}

/**
 * Stored headers must be validated: an operator can store any text, and `setHeader` would throw an
 * uncaught error.
 */
function isValidHeader(name: string, value: string): boolean {
  return /^[\w!#$%&'*+.^`|~-]+$/.test(name) && /^[\t\x20-\x7e\x80-\xff]*$/.test(value);
}

/** A body without its `content-encoding`; `undefined` if that is unknown or the body invalid. */
async function decompress(body: Buffer, encoding: string): Promise<Buffer | undefined> {
  const decode = DECODERS[encoding.toLowerCase()];
  return decode && promisify(decode)(body).catch(() => undefined);
}

function accepts(request: IncomingMessage, encoding: string): boolean {
  const offers = String(request.headers["accept-encoding"]).toLowerCase().replace(/\s/g, "").split(",");
  return offers.some((offer) => offer.split(";")[0] === encoding && !/;q=0(\.0*)?$/.test(offer));
}

/** Sends a replay or a refusal. `reply` is the framework's object for `response`. */
export function respond(reply: any, response: ServerResponse, fixed: FixedResponse): void {
  // Something else, such as a timeout, has responded while this request was waiting.
  if (response.headersSent) return void response.end();

  restoreOnSend(response, fixed);
  sendThroughApplication(reply, response, fixed);
}

/** Puts our headers and body back after all other middleware has seen the response. */
function restoreOnSend(response: ServerResponse, { status, headers, body }: FixedResponse): void {
  const interceptor = interceptorOf(response);
  const { original } = interceptor;
  /** False if the application has replaced our response with another one, such as an error. */
  let isOurs = true;
  const ensureHead = () => {
    if (!response.headersSent) response.writeHead(response.statusCode);
  };

  interceptor.overrides = {
    writeHead(...args) {
      const [finalStatus, ...statusText] = applyHeaders(response, args);
      isOurs = finalStatus === status;
      if (isOurs) {
        for (const name of ["content-type", "content-encoding", "transfer-encoding", "trailer"]) {
          // Remove only headers that exist, because Node.js remembers each removal.
          if (response.hasHeader(name)) response.removeHeader(name);
        }
        for (const [name, value] of headers) response.setHeader(name, value);
        if (hasBody(status)) response.setHeader("content-length", body.length);
      }
      return original.writeHead(finalStatus, ...statusText);
    },

    write(...args) {
      ensureHead();
      return isOurs ? discard(args) : original.write(...args);
    },

    end(...args) {
      ensureHead();
      interceptor.overrides = {};
      if (!isOurs) return original.end(...args);

      const callback = args.find((arg) => typeof arg === "function");
      return original.end(body, callback);
    },
  };
}

/** Sends the uncompressed response as a route would, so that middleware and hooks run. */
function sendThroughApplication(reply: any, response: ServerResponse, fixed: FixedResponse): void {
  const { status, headers, body, decoded } = fixed;
  const plain = decoded ?? body;
  // Hooks expect text where the route has sent text or JSON.
  const payload = isUtf8(plain) ? plain.toString() : plain;
  const type = headers.get("content-type");

  const isFastify = reply !== response;
  if (isFastify) {
    if (type) reply.header("content-type", type);
    reply.code(status).send(plain.length > 0 ? payload : undefined);
  } else {
    response.statusCode = status;
    if (type) response.setHeader("content-type", type);
    response.end(payload);
  }
}
