"""Detects `@idempotent` above a route's decorator, where it would protect nothing.

Python applies the lower decorator first, so the framework would serve the plain function. The
methods that add routes are therefore wrapped to mark their function, and `@idempotent` refuses a
marked one. `functools.wraps` copies the mark, so other decorators may stand between the two.

A route for reads needs no protection, so it leaves no mark.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from .._transport.errors import InvalidError
from .middleware import SAFE

_IS_ROUTED = "_tenure_is_routed"


def mark_routes(kind: Any, method: str) -> None:
    """Makes a framework's method mark the function that it adds as a route."""
    original = getattr(kind, method)

    @functools.wraps(original)
    def add_route(*args: Any, **options: Any) -> Any:
        for argument in (*args, options.get("view_func"), options.get("endpoint")):
            if inspect.isroutine(argument) and not _only_reads(argument, args, options):
                with contextlib.suppress(TypeError):  # A built-in function has no attributes.
                    vars(argument)[_IS_ROUTED] = True
        return original(*args, **options)

    setattr(kind, method, add_route)


def _only_reads(handler: Any, args: Sequence[Any], options: Mapping[str, Any]) -> bool:
    """Some frameworks pass the HTTP methods by position, and Flask also reads them from the
    function. Without any, a route is for GET."""
    given = (options.get("methods"), getattr(handler, "methods", None), *args)
    methods = next((one for one in given if _may_be_methods(one)), ["GET"])
    # Reading an iterator would use it up before the framework does.
    return isinstance(methods, Collection) and all(str(one).upper() in SAFE for one in methods)


def _may_be_methods(value: object) -> bool:
    return isinstance(value, Iterable) and not isinstance(value, str)


def check_handler(handler: Any) -> None:
    if inspect.isclass(handler):
        raise InvalidError(
            f"@idempotent cannot protect the class `{handler.__name__}`: decorate its method. "
            'In Django, use `@method_decorator(tenure.idempotent(...), name="dispatch")`'
        )
    if getattr(handler, "__dict__", {}).get(_IS_ROUTED):
        raise InvalidError(
            f"`{handler.__name__}` is already a route, which @idempotent would not protect: put "
            "@idempotent below the route's decorators, such as `@app.post(...)`"
        )
