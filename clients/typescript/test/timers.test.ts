// The client and its test server under fake timers. Each case needs its own process.

import assert from "node:assert/strict";
import { describe, test } from "node:test";

import { Program } from "./server.js";

const SINON = 'require("@sinonjs/fake-timers")';
const FAKES = {
  "node:test": 'const clock = require("node:test").mock.timers; clock.enable();',
  sinon: `const clock = ${SINON}.install({ toNotFake: ["nextTick"] });`,
};
const IMPORT = `
  const { skip, RENEWAL_MS } = await import("./build/test/patience.js");
  const { Client } = require("tenure-client"), { tenureServer } = require("tenure-client/testing");`;
const CALLS = `
  const server = await tenureServer();
  await server.client.once("invoice", { scope: "work", ttl: "10m" }, async (attempt) => {
    clock.tick(86_400_000);
    attempt.check();
    // The date now stands still. Only a heartbeat can notice that the attempt has been replaced.
    const frozen = server.client.once("frozen", { scope: "work", ttl: "10m" }, async ({ signal }) => {
      await server.expireAttempt("frozen");
      skip(RENEWAL_MS);
      if (!signal.aborted) await require("node:events").once(signal, "abort");
    });
    await assert.rejects(frozen, { code: "FENCED" });
    await assert.rejects(server.client.once("invoice", { scope: "work", wait: "1ms" }, () => {}), { code: "IN_FLIGHT" });
  });
  await server.stop();
  const silent = require("node:net").createServer((socket) => socket.unref()).listen(0, "127.0.0.1").unref();
  await require("node:events").once(silent, "listening");
  const client = new Client({ endpoints: "127.0.0.1:" + silent.address().port, timeout: "50ms" });
  await assert.rejects(client.get("key"), { code: "UNAVAILABLE" });`;

async function succeeds(...steps: string[]): Promise<void> {
  const program = new Program(["-e", `(async () => { ${steps.join("")} console.log("done"); })()`], "impatient", {});
  assert.equal(await program.ended, 0, program.out);
  assert.match(program.out, /^done$/m);
}

describe("fake timers", { concurrency: true }, () => {
  for (const [name, fake] of Object.entries(FAKES)) {
    test(`${name}, installed after the import`, () => succeeds(IMPORT, fake, CALLS));
    test(`${name}, installed before the import`, () => succeeds(fake, IMPORT, CALLS));
  }

  test("a fake nextTick is explained", () => {
    const calls = ["tenureServer()", 'new Client().once("invoice", { scope: "work" }, () => {})'];
    return succeeds(IMPORT, `${SINON}.install();`, ...calls.map((call) => `await assert.rejects(${call}, /toFake/);`));
  });
});
