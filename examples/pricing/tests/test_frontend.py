"""The front end against a real Tenure server, and replicas that behave as each test says."""

import json
import threading
import time
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
import tenure

from frontend import create_app
from frontend.replicas import Replicas

CHAIR = {"name": "chair", "cost": 5000, "price": 6000, "version": 2}
PRICES = {
    "products": [CHAIR],
    "margin": {"percent": 20, "version": 3},
    "replica": "a",
    "replica_margin": {"percent": 15, "version": 2},
    "leader": "",
}
EDIT = {"cost": 5000, "version": 1}

# What a replica can do instead of responding.
CRASH, FREEZE = "crash", "freeze"


class Handler(BaseHTTPRequestHandler):
    def respond(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        response = self.server.service.next_response(self.server.name, self.command, body)

        if response == FREEZE:
            self.rfile.read()  # until the caller gives up
        elif response != CRASH:
            status, content = response
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(content).encode())

    do_GET = do_PUT = respond


class Service(ExitStack):
    """Its replicas share one list of responses, so it does not matter which of them is picked first."""

    def __init__(self):
        super().__init__()
        self.responses = []
        self.requests = []

    def next_response(self, name, method, body):
        self.requests.append((name, method, json.loads(body or "null")))
        return self.responses.pop(0) if self.responses else (200, PRICES)

    def add_replica(self, name):
        server = self.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        server.service, server.name = self, name
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        self.callback(server.shutdown)
        return self.register(name, server.server_port)

    def register(self, name, port):
        registration = tenure.registry().register("pricing", "127.0.0.1", port, instance=name, ttl=3600)
        self.callback(registration.deregister)
        return registration

    def callees(self):
        return [name for name, _, _ in self.requests]


@pytest.fixture
def service(tenure_server):
    with Service() as service:
        yield service


def start_frontend(**options):
    replicas = Replicas(**{"read_timeout": 60, "edit_timeout": 60, "retry_time": 0, **options})
    return create_app(replicas).test_client()


def test_the_front_end_follows_the_replicas(service):
    old = service.add_replica("old")
    replicas = Replicas(read_timeout=60)

    service.add_replica("new")
    old.deregister()
    deadline = time.monotonic() + 60
    while [one.instance for one in replicas.instances] != ["new"]:
        assert time.monotonic() < deadline
        time.sleep(0.01)

    assert replicas.call("GET", "/products") == (PRICES, 200)
    assert service.callees() == ["new"]


def test_a_failed_read_goes_to_another_replica(service):
    service.add_replica("a")
    service.add_replica("b")
    service.responses = [CRASH]

    response = start_frontend().get("/products")

    assert response.json == PRICES
    assert sorted(service.callees()) == ["a", "b"]


def test_a_read_does_not_wait_for_a_frozen_replica(service):
    service.add_replica("a")
    service.responses = [FREEZE]

    response = start_frontend(read_timeout=0.2, retry_time=60).get("/products")

    assert response.json == PRICES


def test_an_edit_is_repeated_during_a_handover(service):
    service.add_replica("a")
    service.responses = [(503, {"error": "the leader is changing"})] * 2 + [(200, {"product": CHAIR})]

    response = start_frontend(retry_time=60).put("/products/chair", json=EDIT)

    assert response.json == {"product": CHAIR}
    assert service.requests == [("a", "PUT", EDIT)] * 3


def test_an_edit_that_was_never_sent_is_not_unknown(service):
    service.register("dead", port=1)

    response = start_frontend().put("/products/chair", json=EDIT)

    assert (response.status_code, response.json) == (503, {"error": "dead is unreachable"})


@pytest.mark.parametrize("failure", [CRASH, (504, {"error": "the change may or may not have been saved"})])
def test_an_edit_with_an_unknown_outcome_is_reported_and_not_repeated(service, failure):
    service.add_replica("a")
    service.add_replica("b")
    service.responses = [failure]

    response = start_frontend(retry_time=60).put("/products/chair", json=EDIT)

    assert response.status_code == 504
    assert "may or may not" in response.json["error"]
    assert len(service.requests) == 1


def test_the_page_shows_a_replica_that_is_behind(service):
    service.add_replica("a").set_health("warning", "version 4 is refused")

    page = start_frontend().get("/").text

    assert "<b>a</b> answered. Its margin is 15%" in page
    assert "version 4 is refused" in page


def test_the_form_shows_the_other_change_after_a_conflict(service):
    service.add_replica("a")
    service.responses = [(409, {"product": CHAIR, "error": "someone else has changed this product"})]

    response = start_frontend().post("/", data={"name": "chair", "cost": "3000", "version": "1"})

    assert service.requests[0] == ("a", "PUT", {"cost": 3000, "version": 1})
    assert response.status_code == 409
    assert "You set the cost of the chair to 3000, but someone else" in response.text
    assert 'name="cost" value="5000"' in response.text


def test_the_page_says_that_no_replica_is_running(service):
    response = start_frontend().get("/")

    assert response.status_code == 503
    assert "no replica is running" in response.text
