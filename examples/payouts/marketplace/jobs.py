"""The handlers: a nightly run, a payout for each seller, its cleanup, and mails."""

import logging
import math
from datetime import timedelta

import tenure
from django.conf import settings
from django.utils import timezone

from . import ledger, providers
from .models import Payout

log = logging.getLogger(__name__)

# The steps of a payout. Its cleanup asks about each of them.
ASK = "ask"
TRANSFER = "transfer"

# How long a queue remembers the key of a job, by default.
KEY_RETENTION = timedelta(days=7)


def run_payouts(job):
    """Fans out to one job for each seller, and sends a report when all of them have ended."""
    day = timezone.localdate(job.scheduled_at)
    deadline = job.scheduled_at + timedelta(seconds=settings.REPORT_DEADLINE)

    job.step("start", lambda _: ledger.start_payouts(day), on_unknown="retry", retry_for=math.inf)

    totals = ledger.totals(day)
    if "open" in totals and timezone.now() < deadline:
        log.info("payouts of %s so far: %s", day, ledger.describe(totals))
        raise tenure.Snooze(delay=5)

    job.step("report", lambda _: ledger.send_report(day), on_unknown="retry", retry_for=math.inf)
    return totals


def pay_out(job):
    """If this ends badly in any way, `clean_up` takes over."""
    payout = Payout.objects.get(key=job.key)

    if payout.cents >= settings.LARGE_PAYOUT:
        job.step(ASK, lambda _: ask_for_approval(payout), on_unknown="retry", retry_for=KEY_RETENTION)
        decision = job.wait("approval", timeout=settings.APPROVAL_TIMEOUT)
        if decision != "approved":
            raise tenure.Reject(f"the payout was {decision or 'not approved in time'}")

    transfer_id = job.step(
        TRANSFER,
        lambda step: providers.transfer(payout.account, payout.cents, step.effect_key),
        on_unknown="retry",
        fails_with=providers.Declined,
    )

    # This needs no step, because it comes last and is safe to repeat.
    ledger.book(payout, transfer_id)


def ask_for_approval(payout):
    """The mail is a separate job, so a mail service that is down uses none of the payout's attempts."""
    subject = f"Please approve {payout.key} of {ledger.euros(payout.cents)}"
    tenure.enqueue("mails", {"to": settings.FINANCE_ADDRESS, "subject": subject}, key=f"approve-{payout.key}")


def clean_up(job):
    """A payout that has failed may still have moved the money, so this asks before it refunds."""
    payout = Payout.objects.get(key=job.key)

    # The request for approval needs no undoing, because a late approval is refused.
    job.ended.ignore(ASK)
    transfer = job.ended.outcome(TRANSFER, settle=settle_transfer)

    if transfer.is_done:
        job.step("book", lambda _: ledger.book(payout, transfer.value), on_unknown="retry", retry_for=math.inf)
        result = "booked"
    else:
        job.step("refund", lambda _: ledger.refund(payout), on_unknown="retry", retry_for=math.inf)
        result = "refunded"

    log.info("cleanup: %s is %s (%s)", job.key, result, job.ended.cause)
    return result


def settle_transfer(attempt):
    if transfer_id := providers.find_transfer(attempt.effect_key):
        return tenure.Done(transfer_id)

    # The last request may still be on its way.
    return tenure.NotDone() if attempt.age > settings.TRANSFER_TIME_MAX else tenure.Undecided()


def send_mail(job):
    providers.send_mail(job.json(), job.effect_key)


HANDLERS = {"payout-runs": run_payouts, "payouts": pay_out, "payout-cleanups": clean_up, "mails": send_mail}


def configure():
    """A repeat changes nothing, so every worker calls this when it starts."""
    # Give up early, because a refunded payout is tried again the next night.
    tenure.configure_queue("payouts", max_attempts=5, cleanup="payout-cleanups")
    tenure.schedule("nightly-payouts").put("0 3 * * *", "payout-runs", time_zone=settings.TIME_ZONE)
