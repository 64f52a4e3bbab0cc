"""Keys and transactions."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, List, Mapping, Optional, Sequence, Union

from ._core import Json, given, named, payload, read_payload
from ._counters import add_body
from ._errors import InvalidError, NotFoundError, UnavailableError, UnknownError
from ._keys import Id, with_checked_keys
from ._locks import GrantBase
from ._queue import job_keys, job_payload
from ._session import SessionBase
from ._steps import HasCore, Steps
from ._traces import with_current_context

Value = Union[str, bytes]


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
        return self.value.decode()


def _record(record: Mapping[str, Any]) -> Record:
    key = read_payload(record, "key").decode(errors="replace")
    revision = int(record["mod_revision"])
    return Record(key, read_payload(record, "value"), int(record["version"]), revision)


def _required(held: GrantBase) -> Json:
    """Returns the condition that a lock is held. Raises `LostError` if the client has already
    detected its loss."""
    held.check()
    return {"name": held.name, "token": held.token, "session": held.session}


def _expect(fact: str, number: Optional[int]) -> Json:
    return {} if number is None else {"expect": {fact: number} if number else {"absent": True}}


def put(
    on: HasCore,
    key: str,
    value: Value,
    *,
    lock: Optional[GrantBase] = None,
    if_revision: Optional[int] = None,
    if_version: Optional[int] = None,
    session: Optional[SessionBase] = None,
    timeout: Optional[float] = None,
) -> Steps[int]:
    """Writes a key, and returns the revision.

    lock: writes only if this lock is still held. The check and the write are one step, so a process
    that was frozen for too long gets `LostError` or `FencedError`.
    if_revision: writes only if the key still has this `Record.revision`, or for 0, if it does not
    exist. Otherwise `ConflictError` is raised.
    if_version: the same for the version, which starts at 1 again after a deletion. To replace only
    the value that you have read, use `if_revision`.
    session: the key is deleted when this session ends.
    """
    body = {"key": key, **payload("value", value)}
    if if_revision is not None and if_version is not None:
        raise InvalidError("set if_revision or if_version, not both")
    body.update(_expect("mod_revision", if_revision) or _expect("version", if_version))
    if session is not None:
        session.check()
        body["session"] = session.id
    if lock is not None:
        body["require_locks"] = [_required(lock)]
    response = yield from on._core.change("/v1/kv:put", body, timeout)
    return int(response["header"]["revision"])


def get(on: HasCore, key: str) -> Steps[Optional[Record]]:
    """Reads a key. Returns `None` if it does not exist."""
    try:
        response = yield from on._core.read("/v1/kv:get", {"key": key})
    except NotFoundError:
        return None
    return _record(response["record"])


def delete(
    on: HasCore, key: str, *, lock: Optional[GrantBase] = None, if_revision: Optional[int] = None
) -> Steps[bool]:
    """Deletes a key. Returns whether it existed. `lock` and `if_revision` are as for `put`."""
    body = {"key": key, **_expect("mod_revision", if_revision)}
    if lock is not None:
        body["require_locks"] = [_required(lock)]
    response = yield from on._core.change("/v1/kv:delete", body)
    return int(response["deleted"]) > 0


def list_keys(on: HasCore, prefix: str) -> Steps[List[Record]]:
    """Reads all keys that begin with `prefix`, in order."""
    records: List[Record] = []
    body: Json = {"key": prefix, "prefix": True}
    while True:
        response = yield from on._core.read("/v1/kv:range", body)
        records += map(_record, response["records"])
        if not response["next"]:
            return records
        body["resume"] = response["next"]


class Transaction:
    """Conditions and changes that happen in one step: all of them, or none.

        booking = Transaction().if_absent("seat/12").put("seat/12", "ann").add("sold", max=200)
        booked = client.transaction(booking)

    Its methods return the transaction itself. `require`, `compare`, `then` and `otherwise` accept
    everything else that the HTTP API has (docs/guides/http/transactions.md).
    """

    def __init__(self) -> None:
        self._body: Json = {"requires": [], "compares": [], "then": [], "otherwise": []}

    def _with(self, part: str, one: Json) -> Transaction:
        self._body[part].append(with_checked_keys(one))
        return self

    # Conditions. If one is not met, `otherwise` runs, and the result is false.

    def compare(self, condition: Json) -> Transaction:
        return self._with("compares", condition)

    def if_absent(self, key: str) -> Transaction:
        return self.compare({"key": {"key": key, "version": 0}})

    def if_value(self, key: str, value: Value) -> Transaction:
        return self.compare({"key": {"key": key, **payload("value", value)}})

    def if_revision(self, key: str, revision: int) -> Transaction:
        """The key still has this `Record.revision`, or for 0, it does not exist."""
        return self.compare({"key": {"key": key, "mod_revision": revision}})

    def if_version(self, key: str, version: int) -> Transaction:
        return self.compare({"key": {"key": key, "version": version}})

    def if_counter(
        self, name: str, min: Optional[int] = None, max: Optional[int] = None
    ) -> Transaction:
        return self.compare({"counter": given(name=name, min=min, max=max)})

    # Requirements. If one is not met, the transaction is refused.

    def require(self, condition: Json) -> Transaction:
        return self._with("requires", condition)

    def require_lock(self, held: GrantBase) -> Transaction:
        return self.require({"lock_held": _required(held)})

    # Changes.

    def then(self, operation: Json) -> Transaction:
        return self._with("then", operation)

    def otherwise(self, operation: Json) -> Transaction:
        return self._with("otherwise", operation)

    def put(self, key: str, value: Value) -> Transaction:
        return self.then({"put": {"key": key, **payload("value", value)}})

    def delete(self, key: str) -> Transaction:
        return self.then({"delete": {"key": key}})

    def add(
        self, counter: str, by: int = 1, min: Optional[int] = None, max: Optional[int] = None
    ) -> Transaction:
        return self.then({"counter_add": add_body(counter, by, min, max)})

    def enqueue(
        self,
        queue: str,
        body: object,
        *,
        key: Optional[Id] = None,
        key_retention: Optional[float] = None,
        merge_key: Optional[Id] = None,
    ) -> Transaction:
        """Adds a job, with the key options of `Client.enqueue`. A repeat adds no job, but the
        other operations still run."""
        job = {**job_payload(body), **job_keys(key, key_retention, merge_key)}
        return self.then({"job_enqueue": {"queue": queue, "jobs": [job]}})


@dataclass(frozen=True)
class TransactionResult:
    """The outcome of a transaction. It is true if all conditions were met."""

    succeeded: bool
    replies: Sequence[Json]
    """The response to each operation, in the format of the HTTP API."""
    failed: Optional[Json] = field(default=None)
    """The first condition that was not met, and the current state."""

    def __bool__(self) -> bool:
        return self.succeeded


def transaction(
    on: HasCore, transaction: Transaction, *, timeout: Optional[float] = None
) -> Steps[TransactionResult]:
    """Runs a transaction in one step."""
    body = with_current_context(transaction._body)
    response = yield from on._core.change("/v1/txn:run", body, timeout)
    return TransactionResult(response["succeeded"], response["replies"], response.get("failed"))


def issuer(on: HasCore) -> Steps[str]:
    """Returns the issuer of the fencing tokens: 32 hexadecimal digits. Pass it to a guard, because
    the tokens of two clusters cannot be compared."""
    return str((yield from on._core.read("/v1/status", {"linearizable": True}))["issuer_id"])


def change(
    on: HasCore, call: str, body: Optional[Json] = None, *, timeout: Optional[float] = None
) -> Steps[Json]:
    """Makes any other changing call of the HTTP API, at most once:

        client.change("counters:delete", {"name": "visits"})

    docs/guides/http.md describes the calls. Numbers of 64 bits are text in the response.
    """
    try:
        return (yield from on._core.change(f"/v1/{call}", body or {}, timeout))
    except (UnavailableError, UnknownError) as error:
        named(error, call)
        raise


def read(
    on: HasCore, call: str, body: Optional[Json] = None, *, timeout: Optional[float] = None
) -> Steps[Json]:
    """Makes any other reading call, such as `client.read("locks:get", {"name": "a"})`,
    `client.read("queues/mails")` or `client.read("queues")`."""
    try:
        return (yield from on._core.read(f"/v1/{call}", body or {}, timeout))
    except (UnavailableError, UnknownError) as error:
        named(error, call)
        raise
