"""Long lists: order, filters, badges, charts, and actions on everything that matches."""

import json
import re

import pytest
from playwright.sync_api import expect

import traffic
from conftest import Browser
from dialogs import close_dialog, closed, submit
from launch import until
from members import Member
from test_actions import details_url, enqueue
from test_views import found_by_axe

PHONE = {"width": 390, "height": 844}


@pytest.fixture(scope="module")
def shop():
    """A member with more locks than one page of the API has. Only the last lock has a waiter."""
    with Member() as member:
        metadata = {"host": "web-1.example.com", "command": "/usr/bin/python3 /opt/shop/run.py" + " --flag" * 30}
        holder, waiter = (member.call("sessions:create", ttl_ms=3_600_000, metadata=metadata)["id"] for _ in range(2))
        run_all(member, [{"lock_acquire": {"name": f"lock/{at:04}", "session": holder}} for at in range(1_100)])
        member.wait("locks:acquire", name="lock/1099", session=waiter, forever=True)
        yield member


@pytest.fixture(scope="module")
def reader(chromium, shop):
    """A browser that the tests share, because a new page takes long."""
    browser = Browser(chromium)
    browser.context(timezone_id="UTC")
    yield browser
    browser.close()


def run_all(member, operations):
    for at in range(0, len(operations), 100):
        member.call("txn:run", then=operations[at : at + 100])


def put_keys(member, prefix, number):
    run_all(member, [{"put": {"key": f"{prefix}{at:03}", "value": f"value {at}"}} for at in range(number)])


def keys(member, prefix):
    return [record["key"] for record in member.call("kv:range", key=prefix, prefix=True)["records"]]


def test_order_and_filters_cover_all_pages(shop, browser):
    """Sorting and filters work with the keyboard on a phone, and are kept in the URL."""
    page = browser.open(shop.url, "locks", browser.context(viewport=PHONE))
    names = page.locator("#locks td:first-child")
    expect(names.first).to_have_text("lock/1099")
    page.locator("#locks th button").first.press("Enter")
    expect(names.first).to_have_text("lock/0000")
    page.locator(".pages a", has_text="Next page").press("Enter")
    expect(names.first).to_have_text("lock/0200")
    page.get_by_label("Age").select_option(label="under 1 h")
    expect(names.first).to_have_text("lock/0000")
    page.get_by_label("Waiting").select_option(label="1 or more")
    expect(names).to_have_text(["lock/1099"])
    assert page.url.endswith("#locks?locks.sort=Lock&locks.age=-3600&locks.waiters=%2B1")
    page.get_by_label("Age").select_option(label="over 1 d")
    expect(page.locator("#list")).to_contain_text("Nothing matches the filters.")
    page.goto(f"{shop.url}#locks")
    page.locator(".tools a", has_text="has waiters 1").press("Enter")
    expect(names).to_have_text(["lock/1099"])
    assert page.evaluate("document.documentElement.scrollWidth") <= 390


def test_a_list_that_was_cut_says_so(shop, reader):
    page = reader.at(shop.url, "services")
    counters = [{"name": f"counter/{at}", "value": str(at)} for at in range(10_000)]
    first = {"counters": counters, "next": "counter/9999"}
    page.route(
        re.compile(r"/v1/counters\?"),
        lambda route: route.fallback() if "after=" in route.request.url else route.fulfill(json=first),
    )
    shop.call("counters:add", name="last", delta=1)
    page.goto(f"{shop.url}#data?part=counters&counters.sort=-Value")
    expect(page.locator(".cut")).to_contain_text("apply only to these 10,000")
    expect(page.locator("#counters td").first).to_have_text("counter/9999")
    page.locator(".cut a", has_text="Next part").click()
    expect(page.locator("#counters td").first).to_have_text("last")


def test_rows_have_one_line_even_beside_details(shop, reader):
    page = reader.at(shop.url, "locks?prefix=lock/109")
    holder = page.locator("#locks .holder").first
    expect(holder.locator("strong")).to_have_text("web-1")
    expect(holder).to_have_text(re.compile("^python3 …/run.py --flag.*… on web-1"))
    row = page.locator("#locks tbody tr").first
    before = row.bounding_box()
    assert before["height"] < 45
    holder.click()
    expect(page.locator("#open")).to_contain_text("alive for")
    assert row.bounding_box() == before


def test_badges_have_the_colour_of_the_worst_state(member, browser):
    for instance, health in (("a", "PASSING"), ("b", "CRITICAL")):
        name = {"service": "web", "instance": instance}
        member.call("services:register", **name, address="10.0.0.1", port=80, check={"ttl_ms": 3_600_000})
        member.call("services:heartbeat", **name, health=health)
    for key in "abc":
        traffic.unknown(member, key)
    member.call("namespaces:create", name="full")
    member.call("kv:put", namespace="full", key="a", value="a")
    member.call("namespaces:configure", name="full", quota={"bytes": 1})
    nav = browser.open(member.url, "data").locator("nav")
    for name, tone in (("Work 3", "wrong"), ("Services 1", "waiting"), ("Cluster 1", "waiting")):
        expect(nav.get_by_role("link", name=name).locator("strong")).to_have_class(tone)


def test_a_chart_has_times_and_gaps(shop, reader):
    page = reader.at(shop.url, "services")
    chart = page.evaluate("""async () => {
      const load = name => import(document.querySelector(`link[href$="${name}"]`).href);
      const [{ chart }, { setTime }] = await Promise.all([load("lanes.js"), load("dom.js")]);
      setTime(630_000);
      const samples = [[30, 1], [35, 2], [40, null], [45, null], [50, 3], [300, 4], [305, 5]];
      const all = samples.map(([seconds, value]) => ({ at: 1_000 * seconds, value }));
      const drawn = chart("Rate", all, one => one.value, String);
      return {
        lines: drawn.querySelectorAll("polyline").length,
        times: [...drawn.querySelectorAll("p span")].map(time => time.textContent),
        newest: drawn.querySelector("strong").textContent,
      };
    }""")
    assert chart == {"lines": 3, "times": ["00:05"], "newest": "no data"}


def test_exactly_the_counted_keys_are_exported_and_deleted(shop, reader):
    put_keys(shop, "old/", 250)
    shop.put("older", "stays")
    page = reader.at(shop.url, "data?prefix=old/")
    page.locator(".tools button", has_text="Export 250 keys").click()
    with page.expect_download() as download:
        submit(page)
    lines = [json.loads(line) for line in download.value.path().read_text().splitlines()]
    assert [(line["key"], line["value"]) for line in lines] == [(f"old/{at:03}", f"value {at}") for at in range(250)]
    closed(page)
    page.locator(".tools button", has_text="Delete 250 keys").click()
    page.get_by_label("Type 250 to confirm").fill("250")
    shop.put("old/007", "changed")
    shop.put("old/new", "created")
    submit(page)
    expect(page.get_by_role("dialog").get_by_role("status")).to_contain_text("249 of 250 deleted. 1 failed")
    assert keys(shop, "old") == ["old/007", "old/new", "older"]


@pytest.mark.parametrize("leaves_box", [True, False], ids=["mouse", "touch"])
def test_a_click_after_typing_a_filter_only_deletes_what_matches(shop, reader, leaves_box):
    put_keys(shop, "typed/tmp/", 2)
    put_keys(shop, "typed/shop/", 30)
    page = reader.at(shop.url, "data?prefix=typed/")
    delete = page.locator(".tools button", has_text="Delete 32 keys")
    expect(delete).to_be_visible()
    page.get_by_label("Names that begin with").fill("typed/tmp/")
    delete.click() if leaves_box else delete.dispatch_event("click")
    dialog = page.get_by_role("dialog")
    expect(dialog.get_by_role("heading")).to_have_text("Delete 2 keys?")
    expect(dialog).to_contain_text("Filter: names that begin with “typed/tmp/”.")
    page.get_by_label("Type 2 to confirm").fill("2")
    submit(page)
    closed(page)
    assert (keys(shop, "typed/tmp/"), len(keys(shop, "typed/"))) == ([], 30)


def test_a_click_waits_for_the_rows_of_a_slow_filter(member, browser):
    for key in ("test-1", "order-1", "order-2"):
        traffic.released(member, key)
    page = browser.open(member.url, "work?part=records&state=released&key=order-")
    forget = page.locator(".tools button", has_text="Forget 2 records")
    forget.click()
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text("“order-”")
    close_dialog(page)
    held = []
    page.route(re.compile(r"/v1/idempotency\?"), lambda route: held.append(route))
    page.get_by_label("Keys that begin with").fill("test-")
    page.keyboard.press("Enter")
    forget.click()
    expect(dialog).to_have_count(0)
    # Removing Playwright's route handlers releases the requests that they hold back.
    page.unroute_all(behavior="ignoreErrors")
    expect(dialog.get_by_role("heading")).to_have_text("Forget 1 record?")
    expect(dialog).to_contain_text("Filter: keys that begin with “test-”; state: can be retried.")


def test_a_lost_response_is_unknown_until_the_retry(shop, reader):
    reader.expects("ERR_FAILED")
    put_keys(shop, "lost/", 250)
    page = reader.at(shop.url, "data?prefix=lost/")
    sent, held = [], []

    def lose_second(route):
        sent.append(route)
        held.append(route) if len(sent) == 2 else route.fallback()

    page.route("**/v1/batch", lose_second)
    page.locator(".tools button", has_text="Delete 250 keys").click()
    page.get_by_label("Type 250 to confirm").fill("250")
    dialog = page.get_by_role("dialog")
    submit(page)
    expect(dialog.get_by_role("progressbar")).to_have_attribute("value", "100")
    assert found_by_axe(page, "dialog") == []
    # Playwright runs route handlers only during calls to the browser, so keep calling it.
    until(lambda: page.evaluate("true") and held, "the second batch")
    held[0].fetch()
    held[0].abort()
    expect(dialog.get_by_role("alert")).to_contain_text(
        "100 of 250 deleted. 100 may have been deleted: the outcome is unknown. 50 remaining."
    )
    submit(page)
    # The dialog closes only if all 250 keys are counted as deleted.
    closed(page)
    page.unroute("**/v1/batch")
    assert keys(shop, "lost/") == []


def test_jobs_of_all_pages_are_deleted(shop, reader):
    for _ in range(11):
        enqueue(shop, "later", *[{"payload": "a", "delay_ms": 86_400_000}] * 100)
    page = reader.at(shop.url, details_url("services", "queue", "later") + "&tab=scheduled")
    page.locator(".tools button", has_text="Delete all 1,100 jobs").click()
    (late,) = enqueue(shop, "later", {"payload": "a", "delay_ms": 86_400_000})
    page.locator("#field-confirm").fill("later")
    submit(page)
    closed(page)
    assert [job["id"] for job in shop.get("jobs", queue="later", state="scheduled")["jobs"]] == [late]


def test_a_record_that_was_used_meanwhile_is_not_forgotten(shop, reader):
    for key in "abc":
        traffic.released(shop, f"t-{key}", "orders")
    shop.call("idempotency:once", scope="orders", key="t-done")
    page = reader.at(shop.url, "work?part=records&state=released&key=t-")
    page.locator(".tools button", has_text="Forget 3 records").click()
    shop.call("idempotency:once", scope="orders", key="t-b")
    page.locator("#field-reason").fill("test orders")
    submit(page)
    expect(page.get_by_role("dialog")).to_contain_text("2 of 3 deleted. 1 skipped: changed in the meantime.")
    assert [record["key"] for record in shop.get("idempotency", scope="orders")["records"]] == ["t-b", "t-done"]


def test_a_request_of_the_gate_is_one_row_with_the_reason_for_its_unknown_outcome(member, browser, shot):
    traffic.unknown(member, "order-7", "gate shop ann POST /pay", note="POST /pay")
    member.call("idempotency:begin", scope="gate shop content POST /pay", key="order-7", on_unknown="RETRY")
    page = browser.at(member.url, "now")
    expect(page.locator("main")).to_contain_text("status 504")
    shot(page, "unknown-now")
    page = browser.at(member.url, "work?part=records&state=running")
    page.get_by_text("No records are in this state.").wait_for()
    page.locator("#search").fill("order-7")
    expect(page.locator("#results tbody tr")).to_have_text([re.compile("needs a decision")])
    page.get_by_role("link", name="order-7").click()
    expect(page.locator("#open")).to_contain_text("status 504")
    expect(page.locator("#open")).not_to_contain_text("died")
    shot(page, "unknown-record")
