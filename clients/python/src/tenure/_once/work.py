"""Work that runs once for each key, such as sending a mail. Later callers get its result.

The service keeps an idempotency record for each key. The first caller gets an attempt, does the
work, and stores the result. Heartbeats in the background keep the attempt alive. If the process
dies or the work raises, it is unknown whether the work was done, and `on_unknown` decides what the
next caller gets. Only the program can report that nothing was done (`foreign_errors.py`), or that
the work has failed for good (`failures.py`).

Work outside of the service can therefore still happen twice. If the other system accepts
idempotency keys, send it `Attempt.effect_key`.
"""

from __future__ import annotations

import annotationlib
import asyncio
import contextlib
import functools
import inspect
import json
import logging
import sys
from collections.abc import Callable
from typing import Any, Literal

from .._leases.django_db import refuse_transaction
from .._leases.lease import WorkLease, is_late, keep_renewed, revive
from .._leases.session import TTL, process
from .._transport.clock import Duration, now
from .._transport.context import BegunWork, current_context
from .._transport.core import Core, Json
from .._transport.durations import milliseconds, retention_ms, seconds_of
from .._transport.errors import (
    FailedError,
    FencedError,
    InFlightError,
    InvalidError,
    LostError,
    NeedsReconcileError,
    NotRetainedError,
    RefusedError,
    Snooze,
    TenureError,
    UnavailableError,
    UnknownError,
    describe,
    is_temporary,
    refused,
)
from .._transport.flows import Do, Flow, HasCore, Pause, has_run
from .._transport.request_ids import Request
from .._transport.traces import Span
from .failures import (
    UNPROVEN,
    FailsWith,
    accepts,
    declaration,
    decode_failure,
    encode_failure,
    find_doubt,
    find_doubt_in_repeat,
    mark_unproven,
)
from .foreign_errors import releases_key, with_causes
from .keys import Key, check_scope, key_text
from .results import decode, encode, fingerprint_of
from .scope import WorkScope, current_work
from .settle import Done, Settler, SettleResult, UnknownAttempt, policy_fields

log = logging.getLogger("tenure")

UNDECIDED_RETRY_AFTER_MS = 5000
# How long each call waits out an outage in a `once` outside of jobs and requests.
ONCE_WAIT_MAX = 1800.0

_HEARTBEAT = "/v1/idempotency:heartbeat"


class Once[T = Any]:
    """The outcome of `once`."""

    def __init__(
        self,
        result: Any = None,
        *,
        ran: bool = False,
        unconfirmed: bool = False,
        missing: RefusedError | None = None,
    ) -> None:
        self._result: T = result
        self._missing = missing
        self.ran = ran
        """True if this call ran the work."""
        self.unconfirmed = unconfirmed
        """With `on_unknown="skip"`: a process died or lost contact, so the work may not be done.
        The result is then `None`."""

    @property
    def result(self) -> T:
        """What the work returned, in this call or in an earlier one. Raises `NotRetainedError` if
        an earlier call could not store it."""
        if self._missing is not None:
            raise self._missing
        return self._result

    @property
    def text(self) -> str:
        """The result as text. Values other than text, bytes and `None` are written as JSON."""
        result = self.result
        if isinstance(result, (bytes, bytearray)):
            return result.decode()
        if isinstance(result, str):
            return result
        return "" if result is None else json.dumps(result)

    def __repr__(self) -> str:
        result = "<not retained>" if self._missing else repr(self._result)
        return f"Once(result={result}, ran={self.ran}, unconfirmed={self.unconfirmed})"


class Attempt:
    """One execution of the work for a key."""

    def __init__(self, core: Core, body: Json, granted: Json, sent: float, label: str) -> None:
        self.effect_key: str = granted["effect_key"]
        """Send this key to other systems as their idempotency key. It is the same for each
        attempt."""
        self.number: int = granted["attempt_no"]
        """1 for the first attempt."""
        self.token = int(granted["attempt"])
        """The fencing token, larger than that of every earlier attempt."""

        self._is_after_unknown: bool = granted.get("after_unknown", False)
        """An earlier attempt may have succeeded."""
        self._since_restore: float | None = None
        """Seconds since a restore that may have lost an earlier attempt."""
        if granted.get("may_have_run"):
            self._since_restore = int(granted["since_restore_ms"]) / 1000
        self._core = core
        self._name = _name(body, granted)
        self._label = label
        self._is_step = "job_id" in body
        self._is_protected = False

        ttl = int(granted["attempt_ttl_ms"]) / 1000
        lease_label = f"attempt {self.number} of {label}"
        self._lease = WorkLease(lease_label, ttl, sent, current_context().owner)
        heartbeat = functools.partial(core.renew, _HEARTBEAT, self._name)
        core.background.renew(self._lease, keep_renewed(self._lease, heartbeat, _ttl))

    def check(self) -> None:
        """Raises `LostError` if another process may have taken over. Call it before each effect
        that matters. In a job, an outage makes it raise only with `retry` or `settle`."""
        self._lease.check(ignore_local_end=self._is_protected)


class Work:
    """One call of `once`: the program's functions, and how their outcomes are stored. A step
    overrides parts of this: see `_jobs/steps.py`."""

    name = ""
    """The name of the step, if this is one."""
    is_wait = False
    """Whether this is a job's wait or sleep, which has no function."""

    def __init__(
        self,
        body: Json,
        function: Callable[[Attempt], object],
        settle: Callable[[UnknownAttempt], SettleResult] | None,
        fails_with: FailsWith,
    ) -> None:
        _check_function(function)
        self.body = body
        self.key: str = body["key"]
        self.label = f"`{self.key}`"
        """Names the work in logs and errors."""
        self.function = function
        self.settle = settle
        self.fails_with = declaration(fails_with)
        self.scope = WorkScope(current_work())
        self.has_begun = False
        """This distinguishes the errors of the work from those of its record."""
        self._task: asyncio.Task[Any] | None = None
        """The task that is awaiting the function."""
        self._is_cancelled = False

    def __str__(self) -> str:
        return f"the `once` with the key `{self.key}`"

    def call(self, attempt: Attempt) -> Flow[object]:
        """Calls the function. If `cancel` stops it, the calling task continues with `LostError`."""
        task = self._task = asyncio.current_task() if asyncio._get_running_loop() else None
        try:
            return (yield Do(lambda: self.function(attempt)))
        except asyncio.CancelledError as error:
            if task is None or not self._is_cancelled or task.cancelling() > 1:
                raise
            raise LostError(
                f"`{self.name or self.key}` is lost: its job was not renewed"
            ) from error
        finally:
            if task is not None and self._is_cancelled:
                task.uncancel()
            self._task = None

    def cancel(self) -> bool:
        """Cancels the function once, if it runs on the caller's event loop."""
        task = self._task
        if self._is_cancelled or task is None or task.get_loop() is not asyncio.get_running_loop():
            return False
        if task.cancelling():
            return False

        self._is_cancelled = task.cancel()
        return self._is_cancelled

    def settler(self, core: Core) -> Settler | None:
        settle = self.settle
        if settle is None:
            return None

        def ask(attempt: UnknownAttempt) -> Flow[object]:
            scope = WorkScope(current_work())
            scope.begun = BegunWork(core, call_wait_max=ONCE_WAIT_MAX)
            try:
                with scope.current():
                    decision = has_run((yield Do(lambda: settle(attempt))))
                # After a refused step inside the function, its decision is a guess. A
                # thread without a context can only have ended the scope of the work.
                scope.check()
                self.scope.check()
                return decision
            finally:
                scope.finish()

        return Settler(ask, self.encode_decision, self.label)

    def check_start(self) -> None:
        """Called after the grant. Raises if the function must not start."""

    def declares(self, error: BaseException) -> bool:
        return accepts(self.fails_with, error)

    def after_call(self) -> None:
        """Called when the function has returned or raised."""

    def end_attempt(self, error: BaseException) -> None:
        """Called as soon as it is clear that no outcome will be stored."""

    def log_undeclared(self, error: BaseException, doubt: str | None) -> None:
        """The caller of `once` gets the error itself, so it needs no explanation."""

    def warn_of_repeat(self, error_type: str, doubt: str) -> None:
        """Called after storing a failure that would not have counted after an unknown outcome."""

    def encode(self, value: object) -> Json:
        """The work is done, so its completion is recorded even if the value cannot be stored."""
        stored, reason = encode(value)
        if reason is not None:
            message = "`%s` is done, but later callers will not get its result: %s"
            log.warning(message, self.key, reason)
        return stored

    def encode_decision(self, done: Done) -> Json:
        return self.encode(done.result)

    def replay(self, stored: Json) -> Once:
        return Once(decode(stored))

    def without_stored_value(self, value: object) -> Once:
        return Once(value, ran=True)

    def failure(self, stored: Json) -> FailedError:
        return decode_failure(self.key, self.name, stored, self.body["scope"])

    def unretained_failure(self, status: int) -> FailedError:
        return FailedError(self.key, status, None, step=self.name, scope=self.body["scope"])


class WorkSpan(Span):
    """The span of a step or a `once`. A snooze does not count as its error."""

    def __init__(self, work: Work) -> None:
        attributes = {"tenure.once.key": work.key, "tenure.once.ran": False}
        if work.name:
            attributes["tenure.step.name"] = work.name
        super().__init__(f"step {work.name}" if work.name else "once", attributes)

    def end(self, error: BaseException | None = None) -> None:
        causes = () if error is None else with_causes(error, contexts=False)
        is_snooze = any(issubclass(type(cause), Snooze) for cause in causes)
        super().end(None if is_snooze else error)


def _check_function(function: object) -> None:
    """Refuses work that cannot be called with an attempt. After the begin, this mistake would look
    like work with an unknown outcome."""
    hint = "pass a function with one parameter, such as `lambda attempt: send(mail)`"
    if not callable(function):
        raise InvalidError(f"the work is a {type(function).__name__}: {hint}")

    # `inspect.signature` is slow, and most work is a plain function with one parameter.
    code = function.__code__ if inspect.isfunction(function) else None
    if code and code.co_argcount == 1 and not code.co_kwonlyargcount:
        return

    try:
        # A decorator may supply some arguments of the function that it wraps. Annotations may
        # use names that are imported only for type checkers.
        signature = inspect.signature(
            function, follow_wrapped=False, annotation_format=annotationlib.Format.FORWARDREF
        )
    except TypeError, ValueError:
        return  # Some built-in functions have no signature.

    try:
        signature.bind(None)
    except TypeError as error:
        raise InvalidError(f"the work has the wrong parameters ({error}): {hint}") from None


def _name(body: Json, granted: Json) -> Json:
    return {"scope": body.get("scope", ""), "key": body["key"], "attempt": granted["attempt"]}


def _ttl(heartbeat: Json) -> int:
    return int(heartbeat["attempt_ttl_ms"])


def begin(core: Core, body: Json, label: str) -> Flow[Attempt | Json]:
    """Returns an attempt, or the `replay` of work that is done. Raises `InFlightError` if another
    caller is doing it. `label` names the work in errors."""
    core = core.active
    context = current_context()
    context.check_new_lease()

    sent = now()
    request = core.change_ids.request()
    body = context.work.with_parent_job("/v1/idempotency:begin", {**body, "waiter": request.name})
    try:
        response = yield from core.wait("/v1/idempotency:begin", body, request, 0)
        context.owner.check_not_abandoned()
    except BaseException as error:
        is_refused = isinstance(error, RefusedError) and error.outcome == "not_applied"
        if is_refused or isinstance(error, UnavailableError):
            request.done()
        else:
            # The server may have granted an attempt that will never run.
            report = f"the report that {label} never ran"
            core.background.finish(report, lambda: _undo_begin(core, body, request))
        if isinstance(error, RefusedError):
            context.work.check_refusal(error)
        raise
    request.done()

    if "granted" in response:
        granted = response["granted"]
        if is_late(sent, _ttl(granted) / 1000):
            sent = yield from _renew_late_grant(core, _name(body, granted))
        return Attempt(core, body, granted, sent, label)
    if "in_flight" in response:
        retry_after_ms = response["in_flight"]["retry_after_ms"]
        raise _in_flight(f"another caller is working on {label}", retry_after_ms)
    return response["replay"]  # type: ignore[no-any-return]


def _renew_late_grant(core: Core, name: Json) -> Flow[float]:
    """Makes sure that no other attempt has replaced a grant that arrived late. Returns the time
    from which its lease counts."""
    try:
        _, sent = yield from core.renew_now(_HEARTBEAT, name)
    except BaseException:
        core.deliver_later("/v1/idempotency:fail", {**name, "nothing_ran": True})
        raise
    return sent


def _in_flight(detail: str, retry_after_ms: int, **facts: str) -> RefusedError:
    retry = {"retryable": True, "retry_after_ms": retry_after_ms}
    return refused({"code": "IN_FLIGHT", "detail": detail, "facts": facts, **retry})


def begin_or_settle(
    core: Core,
    body: Json,
    begin_waiting: Callable[[Json], Flow[Attempt | Json]],
    settler: Settler | None,
) -> Flow[Attempt | Json]:
    """Like `begin_waiting`, but asks `settle` first if the work may have run. Without a decision,
    the error has the fact `undecided`."""
    if settler is None:
        return begin_waiting(body)
    return _begin_with_settle(core, body, begin_waiting, settler)


def _begin_with_settle(
    core: Core, body: Json, begin_waiting: Callable[[Json], Flow[Attempt | Json]], settler: Settler
) -> Flow[Attempt | Json]:
    body = {**body, "has_settle": True}
    has_reconciled = False
    while True:
        try:
            begun = yield from begin_waiting(body)
        except NeedsReconcileError as error:
            # Each call settles at most one unknown outcome.
            if not has_reconciled:
                has_reconciled = yield from settler.reconcile(core, body, error)
                if has_reconciled:
                    continue
            facts = {**error.facts, "undecided": "true"}
            raise refused({**error.args[0], "facts": facts}) from None

        if not isinstance(begun, Attempt):
            return begun
        may_run = yield from _may_run(begun, settler)
        if may_run:
            return begun


def _may_run(attempt: Attempt, settler: Settler) -> Flow[bool]:
    """Settles work that a restore may have forgotten. If it has ended, this stores its outcome and
    returns false, and the next begin gets the replay."""
    key = attempt._name["key"]
    age = attempt._since_restore
    if age is None:
        return True

    reason = "the cluster was restored from a backup"
    try:
        lost_attempt = UnknownAttempt(key, attempt.effect_key, attempt.number, reason, age)
        decision = yield from settler.decide(lost_attempt)
        if "release" in decision:
            # The work never ran. It may run now, if the lease has outlasted `settle`.
            attempt._lease.owner.check_not_abandoned()
            if not attempt._lease.lost():
                return True
    except BaseException:
        yield from undo(attempt)
        raise

    # The work ended before the restore, so store its outcome again.
    if "complete" in decision or "fail" in decision:
        try:
            if "fail" in decision:
                yield from end(attempt, "fail", {"final": decision["fail"]})
            else:
                yield from end(attempt, "complete", {"result": decision["complete"]})
            return False
        except TenureError as error:
            if is_temporary(error):
                raise
            log.warning("the outcome of %s could not be settled: %s", attempt._label, error)

    # Nothing is settled. Give the grant back, so that a later call asks again.
    yield from undo(attempt)
    detail = (
        f"{attempt._label} may have run before the cluster was restored, "
        "and settle has not decided yet: try again later"
    )
    raise _in_flight(detail, UNDECIDED_RETRY_AFTER_MS, undecided="true")


def undo(attempt: Attempt) -> Flow[None]:
    """Ends an attempt whose work never started. Unlike `retryable`, this does not claim that the
    work never ran before a restore."""
    with contextlib.suppress(TenureError):
        yield from end(attempt, "fail", {"nothing_ran": True})


def _undo_begin(core: Core, body: Json, request: Request) -> Flow[None]:
    """Ends an attempt that may have been granted although no response came: nothing was done."""
    # Get the response first. Otherwise a delayed begin could arrive after its cancellation.
    begun = yield from core.persist(lambda: core.wait("/v1/idempotency:begin", body, request, 0))
    request.done()
    if "granted" in begun:
        report = {**_name(body, begun["granted"]), "nothing_ran": True}
        yield from core.retry_until_response("/v1/idempotency:fail", report)
    else:
        # After a long outage, the server has forgotten the request id, but not the waiter.
        waiter = {name: body.get(name, "") for name in ("scope", "key", "waiter")}
        yield from core.retry_until_response("/v1/idempotency:cancel-wait", waiter)


def unknown(reason: str) -> Json:
    return {"unknown": True, "reason": reason}


def abandon(attempt: Attempt, reason: str) -> None:
    """Reports an unknown outcome in the background."""
    body = {**attempt._name, **unknown(reason)}
    attempt._lease.is_reporting = True
    attempt._core.deliver_later("/v1/idempotency:fail", body, ends=attempt._lease)


def end(attempt: Attempt, call: str, outcome: Json, retry_for: float = 0) -> Flow[Json]:
    """Reports the outcome of an attempt. If no server responds, retries continue in the background:
    the report is accepted until another attempt starts."""
    body = {**attempt._name, **outcome}
    attempt._lease.is_reporting = True
    path = f"/v1/idempotency:{call}"
    try:
        return (yield from attempt._core.deliver(path, body, retry_for, attempt._lease))
    except FencedError as error:
        if attempt._is_step or error.facts.get("state") != "absent":
            raise
        # No other attempt exists, and an error would make the caller repeat the work.
        log.warning("the outcome of `%s` is not stored: its record was removed", body["key"])
        return {}


def once(
    on: HasCore,
    key: Key,
    work: Callable[[Attempt], object],
    *,
    scope: str | None = None,
    fails_with: FailsWith = None,
    fingerprint: object = None,
    ttl: Duration = TTL,
    wait: Duration = 0,
    on_unknown: Literal["ask", "retry", "skip"] = "ask",
    retry_for: Duration | None = None,
    settle: Callable[[UnknownAttempt], SettleResult] | None = None,
    retention: Duration | None = None,
    allow_transaction: bool = False,
) -> Flow[Once]:
    """Does `work` unless it was done before, and returns its result in both cases:

        tenure.once(user.id, lambda attempt: send(user), scope="welcome-mail")

    key: text, an integer, a UUID, or fields with such values. A key that looks like a mistake, such
    as `user-None`, raises `InvalidError`.
    scope: required. It names the kind of work, and must never change: the same key in another scope
    is other work. Keys that were stored without a scope are in the scope `""`.
    work: gets an `Attempt`, and returns bytes, or up to 256 KiB of anything that JSON can hold.
    Every caller gets the stored form, in which a tuple is a list. Other results are not stored, but
    the work counts as done. If it raises anything but `RetryableError` or a declared failure, the
    outcome is unknown. See also `retryable_if_refused`.
    fails_with: the errors that prove that the work has failed for good: a class, a tuple of them,
    or a function that gets the error. The failure is stored, and every caller gets `FailedError`.
    A timeout, a broken connection or a 5xx response never matches, even if it is wrapped. After an
    unknown outcome, neither does an HTTP status other than 402, or a database's constraint error.
    fingerprint: the content of the work, such as the amount: text, bytes or a JSON value. A repeat
    with another fingerprint raises `MismatchError`. By default, only the key is compared.
    ttl: how soon others notice that this process has died: 1 s to an hour.
    wait: how many seconds to wait while another caller does the work. After that, `InFlightError`
    is raised.
    on_unknown: what the next caller gets if it is unknown whether the work was done, as after a
    crash. `ask`: `NeedsReconcileError`, until someone has checked and decided. `retry`: it does the
    work, perhaps for the second time. `skip`: after a crash, the work counts as done, and perhaps
    never was. After an error, `skip` is like `ask`.
    retry_for: for how many seconds `retry` repeats the work, counted from the first attempt whose
    outcome is still unknown: at least 1, or `math.inf`. After that, it is like `ask`. The default
    is 23 hours, because many providers forget a key after 24. A later call cannot extend it.
    settle: with `ask`, finds out what happened, for example from the provider. It gets an
    `UnknownAttempt`, and returns `Done(result)`, `Failed(error)`, `NotDone()` or `Undecided()`. For
    a day after a restore, it is also asked about each new key, and `InFlightError` is raised until
    it decides.
    retention: how many seconds the key is remembered: at least 60, or `math.inf`. The default is 30
    days. A later call can extend it, but not shorten it.
    allow_transaction: allows the call inside a Django transaction, although the key stays done
    after a rollback. By default, this raises `InvalidError`.

    Raises `FailedError` if a failure is stored under the key, as `tenure once` does for a command.

    In a handler that has skipped a done step, a new key outside of steps stops the job with
    `AttemptEnded`, as a new step does: see `Job.retire`.
    """
    core = on._core
    until = now() + seconds_of(wait, "wait")

    body = begin_body(key_text(key), ttl, on_unknown, retry_for, settle)
    check_scope(scope)
    body["scope"] = scope
    if not allow_transaction:
        refuse_transaction("once", body["key"], "it would stay done after a rollback")
    if retention is not None:
        body["retention_ms"] = retention_ms(retention, "retention")
    if fingerprint is not None:
        body["fingerprint"] = fingerprint_of(fingerprint)

    call = Work(body, work, settle, fails_with)
    if job := call.scope.running_job():
        job.admit_once(call)

    outcome = yield from run_once(core, call, until)
    if isinstance(outcome, FailedError):
        raise outcome
    return outcome


def begin_body(
    key: str, ttl: Duration, on_unknown: str, retry_for: Duration | None, settle: object
) -> Json:
    if on_unknown not in ("ask", "retry", "skip"):
        raise InvalidError(f"on_unknown is `{on_unknown}`: use ask, retry or skip")
    return {
        "key": key,
        "note": process(),
        "attempt_ttl_ms": milliseconds(ttl, "ttl"),
        **policy_fields(on_unknown, retry_for, settle),
    }


def run_once(core: Core, work: Work, until: float) -> Flow[Once | FailedError]:
    """Runs or replays the work, and tracks it in the surrounding job, if any. Returns the stored
    outcome. A `FailedError` that is raised belongs to a nested call."""
    job = work.scope.running_job()
    if job is None:
        return (yield from _begin_and_run(core, work, until))

    work.scope.is_protected = work.settle is None and work.body["on_unknown"] != "RETRY"
    job.begin_work(work)
    try:
        outcome = yield from _begin_and_run(core, work, until)
    except Exception:
        # The handler may catch an error of `once`, and continue.
        if work.has_begun and not work.name:
            yield from job.revive()
        raise
    else:
        yield from job.revive()
        return outcome
    finally:
        job.end_work(work)


def _begin_and_run(core: Core, work: Work, until: float) -> Flow[Once | FailedError]:
    """Runs the work if this call is granted an attempt, and otherwise replays its outcome."""

    def begin_waiting(body: Json) -> Flow[Attempt | Json]:
        return _begin_waiting(core, body, work.label, until)

    settler = work.settler(core)
    span = WorkSpan(work)
    with span, span.current():
        outcome: Once | FailedError
        try:
            begun = yield from begin_or_settle(core, work.body, begin_waiting, settler)
        except NotRetainedError as error:
            # The work has ended, but its value or error is not stored.
            if error.facts.get("failed") != "true":
                return Once(missing=error)
            outcome = work.unretained_failure(error.number("status"))
        else:
            if isinstance(begun, Attempt):
                yield from _prepare_in_job(work, begun)
                span.set("tenure.once.ran", True)
                outcome = yield from _run_work(work, begun)
            else:
                outcome = _replay(work, begun)

        if isinstance(outcome, FailedError):
            outcome._namespace = core.namespace
            span.end(outcome)
        return outcome


def _begin_waiting(core: Core, body: Json, label: str, deadline: float) -> Flow[Attempt | Json]:
    """Like `begin`, but retries until `deadline` while another caller is doing the work."""
    while True:
        try:
            return (yield from begin(core, body, label))
        except InFlightError as error:
            remaining = deadline - now()
            if remaining <= 0:
                raise
            pause = min(max(error.retry_after, 0.1), remaining)
        yield Pause(pause)


def _prepare_in_job(work: Work, attempt: Attempt) -> Flow[None]:
    """Gives a grant back if the job has had to stop while the begin was waiting."""
    job = work.scope.running_job()
    if job is None:
        return

    attempt._is_protected = work.scope.is_protected

    try:
        yield from job.revive()
        yield from revive(attempt._core, attempt._lease, _HEARTBEAT, attempt._name, _ttl)
        attempt.check()
        work.check_start()
    except BaseException as error:
        work.end_attempt(error)
        yield from undo(attempt)
        raise


def _replay(work: Work, replay: Json) -> Once | FailedError:
    if replay["failed"]:
        return work.failure(replay["result"])
    if replay["unconfirmed"]:
        return Once(unconfirmed=True)
    return work.replay(replay["result"])


def _run_work(work: Work, attempt: Attempt) -> Flow[Once | FailedError]:
    """Calls the work, and stores its value or its declared failure. Any other error is reported
    and raised."""
    began = now()
    outer = sys.exc_info()[1]  # An error that the caller is handling says nothing about this work.
    result = None
    try:
        result = yield from _call_in_scope(work, attempt)
        stored = work.encode(has_run(result))
    except BaseException as error:
        doubt = find_doubt(error, began, outer)
        is_declared = work.declares(error)
        reason = describe(error)
        if is_declared and not doubt:
            doubt_in_repeat = find_doubt_in_repeat(error, outer, work.fails_with)
            if not (doubt_in_repeat and attempt._is_after_unknown):
                failure = yield from _store_failure(work, attempt, error)
                if doubt_in_repeat:
                    work.warn_of_repeat(failure.type or type(error).__name__, doubt_in_repeat)
                return failure
            doubt = UNPROVEN
            reason = mark_unproven(error)

        # The key is free again if the work has certainly done nothing. Otherwise the outcome is
        # unknown.
        work.end_attempt(error)
        did_nothing = _is_unstarted(result, work.function) or releases_key(error, began, outer)
        if is_declared and not did_nothing:
            message = "%s does not count as a declared failure of `%s`, because %s"
            log.warning(message, type(error).__name__, work.name or work.key, doubt)
        elif not did_nothing:
            work.log_undeclared(error, doubt)

        outcome = {"retryable": True} if did_nothing else unknown(reason)
        with contextlib.suppress(TenureError):
            yield from end(attempt, "fail", outcome)
        raise

    reply = yield from _store(attempt, "complete", {"result": stored})

    # Return what later callers will get, unless the client or the server has dropped the value.
    if "not_retained" in stored:
        return work.without_stored_value(result)
    if reply.get("not_retained"):
        return work.without_stored_value(decode(stored))
    return Once(decode(stored), ran=True)


def _call_in_scope(work: Work, attempt: Attempt) -> Flow[object]:
    """Calls the work. If a step inside it was refused, whatever the work returns or raises is a
    guess, and `AttemptEnded` replaces it."""
    work.has_begun = True
    is_wanted = attempt._lease.needs_renewal
    work.scope.begun = BegunWork(attempt._core, is_wanted, call_wait_max=ONCE_WAIT_MAX)
    try:
        with work.scope.current():
            try:
                result = yield from work.call(attempt)
            finally:
                work.after_call()
        work.scope.check()
        return result
    except Exception:
        work.scope.check()
        raise
    finally:
        work.scope.finish()


def _store_failure(work: Work, attempt: Attempt, error: BaseException) -> Flow[FailedError]:
    stored = encode_failure(error)
    reply = yield from _store(attempt, "fail", {"final": stored})
    if reply.get("not_retained"):
        return work.unretained_failure(stored["status"])
    return work.failure(stored)


def _store(attempt: Attempt, call: str, outcome: Json) -> Flow[Json]:
    try:
        # Until the lease expires, no other attempt can begin.
        return (yield from end(attempt, call, outcome, retry_for=attempt._lease.left()))
    except TenureError as error:
        if not is_temporary(error):
            raise
        state = "is done" if call == "complete" else "has failed"
        message = f"{attempt._label} {state}, but this is not stored yet: {error}"
        raise UnknownError(message) from error


def _is_unstarted(result: object, work: object) -> bool:
    """Whether the result is the work's own coroutine or generator. Work that returns another one
    may have done something first."""
    codes = [getattr(result, name, None) for name in ("cr_code", "gi_code", "ag_code")]
    return getattr(work, "__code__", work) in filter(None, codes)
