// Mails go through an HTTP service with idempotency keys, so a repeated step sends no second mail.

import { Snooze } from "tenure-client";

import { requiredEnv } from "./config.js";
import { getCustomer, type Invoice } from "./database.js";

/** Snoozes the job while the mail service is unavailable. */
export async function sendMail(invoice: Invoice, subject: string, key: string): Promise<void> {
  const { email } = await getCustomer(invoice.customer);
  const response = await fetch(requiredEnv("MAIL_URL"), {
    method: "POST",
    headers: { "Idempotency-Key": key },
    body: new URLSearchParams({ to: email, subject, text: `Invoice ${invoice.id}` }),
    signal: AbortSignal.timeout(20_000),
  }).catch(snooze);

  const { ok, status } = response;
  if (status >= 500 || status === 429 || status === 409) snooze(`status ${status}`);
  if (!ok) throw new Error(`the mail service responded with status ${status}`);
}

function snooze(reason: unknown): never {
  console.warn(`the mail service is unavailable: ${reason}`);
  throw new Snooze();
}
