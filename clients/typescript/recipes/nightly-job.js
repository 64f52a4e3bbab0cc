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
