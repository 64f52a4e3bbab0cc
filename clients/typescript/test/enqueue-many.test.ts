// Many jobs in one call: the pieces, and what becomes of each job if one of them fails.

import assert from "node:assert/strict";
import { test } from "node:test";

import { AttemptEndedError, Client, EnqueueManyError, LimitError, LostError, type NewJob } from "tenure-client";

import "./logs.js";
import { LONG, LONG_MS, skip } from "./patience.js";
import { serve, soon, TestProxy } from "./server.js";

const { client, address } = await serve();

const keyedJobs = (length: number): NewJob[] => Array.from({ length }, (_, at) => ({ payload: at, key: `job-${at}` }));

async function proxied(): Promise<[TestProxy, Client]> {
  const proxy = await TestProxy.to(address);
  return [proxy, new Client({ endpoints: proxy.address })];
}

/** Checks how many jobs in a row have each status, and returns the error. */
async function stopped(call: Promise<unknown>, counts: Record<string, number>): Promise<EnqueueManyError> {
  const error = await call.catch((thrown: unknown) => thrown);

  assert(error instanceof EnqueueManyError);
  const wanted = Object.entries(counts).flatMap(([status, count]) => Array(count).fill(status));
  assert.deepEqual(
    error.outcomes.map(({ status }) => status),
    wanted,
  );
  return error;
}

test("many jobs are enqueued in order and in pieces", async () => {
  const [proxy, producer] = await proxied();

  const added = await producer.enqueueMany("ordered", keyedJobs(250));

  assert.equal(proxy.count("queues:enqueue"), 3);
  const received: string[] = [];
  for (let round = 0; round < 3; round++) {
    const { jobs } = await client.change<any>("queues:receive", {
      queues: ["ordered"],
      max: 100,
      visibility_ms: LONG_MS,
    });
    received.push(...jobs.map(({ id, payload }: any) => `${id} ${payload}`));
  }
  assert.deepEqual(
    received,
    added.map(({ id }, at) => `${id} ${at}`),
  );
  assert.equal((await added[249]?.status())?.key, "job-249");
});

test("pieces of large jobs fit into a request", async () => {
  const text = Array(40).fill({ payload: "€".repeat(20_000) });
  const largest = Array(2).fill({ payload: Buffer.alloc(256 << 10, 0xff) });

  const added = await client.enqueueMany("large", [...text, ...largest]);

  assert.equal(new Set(added.map(({ id }) => id)).size, 42);
});

test("no request is sent for no jobs, or if one is invalid", async () => {
  const [proxy, producer] = await proxied();
  const mistakes: any[] = [
    ...[
      "ada",
      undefined,
      null,
      {},
      { to: "ada" },
      { payload: "€".repeat(100_000) },
      { payload: Buffer.alloc((256 << 10) + 1) },
    ],
    ...[{ key: undefined }, { mergeKey: "index" }, { signal: undefined }].map((options) => ({
      payload: 1,
      ...options,
    })),
  ];

  assert.deepEqual(await producer.enqueueMany("invalid", []), []);
  await assert.rejects(producer.enqueueMany("invalid", { payload: 1 } as any), { name: "InvalidError" });
  for (const mistake of mistakes) {
    const call = producer.enqueueMany("invalid", [...keyedJobs(150), mistake]);
    await assert.rejects(call, { name: "InvalidError", message: /^jobs\[150\]: / });
  }

  assert.equal(proxy.count(), 0);
});

test("a refused piece stops the call, and a repeat adds only the rest", async () => {
  const limit = (jobs_max: number) => client.change("queues:configure", { queue: "full", settings: { jobs_max } });
  await limit(150);

  const error = await stopped(client.enqueueMany("full", keyedJobs(250)), { enqueued: 100, "not-enqueued": 150 });
  await limit(250);
  const repeat = await client.enqueueMany("full", keyedJobs(250));

  assert(error.cause instanceof LimitError);
  assert.deepEqual(
    repeat.map(({ id, duplicate }) => duplicate && id),
    error.outcomes.map((outcome) => outcome.status === "enqueued" && outcome.job.id),
  );
});

test("only the piece without a response is unknown", async () => {
  const [[proxy, producer], stop] = [await proxied(), new AbortController()];
  proxy.drops = (request) => {
    if (request.includes('"job-100"')) stop.abort();
    return stop.signal.aborted;
  };
  const enqueue = () => producer.enqueueMany("silent", keyedJobs(250), { signal: stop.signal });

  const error = await stopped(enqueue(), { enqueued: 100, unknown: 100, "not-enqueued": 50 });

  assert.equal(error.cause, stop.signal.reason);
  await stopped(enqueue(), { "not-enqueued": 250 });
});

test("a piece is unknown even if its signal is aborted with the refusal of another call", async () => {
  const [[proxy, producer], stop] = [await proxied(), new AbortController()];
  const refusal = await client.read("jobs:get", { id: "1-0" }).catch((error: unknown) => error);
  proxy.drops = (request) => {
    if (request.includes('"job-0"')) stop.abort(refusal);
    return stop.signal.aborted;
  };

  const call = producer.enqueueMany("aborted", keyedJobs(150), { signal: stop.signal });

  await stopped(call, { unknown: 100, "not-enqueued": 50 });
});

test("a piece that the fence refuses is not enqueued", async () => {
  const jobs = [...keyedJobs(100), { payload: "" }];
  const causes: unknown[] = [];
  const enqueue = async () =>
    causes.push((await stopped(client.enqueueMany("fenced", jobs), { "not-enqueued": 101 })).cause);

  const block = client.lock("fenced", { ttl: LONG }, async ({ name, token }) => {
    await client.change("locks:force-release", { name, expected_token: token, reason: "test" });
    await enqueue();
    skip(LONG_MS);
    await enqueue();
  });

  await assert.rejects(block, LostError);
  assert.deepEqual(
    causes.map((cause) => (cause as Error).name),
    ["FencedError", "LostError"],
  );
});

test("a piece whose response is lost is added once", async () => {
  const [proxy, producer] = await proxied();
  await client.change("queues:configure", { queue: "lossy", settings: { jobs_max: 150 } });
  proxy.drops = () => {
    proxy.losesResponses = proxy.connections === 1;
    return false;
  };

  const added = await producer.enqueueMany("lossy", Array(150).fill({ payload: "" }));

  assert.equal(added.length, 150);
  assert(proxy.count("queues:enqueue") > 2);
});

test("an ended attempt enqueues no jobs", async () => {
  const stop = new AbortController();
  await client.enqueue("parent", "");
  let refusal: unknown;

  const working = client.worker("parent", { visibility: LONG, grace: LONG, signal: stop.signal }, async (job) => {
    await job.step("charge", () => Promise.reject(new Error("the response was lost"))).catch(() => {});
    refusal = await client.enqueueMany("children", keyedJobs(2)).catch((error: unknown) => error);
    stop.abort();
  });
  await soon("the attempt", working);

  assert(refusal instanceof AttemptEndedError);
});
