import sys

import tenure
from shop import charge

order = sys.argv[1]
done = tenure.once(
    f"charge={order}",
    lambda attempt: charge(order, attempt.effect_key),
    wait=60,
    on_unknown="retry",
)
print(done.result)
