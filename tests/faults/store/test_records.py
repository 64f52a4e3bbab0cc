"""A record in the store behaves like a record on the members."""

import concurrent.futures
import uuid

import pytest

from database import IS_RECORD
from launch import WAIT, until
from members import FILE, HOUR, MINUTE, STALLED, Cluster, Member, store_flags

CARD, OTHER_CARD = ({"algorithm": "test", "digest": digest} for digest in ("AAAA", "BBBB"))


def test_a_rolling_restart_turns_the_store_on_and_keeps_results_and_effect_keys(store):
    with Cluster(3) as cluster:
        effect_key = cluster[0].pay("old", fingerprint=CARD)
        undone = cluster[0].begin("undone")["granted"]
        cluster[0].call("idempotency:fail", key="undone", attempt=undone["attempt"], nothing_ran=True)
        fillers = cluster[0].fill(2)
        for member in cluster:
            assert not cluster.leader().count("stored_records")
            member.restart(store.url)
            cluster.leader()
            for it in cluster:
                it.assert_paid("old", fingerprint=CARD)
                it.pay(f"at {it.name} after {member.name}")
        for member in cluster:
            until(lambda member=member: member.metric("stored_records") >= FILE, "the first drop")
            member.assert_paid("old", fingerprint=CARD)
            assert member.record("old")["effect_key"] == effect_key
            assert not member.once(fillers)
        assert cluster[1].pay("undone") == undone["effect_key"]


def test_nothing_is_dropped_until_every_member_has_the_store(store):
    with Cluster(3) as cluster:
        first, second, last = cluster
        for member in first, second:
            member.restart(store.url)
        cluster.leader().call("members:move-leader", id=first.status()["member_id"])
        until(first.leads, "the new leader")
        keys = first.fill(3)
        first.await_problem(STALLED, last.name)
        assert not first.count("stored_records")
        last.assert_paid(keys[0])
        last.restart(store.url).await_drop()
        last.assert_paid(keys[0])


def test_a_store_relieves_a_state_that_is_above_its_memory_limit(store):
    with Member() as member:
        keys = member.fill(18)
        member.flags += ["--memory-hard-limit=800KiB", "--memory-soft-limit=800KiB"]
        member.restart(None)
        until(lambda: member.send("kv:put", key=f"{uuid.uuid4()}").get("code") == "QUOTA", "the lower limit")
        member.restart(store.url, window=2_000_000).await_drop(4 * FILE)
        member.pay("new")
        member.assert_paid(keys[0])


def test_a_new_leader_continues_the_copy(store):
    with Cluster(3, *store_flags(store.url)) as cluster:
        keys = cluster.leader().evict() + cluster.leader().fill(1)
        cluster.leader().kill()
        keys += cluster.leader().evict()
        for member in cluster.start():
            assert not member.once(keys[::16])
        assert cluster[0].keys() == sorted(keys)


def test_one_of_many_callers_gets_a_new_key(production):
    with concurrent.futures.ThreadPoolExecutor(16) as pool:
        replies = list(pool.map(production.begin, ["new", "old"] * 16))
    assert [sum(kind in it for it in replies) for kind in ("granted", "in_flight", "replay")] == [1, 15, 16]


def test_a_stored_record_is_replayed_and_read_in_full(member):
    result = {"status": 402, "headers": [{"name": "reason", "value": "declined"}], "body_bytes": "AP8A" * 80_000}
    name = {"scope": "café", "key": "order=1,user=Zoë"}
    granted = member.begin(**name, note="POST /orders")["granted"]
    member.call("idempotency:fail", **name, attempt=granted["attempt"], final=result)
    before = member.record(**name)
    member.evict()
    replay, after = member.begin("user=Zoë,order=1", scope="café")["replay"], member.record(**name)
    assert replay["failed"] and replay["result"] == before["result"]
    for field in "scope", "key", "state", "attempt", "retention_ms", "result", "note", "effect_key":
        assert after[field] == before[field]
    assert member.decide("idempotency:reconcile", **name, release=True)["code"] == "CONFLICT"
    assert member.decide("idempotency:get", key=name["key"])["code"] == "NOT_FOUND"


def test_another_request_under_a_stored_key_is_a_mismatch(member):
    member.pay("old", fingerprint=CARD)
    member.evict()
    assert member.decide("idempotency:begin", key="old", fingerprint=OTHER_CARD)["code"] == "MISMATCH"
    member.assert_paid("old", fingerprint=CARD)


def test_a_correction_replaces_a_stored_refusal(member, store):
    attempt = member.begin("old", fingerprint=CARD)["granted"]["attempt"]
    member.call("idempotency:complete", key="old", attempt=attempt, result={"body": "declined", "replaceable": True})
    member.evict()
    member.pay("old", fingerprint=OTHER_CARD)
    assert member.keys(prefix="old") == ["old"]
    member.evict()
    member.assert_paid("old", fingerprint=OTHER_CARD)
    assert not store.rows("declined")


def test_a_nested_transaction_sees_a_stored_key(production):
    once = {"once": {"record": {"key": "old"}, "ops": [{"put": {"key": "ran", "value": "again"}}]}}
    reply = production.call("txn:run", then=[{"txn": {"then": [once]}}])
    assert reply["replies"][0]["txn"]["replies"][0]["once"]["already_done"]
    assert production.decide("kv:get", key="ran")["code"] == "NOT_FOUND"


def test_lists_and_searches_keep_scopes_and_namespaces_apart(member):
    member.call("namespaces:create", name="team")
    member.pay("order-1", scope="secret", namespace="team")
    member.fill(1, namespace="team")
    effect_keys = {scope: member.pay("order-1", scope=scope) for scope in ("shop", "mail")}
    member.pay("refund-1", scope="shop")
    fillers = member.evict()
    member.pay("order-1", scope="recent")

    assert member.keys(scope="shop") == ["order-1", "refund-1"]
    assert member.keys(scope="shop", prefix="ref") == ["refund-1"]
    assert member.keys(scope="shop", state="failed") == member.keys(scope="secret") == []
    assert member.keys(all_scopes="true") == sorted([*fillers, *["order-1"] * 3, "refund-1"])
    assert sorted(it["scope"] for it in member.search("order-1")) == ["mail", "recent", "shop"]
    assert [it["scope"] for it in member.search("order-1", namespace="team")] == ["secret"]
    assert [it["scope"] for it in member.search(effect_keys["mail"])] == ["mail"]
    assert len(member.search(fillers[-1])) == 1


def test_a_search_pages_through_the_store_the_files_and_memory(member):
    scopes = [f"user-{at:03}" for at in range(250)]
    for scope in scopes[:130]:
        member.once(["welcome"], scope=scope)
    member.evict()
    for scope in scopes[130:190]:
        member.once(["welcome"], scope=scope)
    member.fill(1)
    for scope in scopes[190:]:
        member.once(["welcome"], scope=scope)
    assert sorted(it["scope"] for it in member.search("welcome")) == scopes


@pytest.mark.parametrize("pages_before_drop", [1, 3, 6])
def test_a_list_has_each_record_once_while_records_are_dropped(member, pages_before_drop):
    keys = member.evict() + member.once([f"recent-{at}" for at in range(500)])
    listed, added = [], []
    for number, page in enumerate(member.pages("idempotency", limit=300), 1):
        listed += [it["key"] for it in page.get("records", [])]
        if number == pages_before_drop:
            added = member.evict()
    assert added and len(listed) == len(set(listed))
    assert set(listed) - set(added) == set(keys)


def test_a_deleted_record_is_erased_and_runs_again_with_a_new_effect_key(production, store):
    effect_key, stored = production.record("old")["effect_key"], production.count("stored_records")
    assert store.rows("paid old") == 1
    assert production.call("idempotency:delete", key="old")["deleted"]
    assert production.decide("idempotency:get", key="old")["code"] == "NOT_FOUND"
    assert production.search("old") == production.keys(prefix="old") == []
    assert production.count("stored_records") == stored - 1
    until(lambda: not store.rows("paid old"), "the erasure")

    production.evict()
    new_effect_key = production.pay("old", body="second payment")
    production.evict()
    record = production.record("old")
    assert record["result"]["body"] == "second payment" and record["effect_key"] == new_effect_key != effect_key


def test_a_record_that_is_deleted_within_the_window_loses_its_row(member, store):
    key = member.evict()[-1]
    assert store.rows(key) == 1
    member.call("idempotency:delete", key=key)
    until(lambda: not store.rows(key), "the erasure")
    member.evict()
    member.pay(key)


def test_an_erasure_does_not_wait_behind_large_results(store):
    window = 1000 * FILE
    with Member(*store_flags(store.url, window)) as member:
        member.pay("old")
        member.fill(2)
        member.await_drop(window)
        assert store.rows("paid old") == 1

        # These few records take ten batches. With a pause after each, that would be minutes.
        store.proxy.freeze()
        for at in range(320):
            member.once([f"large-{at}"], result={"body": "x" * 250_000})
        store.proxy.thaw()

        member.call("idempotency:delete", key="old")
        until(lambda: not store.rows("paid old"), "the erasure")


def test_stored_records_expire_unless_they_are_extended(member, store):
    """One test covers all kinds of expiry, because the shortest retention is a minute."""
    member.call("namespaces:create", name="team")
    member.fill(1, namespace="team", retention_ms=MINUTE)
    member.pay("extended", retention_ms=MINUTE)
    member.pay("key only", retention_ms=MINUTE, key_retention_ms=HOUR)
    effect_key = member.pay("expired", retention_ms=MINUTE)
    kept = ["extended", "key only", *member.evict()]
    member.assert_paid("extended", retention_ms=HOUR)
    kept += member.evict()

    until(lambda: member.count("stored_records") + member.count("member_records") == len(kept), "the expiry", 3 * WAIT)
    until(lambda: not store.rows("expired") and not store.rows("paid key only"), "the erasure")
    assert store.rows() <= len(kept)
    member.assert_paid("extended")
    assert member.decide("idempotency:begin", key="key only")["code"] == "RESULT_NOT_RETAINED"
    assert member.pay("expired") == effect_key
    until(lambda: "code" not in member.send("namespaces:delete", name="team"), "the namespace to be empty")


def test_a_namespace_can_be_deleted_only_without_stored_records(member):
    member.call("namespaces:create", name="team")
    # Nine results of this size fill a file.
    keys = [f"order-{at}" for at in range(9)]
    for key in keys:
        member.pay(key, namespace="team", body="x" * 250_000)
    member.fill(1)
    until(lambda: member.count("stored_records") == len(keys), "the drop")
    assert member.decide("namespaces:delete", name="team")["code"] == "CONFLICT"
    for key in keys:
        member.call("idempotency:delete", key=key, namespace="team")
    member.call("namespaces:delete", name="team")
    member.call("namespaces:create", name="team")
    assert member.keys(namespace="team") == []
    member.pay(keys[0], namespace="team")


def test_stored_records_count_against_the_quota(member):
    quota, size = 256 << 10, 8 << 10
    member.call("namespaces:create", name="team", quota={"bytes": quota})

    def is_refused(key):
        reply = member.decide("idempotency:once", key=key, namespace="team", result={"body": "x" * size})
        assert reply.get("code") in (None, "QUOTA"), reply
        return "code" in reply

    # Each half fits into the 32 quotas that files may use, but both together do not.
    half = range(20 * quota // size)
    assert not any(is_refused(f"first-{at}") for at in half)
    member.evict()
    assert member.count("stored_bytes") > 19 * quota
    assert any(is_refused(f"second-{at}") for at in half)
    assert "replay" in member.begin("first-0", namespace="team")


def test_the_stored_key_of_a_job_prevents_a_second_job(member, store):
    enqueue = {"queue": "mails", "jobs": [{"key": "welcome", "retention_ms": 0}]}
    member.call("queues:enqueue", **enqueue)
    (job,) = member.call("queues:receive", queues=["mails"], visibility_ms=HOUR)["jobs"]
    member.call("queues:ack", receipts=[{"id": job["id"], "token": job["token"]}])
    until(lambda: "code" in member.send("jobs:get", id=job["id"]), "the end of the job's retention")
    member.evict()
    assert store.rows("welcome") == 1
    (again,) = member.call("queues:enqueue", **enqueue)["jobs"]
    assert again["duplicate"] and again["id"] == job["id"]
    assert [it["effect_key"] for it in member.search("welcome", "jobs")] == [job["effect_key"]]


def test_a_job_is_found_by_its_stored_key(member):
    member.call("queues:enqueue", queue="mails", jobs=[{"key": "welcome"}])
    (job,) = member.call("queues:receive", queues=["mails"], visibility_ms=HOUR)["jobs"]
    member.call("queues:ack", receipts=[{"id": job["id"], "token": job["token"], "result": "sent"}])
    member.evict()
    assert member.call("jobs:get", queue="mails", key="welcome")["job"]["result"] == "sent"


def test_the_stored_key_of_a_job_gives_no_way_into_the_queue_to_which_it_was_moved(member, tmp_path):
    def reject(queue):
        (job,) = member.call("queues:receive", queues=[queue], visibility_ms=HOUR)["jobs"]
        member.call("queues:nack", id=job["id"], token=job["token"], dead=True)

    member.call("queues:enqueue", queue="public", jobs=[{"key": "order"}])
    reject("public")
    member.call("queues:redrive", queue="public", to="secret")
    reject("secret")
    member.evict()

    password = tmp_path / "password"
    password.write_text("password-123456")
    member.run("role", "add", "producer")
    member.run("role", "grant", "producer", "read,write", "queues", "--name", "public")
    member.run("user", "add", "eve", "--role", "producer", "--password-file", password)
    member.run("user", "add", "root", "--password-file", password)
    member.run("access", "enable")

    approval = {"queue": "public", "key": "order", "name": "approval", "value": "true"}
    member.login = "eve:password-123456"
    assert member.decide("jobs:send", **approval).get("code") == "NOT_FOUND"
    member.login = "root:password-123456"
    assert member.call("jobs:send", **approval)["outcome"] == "stored"


def test_the_stored_key_of_a_reservation_takes_and_returns_its_units_once(member, store):
    def available():
        return int(member.call("pools:get", name="seats")["pool"]["available"])

    member.call("pools:create", name="seats", capacity=10)
    for key in "order-2", "order-1":
        hold = member.call("reservations:reserve", pool="seats", quantity=2, key=key, hold_ms=HOUR)
        member.call("reservations:confirm", pool="seats", id=hold["id"], token=hold["token"])
    member.evict()
    assert store.rows("order-1") == 1
    again = member.call("reservations:reserve", pool="seats", quantity=2, key="order-1")
    assert again["confirmed"] and again["effect_key"] == hold["effect_key"] and available() == 6
    assert [it["state"] for it in member.search("order-1", "reservations")] == ["confirmed"]
    member.call("pools:return", name="seats", quantity=2, key="order-1")
    member.evict()
    member.call("pools:return", name="seats", quantity=2, key="order-1")
    assert available() == 8


def test_a_damaged_result_is_not_replayed_and_does_not_run_again(production, store):
    store.sql(f"UPDATE tenure_records SET result = overlay(result PLACING 'X' FROM length(result)) WHERE {IS_RECORD}")
    assert production.decide("idempotency:begin", key="old")["code"] == "RESULT_NOT_RETAINED"


def test_citus_distributes_the_records(store, request):
    if not store.is_citus():
        pytest.skip("needs a Citus coordinator in TENURE_TEST_STORE_URL")
    request.getfixturevalue("production")
    column = "SELECT column_to_column_name(logicalrelid, partkey) FROM pg_dist_partition"
    assert store.sql(f"{column} WHERE logicalrelid = 'tenure_records'::regclass") == "bucket"


def test_a_sale_in_the_store_is_confirmed_listed_and_refunded_once(store):
    with Member(*store_flags(store.url)) as member:
        member.call("pools:create", name="seats", capacity=9)
        for key in "ada", "bob":
            member.call("reservations:reserve", pool="seats", quantity=4, key=key, confirm=True)
        refund = {"name": "seats", "quantity": 1, "key": "ada", "refund": "credit-1"}
        for _ in range(2):
            member.evict()
            assert member.call("pools:return", **refund)["pool"]["confirmed"] == "7"

        assert member.call("reservations:confirm", pool="seats", quantity=4, key="bob")["state"] == "CONFIRMED"
        assert member.call("reservations:get", pool="seats", key="ada")["reservation"]["returned"] == "1"
        assert member.decide("reservations:cancel", pool="seats", key="bob")["code"] == "FENCED"
        pages = list(member.pages("pools:sales", name="seats"))
        sales = sorted((sale["key"], sale["returned"]) for page in pages for sale in page["sales"])
        assert (sales, pages[-1]["unlisted"]) == ([("ada", "1"), ("bob", "0")], "0")
