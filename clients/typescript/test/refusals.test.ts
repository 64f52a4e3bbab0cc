// Which errors `retryableIfRefused` believes. `steps.test.ts` has those of a mail server.

import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import net from "node:net";
import { test, type TestContext } from "node:test";

import nodemailer from "nodemailer";
import Stripe from "stripe";
import { RetryableError, retryableIfRefused } from "tenure-client";

import { warningsOf } from "./logs.js";
import { nowhere, until } from "./server.js";

const closedPort = Number(nowhere.split(":")[1]);

async function isRefused(call: () => PromiseLike<unknown>): Promise<boolean> {
  const error = await retryableIfRefused(call).then(
    () => assert.fail("the call has succeeded"),
    (error) => error,
  );
  return error instanceof RetryableError;
}

/** Returns the address of a provider. */
async function listen(t: TestContext, route: (response: http.ServerResponse, server: http.Server) => void) {
  const server: http.Server = http.createServer((_, response) => route(response, server));
  t.after(() => server.close().closeAllConnections());
  await once(server.listen(0, "127.0.0.1"), "listening");
  return `127.0.0.1:${(server.address() as net.AddressInfo).port}`;
}

function checkStatus(status: number): void {
  if (status >= 400) throw Object.assign(new Error(`status ${status}`), { status });
}

async function viaFetch(at: string): Promise<void> {
  const response = await fetch(`http://${at}`, { method: "POST" });
  await response.text();
  checkStatus(response.status);
}

async function viaHttp(at: string): Promise<void> {
  const [response] = await once(http.request(`http://${at}`, { method: "POST" }).end(), "response");
  await once(response.resume(), "end");
  checkStatus(response.statusCode);
}

test("the only request of a call may be refused, even beside other calls", async (t) => {
  const limited = await listen(t, (response) => response.writeHead(429).end());

  // The second round reuses the connections of the first.
  for (let round = 0; round < 2; round++) {
    const calls = [viaFetch, viaHttp].flatMap((call) => [nowhere, limited].map((at) => () => call(at)));
    assert.deepEqual(await Promise.all(calls.map(isRefused)), [true, true, true, true]);
  }
});

test("a failed lookup or connection is a refusal, even with several addresses", async () => {
  const connect = (lookup: net.LookupFunction) =>
    once(net.connect({ host: "provider.example", port: closedPort, lookup }), "connect");
  const addresses = ["127.0.0.1", "::ffff:127.0.0.1"].map((address) => ({ address, family: net.isIP(address) }));
  const notFound = Object.assign(new Error("not found"), { syscall: "getaddrinfo" });
  const mailer = nodemailer.createTransport({ host: "127.0.0.1", port: closedPort });

  assert(await isRefused(() => connect((_host, _options, done) => done(null, addresses))));
  assert(await isRefused(() => connect((_host, _options, done) => done(notFound, []))));
  assert(await isRefused(() => mailer.sendMail({ from: "shop@example.org", to: "ada@example.org", text: "hi" })));
});

test("a refusal proves nothing after `fetch` has followed a redirect", async (t) => {
  const limited = await listen(t, (response) => response.writeHead(429).end());

  for (const target of [nowhere, limited]) {
    const provider = await listen(t, (response) => response.writeHead(303, { location: `http://${target}` }).end());
    // The second call reuses the connection of the first.
    for (let round = 0; round < 2; round++) assert(!(await isRefused(() => viaFetch(provider))));
  }
});

test("a refusal proves nothing after a retry, even if a library throws it unwrapped", async (t) => {
  const crashing = await listen(t, (response) => response.destroy());
  const limited = await listen(t, (response) => response.writeHead(429).end());
  const viaSocket = (at: string) => once(net.connect(Number(at.split(":")[1]), "127.0.0.1").end("charge"), "connect");

  for (const call of [viaFetch, viaHttp]) {
    for (const next of [nowhere, limited]) assert(!(await isRefused(() => call(crashing).catch(() => call(next)))));
  }
  assert(!(await isRefused(() => viaSocket(crashing).then(() => viaSocket(nowhere)))));
  assert(!(await isRefused(() => retryableIfRefused(() => viaFetch(crashing)).catch(() => viaFetch(nowhere)))));
});

test("a refusal proves nothing after stripe-node has repeated a request by itself", async (t) => {
  let charges = 0;
  const provider = await listen(t, (response, server) => {
    charges++;
    server.close();
    response.socket?.resetAndDestroy();
  });
  const port = Number(provider.split(":")[1]);
  const stripe = new Stripe("sk_test_1", { protocol: "http", host: "127.0.0.1", port, maxNetworkRetries: 0 });

  const charge = () => stripe.paymentIntents.create({ amount: 100, currency: "eur" });
  const error = await retryableIfRefused(charge).catch((error) => error);

  assert.deepEqual([charges, error.type, error.detail.code], [1, "StripeConnectionError", "ECONNREFUSED"]);
});

test("an error that wraps a refusal, or that is not from this call, proves nothing", async () => {
  class SdkError extends Error {}
  const earlier = await viaFetch(nowhere).catch((error) => error);

  for (const Wrapper of [SdkError, SdkError, Error, TypeError]) {
    assert(!(await isRefused(() => viaHttp(nowhere).catch((cause) => Promise.reject(new Wrapper("no", { cause }))))));
  }
  for (const error of [earlier, earlier.cause, Object.assign(new Error("slow down"), { status: 429 })]) {
    assert(!(await isRefused(() => viaFetch(nowhere).catch(() => Promise.reject(error)))));
  }

  await until("the warning", () => warningsOf("SdkError").length > 0);
  assert.match(`${warningsOf("SdkError")}`, /new RetryableError/);
  assert.equal(warningsOf("SdkError").length, 1);
});

test("the refusal of one recipient proves nothing, even if Nodemailer renames that field", async () => {
  const refusal = { responseCode: 550, renamedRecipient: "one@example.org" };

  for (const command of ["CONN", "RCPT TO", "DATA"]) {
    const error = Object.assign(new Error("Message failed for recipient one@example.org: 550"), refusal, { command });
    assert(!(await isRefused(() => Promise.reject(error))), command);
  }
});
