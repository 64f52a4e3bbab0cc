// Bills 300 customers while processes are killed and deployed, and the provider has an outage. It
// then compares the application with the provider's records, and checks that each fault occurred.
//
// A day lasts a second: Stripe's keys expire after one, and a payment is retried after three.

import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { setTimeout } from "node:timers/promises";

import { Client, type JobHandle } from "tenure-client";

import type { ApiRequest } from "../demo/http.js";
import { type Behaviour, Provider } from "../demo/provider.js";
import { reservePort, Service } from "./service.js";
import { until } from "./until.js";

const CUSTOMERS = Array.from({ length: 300 }, (_, index) => `cus_${index}`);
/** How many customers join before each fault, so that there is work on a machine of any speed. */
const BATCH = 17;
const DAY_MS = 1000;
const WEBHOOKS = ["once", "twice", "early", "late", "never"] as const;
const OUTCOMES: Behaviour["outcomes"][] = [[], ["fail"], ["decline", "fail"], ["decline", "fail", "decline"]];
const CANCEL_MOMENTS = ["create", "confirm", "processing", "mail"] as const;

for (const name of Object.keys(process.env)) {
  if (name.startsWith("TENURE_") && name !== "TENURE_BINARY") delete process.env[name];
}

const directory = mkdtempSync(join(tmpdir(), "billing-chaos-"));
const endpoint = `127.0.0.1:${await reservePort()}`;
const webPort = await reservePort();
const webUrl = `http://127.0.0.1:${webPort}`;
const tenure = new Client({ endpoints: endpoint, timeout: "1m" });

const serve = [process.env.TENURE_BINARY ?? "tenure", "serve", "--data-dir", directory, "--listen", endpoint];
const main = [process.execPath, join(import.meta.dirname, "../src/main.js")];
const env = { TENURE_ENDPOINTS: endpoint, PORT: `${webPort}`, WEBHOOK_TIMEOUT: "2s", RETRY_AFTER: `${3 * DAY_MS}ms` };
const server = new Service(serve, {}, "serving on");
const web = new Service([...main, "web"], env);
// The key shows which worker has sent a request.
const workers = ["sk_test_a", "sk_test_b"].map((key) => new Service([...main, "worker"], { ...env, STRIPE_KEY: key }));
process.once("exit", () => rmSync(directory, { recursive: true, force: true, maxRetries: 5 }));
process.once("SIGTERM", () => process.exit(1));

const provider = new Provider();
const newcomers = [...CUSTOMERS.entries()];
/** When each customer who has not cancelled yet will do so. */
const plannedCancellations = new Map<string, string>();
const cancellations: Promise<void>[] = [];
/** How many charges each customer had when the application confirmed the cancellation. */
const chargesAtCancellation = new Map<string, number>();
const paidAfterCancellation = new Set<string>();
/** The payments that were still processing when the application asked about them. */
const overduePayments = new Set<string>();
/** Emits a customer's id when the application asks about such a payment. */
const inquiries = new EventEmitter().setMaxListeners(0);

await start();
await injectFaults();
const lastRun = await billNewcomers(newcomers.length);
const results = await awaitInvoices(await lastRun.result({ wait: "1m" }));

await checkMoney();
for (const [customer, result] of results) checkCustomer(customer, result);
await checkAttempts();
checkFaults();

const count = (result: string) => `${[...results.values()].filter((other) => other === result).length} ${result}`;
console.log(`${results.size} invoices: ${["paid", "cancelled", "unpaid"].map(count).join(", ")}`);
console.log(`${provider.charges.length} charges tried, and ${provider.mails.length} mails sent`);
process.exit();

async function start(): Promise<void> {
  provider.webhookUrl = `${webUrl}/webhook`;
  provider.paymentKeys.retentionMs = DAY_MS;
  provider.beforeRequest = observeRequest;
  await provider.start();

  await server.start();
  await Promise.all([web, ...workers].map((service) => service.start()));
  for (const queue of ["billing-runs", "invoices", "cancellations"]) {
    await tenure.configureQueue(queue, { visibility: "5s", backoffFirst: "1s" });
  }
}

/** Adds customers and runs the schedule, which also meets all earlier customers again. */
async function billNewcomers(count: number): Promise<JobHandle> {
  await Promise.all(newcomers.splice(0, count).map(([index, id]) => addCustomer(id, index)));
  return tenure.job(await tenure.schedule("monthly-invoices").run());
}

/** The moduli have no common factor, so the behaviours occur in many combinations. */
async function addCustomer(id: string, index: number): Promise<void> {
  if (willCancel(id)) plannedCancellations.set(id, CANCEL_MOMENTS[Math.floor(index / 28) % 4]);

  const outcomes = OUTCOMES[index % 4];
  const processing = async () => {
    await cancelIfPlanned(id, "processing");

    // A slow bank decides only after the application's timeout.
    const isSlow = index % 3 === 0 && !willCancel(id);
    if (isSlow) await once(inquiries, id);
    await setTimeout(isSlow ? 3 * DAY_MS : 100);

    if (chargesAtCancellation.has(id) && outcomes?.length === 0) paidAfterCancellation.add(id);
  };

  const customer = provider.addCustomer(id, { outcomes, webhook: WEBHOOKS[index % 5], processing });
  await tenure.put(`customers/${id}`, JSON.stringify(customer));
}

async function observeRequest({ target, fields }: ApiRequest): Promise<void> {
  if (target === "POST /mails") void cancelIfPlanned(fields.to.split("@")[0], "mail");
  if (target === "POST /v1/payment_intents") await letCancellationOvertake(fields.customer, "create");

  const payment = provider.payments.get(target.split("/")[3]);
  if (!payment) return;
  if (target.endsWith("confirm")) await letCancellationOvertake(payment.customer, "confirm");

  if (target.startsWith("GET") && payment.status === "processing" && !willCancel(payment.customer)) {
    overduePayments.add(payment.id);
    inquiries.emit(payment.customer);
  }
}

function willCancel(customer: string): boolean {
  return CUSTOMERS.indexOf(customer) % 7 === 0;
}

/** The delay is limited, because the cancellation may need the worker that sent the request. */
async function letCancellationOvertake(customer: string, moment: string): Promise<void> {
  await Promise.race([cancelIfPlanned(customer, moment), setTimeout(DAY_MS)]);
}

async function cancelIfPlanned(customer: string, moment: string): Promise<void> {
  if (plannedCancellations.get(customer) !== moment) return;
  plannedCancellations.delete(customer);

  const cancellation = until(`${customer} has cancelled`, async () => {
    const response = await fetch(`${webUrl}/customers/${customer}/cancel`, { method: "POST" }).catch(() => undefined);
    return response?.status === 200;
  });
  cancellations.push(cancellation);

  await cancellation;
  chargesAtCancellation.set(customer, provider.chargesOf(customer).length);
}

/** Each fault waits for a request to the provider, so none hits an idle system. */
async function injectFaults(): Promise<void> {
  const senders = ({ apiKey }: ApiRequest) => workers.filter(({ env }) => !apiKey || env.STRIPE_KEY === apiKey);

  for (let round = 1; round <= 2; round++) {
    for (const pattern of [/confirm$/, /^POST .*intents$/, /mails$/]) await killBeforeResponse(pattern, senders);
    await killBeforeResponse(/confirm$/, () => [web]);
    await killBeforeResponse(/confirm$/, () => [server]);

    for (const service of [...workers, web]) {
      await beforeNextResponse(/^POST/, () => {});
      await service.deploy();
    }

    if (round === 1) await providerOutage();
    console.log(`round ${round} of the faults is over, with ${provider.charges.length} charges so far`);
  }
}

async function killBeforeResponse(pattern: RegExp, choose: (request: ApiRequest) => Service[]): Promise<void> {
  let victims: Service[] = [];
  await beforeNextResponse(pattern, (request) => {
    victims = choose(request);
    return Promise.all(victims.map((victim) => victim.kill()));
  });

  await Promise.all(victims.map((victim) => victim.start()));
}

/** The outage loses the response to a charge, and outlasts that request's idempotency key. */
async function providerOutage(): Promise<void> {
  await beforeNextResponse(/confirm$/, () => {
    provider.isDown = true;
    throw new Error("the response is lost");
  });

  await setTimeout(5 * DAY_MS);
  provider.isDown = false;
}

/** Injects a fault when the provider has carried out a request, but has not responded yet. */
async function beforeNextResponse(pattern: RegExp, inject: (request: ApiRequest) => unknown): Promise<void> {
  await billNewcomers(BATCH);

  let isInjected = false;
  provider.beforeResponse = async (request) => {
    if (!pattern.test(request.target)) return;
    provider.beforeResponse = undefined;

    try {
      await inject(request);
    } finally {
      isInjected = true;
    }
  };
  await until(`the provider gets ${pattern}`, () => isInjected);
}

/** Throws if an invoice is dead, or is stuck, as it would be if it needed a person. */
async function awaitInvoices(month: string): Promise<Map<string, string>> {
  const results = new Map<string, string>();
  for (const customer of CUSTOMERS) {
    const invoice = tenure.job({ queue: "invoices", key: `${customer}-${month}` });
    results.set(customer, await invoice.result({ wait: "4m" }));
  }

  await Promise.all(cancellations);
  await until("the banks have decided", () => provider.charges.every(({ status }) => status !== "processing"));
  await until("all webhooks are delivered", () => provider.undeliveredWebhooks === 0);
  return results;
}

async function checkMoney(): Promise<void> {
  const paid = provider.charges.filter(({ status }) => status === "succeeded");
  const invoices = paid.map(({ metadata }) => metadata.invoice);
  const doubled = new Set(invoices.filter((invoice, index) => invoices.indexOf(invoice) !== index));
  assert.equal(doubled.size, 0, `${doubled.size} invoices were charged more than once: ${[...doubled]}`);

  const ledger = await (await fetch(`${webUrl}/ledger`)).json();
  const expected = paid.map(({ id, metadata, amount }) => ({ payment: id, invoice: metadata.invoice, cents: amount }));
  assert.deepEqual(new Set(ledger), new Set(expected), "the ledger differs from the provider's records");
}

function checkCustomer(customer: string, result: string): void {
  const statuses = provider.chargesOf(customer).map(({ status }) => status);
  const subjects = provider.subjectsOf(customer);
  const mails = (subject: string) => subjects.filter((other) => other === subject).length;
  const story = `${customer} is ${result}, with the charges [${statuses}] and the mails [${subjects}]`;

  assert.equal(statuses.includes("succeeded"), result === "paid", story);
  if (result === "unpaid") assert.deepEqual(statuses, ["canceled", "canceled", "canceled"], story);
  if (result === "cancelled" || chargesAtCancellation.has(customer)) {
    assert.equal(statuses.length, chargesAtCancellation.get(customer), `charged after the cancellation: ${story}`);
  }

  // A reminder lies between any two charges. A customer who cancels may have had one more.
  const extraReminders = mails("Please check your card") - Math.max(statuses.length - 1, 0);
  assert(extraReminders === 0 || (extraReminders === 1 && result === "cancelled"), story);
  assert.equal(mails("Your receipt"), Number(result === "paid"), story);
  assert.equal(mails("Your subscription has ended"), Number(result === "unpaid"), story);
}

/** No step is left undecided, and the provider's outage has used no attempt. */
async function checkAttempts(): Promise<void> {
  const query = { all_scopes: true, state: "needs-reconcile" };
  const { records } = await tenure.read<{ records: unknown[] }>("idempotency", query);
  assert.deepEqual(records, []);

  type Listed = { jobs: { attempts: { how: string; error: string }[] }[] };
  const { jobs } = await tenure.read<Listed>("jobs", { queue: "invoices", state: "done", limit: 1000 });
  assert.equal(jobs.length, CUSTOMERS.length);

  // A killed server can cost a worker its lease.
  const attempts = jobs.flatMap((job) => job.attempts);
  const failures = attempts.filter(({ how, error }) => how === "failed" && !error.includes("is lost"));
  assert.deepEqual(failures, []);
  assert(
    attempts.some(({ how }) => how === "expired"),
    "no kill has interrupted an invoice",
  );
}

function checkFaults(): void {
  const webhooks = (mode: string, reply?: string) =>
    provider.webhooks.filter((webhook) => webhook.mode === mode && webhook.reply === reply).length;

  const faults = {
    "workers killed": workers[0].kills + workers[1].kills,
    "web processes killed": web.kills,
    "servers killed": server.kills,
    "processes deployed": workers[0].deployments + workers[1].deployments + web.deployments,
    "requests refused in the outage": provider.refusedRequests,
    "requests repeated after their key had expired": provider.paymentKeys.expiredRepeats,
    "mail requests repeated": provider.mailKeys.replays,
    "webhooks that came twice": webhooks("twice", "repeat"),
    "webhooks that came early": webhooks("early", "stored"),
    "webhooks that came too late": webhooks("late", "too-late"),
    "webhooks that never came": webhooks("never"),
    "payments still processing after the timeout": overduePayments.size,
    "cancellations before the first charge": [...chargesAtCancellation.values()].filter((n) => n === 0).length,
    "cancellations after a charge": [...chargesAtCancellation.values()].filter((n) => n > 0).length,
    "payments that succeeded after a cancellation": paidAfterCancellation.size,
  };
  for (const [fault, times] of Object.entries(faults)) {
    console.log(`${times}`.padStart(5), fault);
    assert(times > 0, `this run proves too little: it had no ${fault}`);
  }
}
