// A worker keeps the job of a group while its abandoned handler is still running.

import assert from "node:assert/strict";
import { describe, type TestContext, test } from "node:test";

import type { Handler, Job, WorkerOptions } from "tenure-client";

import { logOf } from "./logs.js";
import { internal, LONG, LONG_MS } from "./patience.js";
import { serve, soon, until } from "./server.js";

const { client } = await serve();
const { overtimeLimit } = internal("jobs/overtime");
overtimeLimit.minMs = LONG_MS;

let queues = 0;
const read = async ({ id }: { id: string }) => (await client.read<any>("jobs:get", { id })).job;
const hasLogged = (queue: string, text: string) => logOf(queue).some((message) => message.includes(text));

/** Adds two jobs to a group, and returns when the handler of the first one is abandoned. */
async function abandonFirst(t: TestContext, afterwards: Handler, options?: WorkerOptions) {
  const queue = `overtime-${queues++}`;
  const first = await client.enqueue(queue, "hangs", { group: "ada", maxAttempts: 1 });
  const second = await client.enqueue(queue, "", { group: "ada" });

  const { promise: resumed, resolve: resume } = Promise.withResolvers<void>();
  const stopping = new AbortController();
  const handler = (job: Job) => (job.text === "hangs" ? resumed.then(() => afterwards(job)) : undefined);
  const all = { jobTimeout: "10ms", visibility: LONG, grace: LONG, signal: stopping.signal, ...options };
  const working = client.worker(queue, all, handler);
  const stop = () => {
    stopping.abort();
    return soon("the stop", working);
  };
  t.after(() => {
    resume();
    return stop();
  });

  await until("the overtime", () => hasLogged(queue, "the worker keeps the job, and the group `ada` waits"));
  return { queue, first, second, resume, stop };
}

describe("in its overtime", { concurrency: true }, () => {
  test("the group waits for a late success, but the slot is free", async (t) => {
    const { queue, first, second, resume } = await abandonFirst(t, () => "late");

    await (await client.enqueue(queue, "")).result({ wait: LONG });
    assert.deepEqual([(await first.status()).state, (await second.status()).attempt], ["leased", 0]);
    resume();

    await second.result({ wait: LONG });
    assert.equal(await first.result(), "late");
    assert(!hasLogged(queue, "gives up"));
  });

  const endings: Record<string, [Handler, how: string]> = {
    throws: [() => Promise.reject(new Error("too late")), "failed"],
    "checks its job": [(job) => job.check(), "failed"],
    "calls a step": [(job) => job.step("write", () => {}), "failed"],
    "takes its signal": [(job) => void job.signal, "unconfirmed"],
  };
  for (const [ending, [afterwards, how]] of Object.entries(endings)) {
    test(`the attempt of a handler that ${ending} ends as ${how}`, async (t) => {
      const { first, second, resume } = await abandonFirst(t, afterwards);

      resume();
      await second.result({ wait: LONG });

      const { state, attempts, steps } = await read(first);
      assert.deepEqual([state, attempts[0].how, steps], ["dead", how, []]);
    });
  }

  test("a worker that stops waits for the handler", async (t) => {
    const { first, resume, stop } = await abandonFirst(t, () => {});

    const stopped = stop();
    assert.equal((await first.status()).state, "leased");
    resume();

    assert.deepEqual(await stopped, { done: 1, failed: 0, lost: 0, released: 0 });
  });

  test("the end of the grace period gives the job up", async (t) => {
    const { queue, first, stop } = await abandonFirst(t, () => {}, { grace: "10ms" });

    await stop();

    assert.equal((await read(first)).attempts[0].how, "abandoned");
    assert(hasLogged(queue, "the worker gives up"));
  });
});

test("after its overtime, the job is given up, but a later success still counts", async (t) => {
  t.mock.property(overtimeLimit, "minMs", 0);
  const { queue, first, second, resume } = await abandonFirst(t, () => {});

  await second.result({ wait: LONG });
  assert.equal((await read(first)).attempts[0].how, "abandoned");
  assert(hasLogged(queue, "the worker gives up"));
  resume();

  await until("the late success", async () => (await first.status()).state === "done");
});
