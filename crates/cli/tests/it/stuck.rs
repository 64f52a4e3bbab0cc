//! A log entry that cannot be applied crashes every member, and each start is refused with a clear
//! error. `tenure log skip` leaves it out, and nothing else is lost.
//!
//! To create such an entry, a build with assertions panics on the bytes in the file `.poison` in
//! its data directory. Releases do not do that.

use std::path::Path;

use crate::common::{STABLE_LEADER, Server, free_address, http, ok, tenure, wait_for};

const POISON: &str = "poisoned-value";

fn poison(data: &Path) {
    std::fs::write(data.join(".poison"), POISON).unwrap();
}

/// Sends the write once. The command line would keep retrying it after the member has crashed.
fn put_poison(server: &Server) {
    let body = format!(r#"{{"key":"bad","value":"{POISON}"}}"#);
    let response = http(&server.address, "POST", "/v1/kv:put", "", body.as_bytes());
    assert!(!response.is_ok_and(|response| response.status == 200));
}

fn log(data: &Path, args: &[&str]) -> crate::common::CommandOutput {
    tenure("127.0.0.1:1", &[&["log"], args, &["--data-dir", data.to_str().unwrap()]].concat())
}

/// Extracts the index of the failing log entry from a member's startup error.
fn named(refusal: &str) -> String {
    let (_, rest) = refusal.rsplit_once("tenure log skip ").unwrap_or_else(|| panic!("{refusal}"));
    rest.split(' ').next().unwrap().to_owned()
}

#[test]
fn an_entry_that_ends_the_member_is_left_out() {
    let mut server = Server::start(&[]);
    ok(&server.address, &["put", "before", "1"]);
    server.stop();
    poison(&server.data);
    server.start_again(&[]);
    put_poison(&server);
    assert_ne!(server.await_exit().0, 0);

    server.spawn_again(&[]);
    let (code, text) = server.await_exit();
    let index = named(&text);
    let refusal = text.lines().find(|line| line.contains("cannot be applied")).unwrap();
    assert!(code == 1 && refusal.contains("a test has poisoned entry"), "{text}");
    // With the same binary and the same amount of memory, retrying the entry fails again.
    let again = log(&server.data, &["retry"]);
    assert!(again.code == 0 && again.out.contains(&index), "{again:?}");
    server.spawn_again(&[]);
    server.await_exit();

    let output = log(&server.data, &["show", &index]);
    assert!(output.code == 0 && output.out.contains(POISON), "{output:?}");
    let beyond = (index.parse::<u64>().unwrap() + 1_000).to_string();
    assert_eq!(log(&server.data, &["skip", &beyond]).code, 19, "the log ends before this entry");
    assert_eq!(log(&server.data, &["skip", "1"]).code, 10, "this entry has not failed");
    let skipped = log(&server.data, &["skip", &index]);
    assert!(
        skipped.code == 0 && skipped.out.contains("is left out from the next start on"),
        "{skipped:?}"
    );

    for life in ["2", "3"] {
        server.start_again(&[]);
        assert_eq!(ok(&server.address, &["get", "before"]), "1");
        assert_eq!(tenure(&server.address, &["get", "bad"]).code, 19);
        ok(&server.address, &["put", "after", life]);
        assert_eq!(ok(&server.address, &["get", "after"]), life);
        server.kill();
    }
}

#[test]
#[ignore = "needs time"]
fn all_members_leave_out_the_same() {
    let named_at: Vec<(String, String)> =
        (0..3).map(|n| (format!("n{n}"), free_address())).collect();
    let cluster: Vec<String> =
        named_at.iter().map(|(name, peer)| format!("{name}={peer}")).collect();
    let cluster = cluster.join(",");
    let flags = |n: usize| {
        [
            "--name",
            &named_at[n].0,
            "--peer-listen",
            &named_at[n].1,
            "--cluster",
            &cluster,
            STABLE_LEADER,
        ]
    };
    let mut servers: Vec<Server> = (0..3).map(|n| Server::spawn(&flags(n))).collect();
    servers.iter_mut().for_each(Server::await_ready);
    ok(&servers[0].address, &["put", "before", "1"]);
    for server in &mut servers {
        server.kill();
        poison(&server.data);
    }
    (0..3).for_each(|n| servers[n].spawn_again(&flags(n)));
    servers.iter_mut().for_each(Server::await_ready);
    put_poison(&servers[0]);
    // The last member may lose the majority before it applies the entry.
    wait_for("the end of a majority", || {
        servers.iter_mut().map(Server::is_running).filter(|runs| !runs).count() >= 2
    });
    let dead = (0..3).find(|n| !servers[*n].is_running()).unwrap();
    servers[dead].spawn_again(&flags(dead));
    let index = named(&servers[dead].await_exit().1);
    servers.iter_mut().for_each(Server::kill);

    let skipped = log(&servers[dead].data, &["skip", &index]);
    let term = skipped.out.split("--term ").nth(1).and_then(|rest| rest.split(' ').next());
    let term = term.unwrap_or_else(|| panic!("{skipped:?}")).to_owned();
    for n in (0..3).filter(|n| *n != dead) {
        let skipped = log(&servers[n].data, &["skip", &index, "--term", &term]);
        assert_eq!(skipped.code, 0, "{skipped:?}");
    }
    (0..3).for_each(|n| servers[n].spawn_again(&flags(n)));
    servers.iter_mut().for_each(Server::await_ready);
    for (n, server) in servers.iter().enumerate() {
        assert_eq!(ok(&server.address, &["get", "before"]), "1");
        assert_eq!(tenure(&server.address, &["get", "bad"]).code, 19);
        ok(&server.address, &["put", &format!("after{n}"), "1"]);
    }
}
