"""Sessions prove that a process is alive. When a session ends, everything it holds is released.

A session is renewed in the background until it is ended or lost. Its `Lease` detects a loss with
the local clock. A lost session is never renewed: create a new one.
"""

from __future__ import annotations

import contextlib
import functools
import os
import secrets
import socket
from dataclasses import dataclass
from typing import Callable, Optional, Set, Tuple, Type, TypeVar

from ._core import Core, Json, milliseconds
from ._errors import Error, RefusedError, SessionExpired, Unavailable, Unknown
from ._lease import Lease, now
from ._steps import HasCore, Steps, awaiting, blocking

TTL = 15.0


@dataclass(eq=False)
class Holding:
    """A lock that a session holds."""

    name: str
    token: int
    is_taken: bool = False
    """The lock was taken away while the session is alive, for example by an operator."""


class SessionBase(HasCore):
    """The state that `Session` and `AsyncSession` share."""

    def __init__(self, core: Core, id: int, token: int, lease: Lease) -> None:
        self._core, self._lease = core, lease
        self._holdings: Set[Holding] = set()
        self.id = id
        self.token = token
        """Distinguishes this session from earlier and later sessions with the same id."""

    @property
    def ttl(self) -> float:
        """How long the session outlives its last renewal, as granted by the server."""
        return self._lease.ttl

    @property
    def lost(self) -> bool:
        """Whether this process must stop what it does under the session. Reads the clock."""
        return self._lease.lost() is not None

    def check(self) -> None:
        """Raises `Lost` if the session is lost. Call it before each step that matters."""
        self._lease.check()

    def __del__(self) -> None:
        # End a session that is garbage collected, or it would be renewed forever.
        if hasattr(self, "_lease"):
            abandon(self)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id}{' lost' if self.lost else ''}>"


S = TypeVar("S", bound=SessionBase)


def process() -> str:
    """Returns a human-readable name for this process."""
    return f"{socket.gethostname()}/{os.getpid()}"


def start(core: Core, kind: Type[S], ttl: float, name: str = "") -> Steps[S]:
    session, _ = yield from start_with(core, kind, ttl, None, name)
    return session


def start_with(
    core: Core, kind: Type[S], ttl: float, first: Optional[Callable[[int], Json]], name: str = ""
) -> Steps[Tuple[S, Json]]:
    """Creates a session together with the first operation under it. If that is refused, no session
    is created."""
    # We choose the id, so that the session can be ended even if no response comes.
    id = secrets.randbelow(2**63 - 1) + 1
    host = socket.gethostname()
    wanted = {
        "id": id,
        "ttl_ms": milliseconds(ttl, "ttl"),
        "name": name or host,
        "metadata": {"host": host, "pid": str(os.getpid())},
    }
    operations = [{"session_create": wanted}, *([first(id)] if first else [])]
    # The ttl counts from the first try, even if a later one gets the response.
    sent = now()
    try:
        response = yield from core.change("/v1/txn:run", {"then": operations})
    except (RefusedError, Unavailable):
        raise
    except BaseException:
        core.deliver_later("/v1/sessions:end", {"id": id})
        raise
    created, *others = response["replies"]
    token = int(created["session_create"]["token"])
    lease = Lease(f"session {id}", int(created["session_create"]["ttl_ms"]) / 1000, sent)
    session = kind(core, id, token, lease)

    def renewed(response: Json) -> int:
        [renewal] = response["renewals"]
        lease.should_yield = renewal["should_yield"]
        return int(renewal["ttl_ms"])

    renewal = {"sessions": [{"id": id, "token": token}]}
    # The renewal task must not refer to the session, which ends when it is garbage collected.
    check = functools.partial(_check_holdings, core, id, lease, session._holdings)
    core.background.renew(lease, core.keep(lease, "/v1/sessions:renew", renewal, renewed, check))
    session.check()
    return session, others[0] if others else {}


def _check_holdings(core: Core, id: int, lease: Lease, holdings: Set[Holding]) -> Steps[None]:
    """Detects locks that were taken away, which a renewal does not report."""
    before, short = list(holdings), lease.ttl / 6
    if not before:
        return
    try:
        body = {"id": id, "owned": True}
        session = (yield from core.read("/v1/sessions:get", body, short, short))["session"]
    except Error:
        return
    if len(session["owned"]) < int(session["owned_count"]):
        return  # The server has truncated the list.
    held = {(one["name"], int(one["token"])) for one in session["owned"] if one["kind"] == "LOCK"}
    for one in before:
        if (one.name, one.token) not in held:
            one.is_taken = True


def end(session: SessionBase) -> Steps[None]:
    """Ends the session. Everything it holds is released at once, and granted to the next waiters.
    If no server responds, retries continue in the background."""
    if not session.lost:
        session._lease.end("this process has ended it")
        with contextlib.suppress(SessionExpired):
            yield from session._core.deliver("/v1/sessions:end", reference(session))


def abandon(session: SessionBase) -> None:
    """Ends the session in the background."""
    if not session.lost:
        session._lease.end("this process has ended it")
        session._core.deliver_later("/v1/sessions:end", reference(session))


def leave(session: SessionBase) -> Steps[None]:
    """Ends the session after a `with` block. An unreachable server does not fail the block."""
    with contextlib.suppress(Unavailable, Unknown):
        yield from end(session)


def reference(session: SessionBase) -> Json:
    return {"id": session.id, "token": session.token}


class Session(SessionBase):
    """A session of this process. Leaving its `with` block ends it."""

    end = blocking(end)

    def __enter__(self) -> Session:
        return self

    def __exit__(self, *error: object) -> None:
        self._core.run(leave(self))


class AsyncSession(SessionBase):
    """A session of this process. Leaving its `async with` block ends it."""

    end = awaiting(end)

    async def __aenter__(self) -> AsyncSession:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._core.run_async(leave(self))
