"""The cluster that start.md teaches first returns with the commands at the top of restore.md."""

import pathlib
import re
import shlex
import shutil
import subprocess

import launch
from clusters import Backup
from launch import TENURE, WAIT, environment, until

GUIDES = pathlib.Path(__file__).parents[3] / "docs/operating"


def blocks(page, heading):
    section = (GUIDES / page).read_text().split(f"\n{heading}\n")[1].split("\n## ")[0]
    return re.findall(r"```sh\n(.*?)\n```", section.replace("\\\n", ""), re.DOTALL)


class Unit(launch.Member):
    """A member that always starts with the same command line."""

    NEEDS_PEER_PORT = True

    def command(self):
        return [TENURE, *shlex.split(self.line)[1:]]


def shell(script):
    script = f'tenure() {{ {shlex.quote(TENURE)} "$@"; }}\n{script}'
    done = subprocess.run(["sh", "-ec", script], capture_output=True, text=True, env=environment(), timeout=2 * WAIT)
    assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
    return done.stdout


def test_the_first_cluster_of_the_manual_returns_with_its_usual_units(tmp_path, monkeypatch, request):
    monkeypatch.chdir(tmp_path)
    units = [Unit(name=f"n{n}", stable=True) for n in range(3)]
    backup = Backup(name="backup", stable=True, durable=True)
    for process in *units, backup:
        request.addfinalizer(process.close)

    def localized(text, own=units[0]):
        text = text.replace("listen 10.0.0.1", f"listen 10.0.0.{units.index(own) + 1}")
        for n, unit in enumerate(units, 1):
            text = text.replace(f"10.0.0.{n}:2379", unit.endpoint).replace(f"10.0.0.{n}:2380", unit.peer)
        text = text.replace("--name n0", f"--name {own.name}").replace("/var/lib/tenure", own.data)
        return text.replace("/backup/tenure", backup.data)

    def is_serving():
        report = shell(f"{variables}\n{status} || true")
        return "3 of 3 voters up" in report and not re.search("NO MAJORITY|WRITES REFUSED", report)

    def start_units():
        for unit in units:
            unit.start(wait=False)
        until(is_serving, "three voters that accept writes")

    start, connect = blocks("start.md", "## Three members")
    make_secret, serve = start.splitlines()
    make_certificate, *exports, status = localized(connect).splitlines()
    variables = "\n".join(exports)
    shell(f"{make_secret}\n{make_certificate}")
    for unit in units:
        unit.line = localized(serve, unit)
    start_units()

    pay = f"{variables}\ntenure once order-1 -- sh -c 'echo paid >> payments'"
    shell(pay)
    backup.follow(*units, flags=["--cacert=ca.crt", "--cert=admin.crt", "--key=admin.key"])
    backup.await_log("is verified")
    backup.kill()
    _, check_backup = blocks("backup.md", "## Back up")
    assert "verified" in shell(localized(check_backup))

    for unit in units:
        unit.kill()
        shutil.rmtree(unit.data)

    restore, chown, systemctl = blocks("restore.md", "## Restore")[0].splitlines()
    assert chown.startswith("sudo chown") and systemctl.startswith("sudo systemctl start tenure")
    shell(localized(restore).removeprefix("sudo "))
    start_units()
    shell(pay)
    assert (tmp_path / "payments").read_text() == "paid\n"

    [find] = blocks("applications.md", "## What happened to an order")
    assert "order-1" in shell(f"{variables}\n{find.replace('order-10004', 'order-1')}")

    repair, resume = blocks("restore.md", "## Compare, and resume")
    shell(f"{variables}\ntenure pool create concert 10\ntenure queue configure orders\n{repair}\n{resume}")
    shell(pay.replace("order-1", "order-2"))
    assert (tmp_path / "payments").read_text() == "paid\npaid\n"
