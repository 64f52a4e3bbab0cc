"""The page shows the truth, even if calls fail, members are lost, or the browser's clock is wrong."""

import itertools
import re

import pytest
from playwright.sync_api import expect

import traffic
from launch import until
from members import HOUR, Cluster, Member
from test_actions import dead_jobs, details_url, enqueue
from test_lists import run_all

# The lists of each section, and the text that the page shows if they are empty.
LISTS = {
    "locks": {"locks": "No lock is held"},
    "work": {
        "queues": "No queue",
        "schedules": "No schedule",
        "idempotency": "No records",
    },
    "work?part=records": {"idempotency": "No records"},
    "data": {"kv": "No key"},
    "data?part=settings": {"configs": "No settings"},
    "data?part=counters": {"counters": "No counter"},
    "data?part=pools": {"pools": "No pool"},
    "services": {"services": "No service"},
    "cluster": {"sessions": "No client"},
    "events": {"watch:poll": "No recent changes"},
    "now": {"queues": "All is well", "idempotency": "All is well", "namespaces": "All is well"},
}
REFUSED = {
    "status": 503,
    "content_type": "application/problem+json",
    "body": '{"code": "NO_QUORUM", "title": "No majority", "detail": "the others are away", "outcome": "none"}',
}
FAULTS = [
    (lambda route: route.fulfill(**REFUSED), "the others are away"),
    (lambda route: route.fulfill(status=502, content_type="text/html", body="<h1>Bad gateway</h1>"), "status 502"),
    (lambda route: route.abort(), "cannot be reached"),
]


@pytest.fixture(scope="module")
def empty():
    """A new member, on which all lists are empty."""
    with Member() as member:
        yield member


def test_a_list_that_cannot_be_read_is_not_empty(empty, browser):
    browser.expects("Failed to load resource")
    page, faults = browser.open(empty.url, "locks"), itertools.cycle(FAULTS)
    rendered = page.locator("#list")
    for fragment, call, nothing in [(fragment, *one) for fragment, lists in LISTS.items() for one in lists.items()]:
        pattern = re.compile(rf"/v1/{call}(\?|$)")
        handler, reason = next(faults)
        page.route(pattern, handler)
        # Use a different URL fragment for each list, so that the page reloads its data.
        page.evaluate("hash => { location.hash = hash }", f"{fragment}{'&' if '?' in fragment else '?'}{call}")
        expect(rendered).to_contain_text(re.compile("could not load", re.I))
        expect(rendered).to_contain_text(reason)
        expect(rendered).not_to_contain_text(nothing)
        page.unroute(pattern)


# The calls for services time out after `expire()`.
EXPIRE = """
const [real, expired] = [fetch, new Promise(done => (globalThis.expire = done))];
globalThis.fetch = (url, options) => {
  if (String(url).includes("/v1/services?")) expired.then(() => options.signal.expire());
  return real(url, options);
};
"""


def test_a_call_that_hangs(empty, browser):
    """While a call hangs, the page does not show an empty list. It then reports that there was
    no response."""
    context = browser.context()
    context.add_init_script(EXPIRE)
    context.route(re.compile(r"/v1/services\?"), lambda route: None)
    page = context.new_page()
    with page.expect_request(re.compile(r"/v1/services\?")):
        page.goto(f"{empty.url}#services")
    expect(page.locator("#list")).to_have_text("Loading…")
    page.evaluate("expire()")
    expect(page.locator("#list")).to_contain_text("did not respond within")
    expect(page.locator("#list")).not_to_contain_text("No service")
    context.unroute_all(behavior="ignoreErrors")


def test_two_of_three_members_are_dead(browser):
    """The third member's page opens immediately, names the dead members, and shows how old its
    data is."""
    browser.expects("503")
    browser.expects("ERR_")  # The members are stopped while the page is still open.
    with Cluster(label="drill") as cluster:
        cluster.hold("last/lock")
        cluster.put("last/key", "value")
        first, second, third = cluster.members
        # A linearizable read makes the third member apply both writes.
        third.call("kv:get", key="last/key")
        first.kill()
        second.kill()
        until(lambda: not third.get("status")["has_majority"], "the third to miss the majority")
        page = browser.context().new_page()
        calls = []
        page.on(
            "request", lambda request: "/v1/" in request.url and calls.append(request.url + (request.post_data or ""))
        )
        page.goto(f"{third.url}#locks")
        page.get_by_role("link", name="last/lock").wait_for()
        # The page must use stale reads: linearizable ones would wait seconds for a majority.
        assert "stale" in calls[-1], calls
        alarm = page.locator("#trouble")
        expect(alarm).to_contain_text("Down: n0 and n1")
        expect(alarm).to_contain_text(re.compile(r"This data is stale: last updated .* ago"))
        # The age of the data is outside of the alert element, or a screen reader would repeat the
        # alert every second.
        expect(alarm.get_by_role("alert")).to_have_text("No majority: writes are refused. Down: n0 and n1.")
        expect(page.locator("#health")).to_have_text(re.compile("^no majority"))
        for fragment, text in (
            (details_url("locks", "lock", "last/lock"), "No one is waiting"),
            (details_url("data", "key", "last/key"), "Show value"),
            ("cluster", "down"),
            ("data", "last/key"),
            ("work", "No queue"),
        ):
            page.goto(f"{third.url}#{fragment}")
            page.locator("main").get_by_text(text).first.wait_for()
        # The commands in the last section use the only member that is up.
        expect(page.locator(".shell").first).to_contain_text(third.endpoint)
        cluster.start()
        expect(alarm).to_be_hidden()


AHEAD = """
const Real = Date, ahead = 600_000;
globalThis.Date = class extends Real {
  constructor(...given) { given.length ? super(...given) : super(Real.now() + ahead); }
  static now() { return Real.now() + ahead; }
};
"""


def test_the_browsers_clock_is_ahead(cluster, browser):
    """Times are based on the server's clock. By the browser's, all would be ten minutes off."""
    cluster.call("schedules:put", name="clock", calendar="@every 30m", queue="clock", job={"payload": "a"})
    session = cluster.call("sessions:create", ttl_ms=1_800_000, name="web-1")["id"]
    cluster.call("locks:acquire", name="clock", session=session)
    cluster.call("idempotency:begin", key="name=clock", attempt_ttl_ms=HOUR)
    context = browser.context()
    context.add_init_script(AHEAD)
    leader = cluster.leader().url
    page = browser.open(leader, "locks?prefix=clock", context)
    row = page.locator("#locks tbody tr")
    expect(row).to_contain_text(re.compile(r"(2\d|30) min( \d+ s)? left"))
    page.goto(f"{leader}#work?prefix=clock")
    expect(page.locator("#schedules tbody tr")).to_contain_text(re.compile(r"in (2\d|30) min"))
    page.goto(f"{leader}#work?part=records&state=running&key=name=clock")
    expect(page.locator("#once tbody tr")).to_contain_text(re.compile(r"now| ago"))
    expect(page.locator("#once tbody tr")).not_to_contain_text(re.compile(r"\d\d min"))


def test_a_lock_gets_older_on_a_quiet_member(member, browser):
    """Ages keep growing, although on an idle member the log's time does not advance for minutes."""
    session = member.call("sessions:create", ttl_ms=600_000, name="web-1")["id"]
    for name in ("held", "freed"):
        grant = member.call("locks:acquire", name=name, session=session)
    member.call("locks:release", name="freed", session=session, token=grant["token"])
    page = browser.open(member.url, "locks?kind=lock&name=held")
    # The page reads every three seconds, and updates its clocks between the reads.
    expect(page.locator("#open .lead")).to_contain_text(re.compile(r"Held by .+ for ([6-9]|\d\d) s"))
    page.goto(f"{member.url}#locks?kind=lock&name=freed")
    expect(page.locator("#lock-events tbody tr").first).to_contain_text(re.compile(r"([6-9]|\d\d) s ago"))
    # Events from before the page was opened also have their time.
    page.goto(f"{member.url}#events?of=lock")
    row = page.locator("#events tbody tr", has_text="freed").first
    expect(row.locator("td").first).to_have_text(re.compile(r"([6-9]|\d\d) s ago"))


def test_who_held_it_last_night(cluster, person, browser):
    """The session has ended, so only the events of the lock still describe the holder."""
    session = cluster.call("sessions:create", ttl_ms=HOUR, name="report", metadata={"host": "web-7"})["id"]
    owner = "web-7/412/01c229c90e684dbcb915ab8facd33449"
    grant = cluster.call("locks:acquire", name="last/night", session=session, owner_id=owner)
    page = person.at(cluster.url, details_url("locks", "lock", "last/night"))
    expect(page.locator("#open .lead")).to_contain_text("Held by report on web-7 (pid 412)")
    cluster.call("locks:release", name="last/night", session=session, token=grant["token"])
    cluster.call("sessions:end", id=session)
    expect(page.locator("#open .lead")).to_have_text("This lock is free.")
    later = browser.open(cluster.url, details_url("locks", "lock", "last/night"))
    expect(later.locator("#open .lanes .who")).to_have_text("report on web-7 (pid 412)")
    expect(later.locator("#lock-events tbody tr").first).to_contain_text("report on web-7 (pid 412)")


def test_those_who_wait_for_each_other(cluster, person):
    """In a deadlock every holder also waits, so the graph has no natural root."""
    movers = [cluster.call("sessions:create", ttl_ms=HOUR, name=f"mover {at}")["id"] for at in (1, 2)]
    for name, mover in zip(("circle/ann", "circle/bob"), movers, strict=True):
        cluster.call("locks:acquire", name=name, session=mover, owner_id="holds")
    for name, mover in zip(("circle/bob", "circle/ann"), movers, strict=True):
        cluster.wait("locks:acquire", name=name, session=mover, owner_id=f"waits for {name}", forever=True)
    page = person.at(cluster.url, "locks?prefix=circle/")
    graph = page.locator(".graph")
    expect(graph).to_contain_text("mover 2 (waits for circle/ann) waits for circle/ann")
    expect(graph).to_contain_text("deadlock")
    for mover in movers:
        cluster.call("sessions:end", id=mover)


def test_keys_that_resemble_directories(cluster, person):
    """`foo`, `/foo`, `foo/` and `foo/bar` are four keys. `foo` shows its value and the keys under it."""
    keys = ["foo", "/foo", "foo/", "foo/bar"]
    for key in keys:
        cluster.put(key, f"value of {key}")
    page = person.at(cluster.url, "data")
    for key in keys:
        page.locator("#keys a").get_by_text(key, exact=True).click()
        expect(page.locator("#open h2").first).to_have_text(key)
        page.get_by_text("Show value").click()
        expect(page.locator("#open pre").first).to_have_text(f"value of {key}")
    page.locator("#keys a").get_by_text("foo", exact=True).click()
    expect(page.locator("#open ul a")).to_have_text(["foo/", "foo/bar"])


def test_a_filter_that_hides_all_is_not_empty(cluster, person):
    """The filter for one state of jobs does not apply to another state."""
    dead_jobs(cluster, "hidden", "no mailbox", "no route")
    enqueue(cluster, "hidden", {"payload": "a"})
    page = person.at(cluster.url, details_url("work", "queue", "hidden") + "&tab=dead&reason=fire")
    expect(page.locator("#open")).to_contain_text("Nothing matches the filters.")
    page.get_by_role("link", name="ready 1", exact=True).click()
    expect(page.locator("#jobs tbody tr")).to_have_count(1)
    cluster.call("counters:add", name="hidden", delta=1)
    page.goto(f"{cluster.url}#data?part=counters&prefix=nothing")
    expect(page.locator("#list")).to_contain_text("No name begins with nothing.")


def test_a_filter_counts_under_the_pointer(cluster, person):
    """Changes do not move rows under the pointer, but a filter removes them."""
    for name in ("over/a", "over/b"):
        cluster.put(name, "value")
    page = person.at(cluster.url, "data?prefix=over/")
    row = page.locator("#keys").get_by_role("link", name="over/b")
    field = page.get_by_label("Names that begin with")
    # The click also blurs the field, and must complete before the filter applies.
    field.fill("over/a")
    row.click()
    expect(page.locator("#open h2").first).to_have_text("over/b")
    expect(field).to_have_value("over/")
    field.fill("over/a")
    row.hover()
    page.mouse.down()
    expect(row).to_have_attribute("href", re.compile("prefix=over%2Fa&"))
    page.mouse.up()
    expect(row).to_have_count(0)
    expect(field).to_have_value("over/a")
    page.mouse.move(0, 0)


def test_rows_of_details_stay_under_the_pointer(cluster, person):
    """Even right after the details have opened, a new job must not move another one under the pointer."""
    enqueue(cluster, "steady", {"payload": "a"})
    page = person.at(cluster.url, details_url("work", "queue", "steady") + "&tab=ready")
    page.locator("#jobs tbody tr").hover()
    enqueue(cluster, "steady", {"payload": "b"})
    expect(page.locator("#open").get_by_role("button", name="1 new", exact=True)).to_be_visible()
    page.mouse.move(0, 0)


def test_what_took_a_time_takes_no_longer(cluster, person):
    (job,) = dead_jobs(cluster, "took", "broken")
    page = person.at(cluster.url, details_url("work", "job", job))
    page.locator("#attempts tbody tr").wait_for()
    assert page.locator("#attempts td[data-label=Took] time").count() == 0


def test_similar_names_are_distinguishable(cluster, person):
    """Spaces that HTML drops and invisible characters are shown as symbols."""
    signs = {"same a": [], "same  a": ["␣"], "same a ": ["␣"], "same\u200b a": ["U+200B"], "same\u202e a": ["U+202E"]}
    for name in signs:
        cluster.put(name, "value")
    page = person.at(cluster.url, "data?prefix=same")
    links = page.locator("#keys td:first-child a")
    expect(links).to_have_count(len(signs))
    rendered = links.evaluate_all(
        "all => all.map(one => [one.textContent, [...one.children].map(odd => odd.dataset.as)])"
    )
    assert dict(rendered) == signs


def test_a_new_member_says_what_to_try(member, browser):
    """The suggested commands disappear after the first change of any kind."""
    page = browser.open(member.url)
    expect(page.locator("#list")).to_contain_text("This cluster is empty.")
    expect(page.get_by_role("link", name="Take the tour")).to_have_attribute("href", "./tour/")
    member.call("counters:add", name="visits", delta=1)
    expect(page.locator("#list")).not_to_contain_text("This cluster is empty.")
    expect(page.locator("#headline h1")).to_have_text("All is well.")


def test_problems_are_sorted_by_severity(member, browser):
    """Many small problems do not hide a large one, and problems of other namespaces count, too."""
    page = browser.open(member.url)
    sentence, needs = page.locator("#headline h1"), page.locator(".problems li")
    member.call("namespaces:create", name="shop")
    check = {"ttl_ms": 600_000}
    for at in (1, 2):
        name = {"namespace": "shop", "service": "checkout", "instance": f"c-{at}"}
        member.call("services:register", **name, address="10.0.0.1", port=80, check=check)
        member.call("services:heartbeat", **name, health="CRITICAL", reason="no database")
    expect(sentence).to_have_text("1 problem needs attention.")
    expect(needs).to_have_text([re.compile("Namespace shop.*1 service down")])
    # This record needs no decision: the work counts as done if its worker dies.
    member.call("idempotency:begin", key="type=welcome,user=1", on_unknown="SKIP", attempt_ttl_ms=1000)
    assert member.call("idempotency:begin", key="type=welcome,user=1", wait_ms=60_000)["replay"]["unconfirmed"]
    enqueue(member, "mails", {"payload": "a"})
    expect(sentence).to_have_text("2 problems need attention.")
    expect(needs.last).to_contain_text("1 job and no worker")
    for at in range(40):
        traffic.unknown(member, f"order-{at:02}")
    member.call("namespaces:configure", name="shop", quota={"bytes": 1})
    expect(sentence).to_have_text("43 problems need attention.")
    expect(needs.first).to_contain_text("The namespace shop is full")
    expect(needs.last).to_contain_text("mails")
    expect(page.locator(".problems")).to_contain_text("35 more attempts with an unknown outcome")
    page.locator(".problems").get_by_role("link", name="shop").click()
    expect(needs.nth(1)).to_contain_text("no instance serves2 critical · no database")


def test_a_lock_is_compared_with_its_earlier_holders(member, browser):
    """Both locks have been held for an hour. That is only unusual for one of them."""
    holder, waiter = (member.call("sessions:create", ttl_ms=600_000)["id"] for _ in range(2))
    minutes = {"backup": 50, "report": 2}
    for name in minutes:
        grant = member.call("locks:acquire", name=name, session=holder)
        member.call("locks:release", name=name, session=holder, token=grant["token"])
        member.call("locks:acquire", name=name, session=holder)
        member.wait("locks:acquire", name=name, session=waiter, forever=True)

    def older(route):
        response = route.fetch()
        message = response.json()
        for lock in message["locks"] if "locks" in message else [message["lock"]]:
            lock["holders"][0]["held_ms"] = "3600000"
            for event in lock["events"]:
                event["after_ms"] = str(60_000 * minutes[lock["name"]])
        route.fulfill(response=response, json=message)

    context = browser.context()
    context.route(re.compile("/v1/locks[?:]"), older)
    problems = browser.open(member.url).locator(".problems")
    expect(problems).to_contain_text(re.compile("report for 1 h.*, usually up to 2 min"))
    expect(problems).not_to_contain_text("backup")
    context.unroute_all(behavior="ignoreErrors")


def test_all_problems_are_counted(member, browser):
    """The page reports if there are too many objects to check."""
    page = browser.open(member.url)
    expect(page.locator("#headline")).to_contain_text("All is well.")
    # Fake an endless list of queues. Replace `fetch`, because the page asks for a hundred pages,
    # too many for a Playwright route handler.
    page.evaluate("""() => {
        window.realFetch = fetch;
        const endless = () => Response.json({ queues: [], next: "name=more" });
        window.fetch = async (url, ...more) => `${url}`.includes("v1/queues?") ? endless() : realFetch(url, ...more);
    }""")
    expect(page.locator("#headline")).to_contain_text("No problems found, but not everything was checked.")
    expect(page.locator("#headline")).to_contain_text("There are too many queues to check all of them.")
    for at in range(12):
        traffic.unknown(member, f"order-{at}")
    expect(page.locator("#headline")).to_contain_text("At least 12 problems need attention.")
    page.evaluate("() => { window.fetch = realFetch; }")
    expect(page.locator("#headline h1")).to_have_text("12 problems need attention.")


def test_a_few_problems_are_found_among_many_records(member, browser):
    """The member checks some thousand records per page, so the first page may be empty even if others follow."""
    traffic.unknown(member, "order-7")
    page = browser.open(member.url, "services")

    def empty_page(route):
        url, is_next, _ = route.request.url.partition("&after=")
        route.fallback(url=url) if is_next else route.fulfill(json={"records": [], "next": "more"})

    page.route(re.compile("/v1/idempotency[?].*all_scopes"), empty_page)
    page.goto(f"{member.url}#now")
    expect(page.locator("#headline h1")).to_have_text("1 problem needs attention.")
    page.locator("#search").fill("order-7")
    page.locator("#found").get_by_role("link", name="order-7", exact=True).wait_for()


def test_search_reports_names_that_it_did_not_scan(member, browser):
    """The search finds a text in the middle only in the first thousand names. The page says that
    others may contain it."""
    session = member.call("sessions:create", ttl_ms=600_000, name="web-1")["id"]
    run_all(member, [{"lock_acquire": {"name": f"shop/order-{at:04}", "session": session}} for at in range(1_001)])
    page = browser.open(member.url, "services")
    page.locator("#search").fill("order-1000")
    expect(page.locator("#found")).to_contain_text("To search the rest, type the start of the name.")
    expect(page.locator("#found")).not_to_contain_text("No match")
    page.locator("#search").fill("shop/order-1000")
    page.locator("#found").get_by_role("link", name="shop/order-1000", exact=True).wait_for()
    # A waiter for a lock on the second page of the list is shown, too.
    other = member.call("sessions:create", ttl_ms=600_000, name="web-2")["id"]
    member.wait("locks:acquire", name="shop/order-1000", session=other, forever=True)
    page.goto(f"{member.url}#now")
    expect(page.locator(".lanes")).to_contain_text("shop/order-1000")
    expect(page.locator(".lanes")).to_contain_text("1 caller waiting for web-1")
    page.goto(f"{member.url}#locks")
    expect(page.locator(".graph")).to_contain_text("web-2 waits for shop/order-1000")


def test_a_later_page_that_has_become_empty(cluster, person):
    """The objects on this page of the list were deleted, but earlier pages may have others."""
    *_, last = dead_jobs(cluster, "later", "first", "second")
    for fragment, nothing in (
        ("locks?after=zzz", "No lock is held"),
        ("data?part=counters&after=zzz", "No counter"),
        (f"{details_url('work', 'queue', 'later')}&tab=dead&jobs={last}", "No jobs are dead"),
    ):
        page = person.at(cluster.url, fragment)
        part = page.locator("#open" if "kind=" in fragment else "#list")
        expect(part).to_contain_text("This part is empty.")
        expect(part).not_to_contain_text(nothing)
        part.get_by_role("link", name="First part").click()
        expect(part).not_to_contain_text("This part is empty")


def test_an_address_is_one_that_programs_take(cluster, person):
    check = {"ttl_ms": 600_000}
    cluster.call("services:register", service="six", instance="a", address="fe80::1", port=8080, check=check)
    page = person.at(cluster.url, details_url("services", "service", "six"))
    expect(page.locator("#open")).to_contain_text("1 of 1 instance serving.")
    expect(page.locator("#open")).to_contain_text("[fe80::1]:8080")


def test_a_browser_that_does_not_know_a_time_zone(cluster, browser):
    """The browser is older than the name of the time zone. Times are then in the user's zone."""
    context = browser.context(timezone_id="Asia/Tokyo")
    context.add_init_script("""
const Real = Intl.DateTimeFormat;
Intl.DateTimeFormat = function (words, options) {
  if (options?.timeZone === "Europe/Kyiv") throw new RangeError("Invalid time zone specified: Europe/Kyiv");
  return new Real(words, options);
};""")
    cluster.call("schedules:put", name="kyiv", calendar="0 3 * * *", time_zone="Europe/Kyiv", queue="a", job={})
    page = browser.open(cluster.url, details_url("work", "schedule", "kyiv"), context)
    expect(page.locator("#open")).to_contain_text("Europe/Kyiv")
    expect(page.locator("#open li").first).to_contain_text("GMT+9")
    # People copy times into messages, so they must include the zone.
    expect(page.locator("#open li time").first).to_have_attribute("title", re.compile("GMT\\+9$"))


def test_a_schedule_shows_its_state_and_how_its_last_run_ended(member, browser):
    def run(name):
        member.call("schedules:run", name=name)
        [job] = member.call("queues:receive", queues=[name], visibility_ms=HOUR)["jobs"]
        return {"id": job["id"], "token": job["token"]}

    for name in "billing", "new":
        member.call("schedules:put", name=name, calendar="@every 300d", queue=name, job={"max_attempts": 1})
    failed = run("billing")
    member.call("queues:nack", **failed)
    page = browser.open(member.url, "now")
    problem = page.locator("[data-kind=schedule]")
    expect(problem).to_have_text(re.compile("billing.*failing"))

    problem.get_by_role("link").click()
    expect(page.locator("#open .state")).to_have_text(["failing", "dead"])
    expect(page.locator("#open").get_by_role("link", name=failed["id"])).to_be_visible()

    page.goto(f"{member.url}#work")
    states = page.locator("#schedules tbody .state")
    expect(states).to_have_text(["failing", "dead", "ok"])
    member.call("queues:ack", receipts=[run("billing")])
    expect(states).to_have_text(["ok", "done", "ok"])
