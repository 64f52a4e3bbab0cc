"""Which errors of the work leave the outcome of `once` unknown."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import subprocess
import threading
import urllib.request
from typing import Any, Callable, Iterator

import httpx
import psycopg
import pytest
import tenure
from patience import LONG, SOON, skip


def is_unknown(client: tenure.Client, key: str, work: Callable[[], object]) -> bool:
    with pytest.raises(Exception):  # noqa: B017
        client.once(key, lambda attempt: work(), ttl=LONG, on_death="skip")
    return client.once(key, lambda attempt: None).unconfirmed


def throw(error: BaseException) -> None:
    raise error


def linked(error: Exception, **links: BaseException) -> Exception:
    for link, other in links.items():
        setattr(error, link, other)
    return error


def imitate(package: str, name: str, message: str = "", **fields: object) -> Any:
    return type(name, (Exception,), {"__module__": package, **fields})(message)


def grpc_error(text: str) -> Any:
    return imitate("grpc", "RpcError", f"status = StatusCode.{text}")


def stripe_error(status: int, body: str) -> Any:
    return imitate("stripe", "StripeError", http_status=status, http_body=body)


@contextlib.contextmanager
def provider(fault: str) -> Iterator[str]:
    def hang_up() -> None:
        with listener.accept()[0] as connection:
            connection.recv(1 << 16)
            if fault == "truncated":
                connection.sendall(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\npaid")

    with socket.socket() as listener, socket.socket() as other:
        listener.bind(("127.0.0.1", 0))
        if fault != "refused":
            listener.listen(0)
        if fault == "connect timeout":
            other.connect(listener.getsockname())  # This fills the backlog.
        if fault in ("closed", "truncated"):
            threading.Thread(target=hang_up, daemon=True).start()
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"


@pytest.mark.parametrize("fault", ["refused", "connect timeout", "slow", "closed", "truncated"])
@pytest.mark.parametrize("library", ["urllib", "httpx", "async httpx"])
def test_a_request_that_was_sent_may_have_happened(
    client: tenure.Client, name: str, library: str, fault: str
) -> None:
    connect, read = (0.05 if fault == one else SOON for one in ("connect timeout", "slow"))
    timeout = httpx.Timeout(SOON, connect=connect, read=read)
    options: Any = {"timeout": timeout, "trust_env": False, "verify": False}

    def work() -> None:
        if library == "urllib":
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            opener.open(url, b"", min(connect, read)).read()
        elif library == "httpx":
            httpx.post(url, **options)
        else:
            asyncio.run(httpx.AsyncClient(**options).post(url))

    with provider(fault) as url:
        assert is_unknown(client, name, work) == (fault not in ("refused", "connect timeout"))


def test_all_causes_count(client: tenure.Client, name: str) -> None:
    unknown = [
        tenure.Lost(),
        tenure.Fenced({}),
        tenure.SessionExpired({}),
        stripe_error(409, '{"error": {"code": "idempotency_key_in_use"}}'),
        stripe_error(409, '{"error": {"type": "idempotency_error"}}'),
        stripe_error(200, ""),
        imitate("shop", "ProviderError", code="idempotency_key_in_use"),
        imitate("aiohttp", "BadHttpMessage"),
        subprocess.TimeoutExpired("pay", 1),
        subprocess.CalledProcessError(-9, "pay"),
        psycopg.OperationalError("consuming input failed: EOF detected"),
        grpc_error("UNAVAILABLE: Socket closed"),
        linked(ValueError(), __cause__=asyncio.CancelledError()),
        linked(ValueError(), __context__=tenure.Unknown()),
        linked(ValueError(), reason=BrokenPipeError()),
        linked(httpx.ConnectTimeout("the second try"), __context__=TimeoutError("the first")),
        Exception("like a group", [tenure.Retryable(), TimeoutError()]),
    ]
    not_done = [
        ValueError("the timeout must be positive"),
        tenure.Unavailable(),
        stripe_error(409, "conflict"),
        stripe_error(400, '{"error": {"type": "idempotency_error"}}'),
        tenure.WaitEnded({}),
        subprocess.CalledProcessError(1, "pay"),
        httpx.PoolTimeout(""),
        psycopg.errors.ConnectionTimeout(),
        grpc_error("UNAVAILABLE: failed to connect to all addresses"),
        linked(ValueError(), __cause__=linked(tenure.Retryable(), __cause__=tenure.Unknown())),
    ]
    for number, error in enumerate(unknown + not_done):
        found = is_unknown(client, f"{name}-{number}", lambda: throw(error))  # noqa: B023
        assert found == (error in unknown), repr(error)


def test_a_timeout_from_before_the_work_does_not_count(client: tenure.Client, name: str) -> None:
    try:
        raise TimeoutError
    except TimeoutError:
        assert not is_unknown(client, name, lambda: throw(ValueError()))


def test_any_error_of_a_lost_attempt_is_unknown(client: tenure.Client, name: str) -> None:
    def work() -> None:
        skip(LONG)
        raise ValueError

    assert is_unknown(client, name, work)
