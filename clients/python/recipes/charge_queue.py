import tenure
from shop import charge


def collect(job: tenure.Job) -> None:
    charge(job.json()["order"], job.effect_key)


tenure.worker("charges", collect, job_timeout=60).run()
