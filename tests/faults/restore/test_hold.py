"""A restored cluster, and an empty one in place of a lost one, begin no work until an operator says so."""

import json
import pathlib
import shutil

import pytest

from clusters import Cluster, Listed, hinted, refusal, run, tenure
from images import lose_a_payment, receive
from launch import until


def sell(member, order):
    return member.call("reservations:reserve", pool="hall", quantity=1, key=f"order-{order}", confirm=True)


def test_the_printed_commands_sell_no_seat_twice(cluster):
    first, second, third = cluster
    first.tenure("pool", "create", "hall", "3")
    first.tenure("counter", "set", "invoices", "1")
    assert sell(first, 1)
    file = first.save()
    assert sell(first, 2)
    cluster.lose_all_machines()

    printed = first.restore("--accept-loss", source=file, holds=True)
    cluster.start_members()

    assert "pools: `hall`" in printed and "counters: `invoices`" in printed
    cluster.assert_paid("old")
    assert not (sell(second, 3) or second.begin("new") or second.call("counters:add", name="invoices", delta=1))

    for _ in range(2):
        second.tenure(*hinted(printed, "pool take", POOL="hall", UNITS="1", KEY="order-2"))
    second.tenure(*hinted(printed, "counter set", COUNTER="invoices", VALUE="2"))
    assert "RESTORED" in third.alarms()
    third.resume()

    assert [bool(sell(first, order)) for order in (2, 3, 4)] == [True, True, False]
    assert first.tenure("counter", "add", "invoices") == "3\n"
    assert "nothing to resume" in first.tenure("backup", "resume")


def test_a_job_that_ran_at_the_end_of_the_backup_is_deleted_without_its_cleanup(lone):
    lone.tenure("queue", "configure", "mails", "--cleanup", "refunds")
    job = lone.tenure("queue", "put", "mails", "to=ada", "--key", "ada").strip()
    assert receive(lone)
    delete = "--endpoints", lone.endpoint, "job", "delete", job
    assert "job cancel" in refusal(*delete, "--force")

    lone.restore("--accept-loss", source=lone.save(), holds=True)
    lone.start().await_alarm("RESTORED")
    tenure(*hinted(refusal(*delete), "job delete"))
    lone.resume()

    lone.tenure("queue", "put", "mails", "to=ada", "--key", "ada")
    assert not receive(lone)
    assert not lone.call("queues:receive", queues=["refunds"], wait_ms=0).get("jobs")


def test_a_deletion_that_finds_no_job_fails_until_the_resume(lone):
    lone.tenure("queue", "configure", "mails", "--cleanup", "refunds")
    lone.tenure("queue", "put", "mails", "to=ada", "--key", "ada", "--ttl", "1ms")
    until(lambda: "ada" in lone.tenure("queue", "jobs", "refunds"), "the cleanup")
    lone.restore("--accept-loss", source=lone.save(), holds=True)
    lone.start().await_alarm("RESTORED")

    by_key = "job", "delete", "--queue", "refunds", "--key", "ada", "--force"
    lone.tenure(*by_key)
    assert "nothing is deleted" in refusal("--endpoints", lone.endpoint, *by_key)
    lone.resume()

    assert not lone.call("queues:receive", queues=["refunds"], wait_ms=0).get("jobs")
    assert "there was none" in lone.tenure(*by_key)


def test_a_job_that_ran_when_the_disks_were_copied_is_deleted(lone, backup):
    job = lone.tenure("queue", "put", "mails", "to=ada", "--key", "ada").strip()
    assert receive(lone)
    lose_a_payment(lone.cluster)
    backup.follow(lone)
    lone.await_alarm("ROLLED_BACK")

    lone.tenure("job", "delete", job, "--force")
    lone.tenure("backup", "accept-loss")

    lone.tenure("queue", "put", "mails", "to=ada", "--key", "ada")
    assert not receive(lone)


def test_a_file_that_is_saved_after_a_rollback_keeps_the_hold(lone, backup):
    lose_a_payment(lone.cluster)
    backup.follow(lone)
    lone.await_alarm("ROLLED_BACK")
    file = lone.save()
    backup.kill()
    lone.destroy()

    assert "without --no-hold" in refusal(*lone.restore_command(source=file))
    assert "ROLLED_BACK" in lone.restore(source=file, holds=True)


def test_a_resume_accepts_no_fork(lone, backup):
    file = lone.save()
    lone.pay("lost")
    backup.await_stored(lone)

    lone.restore(source=file, holds=True)
    lone.start().await_alarm("BACKUP_FORKED")
    lone.resume()

    assert "BACKUP_FORKED" in lone.alarms() and "RESTORED" not in lone.alarms()


def start_empty(member):
    """Replaces the member by one that has lost its disk, and knows of no backup."""
    member.destroy()
    member.cluster.location = str(pathlib.Path(member.directory, "no-backup"))
    pathlib.Path(member.cluster.location).mkdir()
    return member.start()


def test_an_empty_cluster_in_place_of_the_followed_one_waits_for_a_restore(lone, backup):
    backup.await_log("is verified")

    alarm = start_empty(lone).await_alarm("ROLLED_BACK", "has started empty")
    assert not lone.begin("old")

    lone.destroy()
    tenure(*hinted(alarm, "restore", DIR=lone.data, NAME=lone.name))
    lone.start().resume()
    assert lone.has_paid("old")
    backup.await_stored(lone)


def test_a_second_empty_cluster_waits_too(lone, backup):
    backup.await_log("is verified")
    start_empty(lone).await_alarm("BACKUP_FAILED", "belongs to cluster")

    lone.destroy()
    lone.start().await_alarm("ROLLED_BACK", "has started empty")

    assert not lone.begin("old")


def test_starting_afresh_keeps_the_old_backup(lone, backup):
    backup.await_log("is verified")
    alarm = start_empty(lone).await_alarm("ROLLED_BACK", "has started empty")
    chains = backup.chains()

    assert "stays as it is" in lone.tenure(*hinted(alarm, "backup accept-loss"))
    lone.pay("new")

    lone.await_alarm("BACKUP_FAILED", "belongs to cluster")
    assert "ROLLED_BACK" not in lone.alarms() and backup.chains() == chains


def test_an_older_cluster_at_the_same_endpoints_keeps_serving(lone, backup):
    with Cluster(Listed, size=1) as other:
        other[0].kill()
        lone.pay("later")
        backup.await_stored(lone)
        backup.await_log("is verified")
        lone.destroy()
        shutil.copytree(other[0].data, lone.data)
        shutil.copy(other.secret, lone.cluster.secret)

    lone.start().await_alarm("BACKUP_FAILED", "belongs to cluster")

    lone.pay("new")
    assert "ROLLED_BACK" not in lone.alarms()


@pytest.mark.parametrize("old_format", ["tenure", "etcd"])
def test_a_nightly_save_does_not_replace_the_backup_of_a_lost_cluster(lone, old_format):
    file = pathlib.Path(lone.directory, "nightly")
    for _ in range(2):
        lone.tenure("backup", "save", file, "--format", old_format)
    saved = file.read_bytes()
    start_empty(lone)

    for new_format in "tenure", "etcd":
        error = refusal("--endpoints", lone.endpoint, "backup", "save", file, "--format", new_format)
        assert "another cluster" in error and file.read_bytes() == saved

    file.rename(file.with_name("moved"))
    assert json.loads(lone.tenure("backup", "save", file, "-o", "json"))["records"] == "0"


@pytest.mark.parametrize("kind", ["file", "continuous"])
def test_a_revoked_certificate_stays_revoked_at_every_member(kind, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    cluster = Cluster(Listed)
    for member in cluster:
        member.flags = ["--auto-tls"]

    def is_let_in(member, name):
        flags = ["--cacert=ca.crt", f"--cert={name}.crt", f"--key={name}.key", "--command-timeout=2s"]
        return run("--endpoints", f"https://{member.endpoint}", *flags, "get", "tick").returncode in (0, 19)

    with cluster:
        first = cluster[0]
        for name in "ann", "eve":
            tenure("certs", "client", name, "--data-dir", first.data)
        cluster.backup.await_log("is verified")
        for member in cluster:
            tenure("certs", "revoke", "eve.crt", "--data-dir", member.data)
        until(lambda: cluster.backup.objects("revoked"), "the list in the backup")
        source = first.save() if kind == "file" else None
        cluster.lose_all_machines()

        first.restore("--accept-loss", source=source)
        cluster.start_members()

        for member in cluster:
            until(lambda member=member: pathlib.Path(member.data, "revoked.crl").exists(), "its list")
            assert is_let_in(member, "ann") and not is_let_in(member, "eve"), member.name
