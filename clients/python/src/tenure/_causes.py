"""Whether an error of the work shows that nothing was done.

Any error may come after the card was charged, so it leaves the outcome unknown. There are three
exceptions: `Retryable`, a connection that was never made, and HTTP status 429. They also count if
another error wraps them. If several errors are involved, each of them must be such an exception.
Another status, or a redirect, shows that a server has handled a request.

Only the error is visible here. If a library retries and raises only its last error, an earlier
timeout goes unnoticed.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import socket
import traceback
from typing import Any, Iterable, List, Optional

from ._errors import Error, Retryable
from ._lease import now

# Errors can form cycles. After this many, the outcome is unknown.
CAUSES_MAX = 1000

# As `package.Class`, because this package imports none of these libraries.
_CONNECT_ERRORS = re.compile(
    r"\w+\.ConnectTimeout(Error)?|(httpx|httpcore)\.ConnectError"
    r"|aiohttp\.(ClientConnectorError|ConnectionTimeoutError)"
)
# The attribute that records when an error last released a key.
_RELEASED_AT = "_tenure_released_at"


def releases_key(
    error: BaseException, began: float, outer: Optional[BaseException], needs_marker: bool = False
) -> bool:
    """Whether the work that started at `began` has done nothing. If so, the error is marked,
    because it proves nothing about the work of an enclosing `once`.

    `outer` is the error that the program was handling when the work began. Python makes it the
    context of the work's errors, but it says nothing about the work. With `needs_marker`, only
    `Retryable` counts.
    """
    pending = [(error, False)]
    for _ in range(CAUSES_MAX):
        if not pending:
            vars(error)[_RELEASED_AT] = now()
            return True
        one, is_connecting = pending.pop()
        if vars(one).get(_RELEASED_AT, -1) >= began:
            return False
        if isinstance(one, Retryable):
            continue
        # A failed call to Tenure says nothing about the effect.
        if isinstance(one, Error):
            return False
        status = _status(one)
        if status not in (None, 429) or _was_redirected(one):
            return False
        # A library's connect error covers what it wraps, which is often a plain timeout.
        is_connecting = is_connecting or _is_connect_error(one)
        causes = [cause for cause in _errors([one.__cause__, *one.args]) if cause is not outer]
        is_wrapper = causes and isinstance(one, Exception) and not isinstance(one, TimeoutError)
        is_evidence = not needs_marker and (is_connecting or _never_connected(one) or status == 429)
        if not (is_wrapper or is_evidence):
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
