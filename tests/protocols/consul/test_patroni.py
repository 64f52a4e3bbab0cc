"""Runs the test of Patroni in ../etcd/clients/patroni with `consul:`, and one agent for each server.

PATRONI is the path of the program.
"""

import subprocess
from pathlib import Path


def test_patroni_survives_a_switchover_and_kills(three, spawn):
    agents = ",".join(three.agent(name).http for name in ("a", "b"))
    command, pipe = ["go", "run", "./etcd/clients/patroni", "-consul", agents], subprocess.PIPE
    test = spawn(*command, cwd=Path(__file__).parent.parent, stdin=pipe, stdout=pipe)
    actions = {"kill the leader": lambda: three.leader().kill(), "restart it": three.start}
    for line in map(str.strip, test.stdout):
        print("patroni:", line)
        if line in actions:
            actions[line]()
            print("done", file=test.stdin, flush=True)
    assert test.wait() == 0
