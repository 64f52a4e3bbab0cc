//! Backups of a running member and what can be restored from them, with the commands that an
//! operator types.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use crate::common::{
    COMMAND_TIMEOUT, CommandOutput, STABLE_LEADER, Server, assert_fast, http, isolated, ok,
    refused_start, tenure, wait_for,
};
use crate::supervise::tenure_at;
use crate::znodes::ZooKeeperClient;
use serde_json::Value;

fn save(server: &Server, file: &Path) -> Value {
    let out = ok(&server.address, &["snapshot", "save", file.to_str().unwrap(), "-o", "json"]);
    serde_json::from_str(&out).unwrap()
}

fn number(value: &Value, name: &str) -> u64 {
    value[name].as_str().unwrap().parse().unwrap()
}

fn restore(file: &Path, directory: &Path, more: &[&str]) -> CommandOutput {
    let (file, directory) = (file.to_str().unwrap(), directory.to_str().unwrap());
    let mut args = vec!["restore", file, "--data-dir", directory, "--name", "r"];
    args.extend(more);
    tenure("127.0.0.1:1", &args)
}

/// Restores a backup, and starts a server on the new directory.
pub(crate) fn restored(file: &Path, more: &[&str]) -> Server {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let output = restore(file, &data, more);
    assert_eq!(output.code, 0, "{}", output.err);
    assert!(output.out.contains("tenure serve --name r --data-dir "), "{}", output.out);
    Server::start_in(directory, data, &["--name", "r"])
}

fn status(server: &Server) -> Value {
    serde_json::from_str(&server.get("/v1/status").body).unwrap()
}

fn post(server: &Server, path: &str, body: &str) -> Value {
    let response = server.post(path, body);
    assert_eq!(response.status, 200, "{path}: {}", response.body);
    serde_json::from_str(&response.body).unwrap()
}

/// Takes a lock under a new session, and returns its token.
fn acquire(server: &Server, name: &str) -> u64 {
    let session = number(&post(server, "/v1/sessions:create", r#"{"ttl_ms":"600000"}"#), "id");
    number(
        &post(
            server,
            "/v1/locks:acquire",
            &format!(r#"{{"name":"{name}","session":"{session}"}}"#),
        ),
        "token",
    )
}

/// Starts a server with a key, a session and a lock, and backs it up. Returns the server, the
/// backup and the token.
fn saved() -> (Server, PathBuf, u64) {
    let server = Server::start(&[]);
    ok(&server.address, &["put", "a", "1"]);
    let token = acquire(&server, "held");
    let file = server.directory.path().join("backup");
    save(&server, &file);
    (server, file, token)
}

#[test]
fn restoring_a_backup_twice_repeats_no_token() {
    let (mut old, file, token) = saved();
    let (issuer, cluster) = (status(&old)["issuer_id"].clone(), status(&old)["cluster_id"].clone());
    let mut given = BTreeSet::from([token]);
    // The old cluster continues after the backup, until it is lost.
    given.extend((0..50).map(|i| acquire(&old, &format!("l{i}"))));
    old.kill();
    for round in 0..2 {
        let mut new = restored(&file, &["--replace", "--no-hold"]);
        assert_eq!((&status(&new)["issuer_id"], &status(&new)["cluster_id"]), (&issuer, &cluster));
        assert_eq!(ok(&new.address, &["get", "a"]), "1");
        let hint = tenure(&new.address, &["lock", "release", "held"]).err;
        assert!(hint.contains(&format!("lock release --token {token} held")), "{hint}");
        ok(&new.address, &["lock", "release", "--token", &token.to_string(), "held"]);
        assert!(Some(&acquire(&new, "held")) > given.last(), "the lock of the backup is free");
        assert_eq!(
            tenure(&new.address, &["watch", "a", "--revision", "2"]).code,
            17,
            "older revisions are compacted"
        );
        for i in 0..50 {
            let token = acquire(&new, &format!("l{i}"));
            assert!(Some(&token) > given.last(), "round {round}: {token} after {:?}", given.last());
            given.insert(token);
        }
        // The restored state survives a crash.
        new.kill();
        new.start_again(&["--name", "r"]);
        let next = acquire(&new, "after");
        assert!(Some(&next) > given.last());
        given.insert(next);
        new.stop();
    }
    let clone = restored(&file, &["--clone"]);
    assert_ne!(status(&clone)["issuer_id"], issuer);
    assert_ne!(status(&clone)["cluster_id"], cluster);
    assert_eq!(ok(&clone.address, &["get", "a"]), "1");
    let named = restored(&file, &["--replace", "--no-hold", "--revision", "4503599627370496"]);
    assert_eq!(acquire(&named, "l"), 4_503_599_627_370_498);
}

/// Starts a member that serves all protocols, and returns the addresses for ZooKeeper and Consul
/// too. With a backup, it restores that first.
fn with_all_protocols(backup: Option<(&Path, &[&str])>) -> (Server, String, String) {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    if let Some((file, flags)) = backup {
        assert_eq!(restore(file, &data, flags).code, 0);
    }
    let flags = [
        "--name=r",
        "--zookeeper=127.0.0.1:0",
        "--zookeeper-max-session-timeout=10m",
        "--consul=127.0.0.1:0",
    ];
    let mut server = Server::start_in(directory, data, &flags);
    let zookeeper = server.logged_address("clients of ZooKeeper connect to ");
    let consul = server.logged_address("clients of Consul connect to ");
    (server, zookeeper, consul)
}

pub(crate) fn backup_of(server: &Server) -> PathBuf {
    let file = server.directory.path().join("backup");
    save(server, &file);
    file
}

/// Restores as the Helm chart does in this revision of its release.
fn restore_in_chart(server: &Server, file: &Path, revision: &str) -> (bool, String) {
    let mut restore = tenure_at("127.0.0.1:1");
    restore.arg("restore").arg(file).arg("--data-dir").arg(server.directory.path().join("a"));
    restore.args(["--name", "r", "--replace"]).env("TENURE_CHART", revision);

    let output = restore.output().unwrap();
    (output.status.success(), String::from_utf8(output.stdout).unwrap())
}

#[test]
fn a_restore_in_the_chart_gives_neither_flags_nor_advice_on_certificates() {
    let (server, file, _) = saved();

    let (_, text) = restore_in_chart(&server, &file, "1");

    assert!(text.contains("can run again") && text.contains("clear the value `restore`"), "{text}");
    assert!(!text.contains(" --cluster") && !text.contains("certificate"), "{text}");
}

#[test]
fn a_replaced_pod_does_not_restore_again_but_a_new_request_is_refused() {
    let (server, file, _) = saved();
    restore_in_chart(&server, &file, "4");

    let (has_succeeded, text) = restore_in_chart(&server, &file, "4");
    assert!(has_succeeded && text.contains("already restored"), "{text}");

    let (has_succeeded, text) = restore_in_chart(&server, &file, "9");
    assert!(!has_succeeded, "{text}");
}

#[test]
fn a_restore_names_the_lost_period() {
    let now = || jiff::Timestamp::now().as_second();
    let started = now();
    let (server, file, _) = saved();
    let saved_by = now();
    let made = restore(&file, &server.directory.path().join("a"), &["--replace", "-o", "json"]);
    let made: Value = serde_json::from_str(&made.out).unwrap();
    let [from, until] = ["lost_from", "lost_until"].map(|name| made[name].as_str().unwrap());
    let second = |text: &str| text.parse::<jiff::Timestamp>().unwrap().as_second();
    assert!([started, second(from), saved_by, second(until), now()].is_sorted(), "{made}");
    assert_eq!(number(&made, "sessions_ended"), 1);
    let text = restore(&file, &server.directory.path().join("b"), &["--replace"]).out;
    assert!(
        text.contains(&format!("lost: every change after {from}"))
            && text.contains("can run again"),
        "{text}"
    );
}

#[test]
fn a_zookeeper_client_loses_its_session_and_no_sequential_name_repeats() {
    let (mut old, address, _) = with_all_protocols(None);
    let mut holder = ZooKeeperClient::connect(&address);
    assert_eq!(holder.create("/saved", b""), 0);
    let file = backup_of(&old);
    let next_names = |client: &mut ZooKeeperClient| {
        assert_eq!(client.create("/lost", b""), 0);
        ["/n-", "/saved/n-", "/lost/n-"].map(|prefix| client.create_ephemeral_sequential(prefix))
    };
    let mut names = next_names(&mut holder);
    old.kill();
    // The same backup twice, and then a backup of the restored cluster.
    let (mut backup, mut clusters) = (file, Vec::new());
    for round in 0..3 {
        // Restores one second apart. By the real clock, the gap in names starts over now and then.
        let revision = format!("--revision={}", (1_u64 << 40) + (round << 20));
        let (new, address, _) = with_all_protocols(Some((&backup, &["--replace", &revision])));
        assert_eq!(holder.resume(&address).session, 0, "the session has expired");
        let mut client = ZooKeeperClient::connect(&address);
        assert!(client.exists("/"));
        assert!(
            client.misses_change("/saved", holder.seen),
            "a watch from before the restore fires"
        );
        assert!(!client.misses_change("/saved", client.seen));
        if round == 1 {
            backup = backup_of(&new);
        }
        let later = next_names(&mut client);
        assert!(
            later.iter().zip(&names).all(|(new, old)| new > old && new.len() == old.len()),
            "{later:?} {names:?}"
        );
        (names, holder) = (later, client);
        clusters.push(new);
    }
}

#[test]
fn an_etcd_client_loses_its_lease_and_a_native_poll_returns() {
    let mut old = Server::start(&[]);
    post(&old, "/v3/lease/grant", r#"{"ID":"7","TTL":"600"}"#);
    post(&old, "/v3/kv/put", r#"{"key":"YQ==","value":"MQ==","lease":"7"}"#);
    let register = |server: &Server, service: &str| {
        let session = number(&post(server, "/v1/sessions:create", r#"{"ttl_ms":"600000"}"#), "id");
        let instance = format!(
            r#"{{"service":"{service}","instance":"i","address":"h","port":1,"session":"{session}"}}"#
        );
        post(server, "/v1/services:register", &instance);
    };
    register(&old, "saved");
    let file = backup_of(&old);
    register(&old, "lost");
    let seen =
        number(&post(&old, "/v3/kv/put", r#"{"key":"Yg==","value":"MQ=="}"#)["header"], "revision");
    old.kill();
    let new = restored(&file, &["--replace"]);
    assert_eq!(post(&new, "/v3/lease/timetolive", r#"{"ID":"7"}"#)["TTL"], "-1");
    assert!(
        post(&new, "/v3/kv/range", r#"{"key":"YQ=="}"#)["kvs"].is_null(),
        "the key of the lease is gone"
    );
    let read = new.post("/v3/kv/range", format!(r#"{{"key":"Yg==","revision":"{seen}"}}"#));
    assert!(read.body.contains("compacted"), "{read:?}");
    for service in ["saved", "lost"] {
        let started = Instant::now();
        let polled = new.get(&format!("/v1/services/{service}?after={seen}&wait_ms=20000"));
        assert!(polled.status == 200 && !polled.body.contains(r#""address""#), "{polled:?}");
        assert_fast(
            "a long poll from before the restore",
            started.elapsed(),
            Duration::from_secs(10),
        );
    }
}

/// Sends a request to Consul's API, and returns its body as JSON.
fn consul(address: &str, method: &str, path: &str, body: &str) -> Value {
    let response = http(address, method, &format!("/v1/{path}"), "", body.as_bytes()).unwrap();
    assert_eq!(response.status, 200, "{path}: {response:?}");
    serde_json::from_str(&response.body).unwrap()
}

#[test]
fn a_consul_client_loses_its_session_and_blocking_queries_return() {
    let (mut old, _, address) = with_all_protocols(None);
    let lock = |address: &str, key: &str| {
        let session = consul(address, "PUT", "session/create", r#"{"LockDelay":"0s","Checks":[]}"#);
        let session = session["ID"].as_str().unwrap().to_owned();
        assert_eq!(consul(address, "PUT", &format!("kv/{key}?acquire={session}"), "v"), true);
        (session, consul(address, "GET", &format!("kv/{key}"), "")[0].take())
    };
    let register = |port: u16| {
        let service =
            format!(r#"{{"Node":"x","Address":"h","Service":{{"Service":"web","Port":{port}}}}}"#);
        consul(&address, "PUT", "catalog/register", &service)
    };
    register(1);
    consul(&address, "PUT", "kv/plain", "saved");
    let (session, held) = lock(&address, "held");
    let file = backup_of(&old);
    register(2);
    consul(&address, "PUT", "kv/plain", "lost");
    let (_, lost) = lock(&address, "lost");
    old.kill();

    let (_new, _, address) = with_all_protocols(Some((&file, &["--replace"])));
    let status = |method: &str, path: &str| {
        http(&address, method, &format!("/v1/{path}"), "", b"").unwrap().status
    };
    assert_eq!(status("PUT", &format!("session/renew/{session}")), 404);
    // A query that blocks fails the test, because it waits longer than the client.
    let seen = format!("index={}&wait=10m", lost["ModifyIndex"]);
    for path in
        ["kv/plain?", "kv/p?recurse&", "session/list?", "catalog/service/web?", "catalog/nodes?"]
    {
        assert_eq!(status("GET", &format!("{path}{seen}")), 200, "{path}");
    }
    assert_eq!(status("GET", &format!("kv/lost?{seen}")), 404);
    assert!(consul(&address, "GET", &format!("kv/held?{seen}"), "")[0]["Session"].is_null());
    for (key, before) in [("held", held), ("lost", lost)] {
        let (_, after) = lock(&address, key);
        assert!(
            ["LockIndex", "ModifyIndex"].iter().all(|it| after[it].as_u64() > before[it].as_u64()),
            "{after}"
        );
    }
}

#[test]
fn a_backup_during_writes_is_consistent() {
    let server = Server::start(&[]);
    // One transaction writes both keys, so they are equal at every revision.
    let address = server.address.clone();
    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    let pair = |i: u32| {
        format!(
            r#"{{"then":[{{"put":{{"key":"x","value":"{i}"}}}},{{"put":{{"key":"y","value":"{i}"}}}}]}}"#
        )
    };
    let writer = std::thread::spawn(move || {
        let mut i = 0;
        while stopped.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
            i += 1;
            let response = crate::common::http(
                &address,
                "POST",
                "/v1/txn:run",
                "content-type: application/json\r\n",
                pair(i).as_bytes(),
            );
            assert_eq!(response.as_ref().unwrap().status, 200, "{response:?}");
        }
    });
    wait_for("writes", || tenure(&server.address, &["get", "y"]).code == 0);
    let file = server.directory.path().join("backup");
    let first = number(&save(&server, &file), "revision");
    let x = || ok(&server.address, &["get", "x"]).trim().parse::<u32>().unwrap();
    let at_first = x();
    wait_for("a write after the first backup", || x() > at_first);
    let before = x();
    let output = save(&server, &file);
    assert!(number(&output, "revision") > first, "each backup is a fresh one");
    wait_for("the writes to continue", || x() > before);
    stop.send(()).unwrap();
    writer.join().unwrap();
    let new = restored(&file, &["--clone"]);
    let (x, y) = (ok(&new.address, &["get", "x"]), ok(&new.address, &["get", "y"]));
    assert_eq!(x, y);
    assert!(
        x.trim().parse::<u32>().unwrap() >= before,
        "the backup has everything that was acknowledged before the call"
    );
}

#[test]
fn an_empty_member_is_saved_and_a_file_is_replaced_only_by_a_whole_one() {
    let server = Server::start(&[]);
    let file = server.directory.path().join("backup");
    let output = save(&server, &file);
    assert_eq!((number(&output, "keys"), number(&output, "revision")), (0, 1));
    let bytes = fs::read(&file).unwrap();
    assert_eq!(number(&output, "bytes"), bytes.len() as u64);
    let printed = ok("127.0.0.1:1", &["snapshot", "status", file.to_str().unwrap()]);
    assert!(
        ["revision  1 ", "issuer    ", "n0 ("].iter().all(|part| printed.contains(part)),
        "{printed}"
    );
    let printed = ok("127.0.0.1:1", &["snapshot", "status", file.to_str().unwrap(), "-o", "json"]);
    assert_eq!(serde_json::from_str::<Value>(&printed).unwrap(), output);
    let made = restore(&file, &server.directory.path().join("clone"), &["--clone", "-o", "json"]);
    let made: Value = serde_json::from_str(&made.out).unwrap_or_else(|_| panic!("{made:?}"));
    assert_eq!((number(&made, "backup_revision"), made["name"].as_str()), (1, Some("r")));
    let unreachable = tenure("127.0.0.1:1", &["snapshot", "save", file.to_str().unwrap()]);
    assert_eq!(unreachable.code, 69, "{}", unreachable.err);
    assert_eq!(fs::read(&file).unwrap(), bytes);
    let left = fs::read_dir(server.directory.path())
        .unwrap()
        .filter(|e| e.as_ref().unwrap().path().extension().is_some());
    assert_eq!(left.count(), 0);
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
}

/// Operators pipe backups into programs that compress, encrypt or upload them.
#[test]
fn a_backup_goes_through_pipes_and_replaces_none() {
    let server = Server::start(&[]);
    ok(&server.address, &["put", "a", "1"]);
    let directory = server.directory.path();
    let run = |script: &str| {
        let mut shell = Command::new("sh");
        shell
            .args(["-ec", script])
            .env("TENURE_ENDPOINTS", &server.address)
            .env("T", crate::common::TENURE);
        let output =
            crate::common::run(isolated(shell.envs([COMMAND_TIMEOUT]).current_dir(directory)), "");
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let whole = run("\"$T\" snapshot save - | \"$T\" snapshot status -");
    assert!(whole.contains("revision  2 "), "{whole}");
    let whole = run(
        "mkfifo pipe; \"$T\" snapshot save pipe & \"$T\" snapshot status pipe; wait; test -p pipe",
    );
    assert!(whole.contains("revision  2 "), "{whole}");
    run("mkdir vault; ln -s vault/today latest; \"$T\" snapshot save latest; test -L latest; \
         \"$T\" snapshot status vault/today");
    run("\"$T\" snapshot save /dev/stdout > out; \"$T\" snapshot status out; test ! -e ./-");
    let (piped, data) = (fs::read(directory.join("out")).unwrap(), directory.join("restored"));
    let restore = |more: &[&str]| {
        let args =
            ["restore", "-", "--data-dir", data.to_str().unwrap(), "--name", "r", "--replace"];
        let mut command = Command::new(crate::common::TENURE);
        isolated(&mut command)
            .args(args)
            .args(more)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        let mut process = command.spawn().unwrap();
        // A restore that fails early may not read its input, so ignore write errors.
        let _ = process.stdin.take().unwrap().write_all(&piped);
        let output = process.wait_with_output().unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    let (code, output) = restore(&[]);
    assert_eq!(code, Some(0), "{output}");
}

#[test]
fn an_unsafe_restore_is_refused_with_the_reason() {
    let (mut server, file, ..) = saved();
    server.stop();
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let refuse = |file: &Path, more: &[&str], code: i32, reason: &str| {
        let output = restore(file, &data, more);
        assert_eq!(output.code, code, "{}", output.err);
        assert!(output.err.contains(reason), "{}", output.err);
        assert!(!data.join("identity").exists());
    };
    refuse(&file, &[], 64, "--replace|--clone");
    refuse(&file, &["--replace", "--revision", "3"], 64, "above");
    refuse(&file, &["--replace", "--revision", "9007199254740992"], 64, "below 2^53");

    let damaged = directory.path().join("damaged");
    let mut bytes = fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&damaged, &bytes).unwrap();
    refuse(&damaged, &["--replace"], 65, "damaged at byte ");
    let output = tenure("127.0.0.1:1", &["snapshot", "status", damaged.to_str().unwrap()]);
    assert!(
        output.code == 65 && output.err.contains("damaged at byte "),
        "{} {}",
        output.code,
        output.err
    );
    fs::write(&damaged, &bytes[..middle]).unwrap();
    refuse(&damaged, &["--replace"], 65, "damaged at byte ");

    let later = directory.path().join("later");
    fs::copy(&file, &later).unwrap();
    let tomorrow = SystemTime::now() + Duration::from_secs(86_400);
    fs::File::options().write(true).open(&later).unwrap().set_modified(tomorrow).unwrap();
    // The time of a backup is in its contents.
    restored(&later, &["--replace"]);

    // Simulate a cluster that was restored on a machine whose clock was in the year 2100. Its
    // fencing tokens are higher than the revision that a restore derives from our clock.
    let ahead = restored(&file, &["--replace", "--revision", "4503599627370496"]);
    let high = directory.path().join("high");
    save(&ahead, &high);
    refuse(&high, &["--replace"], 10, "gives revision ");

    fs::create_dir_all(&data).unwrap();
    fs::write(data.join("notes"), "mine").unwrap();
    refuse(&file, &["--replace"], 64, "not empty");
    assert_eq!(fs::read_dir(&data).unwrap().count(), 1);
}

/// The disk of a single member flipped a bit in its log, and no backup exists.
#[test]
fn a_snapshot_of_a_damaged_directory_is_a_backup() {
    let (mut server, ..) = saved();
    server.stop();
    let log = server.data.join("log-0000000000000001");
    let mut bytes = fs::read(&log).unwrap();
    bytes[4_200] ^= 1;
    fs::write(&log, bytes).unwrap();
    let (code, output) = refused_start(&server.data, &[]);
    assert!(
        code == 1
            && output.contains("Each file snapshot-* in the damaged directory is also a backup"),
        "{code}: {output}"
    );
    let files = fs::read_dir(&server.data).unwrap().map(|entry| entry.unwrap().path());
    let is_snapshot =
        |file: &PathBuf| file.file_name().unwrap().to_string_lossy().starts_with("snapshot-");
    let newest = files.filter(is_snapshot).max().unwrap();
    let again = restored(&newest, &["--replace"]);
    assert_eq!(ok(&again.address, &["get", "a"]), "1");
}

#[test]
fn a_backup_copied_into_a_directory_does_not_start() {
    let (mut server, file, ..) = saved();
    server.stop();
    let directory = tempfile::tempdir().unwrap();
    fs::copy(&file, directory.path().join("snapshot-0000000000000009")).unwrap();
    let (code, output) = refused_start(directory.path(), &[]);
    assert_eq!(code, 1, "{output}");
    assert!(output.contains("`tenure restore` creates one from it"), "{output}");
}

#[test]
fn a_restored_member_grows_and_the_last_one_left_is_saved_without_a_majority() {
    let (mut old, file, token) = saved();
    old.kill();
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    assert_eq!(restore(&file, &data, &["--replace", "--no-hold"]).code, 0);
    let peer = crate::common::free_address();
    let mut first =
        Server::start_in(directory, data, &["--name", "r", "--peer-listen", &peer, STABLE_LEADER]);
    let peer = crate::common::free_address();
    let output = ok(&first.address, &["member", "add", "s", "--peer", &peer, "-o", "json"]);
    let join =
        serde_json::from_str::<Value>(&output).unwrap()["join_token"].as_str().unwrap().to_owned();
    let second =
        Server::start(&["--name", "s", "--peer-listen", &peer, "--join", &join, STABLE_LEADER]);
    wait_for("a second voter", || {
        // Wait until the second member is listed as a voter; the first is listed as the leader.
        ok(&second.address, &["member", "list"]).contains(" voter ")
    });
    ok(&second.address, &["put", "b", "2"]);
    let newest = acquire(&second, "l");
    assert!(newest > token);
    let names = ok(&second.address, &["member", "list"]);
    assert!(!names.contains("n0"), "no member of the old cluster is in the new one: {names}");

    let saved = second.directory.path().join("backup");
    let whole = save(&second, &saved);
    assert_eq!(whole["members"].as_array().unwrap().len(), 2, "{whole}");
    first.kill();
    let file = saved.to_str().unwrap();
    wait_for("the loss to be noticed", || {
        tenure(&second.address, &["snapshot", "save", file]).code == 69
    });
    let refused = tenure(&second.address, &["snapshot", "save", file, "--format=etcd"]);
    assert!(refused.code == 69 && refused.err.contains("--stale"), "{}", refused.err);
    ok(&second.address, &["snapshot", "save", file, "--format=etcd", "--stale"]);
    ok(&second.address, &["snapshot", "save", file, "--stale"]);
    let third = restored(&saved, &["--replace", "--no-hold", "--members=1"]);
    assert_eq!(ok(&third.address, &["get", "b"]), "2");
    assert!(acquire(&third, "m") > newest);
}

#[test]
fn a_directory_keeps_the_newest_backups_and_all_other_files() {
    let server = Server::start(&[]);
    let directory = tempfile::tempdir().unwrap();
    let cluster = number(&save(&server, &directory.path().join("by-hand")), "cluster_id");
    let own = format!("tenure-{cluster:016x}");
    let kept = [
        "by-hand".to_owned(),
        format!("{own}-20200102T030000Z"),
        format!("{own}-20200101T030000Z.zst"),
        format!("{own}-monday"),
        // These backups belong to another cluster, or are in etcd's format.
        format!("tenure-{:016x}-20200101T030000Z", cluster ^ 1),
        format!("etcd-{cluster:016x}-20200101T030000Z"),
    ];
    for old in kept[1..].iter().chain([&format!("{own}-20200101T030000Z")]) {
        fs::write(directory.path().join(old), "old").unwrap();
    }
    let path = directory.path().to_str().unwrap();
    let rotate = |count: &str, format: &str| {
        let output = ok(
            &server.address,
            &["snapshot", "save", path, "--rotate", count, "--format", format, "-o", "json"],
        );
        let output: Value = serde_json::from_str(&output).unwrap();
        PathBuf::from(output["file"].as_str().unwrap())
    };
    let left = || -> BTreeSet<_> {
        fs::read_dir(path).unwrap().map(|file| file.unwrap().file_name()).collect()
    };
    let new = rotate("2", "tenure");
    ok(&server.address, &["snapshot", "status", new.to_str().unwrap()]);
    let name = |file: &Path| file.file_name().unwrap().to_owned();
    let mut expected: BTreeSet<_> = kept.iter().map(Into::into).chain([name(&new)]).collect();
    assert_eq!(left(), expected);
    expected.remove(std::ffi::OsStr::new(&kept[5]));
    expected.insert(name(&rotate("1", "etcd")));
    assert_eq!(left(), expected);
    // A failed backup deletes nothing.
    assert_ne!(tenure("127.0.0.1:1", &["snapshot", "save", path, "--rotate", "1"]).code, 0);
    assert_eq!(left(), expected);
}

#[test]
fn a_worker_learns_that_its_job_was_lost() {
    let (old, file, _) = saved();
    post(&old, "/v1/queues:enqueue", r#"{"queue": "q", "jobs": [{"payload": "p"}]}"#);
    let job = &post(&old, "/v1/queues:receive", r#"{"queues": ["q"]}"#)["jobs"][0];
    let ack = serde_json::json!({"receipts": [{"id": job["id"], "token": job["token"]}]});
    let refused = restored(&file, &["--replace"]).post("/v1/queues:ack", ack.to_string()).body;
    assert!(
        refused.contains("was restored from a backup") && !refused.contains("gone"),
        "{refused}"
    );
}

#[test]
fn a_backup_in_the_format_of_etcd_is_restored_like_any_other() {
    let (old, file, token) = saved();
    let lease = serde_json::json!({"ID": post(&old, "/v3/lease/grant", r#"{"TTL": 600}"#)["ID"]})
        .to_string();
    let file = file.with_extension("db");
    ok(&old.address, &["snapshot", "save", file.to_str().unwrap(), "--format", "etcd"]);
    let new = restored(&file, &["--replace", "--no-hold"]);
    assert_eq!(ok(&new.address, &["get", "a"]), "1");
    assert_eq!(post(&new, "/v3/lease/timetolive", &lease)["TTL"], "-1");
    assert!(acquire(&new, "l") > token + 1_000_000);
}

#[test]
fn a_copy_that_lacks_members_writes_only_when_told_to_run_alone() {
    let (mut new, file, _) = saved();
    new.data.set_file_name("restored");
    assert_eq!(restore(&file, &new.data, &["--replace", "--no-hold", "--members", "3"]).code, 0);
    for _ in 0..2 {
        new.kill();
        new.spawn_again(&["--name", "r"]);
        wait_for("the copy", || tenure(&new.address, &["get", "a"]).code == 0);
        let refused = new.post("/v1/idempotency:begin", r#"{"key":"k"}"#);
        assert!(refused.body.contains("waits for more members"), "{}", refused.body);
        assert_eq!(new.get("/readyz").status, 503);
    }
    assert!(tenure(&new.address, &["status"]).out.contains("`tenure member expect N`"));
    ok(&new.address, &["member", "expect", "1"]);
    assert_eq!(
        post(&new, "/v1/idempotency:begin", r#"{"key":"k"}"#)["granted"]["may_have_run"],
        true
    );
}

#[test]
fn a_second_restore_before_the_resume_reports_both_losses_and_keeps_the_hold() {
    let (_old, file, _) = saved();
    let held = restored(&file, &["--replace"]);
    let (second_file, data) = (file.with_extension("second"), file.with_extension("data"));
    ok(&held.address, &["backup", "save", second_file.to_str().unwrap()]);

    let refused = restore(&second_file, &data, &["--replace", "--no-hold"]);
    let accepted = restore(&second_file, &data, &["--replace"]);

    assert!(refused.code == 64 && refused.err.contains("without --no-hold"), "{}", refused.err);
    assert!(accepted.out.contains("also lost: the changes after 20"), "{}", accepted.err);
}

#[test]
fn the_lost_period_of_a_second_restore_begins_with_that_of_the_first() {
    let (_old, file, _) = saved();
    let lost_from = |file: &Path, directory| {
        let output = restore(file, &file.with_extension(directory), &["--replace", "-o", "json"]);
        serde_json::from_str::<Value>(&output.out).unwrap()["lost_from"].clone()
    };
    let first = lost_from(&file, "first");

    // The times are printed in whole seconds.
    std::thread::sleep(Duration::from_secs(1));
    let held = restored(&file, &["--replace"]);
    ok(&held.address, &["put", "a", "2"]);
    let second_file = file.with_extension("second");
    save(&held, &second_file);

    assert!(first.is_string());
    assert_eq!(lost_from(&second_file, "data"), first);
}

#[test]
fn a_file_whose_cluster_cannot_be_told_is_not_replaced() {
    let (server, file, _) = saved();
    let mut damaged = fs::read(&file).unwrap();
    damaged[20] ^= 1;

    for contents in [damaged, b"\x1f\x8b compressed".to_vec()] {
        fs::write(&file, &contents).unwrap();

        let refused = tenure(&server.address, &["backup", "save", file.to_str().unwrap()]);

        assert!(refused.code != 0 && refused.err.contains("move it away"), "{}", refused.err);
        assert_eq!(fs::read(&file).unwrap(), contents);
    }
}
