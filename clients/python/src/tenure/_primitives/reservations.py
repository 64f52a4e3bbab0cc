"""Reservations: units of a pool, such as seats, that a customer holds until the purchase is final.

A hold is renewed until it is confirmed or cancelled. If its process dies, or the program forgets
it, it expires and its units return to the pool. With a key, a repeat waits for the first hold, and
takes no units if that was confirmed. `pools.py` has the calls that name a hold by its key.
"""

from __future__ import annotations

import contextlib
import functools
import logging

from .._leases.fence import send_fenced, with_locks
from .._leases.lease import WorkLease, is_late, keep_renewed
from .._leases.session import process
from .._once.scope import current_work
from .._transport.clock import Duration, now
from .._transport.context import current_context
from .._transport.core import Core, Json
from .._transport.durations import milliseconds, seconds_of
from .._transport.errors import (
    AttemptEnded,
    FencedError,
    InFlightError,
    InvalidError,
    RefusedError,
    TenureError,
    UnavailableError,
    UnknownError,
    is_temporary,
)
from .._transport.flows import Flow, HasCore, Pause, awaiting, blocking
from .._transport.request_ids import Request
from .._transport.retries import PAUSE_MAX

log = logging.getLogger("tenure")

HOLD = 60.0
# A repeat waits this much longer than the hold of a dead predecessor can last.
EXPIRY_MARGIN = 5.0

_CONFIRM = "/v1/reservations:confirm"
_EXTEND = "/v1/reservations:extend"


def check_quantity(quantity: int) -> None:
    if quantity < 1:
        raise InvalidError(f"quantity is {quantity}: it must be at least 1")


def pause_before_retry(error: InFlightError, until: float) -> float:
    """Raises the error if no time is left."""
    left = until - now()
    if left <= 0:
        raise error
    return min(max(error.retry_after, 0.1), left)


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
        self._is_cancelled = False
        self._is_renewed = False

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

    @property
    def _is_decided(self) -> bool:
        return self.confirmed or self._is_confirming or self._is_cancelled

    def __del__(self) -> None:
        if not hasattr(self, "_lease") or self._is_confirming:
            return
        # A hold with a fixed time is a cart, which another process may still confirm.
        if self._is_renewed and not self._is_decided:
            log.warning("a hold of `%s` was dropped without confirm() or cancel()", self.pool)
        self._lease.end("the program has dropped it")

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.quantity} of {self.pool}>"


def _name(hold: ReservationBase) -> Json:
    return {"pool": hold.pool, "id": hold.id, "token": hold.token}


def _confirmation(hold: ReservationBase) -> Json:
    """With the key, the server recognises the sale even after it has forgotten the hold."""
    sale = {} if hold._key is None else {"key": hold._key, "quantity": hold.quantity}
    return {**_name(hold), **sale}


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
                yield from core.wait(_CONFIRM, _confirmation(hold), request, 0)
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
        core.deliver_later(_CONFIRM, _confirmation(hold), ends=lease)
        raise
    finally:
        request.done()


def cancel(hold: ReservationBase) -> Flow[None]:
    """Returns the units to the pool, unless the hold is confirmed or has expired."""
    hold._is_cancelled = True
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


def leave(hold: ReservationBase, has_failed: bool) -> Flow[None]:
    """Ends the hold after a `with` block. An unreachable server does not fail the cancellation."""
    if has_failed or hold._is_decided:
        with contextlib.suppress(UnavailableError, UnknownError):
            yield from cancel(hold)
        return

    # The units may be paid for. Keeping them can be undone, but selling them twice cannot.
    try:
        yield from confirm(hold)
    except AttemptEnded:
        # The block has caught the end of its job's attempt, and so has not really finished.
        yield from leave(hold, has_failed=True)
        return
    raise InvalidError(
        f"the block of a reservation of `{hold.pool}` has ended without confirm() or cancel(), so "
        "its units were kept: call confirm() to keep them, or cancel() to free them"
    )


class Reservation(ReservationBase):
    """Units of a pool. A `with` block must call `confirm` or `cancel`. An exception cancels an
    unconfirmed hold. A block that ends without either keeps the units, and raises `InvalidError`.
    """

    confirm = blocking(confirm)
    cancel = blocking(cancel)
    give_back = blocking(give_back)

    def __enter__(self) -> Reservation:
        self._lease.ends_with_handler = False
        return self

    def __exit__(self, kind: object, *error: object) -> None:
        self._core.run(leave(self, has_failed=kind is not None))


class AsyncReservation(ReservationBase):
    """A `Reservation` for asyncio."""

    confirm = awaiting(confirm)
    cancel = awaiting(cancel)
    give_back = awaiting(give_back)

    async def __aenter__(self) -> AsyncReservation:
        self._lease.ends_with_handler = False
        return self

    async def __aexit__(self, kind: object, *error: object) -> None:
        await self._core.run_async(leave(self, has_failed=kind is not None))


def reserve[H: ReservationBase](
    core: Core,
    kind: type[H],
    pool: str,
    quantity: int,
    ttl: Duration,
    wait: Duration,
    renew: bool,
    keyed: Json,
    fence: bool,
) -> Flow[H]:
    """Takes a hold, and starts renewing it if `renew` is set. While an earlier hold has the same
    key, this waits for it to be confirmed or to end."""
    check_quantity(quantity)
    ttl = seconds_of(ttl, "ttl")
    wait = seconds_of(wait, "wait")
    body: Json = {"pool": pool, "quantity": quantity, "hold_ms": milliseconds(ttl, "ttl")}
    body.update(keyed, owner_id=process())
    is_fenced = fence and "key" not in body

    # A renewed hold may belong to a dead process. One with a fixed time is meant to stay.
    patience = EXPIRY_MARGIN + (ttl if renew else 0)
    wait_until = now() + wait
    while True:
        send = functools.partial(_try_reserve, core, kind, body, wait)
        try:
            hold = yield from (send_fenced(core, (), send) if is_fenced else send([]))
            break
        except InFlightError as error:
            pause = pause_before_retry(error, wait_until + patience)
        yield Pause(pause)
        wait = max(wait_until - now(), 0)

    if renew and not hold.confirmed:
        # The renewals must not refer to the hold: they end when it is garbage collected.
        hold._is_renewed = True
        lease = hold._lease
        extend = functools.partial(core.renew, _EXTEND, {**_name(hold), "hold_ms": body["hold_ms"]})
        core.background.renew(lease, keep_renewed(lease, extend, _ttl))
    return hold


def _ttl(extension: Json) -> int:
    return int(extension["remaining_ms"])


def _try_reserve[H: ReservationBase](
    core: Core, kind: type[H], body: Json, wait: float, locks: list[Json]
) -> Flow[H]:
    """Makes one reserve call. If it is interrupted or gets no response, it is withdrawn."""
    current_context().check_new_lease()

    body = current_context().work.with_parent_job("/v1/reservations:reserve", body)
    body = with_locks(body, locks)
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
