"""The docstrings, and the programs in the guides, run as a reader would run them.

`test_docs_snippets.py` has the examples that are not whole programs.
"""

import inspect
import re
import sqlite3
import sys
import threading
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
from conftest import Programs
from pages import (
    CLEANUPS,
    DEPLOY,
    README,
    STEPS,
    TESTING,
    VERSIONING,
    WAITS,
    blocks,
    example,
    examples_in_tests,
    pages_that_need_tests,
    run_example,
    running,
)
from patience import SOON, until
from tenure import testing
from tenure._jobs.queues import JobOptions


def test_every_example_in_the_guides_has_a_test() -> None:
    pages = pages_that_need_tests()
    tested = examples_in_tests()

    untested = [(page, it) for page in pages for it in blocks(page) if (page, it) not in tested]

    assert untested == []


@pytest.fixture
def files(programs: Programs) -> None:
    """Saves the files of the guide to testing under the names that it gives them."""
    [shop] = blocks("README.md")
    texts = {
        "shop": shop,
        "test_shop": example(TESTING, "import shop"),
        "billing": example(TESTING, "def collect"),
        "test_billing": example(TESTING, "import billing"),
        "test_lock": example(TESTING, "class LockTest"),
    }
    for name, text in texts.items():
        (programs.directory / f"{name}.py").write_text(text)


BANK = """
import tenure

def find_transfer(attempt):
    return tenure.Done("t1")

def book(seller, transfer):
    print("book", seller, transfer)

def refund(seller, effect_key):
    print("refund", seller)
"""


def test_the_cleanup_books_or_refunds_each_payout(programs: Programs) -> None:
    (programs.directory / "bank.py").write_text(BANK)

    def pay(job: tenure.Job) -> None:
        def notify(step: tenure.Attempt) -> None:
            if job.key == "cy":
                raise TimeoutError

        def transfer(step: tenure.Attempt) -> None:
            raise TimeoutError if job.key == "ada" else tenure.Reject("the account is closed")

        job.step("notify", notify, on_unknown="retry")
        job.step("transfer", transfer, on_unknown="retry")

    with testing.serve() as server:
        client = server.client
        programs.environment["TENURE_ENDPOINTS"] = server.endpoint
        program = programs.start("-c", example(CLEANUPS, "def clean_up"))
        until(lambda: client.read("queues", {})["queues"], "the queue's setting")

        with running(client.worker("payouts", pay)):
            for seller in ("ada", "bob", "cy"):
                payout = client.enqueue("payouts", "", key=seller, max_attempts=1)
                with pytest.raises(tenure.JobFailedError):
                    payout.result(wait=SOON)

                cleanup = payout.status().cleanup
                assert cleanup
                client.job(cleanup.id).result(wait=SOON)

        program.terminate()
        output, _ = program.communicate(timeout=SOON)

    assert output == "book ada t1\nrefund bob\nrefund cy\n"


def test_the_second_run_of_the_clients_readme_charges_nothing(programs: Programs) -> None:
    once = example(README, "payment-1001")

    with testing.serve() as server:
        programs.environment["TENURE_ENDPOINTS"] = server.endpoint
        output = programs.run("-c", once + once)

    assert re.fullmatch(r"charging with key \w+\nreceipt\nreceipt\n", output), output


def test_the_setup_of_traces_exports_the_clients_spans(programs: Programs, name: str) -> None:
    setup = example(README, "TracerProvider")

    output = programs.run("-c", f"{setup}\nimport tenure\ntenure.enqueue('{name}', 'ada')")

    assert f'"name": "send {name}"' in output, output


UNISOLATED_TEST = """
import tenure

tenure.put("{key}", "on import")

def test_without_the_fixture():
    assert tenure.get("{key}").text == "on import"
"""


def test_the_conftest_isolates_imports_and_tests_without_the_fixture(
    programs: Programs, client: tenure.Client, name: str
) -> None:
    (programs.directory / "conftest.py").write_text(example(README, "whole_run"))
    (programs.directory / "test_app.py").write_text(UNISOLATED_TEST.format(key=name))

    output = programs.run("-m", "pytest", "test_app.py")

    assert "= 1 passed" in output, output
    assert client.get(name) is None


def test_the_cache_is_refreshed_unless_another_process_has_the_lock(programs: Programs) -> None:
    program = example(DEPLOY, "def refresh_cache")
    with testing.serve() as server:
        programs.environment["TENURE_ENDPOINTS"] = server.endpoint
        assert programs.run("-c", program) == "refreshed\n"
        with server.client.lock("cache/refresh", ttl=600):
            assert programs.run("-c", program) == ""


def test_the_cache_is_refreshed_during_an_outage(programs: Programs, reserved: str) -> None:
    program = example(DEPLOY, "def refresh_cache")
    programs.environment["TENURE_ENDPOINTS"] = reserved
    output, _ = programs.start("-c", program, role="impatient").communicate(timeout=SOON)
    assert output == "refreshed\n"


def test_the_tests_of_the_endpoint_and_the_worker_pass(programs: Programs, files: None) -> None:
    output = programs.run("-m", "pytest", "-p", "tenure.testing", "test_shop.py", "test_billing.py")
    assert "= 4 passed" in output, output


def test_unittest_needs_no_other_package(programs: Programs, files: None) -> None:
    main = "import sitecustomize, unittest; unittest.main('test_lock')"
    output = programs.run_bare("-c", main)
    assert "Ran 1 test" in output and output.endswith("OK\n"), output


def public_items() -> Iterator[tuple[str, Any]]:
    for module in (tenure, testing):
        for name in module.__all__:
            item = getattr(module, name)
            if inspect.isfunction(item) or inspect.isclass(item):
                yield name, item
            for member, value in inspect.getmembers(item) if inspect.isclass(item) else ():
                function = getattr(value, "fget", value)
                if inspect.isfunction(function) and not member.startswith("_"):
                    yield f"{name}.{member}", function
    yield "Client()", tenure.Client.__init__


def test_every_public_function_and_parameter_is_described() -> None:
    """Ruff's rules for docstrings skip private modules, which is where all of these are defined."""
    missing = []
    for name, item in public_items():
        text = item.__doc__ or ""
        if reference := re.search(r"See `(Client|Registry)\.(\w+)`", text):
            text = getattr(getattr(tenure, reference[1]), reference[2]).__doc__
        parameters = [] if inspect.isclass(item) else list(inspect.signature(item).parameters)
        if name == "enqueue":
            parameters += JobOptions.__annotations__
        is_method = not name.isidentifier()
        missing += [] if text else [name]
        for one in parameters[is_method:]:
            if not re.search(rf"`{one}`|^ *(\w+, )*{one}(, \w+)*: ", text, re.M):
                missing.append(f"{name}({one})")
    assert not missing, " ".join(missing)


def test_the_handlers_in_the_guide_to_waits_finish(monkeypatch: pytest.MonkeyPatch) -> None:
    done = Mock(return_value="done")
    paid = Mock(return_value="paid")
    shop = Mock(start_payment=done, cancel_or_confirm=paid, ship=done, send_survey=done)
    monkeypatch.setitem(sys.modules, "shop", shop)
    page = run_example(WAITS, "def fulfil")
    exec(example(WAITS, "def on_webhook"), page)
    exec(example(WAITS, "def follow_up"), page)
    exec(example(WAITS, "def trial"), page)
    exec(example(WAITS, "def test_a_trial_expires"), page)
    handlers = {"orders": page["fulfil"], "surveys": page["follow_up"], "trials": page["trial"]}

    with testing.serve() as server, running(tenure.worker(handlers)):
        # After a webhook that says "failed", the handler asks the provider.
        for status, lookups in [("paid", 0), ("failed", 1)]:
            order = tenure.enqueue("orders", "lamp", key=f"order-{status}")
            page["on_webhook"](f"order-{status}", status)
            assert order.result(wait=SOON) == "shipped"
            assert paid.call_count == lookups

        survey = tenure.enqueue("surveys", "ada")
        server.skip_wait("surveys", "pause")
        assert survey.result(wait=SOON) is None

        page["test_a_trial_expires"](server)


def test_the_long_loop_mails_each_member_once(monkeypatch: pytest.MonkeyPatch) -> None:
    members = list(range(1, 121))
    mailed: list[int] = []
    has_mailed_last = threading.Event()

    def send_news(member: int, news: str) -> None:
        mailed.append(member)
        if member == members[-1]:
            has_mailed_last.set()

    shop = Mock(send_news=send_news, members_after=lambda after, count: members[after:][:count])
    monkeypatch.setitem(sys.modules, "shop", shop)
    page = run_example(STEPS, "def announce")

    with testing.serve(), running(tenure.worker("announcements", page["announce"])):
        tenure.enqueue("announcements", {"news": "closed-on-monday", "after": 0})
        assert has_mailed_last.wait(SOON)

    assert mailed == members


def test_the_booking_survives_a_crash_after_its_commit(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    database = sqlite3.connect("shop.db")
    database.execute("CREATE TABLE bookings (id TEXT PRIMARY KEY, amount INTEGER)")
    page = run_example(STEPS, "import sqlite3")

    with testing.serve() as server, running(tenure.worker("bookings", page["book"])):
        server.crash_step("book")
        tenure.configure_queue("bookings", backoff_first=0, dead_blocks_group=True)
        tenure.enqueue("bookings", {"amount": 30}).result(wait=SOON)

    assert database.execute("SELECT amount FROM bookings").fetchall() == [(30,)]


def test_the_next_release_continues_old_bookings_and_checks_new_ones() -> None:
    hotel = {"take_deposit": Mock(), "send_text": Mock(), "charge": Mock()}
    old = run_example(VERSIONING, "send_text", datetime=datetime, **hotel)["book"]
    new = run_example(VERSIONING, "job.retire", datetime=datetime, **hotel)["book"]
    booking = {"arrival": (datetime.now(UTC) + timedelta(days=400)).isoformat()}

    with testing.serve() as server:
        with running(tenure.worker("bookings", old)):
            ada = tenure.enqueue("bookings", booking, key="ada")
            until(lambda: ada.status().state == "sleeping")

        with running(tenure.worker("bookings", new)):
            ada.run_now()
            ada.result(wait=SOON)

            bob = tenure.enqueue("bookings", booking, key="bob")
            until(lambda: bob.status().state == "waiting")
            bob.send("identity", "passport")
            server.skip_wait("bookings", "arrival")
            bob.result(wait=SOON)

    guests = {name: [call.args[0] for call in work.call_args_list] for name, work in hotel.items()}
    both = ["ada", "bob"]
    assert guests == {"take_deposit": both, "send_text": ["ada"], "charge": both}
