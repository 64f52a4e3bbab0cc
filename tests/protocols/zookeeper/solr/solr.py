"""SolrCloud on Tenure: two nodes, while the leader of Tenure and a node are killed.

    solr/solr.py [MEMBERS]

TENURE is the path of the tenure binary, and JARS the directory with the jars of Solr.
"""

import io
import json
import os
import zipfile

from application import Setup, expect_numbers, http, java, kill, until
from launch import reserve_port

COUNT = 1_000
NODE = os.path.join(os.path.dirname(os.path.abspath(__file__)), "Node.java")

SOLR = """<solr><solrcloud><str name="host">127.0.0.1</str><int name="hostPort">{port}</int>
<str name="hostContext">solr</str><str name="zkHost">{members}</str><int name="zkClientTimeout">10000</int>
</solrcloud></solr>"""
CONFIG = """<config><luceneMatchVersion>9.12</luceneMatchVersion><schemaFactory class="ClassicIndexSchemaFactory"/>
<updateHandler class="solr.DirectUpdateHandler2"><updateLog/></updateHandler>
<requestHandler name="/select" class="solr.SearchHandler"/></config>"""
SCHEMA = """<schema name="orders" version="1.7"><uniqueKey>id</uniqueKey>
<fieldType name="string" class="solr.StrField"/><fieldType name="long" class="solr.LongPointField"/>
<field name="id" type="string"/><field name="_version_" type="long"/></schema>"""


def node(setup, port):
    file = setup.write(f"solr-{port}/solr.xml", SOLR.format(port=port, members=setup.addresses))
    return setup.start(f"solr-{port}", java(f"-DzkHost={setup.addresses}", NODE, os.path.dirname(file), str(port)))


def collections(port, query):
    return json.loads(http(port, f"/solr/admin/collections?{query}"))


def live_nodes(port):
    return len(collections(port, "action=CLUSTERSTATUS")["cluster"]["live_nodes"])


def replicas(port, name):
    """The active replicas of a collection on live nodes."""
    cluster = collections(port, "action=CLUSTERSTATUS")["cluster"]
    found = (it for shard in cluster["collections"][name]["shards"].values() for it in shard["replicas"].values())
    return [it for it in found if it["state"] == "active" and it["node_name"] in cluster["live_nodes"]]


def upload_config(port):
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as files:
        files.writestr("solrconfig.xml", CONFIG)
        files.writestr("schema.xml", SCHEMA)
    http(port, "/solr/admin/configs?action=UPLOAD&name=plain", packed.getvalue(), "application/octet-stream")


def create(port, name):
    collections(port, f"action=CREATE&name={name}&numShards=2&replicationFactor=2&collection.configName=plain")
    until(f"{name} has four replicas", lambda: len(replicas(port, name)), 4)


def add(port, first):
    """Repeats the request while Solr refuses it, as it does without a connection to ZooKeeper."""
    body = json.dumps([{"id": str(number)} for number in range(first, first + COUNT)]).encode()
    until("documents are added", lambda: bool(http(port, "/solr/orders/update", body, "application/json")))


def expect(port, count):
    """Checks that the replicas on this node alone have all documents."""
    http(port, "/solr/orders/update?commit=true")
    cores = [it["core"] for it in replicas(port, "orders") if f":{port}_" in it["node_name"]]
    query = f"select?q=*:*&distrib=false&fl=id&wt=csv&rows={count}"
    expect_numbers("".join(http(port, f"/solr/{core}/{query}") for core in cores), count)


def main(setup):
    ports = one, other = reserve_port(), reserve_port()
    # The first node becomes the overseer, so killing it forces that election too.
    first = node(setup, one)
    until("one node is live", lambda: live_nodes(one), 1)
    node(setup, other)
    until("both nodes are live", lambda: live_nodes(other), 2)
    upload_config(one)
    create(one, "orders")
    add(one, 0)
    setup.kill_leader()
    add(other, COUNT)
    kill(first)
    print("a node was killed", flush=True)
    until("its session has ended", lambda: live_nodes(other), 1)
    until("the other node leads both shards", lambda: sum("leader" in it for it in replicas(other, "orders")), 2)
    add(other, 2 * COUNT)
    node(setup, one)
    until("the killed node has caught up", lambda: len(replicas(one, "orders")), 4)
    for port in ports:
        expect(port, 3 * COUNT)
    create(other, "later")


if __name__ == "__main__":
    with Setup() as setup:
        main(setup)
