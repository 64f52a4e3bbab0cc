"""Runs members of Tenure as real processes, and calls their API."""

import http.client
import json
import os
import pathlib
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse
import uuid

sys.path.append(str(pathlib.Path(__file__).resolve().parents[1]))
from ports import free_ports

TENURE = pathlib.Path(os.environ.get("TENURE", pathlib.Path(__file__).parents[2] / "target/debug/tenure")).resolve()
# Without variables that select another cluster.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("TENURE")}
START = 60


class Refused(Exception):
    """A call was refused; `problem` is the answer."""

    def __init__(self, problem):
        super().__init__(problem.get("detail"))
        self.problem = problem
        self.code = problem.get("code")


# The number of this process, if several run tests.
WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0")[2:])


def least(measure, enough, tries=6):
    """The smallest of several measurements. Stops at one below `enough`, because a busy machine makes some slow."""
    times = []
    while len(times) < tries and min(times, default=enough) >= enough:
        times.append(measure())
    return min(times)


def until(condition, what, seconds=START):
    """Waits until `condition()` is true, and returns its value."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        if value := condition():
            return value
        time.sleep(0.02)
    raise AssertionError(f"not within {seconds} s: {what}")


class Calls:
    """Calls to a member or a cluster, which define `send`."""

    def call(self, call, **message):
        """`call("locks:acquire", name="a", session=7)` returns the answer, or raises `Refused`."""
        return self.send("POST", f"/v1/{call}", message)

    def get(self, path, **fields):
        """`get("locks", prefix="jobs/")` is a GET with a query."""
        return self.send("GET", f"/v1/{path}?{urllib.parse.urlencode(fields)}", None)

    def put(self, key, value):
        return self.call("kv:put", key=key, value=value)

    def wait(self, call, **message):
        """Sends a call that waits, and returns when it is in the queue. The answer is not read."""
        before = self.waiters()
        connection = http.client.HTTPConnection("127.0.0.1", self.port)
        headers = {"content-type": "application/json", "idempotency-key": str(uuid.uuid4())}
        connection.request("POST", f"/v1/{call}", json.dumps(message), headers)
        self.open.append(connection)
        until(lambda: self.waiters() > before, f"{call} waits")

    def waiters(self):
        return int(self.get("status")["waiters"])


class Member(Calls):
    """One process of `tenure serve` with its own folder."""

    def __init__(self, *flags, name="n0", label="test", port=None, peer=None):
        ports = free_ports(2)
        self.name, self.port, self.peer = name, port or ports[0], peer or ports[1]
        self.address = f"127.0.0.1:{self.port}"
        self.url = f"http://{self.address}/"
        self.folder = tempfile.TemporaryDirectory(prefix="tenure-page-")
        self.flags = [
            "--name",
            name,
            *(["--label", label] if label else []),
            "--data-dir",
            f"{self.folder.name}/data",
            "--listen",
            self.address,
            "--peer-listen",
            f"127.0.0.1:{self.peer}",
            "--log-level",
            "warn",
            *flags,
        ]
        self.process = None
        self.token = None
        self.open = []

    def start(self):
        log = open(f"{self.folder.name}/log", "ab")
        self.process = subprocess.Popen([TENURE, "serve", *self.flags], stdout=log, stderr=log, env=ENVIRONMENT)
        return self

    def ready(self):
        until(self.is_ready, f"{self.name} is ready; its log: {self.folder.name}/log")
        return self

    def is_ready(self):
        assert self.process.poll() is None, f"{self.name} ended: {open(f'{self.folder.name}/log').read()}"
        try:
            return self.get("status")["has_majority"]
        except (OSError, Refused, http.client.HTTPException):
            return False

    def log_in(self, user, password):
        """Makes all further calls as this user."""
        self.token = self.call("access:login", user=user, password=password)["token"]

    def kill(self):
        """Kills the process, as if the machine were lost."""
        if self.process:
            self.process.kill()
            self.process.wait()

    def close(self):
        self.kill()
        self.folder.cleanup()

    def send(self, verb, path, message, timeout=60):
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=timeout)
        try:
            body = None if message is None else json.dumps(message)
            headers = {"content-type": "application/json", "idempotency-key": str(uuid.uuid4())} if body else {}
            if self.token:
                headers["authorization"] = f"Bearer {self.token}"
            connection.request(verb, path, body, headers)
            answer = connection.getresponse()
            text = answer.read()
            if answer.status >= 400:
                raise Refused(json.loads(text))
            return json.loads(text)
        finally:
            connection.close()


class Cluster(Calls):
    """The members of one cluster. Calls go to the first running member."""

    def __init__(self, count=3, label="production"):
        ports = free_ports(2 * count)
        all_members = ",".join(f"n{at}=127.0.0.1:{ports[2 * at + 1]}" for at in range(count))
        secret = subprocess.run(
            [TENURE, "member", "secret"], capture_output=True, text=True, check=True, env=ENVIRONMENT
        ).stdout
        self.members = []
        for at in range(count):
            member = Member(name=f"n{at}", label=label, port=ports[2 * at], peer=ports[2 * at + 1])
            file = pathlib.Path(member.folder.name, "secret")
            file.write_text(secret)
            file.chmod(0o600)
            member.flags += ["--cluster", all_members, "--cluster-secret-file", str(file)]
            self.members.append(member)
        self.sessions = []
        self.open = []
        self.over = threading.Event()
        self.threads = []

    def start(self):
        for member in self.members:
            member.start()
        for member in self.members:
            member.ready()
        self.run(self.renew, every=5)
        return self

    def close(self):
        self.over.set()
        for thread in self.threads:
            thread.join()
        for member in self.members:
            member.close()

    def send(self, verb, path, message):
        for member in self.members:
            if member.process.poll() is None:
                return member.send(verb, path, message)
        raise AssertionError("no member runs")

    @property
    def url(self):
        return self.members[0].url

    @property
    def port(self):
        return self.members[0].port

    @property
    def leader(self):
        """The member that leads, as all of them see it."""

        def led():
            alive = [member for member in self.members if member.process.poll() is None]
            leaders = {member.get("status")["leader"] for member in alive}
            by_id = {member.get("status")["member_id"]: member for member in alive}
            return by_id.get(leaders.pop()) if len(leaders) == 1 else None

        return until(led, "all members know one leader")

    def run(self, work, every):
        """Repeats `work` in the background."""

        def loop():
            while not self.over.wait(every):
                try:
                    work()
                except (OSError, Refused, http.client.HTTPException):
                    pass  # A member is down, or a test has changed something that this needs.

        thread = threading.Thread(target=loop, daemon=True)
        thread.start()
        self.threads.append(thread)

    def renew(self):
        if self.sessions:
            self.call("sessions:renew", sessions=[{"id": session} for session in self.sessions])

    # ---- Clients ----

    def session(self, host, command, verb="lock", pid=4_000):
        """A session like those of the command line. It is renewed until the tests end."""
        pid = str(pid + len(self.sessions))
        made = self.call(
            "sessions:create",
            ttl_ms=60_000,
            name=f"tenure {verb}",
            metadata={"command": command, "host": host, "pid": pid},
        )
        self.sessions.append(made["id"])
        return made["id"]

    def hold(self, name, host="web-1", command="./work.sh", **more):
        """Takes a lock under a new session, and returns the grant."""
        return self.call("locks:acquire", name=name, session=self.session(host, command, f"lock {name}"), **more)
