//! Configuration on the command line, over HTTP and with the Rust client, against a real server.

use std::fs;
use std::time::Duration;

use crate::common::{LIMIT, Server, json, metric, ok, tenure, tenure_with_input, wait_for};
use crate::rust_client::{connect, until, within_limit};
use crate::supervise::{Process, tenure_at};
use serde_json::{Value, json};
use tenure_client::{Client, ClientOptions, Error, v1};

const SCHEMA: &str = r#"{"type": "object", "required": ["rate"], "properties": {"rate": {"type": "integer", "maximum": 100}}}"#;

/// Makes a call about configuration, and returns its exit code.
fn call(at: &str, verb: &str, request: &Value) -> i32 {
    tenure(at, &["call", &format!("configs:{verb}"), &request.to_string()]).code
}

#[test]
fn versions_are_published_compared_and_rolled_back() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    assert_eq!(
        ok(at, &["config", "put", "app", "a\nb", "--if-absent", "--by", "ann"]),
        "published (current: version 1)\n"
    );
    assert_eq!(
        tenure_with_input(
            at,
            &["config", "put", "app", "-", "--if-version", "1", "-m", "why"],
            "a\nc\n"
        )
        .code,
        0
    );
    let late = tenure(at, &["config", "put", "app", "x", "--if-version", "1"]);
    assert_eq!(late.code, 10, "{}", late.err);
    assert!(late.err.contains("version 2"), "{}", late.err);
    assert_eq!(ok(at, &["config", "get", "app"]), "a\nc\n");
    assert_eq!(ok(at, &["config", "get", "app", "--version", "1"]), "a\nb");
    assert_eq!(tenure(at, &["config", "rollback", "app", "1", "--if-version", "1"]).code, 10);
    assert_eq!(
        json(at, &["config", "rollback", "app", "1", "--if-version", "2"])["current_version"],
        "3"
    );
    assert_eq!(ok(at, &["config", "get", "app"]), "a\nb");
    let history = json(at, &["config", "history", "app"])["versions"].clone();
    assert_eq!(history.as_array().unwrap().len(), 3);
    assert_eq!(
        (&history[0]["copy_of"], &history[1]["comment"], &history[2]["author"]),
        (&"1".into(), &"why".into(), &"ann".into())
    );
    assert_eq!(history[0]["digest"], history[2]["digest"]);
    assert!(ok(at, &["config", "history", "app"]).contains("current, copy of 1"));
    assert_eq!(tenure(at, &["config", "rollback", "app", "9"]).code, 19);
    assert_eq!(call(at, "delete", &json!({ "key": "app", "expect_version": 2 })), 10);
    assert_eq!(call(at, "delete", &json!({ "key": "app", "expect_version": 3 })), 0);
    assert_eq!(tenure(at, &["config", "get", "app"]).code, 19);
    assert_eq!(call(at, "delete", &json!({ "key": "app" })), 19);
    assert_eq!(ok(at, &["config", "get", "app", "--version", "2"]), "a\nc\n");
    assert_eq!(
        json(at, &["config", "put", "app", "new", "--if-absent"])["version"],
        "5",
        "numbers are never reused"
    );
    assert_eq!(json(at, &["config", "list"])["configs"][0]["version"], "5");
    assert_eq!(tenure(at, &["config", "put", "app"]).code, 64);
}

#[test]
fn a_rollback_without_a_version_skips_an_aborted_candidate() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    ok(at, &["config", "put", "app", "good"]);
    ok(at, &["config", "put", "app", "aborted", "--candidate", "10"]);
    ok(at, &["config", "abort", "app"]);
    ok(at, &["config", "put", "app", "bad"]);

    let outdated = tenure(at, &["config", "rollback", "app", "--if-version", "1"]);
    ok(at, &["config", "rollback", "app", "--if-version", "3"]);

    assert_eq!(outdated.code, 10, "{}", outdated.err);
    assert_eq!(ok(at, &["config", "get", "app"]), "good");
}

#[test]
fn a_rollback_without_a_version_never_guesses() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    ok(at, &["config", "put", "app", "good"]);

    let first = tenure(at, &["config", "rollback", "app"]);
    ok(at, &["config", "put", "app", "bad"]);
    ok(at, &["config", "rollback", "app"]);
    let repeated = tenure(at, &["config", "rollback", "app"]);

    assert!(first.code == 10 && first.err.contains("delete --if-version 1 app"), "{}", first.err);
    assert!(repeated.code == 10 && repeated.err.contains("withdrew version 2"), "{}", repeated.err);
    assert_eq!(ok(at, &["config", "get", "app"]), "good");
}

#[test]
fn a_schema_violation_is_refused_with_its_location() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    ok(at, &["config", "put", "limits", r#"{"rate": 5}"#]);
    let set_schema =
        |schema: &str| call(at, "set-schema", &json!({ "key": "limits", "schema": schema }));
    assert_eq!(set_schema(SCHEMA), 0);
    assert_eq!(
        json(at, &["call", "configs:get", r#"{"key":"limits","schema":true}"#])["schema_text"],
        SCHEMA
    );
    let refused = tenure(at, &["config", "put", "limits", r#"{"rate": 101}"#]);
    assert_eq!(refused.code, 64, "{}", refused.err);
    assert!(refused.err.contains("/rate") && refused.err.contains("101"), "{}", refused.err);
    assert_eq!(tenure(at, &["config", "put", "limits", "no json"]).code, 64);
    assert_eq!(ok(at, &["config", "get", "limits"]), "{\"rate\": 5}");
    ok(at, &["config", "put", "limits", r#"{"rate": 6}"#]);
    // All of these schemas are refused: the stored configuration violates the first, the second
    // refers to an external document, and the last two are invalid.
    for schema in [
        r#"{"maximum": 1, "type": "number"}"#,
        r#"{"$ref": "http://127.0.0.1:1/x"}"#,
        r#"{"type": 7}"#,
        " ",
    ] {
        assert_eq!(set_schema(schema), 64, "{schema}");
    }
    assert_eq!(set_schema(""), 0);
    // The stored configuration is JSON, so a new version in another format must state its media
    // type.
    assert_eq!(tenure(at, &["config", "put", "limits", "no json"]).code, 64);
    ok(at, &["config", "put", "limits", "no json", "--media-type", "text/plain"]);
}

#[test]
fn a_candidate_goes_to_its_share_of_the_instances_and_then_to_all_or_none() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    ok(at, &["config", "put", "f", "old"]);
    let staged =
        json(at, &["config", "put", "f", "new", "--candidate", "20", "--label", "region=eu"]);
    assert_eq!(
        (&staged["current_version"], &staged["candidate_version"]),
        (&"1".into(), &"2".into())
    );
    let given = |instance: &str, label: &str| {
        ok(at, &["config", "get", "f", "--instance", instance, "--label", label])
    };
    // Over HTTP, because a process for each instance would be slow.
    let gets_new = |number: &u32, label: &str| {
        let response = server.get(&format!("/v1/configs/f?instance=web-{number}&labels={label}"));
        serde_json::from_str::<Value>(&response.body).unwrap()["version"]["content"]
            .as_str()
            .unwrap()
            == "new"
    };
    let instances_with_candidate =
        |label| (0..30).filter(|number| gets_new(number, label)).collect::<Vec<_>>();
    let chosen = instances_with_candidate("region=eu");
    let few = chosen.len();
    assert!(few > 0 && few < 20, "{few} of 30 at 20 %");
    assert!(instances_with_candidate("region=us").is_empty());
    let first = format!("web-{}", chosen[0]);
    assert_eq!([given(&first, "region=eu"), given(&first, "region=us")], ["new", "old"]);
    assert_eq!(ok(at, &["config", "get", "f"]), "old");
    assert_eq!(tenure(at, &["config", "put", "f", "third"]).code, 10, "while there is a candidate");
    assert_eq!(
        call(at, "stage", &json!({ "key": "f", "version": 2, "rollout": { "share": 10_000 } })),
        0
    );
    assert_eq!(given("web-1", "region=us"), "new");
    assert_eq!(call(at, "promote", &json!({ "key": "f", "version": 1 })), 10);
    assert_eq!(call(at, "promote", &json!({ "key": "f", "version": 2 })), 0);
    assert_eq!(ok(at, &["config", "get", "f"]), "new");
    ok(at, &["config", "put", "f", "bad", "--candidate", "100"]);
    assert_eq!(call(at, "abort", &json!({ "key": "f", "version": 3 })), 0);
    assert_eq!(given("web-1", "a=b"), "new");
}

#[test]
fn a_watch_begins_with_the_current_versions_and_continues_after_a_restart() {
    let mut server = Server::start(&[]);
    let at = server.address.clone();
    ok(&at, &["config", "put", "w/1", "a"]);
    ok(&at, &["config", "put", "other", "x"]);
    let mut watch =
        Process::start(tenure_at(&at).args(["config", "watch", "w/", "--prefix", "--limit", "4"]));
    wait_for("the first version", || watch.stdout().contains("w/1 (version 1)"));
    ok(&at, &["config", "put", "w/2", "b"]);
    wait_for("another key", || watch.stdout().contains("w/2 (version 1)"));
    server.kill();
    server.start_again(&[]);
    ok(&at, &["config", "put", "w/1", "c"]);
    assert_eq!(call(&at, "delete", &json!({ "key": "w/2" })), 0);
    assert_eq!(watch.wait(), Some(0));
    assert_eq!(
        watch.stdout(),
        "w/1 (version 1)\na\nw/2 (version 1)\nb\nw/1 (version 2)\nc\nw/2 (deleted)\n"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_client_runs_on_the_last_known_good() {
    let mut server = Server::start(&[]);
    let client = connect(&server);
    let file = server.directory.path().join("limit.config");
    let open = async |key: &str, patience| {
        client
            .settings(key)
            .instance("web-1")
            .cache(&file)
            .startup_timeout(patience)
            .open(|content| Ok(std::str::from_utf8(content)?.parse::<u32>()?))
            .await
    };
    assert!(
        matches!(open("limit", LIMIT).await, Err(Error::Refused(_))),
        "there is none, and nothing is stored"
    );
    let publish = async |content: &str, rollout: Option<v1::ConfigRollout>| {
        let (key, content) = ("limit".to_owned(), content.to_owned());
        client
            .change(v1::ConfigPublishRequest { key, content, rollout, ..Default::default() })
            .await
            .unwrap();
    };
    publish("10", None).await;
    let limit = open("limit", LIMIT).await.unwrap();
    assert_eq!((*limit.get(), limit.is_stale(), limit.version()), (10, false, 1));
    let reaches = async |limit: &tenure_client::Follower<u32>, value: u32, is_stale: bool| {
        let is_reached = async || (*limit.get(), limit.is_stale()) == (value, is_stale);
        until(&format!("{value}, stale: {is_stale}"), is_reached).await;
    };
    publish("20", Some(v1::ConfigRollout { share: 10_000, ..Default::default() })).await;
    reaches(&limit, 20, false).await;
    let promote =
        v1::ConfigPromoteRequest { key: "limit".to_owned(), version: 2, ..Default::default() };
    client.change(promote).await.unwrap();
    // The client never adopts a version that it cannot parse.
    publish("none", None).await;
    reaches(&limit, 20, true).await;
    publish("30", None).await;
    reaches(&limit, 30, false).await;
    server.kill();
    reaches(&limit, 30, true).await;
    // The application restarts during an outage, with and without its cached configuration file.
    let patience = Duration::from_millis(100);
    let alone = open("limit", patience).await.unwrap();
    assert_eq!((*alone.get(), alone.is_stale(), alone.version()), (30, true, 4));
    assert!(open("another", patience).await.is_err(), "the file belongs to one key");
    server.start_again(&[]);
    reaches(&alone, 30, false).await;
    publish("40", None).await;
    reaches(&alone, 40, false).await;
    reaches(&limit, 40, false).await;
    client
        .change(v1::ConfigDeleteRequest { key: "limit".to_owned(), ..Default::default() })
        .await
        .unwrap();
    reaches(&limit, 40, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_parser_that_panics_refuses_only_its_version() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    ok(at, &["config", "put", "limit", "1"]);
    let settings = connect(&server).settings("limit");
    let opening =
        settings.open(|content| Ok(std::str::from_utf8(content)?.parse::<u32>().unwrap()));
    let mut limit = opening.await.unwrap();

    ok(at, &["config", "put", "limit", "many"]);
    until("it is stale", async || limit.is_stale()).await;
    let error = limit.error().unwrap().to_string();
    ok(at, &["config", "put", "limit", "3"]);

    assert!(error.contains("version 2") && error.contains("panicked"), "{error}");
    assert_eq!(*within_limit(limit.changed()).await, 3);
    assert!(!limit.is_stale());
}

/// A program under `tenure config run app`, whose check refuses the content `bad`. It prints its
/// settings at each start.
fn run_program(server: &Server, flags: &[&str]) -> Process {
    let mut command = tenure_at(&server.address);
    command.current_dir(server.directory.path());
    command.args(["config", "run", "app", "--file", "app.conf"]).args(flags);
    command.args(["--check", r#"! grep -q bad "$TENURE_FILE""#]);
    Process::start(command.args(["sh", "-c", "cat app.conf; echo; exec sleep 600"]))
}

fn await_starts(program: &Process, starts: &str) {
    wait_for(&format!("the starts {starts:?}"), || program.stdout() == starts);
}

/// Runs the command that a refusal suggests.
fn withdraw(server: &Server, refusal: &str) {
    let (_, rest) = refusal.split_once("Withdraw it with `tenure ").unwrap();
    let (command, _) = rest.split_once('`').unwrap();
    ok(&server.address, &command.split(' ').collect::<Vec<_>>());
}

#[test]
fn a_version_that_fails_the_check_never_reaches_the_program() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    ok(at, &["config", "put", "app", "first"]);
    let running = run_program(&server, &[]);
    await_starts(&running, "first\n");

    ok(at, &["config", "put", "app", "bad"]);
    running.await_stderr("error: version 2 of setting `app` is refused: the check has failed");
    let restarted = run_program(&server, &[]);
    await_starts(&restarted, "first\n");
    restarted.await_stderr("starts with its last known value");
    drop(restarted);

    ok(at, &["config", "put", "app", "second"]);
    await_starts(&running, "first\nsecond\n");
}

#[test]
fn a_start_without_a_good_version_fails_and_says_how_to_withdraw_the_bad_one() {
    let server = Server::start(&[]);
    ok(&server.address, &["config", "put", "app", "good"]);
    ok(&server.address, &["config", "put", "app", "bad"]);

    let mut refused = run_program(&server, &[]);

    assert_eq!(refused.wait(), Some(1));
    assert!(!server.directory.path().join("app.conf").exists());
    withdraw(&server, &refused.stderr());
    await_starts(&run_program(&server, &[]), "good\n");
}

#[test]
fn a_check_that_cannot_run_blames_no_version_and_is_repeated() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    let lint = server.directory.path().join("lint");
    fs::write(&lint, "true").unwrap();
    ok(at, &["config", "put", "app", "first"]);
    let mut command = tenure_at(at);
    command.current_dir(server.directory.path());
    command.args(["config", "run", "app", "--file", "app.conf"]);
    command.args(["--check", r#"$(cat lint) "$TENURE_FILE""#]);
    let program = Process::start(command.args(["sh", "-c", "cat app.conf; echo; exec sleep 600"]));
    await_starts(&program, "first\n");

    fs::write(&lint, "not-installed").unwrap();
    ok(at, &["config", "put", "app", "second"]);
    program.await_stderr("cannot check version 2");
    fs::write(&lint, "true").unwrap();

    await_starts(&program, "first\nsecond\n");
    assert!(!program.stderr().contains("Withdraw"), "{}", program.stderr());
}

#[test]
fn a_program_that_dies_of_its_reload_signal_is_restarted() {
    let server = Server::start(&[]);
    ok(&server.address, &["config", "put", "app", "first"]);
    let program = run_program(&server, &["--signal", "hup"]);
    await_starts(&program, "first\n");

    ok(&server.address, &["config", "put", "app", "second"]);

    await_starts(&program, "first\nsecond\n");
}

#[test]
fn a_program_keeps_its_settings_if_its_server_returns_as_another_cluster() {
    let mut server = Server::start(&[]);
    ok(&server.address, &["config", "put", "app", "first"]);
    let program = run_program(&server, &[]);
    await_starts(&program, "first\n");

    server.kill();
    fs::remove_dir_all(&server.data).unwrap();
    server.start_again(&[]);
    ok(&server.address, &["config", "put", "app", "other"]);

    program.await_stderr("cannot follow setting `app`");
    assert_eq!(program.stdout(), "first\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_has_lost_its_data_does_not_make_a_key_look_unpublished() {
    let stray = Server::start(&[]);
    let server = Server::start(&[]);
    ok(&server.address, &["config", "put", "app", "published"]);
    let endpoints = [&stray.address, &server.address, &server.address];
    let options = ClientOptions::default().timeout(LIMIT).connect_timeout(LIMIT);
    let client = Client::with_options(endpoints, options).unwrap();

    let settings = client.settings("app").default("default").startup_timeout(LIMIT);
    let app = settings.open(|content| Ok(content.to_vec())).await.unwrap();

    assert_eq!(*app.get(), b"published");
}

#[tokio::test]
async fn a_refused_certificate_fails_the_start_instead_of_giving_the_default() {
    let server = Server::start(&["--auto-tls"]);
    let untrusted = format!("https://{}", server.address.trim_start_matches("https://"));
    let client = Client::with_options([untrusted], ClientOptions::default().fail_fast()).unwrap();
    let settings = client.settings("app").default("10").startup_timeout(LIMIT);

    let error = settings.open(|content| Ok(content.to_vec())).await.unwrap_err();

    assert!(error.to_string().contains("certificate"), "{error}");
}

#[test]
fn a_poll_does_not_skip_the_changes_of_a_recreated_namespace() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    ok(at, &["namespace", "create", "shop"]);
    fs::write(server.directory.path().join("app.conf"), "old").unwrap();
    let program = run_program(&server, &["--namespace", "shop"]);
    wait_for("a poll", || metric(at, "tenure_watch_streams") == 1.0);

    ok(at, &["namespace", "delete", "shop"]);
    ok(at, &["namespace", "create", "shop"]);
    ok(at, &["config", "put", "app", "new", "--namespace", "shop"]);

    wait_for("the new version", || program.stdout().ends_with("new\n"));
}

#[test]
fn a_check_that_ignores_the_new_version_is_refused() {
    let run = ["config", "run", "app", "--file", "app.conf", "--check", "lint app.conf", "true"];

    let refused = tenure("127.0.0.1:1", &run);

    assert!(refused.code == 64 && refused.err.contains("$TENURE_FILE"), "{}", refused.err);
}

#[test]
fn a_program_without_an_instance_name_gets_a_candidate() {
    let server = Server::start(&[]);
    ok(&server.address, &["config", "put", "app", "current"]);
    let program = run_program(&server, &[]);
    await_starts(&program, "current\n");

    ok(&server.address, &["config", "put", "app", "candidate", "--candidate", "100"]);

    await_starts(&program, "current\ncandidate\n");
}

#[test]
fn a_program_that_is_refused_keeps_trying() {
    let server = Server::start(&[]);
    let at = server.address.as_str();
    fs::write(server.directory.path().join("app.conf"), "old").unwrap();
    let program = run_program(&server, &["--namespace", "late"]);
    await_starts(&program, "old\n");
    program.await_stderr("cannot follow setting `app`: unknown namespace `late`");

    ok(at, &["namespace", "create", "late"]);
    ok(at, &["config", "put", "app", "new", "--namespace", "late"]);

    await_starts(&program, "old\nnew\n");
    program.await_stderr("can follow setting `app` again");
}

#[test]
fn bad_input_over_http_changes_nothing() {
    let server = Server::start(&[]);
    let check = |path: &str, body: &str, status: u16, code: &str| {
        let response = server.post(path, body);
        let problem: Value = serde_json::from_str(&response.body).unwrap();
        assert_eq!(
            (response.status, problem["code"].as_str()),
            (status, Some(code)),
            "{path} {body}: {}",
            response.body
        );
    };
    assert_eq!(server.post("/v1/configs:publish", r#"{"key": "a/b", "content": "1"}"#).status, 200);
    check("/v1/configs:publish", r#"{"content": "1"}"#, 400, "INVALID");
    check("/v1/configs:publish", r#"{"key": "a\u0000", "content": "1"}"#, 400, "INVALID");
    check(
        "/v1/configs:publish",
        r#"{"key": "a/b", "content": "1", "content_bytes": "MQ=="}"#,
        400,
        "INVALID",
    );
    check("/v1/configs:publish", r#"{"key": "a/b", "text": "1"}"#, 400, "INVALID");
    check(
        "/v1/configs:publish",
        r#"{"key": "a/b", "content": "1", "rollout": {"share": 10001}}"#,
        400,
        "INVALID",
    );
    check(
        "/v1/configs:publish",
        r#"{"key": "new", "content": "1", "rollout": {"share": 1}}"#,
        400,
        "INVALID",
    );
    check(
        "/v1/configs:publish",
        r#"{"key": "a/b", "content": "1", "expect_version": "0"}"#,
        412,
        "CONFLICT",
    );
    check(
        "/v1/configs:publish",
        r#"{"key": "a/b", "content": "1", "namespace": "x"}"#,
        404,
        "NOT_FOUND",
    );
    let large = format!(r#"{{"key": "a/b", "content": "{}"}}"#, "x".repeat((256 << 10) + 1));
    check("/v1/configs:publish", &large, 413, "TOO_LARGE");
    check("/v1/configs:rollback", r#"{"key": "a/b"}"#, 400, "INVALID");
    check("/v1/configs:rollback", r#"{"key": "a/b", "version": "7"}"#, 404, "NOT_FOUND");
    check("/v1/configs:set-schema", r#"{"key": "none", "schema": ""}"#, 404, "NOT_FOUND");
    check(
        "/v1/configs:set-schema",
        r#"{"key": "a/b", "schema": "true", "expect_schema": "3"}"#,
        412,
        "CONFLICT",
    );
    check("/v1/configs:stage", r#"{"key": "a/b", "version": "1"}"#, 400, "INVALID");
    check("/v1/configs:stage", r#"{"key": "a/b", "version": "1", "rollout": {}}"#, 412, "CONFLICT");
    check("/v1/configs:promote", r#"{"key": "a/b"}"#, 400, "INVALID");
    check("/v1/configs:abort", r#"{"key": "none", "version": "1"}"#, 404, "NOT_FOUND");
    check(
        "/v1/configs:delete",
        r#"{"key": "a/b", "purge_version": "1", "author": "me"}"#,
        400,
        "INVALID",
    );
    check("/v1/configs:delete", r#"{"key": "a/b", "purge_version": "2"}"#, 412, "CONFLICT");
    assert_eq!(server.get("/v1/configs/a/b?labels=no").status, 400);
    assert_eq!(server.get("/v1/configs/a/b?version=2").status, 404);
    let config: Value = serde_json::from_str(&server.get("/v1/configs/a/b").body).unwrap();
    assert_eq!(
        (&config["version"]["content"], &config["version"]["version"]),
        (&"1".into(), &"1".into()),
        "{config}"
    );
    // A retry returns the same version.
    let again = || {
        let body = r#"{"key": "once", "content": "1"}"#;
        let headers = "content-type: application/json\r\n\
            idempotency-key: 5f0c9d4e-2a47-4c19-9b0a-0d8a1c2b3e50\r\n";
        crate::common::http(
            &server.address,
            "POST",
            "/v1/configs:publish",
            headers,
            body.as_bytes(),
        )
        .unwrap()
        .body
    };
    let versions = [again(), again()]
        .map(|body| serde_json::from_str::<Value>(&body).unwrap()["version"].clone());
    assert_eq!(versions, ["1", "1"]);
    assert_eq!(
        server.post("/v1/configs:delete", r#"{"key": "a/b", "purge_version": "1"}"#).status,
        200
    );
    assert_eq!(server.get("/v1/configs:history?key=a/b").status, 404);
}

#[test]
fn a_schema_can_come_first_and_is_refused_for_a_keyword_that_checks_nothing() {
    let server = Server::start(&[]);
    let at = &server.address;

    let slip = tenure(at, &["config", "set-schema", "margin", r#"{"max": 100}"#]);
    ok(at, &["config", "set-schema", "margin", r#"{"maximum": 100}"#]);

    assert!(slip.code == 64 && slip.err.contains("`maximum`"), "{slip:?}");
    assert_eq!(tenure(at, &["config", "get", "margin"]).code, 19);
    assert_eq!(tenure(at, &["config", "put", "margin", "2000"]).code, 64);
    assert_eq!(json(at, &["config", "put", "margin", "20", "--if-absent"])["version"], "1");
}

#[test]
fn a_large_schema_fits_without_its_white_space() {
    let server = Server::start(&[]);
    let schema = format!(r#"{{"maximum": {}100}}"#, " ".repeat(70_000));

    ok(&server.address, &["config", "set-schema", "margin", &schema]);

    assert_eq!(ok(&server.address, &["config", "get", "margin", "--schema"]), r#"{"maximum":100}"#);
}

#[test]
fn the_name_of_a_file_is_published_only_as_its_hint_shows() {
    let server = Server::start(&[]);
    let at = &server.address;
    let file = server.directory.path().join("limits.yaml").display().to_string();
    std::fs::write(&file, "uploads: 10").unwrap();

    for content in [file.clone(), format!("@{file}")] {
        let refusal = tenure(at, &["config", "put", "limits", &content]);
        assert!(refusal.code == 64 && refusal.err.contains("--file"), "{refusal:?}");
    }

    ok(at, &["config", "put", "limits", "--file", &file]);
    assert_eq!(ok(at, &["config", "get", "limits"]), "uploads: 10");
    assert_eq!(tenure_with_input(at, &["config", "put", "limits", "-"], &file).code, 0);
    assert_eq!(ok(at, &["config", "get", "limits"]), file);
}

#[test]
fn a_file_that_no_reader_could_use_is_refused_unless_its_media_type_says_so() {
    let server = Server::start(&[]);

    for (name, content, media_type) in [
        ("banner.txt", &b"Gr\xfc\xdfe"[..], "application/octet-stream"),
        ("utf16.txt", b"a\0b\0", "application/octet-stream"),
        ("hosts.json", br#"["north", "south",]"#, "text/plain"),
    ] {
        let file = server.directory.path().join(name).display().to_string();
        std::fs::write(&file, content).unwrap();
        let put = ["config", "put", "setting", "--file", &file];

        let refusal = tenure(&server.address, &put);

        assert!(refusal.code == 64 && refusal.err.contains(media_type), "{refusal:?}");
        ok(&server.address, &[&put[..], &["--media-type", media_type]].concat());
    }
}
