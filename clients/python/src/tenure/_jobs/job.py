"""A job as its handler sees it.

Heartbeats renew the job's lease from the moment it is received. `Job.check` raises if the handler
must stop: the lease is lost, the job is cancelled or has timed out, or its worker has stopped.
"""

from __future__ import annotations

import json
from datetime import timedelta
from typing import (
    TYPE_CHECKING,
    Any,
    Awaitable,
    Callable,
    Coroutine,
    Dict,
    Literal,
    Optional,
    TypedDict,
    TypeVar,
    overload,
)

from .._leases import django_db
from .._leases.lease import WorkLease, keep_renewed, revive
from .._leases.session import TTL
from .._once.failures import FailsWith
from .._once.scope import WorkScope, current_work
from .._once.settle import SettleResult, UnknownAttempt
from .._once.work import Attempt, Work, begin_body
from .._transport import traces
from .._transport.clock import now
from .._transport.context import BegunWork, Binding, LeaseOwner
from .._transport.core import Core, Json, milliseconds, read_payload
from .._transport.errors import InvalidError, JobTimeoutError, LostError, Reject, RetryableError
from .._transport.flows import Flow
from .handles import tick_of
from .local_end import WorkInProgress
from .progress import Progress
from .steps import Handover, JobSteps, StepWork, Suspension, Wait, ends_attempt_if_misused

if TYPE_CHECKING:
    from typing_extensions import Unpack

T = TypeVar("T")

GRACE = 30.0
# How long a handler may take to end after its attempt has timed out, or its task was cancelled
# at the end of the grace period.
ABANDON_AFTER = 5.0

_HEARTBEAT = "/v1/queues:heartbeat"

# The errors that say how an attempt ends, even after its time limit or the worker's stop.
EXPLICIT_ERRORS = (RetryableError, Reject, JobTimeoutError, Handover, Suspension)


class StepOptions(TypedDict, total=False):
    fails_with: FailsWith
    settle: Optional[Callable[[UnknownAttempt], SettleResult]]
    ttl: float
    allow_transaction: bool


class HandlerScope(LeaseOwner):
    """One call of a job's handler."""

    has_exited = False
    is_abandoned = False

    def __init__(self, steps: JobSteps) -> None:
        self.saw_cancellation = False
        """It may have given up halfway, so returning does not complete its job."""
        self.work = WorkScope(job=steps)

    def __enter__(self) -> None:
        self._binding = Binding(work=self.work, owner=self)
        self._binding.__enter__()

    def __exit__(self, *error: object) -> None:
        self.has_exited = True
        self.work.begun = None
        self._binding.__exit__()

    def check_not_abandoned(self) -> None:
        if self.is_abandoned:
            self.saw_cancellation = True
            raise LostError("the worker has abandoned this handler")


class Job:
    """A job that this worker has received."""

    def __init__(self, core: Core, job: Json, began: float, timeout: float) -> None:
        self.id: str = job["id"]
        self.key: Optional[str] = job.get("key")
        """The idempotency key that the job was enqueued with, or `None`."""
        self.token = int(job["token"])
        """The fencing token, larger for each delivery. Have it checked where the job writes."""
        self.queue: str = job["queue"]
        self.payload = read_payload(job, "payload")
        self.attempt: int = job["attempt"]
        """1 for the first attempt."""
        self.max_attempts: int = job["max_attempts"]
        self.headers: Dict[str, str] = job["headers"]
        self.last_error: str = job["last_error"]
        self.scheduled_at = tick_of(self.headers)
        """The time of its schedule's tick in UTC, however late the job runs, or else `None`."""

        self._core = core
        self._effect_key: str = job["effect_key"]
        self._step_scope: str = job["step_scope"]
        self._trace_context = traces.carrier_of(job)

        # What can end the attempt early.
        self._timeout = timeout
        self._deadline = now() + timeout
        """Until the handler starts, this limits how long a blocked worker keeps the job."""
        self._latest_start: Callable[[], float] = lambda: began
        """Returns when the worker last started any handler."""
        self._lease = WorkLease(f"job {self.id}", int(job["visibility_ms"]) / 1000, began)
        self._cancel_requested = False
        """An operator or a program has cancelled the job."""
        self._is_cancelled = False
        """That request has taken effect, because no step or `once` was running."""
        self._is_interrupted = False
        """The worker has stopped, and no longer waits for the handler."""

        # The worker sets these when it starts the handler.
        self._stop: Callable[[], None] = lambda: None
        """Cancels the task of an async handler."""
        self._is_handover_due: Callable[[], bool] = lambda: False
        self._grace = GRACE
        self._grace_left: Callable[[], float]
        self._call_on_error: Callable[[Exception, Job], Flow[None]]
        self._span: traces.Span
        self._has_started = False
        self._is_async = False

        # The handler's progress.
        self._steps = JobSteps(self)
        self._scope = HandlerScope(self._steps)
        self._scope.work.begun = BegunWork(core, self._is_wanted)
        self._in_progress = WorkInProgress()
        self._progress = Progress(self)
        self._result: Json = {}
        self._exits = False
        """The handler has called `sys.exit`."""
        self._needs_ack = False
        """An async handler has succeeded, and the background thread has not taken over its ack."""
        self._is_acknowledged = False
        """The background thread has delivered the ack."""

        core.background.renew(self._lease, self._send_heartbeats())

    @property
    def effect_key(self) -> str:
        """Send this key to other systems as their idempotency key. It is the same for each attempt,
        even after a redrive or a restore. A later job that reuses this job's key gets it too."""
        return self._effect_key

    @property
    def text(self) -> str:
        """The payload, read as UTF-8."""
        return self.payload.decode()

    def json(self) -> Any:
        """The payload, read as JSON."""
        return json.loads(self.payload)

    @overload
    def step(
        self,
        name: str,
        work: Callable[[Attempt], Awaitable[T]],
        *,
        on_unknown: Literal["ask", "retry"] = ...,
        **options: Unpack[StepOptions],
    ) -> Coroutine[Any, Any, T]: ...

    @overload
    def step(
        self,
        name: str,
        work: Callable[[Attempt], Awaitable[T]],
        *,
        on_unknown: Literal["skip"],
        **options: Unpack[StepOptions],
    ) -> Coroutine[Any, Any, Optional[T]]: ...

    @overload
    def step(
        self,
        name: str,
        work: Callable[[Attempt], T],
        *,
        on_unknown: Literal["ask", "retry"] = ...,
        **options: Unpack[StepOptions],
    ) -> T: ...

    @overload
    def step(
        self,
        name: str,
        work: Callable[[Attempt], T],
        *,
        on_unknown: Literal["skip"],
        **options: Unpack[StepOptions],
    ) -> Optional[T]: ...

    @ends_attempt_if_misused
    def step(
        self,
        name: str,
        work: Callable[[Attempt], object],
        *,
        on_unknown: Literal["ask", "retry", "skip"] = "ask",
        fails_with: FailsWith = None,
        settle: Optional[Callable[[UnknownAttempt], SettleResult]] = None,
        ttl: float = TTL,
        allow_transaction: bool = False,
    ) -> Any:
        """Does `work` unless an earlier attempt of this job has, and returns its value in both
        cases. In an `AsyncWorker`, await it.

            receipt = job.step("charge", lambda step: charge(order, step.effect_key))

        name: 1 to 128 bytes, without a comma, and used once in an attempt. A job can have 100
        steps.
        work: gets an `Attempt`, and returns up to 256 KiB: bytes, or plain JSON types. A plain
        tuple comes back as a list, and an `OrderedDict` as a dict. For anything else, every attempt
        gets a placeholder, and using that makes the job dead.
        fails_with: the errors that prove a failure, as in `once`. `Reject` counts too. Every
        attempt then gets `FailedError`. If the handler does not catch it, the job is dead. After an
        unknown outcome, a `Reject` counts only if it wraps an error that `once` would believe.
        on_unknown: what the next attempt does after a crash, or an error other than these,
        `RetryableError` and `Snooze`. `ask`: the job waits for a decision. `retry`: the work runs
        again. `skip`: after a crash, the step returns `None`.
        settle, ttl, allow_transaction: as in `once`.

        Every error but a stored failure ends the attempt with `AttemptEnded`. If the step runs
        elsewhere, needs a decision or meets a full server, the job waits without using an attempt.
        """
        body = begin_body(name + "@" + self.effect_key, ttl, on_unknown, settle)
        body.update(scope=self._step_scope, job_id=self.id, job_token=self.token)
        if not allow_transaction:
            django_db.refuse_transaction("step", name, "it would stay done after a rollback")

        return self._steps.run(StepWork(self._steps, name, body, work, settle, fails_with))

    @ends_attempt_if_misused
    def wait(self, name: str, timeout: float) -> Any:
        """Returns the value that `JobHandle.send` sends to this job under `name`, or `None` if the
        time runs out first. In an `AsyncWorker`, await it.

            payment = job.wait("paid", timeout=3600)

        Until then, the job is suspended: this raises `AttemptEnded`, and the handler later runs
        again from its start, without using an attempt. Code outside of steps is repeated.

        name: as for a step, and different from the names of all steps, waits and sleeps.
        timeout: seconds from the first call, up to 366 days. 0 only looks for the value.

        A wait must stand alone, or the job is dead. Call it in the handler's own task or thread,
        while no step or `once` is running, and no lock or unconfirmed reservation is held. Before
        it, call `once`, and `enqueue`, `take` or `reserve` with a key, only inside steps.
        """
        request = {**receipt(self), "timeout_ms": _wait_ms(timeout, "timeout")}
        return self._steps.run(Wait(self._steps, "wait", name, request))

    @ends_attempt_if_misused
    def sleep(self, name: str, duration: float) -> Any:
        """Suspends the job for `duration` seconds, up to 366 days. A negative duration counts as 0.
        The `name` and the rules are those of `wait`. In an `AsyncWorker`, await it."""
        request = {**receipt(self), "timeout_ms": _wait_ms(duration, "duration")}
        return self._steps.run(Wait(self._steps, "sleep", name, request))

    def report_progress(self, text: str) -> None:
        """Shows the first 16 KiB of `text` in the job's status while this attempt runs. The newest
        report is sent in the background, at most once a second. This never blocks or raises, and
        needs no `await`."""
        self._progress.report(text)

    @property
    def cancel_requested(self) -> bool:
        """Whether someone has cancelled the job. That interrupts no running step or `once`, so
        long work can read this to end early."""
        return self._cancel_requested

    @property
    def cancelled(self) -> bool:
        """Whether `check()` would raise. Once this was read as true, returning from the handler
        no longer completes the job."""
        try:
            self.check()
        except LostError:
            return True
        return False

    def check(self) -> None:
        """Raises `LostError` if another worker may have the job, or if the job is cancelled. After
        the time limit, the error is a `JobTimeoutError`. Call it regularly during long work.
        Once it has raised, it keeps raising, and returning no longer completes the job.

        An outage does not make it raise inside a step or `once` that has neither `retry` nor
        `settle`, because no other worker can begin that work. A cancellation makes it raise only
        after the running steps and `once` calls have ended: see `cancel_requested`."""
        is_protected = self._is_caller_protected()
        try:
            if self._has_timed_out():
                raise self._timeout_error()
            self._lease.check(ignore_local_end=is_protected)
            if self._is_cancelled:
                raise LostError(f"job {self.id} is cancelled")
            if self._is_interrupted:
                raise LostError(f"job {self.id} is lost: the worker has stopped")
            if self._scope.saw_cancellation and not is_protected:
                raise LostError(f"job {self.id} was not renewed in time")
        except LostError:
            self._scope.saw_cancellation = True
            raise

    def _start(self) -> None:
        """Starts the time limit of the handler."""
        # The background thread may read both fields between these statements.
        self._deadline = now() + self._timeout
        self._has_started = True

    def _check_before_step(self) -> None:
        self.check()
        if self._cancel_requested:
            raise LostError(f"job {self.id} is cancelled")

    def _is_caller_protected(self) -> bool:
        caller = current_work()
        if caller.running_job() is self._steps:
            return caller.is_in_protected_work()

        # A thread without the handler's context may belong to any of its running work.
        return self._in_progress.is_all_protected()

    def _request_cancel(self) -> None:
        self._cancel_requested = True
        self._cancel_if_idle()

    def _end_work(self, work: Work) -> None:
        self._in_progress.remove(work)
        self._cancel_if_idle()

    def _cancel_if_idle(self) -> None:
        """Interrupting a step or `once` would leave its outcome unknown."""
        if self._cancel_requested and not (self._is_cancelled or self._in_progress.all()):
            self._is_cancelled = True
            self._stop()

    def _revive(self) -> Flow[None]:
        """Renews the lease at once if it has only ended on this worker's clock."""
        if self._is_wanted():
            yield from revive(
                self._core, self._lease, _HEARTBEAT, receipt(self), self._on_heartbeat
            )

    def _abandon(self, reason: str) -> None:
        """Stops renewing the job, and all leases of its handler."""
        self._scope.is_abandoned = True
        self._lease.end(reason)

    def _is_wanted(self) -> bool:
        """Whether the attempt may continue, at least once a server responds again."""
        is_stopped = self._is_cancelled or self._is_interrupted
        return not (is_stopped or self._has_timed_out() or self._lease.has_ended())

    def _has_timed_out(self) -> bool:
        return now() >= self._deadline

    def _is_overdue(self) -> bool:
        """Whether it is time to abandon the handler."""
        # Each of the handlers before this one may block the worker for a whole time limit.
        is_waiting = not self._has_started
        if is_waiting and now() < self._latest_start() + self._timeout + ABANDON_AFTER:
            return False
        return now() >= self._deadline + ABANDON_AFTER

    def _timeout_error(self) -> JobTimeoutError:
        return JobTimeoutError(f"the attempt timed out after {self._timeout:g} s")

    def _as_reported(self, error: Exception) -> Exception:
        """After the time limit, any error other than an explicit decision counts as the timeout."""
        if isinstance(error, EXPLICIT_ERRORS) or not self._has_timed_out():
            return error
        timeout = self._timeout_error()
        timeout.__cause__ = error
        return timeout

    def _send_heartbeats(self) -> Flow[None]:
        """Renews the lease until it ends, and then stops the handler."""
        yield from keep_renewed(
            self._core, self._lease, _HEARTBEAT, receipt(self), self._on_heartbeat
        )
        self._stop()

    def _send_progress(self, text: str) -> Flow[None]:
        body = {**receipt(self), "progress": text}
        heartbeat, sent = yield from self._core.renew_now(_HEARTBEAT, body)
        self._lease.renewed(sent, self._on_heartbeat(heartbeat) / 1000)

    def _on_heartbeat(self, heartbeat: Json) -> int:
        """Acts on the response to a heartbeat. Returns the lease's new ttl in milliseconds."""
        if heartbeat["cancel_requested"]:
            self._request_cancel()
        if self._is_overdue() and not self._scope.has_exited:
            # The worker cannot abandon a handler that blocks its event loop, so give up the job.
            self._abandon("it has timed out")
        return int(heartbeat["remaining_ms"])

    def __repr__(self) -> str:
        return f"<Job {self.id} of {self.queue}, attempt {self.attempt}>"


def receipt(job: Job) -> Json:
    return {"id": job.id, "token": job.token}


def _wait_ms(seconds: float, label: str) -> int:
    """A duration that is computed from a past deadline counts as 0."""
    if isinstance(seconds, timedelta):
        raise InvalidError(f"{label} must be a number of seconds: use `.total_seconds()`")
    return milliseconds(max(seconds, 0), label)
