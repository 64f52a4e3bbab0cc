"""A machine is cloned together with its backup process, which stores to production's location."""

import os
import shutil

from clusters import hinted, refusal
from images import assert_holds_work, assert_serves, await_guard, roll_back, take_images
from launch import until


def clone_of(member):
    clone = member.cluster.spare(member.name)
    take_images(member.cluster)
    os.rename(f"{member.data}.image", clone.data)
    return clone


def boot(clone, *flags):
    """Starts the clone, and returns its backup process."""
    backup = clone.cluster.spare_backup(clone.cluster.backup.data)
    backup.follow(clone.start(), flags=flags)
    return backup


def cold_clone_of(member):
    """Leaves the member and its backup stopped."""
    await_guard(member)
    member.cluster.backup.kill()
    clone = clone_of(member)
    member.kill()
    return clone


def test_the_clone_of_an_idle_production_neither_continues_nor_expires_its_chain(lone, backup):
    backup.await_log("is verified")
    (production,) = backup.chains()
    original_bases = set(backup.objects("bases"))
    clone = clone_of(lone)
    cloned_backup = boot(clone, "--base-interval=1s", "--retention=1s")

    seen = set()

    def has_expired_a_base():
        clone.call("kv:put", key="test", value="")
        bases = set(backup.objects("bases"))
        seen.update(bases)
        return len(seen - bases) > 1

    until(has_expired_a_base)
    cloned_backup.kill()
    assert original_bases <= set(backup.objects("bases"))

    lone.pay("later")
    backup.await_stored(lone, other_than=set(backup.chains()) - {production})
    backup.kill()
    lone.restore("--clone", "--chain", production)
    assert lone.start().has_paid("later")


def test_a_clone_does_not_hold_a_production_that_has_started_first(lone, backup):
    clone = cold_clone_of(lone)
    backup.follow(lone.start())
    backup.await_stored(lone)
    await_guard(lone)

    boot(clone).await_log("is verified")
    assert_holds_work(clone)

    backup.follow(lone)
    assert "tenure restore" not in lone.await_alarm("BACKUP_FORKED")
    assert "granted" in lone.begin("new")


def test_the_alarm_of_a_running_production_offers_no_restore_of_its_clone(lone, backup):
    clone = clone_of(lone)
    lone.pay("production")
    production = backup.await_stored(lone)
    cloned_backup = boot(clone)
    cloned_backup.await_stored(clone, other_than=[production])

    backup.follow(lone)
    alarm = lone.await_alarm("BACKUP_FORKED", "a clone of this cluster's disks")
    assert "tenure restore" not in alarm

    cloned_backup.kill()
    lone.tenure(*hinted(alarm, "backup accept-loss"))
    assert_serves(lone)
    assert lone.has_paid("production")


def run_as_staging(clone, production):
    """Lets the clone store a chain that is longer than the chain `production`."""
    cloned_backup = boot(clone)
    clone.tenure(*hinted(clone.await_alarm("ROLLED_BACK"), "backup accept-loss"))
    for number in range(20):
        clone.pay(f"staging-{number}")
    cloned_backup.await_stored(clone, other_than=[production])
    cloned_backup.kill()


def test_a_restored_production_is_offered_no_restore_of_an_earlier_clone(lone, backup):
    clone = clone_of(lone)
    lone.pay("production")
    production = backup.await_stored(lone)
    backup.kill()
    complete_file = lone.save()
    lone.destroy()
    run_as_staging(clone, production)

    lone.restore("--accept-loss", source=complete_file)
    backup.follow(lone.start())
    assert "tenure restore" not in lone.await_alarm("BACKUP_FORKED")


def test_a_production_that_is_restored_too_far_back_is_offered_its_own_chain_beside_a_clones(lone, backup):
    clone = clone_of(lone)
    lone.pay("saved")
    old_file = lone.save()
    lone.pay("lost")
    production = backup.await_stored(lone)
    lone.cluster.lose_all_machines()
    run_as_staging(clone, production)

    lone.restore("--accept-loss", source=old_file)
    backup.follow(lone.start())
    assert f"--chain {production} " in lone.await_alarm("BACKUP_FORKED", "tenure restore")


def test_a_clone_that_has_started_first_is_named_in_the_hint(lone, backup):
    clone = cold_clone_of(lone)
    cloned_backup = boot(clone)
    cloned_backup.await_stored(clone)
    cloned_backup.await_log("is verified")

    backup.follow(lone.start())
    alarm = lone.await_alarm("ROLLED_BACK", "If a clone has made them, stop its backup")

    cloned_backup.kill()
    lone.tenure(*hinted(alarm, "backup accept-loss"))
    assert_serves(lone)


def test_after_a_rollback_the_hint_does_not_choose_between_production_and_a_clone(lone, backup):
    clone = clone_of(lone)
    shutil.copytree(clone.data, f"{lone.data}.image")
    lone.pay("lost")
    production = backup.await_stored(lone)
    backup.kill()

    cloned_backup = boot(clone)
    clone.tenure(*hinted(clone.await_alarm("ROLLED_BACK"), "backup accept-loss"))
    cloned_backup.await_stored(clone, other_than=[production])
    cloned_backup.kill()

    roll_back(lone.cluster)
    backup.follow(lone)
    backup.await_log("beginning chain")
    restore = hinted(lone.await_alarm("ROLLED_BACK"), "restore", DIR=lone.data, NAME=lone.name)
    backup.kill()
    lone.destroy()

    assert f"--chain {production}  (until" in refusal(*restore)
    lone.restore("--chain", production, "--accept-loss")
    assert lone.start().has_paid("lost")
