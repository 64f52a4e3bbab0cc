"""Members of Tenure for tests that expect to start ZooKeeper themselves.

TENURE is the path of the tenure binary.
"""

import os
import pathlib
import shutil
import socket
import subprocess
import sys
import tempfile
import time

sys.path.append(str(pathlib.Path(__file__).resolve().parents[1]))
from ports import free_ports


def ask(port, word):
    """The answer to a command of four letters."""
    with socket.create_connection(("127.0.0.1", port), 5) as it:
        it.sendall(word)
        return it.makefile("rb").read()


def await_answer(port):
    """Waits until a server, ours or ZooKeeper, serves requests."""
    until = time.monotonic() + 30
    while True:
        try:
            if b"Mode: " in ask(port, b"srvr"):
                return
        except OSError:
            pass
        if time.monotonic() > until:
            raise TimeoutError(f"nothing answers at port {port}")
        time.sleep(0.05)


class Member:
    def __init__(self, name, ports, folder, flags):
        self.name, self.folder, self.flags = name, folder, flags
        self.native, self.peer, self.port = ports
        self.process = None

    @property
    def address(self):
        return f"127.0.0.1:{self.port}"

    @property
    def running(self):
        return self.process is not None

    def run(self):
        if self.running:
            return
        command = [
            os.environ["TENURE"], "serve", "--name", self.name, "--data-dir", f"{self.folder}/{self.name}",
            "--listen", f"127.0.0.1:{self.native}", "--peer-listen", f"127.0.0.1:{self.peer}",
            "--zookeeper", self.address, *self.flags,
        ]
        # A cluster may be started again after its end.
        os.makedirs(self.folder, exist_ok=True)
        log = open(f"{self.folder}/{self.name}.log", "a")
        self.process = subprocess.Popen(command, stdout=log, stderr=log)

    def log(self):
        with open(f"{self.folder}/{self.name}.log") as log:
            return log.read()

    def stop(self):
        if self.running:
            self.process.kill()
            self.process.wait()
            self.process = None


class Cluster:
    """One or three members."""

    def __init__(self, size=1, durable=False, flags=()):
        self.folder = tempfile.mkdtemp(prefix="tenure-zookeeper-")
        ports = free_ports(3 * size)
        groups = [ports[at:at + 3] for at in range(0, 3 * size, 3)]
        names = [f"n{at}" for at in range(size)]
        peers = ",".join(f"{name}=127.0.0.1:{group[1]}" for name, group in zip(names, groups))
        flags = [*flags] if durable else [*flags, "--unsafe-no-fsync"]
        flags += ["--cluster", peers, "--insecure"] if size > 1 else []
        self.members = [Member(name, group, self.folder, flags) for name, group in zip(names, groups)]

    def __getitem__(self, at):
        return self.members[at]

    def __iter__(self):
        return iter(self.members)

    def start(self):
        for member in self.members:
            member.run()
        for member in self.members:
            try:
                await_answer(member.port)
            except TimeoutError as error:
                raise TimeoutError(f"{error}; the logs end with:\n{''.join(self.get_logs())}") from None

    def leader(self):
        """The running member that leads; waits for an election."""
        until = time.monotonic() + 30
        while time.monotonic() < until:
            for member in self:
                if member.running and b"Mode: leader" in ask(member.port, b"srvr"):
                    return member
            time.sleep(0.05)
        raise TimeoutError("no member leads")

    def stop(self):
        for member in self.members:
            member.stop()

    def terminate(self):
        self.stop()
        shutil.rmtree(self.folder, ignore_errors=True)

    def reset(self):
        pass

    def get_logs(self):
        for member in self.members:
            yield from member.log().splitlines(keepends=True)[-20:]
