"""Replaces the module of the Python recipes with calls to the provider."""

import os
import urllib.error
import urllib.request


class CardError(Exception):
    pass


def call(action, key=""):
    with urllib.request.urlopen(f"{os.environ['PROVIDER']}/{action}?{key}", b"") as response:
        return response.read().decode()


def charge(order, key):
    return call("charge", key)


def pay(order, key):
    try:
        return charge(order, key)
    except urllib.error.HTTPError as error:
        if error.code != 402:
            raise
        raise CardError("the card was declined") from error


def find_receipt(key):
    return call("find", key)


def send_mail(address):
    call("mail")


def write_report(key):
    call("report", key)
