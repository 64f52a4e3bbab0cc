"""Fixtures for the tests of the page: members with traffic, and browsers that fail the test on any error.

`TENURE` is the path of the binary, and `PAGE_SHOTS` a directory for screenshots. With `PAGE_FILES`, the page is
read from that directory instead of the binary, so changes to `web/` need no build. The exception is `live.js`,
because tests cannot replace the code of a shared worker.
"""

import base64
import contextlib
import hashlib
import os
import pathlib
import re
import shutil
import signal
import subprocess

import pytest
from playwright.sync_api import expect, sync_playwright

import traffic
from dialogs import closed
from launch import TENURE, WAIT, environment
from members import Cluster, Member
from proxy import Proxy
from results import pytest_runtest_makereport, pytest_unconfigure  # noqa: F401
from vanish import cut_off, networks

FILES = os.environ.get("PAGE_FILES")
SHOTS = os.environ.get("PAGE_SHOTS")
# How long to wait for something, in ms.
SOON = 1_000 * WAIT
expect.set_options(timeout=SOON)
# Names and addresses that the browser resolves to this machine.
NAMES = "MAP tenure.example.com 127.0.0.1, MAP 10.0.0.5 127.0.0.1"
# The page's calls only time out when a test calls `expire` on their signal.
NO_TIMEOUTS = """
AbortSignal.timeout = () => {
  const control = new AbortController();
  return Object.assign(control.signal, { expire: () => control.abort(new DOMException("", "TimeoutError")) });
};
"""
# The headless shell needs half the processor time of the whole browser.
BROWSER = shutil.which("chromium-headless-shell") or shutil.which("chromium")
CHROMIUM = {"executable_path": BROWSER, "args": ["--no-sandbox", f"--host-resolver-rules={NAMES}"]}
KINDS = {".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml"}


@pytest.fixture(scope="session")
def cluster():
    """Three members with the traffic of a small shop, see traffic.py."""
    with Cluster() as cluster:
        traffic.fill(cluster)
        yield cluster


@pytest.fixture
def member():
    """A single new member."""
    with Member() as member:
        yield member


def reachable():
    """A single member without a label, which other machines can reach. It keeps its address."""
    return Member("--insecure", label="", host="0.0.0.0", stable=True)


@pytest.fixture
def far():
    with reachable() as member:
        yield member


@pytest.fixture(scope="session")
def vanished():
    """A member whose browsers lost their network, and the time when they did: see vanish.py."""
    with reachable() as member, cut_off(member) as when:
        yield member, when


@pytest.fixture
def start_proxy():
    """Starts proxies, see proxy.py. Request it before `browser`, so that the proxies end last."""
    with contextlib.ExitStack() as proxies:
        yield lambda *words, **more: proxies.enter_context(Proxy(*words, **more))


@pytest.fixture(scope="session")
def chromium():
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(**CHROMIUM)
        yield browser
        browser.close()


class Browser:
    """The browser of one user: its pages share storage and a stream. Any error on the console fails the test."""

    def __init__(self, chromium):
        self.chromium = chromium
        self.contexts = []
        self.errors = []
        self.expected = []
        self.pages = {}

    def expects(self, text):
        """Allows console errors that contain `text`. The browser also logs refused calls, such as `409`."""
        self.expected.append(text)

    def context(self, **options):
        """Another browser, such as a phone's: `context(viewport=..., color_scheme="dark")`."""
        context = self.chromium.new_context(
            **{"viewport": {"width": 1280, "height": 800}, "locale": "en-GB", "reduced_motion": "reduce", **options}
        )
        context.set_default_timeout(SOON)
        context.add_init_script(NO_TIMEOUTS)

        context.on("console", self.note_console_message)
        context.on("weberror", lambda error: self.errors.append(f"{error.error}\n{getattr(error.error, 'stack', '')}"))

        serve_files(context)
        self.contexts.append(context)
        return context

    def note_console_message(self, message):
        if message.type == "error":
            self.errors.append(f"{message.text} {message.location.get('url')}")

    def open(self, url, fragment="", context=None):
        """Opens a page at a URL fragment, such as `locks?kind=lock&name=a`, and waits until it
        has loaded."""
        context = context or (self.contexts[0] if self.contexts else self.context())
        page = context.new_page()
        page.goto(f"{url}#{fragment}")
        page.locator("#list > div > div, #open > div > div").locator("visible=true").first.wait_for()
        return page

    def at(self, url, fragment="now"):
        """Navigates this browser's existing page for the member to a fragment. Faster than a new
        page."""
        if url not in self.pages:
            self.pages[url] = self.open(url, fragment)
        page = self.pages[url]

        # An earlier test may have left a dialog open. One script finds and closes it, so it cannot
        # vanish in between.
        page.evaluate("document.querySelectorAll('dialog').forEach(dialog => dialog.close())")
        closed(page)

        page.goto(f"{url}#{fragment}")
        page.evaluate("document.activeElement.blur()")
        return page

    def leave(self, url):
        self.pages.pop(url).close()

    def check(self):
        unexpected = [error for error in self.errors if not any(text in error for text in self.expected)]
        self.errors.clear()
        self.expected.clear()
        assert not unexpected, "\n".join(unexpected)

    def close(self):
        for context in self.contexts:
            context.close()
        self.check()


@pytest.fixture
def browser(chromium):
    browser = Browser(chromium)
    yield browser
    browser.close()


@pytest.fixture(scope="session")
def visitor(chromium, cluster):
    browser = Browser(chromium)
    yield browser
    browser.close()


@pytest.fixture
def person(visitor):
    """A browser that many tests share: use `at`."""
    visitor.errors.clear()
    yield visitor
    for page in visitor.pages.values():
        # Close the details: the object may be deleted before the next test, which would log an
        # error.
        page.evaluate("location.hash = 'services'")
    visitor.check()


def serve_files(context):
    if FILES:
        context.route(re.compile(r"/ui/\w+/[^/]+$"), serve_file)
        context.route(re.compile(r"^http://[^/]+(/[^?#]*)?/(\?[^#]*)?(#.*)?$"), serve_index)


def serve_file(route):
    file = pathlib.Path(FILES, route.request.url.rsplit("/", 1)[1])
    route.fulfill(path=file, content_type=KINDS[file.suffix])


def serve_index(route):
    """Serves the page with the content security policy that the server would send."""
    # Only the browser resolves the other names of this machine.
    host = route.request.url.split("/")[2]
    response = route.fetch(
        url=route.request.url.replace(host, f"127.0.0.1:{host.rsplit(':')[-1]}", 1),
        headers={**route.request.headers, "host": host},
    )

    # The tour has its own page.
    if response.status != 200 or "/main.js" not in response.text():
        return route.fulfill(response=response)

    build = re.search(r"ui/(\w+)/main.js", response.text())[1]
    text = pathlib.Path(FILES, "index.html").read_text().replace("BUILD", build)

    script = text.split('<script type="module">')[1].split("</script>")[0]
    digest = base64.b64encode(hashlib.sha256(script.encode()).digest()).decode()
    policy = re.sub(r"sha256-[^']+", f"sha256-{digest}", response.headers["content-security-policy"])
    route.fulfill(response=response, body=text, headers={**response.headers, "content-security-policy": policy})


@pytest.fixture(scope="session")
def shot():
    """Takes a screenshot of a page if PAGE_SHOTS is set."""

    def take(page, name, **options):
        if SHOTS:
            page.screenshot(path=pathlib.Path(SHOTS, f"{name}.png"), **options)

    return take


@pytest.fixture(scope="session")
def shell():
    """Runs a copied command line, and returns its output."""

    def run(line):
        path = f"{os.path.dirname(TENURE)}:{os.environ['PATH']}"
        return subprocess.run(
            ["bash", "-c", line],
            capture_output=True,
            text=True,
            check=True,
            timeout=WAIT,
            env=environment(PATH=path),
        ).stdout

    return run


def pytest_configure(config):
    """SIGTERM also ends the processes that the tests have started."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if not hasattr(config, "workerinput") and not config.option.collectonly:
        made = networks(config.getoption("numprocesses", None) or 1)
        made.__enter__()
        config.add_cleanup(lambda: made.__exit__(None, None, None))


def pytest_runtest_logreport(report):
    """Joins the lines of a failure: the summary quotes only the first, and Playwright names the element below it."""
    if crash := getattr(report.longrepr, "reprcrash", None):
        crash.message = " ".join(crash.message.split())[:1_000]
