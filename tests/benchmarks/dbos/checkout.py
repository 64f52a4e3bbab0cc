"""The checkout on Tenure, with the same steps as in on_dbos.py.

The recipe sends its mail from a second job. Here it is a step, so that both systems do the same work.
"""

import os

import tenure

from shop import pay, send_mail

CHARGE_POLICY = "ask" if os.environ["AT_MOST_ONCE"] else "retry"
stock = tenure.pool("lamps")


def checkout(job):
    order = job.json()["order"]
    if not job.step("stock", lambda step: stock.take(order), on_unknown="retry"):
        return "sold out"

    if not job.step("charge", lambda step: pay(order, step.effect_key), on_unknown=CHARGE_POLICY):
        job.step("restock", lambda step: stock.give_back(order), on_unknown="retry")
        return "declined"

    job.step("mail", lambda step: send_mail(order))
    return "paid"


tenure.worker("checkouts", checkout).run()
