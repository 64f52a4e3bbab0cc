"""Requests that run once, however often they are sent.

Each key of a caller at a route has an idempotency record. The first request with a key runs, and
its response is stored. Later requests with the key get the same bytes. Requests without a key are
refused, so they never share a response.

This module has the decorator, which decides whether the handler runs. It does not store the
response, because the application may commit much later: see `exchange.py`.

If the process dies while a request runs, or if the request fails with 5xx, it is unknown whether
its work was done. The next request is refused with 409, unless `on_unknown` is `retry` or
`settle` decides.
"""

from __future__ import annotations

import annotationlib
import asyncio
import base64
import contextlib
import functools
import inspect
import logging
import math
import os
import re
import secrets
import sys
import typing
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, cast

from .._once.foreign_errors import releases_key
from .._once.keys import is_made_by_mistake
from .._once.settle import Settler, UnknownAttempt, policy_fields
from .._once.work import Attempt, begin, begin_or_settle, undo
from .._transport.clock import Duration, now
from .._transport.core import Core, Json
from .._transport.durations import milliseconds, retention_ms, seconds_of
from .._transport.errors import (
    ConflictError,
    InFlightError,
    InvalidError,
    NotFoundError,
    TenureError,
    UnavailableError,
)
from .._transport.flows import Do, Flow, HasCore, Pause
from .._transport.retries import PAUSE_MAX, PAUSE_MIN
from .._transport.threads import is_in_greenlet
from .exchange import EXCHANGE, OUTCOME, Exchange, current_exchange, settled_response
from .frameworks import Adapter, Django, Starlette, adapter_for, install
from .middleware import KEY_HEADERS, SAFE, AsgiExchange, BodyCopy, Incomplete
from .owners import OPERATIONS, RANDOM_KEYS_ADVICE, Claim, is_random, owner_of, random_keys_pattern
from .request_identity import (
    ALGORITHM,
    GUESTS,
    Field,
    check_guest_key,
    event_address,
    fingerprint,
    is_placeholder,
    key_in,
    key_in_json,
    scope,
)
from .responses import Response, problem, refusal, replay
from .routes import check_handler

log = logging.getLogger("tenure")

# A request body, or the fields of a form that was already parsed.
Content = bytes | list[Field]

# How long a retry waits by default, unless it would occupy a scarce thread or process.
WAIT = 10.0
RETENTION = 24 * 3600.0
KEY_RETENTION = 7 * RETENTION
# The methods that need a key. All other methods are safe to repeat without one.
UNSAFE = ("POST", "PATCH")
# The parameters in which FastAPI passes the request, and the result of the caller's dependency.
REQUEST = "tenure_request"
CALLER = "tenure_caller"
KEY_MISSING = (
    "this request needs an idempotency key{where}: a new random one, and the same for each retry"
)
IGNORE_KEY_ADVICE = "On the server, a route such as a login needs `ignore_key`"
SERVICE_MISSING = (
    'service is missing: pass `service="NAME"`, or set TENURE_SERVICE. If this service has run '
    "before, use the name under which its keys are stored, which is the first word of their scope "
    "in `tenure once list` (its host name, or the program's name). Otherwise, choose a name that "
    "never changes"
)
BLOCKS_LOOP = (
    "a plain function with @idempotent was called on the event loop, and would block it forever: "
    "declare it with `async def`, or put @idempotent directly below the route"
)
# How many retries may use an explicit `wait` under WSGI, where the number of threads is unknown.
WSGI_WAITERS_MAX = 4

# The retries that occupy a thread while they wait, oldest first.
_waiters: list[Call] = []


@dataclass
class Rule:
    """The decorator that `idempotent` returns."""

    client: HasCore
    caller: Any
    key: str | Callable[[Any], object] | None
    service: str | Callable[[Any], object] | None
    ttl: Duration
    wait: Duration | None
    retention: Duration
    key_retention: Duration
    max_body: int
    on_unknown: str | None
    retry_for: Duration | None
    settle: Any
    profile: str | None
    random_keys: str | re.Pattern[str] | None
    ignore_key: bool | Callable[[Any], object]

    def __post_init__(self) -> None:
        """Checks the options, fills in their defaults, and prepares the frameworks."""
        if self.profile not in (None, "webhook"):
            raise InvalidError(f"profile is `{self.profile}`: use webhook, or leave it out")
        self.is_webhook = self.profile == "webhook"
        if self.caller is None:
            if not self.is_webhook:
                raise InvalidError("caller is missing: pass a function that returns the user's id")
            self.caller = lambda request: "webhook"

        if self.on_unknown is None:
            self.on_unknown = "retry" if self.is_webhook else "ask"
        if self.is_webhook and self.on_unknown != "retry":
            raise InvalidError(
                f"on_unknown is `{self.on_unknown}`, but webhooks always retry: leave it out"
            )
        if self.on_unknown not in ("ask", "retry"):
            raise InvalidError(f"on_unknown is `{self.on_unknown}`: use ask or retry")

        if not self.max_body > 0:
            raise InvalidError(f"max_body is {self.max_body} bytes: it must be greater than 0")
        self.wait_seconds = None if self.wait is None else seconds_of(self.wait, "wait")
        retention = seconds_of(self.retention, "retention")
        if retention < 60:
            raise InvalidError(f"retention is {retention:g} s: it must be at least 60")
        key_retention = max(seconds_of(self.key_retention, "key_retention"), retention)
        self.options = {
            "attempt_ttl_ms": milliseconds(self.ttl, "ttl"),
            "retention_ms": retention_ms(retention, "retention"),
            "key_retention_ms": retention_ms(key_retention, "key_retention"),
            **policy_fields(self.on_unknown, self.retry_for, self.settle),
        }
        if self.is_webhook:
            self.options["webhook"] = True

        self.service = self.service or _service_from_environment()
        if not self.service:
            raise InvalidError(SERVICE_MISSING)
        if not (isinstance(self.service, str) or callable(self.service)):
            kind = type(self.service).__name__
            raise InvalidError(f"service is a {kind}: pass a name, or a function of the request")

        self.random_pattern = random_keys_pattern(self.random_keys)
        if not (isinstance(self.ignore_key, bool) or callable(self.ignore_key)):
            kind = type(self.ignore_key).__name__
            raise InvalidError(f"ignore_key is a {kind}: pass True, or a function of the request")

        self._has_warned_of_guests = False
        # These are patterns and not paths, so the application limits their number.
        self._warned_routes: set[str] = set()

        BodyCopy.limit = max(BodyCopy.limit, self.max_body)
        BodyCopy.has_custom_keys |= self.key is not None
        install()

    def __call__[F: Callable[..., Any]](self, handler: F) -> F:
        install()  # The framework may have been imported after this decorator was created.
        check_handler(handler)

        def serve(*args: Any, **options: Any) -> Any:
            call = Call(self, handler, args, options)
            if call.is_awaited():
                return call.core.run_async(call.serve(is_async=True))
            return call.core.run(call.serve(is_async=False))

        async def serve_async(*args: Any, **options: Any) -> Any:
            call = Call(self, handler, args, options)
            return await call.core.run_async(call.serve(is_async=True))

        served: Any = functools.update_wrapper(
            serve_async if inspect.iscoroutinefunction(handler) else serve, handler
        )
        served.__signature__ = self._signature(handler)
        return cast(F, served)

    def warn_of_guest_key(self) -> None:
        if self._has_warned_of_guests:
            return
        self._has_warned_of_guests = True

        message = "a guest's key is not a random UUID, so its retry will get no replay. %s"
        log.warning(message, RANDOM_KEYS_ADVICE)

    def warn_of_replayed_status(self, route: str, status: int) -> None:
        """A 3xx or 4xx may only mean that a login or a form has expired."""
        if not 300 <= status < 500 or route in self._warned_routes:
            return
        self._warned_routes.add(route)

        message = (
            "a stored %d is replayed on the route `%s`. If such a response means that nothing was "
            "done, set its header `Idempotency-Outcome: retryable`, which frees the key"
        )
        log.warning(message, status, route)

    def _signature(self, handler: Callable[..., Any]) -> inspect.Signature:
        """The handler's signature, with the parameters that make FastAPI pass what we need."""
        # Annotations may use names that are imported only for type checkers.
        signature = inspect.signature(handler, annotation_format=annotationlib.Format.FORWARDREF)
        try:
            # Resolve annotations here, because a framework may look up their names in the wrong
            # module.
            hints = typing.get_type_hints(handler, include_extras=True)
        except NameError, TypeError:
            hints = {}
        parameters = [
            one.replace(annotation=hints.get(name, one.annotation))
            for name, one in signature.parameters.items()
        ]
        signature = signature.replace(parameters=parameters)

        fastapi = sys.modules.get("fastapi")
        if fastapi is None or _is_of_ninja(signature):
            return signature

        # Add our dependencies as the last parameters, in place of any `**kwargs`.
        added = {REQUEST: fastapi.Depends(_request_dependency(has_header=self.key is None))}
        if isinstance(self.caller, fastapi.params.Depends):
            added[CALLER] = self.caller
        parameters = [one for one in parameters if one.kind is not one.VAR_KEYWORD]
        parameters = [one for one in parameters if one.name not in added]
        for name, default in added.items():
            parameters.append(
                inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default)
            )
        return signature.replace(parameters=parameters)


def _service_from_environment() -> str:
    name = os.environ.get("TENURE_SERVICE", "")
    if name != name.strip():
        raise InvalidError(
            f"TENURE_SERVICE is {name!r}, so it would not find the keys of {name.strip()!r}: "
            "remove the space, or save the file that sets it without Windows line ends. If this "
            f"service has run under that name, pass `service={name!r}` instead"
        )
    return name


def _is_of_ninja(signature: inspect.Signature) -> bool:
    """Whether the handler belongs to Django Ninja, which also reads signatures and would treat our
    extra parameters as query parameters."""
    request = signature.parameters.get("request")
    if request is None or "ninja" not in sys.modules:
        return False
    return request.annotation is request.empty or "HttpRequest" in str(request.annotation)


@functools.cache
def _request_dependency(has_header: bool) -> Callable[..., Any]:
    """A dependency of FastAPI that returns the request, and puts the header into OpenAPI."""
    import fastapi

    # The header is optional here, or FastAPI would reject a request without it with its own error.
    header = fastapi.Header(
        None,
        alias="Idempotency-Key",
        description="A new random value for each action, such as a UUID, and the same for each "
        "retry. POST and PATCH require it.",
    )

    async def with_header(request: Any, key: Any = header) -> Any:
        return request

    async def without_header(request: Any) -> Any:
        return request

    dependency = with_header if has_header else without_header
    dependency.__annotations__ = {"request": fastapi.Request, "key": str}
    return cast("Callable[..., Any]", dependency)


class Call:
    """One call of a decorated handler."""

    def __init__(
        self, rule: Rule, handler: Any, args: tuple[Any, ...], options: dict[str, Any]
    ) -> None:
        self.rule = rule
        self.handler = handler
        self.core: Core = rule.client._core
        self.adapter = adapter_for([options.pop(REQUEST, None), *args, *options.values()])
        self.caller = options.pop(CALLER, rule.caller)
        self.has_caller = self.caller is not rule.caller
        """FastAPI has already resolved the caller, as a dependency."""
        self.work = functools.partial(handler, *args, **options)
        self.is_async = False

        # A test may call a function of FastAPI with only its own arguments.
        values = (*args, *options.values())
        has_request = any(hasattr(one, "method") and hasattr(one, "headers") for one in values)
        if self.adapter is None and (has_request or "fastapi" not in sys.modules):
            raise TypeError(
                "@idempotent needs a handler of Flask, Django or FastAPI: put it below the route"
            )

    def is_awaited(self) -> bool:
        """Whether the handler is a plain function that returns a coroutine: the wrapper of another
        decorator, or `dispatch` in an async class of Django."""
        if asyncio._get_running_loop() is None:
            return False
        if isinstance(self.adapter, Django):
            return inspect.iscoroutinefunction(
                getattr(self.adapter.request.resolver_match, "func", None)
            )
        return inspect.iscoroutinefunction(
            inspect.unwrap(self.handler, stop=inspect.iscoroutinefunction)
        )

    def serve(self, is_async: bool) -> Flow[Any]:
        """Runs the handler, or returns a replay or an error instead."""
        adapter = self.adapter
        self.is_async = is_async
        exchange = adapter.context.get(EXCHANGE) if adapter else current_exchange()

        # Some calls need no attempt of their own.
        if exchange is not None and exchange.attempt is not None:
            # The request already has its attempt, for example because one handler calls another.
            return (yield from self._run(exchange, is_nested=True))
        if adapter is None and exchange is not None and not exchange.effect_key:
            raise TypeError("@idempotent did not get the request: put it directly below the route")
        if adapter is None or adapter.request.method in SAFE:
            return (yield from self._run(Exchange()))

        # The request may have bypassed the middleware: see `frameworks.py`.
        if exchange is None:
            exchange = adapter.unwrapped_exchange()
            if exchange is None:
                return (yield from self._serve_test(adapter))
            adapter.context[EXCHANGE] = exchange

        # Admission must not block the event loop.
        loop = asyncio._get_running_loop()
        is_on_loop = isinstance(adapter, Starlette) and loop is not None
        if is_on_loop and isinstance(exchange, AsgiExchange) and _is_generator(self.handler):
            return self._stream(adapter, exchange)
        if isinstance(exchange, AsgiExchange) and not is_async and exchange.loop is loop:
            raise TypeError(BLOCKS_LOOP)

        response = yield from self._admit(adapter, exchange)
        if response is not None:
            return adapter.respond(response)

        adapter.before_handler()
        result = yield from self._run(exchange)
        exchange.has_returned_conflict = getattr(result, "status_code", None) == 409
        if exchange.attempt is not None:
            # Django's transactions belong to the thread of the synchronous middleware.
            watch = adapter.off_loop(adapter.watch_commits) if is_async else adapter.watch_commits
            yield Do(lambda: watch(exchange))
        return result

    def _run(self, exchange: Exchange, is_nested: bool = False) -> Flow[Any]:
        """Calls the handler, and notes in the exchange what its error means for the key."""
        exchange.effect_key = exchange.effect_key or secrets.token_hex(32)
        exchange.did_nothing = False
        began = now()
        outer = sys.exc_info()[1]
        with exchange.as_current():
            try:
                return (yield Do(self.work))
            except BaseException as error:
                exchange.record_error(error)
                if not is_nested:
                    exchange.has_handler_error |= self._is_uncaught(error)
                    exchange.did_nothing = releases_key(error, began, outer)
                raise

    def _is_uncaught(self, error: BaseException) -> bool:
        """An HTTP exception of the framework is raised on purpose, so it counts as a response."""
        return self.adapter is not None and self.adapter.status_of(error) >= 500

    def _serve_test(self, adapter: Adapter) -> Flow[Any]:
        """Serves a handler that a test calls directly. No framework will finish this request, so it
        ends when the handler returns. A result that only the framework could serialize is not
        stored."""
        exchange = Exchange()
        response = yield from self._admit(adapter, exchange)
        if response is not None:
            return adapter.respond(response)

        not_stored = Response(200, [(OUTCOME, "retryable")])
        response = Response(500, [])
        try:
            result = yield from self._run(exchange)
            response = adapter.read_result(result) or not_stored
            return result
        except Exception as error:
            if adapter.status_of(error) < 500:
                response = not_stored
            raise
        finally:
            exchange.start(response.status, response.headers)
            exchange.write(response.body)
            finish = exchange.finish_async if self.is_async else exchange.finish
            yield Do(lambda: finish(is_complete=True))

    def _stream(self, adapter: Adapter, exchange: AsgiExchange) -> Any:
        """FastAPI calls a generator function on the event loop, and starts the response before it
        asks for the first item. So the exchange delays the response until the request is
        admitted."""
        self.is_async = exchange.is_claimed = True
        admitting = self.core.run_async(self._admit(adapter, exchange))
        admission = exchange.admission = asyncio.run_coroutine_threadsafe(admitting, exchange.loop)

        def items() -> Any:
            if admission.result() is None:
                exchange.effect_key = exchange.effect_key or secrets.token_hex(32)
                yield from self.work()

        async def async_items() -> Any:
            if await asyncio.wrap_future(admission) is None:
                exchange.effect_key = exchange.effect_key or secrets.token_hex(32)
                async for item in self.work():
                    yield item

        is_async = inspect.isasyncgenfunction(inspect.unwrap(self.handler, stop=_yields))
        return async_items() if is_async else items()

    def _admit(self, adapter: Adapter, exchange: Exchange) -> Flow[Response | None]:
        """Returns the response to a request that must not run. Otherwise the exchange has an
        attempt afterwards, unless its key is ignored, or it has no key and needs none."""
        rule = self.rule
        request = adapter.request

        if (yield from self._ignores_key(adapter, exchange)):
            return None

        raw_key = yield from self._read_key(adapter, exchange)
        if isinstance(raw_key, Response):
            return raw_key
        if raw_key is None:
            if request.method not in UNSAFE:
                return None
            where = "" if callable(rule.key) else f" in `{rule.key or 'Idempotency-Key'}`"
            detail = f"{KEY_MISSING.format(where=where)}. {IGNORE_KEY_ADVICE}"
            return problem(400, "key-missing", "new-key", detail)

        caller = yield from self._read_caller(adapter, exchange)
        try:
            key = self._parse_key(raw_key, caller)
        except ValueError as error:
            return problem(400, "key-malformed", "new-key", str(error))
        if caller is None:
            detail = f"a request with a key needs a known caller. {IGNORE_KEY_ADVICE}"
            return problem(401, "caller-missing", "same-key", detail)

        service = yield from self._read_service(adapter, exchange)
        if service is None:
            detail = "the service has no name for this request: nothing was done"
            return problem(500, "service-missing", "same-key", detail)

        # From here on, the middleware records the response.
        exchange.is_claimed = True
        exchange.stores_only_success = rule.is_webhook
        exchange.url = adapter.url()
        claim = self._claim(adapter, key, caller)
        exchange.response_owner = claim.owner
        content = yield from self._read_content(adapter, exchange)
        if isinstance(content, Response):
            return content

        # The server grants an attempt, returns the stored response, or refuses.
        path, _ = adapter.target()
        body = {"key": key, "note": claim.note(_raw(f"{request.method} {path}")), **rule.options}
        if not rule.is_webhook:
            body["fingerprint"] = _fingerprint(adapter, content)
        try:
            body["scope"] = yield from self._find_scope(adapter, service, caller, key)
            begun = yield from self._begin_or_settle(adapter, exchange, body)
        except TenureError as error:
            if isinstance(error, ConflictError) and "differs" in error.facts:
                return claim.refusal(error.facts["differs"])
            return refusal(error)

        if not isinstance(begun, Attempt):
            if mark := claim.differing_mark(begun):
                return claim.refusal(mark)

            rule.warn_of_replayed_status(adapter.route(), begun["result"]["status"])
            origin = request.headers.get("origin", "")
            encodings = request.headers.get("accept-encoding", "")
            response, exchange.replay = replay(begun, origin, encodings)
            return response

        is_adopted = exchange.adopt(self.core, key, begun)
        if not is_adopted:
            yield from undo(begun)
            return refusal(UnavailableError("the request was cancelled before its handler began"))
        return None

    def _parse_key(self, raw_key: object, caller: str | None) -> str:
        """Raises `ValueError` if the key is malformed, or if unrelated requests could share it."""
        key = key_in(str(raw_key))
        if self.rule.key is not None and is_made_by_mistake(key):
            raise ValueError("the key was built from a missing value or from an object")

        is_guest = caller is not None and caller.lower() in GUESTS
        if is_guest and not self.rule.is_webhook:
            check_guest_key(key)
        return key

    def _claim(self, adapter: Adapter, key: str, caller: str) -> Claim:
        if self.rule.is_webhook:
            return Claim()

        headers = adapter.request.headers
        operations = {name: adapter.header(name) for name in OPERATIONS if name in headers}
        if is_random(key, self.rule.random_pattern):
            return Claim.of(operations)

        is_guest = caller.lower() in GUESTS
        if is_guest:
            self.rule.warn_of_guest_key()
        owner = owner_of(adapter.header("host"), adapter.header("x-forwarded-host"))
        return Claim.of(operations, owner, is_guest)

    def _find_scope(self, adapter: Adapter, service: str, caller: str, key: str) -> Flow[str]:
        """Each service, caller and route has its own keys."""
        scope_at = functools.partial(scope, service, caller, adapter.request.method)
        path, query = adapter.target()
        if not (self.rule.is_webhook and query):
            return scope_at(_raw(path))

        # Version 0.1.0 stored the query itself. An event that began there must keep its record.
        old_scope = scope_at(_raw(f"{path}?{query}"))
        try:
            yield from self.core.read("/v1/idempotency:get", {"scope": old_scope, "key": key})
        except NotFoundError:
            return scope_at(_raw(event_address(path, _raw(query))))
        return old_scope

    def _begin_or_settle(
        self, adapter: Adapter, exchange: Exchange, body: Json
    ) -> Flow[Attempt | Json]:
        def ask(attempt: UnknownAttempt) -> Flow[object]:
            settle = functools.partial(self.rule.settle, attempt)
            function = adapter.off_loop(settle) if self.is_async else settle
            return self._await(exchange, lambda: function(adapter.request))

        label = f"`{body['key']}`"
        settler = None
        if self.rule.settle is not None:
            encode = functools.partial(settled_response, owner=exchange.response_owner)
            settler = Settler(ask, encode, label, can_fail=False)

        begin_waiting = functools.partial(self._begin, adapter, exchange, label)
        return begin_or_settle(self.core, body, begin_waiting, settler)

    def _begin(
        self, adapter: Adapter, exchange: Exchange, label: str, body: Json
    ) -> Flow[Attempt | Json]:
        """Waits while another request has the key. If too many threads wait, the oldest retry gives
        up, because its client has most likely disconnected."""
        wait = self.rule.wait_seconds
        deadline = now() + (WAIT if wait is None else wait)
        pause = PAUSE_MIN
        waiters_max = None

        try:
            while True:
                try:
                    return (yield from begin(self.core, body, label))
                except InFlightError:
                    if now() >= deadline:
                        raise

                    # If threads are scarce, a retry waits only if the route has set `wait`.
                    if waiters_max is None:
                        waiters_max = yield from self._waiters_max(adapter, exchange)
                        if waiters_max < math.inf:
                            if wait is None:
                                raise
                            _waiters.append(self)

                    if waiters_max < math.inf:
                        newest_waiters = _waiters[::-1][: int(waiters_max)]
                        if self not in newest_waiters:
                            raise

                yield Pause(min(pause, max(deadline - now(), 0)))
                pause = min(pause * 2, PAUSE_MAX)
        finally:
            with contextlib.suppress(ValueError):
                _waiters.remove(self)

    def _waiters_max(self, adapter: Adapter, exchange: Exchange) -> Flow[float]:
        """How many retries may wait at once. They must leave threads for other requests. In
        FastAPI, even the request that they wait for needs another thread to respond."""
        if "wsgi.input" in adapter.context:
            return math.inf if is_in_greenlet() else WSGI_WAITERS_MAX

        handler = inspect.unwrap(self.handler, stop=_yields)
        has_thread = not self.is_async or inspect.isgeneratorfunction(handler)
        if has_thread and isinstance(adapter, Starlette) and isinstance(exchange, AsgiExchange):
            pool_size = yield from self._await(exchange, adapter.thread_pool_size)
            return float(pool_size) / 4

        # Under ASGI, Django starts a thread for each request.
        return math.inf

    def _ignores_key(self, adapter: Adapter, exchange: Exchange) -> Flow[bool]:
        option = self.rule.ignore_key
        if callable(option):
            return bool((yield from self._read(adapter, exchange, option)))
        return option

    def _read_key(self, adapter: Adapter, exchange: Exchange) -> Flow[object]:
        """Returns the key, `None`, or the response to a request whose body cannot be read."""
        source = self.rule.key
        headers = adapter.request.headers
        if callable(source):
            return (yield from self._read(adapter, exchange, source))
        if source is None or not source.startswith("/"):
            names = KEY_HEADERS if source is None else (source,)
            return next((headers[name] for name in names if name in headers), None)

        # The source is a JSON pointer into the body.
        content = yield from self._read_content(adapter, exchange)
        if isinstance(content, Response):
            return content
        return key_in_json(content, source) if isinstance(content, bytes) else None

    def _read_caller(self, adapter: Adapter, exchange: Exchange) -> Flow[str | None]:
        """Returns the caller's id as text, or `None` if the request has no known caller."""
        caller = self.caller
        if not self.has_caller:
            if not callable(caller):
                raise InvalidError(
                    "caller must be a function of the request, or `Depends` in FastAPI"
                )
            caller = yield from self._read(adapter, exchange, caller)

        if isinstance(caller, bool) or not isinstance(caller, (str, int, uuid.UUID, type(None))):
            # Reject objects, whose text can differ in a retry, which would then run again. Reject
            # booleans, because all logged-in users would share `True`, and therefore their keys.
            kind = type(caller).__name__
            raise InvalidError(
                f"the caller is a {kind}: return something that never changes, like user.id"
            )

        text = str(caller)
        return None if is_placeholder(text) or is_made_by_mistake(text) else text

    def _read_service(self, adapter: Adapter, exchange: Exchange) -> Flow[str | None]:
        """Returns the name of the service, or `None` if its function gives none."""
        service = self.rule.service
        name = (yield from self._read(adapter, exchange, service)) if callable(service) else service
        if isinstance(name, str) and name:
            return name

        log.error("a request is refused, because `service` must return a name, and not %r", name)
        return None

    def _read_content(self, adapter: Adapter, exchange: Exchange) -> Flow[Content | Response]:
        """Reads the body, and leaves it for the handler to read."""
        request = adapter.request
        limit = self.rule.max_body
        detail = (
            f"a request with a key can have at most {limit} bytes here: `max_body` sets this limit"
        )
        too_large = problem(413, "request-too-large", "new-key", detail)

        length = str(request.headers.get("content-length", ""))
        if length.isdecimal() and int(length) > limit:
            return too_large

        # Prefer the middleware's copy, because a parser may have consumed the framework's stream.
        try:
            content = yield from self._await(exchange, lambda: exchange.read_body(limit))
            if content is None:
                content = yield from self._await(exchange, lambda: adapter.read_body(limit))
        except Incomplete:
            detail = "the request is incomplete: nothing was done"
            return problem(400, "request-unreadable", "same-key", detail)

        is_too_large = isinstance(content, bytes) and len(content) > limit
        return too_large if is_too_large else cast(Content, content)

    def _read(self, adapter: Adapter, exchange: Exchange, function: Any) -> Flow[Any]:
        """Calls an option that is a function, such as `caller`. A `KeyError`, as from
        `request.headers["X-User"]` without that header, yields `None`."""
        function = adapter.off_loop(function) if self.is_async else function
        try:
            return (yield from self._await(exchange, lambda: function(adapter.request)))
        except KeyError:
            return None

    def _await(self, exchange: Exchange, call: Callable[[], Any]) -> Flow[Any]:
        """Calls a function that may return an awaitable, even if the handler runs in a thread."""
        result = yield Do(call)
        if not inspect.isawaitable(result):
            return result
        if self.is_async:
            return (yield Do(lambda: result))

        async def wait() -> Any:
            return await result

        if isinstance(exchange, AsgiExchange):
            return asyncio.run_coroutine_threadsafe(wait(), exchange.loop).result()
        return asyncio.run(wait())


def _fingerprint(adapter: Adapter, content: Content) -> Json:
    """Hashes what must match in a retry."""
    request = adapter.request
    body = content if isinstance(content, bytes) else b""
    fields = None if isinstance(content, bytes) else content
    kind = request.headers.get("content-type", "")
    path, query = adapter.target()

    digest = fingerprint(request.method, _raw(path), query, kind, body, fields)
    return {"algorithm": ALGORITHM, "digest": base64.b64encode(digest).decode()}


def _is_generator(function: Callable[..., Any]) -> bool:
    """Whether a function is a generator. Like FastAPI, this unwraps other decorators."""
    return _yields(inspect.unwrap(function, stop=_yields))


def _yields(function: object) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def _raw(text: str) -> bytes:
    return text.encode(errors="surrogateescape")
