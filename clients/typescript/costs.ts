// Does the jobs of tests/benchmarks/costs with this client.
//
// It reads `JOB NAME SIZE FILE` from each line, and prints a line when that job is done.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";

import express from "express";
import { Client, type LockGuard } from "tenure-client";

const CALLS = 20;
const SLOTS = 16;

const client = new Client();
const numbers = (count: number): number[] => [...Array(count).keys()];

async function runWorker(queue: string, jobs: number, steps: number): Promise<void> {
  const stop = new AbortController();
  await client.worker(queue, { concurrency: SLOTS, signal: stop.signal }, async (job) => {
    for (const number of numbers(steps)) await job.step(`step-${number}`, () => 1);
    if (--jobs === 0) stop.abort();
  });
}

async function hold(name: string, size: number): Promise<LockGuard[]> {
  const held = [];
  for (const number of numbers(size)) held.push(await client.lock(`${name}/${number}`));
  return held;
}

const JOBS: Record<string, (name: string, size: number, text: string) => unknown> = {
  async once(name, _, text) {
    const document: unknown = JSON.parse(text);
    for (const number of numbers(2 * CALLS)) await client.once(number % CALLS, { scope: name }, () => document);
  },
  async values(name, _, text) {
    for (let call = 0; call < CALLS; call++) {
      await client.put(name, text);
      await client.get(name);
    }
  },
  list: async (name, size) => assert.equal((await client.list(name)).length, size),
  enqueue(name, size) {
    const jobs = numbers(size).map((number) => ({ payload: "x", key: String(number) }));
    return client.enqueueMany(name, jobs);
  },
  work: (name, size) => runWorker(name, size, 0),
  steps: (name, size) => runWorker(name, 1, size),
  hold,
  async locks(name, size) {
    for (const held of await hold(name, size)) await held.release();
  },
  async sales(name, size) {
    const pool = client.pool(name);
    for (const number of numbers(size)) assert.ok(await pool.take(String(number)));
  },
  serve(service, port) {
    const order: express.RequestHandler = (request, response) => response.json(request.body.items.length);
    const app = express().use(express.json({ limit: "16mb" }));
    app.post("/plain", order);
    app.post("/protected", client.idempotent({ service, caller: () => "ada" }), order);
    app.listen(port, "127.0.0.1");
  },
};

for await (const line of createInterface(process.stdin)) {
  const [job = "", name = "", size, ...path] = line.split(" ");
  const run = JOBS[job];
  assert.ok(run, `unknown job ${job}`);

  await run(name, Number(size), readFileSync(path.join(" "), "utf8"));
  console.log("done");
}
