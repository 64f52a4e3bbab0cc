"""The recipes, killed or frozen in the middle."""

import http.client
import json
import re
import signal
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import psycopg
import pytest
import tenure
from conftest import HERE, Programs, Server, guard_sql
from pages import STEPS, example
from patience import SOON, until
from tenure import testing
from test_queue import await_state, read_job

RECIPES = HERE.parent / "recipes"
PROGRAMS = sorted(path for path in RECIPES.glob("*.py") if path.name != "shop.py")


def recipe(name: str) -> str:
    return str(RECIPES / f"{name}.py")


def end_holder(client: tenure.Client, lock: str) -> None:
    """Ends the session that holds a lock, as the end of its ttl would."""
    [holder] = client.read("locks:get", {"name": lock})["lock"]["holders"]
    client.change("sessions:end", {"id": holder["session"]})


def shorten_backoff(client: tenure.Client, queue: str) -> None:
    client.configure_queue(queue, backoff_first=0.01)


def header_and_code(path: Path) -> tuple[str, str]:
    header, code = path.read_text().split("\n\n", 1)
    return header, code


@pytest.mark.parametrize("path", PROGRAMS, ids=lambda path: path.stem)
def test_a_recipe_is_short_and_says_how_to_run_it(path: Path) -> None:
    header, code = header_and_code(path)

    assert header.startswith("# ") and path.stem in header
    assert len(code.splitlines()) <= (42 if "checkouts" in code or "fan-out" in code else 25)


@pytest.mark.parametrize("program", ["charge_once", "charge_settled"])
def test_charge_once(programs: Programs, name: str, program: str) -> None:
    first = programs.start(recipe(program), name, role="dies")
    until(lambda: programs.lines("charges.log"), "the charge")
    first.kill()
    assert programs.run(recipe(program), name) == f"receipt for order {name}\n"
    assert programs.run(recipe(program), name) == f"receipt for order {name}\n"
    assert len(programs.lines("charges.log")) == 1


def test_charge_web(programs: Programs, client: tenure.Client, name: str) -> None:
    def start() -> str:
        """Starts the service, and returns its address."""
        words = ["-m", "flask", "--app", recipe("charge_web"), "run", "--port", "0"]
        shop = programs.start(*words, role="pauses")
        assert shop.stdout
        for line in shop.stdout:
            if " on http://" in line:
                return line.split("http://")[1].strip()
        pytest.fail("the service does not start")

    def send(address: str, key: str) -> closing[http.client.HTTPConnection]:
        phone = http.client.HTTPConnection(address, timeout=SOON)
        phone.request("POST", "/orders/7/charge", b"", {"Idempotency-Key": key, "X-User": name})
        return closing(phone)

    def charge(address: str, key: str) -> int:
        with send(address, key) as phone:
            return phone.getresponse().status

    address = start()
    # The customer's phone gives up, and repeats its request.
    with send(address, "one"):
        until(lambda: programs.lines("charges.log"), "the first charge")
    programs.resume(programs.started[-1])
    until(lambda: charge(address, "one") == 201, "the receipt")
    assert len(programs.lines("charges.log")) == 1
    # The service is killed in the middle: then the outcome is unknown.
    with send(address, "two"):
        until(lambda: len(programs.lines("charges.log")) == 2, "the second charge")
    programs.started[-1].kill()
    address = start()
    assert charge(address, "two") == 409
    testing.Server(client._core.members[0], []).expire_attempt("two")
    assert charge(address, "two") == 201
    assert len(programs.lines("charges.log")) == 2


def test_checkout_as_in_the_guide(programs: Programs, client: tenure.Client) -> None:
    """`tests/check/test_recipes.py` kills it at each step."""
    worker = example(STEPS, "REFUND_PERIOD")
    producer = example(STEPS, "print(job.result(")
    assert worker == header_and_code(Path(recipe("checkout")))[1]
    client.pool("lamps").create(1)
    programs.start(recipe("checkout"))
    assert programs.run("-c", producer) == "paid\npaid\n"

    # Cancel the receipt, or the worker of `test_worker_pool` would send it.
    [order] = programs.lines("charges.log")
    receipt = client.read("jobs:get", {"queue": "mails", "key": f"receipt-{order.split()[1]}"})
    client.change("queues:cancel", {"id": receipt["job"]["id"]})


def test_the_example_shop(programs: Programs) -> None:
    shop = programs.start(str(HERE.parents[2] / "examples/checkout/app.py"), "0")
    assert shop.stdout
    endpoint, address = re.findall(r"127.0.0.1:\d+", shop.stdout.readline())

    def buy(order: str, card: str = "good") -> Any:
        with closing(http.client.HTTPConnection(address, timeout=SOON)) as customer:
            customer.request("POST", f"/orders/{order}", f"card={card}")
            response = customer.getresponse()
            return buy(order, card) if response.status == 202 else json.load(response)["status"]

    try:
        assert [buy("1"), buy("1"), buy("2", "declined")] == ["paid", "paid", "declined"]
        assert buy("2") == "another card needs a new order"
        assert [buy("3", "flaky"), buy("4")] == ["paid", "sold out"]
        with tenure.Client(endpoint) as client:
            for order in ("1", "3"):
                client.job(queue="mails", key=f"receipt-{order}").result(wait=SOON)
    finally:
        shop.terminate()
        output = shop.communicate(timeout=SOON)[0]
    assert output.count("bank: charged") == output.count("mail: receipt") == 2


def test_charge_queue(programs: Programs, client: tenure.Client, name: str) -> None:
    shorten_backoff(client, "charges")
    job = client.enqueue("charges", {"order": name}, key=name).id
    first = programs.start(recipe("charge_queue"), role="dies")
    until(lambda: programs.lines("charges.log"), "the charge")
    assert client.enqueue("charges", {"order": name}, key=name).id == job
    first.kill()
    programs.start(recipe("charge_queue"))
    await_state(client, job, "done")
    assert programs.lines("charges.log") == [f"order {name} {read_job(client, job)['effect_key']}"]
    await_state(client, client.enqueue("charges", {"order": "declined"}).id, "dead")
    await_state(client, client.enqueue("charges", {"order": f"{name}-2"}).id, "done")
    assert len(programs.lines("charges.log")) == 2


def test_cron_once(programs: Programs, client: tenure.Client) -> None:
    first = programs.start(recipe("cron_once"), role="dies")
    until(lambda: programs.lines("reports.log"), "the report")
    others = [programs.start(recipe("cron_once")) for _ in range(2)]
    first.kill()
    assert [one.wait(SOON) for one in others] == [0, 0]
    interrupted, replacement = programs.lines("reports.log")
    assert interrupted == replacement


def test_cron_once_postgres(postgres: None, programs: Programs, client: tenure.Client) -> None:
    with psycopg.connect(autocommit=True) as db:
        db.execute(guard_sql("postgres"))
        db.execute("create table sold (cents int); insert into sold values (100)")
        db.execute("create table report (total int); select tenure_protect('report', 'report')")
        # The recipe pauses until the test releases an advisory lock, whose id is the number of
        # sales.
        pause = "select pg_advisory_xact_lock_shared(count(*)) from sold"
        db.execute(f"create function pause() returns void language sql as '{pause}'")
        db.execute("create view sale as select cents from sold, pause()")
        db.execute("select pg_advisory_lock(1), pg_advisory_lock(2)")

        def paused() -> int:
            waiting = "select from pg_locks where locktype = 'advisory' and not granted"
            return db.execute(waiting).rowcount

        ann = programs.start(recipe("cron_once_postgres"), role="dies")
        until(paused, "the first run")
        [[token, issuer]] = db.execute("select token, issuer from tenure_fence")
        assert issuer == client.issuer()
        ann.send_signal(signal.SIGSTOP)
        db.execute("insert into sold values (50)")
        bob = programs.start(recipe("cron_once_postgres"))
        until(lambda: paused() == 2, "the second run")
        db.execute("select pg_advisory_unlock(1)")
        ann.send_signal(signal.SIGCONT)
        assert f'token {token} for "report" is stale' in ann.communicate(timeout=SOON)[0]
        db.execute("select pg_advisory_unlock(2)")
        assert bob.communicate(timeout=SOON)[0] == ""
        # A later run finds that the work is done.
        assert programs.run(recipe("cron_once_postgres")) == ""
        assert db.execute("select total from report").fetchall() == [(150,)]


def test_enqueue_on_commit(postgres: None, programs: Programs, own_server: Server) -> None:
    programs.environment["TENURE_ENDPOINTS"] = own_server.address
    with psycopg.connect(autocommit=True) as db:
        db.execute(guard_sql("postgres"))
        db.execute("create table orders (id text primary key)")
        programs.start_relay("postgres:///postgres")
        with psycopg.connect() as blocker:
            blocker.execute("lock table tenure_outbox")
            killed = programs.start(recipe("enqueue_on_commit"), "1")
            inserts = "select from pg_stat_activity where query like 'insert into tenure_outbox%'"
            until(lambda: db.execute(inserts).rowcount, "the insert")
            killed.kill()
            killed.wait()
        assert programs.run(recipe("enqueue_on_commit"), "2") == ""
        until(lambda: not db.execute("select from tenure_outbox").rowcount, "the relay")
        assert db.execute("select id from orders").fetchall() == [("2",)]
    with tenure.Client(own_server.address) as client:
        jobs = client.change("queues:receive", {"queues": ["charges"], "max": 10})["jobs"]
    assert [json.loads(job["payload"]) for job in jobs] == [{"order": "2"}]


def test_worker_pool(programs: Programs, client: tenure.Client, name: str) -> None:
    shorten_backoff(client, "mails")
    job = client.enqueue("mails", name, max_attempts=3).id
    first = programs.start(recipe("worker_pool"), role="dies")
    until(lambda: programs.lines("mails.log"), "the mail")
    first.kill()
    second = programs.start(recipe("worker_pool"), role="pauses")
    until(lambda: read_job(client, job)["steps"][0]["state"] == "needs-reconcile", "the expiry")
    other = f"{name}-2"
    job = client.enqueue("mails", other).id
    until(lambda: other in programs.lines("mails.log"), "the next mail")
    # On SIGTERM, the worker finishes its job and takes no new one.
    second.send_signal(signal.SIGTERM)
    until(lambda: client.read("queues:get", {"name": "mails"})["queue"]["receivers"] == "0")
    programs.resume(second)
    assert second.wait(SOON) == -signal.SIGTERM
    await_state(client, job, "done")
    assert programs.lines("mails.log") == [name, other]


def test_welcome_once(programs: Programs, client: tenure.Client, name: str) -> None:
    db = sqlite3.connect(programs.directory / "shop.db", timeout=SOON)
    db.execute("create table done (job text primary key)")
    db.execute("create table credit (customer text, cents int)")
    shorten_backoff(client, "customers")
    job = client.enqueue("customers", name).id
    never_acks = "import tenure; tenure._jobs.reports.ack = input; import welcome_once"
    first = programs.start("-c", never_acks, role="dies")
    until(lambda: db.execute("select * from credit").fetchall(), "the credit")
    first.kill()
    second = programs.start(recipe("welcome_once"))
    await_state(client, job, "done")
    second.terminate()
    assert second.wait(SOON) == -signal.SIGTERM
    assert db.execute("select * from credit").fetchall() == [(name, 500)]
    db.close()


def test_fan_out(programs: Programs, client: tenure.Client, name: str) -> None:
    invoices = [[f"{name}-{number}", name] for number in range(3)]
    with closing(sqlite3.connect(programs.directory / "shop.db")) as db, db:
        db.execute("create table invoice (id text, month text, is_paid bool default false)")
        db.executemany("insert into invoice (id, month) values (?, ?)", invoices)
    shorten_backoff(client, "invoices")
    month = client.enqueue("months", name)

    first = programs.start(recipe("fan_out"), role="dies")
    until(lambda: len(programs.lines("charges.log")) == 3, "the charges")
    await_state(client, month.id, "snoozed")
    first.kill()
    programs.start(recipe("fan_out"))

    until(lambda: not month.run_now() and month.status().state == "done", "the join")
    assert month.result() == "0 unpaid"
    assert len(programs.lines("charges.log")) == 3


def test_fan_out_charges_once_although_the_provider_forgets_its_keys(
    programs: Programs, own_server: Server
) -> None:
    programs.environment["TENURE_ENDPOINTS"] = own_server.address
    with tenure.Client(own_server.address) as client:
        # Without its table, the job dies after its charge.
        invoice = client.enqueue("invoices", "ada-01", key="ada-01", max_attempts=1)
        programs.start(recipe("fan_out"))
        await_state(client, invoice.id, "dead")
        effect_key = read_job(client, invoice.id)["effect_key"]
        assert programs.lines("charges.log") == [f"order ada-01 {effect_key}"]

        (programs.directory / "charges.log").unlink()
        with closing(sqlite3.connect(programs.directory / "shop.db")) as db:
            db.execute("create table invoice (id text, month text, is_paid bool default false)")
        client.change("queues:redrive", {"queue": "invoices"})
        await_state(client, invoice.id, "done")

    assert programs.lines("charges.log") == []


def test_fan_out_ends_at_its_deadline(programs: Programs, own_server: Server) -> None:
    with closing(sqlite3.connect(programs.directory / "shop.db")) as db, db:
        db.execute("create table invoice (id text, month text, is_paid bool default false)")
        db.execute("insert into invoice (id, month) values ('ada-01', '2027-01')")
    programs.environment["TENURE_ENDPOINTS"] = own_server.address

    with tenure.Client(own_server.address) as client:
        client.configure_queue("invoices", paused=True)
        month = client.enqueue("months", "2027-01")
        first = programs.start(recipe("fan_out"))
        await_state(client, month.id, "snoozed")
        first.terminate()
        first.wait(SOON)

        an_hour_later = "import time; now = time.time; time.time = lambda: now() + 3600"
        programs.start("-c", f"{an_hour_later}; import fan_out")
        month.run_now()
        assert month.result(wait=SOON) == "1 unpaid"


def test_live_settings(programs: Programs, client: tenure.Client, reserved: str) -> None:
    def publish(rate: int) -> None:
        content = json.dumps({"rate": rate})
        client.change("configs:publish", {"key": "app/limits", "content": content})

    def expect(rate: int) -> None:
        assert program.stdout
        until(lambda: program.stdout and program.stdout.readline() == f"the rate is {rate}\n")

    program = programs.start(recipe("live_settings"))
    expect(10)
    publish(100)
    expect(100)
    for bad in ("{}", '{"limit": 100}'):
        client.change("configs:publish", {"key": "app/limits", "content": bad})
        until(lambda: program.stdout and "is refused" in program.stdout.readline(), "the refusal")
        expect(100)
    program.kill()
    # No server can be reached when the program restarts.
    programs.environment["TENURE_ENDPOINTS"] = reserved
    program = programs.start(recipe("live_settings"), role="impatient")
    expect(100)


def test_one_leader(programs: Programs, client: tenure.Client) -> None:
    ann = programs.start(recipe("one_leader"), "ann")
    until(lambda: programs.lines("leaders.log"), "the first leader")
    bob = programs.start(recipe("one_leader"), "bob")
    ann.kill()
    ann.wait()
    end_holder(client, "scheduler")
    until(lambda: programs.lines("leaders.log")[-1] == "bob", "the next leader")
    eve = programs.start(recipe("one_leader"), "eve")
    bob.send_signal(signal.SIGTERM)
    until(lambda: programs.lines("leaders.log")[-1] == "eve", "the last leader")
    eve.send_signal(signal.SIGTERM)
    log = programs.lines("leaders.log")
    assert log == sorted(log, key=["ann", "bob", "eve"].index)


def test_leader_postgres(postgres: None, programs: Programs, client: tenure.Client) -> None:
    with psycopg.connect(autocommit=True) as db:
        db.execute(guard_sql("postgres"))
        db.execute("create table prices (cents int); insert into prices values (100)")
        db.execute("select tenure_protect('prices', 'pricing')")
        db.execute("create role pricer login; grant all on prices, tenure_fence to pricer")
        db.execute("grant usage on schema public to pricer")
        programs.environment["PGUSER"] = "pricer"

        def await_write() -> None:
            writer = "select xmin from prices"
            before = db.execute(writer).fetchall()
            until(lambda: db.execute(writer).fetchall() != before, "the leader's write")

        def await_log(program: Any, text: str) -> None:
            assert any(text in line for line in program.stdout), f"it ended before `{text}`"

        # Ann hangs inside her transaction, and loses the lock.
        ann = programs.start(recipe("leader_postgres"), role="pauses")
        until(lambda: programs.lines("prices.log"), "the first transaction")
        end_holder(client, "pricing")
        bob = programs.start(recipe("leader_postgres"))
        await_write()
        programs.resume(ann)
        await_log(ann, "lost the lock")
        ann.terminate()
        assert ann.wait(SOON) == 128 + signal.SIGTERM

        # A person leaves a transaction open.
        db.execute("alter function tenure_fence set lock_timeout = '10ms'")
        with db.transaction():
            db.execute("select tenure_bypass('pricing')")
            await_log(bob, f"pg_terminate_backend({db.info.backend_pid})")
        await_write()

        # A migration locks the table.
        with db.transaction():
            db.execute("lock table prices")
            blocked = "select virtualtransaction from pg_locks where not granted"
            first = until(lambda: db.execute(blocked).fetchall(), "the blocked write")
            until(lambda: db.execute(blocked).fetchall() != first, "the end of its wait")
        await_log(bob, "statement timeout")
        await_write()

        # The database drops its connections, and refuses new ones.
        db.execute("alter role pricer nologin")
        db.execute(
            "select pg_terminate_backend(pid) from pg_stat_activity where usename = 'pricer'"
        )
        await_log(bob, "not permitted to log in")
        db.execute("alter role pricer login")
        await_write()


def test_lead_safely(programs: Programs, client: tenure.Client) -> None:
    ann = programs.start(recipe("lead_safely"), "ann", role="freezes")
    until(lambda: programs.lines("reports.log"), "the first report")
    ann.send_signal(signal.SIGSTOP)
    end_holder(client, "report")
    assert programs.run(recipe("lead_safely"), "bob") == ""
    programs.resume(ann)
    assert "tenure.LostError: " in ann.communicate(timeout=SOON)[0]
    # After SIGTERM, a recipe releases its lock.
    eve = programs.start(recipe("lead_safely"), "eve", role="pauses")
    until(lambda: len(programs.lines("reports.log")) == 3, "the last report")
    eve.send_signal(signal.SIGTERM)
    assert eve.wait(SOON) == 128 + signal.SIGTERM
    client.lock("report").acquire().release()
    report = client.get("report")
    assert report and report.text == "made by bob"


def test_last_seat(programs: Programs, client: tenure.Client) -> None:
    client.pool("finale").create(1)
    assert programs.run(recipe("last_seat"), "declined") == "The card was declined.\n"
    ann = programs.start(recipe("last_seat"), "ann", role="dies")
    until(lambda: programs.lines("charges.log"), "the payment")
    ann.kill()
    for _ in range(2):
        assert programs.run(recipe("last_seat"), "ann") == ""
    sale = client.pool("finale").reservation("ann")
    assert sale and programs.lines("charges.log") == [f"order ann {sale.effect_key}"]
    with pytest.raises(tenure.HeldError):
        client.reserve("finale")

    # The provider forgets its keys.
    (programs.directory / "charges.log").unlink()
    assert programs.run(recipe("last_seat"), "ann") == ""
    assert programs.lines("charges.log") == []


def test_wiki_page(programs: Programs, client: tenure.Client) -> None:
    ann, bob = (programs.start(recipe("wiki_page")) for _ in range(2))
    for program in (ann, bob):
        assert program.stdout and program.stdout.readline() == "Welcome.\n"
    bob.communicate("Bob was here.", timeout=SOON)
    assert "another version" in ann.communicate("Ann was here.", timeout=SOON)[0]
    page = client.get("wiki/home")
    assert page and page.text == "Welcome. Bob was here."
    # A page that is deleted and written again has the same version as before.
    ann = programs.start(recipe("wiki_page"))
    assert ann.stdout and ann.stdout.readline()
    client.delete("wiki/home")
    client.put("wiki/home", "A new page.")
    assert "another version" in ann.communicate("Ann was here.", timeout=SOON)[0]


ABORTED = """
import contextlib, sys, tenure
from django import conf, db, http, test, urls
database = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "ATOMIC_REQUESTS": True}
conf.settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], DATABASES={"default": database})

@tenure.idempotent(service="shop", key=lambda request: "1", caller=lambda request: sys.argv[1])
def order(request, divisor):
    with contextlib.suppress(db.DataError):
        db.connection.cursor().execute(f"select 1 / {divisor}")
    return http.HttpResponse(status=201)

urlpatterns = [urls.path("<int:divisor>", order)]
print(*[test.Client().post(path).status_code for path in ("/1", "/1", "/0", "/0")])
"""


def test_a_transaction_that_postgres_has_aborted_is_not_a_success(
    postgres: None, programs: Programs, name: str
) -> None:
    assert programs.run("-c", ABORTED, name).splitlines()[-1] == "201 201 201 409"
