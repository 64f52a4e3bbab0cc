"""All processes of the marketplace, with their data in a temporary directory."""

import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import urlopen

import tenure
from django.conf import settings
from django.core.management import call_command
from django.db import connection

from marketplace.models import Seller

from .provider import Provider

ROOT = Path(__file__).parents[1]
MANAGE = [sys.executable, str(ROOT / "manage.py")]
TENURE = [os.environ["TENURE_BINARY"]] if "TENURE_BINARY" in os.environ else [sys.executable, "-m", "tenure"]


class System(ExitStack):
    """Its block starts the provider, Tenure, the relay and the web process, and ends every process."""

    def __init__(self, web_port=0):
        super().__init__()
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="payouts-")))
        self.provider = self.enter_context(Provider())

        tenure_port = self.reserve_port()
        web_port = web_port or self.reserve_port()
        self.endpoint = f"127.0.0.1:{tenure_port}"
        self.url = f"http://127.0.0.1:{web_port}"

        # Keep everything away from the user's own Tenure.
        for name in [name for name in os.environ if name.startswith("TENURE_") and name != "TENURE_BINARY"]:
            del os.environ[name]
        database = self.directory / "db.sqlite3"
        os.environ.update(TENURE_ENDPOINTS=self.endpoint, DATABASE_FILE=str(database))
        os.environ.update(BANK_URL=self.provider.url, MAIL_URL=self.provider.url)
        self.client = tenure.Client(self.endpoint, timeout=60)

        self.processes = []
        serve = [*TENURE, "serve", "--data-dir", str(self.directory / "tenure"), "--listen", self.endpoint]
        self.server = self.add_process("tenure", serve, port=tenure_port)
        self.relay = self.add_process("relay", relay_command(database))
        self.web = self.add_process("web", [*MANAGE, "runserver", "--noreload", str(web_port)], port=web_port)

    def __enter__(self):
        signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))
        try:
            create_database(os.environ["DATABASE_FILE"])
            for process in self.server, self.relay, self.web:
                process.start()
        except BaseException:
            self.close()
            raise
        return self

    def reserve_port(self):
        """Returns a free port. On Linux, no other program gets it while its server is down."""
        holder = self.enter_context(socket.socket())
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        port = holder.getsockname()[1]

        # Other systems would not let the server bind the port too.
        if sys.platform != "linux":
            holder.close()
        return port

    def add_process(self, name, command, **options):
        process = Process(command, self.directory / f"{name}.log", **options)
        self.callback(process.stop, signal.SIGKILL)
        self.processes.append(process)
        return process

    def add_worker(self, name, **options):
        return self.add_process(name, [*MANAGE, "worker"], **options)

    def start_run(self):
        """Runs the schedule now, and keeps it from also running at 3 o'clock."""
        schedule = self.client.schedule("nightly-payouts")
        self.until("a worker has created the schedule", schedule.get)
        schedule.pause()
        return self.client.job(schedule.run())

    def post(self, path, **fields):
        with urlopen(self.url + path, urlencode(fields).encode(), timeout=60) as response:
            return json.load(response)

    def check_processes(self):
        for process in self.processes:
            process.check()

    def until(self, description, condition):
        return until(description, lambda: self.check_processes() or condition())


class Process:
    """A program that can be restarted. If it has a `port`, it is ready once it listens there."""

    def __init__(self, command, log, port=None, shows_output=False):
        self.command = command
        self.log = log
        self.port = port
        self.shows_output = shows_output
        self._child = None

    def start(self):
        with self.log.open("a") as log:
            stdout = None if self.shows_output else log
            self._child = subprocess.Popen(self.command, stdin=subprocess.DEVNULL, stdout=stdout, stderr=log)

        if self.port:
            until(f"port {self.port} is open", lambda: self.check() or is_listening(self.port))

    def send_signal(self, number):
        self._child.send_signal(number)

    def stop(self, number=None):
        """Sends the signal, if there is one, and returns the exit status."""
        child, self._child = self._child, None
        if child is None:
            return None

        if number:
            child.send_signal(number)
        return child.wait()

    def check(self):
        if self._child and self._child.poll() is not None:
            raise RuntimeError(f"`{' '.join(self.command)}` has ended:\n{self.log.read_text()[-3000:]}")


def create_database(file):
    connection.close()
    settings.DATABASES["default"]["NAME"] = str(file)
    call_command("migrate", verbosity=0)

    # The outbox's SQL has shortened this connection's timeout.
    connection.close()


def relay_command(database):
    return [*TENURE, "relay", "--database", f"sqlite:{database}"]


def add_seller(provider, number, fault=None):
    seller = Seller.objects.create(id=number, email=f"seller-{number}@example.org", account=f"account-{number}")
    provider.faults[seller.account] = fault
    return seller


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def until(description, condition):
    """Returns the condition's first true value. The time limit only ends a run that hangs."""
    deadline = time.monotonic() + 240
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"gave up waiting until {description}")
        time.sleep(0.05)
    return value
