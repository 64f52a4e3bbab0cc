// The whole life of an invoice. After each wait or crash, this function runs again from the start,
// and its finished steps and waits return what they have stored.

import type { Job } from "tenure-client";

import { RETRY_AFTER, WEBHOOK_TIMEOUT } from "./config.js";
import { book, endSubscription, type Invoice, isSubscribed } from "./database.js";
import { sendMail } from "./mail.js";
import { chargeIfSubscribed, closePayment, preparePayment } from "./payments.js";

const ROUNDS = 3;

export async function collectInvoice(job: Job): Promise<"paid" | "cancelled" | "unpaid"> {
  const invoice = job.json<Invoice>();

  // Every step is safe to repeat: a call to a provider for 23 hours, and our database at any time.
  const step = <T>(name: string, work: (key: string) => Promise<T>) =>
    job.step(name, { onUnknown: "retry" }, ({ effectKey }) => work(effectKey));
  const databaseStep = <T>(name: string, work: () => Promise<T>) =>
    job.step(name, { onUnknown: "retry", retryFor: Infinity }, work);

  for (let round = 1; round <= ROUNDS; round++) {
    const payment = await step(`prepare-${round}`, (key) => preparePayment(invoice, round, key));
    await step(`charge-${round}`, (key) => chargeIfSubscribed(invoice, payment, key));

    // A timeout is not a decline. Unless the payment has succeeded, Stripe must confirm its end.
    let status = await job.wait<string>(`webhook-${round}`, WEBHOOK_TIMEOUT);
    if (status !== "succeeded") status = await step(`close-${round}`, () => closePayment(payment));

    if (status === "succeeded") {
      await databaseStep("book", () => book(invoice, payment));
      await step("receipt", (key) => sendMail(invoice, "Your receipt", key));
      return "paid";
    }

    const subscribed = await databaseStep(`subscribed-${round}`, () => isSubscribed(invoice.customer));
    if (!subscribed) return "cancelled";

    if (round < ROUNDS) {
      await step(`remind-${round}`, (key) => sendMail(invoice, "Please check your card", key));
      if (await job.wait(`cancellation-${round}`, RETRY_AFTER)) return "cancelled";
    }
  }

  await databaseStep("give-up", () => endSubscription(invoice.customer));
  await step("goodbye", (key) => sendMail(invoice, "Your subscription has ended", key));
  return "unpaid";
}
