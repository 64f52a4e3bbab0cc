// What happens between two holders: waits that leave a silent member, and the end of lost sessions.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Client, LostError, type Session } from "tenure-client";

import { warningsOf } from "./logs.js";
import { LONG, LONG_MS, RENEWAL_MS, skip } from "./patience.js";
import { serve, soon, TestProxy, until } from "./server.js";

const { client, address } = await serve();
const lockOf = async (name: string) => (await client.read<any>("locks:get", { name })).lock;
const exists = ({ id }: Pick<Session, "id">) =>
  client.read("sessions:get", { id }).then(
    () => true,
    (error) => error.code !== "NOT_FOUND",
  );

function takeDown(proxy: TestProxy): void {
  proxy.isDown = true;
  proxy.cut();
}

test("a wait follows its renewals to another member, and keeps its position", async () => {
  for (const isExplicit of [false, true]) {
    const [first, second, name] = [await TestProxy.to(address), await TestProxy.to(address), `moves-${isExplicit}`];
    const standby = new Client({ endpoints: [first.address, second.address], timeout: "5m" });
    const held = await client.lock(name, { ttl: LONG });
    const session = isExplicit ? await standby.session({ ttl: LONG }) : undefined;
    const waiting = standby.lock(name, { ...(session ? { session } : { ttl: LONG }), wait: Infinity });
    await until("it waits", async () => (await lockOf(name)).waiter_count === "1");
    const behind = client.lock(name, { ttl: LONG, wait: Infinity }, () => {});
    await until("another one waits", async () => (await lockOf(name)).waiter_count === "2");

    // The wait's connection stays open and silent, and the renewal finds no other one.
    first.strand((socket) => socket.destroy());
    first.isDown = true;
    await held.release();
    skip(RENEWAL_MS);

    await (await soon("the grant", waiting)).release();
    await behind;
    await session?.end();
  }
});

test("a lost lock logs one warning, and its release ends the session without releasing the lock", async () => {
  const proxy = await TestProxy.to(address);
  const holder = new Client({ endpoints: proxy.address });
  await holder.lock("kept", { ttl: LONG }, () => {});
  const held = await holder.lock("lost", { ttl: LONG });

  skip(LONG_MS);
  await until("the warning", () => warningsOf("lost").length);
  assert(await exists(held.session));
  await assert.rejects(held.release(), LostError);

  await until("it has ended", async () => !(await exists(held.session)));
  assert.equal(proxy.count('"lock_release":{"name":"lost"'), 0);
  assert.match(
    warningsOf("lost").join(),
    new RegExp(`^[^(]*lost the lock .lost. \\(token ${held.token}\\): it was not[^(]*$`),
  );
  assert.deepEqual(warningsOf("kept"), []);
});

test("a lock that is released during an outage is free when the server returns", async () => {
  const proxy = await TestProxy.to(address);
  const held = await new Client({ endpoints: proxy.address }).lock("outage", { ttl: LONG });
  takeDown(proxy);
  skip(LONG_MS);

  await assert.rejects(soon("the release", held.release()), LostError);
  proxy.isDown = false;

  await until("it has ended", async () => !(await exists(held.session)));
});

test("a lost session ends with its last lock, and not before", async () => {
  const proxy = await TestProxy.to(address);
  const holder = new Client({ endpoints: proxy.address });
  const session = await holder.session({ ttl: LONG });
  const [one, two] = [await holder.lock("one", { session }), await holder.lock("two", { session })];
  skip(LONG_MS);

  await assert.rejects(one.release(), LostError);
  assert.equal(proxy.count("sessions:end") + proxy.count("lock_release"), 0);
  await assert.rejects(two.release(), LostError);

  await until("it has ended", async () => !(await exists(session)));
});

test("a lost session with keys lasts until the program ends it", async () => {
  const binders = [
    (session: Session) => client.put("bound", "", { session }),
    (session: Session) => client.transaction({ then: [{ put: { key: "bound", value: "", session: session.id } }] }),
    (session: Session) => client.change("kv:put", { key: "bound", value: "", session: session.id }),
  ];
  for (const bind of binders) {
    const session = await client.session({ ttl: LONG });
    const held = await client.lock("with-keys", { session });
    await bind(session);
    skip(LONG_MS);

    await assert.rejects(held.release(), LostError);
    assert(await client.get("bound"));
    await session.end();

    await until("the key is gone", async () => !(await client.get("bound")));
  }
});

test("a wait that ends during an outage leaves the queue when the server returns", async () => {
  for (const isExplicit of [false, true]) {
    const [proxy, name, stop] = [await TestProxy.to(address), `dead-waiter-${isExplicit}`, new AbortController()];
    const standby = new Client({ endpoints: proxy.address, timeout: "5m" });
    await client.lock(name, { ttl: { ms: 9 * LONG_MS } });
    const session = isExplicit ? await standby.session({ ttl: LONG }) : undefined;
    const lease = session ? { session } : { ttl: LONG };
    const ended = assert.rejects(standby.lock(name, { ...lease, wait: Infinity, signal: stop.signal }));
    await until("it waits", async () => (await lockOf(name)).waiter_count === "1");

    takeDown(proxy);
    if (isExplicit) skip(LONG_MS);
    else stop.abort();
    await ended;
    const { connections } = proxy;
    await until("it keeps trying", () => proxy.connections > connections + 2);
    proxy.isDown = false;

    await until("it has left", async () => (await lockOf(name)).waiter_count === "0");
  }
});
