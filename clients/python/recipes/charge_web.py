# An endpoint that charges once, however often a phone repeats its request.
#
#     gunicorn charge_web:app --threads 8
#     curl -d '' -H 'X-User: ann' localhost:8000/orders/43/charge \
#         -H 'Idempotency-Key: 8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60'
#
# If it is killed during a charge, the next retry asks the provider for the receipt, and gets 409
# until that is known. The provider gets the effect key and not the customer's key, because two
# customers may choose the same one.

import flask
import tenure
from shop import charge, find_receipt

app = flask.Flask(__name__)


def settle(attempt: tenure.UnknownAttempt, request: flask.Request) -> tenure.Decision:
    if receipt := find_receipt(attempt.effect_key):
        return tenure.Done(receipt, 201)
    # This provider ends each request within 60 s, so wait for twice as long.
    return tenure.NotDone() if attempt.age > 120 else tenure.Undecided()


@app.post("/orders/<order>/charge")
@tenure.idempotent(
    caller=lambda request: request.headers["X-User"],  # use your authenticated user here
    service="shop",
    settle=settle,
)
def charge_order(order: str) -> flask.Response:
    return flask.Response(charge(order, tenure.effect_key()), 201)
