"""Settings: a follower of one configuration key, which a bad version cannot harm.

The program *refuses* a version if `parse` raises. A running program then keeps its value, logs an
error and is stale. The same happens if the key is deleted.

A starting program has no value to keep, so it takes the last known one from its file. Without that,
a refusal fails the start, like a broken configuration file would. The default is only for a key
without a current version. In an outage, only the file can show that.

The file holds an accepted version, or records that the key had none. It is replaced atomically, and
has a checksum. A file with other content is never replaced.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import logging
import os
import random
import re
import socket
import stat
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from .._transport.clock import now
from .._transport.core import Core, Json, read_payload
from .._transport.errors import (
    InvalidError,
    NotFoundError,
    RefusedError,
    UnavailableError,
    add_hint,
    command_line,
    describe,
    is_missing_namespace,
    is_outage,
)
from .._transport.flows import Do, Flow, Pause
from .._transport.retries import PAUSE_MAX, PAUSE_MIN
from .._transport.threads import in_thread
from .follower import (
    AsyncFollower,
    Follower,
    FollowerBase,
    Read,
    WatchedSubscription,
    discard_awaitable,
)
from .settings_parse import SYNCHRONOUS, Kind, choose_parser

log = logging.getLogger("tenure")

File = str | os.PathLike[str]

MAGIC = b"tenure-config 1\n"
NO_VERSION_MAGIC = b"tenure-no-config 1\n"
# What precedes the key in a file: the checksum, the format, the version and the revision.
HEADER = re.compile(rb"[0-9a-f]{64}\ntenure-(?:no-)?config 1\n[0-9]+\n[0-9]+\n")
# A shorter try at the end of a start would time out, and hide the real reason.
LAST_TRY_MIN = 0.3


class SettingsBase[T](FollowerBase[T]):
    @property
    def key(self) -> str:
        """The name under which `tenure config` publishes the settings."""
        return self._subscription.name

    @property
    def version(self) -> int:
        """The version of `value`, or 0 for the default."""
        return self._subscription.current.version


class Settings[T](SettingsBase[T], Follower[T]):
    """A `Follower` of the settings under one key."""


class AsyncSettings[T](SettingsBase[T], AsyncFollower[T]):
    """`Settings` for asyncio."""


@dataclass(frozen=True)
class Version:
    """A published version. Its number does not identify it: a purge or a restore reuses numbers."""

    number: int
    revision: int
    content: bytes
    is_candidate: bool = field(default=False, compare=False)


# What the file has for a key without a version.
NO_VERSION = Version(0, 0, b"")


@dataclass(frozen=True)
class Refusal:
    """A version that the program cannot use, with the error of `parse`."""

    version: Version
    cause: BaseException


class SettingsSubscription[T](WatchedSubscription[T]):
    kind = "config"
    noun = "setting"

    def __init__(
        self,
        core: Core,
        key: str,
        default: T,
        parse: Callable[[str], T] | None,
        kind: Kind | None,
        file: File | None,
        instance: str | None,
        labels: Mapping[str, str] | None,
    ) -> None:
        super().__init__(core, key, default)
        self._parse = choose_parser(default, parse, kind)
        self._file = file
        self._query: Json = {
            "key": key,
            "instance": instance or socket.gethostname(),
            "labels": [f"{name}={value}" for name, value in (labels or {}).items()],
        }

        self._is_starting = True
        self._in_use: Version | None = None
        """`None` while the program has only its default."""
        self._refusal: Refusal | None = None
        """Set while the server has a version that the program has refused."""

    def first_sync(self) -> Flow[None]:
        try:
            yield from self.sync(functools.partial(self._read_until, now() + self.core.timeout))
        except (RefusedError, UnavailableError) as error:
            self._start_without_server(error)
        self._is_starting = False

    def _read_until(self, deadline: float, path: str, body: Json) -> Flow[Json]:
        """Repeats a read in an outage. By itself, a call ends at once at a rate limit."""
        backoff = PAUSE_MIN
        timeout = None
        while True:
            try:
                return (yield from self.read_at_any_member(path, body, timeout))
            except (RefusedError, UnavailableError) as error:
                # Add jitter, so that programs that start together do not retry together.
                retry_after = error.retry_after if isinstance(error, RefusedError) else 0
                pause = max(backoff, retry_after) * random.uniform(1, 1.5)
                if not is_outage(error) or now() + pause >= deadline:
                    raise

            yield Pause(pause)
            timeout = max(deadline - now(), LAST_TRY_MIN)
            backoff = min(backoff * 2, PAUSE_MAX)

    def _start_without_server(self, error: RefusedError | UnavailableError) -> None:
        """Starts with the state in the file, or raises the error."""
        stored = self._use_last_known()
        has_value = self._in_use is not None

        if is_outage(error) and (has_value or stored == NO_VERSION):
            self.report_failure(error, self._what_is_used())
        elif has_value:
            self.report_failure(error, self._what_is_used(), logging.ERROR)
        else:
            if is_outage(error):
                need = f"{self.label} needs its last known state, which the option `file` stores"
                add_hint(error, f"To start in an outage, {need}")
            raise error

    def refresh(self, read: Read) -> Flow[None]:
        try:
            response = yield from read("/v1/configs:get", self._query)
        except NotFoundError as error:
            if is_missing_namespace(error):
                raise
            yield from self._call_blocking(functools.partial(self._handle_deletion, error))
            return

        version = _version_in(response)
        if version == self._in_use:
            self.problem = self._refusal = None
        elif self._refusal is not None and version == self._refusal.version:
            # A promotion changes the command that withdraws the version.
            self.problem = self._refusal_error(Refusal(version, self._refusal.cause))
        else:
            yield from self._call_blocking(functools.partial(self._apply, version))

    def _call_blocking(self, function: Callable[[], None]) -> Flow[None]:
        """Keeps `parse` and the file from delaying the renewals in the background thread."""
        if self._is_starting:
            function()
        else:
            yield Do(lambda: in_thread(function))

    def _apply(self, version: Version) -> None:
        """Uses a new version, or refuses it. The file is written first, so that a restarted program
        never has older settings than before."""
        try:
            value = self._value_of(version)
        except BaseException as error:
            # In the program's own thread, Ctrl-C and `SystemExit` may come from a signal.
            if self._is_starting and not isinstance(error, Exception):
                raise
            self._update_file(_forget_no_version)
            return self._refuse(Refusal(version, error))

        if not self._update_file(functools.partial(_store, version=version)):
            self._update_file(_forget_no_version)

        self.problem = self._refusal = None
        self._use(version, value)

    def _update_file(self, change: Callable[[File, str], None]) -> bool:
        """Changes the file, if there is one. Warns and returns false if that fails."""
        try:
            if self._file is not None and not self.is_closed:
                change(self._file, self.name)
        except OSError as error:
            log.warning("the last known value of %s cannot be stored: %s", self.label, error)
            return False
        return True

    def _value_of(self, version: Version) -> T:
        value = self._parse(version.content.decode("utf-8-sig"))
        if discard_awaitable(value):
            raise InvalidError(SYNCHRONOUS)
        return value

    def _use(self, version: Version, value: T) -> None:
        self.change(value, version.number)
        self._in_use = version

    def _use_last_known(self) -> Version | None:
        """Takes the value from the file, if the program accepts it. Returns what the file has."""
        if self._file is None:
            return None

        version = _load(self._file, self.name)
        if version is None and os.path.exists(self._file):
            message = "%s is ignored: it is unreadable, damaged, or belongs to other settings"
            log.warning(message, self._file)
        if version is not None and version != NO_VERSION:
            with contextlib.suppress(Exception):
                self._use(version, self._value_of(version))
        return version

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
            self._update_file(_store_no_version)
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


# The file with the last known value. All clients use the same format.


def _store_no_version(file: File, key: str) -> None:
    """Records that the key has no version, unless the file has a value."""
    if _load(file, key) is None:
        _store(file, key, NO_VERSION)


def _forget_no_version(file: File, key: str) -> None:
    """Removes the file if it says that the key has no version."""
    if _load(file, key) == NO_VERSION:
        with contextlib.suppress(FileNotFoundError):
            os.remove(os.path.realpath(file))


def _text(key: str, version: Version) -> bytes:
    magic = NO_VERSION_MAGIC if version == NO_VERSION else MAGIC
    return magic + f"{version.number}\n{version.revision}\n{key}\n".encode() + version.content


def _store(file: File, key: str, version: Version) -> None:
    """Replaces the file atomically."""
    if _is_foreign(file, key):
        raise FileExistsError(
            f"{file} is not overwritten, because it does not hold this setting's last known value. "
            "Name another file, or remove this one"
        )

    text = _text(key, version)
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


def _is_foreign(file: File, key: str) -> bool:
    """Whether the file exists, and is neither empty nor begins with a header for this key."""
    try:
        content = _read(file)
    except FileNotFoundError:
        return False

    header = HEADER.match(content)
    is_own = header is not None and content.startswith(key.encode() + b"\n", header.end())
    return bool(content) and not is_own


def _read(file: File) -> bytes:
    """Refuses a device or a pipe, which might look empty, or never end."""
    if not stat.S_ISREG(os.stat(file).st_mode):
        raise OSError(f"{file} is not a regular file")
    with open(file, "rb") as stored:
        return stored.read()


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


def _load(file: File, key: str) -> Version | None:
    """Returns `None` unless the file is intact, and belongs to this key."""
    try:
        checksum, _, text = _read(file).partition(b"\n")
    except OSError:
        return None
    if checksum != hashlib.sha256(text).hexdigest().encode():
        return None
    if not text.startswith(MAGIC):
        return NO_VERSION if text == _text(key, NO_VERSION) else None

    number, revision, rest = text[len(MAGIC) :].split(b"\n", 2)
    key_line = key.encode() + b"\n"
    if not rest.startswith(key_line):
        return None
    return Version(int(number), int(revision), rest[len(key_line) :])
