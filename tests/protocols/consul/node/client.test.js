// The unmodified Node.js client `consul`, whose package contains no tests. test_node.py starts a
// lone member, and puts its address in SERVER.
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { isDeepStrictEqual } from "node:util";
import Consul from "consul";

const [host, port] = process.env.SERVER.split(":");
const consul = new Consul({ host, port });
const { agent, catalog, health, kv, session } = consul;
const node = (await agent.self()).Config.NodeName;
const pluck = (list, field) => list.map((it) => it[field]);

/** Repeats `read` until it returns `expected`. */
async function until(read, expected) {
  for (const end = Date.now() + 60_000; Date.now() < end; await sleep(50)) {
    if (isDeepStrictEqual(await read(), expected)) return;
  }
  assert.deepEqual(await read(), expected);
}

test("keys", async () => {
  assert.equal(await kv.get("keys/a"), undefined);
  assert.equal(await kv.set("keys/a", "1", { flags: 7, cas: 0 }), true);
  // The client turns the response `false` into `undefined`.
  assert.equal(await kv.set("keys/a", "2", { cas: 0 }), undefined);
  await kv.set("keys/deep/b", Buffer.from([0, 255]));
  const { Value, Flags } = await kv.get("keys/a");
  assert.deepEqual([Value, Flags], ["1", 7]);
  assert.deepEqual(await kv.get({ key: "keys/deep/b", raw: true }), Buffer.from([0, 255]));
  assert.deepEqual(pluck(await kv.get({ key: "keys", recurse: true }), "Key"), ["keys/a", "keys/deep/b"]);
  assert.deepEqual(await kv.keys({ key: "keys/", separator: "/" }), ["keys/a", "keys/deep/"]);
  await kv.del({ key: "keys", recurse: true });
  assert.equal(await kv.get("keys/a"), undefined);
});

test("a watch follows a key from its creation to its deletion", async (t) => {
  const watch = consul.watch({ method: kv.get, options: { key: "watched" } });
  t.after(() => watch.end());
  assert.equal((await once(watch, "change"))[0], undefined);
  for (const value of ["1", "2", undefined]) {
    const change = once(watch, "change");
    await (value ? kv.set("watched", value) : kv.del("watched"));
    assert.equal((await change)[0]?.Value, value);
  }
});

test("sessions and locks", async () => {
  const first = (await session.create({ name: "first", ttl: "60s", lockdelay: "0s" })).ID;
  const second = (await session.create()).ID;
  assert.equal((await session.get(first)).Name, "first");
  assert.deepEqual(pluck(await session.renew(first), "TTL"), ["60s"]);
  assert.deepEqual(pluck(await session.list(), "ID").sort(), [first, second].sort());
  assert.equal((await session.node(node)).length, 2);
  assert.equal(await kv.set("lock", "1", { acquire: first }), true);
  assert.equal(await kv.set("lock", "2", { acquire: second }), undefined);
  await session.destroy(first);
  assert.equal(await kv.set("lock", "2", { acquire: second }), true);
  assert.equal((await kv.get("lock")).LockIndex, 2);
  assert.equal(await kv.set("lock", "3", { release: second }), true);
});

test("transactions", async () => {
  const write = { KV: { Verb: "set", Key: "txn", Value: btoa("1") } };
  const refused = consul.transaction.create([write, { KV: { Verb: "get", Key: "missing" } }]);
  await assert.rejects(refused, { statusCode: 409 });
  assert.equal(await kv.get("txn"), undefined);
  assert.equal((await consul.transaction.create([write])).Results[0].KV.Key, "txn");
});

test("services and their health", async () => {
  const passing = async () => (await health.service({ service: "web", passing: true })).length;
  await agent.service.register({ name: "web", port: 80, tags: ["a"], meta: { b: "c" }, check: { ttl: "1h" } });
  assert.deepEqual((await agent.service.list()).web.Meta, { b: "c" });
  for (const [call, status] of [
    ["warn", "warning"],
    ["fail", "critical"],
    ["pass", "passing"],
  ]) {
    await agent.check[call]("service:web");
    await until(async () => pluck(await health.checks("web"), "Status"), [status]);
  }
  assert.deepEqual((await catalog.service.list()).web, ["a"]);
  for (const enable of [true, false]) {
    await agent.service.maintenance({ id: "web", enable });
    await until(passing, enable ? 0 : 1);
  }
  await agent.service.deregister("web");
  await until(() => catalog.service.nodes("web"), []);
});

test("checks and maintenance of the node", async (t) => {
  // A member never probes itself.
  const web = createServer((_, response) => response.end()).listen(0, "127.0.0.1");
  t.after(() => web.close());
  await once(web, "listening");
  await agent.check.register({ name: "http", http: `http://127.0.0.1:${web.address().port}/`, interval: "1s" });
  await until(async () => (await agent.check.list()).http.Status, "passing");
  await agent.check.deregister("http");
  for (const enable of [true, false]) {
    await agent.maintenance(enable);
    await until(async () => pluck(await health.state("critical"), "CheckID"), enable ? ["_node_maintenance"] : []);
  }
});

test("external nodes", async () => {
  await catalog.register({ node: "far", address: "10.0.0.9", service: { id: "db", service: "db", port: 5432 } });
  assert.deepEqual(pluck(await catalog.node.list(), "Node"), ["far", node]);
  assert.equal((await catalog.node.services("far")).Services.db.Port, 5432);
  assert.deepEqual(await health.node("far"), []);
  await catalog.deregister("far");
  assert.deepEqual(pluck(await catalog.node.list(), "Node"), [node]);
});

test("events", async () => {
  await consul.event.fire("deploy", "v2");
  await until(async () => pluck(await consul.event.list("deploy"), "Payload"), ["v2"]);
});

test("the cluster", async () => {
  assert.deepEqual(await consul.status.peers(), [await consul.status.leader()]);
  assert.deepEqual(await catalog.datacenters(), ["dc1"]);
  assert.deepEqual(pluck(await agent.members(), "Name"), [node]);
});
