"""Workers, which run the jobs of a queue.

A worker receives jobs, extends the visibility of each job while its handler runs, and reports the
outcome until a server has received it. An ack is sent together with the next receive call, and
alone if that call fails. Failed handlers and outages are logged to the logger `tenure`.

A worker that is stopped takes no new jobs. After half its grace period, it hands jobs over between
two steps, so that the end of that period does not interrupt one. An interrupted handler uses an
attempt, because it may have done anything.

Each loop numbers its receive calls, and names the last one that had a response. The server takes
back the jobs that it gave to the calls in between, so a lost response costs no attempt.

Each attempt has a time limit. When it passes, the handler is cancelled, and the heartbeats continue
for a few seconds while it ends. Python cannot kill a thread or a task, so a handler that keeps
running is abandoned: the attempt fails, and the worker takes the next job. A handler that returns
late still completes its job, unless it has seen its cancellation.

A job can run twice: a worker may die after the work, or be frozen while another one takes over.
Put each effect into a step, which is a `once` that belongs to the job: see `_job_steps.py`. A job
whose step runs elsewhere or needs a decision is released, and wakes when that step ends.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import itertools
import json
import logging
import math
import os
import secrets
import sys
import threading
import traceback
from typing import (
    TYPE_CHECKING,
    Any,
    Awaitable,
    Callable,
    Coroutine,
    Dict,
    List,
    Literal,
    Mapping,
    NoReturn,
    Optional,
    Sequence,
    Set,
    Tuple,
    TypedDict,
    TypeVar,
    Union,
    overload,
)

from . import _databases, _sigterm, _traces
from ._causes import readable, with_causes
from ._core import Core, Json, milliseconds, named, read_payload
from ._dns import LOOKUP_WAIT_MAX, wait_for_any
from ._errors import (
    AttemptEnded,
    InvalidError,
    JobTimeoutError,
    LimitError,
    LostError,
    RefusedError,
    Reject,
    RetryableError,
    Snooze,
    StoreUnavailableError,
    TenureError,
    UnavailableError,
    UnknownError,
    describe,
    log_error,
)
from ._failures import FailsWith
from ._flows import Do, Flow, HasCore, Pause, has_run
from ._http import retire_connections
from ._job_results import encode_result
from ._job_steps import Handover, JobSteps, StepWork, ends_attempt_if_misused
from ._lease import WorkLease, now
from ._local_end import POLL_PAUSE, WorkInProgress
from ._once import Attempt, begin_body
from ._outages import BegunWork, outside_of_work
from ._retries import PAUSE_MIN
from ._scope import HandlerScope, current_work
from ._session import TTL, process
from ._settle import SettleResult, UnknownAttempt

if TYPE_CHECKING:
    from typing_extensions import Unpack

log = logging.getLogger("tenure")

T = TypeVar("T")

# How long one call waits for a job.
RECEIVE_WAIT = 5.0
# When a receive call is given up. This bounds the delay that a frozen member can cause.
RECEIVE_TIMEOUT = 8.0
# After two timeouts in a row, the cluster may only be slow. A call then gets this long, plus the
# client's timeout.
SLOW_RECEIVE_TIMEOUT = 10.0
PAUSE_MAX = 1.0
RETRY_PAUSE = 0.3
GRACE = 30.0
JOB_TIMEOUT = 1800.0
# How long a handler may take to end after its attempt has timed out, or its task was cancelled
# at the end of the grace period.
ABANDON_AFTER = 5.0
# With this many abandoned threads, a worker stops, because only a restart frees what they hold.
ABANDONED_MAX = 100
# How long a worker that is stopped waits for its open receive calls, or a tenth of the client's
# timeout if that is longer.
STOP_TIMEOUT = 0.5
# How long handler threads may still report their outcome after the grace period.
REPORT_TIMEOUT = 0.5
# How often `run` checks on its loops, before and after `stop`.
RUNNING_POLL = 0.2
STOPPING_POLL = 0.02
REASON_BYTES_MAX = 1000

_ACK = "/v1/queues:ack"
_HEARTBEAT = "/v1/queues:heartbeat"
_NACK = "/v1/queues:nack"
_RELEASE = "/v1/queues:release"
_CANCEL_WAIT = "/v1/queues:cancel-wait"


# The errors that say how an attempt ends, even after its time limit or the worker's stop.
_EXPLICIT = (RetryableError, Reject, JobTimeoutError, Handover)
# The errors that end the program instead of an attempt.
_EXITS = (SystemExit, KeyboardInterrupt, GeneratorExit)


class _Abandoned(BaseException):
    """Ends the thread of an abandoned handler. Another thread has taken over its job and slot."""


class StepOptions(TypedDict, total=False):
    fails_with: FailsWith
    settle: Optional[Callable[[UnknownAttempt], SettleResult]]
    ttl: float
    allow_transaction: bool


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

        self._core = core
        self._effect_key: str = job["effect_key"]
        self._step_scope: str = job["step_scope"]
        self._trace_context = _traces.carrier_of(job)

        # What can end the attempt early.
        self._timeout = timeout
        self._deadline = now() + timeout
        self._lease = WorkLease(f"job {self.id}", int(job["visibility_ms"]) / 1000, began)
        self._cancel_requested = False
        """An operator or a program has cancelled the job."""
        self._is_interrupted = False
        """The worker has stopped, and no longer waits for the handler."""

        # The worker sets these when it starts the handler.
        self._stop: Callable[[], None] = lambda: None
        """Cancels the task of an async handler."""
        self._is_handover_due: Callable[[], bool] = lambda: False
        self._grace = GRACE
        self._span: _traces.Span
        self._has_started = False
        self._is_async = False

        # The handler's progress.
        self._scope = HandlerScope(self)
        self._scope.work.begun = BegunWork(core, self._is_wanted)
        self._steps = JobSteps(self)
        self._in_progress = WorkInProgress()
        self._result: Json = {}
        self._exits = False
        """The handler has called `sys.exit`."""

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
        fails_with: the errors that prove a failure, as in `once`. `Reject` always counts. Every
        attempt then gets `FailedError`. If the handler does not catch it, the job is dead.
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
            _databases.refuse_transaction("step", name, "it would stay done after a rollback")

        return self._steps.run(StepWork(self._steps, name, body, work, settle, fails_with))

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
        `settle`, because no other worker can begin that work."""
        is_protected = self._is_caller_protected()
        try:
            if self._has_timed_out():
                raise self._timeout_error()
            self._lease.check(ignore_local_end=is_protected)
            if self._cancel_requested:
                raise LostError(f"job {self.id} is cancelled")
            if self._is_interrupted:
                raise LostError(f"job {self.id} is lost: the worker has stopped")
            if self._scope.saw_cancellation and not is_protected:
                raise LostError(f"job {self.id} was not renewed in time")
        except LostError:
            self._scope.saw_cancellation = True
            raise

    def _is_caller_protected(self) -> bool:
        caller = current_work()
        if caller.running_job() is self:
            return caller.is_in_protected_work()

        # A thread without the handler's context may belong to any of its running work.
        return self._in_progress.is_all_protected()

    def _revive(self) -> Flow[None]:
        """Renews the lease at once if it has only ended on this worker's clock."""
        if self._is_wanted():
            yield from self._core.revive(
                self._lease, _HEARTBEAT, _receipt(self), self._on_heartbeat
            )

    def _abandon(self, reason: str) -> None:
        """Stops renewing the job, and all leases of its handler."""
        self._scope.is_abandoned = True
        self._lease.end(reason)

    def _is_wanted(self) -> bool:
        """Whether the attempt may continue, at least once a server responds again."""
        is_stopped = self._cancel_requested or self._is_interrupted
        return not (is_stopped or self._has_timed_out() or self._lease.has_ended())

    def _has_timed_out(self) -> bool:
        return now() >= self._deadline

    def _is_overdue(self) -> bool:
        """Whether it is time to abandon the handler."""
        return now() >= self._deadline + ABANDON_AFTER

    def _timeout_error(self) -> JobTimeoutError:
        return JobTimeoutError(f"the attempt timed out after {self._timeout:g} s")

    def _as_reported(self, error: Exception) -> Exception:
        """After the time limit, any error other than an explicit decision counts as the timeout."""
        if isinstance(error, _EXPLICIT) or not self._has_timed_out():
            return error
        timeout = self._timeout_error()
        timeout.__cause__ = error
        return timeout

    def _send_heartbeats(self) -> Flow[None]:
        """Renews the lease until it ends, and then stops the handler."""
        yield from self._core.keep(self._lease, _HEARTBEAT, _receipt(self), self._on_heartbeat)
        self._stop()

    def _on_heartbeat(self, heartbeat: Json) -> int:
        """Acts on the response to a heartbeat. Returns the lease's new ttl in milliseconds."""
        if heartbeat["cancel_requested"] and not self._cancel_requested:
            self._cancel_requested = True
            self._stop()
        if self._is_overdue() and not self._scope.has_ended:
            # The worker cannot abandon a handler that blocks its event loop, so give up the job.
            self._abandon("it has timed out")
        return int(heartbeat["remaining_ms"])

    def __repr__(self) -> str:
        return f"<Job {self.id} of {self.queue}, attempt {self.attempt}>"


Handler = Callable[[Job], object]
ErrorHook = Callable[[Exception, Job], object]


class Receiver:
    """The receive calls of one loop of a worker."""

    def __init__(self) -> None:
        self.id = secrets.token_hex(8)
        self.worker = process()
        self.sequence = self.last_received = 0
        self.member = 0
        """The member that got the last call."""
        self.timeouts = 0
        """How many calls in a row have timed out."""

    def next_call(self) -> Json:
        self.sequence += 1
        return {"receiver": self.id, "sequence": self.sequence, "last_received": self.last_received}


class WorkerBase(HasCore):
    """The code that both workers share."""

    def __init__(
        self,
        core: Core,
        queue: Union[str, Sequence[str], Mapping[str, Handler]],
        handler: Optional[Handler],
        concurrency: int = 1,
        visibility: Optional[float] = None,
        job_timeout: Optional[float] = JOB_TIMEOUT,
        grace: float = GRACE,
        on_error: Optional[ErrorHook] = None,
    ) -> None:
        if concurrency < 1:
            raise InvalidError(f"concurrency is {concurrency}: it must be at least 1")
        self._job_timeout = math.inf if job_timeout is None else job_timeout
        if not (isinstance(self._job_timeout, (int, float)) and self._job_timeout > 0):
            raise InvalidError(
                f"job_timeout is {job_timeout!r}: use seconds greater than 0, or None"
            )

        # `run` chooses the core and keeps it, so a test's worker never gets real jobs.
        self._core = self._client_core = core
        self._handlers = _handlers(queue, handler)
        self._queues = list(self._handlers)
        self._name = ", ".join(self._queues)
        self._concurrency = concurrency
        self._grace = grace
        self._on_error = on_error
        self._receive_options: Json = {}
        if visibility is not None:
            self._receive_options["visibility_ms"] = milliseconds(visibility, "visibility")

        self._turns = itertools.count()
        self._receivers: Dict[str, Receiver] = {}
        self._waiting: Set[str] = set()
        """The ids of the receivers that have an open call."""
        self._running: Set[Job] = set()
        """Jobs whose handler is running."""
        self._unreported: Dict[Job, Tuple[str, Json]] = {}
        """The outcomes that no server has received yet."""
        self._has_dropped_result = False

        self._stopping = False
        self._stopped_at = math.inf
        self._quiet_since = 0.0
        """When the worker was stopped, or last had a new outcome to report."""
        self._checking_connection = threading.Lock()

    def stop(self) -> None:
        """Takes no new jobs. `run` returns when the running jobs have ended, or were handed over
        between two steps after half of `grace`. During an outage, it keeps reporting their outcomes
        until `grace` is over. Any thread may call this."""
        self._mark_stopping()
        for receiver in list(self._waiting):
            self._core.background.spawn(self._cancel_wait(receiver))

    def _mark_stopping(self) -> None:
        if not self._stopping:
            self._stopped_at = self._quiet_since = now()
            self._stopping = True

    def _is_handover_due(self) -> bool:
        return now() >= self._stopped_at + self._grace / 2

    def _cancel_wait(self, receiver: str) -> Flow[None]:
        """Cancels an open receive call. That call may not have reached the server yet, so the
        cancellation is repeated until the call has ended."""
        while receiver in self._waiting:
            with contextlib.suppress(TenureError):
                yield from self._core.read(_CANCEL_WAIT, {"receiver": receiver})
            yield Pause(RETRY_PAUSE)

    def _loop(self) -> Flow[None]:
        """Receives and runs one job after another, until the worker stops."""
        receiver = Receiver()
        self._core.background.spawn(self._check_connection())
        self._receivers[receiver.id] = receiver

        finished: Optional[Job] = None  # Its ack goes with the next receive call.
        pause = PAUSE_MIN
        was_login_refused = False
        try:
            while finished or not self._stopping:
                try:
                    job = yield from self._next(receiver, finished)
                except (UnavailableError, UnknownError, LimitError, StoreUnavailableError):
                    self._core.background.spawn(self._check_connection())
                    # A call that has timed out has already waited long enough.
                    if not receiver.timeouts:
                        yield Pause(pause)
                        pause = min(pause * 2, PAUSE_MAX)
                    continue
                except RefusedError as error:
                    # Enabling access control ends an open receive, even if it has a valid login.
                    if error.code != "UNAUTHENTICATED" or was_login_refused:
                        raise
                    was_login_refused = True
                    continue

                pause = PAUSE_MIN
                was_login_refused = False
                is_done = False
                if job:
                    is_done = yield from self._process(job)
                finished = job if is_done else None
        finally:
            self._end_receiver(receiver.id)

    def _end_receiver(self, id: str) -> None:
        """Asks the server to take back any job whose response a stopped loop has not received."""
        core = self._core
        receiver = self._receivers.pop(id, None)
        if receiver is None or receiver.last_received == receiver.sequence:
            return

        # The call is still open although it was cancelled, so its member may be frozen.
        if id in self._waiting:
            core.avoid(receiver.member)
            retire_connections(core.members[receiver.member])

        body = receiver.next_call()

        def cancel() -> Flow[None]:
            yield from core.read(_CANCEL_WAIT, body, retry=False)

        core.background.finish(_CANCEL_WAIT, cancel, self._quiet_since)

    def _next(self, receiver: Receiver, finished: Optional[Job]) -> Flow[Optional[Job]]:
        """Acknowledges the `finished` job, and receives the next one in the same call. The
        heartbeats continue until the response, because the call may not have arrived."""
        if finished is None:
            return (yield from self._receive(receiver))

        try:
            with contextlib.suppress(TenureError):
                job = yield from self._receive(receiver, finished)
                if job:
                    return job

            # The combined call has failed or was never made, so send the ack alone.
            if finished in self._unreported:
                yield from self._report(finished, *_ack(finished))
            return None
        finally:
            finished._lease.end("this worker is done with it")

    def _check_connection(self) -> Flow[None]:
        """Logs the beginning and the end of an outage, if there is one. No job waits for this.

        A receive call cannot detect an outage in time, because a healthy server is also silent
        while it has no job. The call may also fail because of a single member, or a proxy that ends
        long calls.
        """
        if not self._checking_connection.acquire(blocking=False):
            return
        try:
            error = yield from self._probe()
            if error is None:
                return

            message = "the worker of `%s` cannot reach a server, and keeps trying: %s"
            log.warning(message, self._name, error)

            while (yield from self._probe()):
                yield Pause(RETRY_PAUSE)
            if not self._stopping:
                # Log the recovery at the same level as the outage, so that both are visible.
                log.warning("the worker of `%s` is connected again", self._name)
        finally:
            self._checking_connection.release()

    def _probe(self) -> Flow[Optional[UnavailableError]]:
        """Returns the error if no server responds, or `None` if one does or the worker has
        stopped."""
        try:
            with contextlib.suppress(RefusedError):
                yield from self._core.read("/v1/queues:get", {"name": self._queues[0]}, retry=False)
        except UnavailableError as error:
            named(error, "worker")
            return None if self._stopping else error
        return None

    def _receive(self, receiver: Receiver, finished: Optional[Job] = None) -> Flow[Optional[Job]]:
        """Makes one receive call, which also acknowledges `finished`. Returns `None` if no job
        arrives in time, or if the worker is stopping."""
        # The job's lease counts from `sent`, so a slow lookup must come before that.
        yield from wait_for_any(self._core.hosts, LOOKUP_WAIT_MAX)

        core = self._core
        sent = now()
        may_be_slow = receiver.timeouts >= 2
        timeout = SLOW_RECEIVE_TIMEOUT + core.timeout if may_be_slow else RECEIVE_TIMEOUT

        receive = self._receive_request(receiver, finished)
        if finished:
            path, body = _ack(finished)
            body["receive"] = receive
        else:
            path = "/v1/queues:receive"
            body = receive

        # Register before reading `_stopping`, because `stop` sets `_stopping` before it reads
        # `_waiting`.
        self._waiting.add(receiver.id)
        try:
            if self._stopping:
                return None
            receive.update(receiver.next_call())
            receiver.member = core.member
            # Without a request id, the wait ends with its connection, so a dead client gets no job.
            response = yield from core.try_once(path, body, timeout)
            receiver.last_received = receive["sequence"]
            receiver.timeouts = 0
        except TenureError:
            # The timers of an event loop can be slightly early.
            has_timed_out = now() - sent > 0.99 * timeout
            receiver.timeouts = receiver.timeouts + 1 if has_timed_out else 0
            raise
        finally:
            self._waiting.discard(receiver.id)

        if finished:
            del self._unreported[finished]

        began = sent + int(response["waited_ms"]) / 1000
        jobs = response["jobs"]
        return Job(core, jobs[0], began, self._job_timeout) if jobs else None

    def _receive_request(self, receiver: Receiver, finished: Optional[Job]) -> Json:
        wait = RECEIVE_WAIT
        if finished:
            # End before its next heartbeat, which the server would count as a stale token.
            until_heartbeat = finished._lease.pause()
            margin = finished._lease.ttl / 10
            wait = min(wait, max(until_heartbeat - margin, 0))

        # The server searches the queues in order, so rotate them, or the last one could starve.
        first = next(self._turns) % len(self._queues)
        return {
            **self._receive_options,
            "worker": receiver.worker,
            "wait_ms": int(wait * 1000),
            "queues": self._queues[first:] + self._queues[:first],
        }

    def _handle(self, job: Job) -> object:
        """Calls the handler."""
        raise NotImplementedError

    def _set_result(self, job: Job, value: object) -> None:
        """Encodes the handler's value for the ack. The work is done, so a value that cannot be
        stored does not fail the job."""
        if job._steps.errors:
            return

        try:
            job._result = encode_result(value)
        except Exception as error:
            job._result = {"result_dropped": True}
            if not self._has_dropped_result:
                self._has_dropped_result = True
                message = "job %s of `%s` is done, but its result is dropped: %s"
                log.warning(message, job.id, job.queue, describe(error))

    def _process(self, job: Job) -> Flow[bool]:
        """Runs the handler. Returns whether the job is done and needs an ack."""
        if self._stopping:
            self._quiet_since = now()
            yield from self._report(job, *_put_back(job))
            job._lease.end("this worker is done with it")
            return False

        job._is_handover_due = self._is_handover_due
        job._grace = self._grace
        job._span = _traces.process_span(job.queue, job.id, job.attempt, job._trace_context)
        return (yield from self._attempt(job, self._handle))

    def _attempt(self, job: Job, call: Handler) -> Flow[bool]:
        """Returns whether `call` has succeeded, and reports any other outcome."""
        is_done = False
        try:
            error = yield from self._traced_call(job, call)
        except _Abandoned:
            raise  # The thread that has taken over reports the outcome.
        except BaseException:
            # This thread or task is ending, so the background thread has to report.
            if job._exits:
                # Count `sys.exit` as a failed attempt, as in `Worker._handle`.
                nack = {**_receipt(job), "reason": "the handler has called sys.exit"}
                self._core.deliver_later(_NACK, nack)
            else:
                self._core.deliver_later(_NACK, _nack_interrupted(job))
            raise
        else:
            if error is None:
                self._unreported[job] = _ack(job)
                is_done = True
            elif job._is_interrupted and not isinstance(error, _EXPLICIT):
                self._core.deliver_later(_NACK, _nack_interrupted(job))
            elif release := _release(error, job):
                yield from self._report(job, _RELEASE, release)
            else:
                yield from self._report(job, _NACK, _nack(error, job))
        finally:
            job._scope.work.is_over = True
            if not is_done:
                job._lease.end("this worker is done with it")
        return is_done

    def _traced_call(self, job: Job, call: Handler) -> Flow[Optional[Exception]]:
        try:
            with job._span.current():
                error = yield from self._call(job, call)
        except _Abandoned:
            raise  # The thread that has taken over ends the span.
        except BaseException as interruption:
            job._span.end(interruption)
            raise
        job._span.end(None if isinstance(error, Handover) else error)
        return error

    def _call(self, job: Job, call: Handler) -> Flow[Optional[Exception]]:
        """Calls `call`. Publishes and returns the error that ends the attempt, if any."""
        job._has_started = True
        self._running.add(job)
        try:
            raised = yield from _error_of(job, call)
            error = job._steps.error_to_report(raised, lambda one: _release(one, job))
            if error is not None:
                yield from self._publish_error(error, job)
            return error
        finally:
            # Update `_quiet_since` first, or `run` could see no running handler and return before
            # the job's outcome is reported.
            self._quiet_since = now()
            self._running.discard(job)

    def _publish_error(self, error: Exception, job: Job) -> Flow[None]:
        """Logs the error of a handler, and passes it to `on_error`."""
        is_stop_requested = job._is_interrupted or job._cancel_requested
        is_lost = isinstance(error, LostError) and not isinstance(error, JobTimeoutError)
        if is_stop_requested and is_lost:
            return  # The handler stopped on request, which is not a failure.
        if isinstance(error, Handover) or _snooze(error, job):
            return
        if _release(error, job):
            message = "job %s of `%s` will run again without using an attempt: %s"
            log.warning(message, job.id, job.queue, describe(error))
            return

        _log_failure(error, job)
        hook = self._on_error
        if hook is not None:
            try:
                result = yield Do(lambda: hook(error, job))
                has_run(result)
            except (Exception, SystemExit, AttemptEnded) as failure:
                log_error(failure, "on_error of the worker of `%s` has failed", self._name)

    def _report(self, job: Job, path: str, body: Json) -> Flow[None]:
        """Reports the outcome of a job, even after the worker has stopped."""
        self._unreported[job] = (path, body)
        if not job._is_interrupted:
            try:
                yield from self._core.change(path, body, retry=False)
            except TenureError:
                self._core.background.spawn(self._check_connection())
                yield from self._core.retry_until_response(path, body)

        # Check again, because the interruption may have come during the call.
        if job._is_interrupted:
            self._core.deliver_later(path, body)
        self._unreported.pop(job, None)

    def _has_time(self, grace: float) -> bool:
        """Whether `run` should keep waiting for its loops. The grace period applies only while
        handlers run or their outcomes are unreported. Everything else ends soon after `stop`."""
        if not self._stopping:
            return True
        if self._running:
            return now() < self._stopped_at + grace

        busy_until = self._quiet_since
        if any(job._has_started for job in self._unreported.copy()):
            busy_until = max(busy_until, self._stopped_at + self._grace)
        return now() < busy_until + max(STOP_TIMEOUT, self._core.timeout / 10)

    def _report_later(self) -> None:
        """Gives up the open receive calls, and passes the outcomes that no server has received to
        the background thread."""
        for id in list(self._receivers):
            self._end_receiver(id)
        for path, body in list(self._unreported.values()):
            self._core.deliver_later(path, body, self._quiet_since)


def _handlers(
    queue: Union[str, Sequence[str], Mapping[str, Handler]], handler: Optional[Handler]
) -> Dict[str, Handler]:
    if queue and isinstance(queue, Mapping) and handler is None:
        return dict(queue)
    if queue and not isinstance(queue, Mapping) and handler is not None:
        return dict.fromkeys([queue] if isinstance(queue, str) else queue, handler)
    raise InvalidError(
        "a worker needs queues and a handler, or a dict with a handler for each queue"
    )


def _receipt(job: Job) -> Json:
    return {"id": job.id, "token": job.token}


def _ack(job: Job) -> Tuple[str, Json]:
    return _ACK, {"receipts": [{**_receipt(job), **job._result}]}


def _put_back(job: Job) -> Tuple[str, Json]:
    """The call that returns a job to the queue without counting the attempt."""
    return _RELEASE, {**_receipt(job), "stopping": True}


def _nack_interrupted(job: Job) -> Json:
    """The nack for a handler that was still running when its worker stopped."""
    # If the handler may have acted on a guess, not even a worker that stops lets it run again.
    if job._steps.early_return is not None:
        return _nack(job._steps.early_return, job)

    return {
        **_receipt(job),
        "delay_ms": 0,
        "reason": "the worker stopped before the handler had finished",
        "abandoned": not job._scope.has_ended,
    }


def _error_of(job: Job, call: Handler) -> Flow[Optional[Exception]]:
    """Returns the handler's error. Raises only what ends the worker's thread or task."""
    try:
        yield Do(lambda: call(job))
        if job._scope.saw_cancellation:
            job.check()
        return None
    except (_Abandoned, *_EXITS):
        raise
    except BaseException as raised:
        error = readable(raised)
        if isinstance(error, asyncio.CancelledError) and asyncio._get_running_loop():
            raise

        if not isinstance(error, Exception):
            error = RuntimeError(f"the handler was interrupted by {describe(raised)}")
            error.__cause__ = raised
        return job._as_reported(error)


def _nack(error: Exception, job: Job) -> Json:
    """The nack for an attempt that has failed with `error`."""
    is_final = job._steps.is_final(error)
    hint = job._steps.hint(error) if is_final else ""
    reason = "cancelled" if job._cancel_requested else _describe(error, hint)
    nack = {**_receipt(job), "reason": reason, "dead": is_final}

    # The first `RetryableError` among the causes may set the delay of the next attempt.
    for cause in with_causes(error, contexts=False):
        if isinstance(cause, RetryableError) and not is_final:
            # A subclass may use the name `delay` for something else.
            with contextlib.suppress(TypeError, InvalidError):
                if cause.delay is not None:
                    nack["delay_ms"] = milliseconds(cause.delay, "delay")
            break

    if isinstance(error, JobTimeoutError) and job._scope.is_abandoned and not job._steps.errors:
        nack["abandoned"] = True
    return nack


def _snooze(error: Exception, job: Job) -> Optional[Snooze]:
    """The snooze that the error is, wraps or groups, unless another decision overrides it."""
    if isinstance(error, Snooze):
        return error
    if isinstance(error, _EXPLICIT) or job._steps.is_final(error):
        return None

    # A bug in an `except Snooze` block must not snooze the job silently forever.
    for cause in with_causes(error, contexts=False):
        if isinstance(cause, Snooze):
            return cause
    return None


def _release(error: Exception, job: Job) -> Optional[Json]:
    """The request that releases the job, if the error only means that it has to wait."""
    if job._cancel_requested:
        return None

    if isinstance(error, Handover):
        _, release = _put_back(job)
        return release
    if snooze := _snooze(error, job):
        delay = {} if snooze.delay is None else {"delay_ms": milliseconds(snooze.delay, "delay")}
        return {**_receipt(job), **delay}

    if isinstance(error, JobTimeoutError) or job._steps.is_final(error):
        return None

    # A refusal names a step if that step cannot begin yet: it runs elsewhere, needs a decision, or
    # has met a limit. If `settle` was undecided, the next run asks it again, and needs no person.
    for cause in with_causes(error):
        if isinstance(cause, RefusedError) and "step" in cause.facts:
            awaits_decision = cause.code == "NEEDS_RECONCILE" and "undecided" not in cause.facts
            return {**_receipt(job), "reason": str(cause), "awaits_decision": awaits_decision}
    return None


def _abandon(job: Job) -> NoReturn:
    """Stops the heartbeats of a job whose handler does not end, and raises the timeout."""
    job._abandon("it has timed out")
    message = "the handler of job %s of `%s` is still running after attempt %d timed out"
    log.error(message + ", and may overlap the next attempt", job.id, job.queue, job.attempt)
    raise job._timeout_error()


def _log_failure(error: BaseException, job: Job) -> None:
    level = logging.WARNING if isinstance(error, RetryableError) else logging.ERROR
    message = "job %s of `%s` has failed in attempt %d of %d"
    log_error(error, message, job.id, job.queue, job.attempt, job.max_attempts, level=level)


def _describe(error: Exception, hint: str) -> str:
    """The reason in a nack: the error, where it was raised, and the hint."""
    if isinstance(error, JobTimeoutError):
        return str(error) + hint

    location = "" if isinstance(error, (RetryableError, Reject)) else _origin(error)[:200]
    suffix = (location + hint).encode(errors="replace")
    # Shorten the message, because the server would cut off the hint.
    message = describe(error, REASON_BYTES_MAX).encode()[: max(REASON_BYTES_MAX - len(suffix), 0)]
    return message.decode(errors="ignore") + suffix.decode()


def _origin(error: Exception) -> str:
    """Names the innermost frame of a traceback that is not part of this library."""
    for frame, line in reversed(list(traceback.walk_tb(error.__traceback__))):
        file = frame.f_code.co_filename
        function = frame.f_code.co_name
        if os.path.dirname(file) != os.path.dirname(__file__):
            return f" (at {os.path.basename(file)}:{line} in {function})"
    return ""


class Worker(WorkerBase):
    """Runs the jobs of a queue in threads. See `Client.worker`."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._threads: Dict[Job, threading.Thread] = {}
        """The thread of each running handler. Removing a job claims the right to end its
        attempt. After that, an abandoned handler can only report a late success."""
        self._abandoned: List[threading.Thread] = []

    def _handle(self, job: Job) -> None:
        """Calls the handler in this thread. Raises `_Abandoned` if the worker has given up on the
        handler in the meantime."""
        self._threads[job] = threading.current_thread()
        is_done = False
        try:
            _databases.close_old()
            _databases.close_broken()
            with job._scope:
                try:
                    result = has_run(self._handlers[job.queue](job))
                    job._steps.check_awaited()
                finally:
                    job._steps.wait()
                self._set_result(job, result)
            is_done = not (job._scope.saw_cancellation or job._steps.errors)
        except SystemExit as error:
            # Count `sys.exit` as a failed attempt. Otherwise the job would terminate one worker
            # after another.
            raise RuntimeError(f"the handler has called sys.exit({error.code!r})") from error
        finally:
            _databases.close_old()

            was_abandoned = self._threads.pop(job, None) is None
            if was_abandoned:
                if is_done:
                    self._core.deliver_later(*_ack(job))
                raise _Abandoned

    def _claim_overdue(self) -> List[Tuple[Job, str]]:
        """Takes the jobs away from handlers that have ignored their timeout. Returns each job with
        the name of its thread."""
        claimed = []
        for job in self._threads.copy():
            if not job._is_overdue():
                continue
            thread = self._threads.pop(job, None)
            if thread:
                self._abandoned = [one for one in (*self._abandoned, thread) if one.is_alive()]
                claimed.append((job, thread.name))
        return claimed

    def _give_up(self, jobs: List[Job]) -> None:
        """Ends the attempts of handlers that have ignored the end of the grace period."""
        for job in jobs:
            thread = self._threads.pop(job, None)
            if thread:
                job._span.end(LostError("the worker has stopped"))
                self._core.deliver_later(_NACK, _nack_interrupted(job))

    def run(self) -> None:
        """Runs jobs until `stop()`. After Ctrl-C, or SIGTERM if the program has called
        `tenure.exit_on_sigterm()`, running jobs may continue for the `grace` of the worker.

        Raises `TenureError` if 100 abandoned handlers are still running. Restart the process
        then."""
        self._core = self._client_core.active
        slots = _Slots(self._concurrency)
        try:
            for number in range(self._concurrency):
                self._start_thread(slots, f"tenure-worker-{number}")
            while slots.active and self._has_time(math.inf):
                self._supervise(slots, STOPPING_POLL if self._stopping else RUNNING_POLL)
        except BaseException:  # Ctrl-C or a signal.
            self.stop()
            while slots.active and self._has_time(self._grace):
                self._supervise(slots, STOPPING_POLL)
            self._interrupt_handlers(slots)
            raise
        finally:
            self._report_later()

        if slots.failures:
            raise slots.failures[0]

    def _start_thread(self, slots: _Slots, name: str, overdue: Optional[Job] = None) -> None:
        """Starts the thread of a slot. If it replaces the thread of an `overdue` job, it first
        reports that job's timeout."""

        def run_slot() -> None:
            try:
                if overdue is not None:
                    self._core.run(self._attempt(overdue, _abandon))
                self._core.run(self._loop())
            except _Abandoned:
                return  # The slot continues in another thread.
            except BaseException as error:
                slots.failures.append(error)
                self.stop()
            slots.signal_end()

        threading.Thread(target=run_slot, name=name, daemon=True).start()

    def _supervise(self, slots: _Slots, timeout: float) -> None:
        """Replaces the threads of overdue handlers, and waits for a slot to end."""
        for job, thread_name in self._claim_overdue():
            if len(self._abandoned) >= ABANDONED_MAX and not self._stopping:
                message = (
                    f"the worker of `{self._name}` has stopped, because {ABANDONED_MAX} "
                    "handlers are still running after their timeout: restart this process"
                )
                slots.failures.append(TenureError(message))
                self.stop()
            self._start_thread(slots, thread_name, overdue=job)

        slots.wait_for_end(timeout)

    def _interrupt_handlers(self, slots: _Slots) -> None:
        """Ends the attempts that have outlasted the grace period. Threads cannot be stopped from
        outside. But `check` raises in them, and they have a moment to report."""
        running = list(self._running)
        for job in running:
            job._is_interrupted = True
            job._abandon("the worker has stopped")

        deadline = now() + REPORT_TIMEOUT
        while running and slots.active and now() < deadline:
            slots.wait_for_end(STOPPING_POLL)
        self._give_up(running)


class _Slots:
    """Tracks the slots of one `run`. Each slot runs one job at a time."""

    def __init__(self, count: int) -> None:
        self.active = count
        self.failures: List[BaseException] = []
        """The errors that have stopped the worker."""
        self._ended = threading.Semaphore(0)

    def signal_end(self) -> None:
        self._ended.release()

    def wait_for_end(self, timeout: float) -> None:
        has_ended = self._ended.acquire(timeout=timeout)
        if has_ended:
            self.active -= 1


# The tasks of abandoned handlers. An event loop keeps only weak references to its tasks.
_disowned: Set[asyncio.Task[None]] = set()


def _disown(task: asyncio.Task[None]) -> None:
    """Lets a task continue, but discards its result, and keeps `asyncio.run` from waiting for it
    when the program ends."""
    _disowned.add(task)
    task.add_done_callback(_disowned.discard)
    task.add_done_callback(lambda _: task.cancelled() or task.exception())
    # Despite its name, this function is documented: see "Extending" in the manual of asyncio.
    asyncio.tasks._unregister_task(task)


class _Supervisor:
    """Waits for the task of a handler, and cancels it when its job must stop."""

    def __init__(self, job: Job, task: asyncio.Task[None]) -> None:
        self._job = job
        self._task = task
        self._has_cancelled = False
        self._abandon_at = job._deadline + ABANDON_AFTER
        job._stop = self._cancel_from_any_thread

    async def wait(self) -> None:
        """Returns when the task is done, or must be abandoned."""
        await self._wait_until(self._job._deadline)
        self._cancel()

        # Give a cancelled handler time to end.
        await self._wait_until(math.inf)
        self._cancel()

    async def _wait_until(self, deadline: float) -> None:
        """Returns early if the task is done, or must be abandoned."""
        while not self._task.done():
            remaining = min(deadline, self._abandon_at) - now()
            if remaining <= 0:
                return
            await self._wait_briefly(remaining)
            self._check_lease()

    async def _wait_briefly(self, limit: float) -> None:
        """Waits are short, because the loop's clock stops during a suspend."""
        job = self._job
        timeout = min(limit, PAUSE_MAX, max(job._lease.left(), POLL_PAUSE))
        try:
            # Unlike `await task`, this raises only if the worker is cancelled, not the handler.
            await asyncio.wait([self._task], timeout=timeout)
        except asyncio.CancelledError:
            if job._exits:
                raise
            job._is_interrupted = True
            self._abandon_at = min(self._abandon_at, now() + ABANDON_AFTER)
            self._cancel()

    def _check_lease(self) -> None:
        """If the lease is lost, cancels whatever another worker could repeat: see
        `_local_end.py`."""
        job = self._job
        if not job._lease.lost():
            return

        if self._has_cancelled:
            # The cancellation has missed any task that the handler was not awaiting. Older versions
            # of Python do not show which tasks it has reached.
            if sys.version_info >= (3, 11):
                job._in_progress.cancel_unprotected()
        elif job._lease.has_ended() or not job._in_progress.defers_cancellation():
            self._cancel()
        else:
            has_cancelled_work = job._in_progress.cancel_unprotected()
            if has_cancelled_work:
                job._scope.saw_cancellation = True

    def _cancel(self) -> None:
        if self._task.cancel():
            self._has_cancelled = True
            self._job._scope.saw_cancellation = True

    def _cancel_from_any_thread(self) -> None:
        with contextlib.suppress(RuntimeError):  # The program has ended its event loop.
            self._task.get_loop().call_soon_threadsafe(self._cancel)


class AsyncWorker(WorkerBase):
    """Runs the jobs of a queue in tasks. See `AsyncClient.worker`.

    Cancelling a handler does not stop a thread that it awaits, as with `asyncio.to_thread`. The
    thread is abandoned, and the job runs again even if the thread finishes. So call `once` inside
    the thread, or use `Client.worker` for blocking work.
    """

    _database_check: Optional[asyncio.Future[None]] = None

    async def _handle(self, job: Job) -> None:
        """Calls the handler in its own task, which is cancelled when the job is lost or cancelled,
        or when the attempt times out."""
        # All tasks share Django's connections, so only broken ones may be closed. The job need not
        # wait: its queries run in the same thread, after the check.
        check = self._database_check
        if _databases.uses_django() and (check is None or check.done()):
            self._database_check = asyncio.ensure_future(_databases.close_broken_async())

        task = asyncio.ensure_future(self._run(job))
        await _Supervisor(job, task).wait()

        if not task.done():
            # The handler has ignored its cancellation.
            _disown(task)
            if job._has_timed_out():
                _abandon(job)
            job._abandon("the worker has stopped")
            raise LostError(f"job {job.id} is lost: the worker has stopped")

        if job._scope.saw_cancellation:
            # Cancelling a task does not stop the thread of `asyncio.to_thread`.
            job._scope.is_abandoned = True
        try:
            await task
        except asyncio.CancelledError as error:
            job.check()
            raise RuntimeError("the handler has awaited something that was cancelled") from error

    async def _run(self, job: Job) -> None:
        """Calls the handler, and waits for its remaining steps unless the program is exiting."""
        job._is_async = True
        try:
            with job._scope:
                try:
                    result = self._handlers[job.queue](job)
                    if inspect.isawaitable(result):
                        result = await result
                    has_run(result)
                    job._steps.check_awaited()
                except _EXITS:
                    raise
                except BaseException:
                    await job._steps.wait_async()
                    raise
                await job._steps.wait_async()
            self._set_result(job, result)
        except SystemExit as error:
            # On `SystemExit`, asyncio ends the program, and `_process` only sees a cancelled task.
            job._exits = True
            _log_failure(error, job)
            raise

    async def run(self) -> None:
        """Runs jobs until `stop()`. If this is cancelled, or after SIGTERM if the program has
        called `tenure.exit_on_sigterm()`, running jobs may continue for the `grace` of the worker.
        Then they are cancelled, which uses an attempt."""
        self._core = self._client_core.active
        with _sigterm.delaying_exit(self._mark_stopping):
            await self._run_loops()
        await _sigterm.wait_for_exit()

    async def _run_loops(self) -> None:
        """Runs the loops until the worker is stopped or one of them fails, and then shuts down."""
        with outside_of_work():
            loops = [
                asyncio.ensure_future(self._core.run_async(self._loop()))
                for _ in range(self._concurrency)
            ]

        pending = set(loops)
        try:
            while pending and self._has_time(math.inf) and not _sigterm.is_pending:
                pause = STOPPING_POLL if self._stopping else RUNNING_POLL
                ended, pending = await asyncio.wait(pending, timeout=pause)
                if any(loop.exception() for loop in ended):
                    break
        finally:
            results = await self._shut_down(loops)

        for result in results:
            if isinstance(result, Exception):
                raise result

    async def _shut_down(self, loops: List[asyncio.Task[None]]) -> Sequence[object]:
        """Waits for the grace period, or for another cancellation. Returns how the loops ended."""
        self.stop()
        pending = set(loops)
        try:
            while pending and self._has_time(self._grace):
                _, pending = await asyncio.wait(pending, timeout=STOPPING_POLL)
        finally:
            self._report_later()
            for job in self._running:
                job._is_interrupted = True
            for loop in loops:
                loop.cancel()
        return await asyncio.gather(*loops, return_exceptions=True)
