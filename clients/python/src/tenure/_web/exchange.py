"""One request and its response, and what the response means for the key.

The decorator begins the attempt, because the caller is only known there. It cannot end it: after
the handler has returned, the application may still fail to commit, or replace the response. So the
decorator leaves the attempt in an `Exchange`. The code that passes the response to the server
records it there, and calls `finish` when the application has finished the request.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import logging
import threading
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any

from .._once.results import RESULT_BYTES_MAX, encode
from .._once.settle import Done
from .._once.work import Attempt, abandon, end, unknown
from .._transport.clock import now
from .._transport.context import BegunWork, Binding, RunningWork, current_context
from .._transport.core import Core, Json, payload
from .._transport.errors import FencedError, InvalidError, TenureError, describe, is_temporary
from .._transport.flows import Flow
from .request_identity import Url
from .responses import OWNER, Headers, Response, restore, superseded

log = logging.getLogger("tenure")

# How long all calls of a request together wait out an outage. Its client is waiting too.
REQUEST_WAIT_MAX = 20.0
# The name of the exchange in a WSGI environment or an ASGI scope.
EXCHANGE = "tenure.exchange"
# Statuses that mean that nothing was done, or that the request may succeed later. They free the key
# for any other request. Only some 307, 308 and 409 do so: see `_says_nothing_ran`.
RELEASED = (401, 403, 407, 412, 419, 421, 423, 425, 428, 429)
# A handler can set the outcome itself with this header: `final` or `retryable`. The client does not
# receive it.
OUTCOME = "idempotency-outcome"
# Headers that are not stored, because they belong to one login, time, connection or trace.
NOT_STORED = (
    *("set-cookie", "date", "content-length", "connection", "keep-alive", "proxy-authenticate"),
    *("proxy-authorization", "proxy-connection", "te", "trailer", "transfer-encoding", "upgrade"),
    *("traceparent", "tracestate", "x-request-id", "x-correlation-id", OWNER),
)
# The most header bytes that the server stores with a response.
HEADER_BYTES_MAX = 64 << 10
# A streamed response continues after its client disconnects, so that a retry can get it. These
# limits stop an endless stream.
ABANDONED_SECONDS_MAX = 3600.0
ABANDONED_BYTES_MAX = 16 << 20


def effect_key() -> str:
    """In a handler with `@idempotent`: a key for other systems, such as a payment provider.

    It is the same for each attempt at a request, and no other request has it, even if two callers
    choose the same `Idempotency-Key`. A request without a key gets a random one.
    """
    exchange = current_exchange()
    if exchange is None or not exchange.effect_key:
        raise InvalidError(
            "effect_key() only works inside a handler with @idempotent. For a callback such as "
            "`on_commit`, call it in the handler and pass the key on"
        )
    return exchange.effect_key


def current_exchange() -> Exchange | None:
    request = current_context().request
    return request if isinstance(request, Exchange) else None


class Exchange(RunningWork):
    """The state that the decorator shares with the code that sends the response."""

    def __init__(self) -> None:
        self.is_claimed = False
        """True if the decorator handles this request. Other requests pass through unchanged."""
        self.is_finished = False
        self.did_nothing = False
        """True if the handler has raised `RetryableError`."""
        self.has_handler_error = False
        """True if the handler has raised anything but an HTTP exception of its framework."""
        self.has_returned_conflict = False
        """True if the handler has returned a response object with the status 409."""
        self.effect_key = ""
        self.stores_only_success = False
        self.url = Url("", "", "", "")
        self.response_owner = ""
        """Stored with the response, unless it is empty: see `owners.py`."""

        self.replay: Response | None = None
        """The stored response to send to the client, if this request is a replay."""
        self.head: Response | None = None
        """The status and the headers that the application has sent."""
        self.length: int | None = None
        """The size of the body, if it is known in advance."""

        self.attempt: tuple[Core, Attempt] | None = None
        self.begun: BegunWork | None = None
        self._outcome = self._key = self._error = ""
        self._body = bytearray()
        self._size = 0
        self._hash = hashlib.sha256()
        self._uncommitted: set[object] = set()
        self._is_superseded = False
        # Guards the exchange, because a handler in a thread may outlive its request.
        self._mutex = threading.Lock()

    def as_current(self) -> Binding:
        return Binding(request=self)

    def begun_work(self) -> list[BegunWork]:
        begun = self.begun
        return [] if begun is None else [begun]

    def with_context(self, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """Lets the code that produces a stream call `effect_key`."""
        rest = iter(chunks)
        while True:
            with self.as_current():
                chunk = next(rest, None)
            if chunk is None:
                return
            yield chunk

    def read_body(self, limit: int) -> Any:
        """Returns the request body, or more than `limit` bytes of it, or `None` if it was not
        copied. The result may be awaitable."""
        return None

    def adopt(self, core: Core, key: str, attempt: Attempt) -> bool:
        """Takes over the attempt, unless the request has already ended."""
        with self._mutex:
            if not self.is_finished:
                self.attempt = (core, attempt)
                self._key = key
                self.effect_key = attempt.effect_key
                self.begun = BegunWork(core, attempt._lease.needs_renewal, budget=REQUEST_WAIT_MAX)
            return not self.is_finished

    def expect_commit(self) -> Callable[[], None]:
        """Registers a pending commit, and returns the function that confirms it. A successful
        response is stored only if that function is called before `finish`."""
        uncommitted = self._uncommitted
        transaction = object()
        uncommitted.add(transaction)
        return lambda: uncommitted.discard(transaction)

    # Recording the response.

    def start(self, status: int, headers: Headers) -> Headers:
        """Records the head of the response, and returns the headers for the client."""
        head = Response(status, headers)
        self._outcome = head.header(OUTCOME)
        head.headers = head.without(OUTCOME, OWNER)

        length = "0" if status in (204, 304) else head.header("content-length")
        self.length = int(length) if length.isdecimal() else None
        self.head = head
        return head.headers

    def write(self, chunk: bytes) -> None:
        self._size += len(chunk)
        self._hash.update(chunk)
        if self._size <= RESULT_BYTES_MAX:
            self._body += chunk

    def record_error(self, error: BaseException) -> None:
        """Keeps the first error, as the reason in case the outcome is unknown."""
        if self.attempt is not None:
            self._error = self._error or describe(error)

    def is_full(self) -> bool:
        """Whether a client would consider the body complete after what was written."""
        return self.length is not None and self._size >= self.length

    def is_worth_finishing(self, abandoned: float) -> bool:
        """Whether to continue although the client disconnected at the time `abandoned`."""
        has_time = now() < abandoned + ABANDONED_SECONDS_MAX
        return self.attempt is not None and has_time and self._size <= ABANDONED_BYTES_MAX

    def replacement(self) -> Response | None:
        """Returns a response to send instead of the application's, if nothing was sent yet."""
        if self.head is not None and self._is_superseded:
            return superseded(self.head)
        # A different status means that middleware has replaced the replay, for example with an
        # error.
        if self.head is not None and self.replay and self.replay.status == self.head.status:
            return restore(self.replay, self.head)
        return None

    def record(
        self, chunks: Iterable[bytes], close: Callable[[], object], is_stream: bool
    ) -> Generator[bytes]:
        """Yields the chunks of a body as they are produced. Only the last one waits until the
        application has finished and the response is stored."""
        last = b""
        try:
            try:
                for chunk in self.with_context(chunks):
                    self.write(chunk)
                    if is_stream and not self.is_full():
                        yield chunk
                    else:
                        last += chunk
            finally:
                close()
        except GeneratorExit:
            self._abandon()
            raise
        except BaseException as error:
            self.record_error(error)
            self.finish(is_complete=False)
            raise
        self.finish(is_complete=True)
        if last:
            yield last

    def drain(self, chunks: Generator[bytes]) -> None:
        """Consumes the rest of the generator from `record`, after the client has stopped
        reading."""
        abandoned = now()
        with contextlib.closing(chunks):
            while self.is_worth_finishing(abandoned) and next(chunks, None) is not None:
                pass

    # Ending the attempt.

    def finish(self, is_complete: bool) -> None:
        """Ends the attempt. `is_complete`: the application has sent the whole response, and did not
        fail."""
        taken = self._take_attempt()
        if taken is not None:
            core, attempt = taken
            core.run(self._end(attempt, is_complete))

    async def finish_async(self, is_complete: bool) -> None:
        taken = self._take_attempt()
        if taken is not None:
            core, attempt = taken
            await core.run_async(self._end(attempt, is_complete))

    def _abandon(self) -> None:
        """Ends the attempt without blocking, because the garbage collector may be the caller."""
        taken = self._take_attempt()
        if taken is not None:
            _, attempt = taken
            abandon(attempt, self._error or "the response was not sent completely")

    # Without this, heartbeats would keep the attempt of a dropped request alive forever.
    __del__ = _abandon

    def _take_attempt(self) -> tuple[Core, Attempt] | None:
        with self._mutex:
            taken = self.attempt
            self.attempt = None
            self.is_finished = True
            self.begun = None
            return taken

    def _end(self, attempt: Attempt, is_complete: bool) -> Flow[None]:
        call, outcome = self._decide(is_complete, attempt._is_after_unknown)
        if "unknown" in outcome:
            log.warning("the outcome of the request with key `%s` is unknown", self._key)
        try:
            yield from end(attempt, call, outcome)
        except FencedError:
            self._is_superseded = True
        except TenureError as error:
            # After a temporary error, retries continue in the background.
            if not is_temporary(error):
                log.warning("the response for key `%s` is not stored: %s", self._key, error)

    def _unknown(self, reason: str) -> tuple[str, Json]:
        return "fail", unknown(self._error or reason)

    def _decide(self, is_complete: bool, is_after_unknown: bool) -> tuple[str, Json]:
        """Decides whether to store the response, free the key, or leave the outcome unknown.
        Returns the call that ends the attempt, and its fields."""
        head = self.head

        # The handler's error says that it did nothing. But if the response is a success, other code
        # has caught that error, and may have done the work itself.
        if self.did_nothing and self._outcome != "final" and (head is None or head.status >= 300):
            return "fail", {"retryable": True}
        if head is None:
            return self._unknown("the request ended without a response")

        # The status decides, unless the handler has set the outcome header.
        if self._outcome == "retryable":
            return "fail", {"retryable": True}
        if self._outcome != "final":
            if self._says_nothing_ran(head):
                return "fail", {"nothing_ran": True}
            if head.status == 408 or head.status >= 500:
                return self._unknown(f"status {head.status}")
            if self.stores_only_success and not 200 <= head.status < 300:
                return "fail", {"nothing_ran": True}
            if head.status == 409 and self._has_uncaught_error():
                return self._unknown("status 409 after an error")
            if head.status == 409 and is_after_unknown:
                # A provider responds with 409 while it still works on the earlier attempt.
                return self._unknown("status 409")

        # Never replay a success that was rolled back, or half a response.
        if head.status < 400 and self._uncommitted:
            return self._unknown(f"status {head.status}, but the transaction was not committed")
        if not is_complete or self._size < (self.length or 0):
            return self._unknown(f"status {head.status}, but the request did not finish")
        return "complete", {"result": self._encode_response(head)}

    def _says_nothing_ran(self, head: Response) -> bool:
        if head.status in (307, 308):
            # A handler may also redirect after its work, as FastAPI's `RedirectResponse` does.
            return self.url.is_moved_to(head.header("location"))
        if head.status == 409:
            return bool(head.header("retry-after"))
        return head.status in RELEASED

    def _has_uncaught_error(self) -> bool:
        """Whether a 409 stands for an error of the handler, or of the commit after it."""
        has_failed_to_commit = bool(self._uncommitted) and not self.has_returned_conflict
        return self.has_handler_error or has_failed_to_commit

    def _encode_response(self, head: Response) -> Json:
        """The stored form of the response. If it is too large, a hash replaces its content."""
        # After a 4xx, a different request may reuse the key.
        is_replaceable = 400 <= head.status < 500
        result: Json = {"status": head.status, "replaceable": is_replaceable}

        headers = _stored_headers(head, self.response_owner)
        header_bytes = sum(len(f"{name}{value}".encode()) for name, value in headers)
        if self._size <= RESULT_BYTES_MAX and header_bytes <= HEADER_BYTES_MAX:
            result["headers"] = [{"name": name, "value": value} for name, value in headers]
            result.update(payload("body", bytes(self._body)))
        else:
            digest = base64.b64encode(self._hash.digest()).decode()
            result["not_retained"] = {"size": self._size, "sha256": digest}
        return result


def settled_response(done: Done, owner: str) -> Json:
    """Encodes the response that a `settle` function has returned."""
    result, reason = encode("" if done.result is None else done.result)
    if reason is not None:
        raise InvalidError(f"the response body cannot be stored: {reason}")
    if not 200 <= done.status <= 599:
        raise InvalidError(f"status is {done.status}: it must be from 200 to 599")

    head = Response(done.status, list(done.headers.items()))
    headers = [{"name": name, "value": str(value)} for name, value in _stored_headers(head, owner)]
    if not head.header("content-type"):
        text = {"name": "Content-Type", "value": "text/plain; charset=utf-8"}
        headers += result["headers"] or [text]

    is_replaceable = 400 <= done.status < 500
    return {**result, "status": done.status, "headers": headers, "replaceable": is_replaceable}


def _stored_headers(head: Response, owner: str) -> Headers:
    return head.without(*NOT_STORED) + ([(OWNER, owner)] if owner else [])
