// Locks, leaders and sessions.

import assert from "node:assert/strict";
import http from "node:http";
import type { AddressInfo } from "node:net";
import { describe, test } from "node:test";

import { Client, FencedError, type LockGuard, HeldError, InvalidError, LostError } from "tenure-client";

import { LONG, LONG_MS, RENEWAL_MS, skip } from "./patience.js";
import { block, nowhere, Program, type Role, serve, soon, until, TestProxy } from "./server.js";

const { client, address } = await serve();
const waiters = async (name: string) => Number((await client.read<any>("locks:get", { name })).lock.waiter_count);
const isNotFound = (error: { code?: string }) => error.code === "NOT_FOUND";
const waitingSession = async (name: string): Promise<string> => {
  await until("it waits", () => waiters(name));
  return (await client.read<any>("locks:get", { name })).lock.waiters[0].session;
};
const start = (text: string, role: Role, endpoints: string) =>
  new Program(["--input-type=module", "--eval", text], role, { TENURE_ENDPOINTS: endpoints });

describe("locks", { concurrency: true }, () => {
  test("a session is named after the program", async () => {
    const { lock } = await client.lock("program", () => client.read<any>("locks:get", { name: "program" }));

    assert.match(lock.holders[0].session_name, /^lock\.test\.js on ./);
  });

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
    const session = await client.session({ ttl: LONG });
    const first = await client.lock("report", { session });
    await client.put("report", "first", { requireLock: first });
    // An operator revokes the lock, and the holder has not detected this yet.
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
    const away = new Client({ endpoints: nowhere, timeout: "100ms" });
    await assert.rejects(away.lock("away"), /^UnavailableError: lock was not carried out/);
    await assert.rejects(away.lock("away", { wait: Infinity }), /^UnavailableError: lock was not carried out/);
    await assert.rejects(away.change("counters:add", { name: "a" }), /counters:add was not carried out/);
  });

  test("a holder that was cut off does not release the lock of the next one", async () => {
    const proxy = await TestProxy.to(address);
    const cut = new Client({ endpoints: proxy.address });
    const outlived = cut.lock("outlived", { ttl: "2s" }, async (held) => {
      proxy.isFrozen = true;
      const next = await client.lock("outlived", { wait: Infinity });
      assert(held.isLost);
      assert(held.signal.aborted);
      proxy.isFrozen = false;
      proxy.cut();
      return next;
    });
    await assert.rejects(outlived, LostError);
    await assert.rejects(client.lock("outlived"), HeldError);
  });

  test("an aborted caller leaves the queue, and its lock is still released", async () => {
    const stop = new AbortController();
    const session = await client.session();
    const held = await client.lock("aborted", { session, signal: stop.signal });
    const waiting = client.lock("aborted", { wait: Infinity, session, signal: stop.signal });
    const next = client.lock("aborted", { wait: Infinity });
    await until("two wait", async () => (await waiters("aborted")) === 2);
    stop.abort(new Error("enough"));
    await assert.rejects(waiting, /enough/);
    assert(held.signal.aborted && !held.isLost);
    await held.release();
    await (await next).release();
    await session.end();
  });

  test("a lock that has to wait takes one call, and its release another", async () => {
    const proxy = await TestProxy.to(address);
    const first = await client.lock("two-calls", { ttl: LONG });
    const waiting = new Client({ endpoints: proxy.address }).lock("two-calls", { ttl: LONG, wait: "1h" });
    await until("it waits", () => waiters("two-calls"));
    await first.release();
    await (await waiting).release();
    // On a slow machine, the wait is renewed, and continued under the same request id.
    const acquires = proxy.count("locks:acquire");
    assert.equal(proxy.count('"seq":1,'), acquires + 1);
    assert.equal(proxy.count() - acquires - proxy.count("sessions:renew") - proxy.count("sessions:get"), 1);
  });

  test("the first try of a wait is short, in case its server is silent", async () => {
    const proxy = await TestProxy.to(address);
    await new Client({ endpoints: proxy.address, timeout: "57s" }).lock("short", { ttl: LONG, wait: "1h" }, () => {});
    assert.equal(proxy.count("grpc-timeout: 19000m"), 1);
  });

  test("a caller that gives up ends its session", async () => {
    const first = await client.lock("gives-up", { ttl: LONG });
    const stop = new AbortController();
    const waiting = client.lock("gives-up", { ttl: LONG, wait: Infinity, signal: stop.signal });
    const id = await waitingSession("gives-up");
    stop.abort(new Error("enough"));
    await assert.rejects(waiting, /enough/);
    await until("it has ended", () => client.read("sessions:get", { id }).then(() => false, isNotFound));
    assert.equal(await waiters("gives-up"), 0);
    await first.release();
  });

  test("a wait whose session is ended is lost", async () => {
    const first = await client.lock("ended-wait", { ttl: LONG });
    const lost = assert.rejects(client.lock("ended-wait", { ttl: LONG, wait: Infinity }), LostError);
    await client.change("sessions:end", { id: await waitingSession("ended-wait") });
    await lost;
    await first.release();
  });

  test("readers share a lock, and permits have slots", async () => {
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
    let lock: LockGuard;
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

  test("a long wait keeps its position if connections break, without a busy loop", async () => {
    const proxy = await TestProxy.to(address);
    const patient = new Client({ endpoints: proxy.address });
    const first = await client.lock("long");
    const order: string[] = [];
    const began = performance.now();
    const waiting = patient.lock("long", { wait: Infinity }, () => order.push("patient"));
    await until("it waits", async () => (await waiters("long")) === 1);
    const behind = client.lock("long", { wait: Infinity }, () => order.push("behind"));
    await until("another one waits behind it", async () => (await waiters("long")) === 2);
    for (let times = 0; times < 4; times++) {
      const before = proxy.count("locks:acquire");
      proxy.cut();
      await until("it is repeated", () => proxy.count("locks:acquire") > before);
      assert.equal(await waiters("long"), 2);
    }
    await first.release();
    await Promise.all([waiting, behind]);
    assert.deepEqual(order, ["patient", "behind"]);
    // Each interrupted call is repeated once, and a wait takes a new call every 20 s.
    const calls = proxy.count("locks:acquire");
    assert(calls <= 5 + (performance.now() - began) / 20_000, `${calls} calls`);
  });

  test("a malformed response renews nothing, and does not end the process", async (t) => {
    const odd = http.createServer((_, response) =>
      response.end(JSON.stringify({ header: {}, token: "1", ttl_ms: "1000" })),
    );
    await new Promise<void>((ready) => odd.listen(0, "127.0.0.1", ready));
    t.after(() => odd.close().closeAllConnections());

    // On a slow machine, the session is lost before it is returned.
    const other = new Client({ endpoints: `127.0.0.1:${(odd.address() as AddressInfo).port}` });
    const waitForLoss = async () => {
      const session = await other.session();
      await until("it is lost", () => session.isLost);
      session.check();
    };
    await assert.rejects(waitForLoss, { code: "LOST" });
  });
});

describe("leaders", { concurrency: true }, () => {
  test("one leads, the others wait, and its value can be read", async () => {
    const stop = new AbortController();
    const ann = await client.leader("scheduler", { value: "ann:8080", ttl: LONG, signal: stop.signal });
    const bob = client.leader("scheduler", { value: "bob:8080" });
    assert.deepEqual(await client.getLeader("scheduler"), { value: "ann:8080", token: ann.token });
    assert.equal(await client.getLeader("nothing"), undefined);
    await assert.rejects(client.leader("scheduler", { wait: 0 }), HeldError);
    // The leader releases the lock even if its signal is aborted.
    stop.abort();
    await ann.release();
    assert((await soon("bob leads", bob)).token > ann.token);
    assert.equal((await client.getLeader("scheduler"))?.value, "bob:8080");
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
});

test("a process lives as long as it leads, and steps down after SIGTERM", async () => {
  const text = `
    import { Client, stopSignal } from "tenure-client";
    await new Client().leader("alive", { signal: stopSignal() }, async ({ signal }) => {
      // This timer only runs if something else keeps the process alive.
      setTimeout(() => console.log("leads"), 50).unref();
      await new Promise((end) => signal.addEventListener("abort", end));
    });
    console.log("has ended");`;
  const program = start(text, "survives", address);
  await program.says("leads");
  program.kill("SIGTERM");
  assert.deepEqual([await program.ended, program.out], [0, "leads\nhas ended\n"]);
  await (await client.leader("alive", { wait: 0 })).release();
});

test("a process that is stopped does not wait for a server", async () => {
  // If the program waited for the client's timeout, the test would time out.
  const text = `
    import { Client, stopSignal } from "tenure-client";
    const stop = stopSignal();
    await new Client({ timeout: "5m" }).lock("left", { ttl: "10m" }, () => new Promise((end) => {
      stop.addEventListener("abort", end);
      console.log("held");
    }));`;
  const proxy = await TestProxy.to(address);
  const program = start(text, "impatient", proxy.address);
  await program.says("held");
  proxy.isFrozen = true;
  program.kill("SIGTERM");
  assert.equal(await program.ended, 0, program.out);
});

test("a busy process detects that its deadline has passed before any timer runs", async () => {
  const held = await client.lock("computes", { ttl: "1s" });
  // The server may grant a longer TTL.
  const granted = await client.change<any>("sessions:create", { ttl_ms: 1000 });
  block(Number(granted.ttl_ms));
  assert.throws(() => held.check(), LostError);
});

test("after a suspension, the first check detects that the deadline has passed", async () => {
  const held = await client.lock("slept", { ttl: LONG });
  held.check();
  skip(LONG_MS);
  assert.throws(() => held.check(), LostError);
  await assert.rejects(client.put("slept", "late", { requireLock: held }), LostError);
  assert(held.isLost);
});

test("a lock is renewed while it waits", async () => {
  const proxy = await TestProxy.to(address);
  const first = await client.lock("renewed", { ttl: { ms: 3 * LONG_MS } });
  const waiting = new Client({ endpoints: proxy.address }).lock("renewed", { ttl: LONG, wait: "1h" });
  await until("it waits", () => waiters("renewed"));
  await proxy.outlast("sessions:renew");
  await first.release();
  const held = await waiting;
  held.check();
  await held.release();
});

test("a renewal that arrives before its acquire does not end the wait", async () => {
  const proxy = await TestProxy.to(address);
  proxy.drops = (request) => request.includes("locks:acquire");
  const early = new Client({ endpoints: proxy.address, timeout: "5m" });
  const waiting = early.lock("early", { ttl: "1m", wait: "1h" });
  await until("it is sent", () => proxy.count("locks:acquire"));
  skip(RENEWAL_MS);
  await until("a renewal was refused", () => proxy.count("sessions:renew") > 1);
  proxy.drops = () => false;
  proxy.cut();
  await (await waiting).release();
});

test("a grant after the deadline counts only if a new renewal succeeds", async () => {
  for (const isAlive of [true, false]) {
    const [proxy, name] = [await TestProxy.to(address), `overdue-${isAlive}`];
    const first = await client.lock(name, { ttl: { ms: 9 * LONG_MS } });
    const waiting = new Client({ endpoints: proxy.address, timeout: "5m" }).lock(name, { ttl: LONG, wait: "1h" });
    const id = await waitingSession(name);
    // Only the renewal after the grant has a token.
    proxy.drops = (request) => request.includes("sessions:renew") && !(isAlive && request.includes('"token"'));
    skip(LONG_MS);
    await first.release();
    if (isAlive) await (await waiting).release();
    else {
      const lost = assert.rejects(waiting, LostError);
      await until("the grant has arrived", () => proxy.count(`"id":"${id}","token"`));
      await client.change("sessions:end", { id });
      proxy.drops = () => false;
      proxy.cut();
      await lost;
    }
  }
});

test("renewals do not wait behind other calls", async () => {
  const proxy = await TestProxy.to(address);
  const busy = new Client({ endpoints: proxy.address, timeout: "5m" });
  const held = await busy.lock("busy", { ttl: LONG });
  // These calls get no response, so they occupy their connections. Calls without a wait have a pool
  // of 64.
  proxy.drops = (request) => /watch:poll|locks:acquire/.test(request);
  const stop = new AbortController();
  const { signal } = stop;
  const polls = Array.from({ length: 70 }, () => busy.read("watch:poll", { key: "none" }, { signal }));
  const waits = Array.from({ length: 30 }, () => busy.lock("busy", { wait: Infinity, signal, session: held.session }));
  const settled = Promise.allSettled([...polls, ...waits]);
  await until("they are sent", () => proxy.count("watch:poll") >= 64 && proxy.count("locks:acquire") >= 30);
  await proxy.outlast("sessions:renew");
  held.check();
  stop.abort(new Error("enough"));
  await settled;
  await held.release();
});

/** Makes the next renewal due, and drops all later ones. */
function renewOnce(proxy: TestProxy): void {
  let renewals = 0;
  proxy.drops = (request) => request.includes("sessions:renew") && ++renewals > 1;
  skip(RENEWAL_MS);
}

test("a session that an operator ends is lost with the next renewal", async () => {
  const proxy = await TestProxy.to(address);
  const held = await new Client({ endpoints: proxy.address }).lock("ended", { ttl: LONG });
  await client.change("sessions:end", { id: held.session.id });
  renewOnce(proxy);
  await until("it is lost", () => held.isLost);
  assert.throws(() => held.check(), LostError);
  await assert.rejects(held.release(), LostError);
});

test("a lock that an operator takes away is lost with the next renewal, but its session is not", async () => {
  const proxy = await TestProxy.to(address);
  const holder = new Client({ endpoints: proxy.address });
  const session = await holder.session({ ttl: LONG });
  const ours = (name: string, options = {}) => holder.lock(name, { ...options, session });
  const force = ({ name, token }: LockGuard) =>
    client.change("locks:force-release", { name, expected_token: token, reason: "test" });
  // Two readers under one session have different tokens.
  const kept = [await ours("kept"), await ours("read", { shared: true }), await ours("read", { shared: true })];
  const lock = await ours("forced");
  const lead = await holder.leader("deposed", { session });
  for (const held of [lock, lead]) await force(held);
  const again = await ours("forced");
  const working = client.lock("working", { ttl: LONG }, async (held) => {
    await force(held);
    renewOnce(proxy);
    await until("it is aborted", () => held.signal.aborted);
  });
  await assert.rejects(working, LostError);
  await until("both are lost", () => lock.signal.aborted && lead.signal.aborted);
  for (const held of [lock, lead]) {
    assert.throws(() => held.check(), /`(forced|deposed)` is lost: it was taken away/);
    await assert.rejects(held.release(), LostError);
  }
  // The renewal that detected the loss has also checked the other locks, which must still be held.
  for (const held of [...kept, again]) {
    held.check();
    await held.release();
  }
  await session.end();
});

test("a leader should yield if a caller with a higher priority waits", async () => {
  const lead = await client.leader("important", { ttl: LONG });
  const next = client.leader("important", { ttl: LONG, priority: 5 });
  await until("it waits", () => waiters("important"));
  skip(RENEWAL_MS);
  await until("it should yield", () => lead.shouldYield);
  await lead.release();
  await (await next).release();
});

test("a holder is named by its program, without arguments", async () => {
  const code = `
    const client = new (require("tenure-client").Client)();
    client.lock("named", async () => console.log(JSON.stringify(await client.read("locks:get", { name: "named" }))));`;
  const program = new Program(["-e", code, "hunter2"], "survives", { TENURE_ENDPOINTS: address });

  assert.equal(await program.ended, 0, program.out);

  assert.match(program.out, /node on /);
  assert.doesNotMatch(program.out, /hunter2/);
});
