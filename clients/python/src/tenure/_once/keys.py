"""The keys that name work, and the mistakes that they often contain.

A key that was built from a missing value is the same for everyone, so only the first customer is
served. A key that contains an object's address or a set differs in each process, so the work runs
again. Neither fails by itself, so such keys are refused before anything is sent.

All clients follow the same rules: see `once_keys` in `tests/clients/conformance/idempotency.json`.
This client also refuses `order-{id}`, which is an f-string without its `f`.
"""

from __future__ import annotations

import numbers
import re
from collections.abc import Mapping
from typing import Any
from uuid import UUID

from .._transport.clock import Duration
from .._transport.core import Json
from .._transport.durations import retention_ms
from .._transport.errors import InvalidError

Id = str | int | UUID
Key = Id | Mapping[str, Id]

_LETTER = r"[0-9A-Za-z\x80-\U0010ffff]"
_GAP = r"[^0-9A-Za-z\x80-\U0010ffff]"
# `not null` is matched first, so that its `null` is not taken for a missing value.
_MISTAKE = re.compile(
    rf"(?<!{_LETTER})(?:not{_GAP}+null"
    rf"|(?P<missing>undefined|None|NaN|null)|(?P<address>0x[0-9a-fA-F]{{10,12}}))(?!{_LETTER})"
)
_MAIL_ADDRESS = re.compile(r"(?<![A-Za-z0-9._+])([A-Za-z0-9._+]+)@(?:[A-Za-z0-9-]+\.)+[A-Za-z]+")
_FRAGMENTS = [
    (re.compile(r"\[object | at 0x"), "an object was printed. Use its id"),
    (re.compile(r"<nil>|%!"), "a value is missing"),
    (re.compile(r"\$\{|\$\(|\{\{|^\$[A-Za-z]"), "a placeholder was not filled in"),
    (re.compile(r"\{(?:[a-z_][\w.]{0,30})?\}"), "is the `f` of an f-string missing?"),
    (re.compile(r"\{[^{}:]*, [^{}:]*\}"), "the order of a set varies. Sort and join its items"),
]
_EMPTY_FIELD = re.compile(r"(?:^|,)([a-z_. -]*)=\s*(?:,|$)")
# Matches a key that ends in a separator. Random ids can also end with `-`, but they contain
# capitals or digits.
_CUT_SHORT = re.compile(r"[-a-z_:/.]*[-:]")
# The parts of a transaction whose `key` field is an idempotency key.
_KEYED = ("record", "not_done", "idempotency_begin")


def key_text(key: Key) -> str:
    """Returns a key as text. Its fields may be in any order: the service sorts them."""
    if not isinstance(key, Mapping):
        return id_text(key)
    if not key:
        raise InvalidError(
            'the key has no fields: name the work, as in {"mail": "welcome", "user": 42}'
        )
    fields = (
        (_text(name, "the name of a field"), _text(value, f"the field `{name}` of the key"))
        for name, value in key.items()
    )
    return ",".join(f"{_escaped(name)}={_escaped(value)}" for name, value in fields)


def id_text(key: Id) -> str:
    """Returns a key that is a single value as text."""
    text = _text(key, "the key")
    empty = _EMPTY_FIELD.search(text)
    if empty:
        raise InvalidError(
            f"the field `{empty[1].strip()}` of the key is empty: is a variable not set?"
        )
    if _CUT_SHORT.fullmatch(text):
        raise InvalidError(
            f"the key `{text}` ends where a value should follow: is a variable not set?"
        )
    return text


def check_scope(scope: object, spelling: str = "scope={}") -> None:
    """Refuses a call that does not name its work. Any default would be a guess: with one scope for
    all, a refund gets the receipt of its charge, and a function's name changes with a rename."""
    if isinstance(scope, str):
        return

    problem = "is missing" if scope is None else f"has the type {type(scope).__name__}"
    empty, named = spelling.format('""'), spelling.format('"charge"')
    raise InvalidError(
        f"scope {problem}: if this call has run before, pass `{empty}`, so that its keys still "
        f"count. Otherwise, give the work a name that never changes, such as `{named}`"
    )


def key_fields(key: Id | None, retention: Duration | None) -> Json:
    """Returns the idempotency key of a job or a reservation as request fields."""
    fields: Json = {} if key is None else {"key": id_text(key)}
    if retention is not None:
        if key is None:
            raise InvalidError("key_retention needs a key")
        fields["key_retention_ms"] = retention_ms(retention, "key_retention")
    return fields


def is_made_by_mistake(text: str) -> bool:
    """Whether a string was formatted from `None`, or from an object with the default `repr`."""
    return re.search(rf"(?<!{_LETTER})None(?!{_LETTER})| at 0x", text) is not None


def with_checked_keys(part: Any, name: str = "") -> Any:
    """Returns a part of a transaction, with its idempotency keys and job keys validated and
    converted to text. An idempotency key needs a scope."""
    if isinstance(part, (list, tuple)):
        return [with_checked_keys(item, name) for item in part]
    if not isinstance(part, Mapping) or name in ("headers", "metadata"):
        return part
    checked = {field: with_checked_keys(value, field) for field, value in part.items()}
    if name in _KEYED:
        checked["key"] = key_text(checked.get("key", ""))
        check_scope(checked.get("scope"), '"scope": {}')
    if name in ("jobs", "reserve"):
        checked.update({it: id_text(part[it]) for it in ("key", "merge_key") if it in part})
    return checked


def _text(value: object, label: str) -> str:
    if isinstance(value, UUID):
        return str(value)
    if isinstance(value, numbers.Integral) and not isinstance(value, bool):
        return str(int(value))
    if value is None or (isinstance(value, str) and not value.strip()):
        raise InvalidError(f"{label} is empty: is a variable not set?")
    if not isinstance(value, str):
        hint = "its isoformat()" if hasattr(value, "isoformat") else "text, an integer or a UUID"
        raise InvalidError(f"{label} has the type {type(value).__name__}: use {hint}")
    # `str()` would return the name of an enum, and not its value.
    text = str.__str__(value)
    for found in _MISTAKE.finditer(text):
        if found[0] == "null" and _is_in_mail_address(text, found.start()):
            continue
        if found["missing"]:
            raise InvalidError(
                f"{label} is `{text}`: `{found[0]}` suggests that a value is missing"
            )
        if found["address"]:
            raise InvalidError(f"{label} is `{text}`: it contains an object's address. Use its id")
    for fragment, reason in _FRAGMENTS:
        if fragment.search(text):
            raise InvalidError(f"{label} is `{text}`: {reason}")
    return text


def _is_in_mail_address(text: str, position: int) -> bool:
    """Null is a surname. But `null@example.org` has no other word, so its name is missing."""
    for address in _MAIL_ADDRESS.finditer(text):
        if address.start() <= position < address.end():
            words = re.findall("[A-Za-z0-9]+", address[1])
            return any(word != "null" for word in words)
    return False


def _escaped(text: str) -> str:
    return text.replace("%", "%25").replace(",", "%2C").replace("=", "%3D")
