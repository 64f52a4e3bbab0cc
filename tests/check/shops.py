"""Small programs to check. `python -m shops NAME [fixed]` runs one, with or without its mistake."""

import contextlib
import http.server
import json
import os
import smtplib
import sqlite3
import sys
import time
import urllib.error
import urllib.parse
import urllib.request
import uuid

IS_FIXED = "fixed" in sys.argv


class Declined(Exception):
    pass


def call(method, path, body=None, **headers):
    headers = {"Content-Type": "application/json", **{name: value for name, value in headers.items() if value}}
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(os.environ["BANK"] + path, data, headers, method=method)
    try:
        with urllib.request.urlopen(request, timeout=3) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        if error.code == 402:
            raise Declined from None
        raise


def mail(subject):
    with smtplib.SMTP(os.environ["SMTP_HOST"], int(os.environ["SMTP_PORT"]), "localhost", timeout=3) as smtp:
        smtp.sendmail("shop@example.org", "ada@example.org", f"Subject: {subject}\r\n\r\n{uuid.uuid4()}")


def sql(statement, *values):
    with contextlib.closing(sqlite3.connect(os.environ["SCRATCH"] + "/db", autocommit=True)) as db:
        db.execute("create table if not exists orders (id primary key, value)")
        cursor = db.execute(statement, values)
        return cursor.fetchall() or max(cursor.rowcount, 0)


def serve(**handlers):
    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            text = self.rfile.read(int(self.headers["Content-Length"])).decode()
            is_json = self.headers["Content-Type"] == "application/json"
            order = json.loads(text) if is_json else dict(urllib.parse.parse_qsl(text))
            try:
                status = handlers[self.path[1:]](order, self.headers)
            except Declined:
                status = 402
            except Exception as error:
                print(repr(error))
                status = 500
            self.send_response(status if isinstance(status, int) else 200)
            self.send_header("Content-Length", "0")
            self.end_headers()

    http.server.ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()


def tenure():
    """Most programs start faster without the client."""
    import tenure

    return tenure


def work(handler):
    tenure().worker("orders", handler).run()


# ---- Endpoints ----


def no_key():
    serve(payments=lambda order, _: call("POST", "/charges", order, Key=IS_FIXED and order["order"]))


def new_key():
    def pay(order, _):
        call("POST", "/charges", order, Key=order["order"] if IS_FIXED else str(uuid.uuid4()))

    serve(payments=pay)


def shared_key():
    serve(payments=lambda order, _: call("POST", "/charges", order, Key=order["order"] if IS_FIXED else "ada"))


def changed_body():
    def pay(order, _):
        call("POST", "/charges", order if IS_FIXED else {**order, "sent_at": time.time()}, Key=order["order"])

    serve(payments=pay)


def error_is_decline():
    def pay(order, _):
        with contextlib.suppress(Declined if IS_FIXED else Exception):
            return call("POST", "/charges", order, Key=order["order"])
        return 402

    serve(payments=pay)


def decline_is_error():
    def pay(order, _):
        with contextlib.suppress(Declined):
            return call("POST", "/charges", order, Key=order["order"])
        return 402 if IS_FIXED else 502

    serve(payments=pay)


def endless_claim():
    def pay(order, _):
        claim = "insert into orders values (?1, ?2) on conflict do update set value = ?2 where value < ?2 - ?3"
        if not sql(claim, order["order"], time.time(), 1 if IS_FIXED else 1e9):
            return 200 if sql("select 1 from orders where id = ? and value = 'paid'", order["order"]) else 409
        call("POST", "/charges", order, Key=order["order"])
        return sql("update orders set value = 'paid' where id = ?", order["order"]) and 200

    serve(payments=pay)


def behind_gate():
    serve(payments=lambda order, headers: call("POST", "/charges", order, Key=IS_FIXED and headers["Tenure-Key"]))


def forgotten_key():
    def pay(order, _):
        if not IS_FIXED:
            return call("POST", "/charges", order, Key=order["order"])

        def charge(attempt):
            return call("POST", "/charges", order, Key=attempt.effect_key)

        return tenure().once(order["order"], charge, scope="shop", on_unknown="retry")

    serve(payments=pay)


def commit_then_enqueue():
    def pay(order, _):
        if sql("insert or ignore into orders values (?, 1)", order["order"]) or IS_FIXED:
            tenure().enqueue("orders", order, key=order["order"])

    serve(payments=pay)


def enqueue_without_key():
    def accept(order, _):
        tenure().enqueue("orders", order, key=order["order"] if IS_FIXED else None)
        return 202

    serve(payments=accept)


def undeclared_decline():
    def checkout(job):
        def charge(attempt):
            return call("POST", "/charges", job.json(), Key=attempt.effect_key)

        with contextlib.suppress(tenure().FailedError):
            job.step("charge", charge, on_unknown="retry", fails_with=Declined if IS_FIXED else ())

    work(checkout)


def webhook():
    """The mistake is to acknowledge a webhook whose charge is not stored yet."""

    def pay(order, _):
        charge = call("POST", "/charges", order, Key=order["order"])
        sql("insert or ignore into orders values (?, ?)", charge["id"], order["order"])

    def ship(event, _):
        if found := sql("select value from orders where id = ?", event["charge"]):
            return call("POST", f"/orders/{found[0][0]}/shipments", {}, Key=event["charge"])
        return 503 if IS_FIXED else 200

    serve(payments=pay, webhooks=ship)


def webhook_twice():
    def ship(event, _):
        call("POST", f"/orders/{event['order']}/shipments", {}, Key=IS_FIXED and event["charge"])

    serve(payments=lambda order, _: call("POST", "/charges", order, Key=order["order"]), webhooks=ship)


# ---- Jobs ----


def mail_outside_step():
    work(lambda job: job.step("mail", lambda _: mail("Welcome")) if IS_FIXED else mail("Welcome"))


def skipped_mail():
    work(lambda job: job.step("mail", lambda _: mail("Welcome"), on_unknown="skip"))


def refund_in_catch():
    def checkout(job):
        def step(name, path):
            def post(attempt):
                return call("POST", path, job.json(), Key=attempt.effect_key)["id"]

            return job.step(name, post, on_unknown="retry", fails_with=Declined)

        step("charge", "/charges")
        caught = tenure().FailedError if IS_FIXED else BaseException
        try:
            step("ship", "/orders/1/shipments")
        except caught:
            if IS_FIXED:
                step("refund", "/refunds")
            else:
                call("POST", "/refunds", job.json(), Key=job.effect_key)
            return "refunded"
        return "shipped"

    work(checkout)


def credit_twice():
    def credit(job):
        sql("insert or ignore into orders values (?, 30)", job.effect_key if IS_FIXED else str(uuid.uuid4()))

    work(credit)


def late_webhook():
    """The mistake is to give up waiting, and keep the money."""

    def checkout(job):
        def step(name, path):
            job.step(name, lambda it: call("POST", path, job.json(), Key=it.effect_key), on_unknown="retry")

        step("charge", "/charges")
        if job.wait("paid", timeout=86400 if IS_FIXED else 900):
            job.sleep("packing", 3 * 86400)
            step("ship", "/orders/1/shipments")

    work(checkout)


def webhook_to_job():
    serve(webhooks=lambda event, _: tenure().job(queue="orders", key=event["order"]).send("paid", "yes"))


# ---- Scripts and locks ----


def hasty_settle():
    def settle(attempt):
        if found := call("GET", f"/charges?reference={attempt.effect_key}")["data"]:
            return tenure().Done(found[0])
        return tenure().NotDone() if attempt.age > (120 if IS_FIXED else 10) else tenure().Undecided()

    def charge(attempt):
        return call("POST", "/charges", {"reference": attempt.effect_key})

    tenure().once(os.environ["ID"], charge, scope="shop", settle=settle)


def unfenced_report():
    with tenure().lock("report", wait=60) as held:
        held.check()
        call("PUT", "/report", {"by": os.getpid()}, Token=IS_FIXED and str(held.token))


def slow_report():
    """Its successor takes longer than the frozen call may."""
    with tenure().lock("report", wait=60):
        time.sleep(3)
        try:
            call("PUT", "/report", {"by": os.getpid()})
        finally:
            os._exit(0)


def unfenced_row():
    with tenure().lock("report", wait=60) as held:
        write = "insert into orders values (1, ?1) on conflict do update set value = ?1"
        sql(write + (" where value <= ?1" if IS_FIXED else ""), held.token)


globals()[sys.argv[1]]()
