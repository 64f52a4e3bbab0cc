// Idempotency records: one key, one execution, and its result for every later caller.
//
// The first caller that begins a key gets an attempt, and does the work. Callers that begin it
// meanwhile wait or get an `InFlightError`, and later ones get the result. Heartbeats extend the
// lease of an attempt. If the response to a begin is lost, the attempt that it may have granted is
// undone: its work never began.

import type { Body, CallOptions, Calls } from "./calls.js";
import { bootTime, notAfterNow } from "./clock.js";
import { FencedError, refused, RefusedError, UnavailableError } from "./errors.js";
import { Lease } from "./lease.js";
import { idle, sleep } from "./signals.js";

/** Servers do not store longer bodies, only their size and digest. */
export const BODY_BYTES_MAX = 256 << 10;
/** The longest pause between two polls while another caller does the work. */
const POLL_EVERY_MS = 1000;

interface RecordName {
  scope?: string;
  key: string;
}

interface Granted {
  attempt: string;
  attempt_no: number;
  attempt_ttl_ms: string;
  effect_key: string;
}

/** The result of an earlier attempt. */
export interface Replay {
  result: { status: number; headers: { name: string; value: string }[]; body?: string; body_bytes?: string };
  failed: boolean;
  unconfirmed: boolean;
  finished_ms: string;
  first_seen_ms: string;
}

type BeginResponse =
  | { granted: Granted }
  | { replay: Replay }
  | { in_flight: { attempt: string; attempt_no: number; retry_after_ms: string } };

/**
 * Starts an attempt for a key, or returns the stored result. While another caller does the work, it
 * waits for up to `waitMs`, and then throws an `InFlightError`.
 */
export async function begin(
  calls: Calls,
  name: RecordName,
  settings: Body,
  waitMs: number,
  signal?: AbortSignal,
): Promise<Attempt | Replay> {
  calls = calls.active;
  const until = waitMs > 0 ? bootTime() + waitMs : 0;
  for (;;) {
    const sent = notAfterNow();
    const begun = await beginOnce(calls, name, settings, signal);
    if ("granted" in begun) return new Attempt(calls, name, begun.granted, sent);
    if ("replay" in begun) return begun.replay;
    const { attempt, attempt_no, retry_after_ms } = begun.in_flight;
    if (bootTime() >= until) {
      const detail = `attempt ${attempt_no} of \`${name.key}\` is running`;
      const facts = { name: name.key, attempt, attempt_no: `${attempt_no}` };
      throw refused({ code: "IN_FLIGHT", detail, facts, outcome: "none", retryable: true, retry_after_ms });
    }
    await sleep(Math.min(Number(retry_after_ms), POLL_EVERY_MS), signal);
  }
}

async function beginOnce(calls: Calls, name: RecordName, settings: Body, signal?: AbortSignal): Promise<BeginResponse> {
  signal?.throwIfAborted();
  const id = calls.changeId();
  const body = { request: id.meta, ...name, ...settings };
  const call = (options?: CallOptions) => calls.repeat<BeginResponse>("/v1/idempotency:begin", body, options);
  const undo = async () => {
    // Repeating the request with the same id returns the response to the first try.
    const begun = await call();
    if (!("granted" in begun)) return;
    const { attempt } = begun.granted;
    await calls.deliver("/v1/idempotency:fail", { ...name, attempt, nothing_ran: true });
  };
  let undone = Promise.resolve();
  try {
    return await call({ signal });
  } catch (error) {
    const isClear = error instanceof RefusedError || error instanceof UnavailableError;
    if (!isClear) undone = undo().catch(() => {});
    throw error;
  } finally {
    void undone.then(() => id.close());
  }
}

/** One execution of the work for a key. */
export class Attempt {
  /**
   * Send this key to other systems, so that they can detect a second attempt. It is the same for
   * every attempt at this work, and no other work has it.
   */
  readonly effectKey: string;
  /** The fencing token, larger than that of every earlier attempt. */
  readonly token: number;
  /** 1 for the first attempt. */
  readonly number: number;
  readonly #calls: Calls;
  readonly #name: Body;
  readonly #lease: Lease;
  #hasLeft = false;
  /** Ends the heartbeats. Most work ends before the first one. */
  #beats: AbortController | undefined;

  /** @internal `sent` is when the first try of the begin call was sent. */
  constructor(calls: Calls, name: RecordName, granted: Granted, sent: number) {
    this.effectKey = granted.effect_key;
    this.token = Number(granted.attempt);
    this.number = granted.attempt_no;
    this.#calls = calls;
    this.#name = { attempt: granted.attempt, ...name };
    const ttlMs = Number(granted.attempt_ttl_ms);
    this.#lease = new Lease(`\`${name.key}\``, ttlMs, sent);
    void this.#keep(ttlMs);
  }

  /** Aborted when the attempt is lost: another one may do the work. */
  get signal(): AbortSignal {
    return this.#lease.signal;
  }

  /** Whether another attempt may do the work by now. Reads the clock. */
  get isLost(): boolean {
    return this.#lease.lostReason() !== undefined;
  }

  /**
   * Throws a `LostError` if the attempt is lost. Reads the clock, so it is correct even after a
   * pause.
   */
  check(): void {
    this.#lease.check();
  }

  /**
   * @internal Stores the result. Throws a `FencedError` if another attempt has replaced this one.
   */
  complete(result: Body): Promise<void> {
    return this.#settle("complete", { result });
  }

  /**
   * @internal Ends the attempt without a result: the work may be retried, never ran, or has an
   * unknown outcome.
   */
  fail(how: "retryable" | "nothing_ran" | "unknown", shouldRetry?: () => boolean): Promise<void> {
    return this.#settle("fail", { [how]: true }, shouldRetry);
  }

  /**
   * @internal Stops the heartbeats. An attempt without a result counts as dead when its lease
   * expires.
   */
  leave(reason = "it has ended"): void {
    this.#lease.end(reason);
    this.#hasLeft = true;
    this.#beats?.abort();
  }

  async #settle(verb: string, how: Body, shouldRetry?: () => boolean): Promise<void> {
    try {
      await this.#calls.deliver(`/v1/idempotency:${verb}`, Object.assign(how, this.#name), shouldRetry);
    } finally {
      this.leave();
    }
  }

  async #keep(ttlMs: number): Promise<void> {
    await this.#lease.keep((tryMs) => this.#beat(tryMs));
    // The lease may have expired locally. Keep sending heartbeats: unless another attempt has
    // replaced this one, they show that the work is still running.
    while (!this.#hasLeft) {
      await this.#beat(ttlMs / 6);
      await idle(ttlMs / 3, this.#beats?.signal).catch(() => {});
    }
  }

  #beat(tryMs: number): Promise<boolean> {
    type Beat = { attempt_ttl_ms: string };
    const { signal } = (this.#beats ??= new AbortController());
    return this.#calls.renew<Beat>("/v1/idempotency:heartbeat", this.#name, tryMs, signal, (beat, error, sent) => {
      if (error instanceof FencedError) this.leave(error.message);
      if (beat === undefined) return false;
      this.#lease.renewed(Number(beat.attempt_ttl_ms), sent);
      return true;
    });
  }
}
