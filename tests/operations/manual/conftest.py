"""Runs the commands of the operators' guides as they are printed.

`cargo xtask manual` starts pytest in its own network and mount namespaces. The guides' addresses,
ports and directories are free there, and all their machines are this one.
"""

import contextlib
import os
import pathlib
import re
import signal
import subprocess

import pytest

from launch import TENURE, WAIT, environment, until
from results import pytest_unconfigure  # noqa: F401

DOCS = pathlib.Path(__file__).parents[3] / "docs"
SYSTEM_DIRECTORIES = ["/var/lib", "/var/log", "/etc/nginx"]
PROXY = "10.0.0.9"


class Operator:
    """Types commands into a shell, in a directory of its own."""

    def __init__(self, directory, stack):
        self.directory, self.stack = directory, stack
        (directory / "bin").mkdir()
        (directory / "bin/tenure").symlink_to(TENURE)
        self.variables = environment(HOME=str(directory), PATH=f"{directory}/bin:{os.environ['PATH']}:/usr/sbin")
        self.exports = ""

    def blocks(self, page, heading, language="sh"):
        """The code blocks of a section, without line continuations."""
        section = ("\n" + (DOCS / page).read_text()).split(f"\n{heading}\n")[1].split("\n## ")[0]
        # Only the root directory cannot be replaced by an empty one.
        section = section.replace("\\\n", "").replace(" /backup/", f" {self.directory}/backup/")
        return re.findall(rf"```{language}\n(.*?)\n```", section, re.DOTALL)

    def spawn(self, command, **streams):
        process = subprocess.Popen(
            ["sh", "-ec", f"{self.exports}\n{command}"],
            cwd=self.directory,
            env=self.variables,
            stdin=subprocess.DEVNULL,
            start_new_session=True,
            text=True,
            **streams,
        )
        self.stack.callback(self.kill, process)
        return process

    def start(self, command):
        """Starts a command that keeps running."""
        *preparation, last = command.splitlines()
        return self.spawn("\n".join([*preparation, f"exec {last}"]))

    def kill(self, process):
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def attempt(self, command):
        process = self.spawn(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        output, _ = process.communicate(timeout=2 * WAIT)
        return process.returncode, output

    def run(self, command):
        code, output = self.attempt(command)
        assert code == 0, f"{command}\n{output}"
        return output

    def wait_for(self, command):
        until(lambda: self.attempt(command)[0] == 0, f"`{command}` to succeed")

    def start_three_members(self, flags=""):
        """Starts the cluster that the other guides assume, and sets its variables."""
        start, connect = self.blocks("operating/start.md", "## Three members")
        make_secret, serve = start.splitlines()
        make_certificate, *exports, _ = connect.splitlines()
        self.run(f"{make_secret}\n{make_certificate}")

        members = []
        for n in range(3):
            own = serve.replace("--name n0", f"--name n{n}").replace("listen 10.0.0.1", f"listen 10.0.0.{n + 1}")
            members.append(self.start(own.replace("/var/lib/tenure", f"/var/lib/tenure{n or ''}") + f" {flags}"))

        self.exports = "\n".join(exports)
        self.wait_for("tenure status | grep '3 of 3 voters up' && tenure put started yes")
        return members


@pytest.fixture(scope="session")
def network(tmp_path_factory):
    links = subprocess.check_output(["ip", "-brief", "link", "show", "up"], text=True)
    assert not links, "these tests need their own namespaces: run `cargo xtask manual`"

    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    for n in range(1, 10):
        subprocess.run(["ip", "address", "add", f"10.0.0.{n}", "dev", "lo"], check=True)

    hosts = tmp_path_factory.mktemp("network") / "hosts"
    hosts.write_text(f"127.0.0.1 localhost\n{PROXY} tenure.example.com\n")
    subprocess.run(["mount", "--bind", hosts, "/etc/hosts"], check=True)


@pytest.fixture
def operator(network, tmp_path):
    with contextlib.ExitStack() as stack:
        for directory in SYSTEM_DIRECTORIES:
            subprocess.run(["mount", "-t", "tmpfs", "none", directory], check=True)
            stack.callback(subprocess.run, ["umount", "--lazy", directory], check=True)
        yield Operator(tmp_path, stack)
