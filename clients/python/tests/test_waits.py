"""Handles, waits and sleeps. The conformance scenarios have the rules that all clients share."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import gc
import math
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any, Callable, List, cast
from unittest.mock import Mock

import pytest
import tenure
from conftest import Network
from patience import LONG, SOON, until
from tenure import testing
from tenure._flows import Flow, Pause
from test_queue import await_state, read_job, working
from test_steps import both_workers, needs_task_group, outcome


async def until_held(job: tenure.Job) -> None:
    await asyncio.to_thread(until, lambda: job._steps._waiting, "the wait")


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
    monkeypatch.setattr("tenure._job_handles.OPEN_READS_MAX", 2, raising=False)
    monkeypatch.setattr("tenure._job_handles.RESULT_WAIT_MAX", SOON)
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
        await job.step("charge", lambda step: until_held(job), ttl=LONG)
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
        await job.step("charge", lambda step: until_held(job), ttl=LONG)
        if cancels:
            wait.cancel()
        raise KeyError("vat")

    with pytest.raises(tenure.JobFailedError, match="vat"):
        outcome(client, name, handle, is_async=True)


def test_a_handler_cannot_continue_by_cancelling_its_wait(client: tenure.Client, name: str) -> None:
    ship = Mock()

    async def handle(job: tenure.Job) -> None:
        wait = asyncio.ensure_future(job.wait("paid", LONG))
        await job.step("charge", lambda step: until_held(job), ttl=LONG)
        wait.cancel()
        await asyncio.wait([wait])
        await job.step("ship", ship)

    with working(name, handle, True):
        await_state(client, client.enqueue(name, "", max_attempts=1).id, "waiting")
    ship.assert_not_called()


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


def test_a_wait_may_start_just_after_the_step_beside_it(client: tenure.Client, name: str) -> None:
    async def handle(job: tenure.Job) -> Any:
        paid = asyncio.wait_for(job.wait("paid", 0), LONG)
        return await asyncio.gather(job.step("mail", Mock(return_value="sent"), ttl=LONG), paid)

    assert outcome(client, name, handle, is_async=True) == ["sent", None]


def test_a_step_wins_a_race_in_every_attempt(client: tenure.Client, name: str) -> None:
    step_has_won = []

    async def chain(job: tenure.Job) -> None:
        await job.step("charge", lambda step: until_held(job), ttl=LONG)
        await job.step("mail", lambda step: asyncio.sleep(0), ttl=LONG)

    async def handle(job: tenure.Job) -> None:
        wait = asyncio.create_task(job.wait("stop", LONG))
        steps = asyncio.create_task(chain(job))
        done, _ = await asyncio.wait([wait, steps], return_when=asyncio.FIRST_COMPLETED)
        step_has_won.append(done == {steps})
        await wait

    job = client.enqueue(name, "", max_attempts=1)
    with working(name, handle, True):
        await_state(client, job.id, "waiting")
        job.send("stop")
        job.result(wait=SOON)
    assert step_has_won == [True, True]


def test_a_wait_in_a_thread_returns_after_the_step(client: tenure.Client, name: str) -> None:
    def handle(job: tenure.Job) -> Any:
        context = contextvars.copy_context()

        def work(step: object) -> bool:
            wait = threads.submit(context.run, job.wait, "stop", 0)
            until(lambda: wait.done() or job._steps._waiting)
            return wait.done()

        with ThreadPoolExecutor(1) as threads:
            return job.step("slow", work, ttl=LONG)

    assert outcome(client, name, handle) is False


def test_branches_continue_in_the_order_in_which_their_waits_ended(
    client: tenure.Client, name: str
) -> None:
    shipped: List[str] = []

    async def branch(job: tenure.Job, item: str) -> None:
        await job.wait(item, LONG)
        await job.step(f"ship-{item}", lambda step: asyncio.sleep(0), ttl=LONG)
        shipped.append(item)

    job = client.enqueue(name, "", max_attempts=1)
    job.send("c")
    job.send("b")
    with working(name, lambda job: asyncio.gather(*(branch(job, item) for item in "abc")), True):
        await_state(client, job.id, "waiting")
    assert shipped == ["c", "b"]


def test_a_handler_can_act_on_a_failure_that_cancels_an_ended_wait(
    client: tenure.Client, name: str
) -> None:
    async def handle(job: tenure.Job) -> Any:
        wait = asyncio.create_task(job.wait("stop", 0))
        with contextlib.suppress(tenure.FailedError):
            await job.step("charge", Mock(side_effect=tenure.Reject("declined")), ttl=LONG)
        wait.cancel()
        await job.step("undo", lambda step: asyncio.sleep(0), ttl=LONG)
        return wait.cancelled()

    assert outcome(client, name, handle, is_async=True) is True


def decline(job: tenure.Job) -> Any:
    return job.step("charge", Mock(side_effect=tenure.Reject("declined")), ttl=LONG)


async def join_in_group(*calls: Any) -> None:
    try:
        async with asyncio.TaskGroup() as group:
            for call in calls:
                group.create_task(call)
    except Exception as errors:
        raise cast(Any, errors).exceptions[0] from None


@pytest.fixture
def patient_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """A handler may take any time to act on a failure."""
    monkeypatch.setattr("tenure._job_steps.FAILURE_POLLS", math.inf, raising=False)


@pytest.mark.usefixtures("patient_waits")
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize(
    "join", [asyncio.gather, pytest.param(join_in_group, marks=needs_task_group)]
)
def test_a_failure_drops_the_pending_wait_beside_it_in_every_attempt(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture, join: Any, order: int
) -> None:
    ship = Mock()
    restock = Mock(side_effect=[tenure.Snooze(0), "restocked"])

    async def approval(job: tenure.Job) -> None:
        ship(await job.wait("approval", LONG))

    async def handle(job: tenure.Job) -> Any:
        try:
            await join(*[decline(job), approval(job)][::order])
        except tenure.FailedError:
            return await job.step("restock", restock, ttl=LONG)

    assert outcome(client, name, handle, is_async=True) == "restocked"
    gc.collect()
    ship.assert_not_called()
    assert "AttemptEnded" not in caplog.text


@pytest.mark.usefixtures("patient_waits")
def test_a_failure_drops_a_wait_in_a_thread(client: tenure.Client, name: str) -> None:
    waits = []

    def handle(job: tenure.Job) -> str:
        def work(step: object) -> None:
            waits.append(threads.submit(context.run, job.wait, "approval", LONG))
            until(lambda: job._steps._waiting)
            raise tenure.Reject("declined")

        context = contextvars.copy_context()
        with contextlib.suppress(tenure.FailedError):
            job.step("charge", work, ttl=LONG)
        return "declined"

    with ThreadPoolExecutor(1) as threads:
        assert outcome(client, name, handle) == "declined"
    assert isinstance(waits[0].exception(), tenure.AttemptEnded)


def test_a_wait_that_is_still_awaited_after_a_failure_suspends_the_job(
    client: tenure.Client, name: str
) -> None:
    async def handle(job: tenure.Job) -> Any:
        async def charge() -> None:
            with contextlib.suppress(tenure.FailedError):
                await decline(job)

        return await asyncio.gather(charge(), job.wait("approval", LONG))

    job = client.enqueue(name, "", max_attempts=1)
    with working(name, handle, True):
        await_state(client, job.id, "waiting")
        job.send("approval")
        assert job.result(wait=SOON) == [None, True]


def test_a_wait_that_begins_after_a_failure_cannot_be_dropped(
    client: tenure.Client, name: str
) -> None:
    async def handle(job: tenure.Job) -> None:
        with contextlib.suppress(tenure.FailedError):
            await decline(job)
        wait = asyncio.ensure_future(job.wait("paid", LONG))
        await job.step("mail", lambda step: until_held(job), ttl=LONG)
        wait.cancel()

    with working(name, handle, True):
        await_state(client, client.enqueue(name, "", max_attempts=1).id, "waiting")


def test_a_suspension_leaves_the_lock_of_a_running_branch_to_its_block(
    client: tenure.Client, name: str
) -> None:
    may_leave = threading.Event()

    async def handle(job: tenure.Job) -> None:
        has_lock = asyncio.Event()

        async def rebuild() -> None:
            async with tenure.AsyncClient() as other, other.lock(name, ttl=LONG):
                has_lock.set()
                await asyncio.to_thread(may_leave.wait, SOON)

        async def approval() -> None:
            await has_lock.wait()
            await job.wait("approval", LONG)

        await asyncio.gather(rebuild(), approval())

    with working(name, handle, True):
        await_state(client, client.enqueue(name, "").id, "waiting")
        holder = client.get_leader(name)
        may_leave.set()
        until(lambda: client.get_leader(name) is None, "the end of the block")
    assert holder is not None


def test_a_suspension_waits_for_the_lock_block_around_a_wait(
    client: tenure.Client, name: str, network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tenure._running_job.BLOCK_END_MAX", LONG, raising=False)

    async def handle(job: tenure.Job) -> None:
        has_lock = asyncio.Event()

        async def locked() -> None:
            async with tenure.AsyncClient() as other, other.lock(name, ttl=LONG):
                has_lock.set()
                try:
                    await job.wait("a", LONG)
                finally:
                    await asyncio.to_thread(until, lambda: job._scope.has_ended)
                    await other.get_leader(name)

        async def unlocked() -> None:
            await has_lock.wait()
            await job.wait("b", LONG)

        await asyncio.gather(locked(), unlocked())

    with working(name, handle, True):
        await_state(client, client.enqueue(name, "").id, "waiting")
        assert client.get_leader(name) is None
    assert network.calls("txn:run", "queues:release")[-2:] == ["txn:run", "queues:release"]


@pytest.mark.parametrize("confirms", [True, False])
def test_a_hold_counts_only_if_it_outlasts_the_step_beside_the_wait(
    client: tenure.Client, name: str, confirms: bool
) -> None:
    holds = []

    async def handle(job: tenure.Job) -> None:
        has_hold = asyncio.Event()

        async def seat(step: object) -> None:
            holds.append(await other.reserve(name, ttl=LONG))
            has_hold.set()
            await asyncio.to_thread(until, lambda: job._steps._waiting or job._steps.errors)
            if confirms:
                await holds[0].confirm()

        async def approval() -> None:
            await has_hold.wait()
            await job.wait("approval", LONG)

        async with tenure.AsyncClient() as other:
            await asyncio.gather(job.step("seat", seat, ttl=LONG), approval())

    client.pool(name).create(1)
    job = client.enqueue(name, "")
    with working(name, handle, True):
        until(lambda: job.status().state in ("waiting", "dead"))
    assert job.status().state == ("waiting" if confirms else "dead")


def test_sleeps_that_end_together_have_a_fixed_order(
    client: tenure.Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    woken = []

    def read_tie(*args: object) -> Flow[Any]:
        yield Pause(0)
        return {"state": "elapsed", "end_order": "7"}

    async def branch(job: tenure.Job, sleep: str) -> None:
        await job.sleep(sleep, 0)
        woken.append(sleep)

    monkeypatch.setattr("tenure._job_steps.JobSteps._read_outcome", read_tie)
    outcome(client, name, lambda job: asyncio.gather(branch(job, "b"), branch(job, "a")), True)
    assert woken == ["a", "b"]


def test_a_timedelta_is_refused_with_a_hint(client: tenure.Client, name: str) -> None:
    with pytest.raises(tenure.JobFailedError, match="total_seconds"):
        outcome(client, name, lambda job: job.sleep("pause", timedelta(days=1)))


def test_a_wait_that_is_left_behind_fails_the_job(client: tenure.Client, name: str) -> None:
    tasks: List[object] = []

    async def handle(job: tenure.Job) -> None:
        tasks.append(asyncio.ensure_future(job.wait("paid", LONG)))
        await job.step("ship", lambda step: until_held(job), ttl=LONG)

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
