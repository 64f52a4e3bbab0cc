"""Declared failures: errors that prove how the work has ended, such as a declined card.

The program names them with `fails_with`. Such an error is stored like a result, and every caller
gets a `FailedError` that is built from the stored form.

A declaration can be too wide: Stripe's base class also covers a lost response. So an error never
matches if it, or anything that it wraps, leaves the outcome unknown. A needless doubt costs a
retry or a decision. A missed one tells a customer who has paid that the card was declined.
"""

from __future__ import annotations

import contextlib
import enum
import errno
import inspect
import re
from typing import Any, Callable, Optional, Sequence, Type, Union

from ._causes import (
    CAUSES_MAX,
    class_names,
    ended_other_work,
    errors_among,
    field_of,
    http_statuses,
)
from ._core import Json, read_payload
from ._errors import FailedError, InvalidError, Reject, TenureError, message_of
from ._results import headers_of

Predicate = Callable[[Any], object]
FailsWith = Union[Type[Exception], Sequence[Type[Exception]], Predicate, None]

NAME_BYTES_MAX = 100
MESSAGE_BYTES_MAX = 500

_CATCH_ALL = ("BaseException", "Exception", "OSError", "BaseExceptionGroup", "ExceptionGroup")
# Matched against `package.Class` for a class and its bases, so that no library has to be imported.
_DOUBTFUL_CLASSES = {
    "a timeout": r".*\.\w*([Tt]ime[Oo]ut|TimedOut|DeadlineExceeded)\w*",
    "a cancellation": r".*\.Cancell?edError",
    "a failed connection": (
        r".*\.\w*Connect(ion)?(Error|Exception|Fail|Closed|Lost|Reset)\w*|.*ServerDisconnected"
        r"|.*(Transport|Network|Protocol|SSL|Retry)Error|socket\.(gai|h)error"
        r"|.*\.(Operational|Interface)Error"
    ),
    "an unreadable response": (
        r".*(Decode|Decoding|ChunkedEncoding|ResponseValidation)Error|.*\.TooManyRedirects"
        r"|builtins\.EOFError|http\.HTTPException|zlib\.error|l?xml\.(Parse|Expat)Error"
        r"|aiohttp\.(ClientPayload|ContentType|HttpProcessing)Error"
    ),
    "a failure of the provider": (
        r".*\.((Internal)?Server|ServiceUnavailable|RateLimit|TooManyRequests)Error"
        r"|stripe\.APIError"
    ),
    "a conflict with an earlier request": r"stripe\.IdempotencyError",
}
# Python has no subclass of `OSError` for these.
_NETWORK_ERRNOS = (
    errno.EADDRNOTAVAIL,
    errno.EHOSTDOWN,
    errno.EHOSTUNREACH,
    errno.ENETDOWN,
    errno.ENETRESET,
    errno.ENETUNREACH,
    errno.ENOTCONN,
)
# The first is Stripe's, and the others are gRPC's.
_DOUBTFUL_CODES = (
    "idempotency_key_in_use",
    "CANCELLED",
    "DATA_LOSS",
    "DEADLINE_EXCEEDED",
    "INTERNAL",
    "RESOURCE_EXHAUSTED",
    "UNAVAILABLE",
    "UNKNOWN",
)
# A provider denies access before it looks up the effect key. HTTP statuses, and gRPC's codes.
_DENIALS = {401, 403, "UNAUTHENTICATED", "PERMISSION_DENIED"}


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

    doubt = "a catch-all class" if is_catch_all(kind) else _doubt_about_class(kind)
    if doubt:
        raise InvalidError(
            f"fails_with has {kind.__name__}, which is {doubt}: "
            "declare only errors that prove the outcome, such as a declined card"
        )


def is_catch_all(kind: type) -> bool:
    return kind.__name__ in _CATCH_ALL


def accepts(predicate: Predicate, error: BaseException) -> bool:
    """A predicate that raises, or that would have to be awaited, accepts nothing."""
    try:
        verdict = predicate(error)
        if inspect.iscoroutine(verdict):
            verdict.close()
        return not inspect.isawaitable(verdict) and bool(verdict)
    except BaseException:
        return False


def find_doubt(
    error: BaseException, began: float, outer: Optional[BaseException], is_repeat: bool
) -> Optional[str]:
    """Returns why an error cannot prove the outcome of its work, if there is a reason. `began` and
    `outer` are as in `releases_key`."""
    pending = [error]
    seen = {id(error), id(outer)}
    with contextlib.suppress(Exception):  # A property may raise anything.
        while pending and len(seen) < CAUSES_MAX:
            one = pending.pop()
            if doubt := _doubt_about_class(type(one)) or _doubt_about_fields(one):
                return f"{type(one).__name__} is {doubt}"
            if is_repeat and _DENIALS.intersection([*http_statuses(one), _code_of(one)]):
                return f"{type(one).__name__} denies access, and an earlier attempt may have had it"
            if ended_other_work(one, began):
                return f"{type(one).__name__} comes from the work of a nested call"

            slots = [field_of(one, name) for name in getattr(type(one), "__slots__", ())]
            links = [one.__cause__, one.__context__, *one.args, *vars(one).values(), *slots]
            for linked in errors_among(links):
                if id(linked) not in seen:
                    seen.add(id(linked))
                    pending.append(linked)
        if not pending:
            return None
    return "its causes cannot be inspected"


def _doubt_about_class(kind: type) -> Optional[str]:
    if issubclass(kind, TenureError):
        return "an error of Tenure"
    if not issubclass(kind, Exception):
        return "an interruption"

    names = class_names(kind)
    for doubt, pattern in _DOUBTFUL_CLASSES.items():
        if any(re.fullmatch(pattern, name) for name in names):
            return doubt
    return None


def _doubt_about_fields(error: BaseException) -> Optional[str]:
    if isinstance(error, OSError) and error.errno in _NETWORK_ERRNOS:
        return "a failed connection"

    for status in http_statuses(error):
        if status >= 500 or status in (408, 429):
            return f"a response with HTTP status {status}"

    code = _code_of(error)
    return f"a response with the code {code}" if code in _DOUBTFUL_CODES else None


def _code_of(error: BaseException) -> str:
    code = field_of(error, "code")
    with contextlib.suppress(Exception):
        if "grpc.RpcError" in class_names(type(error)):
            code = code()
        if isinstance(code, enum.Enum):
            code = code.value if isinstance(code.value, (str, int)) else code.name
        if isinstance(code, (str, int)):
            return str(code)
    return ""


def encode_failure(error: Union[BaseException, str], kind: str = "", code: str = "") -> Json:
    """Returns the stored form of a failure. `kind` and `code` override those of the error."""
    if isinstance(error, Reject):
        wrapped = errors_among([error.__cause__, *error.args])
        error = wrapped[0] if wrapped else error
    if isinstance(error, BaseException):
        kind = kind or type(error).__name__
        code = code or _code_of(error)

    fields = {"Error-Type": kind, "Error-Code": code}
    headers = [{"name": name, "value": _header(text)} for name, text in fields.items() if text]
    return {"status": 1, "headers": headers, "body": _cut(message_of(error), MESSAGE_BYTES_MAX)}


def decode_failure(key: str, step: str, stored: Json) -> FailedError:
    headers = headers_of(stored)
    kind = headers.get("error-type", "")
    code = headers.get("error-code", "")
    return FailedError(key, stored["status"], read_payload(stored, "body"), kind, code, step)


def _header(value: object) -> str:
    return re.sub(r"[\x00-\x1f\x7f-\x9f]", " ", _cut(str(value), NAME_BYTES_MAX))


def _cut(text: str, bytes_max: int) -> str:
    return text[:bytes_max].encode(errors="replace")[:bytes_max].decode(errors="ignore")
