"""What ZooKeeper's clients can rely on, in situations where users of ZooKeeper have had trouble.

The tests speak the protocol themselves, because client libraries hide the order of frames and
reconnect by themselves. TENURE is the path of the tenure binary.
"""

import contextlib
import json
import os
import pathlib
import random
import re
import socket
import ssl
import subprocess
import threading
import time

import pytest

from cluster import Member, ask
from differential import Wire
from launch import TENURE, TIME_LIMITS, WAIT, environment, until
from load import memory
from protocol import CLOSED, Client, children, create, delete, exists, get, multi, put, set_watches

CREATED, DELETED, CHANGED, CHILDREN = 1, 2, 3, 4
PING, EPHEMERAL = (11, b""), 1


def mntr_value(member, name):
    return int(re.search(rf"zk_{name}\t(\d+)", ask(member.port, b"mntr").decode())[1])


def tenure(member, words):
    command = [TENURE, *words.split()]
    subprocess.run(command, cwd=member.directory, env=environment(), check=True, stdout=subprocess.DEVNULL)


def logged(member, pattern):
    return until(lambda: re.search(pattern, member.log()), f"the log line {pattern}")[0]


# ---- Order and events


def test_an_event_arrives_after_the_watch_response_and_before_the_change_is_visible(start):
    """A client drops an event that arrives before the response that set its watch. The ping goes to
    the leader, and the read does not."""
    cluster = start(3)
    writer, reader, is_over = Client(cluster.leader()), Client(cluster.followers()[0]), threading.Event()
    writer.must(create("/a", b"0"))
    reader.must((9, Wire().text("/")))

    def write():
        while not is_over.is_set():
            writer.must(*[put("/a", random.randbytes(8)) for _ in range(5)])

    thread = threading.Thread(target=write)
    thread.start()
    try:
        for _ in range(100):
            reader.must(PING, get("/a", watch=True))
            first = reader.body.buffer()
            assert not reader.events
            while reader.call(get("/a")) == 0 and reader.body.buffer() == first:
                pass
            assert reader.events == [(CHANGED, "/a")]
            reader.events.clear()
    finally:
        is_over.set()
        thread.join()


def test_a_member_of_three_is_never_standalone(start):
    """Scripts that wait for a new cluster check the mode."""
    cluster, modes = start(3, wait=False), set()
    deadline = time.monotonic() + WAIT
    # Poll without pauses, because a wrong mode would not last long.
    while b"Mode: leader" not in modes and time.monotonic() < deadline:
        for member in cluster:
            with contextlib.suppress(OSError):
                modes.update(line for line in ask(member.port, b"srvr").splitlines() if line.startswith(b"Mode"))
    assert modes - {b"Mode: follower"} == {b"Mode: leader"}


def test_a_read_sees_the_writes_before_it_and_none_behind_it(start):
    client = Client(start(3).followers()[0])
    # Include a large znode, because long responses interrupt a batch of reads.
    client.must(create("/a"), create("/long", bytes(100_000)))
    client.send(*[it for n in range(100) for it in (put("/a", b"%d" % n), get("/long"), PING, get("/long"), get("/a"))])
    for n in range(100):
        assert [client.next() for _ in range(5)] == [(3 + 5 * n + at, 0) for at in range(5)]
        assert client.body.buffer() == b"%d" % n


def test_watches_that_overlap_give_one_event_for_each_change(start):
    client = Client(start()[0])
    client.must(create("/a"), create("/a/b"), get("/a/b", watch=True), (106, Wire().text("/a").int(1)))
    client.must(put("/a/b"), put("/a/b"), put("/a/b"), (18, Wire().text("/a").int(5)), put("/a/b"))
    assert client.events == [(CHANGED, "/a/b")] * 3


def test_an_event_that_an_acl_hides_is_not_counted_as_sent(start):
    member = start()[0]
    client = Client(member)
    client.must(create("/a"), (106, Wire().text("/a").int(1)))

    def packets_for(request):
        before = mntr_value(member, "packets_sent")
        client.must(request)
        return mntr_value(member, "packets_sent") - before

    visible = packets_for(create("/a/open"))
    hidden = packets_for(create("/a/secret", acl=[(31, "digest", "bob:x")]))
    assert client.events == [(CREATED, "/a/open")]
    assert hidden == visible - 1


def test_no_event_is_lost_wherever_the_connection_is_cut(start):
    cluster, rng = start(3), random.Random(1)
    writer, reader, paths = Client(cluster[0]), Client(cluster[1]), [f"/n{n}" for n in range(20)]
    writer.must(*map(create, paths))
    for _ in range(int(os.environ.get("CUTS", 50))):
        reader.must((9, Wire().text("/")), *[get(path, watch=True) for path in paths])
        writer.send(*map(put, paths))
        reader.send(*[exists("/")] * 5)
        waiting = paths
        for attempt in range(3):
            # Read only some frames: the rest are lost when the connection closes.
            for _ in range(rng.randrange(min(5, len(waiting) + 1)) if attempt == 0 else len(waiting[::8])):
                reader.next()
            waiting = [path for path in waiting if (CHANGED, path) not in reader.events]
            if attempt == 0:
                assert [writer.response() for _ in paths] == [0] * 20
            reader.close()
            reader = Client(rng.choice(cluster.members), reader)
            # Clients split many watches across requests. The first request here triggers no event.
            reader.send(set_watches(reader.zxid, []), set_watches(reader.zxid, waiting))
        assert [reader.response(), reader.response()] == [0, 0]
        assert reader.events == [(CHANGED, path) for path in waiting]
        reader.events.clear()


def test_a_member_that_takes_a_snapshot_disconnects_its_clients(start):
    cluster = start(3, "--snapshot-log-bytes", "1MiB")
    behind = cluster.followers()[0]
    writer, reader = Client(cluster.leader()), Client(behind)
    writer.must(create("/a"), create("/big"))
    reader.must((9, Wire().text("/")), get("/a", watch=True))
    behind.freeze()
    for _ in range(60):
        writer.must(put("/big", bytes(1_000_000)))
    writer.must(put("/a"), *[put("/big", bytes(1_000_000))] * 3)
    behind.thaw()
    with contextlib.suppress(*CLOSED):
        reader.next()
    if not reader.events:
        until(behind.is_ready)
        reader = Client(cluster.leader(), reader)
        reader.must(set_watches(reader.zxid, ["/a"]))
    assert reader.events == [(CHANGED, "/a")]


# ---- Sessions


def test_a_session_lives_for_its_timeout_after_the_last_request_or_connect(start):
    member = start()[0]
    watcher, busy, returning = Client(member), Client(member, timeout=10_000), Client(member, timeout=10_000)
    busy.must(create("/busy", flags=EPHEMERAL))
    returning.must(create("/returning", flags=EPHEMERAL))
    watcher.must(exists("/busy", watch=True), exists("/returning", watch=True))
    # The sleeps are part of the test: a session timeout that counted from an earlier request would
    # end too soon. The first sleep is so short that the next request triggers no session renewal.
    time.sleep(0.8)
    last = {"/busy": time.monotonic()}
    busy.must(exists("/"))
    time.sleep(1.5)
    last["/returning"] = time.monotonic()
    assert Client(member, returning).timeout == 10_000
    for _ in last:
        watcher.next()
        kind, path = watcher.events.pop()
        lived = time.monotonic() - last[path]
        assert kind == DELETED and lived > 9.99, path
        assert lived < 20 or not TIME_LIMITS, path
    busy.assert_closed()
    assert Client(member, busy).timeout == 0


def test_a_clock_that_jumps_ends_no_session_early_or_late(start, tmp_path, monkeypatch):
    clock = tmp_path / "clock"
    clock.write_text("+0")
    with monkeypatch.context() as faked:
        faked.setenv("LD_PRELOAD", f"/usr/lib/{os.uname().machine}-linux-gnu/faketime/libfaketime.so.1")
        faked.setenv("FAKETIME_TIMESTAMP_FILE", str(clock))
        faked.setenv("FAKETIME_NO_CACHE", "1")
        faked.setenv("FAKETIME_DONT_FAKE_MONOTONIC", "1")
        member = start()[0]
    # Remove libfaketime's shared memory files, which it would leave behind when the member is
    # killed.
    for name in ("faketime_shm_", "sem.faketime_sem_"):
        with contextlib.suppress(FileNotFoundError):
            os.remove(f"/dev/shm/{name}{member.process.pid}")
    watcher, silent, began = Client(member), Client(member, timeout=8_000), time.monotonic()
    silent.must(create("/a", flags=EPHEMERAL))
    watcher.must(exists("/a", watch=True))

    def is_ahead():
        return int(member.status()["unix_ms"]) / 1_000 > time.time() + 3_000

    for offset in ("+1h", "-1h"):
        (tmp_path / "next").write_text(offset)
        (tmp_path / "next").replace(clock)
        until(lambda offset=offset: is_ahead() == (offset == "+1h"))
        watcher.must(PING, put("/"))
    # If the clock jump delayed the session's expiry, this wait would last for an hour.
    until(lambda: watcher.call(PING) == 0 and watcher.events)
    assert time.monotonic() - began > 8


def test_a_client_from_another_cluster_gets_session_expired(start):
    member = start()[0]
    old = Client(member)
    old.zxid, old.id = 1 << 40, old.id ^ 1
    assert Client(member, old).timeout == 0
    old.id = 0
    Client(member, old).must(create("/a"))


def test_a_session_that_moves_ends_its_older_connection(start):
    cluster = start(3)
    first = Client(cluster[0])
    first.must(create("/a", flags=EPHEMERAL))
    second = Client(cluster[1], first)
    first.assert_closed()
    # Resume the session from a connection that has seen no response.
    third = Client(cluster[2], second)
    third.must(put("/a"))
    second.assert_closed()
    third.password = bytes(16)
    assert Client(cluster[0], third).timeout == 0
    third.must(put("/a"))


@pytest.mark.parametrize("hangs_up", [False, True])
def test_a_member_that_wakes_up_does_not_take_a_session_back(start, hangs_up):
    cluster = start(3)
    stalled, other = cluster.followers()
    first = Client(other)
    if not hangs_up:
        first.must(exists("/"))
    first.close()
    stalled.freeze()
    late = Client(stalled, first, waits=False)
    if hangs_up:
        late.close()
    newest = Client(other, first)
    newest.must(create("/a"))
    stalled.thaw()
    with contextlib.suppress(ValueError, *CLOSED):
        late.connected()
    until(stalled.is_ready)
    # These writes pass through the member after the request of the late connection.
    witness = Client(stalled)
    for _ in range(20):
        witness.must(put("/"))
        newest.must(put("/a"))


def test_what_an_older_connection_had_on_its_way_is_not_done(start):
    cluster = start(3)
    stalled, other = cluster.followers()
    for request in (create("/late"), (-11, b"")):
        old = Client(stalled)
        old.must(exists("/"))
        stalled.freeze()
        old.send(request)
        new = Client(other, old)
        stalled.thaw()
        old.assert_closed()
        until(stalled.is_ready)
        Client(stalled).must(put("/"))
        assert [new.call(put("/")), new.call(exists("/late"))] == [0, -101]


def test_nodes_of_clients_that_are_gone_end_one_timeout_after_a_restart(start):
    cluster = start()
    Client(cluster[0], timeout=6_000).must(create("/a", flags=EPHEMERAL))
    cluster.kill()
    began = time.monotonic()
    cluster.start()
    watcher = Client(cluster[0])
    until(lambda: watcher.call(exists("/a")) == -101)
    assert time.monotonic() - began > 6


def test_a_leader_without_a_majority_does_not_respond_to_sync_or_ping(start):
    cluster = start(3, election_timeout="3s")
    leader, others = cluster.leader(), cluster.followers()
    syncing, pinging, idle = (Client(leader) for _ in range(3))
    for member in others:
        member.kill()
    syncing.send((9, Wire().text("/")), get("/"))
    pinging.send(PING)
    for client in (syncing, pinging, idle):
        client.assert_closed()
    with pytest.raises(CLOSED):
        Client(leader)
    until(lambda: b"not currently serving" in ask(leader.port, b"srvr"))
    # The cluster must serve as soon as it reports that it is ready.
    cluster.start()
    Client(leader).must(PING, PING)


def test_the_range_of_timeouts_can_be_set_and_the_log_says_who_got_less(start):
    member = start(1, "--zookeeper-max-session-timeout", "2m")[0]
    assert [Client(member, timeout=it).timeout for it in (1, 90_000, 180_000)] == [4_000, 90_000, 120_000]
    logged(member, r"180000 ms and gets 120000 ms.*127\.0\.0\.1:")


def test_a_member_that_returns_gets_clients_again(start):
    cluster = start(3)
    away, others = cluster.followers()[0], [cluster.followers()[1], cluster.leader()]
    clients = [(Client(member), member) for member in cluster for _ in range(10)]
    for n, (client, _) in enumerate(clients):
        client.must(create(f"/n{n}", flags=EPHEMERAL))
    # Members check each other once a second. They must see this member before it stops, and notice
    # its absence before its clients arrive.
    for member, uptime in [(it, mntr_value(it, "uptime")) for it in others]:
        until(lambda member=member, uptime=uptime: mntr_value(member, "uptime") > uptime + 2_000)
    away.kill()
    for member in others:
        until(
            lambda member=member: (
                not next(it["connected"] for it in member.status()["members"] if it["name"] == away.name)
            )
        )
    for n, (client, member) in enumerate(clients):
        if member is away:
            clients[n] = Client(others[n % 2], client), others[n % 2]
    away.start(wait=False)

    def has_its_share():
        for n, (client, member) in enumerate(clients):
            try:
                client.must(PING)
            except CLOSED:
                member = cluster[(cluster.members.index(member) + 1) % 3]
                clients[n] = Client(member, client), member
        return sum(member is away for _, member in clients) >= 8

    until(has_its_share, seconds=2 * WAIT)
    # Use a new client, because more of the existing ones may be disconnected for rebalancing.
    Client(away).must(*[exists(f"/n{n}") for n in range(30)])


# ---- Too large, or too many


def test_a_write_over_the_limit_is_refused_alone(start):
    member = start()[0]
    client, fits = Client(member), bytes(0xFFFFF - 8 - len(put("/a")[1]))
    client.must(create("/a", flags=EPHEMERAL), get("/a", watch=True), put("/a", fits))
    assert client.events == [(CHANGED, "/a")]
    client.send(put("/a", fits + bytes(21)), put("/a", bytes(4_000_000)), put("/a"))
    assert [client.response() for _ in range(3)] == [-8, -8, 0]
    logged(member, r"1048596 bytes to /a: the limit is 1048575.*127\.0\.0\.1:")
    larger = Client(start(1, "--max-request-bytes", "4MiB")[0])
    larger.must(create("/a", bytes(3_000_000)), get("/a"))


def test_a_multi_may_fill_its_frame_and_a_long_list_is_logged(start):
    member = start()[0]
    client, paths = Client(member), [f"/a/{n:0100}" for n in range(12_000)]
    client.must(create("/a"), multi(map(create, paths[:6_000])), multi(map(create, paths[6_000:])), children("/a"))
    logged(member, r"the response for /a has 12\d{5} bytes")
    client.must(multi([(13, Wire().text("/").int(-1))] * 50_000), multi(map(delete, paths[:8_000])))
    assert client.call((104, Wire().text("/a"))) == 0 and client.body.int() == 4_000


def test_clients_that_ask_for_much_and_read_nothing_take_little_memory(start):
    member = start()[0]
    client = Client(member)
    client.must(create("/a", bytes(1_000_000)))
    before, greedy = memory(member.process.pid), [Client(member) for _ in range(10)]
    for it in greedy:
        it.send(*[get("/a")] * 900)
    for _ in range(100):
        client.must(put("/a", bytes(1_000_000)))
        # The member closes a connection that reads nothing for 20 seconds.
        assert greedy[0].response() == 0
    assert memory(member.process.pid) - before < 300
    assert client.call(multi([get("/a")] * 10_000, 22)) == -8
    assert [greedy[0].response() for _ in range(800)] == [0] * 800


def test_a_multi_read_stops_at_the_memory_budget(start):
    client = Client(start(1, "--memory-buffer-limit", "32MiB")[0])
    client.must(create("/a", bytes(1_000_000)))
    assert client.call(multi([get("/a")] * 40, 22)) == -8
    assert client.call(multi([get("/a")] * 4, 22)) == 0


def test_watches_have_a_limit_and_end_with_their_connection(start):
    member = start(1, "--memory-buffer-limit", "32MiB")[0]
    greedy, modest = Client(member), Client(member)
    modest.must(exists("/", watch=True))
    with pytest.raises(CLOSED):
        for n in range(100):
            greedy.call(exists(f"/{n:0500000}", watch=True))
    assert "--memory-buffer-limit" in logged(member, "closed the connection.*\n")
    until(lambda: mntr_value(member, "watch_count") == 1)


def test_when_memory_is_full_clients_can_still_read_and_delete(start):
    member = start(1, "--memory-soft-limit", "6MiB", "--memory-hard-limit", "8MiB")[0]
    client = Client(member)
    with pytest.raises(CLOSED):
        for n in range(100):
            client.must(create(f"/n{n}", bytes(500_000)))
    Client(member, client).must(get("/n0"), delete("/n0"), delete("/n1"), create("/again"))
    assert "memory" in logged(member, "closed the connection.*\n")


def test_connections_are_counted_for_each_address(start):
    member = start()[0]
    for client in [Client(member) for _ in range(100)]:
        client.must(PING)
    member = start(1, "--zookeeper-max-client-connections", "3")[0]
    clients = [Client(member) for _ in range(3)]
    with pytest.raises(CLOSED):
        Client(member)
    logged(member, "--zookeeper-max-client-connections")
    assert (member.metric("zookeeper_connections_refused_total"), member.metric("zookeeper_connections")) == (1, 3)
    assert clients[0].call((-11, b"")) == 0
    clients[0].assert_closed()
    Client(member).must(PING)


# ---- Unmodified clients and tools


def test_any_number_may_be_an_xid(start):
    client = Client(start()[0])
    for xid in (2**31 - 1, 1, 0, 0):
        client.xid = xid - 1
        client.send(put("/"))
        assert client.next() == (xid, 0)


def test_probes_and_exporters_get_responses_and_leave_no_trace(start):
    member = start()[0]
    Client(member).must(PING)
    before = len(member.log())
    for _ in range(200):
        socket.create_connection(("127.0.0.1", member.port)).close()
    assert ask(member.port, b"ruok\n") == b"imok"
    assert b"not in the whitelist" in ask(member.port, b"wchp")
    assert all(re.fullmatch(r"zk_\w+\t[\w.-]+", line) for line in ask(member.port, b"mntr").decode().splitlines())
    assert mntr_value(member, "znode_count") == 4
    # Trigger a log line as a marker. The log is written in order, so any line about the probes
    # comes before it.
    Client(member, timeout=700_000)
    logged(member, "700000 ms")
    (line,) = [it for it in member.log()[before:].splitlines() if re.search("client|connect|zookeeper", it, re.I)]
    assert "700000 ms" in line


def test_mntr_has_the_metrics_of_dashboards_and_readiness_probes(start):
    cluster = start(3)
    leader, follower = cluster.leader(), cluster.followers()[0]
    client = Client(leader)
    client.must(create("/a", flags=EPHEMERAL), create("/b", flags=EPHEMERAL), create("/c"))
    until(lambda: mntr_value(follower, "ephemerals_count") == mntr_value(leader, "learners") == 2)
    assert (mntr_value(leader, "quorum_size"), mntr_value(leader, "pending_syncs")) == (3, 0)
    assert 0 < mntr_value(leader, "open_file_descriptor_count") < mntr_value(leader, "max_file_descriptor_count")
    for member, state in (leader, b"leading"), (follower, b"following"):
        assert b"zk_peer_state\t%s - broadcast\n" % state in ask(member.port, b"mntr")


class ScriptMember(Member):
    """`bin/zkServer.sh start-foreground`, which must find `conf/zoo.cfg`."""

    NEEDS_PEER_PORT = True

    def configure(self, id=1, lines=""):
        home = pathlib.Path(self.directory)
        for name in "bin", "conf", "data":
            (home / name).mkdir()
        (home / "bin/zkServer.sh").symlink_to(TENURE)
        (home / "data/myid").write_text(f"{id}\n")
        lines += f"dataDir={self.data}\nclientPort={self.port}\nclientPortAddress=127.0.0.1\nadmin.enableServer=false\n"
        (home / "conf/zoo.cfg").write_text(lines)
        return self

    def command(self):
        return [f"{self.directory}/bin/zkServer.sh", "start-foreground"]


def test_the_start_script_finds_its_file():
    with ScriptMember(stable=True).configure() as member:
        Client(member).must(create("/a"))


def test_the_scripts_status_succeeds_only_while_the_member_serves():
    def status():
        command = [member.command()[0], "status"]
        done = subprocess.run(command, capture_output=True, text=True, env=environment(), timeout=WAIT)
        return done.returncode, done.stdout

    with ScriptMember(stable=True).configure(lines="4lw.commands.whitelist=ruok\n") as member:
        until(lambda: status() == (0, "Mode: standalone\n"))
        member.kill()
        assert status() == (1, "")


def test_servers_with_every_address_in_their_own_line_form_one_ensemble():
    with contextlib.ExitStack() as running:
        members = [running.push(ScriptMember(name=f"n{id}", stable=True)) for id in (1, 2, 3)]
        for id, own in enumerate(members, 1):
            peers = [it.peer.replace("127.0.0.1", "0.0.0.0") if it is own else it.peer for it in members]
            lines = "".join(f"server.{n}={peer}:{3887 + n}\n" for n, peer in enumerate(peers, 1))
            own.configure(id, lines).start(wait=False)
        for member in members:
            member.start()
        assert [Client(it).call(create("/leader")) for it in members] == [0, -110, -110]


def test_bad_input_gets_a_code_or_closes_only_its_connection(start):
    member = start()[0]
    client = Client(member)
    client.must(create("/mine", flags=EPHEMERAL))
    for first in (b"\xff\xff\xff\xff", b"GET / HTTP/1.1\r\n\r\n", Wire().buffer(b"short"), Wire().buffer(b"\1" * 45)):
        assert ask(member.port, first) == b""
    wrong = [(4, b"\0"), (101, Wire().long(0).int(1 << 30)), create("a"), create("/a", flags=77), create("/a", acl=[])]
    assert [client.call(it) for it in [*wrong, (16, b""), put("/zookeeper/config")]] == [-5, -5, -8, -8, -114, -6, -102]
    for request, code in [((999, b""), -6), ((100, Wire().int(0).text("magic").buffer(b"")), -115)]:
        client.send(put("/mine"), request, delete("/mine"))
        assert [client.response(), client.response()] == [0, code]
        client.assert_closed()
        client = Client(member, client)
    for frame in (Wire().int(-2), Wire().int(5 << 20), Wire().buffer(b"abc")):
        client.socket.sendall(frame)
        client.assert_closed()
        client = Client(member, client)
    client.must(exists("/mine"))


# ---- Access control


def test_certificates_users_and_the_audit_log_apply_to_this_port(start, tmp_path):
    member = start(1, "--auto-tls", "--client-cert-auth", "--audit-log", f"{tmp_path}/audit", wait=False)[0]

    def tls(name=None):
        context = ssl.create_default_context(cafile=f"{member.directory}/ca.crt")
        if name:
            context.load_cert_chain(f"{member.directory}/{name}.crt", f"{member.directory}/{name}.key")
        return context

    until(lambda: ask(member.port, b"ruok") == b"imok")
    for name in ("root", "app", "stranger"):
        tenure(member, f"certs client {name} --data-dir data")
    for without_certificate in (None, tls()):
        with pytest.raises(CLOSED):
            Client(member, tls=without_certificate)
    Client(member, tls=tls("stranger")).must(create("/app"), create("/secret"))

    for words in (
        "user add root --no-password",
        "role add app",
        "role grant app read,write nodes --prefix /app",
        "user add app --no-password --role app",
        "access enable --observe",
        "access enable",
    ):
        tenure(member, f"{words} --endpoints {member.endpoint} --cacert ca.crt --cert root.crt --key root.key")
    with pytest.raises(CLOSED):
        Client(member, tls=tls("stranger"))
    app = Client(member, tls=tls("app"))
    assert [app.call(it) for it in (put("/secret"), get("/secret"), put("/app", b"hidden"))] == [-102, -102, 0]
    app.must(set_watches(0, ["/secret"]))
    assert not app.events

    def lines():
        lines = [json.loads(line) for line in (tmp_path / "audit").read_text().splitlines()]
        return [(it["call"], it["names"], it["code"]) for it in lines if it["user"] == "app"]

    until(lambda: len(lines()) == 4)
    assert lines()[1:] == [
        ("/zookeeper/SetData", {"path": ["/secret"]}, "PermissionDenied"),
        ("/zookeeper/Get", {"path": ["/secret"]}, "PermissionDenied"),
        ("/zookeeper/SetData", {"path": ["/app"]}, "OK"),
    ]


def test_a_session_needs_a_permission_in_the_default_namespace_and_ends_with_its_user(start):
    member = start(1, "--auto-tls", wait=False)[0]
    until(lambda: ask(member.port, b"ruok") == b"imok")

    def connect(name, old=None):
        context = ssl.create_default_context(cafile=f"{member.directory}/ca.crt")
        context.load_cert_chain(f"{member.directory}/{name}.crt", f"{member.directory}/{name}.key")
        return Client(member, old, tls=context)

    def manage(*commands):
        for words in commands:
            tenure(member, f"{words} --endpoints {member.endpoint} --cacert ca.crt --cert root.crt --key root.key")

    for name in "root", "ann", "bob", "guest":
        tenure(member, f"certs client {name} --data-dir data")
    manage(
        "user add root --no-password",
        "role add app",
        "role grant app read,write nodes",
        "namespace create team --max-sessions 1",
        "role add team",
        "role grant team all all -n team",
        "user add ann --no-password --role app",
        "user add bob --no-password --role app",
        "user add guest --no-password --role team",
        "access enable --observe",
        "access enable",
    )
    with pytest.raises(CLOSED):
        connect("guest")
    ann, bob = connect("ann"), connect("bob")
    ann.must(create("/lock", flags=EPHEMERAL))
    assert connect("bob", ann).id == 0, "another user has taken the session over"
    manage("user delete ann", "user add ann --no-password --role app")
    ann.assert_closed()
    assert bob.call(exists("/lock")) == -101
    assert connect("ann", ann).id == 0
