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
from typing import Any, Iterable, Iterator, List, Optional

from ._errors import RetryableError, TenureError, describe
from ._lease import now

# Errors can form cycles. After this many, the outcome is unknown.
CAUSES_MAX = 1000

# As `package.Class`, because this package imports none of these libraries.
_CONNECT_ERRORS = re.compile(
    r"\w+\.ConnectTimeout(Error)?|(httpx|httpcore)\.ConnectError"
    r"|aiohttp\.(ClientConnectorError|ConnectionTimeoutError)"
)
# The attribute that records when an error last ended the work of a key.
_ENDED_WORK_AT = "_tenure_ended_work_at"
# The attribute for the error that was being handled when `retryable_if_refused` began.
_EARLIER_ERROR = "_tenure_earlier_error"


@contextlib.contextmanager
def retryable_if_refused() -> Iterator[None]:
    """Raises `RetryableError`, with the error as its cause, if the call in this block was refused:

        with tenure.retryable_if_refused():
            send_mail(address)

    A refusal is a connection that was never made, HTTP status 429, or a 4xx reply with which
    `smtplib` fails before the mail is accepted. Other errors pass unchanged. Wrap only the call
    that has the effect, and only if the work has had no effect before it. The block may `await`.

    Never retry the block inside the work: a refusal says nothing about an earlier try.
    """
    began, outer = now(), sys.exc_info()[1]
    try:
        yield
    except RetryableError:
        raise
    except Exception as error:
        if _shows_nothing_done(error, began, outer, needs_marker=False):
            marker = RetryableError(describe(error))
            vars(marker)[_EARLIER_ERROR] = outer
            raise marker from error
        raise


def releases_key(error: BaseException, began: float, outer: Optional[BaseException]) -> bool:
    """Whether the work that started at `began` has reported that it did nothing. The error is
    marked, because it proves nothing about the work of an enclosing `once`.

    `outer` is the error that the program was handling when the work began. Python makes it the
    context of the work's errors, but it says nothing about the work.
    """
    did_nothing = _shows_nothing_done(error, began, outer, needs_marker=True)
    vars(error)[_ENDED_WORK_AT] = now()
    return did_nothing


def with_causes(error: BaseException, contexts: bool = True) -> Iterator[BaseException]:
    """Yields the error, and all errors that it wraps or groups. `contexts` includes those that
    were being handled when it was raised."""
    pending = [error]
    for _ in range(CAUSES_MAX):
        if not pending:
            break
        one = pending.pop()
        yield one
        cause = one.__cause__ if one.__suppress_context__ or not contexts else one.__context__
        pending += _errors([cause, *one.args])


def _shows_nothing_done(
    error: BaseException, began: float, outer: Optional[BaseException], needs_marker: bool
) -> bool:
    pending = [(error, False)]
    for _ in range(CAUSES_MAX):
        if not pending:
            return True
        one, is_connecting = pending.pop()
        if vars(one).get(_ENDED_WORK_AT, -1) >= began:
            return False
        if isinstance(one, RetryableError):
            earlier = vars(one).get(_EARLIER_ERROR)
            if earlier is not None and earlier is not outer:
                pending.append((earlier, False))  # It may come from a try that was sent.
            continue
        # A failed call to Tenure says nothing about the effect.
        if isinstance(one, TenureError):
            return False
        status = _status(one)
        if status not in (None, 429) or _was_redirected(one):
            return False
        # A library's connect error covers what it wraps, which is often a plain timeout.
        is_connecting = is_connecting or _is_connect_error(one)
        causes = [cause for cause in _errors([one.__cause__, *one.args]) if cause is not outer]
        is_wrapper = causes and isinstance(one, Exception) and not isinstance(one, TimeoutError)
        is_refusal = is_connecting or _never_connected(one) or status == 429 or _defers_mail(one)
        if not (is_wrapper or (is_refusal and not needs_marker)):
            return False
        related = {id(it): (it, is_connecting) for it in causes + _errors(vars(one).values())}
        context = one.__context__
        if context is not None:
            # The context may be an earlier try, which was sent. But a cancellation is only how
            # asyncio implements the connect timeout.
            is_timer = is_connecting and isinstance(context, asyncio.CancelledError)
            related.setdefault(id(context), (context, is_timer))
        related.pop(id(outer), None)
        pending += related.values()
    return False


def _errors(values: Iterable[Any]) -> List[BaseException]:
    """Returns the errors among the values, including those in a list, as in a group."""
    flat: List[Any] = []
    for value in values:
        flat += value if type(value) in (list, tuple) else [value]
    # `isinstance` would evaluate lazy objects, such as Django's `request.user`.
    return [value for value in flat if issubclass(type(value), BaseException)]


def _is_connect_error(error: BaseException) -> bool:
    return any(
        _CONNECT_ERRORS.fullmatch(f"{kind.__module__.partition('.')[0]}.{kind.__name__}")
        for kind in type(error).__mro__
    )


def _never_connected(error: BaseException) -> bool:
    if isinstance(error, (ConnectionRefusedError, socket.gaierror)):
        return True
    # The standard library has no class for a connect timeout, so only the traceback shows it.
    return isinstance(error, OSError) and any(
        (frame.f_globals.get("__name__"), frame.f_code.co_name) == ("socket", "create_connection")
        for frame, _ in traceback.walk_tb(error.__traceback__)
    )


def _defers_mail(error: Any) -> bool:
    smtp = sys.modules.get("smtplib")
    if smtp is None:
        return False
    if isinstance(error, smtp.SMTPRecipientsRefused):
        return all(400 <= code < 500 for code, _ in error.recipients.values())
    # Their base class is not enough: it also reports a failed QUIT, after the mail was accepted.
    kinds = (smtp.SMTPConnectError, smtp.SMTPHeloError, smtp.SMTPSenderRefused, smtp.SMTPDataError)
    return isinstance(error, kinds) and 400 <= error.smtp_code < 500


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


def _status(error: BaseException) -> Optional[int]:
    with contextlib.suppress(Exception):  # A property may raise anything.
        for holder in (getattr(error, "response", None), error):
            for name in ("status_code", "http_status", "status", "code"):
                status = getattr(holder, name, None)
                if isinstance(status, int) and 100 <= status <= 599:
                    return status
    return None
