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

import functools
import math
import os
import random
import time
from typing import Callable, Optional, Sequence

from .._once.scope import NO_HANDLER, HandlerScope
from .._transport.errors import LostError
from .._transport.threads import mutex

# On Linux, CLOCK_MONOTONIC and `time.monotonic` stop while the machine sleeps. On Apple's systems
# only `time.monotonic` stops. Windows has neither clock, and its `time.monotonic` does not stop.
_CLOCK = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))

# A clock that keeps running if a test freezes the date. freezegun replaces `time.monotonic` in all
# modules, but neither `clock_gettime` nor a function inside a `partial`.
monotonic = (
    functools.partial(time.monotonic)
    if _CLOCK is None
    else functools.partial(time.clock_gettime, time.CLOCK_MONOTONIC)
)

MARGIN_MIN = 0.2


def now() -> float:
    """Seconds since the machine started."""
    return monotonic() if _CLOCK is None else time.clock_gettime(_CLOCK)


def is_late(sent: float, ttl: float) -> bool:
    """Whether a grant has taken so long that it must be renewed before it is used."""
    return now() - sent > ttl / 2


class Lease:
    """The client's view of how long it may use a session, attempt, job or hold. Thread-safe."""

    _ends_at_deadline = True

    def __init__(
        self, label: str, ttl: float, sent: float, scope: HandlerScope = NO_HANDLER
    ) -> None:
        """`sent` is when the first try of the call that created the lease was sent."""
        self._label = label
        self._ttl = ttl
        self._sent = sent
        self._end_reason: Optional[str] = None
        self.scope = scope
        self.ends_with_handler = False
        """No block will end the lease, so its renewals stop when its handler ends."""
        self.is_reporting = False
        """Its result is on its way, so it is renewed whatever becomes of its handler."""
        self.should_yield: Sequence[str] = ()
        """Locks of the session that a waiter with a higher priority wants."""
        self.on_end: Optional[Callable[[Lease], object]] = None
        """Called by `end`. It must take no mutex, because the garbage collector can end a lease."""
        self._pid = os.getpid()
        self._mutex = mutex()

    @property
    def ttl(self) -> float:
        return self._ttl

    def left(self) -> float:
        """Seconds until this process must stop."""
        margin = max(self._ttl / 10, MARGIN_MIN)
        return self._sent + self._ttl * 0.99 - margin - now()

    def lost(self) -> Optional[str]:
        """Returns why the lease is lost, or `None` while this process may act."""
        # Check for a fork before taking the mutex, which another thread may have held during the
        # fork.
        if os.getpid() != self._pid:
            return "it belongs to the process that forked this one"
        with self._mutex:
            reason = self._end_reason
            if reason is None and self.left() <= 0:
                reason = f"it was not renewed for {now() - self._sent:.1f} s"
                if self._ends_at_deadline:
                    self._end_reason = reason
            return reason

    def has_ended(self) -> bool:
        """Whether the lease is lost for good."""
        is_lost = self.lost() is not None
        return is_lost and (self._end_reason is not None or os.getpid() != self._pid)

    def has_ended_locally(self) -> bool:
        """Whether only this process's clock has ended the lease, so a renewal may revive it."""
        return self.lost() is not None and not self.has_ended()

    def is_stale(self) -> bool:
        """Whether the lease must be renewed before new work relies on it."""
        return is_late(self._sent, self._ttl)

    def needs_renewal(self) -> bool:
        is_forgotten = self.ends_with_handler and self.scope.has_ended
        is_in_use = self.is_reporting or not (self.scope.is_abandoned or is_forgotten)
        return is_in_use and not self.has_ended()

    def check(self, ignore_local_end: bool = False) -> None:
        self.scope.check()
        if ignore_local_end and not self.has_ended():
            return

        reason = self.lost()
        if reason is not None:
            raise LostError(f"{self._label} is lost: {reason}")

    def renewed(self, sent: float, ttl: float) -> None:
        """Records a successful renewal, unless the lease has ended."""
        if not self.has_ended():
            with self._mutex:
                if sent > self._sent:
                    self._sent = sent
                    self._ttl = ttl

    def end(self, reason: str) -> None:
        if not self.has_ended():
            with self._mutex:
                self._end_reason = reason

        if self.on_end is not None:
            self.on_end(self)

    def pause(self) -> float:
        """Seconds until the next renewal: a third of the ttl, so that two more tries fit."""
        return max(0.0, self._sent + self._ttl / 3 * random.uniform(0.9, 1) - now())


class WorkLease(Lease):
    """The lease of an attempt, a job or a hold. Leases stand still on the server during an outage,
    so renewals continue after the deadline, and checks succeed again once a renewal does."""

    _ends_at_deadline = False


class PendingLease(Lease):
    """Schedules the renewals of a session while the call that creates it is still open. It permits
    nothing, so it has no deadline."""

    def left(self) -> float:
        return math.inf

    @property
    def sent(self) -> float:
        """The time from which the session's real lease counts."""
        return self._sent
