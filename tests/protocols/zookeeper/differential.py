"""Sends the same requests to ZooKeeper and to Tenure, and compares every response and event.

    differential.py [--seeds N] [--first SEED]

TENURE is the path of the tenure binary, and ZOOKEEPER the directory with the jars of ZooKeeper. To use
servers that run already, set --zookeeper and --tenure to their addresses.

Each seed is a program of requests on several sessions, some of them sent without waiting for
earlier responses. Sessions end, and connect again while events happen. Transaction ids, times and session
ids differ between servers, so they are replaced by the order in which they appear.
"""

import argparse
import contextlib
import functools
import itertools
import os
import random
import socket
import struct

from cluster import Member
from launch import WAIT
from results import run_all

ANYONE = [(31, "world", "anyone")]
NAMES = ["a", "b", "c"]
# JVM flags for faster startup and lower CPU use.
LIGHT = ["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx400m"]
NO_FSYNC = "-Dzookeeper.forceSync=no"


class Wire(bytearray):
    def int(self, n):
        self += struct.pack(">i", n)
        return self

    def long(self, n):
        self += struct.pack(">q", n)
        return self

    def flag(self, it):
        self += bytes([it])
        return self

    def buffer(self, it):
        self.int(-1 if it is None else len(it))
        self += it or b""
        return self

    def text(self, it):
        return self.buffer(it.encode())

    def acl(self, acl):
        self.int(len(acl))
        for perms, scheme, name in acl:
            self.int(perms).text(scheme).text(name)
        return self


class Read:
    def __init__(self, data):
        self.data, self.at = data, 0

    def take(self, form):
        it = struct.unpack_from(form, self.data, self.at)[0]
        self.at += struct.calcsize(form)
        return it

    def int(self):
        return self.take(">i")

    def buffer(self):
        size = self.int()
        if size < 0:
            return None
        self.at += size
        return bytes(self.data[self.at - size : self.at])


class Names:
    """Replaces values that differ between servers by their order of appearance."""

    def __init__(self):
        self.seen = {}

    def of(self, kind, it):
        if it in (0, -1):
            return it
        of_kind = self.seen.setdefault(kind, {})
        return f"{kind}{of_kind.setdefault(it, len(of_kind))}"


class Session:
    def __init__(self, address, names, old=None):
        self.names, self.events, self.xid = names, [], 0
        host, port = address.rsplit(":", 1)
        self.socket = socket.create_connection((host, int(port)), WAIT)
        hello = Wire().int(0).long(old.zxid if old else 0).int(40_000).long(old.id if old else 0)
        hello.buffer(old.password if old else bytes(16)).flag(False)
        self.send(hello)
        r = Read(self.frame())
        r.int()
        self.timeout, self.id, self.password = r.int(), r.take(">q"), r.buffer()
        self.zxid = old.zxid if old else 0

    def send(self, body):
        self.socket.sendall(struct.pack(">i", len(body)) + body)

    def bytes(self, count):
        data = bytearray()
        while len(data) < count:
            more = self.socket.recv(count - len(data))
            if not more:
                raise EOFError
            data += more
        return data

    def frame(self):
        return self.bytes(struct.unpack(">i", self.bytes(4))[0])

    def ask(self, number, body):
        self.xid += 1
        self.send(Wire().int(self.xid).int(number) + body)

    def response(self, shape):
        """The next response. Events before it are collected."""
        while True:
            r = Read(self.frame())
            xid, zxid, error = r.int(), r.take(">q"), r.int()
            if xid == -1:
                self.events.append((r.int(), r.int(), r.buffer().decode()))
                continue
            assert xid == self.xid - self.open + 1, (xid, self.xid, self.open)
            self.open -= 1
            if zxid > 0:
                self.zxid = zxid
            result = error if error else self.render(r, shape)
            assert r.at == len(r.data), "a response is longer than it should be"
            return result

    def render(self, r, shape):
        if shape == "multi":
            parts = []
            while True:
                number, over, error = r.int(), r.take("?"), r.int()
                if over:
                    return parts
                parts.append((error, r.int()) if number == -1 else (number, self.render(r, SHAPES[number])))
        parts = []
        for kind in shape:
            if kind == "b":
                parts.append(r.buffer())
            elif kind == "l":
                parts.append(sorted(r.buffer() for _ in range(r.int())))
            elif kind == "a":
                parts.append([(r.int(), r.buffer(), r.buffer()) for _ in range(r.int())])
            elif kind == "i":
                parts.append(r.int())
            elif kind == "s":
                parts.append(self.stat(r))
        return parts

    def stat(self, r):
        czxid, mzxid, ctime, mtime = (r.take(">q") for _ in range(4))
        version, cversion, aversion = r.int(), r.int(), r.int()
        owner, length, children, pzxid = r.take(">q"), r.int(), r.int(), r.take(">q")
        zxid = [self.names.of("z", it) for it in (czxid, mzxid, pzxid)]
        owner = self.names.of("session", owner)
        return (*zxid, ctime > 0, mtime >= ctime, version, cversion, aversion, owner, length, children)


# What the response to each request contains: bytes, a list of names, an ACL, a stat, a number.
SHAPES = {
    1: "b",
    2: "",
    3: "s",
    4: "bs",
    5: "s",
    6: "as",
    7: "s",
    8: "l",
    9: "b",
    12: "ls",
    13: "",
    14: "multi",
    15: "bs",
    19: "bs",
    21: "bs",
    101: "",
    103: "l",
    11: "",
    17: "",
    18: "",
    22: "multi",
    104: "i",
    106: "i",
}


def path(random):
    depth = random.choice([1, 1, 1, 2, 2, 3])
    return "/t/" + "/".join(random.choice(NAMES) for _ in range(depth))


def change(random, base):
    """A random write request: its opcode and its body."""
    at = base + path(random)[2:]
    version = random.choice([-1, -1, -1, 0, 1])
    kind = random.choice(["create"] * 6 + ["delete"] * 3 + ["set"] * 4 + ["check"])
    if kind == "create":
        number = random.choice([1, 1, 15])
        data = random.choice([None, b"", b"x", b"xyz"])
        acl = random.choice([ANYONE] * 8 + [[], [(31, "world", "someone")], [(1, "world", "anyone")]])
        flags = random.choice([0, 0, 0, 0, 1, 1, 2, 3, 9])
        at = random.choice([at] * 12 + [at + "/", at[1:], base + "//x", base + "/.."])
        return number, Wire().text(at).buffer(data).acl(acl).int(flags)
    if kind == "delete":
        return 2, Wire().text(at).int(version)
    if kind == "set":
        return 5, Wire().text(at).buffer(random.choice([None, b"1", b"22"])).int(version)
    return 13, Wire().text(at).int(version)


def request(random, base):
    at, watch = base + path(random)[2:], random.random() < 0.5
    kind = random.randrange(24)
    if kind >= 20:
        return rare_request(random, base, at)
    if kind < 9:
        number, body = change(random, base)
        while number == 13:
            number, body = change(random, base)
        return number, body
    if kind < 11:
        body = Wire()
        for _ in range(random.randrange(5)):
            number, part = change(random, base)
            body.int(number).flag(False).int(-1)
            body += part
        return 14, body.int(-1).flag(True).int(-1)
    number = random.choice([3, 3, 4, 4, 8, 12])
    if kind < 18:
        return number, Wire().text(at).flag(watch)
    if kind == 18:
        return 6, Wire().text(at)
    return 7, Wire().text(at).acl(random.choice([ANYONE, [(17, "world", "anyone")], [(30, "world", "anyone")]])).int(-1)


def rare_request(random, base, at):
    number = random.choice([17, 18, 19, 21, 22, 103, 104, 106, 106])
    if number == 19:
        return number, Wire().text(at).buffer(b"").acl(ANYONE).int(4)
    if number == 21:
        return number, Wire().text(at).buffer(b"").acl(ANYONE).int(random.choice([5, 6])).long(600_000)
    if number == 22:
        parts = [(random.choice([4, 8]), base + path(random)[2:]) for _ in range(random.randrange(4))]
        body = b"".join(Wire().int(kind).flag(False).int(-1).text(it).flag(False) for kind, it in parts)
        return number, body + Wire().int(-1).flag(True).int(-1)
    at = random.choice([at, base])
    if number in (103, 104):
        return number, Wire().text(at)
    # The kind of a watch to add, or of those to check or remove.
    return number, Wire().text(at).int(random.randrange(2) if number == 106 else random.randint(1, 5))


def play(address, seed):
    """Runs the program of a seed, and returns everything that its clients saw."""
    rng, names, seen = random.Random(seed), Names(), []
    base = f"/t{seed}"
    sessions = [Session(address, names) for _ in range(3)]
    sessions[0].open = 1
    sessions[0].ask(1, Wire().text(base).buffer(b"").acl(ANYONE).int(0))
    seen.append(sessions[0].response("b"))
    for step in range(60):
        which = rng.randrange(3)
        session = sessions[which]
        description = rng.random()
        if description < 0.03:
            # The session ends with its ephemeral znodes, and a new one begins.
            session.open = 1
            session.ask(-11, Wire())
            seen.append(("close", which, session.response("")))
            sessions[which] = Session(address, names)
        elif description < 0.08:
            session.socket.close()
            sessions[which] = Session(address, names, old=session)
            seen.append(("again", which, sessions[which].timeout, sessions[which].id == session.id))
            # While the session was disconnected, other sessions may have changed what it watched.
            others = [it for it in sessions if it.id != session.id]
            for number, body in [request(rng, base) for _ in range(3)]:
                others[0].open = 1
                others[0].ask(number, body)
                seen.append((step, "meanwhile", number, others[0].response(SHAPES[number])))
            body = Wire().long(session.zxid)
            for _ in range(3):
                paths = sorted({base + path(rng)[2:] for _ in range(3)})
                body.int(len(paths))
                for it in paths:
                    body.text(it)
            session = sessions[which]
            session.open = 1
            session.ask(101, body)
            seen.append((step, "setWatches", session.response("")))
        else:
            requests = [request(rng, base) for _ in range(rng.choice([1, 1, 1, 2, 5]))]
            # In ZooKeeper, requests that follow at once may still see the old ACL.
            acl = next((at for at, (number, _) in enumerate(requests) if number == 7), len(requests))
            requests = requests[: acl + 1]
            session.open = len(requests)
            for number, body in requests:
                session.ask(number, body)
            for number, _ in requests:
                seen.append((step, which, number, session.response(SHAPES[number])))
        # Every session reads the newest state, which ensures that it has received all earlier
        # events.
        for at, session in enumerate(sessions):
            session.open = 1
            session.ask(9, Wire().text(base))
            session.response("b")
            seen.append((step, at, "events", session.events))
            session.events = []
    for session in sessions:
        session.socket.close()
    return seen


class ZooKeeper(Member):
    """The real server. `options` are for Java."""

    def __init__(self, *options):
        super().__init__(name="ZooKeeper", stable=True)
        self.options = options

    def command(self):
        settings = {"extendedTypesEnabled": "true", "admin.enableServer": "false", "4lw.commands.whitelist": "*"}
        return [
            "java",
            *self.options,
            *(f"-Dzookeeper.{name}={value}" for name, value in settings.items()),
            # Containers are deleted after a time, which would differ between the servers.
            "-Dznode.container.checkIntervalMs=86400000",
            "-cp",
            f"{os.environ['ZOOKEEPER']}/*",
            "org.apache.zookeeper.server.ZooKeeperServerMain",
            # The last two arguments are the tick length, and no connection limit.
            str(self.port),
            self.data,
            "2000",
            "0",
        ]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--zookeeper")
    parser.add_argument("--tenure")
    parser.add_argument("--seeds", type=int, default=200)
    parser.add_argument("--first", type=int, default=1)
    args = parser.parse_args()
    with contextlib.ExitStack() as running:
        tenure = args.tenure or running.enter_context(Member()).address
        reference = args.zookeeper or running.enter_context(ZooKeeper(*LIGHT, NO_FSYNC)).address
        run_all(
            [
                (f"seed {seed}", f"--first {seed} --seeds 1", functools.partial(compare, reference, tenure, seed))
                for seed in range(args.first, args.first + args.seeds)
            ]
        )


def compare(reference, tenure, seed):
    for wanted, got in itertools.zip_longest(play(reference, seed), play(tenure, seed)):
        assert wanted == got, f"\n  ZooKeeper: {wanted}\n  Tenure:    {got}"


if __name__ == "__main__":
    main()
