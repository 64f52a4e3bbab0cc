//! `tenure migrate` and snapshots in etcd's format, with a Tenure member in the role of the etcd.
//! `tests/protocols/etcd/move` does the same with a real etcd.

use std::fs;
use std::io::Read as _;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;

use crate::common::{COMMAND_TIMEOUT, CommandOutput, Server, TENURE, ok, tenure, wait_for};
use base64::Engine as _;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

fn etcd(server: &Server, path: &str, body: &Value) -> Value {
    let response = server.post(&format!("/v3/{path}"), body.to_string());
    assert_eq!(response.status, 200, "{path}: {}", response.body);
    // Streaming responses use chunked encoding, so cut the JSON out of the chunk.
    let json = response.body.find('{').unwrap()..=response.body.rfind('}').unwrap();
    serde_json::from_str(&response.body[json]).unwrap()
}

fn text(text: &str) -> String {
    base64::engine::general_purpose::STANDARD.encode(text)
}

fn put(server: &Server, key: &str, value: &str, lease: &str) -> Value {
    etcd(server, "kv/put", &json!({ "key": text(key), "value": text(value), "lease": lease }))
}

/// All keys at a revision, and the current revision.
fn keys(server: &Server, revision: u64) -> (Value, String) {
    let all = text("\0");
    let found = etcd(
        server,
        "kv/range",
        &json!({ "key": all, "range_end": all, "revision": revision.to_string() }),
    );
    (found["kvs"].clone(), found["header"]["revision"].as_str().unwrap().to_owned())
}

fn migrate(from: &str, directory: &Path, more: &[&str]) -> CommandOutput {
    let mut args = vec![
        "migrate",
        "from-etcd",
        from,
        "--data-dir",
        directory.to_str().unwrap(),
        "--name",
        "m",
    ];
    args.extend(more);
    tenure("127.0.0.1:1", &args)
}

fn serve(directory: tempfile::TempDir) -> Server {
    let data = directory.path().join("data");
    Server::start_in(directory, data, &["--name", "m"])
}

#[test]
fn a_missing_file_is_reported_as_a_file() {
    let directory = tempfile::tempdir().unwrap();
    for name in ["nofile", "no/file:1.db"] {
        let output = migrate(name, &directory.path().join("new"), &[]);
        assert!(
            output.code == 64 && output.err.contains(&format!("file {name} does not exist")),
            "{}",
            output.err
        );
    }
}

#[test]
fn migration_from_a_file_or_a_live_server_keeps_history_and_leases() {
    let source = Server::start(&[]);
    let lease = etcd(&source, "lease/grant", &json!({ "TTL": "600", "ID": "77" }))["ID"].clone();
    for i in 0..5 {
        put(&source, "a", &i.to_string(), "0");
        put(&source, "leased", &i.to_string(), lease.as_str().unwrap());
    }
    etcd(&source, "kv/deleterange", &json!({ "key": text("a") }));
    // Change a counter last, so that the newest revision does not belong to a key.
    ok(&source.address, &["counter", "add", "c", "1"]);
    let file = source.directory.path().join("db");
    ok(&source.address, &["snapshot", "save", "--format", "etcd", file.to_str().unwrap()]);
    for from in [file.to_str().unwrap(), &source.address] {
        let directory = tempfile::tempdir().unwrap();
        let output = migrate(from, &directory.path().join("data"), &[]);
        assert_eq!(output.code, 0, "{}", output.err);
        assert!(output.out.contains("1 keys in 11 versions, 1 leases"), "{}", output.out);
        let copy = serve(directory);
        for revision in [0, 3, 7, 11, 12] {
            assert_eq!(keys(&source, revision), keys(&copy, revision), "{revision}");
        }
        let left = etcd(&copy, "lease/timetolive", &json!({ "ID": "77", "keys": true }));
        assert_eq!((&left["grantedTTL"], &left["keys"]), (&json!("600"), &json!([text("leased")])));
        let next = put(&copy, "b", "", "0")["header"]["revision"]
            .as_str()
            .unwrap()
            .parse::<u64>()
            .unwrap();
        assert_eq!(next, keys(&source, 0).1.parse::<u64>().unwrap() + 1);
        let again = migrate(from, &copy.directory.path().join("data"), &[]);
        assert!(again.code == 64 && again.err.contains("is not empty"), "{}", again.err);
    }
}

/// The lease is renewed in the source for longer than its TTL, and must still exist in the copy.
#[test]
fn following_ends_no_lease_and_takes_every_change() {
    let source = Server::start(&[]);
    let grant = |id: &str| etcd(&source, "lease/grant", &json!({ "TTL": "8", "ID": id }));
    let renew = || etcd(&source, "lease/keepalive", &json!({ "ID": "5" }));
    grant("5");
    put(&source, "kept", "v", "5");
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let mut follower = Command::new(TENURE);
    follower
        .args(["migrate", "from-etcd", &source.address, "--follow", "--name", "m", "--data-dir"])
        .arg(&data);
    let mut follower =
        Server::spawn_command(follower.envs([COMMAND_TIMEOUT]), tempfile::tempdir().unwrap(), "");
    wait_for("the first copy", || {
        renew();
        follower.log().contains("following")
    });
    // This lease is not renewed, so its end shows that the TTL has passed since the copy.
    grant("6");
    for i in 0..50 {
        renew();
        put(&source, &format!("k{}", i % 7), &i.to_string(), "0");
    }
    wait_for("the TTL to pass", || {
        renew();
        etcd(&source, "lease/timetolive", &json!({ "ID": "6" }))["TTL"] == "-1"
    });
    assert!(!data.exists(), "the directory exists before the switch");
    kill_process(Pid::from_raw(follower.id().cast_signed()).unwrap(), Signal::INT).unwrap();
    wait_for("the end of the copy", || {
        renew();
        !follower.is_running()
    });
    let (code, output) = follower.await_exit();
    assert_eq!(code, 0, "{output}");
    let there = keys(&source, 0);
    let copy = serve(directory);
    assert_eq!(keys(&copy, 0), there);
    assert!(there.0.to_string().contains(&text("kept")));
}

/// Tries a snapshot that is cut off at nine tenths, and one without its hash.
#[test]
fn an_incomplete_snapshot_leaves_no_directory() {
    let source = Server::start(&[]);
    (0..20).for_each(|i| drop(put(&source, &format!("k{i}"), &"x".repeat(20_000), "0")));
    let directory = tempfile::tempdir().unwrap();
    let (whole, short) = (directory.path().join("whole"), directory.path().join("short"));
    ok(&source.address, &["snapshot", "save", "--format", "etcd", whole.to_str().unwrap()]);
    let bytes = fs::read(&whole).unwrap();
    let cut = truncating_proxy(&source.address, bytes.len() as u64 * 9 / 10);
    let output = tenure(&cut, &["snapshot", "save", "--format", "etcd", short.to_str().unwrap()]);
    assert!(output.code != 0, "{}", output.out);
    let output = migrate(&cut, &directory.path().join("data"), &[]);
    assert!(output.code != 0, "{}", output.out);
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1, "only the complete file exists");

    fs::write(&short, &bytes[..bytes.len() - 32]).unwrap();
    let data = directory.path().join("data");
    let output = migrate(short.to_str().unwrap(), &data, &[]);
    assert!(output.code == 65 && output.err.contains("--skip-hash-check"), "{}", output.err);
    assert!(!data.exists());
    assert_eq!(migrate(short.to_str().unwrap(), &data, &["--skip-hash-check"]).code, 0);
}

/// Forwards connections, and cuts each after this number of bytes. Returns the address.
fn truncating_proxy(to: &str, bytes: u64) -> String {
    let (listener, to) = (TcpListener::bind("127.0.0.1:0").unwrap(), to.to_owned());
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for near in listener.incoming() {
            let (mut near, mut far) = (near.unwrap(), TcpStream::connect(&to).unwrap());
            let (mut requests, mut upstream) =
                (near.try_clone().unwrap(), far.try_clone().unwrap());
            std::thread::spawn(move || std::io::copy(&mut requests, &mut upstream));
            std::thread::spawn(move || {
                let _ = std::io::copy(&mut (&mut far).take(bytes), &mut near);
                let _ = near.shutdown(std::net::Shutdown::Both);
            });
        }
    });
    address
}
