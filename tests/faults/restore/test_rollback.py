"""All disks return from old images. Only the backup knows that the cluster has forgotten work."""

import json
import os
import shutil
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest

from clusters import Cluster, Listed, find, hinted, refusal, request, run, tenure
from images import (
    HOUR_MS,
    assert_holds_work,
    assert_serves,
    await_guard,
    drop_log,
    enqueue,
    has_waiting_worker,
    lose_a_payment,
    receive,
    roll_back,
    take_images,
)
from launch import WAIT, reserve_address, until

DENIED = 77


def test_a_running_backup_holds_work_back_until_the_hinted_restore(cluster):
    first = cluster[0]
    take_images(cluster)
    cluster.pay("lost")
    lost = cluster.backup.await_stored(first)
    roll_back(cluster)

    for member in cluster:
        assert_holds_work(member)
    assert "DEGRADED" in first.tenure("status")
    alarm = first.await_alarm("ROLLED_BACK")
    until(lambda: len(cluster.backup.chains()) == 2, "a new chain")

    cluster.backup.kill()
    for member in cluster:
        member.destroy()
    assert find(r"--chain (\S+)", refusal(*first.restore_command())) == lost
    tenure(*hinted(alarm, "restore", DIR=first.data, NAME=first.name))
    cluster.start().assert_paid("lost")
    first.resume()
    cluster.backup.await_stored(first)
    assert_serves(first)


def test_after_a_second_try_of_the_images_the_alarm_still_names_the_lost_chain(lone, backup):
    take_images(lone.cluster)
    shutil.copytree(f"{lone.data}.image", f"{lone.data}.spare")
    lone.pay("lost")
    lost = backup.await_stored(lone)
    roll_back(lone.cluster)
    until(lambda: len(backup.chains()) == 2, "a new chain")

    os.rename(f"{lone.data}.spare", f"{lone.data}.image")
    roll_back(lone.cluster)
    until(lambda: len(backup.chains()) == 3, "a third chain")
    assert lost in lone.await_alarm("ROLLED_BACK")


def try_a_start(member, backup):
    """Stops the member, takes an image of its disk, and starts it, until the backup has stored that."""
    member.pay("kept")
    backup.await_stored(member)
    member.stop()
    shutil.copytree(member.data, f"{member.data}.image")

    stored = backup.objects("log")
    member.start()
    until(lambda: backup.objects("log") != stored, "the start in the backup")
    await_guard(member)


@pytest.mark.parametrize("backup_process", ["keeps running", "restarts"])
def test_going_back_from_a_start_without_writes_is_no_rollback(lone, backup, backup_process):
    # With Consul's port, a member writes more at each start.
    lone.kill()
    lone.flags += ["--consul", reserve_address()]
    await_guard(lone.start())
    try_a_start(lone, backup)
    (abandoned,) = backup.chains()

    if backup_process == "restarts":
        backup.kill()
    roll_back(lone.cluster)
    if backup_process == "restarts":
        backup.follow(lone)
    until(lambda: len(backup.chains()) == 2, "a new chain")

    assert_serves(lone)
    lone.pay("later")
    backup.await_stored(lone, other_than=[abandoned])

    # A restore need not ask which history is meant.
    backup.kill()
    lone.destroy()
    lone.restore()
    lone.cluster.start().assert_paid("later")


@pytest.mark.parametrize("backup_process", ["keeps running", "restarts"])
@pytest.mark.parametrize("write", ["user", "lease"])
def test_going_back_from_a_write_without_a_revision_is_a_rollback(lone, backup, write, backup_process):
    try_a_start(lone, backup)
    revision = lone.status()["revision"]
    stored = backup.objects("log")
    if write == "user":
        lone.tenure("user", "add", "ada", "--no-password")
    else:
        request(f"http://{lone.endpoint}/v3/lease/grant", {"TTL": 3600})
    until(lambda: backup.objects("log") != stored, "the write in the backup")
    assert lone.status()["revision"] == revision

    if backup_process == "restarts":
        backup.kill()
    roll_back(lone.cluster)
    if backup_process == "restarts":
        backup.follow(lone)

    assert_holds_work(lone)


def test_a_lagging_writer_neither_hides_a_rollback_nor_damages_the_lost_chain(lone, backup):
    backup.await_log("is verified")
    second = lone.cluster.spare_backup(backup.data)
    second.follow(lone)
    second.await_log("continuing chain")
    backup.freeze()
    lone.kill()
    lone.start()
    take_images(lone.cluster)
    lone.pay("lost")
    lost = second.await_stored(lone)
    second.kill()

    roll_back(lone.cluster)
    backup.thaw()

    assert_holds_work(lone)
    backup.kill()
    lone.restore("--clone", "--chain", lost)
    assert lone.start().has_paid("lost")


@pytest.mark.parametrize("follows_hint", [True, False])
def test_the_alarm_of_a_lagging_backup_leads_to_the_one_that_has_more(lone, backup, follows_hint):
    lagging = lone.cluster.spare_backup()
    lagging.follow(lone)
    lagging.await_log("is verified")
    take_images(lone.cluster)
    lone.pay("early")
    lagging.await_stored(lone)
    lagging.kill()
    lone.pay("late")
    lost = backup.await_stored(lone)
    backup.kill()

    roll_back(lone.cluster)
    lagging.follow(lone)
    alarm = lone.await_alarm("ROLLED_BACK", f"First start the backup to {backup.data}")
    if not follows_hint:
        lagging.kill()
        lone.restore(*find(r"--chain \S+", alarm).split(), "--accept-loss", source=lagging.data)

    backup.follow(lone.start())
    lone.await_alarm("ROLLED_BACK" if follows_hint else "BACKUP_FORKED", f"--chain {lost}")


def test_begun_work_continues_while_deliveries_wait(lone, backup):
    attempt = {"key": "begun"}
    attempt["attempt"] = lone.call("idempotency:begin", **attempt, attempt_ttl_ms=HOUR_MS)["granted"]["attempt"]
    enqueue(lone)
    (job,) = receive(lone)
    enqueue(lone)
    lose_a_payment(lone.cluster)
    backup.follow(lone)
    alarm = lone.await_alarm("ROLLED_BACK")

    receipt = {"id": job["id"], "token": job["token"]}
    assert lone.call("queues:heartbeat", **receipt) and lone.call("queues:ack", receipts=[receipt])
    assert lone.call("idempotency:heartbeat", **attempt)
    assert lone.call("idempotency:complete", **attempt, result={"body": "paid"})
    assert lone.has_paid("old") and lone.has_paid("begun")
    assert lone.call("kv:put", key="setting", value="") and lone.call("sessions:create", ttl_ms=HOUR_MS)

    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(receive, lone, wait_ms=20_000)
        until(lambda: has_waiting_worker(lone), "the waiting worker")
        assert not receive(lone) and has_waiting_worker(lone)

        lone.tenure(*hinted(alarm, "backup accept-loss"))
        until(lambda: not has_waiting_worker(lone), "the end of the wait")
        assert waiting.result() or receive(lone)


def test_only_accepting_the_loss_ends_the_hold(lone, backup):
    lost = lose_a_payment(lone.cluster)
    backup.follow(lone, flags=["--name=offsite"])
    alarm = lone.await_alarm("ROLLED_BACK")
    backup.await_stored(lone, other_than=[lost])

    backup.kill()
    lone.tenure("backup", "forget", "offsite")
    drop_log(lone)
    lone.kill()
    assert_holds_work(lone.start())

    lone.tenure(*hinted(alarm, "backup accept-loss"))
    assert int(lone.status()["settle_remaining_ms"]) > 23 * HOUR_MS
    assert not lone.has_paid("lost")

    # The backup finds the same fork again when it starts.
    backup.follow(lone)
    backup.await_stored(lone, other_than=[lost])
    assert_serves(lone)
    lone.destroy()
    assert "--chain" in refusal(*lone.restore_command())


def test_accepting_the_loss_issues_no_token_or_number_again(cluster):
    first = cluster[0]

    def take():
        # After an accepted loss, locks wait for the default TTL.
        token = until(lambda: first.call("locks:acquire", name="report", ttl_ms=HOUR_MS).get("token"), "the lock")
        return int(token), int(first.call("sequences:next", name="invoice")["first"])

    take_images(cluster)
    lost_token, lost_number = take()
    cluster.backup.await_stored(first)
    roll_back(cluster)
    first.tenure(*hinted(first.await_alarm("ROLLED_BACK"), "backup accept-loss"))

    token, number = take()
    assert token > lost_token and number > lost_number
    for member in cluster:
        member.until(lambda member=member: int(member.status()["revision"]) >= token, "the same revision")


def test_after_an_accepted_loss_the_restore_of_an_old_file_leads_to_the_newest_history(lone, backup):
    file = lone.save()
    lost = lose_a_payment(lone.cluster)
    backup.follow(lone)
    lone.tenure(*hinted(lone.await_alarm("ROLLED_BACK"), "backup accept-loss"))
    lone.pay("later")
    newest = backup.await_stored(lone, other_than=[lost])
    backup.kill()

    lone.restore("--accept-loss", source=file)
    backup.follow(lone.start())

    # The newest history could as well be that of a clone, so the operator chooses.
    alarm = lone.await_alarm("BACKUP_FORKED", "--chain CHAIN ")
    assert newest in tenure(*hinted(alarm, "backup list"))

    lone.cluster.lose_all_machines()
    tenure(*hinted(alarm, "restore", CHAIN=newest, DIR=lone.data, NAME=lone.name), "--accept-loss")
    assert lone.start().has_paid("later")


def test_the_restore_of_a_file_from_old_disks_leads_to_the_lost_history(lone, backup):
    lost = lose_a_payment(lone.cluster)
    lone.call("kv:put", key="tick", value="")
    lone.restore("--accept-loss", source=lone.save())

    backup.follow(lone.start())

    assert f"--chain {lost} " in lone.await_alarm("BACKUP_FORKED")


def test_a_release_by_text_skips_a_key_that_may_have_run_in_the_lost_period(lone, backup):
    lose_a_payment(lone.cluster)
    backup.follow(lone)
    lone.tenure(*hinted(lone.await_alarm("ROLLED_BACK"), "backup accept-loss"))
    attempt = lone.begin("lost")["granted"]["attempt"]
    lone.call("idempotency:fail", key="lost", attempt=attempt, unknown=True, reason="refused")

    assert "decided 0 of 0" in lone.tenure("once", "reconcile-all", "release", "--contains=refused", "--yes")


def test_after_a_rollback_no_hint_chooses_a_drill_that_has_run_beside_production(lone, backup):
    drill = lone.cluster.spare(lone.name)
    drill.restore(source=lone.save())
    production = backup.await_stored(lone)
    drill_backup = lone.cluster.spare_backup(backup.data)
    drill_backup.follow(drill.start())
    drill_backup.await_log("is verified")

    take_images(lone.cluster)
    lone.pay("lost")
    backup.await_stored(lone, other_than=set(backup.chains()) - {production})
    backup.kill()
    drill.pay("drill")
    of_drill = drill_backup.await_stored(drill, other_than=[production])
    drill_backup.kill()
    roll_back(lone.cluster)

    backup.follow(lone)
    alarm = lone.await_alarm("ROLLED_BACK", f"--chain {production.split('/')[0]} ")
    backup.await_stored(lone, other_than=[production, of_drill])
    lone.cluster.lose_all_machines()

    choices = refusal(*hinted(alarm, "restore", DIR=lone.data, NAME=lone.name))
    assert find(r"--chain (\S+)  \(until [^;)]*\)", choices) == production
    assert find(r"--chain (\S+)  .*may have been a drill", choices) == of_drill
    assert "has kept running beside this one" in refusal(*lone.restore_command("--chain", of_drill))


def test_accepting_the_loss_makes_watchers_start_again(lone, backup):
    lose_a_payment(lone.cluster)
    backup.follow(lone)
    alarm = lone.await_alarm("ROLLED_BACK")

    create = json.dumps({"create_request": {"key": "a2V5"}}).encode()
    with urllib.request.urlopen(f"http://{lone.endpoint}/v3/watch", create, timeout=WAIT) as watch:
        assert json.loads(watch.readline())["result"]["created"]
        lone.tenure(*hinted(alarm, "backup accept-loss"))

        assert "compact_revision" in json.loads(watch.readline())["result"]


@pytest.mark.parametrize("kept", ["lost", "later"])
def test_a_longer_history_without_its_log_is_noticed_and_either_can_be_restored(lone, backup, kept):
    chains = {"lost": lose_a_payment(lone.cluster)}
    lone.pay("later")
    last_index = backup.chains()[chains["lost"]]
    while int(lone.status()["applied_index"]) <= last_index:
        assert lone.call("kv:put", key="tick", value="")
    drop_log(lone)

    backup.follow(lone)
    assert_holds_work(lone)
    chains["later"] = backup.await_stored(lone, other_than=[chains["lost"]])
    backup.kill()
    lone.destroy()

    error = refusal(*lone.restore_command())
    choice = find(f"--chain {chains[kept]}", error).split()
    lone.restore(*choice, find("--accept-loss", refusal(*lone.restore_command(*choice))), holds=True)
    lone.start().resume()
    assert [key for key in chains if lone.has_paid(key)] == [kept]

    backup.follow(lone)
    backup.await_stored(lone)
    assert_serves(lone)


def test_the_lost_history_does_not_expire_before_a_decision(lone, backup):
    lost = lose_a_payment(lone.cluster)
    backup.follow(lone, flags=["--base-interval=1s", "--retention=1s"])
    assert_holds_work(lone)

    seen = set()

    def has_expired_a_base():
        lone.call("kv:put", key="tick", value="")
        bases = set(backup.objects("bases"))
        seen.update(bases)
        return seen - bases

    until(has_expired_a_base)
    backup.kill()
    lone.restore("--clone", "--chain", lost)
    assert lone.start().has_paid("lost")


def test_a_backup_that_may_not_report_keeps_backing_up_and_says_so(lone, backup):
    lost = lose_a_payment(lone.cluster)
    password = "--password-file", lone.write("password", "secret")
    lone.tenure("role", "add", "backup")
    lone.tenure("role", "grant", "backup", "read", "backups")
    lone.tenure("user", "add", "backup", "--role=backup", *password)
    lone.tenure("user", "add", "root", *password)
    lone.tenure("access", "enable")
    as_root, as_backup = (("--user", name, *password) for name in ("root", "backup"))

    def await_status(alarm):
        until(lambda: alarm in lone.tenure(*as_root, "status", "-o", "json"), alarm)
        return lone.tenure(*as_root, "status")

    backup.follow(lone, flags=as_backup)
    backup.await_log("no alarm watches this backup")
    backup.await_log("is verified")
    assert set(backup.chains()) > {lost}
    assert "ROLLED_BACK" not in lone.tenure(*as_root, "status", "-o", "json")
    lone.tenure(*as_root, "once", "first", "--", "true")

    lone.tenure(*as_root, *hinted(backup.log(), "role grant", ROLE="backup"))
    accept = hinted(await_status("ROLLED_BACK"), "backup accept-loss")
    assert run("--endpoints", lone.endpoint, *as_backup, *accept).returncode == DENIED
    lone.tenure(*as_root, *accept)
    lone.tenure(*as_root, "once", "second", "--", "true")


@pytest.mark.parametrize("origin", ["disk clone", "restore"])
def test_the_chain_of_a_copy_only_warns_production(lone, backup, origin):
    copy = lone.cluster.spare(lone.name)
    if origin == "restore":
        copy.restore(source=lone.save())
    else:
        take_images(lone.cluster)
        os.rename(f"{lone.data}.image", copy.data)
    lone.pay("production")
    production = backup.await_stored(lone)

    copy.start().pay("drill")
    backup.follow(copy)
    backup.await_stored(copy, other_than=[production])
    assert ("ROLLED_BACK" in copy.alarms()) == (origin == "disk clone")

    # A later restart of production does not explain the difference.
    lone.kill()
    backup.follow(lone.start())
    alarm = lone.await_alarm("BACKUP_FORKED")
    assert "tenure restore" not in alarm
    assert not lone.has_paid("drill")
    revision = lone.status()["revision"]
    lone.tenure(*hinted(alarm, "backup accept-loss"))
    assert lone.status()["revision"] == revision
    assert_serves(lone)


def test_a_wrong_address_holds_neither_cluster(lone, backup):
    with Cluster(Listed, size=1) as other:
        other.kill()
        backup.follow(*other.start_members())
        other[0].await_alarm("BACKUP_FAILED")
        assert_serves(other[0])

    lone.pay("later")
    backup.follow(lone)
    backup.await_stored(lone)
    assert_serves(lone)


def test_a_lagging_member_is_not_a_rollback(cluster):
    first, _, lagging = cluster
    lagging.kill()
    first.pay("later")
    cluster.backup.await_stored(first)
    cluster.kill()

    lagging.start(wait=False).until(lagging.status, "its port")
    cluster.backup.follow(lagging)
    cluster.backup.await_log("WARN")
    cluster.start_members().pay("last")
    cluster.backup.await_stored(lagging)
    assert_serves(lagging)


def test_a_restart_during_a_gap_in_the_backup_is_not_a_rollback(lone, backup):
    backup.kill()
    lone.kill()
    lone.start().pay("later")
    drop_log(lone)

    backup.follow(lone)
    backup.await_stored(lone)
    assert len(backup.chains()) == 2
    assert_serves(lone)
    backup.kill()
    lone.restore()
    assert lone.start().has_paid("later")
