"""The same job through each interface.

The floor is the least CPU time that the server has needed for it, through any interface. The HTTP row
counts only the server.
"""

import contextlib
import functools
import json
import pathlib
import tempfile
from collections.abc import Callable, Iterator

from measure import BATCH_CALLS, RUNS, Inputs, Program, Row, Server, cost, cpu_seconds, new_name

LANGUAGES = "Python", "TypeScript", "Go", "Rust"
# How often a job repeats a call whose size grows. The programs of the clients have the same number.
CALLS = 20
VALUE_MAX = 900_000

# Each gets a new name and a size, and a job also gets the path of a JSON document of that size.
type Prepare = Callable[[Server, str, int], object]
type Job = Callable[[Server, str, int, pathlib.Path], object]


def compare(
    inputs: Inputs, job: str, use: str, sizes: tuple[int, int], ways: dict[str, Job], prepare: Prepare | None = None
) -> Iterator[Row]:
    """Measures a job in these `ways`, and in the program of each client."""
    costs: dict[str, list[float]] = {}
    server_costs = []

    for interface in (*ways, *LANGUAGES):
        with contextlib.ExitStack() as stack:
            server = Server(stack)
            file = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()), "document.json")
            program = None if interface in ways else Program(server, interface)
            pids = [server.pid, program.pid] if program else [server.pid]

            for size in sizes:
                file.write_text(inputs.document(size))
                runs = []
                for _ in range(RUNS):
                    name = new_name()
                    if prepare:
                        prepare(server, name, size)

                    if program:
                        work = functools.partial(program.do, job, name, size, str(file))
                    else:
                        work = functools.partial(ways[interface], server, name, size, file)
                    before = cpu_seconds(server.pid)
                    runs.append((cost(work, *pids), cpu_seconds(server.pid) - before))

                costs.setdefault(interface, []).append(min(total for total, _ in runs))
            server_costs += [of_server for _, of_server in runs]

    for interface, found in costs.items():
        yield Row(use, interface, sizes, found, min(server_costs), "the server alone")


def once(inputs: Inputs) -> Iterator[Row]:
    def over_http(server: Server, name: str, _: int, file: pathlib.Path) -> None:
        for number in range(CALLS):
            key = f"{name}-{number}"
            attempt = server.call("idempotency:begin", key=key)["granted"]["attempt"]
            server.call("idempotency:complete", key=key, attempt=attempt, result={"body": file.read_text()})
            assert server.call("idempotency:begin", key=key)["replay"]

    def in_shell(server: Server, name: str, _: int, file: pathlib.Path) -> None:
        for number in 2 * [*range(CALLS)]:
            server.command("once", f"{name}-{number}", "--", "cat", str(file))

    sizes = inputs.sizes(2_000, 200_000, 250_000)
    yield from compare(
        inputs, "once", "20 × once and its replay (bytes)", sizes, {"HTTP": over_http, "shell": in_shell}
    )


def values(inputs: Inputs) -> Iterator[Row]:
    def over_http(server: Server, name: str, _: int, file: pathlib.Path) -> None:
        for _ in range(CALLS):
            server.call("kv:put", key=name, value=file.read_text())
            server.call("kv:get", key=name)

    def in_shell(server: Server, name: str, _: int, file: pathlib.Path) -> None:
        for _ in range(CALLS):
            server.command("put", name, "-", text=file.read_text())
            server.command("get", name)

    sizes = inputs.sizes(2_000, 500_000, VALUE_MAX)
    yield from compare(inputs, "values", "20 × put and get (bytes)", sizes, {"HTTP": over_http, "shell": in_shell})


def lists(inputs: Inputs) -> Iterator[Row]:
    def prepare(server: Server, name: str, size: int) -> None:
        server.batch("kv:put", ({"key": f"{name}/{number}", "value": "x" * 100} for number in range(size)))

    def over_http(server: Server, name: str, *_: object) -> None:
        resume = ""
        while resume := server.call("kv:range", key=name, prefix=True, limit=1_000, resume=resume)["next"]:
            pass

    ways: dict[str, Job] = {
        "HTTP": over_http,
        "shell": lambda server, name, *_: server.command("get", name, "--prefix"),
    }
    yield from compare(inputs, "list", "list a prefix (keys)", inputs.sizes(200, 20_000), ways, prepare)


def enqueue(inputs: Inputs) -> Iterator[Row]:
    def over_http(server: Server, name: str, size: int, _: object) -> None:
        jobs = [{"payload": "x", "key": str(number)} for number in range(size)]
        for at in range(0, size, BATCH_CALLS):
            server.call("queues:enqueue", queue=name, jobs=jobs[at : at + BATCH_CALLS])

    def in_shell(server: Server, name: str, size: int, _: object) -> None:
        server.command("queue", "put", name, "--lines", "--key", "k", text="x\n" * size)

    ways: dict[str, Job] = {"HTTP": over_http, "shell": in_shell}
    yield from compare(inputs, "enqueue", "enqueue with keys (jobs)", inputs.sizes(200, 20_000), ways)


def work(inputs: Inputs) -> Iterator[Row]:
    def over_http(server: Server, name: str, *_: object) -> None:
        while jobs := server.call("queues:receive", queues=[name], max=16)["jobs"]:
            server.call("queues:ack", receipts=[{"id": job["id"], "token": job["token"]} for job in jobs])

    def in_shell(server: Server, name: str, size: int, _: object) -> None:
        with server.start("queue", "work", name, "--concurrency", "16", "true") as worker:
            server.await_done(name, size)
            worker.terminate()
            worker.wait()

    ways: dict[str, Job] = {"HTTP": over_http, "shell": in_shell}
    yield from compare(inputs, "work", "work with 16 slots (jobs)", inputs.sizes(100, 3_000), ways, Server.enqueue)


def steps(inputs: Inputs) -> Iterator[Row]:
    def over_http(server: Server, name: str, size: int, _: object) -> None:
        [job] = server.call("queues:receive", queues=[name])["jobs"]
        for number in range(size):
            step = {"scope": job["step_scope"], "key": f"step-{number}@{job['effect_key']}"}
            granted = server.call("idempotency:begin", **step, job_id=job["id"], job_token=job["token"])["granted"]
            server.call("idempotency:complete", **step, attempt=granted["attempt"], result={"body": json.dumps(number)})
        server.call("queues:ack", receipts=[{"id": job["id"], "token": job["token"]}])

    def prepare(server: Server, name: str, _: int) -> None:
        server.enqueue(name, 1)

    sizes = inputs.sizes(10, 100, 100)
    yield from compare(inputs, "steps", "one job (steps)", sizes, {"HTTP": over_http}, prepare)


def locks(inputs: Inputs) -> Iterator[Row]:
    def over_http(server: Server, name: str, size: int, _: object) -> None:
        session = server.call("sessions:create")["id"]
        held = [{"name": f"{name}/{number}", "session": session} for number in range(size)]
        tokens = [server.call("locks:acquire", **lock)["token"] for lock in held]
        for lock, token in zip(held, tokens, strict=True):
            server.call("locks:release", **lock, token=token)

    def in_shell(server: Server, name: str, size: int, _: object) -> None:
        for number in range(size):
            server.command("lock", f"{name}/{number}", "--", "true")

    ways: dict[str, Job] = {"HTTP": over_http, "shell": in_shell}
    yield from compare(inputs, "locks", "take and release (locks)", inputs.sizes(20, 500), ways)


def sales(inputs: Inputs) -> Iterator[Row]:
    def prepare(server: Server, name: str, size: int) -> None:
        server.call("pools:create", name=name, capacity=size)

    def over_http(server: Server, name: str, size: int, _: object) -> None:
        for number in range(size):
            server.call("reservations:reserve", pool=name, quantity=1, key=str(number), confirm=True)

    def in_shell(server: Server, name: str, size: int, _: object) -> None:
        for number in range(size):
            server.command("pool", "take", name, "1", "--key", str(number))

    ways: dict[str, Job] = {"HTTP": over_http, "shell": in_shell}
    yield from compare(inputs, "sales", "take from a pool (sales)", inputs.sizes(20, 500), ways, prepare)


ALL = once, values, lists, enqueue, work, steps, locks, sales
