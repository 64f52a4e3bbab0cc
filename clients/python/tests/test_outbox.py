"""`add_to_outbox`, with the real database libraries."""

import asyncio
import json
import math
import sqlite3
import time
import unittest
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, closing, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import asyncpg
import django_site  # noqa: F401
import psycopg
import psycopg2
import psycopg2.pool
import pytest
import sqlalchemy
import tenure
from conftest import Programs, guard_sql
from django.db import connection, connections, transaction
from django.test import TestCase, TransactionTestCase
from pages import OUTBOX, run_example
from patience import LONG, SOON, until
from sqlalchemy.ext import asyncio as sqlalchemy_asyncio
from sqlalchemy.orm import DeclarativeBase, Session, mapped_column, scoped_session, sessionmaker
from tenure._transport.durations import FOREVER_MS
from test_queue import both_workers, read_job, working
from test_steps import outcome
from test_traces import Traces, remote, traces  # noqa: F401

# Contains the placeholders of all drivers.
PAYLOAD = "é 100% %s ? :queue $1 '"
NOW = datetime.now(UTC)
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

    def relay_url(self) -> str:
        if self.system == "postgres":
            return "postgres:///postgres"
        return f"sqlite://{self.file}"

    def committed(self, columns: str = "queue, payload") -> list[tuple[Any, ...]]:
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


def on(*cases: tuple[str, str]) -> pytest.MarkDecorator:
    return pytest.mark.parametrize(("database", "driver"), cases, indirect=["database"])


both_databases = pytest.mark.parametrize("database", ["postgres", "sqlite"], indirect=True)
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


def connect_django(database: Database, stack: ExitStack) -> Any:
    """Returns Django's connection to this database, whose alias is `shop`."""
    settings = {**connections.settings["default"], "NAME": database.file}
    if database.system == "postgres":
        settings.update(ENGINE="django.db.backends.postgresql", NAME="postgres")
    connections.settings["shop"] = settings
    stack.callback(connections.settings.pop, "shop")
    stack.callback(connections.__delitem__, "shop")
    return stack.enter_context(closing(connections["shop"]))


@both_databases
def test_djangos_row_follows_the_atomic_block(database: Database, stack: ExitStack) -> None:
    db = connect_django(database, stack)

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


@both_databases
@pytest.mark.parametrize("base", [TestCase, TransactionTestCase])
def test_djangos_tests_need_an_atomic_block_too(
    database: Database, stack: ExitStack, base: Any
) -> None:
    db = connect_django(database, stack)

    class Case(base):  # type: ignore[misc]
        databases = frozenset(["shop"])

        def test(self) -> None:
            with not_in_a_transaction():
                tenure.add_to_outbox(db, "refused", PAYLOAD)
            with transaction.atomic("shop"):
                tenure.add_to_outbox(db, "accepted", PAYLOAD)

    result = unittest.TestSuite([Case("test")]).run(unittest.TestResult())

    assert (result.testsRun, result.errors, result.failures) == (1, [], [])


@drivers
def test_sqlalchemys_row_follows_the_transaction(database: Database, driver: str) -> None:
    engine = sqlalchemy.create_engine(database.url(driver), poolclass=sqlalchemy.NullPool)
    handles: list[Any] = [engine.connect(), Session(engine), scoped_session(sessionmaker(engine))]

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
        handles: list[Any] = [await engine.connect(), sessions(), scoped]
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
    tenure.add_to_outbox(tx, "mails", "", at=datetime.fromtimestamp(3e9, UTC))
    tenure.add_to_outbox(tx, "mails", "", at=datetime.fromtimestamp(0, UTC))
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


# Through the relay.


@both_databases
def test_a_job_arrives_with_its_options_and_its_trace(
    database: Database,
    tx: Any,
    programs: Programs,
    client: tenure.Client,
    name: str,
    traces: Traces,  # noqa: F811
) -> None:
    plain: Any = {"priority": -3, "group": "g", "tenant": "t", "headers": {"é": "1"}}
    limits: Any = {"visibility": LONG, "retention": DAY, "expire_after": 2 * DAY}
    with remote({"vendor": "1"}):
        tenure.add_to_outbox(
            tx, name, PAYLOAD, key=name, key_retention=math.inf, max_attempts=1, **plain, **limits
        )
    tenure.add_to_outbox(tx, name, "later", delay=400 * DAY)
    tx.commit()
    options = json.loads(database.committed("options")[0][0])
    jobs: list[tenure.Job] = []

    def handle(job: tenure.Job) -> None:
        jobs.append(job)
        raise RuntimeError("the only attempt fails")

    programs.start_relay(database.relay_url())
    with working(name, handle, is_async=False):
        until(lambda: jobs or database.committed("refused")[0][0], "the job")
        assert jobs, database.committed("refused")
        with pytest.raises(tenure.JobFailedError):
            client.job(jobs[0].id).result(wait=SOON)

    expected = {"key": name, "payload": PAYLOAD, "attempt": 1, "tracestate": "vendor=1", **plain}
    stored = read_job(client, jobs[0].id)
    assert {field: stored[field] for field in expected} == expected

    # The API does not show these of a job, but the relay refuses a field that it does not know.
    assert {field: ms for field, ms in options.items() if field.endswith("_ms")} == {
        "visibility_ms": LONG * 1000,
        "retention_ms": DAY * 1000,
        "ttl_ms": 2 * DAY * 1000,
        "key_retention_ms": FOREVER_MS,
    }

    send, _ = traces.named(f"send {name}")
    [process] = traces.named(f"process {name}")
    assert (process.context.trace_id, process.parent.span_id) == (1, send.context.span_id)
    until(lambda: database.committed("payload, refused") == [("later", None)], "the deletion")


# Inside a job.


@both_workers
def test_an_ended_attempt_cannot_add_a_job(
    database: Database, client: tenure.Client, name: str, is_async: bool
) -> None:
    refusals: list[str] = []

    def fail(step: tenure.Attempt) -> None:
        raise TimeoutError

    def handle(job: tenure.Job) -> None:
        with suppress(tenure.AttemptEnded):
            job.step("charge", fail)
        with closing(database.connect()) as tx, pytest.raises(tenure.AttemptEnded):
            tenure.add_to_outbox(tx, "mails", "")
        refusals.append(job.id)

    async def handle_async(job: Any) -> None:
        with suppress(tenure.AttemptEnded):
            await job.step("charge", fail)
        with pytest.raises(tenure.AttemptEnded):
            await tenure.add_to_outbox_async(sqlalchemy_asyncio.AsyncSession(), "mails", "")
        refusals.append(job.id)

    with working(name, handle_async if is_async else handle, is_async):
        client.enqueue(name, "", max_attempts=1)
        until(lambda: refusals, "the refusal")


def test_a_keyed_row_counts_before_a_wait(
    database: Database, client: tenure.Client, name: str
) -> None:
    def add(**options: Any) -> None:
        with closing(database.connect()) as tx:
            tenure.add_to_outbox(tx, "mails", "", **options)

    def handle(job: tenure.Job) -> None:
        job.step("inside", lambda step: add(key=1))
        job.sleep("allowed", 0)
        add(key=1)
        job.sleep("refused", 0)

    with pytest.raises(tenure.JobFailedError, match="`refused` follows `add_to_outbox` with a key"):
        outcome(client, name, handle)


# The guide. `test_django.py` runs its example for Django.


@pytest.mark.parametrize("database", ["postgres"], indirect=True)
def test_the_examples_in_the_guide_add_their_jobs(database: Database, tx: Any) -> None:
    class Base(DeclarativeBase):
        pass

    class Order(Base):
        __tablename__ = "orders"
        id = mapped_column(sqlalchemy.Integer, primary_key=True)
        email = mapped_column(sqlalchemy.Text)

    async def place_with_asyncpg() -> None:
        async with asyncpg.create_pool(min_size=1) as pool:
            await run_example(OUTBOX, "pool.acquire")["place_order"](pool, "cy")

    engine = sqlalchemy.create_engine(database.url("psycopg"), poolclass=sqlalchemy.NullPool)
    Base.metadata.create_all(engine)

    run_example(OUTBOX, "Session(engine)", Order=Order)["place_order"](engine, "ada")
    run_example(OUTBOX, "fetchone")["place_order"](tx, "bob")
    asyncio.run(place_with_asyncpg())

    assert database.committed("job_key, payload") == [(None, f'{{"order":{n}}}') for n in "123"]
