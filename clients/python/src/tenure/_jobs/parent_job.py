"""Names the running job in the calls that need memory on the server.

A full server refuses new work, but lets a running job use a little of its reserve. Otherwise a
backlog that has filled the memory could never drain.

Every change passes here, so the job also notes which of them a wait would make its handler repeat:
see `repeats.py`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from .._transport.core import Json
from .repeats import call_of, find_repeat

_CALLS_WITH_PARENT = (
    "queues:enqueue",
    "reservations:reserve",
    "idempotency:begin",
    "idempotency:once",
)
# The fields of a transaction or of its `once` that list operations.
_LISTS = ("then", "otherwise", "ops")


class ParentJob(NamedTuple):
    id: str
    note_keyed_call: Callable[[str], None]
    note_change: Callable[[str], None]


def with_parent_job(path: str, body: Json, job: ParentJob) -> Json:
    call = path.removeprefix("/v1/")
    return _in_transaction(body, job) if call == "txn:run" else _in_call(call, body, job)


def _in_call(call: str, body: Json, job: ParentJob) -> Json:
    if repeat := find_repeat(call, body):
        note = job.note_keyed_call if repeat.has_key else job.note_change
        note(repeat.description)

    is_step = "job_id" in body
    return {"parent_job": job.id, **body} if call in _CALLS_WITH_PARENT and not is_step else body


def _in_transaction(body: Json, job: ParentJob) -> Json:
    """Returns a copy, because the program may run its transaction again in another job."""
    copy = dict(body)
    for field, value in body.items():
        if field in _LISTS and isinstance(value, (list, tuple)):
            copy[field] = [_in_operation(operation, job) for operation in value]
        elif field == "record" and isinstance(value, (dict, frozendict)):
            copy[field] = _in_call(call_of(field), dict(value), job)
    return copy


def _in_operation(operation: Any, job: ParentJob) -> Any:
    """Leaves it to the server to refuse an operation of the wrong shape."""
    if not isinstance(operation, (dict, frozendict)):
        return operation

    copy = dict(operation)
    for name, body in operation.items():
        if not isinstance(body, (dict, frozendict)):
            continue
        if name in ("txn", "once"):
            copy[name] = _in_transaction(dict(body), job)
        else:
            copy[name] = _in_call(call_of(name), dict(body), job)
    return copy
