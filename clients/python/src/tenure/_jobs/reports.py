"""The requests that end an attempt at a job. `worker.py` sends them.

- An ack completes the job.
- A nack uses an attempt. The job then runs again, or is dead.
- A release returns the job to its queue without using an attempt.
"""

from __future__ import annotations

import contextlib
import os
import traceback

from .._once.failures import unproven_hint
from .._once.foreign_errors import with_causes
from .._transport.core import Json
from .._transport.durations import milliseconds
from .._transport.errors import (
    InvalidError,
    JobTimeoutError,
    RefusedError,
    Reject,
    RetryableError,
    Snooze,
    command_line,
    describe,
)
from .attempt import EXPLICIT_ERRORS, Handover, Suspension
from .job import Job, receipt

REASON_BYTES_MAX = 1000

ACK = "/v1/queues:ack"
NACK = "/v1/queues:nack"
RELEASE = "/v1/queues:release"

_PACKAGE_DIRECTORY = os.path.dirname(os.path.dirname(__file__)) + os.sep


def ack(*jobs: Job) -> tuple[str, Json]:
    return ACK, {"receipts": [{**receipt(job), **job._result} for job in jobs]}


def unread_value_error(job: Job, response: Json) -> InvalidError | None:
    """The error for a job whose ack has made it dead instead of done."""
    receipts = response.get("settled", ())
    if not any(one.get("value_unread") and one["id"] == job.id for one in receipts):
        return None

    redrive = command_line(job._core.namespace, "queue redrive", job.queue)
    get = command_line(job._core.namespace, "job get", job.id)
    return InvalidError(
        f"{job._label} is dead: its handler has returned without reading a value that it had "
        f"waited for. Correct the handler and run `{redrive}`, or see `{get}`"
    )


def put_back(job: Job) -> tuple[str, Json]:
    """The call that returns a job to the queue without counting the attempt."""
    return RELEASE, {**receipt(job), "stopping": True}


def nack_interrupted(job: Job) -> Json:
    """The nack for a handler that was still running when its worker stopped."""
    # If the handler may have acted on a guess, not even a worker that stops lets it run again.
    if job._attempt.fatal_error is not None:
        return nack(job._attempt.fatal_error, job)

    return {
        **receipt(job),
        "delay_ms": 0,
        "reason": "the worker stopped before the handler had finished",
        "abandoned": not job._attempt.has_exited,
    }


def nack(error: Exception, job: Job) -> Json:
    """The nack for an attempt that has failed with `error`."""
    is_final = job._attempt.is_final(error)
    if is_final:
        hint = job._attempt.hint(error, job._cleanup_queue, job._core.namespace)
    else:
        hint = unproven_hint(error)
    reason = "cancelled" if job._attempt.cancel_requested else _describe(error, hint)
    body = {**receipt(job), "reason": reason, "dead": is_final}
    if is_final and not job._attempt.may_start_cleanup(error):
        body["mistake"] = True

    # The first `RetryableError` among the causes may set the delay of the next attempt.
    for cause in with_causes(error, contexts=False):
        if isinstance(cause, RetryableError) and not is_final:
            # A subclass may use the name `delay` for something else.
            with contextlib.suppress(TypeError, InvalidError):
                if cause.delay is not None:
                    body["delay_ms"] = milliseconds(cause.delay, "delay")
            break

    if (
        isinstance(error, JobTimeoutError)
        and job._attempt.is_abandoned
        and not job._attempt.has_cause
    ):
        body["abandoned"] = True
    return body


def find_snooze(error: Exception, job: Job) -> Snooze | None:
    """The snooze that the error is, wraps or groups, unless another decision overrides it."""
    if isinstance(error, Snooze):
        return error
    if isinstance(error, EXPLICIT_ERRORS) or job._attempt.is_final(error):
        return None

    # A bug in an `except Snooze` block must not snooze the job silently forever.
    for cause in with_causes(error, contexts=False):
        if isinstance(cause, Snooze):
            return cause
    return None


def release(error: Exception, job: Job) -> Json | None:
    """The request that releases the job, if the error only means that it has to wait."""
    if job._attempt.cancel_requested:
        return None

    if isinstance(error, Suspension):
        return {**receipt(job), "suspend": True}
    if isinstance(error, Handover):
        _, body = put_back(job)
        return body
    if snooze := find_snooze(error, job):
        delay = {} if snooze.delay is None else {"delay_ms": milliseconds(snooze.delay, "delay")}
        return {**receipt(job), **delay}

    if isinstance(error, JobTimeoutError) or job._attempt.is_final(error):
        return None

    # A refusal names a step if that step cannot begin yet: it runs elsewhere, needs a decision, or
    # has met a limit. If `settle` was undecided, the next run asks it again, and needs no person.
    for cause in with_causes(error):
        if isinstance(cause, RefusedError) and "step" in cause.facts:
            awaits_decision = cause.code == "NEEDS_RECONCILE" and "undecided" not in cause.facts
            return {**receipt(job), "reason": str(cause), "awaits_decision": awaits_decision}
    return None


def _describe(error: Exception, hint: str) -> str:
    """The reason in a nack: the error, where it was raised, and the hint."""
    if isinstance(error, JobTimeoutError):
        return str(error) + hint

    location = "" if isinstance(error, (RetryableError, Reject)) else _origin(error)[:200]
    suffix = (location + hint).encode(errors="replace")
    # Shorten the message, because the server would cut off the hint.
    message = describe(error, REASON_BYTES_MAX).encode()[: max(REASON_BYTES_MAX - len(suffix), 0)]
    return message.decode(errors="ignore") + suffix.decode()


def _origin(error: Exception) -> str:
    """Names the innermost frame of a traceback that is not part of this library."""
    for frame, line in reversed(list(traceback.walk_tb(error.__traceback__))):
        file = frame.f_code.co_filename
        function = frame.f_code.co_name
        if not file.startswith(_PACKAGE_DIRECTORY):
            return f" (at {os.path.basename(file)}:{line} in {function})"
    return ""
