"""The clocks of the client. Leases and deadlines use `now`, which runs while the machine sleeps."""

from __future__ import annotations

import functools
import time
from datetime import timedelta

# Seconds or a `timedelta`. `durations.py` checks and converts it.
Duration = float | timedelta

# On Linux, CLOCK_MONOTONIC and `time.monotonic` stop while the machine sleeps. On Apple's systems
# only `time.monotonic` stops. Windows has neither clock, and its `time.monotonic` does not stop.
_CLOCK = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))

# A clock that keeps running if a test freezes the date. freezegun replaces `time.monotonic` in all
# modules, but neither `clock_gettime` nor a function inside a `partial`.
monotonic = (
    functools.partial(time.monotonic)
    if _CLOCK is None
    else functools.partial(time.clock_gettime, time.CLOCK_MONOTONIC)
)


def now() -> float:
    """Seconds since the machine started."""
    return monotonic() if _CLOCK is None else time.clock_gettime(_CLOCK)
