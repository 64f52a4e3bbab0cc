"""Watches: the changes of keys in order, without gaps or repeats.

A watch is only a position in the history, from which it polls when its reader wants an event. So it
can continue at any member, and a slow reader costs nothing. If the history at that position is
gone, the reader gets `CompactedError`.
"""

from __future__ import annotations

import logging
from collections import deque
from dataclasses import dataclass
from typing import Literal

from .._transport.core import Core, Json, given, read_payload
from .._transport.errors import InvalidError, TenureError, is_temporary
from .._transport.flows import Flow, Pause
from .._transport.retries import PAUSE_MAX
from .kv import snapshot

log = logging.getLogger("tenure")

POLL_WAIT = 5.0


@dataclass(frozen=True)
class WatchEvent:
    """A change of a key."""

    type: Literal["put", "delete"]
    key: str
    value: bytes
    """Empty after a deletion."""
    revision: int
    """The changes of one transaction share their revision."""

    @property
    def text(self) -> str:
        """The value, read as UTF-8."""
        return self.value.decode()


class WatchBase:
    def __init__(self, core: Core, prefix: str) -> None:
        self._core, self._prefix = core, prefix
        self._events: deque[WatchEvent] = deque()
        self._resume, self._is_closed = "", False

    def close(self) -> None:
        """Ends the iteration. A reader that is waiting stops after its poll, usually within 5 s."""
        self._is_closed = True

    def _poll(self, position: Json, wait: float) -> Flow[None]:
        body = {"key": self._prefix, "prefix": True, "wait_ms": int(wait * 1000), **position}
        timeout = wait + self._core.timeout if wait else None
        response = yield from self._core.read("/v1/watch:poll", body, timeout, timeout)
        changes = [_event(one) for one in response["events"] if one["type"] in ("PUT", "DELETE")]
        self._events += changes
        self._resume = response["resume"]

    def _next(self) -> Flow[WatchEvent | None]:
        failures = 0
        while not (self._events or self._is_closed):
            try:
                yield from self._poll({"resume": self._resume}, POLL_WAIT)
                failures = 0
            except TenureError as error:
                if not is_temporary(error):
                    raise
                failures += 1
                if failures == 1:
                    log.warning("the watch of `%s` keeps trying: %s", self._prefix, error)
                yield Pause(PAUSE_MAX)
        return None if self._is_closed else self._events.popleft()


def _event(event: Json) -> WatchEvent:
    key, value = (read_payload(event["record"], field) for field in ("key", "value"))
    revision = int(event["revision"])
    return WatchEvent(event["type"].lower(), key.decode(errors="replace"), value, revision)


def start[W: WatchBase](
    core: Core, kind: type[W], prefix: str, existing: bool, from_revision: int | None
) -> Flow[W]:
    watch = kind(core, prefix)
    if existing:
        if from_revision is not None:
            raise InvalidError("use existing or from_revision, not both")
        records, revision = yield from snapshot(core, prefix)
        watch._events += (WatchEvent("put", one.key, one.value, one.revision) for one in records)
        from_revision = revision + 1
    yield from watch._poll(given(revision=from_revision), 0)
    return watch


class Watch(WatchBase):
    """An iterator of `WatchEvent`s, for one reader at a time."""

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> WatchEvent:
        event = self._core.run(self._next())
        if event is None:
            raise StopIteration
        return event


class AsyncWatch(WatchBase):
    """A `Watch` for `async for`. Cancelling a wait loses no event."""

    def __aiter__(self) -> AsyncWatch:
        return self

    async def __anext__(self) -> WatchEvent:
        event = await self._core.run_async(self._next())
        if event is None:
            raise StopAsyncIteration
        return event
