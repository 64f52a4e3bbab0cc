"""Annotations are lazy, so those of a user's function may have names that only mypy can resolve."""

import uuid
from typing import TYPE_CHECKING

import django.http
import django.test
import django_site  # noqa: F401
import fastapi
import fastapi.testclient
import pytest
import tenure

if TYPE_CHECKING:
    from django.http import HttpRequest, HttpResponse
    from tenure import Attempt


def test_work_may_name_types_that_are_not_imported(client: tenure.Client, name: str) -> None:
    def work(attempt: Attempt, result: str = "done") -> str:
        return result

    assert client.once(name, work, scope="").result == "done"


def test_such_work_is_still_refused_for_wrong_parameters(client: tenure.Client, name: str) -> None:
    def work(attempt: Attempt, result: str) -> str:
        return result

    with pytest.raises(tenure.InvalidError, match="wrong parameters"):
        client.once(name, work, scope="")  # type: ignore[arg-type]


def test_a_django_view_may_name_types_that_are_not_imported(
    client: tenure.Client, name: str
) -> None:
    @client.idempotent(service=name, caller=lambda request: "ada")
    def pay(request: HttpRequest) -> HttpResponse:
        return django.http.HttpResponse(uuid.uuid4().hex)

    def send() -> bytes:
        request = django.test.RequestFactory().post("/pay", headers={"Idempotency-Key": "a"})
        return bytes(pay(request).content)

    assert send() == send()


def test_a_fastapi_handler_may_name_types_that_are_not_imported(
    client: tenure.Client, name: str
) -> None:
    app = fastapi.FastAPI()

    @app.post("/pay/{eur}")
    @client.idempotent(service=name, caller=lambda request: "ada")
    def pay(eur: int, earlier: Attempt | None = fastapi.Depends(lambda: None)) -> tuple[int, str]:  # noqa: B008
        return eur, uuid.uuid4().hex

    browser = fastapi.testclient.TestClient(app, headers={"Idempotency-Key": "a"})
    first, second = (browser.post("/pay/7").json() for _ in range(2))

    assert first[0] == 7
    assert second == first
