"""Host names, with a resolver that the tests control."""

import asyncio
import math
import queue
from collections.abc import Iterator
from typing import Any

import pytest
import tenure
from conftest import Programs, Server
from patience import SOON, skip, until
from tenure._transport import dns
from tenure._transport.flows import ApiRequest, Pause


@pytest.fixture
def answers(name: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[queue.Queue[list[str]]]:
    """Each lookup waits for the next list in this queue, and fails if that list is empty."""
    answers: queue.Queue[list[str]] = queue.Queue()

    def resolve(host: str) -> list[str]:
        if host == name and (found := answers.get()):
            return found
        raise OSError("no such name")

    monkeypatch.setattr(dns, "resolve", resolve)
    yield answers
    answers.put([])


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """A member that responds to the host names which these tests make up."""
    server = Server(tmp_path_factory.mktemp("named"), "--allowed-hosts", "*")
    yield server
    server.stop()


@pytest.fixture
def url(server: Server, name: str) -> str:
    return "http://" + server.address.replace("127.0.0.1", name)


@pytest.mark.parametrize("is_async", [False, True])
def test_a_new_connection_needs_no_lookup(
    answers: Any, url: str, name: str, is_async: bool
) -> None:
    async def get_async() -> None:
        async with tenure.AsyncClient(url) as client:
            await client.get(name)

    def get() -> object:
        return asyncio.run(get_async()) if is_async else tenure.Client(url).get(name)

    host = dns.host_named(name)
    answers.put(["::1", "127.0.0.1"])
    get()
    assert host.addresses == ["127.0.0.1", "::1"]

    until(lambda: not host.is_pending, "the end of the first lookup")
    skip(dns.REFRESH_AFTER)
    get()
    assert host.is_pending

    answers.put([])
    until(host.problem, "the failure of the lookup")
    get()


def test_a_server_that_has_moved_is_found(answers: Any, url: str, name: str) -> None:
    answers.put(["::1"])
    answers.put(["127.0.0.1"])
    with tenure.Client(url) as client:
        client.get(name)

        # Whatever still responds at an old address must not keep its connection.
        dns.host_named(name).addresses = ["::1"]
        with pytest.raises(tenure.UnavailableError):
            client._core.run(client._core.read("/v1/status", {}, retry=False))


def test_the_first_lookup_extends_the_timeout(answers: Any, url: str, name: str) -> None:
    flow = tenure.Client(url)._core.read("/v1/status", {})
    assert isinstance(next(flow), Pause)

    answers.put(["127.0.0.1"])
    until(lambda: dns.host_named(name).addresses, "the lookup")
    skip(SOON)
    assert isinstance(next(flow), ApiRequest)


def test_a_dead_name_does_not_hold_up_other_members(
    answers: Any, url: str, server: Server, limits: pytest.MonkeyPatch
) -> None:
    limits.setattr("tenure._transport.retries.LOOKUP_WAIT_MAX", math.inf)
    limits.setattr("tenure._transport.core.CHOOSE_TRIES", [0.01])
    with tenure.Client([url, server.address]) as client:
        client.get("a")


def test_the_error_names_dns(answers: Any, url: str, name: str) -> None:
    client = tenure.Client(url)
    with pytest.raises(tenure.UnavailableError, match=f"DNS lookup of `{name}` is still pending"):
        client.put(name, "", timeout=0.01)

    answers.put([])
    until(lambda: not dns.host_named(name).is_pending, "the lookup")
    with pytest.raises(tenure.UnavailableError, match=f"DNS lookup of `{name}` has failed"):
        client.put(name, "", timeout=0.01)


def test_a_forked_child_starts_its_own_lookup(programs: Programs, url: str, name: str) -> None:
    program = f"""
import os, threading, tenure
parent = os.getpid()
from tenure._transport import dns
dns.resolve = lambda _: threading.Event().wait() if os.getpid() == parent else ["127.0.0.1"]
dns.host_named("{name}").refresh(0)
os.wait() if os.fork() else print("found", tenure.Client("{url}").get("{name}"))
"""
    assert "found None" in programs.run("-c", program)
