//! Many jobs in one command: `queue put --lines`, and the list of the jobs of all queues.

use std::fmt::Write as _;

use crate::common::{CommandOutput, Server, json, ok, tenure_with_input};

fn put(server: &Server, flags: &[&str], lines: &str) -> CommandOutput {
    tenure_with_input(
        &server.address,
        &[&["queue", "put", "mail", "--lines"], flags].concat(),
        lines,
    )
}

fn numbered_lines(count: usize) -> String {
    (1..=count).fold(String::new(), |mut lines, number| {
        writeln!(lines, "to {number}").unwrap();
        lines
    })
}

fn column(server: &Server, command: &[&str], field: &str) -> Vec<String> {
    let listed = json(&server.address, command);
    let jobs = listed["jobs"].as_array().unwrap();
    jobs.iter().map(|job| job[field].as_str().unwrap().to_owned()).collect()
}

#[test]
fn a_repeat_with_a_key_adds_no_job_twice() {
    let server = Server::start(&[]);
    let lines = numbered_lines(250);

    let first = put(&server, &["--key", "news"], &lines);
    let repeat = put(&server, &["--key", "news"], &lines);

    assert_eq!((first.code, repeat.code, first.out.lines().count()), (0, 0, 250));
    assert_eq!(repeat.out, first.out.replace('\n', " duplicate\n"));

    let changed = put(&server, &["--key", "news"], "to someone else\n");
    assert_eq!((changed.code, changed.out.as_str()), (15, "not-enqueued\n"));
    assert_eq!(json(&server.address, &["queue", "list"])["queues"][0]["ready"], "250");
}

#[test]
fn a_file_from_any_editor_gives_the_same_jobs() {
    let server = Server::start(&[]);

    let done = put(&server, &[], "\u{feff}ada\r\n\r\nada\rbob \n  \n");

    assert_eq!(done.code, 0, "{}", done.err);
    let receive = ["call", "queues:receive", r#"{"queues": ["mail"], "max": 10}"#];
    assert_eq!(column(&server, &receive, "payload"), ["ada", "ada", "bob "]);
}

#[test]
fn a_refusal_says_what_has_become_of_each_line() {
    let server = Server::start(&[]);
    let limit = r#"{"queue": "mail", "settings": {"jobs_max": 150}}"#;
    ok(&server.address, &["call", "queues:configure", limit]);

    let done = put(&server, &["--key", "news"], &numbered_lines(250));

    let outcomes: Vec<_> = done.out.lines().map(|line| line == "not-enqueued").collect();
    assert_eq!(outcomes, [&[false; 100][..], &[true; 150]].concat());
    assert!(done.code != 0 && done.err.contains("repeat the command"), "{}", done.err);
}

#[test]
fn a_line_that_is_too_long_adds_no_job() {
    let server = Server::start(&[]);

    let done = put(&server, &[], &(numbered_lines(150) + &"x".repeat(300 << 10)));

    assert!(done.code != 0 && done.err.contains("job 151"), "{}", done.err);
    assert_eq!(json(&server.address, &["queue", "list"])["queues"], serde_json::json!([]));
}

#[test]
fn the_jobs_of_all_queues_are_listed_across_pages() {
    let server = Server::start(&[]);
    ok(&server.address, &["queue", "put", "first", "a"]);
    put(&server, &[], &numbered_lines(1_200));
    ok(&server.address, &["queue", "put", "other", "b"]);

    let queues = column(&server, &["queue", "jobs", "--limit", "5000"], "queue");

    assert_eq!(queues, [&["first"][..], &["mail"; 1_200], &["other"]].concat());
}
