"""No time is lost between two holders of a lock."""

import asyncio
import math
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
from conftest import Network, Programs, Server
from patience import LONG, SOON, renew, skip, until
from tenure._transport.flows import ApiRequest, NoResponse
from tenure._transport.http import OBSOLETE_POLL, _polls
from tenure._transport.retries import Route
from test_locks import force_release, has_ended, has_waiter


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


def open_wait(network: Network) -> ApiRequest:
    def waits() -> list[ApiRequest]:
        return [one for one in network.requests if b'"forever": true' in one.body]

    wait: ApiRequest = until(waits, "the wait")[0]
    return wait


def test_a_wait_sleeps_until_the_next_renewal(
    client: tenure.Client, name: str, network: Network, limits: pytest.MonkeyPatch
) -> None:
    limits.setattr("tenure._leases.lease.CHECK_EVERY", LONG)

    with ThreadPoolExecutor(1) as thread:
        with client.lock(name, ttl=LONG):
            waiting = thread.submit(client.lock(name, ttl=LONG, wait=math.inf).acquire)
            polls = _polls(open_wait(network))
            pause = until(lambda: (pause := next(polls)) > SOON and pause, "a long pause")
        waiting.result(SOON).release()

    assert pause <= LONG / 3 + OBSOLETE_POLL


def test_a_wait_does_not_sleep_through_a_departure() -> None:
    route = Route()
    has_left = route.departure_check(0)

    def renew_elsewhere() -> float:
        route.use(1)
        route.note_idle(LONG)
        return route.idle_time_left()

    request = ApiRequest("", b"", LONG, is_obsolete=has_left, time_to_change=renew_elsewhere)

    assert list(_polls(request)) == [OBSOLETE_POLL]


def test_a_candidate_notices_a_stop_between_renewals(
    client: tenure.Client, name: str, network: Network
) -> None:
    stop = threading.Event()

    with ThreadPoolExecutor(1) as thread, client.lock(name, ttl=LONG):
        thread.submit(client.run_as_leader, name, Mock(), ttl=LONG, stop=stop)
        try:
            assert open_wait(network).time_to_change is None
        finally:
            stop.set()


def cluster_of(client: tenure.Client) -> str:
    return str(client.read("locks:get", {"name": "-"})["header"]["cluster_id"])


def lose(session: Any) -> None:
    """Lets the lease run out on the client's clock. The session stays alive at the server."""
    skip(session.ttl)
    assert session.lost


def losses(caplog: pytest.LogCaptureFixture, name: str) -> list[str]:
    return [text for text in caplog.messages if f"lost the lock `{name}`" in text]


def is_ending(client: tenure.Client, session: int) -> bool:
    """Whether the session has ended, once the client has made all its calls in the background."""
    until(lambda: not client._core.background._unfinished, "the background calls")
    return has_ended(client, session)


def test_the_release_of_a_lost_lock_ends_its_session_after_the_outage(
    client: tenure.Client, name: str, network: Network
) -> None:
    held = client.lock(name, ttl=LONG).acquire()
    network.intercept = lambda request: NoResponse("connection refused", sent=False)
    lose(held._session)

    with pytest.raises(tenure.LostError):
        held.release()
    until(lambda: network.calls("sessions:end"), "the first try")
    network.intercept = lambda request: None

    assert is_ending(client, held.session)
    assert not network.calls("locks:release", "txn:run")


@pytest.mark.parametrize("has_key", [False, True])
def test_a_lost_session_ends_only_when_it_holds_nothing(
    client: tenure.Client, name: str, has_key: bool
) -> None:
    session = client.session(ttl=LONG)
    first, last = (client.lock(name + it, session=session).acquire() for it in "ab")
    if has_key:
        client.put(name, "", session=session)
    lose(session)

    for held in (first, last):
        assert not is_ending(client, session.id)
        with pytest.raises(tenure.LostError):
            held.release()
    assert is_ending(client, session.id) != has_key

    session.end()
    assert is_ending(client, session.id)


def test_a_lost_session_that_only_waited_is_ended(client: tenure.Client, name: str) -> None:
    session = client.session(ttl=LONG)
    with ThreadPoolExecutor(1) as thread, client.lock(name, ttl=10 * LONG):
        waiting = thread.submit(client.lock(name, wait=10 * LONG, session=session).acquire)
        until(lambda: has_waiter(client, name), "the wait")
        lose(session)

    assert isinstance(waiting.exception(), tenure.LostError)
    assert is_ending(client, session.id)


def test_a_forked_child_does_not_end_the_session_of_its_parent(
    programs: Programs, name: str
) -> None:
    text = """
import os, sys, tenure
with tenure.lock(sys.argv[1], ttl=600) as held:
    if not os.fork():
        sys.exit()
    os.wait()
    tenure.put(sys.argv[1], "", lock=held)
"""
    assert programs.run("-W", "ignore", "-c", text, name) == ""


@pytest.mark.parametrize("cause", ["expired", "ended", "taken", "taken unnoticed"])
def test_a_lost_lock_causes_one_warning(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture, cause: str
) -> None:
    held = client.lock(name, ttl=LONG).acquire()
    assert not held.wait_lost(0)

    if cause == "ended":
        client.change("sessions:end", {"id": held.session})
    elif cause != "expired":
        force_release(client, held)
    if cause != "taken unnoticed":
        skip(LONG if cause == "expired" else LONG / 2)
        until(lambda: losses(caplog, name), "the warning")
        assert held.wait_lost()
    with pytest.raises((tenure.LostError, tenure.FencedError)):
        held.release()

    [warning] = losses(caplog, name)
    assert f"token {held.token}" in warning


def test_the_lock_of_an_abandoned_handler_causes_a_warning(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    held = client.lock(name, ttl=LONG).acquire()
    renew(held._session._lease)

    held._session._lease.owner = Mock(is_abandoned=True)
    skip(LONG)

    until(lambda: losses(caplog, name), "the warning")


def test_a_release_causes_no_warning(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    client.lock(name).acquire().release()
    with client.session() as session:
        held = client.lock(name, session=session).acquire()
    with pytest.raises(tenure.LostError):
        held.release()

    assert not losses(caplog, name)


@pytest.mark.parametrize("has_started", [False, True])
def test_a_background_call_runs_once_if_a_signal_interrupts_its_start(
    has_started: bool, client: tenure.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    background = client._core.background
    runs: list[str] = []

    def flow() -> Any:
        runs.append("ran")
        yield from ()

    def interrupted(work: Any) -> None:
        monkeypatch.undo()
        if has_started:
            background._start(work)
        else:
            work.close()
        raise SystemExit

    monkeypatch.setattr(background, "_start", interrupted)
    with pytest.raises(SystemExit):
        background.finish("a call", flow)

    until(lambda: not background._unfinished, "the background calls")
    assert runs == ["ran"]
