"""Django's database connections, as far as locks, `once`, jobs and workers depend on them.

A lock that ends before the commit lets the next holder read old data, and a `once` stays done after
a rollback. Neither can wait for the end of the transaction: Django does not report rollbacks, and a
second use of the same name in the transaction would wait for itself. So both refuse to start inside
a transaction, like Django's own `atomic(durable=True)`. So does `enqueue`, whose job would not be
rolled back.

Connections belong to a thread. Django is never imported unless the program already uses it.
"""

from __future__ import annotations

import contextlib
import logging
import sys
from typing import Any

from .._transport.errors import InvalidError

log = logging.getLogger("tenure")


def uses_django() -> bool:
    is_imported = hasattr(sys.modules.get("django.db"), "close_old_connections")
    return is_imported and bool(sys.modules["django.conf"].settings.configured)


def refuse_transaction(call: str, name: str, danger: str) -> None:
    alias = open_transaction()
    if alias is not None:
        raise InvalidError(
            f"{call} `{name}` would end before the open transaction of Django's database "
            f"`{alias}`, so {danger}. Move `transaction.atomic()` inside it; with ATOMIC_REQUESTS, "
            "also mark the view with `@transaction.non_atomic_requests`. If it does not protect "
            "data in that database, pass `allow_transaction=True`"
        )


def refuse_enqueue(queue: str) -> None:
    alias = open_transaction()
    if alias is not None:
        raise InvalidError(
            f"the job for `{queue}` is not part of the open transaction of Django's database "
            f"`{alias}`, so it could run before the commit, or after a rollback. Use "
            "`tenure.add_to_outbox(connection, ...)`, or, if a crash may lose the job, "
            "`transaction.on_commit(lambda: tenure.enqueue(...))`. If the job does not depend on "
            "that database, pass `allow_transaction=True`"
        )


def open_transaction() -> str | None:
    """Returns the alias of a database with an open transaction, except that of a `TestCase`."""
    return next((one.alias for one in _connected() if _has_transaction(one)), None)


def would_commit_at_once(database: Any) -> bool:
    """Whether a write would commit at once, were it not for the transaction of a `TestCase`."""
    # Django turns autocommit off inside `atomic`.
    if database.get_autocommit():
        return True

    # Before Django 4.1, a `TestCase` also hides the program's own `atomic`.
    can_tell = sys.modules["django"].VERSION >= (4, 1)
    return can_tell and database.settings_dict["AUTOCOMMIT"] and not _has_transaction(database)


def close_old() -> None:
    """Does what Django does before and after each request."""
    if uses_django():
        try:
            sys.modules["django.db"].close_old_connections()
        except Exception:
            log.warning("a database connection cannot be closed", exc_info=True)


def close_all() -> None:
    """Closes the connections of a thread that ends. Django leaves them to the garbage collector."""
    for database in _connected():
        with contextlib.suppress(Exception):
            database.close()


def close_broken() -> None:
    """Closes the connections that no longer work. Django reopens them at the next query."""
    for database in _connected():
        if not _is_atomic(database) and not _works(database):
            with contextlib.suppress(Exception):
                database.close()


async def close_broken_async() -> None:
    """Runs `close_broken` in the thread of Django's asynchronous queries."""
    from asgiref.sync import sync_to_async

    await sync_to_async(close_broken)()


def _connected() -> list[Any]:
    if not uses_django():
        return []
    django = sys.modules["django"]
    options = {"initialized_only": True} if django.VERSION >= (4, 1) else {}
    databases = sys.modules["django.db"].connections.all(**options)
    return [one for one in databases if one.connection is not None]


def _works(database: Any) -> bool:
    try:
        with database.cursor():
            return bool(database.is_usable())
    except Exception:
        return False


def _is_atomic(database: Any) -> bool:
    from django.db import transaction

    try:
        transaction.get_rollback(database.alias)
    except transaction.TransactionManagementError:
        return False
    return True


def _has_transaction(database: Any) -> bool:
    from django.core.exceptions import SynchronousOnlyOperation
    from django.db import transaction

    try:
        if not _is_atomic(database):
            return not transaction.get_autocommit(database.alias)
        # Django allows this only directly inside a `TestCase`. It sends no query.
        with transaction.atomic(database.alias, savepoint=False, durable=True):
            return False
    except SynchronousOnlyOperation:
        return False  # Code on an event loop cannot use this connection.
    except RuntimeError:
        return True
