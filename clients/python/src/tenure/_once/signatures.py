"""The static types of `once`, which follow the stored form of a result.

A result has the type that the work returns, except that a tuple becomes a list, and that `skip` may
give `None`. Python's types cannot express the other differences: JSON also changes nested tuples,
subclasses and the keys of a dict, and `settle` or an operator can store any value.
"""

from __future__ import annotations

from typing import (
    TYPE_CHECKING,
    Any,
    Awaitable,
    Callable,
    Coroutine,
    List,
    Literal,
    Mapping,
    Optional,
    Protocol,
    Sequence,
    Tuple,
    TypedDict,
    TypeVar,
    Union,
    overload,
)

from .failures import FailsWith
from .keys import Key
from .settle import SettleResult, UnknownAttempt
from .work import Attempt, Once

if TYPE_CHECKING:
    from typing_extensions import Unpack

T = TypeVar("T")
# Excludes coroutines. If a lambda matches two overloads, mypy gives its result the type `Any`.
Storable = TypeVar("Storable", bound=Union[float, Sequence[Any], Mapping[Any, Any], None])


class OnceOptions(TypedDict, total=False):
    fails_with: FailsWith
    fingerprint: object
    ttl: float
    wait: float
    settle: Optional[Callable[[UnknownAttempt], SettleResult]]
    retention: Optional[float]
    allow_transaction: bool


class BlockingOnce(Protocol):
    """The type of `Client.once` and `tenure.once`."""

    @overload
    def __call__(
        self,
        key: Key,
        work: Callable[[Attempt], Tuple[Any, ...]],
        *,
        on_unknown: Literal["ask", "retry"] = ...,
        **options: Unpack[OnceOptions],
    ) -> Once[List[Any]]: ...

    @overload
    def __call__(
        self,
        key: Key,
        work: Callable[[Attempt], Tuple[Any, ...]],
        *,
        on_unknown: Literal["skip"],
        **options: Unpack[OnceOptions],
    ) -> Once[Optional[List[Any]]]: ...

    @overload
    def __call__(
        self,
        key: Key,
        work: Callable[[Attempt], T],
        *,
        on_unknown: Literal["ask", "retry"] = ...,
        **options: Unpack[OnceOptions],
    ) -> Once[T]: ...

    @overload
    def __call__(
        self,
        key: Key,
        work: Callable[[Attempt], T],
        *,
        on_unknown: Literal["skip"],
        **options: Unpack[OnceOptions],
    ) -> Once[Optional[T]]: ...


class AwaitingOnce(Protocol):
    """The type of `AsyncClient.once`, whose work may be async or not."""

    @overload
    def __call__(
        self,
        key: Key,
        work: Callable[[Attempt], Awaitable[Tuple[Any, ...]]],
        *,
        on_unknown: Literal["ask", "retry"] = ...,
        **options: Unpack[OnceOptions],
    ) -> Coroutine[Any, Any, Once[List[Any]]]: ...

    @overload
    def __call__(
        self,
        key: Key,
        work: Callable[[Attempt], Awaitable[Tuple[Any, ...]]],
        *,
        on_unknown: Literal["skip"],
        **options: Unpack[OnceOptions],
    ) -> Coroutine[Any, Any, Once[Optional[List[Any]]]]: ...

    @overload
    def __call__(
        self,
        key: Key,
        work: Callable[[Attempt], Awaitable[T]],
        *,
        on_unknown: Literal["ask", "retry"] = ...,
        **options: Unpack[OnceOptions],
    ) -> Coroutine[Any, Any, Once[T]]: ...

    @overload
    def __call__(
        self,
        key: Key,
        work: Callable[[Attempt], Awaitable[T]],
        *,
        on_unknown: Literal["skip"],
        **options: Unpack[OnceOptions],
    ) -> Coroutine[Any, Any, Once[Optional[T]]]: ...

    @overload
    def __call__(
        self,
        key: Key,
        work: Callable[[Attempt], Tuple[Any, ...]],
        *,
        on_unknown: Literal["ask", "retry"] = ...,
        **options: Unpack[OnceOptions],
    ) -> Coroutine[Any, Any, Once[List[Any]]]: ...

    @overload
    def __call__(
        self,
        key: Key,
        work: Callable[[Attempt], Tuple[Any, ...]],
        *,
        on_unknown: Literal["skip"],
        **options: Unpack[OnceOptions],
    ) -> Coroutine[Any, Any, Once[Optional[List[Any]]]]: ...

    @overload
    def __call__(
        self,
        key: Key,
        work: Callable[[Attempt], Storable],
        *,
        on_unknown: Literal["ask", "retry"] = ...,
        **options: Unpack[OnceOptions],
    ) -> Coroutine[Any, Any, Once[Storable]]: ...

    @overload
    def __call__(
        self,
        key: Key,
        work: Callable[[Attempt], Storable],
        *,
        on_unknown: Literal["skip"],
        **options: Unpack[OnceOptions],
    ) -> Coroutine[Any, Any, Once[Optional[Storable]]]: ...
