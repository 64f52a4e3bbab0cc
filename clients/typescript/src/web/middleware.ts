// Idempotency keys for web services: middleware for Express and `node:http`, a hook for Fastify.
//
// A request runs once per key, service, caller, method and path, in all processes that use the
// same Tenure. The rules are those of the gate (`rules.ts`, `owners.ts`). Like the gate, the
// middleware compares the bytes that the client sent and stores the bytes that the client received,
// wherever it is among other middleware (`intercept.ts`, `recorder.ts`). `respond.ts` replays them.
//
// After a crash, an error of the route or a 5xx, the request may have had an effect.
// So it does not run again: retries get a 409 until the `settle` function or a person has decided.
//
// Responses of more than 256 KiB are not stored, and a retry gets an error that explains this.

import { randomUUID } from "node:crypto";
import { type IncomingMessage, type ServerResponse, STATUS_CODES } from "node:http";
import { inspect, types } from "node:util";

import { BegunWork } from "../once/begun-work.js";
import { Attempt, ATTEMPT_TTL_MS, begin } from "../once/record.js";
import {
  isUndecided,
  type SettleHook,
  type Settlement,
  type UnknownAttempt,
  retryPeriodMillis,
  unknownPolicy,
} from "../once/settle.js";
import { checkOptions, type KnownOptions } from "../transport/arguments.js";
import type { Body, Calls } from "../transport/calls.js";
import { bootTime } from "../transport/clock.js";
import { type OutageLimit, outsideWork } from "../transport/context.js";
import { shared } from "../transport/copies.js";
import { type Duration, millisOr, retentionMillis, type Wait, waitMillis } from "../transport/duration.js";
import {
  ConflictError,
  InFlightError,
  InvalidError,
  MismatchError,
  NeedsReconcileError,
  NotFoundError,
  RefusedError,
  TenureError,
  warn,
} from "../transport/errors.js";
import { Hints } from "./hints.js";
import {
  BodyIncompleteError,
  bodyOf,
  BodyTooLargeError,
  interceptRequests,
  KEY_HEADERS,
  SAFE_METHODS,
} from "./intercept.js";
import { claimOf, differingMark, isRandom, type KeyClaim, noteWithMarks, wholeKeyPattern } from "./owners.js";
import { isReplaceable, Recorder, withOwner } from "./recorder.js";
import { type FixedResponse, replayOf, respond } from "./respond.js";
import { watchExpress, watchFastify } from "./route-errors.js";
import {
  DEFAULTS,
  eventAddress,
  fieldIn,
  fingerprint,
  isGuest,
  isGuestKey,
  isPlaceholder,
  keyIn,
  publicUrl,
  scopeOf,
} from "./rules.js";

/** The options of `idempotent`. Invalid ones throw an `InvalidError` at once. */
export interface IdempotentOptions<Request = any> {
  /**
   * Returns the id of the user or customer, as authenticated by your own login. Two callers can use
   * the same key. `undefined` refuses the request with 401. Return `guest` for everyone without a
   * login: their keys must have 16 characters, and only a random key gets a replay. Required,
   * except for webhooks.
   */
  caller?: ((request: Request) => string | number | undefined) | undefined;
  /**
   * With `webhook`, an event runs again until it gets a 2xx. Only its key and its URL identify it,
   * so the content may change between deliveries.
   */
  profile?: "webhook" | undefined;
  /**
   * The name of your service, or a function that returns it for a request. Keys belong to it, so it
   * must be the same in all processes, and never change. Required, unless `TENURE_SERVICE` is set.
   */
  service?: string | ((request: Request) => string | undefined) | undefined;
  /**
   * Where the key is: a header such as `X-GitHub-Delivery`, a field of the JSON body such as `/id`,
   * or a function that returns it. Default: the header `Idempotency-Key`, or `X-Idempotency-Key`.
   */
  key?: string | ((request: Request) => string | number | undefined) | undefined;
  /** Whether a POST or PATCH without a key gets a 400. Otherwise it just runs. Default: true. */
  required?: boolean | undefined;
  /**
   * Returns true for requests that always run, even with a key. Use it for a login, whose response
   * is secret, and whose retry needs a new cookie. By default, no request is ignored.
   */
  ignoreKey?: ((request: Request) => boolean) | undefined;
  /**
   * A key is random if all of it matches this pattern, such as `/[\w-]{21}/` for nanoids. A UUID of
   * version 4 or 7 is always random. Only a random key is replayed to a guest, or under another
   * host name, so the pattern must not match a hash, or any key that two customers could choose.
   */
  randomKeys?: RegExp | undefined;
  /** The largest body of a request with a key, in bytes. Default: 16 MiB. */
  maxBody?: number | undefined;
  /** How long a response is stored, or `Infinity`. Default: 24 h. */
  retention?: Duration | number | undefined;
  /** How long a key is remembered, so that its request does not run again. Default: 7 days. */
  keyRetention?: Duration | number | undefined;
  /**
   * How long a retry waits while the first request is running, before it gets a 409. Default: 10 s.
   */
  wait?: Wait | undefined;
  /**
   * How soon others notice that a process died during a request. If the client has disconnected,
   * a route that writes nothing for four times as long counts as dead too. Default: 15 s.
   */
  ttl?: Duration | undefined;
  /** With `retry`, a request runs again even if it may have had an effect. Default: `ask`. */
  onUnknown?: "ask" | "retry" | undefined;
  /**
   * How long `retry` runs a request again, as for `once`. After that, the request gets a 409.
   * Default: 23 h, and for webhooks no limit.
   */
  retryFor?: Duration | number | undefined;
  /**
   * Decides an earlier attempt's unknown outcome instead of a person, by asking the provider or the
   * ledger. `request` is the retry. Requires `onUnknown: "ask"`.
   */
  settle?: ((attempt: UnknownAttempt, request: Request) => Settled | Promise<Settled>) | undefined;
}

/** @internal */
export const IDEMPOTENT_OPTIONS: KnownOptions<IdempotentOptions> = {
  caller: "function",
  profile: "other",
  service: "other",
  key: "other",
  required: "boolean",
  ignoreKey: "function",
  randomKeys: "other",
  maxBody: "other",
  retention: "other",
  keyRetention: "other",
  wait: "other",
  ttl: "other",
  onUnknown: "other",
  retryFor: "other",
  settle: "function",
};

type Settled = Settlement<SettledResponse>;

/** The response that retries get after `settle` has found that the work was done. */
export interface SettledResponse {
  /** From 200 to 599. */
  status: number;
  /** Default: none, except `content-type` for a JSON body. */
  headers?: Record<string, string | readonly string[]> | undefined;
  /** Anything other than text or bytes is sent as JSON. */
  body?: unknown;
}

const RESPONSE_FIELDS: KnownOptions<SettledResponse> = { status: "other", headers: "object", body: "other" };

/** For Express, Connect and `node:http`, and as `preHandler` for Fastify. */
export type Middleware<Request = any> = (request: Request, response: any, next: (error?: any) => void) => void;

/**
 * For how many TTLs a route may be silent after its client has left. It may just be waiting for a
 * slow provider, and with `onUnknown: "retry"`, a retry would then run beside it.
 */
const IDLE_TTLS = 4;
/** When a client should retry after `settle` could not decide. */
const SETTLE_AGAIN_MS = 30_000;
/** Clients and proxies of web services often give up after 30 s. */
const REQUEST_WAIT_MS = 20_000;
const RETENTION_MIN_MS = 60_000;
/** How much of a request's method and path is in its note. That leaves room for the marks. */
const NOTE_MAX = 80;
const IGNORE_KEY_HINT = "A route such as a login needs the option `ignoreKey`";

/** A refusal by this middleware, sent as problem+json. */
interface RefusalDetails {
  status: number;
  type: string;
  detail: string;
  /** What the client should do: retry with this key or a new one, or ask someone to check. */
  retry: "same-key" | "new-key" | "ask";
  retryAfterMs?: number | undefined;
}

const MISMATCH: RefusalDetails = {
  status: 422,
  type: "mismatch",
  detail:
    "the key was first used for another request. Use a new key for a new request. If this is a " +
    "retry, something in it has changed: with a new key, the work may be done twice",
  retry: "ask",
};

/** The validated options of one middleware. */
interface Config<Request> {
  calls: Calls;
  options: IdempotentOptions<Request>;
  service: NonNullable<IdempotentOptions<Request>["service"]>;
  settle: IdempotentOptions<Request>["settle"];
  isWebhook: boolean;
  /** Matches only whole keys. */
  randomKeys: RegExp | undefined;
  hints: Hints;
  maxBody: number;
  waitMs: number;
  /** The fields of each begin call. */
  settings: Body & { attempt_ttl_ms: number };
}

/** The limit of a web request, which all of its calls share. Concurrent waits count once. */
class RequestLimit implements OutageLimit {
  #remainingMs = REQUEST_WAIT_MS;
  #countedUntil = 0;

  remainingMs(): number {
    return this.#remainingMs;
  }

  get isExhausted(): boolean {
    return this.#remainingMs <= 0;
  }

  noteFailure(since: number): void {
    const now = bootTime();
    this.#remainingMs -= now - Math.max(since, this.#countedUntil);
    this.#countedUntil = now;
  }
}

interface RequestState {
  /** Set when the middleware has let the request through. */
  effectKey?: string;
  /** Set if the request has an attempt. */
  work?: BegunWork;
  recorder?: Recorder;
  commits: Promise<boolean>[];
}

const states = shared("requests", new WeakMap<IncomingMessage, RequestState>());

/**
 * Unwraps a Fastify request or reply to its Node.js stream. A stream is returned unchanged, because
 * Express applications may define their own `raw` property.
 */
const rawOf = (wrapper: any) => (typeof wrapper.pipe === "function" ? wrapper : (wrapper.raw ?? wrapper));

function stateOf(request: unknown): RequestState {
  const state = states.get(rawOf(request)) ?? { commits: [] };
  states.set(rawOf(request), state);
  return state;
}

/**
 * The idempotency key to send to a payment provider or another system. It is the same for every
 * attempt at this request, and no other request has it. A request without a key gets a random one.
 */
export function effectKey(request: object): string {
  const { effectKey } = stateOf(request);
  if (effectKey !== undefined) return effectKey;
  throw new InvalidError("effectKey: this request has not passed `client.idempotent(...)`: add it to the route");
}

/**
 * For a transaction that is committed after the response was sent: the response is only stored when
 * `commit` resolves. If it rejects, the outcome is unknown. Call this before the route responds.
 */
export function storeAfter(request: object, commit: PromiseLike<unknown>): void {
  if (typeof commit?.then !== "function") throw new InvalidError("storeAfter: pass the promise of the commit");
  const onError = (error: unknown) => {
    warn(`the commit of a request failed: ${inspect(error)}`);
    return false;
  };
  stateOf(request).commits.push(Promise.resolve(commit).then(() => true, onError));
}

/** Creates the middleware that runs each request once for its idempotency key. */
export function idempotent<Request>(calls: Calls, options: IdempotentOptions<Request>): Middleware<Request> {
  const config = configure(calls, withProfile(options));
  interceptRequests(config.maxBody, { hasCustomKey: config.options.key !== undefined });

  // This function is not `async`, because Fastify rejects an async hook that takes a callback.
  return (request, reply, next) => {
    void outsideWork(() => admit(config, request, reply))
      .catch((error: unknown) => problemOf(refusalOf(error, config.maxBody)))
      .then((decision) => {
        if (decision === "run") return void runRoute(request, next);

        // Drain the body, or it would block the next request on this connection.
        rawOf(request).resume();
        respond(reply, rawOf(reply), decision);
      });
  };
}

/** Adds the options that `profile` implies. */
function withProfile<Request>(options: IdempotentOptions<Request>): IdempotentOptions<Request> {
  if (options?.profile === undefined) return options;
  if (options.profile !== "webhook") {
    throw new InvalidError(`profile: ${inspect(options.profile)} is unknown: use "webhook", or leave it out`);
  }
  if ((options.onUnknown ?? "retry") !== "retry") {
    throw new InvalidError('onUnknown: remove it, because with profile "webhook" the next delivery always runs');
  }

  return { ...options, profile: "webhook", caller: options.caller ?? (() => "webhook"), onUnknown: "retry" };
}

/** Validates the options, and fills in their defaults. */
function configure<Request>(calls: Calls, options: IdempotentOptions<Request>): Config<Request> {
  if (typeof options?.caller !== "function") {
    throw new InvalidError("caller: give a function that returns who sent a request, or customers share their keys");
  }

  const service = options.service || process.env.TENURE_SERVICE;
  if (!service || !["string", "function"].includes(typeof service)) {
    throw new InvalidError(
      "service: name your service with this option, or with TENURE_SERVICE. If it has run before, use the name under " +
        "which its keys are stored: the first word of their scope in `tenure once list`, which is its host name or " +
        'the name of its program. Otherwise choose a name that never changes, such as { service: "shop" }',
    );
  }

  const { maxBody = DEFAULTS.max_body_bytes, settle } = options;
  if (typeof maxBody !== "number" || !(maxBody >= 0)) {
    throw new InvalidError(`maxBody: ${inspect(maxBody)} is not a number of bytes, such as 64 * 1024 * 1024`);
  }

  const settings = {
    retention_ms: retentionMillis(options.retention, "retention") ?? DEFAULTS.retention_ms,
    key_retention_ms: retentionMillis(options.keyRetention, "keyRetention") ?? DEFAULTS.key_retention_ms,
    attempt_ttl_ms: millisOr(options.ttl, "ttl", ATTEMPT_TTL_MS),
    on_unknown: unknownPolicy(options),
    retry_for_ms: retryPeriodMillis(options),
    ...(options.profile === "webhook" && { webhook: true }),
  };
  if (settings.retention_ms < RETENTION_MIN_MS) {
    throw new InvalidError(`retention: ${inspect(options.retention)} is too short: use at least a minute`);
  }

  const waitMs = waitMillis(options.wait ?? { ms: DEFAULTS.wait_ms });
  const isWebhook = options.profile === "webhook";
  const randomKeys = wholeKeyPattern(options.randomKeys);
  return { calls, options, service, settle, isWebhook, randomKeys, hints: new Hints(), maxBody, waitMs, settings };
}

/** Decides whether the route runs. If not, returns the replay or the refusal to send instead. */
async function admit<Request>(config: Config<Request>, request: Request, reply: any): Promise<FixedResponse | "run"> {
  const { calls, options, settings, isWebhook } = config;
  const message: IncomingMessage = rawOf(request);
  const response: ServerResponse = rawOf(reply);

  // Both the application and the route may have this middleware.
  const state = stateOf(request);
  if (state.work) return "run";

  const target = targetOf(request, message);
  const path = target.split("?")[0] ?? "";
  const isIgnored = options.ignoreKey?.(request);
  // Reject a promise: it is truthy, so no request would be protected.
  if (types.isPromise(isIgnored)) throw new InvalidError("ignoreKey: return true or false, not a promise");

  // Find the name of the request's record. A request that needs none runs unprotected.
  let reading: Promise<Buffer> | undefined;
  const readBody = () => (reading ??= bodyOf(request, message, config.maxBody));
  const name = isIgnored ? undefined : await nameOf(request, message, path, config, readBody);
  if (name === undefined) {
    state.effectKey ??= randomUUID();
    return "run";
  }
  if ("status" in name) return problemOf(name);
  if (!("detachSocket" in response)) {
    throw new InvalidError("idempotency keys require HTTP/1.1: put a proxy in front that speaks HTTP/2");
  }

  // Begin an attempt, or replay the response of an earlier one.
  const { key, claim } = name;
  if (claim.isGuest) config.hints.noteGuestKey(name.note);
  const body = await readBody();
  const scope = await scopeInUse(calls, name);
  const digest = isWebhook ? undefined : fingerprint(message.method ?? "", target, message.headers, body);
  const limit = new RequestLimit();
  const hook = settleHook(config, request, limit, claim.owner);
  const fields = { ...settings, fingerprint: digest, note: noteWithMarks(name.note, claim) };
  const attempt = await begin(calls, { scope, key }, fields, config.waitMs, hook).catch((error: unknown) => {
    if (error instanceof ConflictError && error.facts.differs) return error;
    throw error;
  });
  if (attempt instanceof ConflictError) return withhold(config, name, `${attempt.facts.differs}`);

  if (!(attempt instanceof Attempt)) {
    const mark = differingMark(claim, attempt);
    if (mark) return withhold(config, name, mark);

    const replay = await replayOf(message, attempt);
    config.hints.noteReplay(routeOf(request, message) ?? name.note, replay.status);
    return replay;
  }

  // Free the key if the client has disconnected, or a timeout has responded, in the meantime.
  const hasClientLeft = !message.socket || message.socket.destroyed || message.socket.readableEnded;
  if (hasClientLeft || response.writableEnded) {
    await attempt.fail({ nothing_ran: true });
    throw new BodyIncompleteError();
  }

  // From here on, the route's calls to Tenure wait out an outage.
  state.effectKey = attempt.effectKey;
  state.work = new BegunWork(calls.active, limit);
  attempt.onReport = () => state.work?.end();
  emitInside(state.work, message);

  // The route's response or error will end the attempt.
  state.recorder = new Recorder(message, response, attempt, {
    earlierHeaders: new Map(Object.entries(reply.getHeaders()).map(([name, value]) => [name, String(value)])),
    owner: claim.owner,
    url: publicUrl(message.headers, Reflect.get(message.socket, "encrypted") === true, target),
    isWebhook,
    idleMs: IDLE_TTLS * settings.attempt_ttl_ms,
    commits: state.commits,
  });
  const isFastify = reply !== response;
  const { onError } = state.recorder;
  const seesErrors = isFastify ? watchFastify(reply, onError) : watchExpress(request, onError);
  if (!seesErrors) state.recorder.noteHiddenErrors();
  return "run";
}

/** An event that has a record under its plain query keeps that scope, so it does not run again. */
async function scopeInUse(calls: Calls, { scope, plainQueryScope, key }: Name): Promise<string> {
  if (plainQueryScope === undefined) return scope;
  try {
    await calls.active.read("/v1/idempotency:get", { scope: plainQueryScope, key });
    return plainQueryScope;
  } catch (error) {
    if (error instanceof NotFoundError) return scope;
    throw error;
  }
}

/** The refusal for a request whose key was first used with another value of this mark. */
function withhold<R>({ hints }: Config<R>, { note, claim }: Name, mark: string): FixedResponse {
  if (mark === "operation") return problemOf(MISMATCH);

  hints.noteOtherOwner(note, claim.isGuest === true);
  const detail =
    "a request with this key may have run, but it may have been another caller's, so its outcome is withheld. " +
    "Check whether your request has run. For new requests, use a random key, such as a UUID";
  return problemOf({ status: 409, type: "caller-unsure", detail, retry: "ask" });
}

/** Binds the option `settle` to one request, whose outage limit it shares. */
function settleHook<R>(
  { calls, settle }: Config<R>,
  request: R,
  limit: RequestLimit,
  owner: string | undefined,
): SettleHook | undefined {
  if (!settle) return undefined;
  return {
    ask: (unknown) => new BegunWork(calls.active, limit).runToEnd(() => settle(unknown, request)),
    encode: ({ result }) => encodeResponse(result as SettledResponse, owner),
    encodeFailure: refuseFailure,
  };
}

/** A route that continues in a listener for its body would have the context of the connection. */
function emitInside(work: BegunWork, message: IncomingMessage): void {
  const { emit } = message;
  message.emit = (...event: unknown[]) => work.run(() => Reflect.apply(emit, message, event));
}

/** With `node:http`, `next` is the route. Its error is reported before it can end the process. */
async function runRoute(request: unknown, next: () => unknown): Promise<void> {
  const { work } = stateOf(request);
  try {
    await (work ? work.run(next) : next());
  } catch (error) {
    await stateOf(request).recorder?.onUncaught(error);
    throw error;
  }
}

function refuseFailure(): never {
  throw new InvalidError('"failed" decides nothing for a request: return "done" with a response, such as a 402');
}

/** Converts the response that `settle` has returned to a stored result. */
function encodeResponse(result: SettledResponse, owner: string | undefined): Body {
  const { status, headers = {}, body = "" } = result;
  if (!Number.isInteger(status) || status < 200 || status > 599) {
    throw new InvalidError("result: give a response with an HTTP status, such as { status: 201, body }");
  }
  checkOptions("the response", result, RESPONSE_FIELDS);

  const list = Object.entries(headers).flatMap(([name, values]) =>
    [values].flat().map((value) => ({ name, value: `${value}` })),
  );
  const findHeader = (wanted: string) => list.find(({ name }) => name.toLowerCase() === wanted);

  // Anything other than text or bytes becomes JSON.
  const isRaw = typeof body === "string" || types.isUint8Array(body);
  if (!isRaw && !findHeader("content-type")) list.push({ name: "content-type", value: "application/json" });

  const replaceable = isReplaceable(status);
  const bytes = Buffer.from(isRaw ? body : JSON.stringify(body));
  return { status, replaceable, headers: withOwner(list, owner), body_bytes: bytes.toString("base64") };
}

/** The method and the pattern of the route, if Express or Fastify has chosen one already. */
function routeOf(request: any, { method }: IncomingMessage): string | undefined {
  const pattern = request.route?.path ?? request.routeOptions?.url;
  return pattern && `${method} ${request.baseUrl ?? ""}${pattern}`.slice(0, NOTE_MAX);
}

interface Name {
  scope: string;
  key: string;
  /** A human-readable description, for the list of records. */
  note: string;
  claim: KeyClaim;
  /** For a webhook with a query: the scope that clients of version 0.1.0 have given its events. */
  plainQueryScope?: string | undefined;
}

/**
 * Finds and validates a request's key, and returns the name of its record or a refusal. Returns
 * `undefined` for a request that has no key and does not need one.
 */
async function nameOf<R>(
  request: R,
  message: IncomingMessage,
  path: string,
  config: Config<R>,
  readBody: () => Promise<Buffer>,
): Promise<Name | RefusalDetails | undefined> {
  const { options } = config;
  const method = message.method ?? "";
  if (SAFE_METHODS.includes(method)) return undefined;

  // The key comes from a function, a field of the body, or a header.
  const source = options.key ?? KEY_HEADERS.find((name) => name in message.headers) ?? "";
  let rawKey: unknown;
  if (typeof source === "function") rawKey = source(request) ?? undefined;
  else if (source.startsWith("/")) rawKey = fieldIn(await readBody(), source);
  else rawKey = message.headers[source.toLowerCase()];

  if (rawKey === undefined) {
    // PUT and DELETE can be repeated without a key.
    const needsKey = options.required !== false && ["POST", "PATCH"].includes(method);
    if (!needsKey) return undefined;

    const where = typeof source === "function" ? "" : ` in \`${source || "Idempotency-Key"}\``;
    const advice = `a new random one, and the same for each retry. ${IGNORE_KEY_HINT}`;
    const detail = `this request needs an idempotency key${where}: ${advice}`;
    return { status: 400, type: "key-missing", detail, retry: "new-key" };
  }

  // Check `headersDistinct`, because `headers` joins duplicate headers into one value.
  const isRepeated = typeof source === "string" && (message.headersDistinct?.[source.toLowerCase()]?.length ?? 0) > 1;
  if (isRepeated) return malformedKey("a request must have only one idempotency key");
  if (typeof rawKey === "number" && Math.abs(rawKey) > Number.MAX_SAFE_INTEGER) {
    throw new InvalidError('key: the number was rounded, so other requests may share it. Name its field: key: "/id"');
  }

  const parsed = keyIn(`${rawKey}`);
  if ("reason" in parsed) return malformedKey(parsed.reason);
  return scopedName(request, message, path, config, parsed.key);
}

function malformedKey(reason: string): RefusalDetails {
  const detail = `${reason}. Send the same key with each retry`;
  return { status: 400, type: "key-malformed", detail, retry: "new-key" };
}

/** Puts a key in the scope of its service, caller, method and path. Refuses an unknown caller. */
function scopedName<R>(
  request: R,
  message: IncomingMessage,
  path: string,
  config: Config<R>,
  key: string,
): Name | RefusalDetails {
  const method = message.method ?? "";

  const caller: unknown = config.options.caller?.(request);
  // Reject objects: they all convert to the same string, so all customers would share their keys.
  if (!["string", "number", "bigint", "undefined"].includes(typeof caller) && caller !== null) {
    throw new InvalidError("caller: return a text or a number, such as request.user.id, not an object or a promise");
  }
  if (isPlaceholder(`${caller}`)) {
    const detail = `a request with a key needs a known caller. ${IGNORE_KEY_HINT}`;
    return { status: 401, type: "caller-missing", detail, retry: "same-key" };
  }

  // All guests share one scope, so their keys must be hard to guess.
  const { isWebhook } = config;
  if (!isWebhook && isGuest(`${caller}`) && !isGuestKey(key)) {
    return malformedKey("without a login, a key needs at least 16 random characters: use a UUID");
  }

  const service: unknown = typeof config.service === "function" ? config.service(request) : config.service;
  if (typeof service !== "string" || service === "") {
    throw new InvalidError(`service: the function has returned ${inspect(service)}: return a name for each request`);
  }

  const scopeFor = (address: string) => scopeOf(service, `${caller}`, method, address);
  // Without spaces, no part of the path can pass for a mark.
  const note = `${method} ${path.replace(/[^!-~]/g, "?")}`.slice(0, NOTE_MAX);
  const query = isWebhook ? targetOf(request, message).slice(path.length + 1) : "";
  return {
    scope: scopeFor(eventAddress(path, query)),
    key,
    note,
    claim: isWebhook ? { marks: {} } : claimOf(message.headers, `${caller}`, isRandom(key, config.randomKeys)),
    plainQueryScope: query ? scopeFor(`${path}?${query}`) : undefined,
  };
}

/** The path with the query. */
function targetOf(request: unknown, message: IncomingMessage): string {
  // A router of Express removes its own path from `url`.
  return (request as { originalUrl?: string }).originalUrl ?? message.url ?? "/";
}

function problemOf({ status, type, detail, retry, retryAfterMs }: RefusalDetails): FixedResponse {
  const headers = new Map([
    ["content-type", "application/problem+json"],
    ["idempotency-retry", retry],
  ]);
  if (retryAfterMs !== undefined) headers.set("retry-after", `${Math.max(1, Math.ceil(retryAfterMs / 1000))}`);

  // Stripe's SDKs take a response without the member `error` for a success.
  const error = { type: status >= 500 ? "api_error" : "idempotency_error", code: type, message: detail };
  const problem = { type: `urn:tenure:idempotency:${type}`, title: STATUS_CODES[status], status, detail, error };
  return { status, headers, body: Buffer.from(JSON.stringify(problem)) };
}

/** The refusal for an error that has kept the route from running. */
function refusalOf(error: unknown, maxBody: number): RefusalDetails {
  if (error instanceof InFlightError) {
    const detail = isUndecided(error)
      ? "it is not known yet whether a request with this key has run: retry later"
      : "a request with this key is still running: retry later";
    return { status: 409, type: "in-flight", detail, retry: "same-key", retryAfterMs: error.retryAfterMs };
  }

  if (error instanceof MismatchError) return MISMATCH;

  if (error instanceof NeedsReconcileError) {
    // The error's own message has the reason, which the caller must not see.
    if (isUndecided(error)) {
      const detail = "an earlier request with this key may have done its work: retry later, to have it checked again";
      return { status: 409, type: "needs-reconcile", detail, retry: "same-key", retryAfterMs: SETTLE_AGAIN_MS };
    }
    const detail = "an earlier request with this key may have done its work: someone has to check this, and decide";
    return { status: 409, type: "needs-reconcile", detail, retry: "ask" };
  }

  if (error instanceof RefusedError && error.code === "RESULT_NOT_RETAINED") {
    const detail = "the request has run, but its response is no longer stored: read what it has changed";
    return { status: 409, type: "result-not-retained", detail, retry: "ask" };
  }

  if (error instanceof BodyTooLargeError) {
    const detail = `a request with a key can have at most ${maxBody} bytes here: \`maxBody\` sets this limit`;
    return { status: 413, type: "request-too-large", detail, retry: "new-key" };
  }
  if (error instanceof BodyIncompleteError) {
    const detail = "the request is incomplete: nothing was done";
    return { status: 400, type: "request-unreadable", detail, retry: "same-key" };
  }

  // The caller must not see internal errors of this service.
  warn(`a request with a key was refused: ${inspect(error)}`);
  if (!(error instanceof TenureError) || error instanceof InvalidError) {
    // Respond here instead of calling `next(error)`: with `node:http`, `next` may be the route
    // itself, which must not run.
    const detail = "the request was not carried out, because of an error in the service";
    return { status: 500, type: "failed", detail, retry: "same-key" };
  }

  const detail = "the service that stores the keys is unavailable, so this try did nothing";
  return { status: 503, type: "unavailable", detail, retry: "same-key", retryAfterMs: 1000 };
}
