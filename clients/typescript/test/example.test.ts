// How to test your own code. `tenureServer` gives each test an empty server.

import assert from "node:assert/strict";
import { test } from "node:test";

import { Client, FencedError, NeedsReconcileError } from "tenure-client";
import { tenureServer } from "tenure-client/testing";

const client = new Client();

async function charge(order: number, pay: (key: string) => unknown) {
  return (await client.once({ charge: order }, { scope: "charge" }, (attempt) => pay(attempt.effectKey))).result;
}

function publishReport(build: () => Promise<string>) {
  return client.lock("report", async (held) => client.put("report", await build(), { requireLock: held }));
}

test("a retry charges once", async (t) => {
  await tenureServer(t);
  const pay = t.mock.fn(() => ({ id: "ch_7" }));
  assert.deepEqual([await charge(43, pay), await charge(43, pay)], [{ id: "ch_7" }, { id: "ch_7" }]);
  assert.equal(pay.mock.callCount(), 1);
});

test("after a crash, someone must reconcile", async (t) => {
  const server = await tenureServer(t);
  await assert.rejects(
    charge(43, () => server.expireAttempt({ charge: 43 })),
    FencedError,
  );
  await assert.rejects(
    charge(43, () => assert.fail("charged twice")),
    NeedsReconcileError,
  );
});

test("nothing is published under a lost lock", async (t) => {
  const server = await tenureServer(t);
  const build = () => server.revokeLock("report").then(() => "stale");
  await assert.rejects(publishReport(build), { code: /FENCED|LOST/ });
  assert.equal(await server.client.get("report"), undefined);
});
