"""The fence by default, with Python's threads, tasks and forks. The conformance suite has more."""

import asyncio
import contextvars
import json
import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import tenure
from conftest import Network, Server
from patience import LONG, SOON, skip, until
from tenure._transport.flows import ApiRequest, ApiResponse, Reply
from test_bulk import keyed_jobs
from test_locks import force_release

WRITES: dict[str, Callable[..., object]] = {
    "put": lambda client, key, **options: client.put(key, "x", **options),
    "delete": lambda client, key, **options: client.delete(key, **options),
    "update": lambda client, key, **options: client.update(key, lambda text: "x", **options),
    "transaction": lambda client, key, **options: client.transaction(
        tenure.Transaction().put(key, "x"), **options
    ),
    "add": lambda client, key, **options: client.counter(key).add(**options),
    "set": lambda client, key, **options: client.counter(key).set(1, **options),
    "next": lambda client, key, **options: client.next(key, **options),
    "enqueue": lambda client, key, **options: client.enqueue(key, "x", **options),
    "reserve": lambda client, key, **options: reserve(client, key, **options),
}


def reserve(client: tenure.Client, pool: str, **options: Any) -> None:
    client.pool(pool).create(1, if_absent=True)
    client.reserve(pool, ttl=LONG, wait=LONG, renew=False, **options).cancel()


def required_locks(network: Network) -> list[str]:
    """The locks that the last put has required."""
    *_, last = (one for one in network.requests if one.url.endswith("kv:put"))
    return [lock["name"] for lock in json.loads(last.body).get("require_locks", [])]


@pytest.mark.parametrize("loss", ["expired", "unnoticed"])
@pytest.mark.parametrize("write", WRITES)
def test_a_refused_write_names_its_lock_and_the_way_out(
    client: tenure.Client, name: str, write: str, loss: str
) -> None:
    error = tenure.LostError if loss == "expired" else tenure.FencedError
    with pytest.raises(error), client.lock(name, ttl=LONG) as held:
        WRITES[write](client, name)
        skip(LONG) if loss == "expired" else force_release(client, held)

        with pytest.raises(error, match=f"block of the lock `{name}`.*`fence=False`"):
            WRITES[write](client, name)
        WRITES[write](client, name, fence=False)

    WRITES[write](client, name)


def test_asyncio_fences_the_same_calls(client: tenure.Client, name: str) -> None:
    async def write_after_loss(own: tenure.AsyncClient) -> None:
        with pytest.raises(tenure.FencedError):
            await own.enqueue(name, "")
        with pytest.raises(tenure.EnqueueManyError, match="`fence=False`"):
            await own.enqueue_many(name, [tenure.NewJob("")])
        with pytest.raises(tenure.FencedError):
            await own.reserve(name)

        await own.enqueue(name, "", fence=False)
        await own.enqueue_many(name, [tenure.NewJob("")], fence=False)
        await (await own.reserve(name, fence=False)).cancel()

    async def main() -> None:
        async with tenure.AsyncClient() as own:
            with pytest.raises(tenure.FencedError):
                async with own.lock(name, ttl=LONG) as held:
                    force_release(client, held)
                    await write_after_loss(own)

    client.pool(name).create(1)
    asyncio.run(main())

    assert len(client.read("jobs", {"queue": name})["jobs"]) == 2


def test_a_fenced_reservation_can_wait_and_stop_waiting(client: tenure.Client, name: str) -> None:
    async def await_waiters(count: int) -> None:
        def has_count() -> bool:
            return int(client.read("pools:get", {"name": name})["pool"]["waiter_count"]) == count

        await asyncio.to_thread(until, has_count, f"{count} waiters")

    async def main() -> None:
        async with tenure.AsyncClient() as own, own.lock(name, ttl=LONG):
            first = await own.reserve(name, ttl=LONG)
            cancelled = asyncio.create_task(own.reserve(name, ttl=LONG, wait=LONG))
            await await_waiters(1)
            patient = asyncio.create_task(own.reserve(name, ttl=LONG, wait=LONG))
            await await_waiters(2)

            cancelled.cancel()
            await await_waiters(1)
            await first.cancel()
            await (await patient).cancel()

    client.pool(name).create(1)
    asyncio.run(main())

    assert client.pool(name).available() == 1


@pytest.mark.parametrize("loss", ["expired", "unnoticed"])
def test_a_piece_that_the_fence_refuses_is_not_enqueued(
    client: tenure.Client, name: str, loss: str
) -> None:
    jobs = [*keyed_jobs(100), tenure.NewJob("")]
    error = tenure.LostError if loss == "expired" else tenure.FencedError

    with pytest.raises(error), client.lock(name, ttl=LONG) as held:
        skip(LONG) if loss == "expired" else force_release(client, held)
        with pytest.raises(tenure.EnqueueManyError, match="`fence=False`") as raised:
            client.enqueue_many(name, jobs)

    assert isinstance(raised.value.__cause__, error)
    assert raised.value.not_enqueued == jobs


def test_a_named_lock_is_required_once_and_even_without_the_fence(
    client: tenure.Client, name: str, network: Network
) -> None:
    with client.lock(f"{name}/outer", ttl=LONG), client.lock(name, ttl=LONG) as held:
        client.put(name, "x", lock=held)
        assert required_locks(network) == [name, f"{name}/outer"]

        client.update(name, lambda text: "y", lock=held, fence=False)
        assert required_locks(network) == [name]


def test_a_transaction_does_not_keep_the_fence(client: tenure.Client, name: str) -> None:
    transaction = tenure.Transaction().put(name, "x")

    with client.lock(name, ttl=LONG):
        assert client.transaction(transaction)

    assert client.transaction(transaction)


def test_only_the_same_cluster_and_namespace_are_fenced(
    server: Server, own_server: Server, client: tenure.Client, name: str, network: Network
) -> None:
    with client.lock(name, ttl=LONG):
        with tenure.Client(own_server.address) as other_cluster:
            other_cluster.put(name, "x")
        assert required_locks(network) == []

        alias = server.address.replace("127.0.0.1", "localhost")
        with tenure.Client(alias, namespace="default") as same:
            same.put(name, "x")
        assert required_locks(network) == [name]


def test_blocks_can_end_in_any_order(client: tenure.Client, name: str, network: Network) -> None:
    def hold(lock: str) -> Iterator[None]:
        with client.lock(lock, ttl=LONG):
            yield

    first, second = hold(f"{name}/1"), hold(f"{name}/2")
    next(first)
    next(second)

    next(first, None)
    client.put(name, "x")
    assert required_locks(network) == [f"{name}/2"]
    next(second, None)


def test_a_block_can_release_its_lock_early(client: tenure.Client, name: str) -> None:
    with client.lock(name, ttl=LONG) as held:
        held.release()

        client.put(name, "x")


def test_a_thread_is_fenced_if_it_gets_the_context(
    client: tenure.Client, name: str, network: Network
) -> None:
    with ThreadPoolExecutor(1) as thread, client.lock(name, ttl=LONG):
        thread.submit(contextvars.copy_context().run, client.put, name, "x").result()

    assert required_locks(network) == [name]


def test_a_forked_child_is_not_part_of_the_block(client: tenure.Client, name: str) -> None:
    with client.lock(name, ttl=LONG):
        child = os.fork()
        if not child:
            try:
                client.put(name, "x")
            finally:
                os._exit(0)
        os.waitpid(child, 0)

    assert client.get(name)


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_task_that_outlives_its_term_can_write_unless_the_term_was_lost(
    client: tenure.Client, name: str, is_lost: bool
) -> None:
    async def main() -> None:
        may_write = asyncio.Event()
        tasks: list[asyncio.Task[int]] = []

        async def write_later() -> int:
            await may_write.wait()
            return await own.put(name, "late")

        async def work(term: Any) -> None:
            if not tasks:
                tasks.append(asyncio.create_task(write_later()))
                if is_lost:
                    force_release(client, term)

        async with tenure.AsyncClient() as own:
            await own.run_as_leader(name, work, ttl=LONG)
            may_write.set()
            [result] = await asyncio.gather(*tasks, return_exceptions=True)
            assert isinstance(result, tenure.LostError if is_lost else int)

    asyncio.run(main())


@pytest.mark.parametrize("outcome", ["not_applied", "unknown"])
def test_a_write_that_the_release_overtakes_is_sent_again_unless_it_may_have_happened(
    client: tenure.Client, name: str, network: Network, outcome: str
) -> None:
    def overtake(request: ApiRequest) -> Reply | None:
        if not request.url.endswith("kv:put"):
            return None
        network.intercept = lambda request: None
        held.release()
        unknown = ApiResponse(400, {"code": "SESSION_EXPIRED", "outcome": "unknown"})
        return unknown if outcome == "unknown" else None

    with client.lock(name, ttl=LONG) as held:
        network.intercept = overtake
        if outcome == "unknown":
            with pytest.raises(tenure.SessionExpiredError):
                client.put(name, "x")
        else:
            client.put(name, "x")

    assert len(network.calls("kv:put")) == (1 if outcome == "unknown" else 2)


def test_the_outcome_of_a_once_is_stored_after_a_loss(client: tenure.Client, name: str) -> None:
    def work(attempt: tenure.Attempt) -> str:
        force_release(client, held)
        return "charged"

    with pytest.raises(tenure.FencedError), client.lock(name, ttl=LONG) as held:
        client.once(name, work, scope="test", ttl=LONG)

    assert not client.once(name, work, scope="test", ttl=LONG).ran


def test_handlers_and_callbacks_do_not_inherit_the_block(
    client: tenure.Client, name: str, network: Network
) -> None:
    async def main() -> None:
        async def handle(job: tenure.Job) -> None:
            await own.put(name, "x")
            worker.stop()

        async with tenure.AsyncClient() as own, own.lock(name, ttl=LONG):
            await own.follow_leader(name, on_change=lambda _: client.put(name, "x"))
            assert required_locks(network) == []

            worker = own.worker(name, handle)
            await asyncio.wait_for(worker.run(), SOON)

    job = client.enqueue(name, "")
    asyncio.run(main())

    assert (job.status().state, required_locks(network)) == ("done", [])


def test_a_task_of_a_failed_block_cannot_write(client: tenure.Client, name: str) -> None:
    with pytest.raises(ValueError), client.lock(name, ttl=LONG):
        task = contextvars.copy_context()
        raise ValueError

    client.put(name, "next holder")
    with pytest.raises(tenure.LostError, match="its block has failed"):
        task.run(client.put, name, "stale")
