"""Every user gets on from every page, and the small statements of the page are true."""

import re

import pytest
from playwright.sync_api import expect

import traffic
from dialogs import close_dialog, closed, submit
from members import HOUR, Cluster, Member
from test_access import BOB, enter, guard, opened
from test_actions import dead_jobs, details_url, enqueue
from test_claims import click, look
from test_work import fact, search

PASSWORD = "a reader's pass"
READERS = {
    "prefix": {"kind": "all", "prefix": "shop/"},
    "key": {"kind": "keys", "name": "shop/color"},
    "settings": {"kind": "configs"},
}

# ---- Users who may read a part ----


@pytest.fixture(scope="module")
def shared():
    """A member with the data of two teams, and a user for each of `READERS`."""
    with Member() as member:
        guard(member)
        for name, permission in READERS.items():
            member.call("roles:add", name=name, permissions=[{**permission, "read": True}])
            member.call("users:add", name=name, password=PASSWORD, roles=[name])
        for key in "bank/color", "shop/color", "shop/size":
            member.put(key, "value")
            member.call("configs:publish", key=f"{key}-setting", content="value")
        yield member


@pytest.mark.parametrize(
    ("user", "listed", "found"),
    [
        ("prefix", ["shop/color", "shop/size"], ["shop/color", "shop/color-setting"]),
        ("key", ["shop/color"], ["shop/color"]),
        (
            "settings",
            ["bank/color-setting", "shop/color-setting", "shop/size-setting"],
            ["bank/color-setting", "shop/color-setting"],
        ),
    ],
)
def test_a_user_browses_and_searches_what_they_may_read(shared, browser, shot, user, listed, found):
    page = opened(browser, shared.url, "data", (user, PASSWORD))
    links = page.locator("#list tbody").get_by_role("link")
    expect(links).to_have_text(listed)
    look(page, shot, f"reader-{user}")

    links.first.click()
    expect(page.locator("#open h2").first).to_have_text(listed[0])
    expect(search(page, "color").get_by_role("link")).to_have_text(found)
    expect(page.locator(".refusal")).to_have_count(0)


def test_a_reader_sees_which_buttons_are_not_for_them(shared, browser):
    page = opened(browser, shared.url, details_url("data", "key", "shop/color"), ("prefix", PASSWORD))
    for text in "Edit", "Delete":
        expect(page.locator("#open").get_by_role("button", name=text)).to_have_attribute("aria-disabled", "true")


def test_the_next_login_begins_in_a_namespace_of_its_user(shared, browser):
    page = opened(browser, f"{shared.url}?namespace=team-b", "data", BOB)
    page.locator("#who").click()
    page.get_by_role("button", name="Log out").click()
    page.wait_for_url(f"{shared.url}#data")

    enter(page, "key", PASSWORD)
    expect(page.locator("#list tbody").get_by_role("link")).to_have_text(["shop/color"])


# ---- Failed jobs ----


def dead_checkout(member):
    """A dead job with a finished step, a failed one, and one whose outcome is unknown."""
    [job_id] = enqueue(member, "checkouts", {"payload": "order 7", "max_attempts": 1})
    job = traffic.receive_checkout(member, "worker-1")

    member.call("idempotency:complete", **traffic.begin_step(member, job, "reserve"), result={"body": "seat 14"})
    declined = {"status": 1, "body": "the coupon has expired"}
    member.call("idempotency:fail", **traffic.begin_step(member, job, "coupon"), final=declined)
    member.call("idempotency:fail", **traffic.begin_step(member, job, "charge"), unknown=True, reason="status 504")

    member.call("queues:nack", id=job_id, token=job["token"], reason="TimeoutError: the provider", dead=True)
    return job_id


def test_a_failed_job_shows_its_error_first_and_its_results_in_place(member, browser, shot):
    page = browser.open(member.url, details_url("work", "job", dead_checkout(member)))

    expect(page.locator("#open .lead + .failure")).to_have_text("TimeoutError: the provider")
    steps = page.locator("#steps tbody tr")
    expect(steps).to_contain_text([re.compile("reserve.*seat 14"), re.compile("coupon.*the coupon has expired")])
    look(page, shot, "failed-job")

    steps.get_by_role("link", name="coupon").click()
    expect(page.locator("#open")).to_contain_text("failed")
    expect(page.locator("#open")).not_to_contain_text("Done once")


def test_a_decision_says_that_a_dead_job_still_needs_a_retry(member, browser):
    page = browser.open(member.url, details_url("work", "job", dead_checkout(member)))

    dialog = click(page, "It was done")
    expect(dialog).to_contain_text("Its job is dead, and still needs a retry afterwards.")
    submit(page)
    expect(dialog.get_by_role("status")).to_contain_text("is dead, and still needs a retry.")


# ---- Small statements ----


def test_a_record_that_never_expires_is_stored_forever(member, browser):
    member.call("idempotency:once", key="welcome", retention_ms=100 * 365 * 24 * HOUR)
    page = browser.open(member.url, details_url("work", "once", '["","welcome"]'))
    expect(fact(page, "Stored")).to_have_text("forever")


def test_a_waiter_of_a_pool_is_a_waiting_caller(member, browser):
    traffic.pools(member)
    expect(browser.open(member.url).locator("#headline")).to_contain_text("1 caller is waiting")


def test_a_paused_schedule_has_no_next_run_and_its_last_one_has_a_zone(member, browser, shot):
    member.call("schedules:put", name="report", calendar="0 3 * * *", time_zone="Asia/Tokyo", queue="reports")
    member.call("schedules:run", name="report")
    member.call("schedules:pause", name="report")

    page = browser.open(member.url, details_url("work", "schedule", "report"))
    expect(fact(page, "Last run")).to_contain_text("GMT+9")
    expect(page.locator("#open h3", has_text="Next")).to_have_count(0)
    look(page, shot, "paused-schedule")

    page.goto(f"{member.url}#work")
    expect(page.locator("#schedules")).to_contain_text("when resumed")


def test_a_number_out_of_range_is_refused_at_its_field(member, browser):
    member.call("pools:create", name="seats", capacity=6)
    member.call("configs:publish", key="banner", content="first")
    member.call("configs:publish", key="banner", content="second", rollout={"share": 100})

    for fragment, button, value in (
        (details_url("data", "pool", "seats"), "Add units", "-5"),
        (details_url("data", "config", "banner"), "Expand rollout", "150"),
    ):
        page = browser.at(member.url, fragment)
        dialog = click(page, button)
        dialog.locator("input").fill(value)
        submit(page)
        expect(dialog.locator("input:invalid")).to_be_focused()
        expect(dialog.get_by_role("alert")).to_have_count(0)


def test_a_message_has_no_raw_backticks(member, browser):
    browser.expects("404")
    page = browser.open(member.url, details_url("work", "queue", "nowhere"))
    expect(page.locator("#open code").first).to_have_text("nowhere")
    expect(page.locator("#open")).not_to_contain_text("`")


def test_the_filter_of_reasons_ignores_case_and_a_retry_keeps_the_tab(member, browser):
    dead_jobs(member, "mails", "Timeout", "no such address")
    page = browser.open(member.url, f"{details_url('work', 'queue', 'mails')}&reason=timeout")
    expect(page.locator("#jobs tbody tr")).to_have_text([re.compile("Timeout")])

    page.goto(f"{member.url}#{details_url('work', 'queue', 'mails')}")
    click(page, "Retry all 2 jobs")
    submit(page)
    closed(page)
    expect(page.locator("#open")).to_contain_text("No jobs are dead")


def test_a_search_for_part_of_a_key_names_the_filter_of_the_queue(member, browser):
    enqueue(member, "mails", {"payload": "a", "key": "order-10004"})
    page = browser.open(member.url)
    search(page, "10004")
    expect(page.locator("#found")).to_contain_text("open its queue, and use the filter there")


def test_a_forced_release_of_a_shared_lock_promises_no_next_holder(member, browser):
    for _ in range(2):
        member.call("locks:acquire", name="books", session=member.call("sessions:create")["id"], mode="SHARED")

    page = browser.open(member.url, details_url("locks", "lock", "books"))
    expect(click(page, "Force release")).to_contain_text("The other holders keep the lock")


def test_the_drain_of_the_last_instance_has_a_warning(member, browser):
    for name in "a", "b":
        member.call("services:register", service="web", instance=name, address="10.0.0.1", check={"ttl_ms": HOUR})
    page = browser.open(member.url, details_url("services", "service", "web"))

    expect(click(page, "Drain")).not_to_contain_text("No other instance serves")
    submit(page)
    closed(page)
    expect(page.get_by_role("button", name="Undrain")).to_be_visible()

    expect(click(page, "Drain")).to_contain_text("No other instance serves")
    close_dialog(page)


def test_a_member_that_goes_down_is_an_event_and_is_not_up_on_its_own_page(browser, shot):
    browser.expects("ERR_")
    with Cluster() as cluster:
        follower = cluster.followers()[0]
        events = browser.open(cluster.leader().url, "events")
        own = browser.open(follower.url, "cluster")

        follower.kill()
        row = events.locator("#events tbody tr", has_text=f"The member {follower.name} went down")
        expect(row).to_contain_text(re.compile("now| ago"))
        expect(own.locator("#members tbody tr", has_text=follower.name).first).to_contain_text("no response")
        shot(own, "member-down")
