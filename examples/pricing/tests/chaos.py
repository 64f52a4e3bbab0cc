"""Editors keep raising the chair's cost by one cent while the leader is frozen and killed, the
replicas are deployed, a bad margin is published, and Tenure restarts.

Each fault waits for the evidence that it has occurred. The run then compares the editors' records
with the database's. Finally it removes the fence, repeats one freeze, and expects to find a stale
write. Run it with `python -m tests.chaos`.
"""

import json
import signal
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

from demo.system import HOSTS, System

EDITORS = 3
FIRST_COST = 4000
# DATABASE_TIMEOUT must not end a held transaction. That would hide a missing fence.
REPLICA_ENV = {"LEASE_TTL": "3s", "DRAIN_TIME": "2s", "DATABASE_TIMEOUT": "10m"}


def call(address, method, path, body=None):
    with closing(HTTPConnection(address, timeout=120)) as connection:
        connection.request(method, path, body and json.dumps(body))
        response = connection.getresponse()
        return response.status, json.load(response)


def increment(product):
    return {"cost": product["cost"] + 1, "version": product["version"]}


class Editors:
    """People who read the chair's cost and raise it, through the front end."""

    def __init__(self, address):
        self.address = address
        self.reads = []  # the status of each read
        self.edits = []  # the status of each edit
        self.acknowledged = []  # the version and the cost that each successful edit has written

        self._turns = [threading.Lock() for _ in range(EDITORS)]
        self._is_over = threading.Event()

    @contextmanager
    def working(self):
        with ThreadPoolExecutor(EDITORS) as pool:
            editors = [pool.submit(self._keep_editing, turn) for turn in self._turns]
            try:
                yield
            finally:
                self._is_over.set()

        for editor in editors:
            editor.result()

    @contextmanager
    def paused(self):
        for turn in self._turns:
            turn.acquire()
        try:
            yield
        finally:
            for turn in self._turns:
                turn.release()

    def _keep_editing(self, turn):
        while not self._is_over.wait(0.03):
            with turn:
                self._edit()

    def _edit(self):
        status, prices = call(self.address, "GET", "/products")
        self.reads.append(status)
        if status != 200:
            return

        change = increment(prices["products"][0])
        status, _ = call(self.address, "PUT", "/products/chair", change)
        self.edits.append(status)
        if status == 200:
            self.acknowledged.append((change["version"] + 1, change["cost"]))


class Chaos:
    def __init__(self, system):
        self.system = system
        self.until = system.until
        self.sql = system.sql
        self.editors = Editors(f"127.0.0.1:{system.web_port}")
        self.background = ThreadPoolExecutor()

    def run(self):
        # An earlier write of the first leader would reach the trigger without its token.
        self.await_margin(20)
        self.sql(Path(__file__).with_name("chaos.sql").read_text())

        faults = [
            self.freeze_the_leader,
            self.freeze_before_the_fence,
            self.freeze_inside_the_transaction,
            self.kill_the_leader,
            self.deploy,
            self.elect_a_leader_with_an_old_margin,
            self.deploy,
            self.withdraw_the_bad_margin,
            self.restart_tenure,
        ]
        with self.editors.working():
            self.until("two editors have conflicted", lambda: 409 in self.editors.edits)
            for fault in faults:
                print(fault.__name__.replace("_", " "), flush=True)
                fault()
                self.await_edits()

            self.system.publish_margin(35)
            self.await_margin(35)

        self.check_edits()
        self.check_prices(35)
        assert not self.stale_writes(), f"a former leader has written: {self.stale_writes()}"
        print(f"passed, with these statuses of edits: {dict(sorted(Counter(self.editors.edits).items()))}")

        self.check_that_the_fence_is_needed()

    # The faults.

    def freeze_the_leader(self):
        leader, token = self.await_leader()
        with self.frozen(leader):
            self.await_write_after(token)
            self.await_edits()

    def freeze_before_the_fence(self):
        status, result = self.send_a_stale_write()
        assert status == 503 and "is stale" in result["error"], f"the fence has not refused the write: {result}"

    def send_a_stale_write(self):
        """Freezes the leader after its last check, and lets it write after its successor has."""
        # The gate cannot tell the edits apart, so the lamp's must be the only one.
        with self.editors.paused():
            leader, token, edit = self.hold_an_edit("before the fence")

        with self.frozen(leader):
            self.await_write_after(token)
            self.sql("delete from gates")
        return edit.result()

    def freeze_inside_the_transaction(self):
        before = self.product("lamp")
        leader, token, edit = self.hold_an_edit("after the write")
        pid = self.until("the session is known", self.held_session)

        # The held transaction blocks the editors, whose requests time out.
        unknown = self.editors.edits.count(504)
        with self.frozen(leader):
            self.until("an edit has an unknown outcome", lambda: self.editors.edits.count(504) > unknown)
            self.sql("delete from gates")
            self.await_write_after(token)
            assert not self.rows(f"select pid from pg_stat_activity where pid = {pid}")

        status, result = edit.result()
        assert status in (503, 504), f"an edit that was rolled back got {status}: {result}"
        assert self.product("lamp") == before
        self.until("PostgreSQL has logged why", lambda: self.system.postgres.has_logged("idle-in-transaction timeout"))

    def kill_the_leader(self):
        leader, token = self.await_leader()
        leader.kill()
        self.await_write_after(token)
        self.system.replace(leader)

    def deploy(self):
        _, token = self.await_leader()
        first_read = len(self.editors.reads)
        retired = list(self.system.replicas.values())

        self.system.deploy()

        self.await_write_after(token)
        assert [old.child.returncode for old in retired] == [0] * len(HOSTS)
        assert set(self.editors.reads[first_read:]) == {200}, "a read has failed during a deployment"

    def elect_a_leader_with_an_old_margin(self):
        """The standbys miss a good margin, start again during a bad one, and take over."""
        leader, _ = self.await_leader()
        standbys = [replica for replica in self.system.replicas.values() if replica is not leader]
        for standby in standbys:
            standby.kill()

        self.system.publish_margin(25)
        self.await_margin(25)
        self.system.publish_margin(2000)
        for standby in standbys:
            self.system.replace(standby)
        self.await_health("warning")

        leader.kill()
        successor, token = self.until("a standby leads", lambda: self.leader_other_than(leader))
        self.await_write_after(token - 1)
        _, prices = call(self.address_of(successor), "GET", "/products")
        assert prices["replica_margin"]["percent"] == 20
        self.check_prices(25)

        self.system.replace(leader)

    def withdraw_the_bad_margin(self):
        self.await_health("warning")
        self.system.run_tenure("config", "rollback", "pricing/margin")
        self.await_health("passing")

    def restart_tenure(self):
        """Tenure is down until no replica leads. Reads need neither."""
        _, token = self.await_leader()
        first_read, refused = len(self.editors.reads), self.editors.edits.count(503)

        self.system.server.kill()
        self.until("edits are refused", lambda: self.editors.edits.count(503) >= refused + EDITORS)
        self.until("no replica leads", lambda: not any(map(is_leading, self.system.replicas.values())))
        assert set(self.editors.reads[first_read:]) == {200}, "a read has failed without Tenure"

        self.system.start_tenure()
        self.await_write_after(token)
        self.await_health("passing")

    # The checks.

    def check_edits(self):
        acknowledged, unknown = self.editors.acknowledged, self.editors.edits.count(504)
        written = {(row["version"], row["cost"]) for row in self.rows("select * from writes where name = 'chair'")}
        assert set(self.editors.edits) <= {200, 409, 503, 504}
        assert len(set(acknowledged)) == len(acknowledged), "two edits of one version were acknowledged"
        assert set(acknowledged) <= written, "an acknowledged edit was never written"

        increments = self.product("chair")["cost"] - FIRST_COST
        assert increments >= len(acknowledged), "an acknowledged edit was lost"
        assert increments <= len(acknowledged) + unknown, "a refused edit was written"

    def check_prices(self, percent):
        for product in self.rows("select * from products"):
            assert product["price"] == price_of(product["cost"], percent), product

        writes = self.rows("select * from writes order by id")
        for write in writes:
            assert write["price"] == price_of(write["cost"], write["percent"]), write
        versions = [write["margin_version"] for write in writes]
        assert versions == sorted(versions), "the prices went back to an older margin"

    def stale_writes(self):
        """Returns the writes that follow one with a newer token."""
        history = "select *, max(token) over (order by id) as newest_token from writes"
        return self.rows(f"select * from ({history}) history where token < newest_token")

    def check_that_the_fence_is_needed(self):
        self.sql("""
            select tenure_unprotect('products'), tenure_unprotect('margin');
            drop function real_fence;
            create function real_fence(resource text, token bigint) returns bigint return token;
        """)

        self.editors = Editors(self.editors.address)
        with self.editors.working():
            status, _ = self.send_a_stale_write()

        lamps = [write for write in self.stale_writes() if write["name"] == "lamp"]
        assert status == 200 and lamps, "the test does not notice a missing fence"
        print("without the fence, it fails: token {token} has written after token {newest_token}".format(**lamps[0]))

    # The tools.

    def hold_an_edit(self, place):
        """Sends an edit of the lamp to the leader, and returns when its transaction waits at this gate."""
        while True:
            leader, token = self.await_leader()
            self.sql(f"insert into gates values ('{place}', {token})")
            request = self.address_of(leader), "PUT", "/products/lamp", increment(self.product("lamp"))
            edit = self.background.submit(call, *request)

            self.until("the edit is held", lambda edit=edit: edit.done() or self.held_session())
            if not edit.done():
                return leader, token, edit
            # On a busy machine, the leader can change by itself.
            self.sql("delete from gates")

    def held_session(self):
        return self.sql("select pid from pg_stat_activity where wait_event = 'PgSleep'")

    @contextmanager
    def frozen(self, replica):
        replica.child.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            replica.child.send_signal(signal.SIGCONT)

    def await_leader(self):
        return self.until("a replica leads", self.system.leader)

    def leader_other_than(self, replica):
        leader = self.system.leader()
        return leader if leader and leader[0] is not replica else None

    def address_of(self, replica):
        return self.until(f"{replica.name} is listed", lambda: self.system.instances().get(replica.name)).authority

    def await_write_after(self, token):
        self.until("a later leader has written", lambda: self.sql(f"select id from writes where token > {token}"))

    def await_edits(self):
        goal = len(self.editors.acknowledged) + 10
        self.until("edits succeed", lambda: len(self.editors.acknowledged) >= goal)

    def await_margin(self, percent):
        self.until(f"the margin is {percent}%", lambda: self.sql("select percent from margin") == str(percent))

    def await_health(self, health):
        expected = {replica.name: health for replica in self.system.replicas.values()}

        def reported():
            return {name: one.health for name, one in self.system.instances().items()}

        self.until(f"all replicas report {health}", lambda: reported() == expected)

    def product(self, name):
        return self.rows(f"select * from products where name = '{name}'")[0]

    def rows(self, query):
        return json.loads(self.sql(f"select coalesce(json_agg(result), '[]') from ({query}) result"))


def is_leading(replica):
    changes = [line for line in replica.log if "leading" in line]
    return bool(changes) and "no longer" not in changes[-1]


def price_of(cost, percent):
    return (cost * (100 + percent) + 50) // 100


def main():
    log = []
    try:
        with System(REPLICA_ENV, show=lambda name, line: log.append(f"{name:8} | {line}")) as system:
            Chaos(system).run()
    except Exception:
        print("The end of the log:", *log[-100:], sep="\n")
        raise


if __name__ == "__main__":
    main()
