"""Reservations as the guide and the README show them, with processes that die in the middle."""

import asyncio
import gc
import re
import signal
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest
import tenure
from conftest import logged
from pages import README, RESERVATIONS, ROOT, SCHEDULES, example, run_example
from tenure.testing import Server

pytestmark = pytest.mark.usefixtures("tenure_server")

# A provider with idempotency keys, whose ledger is a file. `die` names the moment of the kill.
SHOP = """
import os, sys, tenure
from datetime import timedelta
from types import SimpleNamespace

ledger, die, call = sys.argv[1:]

class CardError(Exception):
    pass

def reach(moment):
    if die == moment:
        os.kill(os.getpid(), 9)

def book(seats, key):
    reach("before")
    with open(ledger, "a+") as lines:
        lines.seek(0)
        if key not in lines.read():
            print(seats, key, file=lines)
    reach("after")

def pay(order, *rest):
    if order.startswith("poor"):
        with open(ledger, "a") as lines:
            print(0, "declined", file=lines)
        raise CardError
    book(rest[0] if len(rest) == 2 else 1, rest[-1])

def pay_back(cart, seats, credit_note):
    book(-seats, credit_note)
"""


class Shop:
    def __init__(self, ledger: Path, server: Server) -> None:
        self.server = server
        self.ledger = ledger
        ledger.touch()

    def run(self, call: str, die: str = "never") -> str:
        """Makes a call in a new process. Returns its result, or `killed`."""
        buy = example(RESERVATIONS, "def buy")
        cart = example(RESERVATIONS, "def check_out") + example(RESERVATIONS, "def refund")
        script = "\n".join([SHOP, buy, cart, 'result = eval(call); reach("end"); print(result)'])

        command = [sys.executable, "-c", script, str(self.ledger), die, call]
        ended = subprocess.run(command, capture_output=True, text=True, check=False)
        assert ended.returncode in (0, -signal.SIGKILL), ended.stderr

        # Otherwise the repeat would wait for the lease of the killed process.
        running = self.server.client.read("idempotency", {"all_scopes": True, "state": "running"})
        for record in running["records"]:
            self.server.expire_attempt(record["key"])
        return ended.stdout.strip() or "killed"

    def forget_keys(self) -> None:
        """Makes the provider forget its keys, as it does after a day."""
        self.ledger.write_text(re.sub(r" .*", "", self.ledger.read_text()))

    def paid_seats(self) -> int:
        return sum(int(line.split()[0]) for line in self.ledger.read_text().splitlines())


@pytest.fixture
def shop(tmp_path: Path, tenure_server: Server) -> Shop:
    return Shop(tmp_path / "ledger", tenure_server)


@pytest.mark.parametrize("die", ["before", "after", "end"])
def test_the_last_seat_is_sold_and_charged_once_through_a_kill(shop: Shop, die: str) -> None:
    tenure.pool("concert").create(1)

    assert shop.run("buy('ada')", die) == "killed"

    assert [shop.run("buy('bob')"), shop.run("buy('ada')")] == ["sold out", "paid"]
    assert shop.paid_seats() == 1


def test_a_repeat_after_a_decline_and_a_kill_reports_the_decline(shop: Shop) -> None:
    tenure.pool("concert").create(1)

    shop.run("buy('poor')", die="end")

    assert [shop.run("buy('poor')"), shop.run("buy('bob')")] == ["declined", "paid"]


@pytest.mark.parametrize("pay", ["buy('ada')", "check_out('ada', 1)"])
def test_a_provider_that_has_forgotten_its_keys_is_not_called_again(shop: Shop, pay: str) -> None:
    shop.run("fill_cart('ada', 1)" if "check_out" in pay else "None")
    assert shop.run(pay) == "paid"
    sale = tenure.pool("concert").reservation("ada")
    assert sale and shop.ledger.read_text() == f"1 {sale.effect_key}\n"

    shop.forget_keys()

    assert shop.run(pay) == "paid"
    assert shop.paid_seats() == 1


def test_a_refund_is_not_repeated_after_the_provider_has_forgotten_its_key(shop: Shop) -> None:
    shop.run("fill_cart('ada', 4), check_out('ada', 4), refund('ada', 1, 'credit-1')")
    assert shop.ledger.read_text().endswith("-1 credit-1\n")

    shop.forget_keys()
    shop.run("refund('ada', 1, 'credit-1')")

    assert shop.paid_seats() == 3


def test_payments_and_refunds_are_kept_as_long_as_their_sale(shop: Shop) -> None:
    shop.run("buy('bob'), fill_cart('ada', 4), check_out('ada', 4), refund('ada', 1, 'credit-1')")

    records = shop.server.client.read("idempotency", {"all_scopes": True})["records"]
    kept = [int(record["remaining_ms"]) / 1000 for record in records]
    assert len(kept) == 3
    assert min(kept) >= min(sale.remaining for sale in tenure.pool("concert").sales().listed)


@pytest.mark.parametrize("pay", ["buy('poor')", "check_out('poor', 1)"])
def test_a_decline_is_stored_before_its_seat_returns(shop: Shop, pay: str) -> None:
    shop.run("fill_cart('poor', 1)" if "check_out" in pay else "None")
    kill = "lambda *_: os.kill(os.getpid(), 9)"
    patch = f"[setattr(it, 'give_back', {kill}) for it in (tenure.Pool, tenure.Reservation)]"
    assert shop.run(f"{patch}, {pay}") == "killed"

    assert shop.run(pay) == "declined"

    assert shop.ledger.read_text() == "0 declined\n"
    assert tenure.pool("concert").available() == 200


def test_the_line_of_the_readme_keeps_a_paid_seat_through_a_kill(shop: Shop) -> None:
    tenure.pool("concert").create(1)
    [line] = re.findall(r"to sell the last seat once \| `(.*?)`", (ROOT / README).read_text())
    sell = f"(order := SimpleNamespace(id='%s')) and {line} and not pay(order.id, order.id)"

    shop.run(sell % "ada", die="after")

    assert [shop.run(sell % "bob"), shop.run(sell % "ada")] == ["False", "True"]
    assert shop.paid_seats() == 1


@pytest.mark.parametrize("die", ["before", "after"])
def test_seats_and_charges_of_a_cart_match_after_kills(shop: Shop, die: str) -> None:
    shop.run("fill_cart('ada', 2)")
    shop.run("fill_cart('ada', 4)", die="end")
    assert shop.run("fill_cart('ada', 4), check_out('ada', 2)") == "('held', 'changed')"

    for call in "check_out('ada', 4)", "refund('ada', 1, 'credit-1')":
        shop.run(call, die)
        shop.run(call)

    [sale] = tenure.pool("concert").sales().listed
    assert (sale.key, sale.quantity, sale.returned) == ("ada", 4, 1)
    assert shop.paid_seats() == 200 - tenure.pool("concert").available() == 3
    assert sale.remaining > timedelta(days=399).total_seconds()


def test_a_checkout_reports_a_missing_cart_and_an_earlier_decline(shop: Shop) -> None:
    shop.run("fill_cart('poor', 2)")
    shop.run("check_out('poor', 2)", die="end")

    assert shop.run("check_out('poor', 2)") == "declined"
    assert shop.run("check_out('nobody', 2)") == "expired"


def test_a_repeat_does_not_wait_for_a_cart_to_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tenure._primitives.reservations.EXPIRY_MARGIN", 0.2)
    tenure.pool("concert").create(9)
    tenure.reserve("concert", key="ada", ttl=86_400, renew=False)

    with pytest.raises(tenure.InFlightError):
        tenure.reserve("concert", key="ada", ttl=86_400, renew=False)


def test_a_block_without_a_decision_keeps_its_units_and_names_both_calls() -> None:
    tenure.pool("concert").create(2)

    async def forget() -> None:
        async with tenure.AsyncClient() as client, await client.reserve("concert", key="bob"):
            pass

    both_calls = r"confirm\(\) or cancel\(\)"
    with pytest.raises(tenure.InvalidError, match=both_calls), tenure.reserve("concert", key="ada"):
        pass
    with pytest.raises(tenure.InvalidError, match=both_calls):
        asyncio.run(forget())

    assert [sale.key for sale in tenure.pool("concert").sales().listed] == ["ada", "bob"]


def test_a_block_that_cancels_or_fails_frees_its_units() -> None:
    tenure.pool("concert").create(1)

    with tenure.reserve("concert") as seat:
        seat.cancel()
    with pytest.raises(KeyError), tenure.reserve("concert"):
        raise KeyError

    assert tenure.pool("concert").available() == 1


def test_a_dropped_hold_is_logged_unless_it_is_a_cart(caplog: pytest.LogCaptureFixture) -> None:
    for pool, renew in ("cart", False), ("forgotten", True):
        tenure.pool(pool).create(1)
        tenure.reserve(pool, key="ada", renew=renew)
    gc.collect()

    assert logged(caplog, "`forgotten` was dropped without confirm() or cancel()") == ["WARNING"]
    assert not logged(caplog, "`cart`")


def test_the_guide_runs_each_missed_tick() -> None:
    ticks = [datetime(2027, 1, day, 3, tzinfo=UTC) for day in (1, 2)]
    nightly = Mock()
    nightly.get = lambda: Mock(missed=[tenure.MissedTicks(it, it, 1) for it in ticks])
    nightly.run = lambda at: ticks.remove(at)

    run_example(SCHEDULES, "missed[0].first", tenure=Mock(schedule=lambda name: nightly))

    assert ticks == []


def test_the_test_server_fires_any_date() -> None:
    nightly = tenure.schedule("nightly")
    nightly.put("0 3 * * *", "reports")
    christmas = datetime(2999, 12, 24, tzinfo=UTC)
    seen = []

    def report(job: tenure.Job) -> None:
        seen.append(job.scheduled_at)
        worker.stop()

    nightly.run(at=christmas)
    worker = tenure.worker("reports", report)
    worker.run()

    assert seen == [christmas]
