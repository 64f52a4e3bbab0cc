// Users, with and without TLS.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";

import { Client, UnavailableError } from "tenure-client";

import { skip, SOON_MS } from "./patience.js";
import { nowhere, serve, until } from "./server.js";

const run = promisify(execFile);

test("users, passwords, namespaces and TLS", async () => {
  const { address, directory: data, client } = await serve("--auto-tls");
  const { stdout: ca } = await run(process.env.TENURE as string, ["certs", "ca", "--data-dir", data]);
  const secure = new Client({ endpoints: address, tls: { ca } });
  await secure.put("colour", "blue");
  assert.equal((await client.get("colour"))?.value, "blue");
  const stranger = new Client({ endpoints: `https://${address}` });
  let error: unknown;
  // Retry, because a busy server may miss the handshake, which causes no certificate error.
  await until("a handshake", async () => {
    const getting = stranger.get("colour");
    skip(SOON_MS);
    error = await getting.catch((error: unknown) => error);
    return !String(error).includes("does not accept connections");
  });
  assert(error instanceof UnavailableError);
  assert.match(error.message, /certificate/);

  await client.change("namespaces:create", { name: "team" });
  const password = "a long secret";
  await client.change("users:add", { name: "root", password, roles: ["root"] });
  await client.change("access:enable", {});
  await assert.rejects(client.get("colour"), { code: "UNAUTHENTICATED" });
  const wrong = new Client({ endpoints: address, user: "root", password: "wrong" });
  await assert.rejects(wrong.get("colour"), { code: "UNAUTHENTICATED" });
  const known = new Client({ endpoints: address, user: "root", password, namespace: "team", tls: { ca } });
  assert.equal(await known.get("colour"), undefined);
  await known.lock("jobs/nightly", (held) => known.put("colour", "green", { requireLock: held }));

  // Taking a lock requires no other permission.
  await known.change("roles:add", { name: "locker" });
  const permission = { kind: "locks", prefix: "jobs/", write: true, namespace: "team" };
  await known.change("roles:grant", { name: "locker", permission });
  await known.change("users:add", { name: "ann", password, roles: ["locker"] });
  const ann = new Client({ endpoints: address, user: "ann", password, namespace: "team" });
  await ann.lock("jobs/nightly", { wait: "5s" }, (held) => held.check());
  await ann.lock("jobs/nightly", async (held) => {
    await assert.rejects(ann.put("colour", "red", { requireLock: held }), { code: "DENIED" });
  });
  await assert.rejects(ann.lock("other"), { code: "DENIED" });
  await known.change("users:set-password", { name: "root", password });
});

test("settings never start with their default after a refused certificate, but with their file", async () => {
  const { address, directory, client } = await serve("--auto-tls");
  const file = join(directory, "last-known");
  await client.change("configs:publish", { key: "rate", content: "1" });
  (await client.settings("rate", { file })).close();
  const stranger = new Client({ endpoints: [`https://${address}`, `https://${nowhere}`], timeout: "1s" });

  // Retry, because a busy server may miss the handshake, which is an outage.
  await until("a failed start", async () => {
    const error = await stranger.settings("rate", { default: 0 }).then((it) => it.close(), String);
    return error?.includes("certificate");
  });

  using withFile = await stranger.settings("rate", { default: 0, file });
  assert.deepEqual([withFile.value, withFile.isStale], [1, true]);
});

test("a refused password is read again from its file", async () => {
  const { address, directory, client } = await serve();
  await client.change("users:add", { name: "root", password: "old secret", roles: ["root"] });
  await client.change("access:enable", {});

  const file = join(directory, "password");
  writeFileSync(file, "old secret\n");
  process.env.TENURE_PASSWORD_FILE = file;
  const root = new Client({ endpoints: address, user: "root" });
  delete process.env.TENURE_PASSWORD_FILE;

  await root.change("users:set-password", { name: "root", password: "new secret" });
  await assert.rejects(root.put("colour", "red"), { code: "UNAUTHENTICATED" });
  rmSync(file);
  await assert.rejects(root.put("colour", "red"), { code: "UNAUTHENTICATED" });

  writeFileSync(file, "new secret\n");
  await root.put("colour", "red");
});

test("files that were saved on Windows work, or the error names their encoding", async () => {
  const { address, directory, client } = await serve("--auto-tls");
  const { stdout: pem } = await run(process.env.TENURE as string, ["certs", "ca", "--data-dir", directory]);
  await client.change("users:add", { name: "root", password: "a long secret", roles: ["root"] });
  await client.change("access:enable", {});

  const save = (text: string, encoding: BufferEncoding) => {
    const file = join(directory, `${text.length}.${encoding}`);
    writeFileSync(file, `\uFEFF${text.replaceAll("\n", "\r\n")}`, encoding);
    return file;
  };
  const connect = (passwordEncoding: BufferEncoding, caEncoding: BufferEncoding) => {
    process.env.TENURE_PASSWORD_FILE = save("a long secret\n", passwordEncoding);
    try {
      return new Client({ endpoints: address, user: "root", tls: { ca: save(pem, caEncoding) } });
    } finally {
      delete process.env.TENURE_PASSWORD_FILE;
    }
  };

  await connect("utf8", "utf8").put("colour", "red");
  assert.throws(() => connect("utf16le", "utf8"), /TENURE_PASSWORD_FILE .* utf-8/);
  assert.throws(() => connect("utf8", "utf16le"), /not PEM text in UTF-8/);
});

test("every read in an unknown namespace fails, and not as if its object were absent", async () => {
  const { address } = await serve();
  const client = new Client({ endpoints: address, namespace: "misspelt" });
  const [job, registry] = [client.job({ queue: "a", key: "b" }), client.registry()];

  const reads = [
    () => client.get("a"),
    () => client.list("a"),
    () => client.update("a", () => assert.fail("the key was taken for absent")),
    () => client.watch("a"),
    () => client.watch("a", { existing: true }),
    () => client.getLeader("a"),
    () => client.followLeader("a"),
    () => client.settings("a", { default: 0 }),
    () => client.counter("a").get(),
    () => client.pool("a").available(),
    () => client.pool("a").take("b"),
    () => client.schedule("a").get(),
    () => client.read("queues"),
    () => client.job("1-0").status(),
    () => job.status(),
    () => job.result({ wait: Infinity }),
    () => registry.find("a"),
    () => registry.follow("a"),
    () => client.worker("a", () => {}),
  ];

  for (const read of reads) {
    await assert.rejects(read, { name: "RefusedError", code: "NOT_FOUND", message: /unknown namespace `misspelt`/ });
  }
});
