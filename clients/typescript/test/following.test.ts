// Followers: the loop that settings, services and leaders share.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { describe, test } from "node:test";

import { Client, InvalidError, UnavailableError } from "tenure-client";

import { logOf } from "./logs.js";
import { LONG } from "./patience.js";
import { nowhere, Program, serve, serveRestored, soon, TestProxy, until } from "./server.js";

const { client, address, directory } = await serve();

const publish = (key: string, value: number, admin = client) =>
  admin.change("configs:publish", { key, content: `${value}` });
/** Node.js prints process warnings with `console.error`, so this counts them too. */
const countOf = (name: string, text: string) => logOf(name).filter((message) => message.includes(text)).length;
/** Returns a last known file that lets a program start with its default in an outage. */
async function fileWithoutVersion(key: string): Promise<string> {
  const file = join(directory, key);
  (await client.settings(key, { default: 0, file })).close();
  return file;
}
/** Runs a program that has a `client`. */
const start = (source: string, endpoints = address) => {
  const prelude = 'import { Client } from "tenure-client"; const client = new Client({ timeout: "2s" });';
  const words = ["--input-type=module", "-e", prelude + source];
  return new Program(words, "impatient", { TENURE_ENDPOINTS: endpoints }, import.meta.dirname);
};

describe("waiting for a change", { concurrency: true }, () => {
  test("a change before the wait is not missed, and is returned only once", async () => {
    const settings = await client.settings("early", { default: 0 });
    await publish("early", 1);
    await until("it arrives", () => settings.value === 1);

    const first = await soon("the first wait", settings.changed());
    const second = settings.changed();
    await publish("early", 2);

    assert.deepEqual([first, await soon("the second wait", second)], [1, 2]);
  });

  test("all waiters wake, and the starting value is not a change", async () => {
    await publish("crowd", 1);
    const settings = await client.settings("crowd");

    const waits = Promise.all([settings.changed(), settings.changed()]);
    await publish("crowd", 2);

    assert.deepEqual(await soon("the waits", waits), [2, 2]);
  });

  test("a wait ends with its signal, its follower or its client", async () => {
    const own = new Client({ endpoints: address });
    const [first, second] = [await own.followLeader("ending"), await own.followLeader("ending")];
    const stop = new AbortController();
    const waits = [
      assert.rejects(first.changed({ signal: stop.signal }), /enough/),
      assert.rejects(first.changed(), InvalidError),
      assert.rejects(second.changed(), InvalidError),
    ];

    stop.abort(new Error("enough"));
    first.close();
    own.close();

    await soon("the waits", Promise.all(waits));
    await assert.rejects(first.changed(), /is closed/);
    assert(second.isStale);
  });

  test("only a wait keeps the process alive", async () => {
    const waiting = start(
      'const it = await client.settings("alive", { default: 0 }); console.log("started"); await it.changed();',
    );
    const idle = start('await client.settings("alive", { default: 0, onChange() {} });');
    const file = await fileWithoutVersion("alive");
    const cutOff = start(`await client.settings("alive", { default: 0, file: "${file}" });`, nowhere);
    assert.deepEqual([await idle.ended, await cutOff.ended], [0, 0]);
    await waiting.says("started");

    await publish("alive", 1);

    assert.equal(await waiting.ended, 0, waiting.out);
  });
});

describe("the callback", { concurrency: true }, () => {
  test("it has finished with the starting value when the call returns", async () => {
    const seen: number[] = [];
    const onChange = async (value: number) => {
      await client.get("a-round-trip");
      seen.push(value);
    };

    await client.settings("first", { default: 7, onChange });

    assert.deepEqual(seen, [7]);
  });

  test("a slow one never overlaps itself, and skips to the newest value", async () => {
    const seen: number[] = [];
    let finish = () => {};
    const onChange = async (value: number) => {
      seen.push(value);
      if (value === 1) await new Promise<void>((resolve) => (finish = resolve));
    };
    const settings = await client.settings("slow", { default: 0, onChange });

    for (const value of [1, 2, 3]) {
      await publish("slow", value);
      await until("it arrives", () => settings.value === value);
    }
    assert.deepEqual(seen, [0, 1]);
    finish();

    await until("the next call", () => seen.length > 2);
    assert.deepEqual(seen, [0, 1, 3]);
  });

  test("its errors are logged, and it is called again", async () => {
    await client.settings("buggy", { default: 1, onChange: () => Promise.reject(new Error("a bug")) });

    await publish("buggy", 2);

    await until("both errors", () => countOf("buggy", "has failed: Error: a bug") === 2);
  });

  test("it does not belong to the attempt that has started the follower", async () => {
    const stop = new AbortController();
    await client.enqueue("starter", "");
    await client.worker("starter", { signal: stop.signal }, async (job) => {
      await client.settings("outliving", { default: 0, onChange: (value) => client.put("copy", `${value}`) });
      await job.sleep("ends-the-attempt", "1h").finally(() => stop.abort());
    });

    await publish("outliving", 2);

    await until("the callback's change", async () => (await client.get("copy"))?.value === "2");
  });
});

describe("faults", { concurrency: true }, () => {
  test("an outage is logged once, and so is its end", async () => {
    const proxy = await TestProxy.to(address);
    await publish("outage", 1);
    const settings = await new Client({ endpoints: proxy.address, timeout: "2s" }).settings("outage", { default: 0 });
    await until("it follows", () => !settings.isStale);
    const logged = countOf("outage", "cannot follow");

    proxy.isDown = true;
    proxy.cut();
    await until("it is stale", () => settings.isStale);
    const first = settings.error;
    await until("another failure", () => settings.error !== first);
    assert(first instanceof UnavailableError);
    assert.equal(settings.value, 1);

    await publish("outage", 2);
    proxy.isDown = false;

    assert.equal(await soon("the change", settings.changed()), 2);
    assert.equal(settings.error, undefined);
    assert.deepEqual([countOf("outage", "cannot follow"), countOf("outage", "can follow")], [logged + 1, logged + 1]);
  });

  test("a silent member is left without a word, however long the client's timeout is", async () => {
    const [silent, other] = [await TestProxy.to(address), await TestProxy.to(address)];
    const patient = new Client({ endpoints: [silent.address, other.address], timeout: "5m" });
    const settings = await patient.settings("silent", { default: 0 });

    silent.isFrozen = true;
    await publish("silent", 1);

    assert.equal(await soon("the change", settings.changed()), 1);
    assert.equal(countOf("silent", "follow"), 0);
  });

  test("so is a member that is silent at the start", async () => {
    const [silent, other] = [await TestProxy.to(address), await TestProxy.to(address)];
    silent.isFrozen = true;
    const patient = new Client({ endpoints: [silent.address, other.address], timeout: "5m" });

    const leader = await soon("the start", patient.followLeader("silent-start"));

    assert(!leader.isStale);
  });

  test("if long polls are refused, it polls", async () => {
    const proxy = await TestProxy.to(address);
    proxy.drops = (request) => {
      if (request.includes("wait_ms")) proxy.cut();
      return request.includes("wait_ms");
    };
    const settings = await new Client({ endpoints: proxy.address }).settings("polled", { default: 0 });
    await until("several refusals", () => proxy.count("wait_ms") > 2);

    await publish("polled", 1);

    assert.equal(await soon("the change", settings.changed()), 1);
    assert.equal(countOf("polled", "follow"), 0);
  });

  test("a restore does not leave it behind", async () => {
    const { address: original, client: admin } = await serve();
    const proxy = await TestProxy.to(original);
    await publish("restored", 1, admin);
    const restored = await serveRestored(original);
    await publish("restored", 2, admin);
    const settings = await new Client({ endpoints: proxy.address }).settings("restored");

    proxy.target = restored.address;
    proxy.cut();

    assert.equal(await soon("the change", settings.changed()), 1);
  });

  test("after a refused login, it reads its password file again", async () => {
    const { address, directory, client: admin } = await serve();
    await admin.change("users:add", { name: "root", password: "old secret", roles: ["root"] });
    await admin.change("access:enable", {});
    const file = join(directory, "password");
    writeFileSync(file, "old secret\n");
    process.env.TENURE_PASSWORD_FILE = file;
    const root = new Client({ endpoints: address, user: "root" });
    delete process.env.TENURE_PASSWORD_FILE;
    const settings = await root.settings("rotated", { default: 0 });

    await root.change("users:set-password", { name: "root", password: "new secret" });
    await publish("rotated", 1, new Client({ endpoints: address, user: "root", password: "new secret" }));
    await until("the refusal", () => settings.isStale);
    writeFileSync(file, "new secret\n");

    await until("it follows again", () => settings.value === 1 && !settings.isStale);
  });

  test("it also does so if logins with the old password never get a response", async () => {
    const { address, directory, client: admin } = await serve();
    await publish("unanswered", 1, admin);
    await admin.change("users:add", { name: "root", password: "new secret", roles: ["root"] });
    await admin.change("access:enable", {});
    const proxy = await TestProxy.to(address);
    proxy.drops = (request) => request.includes(btoa("root:old secret"));

    const file = join(directory, "password");
    writeFileSync(file, "old secret\n");
    process.env.TENURE_PASSWORD_FILE = file;
    const root = new Client({ endpoints: proxy.address, user: "root", timeout: "3s" });
    delete process.env.TENURE_PASSWORD_FILE;
    using settings = await root.settings("unanswered", { default: 0, file: await fileWithoutVersion("unanswered") });

    writeFileSync(file, "new secret\n");

    await until("it follows", () => settings.value === 1);
  });
});

test("a leader is followed from before its election until after its resignation", async () => {
  const leader = await client.followLeader("scheduler");
  assert.equal(leader.value, undefined);

  const held = await client.leader("scheduler", { value: "10.0.0.7:80", ttl: LONG });
  assert.deepEqual(await soon("the election", leader.changed()), { value: "10.0.0.7:80", token: held.token });

  await held.release();
  assert.equal(await soon("the resignation", leader.changed()), undefined);
});

test("a follower fails with the error of its first read", async () => {
  const away = new Client({ endpoints: nowhere, timeout: "100ms" });
  const lost = new Client({ endpoints: address, namespace: "unknown" });

  await assert.rejects(away.followLeader("any"), UnavailableError);
  await assert.rejects(lost.registry().follow("any"), /unknown namespace/);
});
