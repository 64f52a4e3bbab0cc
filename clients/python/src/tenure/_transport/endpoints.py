"""Where a client connects, and how it logs in."""

from __future__ import annotations

import base64
import functools
import os
import re
import ssl
from collections.abc import Callable, Iterator, Sequence

from .errors import InvalidError
from .http import locate


def addresses(endpoints: str | Sequence[str]) -> list[str]:
    """Returns each endpoint as `host:port`."""
    return [name.rpartition("://")[2].rstrip("/") for name in split_endpoints(endpoints)]


def is_allowed(members: list[str], allowed: list[str]) -> bool:
    return all(address in allowed for address in addresses(members))


def split_endpoints(endpoints: str | Sequence[str]) -> Iterator[str]:
    parts = endpoints.split(",") if isinstance(endpoints, str) else endpoints
    return (part.strip() for part in parts if part.strip())


def member_url(endpoint: str, scheme: str) -> str:
    url = endpoint if "://" in endpoint else f"{scheme}://{endpoint}"
    # Require a port: the default would be port 80, where another server may be listening.
    if not re.fullmatch(r"https?://[^/?#@\x00-\x20]+:\d{1,5}/?", url):
        raise InvalidError(f"the endpoint `{endpoint}` is not host:port, such as 127.0.0.1:2379")
    try:
        locate(url)
    except ValueError as error:
        raise InvalidError(f"the endpoint `{endpoint}` is not host:port: {error}") from None
    return url.rstrip("/")


def login_source(
    user: str | None, password: str | None, token: str | None
) -> Callable[[], dict[str, str]]:
    """Returns a function that makes the headers of the login. Each call reads the password file."""
    env = {name: value for name, value in os.environ.items() if name.startswith("TENURE_")}
    if token and (user or password):
        raise InvalidError("use token, or user and password, not both")
    if password and not (user or env.get("TENURE_USER")):
        raise InvalidError("password needs a user: set `user` or TENURE_USER")
    return functools.partial(_login_headers, user, password, token, env)


def _login_headers(
    user: str | None, password: str | None, token: str | None, env: dict[str, str]
) -> dict[str, str]:
    if not token:
        user = user or env.get("TENURE_USER")
    if token:
        if not (token.isascii() and token.isprintable()):
            raise InvalidError("the token contains a line break or another invalid character")
        # A header value cannot end with a space.
        return {"authorization": f"Bearer {token}".rstrip()}
    if not user:
        return {}
    password = password or env.get("TENURE_PASSWORD") or None
    file = env.get("TENURE_PASSWORD_FILE")
    if password is None and file:
        try:
            with open(file, encoding="utf-8-sig") as text:
                password = text.read().rstrip("\r\n")
        except UnicodeError:
            raise InvalidError("TENURE_PASSWORD_FILE is not UTF-8: save it as UTF-8") from None
        except OSError as error:
            raise InvalidError(f"TENURE_PASSWORD_FILE cannot be read: {error}") from None
    if password is None:
        raise InvalidError(
            f"the user `{user}` has no password: set `password` or TENURE_PASSWORD_FILE"
        )
    return {"authorization": "Basic " + base64.b64encode(f"{user}:{password}".encode()).decode()}


def tls_context(cacert: str | None, cert: str | None, key: str | None) -> ssl.SSLContext:
    try:
        context = ssl.create_default_context(cafile=cacert)
        context.set_alpn_protocols(["http/1.1"])
        if cert:
            context.load_cert_chain(cert, key)
    except OSError as error:
        raise InvalidError(
            f"the files for TLS cannot be read (cacert, cert, key) as PEM in UTF-8: {error}"
        ) from None
    return context
