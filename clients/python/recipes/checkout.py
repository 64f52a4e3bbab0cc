import tenure
from shop import pay, send_mail


def checkout(job: tenure.Job) -> str:
    order = job.json()["order"]
    stock = tenure.pool("lamps")
    # The pool and the payment provider have keys, so these steps are safe to retry.
    if not job.step("stock", lambda step: stock.take(key=order), on_unknown="retry"):
        return "sold out"
    if not job.step("charge", lambda step: pay(order, step.effect_key), on_unknown="retry"):
        stock.give_back(key=order)
        return "declined"
    job.step("mail", lambda step: send_mail(order))
    return "paid"


tenure.exit_on_sigterm()
tenure.worker("checkouts", checkout).run()
