# Lets one machine at a time set the prices in PostgreSQL.
#
#     tenure guard sql postgres | psql && psql -f schema.sql
#     psql -c 'insert into prices values (100)' -c "select tenure_protect('prices', 'pricing')"
#     python leader_postgres.py
#
# If it is frozen in the middle, the database refuses its token when it wakes up, and it campaigns
# again.

import logging

import psycopg
import tenure
from shop import compute_price


def set_prices(term: tenure.Term) -> None:
    while not term.wait_lost(timeout=0.5):
        try:
            with psycopg.connect(connect_timeout=5, tcp_user_timeout=10_000) as db:  # a transaction
                db.execute("set local idle_in_transaction_session_timeout = '3s'")
                db.execute("set local statement_timeout = '10s'")
                db.execute("select tenure_fence('pricing', %s)", [term.token])
                db.execute("update prices set cents = %s", [compute_price()])
        except psycopg.Error as error:
            if str(error.sqlstate).startswith("TN"):
                raise  # the guard has refused the write, so a retry cannot help
            logging.warning("will try again: %s", error)  # a blocked fence, or an outage


tenure.exit_on_sigterm()
tenure.run_as_leader("pricing", set_prices)
