"""Every duration can be a `timedelta`, and anything but that or a number is refused by its name."""

import asyncio
import contextlib
import inspect
import json
import math
import sqlite3
from collections.abc import Callable, Iterator
from datetime import timedelta
from decimal import Decimal
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
from conftest import Network, Server, guard_sql
from patience import LONG
from tenure._jobs.outbox import OutboxOptions
from tenure._jobs.queues import JobOptions
from test_docs import public_items
from test_steps import both_workers, outcome

# Gets a client of either kind, a name, and the option.
Call = Callable[..., Any]


def then(result: Any, call: Callable[[Any], Any]) -> Any:
    """Calls a method of a result, which may have to be awaited first."""

    async def later() -> Any:
        following = call(await result)
        return await following if inspect.isawaitable(following) else following

    return later() if inspect.isawaitable(result) else call(result)


def stocked(client: Any, name: str, call: Callable[[Any], Any]) -> Any:
    return then(client.pool(name).create(1), call)


def hold(lock: Any) -> Any:
    return then(lock.acquire(), lambda held: held.release())


JOB = "delay visibility retention expire_after"
CALLS: list[tuple[str, Call]] = [
    ("timeout", lambda c, n, **o: type(c)(**o)),
    ("timeout", lambda c, n, **o: c.put(n, "", **o)),
    ("timeout", lambda c, n, **o: c.update(n, lambda text: "", **o)),
    ("timeout", lambda c, n, **o: c.transaction(tenure.Transaction().put(n, ""), **o)),
    ("timeout", lambda c, n, **o: c.change("kv:put", {"key": n}, **o)),
    ("timeout", lambda c, n, **o: c.read("queues", **o)),
    ("timeout", lambda c, n, **o: c.counter(n).add(**o)),
    ("ttl wait", lambda c, n, **o: hold(c.lock(n, **o))),
    ("ttl wait", lambda c, n, **o: hold(c.leader(n, **o))),
    ("ttl", lambda c, n, **o: c.run_as_leader(n, lambda term: None, **o)),
    ("ttl", lambda c, n, **o: then(c.session(**o), lambda session: session.end())),
    ("ttl wait retention", lambda c, n, **o: c.once(n, lambda attempt: 1, scope="test", **o)),
    ("ttl wait retention key_retention", lambda c, n, **o: c.idempotent(service=n, caller=id, **o)),
    ("visibility job_timeout grace", lambda c, n, **o: c.worker(n, print, **o)),
    (f"{JOB} key_retention", lambda c, n, **o: c.enqueue(n, "", key=1, **o)),
    (f"{JOB} key_retention", lambda c, n, **o: tenure.Transaction().enqueue(n, "", key=1, **o)),
    (f"{JOB} grace", lambda c, n, **o: c.schedule(n).put("@yearly", n, **o)),
    (
        "rate_period backoff_first backoff_max visibility retention dead_retention",
        lambda c, n, **o: c.configure_queue(n, **o),
    ),
    ("ttl wait key_retention", lambda c, n, **o: stocked(c, n, lambda _: c.reserve(n, key=1, **o))),
    ("key_retention", lambda c, n, **o: stocked(c, n, lambda _: c.pool(n).take(1, **o))),
    ("ttl", lambda c, n, **o: c.registry().register(n, "10.0.0.1", **o)),
]
WAITS: list[tuple[str, Call]] = [
    ("timeout", lambda c, n, **o: then(c.lock(n).acquire(), lambda held: held.wait_lost(**o))),
    ("timeout", lambda c, n, **o: then(c.follow_leader(n), lambda it: it.wait_changed(**o))),
    ("wait", lambda c, n, **o: then(c.enqueue(n, ""), lambda job: job.result(**o))),
]


def each_option(calls: list[tuple[str, Call]]) -> pytest.MarkDecorator:
    cases = [(option, call) for options, call in calls for option in options.split()]
    return pytest.mark.parametrize("option, call", cases)


@pytest.fixture(params=["threads", "asyncio"])
def run(request: Any, server: Server, name: str) -> Call:
    async def with_asyncio(call: Call, options: dict[str, Any]) -> None:
        async with tenure.AsyncClient(server.address) as client:
            result = call(client, name, **options)
            if inspect.isawaitable(result):
                await result

    def run(call: Call, **options: Any) -> None:
        if request.param == "asyncio":
            return asyncio.run(with_asyncio(call, options))
        with tenure.Client(server.address) as client:
            call(client, name, **options)

    return run


def numbers_in(network: Network) -> Iterator[Any]:
    def walk(value: Any) -> Iterator[Any]:
        if isinstance(value, (dict, list)):
            for one in value.values() if isinstance(value, dict) else value:
                yield from walk(one)
        else:
            yield value

    return walk([json.loads(request.body or "{}") for request in network.requests])


@each_option(CALLS)
def test_a_timedelta_counts_as_its_seconds(
    run: Call, network: Network, option: str, call: Call
) -> None:
    run(call, **{option: timedelta(minutes=2, seconds=3)})

    is_sent = network.requests and option not in ("timeout", "wait")
    assert not is_sent or 123_000 in numbers_in(network)


@each_option(WAITS)
def test_a_wait_ends_after_its_timedelta(run: Call, option: str, call: Call) -> None:
    with contextlib.suppress(tenure.InFlightError):
        run(call, **{option: timedelta(milliseconds=1)})


@each_option(CALLS + WAITS)
def test_text_is_refused_by_the_name_of_its_option(run: Call, option: str, call: Call) -> None:
    with pytest.raises(tenure.InvalidError, match=f"^{option} is the text '15s': use a number"):
        run(call, **{option: "15s"})


@pytest.mark.parametrize("wait", [True, None, math.nan, [1]])
def test_other_values_are_no_durations(client: tenure.Client, wait: Any) -> None:
    with pytest.raises(tenure.InvalidError, match=r"^wait is .*: use a number of seconds"):
        client.lock("a", wait=wait)


def test_a_decimal_is_a_number(client: tenure.Client) -> None:
    ttl: Any = Decimal("90.5")

    with client.session(ttl) as session:
        assert session.ttl == 90.5


@both_workers
def test_a_handler_can_use_timedeltas(client: tenure.Client, name: str, is_async: bool) -> None:
    def handle(job: tenure.Job) -> Any:
        charge = job.step("charge", lambda step: 1, ttl=timedelta(seconds=LONG))
        pause = then(charge, lambda _: job.sleep("pause", timedelta(days=-1)))
        return then(pause, lambda _: job.wait("paid", timedelta(0)))

    assert outcome(client, name, handle, is_async) is None


@pytest.mark.parametrize(
    "option, call",
    [
        ("ttl", lambda job: job.step("charge", Mock(), ttl="15s")),
        ("duration", lambda job: job.sleep("pause", "15s")),
        ("timeout", lambda job: job.wait("paid", "15s")),
    ],
)
def test_text_in_a_step_or_wait_makes_the_job_dead(
    client: tenure.Client, name: str, option: str, call: Call
) -> None:
    with pytest.raises(tenure.JobFailedError, match=f"{option} is the text '15s'"):
        outcome(client, name, call, attempts=5)


def test_the_delay_of_an_error_can_be_a_timedelta(caplog: pytest.LogCaptureFixture) -> None:
    text: Any = "15s"

    assert tenure.Snooze(timedelta(minutes=2)).delay == 120
    assert tenure.RetryableError(delay=timedelta(minutes=2)).delay == 120
    assert tenure.Snooze(text).delay is None
    assert "`15s` is ignored: use a number of seconds or a timedelta" in caplog.text


def test_the_outbox_takes_timedeltas() -> None:
    with contextlib.closing(sqlite3.connect(":memory:")) as db:
        db.executescript(guard_sql("sqlite"))

        tenure.add_to_outbox(db, "mails", "", expire_after=timedelta(hours=1))

        [[options]] = db.execute("select options from tenure_outbox")
    assert json.loads(options) == {"ttl_ms": 3_600_000}


def test_the_kit_for_tests_takes_timedeltas(tenure_server: Any) -> None:
    with pytest.raises(tenure.InvalidError, match="within 0 s"):
        tenure_server.skip_backoff("mails", timedelta(0))
    with pytest.raises(tenure.InvalidError, match="within 0 s"):
        tenure_server.skip_wait("mails", "paid", timedelta(0))


def test_no_public_parameter_takes_only_a_float() -> None:
    """Each float that a program passes is a duration."""
    annotations = {**JobOptions.__annotations__, **OutboxOptions.__annotations__}
    for name, item in public_items():
        if inspect.isfunction(item):
            parameters = inspect.signature(item).parameters.values()
            annotations.update({f"{name}({one.name})": one.annotation for one in parameters})

    assert [name for name, kind in annotations.items() if "float" in str(kind)] == []
