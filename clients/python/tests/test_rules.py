"""The same key means the same work, and a lease lasts as long as its work."""

import asyncio
import contextlib
import contextvars
import math
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import tenure
from conftest import Network
from patience import LONG, SOON, outlive, skip, until
from tenure._jobs import attempt as _attempt
from tenure._primitives import reservations
from tenure._transport.flows import NoResponse
from test_queue import await_state, both_workers, read_job, working


def drop(network: Network, *calls: str) -> None:
    """Drops these calls from now on, and no others."""
    dropped = NoResponse("the test has dropped it", sent=True)
    network.intercept = lambda request: dropped if request.url.endswith(calls) else None


def available(client: tenure.Client, pool: str) -> int:
    return int(client.read(f"pools/{pool}")["pool"]["available"])


def test_a_key_outlasts_its_job(client: tenure.Client, name: str) -> None:
    jobs: list[tenure.Job] = []
    id = client.enqueue(name, "30", key=7, key_retention=math.inf).id
    with working(name, jobs.append, False, visibility=LONG):
        await_state(client, id, "done")
    assert (client.enqueue(name, "30", key=7).id, jobs[0].key) == (id, "7")
    with pytest.raises(tenure.MismatchError):
        client.enqueue(name, "99", key=7)


def test_a_key_takes_and_returns_units_once(client: tenure.Client, name: str) -> None:
    async def test() -> None:
        async with tenure.AsyncClient() as other:
            await (await other.reserve(name, key=7, ttl=LONG)).give_back()
            for is_repeat in (False, True):
                async with await other.reserve(name, key=7, ttl=LONG) as seat:
                    assert seat.confirmed == is_repeat
                    seat.check()
                    await seat.confirm()
                assert available(client, name) == 4
            for _ in range(2):
                await seat.give_back()
                assert available(client, name) == 5

    client.pool(name).create(5)
    asyncio.run(test())
    with pytest.raises(tenure.ConflictError):
        client.reserve(name, key=7)
    with client.reserve(name) as keyless:
        for call in (keyless.give_back, lambda: keyless.effect_key):
            with pytest.raises(tenure.InvalidError, match="with a key"):
                call()
        keyless.cancel()


def test_a_repeat_that_gives_up_leaves_the_first_hold_alone(
    client: tenure.Client, name: str, limits: pytest.MonkeyPatch
) -> None:
    limits.setattr(reservations, "EXPIRY_MARGIN", 0.2 - LONG)
    client.pool(name).create(2)
    with client.reserve(name, key=7, ttl=LONG) as seat:
        with pytest.raises(tenure.InFlightError):
            client.reserve(name, key=7, ttl=LONG)
        seat.confirm()


def test_a_hold_is_renewed_after_an_outage(
    client: tenure.Client, name: str, network: Network
) -> None:
    client.pool(name).create(2)
    cart = client.reserve(name, ttl=LONG, renew=False)
    with client.reserve(name, ttl=LONG) as seat:
        drop(network, "extend")
        skip(LONG)
        with pytest.raises(tenure.LostError):
            seat.check()
        drop(network)
        until(lambda: not seat._lease.lost(), "the renewal")
        with pytest.raises(tenure.LostError):
            cart.check()
        seat.cancel()


def test_a_forgotten_hold_is_not_renewed(client: tenure.Client, name: str) -> None:
    client.pool(name).create(2)
    dropped = client.reserve(name, ttl=LONG)._lease
    kept: list[tenure.Reservation] = []
    with working(name, lambda job: kept.append(client.reserve(name, ttl=LONG)), False):
        await_state(client, client.enqueue(name, "").id, "done")
    assert not dropped.needs_renewal() and not kept[0]._lease.needs_renewal()
    kept[0].confirm()


@pytest.mark.parametrize("report", ["reservations:confirm", "idempotency:complete"])
def test_a_lease_is_renewed_until_its_result_has_arrived(
    client: tenure.Client, name: str, network: Network, report: str
) -> None:
    held: list[Any] = []

    def buy() -> None:
        with client.reserve(name, ttl=LONG) as seat:
            held.append(seat)
            seat.confirm()

    def send() -> None:
        with contextlib.suppress(tenure.UnknownError):
            client.once(name, held.append, scope="test", ttl=LONG)

    client.pool(name).create(1)
    drop(network, report)
    with ThreadPoolExecutor(1) as threads:
        work = threads.submit(buy if "confirm" in report else send)
        try:
            until(lambda: network.calls(report), "the report")
            outlive(held[0]._lease)
        finally:
            drop(network)
        work.result()
    until(held[0]._lease.has_ended, "the end of the renewals")


def test_an_interrupted_confirmation_still_arrives(
    client: tenure.Client, name: str, network: Network
) -> None:
    def interrupt(request: Any) -> None:
        if request.url.endswith("confirm"):
            drop(network)
            raise KeyboardInterrupt

    client.pool(name).create(1)
    network.intercept = interrupt
    with pytest.raises(KeyboardInterrupt), client.reserve(name, key=7, ttl=LONG) as seat:
        seat.confirm()
    assert client.reserve(name, key=7).confirmed


@both_workers
def test_a_handler_that_never_saw_its_timeout_completes_its_job(
    client: tenure.Client, name: str, is_async: bool
) -> None:
    jobs: list[tenure.Job] = []

    def work(job: tenure.Job) -> None:
        skip(SOON)
        jobs.append(job)

    id = client.enqueue(name, "", max_attempts=1).id
    with working(name, work, is_async, job_timeout=SOON, visibility=LONG):
        until(lambda: jobs, "the handler")
        await_state(client, id, "done")


@both_workers
def test_a_handler_that_saw_the_loss_of_its_lease_does_not_complete_its_job(
    client: tenure.Client, name: str, network: Network, is_async: bool
) -> None:
    began = threading.Event()

    def in_thread(job: tenure.Job) -> None:
        began.set()
        until(lambda: job.cancelled, "the loss")

    async def in_task(job: tenure.Job) -> None:
        began.set()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(LONG)

    drop(network, "heartbeat")
    id = client.enqueue(name, "", max_attempts=1).id
    with working(name, in_task if is_async else in_thread, is_async, visibility=LONG):
        assert began.wait(SOON)
        skip(LONG)
        await_state(client, id, "dead")


@pytest.mark.parametrize("checks", [False, True])
def test_an_abandoned_handler_loses_its_leases_but_its_results_count(
    client: tenure.Client, name: str, checks: bool
) -> None:
    held: list[Any] = []
    may_end, shared = threading.Event(), client.session(LONG)

    def handle(job: tenure.Job) -> None:
        def work(attempt: tenure.Attempt) -> str:
            held.extend([threading.current_thread(), attempt, seat, own._session])
            may_end.wait(SOON)
            if checks:
                for one in (attempt, seat, own, other):
                    with pytest.raises(tenure.LostError):
                        one.check()
                with pytest.raises(tenure.LostError):
                    client.once(f"{name}-2", print, scope="test")
                with pytest.raises(tenure.LostError):
                    client.reserve(name)
                with pytest.raises(tenure.LostError):
                    client.lock(name).acquire()
            return "sent"

        seat, other = (
            client.reserve(name, ttl=LONG),
            client.lock(f"{name}-2", session=shared).acquire(),
        )
        with client.lock(name, ttl=LONG) as own:
            client.once(name, work, scope="test", ttl=LONG)

    client.pool(name).create(1)
    id = client.enqueue(name, "", max_attempts=1).id
    with working(name, handle, False, job_timeout=SOON, visibility=LONG):
        thread, *leased = until(lambda: held, "the work")
        skip(SOON + _attempt.ABANDON_AFTER)
        await_state(client, id, "dead")
        assert not any(one._lease.needs_renewal() for one in leased)
        assert shared._lease.needs_renewal()
        assert available(client, name) == 0 and client.get_leader(name)
        may_end.set()
        thread.join()
        assert client.once(name, print, scope="test").result == "sent"
        await_state(client, id, "dead" if checks else "done")
    assert read_job(client, id)["attempt"] == 1


def test_the_thread_of_a_cancelled_task_is_abandoned(
    client: tenure.Client, name: str, network: Network
) -> None:
    held: list[Any] = []

    def buy() -> None:
        with client.lock(name, ttl=LONG) as lock, client.reserve(name, ttl=LONG) as seat:
            held.extend([lock, seat])
            seat.confirm()

    async def handle(job: tenure.Job) -> None:
        await asyncio.wrap_future(threads.submit(contextvars.copy_context().run, buy))

    client.pool(name).create(1)
    drop(network, "confirm")
    id = client.enqueue(name, "", max_attempts=1).id
    worker = working(name, handle, True, job_timeout=SOON, visibility=LONG)
    with ThreadPoolExecutor(1) as threads, worker:
        try:
            until(lambda: network.calls("reservations:confirm"), "the confirmation")
            skip(SOON)
            await_state(client, id, "dead")
            lock, seat = held
            assert lock.lost and not lock._session._lease.needs_renewal()
            assert seat._lease.needs_renewal()
        finally:
            drop(network)


def test_a_repeat_that_gets_a_dead_job_is_logged(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    with working(name, lambda job: 1 / 0, False, visibility=LONG):
        for is_repeat in (False, True):
            await_state(client, client.enqueue(name, "", key=7, max_attempts=1).id, "dead")
            assert ("has this key, and is dead" in caplog.text) == is_repeat


@pytest.mark.parametrize(
    "options", [{"key": 7, "key_retention": math.inf}, {"merge_key": 7, "on_duplicate": "return"}]
)
def test_a_transaction_enqueues_one_job_for_a_key(
    client: tenure.Client, name: str, options: Any
) -> None:
    (reply,) = client.transaction(tenure.Transaction().enqueue(name, "30", **options)).replies
    assert client.enqueue(name, "30", **options).id == reply["job_enqueue"]["jobs"][0]["id"]
