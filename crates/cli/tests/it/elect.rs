//! `tenure elect` against a real server.

use crate::common::{Server, TENURE, json, ok, tenure, wait_for};
use crate::supervise::{Process, tenure_at};
use rustix::process::Signal;
use serde_json::Value;

fn elect(server: &Server, args: &[&str]) -> Process {
    Process::start(tenure_at(&server.address).arg("elect").args(args))
}

/// The value that the leader of the election `e` has published.
fn value(server: &Server) -> Value {
    json(&server.address, &["elect", "e"])["lock"]["holders"][0]["value"].clone()
}

#[test]
fn a_command_runs_while_elected() {
    let server = Server::start(&[]);
    let at = &server.address;
    // The leader's writes are fenced as under any lock.
    let script =
        "echo $TENURE_LOCK; tenure put k v --require-lock $TENURE_LOCK:$TENURE_TOKEN; exit 7";
    let script = script.replace("tenure", TENURE);
    let done = tenure(at, &["elect", "e", "--value", "one", "--", "sh", "-c", &script]);
    assert_eq!((done.code, done.out.starts_with("e\n")), (7, true), "{}{}", done.out, done.err);
    assert_eq!(ok(at, &["get", "k"]), "v");
    assert!(ok(at, &["elect", "e"]).contains("free"), "it was released");

    let mut first = elect(&server, &["e", "--value", "one", "--ttl", "1h", "--", "sleep", "600"]);
    wait_for("the first to lead", || value(&server) == "one");
    let busy = tenure(at, &["elect", "e", "-n", "--", "true"]);
    assert_eq!(busy.code, 1, "{}", busy.err);
    let mut second = elect(&server, &["e", "--value", "two", "--priority", "3", "--", "true"]);
    wait_for("a waiter", || json(at, &["elect", "e"])["lock"]["waiter_count"] == "1");
    let printed = ok(at, &["elect", "e"]);
    assert!(printed.starts_with("election `e` has a leader and 1 standby"), "{printed}");
    assert!(printed.contains("should yield") && printed.contains("value: one"), "{printed}");
    first.signal(Signal::TERM);
    assert_eq!(first.wait(), Some(143), "the command's signal");
    assert_eq!(second.wait(), Some(0), "the next was elected");
}

#[test]
fn a_name_may_be_longer_than_that_of_a_session() {
    let server = Server::start(&[]);
    ok(&server.address, &["elect", &"ä".repeat(500), "--", "true"]);
}

#[test]
fn a_waiting_candidate_outlasts_an_outage_that_ends_the_leader() {
    let mut server = Server::start(&[]);
    let mut first = elect(&server, &["e", "--value", "one", "--ttl", "5s", "--", "sleep", "600"]);
    wait_for("the first to lead", || value(&server) == "one");
    let second = elect(&server, &["e", "--value", "two", "--ttl", "5s", "--", "sleep", "600"]);
    wait_for("a waiter", || json(&server.address, &["elect", "e"])["lock"]["waiter_count"] == "1");

    server.kill();
    assert_ne!(first.wait(), Some(0));
    second.await_stderr("the wait for lock `e` begins again");
    let locking = ["lock", "other", "--wait", "forever", "--", "true"];
    let mut late = Process::start(tenure_at(&server.address).args(locking));
    wait_for("a report of the outage", || !late.stderr().is_empty());
    server.start_again(&[]);

    wait_for("the second to lead", || value(&server) == "two");
    assert_eq!(late.wait(), Some(0));
}

#[test]
fn a_leader_that_should_yield_is_asked_to_stop() {
    let server = Server::start(&[]);
    // The leader learns of the waiter with its next renewal, after a third of the TTL.
    let words = ["e", "--value", "one", "--yield", "--ttl", "9s", "--", "sleep", "600"];
    let mut first = elect(&server, &words);
    wait_for("the first to lead", || value(&server) == "one");
    let second = tenure(&server.address, &["elect", "e", "--priority", "1", "--", "true"]);
    assert_eq!(second.code, 0, "{}", second.err);
    assert_eq!(first.wait(), Some(143));
}

#[test]
fn watchers_see_each_leader_and_each_value() {
    let server = Server::start(&[]);
    let watcher = elect(&server, &["e", "--watch"]);
    let mut lines = (0..).map(|number| {
        wait_for("a line", || watcher.stdout().matches('\n').count() > number);
        watcher.stdout().lines().nth(number).unwrap().to_owned()
    });
    assert!(lines.next().unwrap().starts_with("SYNCED"));
    let post = |path: &str, body: &str| {
        let response = server.post(path, body);
        (response.status, serde_json::from_str::<Value>(&response.body).unwrap())
    };
    let (_, session) = post("/v1/sessions:create", r#"{"ttl_ms":"3600000"}"#);
    let session = session["id"].as_str().unwrap();
    let (_, led) =
        post("/v1/locks:acquire", &format!(r#"{{"name":"e","session":"{session}","value":"a"}}"#));
    let token = led["token"].as_str().unwrap();
    let publish = format!(r#"{{"name":"e","session":"{session}","token":"{token}","value":"b"}}"#);
    assert_eq!(post("/v1/locks:publish", &publish).0, 200);
    for value in ["a", "b"] {
        let line = lines.next().unwrap();
        assert!(line.contains(&format!("token=\"{token}\" value=\"{value}\"")), "{line}");
    }
    // Ending the session ends the leadership.
    assert_eq!(post("/v1/sessions:end", &format!(r#"{{"id":"{session}"}}"#)).0, 200);
    assert!(lines.next().unwrap().starts_with("DELETE"));
    let (status, fenced) = post("/v1/locks:publish", &publish);
    assert_eq!((status, fenced["code"].as_str()), (412, Some("FENCED")), "{fenced}");
}
