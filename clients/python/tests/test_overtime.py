"""A worker keeps the job of a group while its abandoned handler is still running."""

import asyncio
import contextlib
import threading
from collections.abc import Iterator
from typing import Any

import pytest
import tenure
from conftest import logged
from patience import LONG, SOON, outlive, skip, until
from tenure._jobs import async_worker, attempt, overtime
from test_queue import await_state, both_workers, read_job, working

TIMEOUT = 60
KEEPS = "so the worker keeps the job, and the group `ada` waits for up to"
GIVES_UP = "although its abandoned handler is still running"


class Group:
    """Two jobs of a group, of which the first one hangs."""

    def __init__(self, client: tenure.Client, queue: str, caplog: pytest.LogCaptureFixture) -> None:
        self.queue = queue
        self.caplog = caplog
        self.first = client.enqueue(queue, "hangs", group="ada", max_attempts=1)
        self.second = client.enqueue(queue, "", group="ada")
        self.hung: list[tenure.Job] = []
        self.may_end = threading.Event()
        self.afterwards: Any = lambda job: "late"

    def in_thread(self, job: tenure.Job) -> Any:
        if job.text == "hangs":
            self.hung.append(job)
            self.may_end.wait(SOON)
            return self.afterwards(job)

    async def in_task(self, job: tenure.Job) -> None:
        if job.text == "hangs":
            self.hung.append(job)
            while not self.may_end.is_set():
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.sleep(0.02)

    @contextlib.contextmanager
    def abandoned(self, is_async: bool, grace: float = LONG) -> Iterator[tenure.Job]:
        handler = self.in_task if is_async else self.in_thread
        options: dict[str, Any] = {"job_timeout": TIMEOUT, "visibility": LONG, "grace": grace}
        with working(self.queue, handler, is_async, **options):
            until(lambda: self.hung, "the handler")
            skip(TIMEOUT + attempt.ABANDON_AFTER)
            until(lambda: logged(self.caplog, KEEPS), "the overtime")
            yield self.hung[0]


@pytest.fixture
def group(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture, limits: pytest.MonkeyPatch
) -> Iterator[Group]:
    limits.setattr(overtime, "OVERTIME_MIN", LONG / 2)
    group = Group(client, name, caplog)
    yield group
    group.may_end.set()

    # A task that has outlived its event loop logs when it is collected.
    while async_worker._disowned:
        async_worker._disowned.pop().get_loop().set_exception_handler(lambda *_: None)


def ending(client: tenure.Client, job: tenure.JobHandle) -> tuple[str, str]:
    [last] = read_job(client, job.status().id)["attempts"]
    return last["how"], last["error"]


@both_workers
def test_the_group_waits_for_the_handler_but_the_slot_is_free(
    client: tenure.Client, group: Group, is_async: bool
) -> None:
    group.afterwards = lambda job: 1 / 0

    with group.abandoned(is_async):
        client.enqueue(group.queue, "").result(wait=SOON)
        assert (group.first.status().state, group.second.status().attempt) == ("leased", 0)

        group.may_end.set()
        group.second.result(wait=SOON)

    assert ending(client, group.first) == ("failed", "the attempt timed out after 60 s")
    assert (logged(group.caplog, KEEPS), logged(group.caplog, GIVES_UP)) == (["WARNING"], [])


def test_a_late_success_completes_a_job_that_is_still_renewed(
    group: Group, limits: pytest.MonkeyPatch
) -> None:
    with group.abandoned(is_async=False) as job:
        limits.setattr(job._overtime, "is_spent", lambda: False)
        outlive(job._lease)
        group.may_end.set()

        assert group.first.result(wait=SOON) == "late"


def test_an_abandoned_handler_begins_no_step(client: tenure.Client, group: Group) -> None:
    group.afterwards = lambda job: job.step("write", lambda step: None)

    with group.abandoned(is_async=False):
        group.may_end.set()
        await_state(client, group.first.id, "dead")

    assert read_job(client, group.first.id)["steps"] == []


@both_workers
def test_the_job_is_given_up_after_its_overtime(
    client: tenure.Client, group: Group, is_async: bool
) -> None:
    with group.abandoned(is_async):
        skip(overtime.OVERTIME_MIN)
        group.second.result(wait=SOON)

    assert ending(client, group.first)[0] == "abandoned"
    assert logged(group.caplog, GIVES_UP) == ["WARNING"]


@both_workers
def test_the_job_is_given_up_after_the_grace_period(
    client: tenure.Client, group: Group, is_async: bool
) -> None:
    with group.abandoned(is_async, grace=0.1):
        assert group.first.status().state == "leased"

    await_state(client, group.first.id, "dead")
    assert ending(client, group.first)[0] == "abandoned"
    assert logged(group.caplog, GIVES_UP) == ["WARNING"]


def test_a_handler_that_blocks_the_event_loop_gets_overtime_too(
    client: tenure.Client, group: Group, limits: pytest.MonkeyPatch
) -> None:
    limits.setattr(attempt, "ABANDON_AFTER", 0)

    with working(group.queue, group.in_thread, is_async=True, job_timeout=0.1, visibility=6):
        until(lambda: logged(group.caplog, KEEPS), "the overtime")
        assert group.hung[0]._lease.needs_renewal()

        skip(overtime.OVERTIME_MIN)
        until(lambda: group.hung[0]._lease.has_ended(), "the end of the renewals")
        group.may_end.set()

    assert logged(group.caplog, GIVES_UP) == ["WARNING"]
