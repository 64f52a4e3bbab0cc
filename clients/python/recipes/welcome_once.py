# Gives a new customer a credit once, although the job may be delivered twice.
#
#     sqlite3 shop.db < schema.sql
#     python welcome_once.py &
#     tenure queue put customers ada --key ada
#
# If it is killed in the middle, the job is delivered again and changes nothing, because one
# transaction has stored both the credit and its key.

import sqlite3

import tenure


def welcome(job: tenure.Job) -> None:
    with sqlite3.connect("shop.db") as db:  # one transaction stores both, or nothing
        if db.execute("insert or ignore into done values (?)", [job.effect_key]).rowcount:
            db.execute("insert into credit values (?, 500)", [job.text])


tenure.worker("customers", welcome).run()
