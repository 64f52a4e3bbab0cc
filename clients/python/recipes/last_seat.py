# Sells the last seat to one of many customers.
#
#     tenure pool create finale 1
#     python last_seat.py order-47
#
# If it is killed in the middle, repeat the order. It keeps its seat, and the provider recognises
# the effect key. A stored payment is not repeated, even after the provider has forgotten that key.
# A confirmed seat never expires, so if no one repeats the order, look up its charge, and give the
# seat back if there is none.

import sys

import tenure
from shop import CardError, pay

REFUND_PERIOD = 90 * 86400

order = sys.argv[1]
tenure.exit_on_sigterm()
with tenure.reserve("finale", key=order, key_retention=REFUND_PERIOD, wait=30) as seat:
    seat.confirm()  # first, so that a crash cannot free a seat that is paid for
    try:
        tenure.once(
            order,
            lambda _: pay(order, seat.effect_key),
            scope="finale-charge",
            on_unknown="retry",
            fails_with=CardError,
            retention=REFUND_PERIOD,
            wait=30,
        )
    except tenure.FailedError:
        seat.give_back()
        sys.exit("The card was declined.")
