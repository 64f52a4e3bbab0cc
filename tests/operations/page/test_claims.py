"""The page claims only what has happened: crashes, the effect of buttons, times and results."""

import contextlib
import os
import re
import signal
import subprocess
import time

import pytest
from playwright.sync_api import expect

import traffic
from dialogs import close_dialog, closed, submit
from launch import TENURE, environment, until
from members import HOUR, Member
from test_access import ROOT, guard, opened
from test_actions import dead_jobs, details_url, enqueue, state_of
from test_views import found_by_axe
from test_work import fact

PHONE = {"width": 390, "height": 844}


def look(page, shot, name):
    """Checks the page at a desktop's and a phone's width."""
    for width, viewport in ("wide", page.viewport_size), ("phone", PHONE):
        page.set_viewport_size(viewport)
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
        assert found_by_axe(page) == []
        shot(page, f"{name}-{width}")
    page.set_viewport_size({"width": 1280, "height": 800})


def click(page, text):
    pane = page.locator("#open" if "kind=" in page.url else "#list")
    pane.get_by_role("button", name=text, exact=True).first.click()
    return page.get_by_role("dialog")


def finish(member, queue):
    for job in member.call("queues:receive", queues=[queue], max=10, visibility_ms=HOUR)["jobs"]:
        member.call("queues:ack", receipts=[{"id": job["id"], "token": job["token"]}])


# ---- Crashes ----


@contextlib.contextmanager
def supervised(member, *words):
    """Runs a program under a command of Tenure, and yields the supervisor and the program's pid."""
    command = [TENURE, "--endpoints", member.endpoint, *words, "--", "sh", "-c", "echo $$; exec sleep 600"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment()) as supervisor:
        try:
            yield supervisor, int(supervisor.stdout.readline())
        finally:
            supervisor.terminate()


def instance(name):
    return "service", "run", "web", "--instance", name, "--address", "127.0.0.1", "--port", "8080"


def instances(member):
    return len(member.call("services:get", service="web", all=True)["instances"])


def test_a_service_is_a_problem_when_its_last_program_has_crashed(member, browser, shot):
    page = browser.open(member.url)
    headline = page.locator("#headline h1")

    with contextlib.ExitStack() as running:
        programs = [running.enter_context(supervised(member, *instance(f"web-{at}"))) for at in range(3)]
        until(lambda: instances(member) == 3, "three instances")
        for supervisor, pid in programs:
            assert not member.get("crashes")["crashes"]
            os.kill(pid, signal.SIGKILL)
            supervisor.wait()

    expect(headline).to_have_text("1 problem needs attention.")
    expect(page.locator(".problems li")).to_have_text(re.compile("web.*crashed.*web-2.*killed by signal 9"))
    assert 'tenure_crashed{kind="service"} 1\n' in member.read("metrics")
    assert not member.get("status")["health"]["problems"]
    look(page, shot, "crash")

    with supervised(member, *instance("web-3")):
        expect(headline).to_have_text("All is well.")

    # That instance has shut down cleanly.
    assert instances(member) == 0
    assert not member.get("crashes")["crashes"]


def test_a_crashed_election_is_a_problem_until_it_is_dismissed(member, browser, shot):
    with supervised(member, "elect", "scheduler") as (supervisor, pid):
        os.kill(pid, signal.SIGKILL)
        supervisor.wait()

    page = browser.open(member.url, details_url("locks", "lock", "scheduler"))
    expect(page.locator("#open")).to_contain_text("This election has no leader.")
    look(page, shot, "crashed-election")

    page.goto(f"{member.url}#now")
    expect(page.locator(".problems li")).to_have_text(re.compile("scheduler.*crashed"))
    click(page, "Dismiss")
    submit(page)
    expect(page.locator("#headline h1")).to_have_text("All is well.")


def test_a_client_that_goes_silent_has_crashed(member, browser):
    session = member.call("sessions:create", ttl_ms=2_000, name="worker")["id"]
    member.call("services:register", service="api", instance="a", address="10.0.0.1", session=session)

    page = browser.open(member.url)
    expect(page.locator(".problems li")).to_have_text(re.compile("api.*crashed"))


# ---- Buttons ----


def test_cancel_all_reports_jobs_that_have_run(member, browser, shot):
    jobs = enqueue(member, "mails", {"payload": "a"}, {"payload": "b"})
    page = browser.open(member.url, details_url("work", "queue", "mails"))
    dialog = click(page, "Cancel all 2 jobs")

    dialog.get_by_label("Reason").fill("sent by mistake")
    finish(member, "mails")
    submit(page)
    expect(dialog.get_by_role("status")).to_contain_text(re.compile("0 of 2.*already finished"))
    assert [state_of(member, job) for job in jobs] == ["done", "done"]
    look(page, shot, "cancel-all")


def test_cancel_reports_a_job_that_has_run(member, browser):
    [job] = enqueue(member, "mails", {"payload": "a"})
    page = browser.open(member.url, details_url("work", "job", job))
    dialog = click(page, "Cancel")

    dialog.get_by_label("Reason").fill("sent by mistake")
    finish(member, "mails")
    submit(page)
    expect(dialog.get_by_role("status")).to_contain_text("Nothing was cancelled, because the job is already done.")


def test_retry_reports_a_job_that_was_deleted(member, browser):
    browser.expects("404")
    [job] = dead_jobs(member, "mails", "no such address")
    page = browser.open(member.url, details_url("work", "job", job))
    dialog = click(page, "Retry")

    member.call("queues:purge", queue="mails", states=["dead"], confirm="mails")
    submit(page)
    expect(dialog.get_by_role("status")).to_contain_text("Nothing was retried")


def test_run_now_reports_a_run_that_would_overlap(member, browser):
    member.call("schedules:put", name="report", calendar="@every 300d", queue="reports", no_overlap=True)
    job = member.call("schedules:run", name="report")["job"]["id"]
    page = browser.open(member.url, details_url("work", "schedule", "report"))

    dialog = click(page, "Run now")
    submit(page)
    expect(dialog.get_by_role("status")).to_contain_text(re.compile(f"Nothing was enqueued.*{job} is still ready"))


def test_a_second_pause_pauses_after_the_first_response_was_lost(member, browser):
    browser.expects("ERR_")
    enqueue(member, "mails", {"payload": "a"})
    page = browser.open(member.url, details_url("work", "queue", "mails"))

    def is_paused():
        return member.call("queues:get", name="mails")["queue"]["settings"].get("paused", False)

    def lose_response(route):
        route.fetch()
        route.abort()

    page.route("**/v1/queues:configure", lose_response)
    dialog = click(page, "Pause")
    submit(page)
    expect(dialog.get_by_role("alert")).to_be_visible()
    close_dialog(page)
    page.unroute("**/v1/queues:configure")

    for button, expected in ("Resume", False), ("Pause", True):
        click(page, button)
        submit(page)
        closed(page)
        assert is_paused() == expected


# ---- Times ----


def test_a_past_event_keeps_its_time_across_a_downtime(browser):
    downtime = 6
    with Member(durable=True, stable=True) as member:
        before = time.time()
        traffic.unknown(member, "order-7")
        [job] = dead_jobs(member, "mails", "no such address")
        member.call("locks:acquire", name="report", ttl_ms=HOUR)
        after = time.time()

        member.stop()
        time.sleep(downtime)
        member.start()

        for fragment, name in (
            (details_url("work", "once", '["","order-7"]'), "Last attempt"),
            (details_url("work", "once", '["","order-7"]'), "First attempt"),
            (details_url("work", "job", job), "Enqueued"),
            (details_url("work", "job", job), None),
            (details_url("locks", "lock", "report"), None),
        ):
            page = browser.open(member.url, fragment)
            element = fact(page, name) if name else page.locator("#open .lead")
            shown = element.locator("time").evaluate("time => time.clock.at") / 1_000
            assert before - downtime / 2 < shown < after + downtime / 2, fragment
            page.close()


# ---- Decisions ----


def decide(member, browser, scope, **fields):
    """Decides that some work was done, and returns what its next caller gets."""
    traffic.unknown(member, "order-7", scope)
    page = browser.open(member.url)
    dialog = click(page, "It was done")
    for field, value in fields.items():
        dialog.locator(f"#field-{field}").fill(value)
    submit(page)
    closed(page)

    result = member.call("idempotency:begin", scope=scope, key="order-7")["replay"]["result"]
    return result["status"], result["body"], {header["name"]: header["value"] for header in result["headers"]}


@pytest.mark.parametrize(("text", "headers"), [('{"id": 9}', {"Content-Type": "application/json"}), ("paid", {})])
def test_a_decided_result_is_json_or_text(member, browser, text, headers):
    assert decide(member, browser, "", body=text) == (0, text, headers)


def test_a_decided_request_has_a_status_and_a_type(member, browser):
    response = decide(member, browser, "gate shop", status="201", body='{"id": 9}')
    assert response == (201, '{"id": 9}', {"Content-Type": "application/json"})


def test_a_result_that_is_almost_json_is_refused(member, browser, shot):
    traffic.unknown(member, "order-7")
    page = browser.open(member.url)
    dialog = click(page, "It was done")
    dialog.locator("#field-body").fill("{'id': 9}")
    submit(page)

    expect(dialog.get_by_role("alert")).to_contain_text("the result is not valid JSON")
    assert member.call("idempotency:get", key="order-7")["record"]["state"] == "needs-reconcile"
    look(page, shot, "decision")


# ---- Roles ----


def test_a_role_shows_all_its_permissions_and_no_dialog_chooses_root(member, browser, shot):
    guard(member)
    permissions = [{"kind": "keys", "prefix": f"team-{at}/", "read": True} for at in range(8)]
    member.call("roles:add", name="wide", permissions=permissions)
    page = opened(browser, member.url, "cluster?part=users", ROOT)

    expect(page.locator("#roles tbody tr", has_text="wide")).to_contain_text(re.compile("team-0/.*team-7/"))
    look(page, shot, "roles")

    expect(click(page, "Add user").get_by_label("Role")).to_have_value("")
    close_dialog(page)
    page.goto(f"{member.url}#{details_url('cluster', 'user', 'ann')}")
    expect(click(page, "Add to role").get_by_label("Role")).to_have_value("")


def test_the_first_user_does_not_get_root_by_default(member, browser):
    page = browser.open(member.url, "cluster?part=users")
    expect(click(page, "Add user").get_by_label("Role")).to_have_value("")


# ---- Settings ----


def test_changes_are_shown_against_the_version_that_was_current(member, browser):
    member.call("configs:publish", key="banner", content="first")
    member.call("configs:publish", key="banner", content="never current", rollout={"share": 100})
    member.call("configs:abort", key="banner", version=2)
    member.call("configs:publish", key="banner", content="third")

    page = browser.open(member.url, details_url("data", "config", "banner"))
    page.get_by_text("Show changes from version 1").click()
    expect(page.locator("#open")).to_contain_text("first")
    expect(page.locator("#open")).not_to_contain_text("never current")


def test_a_deleted_setting_is_rolled_back_by_its_user(member, browser, shot):
    guard(member)
    member.call("configs:publish", key="banner", content="Free shipping")
    member.call("configs:delete", key="banner")

    page = opened(browser, member.url, "events?of=config", ROOT)
    page.locator("#events").get_by_role("link", name="banner").first.click()
    expect(page.locator("#open .lead")).to_have_text("This setting was deleted.")
    look(page, shot, "deleted-setting")

    page.locator("#open").get_by_role("button", name=re.compile("Roll back")).click()
    submit(page)
    closed(page)
    assert member.call("configs:get", key="banner")["version"]["content"] == "Free shipping"
    expect(page.locator("#open tbody tr").first).to_contain_text(re.compile("root.*Rollback to version 1"))
    expect(page.locator("#events")).to_contain_text("was rolled back to version 1 by root")
    look(page, shot, "rollback")


# ---- Instances and locks ----


def test_a_dead_instance_keeps_its_drain(member, browser, shot):
    name = {"service": "web", "instance": "a"}
    member.call("services:register", **name, address="10.0.0.1", port=80, check={"ttl_ms": 2_000})
    member.call("services:drain", **name)

    page = browser.open(member.url, details_url("services", "service", "web"))
    expect(page.locator("#open .card .state")).to_have_text(["critical", "drained"])
    expect(page.locator("#open .card .buttons button")).to_have_text(["Undrain", "Remove"])
    look(page, shot, "drained")


def test_a_lock_in_its_delay_is_not_held(member, browser, shot):
    session = member.call("sessions:create", ttl_ms=2_000, name="web-1")["id"]
    member.call("locks:acquire", name="report", session=session, lock_delay_ms=60_000)

    page = browser.open(member.url, details_url("locks", "lock", "report"))
    expect(page.locator("#open .lead")).to_contain_text("No one holds this lock, but it is in its delay.")
    expect(page.locator("#locks tbody tr")).to_contain_text(re.compile("in its delay.*no one; free in"))
    look(page, shot, "delay")

    page.goto(f"{member.url}#now")
    expect(page.locator("#headline")).to_contain_text("No locks are held")
