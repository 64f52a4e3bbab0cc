"""Volume snapshots of the members, and the calls that show whether a cluster holds work back."""

import os
import shutil

from clusters import request

HOUR_MS = 3_600_000
NEW_WORK = {
    "idempotency:begin": {"key": "lost"},
    "idempotency:once": {"key": "lost"},
    "queues:enqueue": {"queue": "mails", "jobs": [{"payload": ""}]},
    "sequences:next": {"name": "invoice"},
    "locks:acquire": {"name": "report", "ttl_ms": HOUR_MS},
}


def take_images(cluster):
    """Copies the disks of the running members, as a volume snapshot does."""
    for member in cluster:
        member.freeze()
    for member in cluster:
        shutil.copytree(member.data, f"{member.data}.image")
    for member in cluster:
        member.thaw()


def roll_back(cluster):
    for member in cluster:
        member.destroy()
        os.rename(f"{member.data}.image", member.data)
    cluster.start_members()


def lose_a_payment(cluster):
    """Returns the chain that has the payment `lost`. The backup is left stopped."""
    take_images(cluster)
    cluster.pay("lost")
    chain = cluster.backup.await_stored(cluster[0])

    cluster.backup.kill()
    roll_back(cluster)
    return chain


def drop_log(member):
    """Each saved file makes the member drop its log up to the previous snapshot."""
    for _ in range(3):
        assert member.call("kv:put", key="tick", value="")
        member.save()


def receive(member, wait_ms=0):
    reply = member.call("queues:receive", queues=["mails"], visibility_ms=HOUR_MS, wait_ms=wait_ms)
    return reply.get("jobs", [])


def has_waiting_worker(member):
    return int(member.status().get("waiters", 0)) > 0


def enqueue(member):
    assert member.call("queues:enqueue", queue="mails", jobs=[{"payload": "to=ada"}])


def assert_holds_work(member):
    member.await_alarm("ROLLED_BACK")
    for call, body in NEW_WORK.items():
        _, text = request(f"http://{member.endpoint}/v1/{call}", body)
        assert "STORE_UNAVAILABLE" in text, call


def assert_serves(member):
    assert not {"ROLLED_BACK", "BACKUP_FORKED"} & set(member.alarms())
    assert not member.has_paid("new")


def backups(member):
    return member.status().get("backups", [])


def await_guard(member):
    """Waits until the backup has compared this start, so that the next start will wait for it."""

    def has_compared():
        return any(backup.get("checks_starts") and not backup.get("awaited") for backup in backups(member))

    member.until(has_compared, "the backup's comparison")
