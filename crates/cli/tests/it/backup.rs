//! Backups of a running member and what can be restored from them, with the commands that an
//! operator types.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use crate::common::{
    COMMAND_TIMEOUT, CommandOutput, STABLE_LEADER, Server, isolated, ok, refused_start, tenure, wait_for,
};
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
fn restored(file: &Path, more: &[&str]) -> Server {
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

fn acquire(server: &Server, name: &str, session: &str) -> u64 {
    number(&post(server, "/v1/locks:acquire", &format!(r#"{{"name":"{name}","session":"{session}"}}"#)), "token")
}

/// Starts a server with a key, a session and a lock, and backs it up. Returns the server, the
/// backup, the session and the token.
fn saved() -> (Server, PathBuf, String, u64) {
    let server = Server::start(&[]);
    ok(&server.address, &["put", "a", "1"]);
    let session = post(&server, "/v1/sessions:create", r#"{"ttl_ms":"600000"}"#);
    let session = session["id"].as_str().unwrap().to_owned();
    let token = acquire(&server, "held", &session);
    let file = server.directory.path().join("backup");
    save(&server, &file);
    (server, file, session, token)
}

#[test]
fn restoring_a_backup_twice_repeats_no_token() {
    let (mut old, file, session, token) = saved();
    let (issuer, cluster) = (status(&old)["issuer_id"].clone(), status(&old)["cluster_id"].clone());
    let mut given = BTreeSet::from([token]);
    // The old cluster continues after the backup, until it is lost.
    given.extend((0..50).map(|i| acquire(&old, &format!("l{i}"), &session)));
    old.kill();
    for round in 0..2 {
        let mut new = restored(&file, &["--replace"]);
        assert_eq!((&status(&new)["issuer_id"], &status(&new)["cluster_id"]), (&issuer, &cluster));
        assert_eq!(ok(&new.address, &["get", "a"]), "1");
        let held = new.get("/v1/locks/held").body;
        assert!(held.contains(&format!(r#""token":"{token}""#)), "the holder keeps the lock: {held}");
        assert_eq!(tenure(&new.address, &["watch", "a", "--revision", "2"]).code, 17, "older revisions are compacted");
        for i in 0..50 {
            let token = acquire(&new, &format!("l{i}"), &session);
            assert!(Some(&token) > given.last(), "round {round}: {token} after {:?}", given.last());
            given.insert(token);
        }
        // The restored state survives a crash.
        new.kill();
        new.start_again(&["--name", "r"]);
        let next = acquire(&new, "after", &session);
        assert!(Some(&next) > given.last());
        given.insert(next);
        new.stop();
    }
    let clone = restored(&file, &["--clone"]);
    assert_ne!(status(&clone)["issuer_id"], issuer);
    assert_ne!(status(&clone)["cluster_id"], cluster);
    assert_eq!(ok(&clone.address, &["get", "a"]), "1");
    let named = restored(&file, &["--replace", "--revision", "4503599627370496"]);
    assert_eq!(acquire(&named, "l", &session), 4_503_599_627_370_497);
}

#[test]
fn a_backup_during_writes_is_consistent() {
    let server = Server::start(&[]);
    // One transaction writes both keys, so they are equal at every revision.
    let address = server.address.clone();
    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    let pair =
        |i: u32| format!(r#"{{"then":[{{"put":{{"key":"x","value":"{i}"}}}},{{"put":{{"key":"y","value":"{i}"}}}}]}}"#);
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
    assert!(["revision  1 ", "issuer    ", "n0 ("].iter().all(|part| printed.contains(part)), "{printed}");
    let printed = ok("127.0.0.1:1", &["snapshot", "status", file.to_str().unwrap(), "-o", "json"]);
    assert_eq!(serde_json::from_str::<Value>(&printed).unwrap(), output);
    let made = restore(&file, &server.directory.path().join("clone"), &["--clone", "-o", "json"]);
    let made: Value = serde_json::from_str(&made.out).unwrap_or_else(|_| panic!("{made:?}"));
    assert_eq!((number(&made, "backup_revision"), made["name"].as_str()), (1, Some("r")));
    let unreachable = tenure("127.0.0.1:1", &["snapshot", "save", file.to_str().unwrap()]);
    assert_eq!(unreachable.code, 69, "{}", unreachable.err);
    assert_eq!(fs::read(&file).unwrap(), bytes);
    let left =
        fs::read_dir(server.directory.path()).unwrap().filter(|e| e.as_ref().unwrap().path().extension().is_some());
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
        shell.args(["-ec", script]).env("TENURE_ENDPOINTS", &server.address).env("T", crate::common::TENURE);
        let output = crate::common::run(isolated(shell.envs([COMMAND_TIMEOUT]).current_dir(directory)), "");
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let whole = run("\"$T\" snapshot save - | \"$T\" snapshot status -");
    assert!(whole.contains("revision  2 "), "{whole}");
    let whole = run("mkfifo pipe; \"$T\" snapshot save pipe & \"$T\" snapshot status pipe; wait; test -p pipe");
    assert!(whole.contains("revision  2 "), "{whole}");
    run(
        "mkdir vault; ln -s vault/today latest; \"$T\" snapshot save latest; test -L latest; \"$T\" snapshot status vault/today",
    );
    run("\"$T\" snapshot save /dev/stdout > out; \"$T\" snapshot status out; test ! -e ./-");
    // The first revision of a restored state is derived from the file's time, which a pipe does not
    // have.
    let (piped, data) = (fs::read(directory.join("out")).unwrap(), directory.join("restored"));
    let restore = |more: &[&str]| {
        let args = ["restore", "-", "--data-dir", data.to_str().unwrap(), "--name", "r", "--replace"];
        let mut command = Command::new(crate::common::TENURE);
        isolated(&mut command).args(args).args(more).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut process = command.spawn().unwrap();
        // A restore that fails early may not read its input, so ignore write errors.
        let _ = process.stdin.take().unwrap().write_all(&piped);
        let output = process.wait_with_output().unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };
    let (code, output) = restore(&[]);
    assert!(code == Some(64) && output.contains("--revision"), "{code:?}: {output}");
    assert_eq!(restore(&["--revision", "1000000"]).0, Some(0));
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
    assert!(output.code == 65 && output.err.contains("damaged at byte "), "{} {}", output.code, output.err);
    fs::write(&damaged, &bytes[..middle]).unwrap();
    refuse(&damaged, &["--replace"], 65, "damaged at byte ");

    let later = directory.path().join("later");
    fs::copy(&file, &later).unwrap();
    let tomorrow = SystemTime::now() + Duration::from_secs(86_400);
    fs::File::options().write(true).open(&later).unwrap().set_modified(tomorrow).unwrap();
    refuse(&later, &["--replace"], 10, "behind the time of the backup");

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
        code == 1 && output.contains("Each file snapshot-* in the damaged directory is also a backup"),
        "{code}: {output}"
    );
    let files = fs::read_dir(&server.data).unwrap().map(|entry| entry.unwrap().path());
    let is_snapshot = |file: &PathBuf| file.file_name().unwrap().to_string_lossy().starts_with("snapshot-");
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
    let (mut old, file, session, token) = saved();
    old.kill();
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    assert_eq!(restore(&file, &data, &["--replace"]).code, 0);
    let peer = crate::common::free_address();
    let mut first = Server::start_in(directory, data, &["--name", "r", "--peer-listen", &peer, STABLE_LEADER]);
    let peer = crate::common::free_address();
    let output = ok(&first.address, &["member", "add", "s", "--peer", &peer, "-o", "json"]);
    let join = serde_json::from_str::<Value>(&output).unwrap()["join_token"].as_str().unwrap().to_owned();
    let second = Server::start(&["--name", "s", "--peer-listen", &peer, "--join", &join, STABLE_LEADER]);
    wait_for("a second voter", || {
        // Wait until the second member is listed as a voter; the first is listed as the leader.
        ok(&second.address, &["member", "list"]).contains(" voter ")
    });
    ok(&second.address, &["put", "b", "2"]);
    let newest = acquire(&second, "l", &session);
    assert!(newest > token);
    let names = ok(&second.address, &["member", "list"]);
    assert!(!names.contains("n0"), "no member of the old cluster is in the new one: {names}");

    let saved = second.directory.path().join("backup");
    let whole = save(&second, &saved);
    assert_eq!(whole["members"].as_array().unwrap().len(), 2, "{whole}");
    first.kill();
    let file = saved.to_str().unwrap();
    wait_for("the loss to be noticed", || tenure(&second.address, &["snapshot", "save", file]).code == 69);
    ok(&second.address, &["snapshot", "save", file, "--stale"]);
    let third = restored(&saved, &["--replace"]);
    assert_eq!(ok(&third.address, &["get", "b"]), "2");
    assert!(acquire(&third, "m", &session) > newest);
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
        let output =
            ok(&server.address, &["snapshot", "save", path, "--rotate", count, "--format", format, "-o", "json"]);
        let output: Value = serde_json::from_str(&output).unwrap();
        PathBuf::from(output["file"].as_str().unwrap())
    };
    let left = || -> BTreeSet<_> { fs::read_dir(path).unwrap().map(|file| file.unwrap().file_name()).collect() };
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
