"""Applications for `test_web_servers.py`. A stream pauses until a file exists."""

import asyncio
import os
import sys
import uuid
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import tenure
from patience import SOON, until


def idempotent(handler: Any) -> Any:
    return tenure.idempotent(
        service="shop", caller=lambda request: request.headers["X-User"], wait=SOON
    )(handler)


def events(file: str) -> Iterator[bytes]:
    yield f"{uuid.uuid4().hex}\n".encode()
    until(lambda: os.path.exists(file))
    # A server needs more than one write to notice that its client has disconnected.
    for _ in range(100):
        yield b"more\n"


async def async_events(file: str) -> AsyncIterator[bytes]:
    rest = events(file)
    while chunk := await asyncio.to_thread(next, rest, b""):
        yield chunk


def flask_app() -> Any:
    import flask

    app = flask.Flask("chat")
    app.post("/<file>")(idempotent(lambda file: flask.Response(events(file))))
    return app


def fastapi_app() -> Any:
    import fastapi

    def stream(file: str) -> Any:
        return fastapi.responses.StreamingResponse(async_events(file))

    app = fastapi.FastAPI()
    app.post("/{file}")(idempotent(stream))
    app.middleware("http")(lambda request, call_next: call_next(request))
    return app


def __getattr__(name: str) -> list[Any]:
    """Django reads `urlpatterns` during its first request, as it imports the views of a site."""
    if name != "urlpatterns":
        raise AttributeError(name)
    from django.http import HttpResponse, StreamingHttpResponse
    from django.urls import path

    def slow(request: Any) -> Any:
        Path("began").touch()
        return HttpResponse(events(request.headers["X-File"]))

    produce = async_events if "uvicorn" in sys.modules else events
    stream = idempotent(lambda request, file: StreamingHttpResponse(produce(file)))
    return [path("slow", idempotent(slow)), path("<file>", stream)]


def django_wsgi() -> Any:
    from django.conf import settings
    from django.core.wsgi import get_wsgi_application

    settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"])
    return get_wsgi_application()


def django_asgi() -> Any:
    from django.conf import settings
    from django.core.asgi import get_asgi_application

    settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"])
    return get_asgi_application()
