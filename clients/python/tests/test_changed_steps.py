"""A deployment that renames or inserts a step while a job sleeps."""

from collections.abc import Sequence
from typing import Any

import pytest
import tenure
from conftest import logged
from patience import LONG, SOON, until
from test_queue import working


def handler(names: Sequence[str], ran: list[str], inserted: str = "") -> Any:
    def note(name: str) -> Any:
        return lambda step: ran.append(name)

    def handle(job: tenure.Job) -> None:
        for name in names:
            job.step(name, note(name), ttl=LONG, inserted=name == inserted)
        job.sleep("trial", LONG)

    return handle


@pytest.fixture
def charged(client: tenure.Client, name: str) -> tenure.JobHandle:
    """A job that has woken after its step `charge`."""
    job = client.enqueue(name, "")
    with working(name, handler(["charge"], []), False):
        until(lambda: job.status().state == "sleeping")
    job.run_now()
    return job


def test_a_renamed_step_pauses_its_job_until_someone_decides(
    client: tenure.Client, name: str, charged: tenure.JobHandle, caplog: pytest.LogCaptureFixture
) -> None:
    ran: list[str] = []

    with working(name, handler(["pay"], ran), False):
        until(lambda: charged.status().state == "needs-decision")
        with pytest.raises(tenure.InFlightError, match="no longer replays `charge`"):
            charged.result()
        assert (ran, charged.status().attempt) == ([], 0)

        client.change("queues:redrive", {"queue": name, "steps_changed": True})
        charged.result(wait=SOON)

    assert ran == ["pay"]
    assert logged(caplog, "has not replayed `charge`") == ["ERROR"]


def test_an_inserted_step_pauses_no_job(name: str, charged: tenure.JobHandle) -> None:
    ran: list[str] = []

    with working(name, handler(["audit", "charge"], ran, inserted="audit"), False):
        charged.result(wait=SOON)

    assert ran == ["audit"]
