import { Client, retryableIfRefused, stopSignal } from "tenure-client";
import { sendMail } from "./provider.js";

await new Client().worker("mails", { signal: stopSignal() }, async (job) => {
  await job.step("mail", () => retryableIfRefused(() => sendMail(job.text)));
});
