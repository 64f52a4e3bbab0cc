"""A small ZooKeeper client that shows every frame, and never reconnects by itself."""

import contextlib
import socket
import ssl

from differential import ANYONE, Read, Wire
from launch import WAIT

CLOSED = (EOFError, ConnectionError, ssl.SSLError)
EVENT_XID = -1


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
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname="127.0.0.1")

        self.file = self.socket.makefile("rb")
        self.events = []
        self.xid = 0
        self.zxid = old.zxid if old else 0
        self.id = old.id if old else 0
        self.password = old.password if old else bytes(16)

        hello = Wire().int(0).long(self.zxid).int(timeout).long(self.id).buffer(self.password).flag(False)
        self.socket.sendall(Wire().buffer(hello))
        if waits:
            self.connected()

    def connected(self):
        frame = self.frame()
        _protocol_version = frame.int()
        self.timeout = frame.int()
        self.id = frame.take(">q")
        self.password = frame.buffer()

    def frame(self):
        head = self.file.read(4)
        if len(head) < 4:
            raise EOFError

        length = Read(head).int()
        return Read(self.file.read(length))

    def send(self, *requests):
        frames = []
        for opcode, body in requests:
            self.xid += 1
            frames.append(Wire().buffer(Wire().int(self.xid).int(opcode) + body))

        self.socket.sendall(b"".join(frames))

    def next(self):
        """The xid and the code of the next frame. An event is added to `events`."""
        frame = self.frame()
        self.body = frame
        xid = frame.int()
        zxid = frame.take(">q")
        code = frame.int()

        if xid == EVENT_XID:
            kind = frame.int()
            _state = frame.int()
            path = frame.buffer().decode()
            self.events.append((kind, path))
        else:
            self.zxid = zxid
        return xid, code

    def response(self):
        while True:
            xid, code = self.next()
            if xid != EVENT_XID:
                return code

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
