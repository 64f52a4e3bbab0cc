import { appendFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, stopSignal } from "tenure-client";

const client = new Client();
const name = process.argv[2] ?? "unnamed";

await client.leader("scheduler", { value: name, signal: stopSignal() }, async (lead) => {
  appendFileSync("leaders.log", `${name} leads\n`);
  while (!lead.signal.aborted) {
    await client.put("plan", `made by ${name}`, { requireLock: lead }); // here you start what is due
    await sleep(500);
  }
});
