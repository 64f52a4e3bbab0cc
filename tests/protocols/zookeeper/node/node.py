"""Runs client.test.js on Tenure.

    node/node.py [MEMBERS [FLAGS OF node]]

TENURE is the path of the tenure binary. `npm install` in this directory installs the client.
"""

import os
import subprocess
import sys

from application import Setup

with Setup() as setup:
    reporters = [f"--test-reporter={name}" for name in ("spec", "../../etcd/clients/node/count.js")]
    command = [
        "node",
        "--test",
        *reporters,
        *2 * ["--test-reporter-destination=stdout"],
        *sys.argv[2:],
        "client.test.js",
    ]
    environment = {**os.environ, "SERVERS": setup.addresses}
    subprocess.run(command, cwd=os.path.dirname(os.path.abspath(__file__)), env=environment, check=True, timeout=600)
