"""Lock and Semaphore of the unmodified Go client, while leaders and holders are killed."""

import os
import queue
import subprocess
import threading
from pathlib import Path

import pytest

# The client's sessions have a TTL of 15 s, so they end after 30 s without a renewal.
LONGER_THAN_A_SESSION = 35
LIMITS = {"lock": 1, "semaphore": 2}


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    path = tmp_path_factory.mktemp("locks") / "locks"
    subprocess.run(["go", "build", "-o", path, "./locks"], cwd=Path(__file__).parent, check=True)
    return path


class Contenders:
    """Five processes that write to one pipe, so that their lines are in the order of events."""

    def __init__(self, spawn, program, address, limit):
        self.limit, self.holders, self.lines = limit, [], queue.Queue()
        read, write = os.pipe()
        self.processes = {
            name: spawn(program, address, name, str(limit), stdin=subprocess.PIPE, stdout=write) for name in "abcde"
        }
        os.close(write)
        threading.Thread(target=self.read, args=[read], daemon=True).start()

    def read(self, pipe):
        with open(pipe) as lines:
            for line in lines:
                self.lines.put(line.split())

    def fill(self):
        """Waits until the number of holders reaches the limit."""
        while len(self.holders) < self.limit:
            name, event = self.lines.get(timeout=120)
            assert event == "held", f"{name} {event}"
            self.holders.append(name)

    def expect_no_change(self, seconds):
        with pytest.raises(queue.Empty):
            print("while", self.holders, "held:", *self.lines.get(timeout=seconds))

    def pass_around(self):
        for _ in range(10):
            self.fill()
            self.expect_no_change(0.1)
            name = self.holders.pop(0)
            print(file=self.processes[name].stdin, flush=True)
            assert self.lines.get(timeout=120) == [name, "released"]
        self.fill()

    def kill_holder(self):
        self.processes[self.holders.pop(0)].kill()


@pytest.mark.parametrize("kind", LIMITS)
def test_holders_keep_their_locks_through_a_change_of_leader(three, spawn, program, kind):
    contenders = Contenders(spawn, program, three.followers()[0].http, LIMITS[kind])
    contenders.pass_around()
    three.leader().kill()
    contenders.expect_no_change(LONGER_THAN_A_SESSION)
    contenders.pass_around()


@pytest.mark.parametrize("through", ["member", "agent"])
@pytest.mark.parametrize("kind", LIMITS)
def test_one_waiter_replaces_a_holder_killed_with_the_leader(three, spawn, program, kind, through):
    server = three.agent("web") if through == "agent" else three.followers()[0]
    contenders = Contenders(spawn, program, server.http, LIMITS[kind])
    contenders.pass_around()
    three.leader().kill()
    contenders.kill_holder()
    contenders.fill()
    # Waiters try again every five seconds during a lock delay.
    contenders.expect_no_change(6)
    contenders.pass_around()
