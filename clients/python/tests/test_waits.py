"""Handles, waits and sleeps. The conformance scenarios have the rules that all clients share."""

import asyncio
import contextlib
import itertools
import math
import sqlite3
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
from conftest import Network, guard_sql, publish
from patience import LONG, SOON, skip, until
from tenure import testing
from tenure._jobs import attempt
from test_queue import await_state, both_workers, read_job, working
from test_steps import outcome


def test_waiting_for_a_result_does_not_poll(
    client: tenure.Client, name: str, network: Network
) -> None:
    job = client.enqueue(name, "", key=1)
    with working(name, lambda job: until(lambda: network.calls("jobs:get")), False):
        job.result(wait=SOON)
    assert network.calls("jobs:get") == ["jobs:get"]


def test_waits_for_results_beyond_the_limit_poll(
    client: tenure.Client, name: str, network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure._jobs.handles.OPEN_READS_MAX", 2, raising=False)
    monkeypatch.setattr("tenure._jobs.handles.RESULT_WAIT_MAX", SOON)
    ids = [client.enqueue(name, "").id for _ in range(5)]

    async def wait_for_last() -> None:
        async with tenure.AsyncClient() as other:
            waits = [asyncio.create_task(other.job(id).result(wait=LONG)) for id in ids]
            await asyncio.to_thread(until, lambda: len(network.calls("jobs:get")) >= len(ids))
            await other.job(ids[-1]).cancel()
            with pytest.raises(tenure.JobFailedError):
                await waits[-1]

            for wait in waits:
                wait.cancel()
            await asyncio.wait(waits)

    asyncio.run(wait_for_last())
    reads = [request for request in network.requests if request.url.endswith("jobs:get")]
    assert sum(not read.may_join for read in reads[: len(ids)]) == 2


def test_a_handle_knows_the_state_when_only_the_key_is_kept(
    client: tenure.Client, name: str
) -> None:
    job = client.enqueue(name, "", key=1, retention=0.001)
    with working(name, lambda job: None, False):
        until(lambda: job.status() == tenure.JobStatus(job.id, name, "1", "done"), "the deletion")

    assert (job.cancel(), job.run_now()) == ("done", False)
    with pytest.raises(tenure.NotRetainedError):
        job.send("paid")


def test_an_equal_value_is_a_repeat(client: tenure.Client, name: str) -> None:
    job = client.enqueue(name, "")
    assert job.send("paid", {"a": 1, "b": 2}) == "stored"
    assert job.send("paid", {"b": 2.0, "a": 1}) == "repeat"


def test_a_value_must_be_json_and_not_none(client: tenure.Client) -> None:
    for value in (None, b"{}", math.nan, object()):
        with pytest.raises(tenure.InvalidError):
            client.job("1-0").send("paid", value)


def test_long_progress_is_cut_between_characters(client: tenure.Client, name: str) -> None:
    def handle(job: tenure.Job) -> int:
        job.report_progress("€" * 6000)
        return len(until(lambda: client.job(job.id).status().progress))

    assert outcome(client, name, handle) == 16384 // 3


@pytest.mark.parametrize("ending", ["none", "release", "end of session"])
def test_a_lock_without_a_block_counts_until_it_is_released(
    client: tenure.Client, name: str, ending: str
) -> None:
    def handle(job: tenure.Job) -> None:
        session = client.session(LONG)
        held = client.lock(name, session=session).acquire()
        if ending == "release":
            held.release()
        if ending == "end of session":
            session.end()
        job.wait("paid", 0)

    refusal = pytest.raises(tenure.JobFailedError, match="holds a lock")
    with refusal if ending == "none" else contextlib.nullcontext():
        outcome(client, name, handle)


def test_a_keyed_job_in_a_transaction_counts_before_a_wait(
    client: tenure.Client, name: str
) -> None:
    def handle(job: tenure.Job) -> None:
        client.transaction(tenure.Transaction().enqueue(f"{name}-mails", "", key=1))
        job.sleep("refused", 0)

    with pytest.raises(tenure.JobFailedError, match="`refused` follows `enqueue` with a key"):
        outcome(client, name, handle)


def add_to_outbox(queue: str) -> None:
    with contextlib.closing(sqlite3.connect(":memory:")) as db:
        db.executescript(guard_sql("sqlite"))
        tenure.add_to_outbox(db, queue, "")


CHANGES: dict[str, Callable[[tenure.Client, str], object]] = {
    "enqueue": lambda client, name: client.enqueue(name, ""),
    "merge key": lambda client, name: client.enqueue(name, "", merge_key=1),
    "outbox": lambda client, name: add_to_outbox(name),
    "add": lambda client, name: client.counter(name).add(),
    "set": lambda client, name: client.counter(name).set(1),
    "update": lambda client, name: client.update(name, lambda text: (text or "") + "x"),
    "next": lambda client, name: client.next(name),
    "restock": lambda client, name: client.pool(name).restock(1),
    "confirm": lambda client, name: client.reserve(name, ttl=LONG).confirm(),
    "schedule": lambda client, name: client.schedule(name).run(),
    "plain call": lambda client, name: publish(client, name, "1"),
    "job in a transaction": lambda c, name: c.transaction(tenure.Transaction().enqueue(name, "")),
    "add in a transaction": lambda c, name: c.transaction(tenure.Transaction().add(name)),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_wait_does_not_begin_after_a_change_outside_of_steps(
    client: tenure.Client, name: str, change: str
) -> None:
    target = f"{name}-target"
    client.pool(target).create(2)
    client.schedule(target).put("0 3 1 1 *", target)

    def handle(job: tenure.Job) -> None:
        job.step("change", lambda step: CHANGES[change](client, target) and None, ttl=LONG)
        job.sleep("allowed", 0)
        CHANGES[change](client, target)
        job.sleep("refused", LONG)

    problem = f"`refused` follows .* `{target}` outside of a step"
    with pytest.raises(tenure.JobFailedError, match=problem) as failure:
        outcome(client, name, handle, attempts=5)
    assert [wait["name"] for wait in read_job(client, failure.value.id)["waits"]] == ["allowed"]


def test_a_sleep_that_has_begun_outlasts_a_change_before_it(
    client: tenure.Client, name: str
) -> None:
    """Such a job began its sleep under an earlier release."""
    deliveries = itertools.count()

    def handle(job: tenure.Job) -> str:
        if next(deliveries):
            client.counter(name).add()
        job.sleep("trial", LONG)
        return "ended"

    job = client.enqueue(name, "")
    with working(name, handle, False):
        until(lambda: job.status().state == "sleeping")
        job.run_now()
        assert job.result(wait=SOON) == "ended"


def test_a_dropped_value_is_logged_and_shown(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    job = client.enqueue(name, "", key=1)

    outcomes = [job.send("status", value) for value in ("failed", "failed", "paid")]
    job.cancel()
    outcomes.append(client.job(job.id).send("refund"))

    assert outcomes == ["stored", "repeat", "conflict", "too-late"]
    assert caplog.messages == [
        f"the value `status` for job {job.id} (key `1`) is dropped: conflict",
        f"the value `refund` for job {job.id} is dropped: too-late",
    ]
    dropped = [(one.name, one.outcome, one.value) for one in job.status().dropped_values]
    assert dropped == [("status", "conflict", '"paid"'), ("refund", "too-late", "true")]


def test_a_once_cannot_begin_during_the_request_of_a_wait(client: tenure.Client, name: str) -> None:
    ask = Mock()

    async def handle(job: tenure.Job) -> None:
        asking = asyncio.ensure_future(tenure.AsyncClient().once(name, ask, scope="test"))
        try:
            await job.wait("approval", 0)
            ask()
        finally:
            await asking

    with pytest.raises(tenure.JobFailedError, match="`approval` runs beside the `once`"):
        outcome(client, name, handle, is_async=True)
    ask.assert_not_called()


def test_only_another_branch_is_reported_after_a_suspension(
    client: tenure.Client, name: str
) -> None:
    def handle(job: tenure.Job) -> None:
        try:
            job.wait("paid", LONG)
        finally:
            jobs.append(job)
            job.step("cleanup", print)

    jobs: list[tenure.Job] = []
    errors: list[str] = []
    with working(name, handle, False, on_error=lambda error, job: errors.append(str(error))):
        await_state(client, client.enqueue(name, "").id, "waiting")
        with pytest.raises(tenure.AttemptEnded):
            jobs[0].step("ask", print)

    [error] = errors
    assert "`ask` was called after its job was suspended for the wait `paid`" in error


def test_a_sleep_that_is_not_awaited_fails_the_job(client: tenure.Client, name: str) -> None:
    with pytest.raises(tenure.JobFailedError, match="the sleep `pause` has not run: await it"):
        outcome(client, name, lambda job: job.sleep("pause", LONG).close(), is_async=True)


@pytest.mark.parametrize("is_tested", [False, True])
def test_a_forgotten_await_is_found_before_the_next_effect(
    client: tenure.Client, name: str, is_tested: bool
) -> None:
    ship = Mock()

    async def handle(job: tenure.Job) -> None:
        with contextlib.closing(job.wait("paid", LONG)) as paid:
            if is_tested and paid:
                ship()
            await job.step("ship", ship)

    with pytest.raises(tenure.JobFailedError, match="await it where") as failure:
        outcome(client, name, handle, is_async=True, attempts=5)

    dead = read_job(client, failure.value.id)
    assert (dead["attempt"], dead["steps"], ship.called) == (1, [], False)


def test_a_wait_in_another_task_is_refused(client: tenure.Client, name: str) -> None:
    with pytest.raises(tenure.JobFailedError, match="own task") as failure:
        outcome(client, name, lambda job: asyncio.create_task(job.wait("paid", 0)), is_async=True)

    assert "asyncio.timeout" not in failure.value.last_error


def in_thread(function: Callable[[], object]) -> None:
    with ThreadPoolExecutor(1) as threads:
        threads.submit(function).result()


@pytest.mark.parametrize("call", [lambda function: function(), in_thread])
def test_a_wait_inside_a_step_never_frees_its_key(
    client: tenure.Client, name: str, call: Any
) -> None:
    def work(job: tenure.Job) -> None:
        with contextlib.suppress(BaseException):
            call(lambda: job.wait("paid", LONG))
        raise tenure.RetryableError

    with pytest.raises(tenure.JobFailedError, match="one at a time") as failure:
        outcome(client, name, lambda job: job.step("a", lambda step: work(job)), attempts=5)

    dead = read_job(client, failure.value.id)
    assert (dead["attempt"], dead["steps"][0]["state"]) == (1, "needs-reconcile")


def test_a_wait_is_refused_during_an_unconfirmed_hold(client: tenure.Client, name: str) -> None:
    def handle(job: tenure.Job) -> None:
        with client.reserve(name, ttl=LONG):
            job.wait("paid", 0)

    client.pool(name).create(1)
    with pytest.raises(tenure.JobFailedError, match="unconfirmed hold"):
        outcome(client, name, handle)


def test_a_test_can_skip_a_sleep_and_a_wait() -> None:
    def handle(job: tenure.Job) -> bool:
        job.sleep("pause", LONG)
        return job.wait("paid", LONG) is None

    with testing.serve() as server, working("invoices", handle, False):
        job = tenure.enqueue("invoices", "")
        server.skip_wait("invoices", "pause")
        with pytest.raises(tenure.InvalidError):
            server.skip_wait("invoices", "another", wait=0)
        server.skip_wait("invoices", "paid")
        assert job.result(wait=SOON) is True


# A job that dies of an unread value, on each path that acknowledges it.


def job_with_unread_value(client: tenure.Client, queue: str) -> tenure.EnqueuedJob:
    job = client.enqueue(queue, "waited")
    with working(queue, lambda job: job.wait("paid", timeout=LONG), is_async=False):
        await_state(client, job.id, "waiting")
    job.send("paid", True)
    return job


def assert_reported(job: tenure.EnqueuedJob, on_error: Mock, messages: list[str]) -> None:
    [call] = [call for call in on_error.call_args_list if "without reading" in str(call.args[0])]
    error, dead = call.args
    assert (type(error), dead.id) == (tenure.InvalidError, job.id)
    assert messages.count(str(error)) == 1


@both_workers
@pytest.mark.parametrize("is_ack_alone", [False, True])
def test_a_death_of_an_unread_value_is_reported(
    client: tenure.Client,
    name: str,
    caplog: pytest.LogCaptureFixture,
    is_async: bool,
    is_ack_alone: bool,
) -> None:
    job = job_with_unread_value(client, name)
    on_error = Mock()

    def handle(_: tenure.Job) -> None:
        if is_ack_alone:
            worker.stop()

    owner = tenure.AsyncClient() if is_async else client
    worker: Any = owner.worker(name, handle, on_error=on_error)
    with ThreadPoolExecutor(1) as threads:
        threads.submit(lambda: asyncio.run(worker.run()) if is_async else worker.run())
        try:
            until(lambda: on_error.called, "the report")
        finally:
            worker.stop()

    assert_reported(job, on_error, caplog.messages)


def test_an_unread_value_is_reported_after_a_blocked_event_loop(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    job = job_with_unread_value(client, name)
    client.enqueue(name, "blocks")
    on_error = Mock()

    async def handle(current: tenure.Job) -> None:
        if current.id != job.id:
            await_state(client, job.id, "dead")

    with working(name, handle, is_async=True, concurrency=2, on_error=on_error):
        until(lambda: on_error.called, "the report")

    assert_reported(job, on_error, caplog.messages)


def test_an_unread_value_of_an_abandoned_handler_is_reported(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    client.configure_queue(name, backoff_first=LONG, backoff_max=LONG, visibility=LONG)
    job = job_with_unread_value(client, name)
    on_error = Mock()
    may_return = threading.Event()
    handle = Mock(side_effect=lambda _: may_return.wait(SOON))

    with working(name, handle, is_async=False, job_timeout=60, on_error=on_error):
        until(lambda: handle.called, "the handler")
        skip(60 + attempt.ABANDON_AFTER)
        await_state(client, job.id, "backoff")
        may_return.set()
        until(lambda: on_error.call_count == 2, "the timeout and the death")

    assert_reported(job, on_error, caplog.messages)


def test_a_job_sleeps_until_a_time(client: tenure.Client, name: str) -> None:
    def handle(job: tenure.Job) -> None:
        job.sleep_until("past", datetime(1960, 1, 1, tzinfo=UTC))
        job.sleep_until("arrival", datetime.now(UTC) + timedelta(days=3000))

    job = client.enqueue(name, "")
    with working(name, handle, False):
        until(lambda: job.status().state == "sleeping")

    assert list(job.status().waiting_for) == ["arrival"]


def test_a_time_to_sleep_until_needs_its_zone(client: tenure.Client, name: str) -> None:
    with pytest.raises(tenure.JobFailedError, match="use a datetime with a time zone"):
        outcome(client, name, lambda job: job.sleep_until("arrival", datetime.now()), attempts=5)
