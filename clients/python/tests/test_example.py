"""How to test your own code. The fixture `tenure_server` gives each test an empty server."""

from collections.abc import Callable
from unittest.mock import Mock

import pytest
import tenure
from tenure.testing import Server


def charge(order: int, pay: Callable[[str], object]) -> object:
    return tenure.once(order, lambda attempt: pay(attempt.effect_key), scope="charge").result


def publish_report(build: Callable[[], str]) -> None:
    with tenure.lock("report") as held:
        tenure.put("report", build(), lock=held)


def test_a_retry_charges_once(tenure_server: Server) -> None:
    pay = Mock(return_value={"id": "ch_7"})
    assert charge(43, pay) == charge(43, pay) == {"id": "ch_7"}
    pay.assert_called_once()


def test_after_a_crash_someone_must_reconcile(tenure_server: Server) -> None:
    with pytest.raises(tenure.FencedError):
        charge(43, lambda key: tenure_server.expire_attempt(43))
    with pytest.raises(tenure.NeedsReconcileError):
        charge(43, lambda key: pytest.fail("charged twice"))


def test_nothing_is_published_under_a_lost_lock(tenure_server: Server) -> None:
    def build() -> str:
        tenure_server.revoke_lock("report")
        return "stale"

    with pytest.raises((tenure.FencedError, tenure.LostError)):
        publish_report(build)
    assert tenure_server.client.get("report") is None
