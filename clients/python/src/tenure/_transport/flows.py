"""Flows: how the same code serves both `Client` and `AsyncClient`.

All decisions are made in *flows*: generators that do no I/O. A flow yields an action (an
`ApiRequest`, a `Pause` or a `Do`), and receives its result. `Core` (`core.py`) performs the
actions, in a thread or on an event loop. `blocking` and `awaiting` turn flows into the methods of
the two clients.
"""

from __future__ import annotations

import collections.abc
import functools
import inspect
import json
import types
from collections.abc import Callable, Coroutine, Generator
from dataclasses import dataclass
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    cast,
)

from .errors import InvalidError

if TYPE_CHECKING:
    from .core import Core


@dataclass
class ApiRequest:
    """One try of a call to one member."""

    url: str
    body: bytes
    timeout: float
    may_join: bool = False
    """Whether the call may be sent in a batch with other calls."""
    is_obsolete: Callable[[], bool] | None = None
    """Polled while the member is silent. Once it is true, the try ends with `OBSOLETE`."""
    time_to_change: Callable[[], float] | None = None
    """Seconds for which `is_obsolete` cannot change, and so needs no polling."""


@dataclass
class Pause:
    seconds: float


@dataclass
class Do:
    """A call of the user's function, which may be a coroutine function with `AsyncClient`."""

    call: Callable[[], object]


@dataclass
class ApiResponse:
    status: int
    body: object
    """The raw bytes, or the parsed JSON if the call was part of a batch."""

    def json(self) -> dict[str, Any] | None:
        """The body, if it is a JSON object."""
        try:
            parsed = json.loads(self.body.decode()) if isinstance(self.body, bytes) else self.body
        except ValueError, RecursionError:
            return None
        return parsed if isinstance(parsed, dict) else None


@dataclass
class NoResponse:
    reason: str
    sent: bool
    """The member may have received the request."""
    is_outage: bool = True
    """False if waiting will not help, as with an untrusted certificate."""
    is_tls_refusal: bool = False
    """One side has refused the certificate of the other."""


OBSOLETE = NoResponse("the member did not respond", sent=True)

Reply = ApiResponse | NoResponse
Action = ApiRequest | Pause | Do
# An `ApiRequest` action results in a `Reply`, and a `Do` action in the function's return value.
type Flow[T] = Generator[Action, object, T]


def has_run[T](result: T) -> T:
    """Returns the result of the user's function. Raises `InvalidError` for a coroutine or a
    generator, whose code has not run yet."""
    if isinstance(result, _UNSTARTED):
        kind = type(result).__name__.replace("_", " ")
        raise InvalidError(f"the function has returned a {kind}, so nothing of it has run: {_HINT}")
    return result


# `types.CoroutineType` would miss the coroutines of aiohttp, Cython and others.
_UNSTARTED = (collections.abc.Coroutine, types.GeneratorType, types.AsyncGeneratorType)
_HINT = "use AsyncClient for coroutine functions, and do not use `yield` in the function"


class HasCore:
    """A class with methods that make calls."""

    _core: Core


class Redirectable(HasCore):
    """A `HasCore` that tests can redirect, for objects that programs create at import time, before
    a test has started its server."""

    @property
    def _core(self) -> Core:
        return self._own_core.active

    @_core.setter
    def _core(self, core: Core) -> None:
        self._own_core = core


class Handle(Redirectable):
    """Refers to an object in the service, which need not exist."""

    def __init__(self, core: Core, name: str) -> None:
        self._core = core
        self.name = name

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name}>"


def blocking[S: HasCore, **P, T](
    flow: Callable[Concatenate[S, P], Flow[T]],
) -> Callable[Concatenate[S, P], T]:
    """Returns a method that runs the flow in the thread of its caller."""

    def method(self: S, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._core.run(flow(self, *args, **kwargs), flow.__name__)

    return cast("Callable[Concatenate[S, P], T]", _described(method, flow))


def awaiting[S: HasCore, **P, T](
    flow: Callable[Concatenate[S, P], Flow[T]],
) -> Callable[Concatenate[S, P], Coroutine[Any, Any, T]]:
    """Returns a coroutine method that runs the flow on the current event loop."""

    async def method(self: S, *args: P.args, **kwargs: P.kwargs) -> T:
        return await self._core.run_async(flow(self, *args, **kwargs), flow.__name__)

    return cast("Callable[Concatenate[S, P], Coroutine[Any, Any, T]]", _described(method, flow))


def _described(method: Callable[..., Any], flow: Callable[..., Any]) -> Callable[..., Any]:
    """Copies the docstring and signature of `flow` to `method`, with the return type that the
    caller sees."""
    functools.update_wrapper(method, flow)
    signature = inspect.signature(flow)
    gives = str(signature.return_annotation)[len("Flow[") : -1]
    method.__signature__ = signature.replace(return_annotation=gives)  # type: ignore[attr-defined]
    return method
