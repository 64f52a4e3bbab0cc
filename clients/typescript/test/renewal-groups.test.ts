// Sessions share the requests that renew them, and nothing else. These tests advance the clock.

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { test, type TestContext } from "node:test";

import { Client, type LockGuard, type Session } from "tenure-client";

import "./logs.js";
import { internal, LONG, LONG_MS, RENEWAL_MS, skip } from "./patience.js";
import { serve, soon, TestProxy, until } from "./server.js";

const { client, address } = await serve();
let names = 0;

/** Starts a client that takes locks. `groups` gets the session ids of each renewal. */
async function setUp(t: TestContext) {
  const proxy = await TestProxy.to(address);
  const holder = new Client({ endpoints: proxy.address });
  const take = (count: number) =>
    Promise.all(Array.from({ length: count }, () => holder.lock(`lock-${names++}`, { ttl: LONG })));
  t.after(() => {
    holder.close();
    skip(2 * LONG_MS);
  });

  const groups: string[][] = [];
  const calls = internal("transport/calls").Calls.prototype;
  const { renew } = calls;
  t.mock.method(calls, "renew", function (this: unknown, ...args: any[]) {
    groups.push(args[1].sessions.map(({ id }: Session) => id));
    return renew.apply(this, args);
  });
  return { proxy, holder, take, groups };
}

/** Makes every session due, and waits until these locks are renewed. */
async function renewed(locks: LockGuard[]): Promise<void> {
  skip(LONG_MS / 2);
  await until("the renewals", () => locks.every(({ session }) => (session as any).remainingMs > LONG_MS / 2));
}

test("held locks are renewed together, within the server's limit", async (t) => {
  const { take, groups } = await setUp(t);
  const locks = await take(1001);

  // A round is divided if an earlier renewal is still on its way.
  await until("a full group", () => renewed(locks).then(() => groups.some(({ length }) => length >= 1000)));

  assert.equal(Math.max(...groups.map(({ length }) => length)), 1000);
});

test("sessions with different TTLs are not renewed together", async (t) => {
  const { holder, take, groups } = await setUp(t);
  const locks = await take(2);
  const longer = await holder.session({ ttl: { ms: 2 * LONG_MS } });

  await renewed(locks);
  await until("the other renewal", () => groups.flat().includes(longer.id));

  assert.deepEqual(
    groups.find((ids) => ids.includes(longer.id)),
    [longer.id],
  );
});

test("a loss in a group affects no other lock, and is reported in its own context", async (t) => {
  const { take } = await setUp(t);
  const owner = new AsyncLocalStorage<string>();
  const locks = await Promise.all(["kept", "ended", "forced", "kept"].map((name) => owner.run(name, () => take(1))));
  const [first, ended, forced, last] = locks.flat() as [LockGuard, LockGuard, LockGuard, LockGuard];
  const contexts = [ended, forced].map(
    ({ signal }) => new Promise((resolve) => signal.addEventListener("abort", () => resolve(owner.getStore()))),
  );
  await client.change("sessions:end", { id: ended.session.id });
  await client.change("locks:force-release", { name: forced.name, expected_token: forced.token, reason: "test" });

  await renewed([first, last]);

  assert.deepEqual(await soon("the losses", Promise.all(contexts)), ["ended", "forced"]);
  first.check();
  last.check();
});

test("the checks after a renewal share a batch, and are sent alone if that fails", async (t) => {
  const { proxy, take } = await setUp(t);
  const locks = await take(3);
  const forced = locks[1] as LockGuard;
  const lost = once(forced.signal, "abort");
  let refusals = 0;
  proxy.drops = (request) => {
    if (!request.includes('"path":"/v1/sessions:get"')) return false;
    refusals += 1;
    proxy.cut();
    return true;
  };
  await client.change("locks:force-release", { name: forced.name, expected_token: forced.token, reason: "test" });

  skip(RENEWAL_MS);

  await soon("the loss", lost);
  await until("a batch", () => refusals > 0);
});
