"""The durations that programs pass, as seconds or a `timedelta`, and their points in time."""

from __future__ import annotations

import math
import numbers
from datetime import datetime, timedelta
from decimal import Decimal

from .clock import Duration
from .errors import InvalidError

# A hundred years, the longest retention that the service accepts.
FOREVER_MS = 3_155_760_000_000


def seconds_of(duration: Duration, label: str) -> float:
    """Checks the type of a duration, but not its range. `label` names the argument in errors."""
    if isinstance(duration, timedelta):
        return duration.total_seconds()

    # `wait=True` would wait for one second.
    is_number = isinstance(duration, (float, int, numbers.Real, Decimal))
    if is_number and not isinstance(duration, bool) and not math.isnan(duration):
        return float(duration)

    kind = "the text " if isinstance(duration, str) else ""
    raise InvalidError(
        f"{label} is {kind}{duration!r}: use a number of seconds, such as 15, or a timedelta"
    )


def milliseconds(duration: Duration, label: str) -> int:
    """Converts a duration for the API."""
    seconds = seconds_of(duration, label)
    if not 0 <= seconds < 4e9:
        raise InvalidError(f"{label} is {seconds:g} s: it must be 0 or more, and less than 4e9")
    return round(seconds * 1000)


def retention_ms(duration: Duration, label: str) -> int:
    """Like `milliseconds`, but accepts `math.inf`."""
    seconds = seconds_of(duration, label)
    return FOREVER_MS if seconds * 1000 >= FOREVER_MS else milliseconds(seconds, label)


def unix_ms(at: object, label: str) -> int:
    """Converts a time for the API. One before 1970 counts as 0."""
    if not isinstance(at, datetime) or at.utcoffset() is None:
        raise InvalidError(f"{label} is {at!r}: use a datetime with a time zone")
    return max(round(at.timestamp() * 1000), 0)
