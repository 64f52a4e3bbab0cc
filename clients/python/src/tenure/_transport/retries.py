"""The tries of one call: how long they continue, and which error they end with.

A call ends at its timeout, unless it waits out an outage for begun work: see `context.py`.
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from .clock import Duration, monotonic, now
from .context import BegunWork, current_context, wait_left
from .dns import LOOKUP_WAIT_MAX, wait_for_any
from .durations import seconds_of
from .errors import (
    InvalidError,
    TenureError,
    TlsRefusedError,
    UnavailableError,
    UnknownError,
    refused,
)
from .flows import Flow, NoResponse, Pause

if TYPE_CHECKING:
    from .core import Core

log = logging.getLogger("tenure")

PAUSE_MIN = 0.02
PAUSE_MAX = 0.5
# A long wait is resent with the same request id after this many seconds, and keeps its position in
# the queue. This bounds the delay that a dead connection can cause if no `Route` reveals it.
WAIT_TRY = 30.0
# Half of the time for which the server remembers the response to a request id.
RESEND_MAX = 300.0
# A placeholder in errors: `Core.run` replaces it by the name of the call.
THIS_CALL = "this call"

# The service can refuse a retry with these codes without knowing whether an earlier try succeeded.
_INCONCLUSIVE = ("SESSION_EXPIRED", "RATE_LIMITED", "QUOTA", "STORE_UNAVAILABLE")


class Route:
    """Makes the waits of a session follow its renewals. A wait cannot tell a silent member from a
    lock that is still held, but a renewal can."""

    def __init__(self) -> None:
        self._departures: dict[int, int] = {}
        """How often the renewals have left or bypassed each member that a wait has used."""
        self._idle_until = 0.0

    def note_idle(self, seconds: float) -> None:
        """No renewal begins during the next `seconds`, so the waits can sleep that long."""
        self._idle_until = monotonic() + seconds

    def idle_time_left(self) -> float:
        return max(self._idle_until - monotonic(), 0)

    def use(self, member: int) -> None:
        """A renewal goes to `member`. Another call may have moved the client there, and then no
        renewal would notice that the previous member is silent."""
        for other in self._departures.copy():
            if other != member:
                self.leave(other)

    def leave(self, member: int) -> None:
        if member in self._departures:
            self._departures[member] += 1

    def departure_check(self, member: int) -> Callable[[], bool]:
        """Returns a function that detects whether the renewals leave `member` from now on."""
        before = self._departures.setdefault(member, 0)
        return lambda: self._departures[member] != before


class Retries:
    """The clock and the failures of one call."""

    def __init__(
        self,
        core: Core,
        timeout: Duration | None = None,
        one_try: float | None = None,
        *,
        changes: bool,
        tries_max: int | None = None,
        wait: float = 0,
        poll: float = 0,
        creates_session: bool = False,
        loss_checks: Sequence[Callable[[], bool]] = (),
    ) -> None:
        self._core = core
        self._has_own_timeout = timeout is not None
        self._timeout = core.timeout if timeout is None else seconds_of(timeout, "timeout")
        if not self._timeout > 0:
            raise InvalidError(f"timeout is {self._timeout:g} s: it must be greater than 0")

        # The timeout is enough for three tries, so a silent member does not use it up.
        self._one_try = one_try or max(self._timeout / 3, 0.3)

        # A healthy member is silent during a long poll. The caller's own timeout still applies.
        self._one_try += poll
        self._poll = 0 if self._has_own_timeout else poll

        self._changes = changes
        self.tries_max = tries_max
        self._wait = wait
        self._creates_session = creates_session
        self._loss_checks = loss_checks

        self._began = now()
        self._lookup_time = 0.0
        """How long a first lookup has delayed the call."""
        self._pause = PAUSE_MIN
        self._has_warned = False
        self.count = 0
        """How many tries have failed."""
        self.try_began = self._began
        self._first_sent: float | None = None
        """When the first try began that may have been applied."""
        self._tries_since_outage = math.inf
        self.reason = "the timeout was over before the first try"
        self.store_refusal: dict[str, Any] | None = None
        self._tls_refusal = ""

    def wait_for_lookup(self) -> Flow[None]:
        hosts = self._core.hosts
        yield from wait_for_any(hosts, self._timeout if self._has_own_timeout else LOOKUP_WAIT_MAX)
        self._extend_for_lookup()

        if not any(host.addresses for host in hosts):
            self.reason = hosts[0].problem()

    def time_left(self) -> float:
        """Seconds for further tries. The call ends unless this is positive."""
        if not self.count:
            return max(self._deadline() - now(), 0)

        if self._has_lost_lock() and current_context().begun_work(self._core):
            return 0

        works = self._enclosing_work()
        has_tried_all = self.count >= len(self._core.members)
        if has_tried_all and not self._is_queued() and any(work.budget <= 0 for work in works):
            return 0

        left = max(self._deadline() - now(), self._outage_wait_left(works))

        # Skip a very short last try if nothing was sent yet: it could turn a known outcome into an
        # unknown one.
        if self._first_sent is None and left < min(self._timeout / 10, 1):
            return 0
        return left

    def try_timeout(self) -> float:
        return WAIT_TRY if self._is_queued() else self._one_try

    def begin_try(self, path: str) -> None:
        self.try_began = now()
        if self.count and self.try_began > self._deadline() and not self._has_warned:
            self._has_warned = True
            message = "`%s` is part of work that has begun, so it keeps trying: %s"
            log.warning(message, path.removeprefix("/v1/"), self.reason)

    def record(self, failure: NoResponse) -> None:
        self.count += 1
        self.reason = failure.reason
        if failure.is_tls_refusal:
            self._tls_refusal = failure.reason
        self._tries_since_outage = 0 if failure.is_outage else self._tries_since_outage + 1
        if failure.sent and self._first_sent is None:
            self._first_sent = self.try_began

        # The only healthy member may be the one whose lookup is slow.
        is_looking_up = any(host.awaits_first_lookup() for host in self._core.hosts)
        if is_looking_up and self._first_sent is None:
            self._extend_for_lookup()
        self._charge()

    def pause(self) -> Flow[None]:
        """Another member may be available, so there is a pause only after trying all of them."""
        if self.count % len(self._core.members) == 0:
            jittered = self._pause * random.uniform(0.75, 1)
            yield Pause(min(jittered, max(self.time_left(), 0)))
            self._pause = min(self._pause * 2, PAUSE_MAX)
            self._charge()

    def refusal(self, problem: dict[str, Any]) -> TenureError:
        if self._may_have_changed() and problem["code"] in _INCONCLUSIVE:
            problem["outcome"] = "unknown"

        error = refused(problem)
        error._follows_lost_try = self._may_have_changed()
        return error

    def final_error(self) -> TenureError:
        if self.store_refusal is not None:
            return self.refusal(self.store_refusal)
        if self._may_have_changed():
            return UnknownError(
                f"no response to {THIS_CALL}, so it may have happened: {self.reason}"
            )

        where = ", ".join(self._core.members)
        if self._tls_refusal:
            return TlsRefusedError(
                f"no server at {where} accepted {THIS_CALL}. Check the certificates (cacert, cert, "
                f"key): {self._tls_refusal}"
            )
        return UnavailableError(
            f"no server accepted {THIS_CALL}. Is Tenure running at {where}? {self.reason}"
        )

    def _may_have_changed(self) -> bool:
        return self._changes and self._first_sent is not None

    def _has_lost_lock(self) -> bool:
        return any(is_lost() for is_lost in self._loss_checks)

    def _is_queued(self) -> bool:
        """Whether the call may be waiting for other clients. A wait that creates its session is the
        caller's first contact, so it has the usual limits until a member may have received it."""
        is_first_contact = self._creates_session and self._first_sent is None
        return self._wait > 0 and not is_first_contact

    def _deadline(self) -> float:
        wait = self._wait if self._is_queued() else 0
        return self._began + self._lookup_time + wait + self._poll + self._timeout

    def _extend_for_lookup(self) -> None:
        if not self._has_own_timeout:
            self._lookup_time = min(now() - self._began, LOOKUP_WAIT_MAX)

    def _enclosing_work(self) -> list[BegunWork]:
        """Looks the work up each time, because the calling task may outlive it."""
        if self._has_own_timeout or not self.count:
            return []
        return current_context().begun_work(self._core)

    def _outage_wait_left(self, works: list[BegunWork]) -> float:
        if self._tries_since_outage >= len(self._core.members):
            return 0

        left = wait_left(works, self._began)
        if self._changes and self._first_sent is not None:
            return min(left, self._first_sent + RESEND_MAX - now())
        return left

    def _charge(self) -> None:
        # A healthy server is silent too while the caller waits for its turn.
        since = self._began + (self._wait if self._is_queued() else 0)
        for work in self._enclosing_work():
            work.charge(min(since, now()))
