"""A lock does not outlast an attempt, so a new step under it is refused."""

import contextlib
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
from patience import LONG
from test_steps import outcome

Block = Callable[[tenure.Client, str, Callable[[], object]], object]


def under_lock(method: str = "lock", **options: Any) -> Block:
    def block(client: tenure.Client, name: str, work: Callable[[], object]) -> object:
        with getattr(client, method)(name, ttl=LONG, **options):
            return work()

    return block


METHODS = ["lock", "leader"]


@pytest.mark.parametrize("block", [*map(under_lock, METHODS), under_lock(permits=1, of=1)])
def test_the_first_step_is_refused_even_if_the_error_is_caught(
    client: tenure.Client, name: str, block: Block
) -> None:
    client.configure_queue(name, cleanup=f"{name}-cleanups")
    pay = Mock()

    def handle(job: tenure.Job) -> None:
        with contextlib.suppress(BaseException):
            block(client, f"{name}-account", lambda: job.step("pay", pay))

    with pytest.raises(tenure.JobFailedError, match=f"{name}-account") as failure:
        outcome(client, name, handle, attempts=5)

    status = client.job(failure.value.id).status()
    assert (status.attempt, status.cleanup, pay.called) == (1, None, False)


@pytest.mark.parametrize(
    "block",
    [
        *(under_lock(method, around_steps=True) for method in METHODS),
        under_lock(shared=True),
        under_lock(permits=1, of=2),
    ],
)
def test_some_locks_allow_steps(client: tenure.Client, name: str, block: Block) -> None:
    def handle(job: tenure.Job) -> object:
        return block(client, name, lambda: job.step("pay", lambda step: "paid"))

    assert outcome(client, name, handle) == "paid"


def test_a_lock_inside_a_step_or_between_steps_is_allowed(client: tenure.Client, name: str) -> None:
    def handle(job: tenure.Job) -> object:
        job.step("pay", lambda step: under_lock()(client, name, lambda: None))
        under_lock()(client, name, lambda: job.patched("debit"))
        return job.step("debit", lambda step: "debited")

    assert outcome(client, name, handle) == "debited"


def test_a_job_that_has_begun_under_a_lock_continues(client: tenure.Client, name: str) -> None:
    """Such a job began its first step under an earlier release."""

    def handle(job: tenure.Job) -> object:
        is_old_code = job.attempt == 1
        with client.lock(name, ttl=LONG, around_steps=is_old_code):
            job.step("pay", lambda step: None)
            assert not is_old_code
            return job.step("debit", lambda step: "debited")

    assert outcome(client, name, handle, attempts=2) == "debited"
