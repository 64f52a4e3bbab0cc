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

import type { Replay } from "./attempt.js";
import { NOT_STORED_HEADERS } from "./content.js";
import { applyHeaders, interceptorOf } from "./intercept.js";
import { discard, hasBody } from "./record.js";

export interface FixedResponse {
  status: number;
  /** The headers, keyed by lowercase name. */
  headers: Map<string, string | string[]>;
  body: Buffer;
  /** The body without its `content-encoding`, if it has one. */
  decoded?: Buffer | undefined;
}

const DECODERS: Record<string, ((body: Buffer, done: zlib.CompressCallback) => void) | undefined> = {
  gzip: zlib.gunzip,
  deflate: zlib.inflate,
  br: zlib.brotliDecompress,
  // Available since Node.js 22.15.
  zstd: (zlib as any).zstdDecompress,
};

/** Adapts a stored response to a retry, which may have another origin or `accept-encoding`. */
export async function replayOf(retry: IncomingMessage, replay: Replay): Promise<FixedResponse> {
  const { result, finished_ms, first_seen_ms } = replay;
  const headers = new Map<string, string | string[]>();
  for (const { name, value } of result.headers) {
    const lower = name.toLowerCase();
    const before = headers.get(lower);
    if (NOT_STORED_HEADERS.includes(lower) || !isValidHeader(name, value)) continue;
    headers.set(lower, before === undefined ? value : [before, value].flat());
  }
  const origin = headers.get("access-control-allow-origin") ?? "*";
  if (origin !== "*" && origin !== retry.headers.origin) {
    for (const name of headers.keys()) if (name.startsWith("access-control-")) headers.delete(name);
  }
  headers.set("idempotent-replayed", "true");
  headers.set("age", `${Math.floor(Number(finished_ms) / 1000)}`);
  headers.set("idempotency-first-seen", `${Math.floor(Number(first_seen_ms) / 1000)}`);

  // An operator may have stored a result without a status.
  const defaultStatus = replay.failed ? 500 : 200;
  const status = result.status >= 200 && result.status <= 599 ? result.status : defaultStatus;
  const body = result.body === undefined ? Buffer.from(result.body_bytes ?? "", "base64") : Buffer.from(result.body);
  const encoding = String(headers.get("content-encoding")).toLowerCase();
  const decode = DECODERS[encoding];
  const decoded = decode && (await promisify(decode)(body).catch(() => undefined));
  if (!decoded || accepts(retry, encoding)) return { status, headers, body, decoded };
  headers.delete("content-encoding");
  return { status, headers, body: decoded };
}

/**
 * Stored headers must be validated: an operator can store any text, and `setHeader` would throw an
 * uncaught error.
 */
function isValidHeader(name: string, value: string): boolean {
  return /^[\w!#$%&'*+.^`|~-]+$/.test(name) && /^[\t\x20-\x7e\x80-\xff]*$/.test(value);
}

function accepts(request: IncomingMessage, encoding: string): boolean {
  const offers = String(request.headers["accept-encoding"]).toLowerCase().replace(/\s/g, "").split(",");
  return offers.some((offer) => offer.split(";")[0] === encoding && !/;q=0(\.0*)?$/.test(offer));
}

/** `reply` is the framework's object for `response`. */
export function respond(reply: any, response: ServerResponse, { status, headers, body, decoded }: FixedResponse): void {
  // Something else, such as a timeout, has responded while this request was waiting.
  if (response.headersSent) return void response.end();
  const interceptor = interceptorOf(response);
  const { original } = interceptor;
  /** False if the application has replaced our response with another one, such as an error. */
  let isOurs = true;
  const writeHead = () => response.headersSent || response.writeHead(response.statusCode);
  interceptor.overrides = {
    writeHead(...args) {
      const rest = applyHeaders(response, args);
      isOurs = rest[0] === status;
      if (isOurs) {
        for (const name of ["content-type", "content-encoding", "transfer-encoding", "trailer"]) {
          // Remove only headers that exist, because Node.js remembers each removal.
          if (response.hasHeader(name)) response.removeHeader(name);
        }
        for (const [name, value] of headers) response.setHeader(name, value);
        if (hasBody(status)) response.setHeader("content-length", body.length);
      }
      return original.writeHead(...rest);
    },
    write(...args) {
      writeHead();
      return isOurs ? discard(args) : original.write(...args);
    },
    end(...args) {
      writeHead();
      interceptor.overrides = {};
      return isOurs
        ? original.end(
            body,
            args.find((it) => typeof it === "function"),
          )
        : original.end(...args);
    },
  };

  const plain = decoded ?? body;
  // Hooks expect text where the route has sent text or JSON.
  const payload = isUtf8(plain) ? plain.toString() : plain;
  const type = headers.get("content-type");
  if (reply === response) {
    response.statusCode = status;
    if (type) response.setHeader("content-type", type);
    response.end(payload);
  } else {
    if (type) reply.header("content-type", type);
    reply.code(status).send(plain.length > 0 ? payload : undefined);
  }
}
