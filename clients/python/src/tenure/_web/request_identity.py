"""The rules of idempotency keys: which requests are the same, and which keys are valid.

They are the same in all clients and in the gate. `docs/guides/middleware.md` explains
them, and `tests/clients/conformance/idempotency.json` has examples for the tests.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Iterable
from typing import Any, NamedTuple
from urllib.parse import unquote, unquote_to_bytes, urlsplit

# Fingerprints of different rules cannot be compared, so a change of the rules needs a new name.
ALGORITHM = "sha256-http-1"
# Form fields with CSRF tokens. Their values change each time that the page is loaded. This list is
# frozen: another name would change fingerprints, and therefore effect keys.
FORGERY_TOKENS = {
    *(b"csrfmiddlewaretoken", b"authenticity_token", b"_token", b"__RequestVerificationToken"),
    *(b"_csrf", b"csrf_token"),
}
# From 2^53 on, floats cannot represent all integers.
EXACT_MAX = 2.0**53
DEPTH_MAX = 100
SCOPE_MAX = 1024
GUEST_KEY_MIN = 16
GUESTS = {"guest", "anonymous", "anonymoususer", "nobody", "visitor"}

# Strings that buggy programs send when a value is missing.
MISSING_VALUES = {"undefined", "null", "nan"}
EMPTY_WORDS = {"none", "nil", "true", "false", "string", "object", "promise", "uuid", "guid"}
PLACEHOLDER = re.compile(
    r"\[object |^\$\w+$|\$\{.*\}|\$\(.*\)|\{\{.*\}\}|^\{.+\}$|^<.+>$|^%.+%$", re.ASCII | re.I
)

# JavaScript writes a number with an exponent if it has more digits before its point.
_PLAIN_DIGITS_MAX = 21
# Python writes a smaller float with an exponent, and JavaScript may not.
_PLAIN_FLOAT_MIN = 1e-4
# No string of a document contains these two surrogates: the parser would join them into one
# character.
_NUMBER_MARK = "\ud800\udc00"
_CONTAINERS = frozenset((dict, list))
_ENCODER = json.JSONEncoder(
    ensure_ascii=False, check_circular=False, allow_nan=False, separators=(",", ":")
)

# A form field: its name, its file name, and its content.
Field = tuple[bytes, bytes, bytes]


class Url(NamedTuple):
    """The address of a request, as its client has sent it."""

    scheme: str
    host: str
    path: str
    """The decoded path."""
    query: str

    def is_moved_to(self, location: str) -> bool:
        """Whether a redirect changes the scheme or the host, and nothing else."""
        try:
            target = urlsplit(location)
        except ValueError:
            return False

        is_same_resource = (unquote(target.path) or "/", target.query) == (self.path, self.query)
        origin = _origin(target.scheme or self.scheme, target.netloc)
        return (
            bool(target.netloc) and is_same_resource and origin != _origin(self.scheme, self.host)
        )


def _origin(scheme: str, host: str) -> tuple[str, str]:
    return scheme.lower(), re.sub(r":(80|443)$", "", host.lower())


def is_placeholder(text: str) -> bool:
    """Whether a key or a caller stands for a missing value, such as `undefined` or `$KEY`."""
    words = [word for word in re.split(r"[^a-z0-9\x80-\U0010ffff]+", text.lower()) if word]
    letters = "".join(words)
    return (
        any(word in MISSING_VALUES for word in words)
        or all(word in EMPTY_WORDS for word in words)
        or PLACEHOLDER.search(text) is not None
        or (len(letters) >= GUEST_KEY_MIN and len(set(letters)) == 1)
    )


def key_in(given: str) -> str:
    """Reads the key from a header, with or without quotes. Raises `ValueError` if it is invalid."""
    key = given.strip()
    if key.startswith('"'):
        quoted = re.fullmatch(r'"((?:[^"\\]|\\["\\])*)"\s*(;.*)?', key)
        if quoted is None:
            raise ValueError("the key has wrong quotes")
        key = re.sub(r"\\(.)", r"\1", quoted[1])
    if not re.fullmatch(r"[ -~]{1,255}", key):
        raise ValueError("a key must have 1 to 255 printable ASCII characters")
    if is_placeholder(key):
        raise ValueError(
            "the key looks like a missing value, so other clients may send the same: "
            "use a random one, such as a UUID"
        )
    return key


def key_in_json(body: bytes, pointer: str) -> str | None:
    """Returns the string or number at a JSON pointer, such as `/data/id`."""
    try:
        value = json.loads(body, parse_int=str, parse_float=str)
        for part in pointer.split("/")[1:]:
            name = part.replace("~1", "/").replace("~0", "~")
            value = value[int(name) if isinstance(value, list) else name]
    except ValueError, LookupError, TypeError, RecursionError:
        return None
    return value if isinstance(value, str) else None


def check_guest_key(key: str) -> None:
    """Callers without a login share one scope, so their keys must be long."""
    if len(key) < GUEST_KEY_MIN:
        raise ValueError("without a login, a key needs at least 16 random characters: use a UUID")


def event_address(path: str, query: bytes) -> str:
    """A provider sends an event to each registered URL, and these may differ only in the query.
    That often has a token, so only its digest is stored."""
    return f"{path}?sha256:{hashlib.sha256(query).hexdigest()}" if query else path


def scope(service: str, caller: str, method: str, path: bytes) -> str:
    """Returns the scope of a key's record: its service, caller, method and decoded path."""
    words = (service.encode(), caller.encode(), method.encode(), path)
    text = " ".join(map(_word, words))
    if len(text) <= SCOPE_MAX:
        return text
    return "sha256:" + hashlib.sha256(text.encode()).hexdigest()


def _word(part: bytes) -> str:
    return "".join(chr(b) if 0x21 <= b <= 0x7E and b != 0x25 else f"%{b:02X}" for b in part)


def fingerprint(
    method: str,
    path: bytes,
    query: str,
    content_type: str,
    body: bytes,
    fields: list[Field] | None,
) -> bytes:
    """The SHA-256 of everything that must be the same in a retry. `fields`: the fields of a form
    that was already read."""
    kind = content_type.partition(";")[0].strip().lower()
    if fields is None:
        fields = _fields(kind, content_type, body)
    content: bytes | None = None
    start = body.lstrip()[:1]
    # Many clients send JSON without its content type.
    if not kind.startswith("multipart/") and ("json" in kind or start in (b"{", b"[")):
        content = canonical(body)
    if content is None and fields is not None:
        content = _form(fields)
    if content is None and body[:3] == b"\x1f\x8b\x08" and len(body) >= 8:
        # Some compressors write the time into the header of a gzip body.
        content = body[:4] + bytes(4) + body[8:]
    parts = (method, _word(path), query, kind, body if content is None else content)
    return hashlib.sha256(_joined(parts)).digest()


def _joined(parts: Iterable[Any]) -> bytes:
    """Concatenates the parts, each prefixed with its length."""
    all = [part.encode() if isinstance(part, str) else part for part in parts]
    return b"".join(len(part).to_bytes(8, "big") + part for part in all)


def _form(fields: list[Field]) -> bytes:
    counted = sorted(
        (one for one in fields if one[0] not in FORGERY_TOKENS), key=lambda one: one[0]
    )
    return b"".join(
        _joined((name, file, hashlib.sha256(value).digest())) for name, file, value in counted
    )


def _fields(kind: str, content_type: str, body: bytes) -> list[Field] | None:
    """Parses the fields of a form."""
    if kind == "application/x-www-form-urlencoded":
        pairs = [one.partition(b"=") for one in body.split(b"&") if one]
        return [(_decoded(name), b"", _decoded(value)) for name, _, value in pairs]
    boundary = re.search(r';\s*boundary\s*=\s*"?([^";]+)', content_type, re.I)
    if not kind.startswith("multipart/") or boundary is None:
        return None
    first, *parts = (b"\r\n" + body).split(b"\r\n--" + boundary[1].strip().encode())
    fields: list[Field] = []
    for part in parts if first == b"" else []:
        if part.startswith(b"--"):
            return fields
        head, end, value = part[2:].partition(b"\r\n\r\n")
        if not part.startswith(b"\r\n") or not end:
            return None
        name, file = _parameter(head, b"name"), _parameter(head, b"filename")
        fields.append((head if name is None else name, file or b"", value))
    return None


def _parameter(head: bytes, name: bytes) -> bytes | None:
    found = re.search(b'; %s="([^"]*)"' % name, head)
    return found and found[1]


def _decoded(text: bytes) -> bytes:
    return unquote_to_bytes(text.replace(b"+", b" "))


def canonical(body: bytes) -> bytes | None:
    """The canonical form of a JSON document (RFC 8785), if it has one. A number of 2^53 or more
    keeps all of its digits.

    The built-in encoder does the writing, because it is many times faster than Python code. It
    would format very large and very small numbers differently from JavaScript, so those pass
    through it as marked strings."""
    try:
        document = json.loads(
            body.decode(),
            parse_int=_integer,
            parse_float=_float,
            object_pairs_hook=_sorted_object,
        )
        if _is_too_deep(document):
            return None
        text = _ENCODER.encode(document)
        return text.replace(f'"{_NUMBER_MARK}', "").replace(f'{_NUMBER_MARK}"', "").encode()
    except ValueError, RecursionError:
        return None


def _sorted_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise ValueError("services do not agree on which of two equal names counts")
    if len(fields) < 2:
        return fields

    # Names are ordered by their UTF-16 code units, which for ASCII is the order of Python.
    is_ascii = "".join(fields).isascii()
    pairs.sort(key=None if is_ascii else lambda pair: pair[0].encode("utf-16-be"))
    return dict(pairs)


def _is_too_deep(document: object) -> bool:
    """Whether a value is inside of more than `DEPTH_MAX` objects and arrays."""
    values: list[Any] = [document]
    for _ in range(DEPTH_MAX + 1):
        containers = [value for value in values if type(value) in _CONTAINERS]
        values = []
        for container in containers:
            values += container.values() if type(container) is dict else container
        if not values:
            return False
    return True


def _integer(text: str) -> int | str:
    return int(text) if len(text) <= _PLAIN_DIGITS_MAX else _marked_number(text)


def _float(text: str) -> float | str:
    value = float(text)
    if _PLAIN_FLOAT_MIN <= abs(value) < EXACT_MAX or value == 0:
        return int(value) if value.is_integer() else value
    return _marked_number(text)


def _marked_number(text: str) -> str:
    return f"{_NUMBER_MARK}{_number(text)}{_NUMBER_MARK}"


def _number(text: str) -> str:
    """Formats a number as JavaScript does."""
    value = float(text)
    if value - value != 0:
        raise ValueError("no such number")
    written = repr(value) if abs(value) < EXACT_MAX else text.lower()
    sign = "-" if written.startswith("-") else ""
    written, _, exponent = written.lstrip("-").partition("e")
    whole, _, fraction = written.partition(".")
    significant = (whole + fraction).lstrip("0")
    digits = significant.rstrip("0")
    if not digits:
        return "0"
    # The position of the decimal point, counted from the first digit.
    point = int(exponent or 0) + len(significant) - len(fraction)
    if 0 < point <= _PLAIN_DIGITS_MAX:
        end = digits[point:]
        return f"{sign}{digits[:point].ljust(point, '0')}{'.' if end else ''}{end}"
    if -6 < point <= 0:
        return f"{sign}0.{'0' * -point}{digits}"
    return f"{sign}{digits[0]}{'.' if digits[1:] else ''}{digits[1:]}e{point - 1:+}"
