# Bills each invoice of a month in its own job, and continues when all of them are paid.
#
#     sqlite3 shop.db < schema.sql
#     sqlite3 shop.db "insert into invoice (id, month) values ('ada-01', '2027-01')"
#     python fan_out.py &
#     tenure queue put months 2027-01 --key 2027-01
#
# If it is killed in the middle, the next worker repeats the fan-out, and the keys prevent a second
# job for an invoice. The deadline is a step's value, so no restart moves it. A dead job leaves its
# invoice unpaid, so the join then waits until that deadline.

import sqlite3
import time

import tenure
from shop import CardError, pay

UNPAID = "select id from invoice where month = ? and not is_paid"
KEY_RETENTION = 7 * 86400  # the default for the key of a job


def bill_month(job: tenure.Job) -> str:
    db = sqlite3.connect("shop.db")

    def fan_out(step: tenure.Attempt) -> float:
        rows = db.execute(UNPAID, [job.text])
        tenure.enqueue_many("invoices", (tenure.NewJob(id, key=id) for [id] in rows))
        return time.time() + 3600

    deadline = job.step("fan-out", fan_out, on_unknown="retry", retry_for=KEY_RETENTION)

    unpaid = len(db.execute(UNPAID, [job.text]).fetchall())
    if unpaid and time.time() < deadline:
        print(f"{job.text}: waiting for {unpaid} invoices", flush=True)
        raise tenure.Snooze()
    return f"{unpaid} unpaid"


def bill(job: tenure.Job) -> None:
    job.step(
        "charge", lambda _: pay(job.text, job.effect_key), on_unknown="retry", fails_with=CardError
    )
    with sqlite3.connect("shop.db") as db:
        db.execute("update invoice set is_paid = true where id = ?", [job.text])


tenure.worker({"months": bill_month, "invoices": bill}, concurrency=4).run()
