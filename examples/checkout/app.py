"""A shop with two lamps: `python app.py [PORT]` starts its server, workers and endpoint."""

import contextlib
import json
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl

import tenure
import tenure.testing

WEEK = 7 * 86400
REFUND_PERIOD = 90 * 86400


def checkout(job):
    order, card = job.key, job.json()["card"]
    stock = tenure.pool("lamps")

    # Each step is safe to retry while the pool, the bank or the queue remembers its key.
    taken = job.step(
        "stock",
        lambda step: stock.take(order, key_retention=REFUND_PERIOD),
        on_unknown="retry",
        retry_for=REFUND_PERIOD,
    )
    if not taken:
        return "sold out"

    try:
        job.step("charge", lambda step: pay(order, card, step.effect_key), on_unknown="retry", fails_with=CardError)
    except tenure.FailedError:
        job.step("restock", lambda step: stock.give_back(order), on_unknown="retry", retry_for=WEEK)
        return "declined"

    job.step(
        "receipt",
        lambda step: tenure.enqueue("mails", order, key=f"receipt-{order}").id,
        on_unknown="retry",
        retry_for=WEEK,
    )
    return "paid"


def mail(job):
    def send(step):
        with tenure.retryable_if_refused():
            send_mail(job.text)

    job.step("mail", send)


def place_order(order, card):
    """Returns an HTTP status and the order's status. A repeat gets the same job."""
    try:
        result = tenure.enqueue("checkouts", {"card": card}, key=order).result(wait=10)
    except tenure.InFlightError:
        return 202, "pending"
    except tenure.InvalidError:
        return 400, "invalid order id"
    except tenure.MismatchError:
        return 422, "another card needs a new order"
    except tenure.JobFailedError, tenure.NotRetainedError:
        return 500, "contact us"
    except tenure.UnavailableError, tenure.StoreUnavailableError, tenure.UnknownError:
        return 503, "repeat this request"
    return {"paid": 200, "declined": 402, "sold out": 409}[result], result


class Endpoint(BaseHTTPRequestHandler):
    def do_POST(self):
        form = dict(parse_qsl(self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()))
        code, status = 400, "post card=... to /orders/ID"
        if self.path.startswith("/orders/") and "card" in form:
            code, status = place_order(self.path.removeprefix("/orders/"), form["card"])
        self.send_response(code)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps({"status": status}).encode() + b"\n")


class CardError(Exception):
    """The bank has declined the card, and charged nothing."""


charged_keys = set()


def pay(order, card, key):
    """Simulates a bank, which charges once for each idempotency key."""
    if card == "declined":
        raise CardError("insufficient funds")
    if key not in charged_keys:
        charged_keys.add(key)
        print(f"bank: charged order {order}")
        if card == "flaky":
            raise TimeoutError("the bank's response was lost")


def send_mail(order):
    print(f"mail: receipt for order {order}")


def main(port="8000"):
    tenure.exit_on_sigterm()
    with tenure.testing.serve() as server:
        tenure.pool("lamps").create(2)
        web = ThreadingHTTPServer(("127.0.0.1", int(port)), Endpoint)
        threading.Thread(target=web.serve_forever, daemon=True).start()
        # Mails have their own worker, so they never delay a checkout.
        threading.Thread(target=tenure.worker("mails", mail).run, daemon=True).start()
        print(f"Tenure is at {server.endpoint}, and the shop at http://127.0.0.1:{web.server_port}", flush=True)
        tenure.worker("checkouts", checkout, concurrency=4).run()


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        main(*sys.argv[1:])
