"""Every section and every details view shows the essential information, and is accessible."""

import json

import pytest
from axe_playwright_python.base import AXE_SCRIPT

import traffic
from dialogs import close_dialog
from members import Member
from test_actions import details_url
from traffic import NASTY

RECORD = json.dumps(["POST /orders", "order-0046-f9a2"], separators=(",", ":"))

# Texts that each view must contain.
VIEWS = {
    "now": [
        "problems need attention",
        "order-0046-f9a2",
        "order=39,type=receipt",
        "3 dead jobs",
        "jobs/nightly",
        "10.0.0.4:8080",
        "2 of 3 instances serving",
        "Requests per second",
    ],
    "locks": [
        "jobs/nightly",
        "./nightly.sh --full on web-1 (pid",
        "and 1 more",
        "Who waits for whom",
        "scheduler",
        "10.0.0.4:8080",
        "should yield",
        NASTY,
    ],
    "work": [
        "mails",
        "paused",
        "nightly-report",
        "0 3 * * *",
        "Europe/Berlin",
        "outcome unknown",
        "no worker",
    ],
    "work?part=records": ["order-0046-f9a2", "status 504"],
    "work?part=records&state=abandoned": ["order-0045-e6f8"],
    "data": ["greeting/de", "online/web-1", "base64: //79", NASTY],
    "data?part=settings": ["app/limits", "shop/banner", "400 was too much"],
    "data?part=counters": ["visits"],
    "data?part=sequences": ["invoices", "101"],
    "data?part=pools": ["concert"],
    "services": ["web", "billing"],
    "cluster": ["n0", "n1", "n2", "leader", "web-1", "the etcd API", "tenure tour"],
    "events": ["visits"],
    details_url("locks", "lock", "jobs/nightly"): [
        "./nightly.sh --full",
        "Held by",
        "2 callers are waiting",
        "Waiters, in order",
        "released",
        "web-3",
    ],
    details_url("locks", "lock", "tables/prices"): ["1 caller is waiting"],
    details_url("locks", "lock", "scheduler"): [
        "./scheduler on worker-1",
        "It has 2 standbys",
        "10.0.0.4:8080",
        "a waiter has a higher priority",
        "./scheduler on worker-2",
    ],
    details_url("work", "queue", "mails"): ["3 dead", "to=customer-0", "550 no such mailbox", "template is missing"],
    details_url("work", "schedule", "nightly-report"): ["Europe/Berlin", "Next job:", "03:00"],
    details_url("work", "once", RECORD): ["needs a decision", "charge the card", "It was not done"],
    details_url("work", "once", '["","type=welcome,user=42"]'): ["done", "job-900", "Show result"],
    details_url("data", "key", "config/colour"): ["Version", "3", "Earlier versions"],
    details_url("data", "bytes", "//79"): ["Version"],
    details_url("data", "config", "app/limits"): [
        "Version 3 is current",
        "Version 4 is being rolled out to 25 %",
        "400 was too much",
        "bob",
    ],
    details_url("data", "counter", "visits"): ["The value is"],
    details_url("data", "sequence", "invoices"): ["101"],
    details_url("data", "pool", "concert"): ["1 of 6 available", "bob", "dora"],
    details_url("services", "service", "web"): [
        "3 of 4 instances serving (1 with a warning, 1 critical)",
        "the database does not respond",
        "10.0.0.3:8080",
    ],
}


def file_name(fragment):
    return "".join(char if char.isalnum() else "-" for char in fragment.replace("%2F", "-"))[:60].strip("-")


def found_by_axe(page, part="body", **options):
    """Problems that the accessibility checker finds in a part of a page."""
    if not page.evaluate("'axe' in window"):
        page.evaluate(AXE_SCRIPT)
    found = page.evaluate(
        "([part, options]) => axe.run(part, options)", [part, {"resultTypes": ["violations"], **options}]
    )["violations"]
    return [f"{one['id']}: {one['help']}: {[node['html'][:200] for node in one['nodes'][:3]]}" for one in found]


@pytest.mark.parametrize("fragment", VIEWS, ids=file_name)
def test_view(fragment, cluster, person, shot, shell):
    page = person.at(cluster.url, fragment)
    part = page.locator("#open" if "kind=" in fragment else "#list")
    for text in VIEWS[fragment]:
        part.get_by_text(text).first.wait_for()
    shot(page, file_name(fragment))
    for line in page.locator("#open .shell").all_inner_texts():
        assert shell(line), line
    if "kind=" in fragment:
        assert found_by_axe(page, "#open", rules={"color-contrast": {"enabled": False}}) == []
    elif "part=" not in fragment:
        assert found_by_axe(page) == []


@pytest.mark.parametrize(
    "fragment",
    ["now", details_url("locks", "lock", "jobs/nightly"), details_url("data", "config", "app/limits")],
    ids=file_name,
)
def test_dark(fragment, cluster, person, shot):
    page = person.at(cluster.url, fragment)
    page.emulate_media(color_scheme="dark")
    page.get_by_text(VIEWS[fragment][0]).first.wait_for()
    shot(page, f"dark-{file_name(fragment)}")
    found = found_by_axe(page, runOnly=["color-contrast"])
    page.emulate_media(color_scheme="light")
    assert found == []


def test_phone(cluster, browser, shot):
    browser.context(viewport={"width": 390, "height": 844}, has_touch=True, is_mobile=True)
    for fragment in ("now", "locks", "work", details_url("locks", "lock", "jobs/nightly")):
        page = browser.at(cluster.url, fragment)
        part = page.locator("#open" if "kind=" in fragment else "#list")
        part.get_by_text(VIEWS[fragment][0]).first.wait_for()
        shot(page, f"phone-{file_name(fragment)}")
        assert page.evaluate("document.documentElement.scrollWidth") <= 390, "the page scrolls sideways"
    assert found_by_axe(page) == []


@pytest.mark.parametrize(
    "fragment",
    [
        "now",
        "locks",
        "work",
        "data",
        "data?part=settings",
        "data?part=counters",
        "data?part=sequences",
        "data?part=pools",
        "services",
        "cluster",
        "events",
    ],
    ids=file_name,
)
def test_empty_sections_suggest_commands(fragment, empty, person, shot):
    page = person.at(empty.url, fragment)
    expected = {"now": "All is well", "cluster": "tenure tour", "events": "No recent changes"}
    page.get_by_text(expected.get(fragment, "Try:")).first.wait_for()
    shot(page, f"empty-{file_name(fragment)}")


@pytest.fixture(scope="module")
def empty(visitor):
    with Member() as member:
        yield member
        visitor.leave(member.url)


@pytest.mark.parametrize("width", [390, 1280])
def test_the_longest_names_stay_inside(width, member, browser):
    """Even the longest names do not make the page or its details scroll sideways."""
    name = "n" * 250
    session = member.call("sessions:create", ttl_ms=600_000, name=name, metadata={"h" * 60: "v" * 250})["id"]
    member.call("locks:acquire", name=name, session=session)
    member.call("queues:enqueue", queue=name, jobs=[{"payload": "a"}])
    member.call("idempotency:once", key=f"name={name}", note=name)
    traffic.unknown(member, name, name)
    page = browser.open(member.url, context=browser.context(viewport={"width": width, "height": 844}))
    sides = """() => [document.documentElement, document.querySelector("#open"), document.querySelector("dialog")]
      .map(part => part ? part.scrollWidth - part.clientWidth : 0)"""
    for fragment, button in (
        ("now", "It was done"),
        ("locks", None),
        ("cluster", None),
        (details_url("locks", "lock", name), "Force release"),
        (details_url("cluster", "session", session), "End session"),
        (details_url("work", "queue", name), "Delete 1 job"),
        (details_url("work", "once", json.dumps(["", f"name={name}"])), "Forget it"),
    ):
        page.goto(f"{member.url}#{fragment}")
        page.locator("#open" if "kind=" in fragment else "#list").get_by_text(name[:100]).first.wait_for()
        if button:
            page.get_by_role("button", name=button, exact=True).first.click()
        assert page.evaluate(sides) == [0, 0, 0], fragment
        if button:
            close_dialog(page)


def test_one_long_name_hides_no_column(member, browser):
    """All columns of the table stay visible."""
    name = "n" * 200
    session = member.call("sessions:create", ttl_ms=600_000, name=name)["id"]
    member.call("locks:acquire", name=name, session=session)
    for fragment in ("locks", details_url("locks", "lock", name)):
        page = browser.open(member.url, fragment)
        page.locator("#locks").wait_for()
        table = page.locator(".table", has=page.locator("#locks"))
        # Both widths are rounded, so they may differ by one pixel.
        assert table.evaluate("table => table.scrollWidth - table.clientWidth") <= 1, fragment
