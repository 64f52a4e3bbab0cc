// Workers, and work that runs once.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import http from "node:http";
import type { AddressInfo } from "node:net";
import { describe, test, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import {
  Client,
  type Handler,
  InFlightError,
  type Job,
  Reject,
  LostError,
  NeedsReconcileError,
  RetryableError,
  Snooze,
  UnknownError,
} from "tenure-client";

import { logOf } from "./logs.js";
import { internal, LONG, LONG_MS, RENEWAL_MS, skip, SOON_MS, withoutRenewalThread } from "./patience.js";
import { block, Program, serve, soon, until, TestProxy } from "./server.js";

const { client, address } = await serve();

/** Reads the job from the server. */
async function jobOf(id: string): Promise<any> {
  return (await client.read<any>("jobs:get", { id })).job;
}

const add = async (...job: Parameters<Client["enqueue"]>) => (await client.enqueue(...job)).id;

describe("workers", { concurrency: true }, () => {
  test("each job is done once, by several at a time", async () => {
    const ids = new Set<string>();
    for (let number = 0; number < 10; number++) ids.add(await add("mails", { to: number }));
    const [done, stop]: [number[], AbortController] = [[], new AbortController()];
    const working = client.worker("mails", { concurrency: 3, signal: stop.signal }, async (job) => {
      done.push(job.json().to);
    });
    for (const id of ids) await until("it is done", async () => (await jobOf(id)).state === "done");
    stop.abort();
    assert.deepEqual(await working, { done: 10, failed: 0, lost: 0, released: 0 });
    assert.deepEqual(done.sort(), [0, 1, 2, 3, 4, 5, 6, 7, 8, 9]);
  });

  test("a job whose handler throws is retried, unless the handler forbids it", async () => {
    const [tries, stop]: [Job[], AbortController] = [[], new AbortController()];
    const [again, never] = [await add("failing", "again"), await add("failing", "never")];
    const working = client.worker("failing", { signal: stop.signal }, async (job) => {
      tries.push(job);
      if (job.text === "never") throw new Reject("no such address");
      if (job.attempt === 1) throw new RetryableError("busy", { delay: "10ms" });
    });
    await until(
      "both have ended",
      async () => (await jobOf(again)).state === "done" && (await jobOf(never)).state === "dead",
    );
    stop.abort();
    await working;
    assert.equal(tries.find((job) => job.attempt === 2)?.lastError, "busy");
  });

  test("a key outlives its job, and a merge key ends when its job starts", async () => {
    const stop = new AbortController();
    const rebuild = () => add("keyed", "", { mergeKey: "index" });
    const charge = (cents: number) => add("keyed", cents, { key: 7, keyRetention: Infinity });
    const [charged, merged] = [await charge(10), await rebuild()];
    assert.equal(await rebuild(), merged);
    const keys: unknown[] = [];
    const { done } = await client.worker("keyed", { signal: stop.signal, visibility: LONG }, async (job) => {
      if (keys.push(job.key) === 1) return;
      stop.abort();
      assert.notEqual(await rebuild(), merged);
    });
    assert.deepEqual([done, keys, await charge(10)], [2, ["7", undefined], charged]);
    await assert.rejects(charge(99), { name: "MismatchError" });
  });

  test("all attempts at a job have the same effect key, and another job has its own", async () => {
    const [keys, stop] = [new Map<string, string[]>(), new AbortController()];
    for (const payload of ["same", "same"]) keys.set(await add("effects", payload), []);
    await client.worker("effects", { signal: stop.signal }, (job) => {
      keys.get(job.id)?.push(job.effectKey);
      if (job.attempt === 1) throw new RetryableError("busy", { delay: "10ms" });
      if ([...keys.values()].flat().length === 4) stop.abort();
    });
    assert.match([...keys.values()].join(), /^([0-9a-f]{64}),\1,(?!\1)([0-9a-f]{64}),\2$/);
  });

  test("the decision of a handler counts even if the worker stops", async () => {
    for (const [decision, state] of [
      [new Reject("the card is blocked"), "dead"],
      [new RetryableError("busy", { delay: "1h" }), "backoff"],
    ] as const) {
      const [{ id }, stop] = [await client.enqueue("blocked", ""), new AbortController()];
      await client.worker("blocked", { signal: stop.signal, grace: "100ms" }, async (job) => {
        stop.abort();
        await new Promise((over) => job.signal.addEventListener("abort", over));
        throw decision;
      });
      assert.equal((await jobOf(id)).state, state);
    }
  });

  test("a worker that stops while it receives leaves the next job to others, with all attempts", async () => {
    await client.change("queues:configure", { queue: "leaving", settings: {} });
    const stop = new AbortController();
    // If this worker kept the job, the next one would wait for the whole visibility.
    const options = { signal: stop.signal, visibility: LONG };
    const stopping = client.worker("leaving", options, () => assert.fail("it had stopped"));
    await until("it waits", async () => {
      return (await client.read<any>("queues:get", { name: "leaving" })).queue.receivers === "1";
    });
    stop.abort();
    const { id } = await client.enqueue("leaving", "");
    const next = new AbortController();
    const working = client.worker("leaving", { signal: next.signal }, (job) => {
      assert.equal(job.attempt, 1);
      next.abort();
    });
    await soon("the next worker gets it", working);
    await stopping;
    assert.equal((await jobOf(id)).state, "done");
  });

  test("a worker that stops before its receive has arrived tries again to end the wait", async () => {
    const proxy = await TestProxy.to(address);
    proxy.drops = (request) => request.includes("queues:receive");
    const stop = new AbortController();
    const working = new Client({ endpoints: proxy.address }).worker("overtaken", { signal: stop.signal }, () => {});
    await until("the receive", () => proxy.count("queues:receive") > 0);
    stop.abort();
    await until("a second try", () => proxy.count("queues:cancel-wait") > 1);
    proxy.cut();
    await soon("it ends", working);
  });

  test("a worker that stops lets the job that runs end, and it never runs again", async () => {
    const { id } = await client.enqueue("ending", "");
    const stop = new AbortController();
    const working = client.worker("ending", { signal: stop.signal }, async (job) => {
      stop.abort();
      // Give the worker time to abandon its job, which would make these calls fail.
      for (const text of ["begun", "half"]) await job.progress(text);
      job.signal.throwIfAborted();
    });
    assert.equal((await working).done, 1);
    const { state, attempt } = await jobOf(id);
    assert.deepEqual([state, attempt], ["done", 1]);
  });

  test("a handler that exceeds the grace period is stopped, and uses an attempt", async () => {
    const { id } = await client.enqueue("grace", "");
    const stop = new AbortController();
    const working = client.worker("grace", { signal: stop.signal, grace: "100ms" }, async (job) => {
      stop.abort();
      await sleep(LONG_MS, undefined, { signal: job.signal });
    });
    assert.equal((await working).failed, 1);
    assert.match(logOf("grace").join(), /^tenure: job \S+ of `grace` is cut off, because [\w ]+$/);

    const { attempt, attempts } = await jobOf(id);
    assert.deepEqual([attempt, attempts[0].error], [1, "the worker stopped before the handler had finished"]);
  });

  test("a worker continues after an outage, and repeats its last report", async () => {
    const proxy = await TestProxy.to(address);
    const cut = new Client({ endpoints: proxy.address });
    const { id } = await client.enqueue("outage", "");
    const stop = new AbortController();
    const working = cut.worker("outage", { signal: stop.signal, visibility: LONG }, (job) => {
      if (job.id !== id) return;
      proxy.losesResponses = true;
      proxy.cut();
    });
    await until("the server has the ack, whose response was lost", async () => (await jobOf(id)).state === "done");
    proxy.losesResponses = false;
    const { id: second } = await client.enqueue("outage", "");
    await until("the next one is done", async () => (await jobOf(second)).state === "done");
    stop.abort();
    assert.deepEqual(await working, { done: 2, failed: 0, lost: 0, released: 0 });
  });

  test("anything that a handler throws ends its job, but not its worker", async () => {
    const thrown: Record<string, unknown> = {
      ...{ nothing: undefined, strange: Object.create(null), text: "busy", surrogate: new Error("\udcff") },
      long: new Error("x".repeat(5_000_000)),
    };
    const ids = new Map<string, string>();
    for (const name of [...Object.keys(thrown), "generator"]) ids.set(name, await add("thrown", name));
    const stop = new AbortController();
    const seen = new Set<string>();
    const working = client.worker("thrown", { signal: stop.signal }, (job) => {
      if (seen.add(job.text).size === ids.size) stop.abort();
      if (job.text !== "generator") throw thrown[job.text];
      return (function* () {})();
    });
    const { done, lost } = await working;
    assert.deepEqual([done, lost], [0, 0]);
    const reason = async (name: string) => (await jobOf(ids.get(name) ?? "")).attempts[0].error;
    assert.equal(await reason("text"), "busy");
    assert.match(await reason("generator"), /nothing of it ran/);
    assert.equal((await reason("long")).length, 1024);
  });

  test("an error is logged with its stack, and passed to a hook that may fail", async () => {
    const ids = [await add("bugs", {}), await add("bugs", {})];
    const [seen, stop]: [string[], AbortController] = [[], new AbortController()];
    const onError = async (error: unknown, job: Job) => {
      assert(error instanceof TypeError);
      if (seen.push(job.id) === 2) stop.abort();
      throw new Error("the tracker is down");
    };
    const addressOf = (job: Job) => job.json().customer.address;
    assert.equal((await client.worker("bugs", { signal: stop.signal, onError }, addressOf)).failed, 2);
    assert.deepEqual(seen, ids);
    assert.match(logOf("bugs")[0] ?? "", /has failed in attempt 1 of 20: TypeError.*\n.*addressOf/);
    assert.match(logOf("bugs")[1] ?? "", /onError .* the tracker is down/);
    assert.match((await jobOf(ids[0] ?? "")).attempts[0].error, /'address'\) \(at queue.test.js:\d+\)$/);
  });

  test("each outage is logged once, with its end", async () => {
    const [proxy, stop] = [await TestProxy.to(address), new AbortController()];
    proxy.isDown = true;
    const options = { signal: stop.signal, concurrency: 3 };
    const working = new Client({ endpoints: proxy.address }).worker("offline", options, () => {});
    await until("several tries", () => proxy.connections > 9 && logOf("offline").length > 0);
    assert.equal(logOf("offline").length, 1);
    proxy.isDown = false;
    await until("the end of the outage", () => logOf("offline").length === 2);
    proxy.isDown = true;
    proxy.cut();
    await until("the second outage", () => logOf("offline").length === 3);
    stop.abort();
    await working;
    const states = logOf("offline").map((message) => /cannot reach|connected again/.exec(message)?.[0]);
    assert.deepEqual(states, ["cannot reach", "connected again", "cannot reach"]);
  });

  test("a worker ends with an error if it can never succeed", async () => {
    await assert.rejects(
      client.worker("", () => {}),
      { code: "INVALID" },
    );
    await assert.rejects(
      client.worker("q", { concurrency: 0 }, () => {}),
      /whole number from 1/,
    );
    await assert.rejects(client.enqueue("q", undefined), /payload/);
  });
});

describe("the time limit", { concurrency: true }, () => {
  const aborted = (job: Job) => new Promise((over) => job.signal.addEventListener("abort", over));

  /** Runs one attempt with a short limit, on a worker that is stopping. */
  async function attempt(queue: string, handler: (job: Job) => unknown) {
    const [{ id }, stop, errors] = [await client.enqueue(queue, ""), new AbortController(), [] as any[]];
    const onError = (error: unknown) => errors.push(error);
    const options = { jobTimeout: "10ms", grace: LONG, visibility: LONG, signal: stop.signal, onError };
    const stats = await client.worker(queue, options, (job) => {
      stop.abort();
      return handler(job);
    });
    return { stats, errors, job: await jobOf(id) };
  }

  test("a handler is cancelled, and its attempt fails with that reason", async () => {
    const { stats, errors, job } = await attempt("slow", ({ signal }) => sleep(LONG_MS, undefined, { signal }));
    assert.deepEqual(stats, { done: 0, failed: 1, lost: 0, released: 0 });
    assert.equal(job.attempts[0].error, "the attempt timed out after 10ms");
    assert.deepEqual(errors.map(String), ["TimeoutError: the attempt timed out after 10ms"]);
    assert.match(logOf("slow").join(), new RegExp(`job ${job.id} .* attempt 1 .*timed out after 10ms`));
  });

  test("another error of a cancelled handler becomes the cause of the timeout", async () => {
    const closed = new Error("the socket was closed");
    const { errors, job } = await attempt("closing", (job) => aborted(job).then(() => Promise.reject(closed)));
    assert.equal(job.attempts[0].error, "the attempt timed out after 10ms");
    assert.equal(errors[0].cause, closed);
  });

  test("a cancelled handler keeps its job while it ends, and fails if it has seen that and returns", async () => {
    const { errors, job } = await attempt("finishing", (job) =>
      aborted(job).then(() => job.isCancelled && job.check()),
    );
    assert.equal(job.attempts[0].error, "the attempt timed out after 10ms");
    assert.deepEqual(errors.map(String), ["TimeoutError: the attempt timed out after 10ms"]);
    assert.equal(errors[0].cause, undefined, "`check` has not thrown");
  });

  test("the decision of a cancelled handler counts", async () => {
    const { job } = await attempt("deciding", async (job) => {
      await aborted(job);
      throw new Reject("too large");
    });
    assert.deepEqual([job.state, job.attempts[0].error], ["dead", "too large"]);
  });

  test("a handler that returns just after it, without looking, completes its job", async () => {
    const { job, errors } = await attempt("just-late", () => sleep(50));
    assert.deepEqual([job.state, errors], ["done", []]);
  });

  test("a handler that has taken the signal and returns leaves a dead letter", async () => {
    const { job, errors } = await attempt("unclear", aborted);
    assert.deepEqual([job.state, job.attempts[0].how], ["dead", "unconfirmed"]);
    assert.match(errors.join(), /may not have finished/);
  });

  for (const [ending, state, end] of [
    ["returns", "done", () => {}],
    ["takes its signal", "dead", (job: Job) => job.signal],
    ["gives up", "backoff", (job: Job) => job.isCancelled],
    ["throws", "backoff", () => Promise.reject(new Error("too late"))],
  ] as const) {
    test(`if an abandoned handler ${ending}, the state of its job is ${state}`, async () => {
      const settings = { backoff_first_ms: LONG_MS, backoff_max_ms: LONG_MS, jitter: false };
      await client.change("queues:configure", { queue: ending, settings });
      let resume = () => {};
      const { job } = await attempt(ending, async (job) => {
        await new Promise<void>((resolve) => (resume = resolve));
        await end(job);
      });
      assert.equal(job.attempts[0].how, "abandoned");
      resume();
      // Give a wrong report the time of a write to arrive.
      await client.put("barrier", "");
      await until(state, async () => (await jobOf(job.id)).state === state);
    });
  }

  test("a handler that ignores the end of the grace period is abandoned too", async () => {
    const id = await add("left", "");
    const stop = new AbortController();
    await client.worker("left", { signal: stop.signal, grace: "10ms" }, () => new Promise(() => stop.abort()));

    assert.equal((await jobOf(id)).attempts[0].how, "abandoned");
  });

  test("an abandoned handler does not keep the process alive", async () => {
    await client.enqueue("hung", "");
    const code = `const stop = new AbortController();
      const hang = () => new Promise(() => stop.abort());
      new (require("tenure-client").Client)().worker("hung", { jobTimeout: "10ms", signal: stop.signal }, hang)`;
    const program = new Program(["-e", code], "survives", { TENURE_ENDPOINTS: address }, import.meta.dirname);
    assert.equal(await program.ended, 0, program.out);
    assert.match(program.out, /still running/);
  });

  test("it can be turned off, or be longer than a timer allows", async () => {
    for (const jobTimeout of [Infinity, "100d"]) {
      const stop = new AbortController();
      await client.enqueue("unlimited", "");
      const stats = await client.worker("unlimited", { jobTimeout, signal: stop.signal }, async (job) => {
        stop.abort();
        await sleep(1, undefined, { signal: job.signal });
      });
      assert.equal(stats.done, 1);
    }
  });

  test("bad values are refused", async () => {
    for (const jobTimeout of [0, "0s", 30, NaN, "soon", { ms: -1 }]) {
      await assert.rejects(
        client.worker("q", { jobTimeout }, () => {}),
        /^InvalidError: jobTimeout: /,
      );
    }
  });
});

test("without the renewal thread, a handler that computes past its deadline detects this", async (t) => {
  t.after(withoutRenewalThread());
  await client.enqueue("computing", "");
  const stop = new AbortController();
  let thrown: unknown;
  const working = client.worker("computing", { visibility: "1s", signal: stop.signal }, async (job) => {
    block(1000);
    stop.abort();
    await job.progress("done").catch((error: unknown) => (thrown = error));
    job.check();
  });
  assert.equal((await working).done, 0);
  assert(thrown instanceof LostError);
});

test("without the renewal thread, a job that blocks past its visibility runs once", async (t) => {
  t.after(withoutRenewalThread());
  // With a concurrency of 2, the server delivers the job again to the same worker, unless a stall
  // has let its poll end first.
  for (const [concurrency, awaited] of [
    [1, '"state":"(ready|backoff)"'],
    [2, '"attempt":2|"state":"ready"'],
  ] as const) {
    const [queue, stop] = [`blocking-${concurrency}`, new AbortController()];
    await client.change("queues:configure", { queue, settings: { backoff_first_ms: 10 } });
    let runs = 0;
    const working = client.worker(queue, { visibility: "3s", concurrency, signal: stop.signal }, async (job) => {
      runs += 1;
      await until("it waits again", async () => (await receivers()) === String(concurrency - 1));
      const poll = `while (!/${awaited}/.test(await (await fetch("http://${address}/v1/jobs/${job.id}")).text()))
        await new Promise((next) => setTimeout(next, 50))`;
      execFileSync(process.execPath, ["--input-type=module", "-e", poll], { timeout: SOON_MS });
    });
    const receivers = async () => (await client.read<any>("queues:get", { name: queue })).queue.receivers;
    await until("it waits", async () => (await receivers()) === "1");
    const { id } = await client.enqueue(queue, "");
    await until("it is done", async () => (await jobOf(id)).state === "done").finally(() => stop.abort());
    await working;
    assert.equal(runs, 1);
  }
});

describe("once", { concurrency: true }, () => {
  test("the first caller does the work, and all get its result", async () => {
    const welcome = { type: "welcome", user: 42 };
    let second: Promise<unknown> | undefined;
    const first = client.once(welcome, { scope: "" }, async ({ number, effectKey }) => {
      assert.equal(number, 1);
      assert.match(effectKey, /^[0-9a-f]{64}$/);
      await assert.rejects(
        client.once(welcome, { scope: "" }, () => assert.fail("twice")),
        InFlightError,
      );
      second = client.once("user=42,type=welcome", { scope: "", wait: "1m" }, () => assert.fail("twice"));
      return { message: 55 };
    });
    assert.deepEqual(await first, { ran: true, unconfirmed: false, result: { message: 55 } });
    assert.deepEqual(await second, { ran: false, unconfirmed: false, result: { message: 55 } });
  });

  test("fields are escaped, and an empty one is refused", async () => {
    await client.once({ to: "a=b,c", share: "5%" }, { scope: "" }, () => "sent");
    const { record } = await client.read<any>("idempotency:get", { key: "to=a%3Db%2Cc,share=5%25" });
    assert.deepEqual([record.state, record.result.body], ["completed", "sent"]);
    for (const user of ["", undefined as any]) {
      await assert.rejects(
        client.once({ user }, { scope: "" }, () => assert.fail("it ran")),
        /`user` is empty/,
      );
    }
  });

  test("if nothing was done, the next caller tries again", async () => {
    await assert.rejects(
      client.once("try=1", { scope: "" }, () => Promise.reject(new RetryableError("no route"))),
      /no route/,
    );
    assert.equal((await client.once("try=1", { scope: "" }, ({ number }) => number)).result, 2);
  });

  test("work with an unknown outcome is not repeated, whatever error it throws", async () => {
    const pay = () => {
      throw new Error("the payment has failed", { cause: new UnknownError("put", "no response") });
    };
    await assert.rejects(client.once("pay=1", { scope: "" }, pay), /the payment has failed/);
    await assert.rejects(
      client.once("pay=1", { scope: "", wait: "1m" }, () => assert.fail("twice")),
      NeedsReconcileError,
    );
    const stop = new AbortController();
    const isCutOff = () => {
      stop.abort();
      stop.signal.throwIfAborted();
    };
    await assert.rejects(client.once("pay=2", { scope: "", signal: stop.signal }, isCutOff), { name: "AbortError" });
    await assert.rejects(
      client.once("pay=2", { scope: "", wait: "1m" }, () => assert.fail("twice")),
      NeedsReconcileError,
    );
  });

  test("after a death, the next caller is refused, skips the work or repeats it", async () => {
    for (const [onUnknown, outcome] of [
      ["ask", undefined],
      ["skip", false],
      ["retry", true],
    ] as const) {
      const key = `death=${onUnknown}`;
      await client.change("idempotency:begin", { key, on_unknown: onUnknown.toUpperCase(), attempt_ttl_ms: 1000 });
      const next = client.once(key, { scope: "", onUnknown, wait: "1m" }, () => "done");
      if (outcome === undefined) await assert.rejects(next, NeedsReconcileError);
      else assert.deepEqual(await next, { ran: outcome, unconfirmed: !outcome, result: outcome ? "done" : undefined });
    }
  });
});

test("a long job is extended, and its handler can be cancelled", async () => {
  const proxy = await TestProxy.to(address);
  const { id } = await client.enqueue("long", "");
  const stop = new AbortController();
  let received: Job | undefined;
  const options = { visibility: LONG, signal: stop.signal };
  const working = new Client({ endpoints: proxy.address }).worker("long", options, async (job) => {
    received = job;
    await sleep(LONG_MS, undefined, { signal: job.signal });
  });
  try {
    await until("it runs", () => received);
    const job = received as Job;
    await proxy.outlast("queues:heartbeat");
    job.check();
    await job.progress("half");
    assert.equal((await jobOf(id)).progress, "half");
    await client.change("queues:cancel", { id });
    skip(RENEWAL_MS);
    await until("the handler is stopped", () => job.signal.aborted);
  } finally {
    stop.abort();
    await working;
  }
  assert.equal((await jobOf(id)).state, "cancelled");
});

test("long work keeps its attempt, which is lost once another one may begin", async () => {
  const proxy = await TestProxy.to(address);
  const long = new Client({ endpoints: proxy.address }).once("long=1", { scope: "", ttl: LONG }, async (attempt) => {
    await proxy.outlast("idempotency:heartbeat");
    attempt.check();
    const release = { key: "long=1", attempt: attempt.token, retryable: true };
    await client.change("txn:run", {
      then: [{ idempotency_fail: release }, { idempotency_delete: { key: "long=1" } }],
    });
    skip(RENEWAL_MS);
    await sleep(SOON_MS, undefined, { signal: attempt.signal });
  });
  await assert.rejects(long, { name: "AbortError" });
  assert.equal((await client.once("long=1", { scope: "" }, ({ number }) => number)).result, 1);
});

test("if the response that grants an attempt is lost, the next caller can begin", async () => {
  const proxy = await TestProxy.to(address);
  const deaf = new Client({ endpoints: proxy.address });
  const stop = new AbortController();
  for (const [key, giveUp, error] of [
    ["unheard=lost", () => skip(SOON_MS), UnknownError],
    ["unheard=aborted", () => stop.abort(new Error("enough")), /enough/],
  ] as const) {
    proxy.losesResponses = true;
    const beginning = deaf.once(key, { scope: "", ttl: LONG, signal: stop.signal }, () =>
      assert.fail("it was not granted"),
    );
    await until("the server has granted it", () => client.read("idempotency:get", { key }).catch(() => false));
    giveUp();
    await assert.rejects(beginning, error);
    proxy.losesResponses = false;
    assert((await client.once(key, { scope: "", wait: "1m" }, () => "done")).ran);
  }
});

test("each try of a receive has its own number, and a longer limit after two timeouts", async (t) => {
  const [tries, stop]: [number[][], AbortController] = [[], new AbortController()];
  const timeout = new (internal("transport/connections").NoResponseError)("no response in time", true);
  const { prototype } = internal("transport/calls").Calls;
  const { once } = prototype;
  t.mock.method(prototype, "once", async function (this: unknown, ...args: any[]) {
    const [, , { queues, sequence, last_received }, timeoutMs] = args;
    if (queues?.[0] !== "numbered") return once.apply(this, args);
    if (tries.push([sequence, last_received, timeoutMs]) === 4) stop.abort();
    if (sequence === 3) return { jobs: [] };
    throw timeout;
  });
  const proxy = await TestProxy.to(address);
  await new Client({ endpoints: proxy.address }).worker("numbered", { signal: stop.signal }, () => {});
  assert.deepEqual(tries, [
    [1, 0, 8000],
    [2, 0, 8000],
    [3, 0, 15_000 + SOON_MS],
    [4, 3, 8000],
  ]);
  assert.equal(proxy.count('"sequence":5,"last_received":3'), 1, "the last cancel-wait");
});

describe("steps and results", () => {
  /** Runs a worker until the test ends. */
  function startWorker(t: TestContext, handlers: Record<string, Handler>, own = client): void {
    const stop = new AbortController();
    const working = own.worker(handlers, { signal: stop.signal, visibility: "1h" });
    t.after(() => {
      stop.abort();
      return working;
    });
  }
  const resultOf = async (queue: string) =>
    (await client.enqueue(queue, "", { maxAttempts: 1 })).result({ wait: Infinity });

  test("a handler that returns while a step is running has failed", async (t) => {
    startWorker(t, { hasty: (job) => void job.step("charge", { onUnknown: "retry" }, () => "paid").catch(() => {}) });
    await assert.rejects(resultOf("hasty"), { lastError: /while the step `charge` was running/ });
  });

  for (const code of ["QUOTA", "RATE_LIMITED", "CANCELLED"]) {
    test(`a step whose begin gets ${code} is no failure of the handler`, async (t) => {
      const proxy = http.createServer((request, response) => {
        const { url, method, headers } = request;
        if (url?.endsWith(":begin")) {
          response.writeHead(429, { "content-type": "application/problem+json" });
          return void response.end(JSON.stringify({ code, detail: "no", facts: {}, outcome: "not_applied" }));
        }
        const forwarded = http.request(`http://${address}${url}`, { method, headers }, (reply) => {
          reply.pipe(response.writeHead(reply.statusCode as number, reply.headers));
        });
        request.pipe(forwarded).on("error", () => response.destroy());
      });
      await new Promise<void>((ready) => proxy.listen(0, "127.0.0.1", ready));
      const own = new Client({ endpoints: [`127.0.0.1:${(proxy.address() as AddressInfo).port}`] });
      startWorker(t, { [code]: (job) => job.step("charge", () => "paid") }, own);
      t.after(() => proxy.close().closeAllConnections());
      const job = await client.enqueue(code, "", { maxAttempts: 1 });
      if (code === "CANCELLED") await assert.rejects(job.result({ wait: Infinity }), /cancelled/);
      else await until("the release", async () => (await jobOf(job.id)).returned > 0);
      assert.doesNotMatch(logOf(code).join(), /has failed/);
    });
  }

  test("a fenced step stops its handler", async (t) => {
    await add("fenced", "");
    const job = await new Promise<Job>((resolve) => {
      const fenced = async (job: Job) => {
        await client.change("queues:cancel", { id: job.id, force: true });
        await job.step("charge", () => "paid").finally(() => resolve(job));
      };
      startWorker(t, { fenced });
    });
    assert(job.signal.reason instanceof LostError);
    assert.doesNotMatch(job.signal.reason.message, /settled/);
  });

  test("a snooze clears only the innermost work, and is not logged", async (t) => {
    const busy = () => Promise.reject(new Error("busy", { cause: new Snooze("2h") }));
    startWorker(t, { snoozed: (job) => job.step("outer", () => client.once("snoozed", { scope: "" }, busy)) });
    const id = await add("snoozed", "");
    await until("it is snoozed", async () => (await jobOf(id)).state === "snoozed");
    const { attempt, remaining_ms, steps } = await jobOf(id);
    assert.deepEqual([attempt, remaining_ms > 3_600_000, steps[0].state], [0, true, "needs-reconcile"]);
    assert((await client.once("snoozed", { scope: "" }, () => {})).ran);
    assert.doesNotMatch(logOf("snoozed").join(), /has failed/);
  });

  test("each queue has its handler, and results that JSON cannot hold cause one warning", async (t) => {
    const warnings = t.mock.method(process, "emitWarning", () => {});
    startWorker(t, { maps: () => new Map(), zeros: () => 0 });
    for (let run = 0; run < 2; run++) await assert.rejects(resultOf("maps"), { name: "NotRetainedError" });
    assert.equal(await resultOf("zeros"), 0);
    assert.equal(warnings.mock.callCount(), 1);
  });

  test("a handle finds its job after a cancellation has freed the key", async () => {
    await client.configureQueue("freed", { paused: true, inFlight: 1, backoffFirst: "1s", retention: "1h" });
    const job = await client.enqueue("freed", "", { key: 7 });
    await client.change("queues:cancel", { id: job.id });
    await assert.rejects(job.result(), { name: "JobFailedError", id: job.id, state: "cancelled" });
    await client.enqueue("freed", "another", { key: 7 });
    await assert.rejects(job.result(), { name: "JobFailedError", id: job.id });
  });
});

test("the first payload under a key can win", async () => {
  const id = await add("first-wins", "first", { key: 7 });

  assert.equal(await add("first-wins", "second", { key: 7, onDuplicate: "first" }), id);
  await assert.rejects(add("first-wins", "second", { key: 7, onDuplicate: "return" }), { code: "MISMATCH" });
});

test("a queue can limit the rate of each tenant", async () => {
  await client.configureQueue("hotels", { tenantRateLimit: 5, tenantRatePeriod: "1m" });

  const { settings } = (await client.read<any>("queues:get", { name: "hotels" })).queue;

  assert.deepEqual([settings.tenant_rate_limit, settings.tenant_rate_period_ms], ["5", "60000"]);
});
