import { Client, Reject } from "tenure-client";
import { CardError, pay } from "./provider.js";

await new Client().worker("charges", { jobTimeout: "1m" }, async (job) => {
  try {
    await pay(job.text, job.effectKey);
  } catch (error) {
    throw error instanceof CardError ? new Reject(error) : error;
  }
});
