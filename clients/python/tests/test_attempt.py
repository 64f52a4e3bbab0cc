"""The transitions of a job's attempt. These tests need no server."""

from collections.abc import Iterator
from unittest.mock import Mock

import pytest
import tenure
from patience import LONG
from tenure._jobs.attempt import GracePeriod, Handover, JobAttempt, StopReason
from tenure._jobs.steps import StepWork
from tenure._leases.lease import WorkLease
from tenure._once.scope import WorkScope
from tenure._transport.clock import now


@pytest.fixture
def grace() -> GracePeriod:
    return GracePeriod(LONG)


@pytest.fixture
def attempt(grace: GracePeriod) -> Iterator[JobAttempt]:
    """Runs the test as the handler of this attempt."""
    attempt = JobAttempt("1", WorkLease("job 1", LONG, now()), WorkScope(), LONG, max_attempts=3)
    attempt.start(grace)
    with attempt:
        yield attempt


def begin_step(attempt: JobAttempt, name: str) -> StepWork:
    step = StepWork(Mock(), name, {"key": name}, lambda step: None, None, None)
    step.scope = attempt.new_step_scope()
    attempt.admit(step)
    return step


def test_an_ended_attempt_refuses_steps_and_reports_its_cause(attempt: JobAttempt) -> None:
    cause = TimeoutError()
    step = begin_step(attempt, "charge")

    attempt.record(step, cause)
    attempt.note_finished(step)

    assert attempt.error_to_report(ValueError()) is cause
    with pytest.raises(tenure.AttemptEnded):
        begin_step(attempt, "refund")


def test_no_step_begins_after_its_handler() -> None:
    attempt = JobAttempt("1", WorkLease("job 1", LONG, now()), WorkScope(), LONG, max_attempts=3)

    with attempt:
        pass

    with pytest.raises(tenure.AttemptEnded, match="after its handler had ended"):
        begin_step(attempt, "mail")


def test_a_return_during_a_step_is_a_mistake(attempt: JobAttempt) -> None:
    # Without monkey-patching, a greenlet runs in the handler's own thread.
    begin_step(attempt, "charge")

    with pytest.raises(tenure.AttemptEnded):
        attempt.check_return()

    assert "returned while the step `charge` was running" in str(attempt.fatal_error)


def test_a_result_counts_until_the_handler_has_seen_its_stop(attempt: JobAttempt) -> None:
    attempt.ask_to_stop(StopReason.INTERRUPTED)
    assert attempt.result_counts()

    with pytest.raises(tenure.LostError):
        attempt.check()
    attempt.ask_to_stop(StopReason.ABANDONED)

    assert not attempt.result_counts()


def test_a_cancellation_waits_for_work_in_progress(attempt: JobAttempt) -> None:
    step = begin_step(attempt, "charge")
    attempt.in_progress.add(step)
    attempt.ask_to_stop(StopReason.CANCEL_REQUESTED)
    assert not attempt.cancel_if_idle()

    attempt.in_progress.remove(step)

    assert attempt.cancel_if_idle()


def test_a_missed_step_lists_at_most_ten_others(attempt: JobAttempt) -> None:
    attempt.note_ended_steps([f"mail-{number}" for number in range(13)])
    attempt.note_asked("transfer", never_began=True)
    attempt.note_asked("mail-0", never_began=False)

    with pytest.raises(tenure.AttemptEnded, match=r"about `mail-1`, .*`mail-10` and 2 more, which"):
        begin_step(attempt, "refund")


def test_a_handover_needs_a_stored_outcome(attempt: JobAttempt, grace: GracePeriod) -> None:
    grace.began = now() - LONG / 2
    step = begin_step(attempt, "charge")

    attempt.note_stored(duration=0)
    attempt.note_finished(step)

    with pytest.raises(Handover):
        begin_step(attempt, "mail")
