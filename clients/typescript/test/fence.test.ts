// The fence by default: a write in the work of a lock requires that lock.

import assert from "node:assert/strict";
import { AsyncResource } from "node:async_hooks";
import { test } from "node:test";

import { Client, FencedError, type LockGuard, LostError, type WriteOptions } from "tenure-client";

import "./logs.js";
import { LONG, LONG_MS, skip } from "./patience.js";
import { serve, soon, TestProxy, until } from "./server.js";

const { client, address } = await serve();
await client.pool("seats").create(1000);

const revoke = ({ name, token }: LockGuard) =>
  client.change("locks:force-release", { name, expected_token: token, reason: "test" });
const eachWrite = (key: string, options: WriteOptions = {}) => [
  () => client.put(key, "put", options),
  () => client.update(key, () => "update", options),
  () => client.transaction({ then: [{ put: { key, value: "transaction" } }] }, options),
  () => client.delete(key, options),
  () => client.counter(key).add(1, options),
  () => client.counter(key).set(1, options),
  () => client.next(key, options),
  () => client.enqueue(key, "", options),
  () => client.reserve("seats", { ...options, ttl: LONG, wait: LONG }, () => {}),
];

/** Runs work under a lock that only the server knows to be lost. */
async function underRevokedLock(name: string, work: (held: LockGuard) => Promise<unknown>): Promise<void> {
  const block = client.lock(name, { ttl: LONG }, async (held) => {
    await revoke(held);
    await work(held).catch((cause) => assert.fail(new Error("the work has failed", { cause })));
  });
  await assert.rejects(block, LostError);
}

test("a write that the server refuses names its lock and the opt-out", async () => {
  await underRevokedLock("revoked", async () => {
    for (const write of eachWrite("plan")) {
      await assert.rejects(write, { name: "FencedError", message: /revoked.*`fence: false`/ });
    }
    for (const write of eachWrite("plan", { fence: false })) await write();
  });
});

test("so does a write after a loss that the client knows of", async () => {
  const block = client.lock("expired", { ttl: LONG }, async () => {
    for (const write of eachWrite("plan")) await write();

    skip(LONG_MS);

    for (const write of eachWrite("plan")) {
      await assert.rejects(write, { name: "LostError", message: /`expired`.*`fence: false`/ });
    }
  });

  await assert.rejects(block, LostError);
});

test("the opt-out keeps the locks that a call names", async () => {
  await underRevokedLock("named", async (held) => {
    await assert.rejects(client.put("plan", "x", { fence: false, requireLock: held }), FencedError);
  });
});

test("a lock that is named and enclosing is required once", async () => {
  const proxy = await TestProxy.to(address);
  const writer = new Client({ endpoints: proxy.address });

  await client.lock("twice", { ttl: LONG }, async (held) => {
    await writer.put("plan", "x", { requireLock: held });
    await writer.transaction({ require: [held], then: [] });
  });

  assert.equal(proxy.count('"name":"twice"'), 2);
});

test("a lock fences only its own cluster and namespace", async () => {
  await client.change("namespaces:create", { name: "audit" });
  const [other, proxy] = [await serve(), await TestProxy.to(address)];

  await underRevokedLock("scoped", async () => {
    await new Client({ endpoints: other.address }).put("plan", "x");
    await new Client({ endpoints: address, namespace: "audit" }).put("plan", "x");
    await assert.rejects(new Client({ endpoints: proxy.address, namespace: "default" }).put("plan", "x"), FencedError);
  });
});

test("only a release in time ends the fence", async () => {
  const bindWrite = () => AsyncResource.bind(() => client.put("plan", "x"));

  const afterRelease = await client.lock("kept", { ttl: LONG }, bindWrite);
  let afterLoss = afterRelease;
  await underRevokedLock("lost", async () => (afterLoss = bindWrite()));

  await afterRelease();
  await assert.rejects(afterLoss, LostError);
});

test("a write that the release overtakes is sent again", async () => {
  const proxy = await TestProxy.to(address);
  const writer = new Client({ endpoints: proxy.address });
  proxy.drops = (request) => request.includes("kv:put");

  const { writing } = await client.lock("overtaking", { ttl: LONG }, async () => {
    const writing = writer.put("overtaken", "x");
    await until("it is sent", () => proxy.count("kv:put") > 0);
    return { writing };
  });
  proxy.drops = () => false;
  proxy.cut();

  await soon("the write", writing);
  assert.equal((await client.get("overtaken"))?.version, 1);
});

test("the outcome of a `once` is stored after a loss", async () => {
  let runs = 0;
  const work = async () => {
    runs += 1;
    await assert.rejects(client.put("plan", "x"), FencedError);
  };

  await underRevokedLock("mailer", async () => {
    await client.once("welcome", { scope: "mail" }, work);
    await client.once("welcome", { scope: "mail" }, work);
  });

  assert.equal(runs, 1);
});

test("neither a handler nor the callback of a follower inherits a lock", async () => {
  const stop = new AbortController();
  await client.enqueue("inherited", "");

  await underRevokedLock("starter", async () => {
    const handler = () => client.put("by-handler", "x").finally(() => stop.abort());
    await client.worker("inherited", { signal: stop.signal }, handler);
    (await client.followLeader("any", { onChange: () => client.put("by-callback", "x") })).close();
  });

  assert.equal((await client.list("by-")).length, 2);
});

test("a task of a failed block cannot write", async () => {
  let write = () => Promise.resolve(0);
  const block = client.lock("failed", { ttl: LONG }, () => {
    write = AsyncResource.bind(() => client.put("plan", "stale"));
    throw new RangeError();
  });
  await assert.rejects(block, RangeError);

  await client.put("plan", "next holder");
  await assert.rejects(write, { name: "LostError", message: /its block has failed/ });
});
