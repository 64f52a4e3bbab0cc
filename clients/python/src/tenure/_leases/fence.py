"""The fence by default: a write requires the lock of each block that encloses it.

A write is a change of keys or counters, or an enqueue or a reservation without a key. The lock's
next holder could make the same change, and nothing else would notice the repeat.

A lock that was released in time is no longer required, so a task may outlive its block. A lock that
was lost refuses writes for ever, because the next holder may have written since. So does the lock
of a block that has failed: its tasks, such as the other branches of a `gather`, are still its work.

Only the response to a release shows which of the two has happened. Until it arrives, writes still
require the lock. If the release overtakes a write, the write is sent again without it.

Blocks are in the call context, so a thread that does not inherit it is not fenced. Neither is a
forked child, which holds none of its parent's locks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from .._transport.clock import Duration, now
from .._transport.context import current_context, set_fences
from .._transport.core import Core, Json
from .._transport.errors import FencedError, LostError, RefusedError, SessionExpiredError, add_hint
from .._transport.flows import Flow, Pause
from .session import TAKEN, Holding, SessionBase

# How often a refused write checks whether the release of its lock has got a response.
RELEASE_POLL = 0.005


class Fence:
    """The part of a grant that writes need. It does not keep the lock alive."""

    def __init__(self, session: SessionBase, holding: Holding) -> None:
        self.core = session._core
        self.name = holding.name
        self.condition: Json = {"name": holding.name, "token": holding.token, "session": session.id}
        self._session_id = session.id
        self._holding = holding
        self._lease = session._lease
        self._owner = current_context().owner

        self.is_releasing = False
        self._is_released = False
        self._release_refusal: str | None = None

    def enter(self) -> None:
        """Fences the caller, and the tasks that it starts from now on."""
        set_fences((*_enclosing(), self))

    def leave(self) -> None:
        """Ends the caller's block. Tasks that the block has started keep the fence."""
        set_fences(tuple(fence for fence in _enclosing() if fence is not self))

    def begin_release(self) -> None:
        self.is_releasing = True

    def note_loss(self, refusal: RefusedError) -> None:
        """The server has refused the release, because the lock had been lost."""
        self._holding.warn_of_loss(refusal)
        self._release_refusal = str(refusal)

    def note_failure(self) -> None:
        """The block has ended with an error or a cancellation."""
        self._release_refusal = self._release_refusal or "its block has failed, and released it"

    def end_release(self) -> None:
        """A release without a response counts too, because it has begun within the lease."""
        self._is_released = self._release_refusal is None
        self.is_releasing = False

    @property
    def is_required(self) -> bool:
        return not (self._is_released or self._lease.is_inherited())

    def check(self) -> None:
        """Raises `LostError` if the client knows that the lock is lost."""
        # Read the lease first: another thread's release may begin and end it at any moment.
        loss = TAKEN if self._holding.is_taken else self._lease.lost()
        if self.is_releasing or self._is_released:
            return

        self._owner.check_not_abandoned()
        if loss := self._release_refusal or loss:
            raise LostError(f"`{self.name}` is lost: {loss}. {self.hint}")

    def explains(self, refusal: RefusedError) -> bool:
        if isinstance(refusal, SessionExpiredError):
            return refusal.number("session") == self._session_id
        return refusal.facts.get("name") == self.name

    @property
    def hint(self) -> str:
        return (
            f"The write is in the block of the lock `{self.name}`. To write without that lock, "
            "pass `fence=False`"
        )


def _enclosing() -> list[Fence]:
    return [fence for fence in current_context().fences if fence.is_required]


def change_fenced(
    core: Core,
    path: str,
    body: Json,
    fence: bool,
    timeout: Duration | None = None,
    named: Sequence[Json] = (),
) -> Flow[Json]:
    """Makes a change that requires the `named` locks, and with `fence` the enclosing ones."""

    def send(enclosing: list[Json]) -> Flow[Json]:
        return core.change(path, with_locks(body, [*named, *enclosing]), timeout)

    return send_fenced(core, named, send) if fence else send([])


def with_locks(body: Json, locks: list[Json]) -> Json:
    return {**body, "require_locks": locks} if locks else body


def send_fenced[T](
    core: Core, named: Sequence[Json], send: Callable[[list[Json]], Flow[T]]
) -> Flow[T]:
    """Calls `send` with the conditions for the enclosing locks, except for the `named` ones."""
    fences = [
        fence
        for fence in _enclosing()
        if fence.core.namespace_name == core.namespace_name and fence.condition not in named
    ]
    if fences:
        cluster = yield from core.learn_cluster()
        fences = [fence for fence in fences if fence.core.cluster == cluster]

    while True:
        for fence in fences:
            fence.check()

        try:
            return (yield from send([fence.condition for fence in fences]))
        except (FencedError, SessionExpiredError) as error:
            refusal = error

        yield from _await_releases(fences, core.timeout)
        required = [fence for fence in fences if fence.is_required]
        if required == fences or refusal.outcome == "unknown":
            if cause := next((fence for fence in fences if fence.explains(refusal)), None):
                add_hint(refusal, cause.hint)
            raise refusal
        fences = required


def _await_releases(fences: list[Fence], timeout: float) -> Flow[None]:
    """The limit matters if a blocking call occupies the event loop that runs a release."""
    deadline = now() + timeout
    while any(fence.is_releasing for fence in fences) and now() < deadline:
        yield Pause(RELEASE_POLL)
