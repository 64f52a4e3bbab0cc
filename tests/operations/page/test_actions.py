"""Every button of the page, and the command that its dialog shows: both must have the same effect."""

import json
import urllib.parse

import pytest
from playwright.sync_api import expect

import traffic
from dialogs import close_dialog, closed
from launch import until
from members import HOUR

ACTIONS = []


def action(button, reports=None, **fields):
    """Registers the test of one button: a generator that creates an object, yields its URL
    fragment, and checks the effect. The dialog closes after the change, unless it `reports` a text."""

    def add(story):
        ACTIONS.append(pytest.param(story, button, reports, fields, id=story.__name__))
        return story

    return add


def details_url(section, kind, name):
    return f"{section}?{urllib.parse.urlencode({'kind': kind, 'name': name})}"


@pytest.mark.parametrize("story, button, reports, fields", ACTIONS)
def test_action(story, button, reports, fields, cluster, person, shell):
    person.expects("404")  # Some commands delete what the page shows.
    for way in ("button", "command"):
        steps = story(cluster, f"{story.__name__}-{way}")
        page = person.at(cluster.url, next(steps))
        pane = page.locator("#open" if "kind=" in page.url else "#list")
        pane.locator(f'button:text-is("{button}")').first.click()
        dialog = page.locator("dialog")
        for field, value in fields.items():
            control = dialog.locator(f"#field-{field}")
            control.check() if value is True else control.fill(value.format(name=f"{story.__name__}-{way}"))
        if way == "button":
            dialog.locator("button[type=submit]").click()
            if reports:
                expect(dialog.get_by_role("status")).to_contain_text(reports)
                close_dialog(page)
            else:
                closed(page)
        else:
            line = dialog.locator(".shell").inner_text()
            assert " --endpoints " in line, line
            shell(line)
            close_dialog(page)
        next(steps, None)


# ---- Locks ----


@action("Force release", reason="it hangs")
def lock_is_released_by_force(shop, name):
    shop.hold(name)
    yield details_url("locks", "lock", name)
    lock = shop.call("locks:get", name=name)["lock"]
    assert not lock["holders"]
    assert lock["events"][-1]["detail"] == "it hangs"


@action("Force release", reason="it hangs")
def leader_is_replaced(shop, name):
    leader, other = [shop.session(host, "./lead.sh", f"elect {name}") for host in ("web-1", "web-2")]
    shop.call("locks:acquire", name=name, session=leader, value="10.0.0.1:80")
    shop.wait("locks:acquire", name=name, session=other, value="10.0.0.2:80", forever=True)
    yield details_url("locks", "lock", name)
    (holder,) = shop.call("locks:get", name=name)["lock"]["holders"]
    assert (holder["session"], holder["value"]) == (other, "10.0.0.2:80")


# ---- Work ----


def enqueue(shop, queue, *jobs):
    return [job["id"] for job in shop.call("queues:enqueue", queue=queue, jobs=list(jobs))["jobs"]]


def dead_jobs(shop, queue, *reasons):
    """Enqueues one job for each reason, and makes it a dead letter with that reason."""
    ids = enqueue(shop, queue, *({"payload": reason} for reason in reasons))
    for reason in reasons:
        job = shop.call("queues:receive", queues=[queue], worker="w")["jobs"][0]
        shop.call("queues:nack", id=job["id"], token=job["token"], reason=reason, dead=True)
    return ids


def state_of(shop, job):
    return shop.call("jobs:get", id=job)["job"]["state"]


@action("Pause")
def queue_is_paused(shop, name):
    enqueue(shop, name, {"payload": "a"})
    yield details_url("work", "queue", name)
    assert shop.call("queues:get", name=name)["queue"]["settings"]["paused"]


@action("Resume")
def queue_is_resumed(shop, name):
    enqueue(shop, name, {"payload": "a"})
    shop.call("queues:configure", queue=name, settings={"paused": True})
    yield details_url("work", "queue", name)
    assert not shop.call("queues:get", name=name)["queue"]["settings"]["paused"]


@action("Retry all 2 jobs")
def dead_jobs_are_retried(shop, name):
    jobs = dead_jobs(shop, name, "first", "second")
    yield details_url("work", "queue", name)
    assert [state_of(shop, job) for job in jobs] == ["ready", "ready"]


@action("Retry now", reports="2 jobs will be retried.")
def waiting_jobs_are_retried_now(shop, name):
    jobs = traffic.failing(shop, name, 2)
    yield details_url("work", "queue", name)
    assert [state_of(shop, job) for job in jobs] == ["ready", "ready"]


@action("Retry now", reports="1 job will be retried.")
def one_waiting_job_is_retried_now(shop, name):
    jobs = traffic.failing(shop, name, 2)
    yield details_url("work", "job", jobs[0])
    assert [state_of(shop, job) for job in jobs] == ["ready", "backoff"]


@action("Run now")
def a_sleeping_job_runs_now(shop, name):
    (job,) = enqueue(shop, name, {})
    traffic.suspend(shop, name, "pause", sleep=True)
    yield details_url("work", "job", job)
    assert state_of(shop, job) == "ready"


@action("Delete 1 job", confirm="{name}")
def a_waiting_job_is_deleted(shop, name):
    enqueue(shop, name, {})
    traffic.suspend(shop, name, "paid")
    yield details_url("work", "queue", name)
    assert shop.call("queues:get", name=name)["queue"]["waiting"] == "0"


@action("Retry 1 job")
def only_filtered_jobs_are_retried(shop, name):
    jobs = dead_jobs(shop, name, "no mailbox", "no route")
    yield details_url("work", "queue", name) + "&reason=mailbox"
    assert [state_of(shop, job) for job in jobs] == ["ready", "dead"]


@action("Delete all 2 jobs", confirm="{name}")
def dead_jobs_are_deleted(shop, name):
    dead_jobs(shop, name, "first", "second")
    enqueue(shop, name, {"payload": "stays"})
    yield details_url("work", "queue", name) + "&tab=dead"
    queue = shop.call("queues:get", name=name)["queue"]
    assert (queue["dead"], queue["ready"]) == ("0", "1")


@action("Cancel all 2 jobs", reason="the order is gone")
def ready_jobs_are_cancelled(shop, name):
    jobs = enqueue(shop, name, {"payload": "a"}, {"payload": "b"})
    yield details_url("work", "queue", name)
    assert [state_of(shop, job) for job in jobs] == ["cancelled", "cancelled"]


@action("Retry")
def one_dead_job_is_retried(shop, name):
    (job,) = dead_jobs(shop, name, "broken")
    yield details_url("work", "job", job)
    assert state_of(shop, job) == "ready"


@action("Cancel", reason="the order is gone")
def waiting_job_is_cancelled(shop, name):
    (job,) = enqueue(shop, name, {"payload": "a"})
    yield details_url("work", "job", job)
    assert shop.call("jobs:get", id=job)["job"]["reason"] == "the order is gone"


@action("Cancel", reason="it hangs", force=True)
def running_job_is_cancelled(shop, name):
    (job,) = enqueue(shop, name, {"payload": "a"})
    shop.call("queues:receive", queues=[name], worker="w", visibility_ms=HOUR)
    yield details_url("work", "job", job)
    assert state_of(shop, job) == "cancelled"


def schedule(shop, name):
    shop.call("schedules:put", name=name, calendar="@yearly", queue=name, job={"payload": "a"})
    return details_url("work", "schedule", name)


@action("Pause")
def schedule_is_paused(shop, name):
    yield schedule(shop, name)
    assert shop.call("schedules:get", name=name)["schedule"]["paused"]


@action("Resume")
def schedule_is_resumed(shop, name):
    section = schedule(shop, name)
    shop.call("schedules:pause", name=name)
    yield section
    assert not shop.call("schedules:get", name=name)["schedule"]["paused"]


@action("Run now", reports="was enqueued")
def schedule_runs_now(shop, name):
    yield schedule(shop, name)
    assert shop.call("queues:get", name=name)["queue"]["ready"] == "1"


@action("Dismiss missed")
def missed_ticks_are_dismissed(shop, name):
    # A full queue keeps a tick overdue, and the pause then misses it.
    shop.call("queues:configure", queue=name, settings={"jobs_max": 1})
    shop.call("schedules:put", name=name, calendar="@every 1s", queue=name)
    until(lambda: int(shop.call("schedules:get", name=name)["schedule"]["late_ms"]) > 1_500, "an overdue tick")
    shop.call("schedules:pause", name=name)
    yield details_url("work", "schedule", name)
    assert not shop.call("schedules:get", name=name)["schedule"]["missed"]


@action("Dismiss")
def crash_is_dismissed(shop, name):
    shop.call("crashes:report", kind="service", name=name, process="web-1", reason="exit code 3")
    yield details_url("services", "service", name)
    assert name not in [crash["name"] for crash in shop.get("crashes")["crashes"]]


def unknown_outcome(shop, name):
    traffic.unknown(shop, name, "a scope")
    return details_url("work", "once", f'["a scope","{name}"]')


def record(shop, name):
    return shop.call("idempotency:get", scope="a scope", key=name)["record"]


@action("It was done", body="receipt 7")
def work_was_done(shop, name):
    yield unknown_outcome(shop, name)
    assert record(shop, name)["state"] == "completed"
    assert record(shop, name)["result"]["body"] == "receipt 7"


@action("It was not done")
def work_was_not_done(shop, name):
    yield unknown_outcome(shop, name)
    assert record(shop, name)["state"] == "released"


def decided_step(shop, name):
    """Yields the page of a step with an unknown outcome, and returns its state, body and headers."""
    shop.call("queues:enqueue", queue=name, jobs=[{"payload": "lamp"}])
    job = shop.call("queues:receive", queues=[name], visibility_ms=HOUR)["jobs"][0]
    step = traffic.begin_step(shop, job, "charge")
    shop.call("idempotency:fail", **step, unknown=True)
    yield details_url("work", "once", json.dumps([step["scope"], step["key"]]))

    found = shop.call("idempotency:get", scope=step["scope"], key=step["key"])["record"]
    headers = {header["name"]: header["value"] for header in found["result"]["headers"]}
    return found["state"], found["result"]["body"], headers


@action("It was done", body="false")
def step_gets_its_value_as_json(shop, name):
    stored = yield from decided_step(shop, name)
    assert stored == ("completed", "false", {"Content-Type": "application/json"})


@action("It has failed", body="no funds", type="CardError", code="declined")
def step_has_failed(shop, name):
    stored = yield from decided_step(shop, name)
    assert stored == ("failed", "no funds", {"Error-Type": "CardError", "Error-Code": "declined"})


@action("Forget it", reason="wrong address")
def record_is_forgotten(shop, name):
    shop.call("idempotency:once", scope="a scope", key=name)
    yield details_url("work", "once", f'["a scope","{name}"]')
    assert not shop.get("idempotency", scope="a scope", prefix=name)["records"]


# ---- Data ----


@action("Delete")
def key_is_deleted(shop, name):
    shop.put(name, "a")
    yield details_url("data", "key", name)
    assert shop.call("kv:range", key=name, prefix=True, count_only=True)["count"] == "0"


@action("Roll back", comment="too much")
def settings_are_rolled_back(shop, name):
    for content in ("one", "two"):
        shop.call("configs:publish", key=name, content=content)
    yield details_url("data", "config", name) + "&tab=1"
    version = shop.call("configs:get", key=name)["version"]
    assert (version["content"], version["comment"]) == ("one", "too much")


def candidate(shop, name):
    shop.call("configs:publish", key=name, content="one")
    shop.call("configs:publish", key=name, content="two", rollout={"share": 1_000})
    return details_url("data", "config", name)


@action("Expand rollout", percent="37.5")
def rollout_is_expanded(shop, name):
    yield candidate(shop, name)
    assert shop.call("configs:get", key=name)["rollout"]["share"] == 3_750


@action("Finish rollout")
def rollout_is_finished(shop, name):
    yield candidate(shop, name)
    assert shop.call("configs:get", key=name)["version"]["content"] == "two"


@action("Abort rollout")
def rollout_is_aborted(shop, name):
    yield candidate(shop, name)
    assert shop.call("configs:get", key=name)["candidate_version"] == "0"


@action("Set value", value="12")
def counter_is_set(shop, name):
    shop.call("counters:add", name=name, delta=-3)
    yield details_url("data", "counter", name)
    assert shop.call("counters:get", name=name)["counter"]["value"] == "12"


@action("Add units", quantity="5")
def pool_is_restocked(shop, name):
    shop.call("pools:create", name=name, capacity=1)
    yield details_url("data", "pool", name)
    assert shop.call("pools:get", name=name)["pool"]["capacity"] == "6"


@action("Cancel")
def hold_is_cancelled(shop, name):
    shop.call("pools:create", name=name, capacity=1)
    shop.call("reservations:reserve", pool=name, quantity=1, hold_ms=HOUR, owner_id="ann")
    yield details_url("data", "pool", name)
    assert shop.call("pools:get", name=name)["pool"]["held"] == "0"


# ---- Services and the cluster ----


def instance(shop, name):
    shop.call("services:register", service=name, instance="one", address="10.0.0.1", port=80, check={"ttl_ms": HOUR})
    return details_url("services", "service", name)


def health(shop, name):
    return [one["health"] for one in shop.call("services:get", service=name, all=True)["instances"]]


@action("Drain")
def instance_is_drained(shop, name):
    yield instance(shop, name)
    assert health(shop, name) == ["DRAINING"]

    # It is an operator's drain, which a restart does not end.
    check = {"ttl_ms": 600_000}
    shop.call("services:deregister", service=name, instance="one")
    shop.call("services:register", service=name, instance="one", address="10.0.0.7", check=check)
    assert health(shop, name) == ["DRAINING"]


@action("Undrain")
def instance_is_undrained(shop, name):
    section = instance(shop, name)
    shop.call("services:drain", service=name, instance="one")
    yield section
    assert health(shop, name) == ["PASSING"]


@action("Remove")
def instance_is_removed(shop, name):
    yield instance(shop, name)
    assert health(shop, name) == []


@action("End session")
def session_is_ended(shop, name):
    session = shop.call("sessions:create", ttl_ms=HOUR, name=name)["id"]
    yield details_url("cluster", "session", session)
    assert all(one["id"] != session for one in shop.get("sessions", limit=1_000)["sessions"])


def test_another_member_leads(cluster, person, shell):
    for way in ("button", "command"):
        leader = cluster.leader()
        follower = next(member for member in cluster.members if member is not leader)
        page = person.at(follower.url, "cluster")
        # The page learns of a new leader up to a second late.
        row = page.locator("#members tr", has_text=leader.name)
        expect(row.get_by_text("leader", exact=True)).to_be_visible()
        expect(row.get_by_role("button")).to_have_count(0)
        page.get_by_role("button", name="Make leader").first.click()
        if way == "button":
            page.locator("dialog button[type=submit]").click()
        else:
            shell(page.locator("dialog .shell").inner_text())
            close_dialog(page)
        until(lambda leader=leader: cluster.leader() is not leader, "another member to lead")
        person.leave(follower.url)
