//! The URLs that `tenure relay` accepts. The tests of the relay itself are in `tenure-guard`.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;

use crate::common::{LIMIT, Server, tenure};
use crate::supervise::{Process, tenure_at};

/// The length and the code of PostgreSQL's request for TLS.
const TLS_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];

#[test]
fn a_parameter_that_the_driver_would_ignore_is_refused() {
    let cases = [
        ("postgresql+asyncpg", "ssl=require", "sslmode=verify-full"),
        ("postgres", "ssl=true", "sslmode=verify-full"),
        ("postgres", "SSLMODE=require", "sslmode=verify-full"),
        ("postgres", "sslmode=require&channel_binding=require", "sslmode=verify-full"),
        ("postgres", "sslmode=require&sslrootcert=ca.crt", "checks no certificate"),
        ("postgres", "sslmode=verify-ca&sslrootcert=ca.crt", "any public certificate"),
        ("postgres", "target_session_attrs=read-write", "remove it"),
        ("postgres", "user=a#&sslmode=require", "%23"),
        ("postgres", "user=a?sslmode=require", "join parameters with `&`"),
        ("mysql+pymysql", "ssl_verify_cert=true", "ssl-mode=verify_identity"),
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
        ("PGSSLROOTCERT", "system"),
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
