// Idempotency records: one key, one execution, and its result for every later caller.
//
// The first caller that begins a key gets an attempt, and does the work. Callers that begin it
// meanwhile wait or get an `InFlightError`, and later ones get the result. Heartbeats extend the
// lease of an attempt. If the response to a begin is lost, the attempt that it may have granted is
// undone: its work never began. That report, like any other, stays in the backlog until a server
// has confirmed it.

import { Lease, refuseIfAbandoned, renewIfLate } from "../leases/lease.js";
import { renewalThread } from "../leases/renewal-thread.js";
import { refuseOptions } from "../transport/arguments.js";
import type { Body, Calls } from "../transport/calls.js";
import { bootTime, notAfterNow } from "../transport/clock.js";
import { currentOwner, currentScope, withParentJob } from "../transport/context.js";
import {
  FencedError,
  mustResend,
  NeedsReconcileError,
  refused,
  RefusedError,
  UnavailableError,
  UnknownError,
  warn,
} from "../transport/errors.js";
import { sleep } from "../transport/signals.js";
import { clearTimeout, setTimeout } from "../transport/timers.js";
import { BegunWork } from "./begun-work.js";
import { markUndecided, settle, type SettleHook, settleRestored } from "./settle.js";

/** Servers do not store longer bodies, only their size and digest. */
export const BODY_BYTES_MAX = 256 << 10;
/** The default lease of an attempt. */
export const ATTEMPT_TTL_MS = 15_000;
/** The scope of a step is this prefix and its queue. */
export const STEP_SCOPE = "job-steps/";
/** The longest pause between two polls while another caller does the work. */
const POLL_EVERY_MS = 1000;
/** How long a process that is about to exit waits for a begin to be undone. */
const UNDO_MS = 800;

export interface RecordName {
  scope?: string;
  key: string;
}

interface Granted {
  attempt: string;
  attempt_no: number;
  attempt_ttl_ms: string;
  effect_key: string;
  after_unknown: boolean;
  may_have_run: boolean;
  since_restore_ms: string;
}

/** The result of an earlier attempt. */
export interface Replay {
  result: { status: number; headers: { name: string; value: string }[]; body?: string; body_bytes?: string };
  failed: boolean;
  unconfirmed: boolean;
  finished_ms: string;
  first_seen_ms: string;
  note: string;
}

/** Another caller's running attempt. */
interface InFlight {
  attempt: string;
  attempt_no: number;
  retry_after_ms: string;
}

type BeginResponse = { granted: Granted } | { replay: Replay } | { in_flight: InFlight };

/**
 * Starts an attempt for a key, or returns the stored result. While another caller does the work, it
 * waits for up to `waitMs`, and then throws an `InFlightError`.
 */
export async function begin(
  calls: Calls,
  name: RecordName,
  settings: Body,
  waitMs: number,
  hook: SettleHook | undefined,
  signal?: AbortSignal,
): Promise<Attempt | Replay> {
  calls = calls.active;
  const deadline = waitMs > 0 ? bootTime() + waitMs : 0;
  if (hook) settings = { ...settings, has_settle: true };

  let hasAskedHook = false;
  for (;;) {
    refuseIfAbandoned();
    const sent = notAfterNow();
    let response: BeginResponse;
    try {
      response = await beginOnce(calls, name, settings, signal);
    } catch (error) {
      // Any error of a step ends the attempt anyway.
      if (!("job_id" in settings)) currentScope()?.checkRefusal(error);
      if (!hook || !(error instanceof NeedsReconcileError)) throw error;

      // An earlier attempt's outcome is unknown. The hook gets one chance to decide it.
      if (hasAskedHook) throw markUndecided(error);
      const isDecided = await settle(calls, name, error, hook, signal);
      if (!isDecided) throw markUndecided(error);
      hasAskedHook = true;
      continue;
    }

    if ("granted" in response) {
      const { granted } = response;
      const attempt = await accept(calls, name, granted, sent, signal);
      // After the `await`, all the grants of one batch share a message to the thread.
      renewalThread.flush();
      refuseIfAbandoned(() => attempt.fail({ nothing_ran: true }));
      if (!hook || !granted.may_have_run) return attempt;

      // A restore may have lost this key's record. If the hook finds that the work has run, the
      // next begin returns the replay.
      const finding = await settleRestored(attempt, name, Number(granted.since_restore_ms), hook, signal);
      if (finding === "not-done") return attempt;
      continue;
    }

    if ("replay" in response) return response.replay;

    // Another caller is doing the work, so poll for its result.
    if (bootTime() >= deadline) throw inFlightError(name, recordLabel(name), response.in_flight);
    await sleep(Math.min(Number(response.in_flight.retry_after_ms), POLL_EVERY_MS), signal);
  }
}

function inFlightError(
  { key }: RecordName,
  label: string,
  { attempt, attempt_no, retry_after_ms }: InFlight,
): RefusedError {
  const detail = `attempt ${attempt_no} of ${label} is running`;
  const facts = { name: key, attempt, attempt_no: `${attempt_no}` };
  return refused({ code: "IN_FLIGHT", detail, facts, outcome: "none", retryable: true, retry_after_ms });
}

/** Confirms a late grant before the work starts, because another attempt may have replaced it. */
async function accept(calls: Calls, name: RecordName, granted: Granted, sent: number, signal?: AbortSignal) {
  const body = { ...name, attempt: granted.attempt };
  const renew = () => calls.read("/v1/idempotency:heartbeat", body, { signal });

  try {
    const since = await renewIfLate(sent, Number(granted.attempt_ttl_ms), renew);
    return new Attempt(calls, name, granted, since);
  } catch (error) {
    void undoLater(calls, name, () => calls.tryInBackground("/v1/idempotency:fail", { ...body, nothing_ran: true }));
    throw error;
  }
}

/** Makes one begin call. If that gets no response, it is undone in the background. */
async function beginOnce(calls: Calls, name: RecordName, settings: Body, signal?: AbortSignal): Promise<BeginResponse> {
  signal?.throwIfAborted();

  const id = calls.changeId();
  const { series, seq } = id.meta.series;
  const fields = { request: id.meta, waiter: `${series}-${seq}`, ...name, ...settings };
  // The undo repeats this body, perhaps after the handler has ended.
  const body = withParentJob("/v1/idempotency:begin", fields);

  let undone = Promise.resolve();
  try {
    return await calls.repeat<BeginResponse>("/v1/idempotency:begin", body, { signal });
  } catch (error) {
    const hadNoEffect = error instanceof RefusedError || error instanceof UnavailableError;
    if (!hadNoEffect) undone = undoBegin(calls, name, body);
    throw error;
  } finally {
    // The undo needs the request id, so that stays open until then.
    void undone.then(() => id.close());
  }
}

/** Undoes the attempt that a begin without a response may have been granted. */
async function undoBegin(calls: Calls, name: RecordName, body: Body): Promise<void> {
  const findUndo = async (): Promise<[string, Body]> => {
    // The same id gets the response to the first try, and keeps a late try from being applied.
    const begun = await calls.tryInBackground<{ granted?: Granted }>("/v1/idempotency:begin", body);
    if (begun?.granted) return ["/v1/idempotency:fail", { ...name, attempt: begun.granted.attempt, nothing_ran: true }];

    // After a long outage, the server has forgotten the id, but still knows the waiter's name.
    return ["/v1/idempotency:cancel-wait", { ...name, waiter: body.waiter }];
  };

  let undo: [string, Body] | undefined;
  await undoLater(calls, name, async () => {
    undo ??= await findUndo();
    const [path, request] = undo;
    return calls.tryInBackground(path, request);
  });
}

async function undoLater(calls: Calls, name: RecordName, undo: () => Promise<unknown>): Promise<void> {
  const keepAlive = setTimeout(() => {}, UNDO_MS);
  await calls.backlog.add(name.key, undo);
  clearTimeout(keepAlive);
}

/** The response to a report. */
export interface Reported {
  not_retained?: boolean;
}

/** How an attempt ends without success. */
export type Failure = { final: Body } | { retryable: true } | { nothing_ran: true } | { unknown: true; reason: string };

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
  /** @internal Whether an earlier attempt has an unknown outcome that nobody has decided. */
  readonly isAfterUnknown: boolean;
  /** @internal Called when the work is over, before its outcome is reported. */
  onReport: (() => void) | undefined;
  /** @internal A handler must not continue with an outcome that is not stored. */
  isStep = false;
  readonly #lease: Lease;
  readonly #calls: Calls;
  readonly #name: Body;
  readonly #label: string;
  readonly #owner = currentOwner();

  /** @internal `sent` is when the first try of the begin call was sent. */
  constructor(calls: Calls, name: RecordName, granted: Granted, sent: number) {
    this.effectKey = granted.effect_key;
    this.token = Number(granted.attempt);
    this.number = granted.attempt_no;
    this.isAfterUnknown = granted.after_unknown;
    this.#calls = calls;
    this.#label = recordLabel(name);
    this.#name = { attempt: granted.attempt, ...name };

    const ttlMs = Number(granted.attempt_ttl_ms);
    this.#lease = new Lease(this.#label, ttlMs, sent, this.#owner);

    // Only inside a job does the attempt survive a blocked event loop.
    const keepUntil = BegunWork.current()?.job?.keepUntil;
    const grantedMs = (beat: { attempt_ttl_ms: string }) => beat.attempt_ttl_ms;
    this.#lease.keepUntilRefused(calls, "/v1/idempotency:heartbeat", this.#name, grantedMs, keepUntil);
  }

  /** @internal */
  get lease(): Lease {
    return this.#lease;
  }

  /**
   * Aborted when the attempt is lost: another one may do the work. In a job's handler, an outage
   * causes that only with `onUnknown: "retry"` or `settle`.
   */
  get signal(): AbortSignal {
    this.#owner?.noteSignal();
    return this.#lease.signal;
  }

  /** Whether another attempt may do the work by now. Reads the clock. */
  get isLost(): boolean {
    this.#owner?.noteCheck();
    return this.#lease.lostReason() !== undefined;
  }

  /**
   * Throws a `LostError` if the attempt is lost. Reads the clock, so it is correct even after a
   * pause.
   */
  check(...rest: []): void {
    refuseOptions("check", rest);
    this.#owner?.noteCheck();
    this.#lease.check();
  }

  /**
   * @internal Stores the result. Throws a `FencedError` if another attempt has replaced this one.
   */
  complete(result: Body, shouldWait?: () => boolean): Promise<Reported> {
    return this.#report("complete", { result }, shouldWait);
  }

  /** @internal Ends the attempt without success. */
  fail(how: Failure, shouldWait?: () => boolean): Promise<Reported> {
    return this.#report("fail", how, shouldWait);
  }

  #leave(): void {
    this.#lease.end("it has ended");
  }

  /**
   * Reports the outcome. In an outage, it waits for one call, and then while `shouldWait` returns
   * true. After that it moves the report to the backlog, and throws an `UnknownError`.
   */
  async #report(verb: string, how: Body, shouldWait = () => false): Promise<Reported> {
    const calls = this.#calls;
    const path = `/v1/idempotency:${verb}`;
    const body = Object.assign(how, this.#name);

    this.onReport?.();
    this.#lease.outliveHandler();

    try {
      const reported = await calls.deliver<Reported>(path, body, shouldWait);
      this.#leave();
      return reported;
    } catch (error) {
      if (!mustResend(error)) {
        this.#leave();
        const isRecordGone = error instanceof FencedError && error.facts.state === "absent";
        if (!isRecordGone || this.isStep || how.final) throw error;

        // No other attempt exists, and an error would make the caller repeat the work.
        warn(`the outcome of \`${body.key}\` was not stored: a restore or a deletion removed its record`);
        return {};
      }

      // Heartbeats continue until the report arrives, so that no other caller repeats the work.
      const key = `${body.key}`;
      void calls.backlog.add(key, () => calls.tryInBackground(path, body)).then(() => this.#leave());

      // An `UnavailableError` would claim that nothing has changed, although the work has run.
      throw new UnknownError(`the report of ${this.#label}`, (error as Error).message, { cause: error });
    }
  }
}

/** The name of a step, and the effect key of its job; `undefined` for other records. */
export function stepOf({ scope, key }: RecordName): { name: string; effectKey: string } | undefined {
  const at = key.lastIndexOf("@");
  return scope?.startsWith(STEP_SCOPE) ? { name: key.slice(0, at), effectKey: key.slice(at + 1) } : undefined;
}

/** Names a record in messages. People know a step by its name and job, not by its key. */
export function recordLabel(record: RecordName): string {
  const step = stepOf(record);
  if (!step) return `\`${record.key}\``;

  const job = BegunWork.current()?.job;
  return job ? `step \`${step.name}\` of ${job.label}` : `step \`${step.name}\``;
}
