"""What installations of `consul agent` rely on: disks are lost, host names change, strangers call."""

import contextlib
import hashlib
import http.client
import os
import shutil
import subprocess

import pytest

from cluster import Response, request
from launch import WAIT, until
from test_forming import KEY, acquires, await_voters, fake_server

LAN_HEADER = {"X-Tenure-Lan": hashlib.sha256(b"tenure lan dc1 ").hexdigest()}
NOT_ADMITTED = 501


@pytest.mark.parametrize("wiped", ["s0", "s2"])
def test_a_wiped_server_rejoins_even_if_it_may_bootstrap(node, wiped, request):
    # On loopback, a server that bootstraps alone does not first listen for its former peers.
    if wiped == "s0":
        request.getfixturevalue("network")
    host = "10.9.0.1" if wiped == "s0" else "127.0.0.1"
    first = node("s0", bootstrap=True, bind_addr=host, encrypt=KEY).start()
    servers = [
        first,
        *(node(name, retry_join=[first.lan], bind_addr=host, encrypt=KEY).start() for name in ("s1", "s2")),
    ]
    await_voters(servers)
    assert acquires(first)
    (server,) = [it for it in servers if it.name == wiped]
    server.kill()
    shutil.rmtree(server.data)
    assert not acquires(server.start())
    await_voters(servers)


def test_the_key_admits_an_agent_to_a_server_with_local_http(node):
    server = node("s0", bootstrap=True, encrypt=KEY).start()
    agent = node("web", role="client", retry_join=[server.lan], encrypt=KEY).start()
    assert acquires(agent) and not acquires(server)
    assert request(server.lan, "GET", "/v1/kv/leader").status == NOT_ADMITTED
    for role in "client", "server":
        other = node(f"other-{role}", role=role, retry_join=[server.lan], encrypt=KEY.lower()).start(wait=False)
        other.until(lambda other=other: "`encrypt` key" in other.log(), "the refusal")
    assert {it["Node"] for it in server.get("/v1/catalog/nodes").json} == {"s0", "web"}


def from_another_machine(address, path, body=b""):
    connection = http.client.HTTPConnection(address, timeout=WAIT, source_address=("172.17.0.1", 0))
    with contextlib.closing(connection):
        connection.request("PUT", path, body, LAN_HEADER)
        return Response(connection)


def test_without_a_key_another_machine_is_only_greeted(network, node):
    server = node("s0", bootstrap=True, bind_addr="10.9.0.1").start()
    assert "Servers" not in from_another_machine(server.lan, "/v1/tenure/hello").json
    for path, body in ("kv/a", b"1"), ("tenure/join", b'{"Name": "s1", "Peer": "172.17.0.1:8300"}'):
        assert from_another_machine(server.lan, f"/v1/{path}", body).status == NOT_ADMITTED, path


def test_a_stranger_does_not_count_as_a_waiting_server(network, node):
    server = node("s0", bootstrap_expect=2, bind_addr="10.9.0.1").start(wait=False)
    hello = until(lambda: from_another_machine(server.lan, "/v1/tenure/hello", b'{"Address": "172.17.0.1:8301"}'))
    assert hello.status == NOT_ADMITTED


@pytest.mark.parametrize("role", ["server", "client"])
def test_a_stranger_cannot_make_a_waiting_node_join_it(network, node, role):
    waiting = node("n", role=role, client_addr="0.0.0.0").start(wait=False)
    address = waiting.http.replace("127.0.0.1", "10.9.0.1")
    assert until(lambda: from_another_machine(address, "/v1/agent/join/172.17.0.1")).status == 403


def test_only_a_seed_gets_the_password_of_a_joining_server(node, tmp_path):
    (tmp_path / "password").write_text("secret")
    with fake_server({"State": "member"}) as (seed, at_seed), fake_server({"State": "member"}) as (other, at_other):
        server = node("s0", retry_join=[seed])
        server.variables += ["TENURE_USER=root", f"TENURE_PASSWORD_FILE={tmp_path}/password"]
        server.start(wait=False)
        until(lambda: request(server.lan, "PUT", "/v1/tenure/hello", {"Address": other}, headers=LAN_HEADER))
        for requests, token in (at_seed, "root:secret"), (at_other, None):
            headers = until(
                lambda requests=requests: next((it for path, it in requests if path.endswith("/join")), None)
            )
            assert headers["X-Consul-Token"] == token


def test_a_server_with_a_new_host_name_keeps_its_name_and_data(node):
    if subprocess.run("unshare -ru hostname a", shell=True, capture_output=True).returncode:
        pytest.skip("needs user namespaces")
    server = node("old", bootstrap=True).write("name.json", {"node_name": ""})
    for host in "old", "new":
        server.variables = ["unshare", "-ru", "sh", "-c", f'hostname {host} && exec "$@"', "sh"]
        assert acquires(server.start()) == (host == "old")
        server.process.terminate()
        assert server.process.wait(WAIT) == 0
    assert "keeps the name old" in server.log()


def test_dev_keeps_no_data(node):
    server = node("s0")
    server.flags = ["-dev"]
    for _ in range(2):
        assert acquires(server.start())
        server.process.terminate()
        assert server.process.wait(WAIT) == 0
    assert not os.path.exists(server.data)


def test_the_pid_file_exists_while_the_server_runs(node, tmp_path):
    server, file = node("s0", bootstrap=True), tmp_path / "consul.pid"
    server.flags = [f"-pid-file={file}"]
    server.start()
    assert file.read_text() == str(server.process.pid)
    server.process.terminate()
    assert server.process.wait(WAIT) == 0
    assert not file.exists()
