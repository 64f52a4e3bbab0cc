"""Settings that follow their changes, and survive an outage.

There is always a value. It comes from the service, or if no server can be reached, from the file
that keeps the last known value, or else it is the default. If the settings are deleted, or `parse`
refuses a new value, the previous value stays. The file is replaced atomically, and has a checksum.

During an outage the value may be old: see `stale`.

The background thread waits for changes. It also renews leases, so it leaves `parse`, the file and
`on_change` to other threads.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import logging
import os
import socket
import stat
import tempfile
import weakref
from typing import Any, Callable, Generic, Optional, Tuple, TypeVar, Union, cast

from .._transport.core import Core, Json, read_payload
from .._transport.dns import LOOKUP_WAIT_MAX, wait_for_any
from .._transport.errors import NotFoundError, TenureError
from .._transport.flows import Do, Flow, HasCore, Pause
from .._transport.retries import PAUSE_MAX, PAUSE_MIN
from .._transport.threads import Notifier, in_thread

log = logging.getLogger("tenure")

T = TypeVar("T")

MAGIC = b"tenure-config 1\n"
POLL_WAIT = 10.0
START_TIMEOUT = 2.0


class Settings(Generic[T]):
    """The current settings of one key. Read `value` each time that you need it."""

    def __init__(
        self,
        core: Core,
        key: str,
        default: T,
        parse: Callable[[str], T],
        file: Union[str, os.PathLike[str], None],
        on_change: Optional[Callable[[T], object]],
    ) -> None:
        self.key = key
        self.value = default
        self.version = 0
        """The version in the service, or 0 for the default."""
        self.stale = True
        """The value may be old: no server can be reached, or the settings were deleted."""
        self._core, self._default, self._parse = core, default, parse
        self._file = file
        self._has_callback = on_change is not None
        self._on_change = functools.partial(_call_on_change, key, on_change)
        self._notify: Callable[[T], None] = self._on_change
        core.followers.add(self)

    def __repr__(self) -> str:
        return f"<Settings {self.key} version={self.version}{' stale' if self.stale else ''}>"

    def follow(self) -> None:
        """Follows the changes in the background of this process."""
        if self._has_callback:
            self._notify = Notifier(self._on_change).notify
        self._core.background.spawn(_follow(weakref.ref(self), self._core))

    def _apply(self, version: int, content: bytes, revision: Optional[int] = None) -> bool:
        """Uses a new content if it can be parsed. Returns whether the value has changed.

        Content from the server has a revision. It is written to the file before it is used, so a
        restarted program never has older settings than before.
        """
        if version == self.version:
            return False
        try:
            value = self._parse(content.decode())
        except Exception as error:
            log.warning(
                "settings %s: version %d cannot be parsed, so version %d stays: %r",
                self.key,
                version,
                self.version,
                error,
            )
            return False
        if revision is not None and self._file is not None:
            try:
                _store(self._file, f"{version}\n{revision}\n{self.key}\n".encode() + content)
            except OSError as error:
                log.warning("settings %s: the file cannot be written: %s", self.key, error)
        self.value, self.version = value, version
        self._notify(value)
        return True


def _call_on_change(key: str, on_change: Optional[Callable[[Any], object]], value: object) -> None:
    if on_change is not None:
        try:
            on_change(value)
        except Exception:
            log.exception("settings %s: on_change has failed", key)


def settings(
    on: HasCore,
    key: str,
    default: T,
    *,
    parse: Optional[Callable[[str], T]] = None,
    file: Union[str, os.PathLike[str], None] = None,
    on_change: Optional[Callable[[T], object]] = None,
) -> Flow[Settings[T]]:
    """Returns settings that follow their changes: `limits.value` is always the current value.

    key: the name under which `tenure config` publishes them.
    default: the value if nothing was published, or if no server can be reached and the file does
    not exist.
    parse: converts the text to the value. By default, the text is JSON, or if `default` is a `str`,
    it is used unchanged.
    file: keeps the last known value, so that the program can start during an outage.
    on_change: called in the background with each new value, in order. If it is slow, it skips to
    the newest value.
    """
    if parse is None:
        parse = cast("Callable[[str], T]", str if isinstance(default, str) else json.loads)
    found = Settings(on._core, key, default, parse, file, on_change)
    yield from wait_for_any(on._core.hosts, LOOKUP_WAIT_MAX)
    try:
        found._apply(*(yield from _read(found, START_TIMEOUT)))
    except TenureError as error:
        version, content = _load(file, key)
        is_kept = version > 0 and found._apply(version, content)
        if not is_kept and not isinstance(error, NotFoundError):
            log.warning(
                "settings %s: no server can be reached, and no valid file exists, so the default is"
                " used: %s",
                key,
                error,
            )
    found.follow()
    return found


def _read(settings: Settings[Any], timeout: Optional[float] = None) -> Flow[Tuple[int, bytes, int]]:
    """Returns the version, content and revision for this machine. Raises `NotFoundError` if the
    settings do not exist."""
    body = {"key": settings.key, "instance": socket.gethostname()}
    try:
        response = yield from settings._core.read("/v1/configs:get", body, timeout)
    except NotFoundError:
        settings.stale = settings.version > 0
        raise
    given = response["version"]
    settings.stale = False
    return int(given["version"]), read_payload(given, "content"), int(given["revision"])


def _refresh(settings: Settings[Any]) -> Flow[None]:
    """Applies the newest version. Only this flow waits for a slow `parse`."""
    version, content, revision = yield from _read(settings)
    if version != settings.version:
        apply = functools.partial(settings._apply, version, content, revision)
        yield Do(lambda: in_thread(apply))


def _follow(reference: weakref.ref[Settings[Any]], core: Core) -> Flow[None]:
    """Waits for changes, as long as the program refers to the settings."""
    cursor, pause = "", PAUSE_MIN
    while True:
        settings = reference()
        if settings is None:
            return
        body: Json = {"kind": "config", "name": settings.key, "resume": cursor}
        body["wait_ms"] = int(POLL_WAIT * 1000)
        try:
            if not cursor:
                # A poll without a cursor returns at once with a resume token, so no later change is
                # missed.
                cursor = (yield from core.read("/v1/watch:poll", body))["resume"]
                with contextlib.suppress(NotFoundError):
                    yield from _refresh(settings)
            del settings
            timeout = POLL_WAIT + core.timeout
            response = yield from core.read(
                "/v1/watch:poll", {**body, "resume": cursor}, timeout, timeout
            )
            settings = reference()
            if response["events"] and settings is not None:
                with contextlib.suppress(NotFoundError):
                    yield from _refresh(settings)
            cursor, pause = response["resume"], PAUSE_MIN
        except TenureError:
            settings, cursor = reference(), ""
            if settings is not None:
                settings.stale = True
            del settings
            yield Pause(pause)
            pause = min(pause * 2, PAUSE_MAX)


def _store(file: Union[str, os.PathLike[str]], fields: bytes) -> None:
    """Replaces the file atomically. The Rust client reads and writes the same format."""
    text = MAGIC + fields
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


def _load(file: Union[str, os.PathLike[str], None], key: str) -> Tuple[int, bytes]:
    """Returns version and content. The version is 0 if no valid file of this key exists."""
    if file is None:
        return 0, b""
    try:
        with open(file, "rb") as stored:
            checksum, _, text = stored.read().partition(b"\n")
    except OSError:
        return 0, b""
    if checksum != hashlib.sha256(text).hexdigest().encode() or not text.startswith(MAGIC):
        return 0, b""
    version, _, stored_key, content = text[len(MAGIC) :].split(b"\n", 3)
    return (int(version), content) if stored_key == key.encode() else (0, b"")
