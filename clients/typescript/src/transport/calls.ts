// Calls of the HTTP API, retried until a server responds.
//
// All tries of a change have the same request id, so it happens at most once. If it was sent but
// got no response, it ends with an `UnknownError`, and if it was never sent, with an
// `UnavailableError`. `tries.ts` decides how long a call is retried. A wait consists of many short
// calls with one id, and so keeps its position in the queue.
//
// A caller that repeats a failed call makes a new request with a new id.

import type { KnownOptions } from "./arguments.js";
import { Backlog } from "./backlog.js";
import { bootTime, notAfterNow } from "./clock.js";
import {
  type ApiResponse,
  type Exchange,
  type Lane,
  NoResponseError,
  Server,
  type Target,
  type TlsOptions,
} from "./connections.js";
import { currentScope, currentWork, withParentJob } from "./context.js";
import { shared } from "./copies.js";
import { type Duration, millisOr } from "./duration.js";
import { InvalidError, mustResend, type Problem, refused, RefusedError } from "./errors.js";
import { LockWaits, WaitMovedError } from "./lock-waits.js";
import { Login, type PasswordFile } from "./login.js";
import { IdAllocator, type RequestId } from "./request-ids.js";
import { idle, isStopping, sleep } from "./signals.js";
import { requireRealTicks } from "./timers.js";
import { PAUSE_MAX_MS, type Plan, RETRY_MAX_MS, Tries, WrongClusterError } from "./tries.js";

/** The endpoints and credentials of a client. Missing options are read from the environment. */
export interface ClientOptions {
  /** `host:port`, optionally with `http://` or `https://`. Default: `TENURE_ENDPOINTS`. */
  endpoints?: string | readonly string[] | undefined;
  /**
   * How long a call may take with all its tries, at most 5 minutes; waits are added. Default: 5 s.
   *
   * In a handler, in the work of `once` and in a protected request, calls wait out an outage.
   * There, this limit applies only if you have set it, and another client has begun that work.
   */
  timeout?: Duration | undefined;
  /** The namespace of all names. Default: `TENURE_NAMESPACE`. */
  namespace?: string | undefined;
  /** The user who makes the calls. Default: `TENURE_USER`. */
  user?: string | undefined;
  /** Default: `TENURE_PASSWORD`, or the content of the file `TENURE_PASSWORD_FILE`. */
  password?: string | undefined;
  /** The token of a login, instead of user and password. */
  token?: string | undefined;
  /** Default: the files `TENURE_CACERT`, `TENURE_CERT` and `TENURE_CERT_KEY`. */
  tls?: TlsOptions | undefined;
}

/** @internal */
export const CLIENT_OPTIONS: KnownOptions<ClientOptions> = {
  endpoints: "other",
  timeout: "other",
  namespace: "other",
  user: "other",
  password: "other",
  token: "other",
  tls: "object",
};

/** The most time that the first DNS lookup adds to the default timeout. */
const LOOKUP_MAX_MS = 30_000;
/** Another member, or a later try, may succeed after these refusals. */
const FAILOVER_CODES = ["NO_QUORUM", "TIMEOUT", "STORE_UNAVAILABLE"];
/** The length of the short calls that a wait consists of. */
const WAIT_CALL_MS = 20_000;
/** How long servers let `watch:poll` wait if it has no `wait_ms`. */
const POLL_DEFAULT_MS = 20_000;
/** How many tries of a renewal can be open at once. */
const RENEWAL_TRIES = 4;
/**
 * How far a series of wait ids may advance past its oldest open wait. Servers store that many
 * responses.
 */
const WAITS_SPAN = 64;
const CHANGES_SPAN = 1000;
/** The timeout of each call that releases a resource while the process is stopping. */
const STOP_MS = 400;
/** The least time for one try of a report in the backlog, for which no caller is waiting. */
const BACKGROUND_TRY_MS = 5000;
/** The time for each server in the first round of `releaseEventually`, and in later rounds. */
const [RELEASE_FIRST_TRY_MS, RELEASE_TRY_MS] = [1000, 2000];
/** How long the caller of `releaseEventually` waits for that first round. */
const RELEASE_WAIT_MS = 2000;
/** The pause before a release is repeated, in case it has overtaken the call that it undoes. */
const RELEASE_AGAIN_MS = 500;
/**
 * How long a new client waits for every server to report its cluster id, unless a majority agrees
 * sooner.
 */
const CHOOSE_MS = 1000;
/** A read that every member serves at once. Its response contains the id of the cluster. */
const [PROBE_PATH, PROBE_BODY] = ["/v1/locks:get", { name: "-", stale: true }];
const CLOSED = "this client is closed";
const PASSWORD_CHANGED = "the password has changed";
/** Calls about the whole cluster, which have no namespace. */
const CLUSTER_WIDE = /^\/v1\/(access|members|namespaces|roles|status|users)\b/;
/** Calls that may be part of a batch, which is as slow as its slowest call. */
const QUICK = new Set(
  `kv:get kv:put kv:delete txn:run sessions:create sessions:end
  locks:acquire locks:release locks:publish locks:get
  idempotency:begin idempotency:complete idempotency:fail queues:enqueue queues:ack queues:nack
  counters:add counters:set counters:get sequences:next
  reservations:reserve reservations:confirm reservations:cancel`
    .split(/\s+/)
    .map((call) => `/v1/${call}`),
);

/** A call that names a hold only by its key may wait for the record store. */
function isQuick(path: string, body: Body): boolean {
  const isByKey = /^\/v1\/reservations:c/.test(path) && body.id === undefined;
  return QUICK.has(path) && !isByKey;
}

/**
 * Calls that may wait for the record store. The end of an attempt joins them, or `once` would need
 * twice as many requests.
 */
const RECORD_CALLS = /^\/v1\/(idempotency(?!:heartbeat)|queues:enqueue|reservations:reserve|pools:return|txn:run)/;

/** The options that every call accepts. */
export interface CallOptions {
  /**
   * When this signal is aborted, the call throws the signal's reason. A change may still happen.
   */
  signal?: AbortSignal | undefined;
}

/** @internal */
export const CALL_OPTIONS: KnownOptions<CallOptions> = { signal: "object" };

/** The options of a call that only the client itself sets. */
export interface SendOptions extends CallOptions {
  /** How long the call may take with all its tries. Default: the `timeout` of the client. */
  timeoutMs?: number | undefined;
  /** With `false`, each server is tried only once. */
  retry?: boolean | undefined;
}

/** The JSON body of a call. */
export type Body = Record<string, unknown>;

/** What another thread needs to make the calls of a client. */
export interface Route {
  /** In the order in which to try them. */
  targets: Target[];
  namespace: string | undefined;
  cluster: string | undefined;
  passwordFile: PasswordFile | undefined;
}

/**
 * Handles the response to a renewal that was sent at `sent`, or its error. Returns whether it
 * renewed.
 */
type OnRenewal<T> = (response: T | undefined, error: unknown, sent: number) => boolean;

/** The redirection of all clients to a test's server, set by `tenure-client/testing`. */
interface Redirection {
  endpoint: string;
  /** The `Calls` objects that were created during the test. */
  created: Set<Calls>;
  /** The replacement for each `Calls` object that existed before the test. */
  substitutes: Map<Calls, Calls>;
  /** Errors that fail the test when it ends. */
  failures?: Error[];
}

const testing = shared<{ redirection?: Redirection | undefined }>("testing", {});

/**
 * During a test, this variable lists its server, and then the other addresses that it allows.
 * Unlike `redirection`, it also reaches child processes.
 */
export const TEST_ENDPOINTS = "_TENURE_TEST_ENDPOINTS";

/** Each endpoint as `host:port`. */
export function addressesOf(endpoints: string | readonly string[]): string[] {
  const all = typeof endpoints === "string" ? endpoints.split(",") : endpoints;
  return all.map((address) => address.trim().replace(/^\w+:\/\/|\/$/g, "")).filter((address) => address !== "");
}

/**
 * During a test, returns a function that fails it. That function returns false if the test has
 * ended by then.
 */
export function currentTest(): ((error: Error) => boolean) | undefined {
  const { redirection } = testing;
  if (redirection === undefined) return undefined;

  return (error) => {
    redirection.failures?.push(error);
    return testing.redirection === redirection;
  };
}

const testAddresses = () => addressesOf(process.env[TEST_ENDPOINTS] ?? testing.redirection?.endpoint ?? "");

export class Calls {
  readonly timeoutMs: number;
  readonly #explicitTimeout: Duration | undefined;
  readonly #servers: Server[];
  readonly addresses: string[];
  readonly namespace: string | undefined;
  readonly #changes = new IdAllocator(CHANGES_SPAN);
  readonly #waits = new IdAllocator(WAITS_SPAN);
  /**
   * The id of the cluster that this client uses, and the index of the server that responded last.
   * Its twin shares them, so that only one of the two has to wait for a silent server.
   */
  readonly #chosen: { cluster: string | undefined; server: number } = { cluster: undefined, server: 0 };
  /** The cluster id in each server's latest response. */
  readonly #reported: (string | undefined)[] = [];
  readonly #closed = new AbortController();
  readonly backlog = new Backlog(this.#closed.signal);
  readonly #releases = new Backlog(this.#closed.signal, { isQuiet: true });
  /** Shared with the twin, because either of them can leave a server. */
  readonly #lockWaits: LockWaits = new LockWaits();
  /** See `outliveClose`. */
  #twin: Calls | undefined;
  #twinUsers = 0;

  /** Given another `Calls` object, this creates its twin, which has connections of its own. */
  constructor(options: ClientOptions | Calls) {
    if (options instanceof Calls) {
      this.addresses = options.addresses;
      this.timeoutMs = options.timeoutMs;
      this.#explicitTimeout = options.#explicitTimeout;
      this.namespace = options.namespace;
      this.#servers = options.#servers.map((server) => server.copy());
      this.#chosen = options.#chosen;
      this.#lockWaits = options.#lockWaits;
      testing.redirection?.created.add(this);
      return;
    }

    const env = process.env;
    let given = options.endpoints ?? (env.TENURE_ENDPOINTS || "127.0.0.1:2379");
    const allowed = testAddresses();
    if (allowed.length > 0 && !addressesOf(given).every((address) => allowed.includes(address))) {
      // The test may have loaded a module that creates a client for the real server.
      [given, options] = [`http://${allowed[0]}`, { timeout: options.timeout }];
    }
    this.addresses = addressesOf(given);
    const tls = options.tls ?? tlsOf(env);
    const endpoints = (typeof given === "string" ? given.split(",") : given).filter((address) => address.trim() !== "");
    if (endpoints.length === 0) throw new InvalidError("endpoints: name at least one server");
    const login = new Login(options, env);
    this.#servers = endpoints.map((endpoint) => new Server(urlOf(endpoint, tls !== undefined), tls, login));
    this.timeoutMs = Math.min(millisOr(options.timeout, "timeout", 5000), RETRY_MAX_MS);
    this.#explicitTimeout = options.timeout;
    this.namespace = options.namespace ?? env.TENURE_NAMESPACE;
    testing.redirection?.created.add(this);
  }

  /** Sends the calls of existing clients to a test's server. Returns a function that ends this. */
  static redirect(endpoint: string, failures: Error[]): () => void {
    const created = new Set<Calls>();
    testing.redirection = { endpoint, created, substitutes: new Map(), failures };
    return () => {
      testing.redirection = undefined;
      for (const calls of created) if (calls.addresses[0] === endpoint) calls.close();
    };
  }

  /**
   * The `Calls` object for new work: this one, unless a test has redirected it. The work keeps
   * using the returned object, so a worker or a renewal that outlives its test never reaches the
   * client's real server.
   */
  get active(): Calls {
    const { redirection } = testing;
    if (redirection === undefined || redirection.created.has(this)) return this;
    const { endpoint, substitutes } = redirection;
    const allowed = testAddresses().slice(1);
    if (this.addresses.every((address) => allowed.includes(address))) return this;
    const substitute = substitutes.get(this) ?? new Calls({ endpoints: endpoint, timeout: this.#explicitTimeout });
    substitutes.set(this, substitute);
    return substitute;
  }

  /** Aborted by `close`. */
  get closed(): AbortSignal {
    return this.#closed.signal;
  }

  /** Equal for two clients that have the same endpoints and namespace. */
  get nameScope(): string {
    return `${this.addresses.toSorted()}/${this.namespace ?? ""}`;
  }

  /** The id of the cluster, once a server has responded. */
  get cluster(): string | undefined {
    return this.#cluster;
  }

  /** Returns the id of the cluster, and asks for it if necessary. */
  async learnCluster(options: CallOptions): Promise<string | undefined> {
    try {
      if (this.#cluster === undefined) await this.read(PROBE_PATH, PROBE_BODY, options);
    } catch (error) {
      // A refusal has the id too.
      if (this.#cluster === undefined) throw error;
    }
    return this.#cluster;
  }

  /** The name of the namespace, even if it is the default. */
  get namespaceName(): string {
    return this.namespace || "default";
  }

  get #cluster(): string | undefined {
    return this.#chosen.cluster;
  }

  set #cluster(cluster: string | undefined) {
    this.#chosen.cluster = cluster;
  }

  get #current(): number {
    return this.#chosen.server;
  }

  set #current(server: number) {
    this.#chosen.server = server;
  }

  /** Runs a part of the client whose calls must still work after `close`, until it has returned. */
  async outliveClose<T>(run: (calls: Calls) => Promise<T>): Promise<T> {
    this.#twin ??= new Calls(this);
    this.#twinUsers += 1;
    try {
      return await run(this.#twin);
    } finally {
      this.#twinUsers -= 1;
      if (this.#twinUsers === 0 && this.closed.aborted) this.#twin.close();
    }
  }

  /** Begins with the server that responded last. Names come last, in case a server has moved. */
  get route(): Route {
    const servers = [...this.#servers.slice(this.#current), ...this.#servers.slice(0, this.#current)];
    const byAddress = servers.map((server) => server.target(server.host?.preferredAddress));
    const byName = servers.filter(({ host }) => host).map((server) => server.target());
    return {
      targets: [...byAddress, ...byName],
      namespace: this.namespace || undefined,
      cluster: this.#cluster,
      passwordFile: this.#server(0).login?.passwordFile,
    };
  }

  /** Makes a call that only reads. */
  read<T>(path: string, body: Body, options: SendOptions = {}): Promise<T> {
    return this.#run(path, body, this.#plan(false, path, body, options));
  }

  /**
   * Like `read`, but for a follower: it neither delays other calls nor keeps the process alive.
   * The first server gets at most `firstTryMs`, however long the client's timeout is.
   */
  readInBackground<T>(path: string, body: Body, firstTryMs: number, options: SendOptions): Promise<T> {
    const plan = this.#plan(false, path, body, options);
    return this.#run(path, body, { ...plan, lane: "followers", isBackground: true, firstTryMs });
  }

  /** Makes a call that changes something. The change happens at most once. */
  async change<T>(path: string, body: Body, options: SendOptions = {}): Promise<T> {
    const id = waitMs(path, body) > 0 ? this.waitId() : this.changeId();
    try {
      // Use `Object.assign`, because adding a field after a spread takes twice as long.
      return await this.repeat(path, Object.assign({}, body, { request: id.meta }), options);
    } catch (error) {
      currentScope()?.checkRefusal(error);
      throw error;
    } finally {
      id.close();
    }
  }

  /**
   * How long a stopping worker waits for a server. A job that is delivered later stays leased until
   * its visibility timeout, so a longer client timeout extends the wait.
   */
  get workerStopMs(): number {
    return Math.max(STOP_MS, this.timeoutMs / 10);
  }

  /** How long a worker tries to report a job after its grace period. */
  get lastReportMs(): number {
    return Math.max(2 * STOP_MS, this.workerStopMs);
  }

  /** Makes a change that releases a resource. The timeout is short if the process is stopping. */
  release<T>(path: string, body: Body, isStopped = false): Promise<T> {
    return this.change(path, body, isStopped || mustHurry() ? { timeoutMs: STOP_MS } : {});
  }

  /**
   * Makes a change that releases a resource and is safe to repeat, and retries it in the background
   * until a server responds or the client is closed. Resolves when each server has had one try, or
   * after a short time. Never rejects.
   *
   * With `mayOvertake`, the call that creates the resource may still be on its way, so only the
   * second refusal is final.
   */
  async releaseEventually(path: string, body: Body, { isStopped = false, mayOvertake = false } = {}): Promise<void> {
    const send = async (tryMs: number) => {
      const until = bootTime() + tryMs * this.#servers.length;
      try {
        await this.#run(path, body, { changes: true, lane: "calls", until, tryMs, retry: false, isBackground: true });
      } catch (error) {
        const isFinal = error instanceof RefusedError && !error.retryable && !mustResend(error);
        if (!isFinal) throw error;
        if (!mayOvertake) return;
        mayOvertake = false;
        void idle(RELEASE_AGAIN_MS).then(sendLater);
      }
    };
    const sendLater = (): void => void this.#releases.add(path, () => send(RELEASE_TRY_MS));

    // Only this sleep keeps the process alive.
    const tried = new AbortController();
    void send(RELEASE_FIRST_TRY_MS)
      .catch(sendLater)
      .finally(() => tried.abort());
    await sleep(isStopped || mustHurry() ? STOP_MS : RELEASE_WAIT_MS, tried.signal).catch(() => {});
  }

  /** Makes a change that already has an id, or that may happen twice. */
  repeat<T>(path: string, body: Body, options: SendOptions = {}): Promise<T> {
    return this.#run(path, withParentJob(path, body), this.#plan(true, path, body, options));
  }

  /**
   * Reports an outcome, and retries until a server responds or `shouldRetry` returns false. The
   * report must be safe to repeat. If the process is stopping, it tries only briefly.
   */
  async deliver<T = void>(path: string, body: Body, shouldRetry: () => boolean = () => true): Promise<T> {
    const until = notAfterNow() + RETRY_MAX_MS;
    for (;;) {
      if (mustHurry()) return this.repeat(path, body, { timeoutMs: 2 * STOP_MS });
      try {
        return await this.repeat(path, body);
      } catch (error) {
        const isFinal = !mustResend(error);
        const isTooLate = (bootTime() > until && !isInLiveJob()) || currentWork()?.limit.isExhausted;
        if (isFinal || this.closed.aborted || !shouldRetry() || isTooLate) throw error;
      }
      await sleep(PAUSE_MAX_MS);
    }
  }

  /** Like `deliver`, but without a time limit. */
  async deliverEventually(path: string, body: Body): Promise<void> {
    for (;;) {
      try {
        return await this.deliver(path, body);
      } catch (error) {
        if (!mustResend(error) || this.closed.aborted || isStopping()) throw error;
        if (currentWork()?.limit.isExhausted) throw error;
      }
    }
  }

  /**
   * Tries a call of the backlog. Returns `undefined` after a permanent refusal, and throws if the
   * call must be sent again.
   */
  async tryInBackground<T>(path: string, body: Body): Promise<T | undefined> {
    const tryMs = Math.max(this.timeoutMs, BACKGROUND_TRY_MS);
    const until = bootTime() + tryMs;
    const plan: Plan = { changes: true, lane: "calls", until, tryMs, retry: false, isBackground: true };
    try {
      return await this.#run<T>(path, body, plan);
    } catch (error) {
      if (error instanceof RefusedError && !mustResend(error)) return undefined;
      throw error;
    }
  }

  /** Allocates the request id of a change. The caller must close it. */
  changeId(): RequestId {
    return this.#changes.next();
  }

  /** Allocates the request id of a wait. Close it when no grant can be missed any more. */
  waitId(): RequestId {
    return this.#waits.next();
  }

  /** Makes one try at one server. If that server does not respond, later calls use the next one. */
  async once<T>(
    lane: Lane,
    path: string,
    body: Body,
    timeoutMs: number,
    signal?: AbortSignal,
    { mayBatch = false } = {},
  ): Promise<T> {
    const at = this.#current;
    try {
      const request = this.#request(lane, path, body, timeoutMs, signal);
      request.isBackground = lane === "renewals" || lane === "followers";
      request.mayBatch = mayBatch;
      const result = await this.#send<T>(at, path, request);
      if ("problem" in result) throw refused(result.problem);
      return result.value;
    } catch (error) {
      if (!signal?.aborted) this.#leave(at, error);
      throw error;
    }
  }

  /**
   * Makes one try of a renewal, and returns whether it succeeded within `tryMs`. A later response
   * still renews the lease, from the time its request was sent: on a busy machine, all responses
   * may be that slow.
   */
  async renew<T>(
    path: string,
    body: Body,
    tryMs: number,
    signal: AbortSignal,
    onRenewal: OnRenewal<T>,
  ): Promise<boolean> {
    const at = this.#current;
    const sent = notAfterNow();
    let isLate = false;
    const renewed = this.once<T>("renewals", path, body, RENEWAL_TRIES * tryMs, signal)
      .then(
        (response) => {
          if (!isLate) this.#lockWaits.noteRenewal();
          return onRenewal(response, undefined, sent);
        },
        (error: unknown) => onRenewal(undefined, error, sent),
      )
      // A malformed response renews nothing. If its error were not handled, the process would exit.
      .catch(() => false);
    const responded = new AbortController();
    const late = idle(tryMs, responded.signal).then(
      () => {
        isLate = true;
        this.#server(at).dropIdle();
        this.#next(at);
        return false;
      },
      () => renewed,
    );
    void renewed.finally(() => responded.abort());
    return late;
  }

  /** Reads the password file again, if there is one. */
  refreshLogin(): void {
    this.#server(0).login?.refresh();
  }

  close(): void {
    this.#closed.abort();
    for (const server of this.#servers) server.close(CLOSED);
    if (this.#twinUsers === 0) this.#twin?.close();
  }

  /** Plans the deadline and the tries of a call. Any wait in `body` is added to the timeout. */
  #plan(changes: boolean, path: string, body: Body, { signal, retry, timeoutMs }: SendOptions): Plan {
    const until = notAfterNow() + (timeoutMs ?? this.timeoutMs);
    // Leave time for three tries, so that one unresponsive server does not use up the timeout.
    const plan: Plan = { changes, lane: "calls", until, tryMs: Math.max(this.timeoutMs / 3, 300), signal, retry };

    const wait = waitMs(path, body);
    if (wait > 0) {
      plan.lane = "waits";
      plan.until += wait;
      plan.tryMs = changes ? WAIT_CALL_MS + this.timeoutMs : plan.tryMs + wait;
      if ("session_id" in body) plan.reachBy = until;
    }
    if (timeoutMs !== undefined) return plan;

    const work = currentWork();
    const hasDefaultTimeout = this.#explicitTimeout === undefined;
    if (hasDefaultTimeout || work?.wasBegunBy(this)) plan.work = work;
    if (hasDefaultTimeout && this.#cluster === undefined) plan.lookupMs = (start) => this.#lookupMs(start);
    return plan;
  }

  #lookupMs(start: number): number {
    const delays = this.#servers.map(({ host }) => host?.firstLookupMsSince(start) ?? 0);
    return Math.min(Math.max(...delays), LOOKUP_MAX_MS);
  }

  async #run<T>(path: string, body: Body, plan: Plan): Promise<T> {
    requireRealTicks();
    // The backlog is shared, and runs in the context of the caller that happened to start it.
    if (!plan.isBackground) currentScope()?.admit(path, body, plan.changes);

    const tries = new Tries(path.slice("/v1/".length), plan, this.#servers.length);
    const isLockWait = plan.lane === "waits" && path.startsWith("/v1/locks:acquire");
    while (!this.closed.aborted) {
      const tryMs = tries.begin();
      if (tryMs <= 0) break;

      const at = this.#current;
      try {
        const request = this.#plannedRequest(path, body, plan, tries, tryMs);
        const result = await (isLockWait
          ? this.#lockWaits.run(at, plan.signal, (signal) => this.#send<T>(at, path, { ...request, signal }))
          : this.#send<T>(at, path, request));
        if ("value" in result) return result.value;

        const { problem } = result;
        if (!FAILOVER_CODES.includes(problem.code)) throw tries.refusal(problem);
        if (problem.code === "TIMEOUT" && plan.lane === "waits") {
          tries.noteStillWaiting();
          continue;
        }
        tries.noteProblem(problem);
      } catch (error) {
        if (error instanceof WaitMovedError) {
          tries.noteStillWaiting();
          continue;
        }
        if (!(error instanceof NoResponseError)) throw error;
        tries.noteNoResponse(this.#server(at).address, error);
      }
      this.#next(at);

      const pauseMs = tries.nextPauseMs(this.timeoutMs / 10);
      if (pauseMs === undefined) break;
      if (pauseMs > 0) await (plan.isBackground ? idle : sleep)(pauseMs, plan.signal);
    }
    throw tries.failure(this.closed.aborted ? CLOSED : undefined);
  }

  #plannedRequest(path: string, body: Body, plan: Plan, tries: Tries, tryMs: number): Exchange {
    const request = this.#request(laneOf(path, plan), path, body, tryMs, plan.signal);
    // Retries are sent alone, in case it was their batch that failed.
    request.mayBatch = !tries.hasFailed && plan.lane === "calls" && isQuick(path, body);
    request.isBackground = plan.isBackground;

    if (tries.needsShortWait) {
      // The server ends this try before the client would, so that the connection is kept.
      request.timeoutMs = Math.min(tryMs, Math.max((this.timeoutMs * 2) / 3, 600));
      request.headers = timeoutHeader(request.timeoutMs / 2);
    } else if (!plan.changes) {
      // A long poll has no position to keep. If the server cut it short, it would begin anew.
      request.headers = {};
    }
    return request;
  }

  async #send<T>(at: number, path: string, request: Exchange) {
    if (this.#cluster === undefined && this.#servers.length > 1) {
      const chooseMs = Math.min(request.timeoutMs / 2, CHOOSE_MS);
      request.timeoutMs -= chooseMs;
      await this.#choose(chooseMs, request);
    }
    this.#skipIfUnresolved(at);
    if (this.#isForeign(at)) {
      request.timeoutMs /= 2;
      await this.#recheck(at, request);
    }
    if (request.lane === "waits") request.headers ??= timeoutHeader(request.timeoutMs);

    const { login } = this.#server(at);
    const sentLogin = login?.header;
    const result = read<T>(path, await this.#server(at).exchange(request));
    this.#cluster ??= clusterOf(result);
    this.#reported[at] = clusterOf(result) ?? this.#reported[at];
    // The call counts as sent, because the other cluster may have applied it.
    this.#check(at, true);

    if ("problem" in result && result.problem.code === "UNAUTHENTICATED" && login?.reload(sentLogin)) {
      throw new NoResponseError(PASSWORD_CHANGED, result.problem.outcome === "unknown");
    }
    return result;
  }

  /** Throws instead of waiting for DNS, if another server already has an address. */
  #skipIfUnresolved(at: number): void {
    const { host } = this.#server(at);
    if (!host || host.isResolved) return;

    const hasAlternative = this.#servers.some((other) => other.host?.isResolved ?? true);
    if (hasAlternative) throw new NoResponseError(`${host.problem}`, false);
  }

  #isForeign(at: number): boolean {
    return this.#cluster !== undefined && (this.#reported[at] ?? this.#cluster) !== this.#cluster;
  }

  /** Throws if a server belongs to another cluster. */
  #check(at: number, isSent: boolean): void {
    if (!this.#isForeign(at)) return;
    const ids = `${this.#reported[at]}, and not ${this.#cluster}`;
    throw new WrongClusterError(`it serves another cluster (${ids})`, isSent);
  }

  /** Throws unless a read shows that a server of another cluster is ours again. */
  async #recheck(at: number, { lane, timeoutMs, signal, isBackground }: Exchange): Promise<void> {
    const request = this.#request(lane, PROBE_PATH, PROBE_BODY, Math.min(timeoutMs, this.timeoutMs), signal);
    await this.#probe(at, { ...request, isBackground });
    signal?.throwIfAborted();
    this.#check(at, false);
  }

  /** Returns the cluster id of a server, if it responds. */
  async #probe(at: number, request: Exchange): Promise<string | undefined> {
    const response = this.#server(at).exchange(request);
    const cluster = await response.then((reply) => clusterOf(read(PROBE_PATH, reply))).catch(() => undefined);
    if (cluster !== undefined) this.#reported[at] = cluster;
    return cluster;
  }

  /**
   * Chooses the cluster of this client before its first call. A member that lost its data may have
   * created a cluster of its own, so the client chooses the cluster that most servers belong to,
   * not the first to respond. If no server responds in time, the first later response decides.
   *
   * This also starts the lookups of all names, so that a later failover does not wait for DNS.
   */
  async #choose(timeoutMs: number, { signal, isBackground }: Exchange): Promise<void> {
    const votes = new Map<string, number>();
    const request = { ...this.#request("calls", PROBE_PATH, PROBE_BODY, timeoutMs, signal), isBackground };
    await new Promise<void>((resolve) => {
      const votesOfAll = this.#servers.map(async (_, at) => {
        const cluster = await this.#probe(at, request);
        if (cluster === undefined) return;
        votes.set(cluster, (votes.get(cluster) ?? 0) + 1);
        if ((votes.get(cluster) ?? 0) > this.#servers.length / 2) resolve();
      });
      void Promise.all(votesOfAll).then(() => resolve());
    });
    const [most, next] = [...votes].sort(([, a], [, b]) => b - a);
    if (most && most[1] === next?.[1]) {
      throw new WrongClusterError(`the endpoints serve clusters ${most[0]} and ${next[0]}`, false);
    }
    this.#cluster ??= most?.[0];
  }

  #request(lane: Lane, path: string, body: Body, timeoutMs: number, signal: AbortSignal | undefined): Exchange {
    if (this.closed.aborted) throw new NoResponseError(CLOSED, false);
    if (/[^!-~]/.test(path)) throw new InvalidError(`${JSON.stringify(path)}: use encodeURIComponent for names`);
    const named = this.namespace && !CLUSTER_WIDE.test(path) ? { ...body, namespace: this.namespace } : body;
    if (path.includes(":")) return { lane, path, body: JSON.stringify(named), timeoutMs, signal, mayBatch: false };
    // List and get paths use GET, which has no body.
    const query = new URLSearchParams();
    for (const [name, value] of Object.entries(named)) {
      for (const one of [value].flat()) if (one !== undefined) query.append(name, String(one));
    }
    return { lane, path: `${path}?${query}`, body: undefined, timeoutMs, signal, mayBatch: false };
  }

  #server(at: number): Server {
    const server = this.#servers[at];
    if (server === undefined) throw new RangeError(`no server ${at}`);
    return server;
  }

  /** Makes later calls use another server than this one, and checks whether it has moved. */
  #next(at: number): void {
    if (!this.closed.aborted) void this.#server(at).host?.refresh();
    this.#lockWaits.noteLeft(at);
    if (this.#current === at) this.#current = (at + 1) % this.#servers.length;
  }

  #leave(at: number, error: unknown): void {
    const { code } = error as { code?: string };
    const cannotServe = error instanceof NoResponseError || code === "NO_QUORUM" || code === "STORE_UNAVAILABLE";
    if (cannotServe) this.#next(at);
  }
}

/** Whether a member has refused a single try that another member may serve, or may still apply. */
export function needsFailover(error: unknown): boolean {
  return error instanceof RefusedError && FAILOVER_CODES.includes(error.code);
}

function laneOf(path: string, { lane }: Plan): Lane {
  if (lane === "calls" && RECORD_CALLS.test(path)) return "records";
  if (lane === "waits" && path === "/v1/jobs:get") return "results";
  return lane;
}

function isInLiveJob(): boolean {
  return currentWork()?.job?.isStopped === false;
}

/** Whether the process is about to exit. A handler still has the rest of its grace period. */
function mustHurry(): boolean {
  return isStopping() && !isInLiveJob();
}

/** Makes the server end a short call of a wait, so that the connection can be reused. */
function timeoutHeader(ms: number): Record<string, string> {
  return { "grpc-timeout": `${Math.min(WAIT_CALL_MS, Math.ceil(ms))}m` };
}

/** How long a call asks the server to wait. */
function waitMs(path: string, { wait_ms, forever, resume, revision }: Body): number {
  if (forever === true) return Infinity;

  const waitsByDefault = path === "/v1/watch:poll" && Boolean(resume || revision !== undefined);
  return Number(wait_ms ?? (waitsByDefault ? POLL_DEFAULT_MS : 0));
}

/** The id of the cluster that sent a response, if it contains one. */
function clusterOf(result: { value: unknown } | { problem: unknown }): string | undefined {
  const response = "value" in result ? result.value : result.problem;
  // The status has the id, but no header.
  const { header, cluster_id } = response as { header?: { cluster_id?: string }; cluster_id?: string };
  const id = header?.cluster_id ?? cluster_id;
  return id === "0" ? undefined : id;
}

function read<T>(path: string, { status, json }: ApiResponse): { value: T } | { problem: Problem } {
  if (typeof json === "object" && json !== null) {
    // A proxy's maintenance page may be JSON too, so require Tenure's header. Only responses to
    // cluster-wide calls lack it.
    if (status < 400 && ("header" in json || CLUSTER_WIDE.test(path))) return { value: json as T };
    if (typeof json.facts === "object") return { problem: json as Problem };
  }
  // The response is not from Tenure: for example, a proxy could not reach its server.
  throw new NoResponseError(
    `the response does not come from a server of Tenure (status ${status})`,
    true,
    status >= 500,
  );
}

function urlOf(endpoint: string, hasTls: boolean): URL {
  const text = endpoint.trim();
  const url = text.includes("://") ? text : `${hasTls ? "https" : "http"}://${text}`;
  if (!/^https?:\/\/[^/]+:\d{1,5}\/?$/.test(url) || !URL.canParse(url)) {
    throw new InvalidError(`endpoints: "${text}" is not an address: write host:port, such as 127.0.0.1:2379`);
  }
  return new URL(url);
}

function tlsOf(env: NodeJS.ProcessEnv): TlsOptions | undefined {
  const files = { ca: env.TENURE_CACERT, cert: env.TENURE_CERT, key: env.TENURE_CERT_KEY };
  const given = Object.entries(files).filter(([, file]) => file);
  return given.length > 0 ? Object.fromEntries(given) : undefined;
}
