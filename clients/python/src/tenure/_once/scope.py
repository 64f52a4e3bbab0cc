"""The link between a job's handler and the calls that it makes.

Calls find their handler through context variables. Tasks and `asyncio.to_thread` inherit them, but
a thread that the handler starts by itself usually does not.

The handler and the work of each step or `once` are nested scopes. A step's error ends the scopes
that enclose it, and the client then refuses their changes. Work beside that step can still finish.

A task can outlive the scope that started it, and serve other jobs. So changes are refused only
until the work has returned, or the handler's attempt is reported. New steps stay refused.
"""

from __future__ import annotations

import contextlib
import re
from contextvars import ContextVar
from typing import (
    TYPE_CHECKING,
    Any,
    Awaitable,
    Callable,
    Generic,
    Iterator,
    Mapping,
    Optional,
    TypeVar,
)

from .._transport.errors import AttemptEnded, LostError, describe

if TYPE_CHECKING:
    from .._jobs.job import Job
    from .._transport.context import BegunWork
    from .._web.exchange import Exchange

T = TypeVar("T")

# The calls that an ended scope may still make.
_ALWAYS_ALLOWED = re.compile(
    r"""
    [^:]* | .*:(get|range|history|watch|poll)    # Reads.
    | .*:(heartbeat|renew|extend|cancel-wait)    # Keeping a lease, or giving it up.
    | /v1/(locks:release|sessions:end|reservations:cancel|services:(drain|deregister))
    | /v1/idempotency:(complete|fail)            # Reports of work that has begun.
    """,
    re.VERBOSE,
)


class Binding(Generic[T]):
    """Sets a context variable during a `with` block. A `contextmanager` would assign to the
    traceback of an error, which fails for a frozen dataclass."""

    def __init__(self, variable: ContextVar[T], value: T) -> None:
        self._variable = variable
        self._value = value

    def __enter__(self) -> None:
        self._token = self._variable.set(self._value)

    def __exit__(self, *error: object) -> None:
        # The garbage collector closes an abandoned task in another context.
        with contextlib.suppress(ValueError):
            self._variable.reset(self._token)


class WorkScope:
    """A handler, or the work of a step or of `once`."""

    def __init__(self, parent: Optional[WorkScope] = None) -> None:
        self._parent = parent
        self._job: Optional[Job] = None if parent is None else parent._job
        self.is_protected = False
        """No other process can begin this work, so the local end of a lease does not stop it."""
        self.is_over = False
        """The work has returned, or the handler's attempt is reported."""
        self.error: Optional[Exception] = None
        """The error of a step that has ended this scope."""
        self.begun: Optional[BegunWork] = None
        """Set while the program's function runs."""

    def current(self) -> Binding[WorkScope]:
        return Binding(_current_work, self)

    def enclosing(self) -> Iterator[WorkScope]:
        """Yields this scope, and then the scopes around it."""
        scope: Optional[WorkScope] = self
        while scope is not None:
            yield scope
            scope = scope._parent

    def running_job(self) -> Optional[Job]:
        """The job that this scope belongs to, unless its handler has ended."""
        job = self._job
        return None if job is None or job._scope.has_ended else job

    def is_in_protected_work(self) -> bool:
        return any(scope.is_protected and not scope.is_over for scope in self.enclosing())

    def finish(self) -> None:
        self.is_over = True
        self.begun = None

    def end(self, error: Exception) -> None:
        for scope in self.enclosing():
            if scope.error is None:
                scope.error = error

    def check(self) -> None:
        """Raises `AttemptEnded` if code in this scope may no longer change anything."""
        if not self.is_over:
            self.check_step()

    def check_step(self) -> None:
        """Raises `AttemptEnded` if code in this scope may no longer run a step."""
        for scope in self.enclosing():
            if scope.error is not None:
                raise AttemptEnded(describe(scope.error)) from scope.error
            # A task that outlives its work belongs to the scope around it.
            if not scope.is_over:
                return


class HandlerScope:
    """One call of a job's handler."""

    def __init__(self, job: Optional[Job] = None) -> None:
        self.has_ended = False
        self.is_abandoned = False
        """Its leases expire. They are not released, because it may still be using them."""
        self.saw_cancellation = False
        """It may have given up halfway, so returning does not complete its job."""
        self.work = WorkScope()
        self.work._job = job
        self.before_async_call: Optional[Callable[[], Awaitable[None]]] = None

    def __enter__(self) -> None:
        self._tokens = _current.set(self), _current_work.set(self.work)

    def __exit__(self, *error: object) -> None:
        self.has_ended = True
        self.work.begun = None

        scope_token, work_token = self._tokens
        with contextlib.suppress(ValueError):  # As in `Binding`.
            _current_work.reset(work_token)
            _current.reset(scope_token)

    def check(self) -> None:
        if self.is_abandoned:
            self.saw_cancellation = True
            raise LostError("the worker has abandoned this handler")


# The scope of all code outside of handlers. It never ends, and is never abandoned.
NO_HANDLER = HandlerScope()
_current: ContextVar[HandlerScope] = ContextVar("tenure.handler", default=NO_HANDLER)
_current_work: ContextVar[WorkScope] = ContextVar("tenure.work", default=NO_HANDLER.work)
current_exchange: ContextVar[Optional[Exchange]] = ContextVar("tenure.exchange", default=None)


def current_scope() -> HandlerScope:
    return _current.get()


def current_work() -> WorkScope:
    return _current_work.get()


def check_call(path: str, body: Mapping[str, Any]) -> None:
    """Raises `AttemptEnded` instead of a change from an ended scope. Every call passes here.

    Code that repeats or undoes an interrupted call in the background must also check before that
    call, or it would send what was refused."""
    try:
        current_work().check()
    except AttemptEnded:
        if not (_ALWAYS_ALLOWED.fullmatch(path) or releases_lock(path, body)):
            raise


def releases_lock(path: str, body: Mapping[str, Any]) -> bool:
    if path != "/v1/txn:run" or body.keys() - {"request"} != {"then"}:
        return False
    return all(operation.keys() <= {"lock_release", "session_end"} for operation in body["then"])
