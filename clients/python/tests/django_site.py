"""Helpers for the single Django site of a process, and test clients for WSGI and ASGI
applications."""

import asyncio
import atexit
import os
import tempfile
from collections.abc import Callable
from typing import Any

import django
import httpx
import werkzeug
from django.conf import settings
from tenure._web.responses import Response

handle, database = tempfile.mkstemp(".sqlite3")
os.close(handle)
atexit.register(os.unlink, database)

settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    SECRET_KEY="not secret",
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": database}},
    REST_FRAMEWORK={"UNAUTHENTICATED_USER": None},
    CORS_ALLOWED_ORIGINS=["https://a.example", "https://b.example"],
)
django.setup()

urlpatterns: list[Any] = []

# Sends a POST with a path, a body and headers. Returns the raw response, without decompression.
Post = Callable[[str, bytes, dict[str, str]], Response]


def serve(route: str, view: Any, middleware: list[str], entry: str, raises: bool = False) -> Post:
    """`entry`: `wsgi`, `asgi`, or `test` for the test client, which has its own handler."""
    from django import urls
    from django.core.handlers.asgi import ASGIHandler
    from django.core.handlers.wsgi import WSGIHandler
    from django.test import Client

    urlpatterns[:] = [urls.path(route, view)]
    urls.clear_url_caches()
    settings.MIDDLEWARE = middleware
    settings.DEBUG_PROPAGATE_EXCEPTIONS = raises

    if entry != "test":
        return wsgi(WSGIHandler()) if entry == "wsgi" else asgi(ASGIHandler(), raises)

    def post(path: str, body: bytes, headers: dict[str, str]) -> Response:
        content_type = headers.get("Content-Type", "application/json")
        response = Client(raise_request_exception=False).post(
            path, body, content_type, headers=headers
        )
        cookies = [("Set-Cookie", cookie.OutputString()) for cookie in response.cookies.values()]
        return Response(response.status_code, [*response.items(), *cookies], b"".join(response))

    return post


def wsgi(app: Any) -> Post:
    def post(path: str, body: bytes, headers: dict[str, str]) -> Response:
        response = werkzeug.Client(app).post(path, data=body, headers=headers, buffered=True)
        return Response(response.status_code, list(response.headers), response.data)

    return post


def asgi(app: Any, raises: bool = False) -> Post:
    async def post(path: str, body: bytes, headers: dict[str, str]) -> Response:
        request = httpx.Request("POST", f"http://localhost{path}", content=body, headers=headers)
        response = await httpx.ASGITransport(app, raises).handle_async_request(request)
        raw = b"".join([chunk async for chunk in response.aiter_raw()])
        return Response(response.status_code, response.headers.multi_items(), raw)

    return lambda *request: asyncio.run(post(*request))
