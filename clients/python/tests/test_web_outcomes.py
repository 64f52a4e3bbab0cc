"""A redirect or a 409 frees the key only if it shows that nothing was done."""

import uuid
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock
from urllib.parse import urlsplit

import django.http
import django.urls
import django_site
import fastapi
import fastapi.responses
import flask
import pytest
import tenure
from tenure._web.responses import Response
from test_web import SHARED

KEY = {"Idempotency-Key": "8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60"}


def outcome_of(send: Callable[[], Response], handler: Mock) -> str:
    """Sends a request twice, and returns what became of its key, in the words of `SHARED`."""
    first, again = send(), send()
    if handler.call_count == 2:
        return "release"
    if again.header("idempotent-replayed"):
        assert (again.status, again.header("location")) == (first.status, first.header("location"))
        return "store"
    assert b"needs-reconcile" in again.body
    return "unknown"


class Conflicts:
    """Middleware of Django that turns every error into a 409."""

    def __init__(self, get_response: Any) -> None:
        self.get_response = get_response

    def __call__(self, request: Any) -> Any:
        return self.get_response(request)

    def process_exception(self, request: Any, error: Exception) -> Any:
        return django.http.HttpResponse(status=409)


def serve(framework: str, client: tenure.Client, handler: Mock, **options: Any) -> django_site.Post:
    """Serves any path. `handler` returns a status and headers, and its errors become a 409."""
    service = uuid.uuid4().hex
    idempotent: Any = client.idempotent(service=service, caller=lambda _: "ann", **options)
    if framework == "flask":
        app = flask.Flask("shop")
        view = idempotent(lambda path="": ("", *handler()))
        app.post("/")(app.post("/<path>")(view))
        app.errorhandler(Exception)(lambda error: ("", 409))
        return django_site.wsgi(app)

    if framework == "fastapi":
        api = fastapi.FastAPI()
        api.post("/{path:path}")(idempotent(lambda: fastapi.Response(b"", *handler())))
        for kind in (ValueError, tenure.TenureError):
            api.exception_handler(kind)(lambda request, error: fastapi.Response(b"", 409))
        return django_site.asgi(api)

    def respond(request: Any, path: str = "") -> Any:
        status, headers = handler()
        return django.http.HttpResponse(status=status, headers=headers)

    if framework == "ninja":
        import ninja

        ninja_api = ninja.NinjaAPI(urls_namespace=uuid.uuid4().hex)
        ninja_api.post("/pay")(idempotent(lambda request: respond(request)))
        return django_site.serve("", ninja_api.urls, [], "wsgi")

    view = idempotent(respond)
    post = django_site.serve("<path>", view, [f"{__name__}.Conflicts"], "wsgi")
    django_site.urlpatterns.append(django.urls.path("", view))
    return post


FRAMEWORKS = ["flask", "fastapi", "django"]


# Redirects.


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_redirects_mean_the_same_as_in_all_clients(client: tenure.Client, framework: str) -> None:
    def outcome_after(example: dict[str, Any]) -> str:
        handler = Mock(return_value=(example["status"], {"Location": example["location"]}))
        post = serve(framework, client, handler)
        url = urlsplit(example["url"])
        target = url._replace(scheme="", netloc="").geturl()
        headers = {**KEY, "Host": url.netloc}
        if url.scheme == "https":
            headers["X-Forwarded-Proto"] = "https"
        return outcome_of(lambda: post(target, b"", headers), handler)

    for example in SHARED["redirects"]:
        assert outcome_after(example) == example["is"], example


@pytest.mark.parametrize(
    "location, outcome",
    [("https://shop.example/pay", "store"), ("https://web-1/pay", "release"), ("//[/pay", "store")],
)
def test_a_redirect_is_compared_with_the_address_before_the_proxies(
    client: tenure.Client, location: str, outcome: str
) -> None:
    handler = Mock(return_value=(307, {"Location": location}))
    post = serve("fastapi", client, handler)
    forwarded = {"X-Forwarded-Host": "shop.example, edge", "X-Forwarded-Proto": "https, http"}
    headers = {**KEY, **forwarded, "Host": "web-1"}

    assert outcome_of(lambda: post("/pay", b"", headers), handler) == outcome


def test_the_default_redirect_of_fastapi_is_replayed(client: tenure.Client, name: str) -> None:
    app, charge = fastapi.FastAPI(), Mock()

    @app.post("/payments")
    @client.idempotent(service=name, caller=lambda request: "ada")
    async def pay() -> Any:
        charge()
        return fastapi.responses.RedirectResponse("/receipts/1")

    assert outcome_of(lambda: django_site.asgi(app)("/payments", b"", KEY), charge) == "store"


# Conflicts.


@pytest.mark.parametrize(
    "error, outcome",
    [
        (ValueError("a violated constraint"), "unknown"),
        (tenure.HeldError({"code": "HELD"}), "unknown"),
        (tenure.InFlightError({"code": "IN_FLIGHT"}), "unknown"),
        (tenure.RetryableError(), "release"),
    ],
    ids=lambda value: value if isinstance(value, str) else type(value).__name__,
)
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_an_error_that_becomes_a_409_is_not_stored(
    client: tenure.Client, framework: str, error: Exception, outcome: str
) -> None:
    handler = Mock(side_effect=error)
    post = serve(framework, client, handler)

    assert outcome_of(lambda: post("/pay", b"", KEY), handler) == outcome


def test_an_error_handler_can_free_the_key(client: tenure.Client, name: str) -> None:
    handler = Mock(side_effect=tenure.HeldError({"code": "HELD"}))
    app = flask.Flask("shop")
    app.post("/pay")(client.idempotent(service=name, caller=lambda _: "ann")(lambda: handler()))
    app.errorhandler(tenure.HeldError)(lambda error: ("", 409, {"Retry-After": "1"}))

    assert outcome_of(lambda: django_site.wsgi(app)("/pay", b"", KEY), handler) == "release"


@pytest.mark.parametrize("framework", ["flask", "fastapi", "ninja"])
def test_a_409_that_the_handler_raises_on_purpose_is_stored(
    client: tenure.Client, framework: str
) -> None:
    def refuse() -> None:
        from ninja.errors import HttpError

        if framework == "flask":
            flask.abort(409)
        raise HttpError(409, "sold") if framework == "ninja" else fastapi.HTTPException(409)

    handler = Mock(side_effect=refuse)
    post = serve(framework, client, handler)

    assert outcome_of(lambda: post("/pay", b"", KEY), handler) == "store"


@pytest.mark.parametrize(
    "headers, statuses",
    [({}, [500, 409, 201]), ({"Idempotency-Outcome": "final"}, [500, 409, 409])],
)
def test_a_409_after_an_unknown_outcome_is_stored_only_if_it_is_final(
    client: tenure.Client, headers: dict[str, str], statuses: list[int]
) -> None:
    handler = Mock(side_effect=[(500, {}), (409, headers), (201, {})])
    post = serve("flask", client, handler, on_unknown="retry")

    assert [post("/pay", b"", KEY).status for _ in range(3)] == statuses


def test_a_webhook_runs_again_after_any_409(client: tenure.Client) -> None:
    handler = Mock(side_effect=[(409, {}), ValueError(), (200, {})])
    post = serve("flask", client, handler, profile="webhook")

    assert [post("/pay", b"", KEY).status for _ in range(4)] == [409, 409, 200, 200]


@pytest.mark.parametrize("options", [{"profile": "webhook"}, {"on_unknown": "retry"}])
def test_only_a_webhook_is_left_to_its_provider(
    client: tenure.Client, name: str, options: Any
) -> None:
    app = flask.Flask("shop")
    idempotent = client.idempotent(service=name, caller=lambda _: "ann", **options)
    app.post("/pay")(idempotent(lambda: ("", 500)))

    django_site.wsgi(app)("/pay", b"", {"Idempotency-Key": name})

    record = client.read("idempotency:get", {"scope": f"{name} ann POST /pay", "key": name})
    assert record["record"].get("webhook", False) == ("profile" in options)


@pytest.mark.parametrize("status, outcome", [(201, "unknown"), (409, "store")])
def test_a_failed_commit_that_becomes_a_409_leaves_the_outcome_unknown(
    client: tenure.Client, name: str, status: int, outcome: str
) -> None:
    from django.db import transaction

    handler = Mock(side_effect=lambda: django.http.HttpResponse(status=status))
    view: Any = client.idempotent(service=name, caller=lambda _: "ann")(lambda request: handler())

    def commit_and_fail(request: Any) -> Any:
        calls = handler.call_count
        with transaction.atomic():
            response = view(request)
            if handler.call_count > calls:
                raise ValueError("a deferred constraint is violated")
        return response

    post = django_site.serve("pay", commit_and_fail, [f"{__name__}.Conflicts"], "wsgi")

    assert outcome_of(lambda: post("/pay", b"", KEY), handler) == outcome
