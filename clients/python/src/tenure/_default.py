"""The functions of the module `tenure`: methods of one client, which is created on first use."""

from __future__ import annotations

import functools
import inspect
import signal
from collections.abc import Callable
from typing import Any, Concatenate, cast

from ._client import Client
from ._jobs import sigterm
from ._once.signatures import BlockingOnce
from ._transport.errors import InvalidError


@functools.cache
def default() -> Client:
    return Client()


class _CurrentDefault(Client):
    """Forwards to the current default client. Decorators use it, because tests replace the default
    client after the decorators were created."""

    def __init__(self) -> None:
        pass

    def __getattr__(self, name: str) -> object:
        return getattr(default(), name)


def _of_default[**P, T](
    method: Callable[Concatenate[Client, P], T], client: Callable[[], Client] = lambda: default()
) -> Callable[P, T]:
    @functools.wraps(method)
    def function(*args: P.args, **kwargs: P.kwargs) -> T:
        return method(client(), *args, **kwargs)

    signature = inspect.signature(method)
    _, *parameters = signature.parameters.values()
    function.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    # Let `multiprocessing` pickle the function, so that it can be passed to a process.
    function.__module__, function.__qualname__ = "tenure", method.__name__
    return function


configure_queue = _of_default(Client.configure_queue)
counter = _of_default(Client.counter)
enqueue = _of_default(Client.enqueue)
enqueue_many = _of_default(Client.enqueue_many)
follow_leader = _of_default(Client.follow_leader)
get = _of_default(Client.get)
get_leader = _of_default(Client.get_leader)
idempotent = _of_default(Client.idempotent, _CurrentDefault)
issuer = _of_default(Client.issuer)
job = _of_default(Client.job)
leader = _of_default(Client.leader)
lock = _of_default(Client.lock)
once = cast(BlockingOnce, _of_default(cast(Any, Client.once)))
pool = _of_default(Client.pool)
put = _of_default(Client.put)
registry = _of_default(Client.registry)
reserve = _of_default(Client.reserve)
run_as_leader = _of_default(Client.run_as_leader)
schedule = _of_default(Client.schedule)
settings = _of_default(Client.settings)
transaction = _of_default(Client.transaction)
update = _of_default(Client.update)
watch = _of_default(Client.watch)
worker = _of_default(Client.worker)


def exit_on_sigterm() -> None:
    """Makes SIGTERM end the program like `sys.exit`: `with` blocks release their locks, and leaders
    step down. By default, Python ends at once, and others wait for the ttl. A worker in the main
    thread finishes its jobs even without this call.

    Call this in the main thread. If you write your own handler, do not use the client in it: the
    client may be in the middle of a call.

    Running asyncio workers get their grace period first, and the program exits when they have
    stopped. A second SIGTERM ends that wait. The exit stops every `run_as_leader`, in any thread.

    A forked child ends at once, unless it calls this itself.
    """
    try:
        signal.signal(signal.SIGTERM, sigterm.handle)
    except ValueError:
        raise InvalidError(
            "only the main thread can call `exit_on_sigterm`: call it before you start this "
            "thread. Under Django's reloader, leave it out, because the reloader handles SIGTERM"
        ) from None
