"""Compares Tenure's workers with other systems, and prints the tables for the performance page.

A run takes about half an hour, and needs an idle machine. It fails unless every job runs exactly
once. A slow result is printed, but is not a failure. README.md explains the rows and the settings.
"""

import argparse
import collections
import contextlib
import functools
import json
import math
import os
import pathlib
import re
import select
import signal
import statistics
import subprocess
import sys
import time

import servers
from launch import environment, until
from servers import print_row

HERE = pathlib.Path(__file__).resolve().parent
# The limit for one command, in seconds. It only ends a run that has lost a job, or hangs.
COMMAND_TIMEOUT = 300
# The shortest phase for a chart, in seconds. A shorter one depends too much on its start, and on
# whether it includes a snapshot or a checkpoint.
CHARTED_SECONDS = 10

# `library` is the client program's name for the system, and `server` creates its server.
System = collections.namedtuple("System", "language name library server")
SYSTEMS = [
    System("Go", "Tenure", "tenure", servers.Tenure),
    System("Go", "River", "river", servers.for_river),
    System("Node", "Tenure", "tenure", servers.Tenure),
    System("Node", "BullMQ", "bullmq", servers.for_bullmq),
    System("Node", "BullMQ without fsync", "bullmq", functools.partial(servers.for_bullmq, fsync=False)),
    System("Node", "Graphile Worker", "graphile", servers.for_graphile),
    System("Python", "Tenure", "tenure", servers.Tenure),
    System("Python", "Dramatiq", "dramatiq", servers.for_dramatiq),
]
# These run jobs with a key and three steps. Their `server` takes the number of slots.
STEP_SYSTEMS = [
    System("Node", "Tenure", "tenure", lambda _: servers.Tenure()),
    System("Node", "Restate", "restate", servers.Restate),
    System("Node", "DBOS", "dbos", lambda _: servers.for_dbos()),
    System("Python", "Tenure", "tenure", lambda _: servers.Tenure()),
    System("Python", "Tenure with asyncio", "tenure-asyncio", lambda _: servers.Tenure()),
    System("Python", "Restate", "restate", servers.Restate),
    System("Python", "DBOS", "dbos", lambda _: servers.for_dbos()),
]
# Faster languages get more jobs, so that their phases last long enough.
JOB_FACTORS = {"Go": 3, "Node": 2, "Python": 1}
THREE_MEMBERS = "100 slots on three members"
COLUMNS = {
    "per_second": "jobs per second",
    "client_us": "client CPU µs each",
    "server_us": "server CPU µs each",
    "per_cpu_second": "jobs per CPU second",
    "delay_ms": "median ms to the start",
}


class Client:
    """A client program. It prints "ready", and then answers each line of JSON with another.

    - `enqueue` and `bulk` add `count` jobs, with IDs from `first_id`.
    - `concurrent` adds them with a key each, and with as many callers as there are `step_slots`.
    - `work` starts a worker with `slots`, whose handler sleeps for `handler_ms`. It responds when
      `count` jobs have run, and leaves the worker running.
    - `trickle` is like `enqueue`, but pauses before each job, and waits until that worker runs it.
      It returns the milliseconds from each enqueue to its handler.
    - `stop` stops the worker, and returns the job's ID for each run of the handler.

    With `step_slots`, each job has three steps, and only `concurrent` can add jobs.
    """

    def __init__(self, system, address, step_slots):
        if system.language == "Go":
            program = [os.environ["GO_JOBS"]]
        elif system.language == "Node":
            program = ["node", HERE / "client.mjs"]
        else:
            program = [sys.executable, HERE / "client.py"]

        self.process = subprocess.Popen(
            [*program, system.library, address, *([str(step_slots)] if step_slots else [])],
            env=environment(RESTATE_LOGGING="ERROR"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def call(self, name, **arguments):
        print(json.dumps({"name": name, **arguments}), file=self.process.stdin, flush=True)
        return self.read_response(name)

    def read_response(self, command):
        readable, _, _ = select.select([self.process.stdout], [], [], COMMAND_TIMEOUT)
        assert readable, f"`{command}` did not finish within {COMMAND_TIMEOUT} s"

        line = self.process.stdout.readline()
        assert line, f"the client exited during `{command}`"
        return json.loads(line)

    def close(self):
        self.process.kill()
        self.process.wait()


class Benchmark:
    """The phases, on one server and one client process. Each returns its metrics."""

    def __init__(self, server, client):
        self.server, self.client = server, client
        self.next_id = 0
        # The jobs that the current or the next worker must run.
        self.expected_ids = []

    def enqueue(self, command, count):
        start = self.clocks()
        self.add_jobs(command, count)
        return self.metrics(count, start)

    def work(self, slots, handler_ms=0):
        """Runs the backlog. The time ends with the last handler, and the CPU time after the stop,
        because some workers acknowledge in the background."""
        count = len(self.expected_ids)
        self.server.prepare_backlog()

        start = self.clocks()
        self.client.call("work", count=count, slots=slots, handler_ms=handler_ms)
        seconds = time.monotonic() - start["wall"]
        ran_ids = self.client.call("stop")
        metrics = self.metrics(count, start)

        self.verify(ran_ids)
        return {**metrics, "seconds": seconds, "per_second": count / seconds}

    def enqueue_and_work(self, count, slots, handler_ms=0):
        self.add_jobs("bulk", count)
        return self.work(slots, handler_ms)

    def steps(self, count, slots):
        """Adds jobs with steps and runs them. The metrics cover both, because DBOS does both at once."""
        start = self.clocks()
        self.add_jobs("concurrent", count)
        self.client.call("work", count=count, slots=slots, handler_ms=0)
        seconds = time.monotonic() - start["wall"]
        ran_ids = self.client.call("stop")
        metrics = self.metrics(count, start)

        # Restate's SDK cannot wait until the server has stored a handler's result.
        until(lambda: not self.server.unfinished_jobs(), "the last jobs to finish")
        self.verify(ran_ids)
        return {**metrics, "seconds": seconds, "per_second": count / seconds}

    def trickle(self, count, slots):
        # A first backlog makes the worker open its connections.
        self.add_jobs("bulk", slots)
        self.server.prepare_backlog()
        self.client.call("work", count=slots, slots=slots, handler_ms=0)

        start = self.clocks()
        delays_ms = self.add_jobs("trickle", count)
        metrics = self.metrics(count, start)

        self.verify(self.client.call("stop"))
        # The pauses decide the rate, so it says nothing about the system.
        del metrics["per_second"]
        return {**metrics, "delay_ms": statistics.median(delays_ms)}

    def add_jobs(self, command, count):
        first_id = self.next_id
        self.next_id += count
        self.expected_ids += range(first_id, self.next_id)
        return self.client.call(command, first_id=first_id, count=count)

    def verify(self, ran_ids):
        expected, ran = collections.Counter(self.expected_ids), collections.Counter(ran_ids)
        missing, repeated = sorted(expected - ran), sorted(ran - expected)
        assert not repeated, f"{len(repeated)} jobs ran again, such as {repeated[:5]}"
        assert not missing, f"{len(missing)} jobs did not run, such as {missing[:5]}"

        # A job without a stored acknowledgement would run again after its lease.
        unfinished = self.server.unfinished_jobs()
        assert not unfinished, f"the server still has {unfinished} unfinished jobs"
        self.expected_ids = []

    def clocks(self):
        return {
            "client": servers.cpu_seconds(self.client.process),
            "server": sum(map(servers.cpu_seconds, self.server.processes)),
            "wall": time.monotonic(),
        }

    def metrics(self, count, start):
        seconds = {clock: now - start[clock] for clock, now in self.clocks().items()}
        return {
            "seconds": seconds["wall"],
            "per_second": count / seconds["wall"],
            "client_us": 1e6 * seconds["client"] / count,
            "server_us": 1e6 * seconds["server"] / count,
            "per_cpu_second": count / (seconds["client"] + seconds["server"]),
        }


@contextlib.contextmanager
def deployed(system, server, step_slots=None):
    with server, contextlib.closing(Client(system, server.address, step_slots)) as client:
        client.read_response("start")
        yield Benchmark(server, client)


def lengthened(phase, count, scale):
    """Repeats `phase` with more jobs until it lasts long enough, and returns its last metrics."""
    minimum = CHARTED_SECONDS * scale
    while True:
        metrics = phase(count)
        if metrics["seconds"] >= minimum:
            return metrics
        # The margin makes a further attempt rare.
        count = math.ceil(1.3 * minimum * metrics["per_second"])


def measure(system, scale):
    """Runs all phases once. Returns the metrics of each work, in the order of the table."""

    def jobs(count, factor=JOB_FACTORS[system.language]):
        return max(1, round(count * factor * scale))

    with deployed(system, system.server()) as benchmark:
        # This warms up connections, statement caches and Node's compiler.
        benchmark.enqueue("enqueue", jobs(500))
        benchmark.enqueue_and_work(jobs(1500), slots=10)

        single = benchmark.enqueue("enqueue", jobs(800))
        one_slot = benchmark.work(slots=1)
        ten_slots = benchmark.enqueue_and_work(jobs(2500), slots=10)
        bulk = benchmark.enqueue("bulk", jobs(5000))
        benchmark.work(slots=100)
        slow_handlers = benchmark.enqueue_and_work(jobs(5000, factor=1), slots=100, handler_ms=20)
        trickle = benchmark.trickle(jobs(150, factor=1), slots=10)
        # This is last, because it leaves each system with a different number of finished jobs.
        hundred_slots = lengthened(functools.partial(benchmark.enqueue_and_work, slots=100), jobs(5000), scale)

    # The peers are not replicated, so this row repeats their result on one server.
    three_members = hundred_slots
    if system.name == "Tenure":
        with deployed(system, servers.Tenure(size=3)) as benchmark:
            benchmark.enqueue_and_work(jobs(4000), slots=100)
            three_members = lengthened(functools.partial(benchmark.enqueue_and_work, slots=100), jobs(5000), scale)

    return {
        "single enqueues": single,
        "bulk enqueues": bulk,
        "1 slot": one_slot,
        "10 slots": ten_slots,
        "100 slots": hundred_slots,
        "time to start": trickle,
        "100 slots, 20 ms handlers": slow_handlers,
        THREE_MEMBERS: three_members,
    }


def measure_steps(system, scale):
    """Like `measure`, for jobs with a key and three steps."""
    works = {}
    for work, slots, jobs in [("three steps, 1 slot", 1, 200), ("three steps, 50 slots", 50, 800)]:
        count = max(1, round(jobs * JOB_FACTORS[system.language] * scale))
        with deployed(system, system.server(slots), slots) as benchmark:
            # The first time only warms up.
            benchmark.steps(count, slots)
            works[work] = lengthened(functools.partial(benchmark.steps, slots=slots), count, scale)
    return works


def median_cell(rounds, metric):
    if metric not in rounds[0]:
        return ""
    digits = 2 if metric in ("delay_ms", "seconds") else 0
    return f"{statistics.median(it[metric] for it in rounds):.{digits}f}"


def ratio_cells(ours, theirs):
    """Tenure's advantage in speed and in CPU time, round by round. Above 1, Tenure is better."""
    pairs = list(zip(ours, theirs, strict=False))
    if "delay_ms" in ours[0]:
        speed = [their["delay_ms"] / our["delay_ms"] for our, their in pairs]
    else:
        speed = [our["per_second"] / their["per_second"] for our, their in pairs]
    cpu = [our["per_cpu_second"] / their["per_cpu_second"] for our, their in pairs]

    return [f"{statistics.median(it):.2f} ({min(it):.2f} to {max(it):.2f})" for it in (speed, cpu)]


def print_medians(results):
    """`results[work][language, name]` has the metrics of each round."""
    headings = ["work", "language", "system", *COLUMNS.values(), "Tenure's ratio in speed", "Tenure's ratio in CPU"]
    print_row(*headings)
    print_row(*["---"] * len(headings))

    for work, systems in results.items():
        for (language, name), rounds in systems.items():
            is_peer = not name.startswith("Tenure")
            ours = systems.get((language, "Tenure"))
            label = f"{name}, not replicated" if is_peer and work == THREE_MEMBERS else name
            ratios = ratio_cells(ours, rounds) if is_peer and ours else ["", ""]
            print_row(work, language, label, *(median_cell(rounds, metric) for metric in COLUMNS), *ratios)


def print_rounds(results):
    """Prints every round, from which site/charts.py takes the ranges."""
    columns = {**COLUMNS, "seconds": "seconds"}
    headings = ["round", "work", "language", "system", *columns.values()]
    print_row(*headings)
    print_row(*["---"] * len(headings))

    for work, systems in results.items():
        for (language, name), rounds in systems.items():
            for number, metrics in enumerate(rounds, 1):
                print_row(f"round {number}", work, language, name, *(median_cell([metrics], it) for it in columns))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", metavar="REGEX", help="select by language and system: 'node (ten|bull)'")
    parser.add_argument("--rounds", type=int, default=3, help="set the number of rounds (default: 3)")
    parser.add_argument("--scale", type=float, default=1, help="multiply each phase's jobs and its shortest time")
    options = parser.parse_args()

    all_runs = {f"{it.language} {it.name}": (measure, it) for it in SYSTEMS}
    all_runs |= {f"steps {it.language} {it.name}": (measure_steps, it) for it in STEP_SYSTEMS}
    titles = [it for it in all_runs if re.search(options.only, it, re.IGNORECASE)]
    if not titles:
        parser.error("--only matches none of: " + ", ".join(all_runs))

    # An exception stops the servers and removes their data.
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    results = collections.defaultdict(lambda: collections.defaultdict(list))
    for number in range(1, options.rounds + 1):
        # The order alternates, so that a machine that slows down favours no system.
        for title in titles if number % 2 else reversed(titles):
            print(f"round {number}: {title}, load {os.getloadavg()[0]:.1f}", file=sys.stderr)
            run, system = all_runs[title]
            for work, metrics in run(system, options.scale).items():
                results[work][system.language, system.name].append(metrics)
    print_medians(results)
    print()
    print_rounds(results)


if __name__ == "__main__":
    main()
