"""Adding jobs to a queue: directly, in a transaction, or by a schedule. `worker.py` runs them."""

from __future__ import annotations

import dataclasses
import logging
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Literal, TypedDict, Unpack

from .._leases import django_db
from .._leases.fence import change_fenced
from .._once.keys import Id, id_text, key_fields
from .._once.results import to_json
from .._transport import core, traces
from .._transport.clock import Duration
from .._transport.core import Core, Json, given
from .._transport.durations import milliseconds, unix_ms
from .._transport.errors import InvalidError, NotFoundError, describe_job, is_missing_namespace
from .._transport.flows import Flow, Handle, HasCore, awaiting, blocking
from .handles import EnqueuedJob

log = logging.getLogger("tenure")

PAYLOAD_BYTES_MAX = 256 * 1024

_DURATIONS = {
    "delay": "delay_ms",
    "visibility": "visibility_ms",
    "retention": "retention_ms",
    "expire_after": "ttl_ms",
}
_MERGE_UNTIL = {"started": "UNTIL_STARTED", "done": "UNTIL_DONE"}
_ON_DUPLICATE = {
    "return": "RETURN_EXISTING",
    "first": "KEEP_FIRST",
    "replace": "REPLACE_PAYLOAD",
    "error": "ERROR",
}


class ScheduledJobOptions(TypedDict, total=False):
    delay: Duration | None
    merge_key: Id | None
    merge_until: Literal["started", "done"]
    priority: int
    group: str | None
    tenant: str | None
    max_attempts: int | None
    headers: dict[str, str] | None
    visibility: Duration | None
    retention: Duration | None
    expire_after: Duration | None


class JobOptions(ScheduledJobOptions, total=False):
    at: datetime | None
    key: Id | None
    key_retention: Duration | None
    on_duplicate: Literal["return", "first", "replace", "error"]


def enqueue(
    on: HasCore,
    queue: str,
    payload: object,
    *,
    fence: bool = True,
    allow_transaction: bool = False,
    **options: Unpack[JobOptions],
) -> Flow[EnqueuedJob]:
    """Adds a job to `queue`, and returns a `JobHandle` with its `id`. Raises `LimitError` if the
    queue is full.

    payload: up to 256 KiB of text, bytes, or anything that JSON can hold. The handler reads it as
    `job.text`, `job.payload` or `job.json()`. Text is sent unchanged, not as a JSON string.
    fence: a job without a `key` requires the locks of the enclosing blocks, like a `put`. With
    `False`, it does not.
    allow_transaction: allows the call inside a Django transaction, although the job can run before
    the commit, or after a rollback. By default, this raises `InvalidError`.

    These are the `options`:

    delay: how many seconds to wait before the job may run.
    at: when the job may run, instead of `delay`: a `datetime` with a time zone.
    key: an idempotency key, such as the order's id. A repeat returns the first job, even
    after that has ended. Another payload raises `MismatchError`, unless `on_duplicate` is `first`.
    As in `once`, a key that looks like a mistake raises `InvalidError`. If the first job is dead or
    cancelled, a warning is logged.
    key_retention: how many seconds the key stays used after the job has ended: at least 60, or
    `math.inf`. The default is 7 days.
    merge_key: for work that recurs, instead of `key`. While a job has this merge key, no second one
    is added. With a payload, `on_duplicate` must say which of the two payloads wins.
    merge_until: a job keeps its merge key until it has `started`, the default, or is `done`.
    on_duplicate: what happens if the key or merge key is taken. `return`, the default: the call
    returns that job. `first`: it does so even if the job with the `key` has another payload, which
    stays. `replace`: it also replaces the payload of a job with the merge key that has not started.
    `error`: it raises `DuplicateError`.
    priority: -8 to 7, by default 0. Jobs with a higher priority run first.
    group: jobs of the same group run one after the other, in order.
    tenant: the customer or team that the job belongs to. Tenants are served round robin.
    max_attempts: 1 to 1,000. The default is the queue's setting, initially 20. An attempt that
    completes a new step does not count, unless this is 1.
    headers: up to 64 names and values, which the handler reads as `job.headers`.
    visibility: after how many seconds another worker gets the job if its worker dies. The default
    is the queue's setting, initially 30.
    retention: how many seconds a finished job can still be read. The default is the queue's
    setting, initially a day.
    expire_after: the job is dead unless it starts within this many seconds. By default, it waits.
    The limit ends once a step is done or may be, or a wait has begun.
    """
    added = yield from add_job(on, queue, payload, options, fence, allow_transaction)
    return EnqueuedJob(on._core, queue, options.get("key"), added)


def add_job(
    on: HasCore,
    queue: str,
    payload: object,
    options: JobOptions,
    fence: bool,
    allow_transaction: bool,
) -> Flow[Json]:
    check_merge(payload, options)
    job = new_job(payload, options)
    if not allow_transaction:
        django_db.refuse_enqueue(queue)

    [added] = yield from send_jobs(on._core, queue, [job], fence and "key" not in job)
    return added


def send_jobs(core: Core, queue: str, jobs: list[Json], fence: bool) -> Flow[list[Json]]:
    """Adds all of the jobs in one call, or none. Returns the server's result for each."""
    with traces.send_span(queue) as span:
        request = {"queue": queue, "jobs": [span.inject(job) for job in jobs]}
        response = yield from change_fenced(core, "/v1/queues:enqueue", request, fence)
        results: list[Json] = response["jobs"]
        if len(jobs) == 1:
            span.set("messaging.message.id", str(results[0]["id"]))
        else:
            span.set("messaging.batch.message_count", len(jobs))

    for job, added in zip(jobs, results, strict=True):
        if (state := added.get("state")) in ("dead", "cancelled"):
            holder = describe_job(added["id"], job.get("key"))
            message = "nothing was added to `%s`: %s has this key, and is %s"
            log.warning(message, queue, holder, state)
    return results


def configure_queue(
    on: HasCore,
    name: str,
    *,
    rate_limit: int | None = None,
    rate_period: Duration | None = None,
    tenant_rate_limit: int | None = None,
    tenant_rate_period: Duration | None = None,
    in_flight: int | None = None,
    tenant_in_flight: int | None = None,
    max_attempts: int | None = None,
    backoff_first: Duration | None = None,
    backoff_max: Duration | None = None,
    visibility: Duration | None = None,
    retention: Duration | None = None,
    done_max: int | None = None,
    dead_retention: Duration | None = None,
    dead_blocks_group: bool | None = None,
    jobs_max: int | None = None,
    paused: bool | None = None,
    cleanup: str | None = None,
) -> Flow[None]:
    """Changes the given settings of the queue `name`, and creates it if necessary. Raises
    `RefusedError` for a value that is out of range.

    rate_limit: how many jobs may start in any `rate_period`, over all workers and including
    retries. They are spread evenly. Initially 0, which means no limit.
    rate_period: 0.1 seconds to a day, initially 1.
    tenant_rate_limit, tenant_rate_period: the same limit for the jobs of each tenant. A tenant at
    its limit delays no other, and jobs without a tenant have no such limit.
    in_flight: how many jobs may run at the same time. Initially 0, which means no limit.
    tenant_in_flight: the same limit for the jobs of each tenant.
    max_attempts: 1 to 1,000, initially 20.
    backoff_first, backoff_max: the longest pause in seconds after the first failure, and the limit
    up to which it doubles. Initially 5 and 3,600.
    visibility: after how many seconds the job of a dead worker is delivered again, initially 30.
    retention, done_max: for how many seconds done jobs and their results are kept, and how many of
    them. Initially a day, and 10,000.
    dead_retention: for how many seconds dead jobs are kept. By default, or with 0, that is 14 days,
    but a job with a done or unknown step stays until it is retried, cancelled or deleted.
    dead_blocks_group: whether a dead job holds up its group until it is retried, cancelled or
    deleted. Initially false.
    jobs_max: how many unfinished jobs the queue accepts. Initially 0, which means no limit.
    paused: whether deliveries are suspended.
    cleanup: a preview. Another queue, which gets a cleanup job for each job that spends its
    attempts, is rejected, expires or is cancelled: see `Job.ended`. "" removes the setting.
    """
    settings = given(
        rate_limit=rate_limit,
        tenant_rate_limit=tenant_rate_limit,
        in_flight=in_flight,
        tenant_in_flight=tenant_in_flight,
        max_attempts=max_attempts,
        done_max=done_max,
        dead_blocks_group=dead_blocks_group,
        jobs_max=jobs_max,
        paused=paused,
        cleanup=cleanup,
    )
    durations = given(
        rate_period=rate_period,
        tenant_rate_period=tenant_rate_period,
        backoff_first=backoff_first,
        backoff_max=backoff_max,
        visibility=visibility,
        retention=retention,
        dead_retention=dead_retention,
    )
    for label, seconds in durations.items():
        settings[f"{label}_ms"] = milliseconds(seconds, label)
    yield from on._core.change("/v1/queues:configure", {"queue": name, "settings": settings})


def new_job(payload: object, options: ScheduledJobOptions) -> Json:
    """Validates a job, and returns it in the format of the API."""
    for name in options:
        if name not in JobOptions.__annotations__:
            raise TypeError(f"unknown job option `{name}`: see help(tenure.enqueue)")
    job = given(**options)
    job.update(key_fields(job.pop("key", None), job.pop("key_retention", None)))
    for name, field in _DURATIONS.items():
        if name in job:
            job[field] = milliseconds(job.pop(name), name)
    if "at" in job:
        job["run_at_unix_ms"] = unix_ms(job.pop("at"), "at")
    if "merge_key" in job:
        if "key" in job:
            raise InvalidError("use key or merge_key, not both")
        job["merge_key"] = id_text(job["merge_key"])
        job["merge_scope"] = _choice("merge_until", job.pop("merge_until", "started"), _MERGE_UNTIL)
    elif "merge_until" in job:
        raise InvalidError("merge_until needs a merge_key")
    if "on_duplicate" in job:
        if "key" not in job and "merge_key" not in job:
            raise InvalidError("on_duplicate needs a key or a merge_key")
        job["on_duplicate"] = _choice("on_duplicate", job["on_duplicate"], _ON_DUPLICATE)
    return {**job, **core.payload("payload", _encode(payload))}


def check_merge(payload: object, options: JobOptions) -> None:
    """A merge drops one of two payloads, such as a newer price. The ticks of a schedule all have
    the same one."""
    is_empty = payload is None or (isinstance(payload, (str, bytes, bytearray)) and not payload)
    if options.get("merge_key") is None or is_empty or options.get("on_duplicate") is not None:
        return
    raise InvalidError(
        'merge_key keeps only one payload, so say which: on_duplicate="replace" keeps the newer '
        'one, and on_duplicate="return" the first one'
    )


def check_payload_size(encoded: bytes) -> None:
    if len(encoded) > PAYLOAD_BYTES_MAX:
        raise InvalidError(
            f"the payload has {len(encoded)} bytes, and the limit is 256 KiB: "
            "store the data in your database, and pass its id"
        )


def _time(ms: str) -> datetime:
    return datetime.fromtimestamp(int(ms) / 1000, UTC)


def _choice(label: str, value: str, choices: dict[str, str]) -> str:
    if value not in choices:
        raise InvalidError(f"{label} is `{value}`: use {' or '.join(choices)}")
    return choices[value]


def _encode(payload: object) -> str | bytes:
    if isinstance(payload, (str, bytes, bytearray, memoryview)):
        return payload if isinstance(payload, str) else bytes(payload)
    try:
        return to_json(payload).decode()
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidError(f"the payload must be text, bytes or a JSON value: {error}") from None


@dataclass(frozen=True)
class MissedTicks:
    """Consecutive ticks that have not run."""

    first: datetime
    last: datetime
    count: int


@dataclass(frozen=True)
class ScheduleInfo:
    """The state of a schedule."""

    calendar: str
    time_zone: str
    queue: str
    paused: bool
    state: str
    """`ok`, `paused`, `refused`, `late`, `failing`, `missed`, `waiting` or `overlapping`."""
    next: list[datetime]
    """The next five ticks. Empty while the schedule is paused."""
    missed: list[MissedTicks] = dataclasses.field(default_factory=list)
    """The missed ticks that were neither run nor dismissed, oldest first."""


def put(
    schedule: Handle,
    calendar: str,
    queue: str,
    payload: object = "",
    *,
    time_zone: str | None = None,
    no_overlap: bool = False,
    grace: Duration | None = None,
    **options: Unpack[ScheduledJobOptions],
) -> Flow[None]:
    """Creates or changes the schedule. A repeat changes nothing, so every process may call this
    when it starts. Raises `RefusedError` for an invalid calendar or time zone.

    calendar: five fields as in a crontab, or a shorthand such as `@daily` or `@every 90s`.
    queue, payload, options: the job of each tick, as in `enqueue`, but without `at`, `key`,
    `key_retention` and `on_duplicate`.
    time_zone: an IANA name, such as `Europe/Berlin`. The default is UTC.
    no_overlap: skips a tick while the previous job is unfinished.
    grace: skips a tick that is more than this many seconds late. By default, it still runs.
    """
    body = given(
        name=schedule.name,
        calendar=calendar,
        queue=queue,
        job=new_job(payload, options),
        time_zone=time_zone,
        no_overlap=no_overlap,
        grace_ms=None if grace is None else milliseconds(grace, "grace"),
    )
    yield from schedule._core.change("/v1/schedules:put", body)


def get(schedule: Handle) -> Flow[ScheduleInfo | None]:
    """Returns the state of the schedule, or `None` if it does not exist."""
    try:
        response = yield from schedule._core.read("/v1/schedules:get", {"name": schedule.name})
    except NotFoundError as error:
        if is_missing_namespace(error):
            raise
        return None
    info = response["schedule"]
    return ScheduleInfo(
        calendar=info["calendar"],
        time_zone=info["time_zone"] or "UTC",
        queue=info["queue"],
        paused=info["paused"],
        state=info["state"],
        next=[_time(ms) for ms in info["next_unix_ms"]],
        missed=[
            MissedTicks(_time(it["first_unix_ms"]), _time(it["last_unix_ms"]), int(it["count"]))
            for it in info["missed"]
        ],
    )


def pause(schedule: Handle) -> Flow[None]:
    """Skips all ticks until `resume`. Raises `NotFoundError` if the schedule does not exist."""
    yield from _change(schedule, "pause")


def resume(schedule: Handle) -> Flow[None]:
    """Continues a paused schedule from now. Raises `NotFoundError` if it does not exist."""
    yield from _change(schedule, "resume")


def run(schedule: Handle, *, at: datetime | None = None, force: bool = False) -> Flow[str]:
    """Enqueues the job now, even during a pause, and returns its id. With `no_overlap`, that may be
    an unfinished earlier job. Raises `NotFoundError` if the schedule does not exist.

    at: runs the missed tick of this time, once. Its job has the tick's time and effect key, and the
    calendar does not move. Raises `ConflictError` if the tick is not listed as missed. Only the
    test server accepts a future time.
    force: also runs a past tick that is not listed as missed. Its job may have run before.
    """
    at_unix_ms = None if at is None else unix_ms(at, "at")
    body = given(name=schedule.name, at_unix_ms=at_unix_ms, force=force)
    response = yield from schedule._core.change("/v1/schedules:run", body)
    return str(response["job"]["id"])


def dismiss(schedule: Handle) -> Flow[None]:
    """Gives up all missed ticks. Raises `NotFoundError` if the schedule does not exist."""
    yield from _change(schedule, "dismiss")


def delete(schedule: Handle) -> Flow[bool]:
    """Deletes the schedule, but not its jobs. Returns whether it existed."""
    return bool((yield from _change(schedule, "delete"))["deleted"])


def _change(schedule: Handle, call: str) -> Flow[Json]:
    return schedule._core.change(f"/v1/schedules:{call}", {"name": schedule.name})


class Schedule(Handle):
    """Enqueues a job at the times in a calendar. No tick runs twice."""

    put = blocking(put)
    get = blocking(get)
    pause = blocking(pause)
    resume = blocking(resume)
    run = blocking(run)
    dismiss = blocking(dismiss)
    delete = blocking(delete)


class AsyncSchedule(Handle):
    """A `Schedule` for asyncio."""

    put = awaiting(put)
    get = awaiting(get)
    pause = awaiting(pause)
    resume = awaiting(resume)
    run = awaiting(run)
    dismiss = awaiting(dismiss)
    delete = awaiting(delete)
