"""Runs the same checkout on Tenure and on DBOS, and prints a table for docs/operating/performance.md.

The arguments select parts: speed, recovery, takeover, kills. Together they take about eight minutes,
and need an idle machine. The run fails if either system loses an order, miscounts the stock, or
repeats an effect against its promise. A slow result is printed, but is not a failure.
"""

import collections
import concurrent.futures
import contextlib
import functools
import importlib.metadata
import importlib.util
import math
import os
import platform
import random
import statistics
import sys
import time

from deployments import OnDbos, OnTenure
from launch import until
from servers import cpu_seconds, print_row

SYSTEMS = OnTenure, OnDbos
SPEED_ROUNDS, ROUND_SECONDS, RECOVERY_ROUNDS = 3, 10, 3
KILL_ROUNDS, KILLED_INSTANCES = 10, 4
# The providers' response time while processes are killed, in seconds.
DELAY = 0.1
# How long the surviving instances get to continue a checkout: twice the lease of a Tenure job.
TAKEOVER_SECONDS = 60


def spread(values):
    digits = 0 if min(values) >= 100 else 1 if min(values) >= 10 else 2
    return f"{statistics.median(values):.{digits}f} ({min(values):.{digits}f} to {max(values):.{digits}f})"


@contextlib.contextmanager
def deployed(systems, *arguments):
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(system(*arguments)) for system in systems]


def run_customer(shop, end, instance):
    """Buys until `end` or a kill. Returns each order with the times of its request and response."""
    purchases = []
    while (start := time.monotonic()) < end and shop.is_confirmed(instance, order := shop.order(instance)):
        purchases.append((order, start, time.monotonic()))
    return purchases


def audit(shop):
    """Waits for the interrupted orders, checks all against the ledger and the stock, and counts."""
    outcomes = dict.fromkeys(shop.confirmed, "paid")
    for order in set(shop.orders) - shop.confirmed:
        outcomes[order] = until(functools.partial(shop.outcome, order), f"order {order} on {shop.NAME}")
    charges, mails = shop.requests("charge"), shop.requests("mail")
    for order, outcome in outcomes.items():
        effects = bool(charges[order]), bool(mails[order])
        possible = {
            "not accepted": [(False, False)],
            "unknown charge": [(False, False), (True, False)],
            "unknown mail": [(True, False), (True, True)],
            "paid": [(True, True)],
        }
        assert effects in possible[outcome], f"{shop.NAME}: order {order} is {outcome}, but has {effects}"
    counts = collections.Counter(outcomes.values())
    accepted = len(outcomes) - counts["not accepted"]
    assert shop.sold() == accepted, f"{shop.NAME} took {shop.sold()} lamps for {accepted} orders"
    return {
        "orders": accepted,
        # A provider with keys charges once for each key, and one without for each request. Their
        # responses are the same, so one ledger serves for both.
        "double charges with keys": sum(len({it.key for it in requests}) > 1 for requests in charges.values()),
        "double charges without keys": sum(len(requests) > 1 for requests in charges.values()),
        "payments left for a person": counts["unknown charge"],
        "double mails": sum(len(requests) > 1 for requests in mails.values()),
        "mails left for a person": counts["unknown mail"],
    }


def speed_round(shop):
    def clocks():
        return time.monotonic(), cpu_seconds(shop.server.process), sum(map(cpu_seconds, shop.processes))

    before = clocks()
    with concurrent.futures.ThreadPoolExecutor(shop.size) as pool:
        customer = functools.partial(run_customer, shop, time.monotonic() + ROUND_SECONDS)
        purchases = sum(pool.map(customer, shop.instances), [])
    seconds, server, application = (end - start for start, end in zip(before, clocks(), strict=True))
    mails, count = shop.requests("mail"), len(purchases)
    return {
        "checkouts per CPU second": count / (server + application),
        "server CPU ms each": 1000 * server / count,
        "application CPU ms each": 1000 * application / count,
        "checkouts per second": count / seconds,
        "median ms to the mail": 1000 * statistics.median(mails[it][0].time - start for it, start, _ in purchases),
        "median ms to the result": 1000 * statistics.median(end - start for _, start, end in purchases),
    }


def speed():
    for label, customers in ("1 customer", 1), ("8 customers", 8):
        with deployed(SYSTEMS, customers) as shops:
            # The first round warms up connections and statement caches.
            rounds = [[speed_round(shop) for shop in shops] for _ in range(1 + SPEED_ROUNDS)][1:]
            for metric in rounds[0][0]:
                print_row(
                    label, metric, *(spread([it[metric] for it in results]) for results in zip(*rounds, strict=True))
                )
            for counts in map(audit, shops):
                assert counts.pop("orders") and not any(counts.values()), counts


def begin_charge(shop):
    """Places an order. Returns it and its request to the payment provider, which is still open."""
    order = shop.order(shop.instances[0])
    requests = until(lambda: shop.requests("charge")[order], "the charge")
    return order, requests[0]


def mail_timer(shop, order):
    """Returns a function that returns the seconds from now to the order's mail, or None until then."""
    start = time.monotonic()
    return lambda: next((it.time - start for it in shop.requests("mail")[order]), None)


def wait_for_mails(timers, seconds):
    end = time.monotonic() + seconds
    while not all(timer() for timer in timers) and time.monotonic() < end:
        time.sleep(0.1)


def interrupt_charge(shop, victim):
    """Kills and restarts the victim during a charge. Returns a timer that starts at the kill."""
    order, _ = begin_charge(shop)
    timer = mail_timer(shop, order)
    if victim == "server":
        shop.server.kill()
        shop.server.start()
    else:
        shop.kill_application()
        shop.start_application()
    return timer


def recovery():
    """The killed process restarts at once. On DBOS, the application keeps its executor ID."""
    # Each round has its own shops, so that long waits for a timeout can overlap.
    with deployed(SYSTEMS * RECOVERY_ROUNDS, 1, 3 * DELAY) as shops:
        for victim in "server", "application":
            timers = []
            for shop in shops:
                timers.append(timer := interrupt_charge(shop, victim))
                wait_for_mails([timer], 5)
            seconds = [until(timer, "the recovery") for timer in timers]
            print_row(f"{victim} killed", "seconds to the mail", spread(seconds[0::2]), spread(seconds[1::2]))
            # Only a checkout that was killed inside its charge sends that request again.
            for counts in map(audit, shops):
                assert counts["double charges without keys"] == (victim == "application"), counts


def takeover():
    """The killed instance never returns, but a second one keeps running.

    Tenure gives the job to another worker when its lease ends. A DBOS workflow has no lease:
    `DBOS.launch` recovers only the workflows of its own executor ID. Other workflows wait for a call
    such as `resume_workflow`, or for DBOS's Conductor service, which is not measured here.
    """
    label = "application killed, never restarted"
    with deployed(SYSTEMS * RECOVERY_ROUNDS, 2, 3 * DELAY) as shops:
        orders, timers = {}, {}
        for shop in shops:
            orders[shop], charge = begin_charge(shop)
            timers[shop] = mail_timer(shop, orders[shop])
            shop.kill_for_good(shop.instances[0], charge.pid)
            shop.wait_until_ready()

        wait_for_mails(timers.values(), TAKEOVER_SECONDS)
        seconds = [timers[shop]() for shop in shops]
        sides = seconds[0::2], seconds[1::2]
        finished = [[it for it in side if it] for side in sides]
        print_row(label, f"checkouts of {RECOVERY_ROUNDS} finished after {TAKEOVER_SECONDS} s", *map(len, finished))
        print_row(label, "seconds to the mail", *(spread(it) if it else "not resumed" for it in finished))

        resumed = [resume_by_hand(shop, orders[shop]) for shop in shops[1::2] if not timers[shop]()]
        if resumed:
            print_row(label, "seconds from an operator's call to the mail", "no call", spread(resumed))

        for counts in map(audit, shops):
            assert counts["double charges without keys"] == 1, counts
            assert not counts["double charges with keys"] and not counts["double mails"], counts


def resume_by_hand(shop, order):
    """Resumes a DBOS workflow as an operator would. Returns the seconds to its mail."""
    timer = mail_timer(shop, order)
    shop.client.resume_workflow(order)
    return until(timer, "the resumed workflow")


def kill_round(shop, seconds):
    with concurrent.futures.ThreadPoolExecutor(shop.size) as pool:
        customers = pool.map(functools.partial(run_customer, shop, math.inf), shop.instances)
        try:
            time.sleep(seconds)
        finally:
            shop.kill_application()
        list(customers)
    shop.start_application()
    shop.wait_until_ready()


def kills():
    for label, at_most_once in ("unchanged", False), ("at most once", True):
        with deployed(SYSTEMS, KILLED_INSTANCES, DELAY, at_most_once) as shops:
            for _ in range(KILL_ROUNDS):
                seconds = random.uniform(0.3, 0.8)
                for shop in shops:
                    kill_round(shop, seconds)
            ours, theirs = map(audit, shops)
        for metric in ours:
            print_row(f"{KILL_ROUNDS * KILLED_INSTANCES} kills, {label}", metric, ours[metric], theirs[metric])
        assert not ours["double mails"]
        for counts in ours, theirs:
            assert not counts["double charges with keys"]
            # One of these must be positive, or no kill has hit a charge.
            assert bool(counts["double charges without keys"]) != at_most_once
            assert bool(counts["payments left for a person"]) == at_most_once


if __name__ == "__main__":
    parts = {it.__name__: it for it in (speed, recovery, takeover, kills)}
    parser = "httptools" if importlib.util.find_spec("httptools") else "h11"
    machine = f"Python {platform.python_version()} with {parser}, {os.cpu_count()} cores"
    print_row(machine, "median (range) of the rounds", "Tenure", f"DBOS {importlib.metadata.version('dbos')}")
    print_row(*["---"] * 4)
    for name in sys.argv[1:] or parts:
        parts[name]()
