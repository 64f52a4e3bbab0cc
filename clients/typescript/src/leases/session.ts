/// <reference lib="esnext.disposable" preserve="true" />
// Sessions: proof that this process is alive, under which it holds locks.
//
// A session is renewed in the background, over its own connections. `check()` reads a clock that
// also runs while the machine is suspended, so a process that was frozen or busy past its deadline
// detects this at its next call, before any timer has run. A lost session is never renewed.
//
// The client chooses the id of a session. So it can end the session even if no response comes, and
// renew it while the acquire that creates it is waiting.
//
// If an operator ends a session or takes a lock away, this is detected with the next renewal, after
// 10 s at most.
//
// After an outage, servers start the TTL of every session anew, even of one that is lost here. So
// the client ends a lost session as soon as a server responds, but only once the program has
// released all that it held: until then, the old work may still be running. This only saves others
// some time. If the process exits first, the session ends with its TTL.

import { randomInt } from "node:crypto";
import { hostname } from "node:os";
import { basename } from "node:path";

import { type KnownOptions, refuseOptions } from "../transport/arguments.js";
import type { Body, CallOptions, Calls } from "../transport/calls.js";
import { notAfterNow } from "../transport/clock.js";
import { NoResponseError } from "../transport/connections.js";
import { brand, shared } from "../transport/copies.js";
import { type Duration, millisOr } from "../transport/duration.js";
import { LostError, RefusedError, SessionExpiredError, UnavailableError, UnknownError } from "../transport/errors.js";
import { Lease, PendingLease, renewIfLate } from "./lease.js";
import { RENEW, type Renewal, RenewalGroups, type Renewed } from "./renewal-groups.js";

/** The options of `session`, and of the session that a lock creates. */
export interface SessionOptions {
  /** How long the session outlives its last renewal: at least 1 s. Default: 15 s. */
  ttl?: Duration | undefined;
  /**
   * A human-readable name that identifies the holder of a lock, such as the name of a job. Default:
   * the program and the host, as in "server.js on web-1".
   */
  name?: string | undefined;
  /** Further human-readable details about the holder. */
  metadata?: Record<string, string> | undefined;
}

/** @internal */
export const SESSION_OPTIONS: KnownOptions<SessionOptions> = { ttl: "other", name: "other", metadata: "object" };

/** @internal An object that a session owns, such as a lock. */
export interface Owned {
  kind: string;
  name: string;
  token: string;
}

/** @internal A lock that the program has not released yet. */
export interface Holder {
  /** Gets everything that the session owns, after each renewal. */
  checkOwned(owned: readonly Owned[]): void;
  noteLoss(reason: string): void;
}

/** Lets a campaign follow its wait for a lock. */
export interface WaitObserver {
  /** A server has renewed the session, so the acquire is queued or granted. */
  noteRenewal(): void;
  /** Renewals have been failing for a good part of the TTL. */
  noteOutage(): void;
}

/** @internal Why a session is over if it was not lost. */
export const ENDED_HERE = "this process has ended it";

/** The most owned objects that servers list for one session. */
const OWNED_MAX = 1000;
const TTL_MS = 15_000;
/** Servers grant at least this TTL. */
const TTL_MIN_MS = 1000;
const END = "/v1/sessions:end";
/** Fields of a request that name a session without binding anything to it, or hold user data. */
const NOT_BINDING = ["requires", "require_locks", "compares", "headers", "metadata"];

/** The sessions that the program has created, by id, while their bindings matter. */
const explicitSessions = shared("explicitSessions", new Map<string, Session>());

/** @internal The host and pid that identify this process to operators. */
export const PROCESS = { host: hostname(), pid: `${process.pid}` };

/** The longest name of a session, in bytes. */
const NAME_MAX = 255;
/** After `node -e` or `node -p`, `argv[1]` is an argument, which may be a secret. */
const IS_EVALUATED = process.execArgv.some((flag) => /^(-[ep]+|--(eval|print)(=.*)?)$/s.test(flag));
const PROGRAM_ON_HOST = `${basename((!IS_EVALUATED && process.argv[1]) || "node")} on ${PROCESS.host}`;
const DEFAULT_NAME = Buffer.byteLength(PROGRAM_ON_HOST) <= NAME_MAX ? PROGRAM_ON_HOST : "";

/** Proves that this process is alive. When it ends, its locks and keys are released. */
export class Session implements AsyncDisposable {
  readonly #calls: Calls;
  readonly #token: string;
  readonly #lease: Lease;
  /** @internal Whether this process has ended it. */
  wasEnded = false;
  #yields: readonly string[] = [];
  /** @internal */
  readonly holders = new Set<Holder>();
  /** @internal Whether keys or other objects may be bound to it. Only `end` releases those. */
  hasBindings = false;
  #ending: Promise<void> | undefined;

  private constructor(
    calls: Calls,
    /** The session's id, a 64-bit number. */
    readonly id: string,
    token: string,
    lease: Lease,
  ) {
    this.#calls = calls;
    this.#token = token;
    this.#lease = lease;
    lease.onLoss = (reason) => {
      if (this.holders.size === 0) explicitSessions.delete(id);
      for (const holder of [...this.holders]) holder.noteLoss(reason);
    };
    const onRenewal = (renewal: Renewal, tryMs: number) => this.#noteRenewal(renewal, tryMs);
    void RenewalGroups.of(calls).keep({ reference: { id, token }, lease, onRenewal });
  }

  /** @internal */
  static async create(calls: Calls, options: SessionOptions & CallOptions): Promise<Session> {
    const body = describe(options);
    const { id } = body;
    const { signal } = options;
    signal?.throwIfAborted();

    // Read the clock before the first try: a retry may get the remembered response, whose TTL
    // started then.
    const sent = notAfterNow();
    let created: { token: string; ttl_ms: string };
    try {
      created = await calls.change("/v1/sessions:create", body, { signal });
    } catch (error) {
      void undo(calls, id, error);
      throw error;
    }

    const lease = await confirmedLease(calls, { id, token: created.token }, Number(created.ttl_ms), sent, signal);
    const session = new Session(calls, id, created.token, lease);
    explicitSessions.set(id, session);
    return session;
  }

  /**
   * @internal Creates a session and acquires a lock under it, in one call. If the lock is refused,
   * no session remains.
   */
  static async createWithLock<G>(
    calls: Calls,
    options: SessionOptions & CallOptions,
    acquire: Body,
    { waits, observer }: { waits: boolean; observer?: WaitObserver | undefined },
  ): Promise<{ session: Session; grant: G }> {
    const { id, ttl_ms, name, metadata } = describe(options);
    const { signal } = options;
    signal?.throwIfAborted();

    // The wait for the lock may be longer than the TTL, so renew the session in the meantime.
    const label = `session ${id}`;
    const pending = new PendingLease(label, ttlMillis(options), notAfterNow());
    if (waits) void pending.keep((tryMs) => renewPending(calls, id, pending, tryMs, observer));

    const body = Object.assign({ session_id: id, ttl_ms, session_name: name, session_metadata: metadata }, acquire);
    let grant: G & { session_token: string; ttl_ms: string };
    try {
      grant = await calls.change("/v1/locks:acquire", body, { signal });
    } catch (error) {
      const cause = error instanceof UnknownError ? error.cause : error;
      if (cause instanceof SessionExpiredError) throw new LostError(label, "it ended before the lock was granted");

      // A program may exit as soon as its campaign has ended, and must have left the queue by then.
      pending.end("the acquire has failed");
      const undone = undo(calls, id, error, { waits, isStopped: signal?.aborted === true });
      if (observer && signal?.aborted) await undone;
      throw error;
    } finally {
      pending.end("the acquire has ended");
    }

    const token = grant.session_token;
    const lease = await confirmedLease(calls, { id, token }, Number(grant.ttl_ms), pending.sent, signal);
    return { session: new Session(calls, id, token, lease), grant };
  }

  /** Aborted with a `LostError` when the session is lost or ended. */
  get signal(): AbortSignal {
    return this.#lease.signal;
  }

  /** Whether this process must stop using the session. Reads the clock. */
  get isLost(): boolean {
    return this.#lease.lostReason() !== undefined;
  }

  /** Throws a `LostError` if the session is lost. Reads the clock. */
  check(...rest: []): void {
    refuseOptions("check", rest);
    this.#lease.check();
  }

  /**
   * Ends the session and releases what it holds. If no server can be reached, the client keeps
   * trying in the background. This then throws, unless the session was already lost.
   */
  async end(...rest: []): Promise<void> {
    refuseOptions("end", rest);
    if (this.isLost) return this.endEventually();

    this.close();
    try {
      await this.#calls.release(END, { id: this.id, token: this.#token });
    } catch (error) {
      if (error instanceof SessionExpiredError) return;
      void this.endEventually();
      throw error;
    }
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.end();
  }

  /** @internal Ends the session as soon as a server responds, but waits only briefly for that. */
  endEventually(isStopped = false): Promise<void> {
    this.close();
    this.#ending ??= this.#calls.releaseEventually(END, { id: this.id, token: this.#token }, { isStopped });
    return this.#ending;
  }

  /** @internal Ends the session if it is lost, and the program has released all that it held. */
  async endIfUnused(isStopped = false): Promise<void> {
    if (this.wasEnded) return this.#ending;
    if (this.isLost && this.holders.size === 0 && !this.hasBindings) await this.endEventually(isStopped);
  }

  /** @internal The time until its deadline. */
  get remainingMs(): number {
    return this.#lease.remainingMs;
  }

  /** @internal Stops the renewals, because the session is about to end. */
  close(): void {
    this.wasEnded = true;
    explicitSessions.delete(this.id);
    this.#lease.end(ENDED_HERE);
  }

  /** @internal Lets the session expire with its TTL. */
  stopRenewing(): void {
    this.#lease.stopRenewing();
  }

  /** @internal Why the session is lost, or `undefined` if it is not. */
  get lostReason(): string | undefined {
    return this.#lease.lostReason();
  }

  /** @internal Whether a caller with a higher priority waits for this lock. */
  shouldYield(lock: string): boolean {
    return this.#yields.includes(lock);
  }

  #noteRenewal(renewal: Renewal, tryMs: number): void {
    this.#yields = renewal.should_yield;

    // If this check fails, the next renewal repeats it.
    void this.#checkHolders(tryMs).catch(() => {});
  }

  /** Detects locks that an operator took away although the session lives. */
  async #checkHolders(tryMs: number): Promise<void> {
    // Copy the holders before the call: a lock that is granted during it may be missing in the
    // response.
    const holders = [...this.holders];
    if (holders.length === 0) return;

    type Response = { session: { owned: Owned[] } };
    const body = { id: this.id, owned: true };
    const get = (mayBatch: boolean) =>
      this.#calls.once<Response>("renewals", "/v1/sessions:get", body, tryMs, this.signal, { mayBatch });
    const response = await get(true).catch((error: unknown) => {
      // A proxy may refuse only batches.
      if (error instanceof NoResponseError && !error.isTimeout) return get(false);
      throw error;
    });
    const { owned } = response.session;

    // A truncated list does not prove that a lock is gone.
    if (owned.length >= OWNED_MAX) return;
    for (const holder of holders) holder.checkOwned(owned);
  }
}

brand({ Session });

/** @internal Marks the sessions to which a request, or one nested in it, may bind something. */
export function noteBindings(body: unknown): void {
  if (explicitSessions.size === 0 || typeof body !== "object" || body === null || ArrayBuffer.isView(body)) return;

  for (const [field, value] of Object.entries(body)) {
    const session = field === "session" ? explicitSessions.get(value) : undefined;
    if (session) session.hasBindings = true;
    else if (!NOT_BINDING.includes(field)) noteBindings(value);
  }
}

/** @internal The TTL that servers grant for these options. */
export function ttlMillis({ ttl }: SessionOptions): number {
  return Math.max(millisOr(ttl, "ttl", TTL_MS), TTL_MIN_MS);
}

/** The fields of a new session. */
function describe({ ttl, name = DEFAULT_NAME, metadata }: SessionOptions) {
  // Ids are below 2^63.
  const id = ((BigInt(randomInt(2 ** 31)) << 32n) | BigInt(randomInt(1, 2 ** 32))).toString();
  // Add the host and pid, so that errors can name the process that holds a lock.
  return { id, ttl_ms: millisOr(ttl, "ttl", TTL_MS), name, metadata: { ...PROCESS, ...metadata } };
}

/** After an outage or a pause of this process, only a renewal proves that a new session lives. */
async function confirmedLease(
  calls: Calls,
  session: { id: string; token: string },
  ttlMs: number,
  sent: number,
  signal: AbortSignal | undefined,
): Promise<Lease> {
  const label = `session ${session.id}`;
  const renew = async () => {
    const { renewals } = await calls.read<Renewed>(RENEW, { sessions: [session] }, { signal });
    if (renewals[0]?.error) throw new LostError(label, "the server says that it has ended");
  };

  try {
    const since = await renewIfLate(sent, ttlMs, renew);
    const lease = new Lease(label, ttlMs, since);
    lease.check();
    return lease;
  } catch {
    await calls.releaseEventually(END, session, { isStopped: signal?.aborted === true });
    signal?.throwIfAborted();
    throw new LostError(label, "it was not renewed in time");
  }
}

/** A refusal proves nothing here, because the session may not exist yet: the acquire decides. */
async function renewPending(
  calls: Calls,
  id: string,
  lease: PendingLease,
  tryMs: number,
  observer: WaitObserver | undefined,
): Promise<boolean> {
  const body = { sessions: [{ id }] };
  const isRenewed = await calls.renew<Renewed>(RENEW, body, tryMs, lease.signal, (response, _, sent) => {
    const renewal = response?.renewals[0];
    if (renewal === undefined || renewal.error) return false;
    lease.renewed(Number(renewal.ttl_ms), sent);
    return true;
  });

  if (lease.hasEnded) return isRenewed;
  if (isRenewed) observer?.noteRenewal();
  else if (lease.isStale) observer?.noteOutage();
  return isRenewed;
}

/** Ends the session if a call that failed may have created it, or others would wait for its TTL. */
async function undo(calls: Calls, id: string, error: unknown, { waits = false, isStopped = false } = {}) {
  // A call that waits creates the session first, and may be refused later.
  const isRefused = error instanceof RefusedError;
  if ((isRefused && !waits) || error instanceof UnavailableError) return;

  // The call may reach the server after the first end. If it is later still, the TTL applies.
  await calls.releaseEventually(END, { id }, { isStopped, mayOvertake: !isRefused });
}
