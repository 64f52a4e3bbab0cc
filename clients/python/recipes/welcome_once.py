import sqlite3

import tenure


def welcome(job: tenure.Job) -> None:
    with sqlite3.connect("shop.db") as db:  # one transaction stores both, or nothing
        if db.execute("insert or ignore into done values (?)", [job.effect_key]).rowcount:
            db.execute("insert into credit values (?, 500)", [job.text])


tenure.worker("customers", welcome).run()
