//! The command line is predictable: every kind of object has the same verbs, a wrong guess changes
//! nothing, and a list hides nothing.

use serde_json::json;

use crate::common::{CommandOutput, Server, ok, tenure};

fn run(server: &Server, line: &str) -> CommandOutput {
    tenure(&server.address, &line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn out(server: &Server, line: &str) -> String {
    ok(&server.address, &line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn post(server: &Server, call: &str, request: &serde_json::Value) -> serde_json::Value {
    let response = server.post(&format!("/v1/{call}"), request.to_string());
    assert_eq!(response.status, 200, "{call}: {}", response.body);
    serde_json::from_str(&response.body).unwrap()
}

/// The object kinds are derived from the API's list calls.
#[test]
fn everything_that_can_be_listed_has_list_get_and_delete() {
    let services =
        tenure_http::json::descriptors().services().filter(|it| it.package_name() == "tenure.v1");
    let requests: Vec<_> =
        services.flat_map(|it| it.methods().map(|call| call.input()).collect::<Vec<_>>()).collect();
    let kinds = requests
        .iter()
        .filter_map(|request| Some(request.name().strip_suffix("ListRequest")?.to_lowercase()));
    let mut kinds: Vec<String> = kinds.map(|kind| kind.replace("idempotency", "once")).collect();
    assert!(kinds.len() >= 16, "{kinds:?}");
    // Consul's own command line manages its keys.
    kinds.retain(|kind| kind != "consulkey");
    kinds.extend(["kv", "elect", "gate", "context"].map(String::from));
    let cli = tenure::command_line();
    for kind in kinds {
        let command =
            cli.find_subcommand(&kind).unwrap_or_else(|| panic!("`tenure {kind}` is missing"));
        for words in [&["list", "ls"][..], &["get", "show"], &["delete", "del", "rm", "remove"]] {
            let verbs: Vec<_> = words
                .iter()
                .map(|word| command.find_subcommand(word).map(|it| it.get_name()))
                .collect();
            // Sequences have no `delete`, because a recreated sequence would repeat its numbers.
            // Jobs are listed by `queue jobs`.
            let exceptions = [("sequence", "delete"), ("job", "list")];
            let is_expected = !exceptions.contains(&(&*kind, words[0]));
            assert!(
                verbs.iter().all(|verb| *verb == verbs[0] && verb.is_some() == is_expected),
                "{kind}: {verbs:?}"
            );
        }
    }
}

#[test]
fn a_crash_is_listed_until_it_is_deleted() {
    let server = Server::start(&[]);
    for name in ["api", "web"] {
        post(
            &server,
            "crashes:report",
            &json!({ "kind": "service", "name": name, "reason": "oom" }),
        );
    }

    assert_eq!(out(&server, "crash list -o name"), "api\nweb\n");
    assert_eq!(out(&server, "crash get web -o name"), "web\n");
    assert!(out(&server, "crash get web -o json").contains("oom"));
    assert_eq!(out(&server, "crash delete web"), "deleted\n");
    assert!(out(&server, "crash delete web -o json").contains("false"));
    assert_eq!(run(&server, "crash get web").code, 19);
    assert_eq!(out(&server, "crash list -o name"), "api\n");
}

#[test]
fn delete_removes_the_object_and_nothing_else() {
    let server = Server::start(&[]);
    out(&server, "put it value");
    let instance =
        json!({ "service": "it", "instance": "a", "address": "h", "check": { "ttl_ms": 600_000 } });
    post(&server, "services:register", &instance);
    for (kind, create) in [
        ("schedule", "put it @daily other"),
        ("queue", "put it payload"),
        ("queue", "create it"),
        ("counter", "add it"),
        ("pool", "create it 3"),
        ("config", "put it text"),
        ("service", "guard it 50"),
        ("namespace", "create it"),
        ("role", "create it"),
        ("user", "create it --no-password"),
    ] {
        let is_listed =
            || out(&server, &format!("{kind} ls -o name")).lines().any(|name| name == "it");
        out(&server, &format!("{kind} {create}"));
        assert!(is_listed() && !out(&server, &format!("{kind} show it")).is_empty(), "{kind}");
        assert!(out(&server, &format!("{kind} delete it")).starts_with("deleted"), "{kind}");
        assert!(!is_listed(), "{kind} {create}");
        assert_eq!(out(&server, &format!("{kind} rm it")), "there was none\n", "{kind}");
    }
    assert_eq!(out(&server, "get it"), "value");
}

#[test]
#[ignore = "needs time"]
fn a_wrong_guess_is_refused_with_the_right_command() {
    // No server is running, so exit code 64 also shows that no request was sent.
    for (line, hint) in [
        ("lock status x", "`tenure lock get x`"),
        ("lock unlock x", "`tenure lock release x`"),
        ("lock acquire x", "`tenure lock NAME COMMAND`"),
        ("lock run x true", "`tenure lock -- run ...`"),
        ("lock x release", "`tenure lock release x`"),
        ("lock --namespace team list", "`tenure lock list --namespace team`"),
        ("lock release sh -c true", "`tenure lock -- release ...`"),
        ("elect resign x", "`tenure elect release x`"),
        ("elect status", "`tenure elect get`"),
        ("once status x", "`tenure once get x`"),
        ("once status -- status", "`tenure once get -- status`"),
        ("once --scope s delete x", "`tenure once delete --scope s x`"),
        ("once forget x", "`tenure once delete x`"),
        ("once rm", "<KEY>"),
        ("reserve cancel x", "<HOLD>"),
        ("reserve cancel x 2", "--token"),
        ("reserve release 2", "`tenure reserve cancel 2`"),
        ("reserve create seats 9", "`tenure pool --help`"),
        ("reserve list", "`tenure pool --help`"),
        ("gate status", "`tenure gate get`"),
        // These command lines would otherwise delete a range of keys.
        ("delete queue reports", "`tenure queue delete reports`"),
        ("-n team rm jobs x", "`tenure -n team job rm x`"),
        ("get schedule x", "`tenure schedule get x`"),
        ("delete election nightly", "the whole range of keys"),
        ("rm orders/1 orders/5", "`tenure del -- orders/1 orders/5`"),
        ("kv delete queue x", "the whole range of keys"),
        ("once delete ./cleanup.sh", "`tenure once -- delete ...`"),
        ("lock list ./job.sh", "`tenure lock -- list ...`"),
        ("once order-1 rm", "`tenure once rm order-1`"),
        ("lock x clear", "comes before the name"),
        ("job list", "`tenure queue jobs`"),
        ("list jobs", "`tenure queue jobs`"),
        ("job put q x", "`tenure queue put QUEUE PAYLOAD`"),
        ("job release 5-0", "when its visibility ends"),
        ("counter create x 0", "`tenure counter add NAME`"),
        ("list queues", "`tenure queue list`"),
        ("set counter x 1", "`tenure counter set x 1`"),
        ("schedule drop x -n team", "`tenure schedule delete x -n team`"),
        ("queue unpause x", "`tenure queue resume x`"),
        ("queue job 5-0", "`tenure job --help`"),
        ("sequence delete x", "only moves forward"),
        ("cancel x", "job, reserve"),
        ("call locks:delete", "`tenure call` lists them"),
    ] {
        let output = tenure("127.0.0.1:1", &line.split(' ').collect::<Vec<_>>());
        assert!(output.code == 64 && output.err.contains(hint), "{line}: {output:?}");
    }
}

/// These words are, or resemble, top-level commands that work on keys. The hint for a subcommand of
/// another kind of object must not suggest those commands.
#[test]
#[ignore = "needs time"]
fn a_hint_stays_with_the_kind_of_object() {
    for kind in ["sequence", "session", "role", "member", "backup"] {
        for word in ["put", "set", "write", "del", "run", "send", "watch"] {
            if tenure::command_line().find_subcommand(kind).unwrap().find_subcommand(word).is_some()
            {
                continue;
            }
            let output = tenure("127.0.0.1:1", &[kind, word, "x"]);
            let mut commands = output.err.split("`tenure ").skip(1);
            assert!(
                output.code == 64 && commands.all(|it| it.starts_with(kind)),
                "{kind} {word}: {output:?}"
            );
        }
    }
}

#[test]
fn a_verb_is_a_name_after_two_dashes() {
    let server = Server::start(&[]);
    for line in
        ["lock -w 1m -- release echo ran", "elect -- list echo ran", "once -- status echo ran"]
    {
        assert_eq!(out(&server, line), "ran\n", "{line}");
    }
    assert!(out(&server, "lock get release").contains("released"));
    // A script that omits the `--` before its command must get an error, or it would assume that
    // the command has run.
    assert_eq!(run(&server, "lock release ./release.sh").code, 64);
    assert_eq!(run(&server, "lock release deploy").code, 19);
    out(&server, "pool create cancel 1");
    assert_eq!(out(&server, "reserve -- cancel 1 echo ran"), "ran\n");
    out(&server, "put queue x");
    assert!(out(&server, "del -- queue reports").starts_with("1 deleted"));
}

#[test]
fn a_lock_is_only_taken_from_the_holder_that_the_user_has_seen() {
    let server = Server::start(&[]);
    post(&server, "locks:acquire", &json!({ "name": "x", "ttl_ms": 600_000 }));
    let refused = run(&server, "lock release x");
    assert_eq!((refused.code, out(&server, "elect list -o name").as_str()), (64, "x\n"));
    out(&server, refused.err.split("`tenure ").nth(1).unwrap().split('`').next().unwrap());
    assert_eq!(out(&server, "lock list -o name"), "");
}

#[test]
fn a_running_attempt_is_not_forgotten() {
    let server = Server::start(&[]);
    post(&server, "idempotency:begin", &json!({ "key": "x", "attempt_ttl_ms": 600_000 }));

    let refused = run(&server, "once delete x");

    assert_eq!(
        (refused.code, out(&server, "once list -o name").as_str()),
        (
            14, "x
"
        )
    );
}

#[test]
fn jobs_are_listed_in_every_state() {
    let server = Server::start(&[]);
    let take = || {
        post(&server, "queues:enqueue", &json!({ "queue": "q", "jobs": [{}] }));
        let job =
            &post(&server, "queues:receive", &json!({ "queues": ["q"], "visibility_ms": 600_000 }))
                ["jobs"][0];
        (job["id"].as_str().unwrap().to_owned(), job["token"].clone())
    };
    let [done, dead, backoff, leased, cancelled] = [(); 5].map(|()| take());
    post(&server, "queues:ack", &json!({ "receipts": [{ "id": done.0, "token": done.1 }] }));
    post(&server, "queues:nack", &json!({ "id": dead.0, "token": dead.1, "dead": true }));
    post(
        &server,
        "queues:nack",
        &json!({ "id": backoff.0, "token": backoff.1, "delay_ms": 600_000 }),
    );
    out(&server, &format!("job cancel {} --force", cancelled.0));
    let jobs = json!([{ "delay_ms": 600_000 }, { "group": "g" }, { "group": "g" }]);
    post(&server, "queues:enqueue", &json!({ "queue": "q", "jobs": jobs }));
    for list in [&["queue", "jobs", "q"][..], &["queue", "jobs"]] {
        let jobs = crate::common::json(&server.address, list)["jobs"].clone();
        let states: Vec<_> =
            jobs.as_array().unwrap().iter().map(|job| job["state"].as_str().unwrap()).collect();
        assert_eq!(
            states,
            ["done", "dead", "backoff", "leased", "cancelled", "scheduled", "ready", "held"]
        );
    }
    // A command that has changed nothing does not report success.
    for line in [
        format!("job delete {}", leased.0),
        format!("job retry {}", done.0),
        format!("job cancel {}", done.0),
    ] {
        assert_eq!(run(&server, &line).code, 10, "{line}");
    }
    assert_eq!(run(&server, "queue pause typo").code, 19);

    for _ in 0..11 {
        post(&server, "queues:enqueue", &json!({ "queue": "q", "jobs": vec![json!({}); 100] }));
    }
    assert_eq!(out(&server, "queue jobs q --state ready -o name").lines().count(), 1_101);
    assert!(run(&server, "queue delete q").err.contains("--force"), "a job is running");
    assert_eq!(out(&server, "queue delete q --force"), "deleted the queue and 1108 jobs\n");
    assert_eq!(run(&server, "queue get q").code, 19);
}

#[test]
fn a_list_reports_omitted_items() {
    let server = Server::start(&[]);
    for name in ["a", "b"] {
        post(&server, "kv:put", &json!({ "key": name }));
        post(&server, "counters:add", &json!({ "name": name, "delta": 1 }));
        post(&server, "queues:enqueue", &json!({ "queue": "q", "jobs": [{}] }));
        post(&server, "configs:publish", &json!({ "key": name, "content": "x" }));
        let instance = json!({
            "service": "web",
            "instance": name,
            "address": "h",
            "check": { "ttl_ms": 600_000 },
        });
        post(&server, "services:register", &instance);
    }
    for list in ["kv list", "counter list", "queue jobs q", "config list"] {
        assert!(run(&server, &format!("{list} --limit 1")).err.contains("--limit"), "{list}");
        assert_eq!(run(&server, &format!("{list} --limit 2")).err, "", "{list}");
    }
    for (list, change) in
        [("service get web", "service drain web b"), ("config list", "config delete b")]
    {
        assert_eq!(run(&server, list).err, "", "{list}");
        out(&server, change);
        let short = run(&server, &format!("{list} -o name"));
        assert!(short.out == "a\n" && short.err.contains("--all"), "{list}: {short:?}");
        assert_eq!(out(&server, &format!("{list} --all -o name")), "a\nb\n");
    }
    out(&server, "counter next invoices");
    assert!(run(&server, "counter list").err.contains("`tenure sequence list`"));
}

#[test]
fn a_new_limit_of_a_namespace_keeps_the_others() {
    let server = Server::start(&[]);
    out(&server, "namespace create team --max-jobs 7");
    let printed = out(&server, "namespace configure team --max-sessions 9");
    assert!(printed.contains("0 of 7") && printed.contains("0 of 9"), "{printed}");
}
