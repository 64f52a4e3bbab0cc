// The worker, and the two jobs around an invoice: the monthly run, and a customer's cancellation.

import { type Job, NotFoundError, NotRetainedError } from "tenure-client";

import { tenure } from "./config.js";
import { endSubscription, type Invoice, listSubscribers } from "./database.js";
import { collectInvoice } from "./invoice.js";
import { cancelIfPossible, listPayments } from "./payments.js";

const PRICE_CENTS = 900;

export const schedule = tenure.schedule("monthly-invoices");

/** Every worker process can call this, because a repeat changes nothing. */
export async function createSchedule(): Promise<void> {
  await schedule.put("0 6 1 * *", "billing-runs", {});
}

export async function runWorker(signal: AbortSignal): Promise<void> {
  const handlers = { "billing-runs": createInvoices, invoices: collectInvoice, cancellations: cancelSubscription };
  await tenure.worker(handlers, { concurrency: 8, signal });
}

/** A customer gets one invoice for each month, however often this runs. Returns the month. */
async function createInvoices(job: Job): Promise<string> {
  // A run that was started by hand has no tick.
  const date = job.scheduledAt ?? new Date();
  const month = await job.step("month", { onUnknown: "retry", retryFor: Infinity }, () =>
    date.toISOString().slice(0, 7),
  );

  for (const customer of await listSubscribers()) {
    const invoice: Invoice = { id: `${customer.id}-${month}`, customer: customer.id, cents: PRICE_CENTS };
    await tenure.enqueue("invoices", invoice, { key: invoice.id, keyRetention: "366d" });
  }
  return month;
}

/**
 * Once this job is done, no charge begins. An invoice creates its payment and then checks the
 * subscription, while this job ends the subscription and then cancels the payments. So at least one
 * of them sees what the other has done.
 *
 * It does not cancel the invoice's job, which must still book a payment that is under way.
 */
async function cancelSubscription(job: Job): Promise<void> {
  const customer = job.text;
  await endSubscription(customer);

  for (const { id, metadata } of await listPayments(customer)) {
    await cancelIfPossible(id);

    try {
      await tenure.job({ queue: "invoices", key: metadata.invoice }).send(`cancellation-${metadata.round}`);
    } catch (error) {
      const hasEndedLongAgo = error instanceof NotRetainedError || error instanceof NotFoundError;
      if (!hasEndedLongAgo) throw error;
    }
  }
}
