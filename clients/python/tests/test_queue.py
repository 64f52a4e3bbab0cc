"""Workers: heartbeats, failures, and how they stop."""

import asyncio
import contextlib
import gc
import io
import json
import logging
import math
import os
import re
import signal
import socket
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
from conftest import Network, Programs, Server
from patience import LONG, SOON, outlive, outstay, skip, until
from tenure._jobs import async_worker, thread_worker
from tenure._jobs import attempt as _attempt
from tenure._jobs import worker as _worker
from tenure._leases.lease import keep_renewed
from tenure._transport.flows import ApiRequest, ApiResponse, Do, Flow, NoResponse
from tenure._transport.http import Http


def read_job(client: tenure.Client, job: str) -> dict[str, Any]:
    found: dict[str, Any] = client.read("jobs:get", {"id": job})["job"]
    return found


def receivers(client: tenure.Client, queue: str) -> int:
    return int(client.read("queues:get", {"name": queue})["queue"]["receivers"])


class Running:
    """A worker in a thread."""

    def __init__(self, worker: tenure.Worker) -> None:
        self.worker = worker
        self.thread = threading.Thread(target=worker.run)
        self.thread.start()

    def __enter__(self) -> tenure.Worker:
        return self.worker

    def __exit__(self, *error: object) -> None:
        self.worker.stop()
        self.thread.join()


@contextlib.contextmanager
def working(
    queue: str, handler: Any, is_async: bool, address: str | None = None, **options: Any
) -> Iterator[None]:
    """Runs a worker of either kind during a block."""
    client = tenure.AsyncClient(address) if is_async else tenure.Client(address)
    worker = client.worker(queue, handler, **options)
    run: Any = worker.run

    with ThreadPoolExecutor(1) as threads:
        running = threads.submit(lambda: asyncio.run(run()) if is_async else run())
        try:
            yield
        finally:
            worker.stop()
            running.result()


def test_a_long_job_is_prolonged_and_done_once(client: tenure.Client, name: str) -> None:
    outlived = threading.Event()

    def work(job: tenure.Job) -> None:
        outlive(job._lease)
        outlived.set()

    id = client.enqueue(name, "body").id
    with Running(client.worker(name, work, visibility=LONG)):
        assert outlived.wait(SOON)
        until(lambda: read_job(client, id)["state"] == "done", "the end of the job")
    assert read_job(client, id)["attempt"] == 1


def test_a_worker_that_stops_ends_its_job(client: tenure.Client, name: str) -> None:
    began = threading.Event()

    def work(job: tenure.Job) -> None:
        began.set()
        outstay(worker)

    id = client.enqueue(name, "body").id
    worker = client.worker(name, work, visibility=LONG)
    with Running(worker):
        assert began.wait(SOON)
    assert (read_job(client, id)["state"], read_job(client, id)["attempt"]) == ("done", 1)


def test_a_job_that_comes_while_a_worker_stops_goes_to_another(
    client: tenure.Client, name: str
) -> None:
    client.enqueue(name, "first", delay=0)
    done: list[str] = []
    # If this worker kept the second job, the other one would wait for the whole visibility.
    with Running(client.worker(name, lambda job: done.append(job.text), visibility=LONG)) as worker:
        until(lambda: done and receivers(client, name) == 1, "the wait of the worker")
        worker.stop()
        id = client.enqueue(name, "second").id
        with Running(client.worker(name, lambda job: done.append(f"{job.text} {job.attempt}"))):
            until(lambda: len(done) == 2, "the second job")
    assert done == ["first", "second 1"]
    assert read_job(client, id)["attempts"] == [] or read_job(client, id)["attempt"] == 1


def test_what_a_handler_raises_decides(client: tenure.Client, name: str) -> None:
    def work(job: tenure.Job) -> None:
        if job.text == "later":
            raise tenure.RetryableError("not now", delay=3600)
        if job.text == "never":
            raise tenure.Reject("no such customer")
        if job.text == "exit":
            sys.exit(3)
        raise ValueError("a bug")

    settings = {"backoff_first_ms": int(LONG * 1000), "jitter": False}
    client.change("queues:configure", {"queue": name, "settings": settings})
    jobs = {text: client.enqueue(name, text).id for text in ("later", "never", "exit", "bug")}
    with Running(client.worker(name, work, concurrency=2)):
        states = {"later": "backoff", "never": "dead", "exit": "backoff", "bug": "backoff"}
        until(lambda: {text: read_job(client, jobs[text])["state"] for text in jobs} == states)
    assert int(read_job(client, jobs["later"])["remaining_ms"]) > 3_000_000
    errors = {text: read_job(client, jobs[text])["attempts"][0]["error"] for text in jobs}
    assert errors["never"] == "Reject: no such customer"
    assert errors["exit"] == "RuntimeError: the handler has called sys.exit(3)"
    assert re.fullmatch(r"ValueError: a bug \(at test_queue.py:\d+ in work\)", errors["bug"])


@pytest.mark.filterwarnings("ignore:coroutine")
def test_no_handler_ends_its_worker_or_its_job_unseen(
    client: tenure.Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # pytest-xdist cannot pass on a captured log that contains a lone surrogate.
    monkeypatch.setattr(logging.getLogger("tenure"), "propagate", False)
    monkeypatch.setattr(logging, "lastResort", logging.StreamHandler(io.StringIO()))

    class Silent(Exception):
        def __str__(self) -> str:
            raise RuntimeError("no text")

    async def task(job: tenure.Job) -> None:
        pytest.fail("a worker of threads has run a task")

    def generator(job: tenure.Job) -> Iterator[None]:
        yield pytest.fail("the generator has run")

    def work(job: tenure.Job) -> object:
        if job.text in ("task", "generator"):
            return {"task": task, "generator": generator}[job.text](job)
        if job.text == "past":
            raise tenure.RetryableError("at noon", delay=-3600)
        raise Silent if job.text == "silent" else ValueError("\udcff" + "x" * 2_000_000)

    texts = ("task", "generator", "past", "silent", "odd")
    jobs = {text: client.enqueue(name, text).id for text in texts}
    with Running(client.worker(name, work)):
        until(
            lambda: all(read_job(client, jobs[text])["attempts"] for text in texts), "all attempts"
        )
    errors = {text: read_job(client, jobs[text])["attempts"][0]["error"] for text in texts}
    for text in ("task", "generator"):
        assert "nothing of it has run" in errors[text]
    assert errors["past"] == "RetryableError: at noon"
    assert errors["silent"].startswith("Silent (at ")
    assert errors["odd"].startswith("ValueError: ?xxx")


def test_a_task_that_exits_ends_its_program_and_spends_an_attempt(
    client: tenure.Client, programs: Programs, name: str
) -> None:
    """If the attempt did not count, the job would end one program after another."""
    text = """
import asyncio, sys, tenure
async def work(job):
    sys.exit(3)
async def main():
    async with tenure.AsyncClient() as client:
        await client.worker(sys.argv[1], work).run()
asyncio.run(main())
"""
    id = client.enqueue(name, "body").id
    assert programs.start("-c", text, name).wait(SOON) == 3
    until(lambda: read_job(client, id)["attempts"], "the end of the attempt")
    assert read_job(client, id)["attempts"][0]["how"] == "failed"


def test_a_signal_lets_a_worker_of_tasks_end_its_job(
    client: tenure.Client, programs: Programs, name: str
) -> None:
    text = """
import asyncio, patience, signal, sys, tenure
async def work(job):
    print("began", flush=True)
    await asyncio.to_thread(patience.outstay, worker)
async def main():
    global worker
    async with tenure.AsyncClient() as client:
        worker = client.worker(sys.argv[1], work, visibility=patience.LONG)
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, worker.stop)
        await worker.run()
asyncio.run(main())
"""
    id = client.enqueue(name, "body").id
    program = programs.start("-c", text, name)
    assert program.stdout and program.stdout.readline() == "began\n"
    program.send_signal(signal.SIGTERM)
    assert program.wait(SOON) == 0
    assert (read_job(client, id)["state"], read_job(client, id)["attempt"]) == ("done", 1)


def test_a_job_that_is_not_renewed_is_lost_at_its_next_check(
    client: tenure.Client, name: str, network: Network
) -> None:
    dropped = NoResponse("the test has dropped it", sent=False)
    seen: list[str] = []

    def work(job: tenure.Job) -> None:
        network.intercept = lambda it: dropped if it.url.endswith("heartbeat") else None
        skip(40)
        try:
            job.check()
        except tenure.LostError as error:
            seen.append(str(error))

    client.enqueue(name, "body")
    with Running(client.worker(name, work, visibility=30)):
        until(lambda: seen, "the job")
    assert "lost" in seen[0]


def test_a_cancelled_job_stops_its_task(server: Server, client: tenure.Client, name: str) -> None:
    async def test() -> None:
        async with tenure.AsyncClient(server.address) as other:
            began, ended = asyncio.Event(), asyncio.Event()

            async def work(job: tenure.Job) -> None:
                began.set()
                try:
                    await asyncio.sleep(LONG)
                finally:
                    ended.set()

            id = (await other.enqueue(name, "body")).id
            worker = other.worker(name, work, visibility=LONG)
            running = asyncio.ensure_future(worker.run())
            await began.wait()
            cancel = {"id": id, "reason": "a test"}
            await other.change("queues:cancel", cancel)
            skip(LONG / 2)  # The next heartbeat is due.
            await ended.wait()
            worker.stop()
            await running
            assert read_job(client, id)["state"] == "cancelled"

    asyncio.run(asyncio.wait_for(test(), SOON))


def test_a_cancelled_worker_fails_the_attempt_of_its_job(
    server: Server, client: tenure.Client, name: str
) -> None:
    async def test() -> str:
        async with tenure.AsyncClient(server.address) as other:
            began = asyncio.Event()

            async def work(job: tenure.Job) -> None:
                began.set()
                await asyncio.sleep(LONG)

            id = (await other.enqueue(name, "body")).id
            running = asyncio.ensure_future(other.worker(name, work, grace=0.1).run())
            await began.wait()
            running.cancel()
            with pytest.raises(asyncio.CancelledError):
                await running
            return id

    id = asyncio.run(asyncio.wait_for(test(), SOON))
    until(lambda: read_job(client, id)["state"] == "ready", "the job")
    assert "the worker stopped before" in read_job(client, id)["attempts"][0]["error"]


def test_a_handler_decision_applies_even_if_the_worker_stops(
    server: Server, client: tenure.Client, programs: Programs, name: str
) -> None:
    """A job rejected during shutdown can never succeed, so no other worker may get it."""
    threads = """
import sys, time, tenure
tenure.exit_on_sigterm()
class Slow(tenure.Reject):
    def __str__(self):
        time.sleep(0.1)  # The fault: the thread is slow between its handler and its report.
        return "the card is blocked"
def work(job):
    print("began", flush=True)
    try:
        while True:
            job.check()
            time.sleep(0.05)
    except tenure.LostError:
        raise Slow
tenure.worker(sys.argv[1], work, grace=0.2).run()
"""
    id = client.enqueue(name, "for threads").id
    program = programs.start("-c", threads, name)
    assert program.stdout and program.stdout.readline() == "began\n"
    program.send_signal(signal.SIGTERM)
    until(lambda: read_job(client, id)["state"] == "dead", "the rejection")

    async def tasks() -> str:
        async with tenure.AsyncClient(server.address) as other:

            async def work(job: tenure.Job) -> None:
                running.cancel()
                try:
                    await asyncio.sleep(LONG)
                except asyncio.CancelledError:
                    raise tenure.RetryableError("the bank is closed", delay=3600) from None

            id = (await other.enqueue(name, "for tasks")).id
            running = asyncio.ensure_future(other.worker(name, work, grace=0.1).run())
            await asyncio.wait([running])
            return id

    id = asyncio.run(asyncio.wait_for(tasks(), SOON))
    until(lambda: int(read_job(client, id)["remaining_ms"]) > 3_000_000, "the delay")


@pytest.mark.parametrize("is_async", [False, True], ids=["threads", "asyncio"])
def test_an_exception_is_logged_and_passed_to_the_hook(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture, is_async: bool
) -> None:
    seen: list[object] = []

    def address_of(job: tenure.Job) -> object:
        return job.json()["customer"]

    def hook(error: Exception, job: tenure.Job) -> None:
        seen.append((type(error), job.id))
        raise OSError("the tracker is down")

    async def async_hook(error: Exception, job: tenure.Job) -> None:
        hook(error, job)

    ids = [client.enqueue(name, "{}", max_attempts=1).id for _ in range(2)]
    with working(name, address_of, is_async, on_error=async_hook if is_async else hook):
        until(lambda: read_job(client, ids[1])["state"] == "dead", "the second job")
    assert seen == [(KeyError, id) for id in ids]
    assert f"job {ids[0]} of `{name}` has failed in attempt 1 of 1\nTraceback" in caplog.text
    assert "in address_of" in caplog.text and "OSError: the tracker is down" in caplog.text
    assert read_job(client, ids[0])["attempts"][0]["error"].startswith("KeyError: 'customer' (at")


def test_a_task_that_awaits_a_cancelled_one_fails_its_job_and_not_its_worker(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def work(job: tenure.Job) -> None:
        download = asyncio.ensure_future(asyncio.sleep(LONG))
        download.cancel()
        await download

    ids = [client.enqueue(name, "", max_attempts=1).id for _ in range(2)]
    with working(name, work, is_async=True):
        until(lambda: read_job(client, ids[1])["state"] == "dead", "the second job")
    assert "await download" in caplog.text


@pytest.mark.parametrize("is_async", [False, True], ids=["threads", "asyncio"])
def test_each_outage_is_logged_once_with_its_end(
    own_server: Server, caplog: pytest.LogCaptureFixture, is_async: bool
) -> None:
    """The client's timeout is as long as the test's, so the worker must detect the outage without
    waiting for it."""

    def await_messages(count: int) -> None:
        until(lambda: len(caplog.messages) >= count, "the message")

    own_server.stop()
    with working("mails", print, is_async, own_server.address, concurrency=3):
        await_messages(1)
        own_server.start()
        await_messages(2)
        with tenure.Client(own_server.address) as client:
            client.change("queues:configure", {"queue": "mails", "settings": {}})
            until(lambda: receivers(client, "mails") == 1, "the wait of the worker")
        own_server.stop()
        await_messages(3)
    down = "the worker of `mails` cannot reach a server, and keeps trying"
    back = "the worker of `mails` is connected again"
    assert [message.split(":")[0] for message in caplog.messages] == [down, back, down]
    assert own_server.address in caplog.messages[0]


@pytest.mark.parametrize("is_async", [False, True], ids=["threads", "asyncio"])
def test_a_job_that_succeeds_late_is_done(client: tenure.Client, name: str, is_async: bool) -> None:
    def work(job: tenure.Job) -> None:
        job._lease.end("the heartbeats stop, as in a frozen process")
        until(lambda: read_job(client, job.id)["state"] == "dead", "the end of the visibility")

    id = client.enqueue(name, "", max_attempts=1).id
    with working(name, work, is_async, visibility=1):
        until(lambda: read_job(client, id)["state"] == "done", "the late ack")


@pytest.mark.parametrize("is_async", [False, True], ids=["threads", "asyncio"])
def test_an_ack_is_sent_with_the_next_receive(
    client: tenure.Client, name: str, is_async: bool, network: Network
) -> None:
    ids = [client.enqueue(name, "").id for _ in range(3)]
    with working(name, lambda job: None, is_async, visibility=LONG):
        until(lambda: read_job(client, ids[-1])["state"] == "done", "the last ack")
    calls = network.calls("queues:receive", "queues:ack")
    # More receive calls follow only if the last wait has timed out.
    assert calls[:4] == ["queues:receive"] + ["queues:ack"] * 3 and calls.count("queues:ack") == 3


@pytest.mark.parametrize("is_async", [False, True], ids=["threads", "asyncio"])
def test_an_ack_is_sent_alone_if_its_receive_fails(
    client: tenure.Client, name: str, is_async: bool, network: Network
) -> None:
    jobs: list[tenure.Job] = []
    lost_before_the_failure = []

    def intercept(request: ApiRequest) -> NoResponse | None:
        if b'"receive":' not in request.body:
            return None
        lost_before_the_failure.append(jobs[0]._lease.lost())
        return NoResponse("the test has dropped it", sent=True)

    network.intercept = intercept
    id = client.enqueue(name, "").id
    with working(name, jobs.append, is_async, visibility=LONG):
        until(lambda: read_job(client, id)["state"] == "done", "the ack")
    assert lost_before_the_failure == [None], "the heartbeats continue until the ack has arrived"


@pytest.mark.parametrize("is_async", [False, True], ids=["threads", "asyncio"])
def test_a_worker_continues_after_a_refused_ack(
    client: tenure.Client, name: str, is_async: bool
) -> None:
    def work(job: tenure.Job) -> None:
        if job.text == "stale":
            client.change("queues:nack", {"id": job.id, "token": job.token, "dead": True})

    stale, id = client.enqueue(name, "stale").id, client.enqueue(name, "next").id
    with working(name, work, is_async, visibility=LONG):
        until(lambda: read_job(client, id)["state"] == "done", "the next job")
    assert read_job(client, stale)["state"] == "dead"


def test_a_refused_heartbeat_during_the_wait_of_an_ack_is_not_an_error(
    client: tenure.Client, name: str, network: Network, caplog: pytest.LogCaptureFixture
) -> None:
    jobs: list[tenure.Job] = []
    on_error = Mock()
    id = client.enqueue(name, "").id

    with working(name, jobs.append, False, visibility=15, on_error=on_error):
        await_state(client, id, "done")
        skip(6)
        until(jobs[0]._lease.has_ended, "the refusal")
        await_state(client, client.enqueue(name, "").id, "done")

    ack = next(one for one in network.requests if one.url.endswith("queues:ack"))
    assert receive_in(ack)["wait_ms"] == _worker.RECEIVE_WAIT * 1000
    assert not (on_error.called or caplog.records)


def test_a_refused_worker_raises_the_error(client: tenure.Client) -> None:
    with pytest.raises(tenure.RefusedError):
        client.worker("x" * 300, print).run()


both_workers = pytest.mark.parametrize("is_async", [False, True], ids=["threads", "asyncio"])
TIMED_OUT = "the attempt timed out after 0.2 s"


def await_state(client: tenure.Client, job: str, state: str) -> None:
    until(lambda: read_job(client, job)["state"] == state, f"the state {state}")


def receive_in(request: ApiRequest) -> dict[str, Any]:
    """The receive call in a request, or nothing."""
    body: dict[str, Any] = json.loads(request.body)
    return body if request.url.endswith("queues:receive") else body.get("receive", {})


def lose_response(client: tenure.Client, request: ApiRequest) -> NoResponse:
    with contextlib.closing(Http(client._core._headers, client._core._tls)) as http:
        http.send(request)
    return NoResponse("the test has dropped the response", sent=True)


@both_workers
@pytest.mark.parametrize("lost", [1, 2], ids=["receive", "ack"])
def test_a_lost_response_costs_no_attempt(
    client: tenure.Client, name: str, is_async: bool, network: Network, lost: int
) -> None:
    network.intercept = lambda it: (
        lose_response(client, it) if receive_in(it).get("sequence") == lost else None
    )
    ids = [client.enqueue(name, "", max_attempts=1).id for _ in range(3)]
    jobs: list[tenure.Job] = []
    with working(name, jobs.append, is_async, visibility=LONG):
        await_state(client, ids[-1], "done")
    assert [(job.id, job.attempt) for job in jobs] == [(id, 1) for id in ids]


@both_workers
def test_a_worker_that_stops_after_a_lost_response_returns_the_job(
    client: tenure.Client, name: str, is_async: bool, network: Network
) -> None:
    def intercept(request: ApiRequest) -> NoResponse | None:
        if not receive_in(request):
            return None
        reply = lose_response(client, request)
        assert read_job(client, id)["state"] == "leased"
        worker.stop()
        return reply

    network.intercept = intercept
    id = client.enqueue(name, "", max_attempts=1).id
    worker: Any = (tenure.AsyncClient() if is_async else client).worker(
        name, print, visibility=LONG
    )
    asyncio.run(worker.run()) if is_async else worker.run()
    await_state(client, id, "ready")


@pytest.fixture
def silent() -> Iterator[str]:
    """An address that accepts connections and never responds, like a frozen member."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"


@both_workers
@pytest.mark.parametrize("stops", [False, True], ids=["continues", "stops"])
def test_a_job_that_went_to_a_silent_member_loses_no_attempt(
    server: Server,
    client: tenure.Client,
    name: str,
    silent: str,
    network: Network,
    limits: pytest.MonkeyPatch,
    is_async: bool,
    stops: bool,
) -> None:
    def intercept(request: ApiRequest) -> None:
        if receive_in(request).get("sequence") == 1:
            limits.setattr(_worker, "RECEIVE_TIMEOUT", SOON)
            # The member has passed the call on before it froze.
            url = request.url.replace(silent, server.address)
            lose_response(client, ApiRequest(url, request.body, SOON))
            if stops:
                worker._has_time = lambda grace: False
                worker.stop()

    limits.setattr(_worker, "RECEIVE_TIMEOUT", LONG if stops else 0.2)
    network.intercept = intercept
    id = client.enqueue(name, "", max_attempts=1).id
    other = (tenure.AsyncClient if is_async else tenure.Client)([silent, server.address])
    other._core.member, other._core.cluster = 0, client._core.cluster
    worker: Any = other.worker(name, lambda job: worker.stop(), visibility=LONG)
    # Only the receive call may find out that the member is silent.
    worker._check_connection = worker._cancel_wait = lambda *_: iter(())
    asyncio.run(worker.run()) if is_async else worker.run()
    await_state(client, id, "ready" if stops else "done")


def test_a_receive_gets_more_time_after_two_timeouts_in_a_row(
    client: tenure.Client, name: str, limits: pytest.MonkeyPatch
) -> None:
    limits.setattr(_worker, "RECEIVE_TIMEOUT", 8)
    worker: Any = client.worker(name, print)
    worker._check_connection = lambda: iter(())

    def receive_loop() -> Flow[None]:
        stages = worker._next_round(worker._new_receiver())
        while True:
            [stage] = stages
            stages = yield from stage.flow

    worker._end_receiver = Mock()
    with contextlib.closing(receive_loop()) as loop:
        tries: list[Any] = [next(loop)]
        for _ in range(2):
            skip(8)
            tries.append(loop.send(NoResponse("timed out", sent=True)))
        tries.append(loop.send(ApiResponse(200, {"header": {}, "jobs": [], "waited_ms": 0})))
    assert [one.timeout > 8 for one in tries] == [False, False, True, False]
    numbers = [(one["sequence"], one["last_received"]) for one in map(receive_in, tries)]
    assert numbers == [(1, 0), (2, 0), (3, 0), (4, 3)]


def test_a_worker_is_named_after_the_process_that_runs_it(
    client: tenure.Client, name: str, network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as before_fork:
        before_fork.setattr(_worker, "process", lambda: "parent")
        worker = client.worker(name, print)
    with Running(worker):
        receive = until(lambda: next(filter(None, map(receive_in, network.requests)), None))
    assert receive["worker"] == f"{socket.gethostname()}/{os.getpid()}"


def after_timeout(then: Any, is_async: bool) -> Any:
    """Returns a handler that waits for its cancellation, and then calls `then`."""

    def in_thread(job: tenure.Job) -> None:
        until(lambda: job.cancelled, "the timeout")
        then(job)

    async def in_task(job: tenure.Job) -> None:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(LONG)
        then(job)

    return in_task if is_async else in_thread


@both_workers
def test_an_attempt_that_times_out_fails_and_is_reported(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture, is_async: bool
) -> None:
    errors: list[Exception] = []
    work = (lambda job: asyncio.sleep(LONG)) if is_async else lambda job: until(job.check)
    client.change("queues:configure", {"queue": name, "settings": {"backoff_first_ms": 10}})
    id = client.enqueue(name, "", max_attempts=2).id
    with working(name, work, is_async, job_timeout=0.2, on_error=lambda e, job: errors.append(e)):
        await_state(client, id, "dead")
    assert [one["error"] for one in read_job(client, id)["attempts"]] == [TIMED_OUT] * 2
    assert [type(error) for error in errors] == [tenure.JobTimeoutError] * 2
    assert f"job {id} of `{name}` has failed in attempt 2 of 2" in caplog.text
    assert TIMED_OUT in caplog.text and "still running" not in caplog.text


@both_workers
@pytest.mark.parametrize(
    ("error", "state", "reason"),
    [
        (None, "backoff", TIMED_OUT),
        (tenure.Reject("too large"), "dead", "Reject: too large"),
        (tenure.RetryableError("busy", delay=LONG), "backoff", "RetryableError: busy"),
        (OSError("closed"), "backoff", TIMED_OUT),
    ],
    ids=["returns", "rejects", "retries", "raises"],
)
def test_only_an_explicit_decision_counts_after_a_handler_saw_its_timeout(
    client: tenure.Client,
    name: str,
    is_async: bool,
    error: Exception | None,
    state: str,
    reason: str,
) -> None:
    def end(job: tenure.Job) -> None:
        if error:
            raise error

    settings = {"backoff_first_ms": int(LONG * 1000), "jitter": False}
    client.change("queues:configure", {"queue": name, "settings": settings})
    id = client.enqueue(name, "").id
    with working(name, after_timeout(end, is_async), is_async, job_timeout=0.2):
        await_state(client, id, state)
    assert read_job(client, id)["attempts"][0]["error"] == reason


@both_workers
def test_heartbeats_continue_while_a_handler_ends(
    client: tenure.Client, name: str, is_async: bool, limits: pytest.MonkeyPatch
) -> None:
    limits.setattr(_attempt, "ABANDON_AFTER", math.inf)
    id = client.enqueue(name, "", max_attempts=1).id
    outlived: list[tenure.Job] = []

    def end(job: tenure.Job) -> None:
        outlive(job._lease)
        outlived.append(job)

    work = after_timeout(end, is_async)
    with working(name, work, is_async, job_timeout=0.2, visibility=LONG):
        await_state(client, id, "dead")
    assert outlived and read_job(client, id)["attempts"][0]["error"] == TIMED_OUT


@both_workers
def test_a_handler_that_ignores_its_timeout_is_abandoned(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture, is_async: bool
) -> None:
    hung: list[tenure.Job] = []
    errors: list[Exception] = []
    threads: list[threading.Thread] = []
    may_end = threading.Event()

    def in_thread(job: tenure.Job) -> None:
        if job.text == "hangs":
            threads.append(threading.current_thread())
            hung.append(job)
            may_end.wait(SOON)
            raise tenure.Reject("too late")

    async def in_task(job: tenure.Job) -> None:
        if job.text == "hangs":
            hung.append(job)
            while not may_end.is_set():
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.sleep(0.02)
            raise tenure.Reject("too late")

    first = client.enqueue(name, "hangs", max_attempts=1).id
    second = client.enqueue(name, "").id
    options: dict[str, Any] = {"job_timeout": 60, "on_error": lambda e, job: errors.append(e)}
    with working(name, in_task if is_async else in_thread, is_async, visibility=LONG, **options):
        until(lambda: hung, "the handler")
        skip(60 + _attempt.ABANDON_AFTER)
        await_state(client, second, "done")
        assert hung[0]._lease.lost()
        with pytest.raises(tenure.JobTimeoutError):
            hung[0].check()
        may_end.set()
        until(lambda: not async_worker._disowned, "the end of the task")
        for thread in threads:
            thread.join()
    gc.collect()
    [attempt] = read_job(client, first)["attempts"]
    assert attempt["error"] == "the attempt timed out after 60 s"
    assert [type(error) for error in errors] == [tenure.JobTimeoutError]
    assert f"job {first} of `{name}` is still running after attempt 1 timed out" in caplog.text
    assert "too late" not in caplog.text


@pytest.mark.parametrize("run", ["in_threads()", "asyncio.run(in_tasks())"])
def test_a_program_ends_without_waiting_for_an_abandoned_handler(
    client: tenure.Client, programs: Programs, name: str, run: str
) -> None:
    text = """
import asyncio, contextlib, sys, threading, tenure
tenure._jobs.attempt.ABANDON_AFTER = 0.1
def in_threads():
    def work(job):
        worker.stop()
        threading.Event().wait()
    worker = tenure.worker(sys.argv[1], work, job_timeout=0.2)
    worker.run()
async def in_tasks():
    async def work(job):
        worker.stop()
        while True:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
    async with tenure.AsyncClient() as client:
        worker = client.worker(sys.argv[1], work, job_timeout=0.2)
        await worker.run()
"""
    id = client.enqueue(name, "").id
    assert programs.start("-c", text + run, name).wait(SOON) == 0
    assert read_job(client, id)["attempts"][0]["error"] == TIMED_OUT


def test_a_handler_that_blocks_the_event_loop_loses_its_job_after_the_timeout(
    client: tenure.Client, name: str, limits: pytest.MonkeyPatch
) -> None:
    limits.setattr(_attempt, "ABANDON_AFTER", 0.1)
    id = client.enqueue(name, "", max_attempts=1).id
    expired = threading.Event()

    def work(job: tenure.Job) -> None:
        await_state(client, id, "dead")
        expired.set()

    with working(name, work, is_async=True, job_timeout=0.2, visibility=1):
        assert expired.wait(SOON)


def test_a_worker_with_too_many_abandoned_threads_stops(
    client: tenure.Client, name: str, limits: pytest.MonkeyPatch
) -> None:
    limits.setattr(_attempt, "ABANDON_AFTER", 0)
    limits.setattr(thread_worker, "ABANDONED_MAX", 3)
    ids = [client.enqueue(name, "", max_attempts=1).id for _ in range(4)]
    may_end = threading.Event()
    worker = client.worker(name, lambda job: may_end.wait(SOON), job_timeout=0.01)
    with pytest.raises(
        tenure.TenureError, match="3 handlers are still running after their timeout"
    ):
        worker.run()
    assert [read_job(client, id)["state"] for id in ids] == ["dead", "dead", "dead", "ready"]
    may_end.set()
    for thread in worker._abandoned:
        thread.join()


@pytest.mark.parametrize(
    ("options", "cancelled"),
    [({}, True), ({"job_timeout": None}, False), ({"job_timeout": math.inf}, False)],
)
def test_the_time_limit_is_30_minutes_unless_it_is_turned_off(
    client: tenure.Client, name: str, options: dict[str, Any], cancelled: bool
) -> None:
    seen: list[bool] = []

    def work(job: tenure.Job) -> None:
        skip(1800)
        seen.append(job.cancelled)

    client.enqueue(name, "")
    with Running(client.worker(name, work, visibility=3600, **options)):
        assert until(lambda: seen, "the job") == [cancelled]


@pytest.mark.parametrize("value", [0, -1, math.nan, "30m"])
def test_an_invalid_time_limit_is_refused(client: tenure.Client, value: Any) -> None:
    with pytest.raises(tenure.InvalidError, match="job_timeout is"):
        client.worker("mails", print, job_timeout=value)


def test_the_effect_key_is_the_same_for_all_attempts_of_one_job(
    client: tenure.Client, name: str
) -> None:
    keys: dict[str, list[str]] = {client.enqueue(name, "", max_attempts=2).id: [] for _ in range(2)}

    def work(job: tenure.Job) -> None:
        keys[job.id].append(job.effect_key)
        raise tenure.RetryableError(delay=0)

    with Running(client.worker(name, work)):
        for id in keys:
            await_state(client, id, "dead")
    [first, again], [other, _] = keys.values()
    assert first == again != other and re.fullmatch("[0-9a-f]{64}", first)


def test_a_body_is_text_bytes_or_json(client: tenure.Client, name: str) -> None:
    values = [{"to": ["zoë", "\udcff"]}, [], 1.5, 0, False, None]
    jobs: list[tenure.Job] = []
    for body in ["text", b"\xff", *values]:
        client.enqueue(name, body)
    client.transaction(tenure.Transaction().enqueue(name, {"a": 1}))
    with Running(client.worker(name, jobs.append)):
        until(lambda: len(jobs) == len(values) + 3, "the jobs")
    text, binary, *others, last = jobs
    assert (text.text, binary.payload, last.text) == ("text", b"\xff", '{"a":1}')
    assert [job.json() for job in others] == values


@pytest.mark.parametrize("body", [{1}, math.nan, print])
def test_a_body_that_json_cannot_hold_is_refused(client: tenure.Client, body: object) -> None:
    with pytest.raises(tenure.InvalidError, match="JSON"):
        client.enqueue("mails", body)


def test_a_short_job_starts_no_heartbeat_task(
    client: tenure.Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The task would wake the background thread twice, and keep the payload for seconds."""
    monkeypatch.setattr("tenure._transport.core.RENEW_AFTER", SOON)
    keep, has_caught_up = Mock(wraps=keep_renewed), threading.Event()
    monkeypatch.setattr("tenure._jobs.job.keep_renewed", keep)

    def catch_up() -> Flow[None]:
        yield Do(has_caught_up.set)

    with Running(client.worker(name, lambda job: "done", visibility=10 * SOON)):
        assert client.enqueue(name, "short").result(wait=SOON) == "done"
    client._core.background.spawn(catch_up())
    assert has_caught_up.wait(SOON)
    assert client._core not in [call.args[1].func.__self__ for call in keep.call_args_list]


def test_exit_on_sigterm_explains_that_it_needs_the_main_thread() -> None:
    with ThreadPoolExecutor(1) as threads:
        with pytest.raises(tenure.InvalidError, match=r"main thread.*Django's reloader"):
            threads.submit(tenure.exit_on_sigterm).result()


def test_on_duplicate_needs_a_key(client: tenure.Client, name: str) -> None:
    with pytest.raises(tenure.InvalidError, match="needs a key or a merge_key"):
        client.enqueue(name, "", on_duplicate="error")


def test_a_handler_that_is_no_function_is_refused_before_it_uses_attempts(
    client: tenure.Client,
) -> None:
    handlers: Any = {"mails": "send_mail"}

    with pytest.raises(tenure.InvalidError, match="the handler is a str"):
        client.worker(handlers)


@pytest.mark.parametrize("on_duplicate, price", [("replace", "12"), ("return", "10")])
def test_a_merge_must_say_which_payload_wins(
    client: tenure.Client, name: str, on_duplicate: Any, price: str
) -> None:
    for enqueue in (client.enqueue, tenure.Transaction().enqueue):
        with pytest.raises(tenure.InvalidError, match=f'on_duplicate="{on_duplicate}"'):
            enqueue(name, 0, merge_key="lamp")

    for payload in (10, 12):
        job = client.enqueue(name, payload, merge_key="lamp", on_duplicate=on_duplicate)

    assert read_job(client, job.id)["payload"] == price


def test_a_merge_needs_no_choice_if_its_payloads_cannot_differ(
    client: tenure.Client, name: str
) -> None:
    assert len({client.enqueue(name, empty, merge_key=1).id for empty in ("", b"", None)}) == 1
    client.schedule(name).put("@yearly", name, "products", merge_key="products")


def test_a_queue_can_limit_the_rate_of_each_tenant(client: tenure.Client, name: str) -> None:
    client.configure_queue(name, tenant_rate_limit=5, tenant_rate_period=60)

    settings = client.read("queues:get", {"name": name})["queue"]["settings"]

    assert (settings["tenant_rate_limit"], settings["tenant_rate_period_ms"]) == ("5", "60000")
