"""`@idempotent` is refused where it would protect nothing."""

import functools
import uuid
from collections.abc import Callable
from typing import Any

import django_site  # noqa: F401
import fastapi
import flask
import ninja
import pytest
import tenure
from flask.views import MethodView
from starlette.applications import Starlette


def starlette_route(path: str) -> Callable[[Any], Any]:
    def add(handler: Any) -> Any:
        Starlette().add_route(path, handler, methods=["POST"])
        return handler

    return add


ROUTES: dict[str, Callable[[], Any]] = {
    "flask": lambda: flask.Flask("shop").post,
    "flask route": lambda: functools.partial(flask.Flask("shop").route, methods=["GET", "post"]),
    "blueprint": lambda: flask.Blueprint("shop", "shop").post,
    "fastapi": lambda: fastapi.FastAPI().post,
    "fastapi router": lambda: fastapi.APIRouter().post,
    "starlette": lambda: starlette_route,
    "ninja": lambda: ninja.NinjaAPI(urls_namespace=uuid.uuid4().hex).post,
    "ninja router": lambda: ninja.Router().post,
}


@pytest.fixture(params=ROUTES)
def route(request: Any) -> Any:
    return ROUTES[request.param]()


def idempotent() -> Any:
    return tenure.idempotent(service="shop", caller=lambda request: "ada")


def logged(handler: Any) -> Any:
    return functools.wraps(handler)(lambda *args, **options: handler(*args, **options))


def pay_function() -> Any:
    def pay(request: Any) -> None: ...

    pay.__annotations__ = {}
    return pay


@pytest.mark.parametrize("between", [lambda handler: handler, logged])
def test_the_decorator_above_the_route_is_refused(route: Any, between: Any) -> None:
    with pytest.raises(tenure.InvalidError, match=r"`pay` is already a route.*below the route"):
        idempotent()(between(route("/pay")(pay_function())))


def test_the_decorator_between_two_routes_is_refused(route: Any) -> None:
    with pytest.raises(tenure.InvalidError, match="already a route"):
        route("/v2/pay")(idempotent()(route("/v1/pay")(pay_function())))


@pytest.mark.parametrize(
    ("create", "get"),
    [
        (lambda: flask.Flask("shop"), "get"),
        (lambda: flask.Flask("shop"), "route"),
        (lambda: flask.Blueprint("shop", "shop"), "get"),
        (fastapi.FastAPI, "get"),
        (ninja.Router, "get"),
    ],
)
def test_a_function_can_be_a_plain_route_for_reads_too(create: Any, get: str) -> None:
    pay = getattr(create(), get)("/quote")(pay_function())

    create().post("/pay")(idempotent()(pay))


def test_a_factory_can_protect_one_function_again_and_again(route: Any) -> None:
    pay = pay_function()

    route("/pay")(idempotent()(pay))
    idempotent()(pay)


def test_a_class_is_refused() -> None:
    with pytest.raises(tenure.InvalidError, match="decorate its method"):
        idempotent()(type("Pay", (MethodView,), {}))


def test_a_service_from_a_file_with_windows_line_ends_is_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("TENURE_SERVICE", "shop\r")

    with pytest.raises(tenure.InvalidError, match="Windows line ends"):
        tenure.idempotent(caller=lambda request: "ada")
