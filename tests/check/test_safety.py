"""The program reaches nothing real and leaves nothing behind, and a check without a verdict never passes."""

import os
import pathlib
import signal
import socket
import subprocess
import tempfile
import tomllib
import uuid

import pytest

from checking import JOB, REQUEST, environment, refusal, report, run, shop
from launch import TENURE, until

KEYED = '[provider.BANK]\n"POST /charges" = { key = "Key" }\n'
CHARGE = 'curl -fsS -m 3 -H "Key: $ID" -d "order=$ID" $BANK/charges'


def script(command):
    return f"run = '''{command}'''\n"


def has_connection(listener):
    listener.setblocking(False)
    try:
        listener.accept()[0].close()
    except BlockingIOError:
        return False
    return True


def processes_with(marker):
    found = []
    for path in pathlib.Path("/proc").glob("[0-9]*/environ"):
        try:
            found += [int(path.parent.name)] if marker.encode() in path.read_bytes() else []
        except OSError:
            continue
    return found


@pytest.fixture
def temporary():
    """pytest's own directories are too long for the path of a Unix socket."""
    with tempfile.TemporaryDirectory() as directory:
        yield pathlib.Path(directory)


# ---- Isolation ----


@pytest.mark.sample
def test_a_fixed_address_is_blocked_and_reported_although_its_error_is_swallowed(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as real:
        port = real.getsockname()[1]

        error = refusal(tmp_path, script(f"curl -s -d a=1 127.0.0.1:{port}; {CHARGE}") + KEYED)

        assert f"allow = [{port}]" in error
        assert not has_connection(real)


@pytest.mark.parametrize("host", ["192.0.2.7:81", "bank.invalid"])
def test_another_machine_is_named(tmp_path, host):
    # The test has a network namespace of its own, in case that of the check should fail.
    (tmp_path / "check.toml").write_text(script(f"curl -s -m 3 {host}; {CHARGE}") + KEYED)
    command = ["unshare", "--user", "--map-current-user", "--net", TENURE, "check"]

    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)

    assert done.returncode > 1
    assert f"tried to reach {host}" in done.stderr


@pytest.mark.sample
def test_a_unix_socket_is_hidden(temporary):
    with socket.socket(socket.AF_UNIX) as real:
        real.bind(str(temporary / "database"))
        real.listen()
        text = script(f"curl -s -m 1 --unix-socket {temporary}/database http://x; {CHARGE}") + KEYED

        assert report(temporary, text, "--only", "repeat")["passed"]
        assert not has_connection(real)


def test_the_variables_of_a_real_cluster_and_of_proxies_are_removed(tmp_path):
    text = script(f'test -z "$TENURE_PASSWORD$http_proxy" && tenure put a b && {CHARGE}') + KEYED
    variables = {"TENURE_ENDPOINTS": "127.0.0.1:1", "TENURE_PASSWORD": "secret", "http_proxy": "127.0.0.1:1"}

    done = run(tmp_path, text, "--only", "repeat", **variables)

    assert done.returncode == 0, done.stderr


@pytest.mark.sample
def test_an_ordinary_user_keeps_its_id_and_gets_no_capability(tmp_path):
    test = "test $(id -u) = 1234 && grep -q 'CapEff:.0*$' /proc/self/status"
    (tmp_path / "check.toml").write_text(script(f"{test} && {CHARGE}") + KEYED)
    command = ["unshare", "--map-user=1234", "--map-group=1234", TENURE, "check", "--only", "repeat"]

    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)

    assert done.returncode == 0, done.stderr


def test_without_namespaces_nothing_runs_unless_the_flag_is_given(tmp_path):
    (tmp_path / "check.toml").write_text(script(f"touch ran; {CHARGE}") + KEYED)

    def check(*flags):
        forbid = 'echo 0 > /proc/sys/user/max_user_namespaces && exec "$@"'
        command = ["unshare", "--map-root-user", "sh", "-c", forbid, "sh", TENURE, "check", *flags]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)

    refused = check()
    assert (refused.returncode, "`--no-isolation`" in refused.stderr) == (77, True)
    assert not (tmp_path / "ran").exists()
    assert check("--no-isolation", "--only", "repeat").returncode == 0


@pytest.mark.parametrize("flags", [[], ["--no-isolation"]])
@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGKILL])
@pytest.mark.sample
def test_no_process_and_no_file_remains(tmp_path, temporary, flags, stop):
    marker = uuid.uuid4().hex
    daemon = "(setsid sleep 600 &); touch $SCRATCH/file $TMPDIR/file started; sleep 600"
    (tmp_path / "check.toml").write_text(script(daemon) + KEYED)
    variables = environment(TMPDIR=str(temporary), MARKER=marker)

    with subprocess.Popen([TENURE, "check", *flags], cwd=tmp_path, env=variables, process_group=0) as check:
        until((tmp_path / "started").exists)
        os.killpg(check.pid, stop)

    if stop == signal.SIGKILL:
        until(lambda: not processes_with(marker), "the end of all processes")
    assert check.returncode not in (0, 1)
    assert (processes_with(marker), list(temporary.iterdir())) == ([], [])


# ---- No verdict ----


def test_without_a_file_it_prints_a_template(tmp_path):
    done = run(tmp_path, None)

    assert done.returncode > 1
    assert tomllib.loads(done.stdout)["request"] == "POST /payments"


def test_a_call_that_the_file_lacks_gets_a_line_to_paste(tmp_path):
    text = script(CHARGE.replace("charges", "orders/$ID/charges")) + "[provider.BANK]\n"

    line = refusal(tmp_path, text).split("\n\n")[1].strip()

    assert line == '"POST /orders/*/charges" = {}'
    assert report(tmp_path, text + line, "--only", "repeat")["failures"]


@pytest.mark.parametrize(
    "text, cause",
    [
        ("run = 'x'\nrequest = 1", "line 2"),
        (script("no-such-program") + REQUEST, "no-such-program: not found"),
        (script("true") + REQUEST, "does not listen"),
        (script("true") + JOB, "asks for no jobs of `orders`"),
        (script("true"), "no effect that could be counted"),
        (shop("no_key") + REQUEST + "patience = 0.1", "even without a fault, the customer gets 500"),
        (script(f"test -e again && {CHARGE}; touch again; {CHARGE} -H Other:1 -d a=1") + "[provider.BANK]\n"
         '"POST /charges" = {}', "two runs without a fault differ"),
        (script(CHARGE) + "state = 'date +%N'\n" + KEYED, "`state` differs"),
        (script(CHARGE) + "state = 'yes'\n" + KEYED, "more than 1 MiB"),
        (script(CHARGE) + "setup = 'echo no database; exit 3'\n" + KEYED, "no database"),
        (script(CHARGE) + "allow = [1]\n" + KEYED, "nothing listens on 127.0.0.1:1"),
    ],
)  # fmt: skip
def test_a_check_that_cannot_work_says_why(tmp_path, text, cause):
    assert cause in refusal(tmp_path, text)


def test_a_fault_that_never_strikes_is_no_pass(tmp_path):
    only_twice = f"echo >> runs; test $(wc -l < runs) -gt 2 || {CHARGE}"

    error = refusal(tmp_path, script(only_twice) + "patience = 0.1\n" + KEYED, "--only", "late:post-charges:1")

    assert "did not reach its fault" in error


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_from_windows_works(tmp_path, encoding):
    text = f"run = '''\ntrue\n{CHARGE}\n'''\n{KEYED}"
    (tmp_path / "check.toml").write_text(text, encoding=encoding, newline="\r\n")

    assert report(tmp_path, None, "--only", "repeat")["passed"]
