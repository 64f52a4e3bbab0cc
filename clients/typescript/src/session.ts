/// <reference lib="esnext.disposable" preserve="true" />
// Sessions: proof that this process is alive, under which it holds locks.
//
// A session is renewed in the background, over its own connections. `check()` reads a clock that
// also runs while the machine is suspended, so a process that was frozen or busy past its deadline
// detects this at its next call, before any timer has run. A lost session is never renewed.
//
// If an operator ends a session or takes a lock away, this is detected with the next renewal, after
// 10 s at most. Ending a session when a process stops only saves others some time: if the call does
// not reach a server, the session ends with its TTL.

import { randomInt } from "node:crypto";
import { hostname } from "node:os";

import type { Body, CallOptions, Calls } from "./calls.js";
import { notAfterNow } from "./clock.js";
import { brand } from "./copies.js";
import { type Duration, millisOr } from "./duration.js";
import { RefusedError, SessionExpiredError, UnavailableError } from "./errors.js";
import { Lease } from "./lease.js";
import { idle } from "./signals.js";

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

/** @internal An object that a session owns, such as a lock. */
export interface Owned {
  kind: string;
  name: string;
  token: string;
}

/** The most owned objects that servers list for one session. */
const OWNED_MAX = 1000;
const END_AGAIN_MS = 500;

/** @internal The host and pid that identify this process to operators. */
export const PROCESS = { host: hostname(), pid: `${process.pid}` };

export class Session implements AsyncDisposable {
  readonly #calls: Calls;
  readonly #token: string;
  readonly #lease: Lease;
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

  /**
   * @internal Creates a session. `change` adds an operation under that session to the same
   * transaction.
   */
  static async create<A>(
    calls: Calls,
    options: SessionOptions & CallOptions,
    change?: (session: string) => Body,
  ): Promise<{ session: Session; response: A }> {
    const ttl_ms = millisOr(options.ttl, "ttl");
    const { name, signal } = options;
    // Add the host and pid, so that errors can name the process that holds a lock.
    const metadata = { ...PROCESS, ...options.metadata };
    // Ids are below 2^63.
    const id = ((BigInt(randomInt(2 ** 31)) << 32n) | BigInt(randomInt(2 ** 32))).toString();
    const then = [{ session_create: { id, ttl_ms, name, metadata } }, ...(change ? [change(id)] : [])];
    signal?.throwIfAborted();
    type Created = { replies: [{ session_create: { token: string; ttl_ms: string } }, Record<string, A>] };
    // Read the clock before the first try: a retry may get the remembered response, whose TTL
    // started then.
    const sent = notAfterNow();
    try {
      const { replies } = await calls.change<Created>("/v1/txn:run", { then }, { signal });
      const [{ session_create: created }, made] = replies;
      const lease = new Lease(`session ${id}`, Number(created.ttl_ms), sent);
      const session = new Session(calls, id, created.token, lease);
      return { session, response: Object.values(made ?? {})[0] as A };
    } catch (error) {
      // The session may exist although no response arrived. End it, or others would have to wait
      // for its TTL.
      const isClear = error instanceof RefusedError || error instanceof UnavailableError;
      const end = () => calls.repeat("/v1/sessions:end", { id });
      // The create request may reach the server after the first end request, so end the session
      // twice.
      const endAgain = () => idle(END_AGAIN_MS).then(end);
      if (!isClear) void end().catch(endAgain).catch(() => {});
      throw error;
    }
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
    this.#lease.end("this process has ended it");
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
    type Renewed = { renewals: Renewal[] };
    return this.#calls.renew<Renewed>("/v1/sessions:renew", body, tryMs, this.signal, (response, error, sent) => {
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
    type Got = { session: { owned: Owned[] } };
    const body = { id: this.id, owned: true };
    const { owned } = (await this.#calls.once<Got>("renewals", "/v1/sessions:get", body, tryMs, this.signal)).session;
    if (owned.length < OWNED_MAX) holders.forEach((check) => check(owned));
  }
}

brand({ Session });
