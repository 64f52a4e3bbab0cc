"""When the background thread begins to renew a lease, and which sessions share a call."""

import json
import threading
import weakref
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
from conftest import Network
from patience import LONG, SOON, outlive, renew, skip, until
from tenure._leases.lease import Lease, WorkLease
from tenure._leases.renewals import renew_together
from tenure._transport.clock import now
from tenure._transport.flows import ApiRequest, Do, Flow, NoResponse
from tenure._transport.retries import Route
from test_locks import force_release

LONG_TTL = 100 * SOON


@pytest.fixture
def long_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure._transport.core.RENEW_AFTER", 10 * SOON)


def renewal(has_begun: threading.Event) -> Flow[None]:
    yield Do(has_begun.set)


def add_long_lease(client: tenure.Client) -> None:
    client._core.background.renew(WorkLease("long", LONG_TTL, now()), renewal(threading.Event()))


@pytest.mark.usefixtures("long_delay")
def test_long_leases_share_one_wake_up(
    client: tenure.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    start = Mock(wraps=client._core.background._start)
    monkeypatch.setattr(client._core.background, "_start", start)

    for _ in range(10):
        add_long_lease(client)
    start.assert_called_once()


@pytest.mark.parametrize(("ttl", "age"), [(0.3, 0), (LONG_TTL, LONG_TTL / 2)])
@pytest.mark.usefixtures("long_delay")
def test_a_lease_that_is_due_soon_does_not_wait_with_long_ones(
    client: tenure.Client, ttl: float, age: float
) -> None:
    add_long_lease(client)

    has_begun = threading.Event()
    client._core.background.renew(WorkLease("due", ttl, now() - age), renewal(has_begun))
    assert has_begun.wait(SOON)


@pytest.mark.usefixtures("long_delay")
def test_an_ended_lease_is_freed_before_the_wake_up(client: tenure.Client) -> None:
    lease = WorkLease("long", LONG_TTL, now())
    client._core.background.renew(lease, renewal(threading.Event()))
    reference = weakref.ref(lease)

    lease.end("its work has ended")
    del lease
    assert reference() is None


def test_sessions_become_due_at_shared_ticks_and_never_later(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("tenure._leases.lease.now", lambda: 0.0)
    sent_times = [1000 + number / 100 for number in range(500)]

    due_times = [Lease("it", 15.0, sent).pause() for sent in sent_times]

    assert len({round(due, 6) for due in due_times}) <= 11
    for sent, due in zip(sent_times, due_times, strict=True):
        assert 4.5 <= round(due - sent, 6) <= 5


def renew_at_once(
    client: tenure.Client, ids: list[int], timeouts: list[float], routes: list[Route] | None = None
) -> list[Any]:
    """Starts all renewals in one iteration of the background loop. Returns their outcomes."""
    core = client._core
    outcomes: dict[int, Any] = {}

    def renew_one(id: int, timeout: float, route: Route) -> Flow[None]:
        try:
            outcomes[id] = yield from renew_together(core, {"id": id}, timeout, route)
        except tenure.TenureError as error:
            outcomes[id] = error

    def start_all() -> None:
        for arguments in zip(ids, timeouts, routes or [Route() for _ in ids], strict=True):
            core.background.spawn(renew_one(*arguments))

    def start() -> Flow[None]:
        yield Do(start_all)

    core.background.spawn(start())
    until(lambda: len(outcomes) == len(ids), "the renewals")
    return [outcomes[id] for id in ids]


def renewed_together(network: Network) -> list[list[int]]:
    """The ids in each renewal. The tries of one call have the same body."""
    bodies = {one.body for one in network.requests if one.url.endswith("sessions:renew")}
    return [[one["id"] for one in json.loads(body)["sessions"]] for body in bodies]


def create_sessions(client: tenure.Client, count: int) -> list[int]:
    """The client does not renew these sessions by itself."""
    body = {"ttl_ms": int(LONG * 1000)}
    return [int(client.change("sessions:create", body)["id"]) for _ in range(count)]


def test_only_sessions_with_the_same_timeout_share_a_call(
    client: tenure.Client, network: Network
) -> None:
    ids = create_sessions(client, 3)

    renewals = renew_at_once(client, ids, [SOON, 2 * SOON, SOON])

    assert [int(renewal["id"]) for renewal in renewals] == ids
    assert [ids[0], ids[2]] in renewed_together(network)
    assert [ids[1]] in renewed_together(network)


def test_a_call_renews_no_more_sessions_than_the_server_accepts(client: tenure.Client) -> None:
    unknown_ids = list(range(2**62, 2**62 + 1000))
    first, last = create_sessions(client, 2)

    renewals = renew_at_once(client, [first, *unknown_ids, last], [SOON] * 1002)

    assert (int(renewals[0]["id"]), int(renewals[-1]["id"])) == (first, last)


@pytest.mark.parametrize("ended", [[0], [1], [0, 1, 2]])
def test_each_ended_session_gets_its_own_error(client: tenure.Client, ended: list[int]) -> None:
    ids = create_sessions(client, 3)
    for position in ended:
        client.change("sessions:end", {"id": ids[position]})

    outcomes = renew_at_once(client, ids, [SOON] * 3)

    for position, (id, outcome) in enumerate(zip(ids, outcomes, strict=True)):
        if position in ended:
            assert isinstance(outcome, tenure.SessionExpiredError)
            assert str(outcome) == f"session {id} has ended"
        else:
            assert int(outcome["id"]) == id


def test_the_waits_of_all_sessions_follow_a_shared_call(
    client: tenure.Client, network: Network
) -> None:
    def fail_once(request: ApiRequest) -> NoResponse | None:
        if str(ids[0]).encode() not in request.body:
            return None
        network.intercept = lambda request: None
        return NoResponse("connection reset", sent=True)

    ids = create_sessions(client, 2)
    routes = [Route(), Route()]
    checks = [route.departure_check(0) for route in routes]
    network.intercept = fail_once

    renew_at_once(client, ids, [SOON] * 2, routes)

    assert [has_left() for has_left in checks] == [True, True]


def test_a_lost_lock_leaves_the_other_locks_of_its_client_alone(
    client: tenure.Client, name: str
) -> None:
    ended, taken, kept = [client.lock(f"{name}-{n}", ttl=LONG).acquire() for n in range(3)]
    client.change("sessions:end", {"id": ended.session})
    force_release(client, taken)

    renew(kept._session._lease)

    until(lambda: ended.lost and taken.lost, "the losses")
    outlive(kept._session._lease)
    client.put(name, "mine", lock=kept)


def test_a_lease_counts_from_before_the_shared_call(
    client: tenure.Client, name: str, network: Network
) -> None:
    sent_times: list[float] = []

    def delay_response(request: ApiRequest) -> None:
        if request.url.endswith("sessions:renew") and str(held.session).encode() in request.body:
            sent_times.append(now())
            skip(1)

    with client.lock(name, ttl=LONG) as held:
        network.intercept = delay_response
        renew(held._session._lease)

        assert held._session._lease._sent <= sent_times[-1]


def test_the_checks_for_taken_locks_can_share_a_batch(
    client: tenure.Client, name: str, network: Network
) -> None:
    with client.lock(name, ttl=LONG) as held:
        renew(held._session._lease)
        body = str(held.session).encode()
        checks = until(
            lambda: [it for it in network.requests if it.url.endswith(":get") and body in it.body]
        )

    assert (checks[0].may_join, checks[0].timeout) == (True, LONG / 6)
