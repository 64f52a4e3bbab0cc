"""A shop that passes ordinary tests, and still charges twice."""

import os
import sqlite3

import flask
import provider

app = flask.Flask(__name__)


def database() -> sqlite3.Connection:
    return sqlite3.connect(os.environ["SCRATCH"] + "/shop.db", autocommit=True)


@app.post("/payments")
def pay() -> tuple[dict[str, str], int]:
    order = flask.request.get_json()
    if database().execute("select 1 from paid where id = ?", [order["id"]]).fetchone():
        return {"state": "paid"}, 200

    try:
        provider.charge(order)
    except provider.Declined:
        return {"state": "declined"}, 402

    database().execute("insert or ignore into paid values (?)", [order["id"]])
    return {"state": "paid"}, 200


database().execute("create table if not exists paid (id primary key)")
