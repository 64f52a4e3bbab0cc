"""Workers, which run the jobs of a queue.

A worker receives jobs, extends the visibility of each job while its handler runs, and reports the
outcome until a server has received it. Failed handlers and outages are logged to the logger
`tenure`.

A worker has one receive loop. Each round of it makes one call, which acknowledges the finished jobs
and asks for a job for each free slot: see `slots.py`. If that call fails, each ack is sent alone.

The loop has no thread or task of its own. A round, a job and a lone ack are *stages*: flows that
return the stages that follow them. A round returns its jobs, and a job that frees a slot returns
the next round, unless one is running. The worker has ended when no stage is left.

A worker that is stopped takes no new jobs. After half its grace period, it hands jobs over between
two steps, so that the end of that period does not interrupt one. An interrupted handler uses an
attempt, because it may have done anything.

The loop numbers its receive calls, and names the last one that had a response. The server takes
back the jobs that it gave to the calls in between, so a lost response costs no attempt.

Each attempt has a time limit. When it passes, the handler is cancelled, and the heartbeats continue
for a few seconds while it ends. Python cannot kill a thread or a task, so a handler that keeps
running is abandoned: the attempt fails, and the worker takes the next job. A handler that returns
late still completes its job, unless it has seen its cancellation. The report for the job of a group
waits for that handler: see `overtime.py`.

A job can run twice: a worker may die after the work, or be frozen while another one takes over.
Put each effect into a step, which is a `once` that belongs to the job: see `steps.py`. A job
whose step runs elsewhere or needs a decision is released, and wakes when that step ends.

This module has the stages, which both workers share. `thread_worker.py` and `async_worker.py` run
them and call the handlers, `job.py` has the job, and `reports.py` turns outcomes into
requests.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import math
import secrets
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import (
    NamedTuple,
    NoReturn,
)

from .._leases.session import process
from .._once.foreign_errors import readable
from .._transport import traces
from .._transport.clock import Duration, now
from .._transport.core import Core, Json, named
from .._transport.dns import LOOKUP_WAIT_MAX, wait_for_any
from .._transport.durations import milliseconds, seconds_of
from .._transport.errors import (
    AttemptEnded,
    InvalidError,
    JobTimeoutError,
    LimitError,
    LostError,
    RefusedError,
    RetryableError,
    TenureError,
    TlsRefusedError,
    UnavailableError,
    describe,
    is_outage,
    log_error,
)
from .._transport.flows import Do, Flow, HasCore, Pause, has_run
from .._transport.http import retire_connections
from .._transport.retries import PAUSE_MIN
from . import reports
from .attempt import EXPLICIT_ERRORS, GRACE, GracePeriod, Handover, Suspension
from .handles import encode_result
from .job import Job, receipt
from .local_end import POLL_PAUSE
from .overtime import KeptJobs
from .slots import Call, Slots

log = logging.getLogger("tenure")

# How long one call waits for a job.
RECEIVE_WAIT = 5.0
# When a receive call is given up. This bounds the delay that a frozen member can cause.
RECEIVE_TIMEOUT = 8.0
# After two timeouts in a row, the cluster may only be slow. A call then gets this long, plus the
# client's timeout.
SLOW_RECEIVE_TIMEOUT = 10.0
PAUSE_MAX = 1.0
RETRY_PAUSE = 0.3
# How long an event loop may be blocked before its open receive call is given up.
PATIENCE = 0.5
JOB_TIMEOUT = 1800.0
# How long a worker that is stopped waits for its open receive call, or a tenth of the client's
# timeout if that is longer.
STOP_TIMEOUT = 0.5
# How often `run` checks on its stages, before and after `stop`.
RUNNING_POLL = 0.2
STOPPING_POLL = 0.02

CANCEL_WAIT = "/v1/queues:cancel-wait"


# The errors that end the program instead of an attempt.
EXITS = (SystemExit, KeyboardInterrupt, GeneratorExit)


class Abandoned(BaseException):
    """Ends the thread of an abandoned handler. Another thread has taken over its job and slot."""


Handler = Callable[[Job], object]
ErrorHook = Callable[[Exception, Job], object]


class Stage(NamedTuple):
    flow: Flow[list[Stage]]
    runs_job: bool = False
    """False for the stages that only call the server, such as a round."""


class Received(NamedTuple):
    """What a round's call has returned."""

    jobs: list[Job]
    has_waited: bool
    response: Json


class Receiver:
    """The state of a worker's receive loop."""

    def __init__(self, concurrency: int) -> None:
        self.slots = Slots(concurrency)
        self.id = secrets.token_hex(8)
        self.worker = process()
        self.sequence = self.last_received = 0
        self.member = 0
        """The member that got the last call."""
        self.timeouts = 0
        """How many calls in a row have timed out."""
        self.pause = PAUSE_MIN
        """How long the loop pauses after its next failure."""
        self.was_login_refused = False
        self.patience = PATIENCE
        self._unclaimed: list[Json] = []
        """The numbers of the open call, until a thread claims it."""

    def next_call(self) -> Json:
        self.sequence += 1
        return {"receiver": self.id, "sequence": self.sequence, "last_received": self.last_received}

    def open_call(self) -> Json:
        numbers = self.next_call()
        self._unclaimed.append(numbers)
        return numbers

    def claim_call(self) -> Json | None:
        """Returns the numbers of the open call, but only to the first thread that asks: the loop
        uses the response, or the background thread gives the call up."""
        try:
            return self._unclaimed.pop()
        except IndexError:
            return None

    def note_discarded(self, jobs: list[Json]) -> None:
        """A worker that is blocked again and again would never get a job, so it waits longer each
        time. It may take twice the patience to find a block, and that is a third of a lease."""
        if jobs:
            shortest_lease = min(int(job["visibility_ms"]) for job in jobs) / 1000
            self.patience = min(2 * self.patience, max(shortest_lease / 6, PATIENCE))


class WorkerBase(HasCore):
    """The code that both workers share."""

    def __init__(
        self,
        core: Core,
        queue: str | Sequence[str] | Mapping[str, Handler],
        handler: Handler | None,
        concurrency: int = 1,
        visibility: Duration | None = None,
        job_timeout: Duration | None = JOB_TIMEOUT,
        grace: Duration = GRACE,
        on_error: ErrorHook | None = None,
    ) -> None:
        if concurrency < 1:
            raise InvalidError(f"concurrency is {concurrency}: it must be at least 1")
        job_timeout = math.inf if job_timeout is None else job_timeout
        self._job_timeout = seconds_of(job_timeout, "job_timeout")
        if self._job_timeout <= 0:
            raise InvalidError(
                f"job_timeout is {job_timeout!r}: use seconds greater than 0, or None"
            )

        # `run` chooses the core and keeps it, so a test's worker never gets real jobs.
        self._core = self._client_core = core
        self._handlers = _handlers(queue, handler)
        for function in self._handlers.values():
            if not callable(function):
                raise InvalidError(f"the handler is a {type(function).__name__}: pass a function")
        self._queues = list(self._handlers)
        self._name = ", ".join(self._queues)
        self._concurrency = concurrency
        self._grace = GracePeriod(seconds_of(grace, "grace"))
        self._on_error = on_error
        self._receive_options: Json = {}
        if visibility is not None:
            self._receive_options["visibility_ms"] = milliseconds(visibility, "visibility")

        self._turns = itertools.count()
        self._receivers: dict[str, Receiver] = {}
        self._waiting: set[str] = set()
        """The ids of the receivers that have an open call."""
        self._running: set[Job] = set()
        """Jobs whose handler is running."""
        self._unreported: dict[Job, tuple[str, Json]] = {}
        """The outcomes that no server has received yet. A job that waits for a thread or task is
        here too, to be put back if it never gets one."""
        self._kept = KeptJobs(self._grace)
        self._latest_start = -math.inf
        """When the newest handler has started."""
        self._has_dropped_result = False
        self._failures: list[BaseException] = []
        """The errors that have stopped the worker."""

        self._stopping = False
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

    def _fail(self, error: BaseException) -> None:
        """Stops the worker, and makes `run` raise the error."""
        self._failures.append(error)
        self.stop()

    def _mark_stopping(self) -> None:
        if not self._stopping:
            self._grace.began = self._quiet_since = now()
            self._stopping = True

    def _get_latest_start(self) -> float:
        return self._latest_start

    def _cancel_wait(self, receiver: str) -> Flow[None]:
        """Cancels an open receive call. That call may not have reached the server yet, so the
        cancellation is repeated until the call has ended."""
        while receiver in self._waiting:
            with contextlib.suppress(TenureError):
                yield from self._core.read(CANCEL_WAIT, {"receiver": receiver})
            yield Pause(RETRY_PAUSE)

    def _new_receiver(self) -> Receiver:
        receiver = Receiver(self._concurrency)
        self._receivers[receiver.id] = receiver
        self._core.background.spawn(self._check_connection())
        return receiver

    def _next_round(self, receiver: Receiver) -> list[Stage]:
        """Continues the loop, unless it is running or has no free slot."""
        return [Stage(self._round(receiver))] if receiver.slots.begin_round() else []

    def _round(self, receiver: Receiver) -> Flow[list[Stage]]:
        """Makes one receive call, or ends the loop if the worker is stopping."""
        slots = receiver.slots
        if self._stopping:
            self._end_receiver(receiver.id)
            return self._lone_acks(receiver, slots.stop_collecting())

        call = slots.plan_call()
        try:
            received = yield from self._receive(receiver, call)
        except TenureError as error:
            if not call.finished:
                acks = self._lone_acks(receiver, slots.stop_collecting())
                return [*acks, Stage(self._recover(receiver, error))]
            # One ack may be the cause. If the receive is, the next call without acks fails too.
            received = None
        except BaseException:  # This task is cancelled, but other jobs may run for a long time.
            self._end_receiver(receiver.id)
            raise

        if received is None:
            slots.end_round(taken=len(call.finished))
            return self._lone_acks(receiver, call.finished) + self._next_round(receiver)

        # The heartbeats have continued until now, because the call might not have arrived.
        for job in call.finished:
            del self._unreported[job]
            job._lease.end("this worker is done with it")

        jobs, has_waited, response = received
        for job in jobs:
            self._unreported[job] = reports.put_back(job)
            job._latest_start = self._get_latest_start

        for job in call.finished:
            yield from self._publish_unread_value(job, response)

        slots.end_round(taken=len(jobs), has_backlog=len(jobs) == call.wanted and not has_waited)
        stages = [Stage(self._run_job(receiver, job), runs_job=True) for job in jobs]
        return stages + self._next_round(receiver)

    def _recover(self, receiver: Receiver, error: TenureError) -> Flow[list[Stage]]:
        """Ends a round whose call has failed, although it had no acks."""
        is_login_refused = isinstance(error, RefusedError) and error.code == "UNAUTHENTICATED"

        if is_outage(error) or isinstance(error, (TlsRefusedError, LimitError)):
            self._core.background.spawn(self._check_connection())
            # A call that has timed out has already waited long enough.
            if not receiver.timeouts:
                yield Pause(receiver.pause)
                receiver.pause = min(receiver.pause * 2, PAUSE_MAX)
        elif is_login_refused and not receiver.was_login_refused:
            # Enabling access control ends an open receive, even if it has a valid login.
            receiver.was_login_refused = True
        else:
            self._fail(error)

        receiver.slots.end_round()
        return self._next_round(receiver)

    def _run_job(self, receiver: Receiver, job: Job) -> Flow[list[Stage]]:
        is_done = yield from self._process(job)
        if not is_done:
            return self._free_slot(receiver)

        may_join_call = not (self._stopping or job._is_acknowledged)
        if may_join_call and receiver.slots.collect_ack(job):
            return self._next_round(receiver)
        return (yield from self._lone_ack(receiver, job))

    def _lone_acks(self, receiver: Receiver, jobs: list[Job]) -> list[Stage]:
        return [Stage(self._lone_ack(receiver, job)) for job in jobs]

    def _lone_ack(self, receiver: Receiver, job: Job) -> Flow[list[Stage]]:
        try:
            # A queue that keeps no finished jobs would refuse a second ack.
            if job._is_acknowledged:
                del self._unreported[job]
            else:
                yield from self._report(job, *reports.ack(job))
        finally:
            job._lease.end("this worker is done with it")
        return self._free_slot(receiver)

    def _free_slot(self, receiver: Receiver) -> list[Stage]:
        receiver.slots.free()
        return self._next_round(receiver)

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
            yield from core.read(CANCEL_WAIT, body, retry=False)

        core.background.finish(CANCEL_WAIT, cancel, self._quiet_since)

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

    def _probe(self) -> Flow[UnavailableError | None]:
        """Returns the error if no server responds, or `None` if one does or the worker has
        stopped."""
        try:
            with contextlib.suppress(RefusedError):
                yield from self._core.read("/v1/queues:get", {"name": self._queues[0]}, retry=False)
        except UnavailableError as error:
            named(error, "worker")
            return None if self._stopping else error
        return None

    def _receive(self, receiver: Receiver, call: Call) -> Flow[Received | None]:
        """Returns `None` if the worker is stopping and makes no call, or the call was given up."""
        # The job's lease counts from `sent`, so a slow lookup must come before that.
        yield from wait_for_any(self._core.hosts, LOOKUP_WAIT_MAX)

        core = self._core
        sent = now()
        may_be_slow = receiver.timeouts >= 2
        timeout = SLOW_RECEIVE_TIMEOUT + core.timeout if may_be_slow else RECEIVE_TIMEOUT

        receive = self._receive_request(receiver, call)
        if call.finished:
            path, body = reports.ack(*call.finished)
            body["receive"] = receive
        else:
            path = "/v1/queues:receive"
            body = receive

        # Register before reading `_stopping`, because `stop` sets `_stopping` before it reads
        # `_waiting`.
        self._waiting.add(receiver.id)
        if self._stopping:
            self._waiting.discard(receiver.id)
            return None

        receive.update(receiver.open_call())
        receiver.member = core.member
        try:
            # Without a request id, the wait ends with its connection, so a dead client gets no job.
            response = yield from core.try_once(path, body, timeout)
        except TenureError:
            # The timers of an event loop can be slightly early.
            has_timed_out = now() - sent > 0.99 * timeout
            receiver.timeouts = receiver.timeouts + 1 if has_timed_out else 0
            raise
        finally:
            self._waiting.discard(receiver.id)
            is_given_up = receiver.claim_call() is None
            if is_given_up:
                receiver.sequence += 1  # The background thread has used this number.

        if is_given_up:
            receiver.note_discarded(response["jobs"])
            return None

        receiver.patience = PATIENCE
        receiver.last_received = receive["sequence"]
        receiver.timeouts = 0
        receiver.pause = PAUSE_MIN
        receiver.was_login_refused = False

        waited = int(response["waited_ms"]) / 1000
        jobs = [Job(core, job, sent + waited, self._job_timeout) for job in response["jobs"]]
        return Received(jobs, waited > 0, response)

    def _receive_request(self, receiver: Receiver, call: Call) -> Json:
        wait = RECEIVE_WAIT if call.may_wait else 0

        # The server begins with the first queue, so rotate them, or the last one could starve.
        first = next(self._turns) % len(self._queues)
        request = {
            **self._receive_options,
            "worker": receiver.worker,
            "max": call.wanted,
            "wait_ms": int(wait * 1000),
            "queues": self._queues[first:] + self._queues[:first],
        }
        if len(self._queues) > 1:
            request["round_robin"] = True
        return request

    def _handle(self, job: Job) -> object:
        """Calls the handler, right after `_admit`."""
        raise NotImplementedError

    def _admit(self, job: Job) -> Flow[None]:
        """Returns when the handler may start, and raises if it must not. The job may have waited
        behind a blocking handler or in a frozen process, and belong to another worker by now."""
        lease = job._lease
        # The heartbeat of a stale lease is overdue, so the background thread is sending it.
        while lease.is_stale() and not (lease.has_ended() or self._stopping):
            yield Pause(POLL_PAUSE)

        if lease.has_ended() or job._attempt.is_cancelled:
            job.check()
        if self._stopping:
            raise Handover()
        self._latest_start = now()
        job._attempt.start(self._grace)

    def _set_result(self, job: Job, value: object) -> None:
        """Encodes the handler's value for the ack. The work is done, so a value that cannot be
        stored does not fail the job."""
        if job._attempt.has_cause:
            return

        try:
            job._result = encode_result(value)
        except Exception as error:
            job._result = {"result_dropped": True}
            if not self._has_dropped_result:
                self._has_dropped_result = True
                message = "%s of `%s` is done, but its result is dropped: %s"
                log.warning(message, job._label, job.queue, describe(error))

    def _process(self, job: Job) -> Flow[bool]:
        """Runs the handler. Returns whether the job is done and needs an ack."""
        del self._unreported[job]
        if self._stopping:
            self._quiet_since = now()
            yield from self._report(job, *reports.put_back(job))
            job._lease.end("this worker is done with it")
            return False

        job._call_on_error = self._call_on_error
        job._span = traces.process_span(job.queue, job.id, job.key, job.attempt, job._trace_context)
        return (yield from self._run_attempt(job, self._handle))

    def _run_attempt(self, job: Job, call: Handler) -> Flow[bool]:
        """Returns whether `call` has succeeded, and reports any other outcome."""
        is_done = False
        try:
            error = yield from self._traced_call(job, call)
        except Abandoned:
            raise  # The thread that has taken over reports the outcome.
        except BaseException:
            # This thread or task is ending, so the background thread has to report.
            if job._exits and job._attempt.fatal_error is None:
                # Count `sys.exit` as a failed attempt, as in `Worker._handle`.
                nack = {**receipt(job), "reason": "the handler has called sys.exit"}
                self._core.deliver_later(reports.NACK, nack)
            else:
                self._core.deliver_later(reports.NACK, reports.nack_interrupted(job))
            raise
        else:
            if error is None:
                self._unreported[job] = reports.ack(job)
                is_done = True
            elif job._attempt.is_interrupted and not isinstance(error, EXPLICIT_ERRORS):
                self._core.deliver_later(reports.NACK, reports.nack_interrupted(job))
            elif release := reports.release(error, job):
                yield from self._report_or_keep(job, reports.RELEASE, release)
            else:
                yield from self._report_or_keep(job, reports.NACK, reports.nack(error, job))
        finally:
            job._attempt.note_reported()
            if not is_done and job not in self._kept:
                job._lease.end("this worker is done with it")
        return is_done

    def _traced_call(self, job: Job, call: Handler) -> Flow[Exception | None]:
        try:
            with job._span.current():
                error = yield from self._call(job, call)
        except Abandoned:
            raise  # The thread that has taken over ends the span.
        except BaseException as interruption:
            job._span.end(interruption)
            raise

        has_failed = error is not None and not _is_planned_pause(error, job)
        job._span.end(error if has_failed else None)
        return error

    def _call(self, job: Job, call: Handler) -> Flow[Exception | None]:
        """Calls `call`. Publishes and returns the error that ends the attempt, if any."""
        self._running.add(job)
        try:
            raised = yield from _error_of(job, call)
            error = job._attempt.error_to_report(raised)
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
        is_stop_requested = job._attempt.is_interrupted or job._attempt.cancel_requested
        is_lost = isinstance(error, LostError) and not isinstance(error, JobTimeoutError)
        if is_stop_requested and is_lost:
            return  # The handler stopped on request, which is not a failure.
        if _is_planned_pause(error, job):
            return
        if isinstance(error, RefusedError) and "unreplayed" in error.facts:
            log.warning("%s of `%s` is paused: %s", job._label, job.queue, error)
            return
        if reports.release(error, job):
            message = "%s returns to `%s` without using an attempt: %s"
            log.warning(message, job._label, job.queue, describe(error))
            return

        log_failure(error, job)
        yield from self._call_on_error(error, job)

    def _publish_unread_value(self, job: Job, response: Json) -> Flow[None]:
        if error := reports.unread_value_error(job, response):
            log.error("%s", error)
            yield from self._call_on_error(error, job)

    def _call_on_error(self, error: Exception, job: Job) -> Flow[None]:
        hook = self._on_error
        if hook is not None:
            try:
                result = yield Do(lambda: hook(error, job))
                has_run(result)
            except (Exception, SystemExit, AttemptEnded) as failure:
                log_error(failure, "on_error of the worker of `%s` has failed", self._name)

    def _report_or_keep(self, job: Job, path: str, body: Json) -> Flow[None]:
        if overtime := job._running_overtime():
            self._kept.keep(job, overtime, path, body)
        else:
            yield from self._report(job, path, body)

    def _report(self, job: Job, path: str, body: Json) -> Flow[None]:
        """Reports the outcome of a job, even after the worker has stopped."""
        self._unreported[job] = (path, body)
        response: Json = {}
        if not job._attempt.is_interrupted:
            try:
                response = yield from self._core.change(path, body, retry=False)
            except TenureError:
                self._core.background.spawn(self._check_connection())
                response = yield from self._core.retry_until_response(path, body)

        # Check again, because the interruption may have come during the call.
        if job._attempt.is_interrupted and not response:
            self._core.deliver_later(path, body, on_response=_unread_value_logger(job))
        self._unreported.pop(job, None)

        yield from self._publish_unread_value(job, response)

    def _ack_late(self, job: Job) -> Flow[None]:
        """Reports that an abandoned handler has succeeded, whether or not its job was kept."""
        path, body = reports.ack(job)
        try:
            response = yield from self._core.change(path, body, retry=False)
        except TenureError:
            on_response = _unread_value_logger(job)
            self._core.deliver_later(path, body, ends=job._lease, on_response=on_response)
        else:
            job._lease.end("this worker is done with it")
            yield from self._publish_unread_value(job, response)

    def _has_time(self, grace: float) -> bool:
        """Whether `run` should keep waiting for its stages. The grace period applies only while
        handlers run or their outcomes are unreported. Everything else ends soon after `stop`."""
        if not self._stopping:
            return True
        if self._running:
            return now() < self._grace.began + grace

        busy_until = self._quiet_since
        if any(job._attempt.has_started for job in self._unreported.copy()):
            busy_until = max(busy_until, self._grace.began + self._grace.seconds)
        return now() < busy_until + max(STOP_TIMEOUT, self._core.timeout / 10)

    def _log_cut_off_jobs(self) -> None:
        message = (
            "%s of `%s` is cut off, because its worker has stopped: that uses an attempt, and a "
            "running step has an unknown outcome. Give jobs more time with `grace`, which is %g s"
        )
        for job in self._running.copy():
            if job._attempt.has_started and not job._attempt.has_exited:
                log.warning(message, job._label, job.queue, self._grace.seconds)

    def _report_later(self) -> None:
        """Gives up the open receive call, and passes the outcomes that no server has received to
        the background thread."""
        for id in list(self._receivers):
            self._end_receiver(id)
        self._kept.give_up()
        for job, (path, body) in self._unreported.copy().items():
            on_response = _unread_value_logger(job)
            self._core.deliver_later(path, body, self._quiet_since, job._lease, on_response)


def _unread_value_logger(job: Job) -> Callable[[Json], None]:
    """For a report from the background thread, which must not run the program's `on_error`."""

    def log_if_unread(response: Json) -> None:
        if error := reports.unread_value_error(job, response):
            log.error("%s", error)

    return log_if_unread


def _handlers(
    queue: str | Sequence[str] | Mapping[str, Handler], handler: Handler | None
) -> dict[str, Handler]:
    if queue and isinstance(queue, Mapping) and handler is None:
        return dict(queue)
    if queue and not isinstance(queue, Mapping) and handler is not None:
        return dict.fromkeys([queue] if isinstance(queue, str) else queue, handler)
    raise InvalidError(
        "a worker needs queues and a handler, or a dict with a handler for each queue"
    )


def _error_of(job: Job, call: Handler) -> Flow[Exception | None]:
    """Returns the handler's error. Raises only what ends the worker's thread or task."""
    try:
        yield Do(lambda: call(job))
        if job._attempt.has_seen_stop:
            job.check()
        return None
    except (Abandoned, *EXITS):
        raise
    except BaseException as raised:
        error = readable(raised)
        if isinstance(error, asyncio.CancelledError) and asyncio._get_running_loop():
            raise

        if not isinstance(error, Exception):
            error = RuntimeError(f"the handler was interrupted by {describe(raised)}")
            error.__cause__ = raised
        return job._attempt.as_reported(error)


def _is_planned_pause(error: Exception, job: Job) -> bool:
    return isinstance(error, (Handover, Suspension)) or reports.find_snooze(error, job) is not None


def abandon_overdue(job: Job) -> NoReturn:
    """Abandons a handler that does not end, and raises the timeout."""
    job._abandon_overdue()
    if job._running_overtime() is None:
        message = (
            "the handler of %s of `%s` is still running after attempt %d timed out, "
            "and may overlap the next attempt"
        )
        log.error(message, job._label, job.queue, job.attempt)
    raise job._attempt.timeout_error()


def log_failure(error: BaseException, job: Job) -> None:
    level = logging.WARNING if isinstance(error, RetryableError) else logging.ERROR
    message = "%s of `%s` has failed in attempt %d of %d"
    log_error(error, message, job._label, job.queue, job.attempt, job.max_attempts, level=level)
