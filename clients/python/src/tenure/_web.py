"""Adapters that read requests and make responses for Flask, Django and Starlette (FastAPI).

The body of a response, even of a stream or a file, is read before any of it is sent. So it is
stored even if the client disconnects. A body that is too large to be stored is read only up to the
limit.

Each framework is imported only when it has delivered a request.
"""

from __future__ import annotations

import itertools
import os
import sys
from dataclasses import dataclass, field
from typing import Any, AsyncIterator, Iterable, Iterator, List, Optional, Protocol, Tuple

from ._content import Field, fingerprint
from ._once import RESULT_BYTES_MAX

# Headers about the login, the time, the connection and the trace of one response.
NOT_STORED = {
    *("set-cookie", "date", "content-length", "connection", "keep-alive", "proxy-authenticate"),
    *("proxy-authorization", "proxy-connection", "te", "trailer", "transfer-encoding", "upgrade"),
    *("traceparent", "tracestate", "x-request-id", "x-correlation-id", "idempotency-outcome"),
}


@dataclass(frozen=True)
class WebRequest:
    """The parts of a request that must be the same in a retry, and its host."""

    method: str
    path: str
    query: str
    content_type: str
    body: bytes
    fields: Optional[List[Field]]
    """The fields of a form, if the framework or a middleware has already read the body."""
    host: str

    @property
    def raw_path(self) -> bytes:
        return self.path.encode(errors="surrogateescape")

    def digest(self) -> bytes:
        return fingerprint(
            self.method, self.raw_path, self.query, self.content_type, self.body, self.fields
        )


def _field(name: str, value: str) -> Field:
    return name.encode(), b"", value.encode()


def _file(name: str, file: Optional[str], content: bytes) -> Field:
    return name.encode(), (file or "").encode(), content


def _peek(file: Any) -> bytes:
    """Reads a file, and leaves it for the handler to read."""
    content: bytes = file.read()
    file.seek(0)
    return content


@dataclass
class Reply:
    """A response, independent of the framework."""

    status: int
    headers: List[Tuple[str, str]] = field(default_factory=list)
    body: bytes = b""
    is_whole: bool = True
    """False if only the beginning of the body was read."""

    def stored_headers(self) -> List[Tuple[str, str]]:
        return [(name, value) for name, value in self.headers if name.lower() not in NOT_STORED]


class Web(Protocol):
    """One request of a framework. With Starlette, the `read` methods are coroutine functions."""

    native: Any
    """The request of the framework, for the functions of the user."""

    def read_request(self) -> Any:
        """Returns a `WebRequest`."""

    def read_response(self, result: Any) -> Any:
        """Returns what the handler has returned as a `Reply`, and the response to send."""

    def answer(self, reply: Reply) -> Any: ...

    def status_of(self, error: Exception) -> Optional[int]:
        """The status of the response that the framework sends for one of its own exceptions. Other
        exceptions may also have a status, such as those of a payment provider, but it means nothing
        here."""


def web_of(arguments: Iterable[Any], is_async: bool) -> Web:
    """Finds the request of a handler. It is one of the arguments, except in Flask."""
    arguments = list(arguments)
    starlette, django = sys.modules.get("starlette.requests"), sys.modules.get("django.http")
    for argument in arguments:
        if starlette and isinstance(argument, starlette.Request):
            kind = sys.modules["starlette.responses"].Response
            given = next((one for one in arguments if isinstance(one, kind)), None)
            web = Starlette(argument, given)
            return web if is_async else InThread(web)
        # The REST framework wraps the request of Django.
        if django and isinstance(getattr(argument, "_request", argument), django.HttpRequest):
            return Django(argument)
    flask = sys.modules.get("flask")
    if flask and flask.has_request_context():
        return Flask(flask.request._get_current_object())
    raise TypeError(
        "@idempotent needs a handler of Flask, Django or FastAPI: put it below the route"
    )


class Flask:
    def __init__(self, request: Any) -> None:
        self.native = request

    def read_request(self) -> WebRequest:
        r = self.native
        query = r.query_string.decode(errors="replace")
        body, fields = r.get_data(), None
        if not body and (r.form or r.files):
            fields = [_field(*one) for one in r.form.items(multi=True)]
            files = r.files.items(multi=True)
            fields += [_file(name, one.filename, _peek(one)) for name, one in files]
        # `r.path` lacks the part under which the application is mounted.
        path = r.environ.get("SCRIPT_NAME", "") + r.path
        host = r.headers.get("Host", "")
        return WebRequest(r.method, path, query, r.content_type or "", body, fields, host)

    def read_response(self, result: Any) -> Tuple[Reply, Any]:
        from flask import current_app

        response: Any = current_app.make_response(result)
        # Otherwise the web server sends files itself, and Python cannot read them.
        response.direct_passthrough = False
        body, is_whole, chunks = _head(response.response)
        response.response = chunks
        return Reply(response.status_code, list(response.headers.items()), body, is_whole), response

    def answer(self, reply: Reply) -> Any:
        from flask import Response

        return Response(reply.body, reply.status, reply.headers)

    def status_of(self, error: Exception) -> Optional[int]:
        from werkzeug.exceptions import HTTPException

        return error.code if isinstance(error, HTTPException) else None


class Django:
    def __init__(self, request: Any) -> None:
        self.native = request

    def read_request(self) -> WebRequest:
        r = self.native
        from django.http import RawPostDataException

        query = r.META.get("QUERY_STRING", "")
        fields = None
        try:
            body = r.body
        except RawPostDataException:
            body = b""
            fields = [_field(name, one) for name, values in r.POST.lists() for one in values]
            files = [(name, one) for name, values in r.FILES.lists() for one in values]
            fields += [_file(name, one.name, _peek(one)) for name, one in files]
        kind, host = r.META.get("CONTENT_TYPE", ""), r.META.get("HTTP_HOST", "")
        return WebRequest(r.method, r.path, query, kind, body, fields, host)

    def read_response(self, result: Any) -> Any:
        if hasattr(result, "render") and not result.is_rendered:
            if hasattr(self.native, "accepted_renderer"):
                # The REST framework sets these only later.
                result.accepted_renderer = self.native.accepted_renderer
                result.accepted_media_type = self.native.accepted_media_type
                result.renderer_context = self.native.parser_context
            result = result.render()
        if getattr(result, "streaming", False) and result.is_async:
            return self._read_async(result)
        body, is_whole = b"", True
        if result.streaming:
            body, is_whole, result.streaming_content = _head(result.streaming_content)
        else:
            body = result.content
        return self._reply(result, body, is_whole), result

    async def _read_async(self, result: Any) -> Any:
        body, is_whole, result.streaming_content = await _head_async(result.streaming_content)
        return self._reply(result, body, is_whole), result

    def _reply(self, result: Any, body: bytes, is_whole: bool) -> Reply:
        return Reply(result.status_code, list(result.items()), body, is_whole)

    def answer(self, reply: Reply) -> Any:
        from django.http import HttpResponse

        response: Any = HttpResponse(reply.body, status=reply.status)
        for name, value in reply.headers:
            response[name] = value
        return response

    def status_of(self, error: Exception) -> Optional[int]:
        from django.core import exceptions
        from django.http import Http404

        rest = sys.modules.get("rest_framework.exceptions")
        if rest and isinstance(error, rest.APIException):
            return int(error.status_code)
        known = {Http404: 404, exceptions.PermissionDenied: 403, exceptions.BadRequest: 400}
        return next((status for kind, status in known.items() if isinstance(error, kind)), None)


class Starlette:
    def __init__(self, request: Any, response: Any) -> None:
        """`response`: the parameter on which a FastAPI handler can set headers and the status."""
        self.native, self._given = request, response

    async def read_request(self) -> WebRequest:
        r = self.native
        fields = None
        try:
            body = await r.body()
        except RuntimeError:
            body, fields = b"", []
            for name, value in (await r.form()).multi_items():
                if isinstance(value, str):
                    fields.append(_field(name, value))
                else:
                    fields.append(_file(name, value.filename, await value.read()))
                    await value.seek(0)
        kind, host = r.headers.get("content-type", ""), r.headers.get("host", "")
        return WebRequest(r.method, r.url.path, r.url.query, kind, body, fields, host)

    async def read_response(self, result: Any) -> Tuple[Reply, Any]:
        from starlette.responses import Response

        if not isinstance(result, Response):
            result = await self._response(result)
        response: Any = result
        body, is_whole = getattr(response, "body", b""), True
        if hasattr(response, "body_iterator"):
            body, is_whole, response.body_iterator = await _head_async(response.body_iterator)
        elif hasattr(response, "path"):
            is_whole = os.path.getsize(response.path) <= RESULT_BYTES_MAX
            with open(response.path, "rb") as file:
                body = file.read(RESULT_BYTES_MAX)
        return Reply(response.status_code, list(response.headers.items()), body, is_whole), response

    async def _response(self, result: Any) -> Any:
        """Makes the response that FastAPI would make from the result of a route."""
        from fastapi.responses import JSONResponse
        from fastapi.routing import serialize_response
        from fastapi.utils import is_body_allowed_for_status_code

        route = self.native.scope["route"]
        names = ("include", "exclude", "by_alias", "exclude_unset", "exclude_defaults")
        options = {name: getattr(route, f"response_model_{name}") for name in names}
        options["exclude_none"] = route.response_model_exclude_none
        content = await serialize_response(
            field=route.response_field, response_content=result, **options
        )
        kind = getattr(route.response_class, "value", route.response_class) or JSONResponse
        status = getattr(self._given, "status_code", None) or route.status_code or 200
        response = kind(content, status_code=status)
        if not is_body_allowed_for_status_code(status):
            response.body = b""
        if self._given is not None:
            response.headers.raw.extend(self._given.headers.raw)
        return response

    def answer(self, reply: Reply) -> Any:
        from starlette.responses import Response

        response = Response(reply.body, reply.status)
        for name, value in reply.headers:
            response.headers.append(name, value)
        return response

    def status_of(self, error: Exception) -> Optional[int]:
        from starlette.exceptions import HTTPException

        return error.status_code if isinstance(error, HTTPException) else None


class InThread:
    """For handlers that FastAPI calls in a thread: the request belongs to its event loop."""

    def __init__(self, web: Web) -> None:
        from anyio import from_thread  # Starlette is built on it.

        self._web, self._run = web, from_thread.run
        self.native, self.answer, self.status_of = web.native, web.answer, web.status_of

    def read_request(self) -> Any:
        return self._run(self._web.read_request)

    def read_response(self, result: Any) -> Any:
        return self._run(self._web.read_response, result)


def _bytes(chunk: Any) -> bytes:
    return chunk.encode() if isinstance(chunk, str) else bytes(chunk)


def _head(chunks: Iterable[Any]) -> Tuple[bytes, bool, Iterator[bytes]]:
    """Reads a stream up to the limit. Returns the bytes, whether they are all, and the stream as it
    was before."""
    read, left = bytearray(), map(_bytes, chunks)
    for chunk in left:
        read += chunk
        if len(read) > RESULT_BYTES_MAX:
            return bytes(read), False, itertools.chain([bytes(read)], left)
    return bytes(read), True, iter([bytes(read)])


async def _head_async(chunks: AsyncIterator[Any]) -> Tuple[bytes, bool, AsyncIterator[bytes]]:
    read = bytearray()
    async for chunk in chunks:
        read += _bytes(chunk)
        if len(read) > RESULT_BYTES_MAX:
            return bytes(read), False, _chain(bytes(read), chunks)
    return bytes(read), True, _chain(bytes(read), None)


async def _chain(first: bytes, rest: Optional[AsyncIterator[Any]]) -> AsyncIterator[bytes]:
    yield first
    if rest is not None:
        async for chunk in rest:
            yield _bytes(chunk)
