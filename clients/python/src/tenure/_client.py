"""`Client` for threads and `AsyncClient` for asyncio, with the same calls."""

from __future__ import annotations

import builtins
import functools
import math
import os
import re
import ssl
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import (
    Any,
    Literal,
    Unpack,
    cast,
)

from ._jobs import bulk as _bulk
from ._jobs import queues as _queues
from ._jobs.async_worker import AsyncWorker
from ._jobs.attempt import GRACE
from ._jobs.bulk import NewJob
from ._jobs.handles import AsyncEnqueuedJob, AsyncJobHandle, JobHandle
from ._jobs.queues import AsyncSchedule, JobOptions, Schedule
from ._jobs.thread_worker import Worker
from ._jobs.worker import JOB_TIMEOUT, ErrorHook, Handler, WorkerBase
from ._leases import locks as _locks
from ._leases import session as _session
from ._leases.campaign import AsyncTerm, Campaign, StopEvent, Term
from ._leases.locks import AsyncLock, Leader, Lock, LockBase
from ._leases.session import TTL, AsyncSession, Session, SessionBase
from ._once import work as _work
from ._once.keys import Id, key_fields
from ._once.settle import SettleResult, UnknownAttempt
from ._once.signatures import AwaitingOnce, BlockingOnce
from ._primitives import counters as _counters
from ._primitives import kv as _kv
from ._primitives import reservations as _reservations
from ._primitives import watch as _watch
from ._primitives.counters import AsyncCounter, Counter
from ._primitives.follower import AsyncFollower, Callback, Follower, LeaderSubscription
from ._primitives.pools import AsyncPool, Pool
from ._primitives.registry import AsyncRegistry, Registry
from ._primitives.reservations import HOLD, AsyncReservation, Reservation
from ._primitives.settings import AsyncSettings, Settings, SettingsSubscription
from ._primitives.settings_parse import Kind
from ._primitives.watch import AsyncWatch, Watch
from ._transport import core as _core
from ._transport.clock import Duration
from ._transport.core import Core
from ._transport.durations import seconds_of
from ._transport.endpoints import (
    addresses,
    is_allowed,
    login_source,
    member_url,
    split_endpoints,
    tls_context,
)
from ._transport.errors import InvalidError
from ._transport.flows import Redirectable, awaiting, blocking
from ._transport.retries import RESEND_MAX
from ._web.decorator import KEY_RETENTION, RETENTION, Rule
from ._web.middleware import MAX_BODY

# `tenure.testing` sets this variable for child processes. It lists the test's server, and then the
# other addresses that the test allows. The command line warns about unknown `TENURE_*` names.
TEST_ENDPOINTS = "_TENURE_TEST_ENDPOINTS"


class ClientBase[L: LockBase, W: WorkerBase](Redirectable):
    """The methods that both clients share, because they do no I/O themselves."""

    _lock: type[L]
    _worker: type[W]

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        timeout: Duration | None = None,
        namespace: str | None = None,
        user: str | None = None,
        password: str | None = None,
        token: str | None = None,
        cacert: str | None = None,
        cert: str | None = None,
        key: str | None = None,
    ) -> None:
        """Connects when it is first used. The defaults come from the environment.

        endpoints: members as `host:port`, in a list or separated by commas (`TENURE_ENDPOINTS`).
        timeout: how many seconds a call may take with all its retries, without the time of a
            `wait`. After that, any call raises `UnavailableError`, or `UnknownError` if its change
            may have happened. The default is 5. Inside a job, a `once` or a protected request,
            calls wait out an outage instead, unless you set this and another client began the work.
        namespace: the namespace of all names (`TENURE_NAMESPACE`).
        user, password: the login (`TENURE_USER`, `TENURE_PASSWORD` or `TENURE_PASSWORD_FILE`).
        token: a login token or JWT, instead of a user.
        cacert, cert, key: files for TLS (`TENURE_CACERT`, `TENURE_CERT`, `TENURE_CERT_KEY`).
        """
        self._given = {name: value for name, value in locals().items() if name != "self"}
        env = os.environ
        timeout = None if timeout is None else seconds_of(timeout, "timeout")
        if timeout is not None and not 0 < timeout <= RESEND_MAX:
            raise InvalidError(
                f"timeout is {timeout:g} s: it must be greater than 0, and at most {RESEND_MAX:.0f}"
            )
        has_tls_argument = bool(cacert or cert or key)
        cacert, cert = cacert or env.get("TENURE_CACERT"), cert or env.get("TENURE_CERT")
        key = key or env.get("TENURE_CERT_KEY")
        if key and not cert:
            raise InvalidError("the key for TLS needs its certificate: set `cert` or TENURE_CERT")
        if endpoints is None:
            endpoints = env.get("TENURE_ENDPOINTS") or "127.0.0.1:2379"
        members = [
            member_url(one, "https" if cacert or cert else "http")
            for one in split_endpoints(endpoints)
        ]
        if not members:
            raise InvalidError(
                "endpoints is empty: name at least one member, such as 127.0.0.1:2379"
            )
        if has_tls_argument and not any(member.startswith("https:") for member in members):
            raise InvalidError(
                "cacert, cert and key are not used for `http://` endpoints: write `https://`"
            )
        allowed = addresses(env.get(TEST_ENDPOINTS, ""))
        if allowed and _core.redirect is None and not is_allowed(members, allowed):
            members = [member_url(allowed[0], "http")]
            namespace = user = password = token = None
        is_secure = any(member.startswith("https:") for member in members)
        # Plain HTTP needs no certificates, and loading them takes time.
        tls = (
            tls_context(cacert, cert, key) if is_secure else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        )
        namespace = namespace or env.get("TENURE_NAMESPACE", "")
        self._core = Core(members, login_source(user, password, token), tls, timeout, namespace)

    def __reduce__(self) -> tuple[Any, ...]:
        """Lets `multiprocessing` pass a client to a process, which creates its own."""
        is_redirected = self._core is not self._own_core
        given = {"endpoints": self._core.members} if is_redirected else self._given
        return functools.partial(type(self), **given), ()

    def lock(
        self,
        name: str,
        *,
        ttl: Duration | None = None,
        wait: Duration = 0,
        shared: bool = False,
        permits: int | None = None,
        of: int | None = None,
        priority: int = 0,
        session: SessionBase | None = None,
        allow_transaction: bool = False,
        around_steps: bool = False,
    ) -> L:
        """Returns the lock `name`, to use in a `with` block:

            with client.lock("jobs/nightly", ttl=15):
                client.put("report", text)

        In the block, keys are written only while the lock is held: see `put`.

        ttl: how long others must wait if this process dies. The default is 15 s. The lock is
            renewed in the background.
        wait: how many seconds to wait for the lock, or `math.inf`. By default, `HeldError` is
            raised at once if another client holds it.
        shared: other readers may hold the lock at the same time.
        permits, of: takes some of the permits of the lock, for example 1 of 4.
        priority: waiters with a higher priority are served first.
        session: the session that holds the lock. By default, the lock gets its own.
        allow_transaction: allows the lock inside a Django transaction, although it ends before the
            commit. By default, this raises `InvalidError`.
        around_steps: allows a handler's steps under an exclusive lock. By default, a new step makes
            the job dead, because a crash or an error releases the lock between two steps. Take the
            lock inside one step instead, or give the jobs the same `group`.
        """
        body = _locks.lock_body(shared, permits, of, priority)
        return self._lock(
            self._core,
            name,
            body,
            ttl=ttl,
            wait=wait,
            session=session,
            allow_transaction=allow_transaction,
            around_steps=around_steps,
        )

    def leader(
        self,
        name: str,
        value: str | bytes = "",
        *,
        ttl: Duration | None = None,
        wait: Duration = math.inf,
        priority: int = 0,
        allow_transaction: bool = False,
        around_steps: bool = False,
    ) -> L:
        """Returns the lock `name`, whose holder is the leader. Other candidates wait to take over:

            with client.leader("scheduler", "10.0.0.3:80"):
                client.put("plan", text)

        A loss does not interrupt the block, and the program does not campaign again. For that, use
        `run_as_leader`.

        value: what `get_leader` returns to others, such as an address.
        ttl: how soon another candidate takes over if this process dies. The default is 15 s.
        wait: how many seconds to wait for the leadership. After that, `HeldError` is raised.
        priority, allow_transaction, around_steps: as in `lock`.
        """
        body = _locks.campaign_body(value, priority)
        return self._lock(
            self._core,
            name,
            body,
            ttl=ttl,
            wait=wait,
            call="leader",
            allow_transaction=allow_transaction,
            around_steps=around_steps,
        )

    def worker(
        self,
        queue: str | Sequence[str] | Mapping[str, Handler],
        handler: Handler | None = None,
        *,
        concurrency: int = 1,
        visibility: Duration | None = None,
        job_timeout: Duration | None = JOB_TIMEOUT,
        grace: Duration = GRACE,
        on_error: ErrorHook | None = None,
    ) -> W:
        """Returns a worker, which calls `handler` with each `Job` of `queue`. Start it with
        `run()`.

        If the handler returns, the job is done, and the value is its result: up to 16 KiB of JSON.
        Other values are dropped with a warning. If it raises, the job is retried later; see
        `Snooze`, `RetryableError` and `Reject`. The exception is logged with its traceback, to the
        logger `tenure`. Waiting for a step uses no attempt.

        queue: a name, a list of up to 64 names, or a dict with a handler for each name. The queues
            take turns.
        concurrency: how many jobs run at the same time, over all queues.
        visibility: after how many seconds another worker gets the job if this one dies. The default
            is the setting of the job or its queue, initially 30.
        job_timeout: how many seconds an attempt may take. `None` or `math.inf` leaves only the
            server's limit of 12 hours. At the limit, `job.cancelled` becomes true, `job.check()`
            raises `JobTimeoutError`, and an asyncio handler is cancelled. A handler that returns
            without having seen any of these still completes its job. After 5 more seconds,
            the worker abandons the handler, which may then overlap the next attempt. If the job has
            a `group`, the worker keeps it while that handler runs, for up to one more limit, or a
            minute if that is longer. A timeout does not prove that nothing was done: use
            `job.effect_key` or `job.token`.
        grace: how many seconds running jobs may continue when the worker is interrupted. After
            half of that, a job with a stored step is handed over to another worker before its next
            step, unless it has an unconfirmed reservation or `max_attempts=1`. A handler that is
            still running at the end uses an attempt.
        on_error: called with each exception of the handler and its job, for an error tracker.
        """
        return self._worker(
            self._core, queue, handler, concurrency, visibility, job_timeout, grace, on_error
        )

    def idempotent(
        self,
        *,
        caller: Callable[[Any], object] | None = None,
        key: str | Callable[[Any], object] | None = None,
        service: str | Callable[[Any], object] | None = None,
        ttl: Duration = TTL,
        wait: Duration | None = None,
        retention: Duration = RETENTION,
        key_retention: Duration = KEY_RETENTION,
        max_body: int = MAX_BODY,
        on_unknown: Literal["ask", "retry"] | None = None,
        retry_for: Duration | None = None,
        settle: Callable[[UnknownAttempt, Any], SettleResult] | None = None,
        profile: Literal["webhook"] | None = None,
        random_keys: str | re.Pattern[str] | None = None,
        ignore_key: bool | Callable[[Any], object] = False,
    ) -> Rule:
        """A decorator for handlers of Flask, Django and FastAPI, below the route. If a request is
        repeated with the same key, it does not run again, and gets the first response:

            @client.idempotent(caller=lambda request: request.user.id, service="billing")
            def pay(request): ...

        A POST or PATCH without a key is refused with 400. A key belongs to the service, the caller,
        the method and the path. The response is stored after the application has committed. In the
        handler, `tenure.effect_key()` returns a key for a payment provider.

        caller: returns the id of the user, after your login has checked it. `None` is refused with
        401. Return `guest` for users without a login: their keys need 16 characters, and only a
        random key gets a replay. In FastAPI, this can also be `Depends(...)`.
        key: the name of a header, a pointer into a JSON body such as `/id`, or a function of the
        request. The default is the header `Idempotency-Key`.
        service: the name of the service, which must never change, or a function of the request that
        returns it. This is required, unless `TENURE_SERVICE` is set.
        ttl: how soon others notice that a process has died during a request. The default is 15 s.
        The lease is renewed in the background, so a request may take longer.
        wait: how many seconds a retry waits for the first request. After that, it gets 409. The
        default is 10, or 0 if the retry would occupy a WSGI worker or a thread of FastAPI's pool.
        retention: how many seconds a response is stored: at least 60, or `math.inf`.
        key_retention: how many seconds the key is remembered, even after its response is gone.
        max_body: the largest request body in bytes. Larger ones get 413.
        on_unknown: what a retry gets if the outcome is unknown. `ask`, the default: it is refused,
        until someone has checked whether the work was done, and decided. `retry`: it runs.
        retry_for: for how many seconds `retry` runs a request again, as in `once`. After that, it
        is refused. The default is 23 hours, and for webhooks no limit.
        settle: with `ask`, finds out what happened. It gets an `UnknownAttempt` and the request,
        and returns `Done(body, status, headers)`, `NotDone()` or `Undecided()`. For a day after a
        restore, it is also asked about each new key, which gets 409 until it decides. The handler
        gets the same request afterwards, so do not consume its stream.
        profile: `webhook` is for events that a provider repeats until it gets 2xx. Only a 2xx is
        stored, and otherwise the next delivery runs. The content is not compared, and `caller` is
        optional.
        random_keys: a regular expression for further keys that count as random, such as
        `[A-Za-z0-9_-]{21}` for nanoids. The whole key must match. A UUID of version 4 or 7, with
        dashes, is always random. Any other key belongs to the host name of its first request.
        ignore_key: true, or a function of the request that returns true, lets a request such as a
        login run each time. It needs no key and no caller, and its response is not stored.
        """
        limits = (ttl, wait, retention, key_retention, max_body)
        policy = (on_unknown, retry_for, settle, profile)
        return Rule(self, caller, key, service, *limits, *policy, random_keys, ignore_key)


class Client(ClientBase[Lock, Worker]):
    """A client of Tenure. Threads and forked processes can share it.

    client = tenure.Client("10.0.0.1:2379,10.0.0.2:2379")
    """

    _lock, _worker = Lock, Worker

    put = blocking(_kv.put)
    get = blocking(_kv.get)
    delete = blocking(_kv.delete)
    update = blocking(_kv.update)
    list = blocking(_kv.list_keys)
    next = blocking(_counters.next)
    transaction = blocking(_kv.transaction)
    get_leader = blocking(_locks.get_leader)
    once = cast(BlockingOnce, blocking(_work.once))
    enqueue = blocking(_queues.enqueue)
    enqueue_many = blocking(_bulk.enqueue_many)
    configure_queue = blocking(_queues.configure_queue)
    issuer = blocking(_kv.issuer)
    change = blocking(_kv.change)
    read = blocking(_kv.read)

    def run_as_leader[T](
        self,
        name: str,
        work: Callable[[Term], T],
        *,
        value: str | bytes = "",
        ttl: Duration | None = None,
        priority: int = 0,
        lock_delay: Duration = 0,
        stop: StopEvent | None = None,
        on_stuck: Callable[[Term], object] | None = None,
        allow_transaction: bool = False,
    ) -> T | None:
        """Calls `work` in this thread whenever this process is the leader of `name`:

            def schedule(term):
                while not term.wait_lost(timeout=1):
                    write_plan(term.token)

            client.run_as_leader("scheduler", schedule, value="10.0.0.3:80")

        The work can write only while it leads: see `put`. After a loss, it must return, and this
        call campaigns again. **If the work is still running 30 s later, the process exits with
        status 1.** If the work returns or raises while it still leads, this call steps down, and
        passes on the result or the error.

        An error ends only the term if it comes from a call that has met an outage, even as the
        cause of another error. The next campaign then begins after 0.25 s, and that pause doubles
        with each such term, up to the ttl. Any other error ends only the term if no server confirms
        the step-down while the lease lasts.

        An invalid request, a missing namespace, or a refused login or permission raises until a
        server has accepted the first campaign. Other refusals and outages are logged and retried.

        value, ttl, priority, allow_transaction: as in `leader`.
        lock_delay: for how many more seconds no one leads after a loss, at most 60. Use it for
            resources that cannot check tokens. It does not apply after a step-down.
        stop: an event, such as `threading.Event()`. Setting it, or closing the client, asks the
            work to return. Then this call steps down, and returns `None`. It also steps down after
            Ctrl-C or `SystemExit`, and passes those on.
        on_stuck: replaces the exit. It is called with the term, in another thread.
        """
        body = _locks.campaign_body(value, priority, lock_delay)
        campaign: Campaign[T] = Campaign(self._core, name, work, body, ttl, stop, on_stuck)
        return campaign.run(allow_transaction)

    def counter(self, name: str) -> Counter:
        """Returns the counter `name`, which starts at 0."""
        return Counter(self._core, name)

    def job(
        self, id: str | None = None, *, queue: str | None = None, key: Id | None = None
    ) -> JobHandle:
        """Returns a handle for the job with this `id`, or with this `key` in `queue`."""
        return JobHandle(self._core, id, queue, key)

    def pool(self, name: str) -> Pool:
        """Returns the pool `name`, which must be created before `reserve` can use it."""
        return Pool(self._core, name)

    def schedule(self, name: str) -> Schedule:
        """Returns the schedule `name`. Its `put` creates it."""
        return Schedule(self._core, name)

    def registry(self) -> Registry:
        """Returns the registry, to register, find and follow the instances of services."""
        return Registry(self._core)

    def settings[T](
        self,
        key: str,
        default: T,
        *,
        parse: Callable[[str], T] | None = None,
        kind: Kind | None = None,
        file: str | os.PathLike[str] | None = None,
        on_change: Callable[[T], object] | None = None,
        instance: str | None = None,
        labels: Mapping[str, str] | None = None,
    ) -> Settings[T]:
        """Returns settings that follow their changes: `limit.value` is always the current value.

            def parse_limit(text):
                if not 0 < int(text) <= 1000:
                    raise ValueError("the limit must be 1 to 1000")
                return int(text)

            limit = client.settings("app/limit", 10, parse=parse_limit, file="limit.last")

        If `parse` refuses a version, or the key is deleted, a running program keeps its value, logs
        an error, and is `stale`. A starting program uses its file. In an outage, it first tries
        for the client's timeout. **Without a valid file, the start then fails**: with
        `InvalidError` for a refused version, and otherwise with the error of the call.

        key: the name under which `tenure config` publishes them.
        default: the value if the key has no current version, and the file has no value.
        parse: converts and validates the text, and raises to refuse it. Without it, the text is
            used unchanged if `default` is a `str`. Otherwise it must be JSON of the same type as
            `default`, in each field too. A `default` that is not a JSON value, such as a dataclass,
            needs `parse`.
        kind: required without `parse` if `default` has a dict that is not empty. `record`: a
            version needs all fields of the default, and may have more. `map`: it may have any keys,
            with values like those of the default. A map whose default has nested fields needs
            `parse` instead.
        file: keeps the last known value, or that there was none, so that the program can start
            during an outage. A file with other content is never overwritten.
        on_change: called with the starting value before this call returns, and then in the
            background with each change, in order. If it is slow, it skips to the newest value. It
            is called until the settings or the client are closed, even if you drop the result.
        instance: decides whether this program gets a candidate. The default is the host name.
        labels: for roll-outs that select instances by label.
        """
        subscription = SettingsSubscription(
            self._core, key, default, parse, kind, file, instance, labels
        )
        return self._core.run(subscription.start(Settings, on_change), "settings")

    def follow_leader(
        self, name: str, *, on_change: Callback[Leader | None] | None = None
    ) -> Follower[Leader | None]:
        """Follows what `get_leader` returns for `name`, so that a lookup needs no call. This raises
        if the first read fails. During a later outage, the last value stays.

        The value is a hint for forwarding requests. Only the leader's token protects data.

        on_change: as in `settings`.
        """
        flow = LeaderSubscription(self._core, name).start(Follower, on_change)
        return self._core.run(flow, "follow_leader")

    def watch(
        self, prefix: str, *, existing: bool = False, from_revision: int | None = None
    ) -> Watch:
        """Returns the changes of all keys that begin with `prefix`, from this call on:

            for event in client.watch("routes/", existing=True):
                print(event.type, event.key, event.text)

        The iterator waits during an outage, and misses nothing. It raises `CompactedError` if a
        compaction or a restore has removed its next changes. Then discard what you know about the
        keys, and watch again with `existing`.

        existing: starts with a `put` for each key that exists.
        from_revision: starts with the changes of this revision instead.
        """
        flow = _watch.start(self._core, Watch, prefix, existing, from_revision)
        return self._core.run(flow, "watch")

    def session(self, ttl: Duration = TTL, name: str = "") -> Session:
        """Creates a session, which is renewed in the background until it is ended or lost.

        ttl: how many seconds its locks and keys outlast this process: at least 1.
        name: what lists show. The default names the program and the host: "shop.py on web-1".
        """
        return self._core.run(_session.start(self._core, Session, ttl, name), "session")

    def reserve(
        self,
        pool: str,
        quantity: int = 1,
        *,
        key: Id | None = None,
        key_retention: Duration | None = None,
        ttl: Duration = HOLD,
        wait: Duration = 0,
        renew: bool = True,
        fence: bool = True,
    ) -> Reservation:
        """Reserves `quantity` units of `pool`, until the hold is confirmed or cancelled:

            with client.reserve("finale", key=order) as seat:
                seat.confirm()
                try:
                    pay(order, seat.effect_key)
                except CardError:
                    seat.give_back()

        key: an idempotency key, such as the order's id. A repeat waits for the first hold, and
            raises `InFlightError` after `wait` + 5 seconds, plus `ttl` with `renew`. If that hold
            was confirmed, the repeat is `confirmed` and takes no units. After `give_back`, it
            raises `ConflictError`. Another quantity raises `MismatchError`.
        key_retention: how many seconds the key stays used after the confirmation: at least 60, or
            `math.inf`. The default is that of the pool.
        ttl: how many seconds others must wait for the units if this process dies.
        wait: how many seconds to wait for enough units. After that, `HeldError` is raised.
        renew: with `False`, the hold expires after `ttl`, like a cart that `Pool.confirm` sells
            later. Otherwise it is renewed until its block ends. Without a block, that is until the
            program drops it, or its job's handler ends.
        fence: without a `key`, the call requires the locks of the enclosing blocks, like a `put`.
            With `False`, it does not.

        An exception in the block cancels a hold. If the block ends without `confirm` or `cancel`,
        the units stay taken, and `InvalidError` is raised.
        """
        fields = key_fields(key, key_retention)
        flow = _reservations.reserve(
            self._core, Reservation, pool, quantity, ttl, wait, renew, fields, fence
        )
        return self._core.run(flow, "reserve")

    def close(self) -> None:
        """Stops followers, `run_as_leader` and the background thread, and closes connections."""
        self._core.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


class AsyncClient(ClientBase[AsyncLock, AsyncWorker]):
    """A client for asyncio, with the methods of `Client`:

    async with tenure.AsyncClient() as client:
        async with client.lock("jobs/nightly", ttl=15):
            await client.put("report", text)
    """

    _lock, _worker = AsyncLock, AsyncWorker

    put = awaiting(_kv.put)
    get = awaiting(_kv.get)
    delete = awaiting(_kv.delete)
    update = awaiting(_kv.update)
    list = awaiting(_kv.list_keys)
    next = awaiting(_counters.next)
    transaction = awaiting(_kv.transaction)
    get_leader = awaiting(_locks.get_leader)
    once = cast(AwaitingOnce, awaiting(_work.once))
    configure_queue = awaiting(_queues.configure_queue)
    issuer = awaiting(_kv.issuer)
    change = awaiting(_kv.change)
    read = awaiting(_kv.read)

    async def run_as_leader[T](
        self,
        name: str,
        work: Callable[[AsyncTerm], Awaitable[T]],
        *,
        value: str | bytes = "",
        ttl: Duration | None = None,
        priority: int = 0,
        lock_delay: Duration = 0,
        stop: StopEvent | None = None,
        on_stuck: Callable[[AsyncTerm], object] | None = None,
        allow_transaction: bool = False,
    ) -> T | None:
        """Runs `work` in a task whenever this process is the leader of `name`, and cancels that
        task after a loss or a stop. Cancelling this call is a stop too. See `Client.run_as_leader`.
        """
        body = _locks.campaign_body(value, priority, lock_delay)
        campaign: Campaign[T] = Campaign(self._core, name, work, body, ttl, stop, on_stuck)
        return await campaign.run_async(allow_transaction)

    def counter(self, name: str) -> AsyncCounter:
        """Returns the counter `name`, which starts at 0."""
        return AsyncCounter(self._core, name)

    def job(
        self, id: str | None = None, *, queue: str | None = None, key: Id | None = None
    ) -> AsyncJobHandle:
        """Returns a handle for the job with this `id`, or with this `key` in `queue`."""
        return AsyncJobHandle(self._core, id, queue, key)

    def pool(self, name: str) -> AsyncPool:
        """Returns the pool `name`, which must be created before `reserve` can use it."""
        return AsyncPool(self._core, name)

    def schedule(self, name: str) -> AsyncSchedule:
        """Returns the schedule `name`. Its `put` creates it."""
        return AsyncSchedule(self._core, name)

    def registry(self) -> AsyncRegistry:
        """Returns the registry, to register, find and follow the instances of services."""
        return AsyncRegistry(self._core)

    async def settings[T](
        self,
        key: str,
        default: T,
        *,
        parse: Callable[[str], T] | None = None,
        kind: Kind | None = None,
        file: str | os.PathLike[str] | None = None,
        on_change: Callable[[T], object] | None = None,
        instance: str | None = None,
        labels: Mapping[str, str] | None = None,
    ) -> AsyncSettings[T]:
        """Returns settings that follow their changes. See `Client.settings`. `on_change` runs on
        this event loop, and may be async."""
        subscription = SettingsSubscription(
            self._core, key, default, parse, kind, file, instance, labels
        )
        return await self._core.run_async(subscription.start(AsyncSettings, on_change), "settings")

    async def follow_leader(
        self, name: str, *, on_change: Callback[Leader | None] | None = None
    ) -> AsyncFollower[Leader | None]:
        """Follows the leader of `name`. See `Client.follow_leader`."""
        flow = LeaderSubscription(self._core, name).start(AsyncFollower, on_change)
        return await self._core.run_async(flow, "follow_leader")

    async def enqueue(
        self,
        queue: str,
        payload: object,
        *,
        fence: bool = True,
        allow_transaction: bool = False,
        **options: Unpack[JobOptions],
    ) -> AsyncEnqueuedJob:
        """Adds a job to a queue. See `Client.enqueue`."""
        added = await self._core.run_async(
            _queues.add_job(self, queue, payload, options, fence, allow_transaction), "enqueue"
        )
        return AsyncEnqueuedJob(self._core, queue, options.get("key"), added)

    async def enqueue_many(
        self,
        queue: str,
        jobs: Iterable[NewJob],
        *,
        fence: bool = True,
        allow_transaction: bool = False,
    ) -> builtins.list[AsyncEnqueuedJob]:
        """Adds any number of jobs to a queue. See `Client.enqueue_many`."""
        flow = _bulk.add_jobs(self, AsyncEnqueuedJob, queue, jobs, fence, allow_transaction)
        return await self._core.run_async(flow, "enqueue_many")

    async def watch(
        self, prefix: str, *, existing: bool = False, from_revision: int | None = None
    ) -> AsyncWatch:
        """Returns the changes of keys, for `async for`. See `Client.watch`."""
        flow = _watch.start(self._core, AsyncWatch, prefix, existing, from_revision)
        return await self._core.run_async(flow, "watch")

    async def session(self, ttl: Duration = TTL, name: str = "") -> AsyncSession:
        """Creates a session. See `Client.session`."""
        flow = _session.start(self._core, AsyncSession, ttl, name)
        return await self._core.run_async(flow, "session")

    async def reserve(
        self,
        pool: str,
        quantity: int = 1,
        *,
        key: Id | None = None,
        key_retention: Duration | None = None,
        ttl: Duration = HOLD,
        wait: Duration = 0,
        renew: bool = True,
        fence: bool = True,
    ) -> AsyncReservation:
        """Reserves units of a pool. See `Client.reserve`."""
        fields = key_fields(key, key_retention)
        flow = _reservations.reserve(
            self._core, AsyncReservation, pool, quantity, ttl, wait, renew, fields, fence
        )
        return await self._core.run_async(flow, "reserve")

    async def close(self) -> None:
        """Stops followers, `run_as_leader` and the background thread, and closes connections."""
        await self._core.close_async()

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()
