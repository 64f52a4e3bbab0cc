"""A cluster with its backup, for each way to start one, and helpers that follow printed hints."""

import json
import pathlib
import re
import shlex
import shutil
import subprocess
import urllib.error
import urllib.request

import launch
from launch import TENURE, WAIT, environment, until


def run(*words):
    command = [TENURE, *map(str, words)]
    return subprocess.run(command, capture_output=True, text=True, env=environment(), timeout=2 * WAIT)


def tenure(*words):
    """The output of a command that must succeed."""
    done = run(*words)
    assert done.returncode == 0, f"tenure {words}: {done.stdout}{done.stderr}"
    return done.stdout


def refusal(*words):
    """The error of a command that must fail."""
    done = run(*words)
    assert done.returncode != 0, f"tenure {words}: {done.stdout}{done.stderr}"
    return done.stderr


def find(pattern, text):
    found = re.search(pattern, text)
    assert found, f"`{pattern}` is not in: {text}"
    return found[found.lastindex or 0]


def hinted(text, command, **placeholders):
    """The arguments of a command in `text`, with its placeholders filled in. ADDRESS is HOST:PORT."""
    line = find(rf"tenure ((?:--endpoints=\S+ )?{command}[^`)\n]*)", text)
    words = shlex.split(line.replace("HOST:PORT", "ADDRESS"))
    return [placeholders.get(word, word) for word in words]


def request(url, body=None, method=None):
    """The status and the text of the response."""
    data = body and json.dumps(body).encode()
    prepared = urllib.request.Request(url, data, {"content-type": "application/json"}, method=method)

    try:
        response = urllib.request.urlopen(prepared, timeout=WAIT)
    except urllib.error.HTTPError as error:
        response = error

    with response:
        return response.status, response.read().decode()


class Member(launch.Member):
    """Each subclass is one way to start."""

    NEEDS_PEER_PORT = True
    RESTORE_FLAGS = []
    # Whether `tenure serve` gets `--cluster`.
    is_listed = False

    def __init__(self, cluster, name):
        super().__init__(name=name, stable=True)
        self.cluster = cluster
        self.data = f"{self.directory}/tenure"

    def command(self):
        variables = f"TENURE_BACKUP={self.cluster.location}", f"TENURE_CLUSTER_SECRET_FILE={self.cluster.secret}"
        return ["env", *variables, TENURE, *self.arguments()]

    def arguments(self):
        _program, *arguments = super().command()
        if self.is_listed:
            peers = ",".join(f"{member.name}={member.peer}" for member in self.cluster)
            arguments += ["--cluster", peers]
        return arguments

    def write(self, name, text):
        file = pathlib.Path(self.directory, name)
        file.write_text(text)
        return file

    def call(self, name, /, **fields):
        status, text = request(f"http://{self.endpoint}/v1/{name}", fields)
        return json.loads(text) if status == 200 else {}

    def begin(self, key):
        return self.call("idempotency:begin", key=key)

    def tenure(self, *words):
        return tenure("--endpoints", self.endpoint, *words)

    def pay(self, key):
        until(lambda: self.call("idempotency:once", key=key, result={"body": "paid"}), "the payment")

    def has_paid(self, key):
        """Whether a retry is replayed. It waits while the retry is refused."""
        return "replay" in self.until(lambda: self.begin(key), f"a response for `{key}`")

    def alarms(self):
        return self.status().get("alarms", [])

    def await_alarm(self, name, containing=""):
        """Returns its text."""

        def alarm_text():
            status = self.status()
            alarms = zip(status.get("alarms", []), status.get("alarm_texts", []), strict=False)
            return next((text for kind, text in alarms if kind == name and containing in text), None)

        return self.until(alarm_text, name)

    def await_healthy(self):
        self.until(lambda: self.status()["health"]["level"] == "healthy", "a healthy cluster")

    def await_failure(self):
        """Waits until the process has failed, and returns its log."""
        assert self.process.wait(WAIT) != 0
        return self.log(self.log_start)

    def save(self, name="saved"):
        file = f"{self.directory}/{name}"
        self.tenure("backup", "save", file)
        return file

    def is_ready(self):
        return request(f"http://{self.endpoint}/readyz")[0] == 200

    def voters(self):
        members = json.loads(self.read("v1/members"))["members"]
        return {member["id"] for member in members if member["role"].lower() == "voter" and member.get("started")}

    def await_log(self, text):
        self.until(lambda: text in self.log(self.log_start), f"`{text}` in the log of {self.name}")

    def assert_refuses(self, alarm):
        # The series is missing until the member has assessed its health. That is also the case
        # after it has set its copy aside, and started again.
        raised = rf'(?m)^tenure_health_problems{{kind="{alarm}"}} [1-9]'
        self.until(lambda: re.search(raised, self.read("metrics")), alarm)

        assert not self.begin("new") and not self.is_ready()
        self.read("livez")

    def destroy(self):
        self.kill()
        shutil.rmtree(self.data, ignore_errors=True)

    def restore_command(self, *flags, source=None, holds=False):
        mode = [] if "--clone" in flags else ["--replace"] if holds else ["--replace", "--no-hold"]
        target = "--data-dir", self.data, "--name", self.name, *self.RESTORE_FLAGS
        return ["restore", source or self.cluster.backup.data, *target, *mode, *flags]

    def restore(self, *flags, **options):
        self.destroy()
        return tenure(*self.restore_command(*flags, **options))

    def resume(self):
        self.tenure(*hinted(self.await_alarm("RESTORED"), "backup resume"))

    def join(self, first, hint="tenure member add NAME --peer HOST:PORT"):
        printed = first.tenure(*hinted(hint, "member add", NAME=self.name, ADDRESS=self.peer))
        self.is_listed = False
        self.flags = ["--join", find(r"--join (\S+)", printed)]

        self.start(wait=False)
        self.until(lambda: self.status()["member_id"] in first.voters(), "its vote")


class Listed(Member):
    is_listed = True


class Joined(Member):
    """The first member starts alone, and the others with `--join`."""


class Etcd(Member):
    RESTORE_FLAGS = ["--cluster-token", "etcd-cluster"]

    def arguments(self):
        return [
            "etcd",
            f"--name={self.name}",
            f"--data-dir={self.data}",
            f"--listen-client-urls=http://{self.endpoint}",
            f"--listen-peer-urls=http://{self.peer}",
            "--initial-cluster=" + ",".join(f"{member.name}=http://{member.peer}" for member in self.cluster),
        ]


class ZooKeeper(Member):
    LISTENERS = ["--listen", "--zookeeper", "election"]

    def arguments(self):
        self.write("myid", self.name[1:])

        lines = [
            f"dataDir={self.directory}",
            "clientPortAddress=127.0.0.1",
            f"clientPort={self.port_of('--zookeeper')}",
            *(f"server.{member.name[1:]}={member.peer}:{member.port_of('election')}" for member in self.cluster),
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
            "retry_join": [member.address_of("lan") for member in self.cluster],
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

    def follow(self, *members, flags=()):
        """Restarts the process with the addresses of these members."""
        self.kill()
        self.flags = ["--endpoints", ",".join(member.endpoint for member in members), *flags]
        self.start(wait=False)

    def await_log(self, text, count=1):
        self.until(lambda: self.log(self.log_start).count(text) >= count, f"`{text}` in the log of the backup")

    def chains(self):
        """The last index of each chain that has a base, by name."""
        chains = json.loads(tenure("backup", "list", self.data, "-o", "json"))
        return {chain["chain"]: int(chain["last_index"]) for chain in chains if chain["bases"]}

    def await_stored(self, member, other_than=()):
        """Waits until a chain has all writes so far, and returns its name."""
        index = int(member.status()["applied_index"])

        def complete_chain():
            # An idle cluster causes no upload.
            member.call("kv:put", key="tick", value="")

            for name, last_index in self.chains().items():
                if last_index >= index and name not in other_than:
                    return name
            return None

        return self.until(complete_chain, "the backup")

    def objects(self, kind):
        """The files of the `log`, the `bases` or their `parts`, without unfinished uploads."""
        return sorted(file for file in pathlib.Path(self.data).glob(f"*/*/{kind}/*") if "#" not in file.name)


class Cluster(launch.Cluster):
    """Members and their backup. They ask its process, or read its directory."""

    def __init__(self, way, reads_directory=False, size=3):
        self.way = way
        self.members = [way(self, f"n{n}") for n in range(1, size + 1)]
        self.spares = []

        endpoints = ",".join(member.endpoint for member in self)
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
        """Waits until the processes are the voters of one cluster."""
        super().start()

        ids = {member.status()["member_id"] for member in self}
        assert len(ids) == len(self.members)
        until(lambda: all(member.voters() == ids for member in self), "all voters")
        return self

    def pay(self, key):
        """Stores a result, and checks that all members replay it."""
        self[0].pay(key)
        self.assert_paid(key)

    def assert_paid(self, key):
        for member in self:
            assert member.has_paid(key), member.name

    def lose_all_disks(self):
        """Waits until the backup has all writes so far, and destroys the members."""
        self.backup.await_stored(self[0])
        for member in self:
            member.destroy()

    def spare(self, name):
        """Another machine, with the same secret and new addresses."""
        member = Member(self, name)
        self.spares.append(member)
        return member

    def spare_backup(self, location=None):
        """Another backup process, by default with its own location. It is not started yet."""
        backup = Backup(name="second backup", stable=True, durable=True)
        backup.data = location or backup.data
        self.spares.append(backup)
        return backup

    def lose_all_machines(self):
        """Also ends the backup, whose last upload would make a restore think that the cluster runs."""
        self.lose_all_disks()
        self.backup.kill()

    def close(self):
        for process in self.backup, *self.spares:
            process.close()
        super().close()
