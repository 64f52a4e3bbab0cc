"""The threads of a `Worker`, which run the stages of `worker.py`.

A thread that has finished a stage takes the next one itself, and calls one more thread only if
further stages are queued. That thread does the same. So no stage waits for a handler, but quick
jobs need few threads, and a worker with one slot never changes its thread.

A thread that has finished a stage prefers a job, so the acks of quick jobs add up. A thread that
was called prefers the other stages, which send acks. It gets its turn as soon as a handler blocks
or has used its time slice, so an ack does not wait for the remaining jobs of its batch to start.

Threads are started on demand, and stay until the pool is closed, because handlers keep database
connections in them. A thread closes Django's connections when it ends. Under gevent the threads
are greenlets.
"""

from __future__ import annotations

import contextvars
import itertools
import threading
from collections import deque
from collections.abc import Callable

from .._leases import django_db
from .._transport.context import outside_of_work
from .._transport.core import Core
from .worker import Abandoned, Stage


class ThreadPool:
    """Runs stages in up to `size` threads, not counting abandoned ones."""

    def __init__(self, core: Core, size: int, fail: Callable[[BaseException], None]) -> None:
        self.drained = threading.Event()
        """Set when the last stage has ended."""
        self._core = core
        self._size = size
        self._fail = fail
        with outside_of_work():
            self._context = contextvars.copy_context()
        self._numbers = itertools.count()

        self._lock = threading.Lock()
        self._wakeup = threading.Condition(self._lock)
        self._thread_ended = threading.Condition(self._lock)
        self._jobs: deque[Stage] = deque()
        self._calls: deque[Stage] = deque()
        """The queued stages that run no job."""
        self._unfinished = 0
        """How many stages are queued or running."""
        self._threads = 0
        self._idle_threads = 0
        self._is_thread_coming = False
        """A thread was started or woken, and has not looked at the queue yet."""
        self._is_closed = False

    def start(self, stages: list[Stage]) -> None:
        with self._lock:
            self._enqueue(stages)
            self._unfinished += len(stages)
        self._call_thread()

    def take_over(self, stage: Stage) -> None:
        """Continues with `stage` in place of a thread whose own stage will raise `Abandoned`."""
        with self._lock:
            self._enqueue([stage])
            self._threads -= 1
        self._call_thread()

    def close(self) -> None:
        """Lets each thread end as soon as it has nothing to do."""
        with self._lock:
            self._is_closed = True
            self._wakeup.notify_all()

    def join(self, timeout: float) -> None:
        """After `close`, waits until all threads have ended, except abandoned ones."""
        with self._lock:
            self._thread_ended.wait_for(lambda: not self._threads, timeout)

    def _enqueue(self, stages: list[Stage]) -> None:
        for stage in stages:
            queue = self._jobs if stage.runs_job else self._calls
            queue.append(stage)

    def _has_queued(self) -> bool:
        return bool(self._jobs or self._calls)

    def _call_thread(self) -> None:
        """Wakes or starts a thread, if a queued stage needs one."""
        with self._lock:
            if self._is_thread_coming or not self._has_queued():
                return
            if self._idle_threads:
                self._is_thread_coming = True
                self._wakeup.notify()
                return
            # Each stage needs a slot, so one of the threads is about to finish its stage.
            if self._threads == self._size:
                return
            self._is_thread_coming = True
            self._threads += 1

        name = f"tenure-worker-{next(self._numbers)}"
        thread = threading.Thread(target=self._serve, name=name, daemon=True)
        try:
            # Where threads inherit a context, it must be that of `run`, and not that of a handler.
            self._context.copy().run(thread.start)
        except RuntimeError as error:  # The process has reached its limit of threads.
            with self._lock:
                self._is_thread_coming = False
                self._threads -= 1
            self._fail(error)

    def _serve(self) -> None:
        try:
            self._run_stages()
        except Abandoned:
            return
        finally:
            django_db.close_all()

        with self._lock:
            self._threads -= 1
            self._thread_ended.notify_all()

    def _run_stages(self) -> None:
        with self._lock:
            self._is_thread_coming = False
            stage = self._take(was_called=True)

        while stage is not None:
            if self._has_queued():
                self._call_thread()

            try:
                successors = self._core.run(stage.flow)
            except Abandoned:
                raise
            except BaseException as error:
                successors = []
                self._fail(error)

            with self._lock:
                self._enqueue(successors)
                self._unfinished += len(successors) - 1
                if not self._unfinished:
                    self.drained.set()
                stage = self._take(was_called=False)

    def _take(self, was_called: bool) -> Stage | None:
        """Waits for a stage, or returns `None` if the thread must end. The caller has the lock."""
        while not self._has_queued():
            if self._is_closed:
                return None

            self._idle_threads += 1
            self._wakeup.wait()
            self._idle_threads -= 1
            self._is_thread_coming = False
            was_called = True

        if self._calls and (was_called or not self._jobs):
            return self._calls.popleft()
        return self._jobs.popleft()
