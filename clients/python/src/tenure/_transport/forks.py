"""Forks that bypass Python's hooks, as uWSGI's do by default.

After an ordinary fork, a hook in `core.py` gives the child its own request ids, connections and
background thread. Without the hooks, a child would repeat its parent's request ids, and get the
responses to another process's calls. It may also hang for good if a thread ran during the fork.

A client has none of these things before its first call. So a child may make calls only if its
parent has made none, and uWSGI's master may make none.
"""

from __future__ import annotations

import os
import sys
from typing import Any

from .errors import InvalidError

_USE_LAZY_APPS = "start uWSGI with `--lazy-apps`, or put `lazy-apps = true` into its configuration"

# The process whose calls have used the state of the clients.
_caller: int | None = None


def check_process() -> None:
    """Raises unless this process may make calls."""
    global _caller
    pid = os.getpid()
    if pid == _caller:
        return

    if _caller is not None:
        raise InvalidError(
            "this process was forked without Python's hooks after Tenure had been called, so it "
            f"would share request ids and connections. Fork with `os.fork`, or {_USE_LAZY_APPS}"
        )

    # Outside of uWSGI, a module of this name has no `worker_id`.
    uwsgi = sys.modules.get("uwsgi")
    if hasattr(uwsgi, "worker_id"):
        _check_uwsgi(uwsgi)
    _caller = pid


def _check_uwsgi(uwsgi: Any) -> None:
    if not uwsgi.has_threads:
        raise InvalidError(
            "uWSGI runs no background threads, which Tenure needs to renew its leases: "
            "start it with `--enable-threads`"
        )

    # Without a master, the process that loads the application forks the other workers.
    if uwsgi.masterpid():
        will_fork = uwsgi.masterpid() == os.getpid()
    else:
        will_fork = uwsgi.worker_id() == 0 and uwsgi.numproc > 1
    if will_fork:
        raise InvalidError(
            "Tenure is called before uWSGI forks its workers, which would then share request ids "
            f"and connections: {_USE_LAZY_APPS}"
        )


def _in_child() -> None:
    global _caller
    _caller = None


def is_inherited() -> bool:
    """Whether the clients' connections and threads belong to another process."""
    return _caller not in (None, os.getpid())


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_in_child)
