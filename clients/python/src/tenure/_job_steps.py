"""The steps of a job. A handler continues after a step only if its outcome is stored.

That outcome is a value or a declared failure. Any other error ends the attempt, because the handler
would otherwise act on a guess, and the next attempt might guess differently. Three things enforce
this, each for the handlers that get past the previous one:

- The step raises `AttemptEnded`, which `except Exception` does not catch.
- The client refuses further changes from the handler: see `_scope.py`.
- The worker reports the step's error, whatever the handler returns or raises.

A wait or a sleep is a step without work, whose outcome the server decides. If it has none yet, it
ends the attempt in the same way, and the worker suspends the job instead of reporting an error.
Either way, it lets the steps beside it finish first, so a race has one winner in all attempts.

If one of those steps has a stored failure, the handler gets that first, and may then *drop* the
wait: it cancels the wait, or ends without it. The attempt continues, because every attempt meets
the same failure.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import logging
import math
import shlex
import time
import traceback
from typing import (
    TYPE_CHECKING,
    Any,
    Callable,
    Coroutine,
    Dict,
    Generator,
    List,
    NoReturn,
    Optional,
    Sequence,
    Set,
    TypeVar,
    cast,
)

from ._causes import ended_other_work, readable, with_causes
from ._core import Json, named
from ._errors import (
    AttemptEnded,
    FailedError,
    FencedError,
    InvalidError,
    LostError,
    RefusedError,
    Reject,
    RetryableError,
    UnavailableError,
    UnknownError,
    describe,
    message_of,
    refused,
)
from ._failures import is_catch_all
from ._flows import Flow, Pause
from ._lease import Lease, now
from ._once import Once, Work, count_cancellations, run_once
from ._results import NO_VALUE, encode_exactly, json_or_text, lacks_value
from ._scope import WorkScope, current_work
from ._settle import Done
from ._threads import mutex

if TYPE_CHECKING:
    from ._running_job import Job

log = logging.getLogger("tenure")

F = TypeVar("F", bound=Callable[..., Any])

# How often a worker checks on steps that have outlived their handler.
POLL_PAUSE = 0.01
# How long a stored failure waits for other steps. They may be waiting for its caller.
HOLD_FAILURE_MAX = 30.0
# How many turns of the event loop a wait may need to start. Each task around it takes one.
START_TURNS_MAX = 10
# How many idle polls, about a second, a handler has to act on a stored failure before the pending
# wait beside it suspends the job. We cannot see whether the handler still awaits that wait.
FAILURE_POLLS = 100

# Called between the work of a step and its report. `tenure.testing` sets it during a test.
after_work: Optional[Callable[[StepWork], None]] = None


class Handover(Exception):
    """A stopping worker leaves the remaining steps to another one. This uses no attempt."""

    def __str__(self) -> str:
        return f"the worker is stopping, so another one runs the step `{self.args[0]}`"


class Suspension(Exception):
    """The job leaves its worker until a wait or a sleep has ended. This uses no attempt."""

    has_reached_handler = False
    """False if the handler had already ended, or has cancelled the wait."""

    def __str__(self) -> str:
        return f"the job is suspended until {self.args[0]} has ended"


class JobSteps:
    """The steps of one attempt. They may run in several threads or tasks."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self.errors: List[Exception] = []
        """The errors that have ended the attempt, oldest first."""
        self.fatal_error: Optional[Exception] = None
        """Set if the handler has left a step running, or has misplaced a wait. The job is dead."""

        self._unstarted: Dict[StepWork, Coroutine[Any, Any, Any]] = {}
        self._used: Set[str] = set()
        self._running: Dict[StepWork, Optional[asyncio.Task[Any]]] = {}
        self._waiting: Dict[StepWork, Optional[asyncio.Task[Any]]] = {}
        """The calls that wait for a handover, or for their turn. They are not in progress."""

        self._holds: List[Lease] = []
        self._failures: List[FailedError] = []
        self._handler_failure_count = 0
        """How many failures have reached the handler. A replay may skip those of nested steps."""
        self._acted_on: Set[FailedError] = set()
        """The failures after which the handler has called another step."""
        self._missing_values: List[Exception] = []
        self._interruptions: List[Exception] = []

        self._has_stored_outcome = False
        self._has_handler_ended = False
        self._is_closed = False
        self._mutex = mutex()

    def run(self, step: StepWork) -> Any:
        """Returns the step's value, or a coroutine in an async worker."""
        core = self._job._core
        step.scope = WorkScope(self._calling_scope())
        step.earlier_failure_count = self._handler_failure_count
        flow = self._run_wait(step) if isinstance(step, Wait) else self._run(step)
        if not self._job._is_async:
            return core.run(flow, step.kind)

        self._job._scope.before_async_call = self._await_cancellations
        coroutine = core.run_async(flow, step.kind)
        self._unstarted[step] = coroutine
        return WaitCoroutine(step, coroutine) if isinstance(step, Wait) else coroutine

    def _run(self, step: StepWork) -> Flow[Any]:
        """Runs or replays a step. Returns its stored value, or raises its stored failure. Any other
        error ends the attempt."""
        self._unstarted.pop(step, None)
        step.has_context = self._calling_scope() is current_work()

        try:
            yield from self._wait_for_handover(step)
            self._admit(step)
            yield from self._require_started_waits(step)

            # The caller may be a shared task, with the context of another job.
            with self._calling_scope().current():
                outcome = yield from run_once(self._job._core, step, until=0)

            self._has_stored_outcome = True
            if isinstance(outcome, FailedError):
                yield from self._hold_failure(step)
        except BaseException as error:
            yield from self._end_with(step, error)
            raise
        finally:
            self._running.pop(step, None)
            self._waiting.pop(step, None)

        if isinstance(outcome, FailedError):
            self._failures.append(outcome)
            if self._calling_scope() is self._job._scope.work:
                self._handler_failure_count += 1
            raise outcome
        if outcome._missing is not None:
            return Placeholder(step.name, lambda: self._miss_value(step))
        return outcome.result

    def _end_with(self, step: StepWork, error: BaseException) -> Flow[None]:
        """Ends the attempt, and raises `AttemptEnded` in place of an ordinary error."""
        step.end_attempt(error)
        if issubclass(type(error), (Exception, AttemptEnded)):
            yield from self.hold_error(error)
        if issubclass(type(error), Exception):
            step.scope.check_step()

    def hold_error(self, error: BaseException) -> Flow[None]:
        """Keeps an error that follows from a lost lease away from protected work."""
        job = self._job
        causes = [cause for one in (error, *self.errors) for cause in with_causes(readable(one))]
        is_lost = any(issubclass(type(cause), LostError) for cause in causes)
        if job._is_wanted() and (is_lost or job._scope.saw_cancellation):
            yield from job._in_progress.wait_for_protected(self._calling_scope())

    def _hold_failure(self, step: StepWork) -> Flow[None]:
        """Waits for the other steps. A task group would cancel them when it gets the failure, and
        so end every attempt before the handler could undo anything."""
        job = self._job
        if self._calling_scope() is not job._scope.work:
            return

        step.holds_failure = True
        deadline = now() + HOLD_FAILURE_MAX
        try:
            while not all(other.holds_failure for other in self._running.copy()):
                if job._lease.has_ended_locally():
                    # The other steps cannot be stored during an outage.
                    deadline = now() + HOLD_FAILURE_MAX
                if now() >= deadline or not job._is_wanted():
                    return
                yield Pause(POLL_PAUSE)
        except asyncio.CancelledError:
            # The outcome is known, so the program's own cancellation only ends the wait.
            if job._scope.saw_cancellation:
                raise

    def _calling_scope(self) -> WorkScope:
        """A thread that has lost the handler's context counts as the handler."""
        handler = self._job._scope.work
        current = current_work()
        return current if handler in current.enclosing() else handler

    def _admit(self, step: StepWork) -> None:
        """Registers the step as running, or raises if it may not begin."""
        job = self._job
        self._calling_scope().check_step()

        # The server checks the lease, which may have survived an outage.
        if not job._is_wanted() or job._scope.saw_cancellation:
            with self._calling_scope().current():
                job.check()

        with self._mutex:
            if self._is_closed:
                raise LostError(f"{step} cannot begin: its handler has ended")
            if step.name in self._used:
                raise InvalidError(f"{step} is used twice: give each {step.kind} its own name")
            if not isinstance(step, Wait):
                self._hand_over_if_due(step)

            self._used.add(step.name)
            self._acted_on.update(self._failures)
            self._running[step] = asyncio.current_task() if job._is_async else None

    def check_start(self, step: StepWork) -> None:
        self._job.check()
        self._hand_over_if_due(step)

    # Waits and sleeps.

    def _run_wait(self, wait: Wait) -> Flow[Any]:
        """Returns the stored outcome of a wait, or else ends the attempt."""
        self._unstarted.pop(wait, None)
        self._job._note_lock_blocks()
        try:
            self._calling_scope().check_step()
            self._refuse_if_nested(wait)
            # A hold may belong to other work, and end with it. `_suspend` checks again.
            if not self._is_busy():
                self._refuse_if_holding(wait)
            self._admit(wait)

            used_count = len(self._used)
            was_alone = self._is_alone(wait)
            outcome = yield from self._read_outcome(wait)

            if outcome["state"] == "pending":
                yield from self._suspend(wait)
            elif not (was_alone and self._is_alone(wait) and len(self._used) == used_count):
                wait.end_order = int(outcome["end_order"])
                yield from self._wait_for_turn(wait)
        except BaseException as error:
            if not (wait.is_left_behind or self._is_harmless_cancellation(wait, error)):
                yield from self._end_with(wait, error)
            raise
        finally:
            self._running.pop(wait, None)
            self._waiting.pop(wait, None)

        return json_or_text(outcome["value"]) if outcome["state"] == "received" else None

    def _is_alone(self, wait: Wait) -> bool:
        return not (self._other_work(wait) or self._waiting)

    def _may_drop(self, step: StepWork) -> bool:
        """Whether this is a wait, and a stored failure has reached the handler since it began."""
        return isinstance(step, Wait) and self._handler_failure_count > step.earlier_failure_count

    def _is_harmless_cancellation(self, wait: Wait, error: BaseException) -> bool:
        """Whether the program has cancelled a wait because of another stored outcome, as a task
        group does after a failure. Every attempt will do the same."""
        if not isinstance(error, asyncio.CancelledError) or self._job._scope.saw_cancellation:
            return False
        if self._may_drop(wait):
            return True
        return wait.end_order < math.inf and (bool(self._failures) or not self._is_busy())

    def _require_started_waits(self, step: StepWork) -> Flow[None]:
        """Keeps a step from running after a wait whose `await` was forgotten."""
        for wait, coroutine in self._unstarted.copy().items():
            if not isinstance(wait, Wait) or self._may_be_nested(step):
                continue

            for _ in range(START_TURNS_MAX):
                if inspect.getcoroutinestate(coroutine) != inspect.CORO_CREATED:
                    break
                yield Pause(0)
            else:
                self.refuse_unawaited(wait)

    def refuse_unawaited(self, wait: Wait) -> NoReturn:
        self._refuse(
            f"{wait} has not run: await it where its outcome is needed. "
            "A value that arrives earlier is kept"
        )

    def _refuse_if_nested(self, wait: Wait) -> None:
        """A suspension would interrupt the work around the wait."""
        if self._calling_scope() is not current_work():
            # Any running work may have started this thread, and must not act on the error.
            self._refuse(
                f"{wait} is in a thread without the handler's context, perhaps inside a step: "
                "move it out to the handler, or start the thread with contextvars.copy_context()",
                [work.scope for work in self._job._in_progress.all()],
            )

        if self._may_be_nested(wait):
            self._refuse(f"{wait} is inside a step or a `once`: move it out to the handler")

    def _refuse_if_holding(self, wait: Wait) -> None:
        if not all(hold.has_ended() for hold in self._holds):
            self._refuse(
                f"{wait} would cancel an unconfirmed hold: "
                "confirm the reservation first, or move the wait out of its block"
            )

    def _refuse(self, message: str, other_scopes: Sequence[WorkScope] = ()) -> NoReturn:
        """Makes the job dead, even if its handler catches the error."""
        self.fatal_error = InvalidError(message)
        for scope in other_scopes:
            scope.end(self.fatal_error)
        self.end_attempt(self.fatal_error)

    def _read_outcome(self, wait: Wait) -> Flow[Json]:
        """Counts as work in progress, so that an outage does not cancel the handler."""
        job = self._job
        job._in_progress.add(wait)
        try:
            outcome = yield from job._core.change("/v1/jobs:wait", wait.request)
            yield from job._revive()
            return outcome
        finally:
            job._in_progress.remove(wait)

    def _suspend(self, wait: Wait) -> Flow[None]:
        """Raises `Suspension` once the other work has ended, which a task group would cancel."""
        suspension = Suspension(str(wait))
        try:
            yield from self._wait_for_turn(wait)
        except asyncio.CancelledError:
            # The program has cancelled the wait, but must not continue without its outcome.
            if not (self._job._scope.saw_cancellation or self._may_drop(wait)):
                wait.end_attempt(suspension)
            raise

        if not self.errors:
            self._refuse_if_holding(wait)
        suspension.has_reached_handler = not self._has_handler_ended
        raise suspension

    def _wait_for_turn(self, wait: Wait) -> Flow[None]:
        """Waits for a pause in which nothing runs or begins, so that a chain of steps continues.
        Waits take their turns in the order in which they ended."""
        with self._mutex:
            self._waiting[wait] = self._running[wait]
            del self._running[wait]

        idle_polls = 0
        while idle_polls < self._idle_polls_needed(wait):
            was_busy = self._is_busy() or self._has_earlier_wait(wait)
            # The other work may be waiting for the caller. The job's time limit ends that deadlock.
            if was_busy and not self._job._is_wanted():
                self._job.check()

            used_count = len(self._used)
            yield Pause(POLL_PAUSE)
            self._drop_if_left_behind(wait)

            is_idle = not (was_busy or self._is_busy()) and len(self._used) == used_count
            idle_polls = idle_polls + 1 if is_idle else 0

    def _idle_polls_needed(self, wait: Wait) -> int:
        is_pending = wait.end_order == math.inf
        return FAILURE_POLLS if is_pending and self._may_drop(wait) and not self.errors else 1

    def _drop_if_left_behind(self, wait: Wait) -> None:
        """Ends the branch of the wait, but not the attempt. `CancelledError` would not do: a task
        group ignores it, and its branch would continue as if the wait had ended."""
        if self._has_handler_ended and self._may_drop(wait):
            wait.is_left_behind = True
            _silence_current_task()
            raise AttemptEnded(f"{wait} is dropped: its handler has ended")

    def _has_earlier_wait(self, wait: Wait) -> bool:
        """Names decide between waits that ended at the same moment."""
        waits = [other for other in self._waiting.copy() if isinstance(other, Wait)]
        ended = [other for other in waits if other.end_order < math.inf]
        return any((other.end_order, other.name) < (wait.end_order, wait.name) for other in ended)

    def _is_busy(self) -> bool:
        if self._running or self._job._in_progress.all():
            return True

        awaits_handover = any(not isinstance(step, Wait) for step in self._waiting.copy())
        is_confirming = any(hold.is_reporting and not hold.has_ended() for hold in self._holds)
        return awaits_handover or is_confirming

    def _suspension(self) -> Optional[Suspension]:
        return next((error for error in self.errors if isinstance(error, Suspension)), None)

    # Handing the job over.

    def add_hold(self, hold: Lease) -> None:
        with self._mutex:
            still_open = [other for other in self._holds if not other.has_ended()]
            self._holds = [*still_open, hold]

    def _is_handover_due(self) -> bool:
        """A handover restarts the handler, which a job with a single attempt does not allow. It
        would also cancel an unconfirmed hold, whose units may be paid for."""
        job = self._job
        if not (job._is_handover_due() and self._has_stored_outcome) or job.max_attempts == 1:
            return False
        return all(hold.has_ended() for hold in self._holds)

    def _other_work(self, step: StepWork) -> Set[Work]:
        return self._job._in_progress.all().union(self._running.copy()) - {step}

    def _hand_over_if_due(self, step: StepWork) -> None:
        if self._is_handover_due() and not self._other_work(step):
            raise Handover(step.name)

    def _wait_for_handover(self, step: StepWork) -> Flow[None]:
        """Lets the other work end first. Parallel chains of steps would otherwise never be idle."""
        if not self._is_handover_due() or self._may_be_nested(step):
            return
        self._calling_scope().check_step()

        job = self._job
        self._waiting[step] = asyncio.current_task() if job._is_async else None
        # The other work may be waiting for this step, and `stop()` never interrupts it.
        deadline = now() + job._grace
        try:
            while self._expects_handover() and self._other_work(step) and now() < deadline:
                yield Pause(POLL_PAUSE)
        except asyncio.CancelledError:
            # A task group does this if the last step has stored a failure.
            if self._expects_handover() and not (self.errors or self._other_work(step)):
                step.end_attempt(Handover(step.name))
            raise

    def _expects_handover(self) -> bool:
        job = self._job
        return self._is_handover_due() and job._is_wanted() and not job._scope.saw_cancellation

    def _may_be_nested(self, step: StepWork) -> bool:
        """Whether the step may be inside other running work, which it must not wait for."""
        if step.has_context:
            *works, _handler = self._calling_scope().enclosing()
            return not all(work.is_over for work in works)

        # Any running work may have started this thread. Only steps in other threads without the
        # context count as its siblings, as in `pool.map`.
        siblings = {other.scope for other in self._running.copy() if not other.has_context}
        return any(siblings.isdisjoint(work.scope.enclosing()) for work in self._other_work(step))

    # Ending the attempt.

    def record(self, step: StepWork, error: BaseException) -> None:
        """Ends the attempt because of an error of this step."""
        error = readable(error)
        if isinstance(error, (UnavailableError, UnknownError)):
            named(error, step.kind)
        if isinstance(error, RefusedError) and not step.has_begun:
            error = self._interpret_refusal(step, error)

        # A suspension refuses or cancels the calls beside it. They have not failed.
        suspension = error if isinstance(error, Suspension) else self._suspension()
        if suspension and not step.has_begun:
            _silence_current_task()
            if not isinstance(error, Exception):
                step.scope.end(suspension)
                return

        # The cause is already recorded, for example by a nested step.
        if isinstance(error, AttemptEnded) and self.errors:
            step.scope.end(self.errors[0])
            return

        if isinstance(error, Exception):
            reported = self._job._as_reported(error)
        else:
            reported = self._job._as_reported(self._interruption(step, error))
            self._interruptions.append(reported)
        self.errors.append(reported)
        step.scope.end(reported)

    async def _await_cancellations(self) -> None:
        """`task.cancel()` returns before its step notices. The handler must not undo that step in
        the meantime, so its next call waits here."""
        while any(_is_being_cancelled(*call) for call in (self._running | self._waiting).items()):
            await asyncio.sleep(POLL_PAUSE)

        # A step that is cancelled before its first line never notices.
        for step, coroutine in self._unstarted.copy().items():
            is_closed = inspect.getcoroutinestate(coroutine) == inspect.CORO_CLOSED
            if is_closed and not self._may_drop(step):
                step.end_attempt(asyncio.CancelledError())

    def _interpret_refusal(self, step: StepWork, error: RefusedError) -> Exception:
        """Applies the refusal of a begin to the job, and returns the error to report."""
        job = self._job
        if error.code in ("QUOTA", "RATE_LIMITED") or "undecided" in error.facts:
            # With this fact, the worker releases the job instead of using an attempt.
            error.facts = {**error.facts, "step": step.name}
        elif error.code == "CANCELLED":
            job._cancel_requested = True
            job._stop()
            return LostError(f"job {job.id} is cancelled")
        elif isinstance(error, FencedError):
            job._lease.end(str(error))
            return LostError(f"job {job.id} is lost: {error}")
        return error

    def _interruption(self, step: StepWork, cause: BaseException) -> Exception:
        kind = LostError if self._job._scope.saw_cancellation else RuntimeError
        error = kind(f"{step} was interrupted by {describe(cause)}")
        error.__cause__ = cause
        return error

    def _miss_value(self, step: StepWork) -> NoReturn:
        """Ends the attempt of a handler that has used the placeholder of a step's value."""
        reason = f", because {step.unstorable}" if step.unstorable else ""
        detail = (
            f"the step `{step.name}` is done, but its value was not stored{reason}: "
            "make the step return plain data; then supply the value with "
            f"`tenure job reconcile {self._job.id} --step {shlex.quote(step.name)} "
            f"complete --body VALUE`, and continue with `tenure job retry {self._job.id}`"
        )
        error = refused({"code": "RESULT_NOT_RETAINED", "detail": detail})
        self._missing_values.append(error)
        self.end_attempt(error)

    def end_attempt(self, error: Exception) -> NoReturn:
        """Ends the attempt from the calling code."""
        self.errors.append(error)
        self._calling_scope().end(error)
        raise AttemptEnded(describe(error)) from error

    # After the handler.

    def check_awaited(self) -> None:
        """Raises if the handler has returned without the outcome of a step."""
        # `asyncio.gather` raises the first error without waiting for the other steps.
        is_excused = self.errors or self._failures or self._job._scope.saw_cancellation
        waits = [step for step in self._waiting.copy() if isinstance(step, Wait)]
        running = next(iter([*self._running.copy(), *waits]), None)
        if running is not None and not is_excused:
            self._refuse(
                f"the handler returned while {running} was running, and may have "
                "acted on a guess: wait for every step, and put timeouts inside its work"
            )

        unstarted = next((one for one in self._unstarted.copy() if not self._may_drop(one)), None)
        if isinstance(unstarted, Wait) and not is_excused:
            self.refuse_unawaited(unstarted)
        if unstarted is not None:
            raise InvalidError(f"{unstarted} has not run: await it")

    def wait(self) -> None:
        """Waits until the running steps are stored, or the worker gives up the job."""
        while not self._try_close():
            time.sleep(POLL_PAUSE)

    async def wait_async(self) -> None:
        """Like `wait`. If the worker cancels the handler, its remaining steps are cancelled."""
        try:
            while not self._try_close():
                await asyncio.sleep(POLL_PAUSE)
        except asyncio.CancelledError:
            for task in filter(None, self._running.copy().values()):
                task.get_loop().call_soon_threadsafe(task.cancel)
            await self.wait_async()
            raise

    def _try_close(self) -> bool:
        """Refuses new steps if there is nothing left to wait for. Returns whether that is so."""
        is_given_up = self._job._is_interrupted or self._job._scope.is_abandoned
        with self._mutex:
            self._has_handler_ended = True
            self._is_closed = is_given_up or not (self._running or self._waiting)
            return self._is_closed

    def error_to_report(
        self, raised: Optional[Exception], only_waits: Callable[[Exception], object]
    ) -> Optional[Exception]:
        """Chooses between the errors of the steps and the one that the handler has `raised`."""
        if self.fatal_error is not None:
            return self.fatal_error

        # A failure outranks a wait, or it could repeat forever beside a step that snoozes.
        errors = [error for error in self.errors if not isinstance(error, Suspension)]
        step_errors = [error for error in errors if not _is_among(error, self._interruptions)]
        for error in step_errors:
            if not only_waits(error):
                return error
        if step_errors:
            return step_errors[0]

        # Interruptions come next, because a task group cancels its steps when one of them fails.
        if raised is not None and self.uncaught_failure(raised):
            return raised
        if errors:
            return errors[0]

        # A wait must not hide an error that the handler has raised without knowing of it.
        suspension = self._suspension()
        if suspension is None or raised is None:
            return suspension or raised
        is_cause = any(isinstance(cause, Suspension) for cause in with_causes(raised))
        return suspension if suspension.has_reached_handler or is_cause else raised

    def is_final(self, error: Exception) -> bool:
        """Whether no attempt can get past the error that this one reports."""
        if _is_among(error, self.errors):
            return error is self.fatal_error or _is_among(error, self._missing_values)
        return isinstance(error, Reject) or self.uncaught_failure(error) is not None

    def uncaught_failure(self, error: Exception) -> Optional[FailedError]:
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

    def hint(self, error: Exception) -> str:
        """Advice for a job that has died of a step's stored failure. A plain retry would only meet
        that failure again."""
        failure = self.uncaught_failure(error)
        if failure is None or failure not in self._failures:
            return ""

        # The text of a group or a wrapper may not mention the failure.
        cause = "" if str(failure) in message_of(error) else f"; {str(failure)[:200]}"
        if failure in self._acted_on:
            return (
                f"{cause}; later steps have acted on this failure, "
                "so enqueue a new job instead of retrying this one"
            )
        return (
            f"{cause}; to run the step again under a new effect key, use "
            f"`tenure once delete {shlex.quote(failure.key)}`, "
            f"and then `tenure job retry {self._job.id}`"
        )


def _is_being_cancelled(step: StepWork, task: Optional[asyncio.Task[Any]]) -> bool:
    """Whether a cancellation may be about to end the caller's scope. It may also be a timeout
    inside the work, which the work handles itself."""
    _, *around = step.scope.enclosing()
    if current_work() not in around or task is asyncio.current_task():
        return False
    return count_cancellations(task) > 0


def _silence_current_task() -> None:
    """Keeps asyncio from logging the error of a task that its handler will no longer await."""
    task = asyncio.current_task() if asyncio._get_running_loop() else None
    if task is not None:
        task.add_done_callback(lambda done: done.cancelled() or done.exception())


def _is_among(error: Exception, errors: List[Exception]) -> bool:
    """`in` would call the error's `__eq__`."""
    return any(error is one for one in errors)


def ends_attempt_if_misused(step: F) -> F:
    """Keeps a handler from taking a wrong argument of a step or wait for its outcome."""

    @functools.wraps(step)
    def checked(job: Job, *args: Any, **options: Any) -> Any:
        try:
            return step(job, *args, **options)
        except FailedError:
            raise
        except Exception as error:
            job._steps.end_attempt(error)

    return cast(F, checked)


class StepWork(Work):
    """How the work of a step differs from that of `once`."""

    kind = "step"

    def __init__(self, steps: JobSteps, name: str, *work: Any) -> None:
        super().__init__(*work)
        self.steps = steps
        self.name = name
        self.unstorable: Optional[str] = None
        """Why the value could not be stored, if this attempt has tried."""
        self.has_context = True
        """False if its caller has lost the handler's context."""
        self.holds_failure = False
        """Its failure is stored, and it only waits for other steps."""
        self.earlier_failure_count = 0
        """How many stored failures had reached the handler before this call."""

    def __str__(self) -> str:
        return f"the {self.kind} `{self.name}`"

    def declares(self, error: BaseException) -> bool:
        return issubclass(type(error), Reject) or super().declares(error)

    def check_start(self) -> None:
        self.steps.check_start(self)

    def after_call(self) -> None:
        if after_work is not None:
            after_work(self)

    def end_attempt(self, error: BaseException) -> None:
        if self.scope.error is None:
            self.steps.record(self, error)

    def log_undeclared(self, error: BaseException, doubt: Optional[str]) -> None:
        kind = type(error)
        if issubclass(kind, RetryableError) or not issubclass(kind, Exception):
            return

        if doubt:
            advice = f"fails_with cannot declare this error, because {doubt}"
        else:
            option = "a function that recognises it" if is_catch_all(kind) else kind.__name__
            advice = f"If it proves that the work has failed, declare it with fails_with={option}"
        message = "the step `%s` raised %s, so its outcome is unknown and the attempt ends. %s"
        log.warning(message, self.name, kind.__name__, advice)

    def encode(self, value: object) -> Json:
        stored, self.unstorable = encode_exactly(value)
        return stored

    def encode_decision(self, done: Done) -> Json:
        return self.encode(done.result) if done.has_result else NO_VALUE

    def replay(self, stored: Json) -> Once:
        if lacks_value(stored):
            return self.without_stored_value(None)
        return super().replay(stored)

    def without_stored_value(self, value: object) -> Once:
        return Once(missing=refused({"code": "RESULT_NOT_RETAINED"}))


class Wait(StepWork):
    """A wait or a sleep. It is tracked like a step whose work never begins."""

    def __init__(self, steps: JobSteps, kind: str, name: str, request: Json) -> None:
        super().__init__(steps, name, {"key": name}, lambda attempt: None, None, None)
        self.kind = kind
        self.request = {**request, "name": name, "sleep": kind == "sleep"}
        self.end_order = math.inf
        """Its position among the job's ended waits. A pending wait comes last."""
        self.is_left_behind = False
        """The handler has ended without it, after a stored failure."""


class WaitCoroutine(Coroutine[Any, Any, Any]):
    """A wait in an async worker. A plain coroutine would count as true in `if job.wait(...)`."""

    def __init__(self, wait: Wait, coroutine: Coroutine[Any, Any, Any]) -> None:
        self._wait = wait
        self._coroutine = coroutine

    def __bool__(self) -> NoReturn:
        self._wait.steps.refuse_unawaited(self._wait)

    def __await__(self) -> Generator[Any, None, Any]:
        return self._coroutine.__await__()

    def __getattr__(self, name: str) -> Any:
        # Task libraries and debuggers read attributes such as `cr_frame`.
        return getattr(self._coroutine, name)

    def send(self, value: Any) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()


class Placeholder:
    """What a step returns instead of a value that is not stored. Using it ends the attempt."""

    _on_use: Callable[[], NoReturn]

    def __init__(self, step: str, on_use: Callable[[], NoReturn]) -> None:
        vars(self).update(_step=step, _on_use=on_use)

    def __repr__(self) -> str:
        return f"<the value of the step `{self._step}`, which is not stored>"

    def __str__(self) -> str:
        return repr(self) if _is_logging() else self._use()

    def __format__(self, spec: str) -> str:
        return str(self)

    def __getattr__(self, name: str) -> Any:
        # Debuggers and error trackers probe objects for hooks such as `__sentry_repr__`.
        if name.startswith("_") and name.endswith("_"):
            raise AttributeError(name)
        self._use()

    def __deepcopy__(self, memo: object) -> Placeholder:
        return self

    def _use(self, *args: object, **options: object) -> NoReturn:
        if _is_logging():
            # As for `%d`. The logging module reports this error, and continues.
            raise TypeError(f"{self!r} can only be logged as text")
        self._on_use()


def _is_logging() -> bool:
    """Whether a log record is being formatted. The log level must not decide if a job is dead."""
    return any(
        frame.f_globals.get("__name__") in ("logging", "logging.handlers")
        and frame.f_code.co_name in ("getMessage", "format", "emit")
        for frame, _ in traceback.walk_stack(inspect.currentframe())
    )


# Python looks up operators on the class, without asking `__getattr__`.
_BINARY_OPERATORS = "add sub mul matmul truediv floordiv mod divmod pow lshift rshift and or xor"
_OTHER_OPERATORS = (
    "bool bytes int float complex index round trunc floor ceil neg pos abs invert hash "
    "eq ne lt le gt ge len iter next reversed contains getitem setitem delitem setattr delattr "
    "call enter exit aenter aexit aiter anext fspath reduce_ex"
)
for _name in _BINARY_OPERATORS.split():
    setattr(Placeholder, f"__{_name}__", Placeholder._use)
    setattr(Placeholder, f"__r{_name}__", Placeholder._use)
for _name in _OTHER_OPERATORS.split():
    setattr(Placeholder, f"__{_name}__", Placeholder._use)
