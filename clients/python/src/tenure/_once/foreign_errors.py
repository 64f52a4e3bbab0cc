"""Whether an error of the work shows that nothing was done.

Any error may come after the card was charged, so only the program's `RetryableError` shows that.
Around a single call, `retryable_if_refused` turns a refusal into that marker. Both also count if
another error wraps them. If several errors are involved, each of them must qualify. An HTTP status
other than 429, or a redirect, shows that a server has handled a request.

Only the error is visible here. If a library retries and raises only its last error, an earlier
timeout goes unnoticed.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import socket
import sys
import traceback
from typing import Any, Dict, Iterable, Iterator, List, Optional

from .._transport.clock import now
from .._transport.errors import RetryableError, TenureError, describe

# Errors can form cycles. After this many, the outcome is unknown.
CAUSES_MAX = 1000

# As `package.Class`, because this package imports none of these libraries.
_CONNECT_ERRORS = re.compile(
    r"\w+\.ConnectTimeout(Error)?|(httpx|httpcore)\.ConnectError"
    r"|aiohttp\.(ClientConnectorError|ConnectionTimeoutError)"
)
# The functions of smtplib that run before any mail is sent.
_SMTP_HANDSHAKE = ("connect", "ehlo", "helo", "starttls", "login")
# The attribute that records when an error last ended the work of a key.
_ENDED_WORK_AT = "_tenure_ended_work_at"
# The attribute for the error that was being handled when `retryable_if_refused` began.
_EARLIER_ERROR = "_tenure_earlier_error"


def retryable_if_refused() -> _RefusalBlock:
    """Raises `RetryableError`, with the error as its cause, if the call in this block was refused:

        with tenure.retryable_if_refused():
            send_mail(address)

    A refusal is a connection that was never made, HTTP status 429, or a reply that refuses the
    whole mail of `smtplib`. So is any error of its handshake or login. Other errors pass unchanged.
    Wrap only the call that has the effect, and only if the work has had no effect before it. The
    block may `await`.

    Never retry the block inside the work: a refusal says nothing about an earlier try.
    """
    return _RefusalBlock()


class _RefusalBlock(contextlib.ContextDecorator):
    """Not a `contextmanager`, which would replace an error that is a frozen dataclass."""

    def _recreate_cm(self) -> _RefusalBlock:
        # Each call of a decorated function needs its own state.
        return _RefusalBlock()

    def __enter__(self) -> None:
        self._began = now()
        self._outer = sys.exc_info()[1]

    def __exit__(self, kind: Any, error: Optional[BaseException], traceback: object) -> None:
        if error is None or issubclass(kind, RetryableError) or not issubclass(kind, Exception):
            return

        is_refusal = False
        with contextlib.suppress(Exception):  # A property may raise anything.
            is_refusal = _shows_nothing_done(error, self._began, self._outer, needs_marker=False)
        if is_refusal:
            marker = RetryableError(describe(error))
            vars(marker)[_EARLIER_ERROR] = self._outer
            raise marker from error


def releases_key(error: BaseException, began: float, outer: Optional[BaseException]) -> bool:
    """Whether the work that started at `began` has reported that it did nothing. The error is
    marked, because it proves nothing about the work of an enclosing `once`.

    `outer` is the error that the program was handling when the work began. Python makes it the
    context of the work's errors, but it says nothing about the work.
    """
    did_nothing = False
    with contextlib.suppress(Exception):  # A property may raise anything.
        did_nothing = _shows_nothing_done(error, began, outer, needs_marker=True)
        vars(error)[_ENDED_WORK_AT] = now()
    return did_nothing


def ended_other_work(error: BaseException, began: float) -> bool:
    """Whether the error has ended the work of another key since `began`."""
    return bool(vars(error).get(_ENDED_WORK_AT, -1) >= began)


def readable(error: BaseException) -> BaseException:
    """Returns the error, or a substitute if even the attributes of all exceptions raise."""
    try:
        for name in ("__class__", "__traceback__"):
            getattr(error, name)
    except Exception:
        return RuntimeError(describe(error))
    return error


def with_causes(error: BaseException, contexts: bool = True) -> Iterator[BaseException]:
    """Yields the error, and all errors that it wraps or groups. `contexts` includes those that
    were being handled when it was raised."""
    pending = [error]
    for _ in range(CAUSES_MAX):
        if not pending:
            break
        one = readable(pending.pop())
        yield one
        with contextlib.suppress(Exception):  # A property may raise anything.
            cause = one.__cause__ if one.__suppress_context__ or not contexts else one.__context__
            pending += errors_among([cause, *one.args])


def _shows_nothing_done(
    error: BaseException, began: float, outer: Optional[BaseException], needs_marker: bool
) -> bool:
    pending = [(error, False)]
    for _ in range(CAUSES_MAX):
        if not pending:
            return True
        one, is_connecting = pending.pop()
        if ended_other_work(one, began):
            return False
        if isinstance(one, RetryableError):
            earlier = vars(one).get(_EARLIER_ERROR)
            if earlier is not None and earlier is not outer:
                pending.append((earlier, False))  # It may come from a try that was sent.
            continue
        if (hidden := _hidden_by_quit(one)) is not None:
            pending.append((hidden, False))
            continue
        # A failed call to Tenure says nothing about the effect.
        if isinstance(one, TenureError):
            return False
        status = next(iter(http_statuses(one)), None)
        if status not in (None, 429) or _was_redirected(one):
            return False
        # A library's connect error covers what it wraps, which is often a plain timeout.
        is_connecting = is_connecting or _is_connect_error(one)
        causes = [cause for cause in errors_among([one.__cause__, *one.args]) if cause is not outer]
        is_wrapper = causes and isinstance(one, Exception) and not isinstance(one, TimeoutError)
        is_refusal = is_connecting or _never_connected(one) or status == 429 or _refuses_mail(one)
        if not (is_wrapper or (is_refusal and not needs_marker)):
            return False
        related = {id(it): (it, is_connecting) for it in causes + errors_among(vars(one).values())}
        context = one.__context__
        if context is not None:
            # The context may be an earlier try, which was sent. But a cancellation is only how
            # asyncio implements the connect timeout.
            is_timer = is_connecting and isinstance(context, asyncio.CancelledError)
            is_covered = is_timer or (is_connecting and _was_caught_in(context, "smtplib"))
            related.setdefault(id(context), (context, is_covered))
        related.pop(id(outer), None)
        pending += related.values()
    return False


def errors_among(values: Iterable[Any]) -> List[BaseException]:
    """Returns the errors among the values, including those in a list, as in a group."""
    flat: List[Any] = []
    for value in values:
        flat += value if type(value) in (list, tuple) else [value]
    # `isinstance` would evaluate lazy objects, such as Django's `request.user`.
    return [value for value in flat if issubclass(type(value), BaseException)]


def class_names(kind: type) -> List[str]:
    """Returns `package.Class` for a class and its bases."""
    return [f"{base.__module__.partition('.')[0]}.{base.__name__}" for base in kind.__mro__]


def _is_connect_error(error: BaseException) -> bool:
    if any(_was_raised_in(error, "smtplib", function) for function in _SMTP_HANDSHAKE):
        return True
    return any(_CONNECT_ERRORS.fullmatch(name) for name in class_names(type(error)))


def _never_connected(error: BaseException) -> bool:
    if isinstance(error, (ConnectionRefusedError, socket.gaierror)):
        return True
    # The standard library has no class for a connect timeout, so only the traceback shows it.
    return isinstance(error, OSError) and _was_raised_in(error, "socket", "create_connection")


def _refuses_mail(error: Any) -> bool:
    """Even a 5xx reply is worth a retry, because it may only mean that our password is wrong."""
    smtp = sys.modules.get("smtplib")
    if smtp is None:
        return False
    if isinstance(error, smtp.SMTPRecipientsRefused):
        return True  # If any recipient gets the mail, smtplib raises nothing.

    # A garbled reply has the code -1, and may have been an acceptance.
    if not (isinstance(error, smtp.SMTPResponseException) and 400 <= error.smtp_code < 600):
        return False

    # The base class is not enough: it also reports a failed QUIT, after the mail was accepted.
    kinds = (
        smtp.SMTPConnectError,
        smtp.SMTPHeloError,
        smtp.SMTPAuthenticationError,
        smtp.SMTPSenderRefused,
        smtp.SMTPDataError,
    )
    return isinstance(error, kinds)


def _hidden_by_quit(error: BaseException) -> Optional[BaseException]:
    """The error of a `with SMTP()` block, if a failed QUIT has replaced it. The context alone could
    also be an older error, which was being handled while the block sent its mail."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if (frame.f_globals.get("__name__"), frame.f_code.co_name) == ("smtplib", "__exit__"):
            return next(iter(errors_among(frame.f_locals.values())), None)
    return None


def _was_caught_in(error: BaseException, module: str) -> bool:
    outermost = error.__traceback__
    return outermost is not None and outermost.tb_frame.f_globals.get("__name__") == module


def _was_raised_in(error: BaseException, module: str, function: str) -> bool:
    return any(
        (frame.f_globals.get("__name__"), frame.f_code.co_name) == (module, function)
        for frame, _ in traceback.walk_tb(error.__traceback__)
    )


def _was_redirected(error: BaseException) -> bool:
    # A connect error has no response, so only the traceback shows an earlier redirect.
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if frame.f_code.co_name in ("http_error_302", "resolve_redirects"):  # urllib, requests
            return True
        is_client = frame.f_globals.get("__name__") in ("httpx._client", "aiohttp.client")
        if is_client and frame.f_locals.get("history"):
            return True
    with contextlib.suppress(Exception):  # A property may raise anything.
        return bool(getattr(getattr(error, "response", error), "history", None))
    return False


def http_statuses(error: BaseException) -> List[int]:
    """Returns each field of the error or its response that looks like an HTTP status."""
    if any(".SMTP" in name for name in class_names(type(error))):
        return []

    response = field_of(error, "response")
    values = []
    for holder in (response, error):
        values += [field_of(holder, name) for name in ("status_code", "http_status", "status")]
        if _is_between(code := field_of(holder, "code"), 400, 599):
            values.append(code)
    if isinstance(response, dict):  # botocore
        values.append(response.get("ResponseMetadata", {}).get("HTTPStatusCode"))
    return [value for value in values if _is_between(value, 100, 599)]


def possible_statuses(error: BaseException) -> List[int]:
    """Like `http_statuses`, but also guesses from the names of fields."""
    statuses = http_statuses(error)
    for holder in (field_of(error, "response"), error):
        fields = holder if isinstance(holder, dict) else _status_fields(holder)
        for name, value in fields.items():
            is_status = "status" in str(name).lower() and _is_between(value, 300, 599)
            is_code = name == "code" and _is_between(value, 400, 499)
            if is_status or is_code:
                statuses.append(value)
    return statuses


def _status_fields(holder: object) -> Dict[str, Any]:
    """Reads no other field, because a property of a response may download its body."""
    names = [name for name in dir(holder) if "status" in name.lower() or name == "code"]
    return {name: field_of(holder, name) for name in names}


def _is_between(value: object, lowest: int, highest: int) -> bool:
    return isinstance(value, int) and lowest <= value <= highest


def field_of(holder: object, name: str) -> Any:
    try:
        return getattr(holder, name)
    except Exception:  # A property may raise anything.
        return None
