// A lock does not outlast an attempt, so a new step under it is refused.

import assert from "node:assert/strict";
import { mock, test } from "node:test";

import { Snooze } from "tenure-client";

import { deliverWith } from "./deliver.js";
import "./logs.js";
import { LONG } from "./patience.js";
import { serve } from "./server.js";

const { client } = await serve();
const deliver = deliverWith(client);

let queues = 0;
const nothing = () => {};

async function newJob() {
  const queue = `locked-${queues++}`;
  await client.configureQueue(queue, { cleanup: "cleanups" });
  return client.enqueue(queue, "");
}

const METHODS = ["lock", "leader"] as const;
type Block = [method: (typeof METHODS)[number], options: object];

const refusing: Block[] = [...METHODS.map((method): Block => [method, {}]), ["lock", { permits: { take: 1, of: 1 } }]];
for (const [method, options] of refusing) {
  test(`the first step under ${method} with ${JSON.stringify(options)} is refused, even if that is caught`, async () => {
    const pay = mock.fn();

    const { state, cleanup, lastError } = await deliver(await newJob(), (job) =>
      client[method](`account/${job.id}`, { ttl: LONG, ...options }, () => job.step("pay", pay).catch(nothing)),
    );

    assert.deepEqual([state, cleanup, pay.mock.callCount()], ["dead", undefined, 0]);
    assert.match(`${lastError}`, /account\//);
  });
}

const allowing: Block[] = [
  ...METHODS.map((method): Block => [method, { aroundSteps: true }]),
  ["lock", { shared: true }],
  ["lock", { permits: { take: 1, of: 2 } }],
];
for (const [method, options] of allowing) {
  test(`${method} with ${JSON.stringify(options)} allows steps`, async () => {
    const { state, lastError } = await deliver(await newJob(), (job) =>
      client[method](job.id, { ttl: LONG, ...options }, () => job.step("pay", nothing)),
    );

    assert.equal(state, "done", lastError);
  });
}

test("a lock inside a step, between steps or around the worker is allowed", async () => {
  const handle = await newJob();

  const { state, lastError } = await client.lock("around", { ttl: LONG }, () =>
    deliver(handle, async (job) => {
      await job.step("pay", () => client.lock(job.id, { ttl: LONG }, nothing));
      await client.lock(job.id, { ttl: LONG }, () => job.patched("debit"));
      await job.step("debit", nothing);
    }),
  );

  assert.equal(state, "done", lastError);
});

test("a job that has begun its first step under an earlier release continues", async () => {
  const handle = await newJob();
  await deliver(handle, (job) => job.step("pay", nothing).then(() => Promise.reject(new Snooze("1ms"))));

  const { state, lastError } = await deliver(handle, (job) =>
    client.lock(job.id, { ttl: LONG }, () => job.step("pay", nothing).then(() => job.step("debit", nothing))),
  );

  assert.equal(state, "done", lastError);
});
