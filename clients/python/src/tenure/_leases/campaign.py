"""Campaigns: `run_as_leader`, which runs the user's work whenever this process leads.

A *term* is the time for which the work holds the lock. Each term has its own session, and passes
through three stages:

1. **Win.** Wait for the lock, and outlast outages and refusals.
2. **Work.** Run the work until it returns. A loss or a stop only asks it to return.
3. **Step down.** Release the lock. If it was lost, the work's outcome does not count, and the next
   term begins. Neither does an error count if an outage has caused it, or probably has, because no
   server confirms the release. Otherwise the call ends with that outcome.

The stages never overlap, so neither do the terms. Work that ignores a loss would run beside the
next leader for good, so a watchdog thread then ends the process.

A thread renews the session, but only the event loop can start asynchronous work. So until that work
has started, a blocked loop loses its session, and another candidate leads.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import dataclasses
import enum
import functools
import inspect
import logging
import math
import os
import random
import sys
import threading
from collections.abc import Callable
from typing import Any, NoReturn, Protocol, cast

from .._transport import threads
from .._transport.clock import Duration, now
from .._transport.context import PROCESS, current_context
from .._transport.core import Core, Json
from .._transport.errors import (
    FencedError,
    HeldError,
    InvalidError,
    LostError,
    RefusedError,
    TenureError,
    failure_kind,
    is_outage,
    log_error,
)
from .._transport.flows import (
    Action,
    ApiRequest,
    Do,
    Flow,
    Pause,
    awaiting,
    blocking,
    has_run,
)
from .._transport.retries import PAUSE_MIN, RESEND_MAX, THIS_CALL
from .._transport.variables import uninherited_variable
from .django_db import refuse_transaction
from .locks import (
    LOSS_POLL,
    STALE_READ,
    GrantBase,
    LockBase,
    LockClaim,
    acquire,
    begin_release,
    release_call,
    shows_loss,
    wait_lost,
)
from .session import abandon, note_ended

log = logging.getLogger("tenure")


# The longest pause between two campaigns that have failed.
BACKOFF_MAX = 1.0
# The first pause after a term that an outage has ended. It doubles up to the ttl.
TERM_PAUSE_MIN = 0.25
# How long a stop waits for a server to confirm the release.
STEP_DOWN_TIMEOUT = 1.0
# How long work may continue after a loss. The watchdog counts ticks instead of reading a clock, so
# the time for which the process is frozen does not count.
STUCK_AFTER = 30.0
TICK = 0.25
# How long the watchdog waits for its last message. The stuck work may be blocking the log.
FLUSH_TIMEOUT = 2.0
# Limits the search in a chain of exceptions, which can have a cycle.
CAUSES_MAX = 20

# These refusals end the call until a server has accepted a campaign: they show a mistake.
_MISTAKES = ("INVALID", "TOO_LARGE", "NOT_FOUND", "UNAUTHENTICATED", "DENIED")
_OUTAGE_MESSAGE = "the work of `%s` has failed in an outage, so only its term ends"

# Replaces the exit for stuck work. `tenure.testing` sets it during a test.
fail_test: Callable[[str], object] | None = None
# The terms whose work encloses the calling code.
_terms: contextvars.ContextVar[tuple[TermBase, ...]]
_terms = uninherited_variable("tenure.terms", ())
# How often `stop_all` has been called.
_stop_count = 0


def stop_all() -> None:
    """Stops all campaigns of this process. A signal handler may call this, because it takes no
    lock."""
    global _stop_count
    _stop_count += 1


class StopEvent(Protocol):
    """An event of `threading`, `asyncio`, `multiprocessing` or gevent."""

    def is_set(self) -> bool: ...


class _Stopped(LostError):
    """The program has stopped the campaign."""


class TermBase(GrantBase):
    """One period of leadership. `lost`, `wait_lost` and `check` also report a stop, so that no loop
    can miss one."""

    _is_stopping: Callable[[], bool]
    _has_started = False
    """Whether the work has been called."""

    @property
    def stopping(self) -> bool:
        """Whether the program has stopped the call. The lock is still renewed until the work
        returns, so a last write succeeds."""
        return self._is_stopping()

    @property
    def lost(self) -> bool:
        """Whether the work must return, after a loss or a stop. Reads the clock."""
        return super().lost or self.stopping

    def check(self) -> None:
        """Raises `LostError` after a loss or a stop. Call it before each effect that matters."""
        super().check()
        if self.stopping:
            raise _Stopped(f"the term of `{self.name}` is over: the program is stopping")


class Term(TermBase):
    """The held lock that `Client.run_as_leader` passes to its work."""

    wait_lost = blocking(wait_lost)


class AsyncTerm(TermBase):
    """The held lock that `AsyncClient.run_as_leader` passes to its work."""

    wait_lost = awaiting(wait_lost)


@dataclasses.dataclass
class Outcome[T]:
    """What the work has returned or raised."""

    result: T | None = None
    error: BaseException | None = None

    def unwrap(self) -> T | None:
        if self.error is not None:
            raise self.error
        return self.result


class Release(enum.Enum):
    """What stepping down has shown."""

    CONFIRMED = enum.auto()
    UNCONFIRMED = enum.auto()
    LOST = enum.auto()


class _LoopProbe:
    """Lets another thread find out whether the current event loop is running its callbacks."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._is_sent = False
        self._has_response = False

    def has_responded(self) -> bool:
        """Sends a probe, unless one is open. Returns true once for each response."""
        if self._has_response:
            self._is_sent = self._has_response = False
            return True

        if not self._is_sent:
            self._is_sent = True
            with contextlib.suppress(RuntimeError):  # The loop may have been closed.
                self._loop.call_soon_threadsafe(self._respond)
        return False

    def _respond(self) -> None:
        self._has_response = True


class Campaign[T]:
    """One call of `run_as_leader`."""

    def __init__(
        self,
        core: Core,
        name: str,
        work: Callable[[Any], object],
        body: Json,
        ttl: Duration | None,
        stop: StopEvent | None,
        on_stuck: Callable[[Any], object] | None,
    ) -> None:
        if not callable(work):
            raise InvalidError("the second argument must be the work: pass a value as `value=`")
        if stop is not None and not hasattr(stop, "is_set"):
            raise InvalidError("stop must be an event, such as threading.Event()")
        if inspect.iscoroutinefunction(on_stuck):
            raise InvalidError("on_stuck runs in a thread, so it cannot be a coroutine function")

        self._core = core
        self._name = name
        self._work = work
        self._stop_event = stop
        self._on_stuck = on_stuck
        self._pid = os.getpid()
        self._outer_error = sys.exc_info()[1]
        """The error that the caller is handling. It becomes the context of the work's errors."""

        lock = functools.partial(
            LockBase, core, name, body, ttl=ttl, call="run_as_leader", allow_transaction=True
        )
        self._lock_without_wait = lock()
        self._lock = lock(wait=math.inf)
        self._lock._on_wait_renewal = self._report

        self._is_stopped = False
        self._earlier_stops = _stop_count
        self._interruption: BaseException | None = None
        """The `SystemExit`, Ctrl-C or cancellation that has stopped the call."""
        self._is_accepted = False
        self._problem = ""
        """The kind of error that was last logged, while the process cannot campaign."""

    def run(self, allow_transaction: bool) -> T | None:
        if inspect.iscoroutinefunction(self._work):
            raise InvalidError("the work is a coroutine function: use AsyncClient")
        self._check_caller(allow_transaction)

        self._core.add_campaign(self._stop)
        try:
            outcome = self._core.run(self._lead(Term, self._call_work), "run_as_leader")
        finally:
            if self._core.remove_campaign(self._stop):
                self._core.close()
        return outcome.unwrap()

    async def run_async(self, allow_transaction: bool) -> T | None:
        self._check_caller(allow_transaction)
        self._lock._may_renew_wait = _LoopProbe().has_responded

        self._core.add_campaign(self._stop)
        try:
            flow = self._lead(AsyncTerm, self._supervise_task)
            outcome = await self._core.run_async(flow, "run_as_leader")
        finally:
            if self._core.remove_campaign(self._stop):
                await self._core.close_async()
        return outcome.unwrap()

    def _check_caller(self, allow_transaction: bool) -> None:
        context = current_context()
        if context.owner is not PROCESS or context.work.begun_work() + context.request.begun_work():
            raise InvalidError(
                "run_as_leader repeats its work without a limit, so it cannot run inside a job, a "
                "step, a `once` or a protected request. Use `lock` there"
            )

        here = (self._name, self._core.namespace, self._core.members)
        for term in _terms.get():
            is_same_lock = (term.name, term._core.namespace, term._core.members) == here
            if is_same_lock and not term._holding.is_released:
                raise InvalidError(
                    f"run_as_leader is called inside its own work for `{self._name}`, so it would "
                    "wait for itself. Pass the term to that code instead"
                )

        if not allow_transaction:
            refuse_transaction("run_as_leader", self._name, STALE_READ)

    def _stop(self) -> None:
        self._is_stopped = True

    def _is_stopping(self) -> bool:
        # A stop is final, even if the program clears its event again.
        if self._stop_event is not None and self._stop_event.is_set():
            self._stop()
        # A thread may begin its campaign after SIGTERM, and must not keep the process alive. But a
        # program that has caught the `SystemExit`, such as a test, may campaign again.
        is_exiting = _stop_count > 0 and not threading.main_thread().is_alive()
        return self._is_stopped or _stop_count > self._earlier_stops or is_exiting

    def _interrupt(self, interruption: BaseException) -> None:
        self._interruption = self._interruption or interruption
        self._stop()

    def _lead(self, kind: type[TermBase], run_work: Callable[[Any], object]) -> Flow[Outcome[T]]:
        """Runs one term after another. Returns the outcome of the call."""
        pause = 0.0
        while (term := (yield from self._win(kind))) is not None:
            try:
                began = now()
                outcome = yield from self._serve(term, run_work)
                lasted = now() - began
                was_stopped = self._is_stopping()
                if os.getpid() != self._pid:
                    # The work has forked. The child must not become another candidate.
                    return Outcome(outcome.result, outcome.error or self._interruption)
                if outcome.error is not None:
                    term._fence.note_failure()
                release = yield from self._step_down(term)
            finally:
                abandon(term._session)

            error = outcome.error
            if error is not None and _is_from_outage(error, self._outer_error):
                log_error(error, _OUTAGE_MESSAGE, self._name)
                pause = pause_after_outage(pause, lasted, self._lock._ttl)
                yield from self._pause(pause)
                continue

            pause = 0.0
            if release is Release.LOST:
                if error is not None and not isinstance(error, (LostError, FencedError)):
                    message = "the work of `%s` has failed after its term had ended"
                    log_error(error, message, self._name)
            elif error is None or isinstance(error, _Stopped):
                if not was_stopped:
                    return outcome
            elif release is Release.UNCONFIRMED and not self._is_stopping():
                log_error(error, _OUTAGE_MESSAGE, self._name)
            else:
                return outcome
        return Outcome(error=self._interruption)

    def _pause(self, seconds: float) -> Flow[None]:
        """A stop ends the pause."""
        with contextlib.suppress(_Stopped):
            yield from _perform(Pause(seconds), self._is_stopping)

    # Stage 1: win.

    def _win(self, kind: type[TermBase]) -> Flow[TermBase | None]:
        """Waits for the lock. Returns `None` after a stop."""
        pause = PAUSE_MIN
        while not self._is_stopping():
            try:
                term = yield from _interruptible(self._acquire(kind), self._is_stopping)
            except TenureError as error:
                if self._is_stopping():
                    break
                if not self._is_accepted and _is_mistake(error):
                    raise
                self._report(error)
            else:
                self._report(None)
                term._is_stopping = self._is_stopping
                return term

            yield from self._pause(pause * random.uniform(0.75, 1))
            pause = min(pause * 2, BACKOFF_MAX)
        return None

    def _acquire(self, kind: type[TermBase]) -> Flow[TermBase]:
        # A wait gets no response while it is queued. So the first acquire does not wait, and its
        # response shows whether the server accepts the campaign.
        if not self._is_accepted:
            with contextlib.suppress(HeldError):
                term = yield from acquire(self._lock_without_wait, kind, LockClaim())
                self._is_accepted = True
                return term
            self._is_accepted = True
            self._report(None)

        return (yield from acquire(self._lock, kind, LockClaim()))

    def _report(self, error: TenureError | None) -> None:
        """Logs when the process cannot campaign, when the reason changes, and when it can again."""
        problem = "" if error is None else failure_kind(error)
        previous, self._problem = self._problem, problem
        if problem == previous:
            return

        if error is None:
            log.info("can campaign for `%s` again", self._name)
        else:
            reason = str(error).replace(THIS_CALL, "the request", 1)
            log.warning("cannot campaign for `%s`, and keeps trying: %s", self._name, reason)

    # Stage 2: work.

    def _serve(self, term: TermBase, run_work: Callable[[Any], object]) -> Flow[Outcome[T]]:
        """Runs the work under a watchdog, until it has returned."""
        if term.lost:
            return Outcome()

        has_returned = threads.Signal()
        try:
            watch = functools.partial(_watch, term, has_returned, self._on_stuck, fail_test)
            threads.start(watch)
            return cast("Outcome[T]", (yield Do(lambda: run_work(term))))
        finally:
            has_returned.set()

    def _call_work(self, term: Term) -> Outcome[object]:
        term._has_started = True
        outer_terms = _terms.set((*_terms.get(), term))
        term._fence.enter()
        try:
            return Outcome(has_run(self._work(term)))
        except Exception as error:
            return self._failure(error)
        except BaseException as interruption:
            self._interrupt(interruption)
            return Outcome()
        finally:
            term._fence.leave()
            _terms.reset(outer_terms)

    async def _supervise_task(self, term: AsyncTerm) -> Outcome[object]:
        """Runs the work in its own task, so that cancelling it for a loss cannot be mistaken for a
        cancellation of the caller."""
        # Another task may block the loop before this one starts.
        term._session._lease.may_renew = lambda: term._has_started
        task = asyncio.ensure_future(self._await_work(term))
        # When a program ends, `asyncio.run` cancels all tasks. This one would be cancelled twice,
        # which would interrupt its cleanup. See "Extending" in the manual of asyncio.
        asyncio.tasks._unregister_task(task)

        has_cancelled = False
        while not task.done():
            try:
                await asyncio.wait([task], timeout=LOSS_POLL)
                if term.lost and not has_cancelled:
                    has_cancelled = True
                    task.cancel()
            except GeneratorExit:
                raise
            except BaseException as interruption:
                # Only a second interruption reaches work that is already cleaning up.
                if not has_cancelled or self._interruption is not None:
                    task.cancel()
                has_cancelled = True
                self._interrupt(interruption)

        if not task.cancelled():
            return task.result()
        if not has_cancelled:
            return Outcome(error=asyncio.CancelledError())
        return Outcome()

    async def _await_work(self, term: AsyncTerm) -> Outcome[object]:
        if term.lost:
            return Outcome()

        term._has_started = True
        _terms.set((*_terms.get(), term))
        term._fence.enter()
        try:
            result = self._work(term)
            return Outcome(has_run(await result if inspect.isawaitable(result) else result))
        except Exception as error:
            return self._failure(error)
        except (SystemExit, KeyboardInterrupt) as interruption:
            # These would end the event loop before the campaign has stepped down.
            self._interrupt(interruption)
            return Outcome()

    def _failure(self, error: Exception) -> Outcome[object]:
        """An error in the work's cleanup replaces a `SystemExit` or Ctrl-C, which must still end
        the call."""
        cause: BaseException | None = error
        for _ in range(CAUSES_MAX):
            cause = None if cause is None else cause.__context__
            if isinstance(cause, (SystemExit, KeyboardInterrupt)):
                self._interrupt(cause)
        return Outcome(error=error)

    # Stage 3: step down.

    def _step_down(self, term: TermBase) -> Flow[Release]:
        """Releases the lock. Only a server may know of a loss, so this waits for one while the
        lease lasts. The caller then ends the session."""
        if not begin_release(term):
            return Release.LOST
        term._released = True

        give_up_at = math.inf

        def is_overdue() -> bool:
            nonlocal give_up_at
            if self._is_stopping():
                give_up_at = min(give_up_at, now() + STEP_DOWN_TIMEOUT)
            return now() >= give_up_at

        # All tries have one request id. Under a second one, a release that had succeeded would be
        # refused, and the work would run again.
        timeout = min(max(term._session._lease.left(), 0.1), RESEND_MAX)
        patience = STEP_DOWN_TIMEOUT if self._is_stopping() else min(timeout, self._core.timeout)
        release = self._core.change(*release_call(term), timeout, one_try=patience / 2)

        try:
            yield from _interruptible(release, is_overdue)
        except TenureError as error:
            if isinstance(error, RefusedError) and shows_loss(error):
                term._fence.note_loss(error)
                return Release.LOST
            return Release.UNCONFIRMED
        finally:
            term._fence.end_release()

        note_ended(term._session)
        return Release.CONFIRMED


def _is_mistake(error: TenureError) -> bool:
    if isinstance(error, RefusedError):
        return error.code in _MISTAKES
    return isinstance(error, InvalidError)


def _is_from_outage(error: BaseException, outer_error: BaseException | None) -> bool:
    """Whether an outage is among the errors that the traceback of `error` shows."""
    unchecked = [error]
    for _ in range(CAUSES_MAX):
        if not unchecked:
            break
        one = unchecked.pop(0)
        if is_outage(one):
            return True

        cause = one.__cause__ if one.__suppress_context__ else one.__context__
        if cause is not None and cause is not outer_error:
            unchecked.append(cause)
        if isinstance(one, BaseExceptionGroup):
            unchecked += one.exceptions
    return False


def pause_after_outage(previous: float, lasted: float, ttl: float) -> float:
    """Keeps a leader whose calls fail from taking the lock again and again."""
    if lasted >= ttl:
        return TERM_PAUSE_MIN
    return min(max(2 * previous, TERM_PAUSE_MIN), ttl)


def _interruptible[T](flow: Flow[T], must_stop: Callable[[], bool]) -> Flow[T]:
    """Runs a flow, and raises `_Stopped` inside it once `must_stop` is true. A response that has
    arrived is still delivered."""
    try:
        action = next(flow)
        while True:
            try:
                result = yield from _perform(action, must_stop)
            except BaseException as error:
                action = flow.throw(error)
            else:
                action = flow.send(result)
    except StopIteration as end:
        return cast(T, end.value)


def _perform(action: Action, must_stop: Callable[[], bool]) -> Flow[object]:
    if must_stop():
        raise _Stopped("the program is stopping")

    if isinstance(action, Pause):
        slices = max(math.ceil(action.seconds / LOSS_POLL), 1)
        for _ in range(slices):
            yield Pause(action.seconds / slices)
            if must_stop():
                raise _Stopped("the program is stopping")
        return None

    if isinstance(action, ApiRequest):
        is_obsolete = action.is_obsolete or (lambda: False)
        action = dataclasses.replace(
            action,
            may_join=False,
            is_obsolete=lambda: must_stop() or is_obsolete(),
            time_to_change=None,  # A stop can come at any time.
        )
    return (yield action)


# The watchdog. It has a native thread, because the work may be blocking its own thread, its event
# loop or gevent's hub.


def _watch(
    term: TermBase,
    has_returned: threads.Signal,
    on_stuck: Callable[[Any], object] | None,
    fail_test: Callable[[str], object] | None,
) -> None:
    since_loss = since_stop = 0.0
    has_warned = False
    while since_loss < STUCK_AFTER:
        is_lost = term._has_started and term._has_ended()
        is_stopping = term._has_started and term.stopping
        if since_stop >= STUCK_AFTER and not (has_warned or is_lost):
            has_warned = True
            message = "the work of `%s` is still running %g s after a stop: see `term.wait_lost`"
            log.warning(message, term.name, STUCK_AFTER)

        if has_returned.wait(TICK):
            return
        since_loss += TICK if is_lost else 0
        since_stop += TICK if is_stopping else 0

    problem = (
        f"the work of `{term.name}` is still running {STUCK_AFTER:g} s after its term with token "
        f"{term.token} was lost"
    )
    handler = functools.partial(on_stuck, term) if on_stuck is not None else None
    if handler is None and fail_test is not None:
        handler = functools.partial(fail_test, problem)
    if handler is None:
        _exit(f"{problem}, so this process exits")

    log.error("%s", problem)
    try:
        handler()
    except SystemExit:
        # In this thread, `sys.exit` would end only the thread.
        _exit(f"on_stuck of `{term.name}` has called sys.exit, so this process exits")
    except Exception as error:
        log_error(error, "on_stuck of `%s` has failed", term.name)


def _exit(message: str) -> NoReturn:
    def log_and_flush() -> None:
        log.error("%s", message)
        logging.shutdown()
        for stream in (sys.stderr, sys.stdout):
            with contextlib.suppress(Exception):
                stream.flush()

    try:
        threads.start(log_and_flush).wait(FLUSH_TIMEOUT)
    finally:
        os._exit(1)
