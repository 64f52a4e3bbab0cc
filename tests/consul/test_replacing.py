"""Servers of `consul agent` leave, die and return, while a client holds a lock."""

import contextlib
import pathlib
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from launch import TENURE, WAIT, environment, reserve_port, until
from test_forming import KEY, await_voters, raft_servers

# Longer than a server must be absent to count as dead.
LONG_ABSENCE = 13


def form(node, count, expect=3, **settings):
    servers = [node(f"s{n}", **{"bootstrap_expect": expect, "encrypt": KEY, **settings}) for n in range(count)]
    for server in servers:
        server.write("join.json", {"retry_join": [servers[0].lan]}).start(wait=False)
    await_acquainted(servers)
    return servers


def add(node, servers, *names):
    added = [node(it, bootstrap_expect=3, encrypt=KEY, retry_join=[servers[-1].lan]).start(wait=False) for it in names]
    await_acquainted(servers + added)
    return added


def await_acquainted(servers):
    await_voters(servers)
    for server in servers:
        await_stored(server, "lan-servers", servers)


def await_stored(node, file, servers):
    path = pathlib.Path(node.data, file)
    node.until(lambda: all(it.lan in path.read_text() for it in servers), f"all addresses in {file}")


def leave(server):
    # On a busy machine, the others may lag for a moment, or a removal may outlast the leave's wait.
    until(lambda: server.consul("leave").returncode == 0, f"{server.name} to leave")
    assert server.process.wait(WAIT) == 0


def terminate(server):
    server.process.terminate()
    assert server.process.wait(WAIT) == 0


def leader_last(servers):
    leader = until(lambda: next((it for it in servers if it.leads()), None), "a leader")
    return sorted(servers, key=lambda it: it is leader)


def member_ids(servers):
    return [it.status()["member_id"] for it in servers]


def await_writes(node):
    node.until(lambda: node.put("/v1/kv/a").status == 200, "a write")


def enable_access(server):
    for words in "user add root --password-file -", "access enable":
        command = [TENURE, *words.split(), "--endpoints", server.endpoint]
        subprocess.run(command, input=b"long-password", env=environment(), check=True)
    return {"X-Consul-Token": "root:long-password"}


@contextlib.contextmanager
def lock_held(node, servers):
    """Yields an agent whose client holds a lock. Its holder and its token must not change."""
    agent = node("app", role="client", encrypt=KEY, retry_join=[servers[0].lan]).start()
    await_stored(agent, "tenure-cluster.json", servers)
    holder, rival = (agent.put("/v1/session/create", {"Checks": [], "TTL": "1h"}).json["ID"] for _ in range(2))
    assert agent.put(f"/v1/kv/lock?acquire={holder}").json
    before = agent.get("/v1/kv/lock").json
    yield agent
    await_writes(agent)
    assert not agent.put(f"/v1/kv/lock?acquire={rival}").json
    assert agent.get("/v1/kv/lock").json == before


@pytest.mark.parametrize("at_once", [1, 3])
def test_three_new_servers_take_over_when_the_old_ones_leave(node, at_once):
    old = form(node, 3)
    with lock_held(node, old) as agent:
        new = add(node, old, "new0", "new1", "new2")
        await_stored(agent, "tenure-cluster.json", new)
        with ThreadPoolExecutor(at_once) as pool:
            list(pool.map(leave, old))
        await_voters(new)
        new[0].kill()


def test_each_server_may_leave_before_its_successor_starts(node):
    servers = form(node, 3)
    with lock_held(node, servers) as agent:
        for n in range(3):
            leave(servers.pop(0))
            assert len(until(lambda: raft_servers(servers[0]))) == 3
            servers.extend(add(node, servers, f"new{n}"))
            await_stored(agent, "tenure-cluster.json", servers)


@pytest.mark.parametrize("count, expect", [(3, 2), (4, 4)])
def test_a_dead_server_keeps_its_vote_until_enough_others_have_one(node, count, expect):
    *servers, dead = leader_last(form(node, count, expect))
    with lock_held(node, servers):
        dead.kill()
        time.sleep(LONG_ABSENCE)
        assert [it["Voter"] for it in until(lambda: raft_servers(servers[0]))] == [True] * count
        add(node, servers, "new")


def test_slow_rolling_reboots_and_a_partition_change_no_member(node):
    servers = form(node, 3)
    before = member_ids(servers)
    with lock_held(node, servers):
        for server, stop in zip(servers, [leave, terminate, lambda it: it.freeze()]):
            stop(server)
            time.sleep(LONG_ABSENCE)
            server.start(wait=False).thaw()
            await_voters(servers)
    assert member_ids(servers) == before
    until(lambda: "tenure-left" not in servers[0].get("/v1/catalog/node/s0").json["Node"]["Meta"])


def test_spare_servers_that_were_cut_off_with_the_leader_are_removed_and_return(node):
    servers = leader_last(form(node, 5))
    with lock_held(node, servers):
        for server in servers[3:]:
            server.freeze()
        await_voters(servers[:3])
        for server in servers[3:]:
            server.thaw()
        await_voters(servers)


def test_a_minority_removes_no_server(node):
    servers = leader_last(form(node, 6))
    with lock_held(node, servers):
        for server in servers[:3]:
            server.kill()
        time.sleep(LONG_ABSENCE)
        assert len(servers[-1].get("/v1/operator/raft/configuration?stale").json["Servers"]) == 6
        for server in servers[:3]:
            server.start(wait=False)
        await_voters(servers)


def test_with_a_spare_server_each_returns_from_a_rolling_reboot(node):
    servers = form(node, 4, leave_on_terminate=True)
    with lock_held(node, servers):
        for server in servers:
            terminate(server)
            await_voters([it for it in servers if it is not server])
            server.start(wait=False)
            await_acquainted(servers)
    assert any("has left, and is removed" in it.log() for it in servers)


def test_a_removed_server_returns_repeatedly_without_a_login_and_keeps_two_old_copies(node):
    *others, spare = servers = form(node, 4)
    root = enable_access(spare)
    for server in servers:
        server.headers = root
    for _ in range(3):
        assert spare.put("/v1/agent/leave", headers=root).status == 200
        assert spare.process.wait(WAIT) == 0
        await_voters(others)
        spare.start(wait=False)
        await_acquainted(servers)
    assert len(list(pathlib.Path(spare.data).glob("set-aside-*"))) == 2
    assert others[0].delete(f"/v1/operator/raft/peer?address={spare.peer}").status == 403


def test_a_removed_server_returns_after_all_its_peers_were_replaced(node):
    *old, late = form(node, 3)
    with lock_held(node, old) as agent:
        late.kill()
        new = add(node, old, "new0", "new1", "new2")
        await_stored(agent, "tenure-cluster.json", new)
        for server in old:
            leave(server)
        await_voters(new)
        late.write("join.json", {"retry_join": [new[0].lan]}).start(wait=False)
        await_voters([*new, late])


def test_a_leave_that_would_cost_the_majority_is_refused_but_sigterm_stops_the_server(node):
    gone, *servers = form(node, 3, leave_on_terminate=True, service={"name": "db"})
    with lock_held(node, servers):
        leave(gone)
        await_writes(servers[0])
        refused = servers[0].consul("leave")
        assert refused.returncode != 0 and "Start another server first" in refused.stderr
        own = servers[0].get("/v1/catalog/node/s1").json
        assert "db" in own["Services"] and "tenure-left" not in own["Node"]["Meta"]
        servers += add(node, servers, "new")
        leave(servers.pop(0))
    for server in reversed(servers):
        terminate(server)


def test_of_three_servers_that_leave_at_once_a_majority_stays(node):
    servers = form(node, 3)
    with lock_held(node, servers), ThreadPoolExecutor(3) as pool:
        assert list(pool.map(lambda it: it.consul("leave").returncode, servers)).count(0) <= 1


@pytest.mark.parametrize("flag, column", [("-id", 1), ("-address", 2)])
def test_an_operator_lists_the_peers_and_removes_a_dead_one(node, flag, column):
    def raft(*words):
        return leader.consul("operator", "raft", *words)

    dead, follower, leader = servers = leader_last(form(node, 3))
    rows = {line.split()[0]: line.split() for line in raft("list-peers").stdout.splitlines()}
    for it in servers:
        assert rows[it.name][2:] == [it.peer, "leader" if it is leader else "follower", "true", "3"]
    dead.kill()
    until(lambda: leader.read("v1/members").replace(" ", "").count('"connected":false') == 1)
    assert "not a majority" in raft("remove-peer", flag, rows[follower.name][column]).stderr
    assert "not found" in raft("remove-peer", flag, "unknown").stderr
    assert raft("remove-peer", f"{flag}={rows[dead.name][column]}").returncode == 0
    await_voters([follower, leader])
    follower.kill()
    assert follower.peer in raft("list-peers", "-stale").stdout


def test_a_single_server_is_replaced_by_removing_it_while_it_runs(node):
    (old,) = form(node, 1, expect=1)
    with lock_held(node, [old]) as agent:
        (new,) = add(node, [old], "new")
        await_stored(agent, "tenure-cluster.json", [new])
        assert old.consul("leave").returncode != 0
        # A server that has only just come into contact would rejoin.
        time.sleep(3)
        assert new.consul("operator", "raft", "remove-peer", "-address", old.peer).returncode == 0
        assert old.process.wait(WAIT) == 0
        await_voters([new])
        await_voters([new, old.start()])


def test_one_seed_is_enough_after_all_servers_have_changed_their_addresses(node):
    servers = form(node, 3)
    # The seed gets the shortest log, so that it cannot lead.
    servers[0].kill()
    await_writes(servers[1])
    for server in servers:
        server.kill()
    for server in servers:
        ports = {"server": reserve_port(), "serf_lan": reserve_port()}
        server.peer, server.lan = (f"127.0.0.1:{port}" for port in ports.values())
        server.write("join.json", {"ports": ports, "retry_join": [servers[0].lan]}).start(wait=False)
    await_voters(servers)


@pytest.mark.parametrize("key", [KEY, None], ids=["key", "no key"])
def test_a_restarted_agent_remembers_the_servers_that_its_seed_has_named(node, key):
    servers = form(node, 3, encrypt=key)
    agent = node("app", role="client", encrypt=key, retry_join=[servers[0].lan]).start()
    await_stored(agent, "tenure-cluster.json", servers)
    servers[0].kill()
    agent.kill()
    await_writes(agent.start())
