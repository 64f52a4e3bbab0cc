"""A store that is down, stale or empty never makes a key look new."""

import contextlib
import http.client
import http.server
import subprocess
import sys
import threading
import time

import pytest

from database import IS_RECORD, Replica, Store
from launch import TENURE, WAIT, environment, until
from members import FILE, HOUR, STALLED, TRY_AGAIN, UNAVAILABLE, Cluster, Member, store_flags, tenure

OUTAGES = pytest.mark.parametrize("fail", [Store.disconnect, lambda it: it.proxy.freeze()], ids=["down", "frozen"])
PYTHON_WORKER = """
import tenure
def charge(job):
    print("started", flush=True)
    tenure.once("charge", lambda _: 1, scope="")
tenure.worker("charges", charge).run()
"""
SCRIPT = 'echo started; TENURE_COMMAND_TIMEOUT=5s "$0" once charge-for-the-job true'
WORKERS = {
    "command": [TENURE, "queue", "work", "charges", "sh", "-c", SCRIPT, TENURE],
    "python": [sys.executable, "-c", PYTHON_WORKER],
}


class Gate(Member):
    def __init__(self, application, member):
        super().__init__(name="gate", stable=True)
        self.flags = [application, "--service=shop", "--endpoints", member.endpoint, "--command-timeout=5s"]

    def command(self):
        return [TENURE, "gate", "--listen", self.endpoint, *self.flags]


@OUTAGES
def test_calls_that_need_the_store_are_refused_until_it_returns(production, store, fail):
    production.call("pools:create", name="seats", capacity=1)
    request = {"uuid": "7d444840-9dc0-41d1-b245-5ffdce74fad2"}
    fail(store)
    for path, fields in [
        ("idempotency:begin", {"key": "old"}),
        ("idempotency:once", {"key": "new", "request": request}),
        ("idempotency:get", {"key": "old"}),
        ("idempotency:delete", {"key": "old"}),
        ("idempotency:reconcile", {"key": "old", "release": True}),
        ("queues:enqueue", {"queue": "mails", "jobs": [{"key": "new"}]}),
        ("reservations:reserve", {"pool": "seats", "quantity": 1, "key": "new"}),
        ("txn:run", {"then": [{"put": {"key": "ran"}}, {"once": {"record": {"key": "old"}}}]}),
        ("search", {"key": "old"}),
    ]:
        with production.open(path, **fields) as response:
            assert response.status == 503 and response.headers["retry-after"], path
            assert UNAVAILABLE in response.read().decode(), path
    page = production.send("idempotency", limit=1000)
    while page.get("next"):
        page = production.send("idempotency", limit=1000, after=page["next"])
    assert page.get("code") == UNAVAILABLE

    store.connect()
    production.assert_paid("old")
    assert not production.call("idempotency:once", key="new", request=request).get("already_done")
    assert production.decide("kv:get", key="ran")["code"] == "NOT_FOUND"


@OUTAGES
def test_the_status_and_the_metrics_report_an_outage_without_any_call(production, store, fail):
    fail(store)
    production.await_problem(UNAVAILABLE)
    until(lambda: production.metric(f'health_problems{{kind="{UNAVAILABLE}"}}'), "the metric")
    assert production.call("record-store")["problem"]
    assert "record store" in production.run("status", check=False).stdout
    assert production.run("store", "status", check=False).returncode == 22
    production.read("readyz")
    store.connect()
    production.await_health()


def test_a_command_does_not_run_during_an_outage(production, store, tmp_path):
    store.disconnect()
    done = production.run("once", "old", "touch", tmp_path / "ran", check=False)
    assert done.returncode == TRY_AGAIN and "record store" in done.stdout and not (tmp_path / "ran").exists()


def test_the_gate_asks_for_a_retry_during_an_outage(production, store):
    def add(key):
        headers = {"idempotency-key": f"{key}-7d444840-9dc0-41d1", "content-type": "application/json"}
        with contextlib.closing(http.client.HTTPConnection(gate.endpoint, timeout=WAIT)) as connection:
            connection.request("POST", "/", "{}", headers)
            response = connection.getresponse()
            return response.status, response.getheader("retry-after")

    class Application(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            requests.append(self.rfile.read(2))
            self.send_response(204)
            self.end_headers()

    requests = []
    with http.server.HTTPServer(("127.0.0.1", 0), Application) as application, contextlib.ExitStack() as cleanup:
        threading.Thread(target=application.serve_forever, daemon=True).start()
        cleanup.callback(application.shutdown)
        gate = Gate(f"http://127.0.0.1:{application.server_port}", production)
        cleanup.callback(gate.start(wait=False).close)
        gate.until(lambda: add("first")[0] == 204, "the gate")
        store.disconnect()
        status, retry_after = add("second")
        assert status == 503 and retry_after and len(requests) == 1
        store.connect()
        gate.until(lambda: add("second")[0] == 204, "the store")
        assert len(requests) == 2


@OUTAGES
def test_locks_begun_attempts_recent_retries_and_jobs_continue(member, store, fail):
    attempt = member.begin("begun")["granted"]["attempt"]
    member.call("queues:enqueue", queue="mails", jobs=[{"key": "welcome"}])
    member.call("pools:create", name="seats", capacity=1)
    hold = member.call("reservations:reserve", pool="seats", quantity=1, key="order", hold_ms=HOUR)
    recent = member.evict()[-100]
    fail(store)

    calls = [
        {"path": "/v1/idempotency:begin", "body": {"key": "new"}},
        {"path": "/v1/locks:acquire", "body": {"name": "report", "ttl_ms": HOUR}},
    ]
    assert [it["status"] for it in member.call("batch", calls=calls)["replies"]] == [503, 200]
    member.call("idempotency:heartbeat", key="begun", attempt=attempt)
    member.call("idempotency:complete", key="begun", attempt=attempt, result={"body": "paid begun"})
    member.assert_paid("begun", recent)
    member.call("reservations:confirm", pool="seats", id=hold["id"], token=hold["token"])
    (job,) = member.call("queues:receive", queues=["mails"], visibility_ms=HOUR)["jobs"]
    member.pay(f"send@{job['effect_key']}", scope=job["step_scope"], job_id=job["id"], job_token=job["token"])
    member.call("queues:ack", receipts=[{"id": job["id"], "token": job["token"]}])
    member.call("queues:enqueue", queue="mails", jobs=[{"payload": "without a key"}])


@pytest.mark.parametrize("worker", WORKERS)
def test_a_job_that_needs_the_store_waits_inside_its_handler(production, store, worker):
    def job():
        found = production.call("jobs:get", id=enqueued["id"])["job"]
        assert found["state"] != "dead", found
        return found

    (enqueued,) = production.call("queues:enqueue", queue="charges", jobs=[{"max_attempts": 1}])["jobs"]
    store.disconnect()
    variables = environment(TENURE_ENDPOINTS=production.endpoint)
    process = subprocess.Popen(WORKERS[worker], env=variables, stdout=subprocess.PIPE, text=True)
    with process, contextlib.ExitStack() as cleanup:
        cleanup.callback(process.kill)
        assert process.stdout.readline() == "started\n"
        time.sleep(7)  # The outage must outlast the client's timeout.
        store.connect()
        until(lambda: job()["state"] == "done", "the job")
        assert not job().get("returned")


def test_a_command_in_a_job_never_asks_for_a_free_restart(production, store):
    store.disconnect()
    done = production.run("once", "--command-timeout=5s", "old", "true", check=False, TENURE_JOB="1-0")
    assert done.returncode == 69, done.stdout


def test_clients_avoid_a_member_that_cannot_reach_the_store(store):
    with Cluster(3, *store_flags(store.url)) as cluster:
        old = cluster.leader().evict()[0]
        cut_off, *others = *cluster.followers(), cluster.leader()
        cut_off.restart("postgres://nobody@127.0.0.1:1/nothing")
        others[0].await_problem(UNAVAILABLE)

        endpoints = ",".join(member.endpoint for member in (cut_off, *others))
        tenure("once", "order-2", "true", TENURE_ENDPOINTS=endpoints)
        tenure("once", "get", old, TENURE_ENDPOINTS=endpoints)


def test_a_member_restarts_while_the_store_is_down(production, store):
    production.pay("recent")
    production.assert_paid("old")
    store.disconnect()
    production.restart(store.url).assert_paid("recent")
    production.assert_refuses("old", "new")
    store.connect()
    production.assert_paid("old")


def test_no_call_needs_the_store_before_the_first_drop(store):
    store.disconnect()
    with Member() as member:
        member.pay("its own")
        keys = member.restart(store.url).fill(2)
        member.await_problem(STALLED)
        member.assert_paid(keys[0])
        store.connect()
        member.await_drop()
        member.await_health()


def test_only_the_member_that_lacks_the_option_refuses(store):
    with Cluster(3, *store_flags(store.url)) as cluster:
        leader, (forgotten, follower) = cluster.leader(), cluster.followers()
        old = leader.evict()[0]
        forgotten.restart(None).assert_refuses(old, "new")
        leader.await_problem(UNAVAILABLE, "--record-store")
        follower.assert_paid(old)
        follower.pay("new")
        forgotten.restart(store.url).assert_paid(old, "new")


@pytest.mark.parametrize("loss", ["TRUNCATE tenure_records", "DROP TABLE tenure_records, tenure_version"])
def test_an_empty_store_is_refused_until_the_loss_is_accepted(member, store, loss):
    effect_key = member.pay("old")
    recent = member.evict()[-100]
    store.sql(loss)
    member.assert_refuses("old", "new")
    assert member.send("search", key="old")["code"] == member.send("idempotency:get", key="old")["code"] == UNAVAILABLE
    problem = member.restart(store.url).await_problem(UNAVAILABLE, "--accept-loss")
    member.assert_needs_accept_loss("claim")
    member.assert_refuses("old", "new")

    member.follow(problem, "store claim --accept-loss")
    assert member.pay("old") == effect_key
    member.evict()
    member.assert_paid("old", recent)
    member.await_health()


def test_a_lost_shard_is_refused_until_it_is_back(production, store):
    bucket = store.sql("SELECT bucket FROM tenure_records WHERE position('paid old' IN result) > 0")
    store.sql(f"CREATE TABLE saved AS SELECT * FROM tenure_records WHERE bucket = {bucket}")
    store.sql(f"DELETE FROM tenure_records WHERE bucket = {bucket}")
    production.assert_refuses("old")
    production.await_problem(UNAVAILABLE, "--accept-loss")
    store.sql("INSERT INTO tenure_records SELECT * FROM saved")
    production.assert_paid("old")


def test_a_row_that_is_deleted_by_hand_runs_again_with_the_same_effect_key(production, store):
    effect_key = production.record("old")["effect_key"]
    store.sql(f"DELETE FROM tenure_records WHERE {IS_RECORD}")
    assert production.pay("old") == effect_key


def test_a_failover_within_the_window_loses_nothing(postgres, store):
    window = 3 * FILE
    with Replica(postgres) as replica, Member(*store_flags(store.url, window)) as member:
        deleted, *keys = member.fill(4)
        member.await_drop(window)
        replica.fall_behind()
        member.call("idempotency:delete", key=deleted)
        keys += member.fill(2)
        member.await_drop(window)
        postgres.kill()
        store.connect(replica)
        assert store.rows(deleted) and not store.rows(keys[-1])
        replica.promote()

        until(lambda: store.rows() == len(keys), "the second copy")
        member.fill(3)
        member.await_drop(window)
        assert member.once([deleted, *keys]) == [deleted]


@pytest.mark.parametrize("remedy", ["fail back", "accept the loss"])
def test_a_failover_beyond_the_window_is_refused(postgres, store, production, remedy):
    with Replica(postgres) as replica:
        replica.fall_behind()
        production.pay("lost")
        production.evict()
        postgres.kill()
        replica.promote()
        store.connect(replica)
        problem = production.await_problem(UNAVAILABLE, "--accept-loss")
        production.assert_refuses("old", "lost", "new")
        production.assert_needs_accept_loss("claim")

        if remedy == "fail back":
            store.connect(postgres.start())
        else:
            production.follow(problem, "store claim --accept-loss")
            production.pay("lost")
        production.evict()
        production.assert_paid("old", "lost")


def test_a_read_only_store_serves_lookups_but_stalls(postgres, store, production):
    with Replica(postgres) as replica:
        store.connect(replica)
        production.fill(2)
        production.await_problem(STALLED, "read-only")
        production.assert_paid("old")
        replica.promote()
        production.await_drop()
