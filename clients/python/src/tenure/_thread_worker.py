"""The worker of `Client`, which runs each loop of `_worker.py` in a thread.

A handler runs in the thread of its loop. If it ignores its time limit, the caller of `run` starts
another thread, which reports the timeout and takes the next job.
"""

from __future__ import annotations

import math
import threading
from typing import Any, Dict, List, Optional, Tuple

from . import _databases
from . import _job_reports as reports
from ._errors import LostError, TenureError
from ._flows import has_run
from ._lease import now
from ._running_job import Job
from ._worker import RUNNING_POLL, STOPPING_POLL, Abandoned, WorkerBase, abandon_overdue

# With this many abandoned threads, a worker stops, because only a restart frees what they hold.
ABANDONED_MAX = 100
# How long handler threads may still report their outcome after the grace period.
REPORT_TIMEOUT = 0.5


class Worker(WorkerBase):
    """Runs the jobs of a queue in threads. See `Client.worker`."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._threads: Dict[Job, threading.Thread] = {}
        """The thread of each running handler. Removing a job claims the right to end its
        attempt. After that, an abandoned handler can only report a late success."""
        self._abandoned: List[threading.Thread] = []

    def _handle(self, job: Job) -> None:
        """Calls the handler in this thread. Raises `Abandoned` if the worker has given up on the
        handler in the meantime."""
        self._threads[job] = threading.current_thread()
        job._steps.enter_handler()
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
                    self._core.deliver_later(*reports.ack(job))
                raise Abandoned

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
                self._core.deliver_later(reports.NACK, reports.nack_interrupted(job))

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
                    self._core.run(self._attempt(overdue, abandon_overdue))
                self._core.run(self._loop())
            except Abandoned:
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
