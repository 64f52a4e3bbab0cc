"""Members with a port for ZooKeeper's clients. Import this before the modules in `tests`."""

import pathlib
import socket
import sys

sys.path.append(str(pathlib.Path(__file__).resolve().parents[1]))
import launch


def ask(port, word, timeout=launch.WAIT):
    """Sends a four-letter command, and returns the response."""
    with socket.create_connection(("127.0.0.1", port), timeout) as it:
        it.sendall(word)
        return it.makefile("rb").read()


class Member(launch.Member):
    LISTENERS = ["--listen", "--zookeeper"]

    @property
    def port(self):
        return self.port_of("--zookeeper")

    @property
    def address(self):
        return self.address_of("--zookeeper")

    def is_ready(self):
        # While the real ZooKeeper starts, it may accept a connection and never respond.
        return b"Mode: " in ask(self.port, b"srvr", timeout=5)

    def leads(self):
        return b"Mode: leader" in ask(self.port, b"srvr")


class Cluster(launch.Cluster):
    MEMBER = Member
