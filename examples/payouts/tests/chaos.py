"""Pays 500 sellers while processes are killed and deployed, the bank has an outage, and an operator
keeps pressing "Retry all". It then compares the ledger with the bank's records, and checks that
each fault occurred. Run it with `python -m tests.chaos`.
"""

import os
import signal
import subprocess
import threading
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from django.conf import settings
from django.db import connection
from django.db.models import Sum

from demo.system import TENURE, System, add_seller
from marketplace.models import Entry, Payout, Seller

SELLERS = range(1, 501)
QUEUES = ["payout-runs", "payouts", "payout-cleanups", "mails"]
# How many more transfers the bank makes before each fault.
BATCH = 25

# By the seller's number. The moduli have no common factor, so the cases occur in combination.
BANK_FAULTS = {1: "closed", 4: "loses-one-response", 7: "loses-responses", 10: "loses-requests", 13: "late"}
DECISIONS = {0: "approve", 10: "refuse", 20: "ignore"}


def bank_fault(seller):
    return BANK_FAULTS.get(seller % 17)


def decision(seller):
    return DECISIONS.get(seller % 30)


def seller_of(key):
    return Payout.objects.get(key=key).seller_id


def earnings(seller):
    return seller + (settings.LARGE_PAYOUT if decision(seller) else 10_00)


class Chaos:
    def __init__(self, system):
        self.system = system
        self.provider = system.provider
        self.tenure = system.client
        self.workers = [system.add_worker("worker-a"), system.add_worker("worker-b")]

        self.faults = Counter()
        # The cents of each order that the web process has accepted, by its id and seller.
        self.orders = {}
        self.decided = set()
        self.is_over = threading.Event()

    def run(self):
        self.open_the_marketplace()

        with ThreadPoolExecutor() as pool:
            operator = pool.submit(self.keep_pressing_retry_all)
            try:
                self.fan_out()
                self.inject_faults()
                self.await_the_end()
            finally:
                self.is_over.set()
        operator.result()

        # A last press, when the bank would make every transfer.
        self.provider.faults.clear()
        self.press_retry_all()
        self.until("all queues are idle", self.is_idle)

        self.check_sellers()
        self.check_money()
        self.check_mails()
        self.check_jobs()
        self.check_faults()

    def open_the_marketplace(self):
        for queue in QUEUES:
            self.tenure.configure_queue(queue, visibility=5, backoff_first=0.2, backoff_max=2)
        # Keep a fast machine from finishing the payouts before the last fault.
        self.tenure.configure_queue("payouts", rate_limit=40, backoff_max=0.2)
        for worker in self.workers:
            worker.start()

        for seller in SELLERS:
            add_seller(self.provider, seller, bank_fault(seller))
        for seller in SELLERS[:-1]:
            self.place_order(seller, earnings(seller))

        # A mail is sent, but its worker never learns that.
        with self.holding_response("POST /mails", lambda: self.place_order(SELLERS[-1], earnings(SELLERS[-1]))):
            self.kill("workers", *self.workers)
        self.start(*self.workers)

    def place_order(self, seller, cents):
        order = str(len(self.orders) + 1)
        self.system.post("/orders", id=order, seller=seller, cents=cents)
        self.orders[order, seller] = cents

    def fan_out(self):
        """Kills the relay when it has sent payouts, but has not deleted their rows."""
        self.pause("payouts")
        self.until("the outbox is empty", lambda: not self.outbox_rows())
        self.sql("create trigger keep before delete on tenure_outbox begin select raise(ignore); end")

        self.nightly_run = self.system.start_run()
        self.until("the relay has sent a payout", lambda: self.count("payouts", "ready"))
        self.kill("relays", self.system.relay)
        self.faults["payouts that the relay sent again"] = self.count("payouts", "ready")

        assert self.outbox_rows() == len(SELLERS)
        self.sql("drop trigger keep")
        self.start(self.system.relay)

    def inject_faults(self):
        for number in 1, 2:
            with self.during_a_transfer():
                self.kill("workers", *self.workers)
            self.start(*self.workers)

            with self.during_a_transfer():
                self.kill("Tenure servers", self.system.server)
            self.sell_without_tenure()
            self.kill("relays", self.system.relay)
            self.start(self.system.server, self.system.relay)

            self.deploy()
            self.cancel_a_running_payout()
            self.kill_a_cleanup()
            print(f"round {number} of the faults is over, with {len(self.provider.transfers)} transfers so far")

        self.bank_outage()

    def sell_without_tenure(self):
        for seller in SELLERS[:10]:
            self.place_order(seller, 5_00)
            self.faults["orders while Tenure was down"] += 1

    def deploy(self):
        with self.during_a_transfer():
            for worker in self.workers:
                worker.send_signal(signal.SIGTERM)

        for worker in self.workers:
            # A worker that is still starting has no signal handler yet.
            assert worker.stop() in (128 + signal.SIGTERM, -signal.SIGTERM), worker.log.read_text()[-3000:]
            self.faults["workers deployed"] += 1
        self.start(*self.workers)

    def cancel_a_running_payout(self):
        with self.during_a_transfer() as transfer:
            payout = Payout.objects.get(account=transfer["account"])
            state = self.tenure.job(queue="payouts", key=payout.key).cancel()
            self.faults["payouts cancelled during their transfer"] += state == "leased"

    def kill_a_cleanup(self):
        """Dead payouts pile up in front of the operator. Their first lookup then kills the workers."""
        self.pause("payout-cleanups")
        earlier = self.dead_payouts_in_doubt()
        self.resume("payouts")
        self.until("another dead payout needs a lookup", lambda: self.dead_payouts_in_doubt() - earlier)
        self.pause("payouts")
        self.press_retry_all()

        with self.holding_response("GET /transfers", lambda: self.resume("payout-cleanups")):
            self.kill("workers", *self.workers)
        self.start(*self.workers)

    def dead_payouts_in_doubt(self):
        return {job["id"] for job in self.jobs("payouts", "dead") if job["reason"] == "all attempts were spent"}

    def bank_outage(self):
        """It begins before a response, and lasts until a cleanup has met it too."""
        with self.during_a_transfer():
            self.provider.is_down = True

        self.resume("payouts")
        self.until("a payout meets the outage", lambda: self.provider.events["POST in an outage"] >= 100)
        self.until("a cleanup meets the outage", lambda: self.provider.events["GET in an outage"])
        self.provider.is_down = False

    @contextmanager
    def during_a_transfer(self):
        """Payouts only run until the next fault, so that every fault finds work on a machine of any speed."""
        goal = len(self.provider.transfers) + BATCH

        def is_due():
            return len(self.provider.transfers) >= goal

        with self.holding_response("POST /transfers", lambda: self.resume("payouts"), is_due) as transfer:
            self.pause("payouts")
            yield transfer

    @contextmanager
    def holding_response(self, target, cause, is_due=lambda: True):
        """Runs its block when the provider has carried out a request, but has not responded yet."""
        held = []
        release = threading.Event()

        def hold(request, body):
            if request == target and is_due():
                held.append(body)
                release.wait()

        self.provider.before_response = hold
        try:
            cause()
            self.until(f"the provider gets {target}", lambda: held)
            yield held[0]
        finally:
            release.set()

    def kill(self, name, *processes):
        for process in processes:
            assert process.stop(signal.SIGKILL) == -signal.SIGKILL, process.log.read_text()[-3000:]
            self.faults[f"{name} killed"] += 1

    def start(self, *processes):
        for process in processes:
            process.start()

    def keep_pressing_retry_all(self):
        while not self.is_over.wait(0.5):
            self.press_retry_all()

    def press_retry_all(self):
        dead = self.count("payouts", "dead")
        has_refunds = Payout.objects.filter(state="refunded").exists()

        # The command fails if Tenure stays down for too long.
        if subprocess.run([*TENURE, "queue", "redrive", "payouts"], capture_output=True).returncode == 0:
            self.faults['presses of "Retry all" before a cleanup'] += dead > 0
            self.faults['presses of "Retry all" after a refund'] += has_refunds

    def until(self, description, condition):
        """Meanwhile, the finance team answers its mails."""
        self.system.until(description, lambda: self.answer_approval_requests() or condition())

    def answer_approval_requests(self):
        for key in {subject.split()[2] for subject in self.provider.subjects("Please approve")} - self.decided:
            self.decided.add(key)
            answer = decision(seller_of(key))
            if answer != "ignore":
                self.system.post(f"/payouts/{key}/{answer}")

    def await_the_end(self):
        self.until("the report is sent", lambda: self.skip_ignored_approvals() or self.provider.subjects("Payouts of"))
        self.nightly_run.result(wait=60)

    def skip_ignored_approvals(self):
        """Lets their eight hours pass, so that no other approval depends on the machine's speed."""
        for job in self.jobs("payouts", "waiting"):
            if decision(seller_of(job["key"])) == "ignore":
                self.tenure.change("jobs:run-now", {"id": job["id"], "skip_wait": "approval"})
                self.faults["approvals that timed out"] += 1

    def is_idle(self):
        states = ["scheduled", "ready", "leased", "backoff", "snoozed", "waiting"]
        return not self.outbox_rows() and not any(self.count(queue, *states) for queue in QUEUES)

    def check_sellers(self):
        """Each seller is paid or refunded, but never both, and no seller is paid twice."""
        transfers = defaultdict(list)
        for transfer in self.provider.transfers.values():
            transfers[transfer.account].append((transfer.id, transfer.cents))
        refunds = dict(Entry.objects.filter(reference__startswith="refund").values_list("seller", "cents"))

        payouts = Payout.objects.order_by("seller")
        assert [payout.seller_id for payout in payouts] == list(SELLERS)
        both = [payout.key for payout in payouts if transfers[payout.account] and payout.seller_id in refunds]
        assert not both, f"{len(both)} sellers were both paid and refunded, such as {both[0]}"

        for payout in payouts:
            seller = payout.seller_id
            found = (payout.state, transfers[payout.account], refunds.get(seller))
            paid = ("paid", [(payout.transfer_id, earnings(seller))], None)
            refunded = ("refunded", [], earnings(seller))
            allowed = [refunded] if decision(seller) in ("refuse", "ignore") else [paid, refunded]
            assert found in allowed, f"{payout.key} has this state, transfers and refund: {found}"

    def check_money(self):
        earned = sum(self.orders.values())
        transferred = sum(transfer.cents for transfer in self.provider.transfers.values())
        balances = dict(Seller.objects.values_list("id", "balance"))
        owed = sum(balances.values())

        assert balances == dict(Entry.objects.values_list("seller").annotate(Sum("cents")))
        assert earned == transferred + owed, f"{earned} cents earned, {transferred} transferred, {owed} owed"
        print(f"{earned} cents earned = {transferred} transferred + {owed} still in the balances")

    def check_mails(self):
        """The expected report comes from the bank's records, and not from the application."""
        paid = [transfer.cents for transfer in self.provider.transfers.values()]
        refunded_cents = sum(map(earnings, SELLERS)) - sum(paid)
        expected = (
            f"Payouts of {Payout.objects.first().run_id}: {len(paid)} paid ({sum(paid) / 100:,.2f} EUR), "
            f"{len(SELLERS) - len(paid)} refunded ({refunded_cents / 100:,.2f} EUR)"
        )
        reports = self.provider.subjects("Payouts of")
        assert reports == [expected], f"the reports are {reports}, instead of {expected}"
        print(f"one report: {expected}")

        mailed_orders = [subject.split()[1] for subject in self.provider.subjects("Order")]
        assert sorted(mailed_orders) == sorted(order for order, _ in self.orders)
        assert len(self.provider.subjects("Please approve")) == len(self.decided)

    def check_jobs(self):
        """Nothing needs a person."""
        for queue in QUEUES:
            stuck = self.jobs(queue, "dead") + self.jobs(queue, "needs-decision")
            assert not stuck, f"{len(stuck)} jobs of `{queue}` need a person, such as {stuck[0]}"

        undecided = self.tenure.read("idempotency", {"all_scopes": True, "state": "needs-reconcile"})["records"]
        assert not undecided, f"{len(undecided)} steps need a decision, such as {undecided[0]}"

    def check_faults(self):
        cleanups = Counter(self.tenure.job(job["id"]).result() for job in self.jobs("payout-cleanups", "done"))
        attempts = [attempt["how"] for job in self.jobs("payouts", "done") for attempt in job["attempts"]]
        answers = Counter(decision(seller_of(key)) for key in self.decided)
        events = self.provider.events

        faults = {
            **self.faults,
            "attempts that a kill interrupted": attempts.count("expired"),
            "approvals that were given": answers["approve"],
            "approvals that were refused": answers["refuse"],
            "approvals that timed out": self.faults["approvals that timed out"],
            "requests refused in the outage": events["POST in an outage"],
            "lookups refused in the outage": events["GET in an outage"],
            "transfers declined": events["decline"],
            "requests lost": events["lost request"],
            "responses lost": events["lost response"],
            "transfers made after a lookup had found nothing": events["transfer after a lookup"],
            "mail requests repeated": events["repeated mail"],
            "payouts booked by a cleanup": cleanups["booked"],
            "payouts refunded by a cleanup": cleanups["refunded"],
        }
        for fault, times in faults.items():
            print(f"{times:5} {fault}")
            assert times > 0, f"this run proves too little: it had no {fault}"

    def pause(self, queue):
        self.tenure.configure_queue(queue, paused=True)

    def resume(self, queue):
        self.tenure.configure_queue(queue, paused=False)

    def count(self, queue, *states):
        counts = self.tenure.read("queues:get", {"name": queue})["queue"]
        return sum(int(counts[state]) for state in states)

    def jobs(self, queue, state):
        query = {"queue": queue, "state": state, "limit": 1000}
        page = self.tenure.read("jobs", query)
        jobs = page["jobs"]
        while page["next"]:
            page = self.tenure.read("jobs", {**query, "after": page["next"]})
            jobs += page["jobs"]
        return jobs

    def outbox_rows(self):
        return self.sql("select count(*) from tenure_outbox")[0][0]

    def sql(self, statement):
        with connection.cursor() as cursor:
            return cursor.execute(statement).fetchall()


if __name__ == "__main__":
    # The bank, in this process, and the workers must agree on this limit.
    settings.TRANSFER_TIME_MAX = 10
    os.environ["TRANSFER_TIME_MAX"] = str(settings.TRANSFER_TIME_MAX)

    with System() as system:
        Chaos(system).run()
