"""Counters and sequences."""

from __future__ import annotations

from .._leases.fence import change_fenced
from .._transport.clock import Duration
from .._transport.core import Json, given
from .._transport.errors import NotFoundError, is_missing_namespace
from .._transport.flows import Flow, Handle, HasCore, awaiting, blocking


def add(
    counter: Handle,
    by: int = 1,
    *,
    min: int | None = None,
    max: int | None = None,
    fence: bool = True,
    timeout: Duration | None = None,
) -> Flow[int]:
    """Adds `by`, which may be negative, and returns the sum. Raises `ConflictError` if that would
    be below `min` or above `max`.

    fence: with `False`, the locks of the enclosing blocks are not required. See `put`.
    timeout: seconds for this call, instead of the client's timeout.
    """
    body = add_body(counter.name, by, min, max)
    return _value(
        (yield from change_fenced(counter._core, "/v1/counters:add", body, fence, timeout))
    )


def add_body(name: str, by: int, min: int | None, max: int | None) -> Json:
    return given(name=name, delta=by, min=min, max=max)


def get(counter: Handle) -> Flow[int]:
    """Returns the value, or 0 if the counter does not exist."""
    try:
        return _value((yield from counter._core.read("/v1/counters:get", {"name": counter.name})))
    except NotFoundError as error:
        if is_missing_namespace(error):
            raise
        return 0


def set(counter: Handle, value: int, *, fence: bool = True) -> Flow[int]:
    """Sets the counter to `value`, and returns it. `fence` is as for `add`."""
    body = {"name": counter.name, "value": value}
    return _value((yield from change_fenced(counter._core, "/v1/counters:set", body, fence)))


def _value(response: Json) -> int:
    return int(response["counter"]["value"])


class Counter(Handle):
    """A 64-bit integer that many processes can change."""

    add = blocking(add)
    get = blocking(get)
    set = blocking(set)


class AsyncCounter(Handle):
    """A `Counter` for asyncio."""

    add = awaiting(add)
    get = awaiting(get)
    set = awaiting(set)


def next(on: HasCore, name: str, count: int = 1, *, fence: bool = True) -> Flow[int]:
    """Takes `count` consecutive numbers from the sequence `name`, and returns the first. No other
    caller gets them. A sequence starts at 1, and may have gaps. `fence` is as for `put`."""
    body = {"name": name, "block": count}
    response = yield from change_fenced(on._core, "/v1/sequences:next", body, fence)
    return int(response["first"])
