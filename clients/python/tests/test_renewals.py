"""When the background thread begins to renew a lease."""

import threading
import weakref
from unittest.mock import Mock

import pytest
import tenure
from patience import SOON
from tenure._leases.lease import WorkLease
from tenure._transport.clock import now
from tenure._transport.flows import Do, Flow

LONG_TTL = 100 * SOON


@pytest.fixture(autouse=True)
def long_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure._transport.core.RENEW_AFTER", 10 * SOON)


def renewal(has_begun: threading.Event) -> Flow[None]:
    yield Do(has_begun.set)


def add_long_lease(client: tenure.Client) -> None:
    client._core.background.renew(WorkLease("long", LONG_TTL, now()), renewal(threading.Event()))


def test_long_leases_share_one_wake_up(
    client: tenure.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    start = Mock(wraps=client._core.background._start)
    monkeypatch.setattr(client._core.background, "_start", start)

    for _ in range(10):
        add_long_lease(client)
    start.assert_called_once()


@pytest.mark.parametrize(("ttl", "age"), [(0.3, 0), (LONG_TTL, LONG_TTL / 2)])
def test_a_lease_that_is_due_soon_does_not_wait_with_long_ones(
    client: tenure.Client, ttl: float, age: float
) -> None:
    add_long_lease(client)

    has_begun = threading.Event()
    client._core.background.renew(WorkLease("due", ttl, now() - age), renewal(has_begun))
    assert has_begun.wait(SOON)


def test_an_ended_lease_is_freed_before_the_wake_up(client: tenure.Client) -> None:
    lease = WorkLease("long", LONG_TTL, now())
    client._core.background.renew(lease, renewal(threading.Event()))
    reference = weakref.ref(lease)

    lease.end("its work has ended")
    del lease
    assert reference() is None
