"""The page shows what happened, when, and who did it."""

import datetime
from concurrent.futures import ThreadPoolExecutor

from playwright.sync_api import expect


def hold(member, name, host, command):
    session = member.call("sessions:create", ttl_ms=600_000, metadata={"host": host, "command": command})["id"]
    return session, member.call("locks:acquire", name=name, session=session)["token"]


def test_who_had_the_lock_and_who_took_it_away(member, browser):
    """The history is complete even after the member has restarted and the session has ended."""
    member.call("users:add", name="root", password="secret", roles=["root"])
    member.call("users:add", name="ann", password="secret", roles=["root"])
    member.call("access:enable")
    member.log_in("ann", "secret")
    session, token = hold(member, "backup", "db-1", "./backup.sh")
    attempt = member.call("idempotency:begin", key="order-7")["granted"]["attempt"]
    member.call("idempotency:fail", key="order-7", attempt=attempt, unknown=True)
    member.log_in("root", "secret")
    member.call("locks:force-release", name="backup", expected_token=token, reason="it hangs")
    member.call("idempotency:reconcile", key="order-7", release=True)
    member.call("sessions:end", id=session)
    member.call("access:disable")
    member.token = None
    member.kill()
    member.start()
    granted = int(member.call("locks:get", name="backup")["lock"]["events"][0]["unix_ms"])
    granted = datetime.datetime.fromtimestamp(granted / 1_000, datetime.UTC)

    page = browser.open(member.url, "locks?kind=lock&name=backup", browser.context(timezone_id="UTC"))
    response = page.locator("#held-at")
    for minutes, says in ((0, "./backup.sh on db-1 (user ann) with token"), (-1, "The history begins"), (99, "future")):
        response.locator("input").fill(f"{granted + datetime.timedelta(minutes=minutes):%Y-%m-%dT%H:%M}")
        expect(response).to_contain_text(says)
        expect(response.get_by_text("root: it hangs")).to_have_count(int(minutes == 0))
    page.goto(f"{member.url}#events?of=lock")
    rows = page.locator("#events tbody tr")
    expect(rows).to_contain_text(["root: it hangs", f"{granted:%H:%M:%S}"])
    page.goto(f"{member.url}#work?part=records&state=released")
    page.get_by_role("link", name="order-7").click()
    expect(page.locator("#open dt:text('Decided by') + dd")).to_have_text("root")


def test_events_of_one_object_or_actor_are_found_behind_many_others(member, browser):
    member.put("rare/key", "v")
    hold(member, "rare/lock", "db-1", "./backup.sh")
    hold(member, "other", "web-2", "./report.sh")
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda at: member.put(f"noise/{at}", "v"), range(600)))
    page = browser.open(member.url, "events")
    rows = page.locator("#events tbody tr")
    expect(rows).to_have_count(200)
    for fields, expected in (("prefix=rare/", ["rare/lock", "rare/key"]), ("actor=DB-1", ["rare/lock", "began"])):
        page.goto(f"{member.url}#events?{fields}")
        expect(rows).to_have_count(len(expected))
        for text in expected:
            expect(rows.filter(has_text=text)).to_have_count(1)
