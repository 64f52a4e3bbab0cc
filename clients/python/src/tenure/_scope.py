"""The link between a job's handler and the leases that it takes.

Leases find their handler through a context variable. Tasks and `asyncio.to_thread` inherit it, but
a thread that the handler starts by itself usually does not.
"""

from __future__ import annotations

import contextlib
from contextvars import ContextVar
from typing import Iterator

from ._errors import LostError


class HandlerScope:
    """One call of a job's handler."""

    def __init__(self) -> None:
        self.has_ended = False
        self.is_abandoned = False
        """Its leases expire. They are not released, because it may still be using them."""
        self.saw_cancellation = False
        """It may have given up halfway, so returning does not complete its job."""

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        token = _current.set(self)
        try:
            yield
        finally:
            self.has_ended = True
            # The garbage collector closes an abandoned task in another context.
            with contextlib.suppress(ValueError):
                _current.reset(token)

    def check(self) -> None:
        if self.is_abandoned:
            self.saw_cancellation = True
            raise LostError("the worker has abandoned this handler")


# The scope of all code outside of handlers. It never ends, and is never abandoned.
NO_HANDLER = HandlerScope()
_current: ContextVar[HandlerScope] = ContextVar("tenure.handler", default=NO_HANDLER)


def current_scope() -> HandlerScope:
    return _current.get()
