"""A pytest plugin that gives each test an empty server.

    def test_charge(tenure_server):
        assert tenure.once("order-1", lambda attempt: "receipt", scope="charge").ran

With `unittest`, use `serve()`, which does not need pytest.

During the test, every client uses that server, whatever its `endpoints` are, even in a child
process. `Server.allow` makes an exception. Other `TENURE_*` variables are hidden. Afterwards,
everything is restored.

If the work of `run_as_leader` ignores a loss, the test fails at its end, and the process continues.

Sessions, followers and running workers from before the test are not redirected.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import tempfile
import time
import weakref
from collections.abc import Iterator, Sequence

from .__main__ import find_binary
from ._client import TEST_ENDPOINTS, Client
from ._default import default
from ._jobs import steps
from ._leases import campaign
from ._once.keys import Key, key_text
from ._transport import core as _core
from ._transport.clock import Duration, monotonic
from ._transport.context import PROCESS, current_context
from ._transport.core import Core, Json
from ._transport.durations import seconds_of
from ._transport.endpoints import addresses, is_allowed
from ._transport.errors import InvalidError, NotFoundError, RetryableError, UnavailableError

__all__ = ["Server", "serve"]

# The variables that stay set during a test, because they do not affect where a client connects.
_KEPT = ("TENURE_BINARY", "TENURE_SERVICE")
# `Server.client` stays with its server, even inside the block of another one.
_pinned: weakref.WeakSet[Core] = weakref.WeakSet()


class Server:
    """The server of one test."""

    def __init__(self, endpoint: str, allowed: list[str]) -> None:
        self.endpoint = endpoint
        """Its address, as `host:port`."""
        self.client = Client(endpoint)
        _pinned.add(self.client._core)
        self._allowed = allowed
        self._crashes: list[str] = []
        self._problems: list[str] = []
        self._stuck_work: list[str] = []

    def allow(self, endpoints: str | Sequence[str]) -> None:
        """Lets clients with these `endpoints` use them for the rest of the test."""
        self._allowed += addresses(endpoints)
        os.environ[TEST_ENDPOINTS] = ",".join(self._allowed)

    def expire_attempt(self, key: Key, *, scope: str | None = None) -> None:
        """Ends the running attempt of the `once` or request with `key`, or of the step with that
        name, as if its process had died. The next caller is handled according to `on_unknown`.
        If the key is running in several scopes, `scope` must say which one is meant.

        The attempt cannot report any more: if its work returns, `once` raises `FencedError`. A
        second attempt is used to fence it, so the next one has the number 3.
        """
        text = key_text(key)
        running = {"all_scopes": True, "state": "running", "limit": 1000}
        records = self.client.read("idempotency", running)["records"]
        matches = [record for record in records if _is_named(record, text)]
        matches = [record for record in matches if scope in (None, record["scope"])]

        if not matches:
            problem = f"no attempt of `{text}` is running: call this during its work"
        elif len(matches) > 1 and _is_step(matches[0]):
            problem = f"several steps named `{text}` are running: use crash_step"
        elif len(matches) > 1:
            scopes = ", ".join(f"`{record['scope']}`" for record in matches)
            problem = f"`{text}` is running in the scopes {scopes}: pass one of them as `scope`"
        else:
            return self._expire(matches[0])

        # A worker would swallow the error and retry the job, which looks much like a crash.
        if current_context().owner is not PROCESS:
            self._problems.append(problem)
        raise InvalidError(problem)

    def _expire(self, record: Json) -> None:
        name = {"scope": record["scope"], "key": record["key"]}
        same = {it: record.get(it) for it in ("on_unknown", "retention_ms", "fingerprint", "note")}
        if _is_step(record):
            job_id = record["step"]["job_id"]
            job = self.client.read("jobs:get", {"id": job_id})["job"]
            same.update(job_id=job_id, job_token=job["token"])

        # `skip` does not cover a reported failure, so there the second attempt must really expire.
        skips = record["on_unknown"] == "SKIP"
        if skips:
            same["attempt_ttl_ms"] = 1000
        replace = [
            {"idempotency_fail": {**name, "attempt": record["attempt"], "retryable": True}},
            {"idempotency_begin": {**name, **same}},
        ]
        _, begun = self.client.change("txn:run", {"then": replace})["replies"]
        if skips:
            while self.client.read("idempotency:get", name)["record"]["state"] == "running":
                time.sleep(0.05)
            return
        attempt = begun["idempotency_begin"]["granted"]["attempt"]
        report = {"attempt": attempt, "unknown": True, "reason": "expired by a test"}
        self.client.change("idempotency:fail", {**name, **report})

    def crash_step(self, name: str) -> None:
        """Makes the next run of the step `name` end as if its worker had died after the work.
        Nothing is stored, `on_unknown` applies, and the job's next attempt follows at once.

        The worker must run in this process. If the step never runs, the test fails at its end.
        """
        self._crashes.append(name)

    def _crash_if_requested(self, step: steps.StepWork) -> None:
        try:
            self._crashes.remove(step.name)
        except ValueError:
            return

        if step.body["on_unknown"] == "SKIP":
            name = {"scope": step.body["scope"], "key": step.key}
            self._expire(self.client.read("idempotency:get", name)["record"])
        crash = RetryableError(f"a test has crashed the step `{step.name}`", delay=0)
        step.end_attempt(crash)

    def skip_backoff(self, queue: str, wait: Duration = 30) -> None:
        """Retries the jobs of `queue` that pause after a failed attempt. Waits up to `wait` seconds
        for such a job, and then raises `InvalidError`.

        A backoff is random, and may end before this call sees it. So give the queue a long one with
        `configure_queue`. In an async test, call this through `asyncio.to_thread`.
        """
        wait = seconds_of(wait, "wait")
        until = monotonic() + wait
        while True:
            with contextlib.suppress(NotFoundError):
                reply = self.client.change("queues:redrive", {"queue": queue, "backoff": True})
                if int(reply["count"]):
                    return
            if monotonic() >= until:
                raise InvalidError(f"no job of `{queue}` was in its backoff within {wait:g} s")
            time.sleep(0.02)

    def skip_wait(self, queue: str, name: str, wait: Duration = 30) -> None:
        """Lets the time run out for the jobs of `queue` that are suspended in the wait or sleep
        `name`. Waits up to `wait` seconds for such a job, and then raises `InvalidError`.

        In an async test, call this through `asyncio.to_thread`.
        """
        wait = seconds_of(wait, "wait")
        until = monotonic() + wait
        while True:
            jobs = [*self._list_jobs(queue, "sleeping"), *self._list_jobs(queue, "waiting")]
            replies = [
                self.client.change("jobs:run-now", {"id": job["id"], "skip_wait": name})
                for job in jobs
                if name in job["waiting_for"]
            ]
            if any(reply["woken"] for reply in replies):
                return

            if monotonic() >= until:
                raise InvalidError(f"no job of `{queue}` waited for `{name}` within {wait:g} s")
            time.sleep(0.02)

    def _list_jobs(self, queue: str, state: str) -> Iterator[Json]:
        query = {"queue": queue, "state": state, "brief": True, "limit": 1000}
        with contextlib.suppress(NotFoundError):
            while True:
                page = self.client.read("jobs", query)
                yield from page["jobs"]
                if not page["next"]:
                    return
                query["after"] = page["next"]

    def _check_faults_happened(self) -> None:
        missed = [f"the step `{name}` never ran in this process" for name in self._crashes]
        if problems := self._problems + missed:
            raise AssertionError("a simulated crash did not happen: " + "; ".join(problems))

    def _check_no_work_was_stuck(self) -> None:
        if self._stuck_work:
            raise AssertionError("the program would have exited: " + "; ".join(self._stuck_work))

    def revoke_lock(self, name: str) -> None:
        """Takes the lock `name` away from its holders. Guarded writes and the end of the block fail
        at once, and `check()` fails after the next renewal."""
        holders = self.client.read("locks:get", {"name": name})["lock"]["holders"]
        if not holders:
            raise InvalidError(f"the lock `{name}` is not held: call this while it is")
        for token in {holder["token"] for holder in holders}:
            body = {"name": name, "expected_token": token, "reason": "revoked by a test"}
            self.client.change("locks:force-release", body)


def _is_step(record: Json) -> bool:
    return bool(record["scope"].startswith("job-steps/"))


def _is_named(record: Json, name: str) -> bool:
    if _is_step(record) and record["key"].rpartition("@")[0] == name:
        return True
    # Ignore the order of the fields, because the server has sorted them.
    return sorted(record["key"].split(",")) == sorted(name.split(","))


try:
    import pytest
except ImportError:
    pass
else:
    __all__ += ["tenure_server"]

    @pytest.fixture
    def tenure_server() -> Iterator[Server]:
        """An empty Tenure server, which all clients use during this test."""
        with serve() as server:
            yield server

    @pytest.fixture(autouse=True)
    def _tenure_server_first(request: pytest.FixtureRequest) -> None:
        """Otherwise, `order` in `def test(order, tenure_server)` would use the real server."""
        if "tenure_server" in request.fixturenames:
            request.getfixturevalue("tenure_server")


@contextlib.contextmanager
def serve() -> Iterator[Server]:
    """The fixture as a block, for a wider scope or for `unittest`."""
    with _process() as endpoint, _environment(endpoint), _redirect(endpoint) as allowed:
        server = Server(endpoint, allowed)
        outer_hook = steps.after_work
        steps.after_work = server._crash_if_requested
        outer_failure = campaign.fail_test
        campaign.fail_test = server._stuck_work.append
        try:
            yield server
        finally:
            steps.after_work = outer_hook
            campaign.fail_test = outer_failure
        server._check_no_work_was_stuck()
        server._check_faults_happened()


@contextlib.contextmanager
def _process() -> Iterator[str]:
    """Runs a server, and returns its address."""
    binary = os.environ.get("TENURE_BINARY") or find_binary()
    hint = "put your Tenure clone's target/release on PATH, or the program in TENURE_BINARY"
    if binary is None:
        raise UnavailableError(f"the program `tenure` is not installed: {hint}")
    # If this process is killed, the pipe closes, and the server removes its directory.
    command = [binary, "serve", "--dev", "--listen", "127.0.0.1:0", "--stop-on-eof"]
    env = {name: value for name, value in os.environ.items() if not name.startswith("TENURE_")}
    with tempfile.TemporaryFile("w+", errors="replace") as log:
        try:
            pipe = subprocess.PIPE
            process = subprocess.Popen(command, env=env, stdin=pipe, stdout=pipe, stderr=log)
        except OSError as error:
            raise UnavailableError(f"`tenure` cannot be started ({error}): {hint}") from None
        with process:
            try:
                assert process.stdout is not None
                endpoint = process.stdout.readline().decode().strip()
                if not endpoint:
                    log.seek(0)
                    raise UnavailableError(f"`{binary} serve --dev` has failed: {log.read()}")
                yield endpoint
            finally:
                # Closing the pipe is not enough, because a forked child may keep it open.
                process.terminate()


@contextlib.contextmanager
def _environment(endpoint: str) -> Iterator[None]:
    names = [name for name in os.environ if name.startswith(("TENURE_", TEST_ENDPOINTS))]
    hidden = {name: os.environ.pop(name) for name in names if name not in _KEPT}
    added = {"TENURE_ENDPOINTS": endpoint, TEST_ENDPOINTS: endpoint}
    os.environ.update(added)
    try:
        yield
    finally:
        for name in added:
            os.environ.pop(name, None)
        os.environ.update(hidden)


@contextlib.contextmanager
def _redirect(endpoint: str) -> Iterator[list[str]]:
    """Gives each client of another server a second core. Whatever the test starts keeps that core,
    so a worker or a renewal that outlives the test never continues at the client's real server.

    Returns the list of addresses that are not redirected."""
    existing, had_default = set(_core._cores), default.cache_info().currsize > 0
    substitutes: dict[Core, Core] = {}
    allowed = [endpoint]

    def substitute(core: Core) -> Core:
        # An earlier test's server may have had the same port, but it was another cluster.
        is_stale = core in existing and core.members == [f"http://{endpoint}"]
        if core in _pinned or (is_allowed(core.members, allowed) and not is_stale):
            return core
        if core not in substitutes:
            timeout = core.timeout if core.has_explicit_timeout else None
            client = Client(f"http://{endpoint}", timeout=timeout)
            substitutes.setdefault(core, client._core)
        return substitutes[core]

    outer, _core.redirect = _core.redirect, substitute
    try:
        yield allowed
    finally:
        _core.redirect = outer
        if not had_default:
            default.cache_clear()
        for core in list(_core._cores):
            if core.members == [f"http://{endpoint}"]:
                _pinned.discard(core)
                core.close()
