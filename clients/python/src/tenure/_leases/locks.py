"""Locks: one holder for each name, under a session, with a fencing token.

An exclusive holder can publish a value, such as its address. Then it is a leader that others find.

A caller that stops waiting leaves the queue, and a lock that it was granted meanwhile is released.
Each entry of a block has its own grant, so leaving a block never releases a grant that another
block has acquired: see `lock_owners.py`.

A process may still believe that it holds a lock that it has lost: see `lease.py`. So the token
must be checked where the damage would happen. In Tenure, a block does that: see `fence.py`.
"""

from __future__ import annotations

import logging
import math
import os
import secrets
import sys
import weakref
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from .._transport.clock import Duration, now
from .._transport.context import add_lock_guard, current_context
from .._transport.core import Core, Json, payload, read_payload
from .._transport.durations import milliseconds, seconds_of
from .._transport.errors import (
    FencedError,
    InvalidError,
    LostError,
    NotFoundError,
    RefusedError,
    SessionExpiredError,
    TenureError,
    UnavailableError,
    UnknownError,
)
from .._transport.flows import Flow, HasCore, Pause, Redirectable, awaiting, blocking
from .._transport.request_ids import Request
from .._transport.traces import Span
from .django_db import open_transaction, refuse_transaction
from .fence import Fence
from .lease import Lease, RenewalHook
from .lock_owners import Block, BlockExit, Caller
from .session import (
    TAKEN,
    TTL,
    Holding,
    SessionBase,
    abandon,
    abandon_if_lost_and_unused,
    note_ended,
    process,
    reference,
    start_with_lock,
)
from .session import end as end_session

log = logging.getLogger("tenure")

RETRY_PAUSE = 0.3
# How often a wait for a loss checks. No timer would notice that the machine has slept.
LOSS_POLL = 0.05
STALE_READ = "the next holder could read old data"


class GrantBase(HasCore):
    """A lock that this process holds."""

    def __init__(self, lock: LockBase, session: SessionBase, owner: Json, response: Json) -> None:
        self._core = lock._core
        self._session = session
        self._shares_session = lock._session is not None
        self._owner = owner
        self._allow_transaction = lock._allow_transaction
        self._released = False
        self._lease_owner = current_context().owner
        self._claim: LockClaim | None = None
        """Set until the program releases the lock, or tries to."""

        self.name = lock.name
        self.token = int(response["token"])
        """The fencing token. Every later grant of this lock has a larger one."""
        self.slots: list[int] = response["slots"]
        """The indexes of the permits held, starting at 0."""

        self._holding = Holding(self.name, self.token)
        self._fence = Fence(session, self._holding)
        session._holdings.add(self._holding)

    @property
    def session(self) -> int:
        """The id of the session that holds the lock."""
        return self._session.id

    @property
    def lost(self) -> bool:
        """Whether this process must stop. Reads the clock."""
        try:
            self._lease_owner.check_not_abandoned()
        except LostError:
            return True
        return self._has_ended()

    def _has_ended(self) -> bool:
        return self._released or self._holding.is_taken or self._session.lost

    @property
    def should_yield(self) -> bool:
        """Whether a waiter has a higher priority. If so, leave the block when you can."""
        return self.name in self._session._lease.should_yield

    def check(self) -> None:
        """Raises `LostError` if the lock is lost. Call it before each effect that matters."""
        self._check_held()

    def _check_held(self) -> None:
        self._lease_owner.check_not_abandoned()
        if self._released:
            raise LostError(f"`{self.name}` is lost: this process has released it")
        if self._holding.is_taken:
            raise LostError(f"`{self.name}` is lost: {TAKEN}")
        self._session.check()

    def __del__(self) -> None:
        # Warns that the lock is released, because its session is garbage collected too. After a
        # bare `tenure.lock("a").acquire()`, this happens immediately.
        is_whole = hasattr(self, "_holding") and not sys.is_finalizing()
        if is_whole and not (self._shares_session or self._has_ended()):
            log.warning(
                "`%s` is released: the program has dropped the lock and its grant", self.name
            )

    def __repr__(self) -> str:
        lost = " lost" if self._has_ended() else ""
        return f"<{type(self).__name__} {self.name} token={self.token}{lost}>"


class LockClaim:
    """Links the caller's context to a grant, which may arrive in another task. The lock then guards
    the writes of the caller, and of the tasks that it starts.

    The reference is weak, because a grant that the program drops must release its lock."""

    def __init__(self) -> None:
        self._grant: Callable[[], GrantBase | None] = lambda: None
        add_lock_guard(self)

    def attach(self, grant: GrantBase) -> None:
        self._grant = weakref.ref(grant)
        grant._claim = self

    def loss_check(self) -> Callable[[], bool] | None:
        grant = self._grant()
        if grant is None or grant._claim is None:
            return None
        return lambda: grant._has_ended() and not grant._released


def wait_lost(held: GrantBase, timeout: Duration | None = None) -> Flow[bool]:
    """Waits until `lost` is true, for at most `timeout` seconds. Returns `lost`."""
    deadline = math.inf if timeout is None else now() + seconds_of(timeout, "timeout")
    while not held.lost:
        left = deadline - now()
        yield Pause(max(min(left, LOSS_POLL), 0))
        if left <= LOSS_POLL:
            break
    return held.lost


def release(held: GrantBase) -> Flow[None]:
    """Releases the lock, and the next waiter gets it at once. If no server responds, retries
    continue in the background. Raises `LostError` or `FencedError` if others may have had the lock
    before this call. A second release has no effect, so a block may release its lock before its
    end."""
    if held._released:
        return
    # Even an abandoned handler may release a lock that has not expired yet.
    if not begin_release(held):
        held.check()

    if not held._allow_transaction and (alias := open_transaction()):
        log.warning(
            "`%s` is released before the open transaction of Django's database `%s` ends, so %s",
            held.name,
            alias,
            STALE_READ,
        )

    session = held._session
    held._released = True
    try:
        yield from held._core.deliver(*release_call(held))
    except RefusedError as error:
        if shows_loss(error):
            held._fence.note_loss(error)
        if not held._shares_session:
            yield from end_session(session)
        raise
    finally:
        held._fence.end_release()
        if held._shares_session:
            abandon_if_lost_and_unused(session)
        else:
            note_ended(session)


def begin_release(held: GrantBase) -> bool:
    """Notes that the program no longer uses the lock. Returns whether the caller must release it at
    the server, and then call `end_release` of its fence. A lost lock ends with its session."""
    session, holding = held._session, held._holding
    loss = TAKEN if holding.is_taken else session._lease.lost()
    if loss is not None and not session._lease.is_inherited():
        holding.notice_loss(loss)

    held._claim = None
    holding.is_released = True
    session._holdings.discard(holding)
    if loss is None:
        held._fence.begin_release()
        return True

    if held._shares_session:
        abandon_if_lost_and_unused(session)
    else:
        abandon(session)
    return False


def release_call(held: GrantBase) -> tuple[str, Json]:
    """Returns the path and the body of the call that releases the lock."""
    session = held._session
    body = {"name": held.name, "token": held.token, "session": session.id, **held._owner}
    if held._shares_session:
        return "/v1/locks:release", body

    # The session exists only for this lock, so one commit ends both.
    return "/v1/txn:run", {"then": [{"lock_release": body}, {"session_end": reference(session)}]}


def shows_loss(refusal: RefusedError) -> bool:
    """Whether a release was refused because the lock had been lost. If the outcome is unknown, an
    earlier try of the same release may have ended the session."""
    return isinstance(refusal, (FencedError, SessionExpiredError)) and refusal.outcome != "unknown"


def leave(held: GrantBase, failed: bool) -> Flow[None]:
    """Releases the lock after a block. An exception from the block takes precedence over an error
    from the release."""
    try:
        yield from release(held)
    except UnavailableError, UnknownError:
        pass  # The block's work is done, and the release is retried in the background.
    except TenureError:
        if not failed:
            raise


class Grant(GrantBase):
    """A held lock: the value of a `with` statement."""

    release = blocking(release)
    wait_lost = blocking(wait_lost)


class AsyncGrant(GrantBase):
    """A held lock: the value of an `async with` statement."""

    release = awaiting(release)
    wait_lost = awaiting(wait_lost)


class LockBase(Redirectable):
    """A lock, whether or not it is held."""

    def __init__(
        self,
        core: Core,
        name: str,
        body: Json,
        *,
        ttl: Duration | None = None,
        wait: Duration = 0,
        session: SessionBase | None = None,
        call: str = "lock",
        allow_transaction: bool = False,
        around_steps: bool = False,
    ) -> None:
        if session is not None and ttl is not None:
            raise InvalidError("use ttl or session, not both: a session has its own ttl")
        wait = seconds_of(wait, "wait")
        if wait < 0:
            raise InvalidError(f"wait is {wait:g} s: use 0, a number of seconds, or math.inf")

        self._core = core
        self._session = session
        self._call = call
        self.name = name
        self._allow_transaction = allow_transaction
        is_exclusive = body.get("mode") != "SHARED" and body.get("of", 1) == 1
        self._refuses_steps = is_exclusive and not around_steps
        self._on_wait_renewal: RenewalHook | None = None
        self._may_renew_wait: Callable[[], bool] | None = None

        # The grant of a plain `__enter__()` call, by process id. Each process may have only one,
        # because a plain `__exit__()` call could not choose between two.
        self._entered: dict[int, GrantBase] = {}
        # The results of `acquire()`. Programs may drop them, as with `threading.Lock`, and still
        # hold the lock for as long as this object exists.
        self._acquired: dict[GrantBase, Caller] = {}

        self._ttl = TTL if ttl is None else seconds_of(ttl, "ttl")
        milliseconds(self._ttl, "ttl")  # Raises now if the ttl is invalid.
        self._wait = wait
        self._body = {"name": name, **body}
        if wait == math.inf:
            self._body["forever"] = True
        elif wait:
            self._body["wait_ms"] = milliseconds(wait, "wait")

    def _keep[H: GrantBase](self, held: H, caller: Caller) -> H:
        for one in self._acquired.copy():
            if one._released:
                self._acquired.pop(one, None)
        self._acquired[held] = caller
        return held

    def _take_own(self) -> GrantBase:
        """Removes and returns the grant of the caller's last `acquire()`."""
        for held, caller in reversed(self._acquired.copy().items()):
            if not held._released and caller.is_current():
                self._acquired.pop(held, None)
                return held
        raise InvalidError(
            f"`{self.name}` is not held by an acquire() of this object in this thread, task or "
            "generator. To release it elsewhere, use `held = lock.acquire()` and `held.release()`"
        )

    def _enter[H: GrantBase](self, kind: type[H], block: Block | None) -> Flow[H]:
        """Acquires the lock, and leaves the grant where the matching exit will find it."""
        held = yield from acquire(self, kind, LockClaim())
        if block is not None:
            block.held = held
            held._fence.enter()
            return held

        first_grant = self._entered.setdefault(os.getpid(), held)
        if first_grant is not held:
            yield from self._exit(held, failed=True)
            raise InvalidError(
                f"two callers have entered one object for `{self.name}` without `with`, so they "
                "could release each other's grant. Use `with`, or a new lock object for each caller"
            )
        held._fence.enter()
        return held

    def _exit(self, held: GrantBase | None, failed: bool) -> Flow[None]:
        held = held or self._entered.pop(os.getpid(), None)
        if held is None:
            raise InvalidError(f"`{self.name}` is not held by this block")
        held._fence.leave()
        if failed:
            held._fence.note_failure()
        yield from leave(held, failed)


def acquire[H: GrantBase](lock: LockBase, kind: type[H], claim: LockClaim) -> Flow[H]:
    current_context().check_new_lease()
    if not lock._allow_transaction:
        refuse_transaction(lock._call, lock.name, STALE_READ)
    with Span("lock", {"tenure.lock.name": lock.name}) as span:
        held = yield from _acquire(lock, kind)
        span.set("tenure.token", held.token)

    claim.attach(held)

    # The work must not keep the grant alive.
    holding = held._holding
    exclusive_name = lock.name if lock._refuses_steps else None
    current_context().work.note_lock(lambda: holding.is_released, exclusive_name)
    return held


def _acquire[H: GrantBase](lock: LockBase, kind: type[H]) -> Flow[H]:
    # Each acquire is its own owner, so two parts of a program can share a session and still exclude
    # each other.
    owner = {"owner_id": f"{process()}/{secrets.token_hex(4)}"}
    session = lock._session
    if session is None:
        body = {**lock._body, **owner}
        session, response = yield from start_with_lock(
            lock._core, body, lock._ttl, lock._wait, lock._on_wait_renewal, lock._may_renew_wait
        )
        return kind(lock, session, owner, response)

    this_acquire = object()
    try:
        session._acquires.add(this_acquire)
        response = yield from _wait(lock, session, owner)
        return kind(lock, session, owner, response)
    finally:
        # After an outage, the server would grant the lock to a lost session that still waits.
        session._acquires.discard(this_acquire)
        abandon_if_lost_and_unused(session)


def _wait(lock: LockBase, session: SessionBase, owner: Json) -> Flow[Json]:
    """Acquires the lock under an existing session, and waits for it if necessary."""
    core = lock._core
    request = (core.wait_ids if lock._wait else core.change_ids).request()
    body = {**lock._body, **owner, "session": session.id}

    try:
        response = yield from core.wait(
            "/v1/locks:acquire", body, request, lock._wait, session._lease, session._lease.route
        )
        # This process may have been frozen until after the end of its lease.
        session.check()
        current_context().owner.check_not_abandoned()
    except BaseException as error:
        if isinstance(error, RefusedError):
            request.done()
        else:
            # This caller may still be in the queue, or already hold the lock.
            wait = {"name": lock.name, "session": session.id, "acquire": request.meta, **owner}
            label = f"the end of the wait for `{lock.name}`"
            core.background.finish(label, lambda: _withdraw(core, wait, request, session._lease))
        raise
    request.done()
    return response


def _withdraw(core: Core, wait: Json, request: Request, lease: Lease) -> Flow[None]:
    """Leaves the queue of a lock, or releases the lock if it was granted first."""
    not_found_count = 0
    # The acquire may reach the server after the first cancel, so only a second "not found" is
    # final.
    while not_found_count < 2 and lease.lost() is None:
        try:
            response = yield from core.change("/v1/locks:cancel-wait", wait)
        except NotFoundError:
            not_found_count += 1
        except TenureError:
            pass
        else:
            if "granted" in response:
                body = {name: wait[name] for name in ("name", "session", "owner_id")}
                body["token"] = response["granted"]["token"]
                yield from core.retry_until_response("/v1/locks:release", body)
            break
        yield Pause(RETRY_PAUSE)
    request.done()


class Lock(LockBase):
    """A lock for `with` blocks. Threads, tasks and generators may share it."""

    def acquire(self) -> Grant:
        """Acquires the lock without a block. It is held until `release()`, or until the program has
        dropped both this object and the result. If the program ends first, others wait for the
        ttl. Only a block fences writes by itself, so pass the result as their `lock`."""
        held = self._core.run(acquire(self, Grant, LockClaim()), self._call)
        return self._keep(held, Caller())

    def release(self) -> None:
        """Releases the last `acquire()` of this thread, task or generator, or raises
        `InvalidError`."""
        self._core.run(release(self._take_own()), "release")

    def __enter__(self) -> Grant:
        block = Block.claim(self, sys._getframe(1))
        return self._core.run(self._enter(Grant, block), self._call)

    def _leave(self, held: GrantBase | None, failed: bool) -> None:
        self._core.run(self._exit(held, failed))

    __exit__ = BlockExit(_leave)


class AsyncLock(LockBase):
    """A lock for `async with` blocks. Threads, tasks and generators may share it."""

    def acquire(self) -> Coroutine[Any, Any, AsyncGrant]:
        """Acquires the lock without a block. It is held until `release()`, or until the program has
        dropped both this object and the result. If the program ends first, others wait for the
        ttl. Only a block fences writes by itself, so pass the result as their `lock`."""
        # Identify the caller now, because `asyncio.gather` may run the coroutine in a new task.
        return self._acquire(Caller(), LockClaim())

    async def _acquire(self, caller: Caller, claim: LockClaim) -> AsyncGrant:
        held = await self._core.run_async(acquire(self, AsyncGrant, claim), self._call)
        return self._keep(held, caller)

    def release(self) -> Coroutine[Any, Any, None]:
        """Releases the last `acquire()` of this thread, task or generator, or raises
        `InvalidError`."""
        return self._core.run_async(release(self._take_own()), "release")

    def __aenter__(self) -> Coroutine[Any, Any, AsyncGrant]:
        block = Block.claim(self, sys._getframe(1))
        return self._core.run_async(self._enter(AsyncGrant, block), self._call)

    async def _leave(self, held: GrantBase | None, failed: bool) -> None:
        await self._core.run_async(self._exit(held, failed))

    __aexit__ = BlockExit(_leave)


def lock_body(shared: bool, permits: int | None, of: int | None, priority: int) -> Json:
    """Validates the options of a lock, and returns them as request fields."""
    body: Json = {"priority": priority}
    if permits is not None or of is not None:
        if shared or not permits or not of:
            raise InvalidError(
                "a lock with permits needs both: permits=1, of=4; and it is not shared"
            )
        body.update(mode="PERMITS", permits=permits, of=of)
    elif shared:
        body["mode"] = "SHARED"
    return body


def campaign_body(value: str | bytes, priority: int, lock_delay: Duration = 0) -> Json:
    """The request fields of a candidate. `campaign` makes the dashboard show an election."""
    body = {**payload("value", value), "priority": priority, "campaign": True}
    if lock_delay:
        body["lock_delay_ms"] = milliseconds(lock_delay, "lock_delay")
    return body


@dataclass(frozen=True)
class Leader:
    """The holder of a lock that `leader` has taken."""

    value: bytes
    """The value that the leader publishes, such as its address."""
    token: int

    @property
    def text(self) -> str:
        """The value, read as UTF-8."""
        return self.value.decode()


def get_leader(on: HasCore, name: str) -> Flow[Leader | None]:
    """Returns the current leader of `name`, or `None`."""
    return leader_in((yield from on._core.read("/v1/locks:get", leader_query(name))))


def leader_query(name: str) -> Json:
    """The body of a `locks:get` for `leader_in`."""
    return {"name": name, "waiters_limit": 1, "events_limit": 0}


def leader_in(response: Json) -> Leader | None:
    for holder in response["lock"]["holders"]:
        # A depth of 0 means that the holder's session has ended, but the lock delay has not.
        if holder["depth"]:
            return Leader(read_payload(holder, "value"), int(holder["token"]))
    return None
