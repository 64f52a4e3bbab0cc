"""A pytest plugin that gives each test an empty server.

    def test_charge(tenure_server):
        assert tenure.once("order-1", lambda attempt: "receipt").ran

During the test, these use that server: the functions of the module `tenure`, every client that
already exists, and new clients and child processes that read `TENURE_ENDPOINTS`. Other `TENURE_*`
variables are hidden. Afterwards, everything is restored.

A client that the test creates with its own `endpoints` is not redirected. Neither are sessions,
settings and running workers from before the test.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import tempfile
from typing import Dict, Iterator

import pytest

from . import _core
from .__main__ import find_binary
from ._client import Client
from ._core import Core
from ._default import default
from ._errors import Invalid, Unavailable
from ._keys import Key, key_text

__all__ = ["Server", "serve", "tenure_server"]

# The variables that stay set during a test, because they do not affect where a client connects.
_KEPT = ("TENURE_BINARY", "TENURE_SERVICE")


class Server:
    """The server of one test."""

    def __init__(self, endpoint: str) -> None:
        self.endpoint = endpoint
        """Its address, as `host:port`."""
        self.client = Client(endpoint)

    def expire_attempt(self, key: Key) -> None:
        """Ends the running attempt of `once` or of a request, as if its process had died. The next
        caller is handled according to `on_death`.

        The attempt cannot report any more: if its work returns, `once` raises `Fenced`. A second
        attempt is used to fence it, so the next one has the number 3.
        """
        text = key_text(key)
        running = {"all_scopes": True, "state": "running", "limit": 1000}
        for record in self.client.read("idempotency", running)["records"]:
            # Ignore the order of the fields, because the server has sorted them.
            if sorted(record["key"].split(",")) == sorted(text.split(",")):
                break
        else:
            raise Invalid(f"no attempt of `{text}` is running: call this during its work")
        name = {"scope": record["scope"], "key": record["key"]}
        same = {it: record.get(it) for it in ("on_death", "retention_ms", "fingerprint", "note")}
        replace = [
            {"idempotency_fail": {**name, "attempt": record["attempt"], "retryable": True}},
            {"idempotency_begin": {**name, **same}},
        ]
        _, begun = self.client.change("txn:run", {"then": replace})["replies"]
        attempt = begun["idempotency_begin"]["granted"]["attempt"]
        self.client.change("idempotency:fail", {**name, "attempt": attempt, "unknown": True})

    def revoke_lock(self, name: str) -> None:
        """Takes a lock away from its holders. Guarded writes and the end of the block fail at once,
        and `check()` fails after the next renewal."""
        holders = self.client.read("locks:get", {"name": name})["lock"]["holders"]
        if not holders:
            raise Invalid(f"the lock `{name}` is not held: call this while it is")
        for token in {holder["token"] for holder in holders}:
            body = {"name": name, "expected_token": token, "reason": "revoked by a test"}
            self.client.change("locks:force-release", body)


@pytest.fixture
def tenure_server() -> Iterator[Server]:
    """An empty Tenure server, which all clients use during this test."""
    with serve() as server:
        yield server


@contextlib.contextmanager
def serve() -> Iterator[Server]:
    """The fixture as a block, for a wider scope or for `unittest`."""
    with _process() as endpoint, _environment(endpoint), _redirect(endpoint):
        yield Server(endpoint)


@contextlib.contextmanager
def _process() -> Iterator[str]:
    """Runs a server, and returns its address."""
    binary = os.environ.get("TENURE_BINARY") or find_binary()
    hint = "run `pip install tenure-server`, or set TENURE_BINARY to the program's path"
    if binary is None:
        raise Unavailable(f"the program `tenure` is not installed: {hint}")
    # If this process is killed, the pipe closes, and the server removes its directory.
    command = [binary, "serve", "--dev", "--listen", "127.0.0.1:0", "--stop-on-eof"]
    env = {name: value for name, value in os.environ.items() if not name.startswith("TENURE_")}
    with tempfile.TemporaryFile("w+", errors="replace") as log:
        try:
            pipe = subprocess.PIPE
            process = subprocess.Popen(command, env=env, stdin=pipe, stdout=pipe, stderr=log)
        except OSError as error:
            raise Unavailable(f"`tenure` cannot be started ({error}): {hint}") from None
        with process:
            try:
                assert process.stdout is not None
                endpoint = process.stdout.readline().decode().strip()
                if not endpoint:
                    log.seek(0)
                    raise Unavailable(f"`{binary} serve --dev` has failed: {log.read()}")
                yield endpoint
            finally:
                # Closing the pipe is not enough, because a forked child may keep it open.
                process.terminate()


@contextlib.contextmanager
def _environment(endpoint: str) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        for name in list(os.environ):
            if name.startswith("TENURE_") and name not in _KEPT:
                patch.delenv(name)
        patch.setenv("TENURE_ENDPOINTS", endpoint)
        yield


@contextlib.contextmanager
def _redirect(endpoint: str) -> Iterator[None]:
    """Gives each existing client a second core. Whatever the test starts keeps that core, so a
    worker or a renewal that outlives the test never continues at the client's real server."""
    existing, had_default = set(_core._cores), default.cache_info().currsize > 0
    substitutes: Dict[Core, Core] = {}

    def substitute(core: Core) -> Core:
        if core not in existing:
            return core
        if core not in substitutes:
            substitutes.setdefault(core, Client(endpoint, timeout=core.timeout)._core)
        return substitutes[core]

    try:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(_core, "redirect", substitute)
            yield
    finally:
        if not had_default:
            default.cache_clear()
        for core in list(_core._cores):
            if core.members == [f"http://{endpoint}"]:
                core.close()
