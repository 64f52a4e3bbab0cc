"""The addresses of host names, shared by all clients of a process.

A lookup can take longer than a lease, for example if one of two name servers is down. So
connections use the remembered addresses, and lookups run in their own native threads. A call waits
for one only if no member has an address yet.
"""

from __future__ import annotations

import _thread
import ipaddress
import math
import os
import socket
from collections.abc import Sequence
from typing import Any

from . import threads
from .clock import now
from .flows import Flow, Pause

# A new connection starts a lookup if the last one is this old.
REFRESH_AFTER = 5.0
# The same for a failed try.
RETRY_AFTER = 0.25
# How much time a call may spend on a first lookup, beyond its client's timeout.
LOOKUP_WAIT_MAX = 30.0


class Host:
    """The host of an endpoint. Thread-safe."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_address = _is_address(name)
        self.addresses = [name] if self.is_address else []
        """The last working address comes first. The list is replaced, and never changed."""
        self._error = ""
        self._looked_up_at = -math.inf
        self.forget_threads()

    def forget_threads(self) -> None:
        self._mutex = threads.mutex()
        self.is_pending = False

    def awaits_first_lookup(self) -> bool:
        return self.is_pending and not self.addresses and not self._error

    def problem(self) -> str:
        """Explains why the addresses are missing or may be out of date. Otherwise it is empty."""
        if self._error:
            return f"the DNS lookup of `{self.name}` has failed: {self._error}"
        return "" if self.addresses else f"the DNS lookup of `{self.name}` is still pending"

    def prefer(self, address: str) -> None:
        with self._mutex:
            self.addresses = sorted(self.addresses, key=lambda other: other != address)

    def refresh(self, older_than: float) -> None:
        """Starts a lookup in the background, unless one is running or recent."""
        with self._mutex:
            if self.is_address or self.is_pending or now() < self._looked_up_at + older_than:
                return
            self.is_pending = True

        try:
            threads.original(_thread, "start_new_thread")(self._look_up, ())
        except RuntimeError:  # Python starts no new threads during exit.
            self.is_pending = False
            if not self.addresses:
                self._look_up()

    def _look_up(self) -> None:
        try:
            found = resolve(self.name)
            with self._mutex:
                preferred = self.addresses[:1]
                self.addresses = sorted(found, key=lambda address: address not in preferred)
                self._error = ""
        except Exception as error:
            self._error = str(error) or type(error).__name__
        finally:
            self._looked_up_at = now()
            self.is_pending = False


_hosts: dict[str, Host] = {}


def host_named(name: str) -> Host:
    return _hosts.get(name) or _hosts.setdefault(name, Host(name))


def wait_for_any(hosts: Sequence[Host], timeout: float) -> Flow[None]:
    """Waits until one of the hosts has an address, or all their lookups have failed."""
    for host in hosts:
        if not host.addresses:
            host.refresh(REFRESH_AFTER)

    # Polling works alike for threads, greenlets and event loops.
    deadline = now() + timeout
    pause = 0.001
    while not any(host.addresses for host in hosts):
        if now() >= deadline or not any(host.is_pending for host in hosts):
            return
        yield Pause(pause)
        pause = min(pause * 2, 0.02)


def resolve(name: str) -> list[str]:
    found = threads.original(socket, "getaddrinfo")(name, 0, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(address_of(entry[4]) for entry in found))


def address_of(peer: Any) -> str:
    """The host of a socket address, with the zone of a link-local IPv6 address."""
    zone = peer[3] if len(peer) == 4 else 0
    return f"{peer[0]}%{zone}" if zone else str(peer[0])


def _is_address(name: str) -> bool:
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True


def _in_child() -> None:
    for host in _hosts.values():
        host.forget_threads()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_in_child)
