"""Native threads, even in a program that gevent has patched.

gevent turns threads into greenlets. A greenlet cannot renew leases: it stalls while a C library,
such as a database driver, blocks. It also survives a fork, and then reads the connections of the
parent. A program may patch at any time, so each function here checks when it is called.
"""

from __future__ import annotations

import _thread
import asyncio
import contextlib
import contextvars
import functools
import os
import queue
import select
import selectors
import sys
import threading
from collections.abc import Callable, Coroutine
from typing import Any

from .errors import InvalidError


def _gevent() -> Any:
    """Returns the module `gevent` if it has patched the program, or else `None`."""
    # Another thread may be in the middle of importing the module.
    is_patched = getattr(sys.modules.get("gevent.monkey"), "is_anything_patched", None)
    return sys.modules["gevent"] if is_patched and is_patched() else None


def is_in_greenlet() -> bool:
    """Whether a sleep lets gevent serve other requests. Patching alone does not prove that: a
    synchronous server still calls the application in its main greenlet."""
    gevent = _gevent()
    is_patched = gevent is not None and gevent.monkey.is_module_patched("time")
    return is_patched and gevent.getcurrent().parent is not None


def refuse_eventlet() -> None:
    is_patched = getattr(sys.modules.get("eventlet.patcher"), "is_monkey_patched", None)
    if is_patched and is_patched("thread"):
        raise InvalidError(
            "eventlet is not supported, because a blocking call would stop the renewal of locks: "
            "use gevent or native threads"
        )


def original(module: Any, name: str) -> Any:
    """Returns the unpatched form of a function of the standard library."""
    gevent = _gevent()
    return gevent.monkey.get_original(module.__name__, name) if gevent else getattr(module, name)


def mutex() -> threading.RLock:
    """Returns a mutex for state that is shared with a native thread. Never do I/O while holding it.
    It is reentrant, because garbage collection can end a session in any thread."""
    return original(_thread, "RLock")()  # type: ignore[no-any-return]


class Signal:
    """An event between native threads, which is set once and has one waiter."""

    def __init__(self) -> None:
        self._lock = original(_thread, "allocate_lock")()
        self._lock.acquire()

    def set(self) -> None:
        self._lock.release()

    def wait(self, timeout: float) -> bool:
        """Returns true once: for the first wait that finds the signal set."""
        return bool(self._lock.acquire(timeout=timeout))


# The inboxes of the native threads that have no work, by process id.
_idle: dict[int, list[Any]] = {}


def start(work: Callable[[], None]) -> Signal:
    """Runs `work` in a native daemon thread. The signal is set when it has returned."""
    gevent, ended, is_running = _gevent(), Signal(), True

    def run() -> None:
        nonlocal is_running
        try:
            work()
        finally:
            is_running = False

    def keep_hub_alive() -> None:
        # gevent raises `LoopExit` in a program that only waits for a native thread.
        while is_running:
            gevent.sleep(5)

    try:
        _idle[os.getpid()].pop().put((run, ended))
    except LookupError:
        # A `threading.Thread` would fail at its end if gevent patched the program in the meantime.
        original(_thread, "start_new_thread")(_serve, (run, ended))
    if gevent:
        gevent.spawn(keep_hub_alive)
    return ended


def _serve(work: Callable[[], None], ended: Signal) -> None:
    """Runs `work`. Under gevent it then waits for more, because a thread that has used greenlets
    can corrupt the heap if it ends while Python shuts down."""
    work()
    inbox = original(queue, "SimpleQueue")()
    while _gevent():
        _idle.setdefault(os.getpid(), []).append(inbox)
        ended.set()
        work, ended = inbox.get()
        work()
    ended.set()


def in_thread(work: Callable[[], object]) -> asyncio.Future[None]:
    """Runs `work` in a native daemon thread, for an event loop that must not block. An executor
    would use greenlets under gevent, and delay the exit of the program."""
    loop = asyncio.get_running_loop()
    ended: asyncio.Future[None] = loop.create_future()

    def resolve(failure: Exception | None) -> None:
        if ended.done():
            return
        if failure is None:
            ended.set_result(None)
        else:
            ended.set_exception(failure)

    def run() -> None:
        failure = None
        try:
            work()
        except Exception as error:
            failure = error
        finally:
            with contextlib.suppress(RuntimeError):  # The loop may have been closed.
                loop.call_soon_threadsafe(resolve, failure)

    start(run)
    return ended


class Notifier[T]:
    """Passes values to a callback of the user, in order and one at a time, without waiting for it.
    A slow callback skips to the newest value.

    The callback runs in a native thread. Under gevent, it runs in a greenlet of the thread that
    created the notifier, because the program's sockets and queues work only there."""

    def __init__(self, callback: Callable[[T], None]) -> None:
        self._callback = callback
        self._mutex = mutex()
        self._pending: list[T] = []
        self._is_running = False

        self._start: Callable[[Callable[[], None]], object] = start
        if gevent := _gevent():
            loop = gevent.get_hub().loop
            self._start = functools.partial(loop.run_callback_threadsafe, gevent.spawn)

    def notify(self, value: T) -> None:
        with self._mutex:
            self._pending = [value]
            if not self._is_running:
                self._start(self._run)
                self._is_running = True

    def _run(self) -> None:
        while True:
            with self._mutex:
                if not self._pending:
                    self._is_running = False
                    return
                value = self._pending.pop()

            try:
                self._callback(value)
            except BaseException:
                # Pass it on, because gevent turns a greenlet's `sys.exit` into the program's.
                self._start(self._run)
                raise


class LoopNotifier[T]:
    """Like `Notifier`, but each call is a task of the event loop that created the notifier. Once
    that loop is closed, the values go to `fallback`."""

    def __init__(
        self, callback: Callable[[T], Coroutine[Any, Any, None]], fallback: Notifier[T]
    ) -> None:
        self._callback = callback
        self._fallback = fallback
        self._loop = asyncio.get_running_loop()
        self._pending: list[T] = []
        self._task: asyncio.Task[None] | None = None

    def notify(self, value: T) -> None:
        try:
            # The callback is no part of the work that has caused this call, so it gets no context.
            self._loop.call_soon_threadsafe(self._add, value, context=contextvars.Context())
        except RuntimeError:
            self._fallback.notify(value)

    def _add(self, value: T) -> None:
        self._pending = [value]
        if self._task is None:
            self._start_next()

    def _start_next(self, ended: object = None) -> None:
        self._task = None
        if self._pending:
            self._task = self._loop.create_task(self._callback(self._pending.pop()))
            self._task.add_done_callback(self._start_next)


def selector() -> selectors.BaseSelector:
    """Returns a selector for use in another thread."""
    return _PollSelector() if _gevent() else selectors.DefaultSelector()


class _PollSelector(selectors.SelectSelector):
    """gevent's own selector is tied to the thread that registers the first socket."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        poll, keys = select.poll(), self.get_map()
        flags = {selectors.EVENT_READ: select.POLLIN, selectors.EVENT_WRITE: select.POLLOUT}
        for key in keys.values():
            poll.register(key.fd, sum(flags[event] for event in flags if key.events & event))
        ready = poll.poll(None if timeout is None else timeout * 1000)
        # An error has neither flag, and wakes both the reader and the writer.
        return [
            (keys[fd], sum(event for event in flags if found & flags[event]) or keys[fd].events)
            for fd, found in ready
        ]
