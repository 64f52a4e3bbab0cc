"""The database behind a record store, and the ways in which it fails.

A `Store` is a schema that members reach through their own proxy. So tests can share a server, even
the one in TENURE_TEST_STORE_URL, and still cause outages. Crashes and failovers need a `Postgres`.
"""

import contextlib
import os
import pathlib
import shutil
import signal
import socket
import subprocess
import tempfile
import threading
import urllib.parse
import uuid

import psycopg

from launch import WAIT, Running, reserve_port, until

EXTERNAL_URL = os.environ.get("TENURE_TEST_STORE_URL")
# The word is the same with and without percent-encoding, so one search finds both.
PASSWORD_WORD = "swordfish"
PASSWORD = f"p@ss/{PASSWORD_WORD}"
# SCRAM is slow in a debug build, so only the tests of TLS use it.
AUTHENTICATION = """
host    all,replication postgres all trust
hostssl all             all      all scram-sha-256
host    all             all      all password
"""
# The other rows of `tenure_records` are marks.
IS_RECORD = "length(name) > 1"


def query(url, statement, *values):
    """Runs a statement on a new connection, and returns the first value of its result, if any."""
    with psycopg.connect(url, autocommit=True, connect_timeout=WAIT) as connection:
        cursor = connection.execute(statement, values or None)
        row = cursor.description and cursor.fetchone()
        return row and row[0]


class Proxy:
    """Forwards TCP connections to the server at a URL."""

    def __init__(self, url):
        self.lock = threading.Lock()
        self.sockets = set()
        self.flowing = threading.Event()

        self.listener = socket.create_server(("127.0.0.1", reserve_port()))
        self.port = self.listener.getsockname()[1]

        self.route(url)
        threading.Thread(target=self.accept, daemon=True).start()

    def route(self, url):
        """Cuts all connections, and sends new ones to `url`. With None, it cuts those too."""
        with self.lock:
            self.target = url and urllib.parse.urlsplit(url)
            self.cut(*self.sockets)
        self.flowing.set()

    def freeze(self):
        """Keeps the connections open, but delivers nothing."""
        self.flowing.clear()

    def thaw(self):
        self.flowing.set()

    def close(self):
        self.cut(self.listener)
        self.route(None)

    def accept(self):
        with contextlib.suppress(OSError), self.listener:
            while True:
                client, _ = self.listener.accept()
                threading.Thread(target=self.serve, args=[client], daemon=True).start()

    def serve(self, client):
        with contextlib.suppress(OSError), client:
            with self.lock:
                if not self.target:
                    return
                server = socket.create_connection((self.target.hostname, self.target.port or 5432))
                self.sockets |= {client, server}

            responses = threading.Thread(target=self.forward, args=[server, client], daemon=True)
            responses.start()
            self.forward(client, server)
            responses.join()

            with self.lock, server:
                self.sockets -= {client, server}

    def forward(self, source, sink):
        with contextlib.suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 16):
                self.flowing.wait()
                sink.sendall(data)
        self.cut(source, sink)

    @staticmethod
    def cut(*sockets):
        for connection in sockets:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)


class Postgres(Running):
    """A server in a temporary directory. The user in `url` has a password, and is not a superuser."""

    # PostgreSQL refuses to run as root.
    ACCOUNT = {"user": "postgres"} if os.getuid() == 0 else {}

    def __init__(self):
        installed = max(pathlib.Path("/usr/lib/postgresql").glob("*/bin/initdb")).parent
        self.programs = pathlib.Path(os.environ.get("TENURE_TEST_PROGRAMS", installed))
        self.directory = self.chown(pathlib.Path(tempfile.mkdtemp(prefix="tenure-test-")))
        self.data = self.directory / "data"
        self.log_file = self.directory / "log"
        self.port = reserve_port()
        self.process = None
        self.flags = []

        self.url = f"postgres://tenure:{urllib.parse.quote(PASSWORD, safe='')}@127.0.0.1:{self.port}/postgres"
        self.admin_url = f"postgres://postgres@127.0.0.1:{self.port}/postgres"

    def chown(self, path):
        if self.ACCOUNT:
            shutil.chown(path, **self.ACCOUNT)
        return path

    def run(self, program, *arguments):
        command = [self.programs / program, *arguments]
        subprocess.run(command, check=True, cwd=self.directory, stdout=subprocess.DEVNULL, **self.ACCOUNT)

    def sql(self, statement, *values):
        return query(self.admin_url, statement, *values)

    def create(self):
        self.run("initdb", "-Upostgres", "-Atrust", "-EUTF8", "--no-locale", "--no-sync", self.data)
        (self.data / "pg_hba.conf").write_text(AUTHENTICATION)

        self.start()
        self.sql(f"CREATE USER tenure PASSWORD '{PASSWORD}'; GRANT CREATE ON DATABASE postgres TO tenure")
        return self

    def start(self):
        if not self.data.exists():
            return self.create()

        command = [self.programs / "postgres", "-D", self.data, "-F", "-k", "", "-h127.0.0.1", f"-p{self.port}"]
        # With mmap, a killed server leaves no files in /dev/shm.
        command += ["--dynamic_shared_memory_type=mmap", "--wal_keep_size=1GB", *self.flags]

        with open(self.log_file, "ab") as log:
            self.process = subprocess.Popen(command, cwd="/", stdout=log, stderr=log, **self.ACCOUNT)
        until(self.is_ready, "PostgreSQL")
        return self

    def is_ready(self):
        assert self.process.poll() is None, self.log_file.read_text()
        with contextlib.suppress(psycopg.OperationalError):
            return self.sql("SELECT true")

    def kill(self):
        """Sends SIGKILL to all processes of the server. Each has its own process group, so they are
        recognized by their working directory."""

        def are_gone():
            found = False
            for directory in pathlib.Path("/proc").glob("[0-9]*"):
                with contextlib.suppress(OSError):
                    if self.data.samefile(directory / "cwd"):
                        found = True
                        os.kill(int(directory.name), signal.SIGKILL)
            return not found

        self.process.kill()
        until(are_gone, "the end of PostgreSQL")
        self.process.wait()

    def stop(self):
        if self.process:
            self.process.send_signal(signal.SIGQUIT)
            self.process.wait()

    def close(self):
        self.stop()
        shutil.rmtree(self.directory, ignore_errors=True)


class Replica(Postgres):
    """An asynchronous streaming replica."""

    def __init__(self, primary):
        super().__init__()
        self.primary = primary
        self.link = Proxy(primary.url)

    def create(self):
        source = f"postgres://postgres@127.0.0.1:{self.link.port}"
        self.run("pg_basebackup", "-d", source, "-D", self.data, "--write-recovery-conf", "-cfast", "--no-sync")
        return self.start()

    def fall_behind(self):
        """Replays all commits so far, and receives no later ones."""
        position = self.primary.sql("SELECT pg_current_wal_flush_lsn()")
        until(lambda: self.sql("SELECT pg_last_wal_replay_lsn() >= %s", position), "the replica")
        self.link.route(None)

    def promote(self):
        assert self.sql("SELECT pg_promote()")

    def close(self):
        self.link.close()
        super().close()


class PgBouncer(Running):
    """A pooler with its default settings, which include session mode."""

    def __init__(self, server):
        self.server = server
        self.port = reserve_port()
        self.url = server.url.replace(f":{server.port}/", f":{self.port}/")
        self.process = None

    def start(self):
        users = self.server.directory / "users"
        users.write_text(f'"tenure" "{PASSWORD}"\n')

        settings = self.server.directory / "pgbouncer.ini"
        settings.write_text(
            f"[databases]\npostgres = host=127.0.0.1 port={self.server.port}\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {self.port}\n"
            f"unix_socket_dir =\nauth_file = {self.server.chown(users)}\n"
        )

        program = shutil.which("pgbouncer") or "/usr/sbin/pgbouncer"
        self.process = subprocess.Popen([program, self.server.chown(settings)], cwd="/", **Postgres.ACCOUNT)
        until(self.is_ready, "PgBouncer")
        return self

    def is_ready(self):
        assert self.process.poll() is None, "PgBouncer has ended"
        with contextlib.suppress(psycopg.OperationalError):
            return query(self.url, "SELECT true")

    def close(self):
        if self.process:
            self.process.kill()
            self.process.wait()


class Store(Running):
    """An empty schema in the database at `server_url`. Members use `url`, which leads to the proxy."""

    def __init__(self, server_url):
        self.server_url = server_url
        self.schema = f"test_{uuid.uuid4().hex}"
        self.proxy = Proxy(server_url)

        parts = urllib.parse.urlsplit(self.in_schema(server_url))
        login, at, _ = parts.netloc.rpartition("@")
        self.url = parts._replace(netloc=f"{login}{at}127.0.0.1:{self.proxy.port}").geturl()

    def in_schema(self, url):
        separator = "&" if "?" in url else "?"
        return f"{url}{separator}options=-c%20search_path%3D{self.schema}"

    def start(self):
        self.sql(f"CREATE SCHEMA {self.schema}")
        return self

    def sql(self, statement, *values):
        """Bypasses the proxy, so it works during an outage."""
        return query(self.in_schema(self.server_url), statement, *values)

    def rows(self, containing=""):
        """Counts the rows of records, by a part of their key or result."""
        has_text = "position(%s IN coalesce(record, '') || coalesce(result, '')) > 0"
        return self.sql(f"SELECT count(*) FROM tenure_records WHERE {IS_RECORD} AND {has_text}", containing.encode())

    def save(self):
        self.sql("CREATE TABLE saved AS SELECT * FROM tenure_records")

    def roll_back(self):
        """Returns to the saved rows and marks, like a point-in-time recovery."""
        self.sql("TRUNCATE tenure_records; INSERT INTO tenure_records SELECT * FROM saved")

    def is_citus(self):
        return self.sql("SELECT true FROM pg_extension WHERE extname = 'citus'")

    def disconnect(self):
        self.proxy.route(None)

    def connect(self, server=None):
        """Ends an outage. With `server`, this is a failover."""
        if server:
            self.server_url = server.url
        self.proxy.route(self.server_url)

    def close(self):
        self.proxy.close()
        if self.server_url == EXTERNAL_URL:
            self.sql(f"DROP SCHEMA IF EXISTS {self.schema} CASCADE")
