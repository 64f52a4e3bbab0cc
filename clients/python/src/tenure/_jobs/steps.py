"""The steps of a job. A handler continues after a step only if its outcome is stored.

That outcome is a value or a declared failure. Any other error ends the attempt, because the handler
would otherwise act on a guess, and the next attempt might guess differently. Three things enforce
this, each for the handlers that get past the previous one:

- The step raises `AttemptEnded`, which `except Exception` does not catch.
- The client refuses further changes from the handler: see `_once/scope.py`.
- The worker reports the step's error, whatever the handler returns or raises.

A wait or a sleep is a step without work, whose outcome the server decides. If it has none yet, it
ends the attempt in the same way, and the worker suspends the job instead of reporting an error.

This module makes the calls. `attempt.py` has the state, and decides.
"""

from __future__ import annotations

import functools
import inspect
import logging
import os
import traceback
import warnings
from collections.abc import Callable, Coroutine, Generator
from typing import (
    TYPE_CHECKING,
    Any,
    NoReturn,
    cast,
)

from .._once.foreign_errors import readable
from .._once.results import NO_VALUE, encode_exactly, json_or_text, lacks_value
from .._once.settle import Done
from .._once.work import Once, Work, run_once
from .._transport.clock import now
from .._transport.context import outside_of_work
from .._transport.core import Core, Json, named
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
    command_line,
    refused,
)
from .._transport.flows import Flow
from .attempt import Handover, JobAttempt, Suspension
from .parent_job import ParentJob, with_parent_job

if TYPE_CHECKING:
    from .cleanup import EndedJob
    from .job import Job

log = logging.getLogger("tenure")


# Called between the work of a step and its report. `tenure.testing` sets it during a test.
after_work: Callable[[StepWork], None] | None = None

# The queues and error types that `warn_of_repeat` has reported. Step names would have no bound.
_warned_failures: set[tuple[str, str]] = set()


class JobSteps:
    """Runs the steps of one attempt, and reports their events to it. It has no state."""

    def __init__(self, job: Job) -> None:
        self._job = job

    @property
    def attempt(self) -> JobAttempt:
        return self._job._attempt

    @property
    def job_label(self) -> str:
        return self._job._label

    @property
    def queue(self) -> str:
        return self._job.queue

    def run(self, step: StepWork) -> Any:
        """Returns the step's value, or a coroutine in an async worker."""
        core = self._job._core
        step.scope = self.attempt.new_step_scope()
        flow = self._run_wait(step) if isinstance(step, Wait) else self._run(step)
        if not self.attempt.is_async:
            return core.run(flow, step.kind)

        self.attempt.note_unstarted(step)
        return step.guard(core.run_async(flow, step.kind))

    def _run(self, step: StepWork) -> Flow[Any]:
        """Runs or replays a step. Returns its stored value, or raises its stored failure. Any other
        error ends the attempt."""
        attempt = self.attempt
        try:
            attempt.admit(step)
            if step.kind == "step" and (lock := attempt.take_new_lock()):
                step.body["under_lock"] = lock

            began = now()
            # The handler may have switched to another context, such as that of another job.
            with attempt.calling_scope().current():
                outcome = yield from step.run(self._job._core)
            if not step.is_step_change:
                attempt.note_stored(duration=now() - began)
        except BaseException as error:
            yield from self._end_with(step, error)
            raise
        finally:
            attempt.note_finished(step)

        if isinstance(outcome, FailedError):
            self.attempt.note_failure_raised(outcome)
            raise outcome
        if outcome._missing is not None:
            return Placeholder(step.name, lambda: self._miss_value(step))
        return outcome.result

    def _end_with(self, step: StepWork, error: BaseException) -> Flow[None]:
        """Ends the attempt, and raises `AttemptEnded` in place of an ordinary error."""
        step.end_attempt(error)
        if issubclass(type(error), AttemptEnded):
            yield from self._report_if_late(step)
        if issubclass(type(error), Exception):
            step.scope.check_step()

    # Waits and sleeps.

    def _run_wait(self, wait: Wait) -> Flow[Any]:
        """Returns the stored outcome of a wait, or else ends the attempt."""
        try:
            self.attempt.admit(wait)
            outcome = yield from self._read_outcome(wait)

            # Another branch may have made a mistake during the request.
            self.attempt.calling_scope().check_step()
            if outcome["state"] == "not-begun":
                self.attempt.refuse_wait_after_change(wait)
            if outcome["state"] == "pending":
                raise Suspension(str(wait))
        except BaseException as error:
            yield from self._end_with(wait, error)
            raise
        finally:
            self.attempt.note_finished(wait)

        return json_or_text(outcome["value"]) if outcome["state"] == "received" else None

    def _read_outcome(self, wait: Wait) -> Flow[Json]:
        request = wait.request
        if self.attempt.has_changed_outside_of_steps:
            request = {**request, "resume_only": True}
        return self.request(wait, self._job._core.change("/v1/jobs:wait", request))

    def request(self, step: StepWork, call: Flow[Json]) -> Flow[Json]:
        """Makes the call of a step without work. That counts as work in progress, so that an outage
        does not cancel the handler."""
        self.begin_work(step)
        try:
            reply = yield from call
            yield from self.revive()
            return reply
        finally:
            self.end_work(step)

    def _report_if_late(self, step: StepWork) -> Flow[None]:
        """Reports a branch that a success or a suspension has left behind."""
        mistake = self.attempt.late_call_error(step)
        if mistake is None:
            return

        log.error("%s of `%s`: %s", self._job._label, self._job.queue, mistake)
        with outside_of_work():
            yield from self._job._call_on_error(mistake, self._job)

    # The other calls of the handler: see `EnclosingJob`.

    def is_running(self) -> bool:
        return not self.attempt.has_exited

    def admit_once(self, work: Work) -> None:
        self.attempt.admit_once(work)

    def begin_work(self, work: Work) -> None:
        self.attempt.in_progress.add(work)

    def end_work(self, work: Work) -> None:
        self.attempt.in_progress.remove(work)
        self._job._cancel_if_idle()

    def revive(self) -> Flow[None]:
        return self._job._revive()

    def with_parent_job(self, path: str, body: Json) -> Json:
        parent = ParentJob(self._job.id, self.note_keyed_call, self.note_change)
        return with_parent_job(path, body, parent)

    def note_keyed_call(self, call: str) -> None:
        self.attempt.note_keyed_call(call)

    def note_change(self, change: str) -> None:
        self.attempt.note_change(change)

    def check_refusal(self, refusal: RefusedError) -> None:
        if refusal.code == "IN_FLIGHT" and "unreplayed" in refusal.facts:
            self.attempt.end_for_stop(refusal)

    def note_lock(self, is_released: Callable[[], bool], exclusive_name: str | None) -> None:
        self.attempt.note_lock(is_released, exclusive_name)

    def note_hold(self, has_ended: Callable[[], bool]) -> None:
        self.attempt.note_hold(has_ended)

    # Ending the attempt.

    def record(self, step: StepWork, error: BaseException) -> None:
        """Ends the attempt because of an error of this step."""
        error = readable(error)
        if isinstance(error, (UnavailableError, UnknownError)):
            named(error, step.kind)
        if isinstance(error, RefusedError) and not step.has_begun:
            error = self._interpret_refusal(step, error)

        if isinstance(error, Handover) and self.attempt.holds_lock():
            message = "%s of `%s` is handed over, so its lock is released between two steps: %s"
            log.warning(message, self._job._label, self._job.queue, error)

        self.attempt.record(step, error)

    def _interpret_refusal(self, step: StepWork, error: RefusedError) -> Exception:
        """Applies the refusal of a begin to the job, and returns the error to report."""
        job = self._job
        if error.code in ("IN_FLIGHT", "QUOTA", "RATE_LIMITED") or "undecided" in error.facts:
            # With this fact, the worker releases the job instead of using an attempt.
            error.facts = {**error.facts, "step": step.name}
        elif error.code in ("INVALID", "TOO_LARGE"):
            self.attempt.note_mistake(error)
        elif error.code == "CANCELLED":
            job._request_cancel()
            return LostError(f"{job._label} is cancelled")
        elif isinstance(error, FencedError):
            job._lease.end(str(error))
            return LostError(f"{job._label} is lost: {error}")
        return error

    def _miss_value(self, step: StepWork) -> NoReturn:
        """Ends the attempt of a handler that has used the placeholder of a step's value."""
        reason = f", because {step.unstorable}" if step.unstorable else ""
        id, namespace = self._job.id, self._job._core.namespace
        supply = command_line(namespace, "job reconcile", id, step=step.name)
        detail = (
            f"the step `{step.name}` is done, but its value was not stored{reason}: "
            "make the step return plain data; then supply the value with "
            f"`{supply} complete --body VALUE`, "
            f"and continue with `{command_line(namespace, 'job retry', id)}`"
        )
        error = refused({"code": "RESULT_NOT_RETAINED", "detail": detail})
        self.attempt.refuse_missing_value(error)


def ends_attempt_if_misused[F: Callable[..., Any]](step: F) -> F:
    """Keeps a handler from taking a wrong argument of a step or wait for its outcome."""

    @functools.wraps(step)
    def checked(job: Job | EndedJob, *args: Any, **options: Any) -> Any:
        try:
            return step(job, *args, **options)
        except FailedError:
            raise
        except Exception as error:
            job._steps.attempt.refuse_arguments(error)

    return cast(F, checked)


def check_name(name: object, kind: str) -> None:
    if not isinstance(name, str):
        raise InvalidError(f"the name of the {kind} is a {type(name).__name__}: use text")


class StepWork(Work):
    """How the work of a step differs from that of `once`."""

    kind = "step"
    needs_unique_name = True
    must_be_awaited_at_once = False
    """Whether an async handler could take the coroutine for the outcome, and continue."""
    is_step_change = False
    """Whether this is a call of `step_changes.py`, which has no outcome that a job builds on."""

    def __init__(self, steps: JobSteps, name: str, *work: Any) -> None:
        super().__init__(*work)
        self.steps = steps
        self.name = name
        self.label = f"the step `{name}` of {steps.job_label}"
        self.unstorable: str | None = None
        """Why the value could not be stored, if this attempt has tried."""

    def __str__(self) -> str:
        return f"the {self.kind} `{self.name}`"

    def run(self, core: Core) -> Flow[Once | FailedError]:
        return run_once(core, self, until=0)

    def guard(self, coroutine: Coroutine[Any, Any, Any]) -> Coroutine[Any, Any, Any]:
        """Returns what an async handler gets from its call."""
        return GuardedCoroutine(self, coroutine) if self.must_be_awaited_at_once else coroutine

    def declares(self, error: BaseException) -> bool:
        return issubclass(type(error), Reject) or super().declares(error)

    def check_start(self) -> None:
        self.steps.attempt.check_start(self)

    def after_call(self) -> None:
        if after_work is not None:
            after_work(self)

    def end_attempt(self, error: BaseException) -> None:
        if self.scope.error is None:
            self.steps.record(self, error)

    def log_undeclared(self, error: BaseException, doubt: str | None) -> None:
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

    def warn_of_repeat(self, error_type: str, doubt: str) -> None:
        failure = (self.steps.queue, error_type)
        if self.body["on_unknown"] != "RETRY" or failure in _warned_failures:
            return
        _warned_failures.add(failure)

        message = (
            "the failure of the step `%s` (%s) would not count after an unknown outcome, because "
            "%s: after a timeout or a 5xx, a job of `%s` would use up its attempts. Give the step "
            "a `settle` function instead of `retry`, or raise your own error for the provider's "
            "decline code outside of the `except` block, and declare it with `fails_with`"
        )
        details = (self.name, error_type, doubt, self.steps.queue)
        log.warning(message, *details)

        # pytest hides the log of a test that passes, but lists its warnings.
        if "PYTEST_CURRENT_TEST" in os.environ:
            warnings.warn(message % details, RuntimeWarning, stacklevel=1)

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

    is_wait = True
    must_be_awaited_at_once = True

    def __init__(self, steps: JobSteps, kind: str, name: str, request: Json) -> None:
        check_name(name, kind)
        super().__init__(steps, name, {"key": name}, lambda attempt: None, None, None)
        self.kind = kind
        self.request = {**request, "name": name, "sleep": kind == "sleep"}


class GuardedCoroutine(Coroutine[Any, Any, Any]):
    """Detects a forgotten `await`. A plain coroutine would count as true in `if job.wait(...)`."""

    def __init__(self, step: StepWork, coroutine: Coroutine[Any, Any, Any]) -> None:
        self._step = step
        self._coroutine = coroutine

    def _refuse(self) -> NoReturn:
        self._step.steps.attempt.refuse_unawaited(self._step)

    def __bool__(self) -> NoReturn:
        self._refuse()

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
