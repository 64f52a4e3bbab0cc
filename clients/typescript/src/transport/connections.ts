// The connections to one server, and the requests on them.
//
// Renewals, followers, waits for a job's result, other waits, calls that may need the record store,
// and all other calls use separate connections. So a renewal never waits behind other calls, a
// worker never behind callers that need its results, and a release never behind waiters or a slow
// database.
//
// Quick calls that are made in the same iteration of the event loop share a request, in which the
// server responds to each call separately. A caller that gives up does not affect the others, and
// its call is not sent later.
//
// `node:http` writes requests and parses responses, but this module opens the connections. A
// request is created only when its connection is ready, so a call that fails earlier was not sent.
//
// Connections never keep the process alive. The timer of a call does, except in the background.

import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import net from "node:net";
import tls from "node:tls";

import type { KnownOptions } from "./arguments.js";
import { InvalidError } from "./errors.js";
import { Host } from "./hosts.js";
import type { Login } from "./login.js";
import { onAbort } from "./signals.js";
import { clearTimeout, nextTick, setImmediate, setTimeout, type Timer } from "./timers.js";

// Tracers wrap `http.request`, and would record every renewal. Mocks also replace this class, so it
// is copied when this module is loaded.
const { ClientRequest } = http;

/** Which connections a call uses. */
export type Lane = "calls" | "records" | "waits" | "results" | "renewals" | "followers";

/** The maximum number of connections to one server. Further calls wait until one is free. */
const CONNECTIONS_MAX: Record<Lane, number> = {
  calls: 64,
  records: 64,
  waits: 1000,
  results: 1000,
  renewals: 16,
  // Each follower needs exactly one, and would mistake a delay here for a silent server.
  followers: Infinity,
};
/** An idle connection is closed after this time. So a client does not have to be closed. */
const IDLE_MS = 60_000;
/** How long a server may take to accept a connection, once its address is known. */
const CONNECT_MS = 1000;
const HEADER_BYTES_MAX = 64 << 10;
const RESPONSE_BYTES_MAX = 64 << 20;
/** The limits of servers are 128 calls and 1 MiB. A character has up to three bytes. */
const BATCH_CALLS_MAX = 128;
const BATCH_CHARACTERS_MAX = 256 << 10;
/**
 * While fewer than two requests are open, a batch is sent in the next tick once it has this many
 * calls. So the server works on one batch while this process handles another.
 */
const EARLY_CALLS = 16;
/** A call with a longer body is sent alone. */
const CALL_CHARACTERS_MAX = 16 << 10;
const TIMED_OUT = "no response in time";

/** Certificates, as PEM text or as the path of a file. */
export interface TlsOptions {
  /** The trusted authorities. Default: those of Node.js. */
  ca?: string | undefined;
  /** The certificate of this client, which identifies its user. */
  cert?: string | undefined;
  /** The private key of `cert`. Default: read from `cert`. */
  key?: string | undefined;
}

/** @internal */
export const TLS_OPTIONS: KnownOptions<TlsOptions> = { ca: "other", cert: "other", key: "other" };

/** How to reach a server without this module: the options of an HTTP request. */
export interface Target {
  host: string;
  port: number;
  servername: string | undefined;
  headers: Record<string, string>;
  tls: TlsOptions | undefined;
}

/** A try got no usable response. */
export class NoResponseError extends Error {
  constructor(
    message: string,
    /** Whether the server may have received the request. */
    readonly sent: boolean,
    /** False if waiting would not help, as with an untrusted certificate. */
    readonly isTransient = true,
  ) {
    super(message);
  }

  get isTimeout(): boolean {
    return this.message === TIMED_OUT;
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
  /** Extra headers for the request. */
  headers?: Record<string, string>;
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
    // Timers run before I/O, so after a blocked event loop the response may be waiting to be read.
    const failAfterIo = () => setImmediate(() => this.fail(TIMED_OUT));
    if (timeoutMs !== Infinity) this.#timer = setTimeout(failAfterIo, timeoutMs);
    if (exchange.isBackground) this.#timer?.unref();
    if (signal) this.#forget = onAbort(signal, () => this.fail("it was aborted"));
  }

  respond(response: ApiResponse): void {
    this.#end();
    this.resolve(response);
  }

  fail(reason: string, isTransient = true): void {
    if (this.isOver) return;
    this.#end();
    const { signal } = this.exchange;
    this.reject(signal?.aborted ? signal.reason : new NoResponseError(reason, this.isSent, isTransient));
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
  /** The IP address of the server. */
  address: string | undefined;
  send(request: Request): void;
  drop(reason: string): void;
}

/** The connections of one lane. */
interface Pool {
  max: number;
  sockets: Set<net.Socket>;
  idle: Connection[];
  /** Requests that wait for a connection. */
  waiting: Request[];
  /** The next batch, and the length of its bodies. */
  batch: Call[];
  batchCharacters: number;
}

export class Server {
  readonly address: string;
  /** `undefined` if the endpoint is an IP address. */
  readonly host: Host | undefined;
  readonly login: Login | undefined;
  readonly #url: URL;
  readonly #hostname: string;
  readonly #port: number;
  readonly #tls: TlsOptions | undefined;
  readonly #pools: Record<Lane, Pool>;
  #acceptsBatches = true;

  constructor(url: URL, tls: TlsOptions | undefined, login: Login | undefined) {
    this.#url = url;
    this.address = url.host;
    this.#tls = url.protocol === "https:" ? (tls ?? {}) : undefined;
    if (this.#tls) certificates(this.#tls);
    // An IPv6 address is in brackets.
    this.#hostname = url.hostname.replace(/^\[|\]$/g, "");
    this.host = Host.named(this.#hostname);
    this.#port = Number(url.port || (this.#tls ? 443 : 80));
    this.login = login;
    const pool = (lane: Lane): Pool => {
      return { max: CONNECTIONS_MAX[lane], sockets: new Set(), idle: [], waiting: [], batch: [], batchCharacters: 0 };
    };
    this.#pools = {
      calls: pool("calls"),
      records: pool("records"),
      waits: pool("waits"),
      results: pool("results"),
      renewals: pool("renewals"),
      followers: pool("followers"),
    };
  }

  get #headers(): Record<string, string> {
    const authorization = this.login?.header;
    return { host: this.address, "content-type": "application/json", ...(authorization && { authorization }) };
  }

  /** The same server, with connections of its own. */
  copy(): Server {
    return new Server(this.#url, this.#tls, this.login);
  }

  /** `address` replaces the server's name, so that a connection does not wait for DNS. */
  target(address = this.#hostname): Target {
    return { host: address, port: this.#port, servername: this.host?.name, headers: this.#headers, tls: this.#tls };
  }

  /** Sends a call and reads its response. Throws `NoResponseError`, or the reason of the signal. */
  exchange(exchange: Exchange): Promise<ApiResponse> {
    return new Promise((resolve, reject) => {
      exchange.signal?.throwIfAborted();
      const call = new Call(exchange, resolve, (error) => {
        // A caller's own timeout also counts as silence, but waits and renewals are often aborted.
        const isShort = exchange.lane === "calls" || exchange.lane === "records";
        if (call.isSent && (error instanceof NoResponseError || isShort)) this.dropIdle();

        const dnsProblem = call.isSent ? undefined : this.host?.problem;
        if (dnsProblem && error instanceof NoResponseError) error.message += `: ${dnsProblem}`;
        reject(error);
      });
      const size = exchange.body?.length ?? Infinity;
      if (!exchange.mayBatch || !this.#acceptsBatches || size > CALL_CHARACTERS_MAX) {
        return this.#start(exchange.lane, [call]);
      }
      const pool = this.#pools[exchange.lane];
      const flush = () => {
        pool.batchCharacters = 0;
        this.#start(exchange.lane, pool.batch.splice(0));
      };
      if (pool.batch.length === BATCH_CALLS_MAX || pool.batchCharacters + size > BATCH_CHARACTERS_MAX) flush();
      if (pool.batch.length === 0) setImmediate(flush);
      pool.batch.push(call);
      pool.batchCharacters += size;
      if (pool.batch.length === EARLY_CALLS && pool.sockets.size - pool.idle.length < 2) flush();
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
    for (const { batch, waiting, sockets } of Object.values(this.#pools)) {
      for (const call of batch) call.fail(reason);
      for (const { calls } of waiting) calls.forEach((call) => call.fail(reason));
      for (const socket of sockets) socket.destroy();
    }
  }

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
        const connection = this.#takeIdle(pool);
        if (connection) connection.send(request);
        else this.#connect(pool, request);
      } catch (error) {
        for (const call of request.calls) call.fail((error as Error).message, false);
      }
    }
  }

  /** A connection to a former address of the server is closed, because it may still respond. */
  #takeIdle(pool: Pool): Connection | undefined {
    const connection = pool.idle.pop();
    if (!connection || !this.host || this.host.has(connection.address)) return connection;

    nextTick(() => connection.drop("the server has moved"));
    return this.#takeIdle(pool);
  }

  /** Opens a socket, which fails if the server does not accept it in time. */
  #open(onReady: () => void): net.Socket {
    const { host } = this;
    let timer: Timer | undefined;
    let isReady = false;

    const startTimer = (address?: string) => {
      const giveUp = () => {
        if (isReady) return;
        host?.tryLast(address);
        socket.destroy(new Error("it does not accept connections"));
      };
      // Let I/O run once before giving up: timers run first, so a busy process may not have seen
      // the established connection yet.
      timer = setTimeout(() => setImmediate(giveUp), CONNECT_MS);
    };
    const lookup: net.LookupFunction = async (_name, _options, onFound) => {
      const addresses = await host?.addresses();
      if (socket.destroyed) return;
      if (!addresses?.[0]) return onFound(new Error("no address"), []);

      startTimer(addresses[0].address);
      onFound(null, addresses);
    };

    // With `autoSelectFamily`, Node.js tries all addresses in turn.
    const to = { host: this.#hostname, port: this.#port, lookup, autoSelectFamily: true };
    const servername = host?.name;
    // The files are read for each new connection, so new certificates do not need a restart.
    const socket = this.#tls ? tls.connect({ ...to, servername, ...certificates(this.#tls) }) : net.connect(to);
    socket.setNoDelay().setKeepAlive(true, 1000).unref();
    if (!host) startTimer();

    socket.once("close", () => clearTimeout(timer));
    socket.once(this.#tls ? "secureConnect" : "connect", () => {
      isReady = true;
      clearTimeout(timer);
      host?.tryFirst(socket.remoteAddress);
      if (!socket.destroyed) onReady();
    });
    return socket;
  }

  /** Opens a connection for a request. After the response, the connection becomes idle. */
  #connect(pool: Pool, first: Request): void {
    // Nothing is sent before there is a connection, or before the TLS handshake.
    const socket = this.#open(() => send(first));
    pool.sockets.add(socket);
    first.socket = socket;
    let request: Request | undefined = first;
    // This agent has only one socket. It decides whether the socket can take another request.
    const agent = new (this.#tls ? https : http).Agent({ keepAlive: true, timeout: IDLE_MS });
    agent.createConnection = () => socket;

    const send = (next: Request) => {
      request = next;
      next.socket = socket;
      next.calls = next.calls.filter(({ isOver }) => !isOver);
      try {
        const outgoing = this.#write(agent, next.calls);
        outgoing.on("error", onError);
        if (socket.destroyed) return sendElsewhere(next);

        for (const call of next.calls) call.isSent = true;
        outgoing.on("response", (incoming) => {
          incoming.on("error", onError);
          // The agent takes the socket back one tick after the end of the response.
          readBody(incoming, (response) => nextTick(() => finish(next, response)));
        });
        // The agent calls `ref` on a socket that it reuses.
        socket.unref();
      } catch (error) {
        onError(error as Error);
      }
    };
    // The agent closes an idle socket that has expired or has unread data, before it writes to it.
    const sendElsewhere = (unsent: Request) => {
      request = unsent.socket = undefined;
      pool.waiting.unshift(unsent);
      drop("it cannot be reused");
    };
    const finish = (done: Request, response: ApiResponse) => {
      request = done.socket = undefined;
      // The socket is not free if the server refused a long request that is still being sent.
      const isFree = Object.keys(agent.freeSockets).length > 0;
      if (isFree && !socket.destroyed) pool.idle.push({ address: socket.remoteAddress, send, drop });
      else socket.destroy();
      this.#respond(done.calls, response);
      this.#dispatch(pool);
    };
    const onError = (error: NodeJS.ErrnoException) => {
      const { message, code = "" } = error;
      const isRefusal = (socket as tls.TLSSocket).authorizationError || /^ERR_SSL_.*_ALERT_/.test(code);
      if (isRefusal) drop(message, false);
      else drop(message || code || "no connection", !code.startsWith("ERR_SSL_"));
    };
    const drop = (reason: string, isTransient = true) => {
      if (!pool.sockets.delete(socket)) return;
      socket.destroy();
      pool.idle = pool.idle.filter((other) => other.send !== send);
      for (const call of request?.calls ?? []) call.fail(reason, isTransient);
      this.#dispatch(pool);
    };

    socket.on("data", () => request ?? drop("it responds without a request"));
    socket.on("end", () => request ?? drop("it closed the connection"));
    socket.on("timeout", () => request ?? drop("it is idle"));
    socket.on("error", onError);
    socket.on("close", () => drop("the connection was closed"));
  }

  /** Starts the HTTP request for these calls. */
  #write(agent: http.Agent, calls: Call[]): http.ClientRequest {
    let { path, body, headers } = (calls[0] as Call).exchange;
    if (calls.length > 1) {
      path = "/v1/batch";
      const parts = calls.map(({ exchange }) => `{"path":"${exchange.path}","body":${exchange.body}}`);
      body = `{"calls":[${parts.join(",")}]}`;
    }
    return new ClientRequest({
      agent,
      protocol: this.#tls ? "https:" : "http:",
      host: this.#hostname,
      port: this.#port,
      method: body === undefined ? "GET" : "POST",
      path,
      headers: { ...this.#headers, ...headers },
      maxHeaderSize: HEADER_BYTES_MAX,
    }).end(body);
  }

  /** Gives each call of a request its response. */
  #respond(calls: Call[], whole: ApiResponse): void {
    if (calls.length > 1 && whole.status === 404) {
      // Batches are not supported: the server is too old, or a proxy does not know the path. No
      // call was executed, so send each one alone.
      this.#acceptsBatches = false;
      for (const call of calls) this.#start(call.exchange.lane, [call]);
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

/** Calls `onEnd` only if the body is complete. Otherwise, `incoming` emits an error. */
function readBody(incoming: http.IncomingMessage, onEnd: (response: ApiResponse) => void): void {
  const status = incoming.statusCode as number;
  const parts: Buffer[] = [];
  let size = 0;
  incoming.on("data", (part: Buffer) => {
    parts.push(part);
    size += part.length;
    if (size > RESPONSE_BYTES_MAX) incoming.destroy(new Error("the response is too long"));
  });
  incoming.on("end", () => onEnd({ status, json: parse(Buffer.concat(parts)) }));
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
      const pem = readFileSync(text, "utf8");
      // Node.js would ignore such a `ca`, and then blame the server's certificate.
      if (!pem.includes("-----BEGIN")) throw new Error(`${text} is not PEM text in UTF-8`);
      return pem;
    } catch (error) {
      throw new InvalidError(`tls: a certificate cannot be read: ${(error as Error).message}`);
    }
  };
  return { ca: read(ca), cert: read(cert), key: read(key ?? cert) };
}
