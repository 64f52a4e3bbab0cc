// The results, keys and retention of `once`.

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { inspect } from "node:util";

import { Client, FailedError, InvalidError, NeedsReconcileError, NotRetainedError } from "tenure-client";
import type { UnknownAttempt } from "tenure-client";

import { nowhere, serve, serveRestored, TestProxy } from "./server.js";

const { client, address } = await serve();
const twice = () => assert.fail("the work runs twice");

test("results keep their type", async () => {
  const texts = ["42", "", "null", "Grüße 🎉", "\udcff", "x".repeat(256 << 10)];
  const bytes = [Buffer.from("42"), Buffer.alloc(0), Buffer.from([255])];
  const values = [...texts, ...bytes, 42, 0.5, false, null, undefined, [], { ids: ["ch_7", null] }];
  for (const [type, value] of values.entries()) {
    assert.deepEqual((await client.once({ type }, { scope: "" }, () => value)).result, value);
    assert.deepEqual((await client.once({ type }, { scope: "" }, twice)).result, value);
  }
});

test("options after the work are refused instead of ignored", async () => {
  // @ts-expect-error: only plain JavaScript can make this mistake.
  const call = client.once("misplaced", twice, { scope: "", onUnknown: "retry" });

  await assert.rejects(call, { name: "InvalidError", message: /options before the function/ });
});

test("the first caller gets what later ones get", async () => {
  const stored = { at: "1970-01-01T00:00:00.000Z" };
  assert.deepEqual(
    (await client.once("date", { scope: "" }, () => ({ at: new Date(0), by: undefined }))).result,
    stored,
  );
  assert.deepEqual((await client.once("date", { scope: "" }, twice)).result, stored);
});

test("a result that was not stored fails only callers that read it", async () => {
  const circle: { self?: unknown } = {};
  circle.self = circle;
  const nested = [[NaN], { tags: new Set([1]) }, { file: Buffer.from("a") }, { call: twice }];
  const values = [...nested, circle, 5n, new Map([[1, 2]]), new (class Charge {})(), "x".repeat(300_000)];
  for (const [lost, value] of values.entries()) {
    const warned = once(process, "warning");
    assert.equal((await client.once({ lost }, { scope: "", onUnknown: "retry" }, () => value)).result, value);
    assert.match((await warned)[0].message, /later callers will not get its result/);
    const later = await client.once({ lost }, { scope: "", onUnknown: "retry" }, twice);
    assert.equal(inspect(later), "{ ran: false, unconfirmed: false }");
    assert.equal(JSON.parse(JSON.stringify(later)).ran, false);
    assert.throws(() => later.result, NotRetainedError);
  }
});

test("a failed command is an error", async () => {
  for (const [script, output] of [
    ["echo no", Buffer.from("no\n")],
    ["seq 100000", undefined],
  ] as const) {
    const env = { ...process.env, TENURE_ENDPOINTS: address };
    const words = ["once", script, "sh", "-c", `${script}; exit 3`];
    assert.equal(spawnSync(process.env.TENURE as string, words, { env }).status, 3);
    const error = await client.once(script, { scope: "" }, twice).catch((error: unknown) => error);
    assert(error instanceof FailedError);
    assert.deepEqual([error.status, error.output], [3, output]);
  }
});

test("the hint for a stored failure names its scope", async () => {
  const run = (command: string) => {
    const env = { ...process.env, TENURE_ENDPOINTS: address };
    return spawnSync("sh", ["-c", command.replace("tenure", '"$TENURE"')], { env }).status;
  };
  assert.equal(run("tenure once 'step 1' --scope 'my shop' false"), 1);

  const { message } = await client.once("step 1", { scope: "my shop" }, twice).catch((error) => error);
  assert.equal(run(`${/`(tenure once .*)`/.exec(message)?.[1]}`), 0, message);

  assert((await client.once("step 1", { scope: "my shop" }, () => {})).ran);
});

test("a refund does not get the receipt of its charge", async () => {
  const charge = await client.once("order-48", { scope: "charge" }, ({ effectKey }) => effectKey);
  const refund = await client.once("order-48", { scope: "refund" }, ({ effectKey }) => effectKey);

  assert(refund.ran);
  assert.notEqual(refund.result, charge.result);
  assert.equal((await client.once("order-48", { scope: "charge" }, twice)).result, charge.result);
});

test("work without a scope is refused before any request", async () => {
  const away = new Client({ endpoints: nowhere });
  const refusal = { name: "InvalidError", message: /has run before, give { scope: "" }.*never changes/ };

  // @ts-expect-error: the types require the scope too.
  await assert.rejects(away.once("order-48", twice), refusal);
  for (const scope of [undefined, null, 7] as any[]) {
    const record = { scope, key: "order-48" };
    await assert.rejects(away.once("order-48", { scope }, twice), refusal);
    await assert.rejects(away.transaction({ then: [{ once: { record } }] }), refusal);
    await assert.rejects(away.transaction({ then: [{ idempotency_begin: record }] }), refusal);
    await assert.rejects(away.transaction({ if: [{ not_done: record }] }), refusal);
  }
});

test("the empty scope finds the record and the effect key of work that began without a scope", async () => {
  const key = "unscoped";
  const { granted } = await client.change<any>("idempotency:begin", { key });
  await client.change("idempotency:fail", { key, attempt: granted.attempt, unknown: true });

  const settle = ({ effectKey }: UnknownAttempt) => ({ outcome: "done" as const, result: effectKey });
  const { result } = await client.once(key, { scope: "", settle }, twice);

  assert.equal(result, granted.effect_key);
});

test("a later call extends the retention", async () => {
  const record = async () => (await client.read<any>("idempotency:get", { key: "kept" })).record;
  await client.once("kept", { scope: "", retention: "1d" }, () => {});
  await client.once("kept", { scope: "" }, twice);
  assert.equal((await record()).retention_ms, "86400000");
  await client.once("kept", { scope: "", retention: Infinity }, twice);
  assert.equal((await record()).retention_ms, "3155760000000");
});

test("keys follow the rules of all clients", async () => {
  const shared = readFileSync(
    join(import.meta.dirname, "../../../../tests/clients/conformance/idempotency.json"),
    "utf8",
  );
  for (const { key, valid } of JSON.parse(shared).once_keys) {
    const done = client.once(key, { scope: "" }, () => {});
    await (valid ? done : assert.rejects(done, InvalidError, key));
  }
});

test("a fingerprint is JSON with sorted keys, and another one is refused", async () => {
  await client.once("printed", { scope: "", fingerprint: { to: [{ b: "é", a: null }], 9: 1, 10: 2 } }, () => {});
  const text = '{"10":2,"9":1,"to":[{"a":null,"b":"é"}]}';
  for (const fingerprint of [text, Buffer.from(text)]) await client.once("printed", { scope: "", fingerprint }, twice);
  await assert.rejects(client.once("printed", { scope: "", fingerprint: 0 }, twice), { name: "MismatchError" });
  await assert.rejects(client.once("printed", { scope: "", fingerprint: new Map() }, twice), InvalidError);
});

test("integers are keys", async () => {
  for (const key of [0, 7, 2n ** 70n]) {
    assert((await client.once(key, { scope: "" }, () => {})).ran);
    assert(!(await client.once(String(key), { scope: "" }, twice)).ran);
  }
});

test("a key made by mistake is refused wherever it is used", async () => {
  const away = new Client({ endpoints: nowhere, timeout: "100ms" });
  const objects = [{}, { user: { id: 1 } }, [1], new Set([1]), new Date(), Promise.resolve(1), twice];
  for (const key of [...objects, undefined, null, NaN, 0.5, 2 ** 53, true, "user-undefined"] as any[]) {
    const job = { job_enqueue: { queue: "mails", jobs: [{ key }] } };
    for (const call of [
      () => away.once(key, { scope: "" }, twice),
      () => away.once({ mail: "welcome", user: key }, { scope: "" }, twice),
      () => away.enqueue("mails", "", { key }),
      () => away.enqueue("mails", "", { mergeKey: key ?? "" }),
      () => away.reserve("concert", { key }, twice),
      () => away.transaction({ then: [{ reserve: { key } }] }),
      () => away.transaction({ then: [{ once: { record: { scope: "", key } } }] }),
      () => away.transaction({ if: [{ not_done: { scope: "", key } }] }),
      () => away.transaction({ else: [{ txn: { then: [job] } }] }),
    ]) {
      await assert.rejects(call, InvalidError, inspect(key));
    }
  }
});

const timeOut = (key: string) =>
  assert.rejects(
    client.once(key, { scope: "" }, () => Promise.reject(new Error("late"))),
    /late/,
  );

test("settle gets the facts, and its result is stored", async () => {
  await timeOut("found");
  const { record } = await client.read<any>("idempotency:get", { key: "found" });
  const settle = (result: UnknownAttempt) => ({ outcome: "done", result }) as const;
  const { ran, result } = await client.once("found", { scope: "", settle }, twice);
  const { ageMs, ...facts } = result as UnknownAttempt;
  assert(!ran && ageMs >= 0);
  assert.deepEqual(facts, { key: "found", effectKey: record.effect_key, number: 1, reason: "Error: late" });
  assert.deepEqual((await client.once("found", { scope: "" }, twice)).result, result);
});

test("only an explicit not-done from settle runs the work again", async () => {
  await timeOut("unclear");
  const undecided: any[] = [() => ({ outcome: "undecided" }), () => {}, () => false, () => Promise.reject("down")];
  for (const settle of undecided)
    await assert.rejects(client.once("unclear", { scope: "", settle }, twice), NeedsReconcileError);
  assert((await client.once("unclear", { scope: "", settle: async () => ({ outcome: "not-done" }) }, () => {})).ran);
});

test("a slow settle cannot release a later attempt", async (t) => {
  await timeOut("overtaken");
  const settle = t.mock.fn(async () => {
    await client.change("idempotency:reconcile", { key: "overtaken", release: true });
    await timeOut("overtaken");
    return { outcome: "not-done" } as const;
  });
  await assert.rejects(client.once("overtaken", { scope: "", settle }, twice), NeedsReconcileError);
  assert.equal(settle.mock.callCount(), 1);
});

test("after a restore, only a not-done in time starts the work", async () => {
  const { client } = await serveRestored(address);
  const stop = new AbortController();
  const call = (settle: any, signal?: AbortSignal) =>
    client.once("lost", { scope: "", settle, signal, ttl: "1h" }, twice);
  for (const settle of [() => {}, () => Promise.reject("down")]) {
    await assert.rejects(call(settle), { code: "IN_FLIGHT", retryAfterMs: 5000 });
  }
  const late = () => {
    stop.abort();
    return { outcome: "not-done" };
  };
  await assert.rejects(call(late, stop.signal), { name: "AbortError" });
  const { ran, result } = await call(({ reason }: UnknownAttempt) => ({ outcome: "done", result: reason }));
  assert.deepEqual([ran, result], [false, "the cluster was restored from a backup"]);

  const settle = () => ({ outcome: "failed", error: "no funds" }) as const;
  await assert.rejects(client.once("declined", { scope: "", settle }, twice), {
    name: "FailedError",
    message: "no funds",
  });
});

test("options that would be ignored are refused", async () => {
  const settle = twice;
  for (const options of [{ onDeath: "skip" }, { settle, onUnknown: "retry" }, { settle: "/ledger" }] as any[]) {
    await assert.rejects(client.once("ignored", { scope: "", ...options }, twice), InvalidError);
    assert.throws(() => client.idempotent({ service: "shop", caller: () => "ann", ...options }), InvalidError);
  }
  assert.throws(() => client.idempotent({ service: "shop", profile: "webhook", settle }), InvalidError);
});

test("a retry period is sent only if it is set", async () => {
  const proxy = await TestProxy.to(address);
  const own = new Client({ endpoints: proxy.address });

  for (const [at, retryFor] of [undefined, "90s", Infinity].entries()) {
    await own.once({ period: at }, { scope: "", onUnknown: "retry", retryFor }, () => {});
  }

  assert.equal(proxy.count("retry_for_ms"), 2);
  assert.equal(proxy.count('"retry_for_ms":90000'), 1);
  assert.equal(proxy.count('"retry_for_ms":3155760000000'), 1);
});

test("a wrong retry period is refused before any call", async () => {
  const offline = new Client({ endpoints: nowhere });
  const refusal = { name: "InvalidError", message: /^retryFor: / };
  const periods = ["999ms", "6000w", 60].map((retryFor) => ({ onUnknown: "retry" as const, retryFor }));

  for (const options of [{ retryFor: "1h" }, ...periods]) {
    await assert.rejects(offline.once("order-1", { scope: "", ...options }, twice), refusal);
    assert.throws(() => offline.idempotent({ service: "shop", caller: () => "ann", ...options }), refusal);
  }
  offline.idempotent({ service: "shop", profile: "webhook", retryFor: "1h" });
});
