"""The tour in a browser: below the page of a member, and from `tenure tour --serve`."""

import contextlib
import pathlib
import subprocess

from playwright.sync_api import expect

from launch import TENURE, environment
from proxy import below
from test_views import found_by_axe

CHAPTERS = pathlib.Path(__file__).parents[3] / "docs/tour"
STORY = "Two people edit one page"
# Finds the labels in a page's diagrams that overlap an arrow or another label, or extend beyond
# their diagram.
COVERED = """() => [...document.querySelectorAll("svg")].flatMap(picture => {
  const all = [...picture.querySelectorAll("text, path:not(.halo)")].map(part => [part, part.getBBox()]);
  const touch = (a, b) => a.x < b.x + b.width && b.x < a.x + a.width && a.y < b.y + b.height && b.y < a.y + a.height;
  const isCovered = ([part, box]) =>
    box.x + box.width > picture.viewBox.baseVal.width || all.some(([other, its]) => other !== part && touch(box, its));
  return all.filter(([part]) => part.tagName === "text").filter(isCovered).map(([part]) => part.textContent);
})"""


@contextlib.contextmanager
def served():
    with subprocess.Popen([TENURE, "tour", "--serve"], stdout=subprocess.PIPE, text=True, env=environment()) as tour:
        try:
            yield tour.stdout.readline().split()[-1]
        finally:
            tour.terminate()


def is_sound(page):
    return found_by_axe(page) == [] and page.evaluate("document.documentElement.scrollWidth <= innerWidth")


def runs_a_story(page, url, shot, name, command):
    requests = []
    page.on("request", lambda request: requests.append(request))
    page.goto(url)
    expect(page.locator("h2").first).to_have_text("Idempotency keys")
    assert is_sound(page), found_by_axe(page)
    shot(page, f"tour-{name}", full_page=True)
    page.get_by_role("link", name=STORY).click()
    expect(page.locator("#rule")).to_contain_text(f"{command} put wiki/home")
    expect(page.locator("#rule h3").last).to_have_text("In Python")
    expect(page.locator(".act .state.wrong")).to_have_text("Ann's sentence is gone, and neither of them noticed.")
    expect(page.locator("figure").nth(1)).to_contain_text("✓ protected: version 1 is stale")
    assert is_sound(page), found_by_axe(page)
    shot(page, f"tour-story-{name}", full_page=True)
    assert [request.url for request in requests if not request.url.startswith(url)] == []
    assert [request.url for request in requests if request.method != "GET"] == [f"{url}wiki-page"]


def test_a_member_runs_a_story_behind_a_proxy(member, start_proxy, browser, shot):
    url = f"http://127.0.0.1:{start_proxy(below(member)).port}/ops/tenure/tour/"
    runs_a_story(browser.context(viewport={"width": 1440, "height": 900}).new_page(), url, shot, "wide", "tenure")


def test_the_tour_runs_a_story_on_a_dark_phone(browser, shot):
    page = browser.context(viewport={"width": 390, "height": 844}, color_scheme="dark").new_page()
    with served() as url:
        runs_a_story(page, url, shot, "phone", "tenure --endpoints 127.0.0.1:2379")


def test_an_address_starts_nothing_and_the_lanes_grow_step_by_step(member, browser):
    page = browser.context(reduced_motion="no-preference").new_page()
    # Replace `setTimeout`, so that the tour advances to its next step only when the test lets it.
    page.add_init_script("window.pauses = []; window.setTimeout = next => pauses.push(next)")
    page.goto(f"{member.url}tour#wiki-page")
    expect(page.locator("h1")).to_have_text(STORY)
    page.get_by_role("button", name="Run the story").click()
    for steps in (1, 2):
        expect(page.locator("[data-step]")).to_have_count(steps)
        page.evaluate("pauses.pop()()")
    expect(page.locator("[data-step]")).to_have_count(3)
    expect(page.locator("#rule")).to_have_count(0)
    page.get_by_role("button", name="Skip to the end").click()
    page.evaluate("pauses.pop()()")
    expect(page.locator("#rule")).to_contain_text(f"tenure --endpoints {member.endpoint} put wiki/home")


def test_a_stranger_gets_the_rule_and_the_command_for_the_tour(member, start_proxy, browser):
    browser.expects("403")
    proxy = start_proxy(below(member, more="proxy_set_header X-Forwarded-For 10.0.0.9;"))
    page = browser.context().new_page()
    page.goto(f"http://127.0.0.1:{proxy.port}/ops/tenure/tour/")
    page.get_by_role("link", name=STORY).click()
    expect(page.locator(".refusal code")).to_have_text("tenure tour --serve")
    expect(page.locator("#rule")).to_contain_text("Save only over the version that you have read.")


def test_the_quiz_asks_the_questions_of_the_terminal_on_a_phone(browser, shot):
    page = browser.context(viewport={"width": 390, "height": 844}).new_page()
    with served() as url:
        page.goto(url)
        page.get_by_role("link", name="Test yourself").click()

        questions, right = [], 0
        for number in range(1, 11):
            expect(page.get_by_text(f"Question {number} of 10")).to_be_visible()
            questions.append(page.locator("h1").inner_text())
            page.locator(".choices button").first.click()
            right += page.locator(".choices + div > .state").inner_text() == "Right."
            expect(page.get_by_role("button", name="Run the experiment")).to_be_visible()

            if number == 1:
                page.get_by_role("button", name="Run the experiment").click()
                expect(page.locator("#rule")).to_be_visible()
                assert set(page.locator("figure").evaluate_all("all => all.map(one => one.scrollLeft)")) == {0}
                assert is_sound(page), found_by_axe(page)
                shot(page, "quiz-answer", full_page=True)
            page.get_by_role("button", name="Next question" if number < 10 else "Show my score").click()

        expect(page.locator("h1")).to_have_text(f"{right} of 10 were right.")
        expect(page.locator(".missed li")).to_have_count(10 - right)
        assert is_sound(page), found_by_axe(page)
        shot(page, "quiz-score", full_page=True)

    # The terminal runs a story after each answer, so only its first question is compared.
    command = [TENURE, "tour", "--quiz"]
    terminal = subprocess.run(command, input="", capture_output=True, text=True, check=True, env=environment())
    assert questions[0] in " ".join(terminal.stdout.split())
    assert len(set(questions)) == 10


def test_nothing_covers_a_word_in_any_picture(browser):
    page = browser.context().new_page()
    page.set_content("".join(file.read_text() for file in CHAPTERS.glob("*.svg")))
    assert page.locator("svg").count() > 50
    assert page.evaluate(COVERED) == []
