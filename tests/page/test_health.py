"""The page shows the server's judgement of the cluster's health."""

import re
import shutil

from playwright.sync_api import expect

from members import Cluster, Member


def test_a_full_disk_is_the_headline(browser):
    with Member("--disk-reserve", "1000000GiB") as member:
        page = browser.open(member.url)
        expect(page.locator("#headline h1")).to_contain_text("WRITES REFUSED: full disk at n0")
        expect(page.locator("#health")).to_have_text(re.compile("writes refused$"))
        problems = page.get_by_role("region", name="Problems")
        expect(problems).to_contain_text("n0: the disk of the data directory is full")
        expect(problems).not_to_contain_text("nearly full")
        browser.expects("ERR_")  # The member is stopped while the page is still open.


def test_a_nearly_full_disk_is_a_warning(browser, tmp_path):
    with Member("--disk-reserve", str(shutil.disk_usage(tmp_path).free // 2)) as member:
        page = browser.open(member.url)
        expect(page.locator("#health")).to_have_text(re.compile("warning$"))
        expect(page.locator("#headline h1")).to_have_text("1 problem needs attention.")
        expect(page.get_by_role("region", name="Problems")).to_contain_text("is nearly full")
        browser.expects("ERR_")


def test_a_frozen_follower_does_not_count(browser):
    browser.expects("ERR_")
    browser.expects("503")
    with Cluster() as cluster:
        frozen, other = cluster.followers()
        page = browser.open(other.url)
        expect(page.locator("#health")).to_have_text(re.compile("healthy$"))
        frozen.freeze()
        expect(page.locator("#health")).to_have_text(re.compile("degraded$"))
        headline = f"{frozen.name} is down. Losing one more member stops writes."
        expect(page.locator("#headline h1")).to_have_text(headline)
        expect(page.locator("#headline")).to_contain_text("2 of 3 members are up")
        frozen.thaw()
        expect(page.locator("#health")).to_have_text(re.compile("healthy$"))
