"""The module that the Python checkout recipe imports. It calls the provider of the payments proof."""

import os
from urllib.parse import urlencode
from urllib.request import urlopen


def call(path, **query):
    with urlopen(f"{os.environ['PROVIDER']}{path}?{urlencode(query)}", data=b"", timeout=2) as response:
        return response.read().decode()


def pay(order, key):
    return call("/charge", payment=order, key=key) != "declined"


def send_mail(order):
    call("/mail", payment=order)
