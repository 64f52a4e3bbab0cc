"""Which errors of the work leave the outcome of `once` unknown."""

import asyncio
import contextlib
import functools
import smtplib
import socket
import threading
import urllib.request
import xmlrpc.client
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler
from types import SimpleNamespace
from typing import Any

import aiohttp
import httpx
import pytest
import requests
import stripe
import tenure
import urllib3
from patience import LONG, SOON, skip
from providers import serving


def is_unknown(client: tenure.Client, key: str, work: Callable[[], object]) -> bool:
    """Runs work that raises, and returns whether its key then needs a decision."""
    with pytest.raises(Exception):  # noqa: B017
        client.once(key, lambda attempt: work(), scope="test", ttl=LONG, on_unknown="skip")

    try:
        assert client.once(key, lambda attempt: None, scope="test", on_unknown="skip").ran
    except tenure.NeedsReconcileError:
        return True
    return False


def throw(error: BaseException) -> None:
    raise error


def throw_wrapped(error: BaseException) -> None:
    with tenure.retryable_if_refused():
        raise error


def linked(error: Exception, **links: BaseException) -> Exception:
    for link, other in links.items():
        setattr(error, link, other)
    return error


def with_fields(**fields: object) -> Any:
    return type("ProviderError", (Exception,), fields)()


@contextlib.contextmanager
def provider(fault: str) -> Iterator[str]:
    """Yields the URL of a server whose first request meets this fault."""

    def hang_up() -> None:
        with listener.accept()[0] as connection:
            connection.recv(1 << 16)
            if fault == "crashed":
                listener.shutdown(socket.SHUT_RDWR)  # The port now refuses connections.
            if fault == "truncated":
                connection.sendall(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\npaid")
            if fault == "redirected":
                other.bind(("127.0.0.1", 0))  # It does not listen, so it refuses connections.
                head = b"HTTP/1.1 303 \r\ncontent-length: 0\r\nlocation: //127.0.0.1:%d\r\n\r\n"
                connection.sendall(head % other.getsockname()[1])

    with socket.socket() as listener, socket.socket() as other:
        listener.bind(("127.0.0.1", 0))
        if fault != "refused":
            listener.listen(0)
        if fault == "connect timeout":
            other.connect(listener.getsockname())  # This fills the backlog.
        if fault in ("closed", "crashed", "truncated", "redirected"):
            threading.Thread(target=hang_up, daemon=True).start()
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"


@pytest.mark.parametrize(
    "fault", ["refused", "connect timeout", "slow", "closed", "truncated", "redirected"]
)
@pytest.mark.parametrize("library", ["urllib", "httpx", "async httpx", "aiohttp"])
def test_a_request_that_was_sent_may_have_happened(
    client: tenure.Client, name: str, library: str, fault: str
) -> None:
    connect, read = (0.05 if fault == one else SOON for one in ("connect timeout", "slow"))
    timeout = httpx.Timeout(SOON, connect=connect, read=read)
    options: Any = {"timeout": timeout, "trust_env": False, "verify": False}

    async def post_with_aiohttp() -> None:
        limits = aiohttp.ClientTimeout(sock_connect=connect, sock_read=read)
        async with aiohttp.ClientSession(timeout=limits) as session, session.post(url) as response:
            await response.read()

    @tenure.retryable_if_refused()
    def work() -> None:
        if library == "aiohttp":
            asyncio.run(post_with_aiohttp())
        elif library == "urllib":
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
            opener.open(url, b"", min(connect, read)).read()
        elif library == "httpx":
            httpx.post(url, follow_redirects=True, **options)
        else:
            asyncio.run(httpx.AsyncClient(**options).post(url, follow_redirects=True))

    with provider(fault) as url:
        assert is_unknown(client, name, work) == (fault not in ("refused", "connect timeout"))


@pytest.mark.parametrize("fault", ["refused", "crashed"])
@pytest.mark.parametrize("library", ["urllib3", "requests"])
def test_a_refusal_after_a_retry_of_urllib3_counts_only_if_no_try_was_sent(
    client: tenure.Client, name: str, library: str, fault: str
) -> None:
    @tenure.retryable_if_refused()
    def work() -> None:
        if library == "urllib3":
            urllib3.PoolManager().request("PUT", url)
        else:
            retrying_session().put(url)

    with provider(fault) as url:
        assert is_unknown(client, name, work) == (fault == "crashed")


def retrying_session() -> requests.Session:
    session = requests.Session()
    session.trust_env = False
    session.mount("http://", requests.adapters.HTTPAdapter(max_retries=1))
    return session


@pytest.mark.parametrize("was_sent_before", [False, True])
def test_a_429_counts_only_if_no_earlier_try_was_sent(
    client: tenure.Client, name: str, was_sent_before: bool
) -> None:
    hangs_up = iter([was_sent_before, False])

    class Busy(BaseHTTPRequestHandler):
        def do_PUT(self) -> None:
            if not next(hangs_up):
                self.send_error(429)

    @tenure.retryable_if_refused()
    def work() -> None:
        retrying_session().put(f"http://127.0.0.1:{port}").raise_for_status()

    with serving(Busy) as port:
        assert is_unknown(client, name, work) == was_sent_before


@pytest.mark.parametrize("fault, retries", [("refused", 0), ("crashed", 1), ("redirected", 0)])
@pytest.mark.parametrize("uses_httpx", [False, True])
def test_a_refusal_after_a_retry_or_redirect_of_stripe_proves_nothing(
    client: tenure.Client,
    name: str,
    fault: str,
    retries: int,
    uses_httpx: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    @tenure.retryable_if_refused()
    def work() -> None:
        http = stripe.HTTPXClient(allow_sync_methods=True) if uses_httpx else None
        api = stripe.StripeClient(
            "sk_test", base_addresses={"api": url}, max_network_retries=retries, http_client=http
        )
        api.v1.payment_intents.create({"amount": 30, "currency": "eur"})

    monkeypatch.setenv("no_proxy", "*")
    with provider(fault) as url:
        assert is_unknown(client, name, work) == (fault != "refused")


def test_a_refusal_of_a_custom_transport_may_follow_its_retry(
    client: tenure.Client, name: str
) -> None:
    class Retrying(httpx.HTTPTransport):
        def handle_request(self, request: httpx.Request) -> httpx.Response:
            with contextlib.suppress(httpx.TransportError):
                return super().handle_request(request)
            return super().handle_request(request)

    @tenure.retryable_if_refused()
    def work() -> None:
        httpx.Client(transport=Retrying(), trust_env=False).post(url)

    with provider("crashed") as url:
        assert is_unknown(client, name, work)


def test_a_refusal_of_xmlrpc_may_follow_its_own_retry(client: tenure.Client, name: str) -> None:
    @tenure.retryable_if_refused()
    def work() -> None:
        xmlrpc.client.ServerProxy(url).charge()

    with provider("crashed") as url:
        assert is_unknown(client, name, work)


@pytest.mark.parametrize("error", ["error", "SdkError()", "RuntimeError() from error"])
@pytest.mark.parametrize("call", ["httpx.post(url, trust_env=False)", "refuse()"])
def test_an_untested_library_is_not_believed_and_the_log_says_what_to_do(
    client: tenure.Client, name: str, call: str, error: str, caplog: pytest.LogCaptureFixture
) -> None:
    source = f"try: {call}\nexcept Exception as error: raise {error}"
    sdk_error = type("SdkError", (ConnectionRefusedError,), {"__module__": "sdk"})
    sdk = {"__name__": "sdk", "httpx": httpx, "SdkError": sdk_error}
    sdk["refuse"] = lambda: throw(ConnectionRefusedError())

    @tenure.retryable_if_refused()
    def work() -> None:
        exec(compile(source, "/site-packages/sdk.py", "exec"), sdk, {"url": url})

    with provider("refused") as url:
        assert is_unknown(client, name, work)
    assert caplog.text.count("raise `tenure.RetryableError` yourself") == 1


def test_an_error_that_the_work_declares_needs_no_advice(
    client: tenure.Client, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(tenure.FailedError):
        client.once(name, lambda _: throw_wrapped(KeyError()), scope="test", fails_with=KeyError)

    assert "RetryableError" not in caplog.text


def test_django_may_send_the_mail(reserved: str) -> None:
    import django_site  # noqa: F401
    from django.core.mail.backends.smtp import EmailBackend

    host, port = reserved.split(":")
    with pytest.raises(tenure.RetryableError), tenure.retryable_if_refused():
        EmailBackend(alias="default", host=host, port=int(port)).open()


@pytest.mark.parametrize("tries", [1, 2])
def test_an_error_that_counts_several_tries_proves_nothing(
    client: tenure.Client, name: str, tries: int
) -> None:
    marker = tenure.RetryableError()
    errors = [
        linked(with_fields(attempts=tries), __cause__=marker),
        linked(with_fields(last_attempt=SimpleNamespace(attempt_number=tries)), __cause__=marker),
    ]

    for number, error in enumerate(errors):
        work = functools.partial(throw_wrapped, error)
        assert is_unknown(client, f"{name}-{number}", work) == (tries > 1), number


def test_only_a_few_errors_are_refusals(client: tenure.Client, name: str) -> None:
    refused, cycle = ConnectionRefusedError(), ValueError()
    unknown = [
        KeyError("receipt"),
        smtplib.SMTPResponseException(421, "in reply to QUIT"),
        smtplib.SMTPServerDisconnected(),
        with_fields(status_code=504),
        with_fields(status_code=402),
        linked(with_fields(status_code=504), __cause__=refused),
        linked(with_fields(status=429), __cause__=tenure.UnknownError()),
        with_fields(response=httpx.Response(429, history=[httpx.Response(303)])),
        with_fields(status=property(lambda self: 1 / 0), __str__=None),
        tenure.LimitError({"code": "RATE_LIMITED"}),
        linked(tenure.UnavailableError(), __cause__=refused),
        linked(tenure.UnknownError(), __cause__=tenure.RetryableError()),
        linked(KeyError("at the second provider"), __context__=refused),
        linked(TimeoutError("at the second provider"), __cause__=refused),
        linked(with_fields(status=429), __cause__=TimeoutError("the first try")),
        linked(httpx.ConnectTimeout("the second try"), __context__=TimeoutError("the first")),
        linked(cycle, __cause__=cycle),
        Exception("like a group", [tenure.RetryableError(), TimeoutError()]),
        Exception("like a group", [tenure.RetryableError(), refused]),
        with_fields(http_status=429),
        with_fields(response=httpx.Response(429)),
        stripe.RateLimitError(http_status=429),
        linked(with_fields(), __cause__=refused),
        linked(RuntimeError("all tries have failed"), __cause__=refused),
        linked(ConnectionRefusedError(), __cause__=linked(with_fields(), __cause__=refused)),
    ]
    not_done = [
        refused,
        socket.gaierror(),
        smtplib.SMTPConnectError(421, "later"),
        smtplib.SMTPRecipientsRefused({"ada": (450, b"later")}),
        httpx.HTTPStatusError("", request=httpx.Request("POST", "/"), response=httpx.Response(429)),
        linked(
            ValueError(), __cause__=linked(tenure.RetryableError(), __cause__=tenure.UnknownError())
        ),
        Exception("like a group", [tenure.RetryableError(), tenure.RetryableError()]),
    ]
    for number, error in enumerate(unknown + not_done):
        found = is_unknown(client, f"{name}-{number}", lambda: throw_wrapped(error))  # noqa: B023
        assert found == (error in unknown), repr(error)


def test_a_timeout_from_before_the_work_does_not_count(client: tenure.Client, name: str) -> None:
    try:
        raise TimeoutError
    except TimeoutError:
        assert not is_unknown(client, name, lambda: throw_wrapped(ConnectionRefusedError()))


def test_a_lost_attempt_can_report_that_nothing_was_done(client: tenure.Client, name: str) -> None:
    def work() -> None:
        skip(LONG)
        raise tenure.RetryableError

    assert not is_unknown(client, name, work)


@pytest.mark.parametrize("error", [tenure.RetryableError(), ConnectionRefusedError()])
def test_a_nested_once_releases_only_its_own_key(
    client: tenure.Client, name: str, error: Exception
) -> None:
    assert is_unknown(
        client,
        name,
        lambda: client.once(f"{name}-mail", lambda _: throw_wrapped(error), scope="test"),
    )
    assert client.once(f"{name}-mail", lambda _: None, scope="test").ran


def test_a_refusal_counts_only_inside_the_wrapper(client: tenure.Client, name: str) -> None:
    def nested() -> None:
        with tenure.retryable_if_refused():
            client.once(f"{name}-mail", lambda _: throw(ConnectionRefusedError()), scope="test")

    assert is_unknown(client, name, lambda: throw(with_fields(status=429)))
    assert is_unknown(client, f"{name}-outer", nested)


def test_the_record_keeps_the_error(client: tenure.Client, name: str) -> None:
    with pytest.raises(ValueError):
        client.once(name, lambda _: throw(ValueError("bad \udcff" + "é" * 2_000_000)), scope="test")
    with pytest.raises(tenure.NeedsReconcileError) as raised:
        client.once(name, lambda _: None, scope="test")
    assert raised.value.facts["reason"].startswith("ValueError: bad ?é")


@pytest.mark.parametrize("first", [TimeoutError, ConnectionRefusedError])
def test_a_refused_retry_does_not_hide_the_first_try(
    client: tenure.Client, name: str, first: Any
) -> None:
    def work() -> None:
        try:
            throw_wrapped(first())
        except Exception:
            throw_wrapped(ConnectionRefusedError())

    assert is_unknown(client, name, work) == (first is TimeoutError)


def test_a_coroutine_function_can_be_decorated() -> None:
    @tenure.retryable_if_refused()
    async def work() -> None:
        raise ConnectionRefusedError

    with pytest.raises(tenure.RetryableError):
        asyncio.run(work())


def test_a_generator_cannot_be_decorated() -> None:
    with pytest.raises(tenure.InvalidError, match="`with` block"):
        tenure.retryable_if_refused()(lambda: (yield))
