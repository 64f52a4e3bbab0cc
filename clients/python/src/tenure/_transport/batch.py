"""Batches: calls that are made at the same time travel in one request.

The server handles each call of `POST /v1/batch` as if it had been sent alone, but returns all
responses together. So only calls that complete at once may be batched: no waits, and no renewals,
which must never depend on another call. Retries are also sent alone, in case the batch caused the
failure.

The calls of a batch have the same member and the same timeout. Each batch has its own connection,
so later calls do not wait for a slow one.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Mapping, Sequence
from typing import Any

from .flows import ApiRequest, ApiResponse, NoResponse, Reply
from .http import CONNECT_TIMEOUT, AsyncHttp, Http, Origin, locate

CALLS_MAX = 128
# The server accepts 1 MiB. Calls above `CALL_BYTES_MAX` are sent alone, so a batch always fits.
CALL_BYTES_MAX = 8000
# Threads batch their calls only while this many requests are in flight. A lower limit makes larger
# batches, which save CPU time, but more calls wait for up to `GATHER_SECONDS`.
IN_FLIGHT_MAX = 2
# How long a batch collects calls while it waits for a request in flight to finish.
GATHER_SECONDS = 0.005

_INTERRUPTED = NoResponse("the request was interrupted", sent=True)
_QUICK = {
    f"/v1/{call}"
    for call in (
        *("kv:put", "kv:get", "kv:delete", "txn:run", "counters:add", "sequences:next"),
        *("locks:acquire", "locks:release", "locks:get", "queues:enqueue", "jobs:get"),
        *("sessions:create", "sessions:end", "sessions:get"),
        *("idempotency:begin", "idempotency:complete", "idempotency:fail"),
    )
}
# These calls may wait for the record store, so they have their own batches. The end of an attempt
# joins them, or `once` would need twice as many requests.
_RECORD_CALLS = (b"/v1/idempotency:", b"/v1/queues:enqueue", b"/v1/txn:run")


def may_join(path: str, body: Mapping[str, Any]) -> bool:
    """Whether a call may be part of a batch."""
    return path in _QUICK and not (body.get("wait_ms") or body.get("waitMs") or body.get("forever"))


class ThreadFuture:
    """The part of a future that a batch needs, for threads. It is much cheaper than that of
    `concurrent.futures`."""

    def __init__(self) -> None:
        self.reply: Reply | None = _INTERRUPTED
        self.is_done = False
        # The calling thread blocks on this lock: the batch's first caller until it may send, the
        # others until their reply is set.
        self.wake = threading.Lock()
        self.wake.acquire()

    def done(self) -> bool:
        return self.is_done

    def set_result(self, reply: Reply | None) -> None:
        self.reply, self.is_done = reply, True
        if self.wake.locked():
            self.wake.release()


# A call and the future for its reply. A reply of `None` means that the call has not run, and that
# the caller must send it alone.
BatchedCall = tuple[ApiRequest, ThreadFuture | asyncio.Future[Reply | None]]
BatchKey = tuple[Origin, float, bool]


class BatcherBase:
    """The code that the thread batcher and the asyncio batcher share."""

    def __init__(self) -> None:
        self._gathering: dict[BatchKey, list[BatchedCall]] = {}
        self._unsupported: set[Origin] = set()
        """Endpoints that reject batches: older members, and proxies that do not allow the path."""

    def _key(self, request: ApiRequest) -> BatchKey | None:
        """Calls with the same key can share a batch."""
        if not request.may_join or len(request.body) > CALL_BYTES_MAX:
            return None
        origin, _, path = locate(request.url)
        if origin in self._unsupported:
            return None
        return origin, request.timeout, path.startswith(_RECORD_CALLS)

    def _join(self, key: BatchKey, alone: list[BatchedCall]) -> list[BatchedCall]:
        """Adds a call to the open batch and returns that batch. If the batch is full or missing,
        `alone` becomes the new one."""
        calls = self._gathering.get(key)
        if calls is None or len(calls) == CALLS_MAX:
            self._gathering[key] = alone
            return alone
        calls += alone
        return calls

    def _stop_gathering(self, key: BatchKey, calls: list[BatchedCall]) -> None:
        if self._gathering.get(key) is calls:
            del self._gathering[key]

    def _resolve(self, origin: Origin, calls: list[BatchedCall], reply: Reply) -> None:
        if isinstance(reply, ApiResponse) and reply.status in (403, 404, 405):
            self._unsupported.add(origin)
        for (_, future), one in zip(calls, _split(reply, len(calls)), strict=True):
            if not future.done():
                future.set_result(one)


class Batcher(BatcherBase):
    """Sends the calls of threads. While several requests are in flight, further calls are collected
    in a batch, which its first caller sends. If that thread is interrupted, the other callers
    retry."""

    def __init__(self, http: Http) -> None:
        super().__init__()
        self._http = http
        self._mutex = threading.Lock()
        self._in_flight: set[ThreadFuture] = set()
        self._queued: dict[ThreadFuture, None] = {}
        """The first caller of each batch that is waiting to be sent, in order."""

    def send(self, request: ApiRequest) -> Reply:
        key = self._key(request)
        if key is None:
            return self._http.send(request)
        future = ThreadFuture()
        calls: list[BatchedCall] = [(request, future)]
        try:
            with self._mutex:
                waits = len(self._in_flight) >= IN_FLIGHT_MAX or key in self._gathering
                if waits:
                    calls = self._join(key, calls)
                    if len(calls) == 1:
                        self._queued[future] = None
                else:
                    self._in_flight.add(future)
            if calls[0][1] is not future:
                future.wake.acquire(timeout=request.timeout + GATHER_SECONDS + CONNECT_TIMEOUT)
            else:
                if waits:
                    future.wake.acquire(timeout=GATHER_SECONDS)
                    with self._mutex:
                        self._stop_gathering(key, calls)
                        self._queued.pop(future, None)
                        self._in_flight.add(future)
                if len(calls) == 1:
                    return self._http.send(request)
                self._send_all(key, calls)
        finally:
            future.is_done = True
            if calls[0][1] is future:
                self._ended(key, calls, future)
        return future.reply or self._http.send(request)

    def _send_all(self, key: BatchKey, calls: list[BatchedCall]) -> None:
        connection = self._http.connect(*key[:2])
        calls = _wanted(calls)
        if isinstance(connection, NoResponse):
            self._resolve(key[0], calls, connection)
        else:
            self._resolve(key[0], calls, self._http.send_on(connection, _pack(calls)))

    def _ended(self, key: BatchKey, calls: list[BatchedCall], first: ThreadFuture) -> None:
        with self._mutex:
            self._stop_gathering(key, calls)
            self._queued.pop(first, None)
            self._in_flight.discard(first)
            if self._queued and len(self._in_flight) < IN_FLIGHT_MAX:
                following = next(iter(self._queued))
                del self._queued[following]
                self._in_flight.add(following)
                following.wake.release()
        _interrupt(calls)

    def close(self) -> None:
        self._http.close()


class AsyncBatcher(BatcherBase):
    """Sends the calls of an event loop. Calls made in one loop iteration form a batch, which is
    sent by its own task."""

    def __init__(self, http: AsyncHttp) -> None:
        super().__init__()
        self._http = http
        self._tasks: set[asyncio.Task[None]] = set()

    async def send(self, request: ApiRequest) -> Reply:
        key = self._key(request)
        if key is None:
            return await self._http.send(request)
        future: asyncio.Future[Reply | None] = asyncio.get_running_loop().create_future()
        calls = self._join(key, [(request, future)])
        if len(calls) == 1:
            try:
                await asyncio.sleep(0)  # Let the other ready tasks run and join the batch.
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
                return await self._http.send(request)
        return await future or await self._http.send(request)

    async def _send_all(self, key: BatchKey, calls: list[BatchedCall]) -> None:
        connection = await self._http.connect(*key[:2])
        calls = _wanted(calls)
        if isinstance(connection, NoResponse):
            self._resolve(key[0], calls, connection)
        elif calls:
            self._resolve(key[0], calls, await self._http.send_on(connection, _pack(calls)))
        else:
            self._http.put_back(key[0], connection)

    async def close(self) -> None:
        self._http.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await asyncio.sleep(0)  # The loop closes the sockets in its next iteration.


def _wanted(calls: list[BatchedCall]) -> list[BatchedCall]:
    """A cancelled call is not sent, because its caller may already be undoing it."""
    return [call for call in calls if not call[1].done()]


def _interrupt(calls: list[BatchedCall]) -> None:
    for _, future in _wanted(calls):
        future.set_result(_INTERRUPTED)


def _pack(calls: list[BatchedCall]) -> ApiRequest:
    each = (
        b'{"path":"%b","body":%b}' % (locate(request.url)[2], request.body) for request, _ in calls
    )
    first = calls[0][0]
    url = first.url.rpartition("/v1/")[0] + "/v1/batch"
    return ApiRequest(url, b'{"calls":[%b]}' % b",".join(each), first.timeout)


def _split(reply: Reply, count: int) -> Sequence[Reply | None]:
    """Returns the reply to each call of a batch."""
    if isinstance(reply, NoResponse):
        return [reply] * count
    whole = reply.json() or {}
    if reply.status != 200 and isinstance(whole.get("code"), str):
        # The refusal applies to the whole batch. Do not pass it to the calls: a `get` would take
        # NOT_FOUND for a missing key.
        may_have_run = whole.get("outcome") == "unknown"
        return [reply if may_have_run else None] * count
    try:
        responses = [ApiResponse(int(one["status"]), one["body"]) for one in whole["replies"]]
    except KeyError, TypeError, ValueError:
        responses = []
    if reply.status == 200 and len(responses) == count:
        return responses
    # A proxy sent this response. The member may still have received the calls.
    return [ApiResponse(reply.status, None)] * count
