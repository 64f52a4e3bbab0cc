"""The call context: the one hook by which running work influences the calls that it makes.

The transport knows nothing about jobs, steps, web requests or locks. The higher parts put them into
the `CallContext`, and each call asks it:

- May this change be sent? Not if a step has ended the job's attempt.
- How long may it wait out an outage? Begun work keeps trying after the client's timeout, because an
  error would repeat the work or need a person. New work loses nothing by failing.
- Which job is its parent, and which locks guard or fence it?
- Does its refusal end the job's attempt?

The context is in a context variable. Tasks and `asyncio.to_thread` inherit it, but a thread has it
only if the program passes it on: see `variables.py`.
"""

from __future__ import annotations

import math
import re
import weakref
from collections.abc import Callable, Mapping
from typing import (
    TYPE_CHECKING,
    Any,
    NamedTuple,
    Protocol,
)

from .clock import now
from .errors import AttemptEnded, RefusedError
from .variables import uninherited_variable

if TYPE_CHECKING:
    from .core import Core

# The calls that ended work may still make.
_ALWAYS_ALLOWED = re.compile(
    r"""
    [^:]* | .*:(get|range|history|watch|poll)    # Reads.
    | .*:(heartbeat|renew|extend|cancel-wait)    # Keeping a lease, or giving it up.
    | /v1/(locks:release|sessions:end|reservations:cancel|services:deregister)
    | /v1/idempotency:(complete|fail)            # Reports of work that has begun.
    """,
    re.VERBOSE,
)
_KEY_WRITES = ("/v1/kv:put", "/v1/kv:delete", "/v1/txn:run")


class RunningWork:
    """Work that makes calls. `WorkScope` and `Exchange` override these defaults, which apply to
    code outside of any work."""

    def check(self) -> None:
        """Raises `AttemptEnded` if the work may no longer change anything."""

    def begun_work(self) -> list[BegunWork]:
        """The limits for waiting out an outage, innermost first."""
        return []

    def with_parent_job(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        """Names the work's job in a change. Call this only once for a request id, because a repeat
        must have the same body."""
        return body

    def check_refusal(self, refusal: RefusedError) -> None:
        """Raises `AttemptEnded` if the server has stopped the work's job by refusing this call."""

    def note_lock(self, is_released: Callable[[], bool], exclusive_name: str | None) -> None:
        """The work has acquired a lock. With `exclusive_name`, no new step may begin under it."""

    def note_hold(self, has_ended: Callable[[], bool]) -> None:
        """The work has made a reservation that is not confirmed yet."""


class LeaseOwner:
    """The code that new leases belong to: a job's handler, or by default the whole process."""

    @property
    def has_exited(self) -> bool:
        return False

    @property
    def is_abandoned(self) -> bool:
        """If so, its leases expire. They are not released, because it may still be using them."""
        return False

    def check_not_abandoned(self) -> None:
        """Raises `LostError` if it is abandoned."""


class LockGuard(Protocol):
    """A lock that the caller has asked for."""

    def loss_check(self) -> Callable[[], bool] | None:
        """If the caller holds the lock now, returns a function that detects its loss."""


NO_WORK = RunningWork()
PROCESS = LeaseOwner()


class CallContext(NamedTuple):
    """What surrounds the calling code."""

    work: RunningWork = NO_WORK
    """The innermost handler, step or `once`."""
    request: RunningWork = NO_WORK
    """The protected web request."""
    owner: LeaseOwner = PROCESS
    locks: tuple[weakref.ref[LockGuard], ...] = ()
    fences: tuple[Any, ...] = ()
    """The `Fence` of each lock whose block encloses the caller, the outermost first."""

    def check_call(self, path: str, body: Mapping[str, Any]) -> None:
        """Raises `AttemptEnded` instead of a change from ended work. Every call passes here."""
        try:
            self.work.check()
        except AttemptEnded:
            if not (_ALWAYS_ALLOWED.fullmatch(path) or _releases_lock(path, body)):
                raise

    def check_new_lease(self) -> None:
        """Raises if the caller may not acquire anything. `check_call` would be too late: the
        background thread repeats or undoes an interrupted call, and would send what was refused."""
        self.work.check()
        self.owner.check_not_abandoned()

    def begun_work(self, core: Core) -> list[BegunWork]:
        """Returns the work for which a call of this client waits, innermost first."""
        works = self.work.begun_work() + self.request.begun_work()

        # A second client with its own timeout is how a program asks for a quick failure.
        if core.has_explicit_timeout and all(work.core is not core for work in works):
            return []
        return works

    def loss_checks(self, path: str, body: Mapping[str, Any]) -> list[Callable[[], bool]]:
        """Returns a check for each of the caller's locks if this change writes keys. Such a write
        must not outlast its lock, or it could overwrite what the next holder has written."""
        if path not in _KEY_WRITES or _releases_lock(path, body):
            return []

        guards = [guard for reference in self.locks if (guard := reference())]
        return [check for guard in guards if (check := guard.loss_check())]


_current = uninherited_variable("tenure.context", CallContext())
current_context = _current.get


class Binding:
    """Replaces fields of the context during a `with` block. A `contextmanager` would assign to the
    traceback of an error, which fails for a frozen dataclass."""

    def __init__(
        self,
        *,
        work: RunningWork | None = None,
        request: RunningWork | None = None,
        owner: LeaseOwner | None = None,
        keeps_fences: bool = True,
    ) -> None:
        self._work = work
        self._request = request
        self._owner = owner
        self._keeps_fences = keeps_fences

    def __enter__(self) -> None:
        work, request, owner, locks, fences = _current.get()
        fences = fences if self._keeps_fences else ()
        inner = CallContext(
            self._work or work, self._request or request, self._owner or owner, locks, fences
        )
        self._token = _current.set(inner)

    def __exit__(self, *error: object) -> None:
        locks = _current.get().locks
        try:
            _current.reset(self._token)
        except ValueError:
            return  # The garbage collector closes an abandoned task in another context.

        # A lock that the block has acquired may still be held.
        outer = _current.get()
        if outer.locks is not locks:
            _current.set(outer._replace(locks=locks))


def outside_of_work() -> Binding:
    """A block for tasks that inherit the context of begun work or a lock, but are no part of it."""
    return Binding(work=NO_WORK, request=NO_WORK, keeps_fences=False)


def set_fences(fences: tuple[Any, ...]) -> None:
    _current.set(_current.get()._replace(fences=fences))


def add_lock_guard(guard: LockGuard) -> None:
    """Adds a lock to the context for as long as its guard exists."""
    context = _current.get()
    living = [reference for reference in context.locks if reference()]
    _current.set(context._replace(locks=(*living, weakref.ref(guard))))


class BegunWork:
    """One piece of begun work, and the limits that it sets for its calls."""

    def __init__(
        self,
        core: Core,
        is_wanted: Callable[[], bool] = lambda: True,
        *,
        call_wait_max: float = math.inf,
        budget: float = math.inf,
    ) -> None:
        self.core = core
        """The client that has begun the work."""
        self.is_wanted = is_wanted
        """Returns false if the work is cancelled or superseded."""
        self.call_wait_max = call_wait_max
        """How long each call may wait, unless other work encloses this one."""
        self.budget = budget
        """How long all calls together may still wait."""
        self._charged_until = 0.0

    def charge(self, since: float) -> None:
        """Records that a call has waited until now. Parallel waits count once."""
        start = max(since, self._charged_until)
        self._charged_until = now()
        self.budget -= self._charged_until - start


def wait_left(works: list[BegunWork], call_began: float) -> float:
    """Returns how many more seconds a call inside of `works` may wait."""
    if not works or not all(work.is_wanted() for work in works):
        return 0

    budget = min(work.budget for work in works)
    return min(budget, call_began + works[-1].call_wait_max - now())


def _releases_lock(path: str, body: Mapping[str, Any]) -> bool:
    if path != "/v1/txn:run" or body.keys() - {"request"} != {"then"}:
        return False
    return all(operation.keys() <= {"lock_release", "session_end"} for operation in body["then"])
