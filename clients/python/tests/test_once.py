"""The results, keys and retention of `once`, and how it settles an unknown outcome."""

import asyncio
import contextlib
import datetime
import enum
import json
import math
import os
import pickle
import subprocess
import uuid
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
from conftest import HERE, Network, Server
from patience import until
from tenure._once import work as _work
from tenure._once.keys import key_text
from tenure._transport.durations import FOREVER_MS


def twice(attempt: tenure.Attempt) -> Any:
    pytest.fail("the work runs twice")


def test_results_keep_their_type(client: tenure.Client, name: str) -> None:
    texts = ["42", "", "null", "Grüße", "\udcff"]
    others = [b"42", b"", b"\xff", 42, 2**70, 0.5, False, None, [], {"ids": ["ch_7", None]}]
    values: Any = [*texts, *others, "x" * (256 << 10)]
    for number, value in enumerate(values):
        key: Any = {"test": name, "value": number}
        first = client.once(key, lambda _: value, scope="")  # noqa: B023
        assert repr(first.result) == repr(client.once(key, twice, scope="").result) == repr(value)


def test_the_first_caller_gets_what_later_ones_get(server: Server, name: str) -> None:
    async def test() -> None:
        async with tenure.AsyncClient(server.address) as client:
            first = await client.once(name, lambda _: {7: ("a", "b")}, scope="")
            assert (
                first.result
                == (await client.once(name, twice, scope="")).result
                == {"7": ["a", "b"]}
            )

    asyncio.run(test())


@pytest.mark.parametrize(
    "value",
    ["x" * 300_000, [math.nan], {"tags": {1}}, object(), {1: "a", "1": "b"}],
    ids=["long", "nan", "set", "object", "collision"],
)
def test_a_result_that_was_not_stored_fails_only_callers_that_read_it(
    client: tenure.Client, name: str, value: object, caplog: pytest.LogCaptureFixture
) -> None:
    assert client.once(name, lambda _: value, scope="").result is value
    assert "later callers will not get its result" in caplog.text
    later = client.once(name, twice, scope="")
    assert repr(later) == "Once(result=<not retained>, ran=False, unconfirmed=False)"
    with pytest.raises(tenure.NotRetainedError):
        print(later.result)


@pytest.mark.parametrize("script, output", [("echo no", b"no\n"), ("seq 100000", None)])
def test_a_failed_command_is_an_error(
    client: tenure.Client, name: str, script: str, output: object
) -> None:
    command = [os.environ.get("TENURE", "tenure"), "once", name, "sh", "-c", f"{script}; exit 3"]
    assert subprocess.run(command, capture_output=True).returncode == 3
    with pytest.raises(tenure.FailedError, match="failed with status 3") as raised:
        client.once(name, twice, scope="")
    error = pickle.loads(pickle.dumps(raised.value))
    assert (error.status, error.output) == (3, output)


def test_a_later_call_extends_the_retention(client: tenure.Client, name: str) -> None:
    def days_left() -> float:
        record = client.read("idempotency:get", {"key": name})["record"]
        return int(record["remaining_ms"]) / 86_400_000

    client.once(name, lambda _: None, scope="", retention=86_400)
    client.once(name, twice, scope="")
    assert 0.9 < days_left() <= 1
    client.once(name, twice, scope="", retention=math.inf)
    assert days_left() > 36_000


def test_keys_follow_the_rules_of_all_clients() -> None:
    shared = json.loads(
        (HERE.parents[2] / "tests/clients/conformance/idempotency.json").read_text()
    )
    for one in shared["once_keys"]:
        with contextlib.nullcontext() if one["valid"] else pytest.raises(tenure.InvalidError):
            assert key_text(one["key"]) == one["key"]


def test_ids_are_keys(client: tenure.Client) -> None:
    class MailKind(str, enum.Enum):  # noqa: UP042 (its `str()` is not its value)
        WELCOME = "welcome"

    id = uuid.uuid4()
    for key, text in [(id, str(id)), (id.int, str(id.int))]:
        assert client.once(key, lambda _: None, scope="").ran  # type: ignore[call-overload]
        assert not client.once(text, twice, scope="").ran
    assert key_text({"mail": MailKind.WELCOME, "user": id, "n": 0}) == f"mail=welcome,user={id},n=0"


@pytest.mark.parametrize(
    "value",
    [None, object(), {"a", "b"}, [1], 0.5, math.nan, True, {}, datetime.date.min, "user-None"],
    ids=lambda value: type(value).__name__,
)
def test_a_key_made_by_mistake_is_refused_wherever_it_is_used(value: Any, reserved: str) -> None:
    job = {"job_enqueue": {"queue": "mails", "jobs": [{"key": value}]}}
    with tenure.Client(reserved) as client:
        for call in (
            lambda: client.once(value, twice, scope=""),
            lambda: client.once({"mail": "welcome", "user": value}, twice, scope=""),
            lambda: client.enqueue("mails", "", key="" if value is None else value),
            lambda: client.enqueue("mails", "", merge_key="" if value is None else value),
            lambda: client.reserve("seats", key="" if value is None else value),
            lambda: tenure.Transaction().then({"once": {"record": {"scope": "", "key": value}}}),
            lambda: tenure.Transaction().compare({"not_done": {"key": value}}),
            lambda: tenure.Transaction().then({"txn": {"then": [job]}}),
        ):
            with pytest.raises(tenure.InvalidError, match="key"):
                call()


@pytest.mark.parametrize("key", ["order-{id}", "order-{order.id}", "order-{}"])
def test_an_f_string_without_its_f_is_not_a_key(key: str) -> None:
    with pytest.raises(tenure.InvalidError, match="f-string"):
        key_text(key)


def test_work_that_returns_a_wrapped_coroutine_is_not_done(
    client: tenure.Client, name: str
) -> None:
    class Request:
        """Like the result of `session.post` in aiohttp."""

        __await__ = send = throw = close = twice

    with pytest.raises(tenure.InvalidError, match="nothing of it has run"):
        client.once(name, lambda _: Request(), scope="")
    # The work itself has run, and may have done something before it returned.
    with pytest.raises(tenure.NeedsReconcileError):
        client.once(name, twice, scope="")


def leave_unknown(client: tenure.Client, key: str, **options: Any) -> str:
    """Returns the effect key."""

    def work(attempt: tenure.Attempt) -> None:
        raise TimeoutError(attempt.effect_key)

    with pytest.raises(TimeoutError) as raised:
        client.once(key, work, scope="", **options)
    return str(raised.value)


def test_settle_gets_the_facts_and_stores_a_result(client: tenure.Client, name: str) -> None:
    asked: list[tenure.UnknownAttempt] = []

    async def settle(attempt: tenure.UnknownAttempt) -> tenure.Decision:
        asked.append(attempt)
        return tenure.Done({"id": 7})

    async def test() -> tenure.Once:
        async with tenure.AsyncClient() as other:
            done: tenure.Once = await other.once(name, twice, scope="", settle=settle)
            return done

    key = leave_unknown(client, name)
    for done in (asyncio.run(test()), asyncio.run(test())):
        assert (done.result, done.ran) == ({"id": 7}, False)
    assert asked == [tenure.UnknownAttempt(name, key, 1, f"TimeoutError: {key}", asked[0].age)]


def test_only_not_done_runs_the_work_again(client: tenure.Client, name: str) -> None:
    key = leave_unknown(client, name)
    settle: Any
    for settle in (lambda _: tenure.Undecided(), lambda _: None, lambda _: False, lambda _: 1 / 0):
        with pytest.raises(tenure.NeedsReconcileError):
            client.once(name, twice, scope="", settle=settle)
    done = client.once(
        name, lambda attempt: attempt.effect_key, scope="", settle=lambda _: tenure.NotDone()
    )
    assert (done.result, done.ran) == (key, True)


def test_a_late_decision_does_not_release_a_newer_attempt(client: tenure.Client, name: str) -> None:
    def settle(attempt: tenure.UnknownAttempt) -> tenure.Decision:
        leave_unknown(client, name, settle=lambda _: tenure.NotDone())
        return tenure.NotDone()

    leave_unknown(client, name)
    with pytest.raises(tenure.NeedsReconcileError) as raised:
        client.once(name, twice, scope="", settle=settle)
    assert raised.value.number("attempt_no") == 2


def test_an_expired_begin_is_undone_even_if_its_id_is_forgotten(
    client: tenure.Client, name: str
) -> None:
    core, body = client._core, {"key": name, "waiter": name, "attempt_ttl_ms": 1000}
    client.change("idempotency:begin", body)
    until(lambda: client.read("idempotency:get", {"key": name})["record"]["state"] != "running")
    core.run(_work._undo_begin(core, body, core.change_ids.request()))
    assert client.once(name, lambda _: None, scope="").ran


def test_settle_decides_an_abandoned_attempt(client: tenure.Client, name: str) -> None:
    with pytest.raises(ZeroDivisionError):
        client.once(name, lambda _: 1 / 0, scope="", on_unknown="retry")
    assert client.once(name, twice, scope="", settle=lambda _: tenure.Done(7)).result == 7


def removal(attempt: dict[str, Any]) -> dict[str, Any]:
    """A transaction that removes the record of a running attempt, as a restore may."""
    record = {"scope": attempt["scope"], "key": attempt["key"]}
    release = {**record, "attempt": attempt["attempt"], "retryable": True}
    return {"then": [{"idempotency_fail": release}, {"idempotency_delete": record}]}


def test_work_whose_record_was_removed_returns_its_result(client: tenure.Client, name: str) -> None:
    def work(attempt: tenure.Attempt) -> str:
        client.change("txn:run", removal(attempt._name))
        return "paid"

    assert client.once(name, work, scope="").result == "paid"


@pytest.mark.parametrize(
    "retry_for, sent",
    [(None, None), (90, 90_000), (datetime.timedelta(days=1), 86_400_000), (math.inf, FOREVER_MS)],
)
def test_a_retry_period_is_sent_only_if_it_is_set(
    client: tenure.Client, name: str, network: Network, retry_for: Any, sent: int | None
) -> None:
    client.once(name, lambda _: None, scope="", on_unknown="retry", retry_for=retry_for)

    [begin] = (one for one in network.requests if one.url.endswith("idempotency:begin"))
    assert json.loads(begin.body).get("retry_for_ms") == sent


@pytest.mark.parametrize(
    "options, message",
    [
        ({"retry_for": 60}, "retry_for has no effect if on_unknown is `ask`"),
        ({"on_unknown": "retry", "retry_for": 0}, "retry_for is 0 s: use at least 1"),
        ({"on_unknown": "retry", "retry_for": "1h"}, "retry_for is the text '1h'"),
    ],
)
def test_a_wrong_retry_period_is_refused_before_any_call(
    client: tenure.Client, name: str, options: Any, message: str
) -> None:
    with pytest.raises(tenure.InvalidError, match=message):
        client.once(name, twice, scope="", **options)
    with pytest.raises(tenure.InvalidError, match=message):
        client.idempotent(service=name, caller=id, **options)


def test_other_work_under_a_used_key_is_refused(client: tenure.Client, name: str) -> None:
    client.once(name, lambda _: None, scope="", fingerprint={"to": "zoë", "cents": 10.0})
    assert not client.once(name, twice, scope="", fingerprint='{"cents":10,"to":"zoë"}').ran
    with pytest.raises(tenure.MismatchError):
        client.once(name, twice, scope="", fingerprint={"to": "zoë", "cents": 99})
    with pytest.raises(tenure.InvalidError, match="fingerprint"):
        client.once(name, twice, scope="", fingerprint=object())


def test_a_refund_does_not_get_the_receipt_of_its_charge(client: tenure.Client, name: str) -> None:
    client.once(name, lambda _: "charged", scope="charge")

    refund = client.once(name, lambda _: "refunded", scope="refund")

    assert refund.result == "refunded"
    assert client.once(name, twice, scope="charge").result == "charged"


@pytest.mark.parametrize("given", [{}, {"scope": None}, {"scope": 7}, {"scope": b"charge"}])
def test_work_without_a_scope_is_refused_before_anything_is_sent(given: Any, reserved: str) -> None:
    record = {"key": "order-48", **given}
    hint = r'has run before, pass `"?scope(=|": )""`.*never changes'

    with tenure.Client(reserved) as client:
        for call in (
            lambda: client.once("order-48", twice, **given),
            lambda: asyncio.run(tenure.AsyncClient(reserved).once("order-48", twice, **given)),
            lambda: tenure.Transaction().then({"once": {"record": record}}),
            lambda: tenure.Transaction().then({"idempotency_begin": record}),
            lambda: tenure.Transaction().compare({"not_done": record}),
        ):
            with pytest.raises(tenure.InvalidError, match=hint):
                call()


def test_the_empty_scope_continues_work_that_began_without_one(
    client: tenure.Client, name: str
) -> None:
    granted = client.change("idempotency:begin", {"key": name, "on_unknown": "RETRY"})["granted"]
    client.change("idempotency:fail", {"key": name, "attempt": granted["attempt"], "unknown": True})

    done = client.once(name, lambda attempt: attempt.effect_key, scope="", on_unknown="retry")

    assert done.result == granted["effect_key"]
    assert client.read("idempotency:get", {"key": name})["record"]["state"] == "completed"


@pytest.mark.parametrize("scope, flag", [("", ""), ("nightly report", " --scope 'nightly report'")])
def test_the_hint_of_a_stored_failure_names_its_scope(
    client: tenure.Client, name: str, scope: str, flag: str
) -> None:
    record = {"scope": scope, "key": name}
    attempt = client.change("idempotency:begin", record)["granted"]["attempt"]
    client.change("idempotency:fail", {**record, "attempt": attempt, "final": {"status": 3}})

    with pytest.raises(tenure.FailedError, match=f"`tenure once delete {name}{flag}`"):
        client.once(name, twice, scope=scope)


def test_an_unknown_outcome_stays_unknown_through_a_retryable_error(
    client: tenure.Client, name: str
) -> None:
    charge = Mock(side_effect=[TimeoutError(), tenure.RetryableError()])
    for error in (TimeoutError, tenure.RetryableError):
        with pytest.raises(error):
            client.once(name, charge, scope="charge", on_unknown="retry")

    with pytest.raises(tenure.NeedsReconcileError):
        client.once(name, twice, scope="charge")
