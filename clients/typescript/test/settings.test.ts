// Settings: a bad version does no harm, and the last good value survives a restart.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import fs, { mkdtempSync, readFileSync, rmSync, truncateSync, writeFileSync } from "node:fs";
import { hostname, tmpdir } from "node:os";
import { join } from "node:path";
import { after, describe, test } from "node:test";

import { Client, InvalidError, NotFoundError, UnavailableError } from "tenure-client";

import { logOf, warnings as allWarnings } from "./logs.js";
import { nowhere, serve, soon, until, TestProxy } from "./server.js";

const { client, address } = await serve();
const directory = mkdtempSync(join(tmpdir(), "tenure-settings-"));
after(() => rmSync(directory, { recursive: true }));

const publish = (key: string, content: unknown, admin = client) =>
  admin.change("configs:publish", { key, content: JSON.stringify(content) });
/** A client that cannot reach a server. */
const away = () => new Client({ endpoints: nowhere, timeout: "100ms" });

describe("settings", { concurrency: true }, () => {
  test("they begin with the default, and follow published changes", async () => {
    const seen: number[] = [];
    const onChange = ({ rate }: { rate: number }) => seen.push(rate);
    const limits = await client.settings("limits", { default: { rate: 1 }, kind: "record", onChange });
    assert.deepEqual([limits.value.rate, limits.version, limits.isStale, logOf("limits")], [1, 0, false, []]);
    await publish("limits", { rate: 100 });
    await until("the first version", () => limits.value.rate === 100);
    assert(!limits.isStale);
    await publish("limits", { rate: 200 });
    await until("the second version", () => limits.value.rate === 200);
    assert.deepEqual([seen, limits.version], [[1, 100, 200], 2]);
    limits.close();
    await assert.rejects(client.settings("nothing"), NotFoundError);
  });

  test("they survive an outage, even if a program starts during it, and follow again", async () => {
    const proxy = await TestProxy.to(address);
    const file = join(directory, "kept");
    await publish("kept", { rate: 50 });
    const there = await new Client({ endpoints: proxy.address, timeout: "5s" }).settings("kept", { file });
    await publish("kept", { rate: 100 });
    await until("it follows", () => there.value.rate === 100);
    proxy.isFrozen = true;
    proxy.cut();
    await until("it is known to be stale", () => there.isStale);
    assert.equal(there.value.rate, 100);
    const started = await away().settings("kept", { default: { rate: 1 }, kind: "record", file });
    assert.deepEqual([started.value.rate, started.isStale], [100, true]);
    await publish("kept", { rate: 200 });
    proxy.isFrozen = false;
    proxy.cut();
    await until("it follows again", () => there.value.rate === 200);
    assert(readFileSync(file, "utf8").includes("200"), "it is stored before the program sees it");
    there.close();
    started.close();
  });

  test("if the file is empty, truncated or invalid, a start in an outage warns and fails", async () => {
    const file = join(directory, "damaged");
    await publish("damaged", { rate: 100 });
    (await client.settings("damaged", { file })).close();
    const whole = readFileSync(file);
    const warnings: string[] = [];
    const listen = (warning: Error) => warnings.push(warning.message);
    process.on("warning", listen);
    const spoil = [
      () => truncateSync(file),
      () => writeFileSync(file, whole.subarray(0, -3)),
      () => writeFileSync(file, "{}"),
    ];
    for (const damage of spoil) {
      damage();
      const starting = away().settings("damaged", { default: { rate: 1 }, kind: "record", file });
      await assert.rejects(starting, UnavailableError);
    }
    const ignored = `${file} is ignored: it is damaged`;
    await until("the warnings", () => warnings.filter((it) => it.includes(ignored)).length === 3);
    process.removeListener("warning", listen);
  });

  test("a new file is private, and an existing one keeps its mode and links to it", async () => {
    const [file, link] = [join(directory, "shared"), join(directory, "link")];
    const permissions = () => (({ mode, uid, gid }) => [mode & 0o777, uid, gid])(fs.statSync(file));
    await publish("shared", "old");
    (await client.settings("shared", { file })).close();
    assert.equal(permissions()[0], 0o600);
    fs.chmodSync(file, 0o664);
    fs.symlinkSync(file, link);
    const before = permissions();
    await publish("shared", "new");
    (await client.settings("shared", { file: link })).close();
    assert(readFileSync(file, "utf8").endsWith('"new"'));
    assert.deepEqual(permissions(), before);
  });

  test("an existing file keeps its owner", { skip: process.getuid?.() !== 0 && "needs root" }, async () => {
    const file = join(directory, "owned");
    await publish("owned", "old");
    (await client.settings("owned", { file })).close();
    fs.chownSync(file, 65534, 65534);

    await publish("owned", "new");
    (await client.settings("owned", { file })).close();

    assert(readFileSync(file, "utf8").endsWith('"new"'));
    const { uid, gid } = fs.statSync(file);
    assert.deepEqual([uid, gid], [65534, 65534]);
  });

  test("without a file, a start in an outage fails instead of using the default", async () => {
    await assert.rejects(away().settings("unreachable", { default: 1 }), {
      name: "UnavailableError",
      message: /the option `file`/,
    });
  });

  test("if the key had no version, a start in an outage is stale with the default, and logs that", async () => {
    const options = { default: 1, file: join(directory, "unpublished") };
    (await client.settings("never-published", options)).close();

    using limits = await away().settings("never-published", options);

    assert.deepEqual([limits.value, limits.version, limits.isStale], [1, 0, true]);
    assert.match(logOf("never-published").join(), /cannot follow .* starts with its default/);
  });

  test("even a refused version ends the file's record of no version", async () => {
    const options = { default: 1, file: join(directory, "late") };
    using running = await client.settings("late", options);

    await publish("late", "fast");
    await until("it is refused", () => running.isStale);

    await assert.rejects(away().settings("late", options), UnavailableError);
  });

  test("a start outlasts a rate limit", async () => {
    await client.change("namespaces:create", { name: "busy" });
    const busy = new Client({ endpoints: address, namespace: "busy" });
    await publish("rate", 100, busy);
    await client.change("namespaces:configure", { name: "busy", quota: { requests_per_second: 1 } });
    await until("the limit", () =>
      busy.get("any").then(
        () => false,
        ({ code }) => code === "RATE_LIMITED",
      ),
    );

    using rate = await busy.settings("rate", { default: 1 });

    assert.equal(rate.value, 100);
  });

  test("a purge is noticed, even if the next version has the same number", async () => {
    await publish("purged", 1);
    const settings = await client.settings("purged");

    await client.change("configs:delete", { key: "purged", purge_version: 1 });
    await publish("purged", 2);

    assert.deepEqual([await soon("the change", settings.changed()), settings.version], [2, 1]);
  });

  test("a candidate reaches a program by its host name or its labels", async () => {
    const proxy = await TestProxy.to(address);
    await publish("staged", 1);
    await client.change("configs:publish", {
      key: "staged",
      content: "2",
      rollout: { share: 10_000, labels: { zone: "a" } },
    });

    const inZone = await new Client({ endpoints: proxy.address }).settings("staged", { labels: { zone: "a" } });
    const elsewhere = await client.settings("staged", { labels: { zone: "b" } });

    assert.deepEqual([inZone.value, elsewhere.value], [2, 1]);
    assert(proxy.count(`"instance":"${hostname()}"`) > 0);
  });
});

describe("a bad version", { concurrency: true }, () => {
  function parse(content: string): number {
    if (!/^\d+$/.test(content)) throw new Error("not a number");
    return Number(content);
  }

  test("a running program keeps its value and its file, and logs the version once", async () => {
    const proxy = await TestProxy.to(address);
    const file = join(directory, "checked");
    await publish("checked", 1);
    const rate = await new Client({ endpoints: proxy.address }).settings("checked", { parse, file });

    await publish("checked", "fast");
    await until("it is stale", () => rate.isStale);
    const waits = proxy.count("wait_ms");
    proxy.cut();
    await until("it has read the version again", () => proxy.count("wait_ms") > waits + 1);

    assert.deepEqual([rate.value, rate.version, readFileSync(file, "utf8").at(-1)], [1, 1, "1"]);
    assert.deepEqual(logOf("checked"), [
      "tenure: version 2 of setting `checked` is refused: not a number. Withdraw it with " +
        "`tenure config rollback checked --if-version 2`. Meanwhile, the program uses its last good value, from version 1",
    ]);
    await publish("checked", 3);
    assert.deepEqual([await soon("the next version", rate.changed()), rate.isStale], [3, false]);
  });

  test("a start uses the file, and without one it fails instead of using the default", async () => {
    const options = { default: 0, parse, file: join(directory, "restarted") };
    await publish("restarted", 1);
    (await client.settings("restarted", options)).close();
    await publish("restarted", "fast");

    const withFile = await client.settings("restarted", options);
    const withoutFile = client.settings("restarted", { default: 0, parse });

    assert.deepEqual([withFile.value, withFile.isStale], [1, true]);
    await assert.rejects(withoutFile, {
      name: "InvalidError",
      message: /^version 2 of setting `restarted` is refused/,
    });
  });

  test("the command to withdraw it fits a first version, a namespace and an odd key", async () => {
    await client.change("namespaces:create", { name: "team" });
    const team = new Client({ endpoints: address, namespace: "team" });
    await team.change("configs:publish", { key: "my key", content: "fast" });

    const starting = team.settings("my key", { parse });

    await assert.rejects(starting, /`tenure config delete 'my key' --if-version 1 --namespace team`/);

    await team.change("configs:publish", { key: "-x", content: "fast" });
    await assert.rejects(
      team.settings("-x", { parse }),
      /`tenure config delete --if-version 1 --namespace team -- -x`/,
    );
  });

  test("an aborted candidate ends the staleness, and is not a change", async () => {
    const seen: number[] = [];
    await publish("tried", 1);
    const rate = await client.settings("tried", { parse, onChange: (value) => seen.push(value) });
    await client.change("configs:publish", { key: "tried", content: "fast", rollout: { share: 10_000 } });
    await until("it is stale", () => rate.isStale);
    assert.match(`${rate.error}`, /`tenure config abort tried --if-version 2`/);

    await client.change("configs:abort", { key: "tried", version: 2 });

    await until("it is current", () => !rate.isStale);
    assert.deepEqual(seen, [1]);
  });

  test("a deleted key keeps its value, even after a restart", async () => {
    const options = { default: 0, file: join(directory, "deleted") };
    await publish("deleted", 1);
    const running = await client.settings("deleted", options);

    await client.change("configs:delete", { key: "deleted" });
    await until("it is stale", () => running.isStale);
    const restarted = await client.settings("deleted", options);

    assert.deepEqual([running.value, restarted.value, restarted.isStale], [1, 1, true]);
    assert.equal(logOf("deleted").filter((it) => /was deleted.*remove the file/.test(it)).length, 2);
  });

  test("an unknown namespace is not mistaken for a missing key", async () => {
    const file = join(directory, "misplaced");
    await publish("misplaced", 1);
    (await client.settings("misplaced", { file })).close();
    const lost = new Client({ endpoints: address, namespace: "unknown" });

    using withFile = await lost.settings("misplaced", { default: 0, file });

    assert.deepEqual([withFile.value, withFile.isStale], [1, true]);
    await assert.rejects(lost.settings("misplaced", { default: 0 }), /unknown namespace/);
  });

  test("a byte order mark is dropped", async () => {
    await client.change("configs:publish", {
      key: "marked",
      media_type: "text/plain",
      content: '\uFEFF{"rate": 1}\r\n',
    });

    using plain = await client.settings("marked");
    using parsed = await client.settings("marked", { parse: JSON.parse });

    assert.deepEqual([plain.value, parsed.value], [{ rate: 1 }, { rate: 1 }]);
  });

  test("content that is not UTF-8 is refused", async () => {
    await client.change("configs:publish", { key: "binary", content_bytes: "/w==" });

    await assert.rejects(client.settings("binary", { default: "" }), /is refused: it is not valid UTF-8/);
  });

  test("`parse` cannot return `undefined` or `NaN`", async () => {
    await publish("hollow", {});

    await assert.rejects(client.settings("hollow", { parse: (text) => JSON.parse(text).rate }), /returned undefined/);
    await assert.rejects(client.settings("hollow", { parse: Number }), /is refused: `parse` has returned NaN/);
  });

  test("`parse` cannot be async", async () => {
    await publish("promised", 1);

    await assert.rejects(client.settings("unpublished", { default: 0, parse: (async () => 1) as never }), InvalidError);
    await assert.rejects(client.settings("promised", { parse: () => Promise.reject(new Error()) }), /not a promise/);
  });
});

describe("the file of last known values", () => {
  async function start(key: string, file: string): Promise<number> {
    using settings = await client.settings(key, { default: 10, file });
    return settings.value;
  }

  test("a foreign file is kept", async () => {
    const [ofAuthor, ofAnotherKey] = [join(directory, "limits.json"), join(directory, "another")];
    writeFileSync(ofAuthor, '{"margin": 10}');
    await start("foreign/margin-2", ofAnotherKey);
    await publish("foreign/margin", 20);

    for (const file of [ofAuthor, ofAnotherKey]) {
      const before = readFileSync(file);

      assert.deepEqual([await start("foreign/margin", file), await start("foreign/unpublished", file)], [20, 10]);

      assert.deepEqual(readFileSync(file), before);
      const warning = `${file} cannot be written: it is not overwritten`;
      await until("the warning", () => allWarnings.some((message) => message.startsWith(warning)));
    }
  });

  test("a pipe is not taken for an empty file", async () => {
    const file = join(directory, "pipe");
    execFileSync("mkfifo", [file]);

    await start("piped", file);

    assert(fs.statSync(file).isFIFO());
  });

  test("an empty or damaged file is replaced", async () => {
    const file = join(directory, "healed");
    await publish("healed", 20);
    await start("healed", file);
    const whole = readFileSync(file);

    for (const length of [0, -1]) {
      writeFileSync(file, whole.subarray(0, length));

      await start("healed", file);

      assert.deepEqual(readFileSync(file), whole);
    }
  });
});

describe("without `parse`, the default is a rough schema", () => {
  let keys = 0;
  async function read(example: unknown, content: string, kind?: "record" | "map"): Promise<unknown> {
    const key = `rough/${keys++}`;
    await client.change("configs:publish", { key, content });
    using settings = await client.settings(key, { default: example, kind });
    return settings.value;
  }

  test("an object with fields needs a kind, even inside an array", async () => {
    for (const example of [{ rate: 1 }, [{ rate: 1 }]]) {
      await assert.rejects(read(example, "{}"), { name: "InvalidError", message: /needs `parse`, or a kind/ });
    }
    assert.deepEqual(await read({}, '{"eu": 1}'), { eu: 1 });
  });

  test("a kind that would have no effect is refused", async () => {
    for (const options of [
      { default: {}, kind: "struct" },
      { default: {}, kind: "map", parse: JSON.parse },
      { default: [], kind: "map" },
      { kind: "record" },
    ]) {
      await assert.rejects(client.settings("any", options as never), { name: "InvalidError", message: /^kind: / });
    }
  });

  test("a value of another kind is refused", async () => {
    for (const content of ["null", "[]", "1", "true", "fast"]) {
      await assert.rejects(read({ rate: 1 }, content, "record"), /but the default is an object .*`parse`/);
    }
    assert.equal(await read(1, "2.5"), 2.5);
    assert.deepEqual(await read(null, "[1]"), [1]);
  });

  test("a field of another kind is refused, unless its default is null", async () => {
    for (const margin of ["null", '"0,30"']) {
      const reading = read({ eu: { margin: 0.1 } }, `{"eu": {"margin": ${margin}}}`, "record");
      await assert.rejects(reading, /`eu.margin` is .*, but the default is a number/);
    }
    assert.deepEqual(await read({ limit: null }, '{"limit": 2}', "record"), { limit: 2 });
  });

  test("a bare null is refused, unless the default is null", async () => {
    await assert.rejects(read(undefined, "null"), /is refused: it is null/);
    assert.equal(await read(null, "null"), null);
  });

  test("the elements of an array are compared with the default's first one, if that is an object", async () => {
    const example = { tiers: [{ margin: 1 }] };

    await assert.rejects(read(example, '{"tiers": [{"margin": 2}, {}]}', "record"), /`tiers.1.margin` is missing/);
    await assert.rejects(read(example, '{"tiers": [null]}', "record"), /`tiers.0` is null/);
    assert.deepEqual(await read([1], '["one"]'), ["one"]);
  });

  test("a string gets the text, even if that is JSON", async () => {
    assert.equal(await read("1.0", "1.10"), "1.10");
  });

  test("a record needs all its fields at any depth, and may have others", async () => {
    const example = { eu: { margin: 1, note: undefined } };

    await assert.rejects(read(example, '{"eu": {"margn": 2}}', "record"), /the field `eu.margin` is missing/);
    assert.deepEqual(await read(example, '{"eu": {"margin": 2}, "us": 3}', "record"), { eu: { margin: 2 }, us: 3 });
  });

  test("a map may have any keys, and nothing is merged", async () => {
    for (const value of [{ "eu-west-2": 100 }, {}]) {
      assert.deepEqual(await read({ "eu-west-1": 100 }, JSON.stringify(value), "map"), value);
    }
  });

  test("a map whose default has nested fields is refused at the call", async () => {
    for (const example of [{ eu: { lamp: 30 } }, { us: 1, eu: [{ lamp: 30 }] }]) {
      const call = client.settings("unpublished", { default: example, kind: "map" });

      await assert.rejects(call, { name: "InvalidError", message: /nested fields in `eu`.*`parse`/ });
    }
  });

  test("the values of a map are like those of its default", async () => {
    await assert.rejects(read({ eu: 1 }, '{"us": "1"}', "map"), /`us` is a string, but the default is a number/);
    await assert.rejects(read({ eu: 1 }, "[]", "map"), /it is an array/);
  });
});
