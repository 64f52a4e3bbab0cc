"""All disks are lost. However the members start, exactly one cluster returns, with the old data.

The steps are those of docs/operating/restore.md.
"""

import shutil

import pytest

from clusters import Cluster, Consul, Etcd, Joined, Listed, ZooKeeper
from launch import WAIT, until


@pytest.mark.parametrize("copies", [3, 1])
@pytest.mark.parametrize("way", [Listed, Etcd, ZooKeeper, Consul])
def test_members_that_find_each_other_return_as_one_cluster(way, copies):
    with Cluster(way, reads_directory=copies == 1) as cluster:
        cluster.pay("old")
        cluster.lose_all_disks()
        for member in cluster:
            member.start(wait=False)
        for member in cluster:
            member.await_log("tenure restore")
            member.assert_refuses("NOT_FOUNDED")

        cluster.backup.kill()
        for member in cluster[:copies]:
            member.restore()
        cluster.start_members()
        cluster.assert_paid("old")
        cluster.pay("new")


def test_members_that_have_joined_return_as_one_cluster():
    with Cluster(Joined) as cluster:
        first, *others = cluster
        cluster.pay("old")
        cluster.lose_all_disks()
        for member in cluster:
            member.start(wait=False)
        first.await_log("tenure restore")
        first.assert_refuses("NOT_FOUNDED")

        cluster.backup.kill()
        for member in cluster:
            member.restore()
        first.start(wait=False)
        for member in others:
            assert member.start(wait=False).process.wait(WAIT) != 0
            assert "tenure member add" in member.log(member.log_start)
            # An operator who only drops the refused flag gets no second cluster.
            member.flags = []
            member.start(wait=False).assert_refuses("AWAITING_MEMBERS")
        for member in others:
            first.assert_refuses("AWAITING_MEMBERS")
            member.destroy()
            member.join(first)
        cluster.start_members()
        cluster.assert_paid("old")
        cluster.pay("new")


# Members of `tenure etcd` never rejoin.
@pytest.mark.parametrize("way", [Listed, Joined, ZooKeeper, Consul])
def test_a_restart_and_a_rejoin_do_not_need_the_backup(way):
    with Cluster(way) as cluster:
        cluster.pay("old")
        cluster.backup.kill()
        cluster.kill()
        cluster.start_members()
        cluster[2].destroy()
        cluster.start_members()
        cluster.assert_paid("old")


def test_waiting_members_start_afresh_once_the_location_is_empty():
    with Cluster(Listed) as cluster:
        cluster.pay("old")
        cluster.lose_all_disks()
        cluster.backup.kill()
        shutil.rmtree(cluster.backup.data)
        for member in cluster:
            member.start(wait=False)
        cluster[0].assert_refuses("NOT_FOUNDED")
        cluster.start()
        assert "replay" not in until(lambda: cluster[0].begin("old"))


def test_a_first_start_does_not_need_the_user_of_the_backup():
    cluster = Cluster(Listed)
    cluster.backup.flags += ["--user", "backup", "--password-file", cluster[0].write("password", "secret")]
    with cluster:
        cluster.pay("new")
