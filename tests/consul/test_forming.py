"""Servers of `consul agent` form one cluster, and never several. CI runs these tests."""

import contextlib

import pytest

from cluster import DropIn
from launch import until


@pytest.fixture
def node():
    """Prepares a `consul agent` that neither bootstraps nor joins, unless its settings say so."""
    with contextlib.ExitStack() as running:

        def prepare(name, role="server", **settings):
            settings = {"node_name": name, "bootstrap": None, "retry_join": None, **settings}
            # A busy machine must not cause an election.
            variables = ["TENURE_ELECTION_TIMEOUT=5s"]
            return running.enter_context(contextlib.closing(DropIn(role, settings, variables)))

        yield prepare


def acquires(node):
    """Whether a new session gets the lock through this node."""
    session = node.put("/v1/session/create", {"Checks": []}).json["ID"]
    return node.put(f"/v1/kv/leader?acquire={session}").json


def await_voters(servers):
    for server in servers:
        server.until(lambda: server.read("readyz"), "its vote")
    peers = sorted(it.peer for it in servers)
    for server in servers:
        server.until(lambda: sorted(server.get("/v1/status/peers").json) == peers, "all voters")


@pytest.mark.parametrize("seeds", [3, 1])
def test_three_servers_that_expect_each_other_form_one_cluster(node, seeds):
    servers = [node(f"s{n}", bootstrap_expect=3) for n in range(3)]
    for server in servers:
        server.write("join.json", {"retry_join": [it.lan for it in servers[:seeds]]})
    for server in servers[:2]:
        server.start(wait=False)
    for server in servers[:2]:
        server.until(lambda: "2 of the 3 servers" in server.log(), "the other server")
        assert server.get("/v1/status/leader").json == ""
    servers[2].start()
    await_voters(servers)
    assert [acquires(it) for it in servers] == [True, False, False]


def test_nodes_that_may_not_bootstrap_grant_no_lock_until_they_have_joined(node):
    first, server, client = node("first", bootstrap=True).start(), node("server"), node("client", role="client")
    assert acquires(first)
    for it in server, client:
        it.start(wait=False).until(lambda: "consul join" in it.log(), "the advice to join")
        assert until(lambda: it.put("/v1/session/create")).status == 500
        assert it.consul("join", first.lan).returncode == 0
        assert not acquires(it.start())
    await_voters([first, server])
