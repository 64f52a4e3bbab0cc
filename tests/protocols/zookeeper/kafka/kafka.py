"""Kafka in ZooKeeper mode on Tenure: two brokers, while the leader of Tenure and a broker are killed.

    kafka/kafka.py [MEMBERS]

TENURE is the path of the tenure binary, and JARS the directory with the jars of Kafka.
"""

from application import Setup, expect_numbers, java, kill, listens, until
from launch import reserve_port

COUNT = 1_000


def configure(setup, name, settings):
    """Writes the settings of a Kafka server, and returns the path of the file."""
    settings = {"log.dirs": f"{setup.directory}/{name}", "log.cleaner.enable": "false", **settings}
    return setup.write(f"{name}.properties", "".join(f"{key}={value}\n" for key, value in settings.items()))


def broker(setup, number, port, settings, *java_options):
    settings = {
        "broker.id": number,
        "listeners": f"PLAINTEXT://127.0.0.1:{port}",
        "auto.create.topics.enable": "false",
        # One replica is enough for the offsets topic, because a consumer creates it while one
        # broker is down.
        "offsets.topic.replication.factor": 1,
        "offsets.topic.num.partitions": 4,
        **settings,
    }
    name = f"broker-{number}"
    return setup.start(name, java(*java_options, "kafka.Kafka", configure(setup, name, settings)))


def zookeeper_mode(setup):
    return {"zookeeper.connect": setup.addresses, "zookeeper.session.timeout.ms": 6000}


def tool(setup, name, ports, topic, *args, text=""):
    servers = ",".join(f"127.0.0.1:{port}" for port in ports)
    return setup.run(java(name, "--bootstrap-server", servers, "--topic", topic, *args), text)


def create(setup, ports, topic):
    args = ["--create", "--partitions", "4", "--replication-factor", str(len(ports))]
    tool(setup, "org.apache.kafka.tools.TopicCommand", ports, topic, *args)


def produce(setup, ports, topic, first):
    lines = "".join(f"{number}\n" for number in range(first, first + COUNT))
    tool(setup, "kafka.tools.ConsoleProducer", ports, topic, "--request-required-acks", "-1", text=lines)


def expect(setup, ports, topic, count):
    args = ["--from-beginning", "--max-messages", str(count), "--timeout-ms", "60000"]
    expect_numbers(tool(setup, "org.apache.kafka.tools.consumer.ConsoleConsumer", ports, topic, *args), count)


def main(setup, settings, *java_options):
    ports = reserve_port(), reserve_port()
    brokers = [broker(setup, number, port, settings, *java_options) for number, port in enumerate(ports)]
    until("both brokers listen", lambda: all(map(listens, ports)))
    create(setup, ports, "orders")
    produce(setup, ports, "orders", 0)
    setup.kill_leader()
    produce(setup, ports, "orders", COUNT)
    kill(brokers[0])
    print("a broker was killed", flush=True)
    # The second broker becomes the controller when the session of the first has ended.
    produce(setup, ports[1:], "orders", 2 * COUNT)
    expect(setup, ports[1:], "orders", 3 * COUNT)


if __name__ == "__main__":
    with Setup() as setup:
        main(setup, zookeeper_mode(setup))
