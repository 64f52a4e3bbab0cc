// Waits, sleeps and job handles. The conformance suite has the promises that all clients share.

import assert from "node:assert/strict";
import { AsyncResource } from "node:async_hooks";
import { describe, test } from "node:test";

import { addToOutbox, Client, type EnqueuedJob, type Handler, InvalidError, type Job, Reject } from "tenure-client";

import { deliverWith } from "./deliver.js";
import { logged, logOf, warningsOf } from "./logs.js";
import { LONG } from "./patience.js";
import { Program, serve, soon, TestProxy, until } from "./server.js";

const { client, address } = await serve();
const deliver = deliverWith(client);

let queues = 0;

/** Adds a job to a new queue. */
const newJob = () => client.enqueue(`waits-${queues++}`, "");
const read = async ({ id }: { id: string }) => (await client.read<any>("jobs:get", { id })).job;
const stepStates = async (job: EnqueuedJob) => (await read(job)).steps.map(({ state }: any) => state);
const nothing = () => {};
/** Waits for the end of a wait without its knowledge. */
const endUnawaited = (wait: Promise<unknown>) => Promise.prototype.then.call(wait, nothing, nothing);

describe("a suspension", { concurrency: true }, () => {
  test("is not a failure, whatever the handler throws afterwards", async () => {
    const handler = (job: Job) => job.wait("paid", "1d").catch(() => Promise.reject(new Error("unpaid")));
    const { state, attempt, waitingFor, queue } = await deliver(await newJob(), handler);

    assert.deepEqual([state, attempt, waitingFor, logOf(queue)], ["waiting", 0, ["paid"], []]);
  });

  test("refuses the step of a `finally` without reporting it", async () => {
    const handle = await newJob();
    const handler = (job: Job) => job.wait("paid", "1d").finally(() => job.step("clean-up", nothing));
    const { state, queue } = await deliver(handle, handler);

    assert.deepEqual([state, await stepStates(handle), logOf(queue)], ["waiting", [], []]);
  });

  test("reports the late step of a branch that nothing awaits, and the process survives", async () => {
    const handle = await client.enqueue("branches", "");
    const source = `
      import { Client } from "tenure-client";
      const stop = new AbortController();
      const onError = (error) => console.log("onError:", error.message);
      let job;
      await new Client().worker("branches", { signal: stop.signal, onError }, (received) => {
        stop.abort();
        job = received;
        return job.sleep("pause", "1d");
      });
      void (async () => await job.step("ask", () => {}))();`;
    const program = new Program(["--input-type=module", "-e", source], "survives", { TENURE_ENDPOINTS: address });

    assert.deepEqual([await program.ended, (await handle.status()).state], [0, "sleeping"]);
    assert.match(
      program.out,
      /onError: the step `ask` was called after its job was suspended for `pause`.*one at a time/,
    );
  });
});

describe("a wait", { concurrency: true }, () => {
  const pause = (job: Job) => job.sleep("pause", 0);
  const mail = (job: Job) => ({ queue: "mails", payload: "", key: job.id });
  const decline = () => Promise.reject(new Reject("declined"));

  const mistakes: Record<string, [Handler, RegExp]> = {
    "before a `once` beside it": [
      (job) => Promise.all([pause(job), client.once(job.id, { scope: "work" }, nothing)]),
      /stand alone/,
    ],
    "before a keyed call beside it": [
      (job) => Promise.all([pause(job), client.enqueue("mails", "", { key: job.id })]),
      /outside of a step/,
    ],
    "after a key in a nested transaction": [
      (job) => client.transaction({ then: [{ txn: { then: [{ enqueue: mail(job) }] } }] }).then(() => pause(job)),
      /`enqueue` with a key outside of a step.*AsyncResource.bind/,
    ],
    "before an enqueue beside it": [
      (job) => Promise.all([pause(job), client.enqueue("mails", "")]),
      /an enqueue to `mails` outside of a step/,
    ],
    "after a row in the outbox": [
      (job) => addToOutbox({ insertRow: async () => {} }, "mails", "").then(() => pause(job)),
      /an enqueue to `mails` outside of a step/,
    ],
    "after a counter in a nested transaction": [
      (job) =>
        client
          .transaction({ then: [{ txn: { then: [{ counter_set: { name: "a", value: 1 } }] } }] })
          .then(() => pause(job)),
      /the counter `a` outside of a step/,
    ],
    "after a number from a sequence": [(job) => client.next("invoices").then(() => pause(job)), /sequence `invoices`/],
    "after a run of a schedule": [
      async (job) => {
        await client.schedule("report").put("0 3 1 1 *", "reports", "");
        await client.schedule("report").run();
        await pause(job);
      },
      /the call `schedules:run` for `report` outside of a step/,
    ],
    "after a reservation without a key": [
      async (job) => {
        await client.pool("rooms").create(1);
        await client.reserve("rooms", nothing);
        await pause(job);
      },
      /the pool `rooms` outside of a step/,
    ],
    "with a lock that a step has left": [
      (job) => job.step("lock", async () => void (await client.lock(job.id))).then(() => pause(job)),
      /holds a lock/,
    ],
  };
  for (const [when, [handler, expected]] of Object.entries(mistakes)) {
    test(`makes the job dead ${when}`, async () => {
      const { state, lastError } = await deliver(await newJob(), handler);
      assert.equal(state, "dead");
      assert.match(`${lastError}`, expected);
    });
  }

  const preludes: Record<string, Handler> = {
    "a step that has failed": (job) => job.step("a", decline).catch(nothing),
    "reads and writes of keys": async (job) => {
      await client.transaction({ then: [{ put: { key: job.id, value: "" } }, { delete: { key: "old" } }] });
      await client.get(job.id);
    },
    "the block of a lock": async (job) => {
      await using _held = await client.lock(job.id, { ttl: LONG });
    },
    "the end of a lock's session": async (job) => {
      await using session = await client.session({ ttl: LONG });
      await client.lock(job.id, { session });
    },
    "keyed calls in the context of a finished step, as from a shared limiter": async (job) => {
      let inStep = (call: () => unknown) => call();
      await job.step("a", () => {
        inStep = AsyncResource.bind(inStep);
      });
      await inStep(() =>
        Promise.all([client.once(job.id, { scope: "work" }, nothing), client.enqueue("mails", "", { key: job.id })]),
      );
    },
  };
  for (const [what, prelude] of Object.entries(preludes)) {
    test(`may follow ${what}`, async () => {
      const { state, lastError } = await deliver(await newJob(), async (job) => {
        await prelude(job);
        await pause(job);
      });
      assert.equal(state, "done", lastError);
    });
  }

  test("that has begun continues after a change outside of a step, but the next one does not begin", async () => {
    const handle = await newJob();
    await deliver(handle, (job) => job.sleep("first", "1d"));
    await handle.runNow();

    const { state, lastError } = await deliver(handle, async (job) => {
      await client.counter("wakes").add();
      await job.sleep("first", "1d");
      await job.sleep("second", "1d");
    });

    assert.equal(state, "dead");
    assert.match(`${lastError}`, /the sleep `second` follows a change of the counter `wakes`/);
  });

  test("that is not awaited keeps the next step from beginning", async () => {
    const handle = await newJob();
    const { state, lastError } = await deliver(handle, async (job) => {
      await endUnawaited(pause(job));
      await job.step("ship", () => {}).catch(() => {});
    });

    assert.deepEqual([state, await stepStates(handle)], ["dead", []]);
    assert.match(`${lastError}`, /`pause` is not awaited: await it where/);
  });

  test("that is not awaited does not complete the job even after it has ended", async () => {
    const { state } = await deliver(await newJob(), (job) => endUnawaited(pause(job)));
    assert.equal(state, "dead");
  });

  test("whose time has already passed does not suspend the job", async () => {
    const handler = (job: Job) => job.sleep("pause", { ms: -5 });
    assert.equal((await deliver(await newJob(), handler)).state, "done");
  });

  test("that is not awaited does not complete the job", async () => {
    const { state, lastError } = await deliver(await newJob(), (job) => void job.sleep("pause", "1d"));
    assert.equal(state, "dead");
    assert.match(`${lastError}`, /await every wait/);
  });

  test("inside a step leaves its outcome unknown, even if the work catches the error", async () => {
    const handle = await newJob();
    await handle.send("paid");
    const { state, lastError } = await deliver(handle, (job) =>
      job.step("charge", () => job.wait("paid", 0).catch(() => 1)),
    );

    assert.equal(state, "dead");
    assert.match(`${lastError}`, /the wait `paid` is inside the step `charge`: .* one at a time/);
    assert.deepEqual(await stepStates(handle), ["needs-reconcile"]);
  });

  test("is refused during an unconfirmed reservation", async () => {
    await client.pool("seats").create(1);
    const { state, lastError } = await deliver(await newJob(), (job) =>
      client.reserve("seats", () => job.wait("paid", 0)),
    );
    assert.equal(state, "dead");
    assert.match(`${lastError}`, /unconfirmed reservation/);
  });
});

describe("a handle", { concurrency: true }, () => {
  test("warns of a value that is dropped, and shows it in the status", async () => {
    const handle = await newJob();

    for (const value of ["yes", "yes", "a secret"]) await handle.send("verdict", value);

    const [dropped, another] = (await handle.status()).droppedValues;
    assert.deepEqual(
      [dropped?.name, dropped?.outcome, dropped?.value, another],
      ["verdict", "conflict", '"a secret"', undefined],
    );
    assert.deepEqual(warningsOf("verdict"), [`the value for \`verdict\` of job ${handle.id} was dropped: conflict`]);
  });

  test("says why a renamed step has stopped its job, and so does the worker", async () => {
    const handle = await newJob();
    await deliver(handle, (job) => job.step("charge", nothing).then(() => job.sleep("pause", "1d")));
    await handle.runNow();

    const { state, queue } = await deliver(handle, (job) => job.step("pay", () => assert.fail("it has run")));

    assert.equal(state, "needs-decision");
    await assert.rejects(handle.result(), /has not replayed `charge`/);
    assert.match(logOf(queue).join(), /has not replayed `charge`.*`job.patched`/);
  });

  test("refuses values that would not arrive as they are", async () => {
    for (const value of [null, Buffer.from("paid"), NaN, new Map()]) {
      await assert.rejects(client.job("1-0").send("paid", value), InvalidError);
    }
  });

  test("knows how its job has ended while only the key is kept", async () => {
    await client.configureQueue("forgetful", { retention: "1ms" });
    const handle = await client.enqueue("forgetful", "", { key: 1 });
    await deliver(handle, () => {});
    await until("the job is deleted", () => read(handle).then(() => false, Boolean));

    const { id, state } = await handle.status();
    assert.deepEqual([id, state, await handle.cancel(), await handle.runNow()], [handle.id, "done", "done", false]);
    await assert.rejects(handle.send("paid"), { name: "NotRetainedError" });
  });

  test("waits for results without using the connections of other calls", async () => {
    const proxy = await TestProxy.to(address);
    const { id } = await newJob();
    const handle = new Client({ endpoints: proxy.address }).job(id);
    const results = Array.from({ length: 70 }, () => handle.result({ wait: LONG }).catch(({ state }) => state));
    await until("all are waiting", () => proxy.connections >= 70);

    await handle.cancel();
    assert.deepEqual(new Set(await Promise.all(results)), new Set(["cancelled"]));
  });
});

describe("a job that dies of an unread value", { concurrency: true }, () => {
  for (const path of ["alone", "with the next receive", "late"]) {
    test(`is reported if its ack is sent ${path}`, async () => {
      const job = await newJob();
      const { queue } = await deliver(job, (job) => job.wait("paid", "1d"));
      await client.configureQueue(queue, { backoffFirst: LONG, backoffMax: LONG });
      await job.send("paid", true);

      const stop = new AbortController();
      const errors: unknown[] = [];
      const onError = (error: unknown) => errors.push(error);
      const options = { signal: stop.signal, visibility: LONG, onError };
      const jobTimeout = path === "late" ? "10ms" : LONG;
      const working = client.worker(queue, { ...options, jobTimeout }, async () => {
        if (path === "alone") stop.abort();
        if (path === "late") await until("the timeout", async () => (await job.status()).state === "backoff");
      });
      await until("the report", () => errors.some((error) => error instanceof InvalidError));
      stop.abort();
      const { done, failed } = await soon("the worker stops", working);

      assert.deepEqual([done, failed], [0, 1]);
      assert.match(`${errors.at(-1)}`, /is dead: its handler has returned without reading/);
      assert.equal(logged.filter((message) => message.includes(`redrive ${queue}\``)).length, 1);
    });
  }
});

test("a job sleeps until a time", async () => {
  const { state, waitingFor } = await deliver(await newJob(), async (job) => {
    await job.sleepUntil("past", new Date("1960-01-01"));
    await job.sleepUntil("arrival", new Date(Date.now() + 3000 * 86_400_000));
  });

  assert.deepEqual([state, waitingFor], ["sleeping", ["arrival"]]);
});

test("the time to sleep until must be a valid date", async () => {
  for (const when of [new Date("soon"), Date.now(), "2030-01-01"]) {
    const { state, lastError } = await deliver(await newJob(), (job) => job.sleepUntil("arrival", when as Date));

    assert.equal(state, "dead");
    assert.match(`${lastError}`, /sleepUntil: /);
  }
});
