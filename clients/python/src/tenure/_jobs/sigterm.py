"""Ending a program on SIGTERM.

`SystemExit` is enough for a worker with threads, whose `run` catches it and waits for its jobs. But
it ends an event loop at once. So if asyncio workers are running, the signal only stops them, and
the last one to end sends it again.

Campaigns are stopped just before the exit. `SystemExit` alone would not reach a campaign in another
thread, or one whose work waits for its own threads.

A forked child holds none of its parent's locks or jobs, so it does not inherit the handler. A pool
of `multiprocessing` ends its processes with SIGTERM, and would wait forever for one that computes.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import threading
from typing import Callable, Dict, Iterator, Set

from .._leases import campaign

# The function that stops each running asyncio worker, with its event loop.
_workers: Dict[Callable[[], None], asyncio.AbstractEventLoop] = {}
# The signal has arrived, and the exit waits for those workers.
is_pending = False
# The threads that have blocked the signal for their fork.
_forking: Set[int] = set()


def handle(number: int, frame: object) -> None:
    global is_pending
    running = [stop for stop, loop in _workers.copy().items() if loop.is_running()]
    if is_pending or not running:
        is_pending = False
        campaign.stop_all()
        sys.exit(128 + number)

    is_pending = True
    for stop in running:
        stop()


@contextlib.contextmanager
def delaying_exit(stop: Callable[[], None]) -> Iterator[None]:
    """During the block, SIGTERM calls `stop`, which must not use the client."""
    loop = asyncio.get_running_loop()
    _workers[stop] = loop
    if is_pending:
        stop()

    try:
        yield
    finally:
        _workers.pop(stop, None)
        if is_pending and not _workers:
            # Inside a task, asyncio would log the `SystemExit` as that task's failure.
            loop.call_soon(_send_again)


async def wait_for_exit() -> None:
    """Keeps a stopped worker from returning, because its caller might cancel the other workers."""
    while is_pending:
        await asyncio.sleep(0.02)


def _send_again() -> None:
    main_thread = threading.main_thread()
    if threading.current_thread() is main_thread:
        handle(signal.SIGTERM, None)
    elif main_thread.ident and hasattr(signal, "pthread_kill"):
        signal.pthread_kill(main_thread.ident, signal.SIGTERM)
    else:
        signal.raise_signal(signal.SIGTERM)


def _before_fork() -> None:
    """A signal that reached the child before `_in_child` would be lost, so it has to wait."""
    if signal.getsignal(signal.SIGTERM) is not handle:
        return

    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    if signal.SIGTERM not in blocked:
        _forking.add(threading.get_ident())


def _after_fork() -> None:
    if threading.get_ident() in _forking:
        _forking.remove(threading.get_ident())
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])


def _in_child() -> None:
    global is_pending
    is_pending = False
    _workers.clear()

    if signal.getsignal(signal.SIGTERM) is handle:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    _after_fork()
    _forking.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_in_child)
