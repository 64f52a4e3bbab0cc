"""All three machines are lost, and only two can be replaced today."""

import pathlib

import pytest

from clusters import Cluster, Etcd, Listed, find, refusal

FLAG = "--bootstrap-with-majority"


def start_with_majority(members):
    """Starts the members as usual, and then with the flag that their alarm names."""
    for member in members:
        member.start(wait=False)
    members[0].assert_refuses("FIRST_START")
    flag = find(FLAG, members[0].await_alarm("FIRST_START"))
    assert flag in refusal("--endpoints", members[0].endpoint, "member", "expect", 2)

    for member in members:
        member.kill()
        member.flags.append(flag)
    for wait in False, True:
        for member in members:
            member.start(wait)
    for member in members:
        member.flags.remove(flag)


def await_time_for_an_election(member):
    """A majority first listens for other members for 3 s."""
    member.until(lambda: int(member.status().get("uptime_ms", 0)) > 7000, "the time for an election")


@pytest.mark.parametrize("copies", [1, 2, 3])
def test_a_majority_serves_on_request_and_the_late_member_joins(cluster, copies):
    file = cluster[0].save()
    cluster.lose_all_disks()
    for member in cluster[:copies]:
        member.restore(source=file)

    start_with_majority(cluster[:2])
    cluster[0].pay("new")
    cluster.start_members()
    cluster.assert_paid("old")
    cluster.assert_paid("new")


def test_a_late_copy_from_the_backup_of_the_new_cluster_joins(cluster):
    first, second, late = cluster
    file = first.save()
    cluster.lose_all_machines()
    first.restore(source=file)
    start_with_majority([first, second])

    first.pay("new")
    late.restore(source=first.save("new"))
    cluster.start_members().assert_paid("new")


@pytest.mark.parametrize("kept", ["serving", "newer"])
def test_a_late_copy_that_is_newer_keeps_its_files(cluster, kept):
    first, second, late = cluster
    older = first.save("older")
    first.pay("newer")
    newer = first.save("newer")
    cluster.lose_all_machines()
    # The time of the restore does not say which copy is newer.
    late.restore(source=newer)
    first.restore(source=older)

    start_with_majority([first, second])
    first.pay("serving")
    late.start(wait=False)
    for member in first, late:
        member.await_alarm("PEER", "a newer backup")
    assert not late.is_ready() and not list(pathlib.Path(late.data).glob("set-aside-*"))

    late.destroy()
    if kept == "newer":
        second.destroy()
        first.restore(source=newer)
    cluster.start_members().assert_paid(kept)


def test_a_majority_does_not_override_an_old_member_that_responds(cluster):
    first, second, old = cluster
    file = first.save()
    cluster.pay("newer")
    second.destroy()
    first.restore(source=file)

    first.flags.append(FLAG)
    first.start(wait=False).await_alarm("PEER", "`n3` has run")
    second.restore(source=file)
    second.flags.append(FLAG)
    second.start(wait=False)
    await_time_for_an_election(first)
    first.assert_refuses("PEER")
    assert old.running

    old.destroy()
    cluster.start_members().assert_paid("old")


def test_a_majority_remembers_an_old_cluster_that_served_before_its_restart(cluster):
    first, second, _ = cluster
    file = first.save()
    first.restore(source=file)
    second.pay("newer")
    first.start(wait=False).await_alarm("OLD_CLUSTER")
    witnesses = pathlib.Path(first.data, "old-cluster")
    first.until(lambda: witnesses.exists() and len(witnesses.read_text().splitlines()) == 2, "both old members")
    cluster.kill()

    # This later copy wins, although it has never seen the old cluster.
    second.restore(source=file)
    for member in first, second:
        member.flags.append(FLAG)
        member.start(wait=False)
    second.assert_refuses("OLD_CLUSTER")

    second.tenure("member", "expect", 2, "--accept-loss")
    assert second.has_paid("old")
    first.until(lambda: not witnesses.exists(), "the removal of the file")


def test_the_majority_rule_of_etcd_does_not_apply_to_a_copy():
    with Cluster(Etcd) as cluster:
        file = cluster[0].save()
        cluster.lose_all_disks()
        cluster[0].restore(source=file)
        for member in cluster[:2]:
            member.start(wait=False)
        await_time_for_an_election(cluster[1])
        cluster[0].assert_refuses("FIRST_START")


def test_an_empty_majority_still_founds_nothing_beside_a_backup():
    with Cluster(Listed) as cluster:
        cluster.lose_all_disks()
        for member in cluster[:2]:
            member.flags.append(FLAG)
            member.start(wait=False)
        cluster[0].assert_refuses("NOT_FOUNDED")
