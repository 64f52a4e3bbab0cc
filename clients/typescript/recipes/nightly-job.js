// Makes the nightly report on one machine at a time.
//
//     node nightly-job.js ann
//
// If it is killed, another machine gets the lock after 15 seconds, or at once after SIGTERM. If it
// was only frozen, its write is refused when it wakes up.

import { setTimeout as sleep } from "node:timers/promises";
import { Client, stopSignal } from "tenure-client";

const client = new Client();
const options = { wait: "1h", signal: stopSignal() };

await client.lock("jobs/nightly", options, async (held) => {
  console.log("making the report");
  await sleep(3000, undefined, { signal: held.signal }); // here you make the report
  await client.put("report", `made by ${process.argv[2]}`);
  console.log("done");
});
