"""How the result of `once` is stored, so that it keeps its type in every language.

Text is stored without a header. Bytes and JSON have a `Content-Type`, and `None` is an empty body
of the type JSON. So "42" stays text, and 42 stays a number.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import json
from collections import OrderedDict
from typing import Any

from .._transport.core import Json, payload, read_payload
from .._transport.errors import InvalidError, describe

# The size of the largest result that the server stores.
RESULT_BYTES_MAX = 256 << 10
JSON, BYTES = "application/json", "application/octet-stream"
# The result of a step that was decided without a value.
NO_VALUE: Json = {"headers": [{"name": "Tenure-Value", "value": "none"}]}


def encode(value: object) -> tuple[Json, str | None]:
    """Encodes a result for the API. If the value cannot be stored, also returns the reason."""
    try:
        body, content_type = _serialize(value)
    except Exception as error:
        return _not_retained(b""), f"JSON cannot hold it ({describe(error)})"
    if len(body) > RESULT_BYTES_MAX:
        return _not_retained(body), f"it has {len(body)} bytes, and at most 256 KiB are stored"
    headers = [{"name": "Content-Type", "value": content_type}] if content_type else []
    return {**payload("body", body), "headers": headers}, None


def encode_exactly(value: object) -> tuple[Json, str | None]:
    """Like `encode`, but only for a value that comes back with the same types. A plain tuple, a
    `frozendict` and an `OrderedDict` also pass, because a list and a dict are read in the same way.
    """
    try:
        if type(value) is not bytes:
            _check_types(value)
    except (TypeError, RuntimeError) as error:  # A cycle raises `RecursionError`.
        return _not_retained(b""), str(error)

    if value == "":
        # Without a header, the server would take this for a decision without a value.
        return {"headers": [{"name": "Content-Type", "value": "text/plain"}]}, None
    return encode(value)


def _check_types(value: object) -> None:
    if type(value) is dict or type(value) is frozendict or type(value) is OrderedDict:
        if any(type(key) is not str for key in value):
            raise TypeError("JSON cannot hold a dict whose keys are not text")
        _check_types(list(value.values()))
    elif type(value) is list or type(value) is tuple:
        for item in value:
            _check_types(item)
    elif value is not None and type(value) not in (str, int, float, bool):
        raise TypeError(f"JSON cannot hold the type {type(value).__name__}")


def headers_of(result: Json) -> dict[str, str]:
    return {header["name"].lower(): header["value"] for header in result["headers"]}


def lacks_value(result: Json) -> bool:
    return headers_of(result).get("tenure-value") == "none"


def decode(result: Json) -> Any:
    """Returns the value of a stored result."""
    body = read_payload(result, "body")
    headers = headers_of(result)
    content_type = headers.get("content-type", "").partition(";")[0].strip().lower()
    if content_type == BYTES:
        return body
    if content_type == JSON:
        # The body may be invalid JSON, because an operator can store any result.
        with contextlib.suppress(ValueError):
            return json.loads(body) if body else None
    try:
        return body.decode()
    except UnicodeDecodeError:
        return body


def _serialize(value: object) -> tuple[bytes, str | None]:
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value), BYTES
    if isinstance(value, str):
        # A string with lone surrogates cannot be encoded as UTF-8, so it is stored as JSON.
        with contextlib.suppress(UnicodeEncodeError):
            return value.encode(), None
    if value is None:
        return b"", JSON
    return to_json(value), JSON


def to_json(value: object) -> bytes:
    """Encodes a value as JSON that every language can read, or raises."""
    text = _ENCODER.encode(value)
    _NAME_CHECKER.decode(text)
    return text.encode(errors="backslashreplace")


def to_sorted_json(value: object) -> str:
    """Encodes equal values as the same text in all clients, or raises."""
    # Decode it first, so that integer keys are sorted as text.
    plain = json.loads(to_json(value), parse_float=_number)
    return json.dumps(plain, ensure_ascii=False, separators=(",", ":"), sort_keys=True)


def json_or_text(text: str) -> Any:
    try:
        # `int` refuses `NaN` and `Infinity`, which only Python takes for JSON.
        return json.loads(text, parse_constant=int)
    except ValueError, RecursionError:
        return text


def fingerprint_of(value: object) -> Json:
    """Returns the fingerprint that all clients compute for a value."""
    try:
        if not isinstance(value, (str, bytes, bytearray, memoryview)):
            value = to_sorted_json(value)
        digest = hashlib.sha256(value.encode() if isinstance(value, str) else value).digest()
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidError(
            f"the fingerprint must be text, bytes or a JSON value: {error}"
        ) from None
    return {"algorithm": "sha256-1", "digest": base64.b64encode(digest).decode()}


def _number(text: str) -> float:
    """JavaScript and Go write 10.0 as 10."""
    return int(text[:-2]) if text.endswith(".0") else float(text)


def _check_names(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise ValueError("two keys of a dict are the same as text")
    return fields


# With options, `json.dumps` and `json.loads` would build these again for each value.
_ENCODER = json.JSONEncoder(allow_nan=False, ensure_ascii=False, separators=(",", ":"))
_NAME_CHECKER = json.JSONDecoder(object_pairs_hook=_check_names)


def _not_retained(body: bytes) -> Json:
    digest = base64.b64encode(hashlib.sha256(body).digest()).decode()
    return {"not_retained": {"size": len(body), "sha256": digest}}
