"""Runs `tenure check` on a file that a test has written."""

import json
import os
import pathlib
import subprocess
import sys

from launch import TENURE

HERE = pathlib.Path(__file__).parent
ROOT = HERE.parents[1]
# Only ends a check that hangs.
LIMIT = 900

REQUEST = """request = "POST /payments"
body = '{"order": "$ID", "amount": 30}'
"""
JOB = """job = "orders"
body = '{"order": "$ID", "amount": 30}'
"""


def environment(**more):
    """`python` is this interpreter, which has the client."""
    path = f"{pathlib.Path(sys.executable).parent}:{os.environ['PATH']}"
    return {**os.environ, "PATH": path, "PYTHONPATH": str(HERE), **more}


def shop(*variants):
    """The field `run`, for variants of shops.py."""
    return f"run = {json.dumps([f'python -m shops {variant}' for variant in variants])}\n"


def run(directory, text, *args, **variables):
    if text is not None:
        (directory / "check.toml").write_text(text)
    command = [TENURE, "check", *args]
    return subprocess.run(
        command, cwd=directory, env=environment(**variables), capture_output=True, text=True, timeout=LIMIT
    )


def report(directory, text, *args):
    """The result of a check that has reached a verdict."""
    done = run(directory, text, "-o", "json", *args)
    assert done.returncode in (0, 1), done.stderr

    result = json.loads(done.stdout)
    assert result["passed"] == (done.returncode == 0)
    return result


def refusal(directory, text, *args):
    """The error of a check that has no verdict."""
    done = run(directory, text, *args)
    assert done.returncode > 1, done.stdout
    return done.stderr
