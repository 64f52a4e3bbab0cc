import { appendFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, stopSignal } from "tenure-client";

const client = new Client();

await client.worker("mails", { visibility: "5s", signal: stopSignal() }, async (job) => {
  const mail = { mail: "welcome", to: job.text };
  await client.once(mail, { ttl: "3s", wait: "10s", onUnknown: "skip" }, async () => {
    appendFileSync("mails.log", `${job.text}\n`); // here you send the mail
    await sleep(1000);
  });
});
