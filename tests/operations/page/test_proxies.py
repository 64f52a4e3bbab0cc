"""The page works behind proxies, without TLS, in many tabs, and during an upgrade."""

import json
import pathlib
import re

import pytest
from playwright.sync_api import expect

import traffic
from conftest import CHROMIUM, SOON, serve_files
from dialogs import close_dialog, closed, submit
from launch import reserve_port, until
from members import HOUR, Cluster
from proxy import below
from test_actions import details_url

# A member that works is not always healthy: its disk may be nearly full.
WORKS = re.compile("^(healthy|warning|degraded)")
FRAGMENTS = [
    "now",
    "locks",
    "work",
    "data",
    "data?part=settings",
    "services",
    "cluster",
    "events",
    details_url("locks", "lock", "jobs/nightly"),
    details_url("work", "queue", "mails"),
]


def release(page, cluster, name):
    """Releases a lock by force, in a page that shows its details."""
    page.get_by_role("button", name="Force release").click()
    page.locator("#field-reason").fill("it hangs")
    submit(page)
    closed(page)
    assert not cluster.call("locks:get", name=name)["lock"]["holders"]


@pytest.fixture
def shop():
    """A member with traffic. No other test has opened a stream to it."""
    with Cluster(1) as shop:
        traffic.fill(shop)
        yield shop


def set_hidden(page, is_hidden):
    """Moves a tab to the background or back.

    A headless browser treats every tab as visible. Ten tabs that poll and paint need more than half
    a core, and on a busy machine they leave no time for a click. This sends no `visibilitychange`,
    so a tab that had its own stream would keep it open.
    """
    script = """hidden => {
      Object.defineProperty(document, "hidden", { value: hidden, configurable: true });
      document.documentElement.style.display = hidden ? "none" : "";
    }"""
    page.evaluate(script, is_hidden)


def expect_updates(page):
    """Waits until the stream delivers another revision of the shop's traffic."""
    revision = page.locator("#health span")
    expect(revision).not_to_have_text(revision.text_content())
    expect(page.locator("#health")).to_have_text(WORKS)


def test_ten_tabs_of_one_browser(shop, browser):
    """Browsers open only six connections with HTTP/1.1. All tabs share one stream, so calls are not blocked."""
    member = shop[0]
    shop.hold("ten/tabs")
    pages = []
    for fragment in FRAGMENTS:
        page = browser.open(member.url, fragment)
        expect_updates(page)
        set_hidden(page, True)
        pages.append(page)
    page = pages[4]
    set_hidden(page, False)
    page.bring_to_front()
    page.goto(f"{member.url}#{details_url('locks', 'lock', 'ten/tabs')}")
    release(page, shop, "ten/tabs")
    # A browser that has stalled replaces its stream, so for a moment there may be none, or two.
    until(lambda: member.metric("watch_streams") == 1, "one stream for all tabs")
    for page in pages[1:]:
        page.close()
    expect_updates(pages[0])


def test_a_browser_that_may_keep_nothing(far, chromium, tmp_path):
    """If the user forbids storage, shared workers are missing, too, and the page has its own stream."""
    settings = tmp_path / "Default" / "Preferences"
    settings.parent.mkdir()
    settings.write_text(json.dumps({"profile": {"default_content_setting_values": {"cookies": 2}}}))
    context = chromium.browser_type.launch_persistent_context(tmp_path, **CHROMIUM)
    context.set_default_timeout(SOON)
    serve_files(context)
    page = context.new_page()
    page.goto(far.url)
    expect(page.locator("#health")).to_have_text(WORKS)
    far.kill()
    expect(page.locator("#trouble")).to_contain_text("This member is not responding: it cannot be reached.")
    context.close()


def test_a_browser_of_some_years_ago(cluster, browser):
    """An old browser has no `checkVisibility`, and rejects files that contain a lookbehind in a
    regular expression."""
    files = [file.read_text() for file in WEB.glob("*.js")]
    assert files and not [text for text in files if "(?<=" in text or "(?<!" in text]
    cluster.hold("years/ago")
    context = browser.context()
    context.add_init_script("delete Element.prototype.checkVisibility")
    page = browser.open(cluster.url, details_url("locks", "lock", "years/ago"), context)
    expect(page.locator("#open .lead")).to_contain_text(re.compile(r"Held by .+ for ([3-9]|\d\d) s"))


def test_below_a_prefix_with_tls(cluster, start_proxy, browser):
    """nginx with its defaults sends the member's address as `Host`, so no flag is necessary.
    Without TLS: test_meaning.py."""
    name = "below/a/prefix"
    cluster.hold(name)
    certificate = "ssl_certificate {directory}/cert; ssl_certificate_key {directory}/key;"
    port = start_proxy(below(cluster.members[0], more=certificate, listen=" ssl"), tls=True).port
    url = f"https://127.0.0.1:{port}/ops/tenure/"
    context = browser.context(ignore_https_errors=True)
    page = browser.open(url, "locks", context)
    expect(page.locator("#health")).to_have_text(WORKS)
    page.locator("#locks").get_by_role("link", name=name).click()
    page.get_by_role("button", name="Force release").wait_for()
    assert page.url.startswith(url)
    shared = browser.open(*page.url.split("#"), context=context)
    release(shared, cluster, name)
    expect(page.locator("#open")).to_contain_text("This lock is free.")


def test_a_proxy_that_passes_the_public_name_on(cluster, start_proxy, browser):
    """The member refuses an unknown name, and mentions the flag that allows it."""
    browser.expects("403")
    browser.expects("favicon.ico")
    port = start_proxy(below(cluster.members[0], more="proxy_set_header Host $http_host;")).port
    page = browser.context().new_page()
    response = page.goto(f"http://tenure.example.com:{port}/ops/tenure/")
    assert response.status == 403
    expect(page.locator("body")).to_contain_text("--allowed-hosts tenure.example.com")


def test_plain_http_from_another_machine(far, browser):
    """Without a secure context, `navigator.clipboard` and `randomUUID` are missing. No request may use https."""
    session = far.call("sessions:create", ttl_ms=HOUR, name="web-1")["id"]
    token = far.call("locks:acquire", name="far", session=session)["token"]
    context = browser.context()
    # Stop intercepting requests: the browser does not let pages from `serve_index` call this
    # machine.
    context.unroute_all()
    urls = []
    context.on("request", lambda request: urls.append(request.url))
    page = browser.open(f"http://10.0.0.5:{far.port}/", "locks", context)
    assert not page.evaluate("isSecureContext") and page.evaluate("navigator.clipboard") is None
    expect(page.locator("#health")).to_have_text(WORKS)
    page.locator("#locks").get_by_role("button", name=token, exact=True).click()
    page.locator("#search").press("Control+v")
    expect(page.locator("#search")).to_have_value(token)
    page.locator("#search").press("Escape")
    page.locator("#locks").get_by_role("link", name="far").click()
    release(page, far, "far")
    assert all(url.startswith("http://10.0.0.5:") for url in urls)


WEB = pathlib.Path(__file__).parents[3] / "web"
# A member with another build of the page: nginx serves the files, and forwards calls to a real
# member.
BUILD = """server {{ listen 127.0.0.1:{port}; types {{ text/javascript js; text/css css; text/html html; }}
  location /ui/{build}/ {{ alias {web}/; add_header Cache-Control "max-age=31536000, immutable"; }}
  location /ui/ {{ return 404; }}
  location = / {{ root {web}; try_files /index.html =404;
    sub_filter BUILD {build}; sub_filter_once off; add_header Cache-Control no-cache; }}
  location /v1/ {{ proxy_pass http://{member}; }} }}"""

# The timers of the first page wait for `release()`, so that it does not reload before the test has
# seen it.
HELD_TIMERS = """
if (!sessionStorage.getItem("loaded")) {
  const [real, released] = [setTimeout, new Promise(done => (globalThis.release = done))];
  globalThis.setTimeout = (next, ms) => released.then(() => real(next, ms));
}
sessionStorage.setItem("loaded", "yes");
"""


def test_an_upgrade_behind_a_balancer(cluster, start_proxy, browser):
    """Two members with different builds respond round robin. The page reports this, and then
    loads with all files of one build."""
    browser.expects("404")
    browser.expects("MIME type")
    ports, member = [reserve_port(), reserve_port()], cluster.members[0].endpoint
    builds = "".join(
        BUILD.format(port=port, build=build, web=WEB, member=member)
        for port, build in zip(ports, ("old", "new"), strict=True)
    )
    both = "".join(f"server 127.0.0.1:{port};" for port in ports)
    port = start_proxy(
        f"upstream both {{ {both} }} "
        f"server {{ listen 127.0.0.1:{{port}}; location / {{ proxy_pass http://both; }} }} {builds}"
    ).port
    context = browser.context()
    context.unroute_all()
    page = context.new_page()
    page.add_init_script(HELD_TIMERS)
    page.goto(f"http://127.0.0.1:{port}/#locks")
    page.get_by_text("being upgraded").wait_for()
    assert page.locator("#list").count() == 0
    page.evaluate("release()")
    page.locator("#locks").wait_for()
    files = page.evaluate(
        "performance.getEntriesByType('resource').map(one => one.name.split('/ui/')[1]).filter(Boolean)"
    )
    assert len(files) > 10 and len({file.split("/")[0] for file in files}) == 1


def test_plain_http_through_a_proxy(cluster, start_proxy, browser):
    """Without TLS, browsers do not report which site sends a request, and the proxy changes
    `Host`. Lists work, and a 403 explains what to do."""
    browser.expects("403")
    port = start_proxy(below(cluster.members[0])).port
    context = browser.context()
    context.unroute_all()
    page = browser.open(f"http://tenure.example.com:{port}/ops/tenure/", "locks", context)
    page.locator("#locks").get_by_role("link", name="jobs/nightly").click()
    expect(page.locator("#open")).to_contain_text("--allowed-hosts")


def test_two_clusters_side_by_side(cluster, person):
    """The title of the tab and every dialog contain the name of the cluster."""
    cluster.hold("labelled")
    page = person.at(cluster.url, details_url("locks", "lock", "labelled"))
    expect(page).to_have_title("labelled · production")
    for fragment, name in (
        (details_url("locks", "lock", "labelled"), "Force release"),
        (details_url("data", "key", "greeting"), "Edit"),
    ):
        page.goto(f"{cluster.url}#{fragment}")
        page.get_by_role("button", name=name, exact=True).click()
        expect(page.get_by_role("dialog")).to_contain_text("production")
        close_dialog(page)


def test_a_member_that_restarts_behind_a_proxy(far, start_proxy, browser):
    """During the restart the proxy returns 502. The page reports that the member is not
    responding, and recovers without a reload."""
    browser.expects("502")
    port = start_proxy(below(far)).port
    page = browser.open(f"http://127.0.0.1:{port}/ops/tenure/", "data")
    # Without a label, the title contains the address.
    expect(page).to_have_title(f"Data · 127.0.0.1:{port}/ops/tenure")
    page.evaluate("window.mark = 1")
    far.kill()
    expect(page.locator("#health")).to_have_text(re.compile("^no response"))
    page.get_by_text("This data is stale").wait_for()
    far.start()
    expect(page.locator("#health")).to_have_text(WORKS)
    far.put("after", "the restart")
    page.get_by_role("link", name="after").wait_for()
    assert page.evaluate("window.mark") == 1


LOGIN = """server {{ listen 127.0.0.1:{{port}}; default_type text/html;
  location / {{ if (-f {{directory}}/ended) {{ return {response}; }} proxy_pass http://{member}; }}
  location = /login {{ return 200 "<form>Sign in</form>"; }} }}"""


@pytest.mark.parametrize("response", ["302 /login", '401 "Sign in"'], ids=["redirect", "refusal"])
def test_the_login_of_a_proxy_ends(response, member, start_proxy, browser):
    """The page offers the login of the proxy, and continues after it."""
    browser.expects("Failed to load resource")
    # As with most proxies, the open stream continues, and only new requests need a login.
    proxy = start_proxy(LOGIN.format(response=response, member=member.endpoint))
    page = browser.open(f"http://127.0.0.1:{proxy.port}/", "locks")
    ended = pathlib.Path(proxy.directory.name, "ended")
    ended.touch()
    again = page.locator("#trouble").get_by_role("button", name="Log in again")
    expect(again).to_be_visible()
    expect(page.locator("#health")).to_have_text(re.compile("^logged out"))
    expect(page.locator("body")).not_to_contain_text("is not responding")
    # The user logs in, in another tab.
    ended.unlink()
    expect(page.locator("#trouble")).to_be_hidden()
    ended.touch()
    page.context.unroute_all()
    again.click()
    expect(page.locator("body")).to_have_text("Sign in")


SECRET = "pass-word-4711"


def test_secrets_are_not_in_lists(cluster, browser):
    """Lists only contain the size of payloads, settings, results and values."""
    cluster.put("secret/key", SECRET)
    cluster.call("configs:publish", key="secret/settings", content=SECRET)
    job = cluster.call("queues:enqueue", queue="secret", jobs=[{"payload": SECRET}])["jobs"][0]["id"]
    attempt = cluster.call("idempotency:begin", key="secret/request")["granted"]["attempt"]
    cluster.call("idempotency:complete", key="secret/request", attempt=attempt, result={"body": SECRET})
    cluster.call("idempotency:once", key="name=secret", result={"body": SECRET})
    context = browser.context()
    responses = []
    context.on("response", lambda response: "/v1/" in response.url and responses.append(response))
    page = browser.open(cluster.url, "events", context)
    cluster.put("secret/key", f"{SECRET}!")
    cluster.call("configs:publish", key="secret/settings", content=f"{SECRET}!")
    page.locator("#events").get_by_text("secret/settings").first.wait_for()
    page.locator("#events").get_by_text("secret/key").first.wait_for()
    assert SECRET not in page.content()
    for fragment in ("now", "work", "data?prefix=secret", "data?part=settings", details_url("work", "queue", "secret")):
        page.goto(f"{cluster.url}#{fragment}")
        page.locator("#list > div > div").wait_for()
        assert SECRET not in page.content()
    page.locator("#search").fill("secret")
    page.locator("#found a").first.wait_for()
    assert SECRET not in page.content()
    page.locator("#search").press("Escape")
    lists = [response for response in responses if not response.url.endswith(":get")]
    assert not [response.url for response in lists if SECRET in response.text()]
    page.goto(f"{cluster.url}#{details_url('work', 'job', job)}")
    expect(page.locator("#open code")).to_have_text(SECRET)
