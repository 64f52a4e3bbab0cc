# Charges orders in the background.
#
#     python charge_queue.py &
#     tenure queue put charges '{"order": "45"}' --key order-45
#
# If it is killed in the middle, the step runs again with the same effect key, so the provider
# charges once. After 23 hours, the job waits for a decision instead, because providers forget
# their keys. A declined card makes the job dead.

import tenure
from shop import CardError, pay


def collect(job: tenure.Job) -> None:
    order = job.json()["order"]
    job.step(
        "charge", lambda _: pay(order, job.effect_key), on_unknown="retry", fails_with=CardError
    )


tenure.worker("charges", collect, job_timeout=60).run()
