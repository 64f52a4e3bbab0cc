// A deployment that changes the steps of a job while it sleeps.

import assert from "node:assert/strict";
import { test } from "node:test";

import { AttemptEndedError, type Handler, type Job, Reject } from "tenure-client";

import { deliverWith } from "./deliver.js";
import { logOf } from "./logs.js";
import { serve } from "./server.js";

const { client } = await serve();
const deliver = deliverWith(client);

let queues = 0;
const newJob = (queue = `changed-${queues++}`) => client.enqueue(queue, "");
const nothing = () => {};

/** Returns a job that has woken after its step `charge`. */
async function charged() {
  const handle = await newJob();
  await deliver(handle, async (job) => {
    await job.step("charge", () => "stored");
    await job.sleep("trial", "1d");
  });
  await handle.runNow();
  return handle;
}

test("a patch renames a step only for new jobs", async () => {
  const handler = async (job: Job) => {
    const name = (await job.patched("pay")) ? "pay" : "charge";
    return [name, await job.step(name, () => "ran"), await job.patched("pay")];
  };
  const [old, fresh] = [await charged(), await newJob()];

  await deliver(old, handler);
  await deliver(fresh, handler);

  assert.deepEqual(await old.result(), ["charge", "stored", false]);
  assert.deepEqual(await fresh.result(), ["pay", "ran", true]);
});

test("a retired step stops no job", async () => {
  const { state, lastError } = await deliver(await charged(), async (job) => {
    await job.retire("charge", "trial");
    await job.sleep("pause", 0);
    await job.step("ship", nothing);
  });

  assert.equal(state, "done", lastError);
});

const newCalls: Record<string, (job: Job) => Promise<unknown>> = {
  wait: (job) => job.wait("identity", "1d"),
  "`once`": (job) => client.once(job.effectKey, { scope: "charge", wait: Infinity }, nothing),
  "`once` in a transaction": (job) =>
    client.transaction({ then: [{ once: { record: { scope: "charge", key: job.effectKey }, ops: [] } }] }),
};
for (const [name, call] of Object.entries(newCalls)) {
  test(`a new ${name} stops its job, even if the error is caught`, async () => {
    let caught: unknown;

    const { state, attempt, queue } = await deliver(await charged(), async (job) => {
      caught = await call(job).catch((error: unknown) => error);
    });

    assert(caught instanceof AttemptEndedError);
    assert.deepEqual([state, attempt], ["needs-decision", 0]);
    assert.match(logOf(queue).join(), /without using an attempt: .*`charge`/);
  });
}

/** Waits for the end of a call without its knowledge. */
const endUnawaited = (call: Promise<unknown>) => Promise.prototype.then.call(call, nothing, nothing);

const mistakes: Record<string, [Handler, RegExp]> = {
  "a step beside a patch": [(job) => Promise.all([job.patched("pay"), job.step("pay", nothing)]), /await each/],
  "a step after a patch that is not awaited": [
    (job) => endUnawaited(job.patched("pay")).then(() => job.step("pay", nothing)),
    /the patch `pay` is not awaited/,
  ],
  "a return after a patch that is not awaited": [(job) => endUnawaited(job.patched("pay")), /is not awaited/],
  "a rejection after a patch that is not awaited": [
    (job) => endUnawaited(job.patched("pay")).then(() => Promise.reject(new Reject("no proof"))),
    /gets no cleanup/,
  ],
  "a patch inside a step": [(job) => job.step("pay", () => job.patched("fee")), /is inside the step `pay`/],
  "an array of retired steps": [(job) => job.retire(["charge"] as never), /give each name as text/],
};
for (const [name, [handler, expected]] of Object.entries(mistakes)) {
  test(`${name} makes the job dead, without a cleanup`, async () => {
    const queue = `changed-${queues++}`;
    await client.configureQueue(queue, { cleanup: "cleanups" });

    const { state, cleanup, lastError } = await deliver(await newJob(queue), handler);

    assert.deepEqual([state, cleanup], ["dead", undefined]);
    assert.match(`${lastError}`, expected);
  });
}
