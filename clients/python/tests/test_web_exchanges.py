"""The exchanges and marks that all middlewares and the gate share, in each framework."""

import json
import uuid
from typing import Any
from unittest.mock import Mock

import django.http
import django_site
import fastapi
import flask
import pytest
import tenure
from tenure._web.responses import Response
from test_web import SHARED

ENTRIES = ["flask", "fastapi", "fastapi thread", "django wsgi", "django asgi", "django test"]
UUID = "8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60"
SETTLED = b"settled"
# What a client should do after each problem in the table.
PROBLEMS = {
    "caller-unsure": (409, "ask"),
    "mismatch": (422, "ask"),
    "key-missing": (400, "new-key"),
}


def serve(entry: str, idempotent: Any, handler: Mock) -> django_site.Post:
    """Serves any path. `handler` returns a status and headers."""
    if entry == "flask":
        app = flask.Flask("shop")
        app.post("/<path:path>")(idempotent(lambda path: ("", *handler())))
        return django_site.wsgi(app)

    if entry.startswith("fastapi"):

        def respond() -> Any:
            return fastapi.Response(b"", *handler())

        async def respond_async() -> Any:
            return respond()

        api = fastapi.FastAPI()
        api.post("/{path:path}")(idempotent(respond_async if entry == "fastapi" else respond))
        return django_site.asgi(api)

    def view(request: Any, path: str) -> Any:
        status, headers = handler()
        return django.http.HttpResponse(status=status, headers=headers)

    return django_site.serve("<path:path>", idempotent(view), [], entry.split()[1])


def outcome_of(response: Response, has_run: bool) -> str:
    """Describes a response in the words of the table's field `gets`."""
    if has_run:
        return "runs"
    if response.header("idempotent-replayed"):
        return "settled" if response.body == SETTLED else "replay"

    problem = json.loads(response.body)
    kind: str = problem["type"].removeprefix("urn:tenure:idempotency:")
    error = {"type": "idempotency_error", "code": kind, "message": problem["detail"]}
    assert problem["error"] == error
    assert (response.status, response.header("idempotency-retry")) == PROBLEMS.get(kind), kind
    return kind


@pytest.mark.parametrize("entry", ENTRIES)
@pytest.mark.parametrize("exchange", SHARED["exchanges"], ids=lambda it: it["description"])
def test_an_exchange_ends_as_in_all_clients(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture, entry: str, exchange: Any
) -> None:
    key, settings = exchange["key"], dict(exchange.get("settings", {}))
    if settings.pop("settle", False):
        settings["settle"] = lambda attempt, request: tenure.Done(SETTLED)
    handler = Mock()
    idempotent = client.idempotent(service=name, caller=lambda it: it.headers["X-User"], **settings)
    post = serve(entry, idempotent, handler)

    for request in exchange["requests"]:
        path, caller = request.get("path", "/orders"), request.get("caller", "ann")
        headers = {"Content-Type": "application/json", "X-User": caller}
        headers["Host"] = f"{request.get('tenant', 'shop')}.example"
        headers |= request.get("headers", {}) | ({"Idempotency-Key": key} if key else {})
        handler.reset_mock()
        handler.return_value = (request.get("status", 201), request.get("response_headers", {}))

        response = post(path, request.get("body", "{}").encode(), headers)

        expected = request["gets"] if isinstance(request["gets"], list) else [request["gets"]]
        assert outcome_of(response, handler.called) in expected, request
        assert response.header("tenure-owner") == ""
        assert request.get("logs", "") in caplog.text
        if "says" in request:
            assert request["says"] in json.loads(response.body)["detail"]

        if decision := request.get("operator"):
            record = {"scope": f"{name} {caller} POST {path}", "key": key}
            value = {"status": 200} if decision == "complete" else True
            client.change("idempotency:reconcile", {**record, decision: value})


@pytest.mark.parametrize("entry", ENTRIES)
@pytest.mark.parametrize("path", ["/orders", "/" + "é" * 140], ids=["short", "long"])
def test_the_marks_are_those_of_all_clients(
    client: tenure.Client, name: str, entry: str, path: str
) -> None:
    idempotent = client.idempotent(service=name, caller=lambda _: "ann")
    post = serve(entry, idempotent, Mock(return_value=(201, {})))
    scope = f"{name} ann POST {path.replace('é', '%C3%A9')}"

    for number, example in enumerate(SHARED["marks"]):
        key = f"invoice-{number}" if example["owner"] else str(uuid.uuid4())
        host = (example["owner"] or "localhost").removeprefix("host=")
        post(path, b"", {"Idempotency-Key": key, "Host": host, **example["headers"]})

        note = client.read("idempotency:get", {"scope": scope, "key": key})["record"]["note"]
        assert note.startswith(f"POST {path[:50]}") and note.endswith(f" {example['marks']}")


@pytest.mark.parametrize("entry", ENTRIES)
def test_each_hint_is_logged_once(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture, entry: str
) -> None:
    idempotent = client.idempotent(service=name, caller=lambda _: "guest")
    post = serve(entry, idempotent, Mock(return_value=(404, {})))

    for path in ("/orders/1", "/orders/2"):
        for key in (UUID, UUID, "invoice-1001-of-march"):
            post(path, b"", {"Idempotency-Key": key})

    assert (caplog.text.count("random_keys"), caplog.text.count("Idempotency-Outcome")) == (1, 1)


@pytest.mark.parametrize("entry", ENTRIES)
def test_a_function_selects_the_requests_whose_key_is_ignored(
    client: tenure.Client, name: str, entry: str
) -> None:
    idempotent = client.idempotent(
        service=name, caller=lambda _: None, ignore_key=lambda it: it.headers["X-Form"] == "login"
    )
    post = serve(entry, idempotent, Mock(return_value=(201, {})))

    login = post("/forms", b"", {"X-Form": "login"})
    order = post("/forms", b"", {"Idempotency-Key": UUID})

    assert (login.status, order.status) == (201, 401)
    assert b"`ignore_key`" in order.body
