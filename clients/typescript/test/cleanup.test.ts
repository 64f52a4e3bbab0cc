// What starts a cleanup, and the slips that only JavaScript allows in its handler.

import assert from "node:assert/strict";
import { test } from "node:test";

import { type Handler, type Job, Reject } from "tenure-client";

import { logOf } from "./logs.js";
import { LONG } from "./patience.js";
import { serve, soon } from "./server.js";

const { client } = await serve();

const decline = () => Promise.reject(new Reject("declined"));
let queues = 0;

/** Runs one attempt, and returns the status of its job. */
async function attempt(queue: string, handler: Handler) {
  const stop = new AbortController();
  let id = "";
  const working = client.worker(queue, { signal: stop.signal, visibility: LONG }, (job) => {
    stop.abort();
    id = job.id;
    return handler(job);
  });
  await soon("the attempt", working);
  return client.job(id).status();
}

async function payout(handler: Handler) {
  const queue = `payouts-${queues++}`;
  await client.configureQueue(queue, { cleanup: `${queue}-cleanups` });
  await client.enqueue(queue, "not JSON", { key: "seller-123" });
  return attempt(queue, handler);
}

/** Cleans up after a payout whose transfer is done, but has no stored value. */
async function cleanup(handler: (job: any) => unknown) {
  const { queue } = await payout(async (job) => {
    await job.step("transfer", () => new Map());
    throw new Reject("no booking");
  });
  return attempt(`${queue}-cleanups`, handler);
}

const rejecting = (handler: Handler) => async (job: Job) => {
  try {
    await handler(job);
  } catch (error) {
    throw new Reject(error as Error);
  }
};

test("an uncaught stored failure names the cleanup instead of a retry", async () => {
  const status = await payout((job) => job.step("transfer", decline));

  assert.equal(status.cleanup?.state, "ready");
  assert.match(`${status.lastError}`, /the job is final, and gets a cleanup in the queue `payouts-\d+-cleanups`$/);
});

test("the log and the error of a failed job show its key", async () => {
  const { id, queue } = await payout(decline);

  assert.match(logOf(queue).join(), /\(key `seller-123`\)/);
  await assert.rejects(client.job(id).result(), /\(key `seller-123`\) is dead/);
});

test("`null` removes the cleanup queue", async () => {
  const status = await payout((job) => client.configureQueue(job.queue, { cleanup: null }).then(decline));

  assert.deepEqual([status.state, status.cleanup], ["dead", undefined]);
});

test("a mistake starts no cleanup, even inside a Reject", async () => {
  const mistakes: Handler[] = [
    (job) => job.json(),
    () => client.once("key", { scope: "work", failsWith: Error }, () => {}),
    async (job) => (await job.step("transfer", () => new Map())).size,
    (job) => Promise.all([job.step("transfer", () => {}), job.step("fee", () => {})]).catch(decline),
    (job) => (job.step("transfer", () => ({ ok: true })) as any).ok ?? decline(),
  ];

  for (const mistake of mistakes) {
    const status = await payout(rejecting(mistake));
    assert.deepEqual([status.state, status.cleanup], ["dead", undefined], `${mistake}`);
  }
});

test("an InvalidError that spends the last attempt starts a cleanup", async () => {
  await client.configureQueue("spent", { cleanup: "spent-cleanups", maxAttempts: 1 });
  await client.enqueue("spent", "not JSON");

  const status = await attempt("spent", () => client.once("key", { scope: "work", failsWith: Error }, () => {}));

  assert.deepEqual([status.state, status.cleanup?.state], ["dead", "ready"]);
});

test("a slip in reading an outcome never leads to the refund, even if it is caught", async () => {
  const slips: [(job: any) => Promise<unknown>, RegExp][] = [
    [async (job) => job.ended.outcome("transfer").isDone, /await it/],
    [async (job) => (await job.ended.outcome("transfer")).done, /only the fields isDone/],
    [async (job) => (await job.ended.outcome("transfer")).value.id, /value was not stored/],
    [async (job) => job.ended.outcome("transfer", () => {}), /options are settle/],
    [(job) => Promise.all([job.ended.outcome("transfer"), job.ended.outcome("fee")]), /one at a time/],
    [(job) => job.step("ask", () => job.ended.outcome("transfer")), /one at a time/],
  ];

  for (const [slip, message] of slips) {
    let isRefunded = false;
    const status = await cleanup(async (job) => {
      const isDone = await slip(job).catch(() => false);
      if (!isDone) await job.step("refund", () => (isRefunded = true));
    });

    assert.deepEqual([status.state, isRefunded], ["dead", false]);
    assert.match(`${status.lastError}`, message);
  }
});

test("a missed step makes the cleanup dead at its next step, or at its return", async () => {
  for (const hasStep of [true, false]) {
    let isRefunded = false;
    const status = await cleanup(async (job) => {
      await job.ended.outcome("pay");
      if (hasStep) await job.step("refund", () => (isRefunded = true)).catch(() => {});
    });

    assert.deepEqual([status.state, isRefunded], ["dead", false]);
    assert.match(`${status.lastError}`, /`pay` never began, but .* about `transfer`, which did/);
  }
});

test("a cleanup continues unless it misses a step and leaves another out", async () => {
  for (const questions of [["fee", "transfer"], ["transfer", "fee"], []]) {
    const status = await cleanup(async (job) => {
      for (const step of questions) await job.ended.outcome(step);
      await job.step("book", () => {});
    });

    assert.equal(status.state, "done", `${questions}`);
  }
});

test("a missed step lists at most ten others", async () => {
  const { queue } = await payout(async (job) => {
    for (const name of "abcdefghijkl") await job.step(name, () => {});
    throw new Reject("no booking");
  });

  const status = await attempt(`${queue}-cleanups`, (job) => job.ended?.outcome("transfer"));

  assert.match(`${status.lastError}`, /about (`\w`, ){9}`\w` and 2 more, which did/);
});

test("an ignored step counts as asked about, unless its name is misspelt", async () => {
  const ignoring = (name: string) =>
    cleanup(async (job) => {
      job.ended.ignore(name, "mail");
      await job.ended.outcome("pay");
    });

  assert.equal((await ignoring("transfer")).state, "done");
  assert.match(`${(await ignoring("tranfser")).lastError}`, /has not asked about `transfer`.*`job.ended.ignore`/);
});

test("a cleanup reads what a wait has received", async () => {
  const { queue } = await payout(async (job) => {
    await client.job(job.id).send("paid", { cents: 7 });
    await job.wait("paid", 0);
    throw new Reject("no room");
  });

  const values: unknown[] = [];
  await attempt(`${queue}-cleanups`, async ({ ended }) => {
    values.push(await ended?.received("paid"), await ended?.received("refunded"));
  });

  assert.deepEqual(values, [{ cents: 7 }, undefined]);
});
