import { Client, JobError, stopSignal } from "tenure-client";
import { chargeIdempotently } from "./provider.js";

await new Client().worker("charges", { jobTimeout: "1m", signal: stopSignal() }, async (job) => {
  const isPaid = await chargeIdempotently(job.text, job.effectKey);
  if (!isPaid) throw new JobError("the card was declined", "never");
});
