"""The module that the Python recipes import. It calls the provider of the payments proof."""

import os
from urllib.parse import urlencode
from urllib.request import urlopen


def call(path, **query):
    with urlopen(f"{os.environ['PROVIDER']}{path}?{urlencode(query)}", data=b"", timeout=2) as response:
        return response.read().decode()


class CardError(Exception):
    pass


def pay(order, key):
    if call("/charge", payment=order, key=key) == "declined":
        raise CardError("declined")


def send_mail(order):
    call("/mail", payment=order)
