// The documentation: every JavaScript example runs against a real server, and the public API has
// comments.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import events from "node:events";
import { readFileSync, writeFileSync } from "node:fs";
import http from "node:http";
import type { AddressInfo } from "node:net";
import { join } from "node:path";
import { describe, mock, test, type TestContext } from "node:test";
import { promisify } from "node:util";

import express from "express";
import fastify from "fastify";
import Stripe from "stripe";
import {
  Client,
  effectKey,
  ConflictError,
  FailedError,
  HeldError,
  type Handler,
  type Job,
  pickInstance,
  Reject,
  retryableIfRefused,
} from "tenure-client";
import { tenureServer } from "tenure-client/testing";

import { directory, example, replaced, root, run, unclaimedExamples } from "./examples.js";
import "./logs.js";
import { internal, LONG_MS } from "./patience.js";
import { nowhere, Program, serve, soon, until } from "./server.js";

const README = "clients/typescript/README.md";
const recipes = join(root, "clients/typescript/recipes");

// No lease expires by chance, whatever TTL an example asks for. An invalid TTL is still refused.
const duration = internal("transport/duration");
const { millisOr } = duration;
duration.millisOr = (given: unknown, name: string, otherwise: unknown) => {
  const ms = millisOr(given, name, otherwise);
  return name === "ttl" || name === "visibility" ? LONG_MS : ms;
};

class CardError extends Error {}
const decline = () => Promise.reject(new CardError("no funds"));
const timeOut = () => Promise.reject(new DOMException("no response", "TimeoutError"));

/** Replaces a function of the reader's program. Each call uses the next behaviour, or the last. */
function stub(...behaviours: ((...args: any[]) => unknown)[]) {
  const calls: any[][] = [];
  const call = async (...args: any[]) => {
    const behaviour = behaviours[calls.length] ?? behaviours.at(-1);
    calls.push(args);
    return behaviour?.(...args);
  };
  return Object.assign(call, { calls });
}

/** Starts a server for one test. Its `names` are what most examples expect to exist. */
async function setUp(t: TestContext) {
  const stop = new AbortController();
  t.after(() => stop.abort());
  const server = await tenureServer(t);
  const { client } = server;

  // The workers of the examples rely on SIGTERM, which would end this process.
  const worker: (...args: any[]) => unknown = client.worker.bind(client);
  t.mock.method(client, "worker", (queue: string, ...rest: unknown[]) => {
    const handler = rest.pop();
    return worker(queue, { signal: stop.signal, ...(rest[0] as object) }, handler);
  });

  const printed: string[] = [];
  const console = { log: (...words: unknown[]) => printed.push(words.join(" ")) };
  const names = {
    client,
    console,
    CardError,
    ConflictError,
    FailedError,
    HeldError,
    retryableIfRefused,
    stopSignal: () => stop.signal,
  };

  const startWorker = (queue: string, handler: Handler) => void client.worker(queue, { signal: stop.signal }, handler);
  return { server, client, printed, names, stop: () => stop.abort(), startWorker };
}

/** Serves HTTP until the test ends, and returns the URL. */
async function listen(t: TestContext, server: http.Server): Promise<string> {
  t.after(() => server.close().closeAllConnections());
  await events.once(server.listen(0, "127.0.0.1"), "listening");
  return `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
}

/** Sends the same payment with the same key, and returns the status and the body. */
async function post(url: string, headers: Record<string, string> = {}, body = '{"amount":30}'): Promise<string> {
  const defaults = { "Idempotency-Key": "8f14e45f", "Content-Type": "application/json", "X-User": "ada" };
  const response = await fetch(url, { method: "POST", headers: { ...defaults, ...headers }, body });
  return `${response.status} ${await response.text()}`;
}

/** An Express application in which a user is logged in. */
const loggedInApp = () =>
  express().use((request, _response, next) => {
    Object.assign(request, { user: { id: "ada" } });
    next();
  });

const startProgram = (code: string, env = {}) => new Program(["--input-type=module", "-e", code], "survives", env);
const resultOf = (job: { result(options: object): Promise<unknown> }) =>
  soon("the job's result", job.result({ wait: Infinity }));

describe("the guide to once", () => {
  const page = "docs/guides/once.md";

  const first = example(page, "done.result");
  test("a payment that times out is repeated with its effect key, and a finished one is not repeated", async (t) => {
    const { names, printed } = await setUp(t);
    const pay = stub(timeOut, () => "receipt");

    await assert.rejects(run(first, { ...names, pay }), { name: "TimeoutError" });
    await run(first, { ...names, pay });
    await run(first, { ...names, pay });

    const key = pay.calls[0]?.[1];
    assert.match(key, /^\w+$/);
    assert.deepEqual(pay.calls.flat(), ["48", key, "48", key]);
    assert.deepEqual(printed, ["receipt", "receipt"]);
  });

  const declared = example(page, "failsWith");
  test("every caller gets a declared failure, and a timeout is not taken for one", async (t) => {
    const { names, printed } = await setUp(t);
    const charge = stub(timeOut, decline);

    await assert.rejects(run(declared, { ...names, charge }), { name: "TimeoutError" });
    await run(declared, { ...names, charge });
    await run(declared, { ...names, charge });

    assert.equal(charge.calls.length, 2);
    assert.deepEqual(printed, ["declined: no funds", "declined: no funds"]);
  });

  const refused = example(page, "retryableIfRefused");
  test("a mail is sent once after a refused connection", async (t) => {
    const { names } = await setUp(t);
    const connect = () => fetch(`http://${nowhere}`);
    const sendMail = stub(connect, () => "sent");
    const send = () => run(refused, { ...names, mailer: { sendMail }, welcome: "hello" });

    await assert.rejects(send(), { name: "RetryableError" });
    await send();
    await send();

    assert.deepEqual(sendMail.calls, [["hello"], ["hello"]]);
  });

  const settled = example(page, "findOut");
  test("settle charges nothing while it is too early to say, and stores the receipt that it finds", async (t) => {
    const { names, client } = await setUp(t);
    const charge = stub(timeOut);
    const findNothing = () => undefined;
    const findReceipt = stub(findNothing, () => "receipt");
    const pay = () => run(settled, { ...names, charge, findReceipt });

    await assert.rejects(pay(), { name: "TimeoutError" });
    await assert.rejects(pay(), { name: "NeedsReconcileError" });
    await pay();

    assert.equal((await client.once("order-48", { scope: "charge" }, charge)).result, "receipt");
    assert.equal(charge.calls.length, 1);
    assert.deepEqual(findReceipt.calls[0], [charge.calls[0]?.[0].effectKey]);
  });

  test("settle lets the work run if it finds no receipt after two minutes", async (t) => {
    const { names } = await setUp(t);

    const findOut = await run(settled, { ...names, charge: stub(), findReceipt: stub() }, "findOut");

    assert.deepEqual(await findOut({ effectKey: "key", ageMs: 120_001 }), { outcome: "not-done" });
  });
});

describe("the guides to locks and reservations", () => {
  const lock = example("docs/guides/locks.md", "client.lock");
  test("the report is written under the lock, and refused after the lock was lost", async (t) => {
    const { names, client, server } = await setUp(t);
    const loseLock = () => server.revokeLock("jobs/nightly").then(() => "stale");
    const buildReport = stub(() => "fresh", loseLock);

    await run(lock, { ...names, buildReport });
    await assert.rejects(run(lock, { ...names, buildReport }), { name: /^(Fenced|Lost)Error$/ });

    assert.equal((await client.get("report"))?.value, "fresh");
  });

  const reserve = example("docs/guides/reservations.md", "client.reserve");
  test("a seat stays taken after a timeout, and the repeated order pays with the same effect key", async (t) => {
    const { names, client } = await setUp(t);
    await client.pool("concert").create(1);
    const pay = stub(timeOut, () => "receipt");

    await assert.rejects(run(reserve, { ...names, pay, order: "48" }), { name: "TimeoutError" });
    assert.equal(await run(reserve, { ...names, pay, order: "49" }), "sold out");
    assert.equal(await run(reserve, { ...names, pay, order: "48" }), "paid");

    const key = pay.calls[0]?.[1];
    assert.match(key, /^\w+$/);
    assert.deepEqual(pay.calls.flat(), ["48", key, "48", key]);
  });

  test("a repeat of a paid order does not call the provider, which may have forgotten its key", async (t) => {
    const { names, client } = await setUp(t);
    await client.pool("concert").create(1);
    const pay = stub(() => "receipt");

    const buy = () => run(reserve, { ...names, pay, order: "48" });

    assert.deepEqual([await buy(), await buy()], ["paid", "paid"]);
    const effectKey = await client.reserve("concert", { key: "48" }, (seat) => seat.effectKey);
    assert.deepEqual(pay.calls, [["48", effectKey]]);
  });

  test("a declined card gives its seat back, and a repeat reports the decline", async (t) => {
    const { names, client } = await setUp(t);
    await client.pool("concert").create(1);

    const buy = () => run(reserve, { ...names, pay: decline, order: "48" });

    assert.deepEqual([await buy(), await buy()], ["declined", "declined"]);
    assert.equal(await client.pool("concert").available(), 1);
  });
});

describe("the guides to jobs", () => {
  const page = "docs/guides/jobs.md";

  const first = example(page, '"mails"');
  test("a job that fails runs again with the same effect key", async (t) => {
    const { names, server, stop } = await setUp(t);
    const send = stub(timeOut, stop);
    await server.client.configureQueue("mails", { backoffFirst: "1ms" });

    await soon("the worker stops", run(first, { ...names, send }));

    const key = send.calls[0]?.[1];
    assert.match(key, /^\w+$/);
    assert.deepEqual(send.calls.flat(), ["ada", key, "ada", key]);
  });

  const limited = example(page, "jobTimeout");
  test("the time limit aborts a download that hangs", async (t) => {
    const { names, client, stop } = await setUp(t);
    const url = await listen(t, http.createServer());
    const job = await client.enqueue("exports", { url }, { maxAttempts: 1 });
    const download = mock.fn(fetch);

    const working = run(replaced(limited, '"10m"', '"50ms"'), { ...names, fetch: download });
    await assert.rejects(resultOf(job), { lastError: /timed out after 50ms/ });
    stop();
    await soon("the worker stops", working);

    await assert.rejects(soon("the download ends", Promise.resolve(download.mock.calls[0]?.result)), {
      name: "TimeoutError",
    });
  });

  const graceful = example(page, "grace");
  test("a stopping worker finishes its job, and takes no other", async (t) => {
    const { names, client, stop } = await setUp(t);
    const running = await client.enqueue("checkouts", "48");
    const next = await client.enqueue("checkouts", "49");
    const checkout = (job: Job) => {
      stop();
      return job.step("charge", () => "paid");
    };

    await soon("the worker stops", run(graceful, { ...names, checkout }));

    assert.equal(await running.result(), "paid");
    assert.equal((await next.status()).state, "ready");
  });

  const declined = example("docs/guides/steps.md", "failsWith");
  test("a checkout restocks after a decline, but not after a timeout", async (t) => {
    const { names, client, startWorker } = await setUp(t);
    await client.configureQueue("checkouts", { backoffFirst: "1ms" });
    const charge = stub(timeOut, () => "receipt", decline);
    const restock = stub();
    startWorker("checkouts", (job) => run(declined, { ...names, job, charge, restock }));

    const afterTimeout = await resultOf(await client.enqueue("checkouts", "48"));
    const afterDecline = await resultOf(await client.enqueue("checkouts", "49"));

    assert.deepEqual([afterTimeout, afterDecline], ["paid", "declined"]);
    assert.equal(restock.calls.length, 1);
  });

  const payouts = example("docs/guides/steps.md", "payAll");
  test("each seller is paid once, although one payout must be retried", async (t) => {
    const { client, startWorker } = await setUp(t);
    await client.configureQueue("payouts", { backoffFirst: "1ms" });
    const timeOut = () => Promise.reject(new Error("the bank has not responded"));
    const transfers: Record<string, ReturnType<typeof stub>> = { ada: stub(), bob: stub(timeOut, () => {}) };
    const pay = (seller: string) => transfers[seller];
    startWorker("payouts", (job) => run(payouts, { client, job, pay, sellers: Object.keys(transfers) }));

    await resultOf(await client.enqueue("payouts", "monday"));

    assert.deepEqual([transfers.ada?.calls.length, transfers.bob?.calls.length], [1, 2]);
  });

  test("the step of the payouts fails only after all of them have ended", async () => {
    const ended: string[] = [];
    const once = async (key: string) => {
      if (key.endsWith("ada")) throw new Error("the bank has not responded");
      await new Promise(setImmediate);
      ended.push(key);
    };
    const job = { effectKey: "monday", step: (_name: string, _options: object, work: any) => work({}) };

    await assert.rejects(run(payouts, { client: { once }, job, pay: stub(), sellers: ["ada", "bob"] }), /the bank/);

    assert.deepEqual(ended, ["monday-bob"]);
  });

  const waiting = example("docs/guides/waits.md", "job.wait");
  const endsOfWait = [
    { name: "a webhook ships the order, without a second charge", webhook: "paid", checks: 0, result: "shipped" },
    { name: "an order that was paid after a failed try is shipped", webhook: "failed", checks: 1, result: "shipped" },
    { name: "an order without a webhook is unpaid once the provider says so", checks: 1, result: "unpaid" },
  ];
  for (const { name, webhook, checks, result } of endsOfWait) {
    test(name, async (t) => {
      const { client, server, startWorker } = await setUp(t);
      const cancelOrConfirm = stub(() => (webhook ? "paid" : "cancelled"));
      const shop = { startPayment: stub(() => "payment-1"), cancelOrConfirm, ship: stub() };
      startWorker("orders", await run(waiting, shop, "fulfil"));
      const job = await client.enqueue("orders", "", { key: "48" });

      await until("the job waits", async () => (await job.status()).state === "waiting");
      await (webhook ? job.send("payment", webhook) : server.skipWait("orders", "payment"));

      assert.equal(await resultOf(job), result);
      assert.equal(shop.startPayment.calls.length, 1);
      assert.deepEqual(cancelOrConfirm.calls.flat(), Array(checks).fill("payment-1"));
      assert.deepEqual(shop.ship.calls.flat(), result === "shipped" ? ["48"] : []);
    });
  }

  const nextRelease = example("docs/guides/versioning.md", "job.patched");
  test("the next release continues an old booking, and checks the guest of a new one", async (t) => {
    const { client, server, startWorker } = await setUp(t);
    const hotel = { takeDeposit: stub(), charge: stub() };
    const booking = { arrival: new Date(Date.now() + 400 * 86_400_000) };
    let book: Handler = async (job) => {
      for (const name of ["deposit", "text"]) await job.step(name, () => {});
      await job.sleepUntil("arrival", booking.arrival);
    };
    startWorker("bookings", (job) => book(job));
    const ada = await client.enqueue("bookings", booking, { key: "ada" });
    await until("the old booking sleeps", async () => (await ada.status()).state === "sleeping");

    book = await run(nextRelease, { ...hotel, Reject }, "book");
    await ada.runNow();
    await resultOf(ada);
    const bob = await client.enqueue("bookings", booking, { key: "bob" });
    await until("the new booking waits", async () => (await bob.status()).state === "waiting");
    await bob.send("identity", "passport");
    await server.skipWait("bookings", "arrival");
    await resultOf(bob);

    const guests = [hotel.takeDeposit, hotel.charge].map(({ calls }) => calls.map(([guest]) => guest));
    assert.deepEqual(guests, [["bob"], ["ada", "bob"]]);
  });

  const cleanup = example("docs/guides/cleanups.md", "job.ended");
  test("a cleanup books a transfer that the bank has made, and refunds one that it has not", async (t) => {
    const { names, client, stop, startWorker } = await setUp(t);
    const made = () => ({ outcome: "done", result: "transfer-1" });
    const bank = { findTransfer: stub(made, () => ({ outcome: "not-done" })), book: stub(), refund: stub() };
    const configure = t.mock.method(client, "configureQueue");
    const working = run(cleanup, { ...names, ...bank });
    await until("the queue is configured", () => configure.mock.calls[0]?.result?.then(() => true));
    startWorker("payouts", async (job) => {
      await job.step("notify", job.key === "cy" ? timeOut : () => {});
      await job.step("transfer", timeOut);
    });

    for (const key of ["ada", "bob", "cy"]) {
      const payout = await client.enqueue("payouts", "", { key });
      await until("a step has timed out", async () => (await payout.status()).lastError);
      await payout.cancel();
      await until("the cleanup is done", async () => (await payout.status()).cleanup?.state === "done");
    }
    stop();
    await soon("the worker stops", working);

    assert.deepEqual(bank.book.calls, [["ada", "transfer-1"]]);
    assert.match(bank.refund.calls.join(" "), /^bob,\w+ cy,\w+$/);
  });
});

describe("the guides to leaders, settings and discovery", () => {
  const lead = example("docs/guides/leaders.md", "client.runAsLeader");
  test("the leader writes again in its next term", async (t) => {
    const { names, server } = await setUp(t);
    const tokens: number[] = [];
    const writePrices = async (token: number) => {
      tokens.push(token);
      if (tokens.length === 1) await server.revokeLock("pricing");
      else if (token !== tokens[0]) throw new Error("the second term has begun");
    };
    const sleep = () => new Promise((resolve) => setTimeout(resolve, 20));

    await assert.rejects(run(lead, { ...names, writePrices, sleep }), /the second term has begun/);
  });

  const forward = example("docs/guides/leaders.md", "followLeader");
  test("the leader's address is known while it leads", async (t) => {
    const { client } = await setUp(t);
    const leaderAddress = await run(forward, { client }, "leaderAddress");
    assert.equal(leaderAddress(), undefined);

    await client.runAsLeader("pricing", { value: "10.0.0.7:8080" }, () =>
      until("the address is known", () => leaderAddress() === "10.0.0.7:8080"),
    );

    await until("nobody leads", () => leaderAddress() === undefined);
  });

  const settings = example("docs/guides/settings.md", "client.settings");
  test("the price follows the margin, but not a bad one", async (t) => {
    const { client } = await setUp(t);
    const publish = (percent: number) =>
      client.change("configs:publish", { key: "pricing/margin", content: JSON.stringify({ percent }) });
    const code = replaced(settings, '"margin.last"', JSON.stringify(join(directory, "margin.last")));
    const [margin, price] = await run(code, { client }, "[margin, price]");
    assert.equal(price(100), 110);

    await publish(20);
    await until("the margin has changed", () => price(100) === 120);

    await publish(2000);
    await until("the margin is refused", () => margin.isStale);
    assert.equal(price(100), 120);
  });

  const register = example("docs/guides/discovery.md", "deregister");
  test("an instance deregisters and pauses before it stops serving", async (t) => {
    const { names, client, stop } = await setUp(t);
    const countInstances = async () => (await client.registry().find("pricing")).length;
    const order: string[] = [];
    const sleep = async () => order.push(`pause with ${await countInstances()} instances`);
    const server = { close: () => order.push("close") };

    const serving = run(register, { ...names, events, sleep, server });
    await until("it has registered", async () => (await countInstances()) === 1);
    stop();
    await soon("it stops", serving);

    assert.deepEqual(order, ["pause with 0 instances", "close"]);
  });

  const call = example("docs/guides/discovery.md", "pickInstance");
  test("a caller gets the URL of a registered instance", async (t) => {
    const { client } = await setUp(t);
    const priceUrl = await run(call, { client, pickInstance }, "priceUrl");
    assert.equal(priceUrl(), undefined);

    await client.registry().register("pricing", "10.0.0.7", 8080);

    await until("the instance is known", () => priceUrl() === "http://10.0.0.7:8080/prices");
  });
});

describe("the guides to keys and schedules", () => {
  const watch = example("docs/guides/keys.md", "client.watch");
  test("a watch keeps a copy of the existing prices and of their changes", async (t) => {
    const { client } = await setUp(t);
    await client.put("prices/lamp", "30");
    await client.put("prices/desk", "90");
    const prices = new Map();

    const watching = run(replaced(watch, "const prices = new Map();", ""), { client, prices });
    await until("the existing prices are copied", () => prices.size === 2);
    await client.put("prices/lamp", "35");
    await client.delete("prices/desk");
    await until("the deletion is copied", () => prices.size === 1);
    client.close();
    await soon("the watch ends", watching);

    assert.deepEqual([...prices], [["prices/lamp", "35"]]);
  });

  const schedule = example("docs/guides/schedules.md", "client.schedule");
  test("a schedule adds its job at three in Berlin, and putting it again does not resume it", async (t) => {
    const { client } = await setUp(t);
    const nightly = client.schedule("nightly");

    await run(schedule, { client });
    const tick = (await nightly.get())?.next[0];
    await nightly.pause();
    await run(schedule, { client });

    const { job } = await client.read<any>("jobs:get", { id: await nightly.run() });
    assert.deepEqual([job.queue, job.payload], ["reports", "sales"]);
    assert.equal(tick?.toLocaleTimeString("en-GB", { timeZone: "Europe/Berlin" }), "03:00:00");
    assert.equal((await nightly.get())?.paused, true);
  });
});

describe("the pages about middleware", () => {
  const page = "docs/guides/middleware.md";

  const retrying = example(page, '"/payments"');
  test("the endpoint repeats a failed charge with its effect key, and then replays", async (t) => {
    const { client } = await setUp(t);
    const app = loggedInApp().set("env", "test");
    const charge = stub(timeOut, () => "receipt");
    await run(retrying, { client, app, express, effectKey, charge });
    const url = `${await listen(t, http.createServer(app))}/payments`;

    const [failed, ...retries] = [await post(url), await post(url), await post(url)];

    assert.match(failed, /^500/);
    assert.deepEqual(retries, ['201 "receipt"', '201 "receipt"']);
    assert.match(charge.calls[0]?.[1], /^\w+$/);
    assert.deepEqual(charge.calls, [charge.calls[0], charge.calls[0]]);
  });

  const withExpress = example(README, "stripe.charges");
  test("without onUnknown, a charge runs once, and a failed one needs a decision", async (t) => {
    const { client } = await setUp(t);
    const app = loggedInApp().set("env", "test");
    const create = stub(() => "receipt", timeOut);
    await run(withExpress, { client, app, express, stripe: { charges: { create } } });
    const url = `${await listen(t, http.createServer(app))}/charges`;
    const otherKey = { "Idempotency-Key": "45c48cce" };

    const paid = [await post(url), await post(url)];
    const failed = [await post(url, otherKey), await post(url, otherKey)];

    assert.deepEqual(paid, ['201 "receipt"', '201 "receipt"']);
    assert.match(failed.join("\n"), /^500.*\n409.*needs-reconcile/s);
    assert.equal(create.calls.length, 2);
  });

  const middlewareOf = (client: Client) => client.idempotent({ service: "shop", caller: () => "ada", wait: Infinity });

  const withFastify = example(README, "fastify.post");
  test("a route of Fastify runs once", async (t) => {
    const { client } = await setUp(t);
    const app = fastify();
    const route = stub(() => "receipt");
    await run(withFastify, { fastify: app, once: middlewareOf(client), route });
    await app.ready();
    const url = `${await listen(t, app.server)}/charges`;

    const responses = [await post(url), await post(url)];

    assert.deepEqual(responses, ["200 receipt", "200 receipt"]);
    assert.equal(route.calls.length, 1);
  });

  const withHttp = example(README, "http.createServer");
  test("a route of node:http runs once", async (t) => {
    const { client } = await setUp(t);
    const route = stub((_request, response) => response.end("receipt"));
    const url = await listen(t, await run(withHttp, { http, once: middlewareOf(client), route }, "server"));

    const responses = [await post(url), await post(url)];

    assert.deepEqual(responses, ["200 receipt", "200 receipt"]);
    assert.equal(route.calls.length, 1);
  });

  const lateCommit = example(README, "storeAfter");
  test("a response is not replayed if the commit after it fails", async (t) => {
    const { client } = await setUp(t);
    const app = express();
    Object.assign(app.request, { transaction: { commit: timeOut } });
    await run(lateCommit, { app });
    app.post("/", middlewareOf(client), (_request, response) => void response.sendStatus(201));
    const url = await listen(t, http.createServer(app));

    const [first, retry] = [await post(url), await post(url)];

    assert.equal(first, "201 Created");
    assert.match(retry, /^409.*needs-reconcile/s);
  });

  const webhook = example(page, "constructEvent");
  test("a signed event runs until it succeeds, and then no more", async (t) => {
    const { client } = await setUp(t);
    const [app, stripe, secret] = [express().set("env", "test"), new Stripe("sk_test_1"), "whsec_1"];
    const book = stub(timeOut, () => "booked");
    await run(webhook, { client, app, express, stripe, secret, book });
    const url = `${await listen(t, http.createServer(app))}/webhooks/stripe`;
    const deliver = (delivery: number) => {
      const payload = JSON.stringify({ id: "evt_1", delivery });
      const signature = stripe.webhooks.generateTestHeaderString({ payload, secret });
      return post(url, { "Stripe-Signature": signature, "Idempotency-Key": `key-${delivery}` }, payload);
    };

    const [failed, ...later] = [await deliver(1), await deliver(2), await deliver(3)];

    assert.match(failed, /^500/);
    assert.deepEqual(later, ["200 OK", "200 OK"]);
    assert.equal(book.calls.length, 2);
  });

  const stopping = example(README, "SIGTERM");
  test("after SIGTERM, a running request gets its response, and a busy connection ends", async (t) => {
    const { client } = await setUp(t);
    const process = new events.EventEmitter();
    const app = express().post("/", middlewareOf(client), (_request, response) => {
      process.emit("SIGTERM");
      response.sendStatus(201);
    });
    const server = http.createServer(app);
    await run(stopping, { process, server });
    const url = await listen(t, server);
    const closed = events.once(server, "close");
    const agent = new http.Agent({ keepAlive: true, maxSockets: 1 });
    const send = async () => {
      const request = http.request(url, { method: "POST", agent, headers: { "Idempotency-Key": "8f14e45f" } });
      const [response] = await events.once(request.end(), "response");
      return response.resume().statusCode;
    };

    const status = await send();
    await until("the connection is refused", () => send().then(() => false, Boolean));

    assert.equal(status, 201);
    await soon("the server closes", closed);
  });
});

describe("the page about testing", () => {
  const page = "docs/start/testing.md";
  const shop = example(page, "export function shop");
  writeFileSync(join(directory, "shop.mjs"), shop);

  const tests = example(page, "tenureServer");
  test("the tests of the payment endpoint pass", async () => {
    writeFileSync(join(directory, "shop.test.mjs"), tests);

    const env = { NODE_TEST_CONTEXT: undefined };
    const program = new Program(["--test-reporter=tap", "shop.test.mjs"], "survives", env, directory);

    assert.equal(await program.ended, 0, program.out);
    assert.match(program.out, /^# pass 2$/m);
  });
});

describe("the client's own pages", () => {
  const first = example(README, "payment-1001");
  test("the second run of the first program charges nothing", async (t) => {
    await setUp(t);
    const runProgram = async () => {
      const program = startProgram(first);
      assert.equal(await program.ended, 0, program.out);
      return program.out;
    };

    assert.match(await runProgram(), /^charging with key \w+\nreceipt\n$/);
    assert.equal(await runProgram(), "receipt\n");
  });

  const connection = example(README, "endpoints");
  test("the connection settings log in over TLS, with certificates from files", async () => {
    const server = await serve("--auto-tls");
    const certs = (...words: string[]) =>
      promisify(execFile)(process.env.TENURE as string, ["certs", ...words, "--data-dir", server.directory]);
    writeFileSync(join(directory, "ca.crt"), (await certs("ca")).stdout);
    await certs("client", "mailer", "--out", directory);
    const secret = "a long secret";
    for (const name of ["root", "mailer"]) {
      await server.client.change("users:add", { name, password: secret, roles: ["root"] });
    }
    await server.client.change("access:enable", {});

    const endpoints = JSON.stringify([server.address]);
    const code = replaced(connection, '["10.0.0.1:2379", "10.0.0.2:2379", "10.0.0.3:2379"]', endpoints);
    const inDirectory = code.replace(/"(\w+\.(?:crt|key))"/g, (_, file) => JSON.stringify(join(directory, file)));
    const client = await run(inDirectory, { Client, secret }, "client");
    await client.put("colour", "blue");

    assert.equal((await client.get("colour")).value, "blue");
  });

  const traces = example(README, "NodeTracerProvider");
  test("the registered SDK exports the client's spans", async (t) => {
    await setUp(t);
    const enqueue = 'await new (await import("tenure-client")).Client().enqueue("mails", "ada");';

    const program = startProgram(`${traces} ${enqueue} await provider.shutdown();`);

    assert.equal(await program.ended, 0, program.out);
    assert.match(program.out, /name: 'send mails'/);
  });

  const buy = example("docs/guides/steps.md", "job.result");
  test("the guide to steps buys a lamp from the checkout recipe", async (t) => {
    const { names, client, printed } = await setUp(t);
    await client.pool("lamps").create(10);
    const worker = new Program([join(recipes, "checkout.js")], "survives", {}, directory);

    await soon("the purchase", run(replaced(buy, '"10s"', "Infinity"), names));
    worker.kill("SIGTERM");

    assert.equal(await worker.ended, "SIGTERM", worker.out);
    assert.deepEqual(printed, ["paid"]);
    assert.equal(await client.pool("lamps").available(), 9);
  });
});

test("every example has a test", () => {
  // `outbox.test.ts` runs every block of its guide.
  const untested = unclaimedExamples().filter(({ page }) => page !== "docs/guides/outbox.md");

  assert.deepEqual(untested, []);
});

test("every public name, method and option has a comment", () => {
  // The compiler writes declarations in a fixed layout, without internal members.
  const read = (module: string) => readFileSync(join(import.meta.dirname, `../package/${module}.d.ts`), "utf8");
  const exported = [...read("index").matchAll(/\{([^}]*)\} from "\.\/(.*)\.js"/g)];
  assert(exported.length > 10);
  const missing: string[] = [];
  for (const [, names, module = ""] of [...exported, ["", undefined, "testing"]]) {
    let [owner, previous, previousName] = ["", "", ""];
    for (const line of read(module).split("\n")) {
      const declared = /^(?:export )?(?:declare )?(?:class|interface|type|function|const) (\w+)/.exec(line)?.[1];
      const isPublic = line.startsWith("export") && (names?.split(/\W+/).includes(declared ?? "") ?? true);
      // The comment of a function covers its parameters, and that of a union its variants.
      if (declared)
        owner = isPublic && !/ function | type (Duration|Settlement|TestContext)\b/.test(line) ? declared : "";
      const member = /^ {4}(?:readonly |static |get )*(\w+)[?:(<]/.exec(line)?.[1];
      const name = declared
        ? isPublic && declared
        : owner && member && member !== "constructor" && `${owner}.${member}`;
      // Overloads share the comment of the first one.
      if (name && name !== previousName && !previous.endsWith("*/")) missing.push(`${module}: ${name}`);
      [previous, previousName] = [line, name || previousName];
    }
  }
  assert.deepEqual(missing, []);
});
