"""Names the running job in the calls that need memory on the server.

A full server refuses new work, but lets a running job use a little of its reserve. Otherwise a
backlog that has filled the memory could never drain.

Every change passes here, so the job also notes which of them a wait would make its handler repeat.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from .._transport.core import Json

# The calls that may name a job, each with its name inside a transaction.
_CALLS = {
    "/v1/queues:enqueue": "job_enqueue",
    "/v1/reservations:reserve": "reserve",
    "/v1/idempotency:begin": "idempotency_begin",
    "/v1/idempotency:once": "record",
}
# The other changes that a repeat would make again, with their names inside a transaction.
_CHANGES = {
    "/v1/counters:add": "counter_add",
    "/v1/counters:set": "counter_set",
    "/v1/counters:delete": "counter_delete",
    "/v1/sequences:next": "sequence_next",
    "/v1/pools:restock": "pool_restock",
}
# The fields of a transaction that contain further operations.
_NESTING = ("then", "otherwise", "txn", "once", "ops")


class ParentJob(NamedTuple):
    id: str
    note_keyed_call: Callable[[str], None]
    note_change: Callable[[str], None]


def with_parent_job(path: str, body: Json, job: ParentJob) -> Json:
    if path == "/v1/txn:run":
        return dict(_in_transaction(body, job))
    if path in _CHANGES:
        job.note_change(_describe_change(_CHANGES[path], body))
    return _in_call(_CALLS[path], body, job) if path in _CALLS else body


def _in_call(call: str, body: Json, job: ParentJob) -> Json:
    is_step = "job_id" in body
    if is_step:
        return body

    if keyed_call := _describe_if_keyed(call, body):
        job.note_keyed_call(keyed_call)
    elif call == "job_enqueue":
        job.note_change(f"an enqueue to `{body.get('queue')}`")
    elif body.get("confirm"):
        job.note_change(f"a reservation of `{body.get('pool')}`")
    return {"parent_job": job.id, **body}


def _describe_if_keyed(call: str, body: Json) -> str:
    if call == "job_enqueue":
        has_key = any(job.get("key") for job in body.get("jobs", ()))
        return "`enqueue` with a key" if has_key else ""
    if call == "reserve":
        method = "take" if body.get("confirm") else "reserve"
        return f"`{method}` with a key" if body.get("key") else ""
    return "`once`"


def _describe_change(call: str, body: Json) -> str:
    kind = call.partition("_")[0]
    return f"a change of the {kind} `{body.get('name')}`"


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
        elif field in _CHANGES.values() and isinstance(value, dict):
            job.note_change(_describe_change(field, value))
    return copy
