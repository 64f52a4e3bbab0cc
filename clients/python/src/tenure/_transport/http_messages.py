"""HTTP/1.1 requests and responses as bytes. This module does no I/O.

h11 can parse every response, but it is written in Python, and costs much of a call's CPU time. So
if httptools is installed, it parses the usual response, which has a length and arrives in one
piece. Everything else goes to h11, so errors and limits do not depend on what is installed.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Mapping
from types import SimpleNamespace

import h11

from .flows import ApiResponse

try:
    import httptools

    # Another package may have installed an older version, which can miss invalid headers.
    HAS_HTTPTOOLS = not re.match(r"0\.[0-8]\.", httptools.__version__)
except ImportError:
    HAS_HTTPTOOLS = False

HEAD_BYTES_MAX = 64 << 10
BODY_BYTES_MAX = 256 << 20

# httptools also accepts other protocols, and control characters in this line.
_STATUS_LINE = re.compile(rb"HTTP/1\.1 [ -~]*\r\n")
# h11 expects a request before a response. A response to a GET and to a POST are parsed alike.
_ANY_REQUEST = h11.Request(method="GET", target="/", headers=[("host", "")])


class BadRequest(ValueError):
    """The request would not be valid HTTP."""


class BadResponse(OSError):
    """The bytes from the server are not a complete HTTP response."""


def encode_request(host: str, path: bytes, headers: Mapping[str, str], body: bytes) -> bytes:
    """Returns a POST, or a GET if the body is empty. Raises `BadRequest`."""
    fields = (("host", host), *headers.items())
    if not body:
        return _encode_head("GET", path, fields) + b"\r\n"

    head = _encode_head("POST", path, fields)
    return b"%bcontent-length: %d\r\n\r\n%b" % (head, len(body), body)


@functools.lru_cache(maxsize=256)
def _encode_head(method: str, path: bytes, fields: tuple[tuple[str, str], ...]) -> bytes:
    """Checks and encodes the request line and the headers, without the empty line after them."""
    try:
        request = h11.Request(method=method, target=path, headers=list(fields))
        return h11.Connection(h11.CLIENT).send(request).removesuffix(b"\r\n")
    except h11.LocalProtocolError as error:
        raise BadRequest(f"the request is not valid HTTP: {_reason(error)}") from None


class ResponseParser:
    """Parses one response. Interim (1xx) responses and trailers are ignored."""

    def __init__(self) -> None:
        self.keeps_alive = False
        """The response is complete, and the connection can carry another request."""
        self._protocol: h11.Connection | None = None
        self._status = 0
        self._body = bytearray()

    def feed(self, data: bytes) -> ApiResponse | None:
        """Returns the response once it is complete. Empty `data` is the end of the connection.
        Raises `BadResponse`."""
        if self._protocol is None:
            if HAS_HTTPTOOLS and (response := _parse_whole(data)):
                self.keeps_alive = True
                return response

            self._protocol = h11.Connection(h11.CLIENT, max_incomplete_event_size=HEAD_BYTES_MAX)
            self._protocol.send(_ANY_REQUEST)

        self._protocol.receive_data(data)
        try:
            if response := self._read_events(self._protocol):
                return response
        except h11.RemoteProtocolError as error:
            if data:
                raise BadResponse(f"the response is not valid HTTP: {_reason(error)}") from None

        if not data:
            raise BadResponse("the server closed the connection without a complete response")
        return None

    def _read_events(self, protocol: h11.Connection) -> ApiResponse | None:
        while (event := protocol.next_event()) is not h11.NEED_DATA:
            if type(event) is h11.Response:
                self._status = event.status_code
                _check_size(int(dict(event.headers).get(b"content-length", 0)))
            elif type(event) is h11.Data:
                _check_size(len(self._body) + len(event.data))
                self._body += event.data
            elif type(event) is h11.EndOfMessage:
                # Surplus bytes would be mistaken for the response to the next request.
                surplus, is_closed = protocol.trailing_data
                self.keeps_alive = protocol.their_state is h11.DONE and not (surplus or is_closed)

                response = ApiResponse(self._status, bytes(self._body))
                self._body.clear()  # An idle connection may keep this object.
                return response
        return None


def _parse_whole(data: bytes) -> ApiResponse | None:
    """Parses `data` with httptools. Returns `None` unless it is exactly one valid response that has
    a body of a declared length, and leaves its connection open."""
    head, separator, body = data.partition(b"\r\n\r\n")
    is_within_limits = len(head) <= HEAD_BYTES_MAX and len(body) <= BODY_BYTES_MAX
    if not (body and is_within_limits and _STATUS_LINE.match(head)):
        return None

    # The callback must not be Python code. A signal handler could run in it, and httptools would
    # turn that handler's `KeyboardInterrupt` or `SystemExit` into a parse error.
    headers: dict[bytes, bytes] = {}
    parser = httptools.HttpResponseParser(SimpleNamespace(on_header=headers.__setitem__))
    try:
        parser.feed_data(head + separator)
    except httptools.HttpParserError, httptools.HttpParserUpgrade:
        return None

    status = parser.get_status_code()
    may_have_body = status >= 200 and status not in (204, 304)
    length = headers.get(b"content-length") or headers.get(b"Content-Length")
    if may_have_body and length == b"%d" % len(body) and parser.should_keep_alive():
        return ApiResponse(status, body)
    return None


def _reason(error: h11.ProtocolError) -> str:
    """Returns h11's message without the bytes that it quotes, which may contain credentials."""
    return re.split(r""":? (?:bytearray\()?b['"]""", str(error))[0]


def _check_size(size: int) -> None:
    if size > BODY_BYTES_MAX:
        raise BadResponse(f"the response is larger than {BODY_BYTES_MAX >> 20} MiB")
