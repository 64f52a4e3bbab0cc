// What a live client does during and after an outage. These tests advance the clock.

import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import type { AddressInfo } from "node:net";
import { json } from "node:stream/consumers";
import { test, type TestContext } from "node:test";

import { Client, RetryableError, StoreUnavailableError, UnavailableError, UnknownError } from "tenure-client";

import { internal, LONG_MS, skip, SOON_MS } from "./patience.js";
import { Program, serve, soon, TestProxy, until } from "./server.js";

const { client, address } = await serve();
const never = () => assert.fail("the work ran");
const stateOf = (key: string) =>
  client.read<any>("idempotency:get", { key }).then(
    ({ record }) => record.state,
    ({ code }) => code,
  );

type Response = { status: number; text: string };
type Handler = (path: string, body: any) => Promise<Response>;

const forward = async (path: string, body: unknown, to = address): Promise<Response> => {
  const headers = { "content-type": "application/json", connection: "close" };
  const response = await fetch(`http://${to}${path}`, { method: "POST", headers, body: JSON.stringify(body) });
  return { status: response.status, text: await response.text() };
};

/** A refusal that takes longer than any call waits. */
function slowRefusal(code: string, outcome = "none"): Response {
  skip(LONG_MS);
  return { status: 503, text: JSON.stringify({ code, outcome, detail: code, facts: {}, retry_after_ms: "0" }) };
}

/** Returns an endpoint whose calls go to `handle`. */
async function relay(t: TestContext, handle: Handler): Promise<string> {
  const server = http.createServer(async (request, response) => {
    const { status, text } = await handle(`${request.url}`, await json(request));
    response.writeHead(status).end(text);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  return `127.0.0.1:${(server.address() as AddressInfo).port}`;
}

test("a begin without a response is undone after a long outage", async (t) => {
  for (const key of ["id-remembered", "id-forgotten"]) {
    const refusals = ["NO_QUORUM", "RATE_LIMITED", "STORE_UNAVAILABLE", undefined, "QUOTA"];
    let isGranted = false;
    const endpoints = await relay(t, async (path, body) => {
      if (!isGranted) {
        isGranted = true;
        await forward(path, body);
        return slowRefusal("TIMEOUT", "unknown");
      }
      if (key === "id-forgotten") delete body.request;
      const code = refusals.shift();
      return code ? slowRefusal(code) : forward(path, body);
    });
    await assert.rejects(new Client({ endpoints }).once(key, { scope: "", ttl: "1h" }, never), UnknownError);
    await until("the key is free", async () => (await stateOf(key)) === "NOT_FOUND");
    assert.deepEqual(refusals, []);
  }
});

test("an unavailable store is a refusal, unless an earlier try may have happened", async (t) => {
  const down = () => slowRefusal("STORE_UNAVAILABLE");
  const responses = [down, () => ({ status: 503, text: "a proxy's page" }), down];
  const own = new Client({ endpoints: await relay(t, async () => responses.shift()?.() ?? down()) });
  await assert.rejects(own.once("store-down", { scope: "" }, never), StoreUnavailableError);
  await assert.rejects(own.enqueue("store-down", ""), UnknownError);
  assert.deepEqual(responses, []);
});

test("a call goes to the next member if one cannot reach the store", async (t) => {
  const text = JSON.stringify({ code: "STORE_UNAVAILABLE", outcome: "not_applied", detail: "down", facts: {} });
  const cutOff = await relay(t, async () => ({ status: 503, text }));
  await new Client({ endpoints: [cutOff, address] }).enqueue("next-member", "", { key: 1 });
});

test("an unavailable store is a 503 without its address", async (t) => {
  const text = JSON.stringify({ code: "STORE_UNAVAILABLE", outcome: "not_applied", detail: "db.internal", facts: {} });
  const own = new Client({ endpoints: await relay(t, async () => ({ ...slowRefusal("STORE_UNAVAILABLE"), text })) });
  const middleware = own.idempotent({ service: "shop", caller: () => "ann" });
  const shop = http.createServer((request, response) => middleware(request, response, never));
  await once(shop.listen(0, "127.0.0.1"), "listening");
  t.after(() => shop.close());
  const url = `http://127.0.0.1:${(shop.address() as AddressInfo).port}`;
  const response = await fetch(url, { method: "POST", headers: { "idempotency-key": "k", connection: "close" } });
  assert.deepEqual([response.status, response.headers.get("retry-after")], [503, "1"]);
  assert.doesNotMatch(await response.text(), /db\.internal/);
});

test("every outcome is reported after a long outage", async (t) => {
  for (const [state, work, error] of [
    ["completed", () => "paid", UnknownError],
    ["released", () => Promise.reject(new RetryableError("declined")), /declined/],
    ["needs-reconcile", () => Promise.reject(new Error("late")), /late/],
  ] as const) {
    const refusals = ["NO_QUORUM", "RATE_LIMITED", "QUOTA"];
    const endpoints = await relay(t, async (path, body) => {
      const code = /:(fail|complete)/.test(path) && refusals.shift();
      return code ? slowRefusal(code) : forward(path, body);
    });
    await assert.rejects(new Client({ endpoints }).once<string>(state, { scope: "", ttl: "1h" }, work), error);
    await until(state, async () => (await stateOf(state)) === state);
  }
});

test("the backlog does not keep a process alive", async () => {
  const code = `
    const stop = new AbortController();
    const silent = net.createServer((socket) => socket.unref().on("data", () => stop.abort())).unref();
    const running = setInterval(() => {}, 1000);
    silent.listen(0, "127.0.0.1", () => {
      clearInterval(running);
      new (require("tenure-client").Client)({ endpoints: "127.0.0.1:" + silent.address().port, timeout: "5m" })
        .once("exit", { scope: "", signal: stop.signal }, () => {}).catch((error) => console.log(error.name));
    });`;
  const program = new Program(["-e", code], "impatient", {});
  assert.deepEqual([await program.ended, program.out], [0, "AbortError\n"]);
});

test("the backlog is bounded, and a failing report does not hold up the others", async () => {
  const closed = new AbortController();
  const backlog = new (internal("transport/backlog").Backlog)(closed.signal);
  const stuck = backlog.add("stuck", () => Promise.reject());
  const others = Array.from({ length: 9999 }, () => backlog.add("other", async () => {}));
  const [[warning]] = await Promise.all([once(process, "warning"), backlog.add("dropped", never)]);
  assert.match(warning.message, /`dropped` will not be reported/);
  await soon("the other reports", Promise.all(others));
  closed.abort();
  await stuck;
});

test("a change that reached another cluster is unknown, and the client continues after a restore", async (t) => {
  const other = await serve();
  let target = address;
  const handle: Handler = (path, body) => {
    if (target !== address && path.includes("kv:put")) skip(SOON_MS);
    return forward(path, body, target);
  };
  const moved = new Client({ endpoints: [await relay(t, handle), await relay(t, handle)] });
  await moved.put("order", "1");
  target = other.address;
  await assert.rejects(moved.put("order", "2"), { code: "UNKNOWN", message: /restore --replace/ });
  target = address;
  await moved.put("order", "3");

  const proxy = await TestProxy.to(address);
  const guarded = new Client({ endpoints: proxy.address });
  assert.match(await guarded.issuer(), /^[0-9a-f]{32}$/);
  await guarded.get("order");
  proxy.target = other.address;
  proxy.cut();
  await assert.rejects(guarded.issuer(), UnavailableError);
  await assert.rejects(guarded.put("order", "4"), { code: "UNAVAILABLE", message: /restore --replace/ });
  assert.equal(proxy.count("kv:put"), 0);
});

test("a retry does not use another dead connection", async () => {
  const proxy = await TestProxy.to(address);
  const moved = new Client({ endpoints: proxy.address });
  await Promise.all([1, 2, 3].map(() => moved.list("stock/")));
  let used = 0;
  proxy.strand((socket) => {
    used++;
    socket.destroy();
  });
  await moved.put("moved", "1");
  assert.equal(used, 1);
});

test("a late renewal is not repeated on another dead connection", async (t) => {
  const proxy = await TestProxy.to(address);
  const calls = new (internal("transport/calls").Calls)({ endpoints: proxy.address });
  t.after(() => calls.close());
  const renew = (tryMs: number) => calls.renew("/v1/locks:get", { name: "a" }, tryMs, calls.closed, Boolean);
  await Promise.all([1, 2, 3].map(() => renew(LONG_MS)));
  proxy.strand(() => {});
  assert.equal(await renew(20), false);
  assert(await soon("the next renewal", renew(LONG_MS)));
});

test("a late grant is confirmed before the work starts", async (t) => {
  const endpoints = await relay(t, async (path, body) => {
    if (path.endsWith(":begin")) skip(LONG_MS);
    return path.endsWith(":heartbeat") && body.key === "unconfirmed" ? slowRefusal("NO_QUORUM") : forward(path, body);
  });
  const [late, ttl] = [new Client({ endpoints }), { ms: LONG_MS }];
  assert((await late.once("confirmed", { scope: "", ttl }, (attempt) => attempt.check())).ran);
  await assert.rejects(late.once("unconfirmed", { scope: "", ttl }, never), UnavailableError);
  await until("the key is free", async () => (await stateOf("unconfirmed")) === "NOT_FOUND");
});

test("units are given back after a long outage", async (t) => {
  const refusals = ["NO_QUORUM", "NO_QUORUM"];
  const endpoints = await relay(t, async (path, body) => {
    const code = path.endsWith(":return") && refusals.shift();
    return code ? slowRefusal(code) : forward(path, body);
  });
  await client.pool("seats").create(1);
  const seat = await new Client({ endpoints }).reserve("seats", { key: 7, ttl: "1h" }, (it) => it);
  await seat.giveBack();
  assert.deepEqual([refusals, await client.pool("seats").available()], [[], 1]);
});
