"""Runs the recipes under the mishaps that `tenure check` cannot cause, and counts their effects."""

# tests/check/test_recipes.py covers kills, errors and repeats. What remains here needs real time, a
# signal, or a server that stops.
#
# Each cell runs one recipe unchanged, with the default leases and its own server. Only the outside
# world is replaced: world/ calls a provider on loopback, which counts the effects. The provider
# holds the recipe's first call, so every mishap strikes in the middle of the work:
#
#   slow      the effect comes after every lease has ended, with a repeat meanwhile
#   hang      the same, but the effect comes at once, and the connection is closed at the end
#   sigterm   SIGTERM, then the call succeeds; the result must be stored before the exit
#   restart   the server is down for a long wait, and `slow` follows
#   restore   after the work, a backup from before it is restored
#
# When all leases have ended, the request is repeated. The allowed outcomes are:
#
# - one effect;
# - no effect, and an error;
# - an unknown outcome that is reported as such, with at most one effect;
# - two effects, only after a restore and at a provider without keys.
#
# After a slow provider or a restore, a request must also succeed.
#
# A job with steps meets the mishaps at each step that calls the provider. The job must always
# finish, with each effect once. Only a step without keys may repeat after a restore, or wait for a
# decision. The driver then checks the provider, and runs `tenure job reconcile`.

import argparse
import collections
import concurrent.futures
import contextlib
import json
import os
import pathlib
import re
import shlex
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request

sys.path.append(str(pathlib.Path(__file__).resolve().parents[2] / "harness"))

import psycopg

from launch import TENURE, Member, environment, reserve_port, until
from providers import Provider
from recipes import DECLINED, KEYED, RECIPES, UNKEYED, WORLD, Job
from results import run_all

# Only ends a cell that hangs.
LIMIT = 240
REPORTS_UNKNOWN = re.compile(r"needs.?reconcile|may have done|may already be done", re.I)
# Cells that wait for no lease.
SAMPLE = [
    "python/charge_queue/charge-restore",
    "python/charge_web/sigterm",
    "typescript/last-seat/restore",
    "typescript/worker-pool/mail-sigterm",
    "go/checkout:declined/charge-sigterm",
    "shell/charge-queue/restore",
]
# Starting is the only part of a cell that keeps a processor busy.
starting = threading.Semaphore(4)


@contextlib.contextmanager
def postgres():
    """Runs PostgreSQL for all cells. Each new database has the guards and `ask_provider`."""
    programs = max(pathlib.Path("/usr/lib/postgresql").glob("*/bin"))
    with tempfile.TemporaryDirectory() as data:
        options = {"cwd": "/", "stdout": subprocess.DEVNULL}
        if os.getuid() == 0:  # PostgreSQL refuses to run as root.
            options["user"] = "postgres"
            shutil.chown(data, "postgres")
        subprocess.run([programs / "initdb", "-Upostgres", "-Atrust", "-EUTF8", "-N", data], check=True, **options)
        flags = f"-F -k {data} -h '' -N 500"
        control = [programs / "pg_ctl", "-D", data, "-l", f"{data}/log", "-o", flags, "-m", "immediate"]
        subprocess.run([*control, "start"], check=True, **options)
        try:
            os.environ.update(PGHOST=data, PGUSER="postgres")
            with psycopg.connect(dbname="template1", autocommit=True) as template:
                template.execute(subprocess.check_output([TENURE, "guard", "sql", "postgres"]))
                template.execute((WORLD / "commit.sql").read_text())
            yield
        finally:
            subprocess.run([*control, "stop"], **options)


class Cell(contextlib.ExitStack):
    """One recipe with its own server and provider. A request is a process: the recipe itself, or the
    command that gives work to its service, which is a worker or a web server."""

    def __init__(self, recipe, command, step):
        super().__init__()
        self.recipe, self.command, self.step = recipe, command, step
        self.requests, self.services, self.failing_jobs, self.logs = [], [], [], {}

    def start(self, files):
        recipe, self.port = self.recipe, reserve_port()
        self.member = Member(stable=True)
        self.callback(self.member.close)
        self.member.start()
        self.directory = shutil.copytree(files, pathlib.Path(self.member.directory, "work"), symlinks=True)
        (self.directory / "bin").mkdir()
        (self.directory / "bin/tenure").symlink_to(TENURE)
        self.provider = self.enter_context(Provider(recipe, self.step))
        self.callback(self.provider.shutdown)
        self.environment = environment(
            PATH=f"{self.directory}/bin:{os.environ['PATH']}",
            PYTHON=sys.executable,
            TZ="UTC",
            NODE_EXTRA_CA_CERTS="",  # Loading them would slow down each start of Node.
            TENURE_ENDPOINTS=self.member.endpoint,
            PORT=str(self.port),
            PROVIDER="" if recipe.table else self.provider.url,
            PROVIDER_TIMEOUT=str(LIMIT),
            PGDATABASE=f"cell{self.port}",
            DATABASE_URL="",
        )
        for command in recipe.setup:
            self.run(command)
        if recipe.pool:
            self.run(f"tenure pool create {recipe.pool} 1")
        if recipe.sqlite_table:
            database = sqlite3.connect(self.directory / "shop.db", timeout=LIMIT)
            self.database = self.enter_context(contextlib.closing(database))
            self.database.executescript(recipe.schema_file.read_text())
        if recipe.table:
            server = self.enter_context(psycopg.connect(dbname="postgres", autocommit=True))
            server.execute(f"create database cell{self.port}")
            self.callback(server.execute, f"drop database cell{self.port} with (force)")
            self.database = self.enter_context(psycopg.connect(dbname=f"cell{self.port}", autocommit=True))
            self.database.execute(recipe.schema_file.read_text())
            self.database.execute(f"""create constraint trigger mishap after insert on {recipe.table}
                initially deferred for each row execute function ask_provider('{self.provider.url}')""")
        self.start_service()

    # ---- Processes ----

    def spawn(self, command):
        log = self.directory / f"{len(self.logs)}.log"
        with log.open("w") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            options = {"cwd": self.directory, "env": self.environment, "start_new_session": True}
            process = subprocess.Popen(f"exec {command}", shell=True, **streams, **options)
        self.logs[process] = log
        self.callback(self.kill, process)
        return process

    def kill(self, process):
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
        return process.wait()

    def wait(self, condition, description):
        """Polls less often than `until`, because many cells wait at once."""
        end, pause = time.monotonic() + LIMIT, 0.05
        while not condition():
            assert all(it.poll() is None for it in self.services), "the service has ended by itself"
            assert time.monotonic() < end, f"waited {LIMIT} s for {description}"
            time.sleep(pause := min(1.3 * pause, 2))

    def exit_code(self, process):
        self.wait(lambda: process.poll() is not None, f"the end of `{process.args}`")
        return process.returncode

    def run(self, command):
        assert self.exit_code(self.spawn(command)) == 0, f"`{command}` has failed"

    def start_service(self):
        if self.recipe.queue or self.recipe.path:
            self.services.append(self.spawn(self.command))
        if self.recipe.path:
            until(lambda: socket.create_connection(("127.0.0.1", self.port))).close()

    def request(self):
        command, payload = self.command, shlex.quote(self.recipe.payload)
        if self.recipe.queue:
            command = f"tenure queue put {self.recipe.queue} {payload} --key order-1"
        if self.recipe.path:
            key = "8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60"
            headers = f"-H User:ann -H X-User:ann -H Idempotency-Key:{key} -H Content-Type:application/json"
            command = f"curl -sS --fail-with-body {headers} -d {payload} 127.0.0.1:$PORT/{self.recipe.path}"
        self.requests.append(self.spawn(command))
        return self.requests[-1]

    # ---- Observations ----

    def rows(self, kind, query=""):
        return json.loads(self.member.read(f"v1/{kind}?{query}"))["records" if kind == "idempotency" else kind]

    def records(self, *states):
        records = self.rows("idempotency", "all_scopes=true")
        # The gate has further records for each key, which stand for no work.
        records = [it for it in records if it["note"] or not it["scope"].startswith("gate ")]
        return [it for it in records if it["state"] in states]

    def jobs(self, state):
        return self.rows("jobs", f"queue={self.recipe.queue}&state={state}")

    def seats(self, state):
        return sum(int(it[state]) for it in self.rows("pools"))

    def backends(self, condition, select="pid"):
        query = f"select {select} from pg_stat_activity where datname = current_database() and {condition}"
        return self.recipe.table and self.database.execute(query).fetchall()

    def effects(self):
        if table := self.recipe.table or self.recipe.sqlite_table:
            return self.database.execute(f"select count(*) from {table}").fetchall()[0][0]
        if self.recipe.counter:
            return sum(int(it["value"]) for it in self.rows("counters", f"prefix={self.recipe.counter}")) // 500
        return self.provider.counts()[self.step]

    # ---- The steps of a mishap ----

    def begin(self):
        """Makes the first request, and returns when its call waits at the provider."""

        def has_arrived():
            # On a stalled machine, a request can time out before its work begins.
            if not self.requests or self.requests[-1].poll() and not self.provider.calls:
                assert len(self.requests) < 5, "the recipe fails without a mishap"
                self.request()
            return self.effects() if self.recipe.sqlite_table else self.provider.calls

        self.wait(has_arrived, "the first call")
        for record in self.records("running"):
            assert int(record["remaining_ms"]) < self.recipe.long_wait * 1000, "the lease outlasts `long_wait`"

    def take_effect(self):
        if not self.recipe.sqlite_table:
            self.provider.take_effect(self.step, self.provider.calls[0])

    def respond(self, status):
        """Ends the first call. With None, its connection is closed without a response."""
        self.provider.first_status.set_result(status)

    def succeed(self):
        self.take_effect()
        self.respond(200)

    def overlap(self):
        """Repeats the request while the first call waits, until the repeat has had its chance."""
        if self.recipe.queue:
            self.start_service()
            self.wait(self.has_waiter, "an idle worker")
            assert self.exit_code(self.request()) == 0
        else:
            repeat = self.request()
            self.wait(lambda: repeat.poll() is not None or self.has_waiter(), "the repeat to end or wait")

    def has_waiter(self):
        waits = re.search(r"^tenure_(waiters|idempotency_begins.*in_flight..) [1-9]", self.member.read("metrics"), re.M)
        return waits or self.backends("wait_event_type = 'Lock'")

    def victim(self):
        process = self.services.pop() if self.services else self.requests[-1]
        assert process.poll() is None, "the recipe has ended before its signal"
        return process

    def settle(self):
        """Waits until all requests and leases have ended, and the job is finished or keeps failing."""

        def has_job_settled():
            self.failing_jobs = [it for it in self.jobs("backoff") + self.jobs("needs-decision") if it["attempt"] > 1]
            if self.failing_jobs and self.records("needs-reconcile", "failed"):
                return True
            [queue] = [it for it in self.rows("queues") if it["name"] == self.recipe.queue]
            return not any(int(queue[state]) for state in ("ready", "backoff", "snoozed", "needs_decision", "leased"))

        for request in self.requests:
            self.exit_code(request)
        if self.recipe.queue:
            self.wait(has_job_settled, "the job")
        self.wait(lambda: not self.records("running"), "the end of the attempt")
        self.wait(lambda: not self.seats("held"), "the end of the hold")
        self.wait(lambda: not self.backends("state = 'active' and pid <> pg_backend_pid()"), "the commit")

    def has_succeeded(self):
        succeeded = self.jobs("done") if self.recipe.queue else any(it.poll() == 0 for it in self.requests)
        return bool(succeeded) and "may already be done" not in self.output()

    def output(self):
        return "".join(f"$ {it.args} -> {it.poll()}\n{log.read_text()}\n" for it, log in self.logs.items())

    def outcome(self, mishap):
        """Repeats the request as a customer would, and fails unless the outcome is allowed."""
        recipe = self.recipe
        self.settle()
        assert self.effects() or not self.has_succeeded(), "a success without an effect"
        # Another customer tries first, and must be refused or kept waiting.
        if recipe.pool:
            rival = self.spawn(self.command.removesuffix("ann") + "bob")
            self.wait(lambda: rival.poll() is not None or self.seats("waiter_count"), "the other customer")
        self.request()
        self.settle()
        effects = self.effects()
        has_keys = recipe.has_keys or recipe.table or recipe.sqlite_table or recipe.counter
        if mishap is restore and effects == 2 and not has_keys:
            return "repeated after a restore, without keys"
        assert effects <= 1, f"{effects} effects"
        assert not recipe.pool or self.seats("confirmed") >= effects, "a payment without a seat"
        if self.has_succeeded():
            assert effects, "a success without an effect"
            return "one effect"
        assert mishap not in (slow, restore), "nothing failed, but no success"
        if REPORTS_UNKNOWN.search(self.output() + str(self.failing_jobs)):
            return "unknown, and reported"
        assert not self.records("needs-reconcile"), "an unknown outcome that is not reported as such"
        return "one effect, and an error" if effects else "no effect, and an error"


class JobCell(Cell):
    """A job with steps, which must always finish. The cell also plays the operator."""

    has_decided = False

    def begin(self):
        def has_arrived():
            assert not (self.jobs("done") or self.jobs("dead")), f"the job has ended before `{self.step}`"
            return self.provider.calls

        # On a stalled machine, a request can time out.
        self.wait(lambda: self.exit_code(self.request()) == 0, "the enqueue")
        self.wait(has_arrived, f"the step `{self.step}`")

    def job(self):
        name = json.dumps({"queue": self.recipe.queue, "key": "order-1"}).encode()
        with urllib.request.urlopen(f"http://{self.member.endpoint}/v1/jobs:get", name, LIMIT) as response:
            return json.load(response)["job"]

    def decide(self, job):
        """If the job waits for a decision, makes it from the provider's records."""
        if job["state"] not in ("needs-decision", "snoozed"):
            return
        for step in job["steps"]:
            if step["state"] == "needs-reconcile":
                may_ask = self.recipe.steps.get(step["name"]) == UNKEYED
                assert may_ask, f"`{step['name']}` is safe to retry, but asks"
                decision = "complete --body receipt" if self.provider.counts()[step["name"]] else "release"
                # This fails if the step's `settle` decides first.
                self.exit_code(self.spawn(f"tenure job reconcile --step {step['name']} {job['id']} {decision}"))
                self.has_decided = True

    def settle(self):
        def has_ended():
            self.decide(job := self.job())
            return job["state"] in ("done", "dead")

        self.wait(lambda: self.exit_code(self.requests[-1]) == 0 or not self.request(), "the enqueue")
        self.wait(has_ended, "the job")

    def run_follow_up(self):
        """Starts the second worker only now, which shows that the result has not waited for it."""
        follow_up = self.recipe.follow_up
        others = [it["name"] for it in self.rows("queues") if it["name"] != self.recipe.queue]
        assert others == ([follow_up.queue] if follow_up else []), f"the job has used the queues {others}"
        if not follow_up:
            return

        query = f"queue={follow_up.queue}&state="
        assert len(self.rows("jobs", query + "ready")) == 1, "the job has not added exactly one job"
        self.services.append(self.spawn("sh follow-up.sh"))
        self.wait(lambda: self.rows("jobs", query + "done"), "the follow-up job")

    def outcome(self, mishap):
        self.settle()
        self.request()
        self.settle()
        self.run_follow_up()

        recipe, job, counts = self.recipe, self.job(), self.provider.counts()
        assert job["state"] == "done", f"the job is {job['state']}"
        assert json.loads(job["result"] or "null") == recipe.result, f"the result is {job['result']}"
        assert self.seats("available") == recipe.available, f"{self.seats('available')} units are available"
        repeated = [it for it in counts if mishap is restore and recipe.steps.get(it) == UNKEYED and counts[it] == 2]
        expected = [it for it, kind in recipe.all_steps().items() if kind in (KEYED, UNKEYED)]
        assert counts == collections.Counter(expected + repeated), f"the effects are {dict(counts)}"
        if repeated:
            return "repeated after a restore, without keys"
        return "each effect once, after a decision" if self.has_decided else "each effect once"


# ---- The mishaps. Each starts while the first call waits at the provider, before its effect. ----


def restart(cell):
    cell.member.kill()
    time.sleep(cell.recipe.long_wait)
    cell.member.start()
    cell.overlap()
    # A restart gives each lease its full time again, so the work must outlast that too.
    time.sleep(cell.recipe.long_wait)
    cell.succeed()


def hang(cell):
    cell.take_effect()
    cell.overlap()
    time.sleep(cell.recipe.long_wait)
    cell.respond(None)


def slow(cell):
    cell.overlap()
    time.sleep(cell.recipe.long_wait)
    cell.succeed()


def sigterm(cell):
    process = cell.victim()
    process.terminate()
    # A command may end at once, but a service must finish its work.
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(2)
    cell.succeed()
    cell.exit_code(process)
    if cell.recipe.queue:
        assert cell.jobs("done"), "the worker has not finished its job"
    if cell.recipe.path:
        assert cell.exit_code(cell.requests[-1]) == 0, "the server has not finished its request"
        assert cell.records("completed"), "the server has not stored its response"
    cell.start_service()


def restore(cell):
    cell.succeed()
    cell.settle()
    assert cell.effects() == 1

    cell.member.kill()
    shutil.rmtree(cell.member.data)
    cell.run(f"tenure restore backup --data-dir {cell.member.data} --name {cell.member.name} --replace --no-hold")
    cell.member.start()
    if not cell.recipe.setup:
        assert not (cell.records("completed") or cell.seats("confirmed")), "the restore has lost nothing"
    assert not any(int(it["done"]) for it in cell.rows("queues")), "the restore has lost nothing"
    cell.requests.clear()
    cell.request()


# The longest come first.
MISHAPS = restart, hang, slow, sigterm, restore


def targets(recipe, mishap):
    """Yields the label of each cell, and the step at which its mishap strikes."""
    if not isinstance(recipe, Job):
        yield mishap.__name__, None
        return

    for step, kind in recipe.steps.items():
        if kind != DECLINED or mishap is sigterm:
            yield f"{step}-{mishap.__name__}", step


def run_cell(name, recipe, mishap, step, command, files):
    # The key of a cron job is the date, which must not change during the cell.
    if "cron" in name and (until_midnight := -time.time() % 86400) < 2 * LIMIT:
        time.sleep(until_midnight)
    with (JobCell if isinstance(recipe, Job) else Cell)(recipe, command, step) as cell:
        try:
            with starting:
                cell.start(files)
                if mishap is restore:
                    cell.run("tenure backup save backup")
                cell.begin()
            mishap(cell)
            outcome = cell.outcome(mishap)
        except Exception as error:
            print(f"{name}: wrong: {error}\n", end="", flush=True)
            raise AssertionError(f"{error}\n{cell.output()}") from error
    print(f"{name}: {outcome}\n", end="", flush=True)
    return outcome


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("filter", nargs="?", default="", help="a regular expression for LANGUAGE/RECIPE/MISHAP")
    parser.add_argument("--sample", action="store_true", help="run a few cells that wait for no lease")
    parser.add_argument("--jobs", type=int, default=100, help="how many cells run at once")
    arguments = parser.parse_args()
    cells = {}
    for mishap in MISHAPS:
        for recipe in RECIPES:
            for label, step in targets(recipe, mishap):
                if not (recipe.without and re.match(recipe.without[0], label)):
                    cells[f"{recipe.name}/{label}"] = recipe, mishap, step
    cells = {it: cells[it] for it in (SAMPLE if arguments.sample else cells) if re.search(arguments.filter, it)}
    with contextlib.ExitStack() as stack:
        files = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        recipes = {recipe.name: recipe for recipe, *_ in cells.values()}
        commands = {name: recipe.install(files / name) for name, recipe in recipes.items()}
        if any(it.table for it in recipes.values()):
            stack.enter_context(postgres())
        pool = concurrent.futures.ThreadPoolExecutor(arguments.jobs)
        stack.callback(pool.shutdown, cancel_futures=True)
        runs = {
            name: pool.submit(run_cell, name, recipe, mishap, step, commands[recipe.name], files / recipe.name)
            for name, (recipe, mishap, step) in cells.items()
        }
        outcomes = collections.Counter(it.result() for it in runs.values() if not it.exception())
    for outcome, count in outcomes.most_common():
        print(f"{count:4} {outcome}")
    run_all([(name, name, run.result) for name, run in runs.items()])


if __name__ == "__main__":
    main()
