"""Sells seats with a lock on the row, with a check of its version, and with a reservation."""

import json
import subprocess
import threading
import time
import urllib.error
import urllib.request


def pay():
    time.sleep(0.1)


class Database:
    def __init__(self):
        pipe = subprocess.PIPE
        self.psql = subprocess.Popen(["psql", "-XAtq"], stdin=pipe, stdout=pipe, text=True)

    def query(self, sql):
        """Returns the numbers in the result."""
        print(sql, r"\echo end", sep="\n", file=self.psql.stdin, flush=True)
        lines = iter(self.psql.stdout.readline, "end\n")
        return [int(number) for line in lines for number in line.split("|")]


def tenure(call, **fields):
    url = f"http://127.0.0.1:2379/v1/{call}"
    return json.load(urllib.request.urlopen(url, json.dumps(fields).encode()))


def pessimistic(db, concert):
    [free] = db.query(f"begin; select free from concert where id = {concert} for update;")
    if free:
        pay()
        db.query(f"update concert set free = free - 1 where id = {concert};")
    db.query("commit;")
    return "sold" if free else "sold out"


def optimistic(db, concert):
    [free, version] = db.query(f"select free, version from concert where id = {concert};")
    if not free:
        return "sold out"
    pay()
    changed = db.query(
        f"update concert set free = free - 1, version = version + 1 "
        f"where id = {concert} and version = {version} returning id;"
    )
    return "sold" if changed else "conflict"


def reservation(db, concert):
    try:
        hold = tenure("reservations:reserve", pool=f"concert-{concert}", quantity=1, hold_ms=60_000)
    except urllib.error.HTTPError as error:
        if error.code == 409:
            return "sold out"
        raise
    pay()
    tenure("reservations:confirm", pool=hold["pool"], id=hold["id"], token=hold["token"])
    return "sold"


def sell(way, concerts):
    """Eight customers buy eight seats, as fast as they can."""
    db, seats, results = Database(), 8 // concerts, []
    first = time.time_ns()  # numbers that no concert had before
    for concert in range(first, first + concerts):
        db.query(f"insert into concert values ({concert}, {seats}, 0);")
        tenure("pools:create", name=f"concert-{concert}", capacity=seats)

    def customer(db, concert):
        while (result := way(db, concert)) != "sold out":
            results.append(result)

    customers = [threading.Thread(target=customer, args=(Database(), first + number % concerts)) for number in range(8)]
    began = time.time()
    for thread in customers:
        thread.start()
    for thread in customers:
        thread.join()
    sold, conflicts = results.count("sold"), results.count("conflict")
    print(
        f"{way.__name__:<12} {sold} sold, {len(results):>2} payments, "
        f"{conflicts:>2} conflicts, {time.time() - began:.1f} s"
    )


for concerts in 1, 8:
    print("concerts:", concerts)
    for way in pessimistic, optimistic, reservation:
        sell(way, concerts)
