//! Work that runs once per key: on the command line, over HTTP and with the Rust client, against a
//! real server.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::common::{
    COMMAND_TIMEOUT, CommandOutput, Server, TENURE, isolated, json, metric, ok, tenure, wait_for,
};
use crate::recipes::{blocks, page, section};
use crate::rust_client::{HOUR, SHORT_LEASE, connect, outlives_its_lease, until, within_limit};
use crate::supervise::{Process, tenure_at};
use serde_json::{Value, json};
use tenure_client::{
    Attempt, BeginOutcome, Code, Failure, Fingerprint, OnUnknown, RunError, StoredResult,
};
use tokio::sync::watch;

/// Runs a shell script under a key.
fn once(server: &Server, key: &str, flags: &[&str], script: &str) -> CommandOutput {
    tenure(&server.address, &[&["once", key], flags, &["--", "sh", "-c", script]].concat())
}

fn post(server: &Server, verb: &str, body: &Value) -> (u16, Value) {
    let response = server.post(&format!("/v1/idempotency:{verb}"), body.to_string());
    (response.status, serde_json::from_str(&response.body).unwrap_or(Value::Null))
}

fn end_as_unknown(server: &Server, scope: &str, key: &str, reason: &str) {
    end_with_policy(server, scope, key, reason, "ASK");
}

/// Runs an attempt for each reason. Only the last one asks for a decision.
fn end_repeats_as_unknown(server: &Server, key: &str, reasons: &[&str]) {
    for reason in reasons {
        end_with_policy(server, "", key, reason, "RETRY");
    }
    let asking = json!({"key": key, "on_unknown": "ASK", "has_settle": true});
    assert_eq!(post(server, "begin", &asking).1["code"], "NEEDS_RECONCILE");
}

fn end_with_policy(server: &Server, scope: &str, key: &str, reason: &str, on_unknown: &str) {
    let begin = json!({"scope": scope, "key": key, "on_unknown": on_unknown});
    let (_, begun) = post(server, "begin", &begin);
    let failure = json!({
        "scope": scope,
        "key": key,
        "attempt": begun["granted"]["attempt"],
        "unknown": true,
        "reason": reason,
    });

    assert_eq!(post(server, "fail", &failure).0, 200);
}

// ---- On the command line ----

#[test]
fn the_commands_of_the_guide_decide_unknown_outcomes() {
    let guide = page("docs/guides/once.md");
    let blocks = blocks(section(&guide, "## Decide an unknown outcome"));
    let commands: Vec<_> = blocks.flat_map(|(_, block)| block.lines()).collect();
    let [list, get, complete, release, release_all] = commands[..] else { panic!("{commands:?}") };

    let server = Server::start(&[]);
    end_as_unknown(&server, "charge", "paid", "timed out");
    end_as_unknown(&server, "charge", "unpaid", "timed out");
    end_as_unknown(&server, "charge", "outage", "connection refused");
    let run = |command: &str, key: &str| {
        let command = command.split('#').next().unwrap().replace("KEY", key);
        let arguments: Vec<_> = command.split_whitespace().skip(1).collect();
        tenure(&server.address, &arguments)
    };
    let work = |key| once(&server, key, &["--any-command", "--scope", "charge"], "echo ran");

    assert!(run(list, "").out.contains("unpaid"));
    assert!(run(get, "unpaid").out.contains("timed out"));

    assert_eq!(run(complete, "paid").code, 0);
    assert_eq!(work("paid").out, "");

    assert_eq!(run(release, "unpaid").code, 0);
    assert_eq!(work("unpaid").out, "ran\n");

    assert!(run(release_all, "").out.contains("outage"));
    assert_eq!(work("outage").out, "", "a list must not free the key");

    assert_eq!(run(&format!("{release_all} --yes"), "").code, 0);
    assert_eq!(work("outage").out, "ran\n");
}

#[test]
fn many_unknown_outcomes_are_listed_and_then_decided_by_reason_and_time() {
    let server = Server::start(&[]);
    for (scope, key, reason) in
        [("", "a", "refused"), ("shop", "b", "connection refused"), ("", "c", "timed out")]
    {
        end_as_unknown(&server, scope, key, reason);
    }
    let decide = |flags: &[&str]| {
        let output = tenure(
            &server.address,
            &[&["once", "reconcile-all", "release", "-o", "name"], flags].concat(),
        );
        format!("{} {}", output.code, output.out.split_whitespace().collect::<String>())
    };
    assert_eq!(decide(&["--contains", "refused"]), "64 ab");
    assert_eq!(decide(&["--until", "1h", "--yes"]), "0 ");
    assert_eq!(decide(&["--until", "2020-01-01T00:00Z", "--yes"]), "0 ");
    assert_eq!(decide(&["--since", "1m", "--until", "1h", "--yes"]), "64 ");
    assert_eq!(decide(&["--scope", "shop"]), "64 b");
    assert_eq!(decide(&["--contains", "refused", "--since", "1h", "--yes"]), "0 ab");
    assert_eq!(decide(&[]), "64 c");
    let hint = tenure(&server.address, &["once", "reconcile-all", "release"]).err;
    let flags = hint.split_once("command with ").unwrap().1.split_once(';').unwrap().0;
    assert_eq!(decide(&flags.split(' ').collect::<Vec<_>>()), "0 c");
    assert_eq!(once(&server, "a", &[], "echo ran").out, "ran\n");
}

#[test]
fn a_decision_by_text_skips_a_key_unless_all_its_unknown_attempts_match() {
    let server = Server::start(&[]);
    end_repeats_as_unknown(&server, "unpaid", &["refused by a", "refused by b", "refused by a"]);
    end_repeats_as_unknown(&server, "first", &["timed out", "refused"]);
    end_repeats_as_unknown(&server, "second", &["refused", "timed out", "refused"]);
    let many = ["refused 1", "refused 2", "refused 3", "refused 4", "timed out", "refused 5"];
    end_repeats_as_unknown(&server, "fifth", &many);

    let release = ["once", "reconcile-all", "release", "--contains=refused", "--yes", "-o=name"];
    let released = tenure(&server.address, &release);

    assert_eq!((released.code, &*released.out), (0, "unpaid\n"));
    for key in ["first", "second", "fifth"] {
        assert!(released.err.contains(&format!("skipped {key}")), "{}", released.err);
    }
    assert!(ok(&server.address, &["once", "get", "second"]).contains("timed out"));

    // The hint decides a single key, after which its earlier attempts no longer count.
    assert!(released.err.contains("`tenure once reconcile KEY complete`, `fail` or `release`"));
    ok(&server.address, &["once", "reconcile", "first", "release"]);
    end_as_unknown(&server, "", "first", "refused");
    assert_eq!(ok(&server.address, &release), "first\n");
}

#[test]
fn a_repeat_that_did_nothing_does_not_hide_the_attempt_before_it() {
    let server = Server::start(&[]);
    end_with_policy(&server, "", "paid", "timed out", "RETRY");

    let (_, begun) = post(&server, "begin", &json!({"key": "paid", "on_unknown": "RETRY"}));
    let shown = ok(&server.address, &["once", "get", "paid"]);
    assert!(shown.contains("an earlier attempt may have done the work: timed out"), "{shown}");

    let refused = json!({"key": "paid", "attempt": begun["granted"]["attempt"], "retryable": true});
    post(&server, "fail", &refused);
    let shown = ok(&server.address, &["once", "get", "paid"]);
    assert!(shown.contains("outcome unknown: timed out"), "{shown}");
}

#[test]
fn a_decision_by_time_skips_a_key_with_an_unknown_attempt_outside_of_it() {
    let server = Server::start(&[]);
    end_with_policy(&server, "", "paid", "timed out", "RETRY");
    let first_ended = jiff::Timestamp::now();
    let since = first_ended + jiff::SignedDuration::from_millis(100);
    wait_for("a later time", || {
        jiff::Timestamp::now() > since + jiff::SignedDuration::from_millis(100)
    });
    end_repeats_as_unknown(&server, "paid", &["timed out"]);

    let since = since.to_string();
    let release = ["once", "reconcile-all", "release", "--since", &since, "--yes"];
    let released = tenure(&server.address, &release);

    assert!(released.err.contains("skipped paid"), "{released:?}");
    assert!(released.out.contains("decided 0 of 0"), "{released:?}");
}

#[test]
fn a_repeat_prints_the_stored_output_and_ends_with_the_stored_exit_code() {
    let server = Server::start(&[]);
    let file = server.directory.path().join("effects");
    let script = format!("echo ran >> {}; echo receipt; exit 3", file.display());
    let first = once(&server, "nightly", &["--by", "me"], &script);
    assert_eq!((first.code, &*first.out, &*first.err), (3, "receipt\n", ""));
    let again = once(&server, "nightly", &[], &script);
    assert_eq!((again.code, &*again.out), (3, "receipt\n"));
    assert!(again.err.starts_with("already done by `me` "), "{again:?}");
    let quiet = once(&server, "nightly", &["--quiet"], &script);
    assert_eq!((quiet.code, &*quiet.out, &*quiet.err), (3, "", ""));
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "ran\n");
    // Another command under this key is probably a mistake.
    assert_eq!(once(&server, "nightly", &[], "true").code, 15);
    assert_eq!(once(&server, "nightly", &["--any-command"], "true").out, "receipt\n");
}

#[test]
fn with_retry_failures_the_next_run_tries_again() {
    let server = Server::start(&[]);
    let run = |key: &str, code: u8| {
        let script = format!("echo $TENURE_ONCE_ATTEMPT $TENURE_KEY; exit {code}");
        once(&server, key, &["--retry-failures", "--any-command"], &script)
    };
    let (failed, done, again) = (run("mail", 5), run("mail", 0), run("mail", 6));
    assert_eq!((failed.code, done.code, again.code), (5, 0, 0));
    // Both attempts get the same effect key, which lets external systems detect the second attempt.
    let key = failed.out.strip_prefix("1 ").unwrap();
    assert_eq!((done.out.strip_prefix("2 "), &again.out), (Some(key), &done.out));
    assert_ne!(run("another mail", 0).out, failed.out);
    assert_eq!(
        (run("slow mail", 124).code, run("slow mail", 0).code),
        (124, 16),
        "a timeout is an unknown outcome"
    );
}

#[test]
fn reconcile_finds_the_scope_of_a_key_but_never_guesses() {
    let server = Server::start(&[]);
    for (key, scope) in [("single", "shop ann"), ("shared", "shop ann"), ("shared", "shop bob")] {
        once(&server, key, &["--scope", scope], "kill -9 $$");
    }
    let decide = |key, flags: &[&str]| {
        tenure(&server.address, &[&["once", "reconcile", key, "complete"], flags].concat())
    };
    let wrong = decide("single", &["--scope", "shop"]);
    assert!(wrong.code == 19 && wrong.err.contains("--scope 'shop ann'"), "{wrong:?}");
    assert_eq!(decide("single", &[]).out, "decided in the scope 'shop ann'\n");
    assert_eq!(decide("shared", &["--scope", "shop ann"]).code, 0);
    let unsure = decide("shared", &[]);
    assert!(
        unsure.code == 64 && unsure.err.contains("--scope 'shop bob'   needs-reconcile"),
        "{unsure:?}"
    );
    assert_eq!(decide("absent", &[]).code, 19);
}

#[test]
fn with_on_unknown_skip_the_work_of_a_dead_run_counts_as_done() {
    let server = Server::start(&[]);
    let [failed, repeated] =
        [(); 2].map(|()| once(&server, "mail", &["--on-unknown", "skip"], "kill -9 $$"));
    assert_eq!([failed.code, repeated.code], [137, 16], "a reported failure needs a decision");
    post(
        &server,
        "begin",
        &json!({"key": "report", "on_unknown": "SKIP", "note": "me", "attempt_ttl_ms": 1_000}),
    );
    let later = once(&server, "report", &["--any-command", "--wait", "1h"], "echo again");
    assert_eq!((later.code, &*later.out), (0, ""));
    assert!(later.err.contains("may already be done: it was started by `me` "), "{later:?}");
    let quiet = once(&server, "report", &["--any-command", "--quiet"], "echo again");
    assert!(quiet.code == 0 && quiet.err.starts_with("may already be done"), "{quiet:?}");
}

#[test]
fn the_fields_of_a_key_may_be_in_any_order() {
    let server = Server::start(&[]);
    let first = once(&server, "type=mail,user=1", &[], "echo $TENURE_KEY");
    let again = once(&server, "user=1,type=mail", &[], "echo $TENURE_KEY");
    assert_eq!((again.code, &again.out), (0, &first.out));
    assert!(again.err.starts_with("already done "), "{again:?}");
    let other = once(&server, "user=2,type=mail", &[], "echo $TENURE_KEY");
    assert_ne!(other.out, first.out);
    let listed = json(&server.address, &["once", "list", "type=mail"])["records"].clone();
    let keys: Vec<_> =
        listed.as_array().unwrap().iter().map(|record| record["key"].as_str().unwrap()).collect();
    assert_eq!(keys, ["type=mail,user=1", "type=mail,user=2"]);
}

/// A field is empty if a script's variable is not set. All of the script's work would then have the
/// same key.
#[test]
fn a_field_without_a_value_is_refused() {
    let server = Server::start(&[]);
    for args in
        [&["once", "type=mail,user=", "true"][..], &["once", "user=", "true"], &["once", "user="]]
    {
        let refused = tenure(&server.address, args);
        assert!(
            refused.code == 64 && refused.err.contains("`user` of the key has no value"),
            "{args:?}: {refused:?}"
        );
    }
    assert_eq!(tenure(&server.address, &["once", "", "true"]).code, 64);
    assert_eq!(tenure(&server.address, &["once"]).code, 64);
}

#[test]
fn a_key_can_be_marked_as_done() {
    let server = Server::start(&[]);
    let mark = |flags: &[&str]| {
        tenure(&server.address, &[&["once", "moved=db1", "--mark-done"], flags].concat())
    };
    let first = mark(&["--by", "me"]);
    assert_eq!((first.code, &*first.out, &*first.err), (0, "", ""));
    let again = mark(&[]);
    assert!(again.code == 0 && again.err.starts_with("already done by `me` "), "{again:?}");
    assert_eq!(mark(&["--quiet"]).err, "");
    let late = once(&server, "moved=db1", &["--any-command"], "echo moved");
    assert_eq!((late.code, &*late.out), (0, ""));
    once(&server, "broken", &[], "exit 3");
    let refused = tenure(&server.address, &["once", "broken", "--mark-done"]);
    assert!(refused.code == 1 && refused.err.contains("stored failure"), "{refused:?}");
}

/// A script has no command if its variable is empty.
#[test]
fn without_a_command_the_record_is_printed_and_nothing_is_stored() {
    let server = Server::start(&[]);
    let at = &server.address;
    let missing = tenure(at, &["once", "order-99"]);
    assert!(missing.code == 19 && missing.err.contains("does not exist"), "{missing:?}");
    assert_eq!(tenure(at, &["once", "order-99", ""]).code, 127);
    assert_eq!(once(&server, "order-99", &[], "echo charged").out, "charged\n");
    let printed = ok(at, &["once", "order-99"]);
    assert!(printed.contains("completed") && printed.contains("charged"), "{printed}");
    for flags in
        [&["--quiet"][..], &["--wait", "1h"], &["--retention", "forever"], &["--mark-done", "true"]]
    {
        let refused = tenure(at, &[&["once", "order-99"], flags].concat());
        assert!(
            refused.code == 64 && refused.err.contains("--mark-done"),
            "{flags:?}: {refused:?}"
        );
    }
}

#[test]
fn a_key_that_was_made_by_mistake_is_refused() {
    let server = Server::start(&[]);
    for key in ["order-null", "mail-undefined", "report=$(date)", "$ORDER", "[object Object]"] {
        assert_eq!(once(&server, key, &[], "true").code, 64, "{key}");
        assert_eq!(tenure(&server.address, &["once", key, "--mark-done"]).code, 64, "{key}");
    }
}

#[test]
fn an_output_that_is_too_large_is_an_error_only_for_runs_that_need_it() {
    let server = Server::start(&[]);
    for (key, code, without_quiet) in [("good", 0, 21), ("bad", 3, 3)] {
        let script = format!("seq 100000; exit {code}");
        assert_eq!(once(&server, key, &[], &script).code, code);
        let quiet = once(&server, key, &["--quiet", "--wait", "1h"], &script);
        assert_eq!((quiet.code, &*quiet.out, &*quiet.err), (code, "", ""));
        let loud = once(&server, key, &[], &script);
        assert!(loud.code == without_quiet && loud.err.contains("has run"), "{loud:?}");
    }
}

#[test]
fn only_a_retention_that_is_given_extends_a_record() {
    let server = Server::start(&[]);
    let days_after = |flags: &[&str]| {
        assert_eq!(once(&server, "migration=7", flags, "true").code, 0);
        let record = json(&server.address, &["once", "migration=7"])["record"].take();
        record["retention_ms"].as_str().unwrap().parse::<u64>().unwrap() / 86_400_000
    };
    assert_eq!(days_after(&["--retention", "2d"]), 2);
    assert_eq!(days_after(&[]), 2);
    assert_eq!(days_after(&["--retention", "forever"]), 36_525);
}

#[test]
fn a_result_that_a_program_stored_is_replayed() {
    let server = Server::start(&[]);
    let typed = |kind: &str| json!([{ "name": "Content-Type", "value": kind }]);
    for (key, result, output) in [
        (
            "value",
            json!({ "headers": typed("application/json"), "body": r#"{"id":7}"# }),
            "{\"id\":7}\n",
        ),
        ("nothing", json!({ "headers": typed("application/json") }), ""),
        ("bytes", json!({ "headers": typed("application/octet-stream"), "body": "a\0b" }), "a\0b"),
    ] {
        assert_eq!(post(&server, "once", &json!({ "key": key, "result": result })).0, 200);
        let replayed = once(&server, key, &[], "echo ran");
        assert_eq!((replayed.code, &*replayed.out), (0, output), "{key}");
    }
    // Record a permanent failure that has no exit status.
    let attempt =
        post(&server, "begin", &json!({ "key": "failure" })).1["granted"]["attempt"].take();
    let (status, problem) =
        post(&server, "fail", &json!({ "key": "failure", "attempt": attempt, "final": {} }));
    assert_eq!(status, 200, "{problem}");
    let failed = once(&server, "failure", &[], "true");
    assert!(failed.code == 1 && failed.err.contains("it failed"), "{failed:?}");
}

#[test]
fn a_list_reports_omitted_scopes() {
    let server = Server::start(&[]);
    let at = &server.address;
    ok(at, &["once", "order-1", "--mark-done"]);
    ok(at, &["once", "order-2", "--mark-done", "--scope", "shop"]);
    let list = |flags: &[&str]| tenure(at, &[&["once", "list", "-o", "name"], flags].concat());
    assert_eq!(list(&[]).out, "order-1\norder-2\n");
    assert_eq!(
        (&*list(&["--scope", ""]).out, &*list(&["--scope", "shop"]).out),
        ("order-1\n", "order-2\n")
    );
    let by_prefix = list(&["order"]);
    assert!(by_prefix.out == "order-1\n" && by_prefix.err.contains("--scope"), "{by_prefix:?}");
}

#[test]
fn records_are_printed_and_deleted() {
    let server = Server::start(&[]);
    let at = &server.address;
    let run = || once(&server, "order-1", &["--scope", "shop"], "echo $TENURE_KEY");
    let first = run();
    let record = json(at, &["once", "get", "order-1", "--scope", "shop"])["record"].clone();
    assert_eq!(
        (&record["state"], &record["result"]["body"]),
        (&"completed".into(), &first.out.as_str().into())
    );
    assert_eq!(tenure(at, &["once", "get", "order-1", "--scope", ""]).code, 19, "another scope");
    assert_eq!(json(at, &["once", "get", "order-1"])["record"]["scope"], "shop");
    assert!(ok(at, &["once", "list", "--state", "completed"]).contains("order-1"));
    assert_eq!(json(at, &["once", "list", "--state", "failed"])["records"], json!([]));

    let delete = ["once", "delete", "order-1", "--scope", "shop", "--reason", "wrong address"];
    assert_eq!(tenure(at, &[&delete[..], &["--token", "1"]].concat()).code, 12, "another attempt");
    assert_eq!(ok(at, &delete), "deleted\n");
    assert_eq!(ok(at, &delete), "there was none\n");
    // After the record was deleted, the work runs again with a new effect key (the idempotency key
    // for external systems).
    let again = run();
    assert!(again.err.is_empty() && again.out != first.out, "{again:?}");
}

/// Starts `tenure once` and waits until its command is running.
fn running(server: &Server, words: &[&str]) -> Process {
    let command = ["--", "sh", "-c", "echo began >&2; exec sleep 600"];
    let process = Process::start(tenure_at(&server.address).arg("once").args(words).args(command));
    process.await_stderr("began");
    process
}

#[test]
fn work_whose_outcome_is_unknown_is_not_repeated() {
    let server = Server::start(&[]);
    let at = &server.address;
    let again = |key: &str, flags: &[&str]| {
        once(&server, key, &[&["--any-command"], flags].concat(), "echo again")
    };
    let _lives = running(&server, &["busy", "--ttl", "1h"]);
    let busy = again("busy", &[]);
    assert!(busy.code == 14 && busy.err.contains("--wait"), "{busy:?}");
    // The command is killed together with its supervisor, as if the machine had failed.
    drop(running(&server, &["pay", "--ttl", "1s"]));
    let refused = again("pay", &["--wait", "1h"]);
    assert!(
        refused.code == 16 && refused.err.contains("tenure once reconcile pay release"),
        "{refused:?}"
    );
    assert_eq!(again("pay", &["--on-unknown", "retry"]).code, 16, "the first run did not allow it");
    assert_eq!(
        json(at, &["once", "list", "--state", "needs-reconcile"])["records"][0]["key"],
        "pay"
    );
    assert_eq!(
        tenure(at, &["once", "reconcile", "pay", "release", "--token", "1"]).code,
        12,
        "another attempt"
    );
    ok(at, &["once", "reconcile", "pay", "release"]);
    assert_eq!(again("pay", &[]).out, "again\n");
    assert_eq!(tenure(at, &["once", "reconcile", "pay", "release"]).code, 10, "it has a result");

    // The work was done, and the operator enters its result.
    assert_eq!(once(&server, "ship", &[], "kill -9 $$").code, 137);
    ok(at, &["once", "reconcile", "ship", "complete", "--status", "3", "--body", "receipt 12"]);
    let replayed = again("ship", &[]);
    assert_eq!((replayed.code, &*replayed.out), (3, "receipt 12"));

    // After an attempt has died, the work is repeated only if both the dead attempt and the next
    // run have `--on-unknown retry`.
    assert_eq!(once(&server, "report", &["--on-unknown", "retry"], "kill -9 $$").code, 137);
    assert_eq!(again("report", &[]).code, 16);
    assert_eq!(again("report", &["--on-unknown", "retry"]).out, "again\n");
}

/// The printed commands must repeat the namespace and the scope, or they would reconcile another
/// record with the same key.
#[test]
fn the_commands_that_decide_work_as_they_are_printed() {
    let server = Server::start(&[]);
    let at = &server.address;
    ok(at, &["namespace", "create", "team"]);
    let record = ["it's 1", "--scope", "the shop"];
    let run =
        [&["--namespace", "team", "once"], &record[..], &["--", "sh", "-c", "kill -9 $$"]].concat();
    let died = tenure(at, &run);
    assert_eq!(died.code, 137, "{died:?}");
    let line = died.err.lines().find_map(|line| line.split_once("   it was: ")).unwrap().0;
    let words = line.trim_start().strip_prefix("tenure ").unwrap();
    let mut pasted = Command::new("sh");
    pasted.args(["-c", &format!("{TENURE} {words}")]);
    let done =
        isolated(&mut pasted).env("TENURE_ENDPOINTS", at).envs([COMMAND_TIMEOUT]).status().unwrap();
    assert!(done.success(), "{line}");
    let printed = json(at, &[&["--namespace", "team", "once", "get"], &record[..]].concat());
    assert_eq!(printed["record"]["state"], "completed", "{printed}");
}

#[test]
fn a_caller_that_hangs_up_while_it_waits_is_granted_nothing() {
    use std::io::Write as _;
    let server = Server::start(&[]);
    let (_, begun) = post(&server, "begin", &json!({ "key": "k", "attempt_ttl_ms": 3_600_000 }));
    let waiters = || metric(&server.address, "tenure_waiters ") as u64;
    let mut gone = std::net::TcpStream::connect(&server.address).unwrap();
    let body = r#"{"key":"k","wait_ms":"600000"}"#;
    write!(
        gone,
        "POST /v1/idempotency:begin HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
    .unwrap();
    // The second caller is a process that is killed while it waits.
    let killed = Process::start(tenure_at(&server.address).args([
        "once",
        "k",
        "--any-command",
        "--wait",
        "1h",
        "true",
    ]));
    wait_for("two waiters", || waiters() == 2);
    drop((gone, killed));
    wait_for("the end of their waits", || waiters() == 0);
    let (status, _) = post(
        &server,
        "fail",
        &json!({ "key": "k", "attempt": begun["granted"]["attempt"], "nothing_ran": true }),
    );
    assert_eq!(status, 200);
    assert_eq!(
        tenure(&server.address, &["once", "get", "k"]).code,
        19,
        "no one got the next attempt"
    );
}

// ---- Over HTTP ----

#[test]
fn bad_input_over_http_is_refused() {
    let server = Server::start(&[]);
    let (status, granted) =
        post(&server, "begin", &json!({"scope": "s", "key": "a/b", "attempt_ttl_ms": 3_600_000}));
    assert_eq!((status, &granted["granted"]["attempt_no"]), (200, &json!(1)), "{granted}");
    assert!(
        granted["warning"].as_str().is_some_and(|warning| !warning.is_empty()),
        "the key is easy to guess"
    );
    let attempt = granted["granted"]["attempt"].clone();
    let of = |mut body: Value| {
        body["scope"] = json!("s");
        body["key"] = json!("a/b");
        body["attempt"] = attempt.clone();
        body
    };
    let bad = [
        ("begin", json!({"scope": "s"}), 400),
        ("begin", json!({"key": "k", "nonsense": 1}), 400),
        ("begin", json!({"key": "k".repeat(1_025)}), 400),
        ("begin", json!({"key": "k", "attempt_ttl_ms": "10"}), 400),
        ("begin", json!({"key": "k", "retention_ms": "10"}), 400),
        ("begin", json!({"key": "k", "wait_ms": "86400001"}), 400),
        ("begin", json!({"key": "k", "on_unknown": 9}), 400),
        ("begin", json!({"key": "k", "fingerprint": {"algorithm": "a"}}), 400),
        ("begin", json!({"key": "k", "namespace": "other"}), 404),
        ("once", json!({"key": "k", "retention_ms": "3155760000001"}), 400),
        ("once", json!({"key": "k", "note": "x".repeat(257)}), 400),
        ("cancel-wait", json!({"key": "k"}), 400),
        ("heartbeat", json!({"key": "k"}), 400),
        ("heartbeat", json!({"key": "k", "attempt": "1"}), 412),
        ("complete", json!({"key": "k", "attempt": "1"}), 412),
        ("complete", of(json!({"result": {"body": "a", "body_bytes": "YQ=="}})), 400),
        ("complete", of(json!({"result": {"not_retained": {"size": "1", "sha256": "YQ=="}}})), 400),
        ("fail", of(json!({})), 400),
        ("fail", of(json!({"retryable": false})), 400),
        ("fail", of(json!({"nothing_ran": false})), 400),
        ("reconcile", of(json!({})), 400),
        ("reconcile", of(json!({"release": true})), 409),
        ("reconcile", json!({"key": "k", "release": true}), 404),
        ("delete", json!({"key": "k", "reason": "x".repeat(1_025)}), 400),
    ];
    for (verb, body, expected) in bad {
        let (status, problem) = post(&server, verb, &body);
        assert_eq!(status, expected, "{verb} {body}: {problem}");
    }
    let record: Value =
        serde_json::from_str(&server.get("/v1/idempotency/a/b?scope=s").body).unwrap();
    assert_eq!(
        (&record["record"]["state"], &record["record"]["attempt"]),
        (&json!("running"), &attempt)
    );
    assert_eq!(server.get("/v1/idempotency/k").status, 404, "nothing was stored");
    // A result that is too large is not stored, but the work does not run again.
    let large = of(json!({"result": {"status": 200, "body": "x".repeat(300_000)}}));
    let (status, done) = post(&server, "complete", &large);
    assert_eq!((status, &done["not_retained"]), (200, &json!(true)));
    let (status, lost) = post(&server, "begin", &json!({"scope": "s", "key": "a/b"}));
    assert_eq!((status, lost["code"].as_str()), (409, Some("RESULT_NOT_RETAINED")), "{lost}");
    assert_eq!(lost["facts"]["failed"], "false");
}

// ---- With the Rust client ----

#[tokio::test(flavor = "multi_thread")]
async fn the_library_runs_work_once() {
    let server = Server::start(&[]);
    let client = connect(&server);
    let orders = client.idempotent("orders").fingerprint(Fingerprint::of("3 apples")).wait(HOUR);
    let ran = Arc::new(AtomicU64::new(0));
    let (all_wait, may_finish) = watch::channel(false);
    let runs = (0..50).map(|_| {
        let (orders, ran, mut may_finish) = (orders.clone(), ran.clone(), may_finish.clone());
        tokio::spawn(async move {
            let work = |_: Attempt| async move {
                ran.fetch_add(1, Ordering::SeqCst);
                may_finish.wait_for(|may| *may).await.unwrap();
                Ok::<_, Failure>(StoredResult::new("receipt").status(201))
            };
            orders.run("order-1", work).await.unwrap()
        })
    });
    let runs: Vec<_> = runs.collect();
    until("all others wait", async || metric(&server.address, "tenure_waiters ") >= 49.0).await;
    all_wait.send_replace(true);
    let mut fresh = 0;
    for run in runs {
        let ran = within_limit(run).await.unwrap();
        assert_eq!((ran.result.status, &ran.result.body[..]), (201, &b"receipt"[..]));
        fresh += u64::from(!ran.replayed);
    }
    assert_eq!((fresh, ran.load(Ordering::SeqCst)), (1, 1));

    // A large result is replayed completely.
    let large = StoredResult::new(vec![7; 200_000]);
    let stored = large.clone();
    let plain = client.idempotent("orders");
    plain.run("large", |_| async { Ok::<_, Failure>(stored) }).await.unwrap();
    let again = plain
        .run("large", |_| async { Err(Failure::Retryable("it runs again".into())) })
        .await
        .unwrap();
    assert!(again.replayed && again.result == large);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retryable_failure_frees_the_key_and_heartbeats_keep_a_long_attempt() {
    let server = Server::start(&[]);
    let client = connect(&server);
    let short = client.idempotent("orders").attempt_ttl(SHORT_LEASE);
    let failed = short.run("long", |_| async { Err(Failure::Retryable("no paper".into())) }).await;
    assert!(
        matches!(&failed, Err(RunError::Work(error)) if error.to_string() == "no paper"),
        "{failed:?}"
    );
    let long = short.run("long", async |attempt: Attempt| {
        outlives_its_lease(&short, "long").await;
        Ok(StoredResult::new(attempt.number().to_string()))
    });
    assert_eq!(&long.await.unwrap().result.body[..], b"2");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_attempt_with_an_unknown_outcome_is_replaced_only_if_both_callers_allow_it() {
    let server = Server::start(&[]);
    let client = connect(&server);
    let asks = client.idempotent("orders");
    let repeats = asks.clone().on_unknown(OnUnknown::Retry);
    let BeginOutcome::Granted(old) = repeats.begin("left").await.unwrap() else {
        panic!("the key is new")
    };
    assert!(old.deadline().is_some() && old.check().is_ok());
    old.abandon("timed out").await.unwrap();
    let BeginOutcome::Granted(new) = repeats.begin("left").await.unwrap() else {
        panic!("both allow it")
    };
    assert!(new.token() > old.token() && new.number() == 2);
    assert_eq!(
        old.complete(&StoredResult::default()).await.unwrap_err().code(),
        Some(Code::Fenced)
    );

    let BeginOutcome::Granted(sent) = asks.begin("sent").await.unwrap() else {
        panic!("the key is new")
    };
    assert!(sent.deadline().is_none(), "no other attempt follows automatically");
    sent.abandon("timed out").await.unwrap();
    assert_eq!(repeats.begin("sent").await.unwrap_err().code(), Some(Code::NeedsReconcile));
    // An old attempt can still report its result until another attempt replaces it.
    sent.complete(&StoredResult::new("late")).await.unwrap();
    assert!(matches!(
        asks.begin("sent").await.unwrap(),
        BeginOutcome::Replay(replay) if &replay.result.body[..] == b"late"
    ));
}

#[test]
fn a_command_keeps_its_key_for_good_and_no_replay_extends_a_retention() {
    let server = Server::start(&[]);
    let years_left = |key: &str| {
        let record = &json(&server.address, &["once", "get", key])["record"];
        record["remaining_ms"].as_str().unwrap().parse::<u64>().unwrap() / (365 * 86_400_000)
    };

    ok(&server.address, &["once", "marked", "--mark-done"]);
    once(&server, "migration", &[], "true");
    assert!(years_left("marked") > 50 && years_left("migration") > 50);

    once(&server, "hourly", &["--retention=1h"], "true");
    once(&server, "hourly", &[], "true");
    ok(&server.address, &["once", "hourly", "--mark-done"]);
    assert_eq!(years_left("hourly"), 0);
}

/// Only the time of the log counts, so this takes the shortest retention that there is.
#[test]
#[ignore = "needs time"]
fn a_command_whose_output_has_expired_exits_as_it_did_the_first_time() {
    let server = Server::start(&[]);
    for (key, status) in [("passed", 0), ("failed", 3)] {
        let begin = json!({"key": key, "retention_ms": 60_000, "key_retention_ms": 86_400_000});
        let attempt = &post(&server, "begin", &begin).1["granted"]["attempt"];
        let result = json!({"status": status, "body": "migrated"});
        let (verb, field) = if status == 0 { ("complete", "result") } else { ("fail", "final") };
        post(&server, verb, &json!({"key": key, "attempt": attempt, field: result}));
    }
    let age_ms = || {
        let record = &post(&server, "get", &json!({"key": "failed"})).1["record"];
        record["since_ms"].as_str().unwrap().parse::<u64>().unwrap()
    };
    wait_for("half of the retention", || age_ms() > 30_000);
    wait_for("the expiry", || once(&server, "failed", &["--any-command"], "true").out.is_empty());

    for (key, status) in [("passed", 0), ("failed", 3)] {
        let run = once(&server, key, &[], "echo again");
        assert_eq!((run.code, &*run.out), (status, ""), "{}", run.err);
        assert!(run.err.contains("no longer stored"), "{}", run.err);
    }
}

#[test]
fn a_stored_reason_has_no_query_or_password_of_a_url() {
    let server = Server::start(&[]);
    let reason = "timeout of https://shop:hush@pay.example/charges?key=hush";
    end_as_unknown(&server, "", "order-7", reason);
    ok(&server.address, &["queue", "put", "mails", "to=ada"]);
    let received = server.post("/v1/queues:receive", r#"{"queues": ["mails"]}"#).body;
    let job = &serde_json::from_str::<Value>(&received).unwrap()["jobs"][0];
    let nack = json!({"id": job["id"], "token": job["token"], "reason": reason});
    assert_eq!(server.post("/v1/queues:nack", nack.to_string()).status, 200);

    for command in [["once", "get", "order-7"], ["job", "get", job["id"].as_str().unwrap()]] {
        let shown = ok(&server.address, &command);
        assert!(
            shown.contains("https://pay.example/charges") && !shown.contains("hush"),
            "{shown}"
        );
    }
}
