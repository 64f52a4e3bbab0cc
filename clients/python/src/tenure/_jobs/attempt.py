"""One attempt at a job: what its handler may still do, and what is reported in the end.

The steps and the worker report events to a `JobAttempt`, and ask it for decisions. It does no I/O.

    RUNNING --- a step without a stored outcome, ---> ENDED
       |        a pending wait, or a handover           |
       |                                                |
       +-------------------> CLOSED <-------------------+
         the handler and its steps have returned, or the worker has given up on them

An ended attempt keeps its cause, which is reported whatever the handler returns. Its running steps
finish, but the handler's scope refuses new steps and changes: see `_once/scope.py`. A mistake that
no retry can cure also makes the job dead, even if it only shows when the attempt closes.

In any phase, the handler may be asked to stop. If it returns without having seen that, its job is
still done. A lost lease and the time limit need no event, because `check` reads the clock.

    NOT_ASKED --- a `StopReason` ---> ASKED --- `check` raises, or a task is cancelled ---> SEEN

A suspension restarts the whole handler, so a wait must stand alone: nothing may run beside it, and
the handler may hold nothing that the restart would lose.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import math
import shlex
import threading
from typing import TYPE_CHECKING, Any, Callable, Coroutine, Dict, List, NoReturn, Optional, Set

from .._leases.lease import Lease
from .._once.foreign_errors import ended_other_work, with_causes
from .._once.scope import WorkScope, current_work
from .._once.work import Work
from .._transport.clock import now
from .._transport.context import Binding, LeaseOwner
from .._transport.errors import (
    AttemptEnded,
    FailedError,
    InvalidError,
    JobTimeoutError,
    LostError,
    RefusedError,
    Reject,
    RetryableError,
    describe,
    message_of,
)
from .._transport.threads import mutex
from .local_end import WorkInProgress

if TYPE_CHECKING:
    from .steps import StepWork, Wait

GRACE = 30.0
# How long a handler may take to end after its attempt has timed out, or its task was cancelled
# at the end of the grace period.
ABANDON_AFTER = 5.0

_FINISH_STEPS_FIRST = (
    "a wait must stand alone, so finish the steps first, and then wait. "
    "A value that arrives early is kept"
)
# Before Python 3.12, `wait_for` runs its argument in another task.
_USE_ASYNCIO_TIMEOUT = ". For a time limit, use `asyncio.timeout` in place of `asyncio.wait_for`"


class Phase(enum.Enum):
    RUNNING = enum.auto()
    ENDED = enum.auto()
    CLOSED = enum.auto()


class Stop(enum.Enum):
    NOT_ASKED = enum.auto()
    ASKED = enum.auto()
    SEEN = enum.auto()
    """The handler may have given up halfway, so returning does not complete its job."""


class StopReason(enum.IntEnum):
    """Several reasons can apply, and none is ever withdrawn."""

    CANCEL_REQUESTED = enum.auto()
    """An operator or a program has cancelled the job. No further step begins."""
    CANCELLED = enum.auto()
    """That request has taken effect, because no step or `once` was running."""
    INTERRUPTED = enum.auto()
    """The worker's grace period is over."""
    ABANDONED = enum.auto()
    """The handler may still be running, but its leases are no longer renewed."""


class HandlerState(enum.Enum):
    """How far the worker's call of the handler has come."""

    QUEUED = enum.auto()
    CALLED = enum.auto()
    RETURNED = enum.auto()
    """It has returned or raised, and the worker waits for its remaining steps."""
    EXITED = enum.auto()


class Handover(Exception):
    """A stopping worker leaves the remaining steps to another one. This uses no attempt."""

    def __str__(self) -> str:
        remaining = f"the step `{self.args[0]}`" if self.args else "the job"
        return f"the worker is stopping, so another one runs {remaining}"


class Suspension(Exception):
    """The job leaves its worker until a wait or a sleep has ended. This uses no attempt."""

    def __str__(self) -> str:
        return f"the job is suspended until {self.args[0]} has ended"


# The errors that say how an attempt ends, even after its time limit or the worker's stop.
EXPLICIT_ERRORS = (RetryableError, Reject, JobTimeoutError, Handover, Suspension)


class GracePeriod:
    """The time that a stopped worker leaves its handlers. All of its attempts share this."""

    def __init__(self, seconds: float = GRACE) -> None:
        self.seconds = seconds
        self.began = math.inf

    def is_half_over(self) -> bool:
        return now() >= self.began + self.seconds / 2

    def left(self) -> float:
        return self.began + self.seconds - now()


class JobAttempt(LeaseOwner):
    """The state of one attempt. Its steps may run in several threads or tasks."""

    def __init__(
        self, job_id: str, lease: Lease, scope: WorkScope, timeout: float, max_attempts: int
    ) -> None:
        self._job_id = job_id
        self._lease = lease
        self._scope = scope
        self._timeout = timeout
        self._max_attempts = max_attempts
        self._mutex = mutex()

        # The phase, and why the attempt has ended.
        self._phase = Phase.RUNNING
        self._errors: List[Exception] = []
        """The errors that have ended the attempt, oldest first."""
        self._interruptions: List[Exception] = []
        self._missing_values: List[Exception] = []
        self._fatal_error: Optional[Exception] = None

        # The handler, and what can stop it.
        self._handler_state = HandlerState.QUEUED
        self._handler: object = None
        """The handler's own task or thread."""
        self._is_async = False
        self._stop_reasons: Set[StopReason] = set()
        self._has_seen_stop = False
        self._grace = GracePeriod()
        self._deadline = now() + timeout

        # Its steps, waits and `once` calls.
        self._unstarted: Dict[StepWork, Coroutine[Any, Any, Any]] = {}
        self._running: Dict[Work, Optional[asyncio.Task[Any]]] = {}
        self._waiting: Dict[Work, Optional[asyncio.Task[Any]]] = {}
        """The calls that wait for a handover, or hold back an error. They are not in progress."""
        self._in_progress = WorkInProgress()
        self._used: Set[str] = set()
        self._calls_begun = 0
        self._has_overlap = False
        """Two steps or `once` calls have run side by side."""

        # Their stored outcomes.
        self._has_stored_outcome = False
        self._longest_step = 0.0
        self._failures: List[FailedError] = []
        self._acted_on: Set[FailedError] = set()
        """The failures after which the handler has called another step."""
        self._failed_step: Optional[StepWork] = None
        """The last step with a stored failure, unless that is for the work around it."""
        self._has_received_failure = False

        # What a restart of the handler would lose or repeat.
        self._holds: List[Callable[[], bool]] = []
        self._locks: List[Callable[[], bool]] = []
        self._keyed_call = ""
        """The last call outside of steps that only an expiring key keeps from repeating."""

    # The handler starts.

    def start(self, grace: GracePeriod) -> None:
        """Starts the time limit of the handler."""
        self._grace = grace
        # The background thread may read both fields between these statements.
        self._deadline = now() + self._timeout
        self._handler_state = HandlerState.CALLED

    def __enter__(self) -> None:
        """Makes this the context of the handler, which the current task or thread will run."""
        self._handler = self._caller()
        self._binding = Binding(work=self._scope, owner=self)
        self._binding.__enter__()

    def __exit__(self, *error: object) -> None:
        self._handler_state = HandlerState.EXITED
        self._scope.begun = None
        self._binding.__exit__()

    def in_task(self) -> JobAttempt:
        """Declares that the handler is async, and returns the attempt for its `with` block."""
        self._is_async = True
        return self

    @property
    def is_async(self) -> bool:
        return self._is_async

    @property
    def has_started(self) -> bool:
        return self._handler_state is not HandlerState.QUEUED

    @property
    def has_exited(self) -> bool:
        return self._handler_state is HandlerState.EXITED

    def is_handler_calling(self) -> bool:
        return self._caller() is self._handler

    def _caller(self) -> object:
        return _current_task() if self._is_async else threading.current_thread()

    def calling_scope(self) -> WorkScope:
        """A thread that has lost the handler's context counts as the handler."""
        handler = self._scope
        current = current_work()
        return current if handler in current.enclosing() else handler

    # Steps begin and finish.

    def note_unstarted(self, step: StepWork, coroutine: Coroutine[Any, Any, Any]) -> None:
        """An async handler has called a step or wait, which runs only when it is awaited."""
        self._unstarted[step] = coroutine

    def note_started(self, step: StepWork) -> None:
        self._unstarted.pop(step, None)

    def admit_step(self, step: StepWork) -> None:
        """Registers the step as running, or raises if it may not begin."""
        self._check_caller()
        with self._mutex:
            self._hand_over_if_due(step)
            self._refuse_if_closed(step)
            self._refuse_if_beside_wait(step)
            self._refuse_if_after_unawaited_wait(step)
            self._register(step)

    def admit_wait(self, wait: Wait) -> None:
        """Like `admit_step`, for a wait or a sleep."""
        self._check_caller()
        with self._mutex:
            self._refuse_if_closed(wait)
            self._refuse_if_misplaced(wait)
            self._register(wait)

    def admit_once(self, work: Work) -> None:
        self._refuse_if_beside_wait(work)
        self._note_begin(work)

    def check_start(self, step: StepWork) -> None:
        """Raises if the step's work must not start, although the server has granted it."""
        self._check_before_step()
        self._hand_over_if_due(step)

    def _check_caller(self) -> None:
        scope = self.calling_scope()
        scope.check_step()

        # The server checks the lease, which may have survived an outage.
        if self._stop is not Stop.NOT_ASKED or not self.is_wanted():
            with scope.current():
                self._check_before_step()

    def _refuse_if_closed(self, step: StepWork) -> None:
        if self._phase is Phase.CLOSED:
            raise LostError(f"{step} cannot begin: its handler has ended")

    def _register(self, step: StepWork) -> None:
        if step.needs_unique_name:
            if step.name in self._used:
                self.refuse(f"{step} is used twice: give each {step.kind} its own name")
            self._used.add(step.name)

        self._note_begin(step)
        self._acted_on.update(self._failures)
        self._running[step] = asyncio.current_task() if self._is_async else None

    def _note_begin(self, work: Work) -> None:
        self._calls_begun += 1
        if self._other_work(work) and not self.may_be_nested(work):
            self._has_overlap = True

    @property
    def in_progress(self) -> WorkInProgress:
        return self._in_progress

    def note_stored(self, duration: float) -> None:
        """A step has a stored outcome, which it has produced or replayed."""
        self._longest_step = max(self._longest_step, duration)
        self._has_stored_outcome = True

    def note_finished(self, work: Work) -> None:
        self._running.pop(work, None)
        self._waiting.pop(work, None)

    def unstarted_steps(self) -> Dict[StepWork, Coroutine[Any, Any, Any]]:
        return self._unstarted.copy()

    def running_steps(self) -> Dict[Work, Optional[asyncio.Task[Any]]]:
        return self._running.copy()

    def unfinished_calls(self) -> Dict[Work, Optional[asyncio.Task[Any]]]:
        return self._running | self._waiting

    def _other_work(self, work: Work) -> Set[Work]:
        return self._in_progress.all().union(self._running.copy()) - {work}

    def may_be_nested(self, work: Work) -> bool:
        """Whether the work may be inside other running work, which it must not wait for."""
        if work.has_context:
            *scopes, _handler = self.calling_scope().enclosing()
            return not all(scope.is_over for scope in scopes)

        # Any running work may have started this thread. Only steps in other threads without the
        # context count as its siblings, as in `pool.map`.
        siblings = {other.scope for other in self._running.copy() if not other.has_context}
        return any(siblings.isdisjoint(other.scope.enclosing()) for other in self._other_work(work))

    # Errors and stored failures wait for the work beside them.

    def note_error_held(self, work: Work) -> None:
        """The work no longer counts as running, so that errors do not wait for each other."""
        with self._mutex:
            self._waiting[work] = self._running.pop(work, None)

    def idle_mark(self, work: Work) -> Optional[int]:
        """Returns a mark for `has_begun_work_since`, or `None` while other work is running."""
        with self._mutex:
            mark = self._calls_begun
            return None if self._other_work(work) else mark

    def has_begun_work_since(self, mark: int) -> bool:
        return self._calls_begun != mark

    def may_be_between_steps(self) -> bool:
        """A stored failure lets the attempt continue, so another branch may begin a step soon."""
        return self._has_overlap and not self._errors

    def note_failure_held(self, step: StepWork) -> None:
        self._failed_step = step

    def note_failure_released(self, was_cancelled: bool) -> None:
        # A handler that cancels a branch does not expect an outcome from it.
        if self.is_handler_calling() or not was_cancelled:
            self._has_received_failure = True

    def note_failure_raised(self, failure: FailedError) -> None:
        self._failures.append(failure)

    # A wait must stand alone.

    def _refuse_if_misplaced(self, wait: Wait) -> None:
        """Applies even if the value has arrived, so that the handler's first test shows it."""
        if self.may_be_nested(wait):
            self._refuse_nested(wait)

        if other := next(iter(self._other_work(wait)), None):
            self.refuse(f"{wait} runs beside {other}: {_FINISH_STEPS_FIRST}")

        if not self.is_handler_calling() or not wait.has_context:
            branch = "task" if self._is_async else "thread"
            hint = _USE_ASYNCIO_TIMEOUT if self._is_async else ""
            self.refuse(
                f"{wait} is outside of the handler's own {branch}: a wait must stand alone, so "
                "call it directly in the handler, after its steps. "
                f"For an independent timer, enqueue another job{hint}"
            )

        if self.holds_lock():
            self.refuse(
                f"{wait} begins while the handler holds a lock, which a suspension would release: "
                "release the lock first. To keep other jobs out, give them the same `group`"
            )

        if self._has_open_hold():
            self.refuse(
                f"{wait} would cancel an unconfirmed hold: "
                "confirm the reservation first, or move the wait out of its block"
            )

        if self._keyed_call:
            self.refuse(
                f"{wait} follows {self._keyed_call} outside of a step: the key can expire during "
                "the wait, and the restarted handler would repeat the call. "
                "Move the call into a step"
            )

    def _refuse_nested(self, wait: Wait) -> NoReturn:
        """A suspension would interrupt the work around the wait."""
        if wait.has_context:
            self.refuse(f"{wait} is inside a step or a `once`: move it out to the handler")

        # Any running work may have started this thread, and must not act on the error.
        mistake = InvalidError(
            f"{wait} is outside of the handler's own thread, perhaps inside a step: "
            "a wait must stand alone, so move it out to the handler"
        )
        for work in self._in_progress.all():
            work.scope.end(mistake)
        self._end_job(mistake)

    def _refuse_if_beside_wait(self, work: Work) -> None:
        for other in self._running.copy():
            if other.is_wait:
                self.refuse(f"{other} runs beside {work}: {_FINISH_STEPS_FIRST}")

    def _refuse_if_after_unawaited_wait(self, step: StepWork) -> None:
        """The `await` was forgotten, or the wait is about to start in another task."""
        for other in self._unstarted.copy():
            if other.is_wait:
                self.refuse(
                    f"{other} has not run before {step}: a wait must stand alone, so await it "
                    "where its outcome is needed. A value that arrives early is kept"
                )

    def refuse_unawaited(self, step: StepWork) -> NoReturn:
        self.refuse(f"{step} has not run: await it where its outcome is needed")

    def late_call_error(self, step: StepWork) -> Optional[InvalidError]:
        """The error for a branch that a suspension has left behind. The handler's own `finally`
        blocks may call steps too, which is not a mistake."""
        cause = self._scope.error
        is_in_handler = step.is_from_handler and self._handler_state is HandlerState.CALLED
        if is_in_handler or not isinstance(cause, Suspension):
            return None

        return InvalidError(
            f"{step} was called after its job was suspended for {cause.args[0]}, and has not run: "
            f"{_FINISH_STEPS_FIRST}"
        )

    # What a restart of the handler would lose or repeat.

    def note_keyed_call(self, call: str) -> None:
        is_outside_of_steps = current_work() is self._scope
        if is_outside_of_steps:
            self._keyed_call = call

    def note_hold(self, has_ended: Callable[[], bool]) -> None:
        with self._mutex:
            still_open = [other for other in self._holds if not other()]
            self._holds = [*still_open, has_ended]

    def _has_open_hold(self) -> bool:
        return not all(has_ended() for has_ended in self._holds)

    def note_lock(self, is_released: Callable[[], bool]) -> None:
        with self._mutex:
            still_held = [other for other in self._locks if not other()]
            self._locks = [*still_held, is_released]

    def holds_lock(self) -> bool:
        """A lost lock counts too, so that a mistake does not depend on the timing."""
        return not all(is_released() for is_released in self._locks)

    # Handing the job over.

    def _is_handover_due(self) -> bool:
        """A handover restarts the handler, which a job with a single attempt does not allow. It
        would also cancel an unconfirmed hold, whose units may be paid for. A lock is kept for as
        long as another step is likely to fit into the grace period."""
        if not (self._grace.is_half_over() and self._has_stored_outcome) or self._max_attempts == 1:
            return False
        if self.holds_lock() and self._grace.left() > self._longest_step:
            return False
        return not self._has_open_hold()

    def _hand_over_if_due(self, step: StepWork) -> None:
        if self._is_handover_due() and not self._other_work(step):
            raise Handover(step.name)

    def queue_for_handover(self, step: StepWork) -> Optional[float]:
        """If the step must let the other work end first, returns the deadline for that. Parallel
        chains of steps would otherwise never be idle."""
        if not self._is_handover_due() or self.may_be_nested(step):
            return None
        self.calling_scope().check_step()

        self._waiting[step] = asyncio.current_task() if self._is_async else None
        # The other work may be waiting for this step, and `stop()` never interrupts it.
        return now() + self._grace.seconds

    def is_handover_blocked(self, step: StepWork) -> bool:
        return self._expects_handover() and bool(self._other_work(step))

    def is_handover_ready(self, step: StepWork) -> bool:
        return self._expects_handover() and not (self._errors or self._other_work(step))

    def _expects_handover(self) -> bool:
        return self._is_handover_due() and self.is_wanted() and not self.has_seen_stop

    # Asking the handler to stop.

    @property
    def _stop(self) -> Stop:
        """Derived from facts that never revert, so that no mutex is needed: a forked child may call
        `check`, and another thread may have held the mutex during the fork."""
        if self._has_seen_stop:
            return Stop.SEEN
        return Stop.ASKED if self._stop_reasons else Stop.NOT_ASKED

    def ask_to_stop(self, reason: StopReason) -> None:
        self._stop_reasons.add(reason)

    def note_stop_seen(self) -> None:
        self._has_seen_stop = True

    def cancel_if_idle(self) -> bool:
        """Lets a requested cancellation take effect, and returns whether it just has. Interrupting
        a step or `once` would leave its outcome unknown."""
        if not self.cancel_requested or self.is_cancelled or self._in_progress.all():
            return False
        self.ask_to_stop(StopReason.CANCELLED)
        return True

    def abandon(self, reason: str) -> None:
        """Stops the renewals of the job, and of all leases of its handler."""
        self.ask_to_stop(StopReason.ABANDONED)
        self._lease.end(reason)

    @property
    def cancel_requested(self) -> bool:
        return StopReason.CANCEL_REQUESTED in self._stop_reasons

    @property
    def is_cancelled(self) -> bool:
        return StopReason.CANCELLED in self._stop_reasons

    @property
    def is_interrupted(self) -> bool:
        return StopReason.INTERRUPTED in self._stop_reasons

    @property
    def is_abandoned(self) -> bool:
        return StopReason.ABANDONED in self._stop_reasons

    @property
    def has_seen_stop(self) -> bool:
        return self._has_seen_stop

    def is_wanted(self) -> bool:
        """Whether the attempt may continue, at least once a server responds again."""
        is_stopped = self.is_cancelled or self.is_interrupted
        return not (is_stopped or self.has_timed_out() or self._lease.has_ended())

    def check(self) -> None:
        """Raises `LostError` if the caller must stop, which it has then seen: see `Job.check`."""
        is_protected = self._is_caller_protected()
        try:
            if self.has_timed_out():
                raise self.timeout_error()
            self._lease.check(ignore_local_end=is_protected)
            if self.is_cancelled:
                raise LostError(f"{self._lease.label} is cancelled")
            if self.is_interrupted:
                raise LostError(f"{self._lease.label} is lost: the worker has stopped")
            if self.has_seen_stop and not is_protected:
                raise LostError(f"{self._lease.label} was not renewed in time")
        except LostError:
            self.note_stop_seen()
            raise

    def check_not_abandoned(self) -> None:
        if self.is_abandoned:
            self.note_stop_seen()
            raise LostError("the worker has abandoned this handler")

    def _check_before_step(self) -> None:
        self.check()
        if self.cancel_requested:
            raise LostError(f"{self._lease.label} is cancelled")

    def _is_caller_protected(self) -> bool:
        caller = current_work()
        if self._scope in caller.enclosing() and not self.has_exited:
            return caller.is_in_protected_work()

        # A thread without the handler's context may belong to any of its running work.
        return self._in_progress.is_all_protected()

    # The time limit.

    @property
    def deadline(self) -> float:
        """Until the handler starts, this limits how long a blocked worker keeps the job."""
        return self._deadline

    def has_timed_out(self) -> bool:
        return now() >= self._deadline

    def is_overdue(self, latest_start: float) -> bool:
        """Whether it is time to abandon the handler. `latest_start` is when the worker last
        started any handler."""
        # Each of the handlers before this one may block the worker for a whole time limit.
        is_waiting = not self.has_started
        if is_waiting and now() < latest_start + self._timeout + ABANDON_AFTER:
            return False
        return now() >= self._deadline + ABANDON_AFTER

    def timeout_error(self) -> JobTimeoutError:
        return JobTimeoutError(f"the attempt timed out after {self._timeout:g} s")

    def as_reported(self, error: Exception) -> Exception:
        """After the time limit, any error other than an explicit decision counts as the timeout."""
        if isinstance(error, EXPLICIT_ERRORS) or not self.has_timed_out():
            return error
        timeout = self.timeout_error()
        timeout.__cause__ = error
        return timeout

    # From RUNNING to ENDED.

    def record(self, step: StepWork, error: BaseException) -> None:
        """Ends the attempt, because this error has left the step without a stored outcome."""
        # The cause is already recorded, for example by a nested step.
        if isinstance(error, AttemptEnded) and self._errors:
            step.scope.end(self._errors[0])
            return

        if isinstance(error, Exception):
            reported = self.as_reported(error)
        else:
            reported = self.as_reported(self._interruption(step, error))
            self._interruptions.append(reported)
        self._end(step.scope, reported)

    def record_wrong_arguments(self, mistake: Exception) -> None:
        # After an earlier error, the arguments may only be wrong because of that error.
        if not self._errors:
            self._fatal_error = mistake
        self._end(self.calling_scope(), mistake)

    def refuse_missing_value(self, error: Exception) -> NoReturn:
        self._missing_values.append(error)
        self._end_caller(error)

    def note_mistake(self, mistake: Exception) -> None:
        """Makes the job dead, even if its handler catches the error."""
        self._fatal_error = self._fatal_error or mistake

    def refuse(self, message: str) -> NoReturn:
        """Ends the attempt and the job, because of a mistake in the handler."""
        self._end_job(InvalidError(message))

    def _end_job(self, mistake: Exception) -> NoReturn:
        self.note_mistake(mistake)
        self._end_caller(mistake)

    def _end_caller(self, error: Exception) -> NoReturn:
        self._end(self.calling_scope(), error)
        raise AttemptEnded(describe(error)) from error

    def _end(self, scope: WorkScope, cause: Exception) -> None:
        with self._mutex:
            self._errors.append(cause)
            scope.end(cause)
            if self._phase is Phase.RUNNING:
                self._phase = Phase.ENDED

    def _interruption(self, step: StepWork, cause: BaseException) -> Exception:
        kind = LostError if self.has_seen_stop else RuntimeError
        error = kind(f"{step} was interrupted by {describe(cause)}")
        error.__cause__ = cause
        return error

    # From RUNNING or ENDED to CLOSED.

    def check_awaited(self) -> None:
        """Raises if the handler has returned without the outcome of a step."""
        # The handler's result does not count anyway.
        if self._phase is Phase.ENDED or self._stop is Stop.SEEN:
            return

        with self._mutex:
            running = next(iter(self._running), None)
            if running is None:
                self._phase = Phase.CLOSED
        if running is not None:
            self.refuse(
                f"the handler returned while {running} was running, and may have "
                "acted on a guess: wait for every step, and put timeouts inside its work"
            )

        if self._failed_step is not None and not self._has_received_failure:
            self.refuse(
                f"the handler returned without the failure of {self._failed_step}, and may have "
                "acted on a guess: wait for every step, and put timeouts inside its work"
            )

        if unstarted := next(iter(self._unstarted.copy()), None):
            self.refuse_unawaited(unstarted)

    def try_close(self) -> bool:
        """Called after the handler, until it returns true: there is nothing left to wait for."""
        with self._mutex:
            self._handler_state = HandlerState.RETURNED
            has_steps = self._running or self._waiting
            if has_steps and not (self.is_interrupted or self.is_abandoned):
                return False

            self._phase = Phase.CLOSED
            return True

    # What is reported.

    @property
    def has_cause(self) -> bool:
        """Whether something has ended the attempt. This stays true after it has closed."""
        return bool(self._errors)

    @property
    def fatal_error(self) -> Optional[Exception]:
        """The handler's first mistake that no retry can cure. The job is dead."""
        return self._fatal_error

    def result_counts(self) -> bool:
        """Whether a handler that returns completes its job."""
        return not self._errors and self._fatal_error is None and not self._has_seen_stop

    def error_to_report(
        self, raised: Optional[Exception], only_waits: Callable[[Exception], object]
    ) -> Optional[Exception]:
        """Chooses between the errors of the steps and the one that the handler has `raised`."""
        if self._fatal_error is not None:
            return self._fatal_error

        # A failure outranks a wait, or it could repeat forever beside a step that snoozes.
        step_errors = [error for error in self._errors if not _is_among(error, self._interruptions)]
        for error in step_errors:
            if not only_waits(error):
                return error
        if step_errors:
            return step_errors[0]

        # Interruptions come next, because a task group cancels its steps when one of them fails.
        if raised is not None and self._uncaught_failure(raised):
            return raised
        return self._errors[0] if self._errors else raised

    def is_final(self, error: Exception) -> bool:
        """Whether no attempt can get past the error that this one reports."""
        if error is self._fatal_error:
            return True
        if _is_among(error, self._errors):
            return _is_among(error, self._missing_values)
        return isinstance(error, Reject) or self._uncaught_failure(error) is not None

    def may_start_cleanup(self, error: Exception) -> bool:
        """Only the handler's own `Reject` or an uncaught stored failure may. Any other final error
        is a mistake, whose job must stay retryable."""
        if self._fatal_error is not None or _is_among(error, self._errors):
            return False
        if any(_is_misuse(cause) for cause in with_causes(error)):
            return False
        if self._uncaught_failure(error) is not None:
            return True

        # The handler may have rejected a coroutine that it took for the step's value.
        has_forgotten_await = bool(self._unstarted) and not self._failures
        return isinstance(error, Reject) and not has_forgotten_await

    def _uncaught_failure(self, error: Exception) -> Optional[FailedError]:
        """The stored failure that the error is, wraps or groups. Its context does not count: an
        outage inside `except FailedError` deserves another attempt."""
        causes = list(with_causes(error, contexts=False))
        failures = [one for one in causes if isinstance(one, FailedError)]
        for failure in self._failures:
            if failure in failures:
                return failure

        # The failure of a `once` counts too, unless it has left the work around it unknown.
        with contextlib.suppress(Exception):  # A property may raise anything.
            if failures and not any(ended_other_work(one, 0) for one in causes):
                return failures[0]
        return None

    def hint(self, error: Exception, cleanup_queue: Optional[str]) -> str:
        """Advice for a job that has died of a step's stored failure. A plain retry would only meet
        that failure again."""
        gets_cleanup = cleanup_queue and self.may_start_cleanup(error)
        if cleanup_queue and not gets_cleanup and isinstance(error, Reject):
            return "; this follows an invalid or unawaited call, so the job gets no cleanup"

        failure = self._uncaught_failure(error)
        if failure is None or not (gets_cleanup or failure in self._failures):
            return ""

        # The text of a group or a wrapper may not mention the failure.
        cause = "" if str(failure) in message_of(error) else f"; {str(failure)[:200]}"
        if gets_cleanup:
            return f"{cause}; the job is final, and gets a cleanup in the queue `{cleanup_queue}`"
        if failure in self._acted_on:
            return (
                f"{cause}; later steps have acted on this failure, "
                "so enqueue a new job instead of retrying this one"
            )
        return (
            f"{cause}; to run the step again under a new effect key, use "
            f"`tenure once delete {shlex.quote(failure.key)}`, "
            f"and then `tenure job retry {self._job_id}`"
        )

    def note_reported(self) -> None:
        """A task that outlives the handler may serve other jobs, so it can make changes again."""
        self._scope.is_over = True


def _current_task() -> Optional[asyncio.Task[Any]]:
    return asyncio.current_task() if asyncio._get_running_loop() else None


def _is_misuse(error: BaseException) -> bool:
    """Whether this is an error of the client that only a fix of the program can cure."""
    if isinstance(error, RefusedError):
        return error.code in ("INVALID", "TOO_LARGE", "RESULT_NOT_RETAINED")
    return isinstance(error, InvalidError)


def _is_among(error: Exception, errors: List[Exception]) -> bool:
    """`in` would call the error's `__eq__`."""
    return any(error is one for one in errors)
