"""Replaces the module of the Python recipes with Stripe's library and smtplib."""

import os
import smtplib

import stripe

CardError = stripe.CardError
TIMEOUT = float(os.environ["PROVIDER_TIMEOUT"])
client = stripe.StripeClient(
    "sk_test_1",
    base_addresses={"api": os.environ["PROVIDER"]},
    http_client=stripe.RequestsClient(timeout=TIMEOUT),
    max_network_retries=0,  # so that every fault reaches the recipe
)


def pay(order, key):
    payment = {"amount": 1999, "currency": "eur", "confirm": True, "description": order}
    return client.v1.payment_intents.create(payment, {"idempotency_key": key})


def send_mail(order):
    with smtplib.SMTP("127.0.0.1", int(os.environ["SMTP_PORT"]), "localhost", TIMEOUT) as server:
        server.sendmail("shop@example.org", "ann@example.org", f"Subject: Order {order}\n\nThank you.")
