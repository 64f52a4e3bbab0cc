"""What happens to a handler when its job's lease has ended only on the worker's clock.

Leases stand still on the server during an outage, so the next heartbeat may revive the lease. But
if only this worker is cut off, another one gets the job. So the *local end* stops the work that the
other worker could repeat, and nothing else.

A step or `once` is *protected* if no other process can begin it: its policy is `ask` or `skip`, and
it has no `settle`. Interrupting it would only leave its outcome to a person. Work inside protected
work is protected too.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .._once.work import Work

# How often a worker looks at the work of a handler whose cancellation is deferred.
POLL_PAUSE = 0.05


class WorkInProgress:
    """The steps and `once` calls of a handler, from their begin until their outcome is stored."""

    def __init__(self) -> None:
        self._works: set[Work] = set()

    def add(self, work: Work) -> None:
        self._works.add(work)

    def remove(self, work: Work) -> None:
        self._works.discard(work)

    def all(self) -> set[Work]:
        return self._works.copy()

    def protected(self) -> list[Work]:
        return [work for work in self._works.copy() if work.has_begun and work.scope.is_protected]

    def is_all_protected(self) -> bool:
        return bool(self.protected()) and not self._unprotected()

    def defers_cancellation(self) -> bool:
        """Work that only talks to Tenure does no harm, so it needs no cancellation either."""
        return bool(self.protected() or (self._works and not self._unprotected()))

    def cancel_unprotected(self) -> bool:
        """Cancels the functions that run beside protected work. Returns whether there were any."""
        spared = {scope for work in self.protected() for scope in work.scope.enclosing()}
        exposed = [work for work in self._unprotected() if work.scope not in spared]

        # A cancellation reaches nested work by itself, so only the outermost work gets one.
        scopes = {work.scope for work in exposed}
        outermost = [work for work in exposed if len(scopes & set(work.scope.enclosing())) == 1]
        cancelled = [work.cancel() for work in outermost]
        return any(cancelled)

    def _unprotected(self) -> list[Work]:
        running = [work for work in self._works.copy() if work.has_begun and not work.scope.is_over]
        return [work for work in running if not work.scope.is_in_protected_work()]
