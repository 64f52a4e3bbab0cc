"""A cluster is destroyed under load, and restored from a backup that lacks its last payments.

The provider has lookups but no idempotency keys, so it charges as often as it is asked to.
Customers pay through `once`, a job or the gate. All of them repeat their order after the restore,
as if they had never got a response. Run this with `-s` to see the counts.
"""

import contextlib
import itertools
import json
import os
import re
import signal
import subprocess
import threading
import time
import uuid
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, NamedTuple

import tenure
from conftest import TENURE, Server
from patience import SOON, until

CHANNELS = ("once", "job", "gate")
CUSTOMERS_AT_ONCE = 8
# How many orders each channel takes in each phase, at least.
ORDERS = 100
# The age in seconds from which no charge can still be under way.
SETTLED_AGE = 3


class Order(NamedTuple):
    channel: str
    key: str
    has_settle: bool = True


class Provider:
    def __init__(self) -> None:
        self.charges: list[str] = []
        self.receipts: dict[str, str] = {}
        self.found: set[str] = set()
        self.delayed: set[str] = set()

    def charge(self, key: str, reference: str) -> str:
        time.sleep(0.02)
        self.charges.append(key)
        self.receipts[reference] = f"paid {key}"
        time.sleep(0.02)
        return self.receipts[reference]

    def settle(self, key: str, reference: str, age: float) -> tenure.Decision:
        if reference in self.receipts:
            self.found.add(key)
            return tenure.Done(self.receipts[reference])
        if age > SETTLED_AGE:
            return tenure.NotDone()
        self.delayed.add(key)
        return tenure.Undecided()


@contextlib.contextmanager
def application(provider: Provider) -> Iterator[str]:
    """Serves the application behind the gate, with its settle hook."""

    def respond(path: str, headers: Any, body: str) -> tuple[int, str]:
        if path != "/settle":
            return 200, provider.charge(body, headers["Tenure-Key"])
        asked = json.loads(body)
        decision = provider.settle(asked["key"], asked["effect_key"], asked["age_ms"] / 1000)
        if isinstance(decision, tenure.Done):
            return 200, json.dumps({"decision": "complete", "status": 200, "body": decision.result})
        return (200, '{"decision": "release"}') if decision == tenure.NotDone() else (503, "")

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"])).decode()
            status, text = respond(self.path, self.headers, body)
            self.send_response_only(status)
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text.encode())

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket.listen(128)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@contextlib.contextmanager
def command(server: Server, ready: str, *words: str) -> Iterator[tuple[int, str]]:
    """Runs `tenure`. Yields its process id and the match of `ready` in its output."""
    log, program = server.directory / f"{words[0]}.log", [TENURE, *words]
    env = {**os.environ, "TENURE_ENDPOINTS": server.address}
    with log.open("w") as out, subprocess.Popen(program, stdout=out, stderr=out, env=env) as child:
        try:
            yield child.pid, until(lambda: re.search(ready, log.read_text()), ready)[0]
        finally:
            child.kill()


class Shop:
    def __init__(self, client: tenure.Client, gate: str, provider: Provider) -> None:
        self.client, self.gate, self.provider = client, gate, provider
        self.paid: list[Order] = []
        self.closed = threading.Event()

    def charge_once(self, order: Order) -> str:
        def settle(attempt: tenure.UnknownAttempt) -> tenure.Decision:
            return self.provider.settle(order.key, attempt.effect_key, attempt.age)

        return self.client.once(
            order.key,
            lambda attempt: self.provider.charge(order.key, attempt.effect_key),
            scope="",
            wait=SOON,
            settle=settle if order.has_settle else None,
        ).text

    def try_to_pay(self, order: Order) -> str | None:
        """Returns the receipt, or `None` if the customer should try again."""
        if order.channel == "gate":
            path = "/pay" if order.has_settle else "/control"
            with contextlib.closing(HTTPConnection(self.gate, timeout=SOON)) as connection:
                connection.request("POST", path, order.key, {"Idempotency-Key": order.key})
                response = connection.getresponse()
                text = response.read().decode()
            if response.status == 200:
                return text
            assert response.headers["Idempotency-Retry"] == "same-key", text
            return None
        with contextlib.suppress(tenure.TenureError):
            if order.channel == "once":
                return self.charge_once(order)
            self.client.enqueue("charges", order, key=order.key)
            record = self.client.read("idempotency:get", {"key": order.key})["record"]
            if record["state"] == "completed":
                return str(record["result"]["body"])
        return None

    def pay(self, order: Order) -> None:
        deadline = time.monotonic() + 2 * SOON
        while (receipt := self.try_to_pay(order)) is None:
            assert time.monotonic() < deadline, f"{order} is never paid"
            time.sleep(0.1)
        assert receipt == f"paid {order.key}"

    def serve_customers(self, channel: str) -> None:
        while not self.closed.is_set():
            order = Order(channel, str(uuid.uuid4()))
            self.pay(order)
            self.paid.append(order)

    def wait_for_orders(self) -> None:
        start = len(self.paid)
        until(lambda: min(by_channel(self.paid[start:]).values()) >= ORDERS, "enough orders")


def by_channel(orders: list[Order]) -> dict[str, int]:
    return {channel: sum(order.channel == channel for order in orders) for channel in CHANNELS}


def test_nobody_pays_twice_across_a_restore(own_server: Server, tmp_path: Path) -> None:
    signal.alarm(int(10 * SOON))
    provider, store, config = Provider(), str(tmp_path / "backup"), tmp_path / "gate.toml"
    controls = [Order(channel, str(uuid.uuid4()), has_settle=False) for channel in CHANNELS * 5]
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        upstream = enter(application(provider))
        config.write_text(f'[[route]]\nmatch = "POST /pay"\nsettle = "{upstream}/settle"\n')
        gate = ("gate", upstream, "--service=shop", "--listen=127.0.0.1:0", f"--config={config}")
        _, address = enter(command(own_server, r"(?<=gate: http://)\S+(?=\n)", *gate))
        backup, _ = enter(command(own_server, "is verified", "backup", "run", store))
        client = enter(tenure.Client(own_server.address))
        shop = Shop(client, address, provider)
        worker = client.worker(
            "charges",
            lambda job: shop.charge_once(Order(*job.json())),
            concurrency=2 * CUSTOMERS_AT_ONCE,
            visibility=15,
        )
        pool = enter(ThreadPoolExecutor(10 * CUSTOMERS_AT_ONCE))
        stack.callback(worker.stop)
        stack.callback(shop.closed.set)
        pool.submit(worker.run)
        customers = pool.map(shop.serve_customers, CHANNELS * CUSTOMERS_AT_ONCE)
        shop.wait_for_orders()
        stored = set(Path(store).rglob("*"))
        until(lambda: set(Path(store).rglob("*")) - stored, "an upload")

        # Everything from here to the restore is lost.
        os.kill(backup, signal.SIGSTOP)
        os.waitpid(backup, os.WUNTRACED)
        list(pool.map(shop.pay, controls))
        shop.wait_for_orders()
        own_server.restore(store)

        repeats = pool.map(shop.pay, [*shop.paid, *controls])
        shop.wait_for_orders()
        shop.closed.set()
        list(itertools.chain(repeats, customers))
        list(pool.map(shop.pay, shop.paid))

        def unfinished_jobs() -> int:
            counts = client.read("queues:get", {"name": "charges"})["queue"]
            assert int(counts["dead"]) == 0
            states = ("ready", "scheduled", "backoff", "snoozed", "needs_decision", "leased")
            return sum(int(counts[state]) for state in states)

        until(lambda: not unfinished_jobs(), "the end of all jobs")
        page: dict[str, Any] = {"all_scopes": True, "state": "needs-reconcile"}
        while page.get("after") != "":
            listed = client.read("idempotency", page)
            assert listed["records"] == []
            page["after"] = listed["next"]

    expected = {order.key: 1 if order.has_settle else 2 for order in [*shop.paid, *controls]}
    assert Counter(provider.charges) == expected
    found = by_channel([order for order in shop.paid if order.key in provider.found])
    assert min(found.values()) >= ORDERS - CUSTOMERS_AT_ONCE
    print(f"charged once: {by_channel(shop.paid)}\nforgotten, and found by settle: {found}")
    print(f"had to retry: {len(provider.delayed)}\ncharged twice without settle: {len(controls)}")
