"""dig and HAProxy find services by DNS."""

import contextlib
import socket
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from cluster import request
from launch import reserve_port, until
from services import deregister, register, report, succeed

HAPROXY = """
defaults
    mode http
    timeout connect 10s
    timeout client 10s
    timeout server 10s
resolvers consul
    nameserver member {dns}
    accepted_payload_size 8192
    hold valid 1s
    hold obsolete 1s
listen shop
    bind {address}
    balance roundrobin
    server-template shop 10 _shop._tcp.service.consul resolvers consul resolve-opts allow-dup-ip init-addr none
"""


@pytest.fixture(scope="module")
def dig(lone):
    """Returns a function that runs dig, on a catalog with some external nodes."""

    def run(*args):
        host, port = lone.dns.split(":")
        return subprocess.check_output(["dig", f"@{host}", "-p", port, *args], text=True).strip()

    def add(node, address, service, status="passing", **more):
        check = {"Name": "up", "Status": status, "ServiceID": service}
        service = {"ID": service, "Service": service, "Port": 80, **more}
        body = {"Node": node, "Address": address, "Service": service, "Check": check}
        succeed(lone.put("/v1/catalog/register", body))

    add("one", "10.0.0.1", "web", Tags=["blue"])
    add("two", "10.0.0.2", "web", "warning", Address="10.0.1.2")
    add("three", "10.0.0.3", "web", "critical")
    add("six", "fd00::6", "modern")
    add("four", "10.0.0.4", "broken", "critical")
    for at in range(40):
        add(f"many-{at}", f"10.0.2.{at}", "many")
    return run


@pytest.mark.parametrize("transport", ["+notcp", "+tcp"])
@pytest.mark.parametrize(
    "question, responses",
    [
        ("web.service.consul A", ["10.0.0.1", "10.0.1.2"]),
        ("WEB.Service.DC1.Consul A", ["10.0.0.1", "10.0.1.2"]),
        ("blue.web.service.consul A", ["10.0.0.1"]),
        ("modern.service.consul AAAA", ["fd00::6"]),
        ("two.node.consul A", ["10.0.0.2"]),
        ("0a000102.addr.dc1.consul A", ["10.0.1.2"]),
        ("_web._blue.service.consul SRV", ["1 1 80 one.node.dc1.consul."]),
        ("_web._tcp.service.consul SRV", ["1 1 80 0a000102.addr.dc1.consul.", "1 1 80 one.node.dc1.consul."]),
    ],
)
def test_dig_finds_instances_that_are_not_critical(dig, transport, question, responses):
    assert sorted(dig("+short", transport, *question.split()).splitlines()) == responses


def test_dig_gets_addresses_with_srv_records(dig):
    lines = dig("+noall", "+additional", "web.service.consul", "SRV").splitlines()
    addresses = {words[0]: words[4] for words in map(str.split, lines) if words[3] == "A"}
    assert addresses == {"one.node.dc1.consul.": "10.0.0.1", "0a000102.addr.dc1.consul.": "10.0.1.2"}


@pytest.mark.parametrize(
    "question, status",
    [
        ("missing.service.consul A", "NXDOMAIN"),
        ("broken.service.consul A", "NXDOMAIN"),
        ("green.web.service.consul A", "NXDOMAIN"),
        ("missing.node.consul A", "NXDOMAIN"),
        ("web.service.consul AAAA", "NOERROR"),
        ("example.com A", "REFUSED"),
    ],
)
def test_dig_gets_no_records_for_what_does_not_exist(dig, question, status):
    response = dig(*question.split())
    assert f"status: {status}," in response and "ANSWER: 0," in response


@pytest.mark.parametrize("flag", ["+tcp", "+bufsize=8192"])
def test_dig_gets_all_of_many_instances(dig, flag):
    assert len(dig("+short", flag, "many.service.consul", "SRV").splitlines()) == 40


class Port(BaseHTTPRequestHandler):
    """Responds with the port of its server."""

    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"%d" % self.server.server_port)

    def log_message(self, *_):
        pass


def test_haproxy_follows_a_service_through_a_change_of_leader(three, spawn, tmp_path):
    def add():
        server = ThreadingHTTPServer(("127.0.0.1", 0), Port)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        register(member, "shop", str(server.server_port), server.server_port, "127.0.0.1")
        return str(server.server_port)

    def expect(ports):
        until(lambda: {request(address, "GET", "/").text for _ in range(12)} == set(ports))

    member, address, config = three.followers()[0], f"127.0.0.1:{reserve_port()}", tmp_path / "config"
    # Five instances exceed the three records of a plain DNS response over UDP.
    ports = [add() for _ in range(5)]
    config.write_text(HAPROXY.format(dns=member.dns, address=address))
    spawn("haproxy", "-db", "-f", config)
    expect(ports)
    report(member, ports[0], "fail")
    expect(ports[1:])

    three.leader().kill()
    three.leader()
    report(member, ports[0], "pass")
    deregister(member, ports.pop())
    expect([*ports, add()])


def test_silent_connections_do_not_stop_queries_over_tcp(lone, dig):
    host, port = lone.dns.split(":")
    with contextlib.ExitStack() as stack:
        for _ in range(600):
            stack.enter_context(socket.create_connection((host, port)))
        assert dig("+tcp", "+short", "+tries=1", "+timeout=8", "one.node.consul") == "10.0.0.1"
