"""Pools of units, such as seats, and the calls that name a reservation by its key.

Any process can make these calls, so a cart can be filled by one request and paid for in another.
`reservations.py` has the hold of the process that reserves.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from .._leases.session import TTL
from .._once.keys import Id, id_text, key_fields
from .._transport.clock import Duration, now
from .._transport.context import current_context
from .._transport.core import Json
from .._transport.durations import milliseconds, retention_ms
from .._transport.errors import ConflictError, HeldError, InFlightError, NotFoundError
from .._transport.flows import Flow, Handle, Pause, awaiting, blocking
from .reservations import EXPIRY_MARGIN, check_quantity, pause_before_retry


@dataclass(frozen=True)
class ReservationInfo:
    """A hold or a sale, as any process can read it by its key."""

    key: str
    state: Literal["held", "confirmed", "returned"]
    """`returned` once all of its units were given back."""
    quantity: int
    returned: int
    """How many of the units were given back."""
    remaining: float
    """Seconds until the hold expires, or until the key of the sale is forgotten."""
    effect_key: str
    """The idempotency key for a payment provider, as in `Reservation`."""


@dataclass(frozen=True)
class Sales:
    """The confirmed units of a pool."""

    listed: list[ReservationInfo]
    """The sales whose keys are kept, including those that were given back."""
    unlisted: int
    """The number of confirmed units without a kept key."""


def create(
    pool: Handle, size: int, *, if_absent: bool = False, key_retention: Duration | None = None
) -> Flow[None]:
    """Creates the pool with `size` units. Raises `ConflictError` if it exists.

    if_absent: succeeds if the pool exists. It keeps its size, and takes `key_retention`.
    key_retention: for how many seconds the key of a sale is kept, for repeats and refunds: at least
    60, or `math.inf`. The default is 7 days.
    """
    body: Json = {"name": pool.name, "capacity": size, "if_absent": if_absent}
    if key_retention is not None:
        body["key_retention_ms"] = retention_ms(key_retention, "key_retention")
    yield from pool._core.change("/v1/pools:create", body)


def resize(pool: Handle, size: int) -> Flow[None]:
    """Sets the number of units to `size`. Raises `ConflictError` if more are held or confirmed."""
    yield from pool._core.change("/v1/pools:resize", {"name": pool.name, "capacity": size})


def restock(pool: Handle, quantity: int) -> Flow[None]:
    """Adds `quantity` units to the pool. Raises `NotFoundError` if it does not exist."""
    check_quantity(quantity)
    yield from pool._core.change("/v1/pools:restock", {"name": pool.name, "quantity": quantity})


def available(pool: Handle) -> Flow[int]:
    """Returns how many units are free. Raises `NotFoundError` if the pool does not exist."""
    response = yield from pool._core.read("/v1/pools:get", {"name": pool.name, "limit": 1})
    return int(response["pool"]["available"])


def take(
    pool: Handle, key: Id, quantity: int = 1, *, key_retention: Duration | None = None
) -> Flow[bool]:
    """Takes `quantity` units in one commit, once for each `key`. Returns true if the key has them,
    and false if too few are free.

    Raises `NotFoundError` if the pool does not exist, `MismatchError` for a repeat with another
    quantity, and `ConflictError` if the key has given its units back. Raises `InFlightError` after
    20 seconds if a hold has the key, or if earlier callers still wait for the free units.

    key_retention: for how many seconds a repeat is recognised, and the units can be given back: at
    least 60, or `math.inf`. The default is that of the pool.
    """
    check_quantity(quantity)
    body = {"pool": pool.name, "quantity": quantity, "confirm": True}
    body.update(key_fields(id_text(key), key_retention))

    until = now() + TTL + EXPIRY_MARGIN
    while True:
        current_context().owner.check_not_abandoned()
        try:
            yield from pool._core.change("/v1/reservations:reserve", body)
            return True
        except (HeldError, ConflictError) as error:
            # Unless a conflict is about the key, it says that the whole pool is too small.
            if "state" in error.facts:
                raise
            return False
        except InFlightError as error:
            pause = pause_before_retry(error, until)
        yield Pause(pause)


def reservation(pool: Handle, key: Id) -> Flow[ReservationInfo | None]:
    """Returns the hold or the sale that has `key`, or `None` if there is neither."""
    try:
        response = yield from pool._core.read("/v1/reservations:get", _name(pool, key))
    except NotFoundError as error:
        if error.facts.get("state") != "none":
            raise
        return None
    return _info(response["reservation"])


def confirm(pool: Handle, key: Id, quantity: int = 1) -> Flow[None]:
    """Confirms the hold that has `key`, whichever process has reserved it. A repeat succeeds for
    as long as the key is kept.

    Raises `NotFoundError` if there is no hold, `MismatchError` if it has another `quantity`,
    and `ConflictError` if the units were given back.
    """
    check_quantity(quantity)
    body = {**_name(pool, key), "quantity": quantity}
    yield from pool._core.change("/v1/reservations:confirm", body)


def cancel(pool: Handle, key: Id) -> Flow[None]:
    """Cancels the hold that has `key`, if there is one. Raises `FencedError` if it is
    confirmed."""
    yield from pool._core.change("/v1/reservations:cancel", _name(pool, key))


def extend(pool: Handle, key: Id, ttl: Duration) -> Flow[None]:
    """Makes the hold that has `key` last at least `ttl` seconds from now. Raises `NotFoundError`
    if there is no hold, and `FencedError` if it is confirmed."""
    body = {**_name(pool, key), "hold_ms": milliseconds(ttl, "ttl")}
    yield from pool._core.change("/v1/reservations:extend", body)


def give_back(pool: Handle, key: Id, quantity: int = 1, *, refund: Id | None = None) -> Flow[None]:
    """Returns units of the sale that has `key`. A repeat changes nothing. Raises `NotFoundError`
    if the key has taken none, or if its retention has passed.

    quantity: without `refund`, that of the whole sale, or `MismatchError` is raised. Whatever is
    left of the sale returns.
    refund: returns only `quantity` units, once for this id, such as that of a credit note. Raises
    `ConflictError` if fewer are left.
    """
    body = {"name": pool.name, "quantity": quantity, "key": id_text(key)}
    if refund is not None:
        body["refund"] = id_text(refund)
    yield from pool._core.deliver("/v1/pools:return", body)


def sales(pool: Handle) -> Flow[Sales]:
    """Lists all sales whose keys are still kept, sorted by key."""
    listed: list[ReservationInfo] = []
    after = ""
    while True:
        body = {"name": pool.name, "limit": 1000, "after": after}
        page = yield from pool._core.read("/v1/pools:sales", body)
        listed += map(_info, page["sales"])
        if not (after := page["next"]):
            return Sales(sorted(listed, key=lambda sale: sale.key), int(page["unlisted"]))


def _name(pool: Handle, key: Id) -> Json:
    return {"pool": pool.name, "key": id_text(key)}


def _info(fields: Json) -> ReservationInfo:
    return ReservationInfo(
        key=fields["key"],
        state=fields["state"],
        quantity=int(fields["quantity"]),
        returned=int(fields["returned"]),
        remaining=int(fields["remaining_ms"]) / 1000,
        effect_key=fields["effect_key"],
    )


class Pool(Handle):
    """Units that customers can take or reserve, such as the seats of a concert."""

    create = blocking(create)
    resize = blocking(resize)
    restock = blocking(restock)
    available = blocking(available)
    take = blocking(take)
    reservation = blocking(reservation)
    confirm = blocking(confirm)
    cancel = blocking(cancel)
    extend = blocking(extend)
    give_back = blocking(give_back)
    sales = blocking(sales)


class AsyncPool(Handle):
    """A `Pool` for asyncio."""

    create = awaiting(create)
    resize = awaiting(resize)
    restock = awaiting(restock)
    available = awaiting(available)
    take = awaiting(take)
    reservation = awaiting(reservation)
    confirm = awaiting(confirm)
    cancel = awaiting(cancel)
    extend = awaiting(extend)
    give_back = awaiting(give_back)
    sales = awaiting(sales)
