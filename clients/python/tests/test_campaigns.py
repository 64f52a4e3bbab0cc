"""`run_as_leader`. The conformance suite has its rules under real outages and freezes."""

import asyncio
import contextlib
import logging
import signal
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
import tenure.testing
from conftest import Network, Programs, Server
from patience import LONG, SOON, outlive, skip, until
from tenure._leases import campaign
from tenure._transport.flows import ApiRequest, ApiResponse, NoResponse
from test_locks import force_release, has_waiter, run, until_waiters

REFUSED = NoResponse("connection refused", sent=False)


@pytest.fixture
def soon_stuck(limits: pytest.MonkeyPatch) -> None:
    limits.setattr(campaign, "STUCK_AFTER", 0.1)


def never(term: object) -> Any:
    pytest.fail("the work ran")


def test_the_result_is_passed_on_after_stepping_down(client: tenure.Client, name: str) -> None:
    def work(term: tenure.Term) -> tenure.Leader | None:
        client.put(name, "mine", lock=term)
        return client.get_leader(name)

    leader = client.run_as_leader(name, work, value="ann", ttl=LONG)

    assert leader and leader.text == "ann"
    assert client.get_leader(name) is None


@pytest.mark.parametrize("loss", ["expired", "unnoticed"])
def test_after_a_loss_an_error_ends_only_the_term(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture, loss: str
) -> None:
    tokens: list[int] = []

    def work(term: Any) -> None:
        tokens.append(term.token)
        if len(tokens) == 1:
            skip(LONG) if loss == "expired" else force_release(client, term)
        raise KeyError(len(tokens))

    with pytest.raises(KeyError, match="2"):
        client.run_as_leader(name, work, ttl=LONG)

    assert tokens[0] < tokens[1]
    assert [one.levelname for one in caplog.records if name in one.message] == ["WARNING", "ERROR"]


def test_a_lost_response_to_the_release_does_not_repeat_the_work(
    client: tenure.Client, name: str, network: Network
) -> None:
    def lose_response(request: ApiRequest) -> NoResponse | None:
        if not request.url.endswith("txn:run"):
            return None
        network.intercept = lambda request: None
        client._core._http.send(request)
        return NoResponse("cut off", sent=True)

    network.intercept = lose_response
    terms: list[tenure.Term] = []
    client.run_as_leader(name, terms.append, ttl=LONG)

    assert len(terms) == 1


@pytest.mark.parametrize("is_stopped", [False, True])
def test_an_error_in_an_outage_ends_only_the_term_unless_the_call_is_stopped(
    client: tenure.Client, name: str, network: Network, is_stopped: bool
) -> None:
    stop = threading.Event()
    tokens: list[int] = []

    def refuse_release(request: ApiRequest) -> NoResponse | None:
        if not request.url.endswith("txn:run") or len(tokens) > 1:
            return None
        stop.set() if is_stopped else skip(LONG)
        return REFUSED

    def work(term: tenure.Term) -> None:
        tokens.append(term.token)
        raise KeyError(len(tokens))

    network.intercept = refuse_release
    with pytest.raises(KeyError, match="1" if is_stopped else "2"):
        client.run_as_leader(name, work, ttl=LONG, stop=stop)


def chained(error: Exception, **links: object) -> Exception:
    for link, value in links.items():
        setattr(error, f"__{link}__", value)
    return error


OUTAGE = tenure.UnavailableError("no server")


@pytest.mark.parametrize(
    ("error", "is_outage"),
    [
        (OUTAGE, True),
        (tenure.LimitError({"code": "RATE_LIMITED"}), True),
        (chained(KeyError(), cause=chained(OSError(), context=OUTAGE)), True),
        (chained(KeyError(), context=OUTAGE, suppress_context=True), False),
        (tenure.LimitError({"code": "QUOTA"}), False),
        (TimeoutError(), False),
    ],
)
def test_an_error_of_an_outage_ends_only_the_term_even_if_the_lease_lasts(
    client: tenure.Client, name: str, error: Exception, is_outage: bool
) -> None:
    work = Mock(side_effect=[error, "done"])

    with contextlib.nullcontext() if is_outage else pytest.raises(type(error)):
        assert client.run_as_leader(name, work, ttl=LONG) == "done"


def test_an_outage_is_found_in_a_group_of_errors(client: tenure.Client, name: str) -> None:
    group = ExceptionGroup("tasks", [OUTAGE])

    assert client.run_as_leader(name, Mock(side_effect=[group, "done"]), ttl=LONG) == "done"


def test_an_outage_before_the_call_excuses_no_error(client: tenure.Client, name: str) -> None:
    try:
        raise tenure.UnavailableError("no server")
    except tenure.UnavailableError:
        with pytest.raises(KeyError):
            client.run_as_leader(name, Mock(side_effect=[KeyError(), "done"]), ttl=LONG)


def test_the_pause_after_an_outage_doubles_up_to_the_ttl_until_a_term_lasts() -> None:
    pauses = [0.0]
    for lasted in (0, 0, 1, 0, 0, 0, 3):
        pauses.append(campaign.pause_after_outage(pauses[-1], lasted, ttl=3))

    assert pauses[1:] == [0.25, 0.5, 1, 2, 3, 3, 0.25]


def test_a_stop_ends_the_pause_after_an_outage(
    client: tenure.Client, name: str, limits: pytest.MonkeyPatch
) -> None:
    limits.setattr(campaign, "TERM_PAUSE_MIN", LONG)
    stop, work = threading.Event(), Mock(side_effect=OUTAGE)

    with ThreadPoolExecutor(1) as thread:
        call = thread.submit(client.run_as_leader, name, work, ttl=LONG, stop=stop)
        until(lambda: work.called and client.get_leader(name) is None, "the step-down")
        stop.set()

        assert (call.result(SOON), work.call_count) == (None, 1)


@pytest.mark.parametrize("loop", ["wait_lost", "lost", "check"])
@pytest.mark.parametrize("how", ["event", "close"])
def test_a_stop_ends_every_loop_and_keeps_the_lock_until_then(
    server: Server,
    client: tenure.Client,
    name: str,
    limits: pytest.MonkeyPatch,
    loop: str,
    how: str,
) -> None:
    own, stop = tenure.Client(server.address), threading.Event()

    def work(term: tenure.Term) -> str:
        with limits.context() as impatient:
            impatient.setattr("tenure._transport.core.EXIT_TIMEOUT", 0)
            stop.set() if how == "event" else own.close()

        try:
            until(term.check if loop == "check" else lambda: term.lost)
            assert term.wait_lost() and term.stopping
        finally:
            outlive(term._session._lease)
            own.put(name, "last", lock=term)
        return "ignored"

    assert own.run_as_leader(name, work, ttl=LONG, stop=stop) is None
    assert client.get(name) and client.get_leader(name) is None
    assert how == "event" or own._core.background._loop is None


def test_closing_the_client_ends_a_campaign_that_waits(
    server: Server, client: tenure.Client, name: str
) -> None:
    with ThreadPoolExecutor(1) as thread, client.lock(name, ttl=LONG):
        with tenure.Client(server.address, timeout=300) as own:
            call = thread.submit(own.run_as_leader, name, never, ttl=LONG)
            until(lambda: has_waiter(client, name), "the wait")

        assert call.result(SOON) is None
        assert not has_waiter(client, name)


def test_an_exit_ends_the_call_even_if_the_cleanup_fails_after_a_loss(
    client: tenure.Client, name: str
) -> None:
    terms: list[tenure.Term] = []

    def work(term: tenure.Term) -> None:
        terms.append(term)
        try:
            skip(LONG if len(terms) == 1 else 0)
            sys.exit(3)
        finally:
            client.put(name, "last", lock=term)

    with pytest.raises(SystemExit):
        client.run_as_leader(name, work, ttl=LONG)
    assert len(terms) == 1


def test_a_mistake_ends_only_the_first_campaign(
    client: tenure.Client, name: str, network: Network, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(*replies: Any) -> None:
        left = list(replies)
        network.intercept = lambda it: left.pop(0) if left and "acquire" in it.url else None

    def refusal(code: str) -> ApiResponse:
        return ApiResponse(400, {"code": code})

    caplog.set_level(logging.INFO)
    refuse(refusal("DENIED"))
    with pytest.raises(tenure.DeniedError):
        client.run_as_leader(name, never)

    refuse(*map(refusal, ["QUOTA", "QUOTA", "HELD", "DENIED", "DENIED", "NOT_FOUND"]))
    assert client.run_as_leader(name, lambda term: "led", ttl=LONG) == "led"

    levels = [one.levelname for one in caplog.records if name in one.message]
    assert levels == ["WARNING", "INFO", "WARNING", "WARNING", "INFO"]


def test_a_waiting_campaign_reports_an_outage(
    client: tenure.Client, name: str, network: Network, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    with ThreadPoolExecutor(1) as thread, client.lock(name, ttl=10 * LONG):
        thread.submit(client.run_as_leader, name, lambda term: None, ttl=6 * LONG)
        until(lambda: has_waiter(client, name), "the wait")

        network.intercept = lambda request: REFUSED
        skip(4 * LONG)
        until(lambda: network.calls("sessions:renew"), "a renewal")
        skip(LONG)
        until(lambda: "cannot campaign" in caplog.text, "the warning")
        network.intercept = lambda request: None
        until(lambda: "can campaign" in caplog.text, "the recovery")

    assert caplog.text.count("cannot campaign") == 1


def test_a_campaign_is_refused_inside_other_work(client: tenure.Client, name: str) -> None:
    def refused(message: str) -> Callable[[object], str]:
        def work(_: object) -> str:
            with pytest.raises(tenure.InvalidError, match=message):
                client.run_as_leader(name, never)
            return "refused"

        return work

    assert client.once(name, refused("inside a job"), scope="test").result == "refused"
    assert client.run_as_leader(name, refused("wait for itself")) == "refused"


def test_a_loss_cancels_the_task_and_the_next_term_waits_for_it(server: Server, name: str) -> None:
    events: list[str] = []

    async def work(term: tenure.AsyncTerm) -> str:
        events.append("begun")
        if len(events) > 1:
            return "done"
        try:
            skip(LONG)
            await asyncio.Event().wait()
        finally:
            await client.put(name, "cleanup", fence=False)
            events.append("ended")
        return "not cancelled"

    async def test() -> None:
        async with client:
            assert await client.run_as_leader(name, work, ttl=LONG) == "done"

    client = tenure.AsyncClient(server.address)
    run(test())
    assert events == ["begun", "ended", "begun"]


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_cancellation_ends_the_call_even_if_the_work_swallows_it(
    server: Server, name: str, is_lost: bool
) -> None:
    async def test() -> None:
        async def work(term: tenure.AsyncTerm) -> None:
            skip(LONG if is_lost else 0)
            call.cancel()
            with pytest.raises(asyncio.CancelledError):
                await asyncio.Event().wait()

        async with tenure.AsyncClient(server.address) as client:
            call = asyncio.ensure_future(client.run_as_leader(name, work, ttl=LONG))
            await asyncio.wait([call])

            assert call.cancelled()
            async with client.lock(name, wait=SOON):
                await until_waiters(client, name, 0)

    run(test())


def test_a_standby_whose_loop_is_blocked_leaves_the_queue_and_returns(
    server: Server, client: tenure.Client, name: str
) -> None:
    async def work(term: tenure.AsyncTerm) -> str:
        return "led"

    async def test() -> None:
        async with tenure.AsyncClient(server.address) as own:
            with client.lock(name, ttl=LONG):
                call = asyncio.ensure_future(own.run_as_leader(name, work, ttl=1))
                await until_waiters(own, name, 1)

                until(lambda: not has_waiter(client, name), "the end of the blocked session")

            assert await call == "led"

    run(test())


def test_a_loop_that_is_blocked_between_the_grant_and_the_work_loses_the_lock(
    server: Server, client: tenure.Client, name: str, limits: pytest.MonkeyPatch, soon_stuck: None
) -> None:
    await_work = campaign.Campaign._await_work
    stuck: list[tenure.AsyncTerm] = []

    async def block_once(self: Any, term: tenure.AsyncTerm) -> Any:
        limits.setattr(campaign.Campaign, "_await_work", await_work)
        until(lambda: client.get_leader(name) is None, "the end of the blocked session")
        return await await_work(self, term)

    async def work(term: tenure.AsyncTerm) -> None:
        terms.append(term)

    async def test() -> None:
        async with tenure.AsyncClient(server.address) as own:
            await own.run_as_leader(name, work, ttl=2, on_stuck=stuck.append)

    terms: list[tenure.AsyncTerm] = []
    limits.setattr(campaign.Campaign, "_await_work", block_once)
    run(test())

    assert (len(terms), stuck) == (1, [])


# The main thread sleeps in short slices, because a signal that arrives just before a blocking call
# is not handled until that call returns. It does not poll a future: `SystemExit` could leave that
# future's mutex locked.
SLEEPERS = {
    "threads": """
def work(term):
    try:
        print("leads", flush=True)
        term.wait_lost()
    finally:
        tenure.put(name, "last", lock=term)
tenure.run_as_leader(name, work, ttl=600)
""",
    "own threads": """
from concurrent.futures import ThreadPoolExecutor
def lead(term):
    term.wait_lost()
    tenure.put(name, "last", lock=term)
def work(term):
    with ThreadPoolExecutor() as pool:  # Leaving this block waits for `lead`.
        pool.submit(lead, term)
        print("leads", flush=True)
        while True:
            time.sleep(0.05)
tenure.run_as_leader(name, work, ttl=600)
""",
    "another thread": """
import threading
def work(term):
    print("leads", flush=True)
    term.wait_lost()
    tenure.put(name, "last", lock=term)
threading.Thread(target=lambda: tenure.run_as_leader(name, work, ttl=600)).start()
while True:
    time.sleep(0.05)
""",
    "asyncio": """
async def work(term):
    try:
        print("leads", flush=True)
        await asyncio.sleep(600)
    finally:
        await client.put(name, "last", lock=term)
client = tenure.AsyncClient()
asyncio.run(client.run_as_leader(name, work, ttl=600))
""",
}
START = "import asyncio, sys, time, patience, tenure; name = sys.argv[1]\n"


@pytest.mark.parametrize("kind", SLEEPERS)
def test_sigterm_steps_down_after_the_cleanup(
    client: tenure.Client, programs: Programs, name: str, kind: str
) -> None:
    program = programs.start("-c", START + "tenure.exit_on_sigterm()" + SLEEPERS[kind], name)
    assert program.stdout and program.stdout.readline() == "leads\n"

    program.send_signal(signal.SIGTERM)

    assert program.wait(SOON) == 128 + signal.SIGTERM
    assert client.get(name) and client.get_leader(name) is None


def test_a_campaign_after_sigterm_leads_only_if_the_program_continues(
    programs: Programs, name: str
) -> None:
    text = """
import contextlib, signal, threading
def late():
    threading.main_thread().join()
    print(tenure.run_as_leader(name, lambda term: "led late"))
tenure.exit_on_sigterm()
with contextlib.suppress(SystemExit):
    signal.raise_signal(signal.SIGTERM)
print(tenure.run_as_leader(name, lambda term: "led"))
threading.Thread(target=late).start()
"""
    assert programs.run("-c", START + text, name) == "led\nNone\n"


@pytest.mark.parametrize("kind", ["threads", "asyncio", "gevent"])
def test_work_that_ignores_a_loss_ends_the_process(
    programs: Programs, name: str, kind: str
) -> None:
    text = """
tenure._leases.campaign.STUCK_AFTER = 0.1
block = time.sleep
if sys.argv[2] == "gevent":
    from gevent import monkey; monkey.patch_all()
def work(term):
    patience.skip(600)
    block(600)
if sys.argv[2] == "asyncio":
    asyncio.run(tenure.AsyncClient().run_as_leader(name, work, ttl=600))
tenure.run_as_leader(name, work, ttl=600)
"""
    program = programs.start("-W", "ignore", "-c", START + text, name, kind)

    assert "so this process exits" in program.communicate(timeout=SOON)[0]
    assert program.returncode == 1


def test_on_stuck_replaces_the_exit(client: tenure.Client, name: str, soon_stuck: None) -> None:
    stuck: list[tenure.Term] = []

    def work(term: tenure.Term) -> None:
        if not stuck:
            skip(LONG)
            until(lambda: stuck, "on_stuck")

    client.run_as_leader(name, work, ttl=LONG, on_stuck=stuck.append)

    assert len(stuck) == 1


def test_stuck_work_fails_a_test_of_the_user(soon_stuck: None) -> None:
    def work(term: tenure.Term) -> None:
        if not server._stuck_work:
            skip(LONG)
            until(lambda: server._stuck_work, "the watchdog")

    with pytest.raises(AssertionError, match="would have exited"):
        with tenure.testing.serve() as server:
            server.client.run_as_leader("scheduler", work, ttl=LONG)


def is_election(client: tenure.Client, name: str) -> bool:
    return bool(client.read("locks:get", {"name": name})["lock"]["election"])


def test_a_campaign_is_an_election(client: tenure.Client, name: str) -> None:
    assert client.run_as_leader(name, lambda term: is_election(client, name), ttl=LONG)


def test_leader_is_an_election_but_a_lock_is_not(client: tenure.Client, name: str) -> None:
    with client.leader(name, ttl=LONG):
        assert is_election(client, name)

    with client.lock(name, ttl=LONG):
        assert not is_election(client, name)
