"""Client certificates, SASL and super users, configured as in ZooKeeper.

TENURE is the path of the tenure binary.
"""

import base64
import contextlib
import hashlib

import pytest

from differential import ANYONE, Wire
from protocol import CLOSED, Client, create, exists, get, put
from security import (
    AUTH_FAILED,
    INVALID_ACL,
    LOGIN_REQUIRED,
    NO_AUTH,
    Certificates,
    ZooCfgMember,
    acl_of,
    logged_in,
    sasl,
    sasl_properties,
    sasl_response,
    set_acl,
)

CREATOR = [(31, "auth", "")]
NO_NODE = -101


@pytest.fixture
def start():
    with contextlib.ExitStack() as running:
        yield lambda **options: running.enter_context(ZooCfgMember(**options))


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    return Certificates(tmp_path_factory.mktemp("certificates"), "kafka", "other")


@pytest.fixture
def users(tmp_path):
    return sasl_properties(tmp_path, "kafka", "other")


def add_auth(scheme, credentials):
    return 100, Wire().int(0).text(scheme).text(credentials)


def assert_owns_its_znodes(owner, identity, *strangers):
    owner.must(create("/own", acl=CREATOR), put("/own"))
    assert acl_of(owner, "/own") == [(31, *identity)]
    for stranger in strangers:
        assert [stranger.call(it) for it in (get("/own"), put("/own"), set_acl("/own", ANYONE))] == [NO_AUTH] * 3


# ---- Client certificates


def test_a_certificate_is_an_x509_identity(start, certificates):
    member = start(certificates=certificates)
    kafka, other = (Client(member, tls=certificates.tls(name)) for name in ("kafka", "other"))
    other.must(add_auth("x509", "CN=kafka,O=Acme"))
    assert_owns_its_znodes(kafka, ("x509", "CN=kafka,O=Acme"), other)
    kafka.must(set_acl("/own", [(31, "x509", "CN=other,O=Acme")]))
    other.must(put("/own"))
    with pytest.raises(CLOSED):
        Client(member, tls=certificates.tls())


def test_an_optional_certificate_is_an_identity_only_if_it_is_trusted(start, certificates, tmp_path):
    member = start(certificates=certificates, settings={"ssl.clientAuth": "want"})
    kafka, anonymous = (Client(member, tls=certificates.tls(name)) for name in ("kafka", None))
    assert_owns_its_znodes(kafka, ("x509", "CN=kafka,O=Acme"), anonymous)
    assert anonymous.call(create("/anonymous", acl=CREATOR)) == INVALID_ACL
    assert anonymous.call(add_auth("x509", "CN=kafka,O=Acme")) == AUTH_FAILED
    forged = certificates.tls()
    forged.load_cert_chain(Certificates(tmp_path, "kafka").key_store("kafka"))
    with pytest.raises(CLOSED):
        Client(member, tls=forged)


# ---- SASL


def test_a_sasl_user_is_an_identity(start, users):
    member = start(properties=users)
    kafka, other = (logged_in(Client(member), user) for user in ("kafka", "other"))
    assert_owns_its_znodes(kafka, ("sasl", "kafka"), other, Client(member))


def test_a_wrong_password_closes_the_connection(start, users):
    member = start(properties=users)
    for user in "kafka", "unknown":
        client = Client(member)
        client.send(sasl_response(client, user, "other-secret"), create("/pipelined"))
        assert client.response() == AUTH_FAILED
        client.assert_closed()
    assert Client(member).call(exists("/pipelined")) == NO_NODE


def test_no_pipelined_request_gets_past_a_required_login(start, users):
    member = start(settings={"sessionRequireClientSASLAuth": "true"}, properties=users)
    read, write = get("/"), create("/pipelined")
    # Neither half of a login nor a login of another scheme counts.
    for allowed in [], [sasl(b"")], [add_auth("digest", "kafka:kafka-secret")]:
        for refused in [read, read, write], [write, write, read]:
            client = Client(member)
            client.send(*allowed, *refused)
            assert [client.response() for _ in allowed] == [0] * len(allowed)
            assert client.response() == LOGIN_REQUIRED
            client.assert_closed()
    for requests in [read, write], [put("/pipelined"), read]:
        client = Client(member)
        client.must(sasl_response(client, "kafka"), *requests)


@pytest.mark.parametrize("has_jaas_file", [True, False])
def test_a_kerberos_login_fails_with_one_line_in_the_log(start, users, has_jaas_file):
    member = start(properties=users if has_jaas_file else {})
    # The header of a GSSAPI token, with the object identifier of Kerberos 5.
    assert Client(member).call(sasl(bytes.fromhex("600d06092a864886f7120102020100"))) != 0
    assert member.until(lambda: member.log().count("Kerberos is not supported"), "the log line") == 1


# ---- Super users


def assert_repairs_an_acl(operator, other):
    other.must(create("/lost", acl=[(31, "digest", "gone:bG9zdCBsb3N0IGxvc3QgbG9zdCE=")]))
    assert other.call(set_acl("/lost", ANYONE)) == NO_AUTH
    operator.must(get("/lost"), set_acl("/lost", ANYONE))
    other.must(put("/lost"))


def test_a_digest_super_user_repairs_an_acl(start):
    digest = base64.b64encode(hashlib.sha1(b"super:rescue").digest()).decode()
    member = start(properties={"zookeeper.DigestAuthenticationProvider.superDigest": f"super:{digest}"})
    operator, other = Client(member), Client(member)
    operator.must(add_auth("digest", "super:rescue"))
    other.must(add_auth("digest", "super:guess"))
    assert_repairs_an_acl(operator, other)
    assert other.call(add_auth("super", "")) == AUTH_FAILED


def test_an_x509_super_user_repairs_an_acl(start, certificates):
    member = start(certificates=certificates, settings={"X509AuthenticationProvider.superUser": "CN=kafka,O=Acme"})
    assert_repairs_an_acl(*(Client(member, tls=certificates.tls(name)) for name in ("kafka", "other")))


def test_a_sasl_super_user_repairs_an_acl(start, users):
    member = start(properties={**users, "zookeeper.superUser": "kafka"})
    assert_repairs_an_acl(*(logged_in(Client(member), user) for user in ("kafka", "other")))


def test_the_super_password_opens_the_znodes_of_all_sasl_users(start, tmp_path):
    users = sasl_properties(tmp_path, "kafka", "super")
    member = start(properties={**users, "zookeeper.SASLAuthenticationProvider.superPassword": "rescue"})
    logged_in(Client(member), "kafka").must(create("/own", acl=CREATOR))
    operator = Client(member)
    operator.must(sasl_response(operator, "super", "rescue"), set_acl("/own", ANYONE))
