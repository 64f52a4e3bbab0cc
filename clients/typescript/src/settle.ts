// Settles an unknown outcome without a person, through a function that asks the provider.
//
// The decision names the attempt that was checked, so it cannot affect a later one. Only an
// explicit `not-done` lets the work run again: a function that throws or forgets to return has not
// decided.

import type { RecordName } from "./attempt.js";
import type { Body, Calls } from "./calls.js";
import { InvalidError, type NeedsReconcileError, RefusedError, warn } from "./errors.js";
import { describeError } from "./outcome.js";
import { alive } from "./signals.js";

/** An attempt whose outcome is unknown. */
export interface UnknownAttempt {
  key: string;
  /** The key that the attempt had for other systems. */
  effectKey: string;
  /** 1 for the first attempt. */
  number: number;
  /** Its error or its response's status. Empty if its process died or lost contact. */
  reason: string;
  /** The time since the attempt began. */
  ageMs: number;
}

/**
 * What a `settle` function has found. A request that timed out may still be under way at the
 * provider, so return `not-done` only if `ageMs` rules that out.
 */
export type Settlement<T> = { outcome: "done"; result: T } | { outcome: "not-done" } | { outcome: "undecided" };

/** A user's `settle` function, and the conversion of its result for the API. */
export interface SettleHook {
  ask(attempt: UnknownAttempt): Settlement<unknown> | Promise<Settlement<unknown>>;
  encode(result: unknown): Body;
}

interface WireRecord {
  state: string;
  attempt: string;
  attempt_no: number;
  effect_key: string;
  reason: string;
  since_ms: string;
}

const DECIDED_ELSEWHERE = ["CONFLICT", "FENCED", "NOT_FOUND", "IN_FLIGHT"];

/** Validates the options for unknown outcomes, and returns the API's `on_unknown`. */
export function unknownPolicy(options: { onUnknown?: string | undefined; settle?: unknown }): string {
  if ("onDeath" in options) throw new InvalidError("onDeath: this option is now called onUnknown");
  const policy = (options.onUnknown ?? "ask").toUpperCase();
  if (options.settle === undefined) return policy;
  if (typeof options.settle !== "function") throw new InvalidError("settle: give a function that checks the outcome");
  if (policy === "ASK") return policy;
  throw new InvalidError('settle: it would never be called. Use it with onUnknown "ask", and without a profile');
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
    if (record.attempt !== attempt || !["needs-reconcile", "abandoned"].includes(record.state)) return true;
    const decision = await decide(hook, name.key, record);
    if (decision === undefined) return false;
    await calls.change("/v1/idempotency:reconcile", { ...name, attempt, ...decision }, { signal });
    return true;
  } catch (error) {
    signal?.throwIfAborted();
    if (error instanceof RefusedError && DECIDED_ELSEWHERE.includes(error.code)) return true;
    warn(`\`${name.key}\` could not be settled: ${describeError(error)}`);
    return false;
  }
}

async function decide(hook: SettleHook, key: string, record: WireRecord): Promise<Body | undefined> {
  const { effect_key: effectKey, attempt_no: number, reason, since_ms } = record;
  try {
    const found = await alive(() => hook.ask({ key, effectKey, number, reason, ageMs: Number(since_ms) }));
    if (found?.outcome === "done") return { complete: hook.encode(found.result) };
    if (found?.outcome === "not-done") return { release: true };
    if (found?.outcome === "undecided") return undefined;
    throw new InvalidError('return an object whose `outcome` is "done", "not-done" or "undecided"');
  } catch (error) {
    warn(`the settle function failed for \`${key}\`: ${describeError(error)}`);
    return undefined;
  }
}
