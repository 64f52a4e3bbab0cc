"""The careful table of docs/start/which-tool.md, for PostgreSQL and without Tenure.

    python -m table PROVIDER [MISTAKE]

A request claims its payment's row, charges, and stores the receipt. PROVIDER says what makes it
safe to take over an expired claim: `keys`, a `lookup`, or `neither`, which leaves it to a person.
"""

import contextlib
import http.server
import json
import os
import sys
import time
import urllib.request
import uuid

import psycopg

SCHEMA = "create table payments (id text primary key, receipt text, claim timestamptz)"
# In seconds. A real table has a claim of minutes, but the check cannot skip the database's time.
TIMEOUT = 2
CLAIM = 5

provider = mistake = None


class InProgress(Exception):
    pass


class UnknownOutcome(Exception):
    pass


def pay(db, order, amount):
    claim = take_claim(db, order)
    if not claim:
        return stored_receipt(db, order)

    # Even a new row needs the lookup, because a restore may have lost an earlier one.
    until, is_new = claim
    needs_lookup = provider == "lookup" and not (is_new and mistake == "no_lookup_for_new_row")
    receipt = find_charge(order) if needs_lookup else None

    try:
        receipt = receipt or charge(order, amount)
    except OSError:
        end_claim(db, order, until)
        raise

    store = "update payments set receipt = %s where id = %s"
    if mistake == "giving_up_on_receipt":
        db.execute(store, [receipt, order])
    else:
        persist(db, store, [receipt, order])
    return receipt


def take_claim(db, order):
    """Returns when the claim expires and whether its row is new, or None if the row is taken."""
    may_take_over = provider != "neither" and mistake != "endless_claim"
    is_free = f"{may_take_over} and payments.receipt is null and payments.claim < now()"
    upsert = f"""insert into payments values (%s, null, now() + '{CLAIM} s')
        on conflict (id) do update set claim = excluded.claim"""

    if mistake == "check_then_insert":
        is_taken = db.execute(f"select 1 from payments where id = %s and not ({is_free})", [order]).fetchone()
        return None if is_taken else db.execute(f"{upsert} returning claim, xmax = 0", [order]).fetchone()
    return db.execute(f"{upsert} where {is_free} returning claim, xmax = 0", [order]).fetchone()


def stored_receipt(db, order):
    [[receipt, has_expired]] = db.execute("select receipt, claim < now() from payments where id = %s", [order])
    if receipt:
        return receipt
    raise UnknownOutcome if has_expired and provider == "neither" else InProgress


def end_claim(db, order, until):
    """After an error, the charge may still be on its way, so a lookup must wait for it."""
    if mistake == "delete_after_error":
        persist(db, "delete from payments where id = %s and claim = %s", [order, until])
        return

    wait = CLAIM if provider == "lookup" and mistake != "hasty_lookup" else 0
    end = f"update payments set claim = now() + '{wait} s' where id = %s"
    if mistake == "ending_any_claim":
        persist(db, end, [order])
    else:
        persist(db, f"{end} and claim = %s", [order, until])


def persist(db, statement, values):
    """Repeats a write on new connections, so that no known outcome is lost."""
    with contextlib.suppress(psycopg.OperationalError):
        return db.execute(statement, values)

    deadline = time.monotonic() + CLAIM
    while True:
        try:
            with connect() as other:
                return other.execute(statement, values)
        except psycopg.OperationalError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def connect():
    return psycopg.connect(os.environ["DATABASE_URL"], autocommit=True)


def charge(order, amount):
    headers = {"Content-Type": "application/json"}
    if provider == "keys":
        headers["Idempotency-Key"] = str(uuid.uuid4()) if mistake == "new_key" else order

    body = json.dumps({"order": order, "amount": amount}).encode()
    request = urllib.request.Request(f"{os.environ['BANK']}/charges", body, headers)
    with urllib.request.urlopen(request, timeout=TIMEOUT) as response:
        return json.load(response)["id"]


def find_charge(order):
    with urllib.request.urlopen(f"{os.environ['BANK']}/charges?order={order}", timeout=TIMEOUT) as response:
        return next((found["id"] for found in json.load(response)["data"]), None)


class Shop(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        payment = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        try:
            with connect() as db, db.transaction() if mistake == "charge_in_transaction" else contextlib.nullcontext():
                receipt = pay(db, payment["order"], payment["amount"])
        except InProgress:
            self.respond(409, "in progress")
        except UnknownOutcome:
            self.respond(409, "unknown outcome", {"Idempotency-Retry": "ask"})
        except (OSError, psycopg.Error) as error:
            self.respond(503, str(error))
        else:
            self.respond(201, receipt)

    def respond(self, status, text, headers=None):
        self.send_response(status)
        for name, value in (headers or {}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(text.encode())


if __name__ == "__main__":
    provider, mistake, *_ = *sys.argv[1:], None
    http.server.ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Shop).serve_forever()
