// Runs the sections `exchanges` and `marks` of the examples for all clients against the middleware.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import http from "node:http";
import type { AddressInfo } from "node:net";
import { text } from "node:stream/consumers";
import { test, type TestContext } from "node:test";

import Stripe from "stripe";
import { type IdempotentOptions, InvalidError } from "tenure-client";

import { Hints } from "../src/web/hints.js";
import { fingerprint } from "../src/web/rules.js";
import { serve } from "./server.js";

const shared = JSON.parse(readFileSync("../../tests/clients/conformance/idempotency.json", "utf8"));
const { client } = await serve();

const DECISIONS: Record<string, object> = { complete: { complete: { status: 200 } }, release: { release: true } };
const STATUSES_THAT_ASK: Record<string, number> = { "caller-unsure": 409, mismatch: 422 };
const inCamelCase = (words: string) => words.replace(/_(.)/g, (_, letter) => letter.toUpperCase());

function optionsFor({ random_keys, on_unknown, ignore_key, settle }: any = {}): IdempotentOptions {
  return {
    // These flags must not change which keys match.
    randomKeys: random_keys && new RegExp(random_keys, "gmy"),
    onUnknown: on_unknown,
    ignoreKey: ignore_key && (() => true),
    settle: settle && (() => ({ outcome: "done", result: { status: 200, body: "settled" } })),
  };
}

function collectWarnings(t: TestContext): string[] {
  const warnings: string[] = [];
  t.mock.method(process, "emitWarning", (message: string) => warnings.push(message));
  return warnings;
}

/** Starts the middleware around a route that responds as each example says. */
async function start(t: TestContext, options: IdempotentOptions = {}) {
  const service = randomUUID();
  const protect = client.idempotent({ service, caller: (request) => request.headers.user, ...options });
  let route = (_: http.ServerResponse) => {};
  const server = http.createServer((request, response) => protect(request, response, () => route(response)));
  t.after(() => server.close().closeAllConnections());
  await once(server.listen(0, "127.0.0.1"), "listening");
  const { port } = server.address() as AddressInfo;

  /** Returns what a request gets, in the words of the examples, and the name of its record. */
  async function send(key: string | null, given: any = {}) {
    const { path = "/orders", body = "{}", caller = "ann", tenant = "shop", status = 201 } = given;
    let hasRun = false;
    route = (response) => {
      hasRun = true;
      response.writeHead(status, given.response_headers).end("handled");
    };

    const usual = { host: `${tenant}.example`, user: caller, "content-type": "application/json" };
    const headers = { ...usual, ...(key && { "idempotency-key": key }), ...given.headers };
    const request = http.request({ host: "127.0.0.1", port, method: "POST", path, headers }).end(body);
    const [response] = await once(request, "response");
    const content = await text(response);

    const name = { scope: `${service} ${caller} POST ${path}`, key };
    if (hasRun) return { name, gets: "runs", detail: "" };
    if (content === "settled") return { name, gets: "settled", detail: "" };
    if (response.headers["idempotent-replayed"]) return { name, gets: "replay", detail: "" };
    return { name, ...readProblem(response, content) };
  }
  return { send, port, log: collectWarnings(t) };
}

/** Returns the short type and the detail of a problem, and checks its other parts. */
function readProblem({ statusCode = 0, headers }: http.IncomingMessage, content: string) {
  const { type, detail, error } = JSON.parse(content);
  const code: string = type.replace("urn:tenure:idempotency:", "");

  assert.deepEqual(error, { type: statusCode >= 500 ? "api_error" : "idempotency_error", code, message: detail });
  if (code in STATUSES_THAT_ASK) {
    assert.deepEqual([statusCode, headers["idempotency-retry"]], [STATUSES_THAT_ASK[code], "ask"]);
  }
  return { gets: code, detail };
}

for (const { description, settings, key, requests } of shared.exchanges) {
  test(description, async (t) => {
    const { send, log } = await start(t, optionsFor(settings));

    for (const [at, given] of requests.entries()) {
      const { name, gets, detail } = await send(key, given);

      assert([given.gets].flat().includes(gets), `request ${at} gets ${gets}, not ${given.gets}`);
      assert(detail.includes(inCamelCase(given.says ?? "")), detail);
      assert(`${log}`.includes(inCamelCase(given.logs ?? "")), `after request ${at}, the log is: ${log}`);

      if (given.operator) await client.change("idempotency:reconcile", { ...name, ...DECISIONS[given.operator] });
    }
  });
}

for (const { owner, headers, marks } of shared.marks) {
  test(`a note ends with ${marks}`, async (t) => {
    const { send } = await start(t);
    const tenant = owner?.replace(/^host=|\.example$/g, "");

    // The marks must fit even after a path that would fill the note.
    const { name } = await send(owner ? "invoice-1001" : randomUUID(), {
      path: `/${"x".repeat(256)}`,
      tenant,
      headers,
    });

    const { record } = await client.read<any>("idempotency:get", name);
    assert(record.note.endsWith(`x ${marks}`), record.note);
  });
}

// Clients of version 0.2.0 read and write the header, and know no marks.
test("a response stores its owner in a header, whatever the route or `settle` has set", async (t) => {
  const headers = { "Tenure-Owner": "host=other.example" };
  const { send } = await start(t, { settle: () => ({ outcome: "done", result: { status: 200, headers } }) });

  for (const status of [201, 504]) {
    await send(`order-${status}`, { status, response_headers: headers });
    const { name } = await send(`order-${status}`);

    const { record } = await client.read<any>("idempotency:get", name);
    assert.deepEqual(record.result.headers, [{ name: "tenure-owner", value: "host=shop.example" }]);
  }
});

test("a response without marks is withheld by its header", async (t) => {
  const { send, log } = await start(t, { service: "unmarked" });
  const result = { status: 202, headers: [{ name: "tenure-owner", value: "host=acme.example" }] };
  const digest = fingerprint("POST", "/orders", { "content-type": "application/json" }, Buffer.from("{}"));
  await client.change("idempotency:once", {
    scope: "unmarked ann POST /orders",
    key: "7",
    fingerprint: digest,
    result,
  });

  assert.equal((await send("7", { tenant: "acme" })).gets, "replay");
  assert.equal((await send("7", { tenant: "globex" })).gets, "caller-unsure");
  assert.match(`${log}`, /`caller`.*`service`.*`randomKeys`/);
});

test("a guest needs a long key, and `randomKeys` needs a RegExp", async (t) => {
  const { send } = await start(t);

  assert.equal((await send("renewal-1", { caller: "guest" })).gets, "key-malformed");
  await assert.rejects(start(t, { randomKeys: "[a-z]{21}" as any }), InvalidError);
});

test("each hint is logged once", async (t) => {
  const { send, log } = await start(t);
  const key = randomUUID();

  for (const path of ["/a", "/a", "/a", "/b", "/b"]) await send(key, { path, status: 422 });
  for (const key of ["renewal-2027-01-05", "renewal-2027-01-06"]) await send(key, { caller: "guest" });

  const topics = log.map((message) => /Idempotency-Outcome|randomKeys/.exec(message)?.[0]);
  assert.deepEqual(topics, ["Idempotency-Outcome", "Idempotency-Outcome", "randomKeys"]);
});

test("replays are logged for a limited number of routes", (t) => {
  const [hints, log] = [new Hints(), collectWarnings(t)];

  for (let order = 0; order < 1000; order++) hints.noteReplay(`POST /orders/${order}`, 404);

  assert.equal(log.length, 256);
});

test("Stripe's SDK throws for a refusal", async (t) => {
  const { port } = await start(t);
  const stripe = new Stripe("sk_test_1", { protocol: "http", host: "127.0.0.1", port, maxNetworkRetries: 0 });

  const payment = stripe.paymentIntents.create({ amount: 100, currency: "eur" }, { idempotencyKey: randomUUID() });

  await assert.rejects(payment, { code: "caller-missing", message: /`ignoreKey`/ });
});
