"""uWSGI, which forks its workers without Python's hooks."""

import contextlib
import http.client
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
import tenure
from conftest import Programs
from patience import SOON

# Each request waits for the other one, so that they are the first calls of two workers.
SHOP = """
import os, patience, tenure

orders = tenure.counter(os.environ["COUNTER"])
{on_import}

def application(environ, start_response):
    open(f"worker-{{os.getpid()}}", "w").close()
    patience.until(lambda: sum(name.startswith("worker-") for name in os.listdir()) == 2)
    number = orders.add()
    start_response("200 OK", [])
    return [str(number).encode()]
"""


@contextlib.contextmanager
def uwsgi(
    programs: Programs, counter: str, on_import: str, *flags: str
) -> Iterator[subprocess.Popen[str]]:
    (programs.directory / "site_of_shop.py").write_text(SHOP.format(on_import=on_import))
    programs.environment["COUNTER"] = counter
    main = "import os, pyuwsgi; os.setsid(); pyuwsgi.run()"
    defaults = ["--http-socket", "127.0.0.1:0", "--processes", "2", "--need-app"]
    server = programs.start("-c", main, *defaults, "--module", "site_of_shop", *flags)
    try:
        yield server
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)


def order_twice(server: subprocess.Popen[str]) -> list[int]:
    assert server.stdout
    ports = (re.search(r"bound to TCP address 127\.0\.0\.1:(\d+)", line) for line in server.stdout)
    port = int(next(found for found in ports if found)[1])

    def order(_: int) -> int:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=SOON)) as web:
            web.request("POST", "/")
            return int(web.getresponse().read())

    with ThreadPoolExecutor(2) as threads:
        return sorted(threads.map(order, range(2)))


def test_workers_do_not_share_the_ids_of_a_client_from_before_the_fork(
    programs: Programs, name: str
) -> None:
    with uwsgi(programs, name, "", "--master") as server:
        assert order_twice(server) == [1, 2]


@pytest.mark.parametrize("flags", [["--master"], []])
def test_a_call_before_the_fork_is_refused(
    client: tenure.Client, programs: Programs, name: str, flags: list[str]
) -> None:
    with uwsgi(programs, name, "orders.add()", *flags) as server:
        output, _ = server.communicate(timeout=SOON)

    assert re.search("InvalidError: .*`--lazy-apps`", output), output
    assert client.counter(name).get() == 0


@pytest.mark.parametrize("flags", [["--master"], []])
def test_lazy_apps_may_call_on_import(programs: Programs, name: str, flags: list[str]) -> None:
    with uwsgi(programs, name, "orders.add(0)", "--lazy-apps", *flags) as server:
        assert order_twice(server) == [1, 2]


def test_uwsgi_without_threads_is_refused(programs: Programs) -> None:
    """This was the default before uWSGI 2.0.27."""
    text = """
import sys, types, tenure
sys.modules["uwsgi"] = types.SimpleNamespace(worker_id=lambda: 1, has_threads=0)
tenure.get("a")
"""
    assert "start it with `--enable-threads`" in programs.run("-c", text)
