"""The bank and the mail service. Both act only once for each idempotency key."""

import json
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import Request, urlopen

from django.conf import settings


class Declined(Exception):
    """The bank has refused the transfer, so no money has moved."""


def transfer(account, cents, key):
    """Returns the id of the transfer."""
    try:
        return post(f"{settings.BANK_URL}/transfers", {"account": account, "cents": cents}, key)["id"]
    except HTTPError as error:
        if error.code == 402:
            raise Declined(json.load(error)["error"]) from error
        raise


def find_transfer(key):
    """Returns the id of the transfer that was made with this key, or `None`."""
    query = urlencode({"key": key})
    with urlopen(f"{settings.BANK_URL}/transfers?{query}", timeout=10) as response:
        return json.load(response)["id"]


def send_mail(mail, key):
    post(f"{settings.MAIL_URL}/mails", mail, key)


def post(url, body, key):
    headers = {"Content-Type": "application/json", "Idempotency-Key": key}
    with urlopen(Request(url, json.dumps(body).encode(), headers), timeout=10) as response:
        return json.load(response)
