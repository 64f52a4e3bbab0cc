"""Followers: a local copy of a setting, of a service's instances, or of an election's leader.

All three share one loop, which runs in the background thread and has two steps:

- A *sync* reads the whole value, and finds the position from which no later change is missed. These
  are ordinary reads, which try all members.
- A *wait* asks one member for the changes after that position. It is short, so a silent member is
  soon noticed. After any failure, a sync follows.

Only a failed sync makes a follower stale, so a member's restart or an election logs nothing. The
last value then stays, and the loop keeps trying, whatever the error is.

The program holds a `Follower`, and the loop belongs to its `Subscription`. So the loop can end when
the program drops the follower, unless a callback needs it. The background thread also renews
leases, so it never runs code of the user.
"""

from __future__ import annotations

import inspect
import logging
import math
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, ClassVar, Self

from .._leases.locks import Leader, leader_in, leader_query
from .._transport.clock import Duration, now
from .._transport.context import outside_of_work
from .._transport.core import Core, Json
from .._transport.durations import seconds_of
from .._transport.errors import InvalidError, describe, failure_kind, log_error
from .._transport.flows import Do, Flow, HasCore, Pause, awaiting, blocking
from .._transport.threads import LoopNotifier, Notifier

log = logging.getLogger("tenure")

type Callback[T] = Callable[[T], object]
# Makes a reading call, with the limits of a sync or of a wait.
Read = Callable[[str, Json], Flow[Json]]

POLL_WAIT = 2.0
# How long a member may be silent during one try, whatever the client's timeout is.
TRY_TIMEOUT = 3.5
# The pause between two failed rounds doubles, within these limits.
BACKOFF_MIN = 0.1
BACKOFF_MAX = 2.0
# How often `wait_changed` checks. Polling works alike in threads, greenlets, tasks and forks.
CHANGE_POLL = 0.02

_POLL = "/v1/watch:poll"
_NOT_AWAITED = "use AsyncClient for an async `on_change`, and keep its event loop running"


@dataclass(frozen=True, eq=False)
class Snapshot[T]:
    """One value of a follower. Each change is a new object, even if its value is equal."""

    value: T
    version: int = 0


class Subscription[T]:
    """The state and the loop of one follower. A subclass reads and judges the value."""

    noun: ClassVar[str]
    """What logs put before its name."""

    def __init__(self, core: Core, name: str, initial: T) -> None:
        self.core = core
        self.name = name
        self.label = f"{self.noun} `{name}`"
        self.current = Snapshot(initial)
        self.is_closed = False
        self.failure: Exception | None = None
        """Why the last sync has failed."""
        self.problem: Exception | None = None
        """Why the value is not the one that the server has."""

        self._is_synced = False
        self._is_wanted: Callable[[], object] = lambda: True
        self._dispatcher: Dispatcher[T] | None = None

    # What subclasses provide.

    def read_whole(self, read: Read) -> Flow[None]:
        """Reads the value and a position for `await_changes`. Calls `change` if it is new."""
        raise NotImplementedError

    def await_changes(self, read: Read) -> Flow[None]:
        """Makes one long poll, and calls `change` if the value is new."""
        raise NotImplementedError

    def first_sync(self) -> Flow[None]:
        """Gets the starting value, or raises."""
        return self.sync(self.read_at_any_member)

    # Starting and ending.

    def start[F: FollowerBase[Any]](self, kind: type[F], on_change: Callback[T] | None) -> Flow[F]:
        """Gets the starting value, passes it to `on_change`, and begins to follow."""
        dispatcher = None if on_change is None else Dispatcher(self, on_change, kind._is_async)

        with outside_of_work():
            yield from self.first_sync()
            if dispatcher is not None:
                yield from dispatcher.start()

        follower = kind(self)
        self._dispatcher = dispatcher
        if dispatcher is None:
            self._is_wanted = weakref.ref(follower)

        self.core.followers.add(self)
        self.core.background.spawn(self._follow())
        return follower

    def restart_in_child(self) -> None:
        if self._dispatcher is not None:
            self._dispatcher.restart_in_child()
        self.core.background.spawn(self._follow())

    def close(self) -> None:
        self.is_closed = True
        self.core.followers.discard(self)

    @property
    def error(self) -> Exception | None:
        if self.is_closed:
            return InvalidError(f"the follower of {self.label} is closed")
        return self.failure or self.problem

    def change(self, value: T, version: int = 0) -> None:
        if self.is_closed:
            return

        self.current = Snapshot(value, version)
        if self._dispatcher is not None:
            self._dispatcher.notify()

    # The loop.

    def _follow(self) -> Flow[None]:
        pause = 0.0
        while self._is_wanted() and not self.is_closed:
            began = now()
            is_synced = self._is_synced
            try:
                if is_synced:
                    yield from self.await_changes(self._read_at_one_member)
                    pause = 0.0
                else:
                    yield from self.sync(self.read_at_any_member)
            except Exception as error:
                self._is_synced = False
                if not is_synced:
                    self.report_failure(error, "the last value stays")
                    self.core.refresh_login()

                # Only a successful wait resets the pause. So if a proxy refuses all long polls, the
                # loop slows down to polling. The time that a silent member has taken counts.
                yield Pause(max(began + pause - now(), 0))
                pause = min(max(pause * 2, BACKOFF_MIN), BACKOFF_MAX)
        self.close()

    def sync(self, read: Read) -> Flow[None]:
        yield from self.read_whole(read)
        self._is_synced = True

        had_failed = self.failure is not None
        self.failure = None
        if had_failed and not self.is_closed:
            log.warning("can follow %s again", self.label)

    def read_at_any_member(self, path: str, body: Json, timeout: float | None = None) -> Flow[Json]:
        has_long_tries = self.core.timeout / 3 > TRY_TIMEOUT
        return self.core.read(path, body, timeout, TRY_TIMEOUT if has_long_tries else None)

    def _read_at_one_member(self, path: str, body: Json) -> Flow[Json]:
        return self.core.try_once(path, body, TRY_TIMEOUT)

    def report_failure(
        self, error: Exception, meanwhile: str, level: int = logging.WARNING
    ) -> None:
        """Makes the follower stale. Logs that once, and again only for another kind of reason."""
        previous = self.failure
        self.failure = error

        is_news = previous is None or failure_kind(previous) != failure_kind(error)
        if is_news and not self.is_closed:
            message = "cannot follow %s, so %s while the client keeps trying: %s"
            log.log(level, message, self.label, meanwhile, describe(error, limit=1024))


class WatchedSubscription[T](Subscription[T]):
    """Reads its value again whenever `watch:poll` reports an event."""

    kind: ClassVar[str]
    """The kind of object, for `watch:poll`."""
    _cursor = ""

    def refresh(self, read: Read) -> Flow[None]:
        """Reads the value, and calls `change` if it is new."""
        raise NotImplementedError

    def read_whole(self, read: Read) -> Flow[None]:
        # The position comes first, so that no change falls between the two calls.
        start = yield from read(_POLL, self._poll_body())
        yield from self.refresh(read)
        self._cursor = start["resume"]

    def await_changes(self, read: Read) -> Flow[None]:
        body = {**self._poll_body(), "resume": self._cursor, "wait_ms": int(POLL_WAIT * 1000)}
        response = yield from read(_POLL, body)

        if response["events"] and not self.is_closed:
            yield from self.refresh(read)
        self._cursor = response["resume"]

    def _poll_body(self) -> Json:
        return {"kind": self.kind, "name": self.name, "brief": True}


class Dispatcher[T]:
    """Passes the values of a subscription to `on_change`: on the program's event loop for
    `AsyncClient`, and otherwise in a thread."""

    def __init__(self, source: Subscription[T], on_change: Callback[T], is_async: bool) -> None:
        if inspect.iscoroutinefunction(on_change) and not is_async:
            raise InvalidError(f"`on_change` is a coroutine function: {_NOT_AWAITED}")

        self._source = source
        self._on_change = on_change
        self._is_async = is_async
        self._delivered: Snapshot[T] | None = None
        self._notifier: Notifier[Snapshot[T]] | LoopNotifier[Snapshot[T]]
        self._notifier = Notifier(self._call_in_thread)

    def start(self) -> Flow[None]:
        """Passes the starting value, in the caller's thread or task."""
        snapshot = self._source.current
        if self._is_async:
            yield Do(lambda: self._call_on_loop(snapshot))
            self._notifier = LoopNotifier(self._call_on_loop, Notifier(self._call_in_thread))
        elif discard_awaitable(self._call(snapshot)):
            raise InvalidError(f"`on_change` has returned an awaitable: {_NOT_AWAITED}")

    def notify(self) -> None:
        self._notifier.notify(self._source.current)

    def restart_in_child(self) -> None:
        """A forked child has neither the parent's threads nor its running event loop."""
        self._notifier = Notifier(self._call_in_thread)
        if self._delivered is not self._source.current:
            self.notify()

    def _call(self, snapshot: Snapshot[T]) -> object:
        result = None
        try:
            if not self._source.is_closed:
                result = self._on_change(snapshot.value)
        except Exception as error:
            self._log(error)

        self._delivered = snapshot
        return result

    def _call_in_thread(self, snapshot: Snapshot[T]) -> None:
        if discard_awaitable(self._call(snapshot)):
            log.error("`on_change` of %s cannot be awaited: %s", self._source.label, _NOT_AWAITED)

    async def _call_on_loop(self, snapshot: Snapshot[T]) -> None:
        result = self._call(snapshot)
        if inspect.isawaitable(result):
            try:
                await result
            except Exception as error:
                self._log(error)

    def _log(self, error: Exception) -> None:
        log_error(error, "`on_change` of %s has failed", self._source.label)


def discard_awaitable(result: object) -> bool:
    """Returns whether a result is awaitable. A coroutine is closed, or Python would warn too."""
    if inspect.iscoroutine(result):
        result.close()
    return inspect.isawaitable(result)


class FollowerBase[T](HasCore):
    _is_async: ClassVar[bool]

    def __init__(self, subscription: Subscription[T]) -> None:
        self._core = subscription.core
        self._subscription = subscription
        self._awaited = subscription.current
        """The value with which the last wait has ended."""

    def __repr__(self) -> str:
        state = ", stale" if self.stale else ""
        return f"<{type(self).__name__} of {self._subscription.label}{state}>"

    @property
    def value(self) -> T:
        """The current value. Reading it makes no call, so read it each time that you need it."""
        return self._subscription.current.value

    @property
    def stale(self) -> bool:
        """Whether the value may not be the newest. `error` has the reason."""
        return self.error is not None

    @property
    def error(self) -> Exception | None:
        """Why the value is stale, or `None`."""
        return self._subscription.error

    def close(self) -> None:
        """Stops following. The last value stays, and counts as stale."""
        self._subscription.close()


def wait_changed(follower: FollowerBase[Any], timeout: Duration | None = None) -> Flow[bool]:
    """Waits until `value` has changed, for at most `timeout` seconds, and returns whether it has.

    It returns at once if there was a change since the last wait, or since the start. So a loop that
    reads `value` and then waits misses nothing. Raises `InvalidError` once the follower or its
    client is closed.
    """
    subscription = follower._subscription
    known = follower._awaited
    deadline = math.inf if timeout is None else now() + seconds_of(timeout, "timeout")

    while not subscription.is_closed:
        if subscription.current is not known:
            follower._awaited = subscription.current
            return True

        left = deadline - now()
        if left <= 0:
            return False
        yield Pause(min(left, CHANGE_POLL))
    raise InvalidError(f"the follower of {subscription.label} is closed")


class Follower[T](FollowerBase[T]):
    """A value that follows its changes in the background. During an outage, the last value stays.
    Leaving its `with` block closes it."""

    _is_async = False
    wait_changed = blocking(wait_changed)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


class AsyncFollower[T](FollowerBase[T]):
    """A `Follower` for asyncio. Leaving its `async with` block closes it."""

    _is_async = True
    wait_changed = awaiting(wait_changed)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        self.close()


class LeaderSubscription(WatchedSubscription[Leader | None]):
    kind = "lock"
    noun = "the leader of"

    def __init__(self, core: Core, name: str) -> None:
        super().__init__(core, name, None)

    def refresh(self, read: Read) -> Flow[None]:
        leader = leader_in((yield from read("/v1/locks:get", leader_query(self.name))))
        if leader != self.current.value:
            self.change(leader)
