// The clock notices a suspension at once, but rarely reads the file that shows it.

import assert from "node:assert/strict";
import { describe, test } from "node:test";

import { Program, serve } from "./server.js";

const { client, address } = await serve();

/** Replaces the machine's three clocks, which then move only when the program says so. */
const PRELUDE = `
  const os = require("node:os");
  const clocks = { awake: 1000, boot: 5000, date: 1e12 };
  let reads = 0;
  process.uptime = () => clocks.awake / 1000;
  Date.now = () => clocks.date;
  os.uptime = () => {
    reads += 1;
    return clocks.boot / 1000;
  };

  const { bootTime } = require("../package/transport/clock.js");
  function advance(changes) {
    const before = bootTime();
    for (const [clock, ms] of Object.entries(changes)) clocks[clock] += ms;
    return Math.round(bootTime() - before);
  }`;

async function outputOf(code: string): Promise<string> {
  const program = new Program(["-e", PRELUDE + code], "impatient", { TENURE_ENDPOINTS: address }, import.meta.dirname);
  assert.equal(await program.ended, 0, program.out);
  return program.out.trim();
}

const skip = process.platform !== "linux" && "only Linux needs a second clock";

describe("the clock", { skip, concurrency: true }, () => {
  const cases: Record<string, [changes: object, expectedMs: number]> = {
    "counts a suspension at the first look": [{ boot: 60_000, date: 60_000 }, 60_000],
    "counts a suspension even if the date was set back": [{ boot: 60_000, date: -3000 }, 60_000],
    "counts a suspension that the date hides, after 10 ms awake": [{ awake: 10, boot: 60_010, date: 10 }, 60_010],
    "ignores a date that was only set": [{ date: 60_000 }, 0],
  };
  for (const [promise, [changes, expectedMs]] of Object.entries(cases)) {
    test(promise, async () => {
      assert.equal(await outputOf(`console.log(String(advance(${JSON.stringify(changes)})));`), `${expectedMs}`);
    });
  }

  test("reads its file only once in 10 ms, however many jobs and steps look at it", async () => {
    await Promise.all(Array.from({ length: 20 }, () => client.enqueue("orders", "")));

    // These 20 jobs take 20 ms on the program's clocks.
    const reads = await outputOf(`
      const { Client } = require("tenure-client");
      const stop = new AbortController();
      const options = { concurrency: 5, visibility: "10m", signal: stop.signal };
      let done = 0;
      reads = 0;
      const working = new Client({ timeout: "1m" }).worker("orders", options, async (job) => {
        for (const name of ["stock", "charge", "mail"]) await job.step(name, { ttl: "10m" }, () => 1);
        advance({ awake: 1, boot: 1, date: 1 });
        if (++done === 20) stop.abort();
      });
      working.then(() => console.log(String(reads)));`);

    assert.equal(reads, "2");
  });
});
