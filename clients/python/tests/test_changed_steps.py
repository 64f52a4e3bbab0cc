"""A deployment that changes the steps of a job while it sleeps."""

import asyncio
import gc
from collections.abc import Callable, Sequence
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
from conftest import logged
from patience import LONG, SOON, until
from test_queue import working
from test_steps import outcome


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
    assert logged(caplog, "has not replayed `charge`") == ["WARNING"]


def test_an_inserted_step_pauses_no_job(name: str, charged: tenure.JobHandle) -> None:
    ran: list[str] = []

    with working(name, handler(["audit", "charge"], ran, inserted="audit"), False):
        charged.result(wait=SOON)

    assert ran == ["audit"]


def test_a_patch_renames_a_step_only_for_new_jobs(
    client: tenure.Client, name: str, charged: tenure.JobHandle
) -> None:
    def handle(job: tenure.Job) -> list[Any]:
        step = "pay" if job.patched("pay") else "charge"
        value = job.step(step, lambda _: "ran")
        return [step, value, job.patched("pay")]

    with working(name, handle, False):
        assert charged.result(wait=SOON) == ["charge", None, False]
        assert client.enqueue(name, "").result(wait=SOON) == ["pay", "ran", True]


def test_a_retired_step_stops_no_job(name: str, charged: tenure.JobHandle) -> None:
    async def handle(job: tenure.Job) -> Any:
        await job.retire("charge", "trial")
        await job.sleep("pause", 0)
        return await job.step("ship", lambda _: asyncio.sleep(0, "shipped"))

    with working(name, handle, True):
        assert charged.result(wait=SOON) == "shipped"


def once_in_transaction(client: tenure.Client, job: tenure.Job) -> object:
    once = {"record": {"scope": "charge", "key": job.effect_key}}
    return client.transaction(tenure.Transaction().then({"once": once}))


NEW_CALLS: dict[str, Callable[[tenure.Client, tenure.Job], object]] = {
    "wait": lambda client, job: job.wait("identity", LONG),
    "once": lambda client, job: client.once(job.effect_key, print, scope="charge", wait=LONG),
    "transaction": once_in_transaction,
}


@pytest.mark.parametrize("call", NEW_CALLS)
def test_a_new_call_stops_its_job_even_if_the_error_is_caught(
    client: tenure.Client,
    name: str,
    charged: tenure.JobHandle,
    caplog: pytest.LogCaptureFixture,
    call: str,
) -> None:
    caught: list[type[BaseException]] = []

    def handle(job: tenure.Job) -> None:
        try:
            NEW_CALLS[call](client, job)
        except BaseException as error:
            caught.append(type(error))

    with working(name, handle, False):
        until(lambda: charged.status().state == "needs-decision")

    assert (caught, charged.status().attempt) == ([tenure.AttemptEnded], 0)
    assert logged(caplog, f"of `{name}` is paused") == ["WARNING"]


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize(
    "slip", [lambda job: bool(job.patched("pay")), lambda job: job.retire("charge")]
)
def test_a_forgotten_await_is_found_before_the_next_step(
    client: tenure.Client, name: str, slip: Callable[[tenure.Job], object]
) -> None:
    pay = Mock()

    async def handle(job: tenure.Job) -> None:
        slip(job)
        await job.step("pay", pay)

    with pytest.raises(tenure.JobFailedError, match=r"has not run.*await it"):
        outcome(client, name, handle, is_async=True, attempts=5)
    gc.collect()  # The coroutine warns when it is collected.
    pay.assert_not_called()


@pytest.mark.parametrize(
    ("handle", "message"),
    [
        (lambda job: job.step("pay", lambda _: job.patched("fee")), "is inside the step `pay`"),
        (lambda job: job.retire(["charge", "trial"]), "is a list: use text"),
        (lambda job: job.patched("a,b"), "comma"),
    ],
)
def test_a_misused_change_makes_the_job_dead(
    client: tenure.Client, name: str, handle: Callable[[tenure.Job], object], message: str
) -> None:
    with pytest.raises(tenure.JobFailedError, match=message):
        outcome(client, name, handle, attempts=5)
