"""How long the calls of begun work wait for Tenure or its record store.

Begun work is a job's handler, the work or `settle` of a step or `once`, or a protected web request.
An error in the middle of it would repeat the work or need a person, so its calls keep trying after
the client's timeout. New work loses nothing by failing, and does not wait.
"""

from __future__ import annotations

import contextlib
import math
from typing import TYPE_CHECKING, Callable, List, Optional

from .._leases.lease import now
from .._once.scope import NO_HANDLER, Binding, current_exchange, current_work

if TYPE_CHECKING:
    from .core import Core

# For all calls of a web request together, because its client is waiting too.
REQUEST_WAIT_MAX = 20.0
# For each call in a `once` outside of jobs and requests.
ONCE_WAIT_MAX = 1800.0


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


def enclosing_work(core: Core) -> List[BegunWork]:
    """Returns the work for which a call of this client waits, innermost first."""
    candidates: List[Optional[BegunWork]] = [scope.begun for scope in current_work().enclosing()]
    if exchange := current_exchange.get():
        candidates.append(exchange.begun)
    works = [work for work in candidates if work is not None]

    # A second client with its own timeout is how a program asks for a quick failure.
    if core.has_explicit_timeout and all(work.core is not core for work in works):
        return []
    return works


def wait_left(works: List[BegunWork], call_began: float) -> float:
    """Returns how many more seconds a call inside of `works` may wait."""
    if not works or not all(work.is_wanted() for work in works):
        return 0

    budget = min(work.budget for work in works)
    return min(budget, call_began + works[-1].call_wait_max - now())


def outside_of_work() -> contextlib.ExitStack:
    """A block for tasks that inherit the context of begun work, but are no part of it."""
    bindings = contextlib.ExitStack()
    bindings.enter_context(NO_HANDLER.work.current())
    bindings.enter_context(Binding(current_exchange, None))
    return bindings
