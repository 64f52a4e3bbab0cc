"""A job as its handler sees it.

Heartbeats renew the job's lease from the moment it is received. `Job.check` raises if the handler
must stop: the lease is lost, the job is cancelled or has timed out, or its worker has stopped.
"""

from __future__ import annotations

import contextlib
import functools
import json
from collections.abc import Awaitable, Callable, Coroutine
from datetime import datetime
from typing import (
    Any,
    Literal,
    NoReturn,
    TypedDict,
    Unpack,
    overload,
)

from .._leases import django_db
from .._leases.lease import Lease, WorkLease, keep_renewed, revive
from .._leases.session import TTL
from .._once.failures import FailsWith
from .._once.scope import WorkScope
from .._once.settle import SettleResult, UnknownAttempt
from .._once.work import Attempt, begin_body
from .._transport import traces
from .._transport.clock import Duration
from .._transport.context import BegunWork
from .._transport.core import Core, Json, read_payload
from .._transport.durations import milliseconds, seconds_of, unix_ms
from .._transport.errors import (
    LostError,
    TenureError,
    describe_job,
    message_of,
)
from .._transport.flows import Flow, Pause
from .._transport.threads import mutex
from .attempt import JobAttempt, StopReason
from .cleanup import EndedJob
from .handles import tick_of
from .overtime import Overtime
from .step_changes import Patch, Retirement
from .steps import JobSteps, StepWork, Wait, ends_attempt_if_misused

PROGRESS_BYTES_MAX = 16 << 10
PROGRESS_INTERVAL = 1.0

_HEARTBEAT = "/v1/queues:heartbeat"


class StepOptions(TypedDict, total=False):
    retry_for: Duration | None
    fails_with: FailsWith
    settle: Callable[[UnknownAttempt], SettleResult] | None
    ttl: Duration
    inserted: bool
    allow_transaction: bool


class Job:
    """A job that this worker has received."""

    def __init__(self, core: Core, job: Json, began: float, timeout: float) -> None:
        self.id: str = job["id"]
        self.key: str | None = job.get("key")
        """The idempotency key that the job was enqueued with, or `None`."""
        self.token = int(job["token"])
        """The fencing token, larger for each delivery. Have it checked where the job writes."""
        self.queue: str = job["queue"]
        self.payload = read_payload(job, "payload")
        self.attempt: int = job["attempt"]
        """1 for the first attempt."""
        self.max_attempts: int = job["max_attempts"]
        """The job is dead if the attempt with this number fails. Each attempt that completes a new
        step raises it, unless it is 1."""
        self.headers: dict[str, str] = job["headers"]
        self.last_error: str = job["last_error"]
        self.scheduled_at = tick_of(self.headers)
        """The time of its schedule's tick in UTC, however late the job runs, or else `None`."""

        self._core = core
        self._label = describe_job(self.id, self.key)
        self._effect_key: str = job["effect_key"]
        self._step_scope: str = job["step_scope"]
        self._trace_context = traces.carrier_of(job)

        self._lease: Lease = WorkLease(self._label, int(job["visibility_ms"]) / 1000, began)
        scope = WorkScope(job=self._steps)
        self._attempt: JobAttempt = JobAttempt(
            self.id, self._lease, scope, timeout, self.max_attempts
        )
        scope.begun = BegunWork(core, self._attempt.is_wanted)

        self.ended = EndedJob(self, job["ended"]) if job.get("ended") else None
        """If this job is a cleanup: the job that has ended badly. Cleanups are a preview."""
        self._cleanup_queue: str | None = job.get("cleanup_queue")
        group = job.get("group")
        self._overtime = Overtime(self._label, self.queue, group, timeout) if group else None

        # The worker sets these.
        self._latest_start: Callable[[], float] = lambda: began
        """Returns when the worker last started any handler."""
        self._stop: Callable[[], None] = lambda: None
        """Cancels the task of an async handler."""
        self._call_on_error: Callable[[Exception, Job], Flow[None]]
        self._span: traces.Span

        # What is on its way to the server.
        self._progress = Progress()
        self._result: Json = {}
        self._exits = False
        """The handler has called `sys.exit`."""
        self._has_succeeded = False
        """A handler in a thread has succeeded. If it is abandoned, that thread sends the ack."""
        self._needs_ack = False
        """An async handler has succeeded, and the background thread has not taken over its ack."""
        self._is_acknowledged = False
        """The background thread has delivered the ack."""

        core.background.renew(self._lease, self._send_heartbeats())

    @property
    def _steps(self) -> JobSteps:
        """A field would make each job a reference cycle, which is slow to collect."""
        return JobSteps(self)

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

    # The first overload catches work that returns `Any`, which Pyright would take for async work.

    @overload
    def step(
        self,
        name: str,
        work: Callable[[Attempt], NoReturn],
        *,
        on_unknown: Literal["ask", "retry", "skip"] = ...,
        **options: Unpack[StepOptions],
    ) -> Any: ...

    @overload
    def step[T](
        self,
        name: str,
        work: Callable[[Attempt], Awaitable[T]],
        *,
        on_unknown: Literal["ask", "retry"] = ...,
        **options: Unpack[StepOptions],
    ) -> Coroutine[Any, Any, T]: ...

    @overload
    def step[T](
        self,
        name: str,
        work: Callable[[Attempt], Awaitable[T]],
        *,
        on_unknown: Literal["skip"],
        **options: Unpack[StepOptions],
    ) -> Coroutine[Any, Any, T | None]: ...

    @overload
    def step[T](
        self,
        name: str,
        work: Callable[[Attempt], T],
        *,
        on_unknown: Literal["ask", "retry"] = ...,
        **options: Unpack[StepOptions],
    ) -> T: ...

    @overload
    def step[T](
        self,
        name: str,
        work: Callable[[Attempt], T],
        *,
        on_unknown: Literal["skip"],
        **options: Unpack[StepOptions],
    ) -> T | None: ...

    @ends_attempt_if_misused
    def step(
        self,
        name: str,
        work: Callable[[Attempt], object],
        *,
        on_unknown: Literal["ask", "retry", "skip"] = "ask",
        retry_for: Duration | None = None,
        fails_with: FailsWith = None,
        settle: Callable[[UnknownAttempt], SettleResult] | None = None,
        ttl: Duration = TTL,
        inserted: bool = False,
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
        again, for 23 hours or for `retry_for`, and then the job waits. `skip`: after a crash, the
        step returns `None`.
        inserted: a deployment has added this step before steps that running jobs may have done.
        Otherwise it looks like a renamed step, and those jobs stop. It also runs for jobs that have
        passed its place: to leave those out, use `patched`.
        retry_for, settle, ttl, allow_transaction: as in `once`.

        Steps run one at a time. Call this in the handler's own task or thread, and not inside a
        step, a `once` or a `settle` function, or the job is dead. So it is if a new step is the
        first under an exclusive lock that the handler has taken without `around_steps`.

        Every error but a stored failure ends the attempt with `AttemptEnded`. If the step runs
        elsewhere, needs a decision or meets a full server, the job waits without using an attempt.
        """
        body = begin_body(name + "@" + self.effect_key, ttl, on_unknown, retry_for, settle)
        body.update(scope=self._step_scope, job_id=self.id, job_token=self.token)
        if inserted:
            body["inserted"] = True
        if not allow_transaction:
            django_db.refuse_transaction("step", name, "it would stay done after a rollback")

        steps = self._steps
        return steps.run(StepWork(steps, name, body, work, settle, fails_with))

    @ends_attempt_if_misused
    def wait(self, name: str, timeout: Duration) -> Any:
        """Returns the value that `JobHandle.send` sends to this job under `name`, or `None` if the
        time runs out first. In an `AsyncWorker`, await it. Waits are a preview.

            payment = job.wait("paid", timeout=3600)

        Until then, the job is suspended: this raises `AttemptEnded`, and the handler later runs
        again from its start, without using an attempt. Code outside of steps is repeated.

        name: as for a step, and different from the names of all steps, waits and sleeps.
        timeout: seconds from the first call, up to ten years. 0 only looks for the value.

        A wait must stand alone, or the job is dead. Call it in the handler's own task or thread,
        while no step or `once` is running, and no lock or unconfirmed reservation is held. Before
        it, make every change that would repeat only inside a step, such as `once`, `enqueue`,
        `take`, `update`, a counter's `add` or a schedule's `run`. A `put` is harmless.

        Like a new step, a new wait stops a job whose handler has skipped what an earlier attempt
        has done: see `patched` and `retire`.
        """
        request = {**receipt(self), "timeout_ms": _wait_ms(timeout, "timeout")}
        return self._steps.run(Wait(self._steps, "wait", name, request))

    @ends_attempt_if_misused
    def sleep(self, name: str, duration: Duration) -> Any:
        """Suspends the job for `duration` seconds, up to ten years. A negative duration counts as
        0. The `name` and the rules are those of `wait`. In an `AsyncWorker`, await it.
        It is a preview."""
        request = {**receipt(self), "timeout_ms": _wait_ms(duration, "duration")}
        return self._steps.run(Wait(self._steps, "sleep", name, request))

    @ends_attempt_if_misused
    def sleep_until(self, name: str, when: datetime) -> Any:
        """Like `sleep`, but until `when`: a `datetime` with a time zone, up to ten years ahead. The
        job's first call with this `name` sets the time, and one in the past has elapsed at once."""
        request = {**receipt(self), "until_unix_ms": unix_ms(when, "when")}
        return self._steps.run(Wait(self._steps, "sleep", name, request))

    @ends_attempt_if_misused
    def patched(self, name: str) -> Any:
        """Returns `True` if this job takes the code that a deployment has added here, and `False`
        if it had already passed this place. In an `AsyncWorker`, await it.

            if job.patched("identity"):
                job.wait("identity", timeout=3600)

            job.step("pay" if job.patched("pay") else "charge", charge)

        name: names the change, like a step. The first decision for a name is stored, so every call
        and every attempt agree. A step or a wait may have the same name. It counts towards the
        job's 100 names.

        Like a step, it runs alone in the handler's own task or thread, and any error ends the
        attempt."""
        return self._steps.run(Patch(self._steps, receipt(self), name))

    @ends_attempt_if_misused
    def retire(self, *names: str) -> Any:
        """Declares that a deployment has removed the steps, waits or sleeps with these `names`, so
        that no job stops because its handler skips them. Call it in their place, and keep it until
        those jobs have ended. Their outcomes stay, and a cleanup still sees them.

        It runs like `patched`. In an `AsyncWorker`, await it."""
        return self._steps.run(Retirement(self._steps, receipt(self), names))

    def report_progress(self, text: str) -> None:
        """Shows the first 16 KiB of `text` in the job's status while this attempt runs. The newest
        report is sent in the background, at most once a second. This never blocks or raises, and
        needs no `await`."""
        self._progress.report(self, text)

    @property
    def cancel_requested(self) -> bool:
        """Whether someone has cancelled the job. That interrupts no running step or `once`, so
        long work can read this to end early."""
        return self._attempt.cancel_requested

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
        after the running step and `once` calls have ended: see `cancel_requested`."""
        self._attempt.check()

    def _request_cancel(self) -> None:
        self._attempt.ask_to_stop(StopReason.CANCEL_REQUESTED)
        self._cancel_if_idle()

    def _cancel_if_idle(self) -> None:
        if self._attempt.cancel_if_idle():
            self._stop()

    def _revive(self) -> Flow[None]:
        """Renews the lease at once if it has only ended on this worker's clock."""
        if self._lease.has_ended_locally() and self._attempt.is_wanted():
            yield from revive(
                self._core, self._lease, _HEARTBEAT, receipt(self), self._on_heartbeat
            )

    def _is_overdue(self) -> bool:
        return self._attempt.is_overdue(self._latest_start())

    def _abandon_overdue(self) -> None:
        """Stops the renewals of the handler's leases, and of the job unless it has overtime."""
        overtime = self._overtime
        if overtime is not None and self._attempt.has_started and not self._lease.has_ended():
            self._attempt.ask_to_stop(StopReason.ABANDONED)
            overtime.begin()
            if not overtime.is_spent():
                return
            overtime.give_up()

        self._attempt.abandon("it has timed out")

    def _running_overtime(self) -> Overtime | None:
        overtime = self._overtime
        is_over = self._attempt.has_exited or self._lease.has_ended()
        return overtime if overtime is not None and overtime.has_begun and not is_over else None

    def _send_heartbeats(self) -> Flow[None]:
        """Renews the lease until it ends, and then stops the handler."""
        heartbeat = functools.partial(self._core.renew, _HEARTBEAT, receipt(self))
        yield from keep_renewed(self._lease, heartbeat, self._on_heartbeat)
        self._stop()

    def _send_progress(self, text: str) -> Flow[None]:
        body = {**receipt(self), "progress": text}
        heartbeat, sent = yield from self._core.renew_now(_HEARTBEAT, body)
        self._lease.renewed(sent, self._on_heartbeat(heartbeat) / 1000)

    def _on_heartbeat(self, heartbeat: Json) -> int:
        """Acts on the response to a heartbeat. Returns the lease's new ttl in milliseconds."""
        if heartbeat["cancel_requested"]:
            self._request_cancel()
        if self._is_overdue() and not self._attempt.has_exited:
            # The worker cannot abandon a handler that blocks its event loop, so do it here.
            self._abandon_overdue()
        return int(heartbeat["remaining_ms"])

    def __repr__(self) -> str:
        key = f", key {self.key}" if self.key else ""
        return f"<Job {self.id} of {self.queue}{key}, attempt {self.attempt}>"


class Progress:
    """The newest progress report. The background thread sends it as an extra heartbeat, so no
    handler waits."""

    def __init__(self) -> None:
        self._newest = ""
        self._sent = ""
        self._is_sending = False
        self._mutex = mutex()

    def report(self, job: Job, text: str) -> None:
        encoded = message_of(text).encode(errors="replace")
        with self._mutex:
            self._newest = encoded[:PROGRESS_BYTES_MAX].decode(errors="ignore")
            if self._is_sending:
                return
            self._is_sending = True

        job._core.background.spawn(self._send(job))

    def _send(self, job: Job) -> Flow[None]:
        while not (job._attempt.has_exited or job._lease.has_ended()):
            with self._mutex:
                text = self._newest
                if text == self._sent:
                    self._is_sending = False
                    return

            with contextlib.suppress(TenureError):
                yield from job._send_progress(text)
                self._sent = text
            yield Pause(PROGRESS_INTERVAL)


def receipt(job: Job) -> Json:
    return {"id": job.id, "token": job.token}


def _wait_ms(duration: Duration, label: str) -> int:
    """A duration that is computed from a past deadline counts as 0."""
    return milliseconds(max(seconds_of(duration, label), 0), label)
