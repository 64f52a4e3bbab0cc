"""Native threads, even in a program that gevent has patched.

gevent turns threads into greenlets. A greenlet cannot renew leases: it stalls while a C library,
such as a database driver, blocks. It also survives a fork, and then reads the connections of the
parent. A program may patch at any time, so each function here checks when it is called.
"""

from __future__ import annotations

import _thread
import os
import queue
import select
import selectors
import sys
import threading
from typing import Any, Callable, Dict, List, Optional, Tuple, TypeVar

from .errors import InvalidError

T = TypeVar("T")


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

    def wait(self, timeout: float) -> None:
        self._lock.acquire(timeout=timeout)


# The inboxes of the native threads that have no work, by process id.
_idle: Dict[int, List[Any]] = {}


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


def in_this_hub(callback: Callable[[T], None]) -> Callable[[T], None]:
    """Under gevent, makes calls from any thread run in greenlets of the current thread, one at a
    time. The program's sockets and queues work only there."""
    gevent, previous = _gevent(), None
    if gevent is None:
        return callback
    loop = gevent.get_hub().loop

    def run(before: Any, value: T) -> None:
        if before is not None:
            before.join()
        callback(value)

    def spawn(value: T) -> None:
        nonlocal previous
        previous = gevent.spawn(run, previous, value)

    return lambda value: loop.run_callback_threadsafe(spawn, value)


def selector() -> selectors.BaseSelector:
    """Returns a selector for use in another thread."""
    return _PollSelector() if _gevent() else selectors.DefaultSelector()


class _PollSelector(selectors.SelectSelector):
    """gevent's own selector is tied to the thread that registers the first socket."""

    def select(self, timeout: Optional[float] = None) -> List[Tuple[selectors.SelectorKey, int]]:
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
