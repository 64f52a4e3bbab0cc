"""`tenure etcd` starts with the flags of real installations. TENURE is the path of the binary."""

import json
import pathlib
import socket
import struct
import sys
import urllib.request

import pytest

sys.path.append(str(pathlib.Path(__file__).resolve().parents[2] / "harness"))
from launch import TENURE, WAIT, Member
from results import pytest_runtest_makereport, pytest_unconfigure  # noqa: F401


class Etcd(Member):
    """In its flags, `{client}` and `{peer}` stand for its ports."""

    NEEDS_PEER_PORT = True

    def __init__(self, *flags):
        super().__init__(*flags, stable=True)

    def command(self):
        ports = {"client": self.port_of("--listen"), "peer": self.peer.split(":")[1]}
        return [
            TENURE,
            "etcd",
            "--name=e1",
            f"--data-dir={self.data}",
            f"--listen-client-urls=http://{self.endpoint}",
            f"--listen-peer-urls=http://{self.peer}",
            *(flag.format(**ports) for flag in self.flags),
        ]

    def advertised(self):
        url = f"http://{self.endpoint}/v3/cluster/member/list"
        with urllib.request.urlopen(url, b"{}", timeout=WAIT) as response:
            (member,) = json.load(response)["members"]
        return member["clientURLs"] + member["peerURLs"]


def test_a_real_address_is_advertised_instead_of_every_address():
    flags = [
        "--advertise-client-urls=http://0.0.0.0:{client}",
        "--initial-advertise-peer-urls=http://0.0.0.0:{peer}",
        "--initial-cluster=e1=http://0.0.0.0:{peer}",
    ]
    with Etcd(*flags) as etcd:
        assert not any("0.0.0.0" in url for url in etcd.advertised())
        etcd.until(lambda: "others cannot connect to http://0.0.0.0" in etcd.log(), "the warning")


@pytest.mark.parametrize(
    "flags, host", [([], "127.0.0.1"), (["--initial-cluster=e1=http://localhost:{peer}"], "localhost")]
)
def test_the_advertised_addresses_may_be_missing(flags, host):
    with Etcd(*flags) as etcd:
        expected = [f"http://{etcd.endpoint}", f"http://{etcd.peer.replace('127.0.0.1', host)}"]
        etcd.until(lambda: etcd.advertised() == expected, expected)


def test_harmless_flags_of_older_releases_are_named_in_the_log():
    flags = ["--proxy-refresh-interval=70000", "--debug", "--logger=capnslog", "--cors=https://a.example"]
    with Etcd("--proxy=off", *flags) as etcd:
        etcd.until(lambda: all(flag.split("=")[0] in etcd.log() for flag in flags), "the names of the flags")


def test_a_generous_request_limit_is_lowered_with_a_warning():
    with Etcd("--max-request-bytes=104857600", "--max-txn-ops=16384") as etcd:
        etcd.until(lambda: f"is lowered to {32 << 20}" in etcd.log(), "the warning")


def test_the_log_explains_why_a_call_with_an_invalid_authority_is_reset():
    def frame(kind, flags, stream, body=b""):
        return len(body).to_bytes(3, "big") + struct.pack(">BBI", kind, flags, stream) + body

    with Etcd() as etcd, socket.create_connection(("127.0.0.1", etcd.port_of("--listen")), WAIT) as connection:
        headers = {
            ":method": "POST",
            ":scheme": "http",
            ":path": "/etcdserverpb.Maintenance/Status",
            ":authority": f"http://{etcd.endpoint}",
            "content-type": "application/grpc",
        }
        block = b"".join(b"\0" + b"".join(bytes([len(it)]) + it.encode() for it in pair) for pair in headers.items())
        settings, request = frame(4, 0, 0), frame(1, 4, 1, block)
        connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + settings + request)
        etcd.until(lambda: "`:authority` is not a host and a port" in etcd.log(), "the warning")
