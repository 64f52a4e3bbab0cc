"""What the measurements share: inputs, CPU time, a member, and the programs of the clients."""

import contextlib
import dataclasses
import http.client
import json
import os
import pathlib
import random
import resource
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import launch

CLIENTS = pathlib.Path(__file__).parents[3] / "clients"
RUNS = 3
BATCH_CALLS = 100
LONG_WAIT = 600

type Message = dict[str, Any]

# One item of a JSON array, for each shape.
SHAPES: dict[str, Callable[[int], object]] = {
    "orders": lambda n: {"sku": f"SKU-{n}", "count": n % 7, "price": round(n * 1.37 % 500, 2), "tags": ["a", "b"]},
    "numbers": lambda n: random.Random(n).lognormvariate(0, 8),
    "prose": lambda n: f'Straße {n}: "東京" 🙂\n' * 12,
    "nested": lambda n: {"z": {"y": [{"x": {"w": [n, None, True]}}]}, "a": {}},
}


@dataclasses.dataclass(frozen=True)
class Inputs:
    scale: float
    shape: str

    def sizes(self, small: int, large: int, most: int = sys.maxsize) -> tuple[int, int]:
        return max(1, round(small * self.scale)), min(most, round(large * self.scale))

    def document(self, size: int) -> str:
        """A JSON object of about this many bytes."""
        items: list[str] = []
        while size > 0:
            items.append(json.dumps(SHAPES[self.shape](len(items)), ensure_ascii=False, separators=(",", ":")))
            size -= len(items[-1].encode()) + 1
        return '{"items":[' + ",".join(items) + "]}"


@dataclasses.dataclass(frozen=True)
class Row:
    """The seconds for a small and a large input, and those of the floor for the large one."""

    use: str
    interface: str
    sizes: tuple[int, int]
    costs: list[float]
    floor: float
    note: str


def new_name() -> str:
    return uuid.uuid4().hex


def cpu_seconds(pid: int) -> float:
    """The CPU time of all threads of a process, from the clock that Linux has for it."""
    return time.clock_gettime(~pid << 3 | 2)


def cost(work: Callable[[], object], *pids: int) -> float:
    """The CPU time that these processes, and the commands that end meanwhile, use during `work`."""

    def used() -> float:
        ended = resource.getrusage(resource.RUSAGE_CHILDREN)
        return ended.ru_utime + ended.ru_stime + sum(map(cpu_seconds, pids))

    before = used()
    work()
    return used() - before


def least(run: Callable[[], float]) -> float:
    return min(run() for _ in range(RUNS))


def post(connection: http.client.HTTPConnection, path: str, body: bytes, **headers: str) -> bytes:
    """Sends a request with a new idempotency key, unless `headers` has an empty one."""
    headers = {"content_type": "application/json", "idempotency_key": new_name(), **headers}
    connection.request("POST", path, body, {name.replace("_", "-"): it for name, it in headers.items() if it})

    response = connection.getresponse()
    text = response.read()
    assert response.status < 300, f"{path}: {response.status} {text[:300]!r}"
    return text


@contextlib.contextmanager
def running(*command: str, **options: Any) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(command, text=True, **options) as process:
        try:
            yield process
        finally:
            process.kill()


class Server:
    """A new member with fsync."""

    def __init__(self, stack: contextlib.ExitStack, *flags: str) -> None:
        self.stack = stack
        self.member = stack.enter_context(launch.Member(*flags, durable=True))
        self.pid: int = self.member.process.pid
        self.environment = launch.environment(TENURE_ENDPOINTS=self.member.endpoint)
        self.connection = http.client.HTTPConnection(self.member.endpoint, timeout=LONG_WAIT)

    def call(self, call: str, **message: object) -> Any:
        # The member closes a connection that has been idle for long.
        try:
            return self.send(call, message)
        except ConnectionError:
            self.connection.close()
            return self.send(call, message)

    def send(self, call: str, message: Message) -> Any:
        key = "" if call == "batch" else new_name()
        return json.loads(post(self.connection, f"/v1/{call}", json.dumps(message).encode(), idempotency_key=key))

    def batch(self, call: str, messages: Iterable[Message], size: int = BATCH_CALLS) -> list[Any]:
        calls = [{"path": f"/v1/{call}", "body": body, "idempotency_key": new_name()} for body in messages]
        parts = (self.call("batch", calls=calls[at : at + size]) for at in range(0, len(calls), size))

        replies = [reply for part in parts for reply in part["replies"]]
        assert all(reply["status"] == 200 for reply in replies), max(replies, key=lambda reply: reply["status"])
        return [reply["body"] for reply in replies]

    def enqueue(self, queue: str, count: int) -> None:
        pieces = (min(BATCH_CALLS, count - at) for at in range(0, count, BATCH_CALLS))
        self.batch("queues:enqueue", ({"queue": queue, "jobs": [{"payload": "x"}] * size} for size in pieces), 10)

    def await_done(self, queue: str, count: int) -> None:
        """Asks rarely, because each question costs the server time."""
        while int(self.call("queues:get", name=queue)["queue"]["done"]) < count:
            time.sleep(0.2)

    def command(self, *arguments: str, text: str = "") -> str:
        command = [launch.TENURE, *arguments]
        done = subprocess.run(command, input=text, env=self.environment, text=True, capture_output=True)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def start(self, *arguments: str) -> contextlib.AbstractContextManager[subprocess.Popen[str]]:
        silent = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        return running(launch.TENURE, *arguments, env=self.environment, **silent)


class Program:
    """The program of one client. It reads `JOB NAME SIZE FILE` from each line, and prints one when it is done."""

    def __init__(self, server: Server, language: str) -> None:
        command = {
            "Python": [sys.executable, f"{CLIENTS}/python/costs.py"],
            "TypeScript": ["node", f"{CLIENTS}/typescript/build/costs.js"],
            "Go": [os.environ["GO_COSTS"]],
            "Rust": [os.environ["TENURE_BENCH"], "costs"],
        }[language]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.process = server.stack.enter_context(running(*command, env=server.environment, **pipes))
        self.pid = self.process.pid

    def do(self, job: str, name: str, size: int, file: str = os.devnull) -> str:
        assert self.process.stdin and self.process.stdout
        print(job, name, size, file, file=self.process.stdin, flush=True)

        reply: str = self.process.stdout.readline()
        assert reply, f"the program has failed at {job}"
        return reply.strip()
