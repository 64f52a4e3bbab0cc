import sqlite3
import time

import tenure
from shop import charge

UNPAID = "select id from invoice where month = ? and not is_paid"


def bill_month(job: tenure.Job) -> str:
    db = sqlite3.connect("shop.db")

    def fan_out(step: tenure.Attempt) -> float:
        rows = db.execute(UNPAID, [job.text])
        tenure.enqueue_many("invoices", (tenure.NewJob(id, key=id) for [id] in rows))
        return time.time() + 3600

    deadline = job.step("fan-out", fan_out, on_unknown="retry")

    unpaid = len(db.execute(UNPAID, [job.text]).fetchall())
    if unpaid and time.time() < deadline:
        print(f"{job.text}: waiting for {unpaid} invoices", flush=True)
        raise tenure.Snooze()
    return f"{unpaid} unpaid"


def bill(job: tenure.Job) -> None:
    charge(job.text, job.effect_key)
    with sqlite3.connect("shop.db") as db:
        db.execute("update invoice set is_paid = true where id = ?", [job.text])


tenure.worker({"months": bill_month, "invoices": bill}, concurrency=4).run()
