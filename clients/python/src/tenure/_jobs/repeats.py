"""Which changes a handler would make again if a wait restarted it.

A change counts as repeating unless it is listed here, so a call that this client does not know is
refused before a wait. `tests/clients/conformance/repeats.json` has the list for all clients.
"""

from __future__ import annotations

from typing import NamedTuple

from .._transport.core import Json

# The calls whose repeat leaves everything as it is, by the first half of their path.
_HARMLESS = {
    "access": ("login", "logout"),
    "crashes": ("report", "dismiss"),
    "idempotency": ("heartbeat", "complete", "fail", "cancel-wait"),
    "jobs": ("wait", "patch", "retire", "send", "step-outcome"),
    "kv": ("put", "delete", "range"),
    "locks": ("acquire", "acquire-many", "release", "publish", "cancel-wait", "resize"),
    "pools": ("create", "resize", "configure"),
    "queues": (
        "receive",
        "ack",
        "nack",
        "release",
        "heartbeat",
        "cancel-wait",
        "cancel",
        "configure",
    ),
    "reservations": ("cancel", "extend", "cancel-wait"),
    "schedules": ("put", "pause", "resume", "delete"),
    "services": ("register", "deregister", "heartbeat", "drain", "guard"),
    "sessions": ("create", "renew", "end"),
}

# The operations of a transaction whose names do not follow from those of their calls.
_OPERATIONS = {
    "put": "kv:put",
    "delete": "kv:delete",
    "range": "kv:range",
    "reserve": "reservations:reserve",
    "record": "idempotency:once",
}
_RESOURCES = {"job": "queues", "idempotency": "idempotency"}


class Repeat(NamedTuple):
    description: str
    has_key: bool = False
    """A key prevents the repeat, but only until it expires."""


def call_of(operation: str) -> str:
    """The call that does the same as an operation of a transaction, such as `counters:add`."""
    if operation in _OPERATIONS:
        return _OPERATIONS[operation]

    kind, _, verb = operation.partition("_")
    return f"{_RESOURCES.get(kind, kind + 's')}:{verb}" if verb else f"txn:{operation}"


def find_repeat(call: str, body: Json) -> Repeat | None:
    """`call` is the path after `/v1/`. Ask about a transaction's operations one by one."""
    resource, _, verb = call.partition(":")
    if verb in _HARMLESS.get(resource, ()):
        return None

    if call in ("idempotency:begin", "idempotency:once"):
        is_step = "job_id" in body
        return None if is_step else Repeat("`once`", has_key=True)

    if call == "queues:enqueue":
        if any(job.get("key") for job in body.get("jobs", ())):
            return Repeat("`enqueue` with a key", has_key=True)
        return Repeat(f"an enqueue to `{body.get('queue')}`")

    if call == "reservations:reserve":
        if body.get("key"):
            method = "take" if body.get("confirm") else "reserve"
            return Repeat(f"`{method}` with a key", has_key=True)
        # A hold counts when it is confirmed.
        return find_repeat("reservations:confirm", body) if body.get("confirm") else None

    if call == "reservations:confirm":
        return Repeat(f"a reservation of `{body.get('pool')}`")
    if resource in ("counters", "sequences", "pools"):
        return Repeat(f"a change of the {resource.removesuffix('s')} `{body.get('name')}`")

    name = body.get("name") or body.get("key")
    return Repeat(f"the call `{call}` for `{name}`" if name else f"the call `{call}`")
