// A handler goes on only with the stored outcome of a step, even with real libraries.

import assert from "node:assert/strict";
import { AsyncResource } from "node:async_hooks";
import { exec } from "node:child_process";
import { once } from "node:events";
import http from "node:http";
import net from "node:net";
import { createInterface } from "node:readline";
import { describe, mock, test, type TestContext } from "node:test";
import { inspect, promisify } from "node:util";

import nodemailer from "nodemailer";
import Stripe from "stripe";
import {
  type Attempt,
  AttemptEndedError,
  Client,
  FailedError,
  type Handler,
  InvalidError,
  type Job,
  Reject,
  RetryableError,
  retryableIfRefused,
  Snooze,
} from "tenure-client";

import { logged, warningsOf } from "./logs.js";
import { LONG } from "./patience.js";
import { Program, serve, soon } from "./server.js";

const { client, address } = await serve();

class CardError extends Error {
  code = "card_declined";
}

const declared = { failsWith: CardError };
const lost = new Error("the response was lost");
const lose = () => Promise.reject(lost);
const decline = () => Promise.reject(new CardError("no funds"));
const caught = (promise: Promise<unknown>): Promise<any> => promise.catch((error) => error);

let queues = 0;

/** Runs one attempt at a new job, or the next attempt in `queue`. */
async function attempt(handler: Handler, queue = `steps-${queues++}`) {
  await client.configureQueue(queue, { backoffFirst: "10m" });
  const { id } = await client.enqueue(queue, "", { key: 1 });
  await client.change("queues:redrive", { queue, backoff: true });

  const stop = new AbortController();
  const errors: any[] = [];
  const options = { signal: stop.signal, visibility: LONG, onError: (error: unknown) => errors.push(error) };
  const working = client.worker(queue, options, (job) => {
    stop.abort();
    return handler(job);
  });
  await soon("the attempt", working);

  const { job } = await client.read<any>("jobs:get", { id });
  const steps = Object.fromEntries(job.steps.map(({ name, state }: any) => [name, state]));
  return { ...job, steps, errors, reason: job.attempts.at(-1)?.error };
}

async function listen(t: TestContext, server: net.Server): Promise<number> {
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close());
  return (server.address() as net.AddressInfo).port;
}

describe("a declared failure", { concurrency: true }, () => {
  test("is the same in every attempt, and its work runs once", async () => {
    const work = mock.fn(() => Promise.reject(new CardError(`\ud800${"ü".repeat(300)}`)));
    const seen: FailedError[] = [];
    const handler = async (job: Job) => {
      seen.push(await caught(job.step("charge", declared, work)));
      throw new Error("once more");
    };
    await attempt(handler, (await attempt(handler)).queue);

    const expected = ["charge", "CardError", "card_declined", `\ufffd${"ü".repeat(248)}`, undefined];
    assert.deepEqual(
      seen.map((it) => [it.step, it.type, it.code, it.message, it.cause]),
      [expected, expected],
    );
    assert.equal(work.mock.callCount(), 1);
  });

  test("that is not caught ends the job, and its hint runs the step again", async () => {
    const { state, reason, queue } = await attempt(async (job) => {
      const cause = await caught(job.step("ann's card", declared, decline));
      throw new Error("ü".repeat(2000), { cause });
    });
    assert.equal(state, "dead");
    assert.match(reason, /under a new effect key/);

    for (const [, words] of reason.matchAll(/`tenure (.*?)`/g)) {
      await promisify(exec)(`"$TENURE" ${words} --endpoints ${address}`);
    }
    assert.equal((await attempt((job) => job.step("ann's card", () => 7), queue)).result, "7");
  });

  test("ends the job if nobody awaits its step", async () => {
    const { state } = await attempt(async (job) => {
      // This waits for the step without its knowledge.
      await Promise.prototype.then.call(job.step("charge", declared, decline), undefined, () => {});
    });
    assert.equal(state, "dead");
  });

  test("has no hint to run it again if later steps have acted on it", async () => {
    const { state, reason } = await attempt((job) =>
      job.step("charge", declared, decline).finally(() => job.step("restock", () => {})),
    );
    assert.equal(state, "dead");
    assert.match(reason, /no funds; later steps .* instead of retrying this one$/);
  });

  test("counts after an unknown outcome only if it cannot be about the repeat alone", async () => {
    class UniqueConstraintViolationException extends Error {}
    const options = { ...declared, onUnknown: "retry" } as const;
    for (const fields of [
      { status: 402, cause: { statusCode: 409 } },
      { code: 409 },
      { httpStatus: 503 },
      { response: { STATUS_CODE: 303 } },
      { code: 6, metadata: {} },
      { driverError: Object.assign(new Error(), { code: "23505" }) },
      { cause: { code: "ER_NO_REFERENCED_ROW_2", sqlState: "23000" } },
      { cause: { code: "ERR_SQLITE_ERROR", message: "UNIQUE constraint failed: payments.id" } },
      { code: 11000 },
      { code: "P2002" },
      { cause: new UniqueConstraintViolationException() },
    ]) {
      const refuse = () => Promise.reject(Object.assign(new CardError(), fields));
      await assert.rejects(client.once(queues++, { scope: "work", ...options }, refuse), FailedError, inspect(fields));

      const key = queues++;
      await caught(client.once(key, { scope: "work", ...options }, lose));
      await assert.rejects(client.once(key, { scope: "work", ...options }, refuse), CardError, inspect(fields));
    }
    assert.match(logged.join(), /use a `settle` function instead of `retry`/);
  });

  test("counts after an unknown outcome even inside a Reject, and with numbers that are no status", async () => {
    const options = { ...declared, onUnknown: "retry" } as const;
    const { queue } = await attempt((job) => job.step("charge", options, lose));

    const error = Object.assign(new CardError("no funds"), { code: 116, exitStatus: 200 });
    const reject = () => Promise.reject(new Reject(error));
    const { steps } = await attempt((job) => job.step("charge", options, reject), queue);
    assert.equal(steps.charge, "failed");
  });

  test("of a nested call neither fails the outer step nor ends the job", async () => {
    const nested: Handler[] = [
      (job) => client.once(job.id, { scope: "work", ...declared }, decline),
      (job) => client.once(job.id, { scope: "work" }, decline),
      (job) => client.once(job.id, { scope: "work" }, () => Promise.reject(new Reject("no"))),
    ];
    const failsWith = (error: any) => error.code === "card_declined";
    for (const work of nested) {
      const { state, steps } = await attempt((job) => job.step("outer", { failsWith }, () => work(job)));
      assert.deepEqual([state, steps.outer], ["backoff", "needs-reconcile"]);
    }
  });

  test("cannot be too wide, or impossible", async () => {
    class GatewayTimeout extends Error {}
    const wrong: any[] = [Error, Object, [CardError, TypeError], FailedError, GatewayTimeout, "CardError", [undefined]];
    for (const failsWith of [...wrong, (error: any) => error.status !== 500]) {
      await assert.rejects(
        client.once("wide", { scope: "work", failsWith }, decline),
        InvalidError,
        inspect(failsWith),
      );
    }
    await assert.rejects(
      client.once("wide", { scope: "work" }, ((_order: string, _key: string) => {}) as any),
      /2 parameters/,
    );
    assert((await client.once("wide", { scope: "work" }, () => {})).ran);
  });

  test("does not match by a broken predicate, or if anything in it casts doubt", async () => {
    for (const failsWith of [async () => true, lose, () => assert.fail()]) {
      await assert.rejects(client.once(queues++, { scope: "work", failsWith }, decline), CardError);
    }
    for (const fields of [
      { cause: new DOMException("", "TimeoutError") },
      { errors: [lost, { code: "ERR_CANCELED" }] },
      { originalError: new TypeError("fetch failed") },
      { response: { status: 408 } },
      { code: 14, metadata: {} },
    ]) {
      const work = () => Promise.reject(Object.assign(new CardError(), fields));
      await assert.rejects(client.once(queues++, { scope: "work", ...declared }, work), CardError, inspect(fields));
    }
  });

  test("is only a decline, even if Stripe's base class is declared", async (t) => {
    const json = (code: string) => JSON.stringify({ error: { code, message: "No." } });
    const replies: Record<string, (response: http.ServerResponse) => unknown> = {
      paid: (it) => it.end('{"id":"pi_1"}'),
      declined: (it) => it.writeHead(402).end(json("card_declined")),
      broken: (it) => it.writeHead(500).end(json("")),
      limited: (it) => it.writeHead(429).end(json("")),
      concurrent: (it) => it.writeHead(409).end(json("idempotency_key_in_use")),
      changed: (it) => it.writeHead(400).end('{"error":{"type":"idempotency_error"}}'),
      proxied: (it) => it.writeHead(502).end("<html>"),
      empty: (it) => it.end(),
      truncated: (it) => it.write('{"id"', () => it.destroy()),
      closed: (it) => it.destroy(),
    };
    const server = http.createServer(({ headers }, response) => replies[`${headers["idempotency-key"]}`]?.(response));
    const options = {
      host: "127.0.0.1",
      port: await listen(t, server),
      protocol: "http",
      maxNetworkRetries: 0,
    } as const;

    for (const httpClient of [Stripe.createNodeHttpClient(), Stripe.createFetchHttpClient()]) {
      const stripe = new Stripe("sk_test_1", { ...options, httpClient });
      const charge = (idempotencyKey: string) =>
        attempt(async (job) => {
          const pay = () => stripe.paymentIntents.create({ amount: 100, currency: "eur" }, { idempotencyKey });
          try {
            return (await job.step("charge", { failsWith: Stripe.errors.StripeError }, pay)).id;
          } catch (error: any) {
            return `${error.type} ${error.code}`;
          }
        });
      const [paid, declined, ...others] = await Promise.all(Object.keys(replies).map(charge));

      assert.deepEqual([paid.result, declined.result], ['"pi_1"', '"StripeCardError card_declined"']);
      for (const job of others)
        assert.deepEqual([job.state, job.steps.charge], ["backoff", "needs-reconcile"], job.reason);
    }
    assert.match(logged.join(), /is declared, but proves nothing, because it involves the HTTP status 500/);
  });
});

describe("any other error of a step", { concurrency: true }, () => {
  test("is reported, whatever the handler does next", async () => {
    for (const next of [() => "declined", () => Promise.reject(new Reject("no")), () => Promise.reject(new Snooze())]) {
      const job = await attempt((job) => job.step("undeclared", lose).catch<string>(next));
      assert.deepEqual([job.state, job.attempt, job.errors], ["backoff", 1, [lost]]);
    }
    assert.match(logged.join(), /`undeclared` is unknown after its Error.*failsWith/);
  });

  test("refuses changes, and even later steps, but releases locks and holds", async () => {
    const stock = client.pool("ended");
    await stock.create(1);
    const other = new Client({ endpoints: address });
    const report = new EventTarget();
    const changes: Promise<unknown>[] = [];
    let read: unknown;

    await attempt(async (job) => {
      const charge = () => caught(job.step("charge", lose));
      await caught(client.lock("ended", { ttl: LONG, aroundSteps: true }, () => client.reserve("ended", charge)));
      read = await stock.available();

      const calls = [
        other.put("ended", ""),
        client.transaction({ then: [{ put: { key: "ended", value: "" } }] }),
        client.lock("another"),
        client.once("ended", { scope: "work" }, () => {}),
        job.step("restock", () => {}),
        once(report, "end").then(() => job.step("late", () => {})),
      ];
      changes.push(...calls.map(caught));
    });
    report.dispatchEvent(new Event("end"));

    for (const error of await Promise.all(changes)) assert(error instanceof AttemptEndedError, inspect(error));
    assert.deepEqual([read, await client.get("ended"), await client.getLeader("ended")], [1, undefined, undefined]);
  });

  test("refuses nothing in the context of finished work, or after the report", async () => {
    const put = () => client.put("shared-context", "");
    let inWork = put;
    let inHandler = put;
    let beforeReport: unknown;

    await attempt(async (job) => {
      inHandler = AsyncResource.bind(put);
      const work = () => {
        inWork = AsyncResource.bind(put);
        return job.step("inner", lose);
      };
      await caught(job.step("outer", work));
      beforeReport = await caught(inWork().then(() => "sent"));
    });

    assert.equal(beforeReport, "sent");
    await inHandler();
  });

  test("does not decide about other jobs whose tasks run in its handler's context", async () => {
    const put = () => client.put("shared-limiter", "");
    const outside = new AsyncResource("test");
    const others: any[] = [];

    await attempt(async (job) => {
      const limit = AsyncResource.bind((task: () => unknown) => task());
      await caught(job.step("charge", () => Promise.reject(new Snooze("1h"))));

      const handlers: Handler[] = [
        (other) => limit(() => other.step("put", put)),
        () => limit(AsyncResource.bind(put)),
        () => limit(put),
      ];
      for (const handler of handlers) others.push(await outside.runInAsyncScope(() => attempt(handler)));
    });

    const [inStep, bound, unbound] = others;
    assert.deepEqual([inStep.state, bound.state, unbound.attempt], ["done", "done", 1]);
    assert.match(unbound.reason, /AsyncResource.bind/);
  });

  test("still means that nothing was done if its delay is invalid", async () => {
    for (const busy of [() => new RetryableError("busy", { delay: "1" }), () => new Snooze({ seconds: NaN })]) {
      const { steps } = await attempt((job) => job.step("charge", () => Promise.reject(busy())));
      assert.equal(steps.charge, "released");
    }
    assert.match(logged.join(), /invalid delay/);
  });

  test("does not end the process from a branch that nothing awaits, but other errors still do", async () => {
    await client.enqueue("branches", "");
    const code = `
      const client = new (require("tenure-client").Client)();
      const stop = new AbortController();
      client.worker("branches", { signal: stop.signal }, async (job) => {
        stop.abort();
        await job.step("charge", () => assert.fail()).finally(() => void client.counter("tries").add(1));
      }).then(({ failed }) => assert.fail("reported: " + failed));`;
    const program = new Program(["-e", code], "survives", { TENURE_ENDPOINTS: address }, import.meta.dirname);
    assert.equal(await program.ended, 1, program.out);
    assert.match(program.out, /nothing awaits.*reported: 1/s);
  });

  test("cannot break the worker, however odd it is", async () => {
    const { proxy, revoke } = Proxy.revocable({}, {});
    revoke();
    const throwing = (name: string) => Object.defineProperty(new Error(), name, { get: () => assert.fail() });
    const cycle = new Error();
    cycle.cause = cycle;
    const odd = [proxy, new Error("", { cause: proxy }), null, Symbol(), Object.freeze(cycle)];

    const check = async (error: unknown) => {
      const work = () => retryableIfRefused(() => Promise.reject(error));
      const { state, steps } = await attempt((job) => job.step("odd", declared, work));
      assert.deepEqual([state, steps.odd], ["backoff", "needs-reconcile"]);
      assert.equal((await attempt(work)).state, "backoff");
    };
    await Promise.all([...odd, ...["name", "message", "stack", "cause", "code"].map(throwing)].map(check));
  });
});

describe("a value that cannot be stored", { concurrency: true }, () => {
  test("can be logged and returned", async () => {
    const { state, errors } = await attempt(async (job) => {
      const value = await job.step("charge", () => new Response());
      assert.match(inspect({ value }), /`charge`, which was not stored/);
      await job.step("outer", () => [value]);
      return { value };
    });
    assert.deepEqual([state, errors], ["done", []]);
  });

  test("ends the job when any attempt reads it, even inside a try", async () => {
    for (const value of [new Map(), { at: new Date() }, [undefined], "x".repeat(300_000)]) {
      const work = mock.fn(() => value);
      const read = (job: Job) =>
        job
          .step("charge", work)
          .then(String)
          .catch(() => "declined");
      const first = await attempt(read);
      await client.change("queues:redrive", { queue: first.queue });
      const second = await attempt(read, first.queue);

      assert.deepEqual(
        [first.state, second.state, second.reason, work.mock.callCount()],
        ["dead", "dead", first.reason, 1],
      );
      assert.match(first.reason, /return plain data.*job reconcile \S+ --step charge complete --body .*job retry/);
    }
  });
});

test("a handler that returns during a step makes its job dead, however the step ends", async () => {
  for (const [work, expected] of [
    [() => {}, "completed"],
    [decline, "failed"],
    [() => Promise.reject(new Snooze()), "released"],
  ] as const) {
    const { state, steps, reason } = await attempt((job) =>
      Promise.race([job.step("charge", declared, work), "declined"]),
    );
    assert.deepEqual([state, steps.charge], ["dead", expected]);
    assert.match(reason, /`charge` was running, and may have acted on a guess/);
  }
});

describe("steps run one at a time", { concurrency: true }, () => {
  test("so a step beside another is refused, and the work of neither begins", async () => {
    const work = mock.fn();

    const { state, reason, steps } = await attempt((job) =>
      Promise.all([job.step("charge", work), caught(job.step("mail", work))]),
    );

    assert.deepEqual([state, work.mock.callCount(), steps.mail], ["dead", 0, undefined]);
    assert.notEqual(steps.charge, "needs-reconcile");
    assert.match(reason, /^the step `mail` runs beside the step `charge`: .* one at a time.* its own `once`/);
  });

  test("so a step is refused at once, and the running one is still stored", async () => {
    const events = new EventTarget();
    const charge = async () => {
      events.dispatchEvent(new Event("begun"));
      await once(events, "refused");
      await client.put("beside", "");
    };

    const { state, steps } = await attempt(async (job) => {
      void job.step("charge", charge);
      await once(events, "begun");
      await caught(job.step("mail", () => {}));
      events.dispatchEvent(new Event("refused"));
    });

    assert.deepEqual([state, steps], ["dead", { charge: "completed" }]);
  });

  test("so a step is refused even if its outcome is stored", async () => {
    const { queue } = await attempt((job) => job.step("mail", () => {}).then(lose));

    const { state } = await attempt(
      (job) => job.step("outer", { inserted: true }, () => job.step("mail", () => {})),
      queue,
    );

    assert.equal(state, "dead");
  });

  test("so work that swallows the refusal of a nested step neither stores a value nor frees its key", async () => {
    for (const next of [() => "declined", () => Promise.reject(new RetryableError("nothing was done"))]) {
      const work = mock.fn();
      const swallow = (job: Job) => job.step("inner", work).catch<string>(next);

      const inStep = await attempt((job) => job.step("outer", () => swallow(job)));
      const inOnce = await attempt((job) => client.once(job.id, { scope: "work" }, () => swallow(job)));

      assert.deepEqual([inStep.state, inStep.steps], ["dead", { outer: "needs-reconcile" }]);
      assert.match(inStep.reason, /^the step `inner` is inside the step `outer`: .* one at a time/);
      assert.match(inOnce.reason, /^the step `inner` is inside a `once`: .* one at a time/);
      await assert.rejects(client.once(inOnce.id, { scope: "work" }, work), { code: "NEEDS_RECONCILE" });
      assert.equal(work.mock.callCount(), 0);
    }
  });

  test("so a settle function that swallows the refusal of a step has not decided", async () => {
    const handler = (job: Job) => {
      const settle = () => caught(job.step("ask", () => {})).then(() => ({ outcome: "not-done" }) as const);
      return job.step("charge", { settle }, lose);
    };
    const { queue } = await attempt(handler);

    const { state, steps, reason } = await attempt(handler, queue);

    assert.deepEqual([state, steps], ["dead", { charge: "needs-reconcile" }]);
    assert.match(reason, /`ask` is inside the step `charge`/);
  });

  test("so every step or wait after the handler's return is reported", async () => {
    const work = mock.fn();
    const jobs: Job[] = [];
    const { state, errors } = await attempt((job) => void jobs.push(job));

    for (const job of jobs) {
      await caught(job.step("late-mail", work));
      await caught(job.sleep("late-pause", 0));
    }

    assert.deepEqual([state, work.mock.callCount(), errors.length], ["done", 0, 2]);
    assert.match(errors[0].message, /^the step `late-mail` was called after its handler .* one at a time/);
    assert.match(errors[1].message, /^the sleep `late-pause` was called after its handler .* one at a time/);
    assert.equal(logged.filter((message) => message.includes("`late-mail`")).length, 1);
  });

  test("but a step may run beside a `once`, or in the context of finished work", async () => {
    const events = new EventTarget();

    const { state, reason } = await attempt(async (job) => {
      const charged = once(events, "charged");
      const beside = client.once(job.id, { scope: "work" }, async () => void (await charged));

      let mail = () => job.step("mail", () => {});
      await job.step("charge", () => {
        mail = AsyncResource.bind(mail);
      });
      events.dispatchEvent(new Event("charged"));
      await Promise.all([mail(), beside]);
    });

    assert.equal(state, "done", reason);
  });

  test("but a `once` for each seller pays each exactly once, even if one must be retried", async () => {
    const paid: string[] = [];
    const events = new EventTarget();
    const stepEnded = once(events, "ended");
    let isBusy = true;

    const pay = async (job: Job, seller: string) => {
      if (seller === "bob" && isBusy) throw new RetryableError("busy");

      // The others are still at work when the first error leaves the handler.
      await stepEnded;
      for (const _ of [1, 2, 3]) await client.put(`payouts/${seller}`, "");
      job.signal.throwIfAborted();
      paid.push(seller);
    };
    const handler = (job: Job) => {
      const payAll = async ({ effectKey }: Attempt) => {
        const payOnce = (seller: string) =>
          client.once(`${effectKey}-${seller}`, { scope: "work" }, () => pay(job, seller));
        await Promise.all(["ann", "bob", "eve"].map(payOnce));
      };
      return job
        .step("payouts", { onUnknown: "retry" }, payAll)
        .finally(() => events.dispatchEvent(new Event("ended")));
    };

    const first = await attempt(handler);
    assert.deepEqual([first.state, paid.toSorted()], ["backoff", ["ann", "eve"]]);

    isBusy = false;
    const second = await attempt(handler, first.queue);
    assert.deepEqual([second.state, paid.toSorted()], ["done", ["ann", "bob", "eve"]]);
  });
});

test("a request to cancel stops the job only if the handler sees it outside of its work", async () => {
  const look = async (job: Job) => {
    await client.job(job.id).cancel();
    // The next heartbeat would do this.
    (job as any).cancellation.request();
    assert(job.isCancelled);
  };
  const handlers: [Handler, string][] = [
    [(job) => job.step("charge", () => look(job)), "done"],
    [(job) => client.once(job.id, { scope: "work" }, () => look(job)), "done"],
    [(job) => job.step("charge", () => look(job)).then(() => job.isCancelled), "cancelled"],
  ];
  for (const [handler, expected] of handlers) assert.equal((await attempt(handler)).state, expected);
});

test("settle can find a failure, empty text, or no value", async () => {
  for (const [found, expected] of [
    [{ outcome: "failed", error: new CardError("no funds") }, /FailedError: no funds.*card_declined.*CardError/s],
    [{ outcome: "failed", error: "expired", code: "old" }, /FailedError: expired.*'old'/s],
    [{ outcome: "done", result: "" }, /^"''"$/],
    [{ outcome: "done" }, /not stored/],
  ] as const) {
    const handler = (job: Job) => caught(job.step<string>("charge", { settle: () => found }, lose)).then(inspect);
    const { queue } = await attempt(handler);
    assert.match((await attempt(handler, queue)).result, expected);
  }
});

test("a mail is retryable if the server has refused all of it, with any code", async (t) => {
  /** Responds to `verb` with `refusal`, or hangs up. The greeting's verb is empty. */
  async function send(verb: string, refusal?: string) {
    const usual: Record<string, string> = {
      "": "220 hi",
      EHLO: "250-hi\r\n250-PIPELINING\r\n250 AUTH PLAIN",
      AUTH: "235 ok",
      DATA: "354 go",
    };
    const server = net.createServer((socket) => {
      const reply = (to: string) => {
        if (to !== verb && to !== "HELO") socket.write(`${usual[to] ?? "250 ok"}\r\n`);
        else if (refusal) socket.write(`${refusal}\r\n`);
        else socket.destroy();
      };
      reply("");
      const lines = createInterface(socket).on("error", () => {});
      lines.on("line", (line) => /^([A-Z]+(?= |$)|\.$)/.test(line) && reply(line.split(" ")[0] as string));
    });
    const options = { host: "127.0.0.1", port: await listen(t, server), requireTLS: verb === "STARTTLS" };
    const mailer = nodemailer.createTransport({ ...options, auth: { user: "shop", pass: "secret" } });
    return retryableIfRefused(() => mailer.sendMail({ from: "shop@example.org", to: "ada@example.org", text: "hi" }));
  }

  for (const verb of ["", "EHLO", "STARTTLS", "AUTH", "MAIL", "RCPT", "DATA", "."]) {
    for (const refusal of ["421 busy", "550 no"]) await assert.rejects(send(verb, refusal), RetryableError);
  }
  await assert.rejects(send("."), { name: "Error" });
});

describe("a failure that would not count in a repeat", () => {
  const responseWith = (status: number) => Object.assign(new Error("refused"), { status });
  const wrapped = new CardError("no funds", { cause: responseWith(422) });

  test("is warned of once, with the reason", async () => {
    const reasons = { "it has the status 422": wrapped, "it is a `Reject`": new Reject("fraud") };

    for (const [reason, error] of Object.entries(reasons)) {
      const queue = `repeats-${queues++}`;
      const failures: unknown[] = [];
      await attempt(async (job) => {
        for (const name of ["charge-1", "charge-2"]) {
          failures.push(await caught(job.step(name, { ...declared, onUnknown: "retry" }, () => Promise.reject(error))));
        }
      }, queue);

      assert(failures.every((failure) => failure instanceof FailedError));
      assert.equal(warningsOf(queue).length, 1);
      assert.match(warningsOf(queue).join(), new RegExp(`\`charge-1\`.* because ${reason}`));
    }
  });

  test("is stored without a warning after each remedy, even after a 503", async () => {
    const remedies = [
      [{ settle: () => ({ outcome: "not-done" as const }) }, wrapped],
      [{ onUnknown: "retry" }, new CardError("no funds")],
    ] as const;

    for (const [options, declined] of remedies) {
      for (const responses of [[declined], [responseWith(503), declined]]) {
        const queue = `repeats-${queues++}`;
        let failure: unknown;
        for (const error of responses) {
          await attempt(async (job) => {
            failure = await caught(job.step("charge", { ...declared, ...options }, () => Promise.reject(error)));
          }, queue);
        }

        assert(failure instanceof FailedError);
        assert.deepEqual(warningsOf(queue), []);
      }
    }
  });
});
