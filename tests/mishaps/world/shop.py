"""Replaces the module of the Python recipes with calls to the provider."""

import os
import urllib.request


def call(action, key=""):
    with urllib.request.urlopen(f"{os.environ['PROVIDER']}/{action}?{key}", b"") as response:
        return response.read().decode()


def charge(order, key):
    return call("effect", key)


def pay(order, key):
    return bool(call("effect", key))


def find_receipt(key):
    return call("find", key)


def send_mail(address):
    call("effect")


def write_report(key):
    call("effect", key)
