"""Servers on loopback for the real libraries of providers."""

import contextlib
import json
import socketserver
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from typing import Any
from urllib.parse import parse_qs

# The status and the error for each payment method. `Stripe` knows a few more faults.
_RESPONSES = {
    "declined": (402, {"type": "card_error", "code": "card_declined", "message": "No funds."}),
    "in use": (409, {"code": "idempotency_key_in_use"}),
    "changed": (400, {"type": "idempotency_error"}),
    "busy": (429, {}),
    "down": (503, {}),
}


@contextlib.contextmanager
def serving(handler: Any) -> Iterator[int]:
    """Runs a server with this request handler during a block, and yields its port."""
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


class Stripe(BaseHTTPRequestHandler):
    """The `payment_method` of a request chooses its response."""

    def do_POST(self) -> None:
        form = parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
        [method] = form["payment_method"]
        if method == "closed":
            return

        status, error = _RESPONSES.get(method, (200, None))
        payment = {"id": "pi_1", "object": "payment_intent", "status": "succeeded"}
        body = json.dumps(payment if error is None else {"error": error}).encode()
        if method == "garbled":
            body = b"<html>"

        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body[:5] if method == "truncated" else body)


def mail_server(stage: str, reply: str) -> Any:
    """An SMTP server with this reply at one stage. If the reply is empty, it hangs up."""
    replies = {"greeting": "220", "EHLO": "250-a\r\n250-STARTTLS\r\n250 AUTH PLAIN"}
    replies.update(AUTH="235", DATA="354", QUIT="221")
    replies.update(dict.fromkeys(stage.split(), reply))

    class Smtp(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            command = "greeting"
            while command and (text := replies.get(command, "250")):
                self.wfile.write(f"{text}\r\n".encode())

                # After 354, the mail follows, up to a line with a single dot.
                line = self.rfile.readline()
                while text == "354" and line not in (b".\r\n", b""):
                    line = self.rfile.readline()
                command = line.decode().upper().partition(" ")[0].strip()

    return Smtp
