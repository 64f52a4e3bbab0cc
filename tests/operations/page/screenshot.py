"""Makes the pictures in docs/images from a real cluster with a small shop's data.

`cargo xtask page` installs the browser. Then run this in the repository's root:

    export TENURE=target/release/tenure PYTHONPATH=tests/harness
    target/tools/browser/bin/python tests/operations/page/screenshot.py
"""

import pathlib
import time

from playwright.sync_api import sync_playwright

import traffic
from conftest import CHROMIUM, Browser
from members import Cluster

IMAGES = pathlib.Path(__file__).parents[3] / "docs/images"

with Cluster(3, *traffic.ALL_PORTS) as shop, sync_playwright() as playwright:
    job = traffic.checkout(shop, "order-10004", lambda: time.sleep(0.4))
    shop.hold("jobs/nightly", "web-1", "./nightly.sh --full")
    waiter = shop.session("web-2", "./nightly.sh --full")
    shop.wait("locks:acquire", name="jobs/nightly", session=waiter, forever=True)
    shop.hold("reports/monthly", "web-3", "python3 report.py")
    traffic.unknown(shop, "order-1042", "POST /payments")
    traffic.leaders(shop, priority=0)
    for part in (traffic.queues, traffic.services, traffic.keep_busy):
        time.sleep(6)  # Gives the bars different lengths.
        part(shop)
    browser = Browser(playwright.chromium.launch(**CHROMIUM))
    page = browser.open(shop.url, "now", browser.context(viewport={"width": 1280, "height": 850}))
    page.wait_for_timeout(10_000)  # Lets the page notice the queue that has no worker.
    page.screenshot(path=IMAGES / "page.png")
    traffic.other_protocols(shop[0])
    page.wait_for_timeout(3_000)  # Gives their locks an age.
    page.set_viewport_size({"width": 1440, "height": 462})
    page.goto(f"{shop.url}#locks")
    page.locator("#locks").wait_for()
    page.screenshot(path=IMAGES / "locks.png")
    page.set_viewport_size({"width": 1280, "height": 1040})
    page.goto(f"{shop.url}#work?kind=job&name={job['id']}")
    page.locator("#steps").wait_for()
    page.evaluate("document.activeElement.blur()")
    page.locator("#open").screenshot(path=IMAGES / "job.png")
