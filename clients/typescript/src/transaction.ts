// Several changes in one step, or none.

import type { Body } from "./calls.js";
import type { LockGuard } from "./lock.js";
import { lockHeld, type WireRecord } from "./keys.js";
import { withCheckedKeys } from "./once-keys.js";
import { Job } from "./queue.js";
import { isPlainObject } from "./results.js";
import { traceFields } from "./tracing.js";

/**
 * One condition, with the names of the HTTP API: `{ key: { key: "a", value: "1" } }` compares the
 * value of a key, and `{ key: { key: "a", version: 0 } }` requires that it does not exist.
 * `{ key: { key: "a", mod_revision: entry.revision } }` requires that it has not changed.
 */
export type Condition = {
  [fact in
    | "key"
    | "session_alive"
    | "lock_held"
    | "not_done"
    | "receipt_valid"
    | "attempt_valid"
    | "counter"
    | "config"
    | "registered"
    | "schedule"]?: Body;
} & { not?: boolean };

/** One change, with the name of its call and its body: `{ put: { key: "a", value: "1" } }`. */
export type Change = {
  [call in
    | `${"put" | "delete" | "range" | "once" | "txn"}`
    | `counter_${"add" | "set" | "delete"}`
    | `job_${"enqueue" | "ack" | "nack" | "release" | "cancel"}`
    | `idempotency_${"begin" | "complete" | "fail" | "checkpoint" | "delete"}`
    | `reservation_${"confirm" | "cancel" | "extend"}`
    | `pool_${"create" | "resize" | "restock" | "return" | "delete"}`
    | `config_${"publish" | "rollback" | "promote" | "abort" | "delete"}`
    | `schedule_${"put" | "delete" | "pause" | "resume" | "run"}`
    | `lock_${"publish" | "release"}`
    | "session_end"
    | "reserve"
    | "sequence_next"]?: Body;
};

export interface Transaction {
  /** Unless these locks and jobs are still held, nothing happens (`FencedError`). */
  require?: readonly (LockGuard | Job)[] | undefined;
  /** If all these conditions are true, `then` runs. Otherwise `else` runs. */
  if?: readonly Condition[] | undefined;
  then?: readonly Change[] | undefined;
  else?: readonly Change[] | undefined;
}

export interface TransactionResult {
  /** Whether `then` happened. */
  succeeded: boolean;
  /** The replies to the changes, in the same order, with the names of the HTTP API. */
  replies: Record<string, Body>[];
  /** The first condition that was not true, and what the server found instead. */
  failed?: { index: number; message: string; facts: Record<string, string>; current?: WireRecord };
}

export function wire(transaction: Transaction): Body {
  const { require = [], if: compares = [], then = [], else: otherwise = [] } = transaction;
  const copy = withCheckedKeys({ compares, then, otherwise }) as Body;
  addTraceFields(copy);
  return { requires: require.map(required), ...copy };
}

/** Adds the current trace context to each new job that has none, even in nested changes. */
// biome-ignore lint/suspicious/noExplicitAny: only the server checks the shape of changes
function addTraceFields(body: any): void {
  for (const change of [body?.then, body?.otherwise, body?.ops].flat()) {
    if (!isPlainObject(change)) continue;
    const { txn, once, job_enqueue } = change as { txn?: unknown; once?: unknown; job_enqueue?: { jobs?: unknown } };
    if (txn ?? once) addTraceFields(txn ?? once);
    for (const job of [job_enqueue?.jobs].flat()) {
      // Only plain objects were copied. Any other object still belongs to the caller.
      if (!isPlainObject(job) || job.traceparent || job.tracestate) continue;
      Object.assign(job, traceFields(job.headers as object | undefined));
    }
  }
}

function required(it: LockGuard | Job): Condition {
  it.check();
  return it instanceof Job ? { receipt_valid: it.receipt } : { lock_held: lockHeld(it) };
}
