"""Keys and transactions."""

from __future__ import annotations

import contextlib
import functools
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import (
    Any,
    Unpack,
    cast,
)

from .._jobs.queues import JobOptions, check_merge, new_job
from .._leases import django_db
from .._leases.fence import change_fenced, send_fenced
from .._leases.locks import GrantBase
from .._leases.session import SessionBase
from .._once.keys import with_checked_keys
from .._once.scope import current_work
from .._transport.clock import Duration
from .._transport.core import Core, Json, given, named, payload, read_payload
from .._transport.errors import (
    CompactedError,
    ConflictError,
    InvalidError,
    NotFoundError,
    UnavailableError,
    UnknownError,
    is_missing_namespace,
)
from .._transport.flows import Do, Flow, HasCore, Pause, has_run
from .._transport.traces import with_current_context
from .counters import add_body

Value = str | bytes

LIST_TRIES, UPDATE_TRIES = 5, 100
# How long the server lets a `watch:poll` without `wait_ms` wait.
WATCH_POLL_DEFAULT = 20.0
# The timeout of a socket must fit into 31 bits.
POLL_MS_MAX = 2_000_000_000


@dataclass(frozen=True)
class Record:
    """A key with its value."""

    key: str
    value: bytes
    version: int
    """1 when the key is created, incremented by each change."""
    revision: int
    """The revision of the last change. Unlike the version, it never repeats after a deletion."""

    @property
    def text(self) -> str:
        """The value, read as UTF-8."""
        return self.value.decode()


def _record(record: Mapping[str, Any]) -> Record:
    key = read_payload(record, "key").decode(errors="replace")
    revision = int(record["mod_revision"])
    return Record(key, read_payload(record, "value"), int(record["version"]), revision)


def _required(held: GrantBase) -> Json:
    """Returns the condition that a lock is held. Raises `LostError` if the client has already
    detected its loss."""
    held._check_held()
    return held._fence.condition.copy()


def _write(
    core: Core,
    path: str,
    body: Json,
    lock: GrantBase | None,
    fence: bool,
    timeout: Duration | None = None,
) -> Flow[Json]:
    """Sends a put or a delete that requires `lock`, and with `fence` the enclosing locks."""
    named = [] if lock is None else [_required(lock)]
    return change_fenced(core, path, body, fence, timeout, named)


def _expect(fact: str, number: int | None) -> Json:
    return {} if number is None else {"expect": {fact: number} if number else {"absent": True}}


def put(
    on: HasCore,
    key: str,
    value: Value,
    *,
    lock: GrantBase | None = None,
    fence: bool = True,
    if_revision: int | None = None,
    if_version: int | None = None,
    session: SessionBase | None = None,
    timeout: Duration | None = None,
) -> Flow[int]:
    """Writes `value` to `key`, and returns the revision.

    In the block of a lock, or in a leader's work, it writes only if that lock is still held. The
    check and the write are atomic, so a process that was frozen for too long gets `LostError` or
    `FencedError`. That covers all enclosing locks of the same cluster and namespace, and the tasks
    that inherit the block's context.

    lock: another lock that must still be held. Pass it after `acquire()`, or in a thread that the
    block has started, because a thread does not inherit the context.
    fence: with `False`, the enclosing locks are not required.
    if_revision: writes only if the key still has this `Record.revision`, or for 0, if it does not
    exist. Otherwise `ConflictError` is raised.
    if_version: the same for the version, which starts at 1 again after a deletion. To replace only
    the value that you have read, use `if_revision`.
    session: the key is deleted when this session ends.
    timeout: seconds for this call, instead of the client's timeout.
    """
    body = {"key": key, **payload("value", value)}
    if if_revision is not None and if_version is not None:
        raise InvalidError("set if_revision or if_version, not both")
    body.update(_expect("mod_revision", if_revision) or _expect("version", if_version))
    if session is not None:
        session.check()
        session._has_keys = True
        body["session"] = session.id
    response = yield from _write(on._core, "/v1/kv:put", body, lock, fence, timeout)
    return int(response["header"]["revision"])


def get(on: HasCore, key: str) -> Flow[Record | None]:
    """Reads `key`. Returns `None` if it does not exist."""
    try:
        response = yield from on._core.read("/v1/kv:get", {"key": key})
    except NotFoundError as error:
        if is_missing_namespace(error):
            raise
        return None
    return _record(response["record"])


def delete(
    on: HasCore,
    key: str,
    *,
    lock: GrantBase | None = None,
    fence: bool = True,
    if_revision: int | None = None,
) -> Flow[bool]:
    """Deletes `key`. Returns whether it existed. `lock`, `fence` and `if_revision` are as for
    `put`."""
    body = {"key": key, **_expect("mod_revision", if_revision)}
    response = yield from _write(on._core, "/v1/kv:delete", body, lock, fence)
    return int(response["deleted"]) > 0


def update(
    on: HasCore,
    key: str,
    change: Callable[[str | None], Value | Awaitable[Value]],
    *,
    lock: GrantBase | None = None,
    fence: bool = True,
    timeout: Duration | None = None,
) -> Flow[int]:
    """Changes `key` without overwriting the change of another client, and returns the revision:

        client.update("guests", lambda text: (text or "") + "ann,")

    change: gets the text, or `None` if the key does not exist, and returns the new value. If the
    key changes meanwhile, it is called again. After 100 tries, `ConflictError` is raised.
    lock, fence: as in `put`.
    timeout: seconds for each write, instead of the client's timeout.

    After `UnknownError`, the change was applied once or not at all.
    """
    if job := current_work().running_job():
        job.note_change(f"an update of the key `{key}`")

    write = functools.partial(put, on, key, lock=lock, fence=fence, timeout=timeout)
    tries = 0
    while True:
        record = yield from get(on, key)
        text, revision = (record.text, record.revision) if record else (None, 0)
        value = cast(Value, has_run((yield Do(functools.partial(change, text)))))
        try:
            return (yield from write(value, if_revision=revision))
        except ConflictError:
            tries += 1
            if tries == UPDATE_TRIES:
                raise
        yield Pause(random.uniform(0, 0.01 * tries))


def list_keys(on: HasCore, prefix: str) -> Flow[list[Record]]:
    """Reads all keys that begin with `prefix`, in order, as they were at one moment. Raises
    `CompactedError` if compactions interrupt five tries in a row."""
    return (yield from snapshot(on._core, prefix))[0]


def snapshot(core: Core, prefix: str) -> Flow[tuple[list[Record], int]]:
    """Returns the keys with a prefix, and the revision at which they were read."""
    for _ in range(LIST_TRIES - 1):
        with contextlib.suppress(CompactedError):
            return (yield from _read_pages(core, prefix))
    return (yield from _read_pages(core, prefix))


def _read_pages(core: Core, prefix: str) -> Flow[tuple[list[Record], int]]:
    records: list[Record] = []
    body: Json = {"key": prefix, "prefix": True}
    while True:
        response = yield from core.read("/v1/kv:range", body)
        records += map(_record, response["records"])
        # The header of a later page has the current revision, not the one that was read.
        revision = body.setdefault("revision", int(response["header"]["revision"]))
        if not response["next"]:
            return records, revision
        body["resume"] = response["next"]


class Transaction:
    """Conditions and changes that happen atomically: all of them, or none.

        booking = Transaction().if_absent("seat/12").put("seat/12", "ann").add("sold", max=200)
        booked = client.transaction(booking)

    Its methods return the transaction itself. `require`, `compare`, `then` and `otherwise` accept
    everything else that the HTTP API has (docs/reference/api/txns.md).
    """

    def __init__(self) -> None:
        self._body: Json = {"requires": [], "compares": [], "then": [], "otherwise": []}

    def _with(self, part: str, one: Json) -> Transaction:
        self._body[part].append(with_checked_keys(one))
        return self

    # Conditions. If one is not met, `otherwise` runs, and the result is false.

    def compare(self, condition: Json) -> Transaction:
        """Adds any `condition`, in the format of the HTTP API."""
        return self._with("compares", condition)

    def if_absent(self, key: str) -> Transaction:
        """Adds the condition that `key` does not exist."""
        return self.compare({"key": {"key": key, "version": 0}})

    def if_value(self, key: str, value: Value) -> Transaction:
        """Adds the condition that `key` exists and has this `value`."""
        return self.compare({"key": {"key": key, **payload("value", value)}})

    def if_revision(self, key: str, revision: int) -> Transaction:
        """Adds the condition that `key` still has this `revision`, or for 0, does not exist."""
        return self.compare({"key": {"key": key, "mod_revision": revision}})

    def if_version(self, key: str, version: int) -> Transaction:
        """Adds the condition that `key` has this `version`, or for 0, does not exist."""
        return self.compare({"key": {"key": key, "version": version}})

    def if_counter(self, name: str, min: int | None = None, max: int | None = None) -> Transaction:
        """Adds the condition that the counter `name` is at least `min` and at most `max`."""
        return self.compare({"counter": given(name=name, min=min, max=max)})

    # Requirements. If one is not met, the transaction is refused.

    def require(self, condition: Json) -> Transaction:
        """Refuses the transaction unless a `condition` in the format of the HTTP API is met."""
        return self._with("requires", condition)

    def require_lock(self, held: GrantBase) -> Transaction:
        """Refuses the transaction unless the lock `held` is still held. Raises `LostError` if the
        client already knows that it is not."""
        return self.require({"lock_held": _required(held)})

    # Changes.

    def then(self, operation: Json) -> Transaction:
        """Adds any `operation`, in the format of the HTTP API."""
        return self._with("then", operation)

    def otherwise(self, operation: Json) -> Transaction:
        """Like `then`, but the `operation` runs only if a condition is not met."""
        return self._with("otherwise", operation)

    def put(self, key: str, value: Value) -> Transaction:
        """Writes `value` to `key`."""
        return self.then({"put": {"key": key, **payload("value", value)}})

    def delete(self, key: str) -> Transaction:
        """Deletes `key`, if it exists."""
        return self.then({"delete": {"key": key}})

    def add(
        self, counter: str, by: int = 1, min: int | None = None, max: int | None = None
    ) -> Transaction:
        """Adds `by` to `counter`. The whole transaction is refused with `ConflictError` if the sum
        would be below `min` or above `max`."""
        return self.then({"counter_add": add_body(counter, by, min, max)})

    def enqueue(self, queue: str, payload: object, **options: Unpack[JobOptions]) -> Transaction:
        """Adds a job to `queue`, with `payload` and `options` as in `Client.enqueue`. A repeat adds
        no job, but the other operations still run."""
        check_merge(payload, options)
        return self.then({"job_enqueue": {"queue": queue, "jobs": [new_job(payload, options)]}})


@dataclass(frozen=True)
class TransactionResult:
    """The outcome of a transaction. It is true if all conditions were met."""

    succeeded: bool
    replies: Sequence[Json]
    """The response to each operation, in the format of the HTTP API."""
    failed: Json | None = field(default=None)
    """The first condition that was not met, and the current state."""

    def __bool__(self) -> bool:
        return self.succeeded


def transaction(
    on: HasCore,
    transaction: Transaction,
    *,
    fence: bool = True,
    timeout: Duration | None = None,
    allow_transaction: bool = False,
) -> Flow[TransactionResult]:
    """Runs `transaction` atomically. If a requirement or an operation fails, this raises its
    `RefusedError`, and nothing changes.

    fence: as in `put`. With `False`, only the locks of `require_lock` are required.
    timeout: seconds for this call, instead of the client's timeout.
    allow_transaction: as in `enqueue`, if the transaction adds a job.
    """
    for operation in transaction._body["then"] + transaction._body["otherwise"]:
        if "job_enqueue" in operation and not allow_transaction:
            django_db.refuse_enqueue(operation["job_enqueue"].get("queue"))

    core = on._core
    body = with_current_context(transaction._body)
    named = [one["lock_held"] for one in body["requires"] if "lock_held" in one]

    def send(enclosing: list[Json]) -> Flow[Json]:
        requires = body["requires"] + [{"lock_held": lock} for lock in enclosing]
        return core.change("/v1/txn:run", {**body, "requires": requires}, timeout)

    response = yield from (send_fenced(core, named, send) if fence else send([]))
    return TransactionResult(response["succeeded"], response["replies"], response.get("failed"))


def issuer(on: HasCore) -> Flow[str]:
    """Returns the issuer of the fencing tokens: 32 hexadecimal digits. Pass it to a guard, because
    the tokens of two clusters cannot be compared."""
    return str((yield from on._core.read("/v1/status", {"linearizable": True}))["issuer_id"])


def change(
    on: HasCore, call: str, body: Json | None = None, *, timeout: Duration | None = None
) -> Flow[Json]:
    """Makes any other changing call of the HTTP API, at most once:

        client.change("counters:delete", {"name": "visits"})

    call, body: the path after `/v1/`, and the request: see docs/guides/http.md. Numbers of 64 bits
    are text in the response. No enclosing lock is added to the request.
    timeout: seconds for this call. The default is the client's timeout, plus the body's `wait_ms`.
    """
    body = body or {}
    try:
        return (yield from on._core.change(f"/v1/{call}", body, timeout, poll=_poll(call, body)))
    except (UnavailableError, UnknownError) as error:
        named(error, call)
        raise


def read(
    on: HasCore, call: str, body: Json | None = None, *, timeout: Duration | None = None
) -> Flow[Json]:
    """Makes any other reading call, such as `client.read("locks:get", {"name": "a"})`,
    `client.read("queues/mails")` or `client.read("queues")`. `call`, `body` and `timeout` are as in
    `change`."""
    body = body or {}
    try:
        return (yield from on._core.read(f"/v1/{call}", body, timeout, poll=_poll(call, body)))
    except (UnavailableError, UnknownError) as error:
        named(error, call)
        raise


def _poll(call: str, body: Json) -> float:
    """For how many seconds a plain call asks the server to wait."""
    wait_ms = body.get("wait_ms", body.get("waitMs"))
    if wait_ms is None:
        has_position = body.get("resume") or body.get("revision") is not None
        return WATCH_POLL_DEFAULT if call == "watch:poll" and has_position else 0

    try:
        return min(max(int(wait_ms), 0), POLL_MS_MAX) / 1000
    except TypeError, ValueError, OverflowError:
        return 0  # The server explains what is wrong with it.
