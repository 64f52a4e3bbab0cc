"""Starts members of Tenure as real processes, for all suites in Python.

    with Cluster(3) as cluster:
        cluster.leader().kill()
        cluster.start()

A suite derives its own `Member` and `Cluster`, with the flags and the calls of its protocol. TENURE
is the path of the binary.
"""

import contextlib
import http.client
import json
import os
import pathlib
import re
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import tempfile
import time
import urllib.request

TENURE = os.path.abspath(os.environ.get("TENURE", pathlib.Path(__file__).parents[2] / "target/debug/tenure"))
# The limit of every wait, in seconds. It only ends a test that hangs.
WAIT = 60
# Whether to assert how long something takes, which needs an idle machine.
TIME_LIMITS = os.environ.get("TENURE_TIME_LIMITS") == "1"
# The exceptions that a request raises if the server is unreachable.
UNREACHABLE = (OSError, http.client.HTTPException)
# The server's default, on which a lone member does not listen. With any other address, a new lone
# member first waits 2 s for old peers. Port 0 is refused.
DEFAULT_PEER = "127.0.0.1:2380"
# The log line in which a member reports the port of each flag.
PORT_LOG_PATTERNS = {
    "--listen": r"serving on \S+:(\d+) at revision",
    "--zookeeper": r"clients of ZooKeeper connect to \S+:(\d+)\s",
    "--consul": r"clients of Consul connect to \S+:(\d+)[\s,]",
    "--dns": r"DNS .*is served on \S+:(\d+)\s",
}

_reservations = []
_started = {}


def reserve_port():
    """A port that refuses connections until a server with SO_REUSEADDR listens on it.

    The socket stays bound while this process lives, so Linux gives the port to no other program.
    """
    reservation = socket.socket()
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind(("", 0))

    _reservations.append(reservation)
    return reservation.getsockname()[1]


def reserve_address():
    return f"127.0.0.1:{reserve_port()}"


def until(condition, description="the condition", seconds=WAIT):
    """Returns the first true result of `condition`. An unreachable server counts as false."""
    deadline = time.monotonic() + seconds
    pause = 0.005
    while True:
        try:
            if result := condition():
                return result
        except UNREACHABLE as error:
            result = error

        assert time.monotonic() < deadline, f"waited {seconds} s for {description}; last result: {result!r}"
        pause = min(1.5 * pause, 0.08)
        time.sleep(pause)


def environment(**more):
    """The variables for a tenure command, without the user's own settings."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("TENURE")}
    inherited["XDG_STATE_HOME"] = "/dev/null"
    return {**inherited, "TENURE_CONTEXTS": "/nonexistent", "TENURE_COMMAND_TIMEOUT": f"{WAIT}s", **more}


def logs():
    """The last lines of all members that were started and are not closed yet."""
    lines = []
    for member in _started:
        lines.append(f"--- {member.name}\n")
        lines += member.log().splitlines(keepends=True)[-20:]
    return "".join(lines)


class Running:
    """A context manager for running servers. It prints their logs if the `with` block fails."""

    def __enter__(self):
        try:
            return self.start()
        except BaseException as error:
            self.__exit__(type(error))
            raise

    def __exit__(self, error, *_):
        if error and issubclass(error, Exception):
            print(logs(), end="", file=sys.stderr)
        self.close()


class Member(Running):
    """One process of `tenure serve`, with its own directory.

    It binds port 0, so a restart changes its addresses. With `stable`, those for clients are
    reserved instead: they stay the same, and refuse connections while the member is down. `durable`
    turns fsync on.
    """

    LISTENERS = ["--listen"]
    # Flags that apply unless a test sets them.
    DEFAULTS = {}
    # Whether it gets its own peer port even outside of a `Cluster` with several members.
    NEEDS_PEER_PORT = False

    def __init__(self, *flags, name="n0", stable=False, durable=False, host="127.0.0.1"):
        self.name = name
        self.host = host
        self.process = None
        self.flags = [*flags] if durable else [*flags, "--unsafe-no-fsync"]

        self.directory = tempfile.mkdtemp(prefix="tenure-test-")
        self.data = f"{self.directory}/data"
        self.log_file = pathlib.Path(self.directory, "log")

        # Do not reserve the DNS port: DNS also needs it for UDP, which a reservation does not
        # cover.
        self.reserved = {flag: reserve_port() for flag in self.LISTENERS if stable and flag != "--dns"}
        self.ports = self.reserved
        self.peer = reserve_address() if self.NEEDS_PEER_PORT else DEFAULT_PEER

    def command(self):
        given = {flag.split("=")[0] for flag in self.flags}
        return [
            TENURE,
            "serve",
            "--name",
            self.name,
            "--data-dir",
            self.data,
            "--peer-listen",
            self.peer,
            *(f"{flag}={self.host}:{self.reserved.get(flag, 0)}" for flag in self.LISTENERS),
            *(f"{flag}={value}" for flag, value in self.DEFAULTS.items() if flag not in given),
            *self.flags,
        ]

    def start(self, wait=True):
        """Starts the process unless it runs. With `wait`, a majority of the members must be
        running."""
        if not self.running:
            with open(self.log_file, "ab") as log:
                self.ports = dict(self.reserved)
                self.log_start = log.tell()
                self.process = subprocess.Popen(
                    self.command(), stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment()
                )
            _started[self] = None

        if wait:
            self.until(self.is_ready, f"{self.name} to be ready")
        return self

    def until(self, condition, description):
        """Like `until`, but fails at once if the process has ended."""

        def checked():
            assert self.running, f"{self.name} has ended:\n{self.log()[-2000:]}"
            return condition()

        return until(checked, description)

    def port_of(self, flag):
        if flag not in self.ports:
            pattern = PORT_LOG_PATTERNS[flag]
            match = self.until(lambda: re.search(pattern, self.log(self.log_start)), f"the port of {flag}")
            self.ports[flag] = int(match[1])
        return self.ports[flag]

    def address_of(self, flag):
        return f"127.0.0.1:{self.port_of(flag)}"

    @property
    def endpoint(self):
        """The address of Tenure's own API."""
        return self.address_of("--listen")

    @property
    def running(self):
        return self.process is not None and self.process.poll() is None

    def read(self, path):
        with urllib.request.urlopen(f"http://{self.endpoint}/{path}", timeout=WAIT) as response:
            return response.read().decode()

    def status(self):
        return json.loads(self.read("v1/status"))

    def metric(self, name):
        match = re.search(rf"^tenure_{name} (\d+)$", self.read("metrics"), re.MULTILINE)
        return int(match[1])

    def is_ready(self):
        return self.status()["has_majority"]

    def leads(self):
        status = self.status()
        return status["leader"] == status["member_id"]

    def log(self, start=0):
        return self.log_file.read_bytes()[start:].decode(errors="replace")

    def freeze(self):
        self.process.send_signal(signal.SIGSTOP)
        os.waitpid(self.process.pid, os.WUNTRACED)

    def thaw(self):
        self.process.send_signal(signal.SIGCONT)

    def stop(self):
        """Ends the process gracefully, as an operator does."""
        self.process.terminate()
        self.process.wait(WAIT)

    def kill(self):
        """Ends the process as if its machine were lost. The data stays."""
        if self.process:
            self.process.kill()
            self.process.wait()

    def close(self):
        self.kill()
        _started.pop(self, None)
        shutil.rmtree(self.directory, ignore_errors=True)


class Relay(Member):
    """One process of `tenure relay`, with an empty outbox in SQLite. `endpoint` serves its metrics."""

    def __init__(self, member, name="relay"):
        super().__init__(name=name)
        self.member = member
        self.database = f"{self.directory}/shop.db"

        with contextlib.closing(sqlite3.connect(self.database)) as database:
            database.executescript(subprocess.check_output([TENURE, "guard", "sql", "sqlite"], text=True))

    def command(self):
        flags = [f"--database=sqlite:{self.database}", f"--endpoints={self.member.endpoint}"]
        return [TENURE, "relay", *flags, "--admin-listen=127.0.0.1:0"]

    def is_ready(self):
        return "relaying the outbox" in self.log()

    @property
    def endpoint(self):
        return re.search(r"pages: http://(\S+)\n", self.log())[1]


class Cluster(Running):
    """Members that start together. `flags` and `options` are those of each `Member`.

    Several members have stable addresses, because their clients outlive them. Their election
    timeout is long, so that a busy machine causes no election. A killed leader is replaced at once
    anyway; only a frozen leader or a lost majority takes that long to notice.
    """

    MEMBER = Member
    needs_first_election = False

    def __init__(self, size=1, *flags, election_timeout="5s", **options):
        options = {"stable": size > 1, **options}
        self.members = [self.MEMBER(*flags, name=f"n{index}", **options) for index in range(size)]

        if size > 1:
            self.needs_first_election = True
            for member in self:
                member.peer = reserve_address()
            peers = ",".join(f"{member.name}={member.peer}" for member in self)

            secret = pathlib.Path(self[0].directory, "secret")
            secret.touch(0o600)
            secret.write_bytes(subprocess.check_output([TENURE, "member", "secret"], env=environment()))

            for member in self:
                member.flags += [f"--cluster={peers}", f"--cluster-secret-file={secret}"]
                member.flags += [f"--election-timeout={election_timeout}"]

    def __getitem__(self, index):
        return self.members[index]

    def start(self):
        """Starts the members that are not running, and waits until all are ready."""
        if self.needs_first_election:
            self.needs_first_election = False
            self.elect_quickly()

        # No member is ready before a majority runs.
        for member in self:
            member.start(wait=False)
        for member in self:
            member.start()
        return self

    def elect_quickly(self):
        """Speeds up the first election: one member starts with a short election timeout, wins, and
        is then replaced as leader."""
        first = self[0]
        flags = self[0].flags
        first.flags = [flag for flag in flags if not flag.startswith("--election-timeout=")]
        first.flags.append("--election-timeout=500ms")

        for member in reversed(self.members):
            member.start(wait=False)
        for member in self:
            member.start()

        first.kill()
        first.flags = flags
        self.leader()

    def leader(self):
        """Waits until exactly one running member leads, and returns it."""

        def only_leader():
            leaders = [member for member in self if member.running and member.leads()]
            return len(leaders) == 1 and leaders[0]

        return until(only_leader, "a leader")

    def followers(self):
        leader = self.leader()
        return [member for member in self if member is not leader]

    def kill(self):
        for member in self:
            member.kill()

    def close(self):
        for member in self:
            member.close()
