"""TLS, users and several endpoints."""

import asyncio
import json
import os
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, Request, build_opener

import pytest
import tenure
from conftest import Server, publish
from patience import SOON, skip
from tenure._transport.flows import Action, ApiRequest, NoResponse


def hurried(endpoint: str) -> tenure.Client:
    """A client whose timeout is over after one try, however long that takes."""
    client = tenure.Client(endpoint)
    perform = client._core._perform

    def slow(action: Action) -> object:
        skip(SOON)
        return perform(action)

    client._core._perform = slow  # type: ignore[method-assign]
    return client


def make_certificate(directory: Path) -> dict[str, Any]:
    """Returns the TLS options for a client of the member in `directory`."""
    make = [os.environ.get("TENURE", "tenure"), "certs", "client", "admin"]
    subprocess.run([*make, "--data-dir", "data"], cwd=directory, check=True, capture_output=True)

    files = {"cacert": "ca.crt", "cert": "admin.crt", "key": "admin.key"}
    return {option: str(directory / file) for option, file in files.items()}


def test_a_client_with_a_certificate(tmp_path: Path) -> None:
    server = Server(tmp_path, "--auto-tls", "--client-cert-auth")
    try:
        ca, cert, key = make_certificate(tmp_path).values()
        with tenure.Client(server.address, cacert=ca, cert=cert, key=key) as client:
            with client.lock("a") as held:
                client.put("a", "b", lock=held)
        with hurried(f"https://{server.address}") as stranger:
            with pytest.raises(tenure.UnavailableError, match="certificate"):
                stranger.get("a")

        async def with_asyncio() -> None:
            address = server.address.replace("127.0.0.1", "localhost")
            async with tenure.AsyncClient(address, cacert=ca, cert=cert, key=key) as mine:
                await mine.put("large", "x" * 1_000_000)
                large, small = await asyncio.gather(mine.get("large"), mine.get("a"))
                assert large and small and (len(large.value), small.text) == (1_000_000, "b")
            async with tenure.AsyncClient(f"https://{address}") as stranger:
                ask = ApiRequest(f"https://{address}/v1/status", b"", SOON)
                reply = await stranger._core._async_http().send(ask)
                assert (
                    isinstance(reply, NoResponse)
                    and not reply.sent
                    and "certificate" in reply.reason
                )

        asyncio.run(with_asyncio())
        with pytest.raises(tenure.InvalidError, match="cacert"):
            tenure.Client(server.address, cacert="nowhere")
    finally:
        server.stop()


@pytest.mark.parametrize("refused", ["server", "client"])
def test_settings_do_not_start_with_their_default_if_a_certificate_is_refused(
    tmp_path: Path, reserved: str, refused: str
) -> None:
    other = tmp_path / "other"
    other.mkdir()
    Server(other, "--auto-tls").stop()
    server = Server(tmp_path, "--auto-tls", "--client-cert-auth")
    try:
        own = make_certificate(tmp_path)
        file = tmp_path / "last"
        with tenure.Client(server.address, **own) as client:
            publish(client, "limit", "100")
            client.settings("limit", 1, file=file).close()

        foreign = make_certificate(other)
        if refused == "server":
            files = {**own, "cacert": foreign["cacert"]}
        else:
            files = {**foreign, "cacert": own["cacert"]}

        # The member that is down does not hide the refusal.
        members = [server.address, reserved]
        with tenure.Client(members, timeout=2, **files) as stranger:
            with pytest.raises(tenure.UnavailableError, match="Check the certificates"):
                stranger.settings("limit", 1)
            settings = stranger.settings("limit", 1, file=file)
            assert (settings.value, settings.stale) == (100, True)

        async def with_asyncio() -> None:
            async with tenure.AsyncClient(members, timeout=2, **files) as stranger:
                await stranger.settings("limit", 1)

        with pytest.raises(tenure.UnavailableError, match="Check the certificates"):
            asyncio.run(with_asyncio())
    finally:
        server.stop()


def test_a_user_with_a_password(own_server: Server) -> None:
    with tenure.Client(own_server.address) as client:
        client.change("users:add", {"name": "root", "password": "secret"})
        client.change("users:grant", {"name": "root", "role": "root"})
        client.change("access:enable")
        with pytest.raises(tenure.DeniedError):
            client.put("a", "b")
    with tenure.Client(own_server.address, user="root", password="secret") as root:
        with root.lock("a") as held:
            root.put("a", "b", lock=held)
    login = json.dumps({"user": "root", "password": "secret"}).encode()
    url, headers = (
        f"http://{own_server.address}/v1/access:login",
        {"content-type": "application/json"},
    )
    with build_opener(ProxyHandler({})).open(Request(url, login, headers)) as response:
        token = json.load(response)["token"]
    with tenure.Client(own_server.address, token=token) as again:
        assert again.get("a")


def test_a_refused_password_is_read_again_from_its_file(
    own_server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "password"
    file.write_text("old secret\n")
    monkeypatch.setenv("TENURE_PASSWORD_FILE", str(file))
    with tenure.Client(own_server.address) as client:
        client.change("users:add", {"name": "root", "password": "old secret", "roles": ["root"]})
        client.change("access:enable")

    with tenure.Client(own_server.address, user="root") as root:
        root.change("users:set-password", {"name": "root", "password": "new secret"})
        with pytest.raises(tenure.DeniedError):
            root.put("a", "b")
        file.unlink()
        with pytest.raises(tenure.DeniedError):
            root.put("a", "b")

        file.write_text("new secret\n")
        root.put("a", "b")


def save_as_on_windows(file: Path, encoding: str = "utf-8-sig") -> None:
    file.write_bytes(file.read_text().replace("\n", "\r\n").encode(encoding))


def test_a_password_file_can_come_from_windows(
    own_server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "password"
    monkeypatch.setenv("TENURE_PASSWORD_FILE", str(file))
    with tenure.Client(own_server.address) as client:
        client.change("users:add", {"name": "root", "password": "my secret", "roles": ["root"]})
        client.change("access:enable")

    file.write_text("my secret\n")
    save_as_on_windows(file)
    with tenure.Client(own_server.address, user="root") as root:
        root.put("a", "b")

    file.write_text("my secret\n", "utf-16")
    with pytest.raises(tenure.InvalidError, match="save it as UTF-8"):
        tenure.Client(own_server.address, user="root")


def test_certificates_can_come_from_windows(tmp_path: Path) -> None:
    server = Server(tmp_path, "--auto-tls", "--client-cert-auth")
    try:
        files = make_certificate(tmp_path)
        for file in files.values():
            save_as_on_windows(Path(file))
        with tenure.Client(server.address, **files) as client:
            client.put("a", "b")

        save_as_on_windows(Path(files["cacert"]), "utf-16")
        with pytest.raises(tenure.InvalidError, match="as PEM in UTF-8"):
            tenure.Client(server.address, **files)
    finally:
        server.stop()


@pytest.mark.parametrize(
    "options, problem",
    [
        ({"password": "secret"}, "password needs a user"),
        ({"token": "a", "user": "root"}, "not both"),
        ({"key": "admin.key"}, "needs its certificate"),
        ({"endpoints": "http://127.0.0.1:1", "cacert": "ca.crt"}, "write `https://`"),
    ],
)
def test_an_argument_that_would_be_ignored_is_refused(options: Any, problem: str) -> None:
    with pytest.raises(tenure.InvalidError, match=problem):
        tenure.Client(**options)


def test_the_next_endpoint_is_tried_if_one_is_down(
    server: Server, name: str, reserved: str
) -> None:
    with tenure.Client([reserved, server.address]) as client:
        for _ in range(4):
            client._core.member = 0
            client.counter(name).add()
        assert client.counter(name).add(0) == 4


def test_a_connection_that_its_member_has_closed_is_not_used(own_server: Server) -> None:
    with tenure.Client(own_server.address) as client:
        client.put("a", "b")
        own_server.stop()
        # Nothing was sent, so the outcome is known.
        with pytest.raises(tenure.UnavailableError):
            client.put("a", "c", timeout=0.5)
        own_server.start()
        client.put("a", "d")
        with pytest.raises(tenure.LimitError):
            client.put("a", "x" * 30_000_000)


@pytest.mark.parametrize(
    "endpoint",
    [
        "10.0.0.1",
        "http://a",
        "a:1/v1",
        "a:1?b",
        "http://u:p@a:1",
        "::1",
        "ftp://a:1",
        "a b:1",
        "a:99999",
        "a..b:1",
    ],
)
def test_an_endpoint_has_a_host_and_a_port(endpoint: str) -> None:
    """Without a port, the client would use port 80, where another server may be listening."""
    with pytest.raises(tenure.InvalidError, match="is not host:port"):
        tenure.Client(endpoint)


def test_a_server_of_another_kind_is_named() -> None:
    """An etcd may use the same port. Its error codes are numbers."""

    class Other(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["content-length"]))
            self.send_response(404)
            self.end_headers()
            self.wfile.write(b'{"code": 5, "message": "Not Found"}')

        def log_message(self, *words: object) -> None: ...

    with HTTPServer(("127.0.0.1", 0), Other) as other:
        threading.Thread(target=other.serve_forever, daemon=True).start()
        address = f"127.0.0.1:{other.server_port}"
        with hurried(address) as client:
            with pytest.raises(tenure.UnavailableError, match=f"{address} responded with HTTP 404"):
                client.get("a")
        other.shutdown()
