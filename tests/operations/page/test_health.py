"""The page shows the server's judgement of the cluster's health."""

import re
import shutil

from playwright.sync_api import expect

import launch
from members import Cluster, Member


def test_a_full_disk_is_the_headline(browser):
    with Member("--disk-reserve", "1000000GiB") as member:
        page = browser.open(member.url)
        expect(page.locator("#headline h1")).to_contain_text("WRITES REFUSED: full disk at n0")
        expect(page.locator("#health")).to_have_text(re.compile("^writes refused"))
        problems = page.get_by_role("region", name="Problems")
        expect(problems).to_contain_text("n0: the disk of the data directory is full")
        expect(problems).not_to_contain_text("nearly full")
        browser.expects("ERR_")  # The member is stopped while the page is still open.


def test_a_nearly_full_disk_is_a_warning(browser, tmp_path):
    with Member("--disk-reserve", str(shutil.disk_usage(tmp_path).free // 2)) as member:
        page = browser.open(member.url)
        expect(page.locator("#health")).to_have_text(re.compile("^warning"))
        expect(page.locator("#headline h1")).to_have_text("1 problem needs attention.")
        expect(page.get_by_role("region", name="Problems")).to_contain_text("is nearly full")
        browser.expects("ERR_")


def test_a_frozen_follower_does_not_count(browser):
    browser.expects("ERR_")
    browser.expects("503")
    with Cluster() as cluster:
        frozen, other = cluster.followers()
        page = browser.open(other.url)
        expect(page.locator("#health")).to_have_text(re.compile("^healthy · revision"))
        frozen.freeze()
        expect(page.locator("#health")).to_have_text(re.compile("^degraded"))
        headline = f"{frozen.name} is down. Losing one more member stops writes."
        expect(page.locator("#headline h1")).to_have_text(headline)
        expect(page.locator("#headline")).to_contain_text("2 of 3 members are up")
        frozen.thaw()
        expect(page.locator("#health")).to_have_text(re.compile("^healthy · revision"))


def test_the_members_view_shows_backups_and_an_unfinished_upgrade(browser, monkeypatch, shot):
    browser.expects("ERR_")
    with Member(stable=True) as member:
        member.kill()
        next_release = launch.environment(TENURE_NEXT_RELEASE="gated")
        monkeypatch.setattr(launch, "environment", lambda: next_release)
        member.start()
        member.call("backups:report", name="offsite", lag_ms=2_000, verification_error="")
        page = browser.open(member.url, "cluster")
        upgrade = member.get("status")["upgrade"].replace("`", "")
        expect(page.get_by_role("definition").filter(has_text=upgrade).locator("code").first).to_be_visible()
        row = page.locator("#backups tbody tr")
        expect(row.get_by_role("cell").nth(2)).to_have_text("2 s")
        expect(row.get_by_role("cell").nth(3).locator("time")).to_be_visible()
        member.call("backups:report", name="offsite", lag_ms=0, verification_error="a base is damaged")
        expect(row).to_contain_text("a base is damaged")
        expect(page.locator("#health")).to_have_text(re.compile("^warning"))
        shot(page, "backups")
        member.call("backups:forget", name="offsite")
        expect(row).to_have_count(0)


def test_the_members_view_names_the_backup_that_a_start_waits_for(browser, shot):
    browser.expects("ERR_")
    with Member(stable=True) as member:
        member.call("backups:report", name="offsite", lag_ms=0)
        page = browser.open(member.url, "cluster")

        member.kill()
        member.start()

        expect(page.locator("#backups tbody tr")).to_contain_text("new work waits for it")
        shot(page, "awaited-backup")


def test_an_unreachable_record_store_is_a_problem(browser):
    with Member("--record-store", f"postgres://tenure@127.0.0.1:{launch.reserve_port()}/tenure") as member:
        page = browser.open(member.url)
        expect(page.get_by_role("region", name="Problems")).to_contain_text("record store")
        # A new cluster refuses keys until it has reached its store.
        expect(page.locator("#health")).to_have_text(re.compile("^degraded"))
        browser.expects("ERR_")
