"""Settings: a follower of one configuration key, which a bad version cannot harm.

The program *refuses* a version if `parse` raises. A running program then keeps its value, logs an
error and is stale. The same happens if the key is deleted.

A starting program has no value to keep, so it takes the last known one from its file. Without that,
a refusal fails the start, like a broken configuration file would. The default is only for a key
without a current version, or for a cluster that does not serve.

The file only ever holds an accepted version. It is replaced atomically, and has a checksum.
"""

from __future__ import annotations

import contextlib
import hashlib
import inspect
import json
import logging
import os
import socket
import stat
import tempfile
from dataclasses import dataclass, field
from typing import Any, Callable, Mapping, Optional, TypeVar, Union, cast

from .._transport.core import Core, Json, read_payload
from .._transport.errors import (
    InvalidError,
    NotFoundError,
    RefusedError,
    UnavailableError,
    command_line,
    describe,
    is_missing_namespace,
)
from .._transport.flows import Do, Flow
from .._transport.threads import in_thread
from .follower import (
    AsyncFollower,
    Follower,
    FollowerBase,
    Read,
    Subscription,
    discard_awaitable,
    may_pass,
)

log = logging.getLogger("tenure")

T = TypeVar("T")
File = Union[str, "os.PathLike[str]"]

MAGIC = b"tenure-config 1\n"
# An unknown key is misspelt if at most this many edits turn it into a missing one, ignoring case.
# Shorter keys than `MISSPELT_LENGTH_MIN` are too alike for that.
MISSPELT_EDITS_MAX = 2
MISSPELT_LENGTH_MIN = 4

_SYNCHRONOUS = "`parse` must return the value itself, and cannot be async"


class SettingsBase(FollowerBase[T]):
    @property
    def key(self) -> str:
        """The name under which `tenure config` publishes the settings."""
        return self._subscription.name

    @property
    def version(self) -> int:
        """The version of `value`, or 0 for the default."""
        return self._subscription.current.version


class Settings(SettingsBase[T], Follower[T]):
    """A `Follower` of the settings under one key."""


class AsyncSettings(SettingsBase[T], AsyncFollower[T]):
    """`Settings` for asyncio."""


@dataclass(frozen=True)
class Version:
    """A published version. Its number does not identify it: a purge or a restore reuses numbers."""

    number: int
    revision: int
    content: bytes
    is_candidate: bool = field(default=False, compare=False)


@dataclass(frozen=True)
class Refusal:
    """A version that the program cannot use, with the error of `parse`."""

    version: Version
    cause: BaseException


class SettingsSubscription(Subscription[T]):
    kind = "config"
    noun = "setting"

    def __init__(
        self,
        core: Core,
        key: str,
        default: T,
        parse: Optional[Callable[[str], T]],
        file: Optional[File],
        instance: Optional[str],
        labels: Optional[Mapping[str, str]],
    ) -> None:
        if inspect.iscoroutinefunction(parse):
            raise InvalidError(_SYNCHRONOUS)

        super().__init__(core, key, default)
        self._parse = parse or _default_parser(default)
        self._file = file
        self._query: Json = {
            "key": key,
            "instance": instance or socket.gethostname(),
            "labels": [f"{name}={value}" for name, value in (labels or {}).items()],
        }

        self._is_starting = True
        self._in_use: Optional[Version] = None
        """`None` while the program has only its default."""
        self._refusal: Optional[Refusal] = None
        """Set while the server has a version that the program has refused."""

    def first_sync(self) -> Flow[None]:
        try:
            yield from self.sync()
        except (RefusedError, UnavailableError) as error:
            self._use_last_known()
            is_outage = may_pass(error)
            if self._in_use is None and not is_outage:
                raise

            is_harmless = is_outage and self._in_use is not None
            level = logging.WARNING if is_harmless else logging.ERROR
            self.report_failure(error, self._what_is_used(), level)
        self._is_starting = False

    def refresh(self, read: Read) -> Flow[None]:
        try:
            response = yield from read("/v1/configs:get", self._query)
        except NotFoundError as error:
            if is_missing_namespace(error):
                raise
            return self._handle_deletion(error)

        version = _version_in(response)
        if version == self._in_use:
            self.problem = self._refusal = None
        elif self._refusal is not None and version == self._refusal.version:
            # A promotion changes the command that withdraws the version.
            self.problem = self._refusal_error(Refusal(version, self._refusal.cause))
        elif self._is_starting:
            self._apply(version)
        else:
            yield Do(lambda: in_thread(lambda: self._apply(version)))

    def _apply(self, version: Version) -> None:
        """Uses a new version, or refuses it. The file is written first, so that a restarted program
        never has older settings than before."""
        try:
            value = self._value_of(version)
        except BaseException as error:
            # In the program's own thread, Ctrl-C and `SystemExit` may come from a signal.
            if self._is_starting and not isinstance(error, Exception):
                raise
            return self._refuse(Refusal(version, error))

        if self._file is not None and not self.is_closed:
            try:
                _store(self._file, self.name, version)
            except OSError as error:
                log.warning("the last known value of %s cannot be stored: %s", self.label, error)

        self.problem = self._refusal = None
        self._use(version, value)

    def _value_of(self, version: Version) -> T:
        value = self._parse(version.content.decode("utf-8-sig"))
        if discard_awaitable(value):
            raise InvalidError(_SYNCHRONOUS)
        return value

    def _use(self, version: Version, value: T) -> None:
        self.change(value, version.number)
        self._in_use = version

    def _use_last_known(self) -> None:
        """Takes the value from the file, if that is valid and the program accepts it."""
        version = None if self._file is None else _load(self._file, self.name)
        if version is not None:
            with contextlib.suppress(Exception):
                self._use(version, self._value_of(version))

    def _refuse(self, refusal: Refusal) -> None:
        if self._is_starting:
            self._use_last_known()

        error = self._refusal_error(refusal)
        if self._is_starting and self._in_use is None:
            raise error

        log.error("%s", error)
        self.problem = error
        self._refusal = refusal

    def _refusal_error(self, refusal: Refusal) -> InvalidError:
        version = refusal.version
        if version.is_candidate:
            action = "abort"
        else:
            action = "delete" if version.number == 1 else "rollback"
        withdraw = command_line(
            self.core.namespace, f"config {action}", self.name, if_version=str(version.number)
        )

        if self._is_starting and self._in_use is None:
            consequence = "The program has no last known value to start with"
        else:
            consequence = f"Meanwhile, {self._what_is_used()}"

        error = InvalidError(
            f"version {version.number} of {self.label} is refused: {describe(refusal.cause, 512)}. "
            f"Withdraw it with `{withdraw}`. {consequence}"
        )
        error.__cause__ = refusal.cause
        return error

    def _handle_deletion(self, error: NotFoundError) -> None:
        if self._is_starting:
            self._use_last_known()

        self._refusal = None
        if self._in_use is None:
            self.problem = None
            return

        if not isinstance(self.problem, NotFoundError):
            remedy = "restart" if self._file is None else f"remove {self._file} and restart"
            message = "%s was deleted or does not exist, so %s. For the default, %s the program"
            log.error(message, self.label, self._what_is_used(), remedy)
        self.problem = error

    def _what_is_used(self) -> str:
        if self._in_use is None:
            return "the program uses its default"
        return f"the program uses its last known value (version {self._in_use.number})"


def _version_in(response: Json) -> Version:
    found = response["version"]
    content = read_payload(found, "content")
    return Version(int(found["version"]), int(found["revision"]), content, found["candidate"])


# Checks for programs without `parse`.


def _default_parser(default: T) -> Callable[[str], T]:
    if not _is_json(default):
        raise InvalidError(
            "the default is not a JSON value, so a published version would have another type: "
            "pass `parse` to convert the text"
        )

    def parse_json(text: str) -> object:
        value = json.loads(text, parse_constant=_refuse_constant)
        if mismatch := _mismatch(value, default):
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


def _json_kind(value: object) -> str:
    if value is None:
        return "null"
    if isinstance(value, bool):
        return "a boolean"
    if isinstance(value, (int, float)):
        return "a number"
    if isinstance(value, str):
        return "a string"
    return "an object" if isinstance(value, Mapping) else "an array"


def _mismatch(value: Any, default: Any, path: str = "") -> Optional[str]:
    """Describes a value of another kind than the default's, or a misspelt key, at any depth.

    Other unknown keys pass: the object may be a map, or newer programs may need the key.
    """
    expected = _json_kind(default)
    found = _json_kind(value)
    if default is not None and found != expected:
        where = f" for `{path[:-1]}`" if path else ""
        return f"expected {expected}{where} like the default, found {found}"

    if expected == "an array" and default and isinstance(default[0], Mapping):
        for index, element in enumerate(value):
            if problem := _mismatch(element, default[0], f"{path[:-1]}[{index}]."):
                return problem
    if not isinstance(default, Mapping):
        return None

    missing = [key for key in default if key not in value]
    for key in value:
        if key in default:
            if problem := _mismatch(value[key], default[key], f"{path}{key}."):
                return problem
        elif meant := next((other for other in missing if _is_misspelling(key, other)), None):
            return f"`{path}{key}` looks like a misspelling of `{path}{meant}`, which is missing"
    return None


def _is_misspelling(key: str, meant: str) -> bool:
    if len(meant) < MISSPELT_LENGTH_MIN or abs(len(key) - len(meant)) > MISSPELT_EDITS_MAX:
        return False
    return _edit_distance(key.lower(), meant.lower()) <= MISSPELT_EDITS_MAX


def _edit_distance(left: str, right: str) -> int:
    """The Levenshtein distance."""
    previous = list(range(len(right) + 1))
    for row, left_letter in enumerate(left, 1):
        current = [row]
        for column, right_letter in enumerate(right):
            replace = previous[column] + (left_letter != right_letter)
            current.append(min(replace, previous[column + 1] + 1, current[column] + 1))
        previous = current
    return previous[-1]


# The file with the last known value. All clients use the same format.


def _store(file: File, key: str, version: Version) -> None:
    """Replaces the file atomically."""
    text = MAGIC + f"{version.number}\n{version.revision}\n{key}\n".encode() + version.content
    path = os.path.realpath(file)
    handle, beside = tempfile.mkstemp(
        dir=os.path.dirname(path), prefix=os.path.basename(path) + "."
    )
    try:
        with open(handle, "wb") as new:
            new.write(hashlib.sha256(text).hexdigest().encode() + b"\n" + text)
            new.flush()
            _copy_permissions(path, beside)
            os.fsync(new.fileno())
        os.replace(beside, path)
    except BaseException:
        os.unlink(beside)
        raise


def _copy_permissions(old: str, new: str) -> None:
    """Keeps the mode and, as far as this process may, the owner of a file that is replaced. A new
    file stays private, because settings may contain secrets."""
    try:
        before = os.stat(old)
    except FileNotFoundError:
        return
    if hasattr(os, "chown"):
        # Set group and owner separately, because a user may be allowed to set only the group.
        for owner, group in ((-1, before.st_gid), (before.st_uid, -1)):
            with contextlib.suppress(OSError):
                os.chown(new, owner, group)
    os.chmod(new, stat.S_IMODE(before.st_mode))


def _load(file: File, key: str) -> Optional[Version]:
    """Returns `None` unless the file is intact, and belongs to this key."""
    try:
        with open(file, "rb") as stored:
            checksum, _, text = stored.read().partition(b"\n")
    except OSError:
        return None
    if checksum != hashlib.sha256(text).hexdigest().encode() or not text.startswith(MAGIC):
        return None

    number, revision, rest = text[len(MAGIC) :].split(b"\n", 2)
    key_line = key.encode() + b"\n"
    if not rest.startswith(key_line):
        return None
    return Version(int(number), int(revision), rest[len(key_line) :])
