// Each test bills one customer, with the real timeouts of an hour and of three days.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { EventEmitter, once } from "node:events";
import { test, type TestContext } from "node:test";

import type { JobHandle, JobState } from "tenure-client";
import { tenureServer } from "tenure-client/testing";

import { listen } from "../demo/http.js";
import { type Behaviour, Provider } from "../demo/provider.js";
import { tenure } from "../src/config.js";
import { isSubscribed, readLedger, saveCustomer } from "../src/database.js";
import { createWebServer } from "../src/web.js";
import { createSchedule, runWorker, schedule } from "../src/worker.js";
import { until } from "./until.js";

const [RECEIPT, REMINDER, GOODBYE] = ["Your receipt", "Please check your card", "Your subscription has ended"];

const url = await listen(createWebServer());
const provider = new Provider();
provider.webhookUrl = `${url}/webhook`;
await provider.start();

let customers = 0;

/** Starts an empty server and a worker, and adds a customer. */
async function setUp(t: TestContext, behaviour: Behaviour = {}) {
  const server = await tenureServer();
  const customer = `cus_${customers++}`;
  await saveCustomer(provider.addCustomer(customer, behaviour));
  await createSchedule();
  void runWorker(t.signal);

  t.mock.method(console, "warn", () => {});
  t.mock.method(console, "error", () => {});
  t.after(async () => {
    provider.beforeRequest = undefined;
    provider.beforeResponse = undefined;
    await until("all webhooks are delivered", () => provider.undeliveredWebhooks === 0);
    await server.stop();
  });
  return { server, customer };
}

/** Runs the schedule, and returns the customer's invoice. */
async function bill(customer: string): Promise<JobHandle> {
  const month = await resultOf(tenure.job(await schedule.run()));
  return tenure.job({ queue: "invoices", key: `${customer}-${month}` });
}

async function cancel(customer: string): Promise<void> {
  const response = await fetch(`${url}/customers/${customer}/cancel`, { method: "POST" });
  if (response.status === 202) return cancel(customer);
  assert.equal(await response.text(), "cancelled\n");
}

const resultOf = (job: JobHandle) => job.result<string>({ wait: "1m" });
const reaches = (job: JobHandle, state: JobState) => until(state, async () => (await job.status()).state === state);
const chargeStatuses = (customer: string) => provider.chargesOf(customer).map(({ status }) => status);

/** Asserts that the invoice ends as paid, with one successful charge, which is in the ledger. */
async function assertPaidOnce(invoice: JobHandle, customer: string): Promise<void> {
  assert.equal(await resultOf(invoice), "paid");

  const [payment, ...others] = provider.chargesOf(customer).filter(({ status }) => status !== "canceled");
  assert.deepEqual([payment.status, others], ["succeeded", []]);
  assert.deepEqual(await readLedger(), [{ payment: payment.id, invoice: payment.metadata.invoice, cents: 900 }]);
}

for (const webhook of ["early", "twice"] as const) {
  test(`a webhook that comes ${webhook} pays the invoice once`, async (t) => {
    const { customer } = await setUp(t, { webhook });
    await assertPaidOnce(await bill(customer), customer);
  });
}

test("a payment is booked even if its webhook never comes", async (t) => {
  const { server, customer } = await setUp(t, { webhook: "never", processing: async () => {} });
  const invoice = await bill(customer);

  await server.skipWait("invoices", "webhook-1");
  await assertPaidOnce(invoice, customer);
});

test("a payment that outlasts the timeout is booked when its late webhook comes", async (t) => {
  const bank = new EventEmitter();
  const { server, customer } = await setUp(t, { processing: () => once(bank, "done") });
  const invoice = await bill(customer);

  await server.skipWait("invoices", "webhook-1");
  await reaches(invoice, "snoozed");
  bank.emit("done");

  await assertPaidOnce(invoice, customer);
  assert.deepEqual(provider.subjectsOf(customer), [RECEIPT]);
});

test("a failed payment is tried again after three days", async (t) => {
  const { server, customer } = await setUp(t, { outcomes: ["fail", "succeed"] });
  const invoice = await bill(customer);

  await server.skipWait("invoices", "cancellation-1");

  await assertPaidOnce(invoice, customer);
  assert.deepEqual(provider.subjectsOf(customer), [REMINDER, RECEIPT]);
});

test("the third decline ends the subscription", async (t) => {
  const { server, customer } = await setUp(t, { outcomes: ["decline", "decline", "decline"] });
  const invoice = await bill(customer);

  await server.skipWait("invoices", "cancellation-1");
  await server.skipWait("invoices", "cancellation-2");

  assert.equal(await resultOf(invoice), "unpaid");
  assert.equal(await isSubscribed(customer), false);
  assert.deepEqual(provider.subjectsOf(customer), [REMINDER, REMINDER, GOODBYE]);
});

test("a cancellation ends the three days at once", async (t) => {
  const { customer } = await setUp(t, { outcomes: ["decline"] });
  const invoice = await bill(customer);

  await until("the days begin", async () => (await invoice.status()).waitingFor.includes("cancellation-1"));
  await cancel(customer);

  assert.equal(await resultOf(invoice), "cancelled");
  assert.deepEqual(chargeStatuses(customer), ["canceled"]);
});

for (const [verb, pattern] of Object.entries({ create: /^POST .*intents$/, confirm: /confirm$/ })) {
  test(`a cancellation that overtakes the request to ${verb} a payment prevents the charge`, async (t) => {
    const { customer } = await setUp(t);
    provider.beforeRequest = ({ target }) => pattern.test(target) && cancel(customer);

    assert.equal(await resultOf(await bill(customer)), "cancelled");
    assert.deepEqual([chargeStatuses(customer), provider.subjectsOf(customer)], [[], []]);
  });
}

test("a payment that succeeds after a cancellation is still booked", async (t) => {
  const { customer } = await setUp(t, { processing: (): Promise<void> => cancel(customer) });
  await assertPaidOnce(await bill(customer), customer);
});

test("crashes repeat no charge and no mail, even if Stripe has forgotten its keys", async (t) => {
  const { server, customer } = await setUp(t, { outcomes: ["decline", "succeed"] });
  const { retentionMs } = provider.paymentKeys;
  provider.paymentKeys.retentionMs = 0;
  t.after(() => (provider.paymentKeys.retentionMs = retentionMs));

  const steps = ["prepare-1", "charge-1", "close-1", "subscribed-1", "remind-1", "charge-2", "book", "receipt"];
  for (const step of steps) server.crashStep(step);
  const invoice = await bill(customer);
  await server.skipWait("invoices", "cancellation-1");

  await assertPaidOnce(invoice, customer);
  assert.deepEqual(provider.subjectsOf(customer), [REMINDER, RECEIPT]);
});

test("an outage that begins during the charge uses no attempt", async (t) => {
  const { customer } = await setUp(t);
  await tenure.configureQueue("invoices", { maxAttempts: 1 });
  provider.beforeResponse = ({ target }) => {
    provider.isDown = target.endsWith("confirm");
    if (provider.isDown) throw new Error("the response is lost");
  };
  const invoice = await bill(customer);

  for (let tries = 0; tries < 3; tries++) await until("the job is snoozed", () => invoice.runNow());
  await reaches(invoice, "snoozed");
  provider.beforeResponse = undefined;
  provider.isDown = false;
  await invoice.runNow();

  await assertPaidOnce(invoice, customer);
});

test("a second run in a month adds no invoice", async (t) => {
  const { customer } = await setUp(t);
  await resultOf(await bill(customer));

  await assertPaidOnce(await bill(customer), customer);
});

test("a forged webhook is refused", async () => {
  const headers = { "Stripe-Signature": `t=${Math.floor(Date.now() / 1000)},v1=${"0".repeat(64)}` };
  const response = await fetch(provider.webhookUrl, { method: "POST", headers, body: "{}" });
  assert.equal(response.status, 400);
});

test("the demo bills its customers", async (t) => {
  const env = { ...process.env, PORT: "0" };
  const demo = spawn(process.execPath, [`${import.meta.dirname}/../demo/start.js`], { env });
  t.after(() => demo.kill("SIGKILL"));

  let output = "";
  demo.stdout.on("data", (text) => (output += text));
  await until("Ada has her receipt", () => output.includes(`ada@example.com: ${RECEIPT}`));
});
