// The tries of one call: what they have shown so far, how long they continue, and the final error.
//
// A call ends at its deadline, unless it is inside begun work and meets an outage. It then
// continues in overtime. A change that may have been applied has five minutes at most, because
// servers forget its request id after ten, and would then apply it again.

import { randomInt } from "node:crypto";

import { bootTime, notAfterNow } from "./clock.js";
import { type Lane, NoResponseError } from "./connections.js";
import type { HeldLock, OutageLimit, RunningWork } from "./context.js";
import { log, type Problem, refused, type TenureError, UnavailableError, UnknownError } from "./errors.js";

/** How long a request id is reused: half as long as servers remember it. */
export const RETRY_MAX_MS = 5 * 60_000;
export const PAUSE_MAX_MS = 500;
const PAUSE_MIN_MS = 20;
/** The longest pause that a server can ask for. */
const RETRY_AFTER_MAX_MS = 1000;
/** A server may return these codes before it checks whether it has seen the request id. */
const EARLY_REFUSALS = ["SESSION_EXPIRED", "RATE_LIMITED", "QUOTA", "STORE_UNAVAILABLE"];
const KEY_WRITES = ["kv:put", "kv:delete", "txn:run"];

/** A server belongs to another cluster than its client. */
export class WrongClusterError extends NoResponseError {
  constructor(finding: string, sent: boolean) {
    const advice =
      "two clusters can grant one lock twice. If one member has lost its data, stop it and add it with " +
      "`tenure member replace`. If all have, restore a backup with `tenure restore --replace`, and this program " +
      "continues. Restart it only if you have no backup: a new cluster changes every effect key";
    super(`${finding}: ${advice}`, sent, false);
  }
}

export interface Plan {
  changes: boolean;
  lane: Lane;
  /** When to give up, on a clock that also runs during a suspension. */
  until: number;
  /** How long one server may take before the next one is tried. */
  tryMs: number;
  /** A further limit for the first try. */
  firstTryMs?: number;
  signal?: AbortSignal | undefined;
  /** With `false`, each server is tried only once. */
  retry?: boolean | undefined;
  isBackground?: boolean;
  /**
   * A wait that creates its session is the caller's first contact. It gives up at this time unless
   * a server may have received it, and its first try is short, in case the server is silent.
   */
  reachBy?: number | undefined;
  /** The work that lets this call wait out an outage. */
  work?: RunningWork | undefined;
  /** How much DNS has delayed a call that began at `start`. Its deadline moves by that time. */
  lookupMs?: ((start: number) => number) | undefined;
}

export class Tries {
  readonly #call: string;
  readonly #plan: Plan;
  readonly #serverCount: number;
  /** After the loss of one of these, a retry could overwrite what the next holder has written. */
  readonly #locks: HeldLock[] | undefined;
  readonly #start = notAfterNow();
  #tryStart = this.#start;
  #failingSince = this.#start;
  /** When the first try began that may have been applied. */
  #firstSent: number | undefined;
  #failures = 0;
  /** The latest failures in a row that waiting would not cure, such as a bad certificate. */
  #lastingFailures = 0;
  #reason = "no response in time";
  #isWrongCluster = false;
  #hasLastingFailure = false;
  #storeProblem: Problem | undefined;
  #backoffMs = PAUSE_MIN_MS;
  #retryAfterMs = 0;
  #isInOvertime = false;

  constructor(call: string, plan: Plan, serverCount: number) {
    this.#call = call;
    this.#plan = plan;
    this.#serverCount = serverCount;
    if (KEY_WRITES.includes(call)) this.#locks = plan.work?.locks;
  }

  get hasFailed(): boolean {
    return this.#failures > 0;
  }

  /** Whether this try of a wait must soon find out if its server is silent. */
  get needsShortWait(): boolean {
    return this.#reachBy !== undefined || (this.#plan.lane === "waits" && this.#isInOvertime);
  }

  /** Begins a try, and returns its time limit. If that is not positive, the call is over. */
  begin(): number {
    // The first try begins at once, so the faster, approximate clock is good enough.
    const isFirst = !this.hasFailed && this.#firstSent === undefined;
    const now = isFirst ? this.#start : bootTime();
    const remainingMs = this.#remainingMs(now);
    this.#tryStart = now;

    if (remainingMs > 0 && now >= this.#deadline && !this.#isInOvertime) {
      this.#isInOvertime = true;
      log(`${this.#call} keeps trying past its timeout, because its work has begun: ${this.#reason}`);
    }
    const { tryMs, firstTryMs = tryMs } = this.#plan;
    return Math.min(remainingMs, tryMs, isFirst ? firstTryMs : tryMs);
  }

  /** Records that one of the short calls of a long wait has ended without a grant. */
  noteStillWaiting(): void {
    this.#firstSent ??= this.#tryStart;
    this.#failingSince = bootTime();
  }

  /** Records that a server cannot serve the call now. */
  noteProblem(problem: Problem): void {
    this.#noteFailure(problem.detail, problem.outcome === "unknown", true);
    this.#retryAfterMs = Math.min(Number(problem.retry_after_ms) || 0, RETRY_AFTER_MAX_MS);
    if (problem.code === "STORE_UNAVAILABLE") this.#storeProblem = problem;
  }

  noteNoResponse(address: string, error: NoResponseError): void {
    this.#noteFailure(`${address}: ${error.message}`, error.sent, error.isTransient);
    this.#retryAfterMs = 0;
    this.#isWrongCluster ||= error instanceof WrongClusterError;
  }

  /** The pause before the next try, or `undefined` if the call must give up. */
  nextPauseMs(shortestTryMs: number): number | undefined {
    // All servers are tried once before the first pause.
    if (this.#failures < this.#serverCount) return 0;
    if (this.#plan.retry === false || this.#limit?.isExhausted) return undefined;
    if (this.#isWrongCluster && this.#serverCount === 1) return undefined;

    // Add jitter of up to 25 %, so that clients that failed together do not retry together.
    const pauseMs = Math.max(this.#backoffMs, this.#retryAfterMs) * (1 - randomInt(250) / 1000);
    this.#backoffMs = Math.min(this.#backoffMs * 2, PAUSE_MAX_MS);

    // A try without enough time would turn a known outcome into an unknown one.
    const neededMs = pauseMs + (this.#mayBeApplied ? 0 : shortestTryMs);
    return neededMs < this.#remainingMs(bootTime()) ? pauseMs : undefined;
  }

  /** The error of a call that ends with this refusal. */
  refusal(problem: Problem): TenureError {
    const error = refused(problem);
    error.followsLostTry = this.#mayBeApplied;

    const hidesEarlierTry = this.#mayBeApplied && EARLY_REFUSALS.includes(problem.code);
    const isUnknown = hidesEarlierTry || (this.#plan.changes && problem.outcome === "unknown");
    if (!isUnknown) return error;

    return new UnknownError(this.#call, this.#isWrongCluster ? this.#reason : problem.detail, { cause: error });
  }

  /** The error of a call that gives up. `lastingReason` replaces what the tries have shown. */
  failure(lastingReason?: string): TenureError {
    if (this.#storeProblem) return this.refusal(this.#storeProblem);

    const error = new (this.#mayBeApplied ? UnknownError : UnavailableError)(this.#call, lastingReason ?? this.#reason);
    error.isLasting = this.#hasLastingFailure || lastingReason !== undefined;
    return error;
  }

  #noteFailure(reason: string, isSent: boolean, isTransient: boolean): void {
    this.#failures += 1;
    this.#lastingFailures = isTransient ? 0 : this.#lastingFailures + 1;
    this.#limit?.noteFailure?.(this.#failingSince);

    if (isSent) this.#firstSent ??= this.#tryStart;
    // Keep an earlier lasting failure, such as a refused certificate, which says more than silence.
    if (!this.#isWrongCluster && !(this.#hasLastingFailure && isTransient)) this.#reason = reason;
    this.#hasLastingFailure ||= !isTransient;
  }

  #remainingMs(now: number): number {
    if (this.hasFailed && this.#locks?.some((lock) => lock.wasLost)) return 0;
    return Math.max(this.#deadline - now, this.#overtimeMs(now));
  }

  #overtimeMs(now: number): number {
    const limit = this.#limit;
    if (!limit || !this.hasFailed || this.#lastingFailures >= this.#serverCount) return 0;

    const allowedMs = limit.remainingMs(this.#start);
    if (!this.#plan.changes || this.#firstSent === undefined) return allowedMs;
    return Math.min(allowedMs, this.#firstSent + RETRY_MAX_MS - now);
  }

  get #deadline(): number {
    const { until, lookupMs } = this.#plan;
    return (this.#reachBy ?? until) + (lookupMs?.(this.#start) ?? 0);
  }

  get #reachBy(): number | undefined {
    return this.#firstSent === undefined ? this.#plan.reachBy : undefined;
  }

  get #mayBeApplied(): boolean {
    return this.#plan.changes && this.#firstSent !== undefined;
  }

  get #limit(): OutageLimit | undefined {
    return this.#plan.work?.active?.limit;
  }
}
