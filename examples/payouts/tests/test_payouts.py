"""The application, with its worker in this process."""

import contextlib
import datetime
import os
import re
import subprocess
import sys
import threading
from unittest.mock import Mock
from urllib.request import urlopen

import pytest
import tenure
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction
from django.test import Client

from demo.system import ROOT, add_seller, until
from marketplace import jobs, ledger
from marketplace.models import Entry, Order, Payout, Run, Seller

web = Client(SERVER_NAME="localhost")
LARGE = 2500_00


def start_run():
    return tenure.job(tenure.schedule("nightly-payouts").run())


def start_payout(provider, cents=30_00, fault=None):
    """Starts a run that pays one seller. Returns its job, and the payout."""
    seller = add_seller(provider, 1, fault)
    ledger.place_order("48", seller, cents)

    run = start_run()
    return run, until("the payout exists", Payout.objects.first)


def finish(run):
    """Skips the run's snoozes, and returns its result."""
    until("the run has ended", lambda: not run.run_now() and run.status().state in ("done", "dead"))
    return run.result()


def report(provider):
    [subject] = until("the report is sent", lambda: provider.subjects("Payouts of"))
    return subject.partition(": ")[2]


def await_state(payout, state):
    job = tenure.job(queue="payouts", key=payout.key)

    def has_state():
        with contextlib.suppress(tenure.NotFoundError):
            return job.status().state == state

    until(f"the payout's job is {state}", has_state)
    return job


def assert_paid(provider):
    payout = Payout.objects.get()
    [transfer] = provider.transfers.values()
    assert (payout.state, payout.transfer_id, payout.cents) == ("paid", transfer.id, transfer.cents)
    assert payout.seller.balance == 0


def assert_refunded(provider):
    payout = Payout.objects.get()
    assert (payout.state, payout.seller.balance) == ("refunded", payout.cents)
    assert provider.transfers == {}


def test_a_repeated_order_is_credited_once(provider):
    add_seller(provider, 1)

    for _ in range(2):
        assert web.post("/orders", {"id": "48", "seller": 1, "cents": 30_00}).status_code == 201

    assert web.get("/sellers/1").json() == {"balance": 30_00, "entries": {"order-48": 30_00}}
    assert until("the mail is sent", lambda: provider.subjects("")) == ["Order 48 has earned you 30.00 EUR"]


def test_an_order_that_is_rolled_back_has_no_job(provider):
    seller = add_seller(provider, 1)

    with transaction.atomic():
        ledger.place_order("48", seller, 30_00)
        transaction.set_rollback(True)
    ledger.place_order("49", seller, 10_00)

    until("the second order's mail is sent", lambda: provider.subjects("Order 49"))
    assert Order.objects.get().id == "49"
    assert provider.subjects("Order 48") == []


def test_ids_that_a_restored_database_issues_again_get_their_own_jobs(provider):
    run, lost = start_payout(provider)
    finish(run)
    until("the order's mail is sent", lambda: provider.subjects("Order 48"))
    for model in (Payout, Run, Entry, Order, Seller):
        model.objects.all().delete()

    ledger.place_order("48", add_seller(provider, 1), 30_00)
    ledger.start_payouts(lost.run_id)

    until("the new seller is paid", lambda: "paid" in ledger.totals(lost.run_id))
    until("the new order's mail is sent", lambda: len(provider.subjects("Order 48")) == 2)
    assert len(provider.transfers) == 2


@pytest.mark.parametrize("step", ["start", "transfer", "report"])
def test_a_crash_pays_once_and_reports_once(provider, tenure_server, step):
    tenure_server.crash_step(step)

    run, _ = start_payout(provider)
    finish(run)

    assert_paid(provider)
    assert report(provider) == "1 paid (30.00 EUR)"


def test_a_declined_payout_is_refunded_once_and_paid_the_next_night(provider, tenure_server):
    tenure_server.crash_step("refund")
    run, payout = start_payout(provider, fault="closed")
    finish(run)
    job = await_state(payout, "dead")
    assert tenure.job(job.status().cleanup.id).result(wait=60) == "refunded"
    assert_refunded(provider)

    provider.faults.clear()
    tomorrow = payout.run_id + datetime.timedelta(days=1)
    ledger.start_payouts(tomorrow)

    until("the next payout has ended", lambda: "open" not in ledger.totals(tomorrow))
    assert ledger.totals(tomorrow) == {"paid": {"count": 1, "cents": 30_00}}
    assert Seller.objects.get().balance == 0


@pytest.mark.parametrize("fault", ["loses-responses", "late"])
def test_a_dead_payout_whose_money_has_moved_is_booked(provider, tenure_server, fault):
    tenure_server.crash_step("book")

    run, payout = start_payout(provider, fault=fault)
    finish(run)

    job = await_state(payout, "dead")
    assert tenure.job(job.status().cleanup.id).result(wait=60) == "booked"
    assert_paid(provider)


def test_a_payout_that_never_reached_the_bank_is_refunded(provider, monkeypatch):
    monkeypatch.setattr(settings, "TRANSFER_TIME_MAX", 0)

    run, _ = start_payout(provider, fault="loses-requests")
    finish(run)

    assert_refunded(provider)
    assert report(provider) == "1 refunded (30.00 EUR)"


def test_a_large_payout_waits_for_its_approval(provider):
    run, payout = start_payout(provider, LARGE)
    await_state(payout, "waiting")
    assert provider.transfers == {}
    assert web.get(f"/runs/{payout.run_id}").json() == {"open": {"count": 1, "cents": LARGE}}

    assert web.post(f"/payouts/{payout.key}/approve").status_code == 200
    assert web.post(f"/payouts/{payout.key}/refuse").status_code == 409
    finish(run)

    assert_paid(provider)
    requests = until("the approval is requested", lambda: provider.subjects("Please"))
    assert requests == [f"Please approve {payout.key} of 2,500.00 EUR"]


@pytest.mark.parametrize("end", ["refused", "timed out", "cancelled"])
def test_a_payout_without_an_approval_is_refunded(provider, tenure_server, end):
    run, payout = start_payout(provider, LARGE)
    job = await_state(payout, "waiting")

    if end == "refused":
        web.post(f"/payouts/{payout.key}/refuse")
    elif end == "timed out":
        tenure_server.skip_wait("payouts", "approval")
    else:
        job.cancel()
    finish(run)

    assert_refunded(provider)
    assert web.post(f"/payouts/{payout.key}/approve").status_code == 409


def test_an_unknown_request_for_approval_does_not_block_the_refund(provider, monkeypatch):
    monkeypatch.setattr(jobs, "ask_for_approval", Mock(side_effect=TimeoutError))

    run, _ = start_payout(provider, LARGE)
    finish(run)

    assert_refunded(provider)


def test_after_the_deadline_the_report_counts_the_open_payouts(provider, monkeypatch):
    run, payout = start_payout(provider, LARGE)
    await_state(payout, "waiting")
    until("the run snoozes", lambda: run.status().state == "snoozed")

    monkeypatch.setattr(settings, "REPORT_DEADLINE", 0)
    finish(run)

    assert report(provider) == "1 open (2,500.00 EUR)"


def test_a_second_run_on_the_same_day_adds_nothing(provider):
    run, payout = start_payout(provider)
    finish(run)
    ledger.place_order("49", payout.seller, 10_00)

    ledger.start_payouts(payout.run_id)
    report(provider)
    with transaction.atomic(), connection.cursor() as cursor:
        # The relay may not have deleted the first report's row yet.
        cursor.execute("delete from tenure_outbox")
        ledger.send_report(payout.run_id)
        assert cursor.execute("select * from tenure_outbox").fetchall() == []

    assert (Run.objects.count(), Payout.objects.count(), Seller.objects.get().balance) == (1, 1, 10_00)


def test_the_migrations_match_the_models(provider):
    call_command("makemigrations", check=True, dry_run=True)


def test_the_command_in_the_readme():
    assert "```sh\npython -m demo\n```" in (ROOT / "README.md").read_text()
    environment = {**os.environ, "PORT": "0"}
    command = [sys.executable, "-m", "demo"]

    with subprocess.Popen(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True) as demo:
        # This only ends a test that hangs.
        watchdog = threading.Timer(240, demo.terminate)
        watchdog.start()
        try:
            url = read_until(demo, r"curl -X POST (\S+)")
            urlopen(url, b"").close()
            subject = read_until(demo, r"mail to finance@example.org: Payouts of \S+ (.*)")
        finally:
            watchdog.cancel()
            demo.terminate()

    assert subject == "4 paid (2,645.00 EUR), 2 refunded (75.00 EUR)"


def read_until(demo, pattern):
    for line in demo.stdout:
        print(line, end="")
        if match := re.search(pattern, line):
            return match[1]
    pytest.fail(f"the demo has ended without printing `{pattern}`")
