"""The unmodified python-consul 1.1.0. Its own tests start Consul with flags that are long gone."""

import base64
import functools
import http.server
import threading
from concurrent.futures import ThreadPoolExecutor

import consul
import pytest

from launch import WAIT, until


@pytest.fixture
def client(lone):
    return consul.Consul(*lone.http.split(":"))


def test_keys(client):
    assert client.kv.get("keys/a")[1] is None
    assert client.kv.put("keys/a", b"\x00\xff", flags=7, cas=0)
    assert not client.kv.put("keys/a", "again", cas=0)
    assert client.kv.put("keys/sub directory/\u00e4", None)
    entry = client.kv.get("keys/a", consistency="consistent")[1]
    assert (entry["Value"], entry["Flags"]) == (b"\x00\xff", 7)
    assert [it["Value"] for it in client.kv.get("keys", recurse=True)[1]] == [b"\x00\xff", None]
    assert client.kv.get("keys/", keys=True, separator="/")[1] == ["keys/a", "keys/sub directory/"]
    assert not client.kv.delete("keys/a", cas=entry["ModifyIndex"] + 1)
    assert client.kv.delete("keys", recurse=True)
    assert client.kv.get("keys", recurse=True)[1] is None


def test_a_read_waits_for_a_change(client):
    client.kv.put("wait", "1")
    index, _ = client.kv.get("wait")
    assert client.kv.get("wait", index=index, wait="100ms")[0] == index
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(client.kv.get, "wait", index=index, wait="10m")
        client.kv.put("wait", "2")
        assert waiting.result(WAIT)[1]["Value"] == b"2"


def test_sessions_and_locks(client, lone):
    first = client.session.create("first", ttl=60, lock_delay=0, behavior="delete")
    second = client.session.create("second")
    assert client.session.renew(first)["TTL"] == "60s"
    assert client.session.info(second)[1]["LockDelay"] == 15 * 10**9
    assert {it["ID"] for it in client.session.list()[1]} == {first, second}
    assert len(client.session.node(lone.name)[1]) == 2
    assert client.kv.put("lock", "1", acquire=first)
    assert not client.kv.put("lock", "2", acquire=second)
    assert client.session.destroy(first)
    assert client.kv.get("lock")[1] is None
    with pytest.raises(consul.NotFound):
        client.session.renew(first)
    assert client.kv.put("lock", "2", acquire=second)
    assert client.kv.put("lock", "3", release=second)


def test_transactions(client):
    write = {"KV": {"Verb": "set", "Key": "txn", "Value": base64.b64encode(b"1").decode()}}
    with pytest.raises(consul.base.ClientError, match="409"):
        client.txn.put([write, {"KV": {"Verb": "get", "Key": "missing"}}])
    assert client.kv.get("txn")[1] is None
    assert client.txn.put([write])["Results"][0]["KV"]["Key"] == "txn"


def test_services_and_their_health(client):
    def passing():
        return [it["Service"]["ID"] for it in client.health.service("web", passing=True)[1]]

    assert client.agent.service.register("web", "w", port=80, tags=["a"], check=consul.Check.ttl("1h"))
    assert client.agent.services()["w"]["Port"] == 80
    until(lambda: [it["Status"] for it in client.health.checks("web")[1]] == ["critical"])
    assert client.agent.check.ttl_pass("service:w", notes="fine")
    assert client.agent.checks()["service:w"]["Output"] == "fine"
    until(lambda: passing() == ["w"])
    assert client.catalog.services()[1]["web"] == ["a"]
    assert client.agent.service.maintenance("w", "true", "repairs")
    until(lambda: passing() == [])
    assert client.agent.service.deregister("w")
    until(lambda: client.catalog.service("web")[1] == [])


@pytest.fixture
def web(tmp_path):
    """The host and port of a web server, because a member never probes itself."""
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_address
        server.shutdown()


def test_http_and_tcp_checks(client, web):
    host, port = web
    checks = {
        "http": consul.Check.http(f"http://{host}:{port}/", "1s"),
        "tcp": consul.Check.tcp(host, port, "1s"),
    }
    for name, check in checks.items():
        assert client.agent.check.register(name, check)
        until(lambda name=name: name in [it["CheckID"] for it in client.health.state("passing")[1]])
        assert client.agent.check.deregister(name)


def test_external_nodes(client):
    service, check = {"Service": "db", "Port": 5432}, {"Name": "up", "Status": "passing"}
    assert client.catalog.register("far", "10.0.0.9", service, check)
    assert "far" in [it["Node"] for it in client.catalog.nodes()[1]]
    assert client.catalog.node("far")[1]["Services"]["db"]["Port"] == 5432
    assert [it["CheckID"] for it in client.health.node("far")[1]] == ["up"]
    assert client.catalog.deregister("far")
    assert client.catalog.node("far")[1] is None


def test_events(client):
    id = client.event.fire("deploy", "v2")["ID"]
    until(lambda: [(it["ID"], it["Payload"]) for it in client.event.list("deploy")[1]] == [(id, b"v2")])


def test_the_cluster(client, lone):
    assert client.status.peers() == [client.status.leader()]
    assert client.catalog.datacenters() == ["dc1"]
    assert client.agent.self()["Config"]["NodeName"] == lone.name
    assert [it["Name"] for it in client.agent.members()] == [lone.name]
