"""A node of `consul agent` stays in its own cluster, and its `encrypt` key admits it to no more."""

import contextlib
import hashlib
import http.client
import json
import pathlib
import shutil
import socket
import ssl
import subprocess
import time

import pytest

from cluster import Member, Response, request
from launch import WAIT, until
from test_forming import KEY, acquires, await_voters, fake_server
from test_installed import LAN_HEADER, NOT_ADMITTED
from test_replacing import await_writes, enable_access, form, terminate

OTHER_KEY = KEY.lower()


def await_refusal(node, reason):
    node.start(wait=False).until(lambda: reason in node.log(node.log_start), f"a refusal with {reason!r}")
    assert until(lambda: node.put("/v1/session/create")).status == 500


@pytest.fixture
def lan_tls(tmp_path):
    """A client's context with a certificate for `root`, which anyone with the key can sign."""

    def openssl(words, *more):
        return subprocess.check_output(["openssl", *words.split(), *more], cwd=tmp_path)

    if not shutil.which("openssl"):
        pytest.skip("needs openssl")
    secret = hashlib.sha256(f"tenure lan authority\0dc1\0{KEY}".encode()).digest()
    seed = hashlib.sha256(b"tenure authority\0" + secret).digest()
    (tmp_path / "ca.der").write_bytes(bytes.fromhex("302e020100300506032b657004220420") + seed)
    openssl("pkey -inform DER -in ca.der -out ca.key")
    cluster = openssl("pkey -in ca.key -pubout -outform DER")[-32:-24].hex()
    new = "req -config /dev/null -x509 -nodes"
    openssl(f"{new} -key ca.key -out ca.crt -subj", f"/CN=Tenure cluster {cluster}")
    names = f"subjectAltName=DNS:member.tenure.internal,URI:tenure://{cluster}/member/{1:016x}"
    openssl(f"{new} -newkey ed25519 -CA ca.crt -CAkey ca.key -subj /CN=root -keyout key -out crt -addext", names)
    context = ssl._create_unverified_context()
    context.load_cert_chain(tmp_path / "crt", tmp_path / "key")
    return context


def put_with_tls(context, address, path, body=b"", headers=None, **options):
    connection = http.client.HTTPSConnection(address, timeout=WAIT, context=context, **options)
    with contextlib.closing(connection):
        connection.request("PUT", path, body, LAN_HEADER | (headers or {}))
        return Response(connection)


def test_the_key_admits_another_machine(network, node, lan_tls):
    server = node("s0", bootstrap=True, bind_addr="10.9.0.1", encrypt=KEY).start()
    assert put_with_tls(lan_tls, server.lan, "/v1/kv/a", source_address=("172.17.0.1", 0)).json


def test_the_lan_port_needs_a_certificate_which_is_not_a_login(node, lan_tls):
    server = node("s0", bootstrap=True, encrypt=KEY).start()
    assert request(server.lan, "PUT", "/v1/kv/a", headers=LAN_HEADER).status == NOT_ADMITTED
    with pytest.raises(OSError):
        put_with_tls(ssl._create_unverified_context(), server.lan, "/v1/kv/a")
    assert put_with_tls(lan_tls, server.lan, "/v1/kv/a").json
    root = enable_access(server)
    assert put_with_tls(lan_tls, server.lan, "/v1/kv/a").status == 403
    assert put_with_tls(lan_tls, server.lan, "/v1/kv/a", headers=root).json
    joined = put_with_tls(lan_tls, server.lan, "/v1/tenure/join", b'{"Name": "s1", "Peer": "127.0.0.1:1"}')
    assert "requires a login" in joined.text


def assert_untrusted(context, address):
    host, port = address.split(":")
    with socket.create_connection((host, port), WAIT) as plain, pytest.raises(ssl.SSLError, match="UNKNOWN_CA"):
        context.wrap_socket(plain, server_hostname="member.tenure.internal").recv(1)


def test_the_peer_port_does_not_trust_a_lan_certificate(node, lan_tls):
    first = node("s0", bootstrap=True, encrypt=KEY).start()
    await_voters([first, node("s1", encrypt=KEY, retry_join=[first.lan]).start()])
    assert_untrusted(lan_tls, first.peer)


def test_the_client_ports_do_not_trust_a_lan_certificate(node, lan_tls):
    server = node("s0", bootstrap=True, encrypt=KEY)
    server.variables += ["TENURE_AUTO_TLS=true", "TENURE_CLIENT_CERT_AUTH=true"]
    server.start(wait=False).until(lambda: "serving on" in server.log(), "its ports")
    for address in server.endpoint, server.http:
        assert_untrusted(lan_tls, address)


@pytest.mark.parametrize("role", ["server", "client"])
def test_a_stranger_at_a_seeds_address_receives_no_request(node, role, tmp_path):
    command = "openssl req -config /dev/null -x509 -nodes -newkey ed25519 -subj /CN=a -keyout key -out crt -addext"
    if not shutil.which("openssl"):
        pytest.skip("needs openssl")
    subprocess.run([*command.split(), "subjectAltName=DNS:member.tenure.internal"], cwd=tmp_path, check=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "crt", tmp_path / "key")
    with socket.create_server(("127.0.0.1", 0)) as stranger:
        stranger.settimeout(WAIT)
        node("n", role=role, encrypt=KEY, retry_join=[f"127.0.0.1:{stranger.getsockname()[1]}"]).start(wait=False)
        for _ in range(3):
            with stranger.accept()[0] as connection:
                connection.settimeout(WAIT)
                assert connection.recv(1, socket.MSG_PEEK) in b"\x16", "not a TLS handshake"
                with pytest.raises(OSError):
                    context.wrap_socket(connection, server_side=True)


@pytest.mark.parametrize("other", [{"encrypt": OTHER_KEY}, {"encrypt": None}, {"datacenter": "staging"}])
def test_a_foreign_agent_gets_in_through_neither_port(node, other):
    server = node("s0", bootstrap=True, encrypt=KEY).start()
    agent = node("web", role="client", retry_join=[server.lan, server.http], **{"encrypt": KEY, **other})
    await_refusal(agent, "same `datacenter` and `encrypt` key")
    assert server.get("/v1/catalog/node/web").json is None


def test_an_agent_uses_port_8500_only_if_it_is_named_and_has_its_datacenter(network, node):
    member = Member()
    member.reserved["--consul"] = 8500
    with member:
        await_refusal(node("a", role="client", retry_join=["127.0.0.1"]), "127.0.0.1:8301")
        await_refusal(node("b", role="client", retry_join=[member.http], datacenter="staging"), "another `datacenter`")
        assert acquires(node("c", role="client", retry_join=[member.http]).start())


@pytest.mark.parametrize("key", [KEY, None], ids=["key", "no key"])
def test_an_agent_moves_to_another_cluster_only_if_its_file_is_deleted(node, key):
    own, other = (node(name, bootstrap=True, encrypt=key).start() for name in ("own", "other"))
    agent = node("web", role="client", encrypt=key, retry_join=[own.lan]).start()
    assert acquires(agent)
    own.kill()
    agent.kill()
    await_refusal(agent.write("join.json", {"retry_join": [other.lan]}), "delete tenure-cluster.json")
    own.start()
    await_writes(agent)
    assert agent.get("/v1/kv/leader").status == 200
    own.kill()
    terminate(agent)
    pathlib.Path(agent.data, "tenure-cluster.json").unlink()
    assert acquires(agent.start())


def test_an_agent_follows_a_dev_server_through_a_restart(node):
    server = node("s0")
    server.flags = ["-dev"]
    agent = node("web", role="client", retry_join=[server.start().lan]).start()
    terminate(server)
    server.start()
    await_writes(agent)


def test_nodes_keep_their_key_until_they_get_another(node):
    server = node("s0", bootstrap=True)
    agent = node("web", role="client", retry_join=[server.lan])
    for n, (flags, key) in enumerate([(["-encrypt", KEY], KEY), ([], KEY), (["-encrypt", OTHER_KEY], OTHER_KEY)]):
        for it in server, agent:
            it.kill()
            it.flags = flags
            await_writes(it.start())
            assert pathlib.Path(it.data, "encrypt-key").stat().st_mode & 0o077 == 0
        node(f"with-key{n}", role="client", retry_join=[server.lan], encrypt=key).start().kill()
        assert request(server.lan, "PUT", "/v1/kv/a", headers=LAN_HEADER).status == NOT_ADMITTED


def test_an_agent_finds_the_key_that_consul_has_stored(node):
    server = node("s0", bootstrap=True, encrypt=KEY, disable_keyring_file=True).start()
    assert not pathlib.Path(server.data, "encrypt-key").exists()
    agent = node("web", role="client", retry_join=[server.lan])
    keyring = pathlib.Path(agent.data, "serf/local.keyring")
    keyring.parent.mkdir(parents=True)
    keyring.write_text(json.dumps([KEY, OTHER_KEY]))
    assert acquires(agent.start())


@pytest.mark.parametrize("choice", ["rejoin", "keep both"])
def test_a_lone_founder_stops_when_it_meets_the_cluster_that_misses_it(node, choice):
    first = node("s0", bootstrap=True, encrypt=KEY).start()
    others = [node(name, encrypt=KEY, retry_join=[first.lan]).start() for name in ("s1", "s2")]
    await_voters([first, *others])
    assert others[0].put("/v1/kv/cluster", b"old").json
    for server in first, *others:
        server.kill()
    shutil.rmtree(first.data)
    assert first.write("join.json", {"retry_join": [others[0].lan]}).start().put("/v1/kv/cluster", b"new").json
    for server in others:
        server.start(wait=False)
    for _ in range(2):
        assert first.start(wait=False).process.wait(WAIT) != 0
        assert "has founded a second cluster" in first.log(first.log_start)
    assert "serving on" not in first.log(first.log_start)
    if choice == "rejoin":
        shutil.rmtree(first.data)
        await_voters([first.start(), *others])
    else:
        pathlib.Path(first.data, "second-cluster").unlink()
        first.write("key.json", {"encrypt": OTHER_KEY}).start()
        others[0].until(lambda: "another `encrypt` key" in others[0].log() + first.log(), "a greeting")
    await_writes(first)
    assert first.get("/v1/kv/cluster?raw").text == ("old" if choice == "rejoin" else "new")


def test_a_node_cannot_speak_for_a_server_at_another_address(node):
    def greet(server):
        return request(server.lan, "PUT", "/v1/tenure/hello", headers=LAN_HEADER).json

    first, second = form(node, 2, expect=2, encrypt=None)
    before, forged = greet(first)["Servers"], greet(second) | {"Address": "127.0.0.1:9", "Expect": 99}
    with fake_server(forged) as (stranger, requests):
        assert first.consul("join", stranger).returncode == 0
        second.kill()
        until(lambda: len(requests) > 3)
        assert greet(first)["Servers"] == before


def test_a_lone_server_continues_when_its_namesake_in_another_cluster_stops(node):
    lone = node("s0", bootstrap=True, encrypt=KEY).start()
    namesake, other, _ = form(node, 3)
    assert lone.consul("join", other.lan).returncode == 0
    lone.until(lambda: "belongs to another cluster" in lone.log(), "the error")
    namesake.kill()
    await_writes(other)
    time.sleep(5)
    assert acquires(lone)


def test_a_lone_server_continues_beside_a_cluster_that_does_not_list_it(node):
    first, second = (node(name, bootstrap=True, encrypt=KEY).start() for name in ("s0", "s1"))
    assert first.consul("join", second.lan).returncode == 0
    first.until(lambda: "belongs to another cluster" in first.log(), "the error")
    assert acquires(first) and acquires(second)
