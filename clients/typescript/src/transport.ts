// The connections to one server, and the requests on them.
//
// Renewals, waits and all other calls use separate connections, so that a renewal never waits
// behind other calls, and a release never waits behind waiting callers.
//
// Quick calls that are made in the same iteration of the event loop share a request, in which the
// server responds to each call separately. A caller that gives up does not affect the others, and
// its call is not sent later.
//
// Connections never keep the process alive. The timer of a call does, except in the background.

import { readFileSync } from "node:fs";
import net from "node:net";
import tls from "node:tls";

import { InvalidError } from "./errors.js";
import { ResponseReader } from "./http.js";
import { onAbort } from "./signals.js";
import { clearTimeout, setImmediate, setTimeout, type Timer } from "./timers.js";

/** Which connections a call uses. */
export type Lane = "calls" | "waits" | "renewals";

/** The maximum number of connections to one server. Further calls wait until one is free. */
const CONNECTIONS_MAX: Record<Lane, number> = { calls: 64, waits: 1000, renewals: 16 };
/** An idle connection is closed after this time. So a client does not have to be closed. */
const IDLE_MS = 60_000;
/** How long a server may take to accept a connection. */
const CONNECT_MS = 1000;
const RESPONSE_BYTES_MAX = 64 << 20;
/** The limits of servers are 128 calls and 1 MiB. A character has up to three bytes. */
const BATCH_CALLS_MAX = 128;
const BATCH_CHARACTERS_MAX = 256 << 10;
/**
 * While fewer than two requests are open, a batch is sent as soon as it has this many calls. So the
 * server works on them while this process makes the next ones.
 */
const EARLY_CALLS = 16;
/** A call with a longer body is sent alone. */
const CALL_CHARACTERS_MAX = 16 << 10;

/** Certificates, as PEM text or as the path of a file. */
export interface TlsOptions {
  /** The trusted authorities. Default: those of Node.js. */
  ca?: string | undefined;
  /** The certificate of this client, which identifies its user. */
  cert?: string | undefined;
  /** The private key of `cert`. Default: read from `cert`. */
  key?: string | undefined;
}

/** A try got no usable response. */
export class NoResponseError extends Error {
  constructor(
    message: string,
    /** Whether the server may have received the request. */
    readonly sent: boolean,
  ) {
    super(message);
  }
}

export interface Exchange {
  lane: Lane;
  path: string;
  /** JSON for a POST. Without it, the request is a GET. */
  body: string | undefined;
  timeoutMs: number;
  signal?: AbortSignal | undefined;
  /** Whether the call may be part of a batch. */
  mayBatch?: boolean;
  /** Whether the process may exit during the call. */
  isBackground?: boolean | undefined;
  /** Extra header lines for the request. */
  headers?: string;
  /** Gets the body of a response with status 200 as it arrives. Then the response has no `json`. */
  onStream?: (part: Uint8Array) => void;
}

export interface ApiResponse {
  status: number;
  /** `undefined` if the body is not JSON. */
  // biome-ignore lint/suspicious/noExplicitAny: parsed JSON, as from `JSON.parse`
  json: any;
}

/** One API call in progress. */
class Call {
  isSent = false;
  isOver = false;
  /** The HTTP request that carries this call. */
  request: Request | undefined;
  readonly #timer: Timer | undefined;
  readonly #forget: (() => void) | undefined;

  constructor(
    readonly exchange: Exchange,
    readonly resolve: (response: ApiResponse) => void,
    readonly reject: (error: unknown) => void,
  ) {
    const { timeoutMs, signal } = exchange;
    if (timeoutMs !== Infinity) this.#timer = setTimeout(() => this.fail("no response in time"), timeoutMs);
    if (exchange.isBackground) this.#timer?.unref();
    if (signal) this.#forget = onAbort(signal, () => this.fail("it was aborted"));
  }

  respond(response: ApiResponse): void {
    this.#end();
    this.resolve(response);
  }

  fail(reason: string): void {
    if (this.isOver) return;
    this.#end();
    const { signal } = this.exchange;
    this.reject(signal?.aborted ? signal.reason : new NoResponseError(reason, this.isSent));
    // Close the connection once all of its calls have ended. This also ends a wait on the server.
    if (this.request?.calls.every(({ isOver }) => isOver)) this.request.socket?.destroy();
  }

  #end(): void {
    this.isOver = true;
    clearTimeout(this.#timer);
    this.#forget?.();
  }
}

/** One HTTP request, which carries a single call or a batch. */
interface Request {
  calls: Call[];
  /** Set while the request has a connection. */
  socket: net.Socket | undefined;
}

interface Connection {
  send(request: Request): void;
  drop(reason: string): void;
}

/** The connections of one lane: renewals, waits, or all other calls. */
interface Pool {
  max: number;
  sockets: Set<net.Socket>;
  idle: Connection[];
  /** Requests that wait for a connection. */
  waiting: Request[];
}

export class Server {
  readonly address: string;
  readonly #host: string;
  readonly #port: number;
  readonly #tls: TlsOptions | undefined;
  readonly #headers: string;
  readonly #pools: Record<Lane, Pool>;
  /** The next batch, and the length of its bodies. */
  #batch: Call[] = [];
  #batchCharacters = 0;
  #acceptsBatches = true;

  constructor(url: URL, tls: TlsOptions | undefined, authorization: string | undefined) {
    this.address = url.host;
    this.#tls = url.protocol === "https:" ? (tls ?? {}) : undefined;
    if (this.#tls) certificates(this.#tls);
    // An IPv6 address is in brackets.
    this.#host = url.hostname.replace(/^\[|\]$/g, "");
    this.#port = Number(url.port || (this.#tls ? 443 : 80));
    const login = authorization === undefined ? "" : `authorization: ${authorization}\r\n`;
    this.#headers = `host: ${url.host}\r\ncontent-type: application/json\r\n${login}`;
    const pool = (lane: Lane): Pool => ({ max: CONNECTIONS_MAX[lane], sockets: new Set(), idle: [], waiting: [] });
    this.#pools = { calls: pool("calls"), waits: pool("waits"), renewals: pool("renewals") };
  }

  /** Sends a call and reads its response. Throws `NoResponseError`, or the reason of the signal. */
  exchange(exchange: Exchange): Promise<ApiResponse> {
    return new Promise((resolve, reject) => {
      exchange.signal?.throwIfAborted();
      const call = new Call(exchange, resolve, (error) => {
        // A caller's own timeout also counts as silence, but waits and renewals are often aborted.
        if (call.isSent && (error instanceof NoResponseError || exchange.lane === "calls")) this.dropIdle();
        reject(error);
      });
      const size = exchange.body?.length ?? Infinity;
      if (!exchange.mayBatch || !this.#acceptsBatches || size > CALL_CHARACTERS_MAX) {
        return this.#start(exchange.lane, [call]);
      }
      if (this.#batch.length === BATCH_CALLS_MAX || this.#batchCharacters + size > BATCH_CHARACTERS_MAX) this.#flush();
      if (this.#batch.length === 0) setImmediate(this.#flush);
      this.#batch.push(call);
      this.#batchCharacters += size;
      const { sockets, idle } = this.#pools.calls;
      if (this.#batch.length === EARLY_CALLS && sockets.size - idle.length < 2) this.#flush();
    });
  }

  /**
   * Closes the idle connections after a try without a response. If the address has moved, they are
   * all dead, and each would use up another try.
   */
  dropIdle(): void {
    for (const { idle } of Object.values(this.#pools)) {
      for (const connection of idle.splice(0)) connection.drop("it may be dead");
    }
  }

  /** Ends all calls and connections. */
  close(reason: string): void {
    for (const call of this.#batch) call.fail(reason);
    for (const { waiting, sockets } of Object.values(this.#pools)) {
      for (const { calls } of waiting) calls.forEach((call) => call.fail(reason));
      for (const socket of sockets) socket.destroy();
    }
  }

  readonly #flush = (): void => {
    const calls = this.#batch;
    this.#batch = [];
    this.#batchCharacters = 0;
    this.#start("calls", calls);
  };

  #start(lane: Lane, calls: Call[]): void {
    const request = { calls, socket: undefined };
    for (const call of calls) call.request = request;
    this.#pools[lane].waiting.push(request);
    this.#dispatch(this.#pools[lane]);
  }

  /** Gives connections to waiting requests. */
  #dispatch(pool: Pool): void {
    while (pool.idle.length > 0 || pool.sockets.size < pool.max) {
      const request = pool.waiting.shift();
      if (request === undefined) return;
      if (request.calls.every(({ isOver }) => isOver)) continue;
      try {
        const connection = pool.idle.pop();
        if (connection) connection.send(request);
        else this.#connect(pool, request);
      } catch (error) {
        for (const call of request.calls) call.fail((error as Error).message);
      }
    }
  }

  /** Opens a connection for a request. After the response, the connection becomes idle. */
  #connect(pool: Pool, first: Request): void {
    const to = { host: this.#host, port: this.#port };
    const servername = net.isIP(to.host) ? undefined : to.host;
    // The files are read for each new connection, so new certificates do not need a restart.
    const socket = this.#tls ? tls.connect({ ...to, servername, ...certificates(this.#tls) }) : net.connect(to);
    socket.setNoDelay().setKeepAlive(true, 1000).setTimeout(IDLE_MS).unref();
    pool.sockets.add(socket);
    first.socket = socket;
    let request: Request | undefined = first;
    let reader: ResponseReader | undefined;
    let parts: Buffer[] = [];

    const send = (next: Request) => {
      request = next;
      next.socket = socket;
      next.calls = next.calls.filter(({ isOver }) => !isOver);
      const onStream = next.calls[0]?.exchange.onStream;
      let size = 0;
      reader = new ResponseReader((part) => {
        if (onStream && reader?.status === 200) return onStream(part);
        parts.push(part);
        size += part.length;
        if (size > RESPONSE_BYTES_MAX) throw new Error("the response is too long");
      });
      for (const call of next.calls) call.isSent = true;
      socket.write(this.#encode(next.calls));
    };
    const finish = ({ status, isReusable }: ResponseReader) => {
      const [done, body] = [request as Request, parts.length === 1 ? (parts[0] as Buffer) : Buffer.concat(parts)];
      request = reader = done.socket = undefined;
      parts = [];
      // A server may refuse a long request while the rest is still being sent.
      if (isReusable && socket.writableLength === 0) pool.idle.push({ send, drop });
      else socket.destroy();
      this.#respond(done.calls, { status, json: parse(body) });
      this.#dispatch(pool);
    };
    const drop = (reason: string) => {
      if (!pool.sockets.delete(socket)) return;
      clearTimeout(connecting);
      socket.destroy();
      pool.idle = pool.idle.filter((other) => other.send !== send);
      for (const call of request?.calls ?? []) call.fail(reason);
      this.#dispatch(pool);
    };

    let isConnected = false;
    // Let I/O run once before giving up: timers run first, so a busy process may not have seen the
    // established connection yet.
    const giveUp = () => setImmediate(() => isConnected || drop("it does not accept connections"));
    const connecting = setTimeout(giveUp, CONNECT_MS);
    // Nothing is sent before there is a connection, or before the TLS handshake.
    socket.once(this.#tls ? "secureConnect" : "connect", () => {
      isConnected = true;
      clearTimeout(connecting);
      if (!socket.destroyed) send(first);
    });
    socket.on("data", (bytes: Buffer) => {
      try {
        if (reader === undefined) drop("it responds without a request");
        else if (reader.read(bytes)) finish(reader);
      } catch (error) {
        drop((error as Error).message);
      }
    });
    socket.on("end", () => {
      if (reader?.endsWithConnection) finish(reader);
      drop("it closed the connection");
    });
    socket.on("timeout", () => request ?? drop("it is idle"));
    socket.on("error", (error: NodeJS.ErrnoException) => drop(error.message || error.code || "no connection"));
    socket.on("close", () => drop("the connection was closed"));
  }

  #encode(calls: Call[]): string {
    let { path, body, headers = "" } = (calls[0] as Call).exchange;
    if (calls.length > 1) {
      path = "/v1/batch";
      const parts = calls.map(({ exchange }) => `{"path":"${exchange.path}","body":${exchange.body}}`);
      body = `{"calls":[${parts.join(",")}]}`;
    }
    const head = `${path} HTTP/1.1\r\n${this.#headers}${headers}`;
    if (body === undefined) return `GET ${head}\r\n`;
    return `POST ${head}content-length: ${Buffer.byteLength(body)}\r\n\r\n${body}`;
  }

  /** Gives each call of a request its response. */
  #respond(calls: Call[], whole: ApiResponse): void {
    if (calls.length > 1 && whole.status === 404) {
      // Batches are not supported: the server is too old, or a proxy does not know the path. No
      // call was executed, so send each one alone.
      this.#acceptsBatches = false;
      for (const call of calls) this.#start("calls", [call]);
    } else if (calls.length > 1 && whole.status < 400) {
      const responses = whole.json?.replies;
      calls.forEach((call, at) => {
        const own = responses?.length === calls.length ? responses[at] : undefined;
        call.respond({ status: own?.status ?? whole.status, json: own?.body });
      });
    } else {
      for (const call of calls) call.respond(whole);
    }
  }
}

function parse(body: Buffer): unknown {
  try {
    return JSON.parse(body.toString());
  } catch {
    return undefined;
  }
}

function certificates({ ca, cert, key }: TlsOptions): tls.SecureContextOptions {
  const read = (text: string | undefined): string | undefined => {
    if (text === undefined || text.includes("-----BEGIN")) return text;
    try {
      return readFileSync(text, "utf8");
    } catch (error) {
      throw new InvalidError(`tls: a certificate cannot be read: ${(error as Error).message}`);
    }
  };
  return { ca: read(ca), cert: read(cert), key: read(key ?? cert) };
}
