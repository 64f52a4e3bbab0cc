// Waits, sleeps and job handles. The conformance suite has the promises that all clients share.

import assert from "node:assert/strict";
import { describe, test } from "node:test";

import {
  Client,
  type EnqueuedJob,
  type Handler,
  InvalidError,
  type Job,
  Reject,
  type Reservation,
  Snooze,
  type WorkerOptions,
} from "tenure-client";

import { logOf } from "./logs.js";
import { LONG } from "./patience.js";
import { Program, serve, soon, TestProxy, until } from "./server.js";

const { client, address } = await serve();

let queues = 0;

/** Adds a job to a new queue. */
const newJob = () => client.enqueue(`waits-${queues++}`, "");
const read = async ({ id }: { id: string }) => (await client.read<any>("jobs:get", { id })).job;
const stepStates = async (job: EnqueuedJob) => (await read(job)).steps.map(({ state }: any) => state);
const waitsHaveBegun = (job: Job, count: number) =>
  until("the waits begin", async () => (await read(job)).waits.length >= count);
const waitHasBegun = (job: Job) => waitsHaveBegun(job, 1);

/** Delivers a job once, and returns its status afterwards. */
async function deliver(handle: EnqueuedJob, handler: Handler, options?: WorkerOptions) {
  const { queue } = await handle.status();
  const stop = new AbortController();
  const working = client.worker(queue, { signal: stop.signal, visibility: LONG, ...options }, (job) => {
    stop.abort();
    return handler(job);
  });

  await soon("the delivery", working);
  return handle.status();
}

describe("a suspension", { concurrency: true }, () => {
  test("is not a failure, whatever the handler throws afterwards", async () => {
    const handler = (job: Job) => job.wait("paid", "1d").catch(() => Promise.reject(new Error("unpaid")));
    const { state, attempt, waitingFor, queue } = await deliver(await newJob(), handler);

    assert.deepEqual([state, attempt, waitingFor, logOf(queue)], ["waiting", 0, ["paid"], []]);
  });

  test("neither ends the process nor is logged if it reaches a branch that nothing awaits", async () => {
    const handle = await client.enqueue("branches", "");
    const source = `
      import { Client } from "tenure-client";
      const stop = new AbortController();
      await new Client().worker("branches", { signal: stop.signal }, async (job) => {
        stop.abort();
        const branches = ["first", "second"].map(async (name) => await job.sleep(name, "1d"));
        for (const branch of branches) await branch;
      });`;
    const program = new Program(["--input-type=module", "-e", source], "survives", { TENURE_ENDPOINTS: address });

    assert.deepEqual([await program.ended, program.out, (await handle.status()).state], [0, "", "sleeping"]);
  });

  test("lets a chain of steps beside it finish", async () => {
    const handle = await newJob();
    const chain = async (job: Job) => {
      await job.step("first", () => waitHasBegun(job));
      await client.once("between", () => {});
      await job.step("second", () => {});
    };
    const { state } = await deliver(handle, (job) => Promise.all([job.wait("paid", "1d"), chain(job)]));

    assert.deepEqual([state, await stepStates(handle)], ["waiting", ["completed", "completed"]]);
  });

  for (const failsWith of [undefined, RangeError]) {
    test(`does not hide the ${failsWith ? "stored failure" : "error"} of a step beside it`, async () => {
      const { lastError } = await deliver(await newJob(), (job) => {
        const fail = () => waitHasBegun(job).then(() => Promise.reject(new RangeError("no funds")));
        return Promise.all([job.wait("paid", "1d"), job.step("charge", { failsWith }, fail)]);
      });

      assert.match(`${lastError}`, /no funds/);
    });
  }

  test("releases the locks that the handler still holds", async () => {
    await deliver(await newJob(), async (job) => {
      await client.lock("account", { ttl: LONG });
      await job.sleep("pause", "1d");
    });

    assert.equal(await client.getLeader("account"), undefined);
  });
});

describe("a lock in a block", { concurrency: true }, () => {
  const forms = {
    callback: (name: string, work: () => Promise<unknown>) => client.lock(name, { ttl: LONG }, work),
    using: async (name: string, work: () => Promise<unknown>) => {
      await using _held = await client.lock(name, { ttl: LONG });
      await work();
    },
  };

  for (const [form, withLock] of Object.entries(forms)) {
    test(`stays with a branch that outlives the suspension (${form})`, async () => {
      const name = `beside-${form}`;
      let isSuspended = false;
      let branch: Promise<unknown> | undefined;
      const { state } = await deliver(await newJob(), (job) => {
        branch = withLock(name, () => until("the job is suspended", () => isSuspended));
        const isHeld = until("the lock is held", () => client.getLeader(name));
        return Promise.all([branch, isHeld.then(() => job.wait("paid", "1d"))]);
      });

      const holder = await client.getLeader(name);
      isSuspended = true;
      await branch;
      assert.deepEqual([state, holder !== undefined, await client.getLeader(name)], ["waiting", true, undefined]);
    });
  }

  test("around a wait is released by its block, before the job is", async () => {
    const seen: unknown[] = [];
    await deliver(await newJob(), (job) => {
      const cleanUp = async () => {
        for (let round = 0; round < 5; round++) await read(job);
        seen.push((await read(job)).state, (await client.getLeader("around")) !== undefined);
      };
      const inside = forms.callback("around", () => job.wait("inside", "1d").finally(cleanUp));
      return Promise.all([inside, job.wait("outside", "1d"), job.step("ask", () => waitsHaveBegun(job, 2))]);
    });

    assert.deepEqual([seen, await client.getLeader("around")], [["leased", true], undefined]);
  });
});

describe("a stored failure beside a wait", { concurrency: true }, () => {
  const charge = (job: Job) => job.step("charge", () => Promise.reject(new Reject("declined")));
  const join = (job: Job) => Promise.all([charge(job), job.wait("approval", "1d")]);
  const restock = (job: Job) => job.step("restock", () => "declined");
  const joins: Record<string, (job: Job) => Promise<unknown>> = {
    "the step starts first": join,
    "the wait starts first": (job) => Promise.all([job.wait("approval", "1d"), charge(job)]),
    "a lock encloses both": (job) => client.lock(job.queue, { ttl: LONG }, () => join(job)),
    "they are awaited in turn": async (job) => {
      const [charged, approved] = [charge(job), job.wait("approval", "1d")];
      return [await charged, await approved];
    },
  };

  for (const [order, both] of Object.entries(joins)) {
    for (const isReplay of [false, true]) {
      test(`lets the handler finish if ${order}${isReplay ? ", in a replay" : ""}`, async () => {
        const handle = await newJob();
        if (isReplay) await deliver(handle, (job) => charge(job).catch(() => Promise.reject(new Snooze("1ms"))));
        const { state, queue } = await deliver(handle, (job) => both(job).catch(() => restock(job)));

        assert.deepEqual([state, logOf(queue)], ["done", []]);
        assert.equal(await handle.result(), "declined");
      });
    }
  }

  test("makes the job dead if it is not caught", async () => {
    const { state, lastError } = await deliver(await newJob(), join);
    assert.equal(state, "dead");
    assert.match(`${lastError}`, /declined/);
  });

  test("suspends the job if it is caught inside its own branch", async () => {
    const handler = (job: Job) => Promise.all([charge(job).catch(() => restock(job)), job.wait("approval", "1d")]);
    const { state, attempt } = await deliver(await newJob(), handler);
    assert.deepEqual([state, attempt], ["waiting", 0]);
  });

  test("keeps that wait from holding up a later one", async () => {
    const handle = await newJob();
    const handler = (job: Job) => join(job).catch(() => job.wait("card", "1d"));
    assert.equal((await deliver(handle, handler)).state, "waiting");

    await handle.send("card", "visa");
    assert.equal((await deliver(handle, handler)).state, "done");
  });

  test("unwinds the branch of the dropped wait, without a timeout, a log or a crash", async () => {
    const handle = await client.enqueue("dropped", "");
    const source = `
      import { Client, Reject } from "tenure-client";
      const stop = new AbortController();
      const client = new Client();
      await client.worker("dropped", { signal: stop.signal }, async (job) => {
        stop.abort();
        await new Promise((begun) => {
          void client.lock("dropped", { ttl: "1h" }, async () => {
            begun();
            console.log(await job.wait("approval", "1d"));
          });
        });
        await job.step("charge", () => Promise.reject(new Reject("declined"))).catch(() => {});
      });`;
    const program = new Program(["--input-type=module", "-e", source], "survives", { TENURE_ENDPOINTS: address });

    assert.deepEqual([await program.ended, program.out, (await handle.status()).state], [0, "", "done"]);
    assert.equal(await client.getLeader("dropped"), undefined);
  });
});

describe("a wait", { concurrency: true }, () => {
  test("wins a race if it has ended first, however it is wrapped", async () => {
    const handle = await newJob();
    const race = (job: Job) => Promise.race([job.wait("a", "1d"), job.wait("b", "1d").then(String).then(String)]);

    await handle.send("b", "earlier");
    assert.deepEqual((await deliver(handle, race)).waitingFor, ["a"]);

    await handle.send("a", "later");
    await deliver(handle, race);
    assert.equal(await handle.result(), "earlier");
  });

  for (const fails of [false, true]) {
    test(`loses a race with a step's ${fails ? "failure" : "value"} in every attempt`, async () => {
      const handle = await newJob();
      const winners: string[] = [];
      const chain = async (job: Job) => {
        await job.step("first", () => waitHasBegun(job));
        await job.step("second", { failsWith: RangeError }, () => fails && Promise.reject(new RangeError()));
        return "step";
      };
      const race = async (job: Job) => {
        const stop = job.wait("stop", "1d");
        winners.push(await Promise.race([stop, chain(job).catch(() => "step")]));
        await stop;
      };

      await deliver(handle, race);
      await handle.send("stop", "wait");
      const { state } = await deliver(handle, race);
      assert.deepEqual([state, winners], ["done", ["step", "step"]]);
    });
  }

  test("that is not awaited keeps the next step from beginning", async () => {
    const handle = await newJob();
    const { state, lastError } = await deliver(handle, async (job) => {
      void job.sleep("pause", "1d");
      await job.step("ship", () => {}).catch(() => {});
    });

    assert.deepEqual([state, await stepStates(handle)], ["dead", []]);
    assert.match(`${lastError}`, /`pause` is not awaited: await it where/);
  });

  test("that is not awaited does not complete the job even after it has ended", async () => {
    const { state } = await deliver(await newJob(), async (job) => {
      void job.wait("paid", 0);
      await job.sleep("pause", 0);
    });
    assert.equal(state, "dead");
  });

  test("whose time has already passed does not suspend the job", async () => {
    const handler = (job: Job) => Promise.all([job.wait("paid", 0), job.sleep("pause", { ms: -5 })]);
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
    assert.match(`${lastError}`, /move the wait out/);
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

  for (const confirms of [true, false]) {
    test(`beside a step that ${confirms ? "confirms its hold suspends" : "leaves a hold kills"} the job`, async () => {
      const pool = `seats-${confirms}`;
      await client.pool(pool).create(1);
      let hold: Reservation | undefined;
      const { state } = await deliver(await newJob(), (job) => {
        const seat = job.step("seat", async () => {
          hold = await client.reserve(pool, { renew: false, ttl: LONG });
          await waitHasBegun(job);
          if (confirms) await hold.confirm();
        });
        return Promise.all([seat, until("the hold is open", () => hold).then(() => job.wait("paid", "1d"))]);
      });

      await hold?.cancel();
      assert.equal(state, confirms ? "waiting" : "dead");
    });
  }

  test("that a step awaits ends at the time limit", async () => {
    const handler = (job: Job) => {
      const paid = job.wait("paid", "1d");
      return Promise.all([paid, job.step("charge", () => paid)]);
    };
    const { lastError } = await deliver(await newJob(), handler, { jobTimeout: "300ms" });

    assert.match(`${lastError}`, /timed out/);
  });
});

describe("a handle", { concurrency: true }, () => {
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
