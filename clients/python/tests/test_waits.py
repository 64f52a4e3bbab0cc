"""Handles, waits and sleeps. The conformance scenarios have the rules that all clients share."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import math
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Callable, List
from unittest.mock import Mock

import pytest
import tenure
from conftest import Network
from patience import LONG, SOON, until
from tenure import testing
from test_queue import await_state, read_job, working
from test_steps import both_workers, needs_task_group, outcome


async def until_pending(job: tenure.Job) -> None:
    await asyncio.to_thread(until, lambda: job._steps._waiting, "the wait")


def test_waiting_for_a_result_does_not_poll(
    client: tenure.Client, name: str, network: Network
) -> None:
    job = client.enqueue(name, "", key=1)
    with working(name, lambda job: until(lambda: network.calls("jobs:get")), False):
        job.result(wait=SOON)
    assert network.calls("jobs:get") == ["jobs:get"]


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


@both_workers
def test_a_suspension_releases_locks_that_have_no_block(
    client: tenure.Client, name: str, is_async: bool
) -> None:
    lock = client.lock(name, ttl=LONG)

    def handle(job: tenure.Job) -> Any:
        lock.acquire()
        return job.sleep("pause", LONG)

    with working(name, handle, is_async):
        await_state(client, client.enqueue(name, "").id, "sleeping")
    assert client.get_leader(name) is None


@needs_task_group
def test_a_task_group_finishes_its_steps_before_the_suspension(
    client: tenure.Client, name: str
) -> None:
    async def chain(job: tenure.Job) -> None:
        await job.step("charge", lambda step: until_pending(job), ttl=LONG)
        await job.step("mail", lambda step: asyncio.sleep(0), ttl=LONG)

    async def handle(job: tenure.Job) -> Any:
        async with asyncio.TaskGroup() as group:
            waits = [group.create_task(job.wait(name, LONG)) for name in "ab"]
            group.create_task(chain(job))
        return [wait.result() for wait in waits]

    job = client.enqueue(name, "", max_attempts=1)
    with working(name, handle, True):
        await_state(client, job.id, "waiting")
        assert [step["state"] for step in read_job(client, job.id)["steps"]] == ["completed"] * 2

        job.send("a", False)
        job.send("b", "42")
        assert job.result(wait=SOON) == [False, "42"]


def test_a_suspension_is_not_logged(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def handle(job: tenure.Job) -> None:
        tasks = [asyncio.ensure_future(job.wait(name, LONG)) for name in "ab"]
        for task in tasks:
            await task

    with working(name, handle, True):
        await_state(client, client.enqueue(name, "").id, "waiting")
    gc.collect()
    assert "suspended" not in caplog.text


@pytest.mark.parametrize("cancels", [False, True])
def test_a_wait_does_not_hide_an_earlier_error(
    client: tenure.Client, name: str, cancels: bool
) -> None:
    async def handle(job: tenure.Job) -> None:
        wait = asyncio.ensure_future(job.wait("paid", LONG))
        await job.step("charge", lambda step: until_pending(job), ttl=LONG)
        if cancels:
            wait.cancel()
        raise KeyError("vat")

    with pytest.raises(tenure.JobFailedError, match="vat"):
        outcome(client, name, handle, is_async=True)


def test_a_handler_cannot_continue_by_cancelling_its_wait(client: tenure.Client, name: str) -> None:
    ship = Mock()

    async def handle(job: tenure.Job) -> None:
        wait = asyncio.ensure_future(job.wait("paid", LONG))
        await job.step("charge", lambda step: until_pending(job), ttl=LONG)
        wait.cancel()
        await asyncio.wait([wait])
        await job.step("ship", ship)

    with working(name, handle, True):
        await_state(client, client.enqueue(name, "", max_attempts=1).id, "waiting")
    ship.assert_not_called()


def test_a_sleep_that_is_not_awaited_fails_the_job(client: tenure.Client, name: str) -> None:
    with pytest.raises(tenure.JobFailedError, match="the sleep `pause` has not run: await it"):
        outcome(client, name, lambda job: job.sleep("pause", LONG).close(), is_async=True)


def test_a_wait_that_is_left_behind_fails_the_job(client: tenure.Client, name: str) -> None:
    tasks: List[object] = []

    async def handle(job: tenure.Job) -> None:
        tasks.append(asyncio.ensure_future(job.wait("paid", LONG)))
        await job.step("ship", lambda step: until_pending(job), ttl=LONG)

    with pytest.raises(tenure.JobFailedError, match="while the wait `paid` was running"):
        outcome(client, name, handle, is_async=True)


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

    with pytest.raises(tenure.JobFailedError, match="move it out") as failure:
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
