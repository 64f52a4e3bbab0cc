"""Restores and copies of the cluster and of the database, and who owns the store afterwards."""

import contextlib
import os
import pathlib
import shutil

import pytest

from database import Store
from launch import until
from members import STALLED, UNAVAILABLE, Backup, Member, store_flags, tenure


@pytest.fixture
def backup(production, tmp_path):
    production.run("backup", "save", tmp_path / "backup")
    return tmp_path / "backup"


def restore(backup, store, mode="--replace"):
    member = Member(*store_flags(store.url))
    flags = [mode, "--no-hold"] if mode == "--replace" else [mode]
    tenure("restore", backup, "--data-dir", member.data, "--name", member.name, *flags)
    return member


def disk_image(member, store):
    image = Member(*store_flags(store.url))
    member.kill()
    shutil.copytree(member.data, image.data)
    return image


def await_idle_seconds(member):
    """Waits for the end of a lease that outlasts several turns of the leader's copy task."""
    session = member.call("sessions:create", ttl_ms=4000)["id"]
    until(lambda: "code" in member.send("sessions:get", id=session), "the session to expire")


def assert_owns_store(member):
    member.assert_paid("old", member.evict()[0])
    member.await_health()


def assert_cannot_claim(member):
    for flags in [], ["--accept-loss"]:
        refused = member.store("claim", *flags, check=False)
        assert refused.returncode and "cluster" in refused.stdout, refused.stdout


def test_a_backup_says_that_old_keys_need_the_backup_of_the_database(production, backup):
    for command in "inspect", "verify":
        assert "record store" in production.run("backup", command, backup).stdout, command
    assert_owns_store(production)


def test_a_practice_restore_does_not_shut_production_out(production, store, backup):
    with restore(backup, store) as drill:
        drill.await_problem(UNAVAILABLE, "tenure store claim")
        drill.assert_refuses("old", "new")
        assert_owns_store(production)


def test_a_claim_keeps_the_rows_of_the_lost_period_and_fences_the_old_cluster(production, store, backup):
    effect_key = production.pay("after the backup")
    production.evict()
    with restore(backup, store) as restored:
        restored.follow(restored.await_problem(UNAVAILABLE, "claim"), "store claim")
        restored.assert_paid("old", "after the backup")
        production.assert_refuses("old", "new")
        assert_owns_store(restored)
        assert restored.record("after the backup")["effect_key"] == effect_key
        assert restored.keys(prefix="after") == ["after the backup"]


def test_a_take_and_a_refund_of_the_lost_period_change_the_pool_once(member, store, tmp_path):
    week_ms = 7 * 86_400_000  # Only records with similar retentions share a file.
    member.run("pool", "create", "hall", "10")
    member.run("pool", "take", "hall", "2", "--key", "early")
    member.evict(retention_ms=week_ms)
    member.run("backup", "save", tmp_path / "backup")
    take = "pool", "take", "hall", "4", "--key", "lost"
    refund = "pool", "return", "hall", "1", "--key", "early", "--refund", "credit"
    member.run(*take)
    member.run(*refund)
    member.evict(retention_ms=week_ms)
    member.kill()

    restored = Member(*store_flags(store.url))
    tenure("restore", tmp_path / "backup", "--data-dir", restored.data, "--name", restored.name, "--replace")
    with restored:
        restored.follow(restored.await_problem(UNAVAILABLE, "claim"), "store claim")
        for _ in range(2):
            restored.run(*take, "--repair")
            restored.run(*refund)
        assert restored.call("pools:get", name="hall")["pool"]["confirmed"] == "5"


@pytest.mark.parametrize("remedy", ["restore the database", "accept the loss"])
def test_production_takes_the_store_back_from_a_drill_that_has_overwritten_rows(production, store, backup, remedy):
    keys = production.evict()
    store.save()
    with restore(backup, store) as drill:
        drill.store("claim")
        drill.await_drop()
        problem = production.await_problem(UNAVAILABLE, "before its claim")
        production.assert_needs_accept_loss("claim")
        if remedy == "restore the database":
            drill.kill()
            store.roll_back()
        else:
            production.follow(problem, "store claim --accept-loss")
            drill.assert_refuses("old", "new")
        assert_owns_store(production)
        assert not production.once(keys)


def test_production_takes_the_store_back_from_a_drill_that_has_copied_nothing(member, store, tmp_path):
    member.run("backup", "save", tmp_path / "backup")
    member.pay("old")
    member.evict()
    with restore(tmp_path / "backup", store) as drill:
        drill.store("claim")
    member.follow(member.await_problem(UNAVAILABLE, "claim"), "store claim")
    assert_owns_store(member)


def test_a_dead_job_of_the_lost_period_can_be_enqueued_again(production, store, backup):
    (job,) = production.call("queues:enqueue", queue="mails", jobs=[{"key": "welcome", "ttl_ms": 1000}])["jobs"]
    until(lambda: production.call("jobs:get", id=job["id"])["job"]["state"] == "dead", "the job to expire")
    production.evict()
    assert store.rows("welcome") == 1
    with restore(backup, store) as restored:
        restored.store("claim")
        assert not restored.call("queues:enqueue", queue="mails", jobs=[{"key": "welcome"}])["jobs"][0]["duplicate"]


def test_a_second_copy_from_a_damaged_file_keeps_the_stored_result(production, store, tmp_path):
    key = production.evict()[-100]
    production.run("backup", "save", tmp_path / "backup")
    with restore(tmp_path / "backup", store) as restored:
        for file in pathlib.Path(restored.data).rglob("*rec*"):
            os.truncate(file, 100)
        assert restored.decide("idempotency:begin", key=key)["code"] == "RESULT_NOT_RETAINED"
        restored.store("claim")
        restored.evict()
        restored.assert_paid(key)


def test_a_new_namespace_does_not_inherit_rows_of_the_lost_period(production, store, backup):
    production.call("namespaces:create", name="lost")
    key = production.evict(namespace="lost")[0]
    production.kill()
    with restore(backup, store) as restored:
        restored.store("claim")
        restored.call("namespaces:create", name="other")
        assert restored.keys(namespace="other") == restored.search(key, namespace="other") == []
        restored.pay(key, namespace="other")


def test_a_backup_from_before_the_store_can_claim_it(store, tmp_path):
    with Member() as member:
        member.run("backup", "save", tmp_path / "backup")
        member.pay("old")
        member.restart(store.url).evict()
    with restore(tmp_path / "backup", store) as restored:
        restored.follow(restored.await_problem(UNAVAILABLE, "claim"), "store claim")
        restored.assert_paid("old")
        # Its state counts no stored record, although the store has some.
        restored.assert_needs_accept_loss("detach")
        assert_owns_store(restored)


def test_a_clone_accepts_keys_without_the_database(production, store, tmp_path):
    production.pay("recent")
    production.run("backup", "save", tmp_path / "backup")
    store.disconnect()

    clone = Member()
    words = "restore", tmp_path / "backup", "--data-dir", clone.data, "--name", clone.name, "--clone"
    hint = tenure(*words, TENURE_RECORD_STORE=store.url).stdout
    with clone:
        assert "start it without --record-store" in hint and "store detach" not in hint
        clone.assert_paid("recent")
        clone.run("backup", "resume")
        assert clone.once(["old", "new"]) == ["old", "new"]
        assert not clone.count("attached") and not clone.count("stored_records")
        assert not clone.problems()


def test_a_clone_cannot_use_or_claim_the_store(production, store, backup):
    with restore(backup, store, "--clone") as clone:
        clone.run("backup", "resume")
        keys = clone.fill(2)
        clone.await_problem(STALLED, "without --record-store")
        assert_cannot_claim(clone)
        assert_owns_store(production)
        assert not store.rows(keys[0])


@pytest.mark.parametrize("is_down", [False, True], ids=["up", "down"])
def test_members_that_have_lost_all_data_take_no_key_for_new(production, store, is_down):
    production.kill()
    if is_down:
        store.disconnect()
    with Member(*store_flags(store.url)) as wiped:
        wiped.assert_refuses("old", "new")
        wiped.await_problem(UNAVAILABLE)
        wiped.call("queues:enqueue", queue="mails", jobs=[{}])
        store.connect()
        wiped.await_problem(UNAVAILABLE, "restore the cluster")
        wiped.assert_refuses("old", "new")
        assert_cannot_claim(wiped)
        with Store(store.server_url) as own:
            wiped.restart(own.url).pay("new")


def test_a_running_cluster_with_the_url_of_another_continues_and_never_writes(production, store):
    with Member() as second:
        second.pay("its own")
        keys = second.restart(store.url).fill(2)
        second.await_problem(STALLED, "cluster")
        assert_cannot_claim(second)
        assert_owns_store(production)
        assert not store.rows(keys[0]) and not second.count("stored_records")
        with Store(store.server_url) as own:
            second.restart(own.url).await_drop()
            second.assert_paid(keys[0])


def test_the_store_of_another_cluster_is_refused(production, store):
    with Store(store.server_url) as wrong, Member(*store_flags(wrong.url)) as other:
        # Its marks are high enough, so only their owner shows the mistake.
        other.evict()
        other.evict()
        production.restart(wrong.url).await_problem(UNAVAILABLE, "cluster")
        production.assert_refuses("old", "new")
        assert_cannot_claim(production)
        assert_owns_store(production.restart(store.url))


def test_an_old_disk_image_is_refused_until_it_claims_the_store(production, store):
    image = disk_image(production, store)
    production.start().pay("after the image")
    production.evict()
    with image:
        problem = image.await_problem(UNAVAILABLE, "claim")
        image.assert_refuses("old", "new")
        assert_owns_store(production)
        image.follow(problem, "store claim")
        assert_owns_store(image)
        image.assert_paid("after the image")
        production.assert_refuses("old", "new")


def test_after_a_rollback_the_store_is_claimed_only_once_the_backup_has_been_followed(production, store):
    image = disk_image(production, store)
    production.start().pay("after the image")
    production.evict()

    with contextlib.closing(Backup("--endpoints", production.endpoint, durable=True)) as backup, image:
        backup.start(wait=False).until(lambda: "is verified" in backup.log(), "a base")
        backup.kill()
        production.kill()

        image.await_problem(UNAVAILABLE, "start their continuous backup")
        backup.flags = ["--endpoints", image.endpoint]
        backup.start(wait=False)
        assert "store claim" not in image.await_problem(UNAVAILABLE, "Leave the store as it is")
        assert image.store("claim", "--accept-loss", check=False).returncode

        image.run("backup", "accept-loss")
        image.follow(image.await_problem(UNAVAILABLE, "store claim"), "store claim")
        assert_owns_store(image)
        image.assert_paid("after the image")


@pytest.mark.parametrize("kind", ["disk image", "backup"])
def test_a_copy_from_before_the_first_drop_takes_no_stored_key_for_new(member, store, tmp_path, kind):
    member.until(lambda: member.count("attached"), "the store")
    member.pay("recent")
    member.run("backup", "save", tmp_path / "backup")
    copy = restore(tmp_path / "backup", store) if kind == "backup" else disk_image(member, store)
    member.restart(store.url).pay("old")
    member.evict()
    with copy:
        assert copy.send("idempotency:begin", key="old")["retryable"]
        problem = copy.await_problem(UNAVAILABLE, "claim")
        copy.assert_refuses("old", "new")
        copy.assert_paid("recent")
        copy.follow(problem, "store claim")
        assert_owns_store(copy)


def test_an_idle_disk_image_does_not_shut_production_out(production, store):
    with disk_image(production, store) as image:
        image.assert_paid("old")
        await_idle_seconds(image)
    assert_owns_store(production.start())


def test_the_first_of_two_copies_to_write_keeps_the_store(production, store):
    with disk_image(production, store) as image:
        assert_owns_store(image)
        production.start().await_problem(UNAVAILABLE, "claim")
        production.assert_refuses("old", "new")
        assert_owns_store(image)


def test_a_restored_database_is_used_only_if_it_is_recent_and_complete(postgres, store, production):
    def dump(file):
        postgres.run("pg_dump", "-d", postgres.admin_url, "-Fc", "-f", file)

    def load(file, *flags):
        postgres.run("pg_restore", "-d", postgres.admin_url, "--clean", "--if-exists", *flags, file)

    dump("stale")
    production.pay("between the dumps")
    production.evict()
    dump("recent")
    keys = production.fill(1)
    production.await_drop()

    for arguments in ["stale"], ["recent", "--schema-only"]:
        load(*arguments)
        production.await_problem(UNAVAILABLE, "--accept-loss")
        production.assert_refuses("old", "between the dumps")
    load("recent")
    assert_owns_store(production)
    assert not production.once(["between the dumps", *keys])


def test_a_claim_after_a_restore_does_not_hide_a_stale_database(production, store, tmp_path):
    store.save()
    production.pay("lost")
    production.evict()
    production.run("backup", "save", tmp_path / "backup")
    production.kill()
    store.roll_back()
    with restore(tmp_path / "backup", store) as restored:
        restored.assert_needs_accept_loss("claim")
        restored.assert_refuses("lost")
        restored.store("claim", "--accept-loss")
        assert_owns_store(restored)


def test_a_store_is_detached_without_loss_before_the_first_drop(member):
    keys = member.fill(1)
    member.until(lambda: member.count("attached"), "the store")
    member.store("detach")
    member.restart(None).await_health()
    assert member.once([*keys, "new"]) == ["new"]


def test_a_store_with_the_only_copies_is_detached_only_if_the_loss_is_accepted(production, store):
    production.pay("recent")
    store.disconnect()
    production.assert_needs_accept_loss("detach")
    production.assert_refuses("old")
    production.store("detach", "--accept-loss")
    production.pay("old")
    production.restart(None).await_health()
    production.assert_paid("old", "recent")
    assert not production.count("attached") and not production.count("stored_records")


def test_a_detached_store_is_used_again_only_if_it_is_empty_and_claimed(production, store):
    production.store("detach", "--accept-loss")
    problem = production.await_problem(STALLED, "detached")
    refused = production.store("claim", check=False)
    assert refused.returncode and "empty database" in refused.stdout
    store.sql("DROP TABLE tenure_records")
    await_idle_seconds(production.restart(store.url))
    assert not production.count("attached")
    production.follow(problem, "store claim")
    production.pay("old")
    assert_owns_store(production)


def test_a_mistaken_detach_can_be_undone(production):
    production.pay("repeated", body="the first result")
    keys = production.evict()
    production.store("detach", "--accept-loss")
    production.pay("repeated")
    production.pay("meanwhile")

    production.follow(production.await_problem(STALLED, "undo"), "store claim --accept-loss")
    production.assert_paid("old", "repeated", "meanwhile")

    assert_owns_store(production)
    production.assert_paid("repeated", "meanwhile")
    assert not production.once(keys)
    assert production.keys(prefix="old") == ["old"]
    production.assert_needs_accept_loss("detach")
