// A worker keeps its jobs while its event loop is blocked. Each worker is a program of its own.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { after, describe, test } from "node:test";
import { promisify } from "node:util";

import { build } from "esbuild";
import { Client } from "tenure-client";

import { internal } from "./patience.js";
import { nowhere, Program, serve, TestProxy, until } from "./server.js";

const { client, address } = await serve();
const directory = mkdtempSync(join(tmpdir(), "tenure-blocked-"));
after(() => rmSync(directory, { recursive: true }));

/** Long enough for a busy machine to renew it, and short enough for a test to outlast it. */
const TTL = "10s";
/** Blocks in its first statement, and checks its job before and after the timers have run. */
const BLOCKS = "async (job) => { block(); job.check(); await sleep(1); job.signal.throwIfAborted(); }";

interface Setup {
  /** The handler, as text. Its `block()` returns when the test resumes the program. */
  handler?: string;
  /** How many jobs the worker handles before it stops. */
  jobs?: number;
  clientOptions?: object;
  workerOptions?: object;
  before?: string;
}

function source(queue: string, { handler = BLOCKS, jobs = 1, clientOptions, workerOptions, before }: Setup): string {
  return `
    const { readSync, writeSync } = require("node:fs");
    const { setTimeout: sleep } = require("node:timers/promises");
    const block = () => { writeSync(1, "blocked\\n"); readSync(0, Buffer.alloc(1)); };
    const client = new (require("tenure-client").Client)(${JSON.stringify({ endpoints: address, ...clientOptions })});
    const options = ${JSON.stringify({ visibility: TTL, grace: "10m", concurrency: jobs, ...workerOptions })};
    const stop = new AbortController();
    let begun = 0;
    ${before ?? ""}
    client.worker("${queue}", { ...options, signal: stop.signal }, (job) => {
      if (++begun === ${jobs}) stop.abort();
      return (${handler})(job);
    }).then((stats) => console.log(JSON.stringify(stats)));`;
}

async function untilBlocked(...words: string[]): Promise<Program> {
  const program = new Program(words, "impatient", {}, import.meta.dirname);
  await program.says("blocked");
  return program;
}

/** Adds a job, and starts a worker that blocks on it. */
async function blockOnJob(queue: string, setup: Setup = {}, admin = client) {
  const { id } = await admin.enqueue(queue, "");
  return { id, program: await untilBlocked("-e", source(queue, setup)) };
}

const jobOf = async (id: string, admin = client) => (await admin.read<any>("jobs:get", { id })).job;
const untilExpired = (id: string, admin = client) =>
  until("the lease expires", async () => (await jobOf(id, admin)).state !== "leased");

/** Waits for three renewals, which take longer than the TTL. */
async function outlastLease(id: string, admin = client): Promise<void> {
  let [renewals, previousMs] = [0, Infinity];
  await until("three renewals", async () => {
    const { state, remaining_ms } = await jobOf(id, admin);
    assert.equal(state, "leased");

    if (Number(remaining_ms) > previousMs) renewals += 1;
    previousMs = Number(remaining_ms);
    await new Promise((next) => setTimeout(next, 300));
    return renewals === 3;
  });
}

/** Resumes the program, which must then exit by itself. */
async function assertDone(program: Program, done = 1): Promise<void> {
  program.resume();
  assert.equal(await program.ended, 0, program.out);
  assert(program.out.includes(`{"done":${done},"failed":0,"lost":0,"released":0}`), program.out);
}

/** Forwards all calls to the server, but answers acks as a member without a leader does. */
async function serveWithoutAcks() {
  const proxy = { address: "", refusesAcks: true };
  const server = createServer(async (request, response) => {
    const body = await text(request);
    if (proxy.refusesAcks && body.includes('"receipts"')) {
      const problem = { code: "UNAVAILABLE", outcome: "none", retryable: true, header: {} };
      return void response.writeHead(503).end(JSON.stringify(problem));
    }

    const forwarded = await fetch(`http://${address}${request.url}`, { method: "POST", body }).catch(() => undefined);
    response.writeHead(forwarded?.status ?? 502).end(await forwarded?.text());
  });

  await new Promise<void>((listening) => server.listen(0, "127.0.0.1", listening));
  server.unref();
  proxy.address = `127.0.0.1:${(server.address() as AddressInfo).port}`;
  return proxy;
}

/** Starts a server with access control, and returns a client of its root user. */
async function serveGuarded(...flags: string[]) {
  // Passwords are checked at a low priority, so a busy machine would spend the lease on them.
  const server = await serve("--auto-tls", "--bcrypt-cost=4", ...flags);
  const certs = (...words: string[]) =>
    promisify(execFile)(process.env.TENURE as string, ["certs", ...words, "--data-dir", server.directory]);
  const { stdout: ca } = await certs("ca");

  const login = { user: "root", password: "a long secret" };
  await server.client.change("namespaces:create", { name: "team" });
  await server.client.change("users:add", { name: login.user, password: login.password, roles: ["root"] });
  await server.client.change("access:enable", {});

  const options = { endpoints: server.address, namespace: "team", tls: { ca } };
  return { options, login, certs, root: new Client({ ...options, ...login }) };
}

test("a worker that is blocked again and again waits for at most a third of a job's lease", () => {
  const receive = new (internal("jobs/open-receive").OpenReceive)();

  const patience = Array.from({ length: 4 }, () => {
    receive.noteDiscardedReply([{ visibility_ms: "60000" }, { visibility_ms: "9000" }]);
    return receive.patienceMs;
  });

  assert.deepEqual(patience, [1000, 2000, 3000, 3000]);
});

describe("while the event loop is blocked", { concurrency: true }, () => {
  test("a job is kept, and its handler notices nothing", async () => {
    const { id, program } = await blockOnJob("kept");

    await outlastLease(id);

    await assertDone(program);
  });

  test("steps and `once` calls inside the job are kept, but other leases are lost", async () => {
    const before = `let outside;
      const begunOutside = new Promise((begun) => {
        void client.once("outside", { scope: "work", ttl: "${TTL}" }, (attempt) => new Promise(() => begun((outside = attempt))));
      });`;
    const handler = `async (job) => {
      await begunOutside;
      const held = await client.lock("beside", { ttl: "${TTL}", aroundSteps: true });
      const options = { onUnknown: "retry", ttl: "${TTL}" };
      await job.step("dump", options, (step) => client.once("inside", { scope: "work", ...options }, (attempt) => {
        block();
        for (const lease of [job, step, attempt]) lease.check();
        console.log("lost:", held.isLost, outside.isLost);
      }));
    }`;
    const { id, program } = await blockOnJob("steps", { before, handler });

    await outlastLease(id);
    await client.lock("beside", { wait: "1m" }, () => {});
    await assert.rejects(
      client.once("outside", { scope: "work", wait: "1m" }, () => {}),
      { name: "NeedsReconcileError" },
    );
    await assert.rejects(
      client.once("inside", { scope: "work", onUnknown: "retry" }, () => {}),
      { name: "InFlightError" },
    );

    program.resume();
    await program.says("lost: true true");
    await program.says('{"done":1,');
    program.kill("SIGKILL");
  });

  test("a finished job, and a job that has not started, are kept too", async () => {
    const { id: finished } = await client.enqueue("neighbours", "");
    const { id: blocking } = await client.enqueue("neighbours", "blocks");
    const { id: waiting } = await client.enqueue("neighbours", "");
    const handler = "(job) => { if (job.text) block(); job.check(); }";
    const program = await untilBlocked("-e", source("neighbours", { handler, jobs: 3 }));

    await outlastLease(blocking);

    // On a slow machine, the ack may have been sent before the second handler began.
    assert.match((await jobOf(finished)).state, /leased|done/);
    assert.equal((await jobOf(waiting)).state, "leased");
    await assertDone(program, 3);
  });

  test("a job that is cancelled while it waits for its turn never starts", async () => {
    await client.enqueue("withdrawn", "blocks");
    const { id } = await client.enqueue("withdrawn", "cancelled");
    await client.enqueue("withdrawn", "last");
    const handler = '(job) => { console.log("began:", job.text); if (begun === 1) block(); }';
    const setup = { handler, jobs: 2, workerOptions: { concurrency: 3 } };
    const program = await untilBlocked("-e", source("withdrawn", setup));

    await client.change("queues:cancel", { id });
    await outlastLease(id);
    program.resume();

    assert.equal(await program.ended, 0, program.out);
    assert.doesNotMatch(program.out, /began: cancelled/);
    assert.equal((await jobOf(id)).state, "cancelled");
  });

  test("finished jobs are acknowledged with their results, and count once", async () => {
    const texts = ["", "", "", "first", "", "second"];
    const jobs = [];
    for (const payload of texts) jobs.push(await client.enqueue("finished", payload));
    await client.enqueue("finished", "blocks");
    const handler = '(job) => (job.text === "blocks" ? block() : job.text || undefined)';
    const setup = { handler, jobs: 7, workerOptions: { visibility: "10m" } };
    const program = await untilBlocked("-e", source("finished", setup));

    for (const { id } of jobs) await until("the ack", async () => (await jobOf(id)).state === "done");

    const results = await Promise.all(jobs.map(async ({ id }) => JSON.parse((await jobOf(id)).result || '""')));
    assert.deepEqual(results, texts);
    await assertDone(program, 7);
    assert.doesNotMatch(program.out, /tenure:/);
  });

  test("a finished job that dies of an unread value is reported once", async () => {
    const job = await client.enqueue("unread", "");
    const stop = new AbortController();
    await client.worker("unread", { signal: stop.signal }, (job) => {
      stop.abort();
      return job.wait("paid", "1d");
    });
    await job.send("paid", true);
    await client.enqueue("unread", "blocks");
    const handler = '(job) => (job.text === "blocks" ? block() : undefined)';
    const setup = { handler, jobs: 2, workerOptions: { visibility: "10m" } };
    const program = await untilBlocked("-e", source("unread", setup));

    await until("the thread's ack", async () => (await jobOf(job.id)).state === "dead");
    program.resume();

    assert.equal(await program.ended, 0, program.out);
    assert.equal(program.out.match(/without reading/g)?.length, 1, program.out);
  });

  test("a finished job is kept while its ack fails, and is acknowledged afterwards", async () => {
    const proxy = await serveWithoutAcks();
    const { id } = await client.enqueue("unacknowledged", "");
    await client.enqueue("unacknowledged", "blocks");
    const handler = "(job) => { if (job.text) block(); }";
    const setup = { handler, jobs: 2, clientOptions: { endpoints: proxy.address } };
    const program = await untilBlocked("-e", source("unacknowledged", setup));

    await outlastLease(id);
    proxy.refusesAcks = false;

    await until("the ack", async () => (await jobOf(id)).state === "done");
    await assertDone(program, 2);
  });

  test("a failed job is not acknowledged, and one that its queue does not keep is not lost", async () => {
    await client.change("queues:configure", { queue: "forgetful", settings: { retention_ms: 0 } });
    const { id: failing } = await client.enqueue("forgetful", "fails");
    const { id: finished } = await client.enqueue("forgetful", "");
    await client.enqueue("forgetful", "blocks");
    const handler = '(job) => { if (job.text === "fails") throw new Error("no"); if (job.text) block(); }';
    const program = await untilBlocked("-e", source("forgetful", { handler, jobs: 3 }));

    await until("the job is gone", () =>
      jobOf(finished).then(
        () => false,
        (error) => error.code === "NOT_FOUND",
      ),
    );

    assert.notEqual((await jobOf(failing)).state, "done");
    program.resume();
    await program.says('{"done":2,"failed":1,"lost":0,"released":0}');
  });

  test("a job that arrives for a free slot runs once, and loses no attempt", async () => {
    // The pause lets the worker open its next receive.
    const handler = "async () => { if (begun === 1) { await sleep(500); block(); } }";
    const { id, program } = await blockOnJob("arrives", { handler, jobs: 2 });
    const { id: late } = await client.enqueue("arrives", "", { maxAttempts: 1 });

    await outlastLease(id);

    assert.equal((await jobOf(late)).state, "ready");
    await assertDone(program, 2);
  });

  test("a worker that has never had a job gives up its receive too", async () => {
    await client.change("queues:configure", { queue: "first", settings: { retention_ms: 600_000 } });
    const before = `void (async () => {
      const receivers = async () => (await client.read("queues:get", { name: "first" })).queue.receivers;
      while (!Number(await receivers())) await sleep(20);
      block();
    })();`;
    const program = await untilBlocked("-e", source("first", { before, handler: "() => {}" }));

    const { id } = await client.enqueue("first", "", { maxAttempts: 1 });

    await until("the job is free", async () => (await jobOf(id)).state === "ready");
    await assertDone(program);
  });

  test("a job is lost after its time limit", async () => {
    const { id, program } = await blockOnJob("limited", { workerOptions: { jobTimeout: "1s", visibility: "3s" } });

    await untilExpired(id);

    program.resume();
    await program.says("LostError");
  });

  test("the job of a group is lost only after its overtime, and both are logged", async () => {
    const { id } = await client.enqueue("grouped", "", { group: "ada" });
    const before = 'require("../package/jobs/overtime.js").overtimeLimit.minMs = 20_000;';
    const workerOptions = { jobTimeout: "1s", visibility: "6s" };
    const program = await untilBlocked("-e", source("grouped", { before, workerOptions }));

    await program.says("the worker keeps the job");
    await outlastLease(id);
    await program.says("the worker gives up");
    await untilExpired(id);

    program.resume();
    await program.says("LostError");
  });

  test("a frozen process loses its job", async () => {
    const { id, program } = await blockOnJob("frozen", { workerOptions: { visibility: "3s" } });

    program.kill("SIGSTOP");
    await untilExpired(id);

    program.resume();
    await program.says("LostError");
  });

  test("a closed client loses its job", async () => {
    const handler = "() => { client.close(); block(); }";
    const { id, program } = await blockOnJob("closed", { handler, workerOptions: { visibility: "3s" } });

    await untilExpired(id);

    program.kill("SIGKILL");
  });

  for (const [event, force, check] of [
    ["a cancellation", false, "job.isCancelled"],
    ["a refusal", true, "job.isLost"],
  ] as const) {
    test(`a step that polls its job learns of ${event}`, async () => {
      const handler = `(job) => job.step("poll", () => {
        block();
        while (!${check}) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 50);
        console.log("noticed");
      })`;
      const { id, program } = await blockOnJob(`polls-${force}`, { handler, workerOptions: { visibility: "10m" } });

      await client.change("queues:cancel", { id, force });
      program.resume();

      await program.says("noticed");
    });
  }

  test("the renewals move past servers that are silent, down or of another cluster", async () => {
    const silent = await TestProxy.to(address);
    const foreign = await TestProxy.to((await serve()).address);
    // A new client counts only the servers that respond within a second. On a busy machine, that
    // could be the foreign one alone.
    foreign.isDown = true;
    const endpoints = [silent.address, nowhere, foreign.address, address, address];
    const setup = { clientOptions: { endpoints }, workerOptions: { visibility: "20s" } };
    const { id, program } = await blockOnJob("failover", setup);

    foreign.isDown = false;
    silent.isFrozen = true;
    await outlastLease(id);

    silent.close();
    await assertDone(program);
  });

  test("the renewals use TLS, a host name, a client certificate and a namespace", async () => {
    const { options, certs, root } = await serveGuarded();
    await certs("client", "root", "--out", directory);
    const tls = { ...options.tls, cert: join(directory, "root.crt"), key: join(directory, "root.key") };
    const endpoints = options.endpoints.replace("127.0.0.1", "localhost");
    const clientOptions = { ...options, endpoints, tls };
    const { id, program } = await blockOnJob("certified", { clientOptions }, root);

    await outlastLease(id, root);

    await assertDone(program);
  });

  test("the renewals use a password", async () => {
    const { options, login, root } = await serveGuarded();
    const { id, program } = await blockOnJob("known", { clientOptions: { ...options, ...login } }, root);

    await outlastLease(id, root);

    await assertDone(program);
  });

  test("the renewals read a refused password again from its file", async () => {
    const { options, login, root } = await serveGuarded();
    const file = join(directory, "password");
    await root.change("users:add", { name: "ann", password: login.password, roles: ["root"] });
    writeFileSync(file, `${login.password}\n`);
    const clientOptions = { ...options, user: "ann" };
    const { id } = await root.enqueue("rotated", "");
    const words = ["-e", source("rotated", { clientOptions })];
    const program = new Program(words, "impatient", { TENURE_PASSWORD_FILE: file }, import.meta.dirname);
    await program.says("blocked");

    writeFileSync(file, "a new secret\n");
    await root.change("users:set-password", { name: "ann", password: "a new secret" });
    await outlastLease(id, root);

    await assertDone(program);
  });

  test("the renewals use a token, and end with its login", async () => {
    const { options, root } = await serveGuarded();
    const { token } = await root.read<{ token: string }>("access:login");
    const { id, program } = await blockOnJob("logged-in", { clientOptions: { ...options, token } }, root);

    await outlastLease(id, root);
    await new Client({ ...options, token }).read("access:logout");
    await untilExpired(id, root);

    program.resume();
    await program.says("LostError");
  });

  for (const [format, extension, banner] of [
    ["cjs", "cjs", ""],
    ["esm", "mjs", 'import { createRequire } from "node:module"; const require = createRequire(import.meta.url);'],
  ] as const) {
    test(`a minified ${format} bundle keeps its job`, async () => {
      const stdin = { contents: source(format, {}), resolveDir: import.meta.dirname };
      const outfile = join(directory, `worker.${extension}`);
      const transforms = { minify: true, keepNames: true, supported: { "async-await": false } };
      await build({ stdin, outfile, format, banner: { js: banner }, bundle: true, platform: "node", ...transforms });
      const { id } = await client.enqueue(format, "");
      const program = await untilBlocked(outfile);

      await outlastLease(id);

      await assertDone(program);
    });
  }

  test("without a thread, jobs are lost with one warning", async () => {
    const before =
      'require("node:worker_threads").Worker = class { constructor() { throw new Error("no threads"); } };';
    await client.enqueue("threadless", "");
    const handler = "async () => { if (begun === 2) block(); while (begun < 2) await sleep(10); }";
    const setup = { before, handler, jobs: 2, workerOptions: { visibility: "3s" } };
    const { id, program } = await blockOnJob("threadless", setup);

    await untilExpired(id);

    program.resume();
    assert.equal(await program.ended, 0, program.out);
    assert.equal(program.out.match(/event loop was blocked.*no threads/g)?.length, 1, program.out);
  });
});
