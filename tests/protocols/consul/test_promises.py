"""What Consul's clients can rely on, in situations where users of Consul have had trouble.

TENURE is the path of the tenure binary. SLOW=1 uses the full sizes and times, and asserts one upper
bound on time.

Tests let time pass only to give something the time to go wrong. They assert that a time was at least
as long as promised, so a busy machine makes them slower but does not fail them.
"""

import base64
import collections
import contextlib
import gzip
import http.client
import http.server
import json
import os
import random
import re
import select
import shutil
import signal
import socket
import ssl
import struct
import subprocess
import tarfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import quote

import pytest

import launch
from cluster import Agent, Cluster, Consul, DropIn, Member, Response, request, send
from launch import TENURE, WAIT, reserve_port, until

SLOW = os.environ.get("SLOW") == "1"
NO_SESSION = "00000000-1111-2222-3333-444444444444"
LIMIT = 512 * 1024
# The tolerance for measured times, in seconds: servers count in whole milliseconds, and members use
# the time of their log.
ROUNDING = 0.2


@pytest.fixture
def start():
    with contextlib.ExitStack() as running:
        yield lambda *args, **options: running.enter_context(Cluster(*args, **options))


@pytest.fixture
def cluster(start):
    return start()


@pytest.fixture
def member(cluster):
    return cluster.members[0]


@pytest.fixture
def web():
    """A web server that responds with its `status`, and with a different body each time.

    It redirects the paths in `redirects`, and uses TLS if `tls` is a context.
    """

    class Server(http.server.ThreadingHTTPServer):
        def get_request(self):
            connection, peer = super().get_request()
            return self.tls.wrap_socket(connection, server_side=True) if self.tls else connection, peer

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            server.probes.append(self.headers)
            self.send_response(301 if self.path in server.redirects else server.status)
            self.send_header("Location", server.redirects.get(self.path, "/"))
            self.end_headers()
            self.wfile.write(f"probe {len(server.probes)}".encode())

        def log_message(self, *_):
            pass

    with Server(("127.0.0.1", 0), Handler) as server:
        server.status, server.probes, server.redirects, server.tls = 200, [], {}, None
        server.check = {"HTTP": f"http://localhost:{server.server_port}/", "Interval": "1s"}
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def put(server, path, body=None, **options):
    """Sends a PUT that must succeed, and returns the response's JSON if it has any."""
    response = server.put(path, body, **options)
    assert response.status == 200, f"{path}: {response}"
    return response.json if response.body.strip() else None


def entry(server, key):
    response = server.get(f"/v1/kv/{key}")
    return None if response.status == 404 else response.json[0]


def holder(server, key):
    return entry(server, key).get("Session")


def session(server, **fields):
    return put(server, "/v1/session/create", fields)["ID"]


def lives(server, session):
    return bool(server.get(f"/v1/session/info/{session}").json)


def acquire(server, key, session, value=b""):
    return put(server, f"/v1/kv/{key}?acquire={session}", value)


def operation(verb, key, value=b"", **fields):
    return {"KV": {"Verb": verb, "Key": key, "Value": base64.b64encode(value).decode(), **fields}}


def register(server, name, **fields):
    put(server, "/v1/agent/service/register", {"Name": name, "Port": 80, **fields})


def external(server, node, name, address="10.0.0.1", status=None, **fields):
    """Registers a service on a node without an agent, with a check if there is a `status`."""
    body = {"Node": node, "Address": address, "Service": {"Service": name, "Port": 80, **fields}}
    if status:
        body["Check"] = {"CheckID": name, "Name": name, "ServiceID": name, "Status": status}
        body["Service"]["ID"] = name
    put(server, "/v1/catalog/register", body)


def instances(server, name, query=""):
    """The nodes of the instances of a service."""
    found = server.get(f"/v1/health/service/{name}?{query}").json
    return sorted(it["Node"]["Node"] for it in found)


def status(server, check, node=None):
    checks = server.get(f"/v1/health/node/{node or server.name}").json
    return next((it["Status"] for it in checks if it["CheckID"] == check), None)


def since(moment):
    return time.monotonic() - moment + ROUNDING


class Wait:
    """A blocking read, by default from the current index."""

    def __init__(self, server, path, seconds=300, index=None):
        self.server, self.index, self.seconds = server, index or server.get(path).index, seconds
        self.started = time.monotonic()
        query = f"{'&' if '?' in path else '?'}index={self.index}&wait={seconds}s"
        self.connection = send(server.http, "GET", path + query)

    def ended(self):
        poll = select.poll()
        poll.register(self.connection.sock, select.POLLIN)
        return bool(poll.poll(0))

    def response(self):
        with contextlib.closing(self.connection):
            return Response(self.connection)

    def news(self):
        response = self.response()
        assert response.status in (200, 404) and response.index > self.index, response
        return response

    def assert_no_news(self):
        self.connection.sock.settimeout(self.seconds + WAIT)
        assert self.response().index == self.index
        assert since(self.started) >= self.seconds


def let_pass(server, seconds):
    """Returns when the server's own timers have advanced by `seconds`."""
    Wait(server, "/v1/kv/never-written", seconds).assert_no_news()


def assert_all_last(waits, seconds=0.5):
    for server in {it.server for it in waits}:
        let_pass(server, seconds)
    assert [it.response() for it in waits if it.ended()] == []


def during_failover(cluster, follower, seconds):
    """Kills the leader, and yields repeatedly: until another leads, and for at least `seconds`."""
    timer = Wait(follower, "/v1/kv/never-written?stale", seconds)
    cluster.leader().kill()
    while not timer.ended() or not any(it.running and it.leads() for it in cluster):
        assert since(timer.started) < seconds + WAIT, "no member leads"
        yield
        time.sleep(0.05)
    yield


def assert_fails_early(wait):
    """Asserts that a blocking read fails, instead of lasting for its five minutes."""
    assert wait.response().status == 500
    # This bound is for safety: after two TTLs and the lock delay, another client may have the lock.
    # The read normally fails in less than half of that time, but a busy machine may miss any bound.
    assert since(wait.started) < 2 * 10 + 15 or not SLOW


A, SOA, AAAA, SRV, OPT = 1, 6, 28, 33, 41
FORMERR, NXDOMAIN, REFUSED = 1, 3, 5
Record = collections.namedtuple("Record", "name kind ttl data")


def question(name, kind, edns=None):
    labels = b"".join(bytes([len(it)]) + it.encode() for it in name.split("."))
    option = struct.pack(">xHHIH", OPT, edns, 0, 0) if edns else b""
    head = struct.pack(">6H", 7, 0x100, 1, 0, 0, bool(edns))
    return head + labels + struct.pack(">xHH", kind, 1) + option


def connect(address, kind=socket.SOCK_STREAM):
    host, port = address.split(":")
    it = socket.socket(type=kind)
    it.settimeout(WAIT)
    it.connect((host, int(port)))
    return it


def dig(server, name, kind=A, edns=None, tcp=False):
    message = question(name, kind, edns)
    with connect(server.dns, socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM) as it:
        if not tcp:
            it.send(message)
            return Reply(it.recv(65535))
        it.sendall(struct.pack(">H", len(message)) + message)
        with it.makefile("rb") as file:
            return Reply(file.read(int.from_bytes(file.read(2), "big")))


class Reply:
    """A DNS response. A record's data is an address, (port, target), or the minimum of an SOA."""

    def __init__(self, message):
        self.message, self.at = message, 0
        number, flags, questions, *counts = self.take(">6H")
        assert number == 7 and flags & 0x8000 and questions == 1
        self.code, self.truncated, self.name = flags & 15, bool(flags & 0x200), self.read_name()
        self.take(">HH")
        self.responses, self.authority, extra = ([self.record() for _ in range(n)] for n in counts)
        self.addresses = {it.name: it.data for it in extra if it.kind in (A, AAAA)}
        self.data = sorted(it.data for it in self.responses)

    def take(self, shape):
        self.at += struct.calcsize(shape)
        return struct.unpack_from(shape, self.message, self.at - struct.calcsize(shape))

    def read_name(self):
        (length,) = self.take("B")
        if length >= 0xC0:
            self.at, back = (length - 0xC0) * 256 + self.take("B")[0], self.at
            name, self.at = self.read_name(), back
            return name
        return f"{self.take(f'{length}s')[0].decode()}.{self.read_name()}" if length else ""

    def record(self):
        name, (kind, _, ttl, length) = self.read_name(), self.take(">HHIH")
        end, data = self.at + length, self.message[self.at : self.at + length]
        if kind in (A, AAAA):
            data = socket.inet_ntop(socket.AF_INET if kind == A else socket.AF_INET6, data)
        elif kind == SRV:
            data = self.take(">3H")[2], self.read_name()
        elif kind == SOA:
            data = int.from_bytes(data[-4:], "big")
        self.at = end
        return Record(name, kind, ttl, data)


# ---- A lock is neither lost nor held twice


def test_a_session_lives_for_two_ttls_after_a_renewal(member):
    mine = session(member, TTL="10s", Behavior="delete")
    assert acquire(member, "leader", mine)
    let_pass(member, 2)
    renewed = time.monotonic()
    assert put(member, f"/v1/session/renew/{mine}")[0]["TTL"] == "10s"
    until(lambda: not lives(member, mine))
    assert since(renewed) >= 20
    assert entry(member, "leader") is None
    assert member.put(f"/v1/session/renew/{mine}").status == 404


def test_a_lock_and_its_wait_survive_the_death_of_the_leader(start):
    cluster = start(3)
    follower = cluster.followers()[0]
    mine = session(follower, TTL="10m")
    assert acquire(follower, "lock", mine)
    wait = Wait(follower, "/v1/kv/lock?consistent")
    cluster.leader().kill()
    # Go's Lock gives up at the first failed read, so this read must wait for the new leader.
    assert holder(follower, "lock") == mine
    put(follower, f"/v1/session/renew/{mine}")
    assert not acquire(follower, "lock", session(follower))
    assert_all_last([wait])
    assert put(follower, f"/v1/kv/lock?release={mine}")
    assert "Session" not in wait.news().json[0]


def test_a_holder_that_is_cut_off_gets_an_error(start):
    cluster = start(3, election_timeout="3s")
    alone = cluster.leader()
    others = cluster.followers()
    assert acquire(alone, "lock", session(alone, TTL="10s"))
    wait = Wait(alone, "/v1/kv/lock?consistent")
    for other in others:
        other.freeze()
    assert_fails_early(wait)


def test_a_holder_whose_agent_is_cut_off_gets_an_error(cluster, member):
    agent = cluster.agent("worker")
    assert acquire(agent, "lock", session(agent, TTL="10s"))
    wait = Wait(agent, "/v1/kv/lock?consistent")
    member.freeze()
    assert_fails_early(wait)


def test_sessions_survive_a_restart_of_their_agent(cluster, member):
    agent = cluster.agent("db-1")
    sessions = session(agent, TTL="10m"), session(agent)
    assert acquire(agent, "leader", sessions[0])
    wait = Wait(member, "/v1/health/node/db-1")
    agent.process.terminate()
    agent.process.wait()
    let_pass(member, 5 if SLOW else 0.5)
    agent.start()
    # The blocking read must outlast the 20 seconds in which the session of the agent's previous
    # process would end.
    assert_all_last([wait], 30 if SLOW else 1)
    assert all(lives(agent, it) for it in sessions)
    assert holder(agent, "leader") == sessions[0]


def test_a_restored_key_whose_session_is_gone_is_free(start):
    old, new = start().members[0], start().members[0]
    assert acquire(old, "lock", session(old), b"old")
    put(new, "/v1/snapshot", old.get("/v1/snapshot").body)
    assert new.get("/v1/kv/lock?raw").body == b"old"
    assert holder(new, "lock") is None
    assert acquire(new, "lock", session(new))


def test_a_restore_replaces_keys_but_leaves_locks_with_their_holders(member):
    put(member, "/v1/kv/a", b"saved")
    backup = member.get("/v1/snapshot").body
    put(member, "/v1/kv/a", b"later")
    put(member, "/v1/kv/b", b"later")
    mine = session(member)
    assert acquire(member, "lock", mine)
    assert member.put("/v1/snapshot", backup[:-20]).status in (400, 500)
    assert member.get("/v1/kv/a?raw").body == b"later"
    wait = Wait(member, "/v1/kv/a?raw")
    put(member, "/v1/snapshot", backup)
    assert wait.news().body == b"saved"
    assert entry(member, "b") is None
    assert holder(member, "lock") == mine


def test_one_setting_ends_every_wait_before_a_balancer_cuts_it(start):
    member = start(1, "--consul-max-wait=2s").members[0]
    mine = session(member)
    assert acquire(member, "state", mine)
    paths = "/v1/kv/state", "/v1/session/list", "/v1/health/service/web", "/v1/catalog/nodes"
    for wait in [Wait(member, path, seconds=600) for path in paths]:
        assert wait.response().index == wait.index
        assert since(wait.started) >= 1
    assert holder(member, "state") == mine


def test_status_names_a_node_that_leaks_sessions_and_one_request_ends_them(cluster, member):
    count = 100_000 if SLOW else 1000
    external(member, "leaky-node", "app")
    kept = session(member), session(member, Node="leaky-node", NodeChecks=[], TTL="1h")
    status = cluster.tenure("status", check=False)
    assert status.returncode == 0 and "leaky-node" not in status.stdout

    def leak(_):
        with contextlib.closing(http.client.HTTPConnection(member.http, timeout=WAIT)) as it:
            for _ in range(count // 8):
                it.request("PUT", "/v1/session/create", b'{"Node":"leaky-node","NodeChecks":[]}')
                assert Response(it).json

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(leak, range(8)))
    until(lambda: "leaky-node" in cluster.tenure("status", check=False).stdout)
    assert put(member, "/v1/session/destroy?node=leaky-node") == count
    assert {it["ID"] for it in member.get("/v1/session/list").json} == set(kept)


def test_a_lock_has_one_holder_and_counts_its_holders(member):
    ann, bob = session(member), session(member)
    assert acquire(member, "lock", ann, b"1") and acquire(member, "lock", ann, b"2")
    assert not acquire(member, "lock", bob)
    assert not put(member, f"/v1/kv/lock?release={bob}")
    assert (holder(member, "lock"), entry(member, "lock")["LockIndex"]) == (ann, 1)
    # An explicit release starts no lock delay.
    assert put(member, f"/v1/kv/lock?release={ann}", b"free")
    assert member.get("/v1/kv/lock?raw").body == b"free"
    assert acquire(member, "lock", bob)
    assert entry(member, "lock")["LockIndex"] == 2
    put(member, "/v1/kv/lock", b"a plain put")
    assert holder(member, "lock") == bob


def test_of_clients_that_race_at_all_members_one_gets_the_lock(start):
    members = start(3).members
    clients = [(it, session(it)) for it in members * 3]
    with ThreadPoolExecutor(len(clients)) as pool:
        for key in range(10):
            assert sum(pool.map(lambda it, key=key: acquire(it[0], key, it[1]), clients)) == 1


@pytest.mark.parametrize("behavior", ["release", "delete"])
def test_no_client_gets_a_lock_within_the_delay(member, behavior):
    ann, bob = session(member, LockDelay="3s", Behavior=behavior), session(member)
    assert acquire(member, "lock", ann)
    ended = time.monotonic()
    put(member, f"/v1/session/destroy/{ann}")
    assert (entry(member, "lock") is None) == (behavior == "delete")
    until(lambda: acquire(member, "lock", bob))
    assert since(ended) >= 3


def test_a_lock_delay_survives_the_death_of_the_leader(start):
    cluster = start(3)
    follower = cluster.followers()[0]
    ann, bob = session(follower, LockDelay="5s"), session(follower)
    assert acquire(follower, "lock", ann)
    ended = time.monotonic()
    put(follower, f"/v1/session/destroy/{ann}")
    cluster.leader().kill()
    until(lambda: follower.put(f"/v1/kv/lock?acquire={bob}").body.strip() == b"true")
    assert since(ended) >= 5


def test_a_session_ends_with_its_check_or_its_node(member):
    put(member, "/v1/agent/check/register", {"Name": "disk", "TTL": "10m", "Status": "passing"})
    register(member, "web", Check={"TTL": "10m", "Status": "passing"})
    external(member, "db-1", "db")
    of_check, plain = session(member, NodeChecks=["disk"]), session(member)
    of_service = session(member, ServiceChecks=[{"ID": "service:web"}])
    of_node = session(member, Node="db-1", NodeChecks=[])
    assert acquire(member, "lock", of_check)
    put(member, "/v1/agent/check/warn/disk")
    assert lives(member, of_check)
    put(member, "/v1/agent/check/fail/disk")
    until(lambda: not lives(member, of_check))
    assert holder(member, "lock") is None
    assert member.put("/v1/session/create", {"NodeChecks": ["disk"]}).status == 500
    assert lives(member, of_service) and lives(member, of_node)
    put(member, "/v1/agent/service/deregister/web")
    put(member, "/v1/catalog/deregister", {"Node": "db-1"})
    until(lambda: not lives(member, of_service) and not lives(member, of_node))
    assert lives(member, plain)


def test_a_member_that_stays_away_loses_only_its_sessions_without_ttl(start):
    cluster = start(3)
    away, other = cluster.followers()
    register(away, "web")
    plain, timed, foreign = session(away), session(away, TTL="10m"), session(other)
    assert instances(other, "consul") == ["n0", "n1", "n2"]
    away.kill()
    killed = time.monotonic()
    until(lambda: not lives(other, plain), seconds=2 * WAIT)
    # The 20 seconds count from the member's last sign of life, which was before the kill.
    assert since(killed) >= 5
    until(lambda: away.name not in instances(other, "consul"))
    assert lives(other, timed) and lives(other, foreign)
    assert instances(other, "web", "passing") == [away.name]
    away.start()
    until(lambda: instances(other, "consul") == ["n0", "n1", "n2"])


# ---- Blocking reads return on a change, and only then


def test_a_wait_lasts_although_other_services_changed_before_it(member):
    external(member, "web-1", "web", status="passing")
    paths = [
        f"/v1/{kind}/{name}"
        for name in ("web", "unknown")
        for kind in ("health/service", "catalog/service", "health/checks")
    ]
    before = {path: member.get(path).index for path in paths}
    for n in range(1000 if SLOW else 50):
        external(member, f"other-{n}", f"other-{n}", status="passing")
        if n % 2:
            put(member, "/v1/catalog/deregister", {"Node": f"other-{n}"})
    for wait in [Wait(member, path, 2, index) for path, index in before.items()]:
        wait.assert_no_news()


def test_a_stale_response_is_never_older_than_the_requested_index(start):
    cluster = start(3)
    leader, behind = cluster.leader(), cluster.followers()[0]
    for round in range(5):
        behind.freeze()
        for n in range(10):
            put(leader, "/v1/kv/a", f"{round}.{n}".encode())
        wait = Wait(behind, "/v1/kv/a?stale&raw", 0.001, leader.get("/v1/kv/a").index)
        behind.thaw()
        response = wait.response()
        assert (response.body, response.index) == (f"{round}.9".encode(), wait.index)


def test_a_check_whose_text_alone_changes_wakes_no_reader(member, web):
    beat = {"CheckID": "beat", "TTL": "10m"}
    register(member, "web", Checks=[beat, {**web.check, "Timeout": "30s"}])
    put(member, "/v1/agent/check/pass/beat?note=first")
    until(lambda: instances(member, "web", "passing"))
    paths = "/v1/health/service/web", "/v1/health/state/any", "/v1/health/checks/web"
    waits, probes = [Wait(member, paths[n % 3]) for n in range(100)], len(web.probes)
    for n in range(5):
        put(member, "/v1/agent/check/update/beat", {"Status": "passing", "Output": f"load {n}"})
    until(lambda: len(web.probes) >= probes + 2)
    assert_all_last(waits)
    put(member, "/v1/agent/check/fail/beat?note=broken")
    assert all("broken" in it.news().text for it in waits)


def test_one_address_may_wait_for_500_services_and_too_many_get_429(start):
    member = start(1, "--max-watch-streams=500").members[0]
    index = member.get("/v1/health/service/s0").index
    waits = [Wait(member, f"/v1/health/service/s{n}", index=index) for n in range(501)]
    (refused,) = until(lambda: [it for it in waits if it.ended()])
    response = refused.response()
    assert response.status == 429 and len(response.text.split()) > 3
    waits.remove(refused)
    until(lambda: member.metric("watch_streams") == 500)
    assert not any(it.ended() for it in waits)
    # Clients that disconnect free their slots.
    for wait in waits:
        wait.connection.close()
    until(lambda: member.get(f"/v1/health/service/s0?index={index}&wait=10ms").status == 200)


def test_the_index_is_never_0_and_never_goes_back(member):
    paths = [
        "/v1/kv/a/b",
        "/v1/kv/a/?recurse",
        "/v1/kv/?keys",
        "/v1/session/list",
        "/v1/catalog/nodes",
        "/v1/catalog/services",
        "/v1/catalog/service/web",
        "/v1/catalog/node/web-1",
        "/v1/health/service/web?passing",
        "/v1/health/node/web-1",
        "/v1/health/state/critical",
    ]
    steps = [
        lambda: None,
        lambda: [put(member, f"/v1/kv/{key}") for key in ("a/a", "a/b")],
        lambda: [external(member, f"web-{n}", "web", status="critical") for n in (0, 1)],
        lambda: put(member, f"/v1/session/destroy/{session(member)}"),
        lambda: member.delete("/v1/kv/a/b"),
        lambda: put(member, "/v1/catalog/deregister", {"Node": "web-1"}),
        lambda: (member.kill(), member.start()),
        lambda: member.delete("/v1/kv/?recurse"),
        lambda: put(member, "/v1/catalog/deregister", {"Node": "web-0"}),
    ]
    last = dict.fromkeys(paths, 1)
    for at, step in enumerate(steps):
        step()
        now = {path: member.get(path).index for path in paths}
        assert [path for path in paths if now[path] < last[path]] == [], f"step {at}"
        last = now


def test_a_wait_ends_only_when_its_own_result_changes(member):
    for key in "a", "tree/a", "tree/b":
        put(member, f"/v1/kv/{key}", b"1")
    paths = "/v1/kv/a", "/v1/kv/missing", "/v1/kv/tree/?recurse", "/v1/kv/tree/?keys"
    short, long = ([Wait(member, path, seconds) for path in paths] for seconds in (2, 300))
    for key in "a/b", "ab", "missing/a", "tree", "tree0":
        put(member, f"/v1/kv/{key}", b"1")
        member.delete(f"/v1/kv/{key}")
    external(member, "web-1", "web")
    for wait in short:
        wait.assert_no_news()
    assert_all_last(long)
    key, missing, tree, names = long
    member.delete("/v1/kv/a")
    put(member, "/v1/kv/missing")
    member.delete("/v1/kv/tree/a")
    assert (key.news().status, missing.news().status) == (404, 200)
    assert [it["Key"] for it in tree.news().json] == names.news().json == ["tree/b"]


def test_a_change_between_two_waits_is_not_missed(member):
    external(member, "web-1", "web")
    for key in "a", "tree/a", "tree/b":
        put(member, f"/v1/kv/{key}")
    paths = "/v1/kv/a", "/v1/kv/tree/?recurse", "/v1/health/service/web", "/v1/catalog/services"
    before = {path: member.get(path).index for path in paths}
    member.delete("/v1/kv/a")
    member.delete("/v1/kv/tree/a")
    put(member, "/v1/catalog/deregister", {"Node": "web-1"})
    for restart in False, True:
        if restart:
            member.kill()
            member.start()
        for path, index in before.items():
            Wait(member, path, index=index).news()


def test_a_put_that_changes_nothing_changes_nothing(member):
    mine = session(member)
    puts = "/v1/kv/a?flags=7", f"/v1/kv/lock?acquire={mine}"
    for path in puts:
        assert put(member, path, b"1")
    external(member, "web-1", "web", status="passing")
    before = member.get("/v1/kv/?recurse").json
    waits = [Wait(member, "/v1/kv/?recurse"), Wait(member, "/v1/health/service/web")]
    for _ in range(20):
        assert all(put(member, path, b"1") for path in puts)
        put(member, "/v1/txn", [operation("set", "a", b"1", Flags=7)])
        external(member, "web-1", "web", status="passing")
    assert_all_last(waits)
    assert member.get("/v1/kv/?recurse").json == before
    put(member, "/v1/kv/a?flags=8", b"1")
    # The 80 requests above changed nothing, so they must not have advanced the index.
    assert waits[0].index < waits[0].news().index < waits[0].index + 20


def test_reads_are_linearizable_and_stale_reads_report_their_age(start):
    cluster = start(3)
    leader, (reader, third) = cluster.leader(), cluster.followers()
    for n in range(5):
        reader.freeze()
        put(leader, "/v1/kv/a", b"%d" % n)
        with contextlib.closing(send(reader.http, "GET", "/v1/kv/a?raw")) as connection:
            reader.thaw()
            assert Response(connection).body == b"%d" % n
    leader.kill()
    third.kill()

    def age():
        response = reader.get("/v1/kv/a?raw&stale")
        assert response.body == b"4"
        return int(response.headers["X-Consul-LastContact"])

    until(lambda: age() >= 1000)


# ---- Discovery finds running instances, and only those


def test_machines_that_disappear_leave_all_lists_and_do_not_come_back(cluster, member):
    agents = [cluster.agent(f"vm-{n}", "--deregister-after=3s") for n in range(20 if SLOW else 2)]
    for agent in agents:
        register(agent, "web")
    mine = session(agents[0])
    for agent in agents:
        agent.kill()
    until(lambda: not instances(member, "web", "passing"), seconds=2 * WAIT)
    until(lambda: not lives(member, mine))
    assert dig(member, "web.service.consul").code == NXDOMAIN
    until(lambda: len(member.get("/v1/catalog/nodes").json) == 1)
    member.kill()
    member.start()
    for path in "catalog/nodes", "health/state/any", "health/service/web", "agent/members":
        assert "vm-" not in json.dumps(member.get(f"/v1/{path}").json)
    assert "web" not in member.get("/v1/catalog/services").json


def test_a_service_added_to_the_node_of_an_agent_stays(cluster, member):
    agent = cluster.agent("web-1")
    external(member, "web-1", "extra", address="127.0.0.1")
    register(agent, "own")
    put(agent, "/v1/agent/service/deregister/own")
    agent.kill()
    agent.start()
    let_pass(agent, 70 if SLOW else 2)
    assert instances(member, "extra", "passing") == ["web-1"]


def test_a_service_signs_off_through_another_member(start):
    first, second = start(3).followers()
    register(first, "web", Check={"TTL": "10m"})
    first.kill()
    put(second, "/v1/agent/check/pass/service:web")
    assert instances(second, "web", "passing") == [first.name]
    put(second, "/v1/agent/service/deregister/web")
    assert instances(second, "web") == []
    first.start()
    let_pass(first, 2)
    assert instances(first, "web") == []


def test_an_agent_without_a_disk_finds_its_services_and_checks_them_again(start, web):
    # The member runs no checks, so every probe comes from the agent.
    agent = start(1, "--no-active-checks").agent("web-1")
    register(agent, "web", Check=web.check)
    until(lambda: status(agent, "service:web") == "passing")
    agent.kill()
    web.status = 500
    agent.start()
    assert list(agent.get("/v1/agent/services").json) == ["web"]
    until(lambda: status(agent, "service:web") == "critical")
    web.status = 200
    until(lambda: status(agent, "service:web") == "passing")


def test_after_a_restart_of_all_members_each_check_has_its_whole_ttl(start):
    cluster = start(3, durable=True)
    member = cluster.members[0]
    for name, ttl in ("long", "10m"), ("short", "15s"):
        put(member, "/v1/agent/check/register", {"Name": name, "TTL": ttl})
        put(member, f"/v1/agent/check/pass/{name}")
    passed = time.monotonic()
    let_pass(member, 5)
    cluster.kill()
    # On a very busy machine, the check's short TTL may have expired before the members were killed.
    in_time, restarted = since(passed) < 15, time.monotonic()
    cluster.start()
    until(lambda: status(member, "short") == "critical")
    assert since(restarted) >= 15 or not in_time
    assert status(member, "long") == "passing"


def test_an_agent_without_state_responds_with_an_error(start):
    cluster = start(stable=True)
    member = cluster[0]
    external(member, "web-1", "web")
    member.kill()
    agent = cluster.agent("new", wait=False)
    for path in "health/service/web?stale", "kv/?recurse", "agent/services":
        assert until(lambda path=path: agent.get(f"/v1/{path}")).status == 500
    assert until(lambda: dig(agent, "web.service.consul")).code not in (0, NXDOMAIN)
    member.start(wait=False)
    until(lambda: agent.get("/v1/health/service/web?stale").status != 500)
    assert instances(agent, "web", "stale") == ["web-1"]


def test_no_route_is_dropped_when_the_leader_is_killed(start):
    cluster = start(3)
    leader, follower = cluster.leader(), cluster.followers()[0]
    agent = cluster.agent("web-1", join=[leader.endpoint, follower.endpoint])
    for server in leader, follower, agent:
        register(server, "web", Check={"TTL": "10m", "Status": "passing"})
    everywhere = sorted([leader.name, follower.name, agent.name])
    assert instances(agent, "web", "passing") == everywhere
    waits = [Wait(it, "/v1/health/service/web?passing") for it in (follower, agent)]
    # With SLOW, this outlasts the 20 seconds after which a member counts as away.
    for _ in during_failover(cluster, follower, 40 if SLOW else 3):
        assert instances(follower, "web", "passing") == everywhere
        assert instances(agent, "web", "passing") == everywhere
    assert_all_last(waits)


def test_an_agent_serves_the_same_api_and_dns_for_its_own_node(cluster, member):
    agent = cluster.agent("web-1", "--advertise=10.1.2.3", join=[member.http])
    assert agent.get("/v1/agent/self").json["Config"]["NodeName"] == "web-1"
    wait = Wait(agent, "/v1/kv/a?raw")
    put(member, "/v1/kv/a", bytes(LIMIT))
    assert wait.news().body == bytes(LIMIT)
    assert agent.get(f"/v1/session/info/{session(agent)}").json[0]["Node"] == "web-1"
    register(agent, "web")
    register(member, "other")
    assert list(agent.get("/v1/agent/services").json) == ["web"]
    assert instances(member, "web", "passing") == ["web-1"]
    for tcp in False, True:
        assert dig(agent, "web.service.consul", tcp=tcp).data == ["10.1.2.3"]


def test_an_http_check_follows_the_response_status(member, web):
    register(member, "web", Check={**web.check, "Header": {"X-Probe": ["yes"]}})
    for web.status, wanted in (200, "passing"), (429, "warning"), (503, "critical"):
        until(lambda wanted=wanted: web.probes and status(member, "service:web") == wanted)
    assert web.probes[0]["X-Probe"] == "yes"


def test_a_tcp_check_follows_the_port_and_a_new_leader_takes_it_over(start):
    cluster = start(3)
    follower = cluster.followers()[0]
    with socket.create_server(("127.0.0.1", reserve_port()), backlog=1000) as port:
        check = {"TCP": f"127.0.0.1:{port.getsockname()[1]}", "Interval": "1s"}
        register(follower, "db", Check=check)
        until(lambda: status(follower, "service:db") == "passing")
        cluster.leader().kill()
    until(lambda: status(follower, "service:db") == "critical")


def test_a_grpc_check_follows_the_server(start, member):
    other = start(stable=True).members[0]
    register(member, "api", Check={"GRPC": other.endpoint, "Interval": "1s"})
    until(lambda: status(member, "service:api") == "passing")
    other.kill()
    until(lambda: status(member, "service:api") == "critical")


def test_a_service_that_stays_critical_is_removed_if_it_asked_for_that(member):
    started = time.monotonic()
    register(member, "web", Check={"TTL": "1s", "Status": "passing"})
    until(lambda: status(member, "service:web") == "critical")
    assert since(started) >= 1
    if SLOW:
        # Consul's minimum delay for removing a critical service is one minute.
        started = time.monotonic()
        register(member, "job", Check={"TTL": "1s", "DeregisterCriticalServiceAfter": "1m"})
        until(lambda: not instances(member, "job"), seconds=180)
        assert since(started) >= 60 and instances(member, "web")


def test_passing_needs_every_check_and_dns_drops_only_critical_instances(member):
    checks = [{"CheckID": name, "TTL": "10m", "Status": "passing"} for name in ("one", "two")]
    register(member, "web", Checks=checks)
    put(member, "/v1/agent/check/register", {"Name": "node", "TTL": "10m", "Status": "passing"})
    for check in "one", "two", "node":
        for verb, wanted in ("warn", (0, 1)), ("fail", (0, 0)), ("pass", (1, 1)):
            put(member, f"/v1/agent/check/{verb}/{check}")
            until(
                lambda wanted=wanted: (
                    wanted
                    == (
                        len(instances(member, "web", "passing")),
                        len(dig(member, "web.service.consul").data),
                    )
                )
            )


def test_maintenance_takes_a_service_or_a_node_out_and_brings_it_back(member):
    register(member, "web")
    for path in "/v1/agent/service/maintenance/web", "/v1/agent/maintenance":
        put(member, f"{path}?enable=true&reason=upgrade")
        until(lambda: not instances(member, "web", "passing"))
        assert [it["Notes"] for it in member.get("/v1/health/state/critical").json] == ["upgrade"]
        assert dig(member, "web.service.consul").code == NXDOMAIN
        put(member, f"{path}?enable=false")
        until(lambda: instances(member, "web", "passing"))


def test_filter_expressions_select_instances(member):
    external(member, "a", "web", status="passing", Tags=["blue", "v1"], Meta={"zone": "east"})
    external(member, "b", "web", status="critical", Tags=["blue"], Meta={"zone": "west"}, Port=81)
    external(member, "c", "web")
    wanted = {
        'Service.Meta.zone == "east"': "a",
        'Service.Meta["zone"] == west': "b",
        "Service.Port != 81": "ac",
        "blue in Service.Tags": "ab",
        '"v1" not in Service.Tags': "bc",
        "Service.Tags contains `v1`": "a",
        "Service.Tags is empty": "c",
        "Service.Meta is not empty": "ab",
        "zone in Service.Meta": "ab",
        'Node.Node matches "^[ac]$"': "ac",
        'Node.Node not matches "a"': "bc",
        "Checks.Status == critical": "b",
        "not (Node.Node == a or Node.Node == b)": "c",
        "Node.Node == c or Node.Node == a and Service.Port == 81": "c",
    }
    assert {it: "".join(instances(member, "web", f"filter={quote(it)}")) for it in wanted} == wanted
    assert instances(member, "web", "tag=blue&tag=v1") == ["a"]
    for bad in "Service.Port ==", "(Node.Node == a", "Unknown == 1", "(" * 5000:
        response = member.get(f"/v1/health/service/web?filter={quote(bad, safe='(')}")
        assert response.status == 400 and response.text, bad


def test_empty_metadata_is_null_only_in_the_health_of_a_service(member):
    register(member, "basket")
    until(lambda: member.get("/v1/health/service/basket").json)

    (found,) = member.get("/v1/health/service/basket").json

    assert found["Service"]["Meta"] is None
    assert member.get("/v1/agent/services").json["basket"]["Meta"] == {}
    assert member.get("/v1/catalog/service/basket").json[0]["ServiceMeta"] == {}


def test_an_instance_of_tenure_service_is_in_the_catalog_and_in_dns(cluster, member):
    wait = Wait(member, "/v1/health/service/web?passing")
    flags = "--address=10.0.0.7", "--port=8080", "--tag=blue", "--meta=zone=east"
    command = [TENURE, "service", "run", "web", *flags, "sleep", "600"]
    with subprocess.Popen(command, env=cluster.environment()) as process:
        try:
            found = wait.news().json[0]["Service"]
            assert (found["Address"], found["Port"]) == ("10.0.0.7", 8080)
            assert (found["Tags"], found["Meta"]["zone"]) == (["blue"], "east")
            assert member.get("/v1/catalog/services").json["web"] == ["blue"]
            assert dig(member, "blue.web.service.consul").data == ["10.0.0.7"]
        finally:
            process.terminate()
    until(lambda: not instances(member, "web", "passing"))


def test_a_service_of_the_catalog_is_found_by_tenure_service(cluster, member):
    def found(*flags):
        return "10.0.0.7" in cluster.tenure("service", "get", "api", *flags, check=False).stdout

    check = {"TTL": "10m", "Status": "passing"}
    register(member, "api", Address="10.0.0.7", Tags=["blue"], Check=check)
    until(lambda: found("--tag=blue"))
    assert "api" in cluster.tenure("service", "list").stdout
    put(member, "/v1/agent/check/fail/service:api")
    until(lambda: not found() and found("--all"))
    put(member, "/v1/agent/service/deregister/api")
    until(lambda: not found("--all"))


# ---- DNS


def test_dns_knows_every_form_of_name(member):
    external(member, "a", "web", "10.0.0.1", Tags=["blue"])
    external(member, "b", "web", "10.0.0.2", Address="10.0.0.3", Port=81)
    external(member, "c", "six", "fd00::1")
    both = ["10.0.0.1", "10.0.0.3"]
    first, second = (80, "a.node.dc1.consul."), (81, "0a000003.addr.dc1.consul.")
    wanted = {
        ("web.service.consul", A): both,
        ("WeB.SerVice.DC1.Consul", A): both,
        ("blue.web.service.consul", A): ["10.0.0.1"],
        ("b.node.consul", A): ["10.0.0.2"],
        ("0a000003.addr.dc1.consul", A): ["10.0.0.3"],
        ("six.service.consul", AAAA): ["fd00::1"],
        ("web.service.consul", SRV): [first, second],
        ("_web._blue.service.consul", SRV): [first],
        ("_web._tcp.service.consul", SRV): [first, second],
    }
    for tcp in False, True:
        assert {it: dig(member, *it, tcp=tcp).data for it in wanted} == wanted
    reply = dig(member, "Web.service.consul", SRV)
    assert reply.name == "Web.service.consul." and {it.ttl for it in reply.responses} == {0}
    assert reply.addresses == {first[1]: "10.0.0.1", second[1]: "10.0.0.3"}


def test_aaaa_for_a_service_with_ipv4_only_is_no_error(member):
    external(member, "a", "web")
    for name in "web.service.consul", "a.node.consul":
        reply = dig(member, name, AAAA)
        assert (reply.code, reply.responses) == (0, [])


def test_no_negative_response_may_be_cached(member):
    external(member, "a", "db")
    for name, kind, code in [
        ("web.service", A, NXDOMAIN),
        ("red.db.service", SRV, NXDOMAIN),
        ("x.node", A, NXDOMAIN),
        ("nonsense", A, NXDOMAIN),
        ("db.service", AAAA, 0),
    ]:
        reply = dig(member, f"{name}.consul", kind)
        assert (reply.code, reply.authority) == (code, [Record("consul.", SOA, 0, 0)]), name
    external(member, "a", "web")
    assert dig(member, "web.service.consul").data == ["10.0.0.1"]


def test_srv_without_edns_has_records_first_and_says_that_it_is_truncated(member):
    for n in range(9):
        external(member, f"{n}{'x' * 60}", "web", f"10.0.0.{n + 1}")
    reply = dig(member, "web.service.consul", SRV)
    assert len(reply.message) <= 512 and reply.truncated and len(reply.responses) >= 3
    reply = dig(member, "web.service.consul", SRV, tcp=True)
    assert (len(reply.responses), len(reply.addresses), reply.truncated) == (9, 9, False)


def test_haproxy_gets_all_30_instances_in_each_response(member):
    for n in range(30):
        external(member, f"web-{n}", "web", f"10.0.0.{n + 1}")
    replies = [dig(member, "_web._tcp.service.consul", SRV, edns=8192) for _ in range(10)]
    for reply in replies:
        assert (len(reply.responses), len(reply.addresses), reply.truncated) == (30, 30, False)
    assert len({tuple(it.responses) for it in replies}) > 1, "the responses are not shuffled"


def test_dns_returns_records_while_the_leader_dies(start):
    cluster = start(3)
    leader, follower = cluster.leader(), cluster.followers()[0]
    register(leader, "web", Address="10.0.0.1")
    until(lambda: dig(follower, "web.service.consul").data)
    for _ in during_failover(cluster, follower, 3):
        assert dig(follower, "web.service.consul").data == ["10.0.0.1"]


def test_dns_refuses_other_domains_and_survives_garbage(member):
    external(member, "a", "web")
    assert dig(member, "example.org").code == dig(member, "notconsul").code == REFUSED
    good, rng = question("web.service.consul", A), random.Random(1)
    # The last two messages are a name that points at itself, and a response instead of a query.
    unreadable = [good[:n] for n in range(len(good) - 4)]
    unreadable += [good[:12] + b"\xc0\x0c\0\1\0\1", good[:2] + b"\x81" + good[3:]]
    with connect(member.dns, socket.SOCK_DGRAM) as it:
        for message in unreadable:
            it.send(message)
        # Queries with other ids mark the end. Two are needed, because responses are not in order.
        for marker in b"m1", b"m2":
            it.send(marker + good[2:])
            while (reply := it.recv(65535))[:2] != marker:
                assert reply[3] & 15 == FORMERR
        for _ in range(100):
            it.send(bytes(rng.randrange(256) if rng.random() < 0.1 else byte for byte in good))
    with connect(member.dns) as silent, connect(member.dns) as broken:
        silent.sendall(b"\xff\xff")
        broken.sendall(b"\0\x10" + rng.randbytes(100))
        for tcp in True, False:
            assert until(lambda tcp=tcp: dig(member, "web.service.consul", tcp=tcp).data) == ["10.0.0.1"]


# ---- Keys and transactions


def test_every_key_is_kept_under_its_own_name(member):
    def path(key):
        # A path with `//` or `..` would be redirected.
        return f"/v1/kv/{quote(key, safe='')}"

    keys = ["a//b", "a/b", "/a", "a", "a%2Fb", "a b#c", "a/../b", "a/", "ü"]
    for key in keys:
        assert put(member, path(key), key.encode())
    assert member.get("/v1/kv/?keys").json == sorted(keys)
    assert entry(member, "%2Fa")["Key"] == "/a"
    while keys:
        key = keys.pop()
        assert member.get(f"{path(key)}?raw").text == key
        assert member.delete(path(key)).json
        assert member.get("/v1/kv/?keys").json == sorted(keys)


def test_a_transaction_takes_a_value_as_large_as_a_put_does(member):
    value = random.Random(1).randbytes(LIMIT)
    put(member, "/v1/kv/put", value)
    put(member, "/v1/txn", [operation("set", "txn", value)])
    assert member.put("/v1/kv/put", value + b"x").status == 413
    assert member.put("/v1/txn", [operation("set", "txn", value + b"x")]).status == 413
    assert member.get("/v1/kv/put?raw").body == member.get("/v1/kv/txn?raw").body == value


def test_a_transaction_is_one_commit(member):
    wait = Wait(member, "/v1/kv/?recurse")
    put(member, "/v1/txn", [operation("set", f"k{n}") for n in range(128)])
    response = wait.news()
    assert [it["ModifyIndex"] for it in response.json] == [response.index] * 128


def test_a_refused_transaction_names_every_failed_operation_and_changes_nothing(member):
    response = member.put(
        "/v1/txn",
        [
            operation("set", "a"),
            operation("get", "missing"),
            operation("set", "b"),
            operation("cas", "c", Index=99),
            operation("lock", "d", Session=NO_SESSION),
        ],
    )
    assert response.status == 409
    assert [it["OpIndex"] for it in json.loads(response.body)["Errors"]] == [1, 3, 4]
    assert member.get("/v1/kv/?keys").json == []


def test_a_reader_of_a_prefix_can_ask_for_the_changes_only(member):
    for batch in range(100 if SLOW else 3):
        put(member, "/v1/txn", [operation("set", f"tree/{batch}/{n}") for n in range(100)])
    path = "/v1/kv/tree/?recurse&changes"
    wait = Wait(member, path, index=member.get("/v1/kv/tree/?recurse").index)
    put(member, "/v1/kv/other")
    put(member, "/v1/kv/tree/1/1", b"new")
    changed = wait.news()
    assert changed.json == [entry(member, "tree/1/1")]
    wait = Wait(member, path, index=changed.index)
    member.delete("/v1/kv/tree/2/2")
    deleted = wait.news()
    (gone,) = deleted.json
    assert (gone["Key"], gone["ModifyIndex"], gone["Deleted"]) == ("tree/2/2", deleted.index, True)


def test_a_key_with_a_ttl_vanishes_without_a_session(member):
    put(member, "/v1/kv/day?ttl=24h")
    started = time.monotonic()
    put(member, "/v1/kv/short?ttl=3s")
    assert member.get("/v1/session/list").json == []
    until(lambda: entry(member, "short") is None)
    assert since(started) >= 3
    assert entry(member, "day")


# ---- No request harms other clients


SMALL_BUFFER = "--memory-buffer-limit", "8MiB", "--max-request-bytes", "512KiB"


def assert_no_memory(response):
    assert response.status == 500 and "no memory" in response.text, response


def test_the_api_cannot_be_reached_unless_it_is_turned_on():
    with launch.Member("--dns", "127.0.0.1:0") as member:
        for method, path in ("PUT", "kv/a"), ("GET", "catalog/nodes"), ("PUT", "tenure/dns"):
            response = request(member.endpoint, method, f"/v1/{path}", headers={"X-Tenure-Agent": ""})
            assert response.status == 501 and "--consul" in response.text, response


def test_an_agent_skips_a_member_whose_api_is_turned_off(cluster, member):
    with launch.Member() as other:
        agent = cluster.agent("web", join=[other.endpoint, member.endpoint])
        assert put(agent, "/v1/kv/a", b"1")
        with contextlib.closing(Agent("--join", other.endpoint, name="lost").start(wait=False)) as lost:
            until(lambda: "--consul" in lost.get("/v1/kv/a").text)


def test_a_response_that_repeats_small_records_is_charged_in_full(start):
    cluster = start(1, *SMALL_BUFFER)
    member = cluster.members[0]
    for n in range(8):
        register(member, "web", ID=f"web-{n}")
    assert len(member.get("/v1/health/service/web?pretty").json) == 8
    for n in range(16):
        put(member, "/v1/agent/check/register", {"Name": f"c{n}", "TTL": "1h", "Notes": "n" * 40_000})
    for path in "health/service/web", "agent/health/service/name/web":
        assert_no_memory(member.get(f"/v1/{path}"))
    assert len(member.get("/v1/catalog/service/web").json) == 8
    until(lambda: 'tenure_buffer_bytes{kind="response"} 0\n' in member.read("metrics"))


def test_many_readers_of_a_large_service_do_not_hold_memory_while_they_wait(start):
    member = start(1, "--memory-buffer-limit", "32MiB").members[0]

    def add(n):
        body = {"service": "web", "instance": f"i{n}", "address": "10.0.0.1", "check": {"ttl_ms": 600_000}}
        assert request(member.endpoint, "POST", "/v1/services:register", body).status == 200

    def read(tag):
        # Few instances match, so only the read is large, and not its response.
        return member.get(f"/v1/health/service/web?filter={quote(f'Service.ID == i{tag % 4}')}").json

    with ThreadPoolExecutor(100) as threads:
        list(threads.map(add, range(500)))
        lists = list(threads.map(read, range(100)))

    assert [[it["Service"]["ID"] for it in found] for found in lists] == [[f"i{n % 4}"] for n in range(100)]


def test_a_body_is_charged_as_the_tree_that_it_becomes(start):
    member = start(1, *SMALL_BUFFER).members[0]
    node = {"Node": "a", "Address": "10.0.0.1"}
    assert put(member, "/v1/catalog/register", {**node, "Ignored": "x" * 200_000})
    assert_no_memory(member.put("/v1/catalog/register", {**node, "Ignored": [{"": 0}] * 20_000}))


def test_the_native_api_charges_the_instances_before_it_copies_them(start):
    member = start(1, *SMALL_BUFFER).members[0]
    for n in range(8):
        external(member, f"n{n}x", "web", Tags=[""] * 10_000)
    response = request(member.endpoint, "GET", "/v1/services/web")
    assert response.status == 429 and "no memory" in response.text, response


def test_an_agent_has_a_memory_limit(cluster, member):
    agent = cluster.agent("web", "--memory-buffer-limit", "2MiB")
    for n in range(4):
        assert put(agent, f"/v1/kv/large/{n}", bytes(LIMIT))
    assert_no_memory(agent.get("/v1/kv/large?recurse"))
    assert_no_memory(agent.put("/v1/txn", b"[" + b" " * 1_100_000 + b"]"))
    assert agent.get("/v1/kv/large/0?raw").body == bytes(LIMIT)


def test_an_event_with_a_slow_filter_does_not_hide_other_events(member):
    register(member, "web", Tags=["a" * 250] * 100 + ["b"])
    for name, tag in ("slow", "(a?){250}b"), ("fast", "^b"), ("other", "^c"):
        put(member, f"/v1/event/fire/{name}?service=web&tag={quote(tag)}")
    assert [it["Name"] for it in member.get("/v1/event/list").json] == ["fast"]


def test_dns_finds_the_one_address_of_a_family_among_many(member):
    for n in range(40):
        external(member, f"web-{n}", "web", f"10.0.0.{n + 1}")
    external(member, "six", "web", "2001:db8::1")
    external(member, "named", "web", "web.example.com")
    external(member, "odd", "web", "no address..")
    for _ in range(5):
        assert dig(member, "web.service.consul", AAAA).data == ["2001:db8::1"]
        assert len(set(dig(member, "web.service.consul").data)) == 3
    reply = dig(member, "web.service.consul", edns=512)
    assert reply.truncated and len(reply.message) <= 512 and len(reply.responses) > 20
    assert len(dig(member, "web.service.consul", SRV, tcp=True).responses) == 42


def test_a_registration_cannot_take_the_ids_of_a_member(member):
    ops = [
        {"Service": {"Verb": "delete", "Node": member.name, "Service": {"ID": "consul"}}},
        {"Node": {"Verb": "set", "Node": {"Node": "z", "Address": "10.0.0.1"}}},
        *(
            {"Service": {"Verb": "set", "Node": "z", "Service": {"ID": it, "Service": "consul"}}}
            for it in ("consul", f"consul@{member.name}")
        ),
    ]
    put(member, "/v1/txn", ops)
    member.kill()
    assert put(member.start(), "/v1/kv/a", b"1")
    listed = member.get("/v1/catalog/service/consul").json
    assert [(it["Node"], it["ServiceID"]) for it in listed][0] == (member.name, "consul")
    put(member, "/v1/catalog/deregister", {"Node": member.name})
    assert member.get("/v1/agent/self").json["Config"]["NodeName"] == member.name


def test_a_registration_that_would_break_the_readers_of_the_catalog_is_refused(member):
    deep = json.loads("[" * 20 + "1" + "]" * 20)
    for wanted, fields in [
        (413, {"Service": {"Service": "web", "Tags": ["t" * 250] * 600}}),
        (413, {"NodeMeta": {"a": "x" * 200_000}}),
        (400, {"Service": {"Service": "web", "Proxy": {"Config": {"a": deep}}}}),
        (400, {"Service": {"Service": "web", "Proxy": {"upstreams": [{"LocalBindPort": "80"}]}}}),
        (400, {"Service": {"Service": "web", "Locality": {"Region": 1}}}),
        (400, {"Check": {"Name": "c", "Definition": {"HTTP": 1}}}),
        (400, {"Check": {"Name": "c", "Definition": {"Header": {"a": "b"}}}}),
    ]:
        response = member.put("/v1/catalog/register", {"Node": "a", "Address": "10.0.0.1", **fields})
        assert response.status == wanted, f"{fields!r:.100}: {response}"
    assert member.get("/v1/catalog/node/a").json is None


def test_every_snapshot_that_is_written_can_be_restored(start):
    old, new = start().members[0], start(1, "--max-request-bytes", "64KiB").members[0]
    config = {"name": -1, "deep": json.loads("[" * 14 + '"x"' + "]" * 14)}
    put(old, "/v1/catalog/register", {"Node": "no-address", "SkipNodeUpdate": True})
    external(old, "z", "web", ID="x", Proxy={"Config": config})
    for it in "x", "x@z":
        external(old, "a", "web", ID=it)
    put(old, "/v1/catalog/register", {"Node": "a", "SkipNodeUpdate": True, "Check": {"CheckID": "serfHealth"}})
    long = {"Name": "s" * 255, "Check": {"TTL": "1h"}}
    put(old, "/v1/agent/service/register", long, headers={"X-Tenure-Agent": "z"})
    for n in range(10):
        put(old, f"/v1/kv/{n}", bytes(30_000))
    put(new, "/v1/snapshot", old.get("/v1/snapshot").body)

    def contents(it):
        nodes = [node["Node"] for node in it.get("/v1/catalog/nodes").json]
        services = [it.get(f"/v1/catalog/node-services/{node}").json["Services"] for node in nodes]
        checks = [(check["Node"], check["CheckID"]) for check in it.get("/v1/health/state/any").json]
        return nodes, [(one["ID"], one["Proxy"]) for one in sum(services, [])], checks, it.get("/v1/kv/?keys").json

    assert contents(new) == contents(old)


def test_a_snapshot_that_could_not_be_restored_is_not_written(start):
    member = start(1, *SMALL_BUFFER).members[0]
    for n in range(20):
        put(member, f"/v1/kv/{n}", random.Random(n).randbytes(200_000))
        if n % 4 == 3:
            saved = member.get("/v1/snapshot")
            if saved.status != 200:
                break
            put(member, "/v1/snapshot", saved.body)
    assert_no_memory(saved)
    assert n > 3 and "tenure backup save" in saved.text


def test_a_small_snapshot_file_cannot_fill_the_memory(start):
    member = start(1, *SMALL_BUFFER).members[0]
    # The header of the state is a string of 16 MiB.
    state, head = b"\xdb\x01\0\0\0" + bytes(16 << 20), tarfile.TarInfo("state.bin")
    head.size = len(state)
    assert_no_memory(member.put("/v1/snapshot", gzip.compress(head.tobuf() + state + bytes(2048))))


# ---- Bad input


def test_bad_input_gets_consuls_status_and_a_sentence_and_changes_nothing(member):
    service, check = "/v1/agent/service/register", "/v1/agent/check/register"
    script = {"Name": "x", "Args": ["true"], "Interval": "1s"}
    cases = [
        (400, "PUT", "/v1/session/create", b"{"),
        (400, "PUT", "/v1/txn", b"[" * 100_000),
        (400, "PUT", "/v1/catalog/register", b"\xff"),
        (400, "PUT", "/v1/kv/", b"x"),
        (400, "PUT", "/v1/kv/a?cas=x", b"x"),
        (400, "PUT", "/v1/kv/a?ttl=x", b"x"),
        (400, "PUT", f"/v1/kv/a?cas=0&acquire={NO_SESSION}", b"x"),
        (400, "GET", "/v1/kv/a?stale&consistent", None),
        (400, "GET", "/v1/kv/a?index=x", None),
        (400, "GET", "/v1/kv/a?index=1&wait=x", None),
        (400, "GET", "/v1/health/service/", None),
        (400, "PUT", service, {"Port": 80}),
        (400, "PUT", service, {"Name": "x", "Other": 1}),
        (400, "PUT", service, {"Name": "x", "Port": "eighty"}),
        (400, "PUT", service, {"Name": "x", "Check": {"HTTP": "http://localhost/"}}),
        (400, "PUT", service, {"Name": "x", "Check": script}),
        (400, "PUT", check, script),
        (400, "PUT", check, {**script, "DockerContainerID": "abc", "Shell": "/bin/sh"}),
        (400, "PUT", check, {"Name": "x", "TTL": "1m", "Status": "fine"}),
        (400, "PUT", "/v1/agent/maintenance", None),
        (404, "GET", "/v1/unknown", None),
        (404, "PUT", "/v1/agent/check/pass/unknown", None),
        (404, "PUT", "/v1/agent/service/deregister/unknown", None),
        (405, "POST", "/v1/kv/a", b"x"),
        (405, "GET", "/v1/session/create", None),
        (413, "PUT", "/v1/txn", [operation("set", "a")] * 129),
        (500, "PUT", f"/v1/kv/a?acquire={NO_SESSION}", b"x"),
        (500, "PUT", "/v1/session/create", {"TTL": "1s"}),
        (500, "PUT", "/v1/session/create", {"Node": "unknown"}),
    ]
    state = "kv/?recurse", "session/list", "catalog/services", "health/state/any"
    before, wrong = [member.get(f"/v1/{path}").body for path in state], []
    for wanted, method, path, body in cases:
        response = request(member.http, method, path, body)
        if response.status != wanted or " " not in response.text:
            wrong.append(f"{method} {path} {body!r:.100}: {response}, not {wanted}")
        assert response.status != 405 or "PUT" in response.headers["Allow"]
    assert not wrong, "\n".join(wrong)
    response = member.put(service, {"Name": "x", "Checks": [{"TTL": "1m"}] * 1000})
    assert response.status in (400, 500) and "too many checks" in response.text, response
    assert [member.get(f"/v1/{path}").body for path in state] == before


def test_a_body_has_a_limit_even_without_a_length(member):
    for path in "/v1/kv/a", "/v1/txn", "/v1/session/create", "/v1/agent/service/register":
        with connect(member.http) as it:
            head = f"PUT {path} HTTP/1.1\r\nHost: {member.http}\r\nTransfer-Encoding: chunked"
            it.sendall(f"{head}\r\n\r\n".encode())
            with contextlib.suppress(ConnectionError):
                for _ in range(1000):
                    it.sendall(b"10000\r\n" + b" " * 0x10000 + b"\r\n")
            # A server that closes with unread input may reset the connection before we read.
            with contextlib.suppress(ConnectionResetError):
                assert it.recv(12) == b"HTTP/1.1 413", path
    assert entry(member, "a") is None


def test_without_a_leader_the_status_is_500(start):
    cluster = start(3, election_timeout="3s")
    alone = cluster.followers()[0]
    for other in cluster.members:
        if other is not alone:
            other.kill()
    until(lambda: alone.get("/v1/status/leader").json == "")
    requests = ("GET", "/v1/kv/a"), ("PUT", "/v1/kv/a"), ("PUT", f"/v1/session/renew/{NO_SESSION}")
    for connection in [send(alone.http, *it) for it in requests]:
        response = Response(connection)
        assert response.status == 500 and "leader" in response.text, response


def test_with_a_full_disk_writes_get_500_and_reads_work(member):
    put(member, "/v1/kv/a", b"1")
    member.kill()
    member.flags.append("--disk-reserve=1000000GiB")
    member.start(wait=False)
    until(lambda: member.get("/v1/kv/a?raw").body == b"1")
    until(lambda: member.put("/v1/kv/probe", os.urandom(8)).status != 200)
    response = member.put("/v1/kv/a", b"2")
    assert response.status == 500 and "disk" in response.text, response
    assert member.get("/v1/kv/a?raw").body == b"1"


# ---- Access control and migration


def test_tokens_are_those_of_tenures_users(start):
    cluster = start(1, "--bcrypt-cost=4")
    member, agent = cluster.members[0], cluster.agent("web-1")
    put(member, "/v1/kv/secret", b"hidden")
    external(member, "vault-1", "vault")
    for words in [
        "role add app",
        "role grant app read,write keys --prefix app/",
        "role grant app read,write services --name web",
        "user add root --password-file -",
        "user add ann --role app --password-file -",
        "access enable",
    ]:
        cluster.tenure(*words.split(), input="long-password")
    login, as_json = {"user": "ann", "password": "long-password"}, "application/json"
    token = request(member.endpoint, "POST", "/v1/access:login", login, {"Content-Type": as_json})
    token = token.json["token"]
    for server in member, agent:
        for headers in {}, {"X-Consul-Token": "nonsense"}, {"X-Consul-Token": "ann:wrong"}:
            assert server.get("/v1/kv/secret", headers=headers).status == 403
            assert server.put("/v1/kv/app/a", headers=headers).status == 403
        for ann in [
            {"X-Consul-Token": token},
            {"X-Consul-Token": "ann:long-password"},
            {"Authorization": f"Bearer {token}"},
        ]:
            assert put(server, "/v1/kv/app/a", b"1", headers=ann)
            assert server.get("/v1/kv/app/a?raw", headers=ann).body == b"1"
    ann = {"X-Consul-Token": token}
    put(member, "/v1/agent/service/register", {"Name": "web"}, headers=ann)
    assert len(member.get("/v1/health/service/web", headers=ann).json) == 1
    for method, path, body in [
        ("GET", "kv/secret", None),
        ("PUT", "kv/secret", b"x"),
        ("DELETE", "kv/?recurse", None),
        ("PUT", "agent/service/register", {"Name": "vault"}),
        ("GET", "snapshot", None),
        ("PUT", "catalog/deregister", {"Node": "vault-1"}),
    ]:
        assert request(member.http, method, f"/v1/{path}", body, ann).status == 403, path
    for verb in "get", "set":
        assert member.put("/v1/txn", [operation(verb, "secret")], headers=ann).status in (403, 409)
    # A list may be refused or filtered, but it must not show what the user may not read.
    for path in "kv/?recurse", "kv/?keys", "health/service/vault", "catalog/node/vault-1":
        response = member.get(f"/v1/{path}", headers=ann)
        assert response.status == 403 or not {"secret", "vault"} & set(response.text.split('"')), path
    root = {"X-Consul-Token": "root:long-password"}
    assert member.get("/v1/kv/secret?raw", headers=root).body == b"hidden"


def test_the_binary_starts_as_consul_agent_with_a_config_file(tmp_path):
    consul = tmp_path / "consul"
    consul.symlink_to(TENURE)
    assert json.loads(subprocess.check_output([consul, "version", "-format=json"]))["Version"]
    with Consul(config={"enable_syslog": False}, binary=str(consul)) as cluster:
        member = cluster.members[0]
        assert member.get("/v1/agent/self").json["Config"]["NodeName"] == member.name
        assert dig(member, f"{member.name}.node.consul").data == ["127.0.0.1"]
        roots = member.get("/v1/agent/connect/ca/roots").json
        assert roots["ActiveRootID"] in [it["ID"] for it in roots["Roots"]]
        assert "enable_syslog" in member.log(), "it does not name the keys that it ignores"
        put(member, "/v1/kv/a", b"kept")
        member.process.send_signal(signal.SIGINT)
        member.process.wait(WAIT)
        assert os.listdir(member.data)
        member.start()
        assert member.get("/v1/kv/a?raw").body == b"kept"


# ---- The installed agent

both_roles = pytest.mark.parametrize("role", ["server", "client"])


@pytest.fixture
def install(request):
    """Prepares a `consul agent` without starting it. Its `member` has the catalog."""
    with contextlib.ExitStack() as running:

        def prepare(role, *variables, **settings):
            if role == "client":
                request.getfixturevalue("network")
            node = DropIn(role, settings, variables)
            running.callback(node.close)
            node.member = node
            if role == "client":
                node.member = Member("--bcrypt-cost=4")
                node.member.reserved["--consul"] = 8500
                running.enter_context(node.member)
            return node

        yield prepare


@pytest.fixture
def tls(tmp_path):
    """The context of a server `app.test`. Its `files` are Consul's settings for the same identity."""
    if not shutil.which("openssl"):
        pytest.skip("needs openssl")
    for name, flags in [
        ("ca", "-addext basicConstraints=critical,CA:TRUE -addext keyUsage=keyCertSign"),
        ("app", "-addext subjectAltName=DNS:app.test -CA ca.crt -CAkey ca.key"),
    ]:
        command = "openssl req -config /dev/null -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256"
        command += f" -subj /CN={name} -keyout {name}.key -out {name}.crt {flags}"
        subprocess.run(command.split(), cwd=tmp_path, check=True)
    ca, cert, key = (str(tmp_path / name) for name in ("ca.crt", "app.crt", "app.key"))
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=ca)
    context.load_cert_chain(cert, key)
    context.files = {"ca_file": ca, "cert_file": cert, "key_file": key}
    return context


def services(server):
    return server.get("/v1/agent/services").json


def checks(server):
    return server.get("/v1/agent/checks").json


def probed(server, service):
    """Waits for the first probe of a service, and returns the status."""
    until(lambda: checks(server)[f"service:{service}"]["Output"], "a probe")
    return status(server, f"service:{service}")


def refusal(server):
    """The log of a start that must fail."""
    assert server.start(wait=False).process.wait(WAIT) != 0
    return server.log(server.log_start)


@both_roles
def test_files_in_hcl_and_json_define_the_node_its_services_and_checks(install, role, request):
    node = install(role)
    # The web server must be in the node's network.
    port = request.getfixturevalue("web").server_port
    node.write("db.json", {"service": {"name": "db", "check": {"tcp": f"127.0.0.1:{port}", "interval": "1s"}}})
    node.write(
        "site.hcl",
        """
        # This rack
        node_meta { rack = "a" }
        service {
          name = "web"
          port = 80
          tags = ["blue"]
          meta = { Build_Id = "7" }
          enable_tag_override = true
          check {
            id = "page"
            http = "http://127.0.0.1:PORT/"
            header { X-Key = ["a"] }
            interval = "1s"
          }
        }
        checks = [{ name = "cache", service_id = "web", ttl = "1h", status = "passing" }]
        """.replace("PORT", str(port)),
    ).start()
    until(lambda: instances(node, "db", "passing") == instances(node, "web", "passing") == [role])
    (web,) = node.member.get("/v1/health/service/web").json
    assert web["Node"]["Meta"]["rack"] == "a"
    expected = {"Port": 80, "Tags": ["blue"], "Meta": {"Build_Id": "7"}, "EnableTagOverride": True}
    assert expected.items() <= web["Service"].items()
    assert set(checks(node)) == {"service:db", "page", "cache"}


@both_roles
def test_a_reload_removes_only_what_the_files_no_longer_define(install, role):
    node = install(role).write("kept.json", {"service": {"name": "kept", "check": {"ttl": "1h"}}})
    node.write("old.json", {"service": {"name": "old"}, "check": {"name": "disk", "ttl": "1h"}}).start()
    until(lambda: set(services(node)) == {"kept", "old"})
    register(node, "own")
    put(node, "/v1/agent/check/pass/service:kept")
    (node.files / "old.json").unlink()
    node.write("new.hcl", 'service { name = "new" }').process.send_signal(signal.SIGHUP)
    until(lambda: set(services(node)) == {"kept", "new", "own"} and "disk" not in checks(node))
    assert status(node, "service:kept") == "passing"
    (node.files / "new.hcl").unlink()
    assert node.consul("reload").returncode == 0
    until(lambda: set(services(node)) == {"kept", "own"})


@both_roles
def test_a_reload_returns_when_the_files_are_applied(install, role):
    node = install(role).start()
    put(node.write("db.hcl", 'service { name = "db" }'), "/v1/agent/reload")
    assert list(services(node)) == ["db"]
    node.write("disk.json", {"check": {"name": "disk", "service_id": "unknown", "ttl": "1h"}})
    assert node.put("/v1/agent/reload").status != 200


@both_roles
def test_a_bad_file_stops_a_start_but_a_reload_keeps_the_old_services(install, role):
    node = install(role).write("db.hcl", 'service { name = "db" }').start()
    until(lambda: services(node))
    node.write("db.hcl", "service {").process.send_signal(signal.SIGHUP)
    until(lambda: "db.hcl" in node.log())
    done = node.write("db.hcl", "service { port = 1 }").consul("reload")
    assert done.returncode != 0 and "db.hcl" in done.stderr
    assert list(services(node)) == ["db"]
    node.kill()
    assert "db.hcl" in refusal(node)


def test_sighup_ends_neither_a_member_nor_an_agent(cluster, member):
    for server in member, cluster.agent("web-1"):
        server.process.send_signal(signal.SIGHUP)
        let_pass(server, 0.2)
        assert put(server, "/v1/kv/a")


@both_roles
def test_systemd_is_notified_when_the_node_serves_and_when_it_stops(install, role, tmp_path_factory):
    path = str(tmp_path_factory.mktemp("sd") / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(path)
        systemd.settimeout(WAIT)
        node = install(role, f"NOTIFY_SOCKET={path}").start(wait=False)
        until(lambda: b"READY=1" in systemd.recv(4096))
        register(node, "web")
        node.process.terminate()
        until(lambda: b"STOPPING=1" in systemd.recv(4096))


@both_roles
def test_a_template_chooses_the_address_or_stops_the_start(network, install, role):
    node = install(role, bind_addr='{{ GetInterfaceIP "eth7" }}')
    assert "bind_addr" in refusal(node)
    node.write("site.hcl", r'bind_addr = "{{ GetInterfaceIP \"eth1\" }}"').start()
    assert node.get(f"/v1/catalog/node/{role}").json["Node"]["Address"] == "10.9.0.1"


@both_roles
def test_the_client_address_is_served_with_a_warning(network, install, role):
    node = install(role, client_addr="0.0.0.0").start()
    address = f"10.9.0.1:{node.port_of('--consul')}"
    assert request(address, "GET", "/v1/agent/self", headers={"Host": "consul.example.com"}).status == 200
    until(lambda: re.search(r"(WARN|warning:) .* 0\.0\.0\.0:", node.log()), "the warning")


def test_an_agent_listens_on_a_bridge_but_not_for_other_machines(network, cluster):
    for address in "0.0.0.0", "10.9.0.1":
        words = "agent", "--join", cluster[0].endpoint, "--advertise=10.9.0.1", f"--consul={address}:8500"
        assert "other machines" in cluster.tenure(*words, check=False).stderr
    cluster.agent("web-1", "--advertise=10.9.0.1", "--consul=172.17.0.1:8500")
    for host, expected in ("172.17.0.1:8500", 200), ("host.docker.internal:8500", 200), ("evil.example", 403):
        assert request("172.17.0.1:8500", "GET", "/v1/agent/self", headers={"Host": host}).status == expected, host


@pytest.mark.parametrize("way", ["command", "signal"])
def test_an_agent_that_leaves_is_gone_at_once_and_returns_with_its_services(install, way):
    node = install("client").write("db.hcl", 'service { name = "db" }').start()
    register(node, "web")
    if way == "command":
        assert node.consul("leave").returncode == 0
    else:
        node.process.terminate()
    assert node.process.wait(WAIT) == 0
    assert node.member.get("/v1/catalog/node/client").json is None
    node.write("site.hcl", "leave_on_terminate = false").start()
    until(lambda: set(services(node)) == {"db", "web"})
    node.process.terminate()
    assert node.process.wait(WAIT) == 0
    assert instances(node.member, "web") == ["client"]


def test_a_running_agent_restores_its_removed_node_exactly(cluster, member, web, tmp_path):
    def definitions():
        fields = "Name", "ServiceID", "Notes", "Type", "Interval", "Timeout"
        return services(agent), {id: [it.get(name) for name in fields] for id, it in checks(agent).items()}

    agent, copy = cluster.agent("web-1", f"--data-dir={tmp_path}"), tmp_path / "tenure-node.json"
    header = {"Authorization": ["Bearer secret"], "Host": ["app.test"], "X-Two": ["a", "b"]}
    register(agent, "web", Tags=["blue"], Meta={"a": "b"}, Check={**web.check, "Header": header})
    register(agent, "db", ID="db-1", Address="10.0.0.7", Weights={"Passing": 5, "Warning": 2}, Check={"TTL": "1h"})
    put(agent, "/v1/agent/service/maintenance/db-1?enable=true&reason=repairs")
    put(agent, "/v1/agent/maintenance?enable=true&reason=moving")
    until(lambda: web.probes and "moving" in copy.read_text())
    assert copy.stat().st_mode & 0o077 == 0, "other users can read the secrets of checks"
    before = definitions()
    put(member, "/v1/catalog/deregister", {"Node": "web-1"})
    until(lambda: "registered again" in agent.log())
    assert definitions() == before
    assert probed(agent, "web") == "passing"
    assert sorted(web.probes[-1].items()) == sorted(web.probes[0].items())


def test_a_restore_does_not_make_a_critical_instance_healthy(cluster, member, tmp_path):
    agent = cluster.agent("web-1", f"--data-dir={tmp_path}")
    external(member, "web-1", "extra", address="127.0.0.1", status="critical")
    register(agent, "own", Check={"TTL": "1h"})
    put(agent, "/v1/agent/leave")
    agent.process.wait(WAIT)
    agent.start().until(lambda: "registered again" in agent.log(), "the restore")
    assert instances(member, "own", "passing") == instances(member, "extra", "passing") == []


def test_after_a_reboot_an_instance_passes_only_after_a_new_probe(cluster, member, web):
    agent = cluster.agent("web-1")
    register(agent, "web", Check=web.check)
    # This listener never responds, so no probe corrects a stale result.
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://127.0.0.1:{silent.getsockname()[1]}/"
        register(agent, "db", Check={"HTTP": url, "Interval": "1h", "Timeout": "1m", "Status": "passing"})
        assert instances(member, "db", "passing") == ["web-1"]
        agent.kill()
        (row,) = [it for it in cluster.tenure("session", "list").stdout.splitlines() if "web-1" in it]
        cluster.tenure("session", "delete", row.split()[0])
        assert status(member, "serfHealth", "web-1") == "critical"
        agent.start()
        assert instances(member, "db", "passing") == []
        assert dig(member, "db.service.consul").code == NXDOMAIN
    until(lambda: instances(member, "web", "passing"))


@both_roles
def test_leave_reload_and_the_endpoints_for_agents_need_permissions(install, role):
    def token(user):
        return {"X-Consul-Token": f"{user}:long-password"} if user else {}

    node = install(role, "TENURE_BCRYPT_COST=4").write("db.hcl", 'service { name = "db" }').start()
    until(lambda: services(node))
    for words in [
        "role add app",
        "role grant app read,write services --name web",
        "user add ann --role app --password-file -",
        "role add node",
        "role grant node read,write services --name client",
        "user add machine --role node --password-file -",
        "user add root --password-file -",
        "access enable",
    ]:
        command = [TENURE, *words.split(), "--endpoints", node.member.endpoint]
        subprocess.run(command, input=b"long-password", env=launch.environment(), check=True)
    if role == "client":
        node.kill()
        node.write("password", "long-password")
        node.variables = ["TENURE_USER=root", f"TENURE_PASSWORD_FILE={node.files}/password"]
        node.start()
    for user in "ann", "stranger":
        for verb in "reload", "leave":
            assert node.put(f"/v1/agent/{verb}", headers=token(user)).status == 403, (user, verb)
    # The permission for a node does not extend to its services.
    for user in None, "ann", "machine":
        for headers in token(user), token(user) | {"X-Tenure-Agent": role}:
            for path in "tenure/files", "tenure/restore", "agent/leave":
                response = node.member.put(f"/v1/{path}", {"Services": [{"Name": "vault"}]}, headers=headers)
                assert response.status == 403, (path, headers)
    assert list(node.get("/v1/agent/services", headers=token("root")).json) == ["db"]
    for verb in "reload", "leave":
        put(node, f"/v1/agent/{verb}", headers=token("root"))
    assert node.process.wait(WAIT) == 0


def test_an_agent_reports_local_health_without_a_majority(start, web):
    def health():
        return agent.get("/v1/agent/health/service/name/web").status

    cluster = start(3)
    agent = cluster.agent("web-1")
    register(agent, "web", Check=web.check)
    until(lambda: health() == 200)
    cluster[0].kill()
    cluster[1].kill()
    until(lambda: agent.get("/v1/kv/a").status == 500)
    assert health() == 200
    for web.status, text in (503, "critical"), (200, "passing"):
        until(lambda: health() == web.status, text)
        assert agent.get("/v1/agent/health/service/id/web?format=text").text == text


@pytest.mark.parametrize("survivors", [1, 0])
def test_cached_reads_and_an_agents_own_state_need_no_majority(start, survivors):
    cluster = start(3)
    agent = cluster.agent("web-1")
    register(agent, "web", Check={"TTL": "1h", "Status": "passing"})
    cached = ["health/service/web?cached", "catalog/services?cached"]
    until(lambda: all(it.get(f"/v1/{cached[0]}").json for it in cluster))
    own = ["services", "services?filter=Service==db", "checks", "members", "health/service/id/web"]
    before = {path: agent.get(f"/v1/{path}").json for path in cached + [f"agent/{it}" for it in own]}
    for member in cluster[survivors:]:
        member.kill()
    until(lambda: agent.get("/v1/health/service/web").status == 500)
    assert {path: agent.get(f"/v1/{path}").json for path in before} == before
    assert agent.get("/v1/agent/self").json["Config"]["NodeName"] == "web-1"
    assert agent.get("/v1/agent/service/web").json["Service"] == "web"
    assert agent.get("/v1/kv/a?cached").status == 500
    if survivors:
        assert cluster[0].get(f"/v1/{cached[0]}").json == before[cached[0]]
        assert agent.get("/v1/catalog/service/web?cached").json
    else:
        assert agent.get(f"/v1/{cached[0]}", headers={"X-Consul-Token": "another"}).status == 500
    until(lambda: int(agent.get(f"/v1/{cached[0]}").headers["Age"]) > 0)


def test_an_agent_knows_a_registration_when_it_responds(cluster, member, tmp_path):
    agent = cluster.agent("web-1", "--data-dir", tmp_path)

    def registers_promptly():
        # After two seconds, the agent responds in any case.
        began, name = time.monotonic(), f"web{random.getrandbits(32)}"
        register(agent, name)
        return time.monotonic() - began < 2 and name

    name = until(registers_promptly)
    member.kill()
    assert name in (tmp_path / "tenure-node.json").read_text()
    assert name in services(agent)


def test_the_path_of_consuls_page_names_our_page(cluster, member):
    for server in member, cluster.agent("web-1"):
        for path in "/ui", "/ui/dc1/services":
            assert f"http://{member.endpoint}/ " in server.get(path).text
    assert request(member.endpoint, "GET", "/", headers={"Accept": "text/html"}).status == 200


def test_untidy_paths_are_redirected(cluster, member):
    paths = {"/v1/kv?recurse": "/v1/kv/?recurse", "//v1/kv/a": "/v1/kv/a", "/v1/kv/a/../b//c/?keys": "/v1/kv/b/c/?keys"}
    for server in member, cluster.agent("web-1"):
        for path, tidy in paths.items():
            response = server.get(path)
            assert (response.status, response.headers["Location"]) == (301, tidy)
        assert put(server, "/v1/kv/.hidden")


def test_a_check_shows_its_newest_reason(cluster, web):
    agent, web.status = cluster.agent("web-1"), 404
    register(agent, "web", Check=web.check)
    for web.status in 404, 503:
        until(lambda: str(web.status) in checks(agent)["service:web"]["Output"].replace(str(web.server_port), ""))


def test_the_url_of_a_check_may_have_quotes(member, web):
    register(member, "db", Check={**web.check, "HTTP": f'http://127.0.0.1:{web.server_port}/query?q=up{{job="db"}}'})
    assert probed(member, "db") == "passing"


def test_a_member_has_the_fields_that_typed_clients_need(member):
    for it in member.get("/v1/agent/self").json["Member"], *member.get("/v1/agent/members").json:
        assert all(type(it[kind + end]) is int for kind in ("Protocol", "Delegate") for end in ("Min", "Max", "Cur"))


def test_a_check_follows_redirects_only_on_its_host(cluster, member, web):
    agent, port = cluster.agent("web-1"), web.server_port
    web.redirects = {
        "/near": "/near/",
        "/off": "/",
        "/loop": "/loop",
        "/far": f"http://localhost:{port}/",
        "/member": f"http://{member.endpoint}/health",
    }
    for path in web.redirects:
        check = {"HTTP": f"http://127.0.0.1:{port}{path}", "Interval": "1s", "DisableRedirects": path == "/off"}
        register(agent, path[1:], Check=check)
    assert [path for path in web.redirects if probed(agent, path[1:]) != "critical"] == ["/near"]
    assert instances(member, "near", "passing") == ["web-1"]


def test_a_check_presents_the_agents_certificate_only_if_that_is_enabled(install, web, tls):
    web.tls, tls.verify_mode = tls, ssl.CERT_REQUIRED
    node = install("server", tls={"defaults": tls.files}).start()
    check = {"HTTP": f"https://127.0.0.1:{web.server_port}/", "Interval": "1s"}
    register(node, "before", Check={**check, "TLSSkipVerify": True})
    assert probed(node, "before") == "critical"
    put(node.write("site.hcl", "enable_agent_tls_for_checks = true"), "/v1/agent/reload")
    for name in "app", "other":
        register(node, name, Check={**check, "TLSServerName": f"{name}.test"})
    assert (probed(node, "app"), probed(node, "other")) == ("passing", "critical")


# The hosts are in HPACK's Huffman code: `app.test`, and the start of `127.0.0.1:PORT`.
@pytest.mark.parametrize("name, host", [("app.test", "1d75ae92a13f"), ("", "089d5c0b8170dc")])
def test_a_grpc_check_asks_for_its_server_name_or_else_its_address(member, tls, name, host):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(WAIT)
        check = {"GRPC": f"127.0.0.1:{listener.getsockname()[1]}", "GRPCUseTLS": True, "Interval": "1s"}
        register(member, "web", Check={**check, "TLSServerName": name, "TLSSkipVerify": True})
        with tls.wrap_socket(listener.accept()[0], server_side=True) as connection:
            received = b""
            while bytes.fromhex(host) not in received:
                received += (more := connection.recv(4096))
                assert more, f"the probe asked for another host: {received.hex()}"


# ---- Repeated migrations, from another Tenure; move.py has the real Consul


def test_a_second_migration_deletes_what_the_source_has_deleted(start, cluster, member):
    source = start()[0]
    for key in "keyring", "token":
        put(source, f"/v1/kv/{key}", b"1")
    for node, name in ("db-1", "db"), ("db-1", "cache"), ("db-2", "db"):
        external(source, node, name, status="passing")
    cluster.tenure("migrate", "from-consul", source.http)
    assert entry(member, "token") and instances(member, "db") == ["db-1", "db-2"]
    put(member, "/v1/kv/own")
    external(member, "own-1", "db")
    assert source.delete("/v1/kv/token").json
    for gone in {"Node": "db-2"}, {"Node": "db-1", "ServiceID": "cache"}, {"Node": "db-1", "CheckID": "db"}:
        put(source, "/v1/catalog/deregister", gone)
    assert "key token" in cluster.tenure("migrate", "from-consul", source.http).stdout
    assert member.get("/v1/kv/?keys").json == ["keyring", "own"]
    assert (instances(member, "db"), instances(member, "cache")) == (["db-1", "own-1"], [])
    assert member.get("/v1/catalog/node/db-2").json is None
    assert member.get("/v1/health/node/db-1").json == []


def test_a_migration_undoes_a_clients_write_only_with_overwrite(start, cluster, member):
    def data(server):
        keys = [(it["Key"], it["Value"], it.get("Session")) for it in server.get("/v1/kv/?recurse").json]
        return keys, [it["ServicePort"] for it in server.get("/v1/catalog/service/db").json]

    source = start()[0]
    migrate = "migrate", "from-consul", source.http
    for key in "a", "b":
        put(source, f"/v1/kv/{key}", b"1")
    external(source, "db-1", "db")
    cluster.tenure(*migrate)
    for at, (name, write) in enumerate(
        [
            ("key a", lambda: put(member, "/v1/kv/a", b"2")),
            ("key a", lambda: member.delete("/v1/kv/a")),
            ("key a", lambda: acquire(member, "a", session(member), b"1")),
            ("key a", lambda: put(member, "/v1/kv/a", b"2") and source.delete("/v1/kv/a")),
            ("service db", lambda: external(member, "db-1", "db", Port=81)),
        ]
    ):
        write()
        put(source, f"/v1/kv/new-{at}")
        before, done = data(member), cluster.tenure(*migrate, check=False)
        assert done.returncode != 0 and name in done.stderr and "--overwrite" in done.stderr, at
        assert data(member) == before
        cluster.tenure(*migrate, "--overwrite")
        assert data(member) == data(source)


def test_the_status_and_a_backup_count_consuls_keys(cluster, member, tmp_path):
    put(member, "/v1/txn", [operation("set", f"vault/{n}") for n in range(37)])
    assert "37 Consul keys" in cluster.tenure("status").stdout
    assert "37 keys" in cluster.tenure("snapshot", "save", tmp_path / "backup").stdout
