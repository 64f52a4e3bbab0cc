"""Runs node/client.test.js. `npm install` in that directory installs the client."""

import os
from pathlib import Path


def test_the_client_for_node(lone, spawn):
    directory, environment = Path(__file__).parent / "node", {**os.environ, "SERVER": lone.http}
    assert spawn("node", "--test", "--test-reporter=spec", cwd=directory, env=environment).wait() == 0
