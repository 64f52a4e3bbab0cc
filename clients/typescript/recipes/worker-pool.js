import { Client, retryableIfRefused, stopSignal } from "tenure-client";
import { sendMail } from "./provider.js";

const client = new Client();

await client.worker("mails", { signal: stopSignal() }, async (job) => {
  await client.once(job.effectKey, () => retryableIfRefused(() => sendMail(job.text)));
});
