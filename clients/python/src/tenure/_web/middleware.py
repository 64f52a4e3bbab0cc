"""The outermost layer of a WSGI or ASGI application, where the client receives the response.

It gives each request an `Exchange`. If the decorator claims it, this layer records the response and
ends the attempt. It also copies the request body while the application reads it, so that the
decorator gets the bytes even after a parser has consumed them.

`frameworks.py` puts this layer around the frameworks. If an application has it more than once, only
the outermost one acts.
"""

from __future__ import annotations

import asyncio
import io
import itertools
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from concurrent.futures import Future
from http.client import responses
from typing import Any

from .._transport.clock import now
from .exchange import ABANDONED_SECONDS_MAX, EXCHANGE, Exchange
from .responses import Headers, Response, restore

Message = dict[str, Any]

# These methods change nothing, and need no key.
SAFE = ("GET", "HEAD", "OPTIONS", "TRACE")
KEY_HEADERS = ("idempotency-key", "x-idempotency-key")
MAX_BODY = 16 << 20


class Incomplete(Exception):
    """The client has not sent its whole request."""


class BodyCopy:
    """The part of a request body that was read so far."""

    # The route is not known yet when copying of the body starts, so these two settings are shared
    # by all routes.
    limit = MAX_BODY
    has_custom_keys = False

    def __init__(self, has_key: bool) -> None:
        self.size = 0
        self._chunks: list[bytes] | None = [] if has_key or self.has_custom_keys else None

    def add(self, chunk: bytes) -> bytes:
        self.size += len(chunk)
        if self._chunks is not None:
            self._chunks.append(chunk)
        return chunk

    def add_within_limit(self, chunk: bytes) -> bytes:
        if self.size > self.limit:
            self._chunks = None
        return self.add(chunk)

    def is_kept(self) -> bool:
        return self._chunks is not None

    def value(self) -> bytes:
        return b"".join(self._chunks or ())


def _passes(request: dict[str, Any], method: str | None) -> bool:
    """Whether a request needs no new exchange: it is not HTTP, is safe, or already has one."""
    outer = request.get(EXCHANGE)
    return method is None or method in SAFE or (outer is not None and not outer.is_finished)


# WSGI.


class WsgiMiddleware:
    """Stores responses only after `app` has finished them.

    `@idempotent` does this by itself for everything inside a Flask or Django application. You only
    need this class around middleware that wraps the whole application, if that middleware commits:

        application = tenure.WsgiMiddleware(Transactions(app))
    """

    def __init__(self, app: Callable[..., Iterable[bytes]]) -> None:
        self.app = app

    def __call__(self, environ: dict[str, Any], start_response: Any) -> Iterable[bytes]:
        if _passes(environ, environ.get("REQUEST_METHOD")):
            return self.app(environ, start_response)
        return WsgiExchange(environ, start_response).serve(self.app, environ)


class WsgiExchange(Exchange):
    def __init__(self, environ: dict[str, Any], start_response: Any) -> None:
        super().__init__()
        self._input = WsgiInput(environ)
        self._start_response = start_response
        self._status = ""
        self._is_started = False
        self._written: list[bytes] = []

    def read_body(self, limit: int) -> bytes | None:
        return self._input.read_all(limit)

    def serve(self, app: Any, environ: dict[str, Any]) -> Iterable[bytes]:
        """Calls the application, and records its response if the decorator claims the request."""
        environ[EXCHANGE] = self
        if self._input.copy.is_kept():
            environ["wsgi.input"] = self._input

        try:
            body: Iterable[bytes] = app(environ, self._start)
        except BaseException as error:
            self.record_error(error)
            self.finish(is_complete=False)
            raise

        if self._is_started and not self.is_claimed:
            self.finish(is_complete=True)
            return body

        # Django does not always send the length of a body that is already complete.
        is_stream = getattr(body, "streaming", not isinstance(body, list))
        close = getattr(body, "close", lambda: None)
        chunks = self.record(itertools.chain(self._written, body), close, is_stream)

        # Produce the first chunk before sending the head. Unless the body is a stream, this ends
        # the attempt while the response can still be replaced.
        first = next(chunks, b"")
        if self.head is not None and not self._is_started:
            self._is_started = True
            response = self.replacement()
            if response is not None:
                chunks.close()
                phrase = responses.get(response.status, "Unknown")
                self._start_response(f"{response.status} {phrase}", response.headers)
                return [response.body]
            self._start_response(self._status, self.head.headers)
        return WsgiBody(first, chunks, lambda: self.drain(chunks))

    def _start(self, status: str, headers: Headers, *error: Any) -> Any:
        """The application's `start_response`. It holds back the head of a claimed request."""
        if self.is_claimed:
            headers = self.start(int(status[:3]), headers)
            self._status = status
            if not self._is_started:
                return self._written.append
        self._is_started = True
        return self._start_response(status, headers, *error)


class WsgiBody:
    def __init__(self, first: bytes, rest: Iterator[bytes], close: Callable[[], None]) -> None:
        self._first: bytes | None = first
        self._rest = rest
        self.close = close

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        first, self._first = self._first, None
        return next(self._rest) if first is None else first


class WsgiInput(io.BufferedIOBase):
    """Replaces `wsgi.input`, and copies what the application reads."""

    def __init__(self, environ: dict[str, Any]) -> None:
        names = ("HTTP_" + name.upper().replace("-", "_") for name in KEY_HEADERS)
        self.copy = BodyCopy(any(name in environ for name in names))
        self._stream = environ.get("wsgi.input", io.BytesIO())
        self._rest = io.BytesIO()

        length = str(environ.get("CONTENT_LENGTH", ""))
        self._length: float = int(length) if length.isdecimal() else 0
        if not self._length and environ.get("wsgi.input_terminated"):
            self._length = math.inf

    def readable(self) -> bool:
        return True

    def read(self, size: int | None = -1) -> bytes:
        return self._rest.read(size) or self._copied(self._stream.read, size)

    def readline(self, size: int | None = -1) -> bytes:
        return self._rest.readline(size) or self._copied(self._stream.readline, size)

    read1 = read

    def _copied(self, read: Callable[..., bytes], size: int | None) -> bytes:
        return self.copy.add_within_limit(read() if size is None or size < 0 else read(size))

    def read_all(self, limit: int) -> bytes | None:
        """Reads ahead of the application, which can still read the rest afterwards."""
        if not self.copy.is_kept():
            return None

        position = self.copy.size - len(self._rest.read())
        # One byte beyond the limit shows that the body is too large.
        target_size = min(self._length, limit + 1)
        while self.copy.size < target_size:
            size = math.ceil(min(target_size - self.copy.size, MAX_BODY))
            try:
                chunk = self.copy.add(self._stream.read(size))
            except OSError as error:
                raise Incomplete from error
            if not chunk and self._length == math.inf:
                break
            if not chunk:
                raise Incomplete

        # The application continues in the copy, from where it had stopped reading.
        self._rest = io.BytesIO(self.copy.value())
        self._rest.seek(position)
        return self._rest.getvalue()


# ASGI.


class AsgiMiddleware:
    """Stores responses only after `app` has finished them.

    `@idempotent` does this by itself for everything inside a FastAPI, Starlette or Django
    application. You only need this class around middleware that wraps the whole application, if
    that middleware commits:

        application = tenure.AsgiMiddleware(Transactions(app))
    """

    def __init__(self, app: Callable[..., Awaitable[None]]) -> None:
        self.app = app

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        await serve_asgi(self.app, None, scope, receive, send)


async def serve_asgi(app: Any, owner: object, scope: Message, receive: Any, send: Any) -> None:
    # Skip requests under trio, where asyncio has no loop: routes without the decorator must still
    # work.
    if _passes(scope, scope.get("method")) or asyncio._get_running_loop() is None:
        await app(scope, receive, send)
    else:
        await AsgiExchange(owner, scope, receive, send).serve(app, scope)


class AsgiExchange(Exchange):
    """Frameworks cancel their work when the client disconnects, and then the outcome would be
    unknown. So the application only learns of a disconnect after it has sent its response."""

    def __init__(self, owner: object, scope: Message, receive: Any, send: Any) -> None:
        super().__init__()
        self.owner = owner
        """The application of a framework that this exchange wraps directly, if any."""
        self.loop = asyncio.get_running_loop()
        self.may_commit_late = True
        """The application may commit after it has sent the response."""
        self.admission: Future[Response | None] | None = None
        """Set for a handler that runs only after its response has started. The future's result is a
        response to send instead, if any."""

        # The request.
        self._receive = receive
        names = (bytes(name).decode("latin-1") for name, _ in scope.get("headers", ()))
        self._copy = BodyCopy(any(name.lower() in KEY_HEADERS for name in names))
        self._received: deque[Message] = deque()
        """The messages that the application has not read yet."""
        self._receiving = asyncio.Lock()
        self._has_body = False
        self._disconnected_at: float | None = None
        self._may_disconnect = asyncio.Event()

        # The response.
        self._send = send
        self._start: Message | None = None
        """The head of the response, while it is held back."""
        self._last = b""
        """The end of the body, which is held back until the response is stored."""
        self._refusal: Response | None = None
        self._is_sent = False

    async def serve(self, app: Any, scope: Message) -> None:
        scope[EXCHANGE] = self
        is_complete = False
        try:
            with self.as_current():
                await app(scope, self.receive, self.send)
            is_complete = self._is_sent
        except BaseException as error:
            self.record_error(error)
            raise
        finally:
            self._may_disconnect.set()
            await self.finish_async(is_complete)

    async def read_body(self, limit: int) -> bytes | None:
        if not self._copy.is_kept():
            return None
        while not self._has_body and self._copy.size <= limit:
            if self._disconnected_at is not None:
                raise Incomplete
            await self._fetch(lambda: not self._has_body)
        return self._copy.value()

    async def receive(self) -> Message:
        while not self._received:
            await self._fetch(lambda: not self._received)
        if self._received[0]["type"] != "http.disconnect":
            return self._received.popleft()

        # Hide the disconnect while the application works on a claimed request.
        if self.is_claimed and self._has_body:
            timer = self.loop.call_later(ABANDONED_SECONDS_MAX, self._may_disconnect.set)
            try:
                await self._may_disconnect.wait()
            finally:
                timer.cancel()
        return self._received[0]

    async def _fetch(self, is_needed: Callable[[], bool]) -> None:
        async with self._receiving:
            if not is_needed():
                return  # Another task has already received the message.
            message = await self._receive()
            self._received.append(message)
            if message["type"] == "http.request":
                self._copy.add_within_limit(message.get("body", b""))
                self._has_body = not message.get("more_body", False)
            elif message["type"] == "http.disconnect":
                self._disconnected_at = self._disconnected_at or now()

    async def send(self, message: Message) -> None:
        if not self.is_claimed:
            await self._send(message)
        elif message["type"] == "http.response.start" and self.head is None:
            await self._send_start(message)
        elif message["type"] == "http.response.body":
            await self._send_body(message.get("body", b""), not message.get("more_body", False))
        else:
            if message["type"] == "http.response.start":
                # A middleware tries to report an error, but the response has already started.
                await self.finish_async(is_complete=False)
            await self._forward(message)

    async def _send_start(self, message: Message) -> None:
        """Records the head. Only that of a stream is sent at once: others may still be replaced."""
        if self.admission is not None:
            self._refusal = await asyncio.wrap_future(self.admission)

        raw_headers = message.get("headers", ())
        headers = [(name.decode("latin-1"), value.decode("latin-1")) for name, value in raw_headers]
        headers = self.start(message["status"], headers)
        self._start = {**message, "headers": _encoded(headers)}
        if self.length is None and self.replacement() is None:
            await self._flush()

    async def _send_body(self, chunk: bytes, is_last: bool) -> None:
        """Records a chunk and passes it on. If the application can no longer commit, the response
        is stored before the client gets its end."""
        self.write(chunk)

        # Without a length, Starlette's `BaseHTTPMiddleware` ends a broken stream like a whole one,
        # and only raises afterwards.
        ends_now = not self.may_commit_late and self.is_full()
        if ends_now and not is_last:
            self._last += chunk
            return
        if ends_now:
            await self.finish_async(is_complete=True)
        chunk = self._last + chunk

        # While the head is held back, another response can replace the whole of this one.
        response = self.replacement() if self._start else None
        if response is not None:
            if not is_last:
                return
            self._start = _start_message(response)
            chunk = response.body

        await self._flush()
        await self._forward({"type": "http.response.body", "body": chunk, "more_body": not is_last})
        if is_last:
            self._is_sent = True
            self._may_disconnect.set()

    def replacement(self) -> Response | None:
        if self._refusal is not None and self.head is not None:
            return restore(self.replay or self._refusal, self.head)
        return super().replacement()

    async def _flush(self) -> None:
        start, self._start = self._start, None
        if start is not None:
            await self._forward(start)

    async def _forward(self, message: Message) -> None:
        """Sends a message to the client. During an attempt, a disconnect does not raise."""
        if (
            self._disconnected_at
            and self.attempt
            and not self.is_worth_finishing(self._disconnected_at)
        ):
            # The application may now end its stream early, so the recording is not the whole
            # response.
            await self.finish_async(is_complete=False)
            self._may_disconnect.set()

        try:
            await self._send(message)
        except OSError:
            if self.attempt is None:
                raise
            self._disconnected_at = self._disconnected_at or now()


def _encoded(headers: Headers) -> list[Any]:
    return [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers]


def _start_message(response: Response) -> Message:
    headers = _encoded([(name.lower(), value) for name, value in response.headers])
    return {"type": "http.response.start", "status": response.status, "headers": headers}
