"""A job as other programs see it: they read it, wait for its result, steer it and send it values.

The server holds a read open until the job ends, so waiting for a result does not poll. Such a read
has its own connection, and never joins a batch. So a client keeps only a limited number open, and
any further callers poll, in batches.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Literal

from .._once.keys import Id, id_text
from .._once.results import json_or_text, to_json, to_sorted_json
from .._transport.clock import Duration, now
from .._transport.core import Core, Json, read_payload
from .._transport.durations import milliseconds, seconds_of
from .._transport.errors import (
    InvalidError,
    JobFailedError,
    NotFoundError,
    NotRetainedError,
    TenureError,
    command_line,
    describe_job,
    is_temporary,
    refused,
)
from .._transport.flows import Flow, Pause, Redirectable, awaiting, blocking
from .._transport.retries import PAUSE_MAX, PAUSE_MIN

log = logging.getLogger("tenure")

RESULT_BYTES_MAX = 16 << 10
# How long one call waits for a result. This bounds the delay that a frozen member can cause.
RESULT_WAIT_MAX = 20.0
# How many reads of one client may wait at a time. Processes often have only 1,024 file descriptors.
OPEN_READS_MAX = 100
# How often the callers beyond that limit read their jobs.
RESULT_POLL_PAUSE = 1.0

_GET = "/v1/jobs:get"
_FINISHED = ("done", "dead", "cancelled")

SendOutcome = Literal["stored", "repeat", "conflict", "too-late"]


@dataclass(frozen=True)
class JobCleanup:
    """The cleanup job of a job that has ended badly (preview)."""

    id: str
    state: str
    """As in `JobStatus`."""


@dataclass(frozen=True)
class DroppedValue:
    """A value that was sent to a job, and not stored."""

    name: str
    outcome: str
    """`conflict` or `too-late`."""
    value: str
    """Its first 120 bytes."""
    age: float
    """Seconds since it was last sent."""


@dataclass(frozen=True)
class JobStatus:
    """The state of a job. If only its key is still kept, the fields after `state` are empty."""

    id: str
    queue: str
    key: str | None
    state: str
    """`scheduled`, `held`, `ready`, `leased`, `backoff`, `snoozed`, `sleeping`, `waiting`,
    `needs-decision`, `done`, `dead` or `cancelled`."""
    attempt: int = 0
    """How many attempts the job has used, including a running one."""
    progress: str = ""
    """What its running handler has last reported."""
    waiting_for: list[str] = field(default_factory=list)
    """The names of the waits, sleeps or undecided steps that hold it up."""
    unread: list[str] = field(default_factory=list)
    """The names of the values that were sent to it, but that its handler has not read."""
    last_error: str = ""
    remaining: float = 0
    """Seconds until its pause or lease ends, or until a finished job is deleted. 0 for a dead
    job that stays until someone decides."""
    scheduled_at: datetime | None = None
    """The time of its schedule's tick, if it has one."""
    cleanup: JobCleanup | None = None
    """Its cleanup, if it has one. The job can then never be retried."""
    dropped_values: list[DroppedValue] = field(default_factory=list)
    """The last eight values that were sent to it in vain, oldest first."""


class JobHandleBase(Redirectable):
    def __init__(self, core: Core, id: str | None, queue: str | None, key: Id | None) -> None:
        self._core = core
        self._by_key: Json = {}
        if id is not None and queue is None and key is None:
            self._name: Json = {"id": id}
        elif id is None and queue is not None and key is not None:
            self._name = self._by_key = {"queue": queue, "key": id_text(key)}
        else:
            raise InvalidError("name the job by its id, or by its queue and key")

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {' '.join(map(str, self._name.values()))}>"


def status(handle: JobHandleBase) -> Flow[JobStatus]:
    """Returns the job's state, and what it waits for. Raises `NotFoundError` for an unknown job."""
    try:
        job = yield from _read(handle)
    except NotRetainedError as error:
        return JobStatus(id=error.facts["job"], state=error.facts["state"], **handle._by_key)

    cleanup = job.get("cleanup")
    return JobStatus(
        id=job["id"],
        queue=job["queue"],
        key=job.get("key"),
        state=job["state"],
        attempt=job["attempt"],
        progress=job["progress"],
        waiting_for=job["waiting_for"],
        unread=job["unread"],
        last_error=_last_error(job),
        remaining=int(job["remaining_ms"]) / 1000,
        scheduled_at=tick_of(job["headers"]),
        cleanup=JobCleanup(cleanup["id"], cleanup["state"]) if cleanup else None,
        dropped_values=[_dropped_value(one) for one in job.get("dropped_values", ())],
    )


def _dropped_value(found: Json) -> DroppedValue:
    return DroppedValue(
        found["name"], found["outcome"], found["value"], int(found["age_ms"]) / 1000
    )


def result(handle: JobHandleBase, wait: Duration = 0) -> Flow[Any]:
    """Returns what the job's handler has returned. A result that is not JSON is returned as text or
    bytes.

    wait: how many seconds to wait for the job, even through an outage, or `math.inf`. After that,
    `InFlightError` is raised, with `facts["state"]` and `facts["waiting_for"]`. The job continues.

    Raises `JobFailedError` if the job is dead or cancelled, `NotRetainedError` if its result was
    not kept, and `NotFoundError` if it is unknown. By default, a queue keeps its last 10,000
    results for a day.
    """
    deadline = now() + seconds_of(wait, "wait")
    pause = PAUSE_MIN
    while (remaining := deadline - now()) > 0:
        must_poll = len(handle._core.open_result_reads) >= OPEN_READS_MAX
        try:
            if must_poll:
                job = yield from _poll(handle)
            else:
                job = yield from _read_when_finished(handle, min(remaining, RESULT_WAIT_MAX))
        except TenureError as error:
            if not is_temporary(error):
                raise
            yield Pause(min(pause, remaining))
            pause = min(pause * 2, PAUSE_MAX)
            continue

        if job["state"] in _FINISHED or now() >= deadline:
            return _result_of(job, handle._core.namespace)
        if must_poll:
            # All callers wake at the same moment, so that their reads share batches.
            until_poll = RESULT_POLL_PAUSE - now() % RESULT_POLL_PAUSE
            yield Pause(min(until_poll, max(deadline - now(), 0)))

    job = yield from _read(handle)
    return _result_of(job, handle._core.namespace)


def cancel(handle: JobHandleBase, reason: str = "") -> Flow[str]:
    """Cancels the job with this `reason`, and returns its state after the call. `leased` means that
    its worker is asked to stop, and `done` that it is too late. No step is undone. Raises
    `NotFoundError` for an unknown job."""
    try:
        response = yield from _change(handle, "/v1/queues:cancel", reason=reason)
    except NotRetainedError as error:
        return error.facts["state"]
    return str(response["state"])


def run_now(handle: JobHandleBase) -> Flow[bool]:
    """Ends the job's delay, backoff, snooze or sleep, but not a wait for a value or a decision.
    A job that a change of its steps has stopped tries again. Returns whether it has ended a pause.
    Raises `NotFoundError` for an unknown job."""
    try:
        response = yield from _change(handle, "/v1/jobs:run-now")
    except NotRetainedError:
        return False
    return bool(response["woken"])


def send(handle: JobHandleBase, name: str, value: object = True) -> Flow[SendOutcome]:
    """Sends a value to the job's wait with this `name`, which need not have begun.
    Waits are a preview.

    value: up to 256 KiB of anything that JSON can hold, except `None`.

    Returns `stored`, or why nothing has changed: `repeat` (the name has this value), `conflict` (it
    has another, or belongs to a step or a sleep), or `too-late` (the wait has timed out, or the job
    is done or cancelled). The last two drop the value, so they are also logged. Raises
    `NotFoundError` for an unknown job, and `NotRetainedError` if only its key is still kept.
    """
    if value is None:
        raise InvalidError("the value is None, which would look like a timeout: send True instead")
    if isinstance(value, (bytes, bytearray, memoryview)):
        raise InvalidError("the value is bytes: parse or decode it first, as with json.loads(body)")
    try:
        text = to_sorted_json(value).encode(errors="backslashreplace").decode()
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidError(f"the value must be a JSON value: {error}") from None

    response = yield from _change(handle, "/v1/jobs:send", name=name, value=text)
    outcome: SendOutcome = response["outcome"]
    if outcome in ("conflict", "too-late"):
        log.warning("the value `%s` for %s is dropped: %s", name, _label(handle), outcome)
    return outcome


class JobHandle(JobHandleBase):
    """Refers to a job, which need not exist."""

    status = blocking(status)
    result = blocking(result)
    cancel = blocking(cancel)
    run_now = blocking(run_now)
    send = blocking(send)


class AsyncJobHandle(JobHandleBase):
    """A `JobHandle` for asyncio."""

    status = awaiting(status)
    result = awaiting(result)
    cancel = awaiting(cancel)
    run_now = awaiting(run_now)
    send = awaiting(send)


class EnqueuedJobBase(JobHandleBase):
    def __init__(self, core: Core, queue: str, key: Id | None, response: Json) -> None:
        # Calls use the id, because the key may later belong to another job.
        super().__init__(core, response["id"], None, None)
        if key is not None:
            self._by_key = {"queue": queue, "key": id_text(key)}

        self.id: str = response["id"]
        self.duplicate: bool = response["duplicate"]
        """Whether the key or merge key was taken, so that this is the earlier job."""
        self.state: str | None = response.get("state")
        """For a duplicate: the state of the earlier job at the time of the enqueue."""

    def __str__(self) -> str:
        return self.id


class EnqueuedJob(EnqueuedJobBase, JobHandle):
    """The `JobHandle` that `enqueue` returns."""


class AsyncEnqueuedJob(EnqueuedJobBase, AsyncJobHandle):
    """An `EnqueuedJob` for asyncio."""


def tick_of(headers: dict[str, str]) -> datetime | None:
    """The time of a schedule's tick. Any producer can set this header, so it may be invalid."""
    try:
        return datetime.fromtimestamp(int(headers["tenure-tick-ms"]) / 1000, UTC)
    except KeyError, ValueError, OverflowError, OSError:
        return None


def encode_result(value: object) -> Json:
    """Returns the fields for an ack. Raises if the value cannot be stored."""
    if value is None:
        return {}
    body = to_json(value)
    if len(body) > RESULT_BYTES_MAX:
        raise InvalidError(f"it has {len(body)} bytes, and at most 16 KiB are stored")
    return {"result": body.decode()}


def _label(handle: JobHandleBase) -> str:
    if "id" in handle._name:
        return describe_job(handle._name["id"], handle._by_key.get("key"))
    return f"the job with the key `{handle._name['key']}` in `{handle._name['queue']}`"


def _read(handle: JobHandleBase) -> Flow[Json]:
    return _job_of(handle, handle._core.read(_GET, handle._name))


def _poll(handle: JobHandleBase) -> Flow[Json]:
    """Leaves retries to the caller, which has a deadline."""
    core = handle._core
    return _job_of(handle, core.try_once(_GET, handle._name, core.timeout / 3))


def _read_when_finished(handle: JobHandleBase, wait: float) -> Flow[Json]:
    """A retry needs a shorter wait, so it is left to the caller."""
    core = handle._core
    body = {**handle._name, "wait_ms": milliseconds(wait, "wait")}

    open_reads, token = core.open_result_reads, object()
    open_reads.add(token)
    try:
        return (yield from _job_of(handle, core.try_once(_GET, body, wait + core.timeout / 3)))
    finally:
        open_reads.discard(token)


def _job_of(handle: JobHandleBase, call: Flow[Json]) -> Flow[Json]:
    response = yield from _explain_absence(handle, call)
    job: Json = response["job"]
    return job


def _change(handle: JobHandleBase, path: str, **fields: str) -> Flow[Json]:
    return _explain_absence(handle, handle._core.change(path, {**handle._name, **fields}))


def _explain_absence(handle: JobHandleBase, call: Flow[Json]) -> Flow[Json]:
    """Makes the call. If an enqueued job is gone, its key may still know how it has ended."""
    try:
        return (yield from call)
    except NotFoundError:
        if isinstance(handle, EnqueuedJobBase) and handle._by_key:
            try:
                yield from handle._core.read(_GET, handle._by_key)
            except (NotFoundError, NotRetainedError) as error:
                if error.facts.get("job") == handle.id:
                    raise error from None
        raise


def _result_of(job: Json, namespace: str) -> Any:
    id = job["id"]
    key = job.get("key")
    state = job["state"]
    if state in ("dead", "cancelled"):
        error = job["attempts"][-1]["error"] if state == "dead" and job["attempts"] else ""
        raise JobFailedError(id, state, error or job["reason"], key)

    facts = {"job": id, "state": state}
    if state != "done":
        facts["waiting_for"] = ",".join(job["waiting_for"])
        detail = f"{describe_job(id, key)} has not finished: {_describe_state(job, namespace)}"
        raise refused({"code": "IN_FLIGHT", "detail": detail, "facts": facts, "retryable": True})
    if job["reason"]:
        detail = f"{describe_job(id, key)} is done, but {job['reason']}"
        raise refused({"code": "RESULT_NOT_RETAINED", "detail": detail, "facts": facts})

    body = read_payload(job, "result")
    try:
        return json_or_text(body.decode()) if body else None
    except UnicodeDecodeError:
        return body


def _describe_state(job: Json, namespace: str) -> str:
    names = ", ".join(f"`{name}`" for name in job["waiting_for"])
    if job.get("reason_code") == "steps-changed":
        get = command_line(namespace, "job get", job["id"])
        return f"its handler no longer replays {names}: see `{get}`"

    error = _last_error(job)
    descriptions = {
        "waiting": f"it waits for {names}",
        "sleeping": f"it sleeps in {names}",
        "needs-decision": job.get("reason") or f"its step {names} needs a decision",
        "snoozed": "it is snoozed",
        "backoff": f"it waits for a retry after: {error}" if error else "it waits for a retry",
    }
    return descriptions.get(job["state"], f"its state is {job['state']}")


def _last_error(job: Json) -> str:
    """The reason of a release is not an error."""
    errors = [one["error"] for one in job["attempts"] if one["error"] and one["how"] != "released"]
    return str(errors[-1]) if errors else ""
