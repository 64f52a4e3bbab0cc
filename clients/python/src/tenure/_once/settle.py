"""Settling an unknown outcome without a person: a function of the program asks the provider.

Only an explicit `NotDone` lets the work run again, so a forgotten `return` cannot charge twice. The
decision names the attempt that was checked, so it has no effect if someone else decided first.

A restore loses the newest records. For a while, each grant therefore says that its work may have
run, and the same function is asked before the work starts: see `begin_or_settle` in `work.py`.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field

from .._transport.clock import Duration
from .._transport.core import Core, Json
from .._transport.durations import retention_ms, seconds_of
from .._transport.errors import (
    ConflictError,
    FencedError,
    InFlightError,
    InvalidError,
    NeedsReconcileError,
    NotFoundError,
    TenureError,
    log_error,
)
from .._transport.flows import Flow
from .failures import encode_failure

log = logging.getLogger("tenure")

_NO_RESULT = object()


@dataclass(frozen=True)
class UnknownAttempt:
    """What a `settle` function gets: the attempt whose outcome is unknown."""

    key: str
    effect_key: str
    number: int
    """1 for the first attempt."""
    reason: str
    """The error or status that ended the attempt. Empty if its process died or lost contact. If a
    restore may have lost an attempt, it is "the cluster was restored from a backup"."""
    age: float
    """Seconds since the attempt ended: it reported its error, or its lease expired. If a restore
    came later, the age counts from the restore."""


@dataclass(frozen=True)
class Done:
    """A decision of `settle`: the work was done, with this result. For a request, the result is the
    response body: text, bytes or a JSON value. `once` ignores `status` and `headers`.

    Without a result, a step returns a placeholder, as for a value that cannot be stored."""

    result: object = _NO_RESULT
    status: int = 200
    headers: Mapping[str, str] = field(default_factory=dict)
    has_result: bool = field(default=True, init=False, repr=False)

    def __post_init__(self) -> None:
        if self.result is _NO_RESULT:
            vars(self).update(result=None, has_result=False)


@dataclass(frozen=True)
class Failed:
    """A decision of `settle`: the work has failed for good, and every caller gets `FailedError`.
    `error` is an exception or a message. For a request, use `Done` with a status instead."""

    error: BaseException | str
    type: str = ""
    """By default, the class name of the exception."""
    code: str = ""
    """By default, the `code` of the exception."""


@dataclass(frozen=True)
class NotDone:
    """A decision of `settle`: the work was not done, and runs again. A request that timed out may
    still be under way at the provider, so return this only if the attempt's `age` rules that
    out."""


@dataclass(frozen=True)
class Undecided:
    """A decision of `settle`: the outcome stays unknown, and the next call asks again."""


Decision = Done | Failed | NotDone | Undecided
SettleResult = Decision | Awaitable[Decision]


def unknown_attempt_of(key: str, record: Json) -> UnknownAttempt:
    age = int(record["since_ms"]) / 1000
    return UnknownAttempt(key, record["effect_key"], record["attempt_no"], record["reason"], age)


def check_settle(settle: object, on_unknown: str) -> None:
    if settle is not None and not callable(settle):
        raise InvalidError(f"settle is a {type(settle).__name__}: pass a function")
    if settle is not None and on_unknown != "ask":
        raise InvalidError(f"settle is never called if on_unknown is `{on_unknown}`: use only one")


def policy_fields(on_unknown: str, retry_for: Duration | None, settle: object) -> Json:
    """Checks the options for unknown outcomes, and returns them as fields of a begin."""
    check_settle(settle, on_unknown)
    fields: Json = {"on_unknown": on_unknown.upper()}
    if retry_for is None:
        return fields

    if on_unknown != "retry":
        raise InvalidError(f"retry_for has no effect if on_unknown is `{on_unknown}`: remove it")
    seconds = seconds_of(retry_for, "retry_for")
    if seconds < 1:
        raise InvalidError(f"retry_for is {seconds:g} s: use at least 1, or math.inf for no limit")
    return {**fields, "retry_for_ms": retention_ms(seconds, "retry_for")}


@dataclass
class Settler:
    """The program's `settle` function, and how its results are stored."""

    ask: Callable[[UnknownAttempt], Flow[object]]
    encode: Callable[[Done], Json]
    label: str
    """Names the work in the log."""
    can_fail: bool = True

    def decide(self, attempt: UnknownAttempt) -> Flow[Json]:
        """Returns the decision as the field `complete`, `fail` or `release`, or else no field."""
        try:
            decision = yield from self.ask(attempt)
            if isinstance(decision, Done):
                return {"complete": self.encode(decision)}
            if isinstance(decision, Failed):
                if not self.can_fail:
                    raise InvalidError(
                        "Failed cannot settle a request: return Done(body, status) instead"
                    )
                return {"fail": encode_failure(decision.error, decision.type, decision.code)}
            if isinstance(decision, NotDone):
                return {"release": True}
            if not isinstance(decision, Undecided):
                raise InvalidError(
                    "settle must return Done(result), Failed(error), NotDone() or Undecided()"
                )
        except Exception as error:
            log_error(error, "settle has failed, so the outcome of %s stays unknown", self.label)
        return {}

    def reconcile(self, core: Core, begin: Json, refusal: NeedsReconcileError) -> Flow[bool]:
        """Asks for a decision and stores it. Returns whether the caller should begin again."""
        key = begin["key"]
        token = refusal.number("attempt")
        name = {"scope": begin.get("scope", ""), "key": key}
        try:
            # Ask only if the attempt that caused the refusal is still the unknown one.
            response = yield from core.read("/v1/idempotency:get", name)
            record = response["record"]
            is_unknown = record["state"] in ("needs-reconcile", "abandoned")
            if int(record["attempt"]) != token or not is_unknown:
                return True

            attempt = unknown_attempt_of(key, record)
            decision = yield from self.decide(attempt)
            if not decision:
                return False

            body = {**name, "attempt": token, **decision}
            yield from core.change("/v1/idempotency:reconcile", body)
        except ConflictError, FencedError, NotFoundError, InFlightError:
            pass  # Someone else has decided.
        except TenureError as error:
            log.warning("the outcome of %s could not be settled: %s", self.label, error)
            return False
        return True
