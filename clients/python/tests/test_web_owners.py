"""A request's key belongs to a named service, and its response goes only to its owner."""

import base64
import json
import re
from typing import Any
from unittest.mock import Mock

import django_site
import flask
import pytest
import tenure
from conftest import Network
from tenure._transport.flows import ApiResponse
from tenure._web.request_identity import ALGORITHM, fingerprint
from tenure._web.responses import Response
from test_web import FRAMEWORKS, SHARED, route

UUID = "8f14e45f-ceea-467f-a8d2-1b1c3e2f5a60"


def post_to(post: django_site.Post, host: str, key: str, **headers: str) -> Response:
    return post("/pay", b"", {"Host": host, "Idempotency-Key": key, **headers})


def assert_is_withheld(response: Response) -> None:
    assert response.status == 409
    assert json.loads(response.body)["type"] == "urn:tenure:idempotency:caller-unsure"
    assert (response.header("idempotency-retry"), response.header("retry-after")) == ("ask", "")


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.name == "tenure"]


def begin_and_release(client: tenure.Client, record: dict[str, str]) -> str:
    """Leaves a record as an earlier process would, and returns its effect key."""
    granted = client.change("idempotency:begin", {**record, "on_unknown": "RETRY"})["granted"]
    client.change("idempotency:fail", {**record, "attempt": granted["attempt"], "unknown": True})
    return str(granted["effect_key"])


# The service.


@pytest.mark.parametrize("options", [{"caller": str}, {"profile": "webhook", "service": ""}])
def test_a_service_needs_a_name(
    client: tenure.Client, monkeypatch: pytest.MonkeyPatch, options: Any
) -> None:
    monkeypatch.delenv("TENURE_SERVICE", raising=False)

    with pytest.raises(tenure.InvalidError, match=r"service is missing.*`tenure once list`"):
        client.idempotent(**options)


def test_the_environment_can_name_the_service(
    client: tenure.Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TENURE_SERVICE", name)
    post = route("flask", client.idempotent(caller=lambda _: "ann"), lambda _: 201)

    post_to(post, "shop.example", "1")

    assert client.read("idempotency:get", {"scope": f"{name} ann POST /pay", "key": "1"})


@pytest.mark.parametrize("is_function", [False, True])
def test_a_request_that_began_under_its_host_name_keeps_its_record(
    client: tenure.Client, name: str, is_function: bool
) -> None:
    """Version 0.1.0 named the service after the host, and stored no owner."""
    record = {"scope": f"{name}.example ann POST /pay", "key": "1"}
    digest = base64.b64encode(fingerprint("POST", b"/pay", "", "", b"", None)).decode()
    body = {**record, "fingerprint": {"algorithm": ALGORITHM, "digest": digest}}
    client.change("idempotency:once", {**body, "result": {"status": 201, "body": "paid"}})
    listed = client.read("idempotency", {"scope": record["scope"]})["records"]
    first_word = listed[0]["scope"].split()[0]
    service = (lambda request: request.headers["Host"]) if is_function else first_word
    work = Mock(return_value=201)
    post = route("flask", client.idempotent(service=service, caller=lambda _: "ann"), work)

    retry = post_to(post, f"{name}.example", "1")

    assert (retry.status, retry.body, work.call_count) == (201, b"paid", 0)


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_function_gives_each_tenant_its_own_keys(
    client: tenure.Client, name: str, framework: str
) -> None:
    work = Mock(side_effect=[201, 202])
    idempotent = client.idempotent(service=lambda it: it.headers["Host"], caller=lambda _: name)
    post = route(framework, idempotent, work)

    statuses = [post_to(post, host, "invoice-1001").status for host in ["acme", "globex"] * 2]

    assert statuses == [201, 202, 201, 202]


@pytest.mark.parametrize("service", [lambda _: None, lambda _: "", lambda it: it.headers["Tenant"]])
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_a_request_without_a_service_does_not_run(
    client: tenure.Client, name: str, framework: str, service: Any, caplog: pytest.LogCaptureFixture
) -> None:
    work = Mock(return_value=201)
    post = route(framework, client.idempotent(service=service, caller=lambda _: name), work)

    response = post_to(post, "shop.example", UUID)

    assert (response.status, work.call_count) == (500, 0)
    assert "`service` must return a name" in caplog.text


# Hosts and guests.


@pytest.mark.parametrize(
    "note, owner, status",
    [
        ("POST /pay", "host=acme.example", 201),
        ("POST /pay", "host=globex.example", 409),
        ("POST /pay owner:0123456789abcdef /", "host=acme.example", 201),
        ("POST /pay owner:0123456789abcdef", "host=acme.example", 409),
    ],
)
def test_a_record_without_marks_is_replayed_to_its_stored_owner(
    client: tenure.Client, name: str, note: str, owner: str, status: int
) -> None:
    """Version 0.2.0 stored only the header."""
    digest = base64.b64encode(fingerprint("POST", b"/pay", "", "", b"", None)).decode()
    record = {"scope": f"{name} 7 POST /pay", "key": "1", "note": note}
    result = {"status": 201, "headers": [{"name": "tenure-owner", "value": owner}]}
    body = {**record, "fingerprint": {"algorithm": ALGORITHM, "digest": digest}, "result": result}
    client.change("idempotency:once", body)
    post = route("flask", client.idempotent(service=name, caller=lambda _: 7), lambda _: 500)

    assert post_to(post, "acme.example", "1", SOAPAction="charge").status == status


def test_a_response_stores_its_owner_for_older_processes(client: tenure.Client, name: str) -> None:
    post = route("flask", client.idempotent(service=name, caller=lambda _: 7), lambda _: 201)

    post_to(post, "Acme.example:8080", "1")

    record = client.read("idempotency:get", {"scope": f"{name} 7 POST /pay", "key": "1"})["record"]
    assert {"name": "tenure-owner", "value": "host=acme.example"} in record["result"]["headers"]


def test_a_withheld_response_is_logged_with_the_options_that_help(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    idempotent = client.idempotent(service=name, caller=lambda _: 7, random_keys=re.compile("r.*"))
    post = route("flask", idempotent, lambda _: 201)

    statuses = [post_to(post, host, key).status for key in "r1" for host in ("acme", "globex")]

    assert statuses == [201, 201, 201, 409]
    [warning] = warnings(caplog)
    assert all(f"`{option}`" in warning for option in ("caller", "service", "random_keys"))


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_behind_a_proxy_only_the_forwarded_host_counts(
    client: tenure.Client, name: str, framework: str
) -> None:
    post = route(framework, client.idempotent(service=name, caller=lambda _: 7), lambda _: 201)
    post_to(post, "web-1", "1", **{"X-Forwarded-Host": "acme.example"})

    again = post_to(post, "web-2", "1", **{"X-Forwarded-Host": "acme.example"})
    other = post_to(post, "web-1", "1", **{"X-Forwarded-Host": "globex.example"})

    assert again.status == 201
    assert_is_withheld(other)


def test_a_settled_response_belongs_to_the_request_that_asked(
    client: tenure.Client, name: str
) -> None:
    done = tenure.Done("paid", 201, {"Tenure-Owner": "host=globex.example"})
    idempotent = client.idempotent(service=name, caller=lambda _: 7, settle=lambda *_: done)
    post = route("flask", idempotent, lambda _: 500)
    post_to(post, "acme.example", "1")

    settled, other = (post_to(post, host, "1") for host in ("acme.example", "globex.example"))

    assert (settled.status, settled.body, settled.header("tenure-owner")) == (201, b"paid", "")
    assert_is_withheld(other)


@pytest.mark.parametrize("key", ["1", UUID])
def test_a_handler_cannot_set_the_owner(client: tenure.Client, name: str, key: str) -> None:
    app = flask.Flask("shop")
    idempotent = client.idempotent(service=name, caller=lambda _: 7)
    app.post("/pay")(idempotent(lambda: ("paid", {"Tenure-Owner": "host=globex.example"})))

    responses = [post_to(django_site.wsgi(app), "acme.example", key) for _ in range(2)]

    assert [(it.status, it.header("tenure-owner")) for it in responses] == [(200, "")] * 2
    stored = client.read("idempotency:get", {"scope": f"{name} 7 POST /pay", "key": key})
    assert "globex" not in str(stored)


# Webhooks.


def webhook(client: tenure.Client, service: str, work: Any) -> django_site.Post:
    return route("flask", client.idempotent(service=service, profile="webhook"), work)


def test_an_event_is_replayed_under_any_host(client: tenure.Client, name: str) -> None:
    post = webhook(client, name, Mock(side_effect=[201]))

    statuses = [post_to(post, host, "evt-1", SOAPAction=host).status for host in ("a", "b")]

    assert statuses == [201, 201]


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_the_query_of_a_webhook_is_stored_only_as_a_digest(
    client: tenure.Client, name: str, framework: str
) -> None:
    event = next(example for example in SHARED["events"] if example["query"])
    work = Mock(return_value=201)
    post = route(framework, client.idempotent(service=name, profile="webhook"), work)

    for _ in range(2):
        post(f"/pay?{event['query']}", b"", {"Idempotency-Key": name})

    scope = f"{name} webhook POST {event['address'].replace(event['path'], '/pay')}"
    record = client.read("idempotency:get", {"scope": scope, "key": name})["record"]
    assert "token=" not in str(record)
    assert work.call_count == 1


def test_an_event_that_began_with_its_query_in_the_scope_keeps_its_record(
    client: tenure.Client, name: str
) -> None:
    record = {"scope": f"{name} webhook POST /pay?token=s%2520t", "key": "evt-1"}
    effect_key = begin_and_release(client, record)
    effect_keys = []

    def book(body: bytes) -> int:
        effect_keys.append(tenure.effect_key())
        return 201

    post = webhook(client, name, book)
    statuses = [post("/pay?token=s%20t", b"", {"Idempotency-Key": "evt-1"}).status for _ in "ab"]

    assert (statuses, effect_keys) == ([201, 201], [effect_key])


def test_an_event_does_not_run_if_its_earlier_record_cannot_be_read(
    client: tenure.Client, name: str, network: Network
) -> None:
    failure = ApiResponse(403, b'{"code": "DENIED"}')
    network.intercept = lambda it: failure if it.url.endswith("idempotency:get") else None
    work = Mock(return_value=201)

    response = webhook(client, name, work)("/pay?token=s", b"", {"Idempotency-Key": "evt-1"})

    assert (response.status, work.call_count) == (503, 0)
