"""The examples at the end of the tour's chapters."""

import subprocess
import uuid
from unittest.mock import Mock, call

import pytest
import tenure
from conftest import TENURE
from pages import (
    CHECK_AT_THE_WORKER,
    CHECK_FIRST,
    DEAD_HOLDER,
    DEAD_LEADER,
    HOW_LONG_TO_REMEMBER,
    LAST_SEAT,
    LIVE_SETTINGS,
    LOST_REPLY,
    LOST_UPDATE,
    PARTITION,
    PAUSED_WORKER,
    THREE_DELIVERIES,
    TWO_LOST_MESSAGES,
    WELCOME_MAIL,
    WHO_MAKES_THE_KEY,
    WIKI_PAGE,
    example,
    run_example,
)
from patience import LONG, until
from tenure.testing import Server

# The examples have fixed keys, so each test needs an empty server.
pytestmark = pytest.mark.usefixtures("tenure_server")


def text_of(key: str) -> str | None:
    entry = tenure.get(key)
    return entry.text if entry else None


# Work that runs once.


def test_a_retry_after_a_lost_reply_gets_the_first_receipt() -> None:
    names = {"key": "order-7", "order": 7, "charge": Mock(side_effect=["first", "second"])}

    receipts = [run_example(LOST_REPLY, "tenure.once", **names)["receipt"] for _ in range(2)]

    assert receipts == ["first", "first"]


def test_two_requests_for_an_order_charge_once() -> None:
    charge = Mock(return_value="receipt")

    for _ in range(2):
        run_example(CHECK_FIRST, "tenure.once", charge=charge, order=43)

    charge.assert_called_once_with(43)


def test_a_key_with_a_retention_is_remembered() -> None:
    charge = Mock(return_value="receipt")

    for _ in range(2):
        run_example(HOW_LONG_TO_REMEMBER, "retention", key="order-7", charge=charge, order=7)

    charge.assert_called_once_with(7)


def test_a_repeated_message_refunds_once() -> None:
    refund = Mock(return_value=None)

    for _ in range(2):
        run_example(TWO_LOST_MESSAGES, "tenure.once", refund=refund)

    refund.assert_called_once_with("bob", 10)


def test_each_tap_sells_once() -> None:
    sell = Mock(return_value="sold")
    first_tap, second_tap = uuid.uuid4(), uuid.uuid4()
    phone = Mock(uuid4=Mock(side_effect=[first_tap, first_tap, second_tap]))

    for order in ("first", "repeat", "second"):
        run_example(WHO_MAKES_THE_KEY, "tenure.once", uuid=phone, sell=sell, order=order)

    assert sell.call_args_list == [call("first"), call("second")]


def test_an_interrupted_mail_is_repeated_with_the_same_key() -> None:
    mailer = Mock(send=Mock(side_effect=[TimeoutError(), None]))
    with pytest.raises(TimeoutError):
        run_example(WELCOME_MAIL, "def welcome", mailer=mailer)

    for _ in range(2):
        run_example(WELCOME_MAIL, "def welcome", mailer=mailer)

    first, second = mailer.send.call_args_list
    assert first == second


def test_three_deliveries_credit_once() -> None:
    for _ in range(3):
        run_example(THREE_DELIVERIES, "tenure.transaction")

    assert tenure.counter("balance/ada").get() == 1


# Locks, leaders and reservations.


def test_the_holder_writes_the_price() -> None:
    run_example(CHECK_AT_THE_WORKER, "tenure.lock")

    assert text_of("prices/7") == "12"


def test_a_later_holder_saves_the_report_with_a_higher_token() -> None:
    save_report = Mock()

    for _ in range(2):
        run_example(PAUSED_WORKER, "tenure.lock", save_report=save_report, body="sales")

    first, second = (it.kwargs["token"] for it in save_report.call_args_list)
    assert first < second


def test_the_salaries_are_paid_under_the_lock() -> None:
    def take_the_lock() -> None:
        with tenure.lock("salaries", wait=0):
            pass

    code = example(DEAD_HOLDER, "tenure.lock").replace("ttl=5", f"ttl={LONG}")

    with pytest.raises(tenure.HeldError):
        exec(code, {"tenure": tenure, "pay_unpaid_salaries": take_the_lock})


def test_the_leader_sends_the_taxis() -> None:
    send_taxis = Mock(side_effect=lambda lead: lead.check())
    code = example(DEAD_LEADER, "tenure.leader").replace("ttl=3", f"ttl={LONG}")

    exec(code, {"tenure": tenure, "address": "10.0.0.1", "send_taxis": send_taxis})

    send_taxis.assert_called_once()


def test_the_last_seat_is_paid_once_and_stays_taken() -> None:
    tenure.pool("concert").create(1)
    pay = Mock(return_value="receipt")

    for _ in range(2):
        run_example(LAST_SEAT, "tenure.reserve", pay=pay)

    pay.assert_called_once()
    assert tenure.pool("concert").available() == 0


# Keys and values.


def test_a_write_that_is_based_on_an_old_version_is_refused() -> None:
    tenure.put("stock/lamps", "10")
    run_example(LOST_UPDATE, "if_version")

    with pytest.raises(tenure.ConflictError):
        run_example(LOST_UPDATE, "if_version")

    assert text_of("stock/lamps") == "15"


def test_an_edit_extends_the_wiki_page() -> None:
    tenure.put("wiki/home", "Hello")

    run_example(WIKI_PAGE, "if_revision", addition=", Ada")

    assert text_of("wiki/home") == "Hello, Ada"


def test_the_price_starts_at_its_default_and_follows_a_change(tenure_server: Server) -> None:
    endpoints = ["--endpoints", tenure_server.endpoint]
    sell = Mock()
    price = run_example(LIVE_SETTINGS, "tenure.settings", sell=sell)["price"]

    subprocess.run([TENURE, "config", "put", "shop/coffee", "4", *endpoints], check=True)

    sell.assert_called_once_with(3)
    until(lambda: price.value == 4, "the new price")


def test_a_client_accepts_the_addresses_of_three_members() -> None:
    """`tenure_server` sends the calls of this client to the server of the test."""
    with run_example(PARTITION, "tenure.Client")["client"] as client:
        client.put("greeting", "hello")

    assert text_of("greeting") == "hello"
