"""Whose key it is: which requests may get a stored response, or continue an unknown outcome.

Two customers can choose the same key, unless it is random. So any other key has an owner, which is
the host name of its request. Every key also has an operation, because some protocols name theirs in
a header, which the fingerprint ignores.

Both are stored as marks at the end of the record's note. The server compares them before an unknown
outcome is repeated or settled, and this module compares them before a replay. A mark that either
side lacks is not compared. Webhooks have no marks.
"""

from __future__ import annotations

import hashlib
import ipaddress
import logging
import re
import secrets
from collections.abc import Mapping
from dataclasses import dataclass, field

from .._once.results import headers_of
from .._transport.core import Json
from .._transport.errors import InvalidError
from .responses import OWNER, Response, problem

log = logging.getLogger("tenure")

# The headers that select an operation, in the order in which they are hashed.
OPERATIONS = (
    "x-http-method-override",
    "x-http-method",
    "x-method-override",
    "soapaction",
    "x-amz-target",
)
# With both marks, this stays below the server's limit of 256 bytes for a note.
NOTE_TEXT_BYTES_MAX = 200

# A UUID of version 4 or 7, perhaps after the prefix of an SDK. Versions 3 and 5 are hashes.
_RANDOM_KEY = re.compile(
    r"(?:[A-Za-z0-9._-]+-retry-)?"
    r"(?i:[0-9a-f]{8}-[0-9a-f]{4}-[47][0-9a-f]{3}-[89ab][0-9a-f]{3}-[0-9a-f]{12})",
    re.ASCII,
)
_MARK = re.compile(r"(owner|operation):(none|[0-9a-fA-F]{16})")

RANDOM_KEYS_ADVICE = "If such keys are random, set `random_keys` to a pattern that matches them"


def random_keys_pattern(option: str | re.Pattern[str] | None) -> re.Pattern[str] | None:
    """Checks and compiles the option `random_keys`."""
    if option is None:
        return None

    source = option.pattern if isinstance(option, re.Pattern) else option
    if not isinstance(source, str):
        kind = type(source).__name__
        raise InvalidError(f"random_keys is a {kind}: pass a regular expression for text")
    try:
        return re.compile(option)
    except (re.PatternError, OverflowError, ValueError) as error:
        raise InvalidError(f"random_keys is not a valid regular expression: {error}") from None


def is_random(key: str, pattern: re.Pattern[str] | None = None) -> bool:
    """Whether no other customer can have chosen this key."""
    return bool(_RANDOM_KEY.fullmatch(key) or (pattern and pattern.fullmatch(key)))


def owner_of(host: str, forwarded_host: str) -> str:
    """Names the site that a request is for, from its headers `Host` and `X-Forwarded-Host`."""
    if forwarded_host.strip():
        return "forwarded=" + ",".join(map(_host_name, forwarded_host.split(",")))
    return "host=" + _host_name(host)


def _host_name(host: str) -> str:
    """Empty for `localhost` and IP addresses, which can differ between a service's processes."""
    name = re.sub(r":\d*$", "", host.strip()).rstrip(".").lower()
    try:
        ipaddress.ip_address(name.strip("[]"))
    except ValueError:
        return "" if name == "localhost" else name
    return ""


@dataclass(frozen=True)
class Claim:
    """The owner and the operation with which a request uses its key. A webhook has neither."""

    marks: Mapping[str, str] = field(default_factory=dict)
    owner: str = ""
    """Empty for a random key. Version 0.2.0 knows no marks, so responses store this as well."""
    is_guest: bool = False
    """True for a guest whose key is not random. Guests cannot be told apart."""

    @classmethod
    def of(cls, operations: Mapping[str, str], owner: str = "", is_guest: bool = False) -> Claim:
        """`operations` has the request's values for the headers in `OPERATIONS`."""
        lines = "".join(f"{name}:{operations[name]}\n" for name in OPERATIONS if name in operations)
        marks = {"operation": _digest(lines) if lines else "none"}
        if not owner:
            return cls(marks)

        # A guest's mark is new for each request, so that it never matches.
        marks["owner"] = secrets.token_hex(8) if is_guest else _digest(owner)
        return cls(marks, owner, is_guest)

    def note(self, description: bytes) -> str:
        text = description[:NOTE_TEXT_BYTES_MAX].decode(errors="ignore")
        return text + "".join(f" {name}:{value}" for name, value in self.marks.items())

    def differing_mark(self, replay: Json) -> str | None:
        """Returns `owner` or `operation` if a stored response was made for another one."""
        stored_owner = headers_of(replay["result"]).get(OWNER, self.owner)
        if self.is_guest or (self.owner and stored_owner != self.owner):
            return "owner"

        stored = _marks_in(replay.get("note", ""))
        shared = [name for name in ("owner", "operation") if name in stored and name in self.marks]
        return next((name for name in shared if stored[name] != self.marks[name]), None)

    def refusal(self, mark: str) -> Response:
        """The response if the key's record has another value for this mark."""
        if mark == "operation":
            detail = (
                "the key was first used for another operation: a header such as SOAPAction or "
                "X-HTTP-Method-Override differs. Use a new key for a new request. If this is a "
                "retry, send the same headers: with a new key, the work may be done twice"
            )
            return problem(422, "mismatch", "ask", detail)

        if self.is_guest:
            reason = "guests cannot be told apart. Send UUIDs as keys, or let `caller` find a user"
            detail = "a guest gets its response only if the key is random, such as a UUID"
        else:
            reason = (
                "it was first used under another host name. "
                "Let `caller` include the tenant, or make `service` a function of the request"
            )
            detail = "it may belong to another caller"

        message = "a response is withheld, because its key is not random, and %s. %s"
        log.warning(message, reason, RANDOM_KEYS_ADVICE)
        detail = f"a request with this key may have done its work, but {detail}"
        return problem(409, "caller-unsure", "ask", detail)


def _digest(header_text: str) -> str:
    """Frameworks decode headers as Latin-1, so this hashes the bytes that the client has sent."""
    return hashlib.sha256(header_text.encode("latin-1", "backslashreplace")).hexdigest()[:16]


def _marks_in(note: str) -> dict[str, str]:
    """Only the trailing words count, because the text before them contains the request's path."""
    marks: dict[str, str] = {}
    for word in reversed(note.split(" ")):
        mark = _MARK.fullmatch(word)
        if mark is None:
            break
        marks.setdefault(mark[1], mark[2])
    return marks
