# Adds a job only if its database transaction commits.
#
#     tenure guard sql postgres | psql && psql -f schema.sql
#     tenure relay --database "$DATABASE_URL" &
#     python enqueue_on_commit.py 46
#
# If it is killed before the commit, there is neither a row nor a job. After the commit, the job
# reaches its queue even if the relay or Tenure is down for a while.

import sys

import psycopg
import tenure

order = sys.argv[1]
with psycopg.connect() as db:  # one transaction stores both, or nothing
    db.execute("insert into orders values (%s)", [order])
    tenure.add_to_outbox(db, "charges", {"order": order})
