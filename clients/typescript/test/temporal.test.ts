// The durations and instants of `Temporal`, wherever the client takes a duration or a date.

import assert from "node:assert/strict";
import { test } from "node:test";

import { internal } from "./patience.js";
import { deliverWith } from "./deliver.js";
import { serve } from "./server.js";

const { client } = await serve();
const deliver = deliverWith(client);
const { millis } = internal("transport/duration");

const tomorrow = Temporal.Now.instant().add({ hours: 24 });

test("a duration counts all of its units", () => {
  assert.equal(millis(Temporal.Duration.from("P1W1DT1H1M1.0026S"), "ttl"), millis("1w1d1h1m1s3ms", "ttl"));
});

test("a duration without a fixed length, or a negative one, is refused", async () => {
  for (const [text, message] of Object.entries({
    P1M: /no fixed length/,
    P1Y: /no fixed length/,
    "-PT1S": /negative/,
  })) {
    const call = client.enqueue("refused", "", { delay: Temporal.Duration.from(text) });

    await assert.rejects(call, { name: "InvalidError", message });
  }
});

test("a job is enqueued for an instant", async () => {
  for (const at of [tomorrow, tomorrow.toZonedDateTimeISO("Asia/Tokyo")]) {
    const { id } = await client.enqueue("later", "", { at });

    const { job } = await client.read<any>("jobs:get", { id });
    assert.deepEqual([job.state, Math.round(job.remaining_ms / 3_600_000)], ["scheduled", 24]);
  }
});

test("a time without a zone is refused", async () => {
  const at = Temporal.Now.plainDateTimeISO() as never;

  await assert.rejects(client.enqueue("refused", "", { at }), {
    name: "InvalidError",
    message: /^at: .*ZonedDateTime/,
  });
  await assert.rejects(client.schedule("any").run({ at }), { name: "InvalidError", message: /^at: / });
});

test("a job sleeps until an instant, and not for a duration that has passed", async () => {
  const { state, waitingFor } = await deliver(await client.enqueue("sleeper", ""), async (job) => {
    await job.sleep("past", tomorrow.until(Temporal.Now.instant()));
    await job.sleepUntil("arrival", tomorrow);
  });

  assert.deepEqual([state, waitingFor], ["sleeping", ["arrival"]]);
});
