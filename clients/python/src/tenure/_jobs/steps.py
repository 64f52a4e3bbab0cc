"""The steps of a job. A handler continues after a step only if its outcome is stored.

That outcome is a value or a declared failure. Any other error ends the attempt, because the handler
would otherwise act on a guess, and the next attempt might guess differently. Three things enforce
this, each for the handlers that get past the previous one:

- The step raises `AttemptEnded`, which `except Exception` does not catch.
- The client refuses further changes from the handler: see `_once/scope.py`.
- The worker reports the step's error, whatever the handler returns or raises.

A wait or a sleep is a step without work, whose outcome the server decides. If it has none yet, it
ends the attempt in the same way, and the worker suspends the job instead of reporting an error.
A suspension restarts the whole handler, so a wait must stand alone: nothing may run beside it, and
the handler may hold nothing that the restart would lose.

An error or a stored failure leaves its step only after the work beside it has ended, because a task
group would cancel that work. A mistake that no retry can cure makes the job dead.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import logging
import shlex
import threading
import time
import traceback
from typing import (
    TYPE_CHECKING,
    Any,
    Awaitable,
    Callable,
    Coroutine,
    Dict,
    Generator,
    List,
    NoReturn,
    Optional,
    Set,
    TypeVar,
    cast,
)

from .._once.foreign_errors import ended_other_work, readable, with_causes
from .._once.results import NO_VALUE, encode_exactly, json_or_text, lacks_value
from .._once.scope import WorkScope, current_work
from .._once.settle import Done
from .._once.work import Once, Work, count_cancellations, run_once
from .._transport.clock import now
from .._transport.context import outside_of_work
from .._transport.core import Json, named
from .._transport.errors import (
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
from .._transport.flows import Flow, Pause
from .._transport.threads import mutex
from .parent_job import ParentJob, with_parent_job

if TYPE_CHECKING:
    from .job import Job

log = logging.getLogger("tenure")

F = TypeVar("F", bound=Callable[..., Any])

# How often a worker checks on steps that have outlived their handler.
POLL_PAUSE = 0.01
# How long an error or a stored failure waits for other work, which may be waiting for its caller.
HOLD_ERROR_MAX = 30.0
# How long a stored failure allows for another branch to begin its next step.
STEP_GAP = 0.05

_FINISH_STEPS_FIRST = (
    "a wait must stand alone, so finish the steps first, and then wait. "
    "A value that arrives early is kept"
)
# Before Python 3.12, `wait_for` runs its argument in another task.
_USE_ASYNCIO_TIMEOUT = ". For a time limit, use `asyncio.timeout` in place of `asyncio.wait_for`"

# Called between the work of a step and its report. `tenure.testing` sets it during a test.
after_work: Optional[Callable[[StepWork], None]] = None


class Handover(Exception):
    """A stopping worker leaves the remaining steps to another one. This uses no attempt."""

    def __str__(self) -> str:
        remaining = f"the step `{self.args[0]}`" if self.args else "the job"
        return f"the worker is stopping, so another one runs {remaining}"


class Suspension(Exception):
    """The job leaves its worker until a wait or a sleep has ended. This uses no attempt."""

    def __str__(self) -> str:
        return f"the job is suspended until {self.args[0]} has ended"


class JobSteps:
    """The steps of one attempt. They may run in several threads or tasks."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self.errors: List[Exception] = []
        """The errors that have ended the attempt, oldest first."""
        self.fatal_error: Optional[Exception] = None
        """The handler's first mistake that no retry can cure. The job is dead."""
        self.keyed_call = ""
        """The last call outside of steps that only an expiring key keeps from repeating."""

        self._unstarted: Dict[StepWork, Coroutine[Any, Any, Any]] = {}
        self._used: Set[str] = set()
        self._running: Dict[Work, Optional[asyncio.Task[Any]]] = {}
        self._waiting: Dict[Work, Optional[asyncio.Task[Any]]] = {}
        """The calls that wait for a handover, or hold back an error. They are not in progress."""

        self._holds: List[Callable[[], bool]] = []
        self._locks: List[Callable[[], bool]] = []
        self._failures: List[FailedError] = []
        self._acted_on: Set[FailedError] = set()
        """The failures after which the handler has called another step."""
        self._failed_step: Optional[StepWork] = None
        """The last step with a stored failure, unless that is for the work around it."""
        self._has_received_failure = False
        self._missing_values: List[Exception] = []
        self._interruptions: List[Exception] = []

        self._handler: object = None
        """The handler's own task or thread."""
        self._longest_step = 0.0
        self._calls_begun = 0
        self._has_overlap = False
        """Two steps or `once` calls have run side by side."""
        self._has_stored_outcome = False
        self._has_handler_ended = False
        self._is_closed = False
        self._mutex = mutex()

    def enter_handler(self) -> None:
        """Called in the task or thread that is about to run the handler."""
        self._handler = self._caller()

    def _caller(self) -> object:
        return _current_task() if self._job._is_async else threading.current_thread()

    def run(self, step: StepWork) -> Any:
        """Returns the step's value, or a coroutine in an async worker."""
        core = self._job._core
        step.scope = WorkScope(self._calling_scope())
        step.is_from_handler = self._caller() is self._handler
        flow = self._run_wait(step) if isinstance(step, Wait) else self._run(step)
        if not self._job._is_async:
            return core.run(flow, step.kind)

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

            began = now()
            # The caller may be a shared task, with the context of another job.
            with self._calling_scope().current():
                outcome = yield from run_once(self._job._core, step, until=0)
            self._longest_step = max(self._longest_step, now() - began)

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
            raise outcome
        if outcome._missing is not None:
            return Placeholder(step.name, lambda: self._miss_value(step))
        return outcome.result

    def _end_with(self, step: StepWork, error: BaseException) -> Flow[None]:
        """Ends the attempt, and raises `AttemptEnded` in place of an ordinary error."""
        step.end_attempt(error)
        if issubclass(type(error), AttemptEnded):
            yield from self._report_if_late(step)
        if issubclass(type(error), (Exception, AttemptEnded)):
            yield from self._hold_error(step)
        if issubclass(type(error), Exception):
            step.scope.check_step()

    def hold_error_of_once(self, work: Work, error: BaseException) -> Flow[None]:
        """Holds back the error of a `once` if the attempt is ending. The handler may catch any
        other error, and continue."""
        is_lost = any(issubclass(type(cause), LostError) for cause in with_causes(error))
        if is_lost or self.errors or self._job._scope.saw_cancellation:
            yield from self._hold_error(work)

    def _hold_failure(self, step: StepWork) -> Flow[None]:
        """Holds back a stored failure, and notes whether it then reaches the handler."""
        if step.has_context and self._may_be_nested(step):
            return

        self._failed_step = step
        was_cancelled = yield from self._hold_error(step)

        # A handler that cancels a branch does not expect an outcome from it.
        if self._caller() is self._handler or not was_cancelled:
            self._has_received_failure = True

    def _hold_error(self, work: Work) -> Flow[bool]:
        """Waits for the other work. A task group would cancel it when it gets the error, and so
        leave its outcome unknown. Returns whether the program has cancelled the wait."""
        job = self._job
        if self._may_be_nested(work):
            return False

        # Errors do not wait for each other.
        with self._mutex:
            self._waiting[work] = self._running.pop(work, None)

        deadline = now() + HOLD_ERROR_MAX
        try:
            while job._is_wanted() and now() < deadline:
                if (yield from self._stays_idle(work)):
                    break
                yield Pause(POLL_PAUSE)
                if job._lease.has_ended_locally():
                    # The other work cannot be stored during an outage.
                    deadline = now() + HOLD_ERROR_MAX
        except asyncio.CancelledError:
            # The work has ended, so the program's own cancellation only ends the wait.
            if job._scope.saw_cancellation:
                raise
            return True
        finally:
            del self._waiting[work]
        return False

    def _stays_idle(self, work: Work) -> Flow[bool]:
        """Whether no other work is running, or about to begin. A stored failure lets the attempt
        continue, so another branch may be between two steps."""
        with self._mutex:
            begun_before = self._calls_begun
            if self._other_work(work):
                return False

        if self._has_overlap and not self.errors:
            yield Pause(STEP_GAP)
        return self._calls_begun == begun_before

    def note_begin(self, work: Work) -> None:
        self._calls_begun += 1
        if self._other_work(work) and not self._may_be_nested(work):
            self._has_overlap = True

    def _calling_scope(self) -> WorkScope:
        """A thread that has lost the handler's context counts as the handler."""
        handler = self._job._scope.work
        current = current_work()
        return current if handler in current.enclosing() else handler

    def _admit(self, step: StepWork) -> None:
        """Registers the step or wait as running, or raises if it may not begin."""
        job = self._job
        self._calling_scope().check_step()

        # The server checks the lease, which may have survived an outage.
        if not job._is_wanted() or job._scope.saw_cancellation or job.cancel_requested:
            with self._calling_scope().current():
                job._check_before_step()

        with self._mutex:
            if not isinstance(step, Wait):
                self._hand_over_if_due(step)
            if self._is_closed:
                raise LostError(f"{step} cannot begin: its handler has ended")

            if isinstance(step, Wait):
                self._refuse_if_misplaced(step)
            else:
                self.refuse_if_beside_wait(step)
                self._refuse_if_after_unawaited_wait(step)
            if step.name in self._used:
                self._refuse(f"{step} is used twice: give each {step.kind} its own name")

            self.note_begin(step)
            self._used.add(step.name)
            self._acted_on.update(self._failures)
            self._running[step] = asyncio.current_task() if job._is_async else None

    def check_start(self, step: StepWork) -> None:
        self._job._check_before_step()
        self._hand_over_if_due(step)

    # Waits and sleeps.

    def _run_wait(self, wait: Wait) -> Flow[Any]:
        """Returns the stored outcome of a wait, or else ends the attempt."""
        self._unstarted.pop(wait, None)
        wait.has_context = self._calling_scope() is current_work()

        try:
            self._admit(wait)
            outcome = yield from self._read_outcome(wait)

            # Another branch may have made a mistake during the request.
            self._calling_scope().check_step()
            if outcome["state"] == "pending":
                raise Suspension(str(wait))
        except BaseException as error:
            yield from self._end_with(wait, error)
            raise
        finally:
            self._running.pop(wait, None)

        return json_or_text(outcome["value"]) if outcome["state"] == "received" else None

    def _read_outcome(self, wait: Wait) -> Flow[Json]:
        """Counts as work in progress, so that an outage does not cancel the handler."""
        job = self._job
        job._in_progress.add(wait)
        try:
            outcome = yield from job._core.change("/v1/jobs:wait", wait.request)
            yield from job._revive()
            return outcome
        finally:
            job._end_work(wait)

    def _refuse_if_misplaced(self, wait: Wait) -> None:
        """Applies even if the value has arrived, so that the handler's first test shows it."""
        if self._may_be_nested(wait):
            self._refuse_nested(wait)

        if other := next(iter(self._other_work(wait)), None):
            self._refuse(f"{wait} runs beside {other}: {_FINISH_STEPS_FIRST}")

        if self._caller() is not self._handler or not wait.has_context:
            branch = "task" if self._job._is_async else "thread"
            hint = _USE_ASYNCIO_TIMEOUT if self._job._is_async else ""
            self._refuse(
                f"{wait} is outside of the handler's own {branch}: a wait must stand alone, so "
                "call it directly in the handler, after its steps. "
                f"For an independent timer, enqueue another job{hint}"
            )

        if self._holds_lock():
            self._refuse(
                f"{wait} begins while the handler holds a lock, which a suspension would release: "
                "release the lock first. To keep other jobs out, give them the same `group`"
            )

        if self._has_open_hold():
            self._refuse(
                f"{wait} would cancel an unconfirmed hold: "
                "confirm the reservation first, or move the wait out of its block"
            )

        if self.keyed_call:
            self._refuse(
                f"{wait} follows {self.keyed_call} outside of a step: the key can expire during "
                "the wait, and the restarted handler would repeat the call. "
                "Move the call into a step"
            )

    def _refuse_nested(self, wait: Wait) -> NoReturn:
        """A suspension would interrupt the work around the wait."""
        if wait.has_context:
            self._refuse(f"{wait} is inside a step or a `once`: move it out to the handler")

        # Any running work may have started this thread, and must not act on the error.
        mistake = InvalidError(
            f"{wait} is outside of the handler's own thread, perhaps inside a step: "
            "a wait must stand alone, so move it out to the handler"
        )
        for work in self._job._in_progress.all():
            work.scope.end(mistake)
        self._end_job(mistake)

    def refuse_if_beside_wait(self, work: Work) -> None:
        for other in self._running.copy():
            if isinstance(other, Wait):
                self._refuse(f"{other} runs beside {work}: {_FINISH_STEPS_FIRST}")

    def _refuse_if_after_unawaited_wait(self, step: StepWork) -> None:
        """The `await` was forgotten, or the wait is about to start in another task."""
        for other in self._unstarted.copy():
            if isinstance(other, Wait):
                self._refuse(
                    f"{other} has not run before {step}: a wait must stand alone, so await it "
                    "where its outcome is needed. A value that arrives early is kept"
                )

    def refuse_unawaited(self, step: StepWork) -> NoReturn:
        self._refuse(f"{step} has not run: await it where its outcome is needed")

    def _report_if_late(self, step: StepWork) -> Flow[None]:
        """Reports a branch that a suspension has left behind. The handler's own `finally` blocks
        may call steps too, which is not a mistake."""
        cause = self._job._scope.work.error
        is_in_handler = step.is_from_handler and not self._has_handler_ended
        if is_in_handler or not isinstance(cause, Suspension):
            return

        mistake = InvalidError(
            f"{step} was called after its job was suspended for {cause.args[0]}, and has not run: "
            f"{_FINISH_STEPS_FIRST}"
        )
        log.error("job %s of `%s`: %s", self._job.id, self._job.queue, mistake)
        with outside_of_work():
            yield from self._job._call_on_error(mistake, self._job)

    # The other calls of the handler: see `EnclosingJob`.

    def is_running(self) -> bool:
        return not self._job._scope.has_exited

    def admit_once(self, work: Work) -> None:
        self.refuse_if_beside_wait(work)
        self.note_begin(work)

    def begin_work(self, work: Work) -> None:
        self._job._in_progress.add(work)

    def end_work(self, work: Work) -> None:
        self._job._end_work(work)

    def revive(self) -> Flow[None]:
        return self._job._revive()

    def with_parent_job(self, path: str, body: Json) -> Json:
        return with_parent_job(path, body, ParentJob(self._job.id, self.note_keyed_call))

    def note_keyed_call(self, call: str) -> None:
        is_outside_of_steps = current_work() is self._job._scope.work
        if is_outside_of_steps:
            self.keyed_call = call

    def before_async_call(self) -> Optional[Awaitable[None]]:
        has_steps = self._unstarted or self._running or self._waiting
        return self._await_cancellations() if has_steps and self._job._is_async else None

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

    def _holds_lock(self) -> bool:
        """A lost lock counts too, so that a mistake does not depend on the timing."""
        return not all(is_released() for is_released in self._locks)

    # Handing the job over.

    def _is_handover_due(self) -> bool:
        """A handover restarts the handler, which a job with a single attempt does not allow. It
        would also cancel an unconfirmed hold, whose units may be paid for. A lock is kept for as
        long as another step is likely to fit into the grace period."""
        job = self._job
        if not (job._is_handover_due() and self._has_stored_outcome) or job.max_attempts == 1:
            return False
        if self._holds_lock() and job._grace_left() > self._longest_step:
            return False
        return not self._has_open_hold()

    def _other_work(self, work: Work) -> Set[Work]:
        return self._job._in_progress.all().union(self._running.copy()) - {work}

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

    def _may_be_nested(self, work: Work) -> bool:
        """Whether the work may be inside other running work, which it must not wait for."""
        if work.has_context:
            *scopes, _handler = self._calling_scope().enclosing()
            return not all(scope.is_over for scope in scopes)

        # Any running work may have started this thread. Only steps in other threads without the
        # context count as its siblings, as in `pool.map`.
        siblings = {other.scope for other in self._running.copy() if not other.has_context}
        return any(siblings.isdisjoint(other.scope.enclosing()) for other in self._other_work(work))

    # Ending the attempt.

    def record(self, step: StepWork, error: BaseException) -> None:
        """Ends the attempt because of an error of this step."""
        error = readable(error)
        if isinstance(error, (UnavailableError, UnknownError)):
            named(error, step.kind)
        if isinstance(error, RefusedError) and not step.has_begun:
            error = self._interpret_refusal(step, error)

        if isinstance(error, Handover) and self._holds_lock():
            message = "job %s of `%s` is handed over, so its lock is released between two steps: %s"
            log.warning(message, self._job.id, self._job.queue, error)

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
            if inspect.getcoroutinestate(coroutine) == inspect.CORO_CLOSED:
                step.end_attempt(asyncio.CancelledError())

    def _interpret_refusal(self, step: StepWork, error: RefusedError) -> Exception:
        """Applies the refusal of a begin to the job, and returns the error to report."""
        job = self._job
        if error.code in ("QUOTA", "RATE_LIMITED") or "undecided" in error.facts:
            # With this fact, the worker releases the job instead of using an attempt.
            error.facts = {**error.facts, "step": step.name}
        elif error.code in ("INVALID", "TOO_LARGE"):
            self.fatal_error = self.fatal_error or error
        elif error.code == "CANCELLED":
            job._request_cancel()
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

    def _refuse(self, message: str) -> NoReturn:
        self._end_job(InvalidError(message))

    def _end_job(self, mistake: Exception) -> NoReturn:
        """Makes the job dead, even if its handler catches the error."""
        self.fatal_error = self.fatal_error or mistake
        self.end_attempt(mistake)

    def refuse_arguments(self, mistake: Exception) -> Any:
        """Like `run`, for a call whose arguments are wrong. The attempt ends at once, but the
        caller gets the error only after the other work has ended."""
        call = Work({"key": ""}, lambda attempt: None, None, None)
        call.has_context = self._calling_scope() is current_work()

        # After an earlier error, the arguments may only be wrong because of that error.
        if not self.errors:
            self.fatal_error = mistake
        self.errors.append(mistake)
        self._calling_scope().end(mistake)

        def refuse() -> Flow[None]:
            yield from self._hold_error(call)
            raise AttemptEnded(describe(mistake)) from mistake

        core = self._job._core
        return core.run_async(refuse()) if self._job._is_async else core.run(refuse())

    # After the handler.

    def check_awaited(self) -> None:
        """Raises if the handler has returned without the outcome of a step."""
        # The attempt has already ended, so the handler's result does not count.
        if self.errors or self._job._scope.saw_cancellation:
            return

        with self._mutex:
            running = next(iter(self._running), None)
            self._is_closed = running is None
        if running is not None:
            self._refuse(
                f"the handler returned while {running} was running, and may have "
                "acted on a guess: wait for every step, and put timeouts inside its work"
            )

        if self._failed_step is not None and not self._has_received_failure:
            self._refuse(
                f"the handler returned without the failure of {self._failed_step}, and may have "
                "acted on a guess: wait for every step, and put timeouts inside its work"
            )

        if unstarted := next(iter(self._unstarted.copy()), None):
            self.refuse_unawaited(unstarted)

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
            is_finished = is_given_up or not (self._running or self._waiting)
            self._is_closed |= is_finished
            return is_finished

    def error_to_report(
        self, raised: Optional[Exception], only_waits: Callable[[Exception], object]
    ) -> Optional[Exception]:
        """Chooses between the errors of the steps and the one that the handler has `raised`."""
        if self.fatal_error is not None:
            return self.fatal_error

        # A failure outranks a wait, or it could repeat forever beside a step that snoozes.
        step_errors = [error for error in self.errors if not _is_among(error, self._interruptions)]
        for error in step_errors:
            if not only_waits(error):
                return error
        if step_errors:
            return step_errors[0]

        # Interruptions come next, because a task group cancels its steps when one of them fails.
        if raised is not None and self.uncaught_failure(raised):
            return raised
        return self.errors[0] if self.errors else raised

    def is_final(self, error: Exception) -> bool:
        """Whether no attempt can get past the error that this one reports."""
        if error is self.fatal_error:
            return True
        if _is_among(error, self.errors):
            return _is_among(error, self._missing_values)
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


def _is_being_cancelled(work: Work, task: Optional[asyncio.Task[Any]]) -> bool:
    """Whether a cancellation may be about to end the caller's scope. It may also be a timeout
    inside the work, which the work handles itself."""
    _, *around = work.scope.enclosing()
    if current_work() not in around or task is asyncio.current_task():
        return False
    return count_cancellations(task) > 0


def _current_task() -> Optional[asyncio.Task[Any]]:
    return asyncio.current_task() if asyncio._get_running_loop() else None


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
            return job._steps.refuse_arguments(error)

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
        self.is_from_handler = False
        """The handler's own task or thread has made the call."""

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
            advice = (
                "if this error proves that the work has failed, raise an error type of your own "
                "for that case, and declare it with `fails_with`"
            )
        message = "the step `%s` raised %s, so its outcome is unknown and the attempt ends; %s"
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
        if not isinstance(name, str):
            raise InvalidError(f"the name of the {kind} is a {type(name).__name__}: use text")

        super().__init__(steps, name, {"key": name}, lambda attempt: None, None, None)
        self.kind = kind
        self.request = {**request, "name": name, "sleep": kind == "sleep"}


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
