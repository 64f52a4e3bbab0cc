"""Simulates browsers whose machine loses its network, so that no connection is closed.

The other machine is a network namespace. If it cannot be created, `cut_off` yields None, and
`PAGE_NETWORK_ERROR` says why: only the test that needs it must fail, not the whole run.
"""

import contextlib
import ctypes
import json
import os
import shutil
import subprocess
import sys
import time

CLONE_NEWNET = 0x4000_0000
STREAMS = 500
OPEN = """
import socket, sys, time
streams = []
for _ in range(int(sys.argv[3])):
    one = socket.create_connection((sys.argv[1], int(sys.argv[2])))
    one.sendall(b"GET /v1/status:watch HTTP/1.1\\r\\nHost: 10.0.0.5\\r\\n\\r\\n")
    one.recv(1)
    streams.append(one)
print("open", flush=True)
sys.stdin.read()
"""


def ip(line):
    return subprocess.run(f"ip {line}", shell=True, capture_output=True, text=True)


def connection_stats(member):
    """Open connections and streams, by the member's metrics. One connection is that of this request."""
    return member.metric("client_connections"), member.metric("watch_streams")


def names(worker):
    """The network namespace of a test process, the link to it, and the prefix of its addresses."""
    first = int(os.environ["PAGE_NETWORK"])
    return f"tenure-{first}-{worker}", f"ten{first}x{worker}", f"198.18.{(first + worker) % 250}"


@contextlib.contextmanager
def networks(count):
    """Creates a network for each test process. It exists before and after all browsers, because browsers abort their
    requests when a network appears or disappears. For the same reason, the tests leave the machine's own network."""
    if sys.platform == "linux" and shutil.which("ip") and ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0:
        ip("link set lo up")
    os.environ["PAGE_NETWORK"] = str(os.getpid())
    made = []
    try:
        for worker in range(count):
            space, link, network = names(worker)
            if (done := ip(f"netns add {space}")).returncode:
                os.environ["PAGE_NETWORK_ERROR"] = done.stderr
                del os.environ["PAGE_NETWORK"]
                break
            made.append((space, link))
            for line in (
                f"link add {link} type veth peer name eth0 netns {space}",
                f"addr add {network}.1/30 dev {link}",
                # An IPv6 address would appear seconds later, when the browsers already run.
                f"link set {link} addrgenmode none",
                f"link set {link} up",
                f"-n {space} addr add {network}.2/30 dev eth0",
                f"-n {space} link set eth0 up",
            ):
                assert not (done := ip(line)).returncode, done.stderr
        yield
    finally:
        for space, link in made:
            ip(f"link del {link}")
            ip(f"netns del {space}")


@contextlib.contextmanager
def cut_off(member):
    """Opens many streams from another machine, cuts off its network, and yields the time when that happened."""
    if "PAGE_NETWORK" not in os.environ:
        yield None
        return
    space, link, network = names(int(os.environ.get("PYTEST_XDIST_WORKER", "gw0")[2:]))
    command = ["ip", "netns", "exec", space, sys.executable, "-c", OPEN, f"{network}.1", str(member.port), str(STREAMS)]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    try:
        assert process.stdout.readline() == "open\n"
        assert connection_stats(member)[1] == STREAMS
        # A permanent neighbour entry: packets are still sent, but get no response.
        hardware = json.loads(ip(f"-j -n {space} link show eth0").stdout)[0]["address"]
        ip(f"neigh replace {network}.2 lladdr {hardware} dev {link} nud permanent")
        ip(f"-n {space} addr del {network}.2/30 dev eth0")
        yield time.monotonic()
    finally:
        process.kill()
        process.wait()
