"""HTTP and batches, against servers that follow a script."""

import asyncio
import contextlib
import itertools
import json
import select
import socket
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest
import tenure
from conftest import Server
from patience import SOON, until
from tenure._transport import batch as _batch
from tenure._transport import http as _http
from tenure._transport import http_messages
from tenure._transport.batch import CALLS_MAX, may_join
from tenure._transport.core import Json
from tenure._transport.flows import ApiRequest, ApiResponse, NoResponse, Reply
from tenure._transport.http_messages import BadResponse, ResponseParser

OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"
HELLO = OK + b"Content-Length: 5\r\n\r\nhello"
EARLY_HINTS = b"HTTP/1.1 103 Early Hints\r\nLink: </a.css>; rel=preload\r\n\r\n"
WITH_TRAILERS = CHUNKED + b"2;a=b\r\nhe\r\n3\r\nllo\r\n0\r\nServer-Timing: a\r\nDigest: b\r\n\r\n"
# One try gets a third of this timeout, and must not time out on a busy machine.
TIMEOUT = 3 * SOON


@pytest.fixture(autouse=True)
def lasting_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_http, "IDLE_SECONDS", 10 * SOON)


@pytest.fixture(params=["h11", "httptools"])
def each_parser(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_messages, "HAS_HTTPTOOLS", request.param == "httptools")


def parse(data: bytes, piece_size: int) -> tuple[ApiResponse | None, bool]:
    parser = ResponseParser()
    for piece in [data[at : at + piece_size] for at in range(0, len(data), piece_size)] + [b""]:
        if response := parser.feed(piece):
            break
    return response, parser.keeps_alive


@pytest.mark.parametrize(
    ("data", "keeps_alive"),
    [
        (HELLO, True),
        (b"HTTP/1.1 100 Continue\r\n\r\n" + HELLO, True),
        (EARLY_HINTS * 2 + HELLO, True),
        (WITH_TRAILERS, True),
        (HELLO.replace(b"\r\n", b"\n"), True),
        (OK + b"Connection: Close\r\nContent-Length: 5\r\n\r\nhello", False),
        (HELLO.replace(b"1.1", b"1.0"), False),
        (OK + b"\r\nhello", False),
    ],
)
@pytest.mark.usefixtures("each_parser")
def test_a_response_may_arrive_in_any_pieces(data: bytes, keeps_alive: bool) -> None:
    for piece_size in range(1, len(data) + 1):
        assert parse(data, piece_size) == (ApiResponse(200, b"hello"), keeps_alive)


@pytest.mark.parametrize("data", [HELLO, EARLY_HINTS + HELLO, WITH_TRAILERS])
@pytest.mark.usefixtures("each_parser")
def test_a_partial_response_is_an_error(data: bytes) -> None:
    for end, piece_size in itertools.product(range(len(data)), (7, len(data))):
        with pytest.raises(BadResponse, match="closed"):
            parse(data[:end], piece_size)


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"SSH-2.0-OpenSSH\r\n\r\n", "status line"),
        (b"\x15\x03\x03\x00\x02\x02\x32", "not valid HTTP"),  # A TLS alert.
        (b"HTTP/1.1 099 Odd\r\n\r\n", "status"),
        (b"HTTP/1.1 101 Switching Protocols\r\n\r\n", "not valid HTTP"),
        (OK + b"Content-Length : 1\r\n\r\na", "header line"),
        (OK + b"Content-Length: " + b"9" * 30 + b"\r\n\r\n", "Content-Length"),
        (OK + b"Content-Length: -1\r\n\r\n", "Content-Length"),
        (OK + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\nab", "Content-Length"),
        (OK + b"Transfer-Encoding: gzip\r\n\r\n", "Transfer-Encoding"),
        (CHUNKED + b"-1\r\n", "chunk"),
        (CHUNKED + b"1\r\nabc\r\n", "chunk"),
        (OK + b"Padding: 1\r\n" * 100, "too long"),
        (OK + b"Content-Length: 1001\r\n\r\n", "larger"),
        (OK + b"Content-Length: 1001\r\n\r\n" + b"a" * 1001, "larger"),
        (CHUNKED + b"1\r\na\r\n" * 1001, "larger"),
        (OK + b"\r\n" + b"a" * 2000, "larger"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
@pytest.mark.usefixtures("each_parser")
def test_garbage_is_refused(data: bytes, reason: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_messages, "HEAD_BYTES_MAX", 1000)
    monkeypatch.setattr(http_messages, "BODY_BYTES_MAX", 1000)
    for piece_size in 100, len(data):
        with pytest.raises(BadResponse, match=reason):
            parse(data, piece_size)


@pytest.mark.parametrize(
    "header", [b"Date: now", b"Connection: close", b"Transfer-Encoding: a", b"content-length: 4"]
)
def test_the_parsers_agree_on_damaged_responses(
    header: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    def outcome(data: bytes, has_httptools: bool) -> object:
        monkeypatch.setattr(http_messages, "HAS_HTTPTOOLS", has_httptools)
        try:
            return parse(data, len(data))
        except BadResponse as error:
            return str(error)

    intact = HELLO.replace(OK, OK + header + b"\r\n")
    for at, byte in itertools.product(range(len(intact) + 1), b"\0\t\n\r ,14:\xff"):
        damaged = intact[:at] + bytes([byte]) + intact[at + 1 :]
        assert outcome(damaged, True) == outcome(damaged, False), damaged


def test_httptools_alone_parses_the_usual_response(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ResponseParser, "_read_events", None)
    assert parse(HELLO, len(HELLO)) == (ApiResponse(200, b"hello"), True)


class Scripted:
    """A server whose `respond` returns the bytes to send for a path and a body. It closes the
    connection if they end with `CLOSE`."""

    CLOSE = b"<close>"

    def __init__(self) -> None:
        self.respond: Callable[[str, Json], bytes] = lambda path, body: HELLO
        self.requests: list[tuple[str, Json]] = []
        self.connections: list[socket.socket] = []
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    @property
    def paths(self) -> list[str]:
        return [path for path, _ in self.requests]

    def _accept(self) -> None:
        with contextlib.suppress(OSError), self.listener:
            while True:
                self.connections.append(self.listener.accept()[0])
                threading.Thread(
                    target=self._serve, args=self.connections[-1:], daemon=True
                ).start()

    def _serve(self, connection: socket.socket) -> None:
        with contextlib.suppress(OSError), connection, connection.makefile("rb") as stream:
            while first := stream.readline():
                length = 0
                while line := stream.readline().strip():
                    if line.startswith(b"content-length:"):
                        length = int(line.split(b":")[1])
                request = first.split()[1].decode(), json.loads(stream.read(length) or "{}")
                self.requests.append(request)
                response = self.respond(*request)
                connection.sendall(response.removesuffix(self.CLOSE))
                if response.endswith(self.CLOSE):
                    return


@pytest.fixture
def scripted() -> Iterator[Scripted]:
    server = Scripted()
    yield server
    with contextlib.suppress(OSError):
        server.listener.shutdown(socket.SHUT_RDWR)


class Sender:
    """Sends single tries. Its event loop does not run between them, as if it were blocked."""

    def __init__(self, url: str, is_async: bool) -> None:
        self.url, self.core = url, tenure.Client(url)._core
        self.loop = asyncio.new_event_loop() if is_async else None
        self.pool: Any = (self.core.new_async_http() if is_async else self.core._http)._http

    def __call__(self, path: str = "/", timeout: float = SOON) -> Reply:
        reply = self.pool.send(ApiRequest(self.url + path, b"{}", timeout))
        return self.loop.run_until_complete(reply) if self.loop else reply  # type: ignore[no-any-return]


@pytest.fixture(params=["threads", "asyncio"])
def send(scripted: Scripted, request: pytest.FixtureRequest) -> Iterator[Sender]:
    sender = Sender(scripted.url, request.param == "asyncio")
    yield sender
    sender.pool.close()
    if sender.loop:
        sender.loop.run_until_complete(asyncio.sleep(0))
        sender.loop.close()


def test_a_connection_is_used_until_the_server_closes_it(scripted: Scripted, send: Sender) -> None:
    assert [send(), send()] == [ApiResponse(200, b"hello")] * 2
    [connection] = scripted.connections
    [[(idle, _)]] = send.pool._idle.values()
    connection.shutdown(socket.SHUT_RDWR)
    assert select.select([idle], [], [], SOON)[0]
    assert send() == ApiResponse(200, b"hello")


@pytest.mark.parametrize("response", [EARLY_HINTS + HELLO, WITH_TRAILERS])
def test_a_connection_is_reused_after_hints_and_trailers(
    scripted: Scripted, send: Sender, response: bytes
) -> None:
    scripted.respond = lambda path, body: response
    assert [send(), send()] == [ApiResponse(200, b"hello")] * 2
    assert len(scripted.connections) == 1


@pytest.mark.usefixtures("each_parser")
def test_surplus_bytes_are_not_the_next_response(scripted: Scripted, send: Sender) -> None:
    scripted.respond = lambda path, body: HELLO + HELLO.replace(b"hello", b"stale")
    assert [send(), send()] == [ApiResponse(200, b"hello")] * 2


def test_a_response_may_end_with_its_connection(scripted: Scripted, send: Sender) -> None:
    scripted.respond = lambda path, body: OK + b"\r\n" + b"a" * 500_000 + Scripted.CLOSE
    assert send() == ApiResponse(200, b"a" * 500_000)


@pytest.mark.parametrize(
    "response",
    [
        Scripted.CLOSE,
        HELLO[:-1] + Scripted.CLOSE,
        EARLY_HINTS + Scripted.CLOSE,
        WITH_TRAILERS[:-2] + Scripted.CLOSE,
        CHUNKED + b"1\r\nabc\r\n",
        b"what?\r\n\r\n",
    ],
)
@pytest.mark.usefixtures("each_parser")
def test_a_request_without_a_response_may_have_arrived(
    scripted: Scripted, send: Sender, response: bytes
) -> None:
    scripted.respond = lambda path, body: response if path == "/bad" else HELLO
    reply = send("/bad")
    assert isinstance(reply, NoResponse) and reply.sent
    assert send() == ApiResponse(200, b"hello")


def test_a_connection_that_timed_out_is_not_used_again(scripted: Scripted, send: Sender) -> None:
    scripted.respond = lambda path, body: b"" if path == "/silent" else HELLO
    send()
    assert send("/silent", timeout=0.05) == NoResponse("timed out", sent=True)
    assert send() == ApiResponse(200, b"hello")
    assert len(scripted.connections) == 2


def test_a_retry_uses_no_other_old_connection(scripted: Scripted, send: Sender) -> None:
    scripted.respond = lambda path, body: Scripted.CLOSE if path == "/dead" else HELLO
    send()
    [idle] = send.pool._idle.values()
    first = idle.pop()
    send()
    idle.append(first)
    assert isinstance(send("/dead"), NoResponse)
    assert send() == ApiResponse(200, b"hello")
    assert len(scripted.connections) == 3


def test_a_failure_also_retires_the_connections_of_other_pools(
    scripted: Scripted, send: Sender
) -> None:
    scripted.respond = lambda path, body: Scripted.CLOSE if path == "/dead" else HELLO
    send()
    assert isinstance(Sender(scripted.url, is_async=False)("/dead"), NoResponse)
    assert send() == ApiResponse(200, b"hello")
    assert len(scripted.connections) == 3


def test_without_a_connection_nothing_was_sent(send: Sender, reserved: str) -> None:
    send.url = f"http://{reserved}"
    reply = send()
    assert isinstance(reply, NoResponse) and not reply.sent


def test_a_name_cannot_add_headers(scripted: Scripted, send: Sender) -> None:
    send("/v1/queues/a b\r\né?x=%20")
    assert scripted.paths == ["/v1/queues/a%20b%0D%0A%C3%A9?x=%20"]


@pytest.mark.parametrize("value", ["secret\r\nx-admin: 1", "secret\0", "it's secret "])
def test_an_illegal_header_is_neither_sent_nor_quoted(
    scripted: Scripted, send: Sender, value: str
) -> None:
    send.pool._headers = {"authorization": value}
    reply = send()
    assert isinstance(reply, NoResponse) and not reply.sent
    assert "header value" in reply.reason and "secret" not in reply.reason
    assert not scripted.requests


@pytest.mark.parametrize("start", [b"", OK, CHUNKED])
@pytest.mark.usefixtures("each_parser")
def test_a_malformed_response_is_not_quoted(scripted: Scripted, send: Sender, start: bytes) -> None:
    """A server that does not speak HTTP may echo the request."""
    scripted.respond = lambda path, body: start + b"Bearer secret\r\n\r\n"
    reply = send()
    assert isinstance(reply, NoResponse) and "secret" not in reply.reason


def test_a_token_may_end_with_a_space(scripted: Scripted) -> None:
    scripted.respond = member
    with tenure.Client(scripted.url, token="secret ") as client:
        assert client.counter("a").add(7) == 7


# Batches.


def http(status: int, body: object) -> bytes:
    text = json.dumps(body).encode()
    return b"HTTP/1.1 %d \r\ncontent-length: %d\r\n\r\n%b" % (status, len(text), text)


def member(path: str, body: Json) -> bytes:
    """Acts as a member: responds to each `add` with that call's `by`."""

    def added(body: Json) -> Json:
        return {"header": {}, "counter": {"value": body["delta"]}}

    if path != "/v1/batch":
        return http(200, added(body))
    responses = [{"status": 200, "body": added(call["body"])} for call in body["calls"]]
    return http(200, {"replies": responses})


def run(address: str, test: Callable[[tenure.AsyncClient], Awaitable[None]]) -> None:
    async def main() -> None:
        async with tenure.AsyncClient(address, timeout=TIMEOUT) as client:
            await test(client)

    asyncio.run(main())


async def add_together(client: tenure.AsyncClient, count: int = 3) -> None:
    assert await asyncio.gather(*(client.counter("a").add(by) for by in range(count))) == [
        *range(count)
    ]


def test_each_call_of_a_batch_has_its_own_response(server: Server, name: str) -> None:
    async def test(client: tenure.AsyncClient) -> None:
        await client.put(name, "old")
        calls = [client.get(name), client.get(f"{name}-2"), client.counter(name).add(7)]
        old, missing, added, conflict = await asyncio.gather(
            *calls, client.put(name, "new", if_version=0), return_exceptions=True
        )
        assert isinstance(old, tenure.Record) and (old.text, missing, added) == ("old", None, 7)
        assert isinstance(conflict, tenure.ConflictError)
        assert not client._core._async_http()._unsupported
        # The server cannot parse this key, which must not affect the other call.
        invalid, added = await asyncio.gather(
            client.put("\ud800", ""), client.counter(name).add(), return_exceptions=True
        )
        assert isinstance(invalid, tenure.RefusedError) and added == 8

    run(server.address, test)


def test_calls_of_one_iteration_share_requests_within_the_limits(scripted: Scripted) -> None:
    async def test(client: tenure.AsyncClient) -> None:
        await add_together(client, 1)
        await asyncio.gather(client.counter("a" * 10_000).add(), client.counter("b" * 10_000).add())
        assert scripted.paths == ["/v1/counters:add"] * 3
        await add_together(client, CALLS_MAX + 2)
        assert sorted(len(body["calls"]) for _, body in scripted.requests[3:]) == [2, CALLS_MAX]

    scripted.respond = member
    run(scripted.url, test)


def test_waits_and_renewals_go_alone() -> None:
    assert may_join("/v1/locks:acquire", {"name": "a"})
    assert not may_join("/v1/locks:acquire", {"wait_ms": 1})
    assert not may_join("/v1/locks:acquire", {"forever": True})
    for call in ("sessions:renew", "idempotency:heartbeat", "queues:heartbeat", "watch:poll"):
        assert not may_join(f"/v1/{call}", {})


@pytest.mark.parametrize(
    "instead",
    [
        Scripted.CLOSE,
        http(502, "a proxy"),
        http(200, {"replies": []}),
        http(429, {"code": "RATE_LIMITED"}),
    ],
)
def test_after_a_failed_batch_each_call_is_sent_with_the_same_id(
    scripted: Scripted, instead: bytes
) -> None:
    scripted.respond = lambda path, body: instead if path == "/v1/batch" else member(path, body)
    run(scripted.url, add_together)
    batch, *alone = (body for _, body in scripted.requests)
    assert [call["body"] for call in batch["calls"]] == sorted(alone, key=lambda one: one["delta"])


@pytest.mark.parametrize("instead", [Scripted.CLOSE, http(504, "a proxy")])
def test_a_batch_without_a_response_may_have_been_applied(
    scripted: Scripted, instead: bytes
) -> None:
    async def test(client: tenure.AsyncClient) -> None:
        for error in await asyncio.gather(
            client.counter("a").add(), client.counter("b").add(), return_exceptions=True
        ):
            assert isinstance(error, tenure.LimitError) and error.outcome == "unknown"

    full = http(429, {"code": "RATE_LIMITED", "outcome": "not_applied"})
    scripted.respond = lambda path, body: instead if path == "/v1/batch" else full
    run(scripted.url, test)


def test_locks_share_no_batch_with_calls_that_may_wait_for_the_store(scripted: Scripted) -> None:
    async def test(client: tenure.AsyncClient) -> None:
        calls = ["idempotency:begin", "locks:release", "queues:enqueue", "txn:run"]
        await asyncio.gather(*(client.change(call, {"delta": 1}) for call in calls))

    scripted.respond = member
    run(scripted.url, test)
    assert sorted(scripted.paths) == ["/v1/batch", "/v1/locks:release"]


def test_a_member_without_batches_is_asked_only_once(scripted: Scripted) -> None:
    async def test(client: tenure.AsyncClient) -> None:
        await add_together(client)
        await add_together(client)

    unknown = http(404, {"code": "NOT_FOUND"})
    scripted.respond = lambda path, body: unknown if path == "/v1/batch" else member(path, body)
    run(scripted.url, test)
    assert scripted.paths.count("/v1/batch") == 1


@pytest.mark.parametrize("iterations", [1, 2])
def test_a_call_that_is_cancelled_in_time_is_never_sent(
    scripted: Scripted, iterations: int
) -> None:
    """The caller that starts a batch is cancelled, which must not affect the other calls."""

    async def test(client: tenure.AsyncClient) -> None:
        first, *others = (asyncio.ensure_future(client.counter("a").add(by)) for by in range(3))
        for _ in range(iterations):
            await asyncio.sleep(0)
        first.cancel()
        assert await asyncio.gather(*others) == [1, 2]

    scripted.respond = member
    run(scripted.url, test)
    [(_, batch)] = scripted.requests
    assert [call["body"]["delta"] for call in batch["calls"]] == [1, 2]


def test_a_slow_batch_delays_neither_a_cancellation_nor_later_calls(scripted: Scripted) -> None:
    arrived, released = threading.Event(), threading.Event()

    def slow_at_first(path: str, body: Json) -> bytes:
        if not arrived.is_set():
            arrived.set()
            released.wait(TIMEOUT)
        return member(path, body)

    async def test(client: tenure.AsyncClient) -> None:
        first, second = (asyncio.ensure_future(client.counter("a").add(by)) for by in (1, 2))
        assert await asyncio.get_running_loop().run_in_executor(None, arrived.wait, SOON)
        first.cancel()
        await asyncio.wait([first])
        await add_together(client)
        assert first.cancelled() and not second.done()
        released.set()
        assert await second == 2

    scripted.respond = slow_at_first
    run(scripted.url, test)
    assert scripted.paths == ["/v1/batch"] * 2


class Busy:
    """A thread client whose only request slot is occupied until `released` is set."""

    def __init__(self, scripted: Scripted) -> None:
        self.client = tenure.Client(scripted.url, timeout=TIMEOUT)
        self.threads, self.released = ThreadPoolExecutor(4), threading.Event()
        self.batch: Callable[[str, Json], bytes] = member
        scripted.respond = self._respond
        self.slow = self.threads.submit(self.client.counter("slow").add)
        until(lambda: scripted.requests, "the first request")

    def _respond(self, path: str, body: Json) -> bytes:
        if body.get("name") == "slow":
            self.released.wait(TIMEOUT)
        return (self.batch if path == "/v1/batch" else member)(path, body)

    def gather(self) -> list[Future[int]]:
        """Starts three calls that form a batch, one after another."""
        gathering, calls = self.client._core._http._gathering, []
        for by in range(3):
            calls.append(self.threads.submit(self.client.counter("a").add, by))
            until(lambda: [*map(len, list(gathering.values()))] == [len(calls)], "the call")
        return calls


@pytest.fixture
def busy(scripted: Scripted, monkeypatch: pytest.MonkeyPatch) -> Iterator[Busy]:
    monkeypatch.setattr(_batch, "IN_FLIGHT_MAX", 1)
    monkeypatch.setattr(_batch, "GATHER_SECONDS", TIMEOUT)
    busy = Busy(scripted)
    batcher = busy.client._core._http
    with busy.client, busy.threads:
        yield busy
        busy.released.set()
    assert not (batcher._in_flight or batcher._queued or batcher._gathering)


@pytest.mark.parametrize("instead", [None, Scripted.CLOSE, http(404, {"code": "NOT_FOUND"})])
def test_threads_gather_behind_a_request(
    scripted: Scripted, busy: Busy, instead: bytes | None
) -> None:
    busy.batch = lambda path, body: instead or member(path, body)
    calls = busy.gather()
    busy.released.set()
    assert [call.result(SOON) for call in calls] == [0, 1, 2]
    assert scripted.paths[1:] == ["/v1/batch"] + ["/v1/counters:add"] * (3 if instead else 0)


def test_threads_do_not_wait_long_for_a_slow_request(
    busy: Busy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_batch, "GATHER_SECONDS", 0.001)
    assert busy.client.counter("a").add(7) == 7
    assert not busy.slow.done()


def test_the_others_retry_if_the_thread_that_sends_is_interrupted(
    busy: Busy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_batch, "_split", lambda reply, count: sys.exit())
    first, *others = busy.gather()
    busy.released.set()
    assert isinstance(first.exception(SOON), SystemExit)
    assert [call.result(SOON) for call in others] == [1, 2]
