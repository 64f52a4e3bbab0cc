// Charges orders in the background.
//
//     node charge-queue.js &
//     tenure queue put charges '{"order": 43, "cents": 1999}' --key order-43
//
// If it is killed in the middle, the step runs again with the same effect key, so the provider
// charges once. After 23 hours, the job waits for a decision instead, because providers forget
// their keys. A declined card makes the job dead.

import { Client } from "tenure-client";
import { CardError, pay } from "./provider.js";

await new Client().worker("charges", { jobTimeout: "1m" }, async (job) => {
  await job.step("charge", { onUnknown: "retry", failsWith: CardError }, () => pay(job.text, job.effectKey));
});
