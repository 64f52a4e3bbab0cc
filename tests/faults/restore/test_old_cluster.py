"""Members of the old cluster return after a restore."""

import os

import pytest

from clusters import find, hinted, refusal, run


def restore_first_member(cluster, *flags):
    """After a power cut, the operator restores one machine, and starts it without `--cluster`."""
    copy = cluster[0]
    file = copy.save()
    cluster.backup.kill()
    cluster.kill()
    copy.restore(*flags, source=file)
    copy.is_listed = False
    return copy.start(wait=False)


@pytest.fixture
def copy(cluster):
    """A waiting copy. The two old members have returned, and taken the payment `newer`."""
    copy = restore_first_member(cluster)
    copy.await_alarm("AWAITING_MEMBERS")
    for member in cluster[1:]:
        member.start(wait=False)
    cluster[1].pay("newer")
    copy.await_alarm("OLD_CLUSTER")
    return copy


def test_the_status_shows_both_and_the_old_cluster_can_be_kept(cluster, copy):
    status = run("--endpoints", cluster[1].endpoint, "status").stdout
    assert "WRITES REFUSED" not in find(r"(?m)^cluster .*", status)
    assert copy.endpoint in find("DANGER.*RESTORED COPY", status)
    status = run("--endpoints", f"{copy.endpoint},{cluster[1].endpoint}", "status").stdout
    assert "DANGER" in status

    copy.destroy()
    copy.is_listed = True
    cluster.start_members().assert_paid("newer")


def test_a_complete_copy_retires_the_old_cluster_only_with_accept_loss(cluster, copy):
    for name in "r2", "r3":
        cluster.spare(name).join(copy)
    copy.assert_refuses("OLD_CLUSTER")
    assert "--accept-loss" in refusal("--endpoints", copy.endpoint, "member", "expect", 3)
    assert cluster[1].has_paid("newer")

    copy.tenure(*hinted(copy.await_alarm("OLD_CLUSTER"), "member expect"))
    assert copy.has_paid("old") and not copy.has_paid("newer")
    for member in cluster[1:]:
        assert "retired" in member.await_failure()


def test_the_copy_remembers_an_old_cluster_that_is_gone_again(cluster, copy):
    cluster.kill()
    copy.start(wait=False).assert_refuses("OLD_CLUSTER")
    expect = "--endpoints", copy.endpoint, "member", "expect", 1
    assert run(*expect, find("--accept-loss", refusal(*expect))).returncode == 0
    assert copy.has_paid("old")


def test_one_old_member_does_not_stop_the_copy_and_its_machine_can_be_reused(cluster):
    copy, old = restore_first_member(cluster), cluster[1]
    alarm = copy.await_alarm("AWAITING_MEMBERS")
    old.start(wait=False).await_alarm("PEER")
    copy.tenure(*hinted(alarm, "member expect", N=1))
    assert "retired" in old.await_failure()

    assert "tenure member add" in old.start(wait=False).await_failure()
    old.destroy()
    old.join(copy)
    assert old.has_paid("old")


def test_the_newer_writes_of_one_old_member_can_be_saved(cluster, tmp_path):
    copy, gone, old = cluster
    file = copy.save()
    cluster.pay("newer")
    gone.destroy()
    copy.restore(source=file)
    alarm = copy.start(wait=False).await_alarm("PEER", "has run")
    # The advice must not depend on which of the two has dialled last.
    old.await_log("tenure backup save --stale")

    old.tenure(*hinted(alarm, "backup save", FILE=tmp_path / "last"))
    old.destroy()
    copy.restore(source=tmp_path / "last")
    cluster.start_members().assert_paid("newer")


def test_a_retirement_can_be_undone(cluster):
    copy = restore_first_member(cluster, "--members=1").start()
    for member in cluster[1:]:
        member.start(wait=False).await_failure()

    copy.destroy()
    for member in cluster[1:]:
        file = find(r"delete the file `(\w+)`", member.start(wait=False).await_failure())
        os.remove(f"{member.data}/{file}")
    copy.is_listed = True
    cluster.start_members().assert_paid("old")


def test_a_listed_copy_gives_way_to_a_cluster_that_serves(cluster):
    copy = cluster[0]
    copy.restore(source=copy.save())
    cluster[1].pay("newer")
    copy.start(wait=False).await_alarm("PEER", "has run")
    assert cluster[1].has_paid("newer")

    copy.destroy()
    cluster.start_members().assert_paid("newer")
