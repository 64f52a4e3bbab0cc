// The recipes run exactly as shown, and are killed, frozen and stopped in the middle.

import assert from "node:assert/strict";
import { type ChildProcess, execFile, spawn } from "node:child_process";
import { chownSync, existsSync, mkdtempSync, readdirSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

import pg from "pg";

import { freePort, own, serve, took, until, Way } from "./server.js";

const run = promisify(execFile);
const { client, address } = await serve();
const recipes = join(import.meta.dirname, "../../recipes");
const folder = mkdtempSync(join(tmpdir(), "tenure-recipes-"));
after(() => rmSync(folder, { recursive: true }));

class Program {
  out = "";
  readonly #process: ChildProcess;
  readonly ended: Promise<number | null>;

  constructor(recipe: string, name = "", port = "", endpoints = address) {
    const env = { ...process.env, TENURE_ENDPOINTS: endpoints, PORT: port };
    const command = [join(recipes, `${recipe}.js`), name, "hello"];
    this.#process = own(spawn(process.execPath, command, { cwd: folder, env }));
    for (const stream of [this.#process.stdout, this.#process.stderr]) {
      stream?.on("data", (text) => (this.out += text));
    }
    this.ended = new Promise((ended) => this.#process.once("exit", ended));
  }

  kill(signal: NodeJS.Signals): void {
    this.#process.kill(signal);
  }

  says(text: string): Promise<void> {
    return until(`"${text}" in: ${this.out}`, () => this.out.includes(text));
  }
}

const lines = (file: string): string[] => {
  try {
    // A new file is empty until its first line is written.
    return readFileSync(join(folder, file), "utf8").split("\n").filter(Boolean);
  } catch {
    return [];
  }
};

const versions = "/usr/lib/postgresql";
const hasPostgres = existsSync(versions);

let postgres: Promise<(sql: string) => Promise<unknown>> | undefined;

/** Runs a query with the PostgreSQL of these tests, and returns one value. */
const ask = async (sql: string) => (await (postgres ??= startPostgres()))(sql);

/** Starts it with our functions. This process and its children find it through their environment. */
async function startPostgres(): Promise<(sql: string) => Promise<unknown>> {
  const bin = join(versions, readdirSync(versions).sort().at(-1) as string, "bin");
  const folder = mkdtempSync(join(tmpdir(), "tenure-postgres-"));
  const options = { cwd: folder };
  if (process.getuid?.() === 0) {
    // It does not run as root.
    const id = async (flag: string) => Number((await run("id", [flag, "postgres"])).stdout);
    const [uid, gid] = [await id("-u"), await id("-g")];
    chownSync(folder, uid, gid);
    Object.assign(options, { uid, gid });
  }
  const settings = ["-A", "trust", "-U", "postgres", "-E", "UTF8", "--locale=C.UTF-8", "--no-sync"];
  await run(join(bin, "initdb"), [...settings, "-D", "data"], options);
  const port = `${await freePort()}`;
  const flags = ["-D", "data", "-p", port, "-c", "fsync=off", "-k", folder];
  const server = spawn(join(bin, "postgres"), flags, { ...options, stdio: "ignore" });
  // After SIGKILL, its children and its shared memory would remain.
  const stop = () => server.kill("SIGQUIT");
  process.once("exit", stop);
  after(async () => {
    stop();
    if (server.exitCode === null) await new Promise((ended) => server.once("exit", ended));
    rmSync(folder, { recursive: true });
  });
  Object.assign(process.env, { PGHOST: "127.0.0.1", PGPORT: port, PGUSER: "postgres", PGDATABASE: "postgres" });
  const database = new pg.Pool();
  // Its server stops first.
  database.on("error", () => {});
  const one = async (sql: string) => (await database.query({ text: sql, rowMode: "array" })).rows?.[0]?.[0];
  await until("PostgreSQL answers", () => one("select 1").catch(() => false));
  await database.query((await run(process.env["TENURE"] as string, ["guard", "sql", "postgres"])).stdout);
  return one;
}

describe("recipes", { concurrency: true }, () => {
  test("nightly job: after a kill, the next one takes over, and a frozen one cannot write", async () => {
    const ann = new Program("nightly-job", "ann");
    await ann.says("making");
    ann.kill("SIGKILL");
    const bob = new Program("nightly-job", "bob");
    await bob.says("making");
    bob.kill("SIGSTOP");
    const eve = new Program("nightly-job", "eve");
    await eve.says("done");
    bob.kill("SIGCONT");
    assert.equal(await bob.ended, 1);
    // If he was frozen in the middle of a write, the server refuses it before he notices the loss.
    assert.match(bob.out, /LostError|FencedError/);
    assert.equal((await client.get("report"))?.value, "made by eve");
    const stopped = new Program("nightly-job", "dan");
    await stopped.says("making");
    const next = client.lock("jobs/nightly", { wait: Infinity });
    stopped.kill("SIGTERM");
    assert((await took(() => next)) < 1000);
    await (await next).release();
    await stopped.says("got SIGTERM");
  });

  test("charge once: after a kill in the middle, someone has to decide", async () => {
    const port = `${await freePort()}`;
    let shop = new Program("charge-once", "", port);
    const buy = async (key: string, card: string) => {
      const headers = { user: "ann", "idempotency-key": key, "content-type": "application/json" };
      const body = JSON.stringify({ card });
      const answer = await fetch(`http://127.0.0.1:${port}/charges`, { method: "POST", headers, body }).catch(
        () => undefined,
      );
      return { status: answer?.status, body: (await answer?.text()) ?? "" };
    };
    await until("the first charge", async () => (await buy("order-1", "4242")).status === 201);
    assert.deepEqual(await buy("order-1", "4242"), { status: 201, body: '{"charged":"4242"}' });
    const cut = buy("order-2", "1881");
    await until("the second charge", () => lines("charges.log").length === 2);
    shop.kill("SIGKILL");
    await cut;
    shop = new Program("charge-once", "", port);
    await until("the retry is refused", async () => (await buy("order-2", "1881")).body.includes("needs-reconcile"));
    // Someone has checked that the card was charged.
    const result = { status: 201, body: '{"charged":"1881"}' };
    const scope = "shop ann POST /charges";
    await client.change("idempotency:reconcile", { scope, key: "order-2", complete: result });
    assert.deepEqual(await buy("order-2", "1881"), result);
    assert.deepEqual(lines("charges.log"), ["charged 4242", "charged 1881"]);
  });

  test("cron once: one of three machines makes the report, even if the first one dies", async () => {
    const first = new Program("cron-once", "1");
    await until("it has begun", () => lines("reports.log").length === 1);
    first.kill("SIGKILL");
    const others = [new Program("cron-once", "2"), new Program("cron-once", "3")];
    for (const other of others) assert.equal(await other.ended, 0, other.out);
    assert.equal(lines("reports.log").length, 2);
  });

  test("cron once, with PostgreSQL: a frozen machine cannot write its old report", { skip: !hasPostgres }, async () => {
    await ask("create table sale (cents int)");
    await ask("insert into sale values (100)");
    await ask("create table report (day text, total int)");

    const first = new Program("cron-once-postgres");
    await until("it has begun", () => ask("select 1 from tenure_fence"));
    await sleep(500);
    first.kill("SIGSTOP");
    await ask("insert into sale values (50)");
    const others = [new Program("cron-once-postgres"), new Program("cron-once-postgres")];
    for (const other of others) assert.equal(await other.ended, 0, other.out);
    first.kill("SIGCONT");
    assert.equal(await first.ended, 1);
    assert.match(first.out, /token \d+ for "report" is stale/);

    // As if the process had died before it could report that it was done.
    await client.change("idempotency:delete", { key: `sum=${await ask("select day from report")}` });
    const again = new Program("cron-once-postgres");
    assert.equal(await again.ended, 0, again.out);
    assert.equal(await ask("select string_agg(total::text, ' ') from report"), "150");
  });

  test("welcome once: a worker dies after it stored a credit", { skip: !hasPostgres }, async () => {
    await ask("create table credit (customer text, cents int)");
    const first = new Program("welcome-once");
    await client.enqueue("customers", "ada");
    await until("the credit", () => ask("select 1 from credit"));
    first.kill("SIGKILL");
    const second = new Program("welcome-once");
    const done = async () => (await client.read<any>("queues:get", { name: "customers" })).queue.done;
    await until("it is done", async () => (await done()) === "1");
    second.kill("SIGTERM");
    assert.equal(await second.ended, 0, second.out);
    assert.equal(await ask("select sum(cents)::int from credit"), 500);
  });

  test("charge order: after a kill in the middle, the next one uses the same key", async () => {
    const first = new Program("charge-order", "43");
    await until("it has begun", () => lines("payments.log").length === 1);
    first.kill("SIGKILL");
    for (const next of [new Program("charge-order", "43"), new Program("charge-order", "43")]) {
      assert.equal(await next.ended, 0, next.out);
      assert.equal(next.out, "receipt for order 43\n");
    }
    const charges = lines("payments.log");
    assert.deepEqual([charges.length, new Set(charges).size], [2, 1]);
  });

  test("worker pool: a worker dies after it sent a mail, and the mail is sent once", async () => {
    const first = new Program("worker-pool");
    await client.enqueue("mails", "ada@example.org");
    await until("the mail", () => lines("mails.log").length === 1);
    first.kill("SIGKILL");
    // The next worker cannot reach a server at first.
    const port = await freePort();
    const second = new Program("worker-pool", "", "", `127.0.0.1:${port}`);
    await sleep(3000);
    await Way.to(address, port);
    const id = await client.enqueue("mails", "bob@example.org");
    const state = async () => (await client.read<any>("queues:get", { name: "mails" })).queue.done;
    await until("both are done", async () => (await state()) === "2");
    assert(id);
    second.kill("SIGTERM");
    assert.equal(await second.ended, 0, second.out);
    assert.deepEqual(lines("mails.log").sort(), ["ada@example.org", "bob@example.org"]);
  });

  test("one leader: after a kill, the next one leads, and a frozen one cannot write", async () => {
    const ann = new Program("one-leader", "ann");
    await until("ann leads", () => lines("leaders.log").length === 1);
    const bob = new Program("one-leader", "bob");
    await sleep(1000);
    ann.kill("SIGKILL");
    await until("bob leads", () => lines("leaders.log").length === 2);
    bob.kill("SIGSTOP");
    const eve = new Program("one-leader", "eve");
    await until("eve leads", () => lines("leaders.log").length === 3);
    await until("her plan", async () => (await client.get("plan"))?.value === "made by eve");
    bob.kill("SIGCONT");
    assert.equal(await bob.ended, 1);
    // If he was frozen in the middle of a write, the server refuses it before he notices the loss.
    // After a long freeze, the time for that write is over before he reads the refusal.
    assert.match(bob.out, /LostError|FencedError|UnknownError/);
    eve.kill("SIGTERM");
    assert.equal(await eve.ended, 0, eve.out);
    assert.deepEqual(lines("leaders.log"), ["ann leads", "bob leads", "eve leads"]);
    assert.equal((await client.get("plan"))?.value, "made by eve");
  });

  test("last seat: after a kill during the payment, the next customer gets it", async () => {
    await client.pool("concert").create(1);
    const ann = new Program("last-seat", "ann");
    await ann.says("ann pays");
    const bob = new Program("last-seat", "bob");
    ann.kill("SIGKILL");
    await bob.says("bob has the seat");
    assert.equal(await client.pool("concert").available(), 0);
  });

  test("wiki page: four authors at once, and no line is lost", async () => {
    const authors = Array.from({ length: 4 }, (_, number) => new Program("wiki-page", `author${number}`));
    for (const author of authors) assert.equal(await author.ended, 0, author.out);
    assert.equal((await client.get("wiki/home"))?.value.trimEnd().split("\n").length, 4);
  });
});

test("live settings: after a kill, it starts with the last ones even without a server", async () => {
  const port = `${await freePort()}`;
  const rate = () =>
    fetch(`http://127.0.0.1:${port}`).then(
      (it) => it.text(),
      () => "",
    );
  const publish = (rate: number) =>
    client.change("configs:publish", { key: "app/limits", content: `{"rate": ${rate}}` });
  const first = new Program("live-settings", "", port);
  await until("the default", async () => (await rate()) === "rate 10\n");
  await publish(100);
  await first.says("the rate is 100 now");
  await until("it is kept", () => lines("limits.kept").at(-1) === '{"rate": 100}');
  first.kill("SIGKILL");
  await first.ended;
  new Program("live-settings", "", port, "127.0.0.1:1");
  await until("the last one", async () => (await rate()) === "rate 100\n");
});

test("README.md shows each program exactly, and each is short", () => {
  const book = readFileSync(join(recipes, "README.md"), "utf8");
  for (const file of readdirSync(recipes).filter((name) => name.endsWith(".js"))) {
    const program = readFileSync(join(recipes, file), "utf8");
    assert(book.includes(`\`\`\`js\n// ${file}\n${program}\`\`\``), `${file} in README.md`);
    assert(program.trimEnd().split("\n").length <= 15, `${file} has more than 15 lines`);
  }
});
