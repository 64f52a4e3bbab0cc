# Writes the nightly total to PostgreSQL once, although three machines have it in their crontab.
#
#     tenure guard sql postgres | psql && psql -f schema.sql
#     psql -c 'insert into sale values (100)' -c "select tenure_protect('report', 'report')"
#     python cron_once_postgres.py
#
# If it is frozen in the middle, another machine takes over, and the database refuses the first
# one's token. The first fence comes before the read, so that no earlier run can write afterwards.
# If it is killed after its write, `tenure_once` prevents a second row.

import datetime
import math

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


today = datetime.date.today().isoformat()
tenure.once(today, write_total, scope="total", wait=7200, on_unknown="retry", retry_for=math.inf)
