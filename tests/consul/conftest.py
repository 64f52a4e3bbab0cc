"""Fixtures for the tests of clients and applications. With `--real`, the tests run on the real
Consul."""

import contextlib
import os
import signal
import subprocess

import pytest

from cluster import Cluster, Consul
from results import pytest_runtest_makereport, pytest_unconfigure  # noqa: F401


def pytest_addoption(parser):
    parser.addoption("--real", action="store_true", help="test the clients on the server CONSUL")


@pytest.fixture(scope="session")
def servers(pytestconfig):
    """Creates a cluster with the given number of members."""
    if not pytestconfig.getoption("real"):
        return Cluster
    # Turn off Consul's cleanup of dead servers, or a killed server has no vote for ten seconds
    # after its restart.
    return lambda members: Consul(members, config={"autopilot": {"cleanup_dead_servers": False}})


@pytest.fixture(scope="module")
def lone(servers):
    """A lone member, which the tests of a file share."""
    with servers(1) as cluster:
        yield cluster.members[0]


@pytest.fixture
def three(servers):
    """A new cluster of three members."""
    with servers(3) as cluster:
        yield cluster


@pytest.fixture
def spawn():
    """Starts a process. It is killed after the test, together with its children."""
    processes = []

    def start(*command, **options):
        options = {"stdin": subprocess.DEVNULL, "text": True, **options}
        processes.append(subprocess.Popen(command, start_new_session=True, **options))
        return processes[-1]

    yield start
    for process in processes:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
