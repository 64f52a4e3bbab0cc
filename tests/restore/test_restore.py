"""All disks are lost. However the members start, exactly one cluster returns, with the old data.

The steps are those of docs/operating/restore.md.
"""

import json
import pathlib
import re
import shutil
import subprocess
import urllib.error
import urllib.request

import pytest

import launch
from launch import TENURE, WAIT, environment, until


def tenure(*words):
    done = subprocess.run([TENURE, *words], capture_output=True, text=True, env=environment(), timeout=2 * WAIT)
    assert done.returncode == 0, f"tenure {words}: {done.stdout}{done.stderr}"
    return done.stdout


def request(url, body=None, method=None):
    """The status and the text of the response."""
    data, headers = body and json.dumps(body).encode(), {"content-type": "application/json"}
    try:
        response = urllib.request.urlopen(urllib.request.Request(url, data, headers, method=method), timeout=WAIT)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, response.read().decode()


class Member(launch.Member):
    """Each subclass is one way to start."""

    RESTORE_FLAGS = []

    def __init__(self, cluster, name):
        super().__init__(name=name, stable=True)
        self.cluster, self.data = cluster, f"{self.directory}/tenure"

    def command(self):
        variables = f"TENURE_BACKUP={self.cluster.location}", f"TENURE_CLUSTER_SECRET_FILE={self.cluster.secret}"
        return ["env", *variables, TENURE, *self.arguments()]

    def arguments(self):
        return super().command()[1:]

    def write(self, name, text):
        file = pathlib.Path(self.directory, name)
        file.write_text(text)
        return file

    def call(self, name, **fields):
        status, text = request(f"http://{self.endpoint}/v1/{name}", fields)
        return json.loads(text) if status == 200 else {}

    def begin(self, key):
        return self.call("idempotency:begin", key=key)

    def is_ready(self):
        return request(f"http://{self.endpoint}/readyz")[0] == 200

    def voters(self):
        members = json.loads(self.read("v1/members"))["members"]
        return {it["id"] for it in members if it["role"].lower() == "voter" and it.get("started")}

    def await_log(self, text):
        self.until(lambda: text in self.log(self.log_start), f"`{text}` in the log of {self.name}")

    def assert_refuses(self, alarm):
        # The series is missing until the member has first assessed its health.
        self.until(lambda: "tenure_health_problems" in self.read("metrics"), "the first assessment")
        self.until(lambda: self.metric(f'health_problems{{kind="{alarm}"}}'), alarm)
        assert not self.begin("new") and not self.is_ready()
        self.read("livez")

    def destroy(self):
        self.kill()
        shutil.rmtree(self.data, ignore_errors=True)

    def restore(self):
        self.destroy()
        flags = "--data-dir", self.data, "--name", self.name, "--replace", *self.RESTORE_FLAGS
        tenure("restore", self.cluster.backup.data, *flags)


class Listed(Member):
    def arguments(self):
        return [*super().arguments(), "--cluster", ",".join(f"{it.name}={it.peer}" for it in self.cluster)]


class Joined(Member):
    def join(self, first):
        printed = tenure("--endpoints", first.endpoint, "member", "add", self.name, "--peer", self.peer)
        self.flags = ["--join", re.search(r"--join (\S+)", printed)[1]]
        self.start(wait=False).until(lambda: self.status()["member_id"] in first.voters(), "its vote")


class Etcd(Member):
    RESTORE_FLAGS = ["--cluster-token", "etcd-cluster"]

    def arguments(self):
        return [
            "etcd",
            f"--name={self.name}",
            f"--data-dir={self.data}",
            f"--listen-client-urls=http://{self.endpoint}",
            f"--listen-peer-urls=http://{self.peer}",
            "--initial-cluster=" + ",".join(f"{it.name}=http://{it.peer}" for it in self.cluster),
        ]


class ZooKeeper(Member):
    LISTENERS = ["--listen", "--zookeeper", "election"]

    def arguments(self):
        self.write("myid", self.name[1:])
        lines = [
            f"dataDir={self.directory}",
            "clientPortAddress=127.0.0.1",
            f"clientPort={self.port_of('--zookeeper')}",
            *(f"server.{it.name[1:]}={it.peer}:{it.port_of('election')}" for it in self.cluster),
        ]
        return ["zookeeper", self.write("zoo.cfg", "\n".join(lines)), "--listen", self.endpoint]


class Consul(Member):
    LISTENERS = ["--listen", "--consul", "lan"]

    def arguments(self):
        ports = {"grpc": self.port_of("--listen"), "http": self.port_of("--consul"), "serf_lan": self.port_of("lan")}
        settings = {
            "server": True,
            "bootstrap_expect": 3,
            "node_name": self.name,
            "data_dir": self.data,
            "bind_addr": "127.0.0.1",
            "retry_join": [it.address_of("lan") for it in self.cluster],
            "retry_interval": "1s",
            "ports": ports | {"server": int(self.peer.split(":")[1]), "dns": -1},
        }
        return ["consul", "agent", "-config-file", self.write("server.json", json.dumps(settings))]

    def assert_refuses(self, alarm):
        # Without a cluster, only Consul's ports are open.
        url = f"http://{self.address_of('--consul')}/v1/session/create"
        assert until(lambda: request(url, method="PUT"))[0] == 500


class Backup(launch.Member):
    """`tenure backup run`, which stores into `data`."""

    def command(self):
        return [TENURE, "backup", "run", self.data, "--listen", self.endpoint, *self.flags]


class Cluster(launch.Cluster):
    """Three members and their backup. They ask its process, or read its directory."""

    def __init__(self, way, reads_directory=False):
        self.way, self.members = way, [way(self, f"n{n}") for n in (1, 2, 3)]
        endpoints = ",".join(it.endpoint for it in self)
        self.backup = Backup("--endpoints", endpoints, name="backup", stable=True, durable=True)
        self.location = self.backup.data if reads_directory else f"http://{self.backup.endpoint}"
        self.secret = self[0].write("secret", tenure("member", "secret"))
        self.secret.chmod(0o600)

    def start(self):
        self.backup.start(wait=False)
        if self.way is Joined:
            for member in self[1:]:
                member.join(self[0].start())
        return self.start_members()

    def start_members(self):
        """Waits until the three processes are the voters of one cluster."""
        super().start()
        ids = {it.status()["member_id"] for it in self}
        assert len(ids) == 3
        until(lambda: all(it.voters() == ids for it in self), "three voters")
        return self

    def pay(self, key):
        """Stores a result, and checks that all members replay it."""
        until(lambda: self[0].call("idempotency:once", key=key, result={"body": "paid"}), "the payment")
        self.assert_paid(key)

    def assert_paid(self, key):
        for member in self:
            assert "replay" in until(lambda member=member: member.begin(key)), member.name

    def lose_all_disks(self):
        """Waits until the backup has all writes so far, and destroys the members."""
        index = int(self[0].status()["applied_index"])

        def is_stored():
            # An idle cluster causes no upload.
            self[0].call("kv:put", key="tick", value="")
            chains = json.loads(tenure("backup", "list", self.backup.data, "-o", "json"))
            return any(it["bases"] and int(it["last_index"]) >= index for it in chains)

        until(is_stored, "the backup")
        for member in self:
            member.destroy()

    def close(self):
        self.backup.close()
        super().close()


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
