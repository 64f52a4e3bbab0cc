"""`@idempotent` behaves in the same way in Flask, Django and FastAPI."""

from __future__ import annotations

import asyncio
import json
import threading
from typing import Any, Callable, Dict, Iterator, List, NamedTuple, Optional, Union

import django
import fastapi
import fastapi.responses
import fastapi.testclient
import flask
import pytest
import tenure
from conftest import Server
from django.conf import settings as django_settings
from patience import SOON

django_settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    DEBUG_PROPAGATE_EXCEPTIONS=True,
    REST_FRAMEWORK={"UNAUTHENTICATED_USER": None},
)
django.setup()

import django.http  # noqa: E402
import django.test  # noqa: E402
import django.urls  # noqa: E402

urlpatterns: List[Any] = []


class ProviderError(Exception):
    """Has a status like the exceptions of a framework, but comes from a payment provider."""

    code = status_code = 404


class Shop:
    """The work of the handlers, and a record of it."""

    def __init__(self) -> None:
        self.paid: List[str] = []
        self.inside, self.go_on = threading.Event(), threading.Event()
        self.go_on.set()

    def pay(self, kind: str) -> Dict[str, Any]:
        self.paid.append(kind)
        self.inside.set()
        assert self.go_on.wait(SOON)
        if kind == "bug":
            raise ProviderError("in the middle")
        return {"payment": len(self.paid)}


class Response(NamedTuple):
    status: int
    body: bytes
    headers: Dict[str, str]


# Sends `POST /pay/<kind>`.
Send = Callable[..., Response]
KEY = "HTTP_IDEMPOTENCY_KEY"


def options() -> Dict[str, Any]:
    return {
        "key": lambda request: request.headers["Idempotency-Key"],
        "caller": lambda request: request.headers["X-User"],
    }


def chunks(kind: str, paid: Dict[str, Any]) -> Iterator[bytes]:
    yield json.dumps(paid).encode()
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
        if kind == "file":
            return flask.send_file(__file__)
        if kind in ("stream", "large"):
            return flask.Response(chunks(kind, paid))
        if kind in ("final", "retryable"):
            return paid, 500, {"Idempotency-Outcome": kind}
        return paid, 201

    def send(kind: str, headers: Dict[str, str], body: bytes, content_type: str) -> Response:
        browser = app.test_client()
        answer = browser.post(f"/pay/{kind}", headers=headers, data=body, content_type=content_type)
        return Response(answer.status_code, answer.data, dict(answer.headers))

    return send


def reading(get_response: Any) -> Any:
    """Reads the form before the handler, like the middleware against forgery."""

    def serve(request: Any) -> Any:
        assert "X-Read" not in request.headers or request.POST["eur"]
        return get_response(request)

    return serve


def in_django(client: tenure.Client, shop: Shop, is_async: bool) -> Send:
    def pay(request: Any, kind: str) -> Any:
        assert "X-Read" not in request.headers or request.POST["eur"]
        paid = shop.pay(kind)
        if kind == "refused":
            raise django.core.exceptions.PermissionDenied
        if kind == "file":
            return django.http.FileResponse(open(__file__, "rb"))
        if kind in ("stream", "large"):
            return django.http.StreamingHttpResponse(chunks(kind, paid))
        if kind in ("final", "retryable"):
            return django.http.JsonResponse(paid, status=500, headers={"Idempotency-Outcome": kind})
        return django.http.JsonResponse(paid, status=201)

    async def pay_async(request: Any, kind: str) -> Any:
        return await asyncio.get_running_loop().run_in_executor(None, pay, request, kind)

    return sent_by_django(client.idempotent(**options())(pay_async if is_async else pay))


def sent_by_django(handler: Any) -> Send:
    urlpatterns[:] = [django.urls.path("pay/<kind>", handler)]
    django.urls.clear_url_caches()
    django_settings.MIDDLEWARE = [f"{__name__}.reading"]

    def send(kind: str, headers: Dict[str, str], body: bytes, content_type: str) -> Response:
        browser = django.test.Client()
        answer = browser.post(f"/pay/{kind}", body, content_type, headers=headers)
        body = b"".join(answer.streaming_content) if answer.streaming else answer.content
        return Response(answer.status_code, body, dict(answer.items()))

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
            if kind == "file":
                return django.http.FileResponse(open(__file__, "rb"))
            if kind in ("stream", "large"):
                return django.http.StreamingHttpResponse(chunks(kind, paid))
            if kind in ("final", "retryable"):
                return response.Response(paid, 500, headers={"Idempotency-Outcome": kind})
            return response.Response(paid, status=201)

    return sent_by_django(Pay.as_view())


def in_fastapi(
    client: Union[tenure.Client, tenure.AsyncClient], shop: Shop, is_async: bool
) -> Send:
    async def read(request: fastapi.Request) -> None:
        if "X-Read" in request.headers:
            assert (await request.form())["eur"]

    app = fastapi.FastAPI(dependencies=[fastapi.Depends(read)])

    def answer(kind: str) -> Any:
        paid = shop.pay(kind)
        if kind == "refused":
            raise fastapi.HTTPException(403)
        if kind == "file":
            return fastapi.responses.FileResponse(__file__)
        if kind in ("stream", "large"):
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
            return await asyncio.get_running_loop().run_in_executor(None, answer, kind)

    else:

        @app.post("/pay/{kind}", status_code=201)
        @client.idempotent(**options())
        def pay_in_thread(kind: str) -> Any:
            return answer(kind)

    def send(kind: str, headers: Dict[str, str], body: bytes, content_type: str) -> Response:
        browser = fastapi.testclient.TestClient(app)
        headers = {**headers, "content-type": content_type}
        answer = browser.post(f"/pay/{kind}", headers=headers, content=body)
        return Response(answer.status_code, answer.content, dict(answer.headers))

    return send


@pytest.fixture
def shop() -> Shop:
    return Shop()


@pytest.fixture(
    params=["flask", "django", "django async", "django rest", "fastapi", "fastapi in threads"]
)
def pay(request: Any, server: Server, client: tenure.Client, shop: Shop, name: str) -> Send:
    if request.param == "flask":
        send = in_flask(client, shop)
    elif request.param == "django rest":
        send = in_rest(client, shop)
    elif request.param.startswith("django"):
        send = in_django(client, shop, is_async="async" in request.param)
    elif request.param == "fastapi":
        send = in_fastapi(tenure.AsyncClient(server.address), shop, True)
    else:
        send = in_fastapi(client, shop, False)

    def pay(
        kind: str = "card",
        key: Optional[str] = "k-1",
        user: Optional[str] = "ann",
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


def test_requests_without_a_key_share_nothing(pay: Send, shop: Shop) -> None:
    assert [pay(key=None).status, pay(key="").status, pay(key="").status] == [400, 400, 400]
    assert shop.paid == []


def test_a_request_without_a_caller_is_refused(pay: Send, shop: Shop) -> None:
    assert pay(user=None).status in (400, 401)
    assert shop.paid == []


def test_keys_belong_to_their_caller_and_route(pay: Send, shop: Shop) -> None:
    answers = [pay(key="1"), pay(key="1", user="bob"), pay("voucher", key="1")]
    assert [json.loads(one.body)["payment"] for one in answers] == [1, 2, 3]


def test_one_application_in_two_places_has_two_routes(
    client: tenure.Client, shop: Shop, name: str
) -> None:
    app = flask.Flask("shop")

    @app.post("/pay")
    @client.idempotent(key=lambda request: "1", caller=lambda request: name)
    def pay() -> Any:
        return shop.pay(flask.request.root_path)

    for place in ("/eu", "/us", "/eu"):
        app.test_client().post("/pay", environ_overrides={"SCRIPT_NAME": place})
    assert shop.paid == ["/eu", "/us"]


def test_a_route_of_fastapi_without_content_has_none(client: tenure.Client, name: str) -> None:
    app = fastapi.FastAPI()

    @app.post("/leave", status_code=204)
    @client.idempotent(key=lambda request: "1", caller=lambda request: name)
    def leave() -> None: ...

    answers = [fastapi.testclient.TestClient(app).post("/leave") for _ in range(2)]
    assert [(one.status_code, one.content) for one in answers] == [(204, b"")] * 2


def test_a_route_of_fastapi_may_take_the_request(client: tenure.Client, name: str) -> None:
    app = fastapi.FastAPI()

    @app.post("/pay")
    @client.idempotent(key=lambda request: "1", caller=lambda request: name)
    def pay(request: fastapi.Request) -> str:
        return request.method

    answers = [fastapi.testclient.TestClient(app).post("/pay") for _ in range(2)]
    assert [(one.status_code, one.json()) for one in answers] == [(200, "POST")] * 2


@pytest.mark.parametrize("who", [object, bool])
def test_an_object_is_no_caller(client: tenure.Client, shop: Shop, who: Any) -> None:
    """Its text contains an address, so the next try would look like another caller."""
    app = flask.Flask("shop")
    app.testing = True

    @app.post("/pay")
    @client.idempotent(key=lambda request: "1", caller=lambda request: who())
    def pay() -> Any:
        return shop.pay("card")

    with pytest.raises(tenure.Invalid, match=r"user\.id"):
        app.test_client().post("/pay")
    assert shop.paid == []


@pytest.mark.parametrize("kind", ["stream", "file"])
def test_streams_and_files_are_replayed(pay: Send, shop: Shop, kind: str) -> None:
    first, again = pay(kind), pay(kind)
    assert first.status == 200 and len(first.body) > 10
    assert (again.body, is_replay(again), shop.paid) == (first.body, True, [kind])


def test_what_is_too_large_is_told(pay: Send, shop: Shop) -> None:
    assert len(pay("large").body) > 300_000
    assert (pay("large").status, shop.paid) == (409, ["large"])


def test_a_second_request_is_told_that_the_first_one_runs(pay: Send, shop: Shop) -> None:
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


def test_a_handler_says_itself_what_its_answer_means(pay: Send, shop: Shop) -> None:
    answers = [pay(kind) for kind in ("final", "final", "retryable", "retryable")]
    assert [one.status for one in answers] == [500] * 4
    assert [is_replay(one) for one in answers] == [False, True, False, False]
    assert shop.paid == ["final", "retryable", "retryable"]
    assert not any("outcome" in name.lower() for one in answers for name in one.headers)


@pytest.mark.parametrize("headers", [{}, {"X-Read": "1"}], ids=["", "read before"])
def test_forms_are_equal_whatever_their_boundary_and_token(
    pay: Send, shop: Shop, headers: Dict[str, str]
) -> None:
    def form(boundary: str, eur: int) -> Dict[str, Any]:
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
