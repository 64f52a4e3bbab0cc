"""Reservations: units of a pool, such as seats, that a customer holds until the purchase is final.

A hold is renewed until it is confirmed or cancelled. If its process dies, or the program forgets
it, it expires and its units return to the pool. With a key, a repeat waits for the first hold, and
takes no units if that was confirmed.
"""

from __future__ import annotations

import contextlib
import functools

from .._leases.lease import WorkLease, is_late, keep_renewed
from .._leases.session import TTL, process
from .._once.keys import Id, id_text, key_fields
from .._once.scope import current_work
from .._transport.clock import Duration, now
from .._transport.context import current_context
from .._transport.core import Core, Json
from .._transport.durations import milliseconds, seconds_of
from .._transport.errors import (
    ConflictError,
    FencedError,
    HeldError,
    InFlightError,
    InvalidError,
    RefusedError,
    TenureError,
    UnavailableError,
    UnknownError,
    is_temporary,
)
from .._transport.flows import Flow, Handle, HasCore, Pause, awaiting, blocking
from .._transport.request_ids import Request
from .._transport.retries import PAUSE_MAX

HOLD = 60.0
# A repeat waits this much longer than the hold of a dead predecessor can last.
EXPIRY_MARGIN = 5.0

_CONFIRM = "/v1/reservations:confirm"
_EXTEND = "/v1/reservations:extend"


def create(pool: Handle, size: int) -> Flow[None]:
    """Creates the pool with `size` units. Raises `ConflictError` if it exists."""
    yield from pool._core.change("/v1/pools:create", {"name": pool.name, "capacity": size})


def restock(pool: Handle, quantity: int) -> Flow[None]:
    """Adds `quantity` units to the pool. Raises `NotFoundError` if it does not exist."""
    _check_quantity(quantity)
    yield from pool._core.change("/v1/pools:restock", {"name": pool.name, "quantity": quantity})


def available(pool: Handle) -> Flow[int]:
    """Returns how many units are free. Raises `NotFoundError` if the pool does not exist."""
    response = yield from pool._core.read("/v1/pools:get", {"name": pool.name, "limit": 1})
    return int(response["pool"]["available"])


def take(
    pool: Handle, key: Id, quantity: int = 1, *, key_retention: Duration | None = None
) -> Flow[bool]:
    """Takes `quantity` units in one commit, once for each `key`. Returns whether the key has
    them: false if too few are free, or if it has given them back. Raises `NotFoundError` if the
    pool does not exist, and `MismatchError` for a repeat with another quantity.

    key_retention: for how many seconds a repeat is recognised, and the units can be given back: at
    least 60, or `math.inf`. The default is 7 days.
    """
    _check_quantity(quantity)
    body = {"pool": pool.name, "quantity": quantity, "confirm": True}
    body.update(key_fields(id_text(key), key_retention))

    until = now() + TTL + EXPIRY_MARGIN
    while True:
        current_context().owner.check_not_abandoned()
        try:
            yield from pool._core.change("/v1/reservations:reserve", body)
            return True
        except HeldError, ConflictError:
            return False
        except InFlightError as error:
            # A `reserve` with this key holds the units, and may still confirm them.
            pause = _pause_before_retry(error, until)
        yield Pause(pause)


def _check_quantity(quantity: int) -> None:
    if quantity < 1:
        raise InvalidError(f"quantity is {quantity}: it must be at least 1")


def _pause_before_retry(error: InFlightError, until: float) -> float:
    """Raises the error if no time is left."""
    left = until - now()
    if left <= 0:
        raise error
    return min(max(error.retry_after, 0.1), left)


def return_units(pool: Handle, key: Id, quantity: int = 1) -> Flow[None]:
    """Returns the `quantity` units that `key` has taken or confirmed. A repeat changes nothing.
    Raises `NotFoundError` if the key has taken none or has expired, and `MismatchError` for another
    quantity."""
    body = {"name": pool.name, "quantity": quantity, "key": id_text(key)}
    yield from pool._core.deliver("/v1/pools:return", body)


class Pool(Handle):
    """Units that customers can take or reserve, such as the seats of a concert."""

    create = blocking(create)
    restock = blocking(restock)
    available = blocking(available)
    take = blocking(take)
    give_back = blocking(return_units)


class AsyncPool(Handle):
    """A `Pool` for asyncio."""

    create = awaiting(create)
    restock = awaiting(restock)
    available = awaiting(available)
    take = awaiting(take)
    give_back = awaiting(return_units)


class ReservationBase(HasCore):
    def __init__(self, core: Core, key: str | None, response: Json, sent: float) -> None:
        self._core = core
        self._key = key
        self.pool: str = response["pool"]
        self.quantity = int(response["quantity"])
        self.id = int(response["id"])
        self.token = int(response["token"])
        self.confirmed: bool = response["confirmed"]
        """Whether the reservation is final, through this hold or an earlier one with its key."""
        self._effect_key: str = response["effect_key"]
        self._is_confirming = False

        ttl = int(response["hold_ms"]) / 1000
        began = sent + int(response["waited_ms"]) / 1000
        self._lease = WorkLease(
            f"hold {self.id} of `{self.pool}`", ttl, began, current_context().owner
        )
        self._lease.ends_with_handler = True

    @property
    def effect_key(self) -> str:
        """Send this key to other systems as their idempotency key. It is the same for each hold
        with this pool and `key`. Raises `InvalidError` if the reservation has no key."""
        if not self._effect_key:
            raise InvalidError("effect_key needs a reservation with a key")
        return self._effect_key

    def check(self) -> None:
        """Raises `LostError` if the hold is cancelled or may have expired, unless it is
        confirmed."""
        if not self.confirmed:
            self._lease.check()

    def __del__(self) -> None:
        if hasattr(self, "_lease") and not self._is_confirming:
            self._lease.end("the program has dropped it")

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.quantity} of {self.pool}>"


def _name(hold: ReservationBase) -> Json:
    return {"pool": hold.pool, "id": hold.id, "token": hold.token}


def confirm(hold: ReservationBase) -> Flow[None]:
    """Makes the reservation final, unless it already is. Raises `FencedError` if the hold has
    expired or was cancelled. The units may be paid for by now, so this waits until a server
    responds. If it is interrupted, retries continue in the background."""
    current_context().work.check()
    if hold._key is None and (job := current_work().running_job()):
        job.note_change(f"a reservation of `{hold.pool}`")

    core = hold._core
    lease = hold._lease
    hold._is_confirming = lease.is_reporting = True
    # All tries share a request id, because the server remembers that longer than an ended hold.
    request = core.change_ids.request()
    try:
        while not hold.confirmed:
            try:
                yield from core.wait(_CONFIRM, _name(hold), request, 0)
                hold.confirmed = True
            except TenureError as error:
                if core.is_replaced or not is_temporary(error):
                    raise
                yield Pause(PAUSE_MAX)
        lease.end("it is confirmed")
    except RefusedError as error:
        lease.end(str(error))
        raise
    except BaseException:
        core.deliver_later(_CONFIRM, _name(hold), ends=lease)
        raise
    finally:
        request.done()


def cancel(hold: ReservationBase) -> Flow[None]:
    """Returns the units to the pool, unless the hold is confirmed or has expired."""
    if not (hold.confirmed or hold._is_confirming or hold._lease.has_ended()):
        hold._lease.end("it is cancelled")
        with contextlib.suppress(FencedError):
            yield from hold._core.deliver("/v1/reservations:cancel", _name(hold))


def give_back(hold: ReservationBase) -> Flow[None]:
    """Returns confirmed units to the pool, once for each key. Reserving with the key then raises
    `ConflictError`. An unconfirmed hold is cancelled. Raises `InvalidError` if the reservation has
    no key."""
    if hold._key is None:
        raise InvalidError("give_back needs a reservation with a key")
    if hold._is_confirming:
        # An interrupted confirmation may still arrive, so find out how it ends.
        with contextlib.suppress(FencedError):
            yield from confirm(hold)
    if hold.confirmed:
        body = {"name": hold.pool, "quantity": hold.quantity, "key": hold._key}
        yield from hold._core.deliver("/v1/pools:return", body)
    else:
        yield from cancel(hold)


def leave(hold: ReservationBase) -> Flow[None]:
    """Ends the hold after a `with` block. An unreachable server does not fail the block."""
    with contextlib.suppress(UnavailableError, UnknownError):
        yield from cancel(hold)


class Reservation(ReservationBase):
    """Units of a pool. Leaving the `with` block returns them, unless they are confirmed."""

    confirm = blocking(confirm)
    cancel = blocking(cancel)
    give_back = blocking(give_back)

    def __enter__(self) -> Reservation:
        self._lease.ends_with_handler = False
        return self

    def __exit__(self, *error: object) -> None:
        self._core.run(leave(self))


class AsyncReservation(ReservationBase):
    """Units of a pool. Leaving the `async with` block returns them, unless they are confirmed."""

    confirm = awaiting(confirm)
    cancel = awaiting(cancel)
    give_back = awaiting(give_back)

    async def __aenter__(self) -> AsyncReservation:
        self._lease.ends_with_handler = False
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._core.run_async(leave(self))


def reserve[H: ReservationBase](
    core: Core,
    kind: type[H],
    pool: str,
    quantity: int,
    ttl: Duration,
    wait: Duration,
    renew: bool,
    keyed: Json,
) -> Flow[H]:
    """Takes a hold, and starts renewing it if `renew` is set. While an earlier hold has the same
    key, this waits for it to be confirmed or to end."""
    _check_quantity(quantity)
    ttl = seconds_of(ttl, "ttl")
    wait = seconds_of(wait, "wait")
    body: Json = {"pool": pool, "quantity": quantity, "hold_ms": milliseconds(ttl, "ttl")}
    body.update(keyed, owner_id=process())

    wait_until = now() + wait
    while True:
        try:
            hold = yield from _try_reserve(core, kind, body, wait)
            break
        except InFlightError as error:
            pause = _pause_before_retry(error, wait_until + ttl + EXPIRY_MARGIN)
        yield Pause(pause)
        wait = max(wait_until - now(), 0)

    if renew and not hold.confirmed:
        # The renewals must not refer to the hold: they end when it is garbage collected.
        lease = hold._lease
        extend = functools.partial(core.renew, _EXTEND, {**_name(hold), "hold_ms": body["hold_ms"]})
        core.background.renew(lease, keep_renewed(lease, extend, _ttl))
    return hold


def _ttl(extension: Json) -> int:
    return int(extension["remaining_ms"])


def _try_reserve[H: ReservationBase](core: Core, kind: type[H], body: Json, wait: float) -> Flow[H]:
    """Makes one reserve call. If it is interrupted or gets no response, it is withdrawn."""
    current_context().check_new_lease()

    body = current_context().work.with_parent_job("/v1/reservations:reserve", body)
    if wait:
        body = {**body, "wait_ms": milliseconds(wait, "wait")}

    request = (core.wait_ids if wait else core.change_ids).request()
    sent = now()
    try:
        response = yield from core.wait("/v1/reservations:reserve", body, request, wait)
        current_context().owner.check_not_abandoned()
    except RefusedError:
        request.done()
        raise
    except BaseException:
        core.background.finish("the end of a reservation", lambda: _withdraw(core, body, request))
        raise
    request.done()

    hold = kind(core, body.get("key"), response, sent)
    granted = sent + int(response["waited_ms"]) / 1000
    if not hold.confirmed and is_late(granted, hold._lease.ttl):
        yield from _renew_late_grant(hold, body["hold_ms"])

    # The job must not be handed over or suspended while this hold is open.
    if not hold.confirmed:
        current_context().work.note_hold(hold._lease.has_ended)
    return hold


def _renew_late_grant(hold: ReservationBase, hold_ms: int) -> Flow[None]:
    core = hold._core
    try:
        extension, sent = yield from core.renew_now(_EXTEND, {**_name(hold), "hold_ms": hold_ms})
    except BaseException:
        core.deliver_later("/v1/reservations:cancel", _name(hold))
        raise
    hold._lease.renewed(sent, _ttl(extension) / 1000)


def _withdraw(core: Core, body: Json, request: Request) -> Flow[None]:
    """Stops waiting, or cancels the reservation if it was granted first."""
    try:
        wait = {"pool": body["pool"], "reserve": request.meta}
        response = yield from core.change("/v1/reservations:cancel-wait", wait)
        if response["waits"] == "0":
            # Nothing was waiting. Repeat the request under its id to find out what it got.
            held = yield from core.wait("/v1/reservations:reserve", body, request, 0)
            if not held["confirmed"]:
                name = {"pool": body["pool"], "id": held["id"], "token": held["token"]}
                yield from core.retry_until_response("/v1/reservations:cancel", name)
    except TenureError:
        pass  # The hold will expire by itself.
    request.done()
