import datetime

import psycopg
import tenure


def write_total(attempt: tenure.Attempt) -> None:
    fence = [attempt.token, tenure.issuer()]
    with psycopg.connect(autocommit=True) as db:
        db.execute("select tenure_fence('report', %s, issuer => %s)", fence)
        [[total]] = db.execute("select sum(cents) from sale")
        add = """insert into report select %s from tenure_fence('report', %s, issuer => %s)
            where tenure_once(%s)"""
        db.execute(add, [total, *fence, attempt.effect_key])


today = datetime.date.today()
tenure.once(today.isoformat(), write_total, scope="total", wait=7200, on_unknown="retry")
