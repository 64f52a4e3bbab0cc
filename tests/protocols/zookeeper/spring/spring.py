"""The code of docs/guides/java.md, in two Spring Boot processes that compete for its locks.

    spring/spring.py [MEMBERS]

TENURE is the path of the tenure binary, and JARS the directory with the jars of pom.xml.
"""

import os
import pathlib
import re
import shutil
import signal
import subprocess
import tempfile
import textwrap

from application import Setup, java
from launch import TENURE, reserve_port, until

HERE = pathlib.Path(__file__).resolve().parent


def blocks(language):
    return re.findall(rf"```{language}\n(.*?)```", (HERE.parents[3] / "docs/guides/java.md").read_text(), re.DOTALL)


def compile_page(setup):
    for block in blocks("xml"):
        assert textwrap.indent(block, "    ") in (HERE / "pom.xml").read_text(), f"pom.xml lacks:\n{block}"
    files = [setup.write(f"Block{at}.java", f"package shop;\n{code}") for at, code in enumerate(blocks("java"))]
    setup.run(["javac", "-cp", f"{os.environ['JARS']}/*", "-d", ".", HERE / "Shop.java", *files])


class Postgres:
    def __init__(self, setup):
        self.setup, self.port = setup, str(reserve_port())
        programs = max(pathlib.Path("/usr/lib/postgresql").glob("*/bin/initdb")).parent
        data = setup.stack.enter_context(tempfile.TemporaryDirectory(prefix="tenure-postgres-"))
        account = {}
        if os.getuid() == 0:  # PostgreSQL refuses to run as root.
            account = {"user": "postgres", "group": "postgres"}
            shutil.chown(data, **account)
        initdb = [programs / "initdb", "-U", "postgres", "-A", "trust", "--no-sync", "--no-locale", data]
        assert setup.start("postgres", initdb, cwd="/", **account).wait() == 0
        serve = [programs / "postgres", "-D", data, "-k", data, "-h", "127.0.0.1", "-p", self.port, "-F"]
        server = setup.start("postgres", serve, cwd="/", **account)
        setup.stack.callback(server.wait)
        setup.stack.callback(server.send_signal, signal.SIGINT)
        until(lambda: "ready to accept" in setup.read("postgres.log"), "PostgreSQL")
        self.url = f"postgresql://127.0.0.1:{self.port}/postgres?user=postgres"

    def run(self, sql):
        return self.setup.run(["psql", "-XAt", "-v", "ON_ERROR_STOP=1", self.url], sql).strip()


class Shop:
    """A process of Shop.java. Its schedule is off: the test calls the scheduled method."""

    def __init__(self, setup, name, db):
        self.setup, self.name, self.replies_read = setup, name, 0
        flags = [f"--tenure.members={setup.addresses}", f"--spring.datasource.url=jdbc:{db.url}", "--report.cron=-"]
        self.process = setup.start(name, java("shop.Shop", *flags), stdin=subprocess.PIPE, text=True)

    def send(self, line):
        print(line, file=self.process.stdin, flush=True)
        return self

    def expect(self, wanted):
        def unread():
            assert self.process.poll() is None, f"{self.name} has exited"
            return re.findall(r"reply: (\w+)\n", self.setup.read(f"{self.name}.log"))[self.replies_read :]

        reply = until(unread, f"`{wanted}` from {self.name}", 180)[0]
        assert reply == wanted, f"{self.name} replied `{reply}` instead of `{wanted}`"
        self.replies_read += 1


def overtake(paused, other, command):
    """Pauses a holder until `other` has its lock. Both then believe that they hold it."""
    paused.send(command).expect("holding")
    paused.process.send_signal(signal.SIGSTOP)
    other.send(command).expect("holding")
    paused.process.send_signal(signal.SIGCONT)


def shedlock_skips_a_task_that_runs_elsewhere(one, other, db):
    one.send("report").expect("holding")
    other.send("report").expect("done")
    one.send("").expect("done")


def the_registry_loses_no_update(one, other, db):
    db.run("create table shipped as select 0 as total")
    one.send("count")
    other.send("count").expect("done")
    one.expect("done")
    assert db.run("select total from shipped") == "200"


def the_registry_does_not_stop_a_paused_holder(one, other, db):
    overtake(one, other, "ship")
    one.send("").expect("done")
    other.send("").expect("done")


def the_fence_stops_a_paused_holder(one, other, db):
    db.run("create table price as select 7 as item, 0 as cents")
    overtake(one, other, "price")
    other.send("200").expect("done")
    one.send("100").expect("TN001")
    assert db.run("select cents from price") == "200"


def main(setup):
    compile_page(setup)
    db = Postgres(setup)
    db.run(setup.run([TENURE, "guard", "sql", "postgres"]))
    shops = [Shop(setup, name, db) for name in ("one", "other")]
    for shop in shops:
        shop.expect("ready")
    for check in (
        shedlock_skips_a_task_that_runs_elsewhere,
        the_registry_loses_no_update,
        the_registry_does_not_stop_a_paused_holder,
        the_fence_stops_a_paused_holder,
    ):
        check(*shops, db)
        print(f"{check.__name__}: ok", flush=True)


if __name__ == "__main__":
    with Setup() as setup:
        main(setup)
