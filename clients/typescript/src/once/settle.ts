// Settles an unknown outcome without a person, through a function that asks the provider.
//
// The decision names the attempt that was checked, so it cannot affect a later one. Only an
// explicit `not-done` lets the work run again: a function that throws or forgets to return has not
// decided.
//
// A restore may have lost the record of any key. So for a period after it, the function is also
// asked before new work, under the attempt that would do that work.

import { checkOptions, type KnownOptions } from "../transport/arguments.js";
import type { Body, Calls } from "../transport/calls.js";
import { type Duration, FOREVER_MS, retentionMillis } from "../transport/duration.js";
import {
  InvalidError,
  mustResend,
  type NeedsReconcileError,
  refused,
  RefusedError,
  warn,
} from "../transport/errors.js";
import { alive } from "../transport/signals.js";
import { describeError, isInstance, withCauses } from "../transport/thrown.js";
import { type Attempt, recordLabel, type RecordName } from "./record.js";

/** An attempt whose outcome is unknown. */
export interface UnknownAttempt {
  /** The key of `once` as text, or the request's idempotency key. */
  key: string;
  /** The key that the attempt had for other systems. */
  effectKey: string;
  /** 1 for the first attempt. */
  number: number;
  /** Its error or its response's status. Empty if its process died or lost contact. */
  reason: string;
  /**
   * The time since the attempt reported its error or its lease ended, or since a later restore of
   * the cluster.
   */
  ageMs: number;
}

/**
 * What a `settle` function has found. A request that timed out may still be under way at the
 * provider, so return `not-done` only if `ageMs` rules that out.
 *
 * `failed` stores an error or a message, and callers get a `FailedError`. The middleware does not
 * accept it: return `done` with the response instead.
 */
export type Settlement<T> =
  | { outcome: "done"; result: T }
  | { outcome: "failed"; error: Error | string; type?: string; code?: string }
  | { outcome: "not-done" }
  | { outcome: "undecided" };

/** A step may be done without a result. */
type Finding = Settlement<unknown> | { outcome: "done"; result?: never };

type FieldOf<Union> = Union extends unknown ? keyof Union : never;
const FINDING_FIELDS: KnownOptions<Partial<Record<FieldOf<Finding>, unknown>>> = {
  outcome: "other",
  result: "other",
  error: "other",
  type: "other",
  code: "other",
};

/** A user's `settle` function, and the conversion of its result for the API. */
export interface SettleHook {
  ask(attempt: UnknownAttempt): Finding | Promise<Finding>;
  encode(found: { result?: unknown }): Body;
  encodeFailure(error: unknown, given: { type?: string; code?: string }): Body;
}

export interface WireRecord {
  state: string;
  attempt: string;
  attempt_no: number;
  effect_key: string;
  reason: string;
  since_ms: string;
}

const DECIDED_ELSEWHERE = ["CONFLICT", "FENCED", "NOT_FOUND", "IN_FLIGHT"];
/** When a caller should retry work that may have run before a restore. */
const UNDECIDED_PAUSE_MS = 5000;

/** Validates the options for unknown outcomes, and returns the API's `on_unknown`. */
export function unknownPolicy(options: { onUnknown?: string | undefined; settle?: unknown }): string {
  const policy = (options.onUnknown ?? "ask").toUpperCase();
  if (options.settle === undefined || policy === "ASK") return policy;
  throw new InvalidError('settle: it would never be called. Use it with onUnknown "ask", and without a profile');
}

/** Validates the option `retryFor`, and returns the API's `retry_for_ms`. */
export function retryPeriodMillis(options: {
  onUnknown?: string | undefined;
  retryFor?: Duration | number | undefined;
}): number | undefined {
  const ms = retentionMillis(options.retryFor, "retryFor");
  if (ms === undefined) return undefined;

  if (unknownPolicy(options) !== "RETRY") {
    throw new InvalidError('retryFor: it has no effect without onUnknown "retry", so remove it');
  }
  if (ms < 1000 || ms > FOREVER_MS) {
    throw new InvalidError("retryFor: use between a second and 100 years, or Infinity for no limit");
  }
  return ms;
}

/** Asks the hook about the attempt in `refusal`. Returns whether its outcome is now decided. */
export async function settle(
  calls: Calls,
  name: RecordName,
  refusal: NeedsReconcileError,
  hook: SettleHook,
  signal: AbortSignal | undefined,
): Promise<boolean> {
  const { attempt } = refusal.facts;
  try {
    const { record } = await calls.read<{ record: WireRecord }>("/v1/idempotency:get", { ...name }, { signal });
    // An attempt that allowed a retry is `abandoned`, but this caller has not allowed one.
    const isStillUnknown = record.attempt === attempt && ["needs-reconcile", "abandoned"].includes(record.state);
    if (!isStillUnknown) return true;

    const decision = await decide(hook, name, unknownAttemptOf(name.key, record));
    if (decision === undefined) return false;

    await calls.change("/v1/idempotency:reconcile", { ...name, attempt, ...decision }, { signal });
    return true;
  } catch (error) {
    signal?.throwIfAborted();
    if (error instanceof RefusedError && DECIDED_ELSEWHERE.includes(error.code)) return true;
    warn(`${recordLabel(name)} could not be settled: ${describeError(error)}`);
    return false;
  }
}

/**
 * Asks the hook about work whose record a restore may have lost. The attempt stays open only after
 * `not-done`. Without a decision, this throws an `InFlightError`.
 */
export async function settleRestored(
  attempt: Attempt,
  name: RecordName,
  ageMs: number,
  hook: SettleHook,
  signal: AbortSignal | undefined,
): Promise<"done" | "not-done"> {
  const { key } = name;
  const { effectKey, number } = attempt;
  const reason = "the cluster was restored from a backup";
  const decision = await decide(hook, name, { key, effectKey, number, reason, ageMs });

  const isWanted = () => !attempt.isLost && !signal?.aborted;
  if (decision?.release && isWanted()) return "not-done";

  // The work has run before, so store its outcome under this attempt.
  if (decision && !decision.release) {
    try {
      if (decision.complete) await attempt.complete(decision.complete, isWanted);
      if (decision.fail) await attempt.fail({ final: decision.fail }, isWanted);
      return "done";
    } catch (error) {
      // The backlog delivers the result.
      if (mustResend(error)) throw error;
      warn(`${recordLabel(name)} could not be settled: ${describeError(error)}`);
    }
  }

  // Withdraw the attempt. Any other end would count as a decision.
  await attempt.fail({ nothing_ran: true }, isWanted).catch(() => {});
  signal?.throwIfAborted();

  const detail = `${recordLabel(name)} may have run before the cluster was restored, and settle has not decided: try again later`;
  const retry = { retryable: true, retry_after_ms: `${UNDECIDED_PAUSE_MS}` };
  throw markUndecided(refused({ code: "IN_FLIGHT", detail, facts: { name: key }, outcome: "none", ...retry }));
}

/** Marks a refusal that lasts only until a `settle` function has decided. */
export function markUndecided(error: RefusedError): RefusedError {
  Object.assign(error.facts, { undecided: "true" });
  return error;
}

/** Whether an error or one of its causes has that mark. */
export function isUndecided(thrown: unknown): boolean {
  return withCauses(thrown).some((error) => isInstance(error, RefusedError) && error.facts.undecided === "true");
}

export function unknownAttemptOf(key: string, record: WireRecord): UnknownAttempt {
  const { effect_key: effectKey, attempt_no: number, reason, since_ms } = record;
  return { key, effectKey, number, reason, ageMs: Number(since_ms) };
}

/** Calls the hook, and returns its answer as fields of the reconcile call, if it has decided. */
export async function decide(
  hook: SettleHook,
  name: RecordName,
  unknown: UnknownAttempt,
): Promise<{ complete?: Body; fail?: Body; release?: true } | undefined> {
  try {
    const found = await alive(() => hook.ask(unknown));
    if (found?.outcome) checkOptions("its answer", found, FINDING_FIELDS);

    if (found?.outcome === "done") return { complete: hook.encode(found) };
    if (found?.outcome === "failed") return { fail: hook.encodeFailure(found.error, found) };
    if (found?.outcome === "not-done") return { release: true };
    if (found?.outcome === "undecided") return undefined;
    throw new InvalidError('return an object whose `outcome` is "done", "failed", "not-done" or "undecided"');
  } catch (error) {
    warn(`the settle function failed for ${recordLabel(name)}: ${describeError(error)}`);
    return undefined;
  }
}
