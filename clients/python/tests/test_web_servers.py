"""Streams, clients that disconnect, and SIGTERM, with gunicorn and uvicorn."""

import http.client
import re
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest
import tenure
from conftest import Programs, Server
from patience import SOON, until

GUNICORN = ["-m", "gunicorn", "--bind", "127.0.0.1:0"]
UVICORN = ["-m", "uvicorn", "--port", "0", "--lifespan", "off", "--factory"]
SERVERS = {
    "flask": [*GUNICORN, "served:flask_app()"],
    "django wsgi": [*GUNICORN, "served:django_wsgi()"],
    "django asgi": [*UVICORN, "served:django_asgi"],
    "fastapi": [*UVICORN, "served:fastapi_app"],
}


@contextmanager
def serving(programs: Programs, kind: str) -> Iterator[int]:
    server = programs.start(*SERVERS[kind])
    assert server.stdout
    ports = (re.search(r"http://127\.0\.0\.1:(\d+)", line) for line in server.stdout)
    try:
        yield int(next(found for found in ports if found)[1])
    finally:
        server.terminate()  # SIGKILL would leave the gunicorn worker behind.
        server.wait(SOON)


def send(port: int, path: str, user: str, file: str = "") -> http.client.HTTPConnection:
    phone = http.client.HTTPConnection("127.0.0.1", port, timeout=SOON)
    headers = {"Idempotency-Key": "1", "X-User": user, "X-File": file, "Connection": "close"}
    # Without a length, the body is sent in chunks.
    phone.request("POST", f"/{path}", iter([b"hello"]), headers)
    return phone


@pytest.mark.parametrize("kind", SERVERS)
def test_a_stream_arrives_at_once_and_is_stored_without_its_client(
    programs: Programs, name: str, kind: str
) -> None:
    with serving(programs, kind) as port:
        # The first request of Django is special, because its views are not imported yet.
        for file, disconnects in (("first", False), ("second", True)):
            with send(port, file, name).getresponse() as response:
                first = response.readline()
                if disconnects:
                    response.close()
                (programs.directory / file).touch()
                assert disconnects or response.read() == b"more\n" * 100
            with send(port, file, name).getresponse() as again:
                assert again.read() == first + b"more\n" * 100
                assert again.headers["Idempotent-Replayed"] == "true"


@pytest.mark.parametrize("kind", ["flask", "fastapi"])
def test_a_response_is_stored_before_sigterm_ends_the_server(
    programs: Programs, own_server: Server, name: str, kind: str
) -> None:
    programs.environment["TENURE_ENDPOINTS"] = own_server.address
    with serving(programs, kind) as port:
        # The client disconnects, so no open connection keeps the server running.
        with send(port, "end", name).getresponse() as response:
            response.readline()
        server = programs.started[-1]
        server.terminate()
        assert any(re.search("Shutting down|signal: term", line) for line in server.stdout or ())
        (programs.directory / "end").touch()
        server.wait(SOON)
    with tenure.Client(own_server.address) as client:
        records = client.read("idempotency", {"all_scopes": True})["records"]
    assert [one["state"] for one in records] == ["completed"]


def test_django_finishes_a_view_without_its_client(programs: Programs, name: str) -> None:
    def retry_after_disconnect(user: str) -> bytes:
        with closing(send(port, "slow", user, user)):
            until((programs.directory / "began").exists)
        (programs.directory / "began").unlink()
        # Send an unrelated request: once it has a response, the server has also noticed the earlier
        # disconnect.
        send(port, "no/route", user).getresponse().close()
        (programs.directory / user).touch()
        with send(port, "slow", user).getresponse() as response:
            return response.read()

    with serving(programs, "django asgi") as port:
        # During its first request, Django still cancels the handler if the client disconnects. That
        # must not block the idempotency key forever.
        assert re.search(b"needs-reconcile|more", retry_after_disconnect(f"{name}-first"))
        assert retry_after_disconnect(f"{name}-second").endswith(b"more\n")


def test_the_decorator_may_be_older_than_the_framework(programs: Programs, name: str) -> None:
    text = f"""
import tenure
idempotent = tenure.idempotent(service="shop", key=lambda _: "1", caller=lambda _: "{name}")
import flask
app = flask.Flask("shop")
app.post("/pay")(idempotent(lambda: "paid"))
print(app.test_client().post("/pay").status_code)
"""
    assert programs.run("-c", text) == "200\n"
