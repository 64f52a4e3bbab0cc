// The endpoints for Stripe's webhooks and for customers. They keep no state.

import { createServer, type IncomingMessage, type Server } from "node:http";
import { buffer } from "node:stream/consumers";

import Stripe from "stripe";
import { InFlightError, NotRetainedError } from "tenure-client";

import { requiredEnv, tenure } from "./config.js";
import { findCustomer, readLedger } from "./database.js";

type Reply = [status: number, text: string];

const OUTCOME_EVENTS = ["payment_intent.succeeded", "payment_intent.payment_failed", "payment_intent.canceled"];

export function createWebServer(): Server {
  const server = createServer(async (request, response) => {
    const [status, text] = await route(request).catch(errorReply);

    // A busy connection would keep a stopping process alive.
    if (!server.listening) response.setHeader("Connection", "close");
    response.writeHead(status).end(`${text}\n`);
  });
  return server;
}

async function route(request: IncomingMessage): Promise<Reply> {
  const target = `${request.method} ${request.url}`;
  if (target === "POST /webhook") return receiveWebhook(request);
  if (target === "GET /ledger") return [200, JSON.stringify(await readLedger(), null, 2)];

  const customer = /^POST \/customers\/(\w+)\/cancel$/.exec(target)?.[1];
  if (customer && (await findCustomer(customer))) return cancel(customer);
  return [404, "not found"];
}

/** Passes a payment's status to its invoice. If this throws, Stripe sends the event again. */
async function receiveWebhook(request: IncomingMessage): Promise<Reply> {
  const signature = request.headers["stripe-signature"] ?? "";
  const event = Stripe.webhooks.constructEvent(await buffer(request), signature, requiredEnv("STRIPE_WEBHOOK_SECRET"));
  if (!OUTCOME_EVENTS.includes(event.type)) return [200, "ignored"];

  const { status, metadata } = event.data.object as Stripe.PaymentIntent;
  if (!metadata.invoice) return [200, "ignored"];

  const invoice = tenure.job({ queue: "invoices", key: metadata.invoice });
  try {
    const outcome = await invoice.send(`webhook-${metadata.round}`, status);

    // After the timeout, the job snoozes between its questions to Stripe. Let it ask now.
    if (outcome === "too-late") await invoice.runNow();
    return [200, outcome];
  } catch (error) {
    if (error instanceof NotRetainedError) return [200, "too-late"];
    throw error;
  }
}

/** The cancellation is a job, so that a crash or an outage cannot leave it half done. */
async function cancel(customer: string): Promise<Reply> {
  const merge = { mergeKey: customer, mergeUntil: "done", onDuplicate: "return" } as const;
  const job = await tenure.enqueue("cancellations", customer, merge);
  try {
    await job.result({ wait: "10s" });
    return [200, "cancelled"];
  } catch (error) {
    if (error instanceof InFlightError) return [202, "pending"];
    throw error;
  }
}

function errorReply(error: unknown): Reply {
  if (error instanceof Stripe.errors.StripeSignatureVerificationError) return [400, "invalid signature"];

  console.error(`a request has failed: ${error}`);
  return [503, "repeat this request"];
}
