"""The checkout on DBOS, modelled on https://docs.dbos.dev/python/examples/widget-store.

As in that example, the stock changes in a datasource transaction, the workflow ID is the
idempotency key, and the workflow runs in the process that takes the order, without a queue.
Three documented options make it cheaper than the example:

- The workflow is called directly, instead of in a background thread.
- The transactions are READ COMMITTED. Serializable ones would conflict on the product's row.
- The pool does not ping a connection before each use. Pings can speed up recovery, so they stay on
  in the runs with kills, which are those with a DELAY.
"""

import os

from dbos import DBOS, SetWorkflowID, SQLAlchemyDatasource
from sqlalchemy import text

from shop import DELAY, pay, send_mail, serve

URL, AT_MOST_ONCE = os.environ["DATABASE_URL"], bool(os.environ["AT_MOST_ONCE"])
TAKE = text("UPDATE products SET inventory = inventory - 1 WHERE name = 'lamps' AND inventory > 0")
GIVE_BACK = text("UPDATE products SET inventory = inventory + 1 WHERE name = 'lamps'")
MARK = text("INSERT INTO attempts VALUES (:key) ON CONFLICT DO NOTHING")

datasource = SQLAlchemyDatasource.create(URL)


@datasource.transaction(isolation_level="READ COMMITTED")
def take():
    return datasource.sql_session().execute(TAKE).rowcount > 0


@datasource.transaction(isolation_level="READ COMMITTED")
def give_back():
    datasource.sql_session().execute(GIVE_BACK)


def refuse_repeat(step):
    """DBOS repeats an interrupted step. A careful team prevents that if the provider has no keys."""
    with datasource.engine.begin() as connection:
        if not connection.execute(MARK, {"key": f"{step}@{DBOS.workflow_id}"}).rowcount:
            raise RuntimeError(f"unknown {step}")


@DBOS.step()
def charge(order):
    if AT_MOST_ONCE:
        refuse_repeat("charge")
    return pay(order, DBOS.workflow_id)


@DBOS.step()
def mail(order):
    if AT_MOST_ONCE:
        refuse_repeat("mail")
    send_mail(order)


@DBOS.workflow()
def checkout(order):
    if not take():
        return "sold out"
    if not charge(order):
        give_back()
        return "declined"
    mail(order)
    return "paid"


def buy(order):
    with SetWorkflowID(order):
        return checkout(order)


DBOS(
    config={
        "name": "shop",
        "application_version": "1",
        "system_database_url": URL,
        "executor_id": os.environ["EXECUTOR_ID"],
        "db_engine_kwargs": {"pool_pre_ping": DELAY > 0},
    }
)
DBOS.launch()
serve(buy)
