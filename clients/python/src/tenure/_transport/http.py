"""HTTP/1.1 connections, for threads and for asyncio.

`http_messages.py` encodes the requests and parses the responses. This module owns the sockets, so
it knows whether a failure came before or after the first byte of a request was written.

Each request has a connection to itself, so it never waits behind another one. Nothing is retried
here: a failure becomes a `NoResponse`, which records whether the member may have received the
request. The timeout limits how long the member may be silent, so a large value can take longer.

After a failure, no pool of this process uses the connections to that address that were idle then.
If the server behind it has moved or is frozen, each would cost a call another try.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import select
import socket
import ssl
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from typing import (
    Any,
    NamedTuple,
    cast,
)
from urllib.parse import quote, urlsplit

from .clock import monotonic, now
from .dns import REFRESH_AFTER, RETRY_AFTER, Host, address_of, host_named
from .flows import OBSOLETE, ApiRequest, NoResponse, Reply
from .http_messages import BadRequest, BadResponse, ResponseParser, encode_request

CONNECT_TIMEOUT = 1.0
# Routers forget idle connections without notice, so older ones are not used again.
IDLE_SECONDS = 5.0
# The limit on idle connections per member. Connections in use need no limit: each caller has at
# most one.
IDLE_MAX = 64
# How often a waiting request checks whether it is obsolete, while that can change.
OBSOLETE_POLL = 0.1


class Origin(NamedTuple):
    """The address of a member."""

    host: str
    port: int
    is_secure: bool


@functools.lru_cache(maxsize=256)
def locate(url: str) -> tuple[Origin, str, bytes]:
    """Returns the member, the `host` header and the escaped path. Raises `ValueError`."""
    parts = urlsplit(url)
    if not parts.hostname or parts.port is None:
        raise ValueError("the host or the port is missing")
    host = parts.hostname.encode("idna").decode()
    authority = f"[{host}]:{parts.port}" if ":" in host else f"{host}:{parts.port}"
    path = quote("/" + "".join(url.split("/", 3)[3:]), safe="!$%&'()*+,/:;=?@[]")
    return Origin(host, parts.port, parts.scheme == "https"), authority, path.encode()


def host_of(url: str) -> Host:
    return host_named(locate(url)[0].host)


def _encode(request: ApiRequest, headers: Mapping[str, str]) -> bytes | NoResponse:
    """Returns the bytes to send, unless the request would not be valid HTTP."""
    _, host, path = locate(request.url)
    try:
        return encode_request(host, path, headers, request.body)
    except BadRequest as error:
        return NoResponse(str(error), sent=False, is_outage=False)


# When a request to each address last failed.
_failed_at: dict[Origin, float] = {}


def retire_connections(url: str) -> None:
    """Keeps all pools from using the connections to this address that are idle now."""
    _failed_at[locate(url)[0]] = now()


class Pool[C: (socket.socket, Connection)]:
    """A pool of idle connections. It needs no mutex, because each deque operation is atomic. A
    mutex could be left locked by a fork or a signal."""

    def __init__(self, headers: Mapping[str, str], tls: ssl.SSLContext) -> None:
        self._headers, self._tls = headers, tls
        self._idle: defaultdict[Origin, deque[tuple[C, float]]] = defaultdict(deque)
        self._is_closed = False

    def _take(self, origin: Origin) -> C | None:
        """Returns an idle connection that the member has not closed. A request on a closed
        connection would have an unknown outcome."""
        idle = self._idle[origin]
        while True:
            try:
                connection, since = idle.pop()
            except IndexError:
                return None
            is_fresh = since > max(now() - IDLE_SECONDS, _failed_at.get(origin, 0))
            if is_fresh and _is_quiet(connection.fileno()) and not _has_moved(origin, connection):
                return connection
            connection.close()

    def put_back(self, origin: Origin, connection: C) -> None:
        idle, time = self._idle[origin], now()
        idle.append((connection, time))
        try:
            while self._is_closed or len(idle) > IDLE_MAX or time - idle[0][1] >= IDLE_SECONDS:
                idle.popleft()[0].close()
        except IndexError:
            pass

    def close(self) -> None:
        """Closes the idle connections, and the others when their requests end."""
        self._is_closed = True
        for idle in list(self._idle.values()):
            with contextlib.suppress(IndexError):
                while True:
                    idle.pop()[0].close()


def _has_moved(origin: Origin, connection: socket.socket | Connection) -> bool:
    """Whether the connection leads to an address that the host no longer has."""
    host = host_named(origin.host)
    if host.is_address:
        return False

    try:
        peer = connection.getpeername()
    except OSError:
        return True
    return not peer or address_of(peer) not in host.addresses


def _not_connected(host: Host, error: OSError) -> NoResponse:
    failure = _no_response(error, sent=False)
    if host.addresses and (problem := host.problem()):
        failure.reason += f", and {problem}"

    host.refresh(RETRY_AFTER)
    return failure


def _is_quiet(descriptor: int) -> bool:
    if descriptor < 0:
        return False
    # Windows lacks `poll`. Elsewhere, avoid `select`, which fails above 1023 descriptors.
    if not hasattr(select, "poll"):
        return not select.select([descriptor], [], [], 0)[0]
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return not poll.poll(0)


def _no_response(error: BaseException, sent: bool) -> NoResponse:
    # OpenSSL can also report a connection that was cut as an error of the protocol.
    is_tls_error = isinstance(error, ssl.SSLError) and error.errno == ssl.SSL_ERROR_SSL
    is_rejected = is_tls_error and "EOF" not in str(error)
    reason = str(error) or type(error).__name__
    return NoResponse(reason, sent, not is_rejected, is_tls_refusal=_is_tls_refusal(error))


def _is_tls_refusal(error: BaseException) -> bool:
    if not isinstance(error, ssl.SSLError):
        return False

    # OpenSSL has a code for each alert of the server, such as `TLSV1_ALERT_UNKNOWN_CA`.
    code = getattr(error, "reason", None) or ""
    is_alert = "_ALERT_" in code and code != "TLSV1_ALERT_INTERNAL_ERROR"
    return is_alert or isinstance(error, ssl.SSLCertVerificationError)


class Http(Pool[socket.socket]):
    """Sends requests in the threads of their callers."""

    def send(self, request: ApiRequest) -> Reply:
        connection = self.connect(locate(request.url)[0], request.timeout)
        return (
            connection if isinstance(connection, NoResponse) else self.send_on(connection, request)
        )

    def send_on(self, connection: socket.socket, request: ApiRequest) -> Reply:
        is_reusable = False
        try:
            data = _encode(request, self._headers)
            if isinstance(data, NoResponse):
                return data
            connection.settimeout(request.timeout)
            is_written = _write(connection, data)

            parser = ResponseParser()
            response = None
            while response is None:
                received = _receive(connection, request)
                if received is None:
                    return OBSOLETE
                response = parser.feed(received)
            is_reusable = is_written and parser.keeps_alive
            return response
        except OSError as error:
            retire_connections(request.url)
            return _no_response(error, sent=True)
        finally:
            if is_reusable:
                self.put_back(locate(request.url)[0], connection)
            else:
                connection.close()

    def connect(self, origin: Origin, timeout: float) -> socket.socket | NoResponse:
        """Returns an idle or a new connection, for `send_on`."""
        connection = self._take(origin)
        if connection is not None:
            return connection

        host = host_named(origin.host)
        host.refresh(REFRESH_AFTER)
        failure = OSError(host.problem())
        for address in host.addresses:
            try:
                connection = self._open(origin, address, min(timeout, CONNECT_TIMEOUT))
            except OSError as error:
                failure = error
            else:
                host.prefer(address)
                return connection
        return _not_connected(host, failure)

    def _open(self, origin: Origin, address: str, timeout: float) -> socket.socket:
        connection = socket.create_connection((address, origin.port), timeout)
        try:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if origin.is_secure:
                return self._tls.wrap_socket(connection, server_hostname=origin.host)
        except BaseException:
            connection.close()
            raise
        return connection


def _write(connection: socket.socket, request: bytes) -> bool:
    """Sends a request. Returns false if the server stopped reading. The server may still have
    responded, for example with an error that the request is too large."""
    rest = memoryview(request)
    try:
        while rest:
            # Send in pieces, because with TLS the timeout applies to a whole `send` call.
            rest = rest[connection.send(rest[:65536]) :]
    except TimeoutError:
        raise
    except OSError:
        return False
    return True


def _receive(connection: socket.socket, request: ApiRequest) -> bytes | None:
    """Returns the next bytes, or `None` if the request has become obsolete. This polls, because
    under gevent, another thread cannot safely interrupt a read."""
    if request.is_obsolete is None:
        return connection.recv(65536)

    deadline = monotonic() + request.timeout
    left = request.timeout
    for pause in _polls(request):
        connection.settimeout(min(left, pause))
        try:
            return connection.recv(65536)
        except TimeoutError:
            left = deadline - monotonic()
            if left <= 0:
                raise
    return None


def _polls(request: ApiRequest) -> Iterator[float]:
    """Yields how long to wait for a response before each check, until the request is obsolete."""
    assert request.is_obsolete is not None
    yield OBSOLETE_POLL

    while True:
        # In the other order, a change between the two calls would be noticed late.
        unchanging = 0 if request.time_to_change is None else request.time_to_change()
        if request.is_obsolete():
            return
        yield unchanging + OBSOLETE_POLL


class Connection(asyncio.Protocol):
    """A connection of an event loop."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._reply: asyncio.Future[Reply] | None = None
        self._received = 0
        self.is_reusable = False

    async def exchange(self, request: ApiRequest, headers: Mapping[str, str]) -> Reply:
        transport, loop = self._transport, asyncio.get_running_loop()
        self.is_reusable = False
        if transport is None:
            return NoResponse("the server closed the connection", sent=False)
        data = _encode(request, headers)
        if isinstance(data, NoResponse):
            return data

        def progress() -> tuple[int, int]:
            return self._received, transport.get_write_buffer_size()

        def check(before: tuple[int, int]) -> None:
            if self._transport is None or progress() == before:
                self._end(NoResponse("timed out", sent=True))
            else:
                self._timer = loop.call_later(request.timeout, check, progress())

        self._parser = ResponseParser()
        self._reply = loop.create_future()
        transport.write(data)
        self._timer = loop.call_later(request.timeout, check, progress())
        try:
            if request.is_obsolete is not None:
                for pause in _polls(request):
                    await asyncio.wait([self._reply], timeout=pause)
                    if self._reply.done():
                        break
                else:
                    self._end(OBSOLETE)
            return await self._reply
        finally:
            self._timer.cancel()

    def _end(self, reply: Reply) -> None:
        if self._reply is not None and not self._reply.done():
            self._reply.set_result(reply)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._descriptor: int = transport.get_extra_info("socket").fileno()

    def data_received(self, data: bytes) -> None:
        if self._reply is None or self._reply.done():
            return self.close()  # The server sent bytes although no request is in flight.
        self._received += len(data)
        try:
            response = self._parser.feed(data)
        except BadResponse as error:
            return self._end(_no_response(error, sent=True))
        if response is not None:
            is_written = self._transport is not None and not self._transport.get_write_buffer_size()
            self.is_reusable = is_written and self._parser.keeps_alive
            self._end(response)

    def eof_received(self) -> None:
        self.data_received(b"")

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        if error is not None:
            self._end(_no_response(error, sent=True))
        self.data_received(b"")

    def getpeername(self) -> Any:
        return self._transport and self._transport.get_extra_info("peername")

    def fileno(self) -> int:
        return -1 if self._transport is None or self._transport.is_closing() else self._descriptor

    def close(self) -> None:
        transport, self._transport = self._transport, None
        if transport is not None:
            transport.abort()


class AsyncHttp(Pool[Connection]):
    """Sends the requests of one event loop."""

    async def send(self, request: ApiRequest) -> Reply:
        connection = await self.connect(locate(request.url)[0], request.timeout)
        if isinstance(connection, NoResponse):
            return connection
        return await self.send_on(connection, request)

    async def send_on(self, connection: Connection, request: ApiRequest) -> Reply:
        try:
            reply = await connection.exchange(request, self._headers)
            if isinstance(reply, NoResponse) and reply is not OBSOLETE:
                retire_connections(request.url)
            return reply
        finally:
            if connection.is_reusable:
                self.put_back(locate(request.url)[0], connection)
            else:
                connection.close()

    async def connect(self, origin: Origin, timeout: float) -> Connection | NoResponse:
        """Returns an idle or a new connection, for `send_on` or `put_back`."""
        connection = self._take(origin)
        if connection is not None:
            return connection

        host = host_named(origin.host)
        host.refresh(REFRESH_AFTER)
        failure = OSError(host.problem())
        for address in host.addresses:
            try:
                connection = await self._open(origin, address, min(timeout, CONNECT_TIMEOUT))
            except OSError as error:
                failure = error
            else:
                host.prefer(address)
                return connection
        return _not_connected(host, failure)

    async def _open(self, origin: Origin, address: str, timeout: float) -> Connection:
        loop, connection = asyncio.get_running_loop(), Connection()
        tls, name = (self._tls, origin.host) if origin.is_secure else (None, None)
        try:
            # The TLS handshake gets as much time as the TCP handshake.
            async with asyncio.timeout(timeout * 2 if tls else timeout):
                await loop.create_connection(
                    lambda: connection, address, origin.port, ssl=tls, server_hostname=name
                )
        except TimeoutError:
            connection.close()
            raise TimeoutError("timed out") from None  # The error of asyncio has no text.
        except BaseException:
            connection.close()
            raise
        return connection
