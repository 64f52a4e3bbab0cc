"""All calls of the unmodified Python client `etcd3`, which uses gRPC.

Two of them also fail with the real etcd, and are left out: the client itself refuses `filters` of a
watch, and `hash` sends no token, so it is refused if there are users.
"""

import io
import queue
import threading

import etcd3
import grpc
import pytest

import surroundings as around


def connect(user=around.USER, password=around.PASSWORD, **settings):
    return etcd3.client(
        host=around.HOST,
        port=around.PORT,
        ca_cert=around.AUTHORITY,
        cert_cert=around.CERTIFICATE,
        cert_key=around.KEY,
        user=user,
        password=password,
        timeout=around.TIMEOUT,
        **settings,
    )


@pytest.fixture(scope="module")
def etcd():
    with connect() as client:
        yield client


@pytest.fixture
def prefix(request):
    return f"etcd3/{request.node.name}/"


def revision(etcd):
    return etcd.get_response("none").header.revision


def test_put_get_delete(etcd, prefix):
    key = prefix + "k"
    assert etcd.get(key) == (None, None)
    put = etcd.put(key, "one")
    value, meta = etcd.get(key)
    assert value == b"one" and meta.key == key.encode() and meta.version == 1 and meta.lease_id == 0
    assert meta.create_revision == meta.mod_revision == put.header.revision
    assert etcd.put(key, b"\x00\xff", prev_kv=True).prev_kv.value == b"one"
    assert etcd.get(key, serializable=True)[0] == b"\x00\xff"
    assert etcd.get_response(key).kvs[0].version == 2
    assert etcd.delete(key, prev_kv=True, return_response=True).prev_kvs[0].value == b"\x00\xff"
    assert etcd.delete(key) is False


def test_ranges(etcd, prefix):
    for name in "cab":
        etcd.put(prefix + name, name.upper())

    def keys(found):
        return [meta.key.decode().removeprefix(prefix) for _, meta in found]

    assert [value for value, _ in etcd.get_prefix(prefix)] == [b"A", b"B", b"C"]
    assert keys(etcd.get_prefix(prefix, sort_order="descend", sort_target="key")) == ["c", "b", "a"]
    assert keys(etcd.get_prefix(prefix, sort_order="ascend", sort_target="create")) == ["c", "a", "b"]
    assert keys(etcd.get_prefix(prefix, sort_order="descend", sort_target="mod")) == ["b", "a", "c"]
    assert keys(etcd.get_prefix(prefix, sort_order="ascend", sort_target="value")) == ["a", "b", "c"]
    assert keys(etcd.get_prefix(prefix, sort_order="ascend", sort_target="version")) == ["a", "b", "c"]
    assert [value for value, _ in etcd.get_prefix(prefix, keys_only=True)] == [b"", b"", b""]
    assert keys(etcd.get_range(prefix + "a", prefix + "c")) == ["a", "b"]
    assert etcd.get_range_response(prefix + "a", prefix + "c").count == 2
    assert etcd.get_prefix_response(prefix).count == 3
    assert {prefix + "a", prefix + "b"} < {meta.key.decode() for _, meta in etcd.get_all()}
    assert etcd.get_all_response().count >= 3
    assert etcd.delete_prefix(prefix).deleted == 3


def test_put_if_not_exists_and_replace(etcd, prefix):
    key = prefix + "k"
    assert etcd.put_if_not_exists(key, "one") and not etcd.put_if_not_exists(key, "two")
    assert etcd.replace(key, "one", "two") and not etcd.replace(key, "one", "three")
    assert etcd.get(key)[0] == b"two"


def test_transaction(etcd, prefix):
    on, key, other = etcd.transactions, prefix + "k", prefix + "other"
    first = etcd.put(key, "1").header.revision
    done, responses = etcd.transaction(
        compare=[
            on.value(key) == "1",
            on.version(key) == 1,
            on.create(key) == first,
            on.mod(key) < first + 1,
            on.version(other) == 0,
        ],
        success=[
            on.put(key, "2", prev_kv=True),
            on.get(key),
            # The compares of an inner transaction are evaluated before anything is written.
            on.txn(compare=[on.value(key) == "1"], success=[on.put(other, "inner")], failure=[on.delete(other)]),
        ],
        failure=[on.get(key)],
    )
    assert done and len(responses) == 3
    assert (
        responses[0].response_put.prev_kv.value == b"1"
        and responses[1][0][0] == b"2"
        and responses[2].response_txn.succeeded
    )
    done, responses = etcd.transaction(
        compare=[on.value(key) > "2"],
        success=[],
        failure=[
            on.get(key),
            on.delete(prefix, range_end=etcd3.utils.increment_last_byte(prefix.encode()), prev_kv=True),
        ],
    )
    assert not done and responses[0][0][0] == b"2" and responses[1].response_delete_range.deleted == 2


def test_a_key_twice_in_a_transaction_is_refused(etcd, prefix):
    with pytest.raises(grpc.RpcError) as refused:
        etcd.transaction(
            compare=[], success=[etcd.transactions.put(prefix, "1"), etcd.transactions.put(prefix, "2")], failure=[]
        )
    assert refused.value.code() == grpc.StatusCode.INVALID_ARGUMENT
    assert refused.value.details() == "etcdserver: duplicate key given in txn request"


def test_watch(etcd, prefix):
    start = revision(etcd) + 1
    etcd.put(prefix + "a", "1")
    events, cancel = etcd.watch_prefix(prefix, start_revision=start, prev_kv=True)
    etcd.put(prefix + "a", "2")
    etcd.delete(prefix + "a")
    seen = [next(events) for _ in range(3)]
    cancel()
    assert [type(event).__name__ for event in seen] == ["PutEvent", "PutEvent", "DeleteEvent"]
    assert [event.value for event in seen] == [b"1", b"2", b""] and seen[1].prev_value == b"1"
    assert [event.version for event in seen] == [1, 2, 0]
    assert list(events) == []


def test_watch_responses(etcd, prefix):
    responses, cancel = etcd.watch_prefix_response(prefix)
    etcd.transaction(
        compare=[],
        success=[etcd.transactions.put(prefix + "a", "1"), etcd.transactions.put(prefix + "b", "1")],
        failure=[],
    )
    together = next(responses)
    cancel()
    assert len(together.events) == 2 and len({event.mod_revision for event in together.events}) == 1
    responses, cancel = etcd.watch_response(prefix + "a", start_revision=together.events[0].mod_revision + 1)
    etcd.delete(prefix + "a")
    assert isinstance(next(responses).events[0], etcd3.events.DeleteEvent)
    cancel()


def test_watch_by_callback_and_once(etcd, prefix):
    seen = queue.Queue()
    watch = etcd.add_watch_callback(prefix + "k", seen.put)
    whole = etcd.add_watch_prefix_callback(prefix, seen.put)
    etcd.put(prefix + "k", "1")
    assert all(seen.get(timeout=around.TIMEOUT).events[0].value == b"1" for _ in range(2))
    etcd.cancel_watch(watch)
    etcd.cancel_watch(whole)
    for once, key in [(etcd.watch_once, prefix + "k"), (etcd.watch_prefix_once, prefix)]:
        with around.repeating(lambda: etcd.put(prefix + "k", "2")):
            assert once(key, timeout=around.TIMEOUT).value == b"2"
    with pytest.raises(etcd3.exceptions.WatchTimedOut):
        etcd.watch_once(prefix + "never", timeout=0.1)


def test_compaction(etcd, prefix):
    first = etcd.put(prefix + "k", "1").header.revision
    etcd.put(prefix + "k", "2")
    etcd.compact(revision(etcd), physical=True)
    events, cancel = etcd.watch(prefix + "k", start_revision=first)
    with pytest.raises(etcd3.exceptions.RevisionCompactedError) as compacted:
        next(events)
    cancel()
    assert compacted.value.compacted_revision > first
    with pytest.raises(grpc.RpcError) as refused:
        etcd.compact(first)
    assert refused.value.details() == "etcdserver: mvcc: required revision has been compacted"


def test_lease(etcd, prefix):
    lease = etcd.lease(60)
    etcd.put(prefix + "k", "v", lease=lease)
    assert (
        lease.ttl == lease.granted_ttl == 60
        and 0 < lease.remaining_ttl <= 60
        and list(lease.keys) == [(prefix + "k").encode()]
    )
    assert lease.refresh()[0].TTL == 60
    assert etcd.get(prefix + "k")[1].lease_id == lease.id
    lease.revoke()
    assert etcd.get(prefix + "k") == (None, None)
    own = etcd.lease(6, lease_id=4711)
    put = etcd.put(prefix + "k", "v", lease=4711)
    assert own.id == 4711
    events, cancel = etcd.watch(prefix + "k", start_revision=put.header.revision + 1)
    assert isinstance(next(events), etcd3.events.DeleteEvent), "the lease expires"
    cancel()


def test_lock(etcd, prefix):
    name = prefix.replace("/", "-")
    with etcd.lock(name, ttl=600) as lock, connect() as other:
        assert lock.is_acquired() and lock.refresh()[0].TTL == 600
        rival = other.lock(name, ttl=600)
        assert not rival.acquire(timeout=0.5) and not rival.is_acquired()
        # The rival gets the lock whether the release comes first or not, and usually has to wait
        # for it.
        later = threading.Timer(0.5, lock.release)
        later.start()
        assert rival.acquire(timeout=around.TIMEOUT) and rival.is_acquired() and not lock.is_acquired()
        later.join()
        assert rival.release()


def test_members(etcd):
    members = list(etcd.members)
    assert len(members) == len(around.ENDPOINTS)
    assert {url for member in members for url in member.client_urls} >= {around.ENDPOINTS[0].geturl()}
    if len(members) < 3:
        pytest.skip("a second member that never comes would end a lone one's majority")
    new = etcd.add_member(["http://127.0.0.1:1"])
    assert new.id in {member.id for member in etcd.members}
    new.update(["http://127.0.0.1:2"])
    # Ignore the URL's scheme: the server may change it, because it may only use TLS with its peers.
    assert [url for member in etcd.members if member.id == new.id for url in member.peer_urls][0].endswith(
        "://127.0.0.1:2"
    )
    new.remove()
    assert {member.id for member in etcd.members} == {member.id for member in members}


def test_maintenance(etcd, prefix):
    status = etcd.status()
    assert status.version.startswith("3.") and status.db_size > 0 and status.raft_index > 0 and status.raft_term > 0
    assert status.leader.id in {member.id for member in etcd.members}
    etcd.defragment()
    if not around.USER:
        assert etcd.hash() != 0
    etcd.put(prefix + "k", "v")
    saved = io.BytesIO()
    etcd.snapshot(saved)
    assert len(saved.getvalue()) % 512 == 32, "whole sectors, and then a SHA-256"


def test_alarms(etcd):
    """Raises no alarm, because a client can do that only in etcd (COMPAT.md)."""
    member = next(iter(etcd.members))
    assert list(member.active_alarms) == []
    etcd.disarm_alarm(member.id)
    assert list(etcd.list_alarms()) == []


@pytest.mark.skipif(not around.USER, reason="the server has no users")
def test_only_users_get_in(etcd, prefix):
    for wrong in [("root", "wrong"), ("nobody", "x")]:
        with pytest.raises(grpc.RpcError) as refused:
            connect(*wrong)
        assert refused.value.details() == "etcdserver: authentication failed, invalid user ID or password"
    with connect(None, None) as stranger, pytest.raises(grpc.RpcError) as refused:
        stranger.get(prefix)
    assert refused.value.code() in (grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.PERMISSION_DENIED)


@pytest.mark.skipif(not around.AUTHORITY, reason="the server speaks plain text")
def test_only_certificates_get_in(etcd):
    with pytest.raises((grpc.RpcError, etcd3.exceptions.Etcd3Exception)):
        etcd3.client(
            host=around.HOST,
            port=around.PORT,
            ca_cert=around.AUTHORITY,
            user=around.USER,
            password=around.PASSWORD,
            timeout=3,
        )


def test_a_value_of_a_megabyte(etcd, prefix):
    etcd.put(prefix + "k", b"x" * (1 << 20))
    assert len(etcd.get(prefix + "k")[0]) == 1 << 20
    with pytest.raises(grpc.RpcError) as refused:
        etcd.put(prefix + "k", b"x" * (1_600_000))
    assert refused.value.details() == "etcdserver: request is too large"
    assert etcd.delete(prefix + "k")
