import datetime

import psycopg
import tenure


def write_total(attempt: tenure.Attempt) -> None:
    with psycopg.connect(autocommit=True) as db:
        db.execute("select tenure_fence('report', %s)", [attempt.token])
        [[total]] = db.execute("select sum(cents) from sale, pg_sleep(3)")  # frozen here
        add = "insert into report select %s from tenure_fence('report', %s) where tenure_once(%s)"
        db.execute(add, [total, attempt.token, attempt.effect_key])


tenure.once(f"total={datetime.date.today()}", write_total, ttl=3, wait=7200, on_death="retry")
