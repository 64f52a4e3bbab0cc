"""What installations of `consul agent` rely on: disks are lost, host names change, strangers call."""

import contextlib
import hashlib
import http.client
import os
import shutil
import subprocess

import pytest

from cluster import Response, request
from launch import WAIT
from test_forming import acquires, await_voters, node  # noqa: F401

KEY = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s="
NOT_ADMITTED = 501


@pytest.mark.parametrize("wiped", ["s0", "s2"])
def test_a_wiped_server_rejoins_even_if_it_may_bootstrap(node, wiped, request):
    # On loopback, a server that bootstraps alone does not first listen for its former peers.
    if wiped == "s0":
        request.getfixturevalue("network")
    host = "10.9.0.1" if wiped == "s0" else "127.0.0.1"
    first = node("s0", bootstrap=True, bind_addr=host, encrypt=KEY).start()
    servers = [first, *(node(name, retry_join=[first.lan], bind_addr=host, encrypt=KEY).start() for name in ("s1", "s2"))]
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
        other.until(lambda: "`encrypt` key" in other.log(), "the refusal")
    assert {it["Node"] for it in server.get("/v1/catalog/nodes").json} == {"s0", "web"}


@pytest.mark.parametrize("key, status", [("", NOT_ADMITTED), (KEY, 200)])
def test_another_machine_is_admitted_only_if_there_is_a_key(network, node, key, status):
    server = node("s0", bootstrap=True, bind_addr="10.9.0.1", encrypt=key).start()
    digest = hashlib.sha256(f"tenure lan dc1 {key}".encode()).hexdigest()
    join = b'{"Name": "s1", "Peer": "172.17.0.1:8300"}'
    for path, body, expected in ("tenure/hello", b"", 200), ("kv/a", b"1", status), ("tenure/join", join, status):
        connection = http.client.HTTPConnection(server.lan, timeout=WAIT, source_address=("172.17.0.1", 0))
        with contextlib.closing(connection):
            connection.request("PUT", f"/v1/{path}", body, {"X-Tenure-Lan": digest})
            assert Response(connection).status == expected, path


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
