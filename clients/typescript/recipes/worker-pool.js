// Sends mails from a queue, and never sends one twice.
//
//     node worker-pool.js &
//     tenure queue put mails ada@example.org
//
// If it is killed in the middle, the mail has an unknown outcome, so the job needs a decision. If
// the mail server refuses the mail, the job is retried.

import { Client, retryableIfRefused } from "tenure-client";
import { sendMail } from "./provider.js";

await new Client().worker("mails", async (job) => {
  await job.step("mail", () => retryableIfRefused(() => sendMail(job.text)));
});
