"""Compares what ZooKeeper and Tenure need for the same work. Both write to the disk.

    load.py [--seconds N]

TENURE is the path of a tenure binary, best a release build, and ZOOKEEPER the directory with the jars of
ZooKeeper. Every client waits for a response before its next request. What counts is the processor time
of the server, because the clients run on the same machine. Repeated work gets a row for each round.
"""

import argparse
import contextlib
import os
import resource
import select
import struct
import time

from cluster import Cluster, Member
from differential import ANYONE, Names, Session, Wire, ZooKeeper

DATA = b"x" * 256
WATCHERS = 10_000
NODES = 1_000_000
KILLS = 5
ROUNDS = 3


def frame(number, body, xid=1):
    body = Wire().int(xid).int(number) + body
    return bytes(Wire().int(len(body)) + body)


class Load:
    """Clients that send pre-encoded requests."""

    def __init__(self, address, count):
        self.sessions = [Session(address, Names()) for _ in range(count)]
        self.poll = select.epoll()
        self.unread = {}
        for session in self.sessions:
            fd = session.socket.fileno()
            self.unread[fd] = (session.socket, bytearray())
            self.poll.register(fd, select.EPOLLIN)

    def frames(self, timeout):
        """The sockets that have received frames, each with its number of frames and of events."""
        for fd, _ in self.poll.poll(timeout):
            socket, unread = self.unread[fd]
            unread += socket.recv(1 << 16)
            frames = events = at = 0
            while len(unread) >= at + 8:
                size, xid = struct.unpack_from(">ii", unread, at)
                if len(unread) < at + 4 + size:
                    break
                frames, events, at = frames + 1, events + (xid == -1), at + 4 + size
            del unread[:at]
            if frames:
                yield socket, frames, events

    def run(self, seconds, request, ahead=1):
        """Counts the responses within `seconds`. Each client keeps `ahead` requests in flight."""
        for session in self.sessions:
            session.socket.sendall(request * ahead)
        done, until = 0, time.monotonic() + seconds
        while time.monotonic() < until:
            for socket, frames, _ in self.frames(1):
                done += frames
                socket.sendall(request * frames)
        self.receive(len(self.sessions) * ahead)
        return done

    def receive(self, wanted):
        while wanted > 0:
            wanted -= sum(frames for _, frames, _ in self.frames(1))

    def watch(self, rounds, read_request, change, pid):
        """Every client watches a znode, which then changes. Returns the processor time for each
        part."""
        for_watches = for_events = 0
        for _ in range(rounds):
            before = busy(pid)
            for session in self.sessions:
                session.socket.sendall(read_request)
            self.receive(len(self.sessions))
            between = busy(pid)
            self.sessions[0].socket.sendall(change)
            # Each client gets an event, and the first one a response.
            self.receive(len(self.sessions) + 1)
            for_watches, for_events = for_watches + between - before, for_events + busy(pid) - between
        return for_watches, for_events

    def close(self):
        for session in self.sessions:
            session.socket.close()


def busy(pid):
    """The processor time of a process, in seconds."""
    with open(f"/proc/{pid}/stat") as it:
        fields = it.read().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def memory(pid):
    """The memory use of a process, in MiB."""
    with open(f"/proc/{pid}/status") as it:
        return next(int(line.split()[1]) >> 10 for line in it if line.startswith("VmRSS"))


def measure(address, pid, seconds):
    session = Session(address, Names())

    def create(path):
        session.open = 1
        session.ask(1, Wire().text(path).buffer(DATA).acl(ANYONE).int(0))
        session.response("b")

    create("/load")
    read_request = frame(4, Wire().text("/load").flag(False))
    watch = frame(4, Wire().text("/load").flag(True))
    change = frame(5, Wire().text("/load").buffer(DATA).int(-1))

    def timed(name, clients, work):
        load = Load(address, clients)
        began, cpu = time.monotonic(), busy(pid)
        done = work(load)
        cpu, took = busy(pid) - cpu, time.monotonic() - began
        load.close()
        return name, f"{cpu / done * 1e6:.1f} us, {done / took:,.0f}/s"

    # This warms up the JVM.
    for request in (change, read_request):
        timed("", 64, lambda load, request=request: load.run(seconds, request))

    for _ in range(ROUNDS):
        yield timed("set, 256 bytes, 64 clients", 64, lambda load: load.run(seconds, change))
        yield timed("getData, 64 clients", 64, lambda load: load.run(seconds, read_request))
    yield timed("set, 256 bytes, 256 clients", 256, lambda load: load.run(seconds, change))

    many = Load(address, 1)
    sequential = frame(1, Wire().text("/load/n").buffer(DATA).acl(ANYONE).int(2))
    for _ in range(NODES // 500):
        many.sessions[0].socket.sendall(sequential * 500)
        many.receive(500)
    many.close()
    yield f"memory with {NODES:,} nodes of 256 bytes", f"{memory(pid):,} MiB"
    crowd = Load(address, WATCHERS)
    crowd.watch(3, watch, change, pid)
    for_watches, for_events = (it / (10 * WATCHERS) * 1e6 for it in crowd.watch(10, watch, change, pid))
    crowd.close()
    yield f"an event to each of {WATCHERS:,} watchers", f"{for_events:.1f} us"
    yield "the same, with the read that sets the watch", f"{for_watches + for_events:.1f} us"


class QuorumPeer(Member):
    """A member of a real ZooKeeper."""

    NEEDS_PEER_PORT = True

    def command(self):
        main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        return ["java", "-cp", f"{os.environ['ZOOKEEPER']}/*", main, f"{self.directory}/zoo.cfg"]


class Ensemble(Cluster):
    """Three members of a real ZooKeeper, with the settings of its zoo_sample.cfg."""

    def __init__(self):
        self.members = [QuorumPeer(name=name, stable=True) for name in "123"]
        servers = "".join(f"server.{it.name}={it.peer}:{it.port_of('--listen')}\n" for it in self)
        settings = f"tickTime=2000\ninitLimit=10\nsyncLimit=5\nadmin.enableServer=false\n{servers}"
        for it in self:
            for name, text in ("myid", it.name), ("zoo.cfg", f"{settings}dataDir={it.directory}\nclientPort={it.port}"):
                with open(f"{it.directory}/{name}", "w") as file:
                    file.write(text)


def failover(cluster):
    """The milliseconds from each `kill -9` of the leader to the next write of a client of another member."""
    times = []
    with cluster:
        for _ in range(KILLS):
            cluster.start()
            time.sleep(3)
            leader = cluster.leader()
            address = next(member.address for member in cluster if member is not leader)
            session, began = Session(address, Names()), time.monotonic()
            leader.kill()
            while True:
                try:
                    session.open = 1
                    session.ask(5, Wire().text("/").buffer(DATA).int(-1))
                    assert isinstance(session.response("s"), list)
                    break
                except EOFError, OSError:
                    time.sleep(0.005)
                    with contextlib.suppress(EOFError, OSError):
                        session = Session(address, Names(), old=session)
            times.append(1_000 * (time.monotonic() - began))
    return times


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=int, default=10)
    args = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE)[1:] * 2)
    with Member(durable=True) as member, ZooKeeper() as real:
        theirs = list(measure(real.address, real.process.pid, args.seconds))
        real.kill()
        ours = list(measure(member.address, member.process.pid, args.seconds))

    print("| Work | ZooKeeper | Tenure |\n| --- | --- | --- |")
    for (name, their_result), (_, our_result) in zip(theirs, ours, strict=False):
        print(f"| {name} | {their_result} | {our_result} |", flush=True)

    theirs = failover(Ensemble())
    ours = failover(Cluster(3, durable=True, election_timeout="1s"))
    for their_ms, our_ms in zip(theirs, ours, strict=False):
        print(f"| kill -9 of the leader to the next write | {their_ms:.0f} ms | {our_ms:.0f} ms |")


if __name__ == "__main__":
    main()
