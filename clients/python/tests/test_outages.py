"""Begun work survives an outage. `test_decisions.py` has the limits of a single call."""

from __future__ import annotations

import contextvars
from typing import Any, List, Optional
from unittest.mock import Mock

import pytest
import tenure
from conftest import Network
from patience import LONG, skip, until
from tenure._steps import ApiRequest, NoResponse
from test_queue import read_job, working

REFUSED = NoResponse("connection refused", sent=False)


def delay_next(network: Network, call: str) -> None:
    """Fails the next try of this call, after more than the client's timeout and any lease."""

    def intercept(request: ApiRequest) -> Optional[NoResponse]:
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
    jobs: List[tenure.Job] = []

    def handle(job: tenure.Job) -> Any:
        jobs.append(job)
        return handler(job)

    with working(queue, handle, is_async, visibility=LONG):
        until(lambda: jobs and jobs[0]._scope.has_ended, "the end of the handler")
    return read_job(client, id)


def test_only_begun_work_waits(client: tenure.Client, name: str, network: Network) -> None:
    contexts: List[contextvars.Context] = []

    def work(_: object) -> str:
        contexts.append(contextvars.copy_context())
        delay_next(network, "kv:put")
        client.put(name, "x")
        return "done"

    assert deliver(client, name, work)["state"] == "done"
    assert client.once(name, work, ttl=LONG).result == "done"

    with pytest.raises(OSError):
        client.once(name + "/b", Mock(side_effect=OSError), ttl=LONG)
    settled = client.once(name + "/b", Mock(), settle=lambda it: tenure.Done(work(it)))
    assert settled.result == "done"

    for outlived in contexts.copy():
        with pytest.raises(tenure.UnavailableError):
            outlived.run(work, None)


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

    client.once(name, work, ttl=LONG)
