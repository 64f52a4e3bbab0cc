"""Programs that gevent or eventlet has patched."""

import sys
from types import SimpleNamespace

import pytest
import tenure
from conftest import Programs

PATCH = "from gevent import monkey; monkey.patch_all()\n"
IMPORT = "import os, sys, time, sitecustomize, patience, tenure; name = sys.argv[1]\n"
STARTS = {
    "before the import": PATCH + IMPORT,
    "after the import": IMPORT + PATCH,
    "after the first use": IMPORT + "early = tenure.settings(name + '-early', 0)\n" + PATCH,
}


def run(programs: Programs, name: str, text: str, start: str = "before the import") -> str:
    environment = programs.environment
    # A host name needs a resolver, which gevent also replaces.
    address = environment["TENURE_ENDPOINTS"]
    environment["TENURE_ENDPOINTS"] = address.replace("127.0.0.1", "localhost")
    # Extend the path later, or `sitecustomize.py` would import the client before the patch.
    path = environment.pop("PYTHONPATH").split(":")
    setup = f"import sys; sys.path[:0] = {path}; sys.modules.pop('sitecustomize', None)\n"
    return programs.run("-W", "ignore", "-c", setup + STARTS[start] + text, name)


@pytest.mark.parametrize("start", STARTS)
def test_renewals_continue_during_a_blocking_call(
    programs: Programs, name: str, start: str
) -> None:
    text = """
def outlive(lease):
    # Like a database driver, the original `sleep` never lets another greenlet run.
    patched, time.sleep = time.sleep, monkey.get_original("time", "sleep")
    patience.outlive(lease)
    time.sleep = patched
    print("kept")
with tenure.lock(name, ttl=patience.LONG) as held:
    outlive(held._session._lease)
tenure.once(name, lambda attempt: outlive(attempt._lease), scope="test", ttl=patience.LONG)
tenure.enqueue(name, "")
def handle(job):
    outlive(job._lease)
    worker.stop()
worker = tenure.worker(name, handle, visibility=patience.LONG)
worker._check_connection = lambda: iter(())  # A jump of the clock would look like an outage.
worker.run()
"""
    assert run(programs, name, text, start) == "kept\n" * 3


@pytest.mark.parametrize("start", STARTS)
def test_a_forked_child_follows_settings(programs: Programs, name: str, start: str) -> None:
    text = """
seen = []
settings = tenure.settings(name, 0, on_change=seen.append)
child = os.fork()
time.sleep, patched = monkey.get_original("time", "sleep"), time.sleep
if child:
    tenure.Client().change("configs:publish", {"key": name, "content": "1"})
patience.until(lambda: settings.value == 1)
time.sleep = patched
os.write(1, b"%r" % patience.until(lambda: seen[1:]))
if child:
    os.waitpid(child, 0)
"""
    assert run(programs, name, text, start) == "[1][1]"


def test_on_change_runs_among_the_greenlets_of_the_program(programs: Programs, name: str) -> None:
    text = """
import gevent.queue
hubs = gevent.queue.Queue()
settings = tenure.settings(name, 0, on_change=lambda _: hubs.put(gevent.get_hub()))
tenure.Client().change("configs:publish", {"key": name, "content": "1"})
print(hubs.get() is hubs.get() is gevent.get_hub())
"""
    assert run(programs, name, text) == "True\n"


def test_a_wait_for_a_change_lets_other_greenlets_run(programs: Programs, name: str) -> None:
    text = """
import gevent
settings = tenure.settings(name, 0)
gevent.spawn(tenure.Client().change, "configs:publish", {"key": name, "content": "1"})
print(settings.wait_changed(), settings.value)
"""
    assert run(programs, name, text) == "True 1\n"


def test_greenlets_take_turns_as_leaders(programs: Programs, name: str) -> None:
    text = """
import gevent, threading
led = []
def lead(candidate, stop):
    def work(term):
        led.append(candidate)
        term.wait_lost()
    return gevent.spawn(lambda: tenure.run_as_leader(name, work, ttl=patience.LONG, stop=stop))
def lock():
    return tenure.Client().read("locks:get", {"name": name})["lock"]
stops = [threading.Event() for _ in range(3)]
calls = [lead("ann", stops[0])]
patience.until(lambda: lock()["holders"])
calls += [lead("bob", stops[1])]
patience.until(lambda: lock()["waiter_count"] == "1")
calls += [lead("eve", stops[2])]
patience.until(lambda: lock()["waiter_count"] == "2")
stops[1].set()
patience.until(lambda: lock()["waiter_count"] == "1")
stops[0].set()
patience.until(lambda: len(led) == 2)
stops[2].set()
gevent.joinall(calls, raise_error=True)
print(*led, lock()["holders"])
"""
    assert run(programs, name, text) == "ann eve []\n"


def test_the_background_disturbs_neither_asyncio_nor_subprocess(
    programs: Programs, name: str
) -> None:
    text = """
import asyncio, subprocess
settings = tenure.settings(name, 0)
asyncio.run(asyncio.sleep(0))
count_threads = lambda: os.write(1, b"%d" % len(os.listdir("/proc/self/task")))
subprocess.run("true", preexec_fn=count_threads)
"""
    assert run(programs, name, text) == "1"


def test_only_a_spawned_greenlet_can_wait_cheaply(programs: Programs, name: str) -> None:
    text = """
import gevent
from tenure._transport.threads import is_in_greenlet
print(is_in_greenlet(), gevent.spawn(is_in_greenlet).get())
"""
    assert run(programs, name, text) == "False True\n"


def test_eventlet_is_refused_once_it_has_patched_threads(
    client: tenure.Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    patched = {"socket"}
    patcher = SimpleNamespace(is_monkey_patched=lambda module: module in patched)
    monkeypatch.setitem(sys.modules, "eventlet.patcher", patcher)
    client.put(name, "")
    patched.add("thread")
    with pytest.raises(tenure.InvalidError, match="eventlet"):
        client.put(name, "")
    patched.clear()


def test_native_threads_are_reused_instead_of_ending(programs: Programs, name: str) -> None:
    text = """
from tenure._transport import threads
ids, get_id = [], monkey.get_original("_thread", "get_native_id")
for _ in range(2):
    threads.start(lambda: ids.append(get_id())).wait(patience.LONG)
print(ids[0] == ids[1])
"""
    assert run(programs, name, text) == "True\n"


def test_a_timeout_of_gevent_ends_the_attempt(programs: Programs, name: str) -> None:
    text = """
import gevent, logging
logging.disable()
def handle(job):
    worker.stop()
    with gevent.Timeout(0.05, False):
        job.step("charge", lambda step: time.sleep(patience.LONG), on_unknown="retry")
    return "declined"
job = tenure.enqueue(name, "", max_attempts=1)
worker = tenure.worker(name, handle)
worker.run()
try:
    job.result()
except tenure.JobFailedError as error:
    print("interrupted by Timeout" in error.last_error)
"""
    assert run(programs, name, text) == "True\n"
