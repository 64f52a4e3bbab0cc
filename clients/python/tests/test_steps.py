"""Steps, results and snoozing. The conformance scenarios have the rules that all clients share."""

import asyncio
import contextlib
import math
import pickle
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
from conftest import Network
from patience import LONG, SOON, until
from test_queue import await_state, read_job, working

both_workers = pytest.mark.parametrize("is_async", [False, True])


def outcome(
    client: tenure.Client, queue: str, handler: Any, is_async: bool = False, attempts: int = 1
) -> Any:
    client.configure_queue(queue, max_attempts=attempts, backoff_first=0.01, visibility=LONG)
    with working(queue, handler, is_async):
        return client.enqueue(queue, "").result(wait=SOON)


def test_an_async_job_resumes_after_its_finished_steps(client: tenure.Client, name: str) -> None:
    charge, mail = Mock(return_value=[1, 2]), Mock(side_effect=[tenure.Snooze(0), "sent"])

    async def handle(job: tenure.Job) -> Any:
        receipt = await job.step("charge", lambda step: asyncio.to_thread(charge), ttl=LONG)
        assert receipt == [1, 2]
        return await job.step("mail", mail, ttl=LONG)

    async def produce() -> Any:
        async with tenure.AsyncClient() as other:
            await other.configure_queue(name, max_attempts=1)
            job = await other.enqueue(name, "", key=7)
            return await job.result(wait=SOON), await other.job(job.id).result()

    with working(name, handle, True):
        assert asyncio.run(produce()) == ("sent", "sent")
    assert (charge.call_count, mail.call_count) == (1, 2)
    repeat = client.enqueue(name, "", key=7)
    assert (repeat.duplicate, repeat.state, repeat.result()) == (True, "done", "sent")


def test_a_step_that_is_not_awaited_fails_the_job(client: tenure.Client, name: str) -> None:
    with pytest.raises(tenure.JobFailedError, match="`mail` has not run: await it"):
        outcome(client, name, lambda job: job.step("mail", Mock()).close(), is_async=True)


def test_a_name_stays_used_after_a_failure(client: tenure.Client, name: str) -> None:
    work: Any = Mock(side_effect=tenure.Reject())

    def handle(job: tenure.Job) -> None:
        for _ in range(2):
            with contextlib.suppress(Exception):
                job.step("mail", work, ttl=LONG)

    with pytest.raises(tenure.JobFailedError, match="`mail` is used twice"):
        outcome(client, name, handle)


@pytest.mark.parametrize("code", ["QUOTA", "RATE_LIMITED"])
def test_a_limit_at_the_begin_of_a_step_uses_no_attempt(
    client: tenure.Client, name: str, code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "tenure._once.work.begin", Mock(side_effect=tenure.LimitError({"code": code}))
    )
    job = client.enqueue(name, "", max_attempts=1)
    with working(name, lambda job: job.step("mail", Mock()), False):
        until(lambda: read_job(client, job.id)["returned"], "the release")


@pytest.mark.parametrize(
    "error",
    [
        tenure.StoreUnavailableError({"code": "STORE_UNAVAILABLE"}),
        tenure.NeedsReconcileError({"code": "NEEDS_RECONCILE", "facts": {"undecided": "true"}}),
    ],
)
def test_an_unavailable_store_or_an_undecided_once_uses_an_attempt(
    client: tenure.Client, name: str, error: tenure.RefusedError
) -> None:
    work = Mock(side_effect=error)
    with pytest.raises(tenure.JobFailedError, match=error.code):
        outcome(client, name, work)
    assert work.call_count == 1


def test_a_step_that_is_refused_as_cancelled_stops_its_handler(
    client: tenure.Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    refusal = tenure.RefusedError({"code": "CANCELLED"})
    monkeypatch.setattr("tenure._once.work.begin", Mock(side_effect=refusal))
    with pytest.raises(tenure.JobFailedError, match=r": cancelled$"):
        outcome(client, name, lambda job: job.step("mail", Mock()))


@pytest.mark.parametrize("is_grouped", [False, True])
@pytest.mark.parametrize("error", [tenure.Snooze(), tenure.InFlightError({"facts": {"step": "a"}})])
def test_a_job_waits_although_the_error_is_wrapped(
    client: tenure.Client, name: str, error: Exception, is_grouped: bool
) -> None:
    async def handle(job: tenure.Job) -> None:
        if is_grouped:
            async with asyncio.TaskGroup() as group:
                group.create_task(asyncio.to_thread(Mock(side_effect=error)))
        raise RuntimeError from error

    job, on_error = client.enqueue(name, "", max_attempts=1), Mock()
    with working(name, handle, True, on_error=on_error):
        until(lambda: read_job(client, job.id)["returned"], "the release")
    on_error.assert_not_called()


def test_a_snooze_does_not_hide_a_later_failure(client: tenure.Client, name: str) -> None:
    bug, rejection = KeyError(), tenure.Reject()
    bug.__context__ = rejection.__cause__ = tenure.Snooze()
    for error in (bug, rejection):
        with pytest.raises(tenure.JobFailedError):
            outcome(client, name, Mock(side_effect=error))


def test_errors_of_the_work_are_not_taken_for_those_of_its_step(
    client: tenure.Client, name: str
) -> None:
    work = Mock(side_effect=[tenure.FencedError({}), tenure.NotRetainedError({}), "done"])

    def handle(job: tenure.Job) -> Any:
        return job.step("a", work, on_unknown="retry", ttl=LONG)

    assert outcome(client, name, handle, attempts=3) == "done"


@both_workers
def test_a_job_continues_after_a_decision(client: tenure.Client, name: str, is_async: bool) -> None:
    client.configure_queue(name, max_attempts=2, backoff_first=0.01)
    job, work = client.enqueue(name, ""), Mock(side_effect=TimeoutError())
    with working(name, lambda job: job.step("mail", work, ttl=LONG), is_async):
        await_state(client, job.id, "needs-decision")
        with pytest.raises(tenure.InFlightError, match="its step `mail` needs a decision"):
            job.result()

        [step] = read_job(client, job.id)["steps"]
        record = {"scope": step["scope"], "key": step["key"]}
        token = client.read("idempotency:get", record)["record"]["attempt"]
        client.change(
            "idempotency:reconcile", {**record, "attempt": token, "complete": {"body": "sent"}}
        )
        assert job.result(wait=SOON) == "sent"
    work.assert_called_once()


def test_a_snooze_has_its_delay_and_is_no_failure(client: tenure.Client, name: str) -> None:
    job, on_error = client.enqueue(name, "", max_attempts=1), Mock()
    with working(name, Mock(side_effect=tenure.Snooze(86400)), False, on_error=on_error):
        until(lambda: int(read_job(client, job.id)["remaining_ms"]) > 80_000_000, "the snooze")
    on_error.assert_not_called()
    with pytest.raises(tenure.InFlightError, match="it is snoozed"):
        job.result()


@both_workers
def test_dropped_results_are_logged_once(
    client: tenure.Client, name: str, is_async: bool, caplog: pytest.LogCaptureFixture
) -> None:
    values = [object(), "é" * 8192, math.nan]
    with working(name, Mock(side_effect=values), is_async):
        for _ in values:
            with pytest.raises(tenure.NotRetainedError):
                client.enqueue(name, "").result(wait=SOON)
    assert caplog.text.count("its result is dropped") == 1


def test_a_wait_outlasts_an_outage(
    client: tenure.Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = client.enqueue(name, "")
    with working(name, lambda job: "42", False):
        await_state(client, job.id, "done")
    reads = [tenure.UnavailableError(), client._core.read("/v1/jobs:get", {"id": job.id})]
    monkeypatch.setattr(client._core, "try_once", Mock(side_effect=reads))
    assert job.result(wait=SOON) == "42"


def test_a_cancelled_job_is_reported_although_its_key_is_free_or_reused(
    client: tenure.Client, name: str
) -> None:
    job = client.enqueue(name, "", key=1)
    client.change("queues:cancel", {"id": job.id})
    with pytest.raises(tenure.JobFailedError) as failure:
        job.result()
    assert pickle.loads(pickle.dumps(failure.value)).state == "cancelled"
    client.enqueue(name, "another", key=1)
    with pytest.raises(tenure.JobFailedError):
        job.result()


def test_each_queue_has_its_own_handler(client: tenure.Client, name: str) -> None:
    handlers: Any = {f"{name}-a": lambda job: "a", f"{name}-b": lambda job: "b"}
    with working(handlers, None, False):
        assert [client.enqueue(queue, "").result(wait=SOON) for queue in handlers] == ["a", "b"]
    wrong: list[Any] = [(name, None), ([], print), (handlers, print)]
    for arguments in wrong:
        with pytest.raises(tenure.InvalidError):
            client.worker(*arguments)


def test_units_are_taken_and_given_back_once(client: tenure.Client, name: str) -> None:
    pool = client.pool(name)
    pool.create(3)
    assert [pool.take(1, 2), pool.take(1, 2), pool.take(2, 2)] == [True, True, False]
    pool.give_back(1, 2)
    pool.give_back(1, 2)
    assert pool.available() == 3
    with pytest.raises(tenure.ConflictError):
        pool.take(1, 2)
    with pytest.raises(tenure.NotFoundError):
        pool.give_back(2, 2)


def test_an_enqueued_job_prints_as_its_id(client: tenure.Client, name: str) -> None:
    job = client.enqueue(name, "")
    assert f"{job}" == job.id


@pytest.mark.parametrize("kind", [tenure.RetryableError, tenure.Snooze])
def test_an_invalid_delay_is_ignored(kind: Any, caplog: pytest.LogCaptureFixture) -> None:
    for delay in (1.8e9, math.inf, math.nan, "tomorrow", object()):
        assert kind(delay=delay).delay is None
        assert f"`{delay}` is ignored" in caplog.text
    assert kind(delay="1").delay == 1


def test_calls_that_need_memory_name_their_job(
    client: tenure.Client, name: str, network: Network
) -> None:
    other = name + "-other"
    transaction = {"then": [{"txn": {"then": [{"job_enqueue": {"queue": other, "jobs": [{}]}}]}}]}

    def handle(job: tenure.Job) -> str:
        job.step("stock", lambda step: client.pool(name).take("a"), ttl=LONG)
        client.reserve(name, ttl=LONG).cancel()
        client.once(name, lambda attempt: client.enqueue(other, "").id, scope="test", ttl=LONG)
        client.change("txn:run", transaction)
        return job.id

    client.pool(name).create(2)
    field = f'"parent_job": "{outcome(client, name, handle)}"'.encode()
    client.change("txn:run", transaction)

    calls = [it.url.rpartition(":")[2] for it in network.requests if field in it.body]
    assert calls == ["reserve", "reserve", "begin", "enqueue", "run"]
