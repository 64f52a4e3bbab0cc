"""Adapters for Flask, Django and Starlette (FastAPI).

A middleware that users must add would be forgotten, and these frameworks have no hook that runs
after all commits. So `install` wraps their entry points in `middleware.py`, as tracing libraries
do. Two kinds of requests bypass those wrappers:

- Django imports the views during its first request, when it is too late to wrap anything for that
  request. Its test clients have their own entry points. `DjangoExchange` handles both.
- A unit test may call a handler directly. The test is then the client, and what the handler returns
  is stored at once.

In all other cases the decorator raises, because it could only guess the outcome.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import io
import sys
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Iterable, MutableMapping
from typing import (
    Any,
    ClassVar,
)

from .._transport.errors import InvalidError
from .exchange import OUTCOME, Exchange
from .middleware import AsgiExchange, WsgiInput, WsgiMiddleware, serve_asgi
from .request_identity import Field, Url
from .responses import OWNER, Response
from .routes import mark_routes

BODY_IS_GONE = (
    "the request body was consumed before @idempotent could compare it with that of a retry. Read "
    "it with {}, which keeps the bytes"
)
NOT_OBSERVED = (
    "@idempotent cannot see whether this request commits, because it did not enter through {}. "
    "Wrap the application that the server calls: `tenure.{}(app)`"
)

PQTRANS_INERROR = 3

_installed: list[str] = []
_installing = threading.RLock()


def install() -> None:
    """Wraps the entry points of the frameworks that the program has imported."""
    wrappers = {
        "flask": _flask,
        "django.http": _django,
        "ninja": _ninja,
        "starlette": _starlette,
        "fastapi": _fastapi,
    }
    for name, wrap in wrappers.items():
        with _installing:
            if name in sys.modules and name not in _installed:
                wrap()
                _installed.append(name)


def _flask() -> None:
    import flask

    _wrap_wsgi(flask.Flask)
    mark_routes(flask.Flask, "add_url_rule")
    mark_routes(flask.Blueprint, "add_url_rule")


def _starlette() -> None:
    from starlette.applications import Starlette
    from starlette.routing import Router

    _wrap_asgi(Starlette)
    mark_routes(Router, "add_route")


def _fastapi() -> None:
    from fastapi import APIRouter

    mark_routes(APIRouter, "add_api_route")


def _ninja() -> None:
    from ninja import Router

    mark_routes(Router, "add_api_operation")


def _django() -> None:
    from django.core import signals
    from django.core.handlers.asgi import ASGIHandler
    from django.core.handlers.wsgi import WSGIHandler
    from django.http.response import HttpResponseBase

    _wrap_wsgi(WSGIHandler)
    _wrap_asgi(ASGIHandler)

    original = HttpResponseBase.__init__

    @functools.wraps(original)
    def init(response: Any, *args: Any, **options: Any) -> None:
        original(response, *args, **options)
        response._resource_closers = ResourceClosers(response)

    HttpResponseBase.__init__ = init
    signals.got_request_exception.connect(DjangoExchange.on_exception)
    signals.request_finished.connect(DjangoExchange.on_asgi_finished, sender=ASGIHandler)


def _wrap_wsgi(kind: Any) -> None:
    original = kind.__call__

    @functools.wraps(original)
    def call(app: Any, environ: Any, start_response: Any) -> Any:
        return WsgiMiddleware(functools.partial(original, app))(environ, start_response)

    kind.__call__ = call


def _wrap_asgi(kind: Any) -> None:
    original = kind.__call__

    @functools.wraps(original)
    async def call(app: Any, scope: Any, receive: Any, send: Any) -> None:
        await serve_asgi(functools.partial(original, app), app, scope, receive, send)

    kind.__call__ = call


def adapter_for(arguments: Iterable[Any]) -> Adapter | None:
    """Finds the request of a handler. It is one of the arguments, except in Flask."""
    starlette = sys.modules.get("starlette.requests")
    django = sys.modules.get("django.http")
    for argument in arguments:
        if starlette and isinstance(argument, starlette.Request):
            return Starlette(argument)
        # The REST framework wraps the request of Django.
        if django and isinstance(getattr(argument, "_request", argument), django.HttpRequest):
            return Django(argument)

    flask = sys.modules.get("flask")
    if flask and flask.has_request_context():
        return Flask(flask.request._get_current_object())
    return None


class Adapter:
    """One request of a framework."""

    request: Any
    """The request object that is passed to the user's `key` and `caller` functions."""
    context: dict[str, Any]
    """The WSGI environment or the ASGI scope."""

    def target(self) -> tuple[str, str]:
        """The decoded path and the query."""
        raise NotImplementedError

    def route(self) -> str:
        """The pattern that has matched the path. It is empty if a test calls the handler."""
        raise NotImplementedError

    def header(self, name: str) -> str:
        """All values of a header of the request, separated by commas."""
        return str(self.request.headers.get(name, ""))

    def scheme(self) -> str:
        return str(self.request.scheme)

    def url(self) -> Url:
        """The address of the request, before any proxy."""
        scheme = self.header("x-forwarded-proto").partition(",")[0].strip()
        host = self.header("x-forwarded-host").partition(",")[0].strip()
        return Url(scheme or self.scheme(), host or self.header("host"), *self.target())

    def unwrapped_exchange(self) -> Exchange | None:
        """For a request that has no exchange: a new one, or `None` if a test calls the handler."""
        raise NotImplementedError

    def read_body(self, limit: int) -> Any:
        """For a request whose body was not copied: its bytes, or the fields of its form. The result
        may be awaitable."""
        raise NotImplementedError

    def respond(self, response: Response) -> Any:
        raise NotImplementedError

    def read_result(self, result: Any) -> Response | None:
        """For a test that calls the handler: its result, if that is a complete response."""
        raise NotImplementedError

    def status_of(self, error: BaseException) -> int:
        """The status of one of the framework's HTTP exceptions, and 500 for any other error."""
        raise NotImplementedError

    def off_loop(self, function: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Prepares a function of the user for a call from an async handler."""
        return function

    def before_handler(self) -> None:
        pass

    def watch_commits(self, exchange: Exchange) -> None:
        """Called after the handler has returned. Some rollbacks do not change the response."""


class Flask(Adapter):
    def __init__(self, request: Any) -> None:
        self.request = request
        self.context = request.environ

    def target(self) -> tuple[str, str]:
        # `path` lacks the part under which the application is mounted.
        path = self.context.get("SCRIPT_NAME", "") + self.request.path
        return path, self.request.query_string.decode(errors="replace")

    def route(self) -> str:
        return str(self.request.url_rule or "")

    def unwrapped_exchange(self) -> None:
        from flask import current_app

        # Flask's `test_request_context` sets no client address, unlike a real request.
        if "REMOTE_ADDR" in self.context and not current_app.testing:
            raise InvalidError(NOT_OBSERVED.format("`Flask.__call__`", "WsgiMiddleware"))

    def read_body(self, limit: int) -> bytes:
        stream = self.context["wsgi.input"]
        if isinstance(stream, io.BytesIO):
            return stream.getvalue()
        body: bytes = self.request.get_data()
        if len(body) < (self.request.content_length or 0):
            raise InvalidError(BODY_IS_GONE.format("`request.get_data()`"))
        return body

    def respond(self, response: Response) -> Any:
        from flask import current_app

        return current_app.response_class(response.body, response.status, response.headers)

    def read_result(self, result: Any) -> Response | None:
        from flask import current_app

        response = current_app.make_response(result)
        if response.is_streamed:
            return None
        return Response(response.status_code, list(response.headers), response.get_data())

    def status_of(self, error: BaseException) -> int:
        from werkzeug.exceptions import HTTPException

        return (error.code if isinstance(error, HTTPException) else None) or 500


class Django(Adapter):
    def __init__(self, request: Any) -> None:
        self.request = request
        self._plain = getattr(request, "_request", request)
        self.context = getattr(self._plain, "scope", self._plain.META)

    def target(self) -> tuple[str, str]:
        return self._plain.path, self._plain.META.get("QUERY_STRING", "")

    def route(self) -> str:
        return str(getattr(self._plain.resolver_match, "route", ""))

    def unwrapped_exchange(self) -> Exchange | None:
        from django.urls import ResolverMatch

        if not isinstance(self._plain.resolver_match, ResolverMatch):
            return None

        # With lazy imports, the view may have been decorated before Django was loaded.
        install()
        exchange = DjangoExchange()
        self._plain.close = RequestCloser(self._plain.close, exchange)
        return exchange

    def read_body(self, limit: int) -> bytes | list[Field]:
        """Recovers the body from wherever Django has left it. The view can still read it."""
        request = self._plain
        if request.META.get("wsgi.input_terminated") and not request.META.get("CONTENT_LENGTH"):
            # Django ignores a body without a length. Read it anyway, because retries are compared
            # with it.
            stream = request.META["wsgi.input"] = WsgiInput(request.META)
            return stream.read_all(limit) or b""

        if hasattr(request, "_body") or not hasattr(request, "_stream"):
            return bytes(getattr(request, "body", b""))

        if not request._read_started:
            # Read the stream directly: `request.body` enforces a smaller size limit, which Django
            # does not apply to uploads.
            body: bytes = request._stream.read(limit + 1)
            request._stream = io.BytesIO(body)
            return body

        # The CSRF middleware parses each form, which consumes the stream.
        if request.content_type == "multipart/form-data":
            fields = _form_fields(request, limit)
            if fields:
                return fields
        raise InvalidError(BODY_IS_GONE.format("`request.body`"))

    def respond(self, response: Response) -> Any:
        from django.http import HttpResponse

        return _overwrite(HttpResponse(), response)

    def read_result(self, result: Any) -> Response | None:
        if getattr(result, "streaming", True):
            return None
        if not getattr(result, "is_rendered", True):
            if hasattr(self.request, "accepted_renderer"):
                # The REST framework would set these attributes only after the handler has returned.
                result.accepted_renderer = self.request.accepted_renderer
                result.accepted_media_type = self.request.accepted_media_type
                result.renderer_context = self.request.parser_context
            result = result.render()
        return Response(result.status_code, list(result.items()), result.content)

    def status_of(self, error: BaseException) -> int:
        from django.core import exceptions
        from django.http import Http404

        rest = sys.modules.get("rest_framework.exceptions")
        if rest and isinstance(error, rest.APIException):
            return int(error.status_code)
        ninja = sys.modules.get("ninja.errors")
        if ninja and isinstance(error, ninja.HttpError):
            return int(error.status_code)
        known = {Http404: 404, exceptions.PermissionDenied: 403, exceptions.BadRequest: 400}
        return next((status for kind, status in known.items() if isinstance(error, kind)), 500)

    def off_loop(self, function: Callable[[Any], Any]) -> Any:
        from asgiref.sync import sync_to_async

        # `request.user` queries the database, which Django forbids on the event loop.
        return function if inspect.iscoroutinefunction(function) else sync_to_async(function)

    def watch_commits(self, exchange: Exchange) -> None:
        from django.db import connections

        for database in connections.all(initialized_only=True):
            if database.needs_rollback or _is_aborted(database):
                # This commit is never confirmed, so a successful response is not stored.
                exchange.expect_commit()

            # The transaction of a `TestCase` never commits.
            is_in_test = any(block._from_testcase for block in database.atomic_blocks)
            if database.in_atomic_block and database.commit_on_exit and not is_in_test:
                database.on_commit(exchange.expect_commit())


def _form_fields(request: Any, limit: int) -> list[Field] | None:
    """The fields of a parsed form, which have the same fingerprint as its bytes. Returns `None` if
    they do not, because the parser has replaced invalid characters."""
    texts = [(name, text) for name, values in request.POST.lists() for text in values]
    fields = [(name.encode(), b"", text.encode()) for name, text in texts]
    for name, files in request.FILES.lists():
        fields += [(name.encode(), file.name.encode(), _peek(file, limit)) for file in files]

    has_replacements = any("\ufffd" in name + text for name, text in texts)
    return None if has_replacements else fields


def _is_aborted(database: Any) -> bool:
    """After a failed statement, PostgreSQL turns the commit into a rollback, without an error."""
    if database.vendor != "postgresql" or database.connection is None:
        return False
    return bool(database.connection.info.transaction_status == PQTRANS_INERROR)


def _peek(file: Any, limit: int) -> bytes:
    """Reads a file, and leaves it for the handler to read."""
    position = file.tell()
    file.seek(0)
    content: bytes = file.read(limit + 1)
    file.seek(position)
    return content


def _overwrite(target: Any, response: Response) -> Any:
    """Copies `response` into a Django response, which allows only one value for each header."""
    for name in list(target.headers):
        del target[name]
    for name, _ in response.headers:
        target[name] = response.header(name.lower())
    target.status_code = response.status
    if target.streaming:
        target.streaming_content = [response.body]
    else:
        target.content = response.body
    return target


class ResourceClosers(list[Callable[[], None]]):
    """Replaces `_resource_closers` in each Django response. After the last middleware, Django
    appends `request.close` to that list, which is the only link between a request and its final
    response."""

    def __init__(self, response: Any) -> None:
        self._response = weakref.ref(response)

    def append(self, closer: Callable[[], None]) -> None:
        super().append(closer)
        if isinstance(closer, RequestCloser):
            closer.exchange.observe(self._response())

    def __reduce_ex__(self, protocol: Any) -> Any:
        # Django's caches pickle responses, so pickle this as a plain list.
        return list, (list(self),)


class RequestCloser:
    def __init__(self, close: Callable[[], None], exchange: DjangoExchange) -> None:
        self._close = close
        self.exchange = exchange

    def __call__(self) -> None:
        self._close()


class DjangoExchange(Exchange):
    """Records the final response of Django, and ends the attempt when that is closed."""

    # The open exchanges, keyed by asgiref's per-request context.
    _of_asgi: ClassVar[MutableMapping[object, DjangoExchange]] = weakref.WeakKeyDictionary()

    def __init__(self) -> None:
        super().__init__()
        context = _asgi_context()
        if context is not None:
            self._of_asgi[context] = self

    @staticmethod
    def on_exception(request: Any, **signal: Any) -> None:
        """With `DEBUG_PROPAGATE_EXCEPTIONS`, a request that raises has no response."""
        from django.conf import settings

        closer = getattr(request, "close", None)
        if isinstance(closer, RequestCloser) and settings.DEBUG_PROPAGATE_EXCEPTIONS:
            closer.exchange.finish(is_complete=False)

    @staticmethod
    def on_asgi_finished(**signal: Any) -> None:
        """A request that Django has cancelled after a disconnect has no response."""
        context = _asgi_context()
        exchange = DjangoExchange._of_asgi.pop(context, None) if context else None
        if exchange is not None and exchange.head is None:
            exchange.finish(is_complete=False)

    def observe(self, response: Any) -> None:
        """Hooks into Django's final response, to record its body and to see when it is closed."""
        self.start(response.status_code, list(response.items()))
        del response[OUTCOME]
        del response[OWNER]
        replacement = self.replacement()
        if replacement is not None:
            _overwrite(response, replacement)
            return

        self._is_sent = not response.streaming
        chunks = None
        if not response.streaming:
            self.write(response.content)
        elif response.is_async:
            response.streaming_content = self._record_async(response.streaming_content)
        else:
            response.streaming_content = chunks = self._record(response.streaming_content)

        # `close` sends the signal `request_finished`, whose receivers may commit.
        close = response.close

        def close_and_finish() -> None:
            is_complete = False
            try:
                try:
                    if chunks is not None:
                        self.drain(chunks)
                finally:
                    close()
                is_complete = self._is_sent
            finally:
                self.finish(is_complete)

        response.close = close_and_finish

    def _record(self, chunks: Iterable[bytes]) -> Any:
        for chunk in self.with_context(chunks):
            self.write(chunk)
            yield chunk
        self._is_sent = True

    async def _record_async(self, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        while not self._is_sent:
            try:
                with self.as_current():
                    chunk = await chunks.__anext__()
            except StopAsyncIteration:
                self._is_sent = True
            else:
                self.write(chunk)
                yield chunk


def _asgi_context() -> object:
    from asgiref.sync import SyncToAsync

    return SyncToAsync.thread_sensitive_context.get(None)


class Starlette(Adapter):
    def __init__(self, request: Any) -> None:
        self.request = request
        self.context = request.scope

    def target(self) -> tuple[str, str]:
        return self.context["path"], self.context.get("query_string", b"").decode(errors="replace")

    def route(self) -> str:
        # Older versions of Starlette record only the route's function.
        name = getattr(self.context.get("endpoint"), "__name__", "")
        return str(getattr(self.context.get("route"), "path", name))

    def header(self, name: str) -> str:
        return ",".join(self.request.headers.getlist(name))

    def scheme(self) -> str:
        return str(self.context.get("scheme", "http"))

    def unwrapped_exchange(self) -> None:
        if "router" in self.context or "endpoint" in self.context:
            raise InvalidError(NOT_OBSERVED.format("`Starlette.__call__`", "AsgiMiddleware"))

    async def read_body(self, limit: int) -> bytes:
        try:
            return bytes(await self.request.body())
        except RuntimeError:
            raise InvalidError(BODY_IS_GONE.format("`await request.body()`")) from None

    def respond(self, response: Response) -> Any:
        from starlette import responses

        result = responses.Response(response.body, response.status)
        for name, value in response.headers:
            result.headers.append(name, value)
        return result

    def read_result(self, result: Any) -> Response | None:
        from starlette import responses

        if not isinstance(result, responses.Response) or not hasattr(result, "body"):
            return None
        return Response(result.status_code, result.headers.items(), bytes(result.body))

    def status_of(self, error: BaseException) -> int:
        from starlette.exceptions import HTTPException

        return error.status_code if isinstance(error, HTTPException) else 500

    async def thread_pool_size(self) -> float:
        from anyio import to_thread

        return to_thread.current_default_thread_limiter().total_tokens

    def before_handler(self) -> None:
        # Disable `pathsend`: the server would send the file itself, so it could not be stored.
        extensions = dict(self.context.get("extensions") or {})
        if extensions.pop("http.response.pathsend", None) is not None:
            self.context["extensions"] = extensions

    def watch_commits(self, exchange: Exchange) -> None:
        """Depending on the version of FastAPI, dependencies with `yield` end before the response,
        or after it and its background tasks. The late ones are on a stack in the scope."""
        may_commit_late = False
        for name, stack in self.context.items():
            # These two exit stacks cannot commit late: they only close uploads and the dependencies
            # with `scope="function"`.
            is_early = name in ("fastapi_middleware_astack", "fastapi_function_astack")
            is_late = isinstance(stack, contextlib.AsyncExitStack) and not is_early
            if is_late and getattr(stack, "_exit_callbacks", True):
                may_commit_late = True
                _on_clean_exit(stack, exchange.expect_commit())

        if isinstance(exchange, AsgiExchange):
            exchange.may_commit_late = may_commit_late or self._has_asgi_middleware(exchange.owner)

    def _has_asgi_middleware(self, app: Any) -> bool:
        """Whether unknown code surrounds the route, which could commit after the response. A
        function with `@app.middleware("http")` cannot: it has returned by then."""
        from starlette.middleware.base import BaseHTTPMiddleware

        # The layers can only be inspected if the route belongs directly to `app`.
        is_mounted = "app_root_path" in self.context
        if app is not self.context.get("app", self) or is_mounted or "route" not in self.context:
            return True

        # Middleware can wrap the application, its router, or the route.
        around_router = getattr(app.router, "middleware_stack", None)
        for layer in (app.middleware_stack, around_router, self.context["route"].app):
            while layer is not None and layer is not app.router:
                is_function = isinstance(layer, BaseHTTPMiddleware)
                package = getattr(layer, "__module__", "").partition(".")[0]
                if not is_function and package not in ("starlette", "fastapi"):
                    return True
                layer = getattr(layer, "app", None)
        return False


def _on_clean_exit(stack: contextlib.AsyncExitStack[Any], callback: Callable[[], None]) -> None:
    """Calls back after everything on the stack has ended without an error. A middleware may hide
    such an error, because the response has already been sent."""
    dependencies = stack.pop_all()
    stack.push(lambda kind, error, traceback: None if error else callback())
    stack.push_async_exit(dependencies)
