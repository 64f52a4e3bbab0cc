"""How a server of `consul agent` loses its vote, and whether it returns afterwards."""

import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from cluster import FAR_USER, NEAR_USER, DropIn, firewall
from launch import TENURE, WAIT, environment
from test_forming import KEY, await_voters, raft_servers
from test_replacing import add, await_stored, await_writes, form, leader_last, lock_held, member_ids, terminate


def voters(server):
    """The names of the voters, as this server knows them."""
    known = server.get("/v1/operator/raft/configuration?stale").json["Servers"]
    return {it["Node"] for it in known if it["Voter"]}


def stop_together(servers, how="SIGTERM"):
    if how == "leave":
        with ThreadPoolExecutor(len(servers)) as pool:
            for done in pool.map(lambda it: it.consul("leave"), servers):
                assert done.returncode == 0, done.stderr
    else:
        for server in servers:
            server.process.send_signal(signal.Signals[how])

    assert [it.process.wait(WAIT) for it in servers] == [0] * len(servers)


def start_all(servers):
    for server in servers:
        server.start(wait=False)
    await_voters(servers)


def remove_peer(through, server):
    done = through.consul("operator", "raft", "remove-peer", "-address", server.peer)
    assert done.returncode == 0, done.stderr


# ---- Leaving ----


@pytest.mark.parametrize("how", ["SIGTERM", "SIGINT"])
def test_three_of_six_servers_may_get_a_signal_together(node, how):
    servers = leader_last(form(node, 6, leave_on_terminate=True))
    with lock_held(node, servers):
        stop_together(servers[3:], how)
        await_voters(servers[:3])


@pytest.mark.parametrize("how", ["SIGTERM", "leave"])
def test_three_of_five_servers_leave_together_and_one_keeps_its_vote(node, how):
    servers = leader_last(form(node, 5, expect=5, leave_on_terminate=True))
    with lock_held(node, servers):
        stop_together(servers[2:], how)
        await_writes(servers[0])
        assert len(voters(servers[0])) == 3
        start_all(servers)


def test_all_servers_leave_together_and_start_again(node):
    servers = form(node, 5, expect=5, leave_on_terminate=True)
    with lock_held(node, servers):
        stop_together(servers)
        assert any("gives up its vote" in it.log() for it in servers)
        start_all(servers)


def test_servers_give_up_their_votes_down_to_three_whatever_they_expect(node):
    servers = form(node, 5, expect=5)
    running = list(servers)
    with lock_held(node, servers):
        for keeps_vote in False, False, True:
            *running, leader = leader_last(running)
            left = leader.consul("leave")
            assert left.returncode == 0, left.stderr
            assert ("its vote stays" in left.stdout) == keeps_vote
            assert leader.process.wait(WAIT) == 0

            await_writes(running[0])
            assert (leader.name in voters(running[0])) == keeps_vote

        # The smaller cluster must not wait for five servers after a restart.
        for server in running:
            server.kill()
            server.start(wait=False)
        await_writes(running[0])
        start_all(servers)


def test_a_silent_server_is_not_one_of_the_three_that_must_remain(node):
    silent, leaving, _, leader = servers = leader_last(form(node, 4, leave_on_terminate=True))
    silent.freeze()
    terminate(leaving)
    assert "its vote stays" in leaving.log()
    assert len(voters(leader)) == 4

    silent.thaw()
    start_all(servers)


def test_a_server_that_could_not_rejoin_keeps_its_vote(node, tmp_path):
    secret = tmp_path / "secret"
    secret.touch(0o600)
    secret.write_bytes(subprocess.check_output([TENURE, "member", "secret"], env=environment()))

    servers = [node(f"s{n}", encrypt=KEY) for n in range(4)]
    listed = ",".join(f"{it.name}={it.peer}" for it in servers)
    for server in servers:
        server.variables += [f"TENURE_CLUSTER={listed}", f"TENURE_CLUSTER_SECRET_FILE={secret}"]
    start_all(servers)

    left = servers[0].put("/v1/agent/leave")
    assert left.status == 200 and "its vote stays, because it could not rejoin" in left.text
    assert servers[0].process.wait(WAIT) == 0
    assert len(voters(servers[1])) == 4
    start_all(servers)


def test_sigterm_stops_servers_that_have_just_lost_their_majority(node):
    servers = leader_last(form(node, 5, leave_on_terminate=True))
    silent, leaving = servers[:3], servers[3:]
    for server in silent:
        server.freeze()

    stop_together(leaving)
    assert all("its vote stays" in it.log() for it in leaving)

    for server in silent:
        server.thaw()
    start_all(servers)


# ---- Removals ----


def test_servers_that_the_leader_removes_behind_a_one_way_firewall_return(node, far_node):
    near = form(node, 3)
    far = add(far_node, near, "far0", "far1")
    with lock_held(node, near):
        with firewall(FAR_USER, near):
            await_voters(near)
        await_voters(near + far)


def test_an_operators_removal_ends_a_server_that_has_just_started(node):
    removed, *others = servers = leader_last(form(node, 3))
    removed.kill()
    await_writes(removed.start())

    remove_peer(others[0], removed)
    assert removed.process.wait(WAIT) == 0
    await_voters(others)
    start_all(servers)


def test_an_operators_removal_ends_a_server_after_its_partition(node, far_node):
    near = form(node, 2, expect=2)
    (far,) = add(far_node, near, "far")
    with firewall(FAR_USER, near), firewall(NEAR_USER, [far]):
        far.until(lambda: not far.status()["has_majority"], "the partition")
        remove_peer(near[0], far)
        await_voters(near)
        assert far.running

    assert far.process.wait(WAIT) == 0
    start_all([*near, far])


@pytest.mark.parametrize("stop", [DropIn.kill, terminate])
def test_a_server_that_an_operator_has_removed_while_it_was_stopped_rejoins(node, stop):
    removed, *others = servers = leader_last(form(node, 3))
    before = member_ids([removed])
    stop(removed)

    remove_peer(others[0], removed)
    start_all(servers)
    assert member_ids([removed]) != before


# ---- Fast replacement ----


@pytest.mark.parametrize("stop", [DropIn.kill, DropIn.freeze, terminate])
@pytest.mark.parametrize("order", ["stop first", "start first"])
def test_servers_may_be_replaced_as_fast_as_the_new_ones_vote(node, order, stop):
    def start_voter(server):
        server.start(wait=False)
        server.until(lambda: any(it["Node"] == server.name and it["Voter"] for it in raft_servers(server)), "its vote")

    old = leader_last(form(node, 3))
    new = [node(f"new{n}", bootstrap_expect=3, encrypt=KEY) for n in range(3)]
    for server in new:
        server.write("join.json", {"retry_join": [it.lan for it in old + new]})

    with lock_held(node, old) as agent:
        for replaced, successor in zip(old, new, strict=True):
            # The agent must know a new server before the last old one stops.
            if replaced is old[-1]:
                await_stored(agent, "tenure-cluster.json", new[:1])

            if order == "stop first":
                stop(replaced)
                start_voter(successor)
                assert len(voters(successor)) == 3
            else:
                start_voter(successor)
                assert len(voters(successor)) == 4
                stop(replaced)
        await_writes(new[0])


def test_a_server_whose_place_a_newcomer_has_taken_rejoins(node):
    absent, *others = leader_last(form(node, 5, expect=5))
    stop_together([others.pop(0)], "leave")
    absent.kill()

    others += add(node, others, "new")
    start_all([absent, *others])
