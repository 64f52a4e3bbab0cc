"""The short examples in the guides. Each test supplies the names that its example leaves open."""

import asyncio
import json
import os
import signal
import textwrap
import threading
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, call
from zoneinfo import ZoneInfo

import flask
import pytest
import requests
import tenure
from conftest import Network
from pages import (
    CLIENTS,
    JOBS,
    KEYS,
    LOCKS,
    MIDDLEWARE,
    ONCE,
    README,
    SCHEDULES,
    STEPS,
    example,
    run_example,
    running,
)
from patience import LONG, SOON, skip, until
from tenure.testing import Server

# The examples have fixed keys and queues, so each test needs an empty server.
pytestmark = pytest.mark.usefixtures("tenure_server")


class CardError(Exception):
    pass


def function_of(header: str, body: str, **placeholders: Any) -> Any:
    """Makes a function of an example that contains `return` or `await`."""
    variables = {"tenure": tenure, **placeholders}
    exec(f"{header}:\n{textwrap.indent(body, '    ')}", variables)
    return variables["function"]


# Work that runs once.


def test_an_interrupted_charge_is_repeated_with_the_same_effect_key(
    capsys: pytest.CaptureFixture[str],
) -> None:
    pay = Mock(side_effect=[TimeoutError(), "receipt"])
    with pytest.raises(TimeoutError):
        run_example(ONCE, "print(done.result)", pay=pay)

    for _ in range(2):
        run_example(ONCE, "print(done.result)", pay=pay)

    first, second = pay.call_args_list
    assert first == second
    assert capsys.readouterr().out == "receipt\n" * 2


def test_every_caller_gets_the_decline(capsys: pytest.CaptureFixture[str]) -> None:
    charge = Mock(side_effect=CardError("no funds"))

    for _ in range(2):
        run_example(ONCE, "fails_with", charge=charge, CardError=CardError)

    charge.assert_called_once()
    assert capsys.readouterr().out == "declined: no funds\n" * 2


def test_a_refused_mail_is_sent_by_the_next_call() -> None:
    mailer = Mock()
    mailer.send_message.side_effect = [ConnectionRefusedError(), None]
    with pytest.raises(tenure.RetryableError):
        run_example(ONCE, "retryable_if_refused", mailer=mailer, welcome="Hello")

    for _ in range(2):
        run_example(ONCE, "retryable_if_refused", mailer=mailer, welcome="Hello")

    assert mailer.send_message.call_args_list == [call("Hello")] * 2


def test_settle_finds_the_receipt_instead_of_charging_again() -> None:
    charge = Mock(side_effect=TimeoutError())
    find_receipt = Mock(return_value="receipt")
    with pytest.raises(TimeoutError):
        run_example(ONCE, "def find_out", charge=charge, find_receipt=find_receipt)

    run_example(ONCE, "def find_out", charge=charge, find_receipt=find_receipt)

    assert tenure.once("order-48", charge, scope="charge").result == "receipt"
    charge.assert_called_once()
    find_receipt.assert_called_once_with(charge.call_args.args[0].effect_key)


def test_settle_waits_two_minutes_before_it_believes_a_missing_receipt() -> None:
    page = run_example(ONCE, "def find_out", charge=lambda _: "", find_receipt=lambda _: None)

    answers = [page["find_out"](Mock(age=age)) for age in (119, 121)]

    assert answers == [tenure.Undecided(), tenure.NotDone()]


# Endpoints.

HEADERS = {"Idempotency-Key": "8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60", "X-User": "ada"}


def test_a_payment_is_repeated_after_an_error_and_then_replayed() -> None:
    app = flask.Flask("shop")
    charge = Mock(side_effect=[TimeoutError(), {"id": "ch_7"}])
    user = SimpleNamespace(id="ada")
    run_example(MIDDLEWARE, "/payments", app=app, flask=flask, charge=charge, current_user=user)

    post = app.test_client().post
    failed, paid, replayed = (
        post("/payments", json={"amount": 30}, headers=HEADERS, buffered=True) for _ in range(3)
    )

    assert [failed.status_code, paid.status_code, replayed.status_code] == [500, 201, 201]
    assert paid.json == replayed.json == {"id": "ch_7"}
    assert replayed.headers["Idempotent-Replayed"] == "true"
    first, second = charge.call_args_list
    assert first == second


def test_the_endpoint_of_the_readme_charges_once() -> None:
    app = flask.Flask("shop")
    provider = Mock(charge=Mock(return_value="receipt"))
    run_example(README, "@tenure.idempotent", app=app, provider=provider)

    bodies = [app.test_client().post("/pay", headers=HEADERS).text for _ in range(2)]

    assert bodies == ["receipt", "receipt"]
    provider.charge.assert_called_once()


def test_a_webhook_is_booked_once_although_its_signatures_differ() -> None:
    app = flask.Flask("shop")
    book = Mock()
    provider = Mock(verify=Mock(side_effect=[ValueError("forged"), "event"]))
    run_example(MIDDLEWARE, "webhook", app=app, request=flask.request, book=book, provider=provider)

    post = app.test_client().post
    responses = [
        post("/webhooks/shop", json={"id": "evt_1"}, headers={"Signature": it}, buffered=True)
        for it in ("forged", "first", "second")
    ]

    assert [response.status_code for response in responses] == [500, 200, 200]
    book.assert_called_once_with("event")
    provider.verify.assert_called_with(b'{"id": "evt_1"}', "first")


# Locks and reservations.


def test_the_holder_of_the_lock_writes_the_report() -> None:
    run_example(LOCKS, "build_report", build_report=lambda: "sales")

    report = tenure.get("report")
    assert report and report.text == "sales"


def test_the_report_is_refused_after_a_lost_lock(tenure_server: Server) -> None:
    def build_report() -> str:
        tenure_server.revoke_lock("jobs/nightly")
        return "stale"

    with pytest.raises((tenure.FencedError, tenure.LostError)):
        run_example(LOCKS, "build_report", build_report=build_report)

    assert tenure.get("report") is None


def test_an_asyncio_program_writes_only_if_it_gets_the_lock() -> None:
    main = function_of("async def function()", example(README, "AsyncClient"))
    with tenure.lock("jobs/nightly", ttl=LONG), pytest.raises(tenure.HeldError):
        asyncio.run(main())
    assert tenure.get("report") is None

    asyncio.run(main())

    report = tenure.get("report")
    assert report and report.text == "done"


# Keys and numbers.


def test_a_save_is_refused_if_another_came_after_its_read(monkeypatch: pytest.MonkeyPatch) -> None:
    tenure.put("wiki/home", "Welcome.")
    first_read = run_example(KEYS, "if_revision")["page"]

    with monkeypatch.context() as patch, pytest.raises(tenure.ConflictError):
        patch.setattr(tenure, "get", lambda key: first_read)
        run_example(KEYS, "if_revision")

    page = tenure.get("wiki/home")
    assert page and page.text == "Welcome. Ann was here."


def test_each_update_extends_the_value() -> None:
    for _ in range(2):
        run_example(KEYS, "tenure.update")

    guests = tenure.get("guests")
    assert guests and guests.text == "ann,ann,"


def test_each_run_counts_a_visit_and_gets_a_new_number() -> None:
    first, second = (run_example(KEYS, "order-ids") for _ in range(2))

    assert [first["visits"], second["visits"]] == [1, 2]
    assert first["order_id"] < second["order_id"]


# Enqueueing jobs.


def read_queue(server: Server, name: str) -> Any:
    return server.client.read("queues:get", {"name": name})["queue"]


def count_jobs(server: Server, queue: str, *states: str) -> int:
    counts = read_queue(server, queue)
    return sum(int(counts[state]) for state in states)


def deliveries(queue: str, count: int) -> list[str]:
    """Runs jobs one at a time until `count` have run, and returns their payloads."""
    payloads: list[str] = []
    with running(tenure.worker(queue, lambda job: payloads.append(job.text))):
        until(lambda: len(payloads) >= count, "the deliveries")
    return payloads


def test_the_first_call_adds_a_job() -> None:
    run_example(CLIENTS, "tenure.enqueue")

    assert deliveries("mails", 1) == ['{"to":"ada"}']


def test_a_delayed_job_is_scheduled(tenure_server: Server) -> None:
    run_example(JOBS, '"reminders"')

    assert count_jobs(tenure_server, "reminders", "scheduled") == 1


def test_the_schedule_ticks_at_three_in_berlin() -> None:
    run_example(SCHEDULES, "Europe/Berlin")

    schedule = tenure.schedule("nightly").get()
    assert schedule
    assert {tick.astimezone(ZoneInfo("Europe/Berlin")).hour for tick in schedule.next} == {3}


def test_keys_and_merge_keys_add_no_second_job(tenure_server: Server) -> None:
    for _ in range(2):
        run_example(JOBS, "merge_key")

    assert count_jobs(tenure_server, "invoices", "ready") == 1
    assert count_jobs(tenure_server, "prices", "scheduled", "ready") == 1


def test_a_higher_priority_runs_first() -> None:
    tenure.enqueue("mails", "older")

    run_example(JOBS, "priority=")

    assert deliveries("mails", 2) == ['{"to":"bob"}', "older"]


def test_the_second_job_of_a_group_waits_for_the_first(tenure_server: Server) -> None:
    run_example(JOBS, "group=")

    assert count_jobs(tenure_server, "ledger", "held") == 1
    assert deliveries("ledger", 2) == ["deposit", "withdraw"]


def test_a_tenant_does_not_wait_for_the_backlog_of_another() -> None:
    for _ in range(3):
        tenure.enqueue("imports", "backlog", tenant="noisy")

    run_example(JOBS, "tenant=")

    assert "contacts.csv" in deliveries("imports", 4)[:2]


def test_a_repeated_bulk_enqueue_adds_each_job_once(tenure_server: Server) -> None:
    for _ in range(2):
        page = run_example(JOBS, "tenure.enqueue_many", users=["ada", "bob"])

    assert [handle.duplicate for handle in page["handles"]] == [True, True]
    assert deliveries("news", 2) == ['{"to":"ada"}', '{"to":"bob"}']


def test_a_batch_adds_all_of_its_jobs() -> None:
    run_example(KEYS, "tenure.Transaction")

    assert deliveries("news", 2) == ["ada", "bob"]


def test_the_code_is_enqueued_with_five_minutes_to_live(network: Network) -> None:
    run_example(JOBS, "expire_after")

    [request] = [it for it in network.requests if it.url.endswith("queues:enqueue")]
    assert json.loads(request.body)["jobs"][0]["ttl_ms"] == 300_000
    assert deliveries("codes", 1) == ["493817"]


def test_the_queues_get_their_settings(tenure_server: Server) -> None:
    run_example(JOBS, "jobs_max")
    run_example(JOBS, "backoff_first")
    run_example(JOBS, "visibility=")
    run_example(JOBS, "in_flight", mail=print)
    run_example(JOBS, "rate_limit")

    imports, mails, crm = (
        read_queue(tenure_server, name)["settings"] for name in ("imports", "mails", "crm")
    )
    assert imports["jobs_max"] == "100000"
    assert mails["max_attempts"] == 5
    assert (mails["backoff_first_ms"], mails["backoff_max_ms"]) == ("10000", "600000")
    assert mails["visibility_ms"] == "10000"
    assert mails["in_flight"] == "20"
    assert (crm["rate_limit"], crm["rate_period_ms"]) == ("5", "1000")


def test_a_handle_reads_wakes_and_cancels_its_job(capsys: pytest.CaptureFixture[str]) -> None:
    job = tenure.enqueue("invoices", "", key="order-48", delay=LONG)

    handle = run_example(JOBS, "handle.status()")["handle"]
    assert capsys.readouterr().out == "scheduled\n"

    run_example(JOBS, "handle.run_now()", handle=handle)
    assert job.status().state == "ready"

    run_example(JOBS, "handle.cancel(", handle=handle)
    assert job.status().state == "cancelled"


# Workers.


@pytest.fixture
def sigterm() -> Iterator[None]:
    """Keeps SIGTERM from killing this process once the worker has stopped."""
    previous = signal.getsignal(signal.SIGTERM)
    tenure.exit_on_sigterm()
    yield
    signal.signal(signal.SIGTERM, previous)


def terminate() -> None:
    os.kill(os.getpid(), signal.SIGTERM)


def test_the_first_worker_sends_its_mail(tenure_server: Server, sigterm: None) -> None:
    send = Mock(side_effect=lambda to, effect_key: terminate())

    with pytest.raises(SystemExit):
        run_example(JOBS, "job.effect_key", send=send)

    done = {"queue": "mails", "state": "done"}
    [job] = until(lambda: tenure_server.client.read("jobs", done)["jobs"], "the job's end")
    send.assert_called_once_with("ada", job["effect_key"])


def test_an_export_stops_at_its_time_limit(sigterm: None) -> None:
    job = tenure.enqueue("exports", "sales", max_attempts=1, visibility=10 * LONG)
    written = []

    def write(page: int) -> None:
        written.append(page)
        skip(601)
        terminate()

    with pytest.raises(SystemExit):
        run_example(JOBS, "job_timeout", pages=lambda text: [1, 2], write=write)

    with pytest.raises(tenure.JobFailedError, match="timed out after 600 s"):
        job.result(wait=SOON)
    assert written == [1]


def test_a_running_job_finishes_after_sigterm(
    sigterm: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = tenure.enqueue("checkouts", "lamp", visibility=LONG)
    is_stopping = threading.Event()
    stop = tenure.Worker.stop

    def stop_and_report(worker: tenure.Worker) -> None:
        stop(worker)
        is_stopping.set()

    def checkout(job: tenure.Job) -> str:
        terminate()
        assert is_stopping.wait(SOON)
        job.check()
        return "paid"

    monkeypatch.setattr(tenure.Worker, "stop", stop_and_report)

    with pytest.raises(SystemExit):
        run_example(JOBS, "grace=", checkout=checkout)

    assert job.result(wait=SOON) == "paid"


def test_a_worker_runs_eight_jobs_at_once() -> None:
    all_running = threading.Barrier(8)
    jobs = [tenure.enqueue("mails", "ada") for _ in range(8)]

    worker = run_example(JOBS, "in_flight", mail=lambda job: all_running.wait(SOON))["worker"]
    with running(worker):
        arrivals = [job.result(wait=SOON) for job in jobs]

    assert sorted(arrivals) == list(range(8))


def test_each_queue_of_a_worker_has_its_own_handler() -> None:
    jobs = [tenure.enqueue(queue, "ada") for queue in ("mails", "crm")]

    page = run_example(JOBS, '"crm": sync', mail=lambda job: "sent", sync=lambda job: "synced")
    with running(page["worker"]):
        results = [job.result(wait=SOON) for job in jobs]

    assert results == ["sent", "synced"]


def test_a_429_snoozes_the_job_without_using_its_only_attempt() -> None:
    busy, ok = requests.Response(), requests.Response()
    busy.status_code, ok.status_code = 429, 200
    busy.headers["Retry-After"] = "3600"
    put = Mock(side_effect=[busy, ok])
    page = run_example(JOBS, "def sync", requests=Mock(put=put), CRM="http://crm.test")
    job = tenure.enqueue("crm", {"name": "ada"}, max_attempts=1)

    with running(tenure.worker("crm", page["sync"])):
        until(lambda: job.status().state == "snoozed", "the snooze")
        assert job.status().remaining > LONG
        job.run_now()
        job.result(wait=SOON)

    assert put.call_count == 2


@pytest.mark.parametrize(
    ("charges", "result", "restocks"),
    [(["ch_7"], "paid", 0), ([CardError()], "declined", 1), ([TimeoutError(), "ch_7"], "paid", 0)],
    ids=["paid", "declined", "timeout"],
)
def test_only_a_declined_card_is_restocked(charges: list[Any], result: str, restocks: int) -> None:
    restock = Mock(return_value=None)
    names = {"charge": Mock(side_effect=charges), "restock": restock, "CardError": CardError}
    checkout = function_of("def function(job)", example(STEPS, '"restock", restock'), **names)
    tenure.configure_queue("checkouts", backoff_first=0.01)

    with running(tenure.worker("checkouts", checkout)):
        assert tenure.enqueue("checkouts", "lamp").result(wait=SOON) == result

    assert restock.call_count == restocks
