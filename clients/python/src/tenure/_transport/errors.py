"""Errors, and what each one means for the outcome of a call.

A change ends in one of four ways:

- It succeeds.
- A server refuses it (`RefusedError`). Nothing has changed.
- No server accepts it (`UnavailableError`). Nothing has changed.
- It was sent, and no response came (`UnknownError`). It may have happened, or may still happen.
  Another call would be a new change, so read first to find out.
"""

from __future__ import annotations

import contextlib
import logging
import shlex
from collections.abc import Mapping
from datetime import timedelta
from typing import Any

from .clock import Duration

log = logging.getLogger("tenure")

OUTAGE_CODES = frozenset({"NO_QUORUM", "RATE_LIMITED", "STORE_UNAVAILABLE", "TIMEOUT"})


class TenureError(Exception):
    """The base class of all errors of this library."""


class InvalidError(TenureError, ValueError):
    """An argument is invalid. Nothing was sent."""


class UnavailableError(TenureError, ConnectionError):
    """No server accepted the call. Nothing has changed."""


class TlsRefusedError(UnavailableError):
    """No server accepted the call, and at least one try has failed because of a certificate."""


class UnknownError(TenureError, TimeoutError):
    """The call was sent, and no response came. It may have happened."""


class RetryableError(TenureError):
    """Raise this in the work of a step or of `once`, or in an `@idempotent` handler, if nothing was
    done. The work then runs again next time. Its causes are ignored, even a timeout.

    In a job, inside or outside a step, it uses an attempt. The next one follows after `delay`
    seconds, which can be up to 366 days, or else after the queue's backoff. An invalid delay is
    logged and ignored."""

    delay: float | None = None

    def __init__(self, *args: object, delay: Duration | None = None) -> None:
        super().__init__(*args)
        seconds = _read_delay(delay)
        # A negative delay can be computed from a time that has passed.
        if seconds is not None and seconds >= 0:
            self.delay = seconds


class Snooze(RetryableError):
    """Raise this in a handler to run the job again after `delay` seconds, without using an attempt.
    The delay can be up to 366 days. By default it is 1 s, and doubles each time up to a minute.

    In the work of a step or of `once`, it also reports that this work has done nothing."""

    def __init__(self, delay: Duration | None = None) -> None:
        seconds = _read_delay(delay)
        super().__init__(delay, delay=None if seconds is None else max(seconds, 0))


def _read_delay(delay: Duration | None) -> float | None:
    """Never raises, because that error would leave the outcome of the work unknown."""
    if delay is None:
        return None

    with contextlib.suppress(Exception):
        seconds = delay.total_seconds() if isinstance(delay, timedelta) else float(delay)
        if seconds <= 366 * 86400:
            return seconds

    message = "the delay `%s` is ignored: use a number of seconds or a timedelta, up to 366 days"
    log.warning(message, message_of(delay))
    return None


class Reject(Exception):
    """Raise this in a handler if no attempt can succeed. The job becomes a dead letter, and
    gets a cleanup if its queue has them.

    In the work of a step, it is a declared failure, as with `fails_with`."""


class AttemptEnded(BaseException):
    """A step or wait has no stored outcome, so its handler must end. `__cause__` is the reason.

    `except Exception` does not catch this. If a handler catches it anyway, its further changes
    raise it again, and the worker still reports the step's error or suspends the job."""


class LostError(TenureError):
    """This process must stop: its session, lock, hold, job or attempt has ended."""


class JobTimeoutError(LostError):
    """An attempt of a job has exceeded the worker's `job_timeout`. It may have done its work."""


class FailedError(TenureError):
    """The work of a step or of `once` has failed, and does not run again. Every caller gets the
    same stored failure, including the caller that ran the work."""

    def __init__(
        self,
        key: str,
        status: int,
        output: bytes | None,
        type: str = "",
        code: str = "",
        step: str = "",
        scope: str = "",
    ) -> None:
        super().__init__(key, status, output)
        self.key = key
        self._scope = scope
        self._namespace = ""
        self.step = step
        """The name of the step. Empty for `once`."""
        self.type = type
        """The class name of the original error, such as `CardError`, or empty."""
        self.code = code
        """The `code` of the original error, such as `card_declined`, or empty."""
        self.message = (output or b"").decode(errors="replace")
        """The first 500 bytes of the original error's message, or else the output as text."""
        self.status = status
        """The exit code of the command, or the status that a program has stored."""
        self.output = output
        """What the work printed or returned, or `None` if that was not retained."""

    def __str__(self) -> str:
        if self.step or self.type:
            subject = f"the step `{self.step}`" if self.step else f"`{self.key}`"
            return ": ".join(filter(None, [f"{subject} has failed", self.type, self.message]))

        delete = command_line(self._namespace, "once delete", self.key, scope=self._scope)
        return (
            f"`{self.key}` has run before, and failed with status {self.status}. "
            f"To run it again, remove its record with `{delete}`"
        )


class JobFailedError(TenureError):
    """A job has no result, because it is dead or cancelled. Some of its steps may be done."""

    def __init__(self, id: str, state: str, last_error: str, key: str | None = None) -> None:
        super().__init__(id, state, last_error)
        self.id = id
        self.key = key
        self.state = state
        """`dead` or `cancelled`."""
        self.last_error = last_error
        """The last error of a dead job, or else why the job has ended."""

    def __str__(self) -> str:
        return f"{describe_job(self.id, self.key)} is {self.state}: {self.last_error}"


class RefusedError(TenureError):
    """A server refused the call."""

    def __init__(self, problem: Mapping[str, Any]) -> None:
        # Keep a single argument that can be pickled, because errors are passed between processes.
        super().__init__(problem)
        self.code: str = problem.get("code", "OTHER")
        """The kind of error, such as `HELD`. Compare this, because texts may change."""
        self.detail: str = problem.get("detail", "")
        self.facts: Mapping[str, str] = problem.get("facts", {})
        """Details of the refusal, such as `holder` and `token`."""
        self.current: Mapping[str, Any] | None = problem.get("current")
        """For a `ConflictError` about a key: the current key."""
        self.retryable: bool = problem.get("retryable", False)
        self.retry_after: float = int(problem.get("retry_after_ms", 0)) / 1000
        """How many seconds to wait before a retry."""
        self.outcome: str = problem.get("outcome", "not_applied")
        """`not_applied`: nothing has changed. `unknown`: an earlier try of this call may still have
        happened. `applied`: it happened, and its response is no longer stored. `none`: the call
        only reads."""
        self._follows_lost_try = False
        """An earlier try may have been applied. A member refuses some calls, such as those with an
        outdated login, before it looks for such a try."""

    def __str__(self) -> str:
        return self.detail or self.code

    def number(self, fact: str) -> int:
        """Returns `fact` as a number, or 0."""
        text = self.facts.get(fact, "")
        return int(text) if text.isdecimal() else 0


class HeldError(RefusedError):
    """Another client holds the lock or resource."""

    @property
    def owner(self) -> str:
        """The holder of the lock: its name, or else its session."""
        return self.facts.get("holder", "")

    @property
    def token(self) -> int:
        """The fencing token of the holder."""
        return self.number("token")


class WaitEndedError(HeldError):
    """The wait timed out before the lock or resource became free."""


class ConflictError(RefusedError):
    """A condition was not met."""


class FencedError(RefusedError):
    """The token is stale: another client has taken over, or the lock is free."""


class SessionExpiredError(RefusedError):
    """The session has ended."""


class InFlightError(RefusedError):
    """Another caller is doing the same work, or a job has not finished. With `facts["undecided"]`,
    the work may have run before a restore, and `settle` has not decided yet."""


class MismatchError(RefusedError):
    """The key was first used for another request."""


class NeedsReconcileError(RefusedError):
    """An earlier attempt may have done this work. Check whether it did, and decide.
    `facts["reason"]` has its error, unless its process died or lost contact. With
    `facts["undecided"]`, `settle` has not decided yet, and the next call asks it again."""


class NotRetainedError(RefusedError):
    """The work is done, but its result was not stored, or is no longer stored."""


class DeadlockError(RefusedError):
    """This wait would never end. Release what you hold."""


class NotFoundError(RefusedError):
    """The object that the call refers to does not exist."""


class LimitError(RefusedError):
    """A limit of rate, size or quota is reached."""


class StoreUnavailableError(RefusedError):
    """The call needs the database that holds old keys, which is unavailable. Try again later."""


class DeniedError(RefusedError):
    """The user lacks the permission, or the login failed."""


class CompactedError(RefusedError):
    """The history at this revision is no longer kept. Read the current state again."""


class DuplicateError(RefusedError):
    """Another job has this key or merge key."""


_CLASSES = {
    "HELD": HeldError,
    "TIMEOUT_WAITING": WaitEndedError,
    "CONFLICT": ConflictError,
    "FENCED": FencedError,
    "SESSION_EXPIRED": SessionExpiredError,
    "IN_FLIGHT": InFlightError,
    "MISMATCH": MismatchError,
    "NEEDS_RECONCILE": NeedsReconcileError,
    "RESULT_NOT_RETAINED": NotRetainedError,
    "COMPACTED": CompactedError,
    "DUPLICATE": DuplicateError,
    "DEADLOCK": DeadlockError,
    "NOT_FOUND": NotFoundError,
    "RATE_LIMITED": LimitError,
    "QUOTA": LimitError,
    "TOO_LARGE": LimitError,
    "STORE_UNAVAILABLE": StoreUnavailableError,
    "DENIED": DeniedError,
    "UNAUTHENTICATED": DeniedError,
}


def refused(problem: Mapping[str, Any]) -> RefusedError:
    """Creates the error for a response. Codes without their own class become `RefusedError`."""
    return _CLASSES.get(problem.get("code", ""), RefusedError)(problem)


def is_outage(error: BaseException) -> bool:
    """Whether the error of a call shows that the cluster does not serve at the moment. All clients
    agree on that: see tests/clients/conformance/outages.json."""
    if isinstance(error, RefusedError):
        return error.code in OUTAGE_CODES
    is_unanswered = isinstance(error, (UnavailableError, UnknownError))
    return is_unanswered and not isinstance(error, TlsRefusedError)


def is_temporary(error: BaseException) -> bool:
    """Whether a call that must arrive is worth repeating: in an outage, or until an operator has
    raised a quota or replaced a certificate."""
    if is_outage(error) or isinstance(error, TlsRefusedError):
        return True
    return isinstance(error, RefusedError) and (
        error.code == "QUOTA" or error.retryable or error.outcome == "unknown"
    )


def failure_kind(error: BaseException) -> str:
    """Groups errors for a background loop, which logs only when the kind changes."""
    if is_outage(error):
        return "outage"
    return error.code if isinstance(error, RefusedError) else type(error).__name__


def add_hint(error: TenureError, hint: str) -> None:
    """Appends a sentence to the message of an error."""
    message = f"{str(error).rstrip('.')}. {hint}"
    if isinstance(error, RefusedError):
        error.detail = message
    else:
        error.args = (message,)


def is_missing_namespace(error: BaseException) -> bool:
    """Whether a call has found no namespace. That says nothing about the object that it names."""
    return isinstance(error, NotFoundError) and "namespace" in error.facts


def describe(error: BaseException, limit: int = 256) -> str:
    """Describes any error, even if its text cannot be created or encoded."""
    text = f"{type(error).__name__}: {message_of(error)}".removesuffix(": ")
    return text[:limit].encode(errors="replace").decode()


def describe_job(id: str, key: str | None) -> str:
    """Names a job in logs and errors. People search for its key."""
    return f"job {id} (key `{key}`)" if key else f"job {id}"


def command_line(namespace: str, verbs: str, *names: str, **flags: str | bool) -> str:
    """A command of `tenure` for logs and errors, which people paste into a shell. A flag that is
    `True` has no value, and an empty one is left out."""
    options: list[str] = []
    for name, value in {**flags, "namespace": namespace}.items():
        flag = "--" + name.replace("_", "-")
        if value is True:
            options.append(flag)
        elif value:
            options += [f"{flag}={value}"] if value.startswith("-") else [flag, value]

    looks_like_flag = any(name.startswith("-") for name in names)
    words = [*options, "--", *names] if looks_like_flag else [*names, *options]
    return f"tenure {verbs} {shlex.join(words)}"


def log_error(
    error: BaseException, message: str, *args: object, level: int = logging.ERROR
) -> None:
    """Logs an error of the program, with its traceback if that can be formatted."""
    try:
        # The logging module would skip an error whose `bool` is false.
        log.log(level, message, *args, exc_info=(type(error), error, error.__traceback__))
    except Exception:
        log.log(level, message + ": %s", *args, describe(error))


def message_of(error: object) -> str:
    try:
        return str(error)
    except BaseException:
        return ""
