import { Client, Reject, stopSignal } from "tenure-client";
import { CardError, pay } from "./provider.js";

await new Client().worker("charges", { jobTimeout: "1m", signal: stopSignal() }, async (job) => {
  try {
    await pay(job.text, job.effectKey);
  } catch (error) {
    throw error instanceof CardError ? new Reject(error) : error;
  }
});
