/// <reference lib="esnext.disposable" preserve="true" />
// Locks. The holder of a lock can publish a value, and that makes it a leader.
//
// A lock is held under a session, with a fencing token. A waiting caller keeps its position in the
// queue however long it takes, and its session is renewed meanwhile. If it stops waiting, it leaves
// the queue, and a lock that was granted first is released. A release is sent even if the caller's
// signal is aborted, and repeated until a server responds or the session has ended. A lock of a
// lost session is not released: the session is ended instead, once it holds nothing else.
//
// `check()` only reads the clock, and the lock can be lost between a check and the next effect.
// Only a check of the token where the effect happens closes that gap.

import { randomInt } from "node:crypto";

import { checkOptions, type KnownOptions, refuseOptions } from "../transport/arguments.js";
import type { Body, Calls, SendOptions } from "../transport/calls.js";
import { currentOwner, currentWork, outsideWork } from "../transport/context.js";
import { brand } from "../transport/copies.js";
import { type Duration, millisOr, type Wait, waitMillis } from "../transport/duration.js";
import {
  FencedError,
  InvalidError,
  LostError,
  NotFoundError,
  RefusedError,
  SessionExpiredError,
  warn,
} from "../transport/errors.js";
import { alive, idle, link } from "../transport/signals.js";
import { Span } from "../transport/tracing.js";
import { RETRY_MAX_MS } from "../transport/tries.js";
import { runFenced } from "./fence.js";
import { ABANDONED, refuseIfAbandoned } from "./lease.js";
import {
  ENDED_HERE,
  type Holder,
  type Owned,
  PROCESS,
  Session,
  SESSION_OPTIONS,
  type SessionOptions,
  type WaitObserver,
} from "./session.js";

/** The pause between two tries to leave a queue or to release a lock. */
const RETRY_MS = 300;

/** The options of `lock` and `leader`. */
export interface LockOptions extends SessionOptions {
  /**
   * How long to wait while another caller holds the lock. By default, `lock` does not wait and
   * throws a `HeldError`, and `leader` waits as long as it takes.
   */
  wait?: Wait | undefined;
  /** What the holder publishes, such as its address. `getLeader` returns it. */
  value?: string | undefined;
  /** Callers with a higher priority get the lock first. Default: 0. */
  priority?: number | undefined;
  /**
   * How long other callers cannot take the lock after its loss: at most a minute. It suits
   * resources that cannot check tokens. A release in time causes no delay. Default: 0.
   */
  lockDelay?: Duration | undefined;
  /** Cancels the wait. Once the lock is held, this only aborts the lock's own `signal`. */
  signal?: AbortSignal | undefined;
  /** The session that holds the lock. By default, each lock has its own. */
  session?: Session | undefined;
  /** Shares the lock with other readers. */
  shared?: boolean | undefined;
  /** Acquires `take` permits of a lock that has `of` permits in total. */
  permits?: { take: number; of: number } | undefined;
  /**
   * Allows a handler's steps under an exclusive lock. By default, a new step makes the job dead,
   * because a crash or an error releases the lock between two steps. Take the lock inside one step
   * instead, or give the jobs the same `group`.
   */
  aroundSteps?: boolean | undefined;
}

/** @internal */
export const LOCK_OPTIONS: KnownOptions<LockOptions> = {
  ...SESSION_OPTIONS,
  wait: "other",
  value: "other",
  priority: "other",
  lockDelay: "other",
  signal: "object",
  session: "object",
  shared: "boolean",
  permits: "object",
  aroundSteps: "boolean",
};

const PERMITS: KnownOptions<LockOptions["permits"] & object> = { take: "other", of: "other" };

/** The options of a lock, and one that only `leader` and `runAsLeader` set. */
export interface AcquireOptions extends LockOptions {
  /** Makes the dashboard show the lock as an election. */
  campaign?: true;
}

/** The lock, session and owner of an acquire call. */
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
export class LockGuard implements AsyncDisposable {
  /** The name that was given to `lock` or `leader`. */
  readonly name: string;
  /** The fencing token, larger than that of every earlier holder. Send it with what you write. */
  readonly token: number;
  /** The indexes of the permits held, starting at 0. */
  readonly slots: readonly number[];
  /** @internal Called once if the lock is lost. */
  onLoss: (() => void) | undefined;
  /** @internal */
  readonly calls: Calls;
  /** @internal See `HeldLock`. */
  readonly refusesSteps: boolean;
  readonly #release: Body;
  readonly #isOwnSession: boolean;
  readonly #stop: AbortSignal | undefined;
  /**
   * The controller behind `signal`. It is created on first use, because a signal and its error are
   * expensive.
   */
  #over: AbortController | undefined;
  #unlink: (() => void) | undefined;
  readonly #holder: Holder;
  /** Why the lock is no longer held, even if its session is still alive. */
  #ended: string | undefined;
  /** Resolves to the reason if the lock was not held until its release. */
  #releasing: Promise<string | undefined> | undefined;
  #hasNotedLoss = false;
  #wasReleasedInTime = false;
  #hasBlockFailed = false;
  #wasReleaseConfirmed = false;
  #isReleaseOver = false;
  readonly #work = currentWork();
  readonly #owner = currentOwner();
  readonly #abandon = () => {
    this.#lose(ABANDONED);
    // Other work may share a session that the caller has passed.
    if (this.#isOwnSession) this.session.stopRenewing();
  };

  /** @internal */
  constructor(
    calls: Calls,
    acquire: Acquire,
    grant: Grant,
    /** The session that holds the lock. */
    readonly session: Session,
    { session: given, signal, shared, permits, aroundSteps }: LockOptions,
  ) {
    this.name = acquire.name;
    this.token = Number(grant.token);
    this.slots = grant.slots ?? [];
    this.calls = calls;
    this.refusesSteps = !shared && (permits?.of ?? 1) === 1 && !aroundSteps;
    this.#release = releaseOf(acquire, grant);
    this.#isOwnSession = given === undefined;
    this.#stop = signal;

    // Notice if an operator takes the lock away, or if the handler that holds it is abandoned.
    const checkOwned = (owned: readonly Owned[]) => {
      const isThis = ({ kind, name, token }: Owned) => kind === "LOCK" && name === this.name && token === grant.token;
      if (!owned.some(isThis)) this.#lose("it was taken away");
    };
    this.#holder = { checkOwned, noteLoss: (reason) => this.#noteLoss(reason) };
    session.holders.add(this.#holder);
    this.#owner?.onAbandon(this.#abandon);
    this.#owner?.noteLock(this);
    this.#work?.noteLock(this);
  }

  /**
   * Aborted when the work should end: the lock is lost or released, or the caller's signal is
   * aborted.
   */
  get signal(): AbortSignal {
    this.#owner?.noteSignal();
    if (this.#over === undefined) {
      this.#over = new AbortController();
      if (this.#ended === undefined) this.#unlink = link(this.#over, this.session.signal, this.#stop);
      else this.#end(this.#ended);
    }
    return this.#over.signal;
  }

  /** Whether this process must stop the work. Reads the clock. */
  get isLost(): boolean {
    this.#owner?.noteCheck();
    return this.#lostReason() !== undefined;
  }

  /** @internal Unlike `isLost`, this ignores a release, and is not a check by the handler. */
  get wasLost(): boolean {
    return !this.#wasReleasedInTime && this.#lostReason() !== undefined;
  }

  /** @internal See `Fence`. */
  get condition(): Body {
    return { name: this.name, token: this.token, session: this.session.id };
  }

  /** @internal See `Fence`. */
  get isReleased(): boolean {
    return this.#isReleaseOver && this.#wasReleasedInTime && !this.#hasBlockFailed;
  }

  /** @internal The block has ended with an error. That matters only while it holds the lock. */
  noteFailure(): void {
    this.#hasBlockFailed ||= this.#releasing === undefined;
  }

  /** @internal See `Fence`. It counts as a check by the handler only if that learns of a loss. */
  checkLoss(): string | undefined {
    if (!this.wasLost) return this.#hasBlockFailed ? "its block has failed, and released it" : undefined;
    this.#owner?.noteCheck();
    return this.#lostReason();
  }

  /** @internal See `Fence`. */
  async awaitRelease(): Promise<void> {
    if (this.#wasReleasedInTime) await this.#releasing;
  }

  /** Whether a caller with a higher priority waits: release the lock when you can. */
  get shouldYield(): boolean {
    return this.session.shouldYield(this.name);
  }

  /**
   * Throws a `LostError` if the lock is lost. Reads the clock, so it is correct even after a pause.
   */
  check(...rest: []): void {
    refuseOptions("check", rest);
    this.#owner?.noteCheck();
    const reason = this.#lostReason();
    if (reason !== undefined) throw new LostError(`\`${this.name}\``, reason);
  }

  /**
   * Releases the lock. Throws a `LostError` if it was lost before: another caller may have held it.
   */
  async release(...rest: []): Promise<void> {
    refuseOptions("release", rest);
    if (this.#releasing) return;

    const reason = await this.#releaseOnce({});
    if (reason !== undefined) throw new LostError(`\`${this.name}\``, reason);
  }

  /**
   * @internal Releases the lock at the end of a term, and says what that has shown. Only a server
   * may know of a loss, so this waits for one until the lease's deadline, or until a stop.
   */
  async stepDown(): Promise<"confirmed" | "unconfirmed" | "lost"> {
    const timeoutMs = Math.min(this.session.remainingMs, RETRY_MAX_MS);
    await (this.#releasing ?? this.#releaseOnce({ patience: { timeoutMs, signal: this.#stop } }));

    if (this.#hasNotedLoss) return "lost";
    return this.#wasReleaseConfirmed ? "confirmed" : "unconfirmed";
  }

  /** Lets `await using` release the lock at the end of its block. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.release();
  }

  #releaseOnce({ patience }: Pick<ReleaseOptions, "patience">): Promise<string | undefined> {
    // The listeners of `signal` run during the release, and may release the lock again.
    this.#releasing = Promise.resolve(undefined);

    // An abandoned handler that finishes before its session expires has held the lock throughout.
    const lost = this.#ended === ABANDONED ? this.session.lostReason : this.#lostReason();
    if (lost !== undefined) this.#noteLoss(lost);
    this.session.holders.delete(this.#holder);
    this.#wasReleasedInTime = lost === undefined;
    this.#end(lost ?? "it was released");
    this.#owner?.noteRelease(this);
    this.#work?.noteRelease(this);

    // A lost session must outlast any other lock that the program has taken under it.
    const endsSession = this.#isOwnSession && !(this.session.isLost && this.session.holders.size > 0);
    if (endsSession && lost !== undefined) this.session.close();

    // An outage does not make a release fail, so there is no need to wait it out.
    const options = { endsSession, isStopped: this.#stop?.aborted === true, patience };
    const send = () => release(this.calls, this.#release, this.session, options);
    this.#releasing = outsideWork(send).then(({ isConfirmed, refusal }) => {
      this.#wasReleaseConfirmed = isConfirmed;
      this.#isReleaseOver = true;
      if (refusal instanceof FencedError || refusal instanceof SessionExpiredError) {
        [this.#wasReleasedInTime, this.#ended] = [false, lost ?? refusal.message];
        this.#noteLoss(refusal.message);
      }
      return lost ?? refusal?.message;
    });
    return this.#releasing;
  }

  /** Ends the hold although its session may be alive. */
  #lose(reason: string): void {
    if (this.#ended !== undefined) return;
    this.#noteLoss(reason);
    this.#end(reason);
  }

  #noteLoss(reason: string): void {
    if (this.#hasNotedLoss || reason === ENDED_HERE) return;
    this.#hasNotedLoss = true;

    warn(`this process has lost the lock \`${this.name}\` (token ${this.token}): ${reason}`);
    this.onLoss?.();
  }

  #lostReason(): string | undefined {
    return this.#ended ?? this.session.lostReason;
  }

  #end(reason: string): void {
    this.#unlink?.();
    this.#owner?.offAbandon(this.#abandon);
    this.#ended ??= reason;
    this.#over?.abort(new LostError(`\`${this.name}\``, this.#ended));
  }
}

brand({ LockGuard });

export function lock(calls: Calls, name: string, options: AcquireOptions, observer?: WaitObserver): Promise<LockGuard> {
  const span = new Span("lock", "INTERNAL", { "tenure.lock.name": name });
  return span.endAfter(async () => {
    refuseIfAbandoned();
    const held = await acquireLock(calls, name, options, observer);
    refuseIfAbandoned(() => held.release());
    span.set("tenure.token", held.token);
    return held;
  });
}

function modeOf({ permits, shared }: LockOptions): string {
  checkOptions("permits", permits, PERMITS);
  if (permits && shared) throw new InvalidError("shared: it cannot be combined with `permits`. Remove one of them");

  if (permits) return "PERMITS";
  return shared ? "SHARED" : "EXCLUSIVE";
}

/** Acquires a lock under the caller's session, or else under a new one. */
async function acquireLock(
  calls: Calls,
  name: string,
  options: AcquireOptions,
  observer?: WaitObserver,
): Promise<LockGuard> {
  const { campaign, permits, priority, value, session, signal } = options;
  const waitMs = waitMillis(options.wait);
  const mode = modeOf(options);
  // Each acquire has its own owner id, so two tasks under one session exclude each other.
  const owner_id = `${PROCESS.host}/${PROCESS.pid}/${randomInt(2 ** 32).toString(16)}`;
  const lock_delay_ms = millisOr(options.lockDelay, "lockDelay");
  const { take, of } = permits ?? {};
  const fields = { name, owner_id, mode, permits: take, of, priority, lock_delay_ms, value, campaign };
  const wait = waitMs === Infinity ? { forever: true } : { wait_ms: waitMs };

  if (!session) {
    Object.assign(fields, wait);
    const created = await Session.createWithLock<Grant>(calls, options, fields, { waits: waitMs > 0, observer });
    const acquire = { name, owner_id, session: created.session.id };
    return new LockGuard(calls, acquire, created.grant, created.session, options);
  }

  const unused = Object.keys(SESSION_OPTIONS).find((option) => Reflect.get(options, option) !== undefined);
  if (unused)
    throw new InvalidError(`${unused}: the lock ends with its \`session\`, so give this option to the session`);

  // Wait until the lock is granted, the session is lost, or the caller gives up.
  const acquire = { ...fields, session: session.id };
  const id = calls.waitId();
  const stopWaiting = new AbortController();
  const unlink = link(stopWaiting, session.signal, signal);
  try {
    session.check();
    const body = { ...acquire, ...wait, request: id.meta };
    const grant = await calls.repeat<Grant>("/v1/locks:acquire", body, { signal: stopWaiting.signal });
    // A session that was lost meanwhile may already be ending, so its grant must not be used.
    session.check();
    id.close();
    return new LockGuard(calls, acquire, grant, session, options);
  } catch (error) {
    // Without a refusal, this caller may still be in the queue, or may even hold the lock.
    if (error instanceof RefusedError) id.close();
    else void outsideWork(() => cancel(calls, acquire, id.meta, session)).then(id.close, id.close);
    throw error;
  } finally {
    unlink();
  }
}

/** Runs `work` while a lock is held, and releases it however the work ends. */
export async function withLock<T>(held: LockGuard, work: (held: LockGuard) => T | Promise<T>): Promise<T> {
  let result: T;
  try {
    result = await alive(() => runFenced(held, () => work(held)));
  } catch (error) {
    held.noteFailure();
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
  let misses = 0;
  while (misses < 2 && !session.isLost) {
    try {
      const body = { name, session: session.id, owner_id, acquire: id };
      const { granted } = await calls.change<{ granted?: Grant }>("/v1/locks:cancel-wait", body);
      if (granted) await release(calls, releaseOf(acquire, granted), session, { endsSession: false });
      return;
    } catch (error) {
      if (error instanceof NotFoundError) misses += 1;
      else if (error instanceof RefusedError && !error.retryable) return;
    }
    await idle(RETRY_MS);
  }

  // After an outage, the server would grant the lock to this caller, which no longer waits.
  await session.endIfUnused();
}

function releaseOf({ name, session, owner_id }: Acquire, { token }: Grant): Body {
  return { lock_release: { name, session, owner_id, token } };
}

interface ReleaseOptions {
  endsSession: boolean;
  /** If the work was stopped, the release is tried only briefly. */
  isStopped?: boolean;
  /** Replaces the timeout of the client, unless the work was stopped. */
  patience?: SendOptions;
}

/**
 * Releases a lock, and in the same transaction ends a session that was made for it. Without a
 * response, the release is neither confirmed nor refused.
 */
async function release(
  calls: Calls,
  change: Body,
  session: Session,
  { endsSession, isStopped = false, patience }: ReleaseOptions,
): Promise<{ isConfirmed: boolean; refusal?: RefusedError | undefined }> {
  // The server may still have a lost session, and a release would skip the delay of its lock.
  if (session.isLost) {
    await (endsSession ? session.endEventually(isStopped) : session.endIfUnused(isStopped));
    return { isConfirmed: false };
  }

  const then = endsSession ? [change, { session_end: { id: session.id } }] : [change];
  if (endsSession) session.close();

  try {
    if (patience && !isStopped) await calls.change("/v1/txn:run", { then }, patience);
    else await calls.release("/v1/txn:run", { then }, isStopped);
    return { isConfirmed: true };
  } catch (error) {
    const refusal = error instanceof RefusedError && !error.retryable ? error : undefined;
    if (endsSession) {
      // After a stop, the release had too little time to show that no server responds.
      const wasBrief = isStopped || patience?.signal?.aborted === true;
      const ending = session.endEventually(wasBrief);
      if (wasBrief || error instanceof RefusedError) await ending;
    } else if (!refusal) {
      // A session that lives on would keep the lock, so the release must get through eventually.
      void releaseLater(calls, change, session);
    }
    return { isConfirmed: false, refusal };
  }
}

async function releaseLater(calls: Calls, change: Body, session: Session): Promise<void> {
  await idle(RETRY_MS);
  while (!session.isLost) {
    try {
      return await calls.change("/v1/txn:run", { then: [change] });
    } catch (error) {
      if (error instanceof RefusedError && !error.retryable) return;
    }
    await idle(RETRY_MS);
  }
  await session.endIfUnused();
}
