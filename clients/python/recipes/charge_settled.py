# Charges an order once, at a provider that can only look a charge up.
#
#     python charge_settled.py 44
#
# If it is killed in the middle, start it again. `settle` finds the receipt, so the work does not
# run again. Without a receipt, the call fails for two minutes, and then charges the card. That
# limit must exceed the time for which your provider can work on a request.

import sys

import tenure
from shop import charge, find_receipt


def settle(attempt: tenure.UnknownAttempt) -> tenure.Decision:
    if receipt := find_receipt(attempt.effect_key):
        return tenure.Done(receipt)
    # This provider ends each request within 60 s, so wait for twice as long.
    return tenure.NotDone() if attempt.age > 120 else tenure.Undecided()


order = sys.argv[1]
done = tenure.once(
    order,
    lambda attempt: charge(order, attempt.effect_key),
    scope="charge",
    wait=60,
    settle=settle,
)
print(done.result)
