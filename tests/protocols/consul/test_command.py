"""The `consul` command of v1.16.3 as a client. CONSUL is its path."""

import json
import os
import subprocess

import pytest

from launch import until


def command(server):
    """Returns a function that runs the command, checks its exit code and returns its output."""

    def run(*args, status=0, input=""):
        done = subprocess.run(
            [os.environ["CONSUL"], *args],
            input=input,
            capture_output=True,
            text=True,
            env=environment(server),
            timeout=120,
        )
        assert done.returncode == status, f"consul {args}: {done.stdout}{done.stderr}"
        return (done.stderr if status else done.stdout).strip()

    return run


def environment(server):
    return {**os.environ, "CONSUL_HTTP_ADDR": server.http}


def fields(text):
    """Reads lines with a name and a value."""
    return dict(line.split(None, 1) for line in text.splitlines())


@pytest.fixture
def consul(lone):
    return command(lone)


@pytest.fixture
def watch(lone, spawn, tmp_path):
    """Starts `consul watch`, and returns a function that reads the last input of its handler."""

    def start(*args):
        file = tmp_path / "watched"
        handler = f"cat >{file}.new && mv {file}.new {file}"
        spawn(os.environ["CONSUL"], "watch", *args, handler, env=environment(lone))
        until(file.exists)
        return lambda: json.loads(file.read_text())

    return start


def test_kv_puts_gets_and_deletes(consul):
    consul("kv", "put", "-flags=42", "kv/a", "1")
    consul("kv", "put", "kv/deep/b", "-", input="2")
    assert consul("kv", "get", "kv/a") == "1"
    assert fields(consul("kv", "get", "-detailed", "kv/a"))["Flags"] == "42"
    assert consul("kv", "get", "-recurse", "kv").split() == ["kv/a:1", "kv/deep/b:2"]
    assert consul("kv", "get", "-keys", "kv/").split() == ["kv/a", "kv/deep/"]
    consul("kv", "delete", "kv/a")
    assert "No key exists" in consul("kv", "get", "kv/a", status=1)
    consul("kv", "delete", "-recurse", "kv")
    assert consul("kv", "get", "-keys", "kv/") == ""


def test_kv_compares_before_it_writes(consul):
    consul("kv", "put", "-cas", "-modify-index=0", "cas", "1")
    index = "-modify-index=" + fields(consul("kv", "get", "-detailed", "cas"))["ModifyIndex"]
    consul("kv", "put", "-cas", index, "cas", "2")
    assert "CAS failed" in consul("kv", "put", "-cas", index, "cas", "3", status=1)
    assert "CAS failed" in consul("kv", "delete", "-cas", index, "cas", status=1)


def test_kv_exports_and_imports(consul):
    consul("kv", "put", "-flags=7", "export/a", "1")
    consul("kv", "put", "export/empty")
    exported = consul("kv", "export", "export/")
    assert len(json.loads(exported)) == 2
    consul("kv", "delete", "-recurse", "export/")
    consul("kv", "import", "-", input=exported)
    assert consul("kv", "export", "export/") == exported


@pytest.mark.parametrize("limit", [1, 2])
def test_lock_limits_the_commands_that_run(consul, lone, spawn, tmp_path, limit):
    lock, end = ["lock", f"-n={limit}"], tmp_path / "end"
    holders = []
    for at in range(limit):
        job = f"touch {tmp_path}/{at}; until [ -e {end} ]; do sleep 0.1; done"
        holders.append(spawn(os.environ["CONSUL"], *lock, f"job{limit}", job, env=environment(lone)))
        until((tmp_path / str(at)).exists)
    assert "timeout" in consul(*lock, "-timeout=1s", f"job{limit}", "true", status=1)
    end.touch()
    assert consul(*lock, f"job{limit}", "echo $CONSUL_LOCK_HELD") == "true"
    assert [holder.wait(60) for holder in holders] == [0] * limit
    consul(*lock, "-child-exit-code", f"job{limit}", "false", status=2)


def test_members_lists_the_servers(three):
    def rows():
        return [line.split() for line in command(three.members[0])("members").splitlines()[1:]]

    expected = [[member.name, "alive", "server"] for member in three.members]
    until(lambda: [[row[0], *row[2:4]] for row in rows()] == expected)


@pytest.mark.parametrize("flag, column", [("-id", 1), ("-address", 2)])
def test_operator_lists_and_removes_peers(three, flag, column):
    def rows():
        return {it.split()[0]: it.split() for it in consul("operator", "raft", "list-peers").splitlines()[1:]}

    leader, dead = three.leader(), three.followers()[0]
    consul = command(leader)
    expected = {it.name: [it.peer, "leader" if it is leader else "follower", "true"] for it in three}
    until(lambda: {name: row[2:5] for name, row in rows().items()} == expected)
    dead.kill()
    assert "Removed peer" in consul("operator", "raft", "remove-peer", f"{flag}={rows()[dead.name][column]}")
    until(lambda: dead.name not in rows())


def test_services_appear_in_the_catalog(consul, lone, tmp_path):
    file = tmp_path / "db.hcl"
    file.write_text('service { name = "db", port = 5432, check { ttl = "1h" } }')
    consul("services", "register", str(file))
    consul("services", "register", "-name=web", "-port=80", "-tag=blue", "-meta=a=b")
    until(lambda: consul("catalog", "services", "-tags").split() == ["consul", "db", "web", "blue"])
    assert consul("catalog", "datacenters") == "dc1"
    assert consul("catalog", "services", f"-node={lone.name}").split() == ["consul", "db", "web"]
    for flag in "-detailed", "-service=web", f"-filter=Node == {lone.name}":
        assert consul("catalog", "nodes", flag).splitlines()[1].split()[0] == lone.name
    consul("services", "deregister", str(file))
    consul("services", "deregister", "-id=web")
    until(lambda: consul("catalog", "services") == "consul")


def test_watch_follows_a_key(consul, watch):
    last = watch("-type=key", "-key=watched")
    assert last() is None
    consul("kv", "put", "watched", "1")
    until(lambda: last() and last()["Value"] == "MQ==")


def test_watch_follows_a_prefix(consul, watch):
    last = watch("-type=keyprefix", "-prefix=tree/")
    consul("kv", "put", "tree/a", "1")
    until(lambda: [it["Key"] for it in last() or []] == ["tree/a"])
    consul("kv", "delete", "tree/a")
    until(lambda: not last())


def test_watch_follows_a_service_into_maintenance(consul, watch):
    last = watch("-type=service", "-service=shop", "-passingonly=true")
    consul("services", "register", "-name=shop", "-port=80")
    until(lambda: [it["Service"]["Port"] for it in last()] == [80])
    consul("maint", "-enable", "-service=shop", "-reason=repairs")
    until(lambda: last() == [])
    assert "repairs" in consul("maint")
    consul("services", "deregister", "-id=shop")


def test_watch_prints_nodes_services_and_checks(consul, lone):
    assert [it["Node"] for it in json.loads(consul("watch", "-type=nodes"))] == [lone.name]
    assert "consul" in json.loads(consul("watch", "-type=services"))
    assert "serfHealth" in [it["CheckID"] for it in json.loads(consul("watch", "-type=checks"))]


def test_an_event_reaches_a_watch(consul, watch):
    last = watch("-type=event", "-name=deploy")
    for _ in range(2):
        id = consul("event", "-name=deploy", "v2").split()[-1]
        until(lambda id=id: [(it["ID"], it["Payload"]) for it in last()] == [(id, "djI=")])


def test_a_snapshot_restores_keys(servers, tmp_path):
    with servers(1) as cluster:
        consul, file = command(cluster.members[0]), str(tmp_path / "snapshot")
        consul("kv", "put", "before", "1")
        # The command verifies the archive and its checksums.
        assert "Saved and verified" in consul("snapshot", "save", file)
        consul("kv", "put", "before", "2")
        consul("kv", "put", "after", "3")
        consul("snapshot", "restore", file)
        assert consul("kv", "get", "-recurse") == "before:1"
