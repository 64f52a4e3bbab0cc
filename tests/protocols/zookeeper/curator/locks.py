"""Tenure lists the holders, waiters and tokens of Curator's recipes.

TENURE is the path of the tenure binary, and JARS the directory with the jars of pom.xml.
"""

import functools
import json
import pathlib
import re
import subprocess

from application import Setup, java
from launch import until
from results import run_all


class Lock:
    """A path, and the clients in Contenders.java that compete for it."""

    def __init__(self, setup, process, path):
        self.setup, self.process, self.path = setup, process, path

    def send(self, name, action):
        print(f"{self.path}:{name}", action, self.path, file=self.process.stdin, flush=True)

    def grant(self, name, action):
        """Waits until a client holds the lock, and returns its znode and its token."""
        line = rf"{self.path}:{name} {action} (\S+) (\d+)\n"
        found = until(lambda: re.search(line, self.setup.read("contenders.log")), f"{name} to hold {self.path}")
        return found[1], int(found[2])

    def listed(self, contenders):
        """The holders with their tokens, and the waiters, once there are this many in all."""

        def complete():
            for lock in json.loads(self.setup.members[0].read(f"v1/locks?name={self.path}")).get("locks", []):
                holders = [(it["owner_id"], int(it["token"])) for it in lock["holders"]]
                waiters = [it["owner_id"] for it in lock.get("waiters", [])]
                return len(holders + waiters) == contenders and (holders, waiters)

        return until(complete, f"{contenders} contenders for {self.path}")


def expect_grants(lock, *groups):
    """Each group lists the actions of clients that hold the lock together."""
    clients = list(enumerate(action for group in groups for action in group))
    for at, action in clients:
        lock.send(at, action)
        holders, waiters = lock.listed(at + 1)
    order = [znode for znode, _ in holders] + waiters
    for group in groups:
        holders, waiters = lock.listed(len(clients))
        holding, clients = clients[: len(group)], clients[len(group) :]
        assert holders == [lock.grant(*client) for client in holding]
        assert [znode for znode, _ in holders] + waiters == order[holding[0][0] :]
        for at, _ in holding:
            lock.send(at, "close")


def mutex(lock):
    expect_grants(lock, ["mutex"], ["mutex"], ["mutex"])


def leader_latch(lock):
    expect_grants(lock, ["latch"], ["latch"], ["latch"])


def read_write_lock(lock):
    expect_grants(lock, ["read", "read"], ["write"], ["read", "read"])


def downgraded_write_lock(lock):
    """The reader's znode is newer than that of the waiter, but has the old writer's sequence number."""
    lock.send("first", "write")
    lock.grant("first", "write")
    lock.send("second", "write")
    _, waiters = lock.listed(2)
    lock.send("first", "read")
    reader = lock.grant("first", "read")
    lock.send("first", "release-write")
    listed = lock.listed(2)
    assert listed == ([reader], waiters), listed


if __name__ == "__main__":
    with Setup() as setup:
        program = pathlib.Path(__file__).resolve().with_name("Contenders.java")
        process = setup.start("contenders", java(program, setup.addresses), stdin=subprocess.PIPE, text=True)
        run_all(
            [
                (test.__name__, "1", functools.partial(test, Lock(setup, process, f"/{test.__name__}")))
                for test in (mutex, leader_latch, read_write_lock, downgraded_write_lock)
            ]
        )
