// Replaces the module of the TypeScript recipes with Stripe's library and Nodemailer.

import nodemailer from "nodemailer";
import Stripe from "stripe";

const { hostname: host, port } = new URL(process.env.PROVIDER);
const timeout = 1000 * process.env.PROVIDER_TIMEOUT;
// The library's own retries would hide most faults from the recipe.
const stripe = new Stripe("sk_test_1", { host, port, protocol: "http", timeout, maxNetworkRetries: 0 });
const mailer = nodemailer.createTransport({ host, port: process.env.SMTP_PORT, socketTimeout: timeout });

export const CardError = Stripe.errors.StripeCardError;

export function pay(order, idempotencyKey) {
  const payment = { amount: 1999, currency: "eur", confirm: true, description: order };
  return stripe.paymentIntents.create(payment, { idempotencyKey });
}

export function sendMail(order) {
  return mailer.sendMail({ from: "shop@example.org", to: "ann@example.org", subject: `Order ${order}` });
}
