"""The locks that the calling code holds.

A write that waits out an outage could outlast the lock around it, and overwrite what the next
holder has written. So begun work does not resend a write of keys once such a lock is lost.

A lock counts in the thread or task that has asked for it, and in the tasks that this one starts.
All references are weak, because a grant that the program drops must release its lock.
"""

from __future__ import annotations

import weakref
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Callable, List, Mapping, Optional, Tuple

from .._once.scope import releases_lock

if TYPE_CHECKING:
    from .locks import GrantBase

_KEY_WRITES = ("/v1/kv:put", "/v1/kv:delete", "/v1/txn:run")


class LockClaim:
    """Links the current context to a grant, which may arrive in another task."""

    def __init__(self) -> None:
        self.grant: Callable[[], Optional[GrantBase]] = lambda: None
        claims = [*_current_claims(), self]
        _claims.set(tuple(weakref.ref(claim) for claim in claims))

    def attach(self, grant: GrantBase) -> None:
        self.grant = weakref.ref(grant)
        grant._claim = self


_claims: ContextVar[Tuple[weakref.ref[LockClaim], ...]] = ContextVar("tenure.locks", default=())


def _current_claims() -> List[LockClaim]:
    return [claim for reference in _claims.get() if (claim := reference())]


def guarding_locks(path: str, body: Mapping[str, Any]) -> List[GrantBase]:
    """Returns the caller's locks if this change writes keys."""
    if path not in _KEY_WRITES or releases_lock(path, body):
        return []

    grants = [claim.grant() for claim in _current_claims()]
    return [grant for grant in grants if grant is not None and grant._claim is not None]
