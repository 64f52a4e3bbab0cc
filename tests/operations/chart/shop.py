"""The application of the chart's proof. It takes its connection from the README's variables, and
keeps the client's default timeouts.

    shop.py           holds a lock and pays, and prints each event as a line of JSON
    shop.py repeat    repeats the payments whose keys are on standard input, and prints those that ran
"""

import itertools
import json
import math
import sys
import time

import tenure

PAUSE = 0.1


def report(event, **fields):
    print(json.dumps({"event": event, "time": time.time(), **fields}), flush=True)


def pay(key):
    return tenure.once(key, lambda attempt: f"receipt of {key}", scope="charge", on_unknown="retry")


def pay_until_failure(keys):
    with tenure.lock("shop/payer", wait=math.inf) as held:
        report("locked", token=str(held.token))
        for key in keys:
            pay(key)
            report("paid", key=key)

            # The cluster refuses this write unless the lock is still ours.
            tenure.put("shop/last", key, lock=held)
            time.sleep(PAUSE)


def serve():
    keys = (f"payment-{number}" for number in itertools.count())
    while True:
        try:
            pay_until_failure(keys)
        except tenure.TenureError as error:
            report("failed", error=repr(error))
            time.sleep(PAUSE)


def repeat():
    for key in sys.stdin.read().split():
        if pay(key).ran:
            print(key)


if sys.argv[1:] == ["repeat"]:
    repeat()
else:
    serve()
