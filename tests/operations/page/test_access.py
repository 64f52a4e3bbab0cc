"""Who may do what: logging in, what is hidden, users and roles, namespaces."""

import base64
import re
import subprocess

import pytest
from playwright.sync_api import expect

from launch import TENURE, environment, until
from members import HOUR, ApiError, Member
from test_actions import details_url
from test_views import found_by_axe

ROOT, ANN, BOB = ("root", "root's pass"), ("ann", "ann's pass"), ("bob", "bob's pass")


def guard(member):
    """Adds users as in a small company: Ann may see locks and keys of the shop, and Bob has his own namespace."""
    member.call("users:add", name=ROOT[0], password=ROOT[1], roles=["root"])
    member.call("namespaces:create", name="team-b")
    shop = [{"kind": "locks", "prefix": "shop/", "read": True}]
    # Two ranges in etcd's form. Together they cover all keys.
    for key, end in ((b"\0", b"m"), (b"m", b"\0")):
        names = {"key": base64.b64encode(key).decode(), "range_end": base64.b64encode(end).decode()}
        shop.append({"kind": "keys", "read": True, "write": True, **names})
    member.call("roles:add", name="shop", permissions=shop)
    member.call(
        "roles:add",
        name="team-b",
        permissions=[{"kind": "all", "namespace": "team-b", "read": True, "write": True, "manage": True}],
    )
    member.call("users:add", name=ANN[0], password=ANN[1], roles=["shop"])
    member.call("users:add", name=BOB[0], password=BOB[1], roles=["team-b"])
    member.call("access:enable")
    member.log_in(*ROOT)
    return member


@pytest.fixture(scope="module")
def guarded():
    """A member with users and some locks."""
    with Member(label="vault") as member:
        guard(member)
        session = member.call("sessions:create", ttl_ms=HOUR, name="web-1")["id"]
        for name in ("shop/order", "bank/transfer"):
            member.call("locks:acquire", name=name, session=session)
        member.put("shop/key", "secret")
        yield member


def enter(page, user, password):
    """Fills in the login form and submits it."""
    page.get_by_label("Name", exact=True).fill(user)
    page.get_by_label("Password").fill(password)
    page.keyboard.press("Enter")


def opened(browser, url, fragment="", credentials=ANN, context=None):
    """Opens a page and logs in."""
    page = (context or browser.context()).new_page()
    page.goto(f"{url}#{fragment}")
    enter(page, *credentials)
    expect(page.locator("#login")).to_have_count(0)
    page.locator("#list > div > div").locator("visible=true").first.wait_for()
    return page


def test_the_requested_view_opens_after_login(guarded, browser, shot):
    page = browser.context().new_page()
    page.goto(f"{guarded.url}#{details_url('locks', 'lock', 'shop/order')}")
    expect(page.get_by_role("dialog")).to_contain_text("Log in")
    shot(page, "login")
    assert found_by_axe(page) == []
    enter(page, *ANN)
    expect(page.locator("#open h2").first).to_have_text("shop/order")
    expect(page.locator("#locks")).to_contain_text("shop/order")
    expect(page.locator("#health")).to_have_text(re.compile("healthy|warning|degraded"))
    expect(page.locator("#who")).to_contain_text("ann")
    shot(page, "logged-in")
    page.reload()
    expect(page.locator("#open h2").first).to_have_text("shop/order")


def test_a_login_that_is_refused_says_why(guarded, browser):
    browser.expects("401")
    browser.expects("429")
    page = browser.context().new_page()
    page.goto(f"{guarded.url}#locks")
    enter(page, ANN[0], "wrong")
    alert = page.get_by_role("dialog").get_by_role("alert")
    expect(alert).to_have_text("Wrong user name or password.")
    busy = '{"code": "RATE_LIMITED", "title": "Too many requests", "detail": "later", "retry_after_ms": "1000"}'
    page.route("**/access:login", lambda route: route.fulfill(status=429, headers={"retry-after": "1"}, body=busy))
    enter(page, *ANN)
    expect(alert).to_have_text("Too many logins at the same time. Try again in 1 s.")
    page.unroute("**/access:login")
    button = page.get_by_role("dialog").get_by_role("button")
    expect(button).to_be_enabled()
    page.keyboard.press("Escape")
    expect(page.get_by_role("dialog")).to_be_visible()
    button.click()
    expect(page.locator("#locks")).to_contain_text("shop/order")


def takes(member, token):
    """Whether the member still accepts a token."""
    own, member.token = member.token, token
    try:
        return member.get("access")["user"]
    except ApiError:
        return False
    finally:
        member.token = own


def test_all_tabs_share_a_login_and_let_go_of_it(guarded, browser):
    """The token is only sent in headers, and nothing of it remains after the logout."""
    context = browser.context()
    urls = []
    context.on("request", lambda request: urls.append(request.url))
    first = opened(browser, guarded.url, "locks", context=context)
    token = first.evaluate("Object.values(sessionStorage).join()")
    second = browser.open(guarded.url, "data", context)
    expect(second.locator("#keys")).to_contain_text("shop/key")
    first.get_by_role("button", name="Log out").click()
    for page in (first, second):
        expect(page.locator("#login")).to_be_visible()
        assert "shop/" not in page.locator("main").inner_text()
        assert page.evaluate("[sessionStorage.length, localStorage.length, document.cookie]") == [0, 0, ""]
    secret = token.split('"token":"')[1].split('"')[0]
    until(lambda: not takes(guarded, secret), "a copy of the token to end, too")
    enter(second, *ANN)
    expect(first.locator("#locks")).to_contain_text("shop/order")
    assert not [url for url in urls if secret[:20] in url]


def test_a_login_that_ends_loses_nothing_that_was_typed(guarded, browser):
    browser.expects("401")
    page = opened(browser, guarded.url, details_url("data", "key", "shop/key"))
    page.get_by_role("button", name="Edit").click()
    page.locator("#field-text").fill("typed before")
    guarded.call("users:set-password", name=ANN[0], password="another pass")
    expect(page.locator("#login")).to_contain_text("Your login has expired")
    guarded.call("users:set-password", name=ANN[0], password=ANN[1])
    expect(page.get_by_label("Name", exact=True)).to_have_value("ann")
    enter(page, *ANN)
    expect(page.locator("#login")).to_have_count(0)
    page.get_by_role("button", name="Save").click()
    expect(page.get_by_role("dialog")).to_have_count(0)
    assert guarded.call("kv:get", key="shop/key")["record"]["value"] == "typed before"


def test_what_may_not_be_seen_is_not_empty(guarded, browser, shot):
    browser.expects("403")
    page = opened(browser, guarded.url, "locks?prefix=bank/")
    listing = page.locator("#list")
    expect(listing).to_contain_text("Your roles do not let you see locks that begin with bank/. Ask an administrator")
    expect(listing).to_contain_text(re.compile(r"tenure role grant ROLE read locks --endpoints \S+ --prefix bank/"))
    for fragment, text, nothing in (
        ("locks", "only some locks: names that begin with shop/", "No lock is held"),
        ("work", "do not let you see queues", "No queues yet"),
        ("work?part=records", "do not let you see idempotency records", "No records"),
        ("data", "shop/key", "Your roles"),
        ("data?part=settings", "do not let you see settings", "No settings yet"),
        ("services", "do not let you see services", "No services are registered"),
        ("cluster", "do not let you see other users' sessions", "No client has"),
        ("events", "Only changes that you have permission to see are shown", "something else"),
        ("now", "No problems found in what you can see.", "This cluster is empty"),
        ("cluster?part=users", "You are ann, with the role shop", "No users yet"),
    ):
        page.goto(f"{guarded.url}#{fragment}")
        expect(listing).to_contain_text(text)
        expect(listing).not_to_contain_text(nothing)
        shot(page, f"hidden-{fragment.replace('?', '-')}")
    page.goto(f"{guarded.url}#{details_url('locks', 'lock', 'bank/transfer')}")
    expect(page.locator("#open")).to_contain_text("user ann needs the permission read locks for bank/transfer")
    expect(page.locator("#open")).to_contain_text("--name bank/transfer")
    page.locator("#search").fill("transfer")
    expect(page.locator("#found")).to_contain_text("No match in what you can see.")
    page.keyboard.press("Escape")
    page.goto(f"{guarded.url}#{details_url('locks', 'lock', 'shop/order')}")
    button = page.get_by_role("button", name="Force release")
    expect(button).to_have_attribute("aria-disabled", "true")
    button.click(force=True)
    expect(page.get_by_role("dialog")).to_contain_text("tenure role grant ROLE manage locks")
    assert found_by_axe(page) == []


def test_a_user_without_permissions_does_not_see_all_is_well(guarded, browser):
    guarded.call("users:add", name="new", password="new", roles=[])
    page = opened(browser, guarded.url, "now", ("new", "new"))
    expect(page.locator("#headline")).to_have_text("Your roles do not let you check for problems.")
    page.goto(f"{guarded.url}#cluster")
    # The member does not report the number of keys to this user, and the page must not show 0
    # instead.
    expect(page.locator("#list")).to_contain_text("This member")
    expect(page.locator("#list")).not_to_contain_text("Keys")


def test_a_team_is_in_its_own_namespace(guarded, browser):
    """A user with permissions in only one namespace is sent there. The address and all calls include it."""
    guarded.call(
        "locks:acquire",
        name="deploy",
        namespace="team-b",
        session=guarded.call("sessions:create", ttl_ms=HOUR, name="b", namespace="team-b")["id"],
    )
    page = opened(browser, guarded.url, "locks", BOB)
    expect(page.locator("#locks")).to_contain_text("deploy")
    assert "?namespace=team-b#locks" in page.url
    page.locator("#locks").get_by_role("link", name="deploy").click()
    page.get_by_role("button", name="Force release").click()
    expect(page.get_by_role("dialog")).to_contain_text("vault, team-b")
    expect(page.get_by_role("dialog").locator(".shell")).to_contain_text("--namespace team-b")
    page.locator("#field-reason").fill("it hangs")
    page.locator("dialog button[type=submit]").click()
    expect(page.locator("#open")).to_contain_text("This lock is free.")
    assert guarded.call("locks:get", name="shop/order")["lock"]["holders"]
    root = opened(browser, *page.url.split("#"), ROOT, browser.context())
    expect(root.locator("#open")).to_contain_text("This lock is free.")
    root.get_by_label("Namespace", exact=True).select_option("default")
    expect(root.locator("#locks")).to_contain_text("bank/transfer")
    assert "namespace" not in root.url


@pytest.mark.parametrize(
    "appearance", [{"color_scheme": "dark"}, {"viewport": {"width": 390, "height": 844}, "is_mobile": True}]
)
def test_the_login_is_accessible(appearance, guarded, browser, shot):
    page = browser.context(**appearance).new_page()
    page.goto(guarded.url)
    expect(page.locator("#login")).to_be_visible()
    shot(page, f"login-{next(iter(appearance))}")
    assert found_by_axe(page) == []
    fields = page.locator("#login input").evaluate_all("all => all.map(one => [one.autocomplete, one.type])")
    assert fields == [["username", "text"], ["current-password", "password"]]
    enter(page, *ANN)
    expect(page.locator("#headline")).to_be_visible()
    shot(page, f"in-{next(iter(appearance))}")
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


def test_a_login_is_renewed_while_the_page_is_open(guarded, browser):
    """The page believes that its first token is about to expire."""
    context, first = browser.context(), {}

    def shorten(route):
        response = route.fetch()
        first.update(response.json())
        route.fulfill(response=response, json={**first, "ttl_ms": "300"})

    context.route("**/v1/access:login", shorten, times=1)
    page = opened(browser, guarded.url, "locks", context=context)
    assert first["ttl_ms"] == str(HOUR)

    def is_renewed(response):
        token = response.request.headers.get("authorization")
        return "/v1/locks" in response.url and token not in (None, f"Bearer {first['token']}")

    assert page.wait_for_event("response", is_renewed).ok
    assert first["token"] not in page.evaluate("Object.values(sessionStorage).join()")
    assert page.locator("#login").count() == 0


# ---- Users, roles, namespaces ----


def ask(page, button, **fields):
    """Fills in and submits a dialog of the page. Returns the command that it shows."""
    page.get_by_role("button", name=button, exact=True).first.click()
    dialog = page.locator("dialog")
    for field, value in fields.items():
        control = dialog.locator(f"#field-{field}")
        if control.evaluate("one => one.tagName") == "SELECT":
            control.select_option(value)
        else:
            control.fill(value)
    line = dialog.locator(".shell").inner_text()
    dialog.locator("button[type=submit]").click()
    expect(dialog).to_have_count(0)
    return re.sub(r" --endpoints \S+", "", line)


def test_users_are_switched_on_with_the_page(member, browser, shot):
    """All steps from a member without users to access control, each with its command."""
    browser.expects("401")
    # The problem counts in the navigation may still query the namespace that was just deleted.
    browser.expects("404")
    page = browser.open(member.url, "cluster?part=users")
    listing = page.locator("#list")
    expect(listing).to_contain_text("Access control is off")
    line = ask(page, "Add user", password=ROOT[1], role="root")
    assert "tenure user add --role root root" in line
    expect(page.locator("#users")).to_contain_text("root")
    assert "tenure access enable --observe" in ask(page, "Only observe")
    member.get("locks")
    page.reload()
    expect(page.locator("#would-refuse")).to_contain_text("not logged in")
    assert "tenure role add shop" in ask(page, "Add role", name="shop")
    page.locator("#roles").get_by_role("link", name="shop").click()
    line = ask(page, "Add permission", verbs="read,write", kind="keys", prefix="shop/")
    assert "tenure role grant --prefix shop/ shop read,write keys" in line
    expect(page.locator("#permissions")).to_contain_text("names that begin with shop/")
    ask(page, "Add user", name=ANN[0], password=ANN[1], role="")
    page.locator("#users").get_by_role("link", name="ann").click()
    assert "tenure user grant ann shop" in ask(page, "Add to role", role="shop")
    expect(page.locator("#open")).to_contain_text("This user has the role shop")
    assert "tenure namespace create --max-jobs 5 team-a" in ask(page, "Create namespace", name="team-a", jobs="5")
    expect(page.get_by_label("Namespace", exact=True)).to_be_visible()
    shot(page, "users", full_page=True)
    assert found_by_axe(page) == []
    page.get_by_role("button", name="Turn on access control").click()
    page.locator("dialog button[type=submit]").click()
    expect(page.locator("#login")).to_be_visible()
    enter(page, *ROOT)
    expect(listing).to_contain_text("Access control is on.")
    expect(page.locator("#open")).to_contain_text("This user has the role shop")
    # Another user disables access control while the login dialog is open.
    member.log_in(*ROOT)
    page.get_by_role("button", name="Log out").click()
    expect(page.locator("#login")).to_be_visible()
    member.call("access:disable")
    expect(page.locator("#login")).to_have_count(0)
    expect(listing).to_contain_text("Access control is off")


def test_every_member_knows_how_long_a_lease_lives(cluster, person):
    cluster.hold("leased")
    for member in cluster.members:
        page = person.at(member.url, "locks?prefix=leased&kind=lock&name=leased")
        expect(page.locator("#open")).to_contain_text(" left")
        expect(page.locator("#locks tbody")).to_contain_text(" left")


class SecuredMember(Member):
    def is_ready(self):
        return "serving on" in self.log()


def test_a_browser_with_the_certificate_of_the_manual_needs_no_login(browser, tmp_path, shot):
    with SecuredMember("--auto-tls", "--client-cert-auth") as member:
        origin = f"https://{member.endpoint}"
        script = f"""
            "$0" certs client admin --data-dir {member.data}
            export TENURE_ENDPOINTS={origin} TENURE_CACERT=ca.crt TENURE_CERT=admin.crt TENURE_CERT_KEY=admin.key
            "$0" user add root --no-password
            "$0" user add admin --no-password --role root
            "$0" access enable
            "$0" put greeting hello
            openssl pkcs12 -export -in admin.crt -inkey admin.key -out admin.p12 -passout pass:secret"""
        subprocess.run(["sh", "-ec", script, TENURE], cwd=tmp_path, env=environment(), check=True)
        browser.expects("401")
        refusal = browser.context(ignore_https_errors=True).new_page().goto(origin)
        assert "tenure certs client" in refusal.text()
        certificate = {"origin": origin, "pfxPath": tmp_path / "admin.p12", "passphrase": "secret"}
        context = browser.context(ignore_https_errors=True, client_certificates=[certificate])
        page = browser.open(origin, "data", context)
        expect(page.locator("main")).to_contain_text("greeting")
        shot(page, "certificate")
        page.close()
