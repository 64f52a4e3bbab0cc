"""Every change to the database. Each function is one transaction, and is safe to repeat."""

import tenure
from django.conf import settings
from django.db import connection, transaction
from django.db.models import Count, F, Sum

from .models import Entry, Order, Payout, Run, Seller


@transaction.atomic
def place_order(order_id, seller, cents):
    """The order, the seller's credit and the job for the mail are stored together, or not at all."""
    _, is_new = Order.objects.get_or_create(id=order_id, seller=seller, cents=cents)
    if not is_new:
        return

    add_entry(f"order-{order_id}", seller.id, cents)

    # The job has no key, because an order's id may be issued again after a restore of the database.
    mail = {"to": seller.email, "subject": f"Order {order_id} has earned you {euros(cents)}"}
    tenure.add_to_outbox(connection, "mails", mail)


@transaction.atomic
def start_payouts(day):
    """Moves each seller's balance into a payout, and adds a job for it."""
    run, is_new = Run.objects.get_or_create(day=day)
    if not is_new:
        return

    for seller in Seller.objects.select_for_update().filter(balance__gt=0):
        # If a restored database starts this night again, the same key keeps the seller from being
        # paid twice.
        key = f"payout-{day}-seller-{seller.reference}"
        Payout.objects.create(key=key, run=run, seller=seller, account=seller.account, cents=seller.balance)
        add_entry(key, seller.id, -seller.balance)
        tenure.add_to_outbox(connection, "payouts", {"seller": seller.id}, key=key)


def book(payout, transfer_id):
    Payout.objects.filter(key=payout.key, state="open").update(state="paid", transfer_id=transfer_id)


@transaction.atomic
def refund(payout):
    """Returns the money to the seller's balance, so it is part of the next night's payout."""
    if Payout.objects.filter(key=payout.key, state="open").update(state="refunded"):
        add_entry(f"refund-of-{payout.key}", payout.seller_id, payout.cents)


@transaction.atomic
def send_report(day):
    if Run.objects.filter(day=day, is_reported=False).update(is_reported=True):
        mail = {"to": settings.FINANCE_ADDRESS, "subject": f"Payouts of {day}: {describe(totals(day))}"}
        # This key repeats on purpose: one report for each night.
        tenure.add_to_outbox(connection, "mails", mail, key=f"report-{day}")


def add_entry(reference, seller_id, cents):
    Entry.objects.create(reference=reference, seller_id=seller_id, cents=cents)
    Seller.objects.filter(id=seller_id).update(balance=F("balance") + cents)


def totals(day):
    """Counts and sums a night's payouts by state, in one query. Empty states are left out."""
    rows = Payout.objects.filter(run=day).values_list("state").annotate(Count("key"), Sum("cents"))
    return {state: {"count": count, "cents": cents} for state, count, cents in rows.order_by("state")}


def describe(totals):
    parts = [f"{total['count']} {state} ({euros(total['cents'])})" for state, total in totals.items()]
    return ", ".join(parts) or "none"


def euros(cents):
    return f"{cents / 100:,.2f} EUR"
