"""The first tier: one pass through the life of a store. The other files have the details."""

from launch import until
from members import UNAVAILABLE, Member


def test_old_keys_move_to_the_store_and_are_never_taken_for_new(store):
    with Member() as member:
        effect_key = member.pay("old")
        member.pay("deleted")
        fillers = member.restart(store.url).evict()

        member.assert_paid("old")
        assert [it["key"] for it in member.search(effect_key)] == ["old"]
        assert store.rows("paid deleted") == 1
        assert member.call("idempotency:delete", key="deleted")["deleted"]
        until(lambda: not store.rows("paid deleted"), "the erasure")
        assert member.keys() == sorted(["old", *fillers])

        store.disconnect()
        member.assert_refuses("old", "new")
        member.assert_paid(fillers[-1])
        store.connect()
        member.assert_paid("old")
        member.pay("new")

        store.sql("TRUNCATE tenure_records")
        member.assert_refuses("old")
        member.await_problem(UNAVAILABLE, "--accept-loss")
