"""Replays and errors pass the middleware of an application: CORS, compression, cookies and ids."""

import gzip
import json
import uuid
from typing import Any

import django_site
import fastapi
import flask
import flask_cors
import pytest
import tenure
from django.http import JsonResponse
from django_site import Post, asgi, wsgi
from fastapi.middleware.cors import CORSMiddleware
from fastapi.middleware.gzip import GZipMiddleware
from tenure._web.responses import Response

ORIGINS = ["https://a.example", "https://b.example"]


def receipt() -> dict[str, str]:
    return {"receipt": uuid.uuid4().hex * 50}  # Long enough to be compressed.


def envelope(body: bytes) -> bytes:
    return json.dumps({"data": json.loads(body)}).encode()


def in_flask(idempotent: Any) -> Post:
    app = flask.Flask("shop")
    flask_cors.CORS(app, origins=ORIGINS)

    def pay() -> Any:
        response = flask.make_response(receipt(), 201)
        response.set_cookie("secret", "1")
        return response

    @app.after_request
    def middleware(response: flask.Response) -> flask.Response:
        response.headers.add("Trace-Id", uuid.uuid4().hex)
        response.data = envelope(response.data)
        if flask.request.accept_encodings["gzip"]:
            response.data, response.content_encoding = gzip.compress(response.data), "gzip"
        return response

    app.post("/pay")(idempotent(pay))
    return wsgi(app)


def django_middleware(get_response: Any) -> Any:
    def serve(request: Any) -> Any:
        response = get_response(request)
        headers = {"Trace-Id": uuid.uuid4().hex}
        new = JsonResponse({}, status=response.status_code)
        new.content, new.cookies = envelope(response.content), response.cookies
        for name, value in {**response.headers, **headers}.items():
            new[name] = value
        return new

    return serve


def in_django(idempotent: Any, entry: str) -> Post:
    def pay(request: Any) -> Any:
        response = JsonResponse(receipt(), status=201)
        response.set_cookie("secret", "1")
        return response

    middleware = [
        "corsheaders.middleware.CorsMiddleware",
        "django.middleware.security.SecurityMiddleware",
        "django.middleware.gzip.GZipMiddleware",
        f"{__name__}.django_middleware",
    ]
    return django_site.serve("pay", idempotent(pay), middleware, entry)


def in_fastapi(idempotent: Any) -> Post:
    app = fastapi.FastAPI()

    def pay(response: fastapi.Response) -> Any:
        response.set_cookie("secret", "1")
        return receipt()

    @app.middleware("http")
    async def middleware(request: Any, call_next: Any) -> Any:
        response = await call_next(request)
        body = envelope(b"".join([chunk async for chunk in response.body_iterator]))
        del response.headers["content-length"]
        new = fastapi.Response(body, response.status_code, response.headers)
        new.headers.append("Trace-Id", uuid.uuid4().hex)
        return new

    app.add_middleware(GZipMiddleware)
    app.add_middleware(CORSMiddleware, allow_origins=ORIGINS)
    app.post("/pay", status_code=201)(idempotent(pay))
    return asgi(app)


@pytest.fixture(params=["flask", "fastapi", "test", "wsgi", "asgi"])
def pay(request: Any, client: tenure.Client, name: str) -> Any:
    idempotent = client.idempotent(
        service="shop", caller=lambda request: request.headers["X-User"], max_body=9
    )
    build = {"flask": in_flask, "fastapi": in_fastapi}.get(request.param)
    post = build(idempotent) if build else in_django(idempotent, request.param)

    def pay(body: bytes = b"{}", **changed: Any) -> Response:
        headers = {"Idempotency-Key": "1", "X-User": name, "Origin": ORIGINS[0]}
        headers.update({name.replace("_", "-"): value for name, value in changed.items()})
        response = post("/pay", body, {name: value for name, value in headers.items() if value})
        names = [name.lower() for name, _ in response.headers]
        assert len(names) == len(set(names)), response.headers
        assert response.header("content-length") in ("", str(len(response.body)))
        return response

    return pay


def test_a_replay_has_the_first_body_and_the_headers_of_its_own_request(pay: Any) -> None:
    first, again = pay(), pay()
    assert (again.status, again.body) == (201, first.body)
    assert list(json.loads(again.body)["data"]) == ["receipt"]
    for name in ("content-type", "vary", "access-control-allow-origin", "x-content-type-options"):
        assert again.header(name) == first.header(name)
    assert again.header("trace-id") not in ("", first.header("trace-id"))
    assert (bool(first.header("set-cookie")), again.header("set-cookie")) == (True, "")
    origins = [*ORIGINS, "https://other.example"]
    allowed = [pay(Origin=origin).header("access-control-allow-origin") for origin in origins]
    assert allowed == [*ORIGINS, ""]


def test_a_replay_is_only_compressed_if_the_retry_accepts_it(pay: Any) -> None:
    first, again, plain = pay(Accept_Encoding="gzip"), pay(Accept_Encoding="gzip"), pay()
    assert [one.header("content-encoding") for one in (first, again, plain)] == ["gzip", "gzip", ""]
    assert (again.body, plain.body) == (first.body, gzip.decompress(first.body))


def test_errors_have_cors_headers(pay: Any) -> None:
    pay()
    errors = [pay(Idempotency_Key=None), pay(X_User=None), pay(b"[1, 2, 3, 4]"), pay(b"[]")]
    assert [one.status for one in errors] == [400, 401, 413, 422]
    assert {one.header("access-control-allow-origin") for one in errors} == {ORIGINS[0]}
