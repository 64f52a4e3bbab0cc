// A worker's one loop acknowledges all finished jobs, and asks for all free slots.

import assert from "node:assert/strict";
import { beforeEach, test, type TestContext } from "node:test";

import type { Handler, WorkerOptions, WorkStats } from "tenure-client";

import "./logs.js";
import { internal, LONG, LONG_MS, skip, withoutRenewalThread } from "./patience.js";
import { block, serve, soon, until } from "./server.js";

const { client } = await serve();
const { Server, NoResponseError } = internal("transport/connections");
withoutRenewalThread();

/** A call of a worker. `receive` is set if it asks for jobs. */
interface Call {
  verb: string;
  receipts: { id: string; result?: string }[];
  receive: any;
}

/** Responds to a call, usually by sending it. */
let intercept: (call: Call, send: () => Promise<unknown>) => unknown;
let calls: Call[] = [];
beforeEach(() => {
  intercept = (_, send) => send();
  calls = [];
});

const { exchange } = Server.prototype;
Server.prototype.exchange = async function (request: { path: string; body: string }) {
  const send = () => exchange.call(this, request);
  const verb = /queues:(ack|receive|heartbeat)/.exec(request.path)?.[1];
  if (!verb) return send();

  const body = JSON.parse(request.body);
  const call = { verb, receipts: body.receipts ?? [], receive: verb === "receive" ? body : body.receive };
  calls.push(call);
  return intercept(call, send);
};

const refusal = (code: string) => ({ status: 400, json: { code, outcome: "not_applied", detail: code, facts: {} } });
const queueOf = async (name: string) => (await client.read<any>("queues:get", { name })).queue;
const untilDone = (queue: string, count: number) =>
  until(`${count} jobs are done`, async () => Number((await queueOf(queue)).done) === count);

/** Adds jobs whose payloads are their numbers. */
async function fill(queue: string, count: number): Promise<void> {
  const jobs = Array.from({ length: count }, (_, number) => ({ payload: `${number}` }));
  while (jobs.length > 0) await client.change("queues:enqueue", { queue, jobs: jobs.splice(0, 100) });
}

/** Starts a worker, and returns a function that stops it. */
function start(t: TestContext, queues: string | string[], options: WorkerOptions, handler: Handler) {
  const stopping = new AbortController();
  const working = client.worker(queues, { visibility: LONG, signal: stopping.signal, ...options }, handler);
  const stop = (): Promise<WorkStats> => {
    stopping.abort();
    return soon("the worker stops", working);
  };
  t.after(stop);
  return stop;
}

/** A handler whose first `count` jobs all end in the same turn, once `before` has run. */
function together(count: number, before: () => unknown = () => {}, result?: string): Handler {
  const { promise: opened, resolve: open } = Promise.withResolvers<void>();
  let begun = 0;
  return async () => {
    begun += 1;
    if (begun === count) void Promise.resolve(before()).then(() => open());
    await opened;
    return result;
  };
}

test("one call acknowledges all finished jobs, and asks for as many", async (t) => {
  await fill("backlog", 20);

  start(t, "backlog", { concurrency: 20 }, together(20));
  await untilDone("backlog", 20);

  const sizes = calls.slice(0, 2).map(({ receipts, receive }) => [receipts.length, receive.max]);
  assert.deepEqual(sizes, [
    [0, 20],
    [20, 20],
  ]);
});

test("with one slot, each job costs one call", async (t) => {
  await fill("single", 5);

  start(t, "single", {}, () => {});
  await untilDone("single", 5);

  const acks = calls.filter(({ verb }) => verb === "ack");
  assert.deepEqual(
    acks.map(({ receive }) => receive?.max),
    [1, 1, 1, 1, 1],
  );
  assert.equal(calls.indexOf(acks[4] as Call), 5);
});

test("a worker fills more slots than one call can, and prefetches nothing", async (t) => {
  await fill("wide", 300);
  const { promise: opened, resolve: open } = Promise.withResolvers<void>();
  let begun = 0;

  const stop = start(t, "wide", { concurrency: 250 }, () => {
    begun += 1;
    return opened;
  });
  await until("all slots are busy", () => begun >= 250);
  const { leased } = await queueOf("wide");
  open();
  await untilDone("wide", 300);

  assert.equal(leased, "250");
  assert.deepEqual([begun, (await stop()).done], [300, 300]);
});

test("an idle worker holds one long poll", async (t) => {
  await client.configureQueue("idle", {});

  start(t, "idle", { concurrency: 30 }, () => {});
  await until("it waits", async () => (await queueOf("idle")).receivers !== "0");

  assert.equal(new Set(calls.map(({ receive }) => receive.receiver)).size, 1);
  assert.equal(calls[0]?.receive.max, 30);
});

test("an ack does not wait for a long poll", async (t) => {
  await fill("polling", 1);
  const [polling, response] = [Promise.withResolvers<void>(), Promise.withResolvers<void>()];
  intercept = async ({ receive }, send) => {
    if (receive?.max !== 1) return send();
    polling.resolve();
    await response.promise;
    return send();
  };

  start(t, "polling", { concurrency: 2 }, () => polling.promise);

  await untilDone("polling", 1).finally(response.resolve);
});

test("a cancelled job does not cost its neighbours their acks", async (t) => {
  const { id } = await client.enqueue("neighbours", "");
  await fill("neighbours", 4);
  const cancel = () => client.change("queues:cancel", { id, force: true });

  const stop = start(t, "neighbours", { concurrency: 5 }, together(5, cancel));
  await untilDone("neighbours", 4);

  assert.deepEqual(await stop(), { done: 4, failed: 0, lost: 1, released: 0 });
});

test("the refusal of a call with receipts does not stop the worker", async (t) => {
  await fill("refused", 6);
  intercept = ({ receipts, receive }, send) => (receive && receipts.length > 0 ? refusal("TOO_LARGE") : send());

  const stop = start(t, "refused", { concurrency: 2 }, () => {});
  await untilDone("refused", 6);

  assert.equal((await stop()).done, 6);
});

test("large results are spread over several calls", async (t) => {
  await fill("large", 40);

  start(t, "large", { concurrency: 40 }, together(40, undefined, "é".repeat(8000)));
  await untilDone("large", 40);

  const acks = calls.filter(({ verb }) => verb === "ack");
  assert.deepEqual(
    acks.map(({ receipts }) => receipts.length),
    [16, 16, 8],
  );
});

test("a lost response repeats no job, and uses no attempt", async (t) => {
  await fill("lossy", 30);
  intercept = async ({ receive }, send) => {
    const response = await send();
    if (receive?.sequence === 2) throw new NoResponseError("reset", true);
    return response;
  };
  const attempts: number[] = [];

  const stop = start(t, "lossy", { concurrency: 10 }, (job) => void attempts.push(job.attempt));
  await untilDone("lossy", 30);

  assert.deepEqual(attempts, Array(30).fill(1));
  assert.equal((await stop()).done, 30);
});

test("queues take turns within one call", async (t) => {
  await fill("left", 10);
  await fill("right", 10);
  const queues: string[] = [];

  start(t, ["left", "right"], { concurrency: 4 }, (job) => void queues.push(job.queue));
  await untilDone("right", 10);

  assert.deepEqual(queues.slice(0, 4), ["left", "right", "left", "right"]);
});

test("an ack does not wait for the handlers that block after its job", async (t) => {
  await fill("blocking", 3);
  const acksAtStart: number[] = [];

  start(t, "blocking", { concurrency: 3 }, async () => {
    acksAtStart.push(calls.flatMap(({ receipts }) => receipts).length);
    await null;
    block(50);
  });
  await untilDone("blocking", 3);

  assert.deepEqual(acksAtStart, [0, 1, 2]);
});

test("a handler does not start if the server refuses its stale lease", async (t) => {
  await fill("stale", 1);
  const { id } = await client.enqueue("stale", "taken away");
  intercept = async ({ verb }, send) => {
    if (verb === "heartbeat") await client.change("queues:cancel", { id, force: true });
    return send();
  };
  const begun: string[] = [];

  const stop = start(t, "stale", { concurrency: 2 }, (job) => {
    begun.push(job.text);
    skip(0.6 * LONG_MS);
  });
  await until("the next receive", () => calls.filter(({ receive }) => receive).length > 1);

  assert.deepEqual(await stop(), { done: 1, failed: 0, lost: 1, released: 0 });
  assert.deepEqual(begun, ["0"]);
});

test("a handler with a stale lease waits until a heartbeat succeeds", async (t) => {
  await fill("unconfirmed", 1);
  const heartbeats = () => calls.filter(({ verb }) => verb === "heartbeat").length;
  intercept = ({ verb, receive }, send) => {
    if (receive?.sequence === 1) skip(0.6 * LONG_MS);
    return verb === "heartbeat" && heartbeats() <= 3 ? refusal("RATE_LIMITED") : send();
  };
  let heartbeatsAtStart = 0;

  start(t, "unconfirmed", {}, () => void (heartbeatsAtStart = heartbeats()));
  await untilDone("unconfirmed", 1);

  assert(heartbeatsAtStart > 3);
});
