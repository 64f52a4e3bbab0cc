"""Adding many jobs with few calls.

The server takes a limited number of jobs in one call, and adds all of them or none. So the jobs are
sent in pieces, one after the other, and each piece is a change with its own request id. The first
piece that fails ends the call, so no job overtakes an earlier one.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from typing import Any, Unpack

from .._leases import django_db
from .._transport.core import Json, named, read_payload
from .._transport.errors import InvalidError, RefusedError, TenureError, UnknownError
from .._transport.flows import Flow, HasCore
from .handles import EnqueuedJob, EnqueuedJobBase
from .queues import JobOptions, check_merge, check_payload_size, new_job, send_jobs

# The server's limit.
PIECE_JOBS_MAX = 100
# By default, the server accepts 1.5 MiB. That leaves room for the longest trace context in each
# job.
PIECE_BYTES_MAX = 512 * 1024


class NewJob:
    """A job for `enqueue_many`, with the `payload` and the `options` of `enqueue`. Raises
    `InvalidError` for a mistake in them. Later changes to either are not sent."""

    def __init__(self, payload: object, **options: Unpack[JobOptions]) -> None:
        check_merge(payload, options)
        job = new_job(payload, options)
        _check_payload(job)
        if "headers" in job:
            job["headers"] = dict(job["headers"])

        self.payload = payload
        self.key = options.get("key")
        self._fields = job
        self._size = len(json.dumps(job))

    def __repr__(self) -> str:
        return "<NewJob>" if self.key is None else f"<NewJob {self.key}>"


def _check_payload(job: Json) -> None:
    """The server would notice a bad payload too, but only after adding the earlier pieces."""
    try:
        check_payload_size(read_payload(job, "payload"))
    except UnicodeEncodeError:
        raise InvalidError("the payload is not valid Unicode: pass it as bytes") from None


class EnqueueManyError(TenureError):
    """`enqueue_many` has stopped, for the reason in `__cause__`. Its three lists follow each other
    in the order of the jobs, and together account for each job."""

    def __init__(
        self, message: str, enqueued: list[Any], unknown: list[NewJob], not_enqueued: list[NewJob]
    ) -> None:
        super().__init__(message)
        self.enqueued = enqueued
        """What `enqueue` would have returned for each of the first jobs."""
        self.unknown = unknown
        """The next jobs. The server has added all of them or none, or may still add them."""
        self.not_enqueued = not_enqueued
        """The remaining jobs."""

    def __reduce__(self) -> tuple[type[TenureError], tuple[str]]:
        # Handles belong to a client, so only the message can pass to another process.
        return TenureError, (str(self),)


def enqueue_many(
    on: HasCore,
    queue: str,
    jobs: Iterable[NewJob],
    *,
    fence: bool = True,
    allow_transaction: bool = False,
) -> Flow[list[EnqueuedJob]]:
    """Adds any number of jobs to `queue`, in order, and returns a `JobHandle` for each:

        tenure.enqueue_many("mails", (tenure.NewJob(user, key=user) for user in users))

    jobs: the `NewJob`s. All are read before the first is sent, in pieces of up to 100.
    fence: as in `enqueue`. Unless every job has a `key`, each piece requires the enclosing locks.
    allow_transaction: as in `enqueue`.

    If a piece fails, this stops and raises `EnqueueManyError`, which says what became of each job.
    A repeat of the call adds no job with a `key` twice.
    """
    return add_jobs(on, EnqueuedJob, queue, jobs, fence, allow_transaction)


def add_jobs[J: EnqueuedJobBase](
    on: HasCore,
    kind: type[J],
    queue: str,
    jobs: Iterable[NewJob],
    fence: bool,
    allow_transaction: bool,
) -> Flow[list[J]]:
    jobs = list(jobs)
    for position, job in enumerate(jobs):
        if not isinstance(job, NewJob):
            raise InvalidError(
                f"the job at position {position} is a {type(job).__name__}: "
                "use tenure.NewJob(payload)"
            )
    if not allow_transaction:
        django_db.refuse_enqueue(queue)

    core = on._core
    is_fenced = fence and any(job.key is None for job in jobs)
    enqueued: list[J] = []
    for piece in _pieces(jobs):
        try:
            results = yield from send_jobs(core, queue, [job._fields for job in piece], is_fenced)
        except TenureError as error:
            raise _stopped(error, queue, enqueued, piece, jobs) from error
        for job, added in zip(piece, results, strict=True):
            enqueued.append(kind(core, queue, job.key, added))
    return enqueued


def _pieces(jobs: list[NewJob]) -> Iterator[list[NewJob]]:
    """A job that is larger than a piece goes alone."""
    piece: list[NewJob] = []
    size = 0
    for job in jobs:
        is_full = len(piece) == PIECE_JOBS_MAX or size + job._size > PIECE_BYTES_MAX
        if piece and is_full:
            yield piece
            piece = []
            size = 0
        piece.append(job)
        size += job._size

    if piece:
        yield piece


def _stopped(
    cause: TenureError, queue: str, enqueued: list[Any], piece: list[NewJob], jobs: list[NewJob]
) -> EnqueueManyError:
    unknown = piece if _may_have_added(cause) else []
    not_enqueued = jobs[len(enqueued) + len(unknown) :]

    if not isinstance(cause, RefusedError):
        named(cause, "enqueue_many")
    message = (
        f"enqueue_many has stopped after {len(enqueued)} of {len(jobs)} jobs for `{queue}` "
        f"({len(unknown)} unknown, {len(not_enqueued)} not enqueued): {cause}"
    )
    return EnqueueManyError(message, enqueued, unknown, not_enqueued)


def _may_have_added(cause: TenureError) -> bool:
    if isinstance(cause, RefusedError):
        return cause.outcome != "not_applied" or cause._follows_lost_try
    return isinstance(cause, UnknownError)
