"""Declared failures: errors that prove how the work has ended, such as a declined card.

The program names them with `fails_with`. Such an error is stored like a result, and every caller
gets a `FailedError` that is built from the stored form.

A declaration can be too wide: Stripe's base class also covers a lost response. So an error never
matches if it, or anything that it wraps, leaves the outcome unknown. A needless doubt costs a
retry or a decision. A missed one tells a customer who has paid that the card was declined.

After an unknown outcome, the error must also speak for the earlier attempt. A provider replays a
decline as 402, but its 409 or 401 may be about the repeat alone, as may the program's own check.

`foreign_errors.py` recognises the errors of each library.
"""

from __future__ import annotations

import contextlib
import inspect
import re
from collections.abc import Callable, Sequence
from typing import Any

from .._transport.core import Json, read_payload
from .._transport.errors import FailedError, InvalidError, Reject, describe, message_of
from .foreign_errors import (
    CAUSES_MAX,
    code_of,
    doubt_about_class,
    doubt_about_fields,
    ended_other_work,
    errors_among,
    field_of,
    may_refuse_only_repeat,
    possible_statuses,
    with_causes,
)
from .results import headers_of

Predicate = Callable[[Any], object]
FailsWith = type[Exception] | Sequence[type[Exception]] | Predicate | None

NAME_BYTES_MAX = 100
MESSAGE_BYTES_MAX = 500
# The server cuts the reason of an unknown outcome at this length.
REASON_BYTES_MAX = 256

_CATCH_ALL = ("BaseException", "Exception", "OSError", "BaseExceptionGroup", "ExceptionGroup")

UNPROVEN = (
    "an earlier attempt may have succeeded, so this error proves nothing: "
    "use a `settle` function instead of `retry` to look the outcome up"
)
# The attribute of a declared error that was not believed after an unknown outcome.
_IS_UNPROVEN = "_tenure_is_unproven"


def declaration(fails_with: FailsWith) -> Predicate:
    """Validates `fails_with`, and returns it as a predicate."""
    if fails_with is None:
        return lambda error: False

    if callable(fails_with) and not isinstance(fails_with, type):
        if accepts(fails_with, Exception("any error")):
            raise InvalidError(
                "fails_with accepts any error: accept only errors that prove the outcome"
            )
        return fails_with

    kinds: Any = tuple(fails_with) if isinstance(fails_with, (tuple, list)) else (fails_with,)
    for kind in kinds:
        _check_class(kind)
    return lambda error: isinstance(error, kinds)


def _check_class(kind: object) -> None:
    if not (isinstance(kind, type) and issubclass(kind, BaseException)):
        raise InvalidError(
            f"fails_with has {kind!r}: use an exception class, a tuple of them, or a function"
        )

    doubt = "a catch-all class" if kind.__name__ in _CATCH_ALL else doubt_about_class(kind)
    if doubt:
        raise InvalidError(
            f"fails_with has {kind.__name__}, which is {doubt}: "
            "declare only errors that prove the outcome, such as a declined card"
        )


def accepts(predicate: Predicate, error: BaseException) -> bool:
    """A predicate that raises, or that would have to be awaited, accepts nothing."""
    try:
        verdict = predicate(error)
        if inspect.iscoroutine(verdict):
            verdict.close()
        return not inspect.isawaitable(verdict) and bool(verdict)
    except BaseException:
        return False


def find_doubt(error: BaseException, began: float, outer: BaseException | None) -> str | None:
    """Returns why an error cannot prove the outcome of its work, if there is a reason. `began` and
    `outer` are as in `releases_key`."""
    with contextlib.suppress(Exception):  # A property may raise anything.
        for one in _linked_errors(error, outer):
            if doubt := doubt_about_class(type(one)) or doubt_about_fields(one):
                return f"{type(one).__name__} is {doubt}"
            if ended_other_work(one, began):
                return f"{type(one).__name__} comes from the work of a nested call"
        return None
    return "its causes cannot be inspected"


def find_doubt_in_repeat(
    error: BaseException, outer: BaseException | None, fails_with: Predicate
) -> str | None:
    """Returns why a declared error cannot prove that an attempt with an unknown outcome has failed
    too, if there is a reason."""
    with contextlib.suppress(Exception):  # A property may raise anything.
        linked = _linked_errors(error, outer)
        if any(may_refuse_only_repeat(one) for one in linked):
            return "it is a violated constraint, or a gRPC code that may refuse only the repeat"

        statuses = {status for one in linked for status in possible_statuses(one)}
        if other_statuses := statuses - {402}:
            return f"it has the status {min(other_statuses)}"

        if statuses or any(type(one) is not Reject and accepts(fails_with, one) for one in linked):
            return None
        return "it is a `Reject` without an error that `fails_with` declares"
    return "its causes cannot be inspected"


def mark_unproven(error: BaseException) -> str:
    """Marks the error for `unproven_hint`, and returns the reason to store in the record."""
    vars(error)[_IS_UNPROVEN] = True
    suffix = f"; {UNPROVEN}"
    return _cut(describe(error), REASON_BYTES_MAX - len(suffix)) + suffix


def unproven_hint(error: BaseException) -> str:
    """What a job's last error adds if a declared error was not believed."""
    with contextlib.suppress(Exception):  # A property may raise anything.
        if any(_IS_UNPROVEN in vars(one) for one in with_causes(error, contexts=False)):
            return f"; {UNPROVEN}"
    return ""


def _linked_errors(error: BaseException, outer: BaseException | None) -> list[BaseException]:
    """Returns the error, and all errors that it refers to in any way, except through `outer`."""
    found = [error]
    seen = {id(error), id(outer)}
    for one in found:
        if len(found) >= CAUSES_MAX:
            raise RecursionError("the error has too many causes")

        slots = [field_of(one, name) for name in getattr(type(one), "__slots__", ())]
        links = [one.__cause__, one.__context__, *one.args, *vars(one).values(), *slots]
        for linked in errors_among(links):
            if id(linked) not in seen:
                seen.add(id(linked))
                found.append(linked)
    return found


def encode_failure(error: BaseException | str, kind: str = "", code: str = "") -> Json:
    """Returns the stored form of a failure. `kind` and `code` override those of the error."""
    if isinstance(error, Reject):
        wrapped = errors_among([error.__cause__, *error.args])
        error = wrapped[0] if wrapped else error
    if isinstance(error, BaseException):
        kind = kind or type(error).__name__
        code = code or code_of(error)

    fields = {"Error-Type": kind, "Error-Code": code}
    headers = [{"name": name, "value": _header(text)} for name, text in fields.items() if text]
    return {"status": 1, "headers": headers, "body": _cut(message_of(error), MESSAGE_BYTES_MAX)}


def decode_failure(key: str, step: str, stored: Json, scope: str = "") -> FailedError:
    headers = headers_of(stored)
    kind = headers.get("error-type", "")
    code = headers.get("error-code", "")
    output = read_payload(stored, "body")
    return FailedError(key, stored["status"], output, kind, code, step, scope)


def _header(value: object) -> str:
    return re.sub(r"[\x00-\x1f\x7f-\x9f]", " ", _cut(str(value), NAME_BYTES_MAX))


def _cut(text: str, bytes_max: int) -> str:
    return text[:bytes_max].encode(errors="replace")[:bytes_max].decode(errors="ignore")
