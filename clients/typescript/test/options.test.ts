// Plain JavaScript has no type check, so no call may ignore an argument.

import assert from "node:assert/strict";
import { test } from "node:test";

import * as tenure from "tenure-client";
import { tenureServer } from "tenure-client/testing";

import { logged } from "./logs.js";
import { serve, soon, TestProxy } from "./server.js";

const { address, client: direct } = await serve();
const work = () => assert.fail("the work has run");

/** Each call that has options, with the name of one of them. All use `client`. */
async function callsOf(client: any): Promise<[known: string, call: (...options: any[]) => unknown][]> {
  const [job, counter, pool] = [client.job("1-0"), client.counter("visits"), client.pool("seats")];
  const [schedule, registry] = [client.schedule("nightly"), client.registry()];
  await pool.create(1);
  const hold = await client.reserve("seats", { renew: false, key: "order-1" });
  const follower = await client.followLeader("boss");
  follower.close();

  const method = (known: string, object: any, name: string, ...first: unknown[]) =>
    [known, (...options: unknown[]) => object[name](...first, ...options)] as [string, () => unknown];
  const withWork = (known: string, name: string) =>
    [known, (...options: unknown[]) => client[name]("a", ...options, work)] as [string, () => unknown];

  return [
    ["endpoints", (...options) => new tenure.Client(...(options as []))],
    withWork("permits", "lock"),
    withWork("value", "leader"),
    withWork("onStuck", "runAsLeader"),
    withWork("onUnknown", "once"),
    withWork("concurrency", "worker"),
    withWork("quantity", "reserve"),
    method("signal", client, "getLeader", "a"),
    method("onChange", client, "followLeader", "a"),
    method("signal", client, "issuer"),
    method("ttl", client, "session"),
    method("signal", client, "get", "a"),
    method("requireLock", client, "put", "a", "b"),
    method("signal", client, "update", "a", work),
    method("ifRevision", client, "delete", "a"),
    method("signal", client, "list", "a"),
    method("existing", client, "watch", "a"),
    method("caller", client, "idempotent"),
    method("key", client, "enqueue", "a", "b"),
    method("signal", client, "enqueueMany", "a", [{ payload: "b" }]),
    method("rateLimit", client, "configureQueue", "a"),
    method("default", client, "settings", "a"),
    method("count", client, "next", "a"),
    method("signal", client, "transaction", {}),
    method("signal", client, "change", "kv:put", { key: "a" }),
    method("signal", client, "read", "kv:get", { key: "a" }),
    method("wait", job, "result"),
    method("signal", job, "status"),
    method("signal", job, "cancel", "a reason"),
    method("signal", job, "runNow"),
    method("signal", job, "send", "a", true),
    method("max", counter, "add", 1),
    method("signal", counter, "set", 1),
    method("signal", counter, "get"),
    method("signal", pool, "create", 1),
    method("keyRetention", pool, "take", "a"),
    method("quantity", pool, "giveBack", "a"),
    method("signal", pool, "restock", 1),
    method("signal", pool, "available"),
    method("timeZone", schedule, "put", "@daily", "a", "b"),
    ...["get", "pause", "resume", "run", "delete"].map((name) => method("signal", schedule, name)),
    method("weight", registry, "register", "a", "10.0.0.1", 80),
    method("tags", registry, "find", "a"),
    method("tags", registry, "follow", "a"),
    ...["confirm", "cancel", "giveBack"].map((name) => method("signal", hold, name)),
    method("signal", hold, "extend", "1m"),
    method("signal", follower, "changed"),
    method("key", tenure, "addToOutbox", { insertRow: work }, "a", "b"),
  ];
}

function refuses(call: () => unknown, message: RegExp): Promise<void> {
  return assert.rejects(async () => call(), { name: "InvalidError", message });
}

test("every call refuses wrong options before it sends anything, and lists its own", async () => {
  const proxy = await TestProxy.to(address);
  const calls = await callsOf(new tenure.Client({ endpoints: proxy.address }));
  const sent = () => proxy.count("/v1/") - proxy.count("/v1/watch:poll");
  const before = sent();

  for (const [known, call] of calls) {
    await refuses(() => call({ lock: undefined }), new RegExp(`^lock: \\w+ has no such option.* ${known}\\b`));
    await refuses(() => call({ timeoutMs: 1 }), /^timeoutMs: /);
    await refuses(() => call({}, { [known]: 1 }), /too many arguments/);

    for (const wrong of [5, "5s", null, [], new Date(), Promise.resolve({}), AbortSignal.abort()]) {
      await refuses(() => call(wrong), /give the options as an object/);
    }
  }

  assert.equal(sent(), before);
});

test("nested options are checked too", async () => {
  const client: any = direct;
  const enqueue = { queue: "a", payload: "b", idempotencyKey: "c" };
  const once = { record: { key: "a", scope: "b" }, ops: [{ enqueue }] };

  await refuses(() => new tenure.Client({ tls: { cacert: "ca.pem" } as any }), /^cacert: .* ca, cert, key$/);
  await refuses(() => client.lock("a", { permits: { count: 1, of: 2 } }, work), /^count: .* of, take$/);
  await refuses(() => client.job({ queue: "a", idempotencyKey: "b" }), /^idempotencyKey: /);
  await refuses(() => client.transaction({ requires: [] }), /^requires: .* else, if, require, then$/);
  await refuses(() => client.transaction({ then: [{ once }] }), /^idempotencyKey: /);
  await assert.rejects(client.transaction({ then: [{ put: { key: "a", value: "b", ifRevision: 1 } }] }), /ifRevision/);
});

test("a value that would be misread, or would turn a protection off, is refused", async () => {
  const client: any = direct;
  await using session = await direct.session();

  await refuses(() => client.lock("a", { shared: "false" }, work), /^shared: give true or false/);
  await refuses(() => client.put("a", "b", { session: session.id }), /^session: give an object/);
  await refuses(() => client.settings("a", { labels: "region=eu" }), /^labels: give an object/);
  await refuses(() => client.worker("a", { onError: console }, work), /^onError: give a function/);
  await refuses(() => client.lock("a", {}, undefined), /give the function/);
  await refuses(() => client.put("a", "b", { session: undefined }), /^session is undefined/);
  await refuses(() => client.enqueue("a", "b", { group: undefined }), /^group is undefined/);
  await refuses(() => client.once("a", { scope: "b", fingerprint: undefined }, work), /^fingerprint is undefined/);
});

test("an option or an argument that would have no effect is refused", async () => {
  const client: any = direct;
  await using session = await direct.session();

  await refuses(() => client.lock("a", { session, ttl: "5s" }, work), /^ttl: /);
  await refuses(() => client.lock("a", { shared: true, permits: { take: 1, of: 2 } }, work), /^shared: /);
  await refuses(() => client.enqueue("a", "b", { mergeUntil: "done" }), /^mergeUntil: /);
  await refuses(() => client.enqueue("a", "b", { onDuplicate: "error" }), /^onDuplicate: /);
  await refuses(() => client.worker({ a: work }, {}, work), /too many arguments/);
  await refuses(() => client.counter("a", { max: 1 }), /add\(by, \{ min, max \}\)/);
  await refuses(() => client.pool("a", 1), /create\(size\)/);
  await refuses(() => client.schedule("a", "@daily", "b"), /put\(calendar/);
  await refuses(() => (tenure as any).stopSignal({ signals: ["SIGHUP"] }), /names of signals/);

  await using held = await client.lock("no-options");
  await refuses(() => held.release({ after: "1s" }), /^after: release has no options/);
  await refuses(() => held.check({ remote: true }), /^remote: /);
  await refuses(() => held.session.end({ keepLocks: true }), /^keepLocks: /);
});

test("a merge needs to know which payload wins, unless there is none or it is a schedule's", async () => {
  const enqueue = { queue: "prices", payload: { cents: 5 }, mergeKey: "lamp" };

  await refuses(() => direct.enqueue("prices", { cents: 5 }, { mergeKey: "lamp" }), /"replace".*"return"/);
  await refuses(() => direct.transaction({ then: [{ enqueue }] }), /"replace".*"return"/);
  const job_enqueue = { queue: "prices", jobs: [{ payload: "5", merge_key: "lamp" }] };
  await refuses(() => direct.transaction({ then: [{ job_enqueue }] }), /"REPLACE_PAYLOAD".*"RETURN_EXISTING"/);

  for (const payload of ["", null, new Uint8Array()]) await direct.enqueue("prices", payload, { mergeKey: "lamp" });
  await direct.schedule("prices").put("@daily", "prices", "all", { mergeKey: "lamp" });
});

test("register throws at once if the server refuses its address", async () => {
  const registering = direct.registry().register("shop", "http://10.0.0.1:80", 80);

  await assert.rejects(soon("the refusal", registering), { name: "RefusedError", code: "INVALID" });
});

test("a wrong argument of a step or a wait makes the job dead before anything runs", async (t) => {
  const handlers: Record<string, (job: any) => unknown> = {
    option: (job) => job.step("charge", { fingerprint: 1 }, work),
    surplus: (job) => job.sleep("pause", "1h", { timeZone: "Asia/Tokyo" }),
  };
  const stop = new AbortController();
  t.after(() => stop.abort());
  void direct.worker(handlers, { signal: stop.signal });

  const resultOf = async (queue: string) => soon(queue, (await direct.enqueue(queue, "")).result({ wait: Infinity }));

  await assert.rejects(resultOf("option"), { state: "dead", lastError: /fingerprint: step has no such option/ });
  await assert.rejects(resultOf("surplus"), { state: "dead", lastError: /sleep got too many arguments/ });
});

test("an answer of settle with an unknown field decides nothing", async () => {
  const charge = (settle?: any) => direct.once("order-7", { scope: "charge", settle }, () => Promise.reject("lost"));
  await assert.rejects(charge());

  await assert.rejects(
    charge(() => ({ outcome: "done", value: "receipt" })),
    tenure.NeedsReconcileError,
  );

  assert.equal((await charge(() => ({ outcome: "done", result: "receipt" }))).result, "receipt");
});

test("a Reject refuses an error that is not given as its cause", () => {
  assert.throws(() => new tenure.Reject("declined", new Error("timed out")), /Its options are cause/);
});

test("a RetryableError logs an unknown option, because another error would hide that nothing was done", () => {
  assert(new tenure.RetryableError("busy", { delayMs: 5 } as any) instanceof tenure.RetryableError);

  assert(logged.some((line) => line.includes("delayMs: RetryableError has no such option")));
});

test("the kit for tests refuses options that it does not have", async (t) => {
  await refuses(() => tenureServer({ binary: "tenure" } as any), /it has no options/);
  const server: any = await tenureServer(t);

  await refuses(() => server.expireAttempt("a", { namespace: "b" }), /^namespace: .* scope$/);
  await refuses(() => server.crashStep("charge", { times: 2 }), /too many arguments/);
});
