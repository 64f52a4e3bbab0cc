// Requests: batches and round trips.

import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import type { AddressInfo } from "node:net";
import { text } from "node:stream/consumers";
import { after, test } from "node:test";

import { Client, ConflictError } from "tenure-client";

import { serve } from "./server.js";

const { client: direct, address } = await serve();

/** Handles a batch. `forward` sends it to the server, and returns the body of the response. */
type OnBatch = (forward: () => Promise<string>, response: http.ServerResponse) => unknown;

/** A connected client behind a proxy that records its requests. */
async function watched(onBatch?: OnBatch) {
  const requests: { path: string; body: any }[] = [];
  const proxy = http.createServer({ keepAliveTimeout: 0 }, async (request, response) => {
    const [path, body] = [request.url as string, await text(request)];
    requests.push({ path, body: JSON.parse(body) });
    const forward = async () => {
      const upstream = await fetch(`http://${address}${path}`, { method: "POST", body });
      response.statusCode = upstream.status;
      return upstream.text();
    };
    if (path === "/v1/batch" && onBatch) await onBatch(forward, response);
    else response.end(await forward());
  });
  await once(proxy.listen(0, "127.0.0.1"), "listening");
  const client = new Client({ endpoints: `127.0.0.1:${(proxy.address() as AddressInfo).port}`, timeout: "5m" });
  after(() => {
    client.close();
    proxy.close();
  });
  await client.get("a-first-call");
  requests.length = 0;
  return { client, requests, paths: () => requests.map(({ path }) => path) };
}

test("calls that are made together share a request, and each gets its own response", async () => {
  const { client, paths } = await watched();
  await client.put("taken", "grün");
  const [got, missing, sum, conflict] = await Promise.all([
    client.get("taken"),
    client.get("missing"),
    client.counter("together").add(3),
    client.put("taken", "again", { ifRevision: null }).catch((error: unknown) => error),
  ]);
  assert.deepEqual([got?.value, missing, sum], ["grün", undefined, 3]);
  assert(conflict instanceof ConflictError);
  assert.deepEqual(paths(), ["/v1/kv:put", "/v1/batch"]);
});

test("a lock does not wait for calls that may need the record store", async () => {
  const { client, paths } = await watched((forward, response) => lock.then(forward).then((it) => response.end(it)));
  const slow = ["a", "b"].map((key) => client.change("idempotency:begin", { key }));
  const lock: Promise<unknown> = client.read("locks:get", { name: "free" });
  await Promise.all(slow);
  assert.deepEqual(paths().sort(), ["/v1/batch", "/v1/locks:get"]);
});

test("the first calls of a long loop iteration are sent before its end", async () => {
  const { client, requests } = await watched();
  await Promise.all(Array.from({ length: 100 }, (_, at) => client.get(`many/${at}`)));
  const sizes = requests.map(({ body }) => body.calls.length).sort();
  assert.deepEqual(sizes, [16, 16, 68]);
});

test("batches stay within the limits of the server", async () => {
  const { client } = await watched();
  await Promise.all(Array.from({ length: 300 }, (_, at) => client.get(`many/${at}`)));
  await Promise.all(Array.from({ length: 30 }, (_, at) => client.put(`long/${at}`, "€".repeat(15_000))));
});

test("a caller that gives up does not affect the others, and its call is not sent later", async () => {
  const [early, late] = [new AbortController(), new AbortController()];
  const { client, requests } = await watched(async (forward, response) => {
    late.abort(new Error("late"));
    response.end(await forward());
  });
  const all = Promise.all([
    assert.rejects(client.put("early", "1", { signal: early.signal }), /early/),
    assert.rejects(client.put("late", "1", { signal: late.signal }), /late/),
    client.put("patient", "1"),
  ]);
  early.abort(new Error("early"));
  await all;
  const keys = requests.map(({ body }) => body.calls.map((call: any) => call.body.key));
  assert.deepEqual(keys, [["late", "patient"]]);
});

test("a batch without a response does not block later calls", async () => {
  const { client } = await watched(async (forward, response) => {
    await client.put("later", "1");
    response.end(await forward());
  });
  await Promise.all([client.get("a"), client.get("b")]);
});

test("if the response to a batch is lost, each call is retried under its id, and happens once", async () => {
  const { client, requests } = await watched(async (forward, response) => {
    await forward();
    response.destroy();
  });
  const sums = await Promise.all([1, 2, 3].map(() => client.counter("lost").add(1)));
  assert.deepEqual([sums.sort(), await direct.counter("lost").get()], [[1, 2, 3], 3]);
  const ids = (calls: any[]) => new Set(calls.map(({ body }) => JSON.stringify(body.request)));
  assert.deepEqual(ids(requests.slice(1)), ids(requests[0]?.body.calls));
});

test("if batches are unknown, the calls are sent alone", async () => {
  await direct.put("exists", "1");
  const { client, paths } = await watched((_, response) => {
    response.writeHead(404).end('{"code": "NOT_FOUND", "facts": {}}');
  });
  for (const _ of [1, 2]) assert((await Promise.all([client.get("exists"), client.get("exists")])).every(Boolean));
  assert.equal(paths().lastIndexOf("/v1/batch"), 0);
});

test("waits are not batched", async () => {
  const { client, paths } = await watched();
  const session = await direct.session({ ttl: "5m" });
  const acquire = (name: string) => client.change("locks:acquire", { name, session: session.id, wait_ms: 60_000 });
  await Promise.all([acquire("waits/a"), acquire("waits/b")]);
  assert(!paths().includes("/v1/batch"));
});

test("a free lock takes one round trip, even with a wait", async () => {
  const { client, paths } = await watched();
  const held = await client.lock("free", { ttl: "5m", wait: "1m" });
  assert.deepEqual(paths(), ["/v1/locks:acquire"]);
  await held.release();
  assert.equal(held.signal.reason.name, "LostError");
});
