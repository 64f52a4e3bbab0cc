"""The slots of a worker, which decide what its next receive call acknowledges and asks for.

A job has a slot from its delivery until its outcome is stored, or until its ack is put into the
call that asks for its successor. A call asks for all free slots, so no job is prefetched.

One call is open at a time. If it returns at once, the jobs that finish meanwhile join the next
call. If it may wait for new jobs, they are acknowledged alone, so no ack waits for a long poll.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from .._transport.threads import mutex
from .job import Job

# How many jobs the server acknowledges or delivers in one call.
JOBS_PER_CALL = 100
# The limit for the results in one call. Even with JSON's escapes, they fit into a request.
RESULT_BYTES_PER_CALL = 256 << 10


class Call(NamedTuple):
    """The plan for one receive call."""

    finished: list[Job]
    """The jobs that it acknowledges."""
    wanted: int
    may_wait: bool


class Slots:
    """Thread-safe. A *round* of the receive loop makes one call, and rounds never overlap."""

    def __init__(self, count: int) -> None:
        self._count = self._free = count
        self._finished: deque[Job] = deque()
        """The jobs whose acks join the next call. They still have their slots."""
        self._collects_acks = True
        self._is_in_round = False
        self._has_backlog = False
        """The last call got all the jobs that it asked for, without waiting."""
        self._mutex = mutex()

    def free(self) -> None:
        """Frees the slot of a job whose outcome is stored."""
        with self._mutex:
            self._free += 1

    def collect_ack(self, job: Job) -> bool:
        """Keeps the ack of a job for the next call. Returns false if it must be sent alone."""
        with self._mutex:
            if self._collects_acks:
                self._finished.append(job)
            return self._collects_acks

    def stop_collecting(self) -> list[Job]:
        """Refuses acks until the round ends. Returns the jobs whose acks were collected."""
        with self._mutex:
            self._collects_acks = False
            finished = list(self._finished)
            self._finished.clear()
            return finished

    def begin_round(self) -> bool:
        """Returns whether the caller must run a round: none is running, and it could get a job."""
        with self._mutex:
            if self._is_in_round or not (self._free or self._finished):
                return False
            self._is_in_round = True
            return True

    def plan_call(self) -> Call:
        with self._mutex:
            finished = self._take_finished()
            self._free += len(finished)

            # With a backlog, the running jobs should join the next call, so this one must be quick.
            expects_acks = self._has_backlog and self._free < self._count
            may_wait = not (expects_acks or self._finished)
            self._collects_acks = not may_wait
            return Call(finished, min(self._free, JOBS_PER_CALL), may_wait)

    def end_round(self, taken: int = 0, has_backlog: bool = False) -> None:
        """`taken` counts the slots for new jobs, or for the acks that the call has not stored."""
        with self._mutex:
            self._free -= taken
            self._has_backlog = has_backlog
            self._collects_acks = True
            self._is_in_round = False

    def _take_finished(self) -> list[Job]:
        """Takes as many finished jobs as fit into one call."""
        taken: list[Job] = []
        result_bytes = 0
        while self._finished and len(taken) < JOBS_PER_CALL:
            result_bytes += len(self._finished[0]._result.get("result", "").encode())
            if result_bytes > RESULT_BYTES_PER_CALL:
                break
            taken.append(self._finished.popleft())
        return taken
