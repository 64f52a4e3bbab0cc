"""Kafka leaves ZooKeeper mode for KRaft, with Tenure as its ZooKeeper.

    kafka/kraft.py [MEMBERS]

The steps are those of Kafka's manual. The first migration is reverted from the last point that allows
it, and the second is finished. Each phase adds a topic, and no topic or message may be lost.

TENURE is the path of the tenure binary, and JARS the directory with the jars of Kafka.
"""

import re
import shutil

from application import Setup, java, kill, until
from kafka import COUNT, broker, configure, create, expect, produce, zookeeper_mode
from launch import reserve_port

CONTROLLER = 3000


class Kafka:
    """One broker, and during and after a migration one controller."""

    def __init__(self, setup):
        self.setup, self.broker, self.controller, self.topics = setup, None, None, []
        self.port, self.controller_port = reserve_port(), reserve_port()
        self.quorum = {
            "controller.quorum.voters": f"{CONTROLLER}@127.0.0.1:{self.controller_port}",
            "controller.listener.names": "CONTROLLER",
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT",
            "inter.broker.listener.name": "PLAINTEXT",
        }
        self.migrating = {**self.quorum, **zookeeper_mode(setup), "zookeeper.metadata.migration.enable": "true"}

    def stop_broker(self):
        if self.broker:
            self.broker.terminate()
            self.broker.wait(180)

    def restart_broker(self, mode, settings):
        self.stop_broker()
        self.setup.write("broker-0.log", "")
        self.broker = broker(self.setup, 0, self.port, settings)
        self.await_log(f"the broker runs {mode}", "broker-0.log", "Kafka Server started|KafkaServer id=0] started")

    def start_controller(self, settings):
        own = {"process.roles": "controller", "node.id": CONTROLLER}
        own["listeners"] = f"CONTROLLER://127.0.0.1:{self.controller_port}"
        file = configure(self.setup, "controller", {**own, **settings})
        cluster_id = re.search("cluster.id=(.*)", self.setup.read("broker-0/meta.properties"))[1]
        args = ["format", "--ignore-formatted", f"--cluster-id={cluster_id}", "--config", file]
        self.setup.run(java("kafka.tools.StorageTool", *args))
        self.setup.write("controller.log", "")
        self.controller = self.setup.start("controller", java("kafka.Kafka", file))

    def await_log(self, description, log, pattern):
        until(description, lambda: bool(re.search(pattern, self.setup.read(log))))

    def zookeeper(self, *command):
        # Without `-waitforconnection`, the command fails if ZooKeeper's shell tries the killed
        # member first.
        connect = ["-waitforconnection", "-server", self.setup.addresses]
        return self.setup.run(java("org.apache.zookeeper.ZooKeeperMain", *connect, *command))

    def add_topic(self, topic):
        create(self.setup, [self.port], topic)
        produce(self.setup, [self.port], topic, 0)
        self.topics.append(topic)

    def expect_topics(self):
        for topic in self.topics:
            expect(self.setup, [self.port], topic, COUNT)
        print(f"all messages are there: {', '.join(self.topics)}", flush=True)

    def migrate(self):
        """Ends with the broker in KRaft mode, and a controller that copies each change to ZooKeeper."""
        self.start_controller(self.migrating)
        self.restart_broker("in migration mode", self.migrating)
        self.await_log("the metadata is copied", "controller.log", "to DUAL_WRITE state")
        self.restart_broker("in KRaft mode", {**self.quorum, "process.roles": "broker"})

    def revert(self):
        self.restart_broker("in migration mode again", self.migrating)
        kill(self.controller)
        for node in "/controller", "/migration":
            self.zookeeper("delete", node)
        self.stop_broker()
        for directory in "controller", "broker-0/__cluster_metadata-0":
            shutil.rmtree(f"{self.setup.directory}/{directory}")
        self.restart_broker("in ZooKeeper mode again", zookeeper_mode(self.setup))

    def finish(self):
        self.controller.terminate()
        self.controller.wait(180)
        self.start_controller(self.quorum)
        self.await_log("the migration is finished", "controller.log", "Completing the ZK migration")


def main(setup):
    kafka = Kafka(setup)
    kafka.restart_broker("in ZooKeeper mode", zookeeper_mode(setup))
    kafka.add_topic("before")
    kafka.migrate()
    setup.kill_leader()
    # This topic only survives the rollback if the controller has copied it to ZooKeeper.
    kafka.add_topic("during")
    until("the new topic is in ZooKeeper", lambda: "during" in kafka.zookeeper("ls", "/brokers/topics"))
    kafka.revert()
    kafka.expect_topics()
    kafka.migrate()
    kafka.finish()
    setup.servers.kill()
    kafka.add_topic("after")
    kafka.expect_topics()


if __name__ == "__main__":
    with Setup() as setup:
        main(setup)
