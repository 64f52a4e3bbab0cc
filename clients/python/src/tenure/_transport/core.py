"""The core of a client: it chooses a member for each call, retries, and handles missing responses.

All tries of a change have the same request id, so it happens at most once. If a change was sent but
got no response, its error always says that the outcome is unknown. `retries.py` decides when a
call ends.

The service remembers its responses for ten minutes. So no change is resent for longer than half of
that, except waits, which the service keeps open.
"""

from __future__ import annotations

import asyncio
import atexit
import base64
import codecs
import contextlib
import inspect
import json
import logging
import os
import random
import re
import ssl
import sys
import time
import traceback
import weakref
from asyncio import AbstractEventLoop
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import (
    Any,
    Protocol,
    cast,
)
from urllib.parse import urlencode

from . import forks, threads
from .batch import AsyncBatcher, Batcher, may_join
from .clock import Duration, monotonic, now
from .context import current_context, outside_of_work, wait_left
from .dns import RETRY_AFTER, wait_for_any
from .errors import (
    OUTAGE_CODES,
    AttemptEnded,
    InvalidError,
    RefusedError,
    TenureError,
    UnavailableError,
    UnknownError,
    is_temporary,
)
from .flows import OBSOLETE, Action, ApiRequest, ApiResponse, Do, Flow, NoResponse, Pause
from .http import AsyncHttp, Http, host_of
from .request_ids import CHANGES_SPAN, WAITS_SPAN, IdAllocator, Request
from .retries import PAUSE_MAX, PAUSE_MIN, RESEND_MAX, THIS_CALL, Retries, Route

log = logging.getLogger("tenure")

Json = dict[str, Any]

# Python imports this codec when it first resolves a host name. If another thread forks during the
# import, the child inherits half a module, and waits forever for the rest.
codecs.lookup("idna")

TIMEOUT = 5.0
# How long to wait for a member's cluster id, in the first and in the second round.
CHOOSE_TRIES = (0.2, 1.0)
# The longest delay before a lease gets its renewal task. Most leases end sooner, and need none.
RENEW_AFTER = 1.0
# How long an exiting program waits for calls that release a resource, measured from their first
# try.
EXIT_TIMEOUT = 0.8
# How long a call that releases a resource may delay a program or task that is being stopped.
STOP_TIMEOUT = 0.25
# How long a fork waits for the background thread to pause.
FORK_TIMEOUT = 2.0
# How many reports and releases may wait for a server, and how many of them try at the same time.
BACKLOG_MAX = 10_000
BACKLOG_SLOTS = 32
# How often failing followers read the password file again.
LOGIN_REFRESH = 2.0

_SPLIT = (
    "two clusters can grant one lock twice. If one member has lost its data, stop it and add it "
    "with `tenure member replace`. If all have, restore a backup with `tenure restore --replace`, "
    "and this program continues. Restart it only if you have no backup: a new cluster changes "
    "every effect key"
)
# A cheap `locks:get`, whose response shows which cluster a member serves.
_PROBE = {"name": "-", "stale": True}

# Calls about the whole cluster. They have no namespace, and some of their responses have no header.
_CLUSTER_WIDE = re.compile(r"/v1/(access|members|namespaces|roles|status|users)\b")
# After these refusals, a call tries again. That would only add load to a server at its rate limit.
_RETRIED_CODES = OUTAGE_CODES - {"RATE_LIMITED"}


def given(**fields: object) -> Json:
    """The fields that are not `None`."""
    return {name: value for name, value in fields.items() if value is not None}


def payload(name: str, value: str | bytes) -> Json:
    """Text or bytes as a field of the API."""
    if isinstance(value, str):
        return {name: value}
    if isinstance(value, (bytes, bytearray, memoryview)):
        return {f"{name}_bytes": base64.b64encode(value).decode()}
    kind = type(value).__name__
    raise InvalidError(f"the {name} is a {kind}: use str or bytes, for example json.dumps(it)")


def read_payload(response: Mapping[str, Any], name: str) -> bytes:
    """The bytes of a field that is either text or bytes."""
    if f"{name}_bytes" in response:
        return base64.b64decode(response[f"{name}_bytes"])
    return str(response.get(name, "")).encode()


class Renewable(Protocol):
    """What the transport needs to know about a lease, to limit a wait and to schedule renewals."""

    on_end: Callable[[Renewable], object] | None

    def check(self) -> None: ...
    def left(self) -> float: ...
    def pause(self) -> float: ...
    def needs_renewal(self) -> bool: ...
    def end(self, reason: str) -> None: ...


class Following(Protocol):
    """The background work of a follower. It continues after a fork, and ends with its client."""

    def restart_in_child(self) -> None: ...
    def close(self) -> None: ...


class Core:
    """The shared state of a client. Threads, event loops and forked children may use it."""

    def __init__(
        self,
        members: list[str],
        read_login: Callable[[], dict[str, str]],
        tls: ssl.SSLContext,
        timeout: float | None,
        namespace: str,
    ) -> None:
        self.members = members
        self.hosts = [host_of(member) for member in members]
        self.namespace = namespace
        self.namespace_name = namespace or "default"
        self.timeout = TIMEOUT if timeout is None else timeout
        self.has_explicit_timeout = timeout is not None
        self._read_login = read_login
        self._headers = {"content-type": "application/json", **read_login()}
        """Shared with all connections, so that they send a new password at once."""
        self._login_refresh_due = 0.0
        self._tls = tls

        self.cluster = ""
        """The id of the cluster that this client uses. Responses from other clusters are
        ignored."""
        self.is_replaced = False
        """A call has reached only another cluster, and ours has not responded since."""
        self._foreign: dict[int, str] = {}
        """The members that last responded as another cluster, with the id of that cluster."""

        self.followers: set[Following] = set()
        self.begin()
        _cores.add(self)

    def begin(self) -> None:
        """Creates the state that processes cannot share: connections, request ids and the
        background thread."""
        self.change_ids = IdAllocator(CHANGES_SPAN)
        self.wait_ids = IdAllocator(WAITS_SPAN)
        self.background = Background(self)
        self.open_result_reads: set[object] = set()
        """A token for each read that waits for a job's result, on a connection of its own."""
        self._campaigns: dict[Callable[[], None], bool] = {}
        """The function that stops each running `run_as_leader`, and whether `close` has returned
        without waiting for that call."""
        self._campaigns_mutex = threads.mutex()
        self.member = random.randrange(len(self.members))
        self._http = Batcher(Http(self._headers, self._tls))
        self._loops: weakref.WeakKeyDictionary[AbstractEventLoop, AsyncBatcher]
        self._loops = weakref.WeakKeyDictionary()

    @property
    def active(self) -> Core:
        """The core for new calls: this one, unless a test has redirected it to its server."""
        return self if redirect is None else redirect(self)

    # Performing the actions that flows yield.

    def run[T](self, flow: Flow[T], call: str = "") -> T:
        """Runs a flow in this thread. `call` names the call of the user, for errors."""
        threads.refuse_eventlet()
        forks.check_process()
        try:
            action = next(flow)
            while True:
                try:
                    result = self._perform(action)
                except BaseException as error:
                    # Pass on even Ctrl-C, so that the flow can release what it has acquired.
                    action = flow.throw(error)
                else:
                    action = flow.send(result)
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]
        except (UnavailableError, UnknownError) as error:
            named(error, call)
            raise

    async def run_async[T](
        self,
        flow: Flow[T],
        call: str = "",
        http: AsyncBatcher | None = None,
        slots: asyncio.Semaphore | None = None,
    ) -> T:
        """Runs a flow on the current event loop. If the caller holds one of `slots`, it queues for
        that slot again after each pause, so that endless retries cannot starve other flows."""
        threads.refuse_eventlet()
        forks.check_process()
        http = http or self.active._async_http()

        try:
            action = next(flow)
            while True:
                try:
                    result = await self._perform_async(http, action)
                    if slots is not None and isinstance(action, Pause):
                        slots.release()
                        await asyncio.sleep(0)  # Older semaphores would return the slot at once.
                        await slots.acquire()
                except BaseException as error:
                    action = flow.throw(error)
                else:
                    action = flow.send(result)
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]
        except (UnavailableError, UnknownError) as error:
            named(error, call)
            raise

    def _perform(self, action: Action) -> object:
        if isinstance(action, Do):
            return action.call()
        if isinstance(action, Pause):
            time.sleep(action.seconds)
            return None
        return self.active._http.send(action)

    async def _perform_async(self, http: AsyncBatcher, action: Action) -> object:
        if isinstance(action, Do):
            result = action.call()
            return await result if inspect.isawaitable(result) else result
        if isinstance(action, Pause):
            await asyncio.sleep(action.seconds)
            return None
        return await http.send(action)

    def _async_http(self) -> AsyncBatcher:
        loop = asyncio.get_running_loop()
        http = self._loops.get(loop)
        if http is None:
            # Drop the connections of closed loops. They refer to their loop, so each `asyncio.run`
            # would otherwise leak it. Other threads may add and remove loops at the same time.
            for reference in self._loops.keyrefs():
                other_loop = reference()
                if other_loop is not None and other_loop.is_closed():
                    self._loops.pop(other_loop, None)
            http = self._loops[loop] = self.new_async_http()
        return http

    def new_async_http(self) -> AsyncBatcher:
        return AsyncBatcher(AsyncHttp(self._headers, self._tls))

    # Closing.

    def add_campaign(self, stop: Callable[[], None]) -> None:
        with self._campaigns_mutex:
            self._campaigns[stop] = False

    def remove_campaign(self, stop: Callable[[], None]) -> bool:
        """Returns whether the caller must complete a `close` that was left to it."""
        with self._campaigns_mutex:
            must_close = self._campaigns.pop(stop, False)
            return must_close and not self._campaigns

    def _end_background(self) -> None:
        """Stops the followers and campaigns, and then the background thread. Work that is slow to
        return still needs its renewals, and may itself be the caller. So it is not awaited for
        long: the last campaign closes the client again."""
        # At exit, a daemon thread that waits for a change would only print a traceback.
        if not _exiting:
            for follower in list(self.followers):
                follower.close()

        stops = list(self._campaigns)
        for stop in stops:
            stop()

        deadline = now() + EXIT_TIMEOUT
        while any(stop in self._campaigns for stop in stops) and now() < deadline:
            time.sleep(0.005)

        with self._campaigns_mutex:
            for stop in self._campaigns:
                stop()
                self._campaigns[stop] = True
            if self._campaigns and not _exiting:
                return
        self.background.end()

    def close(self) -> None:
        """Waits for pending releases in the background thread, and then closes the connections."""
        self._end_background()
        self._close_http()

    async def close_async(self) -> None:
        await asyncio.get_running_loop().run_in_executor(None, self._end_background)
        http = self._loops.pop(asyncio.get_running_loop(), None)
        if http is not None:
            await http.close()
        self._close_http()

    def _close_http(self) -> None:
        http, self._http = self._http, Batcher(Http(self._headers, self._tls))
        http.close()

    # Calls.

    def read(
        self,
        path: str,
        body: Json,
        timeout: Duration | None = None,
        one_try: float | None = None,
        *,
        retry: bool = True,
        poll: float = 0,
    ) -> Flow[Json]:
        """Makes a call that only reads, or that may happen twice. Without `retry`, each member is
        tried only once. `poll` is the time for which a long poll asks the member to wait."""
        tries_max = None if retry else len(self.members)
        retries = Retries(self, timeout, one_try, changes=False, tries_max=tries_max, poll=poll)
        return self._call(path, body, retries)

    def renew(self, path: str, body: Json, timeout: float, *routes: Route) -> Flow[Json]:
        """Makes one of the regular renewals of leases. `routes` learn which members it leaves."""
        retries = Retries(self, timeout, timeout, changes=False)
        return self._call(path, body, retries, leads=routes)

    def renew_now(self, path: str, body: Json) -> Flow[tuple[Json, float]]:
        """Renews a lease once. Returns the response, and the time from which the lease counts."""
        retries = Retries(self, changes=False)
        response = yield from self._call(path, body, retries)
        return response, retries.try_began

    def try_once(self, path: str, body: Json, timeout: float) -> Flow[Json]:
        """Sends a call without a request id to one member. If that fails, the next call goes to
        the next member."""
        whole = timeout + self.timeout  # The extra time is for choosing the cluster.
        return self._call(path, body, Retries(self, whole, timeout, changes=False, tries_max=1))

    def learn_cluster(self) -> Flow[str]:
        """Returns the id of the cluster, and asks for it if no response has shown it yet."""
        try:
            if not self.cluster:
                yield from self.read("/v1/locks:get", _PROBE)
        except RefusedError:
            if not self.cluster:  # Most refusals have the id too.
                raise
        return self.cluster

    def avoid(self, member: int) -> None:
        """Moves on from a member that has failed, unless another call has already done so."""
        if self.member == member:
            self.member = (member + 1) % len(self.members)

    def change(
        self,
        path: str,
        body: Json,
        timeout: Duration | None = None,
        *,
        retry: bool = True,
        one_try: float | None = None,
        poll: float = 0,
    ) -> Flow[Json]:
        """Makes a change that happens at most once."""
        request = self.change_ids.request()
        context = current_context()
        try:
            body = {**context.work.with_parent_job(path, body), "request": request.meta}
            tries_max = None if retry else len(self.members)
            checks = context.loss_checks(path, body)
            retries = Retries(
                self,
                timeout,
                one_try,
                changes=True,
                tries_max=tries_max,
                poll=poll,
                loss_checks=checks,
            )
            return (yield from self._call(path, body, retries))
        except RefusedError as refusal:
            context.work.check_refusal(refusal)
            raise
        finally:
            request.done()

    def wait(
        self,
        path: str,
        body: Json,
        request: Request,
        wait: float,
        lease: Renewable | None = None,
        route: Route | None = None,
    ) -> Flow[Json]:
        """Makes a change that may have to wait for other clients, for up to `wait` seconds and only
        while `lease` lasts. If no response comes, the caller must undo it, using the request id.
        The wait is resent when `route` leaves its member."""
        body = {**body, "request": request.meta}
        retries = Retries(self, changes=True, wait=wait, creates_session="session_id" in body)
        return self._call(path, body, retries, lease, follows=route if wait else None)

    def _call(
        self,
        path: str,
        body: Json,
        retries: Retries,
        lease: Renewable | None = None,
        *,
        leads: Sequence[Route] = (),
        follows: Route | None = None,
    ) -> Flow[Json]:
        """Tries one member after another, until one gives a result or a final refusal, or `retries`
        gives up. Raises `LostError` if `lease` is lost before a try."""
        current_context().check_call(path, body)
        path, content = self._encode(path, body)
        if not all(host.addresses for host in self.hosts):
            yield from retries.wait_for_lookup()

        split_reason = ""  # Set once a member has turned out to serve another cluster.
        while (remaining := retries.time_left()) > 0:
            # Only our own cluster may get the request. A failed check counts as a failed try.
            reply: object = None
            if not self.cluster and len(self.members) > 1:
                reply = yield from self._choose(remaining / 2)
                remaining = retries.time_left()

            member = self.member
            has_left = None if follows is None else follows.departure_check(member)
            for route in leads:
                route.use(member)

            if reply is None and member in self._foreign:
                probe_timeout = min(remaining / 2, retries.try_timeout())
                reason = yield from self._recheck(member, probe_timeout)
                if reason:
                    reply = NoResponse(reason, sent=False, is_outage=False)
                remaining = retries.time_left()

            timeout = min(remaining, retries.try_timeout())
            if lease is not None:
                lease.check()
                timeout = min(timeout, max(lease.left(), 1.0))

            # Send the request. Only its first try may be part of a batch.
            login = self._headers.get("authorization")
            if reply is None:
                if timeout <= 0:
                    break
                retries.begin_try(path)
                may_batch = not retries.count and may_join(path, body)
                idle_time_left = None if follows is None else follows.idle_time_left
                options = (timeout, may_batch, has_left, idle_time_left)
                reply = yield ApiRequest(self.members[member] + path, content, *options)

            if reply is OBSOLETE:
                retries.record(OBSOLETE)
                continue

            if isinstance(reply, ApiResponse):
                reply = self._interpret(reply, member, path, retries, login)
            if not isinstance(reply, NoResponse):
                return cast(Json, reply)

            # The try has failed. Look up the member's address again, and move on to the next one.
            retries.record(reply)
            host_of(self.members[member]).refresh(RETRY_AFTER)
            self.avoid(member)
            for route in leads:
                route.leave(member)
            if cluster := self._foreign.get(member):
                split_reason = self._split_reason(member, cluster)
            if retries.count == retries.tries_max or (split_reason and len(self.members) == 1):
                break
            yield from retries.pause()

        if split_reason:
            retries.reason = split_reason
            # A single try says nothing about the other members.
            self.is_replaced |= retries.tries_max in (None, len(self.members))
        raise retries.final_error()

    def _encode(self, path: str, body: Json) -> tuple[str, bytes]:
        """Returns the full path and the content of a request."""
        if self.namespace and not _CLUSTER_WIDE.match(path):
            body = {"namespace": self.namespace, **body}
        if ":" in path:
            return path, json.dumps(body).encode()

        # List and get paths use GET, which has no body.
        query = {name: _query(value) for name, value in body.items()}
        return f"{path}?{urlencode(query, doseq=True)}", b""

    def _interpret(
        self, reply: ApiResponse, member: int, path: str, retries: Retries, login: str | None
    ) -> Json | NoResponse:
        """Returns the call's result, or the reason for another try. Raises a final refusal."""
        response = reply.json()
        cluster = _cluster(response)
        self.cluster = self.cluster or cluster
        if cluster == self.cluster:
            self.is_replaced = False
        elif cluster:
            # The other cluster may have applied the change.
            self._foreign[member] = cluster
            return NoResponse(self._split_reason(member, cluster), sent=True, is_outage=False)

        is_ok = reply.status < 400
        if is_ok and response is not None and ("header" in response or _CLUSTER_WIDE.match(path)):
            return response

        if response is None or not isinstance(response.get("code"), str):
            # A proxy sent this response, such as a maintenance page. The member may have received
            # the request.
            source = self.members[member]
            reason = f"{source} responded with HTTP {reply.status}, but not as Tenure does"
            return NoResponse(reason, sent=True, is_outage=reply.status >= 500)

        has_new_password = response["code"] == "UNAUTHENTICATED" and self._reload_login() != login
        if response["code"] not in _RETRIED_CODES and not has_new_password:
            raise retries.refusal(response)
        if response["code"] == "STORE_UNAVAILABLE":
            retries.store_refusal = response
        return NoResponse(response.get("detail", ""), sent=response.get("outcome") == "unknown")

    def refresh_login(self) -> None:
        """Reads the password file again, unless that was just done. If logins are so slow that
        they time out, no refusal reveals that the password is outdated."""
        if now() >= self._login_refresh_due:
            self._login_refresh_due = now() + LOGIN_REFRESH
            self._reload_login()

    def _reload_login(self) -> str | None:
        """Reads the password file again, and returns the login for the next try."""
        with contextlib.suppress(InvalidError):  # The file may be missing while it is replaced.
            self._headers.update(self._read_login())
        return self._headers.get("authorization")

    def _recheck(self, member: int, timeout: float) -> Flow[str]:
        """Asks a member of another cluster whether it is ours again, and returns the error text if
        it is not. Until then it gets only this read, because it would apply a change."""
        content = json.dumps(_PROBE).encode()
        reply = yield ApiRequest(f"{self.members[member]}/v1/locks:get", content, timeout)
        if isinstance(reply, ApiResponse) and _cluster(reply.json()) == self.cluster:
            self._foreign.pop(member, None)
        cluster = self._foreign.get(member)
        return self._split_reason(member, cluster) if cluster else ""

    def _split_reason(self, member: int, cluster: str) -> str:
        source = self.members[member]
        return f"{source} serves another cluster ({cluster}, not {self.cluster}): {_SPLIT}"

    def _choose(self, timeout: float) -> Flow[NoResponse | None]:
        """Chooses the cluster of this client before its first call. A member that lost its data may
        serve a cluster of its own, so the client chooses the cluster that most members serve, not
        the first to respond. Members that did not respond are asked again, with a longer timeout.
        If none responds, the first later response decides."""
        votes = Counter[str]()
        deadline = now() + timeout
        count = len(self.members)
        silent = [(self.member + i) % count for i in range(count)]

        for try_timeout in CHOOSE_TRIES:
            this_round = list(silent)
            for position, member in enumerate(this_round):
                # The members still to be asked share the remaining time.
                time_share = (deadline - now()) / (len(this_round) - position)
                probe_timeout = min(try_timeout, max(time_share, 0.01))
                cluster = yield from self._ask_cluster(member, probe_timeout)
                if not cluster:
                    continue

                silent.remove(member)
                votes[cluster] += 1
                self.member = member
                if votes[cluster] > count // 2:
                    self.cluster = self.cluster or cluster
                    return None

        # No cluster has a majority. Take the one with the most votes, but refuse a tie.
        most_votes = max(votes.values(), default=0)
        winners = [cluster for cluster in votes if votes[cluster] == most_votes]
        if len(winners) > 1:
            reason = f"{', '.join(self.members)} serve clusters {', '.join(votes)}: {_SPLIT}"
            return NoResponse(reason, sent=False, is_outage=False)
        if winners:
            self.cluster = self.cluster or winners[0]
        return None

    def _ask_cluster(self, member: int, timeout: float) -> Flow[str]:
        """Returns the id of the cluster that a member serves, or "" if it does not say."""
        content = json.dumps(_PROBE).encode()
        yield from wait_for_any([host_of(self.members[member])], timeout)
        reply = yield ApiRequest(f"{self.members[member]}/v1/locks:get", content, timeout)
        return _cluster(reply.json()) if isinstance(reply, ApiResponse) else ""

    def deliver(
        self, path: str, body: Json, retry_for: float = 0, ends: Renewable | None = None
    ) -> Flow[Json]:
        """Makes a change that must reach the server, and is safe to repeat. If no response arrives
        within the timeout and `retry_for`, or if the caller is stopped, retries continue in the
        background. The lease `ends` is renewed until the change has arrived."""
        current_context().check_call(path, body)

        began = now()
        # SystemExit, Ctrl-C or a cancelled task: the program must end without waiting for a server.
        exception = sys.exc_info()[0]
        is_stopped = exception is not None and not issubclass(exception, (Exception, AttemptEnded))

        try:
            while True:
                sent = now()
                try:
                    timeout = STOP_TIMEOUT if is_stopped else None
                    return (yield from self.change(path, body, timeout))
                except TenureError as error:
                    if is_stopped or self.is_replaced or not is_temporary(error):
                        raise
                    if not self._may_repeat(began, sent, retry_for):
                        raise
                yield Pause(PAUSE_MAX)
        except BaseException as error:
            if isinstance(error, RefusedError) and not is_temporary(error):
                raise

            # The background thread takes over the change, and with it the duty to end the lease.
            since = began if is_stopped else None
            self.deliver_later(path, body, since, ends)
            ends = None
            raise
        finally:
            _end(ends)

    def _may_repeat(self, began: float, last_sent: float, retry_for: float) -> bool:
        """Whether `deliver` tries again under a new request id."""
        works = current_context().begun_work(self)
        if any(work.budget <= 0 for work in works):
            return False

        has_outlived_id = now() >= last_sent + RESEND_MAX
        return now() < began + retry_for or (has_outlived_id and wait_left(works, began) > 0)

    def deliver_later(
        self,
        path: str,
        body: Json,
        began: float | None = None,
        ends: Renewable | None = None,
        on_response: Callable[[Json], None] = lambda response: None,
    ) -> None:
        """Like `deliver`, but entirely in the background."""

        def send() -> Flow[None]:
            on_response((yield from self.retry_until_response(path, body)))
            _end(ends)

        label = f"{path} for `{body['key']}`" if "key" in body else path
        if not self.background.finish(label, send, began):
            _end(ends)

    def retry_until_response(self, path: str, body: Json) -> Flow[Json]:
        """Repeats a change until a server has accepted it, or refused it for good."""
        return (yield from self.persist(lambda: self.change(path, body)))

    def persist(self, call: Callable[[], Flow[Json]]) -> Flow[Json]:
        """Repeats a call until it gets a definite response. The result is empty after a refusal."""
        pause = PAUSE_MIN
        while True:
            try:
                return (yield from call())
            except TenureError as error:
                if not is_temporary(error):
                    break
            yield Pause(pause)
            pause = min(pause * 2, PAUSE_MAX)
        return {}


class Background:
    """Makes calls that no caller waits for: renewals, and changes that must still arrive.

    Both clients use a native thread for this, with its own event loop and connections. So a
    renewal waits neither for a call of the user nor for the user's event loop.
    """

    def __init__(self, core: Core) -> None:
        self._core = weakref.ref(core)
        self._mutex = threads.mutex()
        self._loop: _Loop | None = None
        self._http: AsyncBatcher | None = None
        self._slots: asyncio.Semaphore | None = None
        self._tasks: set[asyncio.Task[Any]] = set()

        self._new_leases: dict[Renewable, Flow[None]] = {}
        self._gathers_until = 0.0
        """Until this time, new leases in `_new_leases` are picked up by an already started task."""
        self._unfinished: dict[Callable[[], Flow[None]], float | None] = {}
        """Flows that must finish before the program exits, each with the time at which that wait
        started."""
        self._pauses: list[threads.Signal] = []

    def spawn(self, flow: Flow[None]) -> None:
        """Runs a flow until it ends, or until the program ends."""
        self._start(self._run(flow))

    def renew(self, lease: Renewable, flow: Flow[None]) -> None:
        """Runs the flow that renews a lease, after a short delay. Most leases end before then, and
        waking the background thread for each of them would cost more than their calls."""
        delay = min(RENEW_AFTER, lease.pause() / 2)

        with self._mutex:
            is_picked_up_in_time = 0 < self._gathers_until - now() <= delay
            if not is_picked_up_in_time:
                self._gathers_until = 0
                self._new_leases = {}
                due = now() + delay
                self._start(self._renew_later(self._new_leases, due))
                self._gathers_until = due

            leases = self._new_leases
            leases[lease] = flow

        # Otherwise a busy worker would keep the payloads of all jobs of the last second.
        lease.on_end = lambda ended: leases.pop(ended, None)

    def finish(
        self, label: str, make: Callable[[], Flow[None]], began: float | None = None
    ) -> bool:
        """Runs a flow in the background. An exiting program waits briefly for it. Returns false
        if the backlog is full."""
        if len(self._unfinished) >= BACKLOG_MAX:
            log.error("dropped %s: %d calls are already waiting for a server", label, BACKLOG_MAX)
            return False

        unstarted = [make]
        try:
            self._unfinished[make] = began
            self._start(self._finish(unstarted))
        except SystemExit, KeyboardInterrupt:
            # A signal may have prevented the start, and the exit is about to wait for this flow.
            self._start(self._finish(unstarted))
            raise
        return True

    async def _run(self, flow: Flow[None], slots: asyncio.Semaphore | None = None) -> None:
        core = self._core()
        if core is None:
            return
        if self._http is None:
            self._http = core.new_async_http()
        # This task has inherited its caller's context, but must outlast that caller's attempt.
        with contextlib.suppress(TenureError), outside_of_work():
            await core.run_async(flow, http=self._http, slots=slots)

    async def _renew_later(self, leases: dict[Renewable, Flow[None]], due: float) -> None:
        await asyncio.sleep(due - now())
        with self._mutex:
            if leases is self._new_leases:
                self._gathers_until = 0
                self._new_leases = {}

        # Other threads may still remove leases.
        remaining = leases.copy()
        leases.clear()
        for lease, flow in remaining.items():
            if lease.needs_renewal():
                self._begin(self._run(flow))

    async def _finish(self, unstarted: list[Callable[[], Flow[None]]]) -> None:
        """Takes the flow out of `unstarted`, so that a second start does nothing."""
        if not unstarted:
            return

        make = unstarted.pop()
        slots = self._slots = self._slots or asyncio.Semaphore(BACKLOG_SLOTS)
        try:
            async with slots:
                await self._run(make(), slots)
        finally:
            self._unfinished.pop(make, None)

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        with self._mutex:
            loop = self._loop
            if loop is None:
                if _exiting:  # Python starts no new threads during exit.
                    return work.close()
                loop = self._loop = _Loop(threads.selector())
                loop.ended = threads.start(loop.run)
        loop.call_soon_threadsafe(self._begin, work)

    def _begin(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def pause(self) -> None:
        """Pauses the background thread between two actions, until `resume`. A fork needs this:
        after a fork during an import, for example, the child inherits half a module."""
        loop = self._loop
        if loop is None or loop is asyncio._get_running_loop():
            return

        paused = threads.Signal()
        resumed = threads.Signal()

        def pause() -> None:
            paused.set()
            resumed.wait(FORK_TIMEOUT)

        self._pauses.append(resumed)
        loop.call_soon_threadsafe(pause)
        paused.wait(FORK_TIMEOUT)

    def resume(self) -> None:
        with contextlib.suppress(IndexError):
            self._pauses.pop(0).set()

    def end(self) -> None:
        """Waits for the unfinished flows, and stops."""
        with self._mutex:
            loop, self._loop = self._loop, None
            self._gathers_until = 0
            self._new_leases = {}
        if loop is None:
            return

        self.wait_for_unfinished()

        # Cancel the remaining tasks and close their connections, while the loop still runs.
        stopped = threads.Signal()

        def stop_tasks() -> None:
            task = loop.create_task(self._stop())
            task.add_done_callback(lambda _: stopped.set())

        loop.call_soon_threadsafe(stop_tasks)
        stopped.wait(EXIT_TIMEOUT)

        loop.call_soon_threadsafe(loop.stop)
        loop.ended.wait(EXIT_TIMEOUT)

    def wait_for_unfinished(self) -> None:
        """Gives each flow `EXIT_TIMEOUT`, counted from now unless its wait has begun earlier."""
        start = now()
        core = self._core()

        def has_time(began: float | None) -> bool:
            return now() < (began or start) + EXIT_TIMEOUT

        while any(has_time(began) for began in list(self._unfinished.values())):
            if core is None or core.is_replaced:
                break
            time.sleep(0.005)

    def __del__(self) -> None:
        if self._loop is not None:
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._loop.stop)

    async def _stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        http = self._http
        self._http = None
        self._slots = None
        if http is not None:
            await http.close()


class _Loop(asyncio.SelectorEventLoop):
    """The event loop of the background thread."""

    ended: threads.Signal

    def time(self) -> float:
        return monotonic()

    def run(self) -> None:
        self.run_forever()
        self.close()


_cores: weakref.WeakSet[Core] = weakref.WeakSet()
# Connections and threads of a parent process. They are never closed: closing them in the child
# would remove the sockets from the parent's event loop.
_inherited: list[Any] = []
_exiting = False
# Maps a core to the core of a test's server. `tenure.testing` sets it during a test.
redirect: Callable[[Core], Core] | None = None


def _before_fork() -> None:
    for core in list(_cores):
        core.background.pause()


def _in_parent() -> None:
    for core in list(_cores):
        core.background.resume()


def _in_child() -> None:
    # gevent's `subprocess` forks in Python. Its child is about to close all descriptors and run
    # another program, so it must not start a thread.
    callers = (
        frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(sys._getframe())
    )
    will_exec = "gevent.subprocess" in callers

    for core in list(_cores):
        _inherited.append(dict(vars(core)))
        core.begin()
        if not will_exec:
            for follower in list(core.followers):
                follower.restart_in_child()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_in_parent, after_in_child=_in_child)


def wait_for_reports() -> None:
    """Waits briefly for the changes that the background threads must still deliver."""
    for core in list(_cores):
        core.background.wait_for_unfinished()


@atexit.register
def _at_exit() -> None:
    global _exiting
    _exiting = True
    if forks.is_inherited():
        return
    for core in list(_cores):
        core.close()


def _end(lease: Renewable | None) -> None:
    if lease is not None:
        lease.end("its work has ended")


def _query(value: Any) -> Any:
    """The value of a query parameter."""
    return str(value).lower() if isinstance(value, bool) else value


def named(error: TenureError, call: str) -> None:
    """Puts the name of the user's call into an error. One call can consist of several API calls."""
    if call and error.args:
        error.args = (str(error.args[0]).replace(THIS_CALL, f"`{call}`", 1),)


def _cluster(response: Json | None) -> str:
    """Returns the id of the cluster that sent a response, or an empty string."""
    header = response.get("header") if response else None
    id = header.get("cluster_id") if isinstance(header, dict) else None
    return id if isinstance(id, str) and id != "0" else ""
