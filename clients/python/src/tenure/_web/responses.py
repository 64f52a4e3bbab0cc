"""Responses that replace those of a handler: replays and errors.

A response is stored as the client received it, after all middleware. But a replay starts at the
handler, so it passes that middleware a second time. The middleware gets it without compression and
without the CORS headers of other origins. `restore` then undoes what was added twice.
"""

from __future__ import annotations

import importlib
import json
import logging
import math
import re
from dataclasses import dataclass
from http import HTTPStatus
from wsgiref.util import is_hop_by_hop

from .._transport.core import Json, read_payload
from .._transport.errors import (
    InFlightError,
    MismatchError,
    NeedsReconcileError,
    NotRetainedError,
    RefusedError,
    TenureError,
)

log = logging.getLogger("tenure")

Headers = list[tuple[str, str]]

# The header of a stored response that names the site it was made for. Clients never receive it.
OWNER = "tenure-owner"
# Modules with a function `decompress`. An application that compresses has one of them.
DECODERS = {
    "gzip": ("gzip",),
    "deflate": ("zlib",),
    "br": ("brotli", "brotlicffi"),
    "zstd": ("compression.zstd", "backports.zstd", "pyzstd", "zstandard"),
}
# Middleware cannot change these headers of a replay, because they describe the stored body.
OF_BODY = ("content-type", "content-encoding", "content-length", "transfer-encoding", "etag")


@dataclass
class Response:
    """A response, independent of the framework."""

    status: int
    headers: Headers
    body: bytes = b""

    def values(self, name: str) -> list[str]:
        return [value for other, value in self.headers if other.lower() == name]

    def header(self, name: str) -> str:
        return ", ".join(self.values(name))

    def without(self, *names: str) -> Headers:
        return [(name, value) for name, value in self.headers if name.lower() not in names]


def replay(stored: Json, origin: str, accept_encoding: str) -> tuple[Response, Response]:
    """Returns two forms of a stored response: one for the middleware, and one for the client."""
    response = _valid_response(stored["result"], 500 if stored.get("failed") else 200)
    headers = response.headers
    headers.append(("idempotent-replayed", "true"))
    headers.append(("age", str(int(stored["finished_ms"]) // 1000)))
    headers.append(("idempotency-first-seen", str(int(stored["first_seen_ms"]) // 1000)))

    # The stored CORS headers may be meant for another origin.
    if response.header("access-control-allow-origin") not in ("", "*", origin):
        response.headers = [header for header in headers if not _is_cors(header[0])]

    encoding = response.header("content-encoding").lower()
    if encoding in ("", "identity"):
        return response, response

    # The middleware gets the plain body. The client gets the stored bytes if it accepts them.
    is_accepted = _accepts(accept_encoding, encoding)
    body = _decompress(encoding, response.body)
    if body is None:
        detail = (
            f"the request has run, but its response is stored as {encoding}: accept this encoding"
        )
        if not is_accepted:
            response = problem(409, "result-not-retained", "ask", detail)
        return response, response

    plain = Response(response.status, response.without("content-encoding"), body)
    for_client = response if is_accepted else plain
    return plain, for_client


def _valid_response(result: Json, default_status: int) -> Response:
    """An operator can store any result, and web servers drop the connection if it is not HTTP."""
    status = result["status"] if 200 <= result["status"] <= 599 else default_status
    headers = [
        (one["name"], one["value"].strip(" \t"))
        for one in result["headers"]
        if re.fullmatch(r"[-!#$%&'*+.^_`|~0-9A-Za-z]+", one["name"])
        and re.fullmatch(r"[\t -~\x80-\xff]*", one["value"])
        and one["name"].lower() not in ("content-length", OWNER)
        and not is_hop_by_hop(one["name"])
    ]
    body = b"" if status in (204, 205, 304) else read_payload(result, "body")
    return Response(status, headers, body)


def restore(original: Response, head: Response) -> Response:
    """Combines a replay with the headers that it has after the middleware. If the middleware has
    added a header again, the new value replaces the stored one."""
    headers = [header for header in original.headers if header[0].lower() in OF_BODY]
    spellings = {name.lower(): name for name, _ in original.headers + head.headers}
    for name, spelling in spellings.items():
        if name in OF_BODY:
            continue

        stored = original.values(name)
        values = head.values(name)
        added = values[len(stored) :]
        if added:
            values = stored[: -len(added)] + added
        elif not values:
            values = stored

        if name == "vary":
            # Merge the values into one list without duplicates.
            field_names = re.findall(r"[^\s,]+", ",".join(values))
            values = [", ".join(dict.fromkeys(field_names))]
        headers += [(spelling, value) for value in values]

    if original.status not in (204, 304):
        headers.append(("content-length", str(len(original.body))))
    return Response(original.status, headers, original.body)


def _is_cors(name: str) -> bool:
    return name.lower().startswith("access-control-")


def _accepts(accept_encoding: str, encoding: str) -> bool:
    offers = (offer.partition(";") for offer in accept_encoding.lower().replace(" ", "").split(","))
    is_accepted = {name: not re.fullmatch(r"q=0(\.0*)?", weight) for name, _, weight in offers}
    return is_accepted.get(encoding, is_accepted.get("*", False))


def _decompress(encoding: str, body: bytes) -> bytes | None:
    for module in DECODERS.get(encoding, ()):
        try:
            return bytes(importlib.import_module(module).decompress(body))
        except Exception as error:  # Each compression module raises its own exception types.
            log.debug("%s cannot decompress a stored response: %s", module, error)
    return None


def superseded(head: Response) -> Response:
    """Returns the 409 for an attempt that another one has replaced. `head` has already passed the
    middleware, so its CORS headers are kept."""
    detail = "another attempt took over while this one was running: retry to get its response"
    cors = [header for header in head.headers if _is_cors(header[0]) or header[0].lower() == "vary"]
    return restore(problem(409, "superseded", "same-key", detail, 1), Response(409, cors))


def refusal(error: TenureError) -> Response:
    """The response to a request whose attempt could not begin."""
    if isinstance(error, RefusedError) and "undecided" in error.facts:
        detail = "an earlier request with this key may have done its work: retry later to find out"
        if isinstance(error, InFlightError):
            return problem(409, "in-flight", "same-key", detail, error.retry_after)
        return problem(409, "needs-reconcile", "same-key", detail, 30)

    if isinstance(error, InFlightError):
        detail = "a request with this key is still running: retry later"
        return problem(409, "in-flight", "same-key", detail, error.retry_after)
    if isinstance(error, MismatchError):
        detail = (
            "the key was first used for another request. Use a new key for a new request. If this "
            "is a retry, something in it has changed: with a new key, the work may be done twice"
        )
        return problem(422, "mismatch", "ask", detail)
    if isinstance(error, NeedsReconcileError):
        detail = (
            "an earlier request with this key may have done its work: "
            "someone has to check this, and decide"
        )
        return problem(409, "needs-reconcile", "ask", detail)
    if isinstance(error, NotRetainedError):
        detail = (
            "the request has run, but its response is no longer stored: read what it has changed"
        )
        return problem(409, "result-not-retained", "ask", detail)
    if isinstance(error, RefusedError) and error.code == "INVALID":
        return problem(400, "key-malformed", "new-key", str(error))

    # Only log the error, because it contains internal addresses and names.
    log.warning("a request is refused because its key cannot be checked: %s", error)
    # The message says "this try", because an earlier try may have done the work.
    detail = "the service that stores the keys is unavailable, so this try did nothing"
    after = error.retry_after if isinstance(error, RefusedError) else 1
    return problem(503, "unavailable", "same-key", detail, after)


def problem(
    status: int, kind: str, retry: str, detail: str, after: float | None = None
) -> Response:
    """Returns an RFC 9457 problem response. `retry` specifies what the client should do."""
    body = {
        "type": f"urn:tenure:idempotency:{kind}",
        "title": HTTPStatus(status).phrase,
        "status": status,
        "detail": detail,
        # Without this member, Stripe's SDK for Node takes a refusal for a success.
        "error": {
            "type": "api_error" if status >= 500 else "idempotency_error",
            "code": kind,
            "message": detail,
        },
    }
    headers = [("content-type", "application/problem+json"), ("idempotency-retry", retry)]
    if after is not None:
        headers.append(("retry-after", str(max(1, math.ceil(after)))))
    return Response(status, headers, json.dumps(body).encode())
