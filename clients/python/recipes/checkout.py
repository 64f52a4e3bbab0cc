# Takes the stock, charges a card and enqueues a receipt, each in a step.
#
#     tenure pool create lamps 3
#     python checkout.py & python worker_pool.py &
#     tenure queue put checkouts '{"order": "48"}' --key order-48
#     tenure job result --queue checkouts --key order-48 --wait 10s
#
# If it is killed in the middle, the next worker gets the values of the finished steps, and
# continues. No one pays without getting the item, and no stock is lost.

import tenure
from shop import CardError, pay

WEEK = 7 * 86400
REFUND_PERIOD = 90 * 86400
stock = tenure.pool("lamps")


def checkout(job: tenure.Job) -> str:
    order = job.json()["order"]

    # Each step is safe to retry while the pool, the provider or the queue remembers its key.
    taken = job.step(
        "stock",
        lambda step: stock.take(order, key_retention=REFUND_PERIOD),
        on_unknown="retry",
        retry_for=REFUND_PERIOD,
    )
    if not taken:
        return "sold out"

    try:
        job.step(
            "charge",
            lambda step: pay(order, step.effect_key),
            on_unknown="retry",
            fails_with=CardError,
        )
    except tenure.FailedError:
        job.step("restock", lambda step: stock.give_back(order), on_unknown="retry", retry_for=WEEK)
        return "declined"

    job.step(
        "receipt",
        lambda step: tenure.enqueue("mails", order, key=f"receipt-{order}").id,
        on_unknown="retry",
        retry_for=WEEK,
    )
    return "paid"


tenure.worker("checkouts", checkout).run()
