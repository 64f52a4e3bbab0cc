// The middleware in Express 4 and 5, Fastify 4 and 5, and `node:http`.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createReadStream, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import http from "node:http";
import { createRequire } from "node:module";
import net, { type AddressInfo } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { PassThrough, Readable } from "node:stream";
import { buffer } from "node:stream/consumers";
import { pipeline } from "node:stream/promises";
import { after, describe, test } from "node:test";
import { inspect } from "node:util";
import { gunzipSync, gzipSync } from "node:zlib";

import express5, { type NextFunction, type Request, type RequestHandler, type Response } from "express";
import fastify5, { type FastifyInstance } from "fastify";

import {
  Client,
  effectKey,
  type IdempotentOptions,
  InvalidError,
  type Middleware,
  RetryableError,
  storeAfter,
} from "tenure-client";

import { warningsOf } from "./logs.js";
import { nowhere, Program, serve, soon, until, TestProxy } from "./server.js";

// These packages have no types, or types that conflict with those of the newer version.
const require = createRequire(import.meta.url);
const [cors, compression, multer] = ["cors", "compression", "multer"].map((name) => require(name));
const EXPRESS: Record<string, typeof express5> = { "express 4": require("express4"), "express 5": express5 };
const FASTIFY: Record<string, typeof fastify5> = { "fastify 4": require("fastify4"), "fastify 5": fastify5 };

const shared = JSON.parse(readFileSync("../../tests/clients/conformance/idempotency.json", "utf8"));
const { client, address } = await serve();
const directory = mkdtempSync(join(tmpdir(), "tenure-web-"));
const file = join(directory, "receipt.txt");
writeFileSync(file, "a receipt\n".repeat(20_000));
after(() => rmSync(directory, { recursive: true }));

const servers: http.Server[] = [];
after(() => {
  for (const server of servers) server.close().closeAllConnections();
});

/** Returns the URL of the application. */
async function listen(app: http.RequestListener): Promise<string> {
  const server = http.createServer(app).listen(0, "127.0.0.1");
  // Disable the timeout, or the server could close an idle connection just when a client reuses it.
  server.keepAliveTimeout = 0;
  servers.push(server);
  await once(server, "listening");
  return `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
}

let services = 0;
/** Middleware that shares no keys with that of other tests. */
const idempotent = (options: Partial<IdempotentOptions> = {}) =>
  client.idempotent({ service: `shop-${services++}`, caller: (request) => request.headers.user, ...options });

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
  const received = await fetch(url, { method, headers, body, signal: signal ?? null });
  const isReplayed = received.headers.get("idempotent-replayed") === "true";
  return { status: received.status, body: await received.text(), headers: received.headers, isReplayed };
}

/** Unlike `fetch`, this neither decodes the body nor joins headers that come twice. */
async function post(url: string, body: string | Buffer = "{}", headers: http.OutgoingHttpHeaders = {}) {
  const usual = { user: "ann", "idempotency-key": "order-1", "content-type": "application/json" };
  const request = http.request(url, { method: "POST", headers: { ...usual, ...headers } }).end(body);
  // A refused upload may still be running when its server closes.
  request.on("error", () => {});
  const [response] = (await soon("a response", once(request, "response"))) as [http.IncomingMessage];
  const bytes = await soon("its body", buffer(response));
  const twice = Object.entries(response.headersDistinct).filter(([, values]) => values?.length !== 1);
  assert.deepEqual(twice, [], "no header comes twice");
  const isProblem = response.headers["content-type"] === "application/problem+json";
  const problem = isProblem ? ` ${JSON.parse(`${bytes}`).type.split(":").at(-1)}` : "";
  const summary = `${response.statusCode}${problem}${response.headers["idempotent-replayed"] ? " replayed" : ""}`;
  return { summary, headers: response.headers, bytes, text: `${bytes}` };
}

/** Sends the bodies with one key, and returns what happened to each. */
async function summaries(url: string, bodies = ["{}", "{}"], headers = {}): Promise<string[]> {
  const all = [];
  for (const body of bodies) {
    const { summary } = await post(url, body, headers).catch((error) => {
      assert.equal(error.code, "ECONNRESET", error);
      return { summary: "broken" };
    });
    all.push(summary);
  }
  return all;
}

const commit = (succeeds: boolean) =>
  new Promise((resolve, reject) => setImmediate(succeeds ? resolve : reject, new Error("the commit failed")));

/** Middleware that commits when the route calls `method`, and responds with 500 if that fails. */
const commitIn = (method: "end" | "json", succeeds: boolean) => (_: unknown, response: any, next: () => void) => {
  const original = response[method];
  response[method] = (...args: unknown[]) => {
    response[method] = original;
    // An error response has nothing to commit, so its commit cannot fail.
    commit(succeeds || response.statusCode >= 400).then(
      () => response[method](...args),
      () => {
        response.statusCode = 500;
        if (!response.headersSent) response.removeHeader("content-length");
        response.end();
      },
    );
    return response;
  };
  next();
};

const [SHOP, BLOG, EVIL] = ["https://shop.example", "https://blog.example", "https://evil.example"];
const LONG_TEXT = "an order ".repeat(500);

/**
 * Checks CORS and compression on a route that responds with `LONG_TEXT`, and allows the origins
 * `SHOP` and `BLOG`.
 */
async function checkCorsAndCompression(url: string): Promise<void> {
  const first = await post(url, "{}", { origin: SHOP, "accept-encoding": "gzip" });
  assert.equal(`${gunzipSync(first.bytes)}`, LONG_TEXT);
  const again = await post(url, "{}", { origin: SHOP, "accept-encoding": "br, gzip" });
  assert.deepEqual([again.summary, again.bytes], ["201 replayed", first.bytes]);
  for (const name of ["access-control-allow-origin", "content-encoding", "content-type", "vary"]) {
    assert.equal(again.headers[name], first.headers[name], name);
  }
  assert.deepEqual([first.headers["set-cookie"], again.headers["set-cookie"]], [["cart=1"], undefined]);
  const other = await post(url, "{}", { origin: EVIL, "accept-encoding": "gzip;q=0" });
  const { "content-encoding": encoding, "access-control-allow-origin": origin } = other.headers;
  assert.deepEqual([other.text, encoding, origin], [LONG_TEXT, undefined, undefined]);
}

/**
 * Checks the route of `checkCorsAndCompression` when earlier middleware sets the CORS headers and
 * `request-id`.
 */
async function checkEarlierHeaders(url: string): Promise<void> {
  const tries = [
    ["201 replayed", "{}", {}],
    ["422 mismatch", "[]", {}],
    ["400 key-malformed", "{}", { "idempotency-key": "undefined" }],
    ["401 caller-missing", "{}", { user: "" }],
  ] as const;
  for (const [summary, body, given] of tries) {
    const response = await post(url, body, { origin: BLOG, "request-id": summary, ...given });
    const { "access-control-allow-origin": origin, "request-id": id } = response.headers;
    assert.deepEqual([response.summary, origin, id], [summary, BLOG, summary]);
  }
}

for (const [name, express] of Object.entries(EXPRESS)) {
  describe(name, { concurrency: true }, async () => {
    /** How often each route ran. */
    const ran: Record<string, number> = {};
    const count = (route: string) => (ran[route] = (ran[route] ?? 0) + 1);

    const keys = idempotent({ wait: 0, maxBody: 1 << 20 });
    const app = express();
    app.post("/pay", express.json(), keys, async (request, response) => {
      response
        .status(201)
        .set("location", "/payments/1")
        .json({ payment: count("pay"), of: request.body });
    });
    app.post("/late-parser", keys, express.json(), (request, response) => void response.json(request.body));
    app.post("/upload", multer().single("bill"), keys, (_, response) => {
      response.send(`upload ${count("upload")}`);
    });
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
      // Close the connection: a retry that reused it would wait for the end of this route.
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
    async function disconnect({ socket }: Request): Promise<void> {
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
    app.use((_error: Error, _: Request, response: Response, _next: NextFunction) => {
      response.status(500).send("oh no");
    });
    const shop = await listen(app);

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
        const received = await send(`${shop}/pay`, { key: key === "ü" ? "\u00fc" : key, json: {} } as Given);
        assert.equal(received.status, 400, key);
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
      // Each upload has a different multipart boundary.
      assert.deepEqual([await upload("first"), await upload("first"), await upload("other")], [200, 200, 422]);
      assert.equal(ran.upload, 1);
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
      const headers = { user: "ann", "idempotency-key": "slow" };
      const first = await fetch(`${shop}/slow`, { method: "POST", headers });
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
        await until(`the response of ${route}`, async () => {
          again = await retry();
          return again.status === 200;
        });
        assert.deepEqual([again.isReplayed, ran[route]], [true, 1], route);
        assert(again.body.endsWith("a receipt\n".repeat(20_000)), route);
      }
    });

    test("a retry can wait while the first request is running", async () => {
      const proxy = await TestProxy.to(address);
      const patient = express().post(
        "/slow",
        new Client({ endpoints: proxy.address }).idempotent({ service: name, caller: () => 7, wait: "1m" }),
        async (_, response) => {
          await until("a retry has waited, and asks again", () => proxy.count("idempotency:begin") > 3);
          response.send(`slow ${count("patient")}`);
        },
      );
      const url = `${await listen(patient)}/slow`;
      const results = await Promise.all([1, 2, 3].map(() => send(url, { key: "slow" })));
      assert.deepEqual(
        results.map(({ body }) => body),
        ["slow 1", "slow 1", "slow 1"],
      );
    });

    test("a response that is too long is not stored, and a retry does not run", async () => {
      assert.equal((await send(`${shop}/huge`, { key: "huge" })).body.length, 300_000);
      const again = await send(`${shop}/huge`, { key: "huge" });
      const { type } = JSON.parse(again.body);
      assert.deepEqual([again.status, type], [409, "urn:tenure:idempotency:result-not-retained"]);
      assert.equal(ran.huge, 1);
    });

    test("a failed request does not run again, but a refused one can", async () => {
      assert.equal((await send(`${shop}/fails`, { key: "fails" })).status, 500);
      const again = await send(`${shop}/fails`, { key: "fails" });
      assert.deepEqual([again.status, JSON.parse(again.body).type], [409, "urn:tenure:idempotency:needs-reconcile"]);
      assert.equal(ran.fails, 1);
      assert.equal((await send(`${shop}/refuses`, { key: "refuses" })).body, "try 1");
      assert.equal((await send(`${shop}/refuses`, { key: "refuses" })).body, "try 2");
    });

    const created: RequestHandler = (_, response) => void response.status(201).json({ order: 1 });
    /** An application that does not log errors. */
    const quiet = () => express().set("env", "test");

    test("if a commit fails after the route has responded, no retry gets that response", async () => {
      for (const method of ["end", "json"] as const) {
        for (const succeeds of [true, false]) {
          const transaction = commitIn(method, succeeds);
          const app = express()
            .post("/before", transaction, idempotent(), created)
            .post("/after", idempotent(), transaction, created);
          const url = await listen(app);
          const expected = succeeds ? ["201", "201 replayed"] : ["500", "409 needs-reconcile"];
          for (const path of ["/before", "/after"]) {
            assert.deepEqual(await summaries(url + path), expected, method + path);
          }
        }
      }
    });

    test("a thrown 4xx is stored like a returned one", async () => {
      const app = quiet().post("/", idempotent(), express.json(), (request, response, next) => {
        if (!request.body.card) throw Object.assign(new Error("no card"), { status: 422, expose: true });
        created(request, response, next);
      });
      const expected = ["400", "400 replayed", "422", "422 replayed", "201"];
      assert.deepEqual(await summaries(await listen(app), ["{", "{", "{}", "{}", '{"card": 1}']), expected);
    });

    test("a throw after the last write changes nothing, and one before it is an unknown outcome", async () => {
      const app = quiet().post("/:how", idempotent(), (request, response) => {
        if (request.params.how === "end") response.send("abcd");
        else response.set("content-length", "4").write(request.params.how);
        throw new Error("after a write");
      });
      const url = await listen(app);
      const close = { connection: "close" };
      assert.deepEqual(await summaries(`${url}/end`, undefined, close), ["200", "200 replayed"]);
      assert.deepEqual(await summaries(`${url}/abcd`, undefined, close), ["200", "200 replayed"]);
      assert.deepEqual(await summaries(`${url}/ab`, undefined, close), ["broken", "409 needs-reconcile"]);
    });

    test("replays and errors work with CORS and compression in any order", async () => {
      const requestId: RequestHandler = (request, response, next) => {
        response.set("request-id", request.get("request-id") ?? "first");
        next();
      };
      const route: RequestHandler = (_, response) => {
        response.status(201).set("set-cookie", "cart=1").send(LONG_TEXT);
      };
      const others = [cors({ origin: [SHOP, BLOG] }), compression(), requestId];
      const app = express().post("/before", others, idempotent(), route).post("/after", idempotent(), others, route);
      const url = await listen(app);
      await checkCorsAndCompression(`${url}/before`);
      await checkEarlierHeaders(`${url}/before`);
      await checkCorsAndCompression(`${url}/after`);
    });

    test("requests are compared by their bytes, whatever a parser has left of them", async () => {
      const strip: RequestHandler = (request, _, next) => {
        if (request.body) delete request.body.note;
        next();
      };
      const reviver = (name: string, value: unknown) => (name === "ids" ? new Set(value as []) : value);
      const app = express().use(express.json({ reviver }), express.urlencoded({ extended: true }), strip);
      const url = await listen(app.post("/:case", idempotent(), express.text({ type: "text/csv" }), created));
      const cases = [
        ["text/csv", "ada,5", "bob,500"],
        ["application/json", '{"id": 9007199254740992}', '{"id": 9007199254740993}'],
        ["application/json", '{"ids": [1]}', '{"ids": [2]}'],
        ["application/json", '{"note": 1}', '{"note": 2}'],
        ["application/x-www-form-urlencoded", "a[]=1", "a=1"],
      ] as const;
      for (const [at, [type, first, other]] of cases.entries()) {
        const got = await summaries(`${url}/${at}`, [first, first, other], { "content-type": type });
        assert.deepEqual(got, ["201", "201 replayed", "422 mismatch"], first);
      }
    });

    test("requests of a serverless adapter, which have no real socket", async () => {
      const app = express().post("/:case", idempotent(), express.text(), created);
      const invoke = async (url: string, body: string, readable: boolean) => {
        const request = new http.IncomingMessage({ readable, destroy() {} } as any);
        const headers = { user: "ann", "idempotency-key": "k", "content-type": "text/plain" };
        Object.assign(request, { method: "POST", url, complete: true });
        request.headers = { ...headers, "content-length": `${body.length}` };
        request._read = () => void [body, null].forEach((part) => request.push(part));
        const response = new http.ServerResponse(request);
        response.assignSocket(new PassThrough() as any);
        app(request, response);
        await soon("a response", once(response, "finish"));
        return [response.statusCode, response.getHeader("idempotent-replayed")];
      };
      for (const [at, [body, readable]] of (
        [
          ["text", true],
          ["text", false],
          ["", true],
        ] as const
      ).entries()) {
        for (const replayed of [undefined, "true"]) {
          assert.deepEqual(await invoke(`/${at}`, body, readable), [201, replayed], `${at}`);
        }
      }
    });

    test("an application may keep the body in `request.raw`", async () => {
      const parser = express.json({ verify: (request, _, raw) => void Object.assign(request, { raw }) });
      const url = await listen(express().post("/login", parser, idempotent(), created));
      assert.deepEqual(await summaries(`${url}/login`), ["201", "201 replayed"]);
    });

    test("the middleware may be on both the application and the route", async () => {
      const app = express().use(idempotent({ service: name }));
      const url = await listen(app.post("/twice", idempotent({ service: name }), created));
      assert.deepEqual(await summaries(`${url}/twice`), ["201", "201 replayed"]);
    });

    test("the replay of a 4xx is logged once for all paths of its route", async () => {
      const route = `/${name.replace(" ", "-")}/:id`;
      const url = await listen(express().post(route, idempotent(), (_, response) => void response.sendStatus(404)));

      for (const id of ["1", "2"]) await summaries(url + route.replace(":id", id));

      assert.equal(warningsOf(`POST ${route}`).length, 1);
    });
  });
}

for (const [name, fastify] of Object.entries(FASTIFY)) {
  describe(name, { concurrency: true }, () => {
    /** How often each route ran. */
    const ran: Record<string, number> = {};
    const count = (route: string) => (ran[route] = (ran[route] ?? 0) + 1);

    async function start(shop: FastifyInstance): Promise<string> {
      await shop.ready();
      return listen(shop.routing);
    }

    test("responses, streams, files and errors", async () => {
      const shop = fastify();
      const preHandler = idempotent();
      shop.post("/pay", { preHandler }, async (request, reply) => {
        reply.code(201).header("location", "/payments/1");
        return { payment: count("pay"), of: request.body };
      });
      shop.post("/file", { preHandler }, (_, reply) => reply.type("text/plain").send(createReadStream(file)));
      shop.post("/fails", { preHandler }, async () => {
        count("fails");
        throw new Error("in the middle");
      });
      const url = await start(shop);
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
      assert.equal(ran.fails, 1);
    });

    test("if a hook fails to commit, no retry gets the response of the route", async () => {
      const shop = fastify();
      const route = async (_: unknown, reply: any) => reply.code(201).send({ order: 1 });
      for (const hook of ["preSerialization", "onSend"]) {
        const transaction = async (request: any) => {
          if (request.isCommitted) return;
          request.isCommitted = true;
          await commit(request.headers.commit !== "fails");
        };
        shop.post(`/${hook}/:case`, { preHandler: idempotent(), [hook]: transaction }, route);
      }
      const url = await start(shop);
      for (const hook of ["preSerialization", "onSend"]) {
        assert.deepEqual(await summaries(`${url}/${hook}/1`), ["201", "201 replayed"], hook);
        assert.equal((await post(`${url}/${hook}/2`, "{}", { commit: "fails" })).summary, "500", hook);
        assert.equal((await post(`${url}/${hook}/2`)).summary, "409 needs-reconcile", hook);
      }
    });

    test("thrown 4xx and validation errors are stored, and a route can decide itself", async () => {
      const shop = fastify();
      const schema = { body: { type: "object", required: ["card"] } };
      shop.post("/", { schema, preValidation: idempotent() }, async (request: any, reply) => {
        if (request.body.card === 0) throw new fastify.errorCodes.FST_ERR_NOT_FOUND();
        reply.code(503).header("Idempotency-Outcome", request.body.card);
        return "busy";
      });
      const url = await start(shop);
      const bodies = ["{}", '{"card": 0}', '{"card": "final"}'].flatMap((body) => [body, body]);
      const expected = ["400", "400 replayed", "404", "404 replayed", "503", "503 replayed"];
      assert.deepEqual(await summaries(url, bodies), expected);
      for (let times = 0; times < 2; times++) {
        const { summary, headers } = await post(url, '{"card": "retryable"}', { "idempotency-key": "other" });
        assert.deepEqual([summary, headers["idempotency-outcome"]], ["503", undefined]);
      }
    });

    test("hooks run for replays and errors, but do not change their bodies again", async () => {
      const shop = fastify();
      let open = 0;
      shop.addHook("onRequest", async ({ headers }, reply) => {
        open += 1;
        if ([SHOP, BLOG].includes(`${headers.origin}`)) reply.header("access-control-allow-origin", headers.origin);
        reply.header("request-id", headers["request-id"] ?? "first");
      });
      shop.addHook("onSend", async ({ headers }, reply, payload: string) => {
        open -= 1;
        const doubled = payload.repeat(2);
        if (!headers["accept-encoding"]?.endsWith("gzip")) return doubled;
        reply.header("content-encoding", "gzip");
        return Readable.from([gzipSync(doubled)]);
      });
      shop.post("/", { preHandler: idempotent() }, async (_, reply) => {
        reply.code(201).header("set-cookie", "cart=1");
        return LONG_TEXT.slice(LONG_TEXT.length / 2);
      });
      const url = await start(shop);
      await checkCorsAndCompression(url);
      await checkEarlierHeaders(url);
      assert.equal(open, 0);
    });

    test("requests are compared by their bytes, even if they are injected", async () => {
      const shop = fastify();
      // Schema validation removes all fields except `card` from the parsed body.
      const schema = { body: { type: "object", properties: { card: {} }, additionalProperties: false } };
      shop.post("/:case", { schema, preHandler: idempotent() }, async (request) => request.body);
      shop.post("/early", { onRequest: idempotent() }, async (request) => request.body);
      const url = await start(shop);
      const bodies = ['{"note": 1}', '{"note": 1}', '{"note": 2}'];
      const expected = ["200", "200 replayed", "422 mismatch"];
      assert.deepEqual(await summaries(`${url}/sent`, bodies), expected);
      const headers = { user: "ann", "idempotency-key": "injected", "content-type": "application/json" };
      const inject = async (url: string, payload: string | Readable) => {
        const response = await soon("a response", shop.inject({ method: "POST", url, headers, payload }));
        return [response.statusCode, response.headers["idempotent-replayed"]];
      };
      const injected = [
        [200, undefined],
        [200, "true"],
        [422, undefined],
      ];
      for (const [at, body] of bodies.entries()) {
        assert.deepEqual(await inject("/injected", body), injected[at]);
        const stream = Readable.from([Buffer.from(body)], { objectMode: false });
        assert.deepEqual(await inject("/early", stream), injected[at]);
      }
    });

    test("a stream that breaks is an unknown outcome", async () => {
      const shop = fastify();
      async function* events() {
        yield "one";
        await commit(false);
      }
      shop.post("/", { preHandler: idempotent() }, async () => Readable.from(events()));
      assert.deepEqual(await summaries(await start(shop)), ["broken", "409 needs-reconcile"]);
    });
  });
}

test("if the bytes of a request are gone, it is refused", async () => {
  const shop = fastify5().post("/", { preHandler: idempotent() }, async () => assert.fail("it ran"));
  const headers = { user: "ann", "idempotency-key": "gone", "content-type": "application/json" };
  // An injected request bypasses the HTTP server, so the middleware has no copy of this streamed
  // body.
  const payload = Readable.from([Buffer.from("{}")], { objectMode: false });
  const response = await shop.inject({ method: "POST", url: "/", headers, payload });
  assert.deepEqual([response.statusCode, response.json().type], [500, "urn:tenure:idempotency:failed"]);
});

describe("node:http", { concurrency: true }, () => {
  /** Serves one route behind the middleware. */
  const protect = (route: http.RequestListener, options?: Partial<IdempotentOptions>) => {
    const keys = idempotent(options);
    return listen((request, response) => keys(request, response, () => route(request, response)));
  };
  const headers = { user: "ann", "idempotency-key": "order-1" };

  test("each status does to the key what it does at the gate", async () => {
    const url = await protect(({ headers }, response) => {
      if (headers.outcome) response.setHeader("Idempotency-Outcome", headers.outcome);
      if (headers.pause) response.setHeader("Retry-After", headers.pause);
      response.writeHead(Number(headers.status)).end(headers.text);
    });
    for (const [at, { status, outcome = "", retry_after = "", body = "text", is }] of shared.statuses.entries()) {
      const retry = { store: `${status} replayed`, release: `${status}`, unknown: "409 needs-reconcile" }[is as string];
      const given = { status, outcome, pause: retry_after, text: body };
      assert.deepEqual(await summaries(`${url}/${at}`, undefined, given), [`${status}`, retry], inspect(given));
    }
  });

  test("a 307 or 308 is stored, unless it changes only the scheme or the host", async () => {
    for (const { url, status, location, is } of shared.redirects) {
      const shop = await protect((_, response) => response.writeHead(status, { location }).end());
      const { protocol, host, pathname, search } = new URL(url);
      const given = protocol === "https:" ? { host, "x-forwarded-proto": "https" } : { host };

      const retry = is === "store" ? `${status} replayed` : `${status}`;
      assert.deepEqual(await summaries(shop + pathname + search, undefined, given), [`${status}`, retry], location);
    }
  });

  test("a 409 is not stored after an unknown outcome, unless the route declares it final", async () => {
    const responses: [number, http.OutgoingHttpHeaders?][] = [[504], [409], [409, { "idempotency-outcome": "final" }]];
    const route: http.RequestListener = (_, response) => response.writeHead(...(responses.shift() ?? [200])).end();
    const url = await protect(route, { onUnknown: "retry" });

    assert.deepEqual(await summaries(url, Array(4).fill("{}")), ["504", "409", "409", "409 replayed"]);
  });

  test("no client gets the header that names an owner", async () => {
    const url = await protect((_, response) => response.setHeader("Tenure-Owner", "host=b.example").end());
    for (const { headers } of [await post(url), await post(url)]) assert.equal(headers["tenure-owner"], undefined);
  });

  test("a function can name the service of each request, and finds the keys under that name", async () => {
    const name = { scope: "a.example ann POST /", key: "order-1" };
    const { granted } = await client.change<any>("idempotency:begin", { ...name, on_unknown: "RETRY" });
    await client.change("idempotency:fail", { ...name, attempt: granted.attempt, unknown: true });
    const service = ({ headers }: http.IncomingMessage) => headers.tenant as string | undefined;
    const url = await protect((request, response) => response.end(effectKey(request)), { service, onUnknown: "retry" });

    assert.equal((await post(url, "{}", { tenant: "a.example" })).text, granted.effect_key);
    assert.deepEqual(await summaries(url, undefined, { tenant: "b.example" }), ["200", "200 replayed"]);
    for (const given of [{}, { tenant: "" }]) assert.equal((await post(url, "{}", given)).summary, "500 failed");
  });

  test("a commit that fails after the status was written is an unknown outcome", async () => {
    const keys = idempotent();
    const url = await listen((request, response) => {
      commitIn("end", false)(request, response, () => keys(request, response, () => response.writeHead(201).end()));
    });
    assert.deepEqual(await summaries(url), ["201", "409 needs-reconcile"]);
  });

  test("storeAfter waits for a commit that follows the response", async () => {
    const url = await protect((request, response) => {
      storeAfter(
        request,
        once(response, "finish").then(() => commit(request.url === "/succeeds")),
      );
      response.writeHead(201).end();
    });
    assert.deepEqual(await summaries(`${url}/succeeds`), ["201", "201 replayed"]);
    assert.deepEqual(await summaries(`${url}/fails`), ["201", "409 needs-reconcile"]);
  });

  test("every attempt at a request has the same effect key", async () => {
    const route: http.RequestListener = (request, response) => response.writeHead(500).end(effectKey(request));
    const url = await protect(route, { onUnknown: "retry", required: false });
    const [first, again] = [await post(url), await post(url)];
    assert.deepEqual([again.summary, again.text], ["500", first.text]);
    const others = [(await post(url, "{}", { user: "bob" })).text];
    for (let times = 0; times < 2; times++) others.push((await send(url, {})).body);
    assert.equal(new Set(["", first.text, ...others]).size, 5);
    assert.throws(() => effectKey({}), InvalidError);
  });

  test("a body can have 16 MiB, and the route can still read it", async () => {
    const url = await protect(async (request, response) => response.end(`${(await buffer(request)).length}`));
    for (const [at, framing] of [{}, { "transfer-encoding": "chunked" }].entries()) {
      const headers = { "content-type": "image/png", ...framing };
      const upload = (size: number) => post(`${url}/${at}`, Buffer.alloc(size), headers);
      assert.equal((await upload((16 << 20) + 1)).summary, "413 request-too-large");
      assert.equal((await upload(16 << 20)).text, `${16 << 20}`);
    }
  });

  test("a key can be in the body, but not in two headers", async () => {
    const keys = idempotent({ key: (request) => request.body.id });
    const url = await listen(express5().post("/", express5.json(), keys, (_, response) => void response.end()));
    const event = async (id: number) => (await send(url, { json: { id } })).isReplayed;
    assert.deepEqual([await event(1), await event(1), await event(2)], [false, true, false]);
    const plain = await protect((_, response) => response.end());
    assert.equal((await post(plain, "{}", { "idempotency-key": ["a", "b"] })).summary, "400 key-malformed");
  });

  test("headers and events reach the client before the route ends", async () => {
    let proceed = () => {};
    const url = await protect(async (request, response) => {
      response.writeHead(request.url === "/empty" ? 204 : 200, { connection: "close" }).flushHeaders();
      for (const event of ["one", "two"]) {
        await new Promise<void>((resolve) => (proceed = resolve));
        response.write(event);
      }
      response.end();
    });
    const events = (await soon("the headers", fetch(url, { method: "POST", headers }))).body?.getReader();
    assert(events);
    for (const event of ["one", "two"]) {
      proceed();
      assert.equal(`${Buffer.from((await soon("an event", events.read())).value)}`, event);
    }
    assert.equal((await send(url, { key: "order-1" })).body, "onetwo");
    assert.deepEqual(await summaries(`${url}/empty`), ["204", "204 replayed"]);
  });

  test("if a route gives up after its client has left, the outcome is unknown until it responds", async () => {
    const leave = new AbortController();
    let late: http.ServerResponse | undefined;
    const route: http.RequestListener = (_, response) => {
      late = response;
      leave.abort();
    };
    const url = await protect(route, { ttl: "1s" });
    await assert.rejects(send(url, { key: "left", signal: leave.signal }));
    const retry = async () => (await send(url, { key: "left" })).body;
    await until("the outcome is unknown", async () => (await retry()).includes("needs-reconcile"));
    assert(late);
    await soon("the response closes", once(late.end("late"), "close"));
    assert.equal(await retry(), "late");
  });

  test("a request has the same default lease as once", async () => {
    const proxy = await TestProxy.to(address);
    const middleware = new Client({ endpoints: proxy.address }).idempotent({ service: "lease", caller: () => "ann" });
    await post(await listen((request, response) => middleware(request, response, () => response.end())));
    assert(proxy.count('"attempt_ttl_ms":15000') > 0);
  });

  test("pipelined requests get their responses", async () => {
    const url = await protect((request, response) => response.end(request.url));
    const socket = net.connect(Number(new URL(url).port), "127.0.0.1");
    const request = (path: string, connection: string) =>
      `POST ${path} HTTP/1.1\r\nhost: shop\r\nuser: ann\r\nidempotency-key: k\r\nconnection: ${connection}\r\n\r\n`;
    socket.write(request("/first", "keep-alive") + request("/second", "close"));
    assert.match(`${await soon("both responses", buffer(socket))}`, /\/first.*\/second$/s);
  });

  test("if it cannot be known whether it ran before, nothing runs", async () => {
    const away = new Client({ endpoints: nowhere, timeout: "100ms" });
    const wrong: [number, Middleware][] = [
      [503, away.idempotent({ service: "shop", caller: () => "ann" })],
      [503, away.idempotent({ service: "shop", profile: "webhook" })],
      // All objects convert to the same string, so all customers would share their keys.
      [500, client.idempotent({ service: "shop", caller: () => ({ id: 1 }) as any })],
      [500, client.idempotent({ service: "shop", caller: async () => "ann" } as any)],
      [500, client.idempotent({ service: "shop", caller: (request) => request.user.id })],
      [500, client.idempotent({ service: "shop", caller: () => "ann", ignoreKey: async () => false } as any)],
    ];
    for (const [status, middleware] of wrong) {
      const run = () => assert.fail("it ran");
      const url = await listen((request, response) => middleware(request, response, run));
      const received = await send(`${url}/?shop=7`, { key: "away" });
      assert.equal(received.status, status);
      assert.doesNotMatch(received.body, /127\.0\.0\.1|reading/, "callers must not see internal errors");
    }
    assert.throws(() => client.idempotent({ service: "shop" }), InvalidError);
    assert.throws(() => idempotent({ maxBody: "1mb" as any }), InvalidError);
  });
});

test("a webhook runs until it gets a 2xx, whatever its content", async () => {
  const statuses = [400, 302, 500, 404];
  const events = client.idempotent({ service: "events", profile: "webhook", key: "/data/id" });
  const route: RequestHandler = (request, response) => void response.status(statuses.shift() ?? 200).send(request.body);
  const url = await listen(express5().post("/", express5.raw({ type: "*/*" }), events, route));
  const event = (id: unknown, at = 0) => `{"at": "\\"${at}",  "data": {"id": ${id}}}`;
  const deliveries = [0, 1, 2, 3, 4, 5].map((at) => event(7, at));
  assert.deepEqual(await summaries(url, deliveries), ["400", "302", "500", "404", "200", "200 replayed"]);
  assert.equal((await post(`${url}/?shop=2`, event(7))).text, event(7));
  const others = [event(2n ** 60n), event(2n ** 60n + 1n), event('"undefined"'), event(null), "{"];
  const refusals = ["400 key-malformed", "400 key-missing", "400 key-missing"];
  assert.deepEqual(await summaries(url, others), ["200", "200", ...refusals]);
});

test("a webhook can have its id in a header, and a final error", async () => {
  const events = idempotent({ profile: "webhook", key: "X-Delivery", caller: () => "guest" });
  const url = await listen((request, response) => {
    events(request, response, () => response.writeHead(410, { "idempotency-outcome": "final" }).end());
  });
  assert.deepEqual(await summaries(url, ["1", "2"], { "x-delivery": 7 }), ["410", "410 replayed"]);
  assert.deepEqual(await summaries(url, ["1"]), ["400 key-missing"]);
  assert.throws(() => idempotent({ profile: "webhook", onUnknown: "ask" }), InvalidError);
  assert.throws(() => idempotent({ profile: "hook" as any }), InvalidError);
});

test("the query of a webhook is stored only as a digest, and its host does not count", async () => {
  const events = idempotent({ service: "digest", profile: "webhook" });
  const url = await listen((request, response) => events(request, response, () => response.end()));
  const deliver = async (query: string, host: string) => (await post(`${url}/hooks?${query}`, "{}", { host })).summary;

  assert.equal(await deliver("token=hunter2", "a.example"), "200");
  assert.equal(await deliver("token=hunter2", "b.example"), "200 replayed");
  assert.equal(await deliver("token=hunter3", "a.example"), "200");

  const listed = JSON.stringify(await client.read("idempotency", { all_scopes: true, limit: 1000 }));
  assert.match(listed, /digest ann POST \/hooks\?sha256:/);
  assert.doesNotMatch(listed, /hunter/);
});

test("an event that is stored under its plain query does not run again", async () => {
  const name = { scope: "plain-query ann POST /hooks?shop=7&token=s%20t", key: "order-1" };
  const { granted } = await client.change<any>("idempotency:begin", name);
  await client.change("idempotency:complete", { ...name, attempt: granted.attempt, result: { status: 202 } });

  const events = idempotent({ service: "plain-query", profile: "webhook" });
  const url = await listen((request, response) => events(request, response, () => response.end()));

  assert.equal((await post(`${url}/hooks?shop=7&token=s%20t`)).summary, "202 replayed");
});

test("a middleware needs the name of its service", (t) => {
  const create = () => client.idempotent({ caller: () => "ada" });
  assert.throws(create, { name: "InvalidError", message: /has run before.*`tenure once list`.*never changes/ });

  process.env.TENURE_SERVICE = "shop";
  t.after(() => delete process.env.TENURE_SERVICE);
  create();
});

test("a retention below a minute fails at the start", () => {
  assert.throws(() => idempotent({ caller: () => "ada", retention: "2s" }), /at least a minute/);
  idempotent({ caller: () => "ada", retention: "60s" });
});

test("the response to a missing key names the header", async () => {
  const protect = idempotent({ caller: () => "ada" });
  const url = await listen((request, response) => protect(request, response, () => response.end()));
  assert.match(await (await fetch(url, { method: "POST" })).text(), /in `Idempotency-Key`/);
});

test("a key that JSON.parse has rounded is refused", async () => {
  const url = await listen(express5().use(express5.json(), idempotent({ key: (request) => request.body.id })));
  assert.equal((await post(url, `{"id": ${2n ** 60n + 1n}}`)).summary, "500 failed");
});

test("every result of an operator is a valid response", async (t) => {
  const keys = idempotent({ service: "operator" });
  const urls = await Promise.all(Object.values(EXPRESS).map((express) => listen(express().use(keys))));
  for (const fastify of Object.values(FASTIFY)) {
    const app = fastify({ forceCloseConnections: true }).post("/", { preHandler: keys }, () => "ran");
    t.after(() => app.close());
    urls.push(await app.listen({ host: "127.0.0.1", port: 0 }));
  }
  const failing = await listen((request, response) => keys(request, response, () => response.writeHead(500).end()));
  for (const status of [0, 101, 600, 204, 304]) {
    const key = `order-${status}`;
    await post(failing, "{}", { "idempotency-key": key });
    const complete = { status, body: "paid", headers: [{ name: "Content-Length", value: "99" }] };
    const reconcile = () => client.change("idempotency:reconcile", { scope: "operator ann POST /", key, complete });
    await until("the outcome is unknown", () => reconcile().catch(() => false));
    for (const url of [failing, ...urls]) {
      const { summary, text } = await post(url, "{}", { "idempotency-key": key });
      assert.equal(`${summary} ${text}`, [204, 304].includes(status) ? `${status} replayed ` : "200 replayed paid");
    }
  }
});

test("settle gets the reason of an unknown outcome, and the caller does not", async () => {
  const reasons: string[] = [];
  const middleware = idempotent({
    settle: ({ reason }, request) => {
      reasons.push(reason);
      return { outcome: request.headers.found, result: { status: 201, headers: { Location: "/7" }, body: { id: 7 } } };
    },
  });
  const url = await listen((request, response) => middleware(request, response, () => response.writeHead(504).end()));
  assert.equal((await post(url)).summary, "504");
  const refused = await post(url, "{}", { found: "undecided" });
  assert.equal(refused.summary, "409 needs-reconcile");
  assert.deepEqual([refused.headers["idempotency-retry"], refused.headers["retry-after"]], ["same-key", "30"]);
  assert.doesNotMatch(refused.text + JSON.stringify(refused.headers), /504/);
  assert.equal((await post(url, "[1]", { found: "done" })).summary, "422 mismatch");
  assert.equal((await post(url, "{}", { found: "not-done" })).summary, "504");
  const { summary, headers, text } = await post(url, "{}", { found: "done" });
  assert.deepEqual([summary, headers.location, text], ["201 replayed", "/7", '{"id":7}']);
  assert.deepEqual(reasons, Array(3).fill("status 504"));
});

test("settle cannot fail a request, and an operator's failure is a 500", async () => {
  const keys = idempotent({ service: "failed", settle: () => ({ outcome: "failed", error: "declined" }) });
  const url = await listen((request, response) => keys(request, response, () => response.writeHead(504).end()));
  assert.deepEqual(await summaries(url), ["504", "409 needs-reconcile"]);

  await client.change("idempotency:reconcile", { scope: "failed ann POST /", key: "order-1", fail: { status: 1 } });
  assert.equal((await post(url)).summary, "500 replayed");
});

test("an abandoned request is settled, but only with a valid status, and a 4xx is replaceable", async () => {
  const route = (keys: Middleware) => listen(express5().use(keys, (_, response) => void response.sendStatus(504)));
  await post(await route(idempotent({ service: "settled", onUnknown: "retry" })));
  const statuses = [42, 402];
  const settle = () => ({ outcome: "done" as const, result: { status: statuses.shift() ?? 0 } });
  const url = await route(idempotent({ service: "settled", settle }));
  assert.deepEqual(await summaries(url, ["{}", "{}", "[]"]), ["409 needs-reconcile", "402 replayed", "504"]);
});

test("another service's status on a route's error does not free the key", async () => {
  const failure = (status: number, fields = {}) => Object.assign(new Error("no mail"), { status }, fields);
  const marker = new RetryableError("no mail");
  const cases: [() => unknown, number, "unknown" | "free" | "stored"][] = [
    [() => failure(401), 401, "unknown"],
    [() => failure(429, { response: { status: 429 } }), 429, "unknown"],
    [() => failure(403, { expose: true, cause: { response: {} } }), 403, "unknown"],
    [() => ({ status: 409, message: "no mail" }), 409, "unknown"],
    [() => client.once("mail", { scope: "" }, () => Promise.reject(marker)).catch((error) => error), 500, "unknown"],
    [() => failure(401, { expose: true }), 401, "free"],
    [() => failure(409, { expose: true }), 409, "stored"],
    [() => marker, 500, "free"],
  ];
  const reasons: string[] = [];
  const keys = () =>
    idempotent({
      settle: ({ reason }) => {
        reasons.push(reason);
        return { outcome: "undecided" };
      },
    });
  const route = async (request: any) => Promise.reject(await cases[request.params.at]?.[0]());
  const passOn: RequestHandler = (request, _, next) => void route(request).catch(next);
  const onError = (error: any, _: Request, response: Response, _next: NextFunction) =>
    void response.sendStatus(error.status ?? 500);
  const apps: http.RequestListener[] = [express5().set("env", "test").post("/:at", keys(), route)];
  for (const express of Object.values(EXPRESS)) {
    apps.push(express().use(keys(), express.Router().post("/:at", passOn).use(onError)));
  }
  for (const fastify of Object.values(FASTIFY)) {
    const shop = fastify().post("/:at", { preHandler: keys() }, route);
    await shop.ready();
    apps.push(shop.routing);
  }
  for (const url of await Promise.all(apps.map(listen))) {
    for (const [at, [, status, key]] of cases.entries()) {
      const retry = { free: `${status}`, stored: `${status} replayed`, unknown: "409 needs-reconcile" }[key];
      assert.deepEqual(await summaries(`${url}/${at}`), [`${status}`, retry]);
      if (key === "unknown") assert.match(`${reasons.pop()}`, /no mail/);
    }
  }
});

test("with node:http, a route's error is recorded before it ends the process", async () => {
  const code = `
    const keys = new (require("tenure-client").Client)().idempotent({ service: "plain", caller: () => "ann" });
    const route = async () => { throw new Error("no mail"); };
    const server = http.createServer((request, response) => keys(request, response, route));
    server.listen(0, "127.0.0.1", () =>
      fetch("http://127.0.0.1:" + server.address().port, { method: "POST", headers: { "idempotency-key": "a" } }));`;
  assert.equal(await new Program(["-e", code], "survives", { TENURE_ENDPOINTS: address }).ended, 1);
  const { record } = await client.read<any>("idempotency:get", { scope: "plain ann POST /", key: "a" });
  assert.equal(record.reason, "Error: no mail");
});

test("finished work keeps its result if its record has been removed", async () => {
  const work = async (name: { scope?: string; key: string }) => {
    const { record } = await client.read<any>("idempotency:get", name);
    await client.change("idempotency:fail", { ...name, attempt: record.attempt, nothing_ran: true });
    return "paid";
  };
  assert.equal((await client.once("removed", { scope: "" }, () => work({ key: "removed" }))).result, "paid");
  const app = express5().use(idempotent({ service: "removed" }), async (_, response) => {
    response.send(await work({ scope: "removed ann POST /", key: "order-1" }));
  });
  assert.equal((await post(await listen(app))).text, "paid");
});

test("a thrown 401 does not free the key if Express has renamed its internals", async () => {
  const hideRouter: RequestHandler = (request, _, next) => {
    Object.assign(request, { app: () => {}, route: undefined });
    next();
  };
  const app = express5().use(hideRouter, idempotent());
  // An error that the middleware has missed looks like this response.
  app.use((_, response) => void response.writeHead(401).end());

  assert.deepEqual(await summaries(await listen(app)), ["401", "409 needs-reconcile"]);
});

test("a thrown 401 does not free the key if Fastify has renamed its internals", async () => {
  const middleware = idempotent();
  const url = await listen((request, raw) => {
    const replyWithoutSymbols = {
      raw,
      getHeaders: () => raw.getHeaders(),
      header: (name: string, value: string) => raw.setHeader(name, value),
      code(status: number) {
        raw.statusCode = status;
        return this;
      },
      send: (body?: string) => raw.end(body),
    };
    middleware(request, replyWithoutSymbols, () => replyWithoutSymbols.code(401).send());
  });

  assert.deepEqual(await summaries(url), ["401", "409 needs-reconcile"]);
});
