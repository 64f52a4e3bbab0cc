"""A misspelt namespace is an error, and never looks like an empty one."""

import asyncio
import inspect
from collections.abc import Callable
from typing import Any

import pytest
import tenure
from conftest import Server
from patience import SOON

READS: dict[str, Callable[[Any], Any]] = {
    "get": lambda client: client.get("a"),
    "list": lambda client: client.list("a"),
    "update": lambda client: client.update("a", lambda text: pytest.fail("it has got a value")),
    "delete": lambda client: client.delete("a"),
    "watch": lambda client: client.watch("a"),
    "watch existing": lambda client: client.watch("a", existing=True),
    "condition": lambda client: client.transaction(tenure.Transaction().if_absent("a")),
    "read": lambda client: client.read("queues"),
    "counter": lambda client: client.counter("a").get(),
    "get_leader": lambda client: client.get_leader("a"),
    "follow_leader": lambda client: client.follow_leader("a"),
    "settings": lambda client: client.settings("a", 10),
    "find": lambda client: client.registry().find("a"),
    "follow": lambda client: client.registry().follow("a"),
    "available": lambda client: client.pool("a").available(),
    "take": lambda client: client.pool("a").take(1),
    "schedule": lambda client: client.schedule("a").get(),
    "delete schedule": lambda client: client.schedule("a").delete(),
    "status": lambda client: client.job("1-1").status(),
    "status by key": lambda client: client.job(queue="a", key=1).status(),
    "result": lambda client: client.job("1-1").result(wait=SOON),
    "run_now": lambda client: client.job("1-1").run_now(),
    "worker": lambda client: client.worker("a", print).run(),
}


@pytest.mark.parametrize("read", READS)
def test_a_read_in_an_unknown_namespace_raises(server: Server, read: str) -> None:
    with tenure.Client(server.address, namespace="shpo") as client:
        with pytest.raises(tenure.NotFoundError, match="unknown namespace `shpo`"):
            READS[read](client)


@pytest.mark.parametrize("read", READS)
def test_an_async_read_in_an_unknown_namespace_raises(server: Server, read: str) -> None:
    async def main() -> None:
        async with tenure.AsyncClient(server.address, namespace="shpo") as client:
            result = READS[read](client)
            assert inspect.isawaitable(result)
            await result

    with pytest.raises(tenure.NotFoundError, match="unknown namespace `shpo`"):
        asyncio.run(main())


def test_the_hint_of_a_stored_failure_stays_in_the_namespace(server: Server, name: str) -> None:
    record = {"scope": "-s", "key": "-k"}
    with tenure.Client(server.address, namespace=name) as client:
        client.change("namespaces:create", {"name": name})
        attempt = client.change("idempotency:begin", record)["granted"]["attempt"]
        client.change("idempotency:fail", {**record, "attempt": attempt, "final": {"status": 3}})

        command = f"`tenure once delete --scope=-s --namespace {name} -- -k`"
        with pytest.raises(tenure.FailedError, match=command):
            client.once("-k", print, scope="-s")
