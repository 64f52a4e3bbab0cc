import { Client, JobError, stopSignal } from "tenure-client";

const options = { visibility: "5s", jobTimeout: "1m", signal: stopSignal() };

await new Client().worker("charges", options, async (job) => {
  const response = await fetch(`${process.env.PROVIDER_URL}/charges`, {
    method: "POST",
    headers: { "Content-Type": "application/json", "Idempotency-Key": job.effectKey },
    body: job.text,
    signal: job.signal,
  });
  const reply = await response.text();
  if (response.status === 402) throw new JobError(`the card was declined: ${reply}`, "never");
  if (!response.ok) throw new Error(`the provider responded with ${response.status}`);
});
