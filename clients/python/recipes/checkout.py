import tenure
from shop import pay, send_mail

REFUND_PERIOD = 90 * 86400


def checkout(job: tenure.Job) -> str:
    order = job.json()["order"]
    stock = tenure.pool("lamps")
    # The pool and the payment provider have keys, so these steps are safe to retry.
    taken = job.step(
        "stock", lambda step: stock.take(key=order, key_retention=REFUND_PERIOD), on_unknown="retry"
    )
    if taken is False:
        return "sold out"
    paid = job.step("charge", lambda step: pay(order, step.effect_key), on_unknown="retry")
    if paid is False:
        stock.give_back(key=order)
        return "declined"
    job.step("mail", lambda step: send_mail(order))
    return "paid"


tenure.exit_on_sigterm()
tenure.worker("checkouts", checkout).run()
