"""Names the running job in the calls that need memory on the server.

A full server refuses new work, but lets a running job use a little of its reserve. Otherwise a
backlog that has filled the memory could never drain.
"""

from __future__ import annotations

from typing import Any, Dict

from ._scope import current_work

# The calls that may name a job, each with its name inside a transaction.
_CALLS = {
    "/v1/queues:enqueue": "job_enqueue",
    "/v1/reservations:reserve": "reserve",
    "/v1/idempotency:begin": "idempotency_begin",
    "/v1/idempotency:once": "record",
}
# The fields of a transaction that contain further operations.
_NESTING = ("then", "otherwise", "txn", "once", "ops")


def with_parent_job(path: str, body: Dict[str, Any]) -> Dict[str, Any]:
    """Call this only once for a request id, because a repeat must have the same body."""
    job = current_work().running_job()
    if job is None:
        return body
    if path == "/v1/txn:run":
        return dict(_in_transaction(body, job.id))
    return _in_call(body, job.id) if path in _CALLS else body


def _in_call(body: Dict[str, Any], job_id: str) -> Dict[str, Any]:
    is_step = "job_id" in body
    return body if is_step else {"parent_job": job_id, **body}


def _in_transaction(part: Any, job_id: str) -> Any:
    """Returns a copy, because the program may run its transaction again in another job."""
    if isinstance(part, list):
        return [_in_transaction(operation, job_id) for operation in part]
    if not isinstance(part, dict):
        return part

    copy = dict(part)
    for field, value in part.items():
        if field in _NESTING:
            copy[field] = _in_transaction(value, job_id)
        elif field in _CALLS.values() and isinstance(value, dict):
            copy[field] = _in_call(value, job_id)
    return copy
