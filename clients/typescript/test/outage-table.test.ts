// What counts as an outage, by the table that all clients share.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import net from "node:net";
import { test } from "node:test";

import { Client, InvalidError, LostError, UnknownError } from "tenure-client";

import { internal } from "./patience.js";
import { nowhere } from "./server.js";

const { isOutage, refused } = internal("transport/errors");
const table = JSON.parse(
  readFileSync(new URL("../../../../tests/clients/conformance/outages.json", import.meta.url), "utf8"),
);

const errorAt = (endpoints: string, timeout: `${number}s`) =>
  new Client({ endpoints, timeout }).get("any").catch((error: unknown) => error);

test("each kind of error is an outage if the table says so", async (t) => {
  const BAD_CERTIFICATE_ALERT = Buffer.from([21, 3, 3, 0, 2, 2, 42]);
  const refuser = net.createServer((socket) => {
    socket.on("error", () => {}).once("data", () => socket.end(BAD_CERTIFICATE_ALERT));
  });
  await once(refuser.listen(0, "127.0.0.1"), "listening");
  t.after(() => refuser.close());

  const examples: Record<string, unknown> = {
    unavailable: await errorAt(nowhere, "0.1s"),
    unknown: new UnknownError("put", "no response in time"),
    certificate: await errorAt(`https://127.0.0.1:${(refuser.address() as net.AddressInfo).port}`, "2s"),
    lost: new LostError("`report`", "it was taken away"),
    invalid: new InvalidError("no name"),
    foreign: new DOMException("too slow", "TimeoutError"),
  };

  for (const { kind, outage } of table.errors) {
    assert(examples[kind] instanceof Error, `${kind} needs an example`);
    assert.equal(isOutage(examples[kind]), outage, kind);
  }
});

test("so is each refusal", () => {
  const { outage, other } = table.refusals;

  const outages = [...outage, ...other].filter((code) => isOutage(refused({ code, facts: {} })));

  assert.deepEqual(outages, outage);
});
