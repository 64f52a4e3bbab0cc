"""Times `tenure check` on the protected example shop, in Python and in Node.

The times include the shop's own timeout of 3 s, for which the fault `silence` waits.
"""

import json
import os
import pathlib
import re
import statistics
import subprocess
import sys
import tempfile
import time

HERE = pathlib.Path(__file__).resolve().parent
EXAMPLE = HERE.parents[2] / "examples/check/protected.toml"
ROUNDS = 3


def measure(name, file):
    path = f"{pathlib.Path(sys.executable).parent}:{os.environ['PATH']}"
    command = [os.environ["TENURE"], "check", "-o", "json", file]

    seconds = []
    for _ in range(ROUNDS):
        began = time.monotonic()
        done = subprocess.run(command, env={**os.environ, "PATH": path}, capture_output=True, text=True)
        seconds.append(time.monotonic() - began)
        assert done.returncode == 0, done.stdout + done.stderr

    runs = len(json.loads(done.stdout)["runs"])
    print(f"| {name} | {runs} | {statistics.median(seconds):.1f} s | {min(seconds):.1f} to {max(seconds):.1f} s |")


print("| Endpoint | Runs | Median | Range |")
measure("Flask", EXAMPLE)

with tempfile.NamedTemporaryFile("w", suffix=".toml") as node:
    node.write(re.sub("^run = .*", lambda _: f"run = \"node '{HERE / 'shop.mjs'}'\"", EXAMPLE.read_text()))
    node.flush()
    measure("Express", node.name)
