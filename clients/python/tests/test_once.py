"""The results, keys and retention of `once`."""

from __future__ import annotations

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

import pytest
import tenure
from conftest import HERE, Server
from tenure._keys import key_text


def twice(attempt: tenure.Attempt) -> None:
    pytest.fail("the work runs twice")


def test_results_keep_their_type(client: tenure.Client, name: str) -> None:
    texts = ["42", "", "null", "Grüße", "\udcff"]
    others = [b"42", b"", b"\xff", 42, 2**70, 0.5, False, None, [], {"ids": ["ch_7", None]}]
    values: Any = [*texts, *others, "x" * (256 << 10)]
    for number, value in enumerate(values):
        key: Any = {"test": name, "value": number}
        first = client.once(key, lambda _: value)  # noqa: B023
        assert repr(first.result) == repr(client.once(key, twice).result) == repr(value)


def test_the_first_caller_gets_what_later_ones_get(server: Server, name: str) -> None:
    async def test() -> None:
        async with tenure.AsyncClient(server.address) as client:
            first = await client.once(name, lambda _: {7: ("a", "b")})
            assert first.result == (await client.once(name, twice)).result == {"7": ["a", "b"]}

    asyncio.run(test())


@pytest.mark.parametrize(
    "value",
    ["x" * 300_000, [math.nan], {"tags": {1}}, object(), {1: "a", "1": "b"}],
    ids=["long", "nan", "set", "object", "collision"],
)
def test_a_result_that_was_not_stored_fails_only_callers_that_read_it(
    client: tenure.Client, name: str, value: object, caplog: pytest.LogCaptureFixture
) -> None:
    assert client.once(name, lambda _: value).result is value
    assert "later callers will not get its result" in caplog.text
    later = client.once(name, twice)
    assert repr(later) == "Once(result=<not retained>, ran=False, unconfirmed=False)"
    with pytest.raises(tenure.NotRetained):
        print(later.result)


@pytest.mark.parametrize("script, output", [("echo no", b"no\n"), ("seq 100000", None)])
def test_a_failed_command_is_an_error(
    client: tenure.Client, name: str, script: str, output: object
) -> None:
    command = [os.environ.get("TENURE", "tenure"), "once", name, "sh", "-c", f"{script}; exit 3"]
    assert subprocess.run(command, capture_output=True).returncode == 3
    with pytest.raises(tenure.Failed, match="failed with status 3") as raised:
        client.once(name, twice)
    error = pickle.loads(pickle.dumps(raised.value))
    assert (error.status, error.output) == (3, output)


def test_a_later_call_extends_the_retention(client: tenure.Client, name: str) -> None:
    def days_left() -> float:
        record = client.read("idempotency:get", {"key": name})["record"]
        return int(record["remaining_ms"]) / 86_400_000

    client.once(name, lambda _: None, retention=86_400)
    client.once(name, twice)
    assert 0.9 < days_left() <= 1
    client.once(name, twice, retention=math.inf)
    assert days_left() > 36_000


def test_keys_follow_the_rules_of_all_clients() -> None:
    shared = json.loads((HERE.parents[2] / "tests/conformance/idempotency.json").read_text())
    for one in shared["once_keys"]:
        with contextlib.nullcontext() if one["valid"] else pytest.raises(tenure.Invalid):
            assert key_text(one["key"]) == one["key"]


def test_ids_are_keys(client: tenure.Client) -> None:
    class MailKind(str, enum.Enum):
        WELCOME = "welcome"

    id = uuid.uuid4()
    for key, text in [(id, str(id)), (id.int, str(id.int))]:
        assert client.once(key, lambda _: None).ran  # type: ignore[arg-type]
        assert not client.once(text, twice).ran
    assert key_text({"mail": MailKind.WELCOME, "user": id, "n": 0}) == f"mail=welcome,user={id},n=0"


@pytest.mark.parametrize(
    "value",
    [None, object(), {"a", "b"}, [1], 0.5, math.nan, True, {}, datetime.date.min, "user-None"],
    ids=lambda value: type(value).__name__,
)
def test_a_key_made_by_mistake_is_refused_wherever_it_is_used(value: Any, reserved: str) -> None:
    job = {"job_enqueue": {"queue": "mails", "jobs": [{"dedup_key": value}]}}
    with tenure.Client(reserved) as client:
        for call in (
            lambda: client.once(value, twice),
            lambda: client.once({"mail": "welcome", "user": value}, twice),
            lambda: client.enqueue("mails", "", key="" if value is None else value),
            lambda: tenure.Txn().then({"once": {"record": {"key": value}}}),
            lambda: tenure.Txn().compare({"not_done": {"key": value}}),
            lambda: tenure.Txn().then({"txn": {"then": [job]}}),
        ):
            with pytest.raises(tenure.Invalid, match="key"):
                call()


@pytest.mark.parametrize("key", ["order-{id}", "order-{order.id}", "order-{}"])
def test_an_f_string_without_its_f_is_not_a_key(key: str) -> None:
    with pytest.raises(tenure.Invalid, match="f-string"):
        key_text(key)


def test_work_that_returns_a_wrapped_coroutine_is_not_done(
    client: tenure.Client, name: str
) -> None:
    class Request:
        """Like the result of `session.post` in aiohttp."""

        __await__ = send = throw = close = twice

    with pytest.raises(tenure.Invalid, match="nothing of it has run"):
        client.once(name, lambda _: Request())
    assert client.once(name, lambda _: None).ran
