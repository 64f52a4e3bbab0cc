"""How a setting is read if the program has no `parse`: the default serves as a rough schema.

An object with fields may be a record or a map, and only the program knows which. Nothing is merged.
An unknown field passes, because a new field is published before all programs know it.
"""

from __future__ import annotations

import inspect
import json
from collections.abc import Callable, Mapping
from typing import Any, Literal, cast

from .._transport.errors import InvalidError

Kind = Literal["record", "map"]

SYNCHRONOUS = "`parse` must return the value itself, and cannot be async"
_KINDS = 'kind="record" if a version needs all of its fields, or kind="map" if it may have any keys'


def choose_parser[T](
    default: T, parse: Callable[[str], T] | None, kind: Kind | None
) -> Callable[[str], T]:
    """Raises `InvalidError` unless the arguments say how to read a version, in only one way."""
    if parse is None:
        _check_default(default, kind)
        return _parser_like(default, kind)

    if inspect.iscoroutinefunction(parse):
        raise InvalidError(SYNCHRONOUS)
    if kind is not None:
        raise InvalidError("kind has no effect with `parse`: remove one of them")
    return parse


def _check_default(default: object, kind: Kind | None) -> None:
    if not _is_json(default):
        raise InvalidError(
            "the default is not a JSON value, so a published version would have another type: "
            "pass `parse` to convert the text"
        )

    if kind not in (None, "record", "map"):
        raise InvalidError(f"kind is {kind!r}: use {_KINDS}")
    if kind is None and _has_fields(default):
        raise InvalidError(
            f"the default has an object with fields, so it needs `parse` or a kind: pass {_KINDS}"
        )
    if kind == "map":
        _check_map(default)


def _check_map(default: object) -> None:
    if not isinstance(default, Mapping):
        raise InvalidError(f"the default of a map must be an object, not {_json_type(default)}")

    for key, value in default.items():
        if _has_fields(value):
            raise InvalidError(
                f'the default has nested fields in `{key}`, and kind="map" does not say whether a '
                "version needs them: pass `parse` instead"
            )


def _parser_like[T](default: T, kind: Kind | None) -> Callable[[str], T]:
    def parse_json(text: str) -> object:
        value = json.loads(text, parse_constant=_refuse_constant)

        is_map = kind == "map" and isinstance(value, dict)
        mismatch = _map_mismatch(value, default) if is_map else _mismatch(value, default)
        if mismatch:
            raise ValueError(f"{mismatch} (pass `parse` to replace these checks)")
        return value

    return cast("Callable[[str], T]", str if isinstance(default, str) else parse_json)


def _refuse_constant(name: str) -> None:
    raise ValueError(f"{name} is not valid JSON")


def _is_json(value: object) -> bool:
    if isinstance(value, Mapping):
        return all(isinstance(key, str) and _is_json(one) for key, one in value.items())
    if isinstance(value, (list, tuple)):
        is_named_tuple = hasattr(value, "_fields")
        return not is_named_tuple and all(_is_json(one) for one in value)
    return value is None or isinstance(value, (str, int, float))


def _has_fields(value: object) -> bool:
    """Whether a value is an object with fields, or contains one."""
    if isinstance(value, (list, tuple)):
        return any(_has_fields(element) for element in value)
    return isinstance(value, Mapping) and bool(value)


def _json_type(value: object) -> str:
    if value is None:
        return "null"
    if isinstance(value, bool):
        return "a boolean"
    if isinstance(value, (int, float)):
        return "a number"
    if isinstance(value, str):
        return "a string"
    return "an object" if isinstance(value, Mapping) else "an array"


def _map_mismatch(entries: Any, default: Any) -> str | None:
    """A key that the default lacks may have a value like any of the default's."""
    for key, value in entries.items():
        models = [default[key]] if key in default else default.values()
        problems = [_mismatch(value, model, f"{key}.") for model in models]
        if problems and all(problems):
            return problems[0]
    return None


def _mismatch(value: Any, default: Any, path: str = "") -> str | None:
    """Describes the first value of another type, or the first missing field, at any depth."""
    expected = _json_type(default)
    found = _json_type(value)
    if default is not None and found != expected:
        where = f" for `{path[:-1]}`" if path else ""
        return f"expected {expected}{where} like the default, found {found}"

    model = default[0] if expected == "an array" and default else None
    if isinstance(model, Mapping) or _has_fields(model):
        for index, element in enumerate(value):
            if problem := _mismatch(element, model, f"{path[:-1]}[{index}]."):
                return problem

    if isinstance(default, Mapping):
        for key, field in default.items():
            if key not in value:
                return f"the field `{path}{key}` is missing"
            if problem := _mismatch(value[key], field, f"{path}{key}."):
                return problem
    return None
