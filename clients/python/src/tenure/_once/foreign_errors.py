"""What the errors of other libraries prove: that nothing was done, a final failure, or nothing.

Any error may come after the card was charged, so only the program's `RetryableError` shows that.
That marker also counts if another error wraps it. Around a single call, `retryable_if_refused`
turns a refusal into the marker. If several errors are involved, each of them must qualify. An HTTP
status other than 429, or a redirect, shows that a server has handled a request.

A refusal proves nothing if the library may have sent the request before, and most libraries report
only their last error. So only the standard library and `_TESTED_LIBRARIES` are believed.

Some evidence is only in a traceback, and a library may change those details in any release. So a
detail counts only if it is found. If it is missing, the outcome is unknown.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import errno
import functools
import inspect
import logging
import re
import socket
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator
from types import FrameType
from typing import (
    Any,
    cast,
)

from .._transport.clock import now
from .._transport.errors import InvalidError, RetryableError, TenureError, describe

log = logging.getLogger("tenure")

# Errors can form cycles. After this many, the outcome is unknown.
CAUSES_MAX = 1000

# The libraries whose errors show their retries and redirects, each with the packages that it is
# built on. The tests run the real libraries.
_TESTED_LIBRARIES = {
    "aiohttp": (),
    "httpx": ("httpcore", "anyio"),
    "requests": ("urllib3",),
    "stripe": ("requests", "urllib3", "httpx", "httpcore", "anyio"),
    "urllib3": (),
}
_HTTP_CLIENTS = frozenset([*_TESTED_LIBRARIES, "urllib"])
# As `package.Class`, because this package imports none of these libraries.
_CONNECT_ERRORS = re.compile(
    r"(httpx|httpcore)\.Connect(Error|Timeout)|requests\.ConnectTimeout"
    r"|urllib3\.ConnectTimeoutError"
    r"|aiohttp\.(ClientConnectorError|ConnectionTimeoutError)"
)
# The functions of smtplib that run before any mail is sent.
_SMTP_HANDSHAKE = ("connect", "ehlo", "helo", "starttls", "login")
# After a broken connection, aiohttp repeats other methods by itself, and keeps no trace of that.
_AIOHTTP_SENDS_ONCE = {"POST", "PATCH"}
# These libraries create a new request object for each redirect.
_REQUEST_CLASSES = {"httpx": "Request", "requests": "PreparedRequest", "urllib": "Request"}
# These errors stand for any bad response, so they prove nothing without its status.
_RESPONSE_ERRORS = frozenset(
    [
        "aiohttp.ClientResponseError",
        "botocore.ClientError",
        "httpx.HTTPStatusError",
        "requests.HTTPError",
        "urllib.HTTPError",
    ]
)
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
# gRPC's codes that may refuse only the repeat. Access is denied before the effect key is looked up.
_REPEAT_CODES = ("ABORTED", "ALREADY_EXISTS", "PERMISSION_DENIED", "UNAUTHENTICATED")
# The earlier attempt may have written the row that violates the constraint. Most drivers and ORMs
# use the name from DB-API. The others are asyncpg, APSW, Pony, Prisma, PyMongo and MongoEngine.
_CONSTRAINT_CLASSES = re.compile(
    r".*\.(Integrity|IntegrityConstraintViolation|Constraint|TransactionIntegrity"
    r"|UniqueViolation|ForeignKeyViolation|DuplicateKey|BulkWrite|NotUnique)Error"
)

# The attribute that records when an error last ended the work of a key.
_ENDED_WORK_AT = "_tenure_ended_work_at"
# The attribute for the error that was being handled when `retryable_if_refused` began.
_EARLIER_ERROR = "_tenure_earlier_error"
# The attribute of an error that `retryable_if_refused` has not believed.
_IS_DISBELIEVED = "_tenure_is_disbelieved"


# Errors that show that nothing was done.


def retryable_if_refused() -> _RefusalBlock:
    """Raises `RetryableError`, with the error as its cause, if the call in this block was refused:

        with tenure.retryable_if_refused():
            send_mail(address)

    A refusal is a connection that was never made, HTTP status 429, or a reply that refuses the
    whole mail of `smtplib`. So is any error of its handshake or login. Wrap only the call that has
    the effect, and only if the work has had no effect before it. The block may `await`. Never retry
    the block inside the work: a refusal says nothing about an earlier try.

    The error must belong to the standard library, `aiohttp`, `httpx`, `requests`, `stripe` or
    `urllib3`, and must show that the request was neither repeated nor redirected. Your own code, or
    Django's mail functions, must have called that library.

    Other errors pass unchanged, even if they wrap a refusal, and leave the outcome unknown. If you
    know that such an error means that nothing was done, raise `RetryableError` yourself. To
    simulate a refusal in a test, raise `ConnectionRefusedError`.
    """
    return _RefusalBlock()


class _RefusalBlock(contextlib.ContextDecorator):
    """Not a `contextmanager`, which would replace an error that is a frozen dataclass."""

    def __call__[F: Callable[..., Any]](self, function: F) -> F:
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise InvalidError(
                "retryable_if_refused cannot decorate a generator: use a `with` block inside it"
            )
        if not inspect.iscoroutinefunction(function):
            return super().__call__(function)

        # The inherited wrapper would leave the block before the coroutine has started.
        @functools.wraps(function)
        async def call(*args: Any, **options: Any) -> Any:
            with _RefusalBlock():
                return await function(*args, **options)

        return cast(F, call)

    def _recreate_cm(self) -> _RefusalBlock:
        # Each call of a decorated function needs its own state.
        return _RefusalBlock()

    def __enter__(self) -> None:
        self._began = now()
        self._outer = sys.exc_info()[1]

    def __exit__(self, kind: Any, error: BaseException | None, traceback: object) -> None:
        if error is None or issubclass(kind, RetryableError) or not issubclass(kind, Exception):
            return

        is_refusal = False
        with contextlib.suppress(Exception):  # A property may raise anything.
            if not _passed_untested_library(error):
                began, outer = self._began, self._outer
                is_refusal = _shows_nothing_done(error, began, outer, needs_marker=False)
            vars(error)[_IS_DISBELIEVED] = not is_refusal
        if is_refusal:
            marker = RetryableError(describe(error))
            vars(marker)[_EARLIER_ERROR] = self._outer
            raise marker from error


def releases_key(error: BaseException, began: float, outer: BaseException | None) -> bool:
    """Whether the work that started at `began` has reported that it did nothing. The error is
    marked, because it proves nothing about the work of an enclosing `once`.

    `outer` is the error that the program was handling when the work began. Python makes it the
    context of the work's errors, but it says nothing about the work.
    """
    did_nothing = False
    with contextlib.suppress(Exception):  # A property may raise anything.
        did_nothing = _shows_nothing_done(error, began, outer, needs_marker=True)
        vars(error)[_ENDED_WORK_AT] = now()
        if not did_nothing:
            _explain_disbelief(error)
    return did_nothing


def _explain_disbelief(error: BaseException) -> None:
    """The block cannot log this itself, because the work may still handle or declare its error."""
    for one in with_causes(error, contexts=False):
        if vars(one).pop(_IS_DISBELIEVED, False):
            message = (
                "retryable_if_refused cannot tell from %s that nothing was done, so the outcome is "
                "unknown. If you know that the request had no effect, and that its library has "
                "neither repeated nor redirected it, raise `tenure.RetryableError` yourself"
            )
            log.warning(message, class_names(type(one))[0])
            return


def ended_other_work(error: BaseException, began: float) -> bool:
    """Whether the error has ended the work of another key since `began`."""
    return bool(vars(error).get(_ENDED_WORK_AT, -1) >= began)


def _shows_nothing_done(
    error: BaseException, began: float, outer: BaseException | None, needs_marker: bool
) -> bool:
    library = _library_of(error)
    own_packages = (library, *_TESTED_LIBRARIES[library]) if library in _TESTED_LIBRARIES else ()

    pending = [(error, False)]
    checked_clients: set[str] = set()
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

        # Only the standard library and the outermost error's own library are believed.
        package = _library_of(one)
        if not (needs_marker or package in own_packages or package in sys.stdlib_module_names):
            return False

        # A failed call to Tenure says nothing about the effect.
        if isinstance(one, TenureError):
            return False
        status = next(iter(http_statuses(one)), None)
        if status not in (None, 429) or _counts_earlier_tries(one):
            return False

        # Only the outermost error of a client has its whole traceback, so that one needs the proof.
        evidence = {client: _is_first_request(one, client) for client in _http_clients(one)}
        if _redirect_history(one) or False in evidence.values():
            return False
        is_proven = all(evidence[client] for client in evidence.keys() - checked_clients)
        if not (is_proven or needs_marker):
            return False
        checked_clients.update(evidence)

        # A library's connect error covers what it wraps, which is often a plain timeout.
        is_connecting = is_connecting or _is_connect_error(one)
        causes = [cause for cause in errors_among([one.__cause__, *one.args]) if cause is not outer]
        is_wrapper = causes and isinstance(one, Exception) and not isinstance(one, TimeoutError)
        is_busy = status == 429 and package in _HTTP_CLIENTS
        is_refusal = is_connecting or is_busy or _never_connected(one) or _refuses_mail(one)
        if needs_marker:
            may_qualify = is_wrapper
        else:
            # Any code can wrap its last try in a `RuntimeError`.
            may_qualify = is_refusal or (is_wrapper and package in _HTTP_CLIENTS)
        if not may_qualify:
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


def _library_of(error: BaseException) -> str:
    """Ignores the bases of the class, because an SDK may derive its errors from a tested one."""
    return type(error).__module__.partition(".")[0]


def _passed_untested_library(error: BaseException) -> bool:
    """Whether another library stands between the program and the library that made the call. It
    may have tried several times, and raised the last error unchanged."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    frames = [frame for frame in frames if _package_of(frame) not in ("contextlib", "tenure")]
    for at, frame in enumerate(frames):
        package = _package_of(frame)
        if package in _HTTP_CLIENTS or package == "smtplib":
            return _calls_other_transport(frames[at:])
        if package == "xmlrpc":
            return True  # It repeats a request after a broken connection, and keeps no trace.

        is_installed = re.search(r"[/\\](site|dist)-packages[/\\]", frame.f_code.co_filename)
        if is_installed and package not in (_package_of(frames[0]), "django"):
            return True
    return False


def _calls_other_transport(frames: list[FrameType]) -> bool:
    """Whether a client has called other code, which has called the client again. That is a custom
    transport or adapter, and it may have retried."""
    packages = [_package_of(frame) for frame in frames]
    while packages and packages[-1] not in _HTTP_CLIENTS:
        packages.pop()
    return any(it not in _HTTP_CLIENTS and it not in sys.stdlib_module_names for it in packages)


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


def _hidden_by_quit(error: BaseException) -> BaseException | None:
    """The error of a `with SMTP()` block, if a failed QUIT has replaced it. The context alone could
    also be an older error, which was being handled while the block sent its mail."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if (frame.f_globals.get("__name__"), frame.f_code.co_name) == ("smtplib", "__exit__"):
            # Only the arguments come from the block. Other variables may hold errors of the QUIT.
            call = inspect.getargvalues(frame)
            arguments = [call.locals.get(name) for name in (*call.args, call.varargs) if name]
            return next(iter(errors_among(arguments)), None)
    return None


def _was_caught_in(error: BaseException, module: str) -> bool:
    outermost = error.__traceback__
    return outermost is not None and outermost.tb_frame.f_globals.get("__name__") == module


def _was_raised_in(error: BaseException, module: str, function: str) -> bool:
    return any(
        (frame.f_globals.get("__name__"), frame.f_code.co_name) == (module, function)
        for frame, _ in traceback.walk_tb(error.__traceback__)
    )


# Redirects and retries. A connect error has no response, so only its traceback shows an earlier
# request.


def _counts_earlier_tries(error: BaseException) -> bool:
    """Whether the error is the last of several, as when tenacity has retried the whole block."""
    last_attempt = field_of(error, "last_attempt")
    tries = [field_of(error, "attempts"), field_of(last_attempt, "attempt_number")]
    return any(isinstance(count, int) and count > 1 for count in tries)


def _http_clients(error: BaseException) -> frozenset[str]:
    """The HTTP clients that define the error's class, or that it has passed through."""
    packages = {name.partition(".")[0] for name in class_names(type(error))}
    packages.update(_package_of(frame) for frame, _ in traceback.walk_tb(error.__traceback__))
    return _HTTP_CLIENTS & packages


def _is_first_request(error: BaseException, client: str) -> bool | None:
    """Whether the error is about the first request of a call, or `None` if nothing shows that."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    frames = [frame for frame in frames if _package_of(frame) == client]
    if client == "stripe":
        # Only a connect error has the frame of the retry loop. Its cause shows the redirects.
        counts = [it.f_locals["num_retries"] for it in frames if "num_retries" in it.f_locals]
        return not any(counts) if counts else None

    if any(frame.f_code.co_name in ("http_error_302", "resolve_redirects") for frame in frames):
        return False

    histories = [frame.f_locals["history"] for frame in frames if "history" in frame.f_locals]
    if client in ("aiohttp", "httpx") and any(histories):
        return False

    # A response of `requests` has the retries of the urllib3 below it.
    retries = _locals_of_class(frames, "urllib3.Retry")
    if retry := field_of(field_of(field_of(error, "response"), "raw"), "retries"):
        retries.append(retry)
    if not all(_was_refused(earlier) for retry in retries for earlier in retry.history):
        return False

    has_no_redirects = _redirect_history(error) in ([], ())
    if client == "aiohttp":
        methods = _aiohttp_methods(error, frames)
        if not methods <= _AIOHTTP_SENDS_ONCE:
            return False
        return True if methods and (has_no_redirects or [] in histories) else None
    if has_no_redirects:
        return True
    if client == "urllib3":
        return True if retries else None

    requests = _locals_of_class(frames, f"{client}.{_REQUEST_CLASSES[client]}")
    responses = _locals_of_class(frames, f"{client}.Response")
    if len(requests) > 1:
        return False
    return True if requests and not responses else None


def _was_refused(earlier: Any) -> bool:
    """Whether a try in urllib3's `Retry.history` did nothing."""
    if earlier.error is None:
        return bool(earlier.status == 429)
    # A `ProxyError` wraps the error of the connection to the proxy.
    return _is_connect_error(field_of(earlier.error, "original_error") or earlier.error)


def _aiohttp_methods(error: BaseException, frames: list[FrameType]) -> set[str]:
    methods = [frame.f_locals.get("method") for frame in frames]
    methods.append(field_of(field_of(error, "request_info"), "method"))
    return {method.upper() for method in methods if isinstance(method, str)}


def _redirect_history(error: BaseException) -> object:
    response = field_of(error, "response")
    return field_of(error if response is None else response, "history")


def _locals_of_class(frames: list[FrameType], name: str) -> list[Any]:
    """Finds objects by their public class, so the names of the variables do not matter."""
    values = {id(value): value for frame in frames for value in frame.f_locals.values()}
    return [value for value in values.values() if name in class_names(type(value))]


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


# Errors that cannot be a declared failure: see `failures.py`.


def doubt_about_class(kind: type) -> str | None:
    if issubclass(kind, TenureError):
        return "an error of Tenure"
    if not issubclass(kind, Exception):
        return "an interruption"

    names = class_names(kind)
    for doubt, pattern in _DOUBTFUL_CLASSES.items():
        if any(re.fullmatch(pattern, name) for name in names):
            return doubt
    return None


def doubt_about_fields(error: BaseException) -> str | None:
    if isinstance(error, OSError) and error.errno in _NETWORK_ERRNOS:
        return "a failed connection"

    if _lacks_status(error):
        return "a response whose status cannot be read"

    for status in http_statuses(error):
        if status >= 500 or status in (408, 429):
            return f"a response with HTTP status {status}"

    code = code_of(error)
    return f"a response with the code {code}" if code in _DOUBTFUL_CODES else None


def _lacks_status(error: BaseException) -> bool:
    """Whether the error's status is not where its library used to keep it. It may be a 5xx."""
    names = class_names(type(error))
    if "grpc.RpcError" in names:
        return not code_of(error)
    if http_statuses(error):
        return False
    if "stripe.StripeError" in names:
        # The field is `None` if Stripe's library has refused to send the request.
        return not hasattr(error, "http_status")
    return not _RESPONSE_ERRORS.isdisjoint(names)


def may_refuse_only_repeat(error: BaseException) -> bool:
    """Whether the error could follow an earlier attempt that has succeeded."""
    return code_of(error) in _REPEAT_CODES or _violates_constraint(error)


def _violates_constraint(error: BaseException) -> bool:
    if any(_CONSTRAINT_CLASSES.fullmatch(name) for name in class_names(type(error))):
        return True

    states = [field_of(error, name) for name in ("sqlstate", "pgcode")]
    return any(isinstance(state, str) and state.startswith("23") for state in states)


# Statuses and codes.


def code_of(error: BaseException) -> str:
    code = field_of(error, "code")
    with contextlib.suppress(Exception):
        if "grpc.RpcError" in class_names(type(error)):
            code = code()
        if isinstance(code, enum.Enum):
            code = code.value if isinstance(code.value, (str, int)) else code.name
        if isinstance(code, (str, int)):
            return str(code)
    return ""


def http_statuses(error: BaseException) -> list[int]:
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


def possible_statuses(error: BaseException) -> list[int]:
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


def _status_fields(holder: object) -> dict[str, Any]:
    """Reads no other field, because a property of a response may download its body."""
    names = [name for name in dir(holder) if "status" in name.lower() or name == "code"]
    return {name: field_of(holder, name) for name in names}


def _is_between(value: object, lowest: int, highest: int) -> bool:
    return isinstance(value, int) and lowest <= value <= highest


# Inspecting any error, however it behaves.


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


def errors_among(values: Iterable[Any]) -> list[BaseException]:
    """Returns the errors among the values, including those in a list, as in a group."""
    flat: list[Any] = []
    for value in values:
        flat += value if type(value) in (list, tuple) else [value]
    # `isinstance` would evaluate lazy objects, such as Django's `request.user`.
    return [value for value in flat if issubclass(type(value), BaseException)]


def class_names(kind: type) -> list[str]:
    """Returns `package.Class` for a class and its bases."""
    return [f"{base.__module__.partition('.')[0]}.{base.__name__}" for base in kind.__mro__]


def field_of(holder: object, name: str) -> Any:
    try:
        return getattr(holder, name)
    except Exception:  # A property may raise anything.
        return None
