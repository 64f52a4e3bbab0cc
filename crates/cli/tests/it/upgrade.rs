//! Real members with two releases, and old members that return after a restore.
//! `tests/faults/cluster` has the rolling upgrade under load.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use crate::common::{Server, json, ok, tenure, wait_for};
use crate::members::{Member, secret_in, stable_three};
use crate::supervise::{Process, tenure_at};

const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// Begins an idempotency record with the default retention, which the next release changes.
fn begin(server: &Server, key: &str) -> String {
    server
        .post("/v1/idempotency:begin", format!(r#"{{"key": "{key}", "attempt_ttl_ms": 600000}}"#))
        .body
}

fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    paths.map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

fn await_healthy(member: &Member) {
    wait_for("a healthy cluster", || tenure(member.address(), &["status", "--check"]).code == 0);
}

/// Restarts a member as this release, or as a kind of next release.
fn restart(member: &mut Member, next: Option<&'static str>, flags: &[&str]) {
    if member.server.is_running() {
        member.server.stop();
    }
    member.server.next_release = next;
    member.spawn_again(flags);
}

#[test]
fn a_release_that_replays_differently_changes_nothing() {
    let mut server = Server::start(&[]);
    assert!(begin(&server, "pay").contains("granted"));
    // Even the last write before a crash is checked.
    server.kill();
    let before = files(&server.data);
    server.next_release = Some("ungated-rule");
    server.spawn_again(&[]);
    let (code, log) = server.await_exit();
    assert!(code == 1 && log.contains("replays the log differently"), "{code}: {log}");
    assert!(log.contains(&format!("start this member with release {RELEASE} (build ")), "{log}");
    assert!(files(&server.data) == before, "files have changed");
    for next in [None, Some("gated"), None] {
        server.next_release = next;
        server.start_again(&[]);
        assert!(begin(&server, "pay").contains("in_flight"));
        server.stop();
    }
}

/// Without it, each start would hash the whole program.
#[test]
#[cfg(target_os = "linux")]
fn the_program_has_a_build_id() {
    let mut head = [0; 4_096];
    let mut program = std::fs::File::open(env!("CARGO_BIN_EXE_tenure")).unwrap();
    std::io::Read::read_exact(&mut program, &mut head).unwrap();
    assert!(head.windows(8).any(|note| note == b"\x03\0\0\0GNU\0"));
}

#[test]
fn a_member_that_another_release_outvotes_goes_back_with_its_directory() {
    let (mut members, list) = stable_three(&[]);
    let flags = ["--cluster", &list];
    restart(&mut members[2], Some("ungated-rule"), &flags);
    members[2].server.await_ready();
    await_healthy(&members[0]);
    assert!(begin(&members[0].server, "pay").contains("granted"));
    let advice = format!("start it with release {RELEASE} (build ");
    assert!(members[2].server.await_exit().1.contains(&advice));
    // A supervisor restarts it, but it must not serve its own state again.
    restart(&mut members[2], Some("ungated-rule"), &flags);
    assert!(members[2].server.await_exit().1.contains("replays the log differently"));
    restart(&mut members[2], None, &flags);
    await_healthy(&members[0]);
    assert!(begin(&members[2].server, "pay").contains("in_flight"));
}

#[test]
#[ignore = "needs time"]
fn only_the_release_of_the_majority_may_rejoin() {
    let directory = tempfile::tempdir().unwrap();
    let secret = secret_in(directory.path());
    let (mut members, list) = stable_three(&["--cluster-secret-file", &secret]);
    let flags = ["--cluster", &list, "--cluster-secret-file", &secret];
    restart(&mut members[1], Some("ungated-rule"), &flags);
    members[1].server.await_ready();
    await_healthy(&members[0]);
    // Without the third member, no majority outvotes the faulty release.
    members[2].server.stop();
    assert!(begin(&members[1].server, "pay").contains("granted"));
    members[1].server.await_log("tenure member keep");
    members[1].server.stop();
    restart(&mut members[2], None, &flags);
    members[2].server.await_ready();
    restart(&mut members[1], None, &flags);
    members[1].server.await_log("the old files are in");
    await_healthy(&members[0]);
    assert!(begin(&members[1].server, "pay").contains("in_flight"));

    assert!(begin(&members[2].server, "next").contains("granted"));
    restart(&mut members[2], Some("ungated-rule"), &flags);
    let (_, log) = members[2].server.await_exit();
    assert!(
        log.contains("no majority of the others runs") && !log.contains("the old files are in"),
        "{log}"
    );
}

#[test]
#[ignore = "needs time"]
fn every_member_can_go_back_until_the_operator_finishes() {
    let (mut members, list) = stable_three(&[]);
    let (flags, first) = (["--cluster", &list], members[0].address().to_owned());
    let finish = || tenure(&first, &["upgrade", "finish"]);
    let await_status =
        |text: &str| wait_for(text, || tenure(&first, &["status", "--check"]).out.contains(text));
    let mut switch = |n: usize, next| {
        restart(&mut members[n], next, &flags);
        members[n].server.await_ready();
        let release = format!("{RELEASE}{}", if next.is_some() { "+next" } else { "" });
        let is_listed =
            |it: &serde_json::Value| it["name"] == format!("n{n}") && it["version"] == release;
        wait_for("its release", || {
            json(&first, &["member", "list"])["members"].as_array().unwrap().iter().any(is_listed)
        });
        await_healthy(&members[0]);
    };
    assert!(finish().out.starts_with("nothing to finish"));
    switch(0, Some("gated"));
    await_status("upgrade: in progress; every member can still go back");
    let refused = finish();
    assert!(
        refused.code != 0 && refused.err.contains("run an older release: upgrade n"),
        "{refused:?}"
    );
    [(1, Some("gated")), (2, Some("gated")), (2, None), (2, Some("gated"))]
        .into_iter()
        .for_each(|(n, next)| switch(n, next));
    await_status("can still go back to the previous release. `tenure upgrade finish`");
    members[2].server.stop();
    await_status("n2 is down");
    assert!(finish().err.contains("start or remove n2"));
    restart(&mut members[2], Some("gated"), &flags);
    await_healthy(&members[0]);
    // At least one of these two is a follower.
    assert_eq!(
        ok(members[1].address(), &["upgrade", "finish"]),
        "the upgrade is finished: cluster version 3 became 4\n"
    );
    assert!(ok(members[2].address(), &["upgrade", "finish"]).starts_with("nothing to finish"));
    assert!(!ok(members[2].address(), &["status"]).contains("upgrade"));
    restart(&mut members[2], None, &flags);
    assert!(members[2].server.await_exit().1.contains("newer release"));
}

#[test]
#[ignore = "needs time"]
fn a_restore_retires_the_old_members_and_can_be_undone() {
    let directory = tempfile::tempdir().unwrap();
    let (secret, backup) = (secret_in(directory.path()), directory.path().join("backup"));
    let (mut members, list) = stable_three(&["--cluster-secret-file", &secret]);
    let flags = ["--cluster", &list, "--cluster-secret-file", &secret];
    ok(members[0].address(), &["snapshot", "save", backup.to_str().unwrap()]);
    ok(members[0].address(), &["put", "late", "kept"]);
    for fate in ["--clone", "--replace"] {
        let new = &mut members[0];
        new.server.kill();
        fs::remove_dir_all(&new.server.data).unwrap();
        let data = new.server.data.to_str().unwrap();
        ok(
            new.address(),
            &["restore", backup.to_str().unwrap(), "--data-dir", data, "--name", "n0", fate],
        );
        new.spawn_again(&flags[2..]);
        if fate == "--clone" {
            members[1].server.await_log("runs as a cluster of its own");
            wait_for("a write", || tenure(members[1].address(), &["put", "k", "old"]).code == 0);
        }
    }
    // A copy that waits may be a mistaken repair, so the old cluster continues.
    members[1].server.await_log("`n0` was restored, but `n1` has run");
    ok(members[1].address(), &["put", "k", "old"]);
    ok(members[0].address(), &["member", "expect", "1", "--accept-loss"]);
    for old in &mut members[1..] {
        assert!(old.server.await_exit().1.contains("this member is retired"));
    }
    members[0].server.await_ready();
    ok(members[0].address(), &["put", "k", "new"]);
    members[0].server.stop();
    for old in &mut members[1..] {
        old.spawn_again(&flags);
        let (code, log) = old.server.await_exit();
        assert!(code == 64 && log.contains("delete the file `retired`"), "{code}: {log}");
        fs::remove_file(old.server.data.join("retired")).unwrap();
        old.spawn_again(&flags);
    }
    members[1].server.await_ready();
    assert_eq!(ok(members[1].address(), &["get", "late"]), "kept");
}

#[test]
fn an_upgrade_cannot_finish_beside_a_backup_process_of_an_older_release() {
    let (mut members, list) = stable_three(&[]);
    for member in &mut members {
        restart(member, Some("gated"), &["--cluster", &list]);
        member.server.await_ready();
    }
    let first = members[0].address();
    wait_for("the new release", || tenure(first, &["status"]).out.contains("upgrade finish"));
    let location = tempfile::tempdir().unwrap();
    let mut command = tenure_at(members[2].address());
    let backup = Process::start(command.args(["backup", "run"]).arg(location.path()));

    // Its first streams only look for a member, and the one after its base stays open.
    wait_for("a base", || {
        tenure(first, &["backup", "verify", location.path().to_str().unwrap()]).code == 0
    });
    wait_for("the status", || {
        tenure(first, &["status"]).out.contains("a backup process still runs")
    });
    let refused = tenure(first, &["upgrade", "finish"]);
    assert!(refused.code != 0 && refused.err.contains("connected to n2"), "{refused:?}");

    drop(backup);
    wait_for("its end", || tenure(first, &["upgrade", "finish"]).out.contains("is finished"));
}
