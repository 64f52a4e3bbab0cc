"""What happened to an order: the search by key, the story of a job, and queues that need attention."""

import re

import pytest
from playwright.sync_api import expect

import traffic
from conftest import Browser
from dialogs import close_dialog, closed, submit
from launch import until
from members import HOUR, ApiError, Member
from test_access import BOB, guard, opened
from test_actions import dead_jobs, details_url, enqueue
from test_truth import REFUSED
from test_views import found_by_axe

SEARCH = re.compile(r"/v1/search\?")


@pytest.fixture(scope="module")
def shop():
    """A member with more finished records and more unknown outcomes than one page of the API has."""
    with Member() as member:
        member.batch("idempotency:once", [{"scope": f"customer-{at}", "key": f"paid-{at}"} for at in range(1_100)])
        names = [{"scope": "shop", "key": f"lost-{at:04}"} for at in range(1_100)]
        attempts = [reply["granted"]["attempt"] for reply in member.batch("idempotency:begin", names)]
        member.batch(
            "idempotency:fail",
            [{**name, "attempt": n, "unknown": True} for name, n in zip(names, attempts, strict=True)],
        )
        yield member


@pytest.fixture(scope="module")
def reader(chromium, shop):
    """A browser that the tests share, because a new page takes long."""
    browser = Browser(chromium)
    yield browser
    browser.close()


def search(page, text):
    page.locator("#search").fill(text)
    return page.locator("#results tbody tr")


def fact(page, name):
    return page.locator(f"#open dt:text-is('{name}') + dd")


def actions(page):
    return page.locator("#open .buttons button")


def test_a_pasted_key_is_found_in_any_scope(shop, reader):
    page = reader.at(shop.url)
    shop.call("idempotency:once", scope="customer-quotes", key='"in quotes"')
    effect_key = shop.call("idempotency:get", scope="customer-7", key="paid-7")["record"]["effect_key"]
    pasted = {"paid-999": 999, ' "paid-998",\t': 998, "“paid-997”": 997, '"in quotes"': "quotes", effect_key: 7}
    for text, customer in pasted.items():
        expect(search(page, text)).to_have_text([re.compile(f"done.*customer-{customer}")])
    page.keyboard.press("Enter")
    expect(fact(page, "Scope")).to_have_text("customer-7")


def test_the_search_covers_the_namespaces_that_the_user_may_see(member, browser):
    member.call("namespaces:create", name="eu")
    member.call("namespaces:create", name="secret")
    guard(member)
    member.call("roles:add", name="eu", permissions=[{"kind": "all", "namespace": "eu", "read": True}])
    member.call("users:add", name="support", password=BOB[1], roles=["eu", "team-b"])
    for namespace in ("eu", "secret", "team-b"):
        member.call("idempotency:once", namespace=namespace, key="order-7", note=f"in {namespace}")
    page = opened(browser, f"{member.url}?namespace=eu", credentials=("support", BOB[1]))
    rows = search(page, "order-7")
    expect(rows).to_have_text([re.compile("order-7"), re.compile("namespace team-b")])
    expect(page.locator("#found .refusal")).to_have_count(0)
    rows.last.get_by_role("link").click()
    expect(fact(page, "Note")).to_have_text("in team-b")


def test_an_incomplete_search_does_not_say_no_match(shop, browser):
    browser.expects("503")
    page = browser.open(shop.url, "services")
    found = page.locator("#found")
    endless = {"json": {"records": [], "jobs": [], "reservations": [], "next": "more"}}
    for pattern, response, text in (
        (SEARCH, REFUSED, "Could not load keys"),
        (SEARCH, endless, "Not everything was searched"),
        (re.compile(r"/v1/namespaces\?"), REFUSED, "Could not load namespaces"),
    ):
        page.route(pattern, lambda route, _, response=response: route.fulfill(**response))
        search(page, text[::-1])
        expect(found).to_contain_text(text)
        expect(found).not_to_contain_text("No match")
        page.unroute(pattern)
    search(page, "paid-")
    expect(found).to_contain_text("No match")
    page.route(SEARCH, lambda route: None)
    search(page, "paid-1")
    expect(found).to_have_text("Searching…")
    page.unroute_all(behavior="ignoreErrors")


def test_a_finished_job_has_a_story_and_a_link(shop, reader, shot):
    traffic.checkout(shop, "order-10004")
    page = reader.at(shop.url)
    search(page, "order-10004").get_by_role("link").click()
    page.reload()
    expect(fact(page, "Key")).to_have_text("order-10004")
    expect(fact(page, "Payload")).to_have_text('{"item": "lamp", "cents": 4900}')
    expect(fact(page, "Result")).to_have_text("paid")
    attempts = [re.compile("2. done.*worker-2"), re.compile("1. failed.*the bank did not respond.*worker-1")]
    expect(page.locator("#attempts tbody tr")).to_have_text(attempts)
    expect(page.locator("#open .who")).to_have_text(["Handler", "stock", "charge", "mail"])
    expect(page.locator("#open .bar")).to_have_text(["failed", *["done"] * 4])
    expect(page.locator("#steps [data-label=Attempts]")).to_have_text(["1", "2", "1"])
    assert found_by_axe(page, "#open") == []
    shot(page, "job")


def test_a_step_with_an_unknown_outcome_and_its_job_link_to_each_other(shop, reader):
    payload = "x" * 200
    (job,) = enqueue(shop, "checkouts", {"key": "order-10005", "payload": payload})
    step = traffic.begin_step(shop, traffic.receive_checkout(shop, "worker-1"), "charge")
    shop.call("idempotency:fail", **step, unknown=True)
    page = reader.at(shop.url, details_url("work", "job", job))
    page.locator("#steps tr", has_text="needs a decision").get_by_role("link").click()
    fact(page, "Step of").get_by_role("link", name="order-10005").click()
    expect(page.locator("#attempts")).to_contain_text("running")
    page.get_by_text("Show payload").click()
    expect(fact(page, "Payload").locator("pre")).to_have_text(payload)


def test_an_unknown_step_is_named_by_its_job_and_decided_there(member, browser, shot):
    enqueue(member, "checkouts", {"key": "order-7"})
    job = traffic.receive_checkout(member, "worker-1")
    member.call("idempotency:fail", **traffic.begin_step(member, job, "mail"), unknown=True)
    member.call("queues:release", id=job["id"], token=job["token"], awaits_decision=True)

    page = browser.open(member.url, details_url("now", "job", job["id"]))
    expect(page.locator(".problems a")).to_have_text(["mail of order-7 in checkouts"])
    expect(page.locator("#open .lead")).to_contain_text("waiting for a decision")
    expect(actions(page)).to_have_text(["Cancel", "It was done", "It was not done", "It has failed"])
    shot(page, "undecided")

    actions(page).get_by_text("It was done").click()
    expect(page.get_by_role("dialog")).not_to_contain_text("mail@")
    submit(page)
    expect(page.locator("#open .lead")).to_contain_text("ready")


def charged_job(member):
    enqueue(member, "checkouts", {"key": "order-7"})
    job = traffic.receive_checkout(member, "worker-1")
    member.call("idempotency:complete", **traffic.begin_step(member, job, "charge"))
    return job


def test_a_job_whose_step_was_renamed_is_a_problem_until_it_is_continued(member, browser, shot):
    job = charged_job(member)
    member.call("queues:nack", id=job["id"], token=job["token"], delay_ms=0)
    job = traffic.receive_checkout(member, "worker-2")
    with pytest.raises(ApiError):
        traffic.begin_step(member, job, "pay")
    member.call("queues:release", id=job["id"], token=job["token"])

    page = browser.open(member.url, details_url("now", "job", job["id"]))
    expect(page.locator(".problems li")).to_have_text([re.compile("checkouts.*1 stopped job")])
    expect(fact(page, "Reason")).to_contain_text("keep its old name")
    shot(page, "stopped-job")

    actions(page).get_by_text("Continue").click()
    submit(page)
    expect(page.get_by_role("dialog")).to_contain_text("1 job will continue.")
    until(lambda: member.call("jobs:get", id=job["id"])["job"]["state"] == "ready", "the job is ready")


def test_a_charged_dead_job_stays_and_shows_its_failure_and_dropped_values(member, browser, shot):
    job = charged_job(member)
    member.call("idempotency:fail", **traffic.begin_step(member, job, "ship"), final={"body": "no such street"})
    member.call("queues:nack", id=job["id"], token=job["token"], dead=True)
    for amount in "4900", "5100":
        member.call("jobs:send", id=job["id"], name="paid", value=amount)

    page = browser.open(member.url, details_url("now", "job", job["id"]))

    expect(fact(page, "Stored")).to_have_text("until you decide")
    expect(fact(page, "Dropped values")).to_have_text(re.compile("paid, conflict, .*5100"))
    expect(page.locator("#steps")).to_contain_text("no such street")
    expect(actions(page)).to_have_text(["Retry", "Cancel"])
    shot(page, "staying-job")


def test_a_refused_repeat_does_not_hide_the_attempt_before_it(member, browser, shot):
    for policy, reason in ("RETRY", "read timed out"), ("ASK", "connection refused"):
        attempt = member.call("idempotency:begin", key="payout-7", on_unknown="RETRY")["granted"]["attempt"]
        member.call("idempotency:heartbeat", key="payout-7", attempt=attempt, on_unknown=policy)
        member.call("idempotency:fail", key="payout-7", attempt=attempt, unknown=True, reason=reason)

    page = browser.open(member.url, "now")

    expect(page.locator(".problems")).to_contain_text("connection refused; another attempt: read timed out")
    shot(page, "reasons")


def test_a_waiting_job_says_what_it_waits_for_and_is_no_problem(member, browser):
    (job,) = enqueue(member, "invoices", {})
    traffic.suspend(member, "invoices", "paid")
    member.call("jobs:send", id=job, name="payed", value="4900")

    page = browser.open(member.url, details_url("now", "queue", "invoices"))
    expect(page.locator("#headline h1")).to_have_text("All is well.")
    expect(page.locator("#jobs [data-label='Waits for']")).to_have_text("paid")
    page.locator("#jobs").get_by_role("link").click()
    expect(fact(page, "Waits for")).to_have_text("paid")
    expect(fact(page, "Unread values")).to_have_text("payed")
    expect(page.locator("#steps tbody tr").last).to_contain_text("4900")
    expect(actions(page)).to_have_text(["Cancel"])


def test_a_wake_is_no_new_attempt(shop, reader):
    (job,) = enqueue(shop, "woken", {})
    traffic.suspend(shop, "woken", "paid")
    shop.call("jobs:send", id=job, name="paid", value="true")
    traffic.suspend(shop, "woken", "pause", sleep=True)

    page = reader.at(shop.url, details_url("work", "job", job))
    expect(page.locator("#open .who")).to_have_text(["Handler", "paid", "pause"])
    expect(page.locator("#attempts tbody tr")).to_have_text([re.compile("1. suspended")])


def test_a_wait_of_days_leaves_room_for_a_run_of_milliseconds(shop, browser):
    (job,) = enqueue(shop, "patient", {})
    traffic.suspend(shop, "patient", "paid")
    reply = shop.call("jobs:get", id=job)
    reply["job"]["attempts"][0].update(began_ms=str(72 * HOUR + 5), ended_ms=str(72 * HOUR))
    reply["job"]["waits"][0].update(began_ms=str(72 * HOUR))

    context = browser.context()
    context.route("**/v1/jobs:get", lambda route: route.fulfill(json=reply))
    bars = browser.open(shop.url, details_url("services", "job", job), context).locator("#open .bar")
    expect(bars).to_have_text(["ran", "3 d"])
    assert bars.evaluate_all("bars => bars.map(bar => bar.style.width)") == ["50%", "50%"]
    context.unroute_all(behavior="ignoreErrors")


def test_equal_errors_of_a_job_are_one_row(shop, reader):
    (job,) = enqueue(shop, "flaky", {})
    for reason in ("timeout", "timeout", "refused"):
        delivery = shop.call("queues:receive", queues=["flaky"], visibility_ms=HOUR)["jobs"][0]
        shop.call("queues:nack", id=job, token=delivery["token"], reason=reason, delay_ms=HOUR)
        shop.call("jobs:run-now", id=job)

    page = reader.at(shop.url, details_url("work", "job", job))
    expect(page.locator("#attempts tbody tr")).to_have_text([re.compile("refused"), re.compile("2 times.*timeout")])


def test_dead_jobs_are_counted_and_selected_by_their_error(shop, reader):
    dead_jobs(shop, "bounces", "no route", "no mailbox", "no mailbox")
    page = reader.at(shop.url, details_url("work", "queue", "bounces"))
    expect(page.locator("#errors dd")).to_have_text(["no mailbox", "no route"])
    page.locator("#errors").get_by_role("link", name="2 jobs").click()
    expect(page.locator("#jobs tbody tr")).to_have_count(2)


def test_a_job_shows_the_tick_of_its_schedule(shop, reader):
    (job,) = enqueue(shop, "ticks", {"headers": {"tenure-schedule": "nightly", "tenure-tick-ms": "1750000000000"}})
    page = reader.at(shop.url, details_url("work", "job", job))
    expect(fact(page, "Tick")).to_contain_text("Jun 2025")


def test_a_job_is_found_after_its_details_have_expired(shop, reader):
    enqueue(shop, "short", {"key": "order-3", "payload": "a", "retention_ms": 1, "key_retention_ms": HOUR})
    job = shop.call("queues:receive", queues=["short"], visibility_ms=HOUR)["jobs"][0]
    shop.call("queues:ack", receipts=[{"id": job["id"], "token": job["token"]}])
    until(lambda: shop.get("search", key="order-3")["jobs"][0]["details_expired"], "the details to expire")
    page = reader.at(shop.url)
    search(page, "order-3").get_by_role("link").click()
    expect(fact(page, "Job")).to_have_text(f"{job['id']}. Its details have expired.")
    expect(page.locator("#open .lead")).to_have_text(re.compile("done .* in short"))


def test_a_reservation_is_found(shop, reader, shell):
    shop.call("pools:create", name="lamps", capacity=5)
    hold = shop.call("reservations:reserve", pool="lamps", quantity=2, key="order-4", hold_ms=HOUR)
    page = reader.at(shop.url)
    search(page, "order-4").filter(has_text="held").get_by_role("link").click()
    expect(fact(page, "Units")).to_have_text("2")
    shop.call("reservations:confirm", pool="lamps", id=hold["id"], token=hold["token"])
    expect(page.locator("#open .lead")).to_have_text(re.compile("confirmed .* in lamps"))
    assert "lamps" in shell(page.locator("#open .shell").inner_text())


def test_a_failing_queue_is_a_problem_and_one_action_retries_all_of_its_jobs(member, browser):
    traffic.failing(member, "invoices", 1_001)
    page = browser.open(member.url)
    expect(page.locator("#headline h1")).to_have_text("1 problem needs attention.")
    problems = page.locator(".problems li")
    expect(problems).to_have_text([re.compile("invoices.*1,001 failing jobs.*KeyError: 'vat'")])
    page.get_by_role("button", name="Retry now").click()
    submit(page)
    expect(page.get_by_role("dialog")).to_contain_text("1,001 jobs will be retried.")
    close_dialog(page)
    page.goto(f"{member.url}#work")
    expect(page.locator("#queues .state")).to_have_text(["failing", "no worker"])
    expect(problems).to_contain_text(["KeyError: 'vat'", "1,001 jobs and no worker"])


def test_a_queue_charts_its_finished_jobs_and_failures_per_minute(shop, browser):
    enqueue(shop, "charted", {"payload": "a"})
    page = browser.open(shop.url, "services")

    def two_minutes(route):
        assert route.request.post_data_json["samples"]
        end = int(shop.get("status")["unix_ms"])
        samples = [{"unix_ms": str(end + 5_000 * at), "done": 5, "failed": 1} for at in range(-24, 0)]
        route.fulfill(json={**shop.call("queues:get", name="charted"), "samples": samples})

    page.route("**/v1/queues:get", two_minutes)
    page.goto(f"{shop.url}#{details_url('services', 'queue', 'charted')}")
    expect(page.locator("#open .chart small")).to_have_text(["peak 60", "peak 12"])
    page.unroute_all(behavior="ignoreErrors")


@pytest.mark.parametrize("slow", [r"namespaces\?", r"queues\?.*namespace=eu"])
def test_there_is_no_verdict_before_all_namespaces_are_loaded(slow, member, browser):
    member.call("namespaces:create", name="eu")
    member.call("queues:enqueue", namespace="eu", queue="mails", jobs=[{"payload": "a"}])
    page, held = browser.context().new_page(), []
    page.route(re.compile(f"/v1/{slow}"), lambda route: held.append(route))
    with page.expect_response(re.compile(r"/v1/pools\?")):
        page.goto(member.url)
    until(lambda: page.title() and held, "the slow request")
    expect(page.locator("#health")).to_contain_text("healthy")
    expect(page.locator("#list")).to_have_text("Loading…")
    page.unroute_all(behavior="ignoreErrors")
    assert page.locator("#headline h1").inner_text() == "1 problem needs attention."


def test_work_opens_with_a_few_problems_and_reads_one_page_of_records(shop, browser):
    context, urls = browser.context(), []
    context.on("request", lambda request: "/v1/idempotency?" in request.url and urls.append(request.url))
    page = browser.open(shop.url, "work", context)
    expect(page.locator(".problems [data-kind=attempt]")).to_have_count(5)
    expect(page.locator("#list")).not_to_contain_text("paid-")
    page.get_by_role("link", name="At least 995 more attempts").click()
    expect(search(page, "lost-1099")).to_have_count(1)
    page.keyboard.press("Escape")
    assert urls and all("state=needs-reconcile" in url and "after=" not in url for url in urls)
    page.get_by_role("link", name="Next part").click()
    expect(page.locator("#once")).to_contain_text("lost-1099")


def test_forget_needs_a_filter_by_key_and_known_outcomes(shop, reader):
    for key in ("free-1", "free-2"):
        traffic.released(shop, key)
    for fragment, other in (
        ("now", "It was done"),
        ("work?part=records&once.age=-3600", "Export"),
        ("work", "It was done"),
        ("work?part=records&key=lost-000", "Export 10 records"),
        ("work?part=records&state=released", "Export 2 records"),
    ):
        page = reader.at(shop.url, fragment)
        page.locator("button", has_text=other).first.wait_for()
        expect(page.locator("button", has_text="Forget")).to_have_count(0)
    page = reader.at(shop.url, "work?part=records&state=released&key=free-")
    expect(page.locator("button", has_text="Forget")).to_have_text("Forget 2 records")


def test_a_dead_job_without_a_cleanup_can_be_cancelled_to_get_one(member, browser, shot):
    member.call("queues:configure", queue="payouts", settings={"cleanup": "cleanups"})
    member.call("queues:enqueue", queue="payouts", jobs=[{"payload": "4200"}])
    job = member.call("queues:receive", queues=["payouts"], visibility_ms=3_600_000)["jobs"][0]
    member.call("queues:nack", id=job["id"], token=job["token"], dead=True, mistake=True, reason="a bug")

    page = browser.open(member.url, "work?kind=queue&name=payouts")
    page.get_by_role("button", name="Cancel 1 job").click()
    page.get_by_role("dialog").get_by_label("Reason").fill("refund it")
    shot(page, "cancel-dead-job")
    submit(page)
    closed(page)

    assert len(member.call("queues:receive", queues=["cleanups"], wait_ms=20_000)["jobs"]) == 1


def test_a_cleanup_leads_from_a_dead_job_to_its_decision(member, browser, shot):
    key = "nightly-payout-of-the-marketplace-2027-01-03-seller-123"
    member.call("queues:configure", queue="payouts", settings={"cleanup": "cleanups"})
    member.call("queues:enqueue", queue="payouts", jobs=[{"key": key, "payload": "4200"}, {"key": "seller-124"}])

    def receive(queue):
        job = member.call("queues:receive", queues=[queue], visibility_ms=3_600_000, wait_ms=20_000)["jobs"][0]
        return job, {"id": job["id"], "token": job["token"]}

    payout, receipt = receive("payouts")
    member.call("idempotency:fail", **traffic.begin_step(member, payout, "transfer"), unknown=True)
    member.call("queues:nack", **receipt, dead=True, reason="the bank did not respond")
    cleanup, receipt = receive("cleanups")
    member.call("jobs:step-outcome", **receipt, name="transfer")
    member.call("queues:release", **receipt, awaits_decision=True)

    # The payout cannot be retried, and the end of its long key is visible.
    page = browser.open(member.url, "work?kind=queue&name=payouts")
    row = page.locator("#jobs tbody tr")
    expect(row).to_contain_text("waiting for a decision")
    expect(actions(page)).to_have_text(["Pause", "Export 1 job", "Delete 1 job"])
    row.scroll_into_view_if_needed()
    expect(row.get_by_text("3-seller-123", exact=True)).to_be_in_viewport(ratio=0.99)
    shot(page, "cleanup-queue")

    row.get_by_role("link", name="waiting for a decision").click()
    expect(fact(page, "Cleanup of")).to_have_text(f"{payout['id']}, which was rejected")
    shot(page, "cleanup-job")
    page.locator("#open").get_by_role("button", name="It was not done").click()
    submit(page)
    closed(page)
    member.call("queues:ack", receipts=[receive("cleanups")[1]])

    # A part of the key finds the payout in any state.
    page.goto(f"{member.url}#work?kind=queue&name=payouts")
    page.get_by_label("Find keys that contain").fill("Seller-123")
    page.keyboard.press("Enter")
    expect(row).to_have_text([re.compile(f"{key}.*cleaned up")])
    shot(page, "cleanup-search")

    row.get_by_role("link", name=key).click()
    expect(fact(page, "Cleanup")).to_have_text(f"{cleanup['id']} done")
    expect(actions(page)).to_have_count(0)
    shot(page, "cleanup-done")
