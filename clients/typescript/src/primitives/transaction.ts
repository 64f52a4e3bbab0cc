// Several changes in one step, or none.

import { JOB_OPTIONS, type JobOptions, mergeableJob, refuseSilentMerge } from "../jobs/enqueue.js";
import { Job } from "../jobs/job.js";
import { sendFenced, type WriteOptions } from "../leases/fence.js";
import type { LockGuard } from "../leases/lock.js";
import { noteBindings } from "../leases/session.js";
import { type IdempotencyKey, withCheckedKeys } from "../once/keys.js";
import { isPlainObject } from "../once/results.js";
import { checkOptions, content, type KnownOptions } from "../transport/arguments.js";
import type { Body, Calls } from "../transport/calls.js";
import { traceFields } from "../transport/tracing.js";
import { refuseMissingConditions } from "./conditions.js";
import { lockHeld, type WireRecord } from "./key-values.js";

/**
 * One condition, such as `{ key: { key: "a", value: "1" } }`. Those that are not described here
 * have the fields of the HTTP API.
 */
export type Condition = {
  /**
   * Compares one fact of a key, by default for equality. `version: 0` requires that it does not
   * exist, and `mod_revision: entry.revision` that it has not changed.
   */
  key?: { key: string; prefix?: boolean; relation?: "EQUAL" | "NOT_EQUAL" | "GREATER" | "LESS" } & (
    | { value: string }
    | { version: number }
    | { mod_revision: number }
    | { create_revision: number }
    | { session: string }
  );
  /** The counter is within these inclusive bounds. */
  counter?: { name: string; min?: number; max?: number };
  /** The work of this key has not been done. */
  not_done?: { key: IdempotencyKey; scope: string };
  /** Reverses the condition. Default: false. */
  not?: boolean;
} & {
  [fact in
    | "session_alive"
    | "lock_held"
    | "receipt_valid"
    | "attempt_valid"
    | "config"
    | "registered"
    | "schedule"]?: Body;
};

/**
 * One change, such as `{ put: { key: "a", value: "1" } }`. Those that are not described here have
 * the fields of the HTTP API.
 */
export type Change = {
  /** Writes a key. It is deleted when the session with the id `session` ends. */
  put?: { key: string; value: string | Uint8Array; session?: string };
  /** Deletes a key or, with `prefix`, all keys that begin with it. */
  delete?: { key: string; prefix?: boolean };
  /** Adds to a counter. Beyond `min` or `max`, the whole transaction throws a `ConflictError`. */
  counter_add?: { name: string; delta: number; min?: number; max?: number };
  /** Sets a counter. */
  counter_set?: { name: string; value: number };
  /** Adds a job, as `client.enqueue` does. */
  enqueue?: { queue: string; payload: unknown } & JobOptions;
  /** Completes a job. If another worker has it, the whole transaction throws a `FencedError`. */
  ack?: Job;
  /** Makes `ops` only the first time for this scope and key. Default of `retention_ms`: 30 days. */
  once?: { record: { key: IdempotencyKey; scope: string; retention_ms?: number }; ops?: readonly Change[] };
  /** A nested transaction. */
  txn?: { compares?: readonly Condition[]; then?: readonly Change[]; otherwise?: readonly Change[] };
} & {
  [call in
    | "range"
    | "counter_delete"
    | `job_${"enqueue" | "ack" | "nack" | "release" | "cancel"}`
    | `idempotency_${"begin" | "complete" | "fail" | "delete"}`
    | `reservation_${"confirm" | "cancel" | "extend"}`
    | `pool_${"create" | "resize" | "restock" | "return" | "delete"}`
    | `config_${"publish" | "rollback" | "promote" | "abort" | "delete"}`
    | `schedule_${"put" | "delete" | "pause" | "resume" | "run"}`
    | `lock_${"publish" | "release"}`
    | "session_end"
    | "reserve"
    | "sequence_next"]?: Body;
};

/** Conditions and changes that are applied in one step. A condition without a value is refused. */
export interface Transaction {
  /** Unless these locks and jobs are still held, nothing happens (`FencedError`). */
  require?: readonly (LockGuard | Job)[];
  /** If all these conditions are true, `then` runs. Otherwise `else` runs. */
  if?: readonly Condition[];
  /** The changes to make, in order. If one is refused, none happens. */
  then?: readonly Change[] | undefined;
  /** The changes to make if a condition is false. Default: none. */
  else?: readonly Change[] | undefined;
}

const TRANSACTION_FIELDS: KnownOptions<Transaction> = { require: "array", if: "array", then: "array", else: "array" };
/** The server refuses unknown fields in all other changes, which reach it unconverted. */
const ENQUEUE_FIELDS: KnownOptions<Required<Change>["enqueue"]> = { ...JOB_OPTIONS, queue: "other", payload: "other" };

const RAW_MERGE_HINT =
  "merge_key: a merge keeps only one payload, so say which. " +
  'Add on_duplicate: "REPLACE_PAYLOAD" to keep the newer one, or "RETURN_EXISTING" to keep the first';

/** What a transaction has done. */
export interface TransactionResult {
  /** Whether `then` happened. */
  succeeded: boolean;
  /** The replies to the changes, in the same order, with the names of the HTTP API. */
  replies: Record<string, Body>[];
  /** The first condition that was not true, and what the server found instead. */
  failed?: { index: number; message: string; facts: Record<string, string>; current?: WireRecord };
}

/** Sends a transaction, which also requires the locks of the enclosing blocks. */
export function transact(calls: Calls, transaction: Transaction, options: WriteOptions): Promise<TransactionResult> {
  const body = wire(transaction);
  noteBindings(body);

  return sendFenced(calls, transaction.require ?? [], options, (fences) => {
    const requires = [...body.requires, ...fences.map((lock_held) => ({ lock_held }))];
    return calls.change("/v1/txn:run", { ...body, requires }, options);
  });
}

function wire(transaction: Transaction): Body & { requires: Condition[] } {
  checkOptions("transaction", transaction, TRANSACTION_FIELDS);
  refuseMissingConditions(transaction);

  const { require = [], if: compares = [], then = [], else: otherwise = [] } = transaction;
  const copy = withCheckedKeys({ compares, then: then.map(wireChange), otherwise: otherwise.map(wireChange) }) as Body;
  addTraceFields(copy);
  return { requires: require.map(required), ...copy };
}

function wireChange({ enqueue, ack, ...change }: Change): Body {
  checkOptions("enqueue", enqueue, ENQUEUE_FIELDS);

  const { put, once, txn, job_enqueue } = change;
  for (const job of [job_enqueue?.jobs].flat()) refuseSilentMerge(job, RAW_MERGE_HINT);

  const body: Body = change;
  if (enqueue) body.job_enqueue = { queue: enqueue.queue, jobs: [mergeableJob(enqueue.payload, enqueue)] };
  if (ack) body.job_ack = { receipts: [ack.receipt] };
  if (put) body.put = { ...put, value: undefined, ...content("value", put.value) };
  if (once) body.once = { ...once, ops: once.ops?.map(wireChange) };
  if (txn) body.txn = { ...txn, then: txn.then?.map(wireChange), otherwise: txn.otherwise?.map(wireChange) };
  return body;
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

function required(guard: LockGuard | Job): Condition {
  guard.check();
  return guard instanceof Job ? { receipt_valid: guard.receipt } : { lock_held: lockHeld(guard) };
}
