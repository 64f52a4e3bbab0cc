"""Tenure: locks, leaders, queues and requests that run once, for Python.

    import tenure

    with tenure.lock("jobs/nightly", ttl=15):
        tenure.put("report", "done")

The functions of this module share one client, which is configured by the environment. Create a
`Client` for other servers, or an `AsyncClient` for asyncio.
"""

from ._client import AsyncClient, Client
from ._default import (
    configure_queue,
    counter,
    enqueue,
    enqueue_many,
    exit_on_sigterm,
    follow_leader,
    get,
    get_leader,
    idempotent,
    issuer,
    job,
    leader,
    lock,
    once,
    pool,
    put,
    registry,
    reserve,
    run_as_leader,
    schedule,
    settings,
    transaction,
    update,
    watch,
    worker,
)
from ._jobs.async_worker import AsyncWorker
from ._jobs.bulk import EnqueueManyError, NewJob
from ._jobs.cleanup import EndedJob, StepOutcome
from ._jobs.handles import (
    AsyncEnqueuedJob,
    AsyncJobHandle,
    DroppedValue,
    EnqueuedJob,
    JobCleanup,
    JobHandle,
    JobStatus,
)
from ._jobs.job import Job
from ._jobs.outbox import add_to_outbox, add_to_outbox_async
from ._jobs.queues import AsyncSchedule, MissedTicks, Schedule, ScheduleInfo
from ._jobs.thread_worker import Worker
from ._leases.campaign import AsyncTerm, Term
from ._leases.locks import AsyncGrant, Grant, Leader
from ._leases.session import AsyncSession, Session
from ._once.foreign_errors import retryable_if_refused
from ._once.settle import Decision, Done, Failed, NotDone, Undecided, UnknownAttempt
from ._once.work import Attempt, Once
from ._primitives.counters import AsyncCounter, Counter
from ._primitives.follower import AsyncFollower, Follower
from ._primitives.kv import Record, Transaction, TransactionResult
from ._primitives.pools import AsyncPool, Pool, ReservationInfo, Sales
from ._primitives.registry import (
    AsyncRegistration,
    AsyncRegistry,
    Registration,
    Registry,
    ServiceInstance,
    pick,
)
from ._primitives.reservations import AsyncReservation, Reservation
from ._primitives.settings import AsyncSettings, Settings
from ._primitives.watch import AsyncWatch, Watch, WatchEvent
from ._transport.errors import (
    AttemptEnded,
    CompactedError,
    ConflictError,
    DeadlockError,
    DeniedError,
    DuplicateError,
    FailedError,
    FencedError,
    HeldError,
    InFlightError,
    InvalidError,
    JobFailedError,
    JobTimeoutError,
    LimitError,
    LostError,
    MismatchError,
    NeedsReconcileError,
    NotFoundError,
    NotRetainedError,
    RefusedError,
    Reject,
    RetryableError,
    SessionExpiredError,
    Snooze,
    StoreUnavailableError,
    TenureError,
    UnavailableError,
    UnknownError,
    WaitEndedError,
)
from ._web.exchange import effect_key
from ._web.middleware import AsgiMiddleware, WsgiMiddleware

__all__ = [
    "AsgiMiddleware",
    "AsyncClient",
    "AsyncCounter",
    "AsyncEnqueuedJob",
    "AsyncFollower",
    "AsyncGrant",
    "AsyncJobHandle",
    "AsyncPool",
    "AsyncRegistration",
    "AsyncRegistry",
    "AsyncReservation",
    "AsyncSchedule",
    "AsyncSession",
    "AsyncSettings",
    "AsyncTerm",
    "AsyncWatch",
    "AsyncWorker",
    "Attempt",
    "AttemptEnded",
    "Client",
    "CompactedError",
    "ConflictError",
    "Counter",
    "DeadlockError",
    "Decision",
    "DeniedError",
    "Done",
    "DroppedValue",
    "DuplicateError",
    "EndedJob",
    "EnqueueManyError",
    "EnqueuedJob",
    "Failed",
    "FailedError",
    "FencedError",
    "Follower",
    "Grant",
    "HeldError",
    "InFlightError",
    "InvalidError",
    "Job",
    "JobCleanup",
    "JobFailedError",
    "JobHandle",
    "JobStatus",
    "JobTimeoutError",
    "Leader",
    "LimitError",
    "LostError",
    "MismatchError",
    "MissedTicks",
    "NeedsReconcileError",
    "NewJob",
    "NotDone",
    "NotFoundError",
    "NotRetainedError",
    "Once",
    "Pool",
    "Record",
    "RefusedError",
    "Registration",
    "Registry",
    "Reject",
    "Reservation",
    "ReservationInfo",
    "RetryableError",
    "Sales",
    "Schedule",
    "ScheduleInfo",
    "ServiceInstance",
    "Session",
    "SessionExpiredError",
    "Settings",
    "Snooze",
    "StepOutcome",
    "StoreUnavailableError",
    "TenureError",
    "Term",
    "Transaction",
    "TransactionResult",
    "UnavailableError",
    "Undecided",
    "UnknownAttempt",
    "UnknownError",
    "WaitEndedError",
    "Watch",
    "WatchEvent",
    "Worker",
    "WsgiMiddleware",
    "add_to_outbox",
    "add_to_outbox_async",
    "configure_queue",
    "counter",
    "effect_key",
    "enqueue",
    "enqueue_many",
    "exit_on_sigterm",
    "follow_leader",
    "get",
    "get_leader",
    "idempotent",
    "issuer",
    "job",
    "leader",
    "lock",
    "once",
    "pick",
    "pool",
    "put",
    "registry",
    "reserve",
    "retryable_if_refused",
    "run_as_leader",
    "schedule",
    "settings",
    "transaction",
    "update",
    "watch",
    "worker",
]

for _name in __all__:
    # Make errors and help texts show the name that users write, such as `tenure.HeldError`.
    if isinstance(globals()[_name], type):
        globals()[_name].__module__ = __name__
