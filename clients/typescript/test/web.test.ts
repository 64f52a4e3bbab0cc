// The middleware in Express, Fastify and `node:http`.

import assert from "node:assert/strict";
import { createReadStream, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import http from "node:http";
import type { AddressInfo } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { Readable } from "node:stream";
import { pipeline } from "node:stream/promises";
import { after, describe, test } from "node:test";

import express from "express";
import fastify from "fastify";

import { Client, InvalidError, type Middleware } from "tenure-client";

import { nowhere, serve, soon, until, Way } from "./server.js";

const { client, address } = await serve();
const folder = mkdtempSync(join(tmpdir(), "tenure-web-"));
const file = join(folder, "receipt.txt");
writeFileSync(file, "a receipt\n".repeat(20_000));
after(() => rmSync(folder, { recursive: true }));

/** How often each route ran. */
const ran: Record<string, number> = {};
const count = (route: string) => (ran[route] = (ran[route] ?? 0) + 1);

const keys = client.idempotent({ caller: (request) => request.headers["user"] });
const app = express();
app.post("/pay", express.json(), keys, async (request, response) => {
  response
    .status(201)
    .set("location", "/payments/1")
    .json({ payment: count("pay"), of: request.body });
});
app.post("/late-parser", keys, express.json(), (request, response) => void response.json(request.body));
/** Parses a form as multer does. */
const readForm: express.RequestHandler = async (request, _, next) => {
  const form = await new Response(request as any, { headers: request.headers as any }).formData();
  const bill = form.get("bill") as File;
  const buffer = Buffer.from(await bill.arrayBuffer());
  request.body = { euros: form.get("euros") };
  Object.assign(request, { files: { bill: [{ fieldname: "bill", originalname: bill.name, buffer }] } });
  next();
};
app.post("/upload", readForm, keys, (_, response) => void response.send(`upload ${count("upload")}`));
app.post("/stream", keys, (_, response) => {
  response.type("text/plain");
  Readable.from(["one ", "two ", `run ${count("stream")}`]).pipe(response);
});
app.post("/file", keys, (_, response) => {
  count("file");
  response.sendFile(file);
});
app.post("/long-stream", keys, (_, response) => {
  Readable.from(Array.from({ length: 16 }, () => Buffer.alloc(64 << 10, "x"))).pipe(response);
});
app.post("/reused-buffer", keys, (_, response) => {
  const buffer = Buffer.from("the first content");
  response.set("content-length", String(buffer.length)).write(buffer, () => {
    buffer.fill("x");
    response.end();
  });
});
let [isPartReceived, isSlowRetried] = [false, false];
app.post("/slow", keys, async (_, response) => {
  // On the same connection, the retry would wait for the end of this route.
  response.set({ "content-length": "4", connection: "close" }).write("ab");
  await until("the first part", () => isPartReceived);
  response.write("cd");
  await until("the retry", () => isSlowRetried);
  response.end();
});
/** Aborts a request after it has reached its route. */
let abandon = new AbortController();
let isRetried = false;
/** Makes the caller disconnect, and waits until it has retried. */
async function disconnect({ socket }: express.Request): Promise<void> {
  const closed = new Promise((closed) => socket.once("close", closed));
  abandon.abort();
  await closed;
  await until("the retry", () => isRetried);
}
app.post("/left", keys, async (request, response) => {
  await disconnect(request);
  count("left");
  response.sendFile(file);
});
app.post("/left-stream", keys, async (request, response) => {
  response.write("begun ");
  await disconnect(request);
  count("left-stream");
  await pipeline(createReadStream(file), response);
});
app.post("/huge", keys, (_, response) => {
  count("huge");
  response.send(Buffer.alloc(300_000, "x"));
});
app.post("/fails", keys, () => {
  count("fails");
  throw new Error("in the middle");
});
app.post("/refuses", keys, (_, response) => void response.status(429).send(`try ${count("refuses")}`));
app.put("/put", keys, (_, response) => void response.send(`put ${count("put")}`));
app.use((_error: Error, _: express.Request, response: express.Response, _next: express.NextFunction) => {
  response.status(500).send("oh no");
});

const server = app.listen(0, "127.0.0.1");
// Otherwise it could close an idle connection just when `fetch` uses it again.
server.keepAliveTimeout = 0;
await new Promise((ready) => server.once("listening", ready));
after(() => {
  server.close();
  server.closeAllConnections();
});
const shop = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;

interface Given {
  key?: string;
  user?: string;
  json?: unknown;
  method?: string;
  signal?: AbortSignal;
}

async function send(url: string, { key, user = "ann", json, method = "POST", signal }: Given) {
  const headers = new Headers({ user });
  if (key !== undefined) headers.set("idempotency-key", key);
  if (json !== undefined) headers.set("content-type", "application/json");
  const body = json === undefined ? null : JSON.stringify(json);
  const answer = await fetch(url, { method, headers, body, signal: signal ?? null });
  const isReplayed = answer.headers.get("idempotent-replayed") === "true";
  return { status: answer.status, body: await answer.text(), headers: answer.headers, isReplayed };
}

describe("express", { concurrency: true }, () => {
  test("a retry gets the first response, and the request runs once", async () => {
    const pay = { key: "8f14e45f-1", json: { card: 1, euros: 2 } };
    const first = await send(`${shop}/pay`, pay);
    assert.deepEqual([first.status, first.isReplayed], [201, false]);
    for (let times = 0; times < 3; times++) {
      const again = await send(`${shop}/pay`, { key: "8f14e45f-1", json: { euros: 2, card: 1 } });
      assert.deepEqual([again.status, again.body, again.isReplayed], [201, first.body, true]);
      assert.equal(again.headers.get("location"), "/payments/1");
      assert.equal(again.headers.get("content-type"), first.headers.get("content-type"));
    }
  });

  test("the same key for another request, customer or route", async () => {
    const first = await send(`${shop}/pay`, { key: "1", json: { euros: 1 } });
    const other = await send(`${shop}/pay`, { key: "1", json: { euros: 2 } });
    assert.deepEqual([other.status, JSON.parse(other.body).type], [422, "urn:tenure:idempotency:mismatch"]);
    const bob = await send(`${shop}/pay`, { key: "1", json: { euros: 1 }, user: "bob" });
    assert.deepEqual([bob.status, bob.isReplayed], [201, false]);
    assert.notEqual(bob.body, first.body);
    assert.equal((await send(`${shop}/late-parser`, { key: "1", json: { euros: 1 } })).isReplayed, false);
  });

  test("a missing, empty or invalid key, and a missing caller", async () => {
    for (const key of [undefined, "", " ", "ü", "k".repeat(256)]) {
      const answer = await send(`${shop}/pay`, { key: key === "ü" ? "\u00fc" : key, json: {} } as Given);
      assert.equal(answer.status, 400, key);
    }
    assert.equal((await send(`${shop}/pay`, { key: "k", user: "", json: {} })).status, 401);
    // PUT does not need a key.
    assert.equal((await send(`${shop}/put`, { method: "PUT" })).body, "put 1");
    assert.equal((await send(`${shop}/put`, { method: "PUT" })).body, "put 2");
  });

  test("a body that is parsed later is still there", async () => {
    const json = { text: "x".repeat(100_000) };
    const first = await send(`${shop}/late-parser`, { key: "parsed", json });
    assert.deepEqual(JSON.parse(first.body), json);
    assert.equal((await send(`${shop}/late-parser`, { key: "parsed", json })).isReplayed, true);
    const other = await send(`${shop}/late-parser`, { key: "parsed", json: { text: "y" } });
    assert.equal(other.status, 422);
  });

  test("a form that was parsed before counts with its files", async () => {
    const upload = async (text: string) => {
      const body = new FormData();
      body.set("euros", "2");
      body.set("bill", new Blob([text]), "bill.txt");
      const headers = { user: "ann", "idempotency-key": "uploaded" };
      return (await fetch(`${shop}/upload`, { method: "POST", headers, body })).status;
    };
    // Each try has another boundary.
    assert.deepEqual([await upload("first"), await upload("first"), await upload("other")], [200, 200, 422]);
    assert.equal(ran["upload"], 1);
  });

  test("a body that is too large is refused, and the connection can be used again", async () => {
    const large = await send(`${shop}/late-parser`, { key: "large", json: "x".repeat(2 << 20) });
    assert.equal(large.status, 413);
    assert.equal((await send(`${shop}/late-parser`, { key: "large", json: ["x"] })).status, 200);
  });

  test("streams and files replay the same bytes", async () => {
    for (const route of ["stream", "file"]) {
      const first = await send(`${shop}/${route}`, { key: "bytes" });
      const again = await send(`${shop}/${route}`, { key: "bytes" });
      assert.deepEqual([first.status, again.isReplayed, ran[route]], [200, true, 1], route);
      assert(first.body === again.body && first.body.length > 10, route);
    }
  });

  test("a stream that is too long to store arrives completely", async () => {
    const { body } = await soon("the whole stream", send(`${shop}/long-stream`, { key: "long" }));
    assert.equal(body.length, 1 << 20);
  });

  test("a route may reuse a buffer after its last write", async () => {
    for (const isReplayed of [false, true]) {
      const response = await send(`${shop}/reused-buffer`, { key: "reused" });
      assert.deepEqual([response.body, response.isReplayed], ["the first content", isReplayed]);
    }
  });

  test("a slow response with a length is only complete when it is stored", async () => {
    const first = await fetch(`${shop}/slow`, { method: "POST", headers: { user: "ann", "idempotency-key": "slow" } });
    isPartReceived = true;
    assert.equal(await first.text(), "abcd");
    const again = await send(`${shop}/slow`, { key: "slow" });
    isSlowRetried = true;
    assert.deepEqual([again.body, again.isReplayed], ["abcd", true]);
  });

  test("if the caller disconnects, the route continues, and a retry gets its response", async () => {
    for (const route of ["left", "left-stream"]) {
      [abandon, isRetried] = [new AbortController(), false];
      await assert.rejects(send(`${shop}/${route}`, { key: "left", signal: abandon.signal }));
      const retry = () => send(`${shop}/${route}`, { key: "left" });
      let again = await retry();
      assert.deepEqual([again.status, again.headers.has("retry-after")], [409, true], route);
      isRetried = true;
      await until(`the answer of ${route}`, async () => {
        again = await retry();
        return again.status === 200;
      });
      assert.deepEqual([again.isReplayed, ran[route]], [true, 1], route);
      assert(again.body.endsWith("a receipt\n".repeat(20_000)), route);
    }
  });

  test("a retry can wait while the first request is running", async () => {
    const way = await Way.to(address);
    const patient = express().post(
      "/slow",
      new Client({ endpoints: way.address }).idempotent({ caller: () => 7, wait: "1m" }),
      async (_, response) => {
        await until("a retry has waited, and asks again", () => way.count("idempotency:begin") > 3);
        response.send(`slow ${count("patient")}`);
      },
    );
    const server = patient.listen(0, "127.0.0.1");
    await new Promise((ready) => server.once("listening", ready));
    const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}/slow`;
    const answers = await Promise.all([1, 2, 3].map(() => send(url, { key: "slow" })));
    assert.deepEqual(
      answers.map(({ body }) => body),
      ["slow 1", "slow 1", "slow 1"],
    );
    server.close();
    server.closeAllConnections();
  });

  test("a response that is too long is not stored, and a retry does not run", async () => {
    assert.equal((await send(`${shop}/huge`, { key: "huge" })).body.length, 300_000);
    const again = await send(`${shop}/huge`, { key: "huge" });
    assert.deepEqual([again.status, JSON.parse(again.body).type], [409, "urn:tenure:idempotency:result-not-retained"]);
    assert.equal(ran["huge"], 1);
  });

  test("a failed request does not run again, but a refused one can", async () => {
    assert.equal((await send(`${shop}/fails`, { key: "fails" })).status, 500);
    const again = await send(`${shop}/fails`, { key: "fails" });
    assert.deepEqual([again.status, JSON.parse(again.body).type], [409, "urn:tenure:idempotency:needs-reconcile"]);
    assert.equal(ran["fails"], 1);
    assert.equal((await send(`${shop}/refuses`, { key: "refuses" })).body, "try 1");
    assert.equal((await send(`${shop}/refuses`, { key: "refuses" })).body, "try 2");
  });

  test("if it cannot be known whether it ran before, nothing runs", async () => {
    const away = new Client({ endpoints: nowhere, timeout: "100ms" });
    const wrong: [number, Middleware][] = [
      [503, away.idempotent({ caller: () => "ann" })],
      // The text of every object is the same, so all customers would share their keys.
      [500, client.idempotent({ caller: () => ({ id: 1 }) as any })],
      [500, client.idempotent({ caller: async () => "ann" } as any)],
      [500, client.idempotent({ caller: (request) => request.user.id })],
    ];
    for (const [status, middleware] of wrong) {
      const run = () => assert.fail("it ran");
      const server = http.createServer((request, response) => middleware(request, response, run));
      server.listen(0, "127.0.0.1");
      await new Promise((ready) => server.once("listening", ready));
      const answer = await send(`http://127.0.0.1:${(server.address() as AddressInfo).port}`, { key: "away" });
      assert.equal(answer.status, status);
      assert.doesNotMatch(answer.body, /127\.0\.0\.1|reading/, "callers must not see internal errors");
      server.close();
      server.closeAllConnections();
    }
    assert.throws(() => client.idempotent({} as any), InvalidError);
  });
});

test("fastify: responses, streams, files and errors", async () => {
  const shop = fastify();
  after(() => shop.close());
  const preHandler = client.idempotent({ caller: (request) => request.headers.user });
  shop.post("/pay", { preHandler }, async (request, reply) => {
    reply.code(201).header("location", "/payments/1");
    return { payment: count("fastify"), of: request.body };
  });
  shop.post("/file", { preHandler }, (_, reply) => reply.type("text/plain").send(createReadStream(file)));
  shop.post("/fails", { preHandler }, async () => {
    count("fastify-fails");
    throw new Error("in the middle");
  });
  const url = await shop.listen({ port: 0, host: "127.0.0.1" });
  const first = await send(`${url}/pay`, { key: "f1", json: { euros: 1 } });
  for (let times = 0; times < 3; times++) {
    const again = await send(`${url}/pay`, { key: "f1", json: { euros: 1 } });
    assert.deepEqual([again.status, again.body, again.isReplayed], [201, first.body, true]);
    assert.equal(again.headers.get("location"), "/payments/1");
  }
  assert.equal((await send(`${url}/pay`, { key: "f1", json: { euros: 2 } })).status, 422);
  assert.equal((await send(`${url}/pay`, { json: {} })).status, 400);
  const bytes = (await send(`${url}/file`, { key: "f2" })).body;
  assert.equal(bytes.length, 200_000);
  const again = await send(`${url}/file`, { key: "f2" });
  assert(again.isReplayed && again.body === bytes);
  assert.equal((await send(`${url}/fails`, { key: "f3" })).status, 500);
  assert.equal((await send(`${url}/fails`, { key: "f3" })).status, 409);
  assert.equal(ran["fastify-fails"], 1);
  const headers = { user: "ann", "idempotency-key": "f4" };
  const injected = () => shop.inject({ method: "POST", url: "/pay", headers, payload: { euros: 1 } });
  assert.equal((await injected()).body, (await injected()).body);
});
