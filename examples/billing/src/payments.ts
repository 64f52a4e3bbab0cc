// The calls to Stripe. Each is safe to repeat, even days later.
//
// Idempotency keys alone would not ensure that, because Stripe may forget them after 24 hours. So a
// payment is created in one step, and confirmed in the next. Creating it moves no money, and it
// succeeds at most once, however often it is confirmed.

import Stripe from "stripe";
import { Snooze } from "tenure-client";

import { requiredEnv, WEBHOOK_TIMEOUT } from "./config.js";
import { getCustomer, type Invoice, isSubscribed } from "./database.js";

const { StripeAPIError, StripeCardError, StripeConnectionError, StripeError, StripeRateLimitError } = Stripe.errors;

/** A payment with any other status has not begun, or has failed. */
const NOT_CANCELLABLE = ["processing", "succeeded", "canceled"];

/** Creates a payment without charging it, and returns its id. */
export async function preparePayment(invoice: Invoice, round: number, key: string): Promise<string> {
  const { paymentMethod } = await getCustomer(invoice.customer);
  const fields = {
    amount: invoice.cents,
    currency: "eur",
    customer: invoice.customer,
    payment_method: paymentMethod,
    metadata: { invoice: invoice.id, round },
  };

  // The customer may change cards before a repeat, and Stripe refuses a key with other fields.
  const idempotencyKey = `${key}-${paymentMethod}`;
  const payment = await paymentIntents().create(fields, { idempotencyKey }).catch(snoozeInOutage);
  return payment.id;
}

/** Begins the charge, or else cancels the payment. A webhook reports the outcome of either. */
export async function chargeIfSubscribed(invoice: Invoice, id: string, idempotencyKey: string): Promise<void> {
  if (!(await isSubscribed(invoice.customer))) {
    await cancelIfPossible(id);
    return;
  }

  try {
    await paymentIntents().confirm(id, { off_session: true }, { idempotencyKey });
  } catch (error) {
    if (error instanceof StripeCardError || isUnexpectedState(error)) return;
    snoozeInOutage(error);
  }
}

/** Returns a status that can no longer change. Snoozes the job while the bank has not decided. */
export async function closePayment(id: string): Promise<"succeeded" | "canceled"> {
  const status = await cancelIfPossible(id);
  if (status === "succeeded") return "succeeded";
  if (status === "canceled") return "canceled";
  throw new Snooze(WEBHOOK_TIMEOUT);
}

/** Ensures that this payment begins no further charge, and returns its status. */
export async function cancelIfPossible(id: string): Promise<Stripe.PaymentIntent.Status> {
  try {
    const { status } = await paymentIntents().retrieve(id);
    if (NOT_CANCELLABLE.includes(status)) return status;

    return (await paymentIntents().cancel(id)).status;
  } catch (error) {
    // The payment has changed between the two calls, so look again in a moment.
    if (isUnexpectedState(error)) throw new Snooze();
    snoozeInOutage(error);
  }
}

/** The payments for a customer's invoices. Stripe's search would miss the newest ones. */
export async function listPayments(customer: string): Promise<Stripe.PaymentIntent[]> {
  const pages = paymentIntents().list({ customer });
  const payments = await pages.autoPagingToArray({ limit: 10_000 }).catch(snoozeInOutage);
  return payments.filter(({ metadata }) => metadata.invoice);
}

/** Whether another call has confirmed or cancelled the payment first. */
function isUnexpectedState(error: unknown): boolean {
  return error instanceof StripeError && error.code === "payment_intent_unexpected_state";
}

/**
 * A snooze uses no attempt, so an invoice outlasts any outage. It runs the step again although the
 * call may have arrived, so use it like this only for calls that are safe to repeat.
 */
function snoozeInOutage(error: unknown): never {
  const isOutage = [StripeConnectionError, StripeAPIError, StripeRateLimitError].some((kind) => error instanceof kind);
  if (!isOutage) throw error;

  console.warn(`Stripe is unavailable: ${error}`);
  throw new Snooze();
}

let stripe: Stripe | undefined;

function paymentIntents(): Stripe["paymentIntents"] {
  const url = new URL(requiredEnv("STRIPE_URL"));
  stripe ??= new Stripe(requiredEnv("STRIPE_KEY"), {
    protocol: url.protocol === "http:" ? "http" : "https",
    host: url.hostname,
    port: url.port || 443,
    timeout: 20_000,
    maxNetworkRetries: 0,
  });
  return stripe.paymentIntents;
}
