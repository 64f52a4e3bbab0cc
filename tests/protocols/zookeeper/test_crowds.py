"""Large numbers of clients do not slow down other clients. These tests need a release build, in
TENURE."""

import resource
import threading
import time
from contextlib import contextmanager

from launch import until
from load import frame, memory
from protocol import Client, create, exists, multi, put
from test_promises import PING, Wire, mntr_value

resource.setrlimit(resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE)[1:] * 2)


@contextmanager
def beside(client, request, limit):
    """During the block, another client repeats a request, and each must get a response within
    `limit` seconds."""
    times, is_over = [], threading.Event()

    def repeat():
        while not is_over.wait(0.02):
            times.append(float("inf"))
            began = time.monotonic()
            client.must(request)
            times[-1] = time.monotonic() - began

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
    print(f"\nthe slowest of {len(times)} requests of another client took {1_000 * max(times):.0f} ms")
    assert max(times) < limit


def plant(client, count):
    paths = [f"/cluster/segments/segment-{n:05}" for n in range(count)]
    client.must(create("/cluster"), create("/cluster/segments"))
    client.must(*[multi(create(path, bytes(30)) for path in paths[at : at + 1_000]) for at in range(0, count, 1_000)])
    return paths


def read_and_watch(clients, paths):
    """Reads and watches the paths from all clients at once. Each response has 122 bytes."""
    for at in range(0, len(paths), 1_000):
        requests = b"".join(frame(4, Wire().text(path).flag(True)) for path in paths[at : at + 1_000])
        for client in clients:
            client.socket.sendall(requests)
        for client in clients:
            assert len(client.file.read(122 * 1_000)) == 122 * 1_000


def test_ten_million_watches_fit_in_a_gibibyte(start):
    member = start()[0]
    other = Client(member)
    paths, clients = plant(other, 10_000), [Client(member) for _ in range(1_000)]
    with beside(other, PING, 2):
        read_and_watch(clients, paths)
        until(lambda: mntr_value(member, "watch_count") == 10_000_000)
        used = memory(member.process.pid)
        for client in clients:
            client.close()
        until(lambda: mntr_value(member, "watch_count") == 0)
        time.sleep(2)
    print(f"ten million watches: {used} MiB")
    assert used < 1_024


def test_caches_that_load_again_after_a_failover_do_not_stop_writers(start):
    cluster = start(3, election_timeout="1s")
    leader, others = cluster.leader(), cluster.followers()
    writer = Client(others[0])
    paths, caches = plant(writer, 5_000), [Client(leader, timeout=10_000) for _ in range(200)]
    leader.kill()
    caches = [Client(others[n % 2], old) for n, old in enumerate(caches)]
    with beside(writer, put("/cluster"), 2):
        read_and_watch(caches, paths)
    for cache in caches:
        cache.must(PING)


def test_ten_thousand_clients_keep_their_sessions_when_the_leader_dies(start):
    cluster = start(3, election_timeout="1s")
    leader, others = cluster.leader(), cluster.followers()
    clients = [Client(leader, timeout=30_000) for _ in range(10_000)]
    leader.kill()
    began = time.monotonic()
    for n, old in enumerate(clients):
        old.close()
        clients[n] = Client(others[n % 2], old, waits=False)
    for client in clients:
        client.connected()
        assert client.timeout == 30_000
    took = time.monotonic() - began
    print(f"\nall had their sessions again after {took:.1f} s")
    assert took < 10
    clients[-1].must(exists("/"))
