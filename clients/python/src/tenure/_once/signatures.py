"""The static types of `once`.

A result has the type that the work returns, except that `skip` may give `None`. The types do not
show that JSON changes tuples, subclasses and the keys of a dict, or that `settle` or an operator
can store any value. An overload for tuples would also match work that returns `Any`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import (
    Any,
    Literal,
    Protocol,
    TypedDict,
    Unpack,
    overload,
)

from .._transport.clock import Duration
from .failures import FailsWith
from .keys import Key
from .settle import SettleResult, UnknownAttempt
from .work import Attempt, Once


class OnceOptions(TypedDict, total=False):
    fails_with: FailsWith
    fingerprint: object
    ttl: Duration
    wait: Duration
    retry_for: Duration | None
    settle: Callable[[UnknownAttempt], SettleResult] | None
    retention: Duration | None
    allow_transaction: bool


class BlockingOnce(Protocol):
    """The type of `Client.once` and `tenure.once`."""

    @overload
    def __call__[T](
        self,
        key: Key,
        work: Callable[[Attempt], T],
        *,
        scope: str,
        on_unknown: Literal["ask", "retry"] = ...,
        **options: Unpack[OnceOptions],
    ) -> Once[T]: ...

    @overload
    def __call__[T](
        self,
        key: Key,
        work: Callable[[Attempt], T],
        *,
        scope: str,
        on_unknown: Literal["skip"],
        **options: Unpack[OnceOptions],
    ) -> Once[T | None]: ...


class AwaitingOnce(Protocol):
    """The type of `AsyncClient.once`, whose work may be async or not.

    With a plain `T` in place of the unions, mypy gives the result of a lambda the type `Any`.
    """

    @overload
    def __call__[T](
        self,
        key: Key,
        work: Callable[[Attempt], Awaitable[T]],
        *,
        scope: str,
        on_unknown: Literal["ask", "retry"] = ...,
        **options: Unpack[OnceOptions],
    ) -> Coroutine[Any, Any, Once[T]]: ...

    @overload
    def __call__[T](
        self,
        key: Key,
        work: Callable[[Attempt], Awaitable[T]],
        *,
        scope: str,
        on_unknown: Literal["skip"],
        **options: Unpack[OnceOptions],
    ) -> Coroutine[Any, Any, Once[T | None]]: ...

    @overload
    def __call__[T](
        self,
        key: Key,
        work: Callable[[Attempt], Awaitable[T] | T],
        *,
        scope: str,
        on_unknown: Literal["ask", "retry"] = ...,
        **options: Unpack[OnceOptions],
    ) -> Coroutine[Any, Any, Once[T]]: ...

    @overload
    def __call__[T](
        self,
        key: Key,
        work: Callable[[Attempt], Awaitable[T] | T],
        *,
        scope: str,
        on_unknown: Literal["skip"],
        **options: Unpack[OnceOptions],
    ) -> Coroutine[Any, Any, Once[T | None]]: ...
