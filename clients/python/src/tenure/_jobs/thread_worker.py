"""The worker of `Client`, which runs the stages of `worker.py` in a pool of threads.

A handler runs in the thread of its stage. If it ignores its time limit, the caller of `run` gives
its slot to another thread, which reports the timeout.
"""

from __future__ import annotations

import math
import threading
from typing import Any

from .._leases import django_db
from .._transport.errors import LostError, TenureError
from .._transport.flows import Flow, has_run
from . import reports, sigterm
from .attempt import StopReason
from .job import Job
from .thread_pool import ThreadPool
from .worker import (
    RUNNING_POLL,
    STOPPING_POLL,
    Abandoned,
    Receiver,
    Stage,
    WorkerBase,
    abandon_overdue,
)

# With this many abandoned threads, a worker stops, because only a restart frees what they hold.
ABANDONED_MAX = 100
# How long handler threads may still report their outcome after the grace period.
REPORT_TIMEOUT = 0.5
# How long `run` waits for idle threads to close their database connections.
CLOSE_TIMEOUT = 1.0


class Worker(WorkerBase):
    """Runs the jobs of a queue in threads. See `Client.worker`."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._threads: dict[Job, threading.Thread] = {}
        """The thread of each running handler. Removing a job claims the right to end its
        attempt. After that, an abandoned handler can only report a late success."""
        self._abandoned: list[threading.Thread] = []

    def _handle(self, job: Job) -> None:
        """Calls the handler in this thread. Raises `Abandoned` if the worker has given up on the
        handler in the meantime."""
        self._threads[job] = threading.current_thread()
        try:
            django_db.close_old()
            django_db.close_broken()
            self._core.run(self._admit(job))
            with job._attempt:
                result = has_run(self._handlers[job.queue](job))
                job._attempt.check_return()
                self._set_result(job, result)
                job._has_succeeded = job._attempt.result_counts()
        except SystemExit as error:
            # Count `sys.exit` as a failed attempt. Otherwise the job would terminate one worker
            # after another.
            raise RuntimeError(f"the handler has called sys.exit({error.code!r})") from error
        finally:
            django_db.close_old()

            was_abandoned = self._threads.pop(job, None) is None
            if was_abandoned:
                if job._has_succeeded:
                    self._core.run(self._ack_late(job))
                raise Abandoned

    def _claim_overdue(self) -> list[Job]:
        """Takes the jobs away from handlers that have ignored their timeout."""
        claimed = []
        for job in self._threads.copy():
            if not job._is_overdue():
                continue
            thread = self._threads.pop(job, None)
            if thread:
                self._abandoned = [one for one in (*self._abandoned, thread) if one.is_alive()]
                claimed.append(job)
        return claimed

    def _give_up(self, jobs: list[Job]) -> None:
        """Ends the attempts of handlers that have ignored the end of the grace period."""
        for job in jobs:
            thread = self._threads.pop(job, None)
            if thread:
                job._span.end(LostError("the worker has stopped"))
                self._core.deliver_later(reports.NACK, reports.nack_interrupted(job))

    def run(self) -> None:
        """Runs jobs until `stop()`. After Ctrl-C or SIGTERM, running jobs may continue for the
        `grace` of the worker. Then the signal ends the program.

        That applies to SIGTERM if this is the main thread, and the program has set no handler, or
        that of `tenure.exit_on_sigterm()`.

        Raises `TenureError` if 100 abandoned handlers are still running. Restart the process
        then."""
        self._core = self._client_core.active
        with sigterm.delaying_exit(self._mark_stopping):
            self._run_stages()
        sigterm.wait_for_exit()

    def _run_stages(self) -> None:
        receiver = self._new_receiver()
        pool = ThreadPool(self._core, self._concurrency, self._fail)
        try:
            pool.start(self._next_round(receiver))
            while not pool.drained.is_set() and self._has_time(math.inf) and not sigterm.is_pending:
                self._supervise(receiver, pool)
        except BaseException:  # Ctrl-C or a signal.
            self._shut_down(receiver, pool)
            raise
        else:
            if sigterm.is_pending:
                self._shut_down(receiver, pool)
            else:
                self._core.run(self._kept.wait())
        finally:
            self._report_later()
            pool.close()
            if pool.drained.is_set():
                pool.join(CLOSE_TIMEOUT)

        if self._failures:
            raise self._failures[0]

    def _shut_down(self, receiver: Receiver, pool: ThreadPool) -> None:
        """Waits for the grace period, or for another interruption."""
        self.stop()
        try:
            while not pool.drained.is_set() and self._has_time(self._grace.seconds):
                self._supervise(receiver, pool)
            self._core.run(self._kept.wait())
        finally:
            self._log_cut_off_jobs()
        self._interrupt_handlers(pool)

    def _supervise(self, receiver: Receiver, pool: ThreadPool) -> None:
        """Replaces the threads of overdue handlers, and waits briefly for the worker's end."""
        for job in self._claim_overdue():
            if len(self._abandoned) >= ABANDONED_MAX and not self._stopping:
                message = (
                    f"the worker of `{self._name}` has stopped, because {ABANDONED_MAX} "
                    "handlers are still running after their timeout: restart this process"
                )
                self._fail(TenureError(message))
            pool.take_over(Stage(self._report_overdue(receiver, job)))

        pool.drained.wait(STOPPING_POLL if self._stopping else RUNNING_POLL)

    def _report_overdue(self, receiver: Receiver, job: Job) -> Flow[list[Stage]]:
        yield from self._run_attempt(job, abandon_overdue)
        return self._free_slot(receiver)

    def _interrupt_handlers(self, pool: ThreadPool) -> None:
        """Ends the attempts that have outlasted the grace period. Threads cannot be stopped from
        outside. But `check` raises in them, and they have a moment to report."""
        running = list(self._running)
        for job in running:
            job._attempt.ask_to_stop(StopReason.INTERRUPTED)
            job._attempt.abandon("the worker has stopped")

        if running:
            pool.drained.wait(REPORT_TIMEOUT)
        self._give_up(running)
