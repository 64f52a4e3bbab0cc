"""Members that start from a zoo.cfg with client certificates or SASL, and the files that they need."""

import hashlib
import pathlib
import re
import ssl
import subprocess

from cluster import Cluster, Member
from differential import Wire
from launch import TENURE

PROVIDERS = "org.apache.zookeeper.server.auth"
NO_AUTH, INVALID_ACL, AUTH_FAILED, LOGIN_REQUIRED = -102, -114, -115, -124


class ZooCfgMember(Member):
    """`tenure zookeeper` with `settings` in its zoo.cfg. `properties` are Java's system properties."""

    def __init__(self, *flags, settings=(), properties=(), certificates=None, **options):
        super().__init__(*flags, **{**options, "stable": True})
        self.settings, self.properties = dict(settings), dict(properties)
        if certificates:
            self.settings.update(certificates.settings)
            self.tls = certificates.tls("server")

    def command(self):
        key = "secureClientPort" if self.tls else "clientPort"
        settings = {
            "dataDir": self.data,
            key: self.port,
            f"{key}Address": self.host,
            "admin.serverPort": self.port_of("--listen"),
            "maxSessionTimeout": 600_000,
            **self.settings,
        }
        file = pathlib.Path(self.directory, "zoo.cfg")
        file.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        properties = " ".join(f"-D{name}={value}" for name, value in self.properties.items())
        return [
            "env",
            f"SERVER_JVMFLAGS={properties}",
            TENURE,
            "zookeeper",
            file,
            "--name",
            self.name,
            "--peer-listen",
            self.peer,
            *self.flags,
        ]


class ZooCfgCluster(Cluster):
    MEMBER = ZooCfgMember


class Certificates:
    """An authority in `directory`, with certificates for the server and for `CN=NAME,O=Acme`."""

    def __init__(self, directory, *names):
        self.directory = pathlib.Path(directory)
        self.issue("ca", "-addext keyUsage=keyCertSign")
        extensions = "-addext subjectAltName=IP:127.0.0.1,DNS:localhost -addext basicConstraints=CA:FALSE"
        for name in "server", *names:
            self.issue(name, f"-CA ca.crt -CAkey ca.pem {extensions}")
        self.ca = self.directory / "ca.crt"
        self.settings = {
            "serverCnxnFactory": "org.apache.zookeeper.server.NettyServerCnxnFactory",
            "authProvider.x509": f"{PROVIDERS}.X509AuthenticationProvider",
            "ssl.keyStore.location": self.key_store("server"),
            "ssl.trustStore.location": self.ca,
            "ssl.trustStore.type": "PEM",
        }

    def issue(self, name, flags):
        command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90"
        command += f" -subj /O=Acme/CN={name} -keyout {name}.pem -out {name}.crt {flags}"
        subprocess.run(command.split(), cwd=self.directory, check=True, capture_output=True)
        with open(self.key_store(name), "a") as file:
            file.write((self.directory / f"{name}.crt").read_text())

    def key_store(self, name):
        return self.directory / f"{name}.pem"

    def tls(self, name=None):
        context = ssl.create_default_context(cafile=self.ca)
        if name:
            context.load_cert_chain(self.key_store(name))
        return context


def jaas(directory, section, **options):
    """Writes a JAAS file with one section, and returns its path."""
    lines = "".join(f'\n  {name}="{value}"' for name, value in options.items())
    file = pathlib.Path(directory, f"{section}.jaas")
    file.write_text(f"{section} {{\n  {PROVIDERS}.DigestLoginModule required{lines};\n}};\n")
    return file


def sasl_properties(directory, *users):
    """The system properties of a server with these users. Each has the password `USER-secret`."""
    passwords = {f"user_{user}": f"{user}-secret" for user in users}
    return {
        "java.security.auth.login.config": jaas(directory, "Server", **passwords),
        "zookeeper.authProvider.sasl": f"{PROVIDERS}.SASLAuthenticationProvider",
    }


def sasl(token):
    return 102, Wire().buffer(token)


def sasl_response(client, user, password=None):
    """Asks for a DIGEST-MD5 challenge (RFC 2831), and returns the request that completes the login."""

    def md5(text, prefix=b""):
        return hashlib.md5(prefix + text.encode())

    client.must(sasl(b""))
    nonce = re.search('nonce="(.*?)"', client.body.buffer().decode())[1]
    realm, uri, password = "zk-sasl-md5", "zookeeper/zk-sasl-md5", password or f"{user}-secret"
    secret = md5(f":{nonce}:own", md5(f"{user}:{realm}:{password}").digest()).hexdigest()
    proof = md5(f"{secret}:{nonce}:00000001:own:auth:{md5(f'AUTHENTICATE:{uri}').hexdigest()}").hexdigest()
    fields = f'username="{user}",realm="{realm}",nonce="{nonce}",nc=00000001,cnonce="own",digest-uri="{uri}"'
    return sasl(f"charset=utf-8,{fields},response={proof},qop=auth".encode())


def logged_in(client, user):
    client.must(sasl_response(client, user))
    return client


def set_acl(path, acl):
    return 7, Wire().text(path).acl(acl).int(-1)


def acl_of(client, path):
    client.must((6, Wire().text(path)))
    r = client.body
    return [(r.int(), r.buffer().decode(), r.buffer().decode()) for _ in range(r.int())]
