//! The URLs that `tenure relay` accepts, its start and its pages. The tests of the relay itself are
//! in `tenure-guard`.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;

use sqlx::{ConnectOptions as _, Executor as _};

use crate::common::{LIMIT, Server, http, metric, ok, tenure, wait_for};
use crate::supervise::{Process, tenure_at};

/// The length and the code of PostgreSQL's request for TLS.
const TLS_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];

#[test]
fn a_parameter_that_the_driver_would_ignore_is_refused() {
    let cases = [
        ("postgresql+asyncpg", "ssl=require", "sslmode=verify-full"),
        ("postgres", "ssl=true", "sslmode=verify-full"),
        ("postgres", "SSLMODE=require", "sslmode=verify-full"),
        ("postgres", "sslmode=require&channel_binding=require", "disable or prefer"),
        ("postgres", "sslmode=require&sslrootcert=ca.crt", "checks no certificate"),
        ("postgres", "sslmode=verify-ca&sslrootcert=ca.crt", "any public certificate"),
        ("postgres", "target_session_attrs=standby", "remove it"),
        ("postgres", "keepalives_idle=30", "remove it"),
        ("postgres", "connect_timeout=5s", "whole number of seconds"),
        ("postgres", "host=a,b&sslmode=require", "only one"),
        ("postgres", "sslmode=require&sslrootcert=system", "checks no certificate"),
        ("postgres", "user=a#&sslmode=require", "%23"),
        ("postgres", "user=a?sslmode=require", "join parameters with `&`"),
        ("mysql+pymysql", "ssl_verify_cert=true", "ssl-mode=verify_identity"),
        ("postgres", "password=ab&swordfish", "%26"),
        ("postgres", "password=ab&swordfish==", "%26"),
        ("mysql", "tls=true", "ssl-mode=verify_identity"),
        ("mysql", "ssl-ca=ca.crt", "checks no certificate"),
    ];

    for (scheme, query, advice) in cases {
        let url = format!("{scheme}://shop:swordfish@127.0.0.1:1/shop?{query}");

        let refusal = tenure("127.0.0.1:1", &["relay", "--database", &url]);

        assert_eq!(refusal.code, 64, "{url}: {refusal:?}");
        assert!(refusal.err.contains(advice), "{url}: {}", refusal.err);
        assert!(!refusal.err.contains("swordfish"), "{}", refusal.err);
    }
}

#[test]
fn a_database_on_another_machine_needs_a_mode_of_tls() {
    for (url, advice) in [
        ("postgres://shop@db.invalid/shop", "`?sslmode=verify-full`"),
        ("postgres://shop@localhost/shop?host=db.invalid", "`?sslmode=verify-full`"),
        ("postgres://shop@localhost/shop?hostaddr=192.0.2.1", "`?sslmode=verify-full`"),
        ("mysql://shop@[2001:db8::1]/shop", "`?ssl-mode=verify_identity`"),
    ] {
        let refusal = tenure("127.0.0.1:1", &["relay", "--database", url]);

        assert!(refusal.code == 64 && refusal.err.contains(advice), "{url}: {refusal:?}");
    }
}

#[test]
fn a_parameter_without_its_question_mark_is_refused() {
    let url = "postgres://shop:c2VjcmV0==@127.0.0.1:1/shop&sslmode=require";

    let refusal = tenure("127.0.0.1:1", &["relay", "--database", url]);

    assert!(refusal.code == 64 && refusal.err.contains("before the first `?`"), "{refusal:?}");
}

#[test]
fn a_variable_that_the_driver_would_ignore_is_refused() {
    let variables = [
        ("PGSSLMODE", "required"),
        ("PGREQUIRESSL", "1"),
        ("PGCHANNELBINDING", "require"),
        ("PGSSLROOTCERT", "ca.crt"),
    ];

    for (name, value) in variables {
        let mut command = tenure_at("127.0.0.1:1");
        command.env(name, value).args(["relay", "--database", "postgres://shop@127.0.0.1:1"]);
        let mut relay = Process::start(&mut command);

        assert_eq!(relay.wait(), Some(64));
        assert!(relay.stderr().contains(name), "{}", relay.stderr());
    }
}

#[test]
fn with_the_hinted_parameters_the_relay_sends_nothing_in_plain_text() {
    let server = Server::start(&[]);
    let refusal = tenure(&server.address, &["relay", "--database", "postgres://db?ssl=require"]);
    let hinted = refusal.err.split('`').filter(|word| word.starts_with("sslmode="));
    let hinted: Vec<&str> = hinted.collect();
    assert_eq!(hinted.len(), 2, "{}", refusal.err);

    for query in hinted {
        let database = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("postgres://shop:secret@{}/shop?{query}", database.local_addr().unwrap());
        let _relay = Process::start(tenure_at(&server.address).args(["relay", "--database", &url]));

        // The database claims to have no TLS.
        let (mut connection, _) = database.accept().unwrap();
        connection.set_read_timeout(Some(LIMIT)).unwrap();
        connection.write_all(b"N").unwrap();

        let mut received = Vec::new();
        connection.read_to_end(&mut received).unwrap();
        assert_eq!(received, TLS_REQUEST, "{query}");
    }
}

/// Creates an SQLite database with an outbox and these `rows`, and returns its URL.
pub(crate) fn create_outbox(directory: &Path, rows: &str) -> String {
    let file = directory.join("shop.db");
    let sql = ok("127.0.0.1:1", &["guard", "sql", "sqlite"]) + rows;

    let creating = async {
        let options = sqlx::sqlite::SqliteConnectOptions::new().filename(&file);
        let mut database = options.create_if_missing(true).connect().await?;
        database.execute(sqlx::raw_sql(sqlx::AssertSqlSafe(sql))).await
    };
    tokio::runtime::Runtime::new().unwrap().block_on(creating).unwrap();
    format!("sqlite:{}", file.display())
}

#[test]
fn a_relay_waits_out_an_outage_and_its_pages_show_that() {
    let mut server = Server::start(&[]);
    let rows = "insert into tenure_outbox (queue, payload, refused)
        values ('mail', 'a', null), ('mail', 'b', 'wrong');";
    let url = create_outbox(server.directory.path(), rows);
    server.kill();

    let flags = ["relay", "--database", &url, "--admin-listen", "127.0.0.1:0"];
    let relay = Process::start(tenure_at(&server.address).args(flags).arg("--command-timeout=1s"));
    relay.await_stderr("still trying");
    let log = relay.stderr();
    let pages = log.lines().find_map(|line| line.strip_prefix("pages: http://")).unwrap();
    let get = |path| http(pages, "GET", path, "", b"").unwrap();

    assert_eq!([get("/livez").status, get("/readyz").status], [200, 503]);
    assert!(metric(pages, "tenure_relay_oldest_due_seconds") > 0.0);
    assert_eq!(metric(pages, "tenure_relay_refused_rows") as u64, 1);

    server.start_again(&[]);
    wait_for("it is ready", || get("/readyz").status == 200);
    assert_eq!(metric(pages, "tenure_relay_sent_rows_total") as u64, 1);
}

#[test]
fn a_customers_key_stays_text_in_the_log() {
    let server = Server::start(&[]);
    let key = "'ref' || char(27) || '[2J' || char(10) || 'all rows were sent'";
    let rows = format!(
        "insert into tenure_outbox (queue, payload, job_key)
        values ('mail', 'a', {key}), ('mail', 'b', {key});"
    );
    let url = create_outbox(server.directory.path(), &rows);

    let relay = Process::start(tenure_at(&server.address).args(["relay", "--database", &url]));

    relay.await_stderr(r"ref\u{1b}[2J\nall rows were sent");
    assert!(!relay.stderr().contains('\x1b'));
}

#[test]
fn a_relay_follows_an_sqlite_file_that_is_replaced() {
    let server = Server::start(&[]);
    let directory = server.directory.path();
    let url = create_outbox(directory, "");
    let relay = Process::start(tenure_at(&server.address).args(["relay", "--database", &url]));
    relay.await_stderr("relaying the outbox");

    let backup = tempfile::tempdir_in(directory).unwrap();
    create_outbox(
        backup.path(),
        "insert into tenure_outbox (queue, payload) values ('mail', 'a');",
    );
    std::fs::rename(backup.path().join("shop.db"), directory.join("shop.db")).unwrap();

    wait_for("its job", || ok(&server.address, &["queue", "list"]).contains("mail"));
}

#[test]
fn a_relay_outlasts_a_restore_that_has_not_created_its_table_yet() {
    let server = Server::start(&[]);
    let directory = server.directory.path();
    let url = create_outbox(directory, "");
    let relay = Process::start(tenure_at(&server.address).args(["relay", "--database", &url]));
    relay.await_stderr("relaying the outbox");

    std::fs::write(directory.join("empty.db"), "").unwrap();
    std::fs::rename(directory.join("empty.db"), directory.join("shop.db")).unwrap();
    relay.await_stderr("no such table");
    create_outbox(directory, "insert into tenure_outbox (queue, payload) values ('mail', 'a');");

    wait_for("its job", || ok(&server.address, &["queue", "list"]).contains("mail"));
}

/// Sends one packet of MySQL's protocol, and reads the client's response.
fn exchange(connection: &mut TcpStream, sequence: u8, payload: &[u8]) {
    connection.write_all(&[&[payload.len() as u8, 0, 0, sequence], payload].concat()).unwrap();

    let mut header = [0; 4];
    if connection.read_exact(&mut header).is_ok() {
        let length = u16::from_le_bytes([header[0], header[1]]);
        connection.read_exact(&mut vec![0; length.into()]).unwrap();
    }
}

#[test]
fn a_mysql_server_that_wants_tls_for_the_password_gets_a_useful_error() {
    let database = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("mysql://shop:secret@{}/shop", database.local_addr().unwrap());
    let mut relay = Process::start(tenure_at("127.0.0.1:1").args(["relay", "--database", &url]));

    // The greeting of MySQL 8 without TLS: its version, a connection id, the first part of a nonce,
    // its capabilities, the rest of the nonce, and its way to log in.
    let greeting = [
        &b"\x0a8.4.2\0"[..],
        &[1, 0, 0, 0],
        b"12345678\0",
        &[0xff, 0xf7, 0xff, 2, 0, 0xff, 0xdf, 21],
        &[0; 10],
        b"123456789012\0caching_sha2_password\0",
    ];
    let (mut connection, _) = database.accept().unwrap();
    connection.set_read_timeout(Some(LIMIT)).unwrap();
    exchange(&mut connection, 0, &greeting.concat());
    // The password is not in its cache, so it offers a public key.
    exchange(&mut connection, 2, &[1, 4]);
    exchange(&mut connection, 4, b"\x01a public key");

    assert_eq!(relay.wait(), Some(1));
    assert!(relay.stderr().contains("ssl-mode=required"), "{}", relay.stderr());
}
