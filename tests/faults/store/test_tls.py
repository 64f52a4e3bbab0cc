"""TLS to the database. psql tries each URL too, and a member must never accept what psql refuses."""

import re
import shutil
import subprocess

import pytest

from certificates import AUTHORITY, LEAF, LOCALHOST, Certificates
from database import AUTHENTICATION, EXTERNAL_URL, PASSWORD, Postgres
from launch import TENURE, WAIT, environment
from members import Member

BOTH, NEITHER, ONLY_PSQL = {"psql", "member"}, set(), {"psql"}
# Unlike `tenure`, these users cannot log in without TLS.
LOGINS = """
hostssl   all certified all cert
hostssl   all cleartext all password
hostssl   all trusted   all trust
hostnossl all certified,cleartext,trusted all reject
"""

# The server's certificate, the URL's parameters, and who connects. The system trusts `public`.
CASES = [
    # A server without TLS
    (None, "sslmode=prefer", BOTH),
    (None, "sslmode=require", NEITHER),
    (None, "sslmode=verify-ca sslrootcert=ours.crt", NEITHER),
    (None, "sslmode=verify-full sslrootcert=ours.crt", NEITHER),
    (None, "channel_binding=require", NEITHER),
    # Modes
    ("server", "sslmode=disable", NEITHER),
    ("server", "sslmode=allow", BOTH),
    ("server", "sslmode=prefer", BOTH),
    ("server", "sslmode=require", BOTH),
    ("server", "sslmode=verify-ca sslrootcert=ours.crt host=127.0.0.1", BOTH),
    ("server", "sslmode=verify-full sslrootcert=ours.crt", BOTH),
    ("server", "sslmode=verify-full sslrootcert=ours.crt host=127.0.0.1", NEITHER),
    ("server", "sslmode=verify-full sslrootcert=ours.crt host=other.invalid hostaddr=127.0.0.1", NEITHER),
    ("server", "sslmode=require sslrootcert=missing.crt", ONLY_PSQL),
    ("server", "sslmode=prefer sslrootcert=public.crt user=tenure", ONLY_PSQL),
    # Logins
    ("server", "channel_binding=require user=tenure", BOTH),
    ("server", "channel_binding=require user=cleartext", NEITHER),
    ("server", "channel_binding=require user=trusted", NEITHER),
    ("server", "user=certified sslcert=certified.crt sslkey=certified.key", BOTH),
    ("server", "user=certified", NEITHER),
    # Revocation
    ("server", "sslrootcert=ours.crt sslcrl=empty.crl", BOTH),
    ("server", "sslrootcert=ours.crt sslcrl=revoked.crl", NEITHER),
    ("server", "sslrootcert=ours.crt sslcrl=expired.crl", NEITHER),
    ("server", "sslrootcert=ours.crt sslcrl=appended.crl", NEITHER),
    ("server", "sslrootcert=ours.crt sslcrl=intermediate.crl", NEITHER),
    ("server", "sslrootcert=ours.crt sslcrl=missing.crl", ONLY_PSQL),
    # A certificate for the right host, from an authority that only the system trusts
    ("stranger", "sslmode=prefer sslrootcert=ours.crt", NEITHER),
    ("stranger", "sslmode=require sslrootcert=ours.crt", NEITHER),
    ("stranger", "sslmode=verify-ca sslrootcert=ours.crt", NEITHER),
    ("stranger", "sslmode=verify-full sslrootcert=ours.crt", NEITHER),
    ("stranger", "sslmode=verify-ca", NEITHER),
    ("stranger", "sslmode=verify-full", NEITHER),
    # Self-signed certificates
    ("self-signed", "sslmode=verify-full sslrootcert=self-signed.crt", BOTH),
    ("self-signed", "sslmode=verify-full sslrootcert=self-signed.crt host=127.0.0.1", NEITHER),
    ("self-signed", "sslmode=verify-ca sslrootcert=ours.crt", NEITHER),
    ("self-signed-leaf", "sslmode=verify-full sslrootcert=self-signed-leaf.crt", BOTH),
    ("signed-by-leaf", "sslmode=verify-full sslrootcert=self-signed-leaf.crt", NEITHER),
    ("self-signed", "sslrootcert=self-signed.crt sslcrl=self-signed.crl", BOTH),
    ("for-servers", "sslrootcert=for-servers.crt", BOTH),
    ("for-clients", "sslrootcert=for-clients.crt", NEITHER),
    ("signer", "sslrootcert=signer.crt", NEITHER),
    # What an authority may sign
    ("below-signer", "sslrootcert=signer.crt", BOTH),
    ("below-non-signer", "sslrootcert=non-signer.crt", NEITHER),
    ("below-non-signing-intermediate", "sslrootcert=ours.crt", NEITHER),
    ("below-for-clients", "sslrootcert=for-clients.crt", NEITHER),
    ("below-depth-0", "sslrootcert=depth-0.crt", BOTH),
    ("below-depth-0-intermediate", "sslrootcert=depth-0.crt", NEITHER),
    ("below-depth-1-intermediate", "sslrootcert=depth-1.crt", BOTH),
    # Intermediate authorities
    ("with-chain", "sslmode=verify-full sslrootcert=ours.crt", BOTH),
    ("with-chain", "sslmode=verify-full sslrootcert=intermediate.crt", NEITHER),
    ("with-chain", "sslrootcert=ours.crt sslcrl=valid-chain.crl", BOTH),
    ("with-chain", "sslrootcert=ours.crt sslcrl=revoked-chain.crl", NEITHER),
    ("without-chain", "sslmode=verify-full sslrootcert=bundle.crt", BOTH),
    ("without-chain", "sslmode=verify-full sslrootcert=ours.crt", NEITHER),
    # Expiry
    ("expired", "sslmode=require", BOTH),
    ("expired", "sslmode=verify-ca sslrootcert=ours.crt host=127.0.0.1", NEITHER),
    ("outlives-root", "sslmode=verify-ca sslrootcert=expired-root.crt", NEITHER),
    # The host is only in the common name
    ("localhost", "sslmode=verify-ca sslrootcert=ours.crt", BOTH),
    ("localhost", "sslmode=verify-full sslrootcert=ours.crt", ONLY_PSQL),
]


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    files = Certificates(tmp_path_factory.mktemp("certificates"))
    files.create("ours", AUTHORITY)
    files.create("server", LEAF, LOCALHOST, issuer="ours")
    files.create("localhost", LEAF, issuer="ours")
    files.create("certified", LEAF, issuer="ours")
    files.create("public", AUTHORITY)
    files.create("stranger", LEAF, LOCALHOST, issuer="public")

    files.create("self-signed", AUTHORITY, LOCALHOST, key="rsa:2048")
    files.create("self-signed-leaf", LEAF, LOCALHOST)
    files.create("signed-by-leaf", LEAF, LOCALHOST, issuer="self-signed-leaf")

    files.create("p-521", LEAF, LOCALHOST, key="ec -pkeyopt ec_paramgen_curve:P-521")
    files.create_version_1("version-1")

    files.create("intermediate", AUTHORITY, issuer="ours")
    files.create("without-chain", LEAF, LOCALHOST, issuer="intermediate")
    files.create("with-chain", LEAF, LOCALHOST, issuer="intermediate")
    files.join("with-chain.crt", "with-chain.crt", "intermediate.crt")
    files.join("bundle.crt", "intermediate.crt", "ours.crt")

    files.create("expired", LEAF, LOCALHOST, issuer="ours", last_day=-1)
    files.create("expired-root", AUTHORITY, last_day=-1)
    files.create("outlives-root", LEAF, LOCALHOST, issuer="expired-root")

    files.create_list("empty", "ours")
    files.create_list("expired", "ours", last_day=-1)
    files.create_list("revoked", "ours", revoked="server", first_day=-1)
    files.create_list("intermediate", "intermediate")
    files.create_list("revoked-intermediate", "ours", revoked="intermediate")
    files.join("appended.crl", "empty.crl", "revoked.crl")
    files.join("valid-chain.crl", "empty.crl", "intermediate.crl")
    files.join("revoked-chain.crl", "revoked-intermediate.crl", "intermediate.crl")

    files.create_list("revoked-root", "ours", revoked="ours")
    files.create_list("self-signed", "self-signed")
    files.create_list("self-revoked", "self-signed", revoked="self-signed")
    files.create_list("self-expired", "self-signed", last_day=-1)

    create_restricted_authorities(files)
    return files


def create_restricted_authorities(files):
    def create(name, *extensions, issuer=None):
        """Also creates `below-NAME`, a server's certificate with its chain."""
        files.create(name, *extensions, issuer=issuer)
        files.create(f"below-{name}", LEAF, LOCALHOST, issuer=name)
        files.join(f"below-{name}.crt", f"below-{name}.crt", f"{name}.crt")

    create("for-servers", AUTHORITY, LOCALHOST, "extendedKeyUsage=serverAuth")
    create("for-clients", AUTHORITY, LOCALHOST, "extendedKeyUsage=clientAuth")

    create("signer", AUTHORITY, LOCALHOST, "keyUsage=keyCertSign")
    create("non-signer", AUTHORITY, "keyUsage=digitalSignature")
    create("non-signing-intermediate", AUTHORITY, "keyUsage=digitalSignature", issuer="ours")

    for depth in 0, 1:
        create(f"depth-{depth}", f"{AUTHORITY},pathlen:{depth}")
        create(f"depth-{depth}-intermediate", AUTHORITY, issuer=f"depth-{depth}")


class TlsPostgres(Postgres):
    def __init__(self, files):
        super().__init__()
        self.files = files
        self.certificate = None
        self.max_version = None
        self.admin_url += "?sslmode=disable"

    def create(self):
        super().create()
        (self.data / "pg_hba.conf").write_text(LOGINS + AUTHENTICATION)
        for user in "certified", "cleartext", "trusted":
            self.sql(f"CREATE USER {user} PASSWORD '{PASSWORD}'")
        self.sql("REVOKE CREATE ON SCHEMA public FROM PUBLIC")
        return self

    def present(self, certificate, max_version="TLSv1.3"):
        """Restarts with this certificate, or without TLS."""
        if (certificate, max_version) == (self.certificate, self.max_version):
            return
        self.stop()

        self.certificate = certificate
        self.max_version = max_version
        self.flags = []
        if certificate:
            self.flags += ["--ssl=on", f"--ssl_max_protocol_version={max_version}"]
            for kind, file in ("cert", f"{certificate}.crt"), ("key", f"{certificate}.key"), ("ca", "ours.crt"):
                copy = self.chown(shutil.copy(self.files / file, self.directory))
                self.flags.append(f"--ssl_{kind}_file={copy}")
        self.start()

    def url_with(self, parameters):
        """If the server has TLS, the default user cannot log in without it."""
        user = "cleartext" if self.certificate else "tenure"
        query = "&".join([f"user={user}", "host=localhost", *parameters.split()])
        query = re.sub(r"[^=]+\.(crt|crl|key)", lambda file: str(self.files / file[0]), query)
        return f"{self.url}?{query}"


@pytest.fixture(scope="module")
def server(files):
    if EXTERNAL_URL:
        pytest.skip("needs its own server, but TENURE_TEST_STORE_URL is set")
    with TlsPostgres(files) as server:
        yield server


@pytest.fixture(scope="module")
def member():
    """The tests share it, because a restart is much quicker than a first start."""
    with Member() as member:
        yield member


@pytest.fixture(autouse=True)
def home(files, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("SSL_CERT_FILE", str(files / "public.crt"))
    return tmp_path


def connects(member):
    """Whether the member can log in. A timeout on a busy machine is not a refusal."""

    def verdict():
        problem = member.call("record-store")["problem"]
        if re.search(r"within \d+ s", problem):
            raise ConnectionError(problem)
        return [problem]

    (problem,) = member.until(verdict, "the store to accept or refuse")
    print("member:", problem)
    # No user may create the tables, so every member finds an empty store.
    return not problem or "permission denied for schema" in problem


def who_connects(server, member, parameters):
    url = server.url_with(parameters)
    psql = subprocess.run([server.programs / "psql", "-Xwc", "", url], env=environment(), timeout=WAIT)
    member.restart(url)
    verdicts = {"psql": psql.returncode == 0, "member": connects(member)}
    return {client for client, has_connected in verdicts.items() if has_connected}


@pytest.mark.parametrize("certificate, parameters, expected", CASES, ids=[f"{it[0]} {it[1]}" for it in CASES])
def test_a_member_is_as_strict_as_psql(server, member, certificate, parameters, expected):
    server.present(certificate)
    assert who_connects(server, member, parameters) == expected


@pytest.mark.parametrize(
    "certificate, parameters",
    [
        ("server", "sslrootcert=ours.crt sslcrl=revoked-root.crl"),
        ("self-signed", "sslrootcert=self-signed.crt sslcrl=self-revoked.crl"),
        ("self-signed", "sslrootcert=self-signed.crt sslcrl=self-expired.crl"),
        ("self-signed", "sslrootcert=self-signed.crt sslcrl=empty.crl"),
    ],
)
def test_a_member_checks_the_revocation_of_the_root(server, member, certificate, parameters):
    """Whether psql does so depends on its build."""
    server.present(certificate)
    assert "member" not in who_connects(server, member, parameters)


@pytest.mark.parametrize(
    "offered, minimum, expected",
    [("TLSv1.2", "TLSv1.2", BOTH), ("TLSv1.2", "TLSv1.3", NEITHER), ("TLSv1.3", "TLSv1.3", BOTH)],
)
def test_the_minimum_protocol_version_counts(server, member, offered, minimum, expected):
    server.present("server", max_version=offered)
    assert who_connects(server, member, f"ssl_min_protocol_version={minimum}") == expected


@pytest.mark.parametrize(
    "defaults, parameters, expected",
    [
        ({"root.crt": "ours.crt"}, "sslmode=verify-full", BOTH),
        ({"root.crt": "public.crt"}, "sslmode=require", NEITHER),
        ({"root.crl": "revoked.crl"}, "sslrootcert=ours.crt", NEITHER),
        ({"postgresql.crt": "certified.crt", "postgresql.key": "certified.key"}, "user=certified", BOTH),
    ],
)
def test_the_files_in_the_home_directory_count(server, member, files, home, defaults, parameters, expected):
    (home / ".postgresql").mkdir()
    for name, source in defaults.items():
        shutil.copy(files / source, home / ".postgresql" / name)

    server.present("server")
    assert who_connects(server, member, parameters) == expected


@pytest.mark.parametrize(
    "certificate, host, expected",
    [("server", "localhost", False), ("stranger", "localhost", True), ("stranger", "127.0.0.1", False)],
)
def test_the_authorities_of_the_system_need_the_right_host(server, member, certificate, host, expected):
    """psql has this setting only from version 16."""
    server.present(certificate)
    member.restart(server.url_with(f"sslrootcert=system host={host}"))
    assert connects(member) == expected


def test_a_new_authority_needs_no_restart(server, member, files):
    files.join("rotated.crt", "ours.crt")
    server.present("server")
    member.restart(server.url_with("sslmode=verify-full sslrootcert=rotated.crt"))
    assert connects(member)

    server.present("stranger")
    member.until(lambda: "certificate" in member.call("record-store")["problem"], "the refusal")
    files.join("rotated.crt", "public.crt")
    member.until(lambda: connects(member), "the new authority")

    server.present("server")
    member.until(lambda: "certificate" in member.call("record-store")["problem"], "the end of the old authority")


def relay_says(url, member):
    """The first line of a relay. No user has an outbox, so a relay that logs in asks for one."""
    command = [TENURE, "relay", "--database", url, "--endpoints", member.endpoint]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=environment()) as relay:
        line = relay.stderr.readline()
        relay.kill()
    return line


@pytest.mark.parametrize(
    ("certificate", "parameters"),
    [
        ("server", "sslmode=verify-full sslrootcert=ours.crt connect_timeout=30 target_session_attrs=read-write"),
        ("server", "channel_binding=prefer gssencmode=disable ssl_min_protocol_version=TLSv1.2 keepalives=0"),
        ("stranger", "sslrootcert=system"),
        ("self-signed-leaf", "sslmode=verify-full sslrootcert=self-signed-leaf.crt"),
    ],
)
def test_the_relay_takes_the_usual_parameters(server, member, certificate, parameters):
    server.present(certificate)

    assert "tenure guard sql" in relay_says(server.url_with(parameters), member)


def test_the_relay_reads_a_password_file(server, member, home):
    server.present("server")
    file = home / "passwords"
    file.write_text(f"localhost:{server.port}:postgres:cleartext:{PASSWORD}\n")
    file.chmod(0o600)

    url = f"postgres://cleartext@localhost:{server.port}/postgres?passfile={file}"
    assert "tenure guard sql" in relay_says(url, member)


@pytest.mark.parametrize(
    ("certificate", "parameters", "remedy"),
    [
        ("version-1", "sslmode=require", "-extfile"),
        ("p-521", "sslmode=require", "P-256"),
        ("self-signed", "sslmode=verify-full sslrootcert=self-signed.crt", "basicConstraints=CA:FALSE"),
        ("localhost", "sslmode=verify-full sslrootcert=ours.crt", "subjectAltName"),
        ("server", "sslrootcert=system", "sslrootcert=FILE"),
    ],
)
def test_the_relay_says_what_to_do_about_a_certificate(server, member, certificate, parameters, remedy):
    server.present(certificate)

    assert remedy in relay_says(server.url_with(parameters), member)
