"""Decisions of the client, without a network: the tests simulate the members and the clock."""

import contextlib
import contextvars
import functools
import json
import math
import pickle
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock
from urllib.parse import unquote_to_bytes

import pytest
import tenure
from patience import until
from tenure._leases.lease import Lease
from tenure._leases.session import start_with_lock
from tenure._once.keys import key_text
from tenure._once.scope import WorkScope
from tenure._once.work import begin
from tenure._transport.clock import _CLOCK, now
from tenure._transport.context import BegunWork, add_lock_guard, current_context
from tenure._transport.core import Core
from tenure._transport.flows import ApiRequest, ApiResponse, Flow, NoResponse, Pause
from tenure._transport.request_ids import IdAllocator
from tenure._web.exchange import Exchange
from tenure._web.owners import is_random, owner_of
from tenure._web.request_identity import (
    GUESTS,
    check_guest_key,
    event_address,
    fingerprint,
    is_placeholder,
    key_in,
    scope,
)

LOST = NoResponse("the connection broke", sent=True)
REFUSED = NoResponse("connection refused", sent=False)
DONE = ApiResponse(200, b'{"header": {}, "counter": {"value": "1"}}')
NO_STORE = ApiResponse(503, b'{"code": "STORE_UNAVAILABLE"}')


class Clock:
    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 1000.0
        for module in (
            "_leases.lease",
            "_transport.core",
            "_once.work",
            "_transport.context",
            "_transport.retries",
        ):
            monkeypatch.setattr(f"tenure.{module}.now", lambda: self.now)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock(monkeypatch)


@pytest.fixture
def core() -> Iterator[Core]:
    with tenure.Client("10.0.0.1:1,10.0.0.2:2", timeout=5) as client:
        client._core.cluster = "1"  # Skip choosing a cluster before the first call.
        yield client._core


def play(
    flow: Flow[Any], clock: Clock, responses: list[ApiResponse | NoResponse]
) -> list[ApiRequest] | tenure.TenureError:
    """Feeds `responses` to the tries, repeating the last one. Returns the tries, or the error."""
    tries: list[ApiRequest] = []
    result: object = None
    try:
        while True:
            action = flow.send(result)
            result = None
            if isinstance(action, Pause):
                clock.now += action.seconds
            elif isinstance(action, ApiRequest):
                tries.append(action)
                result = responses.pop(0) if len(responses) > 1 else responses[0]
                # A refused connection takes almost no time. A lost response takes the whole
                # timeout.
                clock.now += action.timeout if result is LOST else 0.001
    except StopIteration:
        return tries
    except tenure.TenureError as error:
        return error


def add(core: Core) -> Flow[dict[str, Any]]:
    return core.change("/v1/counters:add", {"name": "a", "delta": 1})


def test_a_lost_response_is_retried_elsewhere_with_the_same_id(core: Core, clock: Clock) -> None:
    tries = play(add(core), clock, [LOST, LOST, DONE])
    assert isinstance(tries, list)
    assert len({one.body for one in tries}) == 1
    assert json.loads(tries[0].body)["request"]["series"]["seq"] == "1"
    assert tries[0].url != tries[1].url


def test_a_sent_change_without_a_response_is_unknown(core: Core, clock: Clock) -> None:
    assert isinstance(play(add(core), clock, [LOST, REFUSED]), tenure.UnknownError)
    assert clock.now < 1000 + core.timeout + 1


def test_a_response_from_another_service_is_ignored(core: Core, clock: Clock) -> None:
    maintenance = ApiResponse(200, b'{"status": "maintenance"}')
    assert len(play(add(core), clock, [maintenance, DONE])) == 2  # type: ignore[arg-type]
    assert isinstance(play(add(core), clock, [maintenance]), tenure.UnknownError)


def test_what_was_never_sent_is_unavailable(core: Core, clock: Clock) -> None:
    assert isinstance(play(add(core), clock, [REFUSED]), tenure.UnavailableError)


def test_a_wait_that_reaches_no_member_is_unavailable(core: Core, clock: Clock) -> None:
    flow = start_with_lock(core, {"name": "a", "forever": True}, 3600, math.inf)
    assert isinstance(play(flow, clock, [REFUSED]), tenure.UnavailableError)


def test_the_first_try_of_a_wait_with_its_own_session_is_short(core: Core, clock: Clock) -> None:
    flow = core.wait("/v1/locks:acquire", {"session_id": 1}, core.wait_ids.request(), math.inf)
    tries = play(flow, clock, [LOST, DONE])
    assert isinstance(tries, list) and [one.timeout for one in tries] == [5 / 3, 30]


def test_a_read_is_never_unknown(core: Core, clock: Clock) -> None:
    flow = core.read("/v1/kv:get", {"key": "a"})
    assert isinstance(play(flow, clock, [LOST]), tenure.UnavailableError)


def of_cluster(id: str) -> ApiResponse:
    return ApiResponse(200, json.dumps({"header": {"cluster_id": id}}).encode())


def test_nothing_is_taken_from_another_cluster(core: Core, clock: Clock) -> None:
    gone = json.dumps({"code": "SESSION_EXPIRED", "header": {"cluster_id": "2"}}).encode()
    tried = play(add(core), clock, [of_cluster("2"), ApiResponse(410, gone), of_cluster("1")])
    assert isinstance(tried, list)
    assert [one.url.split(":")[-1] for one in tried] == ["add", "add", "get", "add"]
    # Only the first of these changes is sent.
    for kind in (tenure.UnknownError, tenure.UnavailableError):
        error = play(add(core), clock, [of_cluster("2"), REFUSED])
        assert isinstance(error, kind) and "another cluster (2, not 1)" in str(error)


def test_a_new_client_belongs_to_the_cluster_of_most_members(core: Core, clock: Clock) -> None:
    core.cluster = ""
    core.members.append("http://10.0.0.3:3")
    play(add(core), clock, [of_cluster("2"), of_cluster("1"), of_cluster("1")])
    assert core.cluster == "1"


def test_a_silent_member_does_not_hold_up_the_first_call(core: Core, clock: Clock) -> None:
    core.cluster, core.member, began = "", 0, clock.now
    core.members = [*core.members, "http://10.0.0.3:3"]
    tried = play(add(core), clock, [LOST, of_cluster("1"), of_cluster("1"), DONE])
    assert isinstance(tried, list) and tried[-1].url.startswith(core.members[2])
    assert clock.now - began < 0.3


def test_a_new_client_does_not_guess_between_two_clusters(core: Core, clock: Clock) -> None:
    core.cluster = ""
    error = play(add(core), clock, [of_cluster("1"), of_cluster("2")] * 100)
    assert isinstance(error, tenure.UnavailableError) and "serve clusters 1, 2" in str(error)


def test_a_response_is_final(core: Core, clock: Clock) -> None:
    problem = {"code": "HELD", "facts": {"holder": "ann", "token": "7"}, "detail": "it is held"}
    held = play(add(core), clock, [ApiResponse(409, json.dumps(problem).encode()), DONE])
    assert isinstance(held, tenure.HeldError)
    assert (held.owner, held.token, str(held)) == ("ann", 7, "it is held")
    again = pickle.loads(pickle.dumps(held))
    assert (type(again), again.owner) == (tenure.HeldError, "ann")


def test_a_member_without_a_quorum_is_skipped(core: Core, clock: Clock) -> None:
    alone = ApiResponse(503, b'{"code": "NO_QUORUM", "outcome": "not_applied", "detail": "alone"}')
    assert len(play(add(core), clock, [alone, DONE])) == 2  # type: ignore[arg-type]
    assert isinstance(play(add(core), clock, [alone]), tenure.UnavailableError)


def test_the_refusal_of_a_retry_may_hide_that_the_first_try_happened(
    core: Core, clock: Clock
) -> None:
    full = ApiResponse(429, b'{"code": "RATE_LIMITED", "outcome": "not_applied"}')
    error = play(add(core), clock, [LOST, full])
    assert isinstance(error, tenure.LimitError)
    assert error.outcome == "unknown"


def test_a_member_without_its_store_is_skipped(core: Core, clock: Clock) -> None:
    tries = play(add(core), clock, [NO_STORE, DONE])
    assert isinstance(tries, list)
    assert tries[0].url != tries[1].url and tries[0].body == tries[1].body

    error = play(add(core), clock, [NO_STORE, REFUSED])
    assert isinstance(error, tenure.StoreUnavailableError) and error.outcome == "not_applied"

    error = play(add(core), clock, [LOST, NO_STORE])
    assert isinstance(error, tenure.StoreUnavailableError) and error.outcome == "unknown"


@pytest.fixture
def begun(core: Core) -> Iterator[BegunWork]:
    """Runs the test inside of begun work."""
    scope = WorkScope()
    scope.begun = BegunWork(core, call_wait_max=1800)
    with scope.current():
        yield scope.begun


@pytest.mark.parametrize(
    "reply, seconds, kind",
    [
        (REFUSED, 1800, tenure.UnavailableError),
        (NO_STORE, 1800, tenure.StoreUnavailableError),
        (LOST, 300, tenure.UnknownError),
        (ApiResponse(502, b""), 300, tenure.UnknownError),
        (ApiResponse(504, {"code": "TIMEOUT", "outcome": "unknown"}), 300, tenure.UnknownError),
        (ApiResponse(403, b""), 5, tenure.UnknownError),
        (NoResponse("bad certificate", sent=False, is_outage=False), 5, tenure.UnavailableError),
        (ApiResponse(429, {"code": "QUOTA"}), 0, tenure.LimitError),
    ],
)
def test_how_long_begun_work_waits(
    core: Core, clock: Clock, begun: BegunWork, reply: Any, seconds: int, kind: type
) -> None:
    assert isinstance(play(add(core), clock, [reply]), kind)
    assert clock.now == pytest.approx(1000 + seconds, abs=1)


def test_a_call_that_waits_keeps_its_id_and_warns_once(
    core: Core, clock: Clock, begun: BegunWork, caplog: pytest.LogCaptureFixture
) -> None:
    tries = play(add(core), clock, [*[NO_STORE] * 4000, LOST, DONE])
    assert isinstance(tries, list) and len({one.body for one in tries}) == 1
    assert caplog.text.count("`counters:add` is part of work") == 1


def test_a_change_is_not_resent_after_a_suspend(core: Core, clock: Clock, begun: BegunWork) -> None:
    flow = add(core)
    next(flow)
    flow.send(LOST)
    assert isinstance(flow.send(LOST), Pause)

    clock.now += 601
    with pytest.raises(tenure.UnknownError):
        next(flow)


def test_a_report_of_begun_work_outlasts_its_id(core: Core, clock: Clock, begun: BegunWork) -> None:
    flow = core.deliver("/v1/idempotency:complete", {})
    assert isinstance(play(flow, clock, [*[LOST] * 400, DONE]), list)


def test_an_explicit_timeout_or_a_cancellation_ends_the_wait(
    core: Core, clock: Clock, begun: BegunWork
) -> None:
    def waits(flow: Flow[Any]) -> bool:
        return isinstance(play(flow, clock, [*[REFUSED] * 500, DONE]), list)

    assert waits(add(tenure.Client("10.0.0.1:1")._core))
    assert not waits(add(tenure.Client("10.0.0.1:1", timeout=2)._core))
    assert not waits(core.change("/v1/kv:put", {}, timeout=2))

    begun.is_wanted = lambda: False
    assert not waits(add(core))


def test_a_lock_still_guards_writes_after_the_work_that_took_it() -> None:
    guard = MagicMock()

    def checks_after_work() -> object:
        with WorkScope().current():
            add_lock_guard(guard)
        return current_context().loss_checks("/v1/kv:put", {})

    assert contextvars.Context().run(checks_after_work) == [guard.loss_check()]


def test_the_calls_of_a_request_share_their_wait(core: Core, clock: Clock) -> None:
    exchange = Exchange()
    exchange.adopt(core, "key", MagicMock())
    with exchange.as_current():
        assert isinstance(play(add(core), clock, [*[LOST] * 6, DONE]), list)
        assert isinstance(play(add(core), clock, [REFUSED]), tenure.UnavailableError)
        assert clock.now == pytest.approx(1020, abs=1)

        play(add(core), clock, [REFUSED])
        assert isinstance(play(add(core), clock, [REFUSED, DONE]), list)
        assert not isinstance(play(add(core), clock, [REFUSED, REFUSED, DONE]), list)

        exchange._take_attempt()
        assert isinstance(play(add(core), clock, [REFUSED, REFUSED, DONE]), list)


def refusal(code: str) -> ApiResponse:
    return ApiResponse(409, {"code": code})


GRANTED = ApiResponse(200, {"header": {}, "granted": {"attempt": "7", "attempt_ttl_ms": "1000"}})


@pytest.fixture
def backlog(core: Core, monkeypatch: pytest.MonkeyPatch) -> list[Flow[None]]:
    """The flows that were left to the background thread."""
    flows: list[Flow[None]] = []
    monkeypatch.setattr(core.background, "finish", lambda _, make, *rest: flows.append(make()))
    return flows


@pytest.mark.parametrize("last", [LOST, refusal("RATE_LIMITED")])
@pytest.mark.parametrize(
    "response, undo", [(GRANTED, ":fail"), (refusal("NEEDS_RECONCILE"), ":cancel-wait")]
)
def test_a_lost_begin_is_undone_after_any_outage(
    core: Core, clock: Clock, backlog: list[Flow[None]], last: Any, response: Any, undo: str
) -> None:
    assert isinstance(
        play(begin(core, {"key": "a"}, "`a`"), clock, [LOST, last]), tenure.TenureError
    )
    outage: Any = [LOST] * 500 + [refusal("NO_QUORUM"), refusal("QUOTA"), refusal("QUOTA")]
    tries = play(backlog.pop(), clock, [*outage, response, *outage, DONE])
    assert isinstance(tries, list) and len(tries) == 2 * len(outage) + 2
    assert len({one.body for one in tries if one.url.endswith(":begin")}) == 1
    assert tries[-1].url.endswith(undo)


def test_a_late_grant_is_not_used_if_it_was_replaced(
    core: Core, clock: Clock, backlog: list[Flow[None]]
) -> None:
    error = play(begin(core, {"key": "a"}, "`a`"), clock, [LOST, GRANTED, refusal("FENCED")])
    assert isinstance(error, tenure.FencedError)


def test_a_report_outlasts_a_rate_limit_and_another_cluster(
    core: Core, clock: Clock, backlog: list[Flow[None]]
) -> None:
    core.member, core.members = 0, core.members[:1]
    play(core.deliver("/v1/idempotency:complete", {}), clock, [refusal("RATE_LIMITED")])
    tries = play(backlog.pop(), clock, [of_cluster("2"), of_cluster("2"), of_cluster("1")])
    assert isinstance(tries, list) and not core.is_replaced
    assert [one.url.split(":")[-1] for one in tries] == ["complete", "get", "get", "complete"]


def test_the_backlog_is_bounded_and_fair(
    core: Core, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("tenure._transport.core.BACKLOG_MAX", 3)
    monkeypatch.setattr("tenure._transport.core.BACKLOG_SLOTS", 1)
    started: list[str] = []

    def report(label: str) -> Flow[None]:
        started.append(label)
        while "end" not in started:
            yield Pause(0.01)

    for label in "abcd":
        core.background.finish(label, functools.partial(report, label))
    until(lambda: started == ["a", "b", "c"], "the start of each report")
    started.append("end")
    assert "dropped d" in caplog.text


def test_a_lease_is_lost_at_the_first_check_after_a_sleep(clock: Clock) -> None:
    lease = Lease("it", 15.0, clock.now)
    clock.now += 5
    lease.check()
    clock.now += 60  # No timer runs meanwhile.
    with pytest.raises(tenure.LostError):
        lease.check()
    lease.renewed(clock.now, 15.0)
    assert lease.lost()


def test_the_clock_advances_while_the_machine_sleeps() -> None:
    assert getattr(time, "CLOCK_BOOTTIME", _CLOCK) == _CLOCK


def test_the_deadline_counts_from_the_sending_less_drift_and_margin(clock: Clock) -> None:
    assert Lease("it", 15.0, clock.now).left() == pytest.approx(15 - 0.15 - 1.5)
    assert Lease("it", 1.0, clock.now).left() == pytest.approx(1 - 0.01 - 0.2)


def test_an_open_change_does_not_block_others() -> None:
    numbers = IdAllocator(span=3)
    first, second = numbers.request(), numbers.request()
    second.done()
    third = numbers.request()
    assert third.meta["series"]["acked_below"] == "1"
    series = [numbers.request().meta["series"]["series"] for _ in range(2)]
    assert first.meta["series"]["series"] not in series


@pytest.mark.parametrize(
    "call",
    [
        lambda c: c.lock("a", ttl=-1),
        lambda c: c.lock("a", wait=float("nan")),
        lambda c: c.lock("a", permits=1),
        lambda c: c.worker("a", print, concurrency=0),
        lambda c: c.put("a", 3),
        lambda c: c.put("a", "b", timeout=0),
        lambda c: c.once("a=1", str, scope="test", on_unknown="maybe"),
        lambda c: c.once("a=1", str, scope="test", on_unknown="skip", settle=print),
        lambda c: c.idempotent(service="shop", profile="webhook", settle=print),
        lambda c: c.put("a", "b", if_revision=1, if_version=1),
        lambda c: c.once({"mail": "welcome", "user": ""}, str, scope="test"),
        lambda c: tenure.Client("no port:x"),
        lambda c: tenure.Client([]),
        lambda c: tenure.Client(timeout=0),
        lambda c: tenure.Client(token="abc\n"),
    ],
)
def test_bad_input_is_refused_before_anything_is_sent(call: Any, reserved: str) -> None:
    with tenure.Client(reserved) as client, pytest.raises(tenure.InvalidError):
        call(client)


def test_credentials_come_from_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    def says() -> str:
        with tenure.Client() as client:
            return client._core._headers.get("authorization", "")

    # `TENURE_TOKEN` is a fencing token, which `tenure lock` and others set for the command that
    # they run.
    monkeypatch.setenv("TENURE_TOKEN", "42")
    assert says() == ""
    monkeypatch.setenv("TENURE_USER", "ann")
    monkeypatch.setenv("TENURE_PASSWORD", "secret")
    assert says().startswith("Basic ")


def test_the_separators_in_the_fields_of_a_key_are_escaped() -> None:
    assert key_text({"to": "a,b=50%", "n,=": 7}) == "to=a%2Cb%3D50%25,n%2C%3D=7"


def test_keys_scopes_and_fingerprints_are_those_of_all_clients() -> None:
    text = (Path(__file__).parents[3] / "tests/clients/conformance/idempotency.json").read_text()
    shared = json.loads(text)
    for group in shared["fingerprints"]:
        for one in group["requests"]:
            path, _, query = one.get("target", "/orders").partition("?")
            raw = one["bytes"].encode("latin-1") if "bytes" in one else one["body"].encode()
            kind, method = one.get("type", "application/json"), one.get("method", "POST")
            digest = fingerprint(method, unquote_to_bytes(path), query, kind, raw, None).hex()
            assert digest == group["digest"], f"{group['why']}: {raw!r}"
    for one in shared["keys"]:
        try:
            key = key_in(one["header"])
        except ValueError:
            key = None
        assert key == one["key"], one
        if key is not None:
            with contextlib.nullcontext() if one["guest"] else pytest.raises(ValueError):
                check_guest_key(key)
    for one in shared["callers"]:
        is_guest = one["caller"].lower() in GUESTS
        is_known = "guest" if is_guest else "known"
        assert ("unknown" if is_placeholder(one["caller"]) else is_known) == one["is"], one
    for one in shared["scopes"]:
        path = unquote_to_bytes(one["path"])
        assert scope(one["service"], one["caller"], one["method"], path) == one["scope"]
    for one in shared["hosts"]:
        assert owner_of(one["host"], one.get("forwarded_host", "")) == one["owner"]
    for one in shared["random_keys"]:
        assert is_random(one["key"]) == one["random"], one
    for one in shared["events"]:
        assert event_address(one["path"], one["query"].encode()) == one["address"]


def test_a_form_that_was_read_before_is_the_same() -> None:
    kind, fields = "application/x-www-form-urlencoded", [(b"b", b"", b"1"), (b"a", b"", b" ")]
    before = fingerprint("POST", b"/", "", kind, b"", fields)
    assert before == fingerprint("POST", b"/", "", kind, b"a=+&_token=7&b=1", None)


def test_only_leases_that_last_are_renewed(core: Core) -> None:
    started: list[str] = []

    def renewal(name: str) -> Flow[None]:
        started.append(name)
        yield Pause(0)

    for name in ("first", "later"):
        ended = Lease("it", 3600.0, now())
        ended.end("it is released")
        core.background.renew(ended, renewal("ended"))
        core.background.renew(Lease("it", 3600.0, now()), renewal(name))
        until(lambda: started, "the renewal")
        assert started == [name]
        started.clear()
