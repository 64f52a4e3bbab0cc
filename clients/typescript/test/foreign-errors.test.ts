// If a library changes its private fields or messages, the outcome must become unknown.

import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import net from "node:net";
import { test } from "node:test";
import { inspect } from "node:util";

import pg from "pg";
import Stripe from "stripe";

import { doubtAbout, doubtInRepeat } from "../src/once/failures.js";
import { nextRun, showsNothingDone } from "../src/once/outcome.js";

const failure = (fields: object) => Object.assign(new Error("a new wording"), fields);
const isRefused = (fields: object) => showsNothingDone(failure(fields), nextRun(), { countRefusals: true });

test("an HTTP client that has renamed its count of redirects proves nothing", () => {
  const axios = { isAxiosError: true, status: 429 };
  const errorsWith = (suffix: string) => [
    { isAxiosError: true, code: "ECONNREFUSED", request: { [`_redirectCount${suffix}`]: 0 } },
    { ...axios, request: { [`_redirectable${suffix}`]: { _redirectCount: 0 } } },
    { code: "ECONNREFUSED", timings: {}, request: { retryCount: 0, [`redirectUrls${suffix}`]: [] } },
    { status: 429, response: { clientError: true, [`redirects${suffix}`]: [] } },
  ];

  for (const error of errorsWith("")) assert(isRefused(error), inspect(error));
  for (const error of errorsWith("Renamed")) assert(!isRefused(error), inspect(error));
  assert(isRefused({ ...axios, request: {}, config: { maxRedirects: 0 } }));
});

test("an error of got must show that no retry has emptied its list of redirects", () => {
  for (const refusal of [{ code: "ECONNREFUSED" }, { response: { statusCode: 429 } }]) {
    const errorWith = (count: object) => ({ ...refusal, timings: {}, request: { redirectUrls: [], ...count } });

    assert(isRefused(errorWith({ retryCount: 0 })));
    assert(!isRefused(errorWith({ retryCount: 2 })));
    assert(!isRefused(errorWith({ renamedCount: 0 })));
  }
});

test("an error that counts its tries must show that there was only one", () => {
  const single = [
    { $metadata: { attempts: 1 } },
    { attempts: 1 },
    { attemptNumber: 1 },
    { retries: 0 },
    { retryCount: 0 },
  ];
  const several = [
    { $metadata: { attempts: 2 } },
    { attempts: 2 },
    { attemptNumber: 2 },
    { retries: 1 },
    { retryCount: 1 },
  ];

  for (const refusal of [{ code: "ECONNREFUSED" }, { status: 429 }]) {
    for (const count of single) assert(isRefused({ ...refusal, ...count }), inspect(count));
    for (const count of several) assert(!isRefused({ ...refusal, ...count }), inspect(count));
    assert(!isRefused({ ...refusal, $metadata: { renamedAttempts: 1 } }));
  }
});

test("a refusal proves nothing after stripe-node has repeated a request by itself", async (t) => {
  for (const repeat of ["gets 429", "finds no listener"]) {
    let charges = 0;
    const provider = http.createServer((request, response) => {
      if (charges > 0) return void response.writeHead(429).end('{"error":{"code":"rate_limit"}}');
      charges++;
      if (repeat === "finds no listener") provider.close();
      request.socket.resetAndDestroy();
    });
    t.after(() => provider.close().closeAllConnections());
    await once(provider.listen(0, "127.0.0.1"), "listening");
    const { port } = provider.address() as net.AddressInfo;
    const stripe = new Stripe("sk_test_1", { protocol: "http", host: "127.0.0.1", port, maxNetworkRetries: 0 });

    const error = await stripe.paymentIntents.create({ amount: 100, currency: "eur" }).catch((error) => error);

    assert.deepEqual(
      [charges, error.statusCode ?? error.detail.code],
      [1, repeat === "gets 429" ? 429 : "ECONNREFUSED"],
    );
    assert(!showsNothingDone(error, nextRun(), { countRefusals: true }), repeat);
  }
});

test("the refusal of one recipient proves nothing, even if Nodemailer renames that field", () => {
  const refusal = { responseCode: 550, renamedRecipient: "one@example.org" };

  for (const command of ["CONN", "RCPT TO", "DATA"]) assert(!isRefused({ ...refusal, command }), command);
  assert(!isRefused({ ...refusal, command: "DATA", message: "Message failed for recipient one@example.org: 550" }));
});

test("a lost response is not stored as a failure, whatever its message is", async (t) => {
  const server = net.createServer((socket) => socket.on("error", () => {}).once("data", () => socket.end()));
  t.after(() => server.close());
  await once(server.listen(0, "127.0.0.1"), "listening");
  const address = `127.0.0.1:${(server.address() as net.AddressInfo).port}`;

  const errors = [
    await fetch(`http://${address}`).catch((error) => error),
    await new pg.Client(`postgres://ann@${address}`).connect().catch((error) => error),
    await new pg.Pool({ connectionString: `postgres://ann@${address}` }).query("commit").catch((error) => error),
    failure({ name: "FetchError", type: "body-timeout" }),
  ];

  for (const error of errors) {
    error.message = "a new wording";
    assert(doubtAbout(error, nextRun()), inspect(error));
  }
});

test("a violated constraint does not rule out an earlier success, whatever its message is", () => {
  const covers = (fields: object) => doubtInRepeat(failure(fields), () => true) === undefined;

  assert(covers({ code: "declined" }));
  assert(!covers({ code: "ERR_SQLITE_ERROR", errcode: 2067 }));
  assert(!covers({ code: "EREQUEST", number: 2627 }));
  assert(!covers({ code: "P2010" }));
});
