"""The first commands of the guides to moving.

The source is a member that speaks the old protocol. The suites in `tests/protocols` have the real
servers.
"""

import signal

from kazoo.client import KazooClient

from launch import WAIT

SOURCE = "tenure serve --data-dir source --insecure --listen 10.0.0.9:2379"
ADMIN = "--cacert ca.crt --cert admin.crt --key admin.key"


def test_etcd(operator):
    operator.start(SOURCE)
    operator.wait_for("tenure --endpoints 10.0.0.9:2379 put greeting hello")

    migrate, serve = operator.blocks("moving/etcd.md", "## Copy the data")[0].splitlines()
    operator.run(migrate)
    operator.start(serve)

    operator.wait_for("tenure certs client admin --data-dir /var/lib/tenure")
    operator.wait_for(f"tenure --endpoints 10.0.0.1:2379 {ADMIN} get greeting | grep hello")


def test_zookeeper(operator):
    operator.start(f"{SOURCE} --zookeeper 10.0.0.9:2181")
    operator.wait_for("tenure --endpoints 10.0.0.9:2379 status")
    client = KazooClient("10.0.0.9:2181", timeout=WAIT)
    client.start(WAIT)
    client.create("/greeting", b"hello")
    client.stop()

    migrate, serve = operator.blocks("moving/zookeeper.md", "## Copy the znodes")[0].splitlines()
    follower = operator.start(f"{migrate} 2> progress")
    operator.wait_for("grep Ctrl-C progress")
    follower.send_signal(signal.SIGINT)
    assert follower.wait(WAIT) == 0
    operator.start(serve)

    operator.wait_for("tenure certs client admin --data-dir /var/lib/tenure")
    operator.wait_for(f"tenure {ADMIN} znode get /greeting | grep hello")


def test_consul(operator):
    operator.start(f"{SOURCE} --consul 127.0.0.1:8500")
    operator.wait_for("curl -fsS -X PUT -d hello 127.0.0.1:8500/v1/kv/greeting")

    serve, migrate = operator.blocks("moving/consul.md", "## Switch")[0].splitlines()
    operator.start(serve)
    operator.wait_for("tenure status")
    operator.run(migrate)

    assert operator.run("curl -fsS 127.0.0.1:18500/v1/kv/greeting?raw") == "hello"
