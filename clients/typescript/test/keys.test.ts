// Lists, watches and transactions, beyond what the conformance scenarios can observe.

import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import type { AddressInfo } from "node:net";
import { text } from "node:stream/consumers";
import { test } from "node:test";

import { Client, CompactedError } from "tenure-client";

import { serve } from "./server.js";

const { client, address } = await serve();

test("all pages of a list have one revision", async (t) => {
  // A page ends after 1 MiB.
  for (let i = 0; i < 7; i++) await client.put(`k/m${i}`, "x".repeat(600 << 10));
  const post = (path: unknown, body: string) => fetch(`http://${address}${path}`, { method: "POST", body });
  // Both ends change after every page, and the revision of the first page is compacted.
  let pages = 0;
  const proxy = http.createServer(async (request, response) => {
    const page = await post(request.url, await text(request));
    const value = `${++pages}`;
    await client.transaction({ then: ["k/a", "k/z"].map((key) => ({ put: { key, value } })) });
    if (pages === 1) await post("/v3/kv/compaction", JSON.stringify({ revision: await client.put("other", "") }));
    response.writeHead(page.status, { "content-type": "application/json" }).end(await page.text());
  });
  await once(proxy.listen(0, "127.0.0.1"), "listening");
  t.after(() => proxy.close());
  const all = await new Client({ endpoints: `127.0.0.1:${(proxy.address() as AddressInfo).port}` }).list("k/");
  assert.deepEqual([all.length, all[0]?.value], [9, all[8]?.value]);
  await assert.rejects(client.watch("k/", { fromRevision: 2 }), CompactedError);
});

test("a watch ends without an error when it or its client is closed, or its signal is aborted", async () => {
  for (const how of ["watch", "client", "signal"] as const) {
    const [own, stop] = [new Client({ endpoints: address }), new AbortController()];
    const watch = await own.watch("quiet/", { signal: stop.signal });
    const next = watch.next();
    if (how === "signal") stop.abort();
    else (how === "watch" ? watch : own).close();
    assert((await next).done, how);
  }
});

test("a transaction adds and completes jobs", async () => {
  // The payload must not be checked as if it were a part of the transaction.
  const payload = { record: { key: null } };
  const enqueue = { queue: "tickets", payload, maxAttempts: 3 };
  await client.transaction({
    then: [{ once: { record: { scope: "print", key: { ticket: 7 } }, ops: [{ enqueue }] } }],
  });
  const stop = new AbortController();
  const { done } = await client.worker("tickets", { signal: stop.signal }, async (job) => {
    stop.abort();
    await client.transaction({
      then: [{ ack: job }, { put: { key: `printed/${job.maxAttempts}`, value: job.bytes } }],
    });
  });
  assert.deepEqual([done, (await client.get("printed/3"))?.value], [1, JSON.stringify(payload)]);
});
