"""Replaces the module of the Python recipes with calls to the provider."""

import json
import os
import urllib.error
import urllib.request

TIMEOUT = float(os.environ["PROVIDER_TIMEOUT"])


class CardError(Exception):
    pass


def request(path, body=None):
    headers = {"Content-Type": "application/json"}
    message = urllib.request.Request(f"{os.environ['PROVIDER']}/{path}", body and json.dumps(body).encode(), headers)
    with urllib.request.urlopen(message, timeout=TIMEOUT) as response:
        return json.load(response)


def call(action, item="", key=""):
    return request(action, {"item": str(item), "key": key})["id"]


def charge(order, key):
    return call("charge", order, key)


def pay(order, key):
    try:
        return charge(order, key)
    except urllib.error.HTTPError as error:
        if error.code != 402:
            raise
        raise CardError("the card was declined") from error


def find_receipt(key):
    return next((found["id"] for found in request(f"find?key={key}")["data"]), None)


def send_mail(address):
    call("mail", address)


def write_report(key):
    call("report", key=key)


# Each process has a value of its own, so that a stale write shows.
def compute_report(author):
    return f"made by {author}"


def compute_price():
    return os.getpid()
