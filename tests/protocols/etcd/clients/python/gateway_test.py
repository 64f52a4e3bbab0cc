"""All calls of the unmodified Python client `etcd3-py`, which uses JSON over HTTP.

It reads error texts from a field that etcd no longer sends since 3.6, so every refusal becomes a
TypeError. Three calls also fail with the real etcd, and are left out: `version` does not know the
field `storage`, `role_revoke_permission` does not encode the key, and `lock` does not encode the
name.
"""

import base64
import os
import threading

import etcd3
import pytest
from etcd3.models import RangeRequestSortOrder, RangeRequestSortTarget, authpbPermissionType, etcdserverpbAlarmType

import surroundings as around

REFUSED = TypeError

if around.AUTHORITY:
    # If this variable is set, `requests` uses it instead of the options of the client.
    os.environ["REQUESTS_CA_BUNDLE"] = around.AUTHORITY


def connect(user=around.USER, password=around.PASSWORD):
    client = etcd3.Client(
        host=around.HOST,
        port=around.PORT,
        protocol=around.ENDPOINTS[0].scheme,
        timeout=around.TIMEOUT,
        cert=(around.CERTIFICATE, around.KEY) if around.CERTIFICATE else (),
        verify=around.AUTHORITY,
    )
    if user:
        client.auth(user, password)
    return client


@pytest.fixture(scope="module")
def etcd():
    with connect() as client:
        yield client


@pytest.fixture
def prefix(request):
    return f"etcd3-py/{request.node.name}/"


def test_it_finds_the_prefix_by_the_version(etcd):
    assert etcd.api_prefix == "/v3" and etcd.health() == "true"
    assert "etcd_server_has_leader" in etcd.metrics_raw()


def test_put_range_delete(etcd, prefix):
    first = etcd.put(prefix + "a", "1").header.revision
    assert etcd.put(prefix + "a", b"\x00\xff", prev_kv=True).prev_kv.value == b"1"
    etcd.put(prefix + "b", "2")
    assert [kv.value for kv in etcd.range(prefix, prefix=True).kvs] == [b"\x00\xff", b"2"]
    assert etcd.range(prefix + "a", revision=first).kvs[0].value == b"1"
    descending = etcd.range(
        prefix,
        prefix=True,
        sort_order=RangeRequestSortOrder.DESCEND,
        sort_target=RangeRequestSortTarget.MOD,
        limit=1,
        keys_only=True,
    )
    assert [kv.key for kv in descending.kvs] == [(prefix + "b").encode()] and descending.more and descending.count == 2
    assert etcd.range(prefix, prefix=True, count_only=True).count == 2
    assert etcd.range(prefix, prefix=True, min_create_revision=first + 1, serializable=True).kvs[0].value == b"2"
    assert etcd.put(prefix + "b", None, ignore_value=True).header.revision == first + 3
    assert etcd.delete_range(prefix, prefix=True, prev_kv=True).deleted == 2
    assert etcd.range(prefix + "a").kvs is None


def test_transaction(etcd, prefix):
    txn = etcd.Txn()
    txn.compare(txn.key(prefix + "k").create == 0)
    txn.success(txn.put(prefix + "k", "new"))
    txn.failure(txn.range(prefix + "k"))
    assert txn.commit().succeeded
    second = txn.commit()
    assert not second.succeeded and second.responses[0].response_range.kvs[0].value == b"new"
    last = etcd.Txn()
    last.If(last.key(prefix + "k").value == "new").If(last.key(prefix + "k").version < 2).If(
        last.key(prefix, prefix=True).mod > 0
    )
    last.Then(last.delete(prefix + "k"))
    assert last.commit().responses[0].response_delete_range.deleted == 1


def test_watch(etcd, prefix):
    start = etcd.put(prefix + "k", "1").header.revision
    seen, both = [], threading.Event()
    watcher = etcd.Watcher(key=prefix, prefix=True, start_revision=start, prev_kv=True)
    watcher.onEvent(lambda event: (seen.append(event), len(seen) == 2 and both.set()))
    watcher.runDaemon()
    etcd.put(prefix + "k", "2")
    assert both.wait(around.TIMEOUT)
    watcher.stop()
    assert [event.value for event in seen] == [b"1", b"2"] and seen[1].prev_kv.value == b"1"
    with around.repeating(lambda: (etcd.put(prefix + "k", "3"), etcd.delete_range(prefix + "k"))):
        assert (
            etcd.Watcher(key=prefix + "k", no_put=True).watch_once(timeout=around.TIMEOUT).type
            == etcd3.EventType.DELETE
        )


def test_lease(etcd, prefix):
    with etcd.Lease(ttl=60) as lease:
        etcd.put(prefix + "k", "v", lease=lease.ID)
        status = lease.time_to_live(keys=True)
        assert status.grantedTTL == 60 and list(status.keys) == [(prefix + "k").encode()]
        assert lease.alive() and lease.keepalive_once()
    assert etcd.range(prefix + "k").kvs is None
    granted = etcd.lease_grant(30, ID=815)
    assert (granted.ID, granted.TTL) == (815, 30)
    etcd.lease_revoke(815)


def test_lock(etcd, prefix):
    with etcd.Lock(prefix + "l", lock_ttl=600) as lock:
        assert lock.is_acquired and lock.holders() == 1
        with pytest.raises(etcd3.stateful.lock.EtcdLockAcquireTimeout):
            etcd.Lock(prefix + "l").acquire(timeout=0.5)
    assert not lock.is_acquired


def test_the_lock_service(etcd, prefix):
    lease = etcd.lease_grant(600).ID
    held = etcd.call_rpc(
        "/lock/lock", {"name": base64.b64encode(prefix.encode()).decode(), "lease": lease}, encode=False, raw=True
    ).json()
    assert base64.b64decode(held["key"]).startswith(prefix.encode())
    etcd.call_rpc("/lock/unlock", {"key": held["key"]}, encode=False, raw=True)
    etcd.lease_revoke(lease)


def test_compaction(etcd, prefix):
    first = etcd.put(prefix + "k", "1").header.revision
    etcd.put(prefix + "k", "2")
    etcd.compact(first + 1, physical=True)
    with pytest.raises(REFUSED):
        etcd.range(prefix + "k", revision=first)


def test_members(etcd):
    members = etcd.member_list().members
    assert len(members) == len(around.ENDPOINTS)
    if len(members) < 3:
        pytest.skip("a second member that never comes would end a lone one's majority")
    new = etcd.member_add(["http://127.0.0.1:5"]).member.ID
    etcd.member_update(new, ["http://127.0.0.1:6"])
    assert [url for m in etcd.member_list().members if m.ID == new for url in m.peerURLs][0].endswith("://127.0.0.1:6")
    assert len(etcd.member_remove(new).members) == len(members)


def test_maintenance(etcd):
    status = etcd.status()
    assert status.version.startswith("3.") and status.leader and status.dbSize > 0
    assert etcd.hash().hash
    etcd.defragment()
    member = status.header.member_id
    assert etcd.alarm_get(member, etcdserverpbAlarmType.NONE).alarms is None
    # Only in etcd can a client raise an alarm (COMPAT.md).
    etcd.alarm_deactivate(member, etcdserverpbAlarmType.NOSPACE)
    # The client does not decode the snapshot, so count the bytes.
    response = etcd.call_rpc("/maintenance/snapshot", {}, stream=True, raw=True)
    size = sum(len(base64.b64decode(piece["result"].get("blob", ""))) for piece in pieces(response))
    assert size % 512 == 32, "whole sectors, and then a SHA-256"


def pieces(response):
    """Returns the objects of a streamed response, which has one in each line."""
    import json

    return [json.loads(line) for line in response.iter_lines() if line]


def test_users_and_roles(etcd, prefix):
    etcd.role_add("py-role")
    etcd.role_grant_permission("py-role", prefix, permType=authpbPermissionType.READWRITE, prefix=True)
    assert etcd.role_get("py-role").perm[0].key == prefix.encode()
    assert "py-role" in etcd.role_list().roles
    etcd.user_add("py-user", "secret")
    etcd.user_grant_role("py-user", "py-role")
    assert list(etcd.user_get("py-user").roles) == ["py-role"] and "py-user" in etcd.user_list().users
    with pytest.raises(REFUSED):
        etcd.user_add("py-user", "secret")
    if around.USER:
        with connect("py-user", "secret") as limited:
            limited.put(prefix + "k", "v")
            with pytest.raises(REFUSED):
                limited.put("elsewhere", "v")
            with pytest.raises(REFUSED):
                limited.user_list()
        etcd.user_change_password("py-user", "another")
        with pytest.raises(REFUSED):
            connect("py-user", "secret")
        with connect(None) as stranger, pytest.raises(REFUSED):
            stranger.range(prefix + "k")
    etcd.user_revoke_role("py-user", "py-role")
    etcd.user_delete("py-user")
    etcd.role_delete("py-role")


@pytest.mark.skipif(not around.USER, reason="the server has no users")
def test_users_are_switched_off_and_on(etcd, prefix):
    etcd.auth_disable()
    try:
        with connect(None) as anybody:
            anybody.put(prefix + "k", "v")
    finally:
        etcd.auth_enable()
        etcd.auth(around.USER, around.PASSWORD)
    assert etcd.range(prefix + "k").kvs[0].value == b"v"
