"""Leases: how long this process may act, on a clock that also runs while the machine sleeps.

The deadline is the time when the last successful renewal was *sent*, plus 99 % of the ttl, minus a
margin. The server measures from a later moment, so no other process gets the resource earlier. Each
check reads the clock, so a process that was frozen detects the loss at its next check, even if no
timer ran. A forked child does not inherit leases.

A session ends at its deadline, even if a late response arrives. A `WorkLease` does not.

Time can pass between a check and the next action. Only a check of the token where the data is
written closes that gap.
"""

from __future__ import annotations

import math
import os
import random
from collections.abc import Callable, Sequence

from .._transport.clock import now
from .._transport.context import PROCESS, LeaseOwner
from .._transport.core import Core, Json, Renewable
from .._transport.errors import (
    FencedError,
    LostError,
    NotFoundError,
    SessionExpiredError,
    TenureError,
)
from .._transport.flows import Flow, Pause
from .._transport.retries import PAUSE_MAX, PAUSE_MIN, Route
from .._transport.threads import mutex

MARGIN_MIN = 0.2
# How often a renewal task looks whether its lease has ended.
CHECK_EVERY = 5.0
# The ticks count from here, so that the processes of a machine do not all renew at once.
_FIRST_TICK = now()

# Gets the error if renewals keep failing, and `None` when one succeeds.
RenewalHook = Callable[[TenureError | None], None]


def is_late(sent: float, ttl: float) -> bool:
    """Whether a grant has taken so long that it must be renewed before it is used."""
    return now() - sent > ttl / 2


class Lease:
    """The client's view of how long it may use a session, attempt, job or hold. Thread-safe."""

    _ends_at_deadline = True

    def __init__(self, label: str, ttl: float, sent: float, owner: LeaseOwner = PROCESS) -> None:
        """`sent` is when the first try of the call that created the lease was sent."""
        self.label = label
        self._ttl = ttl
        self._sent = sent
        self._end_reason: str | None = None
        self.owner = owner
        self.ends_with_handler = False
        """No block will end the lease, so its renewals stop when its handler ends."""
        self.is_reporting = False
        """Its result is on its way, so it is renewed whatever becomes of its handler."""
        self.should_yield: Sequence[str] = ()
        """Locks of the session that a waiter with a higher priority wants."""
        self.on_end: Callable[[Renewable], object] | None = None
        """Called by `end`. It must take no mutex, because the garbage collector can end a lease."""
        self.on_loss: Callable[[str], object] | None = None
        """Called with the reason when the lease is lost for good, by the thread that notices."""
        self.may_renew: Callable[[], bool] | None = None
        """A renewal that is due waits until this returns true."""
        self.route = Route()
        self._pid = os.getpid()
        self._mutex = mutex()

    @property
    def ttl(self) -> float:
        return self._ttl

    def left(self) -> float:
        """Seconds until this process must stop."""
        margin = max(self._ttl / 10, MARGIN_MIN)
        return self._sent + self._ttl * 0.99 - margin - now()

    def is_inherited(self) -> bool:
        """Whether the lease belongs to the process that forked this one."""
        return os.getpid() != self._pid

    def lost(self) -> str | None:
        """Returns why the lease is lost, or `None` while this process may act."""
        # Check for a fork before taking the mutex, which another thread may have held during the
        # fork.
        if self.is_inherited():
            return "it belongs to the process that forked this one"

        with self._mutex:
            if self._end_reason is not None or self.left() > 0:
                return self._end_reason
            reason = f"it was not renewed for {now() - self._sent:.1f} s"
            if not self._ends_at_deadline:
                return reason
            self._end_reason = reason

        if self.on_loss is not None:
            self.on_loss(reason)
        return reason

    def has_ended(self) -> bool:
        """Whether the lease is lost for good."""
        is_lost = self.lost() is not None
        return is_lost and (self._end_reason is not None or self.is_inherited())

    def has_ended_locally(self) -> bool:
        """Whether only this process's clock has ended the lease, so a renewal may revive it."""
        return self.left() <= 0 and not self.has_ended()

    def is_stale(self) -> bool:
        """Whether the lease must be renewed before new work relies on it."""
        return is_late(self._sent, self._ttl)

    def needs_renewal(self) -> bool:
        is_forgotten = self.ends_with_handler and self.owner.has_exited
        is_in_use = self.is_reporting or not (self.owner.is_abandoned or is_forgotten)
        return is_in_use and not self.has_ended()

    def check(self, ignore_local_end: bool = False) -> None:
        self.owner.check_not_abandoned()
        if ignore_local_end and not self.has_ended():
            return

        reason = self.lost()
        if reason is not None:
            raise LostError(f"{self.label} is lost: {reason}")

    def renewed(self, sent: float, ttl: float) -> None:
        """Records a successful renewal, unless the lease has ended."""
        if not self.has_ended():
            with self._mutex:
                if sent > self._sent:
                    self._sent = sent
                    self._ttl = ttl

    def not_renewed(self, error: TenureError) -> None:
        """Records a failed renewal. A lease with a deadline needs no record."""

    def end(self, reason: str) -> None:
        if not self.has_ended():
            with self._mutex:
                self._end_reason = reason
            if self.on_loss is not None:
                self.on_loss(reason)

        if self.on_end is not None:
            self.on_end(self)

    def pause(self) -> float:
        """Seconds until the next renewal: a third of the ttl, so that two more tries fit."""
        return max(0.0, self._sent + self._ttl / 3 - self._lead_time() - now())

    def _lead_time(self) -> float:
        """How much earlier the next renewal is due, up to a tenth of the interval. It is moved to a
        tick that all sessions with this ttl share, so that one call can renew them."""
        return (self._sent + self._ttl / 3 - _FIRST_TICK) % (self._ttl / 30)


class WorkLease(Lease):
    """The lease of an attempt, a job or a hold. Leases stand still on the server during an outage,
    so renewals continue after the deadline, and checks succeed again once a renewal does."""

    _ends_at_deadline = False

    def has_ended(self) -> bool:
        """The clock never ends this lease for good, so it need not be read."""
        return self._end_reason is not None or self.is_inherited()

    def _lead_time(self) -> float:
        """Each of these renewals is a call of its own, so they are spread out."""
        return random.uniform(0, self._ttl / 30)


class PendingLease(Lease):
    """Schedules the renewals of a session while the call that creates it is still open. It permits
    nothing, so it has no deadline."""

    on_renewal: RenewalHook | None = None
    """A wait gets no response while it is queued, so only its renewals reveal an outage."""

    def left(self) -> float:
        return math.inf

    def renewed(self, sent: float, ttl: float) -> None:
        super().renewed(sent, ttl)
        self._report(None)

    def not_renewed(self, error: TenureError) -> None:
        # A single silent member is not an outage, and costs only one try.
        if now() - self._sent > self._ttl * 0.6:
            self._report(error)

    def _report(self, error: TenureError | None) -> None:
        if self.on_renewal is not None and not self.has_ended():
            self.on_renewal(error)

    @property
    def sent(self) -> float:
        """The time from which the session's real lease counts."""
        return self._sent


def keep_renewed(
    lease: Lease,
    renew: Callable[[float, Route], Flow[Json]],
    ttl: Callable[[Json], int],
    then: Callable[[], Flow[None]] | None = None,
) -> Flow[None]:
    """Renews a lease until it ends. `renew` makes one try, with a timeout so short that three of
    them fit into the ttl. `ttl` reads the new ttl from its result, in milliseconds. `then` runs
    after each renewal."""
    while lease.needs_renewal():
        # Wake up regularly, because the lease may be ended long before its next renewal.
        pause = min(lease.pause(), CHECK_EVERY)
        if pause > 0:
            lease.route.note_idle(pause)
            yield Pause(pause)
            continue
        if lease.may_renew is not None and not lease.may_renew():
            yield Pause(PAUSE_MIN)
            continue

        sent = now()
        timeout = max(lease.ttl / 6, 0.1)
        try:
            response = yield from renew(timeout, lease.route)
        except (SessionExpiredError, NotFoundError, FencedError) as error:
            if isinstance(lease, PendingLease):
                # The session may not exist yet. The call that creates it decides.
                lease.not_renewed(error)
                yield Pause(min(timeout, PAUSE_MAX))
            else:
                lease.end(str(error))
        except TenureError as error:
            lease.not_renewed(error)
            # Retry even after a failed login: an operator may fix it before the lease expires.
            yield Pause(min(timeout, PAUSE_MAX) if lease.lost() else PAUSE_MIN)
        else:
            lease.renewed(sent, ttl(response) / 1000)
            if then is not None:
                yield from then()


def until_ended(lease: Lease, renewals: Flow[None]) -> Flow[None]:
    """Runs `renewals`, and then waits for the end of the lease, so that `on_loss` is called even if
    the renewals have stopped early for an abandoned handler."""
    yield from renewals
    while not lease.has_ended():
        yield Pause(min(max(lease.left(), 0), CHECK_EVERY))


def revive(
    core: Core, lease: Lease, path: str, body: Json, ttl: Callable[[Json], int]
) -> Flow[None]:
    """Renews a lease that has ended locally. After an outage, another call may get through
    before the next try of `keep_renewed`. The caller must still check the lease."""
    if not lease.has_ended_locally():
        return

    try:
        response, since = yield from core.renew_now(path, body)
    except (NotFoundError, FencedError) as error:
        lease.end(str(error))
    except TenureError:
        pass
    else:
        lease.renewed(since, ttl(response) / 1000)
