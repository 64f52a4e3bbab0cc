// The campaign: runs work whenever this process is the leader.
//
// Each round waits for the lock under a new session, runs the work, and gives the lock up once the
// work has returned. The time that the work holds the lock is a term. The next round joins the end
// of the queue, so the terms of one call never overlap.
//
// A resource can refuse the token before the client knows of the loss. So the error of the work
// does not decide whether the call ends: the response to the release does. Without a response, an
// outage has probably caused the error, and must not leave the service without a leader. The same
// holds if the error itself is that of an outage. The next round then waits, longer each time.
//
// Node.js cannot stop work that ignores a loss, so the process exits instead. That needs a turn of
// the event loop, as does the signal that reports the loss.

import { AsyncLocalStorage } from "node:async_hooks";

import type { KnownOptions } from "../transport/arguments.js";
import { type Calls, currentTest } from "../transport/calls.js";
import { awakeTime } from "../transport/clock.js";
import { currentOwner, currentWork, outsideScope } from "../transport/context.js";
import { shared } from "../transport/copies.js";
import {
  FencedError,
  HeldError,
  InvalidError,
  isOutage,
  isUnanswered,
  log,
  LostError,
  TenureError,
  warn,
} from "../transport/errors.js";
import { alive, link, sleep } from "../transport/signals.js";
import { describeError, findCause, withCauses } from "../transport/thrown.js";
import { runFenced } from "./fence.js";
import { lock, type LockGuard, type LockOptions } from "./lock.js";
import { SESSION_OPTIONS, type SessionOptions, ttlMillis, type WaitObserver } from "./session.js";

/** The options of `runAsLeader`. */
export interface CampaignOptions extends SessionOptions, Pick<LockOptions, "value" | "priority" | "lockDelay"> {
  /** Stops the call. A leader keeps its lock until its work has ended, and then steps down. */
  signal?: AbortSignal | undefined;
  /**
   * Called instead of ending the process if the work is still running 30 s after a loss. The call
   * keeps waiting for the work.
   */
  onStuck?: ((term: LockGuard) => unknown) | undefined;
}

/** @internal */
export const CAMPAIGN_OPTIONS: KnownOptions<CampaignOptions> = {
  ...SESSION_OPTIONS,
  value: "other",
  priority: "other",
  lockDelay: "other",
  signal: "object",
  onStuck: "function",
};

type Work<T> = (term: LockGuard) => T | Promise<T>;
type Outcome<T> = { result: T | undefined } | { error: unknown };

/**
 * @internal How long work may run after a loss. Counting ticks leaves out the time in which the
 * process is frozen. Tests shorten them.
 */
export const stuckLimit = { ticks: 30, tickMs: 1000 };

const [PAUSE_MIN_MS, PAUSE_MAX_MS] = [50, 1000];
/** The first pause after a term that an outage has ended. */
const TERM_PAUSE_MIN_MS = 250;
/** These refusals show a mistake in the program, unless a server has accepted the same campaign. */
const MISTAKES = ["INVALID_CALL", "INVALID", "TOO_LARGE", "NOT_FOUND", "UNAUTHENTICATED", "DENIED"];
const OUTAGE = "OUTAGE";
const GIVEN_UP = Symbol("given up");

/** The terms whose work has led to the current code. A context can outlive its term. */
const enclosingTerms = shared("enclosingTerms", new AsyncLocalStorage<{ election: string; isRunning: boolean }[]>());

export async function runAsLeader<T>(
  calls: Calls,
  name: string,
  options: CampaignOptions,
  work: Work<T>,
): Promise<T | undefined> {
  const election = `${calls.nameScope}/${name}`;
  refuseMisuse(name, election);

  const stop = new AbortController();
  const unlink = link(stop, options.signal, calls.closed);
  try {
    return await calls.outliveClose((twin) => {
      const campaign = new Campaign(twin, name, { ...options, signal: stop.signal }, election, calls.closed);
      return outsideScope(() => campaign.run(work));
    });
  } finally {
    unlink();
  }
}

function refuseMisuse(name: string, election: string): void {
  if (currentWork() || currentOwner()) {
    const hint = "call it when the program starts, or use `lock` here";
    throw new InvalidError(`runAsLeader cannot run inside a handler, a step, \`once\` or a protected request: ${hint}`);
  }
  if (enclosingTerms.getStore()?.some((term) => term.isRunning && term.election === election)) {
    throw new InvalidError(`runAsLeader: this work already leads \`${name}\`, and would wait for itself`);
  }
}

class Campaign implements WaitObserver {
  readonly #calls: Calls;
  readonly #name: string;
  readonly #options: CampaignOptions;
  readonly #stop: AbortSignal;
  readonly #election: string;
  readonly #clientClosed: AbortSignal;
  readonly #failTest = currentTest();
  #wasAccepted = false;
  /** The kind of the latest problem that was logged, until the campaign works again. */
  #problem: string | undefined;
  /** The pause before the next round. It is 0 unless an outage has ended the latest term. */
  #termPauseMs = 0;

  constructor(
    calls: Calls,
    name: string,
    options: CampaignOptions & { signal: AbortSignal },
    election: string,
    clientClosed: AbortSignal,
  ) {
    this.#calls = calls;
    this.#name = name;
    this.#options = options;
    this.#stop = options.signal;
    this.#election = election;
    this.#clientClosed = clientClosed;
  }

  async run<T>(work: Work<T>): Promise<T | undefined> {
    for (;;) {
      const held = await this.#win();
      if (!held) return undefined;

      const outcome = await this.#lead(held, work);
      if (outcome && "error" in outcome) throw outcome.error;
      if (outcome) return outcome.result;

      if (this.#termPauseMs > 0) await sleep(this.#termPauseMs, this.#stop).catch(() => {});
    }
  }

  noteRenewal(): void {
    this.#noteAccepted();
  }

  noteOutage(): void {
    this.#noteProblem(OUTAGE, "no server renews its session");
  }

  /** Waits for the lock through outages and refusals. Returns `undefined` after a stop. */
  async #win(): Promise<LockGuard | undefined> {
    let pauseMs = PAUSE_MIN_MS;
    while (!this.#stop.aborted) {
      try {
        const held = await this.#acquire();
        this.#noteAccepted();
        return held;
      } catch (error) {
        if (this.#stop.aborted) break;
        if (!(error instanceof TenureError)) throw error;
        if (!this.#wasAccepted && MISTAKES.includes(error.code)) throw error;
        this.#noteProblem(isOutage(error) ? OUTAGE : error.code, error.message);
      }

      // Add jitter, so that candidates that failed together do not retry together.
      await sleep(pauseMs * (1 - Math.random() / 4), this.#stop).catch(() => {});
      pauseMs = Math.min(2 * pauseMs, PAUSE_MAX_MS);
    }
    return undefined;
  }

  async #acquire(): Promise<LockGuard> {
    const options = { ...this.#options, campaign: true } as const;

    // A waiting acquire gets no response while it is queued, so the first one does not wait.
    if (!this.#wasAccepted) {
      try {
        return await lock(this.#calls, this.#name, options, this);
      } catch (error) {
        // The lock is held, or its grant came too late to be used.
        if (error instanceof HeldError || error instanceof LostError) this.#noteAccepted();
        else throw error;
      }
    }
    return lock(this.#calls, this.#name, { ...options, wait: Infinity }, this);
  }

  /** Runs one term. Returns the outcome of the whole call, or `undefined` if only the term is over. */
  async #lead<T>(held: LockGuard, work: Work<T>): Promise<Outcome<T> | undefined> {
    if (this.#stop.aborted || held.isLost) {
      await held.stepDown();
      return undefined;
    }

    const { signal } = held;
    const began = awakeTime();
    const outcome = await this.#runWork(held, work);
    if (!outcome) return this.#endStuckTest();

    const wasStopped = this.#stop.aborted;
    const hasOwnError = "error" in outcome && !this.#isCancellation(outcome.error, signal);

    const outage = hasOwnError ? withCauses(outcome.error).find(isOutage) : undefined;
    this.#termPauseMs = outage ? termPauseMs(this.#termPauseMs, awakeTime() - began, ttlMillis(this.#options)) : 0;
    if (outage) warn(`${this.#outageMessage} ${describeError(outage)}`);

    const release = await held.stepDown();
    if (outage) return undefined;
    if (release === "unconfirmed" && hasOwnError && !this.#stop.aborted) {
      log(this.#outageMessage, outcome.error);
      return undefined;
    }
    if (release !== "lost") return wasStopped && !hasOwnError ? undefined : outcome;

    if (hasOwnError && !isLoss(outcome.error)) {
      log(`the work of the leader of \`${this.#name}\` has failed after the loss of its lock:`, outcome.error);
    }
    return undefined;
  }

  /** Waits for the work. Returns `undefined` if a test has given up on it. */
  async #runWork<T>(held: LockGuard, work: Work<T>): Promise<Outcome<T> | undefined> {
    const returned = new AbortController();
    const givenUp = new Promise<typeof GIVEN_UP>((resolve) => {
      held.onLoss = async () => {
        if (await isStuck(returned.signal)) this.#handleStuckWork(held, () => resolve(GIVEN_UP));
      };
    });

    const term = { election: this.#election, isRunning: true };
    const terms = [...(enclosingTerms.getStore() ?? []), term];
    try {
      const result = await alive(() =>
        Promise.race([runFenced(held, () => enclosingTerms.run(terms, work, held)), givenUp]),
      );
      return result === GIVEN_UP ? undefined : { result: result as T };
    } catch (error) {
      held.noteFailure();
      return { error };
    } finally {
      term.isRunning = false;
      returned.abort();
    }
  }

  #handleStuckWork(held: LockGuard, giveUp: () => void): void {
    const { onStuck } = this.#options;
    const exits = !onStuck && !this.#failTest;
    log(exits ? `${this.#stuckMessage}. This process exits` : this.#stuckMessage);

    if (onStuck) {
      const notify = async () => onStuck(held);
      notify().catch((error: unknown) => log(`onStuck of the leader of \`${this.#name}\` has failed:`, error));
    } else if (exits) {
      process.exit(1);
    } else {
      giveUp();
    }
  }

  /** Fails the test. If that has ended, an error that nothing awaits would end its runner. */
  #endStuckTest(): Outcome<never> {
    const error = new InvalidError(this.#stuckMessage);
    const isTestRunning = this.#failTest?.(error);
    return isTestRunning ? { error } : { result: undefined };
  }

  get #outageMessage(): string {
    return `the work of the leader of \`${this.#name}\` has failed in an outage, so only its term ends:`;
  }

  get #stuckMessage(): string {
    const problem = `the work of the leader of \`${this.#name}\` is still running 30 s after the loss of its lock`;
    return `${problem}: it must return when \`term.signal\` is aborted`;
  }

  /** Whether an error only shows that the work has obeyed its signal, or used a closed client. */
  #isCancellation(error: unknown, signal: AbortSignal): boolean {
    if (!signal.aborted) return false;

    const isAbort = (cause: Error) => cause === signal.reason || cause.name === "AbortError";
    const isClosed = (cause: Error) => this.#clientClosed.aborted && isUnanswered(cause);
    return error === signal.reason || withCauses(error).some((cause) => isAbort(cause) || isClosed(cause));
  }

  #noteAccepted(): void {
    this.#wasAccepted = true;
    if (this.#problem !== undefined) log(`the candidate for \`${this.#name}\` can campaign again`);
    this.#problem = undefined;
  }

  #noteProblem(kind: string, message: string): void {
    if (kind !== this.#problem)
      warn(`the candidate for \`${this.#name}\` cannot campaign, and keeps trying: ${message}`);
    this.#problem = kind;
  }
}

/** Whether the limit passes before the work has returned. */
async function isStuck(returned: AbortSignal): Promise<boolean> {
  const { ticks, tickMs } = stuckLimit;
  for (let tick = 0; tick < ticks && !returned.aborted; tick++) await sleep(tickMs, returned).catch(() => {});
  return !returned.aborted;
}

/** @internal Keeps a leader whose calls fail from taking the lock again and again. */
export function termPauseMs(previousMs: number, termMs: number, ttlMs: number): number {
  if (termMs >= ttlMs) return TERM_PAUSE_MIN_MS;
  return Math.min(Math.max(2 * previousMs, TERM_PAUSE_MIN_MS), ttlMs);
}

function isLoss(error: unknown): boolean {
  return (findCause(error, LostError) ?? findCause(error, FencedError)) !== undefined;
}
