"""The documented form of a leader inside gunicorn."""

import re
import signal
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import tenure
from conftest import Programs
from pages import README, example
from patience import LONG, SOON, until
from test_locks import has_waiter

APPLICATION = """
import os, time
from patience import until

def note(event):
    with open("events", "a") as file:
        print(event, file=file)

def schedule(term):
    note("leads")
    term.wait_lost()
    time.sleep(0.2)  # An exit that does not wait for the work would cut it off here.
    note("returns")

def app(environ, start_response):
    note("serves")
    until(lambda: os.path.exists("may-respond"))
    start_response("200 OK", [])
    return [b"paid"]
"""

NOTE_EXITS = """
def child_exit(server, worker):
    with open("exits", "a") as file:
        print(worker.pid, file=file)
"""

FLAGS = {
    "sync": [],
    "preload": ["--preload"],
    "threads": ["--threads", "2"],
    "gevent": ["--worker-class", "gevent"],
}


@pytest.fixture(params=FLAGS)
def gunicorn(
    request: Any, programs: Programs, client: tenure.Client, name: str
) -> Iterator[tuple[Any, str]]:
    """Two workers, one of which leads. No ttl and no timeout ends during the test."""
    configuration = example(README, "def worker_exit").replace('"scheduler"', repr(name))
    configuration = configuration.replace('{"stop"', f'{{"ttl": {LONG}, "stop"')
    (programs.directory / "gunicorn.conf.py").write_text(configuration + NOTE_EXITS)
    (programs.directory / "scheduler.py").write_text(APPLICATION)

    flags = ["--bind=127.0.0.1:0", "--workers=2", "--timeout=0", f"--graceful-timeout={LONG:.0f}"]
    server = programs.start("-m", "gunicorn", *flags, *FLAGS[request.param], "scheduler:app")
    try:
        assert server.stdout
        urls = (re.search(r"http://127\.0\.0\.1:\d+", line) for line in server.stdout)
        url = next(found for found in urls if found)[0]
        until(lambda: programs.lines("events"), "the first term")
        # gunicorn loses a signal that reaches a worker just after its fork.
        until(lambda: has_waiter(client, name), "the second worker")
        yield server, url
    finally:
        (programs.directory / "may-respond").touch()
        server.terminate()  # SIGKILL would leave the workers behind.
        server.wait(SOON)


def terms(programs: Programs) -> list[str]:
    return [event for event in programs.lines("events") if event != "serves"]


def test_a_stop_finishes_the_request_and_the_work_and_steps_down(
    gunicorn: tuple[Any, str], programs: Programs, client: tenure.Client, name: str
) -> None:
    server, url = gunicorn
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    with ThreadPoolExecutor(1) as thread:
        response = thread.submit(lambda: opener.open(url, timeout=SOON).read())
        until(lambda: "serves" in programs.lines("events"), "the request")
        server.terminate()
        # The idle worker exits, so the signal has arrived.
        assert any("Worker exiting" in line for line in server.stdout)
        (programs.directory / "may-respond").touch()

        assert response.result() == b"paid"
    assert server.wait(SOON) == 0

    assert terms(programs) in (["leads", "returns"], ["leads", "returns"] * 2)
    lock = client.read("locks:get", {"name": name})["lock"]
    assert (lock["holders"], lock["waiters"]) == ([], [])


def test_after_a_reload_another_worker_leads(
    gunicorn: tuple[Any, str], programs: Programs, client: tenure.Client, name: str
) -> None:
    server, _ = gunicorn

    server.send_signal(signal.SIGHUP)

    until(lambda: terms(programs)[:3] == ["leads", "returns", "leads"], "the next term")
    # A new worker that has not started yet would lose the signal to stop.
    until(lambda: len(programs.lines("exits")) == 2, "the exits of the old workers")
    until(lambda: has_waiter(client, name), "the second new worker")
