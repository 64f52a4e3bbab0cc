"""The warning about a step's failure that would not count after an unknown outcome."""

import contextlib
import sqlite3
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
from test_causes import with_fields
from test_step_outcomes import CardError
from test_steps import outcome


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [message for message in caplog.messages if "would not count" in message]


def provider(*statuses: int) -> Mock:
    return Mock(side_effect=[with_fields(status_code=status) for status in statuses])


def decline_in_except_block(request: Mock) -> None:
    try:
        request()
    except Exception as error:
        if vars(type(error))["status_code"] == 422:
            raise CardError from None
        raise


def decline_after_except_block(request: Mock) -> None:
    with contextlib.suppress(CardError):
        decline_in_except_block(request)
    raise CardError


def charge(job: tenure.Job, name: str, work: Any, **options: Any) -> str:
    try:
        job.step(name, lambda _: work(), fails_with=(CardError, sqlite3.IntegrityError), **options)
    except tenure.FailedError:
        return "declined"
    return "paid"


@pytest.mark.parametrize(
    ("work", "reason"),
    [
        (lambda: decline_in_except_block(provider(422)), "it has the status 422"),
        (Mock(side_effect=tenure.Reject("fraud")), "it is a `Reject`"),
        (Mock(side_effect=sqlite3.IntegrityError), "it is a violated constraint"),
    ],
)
def test_the_worker_warns_once_with_the_reason(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture, work: Any, reason: str
) -> None:
    def handle(job: tenure.Job) -> list[str]:
        return [charge(job, f"charge-{number}", work, on_unknown="retry") for number in (1, 2)]

    with pytest.warns(RuntimeWarning, match="would not count"):
        assert outcome(client, name, handle) == ["declined", "declined"]

    [warning] = warnings(caplog)
    assert "the step `charge-1`" in warning
    assert f"because {reason}" in warning


@pytest.mark.parametrize("statuses", [(422,), (503, 422)])
@pytest.mark.parametrize(
    ("work", "options"),
    [
        (decline_in_except_block, {"settle": lambda _: tenure.NotDone()}),
        (decline_after_except_block, {"on_unknown": "retry"}),
    ],
)
def test_each_remedy_stores_the_decline_without_a_warning(
    client: tenure.Client,
    name: str,
    caplog: pytest.LogCaptureFixture,
    statuses: list[int],
    work: Any,
    options: Any,
) -> None:
    request = provider(*statuses)

    def handle(job: tenure.Job) -> str:
        return charge(job, "charge", lambda: work(request), **options)

    assert outcome(client, name, handle, attempts=2) == "declined"
    assert request.call_count == len(statuses)
    assert warnings(caplog) == []
