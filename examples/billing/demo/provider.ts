// Simulates Stripe's PaymentIntents and webhooks, and a mail service. It records what it does, so
// that tests do not have to believe the application.
//
//   requires_confirmation -> processing -> succeeded
//                                       -> requires_payment_method (failed)
//
// A payment can be cancelled before it is confirmed, and after it has failed.

import { setTimeout } from "node:timers/promises";

import Stripe from "stripe";

import type { Customer } from "../src/database.js";
import { apiError, type ApiRequest, type ApiResponse, IdempotencyKeys, serveApi } from "./http.js";

const WEBHOOK_SECRET = "whsec_example";
const WEBHOOK_RETRY_MS = 1000;

/** What happens to the charges of one customer. */
export interface Behaviour {
  /** The outcome of each charge; later ones succeed. `decline` is immediate, and `fail` is not. */
  outcomes?: ("succeed" | "decline" | "fail")[];
  /** An `early` webhook arrives before the response to the charge. Default: `once`. */
  webhook?: "once" | "twice" | "early" | "late" | "never";
  /** A charge is `processing` until this function returns. */
  processing?: () => Promise<unknown>;
}

export interface Payment {
  id: string;
  object: "payment_intent";
  amount: number;
  customer: string;
  payment_method: string | null;
  metadata: { invoice: string; round: string };
  status: Stripe.PaymentIntent.Status;
}

export class Provider {
  readonly payments = new Map<string, Payment>();
  /** One entry for each time that a bank was asked for money, in order. */
  readonly charges: Payment[] = [];
  readonly mails: Record<string, string>[] = [];
  /** Each webhook, with the application's reply unless it was never sent. */
  readonly webhooks: { payment: Payment; mode: Behaviour["webhook"]; reply?: string }[] = [];
  readonly paymentKeys = new IdempotencyKeys();
  readonly mailKeys = new IdempotencyKeys();
  refusedRequests = 0;
  undeliveredWebhooks = 0;

  webhookUrl = "";
  lateWebhookMs = 5000;
  isDown = false;
  log: (line: string) => void = () => {};
  /** These hooks can delay a request or its response, or lose it by throwing. */
  beforeRequest?: (request: ApiRequest) => unknown;
  beforeResponse?: (request: ApiRequest) => unknown;

  readonly #behaviours = new Map<string, Behaviour>();
  #events = 0;

  /** Starts to serve, and points this process and its children to the provider. */
  async start(): Promise<void> {
    const url = await serveApi((request) => this.#handle(request));
    process.env.STRIPE_URL = url;
    process.env.STRIPE_KEY = "sk_test_example";
    process.env.STRIPE_WEBHOOK_SECRET = WEBHOOK_SECRET;
    process.env.MAIL_URL = `${url}/mails`;
  }

  /** Returns the record for the application's database. */
  addCustomer(id: string, behaviour: Behaviour = {}): Customer {
    this.#behaviours.set(id, behaviour);
    return { id, email: `${id}@example.com`, paymentMethod: `pm_${id}`, isSubscribed: true };
  }

  chargesOf(customer: string): Payment[] {
    return this.charges.filter((payment) => payment.customer === customer);
  }

  subjectsOf(customer: string): string[] {
    return this.mails.filter(({ to }) => to.startsWith(`${customer}@`)).map(({ subject }) => subject);
  }

  async #handle(request: ApiRequest): Promise<ApiResponse> {
    await this.beforeRequest?.(request);
    if (this.isDown) {
      this.refusedRequests += 1;
      return apiError(503, "api_error", "Try again later.");
    }

    const keys = request.target === "POST /mails" ? this.mailKeys : this.paymentKeys;
    const response = await keys.run(request, () => this.#route(request));
    await this.beforeResponse?.(request);
    return response;
  }

  async #route({ target, fields }: ApiRequest): Promise<ApiResponse> {
    if (target === "POST /mails") return this.#sendMail(fields);
    if (target === "POST /v1/payment_intents") return this.#create(fields);
    if (target === "GET /v1/payment_intents") return this.#list(fields.customer);

    const [, id = "", action] = /payment_intents\/(\w+)(?:\/(confirm|cancel))?$/.exec(target) ?? [];
    const payment = this.payments.get(id);
    if (!payment) return apiError(404, "invalid_request_error", "No such payment_intent.", "resource_missing");
    if (!action) return [200, payment];

    const isOpen = ["requires_confirmation", "requires_payment_method"].includes(payment.status);
    if (!isOpen) return unexpectedState(payment);
    return action === "confirm" ? this.#confirm(payment, fields) : this.#cancel(payment);
  }

  #sendMail(fields: Record<string, string>): ApiResponse {
    this.mails.push(fields);
    this.log(`mail to ${fields.to}: ${fields.subject}`);
    return [200, {}];
  }

  async #create(fields: Record<string, string>): Promise<ApiResponse> {
    const payment: Payment = {
      id: `pi_${this.payments.size + 1}`,
      object: "payment_intent",
      amount: Number(fields.amount),
      customer: fields.customer,
      payment_method: fields.payment_method,
      metadata: { invoice: fields["metadata[invoice]"], round: fields["metadata[round]"] },
      status: "requires_confirmation",
    };
    this.payments.set(payment.id, payment);
    return fields.confirm === "true" ? this.#confirm(payment, fields) : [200, payment];
  }

  #list(customer: string): ApiResponse {
    const data = [...this.payments.values()].filter((payment) => payment.customer === customer);
    return [200, { object: "list", data: data.reverse(), has_more: false }];
  }

  async #confirm(payment: Payment, fields: Record<string, string>): Promise<ApiResponse> {
    payment.payment_method = fields.payment_method ?? payment.payment_method;
    if (!payment.payment_method) return unexpectedState(payment);

    const { outcomes = [], webhook, processing = () => pause(20) } = this.#behaviours.get(payment.customer) ?? {};
    const outcome = outcomes[this.chargesOf(payment.customer).length] ?? "succeed";
    this.charges.push(payment);
    payment.status = "processing";

    const finish = () => (outcome === "succeed" ? this.#succeed(payment) : this.#fail(payment));
    if (webhook === "early") await finish();
    else if (outcome === "decline") void finish();
    else void processing().then(finish);

    if (outcome === "decline") return apiError(402, "card_error", "Your card was declined.", "card_declined");
    return [200, payment];
  }

  #succeed(payment: Payment): Promise<void> {
    payment.status = "succeeded";
    this.log(`charged ${payment.metadata.invoice}`);
    return this.#publish("payment_intent.succeeded", payment);
  }

  #fail(payment: Payment): Promise<void> {
    payment.status = "requires_payment_method";
    payment.payment_method = null;
    this.log(`declined ${payment.metadata.invoice}`);
    return this.#publish("payment_intent.payment_failed", payment);
  }

  #cancel(payment: Payment): ApiResponse {
    payment.status = "canceled";
    void this.#publish("payment_intent.canceled", payment);
    return [200, payment];
  }

  async #publish(type: Stripe.Event.Type, payment: Payment): Promise<void> {
    const mode = this.#behaviours.get(payment.customer)?.webhook ?? "once";
    if (mode === "never") {
      this.webhooks.push({ payment, mode });
      return;
    }

    this.#events += 1;
    const payload = JSON.stringify({ id: `evt_${this.#events}`, object: "event", type, data: { object: payment } });
    const copies = mode === "twice" ? 2 : 1;
    this.undeliveredWebhooks += copies;

    if (mode === "late") await pause(this.lateWebhookMs);
    for (let copy = 0; copy < copies; copy++) {
      const reply = await this.#deliver(payload);
      this.webhooks.push({ payment, mode, reply });
      this.undeliveredWebhooks -= 1;
    }
  }

  /** Sends an event until the application accepts it, and returns the reply. */
  async #deliver(payload: string): Promise<string> {
    for (;;) {
      const signature = Stripe.webhooks.generateTestHeaderString({ payload, secret: WEBHOOK_SECRET });
      const request = { method: "POST", headers: { "Stripe-Signature": signature }, body: payload };
      try {
        const response = await fetch(this.webhookUrl, request);
        const reply = await response.text();
        if (response.ok) return reply.trim();
      } catch {
        // The application is down.
      }
      await pause(WEBHOOK_RETRY_MS);
    }
  }
}

function unexpectedState({ status }: Payment): ApiResponse {
  const message = `This PaymentIntent has a status of ${status}.`;
  return apiError(400, "invalid_request_error", message, "payment_intent_unexpected_state");
}

function pause(ms: number): Promise<void> {
  return setTimeout(ms, undefined, { ref: false });
}
