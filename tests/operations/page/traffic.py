"""A small web shop that uses every feature, so that the page has something to show.

Tests only read these objects. A test that changes something creates its own.
"""

import itertools
import json
import socket
import struct
import urllib.request

from launch import WAIT, until

# A name that the browser would execute if the page inserted it as HTML.
NASTY = "<img src=x onerror=alert(1)>"


def fill(cluster):
    """Creates the state, and starts a little traffic."""
    for part in (locks, leaders, queues, records, pools, settings, services, data):
        part(cluster)
    keep_busy(cluster)


def locks(shop):
    # This lock has had other holders, so it has a history.
    for host in ("web-2", "web-3", "web-2"):
        grant = shop.hold("jobs/nightly", host, "./nightly.sh --full")
        shop.call("locks:release", name="jobs/nightly", session=grant["session"], token=grant["token"])
    first = shop.hold("jobs/nightly", "web-1", "./nightly.sh --full")
    second = shop.hold("reports/monthly", "web-2", "python3 report.py --month 12")
    shop.wait("locks:acquire", name="jobs/nightly", session=second["session"], forever=True)
    third = shop.session("web-3", "./nightly.sh --full", "lock jobs/nightly")
    shop.wait("locks:acquire", name="jobs/nightly", session=third, forever=True)
    fourth = shop.session("worker-1", "./archive.sh", "lock reports/monthly")
    shop.wait("locks:acquire", name="reports/monthly", session=fourth, wait_ms=3_600_000)
    # Readers with a waiting writer, and permits.
    for host in ("web-1", "web-2"):
        shop.hold("tables/prices", host, "./export.sh", mode="SHARED")
    shop.wait(
        "locks:acquire",
        name="tables/prices",
        session=shop.session("worker-2", "./import.sh", "lock tables/prices"),
        forever=True,
    )
    for host in ("gpu-1", "gpu-2"):
        shop.hold("gpu", host, "./train.sh", mode="PERMITS", permits=1, of=4)
    shop.hold(f"orders/{NASTY}", "web-1", NASTY)
    assert first["token"] != second["token"]


def leaders(shop, priority=5):
    """Creates elections whose leaders publish their address. Standbys with a priority ask the
    leader of `scheduler` to yield."""
    for name, value, hosts in (
        ("scheduler", "10.0.0.4:8080", ["worker-1", "worker-2", "worker-3"]),
        ("mailer", "10.0.0.5:25", ["worker-2"]),
    ):
        leader, *others = [shop.session(host, f"./{name}", f"elect {name}") for host in hosts]
        shop.call("locks:acquire", name=name, session=leader, value=value, campaign=True)
        for other in others:
            shop.wait("locks:acquire", name=name, session=other, priority=priority, forever=True, campaign=True)


# The flags of a member that `other_protocols` needs.
ALL_PORTS = ["--consul", "127.0.0.1:0", "--zookeeper", "127.0.0.1:0", "--zookeeper-max-session-timeout", "10m"]
EPHEMERAL, EPHEMERAL_SEQUENTIAL = 1, 3


def sized(data):
    return struct.pack("!i", len(data)) + data


class ZooKeeper:
    """A minimal ZooKeeper client. Its session lasts ten minutes."""

    def __init__(self, member):
        self.socket = socket.create_connection(("127.0.0.1", member.port_of("--zookeeper")), timeout=WAIT)
        self.responses = self.socket.makefile("rb")
        member.open.append(self)
        self.ask(struct.pack("!iqiq", 0, 0, 600_000, 0) + sized(bytes(16)))

    def ask(self, request):
        self.socket.sendall(sized(request))
        return self.responses.read(struct.unpack("!i", self.responses.read(4))[0])

    def create(self, path, data=b"", flags=0, scheme=b"world", identity=b"anyone"):
        acl = struct.pack("!ii", 1, 31) + sized(scheme) + sized(identity)
        request = struct.pack("!ii", 1, 1) + sized(path) + sized(data) + acl + struct.pack("!i", flags)
        assert self.ask(request)[12:16] == bytes(4)

    def close(self):
        self.responses.close()
        self.socket.close()


def consul(member, path, body):
    """Sends a PUT to Consul's API."""
    data = (body if isinstance(body, str) else json.dumps(body)).encode()
    request = urllib.request.Request(f"http://{member.address_of('--consul')}/v1/{path}", data, method="PUT")
    with urllib.request.urlopen(request, timeout=WAIT) as response:
        return json.load(response)


def other_protocols(member):
    """Elects a leader through each of etcd, ZooKeeper and Consul, the first two with a standby."""
    for host in ("search-1", "search-2"):
        lease = member.call("sessions:create", ttl_ms=3_600_000, metadata={"host": host})["id"]
        member.call("kv:put", key=f"search/indexer/{int(lease):x}", value=host, session=lease)
    clients = [ZooKeeper(member) for _ in range(2)]
    for path in (b"/billing", b"/billing/leader"):
        clients[0].create(path)
    for client, host in zip(clients, (b"billing-1", b"billing-2"), strict=True):
        client.create(b"/billing/leader/latch-", host, EPHEMERAL_SEQUENTIAL)
    session = consul(member, "session/create", {"Name": "database-1", "TTL": "3600s"})["ID"]
    assert consul(member, f"kv/service/db/leader?acquire={session}", "10.0.0.9:5432")


def queues(shop):
    def receive(queue, **more):
        return shop.call("queues:receive", queues=[queue], worker="worker-1/412", **more)["jobs"][0]

    def add(queue, *jobs):
        return shop.call("queues:enqueue", queue=queue, jobs=list(jobs))["jobs"]

    shop.call(
        "queues:configure",
        queue="mails",
        settings={"backoff_first_ms": 86_400_000, "backoff_max_ms": 86_400_000, "jitter": False},
    )
    add("mails", *({"payload": f"to=customer-{at}"} for at in range(8)))
    for reason in ("550 no such mailbox", "550 no such mailbox", "the template is missing"):
        job = receive("mails")
        shop.call("queues:nack", id=job["id"], token=job["token"], reason=reason, dead=True)
    job = receive("mails")
    shop.call("queues:nack", id=job["id"], token=job["token"], reason="connection refused")
    job = receive("mails")
    shop.call("queues:ack", receipts=[{"id": job["id"], "token": job["token"], "result": "message 55"}])
    job = receive("mails", visibility_ms=3_600_000)
    shop.call("queues:heartbeat", id=job["id"], token=job["token"], extend_ms=3_600_000, progress="3 of 10 sent")
    add("mails", {"payload": "to=ann", "delay_ms": 7_200_000}, {"payload": "to=bob", "delay_ms": 7_200_000})
    (cancelled,) = add("mails", {"payload": "to=guest"})
    shop.call("queues:cancel", id=cancelled["id"], reason="the order was withdrawn")
    add("invoices", *({"payload": f"invoice {at}", "group": "customer-7"} for at in range(3)))
    add("reports", {"payload": "full"})
    shop.call("queues:configure", queue="reports", settings={"paused": True})
    for name, calendar, zone in (
        ("nightly-report", "0 3 * * *", "Europe/Berlin"),
        ("hourly-sync", "@hourly", ""),
        ("old-cleanup", "0 4 * * SUN", "America/New_York"),
    ):
        shop.call("schedules:put", name=name, calendar=calendar, time_zone=zone, queue="reports", job={"payload": name})
    shop.call("schedules:pause", name="old-cleanup")


def failing(shop, queue, number):
    """Creates jobs that have failed once and wait for a day. Ten of them make a queue failing."""
    ids = []
    while len(ids) < number:
        size = min(100, number - len(ids))
        shop.call("queues:enqueue", queue=queue, jobs=[{"payload": "a"}] * size)
        jobs = shop.call("queues:receive", queues=[queue], worker="w", max=size, visibility_ms=3_600_000)["jobs"]
        failure = {"reason": "KeyError: 'vat'", "delay_ms": 86_400_000}
        shop.batch("queues:nack", [{"id": job["id"], "token": job["token"], **failure} for job in jobs])
        ids += [job["id"] for job in jobs]
    return ids


def checkout(shop, key, work=lambda: None):
    """Runs a job with three steps. Its first attempt fails in the second step."""
    shop.call("queues:enqueue", queue="checkouts", jobs=[{"key": key, "payload": '{"item": "lamp", "cents": 4900}'}])

    def run(job, name, call="complete", **outcome):
        step = begin_step(shop, job, name, on_unknown="RETRY")
        work()
        shop.call(f"idempotency:{call}", **step, **outcome)

    job = receive_checkout(shop, "worker-1")
    run(job, "stock", result={})
    run(job, "charge", "fail", unknown=True)
    shop.call("queues:nack", id=job["id"], token=job["token"], reason="the bank did not respond", delay_ms=1)
    work()
    job = receive_checkout(shop, "worker-2")
    ask_for_step(shop, job, "stock")  # a replay
    for name in ("charge", "mail"):
        run(job, name, result={})
    shop.call("queues:ack", receipts=[{"id": job["id"], "token": job["token"], "result": "paid"}])
    return job


def receive_checkout(shop, worker):
    request = {"queues": ["checkouts"], "worker": worker, "wait_ms": 1_000, "visibility_ms": 3_600_000}
    return until(lambda: shop.call("queues:receive", **request)["jobs"], "a checkout job")[0]


def ask_for_step(shop, job, name, **more):
    """Returns the fields that identify the step, and the response."""
    step = {"scope": job["step_scope"], "key": f"{name}@{job['effect_key']}"}
    return step, shop.call("idempotency:begin", **step, job_id=job["id"], job_token=job["token"], **more)


def begin_step(shop, job, name, **more):
    """Returns the fields that identify the step's attempt."""
    step, reply = ask_for_step(shop, job, name, **more)
    return {**step, "attempt": reply["granted"]["attempt"]}


def suspend(shop, queue, name, sleep=False):
    """Receives a job, and lets it wait or sleep for a day."""
    job = shop.call("queues:receive", queues=[queue], visibility_ms=3_600_000)["jobs"][0]
    receipt = {"id": job["id"], "token": job["token"]}
    shop.call("jobs:wait", **receipt, name=name, timeout_ms=86_400_000, sleep=sleep)
    shop.call("queues:release", **receipt, suspend=True)


def records(shop):
    scope = "POST /orders"

    def begin(key, **more):
        return shop.call("idempotency:begin", scope=scope, key=key, note=f"{scope} of {key}", **more)["granted"][
            "attempt"
        ]

    shop.call(
        "idempotency:complete",
        scope=scope,
        key="order-0041-a8f3",
        attempt=begin("order-0041-a8f3"),
        result={"status": 201, "body": '{"receipt": 41}'},
    )
    begin("order-0042-b1c7", attempt_ttl_ms=3_600_000)
    shop.call(
        "idempotency:fail",
        scope=scope,
        key="order-0043-c5d9",
        attempt=begin("order-0043-c5d9"),
        final={"status": 402, "body": "no funds"},
    )
    shop.call("idempotency:fail", scope=scope, key="order-0044-d2e4", attempt=begin("order-0044-d2e4"), retryable=True)
    unknown(shop, "order-0045-e6f8", scope, on_unknown="RETRY")
    unknown(shop, "order-0046-f9a2", scope)
    unknown(shop, "type=receipt,order=39", note="web-3")
    shop.call("idempotency:once", key="type=welcome,user=42", note="job-900", result={"body": "message 55"})


def unknown(shop, key, scope="", **more):
    """Creates a record with an unknown outcome. By default it needs a decision."""
    name = {"scope": scope, "key": key}
    granted = shop.call("idempotency:begin", **{**name, "note": "charge the card", **more})["granted"]
    shop.call("idempotency:fail", **name, attempt=granted["attempt"], unknown=True, reason="status 504")


def released(shop, key, scope=""):
    """Creates a record whose attempt has done nothing."""
    name = {"scope": scope, "key": key}
    granted = shop.call("idempotency:begin", **name)["granted"]
    shop.call("idempotency:fail", **name, attempt=granted["attempt"], retryable=True)


def pools(shop):
    shop.call("pools:create", name="concert", capacity=6)
    for owner, quantity in (("ann", 2), ("bob", 2), ("cleo", 1)):
        hold = shop.call("reservations:reserve", pool="concert", quantity=quantity, hold_ms=3_600_000, owner_id=owner)
        if owner == "ann":
            shop.call("reservations:confirm", pool="concert", id=hold["id"], token=hold["token"])
    shop.wait("reservations:reserve", pool="concert", quantity=3, owner_id="dora", wait_ms=3_600_000)


def settings(shop):
    for rate, author, comment in (
        (100, "ann", "first try"),
        (400, "bob", "for the sale"),
        (250, "ann", "400 was too much"),
    ):
        content = f'{{\n  "rate": {rate},\n  "burst": 20,\n  "colour": "green"\n}}'
        shop.call("configs:publish", key="app/limits", content=content, author=author, comment=comment)
    shop.call(
        "configs:publish",
        key="app/limits",
        content='{\n  "rate": 300,\n  "burst": 20\n}',
        author="bob",
        comment="a little more",
        rollout={"share": 2_500},
    )
    shop.call("configs:publish", key="shop/banner", content="Free delivery until Sunday", author="cleo")


def services(shop):
    for service, port, healths in (
        ("web", 8080, ("PASSING", "PASSING", "WARNING", "CRITICAL")),
        ("billing", 9090, ("PASSING", "PASSING", "DRAINING")),
    ):
        for at, health in enumerate(healths, 1):
            name = f"{service}-{at}"
            shop.call(
                "services:register",
                service=service,
                instance=name,
                address=f"10.0.0.{at}",
                port=port,
                check={"ttl_ms": 86_400_000},
                deregister_critical_after_ms=86_400_000,
                tags=["eu"],
            )
            if health == "DRAINING":
                shop.call("services:drain", service=service, instance=name)
            else:
                reason = {"WARNING": "slow: 900 ms", "CRITICAL": "the database does not respond"}.get(health, "")
                shop.call("services:heartbeat", service=service, instance=name, health=health, reason=reason)


def data(shop):
    for key, value in {
        "greeting": "hello",
        "greeting/de": "hallo",
        "config/colour": "green",
        "sizes/big": "248480010225057793",
        f"markup/{NASTY}": NASTY,
    }.items():
        shop.put(key, value)
    for value in ("blue", "red"):
        shop.put("config/colour", value)
    session = shop.session("web-1", "./web")
    shop.call("kv:put", key="online/web-1", value="10.0.0.1:8080", session=session)
    shop.call("kv:put", key_bytes="//79", value_bytes="AP8B")
    for _ in range(3):
        shop.call("counters:add", name="visits", delta=7)
    shop.call("sequences:next", name="invoices", block=100)


def keep_busy(shop):
    """Takes a lock, adds to a counter and does a job, once a second."""
    session, numbers = shop.session("worker-3", "./cache.sh"), itertools.count()

    def work():
        grant = shop.call("locks:acquire", name="cache/rebuild", session=session)
        shop.call("counters:add", name="visits", delta=1)
        shop.call("queues:enqueue", queue="thumbnails", jobs=[{"payload": f"picture {next(numbers)}"}])
        job = shop.call("queues:receive", queues=["thumbnails"], worker="worker-3")["jobs"][0]
        shop.call("queues:ack", receipts=[{"id": job["id"], "token": job["token"]}])
        shop.call("locks:release", name="cache/rebuild", session=session, token=grant["token"])

    shop.run(work, every=1)
