"""Members and agents of Tenure, or servers of the real Consul, for the tests in this directory.

    with Cluster(3) as cluster:     # or Consul(3)
        cluster.leader().put("/v1/kv/a", b"1")
        assert cluster.agent("web-1").get("/v1/kv/a?raw").body == b"1"

CONSUL is the path of Consul v1.16.3. Import this before the modules in `tests`.
"""

import contextlib
import http.client
import json
import os
import pathlib
import subprocess
import sys

sys.path.append(str(pathlib.Path(__file__).resolve().parents[2] / "harness"))
import launch
from launch import TENURE, WAIT, environment, reserve_port

# `firewall` tells two zones apart by the users that their servers run as.
NEAR_USER = 0
FAR_USER = 65534


class Response:
    def __init__(self, connection):
        response = connection.getresponse()
        self.status = response.status
        self.headers = response.headers
        self.body = response.read()

    @property
    def text(self):
        return self.body.decode(errors="replace")

    @property
    def json(self):
        """The body of a successful response."""
        assert self.status == 200, self
        return json.loads(self.body)

    @property
    def index(self):
        return int(self.headers["X-Consul-Index"])

    def __repr__(self):
        return f"<{self.status} {self.text[:500]!r}>"


def send(address, method, path, body=None, headers=None, timeout=WAIT):
    """Sends a request and returns its connection. A body other than bytes is sent as JSON."""
    if body is not None and not isinstance(body, bytes):
        body = json.dumps(body).encode()

    connection = http.client.HTTPConnection(address, timeout=timeout)
    connection.connect()

    # A server may refuse a large body before it has read all of it.
    with contextlib.suppress(BrokenPipeError, ConnectionResetError):
        connection.request(method, path, body, headers or {})
    return connection


def request(address, method, path, body=None, headers=None, timeout=WAIT):
    with contextlib.closing(send(address, method, path, body, headers, timeout)) as connection:
        return Response(connection)


@contextlib.contextmanager
def firewall(user, servers):
    """Drops the packets of a user to the peer and LAN ports of these servers."""

    def ip(*commands):
        subprocess.run(["ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)

    # The rule for local addresses normally precedes all others.
    if subprocess.check_output(["ip", "rule", "list", "pref", "0"]):
        ip("rule add pref 2 lookup local", "rule delete pref 0")

    ports = [address.split(":")[1] for server in servers for address in (server.peer, server.lan)]
    rules = [f"pref 1 uidrange {user}-{user} dport {port} unreachable" for port in ports]

    ip(*(f"rule add {rule}" for rule in rules))
    yield
    ip(*(f"rule delete {rule}" for rule in rules))


class Member(launch.Member):
    LISTENERS = ["--listen", "--consul", "--dns"]

    @property
    def http(self):
        return self.address_of("--consul")

    @property
    def dns(self):
        return self.address_of("--dns")

    def is_ready(self):
        response = self.get(f"/v1/health/node/{self.name}")
        # With access control on, the member refuses to list the nodes.
        if response.status in (401, 403):
            return True
        if response.status != 200:
            return False

        return any(check["CheckID"] == "serfHealth" and check["Status"] == "passing" for check in response.json)

    def leads(self):
        return self.get("/v1/status/leader").json == self.peer

    def get(self, path, **options):
        return request(self.http, "GET", path, **options)

    def put(self, path, body=None, **options):
        return request(self.http, "PUT", path, body, **options)

    def delete(self, path, **options):
        return request(self.http, "DELETE", path, **options)


class Agent(Member):
    def __init__(self, *flags, name):
        super().__init__(name=name)
        self.flags = flags

    def command(self):
        return [TENURE, "agent", "--name", self.name, "--consul=127.0.0.1:0", "--dns=127.0.0.1:0", *self.flags]


class DropIn(Member):
    """`tenure consul agent` with a configuration directory. Other nodes join a server at `lan`.

    By default, a server bootstraps alone, and a client needs a member on port 8500. A setting that is
    None is left out.
    """

    NEEDS_PEER_PORT = True
    # The login of the helpers that wait for this node.
    headers = None
    # A command that runs this node, such as `setpriv`.
    wrapper = ()

    def __init__(self, role, settings, variables=()):
        super().__init__(name=settings.get("node_name") or role, stable=True)
        self.variables = variables
        self.files = pathlib.Path(self.directory, "consul.d")
        self.flags = []
        self.files.mkdir()

        ports = {"http": self.port_of("--consul"), "dns": -1, "grpc": self.port_of("--listen")}
        base = {"node_name": role, "data_dir": self.data, "bind_addr": "127.0.0.1", "ports": ports}
        if role == "server":
            ports |= {"server": int(self.peer.split(":")[1]), "serf_lan": reserve_port()}
            host = settings.get("bind_addr", "127.0.0.1")
            self.lan = f"{host}:{ports['serf_lan']}"
            self.peer = f"{host}:{ports['server']}"
            base |= {"server": True, "bootstrap": True}
        else:
            base |= {"retry_join": ["127.0.0.1:8500"]}

        self.write("base.json", base | settings)

    def write(self, name, content):
        text = content if isinstance(content, str) else json.dumps(content)
        (self.files / name).write_text(text)
        return self

    def command(self):
        agent = [TENURE, "consul", "agent", "-config-dir", self.files, *self.flags]
        return [*self.wrapper, "env", *self.variables, *agent]

    def consul(self, verb, *words):
        """Runs a command of `consul` that controls this node."""
        command = [TENURE, "consul", verb, "-http-addr", self.http, *words]
        return subprocess.run(command, capture_output=True, text=True, env=environment(), timeout=WAIT)


class Cluster(launch.Cluster):
    MEMBER = Member
    agents = ()

    def agent(self, name, *flags, join=None, wait=True):
        """Starts a `tenure agent`. `join` is a list of addresses; by default, of all members."""
        join = ",".join(join or [member.endpoint for member in self])
        agent = Agent("--join", join, *flags, name=name)
        self.agents += (agent,)
        return agent.start(wait)

    def environment(self):
        """Variables that point the tenure command at this cluster."""
        return environment(TENURE_ENDPOINTS=",".join(member.endpoint for member in self))

    def tenure(self, *args, input="", check=True):
        """Runs the tenure command to its end."""
        done = subprocess.run(
            [TENURE, *args], input=input, capture_output=True, text=True, env=self.environment(), timeout=2 * WAIT
        )
        assert done.returncode == 0 or not check, f"tenure {args}: {done.stdout}{done.stderr}"
        return done

    def close(self):
        for server in *self.agents, *self.members:
            server.close()


class ConsulProcess(Member):
    """A server or an agent of the real Consul. `endpoint` is its port for gossip."""

    NEEDS_PEER_PORT = True

    def __init__(self, cluster, name, **role):
        super().__init__(name=name, stable=True)
        self.cluster = cluster
        self.role = role
        self.reserved["--dns"] = reserve_port()

    def command(self):
        ports = {"http": self.port_of("--consul"), "dns": self.port_of("--dns"), "serf_lan": self.port_of("--listen")}
        ports |= {"server": int(self.peer.split(":")[1]), "serf_wan": -1, "grpc": -1, "grpc_tls": -1}

        config = {
            "node_name": self.name,
            "data_dir": self.data,
            "bind_addr": "127.0.0.1",
            "retry_join": [other.endpoint for other in self.cluster if other is not self],
            "retry_interval": "1s",
            "disable_update_check": True,
            "log_level": "warn",
            "performance": {"raft_multiplier": 1},
            "limits": {"http_max_conns_per_client": 15000},
            **self.role,
            **self.cluster.config,
            "ports": ports | self.cluster.config.get("ports", {}),
        }

        with open(f"{self.directory}/config.json", "w") as file:
            json.dump(config, file)
        return [self.cluster.binary, "agent", "-config-file", file.name]


class Consul(Cluster):
    """Servers of the real Consul. `config` adds to their settings."""

    def __init__(self, size=1, config=None, binary=None):
        self.config = config or {}
        self.binary = binary or os.environ["CONSUL"]
        self.members = [ConsulProcess(self, f"n{index}", server=True, bootstrap_expect=size) for index in range(size)]

    def agent(self, name):
        agent = ConsulProcess(self, name)
        self.agents += (agent,)
        return agent.start()
