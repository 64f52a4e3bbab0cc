// `tenure-client/testing`. `production` is the server that no test of a user may reach.

import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdtempSync, readdirSync, rmSync } from "node:fs";
import http from "node:http";
import type { AddressInfo } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";

import { Client } from "tenure-client";
import { tenureServer, type TestServer } from "tenure-client/testing";

import { Program, serve, soon, until } from "./server.js";

const { client: production, address } = await serve();

test("all clients use the empty server, and are restored", async (t) => {
  const visits = production.counter("visits");
  await visits.add(100);
  Object.assign(process.env, { TENURE_NAMESPACE: "production", TENURE_CACERT: "/missing/ca.crt" });
  t.after(() => ["TENURE_NAMESPACE", "TENURE_CACERT"].forEach((name) => delete process.env[name]));
  const before = { ...process.env };
  let cached: Client | undefined;
  for (let round = 0; round < 2; round++) {
    const server = await tenureServer(t);
    await assert.rejects(tenureServer(), /still running/);
    for (const client of [production, new Client(), (cached ??= new Client())]) await client.counter("visits").add(1);
    await visits.add(1);
    assert.equal(await server.client.counter("visits").get(), 4);
    await server.stop();
  }
  assert.deepEqual({ ...process.env }, before);
  assert.equal(await visits.get(), 100);
});

test("a client that the test creates reaches another server only if that is allowed", async (t) => {
  const server = await tenureServer(t);
  const lazy = new Client({ endpoints: address });
  await lazy.counter("lazy").add(1);
  const code = `new (require("tenure-client").Client)({ endpoints: "${address}" }).counter("lazy").add(1)`;
  assert.equal(await new Program(["-e", code], "survives", {}).ended, 0);
  assert.equal(await server.client.counter("lazy").get(), 2);
  server.allow(`http://${address}`);
  for (const client of [production, new Client({ endpoints: address })]) await client.counter("lazy").add(10);
  await server.stop();
  await assert.rejects(lazy.counter("lazy").add(1), /closed/);
  assert.equal(await production.counter("lazy").get(), 20);
});

test("a worker ends with its test, and takes no real job", async (t) => {
  const server = await tenureServer(t);
  let isHandled = false;
  const working = production.worker("mails", () => (isHandled = true));
  await server.client.enqueue("mails", "");
  await until("the job", () => isHandled);
  await server.stop();
  await soon("the end of the worker", working);
});

test("a route from before the test can crash", async (t) => {
  let server: TestServer;
  const keys = production.idempotent({ service: "shop", caller: () => "ann" });
  const shop = http.createServer((request, response) => {
    keys(request, response, () => void server.expireAttempt("order-43").finally(() => response.end("paid")));
  });
  await once(shop.listen(0, "127.0.0.1"), "listening");
  t.after(() => shop.close().closeAllConnections());
  server = await tenureServer(t);
  const url = `http://127.0.0.1:${(shop.address() as AddressInfo).port}/pay`;
  const pay = () => fetch(url, { method: "POST", headers: { "idempotency-key": "order-43" } });
  await pay().catch(() => {});
  assert.equal((await pay()).status, 409);
  const { records } = await server.client.read<any>("idempotency", { all_scopes: true });
  assert.equal(records[0].state, "needs-reconcile");
});

test("an expired attempt follows `onUnknown`", async (t) => {
  const server = await tenureServer(t);
  const crash = async () => {
    await server.expireAttempt("mail");
    throw new Error("this failure must not make a retry seem safe");
  };
  await assert.rejects(production.once("mail", { scope: "work", onUnknown: "skip" }, crash), /seem safe/);
  assert((await production.once("mail", { scope: "work" }, crash)).unconfirmed);
  for (const helper of [server.expireAttempt, server.revokeLock]) await assert.rejects(helper("mail"), /call this/);
});

test("a key that is running in two scopes is expired only in the given one", async (t) => {
  const server = await tenureServer(t);
  const refund = async () => {
    await assert.rejects(server.expireAttempt("order-48"), /several scopes/);
    await server.expireAttempt("order-48", { scope: "refund" });
  };
  const charge = () => assert.rejects(production.once("order-48", { scope: "refund" }, refund), { code: "FENCED" });

  assert((await production.once("order-48", { scope: "charge" }, charge)).ran);
});

test("a test can crash a step, expire it by its name, and skip the backoff", async (t) => {
  t.mock.method(console, "error", () => {});
  const server = await tenureServer();
  t.after(() => server.stop().catch(() => {}));
  await server.client.configureQueue("orders", { backoffFirst: "10m" });
  const runs: string[] = [];
  void production.worker("orders", async (job) => {
    await job.step("mail", { onUnknown: "skip" }, () => runs.push("mail"));
    return job.step("charge", { onUnknown: "retry" }, async () => {
      if (runs.push("charge") === 3) await server.expireAttempt("charge");
      return job.attempt;
    });
  });

  for (const name of ["mail", "charge", "misspelt"]) server.crashStep(name);
  const job = await server.client.enqueue("orders", "");
  await until("both crashes", () => runs.length === 3);
  await server.skipBackoff("orders");

  assert.equal(await job.result({ wait: "1m" }), 4);
  assert.deepEqual(runs, ["mail", "charge", "charge", "charge"]);
  await assert.rejects(server.stop(), /`misspelt` has not run/);
});

test("a test can skip a wait and a sleep", async (t) => {
  const server = await tenureServer(t);
  void production.worker("orders", async (job) => {
    await job.sleep("pause", "3d");
    return (await job.wait("paid", "3d")) ?? "unpaid";
  });
  const job = await server.client.enqueue("orders", "");

  await server.skipWait("orders", "pause");
  await server.skipWait("orders", "paid");
  assert.equal(await job.result({ wait: "1m" }), "unpaid");
});

const start = 'await (await import("tenure-client/testing")).tenureServer(); console.log("ready");';

test("a missing program is explained", async () => {
  const program = new Program(["--input-type=module", "-e", start], "impatient", { TENURE_BINARY: "/missing/tenure" });
  await program.says("target/release on PATH");
});

test("a killed test run leaves nothing", async (t) => {
  const TMPDIR = mkdtempSync(join(tmpdir(), "tenure-testing-"));
  t.after(() => rmSync(TMPDIR, { recursive: true }));
  const program = new Program(["--input-type=module", "-e", `${start} process.stdin.resume();`], "impatient", {
    TMPDIR,
  });
  await program.says("ready");
  assert.equal(readdirSync(TMPDIR).length, 1);
  program.kill("SIGKILL");
  await until("the directory is removed", () => readdirSync(TMPDIR).length === 0);
});
