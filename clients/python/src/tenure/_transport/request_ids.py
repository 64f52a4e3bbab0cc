"""Request ids, which make it safe to retry a change.

The service remembers the response to each id. A client numbers its changes in a *series*, and each
change acknowledges the responses that the client has received, so that the service can forget them.
With a UUID for each change, the service would have to keep every response for ten minutes.

A number is never used for two changes, and a response that may still be needed is not acknowledged.
"""

from __future__ import annotations

import secrets
from typing import Any

from .threads import mutex

# How far a series may advance past its oldest open request. For changes, this is the server's
# limit. Waits use shorter series, because they stay open for hours, and no later response can be
# acknowledged during that time.
CHANGES_SPAN = 1000
WAITS_SPAN = 64


class Series:
    def __init__(self) -> None:
        self.id = str(secrets.randbits(64))
        self.next = 1
        self.open: dict[int, None] = {}
        """The open numbers, oldest first."""

    def oldest(self) -> int:
        return next(iter(self.open), self.next)


class Request:
    """The id of one change, for all its tries. `meta` is the field `request` of the body."""

    def __init__(self, allocator: IdAllocator, series: Series) -> None:
        self._allocator = allocator
        self._series = series
        self._number = series.next
        series.next += 1
        series.open[self._number] = None
        seq = str(self._number)
        oldest = str(series.oldest())
        self.name = f"{series.id}-{seq}"
        self.meta: dict[str, Any] = {
            "series": {"series": series.id, "seq": seq, "acked_below": oldest}
        }

    def done(self) -> None:
        """Closes the id. Call this when the change will never be sent again."""
        self._allocator.done(self._series, self._number)


class IdAllocator:
    """Issues the request ids of one process. A forked child creates its own."""

    def __init__(self, span: int) -> None:
        self._span = span
        self._series: Series | None = None
        """Created on first use, which may follow a fork without hooks: see `forks.py`."""
        self._mutex = mutex()

    def request(self) -> Request:
        with self._mutex:
            # Start a new series, so that a change that stays open does not block later ones.
            if self._series is None or self._series.next - self._series.oldest() >= self._span:
                self._series = Series()
            return Request(self, self._series)

    def done(self, series: Series, number: int) -> None:
        with self._mutex:
            series.open.pop(number, None)
