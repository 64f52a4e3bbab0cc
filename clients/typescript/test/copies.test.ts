// Two minified copies of the package in one process, as Next.js makes them.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createRequire } from "node:module";
import type { AddressInfo } from "node:net";
import { join } from "node:path";
import { test } from "node:test";
import { runInNewContext } from "node:vm";

import { build } from "esbuild";
import express from "express";
import * as original from "tenure-client";

import { LONG, SOON_MS } from "./patience.js";
import { serve, soon, until } from "./server.js";

const contents = 'export * from "./index.ts"; export * from "./testing.ts";';
const stdin = { contents, resolveDir: join(import.meta.dirname, "../../src") };
const { outputFiles } = await build({ stdin, bundle: true, minify: true, platform: "node", write: false });

function load(): typeof original & typeof import("tenure-client/testing") {
  const module = { exports: {} as any };
  new Function("module", "require", `${outputFiles[0]?.text}`)(module, createRequire(import.meta.url));
  return module.exports;
}

const [first, second] = [load(), load()];
const options = { endpoints: (await serve()).address, timeout: { ms: SOON_MS } };
const [client, otherClient] = [new first.Client(options), new second.Client(options)];

test("the errors of another copy decide the outcome", async () => {
  const cause = Object.assign(new Error("refused"), { code: "ECONNREFUSED" });
  const decline = () => Promise.reject(new second.RetryableError("declined"));
  for (const [key, work, expected] of [
    ["unknown", () => Promise.reject(new second.UnknownError("the charge", "502", { cause })), 1],
    ["nested", () => otherClient.once("inner", { scope: "work" }, decline), 1],
    ["declined", decline, 3],
  ] as const) {
    let runs = 0;
    const counted = () => {
      runs++;
      return work();
    };
    for (let tries = 0; tries < 3; tries++) await assert.rejects(client.once(key, { scope: "work" }, counted));
    assert.equal(runs, expected, key);
  }
  const error = await client.once("unknown", { scope: "work" }, () => {}).catch((error) => error);
  assert(error instanceof second.NeedsReconcileError);
  assert.match(`${error.name} ${error.facts.reason}`, /^NeedsReconcileError UnknownError: /);
});

test("every public class keeps its name, and instanceof works across copies", () => {
  const classes = Object.keys(original).filter((name) => /^[A-Z]/.test(name));
  assert(classes.includes("Reject"));
  const [ours, theirs]: any[] = [first, second];
  for (const name of classes) {
    const object = Object.create(ours[name].prototype);
    assert.equal(ours[name].name, name);
    for (const base of classes) {
      assert.equal(object instanceof theirs[base], Object.prototype.isPrototypeOf.call(ours[base].prototype, object));
    }
  }
  class Declined extends second.RetryableError {}
  assert(new Declined("") instanceof first.RetryableError && new Declined("") instanceof Declined);
  for (const other of [new second.RetryableError(""), null, "text"] as unknown[]) assert(!(other instanceof Declined));
});

test("jobs, locks and sessions work with another copy", async () => {
  const session = await client.session({ ttl: LONG });
  const held = await otherClient.lock("mails", { session });
  await client.enqueue("mails", runInNewContext("new Uint8Array([104, 105])"));
  const stop = new AbortController();
  const working = client.worker("mails", { visibility: LONG, signal: stop.signal }, async (job) => {
    await otherClient.transaction({ require: [job, held], then: [{ put: { key: "mail", value: job.text } }] });
    throw new second.Reject("no such address");
  });
  const dead = async () => (await client.read<any>("queues:get", { name: "mails" })).queue.dead;
  await until("the job is a dead letter", async () => (await dead()) === "1").finally(() => stop.abort());
  assert.equal((await soon("the worker ends", working)).failed, 1);
  assert.equal((await client.get("mail"))?.value, "hi");
});

test("a route can use the middleware of another copy", async (t) => {
  const both = [client, otherClient].map((it) => it.idempotent({ service: "shop", caller: () => "ann" }));
  const app = express().post("/", express.json(), ...both, (request, response) => {
    second.storeAfter(request, Promise.reject("the commit failed"));
    response.send(second.effectKey(request));
  });
  const shop = app.listen(0, "127.0.0.1");
  await once(shop, "listening");
  t.after(() => shop.close().closeAllConnections());
  const url = `http://127.0.0.1:${(shop.address() as AddressInfo).port}`;
  const pay = () => fetch(url, { method: "POST", headers: { "idempotency-key": "order-1", connection: "close" } });
  assert.match(await (await pay()).text(), /^[0-9a-f]{64}$/);
  assert.equal((await pay()).status, 409);
});

test("a test server redirects the clients of another copy", async (t) => {
  const server = await second.tenureServer(t);
  await assert.rejects(first.tenureServer(), /still running/);
  for (const it of [client, new first.Client(options)]) await it.put("only-in-the-test", "1");
  await server.stop();
  assert.equal(await client.get("only-in-the-test"), undefined);
});
