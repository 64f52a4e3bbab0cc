"""Sessions prove that a process is alive. When a session ends, everything it holds is released.

A session is renewed in the background until it is ended or lost. Its `Lease` detects a loss with
the local clock. A lost session is never renewed: create a new one.

A lost session may still exist at the server, which starts all leases anew after an outage. So the
client ends it, but only once the program has released everything that it held. Until then the old
work may be running. Its locks are not released one by one, which would skip their lock delay.

The client chooses the id of a session. So it can end the session even if no response comes, and
renew it while the acquire that creates it is waiting.
"""

from __future__ import annotations

import _thread
import contextlib
import functools
import logging
import os
import secrets
import socket
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from .._transport.clock import Duration, now
from .._transport.context import current_context
from .._transport.core import Core, Json
from .._transport.durations import milliseconds
from .._transport.errors import (
    LostError,
    RefusedError,
    SessionExpiredError,
    TenureError,
    UnavailableError,
    UnknownError,
)
from .._transport.flows import Flow, HasCore, Pause, awaiting, blocking
from .._transport.retries import PAUSE_MAX
from .._transport.threads import original
from .lease import Lease, PendingLease, RenewalHook, is_late, keep_renewed, until_ended
from .renewals import RENEW, renew_together

log = logging.getLogger("tenure")

TTL = 15.0
# Servers grant at least this ttl.
TTL_MIN = 1.0

TAKEN = "it was taken away from this process"

# The longest name of a session, in bytes.
_NAME_MAX = 255


@dataclass(eq=False)
class Holding:
    """A lock that a session holds."""

    name: str
    token: int
    is_taken: bool = False
    """The lock was taken away while the session is alive, for example by an operator."""
    is_released: bool = False
    """The program has released the lock or ended its session, or has tried to."""
    _warning: Any = field(default_factory=lambda: original(_thread, "allocate_lock")())
    """Several threads may notice the loss. The first one to acquire this logs it."""

    def warn_of_loss(self, reason: object) -> None:
        if self._warning.acquire(False):
            log.warning("lost the lock `%s` with token %d: %s", self.name, self.token, reason)

    def notice_loss(self, reason: str) -> None:
        """Warns, unless the program has released the lock."""
        if not self.is_released:
            self.warn_of_loss(reason)


class SessionBase(HasCore):
    """The state that `Session` and `AsyncSession` share."""

    def __init__(self, core: Core, id: int, token: int, lease: Lease) -> None:
        self._core = core
        self._lease = lease
        self._holdings: set[Holding] = set()
        self._acquires: set[object] = set()
        """A token for each open acquire, which may be about to return a grant."""
        self._has_keys = False
        """The program has bound keys to the session, which it holds until it ends the session."""
        self._is_end_sent = False
        lease.on_loss = functools.partial(_notice_loss, self._holdings)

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
        """Raises `LostError` if the session is lost. Call it before each effect that matters."""
        self._lease.check()

    def _enter(self) -> None:
        # Only a block ties a session to a handler. Without one, other work may share the session.
        self._lease.owner = current_context().owner

    def __del__(self) -> None:
        # End a session that is garbage collected, or it would be renewed forever.
        if hasattr(self, "_lease"):
            abandon(self)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id}{' lost' if self.lost else ''}>"


def _notice_loss(holdings: set[Holding], reason: str) -> None:
    for holding in holdings.copy():
        holding.notice_loss(reason)


def process() -> str:
    """Returns a human-readable name for this process."""
    return _process_name(os.getpid())


@functools.lru_cache(maxsize=1)
def _process_name(pid: int) -> str:
    return f"{socket.gethostname()}/{pid}"


def start[S: SessionBase](core: Core, kind: type[S], ttl: Duration, name: str = "") -> Flow[S]:
    """Creates a session, and starts renewing it."""
    current_context().check_new_lease()

    id = _new_id()
    body = {
        "id": id,
        "ttl_ms": milliseconds(ttl, "ttl"),
        "name": name or _default_name(),
        "metadata": _metadata(),
    }

    # The ttl counts from the first try, even if a later one gets the response.
    sent = now()
    try:
        created = yield from core.change("/v1/sessions:create", body)
    except BaseException as error:
        _undo(core, id, error)
        raise

    token = int(created["token"])
    ttl = int(created["ttl_ms"]) / 1000
    if is_late(sent, ttl):
        sent = yield from _renew_late_grant(core, id, token)
    return _keep(kind(core, id, token, Lease(f"session {id}", ttl, sent)))


def start_with_lock(
    core: Core,
    acquire: Json,
    ttl: float,
    wait: float,
    on_renewal: RenewalHook | None = None,
    may_renew: Callable[[], bool] | None = None,
) -> Flow[tuple[SessionBase, Json]]:
    """Creates a session and acquires a lock under it, in one call. Returns the session and the
    grant. If the lock is refused, no session remains. The two hooks apply only to the wait."""
    id = _new_id()
    body = {
        **acquire,
        "session_id": id,
        "ttl_ms": milliseconds(ttl, "ttl"),
        "session_name": _default_name(),
        "session_metadata": _metadata(),
    }

    # The server creates the session before the wait, so it needs renewals while the call is open.
    label = f"session {id}"
    owner = current_context().owner
    pending = PendingLease(label, max(ttl, TTL_MIN), now(), owner)
    pending.on_renewal = on_renewal
    pending.may_renew = may_renew

    request = (core.wait_ids if wait else core.change_ids).request()
    try:
        if wait:
            renew = functools.partial(renew_together, core, {"id": id})
            renewals = keep_renewed(pending, renew, functools.partial(_renewed, pending))
            core.background.renew(pending, renewals)
        grant = yield from core.wait("/v1/locks:acquire", body, request, wait, route=pending.route)
    except SessionExpiredError as error:
        raise LostError(f"{label} is lost: it ended before the lock was granted") from error
    except BaseException as error:
        _undo(core, id, error, waits=bool(wait))
        raise
    finally:
        pending.end("the acquire has ended")
        request.done()

    token = int(grant["session_token"])
    ttl = int(grant["ttl_ms"]) / 1000
    sent = pending.sent
    if is_late(sent, ttl):
        sent = yield from _renew_late_grant(core, id, token)
    session = SessionBase(core, id, token, Lease(label, ttl, sent, owner))
    return _keep(session), grant


def _renew_late_grant(core: Core, id: int, token: int) -> Flow[float]:
    """After an outage or a pause of this process, only a renewal proves that the session lives.
    Returns the time from which its lease counts."""
    session = {"id": id, "token": token}
    try:
        _, sent = yield from core.renew_now(RENEW, {"sessions": [session]})
    except BaseException as error:
        core.deliver_later("/v1/sessions:end", session)
        if isinstance(error, TenureError):
            raise LostError(f"session {id} is lost: it was not renewed in time") from error
        raise
    return sent


def _new_id() -> int:
    return secrets.randbelow(2**63 - 1) + 1


def _default_name() -> str:
    """Returns "PROGRAM on HOST". The arguments are left out, because they may contain secrets."""
    directory, program = os.path.split(sys.argv[0] if sys.argv else "")
    if program == "__main__.py":
        program = os.path.basename(directory)
    if program in ("", "-", "-c", "-m"):
        program = "python"

    name = f"{program} on {socket.gethostname()}"
    return name.encode(errors="replace")[:_NAME_MAX].decode(errors="ignore")


def _metadata() -> Json:
    return {"host": socket.gethostname(), "pid": str(os.getpid())}


def _undo(core: Core, id: int, error: BaseException, waits: bool = False) -> None:
    """Ends the session in the background, if a call that failed may have created it. A call that
    waits creates it first, and may be refused later."""

    def end_once() -> Flow[Json]:
        return core.persist(lambda: core.change("/v1/sessions:end", {"id": id}))

    def end_twice() -> Flow[None]:
        # The call may reach the server after the first end. If it is later still, the ttl applies.
        if not (yield from end_once()):
            yield Pause(PAUSE_MAX)
            yield from end_once()

    is_refused = isinstance(error, RefusedError) and error.outcome != "unknown"
    if (waits or not is_refused) and not isinstance(error, UnavailableError):
        core.background.finish(f"the end of session {id}", end_twice)


def _keep[S: SessionBase](session: S) -> S:
    """Starts renewing a new session."""
    core = session._core
    lease = session._lease
    # The renewal task must not refer to the session, which ends when it is garbage collected.
    check = functools.partial(_check_holdings, core, session.id, lease, session._holdings)
    renew = functools.partial(renew_together, core, reference(session))
    renewed = functools.partial(_renewed, lease)
    renewals = keep_renewed(lease, renew, renewed, check)
    core.background.renew(lease, until_ended(lease, renewals))

    if session.lost:
        abandon(session)
    session.check()
    return session


def _renewed(lease: Lease, renewal: Json) -> int:
    """Notes which locks the session should yield. Returns its new ttl in milliseconds."""
    lease.should_yield = renewal["should_yield"]
    return int(renewal["ttl_ms"])


def _check_holdings(core: Core, id: int, lease: Lease, holdings: set[Holding]) -> Flow[None]:
    """Detects locks that were taken away, which a renewal does not report."""
    # A lock that is acquired during the call may be missing from the response.
    expected = list(holdings)
    timeout = lease.ttl / 6
    if not expected:
        return

    try:
        body = {"id": id, "owned": True}
        # Only tries with the same timeout share a batch, so the call's end must not shorten it.
        response = yield from core.read("/v1/sessions:get", body, timeout * 1.1, one_try=timeout)
    except TenureError:
        return
    session = response["session"]
    if len(session["owned"]) < int(session["owned_count"]):
        return  # The server has truncated the list.

    held = {(one["name"], int(one["token"])) for one in session["owned"] if one["kind"] == "LOCK"}
    for holding in expected:
        if (holding.name, holding.token) not in held:
            holding.notice_loss(TAKEN)
            holding.is_taken = True


def end(session: SessionBase) -> Flow[None]:
    """Ends the session. Everything it holds is released at once, and granted to the next waiters.
    If no server responds, retries continue in the background."""
    if session.lost:
        abandon(session)
    elif _end_locally(session):
        with contextlib.suppress(SessionExpiredError):
            yield from session._core.deliver("/v1/sessions:end", reference(session))


def abandon(session: SessionBase) -> None:
    """Ends the session in the background."""
    if _end_locally(session):
        session._core.deliver_later("/v1/sessions:end", reference(session))


def abandon_if_lost_and_unused(session: SessionBase) -> None:
    """Ends a lost session in the background, unless the program still relies on what it held."""
    # An acquire adds its holding before it closes, so look at the acquires first.
    if not session.lost or session._acquires or session._has_keys:
        return
    if all(holding.is_released for holding in session._holdings.copy()):
        abandon(session)


def note_ended(session: SessionBase) -> None:
    """Stops the renewals of a session that is ended together with the release of its lock."""
    session._is_end_sent = True
    session._lease.end("its lock is released")


def _end_locally(session: SessionBase) -> bool:
    """Stops the renewals. Returns whether the caller must end the session at the server."""
    is_ours = not session._lease.is_inherited()
    loss = session._lease.lost()
    for holding in session._holdings.copy():
        if is_ours and loss is not None:
            holding.notice_loss(loss)
        holding.is_released = True

    if not is_ours or session._is_end_sent:
        return False
    session._is_end_sent = True
    session._lease.end("this process has ended it")
    return True


def leave(session: SessionBase) -> Flow[None]:
    """Ends the session after a `with` block. An unreachable server does not fail the block."""
    with contextlib.suppress(UnavailableError, UnknownError):
        yield from end(session)


def reference(session: SessionBase) -> Json:
    return {"id": session.id, "token": session.token}


class Session(SessionBase):
    """A session of this process. Leaving its `with` block ends it."""

    end = blocking(end)

    def __enter__(self) -> Session:
        self._enter()
        return self

    def __exit__(self, *error: object) -> None:
        self._core.run(leave(self))


class AsyncSession(SessionBase):
    """A session of this process. Leaving its `async with` block ends it."""

    end = awaiting(end)

    async def __aenter__(self) -> AsyncSession:
        self._enter()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._core.run_async(leave(self))
