# Charges orders in the background.
#
#     python charge_queue.py &
#     tenure queue put charges '{"order": "45"}' --key order-45
#
# If it is killed in the middle, the job runs again with the same effect key, so the provider
# charges once. Providers forget their keys, often after 24 hours, so look the charge up before you
# redrive an older job.

import tenure
from shop import charge


def collect(job: tenure.Job) -> None:
    charge(job.json()["order"], job.effect_key)


tenure.worker("charges", collect, job_timeout=60).run()
