// `runAsLeader`: terms, stops, and work that ignores a loss.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { type CampaignOptions, Client, InvalidError, type LockGuard, NotFoundError } from "tenure-client";
import { tenureServer } from "tenure-client/testing";

import { logOf, warningsOf } from "./logs.js";
import { internal, LONG, LONG_MS, RENEWAL_MS, skip } from "./patience.js";
import { Program, serve, soon, TestProxy, until } from "./server.js";

const { client, address } = await serve();
const { stuckLimit } = internal("leases/campaign");
const lockOf = async (name: string) => (await client.read<any>("locks:get", { name })).lock;
const revoke = ({ name, token }: LockGuard) =>
  client.change("locks:force-release", { name, expected_token: token, reason: "test" });

interface Term {
  held: LockGuard;
  finish(result?: string): void;
  fail(error: unknown): void;
}

/** Starts a campaign whose work ends only when the test says so. */
function campaign(name: string, options: CampaignOptions = {}, candidate = client) {
  const [terms, stop]: [Term[], AbortController] = [[], new AbortController()];
  const work = (held: LockGuard) => new Promise((finish, fail) => terms.push({ held, finish, fail }));
  const done = candidate.runAsLeader(name, { ttl: LONG, signal: stop.signal, ...options }, work);
  const term = async (index: number) => {
    await until(`term ${index}`, () => terms[index]);
    return terms[index] as Term;
  };
  return { terms, term, stop, done };
}

test("after a loss, the next term begins only when the work has returned", async () => {
  const { terms, term, done } = campaign("again");
  const first = await term(0);

  skip(LONG_MS);
  await until("the signal", () => first.held.signal.aborted);
  assert.equal((await lockOf("again")).holders[0].token, `${first.held.token}`);
  assert.equal(terms.length, 1);
  first.fail(new RangeError("mine"));
  (await term(1)).finish("result");

  assert.equal(await done, "result");
  assert.deepEqual((await lockOf("again")).holders, []);
  assert.equal(warningsOf("again").length, 1);
  assert.match(logOf("again").join(), /RangeError: mine/);
});

test("if only the release shows a loss, the error of the work ends only its term", async () => {
  const { term, done } = campaign("fenced");
  const first = await term(0);

  await revoke(first.held);
  await client.put("fenced", "late", { requireLock: first.held }).catch(first.fail);
  (await term(1)).fail(new RangeError("mine"));

  await assert.rejects(done, RangeError);
  await assert.rejects(client.read("sessions:get", { id: first.held.session.id }), NotFoundError);
  assert.equal(warningsOf("fenced").length, 1);
  assert.doesNotMatch(logOf("fenced").join(), /has failed/);
});

test("work that returns during an outage passes on its result at the deadline, and does not run again", async () => {
  const proxy = await TestProxy.to(address);
  const { terms, term, done } = campaign("unheard", {}, new Client({ endpoints: proxy.address }));
  const first = await term(0);
  proxy.isDown = true;
  proxy.cut();

  const { connections } = proxy;
  first.finish("result");
  await until("it tries to step down", () => proxy.connections > connections);
  skip(LONG_MS);
  assert.equal(await soon("the end", done), "result");
  proxy.isDown = false;

  await until("the lock is free", async () => (await lockOf("unheard")).holders.length === 0);
  assert.equal(terms.length, 1);
});

test("an error that is caused by an outage ends only its term, and the next one begins after a pause", async () => {
  const { term, done } = campaign("limited");
  const first = await term(0);
  const cause = internal("transport/errors").refused({ code: "RATE_LIMITED", detail: "too many calls", facts: {} });

  const began = performance.now();
  first.fail(new Error("no prices", { cause }));
  const second = await term(1);

  assert(performance.now() - began >= 240);
  assert.match(warningsOf("limited").join(), /only its term ends: .*too many calls/);
  second.fail(new DOMException("not from a call", "TimeoutError"));
  await assert.rejects(done, /not from a call/);
});

test("the pause between terms doubles up to the TTL, and a long term resets it", () => {
  const { termPauseMs } = internal("leases/campaign");

  let pauseMs = 0;
  const pauses = Array.from({ length: 6 }, () => (pauseMs = termPauseMs(pauseMs, 2999, 3000)));

  assert.deepEqual(pauses, [250, 500, 1000, 2000, 3000, 3000]);
  assert.equal(termPauseMs(pauseMs, 3000, 3000), 250);
});

test("work that fails during an outage ends only its term", async () => {
  const proxy = await TestProxy.to(address);
  const { term, done } = campaign("failed", {}, new Client({ endpoints: proxy.address }));
  const first = await term(0);
  proxy.isDown = true;
  proxy.cut();

  const { connections } = proxy;
  first.fail(new RangeError("mine"));
  await until("it tries to step down", () => proxy.connections > connections);
  skip(LONG_MS);
  await until("it logs the error", () => logOf("failed").join().includes("RangeError: mine"));
  proxy.isDown = false;

  (await term(1)).finish("result");
  assert.equal(await done, "result");
});

test("a stop is no error, unless the work has one of its own", async () => {
  const stop = new AbortController();
  const obeys = client.runAsLeader("obeys", { signal: stop.signal }, ({ signal }) => {
    stop.abort("enough");
    return sleep(LONG_MS, "slept", { signal });
  });
  assert.equal(await obeys, undefined);

  const fails = campaign("obeys");
  const { fail } = await fails.term(0);
  fails.stop.abort();
  fail(new RangeError("mine"));
  await assert.rejects(fails.done, RangeError);
  assert.deepEqual(warningsOf("obeys"), []);
});

test("a stop ends the call even if the lock is lost meanwhile", async () => {
  const { terms, term, stop, done } = campaign("stopped-and-lost");
  const first = await term(0);

  stop.abort();
  await revoke(first.held);
  first.finish("result");

  assert.equal(await done, undefined);
  assert.equal(terms.length, 1);
});

test("closing the client stops the work, but keeps the lock until the work has returned", async () => {
  const proxy = await TestProxy.to(address);
  const closing = new Client({ endpoints: proxy.address });
  const { term, done } = campaign("closed", {}, closing);
  const { held, fail } = await term(0);

  closing.close();
  assert(held.signal.aborted);
  await proxy.outlast("sessions:renew");
  held.check();
  await closing.put("closed", "late").catch(fail);

  assert.equal(await done, undefined);
  assert.deepEqual((await lockOf("closed")).holders, []);
});

test("a candidate warns once in an outage, says when it is over, and leaves the queue at a stop", async () => {
  const proxy = await TestProxy.to(address);
  const held = await client.lock("standby", { ttl: { ms: 9 * LONG_MS } });
  const { terms, stop, done } = campaign("standby", {}, new Client({ endpoints: proxy.address }));
  await until("it waits", async () => (await lockOf("standby")).waiter_count === "1");

  proxy.isDown = true;
  proxy.cut();
  skip(LONG_MS);
  await until("the warning", () => warningsOf("standby").length);
  proxy.isDown = false;
  await until("the recovery", () => /can campaign again/.test(logOf("standby").join()));
  stop.abort();

  assert.equal(await done, undefined);
  await until("it has left", async () => (await lockOf("standby")).waiter_count === "0");
  assert.deepEqual([terms.length, warningsOf("standby").length], [0, 1]);
  await held.release();
});

test("the calls of the work avoid a server that the campaign has left", async () => {
  const proxy = await TestProxy.to(address);
  const candidate = new Client({ endpoints: [proxy.address, address] });
  await candidate.get("moved");
  proxy.isDown = true;
  proxy.cut();
  const { term, done } = campaign("moved", {}, candidate);
  const first = await term(0);

  const { connections } = proxy;
  await candidate.put("moved", "mine", { requireLock: first.held });

  assert.equal(proxy.connections, connections);
  first.finish();
  await done;
});

test("a mistake ends the first campaign, but other refusals are outlasted", async () => {
  const work = () => "led";
  await assert.rejects(client.runAsLeader("", work), { code: "INVALID" });
  await assert.rejects(client.runAsLeader("unit", { ttl: 15 as any }, work), InvalidError);
  await assert.rejects(
    new Client({ endpoints: address, namespace: "none" }).runAsLeader("a", work),
    /unknown namespace/,
  );

  const permit = await client.lock("mismatch", { ttl: LONG, permits: { take: 1, of: 2 } });
  const done = client.runAsLeader("mismatch", { ttl: LONG }, work);
  await until("the warning", () => warningsOf("mismatch").length);
  await permit.release();

  assert.equal(await done, "led");
  assert.equal(warningsOf("mismatch").length, 1);
});

test("uses that cannot work are refused", async () => {
  const work = () => assert.fail("it ran");
  for (const option of ["wait", "session", "shared", "permits"]) {
    await assert.rejects(client.runAsLeader("misuse", { [option]: 0 }, work), new RegExp(`InvalidError: ${option}:`));
  }

  await client.once("misuse", { scope: "work" }, () =>
    assert.rejects(client.runAsLeader("misuse", work), /cannot run inside/),
  );
  await client.runAsLeader("misuse", async () => {
    await assert.rejects(client.runAsLeader("misuse", work), /would wait for itself/);
    assert.equal(await client.runAsLeader("another", () => "led"), "led");
  });
});

test("work that ignores a loss ends the process", async () => {
  const text = `
    import { createRequire } from "node:module";
    import { Client } from "tenure-client";
    createRequire(process.cwd() + "/")("./build/package/leases/campaign.js").stuckLimit.tickMs = 1;
    const client = new Client();
    await client.runAsLeader("exits", { ttl: "2s" }, async ({ session }) => {
      await client.change("sessions:end", { id: session.id });
      await new Promise(() => {});
    });`;

  const program = new Program(["--input-type=module", "--eval", text], "dies", { TENURE_ENDPOINTS: address });

  assert.equal(await program.ended, 1);
  assert.match(program.out, /is still running 30 s after the loss of its lock.*This process exits/);
});

test("`onStuck` replaces the exit, and the call keeps waiting for the work", async (t) => {
  stuckLimit.tickMs = 1;
  t.after(() => (stuckLimit.tickMs = 1000));
  const stuck: LockGuard[] = [];
  const { term, done } = campaign("stuck", { onStuck: (held) => stuck.push(held) });
  const first = await term(0);

  await revoke(first.held);
  skip(RENEWAL_MS);
  await until("it is stuck", () => stuck.length);
  first.finish("late");
  (await term(1)).finish("result");

  assert.equal(await done, "result");
  assert.deepEqual(stuck, [first.held]);
  assert.match(logOf("stuck").join(), /still running/);
});

test("with the kit for tests, work that ignores a loss fails the test", async (t) => {
  stuckLimit.tickMs = 1;
  t.after(() => (stuckLimit.tickMs = 1000));
  const server = await tenureServer();
  const { term, done } = campaign("kit");
  await term(0);

  await server.revokeLock("kit");
  skip(RENEWAL_MS);

  await assert.rejects(done, /still running/);
  await assert.rejects(server.stop(), /still running/);
});

test("`runAsLeader` and `leader` are elections, but a lock with a value is not", async () => {
  const isElection = async ({ name }: LockGuard) => (await lockOf(name)).election;
  const options = { ttl: LONG, value: "10.0.0.4:80" };

  assert.equal(await client.runAsLeader("marked", options, isElection), true);
  assert.equal(await client.leader("marked", options, isElection), true);
  assert.equal(await client.lock("marked", options, isElection), false);
});
