"""A stand-in for your payment provider, your mail server and your work.

Everything takes two seconds, so that you have time to kill a recipe in the middle.
"""

import time
from pathlib import Path


def _do(file: str, line: str) -> None:
    with open(file, "a", encoding="utf-8") as log:
        log.write(line + "\n")
    time.sleep(2)


def charge(order: str, key: str) -> str:
    """Charges once for each idempotency key, like most providers."""
    if not find_receipt(key):
        _do("charges.log", f"order {order} {key}")
    return f"receipt for order {order}"


class CardError(Exception):
    """The card was declined, so nothing was charged."""


def pay(order: str, key: str) -> str:
    """Like `charge`, but raises `CardError` for the order `declined`."""
    if order == "declined":
        raise CardError("Your card was declined.")
    return charge(order, key)


def find_receipt(key: str) -> str | None:
    """Looks up the charge that was made with this key."""
    log = Path("charges.log")
    for line in log.read_text("utf-8").splitlines() if log.exists() else []:
        order, _, charged_key = line.rpartition(" ")
        if charged_key == key:
            return f"receipt for {order}"
    return None


def send_mail(address: str) -> None:
    _do("mails.log", address)


def write_report(key: str) -> None:
    """Writes a report, which replaces an earlier one with the same key."""
    _do("reports.log", f"report {key}")


def compute_report(author: str) -> str:
    _do("reports.log", "report")
    return f"made by {author}"


def compute_price() -> int:
    _do("prices.log", "price")
    return 120


def do_a_step(leader: str) -> None:
    """A small step. The leader checks between the steps whether it still leads."""
    with open("leaders.log", "a", encoding="utf-8") as log:
        log.write(leader + "\n")
    time.sleep(0.1)
