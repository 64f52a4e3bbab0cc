"""Buttons do what the user meant, even if the list has changed, a response is lost, or a name is unusual."""

import re

from playwright.sync_api import expect

import traffic
from dialogs import close_dialog, closed, submit
from launch import until
from members import HOUR
from proxy import below
from test_actions import dead_jobs, details_url, enqueue, state_of

STRANGE = ["a//b", "a/../b", "a%2Fb", "a#b?c", "../up &name=b+c ", "-rf ключ/✈\n"]


# ---- Jobs ----


def test_only_what_the_filter_shows_is_deleted(cluster, person):
    """Exactly the jobs that the dialog counts are deleted. A job that dies meanwhile stays."""
    many = enqueue(cluster, "swept", *({"payload": "old", "ttl_ms": 1} for _ in range(60)))
    few = dead_jobs(cluster, "swept", *["no such mailbox"] * 12)
    until(lambda: cluster.call("queues:get", name="swept")["queue"]["dead"] == "72", "all to die")
    page = person.at(cluster.url, details_url("work", "queue", "swept") + "&tab=dead")
    page.get_by_label("Only reasons that contain").fill("no such mailbox")
    page.keyboard.press("Enter")
    page.get_by_role("button", name="Delete 12 jobs").click()
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text("Delete 12 dead jobs of swept?")
    (late,) = dead_jobs(cluster, "swept", "no such mailbox")
    page.get_by_text("13 job").first.wait_for()
    dialog.locator("#field-confirm").fill("another name")
    person.expects("400")
    submit(page)
    expect(dialog.get_by_role("alert")).to_contain_text("Nothing was changed.")
    assert cluster.call("queues:get", name="swept")["queue"]["dead"] == "73"
    dialog.locator("#field-confirm").fill("swept")
    submit(page)
    closed(page)
    left = {job["id"] for job in cluster.get("jobs", queue="swept", state="dead", limit=1_000)["jobs"]}
    assert left == {*many, late} and not left & set(few)


def test_a_button_that_is_redrawn_under_the_pointer_still_asks(cluster, person):
    """The queue changes between the press and the release of the button."""
    enqueue(cluster, "redrawn", {"payload": "1"})
    page = person.at(cluster.url, details_url("work", "queue", "redrawn") + "&tab=ready")
    page.get_by_role("button", name="Delete 1 job").hover()
    page.mouse.down()
    enqueue(cluster, "redrawn", {"payload": "2"})
    page.get_by_role("button", name="Delete all 2 jobs").wait_for()
    page.mouse.up()
    expect(page.get_by_role("dialog")).to_contain_text("Delete 2 ready jobs of redrawn?")
    assert cluster.call("queues:get", name="redrawn")["queue"]["ready"] == "2"


def test_the_buttons_of_a_queue_stay_about_the_same_jobs(cluster, person):
    """Another user retries the last dead job. The button must not switch to the jobs that are ready."""
    (job,) = dead_jobs(cluster, "turned", "broken")
    enqueue(cluster, "turned", {"payload": "a"})
    page = person.at(cluster.url, details_url("work", "queue", "turned"))
    button = page.get_by_role("button", name=re.compile("^Delete"))
    expect(button).to_have_text("Delete 1 job")
    cluster.call("queues:redrive", queue="turned", ids=[job])
    expect(page.locator("#open")).to_contain_text("No jobs are dead.")
    expect(button).to_have_count(0)


def sent(page, call):
    """The request ids of the calls that the page sends from now on."""
    ids = []
    page.on(
        "request",
        lambda request: request.url.endswith(f"/v1/{call}") and ids.append(request.headers["idempotency-key"]),
    )
    return ids


def test_fast_clicks_are_one_request(cluster, person):
    dead_jobs(cluster, "clicked", "broken", "broken")
    page = person.at(cluster.url, details_url("work", "queue", "clicked"))
    ids = sent(page, "queues:redrive")
    page.get_by_role("button", name="Retry all 2 jobs").click(click_count=5)
    page.get_by_role("dialog").locator("button[type=submit]").click(click_count=5, delay=1)
    closed(page)
    assert len(ids) == 1
    assert cluster.call("queues:get", name="clicked")["queue"]["ready"] == "2"
    # Repeat the test with scripted clicks, which have no pause between them.
    cluster.call("schedules:put", name="clicked", calendar="@yearly", queue="clicked-now", job={"payload": "a"})
    page.goto(f"{cluster.url}#{details_url('work', 'schedule', 'clicked')}")
    page.get_by_role("button", name="Run now").click()
    page.locator("dialog button[type=submit]").evaluate(
        "button => { for (let click = 0; click < 5; click += 1) button.click() }"
    )
    page.get_by_text("was enqueued").wait_for()
    assert cluster.call("queues:get", name="clicked-now")["queue"]["ready"] == "1"


def test_a_held_key_does_not_confirm_the_dialog(cluster, person):
    """Holding Enter opens the dialog, and its auto-repeat must not press the confirm button."""
    person.expects("404")  # The page may read the key once more after it is deleted.
    cluster.put("held/down", "value")
    page = person.at(cluster.url, details_url("data", "key", "held/down"))
    page.get_by_role("button", name="Delete", exact=True).focus()
    for _ in range(5):
        page.keyboard.down("Enter")
    page.keyboard.up("Enter")
    expect(page.get_by_role("dialog")).to_contain_text("Delete held/down?")
    assert cluster.call("kv:get", key="held/down")["record"]["value"] == "value"
    page.keyboard.press("Enter")
    closed(page)
    assert not cluster.get("kv", key="held/down", prefix="true")["records"]


def test_a_lost_response_is_retried(cluster, person):
    """The first response is lost. Trying again returns it, and the change happens only once."""
    person.expects("ERR_FAILED")
    cluster.call("pools:create", name="lost", capacity=1)
    page = person.at(cluster.url, details_url("data", "pool", "lost"))
    ids = sent(page, "pools:restock")

    def lose(route):
        route.fetch()
        route.abort()

    page.route("**/v1/pools:restock", lose, times=1)
    page.get_by_role("button", name="Add units").click()
    page.locator("#field-quantity").fill("5")
    submit(page)
    expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("It is safe to try again")
    expect(page.locator("#field-quantity")).to_be_disabled()
    # A rejected retry reveals nothing about the outcome of the first attempt.
    person.expects("503")
    busy = {"code": "NO_QUORUM", "detail": "the others are away", "outcome": "not_applied", "retryable": True}
    page.route("**/v1/pools:restock", lambda route: route.fulfill(status=503, json=busy), times=1)
    submit(page)
    expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("the others are away")
    submit(page)
    closed(page)
    assert len(ids) == 3 and len(set(ids)) == 1
    assert cluster.call("pools:get", name="lost")["pool"]["capacity"] == "6"


def test_a_lost_response_is_retried_in_another_dialog(cluster, person):
    """The user closes the dialog after the lost response, and opens it again. The change still happens only once."""
    person.expects("ERR_FAILED")
    cluster.call("pools:create", name="anew", capacity=1)
    page = person.at(cluster.url, details_url("data", "pool", "anew"))

    def lose(route):
        route.fetch()
        route.abort()

    def add():
        page.get_by_role("button", name="Add units").click()
        page.locator("#field-quantity").fill("5")
        submit(page)

    page.route("**/v1/pools:restock", lose, times=1)
    add()
    expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("It is safe to try again")
    # Escape closes the dialog, but not the details.
    page.keyboard.press("Escape")
    closed(page)
    add()
    expect(page.get_by_role("dialog").get_by_role("status")).to_contain_text("your earlier request had gone through")
    close_dialog(page)
    assert cluster.call("pools:get", name="anew")["pool"]["capacity"] == "6"

    add()
    closed(page)
    assert cluster.call("pools:get", name="anew")["pool"]["capacity"] == "11"


def test_two_people_decide_about_one_request(cluster, person, browser):
    """The second decision is refused, even if it differs from the first."""
    for first, second, state in (
        ("It was not done", "It was done", "released"),
        ("It was done", "It was not done", "completed"),
    ):
        traffic.unknown(cluster, f"two-{state}", "a scope")
        fragment = details_url("work", "once", f'["a scope","two-{state}"]')
        pages = [person.at(cluster.url, fragment), browser.open(cluster.url, fragment)]
        for page, button in zip(pages, (first, second), strict=True):
            page.locator("#open").get_by_role("button", name=button, exact=True).click()
        submit(pages[0])
        closed(pages[0])
        submit(pages[1])
        alert = pages[1].get_by_role("dialog").get_by_role("alert")
        expect(alert).to_have_text(f"Too late: two-{state} is now {state}. Nothing was changed.")
        assert cluster.call("idempotency:get", scope="a scope", key=f"two-{state}")["record"]["state"] == state


def test_a_text_is_not_lost_by_one_key(cluster, person):
    cluster.put("written", "before")
    page, text = edited(person, cluster, "written")
    page.keyboard.press("Escape")
    closed(page)
    page, text = edited(person, cluster, "written")
    text.fill("an hour of work")
    page.keyboard.press("Escape")
    expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("Your text is not saved.")
    expect(text).to_have_value("an hour of work")
    # Before a reload, the browser asks for a confirmation.
    dialogs = []
    page.once("dialog", lambda dialog: (dialogs.append(dialog.type), dialog.dismiss()))
    page.evaluate("setTimeout(() => location.reload())")
    until(lambda: page.evaluate("1") and dialogs, "the browser to ask for a confirmation")
    assert dialogs == ["beforeunload"]
    expect(text).to_have_value("an hour of work")
    page.keyboard.press("Escape")
    closed(page)


def test_a_dialog_that_is_closed_too_early(cluster, person):
    """The dialog opens again to show that the change was refused."""
    person.expects("412")
    cluster.put("early", "1")
    page = person.at(cluster.url, details_url("data", "key", "early"))
    page.get_by_role("button", name="Delete", exact=True).click()
    cluster.put("early", "2")
    held = []
    page.route("**/v1/kv:delete", held.append, times=1)
    submit(page)
    until(lambda: page.wait_for_timeout(10) or held, "the call")
    page.keyboard.press("Escape")
    closed(page)
    held[0].continue_()
    expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("Nothing was changed.")
    close_dialog(page)


def test_back_while_a_dialog_is_open(cluster, person):
    """The dialog still refers to the same object, and its response does not close the details of
    another."""
    for name in ("back/a", "back/b"):
        cluster.put(name, "value")
    page = person.at(cluster.url, details_url("data", "key", "back/a"))
    page.goto(f"{cluster.url}#{details_url('data', 'key', 'back/b')}")
    expect(page.locator("#open h2").first).to_have_text("back/b")
    page.get_by_role("button", name="Delete", exact=True).click()
    page.go_back()
    expect(page.locator("#open h2").first).to_have_text("back/a")
    expect(page.get_by_role("dialog")).to_contain_text("Delete back/b?")
    submit(page)
    closed(page)
    expect(page.locator("#open h2").first).to_have_text("back/a")
    keys = cluster.get("kv", key="back/", prefix="true", keys_only="true")["records"]
    assert [record["key"] for record in keys] == ["back/a"]


def test_a_newer_job_has_the_key(cluster, person):
    (old,) = enqueue(cluster, "keyed", {"payload": "old", "merge_key": "order-7"})
    job = cluster.call("queues:receive", queues=["keyed"], worker="w")["jobs"][0]
    cluster.call("queues:nack", id=old, token=job["token"], reason="broken", dead=True)
    (newer,) = enqueue(cluster, "keyed", {"payload": "new", "merge_key": "order-7"})
    assert newer != old
    page = person.at(cluster.url, details_url("work", "job", old))
    page.get_by_role("button", name="Retry", exact=True).click()
    submit(page)
    expect(page.get_by_role("dialog")).to_contain_text("a newer job has the same key")
    page.get_by_role("dialog").get_by_role("link", name=newer).click()
    closed(page)
    expect(page.locator("#open h2").first).to_have_text(newer)
    assert state_of(cluster, old) == "dead"


# ---- Late responses ----


def test_a_late_response_changes_nothing(cluster, browser):
    """The user opens lock A and then B, and the response for A arrives last."""
    cluster.hold("late/a", "web-a")
    second = cluster.hold("late/b", "web-b")
    page = browser.open(cluster.url, "locks?prefix=late/")
    held = []
    page.route(
        "**/v1/locks:get",
        lambda route: held.append(route) if "late/a" in route.request.post_data else route.continue_(),
    )
    page.locator("#locks").get_by_role("link", name="late/a").click()
    until(lambda: page.wait_for_timeout(10) or held, "the read of A")
    page.locator("#locks").get_by_role("link", name="late/b").click()
    page.locator("#open").get_by_text("Held by").wait_for()
    with page.expect_response(lambda response: "late/a" in (response.request.post_data or "")):
        held[0].continue_()
    expect(page.locator("#open")).to_contain_text("web-b")
    expect(page.locator("#open")).not_to_contain_text("web-a")
    page.get_by_role("button", name="Force release").click()
    page.locator("#field-reason").fill("it hangs")
    with page.expect_request("**/v1/locks:force-release") as request:
        submit(page)
    sent = request.value.post_data_json
    assert (sent["name"], sent["expected_token"]) == ("late/b", second["token"])
    assert cluster.call("locks:get", name="late/a")["lock"]["holders"]


# ---- Keys ----


def edited(person, cluster, key):
    """Opens the editor of a key. Returns the page and the text box."""
    page = person.at(cluster.url, details_url("data", "key", key))
    page.get_by_role("button", name="Edit", exact=True).click()
    return page, page.locator("#field-text")


def value(cluster, key):
    record = cluster.call("kv:get", key=key)["record"]
    return record.get("value", record.get("value_bytes"))


def test_strange_names_through_a_proxy(cluster, start_proxy, browser):
    """Keys with unusual names can be opened and edited, and no name is sent in a path."""
    paths = set()
    for key in STRANGE:
        cluster.put(f"strange/{key}", f"value of {key}")
    port = start_proxy(below(cluster.members[0])).port
    url = f"http://127.0.0.1:{port}/ops/tenure/"
    page = browser.open(url, "data?prefix=strange/")
    page.on("request", lambda request: paths.add(request.url.removeprefix(url).split("?")[0]))
    for key in STRANGE:
        page.locator("#keys a").get_by_text(f"strange/{key}", exact=True).click()
        page.get_by_text("Show value").click()
        expect(page.locator("#open pre").first).to_have_text(f"value of {key}")
        page.get_by_role("button", name="Edit", exact=True).click()
        page.locator("#field-text").fill(f"new value of {key}")
        submit(page)
        closed(page)
        assert value(cluster, f"strange/{key}") == f"new value of {key}"
    page.reload()
    expect(page.locator("#open h2").first).to_have_text(f"strange/{STRANGE[-1]}")
    assert all(re.fullmatch(r"(v1/[\w:-]+|ui/\w+/\w+\.\w+)?", path) for path in paths), paths
    assert cluster.call("kv:range", key="strange/", prefix=True, count_only=True)["count"] == str(len(STRANGE))


def test_the_session_of_a_key_stays(cluster, person):
    person.expects("404")  # The page reads the key once more after its session has ended.
    session = cluster.call("sessions:create", ttl_ms=HOUR, name="web-7")["id"]
    cluster.call("kv:put", key="with/session", value="old", session=session)
    page, text = edited(person, cluster, "with/session")
    text.fill("new")
    submit(page)
    closed(page)
    record = cluster.call("kv:get", key="with/session")["record"]
    assert (record["value"], record["session"]) == ("new", session)
    cluster.call("sessions:end", id=session)
    assert cluster.call("kv:range", key="with/session", prefix=True, count_only=True)["count"] == "0"


VALUES = [
    "248480010225057793",
    "✈",
    "one\r\ntwo\r\n",
    "one\r\ntwo\n",
    "  ",
    "zero\0byte",
    "-",
    "\ufeffmark",
    "it's $HOME `x` \\n !1 \x1b[31m \u202e\n",
]


def test_values_are_saved_byte_for_byte(cluster, person, shell):
    """Saves first with the command that the editor shows, and then with its button, which
    reports the command's change as a conflict and saves again."""
    person.expects("412")
    for at, text in enumerate(VALUES):
        key = f"values/{at}"
        cluster.put(key, text)
        page, _ = edited(person, cluster, key)
        shell(page.locator("dialog .shell").inner_text())
        assert value(cluster, key) == text
        submit(page)
        page.get_by_text("now at version 2").wait_for()
        submit(page)
        closed(page)
        assert value(cluster, key) == text
        assert cluster.call("kv:get", key=key)["record"]["version"] == "3"
    cluster.call("kv:put", key="values/bytes", value_bytes="/wD+")
    page, box = edited(person, cluster, "values/bytes")
    box.fill("AP8B")
    submit(page)
    closed(page)
    assert value(cluster, "values/bytes") == "AP8B"


def test_a_long_value_is_not_rendered_on_each_key_press(cluster, person):
    # 700 kB in few lines: Chromium needs seconds of processor time for any text box with 100,000.
    rest = ("a word " * 100 + "\n") * 1_000
    cluster.put("long", f"a line\n{rest}")
    page, text = edited(person, cluster, "long")
    text.press("End")
    text.press("!")
    expect(page.get_by_role("dialog").locator(".shell")).to_contain_text(re.compile("long - < FILE$"))
    page.get_by_role("dialog").get_by_role("button", name="Save").click()
    closed(page)
    assert value(cluster, "long").split("\n") == f"a line!\n{rest}".split("\n")


def test_a_queue_with_the_end_of_a_line_in_its_name(cluster, person):
    """The name cannot be typed to confirm the deletion, but the jobs can still be deleted."""
    enqueue(cluster, "mails\nold", {"payload": "1"})
    page = person.at(cluster.url, details_url("work", "queue", "mails\nold") + "&tab=ready")
    page.get_by_role("button", name="Delete 1 job").click()
    page.get_by_label("Queue name").fill("mailsold")
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()
    closed(page)
    assert cluster.call("queues:get", name="mails\nold")["queue"]["ready"] == "0"


def test_a_key_that_changes_while_it_is_edited(cluster, person):
    """The typed text is kept. Save first shows the difference, and then saves the text."""
    person.expects("412")
    person.expects("404")  # The page may read the key while it is deleted.
    cluster.put("edited", "theirs 0\ncommon")
    page, text = edited(person, cluster, "edited")
    text.fill("mine\ncommon")
    for at in range(1, 6):
        cluster.put("edited", f"theirs {at}\ncommon")
    submit(page)
    dialog = page.get_by_role("dialog")
    expect(dialog.get_by_role("alert")).to_contain_text("now at version 6")
    expect(dialog.locator(".removed")).to_have_text("- theirs 5\n")
    expect(dialog.locator(".added")).to_have_text("+ mine\n")
    expect(text).to_have_value("mine\ncommon")
    assert value(cluster, "edited") == "theirs 5\ncommon"
    cluster.call("kv:delete", key="edited")
    submit(page)
    expect(dialog.get_by_role("alert")).to_contain_text("The key has been deleted")
    submit(page)
    closed(page)
    assert value(cluster, "edited") == "mine\ncommon"


def test_a_key_that_ended_with_its_session_while_it_was_edited(cluster, person):
    """The edited text can still be saved after the key was deleted with its session."""
    person.expects("412")
    person.expects("410")
    person.expects("404")  # The page may read the key while it is deleted.
    session = cluster.call("sessions:create", ttl_ms=HOUR, name="short")["id"]
    cluster.call("kv:put", key="ended", value="before", session=session)
    page, text = edited(person, cluster, "ended")
    text.fill("mine")
    cluster.call("sessions:end", id=session)
    submit(page)
    alert = page.get_by_role("dialog").get_by_role("alert")
    expect(alert).to_contain_text("The key has been deleted")
    submit(page)
    expect(alert).to_contain_text("The key was deleted when its session ended")
    submit(page)
    closed(page)
    assert value(cluster, "ended") == "mine"


# ---- Commands ----

NAMES = ["x'; touch {file}; '", "$(touch {file}) `touch {file}`", "a\ntouch {file}\n", "-x=\\' ; touch {file} #"]


def test_a_copied_command_acts_on_this_lock_only(cluster, person, shell, tmp_path):
    other = cluster.hold("bystander")
    for name in NAMES:
        name = name.replace("{file}", str(tmp_path / "p"))
        cluster.hold(name)
        page = person.at(cluster.url, details_url("locks", "lock", name))
        page.context.grant_permissions(["clipboard-read", "clipboard-write"])
        page.get_by_role("button", name="Force release").click()
        page.locator("#field-reason").fill(f"it's '; touch {tmp_path}/p")
        page.locator("dialog .shell button").click()
        shell(page.evaluate("navigator.clipboard.readText()"))
        close_dialog(page)
        lock = cluster.call("locks:get", name=name)["lock"]
        assert not lock["holders"] and lock["events"][-1]["detail"] == f"it's '; touch {tmp_path}/p"
    assert not list(tmp_path.iterdir())
    assert cluster.call("locks:get", name="bystander")["lock"]["holders"][0]["token"] == other["token"]
