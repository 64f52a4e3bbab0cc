"""Moves the data of a real Consul to Tenure and back, and compares it over the HTTP API.

TENURE and CONSUL are the paths of the binaries.
"""

import argparse
import base64
import functools
import random
from urllib.parse import quote

from cluster import Cluster, Consul
from launch import reserve_port, until
from results import run_all

EXTERNAL = ["db-1", "db-2", "empty"]


def fill(server):
    """Writes keys, a held lock, external nodes and a service of the server's own agent."""
    rng = random.Random(1)
    for key, value, flags in [
        ("plain", b"text", 0),
        ("empty", b"", 0),
        ("directory/", b"", 0),
        ("flags", b"1", 2**64 - 1),
        ("binary", bytes(range(256)), 42),
        ("a b#c", b"1", 0),
        ("a%2Fb", b"2", 0),
        ("ü", b"3", 0),
        *((f"large/{n}", rng.randbytes(512 * 1024), n) for n in range(5)),
    ]:
        assert server.put(f"/v1/kv/{quote(key)}?flags={flags}", value).json
    # Consul accepts the keys `a//b` and `/a` only in a transaction.
    keys = [f"many/{n}" for n in range(1000)] + ["a//b", "/a"]
    for at in range(0, len(keys), 50):
        assert server.put(
            "/v1/txn",
            [
                {"KV": {"Verb": "set", "Key": key, "Value": base64.b64encode(key.encode()).decode()}}
                for key in keys[at : at + 50]
            ],
        ).json
    session = server.put("/v1/session/create").json["ID"]
    assert server.put(f"/v1/kv/lock?acquire={session}&flags=7", b"held").json
    for at, node in enumerate(EXTERNAL):
        base = {
            "Node": node,
            "Address": f"10.0.0.{at + 1}",
            "NodeMeta": {"external-node": "true"},
            "ID": f"00000000-0000-0000-0000-00000000000{at + 1}",
            "TaggedAddresses": {"wan": f"192.0.2.{at + 1}"},
        }
        assert server.put("/v1/catalog/register", base).json
        for name, status in [] if node == "empty" else [("db", "passing"), ("cache", "critical")]:
            service = {
                "ID": f"{name}-{at}",
                "Service": name,
                "Port": 5432 + at,
                "Tags": ["b", "a"],
                "Address": "10.1.0.1" * at,
                "Meta": {"version": "16"},
                "Weights": {"Passing": 10, "Warning": 2},
            }
            definition = {"HTTP": "http://10.0.0.9/", "Interval": "30s", "Timeout": "2s"}
            checks = [
                {"CheckID": "ping", "Name": "Ping", "Status": "warning", "Output": "slow"},
                {
                    "CheckID": name,
                    "Name": name,
                    "ServiceID": service["ID"],
                    "Status": status,
                    "Notes": "a note",
                    "Definition": definition,
                },
            ]
            body = {**base, "Service": service, "Checks": checks}
            assert server.put("/v1/catalog/register", body).json
    own = {"Name": "of-an-agent", "Port": 80, "Check": {"TTL": "10m"}}
    assert server.put("/v1/agent/service/register", own).status == 200
    until(lambda: server.get("/v1/catalog/service/of-an-agent").json)


def keys(server):
    return {it["Key"]: (it["Value"], it["Flags"]) for it in server.get("/v1/kv/?recurse").json}


def content(value):
    """Removes indexes, and empty fields: to a client, those are the same as absent ones."""
    if isinstance(value, list):
        return [content(it) for it in value]
    if isinstance(value, dict):
        fields = {name: content(value[name]) for name in sorted(value) if "Index" not in name}
        return {name: it for name, it in fields.items() if it}
    return value


def external_nodes(server):
    paths = [f"/v1/{kind}/{node}" for node in EXTERNAL for kind in ("catalog/node", "health/node")]
    return {path: content(server.get(path).json) for path in paths}


def assert_same(read, source, copy):
    wanted, got = read(source), read(copy)
    different = [name for name in wanted | got if wanted.get(name) != got.get(name)]
    assert not different, "\n".join(
        f"{name}\n  source: {wanted.get(name)!r:.2000}\n  copy:   {got.get(name)!r:.2000}" for name in different[:3]
    )


def assert_lock_is_free(server):
    assert server.get("/v1/session/list").json == []
    session = server.put("/v1/session/create").json["ID"]
    assert server.put(f"/v1/kv/lock?acquire={session}").json


def a_migration_copies_keys_and_external_nodes_and_reports_the_rest(consul, cluster):
    tenure, before = cluster.members[0], consul.get("/v1/kv/?recurse").body
    done = cluster.tenure("migrate", "from-consul", consul.http, "--endpoints", tenure.endpoint)
    assert_same(keys, consul, tenure)
    assert_same(external_nodes, consul, tenure)
    assert tenure.get("/v1/catalog/service/of-an-agent").json == []
    assert_lock_is_free(tenure)
    report = (done.stdout + done.stderr).lower()
    assert all(word in report for word in ("lock", "session", "agent")), report
    assert consul.get("/v1/kv/?recurse").body == before, "the source has changed"


def a_migration_can_be_repeated(consul, cluster):
    for _ in range(2):
        cluster.tenure("migrate", "from-consul", consul.http)
    assert_same(keys, consul, cluster.members[0])
    assert_same(external_nodes, consul, cluster.members[0])


def a_migration_from_a_wrong_address_fails_and_names_it(_, cluster):
    for address in f"127.0.0.1:{reserve_port()}", cluster.members[0].endpoint:
        done = cluster.tenure("migrate", "from-consul", address, check=False)
        assert done.returncode != 0 and address in done.stderr, done
    assert cluster.members[0].get("/v1/kv/?keys").json == []


def a_snapshot_of_consul_is_restored_into_tenure(consul, cluster):
    tenure = cluster.members[0]
    assert tenure.put("/v1/kv/not-in-the-snapshot").json
    response = tenure.put("/v1/snapshot", consul.get("/v1/snapshot").body)
    assert response.status == 200, response
    assert_same(keys, consul, tenure)
    assert_same(external_nodes, consul, tenure)
    assert_lock_is_free(tenure)


def lock_token(server):
    """Takes and releases a lock, and returns its fencing token."""
    session = server.put("/v1/session/create").json["ID"]
    assert server.put(f"/v1/kv/fenced?acquire={session}").json
    (pair,) = server.get("/v1/kv/fenced").json
    assert server.put(f"/v1/kv/fenced?release={session}").json
    return pair["ModifyIndex"]


def assert_tokens_grow(tenure, move):
    # This source has few keys, so copying them does not take the index beyond its own.
    with Consul() as source:
        before = max(lock_token(source[0]) for _ in range(30))
        assert source[0].delete("/v1/kv/fenced").json
        move(source[0])
    after = lock_token(tenure)
    assert after > before, f"the token was {before} before the move, and is {after} after it"


def tokens_grow_across_a_migration(_, cluster):
    assert_tokens_grow(cluster[0], lambda consul: cluster.tenure("migrate", "from-consul", consul.http))


def tokens_grow_across_a_snapshot(_, cluster):
    assert_tokens_grow(cluster[0], lambda consul: cluster[0].put("/v1/snapshot", consul.get("/v1/snapshot").body))


def a_snapshot_of_tenure_is_restored_into_consul(_, cluster):
    tenure = cluster.members[0]
    fill(tenure)
    with Consul() as other:
        consul = other.members[0]
        response = consul.put("/v1/snapshot", tenure.get("/v1/snapshot").body)
        assert response.status == 200, response
        assert_same(keys, tenure, consul)
        assert_same(external_nodes, tenure, consul)
        consul.start()
        assert_lock_is_free(consul)


def run(test, consul):
    with Cluster() as cluster:
        test(consul, cluster)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", metavar="TEST")
    only = parser.parse_args().only
    tests = [
        a_migration_copies_keys_and_external_nodes_and_reports_the_rest,
        a_migration_can_be_repeated,
        a_migration_from_a_wrong_address_fails_and_names_it,
        a_snapshot_of_consul_is_restored_into_tenure,
        a_snapshot_of_tenure_is_restored_into_consul,
        tokens_grow_across_a_migration,
        tokens_grow_across_a_snapshot,
    ]
    with Consul() as source:
        fill(source.members[0])
        run_all(
            [
                (test.__name__, f"--only {test.__name__}", functools.partial(run, test, source[0]))
                for test in tests
                if only in (None, test.__name__)
            ]
        )


if __name__ == "__main__":
    main()
