"""Hosts, poolers, passwords, batching, and the version of the tables."""

import json
import pathlib
import re
import socket
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from database import PASSWORD, PASSWORD_WORD, PgBouncer, Replica
from launch import WAIT, reserve_port, until
from members import STALLED, UNAVAILABLE, Backup, Member, store_flags, tenure


def with_ports(url, *ports):
    return re.sub(r"127\.0\.0\.1:\d+", ",".join(f"127.0.0.1:{port}" for port in ports), url)


def test_pgbouncer_works_with_its_defaults(postgres, store):
    # PgBouncer refuses the parameter `options`.
    postgres.sql(f"ALTER USER tenure SET search_path = {store.schema}")
    with PgBouncer(postgres) as pooler, Member(*store_flags(pooler.url)) as member:
        member.pay("old")
        member.evict()
        member.assert_paid("old")
        assert store.rows("paid old") == 1

        # The new process gets the same backends, and prepares statements with the same names.
        member.restart(pooler.url).assert_paid("old")
        member.pay("new")


def test_members_find_the_primary_among_several_hosts(postgres, store, production):
    with Replica(postgres) as replica:
        url = with_ports(store.url, reserve_port(), replica.port, postgres.port)
        production.restart(f"{url}&target_session_attrs=read-write").pay("before the failover")
        production.evict()

        replica.fall_behind()
        postgres.kill()
        production.await_problem(UNAVAILABLE, "does not allow writes")

        replica.promote()
        production.assert_paid("old", "before the failover")
        production.evict()


def test_a_member_stays_with_the_new_primary_when_the_old_one_boots_again(postgres, store, production):
    with Replica(postgres) as replica:
        replica.stop()
        replica.flags.append("--log_connections=on")
        replica.start()
        url = with_ports(store.url, postgres.port, replica.port)
        production.restart(url).assert_paid("old")
        replica.fall_behind()
        postgres.kill()
        replica.promote()
        production.pay("after the failover")
        production.evict()

        def visits(server):
            return server.log_file.read_text().count("authorized: user=tenure")

        # Members check their server with a new connection, once a minute.
        postgres.flags.append("--log_connections=on")
        postgres.start()
        before = visits(replica)
        until(lambda: visits(replica) > before or visits(postgres), "the member's check", 2 * WAIT)
        assert not visits(postgres)

        # Neither a restart of the member nor an outage of the new primary leads back.
        production.restart(url).assert_paid("after the failover")
        replica.stop()
        production.await_problem(UNAVAILABLE, "primary before a failover: .* restart the members")
        production.restart(url).await_problem(UNAVAILABLE, "lacks records")


def test_a_silent_host_is_skipped_after_the_connect_timeout(postgres, store, production):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        port = silent.getsockname()[1]
        production.restart(f"{with_ports(store.url, port)}&connect_timeout=1")
        production.await_problem(UNAVAILABLE, "accepts no connection within 1 s")

        # This is longer than a probe waits, so connecting must continue without its caller.
        production.restart(f"{with_ports(store.url, port, postgres.port)}&connect_timeout=4")
        production.assert_paid("old")


def test_a_new_password_in_the_file_needs_no_restart(postgres, store, production, tmp_path):
    file = tmp_path / "passwords"
    file.touch(0o600)
    file.write_text(f"*:*:*:tenure:{PASSWORD}\n")
    url = re.sub("tenure:.*@", "tenure@", store.url)
    production.restart(f"{url}&passfile={file}").assert_paid("old")

    postgres.sql("ALTER USER tenure PASSWORD 'changed'")
    store.connect()
    production.await_problem(UNAVAILABLE, "password authentication failed")

    file.write_text("*:*:*:tenure:changed\n")
    production.assert_paid("old")


def test_calls_share_the_open_connections_while_the_password_is_wrong(postgres, store, production):
    def send(path):
        fields = {"prefix": "old"} if path == "idempotency" else {"key": uuid.uuid4().hex}
        return production.send(path, **fields)

    def needs_more_connections():
        for reply in pool.map(send, ["idempotency", "idempotency:once"] * 4):
            assert "password" not in reply.get("detail", "")
        return postgres.log_file.read_text().count("password authentication failed") >= 5

    # After a restart, there are too few connections for concurrent lists and lookups.
    production.restart(store.url).assert_paid("old")
    postgres.sql("ALTER USER tenure PASSWORD 'changed'")
    with ThreadPoolExecutor(8) as pool:
        until(needs_more_connections, "failed logins")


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
