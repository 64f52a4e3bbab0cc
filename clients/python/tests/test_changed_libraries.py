"""If a library changes its internals, its errors never prove more than before."""

import inspect
import re
import smtplib
import urllib.request
from collections.abc import Callable
from types import ModuleType, SimpleNamespace
from typing import Any

import httpx
import pytest
import requests
import tenure
import urllib3
from providers import mail_server, serving
from tenure._once.failures import find_doubt
from test_causes import provider, throw


def is_refusal(call: Callable[[], object]) -> bool:
    with pytest.raises(Exception) as raised, tenure.retryable_if_refused():
        call()
    return raised.type is tenure.RetryableError


def load(name: str, source: str) -> Any:
    module = ModuleType(name)
    module.__package__ = name.rpartition(".")[0]
    exec(source, vars(module))
    return module


def renamed(module: ModuleType, pattern: str) -> Any:
    """A copy of a module, in which the names that match have a suffix."""
    source, count = re.subn(pattern, r"\g<0>_new", inspect.getsource(module))
    assert count, f"{module.__name__} no longer has {pattern}"
    return load(module.__name__, source)


def post_with_changed(library: str) -> Callable[[str], object]:
    if library == "httpx":
        client = renamed(httpx._client, "history").Client(follow_redirects=True, verify=False)
        return lambda url: client.post(url)
    if library == "requests":
        session = renamed(requests.sessions, "resolve_redirects").Session()
        return lambda url: session.post(url)
    if library == "urllib3":
        pool = renamed(urllib3.poolmanager, r"\bredirect_location\b").PoolManager()
        return lambda url: pool.request("POST", url)

    module = renamed(urllib.request, "http_error_302")
    return lambda url: module.urlopen(url, b"")


@pytest.mark.parametrize("fault", ["refused", "redirected"])
@pytest.mark.parametrize("library", ["httpx", "requests", "urllib", "urllib3"])
def test_a_renaming_does_not_hide_a_redirect(
    library: str, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("no_proxy", "*")
    post = post_with_changed(library)

    with provider(fault) as url:
        assert is_refusal(lambda: post(url)) == (fault == "refused")


@pytest.mark.parametrize("library", ["aiohttp", "httpx", "requests", "urllib", "urllib3"])
def test_a_rewritten_http_client_proves_nothing(library: str) -> None:
    module = load(f"{library}.rewritten", "def post(): raise ConnectionRefusedError")

    assert not is_refusal(module.post)


@pytest.mark.parametrize("local", ["history = []", "history = [303]", "redirects = []"])
def test_aiohttp_must_show_an_empty_history(local: str) -> None:
    module = load(
        "aiohttp.client", f"def post(method='POST'): {local}; raise ConnectionRefusedError"
    )

    assert is_refusal(module.post) == (local == "history = []")


@pytest.mark.parametrize("method", ["POST", "patch", "PUT", "DELETE", "GET", "PURGE", None])
def test_aiohttp_must_show_a_method_that_it_does_not_repeat(method: str | None) -> None:
    """After a broken connection, aiohttp sends a PUT again, and raises only the second error."""
    source = "def request(method): history = []; raise ConnectionRefusedError"
    module = load("aiohttp.client", source)
    busy = type("ClientResponseError", (Exception,), {"__module__": "aiohttp", "status": 429})()
    vars(busy).update(history=(), request_info=SimpleNamespace(method=method))

    assert is_refusal(lambda: module.request(method)) == (method in ("POST", "patch"))
    assert is_refusal(lambda: throw(busy)) == (method in ("POST", "patch"))


def test_a_connect_error_without_its_frames_proves_nothing() -> None:
    assert not is_refusal(lambda: throw(httpx.ConnectError("from compiled code")))


def test_a_renamed_smtp_handshake_proves_nothing() -> None:
    changed = renamed(smtplib, r"(def |self\.)connect\b")

    with serving(mail_server("greeting", "")) as port:
        assert is_refusal(lambda: smtplib.SMTP("127.0.0.1", port, "shop"))
        assert not is_refusal(lambda: changed.SMTP("127.0.0.1", port, "shop"))


def test_a_new_variable_in_smtplib_is_not_the_error_of_the_block() -> None:
    module = load("smtplib", "def __exit__(*args): last = ConnectionRefusedError(); raise OSError")

    assert not is_refusal(lambda: module.__exit__(None, None, None))


@pytest.mark.parametrize(
    "kind", ["botocore.ClientError", "grpc.RpcError", "httpx.HTTPStatusError", "stripe.StripeError"]
)
def test_an_error_whose_status_has_moved_is_not_a_final_failure(kind: str) -> None:
    package, name = kind.split(".")
    error = type(name, (Exception,), {"__module__": package, "moved": 503})()

    assert find_doubt(error, 0, None) == f"{name} is a response whose status cannot be read"
