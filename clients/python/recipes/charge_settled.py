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
