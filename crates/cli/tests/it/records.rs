//! Idempotency records on the disk of a real member: replays, lists, quotas, permissions, backups.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::common::{HttpResponse, Server, json, ok, tenure, wait_for};

/// Enough large results for three files, and a few that stay in memory.
const RECORDS: usize = 35;

fn body(n: usize) -> String {
    format!("{n:04}").repeat(50_000)
}

fn once(server: &Server, namespace: &str, n: usize, body: &str) -> HttpResponse {
    let (scope, key) = (format!("scope-{}", n % 2), format!("key-{n}"));
    let request = json!({
        "namespace": namespace,
        "scope": scope,
        "key": key,
        "note": key,
        "result": { "body": body },
    });
    server.post("/v1/idempotency:once", request.to_string())
}

pub(crate) fn files(directory: &Path, prefix: &str) -> Vec<PathBuf> {
    let all = fs::read_dir(directory).unwrap().map(Result::unwrap);
    let mut files: Vec<_> = all
        .filter(|it| it.file_name().to_str().unwrap().starts_with(prefix))
        .map(|it| it.path())
        .collect();
    files.sort();
    files
}

fn filled() -> Server {
    let server = Server::start(&[]);
    (0..RECORDS).for_each(|n| assert_eq!(once(&server, "default", n, &body(n)).status, 200));
    wait_for("the record files", || files(&server.data, "records-").len() == 3);
    server
}

fn assert_replays_all(server: &Server) {
    for n in 0..RECORDS {
        let reply: Value = serde_json::from_str(&once(server, "default", n, "again").body).unwrap();
        assert!(
            reply["already_done"] == true && reply["record"]["result"]["body"] == body(n),
            "record {n}"
        );
    }
}

#[test]
#[ignore = "needs time"]
fn results_survive_a_kill_and_a_restore() {
    let mut server = filled();
    let backup = server.directory.path().join("backup");
    ok(&server.address, &["snapshot", "save", backup.to_str().unwrap()]);
    server.kill();
    let snapshot = files(&server.data, "snapshot-").pop().unwrap();
    for file in [&backup, &snapshot] {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");
        let [file, to] = [file, &data].map(|path| path.to_str().unwrap());
        ok(&server.address, &["restore", file, "--data-dir", to, "--name", "new", "--clone"]);
        assert_replays_all(&Server::start_in(directory, data, &["--name", "new"]));
    }
    let whole = fs::read(&backup).unwrap();
    for len in [whole.len() - 16, whole.len() / 2, fs::read(&snapshot).unwrap().len()] {
        fs::write(&backup, &whole[..len]).unwrap();
        assert!(
            tenure(&server.address, &["snapshot", "status", backup.to_str().unwrap()])
                .err
                .contains("damaged"),
            "{len}"
        );
    }
    server.start_again(&[]);
    assert_replays_all(&server);
    assert_eq!(
        json(&server.address, &["once", "get", "key-0", "--scope", "scope-0"])["record"]["note"],
        "key-0"
    );
}

#[test]
fn a_stop_saves_a_state_that_would_take_long_to_replay() {
    for (mut server, snapshots) in [(Server::start(&[]), 0), (filled(), 1)] {
        server.stop();
        // A slow machine may not finish it in time.
        assert_eq!(files(&server.data, "snapshot").len(), snapshots);
    }
}

#[test]
#[ignore = "needs time"]
fn the_pages_of_a_list_form_one_table_or_document() {
    let server = Server::start(&[]);
    for first in (0..1_100).step_by(100) {
        let jobs: Value = (first..first + 100)
            .map(|n| json!({"key": format!("order-{n}"), "payload": "a\nb"}))
            .collect();
        assert_eq!(
            server
                .post("/v1/queues:enqueue", json!({"queue": "q", "jobs": jobs}).to_string())
                .status,
            200
        );
    }
    let list = |format| ok(&server.address, &["queue", "jobs", "--limit", "1050", "-o", format]);
    assert_eq!(
        ["table", "name", "jsonl"].map(|format| list(format).lines().count()),
        [1_051, 1_050, 1_050]
    );
    let documents: [Value; 2] = [
        serde_json::from_str(&list("json")).unwrap(),
        serde_saphyr::from_str(&list("yaml")).unwrap(),
    ];
    for document in documents {
        assert_eq!(document["jobs"][1_049]["key"], "order-1049");
        assert_eq!(
            document["next"],
            format!("{} q", document["jobs"][1_049]["id"].as_str().unwrap())
        );
    }
    let story = ok(&server.address, &["find", "order-1004"]);
    assert!(["ready", "a\\nb", "enqueued"].iter().all(|part| story.contains(part)), "{story}");
}

#[test]
fn a_lost_file_is_reported_and_its_work_does_not_run_again() {
    let server = filled();
    fs::remove_file(&files(&server.data, "records-")[0]).unwrap();
    assert!(once(&server, "default", 0, "again").body.contains("RESULT_NOT_RETAINED"));
    assert!(tenure(&server.address, &["find", "key-0"]).err.contains("no member can read"));
    server.await_log("is missing or damaged");
    let saved = tenure(
        &server.address,
        &["snapshot", "save", server.directory.path().join("backup").to_str().unwrap()],
    );
    assert!(
        saved.code == 0 && saved.err.contains("lacks the results of 11 idempotency records"),
        "{}",
        saved.err
    );
}

#[test]
#[ignore = "needs time"]
fn a_list_has_only_the_archived_records_that_its_caller_may_see() {
    let server = filled();
    let at = &server.address;
    let password = server.directory.path().join("password");
    fs::write(&password, "a long password").unwrap();
    let password = password.to_str().unwrap();
    let count = |login: &[&str], request: Value| {
        json(at, &[login, &["call", "idempotency", &request.to_string()]].concat())["records"]
            .as_array()
            .unwrap()
            .len()
    };
    assert_eq!(count(&[], json!({ "all_scopes": true })), RECORDS);
    assert_eq!(count(&[], json!({ "scope": "scope-1", "prefix": "key-1" })), 6);
    ok(at, &["namespace", "create", "other"]);
    let token =
        json(at, &["call", "idempotency", r#"{"all_scopes": true, "limit": 5}"#])["next"].clone();
    assert_eq!(count(&[], json!({ "namespace": "other", "all_scopes": true, "after": token })), 0);
    ok(at, &["user", "add", "root", "--password-file", password]);
    ok(at, &["role", "add", "reader"]);
    ok(at, &["role", "grant", "reader", "read", "idempotency", "--name", "scope-1"]);
    ok(at, &["user", "add", "ann", "--role", "reader", "--password-file", password]);
    ok(at, &["access", "enable"]);
    assert_eq!(
        count(&["--user", "ann", "--password-file", password], json!({ "all_scopes": true })),
        RECORDS / 2
    );
    for command in [&["find"][..], &["once", "get"]] {
        let finds = |key| {
            tenure(at, &[&["--user", "ann", "--password-file", password], command, &[key]].concat())
                .code
                == 0
        };
        assert_eq!(["key-0", "key-1"].map(finds), [false, true]);
    }
}

#[test]
#[ignore = "needs time"]
fn a_quota_also_limits_the_disk() {
    let server = Server::start(&[]);
    ok(&server.address, &["namespace", "create", "small", "--max-memory", "256KiB"]);
    let refused =
        (0..2_000).find(|n| once(&server, "small", *n, &"x".repeat(50_000)).status != 200);
    let bytes: u64 =
        files(&server.data, "records-").iter().map(|file| file.metadata().unwrap().len()).sum();
    assert!(refused > Some(160) && bytes < 33 * (256 << 10), "{refused:?} {bytes}");
}
