"""Processes that fork, sleep or end."""

import asyncio
import ctypes
import multiprocessing
import os
import shutil
import signal
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
import tenure
from conftest import HERE, Programs, Server, publish
from patience import LONG, SOON, outlive, until


def fork(work: Callable[[], object]) -> int:
    """Runs something in a child, and returns its pid. The child exits with 0 if it succeeds."""
    child = os.fork()
    if child == 0:
        code = 1
        try:
            work()
            code = 0
        finally:
            os._exit(code)
    return child


def ends_well(child: int) -> None:
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


def test_two_forked_workers_count_to_two(client: tenure.Client, name: str) -> None:
    client.counter(name).add(0)
    children = [fork(lambda: client.counter(name).add()) for _ in range(2)]
    for child in children:
        ends_well(child)
    assert client.counter(name).add(0) == 2


# Forks as a C program does. `PyDLL` keeps the GIL, so that no other thread has it in the child.
WITHOUT_HOOKS = """
import ctypes, os, sys, tenure
counter = tenure.counter(sys.argv[1])
{before}
for _ in range(2):
    if ctypes.PyDLL(None).fork() == 0:
        print(counter.add())
        sys.exit()
    os.wait()
print(counter.add())
"""


def test_a_fork_without_hooks_before_the_first_call_shares_no_ids(
    programs: Programs, name: str
) -> None:
    assert programs.run("-c", WITHOUT_HOOKS.format(before=""), name) == "1\n2\n3\n"


def test_a_fork_without_hooks_after_a_call_is_refused(programs: Programs, name: str) -> None:
    output = programs.run("-c", WITHOUT_HOOKS.format(before="counter.get()"), name)

    assert output.count("InvalidError: this process was forked without Python's hooks") == 2
    assert "`--lazy-apps`" in output
    assert output.endswith("\n1\n")


def test_a_worker_may_become_one_of_gevent_after_the_fork(programs: Programs, name: str) -> None:
    """`gunicorn --preload -k gevent` loads the program, forks, and then patches Python."""
    program = f"""
import os, signal, time, tenure
tenure.put("{name}", "")
child = os.fork()
if child:
    os._exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
signal.alarm(60)
from gevent import monkey, pool
monkey.patch_all()
def work(number):
    with tenure.lock("{name}", wait=60):
        time.sleep(0.001)
    return number
print(sum(pool.Pool(20).map(work, range(40))), flush=True)
"""
    assert programs.run("-W", "ignore", "-c", program) == "780\n"


def test_settings_opened_before_a_fork_follow_changes_in_each_worker(
    client: tenure.Client, name: str
) -> None:
    publish(client, name, "old")
    settings = client.settings(name, "none")
    assert settings.value == "old"

    def follows() -> None:
        until(lambda: settings.value == "new", "the new value")

    children = [fork(follows) for _ in range(2)]
    publish(client, name, "new")
    until(lambda: settings.value == "new", "the new value")
    for child in children:
        ends_well(child)


def test_a_fork_right_after_the_start_is_no_fork_in_the_middle_of_an_import(
    client: tenure.Client, programs: Programs, name: str
) -> None:
    text = """
import os, sys, time, tenure
settings = tenure.settings(sys.argv[1], "old")
os.fork()
os.write(1, b"follows\\n")
while settings.value != "new":
    time.sleep(0.05)
os.write(1, b"new\\n")
"""
    program = programs.start("-W", "ignore", "-c", text, name)
    assert program.stdout
    assert [program.stdout.readline() for _ in range(2)] == ["follows\n"] * 2
    publish(client, name, "new")
    assert program.stdout.read() == "new\nnew\n"


def test_a_fork_keeps_the_lock_of_its_parent(client: tenure.Client, name: str) -> None:
    with client.lock(name, ttl=LONG) as held:

        def leaves() -> None:
            assert held.lost
            with pytest.raises(tenure.LostError):
                client.put(name, "mine", lock=held)
            with pytest.raises(tenure.LostError):
                held.release()

        ends_well(fork(leaves))
        outlive(held._session._lease)
        client.put(name, "mine", lock=held)


def test_a_child_that_ends_in_the_ordinary_way_frees_nothing(programs: Programs, name: str) -> None:
    text = """
import os, patience, sys, tenure
held = tenure.lock(sys.argv[1], ttl=patience.LONG).acquire()
if os.fork() == 0:
    sys.exit()
os.wait()
patience.outlive(held._session._lease)
tenure.put("a", "b", lock=held)
print("still mine")
"""
    assert programs.run("-W", "ignore", "-c", text, name) == "still mine\n"


def test_a_lock_is_lost_after_a_computation_without_a_pause(
    client: tenure.Client, name: str
) -> None:
    with pytest.raises(tenure.LostError), client.lock(name, ttl=1) as held:
        # This call holds the GIL, so the background thread cannot renew the lock.
        ctypes.PyDLL(None).usleep(int(held._session.ttl * 1e6))
        assert held.lost


def test_a_client_can_be_given_to_another_process(
    client: tenure.Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Lets the child processes find `sitecustomize.py`.
    monkeypatch.setenv("PYTHONPATH", str(HERE), prepend=os.pathsep)
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        assert pool.apply(client.put, [name, "shared"])
        assert pool.apply(tenure.get, [name]) == client.get(name)


def test_a_child_may_use_the_client_while_another_thread_of_its_parent_does(
    client: tenure.Client, name: str
) -> None:
    stop = threading.Event()

    def writes() -> None:
        while not stop.is_set():
            client.put(name, "parent")

    thread = threading.Thread(target=writes)
    thread.start()
    try:
        for _ in range(5):
            ends_well(fork(lambda: client.lock(f"{name}-child", wait=SOON).acquire().release()))
    finally:
        stop.set()
        thread.join()


def test_no_fork_comes_in_the_middle_of_the_import_that_a_first_call_needs(
    programs: Programs,
) -> None:
    """Unless the client imports the host name codec early, a forked child could wait forever for an
    import that another thread of its parent began."""
    printed = programs.run("-c", "import sys, tenure; print('encodings.idna' in sys.modules)")
    assert printed == "True\n"


# Holds a lock until it is stopped. A test that waits for its ttl or its timeout times out.
HOLDS_A_LOCK = """
import sys, time, tenure
tenure.exit_on_sigterm()
with tenure.Client(timeout=300).lock(sys.argv[1], ttl=600):
    print("held", flush=True)
    while True:
        time.sleep(0.05)
"""


def test_sigterm_inside_a_lock_frees_it_at_once(
    client: tenure.Client, programs: Programs, name: str
) -> None:
    program = programs.start("-c", HOLDS_A_LOCK, name)
    assert program.stdout and program.stdout.readline() == "held\n"
    program.send_signal(signal.SIGTERM)
    client.lock(name, wait=SOON).acquire().release()
    assert program.wait(SOON) == 128 + signal.SIGTERM


def test_a_pool_can_end_a_process_that_computes(programs: Programs) -> None:
    text = """
import multiprocessing, os, patience, tenure
def compute():
    open("computes", "w").close()
    sum(range(10**11))
tenure.exit_on_sigterm()
with multiprocessing.get_context("fork").Pool(1) as pool:
    pool.apply_async(compute)
    patience.until(lambda: os.path.exists("computes"))
print("continues")
"""
    assert programs.run("-c", text) == "continues\n"


def test_sigterm_during_a_fork_ends_the_child_and_later_reaches_the_parent(
    programs: Programs,
) -> None:
    """Python runs the child's hooks in the order of their registration."""
    text = """
import os, signal, sys
os.register_at_fork(after_in_child=lambda: os.kill(os.getpid(), signal.SIGTERM))
import tenure
tenure.exit_on_sigterm()
if os.fork() == 0:
    os._exit(0)
print(os.waitstatus_to_exitcode(os.wait()[1]))
try:
    signal.raise_signal(signal.SIGTERM)
except SystemExit as end:
    print(end.code)
"""
    assert programs.run_bare("-c", text) == "-15\n143\n"


def test_what_is_stopped_does_not_wait_for_a_server(
    own_server: Server, programs: Programs, name: str, limits: pytest.MonkeyPatch
) -> None:
    limits.undo()
    programs.environment["TENURE_ENDPOINTS"] = own_server.address
    program = programs.start("-c", HOLDS_A_LOCK, name, role="impatient")
    assert program.stdout and program.stdout.readline() == "held\n"

    async def cancel() -> None:
        client = tenure.AsyncClient(own_server.address, timeout=300)
        holds = asyncio.Event()

        async def hold() -> None:
            async with client.lock(f"{name}-task"):
                holds.set()
                await asyncio.sleep(LONG)

        task = asyncio.ensure_future(hold())
        await holds.wait()
        own_server.stop()
        task.cancel()
        await asyncio.wait([task], timeout=SOON)
        assert task.cancelled()
        await client.close()

    asyncio.run(cancel())
    program.send_signal(signal.SIGTERM)
    assert program.wait(SOON) == 128 + signal.SIGTERM


def test_a_server_that_was_emptied_is_noticed(own_server: Server, name: str) -> None:
    """An emptied server's tokens start again from 1, so guards that check them would refuse all
    later writes."""
    with tenure.Client(own_server.address) as client:
        client.put(name, "before")
        own_server.stop()
        shutil.rmtree(own_server.directory / "data")
        own_server.start()
        with pytest.raises(tenure.UnknownError, match=r"`lock`.*another cluster"):
            client.lock(name).acquire()


def test_the_module_runs_the_command(programs: Programs, tmp_path: Path) -> None:
    """`pip install --target` puts the command into `bin`, beside the package."""
    shutil.copytree(Path(tenure.__file__).parent, tmp_path / "lib/tenure")
    (tmp_path / "lib/bin").mkdir()
    (tmp_path / "lib/bin/tenure").symlink_to(Path(os.environ["TENURE"]).absolute())
    programs.environment["PYTHONPATH"] = str(tmp_path / "lib")
    assert programs.run("-m", "tenure", "--version").startswith("tenure ")


def test_no_handler_is_set_unless_asked_for(programs: Programs) -> None:
    text = """
import signal, tenure
before = signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT)
client = tenure.Client()
held = client.lock("unhandled").acquire()
assert before == (signal.getsignal(signal.SIGTERM), signal.getsignal(signal.SIGINT))
print("ended")
"""
    # The program must exit even though it has not closed its client.
    assert programs.run("-c", text) == "ended\n"


def test_a_frozen_process_detects_the_loss_at_its_first_check(
    client: tenure.Client, programs: Programs, name: str
) -> None:
    text = """
import logging, sys, tenure
logging.disable()
held = tenure.lock(sys.argv[1], ttl=5).acquire()
print("held", flush=True)
sys.stdin.readline()
print(held.lost, flush=True)
"""
    program = programs.start("-c", text, name)
    assert program.stdin and program.stdout and program.stdout.readline() == "held\n"
    program.send_signal(signal.SIGSTOP)
    with client.lock(name, wait=SOON):
        program.stdin.write("\n")
        program.stdin.flush()
        program.send_signal(signal.SIGCONT)
        assert program.stdout.readline() == "True\n"


def test_it_needs_only_h11(programs: Programs, name: str) -> None:
    text = f"import tenure; print(tenure.counter('{name}').add(timeout={SOON}))"
    assert programs.run_bare("-c", text) == "1\n"
