// Servers that are found by name, with a resolver that responds when the test says so.

import assert from "node:assert/strict";
import dns from "node:dns";
import { once } from "node:events";
import http from "node:http";
import { mock, test } from "node:test";

import { Client } from "tenure-client";

import { internal, skip, SOON_MS } from "./patience.js";
import { serve, soon, TestProxy, until } from "./server.js";

const { address } = await serve("--allowed-hosts=.test");
const portOf = (endpoint: string) => Number(endpoint.split(":")[1]);
const port = portOf(address);

type OnFound = (error: Error | null, found: dns.LookupAddress[]) => void;
const pending = new Map<string, OnFound>();

const { lookup } = dns;
mock.method(dns, "lookup", (name: string, ...rest: [dns.LookupAllOptions, OnFound]) => {
  if (!name.endsWith(".test")) return lookup(name, ...rest);
  if (!pending.has(name)) pending.set(name, rest[1]);
});

/** Ends the next lookup of a name. Without addresses, it fails. */
async function resolve(name: string, ...addresses: string[]): Promise<void> {
  await until(`a lookup of ${name}`, () => pending.has(name));
  const onFound = pending.get(name);
  pending.delete(name);

  const found = addresses.map((address) => ({ address, family: 4 }));
  onFound?.(found.length > 0 ? null : new Error("EAI_AGAIN"), found);
}

test("a new connection does not wait for a refresh, and survives its failure", async () => {
  const proxy = await TestProxy.to(address);
  const connect = () => new Client({ endpoints: `known.test:${portOf(proxy.address)}` }).get("key");
  await Promise.all([connect(), connect(), resolve("known.test", "127.0.0.2", "127.0.0.1")]);

  skip(SOON_MS);
  await connect();
  await resolve("known.test");
  await connect();

  assert(proxy.count("host: known.test") >= 4);
});

test("a server that has moved is found, even if its old address still responds", async (t) => {
  const old = http.createServer((_, response) => response.writeHead(404).end());
  await once(old.listen(port, "127.0.0.2"), "listening");
  t.after(() => old.close().closeAllConnections());

  const reading = new Client({ endpoints: `moved.test:${port}` }).get("key");
  await resolve("moved.test", "127.0.0.2");
  await resolve("moved.test", "127.0.0.1");
  await reading;
});

test("the error names DNS, and the lookup outlives its call", async () => {
  const endpoints = `pending.test:${port}`;
  const reading = new Client({ endpoints, timeout: "50ms" }).put("key", "");
  await assert.rejects(reading, { code: "UNAVAILABLE", message: /DNS lookup of pending.test is still pending/ });

  await resolve("pending.test", "127.0.0.1");
  await new Client({ endpoints }).get("key");
});

test("the first lookup extends the default timeout", async () => {
  const proxy = await TestProxy.to(address);
  proxy.isFrozen = true;
  const reading = new Client({ endpoints: `slow.test:${portOf(proxy.address)}` }).get("key");

  await until("the lookup", () => pending.has("slow.test"));
  skip(SOON_MS);
  await resolve("slow.test", "127.0.0.1");

  await until("the first try", () => proxy.count());
  proxy.isFrozen = false;
  proxy.cut();
  await reading;
});

test("all names are looked up at the start, and a dead one is skipped", async () => {
  const calls = new (internal("transport/calls").Calls)({
    endpoints: `dead.test:${port},${address},spare.test:${port}`,
  });
  const sending = calls.once("renewals", "/v1/locks:get", { name: "a" }, Infinity);
  const skipped = assert.rejects(soon("the try", sending), /DNS lookup of dead.test/);

  await resolve("spare.test", "127.0.0.1");
  await skipped;
});
