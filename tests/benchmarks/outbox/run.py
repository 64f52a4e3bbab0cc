"""Measures `tenure relay` beside millions of rows that are not due, and when many become due at once.

It starts one member and one PostgreSQL server, both with fsync, and prints a table. It fails unless
the rows that are not due stay in the database, and each of the others becomes exactly one job.
"""

import argparse
import contextlib
import json
import os
import pathlib
import statistics
import subprocess
import sys
import time

import psycopg

sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "harness"))

from database import Postgres
from launch import TENURE, Member, environment, until

NOW_MS = "floor(extract(epoch from clock_timestamp()) * 1000)::bigint"
DAY_MS = 86_400_000
IDLE_SECONDS = 20
LATENCY_SAMPLES = 50
# The relay's limit for the backlog of a queue without `jobs_max`.
BACKLOG_MAX = 100_000
LONG_WAIT = 1800


class Setup:
    """A member, a database with an outbox, and a relay between them."""

    def __init__(self, stack):
        self.member = stack.enter_context(Member(durable=True))

        self.postgres = Postgres()
        self.postgres.flags = ["-c", "fsync=on", "-c", "max_wal_size=4GB"]
        stack.callback(self.postgres.close)
        self.postgres.create()

        self.database = stack.enter_context(psycopg.connect(self.postgres.admin_url, autocommit=True))
        self.database.execute(self.command("guard", "sql", "postgres"))

        arguments = ["relay", "--database", self.postgres.admin_url]
        self.relay = subprocess.Popen([TENURE, *arguments], env=self.environment())
        stack.callback(self.relay.wait)
        stack.callback(self.relay.kill)

    def environment(self):
        return environment(TENURE_ENDPOINTS=self.member.endpoint)

    def command(self, *arguments):
        return subprocess.check_output([TENURE, *arguments], env=self.environment(), text=True)

    def value(self, query, *parameters):
        return self.database.execute(query, parameters or None).fetchone()[0]

    def add_renewals(self, name, count, send_at):
        """Adds rows with a key and 100 bytes of payload. `send_at` may use the row's `number`."""
        self.database.execute(f"""
            insert into tenure_outbox (queue, payload, job_key, send_at_unix_ms)
            select 'renewals', rpad(number::text, 100, '.'), '{name}-' || number, {send_at}
            from generate_series(1::bigint, {count}) number""")

    def due_renewals(self, limit):
        """Counts up to `limit` rows that are due."""
        due = "select from tenure_outbox where refused is null and queue = 'renewals' and send_at_unix_ms <= %s"
        return self.value(f"select count(*) from ({due} limit %s) due", self.value(f"select {NOW_MS}"), limit)

    def ready_renewals(self):
        queues = json.loads(self.member.read("v1/queues?prefix=renewals"))["queues"]
        return sum(int(queue["ready"]) for queue in queues)

    def database_cpu_seconds(self):
        """The CPU time of the relay's sessions in PostgreSQL."""
        others = "select pid from pg_stat_activity where backend_type = 'client backend' and pid <> pg_backend_pid()"
        return sum(cpu_seconds(pid) for (pid,) in self.database.execute(others))


def cpu_seconds(pid):
    fields = pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def resident_mib(pid):
    pages = int(pathlib.Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") / 2**20


def report(what, result):
    print(f"| {what} | {result} |", flush=True)


def report_idle_cost(setup, situation):
    relay_before, database_before = cpu_seconds(setup.relay.pid), setup.database_cpu_seconds()
    time.sleep(IDLE_SECONDS)

    relay = (cpu_seconds(setup.relay.pid) - relay_before) / IDLE_SECONDS
    database = (setup.database_cpu_seconds() - database_before) / IDLE_SECONDS
    report(f"{situation}: CPU of the relay, and of PostgreSQL", f"{relay:.1%} and {database:.1%} of a core")


def report_latency(setup, situation):
    """Times new rows of another queue, from before their insert until the relay has deleted them."""
    is_sent = "select not exists (select from tenure_outbox where id = %s)"
    seconds = []

    for sample in range(LATENCY_SAMPLES):
        # Meet the relay at different points of its pause.
        time.sleep(sample % 10 * 0.02)

        began = time.monotonic()
        row = setup.value("insert into tenure_outbox (queue, payload) values ('mail', '') returning id")
        while not setup.value(is_sent, row):
            time.sleep(0.005)
        seconds.append(time.monotonic() - began)

    median, longest = statistics.median(seconds) * 1000, max(seconds) * 1000
    report(f"{situation}: time until a new row is a job", f"median {median:.0f} ms, longest {longest:.0f} ms")


def measure_future_rows(setup, rows):
    setup.add_renewals("renewal", rows, f"{NOW_MS} + {DAY_MS} + number * {365 * DAY_MS // rows}")
    setup.database.execute("vacuum analyze tenure_outbox")
    setup.database.execute("checkpoint")

    size = setup.value("select pg_total_relation_size('tenure_outbox')")
    report("disk for each row, with its indexes", f"{size / rows:.0f} bytes")
    report_idle_cost(setup, f"{rows:,} rows that are not due")
    report_latency(setup, f"{rows:,} rows that are not due")
    assert setup.ready_renewals() == 0


def measure_backlog(setup, rows):
    """Lets `rows` rows become due at once, in a queue that has no worker."""
    setup.add_renewals("due", rows, NOW_MS)

    began = time.monotonic()
    until(lambda: setup.ready_renewals() >= BACKLOG_MAX, "a full queue", LONG_WAIT)
    report(f"{rows:,} further rows are due: rows sent a second", f"{BACKLOG_MAX / (time.monotonic() - began):,.0f}")

    report_idle_cost(setup, "the rest of them waits")
    report_latency(setup, "the rest of them waits")
    jobs = setup.ready_renewals()
    report("jobs in the queue by then, and the member's resident memory", f"{jobs:,} and {member_mib(setup):.0f} MiB")
    report("the relay's resident memory", f"{resident_mib(setup.relay.pid):.0f} MiB")

    assert jobs < BACKLOG_MAX + 100
    assert jobs + setup.due_renewals(rows) == rows
    assert setup.value("select count(*) from tenure_outbox where refused is not null") == 0


def member_mib(setup):
    return resident_mib(setup.member.process.pid)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=5_000_000, help="rows that are not due")
    parser.add_argument("--due", type=int, default=1_000_000, help="rows that are due at once; over 100,200")
    options = parser.parse_args()

    with contextlib.ExitStack() as stack:
        setup = Setup(stack)
        print("| Measured | Result |\n|---|---|")

        report_idle_cost(setup, "empty outbox")
        report_latency(setup, "empty outbox")
        measure_future_rows(setup, options.rows)
        measure_backlog(setup, options.due)

        assert setup.value("select count(*) from tenure_outbox where job_key like 'renewal-%'") == options.rows


if __name__ == "__main__":
    main()
