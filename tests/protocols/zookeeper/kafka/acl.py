"""The test of kafka.py with `zookeeper.set.acl=true`: with client certificates, and with SASL.

    kafka/acl.py [MEMBERS [x509|sasl]]

TENURE is the path of the tenure binary, and JARS the directory with the jars of Kafka.
"""

import sys

import kafka
from application import Setup
from differential import ANYONE
from protocol import Client, children, create, delete, get, put
from security import NO_AUTH, Certificates, ZooCfgCluster, acl_of, jaas, logged_in, sasl_properties, set_acl


class WithCertificates(Setup):
    OWNER = 31, "x509", "CN=kafka,O=Acme"

    def cluster(self, size):
        self.certificates = Certificates(self.directory, "kafka", "stranger")
        return ZooCfgCluster(size, certificates=self.certificates)

    def run_kafka(self, settings):
        kafka.main(
            self,
            {
                **settings,
                "zookeeper.clientCnxnSocket": "org.apache.zookeeper.ClientCnxnSocketNetty",
                "zookeeper.ssl.client.enable": "true",
                "zookeeper.ssl.keystore.location": self.certificates.key_store("kafka"),
                "zookeeper.ssl.truststore.location": self.certificates.ca,
                "zookeeper.ssl.truststore.type": "PEM",
            },
        )

    def client(self, name):
        return Client(self.servers.leader(), tls=self.certificates.tls(name))


class WithSasl(Setup):
    OWNER = 31, "sasl", "kafka"

    def cluster(self, size):
        properties = sasl_properties(self.directory, "kafka", "stranger")
        return ZooCfgCluster(size, settings={"sessionRequireClientSASLAuth": "true"}, properties=properties)

    def run_kafka(self, settings):
        file = jaas(self.directory, "Client", username="kafka", password="kafka-secret")
        kafka.main(self, settings, f"-Djava.security.auth.login.config={file}")

    def client(self, name):
        return logged_in(Client(self.servers.leader()), name)


def main(setup):
    setup.run_kafka({**kafka.zookeeper_mode(setup), "zookeeper.set.acl": "true"})
    owner, stranger = setup.client("kafka"), setup.client("stranger")
    # The brokers created the offsets topic after the leader was killed.
    for path in "/controller", "/brokers/ids/1", "/brokers/topics/orders", "/brokers/topics/__consumer_offsets":
        acl = acl_of(owner, path)
        assert acl == [setup.OWNER, (1, "world", "anyone")], (path, acl)
        codes = [stranger.call(request) for request in (get(path), put(path), set_acl(path, ANYONE))]
        assert codes == [0, NO_AUTH, NO_AUTH], (path, codes)
    # Kafka keeps the credentials of its users here.
    assert acl_of(owner, "/config/users") == [setup.OWNER]
    for request in children("/config/users"), create("/admin/delete_topics/orders"), delete("/brokers/ids/1"):
        assert stranger.call(request) == NO_AUTH, request
    print(f"only {':'.join(setup.OWNER[1:])} can change Kafka's znodes", flush=True)


if __name__ == "__main__":
    SETUPS = {"x509": WithCertificates, "sasl": WithSasl}
    for scheme in sys.argv[2:] or SETUPS:
        with SETUPS[scheme]() as setup:
            main(setup)
