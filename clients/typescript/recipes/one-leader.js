// Runs a scheduler on one machine at a time.
//
//     node one-leader.js
//
// If it is killed, the next candidate leads after 15 seconds, or at once after SIGTERM.

import { appendFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, stopSignal } from "tenure-client";

const client = new Client();
const name = process.argv[2] ?? "unnamed";

await client.runAsLeader("scheduler", { value: name, signal: stopSignal() }, async (term) => {
  appendFileSync("leaders.log", `${name} leads\n`);
  while (!term.signal.aborted) {
    // Here you start what is due. A loss or an outage ends only this term.
    await client.put("plan", `made by ${name}`);
    await sleep(500);
  }
});
