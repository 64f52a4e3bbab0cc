"""No time is lost between two holders of a lock."""

from __future__ import annotations

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Iterator

import pytest
import tenure
from conftest import Network, Server
from patience import LONG, SOON, skip, until
from tenure._transport.flows import ApiRequest, NoResponse


@pytest.fixture
def silent() -> Iterator[str]:
    """An address that accepts connections, and never responds."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("mover", ["renewal", "another call"])
def test_a_wait_follows_the_renewals_of_its_session(
    server: Server,
    client: tenure.Client,
    name: str,
    network: Network,
    limits: pytest.MonkeyPatch,
    silent: str,
    is_async: bool,
    mover: str,
) -> None:
    limits.setattr("tenure._transport.retries.WAIT_TRY", LONG)
    kind = tenure.AsyncClient if is_async else tenure.Client
    standby: Any = kind([silent, server.address], timeout=300)
    core = standby._core
    core.cluster, core.member = cluster_of(client), 0
    lock = standby.lock(name, ttl=LONG / 2, wait=10 * LONG)

    def break_renewals(request: ApiRequest) -> Any:
        is_broken = silent in request.url and request.url.endswith("sessions:renew")
        return NoResponse("connection reset", sent=True) if is_broken else None

    network.intercept = break_renewals
    with ThreadPoolExecutor(1) as thread:
        waiting = thread.submit(lambda: asyncio.run(lock.acquire()) if is_async else lock.acquire())
        until(lambda: network.calls("locks:acquire"), "the wait")
        if mover == "another call":
            core.avoid(0)
        skip(LONG / 6)
        assert waiting.result(SOON).token

    tries = [one.body for one in network.requests if one.url.endswith("locks:acquire")]
    assert len(tries) == 2 and len(set(tries)) == 1
    core.close()


def cluster_of(client: tenure.Client) -> str:
    return str(client.read("locks:get", {"name": "-"})["header"]["cluster_id"])
