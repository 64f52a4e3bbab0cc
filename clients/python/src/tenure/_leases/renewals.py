"""Renewing many sessions with one call.

Each session has its own task in the background thread, which decides when to renew it and what a
failure means: see `keep_renewed`. Sessions with the same ttl become due at the same ticks. The
first task that is due waits a moment for the others, and then makes the call for all of them.

Each task counts its lease from before it has joined the call, so sharing never prolongs a lease.
The server renews or refuses each session by itself. Sessions with different ttls share no call,
because the time for a try depends on the ttl.
"""

from __future__ import annotations

import asyncio

from .._transport.batch import GATHER_SECONDS
from .._transport.core import Core, Json
from .._transport.errors import SessionExpiredError, TenureError, UnavailableError, refused
from .._transport.flows import Do, Flow, Pause
from .._transport.retries import Route

RENEW = "/v1/sessions:renew"
# The server's limit for one call.
SESSIONS_MAX = 1000


class SharedRenewal:
    """One call, and the sessions that it renews."""

    def __init__(self) -> None:
        self.sessions: list[Json] = []
        self.routes: list[Route] = []
        self.has_ended = asyncio.Event()
        self._outcome: list[Json] | TenureError = UnavailableError("the renewal was interrupted")

    def send(self, core: Core, timeout: float) -> Flow[None]:
        try:
            response = yield from core.renew(
                RENEW, {"sessions": self.sessions}, timeout, *self.routes
            )
            self._outcome = response["renewals"]
        except TenureError as error:
            self._outcome = error

    def result(self, position: int) -> Json:
        """Returns the renewal of one session, or raises its error."""
        if isinstance(self._outcome, SessionExpiredError):
            # All sessions have ended, but the server's message names only the first.
            detail = f"session {self.sessions[position]['id']} has ended"
            raise refused({"code": self._outcome.code, "detail": detail})
        if isinstance(self._outcome, TenureError):
            raise self._outcome

        renewal = self._outcome[position]
        if error := renewal.get("error"):
            raise refused(error)
        return renewal


# The calls that sessions may still join, by event loop and timeout. Each client has its own loop.
_gathering: dict[tuple[asyncio.AbstractEventLoop, float], SharedRenewal] = {}


def renew_together(core: Core, session: Json, timeout: float, route: Route) -> Flow[Json]:
    """Makes a regular renewal of a session, in the background thread. Returns its part of the
    response."""
    key = (asyncio.get_running_loop(), timeout)
    call = _gathering.get(key)
    if call is None or len(call.sessions) == SESSIONS_MAX:
        call = _gathering[key] = SharedRenewal()

    position = len(call.sessions)
    call.sessions.append(session)
    call.routes.append(route)
    if position > 0:
        yield Do(call.has_ended.wait)
        return call.result(position)

    try:
        yield from _gather(key, call)
        yield from call.send(core, timeout)
    finally:
        call.has_ended.set()
    return call.result(position)


def _gather(key: tuple[asyncio.AbstractEventLoop, float], call: SharedRenewal) -> Flow[None]:
    try:
        yield Pause(GATHER_SECONDS)
    finally:
        if _gathering.get(key) is call:
            del _gathering[key]
