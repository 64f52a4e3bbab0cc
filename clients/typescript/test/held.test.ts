// Locks, leaders and sessions.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import http from "node:http";
import type { AddressInfo } from "node:net";
import os from "node:os";
import { describe, mock, test } from "node:test";

import { Client, FencedError, type Held, HeldError, InvalidError, LostError } from "tenure-client";

import { own, serve, took, until, Way } from "./server.js";

const { client, address } = await serve();
const sleep = (ms: number) => new Promise((next) => setTimeout(next, ms));

describe("locks", { concurrency: true }, () => {
  test("if another caller holds it, the work never runs, and the error names the holder", async () => {
    await client.lock("taken", async (held) => {
      const second = client.lock("taken", () => assert.fail("it ran"));
      await assert.rejects(second, (error) => {
        assert(error instanceof HeldError);
        assert.equal(error.token, held.token);
        assert.match(error.message, new RegExp(`held by process ${process.pid} on `));
        return true;
      });
    });
    assert.equal(await client.lock("taken", () => 7), 7);
  });

  test("a write that requires a lost lock is refused", async () => {
    const session = await client.session({ ttl: "30s" });
    const first = await client.lock("report", { session });
    await client.put("report", "first", { requireLock: first });
    // An operator takes it away, and the holder has not detected this yet.
    await client.change("locks:force-release", { name: "report", expected_token: first.token, reason: "test" });
    const second = await client.lock("report");
    assert(second.token > first.token);
    await assert.rejects(client.put("report", "late", { requireLock: first }), FencedError);
    await second.release();
    await session.end();
    await assert.rejects(client.put("report", "late", { requireLock: second }), LostError);
    assert.equal((await client.get("report"))?.value, "first");
  });

  test("errors name the method that was called", async () => {
    const away = new Client({ endpoints: "127.0.0.1:1", timeout: "100ms" });
    await assert.rejects(away.lock("away"), /^UnavailableError: lock was not carried out/);
    await assert.rejects(away.change("counters:add", { name: "a" }), /counters:add was not carried out/);
  });

  test("a holder that was cut off does not release the lock of the next one", async () => {
    const way = await Way.to(address);
    const cut = new Client({ endpoints: way.address });
    const outlived = cut.lock("outlived", { ttl: "4s" }, async (held) => {
      way.isFrozen = true;
      const next = await client.lock("outlived", { wait: Infinity });
      assert(held.isLost);
      assert(held.signal.aborted);
      way.isFrozen = false;
      way.cut();
      return next;
    });
    await assert.rejects(outlived, LostError);
    await assert.rejects(client.lock("outlived"), HeldError);
  });

  test("a lock is renewed while it waits", async () => {
    const first = await client.lock("renewed");
    const waiting = client.lock("renewed", { ttl: "2s", wait: "10s" });
    await sleep(6000);
    await first.release();
    const held = await waiting;
    held.check();
    const { session } = await client.read<any>("sessions:get", { id: held.session.id });
    assert(Number(session.remaining_ms) > 1000, session.remaining_ms);
    await held.release();
  });

  test("an aborted caller leaves the queue, and its lock is still released", async () => {
    const stop = new AbortController();
    const session = await client.session();
    const held = await client.lock("aborted", { session, signal: stop.signal });
    const waiting = client.lock("aborted", { wait: Infinity, session, signal: stop.signal });
    const next = client.lock("aborted", { wait: Infinity });
    await until(
      "two wait",
      async () => (await client.read<any>("locks:get", { name: "aborted" })).lock.waiter_count === "2",
    );
    stop.abort(new Error("enough"));
    await assert.rejects(waiting, /enough/);
    assert(held.signal.aborted && !held.isLost);
    await held.release();
    await (await next).release();
    await session.end();
  });

  test("readers share a lock, and permits have places", async () => {
    const readers = await Promise.all([1, 2].map(() => client.lock("shared", { shared: true })));
    await assert.rejects(client.lock("shared"), HeldError);
    await Promise.all(readers.map((reader) => reader.release()));
    const session = await client.session();
    const permits = { take: 1, of: 2 };
    const cards = await Promise.all([1, 2].map(() => client.lock("gpu", { permits, session })));
    assert.deepEqual(cards.flatMap((card) => card.slots).sort(), [0, 1]);
    await Promise.all(cards.map((card) => client.put("gpu/used", "yes", { requireLock: card })));
    await cards[0]?.release();
    await (await client.lock("gpu", { permits })).release();
    await session.end();
  });

  test("a lock is released at the end of its block", async () => {
    let lock: Held;
    {
      await using held = await client.lock("block");
      lock = held;
      assert(!lock.isLost);
    }
    assert(lock.isLost);
    await (await client.lock("block")).release();
  });

  test("if the work throws, the lock is free, and the caller gets the error", async () => {
    await assert.rejects(
      client.lock("failed", () => {
        throw new RangeError("mine");
      }),
      RangeError,
    );
    await (await client.lock("failed")).release();
  });

  test("durations have a unit", async () => {
    await assert.rejects(client.lock("unit", { ttl: 15 as any }), {
      name: "InvalidError",
      message: /15 has no unit.*"15s"/,
    });
    for (const ttl of ["15", "", "15 s", "1s2", null, {}, { ms: "1" }, { hours: 1 }, "-1s"]) {
      await assert.rejects(client.lock("unit", { ttl: ttl as any }), InvalidError, String(ttl));
    }
    await assert.rejects(client.lock("unit", { wait: 10 }), /wait: 10 has no unit/);
    for (const ttl of [undefined, "1m30s", { ms: 15_000 }, { seconds: 15 }]) {
      await client.lock("unit", { ttl, wait: undefined }, () => {});
    }
  });

  test("a long wait keeps its place if connections break, without a busy loop", async () => {
    const way = await Way.to(address);
    const patient = new Client({ endpoints: way.address });
    const first = await client.lock("long");
    const order: string[] = [];
    const waiting = patient.lock("long", { wait: Infinity }, () => order.push("patient"));
    const queue = async () => (await client.read<any>("locks:get", { name: "long" })).lock.waiter_count;
    await until("it waits", async () => (await queue()) === "1");
    const behind = client.lock("long", { wait: Infinity }, () => order.push("behind"));
    await until("another one waits behind it", async () => (await queue()) === "2");
    for (let times = 0; times < 4; times++) {
      way.cut();
      await sleep(300);
    }
    // Each interrupted call is repeated once, and there are a few renewals.
    assert(way.requests < 20, `${way.requests} requests`);
    await first.release();
    await Promise.all([waiting, behind]);
    assert.deepEqual(order, ["patient", "behind"]);
  });

  test("a session that an operator ends is lost with the next renewal", async () => {
    const held = await client.lock("ended", { ttl: "4s" });
    await client.change("sessions:end", { id: held.session.id });
    await until("it is lost", () => held.isLost);
    assert.throws(() => held.check(), LostError);
    await assert.rejects(held.release(), LostError);
  });

  test("a malformed answer renews nothing, and does not end the process", async () => {
    const answers = [{ session_create: { token: "1", ttl_ms: "1000" } }];
    const odd = http.createServer((_, response) => response.end(JSON.stringify({ header: {}, answers })));
    await new Promise<void>((ready) => odd.listen(0, "127.0.0.1", ready));
    const session = await new Client({ endpoints: `127.0.0.1:${(odd.address() as AddressInfo).port}` }).session();
    await until("it is lost", () => session.isLost);
    odd.close();
    odd.closeAllConnections();
  });

  test("a lock that an operator takes away is lost with the next renewal, but its session is not", async () => {
    const session = await client.session({ ttl: "4s" });
    const ours = (name: string, options = {}) => client.lock(name, { ...options, session });
    // Two readers under one session have different tokens.
    const kept = [await ours("kept"), await ours("read", { shared: true }), await ours("read", { shared: true })];
    const lock = await ours("forced");
    const lead = await client.leader("deposed", { session });
    const working = client.lock("working", { ttl: "4s" }, async (held) => {
      await client.change("locks:force-release", { name: "working", expected_token: held.token, reason: "test" });
      await new Promise((end) => held.signal.addEventListener("abort", end));
    });
    for (const { name, token } of [lock, lead]) {
      await client.change("locks:force-release", { name, expected_token: token, reason: "test" });
    }
    const again = await ours("forced");
    await until("both are lost", () => lock.signal.aborted && lead.signal.aborted, 4000);
    for (const held of [lock, lead]) {
      assert.throws(() => held.check(), /`(forced|deposed)` is lost: it was taken away/);
      await assert.rejects(held.release(), LostError);
    }
    await assert.rejects(working, LostError);
    await sleep(2000);
    for (const held of [...kept, again]) {
      held.check();
      await held.release();
    }
    await session.end();
  });
});

describe("leaders", { concurrency: true }, () => {
  test("one leads, the others wait, and its value can be read", async () => {
    const stop = new AbortController();
    const ann = await client.leader("scheduler", { value: "ann:8080", signal: stop.signal });
    const bob = client.leader("scheduler", { value: "bob:8080" });
    assert.deepEqual(await client.whoLeads("scheduler"), { value: "ann:8080", token: ann.token });
    assert.equal(await client.whoLeads("nothing"), undefined);
    await assert.rejects(client.leader("scheduler", { wait: 0 }), HeldError);
    // It releases the lock even if its signal is aborted.
    stop.abort();
    await ann.release();
    assert((await took(() => bob)) < 1000);
    assert((await bob).token > ann.token);
    assert.equal((await client.whoLeads("scheduler"))?.value, "bob:8080");
    await (await bob).release();
  });

  test("a write of a leader is refused after another one took over", async () => {
    const ann = await client.leader("editor", { value: "ann" });
    assert((await client.put("page", "first", { requireLock: ann, ifRevision: null })) > ann.token);
    const bob = client.leader("editor", { value: "bob" });
    // The release comes from elsewhere, so that this process has not detected it yet.
    await client.change("locks:release", { name: "editor", session: ann.session.id, token: ann.token });
    await bob;
    await assert.rejects(client.put("page", "late", { requireLock: ann }), FencedError);
    await assert.rejects(client.delete("page", { requireLock: ann }), FencedError);
    const late = client.transaction({ require: [ann], then: [{ put: { key: "page", value: "late" } }] });
    await assert.rejects(late, FencedError);
    await client.put("page", "second", { requireLock: await bob });
    assert.equal((await client.get("page"))?.value, "second");
    await (await bob).release();
  });

  test("a leader should yield if a caller with a higher priority waits", async () => {
    const lead = await client.leader("important", { ttl: "1s" });
    const next = client.leader("important", { priority: 5 });
    await until("it should yield", () => lead.shouldYield);
    await lead.release();
    await (await next).release();
  });
});

test("a process lives as long as it leads, and steps down after SIGTERM", async () => {
  const program = `
    import { Client, stopSignal } from "tenure-client";
    await new Client().leader("alive", { signal: stopSignal() }, async ({ signal }) => {
      console.log("leads");
      await new Promise((end) => signal.addEventListener("abort", end));
    });
    console.log("has ended");`;
  const env = { ...process.env, TENURE_ENDPOINTS: address };
  const child = own(spawn(process.execPath, ["--input-type=module", "--eval", program], { env }));
  let out = "";
  child.stdout.on("data", (text) => (out += text));
  await until("it leads", () => out.includes("leads"));
  await sleep(1000);
  child.kill("SIGTERM");
  const [code] = await once(child, "exit");
  assert.deepEqual([code, out], [0, "leads\nhas ended\n"]);
  await (await client.leader("alive", { wait: "1s" })).release();
});

test("a process that is stopped does not wait for a server", async () => {
  const program = `
    import { Client, stopSignal } from "tenure-client";
    const stop = stopSignal();
    await new Client().lock("left", () => new Promise((end) => {
      stop.addEventListener("abort", end);
      console.log("held");
    }));`;
  const way = await Way.to(address);
  const env = { ...process.env, TENURE_ENDPOINTS: way.address };
  const child = own(spawn(process.execPath, ["--input-type=module", "--eval", program], { env }));
  await once(child.stdout, "data");
  way.isFrozen = true;
  child.kill("SIGTERM");
  // Any other call may take 5 s. The rest is for a busy machine.
  assert((await took(() => once(child, "exit"))) < 3000);
});

test("after a suspension, the first check detects that the deadline has passed", async () => {
  const held = await client.lock("slept", { ttl: "15s" });
  held.check();
  const awake = os.uptime();
  const clock = mock.method(os, "uptime", () => awake + 60);
  assert.throws(() => held.check(), LostError);
  await assert.rejects(client.put("slept", "late", { requireLock: held }), LostError);
  clock.mock.restore();
  // It stays lost, whatever the clock says.
  assert(held.isLost);
});

test("a busy process detects that its deadline has passed before any timer runs", async () => {
  const held = await client.lock("computes", { ttl: "1s" });
  const end = performance.now() + 1500;
  while (performance.now() < end);
  assert.throws(() => held.check(), LostError);
});

test("renewals do not wait behind other calls", async () => {
  const busy = new Client({ endpoints: address });
  const held = await busy.lock("busy", { ttl: "15s" });
  const stop = new AbortController();
  const { signal } = stop;
  const { resume } = await busy.read<any>("watch:poll", { key: "none" });
  const poll = { key: "none", resume, wait_ms: 20_000 };
  const polls = Array.from({ length: 70 }, () => busy.read("watch:poll", poll, { signal }));
  const waits = Array.from({ length: 30 }, () => busy.lock("busy", { wait: Infinity, signal, session: held.session }));
  const settled = Promise.allSettled([...polls, ...waits]);
  let before = Infinity;
  await until("it is renewed", async () => {
    const left = Number((await client.read<any>("locks:get", { name: "busy" })).lock.holders[0].remaining_ms);
    const isRenewed = left > before + 1000;
    before = left;
    return isRenewed;
  });
  held.check();
  stop.abort(new Error("enough"));
  await settled;
  await held.release();
});
