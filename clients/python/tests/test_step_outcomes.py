"""Declared failures, ended attempts and placeholders, in handlers as users write them."""

import asyncio
import contextlib
import contextvars
import dataclasses
import http
import logging
import re
import shlex
import subprocess
from collections import OrderedDict
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
from conftest import TENURE, Network, Server
from patience import LONG, SOON, until
from test_causes import throw
from test_queue import read_job, working
from test_steps import both_workers, outcome

DAY = 86400


class CardError(Exception):
    code = "card_declined"


def raises(error: BaseException) -> Callable[[tenure.Attempt], None]:
    return lambda step: throw(error)


def death(client: tenure.Client, queue: str, handler: Any, **options: Any) -> Any:
    """Returns the dead job, with its last error as `error`."""
    with pytest.raises(tenure.JobFailedError) as raised:
        outcome(client, queue, handler, **options)
    return {**read_job(client, raised.value.id), "error": raised.value.last_error}


def await_failure(client: tenure.Client, id: str) -> Any:
    """Returns the job, with its first error as `error`. An unknown outcome keeps a job alive."""
    # A backoff is random, and can be so short that only the state after it is seen.
    failed_states = ("backoff", "needs-decision", "dead")
    until(lambda: read_job(client, id)["state"] in failed_states, "the failure")
    job = read_job(client, id)
    return {**job, "error": job["attempts"][0]["error"]}


def first_failure(
    client: tenure.Client, queue: str, handler: Any, is_async: bool = False, **options: Any
) -> Any:
    client.configure_queue(queue, backoff_first=DAY, backoff_max=DAY, visibility=LONG)
    id = client.enqueue(queue, "").id
    with working(queue, handler, is_async, **options):
        return await_failure(client, id)


def states(job: Any) -> Any:
    return {step["name"]: step["state"] for step in job["steps"]}


def follow_hint(job: Any) -> None:
    for command in re.findall("`tenure (.*?)`", job["error"]):
        subprocess.run([TENURE, *shlex.split(command)], check=True, stdin=subprocess.DEVNULL)


def test_every_attempt_gets_the_same_failure(client: tenure.Client, name: str) -> None:
    seen = []

    def handle(job: tenure.Job) -> None:
        try:
            job.step("charge", raises(CardError("\udcff" + "é" * 999)), fails_with=CardError)
        except tenure.FailedError as error:
            seen.append((error.step, error.type, error.code, error.message, error.__context__))
            # An error during the compensation must not make the job dead.
            assert job.attempt == 2

    outcome(client, name, handle, attempts=2)
    assert seen == [("charge", "CardError", "card_declined", "?" + "é" * 249, None)] * 2


def test_an_unproven_error_suggests_settle_instead_of_retry(
    client: tenure.Client, name: str
) -> None:
    work = Mock(side_effect=[TimeoutError(), tenure.Reject()])
    job = death(client, name, lambda job: job.step("a", work, on_unknown="retry"), attempts=2)
    assert "use a `settle` function instead of `retry`" in job["error"]


def test_a_step_can_fail_while_a_failure_is_handled(client: tenure.Client, name: str) -> None:
    async def decline(step: tenure.Attempt) -> None:
        await asyncio.to_thread(throw, CardError())

    async def handle(job: tenure.Job) -> None:
        try:
            await job.step("first card", decline, fails_with=CardError)
        except tenure.FailedError:
            with pytest.raises(tenure.FailedError, match="second card"):
                await job.step("second card", decline, fails_with=CardError)

    outcome(client, name, handle, is_async=True)


def test_the_hint_runs_a_failed_step_again(client: tenure.Client, name: str) -> None:
    work = Mock(side_effect=[tenure.Reject(CardError("é" * 999)), "paid"])

    def handle(job: tenure.Job) -> Any:
        return job.step("ada's card", work)

    job = death(client, name, handle, attempts=5)
    assert job["attempt"] == 1
    assert "has failed: CardError: é" in job["error"]
    assert "under a new effect key" in job["error"]

    follow_hint(job)
    with working(name, handle, False):
        assert client.job(job["id"]).result(wait=SOON) == "paid"


def test_the_hint_does_not_repeat_a_compensated_step(client: tenure.Client, name: str) -> None:
    def handle(job: tenure.Job) -> None:
        try:
            job.step("charge", raises(tenure.Reject()))
        finally:
            job.step("restock", lambda step: None)

    error = death(client, name, handle)["error"]
    assert "enqueue a new job" in error
    assert "once delete" not in error


@pytest.mark.parametrize("is_nested", [False, True])
def test_an_uncaught_failure_of_once_is_final_unless_nested(
    client: tenure.Client, name: str, is_nested: bool
) -> None:
    def charge(caller: object) -> None:
        client.once(name, raises(CardError()), scope="test", fails_with=CardError)

    def nest(job: tenure.Job) -> None:
        client.once(f"{name}-outer", charge, scope="test", on_unknown="retry")

    job = death(client, name, nest if is_nested else charge, attempts=2)
    assert job["attempt"] == (2 if is_nested else 1)
    assert "job retry" not in job["error"]


@pytest.mark.parametrize("kind", [tenure.Reject, CardError])
def test_a_nested_failure_says_nothing_about_its_step(
    client: tenure.Client, name: str, kind: Any
) -> None:
    def handle(job: tenure.Job) -> None:
        def work(step: tenure.Attempt) -> None:
            client.once(name, raises(kind()), scope="test", on_unknown="retry")

        job.step("outer", work, on_unknown="retry", fails_with=CardError)

    job = death(client, name, handle, attempts=2)
    assert job["attempt"] == 2
    assert states(job)["outer"] != "failed"


def test_misuse_makes_the_job_dead_before_the_step_begins(client: tenure.Client, name: str) -> None:
    declarations = [Exception, OSError, (CardError, TimeoutError), tenure.HeldError, "a", bool, id]
    mistakes: list[Any] = [{"work": print, "fails_with": one} for one in declarations]
    mistakes += [{"work": "receipt"}, {"work": lambda: None}, {"work": print, "retries": 3}]
    mistakes += [{"work": lambda step, order: None}, {"work": lambda step, *, order: None}]

    def handle(job: tenure.Job) -> None:
        with contextlib.suppress(Exception):
            job.step("charge", **mistakes[job.json()])

    with working(name, handle, False):
        for number in range(len(mistakes)):
            job = await_failure(client, client.enqueue(name, number).id)
            assert (job["state"], job["attempt"], job["steps"]) == ("dead", 1, [])


def test_an_ended_handler_can_only_read_and_release(
    client: tenure.Client, name: str, network: Network
) -> None:
    pool = client.pool(name)
    pool.create(2)
    pool.take("sold")
    finished = []

    def handle(job: tenure.Job) -> None:
        lock = client.lock(name, ttl=LONG, around_steps=True)
        with lock, client.reserve(name, ttl=LONG) as hold:
            with contextlib.suppress(BaseException):
                job.step("charge", raises(TimeoutError()))
            network.requests.clear()

            changes: list[Callable[[], object]] = [
                hold.confirm,
                client.session,
                client.lock("other").acquire,
                lambda: pool.give_back("sold"),
                lambda: client.reserve(name),
                lambda: client.once(name, print, scope="test"),
                lambda: client.read("kv:put", {"key": name}),
                lambda: client.transaction(tenure.Transaction().put(name, "")),
                lambda: job.step("undo", print),
            ]
            for change in changes:
                with pytest.raises(tenure.AttemptEnded):
                    change()
        finished.append(pool.available())
        raise tenure.Snooze

    assert first_failure(client, name, handle)["error"].startswith("TimeoutError")
    assert finished == [1]

    client.close()  # This waits for calls in the background.
    calls = network.calls("pools", "reserv", "kv", "txn", "idem", "sessions", "locks")
    assert calls == ["reservations:cancel", "txn:run", "pools:get"]


def test_an_ended_attempt_does_not_affect_other_jobs(client: tenure.Client, name: str) -> None:
    # A shared task keeps the context of the code that started it.
    contexts = {}
    jobs = []

    def snooze(step: tenure.Attempt) -> None:
        contexts["work"] = contextvars.copy_context()
        raise tenure.Snooze(0)

    def handle_other(job: tenure.Job) -> None:
        contexts["work"].run(client.put, name, "before the report")
        contexts["handler"].run(lambda: job.step("a", lambda step: client.put(name, "in a step")))

    def handle(job: tenure.Job) -> None:
        jobs.append(job)
        if job is jobs[0]:
            contexts["handler"] = contextvars.copy_context()
            with contextlib.suppress(tenure.AttemptEnded):
                job.step("a", snooze)
            contextvars.Context().run(outcome, client, f"{name}-other", handle_other)
            return

        contexts["handler"].run(client.put, f"{name}-later", "after the report")
        with pytest.raises(tenure.AttemptEnded):
            contexts["work"].run(lambda: jobs[0].step("b", print))

    outcome(client, name, handle)
    assert until(lambda: client.get(name)).text == "in a step"


@both_workers
def test_the_hook_and_the_log_get_the_original_error(
    client: tenure.Client, name: str, is_async: bool, caplog: pytest.LogCaptureFixture
) -> None:
    def on_error(error: Exception, job: tenure.Job) -> None:
        client.put(name, repr([error, error.__context__]))

    client.enqueue(name, "", max_attempts=1)
    with working(name, lambda job: job.step("a", raises(CardError())), is_async, on_error=on_error):
        assert until(lambda: client.get(name)).text == "[CardError(), None]"
    assert re.search("step `a` raised CardError.*an error type of your own", caplog.text)


def test_a_step_that_the_program_cancels_ends_the_attempt(client: tenure.Client, name: str) -> None:
    async def charge(step: tenure.Attempt) -> None:
        handler: Any = asyncio.current_task()
        handler.cancel()  # As `asyncio.timeout` does.
        await asyncio.sleep(LONG)

    async def handle(job: tenure.Job) -> None:
        try:
            await job.step("charge", charge)
        except asyncio.CancelledError:
            client.put(name, "declined")

    assert "`charge` was interrupted" in first_failure(client, name, handle, is_async=True)["error"]
    assert client.get(name) is None


@both_workers
def test_a_last_step_that_sees_a_cancellation_completes_its_job(
    client: tenure.Client, name: str, is_async: bool
) -> None:
    def handle(job: tenure.Job) -> Any:
        def charge() -> bool:
            client.job(job.id).cancel()
            job.report_progress("this heartbeat brings the request")
            until(lambda: job.cancel_requested)
            return job.cancelled

        return job.step("charge", lambda step: asyncio.to_thread(charge) if is_async else charge())

    assert outcome(client, name, handle, is_async) is False


@both_workers
def test_an_unused_placeholder_does_no_harm(
    client: tenure.Client, name: str, is_async: bool
) -> None:
    with pytest.raises(tenure.NotRetainedError, match="is done, but"):
        outcome(client, name, lambda job: job.step("charge", lambda step: object()), is_async)


def test_logging_a_placeholder_does_no_harm(
    client: tenure.Client,
    name: str,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Unlike real handlers, those of pytest raise if a record cannot be formatted.
    monkeypatch.setattr(type(caplog.handler), "handleError", logging.Handler.handleError)

    def handle(job: tenure.Job) -> None:
        charge = job.step("charge", lambda step: object())
        for message in ("charged %s", "charged %d", "charged %(id)s"):
            logging.getLogger(name).warning(message, charge)

    outcome(client, name, handle)
    assert "charged <the value of the step `charge`" in caplog.text


def test_tuples_and_ordered_dicts_are_stored(client: tenure.Client, name: str) -> None:
    def handle(job: tenure.Job) -> str:
        return repr(job.step("a", lambda step: (1, OrderedDict(b=(2,), a=3))))

    assert outcome(client, name, handle) == "[1, {'b': [2], 'a': 3}]"


def test_a_frozendict_is_stored_like_a_dict(client: tenure.Client, name: str) -> None:
    def handle(job: tenure.Job) -> str:
        return repr(job.step("a", lambda step: frozendict(b=[frozendict(c=1)])))

    assert outcome(client, name, handle) == "{'b': [{'c': 1}]}"


def test_only_values_that_keep_their_types_are_stored(client: tenure.Client, name: str) -> None:
    cycle: list[object] = []
    cycle.append(cycle)
    stored = ["", b"", None, False, {"a": [1.0]}]
    subclasses = [type("Charge", (base,), {})() for base in (dict, tuple)]
    others = [*subclasses, {1: 2}, (http.HTTPStatus.OK,), cycle, "a" * 2**19]
    seen = []

    def handle(job: tenure.Job) -> None:
        for number, value in enumerate(stored + others):
            seen.append(repr(job.step(str(number), Mock(return_value=value))))
        assert job.attempt == 2

    outcome(client, name, handle, attempts=2)
    kept = [text for text in seen if "not stored" not in text]
    assert kept == [repr(value) for value in stored] * 2


@pytest.mark.parametrize("use", ["it.id", "it['id']", "not it", "1 == it", "f'{it}'", "[*it]"])
def test_using_a_placeholder_makes_the_job_dead(client: tenure.Client, name: str, use: str) -> None:
    def handle(job: tenure.Job) -> None:
        with contextlib.suppress(Exception):
            eval(use, {"it": job.step("charge", lambda step: {1, 2})})

    job = death(client, name, handle, attempts=5)
    assert job["attempt"] == 1
    assert "cannot hold the type set: make the step return plain data" in job["error"]


def test_the_hint_supplies_a_value_that_settle_left_out(client: tenure.Client, name: str) -> None:
    def handle(job: tenure.Job) -> str:
        return str(job.step("a b", raises(TimeoutError()), settle=lambda _: tenure.Done()))

    job = death(client, name, handle, attempts=5)
    follow_hint(job)
    with working(name, handle, False):
        assert client.job(job["id"]).result(wait=SOON) == "VALUE"


@pytest.mark.parametrize("value", ["", None, b""])
def test_settle_can_supply_an_empty_value(client: tenure.Client, name: str, value: object) -> None:
    def handle(job: tenure.Job) -> str:
        return repr(job.step("a", raises(TimeoutError()), settle=lambda _: tenure.Done(value)))

    assert outcome(client, name, handle, attempts=2) == repr(value)


def test_settle_stores_a_failure_after_a_restore(restored_server: Server, name: str) -> None:
    settle = Mock(return_value=tenure.Failed("no funds", type="Decline", code="5\n1"))
    with tenure.Client(restored_server.address) as client:
        for _ in range(2):
            with pytest.raises(tenure.FailedError, match="Decline: no funds") as raised:
                client.once(name, print, scope="test", settle=settle)
            assert raised.value.code == "5 1"
    settle.assert_called_once()


@dataclasses.dataclass(frozen=True)
class FrozenError(Exception):
    reason: str = "frozen"


def broken(*args: object) -> None:
    raise KeyError


ODD_ERRORS: list[Any] = [
    FrozenError,
    StopIteration,
    type("Interruption", (BaseException,), {}),
    type("NoText", (Exception,), {"__str__": broken, "__repr__": broken, "__eq__": broken}),
    type("NoTruth", (Exception,), {"__bool__": broken, "args": None}),
    type("NoFields", (Exception,), {"__getattr__": broken}),
    type("NoAttributes", (Exception,), {"__getattribute__": broken}),
]


@both_workers
def test_no_error_breaks_the_worker(client: tenure.Client, name: str, is_async: bool) -> None:
    def handle(job: tenure.Job) -> Any:
        number, in_step = job.json()

        def work(step: object) -> None:
            with tenure.retryable_if_refused():
                raise ODD_ERRORS[number]()

        return job.step("a", work, fails_with=broken) if in_step else work(None)

    with working(name, handle, is_async):
        for number, kind in enumerate(ODD_ERRORS):
            for expected in ({}, {"a": "needs-reconcile"}):
                job = client.enqueue(name, [number, bool(expected)], max_attempts=1)
                assert kind.__name__ in await_failure(client, job.id)["error"]
                assert states(read_job(client, job.id)) == expected
