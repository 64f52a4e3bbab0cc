"""HBase on Tenure, while the leader of Tenure, the region server and the master are killed.

    hbase/hbase.py [MEMBERS]

TENURE is the path of the tenure binary, and JARS the directory with the jars of HBase.
"""

import os

from application import Setup, expect_numbers, java, kill, until
from launch import reserve_port

COUNT = 1_000
ROWS = os.path.join(os.path.dirname(os.path.abspath(__file__)), "Rows.java")
INTERNALS = "java.nio", "sun.nio.ch", "java.lang", "jdk.internal.misc"
OPENS = [f"--add-opens=java.base/{package}=ALL-UNNAMED" for package in INTERNALS]


def configure(setup):
    settings = {
        "hbase.cluster.distributed": "true",
        "hbase.zookeeper.quorum": setup.addresses,
        "zookeeper.session.timeout": 10_000,
        "hbase.rootdir": f"file://{setup.directory}/hbase",
        "hbase.tmp.dir": f"{setup.directory}/tmp",
        # The default file system buffers the end of the log, so kill -9 would lose rows.
        "fs.file.impl": "org.apache.hadoop.fs.RawLocalFileSystem",
        "hbase.unsafe.stream.capability.enforce": "false",
        "hbase.wal.provider": "filesystem",
        "hbase.master.hostname": "localhost",
        "hbase.master.ipc.address": "127.0.0.1",
        "hbase.master.info.port": -1,
        "hbase.unsafe.regionserver.hostname": "localhost",
        "hbase.regionserver.ipc.address": "127.0.0.1",
        "hbase.regionserver.info.port": -1,
        "hbase.client.retries.number": 30,
    }
    entries = (f"<property><name>{name}</name><value>{value}</value></property>" for name, value in settings.items())
    setup.write("hbase-site.xml", f"<configuration>{''.join(entries)}</configuration>")


def server(setup, role, main):
    port = reserve_port()
    command = java(*OPENS, f"org.apache.hadoop.hbase.{role}.{main}", f"-Dhbase.{role}.port={port}", "start")
    return setup.start(role, command)


def add_rows(setup, first):
    expect_numbers(setup.run(java(*OPENS, ROWS, str(first), str(COUNT))), first + COUNT)
    print(f"{first + COUNT} rows are there", flush=True)


def main(setup):
    def masters_started():
        return setup.read("master.log").count("Master has completed initialization")

    configure(setup)
    master, regions = server(setup, "master", "HMaster"), server(setup, "regionserver", "HRegionServer")
    until("the master is ready", masters_started, 1)
    add_rows(setup, 0)
    setup.kill_leader()
    add_rows(setup, COUNT)
    # The master and the region server each exit if their session expires.
    assert master.poll() is None and regions.poll() is None
    kill(regions)
    print("the region server was killed", flush=True)
    # The master moves the regions when the session of their server has ended.
    regions = server(setup, "regionserver", "HRegionServer")
    add_rows(setup, 2 * COUNT)
    assert master.poll() is None
    kill(master)
    print("the master was killed", flush=True)
    server(setup, "master", "HMaster")
    until("another master is ready", masters_started, 2)
    add_rows(setup, 3 * COUNT)
    assert regions.poll() is None


if __name__ == "__main__":
    with Setup() as setup:
        main(setup)
