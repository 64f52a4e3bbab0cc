"""What both checkouts share: the payment provider, the mail server, and the customer's connection.

The providers append each request to the file LEDGER, which survives a kill. They take DELAY seconds
on average, and act in the middle of that time, so a kill can come before or after the effect.
"""

import os
import random
import sys
import time

LEDGER = os.open(os.environ["LEDGER"], os.O_WRONLY | os.O_APPEND)
DELAY = float(os.environ["DELAY"])


def call_provider(kind, order, key):
    if one_way := DELAY * random.uniform(0.25, 0.75):
        time.sleep(one_way)
    os.write(LEDGER, f"{kind} {order} {key} {time.monotonic()} {os.getpid()}\n".encode())
    if one_way:
        time.sleep(one_way)


def pay(order, key):
    call_provider("charge", order, key)
    return True


def send_mail(order):
    call_provider("mail", order, "-")


def serve(buy):
    """Stands in for a web server: reads one order from each line, and prints its result."""
    for line in sys.stdin:
        print(buy(line.strip()), flush=True)
