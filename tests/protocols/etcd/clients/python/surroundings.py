"""The address of the server and the login, from the variables of etcdctl."""

import contextlib
import os
import threading
import urllib.parse

ENDPOINTS = [urllib.parse.urlsplit(url) for url in os.environ["ETCDCTL_ENDPOINTS"].split(",")]
HOST, PORT = ENDPOINTS[0].hostname, ENDPOINTS[0].port
AUTHORITY = os.environ.get("ETCDCTL_CACERT")
CERTIFICATE = os.environ.get("ETCDCTL_CERT")
KEY = os.environ.get("ETCDCTL_KEY")
USER = os.environ.get("ETCDCTL_USER")
PASSWORD = os.environ.get("ETCDCTL_PASSWORD")
TIMEOUT = 60  # seconds; only ends a test that hangs


@contextlib.contextmanager
def repeating(write):
    """Repeats a write in the background, for a call that does not show when it begins to watch."""
    done = threading.Event()

    def repeat():
        while not done.wait(0.05):
            write()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
