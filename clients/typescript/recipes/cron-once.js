// Runs the nightly report once, although three machines have it in their crontab.
//
//     node cron-once.js
//
// If it is killed in the middle, another machine writes the report after 15 seconds. The effect key
// names the report, so the second one replaces the first.

import { Client } from "tenure-client";
import { storeReport } from "./provider.js";

const day = new Date().toISOString().slice(0, 10);

await new Client().once(
  { report: day },
  { scope: "report", wait: "2h", onUnknown: "retry", retryFor: Infinity },
  (attempt) => storeReport(day, attempt.effectKey),
);
