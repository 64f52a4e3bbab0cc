"""The worker of `AsyncClient`, which runs the stages of `worker.py` in tasks.

Each handler gets its own task, so that its stage can cancel or abandon it, and still report.

A handler may block the event loop before the acks of its neighbours have left. The background
thread watches for that, and sends those acks itself. It also gives up the open receive call, whose
jobs would expire unread. That returns them to their queue without using an attempt, so a wrong
guess only costs a call.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import math
from collections.abc import Callable

from .._leases import django_db
from .._transport.clock import now
from .._transport.context import outside_of_work
from .._transport.core import Core, Json
from .._transport.errors import LostError, TenureError
from .._transport.flows import Flow, Pause, has_run
from . import attempt, reports, sigterm
from .attempt import Handover, StopReason
from .job import Job
from .local_end import POLL_PAUSE
from .worker import (
    CANCEL_WAIT,
    RUNNING_POLL,
    STOPPING_POLL,
    Receiver,
    Stage,
    WorkerBase,
    abandon_overdue,
    log_failure,
)

# The longest time between two checks of a job's lease and time limit.
CHECK_EVERY = 1.0
# When handlers have kept the next one from starting for this long, it lets the event loop work for
# `START_PAUSE` first. Sending an ack takes several iterations of the loop.
START_DELAY_MAX = 0.05
START_PAUSE = 0.002
# When the event loop is blocked for this long, the background thread acknowledges finished jobs.
BLOCKED_AFTER = 0.1

# The tasks of abandoned handlers. An event loop keeps only weak references to its tasks.
_disowned: set[asyncio.Task[None]] = set()


def _disown(task: asyncio.Task[None]) -> None:
    """Lets a task continue, but discards its result, and keeps `asyncio.run` from waiting for it
    when the program ends."""
    _disowned.add(task)
    task.add_done_callback(_disowned.discard)
    task.add_done_callback(lambda _: task.cancelled() or task.exception())
    # Despite its name, this function is documented: see "Extending" in the manual of asyncio.
    asyncio.tasks._unregister_task(task)


class _TaskPool:
    """Runs each stage in a task."""

    def __init__(self, core: Core, fail: Callable[[BaseException], None]) -> None:
        self.drained: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Done when the last stage has ended."""
        self._core = core
        self._fail = fail
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_cancelled = False

    def start(self, stages: list[Stage]) -> None:
        for stage in stages:
            task = asyncio.ensure_future(self._run(stage))
            self._tasks.add(task)
            task.add_done_callback(self._on_done)

    def cancel(self) -> None:
        """Cancels the running stages, and drops their successors."""
        self._is_cancelled = True
        for task in self._tasks:
            task.cancel()

    async def _run(self, stage: Stage) -> None:
        while True:
            successors = await self._core.run_async(stage.flow)
            if self._is_cancelled:
                return

            # In a new task, a round begins after the other jobs that have just finished, and takes
            # their acks along. Without other stages, that would gain nothing.
            if len(successors) != 1 or len(self._tasks) > 1:
                return self.start(successors)
            [stage] = successors

    def _on_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.remove(task)
        if not self._tasks:
            self.drained.set_result(None)

        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        if error is not None and not self._is_cancelled:
            self._fail(error)


class _StartGate:
    """Keeps handlers that block the event loop from running back to back, which would delay the
    acks of the first ones until the last one has returned."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._paused_at = 0.0

    async def wait(self, ready_at: float) -> None:
        async with self._lock:
            if now() - max(ready_at, self._paused_at) > START_DELAY_MAX:
                await asyncio.sleep(START_PAUSE)
                self._paused_at = now()


class _Supervisor:
    """Waits for the task of a handler, and cancels it when its job must stop."""

    def __init__(self, job: Job, task: asyncio.Task[None]) -> None:
        self._job = job
        self._task = task
        self._has_cancelled = False
        self._abandon_at = math.inf
        job._stop = self._cancel_from_any_thread

    async def wait(self) -> None:
        """Returns when the task is done, or must be abandoned."""
        job = self._job
        # Until the handler starts, its task watches the lease, and the time limit does not count.
        while not (job._attempt.has_started or self._task.done()):
            await self._wait_briefly(POLL_PAUSE)

        self._abandon_at = min(self._abandon_at, job._attempt.deadline + attempt.ABANDON_AFTER)
        await self._wait_until(job._attempt.deadline)
        self._cancel()

        # Give a cancelled handler time to end.
        await self._wait_until(math.inf)
        self._cancel()

        if self._task.done():
            job._stop = lambda: None  # This breaks a reference cycle.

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
        timeout = min(limit, CHECK_EVERY, max(job._lease.left(), POLL_PAUSE))
        try:
            # Unlike `await task`, this raises only if the worker is cancelled, not the handler.
            await asyncio.wait([self._task], timeout=timeout)
        except asyncio.CancelledError:
            if job._exits:
                raise
            job._attempt.ask_to_stop(StopReason.INTERRUPTED)
            self._abandon_at = min(self._abandon_at, now() + attempt.ABANDON_AFTER)
            self._cancel()

    def _check_lease(self) -> None:
        """If the lease is lost, cancels whatever another worker could repeat: see
        `local_end.py`."""
        job = self._job
        if not job._lease.lost():
            return

        if self._has_cancelled:
            # The cancellation has missed any task that the handler was not awaiting.
            job._attempt.in_progress.cancel_unprotected()
        elif job._lease.has_ended() or not job._attempt.in_progress.defers_cancellation():
            self._cancel()
        else:
            has_cancelled_work = job._attempt.in_progress.cancel_unprotected()
            if has_cancelled_work:
                job._attempt.note_stop_seen()

    def _cancel(self) -> None:
        if self._task.cancel():
            self._has_cancelled = True
            self._job._attempt.note_stop_seen()

    def _cancel_from_any_thread(self) -> None:
        with contextlib.suppress(RuntimeError):  # The program has ended its event loop.
            self._task.get_loop().call_soon_threadsafe(self._cancel)


class AsyncWorker(WorkerBase):
    """Runs the jobs of a queue in tasks. See `AsyncClient.worker`.

    Cancelling a handler does not stop a thread that it awaits, as with `asyncio.to_thread`. The
    thread is abandoned, and the job runs again even if the thread finishes. Its group does not wait
    for the thread either. So call `once` inside the thread, or use `Client.worker` for blocking
    work.
    """

    _database_check: asyncio.Future[None] | None = None
    _start_gate: _StartGate

    async def _handle(self, job: Job) -> None:
        """Calls the handler in its own task, which is cancelled when the job is lost or cancelled,
        or when the attempt times out."""
        # All tasks share Django's connections, so only broken ones may be closed. The job need not
        # wait: its queries run in the same thread, after the check.
        check = self._database_check
        if django_db.uses_django() and (check is None or check.done()):
            self._database_check = asyncio.ensure_future(django_db.close_broken_async())

        task = asyncio.ensure_future(self._run(job, ready_at=now()))
        await _Supervisor(job, task).wait()

        if not task.done():
            # The handler has ignored its cancellation.
            _disown(task)
            if job._attempt.has_timed_out():
                abandon_overdue(job)
            job._attempt.abandon("the worker has stopped")
            raise LostError(f"{job._label} is lost: the worker has stopped")

        if job._attempt.has_seen_stop:
            # Cancelling a task does not stop the thread of `asyncio.to_thread`.
            job._attempt.ask_to_stop(StopReason.ABANDONED)
        try:
            await task
        except asyncio.CancelledError as error:
            if job._attempt.is_interrupted and not job._attempt.has_started:
                raise Handover() from None
            job.check()
            raise RuntimeError("the handler has awaited something that was cancelled") from error

    async def _run(self, job: Job, ready_at: float) -> None:
        """Calls the handler in this task."""
        await self._start_gate.wait(ready_at)
        await self._core.run_async(self._admit(job))

        try:
            with job._attempt.in_task():
                result = self._handlers[job.queue](job)
                if inspect.isawaitable(result):
                    result = await result
                has_run(result)
                job._attempt.check_return()
            self._set_result(job, result)
        except SystemExit as error:
            # On `SystemExit`, asyncio ends the program, and `_process` only sees a cancelled task.
            job._exits = True
            log_failure(error, job)
            raise

        # The next handler may block the event loop before the stage of this job continues.
        job._needs_ack = job._attempt.result_counts()

    def _watch_event_loop(self, drained: asyncio.Future[None]) -> Flow[None]:
        """Runs in the background thread, and acknowledges finished jobs while the event loop is
        blocked. A job's age would not show that, because its ack may be part of a long poll."""
        loop = drained.get_loop()
        while not (drained.done() or loop.is_closed()):
            jobs = {*self._running.copy(), *self._unreported.copy()}
            stuck = [job for job in jobs if job._needs_ack]
            if stuck:
                with contextlib.suppress(RuntimeError):  # The program has ended its event loop.
                    loop.call_soon_threadsafe(stuck.clear)
            yield Pause(BLOCKED_AFTER)

            for job in stuck.copy():
                job._needs_ack = False
                self._core.background.spawn(self._ack_in_background(job))

    def _ack_in_background(self, job: Job) -> Flow[None]:
        response = yield from self._core.retry_until_response(*reports.ack(job))
        # If the job has died, the event loop repeats the ack, because only it may call `on_error`.
        job._is_acknowledged = reports.unread_value_error(job, response) is None
        job._lease.end("this worker is done with it")

    def _watch_receive(self, receiver: Receiver, drained: asyncio.Future[None]) -> Flow[None]:
        """Runs in the background thread, and gives up the open call of a blocked event loop. That
        is repeated during the block, because the request may fail, or overtake the call."""
        loop = drained.get_loop()
        given_up: Json | None = None

        while not (drained.done() or loop.is_closed()):
            turns: list[None] = []
            with contextlib.suppress(RuntimeError):  # The program has ended its event loop.
                loop.call_soon_threadsafe(turns.append, None)
            yield Pause(receiver.patience)
            if turns:
                continue

            given_up = receiver.claim_call() or given_up
            if given_up and given_up["sequence"] == receiver.sequence:
                request = {**given_up, "sequence": given_up["sequence"] + 1}
                with contextlib.suppress(TenureError):
                    yield from self._core.read(CANCEL_WAIT, request)

    async def run(self) -> None:
        """Runs jobs until `stop()`. If this is cancelled, or after SIGTERM as in `Worker.run`,
        running jobs may continue for the `grace` of the worker. Then they are cancelled, which uses
        an attempt."""
        self._core = self._client_core.active
        with sigterm.delaying_exit(self._mark_stopping, asyncio.get_running_loop()):
            await self._run_stages()
        await sigterm.wait_for_exit_async()

    async def _run_stages(self) -> None:
        """Runs the stages until the worker is stopped or one of them fails, and then shuts down."""
        self._start_gate = _StartGate()
        pool = _TaskPool(self._core, self._fail)
        with outside_of_work():
            receiver = self._new_receiver()
            pool.start(self._next_round(receiver))
        self._core.background.spawn(self._watch_event_loop(pool.drained))
        self._core.background.spawn(self._watch_receive(receiver, pool.drained))

        try:
            while not pool.drained.done() and self._has_time(math.inf):
                if self._failures or sigterm.is_pending:
                    break
                pause = STOPPING_POLL if self._stopping else RUNNING_POLL
                await asyncio.wait([pool.drained], timeout=pause)
        finally:
            await self._shut_down(pool)

        for failure in self._failures:
            if isinstance(failure, Exception):
                raise failure

    async def _shut_down(self, pool: _TaskPool) -> None:
        """Waits for the grace period, or for another cancellation."""
        self.stop()
        try:
            while not pool.drained.done() and self._has_time(self._grace.seconds):
                await asyncio.wait([pool.drained], timeout=STOPPING_POLL)
            await self._core.run_async(self._kept.wait())
        finally:
            self._log_cut_off_jobs()
            self._report_later()
            for job in self._running:
                job._attempt.ask_to_stop(StopReason.INTERRUPTED)
            pool.cancel()
        await asyncio.wait([pool.drained])
