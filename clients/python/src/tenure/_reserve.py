"""Reservations: units of a pool, such as seats, that a customer holds until the purchase is final.

A hold that is not confirmed in time returns to its pool. The client does not extend it
automatically, because other customers are waiting for the same units.
"""

from __future__ import annotations

import contextlib
from typing import Type, TypeVar

from ._core import Core, Json, milliseconds
from ._errors import Error, Fenced, Invalid, RefusedError, Unavailable, Unknown
from ._lease import Lease, now
from ._requests import Request
from ._session import process
from ._steps import HasCore, Steps, awaiting, blocking

HOLD = 60.0


def create_pool(on: HasCore, pool: str, capacity: int) -> Steps[None]:
    """Creates a pool with this number of units. Raises `Conflict` if it exists."""
    yield from on._core.change("/v1/pools:create", {"name": pool, "capacity": capacity})


class HoldBase(HasCore):
    def __init__(self, core: Core, response: Json, began: float) -> None:
        self._core = core
        self.pool: str = response["pool"]
        self.quantity = int(response["quantity"])
        self.id, self.token = int(response["id"]), int(response["token"])
        hold = int(response["hold_ms"]) / 1000
        self._lease = Lease(f"hold {self.id} of `{self.pool}`", hold, began)

    def check(self) -> None:
        """Raises `Lost` if the hold has expired, or if it was confirmed or cancelled."""
        self._lease.check()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.quantity} of {self.pool}>"


def _name(hold: HoldBase) -> Json:
    return {"pool": hold.pool, "id": hold.id, "token": hold.token}


def confirm(hold: HoldBase) -> Steps[None]:
    """Makes the reservation final. Raises `Fenced` if the hold has expired. If no server responds,
    the units stay reserved until the hold expires, and you can call this again: they may be paid
    for by now."""
    hold._lease.end("it is confirmed, or the program has tried to confirm it")
    yield from hold._core.change("/v1/reservations:confirm", _name(hold))


def cancel(hold: HoldBase) -> Steps[None]:
    """Returns the units to the pool, unless the hold is confirmed or has expired."""
    if hold._lease.lost() is None:
        hold._lease.end("it is cancelled")
        with contextlib.suppress(Fenced):
            yield from hold._core.deliver("/v1/reservations:cancel", _name(hold))


def leave(hold: HoldBase) -> Steps[None]:
    """Ends the hold after a `with` block. An unreachable server does not fail the block."""
    with contextlib.suppress(Unavailable, Unknown):
        yield from cancel(hold)


class Hold(HoldBase):
    """Units of a pool. Leaving the `with` block returns them, unless they are confirmed."""

    confirm = blocking(confirm)
    cancel = blocking(cancel)

    def __enter__(self) -> Hold:
        return self

    def __exit__(self, *error: object) -> None:
        self._core.run(leave(self))


class AsyncHold(HoldBase):
    """Units of a pool. Leaving the `async with` block returns them, unless they are confirmed."""

    confirm = awaiting(confirm)
    cancel = awaiting(cancel)

    async def __aenter__(self) -> AsyncHold:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._core.run_async(leave(self))


H = TypeVar("H", bound=HoldBase)


def reserve(
    core: Core, kind: Type[H], pool: str, quantity: int, ttl: float, wait: float
) -> Steps[H]:
    if quantity < 1:
        raise Invalid(f"quantity is {quantity}: it must be at least 1")
    body: Json = {"pool": pool, "quantity": quantity, "hold_ms": milliseconds(ttl, "ttl")}
    body["owner_id"] = process()
    if wait:
        body["wait_ms"] = milliseconds(wait, "wait")
    request = (core.wait_ids if wait else core.change_ids).request()
    sent = now()
    try:
        response = yield from core.wait("/v1/reservations:reserve", body, request, wait)
    except RefusedError:
        request.done()
        raise
    except BaseException:
        core.background.finish("the end of a reservation", lambda: _withdraw(core, body, request))
        raise
    request.done()
    return kind(core, response, sent + int(response["waited_ms"]) / 1000)


def _withdraw(core: Core, body: Json, request: Request) -> Steps[None]:
    """Stops waiting, or cancels the reservation if it was granted first."""
    try:
        wait = {"pool": body["pool"], "reserve": request.meta}
        response = yield from core.change("/v1/reservations:cancel-wait", wait)
        if response["waits"] == "0":
            held = yield from core.wait("/v1/reservations:reserve", body, request, 0)
            name = {"pool": body["pool"], "id": held["id"], "token": held["token"]}
            yield from core.retry_until_response("/v1/reservations:cancel", name)
    except Error:
        pass  # The hold will expire by itself.
    request.done()
