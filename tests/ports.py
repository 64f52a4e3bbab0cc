"""Free ports for the suites in Python, which run in several processes at once."""

import collections
import random
import socket

# A socket in Linux's abstract namespace marks a port as taken, even before its server has started
# and while it restarts. Old claims are closed, because a process may only have 1,024 files.
_claims = collections.deque(maxlen=256)


def free_port():
    """A port that is free for TCP and UDP, and below the ports that the system gives to clients."""
    while True:
        port, claim = random.SystemRandom().randrange(10_000, 32_000), socket.socket(socket.AF_UNIX)
        try:
            claim.bind(f"\0tenure-test-port-{port}")
            for kind in socket.SOCK_STREAM, socket.SOCK_DGRAM:
                with socket.socket(type=kind) as probe:
                    probe.bind(("127.0.0.1", port))
        except OSError:
            claim.close()
            continue
        _claims.append(claim)
        return port


def free_ports(count):
    return [free_port() for _ in range(count)]
