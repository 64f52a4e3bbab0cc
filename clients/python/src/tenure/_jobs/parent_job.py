"""Names the running job in the calls that need memory on the server.

A full server refuses new work, but lets a running job use a little of its reserve. Otherwise a
backlog that has filled the memory could never drain.

These are also the calls that can have a key, so the job notes here which of them a wait would make
its handler repeat.
"""

from __future__ import annotations

from typing import Any, Callable, NamedTuple

from .._transport.core import Json

# The calls that may name a job, each with its name inside a transaction.
_CALLS = {
    "/v1/queues:enqueue": "job_enqueue",
    "/v1/reservations:reserve": "reserve",
    "/v1/idempotency:begin": "idempotency_begin",
    "/v1/idempotency:once": "record",
}
# The fields of a transaction that contain further operations.
_NESTING = ("then", "otherwise", "txn", "once", "ops")


class ParentJob(NamedTuple):
    id: str
    note_keyed_call: Callable[[str], None]


def with_parent_job(path: str, body: Json, job: ParentJob) -> Json:
    if path == "/v1/txn:run":
        return dict(_in_transaction(body, job))
    return _in_call(_CALLS[path], body, job) if path in _CALLS else body


def _in_call(call: str, body: Json, job: ParentJob) -> Json:
    is_step = "job_id" in body
    if is_step:
        return body

    if keyed_call := _describe_if_keyed(call, body):
        job.note_keyed_call(keyed_call)
    return {"parent_job": job.id, **body}


def _describe_if_keyed(call: str, body: Json) -> str:
    if call == "job_enqueue":
        has_key = any(job.get("key") for job in body.get("jobs", ()))
        return "`enqueue` with a key" if has_key else ""
    if call == "reserve":
        method = "take" if body.get("confirm") else "reserve"
        return f"`{method}` with a key" if body.get("key") else ""
    return "`once`"


def _in_transaction(part: Any, job: ParentJob) -> Any:
    """Returns a copy, because the program may run its transaction again in another job."""
    if isinstance(part, list):
        return [_in_transaction(operation, job) for operation in part]
    if not isinstance(part, dict):
        return part

    copy = dict(part)
    for field, value in part.items():
        if field in _NESTING:
            copy[field] = _in_transaction(value, job)
        elif field in _CALLS.values() and isinstance(value, dict):
            copy[field] = _in_call(field, value, job)
    return copy
