// The outbox, with a real PostgreSQL, real drivers and `tenure relay`.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { mock, test } from "node:test";

import { context, createTraceState, trace } from "@opentelemetry/api";
import { NodeTracerProvider } from "@opentelemetry/sdk-trace-node";
import knex from "knex";
import pg from "pg";
import { addToOutbox, AttemptEndedError, type Handler, InvalidError, type OutboxOptions } from "tenure-client";

import { LONG } from "./patience.js";
import { ask, startRelay } from "./postgres.js";
import { Program, serve, soon, until } from "./server.js";

const DAY_MS = 86_400_000;

const { client, address } = await serve();
await startRelay(address);
new NodeTracerProvider().register();
mock.method(console, "error", () => {});

/** Runs work in a transaction, and commits it unless the work throws. */
async function inTransaction(work: (tx: pg.Client) => Promise<unknown>): Promise<void> {
  const tx = new pg.Client();
  await tx.connect();
  try {
    await tx.query("begin");
    await work(tx);
    await tx.query("commit");
  } finally {
    await tx.end();
  }
}

const add = (queue: string, payload: unknown, options?: OutboxOptions) =>
  inTransaction((tx) => addToOutbox(tx, queue, payload, options));

const sent = (queue: string) =>
  until(`the rows of ${queue} are sent`, () => ask(`select count(*) = 0 from tenure_outbox where queue = '${queue}'`));

/** Waits until the relay has sent all rows of a queue, and returns its jobs. */
async function relayed(queue: string): Promise<any[]> {
  await sent(queue);
  return (await client.change<any>("queues:receive", { queues: [queue], max: 10 })).jobs;
}

const payloads = async (queue: string) => (await relayed(queue)).map((job) => job.payload);

/** Runs one attempt at the next job of a queue. */
async function attempt(queue: string, handler: Handler): Promise<void> {
  const stop = new AbortController();
  const working = client.worker(queue, { signal: stop.signal, visibility: LONG }, (job) => {
    stop.abort();
    return handler(job);
  });
  await soon("the attempt", working);
}

const invalid = (message: RegExp) => (error: unknown) => error instanceof InvalidError && message.test(error.message);

test("only a committed row becomes a job", async () => {
  await inTransaction(async (tx) => {
    await addToOutbox(tx, "commits", "rolled back");
    await tx.query("rollback");
  });
  await add("commits", "committed");

  assert.deepEqual(await payloads("commits"), ["committed"]);
});

test("payloads are encoded as by enqueue", async () => {
  const largest = "ü".repeat(128 * 1024);

  for (const payload of ["", { to: "\0" }, Buffer.from("\ufeff✓"), largest]) await add("payloads", payload);

  assert.deepEqual(await payloads("payloads"), ["", '{"to":"\\u0000"}', "\ufeff✓", largest]);
});

test("two rows with one key become one job", async () => {
  await add("keys", "lamp", { key: 43 });
  await add("keys", "lamp", { key: 43 });

  assert.deepEqual(await payloads("keys"), ["lamp"]);
});

test("every option reaches the job", async () => {
  const plain = { key: "order-43", priority: -8, group: "ada", tenant: "shop", headers: { language: "de" } };
  const times = { at: new Date(), visibility: "1h", retention: "2d", expireAfter: "3d", keyRetention: "8d" };
  let stored: any;

  await inTransaction(async (tx) => {
    await addToOutbox(tx, "options", "", { ...plain, ...times, maxAttempts: 1000 });
    [stored] = (await tx.query("select options::json from tenure_outbox where queue = 'options'")).rows;
  });

  const [{ key, priority, group, tenant, headers, max_attempts, visibility_ms }] = await relayed("options");
  assert.deepEqual({ key, priority, group, tenant, headers }, plain);
  assert.deepEqual([max_attempts, visibility_ms], [1000, "3600000"]);
  // The API does not show these three on a job.
  const { retention_ms, ttl_ms, key_retention_ms } = stored.options;
  assert.deepEqual([retention_ms, ttl_ms, key_retention_ms], [2 * DAY_MS, 3 * DAY_MS, 8 * DAY_MS]);
});

test("a row is due at its time or after its delay, even in two years", async () => {
  const at = new Date(Date.now() + 730 * DAY_MS);

  await add("later", "at", { at });
  await add("later", "delay", { delay: "730d" });

  const dueAt = async (payload: string) =>
    Number(await ask(`select send_at_unix_ms from tenure_outbox where payload = '${payload}'`));
  const delayed = await dueAt("delay");
  assert.equal(await dueAt("at"), at.getTime());
  assert(at.getTime() <= delayed && delayed <= Date.now() + 730 * DAY_MS);
});

test("a row that is due at once leaves its time to the database", async () => {
  const insertRow = mock.fn(async (_row: object) => {});

  await addToOutbox({ insertRow }, "plain", "lamp", { delay: "0s" });

  // Only the context of the call's own span is left.
  const { options, ...row } = (insertRow.mock.calls[0]?.arguments[0] ?? {}) as { options: string };
  assert.deepEqual(row, { queue: "plain", payload: "lamp", job_key: null });
  assert.deepEqual(Object.keys(JSON.parse(options)), ["traceparent"]);
});

test("the worker's span joins the caller's trace", async () => {
  const traceId = "0af7651916cd43dd8448eb211c80319c";
  const request = { traceId, spanId: "b7ad6b7169203331", traceFlags: 1, traceState: createTraceState("shop=1") };
  let seen: unknown;

  await context.with(trace.setSpanContext(context.active(), request), () => add("traces", ""));
  await attempt("traces", () => {
    const span = trace.getActiveSpan()?.spanContext();
    seen = [span?.traceId, span?.traceState?.serialize()];
  });

  assert.deepEqual(seen, [traceId, "shop=1"]);
});

test("a bad job is refused before the database is touched", async () => {
  const insertRow = mock.fn(async () => {});
  const refuses = (message: RegExp, queue: string, payload: unknown, options?: object) =>
    assert.rejects(addToOutbox({ insertRow }, queue, payload, options), invalid(message));

  for (const queue of ["", "ü".repeat(128), "a\0"]) await refuses(/1 to 255 bytes/, queue, "");
  for (const payload of ["a\0", "\ud800", Buffer.from([0xff])]) await refuses(/UTF-8 text/, "bad", payload);
  await refuses(/256 KiB/, "bad", "a".repeat(256 * 1024 + 1));
  await refuses(/payload: give/, "bad", undefined);
  for (const options of [{ mergeKey: "index" }, { mergeUntil: "done" }, { onDuplicate: "error" }]) {
    await refuses(/has no such option.* key,/, "bad", "", options);
  }
  await refuses(/key:/, "bad", "", { key: undefined });
  await refuses(/at least 7 days/, "bad", "", { key: 1, keyRetention: "167h" });
  await refuses(/combined with `delay`/, "bad", "", { at: new Date(), delay: "1s" });
  for (const priority of [-9, 8, 0.5]) await refuses(/-8 to 7/, "bad", "", { priority });
  for (const maxAttempts of [0, 1001]) await refuses(/1 to 1000/, "bad", "", { maxAttempts });

  assert.equal(insertRow.mock.callCount(), 0);
});

test("a pool is refused, and so is its client outside of a transaction", async (t) => {
  const pool = new pg.Pool();
  const idle = await pool.connect();
  t.after(() => {
    idle.release();
    return pool.end();
  });

  // @ts-expect-error: the compiler refuses a pool too
  await assert.rejects(addToOutbox(pool, "pools", ""), invalid(/A pool has no transaction/));
  await assert.rejects(addToOutbox(idle, "pools", ""), invalid(/no open transaction/));
});

test("a handle of another kind is refused without being called", async (t) => {
  const database = knex({ client: "pg", connection: {} });
  t.after(() => database.destroy());
  const query = mock.fn();

  await database.transaction(async (trx) => {
    for (const handle of [trx, { query }, query, undefined]) {
      await assert.rejects(addToOutbox(handle as any, "handles", ""), invalid(/node-postgres .* or `{ insertRow }`/));
    }
  });

  assert.equal(query.mock.callCount(), 0);
});

test("an insertRow that drops its promise is refused", async () => {
  await assert.rejects(addToOutbox({ insertRow() {} } as any, "dropped", ""), invalid(/must return the promise/));
});

test("the error of the database reaches the caller", async () => {
  const adding = inTransaction(async (tx) => {
    await tx.query("set transaction read only");
    await addToOutbox(tx, "errors", "");
  });

  await assert.rejects(adding, /read-only transaction/);
});

test("a handler whose attempt has ended is refused", async () => {
  await client.enqueue("ended", "");
  let refusal: unknown;

  await attempt("ended", async (job) => {
    await job.step("charge", () => Promise.reject(new Error("the response was lost"))).catch(() => {});
    refusal = await add("restocks", "").catch((error) => error);
  });

  assert(refusal instanceof AttemptEndedError);
});

test("a key outside of a step must not precede a wait", async () => {
  const { id } = await client.enqueue("waits", "");

  await attempt("waits", async (job) => {
    await add("reminders", "", { key: job.id });
    await job.sleep("pause", "1h");
  });

  const { job } = await client.read<any>("jobs:get", { id });
  assert.match(job.attempts.at(-1).error, /`addToOutbox` with a key outside of a step/);
});

test("the programs of the guide run", async () => {
  const guide = readFileSync(join(import.meta.dirname, "../../../../docs/guides/outbox.md"), "utf8");
  await ask("create table orders (id text primary key)");

  for (const [, text = ""] of guide.matchAll(/```js\n(.*?)```/gs)) {
    const program = new Program(["--input-type=module", "-e", text], "survives", { DATABASE_URL: "" });
    assert.equal(await program.ended, 0, program.out);
  }

  assert.deepEqual(await payloads("shipments"), ['{"order":"43"}', '{"order":"44"}']);
});
