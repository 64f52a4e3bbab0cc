"""Work that runs once for each key, such as sending a mail. Later callers get its result.

The service keeps an idempotency record for each key. The first caller gets an attempt, does the
work, and stores the result. Heartbeats in the background keep the attempt alive. If the process
dies, it is unknown whether the work was done, and `on_death` decides what the next caller gets.

Work outside of the service can therefore still happen twice. If the other system accepts
idempotency keys, send it `Attempt.effect_key`.
"""

from __future__ import annotations

import contextlib
import json
import logging
import sys
from typing import Any, Callable, Literal, Optional, Union

from ._causes import may_have_happened
from ._core import Core, Json, milliseconds, read_payload
from ._databases import refuse_transaction
from ._errors import (
    Error,
    Failed,
    InFlight,
    Invalid,
    NotRetained,
    RefusedError,
    Unavailable,
    Unknown,
    refused,
)
from ._keys import Key, key_text
from ._lease import Lease, now
from ._requests import Request
from ._results import decode, encode
from ._session import TTL, process
from ._steps import Do, HasCore, Pause, Steps, has_run

log = logging.getLogger("tenure")

# A hundred years, the longest retention that the service accepts.
FOREVER_MS = 3_155_760_000_000


class Once:
    """The outcome of `once`."""

    def __init__(
        self,
        result: object = None,
        *,
        ran: bool = False,
        unconfirmed: bool = False,
        missing: Optional[NotRetained] = None,
    ) -> None:
        self._result, self._missing = result, missing
        self.ran = ran
        """True if this call ran the work."""
        self.unconfirmed = unconfirmed
        """With `on_death="skip"`: the process that began the work died, so it may not be done.
        The result is then `None`."""

    @property
    def result(self) -> Any:
        """What the work returned, in this call or in an earlier one. Raises `NotRetained` if an
        earlier call could not store it."""
        if self._missing is not None:
            raise self._missing
        return self._result

    @property
    def text(self) -> str:
        """The result as text. Values other than text, bytes and `None` are written as JSON."""
        result = self.result
        if isinstance(result, (bytes, bytearray)):
            return result.decode()
        return result if isinstance(result, str) else "" if result is None else json.dumps(result)

    def __repr__(self) -> str:
        result = "<not retained>" if self._missing else repr(self._result)
        return f"Once(result={result}, ran={self.ran}, unconfirmed={self.unconfirmed})"


class Attempt:
    """One execution of the work for a key."""

    def __init__(self, core: Core, body: Json, granted: Json, sent: float) -> None:
        self.effect_key: str = granted["effect_key"]
        """Send this key to other systems as their idempotency key. It is the same for each
        attempt."""
        self.number: int = granted["attempt_no"]
        """1 for the first attempt."""
        self.token = int(granted["attempt"])
        """The fencing token, larger than that of every earlier attempt."""
        self._core, self._name = core, _name(body, granted)
        ttl = int(granted["attempt_ttl_ms"]) / 1000
        self._lease = Lease(f"attempt {self.number} of `{body['key']}`", ttl, sent)
        heartbeats = core.keep(self._lease, "/v1/idempotency:heartbeat", self._name, _ttl)
        core.background.renew(self._lease, heartbeats)

    def check(self) -> None:
        """Raises `Lost` if another process may have taken over. Call it before each step that
        matters."""
        self._lease.check()


def _name(body: Json, granted: Json) -> Json:
    return {"scope": body.get("scope", ""), "key": body["key"], "attempt": granted["attempt"]}


def _ttl(heartbeat: Json) -> int:
    return int(heartbeat["attempt_ttl_ms"])


def begin(core: Core, body: Json) -> Steps[Union[Attempt, Json]]:
    """Returns an attempt, or the `replay` of work that is done. Raises `InFlight` if another caller
    is doing it."""
    core = core.active
    sent, request = now(), core.change_ids.request()
    try:
        begun = yield from core.wait("/v1/idempotency:begin", body, request, 0)
    except (RefusedError, Unavailable):
        request.done()
        raise
    except BaseException:
        core.background.finish(lambda: _undo_begin(core, body, request))
        raise
    request.done()
    if "granted" in begun:
        return Attempt(core, body, begun["granted"], sent)
    if "in_flight" in begun:
        after = begun["in_flight"]["retry_after_ms"]
        reason = f"another caller is working on `{body['key']}`"
        problem = {
            "code": "IN_FLIGHT",
            "detail": reason,
            "retryable": True,
            "retry_after_ms": after,
        }
        raise refused(problem)
    return begun["replay"]  # type: ignore[no-any-return]


def _undo_begin(core: Core, body: Json, request: Request) -> Steps[None]:
    """Ends an attempt that may have been granted although no response came: nothing was done. If
    this fails, the attempt expires, and `on_death` decides."""
    with contextlib.suppress(Error):
        begun = yield from core.wait("/v1/idempotency:begin", body, request, 0)
        if "granted" in begun:
            attempt = _name(body, begun["granted"])
            yield from core.retry_until_response(
                "/v1/idempotency:fail", {**attempt, "nothing_ran": True}
            )
    request.done()


def end(attempt: Attempt, call: str, outcome: Json, retry_for: float = 0) -> Steps[None]:
    """Reports the outcome of an attempt. If no server responds, retries continue in the background:
    the report is accepted until another attempt starts."""
    # Stop the heartbeats first: a late one would revive an attempt that has failed.
    attempt._lease.end("it has ended")
    body = {**attempt._name, **outcome}
    yield from attempt._core.deliver(f"/v1/idempotency:{call}", body, retry_for)


def once(
    on: HasCore,
    key: Key,
    work: Callable[[Attempt], object],
    *,
    ttl: float = TTL,
    wait: float = 0,
    on_death: Literal["ask", "retry", "skip"] = "ask",
    retention: Optional[float] = None,
    allow_transaction: bool = False,
) -> Steps[Once]:
    """Does `work` unless it was done before, and returns its result in both cases:

        tenure.once({"mail": "welcome", "user": user.id}, lambda attempt: send(user))

    key: names the work: text, an integer, a UUID, or fields with such values. A key that looks like
    a mistake, such as `user-None`, raises `Invalid`.
    work: gets an `Attempt`, and returns bytes, or up to 256 KiB of anything that JSON can hold.
    Every caller gets the stored form, in which a tuple is a list. Other results are not stored, but
    the work counts as done. If it raises, the next caller may try again. But after a timeout, a
    broken connection, `Lost` or `Unknown`, even as the cause of another error, the work may have
    been done: then `on_death` decides. Raise `Unknown` or `Retryable` to set the outcome yourself.
    ttl: how soon others notice that this process has died: 1 s to an hour.
    wait: how long to wait while another caller does the work. After that, `InFlight` is raised.
    on_death: what the next caller gets if it is unknown whether the work was done, as after a
    crash. `ask`: `NeedsReconcile`, until someone has checked and decided. `retry`: it does the
    work, perhaps for the second time. `skip`: the work counts as done, and perhaps never was.
    retention: how many seconds the key is remembered: at least 60, or `math.inf`. The default is 30
    days. A later call can extend it, but not shorten it.
    allow_transaction: allows the call inside a Django transaction, although the key stays done
    after a rollback. By default, this raises `Invalid`.

    Raises `Failed` if a failure is stored under the key, as `tenure once` does for a command.
    """
    if on_death not in ("ask", "retry", "skip"):
        raise Invalid(f"on_death is `{on_death}`: use ask, retry or skip")
    core, until = on._core, now() + wait
    body: Json = {
        "key": key_text(key),
        "note": process(),
        "attempt_ttl_ms": milliseconds(ttl, "ttl"),
        "on_death": on_death.upper(),
    }
    if not allow_transaction:
        refuse_transaction("once", body["key"], "it would stay done after a rollback")
    if retention is not None:
        is_forever = retention * 1000 >= FOREVER_MS
        body["retention_ms"] = FOREVER_MS if is_forever else milliseconds(retention, "retention")
    while True:
        try:
            begun = yield from begin(core, body)
            break
        except NotRetained as error:
            if error.facts.get("failed") == "true":
                raise Failed(body["key"], error.number("status"), None) from None
            return Once(missing=error)
        except InFlight as error:
            left = until - now()
            if left <= 0:
                raise
            pause = min(max(error.retry_after, 0.1), left)
        yield Pause(pause)
    if not isinstance(begun, Attempt):
        stored = begun["result"]
        if begun["failed"]:
            raise Failed(body["key"], stored["status"], read_payload(stored, "body"))
        return Once(unconfirmed=True) if begun["unconfirmed"] else Once(decode(stored))
    attempt, outer = begun, sys.exc_info()[1]
    try:
        result = has_run((yield Do(lambda: work(attempt))))
    except BaseException as error:
        is_failure = attempt._lease.lost() is None and not may_have_happened(error, outer)
        with contextlib.suppress(Error):
            yield from end(attempt, "fail", {"retryable" if is_failure else "unknown": True})
        raise
    # The work is done, so record its completion even if the result cannot be stored.
    stored, reason = encode(result)
    if reason is not None:
        log.warning(
            "`%s` is done, but later callers will not get its result: %s", body["key"], reason
        )
    try:
        # Until the lease expires, no other attempt can begin.
        retry_for = attempt._lease.left()
        yield from end(attempt, "complete", {"result": stored}, retry_for)
    except Unavailable as error:
        raise Unknown(f"`{body['key']}` is done, but this is not stored yet: {error}") from error
    return Once(result if reason else decode(stored), ran=True)
