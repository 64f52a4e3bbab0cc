"""Finds the caller's own grant in a lock object that threads, tasks or generators share.

The current thread does not identify a caller. Generators take turns in one thread, and FastAPI runs
the two halves of a dependency in any two threads of its pool.
"""

from __future__ import annotations

import contextvars
import inspect
import sys
import weakref
from collections.abc import Callable
from types import FrameType
from typing import Any


class Block:
    """The `__exit__` or `__aexit__` method of one `with` block, which remembers the block's grant.

    Python passes nothing from `__enter__` to `__exit__`. But `with` and `ExitStack` both look up
    `__exit__` just before they call `__enter__`, within the same frame. So each lookup creates a
    `Block`, and `__enter__` claims it.
    """

    def __init__(self, leave: Callable[..., Any], lock: object, frame: FrameType) -> None:
        self.held: Any = None
        self._leave = leave
        self._lock = lock
        # This reference prevents another frame from getting the same id.
        self._frame: FrameType | None = frame
        _unclaimed[id(frame)] = self

    @staticmethod
    def claim(lock: object, frame: FrameType) -> Block | None:
        """Returns the block that `frame` is entering, or `None` for a plain call of `__enter__`."""
        block = _unclaimed.pop(id(frame), None)
        if block is None or block._frame is not frame or block._lock not in (None, lock):
            return None
        block._frame = None
        return block

    def __call__(self, *args: object) -> Any:
        # `enterContext` of unittest looks the method up in the class, and passes the lock.
        lock, error, *_ = args if self._lock is None else (self._lock, *args)
        held = self.held
        self.held = None
        self._frame = None
        return self._leave(lock, held, error is not None)


_unclaimed: weakref.WeakValueDictionary[int, Block] = weakref.WeakValueDictionary()


class BlockExit[T]:
    """Turns `leave(lock, held, failed)` into an exit method that is a new `Block` each time."""

    def __init__(self, leave: Callable[..., T]) -> None:
        self._leave = leave

    def __get__(self, lock: object, kind: object = None) -> Callable[..., T]:
        frame = sys._getframe(1)
        while _is_lookup_helper(frame) and frame.f_back is not None:
            frame = frame.f_back
        return Block(self._leave, lock, frame)


def _is_lookup_helper(frame: FrameType) -> bool:
    """`ExitStack` looks up `__exit__` through private functions, but calls `__enter__` itself."""
    is_standard = frame.f_globals.get("__name__") in ("contextlib", "inspect")
    return is_standard and frame.f_code.co_name.startswith("_")


_context: contextvars.ContextVar[None] = contextvars.ContextVar("tenure_caller")


class Caller:
    """The generator that has called `acquire()`, or else the thread, task or greenlet."""

    def __init__(self) -> None:
        self._generator = _generator()
        self._token = _context.set(None)

    def is_current(self) -> bool:
        generator = _generator()
        if generator or self._generator:
            return generator is self._generator
        # A token is valid only in its own context. Unlike a thread id, this also distinguishes the
        # calls that `asyncio.to_thread` runs in one thread.
        try:
            _context.reset(self._token)
        except ValueError, RuntimeError:
            return False
        self._token = _context.set(None)
        return True


def _generator() -> FrameType | None:
    """Returns the innermost running generator, unless a coroutine runs inside it."""
    frame = inspect.currentframe()
    while frame is not None and not frame.f_code.co_flags & inspect.CO_COROUTINE:
        is_generator = frame.f_code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR)
        if is_generator and frame.f_code.co_name != "<genexpr>":
            return frame
        frame = frame.f_back
    return None
