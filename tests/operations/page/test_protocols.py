"""The page shows the locks and data of etcd, ZooKeeper and Consul clients, and the member's load."""

import re

import pytest
from playwright.sync_api import expect

import traffic
from conftest import Browser
from members import Member
from test_views import found_by_axe


@pytest.fixture(scope="module")
def mixed():
    """A member with a lock of each protocol. The native one has the same name as Consul's."""
    with Member(*traffic.ALL_PORTS) as member:
        traffic.other_protocols(member)
        session = member.call("sessions:create", ttl_ms=3_600_000, name="migration")["id"]
        member.call("locks:acquire", name="service/db/leader", session=session)
        yield member


@pytest.fixture(scope="module")
def reader(chromium, mixed):
    browser = Browser(chromium)
    yield browser
    browser.close()


@pytest.mark.parametrize(
    "protocol, name, waiters",
    [
        ("etcd", "search/indexer", "1"),
        ("ZooKeeper", "/billing/leader", "1"),
        ("Consul", "service/db/leader", "unknown"),
    ],
)
def test_from_a_lock_to_the_session_that_would_lose_it(mixed, reader, protocol, name, waiters):
    page = reader.at(mixed.url, "locks")
    expect(page.locator("#locks tbody tr")).to_have_count(4)
    row, details = page.locator("#locks tr", has=page.get_by_text(protocol, exact=True)), page.locator("#open")
    expect(row.locator("td").last).to_have_text(waiters)
    row.get_by_role("link", name=name).click()
    expect(details).to_contain_text("To free this lock")
    if protocol != "Consul":
        details.locator("#waiters .holder").click()
        expect(details.locator("#owned tbody tr")).to_contain_text([f"waits for{name}{protocol} lock"])
        expect(details).not_to_contain_text("releases")
        page.go_back()
    details.locator(".lead .holder").click()
    expect(details).to_contain_text(f"Ending the session releases 1 lock: {name}.")


def test_standbys_are_not_a_problem(mixed, browser):
    def older(route):
        message = route.fetch().json()
        for lock in message["locks"]:
            lock["holders"][0]["held_ms"] = lock["waited_ms"] = "86400000"
        route.fulfill(json=message)

    context = browser.context()
    context.route(re.compile(r"/v1/locks\?"), older)
    page = browser.open(mixed.url, "now", context)
    expect(page.locator(".bar.plain")).to_have_count(2)
    expect(page.locator("#headline h1")).to_have_text("All is well.")
    context.unroute_all(behavior="ignoreErrors")


def test_search_finds_znodes_and_consul_keys(mixed, reader):
    page = reader.at(mixed.url, "data")
    page.locator("#search").fill("LEADER")
    kinds = page.locator("#found td:last-child")
    expect(kinds).to_have_count(7)
    assert set(kinds.all_inner_texts()) == {"Lock", "ZooKeeper lock", "Consul lock", "Znode", "Consul key"}
    page.locator("#found tr", has_text="Consul key").get_by_role("link").click()
    page.get_by_text("Show value").click()
    expect(page.locator("#open pre")).to_have_text("10.0.0.9:5432")
    page.keyboard.press("Escape")
    page.get_by_role("link", name="Consul keys").click()
    expect(page.locator("#consul-keys")).to_contain_text("service/db/leader")
    assert found_by_axe(page) == []


def test_charts_begin_with_the_history_and_do_not_count_the_page(member, browser):
    start = int(member.get("status")["unix_ms"]) - 1_800_000
    sample = {"unix_ms": start, "duration_ms": 5_000, "requests": 2_000, "changes": 0, "syncs": 0, "sync_us": 0}
    context = browser.context()
    context.route(re.compile("status:history"), lambda route: route.fulfill(json={"samples": [sample]}))
    before = int(member.get("status")["requests"])
    page = browser.open(member.url, "now", context)
    expect(page.locator(".chart").first).to_contain_text("peak 400")
    page.wait_for_event("request", lambda request: f"after_unix_ms={start}" in request.url)
    # The only other request is this one.
    assert int(member.get("status")["requests"]) - before <= 1
