"""Servers of `consul agent` form one cluster, and never several. CI runs these tests."""

import contextlib
import http.server
import json
import threading

import pytest

from launch import until

KEY = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="


def acquires(node):
    """Whether a new session gets the lock through this node."""
    session = node.put("/v1/session/create", {"Checks": []}).json["ID"]
    return node.put(f"/v1/kv/leader?acquire={session}").json


def raft_servers(server):
    """The members, or none if this server has no majority."""
    response = server.get("/v1/operator/raft/configuration", headers=server.headers)
    return response.json["Servers"] if response.status == 200 else []


def await_voters(servers):
    """Waits until each of these servers knows that they all vote, and are the only members."""

    def is_complete(server):
        found = sorted((it["Address"], it["Voter"]) for it in raft_servers(server))
        return found == sorted((it.peer, True) for it in servers) and server.read("readyz")

    for server in servers:
        server.until(lambda server=server: is_complete(server), f"all voters at {server.name}")


@pytest.mark.parametrize("seeds", [3, 1])
def test_three_servers_that_expect_each_other_form_one_cluster(node, seeds):
    servers = [node(f"s{n}", bootstrap_expect=3) for n in range(3)]
    for server in servers:
        server.write("join.json", {"retry_join": [it.lan for it in servers[:seeds]]})
    for server in servers[:2]:
        server.start(wait=False)
    for server in servers[:2]:
        server.until(lambda server=server: "2 of the 3 servers" in server.log(), "the other server")
        assert server.get("/v1/status/leader").json == ""
    servers[2].start()
    await_voters(servers)
    assert servers[0].get("/v1/status/peers").json == sorted(it.peer for it in servers)
    assert [acquires(it) for it in servers] == [True, False, False]


def test_nodes_that_may_not_bootstrap_grant_no_lock_until_they_have_joined(node):
    first, server, client = node("first", bootstrap=True).start(), node("server"), node("client", role="client")
    assert acquires(first)
    for it in server, client:
        it.start(wait=False).until(lambda it=it: "consul join" in it.log(), "the advice to join")
        assert until(lambda it=it: it.put("/v1/session/create")).status == 500
        assert it.consul("join", first.lan).returncode == 0
        assert not acquires(it.start())
    await_voters([first, server])


@contextlib.contextmanager
def fake_server(reply):
    """A LAN port with a fixed reply. Yields its address, and the list of the requests' headers."""
    requests = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_PUT(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            requests.append((self.path, self.headers))
            body = json.dumps(reply).encode()
            self.send_response(200)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_port}", requests
        finally:
            server.shutdown()


def test_a_founder_grants_no_lock_until_the_expected_servers_vote(node):
    """The servers that it has counted may found another cluster if they lose contact with it."""
    with fake_server({"State": "waiting", "ID": 7, "Expect": 0}) as (vanishing, _):
        founder = node("s0", bootstrap_expect=2, retry_join=[vanishing]).start(wait=False)
        founder.until(lambda: "has 1 of 2 voters" in founder.log(), "the new cluster")
    founder.kill()
    founder.start(wait=False).until(lambda: founder.read("readyz"), "its own vote")
    assert until(lambda: founder.put("/v1/session/create")).status == 500
    assert founder.get("/v1/status/leader").json == ""
    await_voters([founder, node("s1", retry_join=[founder.lan]).start()])
    assert acquires(founder)
