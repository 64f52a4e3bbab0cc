"""Locks, `once` and workers in a program that uses Django's database."""

import asyncio
import threading
import unittest
from collections.abc import Callable, Iterator
from typing import Any

import django.test
import django_site  # noqa: F401
import pytest
import tenure
from asgiref.sync import sync_to_async
from conftest import Server
from django.db import connection, connections, transaction
from patience import LONG, SOON


@pytest.fixture(params=["lock", "leader", "once", "enqueue", "transaction"])
def use(request: pytest.FixtureRequest, client: tenure.Client, name: str) -> Callable[..., None]:
    """Runs a transaction under a lock, as the work of `once`, or after adding a job."""
    work = transaction.atomic(lambda _: None)

    def use(**options: Any) -> None:
        if request.param == "once":
            assert client.once(name, work, scope="test", ttl=LONG, **options).ran
        elif request.param == "enqueue":
            client.enqueue(name, "", **options)
        elif request.param == "transaction":
            client.transaction(tenure.Transaction().enqueue(name, ""), **options)
        else:
            with getattr(client, request.param)(name, ttl=LONG, **options) as held:
                work(held)

    return use


@pytest.fixture
def second_database() -> Iterator[None]:
    connections.settings["second"] = dict(connections.settings["default"])
    yield
    connections["second"].close()
    del connections["second"], connections.settings["second"]


@pytest.mark.parametrize("alias", ["default", "second"])
def test_a_start_inside_a_transaction_is_refused(
    use: Callable[..., None], alias: str, second_database: None
) -> None:
    with transaction.atomic(alias):
        with pytest.raises(
            tenure.InvalidError, match=f"transaction of Django's database `{alias}`"
        ):
            use()
        assert not transaction.get_rollback(alias)
        transaction.on_commit(use, alias)


def test_a_refused_enqueue_adds_no_job_and_shows_what_does(
    client: tenure.Client, name: str
) -> None:
    with transaction.atomic():
        with pytest.raises(tenure.InvalidError, match=r"add_to_outbox.*on_commit"):
            client.enqueue(name, "", key=1)
        with pytest.raises(tenure.NotFoundError):
            client.job(queue=name, key=1).status()
        transaction.on_commit(lambda: client.enqueue(name, "", key=1))

    assert client.job(queue=name, key=1).status().state == "ready"


def test_a_bulk_enqueue_in_a_transaction_must_be_allowed(client: tenure.Client, name: str) -> None:
    jobs = [tenure.NewJob("", key=1)]

    with transaction.atomic():
        with pytest.raises(tenure.InvalidError, match="add_to_outbox"):
            client.enqueue_many(name, jobs)
        [job] = client.enqueue_many(name, jobs, allow_transaction=True)

    assert not job.duplicate


def test_a_manual_transaction_is_refused(use: Callable[..., None]) -> None:
    transaction.set_autocommit(False)
    try:
        with pytest.raises(tenure.InvalidError, match="transaction"):
            use()
    finally:
        transaction.set_autocommit(True)


def test_a_transaction_can_be_allowed(
    use: Callable[..., None], caplog: pytest.LogCaptureFixture
) -> None:
    with transaction.atomic():
        use(allow_transaction=True)
    assert "transaction" not in caplog.text


def test_a_test_case_behaves_like_production(use: Callable[..., None]) -> None:
    class Case(django.test.TestCase):  # type: ignore[misc]
        def test(self) -> None:
            with self.assertRaises(tenure.InvalidError), transaction.atomic():
                use()
            use()

    result = unittest.TestSuite([Case("test")]).run(unittest.TestResult())
    assert (result.testsRun, result.errors, result.failures) == (1, [], [])


def test_a_release_inside_a_later_transaction_warns(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    with client.lock(name, ttl=LONG) as held, transaction.atomic():
        held.release()
    assert f"`{name}` is released before the open transaction" in caplog.text


@pytest.mark.parametrize("max_age", [0, None])
@pytest.mark.parametrize("is_async", [False, True])
def test_a_job_does_not_inherit_a_broken_connection(
    server: Server,
    client: tenure.Client,
    name: str,
    is_async: bool,
    max_age: int | None,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(connections.settings["default"], "CONN_MAX_AGE", max_age)
    drivers: list[object] = []
    workers: list[Any] = []

    def handle(job: tenure.Job) -> None:
        if job.text == "last":
            workers[0].stop()
        connection.cursor().execute("select 1")
        drivers.append(connection.connection)
        if job.text == "breaks":
            connection.connection.close()

    async def run_async() -> None:
        async with tenure.AsyncClient(server.address) as mine:
            workers.append(mine.worker(name, sync_to_async(handle), visibility=LONG))
            await workers[0].run()

    for text in ("breaks", "next", "last"):
        client.enqueue(name, text, max_attempts=1)
    if is_async:
        asyncio.run(run_async())
    else:
        workers.append(client.worker(name, handle, visibility=LONG))
        workers[0].run()
    assert len(drivers) == 3
    assert (drivers[1] is drivers[2]) == (is_async or max_age is None)


def test_a_stopped_worker_has_closed_its_connections(
    client: tenure.Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(connections.settings["default"], "CONN_MAX_AGE", None)
    all_running = threading.Barrier(3, lambda: worker.stop(), SOON)
    databases: list[Any] = []

    def handle(job: tenure.Job) -> None:
        connection.cursor().execute("select 1")
        databases.append(connections["default"])
        all_running.wait()

    for _ in range(3):
        client.enqueue(name, "")
    worker = client.worker(name, handle, concurrency=3, visibility=LONG)
    worker.run()

    assert [database.connection for database in databases] == [None] * 3
