"""Tenure: locks, leaders, queues and requests that run once, for Python.

    import tenure

    with tenure.lock("jobs/nightly", ttl=15) as held:
        tenure.put("report", "done", lock=held)

The functions of this module share one client, which is configured by the environment. Create a
`Client` for other servers, or an `AsyncClient` for asyncio.
"""

from ._causes import retryable_if_refused
from ._client import AsyncClient, Client
from ._default import (
    add,
    create_pool,
    enqueue,
    exit_on_sigterm,
    get,
    get_leader,
    idempotent,
    issuer,
    leader,
    lock,
    once,
    put,
    reserve,
    run,
    settings,
    worker,
)
from ._errors import (
    Conflict,
    Deadlock,
    Denied,
    Error,
    Failed,
    Fenced,
    HeldError,
    InFlight,
    Invalid,
    JobTimeout,
    Lost,
    Mismatch,
    NeedsReconcile,
    NotFound,
    NotRetained,
    RefusedError,
    Retryable,
    SessionExpired,
    TooMuch,
    Unavailable,
    Unknown,
    WaitEnded,
)
from ._exchange import effect_key
from ._kv import Record, Txn, TxnResult
from ._locks import AsyncGrant, Grant, Leader
from ._middleware import AsgiMiddleware, WsgiMiddleware
from ._once import Attempt, Once
from ._queue import AsyncWorker, Job, Reject, Retry, Worker
from ._reserve import AsyncHold, Hold
from ._session import AsyncSession, Session
from ._settings import Settings
from ._settle import Decision, Done, NotDone, Undecided, UnknownAttempt

__all__ = [
    "AsgiMiddleware",
    "AsyncClient",
    "AsyncGrant",
    "AsyncHold",
    "AsyncSession",
    "AsyncWorker",
    "Attempt",
    "Client",
    "Conflict",
    "Deadlock",
    "Decision",
    "Denied",
    "Done",
    "Error",
    "Failed",
    "Fenced",
    "Grant",
    "HeldError",
    "Hold",
    "InFlight",
    "Invalid",
    "Job",
    "JobTimeout",
    "Leader",
    "Lost",
    "Mismatch",
    "NeedsReconcile",
    "NotDone",
    "NotFound",
    "NotRetained",
    "Once",
    "Record",
    "RefusedError",
    "Reject",
    "Retry",
    "Retryable",
    "Session",
    "SessionExpired",
    "Settings",
    "TooMuch",
    "Txn",
    "TxnResult",
    "Unavailable",
    "Undecided",
    "Unknown",
    "UnknownAttempt",
    "WaitEnded",
    "Worker",
    "WsgiMiddleware",
    "add",
    "create_pool",
    "effect_key",
    "enqueue",
    "exit_on_sigterm",
    "get",
    "get_leader",
    "idempotent",
    "issuer",
    "leader",
    "lock",
    "once",
    "put",
    "reserve",
    "retryable_if_refused",
    "run",
    "settings",
    "worker",
]

for _name in __all__:
    # Make errors and help texts show the name that users write, such as `tenure.HeldError`.
    if isinstance(globals()[_name], type):
        globals()[_name].__module__ = __name__
