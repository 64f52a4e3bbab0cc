"""Service discovery: instances register their addresses, and callers find the healthy ones.

A registration has heartbeats instead of a session, so no outage ends it for good. If the service
has forgotten it, the background thread registers it again. If a newer registration of the same
instance replaces it, it *stands by*: it keeps sending heartbeats with its old token, and registers
again once they show that the other one has ended. But if this process has made the newer one, the
earlier one ends.

A caller either asks for the instances with `find`, or follows them: see `follower.py`. A
follower's waits get only the changes, so their cost does not depend on the size of the list.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import random
import secrets
import socket
import weakref
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, fields
from typing import (
    Literal,
)

from .._leases.session import TTL
from .._transport.clock import Duration, now
from .._transport.core import Core, Json
from .._transport.durations import milliseconds, seconds_of
from .._transport.errors import (
    FencedError,
    HeldError,
    InvalidError,
    NotFoundError,
    UnavailableError,
    UnknownError,
    command_line,
    is_missing_namespace,
    is_outage,
    is_temporary,
)
from .._transport.flows import Flow, HasCore, Pause, Redirectable, awaiting, blocking
from .._transport.retries import PAUSE_MAX
from . import follower
from .follower import AsyncFollower, Callback, Follower, Read, Subscription

log = logging.getLogger("tenure")

# A try of a heartbeat gets a sixth of the ttl, within these limits.
HEARTBEAT_TRY_MIN = 0.5
HEARTBEAT_TRY_MAX = 2.0
# The longest pause between the heartbeats of a registration that stands by.
STANDBY_POLL = 1.0
REASON_BYTES_MAX = 512
# The least time from a follower's call that has brought changes to its next call.
BURST_TIME = 0.25
# After this time without a response, instances may have missed their heartbeats too.
LONG_OUTAGE = 4.0
# For how long after such an outage a follower keeps the instances that are missing.
RETURN_GRACE = 5.0

_DEREGISTER = "/v1/services:deregister"
_GET = "/v1/services:get"


@dataclass(frozen=True)
class ServiceInstance:
    """An instance of a service, as it was registered."""

    instance: str
    address: str
    port: int
    tags: list[str]
    meta: dict[str, str]
    weight: int
    health: str
    """`passing` or `warning`, or `critical` if the service's guard keeps the instance."""
    reason: str = ""
    """The reason for its health, if it has one."""

    @property
    def authority(self) -> str:
        """`host:port` for a URL, with brackets around an IPv6 address. Without a port, only the
        address."""
        if not self.port:
            return self.address

        is_bare_ipv6 = ":" in self.address and not self.address.startswith("[")
        return f"[{self.address}]:{self.port}" if is_bare_ipv6 else f"{self.address}:{self.port}"


def pick(instances: Iterable[ServiceInstance]) -> ServiceInstance | None:
    """Returns a random one of `instances`, by weight, or `None` if none has a weight above 0."""
    usable = [one for one in instances if one.weight > 0]
    if not usable:
        return None
    return random.choices(usable, [one.weight for one in usable])[0]


class RegistrationBase(HasCore):
    def __init__(self, core: Core, body: Json, ttl: float) -> None:
        self.service: str = body["service"]
        self.instance: str = body["instance"]
        self._core = core
        self._body = body
        self._ttl = ttl
        self._pid = os.getpid()
        self._label = f"instance `{self.instance}` of service `{self.service}`"
        self._one_try = max(min(ttl / 6, HEARTBEAT_TRY_MAX), HEARTBEAT_TRY_MIN)

        self._token = 0
        self._revision = 0
        self._health = {"health": "PASSING", "reason": ""}
        self._is_due = False
        """`set_health` has left its report to the next heartbeat, which must not wait its turn."""
        self._is_missing = False
        """The instance must register again. Its token may be outdated until then."""
        self._is_standing_by = False
        self._is_drained = False
        self._has_ended = False
        self._is_superseded = False
        """This process has registered the instance again."""

    def _name(self) -> Json:
        return {"service": self.service, "instance": self.instance, "token": self._token}

    def _deregistration(self) -> Json:
        # A successor at the same address has the same token, but another `owner_id`.
        return {**self._name(), "owner_id": self._body["owner_id"]}

    def _register(self, one_try: float | None = None) -> Flow[None]:
        path = "/v1/services:register"
        response = yield from self._core.change(path, self._body, one_try=one_try)
        self._token = int(response["token"])
        self._revision = int(response["header"]["revision"])
        self._is_missing = False
        self._report_drain(response["health"])

        if self._has_ended:
            # The program's own call came in between, with the old token.
            self._core.deliver_later(_DEREGISTER, self._deregistration())

    def _supersede_earlier(self) -> None:
        """Ends this process's earlier registration of the instance, which would else stand by. Two
        responses may arrive in any order, so the revisions decide which one is earlier."""
        core = self._core
        key = (self._pid, core.cluster, core.namespace_name, self.service, self.instance)
        other = _own_registrations.setdefault(key, self)
        if other is self or other._has_ended:
            _own_registrations[key] = self
            return

        earlier, _own_registrations[key] = sorted((other, self), key=lambda one: one._revision)
        earlier._is_superseded = earlier._has_ended = True

    def _heartbeat(self) -> Flow[None]:
        """Reports the health, and tries each member once. Raises `FencedError` only if a newer
        registration has replaced this one."""
        timeout = self._one_try * (len(self._core.members) + 1)
        sent = None

        # If the health has changed meanwhile, this report may have overtaken the newer one.
        while sent is not self._health and not (self._is_missing or self._has_ended):
            sent = self._health
            token = self._token
            body = {**self._name(), **sent, "owner_id": self._body["owner_id"]}
            try:
                response = yield from self._core.read(
                    "/v1/services:heartbeat", body, timeout, self._one_try, retry=False
                )
            except (NotFoundError, FencedError) as error:
                if self._is_missing or token != self._token:
                    return  # The background thread has noticed first, and reports the health.

                # A smaller token is an earlier registration, which a restore has brought back.
                if error.number("token") > token or is_missing_namespace(error):
                    raise
                self._is_missing = True
            else:
                self._report_drain(response["health"])

    def _report_drain(self, health: str) -> None:
        # A critical instance may or may not be drained.
        is_drained = health == "DRAINING"
        if health == "CRITICAL" or is_drained == self._is_drained:
            return

        self._is_drained = is_drained
        if is_drained:
            names = (self.service, self.instance)
            undo = command_line(self._core.namespace, "service drain", *names, undo=True)
            message = "%s is drained, so it gets no callers. Undo that with `%s`"
            log.warning(message, self._label, undo)
        else:
            log.warning("%s gets callers again", self._label)

    def _keep(self) -> Flow[None]:
        """Renews the registration until it has ended."""
        interval = self._ttl / 3
        failing_since: float | None = None
        has_warned = False

        while True:
            pause = min(interval, STANDBY_POLL) if self._is_standing_by else interval
            yield from self._pause(pause if failing_since is None else 0)
            if self._has_ended:
                return

            try:
                yield from self._renew()
            except FencedError, HeldError:
                self._stand_by()
                failing_since = None
                has_warned = False
            except Exception as error:
                if self._is_standing_by and is_outage(error):
                    continue

                # A member's restart or an election is not worth a warning.
                failing_since = failing_since or now()
                has_lasted = now() - failing_since >= min(interval, self._core.timeout)
                if not has_warned and (has_lasted or not is_outage(error)):
                    log.warning("%s cannot be renewed, and keeps trying: %s", self._label, error)
                    has_warned = True
            else:
                if self._has_ended:
                    return

                if self._is_standing_by:
                    log.warning("%s is registered again", self._label)
                elif has_warned:
                    log.warning("%s can be renewed again", self._label)
                self._is_standing_by = False
                failing_since = None
                has_warned = False

    def _stand_by(self) -> None:
        if not (self._is_standing_by or self._has_ended):
            message = "%s was replaced by a newer registration, and returns if that process ends"
            log.warning(message, self._label)
        self._is_standing_by = True

    def _pause(self, seconds: float) -> Flow[None]:
        """Waits for one short step, and for the rest of `seconds` unless something is urgent."""
        step = min(self._ttl / 6, PAUSE_MAX)
        end = now() + max(seconds, step)

        while (left := end - now()) > 0:
            yield Pause(min(left, step))
            if self._is_due or self._is_missing or self._has_ended:
                break
        self._is_due = False

    def _renew(self) -> Flow[None]:
        yield from self._heartbeat()

        if not self._is_missing or self._has_ended:
            return

        try:
            yield from self._register(self._one_try)
        except Exception as error:
            # If there is a rival, a blind retry could displace it, so a heartbeat must ask first.
            # Otherwise none is sent: after a lost response, it would take our new token for a
            # rival's.
            if self._is_standing_by or isinstance(error, HeldError):
                self._is_missing = False
            raise
        yield from self._heartbeat()


# The newest registration, by process id, cluster, namespace, service and instance.
_own_registrations: weakref.WeakValueDictionary[tuple[object, ...], RegistrationBase]
_own_registrations = weakref.WeakValueDictionary()


def set_health(
    registration: RegistrationBase,
    health: Literal["passing", "warning", "critical"],
    reason: str = "",
) -> Flow[None]:
    """Reports the `health` of the instance, now and with all later heartbeats. Callers do not get
    a critical instance. An outage does not make this raise, because those heartbeats deliver the
    report. After `deregister`, it has no effect. While another process has replaced this
    registration, it raises `FencedError`, and the health applies if this one returns. After this
    process has registered the instance again, it raises `InvalidError`.

    reason: for callers and operators. It is cut to 512 bytes.
    """
    if health not in ("passing", "warning", "critical"):
        raise InvalidError(f"health is {health!r}: use 'passing', 'warning' or 'critical'")
    if registration._pid != os.getpid():
        raise InvalidError(
            "only the process that has registered can set the health, because its heartbeats "
            "would overwrite the report of a forked child"
        )
    if registration._is_superseded:
        raise InvalidError(
            f"this process has registered {registration._label} again: use the newer registration"
        )

    cut = str(reason).encode(errors="replace")[:REASON_BYTES_MAX].decode(errors="ignore")
    registration._health = {"health": health.upper(), "reason": cut}

    try:
        yield from registration._heartbeat()
    except BaseException as error:
        registration._is_due = True
        if not is_temporary(error):
            raise


def deregister(registration: RegistrationBase) -> Flow[None]:
    """Removes the instance, unless a newer registration has replaced it. If no server responds,
    this raises, and retries continue in the background.

    For a clean shutdown, call this first. Then keep serving for a few seconds, until all callers
    have the new list, and finish the open requests.
    """
    if registration._is_superseded:
        return

    registration._has_ended = True
    with contextlib.suppress(FencedError):
        yield from registration._core.deliver(_DEREGISTER, registration._deregistration())


def leave(registration: RegistrationBase) -> Flow[None]:
    """Ends a `with` block. A forked child that exits leaves its parent registered."""
    if registration._pid == os.getpid():
        with contextlib.suppress(UnavailableError, UnknownError):
            yield from deregister(registration)


class Registration(RegistrationBase):
    """A registered instance. Leaving its `with` block deregisters it."""

    set_health = blocking(set_health)
    deregister = blocking(deregister)

    def __enter__(self) -> Registration:
        return self

    def __exit__(self, *error: object) -> None:
        self._core.run(leave(self))


class AsyncRegistration(RegistrationBase):
    """A registered instance. Leaving its `async with` block deregisters it."""

    set_health = awaiting(set_health)
    deregister = awaiting(deregister)

    async def __aenter__(self) -> AsyncRegistration:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._core.run_async(leave(self))


class RegistryBase[R: RegistrationBase](Redirectable):
    _registration: type[R]

    def __init__(self, core: Core) -> None:
        self._core = core


def register[R: RegistrationBase](
    registry: RegistryBase[R],
    service: str,
    address: str,
    port: int = 0,
    *,
    instance: str | None = None,
    tags: Sequence[str] = (),
    meta: Mapping[str, str] | None = None,
    weight: int = 1,
    ttl: Duration = TTL,
) -> Flow[R]:
    """Registers an instance of `service`, and keeps it registered until `deregister()` or until the
    client is closed. Raises `HeldError` if another machine uses the same instance id.

    Registering an instance again, for example with another weight, ends this process's earlier
    registration of it. That one's `deregister` then does nothing.

    If another process registers the instance with other details, the client warns and stands by.
    It registers again when that process has deregistered, or has missed its ttl.

    address, port: where callers connect.
    instance: its id within the service. The default is `ADDRESS:PORT`.
    tags: up to 64 labels, by which `find` can filter.
    meta: up to 64 further details for callers, such as a version.
    weight: its share of the callers, relative to the other instances: 0 to 65,535.
    ttl: for how many seconds `find` still returns it if this process dies: 1 s to a day.
    """
    body = {
        "service": service,
        "instance": instance or f"{address}:{port}",
        "address": address,
        "port": port,
        "tags": _tags(tags),
        "meta": dict(meta or {}),
        "weight": weight,
        "check": {"ttl_ms": milliseconds(ttl, "ttl")},
        "host": socket.gethostname(),
        "owner_id": secrets.token_hex(16),
    }

    registration = registry._registration(registry._core, body, seconds_of(ttl, "ttl"))
    yield from registration._register()
    registration._supersede_earlier()
    registration._core.background.spawn(registration._keep())
    return registration


def find(on: HasCore, service: str, tags: Sequence[str] = ()) -> Flow[list[ServiceInstance]]:
    """Returns the usable instances of `service` that have all of the `tags`, sorted by id. An
    instance may have died since its last heartbeat, so be ready to try another one."""
    body = {"service": service, "tags": _tags(tags)}
    return _instances_in((yield from on._core.read(_GET, body)))


class ServiceSubscription(Subscription[list[ServiceInstance]]):
    """After an outage, the server may lack instances that have missed their heartbeats, and are
    about to return. So the instances from before the outage are kept for a few seconds."""

    noun = "service"

    def __init__(self, core: Core, service: str, tags: Sequence[str]) -> None:
        super().__init__(core, service, [])
        self._query = {"service": service, "tags": _tags(tags)}
        self._revision = 0
        self._last_response = now()
        self._next_call = 0.0

        self._listed: dict[str, ServiceInstance] = {}
        """The server's list, by id."""
        self._kept: dict[str, tuple[ServiceInstance, float]] = {}
        """The list from before an outage, with the time until which each instance is kept."""

    def read_whole(self, read: Read) -> Flow[None]:
        response = yield from read(_GET, self._query)

        # A missing instance gets no more time, or waits that keep failing would keep it for ever.
        if now() - self._last_response >= LONG_OUTAGE or not response["instances"]:
            end = now() + RETURN_GRACE
            self._kept.update((id, (instance, end)) for id, instance in self._listed.items())
        self._apply(response)

    def await_changes(self, read: Read) -> Flow[None]:
        if (pause := self._next_call - now()) > 0:
            yield Pause(pause)

        began = now()
        wait = min([follower.POLL_WAIT, *(end - began for _, end in self._kept.values())])
        wait_ms = max(math.ceil(wait * 1000), 1)
        position = {"only_changes": True, "after": self._revision, "wait_ms": wait_ms}
        response = yield from read(_GET, {**self._query, **position})

        if _has_changes(response):
            self._next_call = began + BURST_TIME
        self._apply(response)

    def _apply(self, response: Json) -> None:
        self._update_list(response)
        self._revision = int(response["header"]["revision"])
        self._last_response = now()
        if not (_has_changes(response) or self._kept):
            return

        self._kept = {
            id: (self._listed.get(id, instance), end)
            for id, (instance, end) in self._kept.items()
            if end > self._last_response
        }
        by_id = {id: instance for id, (instance, _) in self._kept.items()} | self._listed
        instances = [by_id[id] for id in sorted(by_id)]
        if instances != self.current.value:
            self.change(instances)

    def _update_list(self, response: Json) -> None:
        received = {one.instance: one for one in _instances_in(response)}
        if not response.get("partial"):
            self._listed = received
            return

        for id in response["removed"]:
            self._listed.pop(id, None)
        self._listed.update(received)


def _has_changes(response: Json) -> bool:
    return not response.get("partial") or bool(response["instances"] or response["removed"])


def _instances_in(response: Json) -> list[ServiceInstance]:
    return [_instance({**one, "health": one["health"].lower()}) for one in response["instances"]]


def _instance(found: Json) -> ServiceInstance:
    return ServiceInstance(*(found[field.name] for field in fields(ServiceInstance)))


def _tags(tags: Sequence[str]) -> list[str]:
    if isinstance(tags, str):
        raise InvalidError(f"tags is a string: use a list, such as [{tags!r}]")
    return list(tags)


class Registry(RegistryBase[Registration]):
    """The instances of all services."""

    _registration = Registration
    register = blocking(register)
    find = blocking(find)

    def follow(
        self,
        service: str,
        tags: Sequence[str] = (),
        *,
        on_change: Callback[list[ServiceInstance]] | None = None,
    ) -> Follower[list[ServiceInstance]]:
        """Follows what `find` returns for `service` and `tags`, so that a lookup needs no call:

            pricing = client.registry().follow("pricing")
            instance = tenure.pick(pricing.value)

        This raises if the first read fails. During a later outage, the last list stays. For 5 s
        after a longer one, missing instances stay in the list too, because they need time to
        return. Additions and changes apply at once.

        on_change: as in `Client.settings`.
        """
        flow = ServiceSubscription(self._core, service, tags).start(Follower, on_change)
        return self._core.run(flow, "follow")


class AsyncRegistry(RegistryBase[AsyncRegistration]):
    """A `Registry` for asyncio."""

    _registration = AsyncRegistration
    register = awaiting(register)
    find = awaiting(find)

    async def follow(
        self,
        service: str,
        tags: Sequence[str] = (),
        *,
        on_change: Callback[list[ServiceInstance]] | None = None,
    ) -> AsyncFollower[list[ServiceInstance]]:
        """Follows the instances of a service. See `Registry.follow`."""
        flow = ServiceSubscription(self._core, service, tags).start(AsyncFollower, on_change)
        return await self._core.run_async(flow, "follow")
