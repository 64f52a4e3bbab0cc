// The recipes are killed, frozen and stopped in the middle. `program.ts` controls their time.

import assert from "node:assert/strict";
import { mkdtempSync, readdirSync, readFileSync, rmSync } from "node:fs";
import http from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, describe, test } from "node:test";

import pg from "pg";

import { ask, startRelay } from "./postgres.js";
import { nowhere, Program, reservePort, type Role, serve, soon, until, TestProxy } from "./server.js";

const { client, address } = await serve();
const recipes = join(import.meta.dirname, "../../recipes");
const directory = mkdtempSync(join(tmpdir(), "tenure-recipes-"));
after(() => rmSync(directory, { recursive: true }));

const start = (recipe: string, role: Role, name = "", env = {}) =>
  new Program([join(recipes, `${recipe}.js`), name, "hello"], role, { TENURE_ENDPOINTS: address, ...env }, directory);

const lockOf = async (name: string) => (await client.read<any>("locks:get", { name })).lock;

/**
 * Freezes the holder of a lock during its pause, and ends its session instead of waiting for its
 * TTL.
 */
async function freeze(program: Program, lock: string): Promise<void> {
  await program.says("paused");
  program.kill("SIGSTOP");
  await client.change("sessions:end", { id: (await lockOf(lock)).holders[0].session });
}

const shortenBackoff = (queue: string) =>
  client.change("queues:configure", { queue, settings: { backoff_first_ms: 10 } });

const lines = (file: string): string[] => {
  try {
    // A new file is empty until its first line is written.
    return readFileSync(join(directory, file), "utf8").split("\n").filter(Boolean);
  } catch {
    return [];
  }
};

const charges = (item: string) => lines("charges.log").filter((line) => line.includes(item));

describe("recipes", { concurrency: true }, () => {
  test("nightly job: after a kill, the next one takes over, and a frozen one cannot write", async () => {
    const ann = start("nightly-job", "dies", "ann");
    await ann.says("making");
    ann.kill("SIGKILL");
    const bob = start("nightly-job", "freezes", "bob");
    await freeze(bob, "jobs/nightly");
    const eve = start("nightly-job", "survives", "eve");
    await eve.says("done");
    bob.resume();
    assert.equal(await bob.ended, 1);
    assert.match(bob.out, /LostError/);
    assert.equal((await client.get("report"))?.value, "made by eve");
    const stopped = start("nightly-job", "pauses", "dan");
    await stopped.says("making");
    const next = client.lock("jobs/nightly", { wait: Infinity });
    stopped.kill("SIGTERM");
    await (await soon("the lock is released", next)).release();
    await stopped.says("got SIGTERM");
  });

  test("charge once: after a kill in the middle, the provider is asked", async () => {
    const port = `${await reservePort()}`;
    const shop = start("charge-once", "dies", "", { PORT: port });
    // Let the first charge finish.
    shop.resume();
    const buy = async (key: string, card: string) => {
      const headers = { user: "ann", "idempotency-key": key, "content-type": "application/json", connection: "close" };
      const body = JSON.stringify({ card });
      const response = await fetch(`http://127.0.0.1:${port}/charges`, { method: "POST", headers, body }).catch(
        () => undefined,
      );
      return { status: response?.status, body: (await response?.text()) ?? "" };
    };
    await until("the first charge", async () => (await buy("order-1", "4242")).status === 201);
    assert.deepEqual(await buy("order-1", "4242"), { status: 201, body: '{"receipt":"receipt for card 4242"}' });
    const cut = buy("order-2", "1881");
    await until("the second charge", () => charges("card").length === 2);
    shop.kill("SIGKILL");
    await cut;
    await shop.ended;
    start("charge-once", "survives", "", { PORT: port });
    await until("the retry is settled", async () => (await buy("order-2", "1881")).status === 201);
    assert.deepEqual(await buy("order-2", "1881"), { status: 201, body: '{"receipt":"receipt for card 1881"}' });
    assert.match(charges("card").join(), /^(\S+) receipt for card 4242,(?!\1)\S+ receipt for card 1881$/);
  });

  test("charge once: after SIGTERM, a payment whose client has left is finished and stored", async () => {
    const port = await reservePort();
    const env = { TENURE_ENDPOINTS: address, PORT: `${port}` };
    const shop = new Program([join(recipes, "charge-once.js")], "pauses", env, mkdtempSync(join(directory, "shop-")));
    const url = `http://127.0.0.1:${port}/charges`;
    const isOpen = () => fetch(url, { method: "HEAD" }).then(Boolean, () => false);
    await until("the port is open", isOpen);
    const headers = { user: "ann", "idempotency-key": "stopped", "content-type": "application/json" };
    const request = http.request(url, { method: "POST", headers }).end("{}");
    await shop.says("paused");
    request.on("error", () => {}).destroy();
    shop.kill("SIGTERM");
    await until("the port is closed", async () => !(await isOpen()));
    shop.endPauses();
    assert.equal(await shop.ended, 0, shop.out);
    const { records } = await client.read<any>("idempotency", { all_scopes: true });
    assert.equal(records.find(({ key }: any) => key === "stopped").state, "completed");
  });

  test("cron once: one of three machines makes the report, even if the first one dies", async () => {
    const first = start("cron-once", "dies", "1");
    await first.says("paused");
    first.kill("SIGKILL");
    const others = [start("cron-once", "survives", "2"), start("cron-once", "survives", "3")];
    for (const other of others) assert.equal(await other.ended, 0, other.out);
    assert.equal(readdirSync(directory).filter((name) => name.startsWith("report-")).length, 1);
    assert.equal(
      (await client.read<any>("idempotency:get", { scope: "report", key: "report=2030-01-01" })).record.attempt_no,
      2,
    );
  });

  test("cron once, with PostgreSQL: a frozen machine cannot write its old report", async () => {
    await ask("create table sale (cents int)");
    await ask("insert into sale values (100)");
    await ask("create table report (day text, total int)");
    await ask("select tenure_protect('report', 'report')");

    const first = start("cron-once-postgres", "dies", "", { TEST_PAUSE_AFTER: "from sale" });
    await first.says("paused");
    first.kill("SIGSTOP");
    await ask("insert into sale values (50)");
    const others = [start("cron-once-postgres", "survives"), start("cron-once-postgres", "survives")];
    for (const other of others) assert.equal(await other.ended, 0, other.out);
    first.resume();
    assert.equal(await first.ended, 1);
    assert.match(first.out, /token \d+ for "report" is stale/);

    // As if the process had died before it could report that it was done.
    await client.change("idempotency:delete", { scope: "sum", key: `sum=${await ask("select day from report")}` });
    const again = start("cron-once-postgres", "survives");
    assert.equal(await again.ended, 0, again.out);
    assert.equal(await ask("select string_agg(total::text, ' ') from report"), "150");
    assert.equal(await ask("select issuer from tenure_fence where resource = 'report'"), await client.issuer());
  });

  test("a protected table refuses the writes of a pool, which commits each fence alone", async (t) => {
    await ask("create table stock (item int); select tenure_protect('stock', 'stock')");
    const [fence, write] = ["select tenure_fence('stock', 34)", "insert into stock values (7)"];
    const refusal = { code: "TN004", message: /select tenure_fence\('stock', TOKEN\)/ };
    const pool = new pg.Pool();
    t.after(() => pool.end());

    await pool.query(fence);
    await assert.rejects(pool.query(write), refusal);

    const connection = await pool.connect();
    try {
      for (const sql of ["begin", fence, write, "commit"]) await connection.query(sql);
      await assert.rejects(connection.query(write), refusal);
    } finally {
      connection.release();
    }

    assert.equal(await ask("select count(*)::int from stock"), 1);
  });

  test("a leader with PostgreSQL outlasts a frozen leader, a blocked fence and an outage", async () => {
    await ask(`create table prices (cents int); insert into prices values (100);
      select tenure_protect('prices', 'pricing');
      create role pricer login; grant select, insert, update on prices, tenure_fence to pricer`);
    const cents = () => ask("select cents from prices");
    const nextWrite = async () => {
      const before = await cents();
      await until("the leader writes", async () => (await cents()) !== before);
    };

    const ann = start("leader-postgres", "pauses", "", { PGUSER: "pricer", TEST_PAUSE_AFTER: "tenure_fence" });
    await freeze(ann, "pricing");
    const bob = start("leader-postgres", "survives", "", { PGUSER: "pricer" });
    await nextWrite();
    ann.resume();
    ann.endPauses();
    await until("ann waits again", async () => (await lockOf("pricing")).waiter_count === "1");
    ann.kill("SIGTERM");
    assert.equal(await ann.ended, 0, ann.out);

    const person = new pg.Client().on("error", () => {});
    await person.connect();
    await person.query("begin; select tenure_bypass('pricing')");
    await bob.says("is in use by another transaction");
    await person.end();
    await nextWrite();

    await ask("alter role pricer nologin");
    await ask("select pg_terminate_backend(pid) from pg_stat_activity where usename = 'pricer'");
    await bob.says("not permitted to log in");
    await ask("alter role pricer login");
    await nextWrite();
    bob.kill("SIGTERM");
    assert.equal(await bob.ended, 0, bob.out);
  });

  test("welcome once: a worker dies after it stored a credit", async () => {
    await ask("create table credit (customer text, cents int)");
    await shortenBackoff("customers");
    const first = start("welcome-once", "dies", "", { TEST_PAUSE_AFTER: "into credit" });
    await client.enqueue("customers", "ada");
    await until("the credit", () => ask("select 1 from credit"));
    first.kill("SIGKILL");
    const second = start("welcome-once", "survives");
    const done = async () => (await client.read<any>("queues:get", { name: "customers" })).queue.done;
    await until("it is done", async () => (await done()) === "1");
    second.kill("SIGTERM");
    assert.equal(await second.ended, "SIGTERM", second.out);
    assert.equal(await ask("select sum(cents)::int from credit"), 500);
  });

  test("charge queue: a worker dies during a charge, and its retry has the same key", async () => {
    const queue = async () => (await client.read<any>("queues:get", { name: "charges" })).queue;
    await shortenBackoff("charges");
    const first = start("charge-queue", "dies");
    const order = async () => (await client.enqueue("charges", "lamp", { key: "order-43" })).id;
    assert.equal(await order(), await order());
    await first.says("paused");
    first.kill("SIGKILL");
    const second = start("charge-queue", "survives");
    await until("it is done", async () => (await queue()).done === "1");
    await order();
    await client.enqueue("charges", "declined");
    await until("the decline", async () => (await queue()).dead === "1");
    second.kill("SIGTERM");
    assert.equal(await second.ended, "SIGTERM", second.out);
    assert.equal(charges("lamp").length, 1);
  });

  test("checkout: a decline returns the last lamp, and the next customer gets it", async () => {
    // Its mails must not reach the test of the worker pool.
    const { client, address } = await serve();
    const stock = client.pool("lamps");
    await stock.create(1);
    // An operator can complete a step without a value, which is no refusal.
    const decided = await client.enqueue("checkouts", { order: "decided" });
    const { jobs } = await client.change<any>("queues:receive", { queues: ["checkouts"], visibility_ms: 600_000 });
    const [{ id, token, step_scope, effect_key }] = jobs;
    for (const step of ["stock", "charge", "receipt"]) {
      const name = { scope: step_scope, key: `${step}@${effect_key}` };
      const { granted } = await client.change<any>("idempotency:begin", { ...name, job_id: id, job_token: token });
      await client.change("idempotency:fail", { ...name, attempt: granted.attempt, unknown: true });
      await client.change("idempotency:reconcile", { ...name, complete: {} });
    }
    await client.change("queues:release", { id, token, stopping: true });
    const own = mkdtempSync(join(directory, "checkout-"));
    const worker = new Program([join(recipes, "checkout.js")], "survives", { TENURE_ENDPOINTS: address }, own);
    const buy = async (order: string) => (await client.enqueue("checkouts", { order })).result({ wait: Infinity });
    assert.equal(await decided.result({ wait: Infinity }), "paid");
    assert.equal(await buy("declined"), "declined");
    await stock.giveBack("declined");
    await assert.rejects(stock.take("declined"), { name: "ConflictError" });
    assert.deepEqual([await buy("1"), await stock.take("1"), await buy("2")], ["paid", true, "sold out"]);
    const mails = await client.change<any>("queues:receive", { queues: ["mails"] });
    assert.deepEqual([mails.jobs[0].key, mails.jobs[0].payload], ["receipt-1", "1"]);
    worker.kill("SIGTERM");
    assert.equal(await worker.ended, "SIGTERM", worker.out);
  });

  test("enqueue on commit: only the committed transaction makes a job", async (t) => {
    await ask("create table account (email text primary key)");
    const relay = await startRelay(address);
    t.after(() => relay.kill("SIGKILL"));
    const killed = start("enqueue-on-commit", "dies", "bob@example.org", { TEST_PAUSE_AFTER: "outbox" });
    await killed.says("paused");
    killed.kill("SIGKILL");
    const committed = start("enqueue-on-commit", "survives", "ada@example.org");
    assert.equal(await committed.ended, 0, committed.out);
    await until("the outbox is empty", () => ask("select count(*) = 0 from tenure_outbox"));
    const { jobs } = await client.change<any>("queues:receive", { queues: ["signups"], max: 2 });
    assert.deepEqual(
      jobs.map((job: any) => JSON.parse(job.payload)),
      [{ email: "ada@example.org" }],
    );
    assert.equal(await ask("select string_agg(email, ' ') from account"), "ada@example.org");
  });

  test("charge order: after a kill in the middle, the next one finds the receipt", async () => {
    const first = start("charge-order", "dies", "43");
    await until("it has begun", () => charges("order").length === 1);
    first.kill("SIGKILL");
    for (const next of [start("charge-order", "survives", "43"), start("charge-order", "survives", "43")]) {
      assert.equal(await next.ended, 0, next.out);
      assert.equal(next.out, "receipt for order 43\n");
    }
    // This charge may still be on its way to the provider.
    await assert.rejects(
      client.once({ charge: 44 }, { scope: "charge" }, () => Promise.reject(new Error("timed out"))),
    );
    await start("charge-order", "survives", "44").says("NeedsReconcileError");
    assert.equal(charges("order").length, 1);
  });

  test("worker pool: a worker dies after it sent a mail, and the mail is sent once", async () => {
    const settings = { backoff_first_ms: 200, backoff_max_ms: 200, max_attempts: 1000 };
    await client.change("queues:configure", { queue: "mails", settings });
    const first = start("worker-pool", "dies");
    await client.enqueue("mails", "ada@example.org");
    await until("the mail", () => lines("mails.log").length === 1);
    first.kill("SIGKILL");
    // The next worker cannot reach a server at first.
    const proxy = await TestProxy.to(address);
    proxy.isDown = true;
    const second = start("worker-pool", "survives", "", { TENURE_ENDPOINTS: proxy.address });
    await until("it keeps trying", () => proxy.connections >= 3);
    proxy.isDown = false;
    await client.enqueue("mails", "bob@example.org");
    const state = async () => (await client.read<any>("queues:get", { name: "mails" })).queue.done;
    const undecided = async () =>
      (await client.read<any>("idempotency", { scope: "job-steps/mails", state: "needs-reconcile" })).records[0];
    await second.says("without using an attempt");
    await until("the question", undecided);
    const { scope, key } = await undecided();
    await client.change("idempotency:reconcile", { scope, key, complete: {} });
    await until("both are done", async () => (await state()) === "2");
    second.kill("SIGTERM");
    assert.equal(await second.ended, "SIGTERM", second.out);
    assert.deepEqual(lines("mails.log").sort(), ["ada@example.org", "bob@example.org"]);
  });

  test("one leader: after a kill, the next one leads, and a frozen one cannot write", async () => {
    const ann = start("one-leader", "dies", "ann");
    await until("ann leads", () => lines("leaders.log").length === 1);
    const bob = start("one-leader", "freezes", "bob");
    // On a busy machine, the first leader's short TTL may end even before the kill.
    await until("bob waits", async () => (await lockOf("scheduler")).waiter_count === "1" || bob.out);
    ann.kill("SIGKILL");
    await freeze(bob, "scheduler");
    const eve = start("one-leader", "survives", "eve");
    await until("eve leads", () => lines("leaders.log").length === 3);
    await until("her plan", async () => (await client.get("plan"))?.value === "made by eve");
    bob.resume();
    await bob.says("lost the lock `scheduler`");
    bob.endPauses();
    await until("bob waits again", async () => (await lockOf("scheduler")).waiter_count === "1");
    assert.equal((await client.get("plan"))?.value, "made by eve");
    for (const program of [bob, eve]) {
      program.kill("SIGTERM");
      assert.equal(await program.ended, 0, program.out);
    }
    assert.deepEqual(lines("leaders.log"), ["ann leads", "bob leads", "eve leads"]);
  });

  test("last seat: a decline frees it, and after a kill during the payment, repeats pay nothing", async () => {
    await client.pool("concert").create(1);
    assert.equal(await start("last-seat", "survives", "declined").ended, 1);
    const ann = start("last-seat", "dies", "ann");
    await ann.says("paused");
    ann.kill("SIGKILL");
    await Promise.all([1, 2].map(() => start("last-seat", "survives", "ann").says("ann has the seat")));
    const effectKey = await client.reserve("concert", { key: "ann" }, (seat) => seat.effectKey);
    assert.deepEqual(charges("seat"), [`${effectKey} receipt for seat ann`]);
    assert.equal(await client.pool("concert").available(), 0);
  });

  test("wiki page: four authors at once, and no line is lost", async () => {
    const authors = Array.from({ length: 4 }, (_, number) => start("wiki-page", "survives", `author${number}`));
    for (const author of authors) assert.equal(await author.ended, 0, author.out);
    assert.equal((await client.get("wiki/home"))?.value.trimEnd().split("\n").length, 4);
  });

  test("live settings: after a kill, it starts with the last ones even without a server", async () => {
    const port = `${await reservePort()}`;
    const rate = () =>
      fetch(`http://127.0.0.1:${port}`).then(
        (it) => it.text(),
        () => "",
      );
    const publish = (rate: number) =>
      client.change("configs:publish", { key: "app/limits", content: `{"rate": ${rate}}` });
    const first = start("live-settings", "survives", "", { PORT: port });
    await until("the default", async () => (await rate()) === "rate 10\n");
    await publish(100);
    await first.says("the rate is 100 now");
    await until("it is kept", () => lines("limits.kept").at(-1) === '{"rate": 100}');
    for (const content of ["{}", '{"limit": 100}']) {
      const { version } = await client.change<any>("configs:publish", { key: "app/limits", content });
      await first.says(`version ${version} of setting \`app/limits\` is refused`);
    }
    assert.equal(await rate(), "rate 100\n");
    first.kill("SIGKILL");
    await first.ended;
    const second = start("live-settings", "impatient", "", { PORT: port, TENURE_ENDPOINTS: nowhere });
    await until("the last one", async () => (await rate()) === "rate 100\n");
    second.kill("SIGTERM");
    assert.equal(await second.ended, 0, second.out);
  });

  test("a front end finds an instance, which serves until its callers have dropped it", async () => {
    const port = `${await reservePort()}`;
    const page = () =>
      fetch(`http://127.0.0.1:${port}`).then(
        (it) => it.text(),
        () => "",
      );
    const front = start("front-end", "survives", "", { PORT: port });
    await until("an empty list", async () => (await page()) === "Error: no instance");
    const instance = start("service-instance", "pauses", "", { PORT: `${await reservePort()}` });
    await until("a price", async () => (await page()) === "the price is 42.00");
    const [found] = await client.registry().find("prices");

    instance.kill("SIGTERM");
    await until("it is dropped", async () => (await page()) === "Error: no instance");

    assert.equal(await (await fetch(`http://${found?.authority}`)).text(), "42.00");
    instance.endPauses();
    assert.equal(await instance.ended, 0, instance.out);
    front.kill("SIGKILL");
  });
});

test("each program begins with a comment, and is short", () => {
  for (const file of readdirSync(recipes).filter((name) => name.endsWith(".js"))) {
    const text = readFileSync(join(recipes, file), "utf8");
    const program = text.replace(/^(\/\/.*\n)+\n/, "");
    assert.notEqual(program, text, `${file} does not say what it does`);
    if (file === "provider.js") continue;
    const usualLimit = /async settle\(|failsWith/.test(program) ? 25 : 15;
    const limit = file === "leader-postgres.js" ? 28 : usualLimit;
    assert(program.trimEnd().split("\n").length <= limit, `${file} has more than ${limit} lines`);
  }
});
