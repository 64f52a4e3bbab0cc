"""The page layout: search, URLs, keyboard, security policy, and members that fail."""

import re
import urllib.parse

import pytest
from playwright.sync_api import expect

from dialogs import close_dialog, closed
from launch import TIME_LIMITS
from members import Cluster
from test_actions import details_url
from test_views import RECORD
from traffic import NASTY

FOUND = {
    "nightly": ("lock", "jobs/nightly"),
    "scheduler": ("lock", "scheduler"),
    "mai": ("queue", "mails"),
    "nightly-r": ("schedule", "nightly-report"),
    "user=42,type=welcome": ("once", '["","type=welcome,user=42"]'),
    "COLOUR": ("key", "config/colour"),
    "limits": ("config", "app/limits"),
    "visits": ("counter", "visits"),
    "invoices": ("sequence", "invoices"),
    "concert": ("pool", "concert"),
    "billing": ("service", "billing"),
    "order-0046-f9a2": ("once", RECORD),
}


def test_search_finds_every_kind(person, cluster):
    page = person.at(cluster.url, "services")
    page.keyboard.press("/")
    for text, (kind, name) in FOUND.items():
        page.locator("#search").fill(text)
        page.locator(f'#found a[href$="?{urllib.parse.urlencode({"kind": kind, "name": name})}"]').wait_for()
    page.locator("#search").fill("tenure elect mailer")
    page.locator("#found a", has_text="tenure elect mailer").click()
    expect(page.locator("#found")).to_be_hidden()
    expect(page.locator("#owned")).to_contain_text("mailer")


def test_results_stay_while_some_are_opened_in_other_tabs(person, cluster):
    page = person.at(cluster.url)
    page.locator("#search").fill("jobs/nightly")
    with page.context.expect_page() as opened:
        page.locator("#found").get_by_role("link", name="jobs/nightly", exact=True).click(modifiers=["ControlOrMeta"])
    expect(opened.value.locator("#open")).to_contain_text("Held by")
    opened.value.close()
    page.locator("#found").get_by_role("link", name="jobs/nightly", exact=True).click()
    expect(page.locator("#found")).to_be_hidden()


def test_search_reports_no_matches(person, cluster):
    page = person.at(cluster.url)
    page.locator("#search").fill("no such name")
    page.get_by_text("No match.").wait_for()
    page.keyboard.press("Escape")
    expect(page.locator("#found")).to_be_hidden()


def test_search_takes_what_was_copied(person, cluster):
    """A copied name often has a space at its end. Jobs are found by the id that logs contain."""
    page = person.at(cluster.url)
    page.locator("#search").fill(" jobs/nightly\t")
    page.locator("#found").get_by_role("link", name="jobs/nightly", exact=True).wait_for()
    job = cluster.get("jobs", queue="mails", state="dead")["jobs"][0]["id"]
    page.locator("#search").fill(job)
    page.locator("#found").get_by_role("link", name=job, exact=True).click()
    expect(page.locator("#open")).to_contain_text("550 no such mailbox")


def test_a_member_that_is_newer_than_the_page(person, cluster):
    """If the member sends something unknown, the page reports it, and the next view works again."""
    person.expects("Cannot read properties")
    page = person.at(cluster.url, "services")
    session = cluster.session("web-1", "./work.sh")

    def newer(route):
        response = route.fetch()
        message = response.json()
        message["session"]["owned"] = [{"kind": "LATER", "name": "a", "token": "1"}]
        route.fulfill(response=response, json=message)

    page.route("**/v1/sessions:get", newer)
    page.goto(f"{cluster.url}#{details_url('cluster', 'session', session)}")
    expect(page.locator("#open")).to_contain_text("reload the page")
    expect(page.get_by_role("link", name="Close the details")).to_be_visible()
    page.unroute("**/v1/sessions:get")
    expect(page.locator("#open")).to_contain_text("Owns 0")


def test_a_list_that_fails_to_render_hides_nothing_else(person, cluster):
    person.expects("TypeError")
    page = person.at(cluster.url, "services")
    page.route("**/v1/services?*", lambda route: route.fulfill(json={"services": None}))
    expect(page.locator("#list")).to_contain_text("reload the page")
    page.goto(f"{cluster.url}#{details_url('services', 'lock', 'jobs/nightly')}")
    expect(page.locator("#open")).to_contain_text("Held by")
    page.unroute("**/v1/services?*")
    expect(page.locator("#list")).not_to_contain_text("reload the page")
    expect(page.locator("#list")).to_contain_text("billing")


def test_an_address_can_be_sent_and_back_works(person, browser, cluster):
    page = person.at(cluster.url)
    page.get_by_role("link", name="Locks", exact=True).click()
    page.locator("#locks").get_by_role("link", name="jobs/nightly").click()
    expect(page.locator("#open h2").first).to_have_text("jobs/nightly")
    colleague = browser.open(*page.url.split("#"))
    expect(colleague.locator("#open h2").first).to_have_text("jobs/nightly")
    expect(colleague.locator("#locks")).to_contain_text("reports/monthly")
    page.go_back()
    expect(page.locator("#open")).to_be_hidden()
    expect(page.locator("#locks")).to_be_visible()
    page.go_back()
    expect(page.locator("#headline")).to_be_visible()
    page.go_forward()
    expect(page.locator("#locks")).to_be_visible()


def test_keyboard_alone_takes_a_lock_away(person, cluster):
    cluster.hold("by/keyboard")
    page = person.at(cluster.url)
    page.keyboard.press("/")
    page.keyboard.type("by/keyboard")
    page.keyboard.press("Enter")
    page.get_by_role("button", name="Force release").wait_for()
    press_until(page, "Tab", "Force release")
    page.keyboard.press("Enter")
    page.get_by_role("dialog").wait_for()
    assert page.evaluate("document.activeElement.id") == "field-reason"
    page.keyboard.type("it hangs")
    page.keyboard.press("Enter")
    closed(page)
    assert not cluster.call("locks:get", name="by/keyboard")["lock"]["holders"]
    assert page.evaluate("document.activeElement.tagName") != "BODY", "the focus is lost"


def test_an_address_that_was_cut_short(person, cluster):
    """Some programs truncate URLs. The page reports what does not exist, and continues to work."""
    person.expects("404")
    page = person.at(cluster.url, details_url("work", "once", RECORD)[:-12])
    expect(page.locator("#open")).to_contain_text("does not exist")
    page.goto(f"{cluster.url}#data?part=sett")
    page.locator("#keys").wait_for()


def test_what_is_gone_can_be_closed(cluster, browser):
    """On a phone, the details cover everything else, so they must be closable."""
    browser.expects("404")
    page = browser.open(
        cluster.url, details_url("work", "job", "1-1"), browser.context(viewport={"width": 390, "height": 844})
    )
    expect(page.locator("#open")).to_contain_text("Not found: job 1-1 does not exist.")
    expect(page.locator("#open")).not_to_contain_text("Nothing was changed")
    page.get_by_role("link", name="Close the details").click()
    expect(page.locator("#list")).to_contain_text("Schedules")


def test_a_phone_comes_back_to_its_row(cluster, browser):
    """The details cover the list. When they are closed, the row is visible again."""
    for at in range(60):
        cluster.put(f"rows/{at:02}", "value")
    context = browser.context(viewport={"width": 390, "height": 844}, has_touch=True, is_mobile=True)
    page = browser.open(cluster.url, "data?prefix=rows/", context)
    row = page.locator("#keys").get_by_role("link", name="rows/50")
    row.tap()
    page.get_by_role("button", name="Edit", exact=True).wait_for()
    assert page.evaluate("scrollY") == 0
    page.go_back()
    expect(row).to_be_in_viewport()


PHONE = {"viewport": {"width": 360, "height": 740}, "has_touch": True, "is_mobile": True}


def test_exact_times_without_a_mouse(cluster, browser):
    """A tap or the keyboard shows exact times, in the time zone of the user."""
    cluster.hold("exact")
    exact = re.compile(r"Held by .+ for [^(]+ \(.*\d\d:\d\d:\d\d.*GMT\+9\)")
    phone = browser.context(timezone_id="Asia/Tokyo", **PHONE)
    page = browser.open(cluster.url, details_url("locks", "lock", "exact"), phone)
    lead = page.locator("#open .lead")
    expect(lead).not_to_contain_text("GMT")
    lead.locator("time").tap()
    expect(lead).to_contain_text(exact)
    assert page.evaluate("document.documentElement.scrollWidth") <= 360
    lead.locator("time").tap()
    expect(lead).not_to_contain_text("GMT")
    page.evaluate("document.activeElement.blur()")
    page.locator(".skip").first.focus()
    press_until(page, "Tab", "Exact times")
    page.keyboard.press("Enter")
    expect(lead).to_contain_text(exact)


def test_a_phone_does_not_zoom_into_a_field(cluster, browser):
    """Some phones zoom in if the font is smaller than 16 pixels."""
    page = browser.open(cluster.url, "events", browser.context(**PHONE))
    sizes = "all => all.map(field => parseFloat(getComputedStyle(field).fontSize))"
    assert min(page.locator("input, select").evaluate_all(sizes)) >= 16


@pytest.mark.parametrize("options, key", [({}, "Shift+Tab"), (PHONE, "Tab")], ids=["desk", "phone"])
def test_nothing_covers_what_has_the_focus(options, key, cluster, browser):
    """The focused element is covered neither by the header nor by a phone's bottom navigation."""
    for at in range(60):
        cluster.put(f"focus/{at:02}", "value")
    page = browser.open(cluster.url, "data?prefix=focus/", browser.context(**options))
    page.locator("#keys a").nth(0 if options else -1).focus()
    for _ in range(50):
        page.keyboard.press(key)
        assert page.evaluate(
            """() => {
              const { left, top, width, height } = document.activeElement.getBoundingClientRect();
              return document.activeElement.contains(document.elementFromPoint(left + width / 2, top + height / 2));
            }"""
        ), page.evaluate("document.activeElement.textContent")


def test_escape_among_the_results_closes_them_alone(person, cluster):
    page = person.at(cluster.url, details_url("work", "queue", "mails"))
    page.locator("#search").fill("nightly")
    page.locator("#found a").first.focus()
    page.keyboard.press("Escape")
    expect(page.locator("#found")).to_be_hidden()
    expect(page.locator("#search")).to_be_focused()
    expect(page.locator("#open h2").first).to_have_text("mails")


def test_paper_has_all_of_it(cluster, browser):
    """Nothing scrolls on paper, and fixed parts must not cover the text."""
    page = browser.open(cluster.url, details_url("locks", "lock", "jobs/nightly"))
    page.locator("#lock-events").wait_for()
    page.emulate_media(media="print")
    expect(page.locator("nav")).to_be_hidden()
    expect(page.locator("#locks")).to_be_hidden()
    for part in ("body > header", "#open"):
        assert page.locator(part).evaluate("part => getComputedStyle(part).position") == "static"
    assert page.locator("#open").evaluate("part => part.scrollHeight - part.clientHeight") == 0


def press_until(page, key, text):
    """Presses a key until the element with this text has the focus, with a visible outline."""
    for _ in range(80):
        page.keyboard.press(key)
        if page.evaluate("document.activeElement.textContent") == text:
            assert page.evaluate("getComputedStyle(document.activeElement).outlineStyle") != "none"
            return
    raise AssertionError(f"the keyboard does not reach {text}")


def test_a_refusal_says_why_and_what_now(person, cluster):
    person.expects("412")
    grant = cluster.hold("refused")
    page = person.at(cluster.url, details_url("locks", "lock", "refused"))
    page.get_by_role("button", name="Force release").click()
    cluster.call("locks:release", name="refused", session=grant["session"], token=grant["token"])
    other = cluster.hold("refused", "web-9")
    page.locator("#field-reason").fill("it hangs")
    page.locator("dialog button[type=submit]").click()
    alert = page.get_by_role("dialog").get_by_role("alert")
    expect(alert).to_contain_text(f"token {grant['token']} of lock refused is stale")
    expect(alert).to_contain_text("Nothing was changed.")
    close_dialog(page)
    assert cluster.call("locks:get", name="refused")["lock"]["holders"][0]["token"] == other["token"]


def test_markup_stays_text_and_the_policy_holds(person, cluster):
    """The browser logs violations of the policy on its console, which fails the test."""
    name = f"markup/{NASTY}"
    cluster.hold(name, command=NASTY)
    page = person.at(cluster.url, details_url("data", "key", name))
    page.get_by_text("Show value").click()
    expect(page.locator("#open pre").first).to_have_text(NASTY)
    for fragment in ("now", "events", details_url("locks", "lock", name)):
        page.goto(f"{cluster.url}#{fragment}")
        page.locator("#list > div > div").wait_for()
    page.get_by_role("button", name="Force release").click()
    page.locator("#field-reason").fill(NASTY)
    page.locator("dialog button[type=submit]").click()
    closed(page)
    expect(page.locator("#lock-events")).to_contain_text(NASTY)
    assert page.locator("img").count() == 0
    policy = page.request.get(cluster.url).headers["content-security-policy"]
    assert "default-src 'none'" in policy and "unsafe" not in policy


FIRST_PAINT = "() => performance.getEntriesByName('first-contentful-paint')[0]?.startTime"


def test_the_first_paint_waits_for_no_script(browser, cluster):
    page, held = browser.context().new_page(), []
    page.route("**/*.js", lambda route: held.append(route))
    page.goto(cluster.url, wait_until="commit")
    page.wait_for_function(FIRST_PAINT)
    expect(page.locator("#starting")).to_have_text("Starting…")


@pytest.mark.skipif(not TIME_LIMITS, reason="a benchmark: set TENURE_TIME_LIMITS=1")
def test_first_paint_is_quick(browser, cluster):
    """Measures the first paint in a browser without a cache."""
    page = browser.open(cluster.url)
    page.locator("#headline").wait_for()
    assert page.wait_for_function(FIRST_PAINT).json_value() < 500


# Between `hold()` and `release()`, the page cannot reload its problems. On a busy machine the next
# reload is much later too, and the member status must not wait for it.
GATE = """
const real = fetch;
let gate;
globalThis.hold = () => { gate = new Promise(done => (globalThis.release = done)); };
globalThis.fetch = async (url, ...rest) => {
  if (String(url).includes("/v1/queues")) await gate;
  return real(url, ...rest);
};
"""


def test_the_leader_is_killed_while_the_page_is_open(browser):
    """The page of another member continues to work, names the lost member, and recovers with it."""
    browser.expects("ERR_")
    browser.expects("503")
    with Cluster(label="drill") as cluster:
        leader = cluster.leader()
        other = next(member for member in cluster.members if member is not leader)
        browser.context().add_init_script(GATE)
        page = browser.open(other.url)
        gone = browser.open(leader.url)
        expect(page.locator("#headline")).to_contain_text("3 of 3 members are up")
        page.evaluate("hold()")
        leader.kill()
        expect(page.locator("#headline")).to_contain_text(f"{leader.name} is down")
        expect(page.locator("#headline")).to_contain_text("Losing one more member stops writes")
        expect(gone.locator("#health")).to_contain_text("no response")
        page.evaluate("release()")
        cluster.leader()
        cluster.hold("after/the/loss")
        page.goto(f"{other.url}#locks")
        expect(page.locator("#locks")).to_contain_text("after/the/loss")
        page.goto(f"{other.url}#now")
        expect(page.locator("#headline")).to_contain_text(f"{leader.name} is down")
        page.evaluate("hold()")
        leader.start()
        expect(gone.locator("#health")).to_have_text(re.compile("^healthy"))
        expect(page.locator("#headline")).to_contain_text("3 of 3 members are up")
