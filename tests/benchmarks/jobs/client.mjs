// The Node side of the benchmark, for Tenure, BullMQ and Graphile Worker. It takes a system and its
// server's address as arguments, and runs the commands that run.py describes. A number of slots
// as a third argument selects a queue of steps.mjs.
//
// Each queue has `enqueue`, `enqueueMany` and `startWorker`. The latter returns a function that
// stops the worker and waits for its acknowledgements.

import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import * as steps from "./steps.mjs";

const BULK_SIZE = 100;
const TRICKLE_PAUSE_MS = 10;
const PADDING = "x".repeat(235);

// Each system imports its own library, so that no other library shares its heap.

async function openTenure(address) {
  const { Client } = await import("tenure-client");
  const client = new Client({ endpoints: [address] });

  return {
    enqueue: (payload) => client.enqueue("bench", payload),
    enqueueMany: (payloads) =>
      client.transaction({ then: payloads.map((payload) => ({ enqueue: { queue: "bench", payload } })) }),
    async startWorker(concurrency, handle) {
      const stopping = new AbortController();
      const running = client.worker("bench", { concurrency, signal: stopping.signal }, (job) => handle(job.json()));
      return () => {
        stopping.abort();
        return running;
      };
    },
  };
}

async function openBullMQ(address) {
  const { Queue, Worker } = await import("bullmq");
  const [host, port] = address.split(":");
  const connection = { host, port: Number(port) };
  const queue = new Queue("bench", { connection });

  return {
    enqueue: (data) => queue.add("bench", data),
    enqueueMany: (payloads) => queue.addBulk(payloads.map((data) => ({ name: "bench", data }))),
    async startWorker(concurrency, handle) {
      const worker = new Worker("bench", (job) => handle(job.data), { connection, concurrency });
      return () => worker.close();
    },
  };
}

async function openGraphile(address) {
  const { Logger, makeWorkerUtils, run } = await import("graphile-worker");
  const errorsOnly = new Logger(() => (level, message) => level === "error" && console.error(message));
  const options = { connectionString: `postgres://postgres@${address}/postgres`, logger: errorsOnly };
  const utils = await makeWorkerUtils(options);
  await utils.migrate();

  return {
    enqueue: (payload) => utils.addJob("bench", payload),
    enqueueMany: (payloads) => utils.addJobs(payloads.map((payload) => ({ identifier: "bench", payload }))),
    async startWorker(concurrency, handle) {
      const preset = { worker: { localQueue: { size: 500 }, completeJobBatchDelay: 0 } };
      const runner = await run({ ...options, concurrency, preset, taskList: { bench: handle }, noHandleSignals: true });
      return () => runner.stop();
    },
  };
}

function payloads({ first_id, count }) {
  return Array.from({ length: count }, (_, index) => ({ id: first_id + index, padding: PADDING }));
}

class Benchmark {
  #queue;
  #stopWorker;
  #ranIds;
  /** Receives the time at which the backlog's last job ran, and that of each later job. */
  #onRun;

  constructor(queue) {
    this.#queue = queue;
  }

  async enqueue(command) {
    for (const payload of payloads(command)) await this.#queue.enqueue(payload);
  }

  async bulk(command) {
    const all = payloads(command);
    for (let start = 0; start < all.length; start += BULK_SIZE) {
      await this.#queue.enqueueMany(all.slice(start, start + BULK_SIZE));
    }
  }

  async concurrent(command) {
    await this.#queue.enqueueMany(payloads(command));
  }

  async work({ count, slots, handler_ms }) {
    this.#ranIds = [];
    const finished = this.#nextRun();

    this.#stopWorker = await this.#queue.startWorker(slots, async (payload) => {
      if (handler_ms) await sleep(handler_ms);
      this.#ranIds.push(payload.id);
      if (this.#ranIds.length >= count) this.#onRun(performance.now());
    });
    await finished;
  }

  async trickle(command) {
    const delaysMs = [];
    for (const payload of payloads(command)) {
      await sleep(TRICKLE_PAUSE_MS);
      const ranAt = this.#nextRun();
      const sentAt = performance.now();
      await this.#queue.enqueue(payload);
      delaysMs.push((await ranAt) - sentAt);
    }
    return delaysMs;
  }

  async stop() {
    await this.#stopWorker();
    return this.#ranIds;
  }

  #nextRun() {
    return new Promise((resolve) => (this.#onRun = resolve));
  }
}

const [system, address, slots] = process.argv.slice(2);
const queues = slots ? steps.queues : { tenure: openTenure, bullmq: openBullMQ, graphile: openGraphile };
const benchmark = new Benchmark(await queues[system](address, Number(slots)));
console.log('"ready"');

for await (const line of createInterface({ input: process.stdin })) {
  const command = JSON.parse(line);
  const response = await benchmark[command.name](command);
  console.log(JSON.stringify(response ?? null));
}
// Open connections would keep the process alive.
process.exit();
