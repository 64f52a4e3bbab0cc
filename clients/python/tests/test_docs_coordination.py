"""The examples in the guides to leaders, settings and discovery."""

import contextlib
import json
from unittest.mock import Mock

import pytest
import tenure
from pages import DISCOVERY, LEADERS, SETTINGS, run_example
from patience import LONG, until
from tenure.testing import Server

pytestmark = pytest.mark.usefixtures("tenure_server")


class SecondTerm(Exception):
    pass


def test_the_leader_writes_again_in_its_next_term(tenure_server: Server) -> None:
    tokens: list[int] = []

    def write_prices(token: int) -> None:
        tokens.append(token)
        if len(tokens) == 1:
            tenure_server.revoke_lock("pricing")
        elif token > tokens[0]:
            raise SecondTerm

    with pytest.raises(SecondTerm):
        run_example(LEADERS, "write_prices", write_prices=write_prices)


def test_the_leaders_address_is_known_while_it_leads() -> None:
    leader_address = run_example(LEADERS, "follow_leader")["leader_address"]
    assert leader_address() is None

    with tenure.leader("pricing", value="10.0.0.7:8080", ttl=LONG):
        until(lambda: leader_address() == "10.0.0.7:8080", "the address is known")

    until(lambda: leader_address() is None, "nobody leads")


def test_the_price_follows_the_margin_but_not_a_bad_one(
    tenure_server: Server, tmp_path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def publish(percent: int) -> None:
        version = {"key": "pricing/margin", "content": json.dumps({"percent": percent})}
        tenure_server.client.change("configs:publish", version)

    monkeypatch.chdir(tmp_path)
    names = run_example(SETTINGS, "parse_margin", json=json)
    price, margin = names["price"], names["margin"]
    assert price(100) == 110

    publish(20)
    until(lambda: price(100) == 120, "the margin has changed")

    publish(2000)
    until(lambda: margin.stale, "the margin is refused")
    assert price(100) == 120
    margin.close()


def test_an_instance_deregisters_and_pauses_before_it_stops_serving() -> None:
    events = []

    def note(event: str) -> Mock:
        def append(*_: object) -> None:
            events.append((event, len(tenure.registry().find("pricing"))))

        return Mock(side_effect=append)

    run_example(
        DISCOVERY,
        "deregister",
        contextlib=contextlib,
        signal=Mock(),
        threading=Mock(Event=lambda: Mock(wait=note("serve"))),
        time=Mock(sleep=note("pause")),
        server=Mock(shutdown=note("shut down")),
    )

    assert events == [("serve", 1), ("pause", 0), ("shut down", 0)]


def test_a_caller_gets_the_url_of_a_registered_instance() -> None:
    price_url = run_example(DISCOVERY, "tenure.pick")["price_url"]
    assert price_url() is None

    tenure.registry().register("pricing", "10.0.0.7", 8080, ttl=LONG)

    until(lambda: price_url() == "http://10.0.0.7:8080/prices", "the instance is known")
