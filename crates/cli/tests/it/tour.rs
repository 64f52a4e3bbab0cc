//! `tenure tour` on the command line. `crates/tour` tests that each demo scenario shows the failure
//! that it is about.

use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::Value;

use crate::common::{Server, TENURE, http, tenure, tenure_with_input, wait_for};

/// A fake production cluster that the tour must not contact. Returns its address and connection
/// count.
fn production() -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, count) =
        (listener.local_addr().unwrap().to_string(), Arc::new(AtomicUsize::new(0)));
    let counter = count.clone();
    std::thread::spawn(move || {
        for _ in listener.incoming() {
            counter.fetch_add(1, Ordering::SeqCst);
        }
    });
    (address, count)
}

fn fits_a_terminal(text: &str) -> bool {
    text.lines().all(|line| line.chars().count() <= 80)
}

#[test]
fn a_story_touches_no_other_cluster_and_its_commands_name_their_own() {
    let (address, connections) = production();
    let output = tenure(&address, &["tour", "lost-reply"]);
    assert_eq!(output.code, 0, "{}", output.err);
    for expected in [
        "WITHOUT AN IDEMPOTENCY KEY",
        "WITH AN IDEMPOTENCY KEY",
        "✗ Ada bought once and paid twice.",
        "tenure --endpoints 127.0.0.1:2379 once order-42",
        "Next: tenure tour who-makes-the-key",
    ] {
        assert!(output.out.contains(expected), "{expected}: {}", output.out);
    }
    assert!(fits_a_terminal(&output.out), "{}", output.out);
    assert_eq!(connections.load(Ordering::SeqCst), 0);
}

#[test]
fn a_story_keeps_a_member_for_its_commands_on_request() {
    let output = tenure_with_input("127.0.0.1:1", &["tour", "lost-reply", "--keep"], "\n");

    assert_eq!(output.code, 0, "{}", output.err);
    assert!(output.out.contains("until you press Enter"), "{}", output.out);
    assert!(!output.out.contains("127.0.0.1:2379"), "{}", output.out);
}

#[test]
fn stories_are_listed_and_a_wrong_name_is_refused() {
    let output = tenure("127.0.0.1:1", &["tour"]);
    assert!(output.out.contains("paused-worker") && output.code == 0, "{}", output.out);
    assert!(fits_a_terminal(&output.out), "{}", output.out);
    let output = tenure("127.0.0.1:1", &["tour", "nothing"]);
    assert!(output.code == 64 && output.err.contains("unknown story `nothing`"), "{}", output.err);
}

#[test]
fn a_run_is_written_as_json_and_as_a_page_that_needs_no_script() {
    let directory = tempfile::tempdir().unwrap();
    let page = directory.path().join("page.html");
    let output =
        tenure("127.0.0.1:1", &["tour", "lost-reply", "--json", "--html", page.to_str().unwrap()]);
    let story: Value = serde_json::from_str(&output.out).unwrap();
    assert_eq!(story.pointer("/0/acts/0/damage"), Some(&1.into()));
    assert_eq!(story.pointer("/0/acts/1/damage"), Some(&0.into()));
    let html = std::fs::read_to_string(page).unwrap();
    assert!(html.contains("<svg") && html.contains("charges 30 €"));
    assert!(!html.contains("<script") && !html.contains("src=") && !html.contains("<link"));
}

#[test]
fn the_quiz_lets_people_predict_and_then_runs_the_experiment() {
    let said = tenure_with_input("127.0.0.1:1", &["tour", "--quiz"], "many\n1\n");
    assert_eq!(said.code, 0, "{}", said.err);
    for expected in
        ["Type a number", "✗ It is 4.", "Ada bought once and paid twice.", "0 of 1 were right"]
    {
        assert!(said.out.contains(expected), "{expected}: {}", said.out);
    }
    assert!(fits_a_terminal(&said.out), "{}", said.out);
}

/// Checks which requests may start a demo scenario under the URL path `root`, and runs one
/// scenario.
fn runs_stories_for_its_own_page(address: &str, root: &str) {
    let ask = |method, path, headers| {
        http(address, method, &format!("{root}{path}"), headers, b"").unwrap()
    };
    assert!(ask("GET", "", "").body.contains("./tour.js"));
    assert!(ask("GET", "stories.json", "").body.contains("Idempotency keys"));
    assert_eq!(ask("GET", "check-first", "").status, 405);
    assert_eq!(ask("POST", "--all", "").status, 404);
    for foreign in [
        "Sec-Fetch-Site: cross-site\r\n",
        "Host: evil.example\r\nSec-Fetch-Site: same-origin\r\n",
        "Origin: http://127.0.0.1:1\r\n",
    ] {
        assert_eq!(ask("POST", "check-first", foreign).status, 403, "{foreign}");
    }
    let events = ask("POST", "check-first", "").body;
    assert!(
        events.contains("<svg") && events.contains(r#"{"ended":{"skipped":null}}"#),
        "{events}"
    );
}

#[test]
fn the_tour_serves_its_page() {
    let mut tour = Command::new(TENURE);
    let mut tour = tour
        .args(["tour", "--serve"])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(tour.stdout.take().unwrap()).read_line(&mut line).unwrap();
    let address = line.split("http://").nth(1).unwrap().trim().trim_end_matches('/');
    let checked = std::panic::catch_unwind(|| runs_stories_for_its_own_page(address, "/"));
    tour.kill().unwrap();
    tour.wait().unwrap();
    checked.unwrap();
}

#[test]
fn a_member_runs_stories_in_isolation_and_only_for_local_browsers() {
    let server = Server::start(&["--bcrypt-cost", "4"]);
    runs_stories_for_its_own_page(&server.address, "/tour/");
    assert_eq!(server.get("/v1/kv/paid/order-42").status, 404, "the story writes this key");
    assert_eq!(server.get("/tour").status, 307);

    let is_refused = |headers| {
        let response = http(&server.address, "POST", "/tour/check-first", headers, b"").unwrap();
        response.status == 403 && response.body.contains("`tenure tour --serve`")
    };
    assert!(is_refused("X-Forwarded-For: 10.0.0.1\r\n"));
    assert!(is_refused("Origin: https://tenure.example.com\r\nSec-Fetch-Site: same-origin\r\n"));
    assert_eq!(
        server.post("/v1/users:add", r#"{"name":"root","password":"pw","roles":["root"]}"#).status,
        200
    );
    assert_eq!(server.post("/v1/access:enable", "{}").status, 200);
    wait_for("a refusal", || is_refused(""));
    assert_eq!(server.get("/tour/").status, 200);
}

#[test]
fn a_story_cleans_up_when_its_parent_is_gone() {
    let directory = tempfile::tempdir().unwrap();
    let mut story = Command::new(TENURE);
    story.args(["tour", "dead-holder", "--events"]).env("TMPDIR", directory.path());
    let mut story = story.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut events = BufReader::new(story.stdout.take().unwrap()).lines();
    assert!(events.any(|event| event.unwrap().contains("<svg")));
    drop((events, story.stdin.take()));
    assert!(story.wait().unwrap().success());
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0);
}
