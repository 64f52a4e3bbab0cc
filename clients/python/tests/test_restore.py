"""After a restore, `settle` decides whether work may run. See also `test_disaster.py`."""

import asyncio
import pickle
from typing import Any

import pytest
import tenure
from conftest import Server
from patience import LONG, SOON
from tenure._leases.lease import WorkLease
from test_once import twice


@pytest.fixture
def server(restored_server: Server) -> Server:
    return restored_server


def assert_is_asked_again(client: tenure.Client, key: str) -> None:
    done = client.once(
        key, twice, scope="test", settle=lambda attempt: tenure.Done([attempt.reason])
    )
    assert (done.result, done.ran) == (["the cluster was restored from a backup"], False)
    assert client.once(key, twice, scope="test").result == done.result


def test_work_without_settle_runs_at_once(client: tenure.Client, name: str) -> None:
    assert client.once(name, lambda _: None, scope="test").ran


def test_not_done_runs_the_work_and_decides_the_key(client: tenure.Client, name: str) -> None:
    asked: list[tenure.UnknownAttempt] = []

    def settle(attempt: tenure.UnknownAttempt) -> tenure.Decision:
        asked.append(attempt)
        return tenure.NotDone()

    def declined(attempt: tenure.Attempt) -> None:
        raise tenure.RetryableError

    with pytest.raises(tenure.RetryableError):
        client.once(name, declined, scope="test", settle=settle)
    effect_key = client.once(
        name, lambda attempt: attempt.effect_key, scope="test", settle=settle
    ).result
    assert [(one.key, one.effect_key, one.number) for one in asked] == [(name, effect_key, 1)]


def test_no_decision_neither_runs_nor_skips_the_work(client: tenure.Client, name: str) -> None:
    settle: Any
    for settle in (lambda _: tenure.Undecided(), lambda _: None, lambda _: 1 / 0):
        with pytest.raises(tenure.InFlightError, match="may have run") as raised:
            client.once(name, twice, scope="test", settle=settle, wait=LONG)
        error = pickle.loads(pickle.dumps(raised.value))
        assert (error.facts, error.retry_after) == ({"undecided": "true"}, 5)
    assert_is_asked_again(client, name)


def test_a_cancelled_settle_decides_nothing(
    server: Server, client: tenure.Client, name: str
) -> None:
    async def test() -> None:
        async def settle(attempt: tenure.UnknownAttempt) -> tenure.Decision:
            call.cancel()
            return await asyncio.sleep(SOON, tenure.NotDone())

        async with tenure.AsyncClient(server.address) as other:
            call = asyncio.ensure_future(other.once(name, twice, scope="test", settle=settle))
            with pytest.raises(asyncio.CancelledError):
                await call

    asyncio.run(test())
    assert_is_asked_again(client, name)


def test_work_does_not_run_if_its_lease_lapsed_during_settle(
    client: tenure.Client, name: str
) -> None:
    def settle(attempt: tenure.UnknownAttempt) -> tenure.Decision:
        patch.setattr(WorkLease, "left", lambda _: 0)
        return tenure.NotDone()

    with pytest.MonkeyPatch.context() as patch, pytest.raises(tenure.InFlightError):
        client.once(name, twice, scope="test", settle=settle)
    assert_is_asked_again(client, name)


def test_an_undecided_step_uses_no_attempt(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    decisions: list[tenure.Decision] = [tenure.Undecided(), tenure.NotDone()]
    attempts: list[int] = []

    def handle(job: tenure.Job) -> None:
        attempts.append(job.attempt)
        job.step("charge", lambda _: worker.stop(), settle=lambda _: decisions.pop(0), ttl=LONG)

    client.enqueue(name, "", max_attempts=1)
    worker = client.worker(name, handle, visibility=LONG)
    worker.run()
    assert attempts == [1, 1]
    assert ["without using an attempt" in it for it in caplog.messages if name in it] == [True]
