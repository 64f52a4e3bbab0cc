"""`@idempotent` behaves in the same way in Flask, Django and FastAPI."""

import asyncio
import contextlib
import functools
import json
import re
import threading
import uuid
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import anyio.to_thread
import django.http
import django.test
import django_site
import fastapi
import fastapi.responses
import fastapi.testclient
import flask
import httpx
import pytest
import tenure
import werkzeug
from conftest import HERE, Network, Server
from django.utils.decorators import method_decorator
from django.views import View
from patience import LONG, SOON, skip, until
from starlette.applications import Starlette
from starlette.routing import Route, Router
from tenure._transport.core import Core
from tenure._transport.flows import NoResponse, Pause
from tenure._web.decorator import WAIT
from test_once import removal


class ProviderError(Exception):
    """Has a status like the exceptions of a framework, but comes from a payment provider."""

    code = status_code = 404


class Shop:
    """The work of the handlers, and a record of it."""

    def __init__(self) -> None:
        self.paid: list[str] = []
        self.effect_keys: list[str] = []
        self.inside, self.go_on = threading.Event(), threading.Event()
        self.go_on.set()

    def pay(self, kind: str) -> dict[str, Any]:
        self.paid.append(kind)
        self.effect_keys.append(tenure.effect_key())
        self.inside.set()
        assert self.go_on.wait(SOON)
        if kind == "bug":
            raise ProviderError("in the middle")
        if kind in ("declined", "unreachable"):
            raise tenure.RetryableError if kind == "declined" else ConnectionRefusedError
        return {"payment": len(self.paid)}


class Response(NamedTuple):
    status: int
    body: bytes
    headers: dict[str, str]


# Sends `POST /pay/<kind>`.
Send = Callable[..., Response]


def settle(attempt: tenure.UnknownAttempt, request: Any) -> tenure.Decision:
    """Decides as the header `Ledger` says."""
    if request.headers.get("Ledger") == "paid":
        return tenure.Done([attempt.effect_key, attempt.reason], 201, {"x-receipt": "7"})
    return tenure.NotDone() if "Ledger" in request.headers else tenure.Undecided()


def options() -> dict[str, Any]:
    return {
        "key": lambda request: request.headers["Idempotency-Key"],
        "caller": lambda request: request.headers["X-User"],
        "service": "shop",
        "wait": 0,
    }


def chunks(kind: str, paid: dict[str, Any]) -> Iterator[bytes]:
    yield json.dumps(paid).encode()
    if kind == "broken":
        raise ProviderError("in the stream")
    yield tenure.effect_key().encode()
    yield b"x" * (300_000 if kind == "large" else 3)


def in_flask(client: tenure.Client, shop: Shop) -> Send:
    app = flask.Flask("shop")
    app.testing = True  # Exceptions of handlers reach the test.

    @app.before_request
    def read() -> None:
        if "X-Read" in flask.request.headers:
            assert flask.request.form["eur"]

    @app.post("/pay/<kind>")
    @client.idempotent(**options())
    def pay(kind: str) -> Any:
        paid = shop.pay(kind)
        if kind == "refused":
            flask.abort(403)
        if kind == "missing":
            flask.abort(404)
        if kind == "file":
            return flask.send_file(__file__)
        if kind in ("stream", "large", "broken"):
            return flask.Response(chunks(kind, paid))
        if kind in ("final", "retryable"):
            return paid, 500, {"Idempotency-Outcome": kind}
        return paid, 201

    def send(kind: str, headers: dict[str, str], body: bytes, content_type: str) -> Response:
        browser = app.test_client()
        received = browser.post(
            f"/pay/{kind}", headers=headers, data=body, content_type=content_type
        )
        return Response(received.status_code, received.data, dict(received.headers))

    return send


def reading(get_response: Any) -> Any:
    """Reads the form before the handler, like CSRF middleware."""

    def serve(request: Any) -> Any:
        assert "X-Read" not in request.headers or request.POST["eur"]
        return get_response(request)

    return serve


def in_django(client: tenure.Client, shop: Shop, style: str, entry: str) -> Send:
    def pay(request: Any, kind: str) -> Any:
        assert "X-Read" not in request.headers or request.POST["eur"]
        paid = shop.pay(kind)
        if kind == "refused":
            raise django.core.exceptions.PermissionDenied
        if kind == "missing":
            raise django.http.Http404
        if kind == "file":
            return django.http.FileResponse(open(__file__, "rb"))
        if kind in ("stream", "large", "broken"):
            return django.http.StreamingHttpResponse(chunks(kind, paid))
        if kind in ("final", "retryable"):
            return django.http.JsonResponse(paid, status=500, headers={"Idempotency-Outcome": kind})
        return django.http.JsonResponse(paid, status=201)

    async def pay_async(request: Any, kind: str) -> Any:
        return await asyncio.to_thread(pay, request, kind)

    idempotent = client.idempotent(**options())
    if style == "class":

        @method_decorator(idempotent, name="dispatch")
        class Pay(View):  # type: ignore[misc]
            post = staticmethod(pay_async)

        return sent_by_django(Pay.as_view(), entry)
    if style == "ninja":
        import ninja

        api = ninja.NinjaAPI(urls_namespace=uuid.uuid4().hex)

        @api.post("/{kind}", response={201: dict[str, int]})
        @idempotent
        def pay_in_ninja(request: django.http.HttpRequest, kind: str) -> Any:
            return ninja.Status(201, shop.pay(kind)) if kind == "card" else pay(request, kind)

        return sent_by_django(api.urls, entry, "pay/")
    return sent_by_django(idempotent(pay_async if style == "async" else pay), entry)


def sent_by_django(handler: Any, entry: str = "test", route: str = "pay/<kind>") -> Send:
    post = django_site.serve(route, handler, [f"{__name__}.reading"], entry, raises=True)

    def send(kind: str, headers: dict[str, str], body: bytes, content_type: str) -> Response:
        received = post(f"/pay/{kind}", body, {**headers, "Content-Type": content_type})
        return Response(received.status, received.body, dict(received.headers))

    return send


def in_rest(client: tenure.Client, shop: Shop) -> Send:
    """Django's REST framework."""
    from rest_framework import exceptions, response, views

    class Pay(views.APIView):  # type: ignore[misc]
        authentication_classes = ()
        permission_classes = ()

        @client.idempotent(**options())
        def post(self, request: Any, kind: str) -> Any:
            paid = shop.pay(kind)
            if kind == "refused":
                raise exceptions.PermissionDenied
            if kind == "missing":
                raise exceptions.NotFound
            if kind == "file":
                return django.http.FileResponse(open(__file__, "rb"))
            if kind in ("stream", "large", "broken"):
                return django.http.StreamingHttpResponse(chunks(kind, paid))
            if kind in ("final", "retryable"):
                return response.Response(paid, 500, headers={"Idempotency-Outcome": kind})
            return response.Response(paid, status=201)

    return sent_by_django(Pay.as_view())


def in_fastapi(client: tenure.Client | tenure.AsyncClient, shop: Shop, is_async: bool) -> Send:
    async def read(request: fastapi.Request) -> None:
        if "X-Read" in request.headers:
            assert (await request.form())["eur"]

    app = fastapi.FastAPI(dependencies=[fastapi.Depends(read)])

    def respond_to(kind: str) -> Any:
        paid = shop.pay(kind)
        if kind == "refused":
            raise fastapi.HTTPException(403)
        if kind == "missing":
            raise fastapi.HTTPException(404)
        if kind == "file":
            return fastapi.responses.FileResponse(__file__)
        if kind in ("stream", "large", "broken"):
            return fastapi.responses.StreamingResponse(chunks(kind, paid))
        if kind in ("final", "retryable"):
            headers = {"Idempotency-Outcome": kind}
            return fastapi.responses.JSONResponse(paid, 500, headers=headers)
        return paid

    if is_async:

        @app.post("/pay/{kind}", status_code=201)
        @client.idempotent(**options())
        async def pay(kind: str, response: fastapi.Response) -> Any:
            response.headers["X-Kind"] = kind
            return await asyncio.to_thread(respond_to, kind)

    else:

        @app.post("/pay/{kind}", status_code=201)
        @client.idempotent(**options())
        def pay_in_thread(kind: str) -> Any:
            return respond_to(kind)

    def send(kind: str, headers: dict[str, str], body: bytes, content_type: str) -> Response:
        browser = fastapi.testclient.TestClient(app)
        headers = {**headers, "content-type": content_type}
        received = browser.post(f"/pay/{kind}", headers=headers, content=body)
        return Response(received.status_code, received.content, dict(received.headers))

    return send


@pytest.fixture
def shop() -> Shop:
    return Shop()


@pytest.fixture(
    params=[
        *("flask", "fastapi", "fastapi in threads", "django rest", "django ninja wsgi"),
        *("django sync test", "django sync wsgi", "django sync asgi"),
        *("django async test", "django async asgi", "django class asgi"),
    ]
)
def pay(request: Any, server: Server, client: tenure.Client, shop: Shop, name: str) -> Send:
    if request.param == "flask":
        send = in_flask(client, shop)
    elif request.param == "django rest":
        send = in_rest(client, shop)
    elif request.param.startswith("django"):
        send = in_django(client, shop, *request.param.split()[1:])
    elif request.param == "fastapi":
        send = in_fastapi(tenure.AsyncClient(server.address), shop, True)
    else:
        send = in_fastapi(client, shop, False)

    def pay(
        kind: str = "card",
        key: str | None = "k-1",
        user: str | None = "ann",
        body: bytes = b'{"eur": 30}',
        content_type: str = "application/json",
        **headers: str,
    ) -> Response:
        # Each test has its own users, so that tests do not share keys.
        if user is not None:
            headers["X-User"] = f"{name}-{user}"
        if key is not None:
            headers["Idempotency-Key"] = key
        return send(kind, headers, body, content_type)

    return pay


def is_replay(response: Response) -> bool:
    return {name.lower(): value for name, value in response.headers.items()}.get(
        "idempotent-replayed"
    ) == "true"


def test_a_request_runs_once(pay: Send, shop: Shop) -> None:
    first, again = pay(), pay(body=b'{ "eur":30 }')
    assert (first.status, json.loads(first.body)) == (201, {"payment": 1})
    assert (again.status, again.body, is_replay(again)) == (201, first.body, True)
    assert not is_replay(first)
    assert again.headers.get("content-type", again.headers.get("Content-Type")) == (
        first.headers.get("content-type", first.headers.get("Content-Type"))
    )
    # FastAPI's handler sets this header on its `response` parameter.
    assert first.headers.get("x-kind") == again.headers.get("x-kind")
    assert pay(body=b'{"eur": 31}').status == 422
    assert shop.paid == ["card"]


@pytest.fixture
def settling(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(tenure.Client.idempotent.__kwdefaults__ or {}, "settle", settle)


def test_settle_decides_an_unknown_outcome(settling: None, pay: Send, shop: Shop) -> None:
    for _ in range(2):
        with contextlib.suppress(ProviderError):
            pay("bug", Ledger="unpaid")
    undecided = pay("bug")
    assert undecided.status == 409 and "in the middle" not in str(undecided)
    headers = httpx.Headers(undecided.headers)
    assert (headers["idempotency-retry"], headers["retry-after"]) == ("same-key", "30")
    for settled in (pay("bug", Ledger="paid"), pay("bug")):
        assert (settled.status, settled.headers["x-receipt"]) == (201, "7")
        assert json.loads(settled.body) == [shop.effect_keys[0], "ProviderError: in the middle"]
    assert shop.paid == ["bug", "bug"]


class TestAfterRestore:
    @pytest.fixture
    def server(self, restored_server: Server) -> Server:
        return restored_server

    def test_settle_decides_first(self, settling: None, pay: Send, shop: Shop) -> None:
        undecided = pay()
        assert undecided.status == 409 and b"in-flight" in undecided.body
        headers = httpx.Headers(undecided.headers)
        assert (headers["idempotency-retry"], headers["retry-after"]) == ("same-key", "5")
        for done in (pay(Ledger="paid"), pay()):
            assert (done.status, done.headers["x-receipt"], is_replay(done)) == (201, "7", True)
        assert shop.paid == []
        new = pay(key="k-2", Ledger="unpaid")
        assert (new.status, is_replay(new), shop.paid) == (201, False, ["card"])


def test_only_the_marker_releases_the_key_of_a_handler(pay: Send, shop: Shop) -> None:
    for kind in ["declined", "unreachable"] * 2:
        with contextlib.suppress(tenure.RetryableError, ConnectionRefusedError):
            pay(kind)
    assert shop.paid == ["declined", "unreachable", "declined"]


def test_a_request_whose_record_was_removed_gets_its_response(
    pay: Send, shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    deliver = Core.deliver

    def delete_first(core: Core, path: str, body: Any, *rest: Any) -> Any:
        shop.paid.append("deleted")
        yield from core.change("/v1/txn:run", removal(body))
        yield from deliver(core, path, body, *rest)

    monkeypatch.setattr(Core, "deliver", delete_first)
    assert (pay().status, shop.paid) == (201, ["card", "deleted"])


def test_requests_without_a_key_share_nothing(pay: Send, shop: Shop) -> None:
    assert [pay(key=None).status, pay(key="").status, pay(key="").status] == [400, 400, 400]
    assert shop.paid == []


def test_a_request_without_a_caller_is_refused(pay: Send, shop: Shop) -> None:
    assert pay(user=None).status in (400, 401)
    assert shop.paid == []


def test_keys_belong_to_their_caller_and_route(pay: Send, shop: Shop) -> None:
    results = [pay(key="1"), pay(key="1", user="bob"), pay("voucher", key="1")]
    assert [json.loads(one.body)["payment"] for one in results] == [1, 2, 3]


def test_one_application_mounted_twice_has_two_routes(
    client: tenure.Client, shop: Shop, name: str
) -> None:
    app = flask.Flask("shop")

    @app.post("/pay")
    @client.idempotent(service="shop", key=lambda request: "1", caller=lambda request: name)
    def pay() -> Any:
        return shop.pay(flask.request.root_path)

    for mount in ("/eu", "/us", "/eu"):
        app.test_client().post("/pay", environ_overrides={"SCRIPT_NAME": mount})
    assert shop.paid == ["/eu", "/us"]


def test_a_route_of_fastapi_without_content_has_none(client: tenure.Client, name: str) -> None:
    app = fastapi.FastAPI()

    @app.post("/leave", status_code=204)
    @client.idempotent(service="shop", key=lambda request: "1", caller=lambda request: name)
    def leave() -> None: ...

    results = [fastapi.testclient.TestClient(app).post("/leave") for _ in range(2)]
    assert [(one.status_code, one.content) for one in results] == [(204, b"")] * 2


def test_a_route_of_fastapi_may_take_the_request(client: tenure.Client, name: str) -> None:
    app = fastapi.FastAPI()

    @app.post("/pay")
    @client.idempotent(service="shop", key=lambda request: "1", caller=lambda request: name)
    def pay(request: fastapi.Request) -> str:
        return request.method

    results = [fastapi.testclient.TestClient(app).post("/pay") for _ in range(2)]
    assert [(one.status_code, one.json()) for one in results] == [(200, "POST")] * 2


@pytest.mark.parametrize("make_caller", [object, bool])
def test_an_object_is_not_a_caller(client: tenure.Client, shop: Shop, make_caller: Any) -> None:
    """An object's text contains its address, so a retry would appear to come from another
    caller."""
    app = flask.Flask("shop")
    app.testing = True

    @app.post("/pay")
    @client.idempotent(
        service="shop", key=lambda request: "1", caller=lambda request: make_caller()
    )
    def pay() -> Any:
        return shop.pay("card")

    with pytest.raises(tenure.InvalidError, match=r"user\.id"):
        app.test_client().post("/pay")
    assert shop.paid == []


@pytest.mark.parametrize("kind", ["stream", "file"])
def test_streams_and_files_are_replayed(pay: Send, shop: Shop, kind: str) -> None:
    first, again = pay(kind), pay(kind)
    assert first.status == 200 and len(first.body) > 10
    assert (again.body, is_replay(again), shop.paid) == (first.body, True, [kind])


def test_a_too_large_response_is_reported(pay: Send, shop: Shop) -> None:
    assert len(pay("large").body) > 300_000
    assert (pay("large").status, shop.paid) == (409, ["large"])


def test_a_second_request_is_refused_while_the_first_runs(pay: Send, shop: Shop) -> None:
    shop.go_on.clear()
    first = threading.Thread(target=pay)
    first.start()
    assert shop.inside.wait(SOON)
    second = pay()
    shop.go_on.set()
    first.join()
    assert (second.status, pay().status, shop.paid) == (409, 201, ["card"])


def test_a_refusal_frees_the_key_and_a_bug_does_not(pay: Send, shop: Shop) -> None:
    assert [pay("refused").status, pay("refused").status] == [403, 403]
    with pytest.raises(ProviderError):
        pay("bug")
    doubtful = pay("bug")
    assert (doubtful.status, b"needs-reconcile" in doubtful.body) == (409, True)
    assert shop.paid == ["refused", "refused", "bug"]


def test_a_raised_4xx_is_stored_and_a_corrected_request_may_use_its_key(
    pay: Send, shop: Shop
) -> None:
    first, again = pay("missing"), pay("missing")
    assert (first.status, again.status, again.body) == (404, 404, first.body)
    assert (is_replay(again), shop.paid) == (True, ["missing"])
    assert (pay("missing", body=b"{}").status, len(shop.paid)) == (404, 2)


def test_a_stream_that_breaks_is_unknown(pay: Send, shop: Shop) -> None:
    with pytest.raises(ProviderError):
        pay("broken")
    assert (b"needs-reconcile" in pay("broken").body, shop.paid) == (True, ["broken"])


def test_the_effect_key_is_the_same_for_each_attempt_of_one_caller(pay: Send, shop: Shop) -> None:
    pay("retryable"), pay("retryable"), pay("retryable", user="bob")
    first, again, other = shop.effect_keys
    assert first == again != other
    with pytest.raises(tenure.InvalidError, match="inside a handler"):
        tenure.effect_key()


def test_a_body_may_have_16_mib(pay: Send, shop: Shop) -> None:
    def upload(key: str, size: int) -> int:
        return pay(key=key, body=bytes(size), content_type="image/png").status

    assert [upload("1", 16 << 20), upload("2", (16 << 20) + 1)] == [201, 413]
    assert shop.paid == ["card"]


def test_a_handler_can_set_the_outcome_of_its_response(pay: Send, shop: Shop) -> None:
    results = [pay(kind) for kind in ("final", "final", "retryable", "retryable")]
    assert [one.status for one in results] == [500] * 4
    assert [is_replay(one) for one in results] == [False, True, False, False]
    assert shop.paid == ["final", "retryable", "retryable"]
    assert not any("outcome" in name.lower() for one in results for name in one.headers)


@pytest.mark.parametrize("headers", [{}, {"X-Read": "1"}], ids=["", "read before"])
def test_forms_are_equal_whatever_their_boundary_and_token(
    pay: Send, shop: Shop, headers: dict[str, str]
) -> None:
    def form(boundary: str, eur: int) -> dict[str, Any]:
        fields = {"eur": eur, "csrfmiddlewaretoken": boundary}
        parts = [
            f'--{boundary}\r\ncontent-disposition: form-data; name="{name}"\r\n\r\n{value}\r\n'
            for name, value in fields.items()
        ]
        kind = f"multipart/form-data; boundary={boundary}"
        return {"body": f"{''.join(parts)}--{boundary}--\r\n".encode(), "content_type": kind}

    forms = [form("one", 30), form("other", 30), form("one", 31)]
    assert [pay(**one, **headers).status for one in forms] == [201, 201, 422]
    assert shop.paid == ["card"]


def test_bytes_that_a_parser_would_replace_are_compared(client: tenure.Client, shop: Shop) -> None:
    """Each framework decodes both values as U+FFFD."""
    sends = [in_flask(client, shop), in_fastapi(client, shop, False)]
    for send in [*sends, in_django(client, shop, "sync", "wsgi")]:
        headers = {"X-User": uuid.uuid4().hex, "Idempotency-Key": "1", "X-Read": "1"}
        kind = "application/x-www-form-urlencoded"
        bodies = (b"eur=%FE", b"eur=%FE", b"eur=%FF")
        assert [send("card", headers, body, kind).status for body in bodies] == [201, 201, 422]


SHARED = json.loads((HERE.parents[2] / "tests/clients/conformance/idempotency.json").read_text())


def test_statuses_mean_the_same_as_in_all_clients(client: tenure.Client, name: str) -> None:
    app, ran = flask.Flask("shop"), []

    @app.post("/<int:number>")
    @client.idempotent(service="shop", caller=lambda request: name)
    def respond(number: int) -> Any:
        ran.append(number)
        example = SHARED["statuses"][number]
        headers = {"Idempotency-Outcome": example.get("outcome", "")}
        if "retry_after" in example:
            headers["Retry-After"] = example["retry_after"]
        return example.get("body", ""), example["status"], headers

    for number, example in enumerate(SHARED["statuses"]):
        for _ in range(2):
            again = app.test_client().post(f"/{number}", headers={"Idempotency-Key": "1"})
        found = "release" if ran.count(number) == 2 else "unknown"
        found = "store" if "Idempotent-Replayed" in again.headers else found
        assert found == example["is"], example
        assert again.status_code == (409 if found == "unknown" else example["status"])


def test_the_defaults_are_those_of_all_clients(client: tenure.Client) -> None:
    rule = client.idempotent(service="shop", caller=str)
    assert SHARED["defaults"] == {
        "max_body_bytes": rule.max_body,
        "wait_ms": WAIT * 1000,
        "retention_ms": rule.options["retention_ms"],
        "key_retention_ms": rule.options["key_retention_ms"],
    }


def test_a_retry_waits_for_the_first_response(
    client: tenure.Client, shop: Shop, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = flask.Flask("shop")

    @app.post("/pay")
    @client.idempotent(
        service="shop", key=lambda request: "1", caller=lambda request: name, wait=SOON
    )
    def pay() -> Any:
        return shop.pay("card")

    def pause(seconds: float) -> Pause:
        shop.go_on.set()
        return Pause(seconds)

    monkeypatch.setattr("tenure._web.decorator.Pause", pause)
    shop.go_on.clear()
    first = threading.Thread(target=app.test_client().post, args=["/pay"])
    first.start()
    assert shop.inside.wait(SOON)
    assert (app.test_client().post("/pay").json, shop.paid) == ({"payment": 1}, ["card"])
    first.join()


@pytest.mark.parametrize("framework, waiters", [("flask", 4), ("fastapi", 2)])
def test_waiting_retries_leave_threads_for_other_requests(
    client: tenure.Client, shop: Shop, name: str, framework: str, waiters: int
) -> None:
    app: Any = flask.Flask("shop") if framework == "flask" else fastapi.FastAPI()
    idempotent = client.idempotent(
        service="shop", key=lambda _: "1", caller=lambda _: name, wait=LONG
    )
    app.post("/pay")(idempotent(lambda: shop.pay("card")))

    async def post() -> Any:
        if framework == "flask":
            return await asyncio.wrap_future(pool.submit(app.test_client().post, "/pay"))
        return await httpx.AsyncClient(transport=httpx.ASGITransport(app)).post("http://shop/pay")

    async def flood() -> list[int]:
        anyio.to_thread.current_default_thread_limiter().total_tokens = 8
        requests = [asyncio.ensure_future(post()) for _ in range(12)]
        await asyncio.to_thread(until, lambda: sum(one.done() for one in requests) >= 11 - waiters)
        shop.go_on.set()
        return sorted(one.status_code for one in await asyncio.gather(*requests))

    shop.go_on.clear()
    with ThreadPoolExecutor(8) as pool:
        assert asyncio.run(flood()) == [200] * (1 + waiters) + [409] * (11 - waiters)
    assert shop.paid == ["card"]


def route(framework: str, idempotent: Any, work: Callable[[bytes], int]) -> django_site.Post:
    """Serves `POST /pay`. `work` gets the raw body, and returns the status."""
    if framework == "flask":
        app = flask.Flask("shop")
        app.post("/pay")(idempotent(lambda: ("", work(flask.request.get_data()))))
        return django_site.wsgi(app)
    if framework == "fastapi":

        async def pay(request: fastapi.Request) -> Any:
            return fastapi.Response(status_code=work(await request.body()))

        api = fastapi.FastAPI()
        api.post("/pay")(idempotent(pay))
        return django_site.asgi(api)
    if framework == "fastapi thread":
        api = fastapi.FastAPI()
        api.post("/pay")(idempotent(lambda: fastapi.Response(status_code=work(b""))))
        return django_site.asgi(api)
    view = idempotent(lambda request: django.http.HttpResponse(status=work(request.body)))
    return django_site.serve("pay", view, [], framework.split()[1])


FRAMEWORKS = ["flask", "fastapi", "django wsgi", "django asgi", "django test"]


@pytest.mark.parametrize("framework", [*FRAMEWORKS, "fastapi thread"])
def test_by_default_a_retry_waits_only_where_that_is_cheap(
    client: tenure.Client, shop: Shop, name: str, framework: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def pause(seconds: float) -> Pause:
        shop.go_on.set()
        return Pause(seconds)

    monkeypatch.setattr("tenure._web.decorator.Pause", pause)
    monkeypatch.setattr("tenure._web.decorator.WAIT", LONG)
    idempotent = client.idempotent(
        service="shop", key=lambda _: "1", caller=lambda _: name, ttl=LONG
    )
    post = route(framework, idempotent, lambda body: 201 if shop.pay("card") else 500)
    shop.go_on.clear()
    with ThreadPoolExecutor(1) as pool:
        pool.submit(post, "/pay", b"", {})
        assert shop.inside.wait(SOON)
        retry = post("/pay", b"", {})
        shop.go_on.set()
    assert retry.status == (201 if framework in ("fastapi", "django asgi") else 409)
    assert shop.paid == ["card"]


def test_the_lease_is_15_seconds_and_is_renewed_while_the_event_loop_is_blocked(
    client: tenure.Client, name: str, network: Network
) -> None:
    def work(body: bytes) -> int:
        skip(5)
        until(lambda: network.calls("idempotency:heartbeat"), "the renewal")
        return 201

    post = route(
        "fastapi", client.idempotent(service="shop", key=lambda _: "1", caller=lambda _: name), work
    )
    assert post("/pay", b"", {}).status == 201
    begin = next(one for one in network.requests if one.url.endswith("idempotency:begin"))
    assert json.loads(begin.body)["attempt_ttl_ms"] == 15_000


def test_a_request_that_outlasts_its_lease_runs_once_and_is_stored(
    client: tenure.Client, name: str, network: Network
) -> None:
    dropped, runs = NoResponse("the test has dropped it", sent=False), []

    def work(body: bytes) -> int:
        runs.append(body)
        network.intercept = lambda it: dropped if it.url.endswith("heartbeat") else None
        with ThreadPoolExecutor(1) as pool:
            pool.submit(until, lambda: b"needs-reconcile" in post("/pay", b"", {}).body).result()
        return 201

    post = route(
        "flask",
        client.idempotent(service="shop", key=lambda _: "1", caller=lambda _: name, ttl=1),
        work,
    )
    # On a stalled machine, the lease can end before the handler begins.
    until(lambda: post("/pay", b"", {}).status == 201, "the first response")
    assert (post("/pay", b"", {}).status, len(runs)) == (201, 1)


@pytest.mark.parametrize("key", ["/events/0/id", "X-Event"])
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_only_a_success_ends_a_webhook_event(
    client: tenure.Client, name: str, framework: str, key: str
) -> None:
    def deliver(status: int, id: object = 7, path: str = "/pay") -> int:
        body = json.dumps({"events": [{"id": id}], "status": status}).encode()
        return post(path, body, {"X-Event": str(id)}).status

    caller = (lambda request: "guest") if key == "X-Event" else None
    idempotent = client.idempotent(profile="webhook", key=key, caller=caller, service=name)
    post = route(framework, idempotent, lambda body: json.loads(body)["status"])
    assert [deliver(one) for one in (400, 302, 500, 201, 202)] == [400, 302, 500, 201, 201]
    assert [deliver(202, id=8), deliver(202, path="/pay?shop=2")] == [202, 202]
    assert {deliver(200, id) for id in (None, "undefined", True, {"a": 1})} == {400}
    assert {post("/pay", body, {}).status for body in (b"", b"[]", b"7", b"\xff")} == {400}


@pytest.mark.parametrize(
    "given, wrong",
    [
        ({}, "caller"),
        ({"profile": "hook"}, "profile"),
        ({"profile": "webhook", "service": 7}, "service"),
        ({"profile": "webhook", "on_unknown": "ask"}, "on_unknown"),
        ({"profile": "webhook", "retention": 2}, "retention"),
        ({"caller": str, "service": "shop", "random_keys": "[a-z"}, "random_keys"),
        ({"caller": str, "service": "shop", "random_keys": re.compile(b"a")}, "random_keys"),
        ({"caller": str, "service": "shop", "ignore_key": "/login"}, "ignore_key"),
    ],
)
def test_wrong_options_fail_at_the_start(client: tenure.Client, given: Any, wrong: str) -> None:
    with pytest.raises(tenure.InvalidError, match=f"{wrong} is"):
        client.idempotent(**given)


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_any_result_of_an_operator_is_a_valid_response(
    client: tenure.Client, name: str, framework: str
) -> None:
    post = route(framework, client.idempotent(caller=lambda _: "ann", service=name), lambda _: 500)
    invalid = {"Content-Length": "99", "Transfer-Encoding": "chunked", "a b": "c", "d": "€"}
    headers = [{"name": header, "value": value} for header, value in invalid.items()]
    for result, status, body in [
        ({}, 200, b""),
        *(({"status": one, "body": "paid"}, 200, b"paid") for one in (0, 101, 600)),
        *(({"status": one, "body": "paid"}, one, b"") for one in (204, 304)),
        ({"status": 299, "body": "paid", "headers": headers}, 299, b"paid"),
    ]:
        key = uuid.uuid4().hex
        assert post("/pay", b"", {"Idempotency-Key": key}).status == 500
        record = {"scope": f"{name} ann POST /pay", "key": key}
        client.change("idempotency:reconcile", {**record, "complete": result})
        retry = post("/pay", b"", {"Idempotency-Key": key})
        assert (retry.status, retry.body) == (status, body)
        assert not any(value in retry.header(one.lower()) for one, value in invalid.items())


def test_fastapi_takes_the_caller_from_a_dependency(client: tenure.Client, name: str) -> None:
    app = fastapi.FastAPI()

    def user(authorization: str = fastapi.Header()) -> str:
        return f"{name}-{authorization}"

    @app.post("/pay")
    @client.idempotent(service="shop", caller=fastapi.Depends(user))
    def pay() -> str:
        return uuid.uuid4().hex

    def post(user: str) -> Any:
        headers = {"Authorization": user, "Idempotency-Key": "1"}
        return fastapi.testclient.TestClient(app).post("/pay", headers=headers).json()

    assert post("ann") == post("ann") != post("bob")
    parameters = app.openapi()["paths"]["/pay"]["post"]["parameters"]
    found = {(one["in"], one["name"]) for one in parameters}
    assert found == {("header", "Idempotency-Key"), ("header", "authorization")}


@pytest.mark.skipif(not hasattr(fastapi, "sse"), reason="this FastAPI has no routes with `yield`")
@pytest.mark.parametrize("is_async", [False, True])
def test_a_route_of_fastapi_may_yield(
    client: tenure.Client, shop: Shop, name: str, is_async: bool
) -> None:
    def events() -> Iterator[dict[str, int]]:
        yield shop.pay("card")

    async def async_events() -> AsyncIterator[dict[str, int]]:
        yield shop.pay("card")

    app, idempotent = (
        fastapi.FastAPI(),
        client.idempotent(service="shop", caller=lambda request: name),
    )
    route = app.post("/pay", response_class=fastapi.sse.EventSourceResponse)
    route(idempotent(async_events) if is_async else idempotent(events))
    browser = fastapi.testclient.TestClient(app, headers={"Idempotency-Key": "1"})
    first, again, other = (browser.post("/pay", content=body) for body in ("a", "a", "b"))
    assert first.text.startswith('data: {"payment":')
    assert (again.text, again.headers["idempotent-replayed"]) == (first.text, "true")
    assert (other.status_code, other.json()["status"], shop.paid) == (422, 422, ["card"])


def test_a_route_of_starlette_runs_once(client: tenure.Client, shop: Shop, name: str) -> None:
    @client.idempotent(service="shop", key=lambda request: "1", caller=lambda request: name)
    async def pay(request: Any) -> Any:
        return fastapi.responses.JSONResponse([shop.pay("card"), await request.json()])

    routes = [Route("/pay", pay, methods=["POST"])]
    browser = fastapi.testclient.TestClient(Starlette(routes=routes))
    assert [browser.post("/pay", json=7).json() for _ in range(2)] == [[{"payment": 1}, 7]] * 2
    # Nothing has wrapped a bare router, so the outcome could only be guessed.
    with pytest.raises(tenure.InvalidError, match="AsgiMiddleware"):
        fastapi.testclient.TestClient(Router(routes)).post("/pay", json=7)
    browser = fastapi.testclient.TestClient(tenure.AsgiMiddleware(Router(routes)))
    assert (browser.post("/pay", json=7).status_code, shop.paid) == (200, ["card"])


def test_flask_fails_if_it_cannot_see_the_outcome(client: tenure.Client, name: str) -> None:
    app = flask.Flask("shop")
    app.config["PROPAGATE_EXCEPTIONS"] = True
    app.post("/pay")(client.idempotent(service="shop", caller=lambda request: name)(lambda: "paid"))
    with pytest.raises(tenure.InvalidError, match="WsgiMiddleware"):
        werkzeug.Client(app.wsgi_app).post("/pay", environ_base={"REMOTE_ADDR": "10.0.0.7"})


def test_unit_tests_can_call_handlers_directly(
    client: tenure.Client, shop: Shop, name: str
) -> None:
    idempotent: Any = client.idempotent(
        service="shop", key=lambda request: "1", caller=lambda request: name
    )
    view = idempotent(lambda request: django.http.JsonResponse(shop.pay("django")))
    handler = idempotent(lambda kind: shop.pay(kind))
    for _ in range(2):
        assert json.loads(view(django.test.RequestFactory().post("/a")).content) == {"payment": 1}
        with flask.Flask("shop").test_request_context("/b", method="POST"):
            assert flask.make_response(handler("flask")).json == {"payment": 2}
    # When called directly, a FastAPI handler has no request.
    assert handler("fastapi") == {"payment": 3}


def test_an_unavailable_store_is_a_503_without_its_address(
    client: tenure.Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise tenure.StoreUnavailableError({"code": "STORE_UNAVAILABLE", "detail": "db.internal"})

    monkeypatch.setattr(client._core, "wait", refuse)
    monkeypatch.setattr("tenure._default.default", lambda: client)
    app = flask.Flask("shop")
    app.post("/pay")(
        tenure.idempotent(service="shop", key=lambda _: "1", caller=lambda _: name)(lambda: "paid")
    )
    response = app.test_client().post("/pay")
    assert (response.status_code, response.headers["retry-after"]) == (503, "1")
    assert "db.internal" not in response.text
    assert json.loads(response.text)["error"]["type"] == "api_error"


def test_the_default_client_is_chosen_for_each_request(
    client: tenure.Client, name: str, reserved: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = flask.Flask("shop")
    monkeypatch.setattr("tenure._default.default", lambda: tenure.Client(reserved, timeout=0.1))
    app.post("/pay")(
        tenure.idempotent(service="shop", key=lambda _: "1", caller=lambda _: name)(lambda: "paid")
    )
    assert app.test_client().post("/pay").status_code == 503
    monkeypatch.setattr("tenure._default.default", lambda: client)
    assert app.test_client().post("/pay").status_code == 200


@pytest.mark.parametrize("yields", [False, True])
def test_a_plain_decorator_may_wrap_an_async_route(
    client: tenure.Client, name: str, yields: bool
) -> None:
    def logged(handler: Any) -> Any:
        return functools.wraps(handler)(lambda **arguments: handler(**arguments))

    async def pay() -> Any:
        return {"payment": uuid.uuid4().hex}

    async def stream() -> Any:
        yield {"payment": uuid.uuid4().hex}

    app = fastapi.FastAPI()
    app.post("/plain")(logged(stream if yields else pay))
    idempotent = client.idempotent(
        service="shop", key=lambda request: "1", caller=lambda request: name
    )
    app.post("/pay")(idempotent(logged(stream if yields else pay)))
    post = django_site.asgi(app)
    if b"payment" not in post("/plain", b"", {}).body:
        pytest.skip("this version of FastAPI does not support such a route")
    first, again = post("/pay", b"", {}), post("/pay", b"", {})
    assert (first.status, b"payment" in first.body, again.body) == (200, True, first.body)


def test_a_plain_handler_never_blocks_the_event_loop(client: tenure.Client, name: str) -> None:
    @client.idempotent(service="shop", key=lambda request: "1", caller=lambda request: name)
    def pay(request: Any) -> Any:
        pytest.fail("the handler runs")

    async def route(request: Any) -> Any:
        return pay(request)

    app = Starlette(routes=[Route("/pay", route, methods=["POST"])])
    with pytest.raises(TypeError, match="async def"):
        django_site.asgi(app, raises=True)("/pay", b"", {})


@pytest.mark.parametrize(
    "key, caller, status",
    [("event-None", "ann", 400), (("event", object()), "ann", 400), ("1", "user-None", 401)],
)
def test_a_key_or_caller_made_by_mistake_is_refused(
    client: tenure.Client, shop: Shop, key: object, caller: str, status: int
) -> None:
    app = flask.Flask("shop")
    idempotent = client.idempotent(
        service="shop", key=lambda request: key, caller=lambda request: caller
    )
    app.post("/pay")(idempotent(lambda: shop.pay("card")))
    assert (app.test_client().post("/pay").status_code, shop.paid) == (status, [])


@pytest.mark.parametrize("limit", [50e6, float("inf")])
def test_max_body_may_be_a_float(client: tenure.Client, name: str, limit: Any) -> None:
    app = flask.Flask("shop")
    idempotent = client.idempotent(
        service="shop", key=lambda request: "1", caller=lambda _: name, max_body=limit
    )
    app.post("/pay")(idempotent(lambda: "paid"))
    as_gunicorn = {"wsgi.input_terminated": True}
    assert app.test_client().post("/pay", environ_overrides=as_gunicorn).status_code == 200
