//! Real members, and a bit that flips in the memory of their leader.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;

use crate::common::{Server, free_address, json, metric, ok, tenure, wait_for};
use crate::members::{Member, secret_in, wait_for_roles};

const PRICE: &str = "one-hundred-and-five";

/// Flips one bit of [`PRICE`] wherever the process has it.
fn flip_in_memory(server: &Server) {
    const PAGE: usize = 4_096;
    let memory =
        File::options().read(true).write(true).open(format!("/proc/{}/mem", server.id())).unwrap();
    let maps = fs::read_to_string(format!("/proc/{}/maps", server.id())).unwrap();
    let mut flipped = 0;
    for line in maps.lines().filter(|line| line.contains(" rw-p ") && !line.contains('/')) {
        let (start, end) = line.split(' ').next().unwrap().split_once('-').unwrap();
        let [start, end] = [start, end].map(|number| u64::from_str_radix(number, 16).unwrap());
        for page in (start..end).step_by(PAGE) {
            let mut bytes = [0; PAGE + PRICE.len() - 1];
            let Ok(length) = memory.read_at(&mut bytes, page) else { break };
            if !bytes.contains(&PRICE.as_bytes()[0]) {
                continue;
            }
            for (at, _) in (page..)
                .zip(bytes[..length].windows(PRICE.len()))
                .filter(|(_, it)| *it == PRICE.as_bytes())
            {
                flipped += memory.write_at(&[PRICE.as_bytes()[0] ^ 1], at).unwrap();
            }
        }
    }
    assert!(flipped > 0, "the value is not in the memory of the member");
}

/// Starts a cluster, stops `absent` followers, and makes the leader's state differ. Returns the
/// members: first the leader, and last the absent ones.
fn with_a_wrong_leader(size: usize, absent: usize, flags: &[&str]) -> Vec<Member> {
    let peers: Vec<_> = (0..size).map(|n| (format!("n{n}"), free_address())).collect();
    let cluster =
        peers.iter().map(|(name, peer)| format!("{name}={peer}")).collect::<Vec<_>>().join(",");
    let begin = |(name, peer): &(String, String)| {
        Member::begin(name, peer, &[&["--cluster", &cluster], flags].concat())
    };
    let mut members: Vec<_> = peers.iter().map(begin).collect();
    members.iter_mut().for_each(|Member { server, .. }| server.await_ready());
    // The metrics can be a second behind the election.
    let leads = |member: &Member| metric(member.address(), "etcd_server_is_leader") == 1.0;
    wait_for("the leader's metric", || members.iter().any(leads));
    members.sort_by_cached_key(|member| !leads(member));
    members[size - absent..].iter_mut().for_each(|Member { server, .. }| server.stop());
    let leader = &members[0].server;
    ok(&leader.address, &["put", "price", PRICE]);
    // A follower must have received the entry before the leader's copy of it changes.
    members[..size - absent].iter().for_each(|Member { server, .. }| {
        assert!(ok(&server.address, &["get", "price"]).contains(PRICE))
    });
    flip_in_memory(leader);
    // In base64: if `price` is the original value, set it to `new`.
    let txn = r#"{"compare": [{"key": "cHJpY2U=", "target": "VALUE", "value": "b25lLWh1bmRyZWQtYW5kLWZpdmU="}],
        "success": [{"request_put": {"key": "cHJpY2U=", "value": "bmV3"}}]}"#;
    members[1].server.post("/v3/kv/txn", txn);
    members
}

#[test]
#[ignore = "needs time"]
fn a_leader_whose_state_differs_stops_alone() {
    let mut members = with_a_wrong_leader(3, 0, &[]);
    let wrong = &mut members[0];
    let advice = format!("tenure member replace {} NEW-NAME", wrong.name);
    let (code, log) = wrong.server.await_exit();
    assert!(code != 0 && log.contains(&advice), "{code}: {log}");
    wrong.spawn_again(&[]);
    let (code, log) = wrong.server.await_exit();
    assert!(code != 0 && log.contains("this data directory is not used any more"), "{code}: {log}");
    for Member { server, .. } in &members[1..] {
        wait_for("a write", || tenure(&server.address, &["put", "after", "1"]).code == 0);
        assert!(ok(&server.address, &["get", "price"]).contains("new"));
        server.await_log(&advice);
        wait_for("the metric", || metric(&server.address, "tenure_diverged_members") > 0.0);
    }
    let status = tenure(&members[1].server.address, &["status"]);
    let marked: Vec<_> = status.out.lines().filter(|line| line.contains(" DIVERGED ")).collect();
    assert!(marked.len() == 1 && marked[0].starts_with(&members[0].name), "{status:?}");
    assert!(!status.err.contains("again, with the same flags"), "{status:?}");
}

#[test]
#[ignore = "needs time"]
fn with_the_secret_it_rejoins_in_the_same_process() {
    let directory = tempfile::tempdir().unwrap();
    let mut members =
        with_a_wrong_leader(3, 0, &["--cluster-secret-file", &secret_in(directory.path())]);
    members[0].server.await_log("the old files are in");
    members[0].server.await_ready();
    wait_for_roles(members[0].address(), "n0 voter, n1 voter, n2 voter");
    assert!(ok(members[0].address(), &["get", "price"]).contains("new"));
}

#[test]
#[ignore = "needs time"]
fn an_operator_chooses_a_state_if_none_has_a_majority() {
    let mut members = with_a_wrong_leader(2, 0, &[]);
    let (name, right) = (members[1].name.clone(), members[1].server.address.clone());
    for Member { server, .. } in &members {
        server.await_log(&format!("`tenure member keep {name}`"));
        wait_for("the metric", || metric(&server.address, "tenure_states_differ") > 0.0);
        let status = tenure(&server.address, &["status", "--check"]);
        assert!(status.code == 69 && status.out.contains("tenure member keep"), "{status:?}");
        let refused = server.post("/v1/kv:put", r#"{"key": "after", "value": "1"}"#);
        assert!(refused.body.contains("tenure member keep"), "{}", refused.body);
    }
    let kept = ok(&members[0].server.address, &["member", "keep", &name]);
    assert!(
        kept.contains(&format!("removed: {}", members[0].name)) && kept.contains(&right),
        "{kept}"
    );
    members[0].server.await_exit();
    wait_for("a write", || tenure(&right, &["put", "after", "1"]).code == 0);
    assert!(ok(&right, &["get", "price"]).contains("new"));
    assert_eq!(json(&right, &["member", "list"])["members"].as_array().unwrap().len(), 1);
    let again = tenure(&right, &["member", "keep", &name]);
    assert!(again.code != 0 && again.err.contains("nothing to choose"), "{again:?}");
}

/// The flipped bit is also in the leader's copy of the log entry, which the third member lacks.
#[test]
#[ignore = "needs time"]
fn a_returning_voter_breaks_the_tie() {
    let mut members = with_a_wrong_leader(3, 1, &[]);
    let right = members[1].server.address.clone();
    wait_for("the tie", || metric(&right, "tenure_states_differ") > 0.0);
    let status = tenure(&right, &["status"]);
    assert!(
        status.out.contains("start any voter") && !status.err.contains("member replace"),
        "{status:?}"
    );
    let directory = tempfile::tempdir().unwrap();
    let saved =
        tenure(&right, &["snapshot", "save", directory.path().join("backup").to_str().unwrap()]);
    assert!(saved.code == 0 && saved.err.contains("may be damaged"), "{saved:?}");
    members[2].spawn_again(&[]);
    members[2].server.await_ready();
    assert!(members[0].server.await_exit().1.contains("differs from that of the majority"));
    wait_for("a write", || tenure(&right, &["put", "after", "1"]).code == 0);
    assert!(ok(&members[2].server.address, &["get", "price"]).contains("new"));
}
