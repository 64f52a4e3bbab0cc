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
// 10 s at most. Ending a session when a process stops only saves others some time: if the call does
// not reach a server, the session ends with its TTL.

import { randomInt } from "node:crypto";
import { hostname } from "node:os";

import type { Body, CallOptions, Calls } from "../transport/calls.js";
import { notAfterNow } from "../transport/clock.js";
import { outsideWork } from "../transport/context.js";
import { brand } from "../transport/copies.js";
import { type Duration, millisOr } from "../transport/duration.js";
import { LostError, RefusedError, SessionExpiredError, UnavailableError, UnknownError } from "../transport/errors.js";
import { idle } from "../transport/signals.js";
import { Lease, PendingLease, renewIfLate } from "./lease.js";

/** The options of `session`, and of the session that a lock creates. */
export interface SessionOptions {
  /** How long the session outlives its last renewal: at least 1 s. Default: 15 s. */
  ttl?: Duration | undefined;
  /** A human-readable name that identifies the holder of a lock, such as the name of a job. */
  name?: string | undefined;
  /** Further human-readable details about the holder. */
  metadata?: Record<string, string> | undefined;
}

interface Renewal {
  ttl_ms: string;
  error?: { code: string };
  should_yield: string[];
}

type Renewed = { renewals: Renewal[] };

/** @internal An object that a session owns, such as a lock. */
export interface Owned {
  kind: string;
  name: string;
  token: string;
}

/** The most owned objects that servers list for one session. */
const OWNED_MAX = 1000;
const END_AGAIN_MS = 500;
const TTL_MS = 15_000;
/** Servers grant at least this TTL. */
const TTL_MIN_MS = 1000;
const RENEW = "/v1/sessions:renew";

/** @internal The host and pid that identify this process to operators. */
export const PROCESS = { host: hostname(), pid: `${process.pid}` };

/** Proves that this process is alive. When it ends, its locks and keys are released. */
export class Session implements AsyncDisposable {
  readonly #calls: Calls;
  readonly #token: string;
  readonly #lease: Lease;
  /** @internal Whether this process has ended it. */
  wasEnded = false;
  #yields: readonly string[] = [];
  /** @internal Callbacks that get everything that the session owns, after each renewal. */
  readonly holders = new Set<(owned: readonly Owned[]) => void>();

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
    void lease.keep((tryMs) => this.#renew(tryMs));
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
      undo(calls, id, error);
      throw error;
    }

    const lease = await confirmedLease(calls, { id, token: created.token }, Number(created.ttl_ms), sent, signal);
    return new Session(calls, id, created.token, lease);
  }

  /**
   * @internal Creates a session and acquires a lock under it, in one call. If the lock is refused,
   * no session remains.
   */
  static async createWithLock<G>(
    calls: Calls,
    options: SessionOptions & CallOptions,
    acquire: Body,
    { waits }: { waits: boolean },
  ): Promise<{ session: Session; grant: G }> {
    const { id, ttl_ms, name, metadata } = describe(options);
    const { signal } = options;
    signal?.throwIfAborted();

    // The wait for the lock may be longer than the TTL, so renew the session in the meantime.
    const label = `session ${id}`;
    const pending = new PendingLease(label, Math.max(ttl_ms, TTL_MIN_MS), notAfterNow());
    if (waits) void pending.keep((tryMs) => renewPending(calls, id, pending, tryMs));

    const body = Object.assign({ session_id: id, ttl_ms, session_name: name, session_metadata: metadata }, acquire);
    let grant: G & { session_token: string; ttl_ms: string };
    try {
      grant = await calls.change("/v1/locks:acquire", body, { signal });
    } catch (error) {
      const cause = error instanceof UnknownError ? error.cause : error;
      if (cause instanceof SessionExpiredError) throw new LostError(label, "it ended before the lock was granted");
      undo(calls, id, error, { waits });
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
  check(): void {
    this.#lease.check();
  }

  /**
   * Ends the session and releases what it holds. If no server can be reached, that happens after
   * its TTL.
   */
  async end(): Promise<void> {
    this.close();
    try {
      await this.#calls.release("/v1/sessions:end", { id: this.id, token: this.#token });
    } catch (error) {
      if (!(error instanceof SessionExpiredError)) throw error;
    }
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.end();
  }

  /** @internal Stops the renewals, because the session is about to end. */
  close(): void {
    this.wasEnded = true;
    this.#lease.end("this process has ended it");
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

  #renew(tryMs: number): Promise<boolean> {
    const body = { sessions: [{ id: this.id, token: this.#token }] };
    return this.#calls.renew<Renewed>(RENEW, body, tryMs, this.signal, (response, error, sent) => {
      const renewal = response?.renewals[0];
      const hasEnded = error instanceof SessionExpiredError || renewal?.error?.code === "SESSION_EXPIRED";
      if (hasEnded) this.#lease.end("the server says that it has ended");
      if (renewal === undefined || renewal.error) return false;

      this.#lease.renewed(Number(renewal.ttl_ms), sent);
      this.#yields = renewal.should_yield;

      // If this check fails, the next renewal repeats it.
      void this.#checkHolders(tryMs).catch(() => {});
      return true;
    });
  }

  /** Detects locks that an operator took away although the session lives. */
  async #checkHolders(tryMs: number): Promise<void> {
    // Copy the holders before the call: a lock that is granted during it may be missing in the
    // response.
    const holders = [...this.holders];
    if (holders.length === 0) return;

    type Response = { session: { owned: Owned[] } };
    const body = { id: this.id, owned: true };
    const response = await this.#calls.once<Response>("renewals", "/v1/sessions:get", body, tryMs, this.signal);
    const { owned } = response.session;

    // A truncated list does not prove that a lock is gone.
    if (owned.length >= OWNED_MAX) return;
    for (const check of holders) check(owned);
  }
}

brand({ Session });

/** The fields of a new session. */
function describe({ ttl, name, metadata }: SessionOptions) {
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
    outsideWork(() => calls.release("/v1/sessions:end", session)).catch(() => {});
    signal?.throwIfAborted();
    throw new LostError(label, "it was not renewed in time");
  }
}

/** A refusal proves nothing here, because the session may not exist yet: the acquire decides. */
function renewPending(calls: Calls, id: string, lease: PendingLease, tryMs: number): Promise<boolean> {
  return calls.renew<Renewed>(RENEW, { sessions: [{ id }] }, tryMs, lease.signal, (response, _, sent) => {
    const renewal = response?.renewals[0];
    if (renewal === undefined || renewal.error) return false;
    lease.renewed(Number(renewal.ttl_ms), sent);
    return true;
  });
}

/** Ends the session if a call that failed may have created it, or others would wait for its TTL. */
function undo(calls: Calls, id: string, error: unknown, { waits = false } = {}): void {
  // A call that waits creates the session first, and may be refused later.
  if ((error instanceof RefusedError && !waits) || error instanceof UnavailableError) return;

  const end = () => outsideWork(() => calls.release("/v1/sessions:end", { id }));
  // The call may reach the server after the first end. If it is later still, the TTL applies.
  const endAgain = () => idle(END_AGAIN_MS).then(end);
  void end()
    .catch(endAgain)
    .catch(() => {});
}
