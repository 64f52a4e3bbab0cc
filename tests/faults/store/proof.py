"""Counts double charges while the record store is turned on, killed, failed over and rebalanced.

Callers charge a ledger whenever one of three members grants a key, and keep retrying old and recent
keys. The ledger does not deduplicate, so a second grant is a double charge. At the end, every key
must replay its receipt. A control then deletes rows by hand, which must cause one double charge each.

TENURE_TEST_STORE_URL selects an existing database, which is disconnected but not killed or failed
over. If it is a Citus coordinator, TENURE_TEST_STORE_WORKER=host:port adds that worker for good.
"""

import collections
import concurrent.futures
import contextlib
import math
import os
import pathlib
import random
import sys
import threading
import time
import uuid

sys.path.insert(0, str(pathlib.Path(__file__).parents[2] / "harness"))

from database import EXTERNAL_URL, IS_RECORD, Postgres, Replica, Store
from launch import UNREACHABLE, WAIT, Running, until
from members import FILE, HOUR, UNAVAILABLE, Cluster

CALLERS, WINDOW = 4, 4 * FILE
COLUMNS = "keys", "retries", "of stored keys", "refusals", "double charges"


class Shop(Running):
    """The callers and their ledger."""

    def __init__(self, cluster):
        self.cluster, self.lock = cluster, threading.Lock()
        self.ledger, self.counts = collections.Counter(), collections.Counter()
        # The keys in the order of their completion, and how many of them have left the members.
        self.paid, self.stored = [], 0
        self.max_keys, self.stopped = math.inf, threading.Event()

    def start(self):
        self.pool = concurrent.futures.ThreadPoolExecutor(CALLERS)
        self.callers = [self.pool.submit(self.run_caller) for _ in range(CALLERS)]
        return self

    def close(self):
        self.stopped.set()
        for caller in self.callers:
            caller.result()

    def run_caller(self):
        unpaid = []
        while not self.stopped.wait(0.05):
            if not unpaid and len(self.paid) < self.max_keys:
                unpaid = [f"order-{uuid.uuid4()}" for _ in range(16)]
            count = len(self.paid)
            retries = random.choices(range(count), k=12) + random.choices(range(count)[-FILE:], k=4) if count else []
            refused = self.charge(unpaid, retries)
            unpaid = [key for key in unpaid if key in refused]

    def charge(self, new_keys, retries):
        """Pays new keys, and repeats the given positions of `paid`. Returns the refused keys."""
        stored = {self.paid[at] for at in retries if at < self.stored}
        keys, refused, receipts = [*new_keys, *{self.paid[at] for at in retries}], set(), []
        replies = self.send("begin", [{"key": key, "attempt_ttl_ms": HOUR} for key in keys])
        with self.lock:
            for key, reply in zip(keys, replies, strict=True):
                if reply.get("code") == UNAVAILABLE:
                    self.counts["refusals"] += 1
                    refused.add(key)
                elif "granted" in reply:
                    self.ledger[key] += 1
                    self.counts["keys" if self.ledger[key] == 1 else "double charges"] += 1
                    receipts += [{"key": key, "attempt": reply["granted"]["attempt"], "result": {"body": key}}]
                else:
                    assert "replay" in reply and reply["replay"]["result"]["body"] == key, reply
                    self.counts.update({"retries": 1, "of stored keys": key in stored})
        for reply in self.send("complete", receipts):
            assert "code" not in reply, reply
        self.paid.extend([key for key in new_keys if key not in refused])
        return refused

    def send(self, verb, bodies):
        """Sends calls to any member. Like a client, it repeats lost calls under their request ids."""
        path, replies = f"/v1/idempotency:{verb}", {}
        calls = [{"path": path, "body": body, "idempotency_key": str(uuid.uuid4())} for body in bodies]

        def are_decided(is_first_try=False):
            if pending := [at for at in range(len(calls)) if at not in replies]:
                batch = random.choice(self.cluster.members).send("batch", calls=[calls[at] for at in pending])
                for at, reply in zip(pending, batch.get("replies", []), strict=False):
                    is_refused = reply["body"].get("code") == UNAVAILABLE
                    # After a lost try, a refusal does not prove that nothing was granted.
                    if reply["status"] < 500 or (is_refused and is_first_try):
                        replies[at] = reply["body"]
            return len(replies) == len(calls)

        with contextlib.suppress(*UNREACHABLE):
            are_decided(is_first_try=True)
        until(are_decided, "a member to respond")
        return [replies[at] for at in range(len(calls))]

    def wait(self, condition, description):
        def checked():
            for caller in concurrent.futures.wait(self.callers, timeout=0.2).done:
                caller.result()
            # The margin covers completions that were committed in another order.
            self.stored = max(0, self.cluster.leader().metric("stored_records") - FILE // 4)
            return condition()

        until(checked, description, 10 * WAIT)

    def await_more(self, column, number):
        goal = self.counts[column] + number
        self.wait(lambda: self.counts[column] >= goal, f"{number} more {column}")

    def await_drops(self, records=2 * FILE):
        goal = self.stored + records
        self.wait(lambda: self.stored >= goal, f"{records} more stored records")

    def retry_all(self):
        for at in range(0, len(self.paid), 128):
            until(lambda at=at: not self.charge([], range(len(self.paid))[at : at + 128]), "the store")

    @contextlib.contextmanager
    def phase(self, name):
        before, start = self.counts.copy(), time.monotonic()
        yield
        print_row(name, *(self.counts[it] - before[it] for it in COLUMNS), round(time.monotonic() - start))


def print_row(name, *cells):
    print(
        f"{name:<36}"
        + "".join(f"{cell:>{max(len(it), 7) + 2}}" for it, cell in zip([*COLUMNS, ""], cells, strict=False))
    )


def crash_and_fail_over(shop, store, primary, servers):
    with shop.phase("database killed three times"):
        for _ in range(3):
            primary.kill()
            shop.await_more("refusals", 1000)
            primary.start()
            shop.await_drops()

    with shop.phase("failover within the window"):
        replica = servers.enter_context(Replica(primary))
        # Without the limit, a stall of this thread could let the lag outgrow the window.
        shop.max_keys = len(shop.paid)
        shop.cluster.leader().await_drop(WINDOW)
        replica.fall_behind()
        goal = store.rows() + FILE
        shop.max_keys += 2.5 * FILE
        shop.wait(lambda: store.rows() >= goal, "rows that the replica lacks")
        primary.kill()
        store.connect(replica)
        assert store.rows() < goal
        replica.promote()
        primary, shop.max_keys = replica, math.inf
        shop.await_drops(WINDOW + FILE)

    with shop.phase("failover beyond the window, and back"), Replica(primary) as replica:
        replica.fall_behind()
        goal = store.rows() + 2 * FILE
        shop.wait(lambda: shop.stored >= goal, "the drop of rows that the replica lacks")
        primary.kill()
        replica.promote()
        store.connect(replica)
        shop.cluster.leader().await_problem(UNAVAILABLE, "--accept-loss")
        shop.await_more("refusals", 5000)
        store.connect(primary.start())
        shop.await_drops()


def add_worker(shop, store, address):
    host, port = address.rsplit(":", 1)
    with shop.phase("worker added, shards rebalanced"):
        store.sql("SELECT citus_add_node(%s, %s)", host, int(port))
        job = store.sql("SELECT citus_rebalance_start(rebalance_strategy => 'by_shard_count')")
        state = f"SELECT state FROM pg_dist_background_job WHERE job_id = {job}"
        shop.wait(lambda: store.sql(state) not in ("scheduled", "running"), "the rebalance")
        assert store.sql(state) == "finished"
        shop.await_drops()
    shards = "SELECT count(*) FROM citus_shards WHERE table_name = 'tenure_records'::regclass"
    moved = store.sql(f"{shards} AND nodename = %s AND nodeport = %s", host, int(port))
    print(f"  {moved} of {store.sql(shards)} shards moved to the new worker")
    assert moved


def main(servers):
    postgres = None if EXTERNAL_URL else servers.enter_context(Postgres())
    store = servers.enter_context(Store(EXTERNAL_URL or postgres.url))
    cluster = servers.enter_context(Cluster(3))
    print("PostgreSQL", store.sql("SHOW server_version"))
    if store.is_citus():
        workers = store.sql("SELECT count(*) FROM citus_get_active_worker_nodes()")
        print(f"Citus {store.sql('SHOW citus.version')} with {workers} workers")
    print_row("", *COLUMNS, "seconds")

    with Shop(cluster) as shop, shop.phase("total"):
        with shop.phase("without a store"):
            shop.await_more("keys", WINDOW + FILE)
        with shop.phase("turned on by a rolling restart"):
            for member in cluster:
                member.restart(store.url, WINDOW)
                shop.await_more("keys", FILE // 2)
            shop.await_drops()
        with shop.phase("leader killed twice"):
            for _ in range(2):
                cluster.leader().kill()
                shop.await_drops(FILE)
                cluster.start()
        with shop.phase("connections cut, then frozen"):
            for fail, repair in (store.disconnect, store.connect), (store.proxy.freeze, store.proxy.thaw):
                fail()
                shop.await_more("refusals", 1000)
                repair()
                shop.await_drops()
        if postgres:
            crash_and_fail_over(shop, store, postgres, servers)
        else:
            print("  skipped: the crash and the failovers, because TENURE_TEST_STORE_URL is set")
        if worker := os.environ.get("TENURE_TEST_STORE_WORKER"):
            add_worker(shop, store, worker)
        else:
            print("  skipped: the rebalance, because TENURE_TEST_STORE_WORKER is not set")
        with shop.phase("every key retried"):
            shop.close()
            shop.retry_all()
    assert not shop.counts["double charges"] and shop.counts["of stored keys"]

    with shop.phase("control: 10 rows deleted by hand"):
        for key in shop.paid[:10]:
            store.sql(f"DELETE FROM tenure_records WHERE {IS_RECORD} AND position(%s IN result) > 0", key.encode())
        until(lambda: not shop.charge([], range(100)), "the store")
    assert shop.counts["double charges"] == 10, "the ledger must detect double charges"


if __name__ == "__main__":
    sys.stdout.reconfigure(line_buffering=True)
    with contextlib.ExitStack() as stack:
        main(stack)
