"""Fixtures. Each test process has its own member. `TENURE` names the binary."""

import gc
import itertools
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import h11
import pytest
import tenure
from patience import LIMITS, SOON, until
from tenure._transport.batch import AsyncBatcher, Batcher
from tenure._transport.flows import ApiRequest, ApiResponse, Reply

HERE = Path(__file__).parent

name_numbers = itertools.count()
TENURE = os.environ["TENURE_BINARY"] = os.environ.get("TENURE", "tenure")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Prints the totals in the format that all suites of the repository share."""
    passed, failed, errors = (
        len(terminalreporter.stats.get(outcome, [])) for outcome in ("passed", "failed", "error")
    )
    terminalreporter.write_line(f"{passed} passed, {failed + errors} failed")


@pytest.fixture(autouse=True)
def limits() -> Iterator[pytest.MonkeyPatch]:
    """Extends the client's time limits, and fails a test that hangs."""
    signal.signal(signal.SIGALRM, lambda *_: pytest.fail("the test hangs"))
    signal.alarm(int(3 * SOON))

    with pytest.MonkeyPatch.context() as patch:
        for namespace, name, value in LIMITS:
            patch.setitem(namespace, name, value)
        yield patch

    signal.alarm(0)


@pytest.fixture
def reserved() -> Iterator[str]:
    """An address that refuses connections, and that no other process gets. A member can use it."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{holder.getsockname()[1]}"


class Server:
    """A member. At a reserved address, it can be stopped and started again."""

    def __init__(self, directory: Path, *flags: str, address: str = "127.0.0.1:0") -> None:
        self.directory = directory
        self.address = address
        self.flags = flags
        self.start()

    def start(self) -> None:
        log = self.directory / "log"
        with open(log, "wb") as out:
            self.process = subprocess.Popen(
                [TENURE, "serve", "--listen", self.address]
                + ["--data-dir", str(self.directory / "data"), *self.flags],
                stdout=out,
                stderr=out,
            )

        # The log shows which port the member has chosen.
        serving = re.compile(r"serving on (\S+) ")
        until(lambda: serving.search(log.read_text()) or self.process.poll() is not None)
        found = serving.search(log.read_text())
        assert found, log.read_text()
        self.address = found[1]

    def stop(self) -> None:
        self.process.kill()
        self.process.wait()

    def save(self) -> str:
        """Saves a backup, and returns its file."""
        file = str(self.directory / "backup")
        subprocess.run([TENURE, "backup", "save", file, f"--endpoints={self.address}"], check=True)
        return file

    def restore(self, backup: str) -> None:
        """Destroys the member, and starts it again from a backup."""
        self.stop()
        data = self.directory / "data"
        shutil.rmtree(data)

        flags = [f"--data-dir={data}", "--name=n0", "--replace", "--no-hold"]
        subprocess.run([TENURE, "restore", backup, *flags], check=True)
        self.start()


@pytest.fixture(scope="session")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    server = Server(tmp_path_factory.mktemp("member"))
    os.environ["TENURE_ENDPOINTS"] = server.address
    yield server
    server.stop()


@pytest.fixture(scope="session")
def restored_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    """A member in its settle period."""
    server = Server(tmp_path_factory.mktemp("restored"))
    try:
        backup = server.save()
        server.address = "127.0.0.1:0"
        server.restore(backup)
        yield server
    finally:
        server.stop()


@pytest.fixture
def own_server(tmp_path: Path, reserved: str) -> Iterator[Server]:
    """A member that the test may stop."""
    server = Server(tmp_path, address=reserved)
    yield server
    server.stop()


@pytest.fixture
def client(server: Server) -> Iterator[tenure.Client]:
    with tenure.Client(server.address) as client:
        yield client


@pytest.fixture
def name() -> str:
    """A name that no other test uses."""
    return f"test-{os.getpid()}-{next(name_numbers)}"


@pytest.fixture(scope="session")
def postgres_socket() -> Iterator[str]:
    """Starts PostgreSQL, which listens only on a socket in this directory."""
    installed = sorted(map(str, Path("/usr/lib/postgresql").glob("*/bin")))
    assert installed, "this test needs PostgreSQL in /usr/lib/postgresql"
    directory = tempfile.mkdtemp()
    account: dict[str, Any] = {}
    if os.getuid() == 0:  # PostgreSQL refuses to run as root.
        account = {"user": "postgres", "group": "postgres"}
        shutil.chown(directory, **account)

    initdb = [f"{installed[-1]}/initdb", "-Upostgres", "-Atrust", "-EUTF8", "--no-sync", directory]
    subprocess.run(initdb, cwd="/", check=True, capture_output=True, **account)

    serve = [f"{installed[-1]}/postgres", "-D", directory, "-k", directory, "-h", "", "-F"]
    with open(f"{directory}/log", "wb") as log:
        server = subprocess.Popen(serve, cwd="/", stderr=log, **account)
    try:
        until(lambda: "ready to accept" in Path(directory, "log").read_text(), "PostgreSQL")
        yield directory
    finally:
        server.send_signal(signal.SIGINT)
        server.wait()
        shutil.rmtree(directory)


@pytest.fixture
def postgres(postgres_socket: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Names an empty database in the environment. List this fixture before `programs`."""
    import psycopg  # Not installed where only the web frameworks are tested.

    monkeypatch.setenv("PGHOST", postgres_socket)
    monkeypatch.setenv("PGUSER", "postgres")
    monkeypatch.setenv("PGDATABASE", "postgres")

    # This is much faster than a new database.
    with psycopg.connect(autocommit=True) as db:
        others = "backend_type = 'client backend' and pid <> pg_backend_pid()"
        db.execute(f"select pg_terminate_backend(pid) from pg_stat_activity where {others}")
        db.execute("drop schema public cascade; create schema public")


def guard_sql(database: str) -> str:
    """The SQL that creates the guards and the outbox."""
    return subprocess.check_output([TENURE, "guard", "sql", database], text=True)


def publish(client: tenure.Client, key: str, content: str, **fields: object) -> None:
    client.change("configs:publish", {"key": key, "content": content, **fields})


@pytest.fixture
def caplog(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    """Holds and locks log when they are collected, so those of earlier tests must go first."""
    gc.collect()
    return caplog


def logged(caplog: pytest.LogCaptureFixture, text: str) -> list[str]:
    """The level of each message that contains `text`."""
    return [record.levelname for record in caplog.records if text in record.getMessage()]


def refusal(code: str) -> Reply:
    """A reply for `Network.intercept`."""
    return ApiResponse(400, {"code": code})


class Network:
    """Records the tries of all clients in this process."""

    def __init__(self) -> None:
        self.requests: list[ApiRequest] = []
        self.intercept: Callable[[ApiRequest], Reply | None] = lambda request: None
        """If this returns a reply, the request is not sent."""

    def calls(self, *prefixes: str) -> list[str]:
        """The names of the recorded calls that start with one of the prefixes."""
        names = (request.url.rpartition("/")[2] for request in self.requests)
        return [name for name in names if name.startswith(prefixes)]


@pytest.fixture
def network(monkeypatch: pytest.MonkeyPatch) -> Network:
    network = Network()
    send = Batcher.send
    send_async = AsyncBatcher.send

    def record(request: ApiRequest) -> Reply | None:
        network.requests.append(request)
        return network.intercept(request)

    def record_and_send(batcher: Any, request: ApiRequest) -> Reply:
        return record(request) or send(batcher, request)

    async def record_and_send_async(batcher: Any, request: ApiRequest) -> Reply:
        return record(request) or await send_async(batcher, request)

    monkeypatch.setattr(Batcher, "send", record_and_send)
    monkeypatch.setattr(AsyncBatcher, "send", record_and_send_async)
    return network


class Programs:
    """Starts Python programs like a user, in their own directory."""

    def __init__(self, directory: Path, address: str) -> None:
        self.directory = directory
        self.started: list[subprocess.Popen[str]] = []

        path = os.pathsep.join(map(str, [HERE, HERE.parent / "recipes", HERE.parent / "src"]))
        self.environment: dict[str, str] = {
            **os.environ,
            "TENURE_ENDPOINTS": address,
            "PYTHONPATH": path,
            "GUNICORN_CMD_ARGS": "--no-control-socket",
            # Choose a time zone where it is noon, so the date does not change during a test.
            "TZ": f"TEST{time.gmtime().tm_hour - 12:+d}",
        }
        # Allow bytecode caching, or each program would compile all modules again.
        self.environment.pop("PYTHONDONTWRITEBYTECODE", None)

    def start(self, *arguments: str, role: str = "survives") -> subprocess.Popen[str]:
        """`sitecustomize.py` describes the roles."""
        pipe = subprocess.PIPE
        program = subprocess.Popen(
            [sys.executable, *arguments],
            cwd=self.directory,
            env={**self.environment, "TEST_ROLE": role},
            stdin=pipe,
            stdout=pipe,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.started.append(program)
        return program

    def start_relay(self, database_url: str) -> None:
        command = [TENURE, "relay", "--database", database_url]
        self.started.append(subprocess.Popen(command, env=self.environment, text=True))

    def run(self, *arguments: str) -> str:
        """Runs a program to its end, and returns what it printed."""
        return self.start(*arguments).communicate(timeout=SOON)[0]

    def run_bare(self, *arguments: str) -> str:
        """Like `run`, but hides all installed packages except the client's one dependency."""
        (self.directory / "h11").symlink_to(Path(h11.__file__).parent)
        return self.run("-S", *arguments)

    def resume(self, program: subprocess.Popen[str]) -> None:
        """Resumes a program that is waiting in a test pause (see `sitecustomize.py`)."""
        (self.directory / f"resume-{program.pid}").touch()
        program.send_signal(signal.SIGCONT)

    def lines(self, file: str) -> list[str]:
        path = self.directory / file
        return path.read_text().splitlines() if path.exists() else []


@pytest.fixture
def programs(server: Server, tmp_path: Path) -> Iterator[Programs]:
    programs = Programs(tmp_path, server.address)
    yield programs

    for program in programs.started:
        if program.poll() is None:
            program.send_signal(signal.SIGCONT)
            program.kill()
        program.wait()

        for pipe in (program.stdin, program.stdout):
            if pipe is not None:
                pipe.close()
