// Charges orders in the background.
//
//     node charge-queue.js &
//     tenure queue put charges '{"order": 43, "cents": 1999}' --key order-43
//
// If it is killed in the middle, the job runs again with the same effect key, so the provider
// charges once. Providers forget their keys, often after 24 hours, so look the charge up before you
// redrive an older job.

import { Client, Reject } from "tenure-client";
import { CardError, pay } from "./provider.js";

await new Client().worker("charges", { jobTimeout: "1m" }, async (job) => {
  try {
    await pay(job.text, job.effectKey);
  } catch (error) {
    throw error instanceof CardError ? new Reject(error) : error;
  }
});
