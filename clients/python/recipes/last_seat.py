import sys

import tenure
from shop import pay

order = sys.argv[1]
tenure.exit_on_sigterm()
with tenure.reserve("finale", key=order, wait=30) as seat:
    seat.confirm()  # first, so that a crash cannot free a seat that is paid for
    if not pay(order, seat.effect_key):
        seat.give_back()
        sys.exit("The card was declined.")
