"""`add_to_outbox`, with the real database libraries."""

from __future__ import annotations

import asyncio
import os
import sqlite3
import time
from contextlib import AsyncExitStack, ExitStack, closing
from datetime import datetime, timezone
from pathlib import Path
from typing import Any, Callable, Iterator, List, Tuple

import asyncpg
import django_site  # noqa: F401
import psycopg
import psycopg2
import psycopg2.pool
import pytest
import sqlalchemy
import tenure
from conftest import guard_sql
from django.db import connection, connections, transaction
from sqlalchemy.ext import asyncio as sqlalchemy_asyncio
from sqlalchemy.orm import Session, scoped_session, sessionmaker

# Contains the placeholders of all drivers.
PAYLOAD = "é 100% %s ? :queue $1 '"
NOW = datetime.now(timezone.utc)
DAY = 24 * 3600


class Database:
    """A database with an outbox."""

    def __init__(self, system: str, file: Path) -> None:
        self.system = system
        self.file = str(file)

    def connect(self, autocommit: bool = False) -> Any:
        if self.system == "postgres":
            return psycopg.connect(autocommit=autocommit)
        return sqlite3.connect(self.file, isolation_level=None if autocommit else "DEFERRED")

    def url(self, driver: str) -> str:
        if self.system == "postgres":
            return f"postgresql+{driver}://"
        return f"sqlite+{driver}:///{self.file}"

    def committed(self, columns: str = "queue, payload") -> List[Tuple[Any, ...]]:
        with closing(self.connect()) as reader:
            return list(reader.execute(f"select {columns} from tenure_outbox order by id"))


@pytest.fixture
def database(request: pytest.FixtureRequest, tmp_path: Path) -> Database:
    """SQLite, unless the test has another parameter."""
    database = Database(getattr(request, "param", "sqlite"), tmp_path / "shop.db")
    if database.system == "postgres":
        request.getfixturevalue("postgres")

    with closing(database.connect(autocommit=True)) as db:
        if database.system == "postgres":
            db.execute(guard_sql("postgres"))
        else:
            db.executescript(f"pragma synchronous = off; {guard_sql('sqlite')}")
    return database


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def tx(database: Database, stack: ExitStack) -> Any:
    return stack.enter_context(closing(database.connect()))


def not_in_a_transaction() -> Any:
    return pytest.raises(tenure.InvalidError, match="tx is not in a transaction")


def on(*cases: Tuple[str, str]) -> pytest.MarkDecorator:
    return pytest.mark.parametrize(("database", "driver"), cases, indirect=["database"])


drivers = on(("postgres", "psycopg"), ("postgres", "psycopg2"), ("sqlite", "pysqlite"))


# Handles.


def connect(database: Database, driver: str, autocommit: bool) -> Any:
    if driver != "psycopg2":
        return database.connect(autocommit)
    db = psycopg2.connect("")
    db.autocommit = autocommit
    return db


@drivers
def test_a_drivers_row_follows_the_transaction(database: Database, driver: str) -> None:
    with closing(connect(database, driver, autocommit=False)) as db:
        for tx in (db, db.cursor()):
            tenure.add_to_outbox(tx, "lost", PAYLOAD)
            db.rollback()
            tenure.add_to_outbox(tx, "kept", PAYLOAD)
            db.commit()

    assert database.committed() == [("kept", PAYLOAD)] * 2


@drivers
def test_autocommit_needs_an_open_transaction(database: Database, driver: str) -> None:
    with closing(connect(database, driver, autocommit=True)) as db:
        cursor = db.cursor()
        for tx in (db, cursor):
            with not_in_a_transaction():
                tenure.add_to_outbox(tx, "refused", "")

        cursor.execute("begin")
        tenure.add_to_outbox(db, "kept", "")
        cursor.execute("commit")

    assert database.committed() == [("kept", "")]


def test_a_cursor_keeps_its_unread_rows(tx: Any) -> None:
    cursor = tx.execute("select 1 union select 2")

    tenure.add_to_outbox(cursor, "mails", "")

    assert cursor.fetchall() == [(1,), (2,)]


@pytest.mark.parametrize("database", ["postgres", "sqlite"], indirect=True)
def test_djangos_row_follows_the_atomic_block(database: Database, stack: ExitStack) -> None:
    settings = {**connections.settings["default"], "NAME": database.file}
    if database.system == "postgres":
        settings.update(ENGINE="django.db.backends.postgresql", NAME=os.environ["PGDATABASE"])
    connections.settings["shop"] = settings
    stack.callback(connections.settings.pop, "shop")
    stack.callback(connections.__delitem__, "shop")
    db = stack.enter_context(closing(connections["shop"]))

    for tx in (db, db.cursor()):
        with not_in_a_transaction():
            tenure.add_to_outbox(tx, "refused", PAYLOAD)
        with transaction.atomic("shop"):
            tenure.add_to_outbox(tx, "lost", PAYLOAD)
            transaction.set_rollback(True, "shop")
        with transaction.atomic("shop"):
            tenure.add_to_outbox(tx, "kept", PAYLOAD)

    # This transaction belongs to another database.
    with transaction.atomic("shop"), not_in_a_transaction():
        tenure.add_to_outbox(connection, "refused", PAYLOAD)
    assert database.committed() == [("kept", PAYLOAD)] * 2


@drivers
def test_sqlalchemys_row_follows_the_transaction(database: Database, driver: str) -> None:
    engine = sqlalchemy.create_engine(database.url(driver), poolclass=sqlalchemy.NullPool)
    handles: List[Any] = [engine.connect(), Session(engine), scoped_session(sessionmaker(engine))]

    for tx in handles:
        with closing(tx):
            tenure.add_to_outbox(tx, "lost", PAYLOAD)
            tx.rollback()
            tenure.add_to_outbox(tx, "kept", PAYLOAD)
            tx.commit()

    autocommit = engine.execution_options(isolation_level="AUTOCOMMIT")
    with autocommit.begin() as tx, not_in_a_transaction():
        tenure.add_to_outbox(tx, "refused", PAYLOAD)
    assert database.committed() == [("kept", PAYLOAD)] * 3


def test_sqlalchemy_may_send_its_own_begin_to_sqlite(database: Database) -> None:
    options = {"isolation_level": None}
    engine = sqlalchemy.create_engine(database.url("pysqlite"), connect_args=options)
    sqlalchemy.event.listen(engine, "begin", lambda tx: tx.exec_driver_sql("begin"))

    with engine.connect() as tx:
        tenure.add_to_outbox(tx, "kept", "")
        tx.commit()
    engine.dispose()

    assert database.committed() == [("kept", "")]


@on(("postgres", "psycopg"), ("postgres", "asyncpg"), ("sqlite", "aiosqlite"))
def test_async_sqlalchemys_row_follows_the_transaction(database: Database, driver: str) -> None:
    url = database.url(driver)
    engine = sqlalchemy_asyncio.create_async_engine(url, poolclass=sqlalchemy.NullPool)
    sessions = sqlalchemy_asyncio.async_sessionmaker(engine)
    scoped = sqlalchemy_asyncio.async_scoped_session(sessions, asyncio.current_task)

    async def test() -> None:
        handles: List[Any] = [await engine.connect(), sessions(), scoped]
        for tx in handles:
            with pytest.raises(tenure.InvalidError, match=r"await tenure\.add_to_outbox_async"):
                tenure.add_to_outbox(tx, "refused", PAYLOAD)
            await tenure.add_to_outbox_async(tx, "lost", PAYLOAD)
            await tx.rollback()
            await tenure.add_to_outbox_async(tx, "kept", PAYLOAD)
            await tx.commit()
            await tx.close()

        async with engine.execution_options(isolation_level="AUTOCOMMIT").begin() as tx:
            with not_in_a_transaction():
                await tenure.add_to_outbox_async(tx, "refused", PAYLOAD)

    asyncio.run(test())
    assert database.committed() == [("kept", PAYLOAD)] * 3


@on(("postgres", "psycopg"), ("postgres", "asyncpg"))
def test_an_async_drivers_row_follows_the_transaction(database: Database, driver: str) -> None:
    async def check(db: Any, tx: Any) -> None:
        with not_in_a_transaction():
            await tenure.add_to_outbox_async(tx, "refused", PAYLOAD)
        with pytest.raises(ZeroDivisionError):
            async with db.transaction():
                await tenure.add_to_outbox_async(tx, "lost", PAYLOAD)
                raise ZeroDivisionError
        async with db.transaction():
            with pytest.raises(tenure.InvalidError, match=r"await tenure\.add_to_outbox_async"):
                tenure.add_to_outbox(tx, "refused", PAYLOAD)
            await tenure.add_to_outbox_async(tx, "kept", PAYLOAD, key=7, delay=60, priority=1)

    async def test_psycopg() -> None:
        async with await psycopg.AsyncConnection.connect(autocommit=True) as db:
            await check(db, db)
            await check(db, db.cursor())

    async def test_asyncpg() -> None:
        async with AsyncExitStack() as stack:
            db = await asyncpg.connect()
            stack.push_async_callback(db.close)
            await check(db, db)

            pool = await stack.enter_async_context(asyncpg.create_pool(min_size=1))
            pooled = await stack.enter_async_context(pool.acquire())
            await check(pooled, pooled)
            with pytest.raises(tenure.InvalidError, match="not a pool"):
                await tenure.add_to_outbox_async(pool, "refused", PAYLOAD)

    asyncio.run(test_psycopg() if driver == "psycopg" else test_asyncpg())
    assert database.committed() == [("kept", PAYLOAD)] * 2


def test_the_async_call_refuses_a_blocking_handle(tx: Any) -> None:
    with pytest.raises(tenure.InvalidError, match=r"use `tenure\.add_to_outbox\("):
        asyncio.run(tenure.add_to_outbox_async(tx, "mails", ""))


@pytest.mark.parametrize(
    "make",
    [
        lambda: None,
        lambda: connections,
        lambda: sqlalchemy.create_engine("sqlite://"),
        lambda: psycopg2.pool.SimpleConnectionPool(0, 1),
    ],
)
def test_another_handle_is_refused_with_the_supported_kinds(make: Callable[[], object]) -> None:
    with pytest.raises(tenure.InvalidError, match=r"not a pool.*Django.*sqlite3.*asyncpg"):
        tenure.add_to_outbox(make(), "mails", "")


# Rows.


def test_a_plain_job_has_no_key_and_no_options(database: Database, tx: Any) -> None:
    for payload in ("é", "é".encode(), {"to": "\0"}, "x" * 256 * 1024):
        tenure.add_to_outbox(tx, "mails", payload, delay=0, key=None)
    tx.commit()

    payloads = ["é", "é", '{"to":"\\u0000"}', "x" * 256 * 1024]
    assert database.committed("payload, job_key, options") == [(p, None, None) for p in payloads]


def test_the_time_of_a_job_is_a_column(
    database: Database, tx: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(time, "time", lambda: 2e9)

    tenure.add_to_outbox(tx, "mails", "", delay=800 * DAY)
    tenure.add_to_outbox(tx, "mails", "", at=datetime.fromtimestamp(3e9, timezone.utc))
    tenure.add_to_outbox(tx, "mails", "", at=datetime.fromtimestamp(0, timezone.utc))
    tx.commit()

    times = [(2e9 + 800 * DAY) * 1000, 3e12, 1e11]
    assert database.committed("send_at_unix_ms, options") == [(ms, None) for ms in times]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"queue": ""}, "1 to 255 bytes"),
        ({"queue": "é" * 128}, "1 to 255 bytes"),
        ({"queue": "a\0"}, "NUL"),
        ({"payload": b"\xff"}, "UTF-8"),
        ({"payload": "\ud800"}, "UTF-8"),
        ({"payload": "a\0"}, "NUL"),
        ({"payload": "é" * (128 * 1024 + 1)}, "256 KiB"),
        ({"payload": object()}, "JSON value"),
        ({"merge_key": "index"}, "merge_key is not available"),
        ({"merge_until": "done"}, "merge_until is not available"),
        ({"key": 1, "on_duplicate": "return"}, "on_duplicate is not available"),
        ({"key": 1, "key_retention": 7 * DAY - 1}, "at least 7 days"),
        ({"key": "order-None"}, "a value is missing"),
        ({"at": NOW, "delay": 0}, "not both"),
        ({"at": NOW.replace(tzinfo=None)}, "time zone"),
        ({"priority": -9}, "from -8 to 7"),
        ({"priority": 8}, "from -8 to 7"),
        ({"priority": 1.0}, "from -8 to 7"),
        ({"max_attempts": 0}, "from 1 to 1000"),
        ({"max_attempts": 1001}, "from 1 to 1000"),
        ({"tenant": 42}, "tenant has the type int"),
        ({"headers": {"order": 42}}, "`order` has the type int"),
    ],
)
def test_a_bad_job_is_refused_before_the_database_is_used(arguments: Any, message: str) -> None:
    closed = sqlite3.connect(":memory:")
    closed.close()

    with pytest.raises(tenure.InvalidError, match=message):
        tenure.add_to_outbox(closed, **{"queue": "mails", "payload": "", **arguments})
