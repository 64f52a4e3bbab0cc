"""Adding a job inside the caller's database transaction, as a row of the table `tenure_outbox`.

`tenure relay` sends the row to its queue after the commit. No server sees the job while the caller
can still roll back, so this module checks more than `enqueue` does.

No database library is imported. A handle is recognized by the names of its classes.
"""

from __future__ import annotations

import contextlib
import json
import sys
import time
from collections.abc import Iterator
from datetime import datetime
from typing import Any, TypedDict, Unpack, cast

from .._leases import django_db
from .._once.keys import Id
from .._once.scope import current_work
from .._transport import traces
from .._transport.clock import Duration
from .._transport.core import Json, given, read_payload
from .._transport.errors import InvalidError
from .queues import JobOptions, check_payload_size, new_job

QUEUE_BYTES_MAX = 255
KEY_RETENTION_MS_MIN = 7 * 24 * 3600 * 1000
# The table refuses earlier times, which it takes for seconds.
SEND_AT_MS_MIN = 100_000_000_000

_RANGES = {"priority": range(-8, 8), "max_attempts": range(1, 1001)}
# By the `paramstyle` of PEP 249. The drivers with `pyformat` also accept `format`.
_PLACEHOLDERS = {"qmark": "?", "format": "%s", "pyformat": "%s", "named": ":{name}"}

# The kind of each supported handle, by the package and the name of one of its classes.
_BLOCKING = {
    "django.ConnectionProxy": "django",
    "django.BaseDatabaseWrapper": "django",
    "django.CursorWrapper": "django cursor",
    "sqlalchemy.Session": "sqlalchemy session",
    "sqlalchemy.scoped_session": "sqlalchemy session",
    "sqlalchemy.Connection": "sqlalchemy",
    "psycopg.Connection": "psycopg",
    "psycopg2.connection": "psycopg2",
    "pymysql.Connection": "pymysql",
    "MySQLdb.Connection": "MySQLdb",
    "sqlite3.Connection": "sqlite3",
    "psycopg.Cursor": "cursor",
    "psycopg2.cursor": "cursor",
    "pymysql.Cursor": "cursor",
    "MySQLdb.BaseCursor": "cursor",
    "sqlite3.Cursor": "cursor",
}
_ASYNC = {
    "sqlalchemy.AsyncSession": "sqlalchemy session",
    "sqlalchemy.async_scoped_session": "sqlalchemy session",
    "sqlalchemy.AsyncConnection": "sqlalchemy",
    "psycopg.AsyncConnection": "psycopg",
    "psycopg.AsyncCursor": "cursor",
    "asyncpg.Connection": "asyncpg",
    "asyncpg.PoolConnectionProxy": "asyncpg",
}
# The drivers whose state can be read beneath SQLAlchemy.
_DRIVERS = {**_BLOCKING, "psycopg.AsyncConnection": "psycopg", "aiosqlite.Connection": "sqlite3"}


class OutboxOptions(TypedDict, total=False):
    delay: Duration | None
    at: datetime | None
    key: Id | None
    key_retention: Duration | None
    priority: int
    group: str | None
    tenant: str | None
    max_attempts: int | None
    headers: dict[str, str] | None
    visibility: Duration | None
    retention: Duration | None
    expire_after: Duration | None


def add_to_outbox(
    tx: object, queue: str, payload: object, **options: Unpack[OutboxOptions]
) -> None:
    """Adds a job to `queue` if the database transaction of `tx` commits. This only inserts a row
    into the table `tenure_outbox`, and never commits. `tenure relay` then enqueues the job.

    tx: Django's `connection`, a `Session` or `Connection` of SQLAlchemy, or a connection or cursor
    of psycopg, psycopg2, PyMySQL, mysqlclient or sqlite3. In autocommit mode, it must have an open
    transaction, other than that of Django's `TestCase`. For asyncio, use `add_to_outbox_async`.
    payload: as in `enqueue`, but bytes must be UTF-8, and NUL is not allowed.
    options: as in `enqueue`, but without `merge_key`, `merge_until` and `on_duplicate`.
    `key_retention` must be at least 7 days. With `at` or `delay`, the row stays in the table until
    it is due, and `expire_after` counts from then.

    Raises `InvalidError` before it writes anything. Errors of the database are passed on.
    """
    if _kind(tx, _ASYNC):
        raise InvalidError(
            f"tx is a {_type_name(tx)}, which is for asyncio: "
            "use `await tenure.add_to_outbox_async(...)`"
        )

    with _new_row(queue, payload, options) as row:
        _insert(tx, row)


async def add_to_outbox_async(
    tx: object, queue: str, payload: object, **options: Unpack[OutboxOptions]
) -> None:
    """`add_to_outbox` for asyncio.

    tx: an `AsyncSession` or `AsyncConnection` of SQLAlchemy, an `AsyncConnection` or `AsyncCursor`
    of psycopg, or a connection of asyncpg.
    queue, payload, options: as in `add_to_outbox`.
    """
    if _kind(tx, _BLOCKING):
        raise InvalidError(
            f"tx is a {_type_name(tx)}, which is not for asyncio: use `tenure.add_to_outbox(...)`"
        )

    with _new_row(queue, payload, options) as row:
        await _insert_async(tx, row)


# The row.


@contextlib.contextmanager
def _new_row(queue: str, payload: object, options: OutboxOptions) -> Iterator[Json]:
    """Yields the columns of a row. The block that inserts it is the job's `send` span."""
    _check_queue(queue)
    _check_options(given(**options))
    job = new_job(payload, cast(JobOptions, options))
    if job.get("key_retention_ms", KEY_RETENTION_MS_MIN) < KEY_RETENTION_MS_MIN:
        raise InvalidError(
            "key_retention must be at least 7 days in the outbox, because the relay may send a row "
            "twice: use a longer time, or the default"
        )

    row = {"queue": queue, "payload": _take_payload(job), "job_key": job.pop("key", None)}
    if "run_at_unix_ms" in job:
        row["send_at_unix_ms"] = max(job.pop("run_at_unix_ms"), SEND_AT_MS_MIN)
    elif delay_ms := job.pop("delay_ms", 0):
        row["send_at_unix_ms"] = round(time.time() * 1000) + delay_ms

    work = current_work()
    work.check()
    if parent := work.running_job():
        if row["job_key"]:
            parent.note_keyed_call("`add_to_outbox` with a key")
        else:
            parent.note_change(f"an enqueue to `{queue}`")

    with traces.send_span(queue) as span:
        fields = span.inject(job)
        row["options"] = json.dumps(fields, separators=(",", ":")) if fields else None
        yield row


def _check_queue(queue: object) -> None:
    if not isinstance(queue, str) or not 1 <= len(queue.encode()) <= QUEUE_BYTES_MAX:
        raise InvalidError(f"the queue is {queue!r}: use a name of 1 to {QUEUE_BYTES_MAX} bytes")
    if "\0" in queue:
        raise InvalidError(f"the queue is {queue!r}: its name cannot contain NUL")


def _check_options(options: Json) -> None:
    for name in ("merge_key", "merge_until", "on_duplicate"):
        if name in options:
            raise InvalidError(
                f"{name} is not available in the outbox, because the relay may send a row twice: "
                "use `key`, or call `enqueue` after the commit"
            )
    if "at" in options and "delay" in options:
        raise InvalidError("use at or delay, not both")

    for name, allowed in _RANGES.items():
        value = options.get(name, allowed[0])
        if isinstance(value, bool) or not isinstance(value, int) or value not in allowed:
            raise InvalidError(
                f"{name} is {value!r}: use an integer from {allowed[0]} to {allowed[-1]}"
            )

    texts = {name: options.get(name, "") for name in ("group", "tenant")}
    for name, value in options.get("headers", {}).items():
        texts[f"the header `{name}`"] = value
    for label, value in texts.items():
        if not isinstance(value, str):
            raise InvalidError(f"{label} has the type {type(value).__name__}: use text")


def _take_payload(job: Json) -> str:
    """Removes the payload from a job, and returns it as text that every database can store."""
    try:
        encoded = read_payload(job, "payload")
        text = encoded.decode()
    except UnicodeError:
        raise InvalidError("the outbox needs a payload in UTF-8: encode it as base64") from None

    if "\0" in text:
        raise InvalidError("the outbox needs a payload without NUL: encode it as base64")
    check_payload_size(encoded)

    job.pop("payload", None)
    job.pop("payload_bytes", None)
    return text


def _statement(row: Json, placeholder: str) -> str:
    values = [placeholder.format(name=name, number=index + 1) for index, name in enumerate(row)]
    return f"insert into tenure_outbox ({', '.join(row)}) values ({', '.join(values)})"


# The database libraries. Each insert has its own cursor, because the caller's may have unread rows.


def _insert(tx: Any, row: Json) -> None:
    kind = _kind(tx, _BLOCKING)
    if kind is None:
        raise _unsupported(tx)

    if kind == "cursor":
        _insert(tx.connection, row)
    elif kind == "django cursor":
        _insert(tx.db, row)
    elif kind == "sqlalchemy session":
        _insert(tx.connection(), row)
    elif kind == "sqlalchemy":
        _require_transaction(_sqlalchemy_commits_at_once(tx))
        # SQLAlchemy converts named placeholders to those of its dialect.
        statement = sys.modules["sqlalchemy"].text(_statement(row, _PLACEHOLDERS["named"]))
        tx.execute(statement, row)
    else:
        _require_transaction(_commits_at_once(kind, tx))
        style = "format" if kind == "django" else sys.modules[kind].paramstyle
        with contextlib.closing(tx.cursor()) as cursor:
            cursor.execute(_statement(row, _PLACEHOLDERS[style]), list(row.values()))


async def _insert_async(tx: Any, row: Json) -> None:
    kind = _kind(tx, _ASYNC)
    if kind is None:
        raise _unsupported(tx)

    if kind == "cursor":
        await _insert_async(tx.connection, row)
    elif kind == "sqlalchemy session":
        await _insert_async(await tx.connection(), row)
    elif kind == "sqlalchemy":
        await tx.run_sync(_insert, row)
    elif kind == "asyncpg":
        _require_transaction(not tx.is_in_transaction())
        await tx.execute(_statement(row, "${number}"), *row.values())
    else:
        _require_transaction(_commits_at_once(kind, tx))
        await tx.execute(_statement(row, "%s"), list(row.values()))


def _commits_at_once(kind: str, connection: Any) -> bool:
    """Whether a connection is in autocommit mode, and reports no open transaction."""
    if kind in ("psycopg", "psycopg2"):
        is_idle = connection.info.transaction_status == 0
        return bool(connection.autocommit and is_idle)
    if kind == "pymysql":
        is_in_transaction = connection.server_status & 1
        return bool(connection.get_autocommit() and not is_in_transaction)
    if kind == "sqlite3":
        is_explicit = getattr(connection, "autocommit", None) is True  # aiosqlite lacks it.
        return (is_explicit or connection.isolation_level is None) and not connection.in_transaction
    if kind == "django":
        return django_db.would_commit_at_once(connection)
    # mysqlclient does not report transactions.
    return bool(connection.get_autocommit())


def _sqlalchemy_commits_at_once(connection: Any) -> bool:
    """Asks the driver, because SQLAlchemy reports a transaction even with `AUTOCOMMIT`."""
    # The insert would begin one too. A program may send its own `BEGIN` at this event.
    if not connection.in_transaction():
        connection.begin()

    pooled = connection.connection
    if kind := _kind(pooled.driver_connection, _DRIVERS):
        return _commits_at_once(kind, pooled.driver_connection)
    return getattr(pooled.dbapi_connection, "autocommit", None) is True


def _require_transaction(commits_at_once: bool) -> None:
    if commits_at_once:
        raise InvalidError(
            "tx is not in a transaction, so the job would not be atomic with your changes: "
            "begin one, as with Django's `transaction.atomic()`, or turn autocommit off. "
            "The transaction of Django's `TestCase` does not count"
        )


def _kind(tx: object, kinds: dict[str, str]) -> str | None:
    # Unlike `type`, `__class__` sees through the proxies of tracing libraries.
    for base in tx.__class__.__mro__:
        package = base.__module__.partition(".")[0]
        if kind := kinds.get(f"{package}.{base.__name__}"):
            return kind
    return None


def _type_name(tx: object) -> str:
    return f"`{tx.__class__.__module__}.{tx.__class__.__name__}`"


def _unsupported(tx: object) -> InvalidError:
    return InvalidError(
        f"tx is a {_type_name(tx)}: pass the connection of your transaction, not a pool or an "
        "engine. `add_to_outbox` takes Django's `connection`, a `Session` or `Connection` of "
        "SQLAlchemy, or a connection or cursor of psycopg, psycopg2, PyMySQL, mysqlclient or "
        "sqlite3. `add_to_outbox_async` takes the asyncio forms of SQLAlchemy and psycopg, or a "
        "connection of asyncpg"
    )
