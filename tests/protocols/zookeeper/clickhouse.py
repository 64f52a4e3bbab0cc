"""Two replicas of a ClickHouse table on Tenure, while the leader of Tenure and a replica are killed.

    clickhouse.py [MEMBERS]

TENURE is the path of the tenure binary.
"""

from application import Setup, http, kill, until
from launch import reserve_port

COUNT = 1_000

CONFIG = """<yandex>
  <logger><level>warning</level><console>1</console></logger>
  <http_port>{http}</http_port><tcp_port>{tcp}</tcp_port>
  <interserver_http_host>127.0.0.1</interserver_http_host><interserver_http_port>{between}</interserver_http_port>
  <listen_host>127.0.0.1</listen_host>
  <path>{directory}/data/</path><tmp_path>{directory}/tmp/</tmp_path><user_files_path>{directory}/files/</user_files_path>
  <users_config>{directory}/users.xml</users_config>
  <default_profile>default</default_profile><default_database>default</default_database>
  <mark_cache_size>100000000</mark_cache_size>
  <zookeeper>{members}<session_timeout_ms>6000</session_timeout_ms></zookeeper>
</yandex>"""
USERS = """<yandex><profiles><default/></profiles><quotas><default/></quotas><users><default><password/>
<networks><ip>127.0.0.1</ip></networks><profile>default</profile><quota>default</quota></default></users></yandex>"""


class Replica:
    def __init__(self, setup, name):
        self.setup, self.name = setup, name
        self.http, tcp, between = reserve_port(), reserve_port(), reserve_port()
        member = "<node><host>{}</host><port>{}</port></node>".format
        members = "".join(member(*address.split(":")) for address in setup.addresses.split(","))
        directory = f"{setup.directory}/{name}"
        config = CONFIG.format(directory=directory, http=self.http, tcp=tcp, between=between, members=members)
        self.config = setup.write(f"{name}/config.xml", config)
        setup.write(f"{name}/users.xml", USERS)
        self.run()

    def run(self):
        self.process = self.setup.start(self.name, ["clickhouse-server", f"--config-file={self.config}"])

    def until(self, description, query, wanted):
        """Repeats a query until it works, and has this response. The same rows are never inserted twice."""
        until(f"{description}, at {self.name}", lambda: http(self.http, "/", query.encode()).strip(), wanted)


def insert(replica, description, first):
    rows = ",".join(f"({number})" for number in range(first, first + COUNT))
    replica.until(description, f"INSERT INTO orders VALUES {rows}", "")


def main(setup):
    one, other = (Replica(setup, name) for name in ("a", "b"))
    for it in one, other:
        engine = f"ReplicatedMergeTree('/tables/orders', '{it.name}') ORDER BY number"
        it.until("table", f"CREATE TABLE IF NOT EXISTS orders (number UInt32) ENGINE = {engine}", "")
    all_rows = "SELECT count(), uniqExact(number) FROM orders"
    insert(one, "first rows", 0)
    other.until("they are copied", all_rows, f"{COUNT}\t{COUNT}")
    setup.kill_leader()
    insert(other, "more rows", COUNT)
    one.until("they are copied", all_rows, f"{2 * COUNT}\t{2 * COUNT}")
    kill(one.process)
    print("a was killed", flush=True)
    insert(other, "more rows", 2 * COUNT)
    one.run()
    one.until("it catches up", all_rows, f"{3 * COUNT}\t{3 * COUNT}")


if __name__ == "__main__":
    with Setup() as setup:
        main(setup)
