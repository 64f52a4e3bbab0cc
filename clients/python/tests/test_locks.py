"""Locks, leaders and waits, for threads and for asyncio."""

import asyncio
import contextlib
import gc
import json
import math
import os
import socket
import threading
from collections.abc import AsyncGenerator, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import freezegun
import pytest
import tenure
from conftest import Network, Server
from patience import LONG, SOON, outlive, renew, skip, until
from tenure._transport.flows import Action, ApiRequest, ApiResponse, Flow, NoResponse, Pause


def run(work: Coroutine[Any, Any, None]) -> None:
    asyncio.run(asyncio.wait_for(work, SOON))


def has_waiter(client: tenure.Client, name: str) -> bool:
    return bool(client.read("locks:get", {"name": name})["lock"]["waiter_count"] == "1")


def test_a_held_lock_is_refused_with_its_owner(client: tenure.Client, name: str) -> None:
    with client.lock(name) as held:
        with pytest.raises(tenure.HeldError) as refused, client.lock(name):
            pytest.fail("the body ran")
        assert refused.value.token == held.token
        assert f"held by process {os.getpid()} on {socket.gethostname()}" in str(refused.value)
    with client.lock(name) as next_one:
        assert next_one.token > held.token


@pytest.mark.parametrize("call", ["lock", "leader"])
def test_a_write_needs_the_lock(client: tenure.Client, name: str, call: str) -> None:
    held = getattr(client, call)(name).acquire()
    assert client.put(name, "first", lock=held) > held.token
    assert client.transaction(tenure.Transaction().require_lock(held).put(f"{name}-2", "first"))
    force_release(client, held)
    with pytest.raises(tenure.FencedError):
        client.put(name, "late", lock=held)
    with pytest.raises(tenure.FencedError):
        client.delete(name, lock=held)
    with pytest.raises(tenure.FencedError):
        client.transaction(tenure.Transaction().require_lock(held).put(f"{name}-2", "late"))
    with pytest.raises(tenure.FencedError):
        held.release()
    assert [one.text for one in client.list(name)] == ["first", "first"]


def force_release(client: tenure.Client, held: tenure.Grant | tenure.AsyncGrant) -> None:
    body = {"name": held.name, "expected_token": held.token, "reason": "a test"}
    client.change("locks:force-release", body)


def test_a_block_may_give_its_lock_back_before_its_end(client: tenure.Client, name: str) -> None:
    with client.lock(name) as held:
        held.release()
        with client.lock(name):
            held.release()
            with pytest.raises(tenure.HeldError):
                client.lock(name).acquire()


def test_a_lock_that_an_operator_takes_away_is_lost(
    server: Server, client: tenure.Client, name: str
) -> None:
    client.change("namespaces:create", {"name": name})
    with tenure.Client(server.address, namespace=name) as inside:
        session = inside.session(ttl=LONG)
        kept, shared = (inside.lock(lock, session=session).acquire() for lock in ("a", "b"))
        own = inside.lock("c", ttl=LONG).acquire()
        for held in (shared, own):
            force_release(inside, held)
        renew(session._lease)
        until(lambda: shared.lost and own.lost, "the loss")
        for held in (shared, own):
            with pytest.raises(tenure.LostError, match="taken away"):
                held.release()
        # A lock's own session ends with the lock. A session that the program created does not.
        assert own._session.lost
        kept.release()
        session.end()


def test_a_lead_that_an_operator_ends_is_lost(client: tenure.Client, name: str) -> None:
    with pytest.raises(tenure.LostError, match="taken away"), client.leader(name, ttl=LONG) as lead:
        force_release(client, lead)
        renew(lead._session._lease)
        until(lead.check, "the loss")


def test_leaving_a_block_whose_lock_was_lost_raises(client: tenure.Client, name: str) -> None:
    with pytest.raises(tenure.LostError), client.lock(name) as held:
        held._session._lease.end("the test has ended it")
    with pytest.raises(KeyError), client.lock(f"{name}-2") as held:
        held._session._lease.end("the test has ended it")
        raise KeyError("the error of the block is more important")


def test_each_entry_of_one_lock_has_a_grant_of_its_own(server: Server, name: str) -> None:
    async def test() -> None:
        async with tenure.AsyncClient(server.address) as client:
            lock = client.lock(name, wait=SOON)
            entered, leave = asyncio.Event(), asyncio.Event()

            async def outlives_its_lease() -> None:
                with pytest.raises(tenure.LostError):
                    async with lock as held:
                        # As if the process had been frozen until its session expired.
                        held._session._lease.end("the test has ended it")
                        await client.change("sessions:end", {"id": held.session})
                        entered.set()
                        await leave.wait()

            first = asyncio.ensure_future(outlives_its_lease())
            await entered.wait()
            async with lock as held:
                leave.set()
                await first
                await client.put(name, "still mine", lock=held)

    run(test())


def test_a_block_may_be_left_by_another_task(server: Server, name: str) -> None:
    async def test() -> None:
        async with tenure.AsyncClient(server.address) as client:
            lock = client.lock(name)
            await asyncio.ensure_future(lock.__aenter__())
            await asyncio.ensure_future(lock.__aexit__(None))
            async with lock:
                pass

    run(test())


@pytest.mark.parametrize("form", ["with", "stack", "acquire"])
@pytest.mark.parametrize("moves", [False, True])
def test_a_generator_releases_its_own_grant(
    client: tenure.Client, name: str, form: str, moves: bool
) -> None:
    """FastAPI may resume a dependency that has a `yield` in another thread."""
    lock = client.lock(name, permits=1, of=3, ttl=LONG)

    def dependency() -> Iterator[tenure.Grant]:
        if form == "with":
            with lock as held:
                yield held
        elif form == "stack":
            with contextlib.ExitStack() as stack:
                yield stack.enter_context(lock)
        else:
            yield lock.acquire()
            lock.release()

    users = [dependency() for _ in range(3)]
    with ThreadPoolExecutor(1) as thread:
        grants = [thread.submit(one.__next__).result() if moves else next(one) for one in users]
    next(users[1], None)
    assert [held.lost for held in grants] == [False, True, False]
    for one in users:
        next(one, None)
    client.lock(name, permits=3, of=3).acquire().release()


def test_async_blocks_of_one_task_may_end_in_any_order(server: Server, name: str) -> None:
    async def test() -> None:
        async with tenure.AsyncClient(server.address) as client:
            lock = client.lock(name, shared=True, ttl=LONG)

            async def stream() -> AsyncGenerator[tenure.AsyncGrant]:
                async with lock as held:
                    yield held

            generator, stack = stream(), contextlib.AsyncExitStack()
            first, second = await generator.__anext__(), await stack.enter_async_context(lock)
            async with lock as third:
                await generator.aclose()
                assert first.lost and not second.lost
                await stack.aclose()
                assert second.lost and not third.lost

    run(test())


def test_each_async_stack_releases_its_own_grant(server: Server, name: str) -> None:
    async def test() -> None:
        async with tenure.AsyncClient(server.address) as client:
            lock = client.lock(name, shared=True, ttl=LONG)
            async with contextlib.AsyncExitStack() as outer, contextlib.AsyncExitStack() as inner:
                first = await outer.enter_async_context(lock)
                second = await inner.enter_async_context(lock)

                await outer.aclose()

                assert first.lost and not second.lost

    run(test())


def test_a_thread_releases_only_what_it_has_acquired(client: tenure.Client, name: str) -> None:
    lock = client.lock(name, permits=1, of=2, ttl=LONG)
    with ThreadPoolExecutor(1) as thread:
        mine, other = lock.acquire(), thread.submit(lock.acquire).result()
        lock.release()
        with pytest.raises(tenure.InvalidError, match="this thread"):
            lock.release()
        assert mine.lost and not other.lost
        thread.submit(lock.release).result()


def test_a_task_releases_only_what_it_has_acquired(server: Server, name: str) -> None:
    async def test() -> None:
        async with tenure.AsyncClient(server.address) as client:
            lock = client.leader(name, ttl=LONG)

            async def stranger() -> None:
                await lock.release()

            held = await asyncio.wait_for(lock.acquire(), SOON)
            with pytest.raises(tenure.InvalidError):
                await asyncio.ensure_future(stranger())
            await asyncio.shield(lock.release())
            assert held.lost

    run(test())


def test_a_second_entry_without_a_block_is_refused(client: tenure.Client, name: str) -> None:
    lock = client.lock(name, permits=1, of=2, ttl=LONG)
    first = lock.__enter__()
    with pytest.raises(tenure.InvalidError, match="without `with`"):
        lock.__enter__()
    with lock as second:
        lock.__exit__(None, None, None)
        assert first.lost and not second.lost


def test_a_task_that_is_cancelled_while_it_releases_still_does(server: Server, name: str) -> None:
    async def test() -> None:
        async with tenure.AsyncClient(server.address) as client:
            held = await client.lock(name, ttl=LONG).acquire()
            releasing = asyncio.ensure_future(held.release())
            await asyncio.sleep(0)
            releasing.cancel()
            with pytest.raises(asyncio.CancelledError):
                await releasing
            async with client.lock(name, wait=SOON):
                pass

    run(test())


def test_a_task_that_is_cancelled_while_it_waits_leaves_the_queue(
    server: Server, name: str
) -> None:
    async def test() -> None:
        async with tenure.AsyncClient(server.address) as client, client.lock(name):
            async with await client.session() as session:
                own = client.lock(name, ttl=LONG, wait=LONG)
                for lock in (own, client.lock(name, wait=LONG, session=session)):
                    waiting = asyncio.ensure_future(lock.acquire())
                    await until_waiters(client, name, 1)
                    waiting.cancel()
                    await until_waiters(client, name, 0)

    run(test())


async def until_waiters(client: tenure.AsyncClient, name: str, count: int) -> None:
    while (await client.read("locks:get", {"name": name}))["lock"]["waiter_count"] != str(count):
        await asyncio.sleep(0.05)


def test_a_session_is_renewed_while_its_lock_waits(client: tenure.Client, name: str) -> None:
    held = client.lock(name, ttl=3 * LONG).acquire()
    leases, keep = [], client._core.background.renew

    def spied(lease: Any, flow: Flow[None]) -> None:
        leases.append(lease)
        keep(lease, flow)

    client._core.background.renew = spied  # type: ignore[method-assign]
    with ThreadPoolExecutor(1) as thread:
        waiting = thread.submit(client.lock(name, ttl=LONG, wait=3 * LONG).acquire)
        try:
            until(lambda: has_waiter(client, name), "the wait")
            outlive(leases[0])
        finally:
            held.release()
        client.put(name, "mine", lock=waiting.result(SOON))


def waiting_session(client: tenure.Client, name: str) -> str:
    waiters = until(lambda: client.read("locks:get", {"name": name})["lock"]["waiters"], "the wait")
    return str(waiters[0]["session"])


def has_ended(client: tenure.Client, session: object) -> bool:
    with contextlib.suppress(tenure.NotFoundError):
        client.read("sessions:get", {"id": session})
        return False
    return True


def test_a_lock_that_has_to_wait_takes_one_call_and_its_release_another(
    client: tenure.Client, name: str, network: Network
) -> None:
    with ThreadPoolExecutor(1) as thread:
        with client.lock(name, ttl=LONG):
            network.requests.clear()
            waiting = thread.submit(client.lock(name, ttl=LONG, wait=LONG).acquire)
            session = waiting_session(client, name)
        waiting.result(SOON).release()
    # The tries of one call have the same body.
    calls = {one.body: one.url for one in network.requests if session.encode() in one.body}
    assert [url.rpartition("/")[2] for url in calls.values()] == ["locks:acquire", "txn:run"]


def test_a_caller_that_gives_up_ends_its_session_even_if_the_acquire_is_late(
    client: tenure.Client, name: str, network: Network
) -> None:
    late: list[ApiRequest] = []

    def intercept(request: ApiRequest) -> ApiResponse | None:
        if request.url.endswith("locks:acquire"):
            late.append(request)
            raise KeyboardInterrupt
        if not (late and request.url.endswith("sessions:end")):
            return None
        network.intercept = lambda request: None
        assert client._core._http.send(late[0]).status == 200  # type: ignore[union-attr]
        late.clear()
        return ApiResponse(410, {"code": "SESSION_EXPIRED"})

    network.intercept = intercept
    with pytest.raises(KeyboardInterrupt):
        client.lock(name, ttl=LONG, wait=LONG).acquire()
    acquire = next(one for one in network.requests if name.encode() in one.body)
    until(lambda: not late, "the late acquire")
    until(lambda: has_ended(client, json.loads(acquire.body)["session_id"]), "the end")


def test_a_wait_whose_session_is_ended_is_lost(client: tenure.Client, name: str) -> None:
    with ThreadPoolExecutor(1) as thread, client.lock(name, ttl=LONG):
        waiting = thread.submit(client.lock(name, ttl=LONG, wait=LONG).acquire)
        client.change("sessions:end", {"id": waiting_session(client, name)})
        assert isinstance(waiting.exception(SOON), tenure.LostError)


def test_a_renewal_that_arrives_before_its_acquire_does_not_end_the_wait(
    client: tenure.Client, name: str, network: Network
) -> None:
    def intercept(request: ApiRequest) -> None:
        if request.url.endswith("locks:acquire"):
            id = str(json.loads(request.body)["session_id"]).encode()
            skip(LONG / 2)
            until(lambda: sum(id in one.body for one in network.requests) > 2, "two renewals")

    network.intercept = intercept
    client.lock(name, ttl=LONG, wait=LONG).acquire().release()


@pytest.mark.parametrize("is_alive", [True, False])
def test_a_grant_after_the_deadline_counts_only_if_a_new_renewal_succeeds(
    client: tenure.Client, name: str, network: Network, is_alive: bool
) -> None:
    def intercept(request: ApiRequest) -> ApiResponse | None:
        if request.url.endswith("locks:acquire"):
            skip(LONG)
        elif request.url.endswith("sessions:renew") and not is_alive:
            return ApiResponse(410, {"code": "SESSION_EXPIRED"})
        return None

    network.intercept = intercept
    with contextlib.nullcontext() if is_alive else pytest.raises(tenure.LostError):
        client.lock(name, ttl=LONG).acquire().release()
    until(lambda: client.get_leader(name) is None, "the release")


def test_a_lock_is_held_though_many_calls_wait(server: Server, name: str) -> None:
    """Use more waiting calls than the 100 connections that pools usually have."""

    async def test() -> None:
        async with tenure.AsyncClient(server.address) as client, client.lock(name, ttl=3 * LONG):
            async with await client.session(ttl=3 * LONG) as session:
                lock = client.lock(name, wait=math.inf, session=session)
                waiting = [asyncio.ensure_future(lock.acquire()) for _ in range(110)]
                await until_waiters(client, name, len(waiting))
                async with client.lock(f"{name}-2", ttl=LONG) as held:
                    outlive(held._session._lease)
                    await client.put(name, "mine", lock=held)
                for one in waiting:
                    one.cancel()
                await asyncio.wait(waiting)

    run(test())


def test_one_leads_and_others_find_it(client: tenure.Client, name: str) -> None:
    led: list[str] = []

    def lead(candidate: str) -> None:
        with client.leader(name, value=candidate) as lead:
            led.append(candidate)
            found = client.get_leader(name)
            assert found and (found.text, found.token) == (candidate, lead.token)

    threads = [threading.Thread(target=lead, args=[candidate]) for candidate in ("ann", "bob")]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(led) == ["ann", "bob"]
    assert client.get_leader(name) is None


def test_a_leader_is_notified_of_a_candidate_with_a_higher_priority(
    client: tenure.Client, name: str
) -> None:
    other = threading.Thread(target=client.leader(name, "bob", ttl=LONG, priority=1).acquire)
    with client.leader(name, "ann", ttl=LONG) as lead:
        other.start()
        until(lambda: has_waiter(client, name), "the wait")
        renew(lead._session._lease)
        assert lead.should_yield
    other.join()


def test_permits_and_readers(client: tenure.Client, name: str) -> None:
    with client.lock(name, permits=1, of=2) as one, client.lock(name, permits=1, of=2) as two:
        assert sorted(one.slots + two.slots) == [0, 1]
        with pytest.raises(tenure.HeldError):
            client.lock(name, permits=1, of=2).acquire()
    with client.lock(f"{name}-s", shared=True), client.lock(f"{name}-s", shared=True) as reader:
        client.put(name, "read", lock=reader)


def test_a_lock_is_acquired_and_released_as_one_of_threading(
    client: tenure.Client, name: str
) -> None:
    lock = client.lock(name)
    lock.acquire()
    gc.collect()
    with pytest.raises(tenure.HeldError):
        client.lock(name).acquire()
    lock.release()
    lock.acquire().release()
    with pytest.raises(tenure.InvalidError):
        lock.release()
    client.lock(name).acquire()


def test_an_unreferenced_lock_is_released(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    client.lock(name, ttl=LONG).acquire()
    assert f"`{name}` is released" in caplog.text
    caplog.clear()
    with client.lock(name, wait=SOON):
        pass
    assert f"`{name}`" not in caplog.text


def test_a_lock_after_a_lock_needs_no_wait(client: tenure.Client, name: str) -> None:
    for _ in range(30):
        with client.lock(name):
            pass


def test_keys_counters_and_transactions(client: tenure.Client, name: str) -> None:
    assert client.get(name) is None
    client.put(name, b"\xff\x00", if_version=0)
    with pytest.raises(tenure.ConflictError) as conflict:
        client.put(name, "b", if_version=0)
    assert conflict.value.current
    record = client.get(name)
    assert record and (record.value, record.version) == (b"\xff\x00", 1)
    assert [one.key for one in client.list(name)] == [name]
    assert client.delete(name) and not client.delete(name)
    booking = tenure.Transaction().if_absent(name).put(name, "ann").add(f"{name}-sold", max=1)
    assert client.transaction(booking)
    taken = client.transaction(booking)
    assert not taken and taken.failed and taken.failed["current"]["value"] == "ann"
    with pytest.raises(tenure.ConflictError):
        client.counter(f"{name}-sold").add(max=1)
    assert [client.next(name, 2), client.next(name)] == [1, 3]


def test_the_revision_shows_that_a_key_was_replaced(client: tenure.Client, name: str) -> None:
    old = client.put(name, "ann", if_revision=0)
    assert client.delete(name, if_revision=old)
    new = client.put(name, "bob", if_revision=0)
    for stale in (0, old):
        with pytest.raises(tenure.ConflictError):
            client.put(name, "ann", if_revision=stale)
        with pytest.raises(tenure.ConflictError):
            client.delete(name, if_revision=stale)
        assert not client.transaction(tenure.Transaction().if_revision(name, stale).delete(name))
    assert client.transaction(tenure.Transaction().if_revision(name, new).delete(name))


def test_a_frozen_date_does_not_stop_renewals(client: tenure.Client, name: str) -> None:
    with freezegun.freeze_time("2020-01-31", ignore=["patience"]):
        with client.lock(name, ttl=LONG) as held:
            outlive(held._session._lease)


def test_the_last_seat_is_sold_once(client: tenure.Client, name: str) -> None:
    client.pool(name).create(1)
    with client.reserve(name, ttl=LONG) as seat:
        with pytest.raises(tenure.HeldError):
            client.reserve(name)
        seat.cancel()
    with client.reserve(name, wait=SOON) as seat:
        seat.confirm()
    with pytest.raises(tenure.HeldError):
        client.reserve(name)


def test_an_effect_happens_once(client: tenure.Client, name: str) -> None:
    attempts: list[tenure.Attempt] = []

    def fails(attempt: tenure.Attempt) -> str:
        attempts.append(attempt)
        raise tenure.RetryableError("not this time")

    with pytest.raises(tenure.RetryableError):
        client.once(f"mail={name}", fails, scope="test")

    perform, is_waiting = client._core._perform, threading.Event()

    def spied(action: Action) -> object:
        if isinstance(action, Pause):
            is_waiting.set()
        return perform(action)

    def sends(attempt: tenure.Attempt) -> str:
        attempts.append(attempt)
        assert is_waiting.wait(SOON), "the other caller waits"
        return "sent"

    client._core._perform = spied  # type: ignore[method-assign]
    with ThreadPoolExecutor(2) as threads:
        both = threads.map(
            lambda _: client.once(f"mail={name}", sends, scope="test", wait=SOON).ran, "ab"
        )
        assert sorted(both) == [False, True]
    done = client.once(f"mail={name}", sends, scope="test")
    assert (done.text, done.ran, done.unconfirmed) == ("sent", False, False)
    assert [one.number for one in attempts] == [1, 2]
    # Both attempts have the same effect key, so other systems can detect the repetition.
    assert attempts[0].effect_key == attempts[1].effect_key
    assert attempts[0].token < attempts[1].token


def test_the_fields_of_a_key_may_be_in_any_order(client: tenure.Client, name: str) -> None:
    assert client.once({"mail": "welcome", "user": name}, lambda _: "sent", scope="test").ran
    assert not client.once({"user": name, "mail": "welcome"}, lambda _: "sent", scope="test").ran
    assert not client.once(f"user={name},mail=welcome", lambda _: "sent", scope="test").ran
    assert client.once(
        {"mail": "welcome", "user": f"{name},mail=welcome"}, lambda _: "sent", scope="test"
    ).ran


@pytest.mark.parametrize(
    "result", [{"id": 1}, 5, "x" * 300_000, "\udcff"], ids=["dict", "int", "long", "surrogate"]
)
def test_an_effect_happens_once_whatever_it_returns(
    client: tenure.Client, name: str, result: Any
) -> None:
    client.once(f"mail={name}", lambda _: result, scope="test", on_unknown="retry")
    assert not client.once(
        f"mail={name}", lambda _: pytest.fail("twice"), scope="test", on_unknown="retry"
    ).ran


def test_an_effect_that_may_have_happened_is_not_done_again(
    client: tenure.Client, name: str
) -> None:
    def pays(attempt: tenure.Attempt) -> str:
        raise tenure.UnknownError("no response to counters:add, so it may have happened")

    with pytest.raises(tenure.UnknownError):
        client.once(f"pay={name}", pays, scope="test")
    with pytest.raises(tenure.NeedsReconcileError):
        client.once(f"pay={name}", lambda _: pytest.fail("twice"), scope="test", wait=SOON)


@pytest.mark.filterwarnings("ignore:coroutine")
def test_an_effect_that_was_only_promised_has_not_happened(
    client: tenure.Client, name: str
) -> None:
    async def sends(attempt: tenure.Attempt) -> str:
        return "sent"

    with pytest.raises(tenure.InvalidError, match="nothing of it has run"):
        client.once(f"mail={name}", sends, scope="test")
    assert client.once(f"mail={name}", lambda _: "sent", scope="test").ran


@pytest.mark.parametrize("instead", [KeyboardInterrupt(), NoResponse("cut off", sent=True)])
def test_an_effect_whose_claim_was_not_received_has_not_begun(
    server: Server, client: tenure.Client, name: str, instead: object
) -> None:
    with tenure.Client(server.address) as unlucky:
        perform = unlucky._core._perform

        def lose_responses(action: Action) -> object:
            result = perform(action)
            if isinstance(instead, BaseException):
                raise instead
            skip(SOON)  # Use up the call's timeout, so that it is not retried.
            return instead if isinstance(action, ApiRequest) else result

        unlucky._core._perform = lose_responses  # type: ignore[method-assign]
        with pytest.raises((KeyboardInterrupt, tenure.UnknownError)):
            unlucky.once(
                f"mail={name}", lambda _: pytest.fail("the client knows no attempt"), scope="test"
            )
        assert client.once(f"mail={name}", lambda _: "sent", scope="test", wait=SOON).ran


def test_an_effect_whose_task_was_cancelled_while_it_was_claimed_has_not_begun(
    server: Server, name: str
) -> None:
    async def test() -> None:
        async with tenure.AsyncClient(server.address) as client:
            perform, has_begun = client._core._perform_async, asyncio.Event()
            loop = asyncio.get_running_loop()

            async def hang(http: Any, action: Action) -> object:
                result = await perform(http, action)
                if asyncio.get_running_loop() is loop and not has_begun.is_set():
                    has_begun.set()
                    await asyncio.sleep(LONG)
                return result

            client._core._perform_async = hang  # type: ignore[method-assign]
            beginning = asyncio.ensure_future(
                client.once(f"mail={name}", lambda _: "too late", scope="test")
            )
            await has_begun.wait()
            beginning.cancel()
            assert (
                await client.once(f"mail={name}", lambda _: "sent", scope="test", wait=SOON)
            ).ran

    run(test())


def test_an_effect_of_a_task(server: Server, name: str) -> None:
    async def sends(attempt: tenure.Attempt) -> str:
        await asyncio.sleep(0)
        return "sent"

    async def test() -> None:
        async with tenure.AsyncClient(server.address) as client:
            assert (await client.once(f"mail={name}", sends, scope="test")).text == "sent"
            has_begun = asyncio.Event()

            async def hangs(attempt: tenure.Attempt) -> None:
                has_begun.set()
                await asyncio.sleep(LONG)

            slow = asyncio.ensure_future(client.once(f"slow={name}", hangs, scope="test"))
            await has_begun.wait()
            slow.cancel()
            # The attempt was cancelled during its work, so its outcome is unknown.
            with pytest.raises(tenure.NeedsReconcileError):
                await client.once(f"slow={name}", sends, scope="test", wait=SOON)

    run(test())


def test_one_async_client_serves_several_event_loops(server: Server, name: str) -> None:
    client = tenure.AsyncClient(server.address)

    async def add() -> int:
        return await client.counter(name).add()

    assert [asyncio.run(add()) for _ in range(3)] == [1, 2, 3]
    assert len(client._core._loops) == 1, "the connections of the others are kept"
    asyncio.run(client.close())


def test_two_threads_may_drop_the_same_event_loop(server: Server, name: str) -> None:
    client = tenure.AsyncClient(server.address)
    loops: Any = client._core._loops

    class Ended:
        def is_closed(self) -> bool:
            del loops[self]  # Simulates another thread that removes the closed loop first.
            return True

    ended = Ended()
    loops[ended] = None
    assert asyncio.run(client.counter(name).add()) == 1
    asyncio.run(client.close())


@pytest.mark.parametrize(
    "argument, program",
    [("/srv/report.py", "report.py"), ("/srv/shop/__main__.py", "shop"), ("-c", "python")],
)
def test_a_session_is_named_after_the_program(
    client: tenure.Client, name: str, monkeypatch: pytest.MonkeyPatch, argument: str, program: str
) -> None:
    monkeypatch.setattr("sys.argv", [argument, "--password=secret"])

    with client.lock(name, ttl=LONG):
        (holder,) = client.read("locks:get", {"name": name})["lock"]["holders"]

    assert holder["session_name"] == f"{program} on {socket.gethostname()}"
