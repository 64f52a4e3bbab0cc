// An outage delays work that has begun, but does not interrupt it. These tests advance the clock.

import assert from "node:assert/strict";
import { AsyncResource } from "node:async_hooks";
import { once } from "node:events";
import http from "node:http";
import type { AddressInfo } from "node:net";
import { beforeEach, describe, mock, test } from "node:test";

import { type Attempt, Client, type Handler, type Job, type WorkerOptions } from "tenure-client";

import { logged } from "./logs.js";
import { internal, LONG, LONG_MS, skip, SOON_MS, withoutRenewalThread } from "./patience.js";
import { serve, soon, until } from "./server.js";

const { client, address } = await serve();
const { Server, NoResponseError } = internal("transport/connections");
withoutRenewalThread();

/** Returns a response to a try instead of the server, or nothing. */
type Fault = (body: any) => unknown;
const faults = new Map<string, Fault>();
beforeEach(() => faults.clear());

const { exchange } = Server.prototype;
Server.prototype.exchange = async function (request: { path: string; body: string }) {
  const fault = faults.get(request.path.slice("/v1/".length));
  return (await fault?.(JSON.parse(request.body))) ?? exchange.call(this, request);
};

const refusal = (code: string) => () => ({
  status: 503,
  json: { code, outcome: "not_applied", detail: code, facts: {} },
});
const storeDown = refusal("STORE_UNAVAILABLE");
const noConnection = () => Promise.reject(new NoResponseError("refused", false));
const noResponse = () => Promise.reject(new NoResponseError("reset", true));

/** Makes the next tries of a call fail, each after `ms`. Returns the bodies of all its tries. */
function failTries(call: string, ms: number, ...failures: Fault[]): any[] {
  const bodies: any[] = [];
  faults.set(call, (body) => {
    const fail = failures[bodies.length];
    bodies.push(body);
    if (fail) skip(ms);
    return fail?.(body);
  });
  return bodies;
}

let names = 0;
const put = () => client.put("key", "");
const codeOf = (call: Promise<unknown>) =>
  call.then(
    () => "OK",
    ({ code }) => code,
  );
const inOnce = (work: (attempt: Attempt) => unknown) => client.once(names++, { scope: "work", ttl: LONG }, work);

/** Runs one attempt at a new job, on a worker that is stopping. */
async function attempt(handler: Handler, options: WorkerOptions = {}, maxAttempts = 20) {
  const queue = `begun-${names++}`;
  await client.configureQueue(queue, { backoffFirst: "10m" });
  const { id } = await client.enqueue(queue, "", { maxAttempts });

  const stop = new AbortController();
  const errors: any[] = [];
  const defaults = { signal: stop.signal, visibility: LONG, grace: LONG, onError: (it: unknown) => errors.push(it) };
  const working = client.worker(queue, { ...defaults, ...options }, (job) => {
    stop.abort();
    return handler(job);
  });
  const stats = await soon("the attempt", working);

  const { job } = await client.read<any>("jobs:get", { id });
  return { ...job, stats, errors };
}

describe("a call inside begun work", () => {
  test("waits out each kind of outage with one request id, and warns once", async () => {
    const tries = failTries("kv:put", SOON_MS, storeDown, noConnection, refusal("NO_QUORUM"), noResponse, () => ({
      status: 502,
    }));
    await inOnce(put);

    assert.deepEqual(tries, Array(6).fill(tries[0]));
    assert.equal(logged.filter((it) => it.includes("kv:put keeps trying")).length, 1);
  });

  for (const [promise, failures, expected] of [
    ["waits for 20 minutes if nothing was applied", [storeDown, noConnection], "OK"],
    ["gives up after 30 minutes outside of jobs", [storeDown, storeDown, storeDown], "STORE_UNAVAILABLE"],
    ["is not sent again once its id may be forgotten", [noResponse], "UNKNOWN"],
    ["does not wait for a quota", [refusal("QUOTA")], "QUOTA"],
  ] as const) {
    test(promise, async () => {
      failTries("kv:put", LONG_MS, ...failures);
      assert.equal(await codeOf(inOnce(put)), expected);
    });
  }

  test("repeats a write of keys only until its lock is lost", async () => {
    const { result } = await inOnce(async () => {
      const held = await client.lock("writer", { ttl: LONG });
      failTries("kv:put", SOON_MS, noConnection);
      const whileHeld = await codeOf(put());

      failTries("kv:put", LONG_MS, noConnection);
      const afterLoss = await codeOf(inOnce(put));

      failTries("queues:enqueue", SOON_MS, noConnection);
      const otherCall = await codeOf(client.enqueue("mails", ""));

      await assert.rejects(held.release());
      failTries("kv:put", SOON_MS, noConnection);
      return [whileHeld, afterLoss, otherCall, await codeOf(put())];
    });
    assert.deepEqual(result, ["OK", "UNAVAILABLE", "OK", "OK"]);
  });

  test("reads a job's result even if an outage outlasts its wait", async () => {
    const { id } = await attempt(() => "sent");
    failTries("jobs:get", SOON_MS, noConnection);
    assert.equal((await inOnce(() => client.job(id).result({ wait: "1s" }))).result, "sent");
  });

  test("does not wait for a proxy that refuses its login", async () => {
    failTries("kv:get", SOON_MS, () => ({ status: 401 }));
    assert.equal(await codeOf(inOnce(() => client.get("key"))), "UNAVAILABLE");
  });

  test("obeys only the explicit timeout of another client", async () => {
    const explicit = new Client({ endpoints: address, timeout: { ms: SOON_MS } });
    for (const [owner, caller, expected] of [
      [client, explicit, "UNAVAILABLE"],
      [explicit, explicit, "OK"],
      [explicit, client, "OK"],
    ] as const) {
      failTries("kv:put", SOON_MS, noConnection);
      assert.equal(
        await codeOf(owner.once(names++, { scope: "work", ttl: LONG }, () => caller.put("key", ""))),
        expected,
      );
    }
  });

  test("does not wait once that work has ended", async () => {
    let later = put;
    await inOnce(() => {
      later = AsyncResource.bind(put);
    });

    failTries("kv:put", SOON_MS, noConnection);
    assert.equal(await codeOf(later()), "UNAVAILABLE");
  });

  test("ends with the job's time limit", async () => {
    faults.set("kv:put", () => {
      skip(SOON_MS);
      return storeDown();
    });
    let code: unknown;
    await attempt(async () => (code = await codeOf(put())), { jobTimeout: "50ms" });

    await until("the call ends", () => code);
    assert.equal(code, "STORE_UNAVAILABLE");
  });

  test("shares 20 s with the other calls of its web request", async (t) => {
    const route = async () => {
      skip(SOON_MS);
      failTries("kv:put", 0, noConnection);
      const afterBlip = await codeOf(put());

      failTries("kv:put", 10_000, noConnection, noConnection);
      const afterOutage = await codeOf(inOnce(put));

      failTries("kv:put", 0, noConnection);
      return [afterBlip, afterOutage, await codeOf(put()), await codeOf(put())].join();
    };
    const middleware = client.idempotent({ service: "shop", caller: () => "ann", ttl: LONG });
    const shop = http.createServer((request, response) => {
      middleware(request, response, () => request.resume().on("end", async () => response.end(await route())));
    });
    await once(shop.listen(0, "127.0.0.1"), "listening");
    t.after(() => shop.close());

    const url = `http://127.0.0.1:${(shop.address() as AddressInfo).port}`;
    const response = await fetch(url, { method: "POST", headers: { "idempotency-key": "k", connection: "close" } });
    assert.equal(await response.text(), "OK,UNAVAILABLE,UNAVAILABLE,OK");
  });

  test("gets a lease that has not expired during the wait", async () => {
    await client.pool("seats").create(1);
    const options = { ttl: LONG };
    const check = (lease: { check(): void }) => lease.check();

    await inOnce(async () => {
      for (const call of ["sessions:create", "locks:acquire", "reservations:reserve", "idempotency:begin"]) {
        failTries(call, LONG_MS, noConnection);
      }
      await client.session(options).then(check);
      await client.lock("late", options, check);
      await client.reserve("seats", options, check);
      await inOnce(check);
    });
  });
});

describe("a lease that ends on the worker's clock", () => {
  const ask = { ttl: LONG };
  const retry = { ttl: LONG, onUnknown: "retry" } as const;
  const reconnect = () => faults.clear();

  /** Ends all leases on this process's clock, and makes the client find that out. */
  function cutOff(job: Job): void {
    faults.set("queues:heartbeat", noConnection);
    faults.set("idempotency:heartbeat", noConnection);
    skip(LONG_MS);
    assert(Reflect.get(job, "wasLeaseLost"));
  }

  test("does not cancel protected work, or the handler around it", async () => {
    const { state, errors } = await attempt(async (job) => {
      const { signal } = job;
      const work = (step: Attempt) => {
        cutOff(job);
        job.check();
        step.check();
        for (const each of [signal, job.signal, step.signal]) each.throwIfAborted();
        reconnect();
      };

      await job.step("charge", ask, work);
      job.check();
      await inOnce(work);
    });
    assert.deepEqual([errors, state], [[], "done"]);
  });

  test("does not cancel the step around protected work", async () => {
    const { state, errors } = await attempt((job) => {
      const inner = (outer: Attempt) => {
        cutOff(job);
        outer.check();
        reconnect();
      };
      return job.step("outer", retry, async (outer) => void (await inOnce(() => inner(outer))));
    });
    assert.deepEqual([errors, state], [[], "done"]);
  });

  test("does not cancel work inside protected work", async () => {
    const { state, errors } = await attempt((job) => {
      const inner = () => {
        cutOff(job);
        job.check();
        job.signal.throwIfAborted();
        reconnect();
      };
      return job.step("outer", ask, async () => void (await client.once(names++, { scope: "work", ...retry }, inner)));
    });
    assert.deepEqual([errors, state], [[], "done"]);
  });

  test("is revived if the handler has not noticed, or was only waiting for its step", async () => {
    const { state, errors } = await attempt(async (job) => {
      const work = () => job.signal.throwIfAborted();
      await job.step("first", retry, work);
      cutOff(job);
      reconnect();
      await job.step("second", retry, work);

      const { signal } = job;
      failTries("idempotency:begin", LONG_MS, noConnection);
      failTries("idempotency:complete", LONG_MS, noConnection);
      await job.step("third", retry, work);
      signal.throwIfAborted();
    });
    assert.deepEqual([errors, state], [[], "done"]);
  });

  test("cancels the whole handler during a step that may be retried", async () => {
    const { stats, errors } = await attempt((job) => {
      const { signal } = job;
      return job.step("charge", retry, () => {
        cutOff(job);
        signal.throwIfAborted();
      });
    });
    assert.deepEqual([stats.failed, errors[0].code], [1, "LOST"]);
  });

  test("ends a waiting call only if it aborts a signal that the handler has taken", async () => {
    failTries("kv:put", LONG_MS, noConnection);
    assert.equal((await attempt(put)).state, "done");

    const { state, errors } = await attempt((job) => {
      job.signal.throwIfAborted();
      cutOff(job);
      failTries("kv:put", SOON_MS, noConnection);
      return put();
    });
    assert.deepEqual([state, errors[0].code], ["backoff", "UNAVAILABLE"]);
  });

  test("cancels only that step beside protected work", async () => {
    const events: unknown[] = [];
    await attempt(async (job) => {
      const { signal } = job;
      const mail = mock.fn(async () => {
        await once(job.signal, "abort");
        throw job.signal.reason;
      });
      const mailing = codeOf(job.step("mail", retry, mail));

      await inOnce(async () => {
        await until("the step runs", () => mail.mock.callCount());
        cutOff(job);
        reconnect();
        events.push(await mailing);
        await put();
        events.push(signal.aborted);
      });
    });
    assert.deepEqual(events, ["ATTEMPT_ENDED", false]);
  });

  test("stays lost once the handler has noticed, even if a step is being granted", async () => {
    const work = mock.fn();
    const reports = failTries("idempotency:fail", 0);
    const { stats } = await attempt(async (job) => {
      const charging = job.step("charge", ask, work);
      cutOff(job);
      assert(job.isLost);
      faults.delete("queues:heartbeat");
      faults.delete("idempotency:heartbeat");
      await charging;
    });
    assert.deepEqual([stats.failed, work.mock.callCount(), reports[0].nothing_ran], [1, 0, true]);
  });

  test("cancels protected work when the server refuses it", async () => {
    const { errors } = await attempt((job) =>
      job.step("charge", ask, async () => {
        cutOff(job);
        faults.set("queues:heartbeat", refusal("FENCED"));
        await once(job.signal, "abort");
        job.check();
      }),
    );
    assert.equal(errors[0].code, "LOST");
  });
});

describe("in the second half of the grace period", () => {
  const nothing = () => {};
  const passHalfTime = (job: Job) => {
    Reflect.get(job, "attemptState").requestHandover(internal("transport/clock").bootTime() + LONG_MS / 2);
  };

  test("a job is handed over after a stored step", async (t) => {
    const signals = internal("transport/signals");
    const { idle } = signals;
    t.mock.method(signals, "idle", (ms: number, signal: AbortSignal) =>
      ms === LONG_MS / 2 ? undefined : idle(ms, signal),
    );

    const job = await attempt(async (job) => {
      await job.step("first", nothing);
      await job.step("second", nothing);
    });
    assert.deepEqual([job.state, job.attempt, job.steps.length, job.errors], ["ready", 0, 1, []]);
  });

  test("a step waits for the `once` beside it, and then hands over", async () => {
    const events: string[] = [];
    const job = await attempt(async (job) => {
      await job.step("first", nothing);
      void inOnce(() => put().then(() => events.push("once")));
      passHalfTime(job);
      await job.step("second", nothing).finally(() => events.push("step"));
    });
    assert.deepEqual([job.state, job.attempt, job.steps.length, events], ["ready", 0, 1, ["once", "step"]]);
  });

  test("a job is not handed over while it has an open hold", async () => {
    await client.pool("tickets").create(1);
    const job = await attempt(async (job) => {
      passHalfTime(job);
      await client.reserve("tickets", { ttl: LONG }, (hold) => hold.cancel());
      await client.reserve("tickets", { ttl: LONG }, async () => {
        await job.step("charge", nothing);
        await job.step("ticket", nothing);
      });
      await job.step("mail", nothing);
    });
    assert.deepEqual([job.state, job.steps.length], ["ready", 2]);
  });

  test("a job with a lock is handed over only when its longest step no longer fits", async () => {
    const { id, state, steps } = await attempt((job) =>
      client.lock("handover", { ttl: LONG, aroundSteps: true }, async () => {
        await job.step("first", () => skip(2000));
        passHalfTime(job);
        await job.step("second", nothing);
        Reflect.get(job, "attemptState").requestHandover(internal("transport/clock").bootTime() + 1000);
        await job.step("third", nothing);
      }),
    );

    assert.deepEqual([state, steps.length], ["ready", 2]);
    assert.match(logged.join(), new RegExp(`job ${id} is handed over before the step .third., so its lock`));
  });

  for (const [promise, maxAttempts, expected] of [
    ["a grant that arrives is undone", 20, ["ready", 0]],
    ["a job with one attempt continues", 1, ["done", 1]],
  ] as const) {
    test(promise, async () => {
      const work = mock.fn();
      const handler = async (job: Job) => {
        await job.step("first", nothing);
        faults.set("idempotency:begin", () => passHalfTime(job));
        await job.step("second", work);
      };

      const { state } = await attempt(handler, {}, maxAttempts);
      assert.deepEqual([state, work.mock.callCount()], expected);
    });
  }
});

test("a handler names its job in the calls that need memory", async () => {
  await client.pool("stock").create(1);
  const calls = ["queues:enqueue", "idempotency:begin", "reservations:reserve", "txn:run"];
  const tries = calls.map((call) => failTries(call, 0));

  const { id, errors } = await attempt(async (job) => {
    await job.step("mail", () => client.enqueue("mails", ""));
    await inOnce(() => client.pool("stock").take(1));

    const once = { record: { scope: "work", key: "parent" }, ops: [{ enqueue: { queue: "mails", payload: "" } }] };
    await client.transaction({ then: [{ txn: { then: [{ once }] } }] });
  });

  const mentions = (body: unknown) => JSON.stringify(body).split(`"parent_job":"${id}"`).length - 1;
  const counts = tries.map((bodies) => bodies.map(mentions));
  assert.deepEqual([errors, counts], [[], [[0, 1], [0, 1], [1], [2]]]);
});

test("a step whose record is gone ends the attempt instead of returning its value", async () => {
  const json = { code: "FENCED", outcome: "not_applied", detail: "", facts: { state: "absent" } };
  faults.set("idempotency:complete", () => ({ status: 409, json }));

  const next = mock.fn();
  const { errors } = await attempt((job) => job.step("charge", () => "paid").then(next));
  assert.deepEqual([next.mock.callCount(), errors[0]?.code], [0, "FENCED"]);
});

describe("a stopping worker", () => {
  test("reports its jobs after an outage", async (t) => {
    t.mock.method(internal("transport/signals"), "isStopping", () => true);
    failTries("queues:ack", SOON_MS, noConnection);
    failTries("queues:nack", SOON_MS, noConnection, noConnection);

    assert.equal((await attempt(() => {})).state, "done");
    assert.equal((await attempt(() => Promise.reject(new Error("failed")))).state, "backoff");
  });

  test("gives up a report after its grace period", async () => {
    faults.set("queues:ack", () => {
      skip(SOON_MS);
      return noConnection();
    });

    const { stats } = await attempt(() => {}, { grace: "1ms" });
    assert.equal(stats.lost, 1);
  });
});

test("a worker ends only if its login is refused twice", async () => {
  const refuse = refusal("UNAUTHENTICATED");
  const tries = failTries("queues:receive", 0, refuse, refuse);
  assert.deepEqual([await codeOf(client.worker("login", () => {})), tries.length], ["UNAUTHENTICATED", 2]);
});
