"""All processes of the service, with their data in temporary directories."""

import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import tenure

from . import programs

ROOT = Path(__file__).parents[1]
# Each replica has a host, whose disk outlasts it. The replicas of host `a` are a1, a2, and so on.
HOSTS = "abc"
STOP_SIGNALS = signal.SIGINT, signal.SIGTERM, signal.SIGHUP


class System(ExitStack):
    """Its block starts PostgreSQL, Tenure, the replicas and the front end, and removes them all.

    `show` gets each line that a process logs. `replica_env` has further variables for the replicas.
    """

    def __init__(self, replica_env, web_port=0, tenure_port=0, show=lambda name, line: None):
        super().__init__()
        self.tenure_program = programs.find_tenure()
        self.go_program = programs.find_go()
        self.postgres_programs = programs.find_postgres()

        self.replica_env = replica_env
        self.web_port = self.reserve_port(web_port)
        self.tenure_port = self.reserve_port(tenure_port)
        self.url = f"http://127.0.0.1:{self.web_port}"
        self.endpoint = f"127.0.0.1:{self.tenure_port}"
        self.show = show

        self.processes = []
        self.replicas = {}  # the newest replica of each host
        self.generations = Counter()

    def __enter__(self):
        for number in STOP_SIGNALS:
            signal.signal(number, self.interrupt)

        # Keep everything away from the user's own Tenure and PostgreSQL.
        for name in [name for name in os.environ if name.startswith(("TENURE_", "PG"))]:
            del os.environ[name]
        os.environ.update(TENURE_ENDPOINTS=self.endpoint, no_proxy="127.0.0.1")

        try:
            self.start()
        except BaseException:
            self.close()
            raise
        return self

    def interrupt(self, number, frame):
        # A second Ctrl-C must not cut the cleanup short.
        for each in STOP_SIGNALS:
            signal.signal(each, signal.SIG_IGN)
        self.show = lambda name, line: None
        raise KeyboardInterrupt

    def start(self):
        self.directory = self.create_directory()
        run([self.go_program, "build", "-buildvcs=false", "-o", self.directory / "replica", "./replica"], cwd=ROOT)
        self.start_postgres()

        self.start_tenure()
        self.client = self.enter_context(tenure.Client(self.endpoint, timeout=60))
        self.publish_margin(20)

        for host in HOSTS:
            self.start_replica(host)
        self.spawn("frontend", [sys.executable, "-um", "frontend"], {"PORT": str(self.web_port)}, cwd=ROOT)
        self.until("the front end listens", lambda: is_listening(self.web_port))

    def start_postgres(self):
        """The server has no TCP port, only a socket in its private directory."""
        directory, account = self.create_directory(), programs.postgres_account()
        if account:
            os.chown(directory, account["user"], account["group"])
        self.database_url = f"postgres:///postgres?user=postgres&host={directory}"

        initdb = [self.postgres_programs / "initdb", "-D", "data", "-U", "postgres", "-A", "trust"]
        run([*initdb, "--no-sync", "--no-locale", "-E", "UTF8"], cwd=directory, **account)

        serve = [self.postgres_programs / "postgres", "-D", "data", "-F", "-h", "", "-k", directory]
        serve += ["--log_line_prefix=", "--log_checkpoints=off"]
        serve += ["--log_error_verbosity=terse", "--log_min_error_statement=panic"]
        # After SIGKILL, PostgreSQL would leave its shared memory behind.
        self.postgres = self.spawn("postgres", serve, stop_signal=signal.SIGQUIT, cwd=directory, **account)
        self.until("PostgreSQL is ready", lambda: self.postgres.has_logged("ready to accept connections"))

        self.sql(self.run_tenure("guard", "sql", "postgres"))
        self.sql((ROOT / "replica/schema.sql").read_text())

    def start_tenure(self):
        serve = [self.tenure_program, "serve", "--data-dir", self.directory / "tenure", "--listen", self.endpoint]
        self.server = self.spawn("tenure", serve)
        self.until("Tenure listens", lambda: is_listening(self.tenure_port))

    def start_replica(self, host):
        self.generations[host] += 1
        name = f"{host}{self.generations[host]}"
        env = {
            "REPLICA_NAME": name,
            "LISTEN": "127.0.0.1:0",
            "DATABASE_URL": self.database_url,
            "MARGIN_FILE": str(self.directory / f"margin-{host}.last"),
            **self.replica_env,
        }

        # The dashboard names a lock's holder after its program, which is the command's first word.
        replica = self.spawn(name, [name], env, executable=self.directory / "replica")
        self.until(f"{name} has registered", lambda: name in self.instances())
        self.replicas[host] = replica

    def replace(self, replica):
        host = next(host for host in HOSTS if self.replicas[host] is replica)
        self.start_replica(host)

    def deploy(self):
        """Replaces one replica after the other. Each stops only when its successor has registered."""
        for old in list(self.replicas.values()):
            self.replace(old)
            old.stop(signal.SIGTERM)
            self.until(f"{old.name} has exited", old.has_exited)

    def instances(self):
        return {one.instance: one for one in self.client.registry().find("pricing")}

    def leader(self):
        """Returns the leader's process and its token, or None."""
        leader = self.client.get_leader("pricing")
        for replica in self.replicas.values():
            if leader and replica.has_logged(f"serving at {leader.text}\n"):
                return replica, leader.token
        return None

    def publish_margin(self, percent):
        self.run_tenure("config", "put", "pricing/margin", f'{{"percent": {percent}}}')

    def run_tenure(self, *arguments):
        return run([self.tenure_program, *arguments])

    def sql(self, statements):
        psql = [self.postgres_programs / "psql", "-XqAt", "-v", "ON_ERROR_STOP=1", self.database_url]
        return run(psql, input=statements).strip()

    def spawn(self, name, command, env=(), stop_signal=signal.SIGKILL, **options):
        env = dict(os.environ, **dict(env))
        process = Process(name, command, lambda line: self.show(name, line), env=env, **options)
        self.callback(process.kill, stop_signal)
        self.processes.append(process)
        return process

    def create_directory(self):
        return Path(self.enter_context(tempfile.TemporaryDirectory(prefix="pricing-")))

    def reserve_port(self, port):
        """Returns this port, or a free one for 0. On Linux, no other program gets it by chance."""
        holder = self.enter_context(socket.socket())
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            holder.bind(("127.0.0.1", port))
        except OSError as error:
            sys.exit(f"error: cannot use port {port} ({error.strerror}): set PORT to the first of two free ports")
        port = holder.getsockname()[1]

        # Other systems would not let the server bind the port too.
        if sys.platform != "linux":
            holder.close()
        return port

    def until(self, description, condition):
        """Returns the condition's first true value. The time limit only ends a run that hangs."""
        deadline = time.monotonic() + 120
        while not (value := condition()):
            self.check_processes()
            if time.monotonic() > deadline:
                raise TimeoutError(f"gave up waiting until {description}")
            time.sleep(0.05)
        return value

    def check_processes(self):
        for process in self.processes:
            process.check()


class Process:
    """A running program, and its log."""

    def __init__(self, name, command, show, **options):
        self.name = name
        self.log = []
        self.may_exit = False

        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        self.child = subprocess.Popen(command, text=True, errors="replace", **pipes, **options)
        threading.Thread(target=self._read_log, args=[show], daemon=True).start()

    def _read_log(self, show):
        for line in self.child.stdout:
            self.log.append(line)
            show(line.rstrip())

    def has_logged(self, text):
        return any(text in line for line in self.log)

    def has_exited(self):
        return self.child.poll() is not None

    def stop(self, number):
        self.may_exit = True
        self.child.send_signal(number)

    def kill(self, number=signal.SIGKILL):
        self.stop(number)
        self.child.wait()

    def check(self):
        if self.has_exited() and not self.may_exit:
            raise RuntimeError(f"{self.name} has exited:\n{''.join(self.log[-20:])}")


def run(command, **options):
    result = subprocess.run(command, capture_output=True, text=True, **options)
    if result.returncode != 0:
        raise RuntimeError(f"`{Path(command[0]).name}` has failed:\n{result.stderr}")
    return result.stdout


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
