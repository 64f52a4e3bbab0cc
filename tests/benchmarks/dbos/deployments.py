"""A shop on Tenure and a shop on DBOS, with the same interface.

Each has one server that syncs its commits, and instances of the application. An instance serves one
customer at a time, like a worker of gunicorn, so no customers compete for an interpreter lock.
"""

import collections
import contextlib
import json
import pathlib
import subprocess
import sys
import tempfile
import urllib.request
import uuid

import tenure
from dbos import DBOSClient

from launch import WAIT, Member, Running, environment
from servers import Postgres

HERE = pathlib.Path(__file__).resolve().parent
STOCK = 1_000_000

Request = collections.namedtuple("Request", "key time pid")


class Deployment(Running):
    """`delay` is the providers' response time. With `at_most_once`, the checkout is changed for a
    payment provider without keys, so that it never repeats a charge."""

    def __init__(self, size, delay=0, at_most_once=False):
        self.size, self.delay, self.at_most_once = size, delay, at_most_once
        # An instance is represented by the process that takes its orders.
        self.processes, self.instances = [], []
        self.orders, self.confirmed = [], set()
        self.resources = contextlib.ExitStack()

    def start(self):
        directory = self.resources.enter_context(tempfile.TemporaryDirectory(prefix="tenure-test-"))
        self.ledger, self.log_file = pathlib.Path(directory, "ledger"), pathlib.Path(directory, "log")
        self.ledger.touch()
        self.log_file.touch()
        self.start_server()
        self.start_application()
        self.wait_until_ready()
        return self

    def spawn(self, *arguments, **variables):
        # Without cached bytecode, each restart would compile DBOS and SQLAlchemy again.
        variables["PYTHONDONTWRITEBYTECODE"] = ""
        with self.log_file.open("ab") as log:
            process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=HERE,
                env=environment(LEDGER=str(self.ledger), DELAY=str(self.delay), **variables),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
            )
        self.processes.append(process)
        return process

    def start_application(self):
        self.processes = []
        self.instances = [self.start_instance(number) for number in range(self.size)]

    def wait_until_ready(self):
        for instance, order in [(it, self.order(it)) for it in self.instances]:
            assert self.is_confirmed(instance, order), "an instance did not start"

    def kill_application(self):
        for process in self.processes:
            process.kill()
        for process in self.processes:
            process.wait()

    def kill_for_good(self, instance, worker_pid):
        """Kills an instance and the process that runs its checkout. On DBOS they are the same."""
        self.instances.remove(instance)
        for process in self.processes:
            if process.pid in (instance.pid, worker_pid):
                process.kill()
                process.wait()

    def order(self, instance):
        self.orders.append(order := uuid.uuid4().hex)
        with contextlib.suppress(BrokenPipeError):
            instance.stdin.raw.write(f"{order}\n".encode())
        return order

    def is_confirmed(self, instance, order):
        """Waits for the response to the order. Returns false if the instance is killed first."""
        response = instance.stdout.readline()
        if response:
            assert response.strip() == b"paid", response
            self.confirmed.add(order)
        else:
            assert instance.wait() == -9, self.log_file.read_text()[-4000:]
        return bool(response)

    def requests(self, kind):
        """The requests for a "charge" or a "mail" that the providers have received, by order."""
        found = collections.defaultdict(list)
        for line in self.ledger.read_text().split("\n")[:-1]:
            its_kind, order, key, time, pid = line.split()
            if its_kind == kind:
                found[order].append(Request(key, float(time), int(pid)))
        return found

    def outcome(self, order):
        """Returns "paid", "unknown charge", "unknown mail", "not accepted", or None if it runs."""
        raise NotImplementedError

    def close(self):
        self.kill_application()
        self.resources.close()


class OnTenure(Deployment):
    NAME = "Tenure"

    def start_server(self):
        self.server = self.resources.enter_context(Member(stable=True, durable=True))
        self.client = self.resources.enter_context(tenure.Client(self.server.endpoint))
        self.client.pool("lamps").create(STOCK)

    def start_instance(self, _):
        at_most_once = "1" if self.at_most_once else ""
        self.spawn("checkout.py", TENURE_ENDPOINTS=self.server.endpoint, AT_MOST_ONCE=at_most_once)
        return self.spawn("on_tenure.py", TENURE_ENDPOINTS=self.server.endpoint)

    def sold(self):
        return STOCK - self.client.pool("lamps").available()

    def outcome(self, order):
        try:
            return self.client.job(queue="checkouts", key=order).result()
        except tenure.NotFoundError:
            return "not accepted"
        except tenure.InFlightError as error:
            body = json.dumps({"id": error.facts["job"]}).encode()
        url, headers = f"http://{self.server.endpoint}/v1/jobs:get", {"content-type": "application/json"}
        with urllib.request.urlopen(urllib.request.Request(url, body, headers), timeout=WAIT) as response:
            job = json.load(response)["job"]
        return next((f"unknown {it['name']}" for it in job["steps"] if it["state"] == "needs-reconcile"), None)


class OnDbos(Deployment):
    NAME = "DBOS"

    def start_server(self):
        self.server = self.resources.enter_context(Postgres())
        self.server.sql(f"""
            CREATE TABLE products (name text PRIMARY KEY, inventory integer NOT NULL);
            CREATE TABLE attempts (key text PRIMARY KEY);
            INSERT INTO products VALUES ('lamps', {STOCK})
        """)
        self.url = self.server.admin_url.replace("postgres:", "postgresql:", 1)
        self.client = DBOSClient(system_database_url=self.url)
        self.resources.callback(self.client.destroy)

    def start_instance(self, number):
        at_most_once = "1" if self.at_most_once else ""
        return self.spawn("on_dbos.py", DATABASE_URL=self.url, EXECUTOR_ID=str(number), AT_MOST_ONCE=at_most_once)

    def sold(self):
        return STOCK - self.server.sql("SELECT inventory FROM products")

    def outcome(self, order):
        for workflow in self.client.list_workflows(workflow_ids=[order]):
            return str(workflow.error) if workflow.error else workflow.output
        return "not accepted"
