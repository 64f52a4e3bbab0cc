// Leases: how long a client may use what a server granted to it.
//
// The deadline is 99 % of the TTL after the last successful renewal was sent, less a margin. The
// server counts from a later time, so its own deadline is never earlier.
//
// Trusting a lease and renewing it are separate. After an outage, the server may still have a lease
// whose deadline has passed here. So attempts, jobs and reservations are renewed until the server
// refuses, and no other process repeats their work. After a renewal their checks succeed again, but
// their signals stay aborted. A session ends at its deadline, even if a late response arrives.
//
// The leases of a job are also renewed while the event loop is blocked: see `renewal-thread.ts`.
//
// Every check reads the clock, so a process that was frozen detects the loss at its next check. But
// any time can pass between a check and the effect that follows it. Only a check of the token where
// the effect happens closes that gap.

import type { Body, Calls } from "../transport/calls.js";
import { bootTime, notAfterNow } from "../transport/clock.js";
import { currentOwner, type LeaseOwner } from "../transport/context.js";
import { mustResend, LostError, RefusedError, refused } from "../transport/errors.js";
import { sleep } from "../transport/signals.js";
import { clearTimeout, setTimeout } from "../transport/timers.js";
import { BackupRenewal } from "./renewal-thread.js";

export const ABANDONED = "its handler was abandoned";

/** The clocks of client and server may differ by 1 %. */
const DRIFT = 100;
/** The smallest margin, so that there is time to stop even with a short TTL. */
const MARGIN_MIN_MS = 200;
/**
 * The longest time between renewals, and so the longest delay in detecting that an operator has
 * ended a lease.
 */
const RENEW_EVERY_MS = 10_000;
/** The longest sleep, because timers stop during a suspension. */
const CHECK_EVERY_MS = 1000;
/** The longest pause after a failed renewal. */
const RETRY_PAUSE_MAX_MS = 1000;
/** Ends the confirmation of a lease on a network where every response is late. */
const CONFIRMATIONS_MAX = 3;

/**
 * Renews a lease before its use if half of it may have passed, as after an outage. That renewal may
 * be late too. Returns the time from which the lease counts.
 */
export async function renewIfLate(
  sent: number,
  ttlMs: number,
  renew: (sent: number) => Promise<unknown>,
): Promise<number> {
  for (let count = 0; count < CONFIRMATIONS_MAX && bootTime() - sent > ttlMs / 2; count++) {
    sent = notAfterNow();
    await renew(sent);
  }
  return sent;
}

/**
 * Throws a `LostError` in an abandoned handler. `undo` returns what was granted while it waited,
 * which it has never used.
 */
export function refuseIfAbandoned(undo?: () => Promise<unknown>): void {
  const owner = currentOwner();
  if (!owner?.isAbandoned) return;
  owner.noteCheck();
  undo?.().catch(() => {});
  throw new LostError(owner.label, ABANDONED);
}

export class Lease {
  /** Called when the deadline is found to have passed, and when the lease ends for good. */
  onLoss: ((reason: string) => void) | undefined;
  /** While this returns true, nobody else can take over, so the deadline does not apply. */
  isProtected: (() => boolean) | undefined;
  readonly #label: string;
  #ttlMs: number;
  #sent: number;
  /** When `keep` sends the next renewal. */
  #due = Infinity;
  #lostReason: string | undefined;
  /**
   * The controller behind `signal`. It is created on first use, because a signal and its error are
   * expensive.
   */
  #over: AbortController | undefined;
  /** Wakes the renewal loop in `keep` from its sleep. */
  #wake: (() => void) | undefined;
  #isRenewing = true;
  #renewsAfterDeadline = false;
  #hasEnded = false;
  #renewNow: ((sent: number, signal?: AbortSignal) => Promise<unknown>) | undefined;
  /** Ends the open tries of a renewal. Most work ends before the first one. */
  #tries: AbortController | undefined;
  #backup: BackupRenewal | undefined;
  #onResponse: ((response: never) => unknown) | undefined;
  readonly #owner: LeaseOwner | undefined;
  readonly #abandon = () => this.end(ABANDONED);

  /**
   * `sent` is when the request for the lease was first sent. `label` names the lease in errors. The
   * lease ends if `owner` is abandoned.
   */
  constructor(label: string, ttlMs: number, sent: number, owner?: LeaseOwner) {
    this.#owner = owner;
    owner?.onAbandon(this.#abandon);
    this.#label = label;
    this.#ttlMs = ttlMs;
    this.#sent = sent;
  }

  /** The time from which the lease counts. */
  get sent(): number {
    return this.#sent;
  }

  /** The TTL that the server has granted. */
  get ttlMs(): number {
    return this.#ttlMs;
  }

  /** The order that the renewal thread has for this lease, if any. */
  get backup(): BackupRenewal | undefined {
    return this.#backup;
  }

  /** Whether the lease is lost for good, so that no renewal can revive it. */
  get hasEnded(): boolean {
    return this.#hasEnded;
  }

  /** Whether the latest check has found the lease lost. Does not read the clock. */
  get wasFoundLost(): boolean {
    return this.#lostReason !== undefined;
  }

  /** Whether more than half of the lease may have passed. Reads the clock. */
  get isStale(): boolean {
    this.catchUp();
    return bootTime() - this.#sent > this.#ttlMs / 2;
  }

  /** The time until the deadline. Reads the clock. */
  get remainingMs(): number {
    return this.deadline - bootTime();
  }

  /** Aborted with a `LostError` when the lease is lost. A timer aborts it, so this can be late. */
  get signal(): AbortSignal {
    this.catchUp();
    if (this.#over === undefined) {
      const reason = this.lostReason();
      this.#over = new AbortController();
      if (reason !== undefined) this.#over.abort(new LostError(this.#label, reason));
    }
    return this.#over.signal;
  }

  /** Returns why the lease is lost, or `undefined` if it is not. Reads the clock. */
  lostReason(): string | undefined {
    this.catchUp();
    if (this.#lostReason !== undefined) return this.#lostReason;

    const now = bootTime();
    if (now >= this.deadline && !this.isProtected?.()) {
      const seconds = ((now - this.#sent) / 1000).toFixed(1);
      if (!this.#renewsAfterDeadline) this.stopRenewing();
      this.#backup?.noteExpiry();
      this.interrupt(`it was not renewed for ${seconds} s, and its deadline has passed`);
    }
    return this.#lostReason;
  }

  /** Applies what the renewal thread has learned while the event loop was blocked. */
  catchUp(): void {
    const report = this.#backup?.takeReport();
    if (!report) return;

    if ("refusal" in report) {
      this.#endIfRefused(refused(report.refusal));
    } else {
      // Extend first: a cancellation runs the user's listeners, which may check the lease.
      this.#extend(report.ttlMs, report.sent);
      this.#onResponse?.(report.response as never);
    }
  }

  check(): void {
    const reason = this.lostReason();
    if (reason !== undefined) throw new LostError(this.#label, reason);
  }

  /** Ends the lease and its renewals. */
  end(reason: string): void {
    if (this.#hasEnded) return;
    this.#hasEnded = true;
    this.stopRenewing();

    if (this.wasFoundLost) this.onLoss?.(reason);
    else this.interrupt(reason);
  }

  /** Makes the lease count as lost until its next renewal. */
  interrupt(reason: string): void {
    if (this.wasFoundLost) return;
    this.#lostReason = reason;
    this.#over?.abort(new LostError(this.#label, reason));
    this.onLoss?.(reason);
  }

  /** Renews the lease now if its heartbeats are overdue. Never throws, so check it afterwards. */
  async confirm(signal?: AbortSignal): Promise<void> {
    if (!this.isStale) return;

    await renewIfLate(this.#sent, this.#ttlMs, async (sent) => {
      if (this.#isRenewing) await this.#renewNow?.(sent, signal);
    }).catch((error: unknown) => this.#endIfRefused(error));
  }

  /**
   * Waits until a stale lease is renewed, or `signal` is aborted. Unlike `confirm`, this waits out
   * an outage, and any refusal ends the lease.
   */
  async refresh(signal: AbortSignal): Promise<void> {
    while (this.isStale && !this.#hasEnded && !signal.aborted) {
      try {
        await this.#renewNow?.(notAfterNow(), signal);
        // On a slow network, even a new renewal may be stale. It must only be within its deadline.
        if (this.lostReason() === undefined) return;
      } catch (error) {
        if (signal.aborted) return;
        if (!mustResend(error)) return this.end((error as Error).message);
        await sleep(RETRY_PAUSE_MAX_MS, signal).catch(() => {});
      }
    }
  }

  /** Keeps renewing even if the handler is abandoned, because a result is on its way. */
  outliveHandler(): void {
    this.#owner?.offAbandon(this.#abandon);
  }

  /** Lets the lease expire at its deadline. */
  stopRenewing(): void {
    this.#isRenewing = false;
    this.#owner?.offAbandon(this.#abandon);
    this.#wake?.();
    this.#tries?.abort();
    this.#backup?.end();
    this.#backup = undefined;
  }

  /** Records a renewal that was sent at `sent`. */
  renewed(ttlMs: number, sent: number): void {
    // Detect a deadline that has passed before moving it.
    this.lostReason();
    this.#extend(ttlMs, sent);
  }

  #extend(ttlMs: number, sent: number): void {
    if (sent < this.#sent) return;
    this.#ttlMs = ttlMs;
    this.#sent = sent;
    if (this.#isRenewing) this.#lostReason = undefined;
    this.#backup?.noteRenewal(ttlMs, sent);
  }

  /**
   * Renews the lease until it ends: after a third of the TTL but at most 10 s, minus up to 10 %
   * of jitter. `renew` gets the time for one try, so that three fit before the deadline, and
   * returns whether it succeeded.
   */
  async keep(renew: (tryMs: number) => Promise<boolean>): Promise<void> {
    this.#due = this.#nextRenewal();
    await this.#sleep(this.#due - notAfterNow());

    for (;;) {
      // Detect a deadline that has passed.
      this.lostReason();
      if (!this.#isRenewing) return;
      this.#backup?.noteTurn();

      const now = bootTime();
      if (now < this.#due) {
        await this.#sleep(this.#due - now);
        continue;
      }

      const isRenewed = await renew(this.#ttlMs / 6);
      this.#due = isRenewed ? this.#nextRenewal() : this.#nextRetry(now);
    }
  }

  /** Makes `keep` renew in a microtask, if at most a quarter of its pause is left. */
  renewIfNearlyDue(now: number): void {
    if (this.#due - now > this.#intervalMs / 4) return;
    this.#due = now;
    this.#wake?.();
  }

  get #intervalMs(): number {
    return Math.min(this.#ttlMs / 3, RENEW_EVERY_MS);
  }

  #nextRenewal(): number {
    const jitter = Math.random() / 10;
    return this.#sent + this.#intervalMs * (1 - jitter);
  }

  /** When to retry a renewal that began at `start`. Retries slow down after the deadline. */
  #nextRetry(start: number): number {
    if (start >= this.deadline) return bootTime() + Math.min(this.#ttlMs / 10, RETRY_PAUSE_MAX_MS);

    const pauseMs = Math.min(this.#ttlMs / 30, RETRY_PAUSE_MAX_MS);
    return Math.min(bootTime() + pauseMs, this.deadline);
  }

  /**
   * Renews the lease with a call of the API, even after its deadline. `onResponse` returns the
   * milliseconds that the server has granted.
   *
   * With `keepUntil`, the renewal thread takes over if the event loop is blocked, until the time
   * that this function returns. Flush that thread before the lease is used.
   */
  keepUntilRefused<T>(
    calls: Calls,
    path: string,
    body: Body,
    onResponse: (response: T) => string,
    keepUntil?: () => number,
  ): void {
    this.#onResponse = onResponse;
    this.#backup = keepUntil && new BackupRenewal(calls, path, body, keepUntil);
    this.#backup?.noteRenewal(this.#ttlMs, this.#sent);

    this.#renewsAfterDeadline = true;
    this.#renewNow = async (sent, signal) => {
      const response = await calls.read<T>(path, body, { signal });
      this.renewed(Number(onResponse(response)), sent);
    };

    void this.keep((tryMs) => {
      if (calls.closed.aborted && bootTime() >= this.deadline) this.end("its client is closed");

      this.#tries ??= new AbortController();
      return calls.renew<T>(path, body, tryMs, this.#tries.signal, (response, error, sent) => {
        this.#endIfRefused(error);
        if (response === undefined) return false;
        this.renewed(Number(onResponse(response)), sent);
        return true;
      });
    });
  }

  #endIfRefused(error: unknown): void {
    if (error instanceof RefusedError && ["FENCED", "NOT_FOUND"].includes(error.code)) this.end(error.message);
  }

  #sleep(ms: number): Promise<void> {
    return new Promise((resolve) => {
      const timer = setTimeout(resolve, Math.min(Math.max(ms, 0), CHECK_EVERY_MS)).unref();
      this.#wake = () => {
        clearTimeout(timer);
        resolve();
      };
    });
  }

  protected get deadline(): number {
    const margin = Math.max(this.#ttlMs / 10, MARGIN_MIN_MS);
    return this.#sent + this.#ttlMs - this.#ttlMs / DRIFT - margin;
  }
}

/**
 * Schedules the renewals of a session while the call that creates it is still open. It permits
 * nothing, so it has no deadline.
 */
export class PendingLease extends Lease {
  protected override get deadline(): number {
    return Infinity;
  }
}
