import sys

import psycopg
import tenure

order = sys.argv[1]
with psycopg.connect() as db:  # one transaction stores both, or nothing
    db.execute("insert into orders values (%s)", [order])
    tenure.add_to_outbox(db, "charges", {"order": order})
