"""Overtime: a worker keeps the job of a group while its abandoned handler is still running.

A report would let the group continue, and the old handler could then overwrite what the next job
writes. So the worker frees the slot and abandons the handler's leases, but keeps renewing the job,
for one more time limit and at least a minute. Its report waits until the handler has ended, that
time is up, or the worker's grace period is over.

The background thread watches these jobs, so they need no thread or task of the worker.
"""

from __future__ import annotations

import logging
import math
from typing import TYPE_CHECKING

from .._transport.clock import now
from .._transport.core import Json
from .._transport.flows import Flow, Pause
from .._transport.threads import mutex
from .attempt import GracePeriod
from .local_end import POLL_PAUSE

if TYPE_CHECKING:
    from .job import Job

log = logging.getLogger("tenure")

OVERTIME_MIN = 60.0


class Overtime:
    """The overtime of one job. Its heartbeats and its worker may both notice that it begins or
    ends, but each is logged once."""

    def __init__(self, label: str, queue: str, group: str, timeout: float) -> None:
        self._names = (label, queue, group)
        self._seconds = max(timeout, OVERTIME_MIN)
        self._ends_at = math.inf
        self._is_given_up = False
        self._mutex = mutex()

    @property
    def has_begun(self) -> bool:
        return self._ends_at < math.inf

    def is_spent(self) -> bool:
        return now() >= self._ends_at

    def begin(self) -> None:
        with self._mutex:
            if self.has_begun:
                return
            self._ends_at = now() + self._seconds

        message = (
            "the abandoned handler of %s of `%s` is still running, so the worker keeps the job, "
            "and the group `%s` waits for up to %g s"
        )
        log.warning(message, *self._names, self._seconds)

    def give_up(self) -> None:
        with self._mutex:
            if self._is_given_up:
                return
            self._is_given_up = True

        message = (
            "the worker gives up %s of `%s`, although its abandoned handler is still running: "
            "that may overlap the next attempt, or the next job of the group `%s`"
        )
        log.warning(message, *self._names)


class KeptJobs:
    """The jobs of a worker that are in their overtime, with the reports that have to wait."""

    def __init__(self, grace: GracePeriod) -> None:
        self._grace = grace
        self._reports: dict[Job, tuple[Overtime, str, Json]] = {}

    def __contains__(self, job: Job) -> bool:
        return job in self._reports

    def keep(self, job: Job, overtime: Overtime, path: str, body: Json) -> None:
        self._reports[job] = (overtime, path, body)
        job._core.background.spawn(self._watch(job, overtime))

    def wait(self) -> Flow[None]:
        """For a worker that has stopped. This ends with its grace period at the latest."""
        while self._reports:
            yield Pause(POLL_PAUSE)

    def give_up(self) -> None:
        for job in self._reports.copy():
            self._report(job)

    def _watch(self, job: Job, overtime: Overtime) -> Flow[None]:
        attempt = job._attempt
        while self._grace.left() > 0 and not (overtime.is_spent() or job._lease.has_ended()):
            # After a success, the handler's thread sends the ack, and then ends the lease.
            if attempt.is_interrupted or (attempt.has_exited and not job._has_succeeded):
                break
            yield Pause(POLL_PAUSE)
        self._report(job)

    def _report(self, job: Job) -> None:
        """Removes the job last, or its worker could exit before the report is on its way."""
        kept = self._reports.get(job)
        if kept is not None and not job._has_succeeded:
            overtime, path, body = kept
            if job._attempt.has_exited:
                body.pop("abandoned", None)
            else:
                overtime.give_up()
            job._core.deliver_later(path, body, ends=job._lease)

        self._reports.pop(job, None)
