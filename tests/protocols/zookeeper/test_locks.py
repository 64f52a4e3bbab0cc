"""Tenure lists kazoo's locks, and the SQL guard fences their holders as docs/moving/zookeeper.md says."""

import contextlib
import json
import pathlib
import re
import shutil
import sqlite3
import subprocess
import threading

import pytest
from kazoo.client import KazooClient

from cluster import Member
from launch import TENURE, WAIT, environment, until

GUIDE = (pathlib.Path(__file__).parents[3] / "docs/moving/zookeeper.md").read_text()


def code_block(language):
    return re.search(rf"```{language}\n(.*?)```", GUIDE, re.DOTALL)[1]


exec(code_block("python"), guide := {})
lock_token = guide["lock_token"]


@pytest.fixture
def member():
    with Member() as member:
        yield member


@pytest.fixture
def connect(member):
    with contextlib.ExitStack() as clients:

        def connect():
            client = KazooClient(member.address, timeout=40)
            client.start(WAIT)
            clients.callback(client.close)
            clients.callback(client.stop)
            return client

        yield connect


def tenure(*args, **variables):
    return subprocess.check_output([TENURE, *args], env=environment(**variables), text=True)


def listed(member, name, contenders):
    """The holders and the waiters of a lock, once there are this many in all."""

    def complete():
        for lock in json.loads(member.read(f"v1/locks?name={name}")).get("locks", []):
            holders, waiters = lock["holders"], lock.get("waiters", [])
            return len(holders + waiters) == contenders and (holders, waiters)

    return until(complete, f"{contenders} contenders for {name}")


@pytest.mark.parametrize(
    "recipes, holder_counts",
    [
        (["Lock", "Lock", "Lock"], [1, 1, 1]),
        (["ReadLock", "ReadLock", "WriteLock", "ReadLock", "ReadLock"], [2, 1, 2]),
    ],
    ids=["exclusive", "shared"],
)
def test_the_list_shows_holders_and_waiters_in_order(member, connect, recipes, holder_counts):
    locks = [getattr(connect(), recipe)("/report", f"worker-{at}") for at, recipe in enumerate(recipes)]
    for lock in locks:
        threading.Thread(target=lock.acquire, daemon=True).start()
        until(lambda lock=lock: lock.node, "the lock's znode")
    for count in holder_counts:
        holders, waiters = listed(member, "/report", len(locks))
        holding, locks = locks[:count], locks[count:]
        until(lambda holding=holding: all(it.is_acquired for it in holding), "the holders")
        assert [(it["value"].encode(), int(it["token"])) for it in holders] == [
            (it.data, lock_token(it)) for it in holding
        ]
        assert [it["owner_id"] for it in waiters] == [f"/report/{it.node}" for it in locks]
        assert not any(it.is_acquired for it in locks)
        for lock in holding:
            lock.release()
    assert tenure("lock", "list", "-o", "name", TENURE_ENDPOINTS=member.endpoint) == ""


def test_a_late_write_is_refused_even_after_a_restore(member, connect, tmp_path):
    db = sqlite3.connect(":memory:", isolation_level=None)
    db.executescript(tenure("guard", "sql", "sqlite") + "create table report as select 0 as body;")

    def acquire():
        lock = connect().Lock("/report")
        assert lock.acquire(timeout=WAIT)
        return lock_token(lock)

    def write(token):
        for statement in code_block("sql").split(";"):
            db.execute(statement, {"token": token, "body": token})

    def expect_only(current, *former):
        write(current)
        for token in former:
            with pytest.raises(sqlite3.IntegrityError, match="this token is stale"):
                write(token)
        assert db.execute("select body from report").fetchall() == [(current,)]

    first = acquire()
    expect_only(first)
    tenure("backup", "save", tmp_path / "backup", TENURE_ENDPOINTS=member.endpoint)

    (holder,), _ = listed(member, "/report", 1)
    tenure("session", "end", str(holder["session"]), TENURE_ENDPOINTS=member.endpoint)
    second = acquire()
    expect_only(second, first)

    # The backup knows nothing of the second holder's token.
    member.kill()
    shutil.rmtree(member.data)
    tenure("restore", tmp_path / "backup", "--data-dir", member.data, "--name", member.name, "--replace")
    member.start()
    third = acquire()
    expect_only(third, first, second)
