"""The loop that all followers share: waits for a change, callbacks and failures."""

import asyncio
import base64
import gc
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import tenure
import tenure.testing
from conftest import Network, Server, logged, publish, refusal
from patience import LONG, SOON, until
from tenure._primitives import follower as _follower
from tenure._transport.context import NO_WORK, PROCESS, current_context
from tenure._transport.flows import ApiRequest, ApiResponse, NoResponse, Pause, Reply

SILENCE = NoResponse("timed out", sent=True)


def is_wait(request: ApiRequest) -> bool:
    return request.url.endswith("watch:poll") and b"wait_ms" in request.body


@pytest.fixture(autouse=True)
def short_rounds(limits: pytest.MonkeyPatch) -> None:
    """A test can only intercept the next request, so the current one should end soon."""
    limits.setattr(_follower, "POLL_WAIT", 0.1)


def test_a_follower_has_the_leader_and_knows_when_there_is_none(
    client: tenure.Client, name: str
) -> None:
    follower = client.follow_leader(name)
    assert (follower.value, follower.stale, follower.error) == (None, False, None)

    with client.leader(name, "ann:80", ttl=LONG) as lead:
        assert follower.wait_changed(SOON)
        assert follower.value == tenure.Leader(b"ann:80", lead.token)

    assert follower.wait_changed(SOON)
    assert follower.value is None


def test_a_follower_fails_with_its_first_read(reserved: str) -> None:
    with tenure.Client(reserved, timeout=0.1) as away:
        with pytest.raises(tenure.UnavailableError, match="follow_leader"):
            away.follow_leader("scheduler")
        with pytest.raises(tenure.UnavailableError):
            away.registry().follow("web")


def test_a_wait_returns_an_earlier_change_once(client: tenure.Client, name: str) -> None:
    settings = client.settings(name, 0)
    assert not settings.wait_changed(0)

    publish(client, name, "1")
    until(lambda: settings.value == 1)

    assert [settings.wait_changed(0), settings.wait_changed(0.01)] == [True, False]


def test_a_change_wakes_all_waiters(server: Server, client: tenure.Client, name: str) -> None:
    async def test() -> list[bool]:
        async with tenure.AsyncClient(server.address) as own:
            settings = await own.settings(name, 0)
            waits = [asyncio.ensure_future(settings.wait_changed(SOON)) for _ in range(3)]
            await asyncio.sleep(0)

            publish(client, name, "1")
            return await asyncio.gather(*waits)

    assert asyncio.run(test()) == [True] * 3


@pytest.mark.parametrize("closed", ["follower", "client"])
def test_closing_ends_a_wait_with_an_error(client: tenure.Client, name: str, closed: str) -> None:
    follower = client.follow_leader(name)

    with ThreadPoolExecutor() as threads:
        waiting = threads.submit(follower.wait_changed)
        (follower.close if closed == "follower" else client.close)()

        with pytest.raises(tenure.InvalidError, match="is closed"):
            waiting.result()
    assert follower.stale


def test_a_follower_of_a_test_ends_with_that_test(client: tenure.Client, name: str) -> None:
    with tenure.testing.serve() as server:
        publish(server.client, name, "1")
        settings = client.settings(name, 0)
        assert (settings.value, settings.stale) == (1, False)

    with pytest.raises(tenure.InvalidError, match="is closed"):
        settings.wait_changed()


def test_only_a_callback_keeps_a_dropped_follower_alive(client: tenure.Client, name: str) -> None:
    seen: list[int] = []
    client.settings(name, 0, on_change=seen.append)
    client.settings(name, 0)
    assert seen == [0]

    gc.collect()
    until(lambda: len(client._core.followers) == 1, "the end of the other follower")
    publish(client, name, "1")

    until(lambda: seen == [0, 1], "the callback")


def test_a_closed_follower_ignores_changes(client: tenure.Client, name: str) -> None:
    seen: list[int] = []
    with client.settings(name, 0, on_change=seen.append) as closed:
        witness = client.settings(name, 0)

    publish(client, name, "1")
    assert witness.wait_changed(SOON)

    assert (closed.value, seen) == (0, [0])


def test_the_errors_of_a_callback_are_logged(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    settings = client.settings(name, 0, on_change=lambda value: 1 / 0)

    publish(client, name, "1")

    until(lambda: len(logged(caplog, f"`on_change` of setting `{name}` has failed")) == 2)
    assert (settings.value, settings.stale) == (1, False)


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_the_blocking_client_refuses_an_async_callback(
    client: tenure.Client, name: str, is_wrapped: bool
) -> None:
    async def on_change(value: object) -> None:
        pass

    with pytest.raises(tenure.InvalidError, match="AsyncClient"):
        client.follow_leader(
            name, on_change=(lambda it: on_change(it)) if is_wrapped else on_change
        )
    assert not client._core.followers


def test_an_async_callback_is_awaited_on_the_loop_and_skips_to_the_newest_value(
    server: Server, client: tenure.Client, name: str
) -> None:
    async def test() -> None:
        seen: asyncio.Queue[tuple[int, object]] = asyncio.Queue()
        may_return = asyncio.Event()
        loop = asyncio.get_running_loop()

        async def on_change(value: int) -> None:
            await seen.put((value, asyncio.get_running_loop()))
            if value == 1:
                await may_return.wait()

        async with tenure.AsyncClient(server.address) as own:
            settings = await own.settings(name, 0, on_change=on_change)
            assert seen.get_nowait() == (0, loop)

            for value in (1, 2, 3, 4):
                publish(client, name, str(value))
                assert await settings.wait_changed(SOON)
                if value == 1:
                    assert await seen.get() == (1, loop)
            assert seen.empty()

            may_return.set()
            assert (await seen.get())[0] >= 3

    asyncio.run(test())


def test_after_its_event_loop_has_ended_only_a_plain_callback_continues(
    server: Server, client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    seen: list[int] = []
    own = tenure.AsyncClient(server.address)
    asyncio.run(own.settings(name, 0, on_change=seen.append))
    asyncio.run(own.settings(name, 0, on_change=lambda value: asyncio.sleep(0)))

    publish(client, name, "1")

    until(lambda: seen == [0, 1] and logged(caplog, "cannot be awaited"))
    asyncio.run(own.close())


def test_a_follower_is_no_part_of_the_work_that_starts_it(server: Server, name: str) -> None:
    async def test() -> None:
        contexts: asyncio.Queue[Any] = asyncio.Queue()

        async def work(attempt: tenure.Attempt) -> None:
            await own.settings(name, 0, on_change=lambda _: contexts.put(current_context()))

        async with tenure.AsyncClient(server.address) as own:
            await own.once(name, work, scope="test", ttl=LONG)
            await own.change("configs:publish", {"key": name, "content": "1"})

            first, second = await contexts.get(), await contexts.get()
            assert (first.work, second.work, second.owner) == (NO_WORK, NO_WORK, PROCESS)

    asyncio.run(test())


def test_a_forked_child_gets_the_change_that_a_slow_callback_has_missed(
    client: tenure.Client, name: str
) -> None:
    parent = os.getpid()
    may_return = threading.Event()
    seen: list[int] = []

    def on_change(value: int) -> None:
        if value and os.getpid() == parent:
            may_return.wait(SOON)
        seen.append(value)

    settings = client.settings(name, 0, on_change=on_change)
    publish(client, name, "1")
    assert settings.wait_changed(SOON)

    child = os.fork()
    if not child:
        try:
            until(lambda: seen == [0, 1])
        finally:
            os._exit(seen != [0, 1])
    may_return.set()

    assert os.waitpid(child, 0)[1] == 0


def test_a_silent_member_is_left_without_a_warning(
    server: Server, name: str, network: Network, caplog: pytest.LogCaptureFixture
) -> None:
    members = [server.address, server.address.replace("127.0.0.1", "localhost")]
    with tenure.Client(members) as client:
        settings = client.settings(name, 0)
        silent = client._core.members[client._core.member]
        healthy = client._core.members[1 - client._core.member]
        unanswered: list[ApiRequest] = []

        def go_silent(request: ApiRequest) -> Reply | None:
            is_affected = request.url.startswith(silent) and name.encode() in request.body
            if not is_affected or not (unanswered or is_wait(request)):
                return None
            unanswered.append(request)
            return SILENCE

        network.intercept = go_silent
        until(lambda: unanswered)
        with tenure.Client(healthy) as other:
            publish(other, name, "1")

        assert settings.wait_changed(SOON)
    assert len(unanswered) == 1
    assert not logged(caplog, name)


def test_a_wait_has_its_own_limit_whatever_the_timeout_of_the_client(
    server: Server, name: str, network: Network, limits: pytest.MonkeyPatch
) -> None:
    limits.setattr(_follower, "TRY_TIMEOUT", SOON + 1)

    with tenure.Client(server.address, timeout=300) as client, client.follow_leader(name):
        until(lambda: any(is_wait(request) for request in network.requests))

    ours = [request for request in network.requests if name.encode() in request.body]
    assert {request.timeout for request in ours} == {SOON + 1}


def test_each_kind_of_failure_is_logged_once_and_so_is_its_end(
    client: tenure.Client, name: str, network: Network, caplog: pytest.LogCaptureFixture
) -> None:
    def fail_three_times(reply: Reply) -> None:
        failures: list[ApiRequest] = []

        def intercept(request: ApiRequest) -> Reply | None:
            if name.encode() not in request.body:
                return None
            failures.append(request)
            return reply

        network.intercept = intercept
        until(lambda: len(failures) > 3)

    publish(client, name, "1")
    settings = client.settings(name, 0)

    fail_three_times(refusal("DENIED"))
    assert (settings.value, settings.stale) == (1, True)
    assert isinstance(settings.error, tenure.DeniedError)
    fail_three_times(ApiResponse(200, {"header": {}}))
    assert isinstance(settings.error, KeyError)
    network.intercept = lambda request: None

    until(lambda: logged(caplog, f"can follow setting `{name}` again") == ["WARNING"])
    assert logged(caplog, f"cannot follow setting `{name}`") == ["WARNING"] * 2
    assert not settings.stale
    assert not settings.wait_changed(0)


def test_a_follower_slows_down_to_polling_if_all_waits_are_refused(
    client: tenure.Client, name: str, network: Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []

    def skip_pause(seconds: float) -> Pause:
        pauses.append(seconds)
        return Pause(0.01)

    monkeypatch.setattr(_follower, "Pause", skip_pause)
    monkeypatch.setattr(_follower, "now", lambda: 0)
    network.intercept = lambda request: refusal("RATE_LIMITED") if is_wait(request) else None
    settings = client.settings(name, 0)

    publish(client, name, "1")
    until(lambda: settings.value == 1 and len(pauses) >= 8)

    assert pauses[:8] == [0, 0.1, 0.2, 0.4, 0.8, 1.6, 2, 2]
    assert not settings.stale


def test_a_follower_reads_the_password_file_again(
    own_server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "password"
    file.write_text("old secret")
    monkeypatch.setenv("TENURE_PASSWORD_FILE", str(file))
    with tenure.Client(own_server.address) as client:
        client.change("users:add", {"name": "root", "password": "old secret", "roles": ["root"]})
        client.change("access:enable")

    with tenure.Client(own_server.address, user="root") as root:
        settings = root.settings("limit", 0)
        root.change("users:set-password", {"name": "root", "password": "new secret"})
        until(lambda: isinstance(settings.error, tenure.DeniedError), "the refusal")

        file.write_text("new secret")
        until(lambda: not settings.stale, "the login")


def test_the_password_file_is_read_again_even_if_no_login_is_refused(
    client: tenure.Client, reserved: str, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    last = tmp_path / "last"
    client.settings(name, 0, file=last).close()
    file = tmp_path / "password"
    file.write_text("old secret")
    monkeypatch.setenv("TENURE_PASSWORD_FILE", str(file))
    login = "Basic " + base64.b64encode(b"ann:new secret").decode()

    with (
        tenure.Client(reserved, user="ann", timeout=0.1) as away,
        away.settings(name, 0, file=last),
    ):
        file.write_text("new secret")

        until(lambda: away._core._headers["authorization"] == login, "the new password")
