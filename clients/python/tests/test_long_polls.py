"""The time limits of long polls through `read` and `change`."""

from typing import Any

import pytest
import tenure
from conftest import Network
from tenure._transport.flows import ApiResponse


@pytest.mark.parametrize(
    ("call", "body", "options", "limit"),
    [
        ("services:get", {}, {}, 10),
        ("services:get", {"wait_ms": 15000}, {}, 25),
        ("services:get", {"wait_ms": "15000"}, {}, 25),
        ("services:get", {"wait_ms": "soon"}, {}, 10),
        ("services:get", {"wait_ms": 15000}, {"timeout": 24}, 23),
        ("services:get", {"wait_ms": 20000}, {"timeout": 18}, 18),
        ("locks:acquire", {"wait_ms": 100000}, {}, 110),
        ("watch:poll", {}, {}, 10),
        ("watch:poll", {"resume": "1"}, {}, 30),
        ("watch:poll", {"revision": 1}, {}, 30),
        ("watch:poll", {"revision": 1, "wait_ms": 0}, {}, 10),
    ],
)
@pytest.mark.parametrize("method", ["read", "change"])
def test_a_long_poll_gets_its_time(
    reserved: str,
    network: Network,
    monkeypatch: pytest.MonkeyPatch,
    method: str,
    call: str,
    body: dict[str, Any],
    options: dict[str, Any],
    limit: float,
) -> None:
    monkeypatch.setattr("tenure._transport.retries.now", lambda: 0)
    network.intercept = lambda request: ApiResponse(200, {"header": {}})

    with tenure.Client(reserved, timeout=30) as client:
        getattr(client, method)(call, body, **options)

    (request,) = [one for one in network.requests if reserved in one.url]
    assert (request.timeout, request.may_join) == (limit, False)
