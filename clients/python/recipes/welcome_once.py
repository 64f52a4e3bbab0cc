import sqlite3
import time

import tenure


def welcome(job: tenure.Job) -> None:
    with sqlite3.connect("shop.db") as db:  # one transaction stores both, or nothing
        if db.execute("insert or ignore into done values (?)", [job.id]).rowcount:
            db.execute("insert into credit values (?, 500)", [job.text])
    time.sleep(3)  # the test kills it here


tenure.worker("customers", welcome, visibility=5).run()
