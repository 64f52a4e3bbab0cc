"""Service discovery: instances register their addresses, and callers find the healthy ones.

A registration has heartbeats instead of a session, so no outage ends it for good. If the service
has forgotten it, the background thread registers it again. Only a newer registration of the same
instance takes it over.
"""

from __future__ import annotations

import contextlib
import logging
import os
import socket
from dataclasses import dataclass, fields
from typing import Dict, Generic, List, Mapping, Optional, Sequence, Type, TypeVar

from .._leases.session import TTL
from .._transport.core import Core, Json, milliseconds
from .._transport.errors import (
    FencedError,
    InvalidError,
    NotFoundError,
    TenureError,
    UnavailableError,
    UnknownError,
)
from .._transport.flows import Flow, HasCore, Pause, Redirectable, awaiting, blocking
from .._transport.retries import PAUSE_MAX

log = logging.getLogger("tenure")

_DRAIN, _DEREGISTER = "/v1/services:drain", "/v1/services:deregister"


@dataclass(frozen=True)
class ServiceInstance:
    """An instance of a service, as it was registered."""

    instance: str
    address: str
    port: int
    tags: List[str]
    meta: Dict[str, str]
    weight: int
    health: str
    """`passing` or `warning`, or `critical` if the service's guard keeps the instance."""


class RegistrationBase(HasCore):
    def __init__(self, core: Core, body: Json) -> None:
        self._core, self._body, self._pid = core, body, os.getpid()
        self.service: str = body["service"]
        self.instance: str = body["instance"]
        self._token = 0
        self._is_drained = self._has_ended = False

    def _name(self) -> Json:
        return {"service": self.service, "instance": self.instance, "token": self._token}

    def _register(self) -> Flow[None]:
        response = yield from self._core.change("/v1/services:register", self._body)
        self._token = int(response["token"])
        if self._has_ended or self._is_drained:
            # The program's own call came in between, with the old token.
            self._core.deliver_later(_DEREGISTER if self._has_ended else _DRAIN, self._name())

    def _keep(self, ttl: float) -> Flow[None]:
        label, is_missing, is_failing = f"`{self.instance}` of `{self.service}`", False, False
        while True:
            yield Pause(min(ttl / 6, PAUSE_MAX) if is_missing or is_failing else ttl / 3)
            if self._has_ended or (is_missing and self._is_drained):
                return
            try:
                if is_missing:
                    # After a lost response, a heartbeat would mistake our new token for a rival's.
                    yield from self._register()
                else:
                    yield from self._core.read("/v1/services:heartbeat", self._name(), ttl / 3)
                is_missing = is_failing = False
            except (NotFoundError, FencedError) as error:
                # A smaller token is an earlier registration, which a restore has brought back.
                if error.number("token") > self._token:
                    log.warning("%s was replaced by a newer registration", label)
                    return
                is_missing = True
            except TenureError as error:
                if not is_failing:
                    log.warning("%s cannot be renewed, and keeps trying: %s", label, error)
                is_failing = True


def drain(registration: RegistrationBase) -> Flow[None]:
    """Hides the instance from `find`, so that it can finish its requests. If no server responds,
    this raises, and retries continue in the background."""
    registration._is_drained = True
    with contextlib.suppress(NotFoundError, FencedError):
        yield from registration._core.deliver(_DRAIN, registration._name())


def deregister(registration: RegistrationBase) -> Flow[None]:
    """Removes the instance, unless a newer registration has replaced it. If no server responds,
    this raises, and retries continue in the background."""
    registration._has_ended = True
    with contextlib.suppress(FencedError):
        yield from registration._core.deliver(_DEREGISTER, registration._name())


def leave(registration: RegistrationBase) -> Flow[None]:
    """Ends a `with` block. A forked child that exits leaves its parent registered."""
    if registration._pid == os.getpid():
        with contextlib.suppress(UnavailableError, UnknownError):
            yield from deregister(registration)


class Registration(RegistrationBase):
    """A registered instance. Leaving its `with` block deregisters it."""

    drain = blocking(drain)
    deregister = blocking(deregister)

    def __enter__(self) -> Registration:
        return self

    def __exit__(self, *error: object) -> None:
        self._core.run(leave(self))


class AsyncRegistration(RegistrationBase):
    """A registered instance. Leaving its `async with` block deregisters it."""

    drain = awaiting(drain)
    deregister = awaiting(deregister)

    async def __aenter__(self) -> AsyncRegistration:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._core.run_async(leave(self))


R = TypeVar("R", bound=RegistrationBase)


class RegistryBase(Redirectable, Generic[R]):
    _registration: Type[R]

    def __init__(self, core: Core) -> None:
        self._core = core


def register(
    registry: RegistryBase[R],
    service: str,
    address: str,
    port: int = 0,
    *,
    instance: Optional[str] = None,
    tags: Sequence[str] = (),
    meta: Optional[Mapping[str, str]] = None,
    weight: int = 1,
    ttl: float = TTL,
) -> Flow[R]:
    """Registers an instance of `service`, and keeps it registered until `deregister()` or until the
    client is closed. Raises `HeldError` if another machine uses the same instance id.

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
    }
    registration = registry._registration(registry._core, body)
    yield from registration._register()
    registration._core.background.spawn(registration._keep(ttl))
    return registration


def find(on: HasCore, service: str, tags: Sequence[str] = ()) -> Flow[List[ServiceInstance]]:
    """Returns the usable instances of `service` that have all of the `tags`, sorted by id. An
    instance may have died since its last heartbeat, so be ready to try another one."""
    body = {"service": service, "tags": _tags(tags)}
    response = yield from on._core.read("/v1/services:get", body)
    return [_instance({**one, "health": one["health"].lower()}) for one in response["instances"]]


def _instance(found: Json) -> ServiceInstance:
    return ServiceInstance(*(found[field.name] for field in fields(ServiceInstance)))


def _tags(tags: Sequence[str]) -> List[str]:
    if isinstance(tags, str):
        raise InvalidError(f"tags is a string: use a list, such as [{tags!r}]")
    return list(tags)


class Registry(RegistryBase[Registration]):
    """The instances of all services."""

    _registration = Registration
    register = blocking(register)
    find = blocking(find)


class AsyncRegistry(RegistryBase[AsyncRegistration]):
    """A `Registry` for asyncio."""

    _registration = AsyncRegistration
    register = awaiting(register)
    find = awaiting(find)
