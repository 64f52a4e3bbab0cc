"""Errors, and what each one means for the outcome of a call.

A change ends in one of four ways:

- It succeeds.
- A server refuses it (`RefusedError`). Nothing has changed.
- No server accepts it (`UnavailableError`). Nothing has changed.
- It was sent, and no response came (`UnknownError`). It may have happened, or may still happen.
  Another call would be a new change, so read first to find out.
"""

from __future__ import annotations

from typing import Any, Mapping, Optional


class TenureError(Exception):
    """The base class of all errors of this library."""


class InvalidError(TenureError, ValueError):
    """An argument is invalid. Nothing was sent."""


class UnavailableError(TenureError, ConnectionError):
    """No server accepted the call. Nothing has changed."""


class UnknownError(TenureError, TimeoutError):
    """The call was sent, and no response came. It may have happened."""


class RetryableError(TenureError):
    """Raise this in the work of `once`, or in an `@idempotent` handler, if nothing was done. The
    next caller then runs it again. Its causes are ignored, even a timeout."""


class Snooze(RetryableError):
    """Raise this in a handler to run the job again after `delay` seconds, without using an attempt.
    The delay can be up to 366 days. By default it is 1 s, and doubles each time up to a minute.

    In the work of a step or of `once`, it also reports that this work has done nothing."""

    def __init__(self, delay: Optional[float] = None) -> None:
        super().__init__(delay)
        # A negative delay can be computed from a time that has passed.
        self.delay = None if delay is None else max(float(delay), 0)
        if self.delay is not None and not self.delay <= 366 * 86400:
            raise InvalidError(f"delay is {delay} s: it must be at most 366 days")


class LostError(TenureError):
    """This process must stop: its session, lock, hold, job or attempt has ended."""


class JobTimeoutError(LostError):
    """An attempt of a job has exceeded the worker's `job_timeout`. It may have done its work."""


class FailedError(TenureError):
    """The work of this key has run before, and its failure is stored. It does not run again."""

    def __init__(self, key: str, status: int, output: Optional[bytes]) -> None:
        super().__init__(key, status, output)
        self.key = key
        self.status = status
        """The exit code of the command, or the status that a program has stored."""
        self.output = output
        """What the work printed or returned, or `None` if that was not retained."""

    def __str__(self) -> str:
        return (
            f"`{self.key}` has run before, and failed with status {self.status}. "
            "To run it again, remove its record with `tenure once delete`"
        )


class JobFailedError(TenureError):
    """A job has no result, because it is dead or cancelled. Some of its steps may be done."""

    def __init__(self, id: str, state: str, last_error: str) -> None:
        super().__init__(id, state, last_error)
        self.id = id
        self.state = state
        """`dead` or `cancelled`."""
        self.last_error = last_error
        """The last error of a dead job, or else why the job has ended."""

    def __str__(self) -> str:
        return f"job {self.id} is {self.state}: {self.last_error}"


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
        self.current: Optional[Mapping[str, Any]] = problem.get("current")
        """For a `ConflictError` about a key: the current key."""
        self.retryable: bool = problem.get("retryable", False)
        self.retry_after: float = int(problem.get("retry_after_ms", 0)) / 1000
        """How many seconds to wait before a retry."""
        self.outcome: str = problem.get("outcome", "not_applied")
        """`not_applied`: nothing has changed. `unknown`: an earlier try of this call may still have
        happened. `applied`: it happened, and its response is no longer stored. `none`: the call
        only reads."""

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
    """The call needs the database that holds old keys, which is unavailable. Try again later. A job
    whose handler raises this waits without using an attempt."""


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


def is_temporary(error: BaseException) -> bool:
    """Whether a call has ended without a definite response, so that a retry may get one."""
    if isinstance(error, RefusedError):
        is_limited = error.code in ("RATE_LIMITED", "QUOTA")
        return is_limited or error.retryable or error.outcome == "unknown"
    return isinstance(error, (UnavailableError, UnknownError))


def describe(error: BaseException, limit: int = 256) -> str:
    """Describes any error, even if its text cannot be created or encoded."""
    try:
        text = f"{type(error).__name__}: {error}".removesuffix(": ")
    except Exception:
        text = type(error).__name__
    return text[:limit].encode(errors="replace").decode()
