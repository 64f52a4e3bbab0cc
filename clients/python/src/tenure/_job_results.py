"""The result of a job: how a worker stores it, and how a producer waits for it."""

from __future__ import annotations

import json
from typing import Any, Callable, Optional

from ._core import Core, Json, read_payload
from ._errors import (
    InvalidError,
    JobFailedError,
    NotFoundError,
    NotRetainedError,
    TenureError,
    is_temporary,
    refused,
)
from ._flows import Flow, HasCore, Pause, awaiting, blocking
from ._keys import Id, id_text
from ._lease import now
from ._results import to_json

RESULT_BYTES_MAX = 16 << 10
POLL_PAUSE_MIN, POLL_PAUSE_MAX = 0.02, 0.5


def encode_result(value: object) -> Json:
    """Returns the fields for an ack. Raises if the value cannot be stored."""
    if value is None:
        return {}
    body = to_json(value)
    if len(body) > RESULT_BYTES_MAX:
        raise InvalidError(f"it has {len(body)} bytes, and at most 16 KiB are stored")
    return {"result": body.decode()}


def job_result(
    on: HasCore,
    id: Optional[str] = None,
    *,
    queue: Optional[str] = None,
    key: Optional[Id] = None,
    wait: float = 0,
) -> Flow[Any]:
    """Returns what the handler of a job has returned. Name the job by its `id`, or by its `queue`
    and `key`. A result that is not JSON is returned as text or bytes.

    wait: how many seconds to wait for the job, even through an outage, or `math.inf`. After that,
    `InFlightError` is raised, with `facts["state"]`. The job continues.

    Raises `JobFailedError` if the job is dead or cancelled, `NotRetainedError` if its result was
    not kept, and `NotFoundError` if it is unknown. By default, a queue keeps its last 10,000
    results for a day.
    """
    if id is not None and queue is None and key is None:
        name = {"id": id}
    elif id is None and queue is not None and key is not None:
        name = {"queue": queue, "key": id_text(key)}
    else:
        raise InvalidError("name the job by its id, or by its queue and key")
    return (yield from _poll(lambda: _read(on._core, name), wait))


def _read(core: Core, name: Json) -> Flow[Json]:
    job: Json = (yield from core.read("/v1/jobs:get", name))["job"]
    return job


def _poll(read: Callable[[], Flow[Json]], wait: float) -> Flow[Any]:
    until, pause = now() + wait, POLL_PAUSE_MIN
    while True:
        try:
            return _result_of((yield from read()))
        except TenureError as error:
            left = until - now()
            if not (left > 0 and is_temporary(error)):
                raise
        yield Pause(min(pause, left))
        pause = min(pause * 1.5, POLL_PAUSE_MAX)


def _result_of(job: Json) -> Any:
    id, state, reason = job["id"], job["state"], job["reason"]
    facts = {"job": id, "state": state}
    if state in ("dead", "cancelled"):
        error = job["attempts"][-1]["error"] if state == "dead" and job["attempts"] else ""
        raise JobFailedError(id, state, error or reason)
    if state != "done":
        detail = f"job {id} has not finished: its state is {state}"
        raise refused({"code": "IN_FLIGHT", "detail": detail, "facts": facts, "retryable": True})
    if reason:
        detail = f"job {id} is done, but {reason}"
        raise refused({"code": "RESULT_NOT_RETAINED", "detail": detail, "facts": facts})
    body = read_payload(job, "result")
    try:
        return json.loads(body.decode()) if body else None
    except UnicodeDecodeError:
        return body
    except ValueError:
        return body.decode()


class EnqueuedJobBase(HasCore):
    def __init__(self, core: Core, queue: str, key: Optional[Id], response: Json) -> None:
        self._core, self._queue, self._key = core, queue, key
        self.id: str = response["id"]
        self.duplicate: bool = response["duplicate"]
        """Whether the key or merge key was taken, so that this is the earlier job."""
        self.state: Optional[str] = response.get("state")
        """For a duplicate: the state of the earlier job at the time of the enqueue."""

    def __str__(self) -> str:
        return self.id

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.id} of {self._queue}>"


def result(job: EnqueuedJobBase, wait: float = 0) -> Flow[Any]:
    """Returns what the job's handler has returned. See `Client.job_result`."""
    return (yield from _poll(lambda: _read_own(job), wait))


def _read_own(job: EnqueuedJobBase) -> Flow[Json]:
    """Prefers the key, which usually outlives the job. But it may be free again, or reused."""
    if job._key is not None:
        try:
            found = yield from _read(job._core, {"queue": job._queue, "key": id_text(job._key)})
            if found["id"] == job.id:
                return found
        except (NotFoundError, NotRetainedError) as error:
            if error.facts.get("job") == job.id:
                raise
    return (yield from _read(job._core, {"id": job.id}))


class EnqueuedJob(EnqueuedJobBase):
    """What `enqueue` returns."""

    result = blocking(result)


class AsyncEnqueuedJob(EnqueuedJobBase):
    """An `EnqueuedJob` for asyncio."""

    result = awaiting(result)
