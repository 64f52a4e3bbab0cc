"""Members with a port for ZooKeeper's clients. Import this before the modules in `tests`."""

import pathlib
import socket
import sys

sys.path.append(str(pathlib.Path(__file__).resolve().parents[2] / "harness"))
import launch


def ask(port, word, timeout=launch.WAIT, tls=None):
    """Sends a four-letter command, and returns the response."""
    connection = socket.create_connection(("127.0.0.1", port), timeout)
    if tls:
        connection = tls.wrap_socket(connection, server_hostname="127.0.0.1")

    with connection:
        connection.sendall(word)
        return connection.makefile("rb").read()


class Member(launch.Member):
    LISTENERS = ["--listen", "--zookeeper"]
    # The context for four-letter commands, if the port requires TLS.
    tls = None

    @property
    def port(self):
        return self.port_of("--zookeeper")

    @property
    def address(self):
        return self.address_of("--zookeeper")

    def is_ready(self):
        # While the real ZooKeeper starts, it may accept a connection and never respond.
        return b"Mode: " in ask(self.port, b"srvr", timeout=5, tls=self.tls)

    def leads(self):
        return b"Mode: leader" in ask(self.port, b"srvr", tls=self.tls)


class Cluster(launch.Cluster):
    MEMBER = Member
