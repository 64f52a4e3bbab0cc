"""Batches: calls that are made at the same time travel in one request.

The service answers each call of `POST /v1/batch` as if it had come alone, but it sends all answers
together. So only calls that are answered at once may join: no waits, and no renewals, which must
never depend on another call. Retries go alone too, so that what spoiled a batch cannot repeat.

The calls of a batch have the same member and the same timeout. Each batch has its own connection,
so later calls do not wait for a slow one.
"""

from __future__ import annotations

import asyncio
import threading
from typing import Any, Dict, List, Mapping, Optional, Sequence, Set, Tuple, Union

from ._http import CONNECT_TIMEOUT, AsyncHttp, Http, Origin, locate
from ._steps import Answer, Ask, NoAnswer, Reply

CALLS_MAX = 128
# The service accepts 1 MiB. Larger calls than `CALL_BYTES_MAX` go alone, so a batch always fits.
CALL_BYTES_MAX = 8000
# Threads gather only while this many requests are in flight. With fewer, batches are slower.
FLYING_MAX = 4
# How long they wait for one of those requests to end.
GATHER_SECONDS = 0.005

_INTERRUPTED = NoAnswer("the request was interrupted", sent=True)
_QUICK = {
    f"/v1/{call}"
    for call in (
        *("kv:put", "kv:get", "kv:delete", "txn:run", "counters:add", "sequences:next"),
        *("locks:acquire", "locks:release", "locks:get", "sessions:end", "queues:enqueue"),
        *("idempotency:begin", "idempotency:complete", "idempotency:fail"),
    )
}


def may_join(path: str, body: Mapping[str, Any]) -> bool:
    """Whether a call may be part of a batch."""
    return path in _QUICK and not (body.get("wait_ms") or body.get("waitMs") or body.get("forever"))


class ThreadFuture:
    """The part of a future that a batch needs, for threads. It is much cheaper than that of
    `concurrent.futures`."""

    def __init__(self) -> None:
        self.reply: Optional[Reply] = _INTERRUPTED
        self.is_done = False
        # The thread waits for this: the first of a batch for its turn, the others for their reply.
        self.wake = threading.Lock()
        self.wake.acquire()

    def done(self) -> bool:
        return self.is_done

    def set_result(self, reply: Optional[Reply]) -> None:
        self.reply, self.is_done = reply, True
        if self.wake.locked():
            self.wake.release()


# A call and its reply. `None` means that it has not run, and that the caller must send it alone.
Call = Tuple[Ask, Union[ThreadFuture, "asyncio.Future[Optional[Reply]]"]]
Key = Tuple[Origin, float]


class BatcherBase:
    """What batches of threads and of tasks have in common."""

    def __init__(self) -> None:
        self._gathering: Dict[Key, List[Call]] = {}
        self._unsupported: Set[Origin] = set()
        """Older members, and proxies that do not allow batches."""

    def _key(self, ask: Ask) -> Optional[Key]:
        """Calls with the same key can share a batch."""
        if not ask.may_join or len(ask.body) > CALL_BYTES_MAX:
            return None
        origin = locate(ask.url)[0]
        return None if origin in self._unsupported else (origin, ask.timeout)

    def _join(self, key: Key, alone: List[Call]) -> List[Call]:
        """Adds a call to a batch, and returns that. If none has room, `alone` becomes a batch."""
        calls = self._gathering.get(key)
        if calls is None or len(calls) == CALLS_MAX:
            self._gathering[key] = alone
            return alone
        calls += alone
        return calls

    def _stop_gathering(self, key: Key, calls: List[Call]) -> None:
        if self._gathering.get(key) is calls:
            del self._gathering[key]

    def _answer(self, origin: Origin, calls: List[Call], reply: Reply) -> None:
        if isinstance(reply, Answer) and reply.status in (403, 404, 405):
            self._unsupported.add(origin)
        for (_, future), one in zip(calls, _split(reply, len(calls))):
            if not future.done():
                future.set_result(one)


class Batcher(BatcherBase):
    """Sends the calls of threads. While several requests are in flight, further calls gather, and
    the first of their threads sends them. If that thread is interrupted, the others retry."""

    def __init__(self, http: Http) -> None:
        super().__init__()
        self._http = http
        self._mutex = threading.Lock()
        self._flying: Set[ThreadFuture] = set()
        self._queued: Dict[ThreadFuture, None] = {}
        """The first callers of the batches that wait for their turn, in order."""

    def send(self, ask: Ask) -> Reply:
        key = self._key(ask)
        if key is None:
            return self._http.send(ask)
        future = ThreadFuture()
        calls: List[Call] = [(ask, future)]
        try:
            with self._mutex:
                waits = len(self._flying) >= FLYING_MAX or key in self._gathering
                if waits:
                    calls = self._join(key, calls)
                    if len(calls) == 1:
                        self._queued[future] = None
                else:
                    self._flying.add(future)
            if calls[0][1] is not future:
                future.wake.acquire(timeout=ask.timeout + GATHER_SECONDS + CONNECT_TIMEOUT)
            else:
                if waits:
                    future.wake.acquire(timeout=GATHER_SECONDS)
                    with self._mutex:
                        self._stop_gathering(key, calls)
                        self._queued.pop(future, None)
                        self._flying.add(future)
                if len(calls) == 1:
                    return self._http.send(ask)
                self._send_all(key, calls)
        finally:
            future.is_done = True
            if calls[0][1] is future:
                self._ended(key, calls, future)
        return future.reply or self._http.send(ask)

    def _send_all(self, key: Key, calls: List[Call]) -> None:
        connection = self._http.connect(*key)
        calls = _wanted(calls)
        if isinstance(connection, NoAnswer):
            self._answer(key[0], calls, connection)
        else:
            self._answer(key[0], calls, self._http.send_on(connection, _pack(calls)))

    def _ended(self, key: Key, calls: List[Call], first: ThreadFuture) -> None:
        with self._mutex:
            self._stop_gathering(key, calls)
            self._queued.pop(first, None)
            self._flying.discard(first)
            if self._queued and len(self._flying) < FLYING_MAX:
                following = next(iter(self._queued))
                del self._queued[following]
                self._flying.add(following)
                following.wake.release()
        _interrupt(calls)

    def close(self) -> None:
        self._http.close()


class AsyncBatcher(BatcherBase):
    """Sends the calls of an event loop. Those of one turn form a batch, which has its own task."""

    def __init__(self, http: AsyncHttp) -> None:
        super().__init__()
        self._http = http
        self._tasks: Set[asyncio.Task[None]] = set()

    async def send(self, ask: Ask) -> Reply:
        key = self._key(ask)
        if key is None:
            return await self._http.send(ask)
        future: asyncio.Future[Optional[Reply]] = asyncio.get_running_loop().create_future()
        calls = self._join(key, [(ask, future)])
        if len(calls) == 1:
            try:
                await asyncio.sleep(0)  # The other tasks of this turn run, and may join.
            except BaseException:
                future.cancel()
                raise
            finally:
                self._stop_gathering(key, calls)
                if len(calls) > 1:
                    task = asyncio.ensure_future(self._send_all(key, calls))
                    self._tasks.add(task)
                    task.add_done_callback(self._tasks.discard)
                    task.add_done_callback(lambda _: _interrupt(calls))
            if len(calls) == 1:
                return await self._http.send(ask)
        return await future or await self._http.send(ask)

    async def _send_all(self, key: Key, calls: List[Call]) -> None:
        connection = await self._http.connect(*key)
        calls = _wanted(calls)
        if isinstance(connection, NoAnswer):
            self._answer(key[0], calls, connection)
        elif calls:
            self._answer(key[0], calls, await self._http.send_on(connection, _pack(calls)))
        else:
            self._http.put_back(key[0], connection)

    async def close(self) -> None:
        self._http.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await asyncio.sleep(0)  # The loop closes the sockets in its next turn.


def _wanted(calls: List[Call]) -> List[Call]:
    """A cancelled call is not sent, because its caller may already be undoing it."""
    return [call for call in calls if not call[1].done()]


def _interrupt(calls: List[Call]) -> None:
    for _, future in _wanted(calls):
        future.set_result(_INTERRUPTED)


def _pack(calls: List[Call]) -> Ask:
    each = (b'{"path":"%b","body":%b}' % (locate(ask.url)[2], ask.body) for ask, _ in calls)
    first = calls[0][0]
    url = first.url.rpartition("/v1/")[0] + "/v1/batch"
    return Ask(url, b'{"calls":[%b]}' % b",".join(each), first.timeout)


def _split(reply: Reply, count: int) -> Sequence[Optional[Reply]]:
    """Returns the reply to each call of a batch."""
    if isinstance(reply, NoAnswer):
        return [reply] * count
    whole = reply.json() or {}
    if reply.status != 200 and isinstance(whole.get("code"), str):
        # The refusal is about the batch. For a `get`, its NOT_FOUND would mean a missing key.
        may_have_run = whole.get("outcome") == "unknown"
        return [reply if may_have_run else None] * count
    try:
        answers = [Answer(int(one["status"]), one["body"]) for one in whole["answers"]]
    except (KeyError, TypeError, ValueError):
        answers = []
    if reply.status == 200 and len(answers) == count:
        return answers
    # This is the response of a proxy. The member may have received the calls.
    return [Answer(reply.status, None)] * count
