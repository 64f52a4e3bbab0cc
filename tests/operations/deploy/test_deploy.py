"""Follows docs/guides/deploy.md in a shell, while customers pay.

In each section of the guide, the first block starts the processes, and the others deploy. The
provider stalls before each deployment, so the signal always meets running and waiting payments. It
ignores idempotency keys, so every repeat counts as a second charge.
"""

import contextlib
import http.client
import http.server
import json
import os
import pathlib
import re
import select
import shutil
import signal
import socket
import socketserver
import subprocess
import sys
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from launch import TENURE, WAIT, Member, environment, reserve_port, until

HERE = pathlib.Path(__file__).parent
GUIDE = (HERE.parents[2] / "docs/guides/deploy.md").read_text()
CUSTOMERS = 12
GUNICORN_WORKERS = 4


def blocks(heading, language="sh"):
    section = GUIDE.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(f"```{language}\n(.*?)```", section, re.S)


def post(address, path, body, headers):
    with contextlib.closing(http.client.HTTPConnection(address, timeout=WAIT)) as connection:
        connection.request("POST", path, body, headers)
        response = connection.getresponse()
        return response, response.read().decode()


class Provider(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        site, order = self.server.site, self.rfile.read(int(self.headers["Content-Length"])).decode()
        site.charges.append(order)
        if not site.provider_responds.is_set():
            site.stalled.append(order)
            site.provider_responds.wait()
        self.wfile.write(f"HTTP/1.0 200 OK\r\n\r\nreceipt {order}".encode())


class Relay(socketserver.BaseRequestHandler):
    """Hides from the gate which connections the shop has accepted, as another machine would."""

    def handle(self):
        site = self.server.site
        with contextlib.suppress(OSError), socket.create_connection(site.shop.split(":")) as shop:
            peers = {shop: self.request, self.request: shop}
            while True:
                source = select.select(peers, [], [])[0][0]
                if not (data := source.recv(65536)):
                    return
                peers[source].sendall(data)


class Server(socketserver.ThreadingTCPServer):
    daemon_threads = True
    request_queue_size = 128


class Site:
    """A member, a provider, customers, and the operator's shell. `stack` ends them."""

    def __init__(self, directory, stack):
        self.directory, self.stack = directory, stack
        self.charges, self.stalled, self.receipts, self.customers = [], [], [], []
        self.provider_responds, self.closing = threading.Event(), threading.Event()
        self.provider_responds.set()
        self.pool = stack.enter_context(ThreadPoolExecutor(CUSTOMERS))
        self.member = stack.enter_context(Member())
        self.shop, self.gate = (f"127.0.0.1:{reserve_port()}" for _ in range(2))
        self.addresses = {
            "http://10.0.0.5:8000": self.serve(Relay),
            "10.0.0.5:8000": self.shop,
            "127.0.0.1:8000": self.shop,
            "127.0.0.1:8080": self.gate,
        }
        shutil.copy(HERE / "shop.py", directory)
        (directory / "tenure").symlink_to(TENURE)
        variables = environment(
            PATH=f"{directory}:{os.path.dirname(sys.executable)}:{os.environ['PATH']}",
            XDG_RUNTIME_DIR=str(directory),  # for gunicorn's control socket
            TENURE_ENDPOINTS=self.member.endpoint,
            PROVIDER=self.serve(Provider),
        )
        self.shell = stack.enter_context(
            subprocess.Popen(
                "sh", stdin=subprocess.PIPE, text=True, cwd=directory, env=variables, start_new_session=True
            )
        )
        stack.callback(os.killpg, self.shell.pid, signal.SIGKILL)
        stack.callback(self.provider_responds.set)
        self.ended = threading.Event()
        stack.callback(self.ended.set)
        self.type('kill() { command kill "$@" && touch signalled; }')

    def serve(self, handler):
        server = self.stack.enter_context(Server(("127.0.0.1", 0), handler))
        server.site = self
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        self.stack.callback(server.shutdown)
        return f"http://127.0.0.1:{server.server_address[1]}"

    def type(self, commands):
        for shown, real in self.addresses.items():
            commands = commands.replace(shown, real)
        print(commands, file=self.shell.stdin, flush=True)

    def until(self, condition, description):
        """Like `until`, but fails at once if a customer has failed, or the test is over."""

        def checked():
            assert not self.ended.is_set()
            for customer in self.customers:
                if customer.done():
                    customer.result()
            return condition()

        return until(checked, description)

    def wait_for_file(self, name):
        self.until((self.directory / name).exists, f"the file `{name}`")
        (self.directory / name).unlink()

    def wait_for_receipts(self):
        goal = len(self.receipts) + 3 * CUSTOMERS
        self.until(lambda: len(self.receipts) >= goal, "more receipts")

    def pay(self, address, path, order):
        def receipt():
            response, body = post(address, path, order, {"Idempotency-Key": order})
            if response.getheader("Idempotency-Retry") == "same-key":
                return None
            assert (response.status, body) == (200, f"receipt {order}"), body
            return body

        self.until(receipt, "a receipt")

    def pay_at_shop(self, order):
        self.pay(self.shop, "/pay", order)

    def pay_at_gate(self, order):
        self.pay(self.gate, "/plain", order)

    def pay_by_job(self, order):
        request = json.dumps({"queue": "charges", "jobs": [{"payload": order}]})
        [queued] = json.loads(post(self.member.endpoint, "/v1/queues:enqueue", request, {})[1])["jobs"]

        def is_done():
            job = json.loads(self.member.read(f"v1/jobs/{queued['id']}"))["job"]
            assert job["attempt"] <= 1, f"a job has lost an attempt: {job}"
            return job["state"] == "done"

        self.until(is_done, "the end of a job")

    def follow(self, start, deployment, pay, running=GUNICORN_WORKERS, seconds=1):
        """Deploys under load. `running` payments continue for `seconds` after the first signal."""

        def customer():
            while not self.closing.is_set():
                pay(order := str(uuid.uuid4()))
                self.receipts.append(order)

        self.type(start)
        self.customers = [self.pool.submit(customer) for _ in range(CUSTOMERS)]
        self.wait_for_receipts()

        self.provider_responds.clear()
        self.until(lambda: len(self.stalled) >= running, "running payments")
        self.type(f"{deployment}touch deployed")
        self.wait_for_file("signalled")
        time.sleep(seconds)
        self.provider_responds.set()
        self.wait_for_file("deployed")
        self.wait_for_receipts()

        self.closing.set()
        for it in self.customers:
            it.result()
        # A repeat gets the receipt only if the old process has stored it.
        if pay != self.pay_by_job:
            for order in self.receipts:
                pay(order)
        assert sorted(self.charges) == sorted(self.receipts)


@pytest.fixture
def site(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Site(tmp_path, stack)


def test_an_application_with_the_middleware_restarts(site):
    start, restart = blocks("An application with the middleware")
    site.follow(start, restart, site.pay_at_shop)


def test_a_worker_is_replaced(site):
    (site.directory / "worker.py").write_text(*blocks("A worker", "python"))
    start, replace = blocks("A worker")
    site.follow(start, replace, site.pay_by_job, running=1)


def test_a_command_line_worker_is_replaced(site):
    (site.directory / "charge.sh").write_text('curl -sf -d @- "$PROVIDER"')
    [command] = re.findall("`(tenure queue work .*?)`", GUIDE)
    start, replace = (block.replace("python worker.py", command) for block in blocks("A worker"))
    site.follow(start, replace, site.pay_by_job, running=1)


def test_a_gate_restarts_during_slow_payments(site):
    start, restart, _ = blocks("A gate")
    site.follow(start, restart, site.pay_at_gate, seconds=12)


def test_an_application_beside_its_gate_restarts(site):
    start, _, restart = blocks("A gate")
    site.follow(start, restart, site.pay_at_gate)


def test_an_application_elsewhere_restarts_after_the_drain(site):
    start, drain, _ = blocks("A gate with an application elsewhere")
    site.follow(start, drain, site.pay_at_gate)


def test_an_application_elsewhere_reloads(site):
    start, _, reload = blocks("A gate with an application elsewhere")
    site.follow(start, reload, site.pay_at_gate)


def test_without_the_drain_payments_need_a_person(site):
    start, _, _ = blocks("A gate with an application elsewhere")
    with pytest.raises(AssertionError, match="outcome-unknown"):
        site.follow(start, "kill $shop; wait $shop\n", site.pay_at_gate)
