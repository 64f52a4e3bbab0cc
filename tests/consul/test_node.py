"""Runs node/client.test.js. `npm install` in that folder installs the client."""

import os
from pathlib import Path


def test_the_client_for_node(lone, spawn):
    folder, environment = Path(__file__).parent / "node", {**os.environ, "SERVER": lone.http}
    assert spawn("node", "--test", "--test-reporter=spec", cwd=folder, env=environment).wait() == 0
