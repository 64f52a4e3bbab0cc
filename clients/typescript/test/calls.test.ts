// All calls: retries, outcomes, addresses.

import assert from "node:assert/strict";
import http from "node:http";
import type { AddressInfo } from "node:net";
import { describe, test } from "node:test";

import { Client, ConflictError, InvalidError, RefusedError, UnavailableError, UnknownError } from "tenure-client";

import { LONG_MS, skip, SOON_MS } from "./patience.js";
import { block, nowhere, serve, soon, until, TestProxy } from "./server.js";

const { client, address } = await serve();

describe("calls", { concurrency: true }, () => {
  test("a change whose responses are lost happens once", async () => {
    const proxy = await TestProxy.to(address);
    const unlucky = new Client({ endpoints: proxy.address });
    proxy.losesResponses = true;
    const adding = unlucky.counter("lost").add(1);
    await until("it has happened", async () => (await client.counter("lost").get()) === 1);
    proxy.losesResponses = false;
    assert.equal(await adding, 1);
    assert.equal(await client.counter("lost").get(), 1);
  });

  test("if a server is silent, the next one is used", async () => {
    const proxy = await TestProxy.to(address);
    proxy.isFrozen = true;
    // Each try gets a third of the timeout.
    const either = new Client({ endpoints: [proxy.address, address], timeout: "18s" });
    await either.put("either", "1");
    const before = proxy.count();
    await either.put("either", "2");
    assert.equal(proxy.count(), before, "the next call goes to the server that responded");
  });

  test("a call can be aborted, even before it begins", async () => {
    const stop = new AbortController();
    const { resume } = await client.read<any>("watch:poll", { key: "none" });
    const proxy = await TestProxy.to(address);
    proxy.isFrozen = true;
    const poll = { key: "none", resume, wait_ms: LONG_MS };
    const polling = new Client({ endpoints: proxy.address }).read("watch:poll", poll, { signal: stop.signal });
    await until("it is sent", () => proxy.count());
    stop.abort(new Error("enough"));
    await assert.rejects(soon("the abort", polling), /enough/);
    await assert.rejects(client.put("aborted", "1", { signal: stop.signal }), /enough/);
    assert.equal(await client.get("aborted"), undefined);
  });

  test("a client that is closed makes no more calls", async () => {
    const closed = new Client({ endpoints: address });
    await closed.get("closed");
    closed.close();
    await assert.rejects(closed.put("closed", "1"), /closed/);
    assert.equal(await client.get("closed"), undefined);
  });

  test("a condition without a value is refused, and nothing changes", async () => {
    const [key, none] = ["unconditional", undefined as any];
    const then = [{ put: { key, value: "" } }];
    const changes = [
      () => client.put(key, "", { ifRevision: Number.NaN }),
      () => client.put(key, "", { requireLock: none }),
      () => client.put(key, "", { requireLock: null as any }),
      () => client.put(key, "", { requireLock: [none] }),
      () => client.delete(key, { ifRevision: none }),
      () => client.transaction({ require: none, then }),
      () => client.transaction({ require: [none], then }),
      () => client.transaction({ if: none, then }),
      () => client.transaction({ if: [{ counter: { name: key, min: none } }], then }),
      () => client.transaction({ then: [{ txn: { compares: none, then } }] }),
      () => client.transaction({ then: [{ counter_add: { name: key, delta: 1, max: none } }] }),
      () => client.counter(key).add(1, { max: none }),
    ];

    for (const change of changes)
      await assert.rejects(change, /InvalidError: .* would drop the condition/, `${change}`);
    await assert.rejects(client.put(key, "", { ifRevision: none }), /write `ifRevision: null`/);
    await assert.rejects(client.transaction({ if: [{ key: { key, mod_revision: none } }], then }), /version: 0/);
    await assert.rejects(client.change("configs:publish", { key, expect_version: none }), /`expect_version: 0`/);

    assert.deepEqual([await client.get(key), await client.counter(key).get()], [undefined, 0]);
  });

  test("keys are written, compared, listed and deleted", async () => {
    const revision = await client.put("dir/text", "grün");
    await client.put("dir/bytes", new Uint8Array([0, 255]));
    assert.deepEqual(
      (await client.list("dir/")).map(({ key, bytes }) => [key, [...bytes]]),
      [
        ["dir/bytes", [0, 255]],
        ["dir/text", [...Buffer.from("grün")]],
      ],
    );
    await assert.rejects(client.put("dir/text", "b", { ifRevision: null }), ConflictError);
    await assert.rejects(client.put("dir/text", "b", { ifRevision: revision - 1 }), ConflictError);
    assert((await client.put("dir/text", "b", { ifRevision: revision })) > revision);
    assert.equal((await client.get("dir/text"))?.version, 2);
    assert.deepEqual([await client.delete("dir/text"), await client.delete("dir/text")], [true, false]);
  });

  test("a revision detects that a key was deleted and created again", async () => {
    const key = "replaced";
    const ifRevision = await client.put(key, "old");
    await client.delete(key);
    const current = await client.put(key, "new");
    await assert.rejects(client.put(key, "edited", { ifRevision }), ConflictError);
    await assert.rejects(client.delete(key, { ifRevision }), ConflictError);
    for (const mod_revision of [ifRevision, current]) {
      const { succeeded } = await client.transaction({ if: [{ key: { key, mod_revision } }] });
      assert.equal(succeeded, mod_revision === current);
    }
  });

  test("a key ends with its session", async () => {
    const session = await client.session();
    await client.put("alive", "yes", { session });
    await session.end();
    assert.equal(await client.get("alive"), undefined);
  });

  test("a refusal has a code, facts and a message", async () => {
    const counter = client.counter("seats");
    assert.equal(await counter.add(), 1);
    await assert.rejects(counter.add(-2, { min: 0 }), (error) => {
      assert(error instanceof ConflictError && error instanceof RefusedError);
      assert.equal(error.facts.value, "1");
      assert.match(error.message, /past its min of 0/);
      return true;
    });
    assert.equal(await counter.set(5), 5);
  });

  test("each number of a sequence is issued once", async () => {
    const first = await client.next("invoices", { count: 10 });
    assert.equal(await client.next("invoices"), first + 10);
  });

  test("a transaction happens completely or not at all, and names the condition that failed", async () => {
    const held = await client.lock("seats/12");
    const book = (name: string) =>
      client.transaction({
        require: [held],
        if: [{ key: { key: "seat/12", version: 0 } }],
        then: [{ put: { key: "seat/12", value: name } }, { counter_add: { name: "sold", delta: 1 } }],
      });
    assert.equal((await book("ann")).succeeded, true);
    const { succeeded, failed } = await book("bob");
    assert.deepEqual([succeeded, failed?.index, failed?.current?.value], [false, 0, "ann"]);
    assert.equal(await client.counter("sold").get(), 1);
    await held.release();
    await assert.rejects(book("bob"), { name: "LostError" });
  });

  test("the last seat is sold once", async () => {
    await client.pool("concert").create(1);
    await assert.rejects(
      client.reserve("concert", () => {
        throw new Error("the card was refused");
      }),
      /refused/,
    );
    const buying = Array.from({ length: 5 }, () => client.reserve("concert", { ttl: "1m" }, () => "ticket"));
    const sold = (await Promise.allSettled(buying)).filter(({ status }) => status === "fulfilled");
    assert.equal(sold.length, 1);
    assert.equal(await client.pool("concert").available(), 0);
  });

  test("invalid endpoints and other settings are refused with a hint", () => {
    for (const endpoints of ["", "localhost", "ftp://a:1", "a:b", []]) {
      assert.throws(() => new Client({ endpoints }), InvalidError, String(endpoints));
    }
    for (const endpoints of ["localhost:1", " http://localhost:1/ ", "[::1]:2379", "a:1,b:2", ["https://a:1"]]) {
      new Client({ endpoints });
    }
    // An empty variable must be accepted. It may come from a template without a value.
    process.env.TENURE_ENDPOINTS = "";
    new Client();
    delete process.env.TENURE_ENDPOINTS;
    assert.throws(() => new Client({ user: "ann" }), /password: user "ann" needs one/);
    assert.throws(() => new Client({ endpoints: "a:1", tls: { ca: "/no/such/file" } }), /tls: .*cannot be read/);
  });
});

test("a change is unknown if it got no response, and unavailable if it was never sent", async () => {
  const proxy = await TestProxy.to(address);
  const unlucky = new Client({ endpoints: proxy.address });
  proxy.isFrozen = true;
  const withoutResponse = async (call: string, calling: Promise<unknown>) => {
    await until("it is sent", () => proxy.count(call));
    skip(SOON_MS);
    proxy.cut();
    await calling;
  };
  await assert.rejects(withoutResponse("kv:put", unlucky.put("unknown", "1")), UnknownError);
  // A read changes nothing, so its outcome cannot be unknown.
  await assert.rejects(withoutResponse("kv:get", unlucky.get("unknown")), UnavailableError);
  const putting = new Client({ endpoints: nowhere }).put("unavailable", "1");
  skip(SOON_MS);
  await assert.rejects(putting, (error) => {
    assert(error instanceof UnavailableError);
    assert.match(error.message, /^put was not carried out: .*ECONNREFUSED/);
    return true;
  });
});

test("a response that is not from a member does not count", async () => {
  const proxy = http.createServer((_, response) => {
    skip(SOON_MS / 2);
    response.end('{"status": "maintenance"}');
  });
  await new Promise<void>((ready) => proxy.listen(0, "127.0.0.1", ready));
  const { port } = proxy.address() as AddressInfo;
  const unlucky = new Client({ endpoints: `127.0.0.1:${port}` });
  await assert.rejects(unlucky.delete("a"), UnknownError);
  await assert.rejects(unlucky.get("a"), UnavailableError);
  unlucky.close();
  proxy.close();
});

test("a long poll outlasts the client's timeout, and the server is not asked to cut it short", async (t) => {
  const polls: http.ServerResponse[] = [];
  const server = http.createServer(({ url }, response) => url !== "/v1/kv:get" && polls.push(response));
  await new Promise<void>((ready) => server.listen(0, "127.0.0.1", ready));
  const hasty = new Client({ endpoints: `127.0.0.1:${(server.address() as AddressInfo).port}`, timeout: "500ms" });
  t.after(() => [hasty.close(), server.close()]);

  const polling = Promise.all([
    hasty.read("services:get", { service: "a", after: 1, wait_ms: "20000" }),
    hasty.read("watch:poll", { key: "a", resume: "1" }),
  ]);
  await until("both polls", () => polls.length === 2);
  await assert.rejects(hasty.get("a"), UnavailableError);
  for (const response of polls) response.end('{"header": {}}');

  await polling;
  const limits = polls.map(({ req }) => req.headers["grpc-timeout"]);
  assert.deepEqual(limits, [undefined, undefined]);
});

test("a process that was busy while it connected keeps the connection", async () => {
  const proxy = await TestProxy.to(address);
  const reading = new Client({ endpoints: proxy.address }).read("status", {});
  await new Promise((connecting) => process.nextTick(connecting));
  // Block the process for longer than the connect timeout, so that the timer fires before I/O.
  await new Promise((ended) => setImmediate(() => ended(block(1100))));
  await reading;
  assert.equal(proxy.connections, 1);
});

test("a value that is far too large is refused, and does not end the process", async () => {
  // The server responds while the client is still sending: this is more than its limit of 4 MiB and
  // the buffers of the sockets. A much larger value would take a busy machine too long to encode.
  await assert.rejects(client.put("large", "x".repeat(16e6)), { code: "TOO_LARGE" });
  assert.equal(await client.get("large"), undefined);
});
