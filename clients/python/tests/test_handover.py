"""A stopping worker hands its jobs over between two steps."""

import contextvars
import math
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
from conftest import Network, Programs
from patience import LONG, SOON, skip, until
from tenure._jobs.attempt import JobAttempt
from test_queue import read_job


@pytest.mark.parametrize(
    "case, is_handed_over",
    [
        ("second half", True),
        ("slow begin", True),
        ("first half", False),
        ("first step", False),
        ("one attempt", False),
        ("beside once", False),
        ("open hold", False),
        ("confirmed hold", True),
        ("lock", False),
        ("lock after a long step", True),
    ],
)
def test_when_a_job_is_handed_over(
    client: tenure.Client, name: str, network: Network, case: str, is_handed_over: bool
) -> None:
    def handle(job: tenure.Job) -> None:
        if case == "lock after a long step":
            job.step("charge", lambda step: skip(SOON), ttl=LONG)
        elif case != "first step":
            job.step("charge", lambda step: None, ttl=LONG)

        worker.stop()
        if case == "slow begin":
            network.intercept = lambda it: skip(SOON) if it.url.endswith(":begin") else None
        elif case != "first half":
            skip(SOON)

        if case == "beside once":
            with ThreadPoolExecutor() as pool:
                pool.submit(
                    contextvars.copy_context().run,
                    client.once,
                    name,
                    await_mail,
                    scope="test",
                    ttl=LONG,
                )
                until(job._attempt.in_progress.all)
                job.step("mail", mail, ttl=LONG)
        elif case.endswith("hold"):
            client.pool(name).create(1)
            with client.reserve(name, ttl=LONG) as hold:
                if case == "confirmed hold":
                    hold.confirm()
                job.step("mail", mail, ttl=LONG)
                hold.cancel()
        elif case.startswith("lock"):
            with client.lock(name, ttl=LONG, around_steps=True):
                job.step("mail", mail, ttl=LONG)
        else:
            job.step("mail", mail, ttl=LONG)

    def await_mail(attempt: tenure.Attempt) -> None:
        until(lambda: mail.called)

    mail: Any = Mock(return_value=None)
    on_error = Mock()
    id = client.enqueue(name, "", max_attempts=1 if case == "one attempt" else 2).id
    worker = client.worker(name, handle, visibility=LONG, grace=2 * SOON, on_error=on_error)
    worker.run()

    assert mail.called != is_handed_over
    assert read_job(client, id)["state"] == ("ready" if is_handed_over else "done")
    assert not network.calls("queues:nack") and not on_error.called
    assert bool(network.calls("idempotency:fail")) == (case == "slow begin")


@pytest.mark.parametrize("has_run", [False, True])
def test_the_outcome_of_a_handler_is_reported_until_the_grace_period_ends(
    client: tenure.Client, has_run: bool
) -> None:
    worker = client.worker("unused", Mock(), grace=LONG)
    job = Mock(_attempt=JobAttempt("1", Mock(), Mock(), LONG, max_attempts=1))
    if has_run:
        job._attempt.start(worker._grace)
    worker._unreported[job] = ("/v1/queues:release", {})
    worker.stop()

    skip(LONG / 2)
    assert worker._has_time(LONG) == worker._has_time(math.inf) == has_run

    skip(LONG)
    assert not worker._has_time(math.inf)


def test_a_job_that_ends_does_not_restart_the_grace_period(client: tenure.Client) -> None:
    worker = client.worker("unused", Mock())
    worker._running.add(Mock())
    worker.stop()

    skip(SOON)
    client._core.run(worker._call(Mock(**{"_attempt.error_to_report.return_value": None}), Mock()))
    assert not worker._has_time(SOON)


def test_sigterm_stops_all_asyncio_workers_before_the_exit(
    client: tenure.Client, programs: Programs, name: str
) -> None:
    source = f"""
import asyncio, signal, patience, tenure

async def charge(step):
    signal.raise_signal(signal.SIGTERM)
    await asyncio.to_thread(patience.until, lambda: len(tenure._jobs.sigterm._workers) == 1)
    patience.skip({SOON})

async def handle(job):
    await job.step("charge", charge)
    print("charged")
    await job.step("mail", print)

async def main():
    client = tenure.AsyncClient()
    busy = client.worker("{name}", handle, grace={2 * SOON}, visibility={LONG})
    running = asyncio.ensure_future(busy.run())
    await client.worker("{name}-idle", print).run()

tenure.exit_on_sigterm()
asyncio.run(main())
"""
    id = client.enqueue(name, "").id
    program = programs.start("-c", source)
    assert program.communicate(timeout=SOON)[0] == "charged\n"
    assert program.returncode == 143

    job = read_job(client, id)
    assert (job["state"], job["attempt"]) == ("ready", 0)


@pytest.mark.parametrize("is_async", [False, True])
def test_a_handler_that_ignores_the_stop_uses_an_attempt(
    client: tenure.Client, programs: Programs, name: str, is_async: bool
) -> None:
    source = f"""
import asyncio, contextlib, os, signal, time, tenure
tenure._jobs.thread_worker.REPORT_TIMEOUT = tenure._jobs.attempt.ABANDON_AFTER = 0

def handle(job):
    print(job.token)
    os.kill(os.getpid(), signal.SIGTERM)
    return hang() if {is_async} else time.sleep({LONG})

async def hang():
    while True:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep({LONG})

tenure.exit_on_sigterm()
client = tenure.AsyncClient() if {is_async} else tenure.Client()
asyncio.run(client.worker("{name}", handle, grace=0, visibility={LONG}).run())
"""
    id = client.enqueue(name, "", max_attempts=1).id
    token = programs.run("-c", source).split()[0]
    with pytest.raises(tenure.JobFailedError, match="the worker stopped before"):
        client.job(id).result()

    # Only an abandoned delivery can still report a success.
    client.change("queues:ack", {"receipts": [{"id": id, "token": token}]})
    assert read_job(client, id)["state"] == "done"
