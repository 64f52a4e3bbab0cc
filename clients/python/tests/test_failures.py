"""Which errors of real libraries prove an outcome."""

import errno
import json
import smtplib
import sqlite3
import urllib.request
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import flask
import httpx
import psycopg
import pytest
import requests
import stripe
import tenure
from patience import LONG
from providers import Stripe, mail_server, serving
from test_causes import is_unknown, linked, throw, with_fields
from test_step_outcomes import FrozenError


def is_stored(client: tenure.Client, key: str, work: Callable[[], object], fails_with: Any) -> bool:
    with pytest.raises(Exception) as raised:
        client.once(key, lambda attempt: work(), scope="", fails_with=fails_with, ttl=LONG)

    state = client.read("idempotency:get", {"key": key})["record"]["state"]
    assert state == ("failed" if raised.type is tenure.FailedError else "needs-reconcile")
    return raised.type is tenure.FailedError


def nearly_anything(error: Exception) -> bool:
    return type(error) is not Exception


@pytest.mark.parametrize("library", ["stripe", "requests", "httpx", "urllib"])
def test_a_wide_declaration_stores_only_the_decline(
    client: tenure.Client, name: str, library: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def charge() -> None:
        form: Any = {"payment_method": fault}
        if library == "stripe":
            api = stripe.StripeClient("key", base_addresses={"api": url}, max_network_retries=0)
            api.v1.payment_intents.create(form)
        elif library == "urllib":
            json.load(urllib.request.urlopen(url, f"payment_method={fault}".encode()))
        else:
            post: Any = requests.post if library == "requests" else httpx.post
            response = post(url, data=form, verify=False)
            response.raise_for_status()
            response.json()

    monkeypatch.setenv("no_proxy", "*")
    faults = ["declined", "closed", "truncated", "garbled", "busy", "down"]
    declared: Any = nearly_anything
    if library == "stripe":
        faults += ["in use", "changed"]
        declared = stripe.StripeError

    with serving(Stripe) as port:
        url = f"http://127.0.0.1:{port}"
        for fault in faults:
            assert is_stored(client, name + fault, charge, declared) == (fault == "declined"), fault


def test_a_doubt_counts_wherever_it_is_wrapped(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    hidden = linked(ValueError(), __context__=TimeoutError())
    hidden.__suppress_context__ = True
    cycle = ValueError()
    doubtful = [
        hidden,
        linked(ValueError(), original=OSError(errno.EHOSTUNREACH, "")),
        ValueError("like a group", [KeyError(), tenure.FailedError("nested", 1, None)]),
        with_fields(response={"ResponseMetadata": {"HTTPStatusCode": 500}}),
    ]
    final = [
        linked(cycle, __cause__=cycle),
        type("SMTPRecipientRefused", (Exception,), {"code": 550})(),
        with_fields(__str__=None, code=property(lambda self: 1 / 0)),
    ]

    for number, error in enumerate(doubtful + final):
        found = is_stored(client, f"{name}-{number}", lambda: throw(error), nearly_anything)  # noqa: B023
        assert found == (error in final), number
    assert "because TimeoutError is a timeout" in caplog.text


def test_few_errors_speak_for_an_earlier_attempt(client: tenure.Client, name: str) -> None:
    def fails(key: str, error: BaseException) -> bool:
        with pytest.raises(Exception) as raised:
            client.once(
                key,
                lambda _: throw(error),
                scope="",
                fails_with=nearly_anything,
                on_unknown="retry",
            )
        return raised.type is tenure.FailedError

    codes = [401, 409, "ABORTED", "ALREADY_EXISTS", "PERMISSION_DENIED", "UNAUTHENTICATED"]
    unproven = [
        *(with_fields(code=code) for code in codes),
        with_fields(http_status_code=409),
        with_fields(responseStatus=503),
        with_fields(response={"StatusCode": 303}),
        linked(ValueError(), __context__=with_fields(code=409)),
        linked(with_fields(code=402), __cause__=with_fields(code=409)),
        linked(ValueError(), __cause__=sqlite3.IntegrityError()),
        psycopg.errors.UniqueViolation(),
        with_fields(sqlstate="23505"),
        tenure.Reject(),
    ]
    proofs = [with_fields(code=402), ValueError(), tenure.Reject(ValueError())]
    proofs += [with_fields(code=116), with_fields(code=301), with_fields(exit_status=200)]

    for number, error in enumerate(unproven + proofs):
        key = f"{name}-{number}"
        assert fails(f"{key}-first", error), number
        assert not fails(key, TimeoutError())
        assert fails(key, error) == (error in proofs), number


def test_an_async_predicate_matches_nothing(client: tenure.Client, name: str) -> None:
    async def is_decline(error: Exception) -> bool:
        return False

    assert not is_stored(client, name, lambda: throw(ValueError()), is_decline)


@pytest.mark.parametrize(
    "stage", ["greeting", "EHLO HELO", "STARTTLS", "AUTH", "MAIL", "RCPT", "DATA", ".", "QUIT"]
)
def test_a_reply_that_refuses_the_whole_mail_is_retryable(
    client: tenure.Client, name: str, stage: str
) -> None:
    def send() -> None:
        with tenure.retryable_if_refused(), smtplib.SMTP("127.0.0.1", port, "shop") as smtp:
            if stage == "STARTTLS":
                smtp.starttls()
            smtp.login("shop", "secret")
            smtp.sendmail("shop@example.org", "ada@example.org", "Hello")

    unclear = ["", "garbled"] if stage == "." else []
    for reply in ["421", "451", "550", *unclear]:
        with serving(mail_server(stage, reply)) as port:
            expected = stage == "QUIT" or reply in unclear
            assert is_unknown(client, f"{name}/a{reply}", send) == expected, reply


@pytest.mark.parametrize("stage, reply", [("EHLO", ""), ("EHLO", "reset"), ("DATA QUIT", "421")])
def test_a_mail_server_that_shuts_down_has_sent_nothing(stage: str, reply: str) -> None:
    with serving(mail_server(stage, reply)) as port, pytest.raises(tenure.RetryableError):
        with tenure.retryable_if_refused(), smtplib.SMTP("127.0.0.1", port, "shop") as smtp:
            if reply == "reset":
                smtp.file = Mock(readline=Mock(side_effect=ConnectionResetError))
            smtp.sendmail("shop@example.org", "ada@example.org", "Hello")


def test_a_failed_quit_does_not_inherit_an_older_refusal() -> None:
    with serving(mail_server("QUIT", "421")) as port:
        with pytest.raises(smtplib.SMTPResponseException), tenure.retryable_if_refused():
            try:
                raise ConnectionRefusedError
            except OSError:
                with smtplib.SMTP("127.0.0.1", port, "shop") as smtp:
                    smtp.sendmail("shop@example.org", "ada@example.org", "Hello")


def test_only_an_operator_can_fail_a_request(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    app = flask.Flask(name)

    @app.post("/")
    @client.idempotent(
        service="shop", caller=lambda _: "ada", settle=lambda *_: tenure.Failed("no funds")
    )
    def pay() -> str:
        raise FrozenError

    def post() -> Any:
        return app.test_client().post("/", headers={"Idempotency-Key": name})

    assert [post().status_code, post().status_code] == [500, 409]
    assert "Failed cannot settle a request" in caplog.text
    assert "FrozenInstanceError" not in caplog.text

    query = {"all_scopes": True, "state": "needs-reconcile", "limit": 1000}
    [record] = [it for it in client.read("idempotency", query)["records"] if it["key"] == name]
    failure = {"status": 1, "body": "no funds"}
    client.change("idempotency:reconcile", {"scope": record["scope"], "key": name, "fail": failure})
    assert (post().status_code, post().text) == (500, "no funds")
