"""What the tests of applications share: servers, processes that end with the test, and waiting.

The first argument of each test is the number of members of Tenure, or `zookeeper` to run it on the
real server, whose jars are in the directory ZOOKEEPER.
"""

import contextlib
import os
import socket
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request

from cluster import Cluster
from differential import LIGHT, ZooKeeper

LOG4J = """log4j.rootLogger=INFO, errors
log4j.appender.errors=org.apache.log4j.ConsoleAppender
log4j.appender.errors.target=System.err
log4j.appender.errors.layout=org.apache.log4j.PatternLayout
log4j.appender.errors.layout.ConversionPattern=%d %p %c{1} %m%n
"""


class Setup:
    """The servers under an application, and its processes. After a failure, it prints their logs."""

    def __enter__(self):
        servers = sys.argv[1] if len(sys.argv) > 1 else "1"
        self.logs = set()

        with contextlib.ExitStack() as self.stack:
            self.directory = self.stack.enter_context(tempfile.TemporaryDirectory(prefix="tenure-application-"))
            self.write("log4j.properties", LOG4J)

            if servers == "zookeeper":
                self.servers = self.stack.enter_context(ZooKeeper())
                self.members = [self.servers]
            else:
                self.servers = self.stack.enter_context(self.cluster(int(servers)))
                self.members = self.servers.members
            self.addresses = ",".join(member.address for member in self.members)

            self.stack = self.stack.pop_all()
        return self

    def __exit__(self, failure, *details):
        if failure:
            for name in sorted(self.logs):
                print(f"The end of {name}:", *self.read(name).splitlines()[-30:], sep="\n")

        self.stack.__exit__(failure, *details)

    def cluster(self, size):
        return Cluster(size)

    def write(self, name, text):
        """Writes a file into the directory of the test, and returns its path."""
        path = f"{self.directory}/{name}"
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with open(path, "w") as file:
            file.write(text)
        return path

    def read(self, name):
        with open(f"{self.directory}/{name}", errors="replace") as file:
            return file.read()

    def start(self, name, command, **more):
        """Starts a process. Its output goes to NAME.log, unless `more` redirects it."""
        self.logs.add(f"{name}.log")
        with open(f"{self.directory}/{name}.log", "a") as log:
            options = {"stdout": log, "stderr": log, "cwd": self.directory, **more}
            process = subprocess.Popen(command, **options)

        self.stack.callback(kill, process)
        return process

    def run(self, command, text=""):
        """Runs a tool with `text` as its input, and returns its output."""
        tool = self.start("tools", command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        output, _ = tool.communicate(text, timeout=300)
        assert tool.returncode == 0, output
        return output

    def kill_leader(self):
        """Kills the leader of Tenure, if other members can take over."""
        if len(self.members) > 1:
            leader = self.servers.leader()
            leader.kill()
            print(f"{leader.name} led, and was killed", flush=True)


def java(*args):
    """The command for a Java program with the packages in JARS, and the files in the test's directory."""
    return ["java", *LIGHT, "-Dlog4j2.level=info", "-cp", f".:{os.environ['JARS']}/*", *args]


def kill(process):
    process.kill()
    process.wait()


def until(description, ask, wanted=True, seconds=180):
    """Repeats `ask` until it returns `wanted`. A network error counts as a wrong result."""
    began = time.monotonic()
    while True:
        try:
            found = ask()
        except urllib.error.HTTPError as error:
            found = error.read().decode()
        except OSError as error:
            found = error

        if found == wanted:
            print(f"{description}: {time.monotonic() - began:.1f} s", flush=True)
            return
        if time.monotonic() - began > seconds:
            raise TimeoutError(f"{description}: {found}")
        time.sleep(0.3)


def listens(port):
    socket.create_connection(("127.0.0.1", port), 1).close()
    return True


def http(port, path, body=None, kind="text/plain"):
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", body, {"Content-Type": kind})
    with urllib.request.urlopen(request, timeout=120) as response:
        return response.read().decode()


def expect_numbers(text, count):
    """Checks that `text` has a line for each number below `count`."""
    missing = set(range(count)) - {int(line) for line in text.splitlines() if line.isdigit()}
    assert not missing, f"{len(missing)} of {count} are missing, the first is {min(missing)}"
