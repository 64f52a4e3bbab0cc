"""Context variables that a new thread does not inherit.

In free-threaded builds, and with `-X thread_inherit_context=1`, a thread starts with a copy of its
creator's context. A pool's thread would keep the request, job or lock under which it happened to
start, and all later customers would get the first one's effect key.

Inside a thread, a copy of an inherited context looks like one that the program has passed on. So
where threads inherit, `Thread.start` is wrapped to reset these variables. Other libraries'
variables are still inherited, and `Thread(context=...)` and `Context.run` pass on everything.
"""

from __future__ import annotations

import functools
import sys
import threading
from contextvars import ContextVar, copy_context
from typing import Any

_defaults: dict[ContextVar[Any], object] = {}


def uninherited_variable[T](name: str, default: T) -> ContextVar[T]:
    """Returns a variable that has its default in a thread that was not given a context."""
    variable = ContextVar(name, default=default)
    _defaults[variable] = default
    return variable


def _wrap_thread_start() -> None:
    original = threading.Thread.start

    @functools.wraps(original)
    def start(thread: threading.Thread) -> None:
        context = copy_context()
        for variable, default in _defaults.copy().items():
            context.run(variable.set, default)
        context.run(original, thread)

    threading.Thread.start = start  # type: ignore[method-assign, assignment]


if sys.flags.thread_inherit_context:
    _wrap_thread_start()
