import { appendFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Client } from "tenure-client";

const day = new Date().toISOString().slice(0, 10);

await new Client().once({ report: day }, { ttl: "5s", wait: "2h", onUnknown: "retry" }, async () => {
  appendFileSync("reports.log", `machine ${process.argv[2]}\n`); // here you make the report
  await sleep(3000);
});
