"""Servers of `consul agent` leave, die and return, while a client holds a lock."""

import contextlib
import pathlib
import shutil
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


def test_the_services_of_a_server_that_died_long_before_its_removal_stop_passing(node):
    def passing(service):
        return {it["Node"]["Node"] for it in servers[0].get(f"/v1/health/service/{service}?passing&stale").json}

    *servers, dead = form(node, 3, service={"name": "db"})
    until(lambda: len(passing("db")) == 3)
    dead.kill()
    until(lambda: dead.name not in passing("consul"), "the end of its session")
    add(node, servers, "new")
    until(lambda: passing("db") == {"s0", "s1"})
    dead.start(wait=False).until(lambda: len(passing("db")) == 3, "its return")


def test_slow_rolling_reboots_and_a_partition_change_no_member(node):
    servers = form(node, 3)
    before = member_ids(servers)
    with lock_held(node, servers):
        for server, stop in zip(servers, [leave, terminate, lambda it: it.freeze()], strict=True):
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
    assert all("gives up its vote" in it.log() for it in servers)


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


@pytest.mark.parametrize("is_seed", [True, False])
def test_a_removed_founder_that_returns_wiped_founds_no_second_cluster(network, node, is_seed):
    settings = {"bind_addr": "10.9.0.1", "encrypt": KEY}
    founder = node("s0", bootstrap=True, **settings).start()
    join = {"retry_join": [founder.lan]}
    others = [node(f"s{n}", **settings).write("join.json", join).start() for n in (1, 2)]
    # Like most real servers, this one has the founder's LAN port on another address.
    port = int(founder.lan.split(":")[1])
    others.append(node("s3", bind_addr="172.17.0.1", encrypt=KEY).write("join.json", join))
    others[-1].write("port.json", {"ports": {"serf_lan": port}}).start().lan = f"172.17.0.1:{port}"
    await_acquainted([founder, *others])
    leave(founder)
    await_voters(others)
    for server in [] if is_seed else others:
        terminate(server)
        server.write("join.json", {}).start()
        await_voters(others)
    # If a busy machine delays all greetings, it founds a cluster after all, and then stops.
    for _ in range(3):
        shutil.rmtree(founder.data)
        founder.start(wait=False)
        until(lambda: not founder.running or len(raft_servers(others[0])) == 4)
        if founder.running:
            break
    await_voters([founder, *others])


def test_a_server_that_has_returned_elsewhere_may_come_back_wiped_at_its_first_address(node):
    *others, spare = servers = form(node, 4)
    first = spare.peer
    leave(spare)
    await_voters(others)
    for spare.peer in f"127.0.0.1:{reserve_port()}", first:
        spare.write("port.json", {"ports": {"server": int(spare.peer.split(":")[1])}}).start(wait=False)
        await_voters(servers)
        spare.kill()
        shutil.rmtree(spare.data)


@pytest.mark.parametrize("reuses_names", [False, True])
def test_old_images_of_replaced_servers_stop_serving_when_they_meet_their_successors(node, tmp_path, reuses_names):
    old = form(node, 3)
    for server in old:
        server.freeze()
        shutil.copytree(server.data, tmp_path / server.name)
        server.thaw()
    new = add(node, old, "new0", "new1", "new2")
    for server in old:
        leave(server)
    await_voters(new)
    if reuses_names:
        new += add(node, new, "s0", "s1", "s2")
    for server in new:
        server.kill()
    for server in old:
        shutil.rmtree(server.data)
        shutil.move(tmp_path / server.name, server.data)
        server.write("join.json", {"retry_join": [it.lan for it in new]}).start(wait=False)
    until(lambda: old[0].put("/v1/kv/second").status == 200)
    for server in new:
        server.start(wait=False)
    until(lambda: all(not it.running or it.get("/v1/kv/second").status == 404 for it in old))
    await_writes(new[0])


def test_a_removed_server_with_another_key_stays_out(node):
    *others, spare = form(node, 4)
    leave(spare)
    await_voters(others)
    spare.write("join.json", {"encrypt": KEY.lower(), "bootstrap_expect": 1}).start(wait=False)
    spare.until(lambda: "To use it in another cluster" in spare.log(), "the advice")
    spare.kill()
    shutil.rmtree(spare.data)
    await_voters([spare.start()])
    await_voters(others)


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


def test_a_leave_does_not_count_on_a_server_that_has_just_been_cut_off(node):
    silent, follower, leader = leader_last(form(node, 3))
    silent.freeze()
    assert follower.consul("leave").returncode != 0
    await_writes(leader)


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
