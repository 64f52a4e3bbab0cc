"""The outside world of a cell: a provider that counts effects, over plain HTTP, Stripe's API or SMTP.

The imitation of Stripe responds with a 409 while a request with the same key is running. Unlike
Stripe, it does not repeat a 500 for that key. The mail server holds its reply at the end of the
data. Its `refusal` is a 554, and for `error-after` it hangs up.
"""

import collections
import concurrent.futures
import contextlib
import http.server
import json
import socketserver
import threading

from recipes import DECLINED, KEYED, UNKEYED, Job

STRIPE_RESPONSES = {
    200: {"id": "pi_1", "object": "payment_intent", "amount": 1999, "currency": "eur", "status": "succeeded"},
    402: {"error": {"type": "card_error", "code": "card_declined", "message": "Your card was declined."}},
    409: {"error": {"type": "invalid_request_error", "code": "idempotency_key_in_use", "message": "In progress."}},
    429: {"error": {"type": "invalid_request_error", "code": "rate_limit", "message": "Too many requests."}},
    500: {"error": {"type": "api_error", "message": "An unknown error occurred."}},
}
# SMTP has no reply for an error after the effect, so the server hangs up instead.
SMTP_REPLIES = {200: "250 Queued", 429: "554 Too many mails"}


class Provider(http.server.ThreadingHTTPServer):
    """Counts the effects of each step. The first call of `step` waits until the mishap has set
    `first_status`. In a recipe without steps, all calls belong to the step `None`."""

    def __init__(self, recipe, step):
        super().__init__(("127.0.0.1", 0), ProviderRequest)
        self.url, self.step = f"http://127.0.0.1:{self.server_port}", step
        self.kinds = recipe.all_steps() if isinstance(recipe, Job) else {None: KEYED if recipe.has_keys else UNKEYED}
        self.calls, self.effects, self.lock = [], [], threading.Lock()
        # How many of the effects are so old that their keys are forgotten.
        self.forgotten = 0
        self.first_status = concurrent.futures.Future()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def take_effect(self, step, key):
        if self.kinds.get(step) == DECLINED:
            return
        with self.lock:
            if not (self.kinds.get(step) == KEYED and key and (step, key) in self.effects[self.forgotten :]):
                self.effects.append((step, key))

    def forget_keys(self):
        self.forgotten = len(self.effects)

    def counts(self):
        return collections.Counter(step for step, _ in self.effects)

    def status(self, action, key):
        step = None if None in self.kinds else action
        with self.lock:
            is_first = step == self.step and not self.calls
            if is_first:
                self.calls.append(key)

        if is_first:
            status = self.first_status.result()
        else:
            self.take_effect(step, key)
            status = 200
        return 402 if status == 200 and self.kinds.get(step) == DECLINED else status


class ProviderRequest(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, body = self.call_stripe() if self.path == "/v1/payment_intents" else self.call_plain()
        if status:
            with contextlib.suppress(ConnectionError):
                self.wfile.write(b"HTTP/1.0 %d \r\nContent-Length: %d\r\n\r\n%s" % (status, len(body), body))

    def call_plain(self):
        action, _, key = self.path[1:].partition("?")
        status = 200 if action == "find" else self.server.status(action, key)
        has_receipt = status == 200 and any(key == it for _, it in self.server.effects)
        return status, b"receipt" if has_receipt else b""

    def call_stripe(self):
        key = self.headers.get("Idempotency-Key", "")
        is_in_use = key in self.server.calls and not self.server.first_status.done()
        status = 409 if is_in_use else self.server.status("charge", key)
        return status, json.dumps(STRIPE_RESPONSES.get(status)).encode()


class MailServer(socketserver.ThreadingTCPServer):
    """Passes each mail to the provider, as a call of the step `mail`."""

    daemon_threads = True

    def __init__(self, provider):
        super().__init__(("127.0.0.1", 0), MailSession)
        self.provider = provider
        threading.Thread(target=self.serve_forever, daemon=True).start()


class MailSession(socketserver.StreamRequestHandler):
    def handle(self):
        with contextlib.suppress(ConnectionError):
            reply = "220 Ready"
            while reply:
                self.wfile.write(f"{reply}\r\n".encode())
                reply = self.next_reply()

    def next_reply(self):
        verb = self.rfile.readline()[:4].upper()
        if verb != b"DATA":
            return {b"": None, b"QUIT": "221 Bye"}.get(verb, "250 OK")

        self.wfile.write(b"354 Go ahead\r\n")
        for line in self.rfile:
            if line == b".\r\n":
                return SMTP_REPLIES.get(self.server.provider.status("mail", ""))
        return None
