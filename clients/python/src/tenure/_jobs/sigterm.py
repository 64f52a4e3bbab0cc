"""Ending a program on SIGTERM, after its workers have had their grace period.

There are two handlers:

- `handle` ends the program with `SystemExit`. `exit_on_sigterm` sets it.
- `_delay_default` is set while a worker runs in the main thread of a program that has no handler.
  The signal then ends the process as it would have anyway, but later.

`SystemExit` is enough for a worker with threads, whose `run` catches it and waits for its jobs. But
it ends an event loop at once. So if asyncio workers are running, the signal only stops the workers,
and the last one to end sends it again. `_delay_default` does that for both kinds of workers.

Campaigns are stopped just before the exit. `SystemExit` alone would not reach a campaign in another
thread, or one whose work waits for its own threads.

A forked child holds none of its parent's locks or jobs, so it inherits neither handler. A pool of
`multiprocessing` ends its processes with SIGTERM, and would wait forever for one that computes.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import NoReturn

from .._leases import campaign
from .._transport import core

EXIT_POLL = 0.02

# The function that stops each running worker, with its event loop if it has one.
_workers: dict[Callable[[], None], asyncio.AbstractEventLoop | None] = {}
# The signal has arrived, and the exit waits for those workers.
is_pending = False
# The threads that have blocked the signal for their fork.
_forking: set[int] = set()


def handle(number: int, frame: object) -> None:
    global is_pending
    has_async_worker = any(loop and loop.is_running() for loop in _workers.copy().values())
    if is_pending or not has_async_worker:
        is_pending = False
        campaign.stop_all()
        sys.exit(128 + number)
    _stop_workers()


def _delay_default(number: int, frame: object) -> None:
    """A second signal changes nothing: a wrapper such as `timeout` may send each one twice."""
    if not any(loop is None or loop.is_running() for loop in _workers.copy().values()):
        _terminate()
    _stop_workers()


def _stop_workers() -> None:
    global is_pending
    is_pending = True
    for stop in _workers.copy():
        stop()


def _terminate() -> NoReturn:
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(Exception):
            stream.flush()

    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.raise_signal(signal.SIGTERM)
    # The first process of a container is immune to signals that have no handler.
    os._exit(128 + signal.SIGTERM)


@contextlib.contextmanager
def delaying_exit(
    stop: Callable[[], None], loop: asyncio.AbstractEventLoop | None = None
) -> Iterator[None]:
    """During the block, SIGTERM calls `stop`, which must not use the client."""
    _workers[stop] = loop
    _replace_handler(signal.SIG_DFL, _delay_default)
    if is_pending:
        stop()

    try:
        yield
    finally:
        if is_pending:
            # A process that a signal ends runs no `atexit` functions.
            core.wait_for_reports()

        _workers.pop(stop, None)
        if not _workers:
            _end_delay(loop)


def _end_delay(loop: asyncio.AbstractEventLoop | None) -> None:
    if not is_pending:
        _replace_handler(_delay_default, signal.SIG_DFL)
    elif loop is None:
        _send_again()
    else:
        # Inside a task, asyncio would log the `SystemExit` as that task's failure.
        loop.call_soon(_send_again)


def _replace_handler(old: object, new: signal._HANDLER) -> None:
    is_main = threading.current_thread() is threading.main_thread()
    if is_main and signal.getsignal(signal.SIGTERM) is old:
        with contextlib.suppress(ValueError):  # This is a subinterpreter, as under mod_wsgi.
            signal.signal(signal.SIGTERM, new)


def wait_for_exit() -> None:
    """Keeps a stopped worker from returning, because its caller might end the other workers."""
    while is_pending:
        time.sleep(EXIT_POLL)


async def wait_for_exit_async() -> None:
    while is_pending:
        await asyncio.sleep(EXIT_POLL)


def _send_again() -> None:
    main_thread = threading.main_thread()
    if threading.current_thread() is main_thread:
        if signal.getsignal(signal.SIGTERM) is _delay_default:
            _terminate()
        handle(signal.SIGTERM, None)
    elif main_thread.ident and hasattr(signal, "pthread_kill"):
        signal.pthread_kill(main_thread.ident, signal.SIGTERM)
    else:
        signal.raise_signal(signal.SIGTERM)


def _has_own_handler() -> bool:
    return signal.getsignal(signal.SIGTERM) in (handle, _delay_default)


def _before_fork() -> None:
    """A signal that reached the child before `_in_child` would be lost, so it has to wait."""
    if not _has_own_handler():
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

    if _has_own_handler():
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    _after_fork()
    _forking.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_in_child)
