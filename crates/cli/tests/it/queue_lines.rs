//! Many jobs in one command: `queue put --lines`, and the list of the jobs of all queues.

use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::process::{Child, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::common::{
    CommandOutput, Server, json, ok, run, tenure_with_default_signals, tenure_with_input,
};
use crate::supervise::tenure_at;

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
    assert!(changed.err.contains("would add its earlier lines again"), "{}", changed.err);
    assert_eq!(json(&server.address, &["queue", "list"])["queues"][0]["ready"], "250");
}

#[test]
fn a_file_from_any_editor_gives_the_same_jobs() {
    let server = Server::start(&[]);

    let done = put(&server, &[], "\u{feff}ada\r\n\r\n\u{feff}ada\r\nbob \n  \n");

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

/// The key that a hint tells the user to add.
fn hinted_key(errors: &str) -> &str {
    let (_, rest) = errors.rsplit_once("--key").unwrap();
    rest.trim_start().split([':', '\n']).next().unwrap()
}

#[test]
fn following_the_hint_of_a_list_without_a_key_adds_each_missing_line_once() {
    let server = Server::start(&[]);
    ok(&server.address, &["queue", "configure", "mail", "--jobs-max", "150"]);
    let stopped = put(&server, &["-o", "json"], &numbered_lines(250));
    ok(&server.address, &["queue", "configure", "mail", "--jobs-max", "0"]);

    let repeat = put(&server, &["--key", hinted_key(&stopped.err)], &numbered_lines(250));

    let report: serde_json::Value = serde_json::from_str(&stopped.out).unwrap();
    assert_eq!(report["jobs"][249]["status"], "not-enqueued");
    assert_eq!((repeat.code, repeat.out.matches("duplicate").count()), (0, 100));
    assert_eq!(json(&server.address, &["queue", "list"])["queues"][0]["ready"], "250");
}

fn start_with_open_input(server: &Server) -> Child {
    let mut command = tenure_with_default_signals();
    command.args(["queue", "put", "mail", "--lines", "--endpoints", &server.address]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

fn terminate(child: &Child) {
    kill_process(Pid::from_child(child), Signal::TERM).unwrap();
}

#[test]
fn after_a_signal_every_added_job_has_been_reported() {
    let server = Server::start(&[]);
    let mut child = start_with_open_input(&server);
    child.stdin.take().unwrap().write_all(numbered_lines(100_000).as_bytes()).unwrap();

    // The command cannot finish while its output is not read.
    child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    terminate(&child);
    let output = child.wait_with_output().unwrap();

    let [out, err] = [output.stdout, output.stderr].map(|it| String::from_utf8(it).unwrap());
    let count = |word: &str| out.lines().filter(|line| *line == word).count();
    let (added, unknown) = (100_000 - count("not-enqueued") - count("unknown"), count("unknown"));
    let ready = &json(&server.address, &["queue", "list"])["queues"][0]["ready"];
    assert!((added..=added + unknown).contains(&ready.as_str().unwrap().parse().unwrap()));
    assert_eq!((output.status.code(), out.lines().count()), (Some(143), 100_000));
    assert!(err.contains(&format!("enqueued {added} of 100000")), "{err}");
}

#[test]
fn an_open_pipe_is_explained_and_is_no_success() {
    let server = Server::start(&[]);
    let mut child = start_with_open_input(&server);
    let mut input = child.stdin.take().unwrap();
    input.write_all(b"a\nb\n").unwrap();

    let mut errors = BufReader::new(child.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(errors.next().unwrap().contains("waiting for the end of standard input"));
    terminate(&child);

    assert_eq!(child.wait().unwrap().code(), Some(143));
    assert!(errors.next().unwrap().contains("no job was added"));
}

#[test]
fn a_closed_output_does_not_end_the_list() {
    let server = Server::start(&[]);
    let mut child = start_with_open_input(&server);

    drop(child.stdout.take());
    child.stdin.take().unwrap().write_all(numbered_lines(250).as_bytes()).unwrap();

    assert!(child.wait().unwrap().success());
    assert_eq!(json(&server.address, &["queue", "list"])["queues"][0]["ready"], "250");
}

#[test]
fn a_former_lock_holder_adds_no_list_without_a_key_of_its_own() {
    let server = Server::start(&[]);
    let fence = ok(&server.address, &["lock", "import", "printenv", "TENURE_FENCE"]);
    let mut command = tenure_at(&server.address);
    command.args(["queue", "put", "mail", "--lines"]).env("TENURE_FENCE", fence.trim());

    let output = run(&mut command, "a\nb\n");

    assert_eq!(String::from_utf8(output.stdout).unwrap(), "not-enqueued\nnot-enqueued\n");
    assert!(String::from_utf8(output.stderr).unwrap().contains("no longer held"));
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
