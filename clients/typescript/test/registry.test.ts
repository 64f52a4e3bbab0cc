// The registry: registrations, their health, and the callers that follow a service.

import assert from "node:assert/strict";
import { describe, test } from "node:test";

import { Client, InvalidError, pickInstance, type ServiceInstance } from "tenure-client";

import { logOf } from "./logs.js";
import { LONG, LONG_MS } from "./patience.js";
import { serve, soon, TestProxy, until } from "./server.js";

const { client, address } = await serve();
const registry = client.registry();

const register = (service: string, instance: string, on = client) =>
  on.registry().register(service, "10.0.0.7", 80, { instance, ttl: LONG });
const idsOf = (instances: readonly ServiceInstance[]) => instances.map(({ instance }) => instance);
/** Node.js prints process warnings with `console.error`, so this finds them too. */
const countOf = (service: string, text: string) => logOf(service).filter((message) => message.includes(text)).length;

/** The health and the reason of a service's only instance, even if it is hidden. */
async function healthOf(service: string): Promise<string[]> {
  const { instances } = await client.read<any>("services:get", { service, all: true });
  return instances.flatMap(({ health, reason }: any) => [health, reason]);
}

describe("a registration", { concurrency: true }, () => {
  const rival = (service: string, address: string) =>
    client.change("services:register", { service, instance: "a", address, port: 90, check: { ttl_ms: LONG_MS } });
  const portsOf = async (service: string) => (await registry.find(service)).map(({ port }) => port);

  test("neither its health nor its end affects a successor at the same address", async () => {
    const old = await register("succeeded", "a");
    await rival("succeeded", "10.0.0.7");

    await old.setHealth("critical", "stopping");
    await old.deregister();

    assert.deepEqual(await portsOf("succeeded"), [90]);
  });

  test("it ends for good if any client of this process registers the instance again", async () => {
    const first = await register("warmed", "a");
    const second = await register("warmed", "a", new Client({ endpoints: address, namespace: "default" }));

    await assert.rejects(first.setHealth("critical"), InvalidError);
    await first.deregister();
    assert.deepEqual(await healthOf("warmed"), ["PASSING", ""]);

    const third = await register("warmed", "a");
    await assert.rejects(second.setHealth("critical"), InvalidError);
    await third.deregister();
    assert.deepEqual([await healthOf("warmed"), logOf("warmed")], [[], []]);
  });

  test("overlapping registrations leave nothing behind", async () => {
    const all = await Promise.all(Array.from({ length: 8 }, () => register("overlap", "a")));
    for (const one of all) await one.deregister();

    assert.deepEqual(await healthOf("overlap"), []);
  });

  test("the same id in another namespace is another instance", async () => {
    await client.change("namespaces:create", { name: "team" });
    const first = await register("namesake", "a");

    await register("namesake", "a", new Client({ endpoints: address, namespace: "team" }));

    await first.setHealth("warning", "slow");
    assert.deepEqual(await healthOf("namesake"), ["WARNING", "slow"]);
  });

  test("once replaced, it stands by, and returns with its health when the other process ends", async () => {
    const proxy = await TestProxy.to(address);
    const registration = await register("replaced", "a", new Client({ endpoints: proxy.address }));
    await rival("replaced", "10.0.0.7");

    await registration.setHealth("warning", "slow");
    await until("further heartbeats", () => proxy.count("services:heartbeat") > 2);
    assert.deepEqual(await portsOf("replaced"), [90]);
    await client.change("services:deregister", { service: "replaced", instance: "a" });

    await until("it is back", async () => `${await healthOf("replaced")}` === "WARNING,slow");
    assert.deepEqual([countOf("replaced", "has replaced"), countOf("replaced", "is registered again")], [1, 1]);
  });

  test("if another machine is quicker to register, it stands by instead of trying again", async () => {
    const proxy = await TestProxy.to(address);
    const registration = await register("beaten", "a", new Client({ endpoints: proxy.address }));
    await client.change("services:deregister", { service: "beaten", instance: "a" });
    proxy.drops = (request) => request.includes("services:register");
    void registration.setHealth("passing");
    await until("it tries to register", () => proxy.count("services:register") > 1);

    await rival("beaten", "10.0.0.8");
    proxy.drops = () => false;
    await until("the warning", () => countOf("beaten", "has replaced") > 0);
    const [registers, heartbeats] = [proxy.count("services:register"), proxy.count("services:heartbeat")];
    await until("further heartbeats", () => proxy.count("services:heartbeat") > heartbeats + 1);
    await registration.deregister();

    assert.equal(proxy.count("services:register"), registers);
    assert.deepEqual(await portsOf("beaten"), [90]);
  });

  test("it reports its health at once, and cuts a long reason between two characters", async () => {
    const registration = await register("sick", "a");

    await soon("the report", registration.setHealth("warning", `x${"é".repeat(300)}`));

    const [instance] = await registry.find("sick");
    assert.deepEqual([instance?.health, instance?.reason], ["warning", `x${"é".repeat(255)}`]);
    await assert.rejects(registration.setHealth("draining" as never), InvalidError);
  });

  test("the last of several concurrent reports counts", async () => {
    const registration = await register("flapping", "a");

    const first = registration.setHealth("critical", "first");
    await client.get("a-round-trip");
    await soon("the reports", Promise.all([first, registration.setHealth("warning", "second")]));

    await until("the second report", async () => `${await healthOf("flapping")}` === "WARNING,second");
  });

  test("its health survives its removal", async () => {
    const registration = await register("removed", "a");
    await client.change("services:deregister", { service: "removed", instance: "a" });

    await soon("the report", registration.setHealth("critical", "no database"));

    await until("it is back", async () => `${await healthOf("removed")}` === "CRITICAL,no database");
  });

  test("a report in an outage arrives after it, and the outage is logged once", async () => {
    const proxy = await TestProxy.to(address);
    const registration = await register("cut-off", "a", new Client({ endpoints: proxy.address }));
    proxy.isDown = true;
    proxy.cut();

    await soon("the report", registration.setHealth("warning", "slow"));
    await until("the warning", () => countOf("cut-off", "cannot be renewed") > 0);
    proxy.isDown = false;

    await until("the recovery", () => countOf("cut-off", "can be renewed again") > 0);
    assert.deepEqual(await healthOf("cut-off"), ["WARNING", "slow"]);
    assert.equal(logOf("cut-off").length, 2);
  });

  test("an operator's drain is logged once, with the command that undoes it, and so is its end", async () => {
    const registration = await register("drained", "my pod");
    const name = { service: "drained", instance: "my pod" };

    await client.change("services:drain", name);
    for (const health of ["passing", "critical", "passing"] as const) await registration.setHealth(health);
    await until("the warning", () => countOf("drained", "`tenure service drain drained 'my pod' --undo`") > 0);
    assert.equal(countOf("drained", "gets callers again"), 0);

    await client.change("services:drain", { ...name, undo: true });
    await registration.setHealth("passing");

    await until("the end", () => countOf("drained", "gets callers again") > 0);
    assert.equal(logOf("drained").length, 2);
  });
});

describe("following a service", { concurrency: true }, () => {
  test("only instances with its tags count as a change", async () => {
    const seen: string[][] = [];
    const blue = await registry.follow("tagged", { tags: ["blue"], onChange: (it) => seen.push(idsOf(it)) });

    await register("tagged", "green");
    const registration = await registry.register("tagged", "::1", 80, { instance: "a", tags: ["blue"], ttl: LONG });
    await soon("the instance", blue.changed());
    await registration.deregister();
    await soon("its removal", blue.changed());

    assert.deepEqual(seen, [[], ["a"], []]);
  });

  test("if no instance returns after an outage, the list becomes empty", async () => {
    const proxy = await TestProxy.to(address);
    const registration = await register("gone", "old");
    const follower = await new Client({ endpoints: proxy.address }).registry().follow("gone");

    proxy.isDown = true;
    proxy.cut();
    await registration.deregister();
    proxy.isDown = false;

    assert.deepEqual(await soon("the change", follower.changed()), []);
  });
});

test("an instance's authority fits into a URL", async () => {
  const places = { a: ["10.0.0.7", 80], b: ["::1", 80], c: ["db.internal", 0] } as const;
  for (const [instance, [host, port]] of Object.entries(places)) {
    await registry.register("addresses", host, port, { instance, ttl: LONG });
  }

  const authorities = (await registry.find("addresses")).map(({ authority }) => authority);

  assert.deepEqual(authorities, ["10.0.0.7:80", "[::1]:80", "db.internal"]);
});

test("instances are picked by weight", (t) => {
  const instances = [0, 1, 0, 3].map((weight) => ({ weight }) as ServiceInstance);
  const chances = [0, 0.24, 0.25, 0.999];
  t.mock.method(Math, "random", () => chances.shift() ?? 0);

  const weights = Array.from({ length: 4 }, () => pickInstance(instances)?.weight);

  assert.deepEqual(weights, [1, 1, 3, 3]);
  assert.equal(pickInstance([]), undefined);
  assert.equal(pickInstance(instances.slice(0, 1)), undefined);
});
