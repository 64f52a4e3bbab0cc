import { Client, retryableIfRefused } from "tenure-client";
import { sendMail } from "./provider.js";

await new Client().worker("mails", async (job) => {
  await job.step("mail", () => retryableIfRefused(() => sendMail(job.text)));
});
