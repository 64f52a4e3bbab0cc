// Settings: there is always a value, changes arrive soon, and the last value survives an outage.

import assert from "node:assert/strict";
import fs, { mkdtempSync, readFileSync, rmSync, truncateSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, describe, test } from "node:test";

import { Client, NotFoundError, UnavailableError } from "tenure-client";

import { nowhere, serve, until, TestProxy } from "./server.js";

const { client, address } = await serve();
const directory = mkdtempSync(join(tmpdir(), "tenure-settings-"));
after(() => rmSync(directory, { recursive: true }));

const publish = (key: string, content: unknown) =>
  client.change("configs:publish", { key, content: JSON.stringify(content) });
/** A client that cannot reach a server. */
const away = () => new Client({ endpoints: nowhere, timeout: "100ms" });

describe("settings", { concurrency: true }, () => {
  test("they begin with the default, and follow published changes", async () => {
    const seen: number[] = [];
    const onChange = ({ rate }: { rate: number }) => seen.push(rate);
    const limits = await client.settings("limits", { default: { rate: 1 }, onChange });
    assert.equal(limits.value.rate, 1);
    await publish("limits", { rate: 100 });
    await until("the first version", () => limits.value.rate === 100);
    assert(!limits.isStale);
    await publish("limits", { rate: 200 });
    await until("the second version", () => limits.value.rate === 200);
    assert.deepEqual(seen, [100, 200]);
    limits.close();
    await assert.rejects(client.settings("nothing"), NotFoundError);
  });

  test("a slow `onChange` never overlaps itself, and skips to the newest value", async () => {
    const seen: number[] = [];
    let finish = () => {};
    const onChange = (value: number) => {
      seen.push(value);
      return new Promise<void>((resolve) => (finish = resolve));
    };
    const settings = await client.settings("slow", { default: 0, onChange });

    for (const value of [1, 2, 3]) {
      await publish("slow", value);
      await until("it arrives", () => settings.value === value);
    }
    assert.deepEqual(seen, [1]);
    finish();

    await until("the next call", () => seen.length > 1);
    assert.deepEqual(seen, [1, 3]);
    settings.close();
  });

  test("an error in `onChange` does not end the process", async () => {
    const warnings: string[] = [];
    const listen = ({ message }: Error) => warnings.push(message);
    process.on("warning", listen);
    const fails = async () => Promise.reject(new Error("a bug"));
    const settings = await client.settings("notified", { default: 1, onChange: fails });
    await publish("notified", 2);
    const failure = "onChange of `notified` failed: Error: a bug";
    await until("the warning", () => warnings.some((it) => it.startsWith(failure)));
    process.removeListener("warning", listen);
    assert.equal(settings.value, 2);
    settings.close();
  });

  test("they survive an outage, even if a program starts during it, and follow again", async () => {
    const proxy = await TestProxy.to(address);
    const file = join(directory, "kept");
    await publish("kept", { rate: 50 });
    const there = await new Client({ endpoints: proxy.address }).settings("kept", { file });
    await publish("kept", { rate: 100 });
    await until("it follows", () => there.value.rate === 100);
    assert.equal(proxy.count(), 2, "a read and a stream");
    proxy.isFrozen = true;
    proxy.cut();
    await until("it is known to be stale", () => there.isStale);
    assert.equal(there.value.rate, 100);
    const started = await away().settings("kept", { default: { rate: 1 }, file });
    assert.deepEqual([started.value.rate, started.isStale], [100, true]);
    await publish("kept", { rate: 200 });
    proxy.isFrozen = false;
    proxy.cut();
    await until("it follows again", () => there.value.rate === 200);
    assert(readFileSync(file, "utf8").includes("200"), "it is stored before the program sees it");
    there.close();
    started.close();
  });

  test("if the file is empty, truncated or invalid, there are the default and a warning", async () => {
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
      const limits = await away().settings("damaged", { default: { rate: 1 }, file });
      assert.equal(limits.value.rate, 1);
      limits.close();
    }
    const ignored = `${file} is ignored: it is damaged`;
    await until("the warnings", () => warnings.filter((it) => it.includes(ignored)).length === 3);
    process.removeListener("warning", listen);
    await assert.rejects(away().settings("damaged", { file }), UnavailableError);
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

  test("an invalid version is ignored", async () => {
    const parse = (content: string) => {
      const { rate } = JSON.parse(content);
      if (typeof rate !== "number") throw new Error("rate is not a number");
      return rate as number;
    };
    await publish("checked", { rate: 1 });
    const rate = await client.settings("checked", { parse });
    await publish("checked", { rate: "fast" });
    await until("it is in doubt", () => rate.isStale);
    assert.equal(rate.value, 1);
    await publish("checked", { rate: 3 });
    await until("the next one is taken", () => rate.value === 3);
    rate.close();
  });
});
