"""An operator does what a restore, its errors and its alarms print.

The other files follow the hints of their own subjects: `ROLLED_BACK` and `BACKUP_FORKED` in
test_rollback.py, `RESULTS_MISSING` in test_damage.py, `FIRST_START` and `PEER` in test_majority.py,
and `OLD_CLUSTER` and retired members in test_old_cluster.py. test_hold.py has `RESTORED`, and
tests/faults/store `tenure store claim`.
"""

import json
import os
import pathlib
import shutil

import pytest
from tenure import Client, InFlightError, Undecided

from clusters import Cluster, Etcd, Joined, Listed, ZooKeeper, find, hinted, refusal, run, tenure
from images import await_guard, take_images
from launch import until


def start_as_printed(member, printed):
    command = hinted(printed, "serve")
    member.arguments = lambda: [*command, "--listen", member.endpoint, "--peer-listen", member.peer]
    return member.start(wait=False)


@pytest.mark.parametrize("way", [Listed, Joined, Etcd, ZooKeeper])
def test_the_restore_in_not_founded_brings_the_cluster_back(way):
    with Cluster(way, reads_directory=way is Listed) as cluster:
        cluster.pay("old")
        cluster.lose_all_disks()
        for member in cluster:
            member.start(wait=False)
        alarm = cluster[0].await_alarm("NOT_FOUNDED", "tenure restore")

        if "give all of them the same --cluster" in alarm:
            for member in cluster:
                member.destroy()
                member.is_listed, member.flags = True, []
        cluster.backup.kill()
        cluster[0].destroy()
        tenure(*hinted(alarm, "restore", BACKUP=cluster.backup.data))
        cluster.start_members().assert_paid("old")


def test_a_copy_under_a_new_name_grows_with_the_printed_commands(cluster):
    first, second, third = cluster
    cluster.lose_all_machines()
    first.name = "r1"
    printed = first.restore()
    alarm = start_as_printed(first, printed).await_alarm("AWAITING_MEMBERS")

    second.join(first, hint=printed)
    third.join(first, hint=alarm)
    cluster.assert_paid("old")


def test_members_that_have_joined_start_with_the_printed_list():
    with Cluster(Joined) as cluster:
        cluster.pay("old")
        cluster.lose_all_machines()
        printed = cluster[1].restore()
        assert "the same --cluster" in cluster[1].start(wait=False).await_failure()
        # A copy that has run alone would ignore the list.
        assert "tenure serve" not in printed

        for member in cluster:
            member.flags = find(r"--cluster \S+", printed).replace("'", "").split()
        cluster.start_members().assert_paid("old")


def test_zookeeper_names_the_directory_for_a_misplaced_copy():
    with Cluster(ZooKeeper) as cluster:
        first, scratch = cluster[0], cluster.spare("n1")
        cluster.pay("old")
        cluster.lose_all_machines()
        scratch.restore()
        files = [shutil.move(it, first.directory) for it in pathlib.Path(scratch.data).iterdir()]

        directory = find(r"belong in (\S+):", first.start(wait=False).await_failure())
        for file in files:
            shutil.move(file, scratch.data)
        tenure("restore", cluster.backup.data, "--data-dir", directory, "--name=n1", "--replace")
        cluster.start_members().assert_paid("old")


def test_the_status_of_the_last_member_leads_to_a_new_cluster(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    last = cluster[0]
    for member in cluster[1:]:
        member.destroy()
    until(lambda: not last.status().get("has_majority"), "the loss of the majority")
    done = run("--endpoints", last.endpoint, "status")
    status = done.stdout + done.stderr

    tenure(*hinted(status, "backup save"))
    last.kill()
    start_as_printed(last, tenure(*hinted(status, "restore last")))
    last.tenure(*hinted(last.await_alarm("AWAITING_MEMBERS"), "member expect", N=1))
    assert last.has_paid("old")


def test_the_status_of_an_old_disk_leads_to_the_newer_backup(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    last = cluster[0]
    await_guard(last)
    cluster.backup.await_stored(last)
    take_images(cluster)
    cluster.pay("later")
    cluster.lose_all_machines()
    os.rename(f"{last.data}.image", last.data)

    last.start(wait=False).until(last.status, "its port")
    hint = run("--endpoints", last.endpoint, "status").stderr
    (chain,) = json.loads(tenure(*hinted(hint, "backup list"), "-o", "json"))
    assert chain["until"] > find(r"ends before (\S+Z)", hint)

    last.kill()
    start_as_printed(last, tenure(*hinted(hint, "restore")))
    last.tenure(*hinted(last.await_alarm("AWAITING_MEMBERS"), "member expect", N=1))
    assert last.has_paid("later")


def test_the_restore_of_an_older_file_leads_to_the_newer_backup(lone, backup):
    await_guard(lone)
    file = lone.save()
    lone.pay("later")
    lone.cluster.lose_all_machines()

    warning = run(*lone.restore_command(source=file)).stderr
    (chain,) = json.loads(tenure(*hinted(warning, "backup list"), "-o", "json"))
    assert chain["until"] > find(r"ends after (\S+Z)", warning)

    # The operator overlooks that warning.
    backup.follow(lone.start())
    alarm = lone.await_alarm("BACKUP_FORKED")
    lone.cluster.lose_all_machines()
    restore = hinted(alarm, "restore", DIR=lone.data, NAME=lone.name)
    tenure(*restore, find("--accept-loss", refusal(*restore)))
    assert lone.start().has_paid("later")


def test_a_forked_member_with_an_old_disk_leads_to_the_newer_backup(cluster):
    first, second, newer = cluster
    take_images([first, second])
    cluster.pay("before its image")
    cluster.backup.await_stored(newer)
    newer.kill()
    first.pay("later")
    cluster.backup.await_stored(first)
    cluster.backup.kill()

    for member in first, second:
        member.destroy()
        os.rename(f"{member.data}.image", member.data)
    second.start(wait=False)
    first.start().until(lambda: first.call("kv:put", key="tick", value=""), "a write")
    newer.start(wait=False)
    alarm = first.await_alarm("FORKED", "If a continuous backup has later writes")

    (chain,) = json.loads(tenure(*hinted(alarm, "backup list"), cluster.backup.data, "-o", "json"))
    for member in cluster:
        member.destroy()
    first.restore("--chain", chain["chain"])
    cluster.start_members().assert_paid("later")


@pytest.mark.parametrize("has_old_secret", [True, False])
def test_clients_connect_with_the_old_secret_or_with_new_certificates(lone, has_old_secret, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tenure("certs", "client", "admin", "--data-dir", lone.data)
    copy = lone.cluster.spare("r1")
    printed = copy.restore(source=lone.save())
    lone.kill()
    lone.cluster.secret.write_text(tenure("member", "secret"))

    copy.flags += ["--auto-tls", "--client-cert-auth"]
    if has_old_secret:
        copy.flags += find(r"--cluster-secret-file \S+secret", printed).replace("DIR", lone.data).split()
    copy.start(wait=False).await_log("serving on")
    if not has_old_secret:
        for file in tmp_path.iterdir():
            file.unlink()
        tenure(*hinted(printed, "certs client", NAME="admin"), "--data-dir", copy.data)
        (tmp_path / "ca.crt").write_text(tenure(*hinted(printed, "certs ca"), "--data-dir", copy.data))
    copy.tenure("member", "list", "--cacert=ca.crt", "--cert=admin.crt", "--key=admin.key")


def test_going_back_needs_a_clone_or_accept_loss_and_is_not_a_rollback(lone, backup):
    earlier = "--until", lone.status()["revision"]
    lone.pay("later")
    backup.await_stored(lone)
    backup.kill()
    lone.destroy()

    error = refusal(*lone.restore_command(*earlier))
    for flag in "--clone", "--accept-loss":
        lone.restore(*earlier, find(flag, error))
        lone.start()
        if flag == "--clone":
            lone.resume()
        assert lone.has_paid("old") and not lone.has_paid("later")

    backup.follow(lone)
    backup.await_stored(lone)
    lone.await_healthy()


def test_a_revision_beyond_the_backup_is_corrected_to_a_time(lone, backup):
    backup.kill()
    lone.destroy()
    error = refusal(*lone.restore_command("--clone", "--until=20300131"))
    lone.restore("--clone", "--until", "2999" + find(r"like \d{4}(\S+Z)", error))
    assert lone.start().has_paid("old")


def test_a_backup_that_is_ahead_of_the_clock_needs_a_revision(lone):
    lone.restore("--revision", 2**52, source=lone.save())
    file = lone.start().save()
    lone.destroy()

    error = refusal(*lone.restore_command(source=file))
    lone.restore(find("--revision", error), int(find(r"is at (\d+)", error)) + 1000, source=file)
    assert lone.start().has_paid("old")


def test_one_of_two_clusters_in_a_location_is_chosen_by_its_id(lone, backup):
    backup.kill()
    with Cluster(Listed, size=1) as other:
        other.lose_all_machines()
        shutil.copytree(other.backup.data, backup.data, dirs_exist_ok=True)
    cluster_id = f"{int(lone.status()['cluster_id']):016x}"
    lone.destroy()

    error = refusal(*lone.restore_command())
    assert cluster_id in tenure(*hinted(error, "backup list"), backup.data)
    lone.restore(find("--chain", error), find(cluster_id, error))
    assert lone.start().has_paid("old")


def test_the_status_says_while_settle_holds_work_back(lone):
    lone.restore(source=lone.save())
    lone.start().await_healthy()

    with Client(lone.endpoint) as client:

        def pay():
            return client.once("new", lambda _: "paid", scope="charge", settle=lambda _: Undecided())

        with pytest.raises(InFlightError):
            pay()
        alarm = lone.await_alarm("SETTLING")
        assert "WARNING" in lone.tenure("status")

        lone.tenure(*hinted(alarm, "backup settle-period"))
        assert pay().ran
    lone.await_healthy()
