"""Moves the nodes of a real ZooKeeper to Tenure while clients write, and compares every one.

    move.py [--nodes N] [--only TEST]

TENURE is the path of the tenure binary, and ZOOKEEPER the directory with the jars of ZooKeeper.

With --nodes, it runs the slow tests instead: a client that never stops, and a tree with N nodes of
256 bytes. For that tree it prints how long the writers had to pause.
"""

import argparse
import base64
import contextlib
import functools
import hashlib
import os
import queue
import random
import signal
import socket
import struct
import subprocess
import threading
import time

from cluster import Member
from differential import ANYONE, LIGHT, NO_FSYNC, Read, Wire, ZooKeeper
from launch import TENURE, WAIT, environment, reserve_port, until
from results import run_all

CREATE, DELETE, GET_DATA, SET_DATA, GET_ACL, SET_ACL, GET_CHILDREN, PING, MULTI = 1, 2, 4, 5, 6, 7, 8, 11, 14
CREATE_CONTAINER, CREATE_TTL, MULTI_READ, AUTH, ADD_WATCH, CLOSE = 19, 21, 22, 100, 106, -11
EPHEMERAL, SEQUENTIAL, CONTAINER, TTL = 1, 2, 4, 5
LOGIN = "ann:secret"
ANN = "ann:" + base64.b64encode(hashlib.sha1(LOGIN.encode()).digest()).decode()
ONLY_ANN = [(31, "digest", ANN)]
# The longest wait for anything, in seconds. A large tree gets more.
patience = WAIT


def in_background(work, *args):
    thread = threading.Thread(target=work, args=args, daemon=True)
    thread.start()
    return thread


def connect(address):
    host, port = address.rsplit(":", 1)
    it = socket.create_connection((host, int(port)), patience)
    it.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return it


def framed(body):
    return struct.pack(">i", len(body)) + body


def read_frame(stream):
    head = stream.read(4)
    if len(head) < 4:
        raise ConnectionError("the connection was closed")
    return stream.read(struct.unpack(">i", head)[0])


def creation(path, data=b"", acl=ANYONE, flags=0):
    return CREATE, Wire().text(path).buffer(data).acl(acl).int(flags)


def multi(changes):
    body = Wire()
    for number, change in changes:
        body.int(number).flag(False).int(-1).extend(change)
    return MULTI, body.int(-1).flag(True).int(-1)


class Client:
    """A session that is logged in as Ann. With `old`, it tries to continue that session."""

    def __init__(self, address, timeout_ms=40_000, old=None):
        self.socket = connect(address)
        self.stream, self.zxid = self.socket.makefile("rb"), old.zxid if old else 0
        hello = Wire().int(0).long(self.zxid).int(timeout_ms).long(old.id if old else 0)
        self.socket.sendall(framed(hello.buffer(old.password if old else bytes(16)).flag(False)))
        r = Read(read_frame(self.stream))
        _, self.timeout, self.id, self.password = r.int(), r.int(), r.take(">q"), r.buffer()
        if self.id:
            self.call(AUTH, Wire().int(0).text("digest").text(LOGIN))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.call(CLOSE, b"")
        self.vanish()

    def vanish(self):
        self.stream.close()
        self.socket.close()

    def calls(self, requests):
        """The code and the body of each response."""
        responses = []
        for at in range(0, len(requests), 300):
            some = requests[at : at + 300]
            self.socket.sendall(b"".join(framed(struct.pack(">ii", 1, number) + body) for number, body in some))
            for _ in some:
                frame = read_frame(self.stream)
                _, zxid, code = struct.unpack_from(">iqi", frame)
                self.zxid = max(self.zxid, zxid)
                responses.append((code, frame[16:]))
        return responses

    def call(self, number, body):
        ((code, response),) = self.calls([(number, body)])
        assert code == 0, f"request {number} failed with {code}: {bytes(body[:80])}"
        return response

    def create(self, *args, **named):
        return Read(self.call(*creation(*args, **named))).buffer().decode()

    def set(self, path, data):
        self.call(SET_DATA, Wire().text(path).buffer(data).int(-1))

    def children(self, path):
        r = Read(self.call(GET_CHILDREN, Wire().text(path).flag(False)))
        return sorted(r.buffer().decode() for _ in range(r.int()))


def tree(address, root="/"):
    """The data and metadata of all znodes that are not ephemeral."""
    found, wanted = {}, [root]
    with Client(address) as client:
        while wanted:
            paths, wanted = wanted[-1000:], wanted[:-1000]
            nodes = client.calls([(GET_DATA, Wire().text(path).flag(False)) for path in paths])
            acls = client.calls([(GET_ACL, Wire().text(path)) for path in paths])
            for path, (code, node), (_, acl) in zip(paths, nodes, acls, strict=True):
                # An ephemeral znode may have expired.
                if code == -101:
                    continue
                *times, version, changes, acl_version, owner, _, count, pzxid = struct.unpack(">4q3iq2iq", node[-68:])
                if owner == 0:
                    # Compare the number of children that were ever created, which determines the
                    # next sequence number.
                    found[path] = node[:-68], acl[:-68], *times, version, (changes + count) // 2, acl_version, pzxid
                below = [f"{path.rstrip('/')}/{name}" for name in client.children(path)] if count else []
                wanted += [child for child in below if child != "/zookeeper"]
    return found


def assert_equal(theirs, ours):
    different = sorted(path for path in theirs.keys() | ours.keys() if theirs.get(path) != ours.get(path))
    lines = [f"{path}\n  before: {theirs.get(path)}\n  after:  {ours.get(path)}" for path in different[:10]]
    assert theirs and not different, "\n".join([f"{len(different)} of {len(theirs)} nodes differ", *lines])


class Writers:
    """Two clients that make all kinds of changes below a znode, until the `with` block ends."""

    def __init__(self, address, root):
        self.root, self.count, self.stopped = root, 0, False
        self.clients = [Client(address) for _ in range(2)]

    def __enter__(self):
        self.threads = [in_background(self.write, it, random.Random(at)) for at, it in enumerate(self.clients)]
        return self

    def __exit__(self, *_):
        self.stopped = True
        for thread in self.threads:
            thread.join()

    def write(self, client, rng):
        with client:
            while not self.stopped:
                changes = [self.change(rng) for _ in range(8)]
                client.calls([*changes, multi([creation(self.path(rng)), creation(self.path(rng))])])
                self.count += 1
                time.sleep(0.01)

    def path(self, rng):
        return self.root + "".join(f"/{rng.choice('abc')}" for _ in range(rng.randint(1, 3)))

    def change(self, rng):
        path, data = self.path(rng), rng.choice([None, b"", rng.randbytes(8)])
        acl = rng.choice([ANYONE, ONLY_ANN, [(1, "ip", "10.0.0.0/8"), *ONLY_ANN]])
        return rng.choice(
            [
                *[creation(path, data, acl)] * 3,
                creation(path, data, acl, EPHEMERAL),
                creation(f"{self.root}/item-", data, acl, rng.choice([SEQUENTIAL, SEQUENTIAL | EPHEMERAL])),
                *[(DELETE, Wire().text(path).int(-1))] * 4,
                (SET_DATA, Wire().text(path).buffer(data).int(-1)),
                (SET_ACL, Wire().text(path).acl(acl).int(-1)),
            ]
        )

    def await_more(self, rounds=30):
        wanted = self.count + rounds
        until(lambda: self.count >= wanted, "more writes", patience)


class Proxy:
    """A proxy between the migration command and ZooKeeper. `before(number, body)` runs before
    each request is forwarded, and may return another opcode for it."""

    def __init__(self, target):
        self.target, self.before, self.is_cut, self.sockets = target, lambda *_: None, False, []
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        in_background(self.accept)

    def accept(self):
        while True:
            near, _ = self.listener.accept()
            if self.is_cut:
                near.close()
                continue
            near.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            far = connect(self.target)
            self.sockets.append(near)
            in_background(self.requests, near.makefile("rb"), far)
            in_background(self.responses, far, near)

    def requests(self, near, far):
        with contextlib.suppress(OSError):
            far.sendall(framed(read_frame(near)))
            while True:
                frame = read_frame(near)
                xid, number = struct.unpack_from(">ii", frame)
                far.sendall(framed(struct.pack(">ii", xid, self.before(number, frame[8:]) or number) + frame[8:]))

    def responses(self, far, near):
        with contextlib.suppress(OSError):
            while data := far.recv(1 << 16):
                near.sendall(data)
            near.shutdown(socket.SHUT_RDWR)

    def cut(self):
        self.is_cut = True
        for near in self.sockets:
            with contextlib.suppress(OSError):
                near.shutdown(socket.SHUT_RDWR)

    def once(self, number, path, action=lambda: None):
        """Runs `action` before the next request with this opcode and path. Returns an event that
        is set then."""
        seen = threading.Event()

        def before(their_number, body):
            if their_number == number and path.encode() in body and not seen.is_set():
                action()
                seen.set()

        self.before = before
        return seen


class Migration:
    """The migration command, and the member whose data directory it writes."""

    def __init__(self, source, *flags, login=LOGIN, directory=None):
        self.member, self.lines, self.text = Member(), queue.Queue(), ""
        self.directory = directory or self.member.data
        command = [TENURE, "migrate", "from-zookeeper", source, "--name", "n0", "--data-dir", self.directory]
        command += [*flags, *(["--login", login] if login else [])]
        output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        self.process = subprocess.Popen(command, env=environment(), **output)
        in_background(lambda: [self.lines.put(line) for lines in (self.process.stdout, [None]) for line in lines])

    def __enter__(self):
        return self

    def __exit__(self, *failure):
        self.process.kill()
        self.process.wait()
        self.member.__exit__(*failure)

    def await_line(self, words):
        """With `None`, waits for the end of the output."""
        while (line := self.lines.get(timeout=patience)) is not None:
            self.text += line
            if words and words in line:
                return
        assert words is None, f"it never printed `{words}`:\n{self.text}"

    def interrupt(self):
        self.process.send_signal(signal.SIGINT)

    def ends(self, code, *phrases):
        self.await_line(None)
        assert self.process.wait() == code and all(it in self.text for it in phrases), self.text
        assert code == 0 or not os.path.exists(self.member.data), "it left a directory behind"

    def serve(self):
        return self.member.start().address


def the_copy_follows_writers_and_a_lost_connection(address):
    with Client(address) as client:
        for path, data in [("/live", b""), ("/null", None), ("/empty", b""), ("/large", bytes(900_000)), ("/é", b"")]:
            client.create(path, data)
        client.create("/secret", b"1", ONLY_ANN)
        client.create("/kerberos", b"", [(31, "sasl", "bob"), *ONLY_ANN])
        client.call(CREATE_CONTAINER, creation("/container", flags=CONTAINER)[1])
        client.call(CREATE_TTL, creation("/ttl", flags=TTL)[1].long(3_600_000))
        client.create("/zookeeper/quota/live")
        client.create("/zookeeper/quota/live/zookeeper_limits", b"count=100000,bytes=-1")
        client.create("/many")
        # Comparing these znodes takes several requests.
        client.calls([multi([creation("/many/n", bytes(1500), flags=SEQUENTIAL)] * 100)] * 20)
    proxy = Proxy(address)
    with contextlib.ExitStack() as running:
        with Writers(address, "/live") as writers:
            writers.await_more()
            move = running.enter_context(Migration(proxy.address, "--follow"))
            move.await_line("press Ctrl-C to switch")
            writers.await_more()
            proxy.cut()
            move.await_line("still trying")
            writers.await_more()
            proxy.is_cut = False
            move.await_line("connected again")
            # The command pings once the comparison has ended. From then on, only the watch finds
            # changes.
            until(proxy.once(PING, "").is_set, "a ping")
            writers.await_more()
        client = running.enter_context(Client(address))
        seen = proxy.once(GET_ACL, "/locks")
        client.create("/locks")
        # Wait for less than a minute: after that, the next full comparison would find the znode
        # even without the watch.
        until(seen.is_set, "the watch to find a new node", seconds=50)
        for _ in range(3):
            client.create("/locks/lock-", flags=EPHEMERAL | SEQUENTIAL)
        # No watch event reports these two ACL changes. The second happens after its znode was
        # compared.
        client.call(SET_ACL, Wire().text("/many/n0000001500").acl(ONLY_ANN).int(-1))
        late = Wire().text("/empty").acl(ONLY_ANN).int(-1)
        seen = proxy.once(MULTI_READ, "/secret", lambda: client.call(SET_ACL, late))
        move.interrupt()
        move.ends(0, "the copy equals the ZooKeeper", "ephemeral nodes (3)", "the quota of /live")
        assert seen.is_set() and "still written to" not in move.text, move.text
        wide = [line for line in move.text.splitlines() if len(line) > 80 and "127.0.0.1" not in line]
        assert all(move.directory in line for line in wide), wide
        ours = move.serve()
        assert_equal(tree(address), tree(ours))
        with Client(ours) as new:
            assert new.children("/locks") == []
            for prefix in ["/locks/lock-", "/live/item-", "/n"]:
                assert new.create(prefix, flags=SEQUENTIAL) == client.create(prefix, flags=SEQUENTIAL)
        # Simulate a client that was never restarted, and whose ZooKeeper has had more elections
        # since the copy.
        client.zxid += 5 << 32
        assert Client(ours, old=client).timeout == 0, "the session must be reported as expired"


def a_zookeeper_without_recursive_watches_is_compared_instead(address):
    with Client(address) as client:
        for path in ["/shared", "/shared/old", "/shared/other"]:
            client.create(path)
    proxy, closed = Proxy(address), reserve_port()
    # Simulate an older ZooKeeper: the proxy turns the newer opcodes into unknown ones, which are
    # rejected.
    proxy.before = lambda number, _: number + 1000 if number in (ADD_WATCH, MULTI_READ) else None
    with Writers(address, "/shared/other"), contextlib.ExitStack() as running:
        with Writers(address, "/shared/old") as writers:
            writers.await_more()
            move = running.enter_context(Migration(f"127.0.0.1:{closed},{proxy.address}/shared/old", "--follow"))
            move.await_line("no recursive watches")
            move.await_line("press Ctrl-C to switch")
            writers.await_more()
        # The clients outside of the chroot continue to write.
        move.interrupt()
        move.ends(0, "the copy equals the ZooKeeper")
        ours = move.serve()
        assert_equal(tree(address, "/shared/old"), tree(ours, "/shared/old"))
        with Client(ours) as client:
            assert (client.children("/"), client.children("/shared")) == (["shared", "zookeeper"], ["old"])


def what_the_login_cannot_read_is_never_skipped(address):
    with Client(address) as client:
        client.create("/private")
        with Migration(f"{address}/private", "--follow", login=None) as move:
            move.await_line("press Ctrl-C to switch")
            # The unreadable znode fires no watch event. Creating the second znode makes the
            # migration read their parent again.
            client.create("/private/hidden", acl=ONLY_ANN)
            client.create("/private/open")
            move.interrupt()
            move.ends(77, "no permission to read /private/hidden", "--login")
        # ZooKeeper masks the password hash in this ACL, and shows `ann:x`.
        client.create("/masked", acl=[(1, "world", "anyone"), *ONLY_ANN])
        with Migration(f"{address}/masked", login=None) as move:
            move.ends(77, "password hashes in the ACL of /masked")


def a_write_after_the_comparison_is_reported(address):
    proxy = Proxy(address)
    with Client(address) as client:
        client.create("/late")
        # The command reads the list of quotas last.
        proxy.once(GET_CHILDREN, "/zookeeper", lambda: client.set("/late", b"1"))
        with Migration(f"{proxy.address}/late") as move:
            move.ends(10, "lacks a later change of /late")


def a_connection_that_is_lost_after_the_copy_is_reported(address):
    proxy = Proxy(address)
    with Client(address) as client:
        client.create("/unwatched")
    proxy.once(CLOSE, "", proxy.cut)
    with Migration(f"{proxy.address}/unwatched") as move:
        move.ends(0, "later writes would have gone unnoticed")


def a_second_ctrl_c_cancels(address):
    proxy = Proxy(address)
    with Client(address) as client:
        client.create("/cancelled")
    with Migration(f"{proxy.address}/cancelled", "--follow") as move:
        move.await_line("press Ctrl-C to switch")
        proxy.cut()
        move.await_line("still trying")
        move.interrupt()
        move.await_line("press Ctrl-C again to cancel")
        move.interrupt()
        move.ends(20, "nothing was written")


def wrong_arguments_get_a_clear_error(address):
    web, closed = socket.create_server(("127.0.0.1", 0)), reserve_port()
    callers = []
    in_background(lambda: (callers.append(web.accept()[0]), callers[0].sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")))
    for source, named, code, words in [
        (f"127.0.0.1:{closed}", {}, 69, "connection refused"),
        (f"127.0.0.1:{web.getsockname()[1]}", {}, 69, "it speaks another protocol"),
        (f"http://{address}", {}, 64, "is not the address of a ZooKeeper"),
        (f"{address}/missing", {}, 19, "has no node /missing"),
        (address, {"login": "ann"}, 64, "USER:PASSWORD"),
        (address, {"directory": os.path.dirname(os.path.abspath(__file__))}, 64, "the directory is not empty"),
    ]:
        with Migration(source, **named) as move:
            move.ends(code, words)


def a_restored_snapshot_skips_names_and_has_no_sessions(_):
    with contextlib.ExitStack() as running:
        old, new = running.enter_context(Member()), Member()
        running.push(new)
        with Client(old.address) as client:
            client.create("/saved")
            client.create("/locks")
        with Writers(old.address, "/saved") as writers:
            writers.await_more()
        holder = Client(old.address, timeout_ms=6_000)
        lock = holder.create("/locks/lock-", flags=EPHEMERAL | SEQUENTIAL)
        file = f"{old.directory}/backup"
        save = [TENURE, "--endpoints", old.endpoint, "snapshot", "save", file, "--data-dir", old.data]
        saving = subprocess.Popen(save, stdout=subprocess.DEVNULL, env=environment())
        until(lambda: holder.children("/locks") and saving.poll() is not None, "the snapshot")
        assert saving.returncode == 0 and lock.encode() in open(file, "rb").read()
        before = tree(old.address, "/saved")
        with Client(old.address) as client:
            next_item = client.create("/saved/item-", flags=SEQUENTIAL)
        old.kill()
        restore = [TENURE, "restore", file, "--data-dir", new.data, "--name", "n0", "--clone"]
        subprocess.run(restore, check=True, stdout=subprocess.DEVNULL, env=environment())
        new.start()
        with Client(new.address) as client:
            assert not client.children("/locks")
            gap = int(client.create("/locks/lock-", flags=SEQUENTIAL)[-10:]) - 1
            assert 10_000_000 <= gap < 20_000_000
            # Both versions and the number of children that were ever created skip the same gap.
            skipped = {path: (*node[:-4], *(n + gap for n in node[-4:-1]), node[-1]) for path, node in before.items()}
            assert_equal(skipped, tree(new.address, "/saved"))
            assert int(client.create("/saved/item-", flags=SEQUENTIAL)[-10:]) == int(next_item[-10:]) + gap


def a_client_that_never_stops_prevents_the_switch(address):
    proxy = Proxy(address)
    with Client(address) as client:
        client.create("/busy")
        proxy.before = lambda number, _: client.set("/busy", b"") if number == MULTI_READ else None
        with Migration(f"{proxy.address}/busy") as move:
            move.ends(10, "the ZooKeeper is still written to")


def a_large_tree_moves(address, nodes):
    with Client(address) as client:
        client.create("/large")
        for at in range(0, nodes, 1000):
            parent = client.create("/large/", flags=SEQUENTIAL)
            client.call(*multi([creation(f"{parent}/n", bytes(256), flags=SEQUENTIAL)] * min(1000, nodes - at)))
    with contextlib.ExitStack() as running:
        with Writers(address, "/large") as writers:
            began = time.monotonic()
            move = running.enter_context(Migration(address, "--follow"))
            move.await_line("press Ctrl-C to switch")
            print(f"{nodes} nodes were copied in {time.monotonic() - began:.1f} s")
            writers.await_more(300)
        stopped = time.monotonic()
        move.interrupt()
        move.await_line("writing the directory")
        compared = time.monotonic()
        move.ends(0, "the copy equals the ZooKeeper")
        written = time.monotonic()
        move.member.start(wait=False)
        until(lambda: accepts_a_write(move.member.address), "the new member", patience)
        serves = time.monotonic()
        print(f"writes paused for {serves - stopped:.1f} s: {compared - stopped:.1f} s to compare,", end=" ")
        print(f"{written - compared:.1f} s to write the directory, {serves - written:.1f} s to start", flush=True)
        assert_equal(tree(address, "/large"), tree(move.member.address, "/large"))


def accepts_a_write(address):
    with Client(address) as client:
        return client.create("/first")


def main():
    global patience
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int)
    parser.add_argument("--only")
    options = parser.parse_args()
    nodes = options.nodes
    tests = [
        (the_copy_follows_writers_and_a_lost_connection,),
        (a_zookeeper_without_recursive_watches_is_compared_instead,),
        (what_the_login_cannot_read_is_never_skipped,),
        (a_write_after_the_comparison_is_reported,),
        (a_connection_that_is_lost_after_the_copy_is_reported,),
        (a_second_ctrl_c_cancels,),
        (wrong_arguments_get_a_clear_error,),
        (a_restored_snapshot_skips_names_and_has_no_sessions,),
    ]
    if nodes:
        patience += nodes // 2000
        tests = [(a_client_that_never_stops_prevents_the_switch,), (a_large_tree_moves, nodes)]
    # Without this provider, ZooKeeper refuses SASL ACLs.
    provider = "org.apache.zookeeper.server.auth.SASLAuthenticationProvider"
    with ZooKeeper(f"-Dzookeeper.authProvider.1={provider}", *([] if nodes else [*LIGHT, NO_FSYNC])) as real:
        run_all(
            [
                (test.__name__, f"--only {test.__name__}", functools.partial(test, real.address, *args))
                for test, *args in tests
                if options.only in (None, test.__name__)
            ]
        )


if __name__ == "__main__":
    main()
