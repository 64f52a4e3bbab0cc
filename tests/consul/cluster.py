"""Members and agents of Tenure, or servers of the real Consul, for the tests in this folder.

    with Cluster(3) as cluster:     # or Consul(3)
        cluster.leader().put("/v1/kv/a", b"1")
        assert cluster.agent("web-1").get("/v1/kv/a?raw").body == b"1"

TENURE is the path of the tenure binary, and CONSUL the path of Consul v1.16.3.
"""

import contextlib
import http.client
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile
import time

sys.path.append(str(pathlib.Path(__file__).resolve().parents[1]))
from ports import free_port

# What a request raises if the server is away.
UNREACHABLE = (OSError, http.client.HTTPException)


def until(condition, seconds=60):
    """Returns the first true result of `condition`. A server that is away counts as false."""
    end = time.monotonic() + seconds
    while True:
        try:
            if result := condition():
                return result
        except UNREACHABLE as error:
            result = error
        assert time.monotonic() < end, f"not true within {seconds} s; last result: {result!r}"
        time.sleep(0.05)


class Answer:
    def __init__(self, connection):
        response = connection.getresponse()
        self.status, self.headers, self.body = response.status, response.headers, response.read()

    @property
    def text(self):
        return self.body.decode(errors="replace")

    @property
    def json(self):
        """The body of a successful answer."""
        assert self.status == 200, self
        return json.loads(self.body)

    @property
    def index(self):
        return int(self.headers["X-Consul-Index"])

    def __repr__(self):
        return f"<{self.status} {self.text[:500]!r}>"


def send(address, method, path, body=None, headers=None, timeout=60):
    """Sends a request and returns its connection. A body other than bytes is sent as JSON."""
    if body is not None and not isinstance(body, bytes):
        body = json.dumps(body).encode()
    connection = http.client.HTTPConnection(address, timeout=timeout)
    connection.connect()
    # A server may refuse a large body before it has read all of it.
    with contextlib.suppress(BrokenPipeError, ConnectionResetError):
        connection.request(method, path, body, headers or {})
    return connection


def request(address, method, path, body=None, headers=None, timeout=60):
    with contextlib.closing(send(address, method, path, body, headers, timeout)) as connection:
        return Answer(connection)


class Server:
    """A member or an agent. `http`, `dns`, `client` and `peer` are addresses, as host:port."""

    def __init__(self, cluster, name):
        self.name, self.process, self.command = name, None, []
        self.data, self.log_file = f"{cluster.folder}/{name}", f"{cluster.folder}/{name}.log"
        self.http, self.dns, self.client, self.peer = (cluster.address() for _ in range(4))
        cluster.servers.append(self)

    @property
    def running(self):
        return self.process is not None and self.process.poll() is None

    def start(self, wait=True):
        """With `wait`, returns once it answers reads, which needs a majority of the members."""
        if not self.running:
            with open(self.log_file, "a") as log:
                self.process = subprocess.Popen(
                    self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log
                )
        if wait:
            until(self.ready)

    def ready(self):
        assert self.running, f"{self.name} has ended:\n{self.log()[-2000:]}"
        answer = self.get(f"/v1/health/node/{self.name}")
        # With access control on, the list is refused.
        return answer.status in (401, 403) or answer.status == 200 and any(
            it["CheckID"] == "serfHealth" and it["Status"] == "passing" for it in answer.json
        )

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def log(self):
        with open(self.log_file, errors="replace") as log:
            return log.read()

    def get(self, path, **options):
        return request(self.http, "GET", path, **options)

    def put(self, path, body=None, **options):
        return request(self.http, "PUT", path, body, **options)

    def delete(self, path, **options):
        return request(self.http, "DELETE", path, **options)


class Cluster:
    """Members of Tenure. `args` are more flags for `tenure serve`; `durable` turns fsync on."""

    def __init__(self, members=1, args=(), durable=False):
        self.folder = tempfile.mkdtemp(prefix="tenure-consul-")
        self.servers = []
        self.members = [Server(self, f"n{at}") for at in range(members)]
        for member in self.members:
            member.command = [*self.command(member, durable), *args]

    def command(self, member, durable):
        peers = ",".join(f"{it.name}={it.peer}" for it in self.members)
        return [
            os.environ["TENURE"], "serve", "--name", member.name, "--data-dir", member.data,
            "--listen", member.client, "--peer-listen", member.peer,
            "--consul", member.http, "--dns", member.dns,
            *([] if durable else ["--unsafe-no-fsync"]),
            *(["--cluster", peers, "--insecure"] if len(self.members) > 1 else []),
        ]

    def address(self):
        return f"127.0.0.1:{free_port()}"

    def start(self):
        """Starts all members that are not running."""
        for wait in False, True:
            for member in self.members:
                member.start(wait)

    def leader(self):
        """The running member that leads; waits for an election."""
        return until(lambda: next((it for it in self.members if it.running and leads(it)), None))

    def followers(self):
        leader = self.leader()
        return [it for it in self.members if it is not leader]

    def agent(self, name, args=(), join=None, wait=True):
        """Starts a `tenure agent`. `join` is a list of addresses; by default, of all members."""
        agent = Server(self, name)
        join = join or [it.client for it in self.members]
        agent.command = [
            os.environ["TENURE"], "agent", "--name", name, "--join", ",".join(join),
            "--consul", agent.http, "--dns", agent.dns, *args,
        ]
        # An agent has no such port, so commands go to a member.
        agent.client = self.members[0].client
        agent.start(wait)
        return agent

    def environment(self):
        """Variables that point the tenure command at this cluster, and at none of the user's."""
        return {
            **{name: it for name, it in os.environ.items() if not name.startswith("TENURE_")},
            "TENURE_ENDPOINTS": ",".join(it.client for it in self.members),
            "TENURE_CONTEXTS": f"{self.folder}/contexts.toml",
        }

    def tenure(self, *args, input="", check=True):
        """Runs the tenure command to its end."""
        done = subprocess.run(
            [os.environ["TENURE"], *args], input=input, capture_output=True, text=True,
            env=self.environment(), timeout=120,
        )
        assert done.returncode == 0 or not check, f"tenure {args}: {done.stdout}{done.stderr}"
        return done

    def show_logs(self):
        for server in self.servers:
            if server.process:
                last = server.log().splitlines()[-15:]
                print(f"--- {server.name}", *last, sep="\n", file=sys.stderr)

    def close(self):
        for server in self.servers:
            server.kill()
        shutil.rmtree(self.folder, ignore_errors=True)

    def __enter__(self):
        try:
            self.start()
        except BaseException:
            self.show_logs()
            self.close()
            raise
        return self

    def __exit__(self, error, *_):
        if error and issubclass(error, Exception):
            self.show_logs()
        self.close()


def leads(member):
    return member.get("/v1/status/leader").json == member.peer


class Consul(Cluster):
    """Servers of the real Consul. `config` adds to their settings; `client` is the gossip port."""

    def __init__(self, members=1, args=(), config=None, binary=None):
        self.config, self.binary = config or {}, binary or os.environ["CONSUL"]
        super().__init__(members, args)

    def command(self, member, durable):
        return self.configure(member, server=True, bootstrap_expect=len(self.members))

    def configure(self, it, **role):
        used = {"http": it.http, "dns": it.dns, "serf_lan": it.client, "server": it.peer}
        ports = {name: int(address.split(":")[1]) for name, address in used.items()}
        config = {
            "node_name": it.name, "data_dir": it.data, "bind_addr": "127.0.0.1",
            "ports": {**ports, "serf_wan": -1, "grpc": -1, "grpc_tls": -1},
            "retry_join": [other.client for other in self.members if other is not it],
            "retry_interval": "1s", "disable_update_check": True, "log_level": "warn",
            "performance": {"raft_multiplier": 1}, "limits": {"http_max_conns_per_client": 15000},
            **role, **self.config,
        }
        with open(f"{it.data}.json", "w") as file:
            json.dump(config, file)
        return [self.binary, "agent", "-config-file", file.name]

    def agent(self, name, args=(), wait=True):
        agent = Server(self, name)
        agent.command = [*self.configure(agent), *args]
        agent.start(wait)
        return agent
