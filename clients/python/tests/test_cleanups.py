"""The slips that Python allows around cleanups. The conformance suite checks the shared rules."""

import contextlib
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
from patience import SOON
from test_queue import working
from test_step_outcomes import death
from test_steps import both_workers


def cleanup_of_transfer(client: tenure.Client, queue: str) -> tenure.JobHandle:
    """Ends a job whose step `transfer` is done without a stored value, and returns its cleanup."""

    def pay(job: tenure.Job) -> None:
        job.step("transfer", lambda _: object())
        raise tenure.Reject("no receipt")

    client.configure_queue(f"{queue}-payouts", cleanup=queue)
    payout = death(client, f"{queue}-payouts", pay)
    return client.job(payout["cleanup"]["id"])


@pytest.mark.parametrize(
    ("is_paid", "is_async", "message"),
    [
        (bool, False, "test its `is_done`"),
        (lambda outcome: outcome == "done", False, "test its `is_done`"),
        (lambda outcome: outcome.value, False, "check `has_value`"),
        (bool, True, "await it"),
        (lambda outcome: outcome.is_done, True, "await it"),
    ],
)
def test_a_misread_outcome_never_leads_to_a_refund(
    client: tenure.Client, name: str, is_paid: Callable[[Any], Any], is_async: bool, message: str
) -> None:
    cleanup = cleanup_of_transfer(client, name)
    refund = Mock()

    def clean_up(job: tenure.Job) -> None:
        assert job.ended
        outcome: Any = job.ended.outcome("transfer")
        if is_async:
            outcome.close()  # Avoids the warning that it was never awaited.

        with contextlib.suppress(Exception):
            if is_paid(outcome):
                return
        refund()

    async def clean_up_async(job: tenure.Job) -> None:
        clean_up(job)

    handler = clean_up_async if is_async else clean_up
    with working(name, handler, is_async):
        with pytest.raises(tenure.JobFailedError, match=message):
            cleanup.result(wait=SOON)

    refund.assert_not_called()


MISSED = "`pay` never began, but the cleanup has not asked about `transfer`, which did"


def test_a_missed_step_prevents_the_refund_even_if_the_error_is_caught(
    client: tenure.Client, name: str
) -> None:
    cleanup = cleanup_of_transfer(client, name)
    refund = Mock()

    def clean_up(job: tenure.Job) -> None:
        assert job.ended
        job.ended.outcome("pay")
        with contextlib.suppress(BaseException):
            job.step("refund", refund)

    with working(name, clean_up, is_async=False):
        with pytest.raises(tenure.JobFailedError, match=MISSED):
            cleanup.result(wait=SOON)

    refund.assert_not_called()


@both_workers
def test_a_cleanup_cannot_return_after_a_missed_step(
    client: tenure.Client, name: str, is_async: bool
) -> None:
    cleanup = cleanup_of_transfer(client, name)

    with working(name, lambda job: job.ended.outcome("pay"), is_async):
        with pytest.raises(tenure.JobFailedError, match=MISSED):
            cleanup.result(wait=SOON)


@pytest.mark.parametrize("questions", [["fee", "transfer"], ["transfer", "fee"], []])
def test_a_cleanup_continues_unless_it_misses_a_step_and_leaves_another_out(
    client: tenure.Client, name: str, questions: list[str]
) -> None:
    cleanup = cleanup_of_transfer(client, name)

    def clean_up(job: tenure.Job) -> Any:
        assert job.ended
        for step in questions:
            job.ended.outcome(step)
        return job.step("book", lambda _: "booked")

    with working(name, clean_up, is_async=False):
        assert cleanup.result(wait=SOON) == "booked"


@pytest.mark.parametrize(
    "mistake",
    [
        lambda client, job: job.step("pay", Mock(), fails_with=Exception),
        lambda client, job: job.step("pay", lambda _: object()).id,
        lambda client, job: client.once("seller-None", Mock(), scope="test"),
    ],
)
def test_a_mistake_inside_a_reject_starts_no_cleanup(
    client: tenure.Client, name: str, mistake: Callable[[Any, Any], Any]
) -> None:
    client.configure_queue(name, cleanup=f"{name}-cleanups")

    def pay(job: tenure.Job) -> None:
        try:
            mistake(client, job)
        except BaseException as error:
            raise tenure.Reject from error

    assert not death(client, name, pay).get("cleanup")


def test_a_reject_after_a_forgotten_await_starts_no_cleanup(
    client: tenure.Client, name: str
) -> None:
    client.configure_queue(name, cleanup=f"{name}-cleanups")

    async def pay(job: tenure.Job) -> None:
        state: Any = job.step("check", lambda _: "open")
        state.close()  # Avoids the warning that it was never awaited.
        if state != "open":
            raise tenure.Reject("the account is closed")

    job = death(client, name, pay, is_async=True)

    assert not job.get("cleanup")
    assert job["error"].endswith("so the job gets no cleanup")


def test_an_empty_name_removes_the_setting(client: tenure.Client, name: str) -> None:
    client.configure_queue(name, cleanup=f"{name}-cleanups")

    client.configure_queue(name, cleanup="")

    assert not death(client, name, Mock(side_effect=tenure.Reject)).get("cleanup")


def test_an_ignored_step_counts_as_asked_about(client: tenure.Client, name: str) -> None:
    cleanup = cleanup_of_transfer(client, name)

    def clean_up(job: tenure.Job) -> bool:
        assert job.ended
        job.ended.ignore("transfer", "mail")
        return job.ended.outcome("pay").is_done

    with working(name, clean_up, False):
        assert cleanup.result(wait=SOON) is False


def test_a_misspelt_ignore_hides_no_step(client: tenure.Client, name: str) -> None:
    cleanup = cleanup_of_transfer(client, name)

    def clean_up(job: tenure.Job) -> None:
        assert job.ended
        job.ended.ignore("tranfser")
        job.ended.outcome("pay")

    with working(name, clean_up, False):
        with pytest.raises(tenure.JobFailedError, match=f"{MISSED}.*`job.ended.ignore`"):
            cleanup.result(wait=SOON)


def test_a_cleanup_reads_what_a_wait_has_received(client: tenure.Client, name: str) -> None:
    def book(job: tenure.Job) -> None:
        client.job(job.id).send("paid", {"cents": 7})
        job.wait("paid", 0)
        raise tenure.Reject("no room")

    async def clean_up(job: tenure.Job) -> list[Any]:
        assert job.ended
        return [await job.ended.received("paid"), await job.ended.received("refunded")]

    client.configure_queue(f"{name}-bookings", cleanup=name)
    cleanup = client.job(death(client, f"{name}-bookings", book)["cleanup"]["id"])

    with working(name, clean_up, True):
        assert cleanup.result(wait=SOON) == [{"cents": 7}, None]
