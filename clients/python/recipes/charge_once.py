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
