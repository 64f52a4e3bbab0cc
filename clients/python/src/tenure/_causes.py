"""Whether work that has raised an error may have been done anyway.

After a timeout or a broken connection, the provider may have charged the card. Libraries wrap such
errors in their own, so the whole chain of causes counts. This package imports none of these
libraries: it recognizes their errors by name, as `package.Class`, including base classes.

Only the error is visible here. If a library retries and raises only its last error, an earlier
timeout goes unnoticed.
"""

from __future__ import annotations

import asyncio
import inspect
import re
import subprocess
import traceback
from typing import Any, List, Optional, Set, Tuple

from ._errors import Fenced, Lost, RefusedError, Retryable, SessionExpired, Unknown

CAUSES_MAX = 1000

# Errors from before a request was sent. They often wrap a plain timeout.
_NOT_SENT = re.compile(
    r"\w+\.(ConnectTimeout(Error)?|PoolTimeout)|(httpx|httpcore)\.ConnectError"
    r"|aiohttp\.(ClientConnectorError|ConnectionTimeoutError)|psycopg\.ConnectionTimeout"
    r"|sqlalchemy\.TimeoutError|pymongo\.(ServerSelection|WaitQueue)TimeoutError"
)
# The standard library has no class for a connect timeout, so only the traceback shows it.
_CONNECTING = (("socket", "create_connection"), ("ssl", "do_handshake"))
_INTERRUPTED = re.compile(
    r"\w+\.\w*(Timeout|TimedOut|TimeLimitExceeded|DeadlineExceeded)\w*|socket\.timeout"
    r"|\w+\.(Cancelled(Error)?|QueryCanceled|AdminShutdown|BrokenExecutor)"
    r"|\w+\.(Connection(Reset|Aborted|Closed)|BrokenPipe|EOF|SSL(EOF|ZeroReturn|Syscall))Error"
    r"|\w+\.(IncompleteRead|\w*ServerDisconnected|ChunkedEncoding|RemoteProtocol)(Error)?"
    r"|http\.BadStatusLine|urllib3\.ProtocolError|(httpx|httpcore)\.(Read|Write)Error"
    r"|aiohttp\.Client(OS|Payload)Error|anyio\.(EndOfStream|BrokenResourceError)"
    r"|aiohttp\.BadHttpMessage"
)
# Database drivers use one class for many failures, so only the message shows a broken connection.
_OF_DRIVER = re.compile(r"\w+\.(Database|Operational)Error|redis\.ConnectionError|asyncpg\.\w+")
_BROKEN = re.compile(
    r"server closed the connection|consuming input failed|could not receive data|SSL SYSCALL"
    r"|closed unexpectedly|closed in the middle|closed by server|Lost connection to"
)
_OF_STRIPE = re.compile(r"stripe\.StripeError")
_OF_GRPC = re.compile(r"grpc\.RpcError")
_GRPC_INTERRUPTED = re.compile(r"StatusCode\.(DEADLINE_EXCEEDED|CANCELLED|UNAVAILABLE)|RST_STREAM")
_NOT_CONNECTED = re.compile(
    r"failed to connect to all|errors resolving|DNS resolution failed|connection to server (at|on)"
)


def may_have_happened(error: BaseException, outer: Optional[BaseException] = None) -> bool:
    """Whether an error or one of its causes leaves the outcome of the work unknown.

    `outer` is the error that the program was handling when the work began. Python makes it the
    context of the work's errors, but it says nothing about the work.
    """
    pending = [(error, False)]
    seen: Set[Tuple[int, bool]] = set()
    while pending and len(seen) < CAUSES_MAX:
        error, is_unsent = pending.pop()
        if isinstance(error, Retryable) or (id(error), is_unsent) in seen:
            continue
        seen.add((id(error), is_unsent))
        is_unsent = is_unsent or _is_unsent(error)
        if _is_unknown(error) or (not is_unsent and _is_interrupted(error)):
            return True
        wrapped, context = _wrapped(error), error.__context__
        pending += [(cause, is_unsent) for cause in wrapped]
        if context is not None and all(context is not one for one in (outer, *wrapped)):
            # The context of a failed connect may be an earlier try, which was sent. But a
            # cancellation is only how asyncio implements the connect timeout.
            pending.append((context, is_unsent and isinstance(context, asyncio.CancelledError)))
    return bool(pending)


def _wrapped(error: BaseException) -> List[BaseException]:
    """Returns the cause, and the errors in arguments and attributes, such as those of a group."""
    values: List[Any] = [error.__cause__]
    for value in (*error.args, *vars(error).values()):
        value = list(value.values()) if type(value) is dict else value
        values += value if type(value) in (list, tuple) else [value]
    # `isinstance` would evaluate lazy objects, such as Django's `request.user`.
    return [value for value in values if issubclass(type(value), BaseException)]


def _is_unknown(error: BaseException) -> bool:
    # The two refusals mean the same as `Lost`: the server has only noticed the loss first.
    if isinstance(error, (Unknown, Lost, Fenced, SessionExpired)):
        return True
    if isinstance(error, RefusedError):
        return error.outcome in ("unknown", "applied")
    if _has_class(error, _OF_STRIPE):
        # The response was cut off, or Stripe's own retry found the first try still running.
        status, body = getattr(error, "http_status", 0), str(getattr(error, "http_body", ""))
        if status == 200 or (status == 409 and "idempotency_" in body):
            return True
    # In some libraries, `code` is a property that warns or raises.
    code = inspect.getattr_static(error, "code", None)
    return type(code) is str and code == "idempotency_key_in_use"


def _is_unsent(error: BaseException) -> bool:
    return _has_class(error, _NOT_SENT) or any(
        (frame.f_globals.get("__name__"), frame.f_code.co_name) in _CONNECTING
        for frame, _ in traceback.walk_tb(error.__traceback__)
    )


def _is_interrupted(error: BaseException) -> bool:
    if not isinstance(error, Exception) or _has_class(error, _INTERRUPTED):
        return True
    for names, message in ((_OF_DRIVER, _BROKEN), (_OF_GRPC, _GRPC_INTERRUPTED)):
        if _has_class(error, names) and message.search(str(error)):
            return not _NOT_CONNECTED.search(str(error))
    # A negative code means that a signal has killed the command.
    return isinstance(error, subprocess.CalledProcessError) and error.returncode < 0


def _has_class(error: BaseException, names: re.Pattern[str]) -> bool:
    return any(
        names.fullmatch(f"{kind.__module__.partition('.')[0]}.{kind.__name__}")
        for kind in type(error).__mro__
    )
