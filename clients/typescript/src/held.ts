/// <reference lib="esnext.disposable" preserve="true" />
// Locks. The holder of a lock can publish a value, and that makes it a leader.
//
// A lock is held under a session, with a fencing token. A waiting caller keeps its place in the
// queue however long it takes, and its session is renewed meanwhile. If it stops waiting, it leaves
// the queue, and a lock that was granted first is released. A release is sent even if the caller's
// signal is aborted, and repeated until a server answers or the session has ended.
//
// `check()` only reads the clock, and the lock can be lost between a check and the next effect.
// Only a check of the token where the effect happens closes that gap.

import { randomInt } from "node:crypto";

import type { Body, Calls } from "./calls.js";
import { type Wait, waitMillis } from "./duration.js";
import { HeldError, LostError, NotFoundError, RefusedError } from "./errors.js";
import { type Owned, PROCESS, Session, type SessionOptions } from "./session.js";
import { alive, idle, link } from "./signals.js";

/** The pause between two tries to leave a queue or to release a lock. */
const AGAIN_MS = 300;

export interface LockOptions extends SessionOptions {
  /**
   * How long to wait while another caller holds it. By default, `lock` does not wait and throws a
   * `HeldError`, and `leader` waits as long as it takes.
   */
  wait?: Wait | undefined;
  /** What the holder publishes, such as its address. `whoLeads` returns it. */
  value?: string | undefined;
  /** Callers with a higher priority get it first. Default: 0. */
  priority?: number | undefined;
  /** Ends the wait. Later it only aborts the `signal` of the lock. */
  signal?: AbortSignal | undefined;
  /** The session that holds it. By default, each lock has its own. */
  session?: Session | undefined;
  /** Shares it with other readers. */
  shared?: boolean | undefined;
  /** Takes this number of permits of a lock that has several. */
  permits?: { take: number; of: number } | undefined;
}

/** Who acquires which lock. */
interface Acquire {
  name: string;
  session: string;
  owner_id: string;
}

interface Grant {
  token: string;
  slots?: number[];
}

/** A lock that this process holds. */
export class Held implements AsyncDisposable {
  readonly name: string;
  /** The fencing token, larger than that of every earlier holder. Send it with what you write. */
  readonly token: number;
  /** Which permits of the lock, from 0. */
  readonly slots: readonly number[];
  readonly #calls: Calls;
  readonly #release: Body;
  readonly #isOwnSession: boolean;
  readonly #stop: AbortSignal | undefined;
  /** Created when it is first used, because a signal and its error are expensive. */
  #over: AbortController | undefined;
  #unlink: (() => void) | undefined;
  readonly #checkOwned: (owned: readonly Owned[]) => void;
  /** Why it is over, even if its session lives. */
  #ended: string | undefined;
  #isReleased = false;

  /** @internal */
  constructor(
    calls: Calls,
    acquire: Acquire,
    grant: Grant,
    readonly session: Session,
    { session: given, signal }: LockOptions,
  ) {
    this.name = acquire.name;
    this.token = Number(grant.token);
    this.slots = grant.slots ?? [];
    this.#calls = calls;
    this.#release = releaseOf(acquire, grant);
    this.#isOwnSession = given === undefined;
    this.#stop = signal;
    this.#checkOwned = (owned: readonly Owned[]) => {
      const isThis = ({ kind, name, token }: Owned) => kind === "LOCK" && name === this.name && token === grant.token;
      if (!owned.some(isThis)) this.#end("it was taken away");
    };
    session.holders.add(this.#checkOwned);
  }

  /**
   * Aborted when the work should end: the lock is lost or released, or the caller's signal is
   * aborted.
   */
  get signal(): AbortSignal {
    if (this.#over === undefined) {
      this.#over = new AbortController();
      if (this.#ended === undefined) this.#unlink = link(this.#over, this.session.signal, this.#stop);
      else this.#end(this.#ended);
    }
    return this.#over.signal;
  }

  /** Whether this process must stop the work. Reads the clock. */
  get isLost(): boolean {
    return this.#why() !== undefined;
  }

  /** Whether a caller with a higher priority waits: release the lock when you can. */
  get shouldYield(): boolean {
    return this.session.shouldYield(this.name);
  }

  /** Throws a `LostError` if it is lost. Reads the clock, so it is right even after a pause. */
  check(): void {
    const why = this.#why();
    if (why !== undefined) throw new LostError(`\`${this.name}\``, why);
  }

  /** Releases it. Throws a `LostError` if it was lost before: another caller may have held it. */
  async release(): Promise<void> {
    if (this.#isReleased) return;
    this.#isReleased = true;
    const lost = this.#why();
    this.#end(lost ?? "it was released");
    const isStopped = this.#stop?.aborted === true;
    const refusal = await release(this.#calls, this.#release, this.session, this.#isOwnSession, isStopped);
    const why = lost ?? refusal;
    if (why !== undefined) throw new LostError(`\`${this.name}\``, why);
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.release();
  }

  #why(): string | undefined {
    return this.#ended ?? this.session.why;
  }

  #end(why: string): void {
    this.#unlink?.();
    this.session.holders.delete(this.#checkOwned);
    this.#ended ??= why;
    this.#over?.abort(new LostError(`\`${this.name}\``, this.#ended));
  }
}

export async function lock(calls: Calls, name: string, options: LockOptions): Promise<Held> {
  const { shared, permits, priority, value, signal } = options;
  const waitMs = waitMillis(options.wait);
  const mode = permits ? "PERMITS" : shared ? "SHARED" : "EXCLUSIVE";
  // Each `Held` is an owner, so two tasks under one session exclude each other.
  const owner_id = `${PROCESS.host}/${PROCESS.pid}/${randomInt(2 ** 32).toString(16)}`;
  const what = { name, owner_id, mode, permits: permits?.take, of: permits?.of, priority, value };
  if (!options.session) {
    // The server refuses this try if others are waiting, so it does not jump the queue.
    try {
      const change = (session: string) => ({ lock_acquire: { session, ...what } });
      const { session, answer } = await Session.create<Grant>(calls, options, change);
      return new Held(calls, { name, owner_id, session: session.id }, answer, session, options);
    } catch (error) {
      if (waitMs === 0 || !(error instanceof HeldError)) throw error;
    }
  }
  const session = options.session ?? (await Session.create(calls, options)).session;
  const acquire = { ...what, session: session.id };
  const wait = waitMs === Infinity ? { forever: true } : { wait_ms: waitMs };
  const id = calls.waitId();
  const either = new AbortController();
  const unlink = link(either, session.signal, signal);
  try {
    session.check();
    const body = { ...acquire, ...wait, request: id.meta };
    const grant = await calls.repeat<Grant>("/v1/locks:acquire", body, { signal: either.signal });
    id.close();
    return new Held(calls, acquire, grant, session, options);
  } catch (error) {
    const undo = async () => {
      // The end of its own session also ends the wait, and releases a lock that was granted.
      if (!options.session) await session.end();
      else if (!(error instanceof RefusedError)) await cancel(calls, acquire, id.meta, session);
    };
    void undo().then(id.close, id.close);
    throw error;
  } finally {
    unlink();
  }
}

/** Runs `work` while a lock is held, and releases it however the work ends. */
export async function under<T>(held: Held, work: (held: Held) => T | Promise<T>): Promise<T> {
  let result: T;
  try {
    result = await alive(() => work(held));
  } catch (error) {
    await held.release().catch(() => {});
    throw error;
  }
  await held.release();
  return result;
}

/** Leaves the queue, and releases the lock if it was granted first. */
async function cancel(calls: Calls, acquire: Acquire, id: object, session: Session): Promise<void> {
  const { name, owner_id } = acquire;
  // The acquire may arrive after the first cancel, so only the second "not found" is final.
  for (let missed = 0; missed < 2 && !session.isLost;) {
    try {
      const body = { name, session: session.id, owner_id, acquire: id };
      const { granted } = await calls.change<{ granted?: Grant }>("/v1/locks:cancel", body);
      if (granted) await release(calls, releaseOf(acquire, granted), session, false);
      return;
    } catch (error) {
      if (error instanceof NotFoundError) missed += 1;
      else if (error instanceof RefusedError && !error.retryable) return;
    }
    await idle(AGAIN_MS);
  }
}

function releaseOf({ name, session, owner_id }: Acquire, { token }: Grant): Body {
  return { lock_release: { name, session, owner_id, token } };
}

/**
 * Releases a lock, and in the same transaction ends a session that was made for it. Returns why the
 * server refused that, if it did. If the work was stopped, it tries this only briefly.
 */
async function release(
  calls: Calls,
  change: Body,
  session: Session,
  isOwnSession: boolean,
  isStopped = false,
): Promise<string | undefined> {
  const then = isOwnSession ? [change, { session_end: { id: session.id } }] : [change];
  if (isOwnSession) session.close();
  try {
    await calls.giveBack("/v1/txn:run", { then }, isStopped);
    return undefined;
  } catch (error) {
    if (isOwnSession) void session.end().catch(() => {});
    if (error instanceof RefusedError && !error.retryable) return error.message;
    if (!isOwnSession) void releaseLater(calls, change, session);
    return undefined;
  }
}

async function releaseLater(calls: Calls, change: Body, session: Session): Promise<void> {
  while (!session.isLost) {
    await idle(AGAIN_MS);
    try {
      return await calls.change("/v1/txn:run", { then: [change] });
    } catch (error) {
      if (error instanceof RefusedError && !error.retryable) return;
    }
  }
}
