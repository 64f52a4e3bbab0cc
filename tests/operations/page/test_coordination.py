"""The page shows elections and services, names their processes, and describes their events."""

import re

import pytest
from playwright.sync_api import expect

from launch import until
from members import HOUR, Member
from test_actions import details_url

LONG_URL = "https://pricing-7d9f8b6c5-x2k4q.pricing.production.svc.cluster.local:8443/api/v2/quotes"


def session(member, pid):
    """A session like those of the client libraries."""
    metadata = {"host": "vm", "pid": str(pid)}
    return member.call("sessions:create", ttl_ms=HOUR, name="pricing on vm", metadata=metadata)["id"]


def elect(member, name, standbys=0, **options):
    """Elects a leader with the pid 100, and returns its session."""
    leader = session(member, 100)
    member.call("locks:acquire", name=name, session=leader, campaign=True, **options)
    for at in range(standbys):
        member.wait("locks:acquire", name=name, session=session(member, 101 + at), campaign=True, forever=True)
    return leader


def register(member, service, *healths):
    """Registers the instances `i0`, `i1` and so on, and then gives them these states of health."""
    names = [{"service": service, "instance": f"i{at}"} for at in range(len(healths))]
    for name in names:
        member.call("services:register", **name, address="10.0.0.1", port=80, check={"ttl_ms": HOUR})

    for name, health in zip(names, healths, strict=True):
        if health == "DRAINING":
            member.call("services:drain", **name)
        elif health != "PASSING":
            member.call("services:heartbeat", **name, health=health, reason="no database")


def open_an_hour_later(browser, member):
    """Opens the first page, on which all locks seem to have been held for an hour."""

    def older(route):
        message = route.fetch().json()
        for lock in message["locks"]:
            lock["holders"][0]["held_ms"] = str(HOUR)
        route.fulfill(json=message)

    context = browser.context()
    context.route(re.compile(r"/v1/locks\?"), older)
    return browser.open(member.url, "now", context)


# ---- Elections ----


def test_a_healthy_election_is_not_a_jam(member, browser):
    elect(member, "pricing", standbys=4, value="10.0.0.4:8080")

    page = open_an_hour_later(browser, member)

    leader, value, standbys = (page.locator("#now-elections dd").nth(at) for at in range(3))
    expect(leader).to_contain_text("pricing on vm (pid 100) for")
    expect(value).to_have_text("10.0.0.4:8080")
    expect(standbys).to_have_text(re.compile(r"pid 101.*pid 102.*pid 103\)and 1 more"))
    expect(page.locator("#headline")).to_have_text("All is well.1 lock is held and no one is waiting.")
    expect(page.locator("#list .waiting")).to_have_count(0)
    page.context.unroute_all(behavior="ignoreErrors")


def test_standbys_are_neutral_in_the_list_and_the_details(member, browser):
    elect(member, "pricing", standbys=1)

    page = browser.open(member.url, details_url("locks", "lock", "pricing"))

    expect(page.locator("#locks .state")).to_have_text("election")
    expect(page.locator("#open .bar.plain")).to_have_text("standby")
    expect(page.locator("main .waiting, .graph")).to_have_count(0)


def test_the_details_call_an_election_by_that_name(member, browser):
    elect(member, "pricing")

    page = browser.open(member.url, details_url("locks", "lock", "pricing"))

    expect(page.locator(".details-head p")).to_have_text("Election")
    expect(page.locator("#open .lead")).to_contain_text("It has no standbys.")


@pytest.mark.parametrize("width", [1280, 390])
def test_an_ordinary_name_takes_one_line_and_a_long_one_two(member, browser, width):
    elect(member, "A" * 200)
    register(member, "mostlydrained", "PASSING")

    page = browser.open(member.url, "now", browser.context(viewport={"width": width, "height": 800}))

    lines = "a => Math.round(a.offsetHeight / parseFloat(getComputedStyle(a).lineHeight))"
    assert page.locator("#now-services li > a").evaluate(lines) == 1
    assert page.locator("#now-elections li > a").evaluate(lines) == 2


def test_a_value_does_not_make_a_lock_an_election(member, browser):
    member.call("locks:acquire", name="backup", session=session(member, 1), value="10.0.0.4:8080")
    member.wait("locks:acquire", name="backup", session=session(member, 2), forever=True)

    page = open_an_hour_later(browser, member)

    expect(page.locator(".problems")).to_contain_text("Held unusually long")
    expect(page.locator("#now-elections")).to_have_count(0)
    page.context.unroute_all(behavior="ignoreErrors")


def test_standbys_without_a_leader_are_a_problem(member, browser):
    leader = elect(member, "pricing", standbys=2, min_hold_ms=HOUR)
    token = member.call("locks:get", name="pricing")["lock"]["holders"][0]["token"]
    member.call("locks:release", name="pricing", session=leader, token=token)

    page = browser.open(member.url, "now")

    expect(page.locator(".problems")).to_contain_text("2 standbys and no leaderA standby can take over in")
    expect(page.locator("#now-elections dd").first).to_have_text("none")


def test_the_first_page_lists_only_a_few_elections_and_services(member, browser):
    for at in range(10):
        elect(member, f"election-{at}")
        register(member, f"service-{at}", "WARNING" if at == 9 else "PASSING")

    page = browser.open(member.url, "now")

    expect(page.locator("#now-services li")).to_have_count(8)
    expect(page.locator("#now-services li").first).to_contain_text("service-9")
    expect(page.locator("#now-services")).to_contain_text("2 more services")
    expect(page.locator("#now-elections li")).to_have_count(5)
    page.get_by_role("link", name="More elections").click()
    expect(page.locator("#locks tbody tr")).to_have_count(10)


@pytest.mark.parametrize(
    "value, expected",
    [({"value_bytes": "/wAB"}, "3 bytes"), ({"value": LONG_URL}, LONG_URL), ({"value": "x" * 300}, "300 bytes")],
    ids=["binary", "url", "long"],
)
def test_only_a_binary_or_long_value_is_shown_as_its_size(member, browser, value, expected):
    elect(member, "pricing", **value)

    page = browser.open(member.url, "now")

    expect(page.locator("#now-elections dd").nth(1)).to_have_text(expected)
    page.goto(f"{member.url}#{details_url('locks', 'lock', 'pricing')}")
    expect(page.locator("#locks")).to_contain_text(expected)
    expect(page.locator("#open .card").first).to_contain_text(expected)


def test_a_value_cannot_reverse_its_own_text(member, browser):
    elect(member, "pricing", value="a\u202ebc")

    page = browser.open(member.url, "now")

    mark = page.locator("#now-elections bdi [data-as='U+202E']")
    expect(mark).to_have_css("unicode-bidi", "isolate")


# ---- Services ----


@pytest.mark.parametrize(
    "healths, details",
    [(["DRAINING"] * 3, "3 draining"), (["CRITICAL", "DRAINING"], "1 critical, 1 draining · no database")],
)
def test_a_service_that_no_instance_serves_is_a_problem(member, browser, healths, details):
    register(member, "pricing", *healths)

    page = browser.open(member.url, "now")

    expect(page.locator("#headline h1")).to_have_text("1 problem needs attention.")
    expect(page.locator(".problems li")).to_have_text(f"pricingno instance serves{details}")


def test_instances_with_a_warning_serve(member, browser):
    register(member, "pricing", "WARNING", "WARNING", "DRAINING")

    page = browser.open(member.url, details_url("now", "service", "pricing"))

    expect(page.locator("#now-services")).to_contain_text("2 of 3 instances serving")
    expect(page.locator("#open .lead")).to_have_text("2 of 3 instances serving (2 with a warning, 1 draining).")
    expect(page.locator("#headline h1")).to_have_text("All is well.")


def test_instances_that_the_guard_keeps_serve_but_are_a_problem(member, browser):
    member.call("services:guard", service="pricing", percent=1)
    register(member, "pricing", "CRITICAL", "CRITICAL")

    page = browser.open(member.url, details_url("now", "service", "pricing"))

    expect(page.locator(".problems li")).to_contain_text("2 of 2 instances critical, kept by the guard")
    expect(page.locator("#open .lead")).to_contain_text("2 of 2 instances serving")


@pytest.fixture
def unprobed():
    """A member that runs no probes, so that probed instances stay unchecked."""
    with Member("--no-active-checks") as member:
        yield member


def register_probed(member, service, **options):
    probed = {"instance": "new", "address": "127.0.0.1", "port": 80, "check": {"tcp": {}}}
    member.call("services:register", service=service, **probed, **options)


def open_with_age(browser, member, fragment, age_ms):
    """Opens a page on which the changes of instances seem older by this time."""

    def shifted(route):
        message = route.fetch().json()
        for event in message["events"]:
            event["unix_ms"] = str(int(event["unix_ms"]) - age_ms)
        route.fulfill(json=message)

    context = browser.context()
    context.route(re.compile(r"/v1/watch:poll"), shifted)
    return browser.open(member.url, fragment, context)


# A negative age keeps an instance young, however slowly the test runs.
YOUNG = -HOUR


def test_an_instance_that_has_just_registered_is_starting(unprobed, browser):
    register_probed(unprobed, "fresh")
    register(unprobed, "growing", "PASSING")
    register_probed(unprobed, "growing")
    unprobed.call("namespaces:create", name="shop")
    register_probed(unprobed, "elsewhere", namespace="shop")

    page = open_with_age(browser, unprobed, details_url("now", "service", "fresh"), YOUNG)

    expect(page.locator("#headline h1")).to_have_text("All is well.")
    expect(page.locator("#now-services li")).to_have_text(
        ["freshstarting 0 of 1 instance serving 1 starting", "growinghealthy 1 of 2 instances serving 1 starting"]
    )
    expect(page.locator("#open h3 .state")).to_have_text("starting")
    page.goto(f"{unprobed.url}#services")
    expect(page.locator("#services .state")).to_have_text(["healthy", "starting"])
    page.goto(f"{unprobed.url}#events")
    expect(page.locator("#events")).to_contain_text("registered at 127.0.0.1:80, and waits for its first check.")
    page.context.unroute_all(behavior="ignoreErrors")


def test_an_instance_that_stays_unchecked_is_a_problem(unprobed, browser):
    register_probed(unprobed, "fresh")
    register(unprobed, "growing", "PASSING")
    register_probed(unprobed, "growing")

    page = open_with_age(browser, unprobed, "now", HOUR)

    expect(page.locator(".problems li")).to_have_text(
        ["freshno instance serves1 critical · not checked yet", "growing1 of 2 instances criticalnot checked yet"]
    )
    page.context.unroute_all(behavior="ignoreErrors")


def test_a_starting_instance_does_not_hide_the_loss_of_all_others(unprobed, browser):
    register(unprobed, "failed", "CRITICAL")
    register(unprobed, "gone", "PASSING")
    unprobed.call("services:deregister", service="gone", instance="i0")
    for service in ("failed", "gone"):
        register_probed(unprobed, service)

    page = open_with_age(browser, unprobed, "now", YOUNG)

    expect(page.locator(".problems li")).to_have_text(
        ["failedno instance serves1 critical, 1 starting · no database", "goneno instance serves1 starting"]
    )
    page.context.unroute_all(behavior="ignoreErrors")


# ---- Holders and events ----


@pytest.mark.parametrize(
    "name, metadata, owner, expected",
    [
        ("pricing on vm", {"host": "vm", "pid": "7"}, "vm/7/3fa9", "pricing on vm (pid 7)"),
        ("vm", {"host": "vm", "pid": "7"}, "vm/7/3fa9", "vm (pid 7)"),
        ("", {}, "vm/7/01c229c90e684dbc", "vm (pid 7)"),
        ("vm", {"host": "vm", "user": "uid 0"}, "vm/7/3fa9", "vm (pid 7, uid 0)"),
        ("import", {}, "orders/42/1", "import (orders/42/1)"),
    ],
)
def test_a_holder_has_each_part_of_its_name_once(cluster, person, name, metadata, owner, expected):
    holder = cluster.call("sessions:create", ttl_ms=HOUR, name=name, metadata=metadata)["id"]
    cluster.call("locks:acquire", name=f"named/{holder}", session=holder, owner_id=owner)

    page = person.at(cluster.url, details_url("locks", "lock", f"named/{holder}"))

    expect(page.locator("#open h2").first).to_have_text(f"named/{holder}")
    expect(page.locator("#open .lead .holder")).to_have_text(expected)
    expect(page.locator("#lock-events .holder")).to_have_text(expected)


def test_every_kind_of_event_is_a_sentence(member, browser):
    holder = session(member, 7)
    token = member.call("locks:acquire", name="backup", session=holder, owner_id="vm/7/3fa9")["token"]
    member.call("sessions:end", id=holder)
    for value in ("red", "green"):
        member.put("colour", value)
        member.call("counters:add", name="visits", delta=7)
    member.call("kv:delete", key="colour")
    member.call("configs:publish", key="margin", content="20", author="ann", comment="for the sale")
    member.call("configs:publish", key="margin", content="30", author="bob", rollout={"share": 2_500})
    member.call("configs:abort", key="margin", version=2)
    member.call("configs:delete", key="margin")
    member.call("sequences:next", name="invoices", block=100)
    member.call("pools:create", name="concert", capacity=6)
    register(member, "pricing", "WARNING", "DRAINING")
    member.call("services:heartbeat", service="pricing", instance="i0")

    page = browser.open(member.url, "events")

    for text in (
        "pricing on vm (pid 7) began a session.",
        f"pricing on vm (pid 7) acquired the lock backup with token {token}.",
        "pricing on vm (pid 7) lost the lock backup after",
        "The session of pricing on vm (pid 7) ended.",
        "The key colour was created (3 bytes).",
        "The key colour changed to version 2 (5 bytes).",
        "The key colour was deleted.",
        "The counter visits changed to 14.",
        "The setting margin is now at version 1, published by ann (for the sale).",
        "The setting margin has version 2 as a candidate for a rollout.",
        "The setting margin had its rollout or its schema changed.",
        "The setting margin was deleted.",
        "The sequence invoices continues at 101.",
        "The pool concert now has 6 of 6 available, 0 held and 0 confirmed.",
        "The instance i0 of pricing registered at 10.0.0.1:80.",
        "The instance i0 of pricing reports a warning: no database.",
        "The instance i0 of pricing is passing.",
        "The instance i1 of pricing is draining, and gets no new callers.",
    ):
        expect(page.locator("#events")).to_contain_text(text)


def test_events_describe_binary_and_empty_data(member, browser):
    elect(member, "pricing", value_bytes="/wAB")
    member.call("kv:put", key_bytes="//79", value_bytes="/wAB")
    member.call("kv:delete", key_bytes="//79")
    member.put("empty", "")
    member.call("configs:publish", key="logo", content_bytes="/wAB")

    page = browser.open(member.url, "events")

    for text in (
        "acquired the lock pricing",
        "The key //79 was created (3 bytes).",
        "The key //79 was deleted.",
        "The key empty was created (0 bytes).",
        "The setting logo is now at version 1",
    ):
        expect(page.locator("#events")).to_contain_text(text)
    expect(page.locator("#events")).not_to_contain_text("undefined")


def test_only_an_instance_that_dies_stands_out(member, browser):
    owner = session(member, 7)
    for instance, life in (("silent", {"check": {"ttl_ms": 1_000}}), ("owned", {"session": owner})):
        member.call("services:register", service="web", instance=instance, address="10.0.0.1", **life)
    until(lambda: member.get("services")["services"][0]["critical"] == "1", "the heartbeat to be missed")
    member.call("sessions:end", id=owner)
    register(member, "web", "PASSING")
    member.call("services:deregister", service="web", instance="i0")

    page = browser.open(member.url, "events?of=service")

    expect(page.locator("#events")).to_contain_text("The instance i0 of web was removed.")
    expect(page.locator("#events .sentence:has(.wrong)")).to_have_text(
        [
            "The instance owned of web died: its session ended.",
            "The instance silent of web died: no heartbeat came in time.",
        ]
    )


def test_a_duration_of_a_second_or_more_is_in_seconds(member, browser):
    page = browser.open(member.url, "now")

    texts = page.evaluate(
        """async () => {
          const main = performance.getEntriesByType("resource").find(({ name }) => name.endsWith("/main.js"));
          const { duration } = await import(new URL("dom.js", main.name));
          return [999, 1_000, 9_808, 10_000].map((ms) => duration(ms).replace("\\u00a0", " "));
        }"""
    )

    assert texts == ["999 ms", "1 s", "9.8 s", "10 s"]


def test_the_header_has_the_icon_and_times_have_24_hours(member, browser):
    member.put("colour", "red")
    context = browser.context(locale="en-US")

    with context.expect_event("response", lambda response: response.url.endswith("/icon.svg") and response.ok):
        page = browser.open(member.url, "events", context)

    assert "icon.svg" in page.locator(".brand a").evaluate("a => getComputedStyle(a, '::before').backgroundImage")
    expect(page.locator("#events td").first).to_have_text(re.compile(r"^\d\d:\d\d:\d\d (now|.* ago)$"))
