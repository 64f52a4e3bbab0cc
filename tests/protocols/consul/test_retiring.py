"""Servers and agents of `consul agent` meet a restore of their cluster."""

import os
import pathlib
import re
import shutil
import subprocess

import pytest

from cluster import FAR_USER, firewall
from launch import TENURE, WAIT, environment, until
from test_belonging import await_refusal
from test_forming import KEY, acquires
from test_leaving import start_all
from test_replacing import await_stored, await_writes, enable_access, form, terminate

OTHER_SIDE = "on different sides of a restore"


def tenure(*words, **variables):
    done = subprocess.run([TENURE, *words], capture_output=True, text=True, env=environment(**variables), timeout=WAIT)
    assert done.returncode == 0, done.stdout + done.stderr


def restore(source, target, *flags, **login):
    """Restores the state of a running server. The target does not get its cluster secret."""
    backup = f"{target.directory}/backup"
    tenure("backup", "save", backup, "--stale", "--endpoints", source.endpoint, **login)

    target.kill()
    shutil.rmtree(target.data, ignore_errors=True)
    tenure("restore", backup, "--data-dir", target.data, "--name", target.name, *flags)
    return target


def old_and_restored(node, mode="--replace", key=KEY):
    """Two lone servers that do not know each other. Each has its name in the key `side`."""
    old = node("old", bootstrap=True, encrypt=key).start()
    new = restore(old, node("new", bootstrap=True, encrypt=key), mode).start()
    for server in old, new:
        await_writes(server)
        assert server.put("/v1/kv/side", server.name.encode()).json
    return old, new


def await_side(node, server):
    node.until(lambda: node.get("/v1/kv/side?raw").text == server.name, f"the data of {server.name}")


def await_log(node, text):
    node.until(lambda: text in node.log(node.log_start), f"{text!r} in the log of {node.name}")


def await_retirement(server):
    assert server.process.wait(WAIT) != 0
    assert "has replaced its cluster" in server.log(server.log_start)
    assert "retired" in os.listdir(server.data)


def introduce(server, other):
    assert server.consul("join", other.lan).returncode == 0


def test_a_zone_that_returns_after_a_restore_retires_and_joins_with_empty_directories(node):
    last, *zone = servers = form(node, 3)
    for server in zone:
        server.kill()
    restore(last, last, "--replace", "--members=1")
    await_writes(last.write("size.json", {"bootstrap_expect": 1}).start())
    assert acquires(last)

    for server in zone:
        server.start(wait=False)
    for server in zone:
        await_retirement(server)

    for server in zone:
        await_retirement(server.start(wait=False))
        assert "serving on" not in server.log(server.log_start)
        assert "needs only the empty directory" in server.log(server.log_start)
        shutil.rmtree(server.data)
    start_all(servers)
    assert not acquires(zone[0])


@pytest.mark.parametrize("caller", ["old", "new"])
def test_a_retired_server_serves_its_data_again_if_the_restore_is_undone(node, caller):
    old, new = old_and_restored(node)
    introduce(*((old, new) if caller == "old" else (new, old)))
    await_retirement(old)
    await_side(new, new)

    terminate(new)
    await_retirement(old.start(wait=False))
    assert "delete the file `retired`" in old.log(old.log_start)
    pathlib.Path(old.data, "retired").unlink()
    await_side(old.start(), old)


def test_a_second_restore_retires_the_first(node):
    _, first = old_and_restored(node)
    second = restore(first, node("second", bootstrap=True, encrypt=KEY), "--replace").start()
    introduce(second, first)
    await_retirement(first)
    await_writes(second)


@pytest.mark.parametrize(
    "mode, key, warning",
    [("--replace", None, OTHER_SIDE), ("--clone", KEY, "belongs to another cluster")],
    ids=["no key", "clone"],
)
def test_without_a_key_or_beside_a_clone_the_operator_chooses(node, mode, key, warning):
    old, new = old_and_restored(node, mode, key)
    introduce(old, new)
    await_log(old, warning)
    assert acquires(old) and acquires(new)

    assert "an empty `data_dir`" in old.log()
    terminate(old)
    shutil.rmtree(old.data)
    old.write("join.json", {"bootstrap": False, "retry_join": [new.lan]})
    start_all([old, new])
    await_side(old, new)


@pytest.fixture
def login(tmp_path):
    """The variables for the user that `enable_access` creates."""
    password = tmp_path / "password"
    password.touch(0o600)
    password.write_text("long-password")
    return {"TENURE_USER": "root", "TENURE_PASSWORD_FILE": str(password)}


def test_with_access_control_a_stranger_retires_no_server_until_it_is_in_retry_join(network, node, login):
    old = node("old", bootstrap=True, encrypt=KEY, bind_addr="10.9.0.1").start()
    root = enable_access(old)
    new = restore(old, node("new", bootstrap=True, encrypt=KEY, bind_addr="172.17.0.1"), "--replace", **login).start()
    new.until(lambda: new.put("/v1/kv/a", headers=root).status == 200, "a write")

    assert new.put(f"/v1/agent/join/{old.lan}", headers=root).status == 200
    await_log(old, OTHER_SIDE)
    assert old.put("/v1/kv/a", headers=root).json

    terminate(old)
    await_retirement(old.write("join.json", {"retry_join": [new.lan]}).start(wait=False))


def test_with_access_control_a_restore_at_a_former_servers_address_retires_the_others(node, login):
    *zone, last = form(node, 3)
    enable_access(last)
    restore(last, last, "--replace", "--members=1", **login)
    for server in zone:
        server.kill()

    last.write("size.json", {"bootstrap_expect": 1}).start()
    for server in zone:
        server.start(wait=False)
    for server in zone:
        await_retirement(server)


@pytest.mark.parametrize("choice", ["keep the old cluster", "accept the loss"])
def test_a_waiting_copy_retires_no_server_until_an_operator_accepts_the_loss(node, far_node, choice):
    def alarm():
        problems = copy.status()["health"].get("problems", [])
        return next((it["text"] for it in problems if it["kind"] == "OLD_CLUSTER"), None)

    old = node("old", bootstrap=True, encrypt=KEY).start()
    copy = restore(old, node("copy", bootstrap_expect=2, encrypt=KEY), "--replace", "--members=2")
    assert old.put("/v1/kv/side", b"old").json

    # The copy counts this server and founds its cluster, but the server cannot join yet.
    second = far_node("second", encrypt=KEY, retry_join=[copy.lan])
    with firewall(FAR_USER, [copy]):
        second.start(wait=False)
        copy.write("join.json", {"retry_join": [second.lan]}).start(wait=False)
        await_log(copy, "has 1 of 2 voters")
        introduce(copy, old)
        advice = copy.until(alarm, "the alarm")
        await_log(old, OTHER_SIDE)

    second.until(lambda: copy.metric("voters_synced") == 2, "its vote")
    assert copy.put("/v1/kv/a").status == 500
    assert acquires(old)

    if choice == "keep the old cluster":
        assert "with an empty directory" in advice
        for server in second, copy:
            terminate(server)
            shutil.rmtree(server.data)
            server.write("join.json", {"retry_join": [old.lan]})
        start_all([old, copy, second])
        await_side(copy, old)
    else:
        tenure(*re.search("`tenure (member expect .*?)`", advice)[1].split(), "--endpoints", copy.endpoint)
        await_retirement(old)
        await_writes(copy)


def test_a_copy_remembers_an_old_cluster_that_has_vanished_again(node):
    old = node("old", bootstrap=True, encrypt=KEY).start()
    copy = node("copy", bootstrap_expect=2, encrypt=KEY, retry_join=[old.lan])
    restore(old, copy, "--replace", "--members=2").start(wait=False)
    await_log(copy, "already has a cluster")

    old.kill()
    node("second", encrypt=KEY, retry_join=[copy.lan]).start(wait=False)
    await_log(copy, "the old cluster has served since this restore")
    assert copy.put("/v1/kv/a").status == 500


def test_an_agent_follows_a_restore_while_its_old_server_still_serves(node):
    old, new = old_and_restored(node)
    new.kill()
    agent = node("web", role="client", encrypt=KEY, retry_join=[old.lan, new.lan], service={"name": "web"}).start()
    await_side(agent, old)

    new.start()
    await_side(agent, new)
    until(lambda: new.get("/v1/health/service/web?passing").json, "the agent's service")
    await_side(old, old)


@pytest.mark.parametrize("key", [KEY, None], ids=["key", "no key"])
def test_an_agent_goes_back_only_if_its_file_is_deleted(node, key):
    old, new = old_and_restored(node, key=key)
    new.kill()
    agent = node("web", role="client", encrypt=key, retry_join=[old.lan, new.lan]).start()
    old.kill()
    await_side(agent, new.start())
    await_stored(agent, "tenure-cluster.json", [new])

    new.kill()
    old.start()
    assert agent.get("/v1/kv/side").status == 500
    agent.kill()
    await_refusal(agent, "delete tenure-cluster.json")

    terminate(agent)
    pathlib.Path(agent.data, "tenure-cluster.json").unlink()
    await_side(agent.start(), old)


def test_an_agent_does_not_follow_a_clone(node):
    old, clone = old_and_restored(node, "--clone")
    agent = node("web", role="client", encrypt=KEY, retry_join=[old.lan]).start()
    agent.kill()
    old.kill()

    await_refusal(agent.write("join.json", {"retry_join": [clone.lan]}), "belongs to another cluster")
    await_side(agent, old.start())
