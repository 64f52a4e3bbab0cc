"""Runs the tests of Consul's Go client. go_client.txt lists the tests that are left out.

    python3 go_client.py [--all] [--only REGEX]

Each test starts `consul agent -config-file FILE` from the PATH. Here that name is a link to TENURE,
the path of the tenure binary. Set TENURE to the real Consul to check the list. Some tests of
`Lock` then fail now and then, because they create a session before Consul has registered its node.
"""

import argparse
import contextlib
import os
import re
import resource
import signal
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

HERE = Path(__file__).resolve().parent
GROUPS = "^TestAPI_(Client|KV|Lock|Semaphore|Session|Status|Snapshot|Event|Catalog|Health|Agent|OperatorRaft)"

# Each test waits two seconds for its server, and most are not marked as parallel, so each runs in
# its own process.
PROCESSES = 8
# Each process claims a random block of ports, and gives up after ten tries. A block is as large as
# the limit of open files, up to 1,500. With this limit there are 30 blocks instead of 15, and all
# tries fail in one of two million processes.
OPEN_FILES = 700


def run(directory, test):
    """Returns the output of a test that failed, or None."""
    command = [f"{directory}/api.test", "-test.v", "-test.timeout=3m", f"-test.run=^{test}$"]
    environment = {**os.environ, "PATH": f"{directory}:{os.environ['PATH']}", "TMPDIR": directory}
    with tempfile.TemporaryFile("w+", errors="replace") as log:
        process = subprocess.Popen(
            command, cwd=directory, env=environment, stdout=log, stderr=log, start_new_session=True
        )
        status = process.wait()
        # A test that panics leaves its server running.
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        log.seek(0)
        output = log.read()
    return None if status == 0 and f"--- PASS: {test} " in output else output


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--all", action="store_true", help="run the tests that are left out too")
    parser.add_argument("--only", default=".*", help="run the tests whose whole name matches this")
    options = parser.parse_args()
    left_out = set(re.findall(r"^- (\w+)", (HERE / "go_client.txt").read_text(), re.MULTILINE))
    with tempfile.TemporaryDirectory() as directory:
        os.symlink(os.path.abspath(os.environ["TENURE"]), f"{directory}/consul")
        program, package = f"{directory}/api.test", "github.com/hashicorp/consul/api"
        subprocess.run(["go", "test", "-c", "-vet=off", "-o", program, package], cwd=HERE, check=True)
        tests = subprocess.check_output([program, "-test.list", GROUPS], text=True).split()
        assert left_out <= set(tests), f"unknown tests in go_client.txt: {left_out - set(tests)}"
        tests = [it for it in tests if options.all or it not in left_out]
        tests = [it for it in tests if re.fullmatch(options.only, it)]
        resource.setrlimit(resource.RLIMIT_NOFILE, (OPEN_FILES, OPEN_FILES))
        failed = 0
        with ThreadPoolExecutor(PROCESSES) as pool:
            for test, output in zip(tests, pool.map(lambda test: run(directory, test), tests), strict=True):
                if output is None:
                    print("ok  ", test, flush=True)
                    continue
                failed += 1
                print(*(f"  | {line[:400]}" for line in output.splitlines()[:100]), sep="\n")
                print(f"FAIL {test}\nrepeat: --only {test}", flush=True)
    print(f"{len(tests) - failed} passed, {failed} failed")
    sys.exit(failed > 0 or not tests)


main()
