"""Fixtures for the tests of clients and applications. With `--real`, the tests run on the real
Consul."""

import contextlib
import ctypes
import os
import shutil
import signal
import subprocess

import pytest

from cluster import FAR_USER, Cluster, Consul, DropIn
from results import pytest_runtest_makereport, pytest_unconfigure  # noqa: F401

CLONE_NEWNET = 0x40000000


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
def node():
    """Prepares a `consul agent` that neither bootstraps nor joins, unless its settings ask for that."""
    with contextlib.ExitStack() as running:

        def prepare(name, role="server", **settings):
            settings = {"node_name": name, "bootstrap": None, "retry_join": None, **settings}
            # A busy machine must not cause an election.
            variables = ["TENURE_ELECTION_TIMEOUT=5s"]

            agent = DropIn(role, settings, variables)
            running.callback(agent.close)
            return agent

        yield prepare


@pytest.fixture
def network():
    """Moves the test into its own network, where all ports are free.

    It has the interfaces eth1 (10.9.0.1) and docker0 (172.17.0.1).
    """
    libc = ctypes.CDLL(None)
    if not shutil.which("ip"):
        pytest.skip("needs ip")

    with open("/proc/thread-self/ns/net") as original:
        if libc.unshare(CLONE_NEWNET) != 0:
            pytest.skip("needs root, for a network namespace")

        try:
            commands = [
                "link add eth1 type veth peer name docker0",
                "address add 10.9.0.1/24 dev eth1",
                "address add 172.17.0.1/16 dev docker0",
                *(f"link set {name} up" for name in ("lo", "eth1", "docker0")),
            ]
            subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)
            yield
        finally:
            assert libc.setns(original.fileno(), CLONE_NEWNET) == 0


@pytest.fixture
def far_node(network, node):
    """Like `node`, for a server that `firewall` can cut off."""
    if not shutil.which("setpriv"):
        pytest.skip("needs setpriv")

    def prepare(name, **settings):
        server = node(name, **settings)
        server.wrapper = ["setpriv", f"--reuid={FAR_USER}", "--inh-caps=+dac_override", "--ambient-caps=+dac_override"]
        return server

    return prepare


@pytest.fixture
def spawn():
    """Starts a process. It is killed after the test, together with its children."""
    processes = []

    def start(*command, **options):
        options = {"stdin": subprocess.DEVNULL, "text": True, **options}
        process = subprocess.Popen(command, start_new_session=True, **options)
        processes.append(process)
        return process

    yield start

    for process in processes:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
