"""TLS, passwords, batching, and the version of the tables."""

import json
import pathlib
import re
import subprocess

import pytest

from database import PASSWORD, PASSWORD_WORD
from launch import TENURE, until
from members import STALLED, UNAVAILABLE, Member, store_flags, tenure


class Backup(Member):
    """`tenure backup run`, which stores into `data`."""

    def command(self):
        return [TENURE, "backup", "run", self.data, *self.flags]


def certificate(postgres, name, authority=None):
    """Creates a certificate for the host `name`, or else an authority. Returns its file and key file."""
    file, key = postgres.directory / f"{name}.crt", postgres.directory / f"{name}.key"
    command = f"openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN={name}".split()
    if authority:
        command += ["-CA", authority[0], "-CAkey", authority[1]]
        command += ["-addext", f"subjectAltName=DNS:{name}", "-addext", "basicConstraints=CA:FALSE"]
    subprocess.run([*command, "-out", file, "-keyout", key], check=True, capture_output=True)
    return file, postgres.own(key)


def test_verify_full_needs_tls_with_the_right_authority_and_host(postgres, store, production):
    def url(host, root):
        return f"{store.url.replace('127.0.0.1', host)}&sslmode=verify-full&sslrootcert={root[0]}"

    authority, stranger = certificate(postgres, "authority"), certificate(postgres, "stranger")
    production.restart(url("localhost", authority)).await_problem(UNAVAILABLE, "TLS")

    file, key = certificate(postgres, "localhost", authority)
    postgres.stop()
    postgres.flags = ["--ssl=on", f"--ssl_cert_file={file}", f"--ssl_key_file={key}"]
    postgres.start()
    production.assert_paid("old")
    assert postgres.sql("SELECT every(ssl) FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE usename = 'tenure'")

    for wrong in url("localhost", stranger), url("127.0.0.1", authority):
        production.restart(wrong).await_problem(UNAVAILABLE, "certificate")
        production.assert_refuses("old")


def test_tables_of_a_newer_release_are_refused(production, store):
    store.sql("UPDATE tenure_version SET version = version + 1")
    production.restart(store.url).await_problem(UNAVAILABLE, "version")
    production.assert_refuses("old", "new")
    assert production.run("store", "claim", "--accept-loss", check=False).returncode
    store.sql("UPDATE tenure_version SET version = version - 1")
    production.assert_paid("old")


def test_a_missing_schema_is_reported_until_it_exists(store):
    store.sql(f"DROP SCHEMA {store.schema}")
    with Member(*store_flags(store.url)) as member:
        member.fill(2)
        member.await_problem(STALLED, "schema")
        store.start()
        member.await_drop()


def test_the_password_can_come_from_the_environment_or_a_file(postgres, store, production, tmp_path):
    file = tmp_path / ".pgpass"
    file.touch(0o600)
    file.write_text(f"*:*:*:tenure:{PASSWORD}\n")
    for variable in f"PGPASSWORD={PASSWORD}", f"HOME={tmp_path}":
        production.variables = [variable]
        production.restart(re.sub("tenure:.*@", "tenure@", store.url)).assert_paid("old")
    production.variables = [f"TENURE_RECORD_STORE={store.url}"]
    production.restart(None).assert_paid("old")


@pytest.mark.parametrize("in_query", [False, True])
def test_the_password_is_in_no_log_status_error_or_backup(postgres, store, in_query):
    url = re.sub("tenure:(.*)@(.*)", r"tenure@\2&password=\1", store.url) if in_query else store.url
    with Member(*store_flags(url)) as member:
        backup = Backup("--endpoints", member.endpoint, name="backup", durable=True)
        backup.is_ready = lambda: '"last_index"' in tenure("backup", "list", backup.data, "-ojson", check=False).stdout
        with backup:
            member.evict()
            member.run("backup", "save", f"{member.directory}/saved")
            postgres.sql("ALTER USER tenure PASSWORD 'changed'")
            store.connect()
            member.await_problem(UNAVAILABLE, "password authentication failed")

            texts = [member.read(path) for path in ("metrics", "v1/status", "v1/members", "v1/record-store")]
            texts += [json.dumps(member.send("idempotency:begin", key="new"))]
            for command in "status", "store status", "store claim", "serve --help":
                texts += [member.run(*command.split(), check=False, TENURE_RECORD_STORE=url).stdout]
            assert not [text for text in texts if PASSWORD_WORD in text]

            index = int(member.status()["applied_index"])

            def is_backed_up():
                # An idle cluster causes no upload.
                member.call("kv:put", key="tick", value="")
                chains = json.loads(tenure("backup", "list", backup.data, "-ojson").stdout)
                return int(chains[0]["last_index"]) >= index

            until(is_backed_up, "the backup")
            for process in member, backup:
                process.kill()
                files = [it for it in pathlib.Path(process.directory).rglob("*") if it.is_file()]
                assert not [it for it in files if PASSWORD_WORD.encode() in it.read_bytes()]


@pytest.mark.parametrize(
    "url",
    [
        "postgres://tenure:{}@localhost:port/db",
        "postgres://tenure:{}/1@localhost/db",
        "postgres://tenure:{}@localhost/db?sslmode=strict",
        "mysql://tenure:{}@localhost/db",
        "host=localhost password={}",
    ],
)
def test_an_invalid_url_is_refused_without_its_password(url, tmp_path):
    flags = "--data-dir", tmp_path, "--listen=127.0.0.1:0", "--peer-listen=127.0.0.1:0"
    done = tenure("serve", *flags, "--record-store", url.format(PASSWORD_WORD), check=False)
    assert done.returncode and "--record-store" in done.stdout and PASSWORD_WORD not in done.stdout


def test_a_syntax_error_in_the_configuration_does_not_show_the_password(tmp_path):
    file = tmp_path / "tenure.toml"
    file.write_text(f"record-store = postgres://tenure:{PASSWORD_WORD}@localhost/db\n")
    done = tenure("serve", "--config", file, "--data-dir", tmp_path / "data", check=False)
    assert done.returncode and "line 1" in done.stdout and PASSWORD_WORD not in done.stdout


def test_concurrent_lookups_share_statements(postgres, store, production):
    postgres.sql("ALTER USER tenure SET log_statement = 'all'")
    store.connect()
    calls = [{"path": "/v1/idempotency:once", "body": {"key": f"new-{at}"}} for at in range(128)]
    until(lambda: all(it["status"] == 200 for it in production.call("batch", calls=calls)["replies"]), "the store")
    # The log shows the parameters of each lookup, in which the name of a record has 32 digits.
    assert max(len(re.findall("x[0-9a-f]{32}", line)) for line in postgres.log_file.read_text().splitlines()) > 1
