"""The one receive loop of a worker: what its calls contain, and when handlers start."""

import asyncio
import json
import threading
import time
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
from conftest import Network
from patience import LONG, SOON, renew, skip, until
from tenure._jobs import async_worker, worker
from tenure._jobs.slots import Slots
from tenure._jobs.thread_pool import ThreadPool
from tenure._jobs.worker import Stage
from tenure._transport.flows import ApiRequest, Do, Flow, NoResponse
from test_queue import Running, await_state, both_workers, read_job, receive_in, receivers, working

DROPPED = NoResponse("the test has dropped it", sent=False)


def enqueue_all(client: tenure.Client, queue: str, payloads: list[str]) -> list[str]:
    """Adds up to 100 jobs in one commit, and returns their ids."""
    jobs = [{"payload": payload} for payload in payloads]
    added = client.change("queues:enqueue", {"queue": queue, "jobs": jobs})
    return [job["id"] for job in added["jobs"]]


def count(client: tenure.Client, queue: str, state: str) -> int:
    return int(client.read("queues:get", {"name": queue})["queue"][state])


def receipts_in(request: ApiRequest) -> list[str]:
    return [receipt["id"] for receipt in json.loads(request.body).get("receipts", [])]


def waiting_for(may_end: Callable[[tenure.Job], object], is_async: bool) -> Any:
    """Returns a handler that runs until `may_end`, without blocking other handlers."""

    async def in_task(job: tenure.Job) -> None:
        while not may_end(job):
            await asyncio.sleep(0.02)

    return in_task if is_async else lambda job: bool(until(lambda: may_end(job)))


def busy_slots(total: int, running: int) -> Slots:
    """Slots whose first call has got `running` jobs from a backlog."""
    slots = Slots(total)
    slots.begin_round()
    slots.plan_call()
    slots.end_round(taken=running, has_backlog=True)
    return slots


def test_a_call_has_at_most_100_acks_and_asks_for_at_most_100_jobs() -> None:
    slots = busy_slots(150, running=150)
    for _ in range(150):
        slots.collect_ack(Mock(_result={}))

    first = slots.plan_call()
    slots.end_round()
    second = slots.plan_call()

    assert (len(first.finished), first.wanted, first.may_wait) == (100, 100, False)
    assert (len(second.finished), second.wanted, second.may_wait) == (50, 100, True)


def test_the_results_of_a_call_total_at_most_256_kib() -> None:
    slots = busy_slots(20, running=20)
    for _ in range(20):
        slots.collect_ack(Mock(_result={"result": "é" * 8192}))

    call = slots.plan_call()

    assert (len(call.finished), call.wanted, call.may_wait) == (16, 16, False)


def test_an_ack_joins_the_next_call_only_if_the_open_one_cannot_wait() -> None:
    slots = busy_slots(3, running=2)
    assert not slots.plan_call().may_wait
    assert slots.collect_ack(Mock(_result={}))

    slots.end_round()
    assert slots.plan_call().may_wait
    assert not slots.collect_ack(Mock(_result={}))


@both_workers
def test_an_idle_worker_asks_for_all_slots_in_one_call(
    client: tenure.Client, name: str, network: Network, is_async: bool
) -> None:
    client.configure_queue(name)
    with working(name, print, is_async, concurrency=20):
        until(lambda: receivers(client, name) == 1, "the wait of the worker")

    calls = list(filter(None, map(receive_in, network.requests)))
    assert len({call["receiver"] for call in calls}) == 1
    assert all(call["max"] == 20 and call["wait_ms"] > 0 for call in calls)


@both_workers
def test_a_worker_fills_its_slots_and_prefetches_nothing(
    client: tenure.Client, name: str, is_async: bool
) -> None:
    started: set[str] = set()
    may_end = threading.Event()

    def is_over(job: tenure.Job) -> bool:
        started.add(job.id)
        return job.text == "quick" or may_end.is_set()

    enqueue_all(client, name, ["quick"] * 40 + ["slow"] * 20)
    with working(name, waiting_for(is_over, is_async), is_async, concurrency=8, visibility=LONG):
        until(lambda: len(started) >= 48 and count(client, name, "done") == 40, "the slow jobs")
        leased = count(client, name, "leased")
        may_end.set()

    assert leased == 8


@both_workers
def test_a_backlog_takes_fewer_calls_than_jobs(
    client: tenure.Client, name: str, network: Network, is_async: bool
) -> None:
    enqueue_all(client, name, [""] * 100)
    with working(name, lambda job: None, is_async, concurrency=20, visibility=LONG):
        until(lambda: count(client, name, "done") == 100, "the jobs")

    assert max(len(receipts_in(request)) for request in network.requests) > 1


@both_workers
def test_an_ack_waits_neither_for_a_long_poll_nor_for_other_jobs(
    client: tenure.Client, name: str, network: Network, limits: pytest.MonkeyPatch, is_async: bool
) -> None:
    limits.setattr(worker, "RECEIVE_WAIT", 20)  # The server's limit.
    may_end: set[str] = set()
    handler = waiting_for(lambda job: job.id in may_end, is_async)
    first, second = enqueue_all(client, name, ["", ""])

    with working(name, handler, is_async, concurrency=3, visibility=LONG):
        until(lambda: receivers(client, name) == 1, "the wait for a third job")
        may_end.add(first)
        await_state(client, first, "done")
        may_end.add(second)

    [ack] = [request for request in network.requests if first in receipts_in(request)]
    assert not receive_in(ack)


@both_workers
def test_an_ack_is_sent_while_the_loop_pauses(
    client: tenure.Client, name: str, network: Network, is_async: bool
) -> None:
    failed: list[ApiRequest] = []

    def intercept(request: ApiRequest) -> NoResponse | None:
        if receive_in(request).get("sequence", 0) < 2:
            return None
        failed.append(request)
        return DROPPED

    network.intercept = intercept
    id = client.enqueue(name, "").id
    with working(name, waiting_for(lambda job: failed, is_async), is_async, concurrency=2):
        await_state(client, id, "done")


@both_workers
def test_a_refused_ack_does_not_affect_the_others_of_its_call(
    client: tenure.Client, name: str, network: Network, is_async: bool
) -> None:
    refused: list[str] = []

    def intercept(request: ApiRequest) -> None:
        ids = receipts_in(request)
        if len(ids) > 1 and not refused:
            refused.append(ids[0])
            client.change("queues:nack", {"id": ids[0], "token": tokens[ids[0]], "dead": True})

    def work(job: tenure.Job) -> None:
        tokens[job.id] = job.token
        runs.append(job.id)

    tokens: dict[str, int] = {}
    runs: list[str] = []
    network.intercept = intercept
    ids = enqueue_all(client, name, [""] * 100)
    with working(name, work, is_async, concurrency=20, visibility=LONG):
        until(lambda: count(client, name, "done") == 99, "the other jobs")

    assert read_job(client, refused[0])["state"] == "dead"
    assert sorted(runs) == sorted(ids)


@both_workers
def test_queues_take_turns_within_a_call(client: tenure.Client, name: str, is_async: bool) -> None:
    queues: Any = [name, name + "-other"]
    for queue in queues:
        enqueue_all(client, queue, [""] * 10)
    may_end = threading.Event()

    handler = waiting_for(lambda job: may_end.is_set(), is_async)
    with working(queues, handler, is_async, concurrency=6, visibility=LONG):
        until(lambda: count(client, name, "leased"), "the delivery")
        leased = [count(client, queue, "leased") for queue in queues]
        may_end.set()

    assert leased == [3, 3]


@pytest.mark.parametrize("concurrency", [1, 4])
def test_a_worker_has_no_more_threads_than_slots_and_ends_them(
    client: tenure.Client, name: str, concurrency: int
) -> None:
    threads: set[threading.Thread] = set()

    def work(job: tenure.Job) -> None:
        threads.add(threading.current_thread())
        time.sleep(0.001)

    enqueue_all(client, name, [""] * 100)
    with Running(client.worker(name, work, concurrency=concurrency)):
        until(lambda: count(client, name, "done") == 100, "the jobs")

    assert len(threads) <= concurrency
    until(lambda: not any(thread.is_alive() for thread in threads), "the end of the threads")


def stage(work: Callable[[], object], *successors: Stage, runs_job: bool = False) -> Stage:
    def flow() -> Flow[list[Stage]]:
        yield Do(work)
        return list(successors)

    return Stage(flow(), runs_job)


def run_in_threads(client: tenure.Client, size: int, stages: list[Stage]) -> None:
    failures: list[BaseException] = []
    pool = ThreadPool(client._core, size, failures.append)
    pool.start(stages)
    pool.drained.wait()
    pool.close()
    assert not failures


def test_an_ack_overtakes_the_jobs_that_wait_behind_a_slow_handler(client: tenure.Client) -> None:
    is_sent = threading.Event()
    slow_jobs = [stage(lambda: until(is_sent.is_set, "the ack"), runs_job=True) for _ in range(5)]

    # As after a round, the first thread continues with a job. Only one more thread is left.
    run_in_threads(client, 2, [stage(lambda: None, *slow_jobs, stage(is_sent.set))])

    assert is_sent.is_set()


def test_a_thread_runs_its_quick_jobs_before_it_sends_their_acks(client: tenure.Client) -> None:
    order: list[str] = []
    ack = stage(lambda: order.append("ack"))
    first = stage(lambda: order.append("first"), ack, runs_job=True)
    second = stage(lambda: order.append("second"), runs_job=True)

    run_in_threads(client, 1, [first, second])

    assert order == ["first", "second", "ack"]


class StaleDelivery:
    """Ages the lease of a worker's first job, and drops its heartbeats until `reconnect`."""

    def __init__(self, network: Network, monkeypatch: pytest.MonkeyPatch) -> None:
        self.jobs: list[tenure.Job] = []
        self._network = network
        network.intercept = lambda it: DROPPED if it.url.endswith("heartbeat") else None

        def deliver(core: Any, job: Any, began: float, timeout: float) -> tenure.Job:
            age = 0 if self.jobs else 2 * LONG
            self.jobs.append(tenure.Job(core, job, began - age, timeout))
            return self.jobs[-1]

        monkeypatch.setattr(worker, "Job", deliver)

    def await_heartbeats(self) -> tenure.Job:
        until(lambda: len(self._network.calls("queues:heartbeat")) > 2, "the heartbeats")
        return self.jobs[0]

    def reconnect(self) -> None:
        self._network.intercept = lambda request: None


@pytest.fixture
def stale(network: Network, monkeypatch: pytest.MonkeyPatch) -> StaleDelivery:
    return StaleDelivery(network, monkeypatch)


@both_workers
def test_a_handler_with_a_stale_lease_starts_after_a_heartbeat(
    client: tenure.Client, name: str, stale: StaleDelivery, is_async: bool
) -> None:
    handler = Mock(return_value=None)
    id = client.enqueue(name, "", max_attempts=1).id

    with working(name, handler, is_async, visibility=LONG):
        stale.await_heartbeats()
        assert not handler.called
        stale.reconnect()
        await_state(client, id, "done")


@both_workers
def test_a_handler_never_starts_on_a_refused_lease(
    client: tenure.Client, name: str, stale: StaleDelivery, is_async: bool
) -> None:
    started: list[str] = []
    errors: list[Exception] = []
    _, second = enqueue_all(client, name, ["lost", "next"])

    options: dict[str, Any] = {"visibility": LONG, "on_error": lambda e, job: errors.append(e)}
    with working(name, lambda job: started.append(job.text), is_async, **options):
        job = stale.await_heartbeats()
        client.change("queues:nack", {"id": job.id, "token": job.token, "dead": True})
        stale.reconnect()
        await_state(client, second, "done")

    assert started == ["next"]
    assert [type(error) for error in errors] == [tenure.LostError]


@both_workers
def test_a_stop_puts_back_a_job_that_waits_for_its_heartbeat(
    client: tenure.Client, name: str, stale: StaleDelivery, is_async: bool
) -> None:
    handler = Mock()
    id = client.enqueue(name, "", max_attempts=1).id

    with working(name, handler, is_async, visibility=LONG):
        stale.await_heartbeats()

    assert not handler.called
    assert read_job(client, id)["state"] == "ready"


def test_blocking_handlers_in_a_row_do_not_hold_back_an_ack(
    client: tenure.Client, name: str
) -> None:
    ids = enqueue_all(client, name, [""] * 12)
    started: list[str] = []

    def work(job: tenure.Job) -> None:
        started.append(job.id)
        time.sleep(1.1 * async_worker.START_DELAY_MAX)
        if job.id == ids[-1]:
            await_state(client, ids[0], "done")

    with working(name, work, is_async=True, concurrency=12, visibility=LONG):
        until(lambda: count(client, name, "done") == 12, "the jobs")

    assert started == ids


def test_finished_jobs_are_acknowledged_once_while_a_handler_blocks_the_event_loop(
    client: tenure.Client,
    name: str,
    network: Network,
    limits: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    limits.setattr(async_worker, "START_DELAY_MAX", LONG)  # Start all handlers back to back.
    *quick, blocking = enqueue_all(client, name, ["quick"] * 5 + ["blocking"])
    jobs: list[tenure.Job] = []
    on_error = Mock()

    async def work(job: tenure.Job) -> str:
        if job.id == blocking:
            until(lambda: all(one._is_acknowledged for one in jobs), "the acks")
        jobs.append(job)
        return job.text

    with working(name, work, is_async=True, concurrency=8, visibility=LONG, on_error=on_error):
        await_state(client, blocking, "done")

    acknowledged = [id for request in network.requests for id in receipts_in(request)]
    assert [acknowledged.count(id) for id in quick] == [1] * 5
    assert all(read_job(client, id)["state"] == "done" for id in quick)
    assert not (on_error.called or caplog.records)


def test_a_job_that_has_failed_is_not_acknowledged_while_the_event_loop_is_blocked(
    client: tenure.Client, name: str
) -> None:
    failing, quick, blocking = enqueue_all(client, name, [""] * 3)

    async def work(job: tenure.Job) -> None:
        if job.id == failing:
            raise tenure.Reject("no such customer")
        if job.id == blocking:
            await_state(client, quick, "done")

    with working(name, work, is_async=True, concurrency=3, visibility=LONG):
        await_state(client, blocking, "done")

    assert read_job(client, failing)["state"] == "dead"


def test_the_time_limit_does_not_count_while_a_job_waits_for_blocking_handlers(
    client: tenure.Client, name: str
) -> None:
    cancelled: list[bool] = []

    async def work(job: tenure.Job) -> None:
        cancelled.append(job.cancelled)
        skip(SOON / 3)

    enqueue_all(client, name, [""] * 5)
    with working(name, work, is_async=True, concurrency=5, visibility=LONG, job_timeout=SOON):
        until(lambda: len(cancelled) == 5, "the jobs")

    assert not any(cancelled)


def test_a_job_is_kept_while_the_handlers_before_it_take_several_time_limits(
    client: tenure.Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    jobs: list[tenure.Job] = []

    def deliver(*arguments: Any) -> tenure.Job:
        jobs.append(tenure.Job(*arguments))
        return jobs[-1]

    async def work(job: tenure.Job) -> None:
        renew(jobs[-1]._lease)

    monkeypatch.setattr(worker, "Job", deliver)
    enqueue_all(client, name, [""] * 4)

    # Each handler takes 0.4 of the visibility.
    with working(name, work, is_async=True, concurrency=4, visibility=LONG, job_timeout=LONG / 2):
        until(lambda: count(client, name, "done") == 4, "the jobs")

    assert len(jobs) == 4


def test_a_job_that_arrives_while_the_event_loop_is_blocked_loses_no_attempt(
    client: tenure.Client, name: str, limits: pytest.MonkeyPatch
) -> None:
    limits.setattr(worker, "PATIENCE", 0.5)
    started: list[str] = []

    async def work(job: tenure.Job) -> None:
        started.append(job.text)
        if job.text == "late":
            return

        while not receivers(client, name):
            await asyncio.sleep(0.02)
        late = client.enqueue(name, "late", max_attempts=1).id
        await_state(client, late, "ready")

    client.enqueue(name, "blocks", max_attempts=1)
    with working(name, work, is_async=True, concurrency=2, visibility=LONG):
        until(lambda: count(client, name, "done") == 2, "the jobs")

    assert started == ["blocks", "late"]


def test_a_worker_that_is_blocked_again_and_again_waits_longer_but_not_for_a_whole_lease(
    limits: pytest.MonkeyPatch,
) -> None:
    limits.setattr(worker, "PATIENCE", 0.5)
    receiver = worker.Receiver(concurrency=2)
    patience = []

    for _ in range(4):
        receiver.note_discarded([{"visibility_ms": "60000"}, {"visibility_ms": "18000"}])
        patience.append(receiver.patience)

    assert patience == [1, 2, 3, 3]
