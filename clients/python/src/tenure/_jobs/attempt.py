"""One attempt at a job: what its handler may still do, and what is reported in the end.

The steps and the worker report events to a `JobAttempt`, and ask it for decisions. It does no I/O.

Steps and waits run one at a time, in the handler's own task or thread. The first one without a
stored outcome ends the attempt, as does a handover.

An ended attempt keeps its cause, which is reported whatever the handler returns. The handler's
scope refuses new steps and changes: see `_once/scope.py`. A mistake that no retry can cure also
makes the job dead.

At any time, the handler may be asked to stop. If it returns without having seen that, its job is
still done. A lost lease and the time limit need no event, because `check` reads the clock.

A suspension restarts the whole handler, so a wait must stand alone: nothing may run beside it, and
the handler may hold nothing that the restart would lose.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import math
import threading
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NoReturn

from .._leases.lease import Lease
from .._once.foreign_errors import ended_other_work, with_causes
from .._once.scope import WorkScope, current_work, end_work_outside_of_jobs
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
    command_line,
    describe,
    message_of,
)
from .._transport.threads import mutex
from .local_end import WorkInProgress

if TYPE_CHECKING:
    from .steps import StepWork

GRACE = 30.0
# How long a handler may take to end after its attempt has timed out, or its task was cancelled
# at the end of the grace period.
ABANDON_AFTER = 5.0
# How many steps an error lists by name.
LISTED_STEPS_MAX = 10

_ONE_AT_A_TIME = "steps and waits run one at a time"
_WORK_IN_PARALLEL = (
    "To work in parallel, enqueue a job for each item, "
    "or give each item its own `once` inside one step"
)
_WAIT_ALONE = (
    "a wait must stand alone, so finish the other work first, and then wait. "
    "A value that arrives early is kept"
)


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
    """The state of one attempt. Its `once` calls may run in several threads or tasks."""

    def __init__(
        self, job_id: str, lease: Lease, scope: WorkScope, timeout: float, max_attempts: int
    ) -> None:
        self._job_id = job_id
        self._lease = lease
        self._scope = scope
        self._timeout = timeout
        self._max_attempts = max_attempts
        self._mutex = mutex()

        # The handler's mistakes. The error that has ended the attempt is in its scope.
        self._missing_value: Exception | None = None
        self._fatal_error: Exception | None = None

        # What the worker reports. Once that is decided, no mistake can make the job dead.
        self._is_decided = False
        self._has_failed = False

        # The handler, and what can stop it.
        self._handler_state = HandlerState.QUEUED
        self._handler: object = None
        """The handler's own task or thread."""
        self._is_async = False
        self._stop_reasons: set[StopReason] = set()
        self._has_seen_stop = False
        self._grace = GracePeriod()
        self._deadline = now() + timeout

        # Its steps, waits and `once` calls.
        self._unstarted: list[StepWork] = []
        self._step: StepWork | None = None
        """The step or wait that is running."""
        self._in_progress = WorkInProgress()
        self._used: set[str] = set()

        # Their stored outcomes.
        self._has_stored_outcome = False
        self._longest_step = 0.0
        self._failures: list[FailedError] = []
        self._acted_on: set[FailedError] = set()
        """The failures after which the handler has called another step."""

        # What a cleanup has asked about its ended job.
        self._unasked_steps: list[str] = []
        self._missed_step: str | None = None
        """The first step that it has asked about, but that never began."""

        # What a restart of the handler would lose or repeat.
        self._holds: list[Callable[[], bool]] = []
        self._locks: list[Callable[[], bool]] = []
        self._new_locks: list[tuple[str, Callable[[], bool]]] = []
        """The exclusive locks under which the handler has not called a step yet."""
        self._keyed_call = ""
        """The last call outside of steps that only an expiring key keeps from repeating."""
        self._change = ""
        """The first change outside of steps that nothing keeps from repeating."""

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
        self._scope.leave_job()
        self._binding.__exit__()
        del self._binding  # It refers to this attempt.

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

    def _caller(self) -> object:
        return _current_task() if self._is_async else threading.current_thread()

    def new_step_scope(self) -> WorkScope:
        return WorkScope(self._scope)

    def calling_scope(self) -> WorkScope:
        """The innermost running work around the caller, or else the handler. A thread that has lost
        the handler's context counts as the handler."""
        handler = self._scope
        current = current_work()
        if current is handler or handler not in current.enclosing():
            return handler
        return next((scope for scope in current.enclosing() if not scope.is_over), handler)

    # Steps begin and finish.

    def note_unstarted(self, step: StepWork) -> None:
        """An async handler has called a step or wait, which runs only when it is awaited."""
        self._unstarted.append(step)

    def admit(self, step: StepWork) -> None:
        """Registers the step or wait as running, or raises if it may not begin."""
        if self._is_async:
            self._unstarted.remove(step)

        if self.has_exited:
            self._refuse_late_call(step)
        self._refuse_if_misplaced(step)
        self._scope.check_step()

        # The server checks the lease, which may have survived an outage.
        if self._has_seen_stop or self._stop_reasons or not self.is_wanted():
            self._check_before_step()

        if step.kind == "step":
            self._refuse_if_step_missed()

        if step.is_wait:
            self._refuse_unless_alone(step)
        elif not step.is_step_change:
            self._hand_over_if_due(step)
        self._refuse_if_after_unawaited(step)

        if step.needs_unique_name:
            if step.name in self._used:
                self.refuse(f"{step} is used twice: give each {step.kind} its own name")
            self._used.add(step.name)

        if not step.is_step_change:
            self._acted_on.update(self._failures)
        self._step = step

    def admit_once(self, work: Work) -> None:
        step = self._step
        if step is not None and step.is_wait:
            self.refuse(f"{step} runs beside {work}: {_WAIT_ALONE}")

    def check_start(self, step: StepWork) -> None:
        """Raises if the step's work must not start, although the server has granted it."""
        self._check_before_step()
        self._hand_over_if_due(step)

    @property
    def in_progress(self) -> WorkInProgress:
        return self._in_progress

    def note_stored(self, duration: float) -> None:
        """A step has a stored outcome, which it has produced or replayed."""
        self._longest_step = max(self._longest_step, duration)
        self._has_stored_outcome = True

    def note_finished(self, step: StepWork) -> None:
        if self._step is step:
            self._step = None

    def note_failure_raised(self, failure: FailedError) -> None:
        self._failures.append(failure)

    # Steps run one at a time.

    def _refuse_if_misplaced(self, step: StepWork) -> None:
        """Applies even to a lone step in another task, and to a step with a stored outcome, so that
        the handler's first test shows the mistake."""
        scope = self.calling_scope()
        if scope is not self._scope:
            works = (work for work in self._in_progress.all() if work.scope is scope)
            outer = next(works, "a `settle` function")
            self.refuse(
                f"{step} is inside {outer}: {_ONE_AT_A_TIME}, so move it out into the handler"
            )

        if self._caller() is not self._handler:
            branch = "task" if self._is_async else "thread"
            self._refuse_stray_call(
                f"{step} is outside of the handler's own {branch}: {_ONE_AT_A_TIME}, "
                f"so call it in the handler itself. {_WORK_IN_PARALLEL}"
            )

        # The running step has called this one in another context.
        if self._step is not None:
            self._refuse_stray_call(
                f"{step} is inside {self._step}: {_ONE_AT_A_TIME}, so move it out into the handler"
            )

    def _refuse_stray_call(self, message: str) -> NoReturn:
        """Unless it has the handler's own context, the call may come from any running work. That
        work must not act on the error."""
        mistake = InvalidError(message)
        if current_work() is not self._scope:
            for work in self._in_progress.all():
                work.scope.end(mistake)
        self._end_job(mistake)

    def _refuse_late_call(self, step: StepWork) -> NoReturn:
        # A new mistake must not change the report of a failure, which may be on its way.
        if self._has_failed:
            self._end_caller(self._late_mistake(step))
        self._end_job(self._late_mistake(step))

    def late_call_error(self, step: StepWork) -> InvalidError | None:
        """The error for a branch that a success or a suspension has left behind, if it is too late
        to make the job dead."""
        is_unreported = self._is_decided and not self._has_failed
        return self._late_mistake(step) if is_unreported else None

    def _late_mistake(self, step: StepWork) -> InvalidError:
        cause = self._scope.error
        if isinstance(cause, Suspension):
            event = f"its job was suspended for {cause.args[0]}"
        else:
            event = "its handler had ended"

        return InvalidError(
            f"{step} was called after {event}, and has not run: "
            f"{_ONE_AT_A_TIME}, so call it in the handler itself"
        )

    # A wait must stand alone.

    def _refuse_unless_alone(self, wait: StepWork) -> None:
        """Applies even if the value has arrived, so that the handler's first test shows it."""
        if other := next(iter(self._in_progress.all()), None):
            self.refuse(f"{wait} runs beside {other}: {_WAIT_ALONE}")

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

    def refuse_wait_after_change(self, wait: StepWork) -> NoReturn:
        """Only for a wait that has not begun. Ending a job that has slept would undo no repeat."""
        self.refuse(
            f"{wait} follows {self._change} outside of a step: the handler restarts after every "
            "wait, and would repeat the call. Move the call into a step"
        )

    def _refuse_if_after_unawaited(self, step: StepWork) -> None:
        """The `await` was forgotten, or the other call is about to start in another task."""
        for other in self._unstarted.copy():
            if other.must_be_awaited_at_once and not (other.is_wait and step.is_wait):
                hint = ". A value that arrives early is kept" if other.is_wait else ""
                self.refuse(
                    f"{other} has not run before {step}: {_ONE_AT_A_TIME}, so await it "
                    f"where its outcome is needed{hint}"
                )

    def refuse_unawaited(self, step: StepWork) -> NoReturn:
        self.refuse(f"{step} has not run: await it where its outcome is needed")

    # A cleanup that misses a step must ask about all the others.

    def note_ended_steps(self, names: Sequence[str]) -> None:
        """This is a cleanup, whose ended job has begun these steps."""
        self._unasked_steps = list(names)

    def note_asked(self, name: str, *, never_began: bool) -> None:
        if name in self._unasked_steps:
            self._unasked_steps.remove(name)
        if never_began and self._missed_step is None:
            self._missed_step = name

    def _refuse_if_step_missed(self) -> None:
        """A misspelt name looks like a step that never began. The real step is then left over."""
        missed = self._missed_step
        unasked = self._unasked_steps
        if missed is None or not unasked:
            return

        listed = ", ".join(f"`{name}`" for name in unasked[:LISTED_STEPS_MAX])
        if len(unasked) > LISTED_STEPS_MAX:
            listed += f" and {len(unasked) - LISTED_STEPS_MAX} more"
        self.refuse(
            f"the step `{missed}` never began, but the cleanup has not asked about {listed}, "
            f"which did. If `{missed}` is misspelt, correct it. "
            "Otherwise ask about each of those steps too, by its name, "
            "or pass those that need no undoing to `job.ended.ignore`"
        )

    # What a restart of the handler would lose or repeat.

    def note_keyed_call(self, call: str) -> None:
        if self._is_outside_of_steps():
            self._keyed_call = call

    def note_change(self, change: str) -> None:
        if self._is_outside_of_steps() and not self._change:
            self._change = change

    def _is_outside_of_steps(self) -> bool:
        """A step makes its own calls in the handler's scope, as when it stores a decision."""
        is_call_of_step = self._step is not None and self._caller() is self._handler
        return current_work() is self._scope and not is_call_of_step

    @property
    def has_changed_outside_of_steps(self) -> bool:
        return bool(self._change)

    def note_hold(self, has_ended: Callable[[], bool]) -> None:
        with self._mutex:
            still_open = [other for other in self._holds if not other()]
            self._holds = [*still_open, has_ended]

    def _has_open_hold(self) -> bool:
        return not all(has_ended() for has_ended in self._holds)

    def note_lock(self, is_released: Callable[[], bool], exclusive_name: str | None) -> None:
        with self._mutex:
            still_held = [other for other in self._locks if not other()]
            self._locks = [*still_held, is_released]

            self._new_locks = [(name, other) for name, other in self._new_locks if not other()]
            if exclusive_name is not None:
                self._new_locks.append((exclusive_name, is_released))

    def take_new_lock(self) -> str | None:
        """Names an exclusive lock if the step that begins now is the first under it. Refusing a
        later step would leave the work under the lock half done."""
        with self._mutex:
            locks, self._new_locks = self._new_locks, []
        return next((name for name, is_released in locks if not is_released()), None)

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
        """A handover would leave a running `once` behind."""
        if self._is_handover_due() and self._in_progress.all() <= {step}:
            raise Handover(step.name)

    # Asking the handler to stop. This takes no mutex: a forked child may call `check`, and another
    # thread may have held the mutex during the fork.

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

    # Ending the attempt.

    def record(self, step: StepWork, error: BaseException) -> None:
        """Ends the attempt, because this error has left the step without a stored outcome."""
        cause = self._scope.error
        if isinstance(error, AttemptEnded) and cause is not None:
            step.scope.end(cause)
        elif isinstance(error, Exception):
            step.scope.end(self.as_reported(error))
        else:
            step.scope.end(self.as_reported(self._interruption(step, error)))

    def end_for_stop(self, refusal: RefusedError) -> NoReturn:
        """Ends the attempt, because the server has stopped the job after a change of its steps."""
        self._end_caller(self.as_reported(refusal))

    def refuse_arguments(self, mistake: Exception) -> NoReturn:
        # After an earlier error, the arguments may only be wrong because of that error.
        if not self.has_cause:
            self.note_mistake(mistake)
        self._end_caller(mistake)

    def refuse_missing_value(self, error: Exception) -> NoReturn:
        self._missing_value = self._missing_value or error
        self._end_caller(error)

    def note_mistake(self, mistake: Exception) -> None:
        """Makes the job dead, even if its handler catches the error."""
        self._fatal_error = self._fatal_error or mistake

    def refuse(self, message: str) -> NoReturn:
        """Ends the attempt and the job, because of a mistake in the handler."""
        self._end_job(InvalidError(message))

    def _end_job(self, mistake: Exception) -> NoReturn:
        self.note_mistake(mistake)
        end_work_outside_of_jobs(mistake)
        self._end_caller(mistake)

    def _end_caller(self, error: Exception) -> NoReturn:
        self.calling_scope().end(error)
        raise AttemptEnded(describe(error)) from error

    def _interruption(self, step: StepWork, cause: BaseException) -> Exception:
        kind = LostError if self.has_seen_stop else RuntimeError
        error = kind(f"{step} was interrupted by {describe(cause)}")
        error.__cause__ = cause
        return error

    def check_return(self) -> None:
        """Raises if the handler has returned without awaiting a step, or has missed one."""
        if not self.result_counts():
            return

        # Without monkey-patching, a greenlet cannot be told from the handler's own thread.
        if self._step is not None:
            self.refuse(
                f"the handler returned while {self._step} was running: {_ONE_AT_A_TIME}, "
                "so call it in the handler itself"
            )
        if self._unstarted:
            self.refuse_unawaited(self._unstarted[0])
        self._refuse_if_step_missed()

    # What is reported.

    @property
    def has_cause(self) -> bool:
        """Whether something has ended the attempt."""
        return self._scope.error is not None

    @property
    def fatal_error(self) -> Exception | None:
        """The handler's first mistake that no retry can cure. The job is dead."""
        return self._fatal_error

    def result_counts(self) -> bool:
        """Whether a handler that returns completes its job."""
        return not self.has_cause and self._fatal_error is None and not self._has_seen_stop

    def error_to_report(self, raised: Exception | None) -> Exception | None:
        """Decides the report. The error that the handler has `raised` counts only if nothing has
        ended the attempt."""
        # This comes first, so that another thread's late step is either fatal, or reported.
        self._is_decided = True

        error = self._scope.error if self.has_cause else raised
        if self._fatal_error is not None:
            error = self._fatal_error

        self._has_failed = error is not None and not isinstance(error, Suspension)
        return error

    def is_final(self, error: Exception) -> bool:
        """Whether no attempt can get past the error that this one reports."""
        if error is self._fatal_error:
            return True
        if error is self._scope.error:
            return error is self._missing_value
        return isinstance(error, Reject) or self._uncaught_failure(error) is not None

    def may_start_cleanup(self, error: Exception) -> bool:
        """Only the handler's own `Reject` or an uncaught stored failure may. Any other final error
        is a mistake, whose job must stay retryable."""
        if self._fatal_error is not None or error is self._scope.error:
            return False
        if any(_is_misuse(cause) for cause in with_causes(error)):
            return False
        if self._uncaught_failure(error) is not None:
            return True

        # The handler may have rejected a coroutine that it took for the step's value.
        has_forgotten_await = bool(self._unstarted) and not self._failures
        return isinstance(error, Reject) and not has_forgotten_await

    def _uncaught_failure(self, error: Exception) -> FailedError | None:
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

    def hint(self, error: Exception, cleanup_queue: str | None, namespace: str) -> str:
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
            f"`{command_line(namespace, 'once delete', failure.key)}`, "
            f"and then `{command_line(namespace, 'job retry', self._job_id)}`"
        )

    def note_reported(self) -> None:
        """A task that outlives the handler may serve other jobs, so it can make changes again."""
        self._scope.is_over = True


def _current_task() -> asyncio.Task[Any] | None:
    return asyncio.current_task() if asyncio._get_running_loop() else None


def _is_misuse(error: BaseException) -> bool:
    """Whether this is an error of the client that only a fix of the program can cure."""
    if isinstance(error, RefusedError):
        return error.code in ("INVALID", "TOO_LARGE", "RESULT_NOT_RETAINED")
    return isinstance(error, InvalidError)
