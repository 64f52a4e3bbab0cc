# Charges an order once, at a provider with idempotency keys.
#
#     python charge_once.py 43
#
# If it is killed in the middle, start it again. It calls the provider a second time with the same
# effect key, so the provider charges once.

import sys

import tenure
from shop import charge

order = sys.argv[1]
done = tenure.once(
    order,
    lambda attempt: charge(order, attempt.effect_key),
    scope="charge",
    wait=60,
    on_unknown="retry",
)
print(done.result)
