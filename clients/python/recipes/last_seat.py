import sys

import tenure
from shop import CardError, pay

order = sys.argv[1]
tenure.exit_on_sigterm()
with tenure.reserve("finale", key=order, wait=30) as seat:
    seat.confirm()  # first, so that a crash cannot free a seat that is paid for
    try:
        pay(order, seat.effect_key)
    except CardError:
        seat.give_back()
        sys.exit("The card was declined.")
