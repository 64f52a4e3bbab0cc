// A lease lasts as long as its work. These tests advance the clock.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Client, InFlightError, InvalidError, LostError } from "tenure-client";

import { LONG, LONG_MS, RENEWAL_MS, skip } from "./patience.js";
import { serve, soon, TestProxy, until } from "./server.js";

const { client, address } = await serve();
await client.pool("seats").create(100);
const RENEWALS = ["queues:heartbeat", "idempotency:heartbeat", "reservations:extend"];
const never = () => assert.fail("the work ran");

async function proxied(): Promise<[TestProxy, Client]> {
  const proxy = await TestProxy.to(address);
  return [proxy, new Client({ endpoints: proxy.address })];
}

/** Advances the clock, and waits for another request with each of these texts. */
async function sentAfter(ms: number, proxy: TestProxy, ...texts: string[]): Promise<void> {
  const before = texts.map((text) => proxy.count(text));
  skip(ms);
  await until(texts.join(), () => texts.every((text, at) => proxy.count(text) > (before[at] ?? 0)));
}

test("work is warned at its deadline, and may continue after a renewal", async () => {
  const [[proxy, worker], stop] = [await proxied(), new AbortController()];
  await client.enqueue("outage", "");
  const stats = await worker.worker("outage", { visibility: LONG, grace: LONG, signal: stop.signal }, async () => {
    stop.abort();
    await worker.once("outage", { scope: "work", ttl: LONG, onUnknown: "retry" }, (attempt) =>
      worker.reserve("seats", { ttl: LONG }, async (seat) => {
        const renewed = sentAfter(LONG_MS, proxy, ...RENEWALS);
        for (const held of [attempt, seat]) assert.throws(() => held.check(), LostError);
        await renewed;
        await until("the attempt recovers", () => !attempt.isLost);
        await seat.extend(LONG);
        seat.check();
      }),
    );
  });
  assert.equal(stats.done, 1);
});

test("a job and a reservation are renewed until their results have arrived", async () => {
  const [[proxy, worker], stop] = [await proxied(), new AbortController()];
  proxy.drops = (request) => /queues:ack|reservations:confirm/.test(request);
  await client.enqueue("silent", "");
  const working = worker.worker("silent", { visibility: LONG, signal: stop.signal }, () => {});
  const buying = worker.reserve("seats", { ttl: LONG }, (seat) => seat);
  await until("the results", () => proxy.count("queues:ack") && proxy.count("reservations:confirm"));
  await sentAfter(LONG_MS, proxy, "queues:heartbeat", "reservations:extend");
  proxy.drops = () => false;
  proxy.cut();
  stop.abort();
  assert.deepEqual([(await working).done, (await buying).confirmed], [1, true]);
});

test("an abandoned handler begins nothing, and its leases are neither renewed nor released", async (t) => {
  t.mock.method(console, "error", () => {});
  const [[proxy, worker], stop] = [await proxied(), new AbortController()];
  await using session = await worker.session({ ttl: LONG });
  const busy = await client.lock("busy", { ttl: LONG });
  await client.enqueue("hung", "");
  let [resume, ownSession] = [() => {}, ""];
  let handled: Promise<unknown> | undefined;
  await worker.worker("hung", { visibility: LONG, grace: "1ms", signal: stop.signal }, (job) => {
    handled = worker.once("hung", { scope: "work", ttl: LONG }, (attempt) =>
      worker.reserve("seats", { ttl: LONG }, async (seat) => {
        await using own = await worker.lock("own", { ttl: LONG });
        await using shared = await worker.lock("shared", { session });
        const waiting = worker.lock("busy", { session, wait: Infinity }, never);
        ownSession = own.session.id;
        stop.abort();
        await new Promise<void>((resolve) => (resume = resolve));
        for (const held of [job, attempt, seat, own, shared]) assert.throws(() => held.check(), /abandoned/);
        for (const call of [worker.reserve, worker.lock] as any[]) {
          await assert.rejects(call.call(worker, "seats", never), /abandoned/);
        }
        await assert.rejects(worker.once("seats", { scope: "work" }, never), /abandoned/);
        await Promise.all([assert.rejects(waiting, /abandoned/), busy.release()]);
        return "sent";
      }),
    );
    return handled;
  });
  await assert.rejects(client.lock("own"), { code: "HELD" });
  await assert.rejects(client.once("hung", { scope: "work" }, never), InFlightError);
  const renewals = () => [...RENEWALS, ownSession].map((text) => proxy.count(text));
  const before = renewals();
  for (let round = 0; round < 2; round++) await sentAfter(RENEWAL_MS, proxy, "sessions:renew");
  assert.deepEqual(renewals(), before);
  resume();
  await handled;
  assert.equal((await client.once("hung", { scope: "work" }, never)).result, "sent");
});

test("a reservation without work lasts a fixed time, and a repeat outwaits it", async () => {
  await assert.rejects(client.reserve("seats", {} as any), InvalidError);
  const cart = await client.reserve("seats", { key: "cart", ttl: "1s", renew: false });
  const again = await soon("the expiry", client.reserve("seats", { key: "cart", ttl: LONG, renew: false }));
  assert.deepEqual([again.confirmed, again.effectKey], [false, cart.effectKey]);
  assert.throws(() => cart.check(), LostError);

  const impatient = client.reserve("seats", { key: "cart" }, never);
  skip(LONG_MS);
  await assert.rejects(impatient, InFlightError);
});

test("a key takes units once, and gives them back once", async () => {
  const pool = client.pool("stock");
  await pool.create(5);
  const options = { key: "order-7", ttl: LONG };
  await client.reserve("stock", options, (item) => item.giveBack());
  const buy = () => client.reserve("stock", options, (item) => item.confirmed);
  assert.deepEqual((await Promise.all([buy(), buy()])).sort(), [false, true]);
  const sold = await client.reserve("stock", { ...options, renew: false });
  sold.check();
  await sold.cancel();
  assert.equal(await pool.available(), 4);
  await Promise.all([sold.giveBack(), sold.giveBack()]);
  assert.equal(await pool.available(), 5);
  await assert.rejects(buy, { code: "CONFLICT" });
  await assert.rejects(
    client.reserve("stock", (item) => item.effectKey),
    InvalidError,
  );
});

test("an interrupted confirmation still arrives", async () => {
  const options = { key: "paid", ttl: LONG };
  const buying = client.reserve("seats", options, (seat) => seat.confirm({ signal: AbortSignal.abort() }));
  await assert.rejects(buying, { name: "AbortError" });
  assert(await client.reserve("seats", options, (seat) => seat.confirmed));
});

test("what a stopped handler leaves behind is abandoned, unless its result is on its way", async (t) => {
  t.mock.method(console, "error", () => {});
  const [[proxy, worker], stop] = [await proxied(), new AbortController()];
  proxy.drops = (request) => request.includes("reservations:confirm");
  await client.enqueue("race", "");
  let [check, buying] = [() => {}, Promise.resolve()];
  await worker.worker("race", { visibility: LONG, grace: "1ms", signal: stop.signal }, async (job) => {
    const lock = await worker.lock("race", { ttl: LONG });
    check = () => lock.check();
    buying = worker.reserve("seats", { ttl: LONG }, () => {});
    await until("the confirmation", () => proxy.count("reservations:confirm"));
    stop.abort();
    await until("the cancellation", () => job.isCancelled);
  });
  assert.throws(check, /abandoned/);
  await sentAfter(RENEWAL_MS, proxy, "reservations:extend");
  proxy.drops = () => false;
  proxy.cut();
  await buying;
});

test("a repeat that gets a dead job emits a warning", async (t) => {
  const warnings = t.mock.method(process, "emitWarning", () => {}).mock;
  await client.enqueue("dead", "", { key: 7 });
  const [{ id, token }] = (await client.change<any>("queues:receive", { queues: ["dead"], visibility_ms: LONG_MS }))
    .jobs;
  await client.change("queues:nack", { id, token, dead: true });
  assert.equal((await client.enqueue("dead", "", { key: 7 })).id, id);
  assert.match(`${warnings.calls[0]?.arguments[0]}`, /has this key, and is dead/);
});
