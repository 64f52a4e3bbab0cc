"""Time in tests, and in the programs that they start. No test relies on a fast machine."""

import time
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from tenure._jobs import attempt as _attempt
from tenure._jobs import thread_worker as _thread_worker
from tenure._jobs import worker as _worker
from tenure._leases import campaign as _campaign
from tenure._leases import lease as _lease
from tenure._primitives import follower as _follower
from tenure._primitives import registry as _registry
from tenure._transport import clock
from tenure._transport import core as _core
from tenure._transport import http as _http

# The limit of every wait. It only ends a test that hangs.
SOON = 60.0
# A ttl that never expires during a test. A test that waits for it to expire times out.
LONG = 600.0

# The client has some short time limits, which a busy machine would exceed by chance. Each entry is
# a namespace, a name in it, and the value for tests.
LIMITS: list[tuple[dict[str, Any], str, float]] = [
    (vars(_core), "TIMEOUT", SOON),
    (vars(_core), "EXIT_TIMEOUT", SOON),
    (vars(_core), "FORK_TIMEOUT", SOON),
    (vars(_core), "STOP_TIMEOUT", SOON),
    (vars(_http), "CONNECT_TIMEOUT", SOON),
    (vars(_attempt), "ABANDON_AFTER", SOON),
    (vars(_worker), "PATIENCE", SOON),
    (vars(_worker), "RECEIVE_TIMEOUT", SOON),
    (vars(_thread_worker), "REPORT_TIMEOUT", SOON),
    (vars(_thread_worker), "CLOSE_TIMEOUT", SOON),
    (vars(_worker), "STOP_TIMEOUT", SOON),
    (vars(_campaign), "STEP_DOWN_TIMEOUT", SOON),
    (vars(_campaign), "FLUSH_TIMEOUT", SOON),
    (vars(_follower), "TRY_TIMEOUT", SOON),
    (vars(_registry), "HEARTBEAT_TRY_MIN", SOON),
    # Check often, so that renewals notice soon when `skip` advances the clock.
    (vars(_lease), "CHECK_EVERY", 0.05),
]

# The clock of the client runs ahead by this many seconds.
skipped = 0.0
vars(clock)["time"] = SimpleNamespace(clock_gettime=lambda id: time.clock_gettime(id) + skipped)


def skip(seconds: float) -> None:
    """Advances the clock of all clients in this process. No other thread may begin a call now."""
    global skipped
    skipped += seconds


def until(condition: Callable[[], Any], description: str = "it") -> Any:
    """Waits until a condition is true, and returns its value."""
    deadline = time.monotonic() + SOON
    while True:
        found = condition()
        if found:
            return found
        assert time.monotonic() < deadline, f"{description} did not happen within {SOON} s"
        time.sleep(0.02)


def renew(lease: _lease.Lease) -> None:
    """Advances the clock until a lease is due, and waits until the server has renewed it."""
    interval = 0.4 * lease.ttl
    due = clock.now() + interval
    skip(interval)
    until(lambda: lease._sent >= due, "the renewal")


def outlive(lease: _lease.Lease) -> None:
    """Lets more than the ttl of a lease pass. The lease survives only if it is renewed."""
    for _ in range(3):
        renew(lease)
    lease.check()


def outstay(worker: _worker.WorkerBase) -> None:
    """Blocks a handler until its worker, long after `stop()`, has chosen to keep waiting for it."""
    until(lambda: worker._stopping, "the stop")
    skip(2 * SOON)

    has_time = worker._has_time
    checks = []

    def count_check(grace: float) -> bool:
        checks.append(grace)
        return has_time(grace)

    worker._has_time = count_check  # type: ignore[method-assign]
    until(lambda: len(checks) > 2, "the wait of the worker")
