import uuid

from django.db import models


class Seller(models.Model):
    # Job keys use this instead of the id, which a restored database would give to another seller.
    reference = models.UUIDField(default=uuid.uuid4, unique=True)
    email = models.EmailField()
    account = models.CharField(max_length=34)
    # What we owe the seller, in cents: the sum of the seller's entries.
    balance = models.PositiveBigIntegerField(default=0)


class Entry(models.Model):
    """A line of the ledger. Its reference is unique, so nothing can be entered twice."""

    reference = models.CharField(max_length=100, unique=True)
    seller = models.ForeignKey(Seller, models.PROTECT)
    cents = models.BigIntegerField()


class Order(models.Model):
    id = models.CharField(max_length=64, primary_key=True)
    seller = models.ForeignKey(Seller, models.PROTECT)
    cents = models.PositiveBigIntegerField()


class Run(models.Model):
    """The payouts of one night."""

    day = models.DateField(primary_key=True)
    is_reported = models.BooleanField(default=False)


class Payout(models.Model):
    class State(models.TextChoices):
        OPEN = "open"
        PAID = "paid"
        REFUNDED = "refunded"

    # This is also the key of the payout's job.
    key = models.CharField(max_length=64, primary_key=True)
    run = models.ForeignKey(Run, models.PROTECT)
    seller = models.ForeignKey(Seller, models.PROTECT)
    # A copy, so that every attempt sends the same request to the bank.
    account = models.CharField(max_length=34)
    cents = models.PositiveBigIntegerField()
    state = models.CharField(max_length=8, choices=State, default=State.OPEN)
    transfer_id = models.CharField(max_length=64, blank=True)
