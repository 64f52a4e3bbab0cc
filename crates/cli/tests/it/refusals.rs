//! Command-line errors: they appear promptly, identify processes by name instead of by session id,
//! and suggest commands that work.

use std::process::{Child, Command, Stdio};

use crate::common::{CommandOutput, Server, TENURE, free_address, isolated, ok, tenure, wait_for};
use crate::members::stable_three;

/// Runs a command that would hang if it waited for its timeout.
fn in_time(endpoints: &str, args: &[&str]) -> CommandOutput {
    tenure(endpoints, &[&["--command-timeout", "1h"], args].concat())
}

/// A command that runs until this value is dropped.
struct Background {
    process: Child,
    errors: tempfile::NamedTempFile,
}

impl Background {
    fn start(endpoints: &str, args: &[&str]) -> Self {
        let errors = tempfile::NamedTempFile::new().unwrap();
        let mut command = Command::new(TENURE);
        isolated(&mut command).args(args).env("TENURE_ENDPOINTS", endpoints);
        let process =
            command.stdout(Stdio::null()).stderr(errors.reopen().unwrap()).spawn().unwrap();
        Self { process, errors }
    }

    fn errors(&self) -> String {
        std::fs::read_to_string(&self.errors).unwrap()
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn a_missing_server_is_reported_at_once() {
    let unused = format!("{},{}", free_address(), free_address());
    for args in [
        &["get", "k"][..],
        &["put", "k", "v"],
        &["kv", "list"],
        &["lock", "l", "true"],
        &["lock", "list"],
        &["elect", "e", "--wait", "1h", "true"],
        &["queue", "put", "q", "x"],
        &["call", "queues:receive", r#"{"queues":["q"]}"#],
        &["counter", "add", "c"],
        &["session", "list"],
        &["config", "list"],
        &["once", "a=1", "true"],
        &["status"],
        &["member", "list"],
    ] {
        let output = in_time(&unused, args);
        assert!(
            output.code == 69 && output.err.contains("tenure serve"),
            "{args:?}: {} {}",
            output.code,
            output.err
        );
        assert_eq!(output.err.lines().count(), 2, "an error and a hint: {}", output.err);
    }
}

#[test]
fn every_endpoint_is_tried_before_failing() {
    let server = Server::start(&[]);
    let endpoints = format!("{},{},{}", free_address(), free_address(), server.address);
    assert_eq!(in_time(&endpoints, &["put", "k", "v"]).code, 0);
    assert_eq!(in_time(&endpoints, &["kv", "list"]).code, 0);
}

#[test]
#[ignore = "needs time"]
fn a_missing_majority_is_reported_soon() {
    let mut members: Vec<Server> =
        stable_three(&[]).0.into_iter().map(|member| member.server).collect();
    let at = members[0].address.clone();
    ok(&at, &["put", "k", "v"]);
    members[1].kill();
    members[2].kill();
    for args in [&["put", "k", "w"][..], &["get", "k"], &["lock", "l", "true"], &["lock", "list"]] {
        let output = in_time(&at, args);
        assert!(
            output.code == 69 && output.err.contains("hint: "),
            "{args:?}: {} {}",
            output.code,
            output.err
        );
    }
}

#[test]
fn every_watcher_says_that_it_reaches_no_server() {
    let unused = free_address();
    let watchers = [
        &["watch", "k"][..],
        &["watch", "--kind", "lock"],
        &["elect", "e", "--watch"],
        &["config", "watch", "k"],
        &["service", "watch", "s"],
        &["queue", "work", "q", "true"],
    ];
    for (args, watcher) in watchers.map(|args| (args, Background::start(&unused, args))) {
        wait_for(&format!("a warning from {args:?}"), || {
            watcher.errors().contains("no server is accepting requests")
        });
    }
}

#[test]
fn a_watcher_waits_for_its_server_and_reports_it() {
    let mut server = Server::start(&[]);
    server.stop();
    let mut watcher = Background::start(&server.address, &["watch", "k", "--limit", "1"]);
    wait_for("the warning about the outage", || {
        watcher.errors().contains("no server is accepting requests")
    });
    server.start_again(&[]);
    wait_for("the line about its end", || {
        watcher.errors().contains("a server is accepting requests again")
    });
    wait_for("the change", || {
        ok(&server.address, &["put", "k", "v"]);
        watcher.process.try_wait().unwrap().is_some()
    });
    assert_eq!(watcher.errors().lines().count(), 2, "one line each: {}", watcher.errors());
}

#[test]
fn a_wait_names_the_holder() {
    let server = Server::start(&[]);
    let at = &server.address;
    let kinds = [["lock", "l"], ["elect", "e"]];
    let holders = kinds
        .map(|[kind, name]| Background::start(at, &[kind, name, "--ttl", "10m", "sleep", "600"]));
    let is_held = || {
        ok(at, &["lock", "list"]).contains("`sleep`") && ok(at, &["elect", "e"]).contains("`sleep`")
    };
    wait_for("both to be held", is_held);
    for ([kind, name], holder) in kinds.into_iter().zip(&holders) {
        let holder = format!("`sleep` (process {} on ", holder.process.id());
        // On a busy machine, a short wait may end before "waiting for" is printed, so that line is
        // optional.
        let output = tenure(at, &[kind, name, "--wait", "2s", "true"]);
        assert_eq!((output.code, output.out.as_str()), (1, ""), "{}", output.err);
        let lines = output.err.lines().skip(usize::from(output.err.starts_with("waiting for ")));
        let lines: Vec<&str> = lines.collect();
        assert!(lines[0].starts_with("error: ") && lines[0].contains(&holder), "{}", output.err);
        assert_eq!(lines.len(), 2, "one line while it waits, an error and a hint: {}", output.err);

        let waiter = Background::start(at, &[kind, name, "--wait", "1h", "true"]);
        wait_for("the line of the waiter", || waiter.errors().ends_with('\n'));
        let line = waiter.errors();
        assert!(
            line.starts_with("waiting for ")
                && line.contains(&holder)
                && line.contains("position 1 of 1"),
            "{line}"
        );
    }
    // The server's error only has a session id, which the CLI replaces with the name of the holding
    // process.
    let stale = tenure(at, &["--command-timeout", "1h", "put", "k", "v", "--require-lock", "l:1"]);
    assert!(stale.code == 12 && stale.err.contains("`sleep` (process "), "{}", stale.err);
}

/// Extracts the suggested commands from an error's hint.
fn commands(hint: &str) -> Vec<Vec<String>> {
    let quoted =
        hint.split('`').skip(1).step_by(2).filter_map(|command| command.strip_prefix("tenure "));
    quoted
        .map(|command| command.split(' ').map(|word| word.trim_matches('\'').to_owned()).collect())
        .collect()
}

#[test]
fn commands_in_hints_run_as_printed() {
    let server = Server::start(&[]);
    let at = &server.address;
    assert_eq!(server.post("/v1/locks:acquire", r#"{"name":"l/1","ttl_ms":600000}"#).status, 200);
    let instance = r#"{"service":"web","instance":"a","address":"h","check":{"ttl_ms":600000}}"#;
    assert_eq!(server.post("/v1/services:register", instance).status, 200);
    ok(at, &["pool", "create", "full", "1"]);
    ok(at, &["reserve", "full", "1", "--ttl", "10m"]);
    ok(at, &["config", "put", "app", "one"]);
    let mut tried = 0;
    for args in [
        &["lock", "l/1", "-n", "true"][..],
        &["elect", "l/1", "-n", "true"],
        &["lock", "l/1"],
        &["lock", "release", "l/1", "--token", "1", "--reason", "x"],
        &["put", "k", "v", "--require-lock", "l/1:1"],
        &["get", "k", "--revision", "99"],
        &["reserve", "full", "1"],
        &["reserve", "none", "1"],
        &["session", "delete", "7"],
        &["config", "put", "app", "two", "--if-absent"],
        &["service", "run", "web", "--instance", "a", "--port", "1", "--replace", "1", "true"],
        &["member", "remove", "n7"],
    ] {
        let output = tenure(at, args);
        assert!(output.code != 0 && output.err.starts_with("error: "), "{args:?}: {}", output.err);
        let hint =
            output.err.lines().find_map(|line| line.strip_prefix("hint: ")).unwrap_or_default();
        for command in commands(hint) {
            let words: Vec<&str> = command.iter().map(String::as_str).collect();
            let copied = tenure(at, &words);
            assert_eq!(
                copied.code, 0,
                "the hint of {args:?} has {words:?}, which fails: {}",
                copied.err
            );
            tried += 1;
        }
    }
    assert!(tried >= 9, "{tried} commands");
}

#[test]
fn wrong_use_is_explained() {
    let check = |args: &[&str], words: &[&str]| {
        let output = tenure("127.0.0.1:1", args);
        assert_eq!((output.code, output.out.as_str()), (64, ""), "{args:?}: {}", output.err);
        for word in words {
            assert!(output.err.contains(word), "{args:?} does not say {word}: {}", output.err);
        }
    };
    check(&["put", "a"], &["<VALUE>", "Usage: tenure put"]);
    check(&["lokc", "a"], &["lock"]);
    check(&["gte", "a"], &["'get'"]);
    check(&["get", "k", "--prefx"], &["--prefix"]);
    check(&["lock", "a"], &["no command", "`tenure lock get a`"]);
    check(&["lock", "a", "--wait", "soon", "true"], &["500ms", "7d"]);
    check(&["queue"], &["Usage: tenure queue"]);
    check(&["get", "k", "-o", "xml"], &["xml", "json"]);
}

#[test]
fn running_without_arguments_prints_an_overview() {
    let output = tenure("127.0.0.1:1", &[]);
    assert_eq!(output.code, 0, "{}", output.err);
    assert!(
        output.out.contains("\n  Run a command      lock ") && output.out.lines().count() <= 24,
        "{}",
        output.out
    );
    assert_eq!(tenure("127.0.0.1:1", &["-h"]).out, output.out);
    let [short, long] = ["-h", "--help"].map(|flag| tenure("127.0.0.1:1", &["serve", flag]).out);
    assert!(
        short.lines().count() <= 30 && !short.contains("--auto-tls") && long.contains("--auto-tls"),
        "{short}"
    );
    let all = tenure("127.0.0.1:1", &["--help"]).out;
    assert!(all.contains("Run a command:\n  lock "), "{all}");
    assert_eq!(tenure("127.0.0.1:1", &["help"]).out, all);
    assert!(tenure("127.0.0.1:1", &["--version"]).out.starts_with("tenure "));
    assert!(tenure("127.0.0.1:1", &["help", "lock"]).out.contains("Examples:"));
}

#[test]
fn flags_after_a_command_belong_to_it() {
    let server = Server::start(&[]);
    let at = &server.address;
    assert_eq!(ok(at, &["lock", "l", "--ttl", "60s", "echo", "-n", "--wait", "x"]), "--wait x");
    assert_eq!(ok(at, &["lock", "l", "--", "echo", "-n", "--", "x"]), "-- x");
    assert_eq!(ok(at, &["elect", "e", "echo", "--list"]), "--list\n");
    assert_eq!(ok(at, &["once", "a=1", "echo", "list", "--by"]), "list --by\n");
}
