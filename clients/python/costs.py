"""Does the jobs of tests/benchmarks/costs with this client.

It reads `JOB NAME SIZE FILE` from each line, and prints a line when that job is done.
"""

import contextlib
import itertools
import json
import pathlib
import sys
import threading
from collections.abc import Callable

import fastapi
import tenure
import uvicorn

CALLS = 20
SLOTS = 16

kept = contextlib.ExitStack()


def once(name: str, size: int, text: str) -> None:
    document = json.loads(text)
    for number in 2 * [*range(CALLS)]:
        tenure.once(str(number), lambda attempt: document, scope=name)


def values(name: str, size: int, text: str) -> None:
    for _ in range(CALLS):
        tenure.put(name, text)
        tenure.get(name)


def list_keys(name: str, size: int, text: str) -> None:
    with tenure.Client() as client:
        assert len(client.list(name)) == size


def enqueue(name: str, size: int, text: str) -> None:
    tenure.enqueue_many(name, (tenure.NewJob("x", key=str(number)) for number in range(size)))


def run_worker(queue: str, jobs: int, step_count: int) -> None:
    handled = itertools.count(1)

    def handle(job: tenure.Job) -> None:
        for number in range(step_count):
            job.step(f"step-{number}", lambda step: 1)
        if next(handled) == jobs:
            worker.stop()

    worker = tenure.worker(queue, handle, concurrency=SLOTS)
    worker.run()


def locks(name: str, size: int, text: str) -> None:
    with contextlib.ExitStack() as held:
        for number in range(size):
            held.enter_context(tenure.lock(f"{name}/{number}"))


def hold(name: str, size: int, text: str) -> None:
    for number in range(size):
        kept.enter_context(tenure.lock(f"{name}/{number}"))


def wait(name: str, size: int, text: str) -> None:
    def use() -> None:
        with tenure.lock(name, wait=600):
            pass

    for _ in range(size):
        threading.Thread(target=use, daemon=True).start()


def sales(name: str, size: int, text: str) -> None:
    pool = tenure.pool(name)
    assert all(pool.take(str(number)) for number in range(size))


def serve(name: str, port: int, text: str) -> None:
    async def order(request: fastapi.Request) -> int:
        return len((await request.json())["items"])

    app = fastapi.FastAPI()
    app.post("/plain")(order)
    app.post("/protected")(tenure.idempotent(service=name, caller=lambda request: "ada")(order))

    server = uvicorn.Server(uvicorn.Config(app, port=port, log_level="error"))
    threading.Thread(target=server.run, daemon=True).start()


JOBS: dict[str, Callable[[str, int, str], None]] = {
    **{job.__name__: job for job in (once, values, enqueue, locks, hold, wait, sales, serve)},
    "list": list_keys,
    "work": lambda name, size, text: run_worker(name, size, 0),
    "steps": lambda name, size, text: run_worker(name, 1, size),
}

if __name__ == "__main__":
    for line in sys.stdin:
        job, name, size, file = line.rstrip("\n").split(maxsplit=3)
        JOBS[job](name, int(size), pathlib.Path(file).read_text())
        print("done", flush=True)
