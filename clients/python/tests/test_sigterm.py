"""SIGTERM in a program that runs a worker, and has set no handler."""

import asyncio
import signal
from typing import Any

import pytest
import tenure
from conftest import Programs, Server
from patience import SOON
from test_queue import read_job
from test_steps import both_workers

PROGRAM = """
import asyncio, multiprocessing, os, patience, signal, sys, tenure, threading, time
queue, is_async = sys.argv[1], sys.argv[2] == "True"

def terminate():
    os.kill(os.getpid(), signal.SIGTERM)
    patience.until(lambda: tenure._jobs.sigterm.is_pending)

def run(handle, queue=queue, grace=patience.LONG):
    options = dict(grace=grace, visibility=patience.LONG)
    if is_async:
        in_thread = lambda job: asyncio.to_thread(handle, job)
        asyncio.run(tenure.AsyncClient().worker(queue, in_thread, **options).run())
    else:
        tenure.worker(queue, handle, **options).run()
    print("returned")
"""


def run(programs: Programs, source: str, queue: str, is_async: bool) -> tuple[int, str]:
    program = programs.start("-W", "ignore", "-c", PROGRAM + source, queue, str(is_async))
    output, _ = program.communicate(timeout=SOON)
    return program.returncode, output


@both_workers
def test_the_job_finishes_and_then_the_signal_ends_the_process(
    client: tenure.Client, programs: Programs, name: str, is_async: bool
) -> None:
    source = """
def handle(job):
    terminate()
    terminate()
    job.check()
    print("finished")
run(handle)
"""
    first, second = (client.enqueue(name, "") for _ in range(2))

    assert run(programs, source, name, is_async) == (-signal.SIGTERM, "finished\n")

    assert first.status().state == "done"
    assert (second.status().state, second.status().attempt) == ("ready", 0)


@both_workers
def test_a_job_that_is_cut_off_is_logged_and_reported(
    client: tenure.Client, programs: Programs, name: str, is_async: bool
) -> None:
    source = """
tenure._jobs.thread_worker.REPORT_TIMEOUT = 0
def handle(job):
    terminate()
    time.sleep(patience.LONG)
run(handle, grace=0)
"""
    job = client.enqueue(name, "", key="order-1")

    status, output = run(programs, source, name, is_async)

    assert status == -signal.SIGTERM
    assert output.count(f"job {job.id} (key `order-1`) of `{name}` is cut off") == 1
    assert "the worker stopped before" in read_job(client, job.id)["attempts"][0]["error"]


@both_workers
def test_the_main_worker_waits_for_one_in_another_thread(
    client: tenure.Client, programs: Programs, name: str, is_async: bool
) -> None:
    source = """
workers = tenure._jobs.sigterm._workers
def handle(job):
    patience.until(lambda: signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL)
    terminate()
    patience.until(lambda: len(workers) == 1)
threading.Thread(target=run, args=[handle]).start()
run(print, queue + "-idle")
"""
    job = client.enqueue(name, "")

    assert run(programs, source, name, is_async) == (-signal.SIGTERM, "")

    assert job.status().state == "done"


@both_workers
def test_a_forked_worker_stops_gracefully_too(
    client: tenure.Client, programs: Programs, name: str, is_async: bool
) -> None:
    source = """
tenure.exit_on_sigterm()
child = multiprocessing.get_context("fork").Process(target=run, args=[lambda job: terminate()])
child.start()
child.join()
print(child.exitcode)
"""
    job = client.enqueue(name, "")

    assert run(programs, source, name, is_async) == (0, "-15\n")

    assert job.status().state == "done"


def test_a_process_that_a_handler_forks_ends_at_once(
    client: tenure.Client, programs: Programs, name: str
) -> None:
    source = """
def handle(job):
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=[patience.LONG])
    child.start()
    child.terminate()
    child.join()
    print(child.exitcode)
    terminate()
run(handle)
"""
    client.enqueue(name, "")

    assert run(programs, source, name, False) == (-signal.SIGTERM, "-15\n")


@both_workers
@pytest.mark.parametrize("handler", [signal.SIG_DFL, signal.SIG_IGN, print])
def test_a_worker_leaves_the_programs_handler_in_place(
    server: Server, client: tenure.Client, name: str, is_async: bool, handler: Any
) -> None:
    def handle(job: tenure.Job) -> bool:
        worker.stop()
        return signal.getsignal(signal.SIGTERM) is handler

    worker: Any = (tenure.AsyncClient(server.address) if is_async else client).worker(name, handle)
    job = client.enqueue(name, "")

    previous = signal.signal(signal.SIGTERM, handler)
    try:
        asyncio.run(worker.run()) if is_async else worker.run()
        assert signal.getsignal(signal.SIGTERM) is handler
    finally:
        signal.signal(signal.SIGTERM, previous)
    assert job.result(wait=SOON) == (handler is not signal.SIG_DFL)
