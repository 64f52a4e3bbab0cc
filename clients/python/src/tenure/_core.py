"""The core of a client: it chooses a member for each call, retries, and interprets missing answers.

All tries of a change have the same request id, so it happens at most once. A call ends within its
timeout. If a change was sent but never answered, the call raises `Unknown`, and never another
error.

The service remembers its responses for ten minutes. So no call lasts longer than half of that, except
waits, which the service keeps open.
"""

from __future__ import annotations

import asyncio
import atexit
import base64
import codecs
import contextlib
import inspect
import json
import os
import random
import re
import selectors
import socket
import ssl
import sys
import threading
import time
import weakref
from asyncio import AbstractEventLoop
from collections import Counter
from typing import (
    Any,
    Callable,
    Coroutine,
    Dict,
    List,
    Mapping,
    Optional,
    Set,
    Tuple,
    TypeVar,
    Union,
)
from urllib.parse import urlencode

from ._batch import AsyncBatcher, Batcher, may_join
from ._errors import (
    Error,
    Fenced,
    Invalid,
    NotFound,
    Refused,
    SessionExpired,
    Unavailable,
    Unknown,
    refused,
)
from ._http import AsyncHttp, Http
from ._lease import Lease, now
from ._requests import CHANGES_SPAN, WAITS_SPAN, Numbers, Request
from ._steps import Answer, Ask, Do, NoAnswer, Pause, Step, Steps

T = TypeVar("T")
Json = Dict[str, Any]

# Python imports this codec when it first resolves a host name. If another thread forks during the
# import, the child inherits half a module, and waits forever for the rest.
codecs.lookup("idna")

# A long wait is sent again and again with the same request id, and keeps its place in the queue. So
# a dead connection delays it by no more than this.
WAIT_TRY = 30.0
PAUSE_MIN, PAUSE_MAX = 0.02, 0.5
# How long to wait for a member's cluster id, in the first and in the second round.
CHOOSE_TRIES = (0.2, 1.0)
CHECK_EVERY = 5.0
# Renewals start this much later, so that most short leases never wake the background.
RENEW_AFTER = 0.05
# How long the end of a program waits for calls that release something, from their first try.
EXIT_PATIENCE = 0.8
# How long such a call may delay a program or a task that is being stopped.
STOP_PATIENCE = 0.25
# How long a fork waits for the background to pause.
FORK_PATIENCE = 2.0

_SPLIT = (
    "Two clusters have two owners of one lock. Stop that member and add it with `tenure member "
    "replace`. If the whole cluster is new, restart this program"
)

# Calls about the whole cluster. They have no namespace, and some of their responses have no header.
_OF_CLUSTER = re.compile(r"/v1/(access|members|namespaces|roles|status|users)\b")
# A placeholder in errors: `run` replaces it by the name of the call.
_CALL = "this call"

# The service can refuse a retry with these codes without knowing whether an earlier try succeeded.
_INCONCLUSIVE = ("SESSION_EXPIRED", "RATE_LIMITED", "QUOTA")


def milliseconds(seconds: float, what: str) -> int:
    """Converts a duration for the API."""
    if not 0 <= seconds < 4e9:
        raise Invalid(f"{what} is {seconds} s: it must be 0 or more, and less than 4e9")
    return round(seconds * 1000)


def payload(name: str, value: Union[str, bytes]) -> Json:
    """Text or bytes as a field of the API."""
    if isinstance(value, str):
        return {name: value}
    if isinstance(value, (bytes, bytearray, memoryview)):
        return {f"{name}_bytes": base64.b64encode(value).decode()}
    kind = type(value).__name__
    raise Invalid(f"the {name} is a {kind}: use str or bytes, for example json.dumps(it)")


def read_payload(answer: Mapping[str, Any], name: str) -> bytes:
    """The bytes of a field that is either text or bytes."""
    if f"{name}_bytes" in answer:
        return base64.b64decode(answer[f"{name}_bytes"])
    return str(answer.get(name, "")).encode()


class Core:
    """The shared state of a client. Threads, event loops and forked children may use it."""

    def __init__(
        self,
        members: List[str],
        headers: Dict[str, str],
        tls: ssl.SSLContext,
        timeout: float,
        namespace: str,
    ) -> None:
        self.members, self.timeout, self.namespace = members, timeout, namespace
        self._headers, self._tls = headers, tls
        self.cluster = ""
        """The id of the cluster that this client uses. Answers of other clusters are ignored."""
        self.is_replaced = False
        """The only member now serves another cluster. Nothing is left there to release."""
        # They start again in a forked child, such as settings that follow their changes.
        self.followers: weakref.WeakSet[Any] = weakref.WeakSet()
        self.begin()
        _cores.add(self)

    def begin(self) -> None:
        """Creates everything that processes cannot share: connections, request ids, the
        background."""
        self.numbers, self.waits = Numbers(CHANGES_SPAN), Numbers(WAITS_SPAN)
        self.background = Background(self)
        self.member = random.randrange(len(self.members))
        self._http = Batcher(Http(self._headers, self._tls))
        self._loops: weakref.WeakKeyDictionary[AbstractEventLoop, AsyncBatcher]
        self._loops = weakref.WeakKeyDictionary()

    @property
    def active(self) -> Core:
        """The core for new calls: this one, unless a test has redirected it to its server."""
        return self if redirect is None else redirect(self)

    # Running steps.

    def run(self, steps: Steps[T], call: str = "") -> T:
        """Runs steps in this thread. `call` names the call of the user, for errors."""
        try:
            step = next(steps)
            while True:
                try:
                    result = self._perform(step)
                except BaseException as error:
                    # Even Ctrl-C: the steps can then release what they have acquired.
                    step = steps.throw(error)
                else:
                    step = steps.send(result)
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]
        except (Unavailable, Unknown) as error:
            named(error, call)
            raise

    async def run_async(
        self, steps: Steps[T], call: str = "", http: Optional[AsyncBatcher] = None
    ) -> T:
        """Runs steps on the current event loop."""
        http = http or self.active._async_http()
        try:
            step = next(steps)
            while True:
                try:
                    result = await self._perform_async(http, step)
                except BaseException as error:
                    step = steps.throw(error)
                else:
                    step = steps.send(result)
        except StopIteration as end:
            return end.value  # type: ignore[no-any-return]
        except (Unavailable, Unknown) as error:
            named(error, call)
            raise

    def _perform(self, step: Step) -> object:
        if isinstance(step, Do):
            return step.call()
        if isinstance(step, Pause):
            time.sleep(step.seconds)
            return None
        return self.active._http.send(step)

    async def _perform_async(self, http: AsyncBatcher, step: Step) -> object:
        if isinstance(step, Do):
            result = step.call()
            return await result if inspect.isawaitable(result) else result
        if isinstance(step, Pause):
            await asyncio.sleep(step.seconds)
            return None
        return await http.send(step)

    def _async_http(self) -> AsyncBatcher:
        loop = asyncio.get_running_loop()
        http = self._loops.get(loop)
        if http is None:
            # Connections refer to their loop, so without this each `asyncio.run` would leave one
            # behind forever. Other threads may add and remove loops at the same time.
            for known in self._loops.keyrefs():
                ended = known()
                if ended is not None and ended.is_closed():
                    self._loops.pop(ended, None)
            http = self._loops[loop] = self.new_async_http()
        return http

    def new_async_http(self) -> AsyncBatcher:
        return AsyncBatcher(AsyncHttp(self._headers, self._tls))

    def close(self) -> None:
        """Closes the connections, after the background has released what is left to release."""
        self.background.end()
        self._close_http()

    async def close_async(self) -> None:
        await asyncio.get_running_loop().run_in_executor(None, self.background.end)
        http = self._loops.pop(asyncio.get_running_loop(), None)
        if http is not None:
            await http.close()
        self._close_http()

    def _close_http(self) -> None:
        http, self._http = self._http, Batcher(Http(self._headers, self._tls))
        http.close()

    # Calls.

    def ask(
        self,
        path: str,
        body: Json,
        timeout: Optional[float] = None,
        one_try: Optional[float] = None,
        *,
        retry: bool = True,
    ) -> Steps[Json]:
        """Makes a call that only reads, or that may happen twice. Without `retry`, each member is
        tried only once."""
        return self._call(path, body, timeout, one_try, changes=False, retry=retry)

    def change(
        self, path: str, body: Json, timeout: Optional[float] = None, *, retry: bool = True
    ) -> Steps[Json]:
        """Makes a change that happens at most once."""
        request = self.numbers.request()
        try:
            body = {**body, "request": request.meta}
            return (yield from self._call(path, body, timeout, retry=retry))
        finally:
            request.done()

    def wait(
        self, path: str, body: Json, request: Request, wait: float, lease: Optional[Lease] = None
    ) -> Steps[Json]:
        """Makes a change that may have to wait for other clients, for up to `wait` seconds and only
        while `lease` lasts. If no response comes, the caller must undo it, using the request id."""
        body = {**body, "request": request.meta}
        timeout, one_try = min(wait, 1e9) + self.timeout, WAIT_TRY if wait else None
        return self._call(path, body, timeout, one_try, lease=lease)

    def _call(
        self,
        path: str,
        body: Json,
        timeout: Optional[float],
        one_try: Optional[float] = None,
        *,
        changes: bool = True,
        retry: bool = True,
        lease: Optional[Lease] = None,
    ) -> Steps[Json]:
        timeout = self.timeout if timeout is None else timeout
        if not timeout > 0:
            raise Invalid(f"timeout is {timeout} s: it must be greater than 0")
        is_of_cluster = _OF_CLUSTER.match(path) is not None
        if self.namespace and not is_of_cluster:
            body = {"namespace": self.namespace, **body}
        content = json.dumps(body).encode()
        if ":" not in path:
            # Lists and single things are read by GET, which has no body.
            query = {name: _query(value) for name, value in body.items()}
            path, content = f"{path}?{urlencode(query, doseq=True)}", b""
        # The timeout is enough for three tries, so a silent member does not use it up.
        one_try = one_try or max(timeout / 3, 0.3)
        until = now() + timeout
        sent, why, pause, tries = False, "the timeout was over before the first try", PAUSE_MIN, 0
        split = ""
        while True:
            reply: object = None
            if not self.cluster and len(self.members) > 1:
                reply = yield from self._choose((until - now()) / 2)
            left = until - now()
            # If nothing was sent yet, the outcome is known. A very short try could make it unknown.
            if left <= 0 or (tries and not sent and left < timeout / 10):
                break
            if lease is not None:
                lease.check()
                left = min(left, max(lease.left(), 1.0))
            member = self.member
            if reply is None:
                limit, joins = min(left, one_try), not tries and may_join(path, body)
                reply = yield Ask(self.members[member] + path, content, limit, joins)
            tries += 1
            if isinstance(reply, Answer):
                answer = reply.json()
                cluster = _cluster(answer)
                self.cluster = self.cluster or cluster
                if cluster and self.cluster and cluster != self.cluster:
                    who = f"{self.members[member]} serves another cluster"
                    split = f"{who} ({cluster}, not {self.cluster}). {_SPLIT}"
                    if len(self.members) == 1:
                        # This is the only address, and the new cluster has made the change.
                        sent = self.is_replaced = True
                        break
                elif (
                    reply.status < 400
                    and answer is not None
                    and ("header" in answer or is_of_cluster)
                ):
                    return answer
                elif answer is None or not isinstance(answer.get("code"), str):
                    # This is the response of a proxy, such as a maintenance page. The member may
                    # have received the request.
                    who = self.members[member]
                    sent, why = True, f"{who} answered HTTP {reply.status}, but not as Tenure does"
                elif answer["code"] == "NO_QUORUM":
                    sent = sent or answer.get("outcome") == "unknown"
                    why = answer.get("detail", "")
                else:
                    if sent and changes and answer["code"] in _INCONCLUSIVE:
                        answer["outcome"] = "unknown"
                    raise refused(answer)
            elif isinstance(reply, NoAnswer):
                sent, why = sent or reply.sent, reply.why
            if self.member == member:
                self.member = (member + 1) % len(self.members)
            # Another member may be available, so there is a pause only after trying all of them.
            if tries % len(self.members) == 0:
                if not retry:
                    break
                yield Pause(min(pause * random.uniform(0.75, 1), max(until - now(), 0)))
                pause = min(pause * 2, PAUSE_MAX)
        why = split or why
        if sent and changes:
            raise Unknown(f"no response to {_CALL}, so it may have happened: {why}")
        where = ", ".join(self.members)
        raise Unavailable(f"no server accepted {_CALL}. Is Tenure running at {where}? {why}")

    def _choose(self, timeout: float) -> Steps[Optional[NoAnswer]]:
        """Chooses the cluster of this client before its first call. A member that lost its data may
        serve a cluster of its own, so this is the cluster that most members serve, not that of the
        first response. Members that were silent are asked again after all others, with more patience.
        If none answers, the first later response decides."""
        votes, until = Counter[str](), now() + timeout
        count = len(self.members)
        silent = [(self.member + i) % count for i in range(count)]
        for patience in CHOOSE_TRIES:
            for left, member in zip(range(len(silent), 0, -1), list(silent)):
                content = b'{"name": "-", "stale": true}'
                one_try = min(patience, max((until - now()) / left, 0.01))
                reply = yield Ask(f"{self.members[member]}/v1/locks:get", content, one_try)
                cluster = _cluster(reply.json()) if isinstance(reply, Answer) else ""
                if cluster:
                    silent.remove(member)
                    votes[cluster] += 1
                    self.member = member
                if votes[cluster] > count // 2:
                    self.cluster = self.cluster or cluster
                    return None
        most = votes.most_common(2)
        if len(most) == 2 and most[0][1] == most[1][1]:
            why = f"{', '.join(self.members)} serve clusters {', '.join(votes)}. {_SPLIT}"
            return NoAnswer(why, sent=False)
        if most:
            self.cluster = self.cluster or most[0][0]
        return None

    def deliver(self, path: str, body: Json, patience: float = 0) -> Steps[Json]:
        """Makes a change that must arrive, and may be repeated. If no response comes within the
        timeout and `patience`, or if the caller is stopped, the background continues."""
        began, leaving = now(), sys.exc_info()[1]
        # SystemExit, Ctrl-C or a cancelled task: the program must end without waiting for a server.
        is_stopped = leaving is not None and not isinstance(leaving, Exception)
        try:
            while True:
                try:
                    timeout = STOP_PATIENCE if is_stopped else None
                    return (yield from self.change(path, body, timeout))
                except (Unavailable, Unknown):
                    if is_stopped or now() >= began + patience:
                        raise
        except Refused:
            raise
        except BaseException:
            since = began if is_stopped else None
            self.background.finish(lambda: self.until_answered(path, body), since)
            raise

    def deliver_later(self, path: str, body: Json) -> None:
        """The same in the background."""
        self.background.finish(lambda: self.until_answered(path, body))

    def keep(
        self,
        lease: Lease,
        path: str,
        body: Json,
        ttl: Callable[[Json], int],
        then: Optional[Callable[[], Steps[None]]] = None,
    ) -> Steps[None]:
        """Renews a lease until it is lost. The tries are so short that three of them fit into the
        ttl. `ttl` reads the new ttl from a response, in milliseconds. `then` runs after each
        renewal."""
        while lease.lost() is None:
            pause = min(lease.pause(), lease.left())
            if pause > 0:
                # In short steps, because the lease may end long before its next renewal.
                yield Pause(min(pause, CHECK_EVERY))
                continue
            sent, short = now(), max(lease.ttl / 6, 0.1)
            try:
                answer = yield from self.ask(path, body, short, short)
            except (SessionExpired, NotFound, Fenced) as error:
                lease.end(str(error))
            except Error:
                # Even after a failed login: an operator may repair that in time.
                yield Pause(PAUSE_MIN)
            else:
                lease.renewed(sent, ttl(answer) / 1000)
                if then is not None:
                    yield from then()

    def until_answered(self, path: str, body: Json, lease: Optional[Lease] = None) -> Steps[None]:
        """Repeats a change until a server has accepted or refused it."""
        pause = PAUSE_MIN
        while lease is None or lease.lost() is None:
            try:
                yield from self.change(path, body)
                return
            except Refused as error:
                if not error.retryable:
                    return
            except (Unavailable, Unknown):
                if self.is_replaced:
                    return
            yield Pause(pause)
            pause = min(pause * 2, PAUSE_MAX)


class Background:
    """Makes calls that no caller waits for: renewals, and changes that must still arrive.

    Both clients use a separate thread for this, with its own event loop and connections. So a
    renewal waits neither for a call of the user nor for the user's event loop.
    """

    def __init__(self, core: Core) -> None:
        self._core = weakref.ref(core)
        # Reentrant: garbage collection of a session ends it, in any thread.
        self._mutex = threading.RLock()
        self._loop: Optional[AbstractEventLoop] = None
        self._http: Optional[AsyncBatcher] = None
        self._tasks: Set[asyncio.Task[Any]] = set()
        self._new_leases: List[Tuple[Lease, Steps[None]]] = []
        self._gathers_until = 0.0
        """Until then, a task that has already been started will renew all `_new_leases`."""
        self._unfinished: Dict[Callable[[], Steps[None]], Optional[float]] = {}
        """Steps for which the end of the program waits, and since when it has waited for them."""
        self.resume: Callable[[], None] = lambda: None

    def spawn(self, steps: Steps[None]) -> None:
        """Runs steps until they end, or until the program ends."""
        self._start(self._run(steps))

    def renew(self, lease: Lease, steps: Steps[None]) -> None:
        """Runs the steps that renew a lease, unless it ends within a moment. Most leases do, and
        waking this thread for each of them would cost more than their calls."""
        if lease.pause() < 2 * RENEW_AFTER:
            return self.spawn(steps)
        with self._mutex:
            if now() >= self._gathers_until:
                self._gathers_until, self._new_leases = 0, []
                self._start(self._renew_later(self._new_leases))
                self._gathers_until = now() + RENEW_AFTER
            self._new_leases.append((lease, steps))

    def finish(self, make: Callable[[], Steps[None]], began: Optional[float] = None) -> None:
        """Runs steps for which the end of the program waits."""
        self._unfinished[make] = began
        self._start(self._finish(make))

    async def _run(self, steps: Steps[None]) -> None:
        core = self._core()
        if core is None:
            return
        if self._http is None:
            self._http = core.new_async_http()
        with contextlib.suppress(Error):
            await core.run_async(steps, http=self._http)

    async def _renew_later(self, leases: List[Tuple[Lease, Steps[None]]]) -> None:
        await asyncio.sleep(RENEW_AFTER)
        with self._mutex:
            if leases is self._new_leases:
                self._gathers_until, self._new_leases = 0, []
        for lease, steps in leases:
            if lease.lost() is None:
                self._begin(self._run(steps))

    async def _finish(self, make: Callable[[], Steps[None]]) -> None:
        await self._run(make())
        self._unfinished.pop(make, None)

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        with self._mutex:
            loop = self._loop
            if loop is None:
                if _exiting:  # A new thread would never start.
                    return work.close()
                loop = self._loop = _Loop()
                threading.Thread(target=loop.run, name="tenure", daemon=True).start()
        loop.call_soon_threadsafe(self._begin, work)

    def _begin(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def pause(self) -> None:
        """Pauses between two steps, until `resume`. If a process forks during an import, for
        example, the child inherits half a module."""
        loop = self._loop
        if loop is None or loop is asyncio._get_running_loop():
            return
        paused, resumed = threading.Event(), threading.Event()

        def pause() -> None:
            paused.set()
            resumed.wait(FORK_PATIENCE)

        self.resume = resumed.set
        loop.call_soon_threadsafe(pause)
        paused.wait(FORK_PATIENCE)

    def end(self) -> None:
        """Waits for the unfinished steps, and stops."""
        with self._mutex:
            loop, self._loop = self._loop, None
            self._gathers_until, self._new_leases = 0, []
        if loop is None:
            return
        start = now()
        while any(now() < (one or start) + EXIT_PATIENCE for one in [*self._unfinished.values()]):
            time.sleep(0.005)
        stopped = asyncio.run_coroutine_threadsafe(self._stop(), loop)
        with contextlib.suppress(Exception):
            stopped.result(EXIT_PATIENCE)
        loop.call_soon_threadsafe(loop.stop)

    def __del__(self) -> None:
        if self._loop is not None:
            with contextlib.suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self._loop.stop)

    async def _stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        http, self._http = self._http, None
        if http is not None:
            await http.close()


class _Loop(asyncio.SelectorEventLoop):
    """The event loop of a background.

    While it waits, other event loops can run in its thread. With gevent all threads are one, and
    `asyncio.run` would always find this loop running.
    """

    def __init__(self) -> None:
        # Not imported by name: gevent may have replaced the class since then.
        selector = selectors.DefaultSelector()
        self._wait = selector.select
        self._other: Optional[AbstractEventLoop] = None
        selector.select = self._select  # type: ignore[method-assign]
        super().__init__(selector)

    def _select(self, timeout: Optional[float] = None) -> List[Tuple[selectors.SelectorKey, int]]:
        asyncio._set_running_loop(self._other)
        try:
            return self._wait(timeout)
        finally:
            self._other = asyncio._get_running_loop()
            asyncio._set_running_loop(self)

    def run(self) -> None:
        self._other = asyncio._get_running_loop()
        asyncio._set_running_loop(None)
        self.run_forever()
        asyncio._set_running_loop(self._other)
        self.close()

    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        """Works even while the program ends, when Python starts no more threads."""
        try:
            return await super().getaddrinfo(host, port, **options)
        except RuntimeError:
            return socket.getaddrinfo(host, port, **options)


_cores: weakref.WeakSet[Core] = weakref.WeakSet()
# Connections and threads of a parent process. They are never closed: closing them in the child
# would remove the sockets from the parent's event loop.
_inherited: List[Any] = []
_exiting = False
# `tenure.testing` sets this during a test.
redirect: Optional[Callable[[Core], Core]] = None


def _before_fork() -> None:
    for core in list(_cores):
        core.background.pause()


def _in_parent() -> None:
    for core in list(_cores):
        core.background.resume()


def _in_child() -> None:
    for core in list(_cores):
        _inherited.append(dict(vars(core)))
        core.begin()
        for follower in list(core.followers):
            follower.follow()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_in_parent, after_in_child=_in_child)


@atexit.register
def _at_exit() -> None:
    global _exiting
    _exiting = True
    for core in list(_cores):
        core.close()


def _query(value: Any) -> Any:
    """The value of a query parameter."""
    return str(value).lower() if isinstance(value, bool) else value


def named(error: Error, call: str) -> None:
    """Puts the name of the user's call into an error. One call can consist of several API calls."""
    if call and error.args:
        error.args = (str(error.args[0]).replace(_CALL, f"`{call}`", 1),)


def _cluster(answer: Optional[Json]) -> str:
    """The id of the cluster that answered, or an empty text."""
    header = answer.get("header") if answer else None
    id = header.get("cluster_id") if isinstance(header, dict) else None
    return id if isinstance(id, str) and id != "0" else ""
