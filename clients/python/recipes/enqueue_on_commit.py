import json
import sys

import psycopg

order = sys.argv[1]
with psycopg.connect() as db:  # one transaction stores both, or nothing
    db.execute("insert into orders values (%s)", [order])
    job = json.dumps({"order": order})
    db.execute("insert into tenure_outbox (queue, payload) values ('charges', %s)", [job])
