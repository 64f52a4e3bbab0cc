"""With large amounts of data, the page limits its draws, its memory and its downloads.

The numbers here are small enough for every run. `PAGE_FULL=1` takes 10,000 locks, 100,000 jobs
and 1,000 dead jobs of 256 KiB.
Times are only asserted with that or with `TENURE_TIME_LIMITS=1`.
"""

import http.client
import json
import multiprocessing
import os
import re
import time

import pytest
from playwright.sync_api import expect

from dialogs import closed, submit
from launch import TIME_LIMITS, WAIT, until
from members import HOUR, Member
from test_actions import details_url
from test_proxies import FRAGMENTS
from vanish import connection_stats

FULL = bool(os.environ.get("PAGE_FULL"))
LOCKS, JOBS, DEAD, SECONDS = (10_000, 100_000, 1_000, 60) if FULL else (1_000, 2_000, 100, 2)
CHANGES = 3_000
TIMED = FULL or TIME_LIMITS

# Measures the page: the frames in which it changed, its longest task, and its slowest reaction to a
# click.
WATCH = """
window.seen = { draws: 0, task: 0, click: 0 };
new PerformanceObserver(list => {
  for (const one of list.getEntries()) seen.task = Math.max(seen.task, one.duration);
}).observe({ type: "longtask" });
new PerformanceObserver(list => {
  for (const one of list.getEntries()) if (one.name === "click") seen.click = Math.max(seen.click, one.duration);
}).observe({ type: "event", durationThreshold: 16 });
let isCounted = false;
new MutationObserver(() => {
  if (isCounted) return;
  isCounted = true;
  requestAnimationFrame(() => { isCounted = false; seen.draws += 1; });
}).observe(document, { subtree: true, childList: true, characterData: true, attributes: true });
"""


# The browsers are cut off before the first test, because the member needs time to notice it.
pytestmark = pytest.mark.usefixtures("vanished")


def least(measure, enough, tries=6):
    """The smallest of several measurements, stopping at the first below `enough`. Measures only
    once if times are not asserted."""
    times = [measure()]
    while TIMED and len(times) < tries and min(times) >= enough:
        times.append(measure())
    return min(times)


def txn(member, *operations):
    return member.call("txn:run", then=list(operations))


@pytest.fixture(scope="module")
def crowd():
    """A member with many locks, jobs and large dead jobs."""
    with Member() as member:
        session = member.call(
            "sessions:create", ttl_ms=HOUR, name="crowd", metadata={"host": "web-1", "command": "./crowd.sh"}
        )["id"]
        for at in range(0, LOCKS, 100):
            txn(
                member,
                *({"lock_acquire": {"name": f"crowd/{name:05}", "session": session}} for name in range(at, at + 100)),
            )
        for _ in range(0, JOBS, 1_000):
            txn(member, *[{"job_enqueue": {"queue": "crowd", "jobs": [{"payload": "x"}] * 100}}] * 10)
        for _ in range(0, DEAD, 5):
            member.call("queues:enqueue", queue="dead", jobs=[{"payload": "x" * 262_144, "ttl_ms": 1}] * 5)
        until(lambda: int(member.call("queues:get", name="dead")["queue"]["dead"]) == DEAD, "all to die")
        yield member


def change(port, over):
    """Changes `CHANGES` keys per second until `over` is set."""
    connection = http.client.HTTPConnection("127.0.0.1", port)
    began, done = time.monotonic(), 0
    while not over.is_set():
        if done > CHANGES * (time.monotonic() - began):
            time.sleep(0.005)
            continue
        puts = [{"put": {"key": f"busy/{at}", "value": str(done)}} for at in range(100)]
        connection.request("POST", "/v1/txn:run", json.dumps({"then": puts}), {"content-type": "application/json"})
        connection.getresponse().read()
        done += 100


@pytest.fixture
def busy(crowd):
    over = multiprocessing.Event()
    process = multiprocessing.Process(target=change, args=(crowd.port, over))
    process.start()
    yield crowd
    over.set()
    process.join()


class Tools:
    """Measurements by the browser's developer tools."""

    def __init__(self, page):
        self.session = page.context.new_cdp_session(page)
        # Only the page's own processor time counts, because the machine may be busy.
        self.session.send("Performance.enable", {"timeDomain": "threadTicks"})

    def memory(self):
        """Used memory in bytes, after a garbage collection."""
        self.session.send("HeapProfiler.collectGarbage")
        return self.session.send("Runtime.getHeapUsage")["usedSize"]

    def work(self):
        """Seconds that the main thread has worked."""
        return next(
            one["value"]
            for one in self.session.send("Performance.getMetrics")["metrics"]
            if one["name"] == "TaskDuration"
        )


@pytest.mark.parametrize(
    "fragment", ["locks", "events", details_url("work", "queue", "crowd")] if FULL else ["locks", "events"]
)
def test_many_changes_cause_few_draws_and_no_leak(fragment, busy, browser):
    context = browser.context()
    context.add_init_script(WATCH)
    page = browser.open(busy.url, fragment, context)
    tools = Tools(page)
    # Skip the first two draws, which are part of loading the page.
    page.evaluate("seen.draws = 0")
    page.wait_for_function("() => seen.draws >= 2")
    before, began, worked = tools.memory(), time.monotonic(), tools.work()
    page.evaluate("Object.assign(seen, { draws: 0, task: 0, click: 0 })")
    # Wait for the period over which the rates are measured.
    page.wait_for_timeout(1_000 * SECONDS)
    seen, worked, passed = page.evaluate("seen"), tools.work() - worked, time.monotonic() - began
    share = worked / passed

    def clicked():
        page.goto(f"{busy.url}#{fragment}")
        page.evaluate("seen.click = 0")
        page.get_by_role("link", name="Services", exact=True).click()
        page.get_by_text("No service").wait_for()
        # The browser reports the time after it has drawn the frame.
        page.wait_for_timeout(100 if TIMED else 0)
        return page.evaluate("seen.click")

    click, grown = least(clicked, 500), tools.memory() - before
    print(
        f"{fragment}: {seen['draws'] / passed:.1f} draws/s, {100 * share:.0f} % of the time busy, "
        f"longest task {seen['task']} ms, click {click} ms, grown by {grown >> 10} KiB"
    )
    assert seen["draws"] / passed <= 4
    assert (share < 0.4 and click < 500) or not TIMED
    assert grown < 4 << 20


# Makes each change of the revision in the header cost 500 ms. Returns the share of the time that
# this takes. A busy machine only makes the share smaller.
SLOW_HEADER = """() => new Promise(done => {
  let before;
  new MutationObserver(() => {
    const began = performance.now();
    if (before) return done(500 / (began - before));
    before = began;
    while (performance.now() < began + 500);
  }).observe(document.querySelector("#health span"), { subtree: true, characterData: true });
})"""


def test_a_slow_browser_has_time_left_for_clicks(busy, browser):
    page = browser.open(busy.url, "services")
    expect(page.locator("#health")).to_contain_text("revision")
    assert page.wait_for_function(SLOW_HEADER).json_value() <= 0.25


def test_large_dead_jobs_are_listed_without_their_payloads(crowd, browser):
    """Deleting the jobs does not need the payloads either."""
    context = browser.context()
    sizes = []
    context.on("response", lambda response: "/v1/jobs?" in response.url and sizes.append(len(response.body())))
    page = browser.open(crowd.url, "services", context)

    def opened():
        page.goto(f"{crowd.url}#services")
        began = time.monotonic()
        page.goto(f"{crowd.url}#{details_url('work', 'queue', 'dead')}")
        # The browser only lays out visible rows, so scroll to the last one.
        last = page.locator("#jobs tbody tr").nth(min(DEAD, 200) - 1).get_by_role("link")
        last.scroll_into_view_if_needed()
        expect(last).to_be_in_viewport()
        return time.monotonic() - began

    took = least(opened, 1)
    print(f"{DEAD} dead jobs: {took:.2f} s, {max(sizes) >> 10} KiB")
    assert took < 1 or not TIMED
    assert max(sizes) < 1_000 * DEAD
    page.get_by_role("button", name=re.compile("^Delete all")).click()
    page.locator("#field-confirm").fill("dead")
    submit(page)
    closed(page)
    assert crowd.call("queues:get", name="dead")["queue"]["dead"] == "0"


# ---- What it costs the member ----


def work(member):
    """Processor time of the member in seconds."""
    fields = open(f"/proc/{member.process.pid}/stat").read().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


@pytest.mark.skipif(not TIMED, reason="a benchmark: set TENURE_TIME_LIMITS=1")
def test_an_open_page_costs_little(cluster, browser):
    """Compares the processor time of a member with and without open pages, in percent of one core."""
    member, costs = cluster.members[0], {}

    def cost():
        before, began = work(member), time.monotonic()
        if browser.contexts:
            browser.contexts[0].pages[0].wait_for_timeout(SECONDS * 1_000)
        else:
            time.sleep(SECONDS)
        return 100 * (work(member) - before) / (time.monotonic() - began)

    for pages in (0, 1, 10) if FULL else (0, 1):
        while len(browser.contexts[0].pages if browser.contexts else []) < pages:
            browser.open(member.url, FRAGMENTS[len(browser.contexts[0].pages) if browser.contexts else 0])
        # Measured after the pages have loaded.
        costs[pages] = least(cost, costs.get(0, 0) + 15, tries=3)
    print(f"percent of a core, by open pages: {costs}")
    assert costs[1] - costs[0] < 15


# ---- Browsers that lose their network ----


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_nothing_is_left_of_browsers_that_vanished(vanished):
    member, when = vanished
    assert when, f"no network namespace: {os.environ['PAGE_NETWORK_ERROR']}"
    rest = max(1, 30 - (time.monotonic() - when)) if TIMED else WAIT
    until(lambda: connection_stats(member) == (1, 0), "all connections and streams to end", seconds=rest)
