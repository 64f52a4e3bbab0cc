"""What the comparisons in `jobs` and `dbos` share: the servers, their CPU time, and a table's rows.

Each server begins with empty data in a temporary directory, and has an `address` and `processes`.
It also counts its unfinished jobs, so that a worker cannot look fast by dropping acknowledgements.
"""

import contextlib
import json
import os
import pathlib
import shutil
import subprocess
import tempfile
import time
import urllib.request

import redis

import database
from launch import Cluster, Running, reserve_address, reserve_port, until

HERE = pathlib.Path(__file__).resolve().parent


def print_row(*cells):
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def cpu_seconds(process):
    """The CPU time of a process and of its children, whether they are running or have ended."""
    listing = pathlib.Path(f"/proc/{process.pid}/task/{process.pid}/children")
    stat = pathlib.Path(f"/proc/{process.pid}/stat")

    while True:
        children = listing.read_text()
        # These are `cutime` and `cstime` in proc(5).
        ended_ticks = sum(map(int, stat.read_text().rpartition(")")[2].split()[13:15]))
        with contextlib.suppress(OSError):
            running = sum(time.clock_gettime(cpu_clock(int(pid))) for pid in [process.pid, *children.split()])
            # A child that has ended meanwhile would be missed, or counted twice.
            if listing.read_text() == children:
                return running + ended_ticks / os.sysconf("SC_CLK_TCK")


def cpu_clock(pid):
    """Linux's clock_getcpuclockid(3). This clock counts nanoseconds, and /proc only 10 ms ticks."""
    return ~pid << 3 | 2


class Tenure(Cluster):
    def __init__(self, size=1):
        super().__init__(size, durable=True)

    def start(self):
        super().start()
        self.address = self.leader().endpoint
        self.processes = [member.process for member in self]
        return self

    def prepare_backlog(self):
        pass

    def unfinished_jobs(self):
        queue = json.loads(self.leader().read("v1/queues/bench"))["queue"]
        return sum(int(queue[state]) for state in ("ready", "leased", "backoff", "dead"))


class PeerServer(Running):
    """A subclass provides `command`, `is_ready` and `unfinished_jobs`."""

    def __init__(self):
        self.port = reserve_port()
        self.address = f"127.0.0.1:{self.port}"
        self.directory = pathlib.Path(tempfile.mkdtemp(prefix="tenure-test-"))
        self.processes = []

    def start(self):
        log_file = self.directory / "log"
        with log_file.open("wb") as log:
            process = subprocess.Popen(self.command(), cwd=self.directory, stdout=log, stderr=log)
        self.processes.append(process)

        def has_started():
            assert process.poll() is None, log_file.read_text()
            return self.is_ready()

        until(has_started, "the server")
        return self

    def prepare_backlog(self):
        """Runs between the enqueues and the start of a worker, and is not measured."""

    def close(self):
        for process in self.processes:
            process.kill()
            process.wait()
        shutil.rmtree(self.directory, ignore_errors=True)


class Postgres(database.Postgres):
    """A server that syncs its commits."""

    def __init__(self, unfinished_rows=None):
        super().__init__()
        self.flags = ["--fsync=on", "--wal_keep_size=0"]
        self.address = f"127.0.0.1:{self.port}"
        self.unfinished_rows = unfinished_rows

    @property
    def processes(self):
        return [self.process]

    def create(self):
        super().create()
        # Otherwise the new files would be written during a measurement, or by crash recovery.
        self.run("initdb", "--sync-only", self.data)
        assert self.sql("SHOW fsync") == self.sql("SHOW synchronous_commit") == "on"
        return self

    def prepare_backlog(self):
        # A run ends before autovacuum would give the planner its statistics.
        self.sql("VACUUM ANALYZE")

    def unfinished_jobs(self):
        return self.sql(f"SELECT count(*) FROM {self.unfinished_rows}")


class Redis(PeerServer):
    def __init__(self, count_unfinished, fsync=True):
        super().__init__()
        self.count_unfinished, self.fsync = count_unfinished, fsync
        self.client = redis.Redis("127.0.0.1", self.port, retry=None)

    def command(self):
        persistence = ["--appendonly", "yes", "--appendfsync", "always", "--save", ""] if self.fsync else []
        return ["redis-server", "--bind", "127.0.0.1", "--port", str(self.port), *persistence]

    def is_ready(self):
        with contextlib.suppress(redis.ConnectionError):
            return self.client.ping()

    def unfinished_jobs(self):
        return self.count_unfinished(self.client)


class Restate(PeerServer):
    """Its `address` is that of the ingress and that of the admin API, with a comma between them."""

    def __init__(self, slots):
        super().__init__()
        self.slots = slots
        self.ingress, self.admin = self.address, reserve_address()
        self.address = f"{self.ingress},{self.admin}"

    def command(self):
        node_address = reserve_address()
        settings = {
            "LISTEN_MODE": "tcp",
            "BIND_ADDRESS": node_address,
            "ADVERTISED_ADDRESS": f"http://{node_address}",
            "INGRESS__BIND_ADDRESS": self.ingress,
            "ADMIN__BIND_ADDRESS": self.admin,
            "DISABLE_TELEMETRY": "true",
            "LOG_FILTER": "error",
            "DEFAULT_NUM_PARTITIONS": 1,
            "WORKER__INVOKER__CONCURRENT_INVOCATIONS_LIMIT": self.slots,
            # The first handlers wait until the backlog is complete.
            "WORKER__INVOKER__INACTIVITY_TIMEOUT": "10m",
        }
        program = next(HERE.glob("jobs/node_modules/@restatedev/restate-server-*/bin/restate-server"))
        return ["env", *(f"RESTATE_{name}={value}" for name, value in settings.items()), program]

    def request(self, url, body=None):
        headers = {"accept": "application/json", "content-type": "application/json"}
        without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with without_proxy.open(urllib.request.Request(url, body, headers)) as response:
            return response.read()

    def is_ready(self):
        return self.request(f"http://{self.admin}/deployments") and self.request(
            f"http://{self.ingress}/restate/health"
        )

    def unfinished_jobs(self):
        query = {"query": "SELECT count(*) AS jobs FROM sys_invocation_status WHERE status <> 'completed'"}
        response = self.request(f"http://{self.admin}/query", json.dumps(query).encode())
        return json.loads(response)["rows"][0]["jobs"]


def for_river():
    return Postgres("river_job WHERE state <> 'completed'")


def for_graphile():
    return Postgres("graphile_worker.jobs")


def for_dbos():
    return Postgres("dbos.workflow_status WHERE status <> 'SUCCESS'")


def for_bullmq(fsync=True):
    return Redis(lambda client: int(client.get("bull:bench:id")) - client.zcard("bull:bench:completed"), fsync)


def for_dramatiq():
    return Redis(lambda client: client.hlen("dramatiq:bench.msgs"))
