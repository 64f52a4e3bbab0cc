// The outbox: a table in the caller's database. `tenure relay` turns its committed rows into jobs.
//
// No server sees a row while the caller can still roll back, so this file checks the likely
// mistakes itself. The relay marks any other bad row as refused.

import { isUtf8 } from "node:buffer";

import { type KnownOptions, optionsOf } from "../transport/arguments.js";
import type { Body } from "../transport/calls.js";
import { currentScope } from "../transport/context.js";
import { InvalidError } from "../transport/errors.js";
import { messagingSpan, traceFields } from "../transport/tracing.js";
import { checkPayloadSize, DELIVERY_OPTIONS, type JobOptions, newJob } from "./enqueue.js";
import { OUTBOX_CALL } from "./repeats.js";

const QUEUE_BYTES_MAX = 255;
/** How long a key must catch a row that the relay sends again. */
const KEY_RETENTION_MIN_MS = 7 * 86_400_000;
/** The fields of the column `options`. The relay refuses a row with any other field. */
const OPTION_FIELDS = [
  "priority",
  "group",
  "tenant",
  "max_attempts",
  "visibility_ms",
  "retention_ms",
  "key_retention_ms",
  "ttl_ms",
  "headers",
  "traceparent",
  "tracestate",
];

/**
 * The options of `addToOutbox`. Unlike in `enqueue`, `delay` and `at` may be more than 366 days
 * ahead, `expireAfter` counts from that time, and `keyRetention` must be at least 7 days.
 */
export type OutboxOptions = Omit<JobOptions, "mergeKey" | "mergeUntil" | "onDuplicate">;

const OUTBOX_OPTIONS: KnownOptions<OutboxOptions> = {
  ...DELIVERY_OPTIONS,
  at: "object",
  key: "other",
  keyRetention: "other",
};

/** A client of node-postgres 8.21 or later, such as the result of `pool.connect()`, but no pool. */
export interface PostgresClient {
  /** Inserts the row. */
  query(statement: string, values: unknown[]): Promise<unknown>;
  /** Shows whether a transaction is open. */
  getTransactionStatus(): string | null;
}

/**
 * Connects `addToOutbox` to any other database library. It is an object because the transactions of
 * Knex and postgres.js are functions, and must not be mistaken for it.
 */
export interface OutboxWriter {
  /** Inserts the row into `tenure_outbox`. Nothing can check that it uses your transaction. */
  insertRow(row: OutboxRow): PromiseLike<unknown>;
}

/** A row of the table `tenure_outbox`. Its other columns have defaults. */
export type OutboxRow = {
  /** The name of the job's queue. */
  queue: string;
  /** The job's payload. */
  payload: string;
  /** The option `key`. */
  job_key: string | null;
  /** The other options and the trace context, as JSON. */
  options: string | null;
  /** When the row is due. It is absent if the row is due at once. */
  send_at_unix_ms?: number;
};

/**
 * Adds a job to the table `tenure_outbox`, inside your transaction. If you commit, `tenure relay`
 * enqueues the job. The call makes no request to Tenure.
 *
 * A payload that is not text or bytes becomes JSON. Text and bytes must be UTF-8 without NUL.
 */
export async function addToOutbox(
  tx: PostgresClient | OutboxWriter,
  queue: string,
  payload: unknown,
  ...rest: [options?: OutboxOptions]
): Promise<void> {
  const options = optionsOf("addToOutbox", rest, OUTBOX_OPTIONS);
  const writer = writerOf(tx);
  const job = newJob(payload, options);
  checkQueue(queue);
  checkOptions(options, job);
  const text = payloadText(job);

  const span = messagingSpan("send", queue);
  await span.endAfter(async () => {
    currentScope()?.admit(OUTBOX_CALL, { queue, key: job.key });

    // The job carries this span's context to its worker.
    const trace = span.run(() => traceFields(options.headers));
    const row = newRow(queue, text, { ...job, ...trace });

    // Some libraries run a query only when it is awaited, so a lost promise would be a lost job.
    const inserted = span.run(() => writer.insertRow(row));
    if (typeof inserted?.then !== "function") {
      throw new InvalidError("insertRow must return the promise of its insert. Roll back the transaction");
    }
    await inserted;
  });
}

function writerOf(tx: Partial<PostgresClient & OutboxWriter> | undefined): OutboxWriter {
  if (typeof tx?.insertRow === "function") return tx as OutboxWriter;

  // Many handles have a `query`, but only a client of node-postgres also reports its status.
  if (typeof tx?.query !== "function" || typeof tx.getTransactionStatus !== "function") {
    throw new InvalidError(
      "tx: give a client of node-postgres 8.21 or later, or `{ insertRow }` for any other library. " +
        "A pool has no transaction: use the client that `pool.connect()` returns",
    );
  }
  if (tx.getTransactionStatus() !== "T") {
    throw new InvalidError('tx: this client has no open transaction, or it has failed. Await `query("begin")` first');
  }
  return { insertRow: (row) => insertIntoPostgres(tx as PostgresClient, row) };
}

function insertIntoPostgres(client: PostgresClient, row: OutboxRow): Promise<unknown> {
  const columns = Object.keys(row);
  const placeholders = columns.map((_, index) => `$${index + 1}`);
  const statement = `insert into tenure_outbox (${columns.join(", ")}) values (${placeholders.join(", ")})`;
  return client.query(statement, Object.values(row));
}

function checkQueue(queue: string): void {
  const bytes = typeof queue === "string" ? Buffer.byteLength(queue) : 0;
  if (bytes === 0 || bytes > QUEUE_BYTES_MAX || queue.includes("\0")) {
    throw new InvalidError(`queue: names must be 1 to ${QUEUE_BYTES_MAX} bytes long and cannot contain NUL`);
  }
}

function checkOptions(options: JobOptions, job: Body): void {
  if (typeof job.key_retention_ms === "number" && job.key_retention_ms < KEY_RETENTION_MIN_MS) {
    throw new InvalidError("keyRetention: the outbox needs at least 7 days, because a row may be sent twice");
  }
  if (options.at !== undefined && options.delay !== undefined) {
    throw new InvalidError("at: it cannot be combined with `delay`. Remove one of them");
  }

  checkRange("priority", options.priority, -8, 7);
  checkRange("maxAttempts", options.maxAttempts, 1, 1000);
}

function checkRange(name: string, value: number | undefined, min: number, max: number): void {
  if (value === undefined || (Number.isInteger(value) && value >= min && value <= max)) return;
  throw new InvalidError(`${name}: give an integer from ${min} to ${max}, not ${value}`);
}

function payloadText(job: Body): string {
  const isText = typeof job.payload === "string";
  const bytes = isText ? Buffer.from(job.payload as string) : Buffer.from(job.payload_bytes as string, "base64");
  checkPayloadSize(job);

  // Half of a surrogate pair does not survive the encoding.
  const text = bytes.toString();
  const isValid = isText ? text === job.payload : isUtf8(bytes);
  if (!isValid || text.includes("\0")) {
    throw new InvalidError("payload: the outbox needs UTF-8 text without NUL. Encode other data, as with base64");
  }
  return text;
}

function newRow(queue: string, payload: string, job: Body): OutboxRow {
  const options = JSON.stringify(Object.fromEntries(OPTION_FIELDS.map((name) => [name, job[name]])));
  const key = job.key as string | undefined;
  const row: OutboxRow = { queue, payload, job_key: key ?? null, options: options === "{}" ? null : options };

  if (job.run_at_unix_ms) row.send_at_unix_ms = job.run_at_unix_ms as number;
  if (job.delay_ms) row.send_at_unix_ms = Date.now() + (job.delay_ms as number);
  return row;
}
