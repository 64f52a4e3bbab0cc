"""A small ZooKeeper client that shows every frame, and never reconnects by itself."""

import contextlib
import socket
import ssl

from differential import ANYONE, Read, Wire
from launch import WAIT

CLOSED = (EOFError, ConnectionError, ssl.SSLError)


def create(path, data=b"", flags=0, acl=ANYONE):
    return 1, Wire().text(path).buffer(data).acl(acl).int(flags)


def delete(path):
    return 2, Wire().text(path).int(-1)


def exists(path, watch=False):
    return 3, Wire().text(path).flag(watch)


def get(path, watch=False):
    return 4, Wire().text(path).flag(watch)


def put(path, data=b""):
    return 5, Wire().text(path).buffer(data).int(-1)


def children(path):
    return 8, Wire().text(path).flag(False)


def multi(parts, number=14):
    body = b"".join(Wire().int(kind).flag(False).int(-1) + part for kind, part in parts)
    return number, body + Wire().int(-1).flag(True).int(-1)


def set_watches(zxid, paths):
    body = Wire().long(zxid).int(len(paths))
    for path in paths:
        body.text(path)
    return 101, body.int(0).int(0)


class Client:
    """One connection. `old` is an earlier connection, whose session it continues."""

    def __init__(self, member, old=None, timeout=600_000, tls=None, waits=True):
        self.socket = socket.create_connection(("127.0.0.1", member.port), WAIT)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket = tls.wrap_socket(self.socket, server_hostname="127.0.0.1") if tls else self.socket
        self.file, self.events, self.xid = self.socket.makefile("rb"), [], 0
        self.zxid, self.id, self.password = (old.zxid, old.id, old.password) if old else (0, 0, bytes(16))
        hello = Wire().int(0).long(self.zxid).int(timeout).long(self.id).buffer(self.password).flag(False)
        self.socket.sendall(Wire().buffer(hello))
        if waits:
            self.connected()

    def connected(self):
        r = self.frame()
        _, self.timeout, self.id, self.password = r.int(), r.int(), r.take(">q"), r.buffer()

    def frame(self):
        head = self.file.read(4)
        if len(head) < 4:
            raise EOFError
        return Read(self.file.read(Read(head).int()))

    def send(self, *requests):
        frames = []
        for number, body in requests:
            self.xid += 1
            frames.append(Wire().buffer(Wire().int(self.xid).int(number) + body))
        self.socket.sendall(b"".join(frames))

    def next(self):
        """The xid and the code of the next frame. An event is added to `events`."""
        self.body = r = self.frame()
        xid, zxid, code = r.int(), r.take(">q"), r.int()
        if xid == -1:
            kind, _, path = r.int(), r.int(), r.buffer().decode()
            self.events.append((kind, path))
        else:
            self.zxid = zxid
        return xid, code

    def response(self):
        while (frame := self.next())[0] == -1:
            pass
        return frame[1]

    def call(self, request):
        self.send(request)
        return self.response()

    def must(self, *requests):
        self.send(*requests)
        assert [self.response() for _ in requests] == [0] * len(requests)

    def close(self):
        self.file.close()
        self.socket.close()

    def assert_closed(self):
        with contextlib.suppress(*CLOSED):
            raise AssertionError(f"the connection is open, and returned the code {self.response()}")
