"""Begun work survives an outage. `test_decisions.py` has the limits of a single call."""

import asyncio
import contextvars
import json
from typing import Any
from unittest.mock import Mock

import flask
import pytest
import tenure
from conftest import Network
from pages import ROOT
from patience import LONG, skip, until
from tenure._transport.errors import TlsRefusedError, is_outage, refused
from tenure._transport.flows import ApiRequest, ApiResponse, NoResponse
from test_queue import read_job, working

REFUSED = NoResponse("connection refused", sent=False)


def delay_next(network: Network, call: str) -> None:
    """Fails the next try of this call, after more than the client's timeout and any lease."""

    def intercept(request: ApiRequest) -> NoResponse | None:
        if not request.url.endswith(call):
            return None
        network.intercept = lambda request: None
        skip(LONG)
        return REFUSED

    network.intercept = intercept


def deliver(client: tenure.Client, queue: str, handler: Any, is_async: bool = False) -> Any:
    """Runs one job, and returns its record. No other call is open while the handler runs, so it may
    advance the clock."""
    id = client.enqueue(queue, "", max_attempts=1).id
    jobs: list[tenure.Job] = []

    def handle(job: tenure.Job) -> Any:
        jobs.append(job)
        return handler(job)

    with working(queue, handle, is_async, visibility=LONG):
        until(lambda: jobs and jobs[0]._attempt.has_exited, "the end of the handler")
    return read_job(client, id)


def test_only_begun_work_waits(client: tenure.Client, name: str, network: Network) -> None:
    contexts: list[contextvars.Context] = []

    def work(_: object) -> str:
        contexts.append(contextvars.copy_context())
        delay_next(network, "kv:put")
        client.put(name, "x")
        return "done"

    assert deliver(client, name, work)["state"] == "done"
    assert client.once(name, work, scope="test", ttl=LONG).result == "done"

    with pytest.raises(OSError):
        client.once(name + "/b", Mock(side_effect=OSError), scope="test", ttl=LONG)
    settled: tenure.Once = client.once(
        name + "/b", Mock(), scope="test", settle=lambda it: tenure.Done(work(it))
    )
    assert settled.result == "done"

    for outlived in contexts.copy():
        with pytest.raises(tenure.UnavailableError):
            outlived.run(work, None)


def test_a_protected_request_waits(
    client: tenure.Client, name: str, network: Network, limits: pytest.MonkeyPatch
) -> None:
    limits.setattr("tenure._web.exchange.REQUEST_WAIT_MAX", 2 * LONG)
    app = flask.Flask(name)

    @app.post("/pay")
    @client.idempotent(service="shop", caller=lambda request: "ann", ttl=LONG)
    def pay() -> str:
        delay_next(network, "kv:put")
        client.put(name, "x")
        return "paid"

    assert app.test_client().post("/pay", headers={"Idempotency-Key": name}).text == "paid"


@pytest.mark.parametrize("call", [":create", ":acquire", ":reserve"])
def test_a_lease_is_usable_after_a_long_wait(
    client: tenure.Client, name: str, network: Network, call: str, limits: pytest.MonkeyPatch
) -> None:
    limits.setattr(client._core.background, "renew", Mock())
    client.pool(name).create(1)
    acquire: Any = {
        ":create": lambda: client.session(LONG),
        ":acquire": lambda: client.lock(name, ttl=LONG),
        ":reserve": lambda: client.reserve(name, ttl=LONG),
    }

    def work(attempt: tenure.Attempt) -> None:
        delay_next(network, call)
        with acquire[call]() as held:
            held.check()
            if call == ":reserve":
                held.cancel()

    client.once(name, work, scope="test", ttl=LONG)


@pytest.fixture
def no_renewals(limits: pytest.MonkeyPatch) -> None:
    """After an outage, the handler's own calls then always arrive before the next heartbeat."""
    limits.setattr("tenure._transport.core.Background.renew", Mock())
    limits.setattr("tenure._jobs.worker.PAUSE_MAX", 0.01)
    limits.setattr("tenure._jobs.async_worker.CHECK_EVERY", 0.01)


def test_a_write_is_not_resent_after_its_lock_is_lost(
    client: tenure.Client, name: str, network: Network, no_renewals: None
) -> None:
    def work(attempt: tenure.Attempt) -> None:
        with pytest.raises(tenure.LostError), client.lock(name, ttl=2 * LONG):
            delay_next(network, "kv:put")
            client.put(name, "still held")

            delay_next(network, "kv:put")
            with pytest.raises(tenure.UnavailableError):
                client.put(name, "stale")

            delay_next(network, "queues:enqueue")
            client.enqueue(name, "")

        delay_next(network, "kv:put")
        client.put(name, "after the block")

    client.once(name, work, scope="test", ttl=LONG)
    assert len(network.calls("kv:put")) == 5


def test_a_lock_around_begun_work_guards_its_writes(
    server: object, name: str, network: Network, no_renewals: None
) -> None:
    async def main() -> None:
        async with tenure.AsyncClient() as client:
            lock = client.lock(name, ttl=LONG)
            await asyncio.ensure_future(lock.acquire())

            delay_next(network, "kv:put")
            with pytest.raises(tenure.UnavailableError):
                await client.once(
                    name, lambda attempt: client.put(name, "stale"), scope="test", ttl=LONG
                )

    asyncio.run(main())


@pytest.mark.parametrize("is_step", [False, True])
def test_protected_work_outlasts_its_leases(
    client: tenure.Client, name: str, no_renewals: None, is_step: bool
) -> None:
    async def handle(job: tenure.Job) -> None:
        async def charge(attempt: tenure.Attempt) -> None:
            skip(LONG)
            await asyncio.sleep(0.1)
            job.check()
            attempt.check()

        async with tenure.AsyncClient() as other:
            if is_step:
                await job.step(name, charge, ttl=LONG)
            else:
                await other.once(name, charge, scope="test", ttl=LONG)
            job.check()

    assert deliver(client, name, handle, is_async=True)["state"] == "done"


@pytest.mark.parametrize("is_told", [False, True])
def test_a_lease_is_revived_unless_the_handler_has_seen_its_end(
    client: tenure.Client, name: str, no_renewals: None, is_told: bool
) -> None:
    def handle(job: tenure.Job) -> None:
        skip(LONG)
        if is_told:
            assert job.cancelled
            client._core.run(job._revive())
        job.step("mail", lambda step: bool(mail()), on_unknown="retry", ttl=LONG)

    mail = Mock(return_value=None)
    assert deliver(client, name, handle)["state"] == ("dead" if is_told else "done")
    assert mail.call_count == (0 if is_told else 1)


def test_a_grant_is_given_back_if_the_job_was_cancelled_meanwhile(
    client: tenure.Client, name: str, network: Network
) -> None:
    def handle(job: tenure.Job) -> None:
        network.intercept = lambda request: (
            job._request_cancel() if request.url.endswith(":begin") else None
        )
        job.step("mail", mail, ttl=LONG)

    mail: Any = Mock()
    deliver(client, name, handle)
    mail.assert_not_called()
    assert any(b"nothing_ran" in request.body for request in network.requests)


@pytest.mark.parametrize("has_protected", [False, True])
def test_only_unprotected_work_is_cancelled(
    client: tenure.Client, name: str, no_renewals: None, has_protected: bool
) -> None:
    events: list[str] = []

    async def handle(job: tenure.Job) -> None:
        is_charging = asyncio.Event()

        async def charge(step: tenure.Attempt) -> None:
            is_charging.set()
            await asyncio.to_thread(until, lambda: events)
            await asyncio.sleep(0.1)
            job.check()
            events.append("charged")

        async def mail(step: tenure.Attempt) -> None:
            skip(LONG)
            try:
                await asyncio.sleep(LONG)
            finally:
                events.append("cancelled")

        charges = []
        if has_protected:
            charges.append(
                asyncio.ensure_future(
                    tenure.AsyncClient().once(name, charge, scope="test", ttl=LONG)
                )
            )
            await is_charging.wait()
        try:
            await job.step("mail", mail, on_unknown="retry", ttl=LONG)
        finally:
            await asyncio.gather(*charges)

    assert deliver(client, name, handle, is_async=True)["state"] == "dead"
    assert events == (["cancelled", "charged"] if has_protected else ["cancelled"])


def test_unprotected_work_is_cancelled_in_a_task_that_is_not_awaited_yet(
    client: tenure.Client, name: str, no_renewals: None
) -> None:
    async def mail(step: tenure.Attempt) -> None:
        skip(LONG)
        await asyncio.sleep(LONG)

    async def handle(job: tenure.Job) -> None:
        mailing = tenure.AsyncClient().once(name, mail, scope="test", on_unknown="retry", ttl=LONG)
        task = asyncio.ensure_future(mailing)
        try:
            await asyncio.sleep(LONG)
        finally:
            with pytest.raises(tenure.LostError):
                await task
            events.append("cancelled")

    events: list[str] = []
    assert deliver(client, name, handle, is_async=True)["state"] == "dead"
    assert events == ["cancelled"]


def test_a_worker_survives_the_start_of_access_control(
    client: tenure.Client, name: str, network: Network
) -> None:
    refusals = [ApiResponse(401, b'{"code": "UNAUTHENTICATED"}')]

    def intercept(request: ApiRequest) -> ApiResponse | None:
        return refusals.pop() if refusals and request.url.endswith(":receive") else None

    network.intercept = intercept
    assert deliver(client, name, lambda job: None)["state"] == "done"
    assert not refusals


def test_all_clients_agree_on_what_an_outage_is() -> None:
    table = json.loads((ROOT / "tests/clients/conformance/outages.json").read_text())
    errors = {
        "unavailable": tenure.UnavailableError(),
        "unknown": tenure.UnknownError(),
        "certificate": TlsRefusedError(),
        "lost": tenure.LostError(),
        "invalid": tenure.InvalidError(),
        "foreign": TimeoutError(),
    }

    expected = {row["kind"]: row["outage"] for row in table["errors"]}
    assert {kind: is_outage(error) for kind, error in errors.items()} == expected
    for group, codes in table["refusals"].items():
        assert {is_outage(refused({"code": code})) for code in codes} == {group == "outage"}
