// Which changes forbid a later wait, by the table that all clients share.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";

import { repeatsOf } from "../src/jobs/repeats.js";

const table: Record<"harmless" | "repeats" | "by_arguments", string[]> = JSON.parse(
  readFileSync(new URL("../../../../tests/clients/conformance/repeats.json", import.meta.url), "utf8"),
);

const verdicts = (path: string, body: object) =>
  repeatsOf(path, body).map((repeat) => ("method" in repeat ? "keyed" : "repeats"));

const keyedJobs = { queue: "mails", jobs: [{ key: "7" }] };
/** For each call whose arguments decide: some arguments, and what they amount to. */
const BY_ARGUMENTS: Record<string, [object, string[]][]> = {
  "/v1/idempotency:begin": [
    [{ key: "7" }, ["keyed"]],
    [{ key: "7", job_id: "1-0" }, []],
  ],
  "/v1/idempotency:once": [[{ key: "7" }, ["keyed"]]],
  "/v1/queues:enqueue": [
    [keyedJobs, ["keyed"]],
    [{ jobs: [{}] }, ["repeats"]],
  ],
  "/v1/reservations:reserve": [
    [{ key: "7" }, ["keyed"]],
    [{ confirm: true }, ["repeats"]],
    [{}, []],
  ],
  "/v1/txn:run": [
    [{ then: [{ put: {} }, { delete: {} }, { range: {}, counter_add: undefined }] }, []],
    [{ then: [{ lock_release: {} }, { session_end: {} }, { job_ack: {} }] }, []],
    [{ then: [{ idempotency_complete: {} }, { schedule_put: {} }] }, []],
    [{ then: [{ job_enqueue: keyedJobs }, { once: { record: {} } }] }, ["keyed", "keyed"]],
    [{ then: [{ config_publish: {} }], otherwise: [{ pool_return: {} }] }, ["repeats", "repeats"]],
    [{ then: [{ txn: { otherwise: [{ schedule_run: {} }] } }] }, ["repeats"]],
    [{ then: [{ rocket_launch: {} }, { launch: {} }] }, ["repeats", "repeats"]],
  ],
};

test("each call counts as the table says", () => {
  assert.deepEqual(Object.keys(table), ["harmless", "repeats", "by_arguments"]);

  for (const path of table.harmless) assert.deepEqual(verdicts(path, { key: "7" }), [], path);
  for (const path of table.repeats) assert.deepEqual(verdicts(path, { key: "7" }), ["repeats"], path);
});

test("the arguments decide for the other calls", () => {
  for (const path of table.by_arguments) {
    const examples = BY_ARGUMENTS[path];
    assert(examples, `${path} needs examples`);
    for (const [body, expected] of examples) assert.deepEqual(verdicts(path, body), expected, JSON.stringify(body));
  }
});

test("an unknown call counts as repeating", () => {
  assert.deepEqual(verdicts("/v1/rockets:launch", {}), ["repeats"]);
});
