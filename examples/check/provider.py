"""The payment provider's library."""

import json
import os
import urllib.error
import urllib.request


class Declined(Exception):
    pass


def charge(order: dict[str, object], key: str | None = None) -> None:
    request = urllib.request.Request(os.environ["PAYMENTS_URL"] + "/charges", json.dumps(order).encode())
    request.add_header("Content-Type", "application/json")
    if key:
        request.add_header("Idempotency-Key", key)

    try:
        urllib.request.urlopen(request, timeout=3).close()
    except urllib.error.HTTPError as error:
        if error.code == 402:
            raise Declined from error
        raise
