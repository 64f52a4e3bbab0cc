"""A simulated bank and mail service, with the faults of real ones."""

import json
import threading
import time
from collections import Counter
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

from django.conf import settings


@dataclass(frozen=True)
class Transfer:
    id: str
    account: str
    cents: int


class Provider:
    """`faults` says what goes wrong with the transfers to an account:

    - `closed`: the bank declines them.
    - `loses-one-response`, `loses-responses`: it makes the transfer, but the connection breaks.
    - `loses-requests`: the connection breaks, and it makes no transfer.
    - `late`: the connection breaks, and it makes the transfer just after a lookup has found nothing.
    """

    def __init__(self):
        self.faults = {}
        self.is_down = False
        self.log = lambda line: None
        # Gets a target such as `POST /mails`, and the body, after a request is carried out.
        self.before_response = lambda target, body: None

        # By idempotency key.
        self.transfers = {}
        self.mails = {}
        self.events = Counter()

        self._requests = Counter()
        self._late = {}
        self._lock = threading.Lock()

        self._server = Server(("127.0.0.1", 0), Handler)
        self._server.provider = self
        self.url = f"http://127.0.0.1:{self._server.server_port}"

    def __enter__(self):
        threading.Thread(target=self._server.serve_forever, args=[0.02], daemon=True).start()
        return self

    def __exit__(self, *error):
        self._server.shutdown()
        self._server.server_close()

    def subjects(self, prefix):
        with self._lock:
            return [mail["subject"] for mail in self.mails.values() if mail["subject"].startswith(prefix)]

    def respond(self, method, path, key, body):
        """Returns a status and a body, or `None` to break the connection."""
        with self._lock:
            if self.is_down:
                self.events[f"{method} in an outage"] += 1
                return 503, {"error": "try again later"}

            if method == "GET":
                response = self._find_transfer(key)
            elif path == "/mails":
                response = self._send_mail(key, body)
            else:
                response = self._request_transfer(key, body)

        self.before_response(f"{method} {path}", body)
        return response

    def _send_mail(self, key, mail):
        if key in self.mails:
            self.events["repeated mail"] += 1
        else:
            self.mails[key] = mail
            self.log(f"mail to {mail['to']}: {mail['subject']}")
        return 200, {}

    def _request_transfer(self, key, order):
        account = order["account"]
        fault = self.faults.get(account)
        self._requests[key] += 1

        if fault == "closed":
            self.events["decline"] += 1
            self.log(f"bank: declines the transfer to {account}")
            return 402, {"error": "the account is closed"}
        if fault == "loses-requests":
            self.events["lost request"] += 1
            return None
        if fault == "late":
            self._late.setdefault(key, (order, time.monotonic() + settings.TRANSFER_TIME_MAX))
            return None

        transfer = self._make_transfer(key, order)
        if fault == "loses-responses" or (fault == "loses-one-response" and self._requests[key] == 1):
            self.events["lost response"] += 1
            self.log(f"bank: loses its response about {account}")
            return None
        return 200, {"id": transfer.id}

    def _make_transfer(self, key, order):
        if key not in self.transfers:
            self.transfers[key] = Transfer(f"tr_{len(self.transfers) + 1}", order["account"], order["cents"])
            self.log(f"bank: transfers {order['cents'] / 100:,.2f} EUR to {order['account']}")
        return self.transfers[key]

    def _find_transfer(self, key):
        if key in self._late and key not in self.transfers:
            order, due = self._late[key]
            self._make_transfer(key, order)

            # Even a late transfer keeps the bank's time limit.
            if time.monotonic() < due:
                self.events["transfer after a lookup"] += 1
                return 200, {"id": None}

        transfer = self.transfers.get(key)
        return 200, {"id": transfer.id if transfer else None}


class Server(ThreadingHTTPServer):
    request_queue_size = 128


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        url = urlsplit(self.path)
        [key] = parse_qs(url.query)["key"]
        self.send(self.server.provider.respond("GET", url.path, key, None))

    def do_POST(self):
        length = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(length)

        # A worker can be killed in the middle of its request.
        if body and len(body) == length:
            key = self.headers["Idempotency-Key"]
            self.send(self.server.provider.respond("POST", self.path, key, json.loads(body)))

    def send(self, response):
        if response is None:
            return

        status, body = response
        text = json.dumps(body).encode()
        try:
            self.send_response(status)
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text)
        except ConnectionError:
            pass  # The worker was killed.

    def log_message(self, *args):
        pass
